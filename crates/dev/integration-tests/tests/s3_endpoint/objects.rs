//! Tests of authentication, and of reading, writing and copying objects.

use std::time::Duration;

use arustio_client::{FileSystem as _, Freshness};
use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::s3::ObjectAttributes;
use arustio_testkit::test_cluster::{eventually, p};
use arustio_types::ByteSize;
use arustio_types::access::Access;
use bytes::Bytes;
use futures::future::join_all;

use crate::s3_endpoint::fixture::{Fixture, s3_address};
use crate::s3_endpoint::http::{Connection, Request, Response, sha256};

const KEY: &str = "/bucket/key";
/// The smallest body that is streamed to the store if the upload buffer is full.
pub(crate) const STREAMED_BYTES: usize = (64 << 10) + 1;

/// Returns `length` bytes in which a misplaced range is noticed.
pub(crate) fn pattern(length: usize) -> Bytes {
    let period = Vec::from_iter(0..251);
    Bytes::from(period.repeat(length / period.len() + 1)).slice(..length)
}

/// Starts an endpoint that streams every body of at least [`STREAMED_BYTES`].
pub(crate) async fn without_buffers() -> Fixture {
    Fixture::start_with(|config| {
        config.s3.upload_buffer = ByteSize::kib(64);
        config.s3.read_buffer = ByteSize::kib(64);
    })
    .await
}

/// Waits until the store has exactly `count` multipart uploads.
pub(crate) async fn wait_for_uploads(s3: &Fixture, count: usize) {
    eventually(|| async {
        let uploads = s3.cluster.s3.backdoor().uploads("test-bucket").len();
        (uploads == count).then_some(()).ok_or(uploads)
    })
    .await;
}

fn etag(response: &Response) -> &str {
    response.header("etag").unwrap()
}

/// Sends a request whose signed head was changed by `edit`.
async fn send_edited(request: Request, edit: impl FnOnce(String) -> String) -> Response {
    let mut connection = Connection::open(request.address).await;
    connection.write(edit(request.head()).as_bytes()).await;
    connection.response().await
}

fn presigned(mut request: Request, seconds: u64) -> Request {
    request.presigned_seconds = Some(seconds);
    request
}

#[tokio::test]
async fn a_request_needs_a_valid_and_current_signature() {
    let s3 = Fixture::start().await;
    s3.put(KEY, "data").await.success();
    let get = |change: &dyn Fn(&mut Request)| {
        let mut request = s3.request("GET", KEY);
        change(&mut request);
        request.send()
    };
    let anonymous = get(&|request| request.key = None).await;
    anonymous.assert_error(403, "AccessDenied");
    let unknown = get(&|request| request.key.as_mut().unwrap().id = "A".repeat(20)).await;
    unknown.assert_error(403, "InvalidAccessKeyId");
    let wrong = get(&|request| request.key.as_mut().unwrap().secret.push('x')).await;
    wrong.assert_error(403, "SignatureDoesNotMatch");
    assert_eq!(
        wrong.elements("RequestId"),
        [wrong.header("x-amz-request-id").unwrap()]
    );
    for hours in [-1, 1] {
        let skewed = get(&|request| request.time += chrono::Duration::hours(hours)).await;
        skewed.assert_error(403, "RequestTimeTooSkewed");
    }

    let mut url = presigned(s3.request("GET", KEY), 3600);
    assert_eq!(url.clone().send().await.success().body, "data");
    url.time -= chrono::Duration::hours(2);
    url.send().await.assert_error(403, "AccessDenied");
    let too_long = presigned(s3.request("GET", KEY), 604_801).send().await;
    too_long.assert_error(400, "AuthorizationQueryParametersError");
}

#[tokio::test]
async fn only_signature_version_4_for_s3_is_accepted() {
    let s3 = Fixture::start().await;
    let anonymous = |method| Request::new(s3.address(), method, "/bucket");
    let v2_header = anonymous("GET").header("authorization", &format!("AWS {}:c2ln", s3.key.id));
    v2_header.send().await.assert_error(400, "InvalidRequest");
    let v2_url = s3.request("GET", KEY).query("Signature", "c2ln");
    v2_url.send().await.assert_error(400, "InvalidRequest");
    for (from, to) in [
        ("/s3/aws4", "/sts/aws4"),
        ("-SHA256 ", "-SHA256X "),
        (";host;", ";host;host;"),
    ] {
        let response = send_edited(s3.request("GET", KEY), |head| head.replace(from, to)).await;
        response.assert_error(400, "AuthorizationHeaderMalformed");
    }
    // The response does not wait for the form, which is never sent.
    let form = anonymous("POST")
        .header("content-type", "Multipart/Form-Data; boundary=x")
        .header("content-length", "1000000000")
        .header("expect", "100-continue");
    let response = form.start().await.response().await;
    response.assert_error(501, "NotImplemented");
}

#[tokio::test]
async fn the_holder_of_a_presigned_url_cannot_add_headers() {
    let s3 = Fixture::start().await;
    s3.put("/bucket/secret", "secret").await.success();
    let url = presigned(s3.request("PUT", KEY), 3600);
    let add = |lines: &'static str| move |head: String| head.replace("\r\n\r\n", lines);
    let copy = add("\r\nx-amz-copy-source: bucket/secret\r\n\r\n");
    let response = send_edited(url.clone(), copy).await;
    response.assert_error(403, "AccessDenied");
    // s3s leaves a name that matches no header out of the signed text.
    let listed = |head| copy(head).replace("%3Bhost", "%3Bhost%3BX-Amz-Copy-Source");
    let response = send_edited(url.clone(), listed).await;
    response.assert_error(403, "AccessDenied");
    let response = send_edited(url.clone(), add("\r\nhost: other\r\n\r\n")).await;
    response.assert_error(400, "InvalidArgument");
    s3.get(KEY).await.assert_error(404, "NoSuchKey");

    let url = url.query("x-amz-meta-color", "red").body("data");
    url.send().await.success();
    assert_eq!(s3.get(KEY).await.header("x-amz-meta-color"), Some("red"));
}

#[tokio::test]
async fn a_copy_needs_grants_on_its_source_and_its_destination() {
    let s3 = Fixture::without_mounts(|_| ()).await;
    for name in ["own", "shared", "private"] {
        let path = format!("/{name}");
        let uri = format!("s3://test-bucket/{name}");
        s3.cluster.put(&format!("{name}/key"), name);
        s3.cluster.mount_unprobed(&s3.fs, &path, &uri).await;
    }
    let grants = [("/own", Access::Write), ("/shared", Access::Read)];
    let key = s3.user_key("alice", &grants).await;
    let copy = |from, to| {
        let request = s3.request("PUT", to).key(&key);
        request.header("x-amz-copy-source", from).send()
    };
    copy("shared/key", "/own/copy").await.success();
    let response = copy("private/key", "/own/stolen").await;
    response.assert_error(404, "NoSuchBucket");
    let response = copy("own/key", "/shared/key").await;
    response.assert_error(403, "AccessDenied");
    assert_eq!(s3.cluster.object("own/copy").unwrap(), "shared");
    assert_eq!(s3.cluster.object("shared/key").unwrap(), "shared");
    assert_eq!(s3.cluster.object("own/stolen"), None);
}

#[tokio::test]
async fn unsupported_features_are_rejected_instead_of_ignored() {
    let s3 = Fixture::start().await;
    s3.put(KEY, "old").await.success();
    let put = || s3.request("PUT", KEY).body("new");
    for request in [
        put().header("x-amz-server-side-encryption-customer-key", "a2V5"),
        put().header("x-amz-object-lock-mode", "COMPLIANCE"),
        put().header("x-amz-acl", "public-read"),
        put().header("x-amz-grant-read", "id=bob"),
        put().header("x-amz-write-offset-bytes", "3"),
        put().header("x-amz-checksum-adler32", "AAAAAA=="),
        put().query("x-amz-acl", "public-read"),
        put().query("renameObject", ""),
        put().query("uploadId", "1"),
        s3.request("DELETE", KEY).query("annotation", ""),
        s3.request("GET", KEY).query("acl", ""),
        s3.request("GET", "/bucket").query("abac", ""),
    ] {
        request.send().await.assert_error(501, "NotImplemented");
    }
    assert_eq!(s3.get(KEY).await.body, "old");
    put().header("x-amz-acl", "private").send().await.success();
    let tags = s3.request("GET", KEY).query("tagging", "").send().await;
    assert!(tags.success().elements("Tag").is_empty());
}

#[tokio::test]
async fn malformed_requests_get_an_error_and_change_nothing() {
    let s3 = Fixture::start().await;
    s3.put(KEY, "data").await.success();
    let put = |path: &str| s3.request("PUT", path).body("new");
    let delete = |xml: String| s3.request("POST", "/bucket").query("delete", "").body(xml);
    let deleting = |key| format!("<Delete><Object><Key>{key}</Key></Object></Delete>");
    let too_large = delete(String::new())
        .header("content-length", "1000000000")
        .header("expect", "100-continue");
    let wrong_md5 = delete(deleting("key")).header("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==");
    let long = "x".repeat(9000);
    for (request, code) in [
        (put("/bucket/../other/key"), "InvalidArgument"),
        (put("/bucket/a//b"), "InvalidArgument"),
        (put("/bucket//a"), "InvalidArgument"),
        (put("/bucket/./key"), "InvalidArgument"),
        (put(&format!("/bucket/{long:.256}")), "KeyTooLongError"),
        (put("/bucket/key/below"), "InvalidRequest"),
        (put("/bucket/directory/"), "InvalidRequest"),
        (put(KEY).header("x-amz-meta-a", &long), "MetadataTooLarge"),
        (put(KEY).header("x-amz-meta-a", "=?="), "InvalidArgument"),
        (
            put(KEY).query("x-amz-meta-a", "=?a?= =?="),
            "InvalidArgument",
        ),
        (
            put(KEY).query("x-id", "a").query("x-id", "b"),
            "InvalidArgument",
        ),
        (put(KEY).header("content-md5", "short"), "InvalidDigest"),
        (delete("<Delete><Object>".to_owned()), "MalformedXML"),
        (delete(deleting("key<![CDATA[2]]>")), "MalformedXML"),
        (wrong_md5, "BadDigest"),
        (too_large, "MaxMessageLengthExceeded"),
    ] {
        request.send().await.assert_error(400, code);
    }
    s3.get("/bucket/key/below")
        .await
        .assert_error(404, "NoSuchKey");
    s3.get("/bucket/a//b").await.assert_error(404, "NoSuchKey");
    s3.get("/missing/key")
        .await
        .assert_error(404, "NoSuchBucket");
    put("/missing/key")
        .send()
        .await
        .assert_error(404, "NoSuchBucket");
    assert_eq!(s3.cluster.keys(), ["bucket/", "bucket/key"]);
    assert_eq!(s3.get(KEY).await.body, "data");
}

#[tokio::test]
async fn a_body_that_does_not_match_its_checksum_is_not_stored() {
    let s3 = without_buffers().await;
    s3.put(KEY, "old").await.success();
    for length in [10, STREAMED_BYTES] {
        for (name, value, code) in [
            ("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==", "BadDigest"),
            ("x-amz-checksum-crc32", "AAAAAA==", "BadDigest"),
            ("x-amz-checksum-crc64nvme", "bad", "BadDigest"),
            (
                "x-amz-content-sha256",
                &sha256(""),
                "XAmzContentSHA256Mismatch",
            ),
        ] {
            let request = s3.request("PUT", KEY).body(pattern(length));
            request
                .header(name, value)
                .send()
                .await
                .assert_error(400, code);
        }
    }
    assert_eq!(s3.cluster.object("bucket/key").unwrap(), "old");
    wait_for_uploads(&s3, 0).await;
}

#[tokio::test]
async fn an_aws_chunked_body_is_stored_only_if_it_is_complete() {
    let s3 = without_buffers().await;
    for length in [10, STREAMED_BYTES] {
        let data = "x".repeat(length);
        let crc = crc32c::crc32c(data.as_bytes()).to_be_bytes();
        let crc = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, crc);
        let chunk = format!("{length:x}\r\n{data}\r\n");
        let path = format!("/bucket/{length}");
        let put = |end: &str| {
            s3.request("PUT", &path)
                .header("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
                .header("content-encoding", "aws-chunked")
                .header("x-amz-decoded-content-length", &length.to_string())
                .header("x-amz-trailer", "x-amz-checksum-crc32c")
                .body(format!("{chunk}{end}"))
                .send()
        };
        put("").await.assert_error(400, "IncompleteBody");
        put("0\r\n\r\n")
            .await
            .assert_error(400, "MalformedTrailerError");
        let response = put("0\r\nx-amz-checksum-crc32c:AAAAAA==\r\n\r\n").await;
        response.assert_error(400, "BadDigest");
        s3.get(&path).await.assert_error(404, "NoSuchKey");

        let response = put(&format!("0\r\nx-amz-checksum-crc32c:{crc}\r\n\r\n")).await;
        assert_eq!(
            response.success().header("x-amz-checksum-crc32c"),
            Some(&*crc)
        );
        let stored = s3.get(&path).await;
        assert_eq!(
            (stored.text(), stored.header("content-encoding")),
            (&*data, None)
        );
    }
}

#[tokio::test]
async fn a_client_that_disconnects_stores_nothing() {
    let s3 = without_buffers().await;
    let data = pattern(1 << 20);
    let mut connection = s3.request("PUT", KEY).body(data.clone()).start().await;
    connection.write(&data[1..]).await;
    wait_for_uploads(&s3, 1).await;
    let listed = s3.request("GET", "/bucket").query("uploads", "").send();
    assert!(listed.await.success().elements("Upload").is_empty());
    drop(connection);
    wait_for_uploads(&s3, 0).await;
    assert_eq!(s3.cluster.keys(), ["bucket/"]);
}

#[tokio::test]
async fn a_stalled_body_times_out() {
    let s3 = Fixture::start_with(|config| config.s3.stall_timeout = Duration::from_secs(2)).await;
    let mut connection = s3.request("PUT", KEY).body("data").start().await;
    connection
        .response()
        .await
        .assert_error(400, "RequestTimeout");
    assert_eq!(s3.cluster.keys(), ["bucket/"]);
}

#[tokio::test]
async fn one_of_the_conditional_writes_through_two_endpoints_wins() {
    let s3 = without_buffers().await;
    let second = s3.second_endpoint().await;
    let addresses = [s3.address(), s3_address(&second)];
    let mut condition = ("if-none-match", "*".to_owned());
    for round in 0..3 {
        // Both endpoints get small and streamed bodies.
        let body = |writer: usize| {
            let text = format!("{round}{writer}");
            text.repeat(if writer < 3 { 1 } else { STREAMED_BYTES })
        };
        let writes = (0..6).map(|writer| {
            let request = Request::new(addresses[writer % 2], "PUT", KEY).key(&s3.key);
            request
                .header(condition.0, &condition.1)
                .body(body(writer))
                .send()
        });
        let responses = join_all(writes).await;
        let winner = responses.iter().position(|r| r.status == 200).unwrap();
        for (_, loser) in responses.iter().enumerate().filter(|(i, _)| *i != winner) {
            loser.assert_error(412, "PreconditionFailed");
        }
        assert!(s3.cluster.object("bucket/key").unwrap() == body(winner));
        condition = ("if-match", etag(&responses[winner]).to_owned());
    }
    wait_for_uploads(&s3, 0).await;
}

#[tokio::test]
async fn conditions_apply_to_what_the_store_has_now() {
    let s3 = Fixture::start().await;
    let put = |name, value: &str| {
        s3.request("PUT", KEY)
            .header(name, value)
            .body("new")
            .send()
    };
    put("if-match", "*").await.assert_error(404, "NoSuchKey");
    s3.cluster.put("bucket/key", "external");
    put("if-none-match", "*")
        .await
        .assert_error(412, "PreconditionFailed");
    let first = s3.get(KEY).await;
    s3.cluster.put("bucket/key", "external again");
    put("if-match", etag(&first))
        .await
        .assert_error(412, "PreconditionFailed");
    assert_eq!(s3.cluster.object("bucket/key").unwrap(), "external again");
    put("if-match", "*").await.success();
}

#[tokio::test]
async fn concurrent_unconditional_writes_all_succeed() {
    let s3 = Fixture::start().await;
    let responses = join_all((0..8).map(|writer| s3.put(KEY, writer.to_string()))).await;
    let responses = Vec::from_iter(responses.into_iter().map(Response::success));
    let stored = s3.get(KEY).await;
    let winner: usize = stored.text().parse().unwrap();
    assert_eq!(etag(&responses[winner]), etag(&stored));
}

#[tokio::test]
async fn slow_clients_block_neither_the_key_nor_the_buffers() {
    let s3 = Fixture::start_with(|config| {
        config.s3.upload_buffer = ByteSize::mib(4);
        config.s3.read_buffer = ByteSize::mib(4);
    })
    .await;
    let small = pattern(1 << 20);
    let large = pattern(24 << 20);
    s3.fs.write("/bucket/large", &large).await.unwrap();
    let put = s3.request("PUT", KEY).body(small.clone());
    let mut writers = Vec::new();
    let mut readers = Vec::new();
    for _ in 0..10 {
        writers.push(put.clone().start().await);
        let mut reader = s3.request("GET", "/bucket/large").start().await;
        reader.response_head().await.success();
        readers.push(reader);
    }
    // Three bodies fit into the buffer. The others are streamed.
    wait_for_uploads(&s3, 7).await;
    s3.put(KEY, pattern(2 << 20)).await.success();
    assert!(s3.get("/bucket/large").await.body == large);
    for mut writer in writers {
        writer.write(&small).await;
        writer.response().await.success();
    }
    assert!(s3.get(KEY).await.body == small);
}

#[tokio::test]
async fn objects_are_files() {
    let s3 = Fixture::start().await;
    s3.put("/bucket/a/b c+ü", "from S3").await.success();
    assert_eq!(s3.fs.read("/bucket/a/b c+ü").await.unwrap(), b"from S3");
    s3.fs.write("/bucket/a/b c+ü", "from a file").await.unwrap();
    assert_eq!(s3.get("/bucket/a/b c+ü").await.body, "from a file");
    s3.put("/bucket/a", "")
        .await
        .assert_error(400, "InvalidRequest");
    for implicit in ["/bucket/a", "/bucket/a/", "/bucket/a/b c+ü/"] {
        s3.get(implicit).await.assert_error(404, "NoSuchKey");
    }

    s3.put("/bucket/empty/", "").await.success();
    let status = s3.fs.stat(&p("/bucket/empty"), Default::default()).await;
    assert!(status.unwrap().is_dir());
    assert_eq!(s3.get("/bucket/empty/").await.success().body, "");

    let unknown_length = s3
        .request("PUT", KEY)
        .header("transfer-encoding", "chunked");
    let request = unknown_length.header("x-amz-content-sha256", &sha256("abc"));
    request.body("3\r\nabc\r\n0\r\n\r\n").send().await.success();
    assert_eq!(s3.get(KEY).await.body, "abc");
}

#[tokio::test]
async fn reads_honor_ranges_and_conditions() {
    let s3 = Fixture::start().await;
    s3.put(KEY, "0123456789").await.success();
    let head = s3.request("HEAD", KEY).send().await.success();
    assert_eq!(head.header("content-length"), Some("10"));
    let tag = etag(&head);
    let date = head.header("last-modified").unwrap();
    let past = "Sat, 01 Jan 2000 00:00:00 GMT";
    let list = format!("\"a\", {tag}");
    for (headers, status, body) in [
        (vec![("range", "bytes=2-4")], 206, "234"),
        (vec![("range", "bytes=7-99")], 206, "789"),
        (vec![("range", "bytes=-2")], 206, "89"),
        (vec![("range", "bytes=10-")], 416, ""),
        (vec![("range", "bytes=9-"), ("if-range", tag)], 206, "9"),
        (
            vec![("range", "bytes=9-"), ("if-range", past)],
            200,
            "0123456789",
        ),
        (vec![("if-match", &list)], 200, "0123456789"),
        (vec![("if-match", "\"a\"")], 412, ""),
        (vec![("if-none-match", tag)], 304, ""),
        (vec![("if-modified-since", date)], 304, ""),
        (vec![("if-modified-since", past)], 200, "0123456789"),
        (vec![("if-unmodified-since", past)], 412, ""),
        (
            vec![("if-unmodified-since", past), ("if-match", tag)],
            200,
            "0123456789",
        ),
    ] {
        for method in ["GET", "HEAD"] {
            let add = |request: Request, (name, value): &(&str, &str)| request.header(name, value);
            let response = headers
                .iter()
                .fold(s3.request(method, KEY), add)
                .send()
                .await;
            assert_eq!(response.status, status, "{method} {headers:?}");
            if status < 400 {
                assert_eq!(etag(&response), tag);
                assert_eq!(response.body, if method == "GET" { body } else { "" });
            }
        }
    }
    let get = |name, value| s3.request("GET", KEY).query(name, value).send();
    assert_eq!(get("versionId", "null").await.body, "0123456789");
    get("versionId", "7")
        .await
        .assert_error(400, "InvalidArgument");
    let part = get("partNumber", "1").await;
    assert_eq!(part.header("content-range"), Some("bytes 0-9/10"));
    get("partNumber", "2")
        .await
        .assert_error(400, "InvalidPart");
    let overridden = get("response-content-type", "text/csv").await;
    assert_eq!(overridden.header("content-type"), Some("text/csv"));
}

#[tokio::test]
async fn the_cache_header_reports_whether_the_store_was_read() {
    let s3 = Fixture::start().await;
    let data = pattern(1 << 20);
    s3.cluster.put("bucket/key", data.clone());
    let get = || async {
        let before = s3
            .cluster
            .s3
            .stats()
            .snapshot()
            .requests(S3Operation::GetObject);
        let response = s3.get(KEY).await;
        assert!(response.body == data);
        let is_hit = s3
            .cluster
            .s3
            .stats()
            .snapshot()
            .requests(S3Operation::GetObject)
            == before;
        let expected = if is_hit { "hit" } else { "miss" };
        assert_eq!(response.header("x-arustio-cache"), Some(expected));
        is_hit.then_some(()).ok_or("a cache miss")
    };
    assert!(get().await.is_err());
    eventually(get).await;
}

#[tokio::test]
async fn a_read_error_after_the_headers_aborts_the_connection() {
    let s3 = without_buffers().await;
    let data = pattern(17 << 20);
    s3.cluster.put("bucket/key", data.clone());
    // Only a known object is read in parts.
    s3.request("HEAD", KEY).send().await.success();
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::GetObject);
    // The first two parts are requested together.
    s3.cluster.fault(deny.skip(2));
    let mut connection = s3.request("GET", KEY).start().await;
    let head = connection.response_head().await.success();
    assert_eq!(head.header("content-length"), Some("17825792"));
    let received = connection.read_until_closed().await;
    assert!(received.len() < data.len() && data.starts_with(&received));
    // An error before the headers gets a response.
    let request = s3.request("GET", KEY).header("range", "bytes=-1");
    request.send().await.assert_error(403, "AccessDenied");
}

#[tokio::test]
async fn a_copy_keeps_or_replaces_the_headers() {
    let s3 = without_buffers().await;
    for length in [0, 10, 1 << 20] {
        let put = s3.request("PUT", KEY).body(pattern(length));
        let put = put
            .header("content-type", "a/b")
            .header("x-amz-meta-n", "1");
        let source = put.send().await.success();
        let copy = |to| {
            let request = s3.request("PUT", to).header("x-amz-meta-n", "2");
            request.header("x-amz-copy-source", "/bucket/key")
        };
        let matching = copy("/bucket/copy").header("x-amz-copy-source-if-match", etag(&source));
        let result = matching.send().await.success();
        let copied = s3.get("/bucket/copy").await;
        assert!(copied.body == pattern(length));
        assert_eq!(result.elements("ETag"), [etag(&copied)]);
        assert_eq!(copied.header("content-type"), Some("a/b"));
        assert_eq!(copied.header("x-amz-meta-n"), Some("1"));

        for condition in ["x-amz-copy-source-if-none-match", "if-none-match"] {
            let response = copy("/bucket/copy").header(condition, "*").send().await;
            response.assert_error(412, "PreconditionFailed");
        }
        copy(KEY).send().await.assert_error(400, "InvalidRequest");
        let replace = copy(KEY).header("x-amz-metadata-directive", "REPLACE");
        replace.send().await.success();
        let replaced = s3.get(KEY).await;
        assert!(replaced.body == pattern(length));
        assert_eq!(replaced.header("x-amz-meta-n"), Some("2"));
        assert_ne!(replaced.header("content-type"), Some("a/b"));
    }
}

#[tokio::test]
async fn a_copy_revalidates_its_source_and_keeps_its_tags_in_the_store() {
    let s3 = Fixture::start().await;
    let bucket = s3.cluster.bucket();
    let tagged = ObjectAttributes {
        tags: [("retain".to_owned(), "forever".to_owned())].into(),
        ..ObjectAttributes::default()
    };
    let tags = |key| bucket.attributes("test-bucket", key).unwrap().tags;
    let copy = |to| {
        s3.request("PUT", to)
            .header("x-amz-copy-source", "/bucket/key")
    };
    for to in ["/bucket/copy", KEY] {
        s3.put(KEY, "first try").await.success();
        s3.get(KEY).await.success();
        bucket.put_with_attributes("test-bucket", "bucket/key", "corrected", tagged.clone());
        s3.cluster.s3.stats().reset();
        copy(to)
            .header("x-amz-metadata-directive", "REPLACE")
            .send()
            .await
            .success();
        assert_eq!(
            s3.cluster
                .s3
                .stats()
                .snapshot()
                .requests(S3Operation::PutObject),
            0
        );
        assert_eq!(s3.cluster.object(&to[1..]).unwrap(), "corrected");
        assert_eq!(tags(&to[1..]), tagged.tags);
    }
    let untagged = copy("/bucket/copy").header("x-amz-tagging-directive", "REPLACE");
    untagged.send().await.success();
    assert!(tags("bucket/copy").is_empty());
}

#[tokio::test]
async fn a_sync_after_the_head_of_a_copy_does_not_hide_that_its_source_has_grown() {
    let s3 = Fixture::start().await;
    s3.put(KEY, "short").await.success();
    s3.request("HEAD", KEY).send().await.success();
    s3.cluster.put("bucket/key", "corrected");
    let path = p(KEY);
    let refresh = arustio_client::StatOptions::new().freshness(Freshness::Refresh);
    arustio_client::FileSystem::stat(&s3.fs, &path, refresh)
        .await
        .unwrap();
    let create = s3.request("POST", "/bucket/copy").query("uploads", "");
    let id = create.send().await.elements("UploadId").remove(0);
    let part = s3
        .request("PUT", "/bucket/copy")
        .query("partNumber", "1")
        .query("uploadId", &id);
    let part = part
        .header("x-amz-copy-source", KEY)
        .header("x-amz-copy-source-range", "bytes=0-4");
    part.send().await.assert_error(412, "PreconditionFailed");
}

/// Sends the requests with which the AWS CLI copies a large object.
#[tokio::test]
async fn a_copy_in_parts_keeps_tags_and_never_truncates_a_replaced_source() {
    let s3 = Fixture::start().await;
    s3.allow_cached_metadata().await;
    let bucket = s3.cluster.bucket();
    let tagged = ObjectAttributes {
        tags: [("retain".to_owned(), "long time".to_owned())].into(),
        ..ObjectAttributes::default()
    };
    s3.put(KEY, "short").await.success();
    bucket.put_with_attributes("test-bucket", "bucket/key", "corrected", tagged.clone());
    let tags = s3.request("GET", KEY).query("tagging", "").send().await;
    assert_eq!(tags.elements("Value"), ["long time"]);
    let create = s3.request("POST", "/bucket/copy").query("uploads", "");
    let created = create
        .header("x-amz-tagging", "retain=long%20time")
        .send()
        .await;
    let id = created.elements("UploadId").remove(0);
    let copy_part = |range| {
        let request = s3.request("PUT", "/bucket/copy").query("partNumber", "1");
        let request = request
            .query("uploadId", &id)
            .header("x-amz-copy-source", KEY);
        request.header("x-amz-copy-source-range", range).send()
    };
    copy_part("bytes=0-4")
        .await
        .assert_error(412, "PreconditionFailed");
    s3.cluster.s3.stats().reset();
    let etag = copy_part("bytes=0-8")
        .await
        .success()
        .elements("ETag")
        .remove(0);
    assert_eq!(
        s3.cluster
            .s3
            .stats()
            .snapshot()
            .requests(S3Operation::UploadPart),
        0
    );
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>\
         </CompleteMultipartUpload>"
    );
    let complete = s3.request("POST", "/bucket/copy").query("uploadId", &id);
    complete.body(parts).send().await.success();
    assert_eq!(s3.cluster.object("bucket/copy").unwrap(), "corrected");
    assert_eq!(
        bucket
            .attributes("test-bucket", "bucket/copy")
            .unwrap()
            .tags,
        tagged.tags
    );
}

#[tokio::test]
async fn a_large_copy_has_several_parts_and_retries_each() {
    let s3 = Fixture::start().await;
    let error = FaultRule::new(FaultAction::InternalError).on(S3Operation::UploadPartCopy);
    s3.cluster.fault(error.times(2));
    let data = pattern((64 << 20) + 1000);
    s3.cluster.put("bucket/key", data.clone());
    let copy = s3.request("PUT", "/bucket/copy");
    let response = copy.header("x-amz-copy-source", "bucket/key").send().await;
    let stored = |key| s3.cluster.bucket().stat("test-bucket", key).unwrap().etag;
    assert!(stored("bucket/copy").contains("-2"));
    assert!(response.elements("ETag")[0].contains(&stored("bucket/key")));
    assert!(
        s3.cluster
            .bucket()
            .get("test-bucket", "bucket/copy")
            .unwrap()
            == data
    );
}

#[tokio::test]
async fn a_slow_copy_starts_its_response_and_is_aborted_if_its_client_disconnects() {
    let s3 = without_buffers().await;
    let bucket = s3.cluster.bucket();
    bucket.put_sparse("test-bucket", "bucket/source", 1 << 30, &[]);
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPartCopy);
    let hang = s3.cluster.fault(hang);
    let copy = s3
        .request("PUT", KEY)
        .header("x-amz-copy-source", "bucket/source");
    let mut connection = copy.start().await;
    s3.cluster.wait_for_fault(hang).await;
    let head = connection.response_head().await.success();
    assert_eq!(head.header("transfer-encoding"), Some("chunked"));
    drop(connection);
    s3.put(KEY, "other").await.success();
    wait_for_uploads(&s3, 0).await;
    assert_eq!(s3.get(KEY).await.body, "other");
}
