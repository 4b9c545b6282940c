//! Tests of the requests of large writes, including failures that the emulator cannot produce.

use bytes::Bytes;

use super::*;
use crate::probe::conditions::{ConditionOutcome, ConditionTest};
use crate::probe::scratch::Scratch;
use crate::upload::CompleteOptions;
use crate::upload::resume::PartBody;

const STARTED: (u16, &str) = (
    200,
    "location: http://third.invalid/upload/storage/v1/b/bucket/o?upload_id=hunter2\n\n",
);
const HAS_256_KIB: (u16, &str) = (308, "range: bytes=0-262143\n\n");
const HAS_512_KIB: (u16, &str) = (308, "range: bytes=0-524287\n\n");
const DISCONNECT: (u16, &str) = (0, "");

/// Returns the request for a store that is known to enforce all preconditions.
fn probed(endpoint: &str) -> OpenRequest {
    let mut capabilities = Capabilities::full();
    capabilities.measured = true;
    let mut request = anonymous(endpoint);
    request.measured = Some(capabilities.to_mount());
    request
}

/// Starts a create-only upload through the retry layer.
async fn begin(responses: &[(u16, &'static str)]) -> (Result<Box<dyn Upload>>, RequestLog) {
    let (endpoint, requests) = server(responses).await;
    let request = probed(&endpoint);
    let store = UfsRegistry::with_all(1).open(&request).unwrap().ufs;
    let mut options = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
    options.mode = Some(WriteMode::CreateOnly);
    let upload = store.begin_upload(&UfsKey::new("a"), options).await;
    (upload, requests)
}

async fn put(upload: &dyn Upload, number: u32, length: usize) -> Result<()> {
    let part = Bytes::from(vec![b'0' + number as u8; length]);
    upload.put_part(number, part.into(), DEADLINE).await
}

async fn complete(upload: &dyn Upload) -> Result<Written> {
    let options = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    upload.complete(options).await
}

/// Returns the `Content-Range` and the body's length of each request that has a range.
fn chunks(requests: &RequestLog) -> Vec<String> {
    let chunk = |request: &String| {
        let (head, body) = request.split_once("\r\n\r\n")?;
        let range = header(head, "content-range")?;
        Some(format!("{range} {}", body.len()))
    };
    requests.lock().iter().filter_map(chunk).collect()
}

#[tokio::test]
async fn chunks_are_aligned_resumed_and_sent_to_the_mounts_endpoint() {
    let object = r#"{"name":"data/a","generation":"7","size":"524291"}"#;
    let responses = [STARTED, DISCONNECT, HAS_256_KIB, HAS_512_KIB, (200, object)];
    let (upload, requests) = begin(&responses).await;
    let upload = upload.unwrap();
    assert!(upload.is_sequential());
    put(&*upload, 1, 3).await.unwrap();
    put(&*upload, 2, 512 << 10).await.unwrap();
    assert_eq!(
        complete(&*upload).await.unwrap().version.identity.as_str(),
        "7"
    );
    let expected = [
        "bytes 0-524287/* 524288",
        "bytes 0-524287/* 524288",
        "bytes 262144-524287/* 262144",
        "bytes 524288-524290/524291 3",
    ];
    assert_eq!(chunks(&requests), expected);
    let requests = requests.lock();
    assert!(requests[0].contains("/o?ifGenerationMatch=0&uploadType=resumable "));
    assert!(requests[2].contains("\r\n\r\n1112"));
}

#[tokio::test]
async fn a_part_out_of_order_or_a_failed_part_prevents_completion() {
    let (upload, requests) = begin(&[STARTED, (400, ""), (499, "")]).await;
    let upload = upload.unwrap();
    for number in [0, 2] {
        let error = put(&*upload, number, 1).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
    }
    assert!(upload.detach().await.is_err());
    put(&*upload, 1, 256 << 10).await.unwrap_err();
    let error = complete(&*upload).await.unwrap_err();
    assert!(error.to_string().contains("must succeed"), "{error}");
    let options = AbortOptions { deadline: DEADLINE };
    upload.abort(options).await.unwrap();
    let canceled = &requests.lock()[2];
    assert!(canceled.starts_with("DELETE /upload/storage/v1/b/bucket/o?upload_id=hunter2 "));
    assert_eq!(header(canceled, "content-length"), Some("0"));
}

#[tokio::test]
async fn a_chunk_that_the_store_does_not_acknowledge_fails() {
    let (upload, _) = begin(&[STARTED, (308, ""), HAS_512_KIB, (308, "")]).await;
    let error = put(&*upload.unwrap(), 1, 256 << 10).await.unwrap_err();
    assert!(error.to_string().contains("did not acknowledge"), "{error}");
}

#[tokio::test]
async fn a_lost_completion_is_sent_again_and_reported_as_in_doubt() {
    let (upload, requests) = begin(&[STARTED, DISCONNECT, (200, OBJECT)]).await;
    let upload = upload.unwrap();
    put(&*upload, 1, 3).await.unwrap();
    assert!(complete(&*upload).await.unwrap().in_doubt);
    assert_eq!(chunks(&requests), ["bytes 0-2/3 3"; 2]);
}

#[tokio::test]
async fn an_object_of_the_wrong_size_is_an_error() {
    let (upload, _) = begin(&[STARTED, (200, OBJECT)]).await;
    let error = complete(&*upload.unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("wrong size"), "{error}");
}

#[tokio::test]
async fn the_session_url_is_not_disclosed() {
    let quoted = r#"{"error":{"message":"Invalid upload hunter2"}}"#;
    let (upload, _) = begin(&[STARTED, (400, quoted), (410, "")]).await;
    let upload = upload.unwrap();
    let error = put(&*upload, 1, 256 << 10).await.unwrap_err();
    let shown = format!("{error} {error:?} {upload:?} {}", upload.id());
    assert!(shown.contains("Invalid upload") && !shown.contains("hunter2"));
    let error = put(&*upload, 1, 256 << 10).await.unwrap_err();
    assert!(matches!(error, UfsError::UploadGone { .. }), "{error}");
}

#[tokio::test]
async fn the_probe_checks_the_completion_if_the_store_rejects_the_start() {
    let ok = (200, OBJECT);
    let rejected = (412, "");
    let published = (200, r#"{"name":"data/a","generation":"8","size":"5"}"#);
    for (last, expected) in [
        (rejected, ConditionOutcome::Rejected),
        (published, ConditionOutcome::Applied),
    ] {
        let responses = [ok, rejected, STARTED, ok, last, (499, ""), ok];
        let (endpoint, requests) = server(&responses).await;
        let store = GcsProvider.open(&anonymous(&endpoint)).unwrap();
        let scratch = Scratch::new(&*store, 1, DEADLINE);
        let source = Source {
            key: UfsKey::new("source"),
            version: crate::http::messages::version_from_etag("1", None),
        };
        let found = scratch
            .test_condition(ConditionTest::CreateByUpload, false, &source)
            .await;
        assert_eq!(found.unwrap(), expected);
        assert!(requests.lock()[2].contains("ifGenerationMatch=7&uploadType=resumable"));
    }
}

#[tokio::test]
async fn compose_has_its_precondition_and_needs_the_live_record() {
    let responses = [(200, OBJECT), (200, OBJECT), (404, ""), (412, "")];
    let (endpoint, requests) = server(&responses).await;
    let request = probed(&endpoint);
    let store = GcsProvider.open(&request).unwrap();
    let options = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
    let upload = store.begin_upload(&UfsKey::new("a"), options).await;
    let error = complete(&*upload.unwrap()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
    let sent = &requests.lock()[3];
    assert!(sent.starts_with("POST /storage/v1/b/bucket/o/a/compose?ifGenerationMatch=0 "));
    assert!(
        sent.contains(r#""sourceObjects":[{"name":"data/a"}]"#),
        "{sent}"
    );
}

const CORRUPTED: (u16, &str) = (
    400,
    r#"{"error":{"message":"Provided CRC32C doesn't match calculated CRC32C."}}"#,
);

#[tokio::test]
async fn a_small_write_has_a_checksum_and_is_resent_if_it_was_corrupted() {
    let (endpoint, requests) = server(&[CORRUPTED, (200, OBJECT)]).await;
    let store = UfsRegistry::with_all(1)
        .open(&probed(&endpoint))
        .unwrap()
        .ufs;
    let options = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(1), DEADLINE);
    let key = UfsKey::new("a");
    let written = store.write(&key, "123456789".into(), options).await;
    assert!(!written.unwrap().in_doubt);
    // This is 0xe3069283, the check value of CRC32C.
    assert!(requests.lock()[1].contains(r#""crc32c":"4waSgw==""#));
}

#[tokio::test]
async fn a_completion_has_the_checksum_of_all_parts_and_fails_if_they_were_corrupted() {
    let (upload, requests) = begin(&[STARTED, CORRUPTED]).await;
    let upload = upload.unwrap();
    upload.put_part(1, "1234".into(), DEADLINE).await.unwrap();
    upload.put_part(2, "56789".into(), DEADLINE).await.unwrap();
    let error = complete(&*upload).await.unwrap_err();
    assert!(
        error.to_string().contains("corrupted in transit"),
        "{error}"
    );
    assert!(!error.in_doubt() && !error.is_transient(), "{error}");
    let sent = &requests.lock()[1];
    assert_eq!(header(sent, "x-goog-hash"), Some("crc32c=4waSgw=="));
}

#[tokio::test]
async fn a_streamed_part_fails_if_the_store_reports_another_checksum() {
    let part = r#"{"name":"p","generation":"7","size":"9","crc32c":"4waSgw=="}"#;
    let (endpoint, _) = server(&[(200, part); 4]).await;
    let store = GcsProvider.open(&anonymous(&endpoint)).unwrap();
    let upload = store.resume_upload(&UfsKey::new("a"), &UploadId::new("u"), WriteId::new(1));
    let send = |chunks: [&'static str; 2]| {
        let chunks = futures::stream::iter(chunks.map(|text| Ok(text.into())));
        upload.stream_part(1, PartBody::new(9, chunks.boxed()))
    };
    send(["1234", "56789"]).await.unwrap();
    let error = send(["1234", "56780"]).await.unwrap_err();
    assert!(error.to_string().contains("corrupted"), "{error}");
}
