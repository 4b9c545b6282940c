//! Tests the retry policy for stores through a client with the default `store_timeout`.

use std::time::Duration;

use arustio_client::{CacheControl as _, Client, ClientConfig, ErrorKind, LoadEvent, LoadOptions};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{
    BUCKET, HANG_TIMEOUT, TestCluster, eventually, p, with_timeout,
};
use arustio_types::meta::Command;
use futures::TryStreamExt as _;

use crate::client::clients::{
    FileSystemExt as _, KillableClient, SHORT_SESSION_TTL, assert_fails, builder_with_hook,
    multipart_content,
};
use crate::client::quick_clusters::{mounted_for_moves, move_batch_entries};

/// Returns a client that retries a store for the default time, unlike other test clients.
pub(super) async fn default_retry_client(cluster: &TestCluster) -> Client {
    let timeout = ClientConfig::default().store_timeout;
    cluster
        .client_with(|config| config.store_timeout = timeout)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_and_an_upload_succeed_with_30_percent_of_requests_throttled() {
    let files: u64 = test_size(60, 200);
    let (cluster, _) = TestCluster::mounted().await;
    let fs = default_retry_client(&cluster).await;
    (0..files).for_each(|number| cluster.put(&format!("set/{number}"), "x"));
    cluster.s3.stats().reset();
    let rule = cluster.fault(FaultRule::new(FaultAction::SlowDown).probability(0.3, 1));
    let mut events = fs.load(vec![p("/data/set")], LoadOptions::default());
    let mut loaded = 0;
    while let Some(event) = with_timeout(events.try_next()).await.unwrap() {
        if let LoadEvent::File(file) = event {
            assert!(file.error.is_none(), "{file:?}");
            loaded += 1;
        }
    }
    assert_eq!(loaded, files);
    fs.write_new("/data/f", &multipart_content()).await.unwrap();
    assert!(cluster.object("f").unwrap() == multipart_content());
    assert!(cluster.s3.faults().hits(rule) > files / 4);
    assert!(
        cluster
            .s3
            .stats()
            .snapshot()
            .requests(S3Operation::GetObject)
            < 2 * files
    );
}

#[tokio::test]
async fn lookups_listings_and_reads_outlast_throttling() {
    use S3Operation::{GetObject, HeadObject, ListObjectsV2};
    let (cluster, _) = TestCluster::mounted().await;
    let fs = default_retry_client(&cluster).await;
    cluster.put("f", "bytes");
    cluster.put("d/g", "");
    let rules = [GetObject, HeadObject, ListObjectsV2]
        .map(|request| cluster.fault(FaultRule::new(FaultAction::SlowDown).on(request).times(4)));
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "bytes");
    assert_eq!(fs.names("/data/d").await, ["g"]);
    assert_eq!(rules.map(|rule| cluster.s3.faults().hits(rule)), [4; 3]);
}

#[tokio::test]
async fn retries_continue_under_a_new_deadline() {
    let (cluster, _) = TestCluster::mounted().await;
    let configure = |config: &mut ClientConfig| {
        config.session_ttl = SHORT_SESSION_TTL;
        config.store_timeout = HANG_TIMEOUT;
    };
    let fs = cluster.client_with(configure).await;
    // At most six attempts fit into one deadline of this lease.
    cluster.fault(
        FaultRule::new(FaultAction::SlowDown)
            .on(S3Operation::PutObject)
            .times(8),
    );
    fs.write_new("/data/f", "x").await.unwrap();
}

#[tokio::test]
async fn a_load_stops_when_its_store_keeps_failing() {
    let (cluster, fs) = TestCluster::mounted().await;
    (0..50).for_each(|number| cluster.put(&number.to_string(), "x"));
    cluster.fault(FaultRule::new(FaultAction::InternalError).on(S3Operation::GetObject));
    let events = fs.load(vec![p("/data")], LoadOptions::default());
    assert_fails(
        with_timeout(events.try_collect::<Vec<_>>()).await,
        ErrorKind::Unavailable,
    );
}

#[tokio::test]
async fn a_retried_write_does_not_block_its_path_for_the_lease_of_a_closed_client() {
    let (cluster, other) = TestCluster::mounted().await;
    let configure = |config: &mut ClientConfig| {
        config.session_ttl = 10 * HANG_TIMEOUT;
        config.late_request = Duration::from_secs(2);
    };
    let fs = cluster.client_with(configure).await;
    cluster.fault(
        FaultRule::new(FaultAction::InternalError)
            .on(S3Operation::PutObject)
            .times(1),
    );
    fs.write_new("/data/f", "first").await.unwrap();
    fs.close().await.unwrap();
    other.overwrite("/data/f", "second").await.unwrap();
    assert_eq!(other.pending_ops().await, []);
}

#[tokio::test]
async fn recovery_needs_no_permission_to_list_uploads() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::ListMultipartUploads));
    let hang = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart));
    let victim = KillableClient::connect(&cluster).await;
    let writer = victim.fs.clone();
    victim.start(async move { writer.write_new("/data/f", &multipart_content()).await });
    cluster.wait_for_fault(hang).await;
    victim.kill().await;
    fs.write_new("/data/f", "new").await.unwrap();
    fs.take_over_all().await;
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

#[tokio::test]
async fn one_throttled_object_does_not_hold_back_the_rest_of_a_directory_move() {
    let files = move_batch_entries() + 4;
    let (cluster, _) = mounted_for_moves().await;
    let fs = default_retry_client(&cluster).await;
    (0..files).for_each(|number| cluster.put(&format!("a/{number:03}"), "x"));
    cluster.fault(FaultRule::new(FaultAction::SlowDown).key_prefix("b/000"));
    let release = async {
        eventually(async || {
            cluster
                .object(&format!("b/{:03}", files - 1))
                .ok_or("the second batch has not started")
        })
        .await;
        cluster.s3.faults().clear();
    };
    tokio::join!(fs.mv("/data/a", "/data/b"), release)
        .0
        .unwrap();
    assert_eq!(
        cluster.keys(),
        Vec::from_iter((0..files).map(|number| format!("b/{number:03}")))
    );
}

#[tokio::test]
async fn the_batches_of_a_directory_move_do_not_overlap_in_a_slow_store() {
    let files = move_batch_entries() + 4;
    let (cluster, _) = mounted_for_moves().await;
    (0..files).for_each(|number| cluster.put(&format!("a/{number:03}"), "x"));
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_millis(1500)));
    cluster.fault(slow.on(S3Operation::DeleteObjects));
    let bucket = cluster.bucket();
    let (sender, object_counts) = std::sync::mpsc::sync_channel(100);
    let builder = builder_with_hook(cluster.client_config(), move |command| {
        if matches!(command, Command::ExpandRename { .. }) {
            sender.send(bucket.list(BUCKET, "").len()).unwrap();
        }
    });
    let fs = builder.connect().await.unwrap();
    fs.mv("/data/a", "/data/b").await.unwrap();
    // No object is at both of its keys when a batch starts.
    assert_eq!(object_counts.try_iter().max(), Some(files));
}
