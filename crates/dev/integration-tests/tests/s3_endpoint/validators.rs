//! ETags and `Last-Modified`, and the other fields of responses that clients rely on.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arustio_client::{
    FileSystem as _, MountControl as _, MountRequest, ObjectsMove, RenameOptions, SyncOptions,
};
use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, eventually, p};
use arustio_types::Timestamp;
use arustio_types::meta::command::AttributeChange;
use bytes::Bytes;
use tempfile::TempDir;

use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::objects::{STREAMED_BYTES, pattern, without_buffers};
use crate::s3_endpoint::uploads::Upload;

/// Returns the quoted MD5 of `data`, which the store computes for a single `PUT`.
fn md5(s3: &Fixture, data: &Bytes) -> String {
    let etag = s3.cluster.bucket().put(BUCKET, "reference", data.clone());
    format!("\"{}\"", etag.trim_matches('"'))
}

/// Returns the ETag of `/bucket/{key}`, after checking that all operations report the same one.
async fn etag_of(s3: &Fixture, key: &str) -> String {
    let listing = s3.request("GET", "/bucket").query("prefix", key);
    let etag = listing.send().await.success().elements("ETag").remove(0);
    for method in ["HEAD", "GET"] {
        let read = s3.request(method, &format!("/bucket/{key}"));
        let response = read.header("if-match", &etag).send().await.success();
        assert_eq!(response.header("etag"), Some(&*etag), "{method}");
    }
    etag
}

/// Starts an endpoint whose bucket is a local directory.
async fn on_a_directory() -> (Fixture, TempDir) {
    let s3 = Fixture::without_mounts(|_| ()).await;
    let store = TempDir::new().unwrap();
    let uri = format!("file://{}", store.path().display());
    let mounted = s3.fs.mount(MountRequest::new(p("/bucket"), uri));
    mounted.await.unwrap();
    (s3, store)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_has_the_md5_of_its_body_at_any_size_and_load_and_in_any_store() {
    let (local, _store) = on_a_directory().await;
    for (s3, sizes) in [
        (Fixture::start().await, [0, 9 << 20]),
        (without_buffers().await, [1, STREAMED_BYTES]),
        (local, [1_000, 9 << 20]),
    ] {
        for size in sizes {
            let data = pattern(size);
            let expected = md5(&s3, &data);
            let put = s3.put("/bucket/key", data).await.success();
            assert_eq!(put.header("etag"), Some(&*expected), "{size}");
            let sync = SyncOptions::new().recursive(true);
            s3.fs.sync(&p("/bucket"), sync).await.unwrap();
            assert_eq!(etag_of(&s3, "key").await, expected, "{size}");

            let copy = s3.request("PUT", "/bucket/copy");
            let copied = copy.header("x-amz-copy-source", "/bucket/key").send().await;
            assert_eq!(copied.elements("ETag"), [&*expected], "{size}");

            let unchanged = s3
                .request("GET", "/bucket/key")
                .header("if-none-match", &expected);
            assert_eq!(unchanged.send().await.status, 304);
            let replace = s3
                .request("PUT", "/bucket/key")
                .header("if-match", &expected);
            replace.clone().body("new").send().await.success();
            let outdated = replace.body("newer").send().await;
            outdated.assert_error(412, "PreconditionFailed");
        }
    }
}

#[tokio::test]
async fn a_version_from_another_writer_does_not_inherit_the_md5() {
    let (s3, store) = on_a_directory().await;
    s3.put("/bucket/direct", "old").await.success();
    s3.put("/bucket/library", "old").await.success();
    std::fs::write(store.path().join("direct"), "longer").unwrap();
    s3.fs.write("/bucket/library", "new").await.unwrap();
    s3.fs.sync(&p("/bucket"), SyncOptions::new()).await.unwrap();
    for key in ["direct", "library"] {
        assert!(etag_of(&s3, key).await.contains('-'), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etag_does_not_change_when_a_move_ends() {
    let s3 = Fixture::start().await;
    let upload = Upload::create(&s3, "/bucket/tmp").await;
    let part = upload.add(1, "data").await;
    upload.complete(&[(1, &part)]).send().await.success();
    let rule = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject);
    let stalled = s3.cluster.fault(rule);
    let options = RenameOptions::new().objects(ObjectsMove::ByClient);
    let from = p("/bucket/tmp");
    s3.fs
        .rename_with(&from, &p("/bucket/model"), options)
        .await
        .unwrap();
    s3.cluster.wait_for_fault(stalled).await;
    let during = etag_of(&s3, "model").await;

    s3.cluster.s3.faults().remove(stalled);
    let is_moved = async || {
        s3.cluster
            .object("bucket/tmp")
            .is_none()
            .then_some(())
            .ok_or("pending")
    };
    eventually(is_moved).await;
    let copy = s3.cluster.bucket().stat(BUCKET, "bucket/model").unwrap();
    assert_ne!(copy.etag.trim_matches('"'), during.trim_matches('"'));
    s3.fs.sync(&p("/bucket"), SyncOptions::new()).await.unwrap();
    assert_eq!(etag_of(&s3, "model").await, during);
}

#[tokio::test]
async fn last_modified_ignores_an_older_mtime() {
    let s3 = Fixture::start().await;
    let validators = async || {
        let listed = s3.get("/bucket").await.elements("LastModified").remove(0);
        let head = s3.request("HEAD", "/bucket/a").send().await.success();
        (listed, head.header("last-modified").unwrap().to_owned())
    };
    s3.put("/bucket/a", "first").await.success();
    s3.put("/bucket/b", "second").await.success();
    let before = validators().await;
    for path in ["/bucket/a", "/bucket/b"] {
        let change = AttributeChange {
            modified: Some(Timestamp::from_millis(1_000)),
            ..AttributeChange::default()
        };
        s3.fs.set_attributes(&p(path), change).await.unwrap();
    }
    assert_eq!(validators().await, before);
    let replace = RenameOptions::new().replace(true);
    s3.fs
        .rename_with(&p("/bucket/b"), &p("/bucket/a"), replace)
        .await
        .unwrap();
    assert!(validators().await.0 >= before.0);
    let since = s3.request("GET", "/bucket/a");
    let since = since.header("if-modified-since", "Sat, 01 Jan 2000 00:00:00 GMT");
    assert_eq!(since.send().await.body, "second");
}

#[tokio::test]
async fn last_modified_shows_a_change_whatever_the_mtime_in_the_store() {
    let (s3, store) = on_a_directory().await;
    let write = async |data: &str, mtime: SystemTime| {
        let path = store.path().join("key");
        std::fs::write(&path, data).unwrap();
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_modified(mtime).unwrap();
        s3.fs.sync(&p("/bucket"), SyncOptions::new()).await.unwrap();
        s3.get("/bucket").await.elements("LastModified").remove(0)
    };
    let year = |year: u64| UNIX_EPOCH + Duration::from_secs(((year - 1970) * 366) * 86_400);
    assert!(write("first", year(2001)).await.starts_with("2001"));
    assert!(*write("older", year(1990)).await > *"2020");
    assert!(*write("future", year(2200)).await < *"2200");
}

#[tokio::test]
async fn error_documents_have_the_fields_that_sdks_read() {
    let s3 = Fixture::start().await;
    s3.put("/bucket/empty", "").await.success();
    let empty = || s3.request("GET", "/bucket/empty");
    let copy = |source| {
        s3.request("PUT", "/bucket/to")
            .header("x-amz-copy-source", source)
    };
    for (request, fields) in [
        (
            empty().header("range", "bytes=0-8388607"),
            &[
                ("ActualObjectSize", "0"),
                ("RangeRequested", "bytes=0-8388607"),
            ][..],
        ),
        (
            s3.request("GET", "/bucket/a<&b"),
            &[
                ("Key", "a<&b"),
                ("BucketName", "bucket"),
                ("Resource", "/bucket/a<&b"),
            ],
        ),
        (s3.request("GET", "/missing"), &[("BucketName", "missing")]),
        (
            empty().header("if-match", "\"other\""),
            &[("Condition", "If-Match")],
        ),
        (
            s3.request("PUT", "/bucket/empty")
                .header("if-none-match", "*"),
            &[("Condition", "If-None-Match")],
        ),
        (
            copy("/bucket/empty").header("x-amz-copy-source-if-match", "\"other\""),
            &[("Condition", "x-amz-copy-source-If-Match")],
        ),
        (copy("/bucket/from"), &[("Key", "from")]),
        (
            empty().query("uploadId", "unknown"),
            &[("UploadId", "unknown")],
        ),
    ] {
        let response = request.send().await;
        for (name, value) in fields {
            assert_eq!(response.elements(name), [*value], "{response:?}");
        }
        let id = response.header("x-amz-request-id").unwrap();
        assert_eq!(response.elements("RequestId"), [id]);
    }
}

#[tokio::test]
async fn the_location_of_a_completed_upload_is_its_url() {
    let s3 = Fixture::start().await;
    let upload = Upload::create(&s3, "/bucket/a b").await;
    let part = upload.add(1, "data").await;
    let complete = upload.complete(&[(1, &part)]);
    let behind_tls = complete.clone().header("x-forwarded-proto", "https");
    for (request, scheme) in [(complete, "http"), (behind_tls, "https")] {
        let url = format!("{scheme}://{}/bucket/a%20b", s3.address());
        assert_eq!(request.send().await.elements("Location"), [url]);
    }
}
