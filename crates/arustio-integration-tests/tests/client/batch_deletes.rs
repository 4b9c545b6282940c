//! P9: the store requests of a batch delete, and the versions that it spares.

use std::time::Duration;

use arustio_client::object_store::ArustioStore;
use arustio_client::types::meta::Command;
use arustio_client::{Client, DeleteOutcome, DeleteTarget, FileSystem as _};
use arustio_testkit::s3::S3Operation;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectStore as _;

use crate::client::clients::{FileSystemExt as _, PROFILES, client_with_hook};

const BYTES: &str = "the same bytes";
/// The time after which a listing of the test store shows another modification time.
const LISTING_PRECISION: Duration = Duration::from_millis(2);

/// Returns `count` keys under `top`, spread over `dirs` directories.
fn keys(top: &str, count: usize, dirs: usize) -> Vec<String> {
    let key = |number| format!("{top}/{:03}/{number:04}", number % dirs);
    let mut keys = Vec::from_iter((0..count).map(key));
    keys.sort_unstable();
    keys
}

async fn delete_all(fs: &Client, keys: &[String]) {
    let target = |key| DeleteTarget::file(p(&format!("/data/{key}")));
    let targets = keys.iter().map(target).collect();
    for outcome in fs.delete_files(targets, Some(&p("/data"))).await {
        assert_eq!(outcome.unwrap(), DeleteOutcome::Deleted);
    }
}

/// Returns the number of listings, `HEAD`s and other store requests since the last call.
fn requests(cluster: &TestCluster) -> [u64; 3] {
    let stats = cluster.s3.stats().snapshot_and_reset();
    let lists = stats.requests(S3Operation::ListObjectsV2);
    let heads = stats.requests(S3Operation::HeadObject);
    [lists, heads, stats.total().requests - lists - heads]
}

#[tokio::test]
async fn p9_neighboring_keys_take_a_few_requests_whatever_the_namespace_knows() {
    for profile in PROFILES {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        for (origin, count, dirs, expected) in [
            ("listed", 1000, 1, [2, 0, 4]),
            ("listed", 200, 100, [2, 0, 1]),
            ("replaced", 30, 3, [2, 0, 1]),
            ("written", 30, 3, [2, 0, 1]),
            // The last listing checks for keys before the first one.
            ("unknown", 200, 1, [3, 0, 1]),
            ("unknown", 200, 100, [3, 0, 1]),
            ("listed", 5, 2, [1, 5, 1]),
            ("written", 5, 2, [1, 5, 1]),
        ] {
            let keys = keys("t", count, dirs);
            for key in &keys {
                if origin == "written" {
                    fs.write_new(&format!("/data/{key}"), BYTES).await.unwrap();
                } else {
                    cluster.put(key, BYTES);
                }
            }
            if matches!(origin, "listed" | "replaced") {
                fs.sync_all("/data").await;
            }
            if origin == "replaced" {
                keys.iter().for_each(|key| cluster.put(key, "new"));
            }
            requests(&cluster);
            delete_all(&fs, &keys).await;
            let case = format!("{profile:?}, {count} {origin} keys in {dirs} directories");
            assert_eq!(requests(&cluster), expected, "{case}");
            assert!(cluster.keys().is_empty(), "{case}");
            assert!(fs.names("/data").await.is_empty(), "{case}");
        }
        assert_eq!(fs.pending_ops().await, []);
    }
}

#[tokio::test]
async fn p9_scattered_keys_take_one_listing_and_two_heads_each() {
    let (cluster, fs) = TestCluster::mounted().await;
    let all = keys("t", 3000, 1);
    all.iter().for_each(|key| cluster.put(key, BYTES));
    let scattered = Vec::from_iter(all.into_iter().step_by(100));
    fs.write_new("/data/opens-the-store", "").await.unwrap();
    requests(&cluster);
    delete_all(&fs, &scattered).await;
    // The page covers 10 of the 30 keys.
    assert_eq!(requests(&cluster), [1, 10 + 2 * 20, 1]);
    assert_eq!(cluster.keys().len(), 2971);
}

#[tokio::test]
async fn p3_p7_a_batch_spares_the_objects_that_are_written_after_it_has_checked_them() {
    for profile in PROFILES {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        for count in [1, 5, 30] {
            for (top, bytes) in [("rewritten", BYTES), ("replaced", "new")] {
                let keys = keys(&format!("{top}{count}"), count, 1);
                for key in &keys {
                    fs.write_new(&format!("/data/{key}"), BYTES).await.unwrap();
                }
                let bucket = cluster.bucket();
                let first = keys[0].clone();
                let hook = move |command: &Command| {
                    if matches!(command, Command::Delete { .. }) {
                        std::thread::sleep(LISTING_PRECISION);
                        bucket.put(BUCKET, &first, bytes);
                    }
                };
                delete_all(&client_with_hook(&cluster, hook).await, &keys).await;
                assert_eq!(cluster.keys(), keys[..1], "{profile:?}");
                assert!(cluster.bucket().delete(BUCKET, &keys[0]));
            }
        }
    }
}

#[tokio::test]
async fn p7_a_batch_deletes_the_objects_that_were_rewritten_before_it() {
    let (cluster, fs) = TestCluster::mounted().await;
    for count in [1, 30] {
        let keys = keys("t", count, 1);
        for key in &keys {
            fs.write_new(&format!("/data/{key}"), BYTES).await.unwrap();
            cluster.put(key, BYTES);
        }
        delete_all(&fs, &keys).await;
        assert!(cluster.keys().is_empty());
    }
}

#[tokio::test]
async fn p9_the_object_store_deletes_in_batches() {
    let (cluster, fs) = TestCluster::mounted().await;
    let keys = keys("t", 50, 5);
    keys.iter().for_each(|key| cluster.put(key, BYTES));
    fs.write_new("/data/stays", "").await.unwrap();
    let store = ArustioStore::new(fs, "/data").unwrap();
    let paths = Vec::from_iter(keys.iter().map(|key| key.as_str().into()));
    requests(&cluster);
    let locations = futures::stream::iter(paths.clone()).map(Ok).boxed();
    let deleted: Vec<_> = store.delete_stream(locations).try_collect().await.unwrap();
    assert_eq!(deleted, paths);
    assert_eq!(requests(&cluster), [2, 0, 1]);
    assert_eq!(cluster.keys(), ["stays"]);
}
