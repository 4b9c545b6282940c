//! U4: what `undo_pending` restores and reports after the store has rejected a change.

use arustio_client::types::meta::command::AttributeChange;
use arustio_client::{
    Client, ErrorKind, FileSystem as _, ObjectsMove, RecoveryControl as _, RenameOptions,
    StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};

use crate::clients::{FileSystemExt as _, assert_fails};

/// Renames `from` to `to`, and leaves the move of the objects pending.
async fn rename_in_background(fs: &Client, from: &str, to: &str) {
    let options = RenameOptions::new().objects(ObjectsMove::ByServer);
    fs.rename_with(&p(from), &p(to), options).await.unwrap();
}

fn deny(operation: S3Operation) -> FaultRule {
    FaultRule::new(FaultAction::Deny).on(operation)
}

#[tokio::test]
async fn u4_restored_directories_keep_their_mode_and_owner() {
    for is_acknowledged in [false, true] {
        let (cluster, fs) = TestCluster::mounted().await;
        fs.create_dir_all("/data/d/empty").await.unwrap();
        fs.write_new("/data/d/s/f", "secret").await.unwrap();
        let dirs = [("d", 0o700), ("d/empty", 0o710), ("d/s", 0o750)];
        for (dir, mode) in dirs {
            let change = AttributeChange {
                mode: Some(mode),
                owner: Some("ann".to_owned()),
                ..AttributeChange::default()
            };
            let path = p(&format!("/data/{dir}"));
            fs.set_attributes(&path, change).await.unwrap();
        }
        for operation in [S3Operation::CopyObject, S3Operation::PutObject] {
            cluster.fault(deny(operation));
        }
        if is_acknowledged {
            rename_in_background(&fs, "/data/d", "/data/e").await;
            let report = fs.undo_pending(&p("/data/e")).await.unwrap();
            assert!(report.failed.is_empty(), "{report:?}");
        } else {
            let renamed = fs.mv("/data/d", "/data/e").await;
            assert_fails(renamed, ErrorKind::PermissionDenied);
        }
        for (dir, mode) in dirs {
            let path = p(&format!("/data/{dir}"));
            let status = fs.stat(&path, StatOptions::default()).await.unwrap();
            assert_eq!((status.mode, &*status.owner), (mode, "ann"), "{dir}");
        }
    }
}

#[tokio::test]
async fn u4_a_file_whose_source_is_gone_is_reported_as_lost_and_not_as_restored() {
    for can_check_destination in [false, true] {
        let (cluster, fs) = TestCluster::mounted().await;
        fs.write_new("/data/a", "moving").await.unwrap();
        rename_in_background(&fs, "/data/a", "/data/b").await;
        cluster.bucket().delete(BUCKET, "a");
        cluster.put("b", "foreign");
        if !can_check_destination {
            cluster.fault(deny(S3Operation::HeadObject).key_prefix("b"));
        }
        let report = fs.undo_pending(&p("/data/b")).await.unwrap();
        assert_eq!((report.finished, report.lost.len()), (1, 1), "{report:?}");
        cluster.s3.faults().clear();
        assert!(!fs.exists("/data/a").await.unwrap());
        assert_eq!(cluster.object("b").unwrap(), "foreign");
    }
}

#[tokio::test]
async fn u4_a_delete_whose_object_is_gone_is_not_reported_as_restored() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    rename_in_background(&fs, "/data/a", "/data/b").await;
    for operation in [S3Operation::DeleteObject, S3Operation::DeleteObjects] {
        cluster.fault(deny(operation));
    }
    assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
    cluster.bucket().delete(BUCKET, "a");
    let report = fs.undo_pending(&p("/data/a")).await.unwrap();
    assert_eq!((report.finished, report.restored), (1, vec![]));
}

#[tokio::test]
async fn u4_undo_cancels_a_marker_that_the_store_rejects() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/d/f", "bytes").await.unwrap();
    cluster.fault(deny(S3Operation::PutObject).key_prefix("d/new"));
    let error = assert_fails(
        fs.create_dir("/data/d/new").await,
        ErrorKind::PermissionDenied,
    );
    assert!(error.message().contains("--undo"), "{error}");
    assert_eq!(fs.pending_ops().await[0].subject, "/data/d/new");
    assert_eq!(fs.undo_pending(&p("/data/d")).await.unwrap().finished, 1);
    fs.rm_r("/data/d").await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
}

#[tokio::test]
async fn u4_undo_inside_an_unfinished_large_move_names_the_whole_directory() {
    let (cluster, fs) = TestCluster::mounted().await;
    (0..300).for_each(|number| cluster.put(&format!("d/{number:03}"), "moving"));
    rename_in_background(&fs, "/data/d", "/data/e").await;
    for path in ["/data/d/299", "/data/e/299"] {
        let error = assert_fails(fs.undo_pending(&p(path)).await, ErrorKind::InvalidArgument);
        assert!(error.message().contains("/data/d to /data/e"), "{error}");
    }
}

#[tokio::test]
async fn u4_a_rename_whose_source_cannot_be_deleted_reports_that_both_names_exist() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    for operation in [S3Operation::DeleteObject, S3Operation::DeleteObjects] {
        cluster.fault(deny(operation));
    }
    let renamed = fs.mv("/data/a", "/data/b").await;
    let error = assert_fails(renamed, ErrorKind::PermissionDenied);
    assert!(error.message().contains("copied to /data/b"), "{error}");
    assert_eq!(fs.names("/data").await, ["a", "b"]);
}
