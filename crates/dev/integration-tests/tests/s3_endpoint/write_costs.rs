//! What writes cost in unlisted trees and with a full cache.

use arustio_client::{CreateOptions, FileSystem as _, Precondition};
use arustio_fake_s3::S3Operation;
use arustio_testkit::test_cluster::p;
use arustio_types::{ByteSize, ErrorKind};

use crate::s3_endpoint::costs::{Requests, eventually_cached, with_unlisted};
use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::objects::pattern;
use crate::s3_endpoint::uploads::Upload;

const MIB: usize = 1 << 20;

/// Writes an empty file as fsspec does, with a client that has not seen the bucket yet.
async fn write_file(s3: &Fixture, path: &str) -> arustio_client::Result<()> {
    let fs = s3.cluster.client().await;
    let options = CreateOptions::new()
        .parents(true)
        .precondition(Precondition::Any);
    let writer = fs.create_with(&p(path), options).await?;
    writer.commit().await.map(drop)
}

#[tokio::test]
async fn a_write_finds_the_unlisted_file_or_directory_in_the_way() {
    for (old, new) in [
        ("top", "top/a/new"),
        ("a/file", "a/file/b/new"),
        ("a/b/dir/old", "a/b/dir"),
        ("a/b/c/file", "a/b/c/file/d/new"),
        ("a/b/c/dir/old", "a/b/c/dir"),
    ] {
        let path = format!("/bucket/{new}");
        let s3 = with_unlisted([old.to_owned()]).await;
        (s3.put(&path, "new").await).assert_error(400, "InvalidRequest");
        let s3 = with_unlisted([old.to_owned()]).await;
        let kind = write_file(&s3, &path).await.unwrap_err().kind();
        let is_conflict = matches!(kind, ErrorKind::NotADirectory | ErrorKind::IsADirectory);
        assert!(is_conflict, "{new}: {kind:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_lists_its_parts_at_most_once() {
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
async fn a_marker_with_metadata_is_one_put() {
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
