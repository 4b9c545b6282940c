//! Syncing a tree takes one request per 1,000 keys, regardless of the number of directories, and
//! has the same result as syncing each directory separately.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::{
    Client, DeleteOptions, FileSystem as _, Freshness, ListOptions, UsageOptions,
};
use arustio_testkit::s3::{Backdoor, FaultAction, FaultRule, S3Operation, S3Server};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, SECRET, TestCluster, p};
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::pattern::Filter;
use arustio_tree::place::TreePath;
use arustio_tree::{TreeEvent, TreeRunner};
use arustio_types::path::name_fault;
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::client::clients::{FileSystemExt as _, counted_client};
use crate::client::freshness::allow_cached_metadata;

/// The relative paths under a directory, each with its file size, or `None` for a directory.
type Tree = BTreeMap<String, Option<u64>>;

/// Lists `/data` recursively. If `stale` is `true`, returns the cached metadata without first
/// syncing it with the object store.
async fn listed(fs: &Client, stale: bool) -> Tree {
    let freshness = if stale {
        Freshness::StaleOk
    } else {
        Freshness::Normal
    };
    let options = ListOptions::new().recursive(true).freshness(freshness);
    let entries = fs.list(&p("/data"), options).map_ok(|entry| {
        let path = entry.path.relative_to(&p("/data")).unwrap().to_owned();
        (path, (!entry.is_dir()).then_some(entry.size))
    });
    let entries: Vec<_> = entries.try_collect().await.unwrap();
    let count = entries.len();
    let tree = Tree::from_iter(entries);
    assert_eq!(tree.len(), count, "each entry should be listed once");
    tree
}

/// Returns the tree that the keys in the bucket represent.
fn expected_tree(bucket: &Backdoor) -> Tree {
    let mut tree = Tree::new();
    for key in bucket.list(BUCKET, "") {
        let mut parts: Vec<&str> = key.split('/').collect();
        let file = parts.pop().unwrap();
        let valid = parts.iter().take_while(|name| name_fault(name).is_none());
        let valid = valid.count();
        for depth in 1..=valid {
            // A directory hides a file of the same name.
            tree.insert(parts[..depth].join("/"), None);
        }
        if valid == parts.len() && name_fault(file).is_none() {
            let size = bucket.get(BUCKET, &key).unwrap().len() as u64;
            tree.entry(key).or_insert(Some(size));
        }
    }
    tree
}

async fn with_pages_of(page_size: usize) -> (TestCluster, Client) {
    let mut cluster = TestCluster::start().await;
    let s3 = S3Server::builder()
        .credentials("test", SECRET)
        .bucket(BUCKET)
        .page_size(page_size);
    cluster.s3 = s3.start().await.unwrap();
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    (cluster, fs)
}

#[tokio::test]
async fn syncing_a_tree_costs_one_request_per_thousand_keys() {
    let (dirs, files_per_dir): (u64, u64) = test_size((100, 11), (700, 4));
    let files = dirs * files_per_dir;
    let pages = files.div_ceil(1_000);
    let (cluster, first) = TestCluster::mounted().await;
    allow_cached_metadata(&first).await;
    for dir in 0..dirs {
        for file in 0..files_per_dir {
            cluster.put(&format!("t/{:02}/{dir:03}/f{file}", dir % 20), "x");
        }
    }
    let (fs, sent) = counted_client(&cluster).await;
    cluster.s3.stats().reset();
    let usage = fs.usage(&p("/data"), UsageOptions::default()).await;
    let usage = usage.unwrap();
    // The count includes the queried directory itself.
    assert_eq!((usage.files, usage.directories), (files, dirs + 22));
    let stats = cluster.s3.stats().snapshot_and_reset();
    assert_eq!(stats.total().requests, pages, "{stats:?}");
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent < 2 * (dirs + 22) + 50, "{sent} metadata RPCs");
    // Other clients do not need to sync again.
    assert_eq!(
        listed(&first, false).await,
        expected_tree(&cluster.bucket())
    );
    let stats = cluster.s3.stats().snapshot_and_reset();
    assert_eq!(stats.total().requests, 0, "{stats:?}");
    // A recursive listing syncs in the same way.
    let (_server, fresh) = cluster.fresh_namespace().await;
    cluster.s3.stats().reset();
    assert_eq!(
        listed(&fresh, false).await,
        expected_tree(&cluster.bucket())
    );
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(
        stats.requests(S3Operation::ListObjectsV2),
        pages,
        "{stats:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subdirectories_of_a_synced_directory_are_synced_together() {
    let dirs = test_size(80, 200);
    let (cluster, fs) = TestCluster::mounted().await;
    for dir in 0..dirs {
        cluster.put(&format!("t/{dir:03}/f"), "x");
    }
    assert_eq!(fs.names("/data").await, ["t"]);
    assert_eq!(fs.names("/data/t").await.len(), dirs);
    cluster.s3.stats().reset();
    assert_eq!(listed(&fs, false).await, expected_tree(&cluster.bucket()));
    let stats = cluster.s3.stats().snapshot();
    // On a slow machine, some directories may be listed again.
    assert!(stats.total().requests < 50, "{stats:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_a_deleted_tree_are_deleted_in_concurrent_batches() {
    let files: u64 = test_size(1_500, 3_500);
    let (cluster, fs) = TestCluster::mounted().await;
    for number in 0..files {
        cluster.put(&format!("t/{:02}/{number}", number % 30), "x");
    }
    fs.names("/data/t").await;
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(4)));
    cluster.fault(slow.on(S3Operation::DeleteObjects));
    cluster.s3.stats().reset();
    let options = DeleteOptions::new().recursive(true);
    let runner = TreeRunner::new(&fs, None, &|_| ());
    let removed = runner.remove(vec![p("/data/t")], &options, false).await;
    assert_eq!((removed.done, removed.failed), (1, 0), "{removed:?}");
    assert!(cluster.keys().is_empty());
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(
        stats.requests(S3Operation::DeleteObjects),
        files / 250,
        "{stats:?}"
    );
    assert!(stats.peak_in_flight > 4, "{stats:?}");
    // One listing checks the path, one fetches each page of the tree, and one precedes each 1,000
    // deletes.
    let listings = stats.requests(S3Operation::ListObjectsV2);
    assert_eq!(listings, 1 + 2 * files.div_ceil(1_000), "{stats:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_reports_every_key_that_it_leaves_behind() {
    let long = format!("t/{}", "n".repeat(256));
    let below_long = format!("{long}/x");
    let unusual_keys = [
        "t/a",
        "t/a/b",
        "t/a//b",
        "t//",
        "t/../x",
        "t/a/.",
        "t/z/",
        &long,
        &below_long,
    ];
    // A file and the directory that hides it arrive either on the same page or on different pages.
    for page in [1, 1_000] {
        let (cluster, fs) = with_pages_of(page).await;
        for key in unusual_keys {
            for key in [key, "t/a.txt", "t/a/b/c"] {
                cluster.put(key, "x");
            }
            let options = DeleteOptions::new().recursive(true);
            let deleted = fs.delete(&p("/data/t"), options).await.unwrap();
            let reported: Vec<_> = deleted.first_unusable.iter().map(|it| &it.key).collect();
            assert_eq!(cluster.keys(), [key]);
            assert_eq!(reported, [key], "pages of {page}");
            cluster.bucket().delete(BUCKET, key);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tree_matches_arbitrary_keys_after_external_changes() {
    const NAMES: [&str; 12] = [
        "a",
        "a-",
        "a.txt",
        "a0",
        "b",
        "c",
        "größe ü",
        "%2F+",
        "\u{10FFFF}",
        "",
        ".",
        "..",
    ];
    for seed in 0..test_size(2, 4) {
        let mut rng = StdRng::seed_from_u64(seed);
        let page = rng.random_range(1..12);
        let (cluster, fs) = with_pages_of(page).await;
        let bucket = cluster.bucket();
        for round in 0..test_size(2, 4) {
            let context = format!("seed {seed}, round {round}, pages of {page}");
            for _ in 0..test_size(20, 40) {
                let depth = rng.random_range(1..6);
                // Valid names are chosen more often.
                let mut name = || NAMES[11 - rng.random_range(0..144_usize).isqrt()];
                let parts: Vec<&str> = (0..depth).map(|_| name()).collect();
                let key = parts.join("/");
                let bytes = "x".repeat(rng.random_range(0..3));
                if !key.is_empty() {
                    bucket.put(BUCKET, &key, bytes);
                }
            }
            let keys = bucket.list(BUCKET, "");
            let deleted_prefix = &keys[rng.random_range(0..keys.len())];
            let deleted_prefix = &deleted_prefix[..deleted_prefix
                .find('/')
                .map_or(deleted_prefix.len(), |slash| slash + 1)];
            for key in bucket.list(BUCKET, deleted_prefix) {
                bucket.delete(BUCKET, &key);
            }
            let expected = expected_tree(&bucket);
            fs.sync_all("/data").await;
            assert_eq!(listed(&fs, true).await, expected, "{context}: after a sync");
            let (_server, fresh) = cluster.fresh_namespace().await;
            match round % 2 {
                0 => assert_eq!(listed(&fresh, false).await, expected, "{context}: listed"),
                _ => {
                    let usage = fresh.usage(&p("/data"), UsageOptions::default()).await;
                    let files = expected.values().flatten().count() as u64;
                    assert_eq!(usage.unwrap().files, files, "{context}: counted");
                    assert_eq!(listed(&fresh, true).await, expected, "{context}: loaded");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_listing_serves_listed_entries_and_blocks_no_other_lookups() {
    let (cluster, fs) = with_pages_of(10).await;
    allow_cached_metadata(&fs).await;
    for file in 0..400 {
        cluster.put(&format!("{file:03}"), "x");
    }
    let heads = || {
        cluster
            .s3
            .stats()
            .snapshot()
            .requests(S3Operation::HeadObject)
    };
    cluster.s3.stats().reset();
    let mut listing = fs.list(&p("/data"), ListOptions::default());
    for _ in 0..30 {
        let entry = listing.try_next().await.unwrap().unwrap();
        assert!(fs.exists(entry.path.as_str()).await.unwrap());
    }
    assert_eq!(heads(), 0);
    for file in 380..400 {
        assert!(fs.exists(&format!("/data/{file}")).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookups_neither_wait_for_a_stalled_listing_nor_repeat_it() {
    let (cluster, fs) = with_pages_of(10).await;
    allow_cached_metadata(&fs).await;
    for file in 0..400 {
        cluster.put(&format!("{file:03}"), "x");
    }
    // A listing that waits for the store keeps its sync lock. One that waits for its consumer would
    // yield the lock after a second, and a lookup could then rightly list the directory.
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::ListObjectsV2);
    let hang = cluster.fault(hang.times(1));
    let mut listing = fs.list(&p("/data"), ListOptions::default());
    let lookups = async {
        cluster.wait_for_fault(hang).await;
        cluster.s3.stats().reset();
        for file in 380..400 {
            assert!(fs.exists(&format!("/data/{file}")).await.unwrap());
        }
    };
    tokio::select! {
        entry = listing.try_next() => panic!("the lookups outlasted the stall: {entry:?}"),
        () = lookups => {}
    }
    // Each of the first lookups sends one request of each kind. Then a range takes two pages.
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(stats.requests(S3Operation::HeadObject), 11);
    assert_eq!(stats.requests(S3Operation::ListObjectsV2), 13);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn measuring_a_source_needs_no_store_request_and_matches_the_events_of_a_mirror() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("t/a.csv", "1");
    cluster.put("t/d/b.csv", "12");
    cluster.put("t/d/c.log", "1234");
    let transferred = AtomicU64::new(0);
    let unchanged = AtomicU64::new(0);
    let on_event = |event: TreeEvent<'_>| {
        let (counter, bytes) = match event {
            TreeEvent::Bytes(bytes) => (&transferred, bytes),
            TreeEvent::Unchanged(bytes) => (&unchanged, bytes),
            _ => return,
        };
        counter.fetch_add(bytes, Ordering::Relaxed);
    };
    let runner = TreeRunner::new(&fs, None, &on_event);
    let dir = tempfile::tempdir().unwrap();
    let remote = TreePath::Namespace(p("/data/t"));
    let local = TreePath::Local(dir.path().to_owned());
    let all = Filter::default();
    let tables = Filter::new(&["*.csv".to_owned()], &[]).unwrap();
    for (filter, expected) in [(&tables, [3, 0]), (&all, [4, 3])] {
        let options = MirrorOptions::new().filter(filter.clone());
        let summary = Box::pin(runner.mirror(&remote, &local, &options)).await;
        assert_eq!(summary.unwrap().failed, 0);
        let counted = [&transferred, &unchanged].map(|it| it.swap(0, Ordering::Relaxed));
        assert_eq!(counted, expected);
    }

    cluster.s3.stats().reset();
    for source in [&remote, &local] {
        assert_eq!(runner.measure(source, &all).await, Some(7));
        assert_eq!(runner.measure(source, &tables).await, Some(3));
        let file = source.join("d/c.log").unwrap();
        assert_eq!(runner.measure(&file, &all).await, Some(4));
    }
    let unloaded = TreePath::Namespace(p("/data/other"));
    assert_eq!(runner.measure(&unloaded, &all).await, Some(0));
    let device = TreePath::Local("/dev/null".into());
    assert_eq!(runner.measure(&device, &all).await, None);
    let stats = cluster.s3.stats().snapshot();
    for operation in [S3Operation::ListObjectsV2, S3Operation::HeadObject] {
        assert_eq!(stats.requests(operation), 0, "{stats:?}");
    }
}
