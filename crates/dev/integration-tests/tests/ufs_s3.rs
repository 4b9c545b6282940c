//! Tests of the S3 backend of `arustio-ufs` against every profile of the fake S3 server: the
//! conformance suite that all backends must pass, and S3-specific failure modes.

mod probing;

use std::sync::Arc;
use std::time::Duration;

use arustio_fake_s3::{FaultAction, FaultRule, Profile, S3Operation, S3Server};
use arustio_testkit::test_cluster::{eventually, with_timeout};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::MountCapabilities;
use arustio_types::{Classify, ErrorKind, ObjectVersion, Source, UfsKey, WriteId};
use arustio_ufs::probe::{ProbeReport, probe};
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::secrets::Secrets;
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::testing::conformance::{self, StoreUnderTest};
use arustio_ufs::{
    CompleteOptions, ConditionCheck, DeleteRequest, Support, UfsCopyOptions, UfsDeleteOptions,
    UfsError, UfsListOptions, UfsReadOptions, UfsUploadOptions, UfsWriteOptions, UnderFileSystem,
    Upload, WriteMode,
};
use bytes::Bytes;
use futures::{FutureExt as _, TryStreamExt};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::skip_time;

const DEADLINE: Duration = Duration::from_secs(60);

async fn start(profile: Profile) -> S3Server {
    let server = S3Server::builder()
        .profile(profile)
        .credentials("key", "hush-hush")
        .bucket("bucket");
    server.start().await.unwrap()
}

fn open(server: &S3Server, uri: &str) -> Arc<dyn UnderFileSystem> {
    open_with(&server.endpoint(), uri, "hush-hush", None)
}

fn open_measured(
    server: &S3Server,
    uri: &str,
    measured: MountCapabilities,
) -> Arc<dyn UnderFileSystem> {
    open_with(&server.endpoint(), uri, "hush-hush", Some(measured))
}

fn open_with(
    endpoint: &str,
    uri: &str,
    secret: &str,
    measured: Option<MountCapabilities>,
) -> Arc<dyn UnderFileSystem> {
    let mut request = open_request(endpoint, uri, secret);
    request.measured = measured;
    UfsRegistry::with_all(7).open(&request).unwrap().ufs
}

async fn run_probe(server: &S3Server, uri: &str) -> Result<ProbeReport, UfsError> {
    let request = open_request(&server.endpoint(), uri, "hush-hush");
    probe(&UfsRegistry::with_all(7), &request, 0xabc, DEADLINE).await
}

fn open_request(endpoint: &str, uri: &str, secret: &str) -> OpenRequest {
    let options = [
        ("access_key_id", "key"),
        ("secret_access_key", secret),
        ("endpoint", endpoint),
    ];
    OpenRequest::parse(uri, options, Environment::default()).unwrap()
}

async fn run_conformance_suite(profile: Profile) {
    let server = start(profile).await;
    let ufs = open(&server, "s3://bucket/some/prefix");
    conformance::all(&StoreUnderTest::new(Arc::clone(&ufs), "")).await;
    conformance::unusual_keys_do_not_affect_other_keys(&StoreUnderTest::new(ufs, "")).await;
    server.stop().await;
}

#[tokio::test]
async fn a_store_like_aws_conforms() {
    run_conformance_suite(Profile::Aws).await;
}

#[tokio::test]
async fn a_store_like_minio_conforms() {
    run_conformance_suite(Profile::Minio).await;
}

#[tokio::test]
async fn the_version_of_an_upload_is_known_even_if_its_completion_has_no_etag() {
    let server = start(Profile::Ceph).await;
    let store = StoreUnderTest::new(open(&server, "s3://bucket"), "");
    conformance::uploads_appear_atomically(&store).await;
    conformance::resumed_uploads_complete_the_selected_parts(&store).await;
    server.stop().await;
}

async fn put(
    ufs: &dyn UnderFileSystem,
    key: &str,
    mode: WriteMode,
) -> Result<ObjectVersion, UfsError> {
    let options = UfsWriteOptions::new(mode, WriteId::new(9), DEADLINE);
    let written = ufs.write(&UfsKey::new(key), "mine".into(), options).await?;
    Ok(written.version)
}

async fn begin_upload(ufs: &dyn UnderFileSystem, key: &str) -> Box<dyn Upload> {
    let options = UfsUploadOptions::new(WriteId::new(6), DEADLINE);
    ufs.begin_upload(&UfsKey::new(key), options).await.unwrap()
}

#[tokio::test]
async fn own_write_is_recognized_after_a_lost_response() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    let rule = FaultRule::new(FaultAction::ApplyThenReset)
        .on(S3Operation::PutObject)
        .times(1);
    server.faults().add(rule);
    let options = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(5), DEADLINE);
    let written = ufs
        .write(&UfsKey::new("k"), "mine".into(), options)
        .await
        .unwrap();
    assert!(
        written.in_doubt,
        "the first attempt should still be in doubt"
    );
    assert_eq!(
        server.backdoor().get("bucket", "k"),
        Some(Bytes::from_static(b"mine"))
    );

    let rejected = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::AlreadyExists);
    server.stop().await;
}

#[tokio::test]
async fn own_multipart_completion_is_recognized_after_a_lost_response() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    let upload = begin_upload(&*ufs, "k").await;
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let lost = FaultRule::new(FaultAction::ApplyThenReset);
    server
        .faults()
        .add(lost.on(S3Operation::CompleteMultipartUpload).times(1));
    let options = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    let written = upload.complete(options).await.unwrap();
    assert!(written.in_doubt);
    assert_eq!(
        server.backdoor().get("bucket", "k"),
        Some(Bytes::from_static(b"part"))
    );
    server.stop().await;
}

#[tokio::test]
async fn request_that_exceeds_its_deadline_is_reported_as_in_doubt() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    server
        .faults()
        .add(FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject));
    let mode = WriteMode::CreateOnly;
    let options = UfsWriteOptions::new(mode, WriteId::new(5), Duration::from_secs(2));
    let error = ufs
        .write(&UfsKey::new("k"), "mine".into(), options)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert!(error.in_doubt());
    server.stop().await;
}

#[tokio::test]
async fn an_upload_that_is_dropped_is_aborted() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    let upload = begin_upload(&*ufs, "k").await;
    assert_eq!(server.backdoor().uploads("bucket").len(), 1);
    drop(upload);
    let aborted = async {
        while !server.backdoor().uploads("bucket").is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, aborted).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn truncated_body_is_resumed() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    let bytes: Bytes = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
    server.backdoor().put("bucket", "k", bytes.clone());
    let rule = FaultRule::new(FaultAction::TruncateBody)
        .on(S3Operation::GetObject)
        .times(1);
    server.faults().add(rule);
    let key = UfsKey::new("k");
    let read = ufs.read_bytes(&key, UfsReadOptions::default());
    assert_eq!(read.await.unwrap(), bytes);
    assert_eq!(
        server.stats().snapshot().requests(S3Operation::GetObject),
        2
    );
    server.stop().await;
}

#[tokio::test]
async fn truncated_body_is_never_resumed_from_another_version() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    server.backdoor().put("bucket", "k", vec![b'a'; 3_000_000]);
    let rule = FaultRule::new(FaultAction::TruncateBody)
        .on(S3Operation::GetObject)
        .times(1);
    server.faults().add(rule);
    let read = ufs
        .read(&UfsKey::new("k"), UfsReadOptions::default())
        .await
        .unwrap();
    server.backdoor().put("bucket", "k", vec![b'b'; 3_000_000]);
    let error = read.body.try_collect::<Vec<_>>().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Stale, "{error}");
    server.stop().await;
}

#[tokio::test]
async fn throttled_requests_are_retried_and_the_error_counts_the_attempts() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    server
        .faults()
        .add(FaultRule::new(FaultAction::SlowDown).times(2));
    put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();

    server.faults().add(FaultRule::new(FaultAction::SlowDown));
    let error = ufs.head(&UfsKey::new("dir/k")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(!error.in_doubt());
    let message = error.to_string();
    assert!(
        message.contains("s3://bucket/dir/k") && message.contains("3 attempts in"),
        "{message}"
    );
    server.stop().await;
}

#[tokio::test]
async fn misconfigured_mount_produces_a_readable_error() {
    let server = start(Profile::Aws).await;
    let list = |ufs: Arc<dyn UnderFileSystem>| async move {
        let pages = ufs.list(UfsListOptions::all("")).try_collect::<Vec<_>>();
        pages.await.unwrap_err()
    };
    let missing = list(open(&server, "s3://nowhere")).await;
    assert_eq!(missing.kind(), ErrorKind::NotFound);
    assert!(
        missing
            .to_string()
            .contains("the bucket \"nowhere\" does not exist"),
        "{missing}"
    );

    let wrong = list(open_with(
        &server.endpoint(),
        "s3://bucket",
        "wrong-secret",
        None,
    ))
    .await;
    assert_eq!(wrong.kind(), ErrorKind::Unauthenticated, "{wrong}");
    assert!(!wrong.to_string().contains("wrong-secret"));

    server.stop().await;
    // Another test's server can take the port that was just released, but never port 1.
    let endpoint = "http://127.0.0.1:1";
    let dead = list(open_with(endpoint, "s3://bucket", "hush-hush", None)).await;
    assert_eq!(dead.kind(), ErrorKind::Unavailable);
    let message = dead.to_string();
    assert!(
        message.starts_with(&format!("the endpoint {endpoint} refused the connection")),
        "{message}"
    );
    assert!(
        message.contains("(3 attempts in") && message.contains(&format!("try: curl {endpoint}"))
    );
}

#[tokio::test]
async fn keys_that_cannot_be_sent_in_a_url_are_still_listed() {
    let server = start(Profile::Aws).await;
    for key in ["a/../b", "a/./b", "a//b", "a/\n", "plain"] {
        server.backdoor().put("bucket", key, "x");
    }
    let ufs = open(&server, "s3://bucket");
    let entries: Vec<_> = ufs
        .list_entries(UfsListOptions::all(""))
        .try_collect()
        .await
        .unwrap();
    let keys: Vec<_> = entries.iter().map(|entry| entry.key.as_str()).collect();
    assert_eq!(keys, ["a/\n", "a/../b", "a/./b", "a//b", "plain"]);
    server.stop().await;
}

/// The precondition support that the capability probe must detect for each kind of emulated store.
/// The three values are for writes, for the source of a copy, and for both the target of a copy and
/// deletes.
const EXPECTED_SUPPORT: [(Profile, [Support; 3]); 6] = {
    use Support::{Atomic, Checked};
    [
        (Profile::Aws, [Atomic, Atomic, Atomic]),
        (Profile::Minio, [Atomic, Atomic, Checked]),
        (Profile::R2, [Atomic, Atomic, Checked]),
        (Profile::Oss, [Checked, Atomic, Checked]),
        (Profile::Gcs, [Checked, Atomic, Checked]),
        (Profile::NoPreconditions, [Checked, Checked, Checked]),
    ]
};

#[tokio::test]
async fn probe_detects_which_preconditions_a_store_enforces() {
    for (profile, [writes, source, others]) in EXPECTED_SUPPORT {
        let server = start(profile).await;
        let found = run_probe(&server, "s3://bucket/below")
            .await
            .unwrap()
            .capabilities;
        assert!(found.measured);
        assert_eq!(found.create_only, writes, "{profile:?}");
        assert_eq!(found.replace_if, writes, "{profile:?}");
        assert_eq!(found.complete_if, writes, "{profile:?}");
        assert_eq!(found.read_if, Support::Atomic, "{profile:?}");
        assert_eq!(found.copy_source_if, source, "{profile:?}");
        assert_eq!(found.copy_target_if, others, "{profile:?}");
        assert_eq!(found.delete_if, others, "{profile:?}");
        assert!(
            server.backdoor().list("bucket", "").is_empty(),
            "the probe should leave no objects"
        );
        assert!(
            server.backdoor().uploads("bucket").is_empty(),
            "the probe should leave no multipart uploads"
        );

        // A store that is opened with the measured capabilities must also pass the conformance
        // suite.
        let measured = found.to_mount();
        let ufs = open_measured(&server, "s3://bucket", measured);
        conformance::all(&StoreUnderTest::new(ufs, "measured/")).await;
        server.stop().await;
    }
}

/// Checks that the capability probe leaves nothing in the store, no matter which of its requests is
/// denied. A permission can be revoked at any time, and may cover only some requests.
#[tokio::test]
async fn probe_leaves_nothing_behind_whichever_request_is_denied() {
    use S3Operation::*;
    let server = start(Profile::Aws).await;
    let mut denied_count = 0;
    for operation in [
        HeadObject,
        GetObject,
        PutObject,
        CopyObject,
        CreateMultipartUpload,
        UploadPart,
        CompleteMultipartUpload,
    ] {
        for skipped in [0, 1, 2, 3, 5, 10, 16] {
            let deny = FaultRule::new(FaultAction::Deny).on(operation);
            let rule = server.faults().add(deny.skip(skipped));
            let probed = run_probe(&server, "s3://bucket/below").await;
            if server.faults().remove(rule) == Some(0) {
                probed.unwrap();
                break;
            }
            denied_count += 1;
            match probed {
                // A policy can deny only the unsigned bodies of streamed parts.
                Ok(report) if operation == UploadPart => {
                    assert!(!report.capabilities.trailing_checksums);
                }
                probed => {
                    let error = probed.unwrap_err();
                    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
                    assert!(error.to_string().contains("lack s3:"), "{error}");
                }
            }
            let objects = server.backdoor().list("bucket", "");
            let uploads = server.backdoor().uploads("bucket");
            assert!(
                objects.is_empty() && uploads.is_empty(),
                "{operation} {skipped}: {objects:?}"
            );
        }
    }
    assert!(denied_count > 20, "{denied_count}");
    server.stop().await;
}

#[tokio::test]
async fn digests_are_sent_to_a_bucket_that_requires_them() {
    let server = S3Server::builder().credentials("key", "hush-hush");
    let server = server
        .bucket("bucket")
        .require_content_md5()
        .require_signed_bodies();
    let server = server.start().await.unwrap();
    let ufs = open(&server, "s3://bucket");
    // The backend must detect the requirement whether its first request is a part or a whole
    // object.
    let upload = begin_upload(&*ufs, "u").await;
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let found = run_probe(&server, "s3://bucket").await;
    let measured = found.unwrap().to_mount();
    let ufs = open_measured(&server, "s3://bucket", measured);
    conformance::all_except_streamed_parts(&StoreUnderTest::new(ufs, "measured/")).await;
    server.stop().await;
}

#[tokio::test]
async fn wrong_region_error_names_the_region_of_the_bucket() {
    let server = S3Server::builder().credentials("key", "hush-hush");
    let server = server.bucket("bucket").region("eu-west-1");
    let server = server.start().await.unwrap();
    let ufs = open(&server, "s3://bucket");
    let errors = [
        ufs.head(&UfsKey::new("k")).await.map(drop).unwrap_err(),
        put(&*ufs, "k", WriteMode::Replace).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        assert!(error.to_string().contains("-o region=eu-west-1"), "{error}");
    }
    server.stop().await;
}

#[tokio::test]
async fn unsupported_precondition_is_omitted_and_checked_by_the_client() {
    let server = start(Profile::Oss).await;
    let ufs = open(&server, "s3://bucket");
    put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();
    assert_eq!(ufs.capabilities().create_only, Support::Checked);
    server.stats().reset();
    put(&*ufs, "l", WriteMode::CreateOnly).await.unwrap();
    let stats = server.stats().snapshot();
    assert_eq!(
        stats.requests(S3Operation::PutObject),
        1,
        "the unsupported precondition should not be sent again"
    );
    let already_exists = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap_err();
    assert_eq!(
        already_exists.kind(),
        ErrorKind::AlreadyExists,
        "the precondition should still be enforced"
    );
    server.stop().await;
}

/// If a store does not enforce a precondition, the client checks it with a `HEAD` before sending
/// the mutation. This test checks, for each such mutation, that the time spent on the `HEAD` counts
/// against the mutation's deadline.
#[tokio::test]
async fn request_after_a_head_check_gets_only_the_remaining_deadline() {
    let server = start(Profile::NoPreconditions).await;
    let found = run_probe(&server, "s3://bucket").await.unwrap();
    let ufs = open_measured(&server, "s3://bucket", found.to_mount());
    let version = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();
    let upload = begin_upload(&*ufs, "u").await;
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(1)));
    server.faults().add(slow.on(S3Operation::HeadObject));
    server.stats().reset();
    let short_deadline = Duration::from_millis(500);
    let key = UfsKey::new("k");
    let new = UfsKey::new("new");
    let write = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(1), short_deadline);
    let copy = UfsCopyOptions::new(
        version.clone(),
        WriteMode::CreateOnly,
        WriteId::new(2),
        short_deadline,
    );
    let complete = CompleteOptions::new(WriteMode::CreateOnly, short_deadline);
    let delete = UfsDeleteOptions::new(Some(version), short_deadline);
    let (written, copied, completed, deleted) = tokio::join!(
        ufs.write(&new, "late".into(), write),
        ufs.copy(&key, &new, copy),
        upload.complete(complete),
        ufs.delete(&key, delete),
    );
    let errors = [written.err(), copied.err(), completed.err(), deleted.err()];
    for error in errors {
        let error = error.unwrap();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        assert!(
            !error.in_doubt(),
            "the request was never sent, so it should not be in doubt: {error}"
        );
    }
    let stats = server.stats().snapshot();
    for operation in [
        S3Operation::PutObject,
        S3Operation::CopyObject,
        S3Operation::CreateMultipartUpload,
        S3Operation::CompleteMultipartUpload,
        S3Operation::DeleteObject,
    ] {
        assert_eq!(stats.requests(operation), 0, "{operation}");
    }
    server.stop().await;
}

fn secrets(id: &str, key: &str) -> SecretOptions {
    let pairs = [("access_key_id", id), ("secret_access_key", key)];
    SecretOptions::new(pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).into())
}

#[tokio::test]
async fn open_store_keeps_working_after_its_keys_are_rotated() {
    let server = start(Profile::Aws).await;
    let endpoint = server.endpoint();
    let options = [("endpoint", endpoint.as_str())];
    let mut request = OpenRequest::parse("s3://bucket", options, Environment::default()).unwrap();
    let refresh = || futures::future::ready(Some(secrets("other", "hush"))).boxed();
    request.secrets = Some(Secrets::refreshable(
        secrets("key", "hush-hush"),
        Box::new(refresh),
    ));
    let ufs = UfsRegistry::with_all(7).open(&request).unwrap().ufs;
    let upload = begin_upload(&*ufs, "u").await;
    server.rotate_credentials("other", "hush");
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let complete = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    upload.complete(complete).await.unwrap();
    server.rotate_credentials("a third", "unknown to the client");
    let rejected = put(&*ufs, "k", WriteMode::Replace).await.unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::Unauthenticated, "{rejected}");
    server.stop().await;
}

/// Starts an HTTP server that passes the start of each request to `respond`, and replies with the
/// status and body that it returns. Returns the server's URL.
async fn start_scripted_server(
    mut respond: impl FnMut(&str) -> (&'static str, &'static str) + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let read = stream.read(&mut request).await.unwrap_or_default();
            let (status, body) = respond(&String::from_utf8_lossy(&request[..read]));
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
            );
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    url
}

/// Starts a credential provider that returns the S3 server's keys, but fails its first request with
/// 503. Returns its URL.
async fn start_flaky_credential_provider() -> String {
    let keys = r#"{"AccessKeyId":"key","SecretAccessKey":"hush-hush","Token":"t",
        "Expiration":"2999-01-01T00:00:00Z"}"#;
    let mut request_count = 0;
    let respond = move |_: &str| {
        request_count += 1;
        match request_count {
            1 => ("503 Service Unavailable", ""),
            _ => ("200 OK", keys),
        }
    };
    format!("{}/keys", start_scripted_server(respond).await)
}

#[tokio::test]
async fn batch_delete_fails_if_the_response_has_a_key_that_was_not_requested() {
    const LIST_RESPONSE: &str = "<ListBucketResult><IsTruncated>false</IsTruncated>\
        <Contents><Key>a</Key><Size>1</Size><ETag>\"1\"</ETag>\
        <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>\
        <Contents><Key>b</Key><Size>1</Size><ETag>\"2\"</ETag>\
        <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents></ListBucketResult>";
    const DELETE_RESPONSE: &str = "<DeleteResult><Error><Key>c</Key><Code>AccessDenied</Code>\
        <Message>no</Message></Error></DeleteResult>";
    let endpoint = start_scripted_server(|request| {
        if request.starts_with("POST ") {
            ("200 OK", DELETE_RESPONSE)
        } else {
            ("200 OK", LIST_RESPONSE)
        }
    })
    .await;
    let ufs = open_with(&endpoint, "s3://bucket", "hush-hush", None);
    let requests = ["a", "b"].map(|key| DeleteRequest {
        key: UfsKey::new(key),
        required: None,
        check: arustio_ufs::VersionCheck::Listing,
    });
    let error = ufs.delete_batch(&requests, DEADLINE).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(
        error.to_string().contains("was not in the request"),
        "{error}"
    );
}

#[tokio::test]
async fn an_upload_continues_after_its_credentials_expire() {
    let server = S3Server::builder().credentials("key1", "s");
    let server = server.bucket("bucket").start().await.unwrap();
    let mut keys = [
        r#"{"AccessKeyId":"key1","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}"#,
        r#"{"AccessKeyId":"key2","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}"#,
    ]
    .into_iter();
    let provider = start_scripted_server(move |_| ("200 OK", keys.next().unwrap())).await;
    let variable = "AWS_CONTAINER_CREDENTIALS_FULL_URI".to_owned();
    let environment = Environment::from_vars([(variable, provider)]);
    let endpoint = server.endpoint();
    let request = OpenRequest::parse("s3://bucket", [("endpoint", &*endpoint)], environment);
    let ufs = UfsRegistry::with_all(7)
        .open(&request.unwrap())
        .unwrap()
        .ufs;
    let upload = begin_upload(&*ufs, "k").await;
    server.rotate_credentials("key2", "s");
    upload.put_part(1, "data".into(), DEADLINE).await.unwrap();
    let options = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    upload.complete(options).await.unwrap();
    assert!(server.backdoor().get("bucket", "k").is_some());
    server.stop().await;
}

#[tokio::test]
async fn failed_request_to_the_credential_provider_is_retried() {
    let server = start(Profile::Aws).await;
    let temp_dir = tempfile::tempdir().unwrap();
    let token = temp_dir.path().join("token");
    std::fs::write(&token, "let me in").unwrap();
    let variables = [
        (
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            start_flaky_credential_provider().await,
        ),
        (
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            token.display().to_string(),
        ),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value));
    let endpoint = server.endpoint();
    let options = [("endpoint", endpoint.as_str())];
    let environment = Environment::from_vars(variables);
    let request = OpenRequest::parse("s3://bucket", options, environment).unwrap();
    let ufs = UfsRegistry::with_all(7).open(&request).unwrap().ufs;
    put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn delete_keeps_a_newer_version_even_if_the_store_ignores_preconditions() {
    let server = start(Profile::Minio).await;
    let ufs = open(&server, "s3://bucket");
    let old = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();
    server.backdoor().put("bucket", "k", "external write");
    let options = UfsDeleteOptions::new(Some(old.clone()), DEADLINE);
    let error = ufs.delete(&UfsKey::new("k"), options).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(server.backdoor().get("bucket", "k").is_some());
    let mut raw = UfsDeleteOptions::new(Some(old), DEADLINE);
    raw.condition_check = ConditionCheck::StoreOnly;
    ufs.delete(&UfsKey::new("k"), raw).await.unwrap();
    assert!(
        server.backdoor().get("bucket", "k").is_none(),
        "the store itself should ignore the precondition"
    );
    server.stop().await;
}

#[tokio::test]
async fn copy_handles_unusual_keys_and_sets_the_new_write_id() {
    let server = start(Profile::Minio).await;
    let ufs = open(&server, "s3://bucket");
    server.backdoor().put("bucket", "a//b", "hostile");
    let source = ufs.head(&UfsKey::new("a//b")).await.unwrap().unwrap();
    let options = UfsCopyOptions::new(
        source.version,
        WriteMode::CreateOnly,
        WriteId::new(77),
        DEADLINE,
    );
    ufs.copy(&UfsKey::new("a//b"), &UfsKey::new("c d+e"), options)
        .await
        .unwrap();
    let copied = ufs.head(&UfsKey::new("c d+e")).await.unwrap().unwrap();
    assert_eq!((copied.size, copied.write_id), (7, Some(WriteId::new(77))));
    server.stop().await;
}

#[tokio::test]
async fn a_part_without_a_response_times_out_and_is_retried() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    let version = put(&*ufs, "a", WriteMode::CreateOnly).await.unwrap();
    let key = UfsKey::new("a");
    let options = UfsUploadOptions {
        copy_of: Some(Source { key, version }),
        ..UfsUploadOptions::new(WriteId::new(6), DEADLINE)
    };
    let upload = ufs.begin_upload(&UfsKey::new("b"), options).await.unwrap();
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPartCopy);
    let hang = server.faults().add(hang.times(1));
    let requests = || {
        server
            .stats()
            .snapshot()
            .requests(S3Operation::UploadPartCopy)
    };
    let mut copy = upload.copy_part(1, None, Duration::from_secs(3600));
    // A part may take longer than the 50 s of a final request.
    let wait = async {
        eventually(async || {
            (server.faults().hits(hang) == 1)
                .then_some(())
                .ok_or("not sent")
        })
        .await;
        skip_time(Duration::from_secs(70)).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
    };
    tokio::select! {
        copied = &mut copy => panic!("the part ended early: {copied:?}"),
        () = wait => assert_eq!(requests(), 1),
    }
    skip_time(Duration::from_secs(50)).await;
    assert!(with_timeout(copy).await.unwrap());
    assert_eq!(requests(), 2);
    let options = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    upload.complete(options).await.unwrap();
    assert_eq!(server.backdoor().get("bucket", "b").unwrap(), "mine");
    server.stop().await;
}

#[tokio::test]
async fn directory_marker_is_copied_without_a_multipart_upload() {
    for profile in [Profile::Aws, Profile::Minio] {
        let server = start(profile).await;
        let found = run_probe(&server, "s3://bucket").await.unwrap();
        let ufs = open_measured(&server, "s3://bucket", found.to_mount());
        let options = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(8), DEADLINE);
        let written = ufs.write(&UfsKey::new("old/"), "".into(), options).await;
        let marker = written.unwrap().version;
        let copy = async || {
            let options = UfsCopyOptions::new(
                marker.clone(),
                WriteMode::CreateOnly,
                WriteId::new(9),
                DEADLINE,
            );
            ufs.copy(&UfsKey::new("old/"), &UfsKey::new("new/"), options)
                .await
        };
        let copied = copy().await.unwrap();
        let target_info = ufs.head(&UfsKey::new("new/")).await.unwrap().unwrap();
        assert_eq!(
            (target_info.version, target_info.size),
            (copied.version, 0),
            "{profile:?}"
        );
        assert_eq!(target_info.write_id, Some(WriteId::new(9)));
        let again = copy().await.unwrap_err();
        assert_eq!(again.kind(), ErrorKind::AlreadyExists, "{profile:?}");
        server.stop().await;
    }
}
