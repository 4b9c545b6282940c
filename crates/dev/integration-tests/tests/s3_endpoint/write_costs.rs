//! S15: what writes cost in large trees and with a full cache.

use arustio_client::{CreateOptions, FileSystem as _, Precondition};
use arustio_fake_s3::S3Operation;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::p;
use arustio_types::{ByteSize, ErrorKind};

use crate::s3_endpoint::costs::{Requests, add_unlisted, eventually_cached, with_unlisted};
use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::objects::pattern;
use crate::s3_endpoint::uploads::Upload;

const MIB: usize = 1 << 20;

/// Returns the number of keys in a page of [`with_large_tree`].
fn page_keys() -> usize {
    test_size(100, 1_000)
}

/// Starts an endpoint like [`with_unlisted`], for `keys` that include a [`large_directory`].
async fn with_large_tree(keys: impl Iterator<Item = String>) -> Fixture {
    let s3 = Fixture::with_page_size(page_keys()).await;
    add_unlisted(s3.mount_root().await, keys).await
}

/// Returns more keys under `dir` than fit in one page.
fn large_directory(dir: &str) -> impl Iterator<Item = String> {
    (0..page_keys() + 10).map(move |n| format!("{dir}/{n:04}"))
}

/// Writes an empty file as fsspec does, with a client that has not seen the bucket yet.
async fn write_file(s3: &Fixture, path: &str) -> arustio_client::Result<()> {
    let fs = s3.cluster.client().await;
    let options = CreateOptions::new()
        .parents(true)
        .precondition(Precondition::Any);
    let writer = fs.create_with(&p(path), options).await?;
    writer.commit().await.map(drop)
}

/// Returns the number of `HEAD` and `LIST` requests since the last call.
fn heads_and_lists(s3: &Fixture) -> [u64; 2] {
    let requests = Requests::take(s3);
    [requests.heads, requests.lists]
}

#[tokio::test]
async fn s15_a_lone_write_into_a_large_tree_lists_once() {
    let in_second_page = format!("set/{:04}.new", page_keys() + 5);
    for (key, heads) in [
        (in_second_page.as_str(), 0),
        ("set/z", 1),
        ("set/x/y/new", 0),
    ] {
        let s3 = with_large_tree(large_directory("set").chain(["set/x/old".to_owned()])).await;
        s3.put(&format!("/bucket/{key}"), "new").await.success();
        assert_eq!(heads_and_lists(&s3), [heads, 1], "{key}");
        // The directory has not been taken for a new one.
        let listing = s3.request("GET", "/bucket").query("prefix", "set/000");
        assert_eq!(listing.send().await.elements("Key").len(), 10, "{key}");
    }
}

#[tokio::test]
async fn l3_the_library_checks_all_unknown_directories_with_one_list() {
    for (key, heads) in [
        ("a/b/c/new", 0),
        ("a/b/c/old", 1),
        ("a/x/y/new", 0),
        ("x/y/new", 1),
    ] {
        let s3 = with_unlisted(["a/b/c/old".to_owned()]).await;
        write_file(&s3, &format!("/bucket/{key}")).await.unwrap();
        assert_eq!(heads_and_lists(&s3), [heads, 1], "{key}");
    }
}

#[tokio::test]
async fn l3_a_second_list_checks_all_levels_beyond_the_first_page() {
    for is_library in [false, true] {
        let earlier = ["a/b/0", "a/b/c/0", "a/b/c/d/0", "a/b/c/d/e/0"];
        let keys = earlier.into_iter().flat_map(large_directory);
        let s3 = with_large_tree(keys.chain(["a/b/c/d/e/old".to_owned()])).await;
        let path = "/bucket/a/b/c/d/e/new";
        if is_library {
            write_file(&s3, path).await.unwrap();
        } else {
            s3.put(path, "new").await.success();
        }
        assert_eq!(heads_and_lists(&s3), [0, 2], "{is_library}");
    }
}

#[tokio::test]
async fn l3_a_shared_listing_finds_the_file_or_directory_in_the_way() {
    // Each conflict is before, in or after the first page.
    for (old, new) in [
        ("top", "top/a/new"),
        ("a/file", "a/file/b/new"),
        ("a/b/dir/old", "a/b/dir"),
        ("a/b/c/file", "a/b/c/file/d/new"),
        ("a/b/c/dir/old", "a/b/c/dir"),
    ] {
        let keys = || large_directory("a/b/c-").chain([old.to_owned()]);
        let path = format!("/bucket/{new}");
        let s3 = with_large_tree(keys()).await;
        (s3.put(&path, "new").await).assert_error(400, "InvalidRequest");
        let s3 = with_large_tree(keys()).await;
        let kind = write_file(&s3, &path).await.unwrap_err().kind();
        let is_conflict = matches!(kind, ErrorKind::NotADirectory | ErrorKind::IsADirectory);
        assert!(is_conflict, "{new}: {kind:?}");
    }
}

#[tokio::test]
async fn s15_new_keys_in_descending_order_list_a_small_tree_twice() {
    let s3 = with_unlisted(["dir/05/old".to_owned()]).await;
    for n in (10..30).rev() {
        s3.put(&format!("/bucket/dir/{n}"), "new").await.success();
    }
    assert_eq!(Requests::take(&s3).lists, 2);
    (s3.put("/bucket/dir/05", "new").await).assert_error(400, "InvalidRequest");
}

#[tokio::test(flavor = "multi_thread")]
async fn s15_an_upload_lists_its_parts_at_most_once() {
    let s3 = with_unlisted([]).await;
    let listings = || {
        let stats = s3.cluster.s3.stats().snapshot_and_reset();
        stats.requests(S3Operation::ListParts)
    };
    let upload = Upload::create(&s3, "/bucket/parts").await;
    let etag = upload.add(1, "data").await;
    upload.complete(&[(1, &etag)]).send().await.success();
    assert_eq!(listings(), 1);
    s3.put("/bucket/large", pattern(9 * MIB)).await.success();
    assert_eq!(listings(), 0);
}

#[tokio::test]
async fn s11_a_marker_with_metadata_is_one_put() {
    let s3 = with_unlisted([]).await;
    for mode in ["16877", "16832"] {
        let put = s3.request("PUT", "/bucket/d/");
        put.header("x-amz-meta-mode", mode).send().await.success();
        assert_eq!(Requests::take(&s3).puts, 1, "{mode}");
        let head = s3.request("HEAD", "/bucket/d/").send().await.success();
        assert_eq!(head.header("x-amz-meta-mode"), Some(mode));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_displaces_earlier_ones_that_were_read_once() {
    for (memory_mib, disk_mib) in [(28, 0), (0, 28)] {
        let s3 = Fixture::start_with(|config| {
            config.block.memory.capacity = Some(ByteSize::mib(memory_mib));
            config.block.disk.capacity = Some(ByteSize::mib(disk_mib));
        })
        .await;
        let data = pattern(16 * MIB);
        for n in 0..3 {
            let path = format!("/bucket/{n}");
            s3.fs.write(&path, data.clone()).await.unwrap();
            eventually_cached(&s3, &path).await;
            assert!(s3.fs.read(&path).await.unwrap() == data);
        }
    }
}
