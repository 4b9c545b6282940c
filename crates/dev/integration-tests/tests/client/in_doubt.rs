//! A write's intent stays pending until none of its requests can still reach the store.
//!
//! In these tests the writer stays alive, and its requests are executed late or cannot be undone.

use std::time::Duration;

use arustio_client::{Client, ClientConfig, CreateOptions, ErrorKind, FileSystem as _};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use bytes::Bytes;

use crate::client::clients::{
    FileSystemExt as _, SHORT_SESSION_TTL, assert_fails, client_with_notices, multipart_content,
};

/// Returns a value for the `late_request` setting: how long after a request's deadline the
/// client assumes that the object store might still execute the request.
fn long_late_request() -> Duration {
    test_size(ARRIVAL_DELAY, ClientConfig::default().late_request)
}

/// How long the test store waits before it executes a delayed request. The delay exceeds the
/// sender's deadline, which [`SHORT_SESSION_TTL`] bounds. It is shorter than the time after
/// which clients assume that the request can no longer take effect.
const ARRIVAL_DELAY: Duration = Duration::from_secs(8);

async fn short_session_client(cluster: &TestCluster, late_request: Duration) -> Client {
    let configure = |config: &mut ClientConfig| {
        config.session_ttl = SHORT_SESSION_TTL;
        config.late_request = late_request;
    };
    cluster.client_with(configure).await
}

fn create_upload_fault(action: FaultAction) -> FaultRule {
    FaultRule::new(action).on(S3Operation::CreateMultipartUpload)
}

#[tokio::test]
async fn intent_stays_pending_if_its_upload_cannot_be_aborted() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = short_session_client(&cluster, Duration::ZERO).await;
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::UploadPart));
    cluster.fault(FaultRule::new(FaultAction::SlowDown).on(S3Operation::AbortMultipartUpload));
    writing
        .write_new("/data/f", &multipart_content())
        .await
        .unwrap_err();
    // Closing waits until the failed writer has stopped its cleanup attempts.
    writing.close().await.unwrap();
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 1);
    assert_eq!(fs.pending_ops().await.len(), 1);
    cluster.s3.faults().clear();
    fs.take_over_all().await;
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert!(!fs.exists("/data/f").await.unwrap());
}

#[tokio::test]
async fn an_upload_whose_id_was_lost_stays_empty_and_the_write_succeeds() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.fault(create_upload_fault(FaultAction::ApplyThenReset).times(1));
    cluster.s3.stats().reset();
    fs.write_new("/data/f", &multipart_content()).await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
    let uploads = cluster.bucket().uploads(BUCKET).into_iter();
    assert_eq!(Vec::from_iter(uploads.map(|it| it.parts.len())), [0]);
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(stats.requests(S3Operation::ListMultipartUploads), 0);
}

#[tokio::test]
async fn write_dropped_during_upload_creation_waits_and_aborts_the_upload() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = cluster.client().await;
    let delay = FaultAction::DelayApply(Duration::from_millis(300));
    let rule = cluster.fault(create_upload_fault(delay));
    cluster.s3.stats().reset();
    let path = p("/data/f");
    let created = writing.create_with(&path, CreateOptions::default()).await;
    let mut writer = created.unwrap();
    let sending = tokio::spawn(async move { writer.write(Bytes::from(multipart_content())).await });
    cluster.wait_for_fault(rule).await;
    sending.abort();
    assert!(sending.await.unwrap_err().is_cancelled());
    writing.close().await.unwrap();
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(stats.requests(S3Operation::AbortMultipartUpload), 1);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert_eq!(fs.pending_ops().await, []);
}

#[tokio::test]
async fn write_in_doubt_is_recovered_only_after_its_request_has_expired() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = short_session_client(&cluster, long_late_request()).await;
    let put = FaultRule::new(FaultAction::DelayApply(ARRIVAL_DELAY)).on(S3Operation::PutObject);
    let put = cluster.fault(put.key_prefix("f").times(1));
    let writer = writing.clone();
    let written = tokio::spawn(async move { writer.write_new("/data/f", "late").await });
    cluster.wait_for_fault(put).await;
    let head_fault = FaultRule::new(FaultAction::SlowDown).on(S3Operation::HeadObject);
    let head_fault = cluster.fault(head_fault.key_prefix("f"));
    assert_fails(written.await.unwrap(), ErrorKind::Unknown);
    cluster.s3.faults().remove(head_fault);
    // A client may resume its own pending operation immediately, but must not complete it too
    // early.
    writing.take_over_all().await;
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "late");
}

#[tokio::test]
async fn rejected_delete_waits_for_concurrent_requests_that_are_in_doubt() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/d/a", "a").await.unwrap();
    fs.write_new("/data/d/b", "b").await.unwrap();
    // This key cannot appear in a `DeleteObjects` request, so each object is deleted individually.
    fs.write_new("/data/d/\u{1}", "c").await.unwrap();
    let short_session = |config: &mut ClientConfig| config.session_ttl = SHORT_SESSION_TTL;
    let (removing, notices) = client_with_notices(&cluster, short_session).await;
    let delete = |action| FaultRule::new(action).on(S3Operation::DeleteObject);
    cluster.fault(delete(FaultAction::SlowDown).key_prefix("d/a"));
    let lost = cluster.fault(delete(FaultAction::Hang).key_prefix("d/b"));
    assert_fails(removing.rm_r("/data/d").await, ErrorKind::Unavailable);
    assert!(cluster.s3.faults().hits(lost) > 0);
    let reports_wait =
        |line: &String| line.contains("that got no response") && line.contains("d/b");
    assert!(
        notices.lines().iter().any(reports_wait),
        "{:?}",
        notices.lines()
    );
}
