//! The S3 backend of `arustio-ufs` against the S3 server of this crate, in all of its
//! dialects: the suite that every backend passes, and what only S3 can get wrong.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::sync::Arc;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation, S3Server};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::MountCapabilities;
use arustio_types::{Classify, ErrorKind, ObjectVersion, UfsKey, WriteId};
use arustio_ufs::probe::probe;
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::secrets::Secrets;
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::testing::conformance::{self, StoreUnderTest};
use arustio_ufs::{
    CompleteOptions, ConditionCheck, DeleteRequest, Support, UfsCopyOptions, UfsDeleteOptions,
    UfsError, UfsListOptions, UfsReadOptions, UfsWriteOptions, UnderFileSystem, Upload,
    UploadOptions, WriteMode,
};
use bytes::Bytes;
use futures::{FutureExt as _, TryStreamExt};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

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
    let options = [
        ("access_key_id", "key"),
        ("secret_access_key", secret),
        ("endpoint", endpoint),
    ];
    let mut request = OpenRequest::parse(uri, options, Environment::default()).unwrap();
    request.measured = measured;
    UfsRegistry::with_all(7).open(&request).unwrap().ufs
}

async fn conforms(profile: Profile) {
    let server = start(profile).await;
    let ufs = open(&server, "s3://bucket/some/prefix");
    conformance::all(&StoreUnderTest::new(Arc::clone(&ufs), "")).await;
    conformance::unusual_keys_do_not_affect_other_keys(&StoreUnderTest::new(ufs, "")).await;
    server.stop().await;
}

#[tokio::test]
async fn a_store_like_aws_conforms() {
    conforms(Profile::Aws).await;
}

#[tokio::test]
async fn a_store_like_minio_conforms() {
    conforms(Profile::Minio).await;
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
    let options = UploadOptions::new(WriteId::new(6), DEADLINE);
    ufs.begin_upload(&UfsKey::new(key), options).await.unwrap()
}

#[tokio::test]
async fn w2_our_own_write_is_recognised_after_a_lost_reply() {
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
    assert!(written.in_doubt, "an earlier try is still unanswered");
    assert_eq!(
        server.backdoor().get("bucket", "k"),
        Some(Bytes::from_static(b"mine"))
    );

    let refused = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::AlreadyExists);
    server.stop().await;
}

#[tokio::test]
async fn w2_our_own_completion_is_recognised_after_a_lost_reply() {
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
async fn p5_a_request_that_outlives_its_deadline_is_reported_as_unanswered() {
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
async fn w3_an_upload_that_is_dropped_is_aborted() {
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
async fn u6_a_body_that_breaks_off_is_resumed() {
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
async fn r1_a_body_that_breaks_off_is_never_mixed_with_another_version() {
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
async fn u6_busy_answers_are_repeated_and_the_final_error_says_how_often() {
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
    let said = error.to_string();
    assert!(
        said.contains("s3://bucket/dir/k") && said.contains("3 attempts in"),
        "{said}"
    );
    server.stop().await;
}

#[tokio::test]
async fn u6_amplification_stays_below_three() {
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket");
    server
        .faults()
        .add(FaultRule::new(FaultAction::InternalError));
    let wanted = 200;
    let heads = (0..wanted).map(|n| {
        let ufs = Arc::clone(&ufs);
        async move { ufs.head(&UfsKey::new(&format!("{n}"))).await.unwrap_err() }
    });
    futures::future::join_all(heads).await;
    let sent = server.stats().snapshot().requests(S3Operation::HeadObject);
    assert!(
        sent >= wanted && sent < 3 * wanted,
        "{sent} requests for {wanted} wanted"
    );
    server.stop().await;
}

#[tokio::test]
async fn what_is_wrong_with_a_mount_is_said_in_words() {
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

    let endpoint = server.endpoint();
    server.stop().await;
    let dead = list(open_with(&endpoint, "s3://bucket", "hush-hush", None)).await;
    assert_eq!(dead.kind(), ErrorKind::Unavailable);
    let said = dead.to_string();
    assert!(
        said.starts_with(&format!("the endpoint {endpoint} refused the connection")),
        "{said}"
    );
    assert!(said.contains("(3 attempts in") && said.contains(&format!("try: curl {endpoint}")));
}

#[tokio::test]
async fn u3_keys_that_cannot_be_sent_are_listed_all_the_same() {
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

/// What the probe has to find: conditions of writes, on a copy's source, and on its target and
/// on deletes.
const FOUND: [(Profile, [Support; 3]); 6] = {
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
async fn u7_the_probe_sees_what_a_store_obeys() {
    for (profile, [writes, source, others]) in FOUND {
        let server = start(profile).await;
        let ufs = open(&server, "s3://bucket/below");
        let found = probe(&*ufs, 0xabc, DEADLINE).await.unwrap().capabilities;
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
            "nothing is left"
        );
        assert!(
            server.backdoor().uploads("bucket").is_empty(),
            "nothing is left"
        );

        // A store that is opened with what was measured keeps its promises too.
        let measured = found.to_mount();
        let ufs = open_measured(&server, "s3://bucket", measured);
        conformance::all(&StoreUnderTest::new(ufs, "measured/")).await;
        server.stop().await;
    }
}

/// A right may be taken away at any moment, and may hold for some requests only.
#[tokio::test]
async fn u7_whatever_is_refused_in_the_middle_of_a_probe_nothing_stays_behind() {
    use S3Operation::*;
    let server = start(Profile::Aws).await;
    let ufs = open(&server, "s3://bucket/below");
    let mut refused = 0;
    for operation in [
        HeadObject,
        GetObject,
        PutObject,
        CopyObject,
        CreateMultipartUpload,
        UploadPart,
        CompleteMultipartUpload,
    ] {
        for spared in 0..8 {
            let deny = FaultRule::new(FaultAction::Deny).on(operation);
            // An upload is tried once more, with its body signed.
            let rule = server.faults().add(deny.skip(spared).times(2));
            let probed = probe(&*ufs, 0xabc, DEADLINE).await;
            if server.faults().remove(rule) == Some(0) {
                probed.unwrap();
                break;
            }
            refused += 1;
            let error = probed.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
            assert!(error.to_string().contains("lack s3:"), "{error}");
            let (objects, uploads) = (
                server.backdoor().list("bucket", ""),
                server.backdoor().uploads("bucket"),
            );
            assert!(
                objects.is_empty() && uploads.is_empty(),
                "{operation} {spared}: {objects:?}"
            );
        }
    }
    assert!(refused > 20, "{refused}");
    server.stop().await;
}

#[tokio::test]
async fn a_bucket_that_insists_on_digests_gets_them() {
    let server = S3Server::builder().credentials("key", "hush-hush");
    let server = server
        .bucket("bucket")
        .require_content_md5()
        .require_signed_bodies();
    let server = server.start().await.unwrap();
    let ufs = open(&server, "s3://bucket");
    // Parts and objects, whichever comes first.
    let upload = begin_upload(&*ufs, "u").await;
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let found = probe(&*open(&server, "s3://bucket"), 0xabc, DEADLINE).await;
    let measured = found.unwrap().to_mount();
    let ufs = open_measured(&server, "s3://bucket", measured);
    conformance::all(&StoreUnderTest::new(ufs, "measured/")).await;
    server.stop().await;
}

#[tokio::test]
async fn a_bucket_of_another_region_says_which() {
    let server = S3Server::builder().credentials("key", "hush-hush");
    let server = server.bucket("bucket").region("eu-west-1");
    let server = server.start().await.unwrap();
    let ufs = open(&server, "s3://bucket");
    let refused = [
        ufs.head(&UfsKey::new("k")).await.map(drop).unwrap_err(),
        put(&*ufs, "k", WriteMode::Replace).await.unwrap_err(),
    ];
    for error in refused {
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        assert!(error.to_string().contains("-o region=eu-west-1"), "{error}");
    }
    server.stop().await;
}

#[tokio::test]
async fn u7_a_condition_that_a_store_does_not_know_is_compared_and_left_out() {
    let server = start(Profile::Oss).await;
    let ufs = open(&server, "s3://bucket");
    put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();
    assert_eq!(ufs.capabilities().create_only, Support::Checked);
    server.stats().reset();
    put(&*ufs, "l", WriteMode::CreateOnly).await.unwrap();
    let asked = server.stats().snapshot();
    assert_eq!(
        asked.requests(S3Operation::PutObject),
        1,
        "it is not stated"
    );
    let taken = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap_err();
    assert_eq!(taken.kind(), ErrorKind::AlreadyExists, "it is kept");
    server.stop().await;
}

/// Every request that is preceded by a look, where the store keeps no condition.
#[tokio::test]
async fn p5_what_follows_a_look_has_what_is_left_of_the_deadline() {
    let server = start(Profile::NoPreconditions).await;
    let opened = open(&server, "s3://bucket");
    let found = probe(&*opened, 0xabc, DEADLINE).await.unwrap();
    let ufs = open_measured(&server, "s3://bucket", found.to_mount());
    let version = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();
    let upload = begin_upload(&*ufs, "u").await;
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(1)));
    server.faults().add(slow.on(S3Operation::HeadObject));
    server.stats().reset();
    let brief = Duration::from_millis(500);
    let (key, new) = (UfsKey::new("k"), UfsKey::new("new"));
    let write = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(1), brief);
    let copy = UfsCopyOptions {
        source_version: version.clone(),
        mode: WriteMode::CreateOnly,
        write_id: WriteId::new(2),
        deadline: brief,
        condition_check: ConditionCheck::WithFallback,
    };
    let complete = CompleteOptions::new(WriteMode::CreateOnly, brief);
    let delete = UfsDeleteOptions::new(Some(version), brief);
    let (written, copied, completed, deleted) = tokio::join!(
        ufs.write(&new, "late".into(), write),
        ufs.copy(&key, &new, copy),
        upload.complete(complete),
        ufs.delete(&key, delete),
    );
    let ends = [written.err(), copied.err(), completed.err(), deleted.err()];
    for error in ends {
        let error = error.unwrap();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        assert!(!error.in_doubt(), "it was never sent: {error}");
    }
    let asked = server.stats().snapshot();
    for late in [
        S3Operation::PutObject,
        S3Operation::CopyObject,
        S3Operation::CreateMultipartUpload,
        S3Operation::CompleteMultipartUpload,
        S3Operation::DeleteObject,
    ] {
        assert_eq!(asked.requests(late), 0, "{late}");
    }
    server.stop().await;
}

fn secrets(id: &str, key: &str) -> SecretOptions {
    let pairs = [("access_key_id", id), ("secret_access_key", key)];
    SecretOptions::new(pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).into())
}

#[tokio::test]
async fn u6_whoever_has_a_store_open_goes_on_when_its_keys_are_rotated() {
    let server = start(Profile::Aws).await;
    let endpoint = server.endpoint();
    let options = [("endpoint", endpoint.as_str())];
    let mut request = OpenRequest::parse("s3://bucket", options, Environment::default()).unwrap();
    let ask = || futures::future::ready(Some(secrets("other", "hush"))).boxed();
    request.secrets = Some(Secrets::refreshable(
        secrets("key", "hush-hush"),
        Box::new(ask),
    ));
    let ufs = UfsRegistry::with_all(7).open(&request).unwrap().ufs;
    let upload = begin_upload(&*ufs, "u").await;
    server.rotate_credentials("other", "hush");
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let complete = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    upload.complete(complete).await.unwrap();
    server.rotate_credentials("a third", "that nobody was told");
    let refused = put(&*ufs, "k", WriteMode::Replace).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unauthenticated, "{refused}");
    server.stop().await;
}

/// A server that says what it is told to say, by the beginning of a request.
async fn saying(
    mut answer: impl FnMut(&str) -> (&'static str, &'static str) + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let read = stream.read(&mut request).await.unwrap_or_default();
            let (status, body) = answer(&String::from_utf8_lossy(&request[..read]));
            let length = body.len();
            let answer = format!(
                "HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
            );
            let _ = stream.write_all(answer.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    url
}

/// Lends the keys of the S3 server; the first who asks is sent away.
async fn lender_that_fails_once() -> String {
    let keys = r#"{"AccessKeyId":"key","SecretAccessKey":"hush-hush","Token":"t",
        "Expiration":"2999-01-01T00:00:00Z"}"#;
    let mut asked = 0;
    let answer = move |_: &str| {
        asked += 1;
        match asked {
            1 => ("503 Service Unavailable", ""),
            _ => ("200 OK", keys),
        }
    };
    format!("{}/keys", saying(answer).await)
}

#[tokio::test]
async fn p3_a_store_that_refuses_to_delete_what_nobody_named_is_not_believed() {
    const THERE: &str = "<ListBucketResult>\
        <Contents><Key>a</Key><Size>1</Size><ETag>\"1\"</ETag>\
        <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>\
        <Contents><Key>b</Key><Size>1</Size><ETag>\"2\"</ETag>\
        <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents></ListBucketResult>";
    const REFUSED: &str = "<DeleteResult><Error><Key>c</Key><Code>AccessDenied</Code>\
        <Message>no</Message></Error></DeleteResult>";
    let endpoint = saying(|request| match request.starts_with("POST ") {
        true => ("200 OK", REFUSED),
        false => ("200 OK", THERE),
    })
    .await;
    let ufs = open_with(&endpoint, "s3://bucket", "hush-hush", None);
    let requests = ["a", "b"].map(|key| DeleteRequest {
        key: UfsKey::new(key),
        required: None,
    });
    let error = ufs.delete_batch(&requests, DEADLINE).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("was not named"), "{error}");
}

#[tokio::test]
async fn u6_a_service_that_lends_keys_and_fails_once_is_asked_again() {
    let server = start(Profile::Aws).await;
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token");
    std::fs::write(&token, "let me in").unwrap();
    let variables = [
        (
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            lender_that_fails_once().await,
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
async fn u7_a_delete_of_another_version_spares_it_where_the_store_ignores_conditions() {
    let server = start(Profile::Minio).await;
    let ufs = open(&server, "s3://bucket");
    let old = put(&*ufs, "k", WriteMode::CreateOnly).await.unwrap();
    server.backdoor().put("bucket", "k", "somebody's");
    let options = UfsDeleteOptions::new(Some(old.clone()), DEADLINE);
    let error = ufs.delete(&UfsKey::new("k"), options).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(server.backdoor().get("bucket", "k").is_some());
    let mut raw = UfsDeleteOptions::new(Some(old), DEADLINE);
    raw.condition_check = ConditionCheck::StoreOnly;
    ufs.delete(&UfsKey::new("k"), raw).await.unwrap();
    assert!(
        server.backdoor().get("bucket", "k").is_none(),
        "the store alone does not care"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_copy_takes_along_what_people_see() {
    let server = start(Profile::Minio).await;
    let ufs = open(&server, "s3://bucket");
    server.backdoor().put("bucket", "a//b", "hostile");
    let source = ufs.head(&UfsKey::new("a//b")).await.unwrap().unwrap();
    let options = UfsCopyOptions {
        source_version: source.version,
        mode: WriteMode::CreateOnly,
        write_id: WriteId::new(77),
        deadline: DEADLINE,
        condition_check: ConditionCheck::WithFallback,
    };
    ufs.copy(&UfsKey::new("a//b"), &UfsKey::new("c d+e"), options)
        .await
        .unwrap();
    let copied = ufs.head(&UfsKey::new("c d+e")).await.unwrap().unwrap();
    assert_eq!((copied.size, copied.write_id), (7, Some(WriteId::new(77))));
    server.stop().await;
}

#[tokio::test]
async fn u4_the_marker_of_a_directory_is_copied_where_no_upload_can_be() {
    for profile in [Profile::Aws, Profile::Minio] {
        let server = start(profile).await;
        let opened = open(&server, "s3://bucket");
        let found = probe(&*opened, 0xabc, DEADLINE).await.unwrap();
        let ufs = open_measured(&server, "s3://bucket", found.to_mount());
        let options = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(8), DEADLINE);
        let written = ufs.write(&UfsKey::new("old/"), "".into(), options).await;
        let marker = written.unwrap().version;
        let copy = async || {
            let options = UfsCopyOptions {
                source_version: marker.clone(),
                mode: WriteMode::CreateOnly,
                write_id: WriteId::new(9),
                deadline: DEADLINE,
                condition_check: ConditionCheck::WithFallback,
            };
            ufs.copy(&UfsKey::new("old/"), &UfsKey::new("new/"), options)
                .await
        };
        let copied = copy().await.unwrap();
        let there = ufs.head(&UfsKey::new("new/")).await.unwrap().unwrap();
        assert_eq!(
            (there.version, there.size),
            (copied.version, 0),
            "{profile:?}"
        );
        assert_eq!(there.write_id, Some(WriteId::new(9)));
        let again = copy().await.unwrap_err();
        assert_eq!(again.kind(), ErrorKind::AlreadyExists, "{profile:?}");
        server.stop().await;
    }
}
