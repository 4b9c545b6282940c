//! The headers of a listed object come from the `GET` that reads it.

use std::time::Duration;

use arustio_client::object_store::ArustioStore;
use arustio_client::{
    CacheControl as _, FileSystem as _, LoadOptions, MountControl as _, S3KeyControl as _,
    StatOptions, SyncOptions,
};
use arustio_fake_s3::S3Operation;
use arustio_testkit::s3::ObjectAttributes;
use arustio_testkit::test_cluster::{BUCKET, eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use futures::TryStreamExt as _;
use object_store::{Attribute, GetOptions, ObjectStore as _};

use crate::s3_endpoint::fixture::Fixture;

const CONTENT_TYPE: &str = "text/x-label";

/// Starts an endpoint with objects that are known only from a listing, under `names.ttl`.
async fn listed(names: &[&str]) -> Fixture {
    let s3 = Fixture::start().await;
    for name in names {
        let attributes = ObjectAttributes {
            content_type: Some(CONTENT_TYPE.to_owned()),
            ..ObjectAttributes::default()
        };
        let bucket = s3.cluster.bucket();
        bucket.put_with_attributes(BUCKET, &format!("bucket/{name}"), "old", attributes);
    }
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Never),
        names_ttl: Some(Duration::from_secs(3600)),
        ..PathConf::default()
    };
    let root = p("/bucket");
    s3.fs.set_conf(&root, conf, Vec::new()).await.unwrap();
    s3.fs
        .sync(&root, SyncOptions::new().recursive(true))
        .await
        .unwrap();
    s3.cluster.s3.stats().reset();
    s3
}

/// Returns the number of `GET` and `HEAD` requests to the store since the last call.
fn gets_and_heads(s3: &Fixture) -> [u64; 2] {
    let stats = s3.cluster.s3.stats().snapshot_and_reset();
    [S3Operation::GetObject, S3Operation::HeadObject].map(|it| stats.requests(it))
}

async fn has_recorded_headers(s3: &Fixture, path: &str) -> bool {
    let options = StatOptions::new().resolve_headers(true).defer_to_read(true);
    s3.fs
        .stat(&p(path), options)
        .await
        .unwrap()
        .headers
        .is_some()
}

#[tokio::test]
async fn a_cold_get_costs_one_request_and_records_the_headers_for_all_clients() {
    let s3 = listed(&["a", "b"]).await;
    let reader = s3.user_key("reader", &[("/", Access::Read)]).await;
    for (path, first, second) in [
        ("/bucket/a", &s3.key, &reader),
        ("/bucket/b", &reader, &s3.key),
    ] {
        for key in [first, second] {
            let response = s3.request("GET", path).key(key).send().await.success();
            assert_eq!(response.header("content-type"), Some(CONTENT_TYPE));
            eventually(async || {
                has_recorded_headers(&s3, path)
                    .await
                    .then_some(())
                    .ok_or(path)
            })
            .await;
        }
        assert_eq!(gets_and_heads(&s3), [1, 0], "{path}");
    }
}

#[tokio::test]
async fn an_object_that_another_client_has_cached_costs_no_request() {
    let s3 = listed(&["read", "loaded/1/a", "loaded/1/b", "loaded/2/a"]).await;
    let fs = s3.cluster.client().await;
    fs.read("/bucket/read").await.unwrap();
    fs.close().await.unwrap();
    let load = s3
        .fs
        .load(vec![p("/bucket/loaded")], LoadOptions::default());
    load.try_collect::<Vec<_>>().await.unwrap();
    assert_eq!(gets_and_heads(&s3), [4, 0]);
    for name in ["loaded/2/a", "loaded/1/b", "loaded/1/a", "read"] {
        for method in ["GET", "HEAD"] {
            let response = s3.request(method, &format!("/bucket/{name}")).send().await;
            assert_eq!(response.header("content-type"), Some(CONTENT_TYPE));
        }
    }
    assert_eq!(gets_and_heads(&s3), [0, 0]);
}

#[tokio::test]
async fn a_cold_get_of_the_object_store_costs_one_request_and_only_a_writer_records_it() {
    let s3 = listed(&["reader", "writer"]).await;
    for (name, access) in [("reader", Access::Read), ("writer", Access::Write)] {
        let token = s3.cluster.add_user(name, false, &[]).await;
        s3.cluster.grant(name, "/", access).await;
        let fs = s3.cluster.connect_as(&token).await;
        let store = ArustioStore::new(fs.clone(), "/bucket").unwrap();
        let object = store
            .get_opts(&name.into(), GetOptions::default())
            .await
            .unwrap();
        assert_eq!(
            object.attributes.get(&Attribute::ContentType),
            Some(&CONTENT_TYPE.into())
        );
        fs.close().await.unwrap();
        assert_eq!(gets_and_heads(&s3), [1, 0], "{name}");
        let is_recorded = has_recorded_headers(&s3, &format!("/bucket/{name}")).await;
        assert_eq!(is_recorded, access == Access::Write);
    }
}

#[tokio::test]
async fn the_endpoint_ignores_names_ttl() {
    let s3 = listed(&["f"]).await;
    assert_eq!(s3.get("/bucket/f").await.body, "old");
    s3.fs.write("/bucket/f", "new").await.unwrap();
    assert_eq!(s3.get("/bucket/f").await.body, "new");
    s3.fs.revoke_s3_key(&s3.key.id).await.unwrap();
    assert_eq!(s3.get("/bucket/f").await.status, 403);
}
