//! Tests of bucket operations and of reading and writing single objects.

use arustio_fake_s3::{Profile, S3Operation, S3Server, StartError};

use crate::client::Client;
use crate::start;

/// The MD5 of `hello`, which S3 returns as the ETag of a single-part object.
const HELLO_ETAG: &str = "\"5d41402abc4b2a76b9719d911017c592\"";

#[tokio::test]
async fn object_is_returned_with_its_headers_and_metadata() {
    let (server, client) = start(Profile::Aws).await;
    let put = client
        .call("PUT", "/data/dir/hello")
        .header("content-type", "text/plain")
        .header("cache-control", "no-cache")
        .header("x-amz-meta-arustio-write-id", "abc")
        .header("x-amz-checksum-crc32c", "mnG7TA==")
        .body("hello")
        .send()
        .await;
    assert_eq!(
        (put.status.as_u16(), put.etag().as_str()),
        (200, HELLO_ETAG)
    );
    for method in ["GET", "HEAD"] {
        let response = client.call(method, "/data/dir/hello").send().await;
        assert_eq!(response.status, 200);
        assert_eq!(response.header("content-type"), "text/plain");
        assert_eq!(response.header("cache-control"), "no-cache");
        assert_eq!(response.header("x-amz-meta-arustio-write-id"), "abc");
        assert_eq!(response.header("content-length"), "5");
        assert_eq!(response.header("accept-ranges"), "bytes");
        assert_eq!(response.etag(), HELLO_ETAG);
        assert!(response.header("last-modified").ends_with("GMT"));
    }
    assert_eq!(client.get("dir/hello").await.text(), "hello");
    assert_eq!(server.backdoor().get("data", "dir/hello").unwrap(), "hello");
    let info = server.backdoor().stat("data", "dir/hello").unwrap();
    assert_eq!(info.metadata["arustio-write-id"], "abc");
    server.stop().await;
}

#[tokio::test]
async fn range_requests_return_the_requested_bytes() {
    let (server, client) = start(Profile::Aws).await;
    let content: Vec<u8> = (0..3_000_000_u32).map(|i| (i % 251) as u8).collect();
    client.put("big", content.clone()).await;
    let cases = [
        ("bytes=0-0", 0..1),
        ("bytes=1048570-1048590", 1_048_570..1_048_591),
        ("bytes=2999990-", 2_999_990..3_000_000),
        ("bytes=-7", 2_999_993..3_000_000),
        ("bytes=5-99999999", 5..3_000_000),
    ];
    for (range, expected) in cases {
        let response = client
            .call("GET", "/data/big")
            .header("range", range)
            .send()
            .await;
        assert_eq!(response.status, 206, "{range}");
        let expected_range = format!("bytes {}-{}/3000000", expected.start, expected.end - 1);
        assert_eq!(response.header("content-range"), expected_range);
        assert_eq!(response.body.unwrap(), content[expected], "{range}");
    }
    let out_of_range = client
        .call("GET", "/data/big")
        .header("range", "bytes=3000000-")
        .send()
        .await;
    assert_eq!(out_of_range.error(), (416, "InvalidRange".to_owned()));
    client.put("empty", "").await;
    assert_eq!(client.get("empty").await.text(), "");
    server.stop().await;
}

#[tokio::test]
async fn buckets_can_be_created_listed_and_deleted() {
    let (server, client) = start(Profile::Aws).await;
    assert_eq!(client.call("PUT", "/other").send().await.status, 200);
    let again = client.call("PUT", "/other").send().await;
    assert_eq!(again.error(), (409, "BucketAlreadyOwnedByYou".to_owned()));
    assert_eq!(
        client.call("GET", "/").send().await.xml_values("Name"),
        ["data", "other"]
    );
    assert_eq!(client.call("HEAD", "/other").send().await.status, 200);
    assert_eq!(
        client
            .call("GET", "/other")
            .query("location", "")
            .send()
            .await
            .status,
        200
    );
    client.call("PUT", "/other/x").body("x").send().await;
    let full = client.call("DELETE", "/other").send().await;
    assert_eq!(full.error(), (409, "BucketNotEmpty".to_owned()));
    client.call("DELETE", "/other/x").send().await;
    assert_eq!(client.call("DELETE", "/other").send().await.status, 204);
    assert_eq!(client.call("HEAD", "/other").send().await.status, 404);
    server.stop().await;
}

#[tokio::test]
async fn missing_keys_buckets_and_versions_return_404() {
    let (server, client) = start(Profile::Aws).await;
    assert_eq!(
        client.get("none").await.error(),
        (404, "NoSuchKey".to_owned())
    );
    assert_eq!(client.call("HEAD", "/data/none").send().await.status, 404);
    assert_eq!(client.delete("none").await.status, 204);
    let elsewhere = client.call("GET", "/nowhere/x").send().await;
    assert_eq!(elsewhere.error(), (404, "NoSuchBucket".to_owned()));
    let put = client.call("PUT", "/nowhere/x").body("x").send().await;
    assert_eq!(put.error(), (404, "NoSuchBucket".to_owned()));
    let version = client
        .call("GET", "/data/none")
        .query("versionId", "v1")
        .send()
        .await;
    assert_eq!(version.error(), (404, "NoSuchVersion".to_owned()));
    server.stop().await;
}

#[tokio::test]
async fn invalid_credentials_are_rejected_and_counted() {
    let (server, _) = start(Profile::Aws).await;
    let wrong_key = Client::new(&server.endpoint(), "nobody", "secret");
    let response = wrong_key.put("x", "x").await;
    assert_eq!(response.error(), (403, "InvalidAccessKeyId".to_owned()));
    let wrong_secret = Client::new(&server.endpoint(), "key", "guess");
    let response = wrong_secret.put("x", "x").await;
    assert_eq!(response.error(), (403, "SignatureDoesNotMatch".to_owned()));
    assert!(server.backdoor().list("data", "").is_empty());
    assert_eq!(
        server
            .stats()
            .snapshot()
            .of(S3Operation::Other)
            .client_errors,
        2
    );
    server.stop().await;
}

#[tokio::test]
async fn body_that_does_not_match_content_md5_is_rejected() {
    let (server, client) = start(Profile::Aws).await;
    let md5 = client
        .call("PUT", "/data/x")
        .header("content-md5", "AAAAAAAAAAAAAAAAAAAAAA==")
        .body("x")
        .send()
        .await;
    assert_eq!(md5.error(), (400, "BadDigest".to_owned()));
    assert!(server.backdoor().get("data", "x").is_none());
    server.stop().await;
}

#[tokio::test]
async fn delete_objects_deletes_several_keys_in_one_request() {
    let (server, client) = start(Profile::Aws).await;
    for key in ["a", "b", "c"] {
        client.put(key, "hello").await;
    }
    let body = format!(
        "<Delete><Object><Key>a</Key></Object><Object><Key>none</Key></Object>\
         <Object><Key>b</Key><ETag>{HELLO_ETAG}</ETag></Object>\
         <Object><Key>c</Key><ETag>\"0\"</ETag></Object></Delete>"
    );
    let response = client
        .call("POST", "/data")
        .query("delete", "")
        .body(body)
        .send()
        .await;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(response.xml_values("Key"), ["a", "none", "b", "c"]);
    assert_eq!(response.xml_value("Code"), "PreconditionFailed");
    assert_eq!(server.backdoor().list("data", ""), ["c"]);
    server.stop().await;
}

#[tokio::test]
async fn requests_and_bytes_are_counted() {
    let (server, client) = start(Profile::Aws).await;
    client.put("x", vec![7; 100_000]).await;
    client.get("x").await;
    client
        .call("GET", "/data/x")
        .header("range", "bytes=0-9")
        .send()
        .await;
    client.get("none").await;
    let stats = server.stats().snapshot_and_reset();
    assert_eq!(stats.of(S3Operation::PutObject).bytes_in, 100_000);
    let gets = stats.of(S3Operation::GetObject);
    assert_eq!((gets.requests, gets.ok, gets.client_errors), (3, 2, 1));
    let error_body = gets.bytes_out - 100_010;
    assert!((1..1000).contains(&error_body), "{gets:?}");
    assert_eq!(stats.total().requests, 4);
    assert_eq!(stats.connections, 4);
    assert_eq!(server.stats().snapshot().total().requests, 0);
    server.stop().await;
}

#[tokio::test]
async fn overwrite_does_not_affect_a_read_in_progress() {
    use http_body_util::BodyExt;
    let (server, client) = start(Profile::Aws).await;
    let old = vec![1; 64 << 20];
    server.backdoor().put("data", "x", old.clone());
    let response = client.call("GET", "/data/x").send_streaming().await;
    server.backdoor().put("data", "x", vec![2; 10]);
    assert_eq!(response.collect().await.unwrap().to_bytes(), old);
    assert_eq!(client.get("x").await.body.unwrap(), vec![2; 10]);
    server.stop().await;
}

#[tokio::test]
async fn server_that_cannot_start_reports_the_reason() {
    let bad = S3Server::builder()
        .bucket("No Bucket")
        .start()
        .await
        .unwrap_err();
    assert!(matches!(bad, StartError::BucketName { .. }), "{bad}");
    let (server, _) = start(Profile::Aws).await;
    let taken = S3Server::builder()
        .listen(server.address())
        .start()
        .await
        .unwrap_err();
    assert!(matches!(taken, StartError::Listen { .. }), "{taken}");
    server.stop().await;
}

#[test]
fn builder_debug_output_hides_the_credentials() {
    let builder = S3Server::builder().credentials("canary-key", "canary-secret");
    assert!(!format!("{builder:?}").contains("canary"));
}
