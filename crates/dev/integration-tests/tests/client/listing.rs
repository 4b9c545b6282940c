//! Listings stream, return every entry once, and fetch little more than the consumer takes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_client::{
    ErrorKind, FileSystem as _, ListOptions, MountControl as _, StatOptions, SyncOptions,
};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::{MetadataClient as _, RemoteMetadata};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, with_timeout};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::client::clients::{FileSystemExt as _, counted_uncached_client};
use crate::client::freshness::allow_cached_metadata;

const DIRS: usize = 3;
const FILES: usize = 1100;

fn all_names(dirs: usize) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for dir in 0..dirs {
        names.insert(format!("/data/t/d{dir}"));
        for file in 0..FILES {
            names.insert(format!("/data/t/d{dir}/f{file:05}"));
        }
    }
    names
}

fn fill(cluster: &TestCluster, dirs: usize) {
    for name in all_names(dirs) {
        if name.contains("/f") {
            cluster.put(name.trim_start_matches("/data/"), "x");
        }
    }
}

#[tokio::test]
async fn syncing_one_path_reports_whether_it_was_added_changed_or_removed() {
    let (cluster, fs) = TestCluster::mounted().await;
    let sync = async |path: &str| {
        let summary = fs.sync(&p(path), SyncOptions::default()).await;
        summary.map(|summary| (summary.added, summary.changed, summary.removed))
    };
    cluster.put("d/f", "old");
    assert_eq!(sync("/data/d/f").await.unwrap(), (1, 0, 0));
    assert_eq!(sync("/data/d/f").await.unwrap(), (0, 0, 0));
    cluster.put("d/f", "newer");
    assert_eq!(sync("/data/d/f").await.unwrap(), (0, 1, 0));
    assert!(cluster.bucket().delete(BUCKET, "d/f"));
    assert_eq!(sync("/data/d/f").await.unwrap(), (0, 0, 1));
    let gone = sync("/data/d/f").await.unwrap_err();
    assert_eq!(gone.kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn large_recursive_listing_returns_every_entry_once() {
    let dirs = test_size(2, DIRS);
    for profile in [Profile::Aws, Profile::Minio] {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        fill(&cluster, dirs);
        for client in [&fs, &cluster.client().await] {
            let entries = client.list(&p("/data/t"), ListOptions::new().recursive(true));
            let listed: Vec<String> = entries
                .map_ok(|entry| entry.path.to_string())
                .try_collect()
                .await
                .unwrap();
            assert_eq!(listed.len(), all_names(dirs).len());
            assert_eq!(
                listed.iter().cloned().collect::<BTreeSet<_>>(),
                all_names(dirs)
            );
            for (at, path) in listed.iter().enumerate() {
                let parent = p(path).parent().unwrap().to_string();
                let before = parent == "/data/t" || listed[..at].contains(&parent);
                assert!(before, "{path} is listed before its parent");
                if at > 400 {
                    break;
                }
            }
        }
    }
}

#[tokio::test]
async fn first_entries_arrive_while_the_store_is_still_being_listed() {
    let (cluster, fs) = TestCluster::mounted().await;
    for i in 0..3500 {
        cluster.put(&format!("flat/f{i:05}"), "x");
    }
    cluster.s3.stats().reset();
    // Allow the lookup of the directory and three pages, then hang on the fourth page. A retry on a
    // busy machine uses up one of those pages, but not the first.
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::ListObjectsV2);
    let rule = cluster.fault(hang.skip(4));
    let mut entries = fs.list(&p("/data/flat"), ListOptions::default());
    let first = with_timeout(entries.next()).await.unwrap().unwrap();
    assert_eq!(first.path.as_str(), "/data/flat/f00000");
    cluster.wait_for_fault(rule).await;
}

#[tokio::test]
async fn canceled_sync_releases_its_sync_lock() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("d/f", "x");
    cluster.put("g", "x");
    let other = cluster.client().await;
    fs.exists("/data/d").await.unwrap();
    let hang = |operation| cluster.fault(FaultRule::new(FaultAction::Hang).on(operation));
    let lists = hang(S3Operation::ListObjectsV2);
    let heads = hang(S3Operation::HeadObject);
    let listing = fs.list(&p("/data/d"), ListOptions::default());
    cluster.wait_for_fault(lists).await;
    drop(listing);
    let lookup = tokio::spawn(async move { fs.exists("/data/g").await.unwrap() });
    cluster.wait_for_fault(heads).await;
    lookup.abort();
    cluster.s3.faults().clear();
    // Waiting for a sync lock that is never released would take much longer.
    let short = Duration::from_secs(15);
    let names = tokio::time::timeout(short, other.names("/data/d"));
    assert_eq!(names.await.unwrap(), ["f"]);
    let found = tokio::time::timeout(short, other.exists("/data/g"));
    assert!(found.await.unwrap().unwrap());
}

#[tokio::test]
async fn unconsumed_listing_sends_few_store_requests() {
    let (cluster, fs) = TestCluster::mounted().await;
    fill(&cluster, DIRS);
    fs.exists("/data/t").await.unwrap();
    cluster.s3.stats().reset();
    let mut entries = fs.list(&p("/data/t"), ListOptions::new().recursive(true));
    for _ in 0..3 {
        entries.next().await.unwrap().unwrap();
    }
    // Another client's complete listing takes longer than the first listing needs to fill its
    // read-ahead.
    let other = cluster.client().await;
    other.exists("/data/t/d0/f00000").await.unwrap();
    let lists = cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::ListObjectsV2);
    assert!(lists <= 5, "{lists} LIST requests for three entries");
}

#[tokio::test]
async fn clients_that_wait_for_a_sync_see_its_result() {
    let (cluster, fs) = TestCluster::mounted().await;
    let other = cluster.client().await;
    cluster.put("d/f", "put there");
    let delay_rule = FaultRule::new(FaultAction::Delay(Duration::from_millis(300)));
    let delay_rule = cluster.fault(delay_rule.on(S3Operation::GetObject).times(1));
    let first = tokio::spawn(async move { fs.read_to_string("/data/d/f").await });
    cluster.wait_for_fault(delay_rule).await;
    assert_eq!(
        other.read_to_string("/data/d/f").await.unwrap(),
        "put there"
    );
    assert_eq!(first.await.unwrap().unwrap(), "put there");
}

#[tokio::test]
async fn many_lookups_in_a_directory_trigger_a_single_listing() {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    for i in 0..test_size(30, 100) {
        cluster.put(&format!("d/f{i:02}"), "x");
    }
    cluster.s3.stats().reset();
    for i in 0..test_size(30, 100) {
        assert!(fs.exists(format!("/data/d/f{i:02}")).await.unwrap());
    }
    let stats = cluster.s3.stats().snapshot();
    // The first file adds the directory, eight more are probed, and then one listing covers the rest.
    assert_eq!(stats.requests(S3Operation::HeadObject), 9, "{stats:?}");
    assert_eq!(stats.requests(S3Operation::ListObjectsV2), 10, "{stats:?}");
    cluster.put("d/late", "x");
    assert!(
        !fs.exists("/data/d/late").await.unwrap(),
        "sync.interval has not passed"
    );
    fs.sync_all("/data/d").await;
    assert!(fs.exists("/data/d/late").await.unwrap());
}

#[tokio::test]
async fn few_lookups_do_not_trigger_a_full_listing_of_a_large_directory() {
    let (cluster, fs) = TestCluster::mounted().await;
    for i in 0..8_050 {
        cluster.put(&format!("d/f{i:04}"), "x");
    }
    cluster.s3.stats().reset();
    for i in 8_010..8_050 {
        assert!(fs.exists(&format!("/data/d/f{i:04}")).await.unwrap());
    }
    let stats = cluster.s3.stats().snapshot();
    let lists = stats.requests(S3Operation::ListObjectsV2);
    // Twelve single checks, and three of the nine pages.
    assert_eq!(lists, 15, "{stats:?}");
}

#[tokio::test]
async fn path_recently_synced_by_another_client_costs_at_most_one_rpc() {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    for i in 0..10 {
        cluster.put(&format!("d/f{i}"), "x");
    }
    fs.names("/data/d").await;
    let (other, sent) = counted_uncached_client(&cluster).await;
    // Warm up, so that mounts and other one-time queries are not counted.
    assert!(other.exists("/data/d/f0").await.unwrap());
    cluster.s3.stats().reset();
    let before = sent.load(Ordering::Relaxed);
    for i in 1..10 {
        assert!(other.exists(&format!("/data/d/f{i}")).await.unwrap());
    }
    assert_eq!(sent.load(Ordering::Relaxed) - before, 9);
    assert_eq!(cluster.s3.stats().snapshot().total().requests, 0);
}

#[tokio::test]
async fn metadata_older_than_the_paths_sync_interval_is_revalidated() {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    cluster.put("d/f", "x");
    fs.names("/data/d").await;
    cluster.put("d/f", "changed");
    let size = async || {
        let status = fs.stat(&p("/data/d/f"), StatOptions::default()).await;
        status.unwrap().size
    };
    assert_eq!(size().await, 1, "sync.interval has not passed");
    let always_sync = PathConf {
        sync_interval: Some(SyncInterval::Every(Duration::ZERO)),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data/d"), always_sync, vec![])
        .await
        .unwrap();
    assert_eq!(size().await, 7);
}

#[tokio::test]
async fn lookup_finds_a_file_that_a_concurrent_listing_merged() {
    let (cluster, fs) = TestCluster::mounted().await;
    // Suspend the lookup after each of its first steps, and let a listing overtake it.
    for steps in 1..6 {
        let dir = format!("/data/{steps}");
        let file = format!("/data/{steps}/f");
        cluster.put(&format!("{steps}/f"), "x");
        assert!(fs.exists(&dir).await.unwrap());
        let mut lookup = std::pin::pin!(futures::future::maybe_done(fs.exists(&file)));
        for _ in 0..steps {
            let _pending = futures::poll!(lookup.as_mut());
            tokio::task::yield_now().await;
        }
        assert_eq!(fs.names(&dir).await, ["f"]);
        lookup.as_mut().await;
        assert!(
            lookup.take_output().unwrap().unwrap(),
            "after {steps} steps"
        );
    }
}

#[tokio::test]
async fn a_paused_listing_yields_its_sync_lock_and_still_returns_every_entry() {
    // More pages than the listing reads ahead of its consumer.
    const ENTRIES: usize = 4_500;
    let (cluster, fs) = TestCluster::mounted().await;
    (0..ENTRIES).for_each(|number| cluster.put(&format!("d/{number:04}"), ""));
    let dir = fs
        .stat(&p("/data/d"), StatOptions::default())
        .await
        .unwrap();
    let mut paused = fs.list(&dir.path, ListOptions::default());
    paused.try_next().await.unwrap().unwrap();

    // A client stops waiting for the lock after 30 s, so request it directly.
    let entropy = Entropy::from_os().into();
    let metadata =
        RemoteMetadata::new(&cluster.client_config(), Default::default(), entropy).unwrap();
    let request = SyncRequest::new(SyncTarget::directory(dir.inode), Some(Duration::ZERO));
    let ticket =
        eventually(
            async || match metadata.acquire_sync_lock(request.clone()).await.unwrap() {
                SyncLockResult::Acquired { ticket, .. } => Ok(ticket),
                other => Err(format!("{other:?}")),
            },
        )
        .await;
    let released = metadata.release_sync_lock(request.target, ticket, SyncCompletion::default());
    released.await.unwrap();

    // Some of these are in the pages that the paused listing has fetched and not merged.
    let deleted = [1_500, 2_500, 3_500, 4_400];
    for number in deleted {
        assert!(cluster.bucket().delete(BUCKET, &format!("d/{number:04}")));
    }
    let other = cluster.client().await;
    let remaining = ENTRIES - deleted.len();
    assert_eq!(other.names("/data/d").await.len(), remaining);
    let rest: Vec<_> = with_timeout(paused.try_collect()).await.unwrap();
    assert!(rest.len() >= remaining - 1);
    assert_eq!(
        other.names("/data/d").await.len(),
        remaining,
        "the outdated listing should not restore deleted entries"
    );
}

#[tokio::test]
async fn the_directory_of_a_store_probe_is_not_listed() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put(".arustio-probe-0123/a", "");
    cluster.put(".other/a", "");
    assert_eq!(fs.names("/data").await, [".other"]);
}
