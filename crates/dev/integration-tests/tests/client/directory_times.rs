//! A directory that was found in the store has the time of its marker or of an object in it.

use std::time::Duration;

use arustio_client::{Client, FileSystem as _, ListOptions, MountControl as _, StatOptions};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::Timestamp;
use arustio_types::meta::FileStatus;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use futures::TryStreamExt as _;

/// Returns a cluster whose metadata never expires, so that only a time causes further requests.
async fn cluster_with(keys: &[&str]) -> (TestCluster, Client) {
    let (cluster, fs) = TestCluster::mounted().await;
    for key in keys {
        cluster.put(key, "");
    }
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Never),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
    (cluster, fs)
}

async fn list(fs: &Client, options: ListOptions) -> Vec<FileStatus> {
    fs.list(&p("/data"), options).try_collect().await.unwrap()
}

async fn time_of(fs: &Client, path: &str) -> Timestamp {
    let status = fs
        .stat(&p(path), StatOptions::new().resolve_time(true))
        .await
        .unwrap();
    assert!(!status.time_unknown, "{path}");
    status.modified
}

fn take_listings(cluster: &TestCluster) -> u64 {
    let stats = cluster.s3.stats().snapshot_and_reset();
    stats.requests(S3Operation::ListObjectsV2)
}

#[tokio::test]
async fn the_time_of_a_listed_prefix_is_fetched_once_for_all_clients() {
    let (cluster, fs) = cluster_with(&["a/f", "b/deep/f"]).await;
    take_listings(&cluster);
    let entries = list(&fs, ListOptions::new()).await;
    assert!(entries.iter().all(|entry| entry.time_unknown));
    assert_eq!(take_listings(&cluster), 1);

    let first = time_of(&fs, "/data/a").await;
    let second = fs.resolve_time(entries[1].clone()).await.unwrap().modified;
    assert_eq!(take_listings(&cluster), 2);
    let other = cluster.client().await;
    assert_eq!(time_of(&other, "/data/a").await, first);
    assert_eq!(time_of(&other, "/data/b").await, second);
    assert_eq!(take_listings(&cluster), 0);

    let files = list(&fs, ListOptions::new().recursive(true)).await;
    let times = files.iter().filter(|it| !it.is_dir()).map(|it| it.modified);
    assert_eq!(Vec::from_iter(times), [first, second]);
}

#[tokio::test]
async fn a_recursive_listing_or_a_lookup_dates_directories_without_another_request() {
    let (cluster, fs) = cluster_with(&["a/f", "b/deep/f", "empty/", "found/f"]).await;
    let found = fs.stat(&p("/data/found"), StatOptions::new()).await;
    assert!(!found.unwrap().time_unknown);
    list(&fs, ListOptions::new().recursive(true)).await;
    take_listings(&cluster);
    assert_eq!(
        time_of(&fs, "/data/a").await,
        time_of(&fs, "/data/a/f").await
    );
    assert_eq!(
        time_of(&fs, "/data/b").await,
        time_of(&fs, "/data/b/deep/f").await
    );
    time_of(&fs, "/data/empty").await;
    assert_eq!(take_listings(&cluster), 0);
}

#[tokio::test]
async fn a_time_that_a_user_has_set_is_not_replaced() {
    let (_cluster, fs) = cluster_with(&["a/f"]).await;
    list(&fs, ListOptions::new()).await;
    let time = Timestamp::from_millis(1_000);
    let change = AttributeChange {
        modified: Some(time),
        ..AttributeChange::default()
    };
    fs.update_attributes(
        &p("/data/a"),
        change,
        AttributeChange::default(),
        Vec::new(),
    )
    .await
    .unwrap();
    list(&fs, ListOptions::new().recursive(true)).await;
    assert_eq!(time_of(&fs, "/data/a").await, time);
}

#[tokio::test]
async fn small_siblings_are_dated_by_pages_in_any_order() {
    let keys = Vec::from_iter((0..1_500).map(|at| format!("d{:03}/{}", at / 10, at % 10)));
    let (cluster, fs) = cluster_with(&Vec::from_iter(keys.iter().map(String::as_str))).await;
    let entries = list(&fs, ListOptions::new()).await;
    take_listings(&cluster);
    // On a busy machine, a slow page makes the client test the store with another listing.
    let check = FaultRule::new(FaultAction::Delay(Duration::ZERO)).on(S3Operation::ListObjectsV2);
    let check = cluster.fault(check.query_containing(".arustio-check"));
    for entry in entries.iter().rev() {
        let first = time_of(&fs, entry.path.as_str()).await;
        assert_ne!(first, entry.modified);
    }
    let checks = cluster.s3.faults().hits(check);
    assert_eq!(take_listings(&cluster) - checks, 8 + 2 + 1);
}

#[tokio::test]
async fn large_siblings_are_dated_by_one_key_each() {
    let large = (0..1_000).map(|at| format!("a/{at}"));
    let keys = Vec::from_iter(large.chain((0..40).map(|at| format!("d{at:02}/f"))));
    let (cluster, fs) = cluster_with(&Vec::from_iter(keys.iter().map(String::as_str))).await;
    let entries = list(&fs, ListOptions::new()).await;
    take_listings(&cluster);
    for entry in entries.iter().rev().take(16) {
        time_of(&fs, entry.path.as_str()).await;
    }
    let entries = list(&fs, ListOptions::new()).await;
    assert!(entries.iter().all(|entry| !entry.time_unknown));
    assert_eq!(take_listings(&cluster), 41);
}
