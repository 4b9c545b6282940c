//! What reads and writes through the endpoint cost the store.

use std::time::Duration;

use arustio_client::{CreateOptions, FileSystem as _, MountControl as _, Precondition};
use arustio_fake_s3::{DataSetLayout, FaultAction, FaultRule, S3Operation, SyntheticDataSet};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, stream};

use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::http::Request;
use crate::s3_endpoint::listing::set_sync_interval;
use crate::s3_endpoint::objects::{pattern, without_buffers};
use crate::s3_endpoint::uploads::Upload;

const MIB: usize = 1 << 20;
/// The number of requests in a run.
const RUN: u64 = 40;

/// The requests that the store has received.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Requests {
    gets: u64,
    pub(crate) heads: u64,
    pub(crate) lists: u64,
    pub(crate) puts: u64,
    others: u64,
}

impl Requests {
    /// Returns the requests since the last call.
    pub(crate) fn take(s3: &Fixture) -> Self {
        let stats = s3.cluster.s3.stats().snapshot_and_reset();
        let gets = stats.requests(S3Operation::GetObject);
        let heads = stats.requests(S3Operation::HeadObject);
        let lists = stats.requests(S3Operation::ListObjectsV2);
        let puts = stats.requests(S3Operation::PutObject);
        let others = stats.total().requests - gets - heads - lists - puts;
        Self {
            gets,
            heads,
            lists,
            puts,
            others,
        }
    }
}

/// Starts an endpoint whose store has `keys` in the bucket, and whose namespace has none of them.
pub(crate) async fn with_unlisted(keys: impl IntoIterator<Item = String>) -> Fixture {
    add_unlisted(Fixture::start().await, keys).await
}

/// Adds `keys` to the bucket in the store only, and resets the request counters.
pub(crate) async fn add_unlisted(s3: Fixture, keys: impl IntoIterator<Item = String>) -> Fixture {
    // On a slow machine, prefetching overtakes a run of reads, and each cached file costs a `HEAD`.
    let conf = PathConf {
        cache_prefetch: Some(false),
        ..PathConf::default()
    };
    s3.fs.set_conf(&p("/"), conf, Vec::new()).await.unwrap();
    // A bucket that is not a mount point is revalidated like any directory.
    s3.request("HEAD", "/bucket").send().await.success();
    for key in keys {
        s3.cluster.put(&format!("bucket/{key}"), key);
    }
    Requests::take(&s3);
    s3
}

/// Returns a function that counts the later `HEAD` requests for the keys that match `glob`. That
/// excludes the one with which a slow lookup tests the store.
pub(crate) fn count_heads<'a>(s3: &'a Fixture, glob: &str) -> impl Fn() -> u64 + use<'a> {
    let rule = FaultRule::new(FaultAction::Delay(Duration::ZERO));
    let faults = s3.cluster.s3.faults();
    let id = faults.add(rule.on(S3Operation::HeadObject).key_glob(glob));
    move || faults.hits(id)
}

/// Returns the numbers below [`RUN`] in an order that is neither ascending nor descending.
fn shuffled() -> impl Iterator<Item = u64> {
    (0..RUN).map(|n| (n * 17 + 23) % RUN)
}

/// Sends `requests`, `concurrency` at a time, and asserts that all succeed.
async fn send_all(requests: impl Iterator<Item = Request>, concurrency: usize) {
    let send = async |request: Request| drop(request.send().await.success());
    stream::iter(requests)
        .for_each_concurrent(concurrency, send)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_an_unlisted_key_costs_the_same_request_as_in_the_store() {
    let key = |n: u64| format!("table/year={}/part={n}/file", n % 3);
    let s3 = with_unlisted((0..RUN).map(key)).await;
    for n in shuffled() {
        assert_eq!(s3.get(&format!("/bucket/{}", key(n))).await.body, key(n));
    }
    let expected = Requests {
        gets: RUN,
        ..Requests::default()
    };
    assert_eq!(Requests::take(&s3), expected);

    let (s3, scattered) = with_pages(RUN as u32).await;
    Requests::take(&s3);
    send_all(scattered.iter().map(|key| s3.request("GET", key)), 1).await;
    assert_eq!(Requests::take(&s3), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_by_key_fills_the_cache_and_hides_no_other_key() {
    let s3 = with_unlisted(["a/b/other".to_owned(), "a/next".to_owned()]).await;
    s3.allow_cached_metadata().await;
    s3.request("HEAD", "/bucket/a/next").send().await.success();
    Requests::take(&s3);
    for size in [1, 9 * MIB] {
        let data = pattern(size);
        s3.cluster.put(&format!("bucket/a/b/{size}"), data.clone());
        let path = format!("/bucket/a/b/{size}");
        assert!(s3.get(&path).await.success().body == data);
        let expected = Requests {
            gets: 1,
            ..Requests::default()
        };
        assert_eq!(Requests::take(&s3), expected, "{size}");
        eventually_cached(&s3, &path).await;
        assert!(s3.get(&path).await.body == data);
        assert_eq!(Requests::take(&s3), Requests::default(), "{size}");
    }
    let keys = ["a/b/1", "a/b/9437184", "a/b/other", "a/next"];
    assert_eq!(s3.get("/bucket").await.elements("Key"), keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cold_read_of_a_large_object_moves_its_bytes_once() {
    let s3 = with_unlisted([]).await;
    let data = pattern(17 * MIB);
    s3.cluster.put("bucket/large.bin", data.clone());
    Requests::take(&s3);
    assert!(s3.get("/bucket/large.bin").await.body == data);
    let gets = s3.cluster.s3.stats().snapshot().of(S3Operation::GetObject);
    assert_eq!([gets.requests, gets.bytes_out], [1, data.len() as u64]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_of_an_unlisted_key_costs_one_get() {
    let s3 = with_unlisted([]).await;
    let data = pattern(MIB + 100);
    let size = data.len();
    let cases = [
        ("0-9", 0..10),
        ("300000-700000", 300_000..700_001),
        ("1000000-", 1_000_000..size),
        ("1048570-9999999", 1_048_570..size),
        ("-8", size - 8..size),
        ("-400000", size - 400_000..size),
        ("-9999999", 0..size),
    ];
    let reader = s3.user_key("reader", &[("/", Access::Read)]).await;
    let writer = s3.user_key("writer", &[("/", Access::Write)]).await;
    for (user, key) in [("reader", reader), ("writer", writer)] {
        let get = |name: &str, range: &str| {
            let request = s3.request("GET", &format!("/bucket/{user}/{name}"));
            request.header("range", &format!("bytes={range}")).key(&key)
        };
        let put = |name: &str, data| s3.cluster.put(&format!("bucket/{user}/{name}"), data);
        put("beyond", data.clone());
        let beyond = get("beyond", "2000000-2000001").send().await;
        beyond.assert_error(416, "InvalidRange");
        for (number, (range, bytes)) in cases.iter().enumerate() {
            put(&number.to_string(), data.clone());
            Requests::take(&s3);
            let response = get(&number.to_string(), range).send().await.success();
            assert!(response.body == data[bytes.clone()], "{user} {range}");
            assert_eq!(response.header("x-arustio-cache"), Some("miss"));
            let stats = s3.cluster.s3.stats().snapshot();
            let gets = stats.of(S3Operation::GetObject);
            let heads = stats.requests(S3Operation::HeadObject);
            assert_eq!(
                [gets.requests, heads],
                [1, u64::from(user == "reader")],
                "{user} {range}"
            );
            assert!(gets.bytes_out <= (bytes.len() + MIB / 2) as u64);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_reads_of_unlisted_keys_cost_one_request_each() {
    let s3 = with_unlisted((0..2 * RUN).map(|n| n.to_string())).await;
    for (first, etag, status) in [(0, "\"other\"", 200), (RUN, "*", 304)] {
        for n in first..first + RUN {
            let get = s3.request("GET", &format!("/bucket/{n}"));
            let response = get.header("if-none-match", etag).send().await;
            assert_eq!(response.status, status);
        }
        let requests = Requests::take(&s3);
        assert_eq!([requests.gets, requests.heads], [RUN, 0], "{status}");
    }
}

#[tokio::test]
async fn a_cached_footer_whose_metadata_has_expired_is_checked_once() {
    let s3 = with_unlisted([]).await;
    s3.cluster.put("bucket/table", pattern(4 * MIB));
    let read_footer = async || {
        let get = s3.request("GET", "/bucket/table");
        get.header("range", "bytes=-8").send().await.success();
        Requests::take(&s3)
    };
    read_footer().await;
    set_sync_interval(&s3, SyncInterval::Every(Duration::ZERO)).await;
    eventually(async || {
        let requests = read_footer().await;
        let is_one_head = requests.gets == 0 && requests.heads == 1;
        is_one_head.then_some(()).ok_or(format!("{requests:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_read_does_not_get_the_response_that_an_earlier_request_has_left_unread() {
    let s3 = with_unlisted(["key".to_owned()]).await;
    let get = s3
        .request("GET", "/bucket/key")
        .header("if-none-match", "*");
    assert_eq!(get.send().await.status, 304);
    s3.cluster.put("bucket/key", "replaced");
    assert_eq!(s3.get("/bucket/key").await.success().text(), "replaced");
}

#[tokio::test]
async fn a_lookup_by_key_hides_no_directory_or_marker() {
    let keys = ["file", "file/1", "empty/1", "p/q/f"];
    let s3 = with_unlisted(keys.map(str::to_owned)).await;
    s3.cluster.put("bucket/empty", "");
    s3.cluster.put("bucket/p/q/", "");
    s3.get("/bucket/p/q/f").await.success();
    s3.get("/bucket/p/q/").await.success();
    s3.get("/bucket/p/").await.assert_error(404, "NoSuchKey");

    s3.get("/bucket/file").await.success();
    let listing = s3.request("GET", "/bucket").query("prefix", "file/");
    assert_eq!(listing.send().await.elements("Key"), ["file/1"]);

    s3.get("/bucket/empty")
        .await
        .assert_error(400, "InvalidRequest");
    assert!(s3.fs.metadata("/bucket/empty").await.unwrap().is_dir());
}

#[tokio::test]
async fn a_copy_of_an_unlisted_key_adds_two_heads_and_one_list() {
    let s3 = with_unlisted(["a/b/c/source".to_owned()]).await;
    let copy = s3.request("PUT", "/bucket/copy");
    let copy = copy.header("x-amz-copy-source", "/bucket/a/b/c/source");
    copy.send().await.success();
    let requests = Requests::take(&s3);
    assert!(requests.heads <= 2 && requests.lists <= 1, "{requests:?}");
}

/// Waits until the fills of an earlier read of `path` have arrived.
pub(crate) async fn eventually_cached(s3: &Fixture, path: &str) {
    let is_cached = async || {
        let explained = s3.fs.explain(&p(path)).await.unwrap();
        let missing = explained.cost.map_or(0, |cost| cost.store_bytes);
        (missing == 0).then_some(()).ok_or(missing)
    };
    eventually(is_cached).await;
}

#[tokio::test]
async fn a_run_of_missing_keys_ends_in_one_listing() {
    let s3 = with_unlisted([]).await;
    for n in shuffled() {
        s3.get(&format!("/bucket/{n}"))
            .await
            .assert_error(404, "NoSuchKey");
    }
    let requests = Requests::take(&s3);
    assert!(requests.gets <= 9 && requests.lists <= 9, "{requests:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_of_new_keys_stops_listing() {
    let layouts: [fn(u64) -> String; 4] = [
        |n| format!("flat/{n}"),
        |n| format!("new/{n}/deep/file"),
        |n| format!("{n}/file"),
        |n| format!("old/{n}/file"),
    ];
    for (layout, key) in layouts.into_iter().enumerate() {
        let modes = [(8, None), (1, None), (1, Some("*"))].into_iter().cycle();
        for (concurrency, condition) in modes.skip(layout).take(test_size(1, 3)) {
            let old = (0..RUN).map(|n| format!("old/{n}/earlier"));
            let s3 = with_unlisted(old.chain(["flat/earlier".to_owned()])).await;
            let put = |n| {
                let put = s3
                    .request("PUT", &format!("/bucket/{}", key(n)))
                    .body("data");
                condition
                    .into_iter()
                    .fold(put, |put, etag| put.header("if-none-match", etag))
            };
            send_all(shuffled().map(put), concurrency).await;
            let requests = Requests::take(&s3);
            let case =
                format!("layout {layout}, concurrency {concurrency}, {condition:?}: {requests:?}");
            assert_eq!(requests.puts, RUN, "{case}");
            // The leader assigns listings after 8 probes in a directory, and after 12 in a tree.
            assert!(requests.lists <= 25, "{case}");
        }
    }
}

/// Returns the number of keys in a page of [`with_pages`]. A range of fewer than 100 keys would be
/// listed again with its neighbors.
fn page_keys() -> u32 {
    test_size(125, 1_000)
}

/// Starts an endpoint whose store has `pages` pages of unlisted keys, and returns one key of each.
async fn with_pages(pages: u32) -> (Fixture, Vec<String>) {
    let s3 = Fixture::with_page_size(page_keys() as usize).await;
    let data_set = SyntheticDataSet {
        layout: DataSetLayout::Flat,
        objects: pages * page_keys(),
        object_bytes: 10,
    };
    s3.cluster.bucket().put_synthetic(BUCKET, data_set);
    s3.cluster
        .mount_unprobed(&s3.fs, "/bucket", "s3://test-bucket")
        .await;
    let key = |page| format!("/bucket/set/{:010}.jpg", page * page_keys());
    (s3, (0..pages).map(key).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_of_reads_by_a_reader_stops_sending_heads() {
    let key = |n: u64| format!("table/part={n}/file");
    let s3 = with_unlisted((0..RUN).map(key)).await;
    let reader = s3.user_key("reader", &[("/", Access::Read)]).await;
    let get = |n| {
        s3.request("GET", &format!("/bucket/{}", key(n)))
            .key(&reader)
    };
    Requests::take(&s3);
    send_all(shuffled().map(get), 1).await;
    let requests = Requests::take(&s3);
    assert_eq!(requests.gets, RUN);
    assert!(requests.heads <= 13 && requests.lists <= 2, "{requests:?}");
}

#[tokio::test]
async fn a_write_probes_its_key_and_its_unknown_parents() {
    for (key, first_probes) in [
        ("new", 1),
        ("x/y/z/new", 1),
        ("a/b/c/new", 4),
        ("a/b/c/old", 4),
    ] {
        let s3 = with_unlisted(["a/b/c/old".to_owned()]).await;
        let path = format!("/bucket/{key}");
        // The second request is an overwrite of a known file.
        for (data, probes) in [("first", first_probes), ("second", 1)] {
            s3.put(&path, data).await.success();
            let requests = Requests::take(&s3);
            assert!(
                requests.heads <= probes && requests.lists <= probes,
                "{key}: {requests:?}"
            );
            assert_eq!([requests.puts, requests.gets, requests.others], [1, 0, 0]);
            assert_eq!(s3.cluster.object(&path[1..]).unwrap(), data);
        }
        let copy = s3
            .request("PUT", "/bucket/copy")
            .header("x-amz-copy-source", &path);
        copy.send().await.success();
        let requests = Requests::take(&s3);
        assert!(
            requests.heads <= 2 && requests.lists <= 1,
            "{key}: {requests:?}"
        );
    }
}

#[tokio::test]
async fn a_put_finds_what_the_namespace_lacks() {
    let s3 = with_unlisted(["dir/file".to_owned(), "file".to_owned()]).await;
    s3.put("/bucket/dir", "data")
        .await
        .assert_error(400, "InvalidRequest");
    s3.put("/bucket/file/below", "data")
        .await
        .assert_error(400, "InvalidRequest");
    // Each key appears after a listing has shown its name to be free. Finding it expires that listing.
    let put_after_listing = async |key: &str| {
        s3.get("/bucket").await.success();
        s3.cluster.put(key, "direct");
        Requests::take(&s3);
    };
    for path in ["/bucket/replaced", "/bucket/x/y/replaced"] {
        put_after_listing(&path[1..]).await;
        s3.put(path, "new").await.success();
        assert_eq!(s3.cluster.object(&path[1..]).unwrap(), "new");
        let expected = Requests {
            heads: 1,
            puts: 1,
            ..Requests::default()
        };
        assert_eq!(Requests::take(&s3), expected);
    }
    put_after_listing("bucket/spared").await;
    let exclusive = s3
        .request("PUT", "/bucket/spared")
        .header("if-none-match", "*");
    exclusive
        .body("new")
        .send()
        .await
        .assert_error(412, "PreconditionFailed");
    assert_eq!(s3.cluster.object("bucket/spared").unwrap(), "direct");
}

#[tokio::test]
async fn the_library_writes_a_new_tree_with_one_head_for_each_file() {
    let s3 = with_unlisted([]).await;
    let files = test_size(10, RUN);
    for n in 0..files {
        let options = CreateOptions::new()
            .parents(true)
            .precondition(Precondition::Any);
        let writer = s3
            .fs
            .create_with(&p(&format!("/tree/{n}/file")), options)
            .await;
        writer.unwrap().commit().await.unwrap();
    }
    let expected = Requests {
        heads: files,
        lists: 1,
        puts: files,
        ..Requests::default()
    };
    assert_eq!(Requests::take(&s3), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_uploads_move_their_bytes_once_and_are_cached_by_the_first_read() {
    for s3 in [Fixture::start().await, without_buffers().await] {
        Requests::take(&s3);
        let data = pattern(10 * MIB + 1_000);
        let parts =
            Vec::from_iter((1..).zip(data.chunks(5 * MIB).map(|part| data.slice_ref(part))));
        s3.put("/bucket/put", data.clone()).await.success();
        let mut paths = vec!["/bucket/put"];
        for (path, is_concurrent) in [("/bucket/reversed", false), ("/bucket/concurrent", true)] {
            let upload = Upload::create(&s3, path).await;
            let add = async |(number, part): &(u32, Bytes)| {
                (*number, upload.add(*number, part.clone()).await)
            };
            let mut etags = Vec::new();
            if is_concurrent {
                etags = join_all(parts.iter().map(add)).await;
            } else {
                for part in parts.iter().rev() {
                    etags.insert(0, add(part).await);
                }
            }
            let etags = Vec::from_iter(etags.iter().map(|(number, etag)| (*number, &**etag)));
            upload.complete(&etags).send().await.success();
            paths.push(path);
        }
        for path in paths {
            assert!(s3.get(path).await.body == data, "{path}");
            eventually_cached(&s3, path).await;
        }
        let stats = s3.cluster.s3.stats().snapshot_and_reset();
        let sent = stats.of(S3Operation::UploadPart).bytes_in as f64 / data.len() as f64;
        assert!((3.0..3.01).contains(&sent), "{sent}");
        let read = stats.of(S3Operation::GetObject).bytes_out;
        assert_eq!(read, 3 * data.len() as u64);
    }
}
