//! Attempts to exhaust the endpoint's resources, or to get more from a presigned URL than it allows.

use arustio_client::S3KeyControl as _;
use arustio_types::ByteSize;
use arustio_types::access::Access;

use crate::s3_endpoint::fixture::Fixture;
use crate::s3_endpoint::http::{Connection, Request};
use crate::s3_endpoint::objects::{STREAMED_BYTES, pattern, without_buffers};

#[tokio::test(flavor = "multi_thread")]
async fn a_large_xml_response_counts_against_the_read_buffer() {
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
async fn a_request_without_a_valid_key_closes_an_authenticated_connection() {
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
async fn a_request_that_is_receiving_its_body_fails_after_its_key_is_revoked() {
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
async fn a_head_request_with_a_revoked_key_closes_its_connection() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/a", "data").await;
    fixture.fs.revoke_s3_key(&fixture.key.id).await.unwrap();
    let response = fixture.request("HEAD", "/bucket/a").send().await;
    assert_eq!(response.status, 403);
    assert_eq!(response.header("connection"), Some("close"));
    assert_eq!(response.header("x-arustio-error-code"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_operation_id_does_not_turn_a_copy_into_an_upload() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/a", "data").await;
    let copy = fixture
        .request("PUT", "/bucket/b")
        .query("x-id", "PutObject");
    copy.header("x-amz-copy-source", "bucket/a")
        .send()
        .await
        .success();
    assert_eq!(fixture.get("/bucket/b").await.text(), "data");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_condition_deletes_nothing() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/a", "data").await;
    for name in [
        "if-match",
        "x-amz-if-match-size",
        "x-amz-if-match-last-modified-time",
    ] {
        let delete = fixture.request("DELETE", "/bucket/a").header(name, "");
        delete.send().await.assert_error(412, "PreconditionFailed");
        assert_eq!(fixture.get("/bucket/a").await.text(), "data", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_has_a_limited_number_of_headers() {
    let fixture = Fixture::start().await;
    let get = (0..257).fold(fixture.request("GET", "/bucket/a"), |get, number| {
        get.query(&format!("x-amz-meta-{number}"), "")
    });
    get.send().await.assert_error(400, "InvalidArgument");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_xml_cannot_represent_fails_a_request_before_it_changes_anything() {
    const PATH: &str = "/bucket/a\u{1}";
    let fixture = Fixture::start().await;
    fixture.get(PATH).await.assert_error(404, "NoSuchKey");
    fixture.put(PATH, "data").await.success();
    let list = || fixture.request("GET", "/bucket").query("list-type", "2");
    let upload = fixture.request("POST", PATH).query("uploads", "");
    let delete = fixture.request("POST", "/bucket").query("delete", "");
    let quiet = "<Delete><Quiet>true</Quiet><Object><Key>a\u{1}</Key></Object></Delete>";
    let version = "<Delete><Object><Key>b</Key><VersionId>\u{1}</VersionId></Object></Delete>";
    for request in [
        list(),
        list().query("prefix", "\u{1}"),
        list().query("max-keys", "\u{1}"),
        upload,
        delete.clone().body(quiet),
        delete.body(version),
    ] {
        let response = request.send().await;
        response.assert_error(400, "InvalidArgument");
        assert!(response.text().contains("control character"));
    }
    let encoded = list().query("encoding-type", "url");
    let encoded = encoded.query("prefix", "a\u{1}").send().await;
    assert_eq!(encoded.elements("Key"), ["a%01"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_without_a_grant_cannot_reserve_the_upload_buffer() {
    let fixture = Fixture::start().await;
    let key = fixture.user_key("eve", &[("/", Access::Read)]).await;
    fixture.cluster.revoke("eve", "/").await;
    let delete = Request::new(fixture.address(), "POST", "/bucket").key(&key);
    let delete = delete.query("delete", "").header("expect", "100-continue");
    let mut connection = delete.body(vec![b' '; 1 << 20]).start().await;
    // The response would be `100 Continue` if the endpoint had started to read the body.
    let status = connection.response().await.status;
    assert!(matches!(status, 403 | 404), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsigned_if_range_cannot_widen_a_signed_range() {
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
async fn a_checksum_in_a_presigned_url_is_verified() {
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

#[tokio::test(flavor = "multi_thread")]
async fn metadata_that_a_store_interprets_is_escaped_on_every_path() {
    let s3 = without_buffers().await;
    for key in [
        "snowball-auto-extract",
        "snowball_auto_extract",
        "minio-snowball-prefix",
        "x-minio-internal-a",
    ] {
        let name = format!("x-amz-meta-{key}");
        let put = || s3.request("PUT", "/bucket/a");
        let copy = || put().header("x-amz-copy-source", "bucket/source");
        let source = s3.request("PUT", "/bucket/source").header(&name, "true");
        source.send().await.success();
        for request in [
            put().header(&name, "true"),
            put().header(&name, "true").body(pattern(STREAMED_BYTES)),
            put().query(&name.to_uppercase(), "true"),
            copy(),
            (copy().header(&name, "true")).header("x-amz-metadata-directive", "REPLACE"),
        ] {
            request.send().await.success();
            let stored = s3.cluster.bucket().attributes("test-bucket", "bucket/a");
            assert!(!stored.unwrap().metadata.contains_key(key), "{key}");
            assert_eq!(s3.get("/bucket/a").await.header(&name), Some("true"));
        }
    }
}

/// Covers the requests that s3s accepted before version 0.17 and that have no other test.
#[tokio::test(flavor = "multi_thread")]
async fn unsigned_headers_and_invalid_lengths_are_rejected() {
    let s3 = Fixture::start().await;
    let put = || s3.request("PUT", "/bucket/a");
    let add = |line: &str| {
        put()
            .head()
            .replace("\r\n\r\n", &format!("\r\n{line}\r\n\r\n"))
    };
    let oversized = put().header("content-length", "6000000000");
    let oversized_chunks = put()
        .header("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
        .header("x-amz-trailer", "x-amz-checksum-crc32")
        .header("x-amz-decoded-content-length", "6000000000");
    for (head, code) in [
        (add("x-amz-copy-source: bucket/b"), "AccessDenied"),
        (add("x-amz-acl: private"), "AccessDenied"),
        (add("x-amz-meta-a: b"), "AccessDenied"),
        (add("x-amz-date: 20260101T000000Z"), "InvalidArgument"),
        (
            put().head().replace(";host;", ";host;missing;"),
            "AccessDenied",
        ),
        (
            put().head().replace("Signature=", "Signature=z"),
            "SignatureDoesNotMatch",
        ),
        (
            put().header("x-amz-date", "!!!!0101T000000Z").head(),
            "InvalidRequest",
        ),
        (oversized.head(), "EntityTooLarge"),
        (oversized_chunks.head(), "EntityTooLarge"),
    ] {
        let mut connection = Connection::open(s3.address()).await;
        connection.write(head.as_bytes()).await;
        let response = connection.response().await;
        assert_eq!(response.elements("Code"), [code], "{head}");
    }
    assert_eq!(s3.cluster.keys(), ["bucket/"]);

    // An unrelated length must not truncate a plain body.
    let plain = put().header("x-amz-decoded-content-length", "1");
    plain.body("data").send().await.success();
    assert_eq!(s3.cluster.object("bucket/a").unwrap(), "data");

    let created = s3
        .request("POST", "/bucket/b")
        .query("uploads", "")
        .send()
        .await;
    let id = created.elements("UploadId").remove(0);
    let part = s3
        .request("PUT", "/bucket/b")
        .query("uploadId", &id)
        .query("partNumber", "1");
    let oversized = part.clone().header("content-length", "6000000000");
    oversized.send().await.assert_error(400, "EntityTooLarge");
    part.body("data").send().await.success();
    let parts = "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber>\
                 <ETag>é&#10;&lt;Code&gt;</ETag></Part></CompleteMultipartUpload>";
    let complete = s3.request("POST", "/bucket/b").query("uploadId", &id);
    complete
        .body(parts)
        .send()
        .await
        .assert_error(400, "MalformedXML");
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_bodies_fill_only_the_upload_buffer_of_their_user() {
    let fixture = Fixture::start_with(|config| config.s3.upload_buffer = ByteSize::mib(1)).await;
    let eve = fixture.user_key("eve", &[("/", Access::Write)]).await;
    let ann = fixture.user_key("ann", &[("/", Access::Write)]).await;
    let mut stalled = Vec::new();
    for (key, status) in [
        (&eve, 100),
        (&eve, 100),
        (&eve, 503),
        (&ann, 100),
        (&fixture.key, 100),
    ] {
        let delete = Request::new(fixture.address(), "POST", "/bucket").key(key);
        let delete = delete.query("delete", "").header("expect", "100-continue");
        let mut connection = delete.body(vec![b' '; 512 << 10]).start().await;
        assert_eq!(connection.response().await.status, status);
        stalled.push(connection);
    }
}
