//! Attempts to exhaust the endpoint's resources, or to get more from a presigned URL than it allows.

use arustio_client::S3KeyControl as _;
use arustio_types::ByteSize;

use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::http::{Connection, Request};

#[tokio::test(flavor = "multi_thread")]
async fn s4_a_large_xml_response_counts_against_the_read_buffer() {
    let fixture = Fixture::start_with(|config| config.s3.read_buffer = ByteSize::mib(1)).await;
    // The response repeats each key, with six bytes for each quote.
    let object = format!("<Object><Key>{}</Key></Object>", "\"".repeat(300));
    let delete = |count: usize| {
        let request = fixture.request("POST", "/bucket").query("delete", "");
        request.body(format!("<Delete>{}</Delete>", object.repeat(count)))
    };
    delete(10).send().await.success();
    delete(1_000).send().await.assert_error(503, "SlowDown");
}

#[tokio::test(flavor = "multi_thread")]
async fn s4_a_request_without_a_valid_key_closes_an_authenticated_connection() {
    let fixture = Fixture::start().await;
    let mut connection = Connection::open(fixture.address()).await;
    let signed = connection.send(&fixture.request("GET", "/")).await;
    assert_eq!(signed.success().header("connection"), None);
    let anonymous = Request::new(fixture.address(), "GET", "/");
    let rejected = connection.send(&anonymous).await;
    rejected.assert_error(403, "AccessDenied");
    assert_eq!(rejected.header("connection"), Some("close"));
    assert!(connection.read_until_closed().await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn s4_a_request_that_is_receiving_its_body_fails_after_its_key_is_revoked() {
    let fixture = Fixture::start().await;
    let put = fixture.request("PUT", "/bucket/a").body("data");
    let mut connection = put.header("expect", "100-continue").start().await;
    assert_eq!(connection.response().await.status, 100);
    fixture.fs.revoke_s3_key(&fixture.key.id).await.unwrap();
    // This removes the key from the endpoint's cache, which otherwise takes a minute.
    let rejected = fixture.get("/bucket/a").await;
    rejected.assert_error(403, "InvalidAccessKeyId");
    let response = connection.response().await;
    response.assert_error(403, "InvalidAccessKeyId");
    assert_eq!(response.header("connection"), Some("close"));
}

#[tokio::test(flavor = "multi_thread")]
async fn s4_a_user_without_a_grant_cannot_reserve_the_upload_buffer() {
    let fixture = Fixture::start().await;
    let key = fixture.user_key("eve", &[]).await;
    let delete = Request::new(fixture.address(), "POST", "/bucket").key(&key);
    let delete = delete.query("delete", "").header("expect", "100-continue");
    let mut connection = delete.body(vec![b' '; 1 << 20]).start().await;
    // The response would be `100 Continue` if the endpoint had started to read the body.
    let status = connection.response().await.status;
    assert!(matches!(status, 403 | 404), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn s1_an_unsigned_if_range_cannot_widen_a_signed_range() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/a", "secret").await.success();
    let mut get = fixture
        .request("GET", "/bucket/a")
        .header("range", "bytes=0-1");
    get.presigned_seconds = Some(3_600);
    assert_eq!(get.clone().send().await.text(), "se");
    let head = get
        .head()
        .replace("\r\n\r\n", "\r\nif-range: \"other\"\r\n\r\n");
    let mut connection = Connection::open(fixture.address()).await;
    connection.write(head.as_bytes()).await;
    connection
        .response()
        .await
        .assert_error(403, "AccessDenied");
}

#[tokio::test(flavor = "multi_thread")]
async fn s2_a_checksum_in_a_presigned_url_is_verified() {
    let fixture = Fixture::start().await;
    let put = |checksum: &str, body: &'static str| {
        let mut put = fixture.request("PUT", "/bucket/a").body(body);
        put.presigned_seconds = Some(3_600);
        put.query("x-amz-checksum-crc32", checksum).send()
    };
    put("y/Q5Jg==", "other")
        .await
        .assert_error(400, "BadDigest");
    put("y/Q5Jg==", "123456789").await.success();
    // This is the checksum of an empty body, which some SDKs add to every URL.
    put("AAAAAA==", "other").await.success();
}
