//! Reading and deleting an object that another program has replaced in the store.

use arustio_client::{CacheControl as _, MountControl as _, SyncOptions};
use arustio_fake_s3::S3Operation;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, eventually, p};
use arustio_types::access::Access;

use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::http::{Key, Response};

const SIZE: usize = 4 << 20;

/// Requests of one user, for objects in the endpoint's bucket.
struct User<'a> {
    s3: &'a Fixture,
    key: Key,
}

impl<'a> User<'a> {
    /// Returns an administrator, and a user who has only a read grant.
    async fn both(s3: &'a Fixture) -> [(&'static str, Self); 2] {
        let reader = s3.user_key("reader", &[("/", Access::Read)]).await;
        [("admin", s3.key.clone()), ("reader", reader)].map(|(name, key)| (name, Self { s3, key }))
    }

    async fn head(&self, name: &str) -> Response {
        let request = self.s3.request("HEAD", &format!("/bucket/{name}"));
        request.key(&self.key).send().await
    }

    async fn get(&self, name: &str, range: &str) -> Response {
        let mut request = self.s3.request("GET", &format!("/bucket/{name}"));
        if !range.is_empty() {
            request = request.header("range", &format!("bytes={range}"));
        }
        request.key(&self.key).send().await
    }

    /// Reads `range` until at least `bytes` of the object are cached.
    async fn cache(&self, name: &str, range: &str, bytes: usize) {
        let fs = &self.s3.fs;
        eventually(async || {
            self.get(name, range).await.success();
            let file = fs.metadata(format!("/bucket/{name}")).await.unwrap();
            let cached = fs.cached_bytes(&[file]).await.unwrap()[0];
            (cached >= Some(bytes as u64))
                .then_some(())
                .ok_or("not cached yet")
        })
        .await;
    }

    /// Writes the object directly in the store.
    fn put(&self, name: &str, byte: u8, size: usize) {
        self.s3
            .cluster
            .put(&format!("bucket/{name}"), vec![byte; size]);
    }
}

#[tokio::test]
async fn the_first_request_of_a_client_finds_a_replacement() {
    for is_versioned in [false, true] {
        let s3 = Fixture::start().await;
        if is_versioned {
            s3.cluster.bucket().enable_versioning(BUCKET);
        }
        for (user_name, user) in User::both(&s3).await {
            // By default, each user sends each request to one of the two kinds of buckets.
            let first = test_size(usize::from(is_versioned == (user_name == "admin")), 0);
            let ranges = ["head", "", "0-99", "-100"].into_iter().enumerate();
            for (index, range) in ranges.skip(first).step_by(test_size(2, 1)) {
                let name = format!("{user_name}/{index}");
                user.put(&name, b'a', SIZE);
                let cached = if range == "-100" { range } else { "0-99" };
                user.cache(&name, cached, 100).await;
                user.put(&name, b'b', SIZE + 1);
                if range == "head" {
                    let response = user.head(&name).await;
                    assert_eq!(response.header("content-length"), Some("4194305"), "{name}");
                } else {
                    let body = user.get(&name, range).await.success().body;
                    assert!(body == vec![b'b'; body.len()], "{name}");
                }
                assert_eq!(user.get(&name, "4194304-").await.body, "b", "{name}");
            }
            let name = format!("{user_name}/deleted");
            user.put(&name, b'a', SIZE);
            assert_eq!(user.head(&name).await.status, 200);
            s3.cluster
                .bucket()
                .delete(BUCKET, &format!("bucket/{name}"));
            assert_eq!(user.head(&name).await.status, 404);
        }
    }
}

#[tokio::test]
async fn a_later_range_fails_instead_of_switching_to_another_version() {
    let s3 = Fixture::start().await;
    s3.allow_cached_metadata().await;
    for (name, user) in User::both(&s3).await {
        user.put(name, b'a', SIZE);
        assert_eq!(user.get(name, "0-0").await.body, "a");
        user.put(name, b'b', SIZE);
        let response = user.get(name, "4194303-").await;
        response.assert_error(412, "PreconditionFailed");
        assert_eq!(user.get(name, "4194303-").await.body, "b");
    }
}

#[tokio::test]
async fn only_an_object_that_is_not_fully_cached_costs_a_request() {
    let s3 = Fixture::start().await;
    s3.allow_cached_metadata().await;
    let stats = s3.cluster.s3.stats();
    let requests = || stats.snapshot_and_reset().total().requests;
    for (name, user) in User::both(&s3).await {
        user.put(name, b'a', SIZE);
        user.head(name).await.success();
        stats.reset();
        user.head(name).await.success();
        assert_eq!(requests(), 1, "{name}: HEAD of an uncached object");
        user.get(name, "0-99").await.success();
        let cold = stats.snapshot_and_reset();
        assert_eq!(cold.total().requests, 1, "{name}: cold GET");
        assert_eq!(cold.requests(S3Operation::GetObject), 1);

        user.cache(name, "0-99", 100).await;
        stats.reset();
        user.get(name, "1-99").await.success();
        assert_eq!(requests(), 0, "{name}: cached later range");
        user.get(name, "0-99").await.success();
        assert_eq!(requests(), 1, "{name}: cached first range");

        user.cache(name, "", SIZE).await;
        stats.reset();
        user.head(name).await.success();
        for range in ["", "0-99", "-100"] {
            user.get(name, range).await.success();
        }
        assert_eq!(requests(), 0, "{name}: fully cached object");
    }
}

#[tokio::test]
async fn a_head_that_fetches_the_headers_sends_no_second_request() {
    let s3 = Fixture::start().await;
    let users = User::both(&s3).await;
    for (name, user) in &users {
        user.put(name, b'a', SIZE);
    }
    s3.get("/bucket").await.success();
    for (name, user) in &users {
        s3.cluster.s3.stats().reset();
        user.head(name).await.success();
        let stats = s3.cluster.s3.stats().snapshot();
        assert_eq!(stats.total().requests, 1, "{name}");
    }
}

#[tokio::test]
async fn a_delete_fails_once_after_a_stale_download() {
    let s3 = Fixture::start().await;
    s3.allow_cached_metadata().await;
    let [(_, user), _] = User::both(&s3).await;
    let delete = async |name: &str| {
        let request = s3.request("DELETE", &format!("/bucket/{name}"));
        request.send().await.status
    };
    for name in ["stale", "synced", "read-again", "written"] {
        user.put(name, b'a', 1);
        s3.fs.sync(&p("/bucket"), SyncOptions::new()).await.unwrap();
        user.cache(name, "", 1).await;
        user.put(name, b'b', 1);
        assert_eq!(user.get(name, "").await.body, "a", "{name}");
        if name != "stale" {
            s3.fs.sync(&p("/bucket"), SyncOptions::new()).await.unwrap();
        }
        match name {
            "read-again" => assert_eq!(user.get(name, "").await.body, "b"),
            "written" => s3.fs.write("/bucket/written", "c").await.unwrap(),
            _ => {
                assert_eq!(delete(name).await, 412, "{name}");
                assert_eq!(s3.fs.read(format!("/bucket/{name}")).await.unwrap(), b"b");
            }
        }
        assert_eq!(delete(name).await, 204, "{name}");
    }
}

#[tokio::test]
async fn a_copy_in_parts_rejects_the_size_from_an_outdated_listing() {
    let s3 = Fixture::start().await;
    let [(_, user), _] = User::both(&s3).await;
    user.put("source", b'a', 6_000_000);
    s3.fs.sync(&p("/bucket"), SyncOptions::new()).await.unwrap();
    s3.get("/bucket").await.success();
    user.put("source", b'b', 6_000_001);
    s3.fs.sync(&p("/bucket"), SyncOptions::new()).await.unwrap();
    user.head("source").await.success();

    let create = s3.request("POST", "/bucket/copy").query("uploads", "");
    let id = create.send().await.elements("UploadId").remove(0);
    s3.request("PUT", "/bucket/copy")
        .query("partNumber", "1")
        .query("uploadId", &id)
        .header("x-amz-copy-source", "/bucket/source")
        .header("x-amz-copy-source-range", "bytes=0-5999999")
        .send()
        .await
        .assert_error(412, "PreconditionFailed");
}

#[tokio::test]
async fn a_poller_that_finds_the_marker_lists_all_parts() {
    let s3 = Fixture::start().await;
    for (name, user) in User::both(&s3).await {
        let count_keys = async || {
            let request = s3.request("GET", "/bucket").query("list-type", "2");
            let request = request.query("prefix", &format!("{name}/")).key(&user.key);
            request.send().await.success().elements("Key").len()
        };
        user.put(&format!("{name}/day=1/part-0"), b'a', 1);
        user.head(&format!("{name}/day=1/part-0")).await.success();
        assert_eq!(count_keys().await, 1);
        user.put(&format!("{name}/day=1/part-1"), b'a', 1);
        user.put(&format!("{name}/_SUCCESS"), 0, 0);
        user.head(&format!("{name}/_SUCCESS")).await.success();
        assert_eq!(count_keys().await, 3);
    }
}
