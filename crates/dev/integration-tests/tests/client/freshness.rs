//! Metadata is revalidated by key range, and stays usable during an outage. The tests of the
//! leader's sync table cover minutes of reads with a simulated clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_client::key_order::{KeyQuery, KeyWalk};
use arustio_client::types::access::Access;
use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::types::meta::store_access::{ListingHint, RefreshRequest, RefreshScope};
use arustio_client::types::meta::{Command, FileStatus};
use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, Freshness, ListOptions, MountControl as _,
    Precondition, Result, StatOptions, SyncOptions,
};
use arustio_meta::MetadataStore as _;
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, with_timeout};
use futures::{StreamExt as _, TryStreamExt as _};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::client::clients::{FileSystemExt as _, assert_fails, client_with_hook};
use crate::client::throttling::default_retry_client;

const HOUR: Duration = Duration::from_secs(3_600);

/// Starts a cluster whose bucket has `keys`, and whose metadata does not expire during a test.
pub(super) async fn cluster_with(keys: &[String]) -> (TestCluster, Client) {
    let cluster = TestCluster::bootstrapped(1).await;
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    keys.iter().for_each(|key| cluster.put(key, "x"));
    allow_cached_metadata(&fs).await;
    cluster.s3.stats().reset();
    (cluster, fs)
}

/// Returns the keys of a data set in random order.
fn data_set(files: usize, files_per_dir: usize) -> Vec<String> {
    let mut keys: Vec<_> = (0..files)
        .map(|n| format!("set/{:04}/{n:04}", n / files_per_dir))
        .collect();
    keys.shuffle(&mut StdRng::seed_from_u64(1));
    keys
}

pub(super) async fn set_interval(fs: &Client, interval: Duration) {
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Every(interval)),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, vec![]).await.unwrap();
}

/// Makes listings and lookups use the namespace without a check of the store.
pub(super) async fn allow_cached_metadata(fs: &Client) {
    set_interval(fs, HOUR).await;
}

pub(super) async fn reader(cluster: &TestCluster) -> Client {
    let token = cluster.add_user("rob", false, &[]).await;
    cluster.grant("rob", "/data", Access::Read).await;
    cluster.connect_as(&token).await
}

/// Expires all metadata, as a change of leader does.
pub(super) async fn restart(cluster: &mut TestCluster) {
    cluster.stop_all().await;
    cluster.start_all().await;
}

async fn stat(fs: &Client, path: &str) -> Result<FileStatus> {
    fs.stat(&p(path), StatOptions::new()).await
}

async fn stat_all(fs: &Client, keys: &[String]) {
    for key in keys {
        stat(fs, &format!("/data/{key}")).await.unwrap();
    }
}

/// Returns the number of `LIST` requests since the last call.
pub(super) fn take_lists(cluster: &TestCluster) -> u64 {
    let lists = cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::ListObjectsV2);
    cluster.s3.stats().reset();
    lists
}

pub(super) fn heads(cluster: &TestCluster) -> u64 {
    cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::HeadObject)
}

async fn count_keys(fs: &Client, prefix: &str) -> usize {
    let query = KeyQuery {
        prefix,
        ..KeyQuery::default()
    };
    let mut walk = KeyWalk::start(fs, &p("/data"), query).await.unwrap();
    let mut count = 0;
    while walk.next().await.unwrap().is_some() {
        count += 1;
    }
    count
}

#[tokio::test]
async fn shuffled_lookups_cost_about_one_scan_for_writers_and_readers() {
    // Each data set has several pages, and more lookups than the bounds allow requests.
    let large = test_size(1_100, 2_500);
    let lookups = test_size(70, 200);
    for (files, files_per_dir, is_reader) in [
        (1_100, 1, false),
        (large, large / 50, true),
        (large, large, false),
    ] {
        let keys = data_set(files, files_per_dir);
        let (mut cluster, mut fs) = cluster_with(&keys).await;
        if is_reader {
            fs = reader(&cluster).await;
        }
        stat_all(&fs, &keys[..lookups]).await;
        assert!(heads(&cluster) <= 40);
        assert!(take_lists(&cluster) <= 30, "{files_per_dir}");

        restart(&mut cluster).await;
        stat_all(&fs, &keys[..lookups]).await;
        assert!(heads(&cluster) <= 30);
        assert!(take_lists(&cluster) <= 5, "{files_per_dir}");
    }
}

#[tokio::test]
async fn unchanged_ranges_write_nothing_and_a_lone_lookup_sends_one_head() {
    let keys = data_set(1_200, 7);
    let (mut cluster, fs) = cluster_with(&keys).await;
    fs.sync_all("/data").await;
    restart(&mut cluster).await;
    take_lists(&cluster);
    stat_all(&fs, &keys[..1]).await;
    assert_eq!((heads(&cluster), take_lists(&cluster)), (1, 0));

    let applied = || cluster.servers[0].metadata().status().applied.get();
    let before = applied();
    stat_all(&fs, &keys[..100]).await;
    assert!(take_lists(&cluster) >= 2);
    // Sessions and usage reports write a few entries. Merges would write one per directory.
    assert!(applied() - before < 40);
}

#[tokio::test]
async fn a_known_directory_costs_one_head_and_disappears_with_its_last_key() {
    let (mut cluster, fs) = cluster_with(&data_set(5, 2)).await;
    fs.sync_all("/data").await;
    restart(&mut cluster).await;
    take_lists(&cluster);
    stat(&fs, "/data/set").await.unwrap();
    stat(&fs, "/data/set/0000").await.unwrap();
    assert_eq!((heads(&cluster), take_lists(&cluster)), (2, 0));

    for key in ["set/0001/0002", "set/0002/0004"] {
        cluster.s3.backdoor().delete(BUCKET, key);
    }
    assert!(stat(&fs, "/data/set/0001").await.unwrap().is_dir());
    assert_fails(stat(&fs, "/data/set/0002").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn an_older_range_does_not_hide_the_entries_of_a_new_directory() {
    let (cluster, fs) = cluster_with(&data_set(1, 1)).await;
    fs.sync_all("/data").await;
    cluster.put("new/file", "x");
    fs.stat(
        &p("/data/new"),
        StatOptions::new().freshness(Freshness::Refresh),
    )
    .await
    .unwrap();
    stat(&fs, "/data/new/file").await.unwrap();
}

#[tokio::test]
async fn ranges_that_start_anywhere_match_a_bucket_that_keeps_changing() {
    // These sort before and after `/`, and are prefixes of each other.
    const DIRS: [&str; 5] = ["a", "a-b", "a.c", "a0", "b"];
    let mut rng = StdRng::seed_from_u64(1);
    let (mut cluster, fs) = cluster_with(&[]).await;
    let mut sizes = BTreeMap::<String, Option<u64>>::new();
    for round in 1..=test_size(2, 20) {
        let mut changed = Vec::new();
        for _ in 0..if round == 1 {
            test_size(2_000, 4_500)
        } else {
            400
        } {
            let depth = rng.random_range(0..4);
            let dir: String = (0..depth)
                .flat_map(|_| [*DIRS.choose(&mut rng).unwrap(), "/"])
                .collect();
            let key = format!(
                "set/{dir}{}-{}",
                DIRS.choose(&mut rng).unwrap(),
                rng.random_range(0..60)
            );
            cluster.put(&key, "x".repeat(round));
            sizes.insert(key.clone(), Some(round as u64));
            changed.push(key);
        }
        changed.truncate(test_size(40, 100));
        // A run of keys includes whole directories, and the ends of others.
        for _ in 0..test_size(4, 8) {
            let start = rng.random_range(0..sizes.len());
            for (key, size) in sizes.iter_mut().skip(start).take(30) {
                cluster.bucket().delete(BUCKET, key);
                *size = None;
                changed.push(key.clone());
            }
        }
        changed.extend(sizes.keys().step_by(20).cloned());
        changed.shuffle(&mut rng);
        restart(&mut cluster).await;
        let check = async |key: &String| {
            let size = stat(&fs, &format!("/data/{key}"))
                .await
                .map(|status| status.size);
            assert_eq!(
                size.map_err(|error| error.kind()),
                sizes[key].ok_or(ErrorKind::NotFound),
                "{key}"
            );
        };
        futures::stream::iter(&changed)
            .for_each_concurrent(4, check)
            .await;
        assert!(take_lists(&cluster) < 100);
        let listed: Vec<_> = fs
            .list(&p("/data/set"), ListOptions::new().recursive(true))
            .try_collect()
            .await
            .unwrap();
        let files: Vec<_> = listed.iter().filter(|entry| !entry.is_dir()).collect();
        assert_eq!(files.len(), sizes.values().flatten().count());
        for file in files {
            assert_eq!(
                sizes[file.path.relative_to(&p("/data")).unwrap()],
                Some(file.size)
            );
        }
    }
}

#[tokio::test]
async fn a_range_that_starts_at_the_deleted_end_of_a_directory_removes_only_that_end() {
    let keys = data_set(2_500, 10);
    let (mut cluster, fs) = cluster_with(&keys).await;
    fs.sync_all("/data").await;
    for number in 2_005..2_010 {
        assert!(
            cluster
                .bucket()
                .delete(BUCKET, &format!("set/0200/{number}"))
        );
    }
    restart(&mut cluster).await;
    stat_all(&fs, &keys[..11]).await;
    take_lists(&cluster);
    assert!(!fs.exists("/data/set/0200/2005").await.unwrap());
    assert_eq!(take_lists(&cluster), 2);
    let known = fs.list(
        &p("/data/set/0200"),
        ListOptions::new().freshness(Freshness::StaleOk),
    );
    assert_eq!(known.try_collect::<Vec<_>>().await.unwrap().len(), 5);
}

#[tokio::test]
async fn a_range_leaves_a_nested_mount_alone() {
    let keys = data_set(test_size(110, 200), 2);
    let (cluster, fs) = cluster_with(&keys).await;
    cluster.put("inner/f", "inner");
    let mut inner = cluster.mount_request("/data/set/0050-inner", "s3://test-bucket/inner");
    inner.readonly = true;
    fs.mount(inner).await.unwrap();
    take_lists(&cluster);
    cluster.put("set/0050-inner/hidden", "x");
    stat_all(&fs, &keys).await;
    assert!(take_lists(&cluster) <= 30);
    assert!(fs.exists("/data/set/0050-inner/f").await.unwrap());
    assert_eq!(fs.names("/data/set/0050-inner").await, ["f"]);
}

#[tokio::test]
async fn credentials_that_cannot_list_the_common_prefix_list_the_ones_below_it() {
    let keys = data_set(200, 50);
    let (mut cluster, fs) = cluster_with(&keys).await;
    fs.sync_all("/data").await;
    restart(&mut cluster).await;
    take_lists(&cluster);
    cluster.fault(
        FaultRule::new(FaultAction::Deny)
            .on(S3Operation::ListObjectsV2)
            .times(1),
    );
    stat_all(&fs, &keys).await;
    assert!(heads(&cluster) <= 20);
    assert_eq!(
        take_lists(&cluster),
        5,
        "the denial, and one for each directory"
    );
}

#[tokio::test]
async fn walking_small_directories_does_not_list_each_of_them() {
    let (cluster, fs) = cluster_with(&data_set(test_size(1_200, 3_000), 20)).await;
    for dir in fs.names("/data/set").await {
        assert_eq!(fs.names(&format!("/data/set/{dir}")).await.len(), 20);
    }
    let lists = take_lists(&cluster);
    assert!(lists <= 20, "{lists}");
}

#[tokio::test]
async fn new_small_directories_take_a_few_commands_per_page() {
    // Pages end in the middle of a directory.
    let keys = data_set(2_100, 3);
    let (cluster, _fs) = cluster_with(&keys).await;
    let merges = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&merges);
    let fs = client_with_hook(&cluster, move |command| {
        let is_merge = matches!(command, Command::Merge(_));
        counter.fetch_add(usize::from(is_merge), Ordering::Relaxed);
    })
    .await;
    let summary = fs
        .sync(&p("/data"), SyncOptions::default().recursive(true))
        .await
        .unwrap();
    assert_eq!((summary.added, summary.directories), (2_801, 702));
    let merges = merges.load(Ordering::Relaxed);
    assert!(merges <= 12, "{merges} merges");
    take_lists(&cluster);
    for dir in ["0000", "0333", "0666", "0699"] {
        assert_eq!(fs.names(&format!("/data/set/{dir}")).await.len(), 3);
    }
    assert_eq!(take_lists(&cluster), 0);
}

#[tokio::test]
async fn a_listing_of_partitions_costs_its_pages_for_writers_and_readers() {
    let keys: Vec<_> = (0..96)
        .map(|n| format!("table/day={}/hour={:02}/part", n / 24, n % 24))
        .collect();
    let (mut cluster, fs) = cluster_with(&keys).await;
    // The first client also needs a `LIST` to find the directory.
    for (client, lists) in [(fs, 2), (reader(&cluster).await, 1)] {
        assert_eq!(count_keys(&client, "table/").await, keys.len());
        assert_eq!(take_lists(&cluster), lists);
        restart(&mut cluster).await;
    }
}

#[tokio::test]
async fn a_short_page_lists_no_further_directories() {
    let (cluster, fs) = cluster_with(&data_set(10_000, 1_000)).await;
    let query = KeyQuery {
        prefix: "set/",
        ..KeyQuery::default()
    };
    let mut walk = KeyWalk::start(&fs, &p("/data"), query).await.unwrap();
    for _ in 0..900 {
        walk.next().await.unwrap().unwrap();
    }
    let lists = take_lists(&cluster);
    assert!(lists <= 5, "{lists}");
}

#[tokio::test]
async fn a_partial_prefix_syncs_only_the_names_that_have_it() {
    let keys: Vec<_> = test_size(1_000..2_100, 0..2_500)
        .map(|n| format!("{:03}-{}.gz", n / 10, n % 10))
        .collect();
    let (mut cluster, fs) = cluster_with(&keys).await;
    for client in [&fs, &reader(&cluster).await] {
        assert_eq!(count_keys(client, "200-").await, 10);
        assert_eq!(take_lists(&cluster), 1);
        assert_eq!(fs.names("/data").await.len(), keys.len());
        restart(&mut cluster).await;
        take_lists(&cluster);
    }
    cluster.bucket().delete(BUCKET, "200-9.gz");
    assert_eq!(count_keys(&fs, "200-").await, 9);
    let known = fs.list(
        &p("/data"),
        ListOptions::new().freshness(Freshness::StaleOk),
    );
    assert_eq!(known.count().await, keys.len() - 1);
}

#[tokio::test]
async fn a_change_appears_during_sustained_reads() {
    let keys = data_set(40, 2);
    let (cluster, fs) = cluster_with(&keys).await;
    stat_all(&fs, &keys).await;
    cluster.put("set/0007/0014", "changed");
    set_interval(&fs, Duration::from_secs(1)).await;
    eventually(async || {
        stat_all(&fs, &keys).await;
        let size = stat(&fs, "/data/set/0007/0014").await.unwrap().size;
        if size == 7 { Ok(()) } else { Err(size) }
    })
    .await;
}

#[tokio::test]
async fn known_entries_outlast_a_store_that_hangs_or_throttles() {
    let check = async |fault| {
        let (mut cluster, _) = cluster_with(&data_set(2, 2)).await;
        let fs = default_retry_client(&cluster).await;
        fs.sync_all("/data").await;
        restart(&mut cluster).await;
        cluster.put("set/0000/0000", "changed");
        cluster.fault(FaultRule::new(fault));
        let reader = reader(&cluster).await;
        for client in [&fs, &reader] {
            let known = with_timeout(stat(client, "/data/set/0000/0000")).await;
            assert_eq!(known.unwrap().size, 1);
        }
        // These calls fail only after the store's timeouts, which take a minute.
        if test_size(false, true) {
            let fails = async |client: &Client| {
                let entries = client.list(&p("/data/set/0000"), ListOptions::new());
                let missing = stat(client, "/data/set/missing");
                let (listed, missing) = tokio::join!(entries.try_collect::<Vec<_>>(), missing);
                for kind in [listed.unwrap_err().kind(), missing.unwrap_err().kind()] {
                    assert!(
                        matches!(kind, ErrorKind::Unavailable | ErrorKind::Timeout),
                        "{kind:?}"
                    );
                }
            };
            tokio::join!(Box::pin(fails(&fs)), Box::pin(fails(&reader)));
        }
        eventually(async || {
            let reasons = cluster.admin().health().await.unwrap().reasons;
            if reasons.iter().any(|reason| reason.code == "store_outage") {
                Ok(())
            } else {
                Err(format!("{reasons:?}"))
            }
        })
        .await;
        cluster.s3.faults().clear();
        eventually(async || {
            let size = stat(&fs, "/data/set/0000/0000").await.unwrap().size;
            if size == 7 { Ok(()) } else { Err(size) }
        })
        .await;
    };
    tokio::join!(
        Box::pin(check(FaultAction::Hang)),
        Box::pin(check(FaultAction::SlowDown))
    );
}

#[tokio::test]
async fn listings_that_fail_do_not_stop_the_checks_of_files() {
    let (mut cluster, fs) = cluster_with(&data_set(2, 2)).await;
    fs.sync_all("/data").await;
    restart(&mut cluster).await;
    cluster.fault(FaultRule::new(FaultAction::InternalError).on(S3Operation::ListObjectsV2));
    let entries = fs.list(&p("/data/set/0000"), ListOptions::new());
    assert_fails(
        entries.try_collect::<Vec<_>>().await,
        ErrorKind::Unavailable,
    );
    cluster.put("set/0000/0000", "changed");
    assert_eq!(stat(&fs, "/data/set/0000/0000").await.unwrap().size, 7);
}

#[tokio::test]
async fn expired_metadata_is_not_served_for_a_denial_an_unknown_name_or_a_change() {
    let (mut cluster, fs) = cluster_with(&data_set(2, 2)).await;
    let file = "/data/set/0000/0000";
    stat(&fs, file).await.unwrap();
    restart(&mut cluster).await;
    cluster.fault(FaultRule::new(FaultAction::Deny));
    assert_fails(stat(&fs, file).await, ErrorKind::PermissionDenied);
    cluster.s3.faults().clear();

    cluster.fault(FaultRule::new(FaultAction::InternalError));
    stat(&fs, file).await.unwrap();
    let dir = p("/data/set/0000");
    let (unknown, unlisted, synced, deleted) = tokio::join!(
        stat(&fs, "/data/set/0000/0001"),
        fs.list(&dir, ListOptions::new()).try_collect::<Vec<_>>(),
        fs.sync(&dir, SyncOptions::default()),
        fs.rm(file),
    );
    assert_fails(unknown, ErrorKind::Unavailable);
    assert_fails(unlisted, ErrorKind::Unavailable);
    assert_fails(synced, ErrorKind::Unavailable);
    assert_fails(deleted, ErrorKind::Unavailable);
    set_interval(&fs, Duration::ZERO).await;
    assert_fails(stat(&fs, file).await, ErrorKind::Unavailable);
}

#[tokio::test]
async fn a_reader_continues_the_retries_of_the_server() {
    let (cluster, _) = cluster_with(&data_set(1, 1)).await;
    let token = cluster.add_user("rob", false, &[]).await;
    cluster.grant("rob", "/data", Access::Read).await;
    let builder = arustio_client::Builder::isolated();
    let builder = builder.config(cluster.config_as(&token).store_timeout(HOUR));
    let fs = builder.connect().await.unwrap();
    // The server makes at most seven attempts.
    let busy = FaultRule::new(FaultAction::SlowDown).on(S3Operation::ListObjectsV2);
    cluster.fault(busy.times(8));
    assert_eq!(fs.names("/data").await, ["set"]);
}

#[tokio::test]
async fn a_few_failed_requests_are_not_an_outage() {
    let (mut cluster, fs) = cluster_with(&data_set(1, 1)).await;
    fs.sync_all("/data").await;
    restart(&mut cluster).await;
    stat(&fs, "/data/set").await.unwrap();
    cluster.put("set/0000/0000", "changed");
    cluster.fault(FaultRule::new(FaultAction::InternalError).times(3));
    assert_eq!(stat(&fs, "/data/set/0000/0000").await.unwrap().size, 7);
}

#[tokio::test]
async fn a_read_on_which_a_change_depends_fails_during_an_outage() {
    let (mut cluster, fs) = cluster_with(&data_set(1, 1)).await;
    fs.sync_all("/data").await;
    restart(&mut cluster).await;
    cluster.fault(FaultRule::new(FaultAction::InternalError));
    for client in [&fs, &reader(&cluster).await] {
        for path in ["/data/set/0000/0000", "/data/missing"] {
            let status = client
                .stat(&p(path), StatOptions::new().freshness(Freshness::Strict))
                .await;
            assert_fails(status, ErrorKind::Unavailable);
        }
        let entries = client.list(&p("/data"), ListOptions::new().freshness(Freshness::Strict));
        assert_fails(
            entries.try_collect::<Vec<_>>().await,
            ErrorKind::Unavailable,
        );
    }
}

#[tokio::test]
async fn a_name_prefix_with_a_slash_removes_no_directory() {
    let (cluster, fs) = cluster_with(&data_set(1, 1)).await;
    let before = stat(&fs, "/data/set/0000/0000").await.unwrap();
    let request = RefreshRequest {
        id: 1,
        mount: before.mount.unwrap(),
        path: p("/data"),
        scope: RefreshScope::Directory(Duration::ZERO),
        hint: ListingHint {
            name_prefix: "set/".to_owned(),
            ..ListingHint::default()
        },
    };
    cluster
        .client()
        .await
        .refresh_for_reader(&request)
        .await
        .unwrap();
    assert_eq!(
        stat(&fs, "/data/set/0000/0000").await.unwrap().id,
        before.id
    );
}

#[tokio::test]
async fn a_range_sends_no_request_for_a_neighbor_that_is_being_written() {
    let keys = data_set(40, 2);
    let (mut cluster, fs) = cluster_with(&keys).await;
    fs.sync_all("/data").await;
    restart(&mut cluster).await;
    let writer = fs
        .create_with(
            &p("/data/set/0003/busy"),
            CreateOptions::new()
                .precondition(Precondition::Any)
                .keep_claim(),
        )
        .await
        .unwrap();
    cluster.put("set/0003/busy", "x");
    take_lists(&cluster);
    stat_all(&fs, &keys).await;
    assert_eq!(take_lists(&cluster), 1);
    writer.abort().await.unwrap();
}
