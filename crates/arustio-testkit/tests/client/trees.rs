//! L1, L2, U3: a tree is looked at with a request for a thousand keys, however many directories it
//! has, and comes out as directory by directory.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_client::tree::TreeRunner;
use arustio_client::{
    ArustioFileSystem, DeleteOptions, FileSystem as _, ListOptions, UsageOptions,
};
use arustio_testkit::s3::{Backdoor, FaultAction, FaultRule, S3Operation, S3Server};
use arustio_testkit::test_cluster::{BUCKET, SECRET, TestCluster, p};
use arustio_types::path::name_fault;
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use crate::clients::{FileSystemExt as _, counted_client};

/// Names below a directory, with the sizes of files.
type Tree = BTreeMap<String, Option<u64>>;

/// Everything below `/data`; `stale` as the namespace has it, without a look.
async fn listed(fs: &ArustioFileSystem, stale: bool) -> Tree {
    let options = ListOptions {
        recursive: true,
        stale_ok: stale,
        ..ListOptions::default()
    };
    let entries = fs.list(&p("/data"), options).map_ok(|entry| {
        let path = entry.path.relative_to(&p("/data")).unwrap().to_owned();
        (path, (!entry.is_dir()).then_some(entry.size))
    });
    let entries: Vec<_> = entries.try_collect().await.unwrap();
    let count = entries.len();
    let tree = Tree::from_iter(entries);
    assert_eq!(tree.len(), count, "N5: each name once");
    tree
}

/// What the keys of a bucket say, one after the other.
fn told_by(bucket: &Backdoor) -> Tree {
    let mut tree = Tree::new();
    for key in bucket.list(BUCKET, "") {
        let mut parts: Vec<&str> = key.split('/').collect();
        let file = parts.pop().unwrap();
        let good = parts.iter().take_while(|name| name_fault(name).is_none());
        let good = good.count();
        for depth in 1..=good {
            // The directory wins over the file of the same name.
            tree.insert(parts[..depth].join("/"), None);
        }
        if good == parts.len() && name_fault(file).is_none() {
            let size = bucket.get(BUCKET, &key).unwrap().len() as u64;
            tree.entry(key).or_insert(Some(size));
        }
    }
    tree
}

async fn with_pages_of(names: usize) -> (TestCluster, ArustioFileSystem) {
    let mut cluster = TestCluster::start().await;
    let s3 = S3Server::builder()
        .credentials("test", SECRET)
        .bucket(BUCKET)
        .page_size(names);
    cluster.s3 = s3.start().await.unwrap();
    let fs = cluster.client().await;
    let mounted = cluster.mount(&fs, "/data", "s3://test-bucket").await;
    mounted.unwrap();
    (cluster, fs)
}

#[tokio::test]
async fn l1_a_tree_costs_a_request_for_a_thousand_keys() {
    let (cluster, first) = TestCluster::mounted().await;
    for dir in 0..700 {
        for file in 0..4 {
            cluster.put(&format!("t/{:02}/{dir:03}/f{file}", dir % 20), "x");
        }
    }
    let (fs, sent) = counted_client(&cluster).await;
    cluster.s3.stats().reset();
    let usage = fs.usage(&p("/data"), UsageOptions::default()).await;
    let usage = usage.unwrap();
    // The directory that was asked about is one of them.
    assert_eq!((usage.files, usage.directories), (2_800, 722));
    let asked = cluster.s3.stats().snapshot_and_reset();
    assert_eq!(asked.total().requests, 3, "{asked:?}");
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent < 2 * 722 + 50, "{sent} questions and commands");
    // Others need not look again.
    assert_eq!(listed(&first, false).await, told_by(&cluster.bucket()));
    let asked = cluster.s3.stats().snapshot_and_reset();
    assert_eq!(asked.total().requests, 0, "{asked:?}");
    // Whoever shows all names looks in the same way.
    let (_server, fresh) = cluster.fresh_namespace().await;
    cluster.s3.stats().reset();
    assert_eq!(listed(&fresh, false).await, told_by(&cluster.bucket()));
    let asked = cluster.s3.stats().snapshot();
    assert_eq!(asked.requests(S3Operation::ListObjectsV2), 3, "{asked:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r3_what_lies_in_a_known_directory_is_looked_at_together() {
    let (cluster, fs) = TestCluster::mounted().await;
    for dir in 0..200 {
        cluster.put(&format!("t/{dir:03}/f"), "x");
    }
    assert_eq!(fs.names("/data").await, ["t"]);
    assert_eq!(fs.names("/data/t").await.len(), 200);
    cluster.s3.stats().reset();
    assert_eq!(listed(&fs, false).await, told_by(&cluster.bucket()));
    let asked = cluster.s3.stats().snapshot();
    // One of them may be asked for anew where this machine is slow.
    assert!(asked.total().requests < 50, "{asked:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p3_objects_of_a_removed_tree_go_in_several_requests_at_once() {
    let (cluster, fs) = TestCluster::mounted().await;
    for number in 0..3_500 {
        cluster.put(&format!("t/{:02}/{number}", number % 30), "x");
    }
    fs.names("/data/t").await;
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(1)));
    cluster.fault(slow.on(S3Operation::DeleteObjects));
    cluster.s3.stats().reset();
    let options = DeleteOptions {
        recursive: true,
        ..DeleteOptions::default()
    };
    let runner = TreeRunner::new(&fs, None, &|_| ());
    let removed = runner.remove(vec![p("/data/t")], &options, false).await;
    assert_eq!((removed.done, removed.failed), (1, 0), "{removed:?}");
    assert!(cluster.keys().is_empty());
    let asked = cluster.s3.stats().snapshot();
    assert_eq!(asked.requests(S3Operation::DeleteObjects), 14, "{asked:?}");
    assert!(asked.peak_in_flight > 4, "{asked:?}");
    // One look at the name, four pages of the tree, and one before each thousand removals.
    let listings = asked.requests(S3Operation::ListObjectsV2);
    assert_eq!(listings, 1 + 4 + 4, "{asked:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn u3_a_removal_names_every_key_that_it_leaves() {
    let long = format!("t/{}", "n".repeat(256));
    let below_long = format!("{long}/x");
    let odd = [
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
    // A file and the directory that hides it come on one page, or on two.
    for page in [1, 1_000] {
        let (cluster, fs) = with_pages_of(page).await;
        for key in odd {
            for key in [key, "t/a.txt", "t/a/b/c"] {
                cluster.put(key, "x");
            }
            let options = DeleteOptions {
                recursive: true,
                ..DeleteOptions::default()
            };
            let deleted = fs.delete(&p("/data/t"), options).await.unwrap();
            let named: Vec<_> = deleted.first_unusable.iter().map(|it| &it.key).collect();
            assert_eq!(cluster.keys(), [key]);
            assert_eq!(named, [key], "pages of {page}");
            cluster.bucket().delete(BUCKET, key);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn u3_a_tree_is_what_its_keys_say_whatever_they_are_and_whoever_changes_them() {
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
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let page = random.random_range(1..12);
        let (cluster, fs) = with_pages_of(page).await;
        let bucket = cluster.bucket();
        for round in 0..4 {
            let what = format!("seed {seed}, round {round}, pages of {page}");
            for _ in 0..40 {
                let depth = random.random_range(1..6);
                // Names that can be are drawn more often.
                let mut name = || NAMES[11 - random.random_range(0..144_usize).isqrt()];
                let parts: Vec<&str> = (0..depth).map(|_| name()).collect();
                let key = parts.join("/");
                let bytes = "x".repeat(random.random_range(0..3));
                if !key.is_empty() {
                    bucket.put(BUCKET, &key, bytes);
                }
            }
            let keys = bucket.list(BUCKET, "");
            let gone = &keys[random.random_range(0..keys.len())];
            let gone = &gone[..gone.find('/').map_or(gone.len(), |slash| slash + 1)];
            for key in bucket.list(BUCKET, gone) {
                bucket.delete(BUCKET, &key);
            }
            let wanted = told_by(&bucket);
            fs.sync_all("/data").await;
            assert_eq!(listed(&fs, true).await, wanted, "{what}: looked at again");
            let (_server, fresh) = cluster.fresh_namespace().await;
            match round % 2 {
                0 => assert_eq!(listed(&fresh, false).await, wanted, "{what}: listed"),
                _ => {
                    let usage = fresh.usage(&p("/data"), UsageOptions::default()).await;
                    let files = wanted.values().flatten().count() as u64;
                    assert_eq!(usage.unwrap().files, files, "{what}: counted");
                    assert_eq!(listed(&fresh, true).await, wanted, "{what}: loaded");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l4_a_listing_that_waits_for_its_reader_answers_for_its_names_and_holds_up_no_others() {
    let (cluster, fs) = with_pages_of(10).await;
    for file in 0..400 {
        cluster.put(&format!("{file:03}"), "x");
    }
    let looks = || {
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
        assert!(fs.exists(entry.path.as_str()).await);
    }
    assert_eq!(looks(), 0);
    // Who had waited for the turn in vain would list the directory beside it.
    for file in 380..400 {
        assert!(fs.exists(&format!("/data/{file}")).await);
    }
    let lists = cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::ListObjectsV2);
    assert!(lists - looks() < 16, "{lists}");
}
