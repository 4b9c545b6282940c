//! Deleting keys and markers, and the prefixes that disappear with them.

use arustio_client::{
    CreateOptions, DeleteOptions, FileSystem as _, MountControl as _, Precondition, SyncOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::SyncInterval;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;

use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::http::Response;
use crate::s3_endpoint::listing::{list, set_sync_interval};

/// Returns the number of listings, `HEAD`s and other store requests since the last call.
fn requests(cluster: &TestCluster) -> [u64; 3] {
    let stats = cluster.s3.stats().snapshot_and_reset();
    let lists = stats.requests(S3Operation::ListObjectsV2);
    let heads = stats.requests(S3Operation::HeadObject);
    [lists, heads, stats.total().requests - lists - heads]
}

pub(crate) async fn delete(fixture: &Fixture, path: &str) -> Response {
    fixture.request("DELETE", path).send().await
}

/// Sends one `DeleteObjects` request.
pub(crate) async fn delete_all(fixture: &Fixture, bucket: &str, keys: &[String]) -> Response {
    let objects = keys.iter().map(|key| format!("<Key>{key}</Key>"));
    send_batch(fixture, bucket, objects.collect())
        .await
        .success()
}

/// Sends a `DeleteObjects` request with the contents of these `Object` elements.
async fn send_batch(fixture: &Fixture, bucket: &str, objects: Vec<String>) -> Response {
    let objects = objects.iter().map(|it| format!("<Object>{it}</Object>"));
    let body = format!("<Delete>{}</Delete>", String::from_iter(objects));
    let checksum = BASE64_STANDARD.encode(crc32c::crc32c(body.as_bytes()).to_be_bytes());
    let request = fixture.request("POST", &format!("/{bucket}"));
    let request = request.query("delete", "");
    let request = request.header("x-amz-checksum-crc32c", &checksum);
    request.body(body).send().await
}

#[tokio::test]
async fn a_marker_is_a_key_that_is_independent_of_the_keys_under_it() {
    let fixture = Fixture::start().await;
    for path in ["/bucket/d/f", "/bucket/d/", "/bucket/p/q/"] {
        fixture.put(path, "").await.success();
    }
    let stored = ["bucket/", "bucket/d/", "bucket/d/f", "bucket/p/q/"];
    assert_eq!(fixture.cluster.keys(), stored);
    // These keys do not exist.
    for path in ["/bucket/d/f/", "/bucket/d", "/bucket/p/", "/bucket/p/q"] {
        delete(&fixture, path).await.success();
    }
    assert_eq!(list(&fixture, "bucket", "").await, ["d/", "d/f", "p/q/"]);

    delete(&fixture, "/bucket/d/").await.success();
    fixture
        .get("/bucket/d/")
        .await
        .assert_error(404, "NoSuchKey");
    assert_eq!(list(&fixture, "bucket", "").await, ["d/f", "p/q/"]);
    let create = || {
        let request = fixture.request("PUT", "/bucket/d/");
        request.header("if-none-match", "*").send()
    };
    let responses = join_all([create(), create(), create()]).await;
    let mut statuses = Vec::from_iter(responses.iter().map(|response| response.status));
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 412, 412]);

    delete(&fixture, "/bucket/d/f").await.success();
    delete(&fixture, "/bucket/p/q/").await.success();
    assert_eq!(list(&fixture, "bucket", "/").await, ["d/"]);
    assert_eq!(fixture.cluster.keys(), ["bucket/", "bucket/d/"]);
}

#[tokio::test]
async fn a_prefix_disappears_with_its_last_key_but_a_bucket_does_not() {
    let fixture = Fixture::start().await;
    let keys = ["a/", "a/b/", "a/b/c/f", "a/b/g", "a/h", "x/y/1", "x/z/2"].map(str::to_owned);
    for key in &keys {
        fixture.cluster.put(&format!("implicit/{key}"), "");
    }
    let response = delete_all(&fixture, "implicit", &keys[..5]).await;
    assert_eq!(response.elements("Deleted").len(), 5, "{response:?}");
    assert_eq!(list(&fixture, "implicit", "/").await, ["x/"]);
    let paths = ["/implicit/x/y/1", "/implicit/x/z/2"];
    for response in join_all(paths.map(|path| delete(&fixture, path))).await {
        response.success();
    }
    assert!(list(&fixture, "implicit", "/").await.is_empty());
    fixture
        .fs
        .sync(&p("/"), SyncOptions::default())
        .await
        .unwrap();
    fixture.put("/implicit/new", "").await.success();
}

#[tokio::test]
async fn a_delete_removes_the_version_that_only_the_store_has() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/d/replaced", "old").await.success();
    for key in ["bucket/d/replaced", "bucket/d/unknown"] {
        fixture.cluster.put(key, "new");
        delete(&fixture, &format!("/{key}")).await.success();
    }
    assert_eq!(fixture.cluster.keys(), ["bucket/"]);
    fixture.put("/bucket/e/deleted", "old").await.success();
    assert!(
        fixture
            .cluster
            .bucket()
            .delete("test-bucket", "bucket/e/deleted")
    );
    delete(&fixture, "/bucket/e/deleted").await.success();
    assert!(list(&fixture, "bucket", "/").await.is_empty());
}

#[tokio::test]
async fn a_key_that_is_not_deleted_is_reported_as_an_error() {
    let fixture = Fixture::start().await;
    let reader = fixture.user_key("reader", &[("/", Access::Read)]).await;
    let keys = ["free", "locked/", "locked/f"].map(str::to_owned);
    for key in &keys {
        let path = format!("/bucket/{key}");
        fixture.put(&path, "").await.success();
        let request = fixture.request("DELETE", &path).key(&reader);
        request.send().await.assert_error(403, "AccessDenied");
    }
    let bucket = fixture.cluster.bucket();
    assert!(bucket.deny_deletes("test-bucket", "bucket/locked"));
    let response = delete_all(&fixture, "bucket", &keys).await;
    assert_eq!(response.elements("Deleted"), ["<Key>free</Key>"]);
    assert_eq!(response.elements("Code"), ["AccessDenied"; 2]);
    assert_eq!(list(&fixture, "bucket", "").await, keys[1..]);
}

#[tokio::test]
async fn deleting_a_key_that_a_directory_hides_is_an_error() {
    let fixture = Fixture::start().await;
    for key in ["bucket/a", "bucket/a/x", "bucket/b/"] {
        fixture.cluster.put(key, "data");
    }
    let stored = fixture.cluster.keys();
    assert_eq!(list(&fixture, "bucket", "/").await, ["a", "a/", "b/"]);
    for path in ["/bucket/a", "/bucket/b/"] {
        let response = delete(&fixture, path).await;
        response.assert_error(400, "InvalidArgument");
        assert!(response.text().contains("directly in the store"));
    }
    // These keys do not exist.
    for path in ["/bucket/a/", "/bucket/b"] {
        delete(&fixture, path).await.success();
    }
    assert_eq!(fixture.cluster.keys(), stored);
}

#[tokio::test]
async fn a_retried_delete_succeeds_only_once_the_store_has_deleted_the_object() {
    let fixture = Fixture::start().await;
    for key in ["bucket/file", "bucket/marker/"] {
        let path = format!("/{key}");
        fixture.put(&path, "").await.success();
        // Another client's delete has changed the namespace, and its store request is in flight.
        let hang = FaultRule::new(FaultAction::Delay(std::time::Duration::from_secs(2)));
        let hang = hang.on(S3Operation::DeleteObject).times(1);
        let hang = fixture.cluster.fault(hang);
        let target = p(path.trim_end_matches('/'));
        let first = fixture.fs.delete(&target, DeleteOptions::new());
        let retry = async {
            fixture.cluster.wait_for_fault(hang).await;
            delete(&fixture, &path).await.success();
            assert_eq!(fixture.cluster.keys(), ["bucket/"]);
        };
        tokio::join!(first, retry).0.unwrap();
    }
}

#[tokio::test]
async fn a_delete_that_waits_for_an_overwrite_or_an_append_removes_the_new_version() {
    let fixture = Fixture::start().await;
    let path = p("/bucket/d/f");
    for is_append in [false, true] {
        fixture.put(path.as_str(), "old").await.success();
        let old = fixture.fs.metadata(path.as_str()).await.unwrap();
        let mut options = CreateOptions::new().precondition(Precondition::Any);
        if is_append {
            options = options
                .precondition(Precondition::version_of(&old))
                .id(old.id);
        }
        let mut writer = fixture
            .fs
            .create_with(&path, options.keep_claim())
            .await
            .unwrap();
        writer.write("old and new".into()).await.unwrap();
        // The rule only signals that the delete has looked up the old version.
        let probe = FaultRule::new(FaultAction::Delay(std::time::Duration::ZERO));
        let probe = fixture.cluster.fault(probe.on(S3Operation::ListObjectsV2));
        let commit = async {
            fixture.cluster.wait_for_fault(probe).await;
            writer.commit().await.unwrap();
        };
        let (response, ()) = tokio::join!(delete(&fixture, path.as_str()), commit);
        response.success();
        fixture.cluster.s3.faults().clear();
        assert_eq!(fixture.cluster.keys(), ["bucket/"]);
    }
}

#[tokio::test]
async fn concurrent_deletes_never_make_a_put_under_the_same_prefix_fail() {
    let fixture = &Fixture::start().await;
    let key = &fixture.user_key("writer", &[("/", Access::Write)]).await;
    let worker = |name: &'static str| async move {
        let path = format!("/bucket/p/q/{name}");
        for _ in 0..test_size(4, 25) {
            for method in ["PUT", "GET", "DELETE"] {
                fixture
                    .request(method, &path)
                    .key(key)
                    .send()
                    .await
                    .success();
            }
        }
    };
    join_all(["a", "b", "r/c", "s/"].map(worker)).await;
    assert!(list(fixture, "bucket", "/").await.is_empty());
    assert_eq!(fixture.cluster.keys(), ["bucket/"]);
}

#[tokio::test]
async fn a_delete_adds_two_heads_and_one_list_and_does_not_sync_the_directory() {
    let fixture = Fixture::start().await;
    set_sync_interval(&fixture, SyncInterval::Never).await;
    let keys = Vec::from_iter((0..303).map(|number| format!("dir/f{number:03}")));
    for key in &keys {
        fixture.cluster.put(&format!("big/{key}"), "");
    }
    fixture.put("/big/other", "").await.success();
    let stats = fixture.cluster.s3.stats();
    let assert_single = async |path: &str| {
        stats.reset();
        delete(&fixture, path).await.success();
        assert_eq!(requests(&fixture.cluster), [1, 2, 1], "{path}");
    };
    assert_single("/big/dir/f302").await;
    assert!(!fixture.fs.metadata("/big/dir").await.unwrap().loaded);
    assert_eq!(list(&fixture, "big", "").await.len(), 303);
    stats.reset();
    delete(&fixture, "/big/dir/f301").await.success();
    assert_eq!(requests(&fixture.cluster), [0, 2, 1]);
    fixture.put("/big/a/b/c/only", "").await.success();
    assert_single("/big/a/b/c/only").await;
    fixture.put("/big/a/marker/", "").await.success();
    stats.reset();
    delete(&fixture, "/big/a/marker/").await.success();
    assert_eq!(requests(&fixture.cluster), [1, 1, 1]);

    // The keys are more than the 256 of one request to the store.
    let response = delete_all(&fixture, "big", &keys).await;
    assert_eq!(response.elements("Deleted").len(), 303);
    assert_eq!(requests(&fixture.cluster), [2, 0, 2]);
    assert_eq!(list(&fixture, "big", "/").await, ["other"]);
    assert_eq!(fixture.cluster.keys(), ["big/other", "bucket/"]);
}

#[tokio::test]
async fn a_conditional_delete_compares_the_etag_that_the_store_has_now() {
    let fixture = Fixture::start().await;
    let put = async |key: &str, body: &'static str| {
        let response = fixture.put(&format!("/bucket/{key}"), body).await.success();
        response.header("etag").unwrap().to_owned()
    };
    let delete_if = async |key: &str, etag: &str| {
        let request = fixture.request("DELETE", &format!("/bucket/{key}"));
        request.header("if-match", etag).send().await
    };
    for key in ["file", "marker/"] {
        let etag = put(key, "").await;
        let response = delete_if(key, "\"other\"").await;
        response.assert_error(412, "PreconditionFailed");
        delete_if(key, &etag).await.success();
        for etag in [&etag, "*"] {
            delete_if(key, etag).await.assert_error(404, "NoSuchKey");
        }
        put(key, "").await;
        delete_if(key, "*").await.success();
    }
    assert_eq!(fixture.cluster.keys(), ["bucket/"]);

    let etag = put("equal", "old").await;
    put("replaced", "old").await;
    fixture.cluster.put("bucket/replaced", "new");
    let objects = ["equal", "replaced", "missing"];
    let objects = objects.map(|key| format!("<Key>{key}</Key><ETag>{etag}</ETag>"));
    let response = send_batch(&fixture, "bucket", objects.into()).await;
    assert_eq!(response.elements("Deleted"), ["<Key>equal</Key>"]);
    let codes = ["PreconditionFailed", "NoSuchKey"];
    assert_eq!(response.elements("Code"), codes);

    let sized = vec!["<Key>replaced</Key><Size>3</Size>".to_owned()];
    let response = send_batch(&fixture, "bucket", sized).await;
    response.assert_error(501, "NotImplemented");
    assert_eq!(fixture.cluster.keys(), ["bucket/", "bucket/replaced"]);
}

#[tokio::test]
async fn a_conditional_delete_that_waits_for_an_append_spares_the_new_version() {
    let fixture = Fixture::start().await;
    let path = p("/bucket/f");
    let written = fixture.put(path.as_str(), "old").await.success();
    let old = fixture.fs.metadata(path.as_str()).await.unwrap();
    let options = CreateOptions::new().precondition(Precondition::version_of(&old));
    let writer = fixture
        .fs
        .create_with(&path, options.id(old.id).keep_claim());
    let mut writer = writer.await.unwrap();
    writer.write("old and new".into()).await.unwrap();
    // The delete sends this request after it has accepted the old version.
    let check = FaultRule::new(FaultAction::Delay(std::time::Duration::ZERO));
    let check = fixture.cluster.fault(check.on(S3Operation::HeadObject));
    let commit = async {
        fixture.cluster.wait_for_fault(check).await;
        writer.commit().await.unwrap();
    };
    let request = fixture.request("DELETE", path.as_str());
    let request = request.header("if-match", written.header("etag").unwrap());
    let (response, ()) = tokio::join!(request.send(), commit);
    response.assert_error(412, "PreconditionFailed");
    assert_eq!(fixture.cluster.object("bucket/f").unwrap(), "old and new");
}

#[tokio::test]
async fn a_batch_reports_denied_missing_invalid_and_busy_keys_separately() {
    let fixture = Fixture::start_with(|config| {
        let client = config.s3.client.get_or_insert_default();
        client.busy_timeout = Some(std::time::Duration::ZERO);
    });
    let fixture = fixture.await;
    for key in ["busy", "denied", "free"] {
        fixture
            .put(&format!("/bucket/{key}"), "old")
            .await
            .success();
    }
    let bucket = fixture.cluster.bucket();
    assert!(bucket.deny_deletes("test-bucket", "bucket/denied"));
    let _writer = fixture
        .fs
        .create_with(
            &p("/bucket/busy"),
            CreateOptions::new()
                .precondition(Precondition::Any)
                .keep_claim(),
        )
        .await
        .unwrap();
    let keys = ["busy", "denied", "free", "missing", "a//b", "free"].map(str::to_owned);
    let response = delete_all(&fixture, "bucket", &keys).await;
    let deleted = ["<Key>free</Key>", "<Key>missing</Key>", "<Key>free</Key>"];
    assert_eq!(response.elements("Deleted"), deleted);
    let codes = ["SlowDown", "AccessDenied", "InvalidArgument"];
    assert_eq!(response.elements("Code"), codes);
    assert_eq!(list(&fixture, "bucket", "").await, ["busy", "denied"]);
}

#[tokio::test]
async fn deleting_a_marker_in_a_local_store_succeeds_while_its_directory_is_pruned() {
    let fixture = &Fixture::without_mounts(|_| ()).await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    let request = arustio_client::MountRequest::new(p("/local"), uri);
    fixture.fs.mount(request).await.unwrap();
    for round in (0..40).step_by(test_size(6, 1)) {
        fixture.put("/local/d/f", "").await.success();
        let marker = async {
            // The delay varies which step of the other delete this one overlaps.
            tokio::time::sleep(std::time::Duration::from_millis(round / 2)).await;
            delete(fixture, "/local/d/").await
        };
        let (file, marker) = tokio::join!(delete(fixture, "/local/d/f"), marker);
        file.success();
        marker.success();
    }
}

#[tokio::test]
async fn a_delete_whose_client_has_disconnected_spares_a_later_write() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/f", "old").await.success();
    let fs = fixture.cluster.client().await;
    let mut writer = fs
        .create_with(
            &p("/bucket/f"),
            CreateOptions::new()
                .precondition(Precondition::Any)
                .keep_claim(),
        )
        .await
        .unwrap();
    writer.write("new".into()).await.unwrap();
    // The delete checks the object before it waits for the writer.
    let no_delay = FaultRule::new(FaultAction::Delay(std::time::Duration::ZERO));
    let check = fixture.cluster.fault(no_delay.on(S3Operation::HeadObject));
    let deleting = fixture.request("DELETE", "/bucket/f").start().await;
    fixture.cluster.wait_for_fault(check).await;
    deleting.disconnect().await;

    writer.commit().await.unwrap();
    assert_eq!(fixture.get("/bucket/f").await.success().text(), "new");
    // Stopping the endpoint waits for any change that is still running.
    let mut cluster = fixture.cluster;
    cluster.servers[0].stop().await;
    assert_eq!(cluster.object("bucket/f").unwrap(), "new");
}
