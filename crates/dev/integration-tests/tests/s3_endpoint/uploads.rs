//! Tests of the multipart operations.

use arustio_client::S3KeyControl as _;
use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
use arustio_types::access::Access;
use bytes::Bytes;

use crate::s3_endpoint::fixture::{Fixture, s3_address};
use crate::s3_endpoint::http::{Request, Response};
use crate::s3_endpoint::objects::{pattern, wait_for_uploads, without_buffers};

const KEY: &str = "/bucket/key";
const MIN_PART_BYTES: usize = 5 << 20;

/// A multipart upload.
pub(crate) struct Upload<'a> {
    s3: &'a Fixture,
    path: &'a str,
    id: String,
}

impl<'a> Upload<'a> {
    pub(crate) async fn create(s3: &'a Fixture, path: &'a str) -> Self {
        let request = s3.request("POST", path).query("uploads", "");
        let response = request.header("content-type", "a/b").send().await.success();
        let id = response.elements("UploadId").remove(0);
        Self { s3, path, id }
    }

    fn request(&self, method: &str) -> Request {
        self.s3
            .request(method, self.path)
            .query("uploadId", &self.id)
    }

    pub(crate) fn part(&self, number: u32) -> Request {
        self.request("PUT").query("partNumber", &number.to_string())
    }

    /// Uploads a part and returns its ETag.
    pub(crate) async fn add(&self, number: u32, data: impl Into<Bytes>) -> String {
        let response = self.part(number).body(data).send().await.success();
        response.header("etag").unwrap().to_owned()
    }

    pub(crate) fn complete(&self, parts: &[(u32, &str)]) -> Request {
        let part = |(number, etag): &(u32, &str)| {
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
        };
        self.complete_with(&String::from_iter(parts.iter().map(part)))
    }

    fn complete_with(&self, xml: &str) -> Request {
        let xml = format!("<CompleteMultipartUpload>{xml}</CompleteMultipartUpload>");
        self.request("POST").body(xml)
    }
}

#[tokio::test]
async fn an_upload_continues_at_another_endpoint_after_one_has_stopped() {
    let s3 = Fixture::start().await;
    let mut second = s3.second_endpoint().await;
    let upload = Upload::create(&s3, KEY).await;
    let mut last = upload.part(7).body("end");
    last.address = s3_address(&second);
    let last = last.send().await.success();
    second.stop().await;
    let data = pattern(MIN_PART_BYTES);
    let first = upload.add(2, data.clone()).await;
    s3.get(KEY).await.assert_error(404, "NoSuchKey");

    let page = upload.request("GET").query("max-parts", "1").send().await;
    assert_eq!(page.elements("ETag"), [first.as_str()]);
    assert_eq!(page.elements("IsTruncated"), ["true"]);
    let marker = &page.elements("NextPartNumberMarker")[0];
    let page = upload.request("GET").query("part-number-marker", marker);
    let page = page.send().await;
    assert_eq!(page.elements("Size"), ["3"]);
    assert_eq!(page.elements("IsTruncated"), ["false"]);

    let complete = upload.complete(&[(2, &first), (7, last.header("etag").unwrap())]);
    let complete = complete.header("if-none-match", "*");
    let completed = complete.clone().send().await.success();
    let object = s3.get(KEY).await;
    assert!(object.body == [&data[..], b"end"].concat());
    assert_eq!(object.header("content-type"), Some("a/b"));
    assert_eq!(completed.elements("ETag"), [object.header("etag").unwrap()]);
    let retried = complete.send().await.success();
    assert_eq!(retried.elements("ETag"), completed.elements("ETag"));
}

#[tokio::test]
async fn a_second_completion_with_other_parts_fails() {
    let s3 = Fixture::start().await;
    let upload = Upload::create(&s3, KEY).await;
    let a = upload.add(1, "a").await;
    let b = upload.add(2, "b").await;
    upload.complete(&[(1, &a)]).send().await.success();
    for parts in [&[(2, &*b)][..], &[(1, &b)], &[(1, &a), (2, &b)]] {
        let response = upload.complete(parts).send().await;
        response.assert_error(404, "NoSuchUpload");
    }
    let unquoted = upload.complete(&[(1, a.trim_matches('"'))]);
    unquoted.send().await.success();
    assert_eq!(s3.get(KEY).await.body, "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_fails_if_its_key_is_revoked_during_the_transfer() {
    let s3 = Fixture::start().await;
    let upload = Upload::create(&s3, KEY).await;
    let part = upload.part(1).body("data");
    let mut connection = part.header("expect", "100-continue").start().await;
    assert_eq!(connection.response().await.status, 100);
    s3.fs.revoke_s3_key(&s3.key.id).await.unwrap();
    connection.write(b"data").await;
    let response = connection.response().await;
    response.assert_error(403, "InvalidAccessKeyId");
}

#[tokio::test]
async fn a_rejected_completion_leaves_the_upload_usable() {
    let s3 = Fixture::start().await;
    s3.put(KEY, "old").await.success();
    let upload = Upload::create(&s3, KEY).await;
    let a = upload.add(1, "123456789").await;
    let b = upload.add(2, "b").await;
    let valid = upload.complete_with(&format!(
        "<Part><PartNumber>1</PartNumber><ETag>{a}</ETag>\
         <ChecksumCRC32>y/Q5Jg==</ChecksumCRC32></Part>"
    ));
    let with = |name, value| valid.clone().header(name, value);
    for (request, status, code) in [
        (upload.complete(&[]), 400, "MalformedXML"),
        (upload.complete_with("<Part/>"), 400, "MalformedXML"),
        (
            upload.complete(&[(2, &b), (1, &a)]),
            400,
            "InvalidPartOrder",
        ),
        (upload.complete(&[(1, &b)]), 400, "InvalidPart"),
        (upload.complete(&[(3, &a)]), 400, "InvalidPart"),
        (upload.complete(&[(1, &a), (2, &b)]), 400, "EntityTooSmall"),
        (upload.part(10_001), 400, "InvalidArgument"),
        (with("x-amz-checksum-crc32", "AAAAAA=="), 400, "BadDigest"),
        (with("x-amz-mp-object-size", "8"), 400, "InvalidRequest"),
        (with("if-none-match", "*"), 412, "PreconditionFailed"),
        (with("if-match", &b), 412, "PreconditionFailed"),
    ] {
        request.send().await.assert_error(status, code);
    }
    assert_eq!(s3.get(KEY).await.body, "old");
    with("x-amz-checksum-crc32", "y/Q5Jg==")
        .send()
        .await
        .success();
    assert_eq!(s3.get(KEY).await.body, "123456789");
}

#[tokio::test]
async fn a_part_that_fails_its_checksum_does_not_replace_the_earlier_one() {
    let s3 = Fixture::start().await;
    let upload = Upload::create(&s3, KEY).await;
    let etag = upload.add(1, "good").await;
    for length in [0, 1 << 20] {
        let part = upload.part(1).body(pattern(length));
        let response = part.header("x-amz-checksum-crc32", "AAAAAQ==").send().await;
        response.assert_error(400, "BadDigest");
    }
    upload.complete(&[(1, &etag)]).send().await.success();
    assert_eq!(s3.get(KEY).await.body, "good");
}

#[tokio::test]
async fn an_upload_exists_only_for_its_user_and_until_it_is_aborted() {
    let s3 = Fixture::start().await;
    let other = s3.user_key("mallory", &[("/", Access::Write)]).await;
    let upload = Upload::create(&s3, KEY).await;
    let etag = upload.add(1, "data").await;
    let requests = [
        upload.part(1).body("other"),
        upload.part(1).header("x-amz-copy-source", "bucket/source"),
        upload.request("GET"),
        upload.complete(&[(1, &etag)]),
        upload.request("DELETE"),
    ];
    s3.put("/bucket/source", "source").await.success();
    for request in requests.clone() {
        request
            .key(&other)
            .send()
            .await
            .assert_error(404, "NoSuchUpload");
    }
    assert_eq!(upload.request("DELETE").send().await.status, 204);
    for request in requests {
        request.send().await.assert_error(404, "NoSuchUpload");
    }
    wait_for_uploads(&s3, 0).await;
}

#[tokio::test]
async fn a_part_can_be_copied_from_a_range_of_an_object() {
    let s3 = Fixture::start().await;
    s3.put("/bucket/source", "0123456789").await.success();
    let upload = Upload::create(&s3, KEY).await;
    let copy = |range| {
        let request = upload.part(1).header("x-amz-copy-source", "bucket/source");
        request.header("x-amz-copy-source-range", range).send()
    };
    copy("bytes=5-10").await.assert_error(416, "InvalidRange");
    copy("bytes=5-").await.assert_error(400, "InvalidArgument");
    let etag = copy("bytes=5-8").await.success().elements("ETag").remove(0);
    upload.complete(&[(1, &etag)]).send().await.success();
    assert_eq!(s3.get(KEY).await.body, "5678");
}

#[tokio::test]
async fn uploads_are_listed_by_prefix_and_delimiter_in_pages() {
    let s3 = Fixture::start().await;
    for key in ["p/z", "p/d/1", "p/a", "p/d/2", "p/a", "q"] {
        Upload::create(&s3, &format!("/bucket/{key}")).await;
    }
    let list = || s3.request("GET", "/bucket").query("uploads", "");
    let keys = list().send().await.elements("Key");
    assert_eq!(keys, ["p/a", "p/a", "p/d/1", "p/d/2", "p/z", "q"]);

    let mut entries = Vec::new();
    let mut markers = [String::new(), String::new()];
    for is_truncated in ["true", "true", "true", "false"] {
        let request = list().query("prefix", "p/").query("delimiter", "/");
        let page: Response = request
            .query("max-uploads", "1")
            .query("key-marker", &markers[0])
            .query("upload-id-marker", &markers[1])
            .send()
            .await;
        assert_eq!(page.elements("IsTruncated"), [is_truncated]);
        entries.extend(page.elements("Key"));
        entries.extend(page.elements("Prefix").into_iter().filter(|p| p != "p/"));
        markers = ["NextKeyMarker", "NextUploadIdMarker"].map(|name| page.elements(name).concat());
    }
    assert_eq!(entries, ["p/a", "p/a", "p/d/", "p/z"]);
}

#[tokio::test]
async fn a_part_that_is_corrupted_behind_the_endpoint_is_sent_again() {
    let s3 = Fixture::start().await;
    let upload = Upload::create(&s3, KEY).await;
    let corrupt = FaultRule::new(FaultAction::CorruptUpload);
    let rule = s3
        .cluster
        .fault(corrupt.on(S3Operation::UploadPart).times(2));
    let etag = upload.add(1, pattern(MIN_PART_BYTES)).await;
    assert_eq!(s3.cluster.s3.faults().hits(rule), 2);
    upload.complete(&[(1, &etag)]).send().await.success();
}

#[tokio::test]
async fn a_streamed_body_that_is_corrupted_behind_the_endpoint_is_not_published() {
    let s3 = without_buffers().await;
    let corrupt = FaultRule::new(FaultAction::CorruptUpload);
    s3.cluster
        .fault(corrupt.on(S3Operation::UploadPart).times(1));
    let put = || s3.request("PUT", KEY).body(pattern(1 << 20)).send();
    assert_eq!(put().await.status, 503);
    s3.get(KEY).await.assert_error(404, "NoSuchKey");
    put().await.success();
    assert!(s3.get(KEY).await.body == pattern(1 << 20));
}
