//! The store requests of a batch delete, and the versions that it spares.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_client::object_store::ArustioStore;
use arustio_client::types::meta::Command;
use arustio_client::{Client, DeleteOutcome, DeleteTarget, FileSystem as _};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use futures::future::{AbortHandle, Abortable};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectStore as _;

use crate::client::clients::{FileSystemExt as _, PROFILES, client_with_hook};
use crate::client::freshness::set_interval;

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

/// Returns a number of keys that a batch checks with a listing, which takes at least 20.
fn one_page() -> usize {
    test_size(21, 30)
}

fn targets(keys: &[String]) -> Vec<DeleteTarget> {
    let target = |key| DeleteTarget::file(p(&format!("/data/{key}")));
    keys.iter().map(target).collect()
}

async fn delete_all(fs: &Client, keys: &[String]) {
    for outcome in fs.delete_files(targets(keys), Some(&p("/data"))).await {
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
async fn neighboring_keys_take_a_few_requests_whatever_the_namespace_knows() {
    let many = test_size(24, 200);
    for profile in PROFILES {
        let (cluster, fs) = mounted(profile).await;
        for (origin, count, dirs, expected) in [
            test_size(
                ("listed", 260, 1, [2, 0, 2]),
                ("listed", 1000, 1, [2, 0, 4]),
            ),
            ("listed", many, many / 2, [2, 0, 1]),
            ("replaced", one_page(), 3, [2, 0, 1]),
            ("written", one_page(), 3, [2, 0, 1]),
            // The last listing checks for keys before the first one.
            ("unknown", many, 1, [3, 0, 1]),
            ("unknown", many, many / 2, [3, 0, 1]),
            ("listed", 5, 2, [1, 10, 1]),
            ("written", 5, 2, [1, 10, 1]),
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

/// Returns a cluster whose metadata does not expire during a test.
async fn mounted(profile: Profile) -> (TestCluster, Client) {
    let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
    set_interval(&fs, Duration::from_secs(3_600)).await;
    (cluster, fs)
}

#[tokio::test]
async fn scattered_keys_take_one_listing_and_two_heads_each() {
    for (profile, is_listed) in [
        (Profile::Aws, false),
        (Profile::Minio, true),
        (Profile::Minio, false),
    ] {
        let (cluster, fs) = mounted(profile).await;
        let all = keys("t", 3000, 1);
        all.iter().for_each(|key| cluster.put(key, BYTES));
        let scattered = Vec::from_iter(all.into_iter().step_by(100));
        fs.write_new("/data/opens-the-store", "").await.unwrap();
        if is_listed {
            fs.sync_all("/data").await;
        }
        requests(&cluster);
        delete_all(&fs, &scattered).await;
        assert_eq!(requests(&cluster), [1, 2 * 30, 1], "{profile:?}");
        assert_eq!(cluster.keys().len(), 2971);
    }
}

#[tokio::test]
async fn a_run_of_single_deletes_lists_only_for_the_last_key_of_a_directory() {
    for profile in PROFILES {
        let (cluster, fs) = mounted(profile).await;
        let keys = keys("t", 20, 2);
        keys.iter().for_each(|key| cluster.put(key, BYTES));
        fs.write_new("/data/opens-the-store", "").await.unwrap();
        fs.sync_all("/data").await;
        requests(&cluster);
        for key in keys.chunks(1) {
            delete_all(&fs, key).await;
        }
        assert_eq!(requests(&cluster), [2, 40, 20], "{profile:?}");
        assert_eq!(fs.names("/data").await, ["opens-the-store"]);
    }
}

#[tokio::test]
async fn an_outdated_entry_does_not_keep_its_object_from_being_deleted() {
    for profile in PROFILES {
        let (cluster, fs) = mounted(profile).await;
        for count in [1, 5] {
            for bytes in [BYTES, "new"] {
                let keys = keys("t", count, 1);
                for key in &keys {
                    fs.write_new(&format!("/data/{key}"), BYTES).await.unwrap();
                    cluster.put(key, bytes);
                }
                for outcome in fs.delete_files(targets(&keys), None).await {
                    assert_eq!(outcome.unwrap(), DeleteOutcome::Deleted);
                }
                assert!(cluster.keys().is_empty(), "{profile:?}");
                assert!(fs.metadata(&format!("/data/{}", keys[0])).await.is_err());
            }
        }
    }
}

#[tokio::test]
async fn a_delete_without_a_listing_spares_an_object_that_is_written_during_the_call() {
    for profile in PROFILES {
        let (cluster, fs) = mounted(profile).await;
        for (top, count, is_known) in [("a", 1, true), ("b", 5, true), ("c", 5, false)] {
            let keys = keys(top, count, 1);
            for key in &keys {
                if is_known {
                    fs.write_new(&format!("/data/{key}"), BYTES).await.unwrap();
                } else {
                    cluster.put(key, BYTES);
                }
            }
            let bucket = cluster.bucket();
            let first = keys[0].clone();
            let has_written = AtomicBool::new(false);
            let hook = move |command: &Command| {
                if matches!(command, Command::Delete(_)) && !has_written.swap(true, Relaxed) {
                    std::thread::sleep(LISTING_PRECISION);
                    bucket.put(BUCKET, &first, "new");
                }
            };
            let deleter = client_with_hook(&cluster, hook).await;
            for outcome in deleter.delete_files(targets(&keys), None).await {
                assert_eq!(outcome.unwrap(), DeleteOutcome::Deleted);
            }
            assert_eq!(cluster.keys(), keys[..1], "{profile:?}, {top}");
            assert!(cluster.bucket().delete(BUCKET, &keys[0]));
        }
    }
}

#[tokio::test]
async fn a_batch_spares_the_objects_that_are_written_after_it_has_checked_them() {
    for profile in PROFILES {
        let (cluster, fs) = mounted(profile).await;
        for count in [1, 5, one_page()] {
            for (top, bytes) in [("rewritten", BYTES), ("replaced", "new")] {
                let keys = keys(&format!("{top}{count}"), count, 1);
                // Only the first key is written again.
                let (written, external) = keys.split_at(test_size(1, count));
                external.iter().for_each(|key| cluster.put(key, BYTES));
                for key in written {
                    fs.write_new(&format!("/data/{key}"), BYTES).await.unwrap();
                }
                let bucket = cluster.bucket();
                let first = keys[0].clone();
                let hook = move |command: &Command| {
                    if matches!(command, Command::Delete(_)) {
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
async fn a_batch_deletes_the_objects_that_were_rewritten_before_it() {
    let (cluster, fs) = mounted(Profile::Aws).await;
    for count in [1, one_page()] {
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
async fn the_object_store_deletes_in_batches() {
    let (cluster, fs) = mounted(Profile::Aws).await;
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

#[tokio::test]
async fn a_canceled_delete_spares_a_rewrite_that_the_precondition_would_not_detect() {
    let (cluster, observer) = mounted(Profile::Aws).await;
    observer.write_new("/data/key", BYTES).await.unwrap();
    let (abort, registration) = AbortHandle::new_pair();
    let bucket = cluster.bucket();
    let dropped = Arc::new(OnceLock::new());
    let is_dropped = Arc::clone(&dropped);
    // The hook runs on a thread of the client.
    let hook = move |command: &Command| {
        if matches!(command, Command::Delete(_)) {
            abort.abort();
            is_dropped.wait();
            bucket.put(BUCKET, "key", BYTES);
        }
    };
    let fs = client_with_hook(&cluster, hook).await;
    let target = DeleteTarget::file(p("/data/key"));
    let delete = fs.delete_files(vec![target], None);
    Abortable::new(delete, registration).await.unwrap_err();
    dropped.set(()).unwrap();
    fs.close().await.unwrap();
    assert_eq!(observer.pending_ops().await, []);
    assert_eq!(cluster.keys(), ["key"]);
}

#[tokio::test]
async fn a_retried_delete_checks_the_version_again() {
    let (cluster, fs) = mounted(Profile::Aws).await;
    fs.write_new("/data/opens-the-store", "").await.unwrap();
    for (count, operation) in [
        (1, S3Operation::DeleteObject),
        (5, S3Operation::DeleteObjects),
    ] {
        let keys = keys("t", count, 1);
        keys.iter().for_each(|key| cluster.put(key, BYTES));
        cluster.fault(FaultRule::new(FaultAction::SlowDown).on(operation).times(1));
        requests(&cluster);
        for outcome in fs.delete_files(targets(&keys), None).await {
            assert_eq!(outcome.unwrap(), DeleteOutcome::Deleted);
        }
        assert_eq!(requests(&cluster), [0, 3 * count as u64, 2]);
    }
}
