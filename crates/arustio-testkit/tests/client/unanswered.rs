//! P5: what a write announced stays announced until no request of it can arrive any more.
//!
//! Here the writer lives on, and what it sent is carried out late, or cannot be taken back.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{
    ArustioFileSystem, Builder, ClientConfig, CreateOptions, ErrorKind, FileSystem,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use arustio_types::{ManualClock, SystemClock, Timestamp, WallClock as _};
use bytes::Bytes;

use crate::clients::{FileSystemExt as _, SHORT, client_that_says, fails, large};

/// How long after its deadline a request may still be carried out, unless somebody says so.
fn late() -> Duration {
    ClientConfig::default().late_request
}

/// When it is: after the deadline of its sender, whose session is [`SHORT`], and long before it
/// would be too late.
const ARRIVES: Duration = Duration::from_secs(8);

async fn brief(cluster: &TestCluster, late_request: Duration) -> ArustioFileSystem {
    let change = |config: &mut ClientConfig| {
        config.session_ttl = SHORT;
        config.late_request = late_request;
    };
    cluster.client_with(change).await
}

fn begins(action: FaultAction) -> FaultRule {
    FaultRule::new(action).on(S3Operation::CreateMultipartUpload)
}

#[tokio::test]
async fn w3_an_upload_that_could_not_be_aborted_keeps_the_write_announced() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = brief(&cluster, Duration::ZERO).await;
    cluster.fault(begins(FaultAction::ApplyThenReset).times(1));
    cluster.fault(FaultRule::new(FaultAction::SlowDown).on(S3Operation::AbortMultipartUpload));
    writing.write("/data/f", &large()).await.unwrap_err();
    // Waits until the writer that failed has given up.
    writing.close().await.unwrap();
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 1);
    assert_eq!(fs.owed().await.len(), 1);
    cluster.s3.faults().clear();
    fs.take_over_all().await;
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert!(!fs.exists("/data/f").await);
}

#[tokio::test]
async fn w3_a_lost_upload_is_found_and_aborted_whatever_the_clock_of_its_writer_shows() {
    const WRONG_BY: i64 = 10 * 60 * 1000;
    let (cluster, fs) = TestCluster::mounted().await;
    for wrong_by in [-WRONG_BY, WRONG_BY] {
        let shows = SystemClock.now().millis() + wrong_by;
        let clock = ManualClock::new(Timestamp::from_millis(shows));
        let config = ClientConfig {
            late_request: Duration::ZERO,
            // Closing waits until what was lost can no longer arrive.
            session_ttl: Duration::from_secs(10),
            ..cluster.client_config()
        };
        let builder = Builder::new().config(config);
        let writing = builder.clock(Arc::new(clock)).connect().await.unwrap();
        cluster.fault(begins(FaultAction::ApplyThenReset).times(1));
        writing.overwrite("/data/f", &large()).await.unwrap();
        writing.close().await.unwrap();
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
    }
    assert!(fs.exists("/data/f").await);
}

#[tokio::test]
async fn p5_an_upload_that_begins_late_is_aborted_although_its_writer_failed_before() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = brief(&cluster, late()).await;
    cluster.fault(begins(FaultAction::DelayApply(ARRIVES)).times(1));
    cluster.fault(begins(FaultAction::SlowDown).skip(1));
    cluster.s3.stats().reset();
    writing.write("/data/f", &large()).await.unwrap_err();
    writing.close().await.unwrap();
    fs.take_over_all().await;
    let asked = cluster.s3.stats().snapshot();
    assert_eq!(asked.requests(S3Operation::AbortMultipartUpload), 1);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

#[tokio::test]
async fn p5_a_write_dropped_while_its_upload_begins_waits_for_the_upload_and_aborts_it() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = cluster.client().await;
    let late = FaultAction::DelayApply(Duration::from_millis(300));
    let rule = cluster.fault(begins(late));
    cluster.s3.stats().reset();
    let path = p("/data/f");
    let created = writing.create(&path, CreateOptions::default()).await;
    let mut writer = created.unwrap();
    let sending = tokio::spawn(async move { writer.write(Bytes::from(large())).await });
    cluster.wait_for_fault(rule).await;
    sending.abort();
    assert!(sending.await.unwrap_err().is_cancelled());
    writing.close().await.unwrap();
    let asked = cluster.s3.stats().snapshot();
    assert_eq!(asked.requests(S3Operation::AbortMultipartUpload), 1);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert_eq!(fs.owed().await, []);
}

#[tokio::test]
async fn p5_a_write_that_nobody_could_look_for_is_recovered_after_it_can_have_arrived() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = brief(&cluster, late()).await;
    let put = FaultRule::new(FaultAction::DelayApply(ARRIVES)).on(S3Operation::PutObject);
    let put = cluster.fault(put.key_prefix("f").times(1));
    let writer = writing.clone();
    let written = tokio::spawn(async move { writer.write("/data/f", "late").await });
    cluster.wait_for_fault(put).await;
    let looks = FaultRule::new(FaultAction::SlowDown).on(S3Operation::HeadObject);
    let looks = cluster.fault(looks.key_prefix("f"));
    fails(written.await.unwrap(), ErrorKind::Unknown);
    cluster.s3.faults().remove(looks);
    // What is its own it may take up again at once, and must not end too early.
    writing.take_over_all().await;
    assert_eq!(fs.read("/data/f").await.unwrap(), "late");
}

#[tokio::test]
async fn p5_a_removal_that_is_refused_waits_for_those_beside_it_that_got_no_answer() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write("/data/d/a", "a").await.unwrap();
    fs.write("/data/d/b", "b").await.unwrap();
    // A name that cannot stand in the request for several objects: each has one of its own.
    fs.write("/data/d/\u{1}", "c").await.unwrap();
    let brief = |config: &mut ClientConfig| config.session_ttl = SHORT;
    let (removing, said) = client_that_says(&cluster, brief).await;
    let delete = |action| FaultRule::new(action).on(S3Operation::DeleteObject);
    cluster.fault(delete(FaultAction::SlowDown).key_prefix("d/a"));
    let lost = cluster.fault(delete(FaultAction::Hang).key_prefix("d/b"));
    fails(removing.rm_r("/data/d").await, ErrorKind::Unavailable);
    assert!(cluster.s3.faults().hits(lost) > 0);
    let waits = |line: &String| line.contains("unanswered request") && line.contains("d/b");
    assert!(said.lines().iter().any(waits), "{:?}", said.lines());
}
