//! S5: deleting keys and markers, and the prefixes that disappear with them.

use arustio_client::{
    CreateOptions, DeleteOptions, FileSystem as _, MountControl as _, Precondition, SyncOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::p;
use arustio_types::access::Access;
use arustio_types::meta::setting::SyncInterval;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;

use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::http::Response;
use crate::s3_endpoint::listing::{list, set_sync_interval};

pub(crate) async fn delete(fixture: &Fixture, path: &str) -> Response {
    fixture.request("DELETE", path).send().await
}

/// Sends one `DeleteObjects` request.
pub(crate) async fn delete_all(fixture: &Fixture, bucket: &str, keys: &[String]) -> Response {
    let objects = keys
        .iter()
        .map(|key| format!("<Object><Key>{key}</Key></Object>"));
    let body = format!("<Delete>{}</Delete>", String::from_iter(objects));
    let checksum = BASE64_STANDARD.encode(crc32c::crc32c(body.as_bytes()).to_be_bytes());
    let request = fixture.request("POST", &format!("/{bucket}"));
    let request = request.query("delete", "");
    let request = request.header("x-amz-checksum-crc32c", &checksum);
    request.body(body).send().await.success()
}

#[tokio::test]
async fn s5_a_marker_is_a_key_that_is_independent_of_the_keys_under_it() {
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
async fn s5_a_prefix_disappears_with_its_last_key_but_a_bucket_does_not() {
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
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::DeleteObject);
    fixture.cluster.fault(deny.key_prefix("bucket/locked"));
    let response = delete_all(&fixture, "bucket", &keys).await;
    assert_eq!(response.elements("Deleted"), ["<Key>free</Key>"]);
    assert_eq!(response.elements("Code"), ["AccessDenied"; 2]);
    assert_eq!(list(&fixture, "bucket", "").await, keys[1..]);
}

#[tokio::test]
async fn s5_deleting_a_key_that_a_directory_hides_is_an_error() {
    let fixture = Fixture::start().await;
    for key in ["bucket/a", "bucket/a/x", "bucket/b/"] {
        fixture.cluster.put(key, "data");
    }
    let stored = fixture.cluster.keys();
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
async fn s5_a_retried_delete_succeeds_only_once_the_store_has_deleted_the_object() {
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
        let mut writer = fixture.fs.create_with(&path, options).await.unwrap();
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
async fn s5_concurrent_deletes_never_make_a_put_under_the_same_prefix_fail() {
    let fixture = &Fixture::start().await;
    let key = &fixture.user_key("writer", &[("/", Access::Write)]).await;
    let worker = |name: &'static str| async move {
        let path = format!("/bucket/p/q/{name}");
        for _ in 0..25 {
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
async fn deletes_cost_four_store_requests_per_key_and_do_not_sync_the_directory() {
    let fixture = Fixture::start().await;
    set_sync_interval(&fixture, SyncInterval::Never).await;
    let keys = Vec::from_iter((0..1002).map(|number| format!("dir/f{number:04}")));
    for key in &keys {
        fixture.cluster.put(&format!("big/{key}"), "");
    }
    let stats = fixture.cluster.s3.stats();
    let requests = || stats.snapshot_and_reset().total().requests;

    // In a directory that is not loaded, the key and then the prefix have to be probed.
    fixture.fs.metadata("/big/dir").await.unwrap();
    fixture.put("/bucket/opens-the-store", "").await.success();
    requests();
    delete(&fixture, "/big/dir/f1001").await.success();
    assert_eq!(requests(), 2 + 4 + 2);
    assert!(!fixture.fs.metadata("/big/dir").await.unwrap().loaded);

    fixture.put("/big/other", "").await.success();
    assert_eq!(list(&fixture, "big", "").await.len(), 1002);
    requests();
    delete(&fixture, "/big/dir/f1000").await.success();
    assert_eq!(requests(), 4);
    let response = delete_all(&fixture, "big", &keys[..1000]).await;
    assert_eq!(response.elements("Deleted").len(), 1000);
    assert_eq!(requests(), 4 * 1000 + 2);
    assert_eq!(list(&fixture, "big", "/").await, ["other"]);
}

#[tokio::test]
async fn deleting_a_marker_in_a_local_store_succeeds_while_its_directory_is_pruned() {
    let fixture = &Fixture::without_mounts(|_| ()).await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    let request = arustio_client::MountRequest::new(p("/local"), uri);
    fixture.fs.mount(request).await.unwrap();
    for round in 0..40 {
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
async fn f1_a_delete_whose_client_has_disconnected_spares_a_later_write() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/f", "old").await.success();
    let fs = fixture.cluster.client().await;
    let mut writer = fs.create("/bucket/f").await.unwrap();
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
