//! Buckets are top-level directories, with and without a mount at the root.

use arustio_client::{MountControl as _, MountRequest};
use arustio_testkit::test_cluster::p;
use arustio_types::access::Access;
use tempfile::TempDir;

use crate::s3_endpoint::deletes::{delete, delete_all};
use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::listing::list;

async fn buckets(fixture: &Fixture) -> Vec<String> {
    fixture.get("/").await.success().elements("Name")
}

#[tokio::test]
async fn buckets_are_created_and_deleted_in_the_root_mount() {
    let fixture = Fixture::start().await;
    fixture.cluster.put("Not_A_Bucket/f", "");
    fixture.cluster.put("file", "");
    for _ in 0..2 {
        fixture.put("/second", "").await.success();
    }
    assert_eq!(buckets(&fixture).await, ["bucket", "second"]);
    fixture
        .put("/file", "")
        .await
        .assert_error(409, "BucketAlreadyExists");
    fixture
        .put("/No", "")
        .await
        .assert_error(400, "InvalidBucketName");

    let page = || fixture.request("GET", "/").query("max-buckets", "1");
    let first = page().send().await.success();
    assert_eq!(first.elements("Name"), ["bucket"]);
    let token = &first.elements("ContinuationToken")[0];
    let second = page().query("continuation-token", token).send().await;
    assert_eq!(second.elements("Name"), ["second"]);
    assert!(second.elements("ContinuationToken").is_empty());

    for key in ["/second/d/f", "/second/d/"] {
        fixture.put(key, "").await.success();
        delete(&fixture, "/second")
            .await
            .assert_error(409, "BucketNotEmpty");
        delete(&fixture, key).await.success();
    }
    for flag in ["location", "versioning"] {
        let request = |bucket| fixture.request("GET", bucket).query(flag, "").send();
        request("/second").await.success();
        request("/missing").await.assert_error(404, "NoSuchBucket");
    }
    assert_eq!(fixture.request("HEAD", "/second").send().await.status, 200);
    delete(&fixture, "/second").await.success();
    assert_eq!(fixture.request("HEAD", "/second").send().await.status, 404);
    for path in ["/second", "/second/key", "/file"] {
        delete(&fixture, path)
            .await
            .assert_error(404, "NoSuchBucket");
    }
    assert_eq!(
        fixture.cluster.keys(),
        ["Not_A_Bucket/f", "bucket/", "file"]
    );

    let reader = fixture.user_key("reader", &[("/", Access::Read)]).await;
    for (method, path) in [("PUT", "/third"), ("DELETE", "/bucket")] {
        let request = fixture.request(method, path).key(&reader);
        request.send().await.assert_error(403, "AccessDenied");
    }
}

#[tokio::test]
async fn without_a_root_mount_the_buckets_are_the_granted_mounts() {
    let fixture = Fixture::without_mounts(|_| ()).await;
    assert!(buckets(&fixture).await.is_empty());
    for path in ["/one", "/two"] {
        let uri = format!("s3://test-bucket{path}");
        fixture
            .cluster
            .mount_unprobed(&fixture.fs, path, &uri)
            .await;
    }
    fixture.put("/one", "").await.success();
    for (response, advice) in [
        (fixture.put("/three", "").await, "arustio fs mount /three"),
        (delete(&fixture, "/one").await, "arustio fs unmount /one"),
    ] {
        response.assert_error(403, "AccessDenied");
        assert!(response.text().contains(advice), "{response:?}");
    }
    assert_eq!(buckets(&fixture).await, ["one", "two"]);

    let key = fixture.user_key("alice", &[("/one", Access::Write)]).await;
    let send = |method, path| fixture.request(method, path).key(&key).send();
    assert_eq!(send("GET", "/").await.elements("Name"), ["one"]);
    for (method, path) in [("GET", "/two"), ("DELETE", "/two"), ("DELETE", "/two/key")] {
        send(method, path).await.assert_error(404, "NoSuchBucket");
    }
    send("PUT", "/two").await.assert_error(403, "AccessDenied");
    for method in ["PUT", "DELETE"] {
        send(method, "/one/d/f").await.success();
    }
    assert!(fixture.cluster.keys().is_empty());
}

#[tokio::test]
async fn in_a_local_store_only_empty_directories_are_keys() {
    let fixture = Fixture::without_mounts(|_| ()).await;
    let store = TempDir::new().unwrap();
    let uri = format!("file://{}", store.path().display());
    fixture
        .fs
        .mount(MountRequest::new(p("/"), uri))
        .await
        .unwrap();
    let dir = store.path().join("local");
    std::fs::create_dir_all(dir.join("a/empty")).unwrap();
    std::fs::write(dir.join("a-b"), "").unwrap();
    for path in [
        "/created",
        "/local/d/",
        "/local/d/e/f",
        "/local/d/g",
        "/local/m/",
    ] {
        fixture.put(path, "").await.success();
    }
    assert_eq!(buckets(&fixture).await, ["created", "local"]);
    let keys = list(&fixture, "local", "").await;
    assert_eq!(keys, ["a-b", "a/empty/", "d/e/f", "d/g", "m/"]);
    fixture.get("/local/m/").await.success();
    delete(&fixture, "/local/d/").await.success();
    fixture
        .get("/local/d/")
        .await
        .assert_error(404, "NoSuchKey");
    delete(&fixture, "/local")
        .await
        .assert_error(409, "BucketNotEmpty");

    let response = delete_all(&fixture, "local", &keys).await;
    assert_eq!(
        response.elements("Deleted").len(),
        keys.len(),
        "{response:?}"
    );
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
    assert!(list(&fixture, "local", "/").await.is_empty());
    for bucket in ["/created", "/local"] {
        delete(&fixture, bucket).await.success();
    }
    assert!(!dir.exists() && !store.path().join("created").exists());
}
