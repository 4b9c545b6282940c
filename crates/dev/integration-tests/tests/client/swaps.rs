//! A directory move that queues behind the move that frees its destination.

use std::time::Duration;

use arustio_client::{
    Client, ErrorKind, FileSystem as _, HeldDecision, ObjectsMove, RecoveryControl as _,
    RenameOptions, Result,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{TestCluster, p};

use crate::client::clients::{FileSystemExt as _, assert_fails};
use crate::client::large_moves::{PART_BYTES, assert_large, on_parts, put_large};
use crate::client::quick_clusters::{batched_files, mounted_for_moves};

/// Returns the numbers of files in a directory that is moved by one command, and in one that needs
/// batches.
fn sizes() -> [usize; 2] {
    [3, batched_files()]
}

async fn rename(fs: &Client, from: &str, to: &str, objects: ObjectsMove) -> Result<()> {
    let from = p(&format!("/data/{from}"));
    let to = p(&format!("/data/{to}"));
    let options = RenameOptions::new().objects(objects);
    fs.rename_with(&from, &to, options).await.map(drop)
}

/// Writes `count` objects under `dir`, whose contents are `version`.
fn put_version(cluster: &TestCluster, dir: &str, version: &str, count: usize) {
    for number in 0..count {
        cluster.put(&format!("{dir}/{number:03}"), version.to_owned());
    }
}

/// Asserts that the bucket has `count` objects in each directory, with the given contents, and no
/// others.
fn assert_bucket(cluster: &TestCluster, count: usize, versions: &[(&str, &str)]) {
    assert_eq!(cluster.keys().len(), count * versions.len());
    for (dir, version) in versions {
        for number in 0..count {
            let key = format!("{dir}/{number:03}");
            assert_eq!(cluster.object(&key).unwrap(), *version, "{key}");
        }
    }
}

/// Returns a cluster in which `current` and `new` have been swapped, and no object has moved.
async fn swapped_cluster(count: usize) -> (TestCluster, Client) {
    let (cluster, fs) = mounted_for_moves().await;
    put_version(&cluster, "current", "one", count);
    put_version(&cluster, "new", "two", count);
    for (from, to) in [("current", "old"), ("new", "current")] {
        rename(&fs, from, to, ObjectsMove::ByServer).await.unwrap();
    }
    assert_bucket(&cluster, count, &[("current", "one"), ("new", "two")]);
    (cluster, fs)
}

#[tokio::test]
async fn a_swap_is_readable_before_any_object_has_moved() {
    for count in sizes() {
        let (cluster, fs) = swapped_cluster(count).await;
        fs.sync_all("/data").await;
        assert_eq!(fs.names("/data").await, ["current", "old"]);
        assert_eq!(fs.read_to_string("/data/old/001").await.unwrap(), "one");
        assert_eq!(fs.read_to_string("/data/current/001").await.unwrap(), "two");
        let pending = fs.pending_ops().await;
        assert!(
            pending
                .iter()
                .any(|item| item.description.contains("queued"))
        );
        let report = fs.settle_pending().await.unwrap();
        assert!(report.failed.is_empty(), "{report:?}");
        assert_bucket(&cluster, count, &[("old", "one"), ("current", "two")]);
    }
}

#[tokio::test]
async fn the_next_version_can_be_written_while_a_move_is_queued() {
    for count in sizes() {
        let (cluster, fs) = swapped_cluster(count).await;
        fs.write_new("/data/new/001", "three").await.unwrap();
        for (key, contents) in [
            ("old/001", "one"),
            ("current/001", "two"),
            ("new/001", "three"),
        ] {
            assert_eq!(cluster.object(key).unwrap(), contents);
        }
        assert_eq!(cluster.object("old/002"), None);
        fs.rm("/data/new/001").await.unwrap();
        fs.settle_pending().await.unwrap();
        assert_bucket(&cluster, count, &[("old", "one"), ("current", "two")]);
    }
}

#[tokio::test]
async fn three_swaps_in_a_row_keep_every_version() {
    for count in sizes() {
        let (cluster, fs) = mounted_for_moves().await;
        put_version(&cluster, "current", "0", count);
        for version in ["1", "2", "3"] {
            put_version(&cluster, &format!("new-{version}"), version, count);
        }
        for version in 1..=3 {
            let old = format!("old-{}", version - 1);
            let new = format!("new-{version}");
            for (from, to) in [("current", &*old), (&new, "current")] {
                rename(&fs, from, to, ObjectsMove::ByClient).await.unwrap();
            }
            let current = fs.read_to_string("/data/current/000").await.unwrap();
            assert_eq!(current, version.to_string());
        }
        fs.wait_until_no_pending_ops().await;
        let versions = [
            ("old-0", "0"),
            ("old-1", "1"),
            ("old-2", "2"),
            ("current", "3"),
        ];
        assert_bucket(&cluster, count, &versions);
    }
}

#[tokio::test]
async fn three_swaps_of_large_files_with_slow_copies_leave_no_upload() {
    let (cluster, fs) = TestCluster::mounted().await;
    let size = |version: u64| (2 + version) * PART_BYTES;
    for (version, dir) in (0..).zip(["current", "new-1", "new-2", "new-3"]) {
        put_large(&cluster, &format!("{dir}/f"), size(version));
    }
    cluster.fault(on_parts(FaultAction::Delay(Duration::from_millis(100))));
    for version in 1..=3 {
        let old = format!("old-{}", version - 1);
        let new = format!("new-{version}");
        for (from, to) in [("current", &*old), (&new, "current")] {
            rename(&fs, from, to, ObjectsMove::ByClient).await.unwrap();
        }
    }
    fs.wait_until_no_pending_ops().await;
    assert_eq!(cluster.keys().len(), 4);
    for (version, dir) in (0..).zip(["old-0", "old-1", "old-2", "current"]) {
        assert_large(&cluster, &format!("{dir}/f"), size(version));
    }
}

#[tokio::test]
async fn a_queued_move_outlasts_the_timeout_for_pending_operations() {
    let (cluster, fs) = TestCluster::mounted().await;
    put_version(&cluster, "current", "one", 3);
    put_version(&cluster, "new", "two", 3);
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(2)));
    cluster.fault(slow.on(S3Operation::CopyObject).key_prefix("old/"));
    rename(&fs, "current", "old", ObjectsMove::ByClient)
        .await
        .unwrap();
    let impatient = cluster.client_with(|config| config.pending_wait = Duration::from_millis(100));
    let impatient = impatient.await;
    rename(&impatient, "new", "current", ObjectsMove::ByClient)
        .await
        .unwrap();
    impatient.close().await.unwrap();
    assert_bucket(&cluster, 3, &[("old", "one"), ("current", "two")]);
}

#[tokio::test]
async fn both_moves_stay_readable_if_the_store_rejects_the_first() {
    for denied in [S3Operation::CopyObject, S3Operation::DeleteObjects] {
        let (cluster, fs) = swapped_cluster(3).await;
        for operation in [denied, S3Operation::DeleteObject] {
            cluster.fault(FaultRule::new(FaultAction::Deny).on(operation));
        }
        let report = fs.undo_pending(&p("/data")).await.unwrap();
        assert_eq!((report.failed.len(), &*report.restored), (4, &[][..]));
        assert!(
            format!("{report:?}").contains("has since been moved"),
            "{report:?}"
        );
        let third = rename(&fs, "current", "older", ObjectsMove::ByClient).await;
        assert_fails(third, ErrorKind::PermissionDenied);
        assert_eq!(fs.read_to_string("/data/old/001").await.unwrap(), "one");
        assert_eq!(fs.read_to_string("/data/current/001").await.unwrap(), "two");
        cluster.s3.faults().clear();
        fs.settle_pending().await.unwrap();
        assert_bucket(&cluster, 3, &[("old", "one"), ("current", "two")]);
    }
}

#[tokio::test]
async fn a_failing_move_and_the_move_behind_it_can_be_discarded() {
    for count in sizes() {
        let (cluster, fs) = swapped_cluster(count).await;
        cluster.put("old/001", "foreign");
        assert_ne!(fs.settle_pending().await.unwrap().failed, [""; 0]);
        let objects = cluster.keys();
        let too_narrow = fs.decide_held(&p("/data/old"), HeldDecision::Discard).await;
        assert_fails(too_narrow, ErrorKind::InvalidArgument);
        let discarded = fs.decide_held(&p("/data"), HeldDecision::Discard).await;
        assert_eq!(discarded.unwrap().failed, [""; 0]);
        assert_eq!(fs.pending_ops().await, []);
        assert_eq!(cluster.keys(), objects);
        for (key, text) in [
            ("old/001", "foreign"),
            ("current/001", "one"),
            ("new/001", "two"),
        ] {
            assert_eq!(
                fs.read_to_string(format!("/data/{key}")).await.unwrap(),
                text
            );
        }
        fs.overwrite("/data/current/001", "three").await.unwrap();
    }
}
