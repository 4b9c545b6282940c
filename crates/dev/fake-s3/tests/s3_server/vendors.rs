//! Tests of the behaviors in which a vendor's profile differs from Amazon S3, which is the control.

use arustio_fake_s3::{Profile, S3Server};

use crate::client::Client;
use crate::start;

/// Asserts that `deviates` is true for `vendor` and false for Amazon S3.
async fn assert_deviation(vendor: Profile, deviates: impl AsyncFn(&Client) -> bool) {
    for profile in [Profile::Aws, vendor] {
        let (server, client) = start(profile).await;
        assert_eq!(deviates(&client).await, profile == vendor, "{profile:?}");
        server.stop().await;
    }
}

#[tokio::test]
async fn minio_with_kms_has_two_etags_for_a_marker() {
    assert_deviation(Profile::MinioKms, async |client| {
        let etag = client.put("d/", "").await.etag();
        client.call("HEAD", "/data/d/").send().await.etag() != etag
    })
    .await;
}

#[tokio::test]
async fn seaweedfs_cannot_copy_a_marker() {
    assert_deviation(Profile::SeaweedFs, async |client| {
        client.put("d/", "").await;
        let copy = client.call("PUT", "/data/e/");
        let copy = copy.header("x-amz-copy-source", "data/d/");
        copy.send().await.status == 400
    })
    .await;
}

#[tokio::test]
async fn b2_rejects_conditional_writes() {
    assert_deviation(Profile::B2, async |client| {
        let put = client.call("PUT", "/data/x").header("if-none-match", "*");
        put.body("x").send().await.status == 501
    })
    .await;
}

#[tokio::test]
async fn gcs_requires_a_content_length() {
    assert_deviation(Profile::Gcs, async |client| {
        let create = || client.call("POST", "/data/x").query("uploads", "");
        let with_length = create().header("content-length", "0");
        assert_eq!(with_length.send().await.status, 200);
        create().send().await.status == 411
    })
    .await;
}

#[tokio::test]
async fn returns_a_gzip_encoded_object_only_if_gzip_is_accepted() {
    assert_deviation(Profile::R2, async |client| {
        let put = client.call("PUT", "/data/x").body("stored");
        put.header("content-encoding", "gzip").send().await;
        let get = client
            .call("GET", "/data/x")
            .header("accept-encoding", "gzip");
        assert_eq!(get.send().await.text(), "stored");
        client.get("x").await.text() != "stored"
    })
    .await;
}

#[tokio::test]
async fn write_limit_applies_to_each_key_separately() {
    let builder = S3Server::builder().bucket("data").limit_writes_per_key();
    let server = builder.start().await.unwrap();
    let client = Client::new(&server.endpoint(), "test", "test-secret");
    let mut statuses = Vec::new();
    for number in 0..20 {
        assert_eq!(client.put(&number.to_string(), "x").await.status, 200);
        statuses.push(client.put("same", "x").await.status.as_u16());
    }
    assert!(
        statuses[0] == 200 && statuses.contains(&429),
        "{statuses:?}"
    );
    server.stop().await;
}
