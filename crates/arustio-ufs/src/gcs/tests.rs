//! Tests of credentials, signed URLs and error responses, against a scripted server.

mod own_credentials;
mod uploads;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::store_access::PresignedRead;
use arustio_types::{Classify as _, ErrorKind, ObjectVersion, Source, Timestamp, UfsKey, WriteId};
use async_trait::async_trait;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::client::Bucket;
use super::store::GcsProvider;
use crate::capability::Capabilities;
use crate::error::{Result, UfsError};
use crate::presign::ReadSigner;
use crate::provider::{OpenRequest, UfsProvider as _};
use crate::registry::{Environment, UfsRegistry};
use crate::ufs::{
    ConditionCheck, ObjectEntry, UfsCopyOptions, UfsReadOptions, UfsWriteOptions, WriteMode,
    Written,
};
use crate::upload::{AbortOptions, UfsUploadOptions, Upload, UploadId};

const OBJECT: &str = r#"{"name":"data/a","generation":"7","size":"3"}"#;
const DEADLINE: Duration = Duration::from_secs(60);

type RequestLog = Arc<Mutex<Vec<String>>>;

/// Starts a server that sends `responses` in order, and returns its endpoint and the requests. A
/// response can start with a header and an empty line. The status 0 closes the connection instead.
async fn server(responses: &[(u16, &'static str)]) -> (String, RequestLog) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let requests = RequestLog::default();
    let responses = responses.to_vec();
    let log = Arc::clone(&requests);
    tokio::spawn(async move {
        for (status, text) in responses {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            let length = header(&head, "content-length").unwrap_or("0");
            let mut body = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut body).await.unwrap();
            log.lock().push(head + &String::from_utf8_lossy(&body));
            if status == 0 {
                continue;
            }
            let (extra, body) = text
                .split_once("\n\n")
                .unwrap_or(("x-goog-generation: 7", text));
            let response = format!(
                "HTTP/1.1 {status} X\r\nconnection: close\r\n{extra}\r\n\
                 content-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });
    (endpoint, requests)
}

fn header<'a>(request: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = request.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

fn request(options: &[(&str, &str)]) -> OpenRequest {
    let options = options.iter().copied();
    OpenRequest::parse("gs://bucket/data", options, Environment::default()).unwrap()
}

fn anonymous(endpoint: &str) -> OpenRequest {
    request(&[("endpoint", endpoint), ("anonymous", "true")])
}

/// Returns a service account key in which every URL field is `url`.
fn key_with_urls(url: &str) -> String {
    let key = json!({
        "client_email": "test@example.iam.gserviceaccount.com",
        "private_key": include_str!("../../testdata/gcs/test-key.pem"),
        "private_key_id": "1",
        "token_uri": url,
        "gcs_base_url": url,
    });
    key.to_string()
}

async fn head(request: &OpenRequest) -> Result<Option<ObjectEntry>> {
    GcsProvider.open(request)?.head(&UfsKey::new("a")).await
}

#[tokio::test]
async fn a_key_cannot_direct_requests_to_a_third_host() {
    let (third_host, third_requests) = server(&[(500, "")]).await;
    let (endpoint, requests) = server(&[(200, OBJECT)]).await;
    let key = key_with_urls(&third_host);
    let request = request(&[("endpoint", &endpoint), ("service_account_key", &key)]);
    assert_eq!(head(&request).await.unwrap().unwrap().size, 3);
    assert!(requests.lock()[0].contains("authorization: Bearer ey"));
    assert!(third_requests.lock().is_empty());
}

#[tokio::test]
async fn own_credentials_are_not_sent_to_a_custom_endpoint() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &file,
        key_with_urls("").replacen('{', r#"{"type":"service_account","#, 1),
    )
    .unwrap();
    let path = file.path().display().to_string();
    let environment = Environment::from_vars([("GOOGLE_APPLICATION_CREDENTIALS".into(), path)]);
    let mut google = request(&[]);
    google.environment = environment.clone();
    let bucket = Bucket::open(&google).unwrap();
    bucket.credentials.authorization().await.unwrap();

    let (endpoint, requests) = server(&[(200, OBJECT)]).await;
    let mut custom = request(&[("endpoint", &endpoint)]);
    custom.environment = environment;
    let error = head(&custom).await.unwrap_err();
    assert!(error.to_string().contains("custom endpoint"), "{error}");
    assert!(requests.lock().is_empty());
}

#[tokio::test]
async fn a_download_of_a_suffix_shows_the_size_and_the_headers_of_the_object() {
    let download = "x-goog-generation: 7\r\ncontent-range: bytes 7-9/10\r\n\
                    content-type: text/csv\r\ncache-control: private, max-age=0\r\n\
                    expires: Thu, 31 Dec 2026 00:00:00 GMT\r\nx-goog-meta-team: ml\r\n\
                    x-goog-meta-arustio-write-id: 1\n\nend";
    let (endpoint, requests) = server(&[(206, download)]).await;
    let ufs = GcsProvider.open(&anonymous(&endpoint)).unwrap();
    let options = UfsReadOptions {
        suffix: std::num::NonZeroU64::new(3),
        ..Default::default()
    };
    let read = ufs.read(&UfsKey::new("a"), options).await.unwrap();
    assert_eq!(header(&requests.lock()[0], "range"), Some("bytes=-3"));
    assert_eq!((read.range, read.entry.size), (7..10, 10));
    let expected = arustio_types::ObjectHeaders {
        content_type: Some("text/csv".to_owned()),
        metadata: [("team".to_owned(), "ml".to_owned())].into(),
        ..Default::default()
    };
    assert_eq!(read.entry.headers.as_deref(), Some(&expected));
}

#[tokio::test]
async fn a_malformed_key_is_not_quoted() {
    let request = request(&[("service_account_key", "\"hunter2\"")]);
    let message = head(&request).await.unwrap_err().to_string();
    assert!(message.contains("JSON key file"), "{message}");
    assert!(!message.contains("hunter2"), "{message}");
}

#[tokio::test]
async fn throttled_requests_are_retried() {
    let limited = r#"{"error":{"errors":[{"reason":"rateLimitExceeded"}]}}"#;
    let (endpoint, requests) = server(&[(429, ""), (403, limited), (200, OBJECT)]).await;
    let opened = UfsRegistry::with_all(1).open(&anonymous(&endpoint));
    let found = opened.unwrap().ufs.head(&UfsKey::new("a")).await;
    assert_eq!(found.unwrap().unwrap().size, 3);
    assert_eq!(requests.lock().len(), 3);
}

#[tokio::test]
async fn errors_name_the_missing_bucket_or_permission() {
    let missing = r#"{"error":{"message":"The specified bucket does not exist."}}"#;
    let (endpoint, _) = server(&[(404, missing), (403, "")]).await;
    let error = head(&anonymous(&endpoint)).await.unwrap_err();
    assert!(matches!(error, UfsError::RootMissing { .. }), "{error}");
    let error = head(&anonymous(&endpoint)).await.unwrap_err();
    assert!(error.to_string().contains("storage.objects.get"), "{error}");
}

#[tokio::test]
async fn a_signed_url_covers_one_generation_of_one_key() {
    let key = key_with_urls("http://third.example");
    let presigner = GcsProvider.issuer(&request(&[("service_account_key", &key)]));
    let presigner = presigner.unwrap().unwrap();
    let sign = async |key: &str| {
        let source = Source {
            key: UfsKey::new(key),
            version: ObjectVersion::new("7"),
        };
        let now = Timestamp::default();
        presigner.presign(&source, now, DEADLINE).await
    };
    let url = sign("a b?%41").await.unwrap().url;
    let expected = "https://storage.googleapis.com/bucket/data/a%20b%3F%2541?X-Goog-Algorithm=";
    assert!(url.starts_with(expected), "{url}");
    assert!(url.contains("Headers=host%3Bx-goog-if-generation-match"));
    for key in ["", "../other", "a//b", "a/"] {
        assert!(sign(key).await.is_err(), "{key}");
    }
}

#[tokio::test]
async fn a_reader_renews_an_expired_url() {
    let expired = "<Error><Code>ExpiredToken</Code></Error>";
    let (endpoint, requests) = server(&[(400, expired), (200, "abc")]).await;
    let mut request = request(&[("endpoint", &endpoint)]);
    request.read_signer = Some(ReadSigner::new(|source, rejected| {
        let renewed = rejected.is_some();
        let url = format!("https://host/bucket/data/{}?new={renewed}", source.key);
        let valid_for = DEADLINE;
        std::future::ready(Ok(PresignedRead { url, valid_for })).boxed()
    }));
    let options = UfsReadOptions {
        required: Some(ObjectVersion::new("7")),
        ..UfsReadOptions::default()
    };
    let store = GcsProvider.open(&request).unwrap();
    let mut read = store.read(&UfsKey::new("data/a"), options).await.unwrap();
    assert_eq!(read.body.next().await.unwrap().unwrap(), "abc");
    let sent = &requests.lock()[1];
    assert!(sent.starts_with("GET /bucket/data/a?new=true "), "{sent}");
    assert!(sent.contains("x-goog-if-generation-match: 7"), "{sent}");
    assert!(!sent.contains("authorization"), "{sent}");
}

#[tokio::test]
async fn only_a_noncurrent_read_selects_its_generation() {
    let (endpoint, requests) = server(&[(200, "abc"), (200, "abc")]).await;
    let store = GcsProvider.open(&anonymous(&endpoint)).unwrap();
    for (index, noncurrent) in [false, true].into_iter().enumerate() {
        let options = UfsReadOptions {
            range: None,
            required: Some(ObjectVersion::new("7")),
            noncurrent,
            ..UfsReadOptions::default()
        };
        store.read(&UfsKey::new("a"), options).await.unwrap();
        let selects = requests.lock()[index].contains("?generation=7 ");
        assert_eq!(selects, noncurrent);
    }
}

#[tokio::test]
async fn an_interrupted_copy_continues_with_its_token() {
    const DONE: &str = r#"{"resource":{"name":"b","generation":"8","size":"3"}}"#;
    let source = (200, OBJECT);
    let step = (200, r#"{"rewriteToken":"half"}"#);
    let (endpoint, requests) = server(&[source, step, (503, ""), source, (200, DONE)]).await;
    let store = GcsProvider.open(&anonymous(&endpoint)).unwrap();
    let options = UfsCopyOptions {
        condition_check: ConditionCheck::StoreOnly,
        ..UfsCopyOptions::new(
            ObjectVersion::new("7"),
            WriteMode::Replace,
            WriteId::new(1),
            DEADLINE,
        )
    };
    let source = UfsKey::new("a");
    let target = UfsKey::new("b");
    let copy = || store.copy(&source, &target, options.clone());
    copy().await.unwrap_err();
    copy().await.unwrap();
    assert!(requests.lock()[4].contains("rewriteToken=half"));
}

#[tokio::test]
async fn requests_and_signed_urls_name_the_project_that_pays() {
    let rejected = r#"{"error":{"message":"Bucket is a requester pays bucket"}}"#;
    let (endpoint, requests) = server(&[(400, rejected), (200, OBJECT)]).await;
    let error = head(&anonymous(&endpoint)).await.unwrap_err();
    assert!(error.to_string().contains("-o user_project="), "{error}");

    let key = key_with_urls("http://third.example");
    let request = request(&[
        ("endpoint", &endpoint),
        ("service_account_key", &key),
        ("user_project", "p"),
    ]);
    head(&request).await.unwrap();
    assert!(requests.lock()[1].contains("?userProject=p "));
    let source = Source {
        key: UfsKey::new("a"),
        version: ObjectVersion::new("7"),
    };
    let presigner = GcsProvider.issuer(&request).unwrap().unwrap();
    let signed = presigner
        .presign(&source, Timestamp::default(), DEADLINE)
        .await;
    assert!(signed.unwrap().url.contains("userProject=p"));
}
