//! What a failed call and `undo_pending` restore and report after the store has rejected a change.

use arustio_client::types::meta::command::AttributeChange;
use arustio_client::{
    Client, ErrorKind, FileSystem as _, Freshness, ObjectsMove, RecoveryControl as _,
    RenameOptions, StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, TestCluster, eventually, p};

use crate::client::clients::{FileSystemExt as _, assert_fails, client_with_delete_pages};
use crate::client::quick_clusters::{batched_files, mounted_for_moves};

/// Renames `from` to `to`, and leaves the move of the objects pending.
async fn rename_in_background(fs: &Client, from: &str, to: &str) {
    let options = RenameOptions::new().objects(ObjectsMove::ByServer);
    fs.rename_with(&p(from), &p(to), options).await.unwrap();
}

fn deny(operation: S3Operation) -> FaultRule {
    FaultRule::new(FaultAction::Deny).on(operation)
}

fn deny_deletes(cluster: &TestCluster) {
    for operation in [S3Operation::DeleteObject, S3Operation::DeleteObjects] {
        cluster.fault(deny(operation));
    }
}

/// Sets the mode of each path under `/data`, and sets its owner and group to `user`.
async fn set_permissions(fs: &Client, user: &str, modes: &[(&str, u32)]) {
    for (name, mode) in modes {
        let change = AttributeChange {
            mode: Some(*mode),
            owner: Some(user.to_owned()),
            group: Some(user.to_owned()),
            ..AttributeChange::default()
        };
        let path = p(&format!("/data/{name}"));
        fs.set_attributes(&path, change).await.unwrap();
    }
}

/// Asserts that each path under `/data` has its mode, and that its owner and group are `ann`.
async fn assert_owned_by_ann(fs: &Client, modes: &[(&str, u32)]) {
    for (name, mode) in modes {
        let path = p(&format!("/data/{name}"));
        let status = fs.stat(&path, StatOptions::default()).await.unwrap();
        let found = (status.mode, &*status.owner, &*status.group);
        assert_eq!(found, (*mode, "ann", "ann"), "{name}");
    }
}

/// The modes of a tree before a change.
const TREE: [(&str, u32); 4] = [
    ("d", 0o751),
    ("d/empty", 0o710),
    ("d/s", 0o750),
    ("d/s/f", 0o640),
];

/// The modes of [`TREE`] after it has returned as private.
const PRIVATE_TREE: [(&str, u32); 4] = [
    ("d", 0o700),
    ("d/empty", 0o700),
    ("d/s", 0o700),
    ("d/s/f", 0o600),
];

/// Returns a cluster that has [`TREE`], and `extra_files` further files in `d/s`.
async fn cluster_with_tree(extra_files: usize) -> (TestCluster, Client) {
    let (cluster, fs) = mounted_for_moves().await;
    fs.create_dir_all("/data/d/empty").await.unwrap();
    fs.write_new("/data/d/s/f", "secret").await.unwrap();
    (0..extra_files).for_each(|number| cluster.put(&format!("d/s/{number:04}"), "extra"));
    set_permissions(&fs, "ann", &TREE).await;
    (cluster, fs)
}

#[tokio::test]
async fn an_entry_keeps_its_permissions_if_its_delete_is_rejected() {
    let (cluster, fs) = cluster_with_tree(0).await;
    deny_deletes(&cluster);
    assert_fails(fs.rm("/data/d/s/f").await, ErrorKind::PermissionDenied);
    assert_fails(fs.rm("/data/d/empty").await, ErrorKind::PermissionDenied);
    assert_owned_by_ann(&fs, &TREE).await;
    cluster.s3.faults().clear();
    fs.rm("/data/d/s/f").await.unwrap();
    fs.rm("/data/d/empty").await.unwrap();
    assert_eq!(cluster.keys(), ["d/"]);
}

#[tokio::test]
async fn a_tree_keeps_its_permissions_if_its_delete_is_rejected() {
    // The larger tree is deleted in two batches of up to four pages.
    let page = test_size(20, 1000);
    for extra_files in [0, 4 * page + 50] {
        let (cluster, _) = cluster_with_tree(extra_files).await;
        let fs = client_with_delete_pages(&cluster, page).await;
        deny_deletes(&cluster);
        assert_fails(fs.rm_r("/data/d").await, ErrorKind::PermissionDenied);
        assert_owned_by_ann(&fs, &TREE).await;
        assert_eq!(fs.pending_ops().await, []);
        cluster.s3.faults().clear();
        fs.rm_r("/data/d").await.unwrap();
        assert_eq!(cluster.keys(), [""; 0]);
    }
}

#[tokio::test]
async fn undo_restores_sources_that_cannot_be_deleted_as_private() {
    // The larger directory is moved in several batches.
    for extra_files in [0, batched_files()] {
        let (cluster, fs) = cluster_with_tree(extra_files).await;
        deny_deletes(&cluster);
        rename_in_background(&fs, "/data/d", "/data/e").await;
        assert!(!fs.settle_pending().await.unwrap().failed.is_empty());
        set_permissions(&fs, "bob", &[("e", 0o777), ("e/s/f", 0o666)]).await;
        let report = fs.undo_pending(&p("/data/d")).await.unwrap();
        assert!(report.failed.is_empty(), "{report:?}");
        assert_owned_by_ann(&fs, &PRIVATE_TREE).await;
    }
}

#[tokio::test]
async fn a_file_that_leaves_a_large_move_returns_with_its_directories() {
    for is_deleted in [false, true] {
        let (cluster, fs) = cluster_with_tree(batched_files()).await;
        fs.create_dir_all("/data/public/s").await.unwrap();
        rename_in_background(&fs, "/data/d", "/data/e").await;
        deny_deletes(&cluster);
        cluster.fault(deny(S3Operation::CopyObject));
        let result = match is_deleted {
            true => fs.rm("/data/e/s/f").await.map(drop),
            false => fs.mv("/data/e/s/f", "/data/public/s/f").await,
        };
        assert_fails(result, ErrorKind::PermissionDenied);
        assert_owned_by_ann(&fs, &[("d", 0o751), ("d/s", 0o750), ("d/s/f", 0o640)]).await;
    }
}

#[tokio::test]
async fn undo_restores_a_destination_that_was_not_replaced_as_private() {
    for cause in ["copy denied", "source deleted", "destination changed"] {
        let (cluster, fs) = cluster_with_tree(0).await;
        fs.write_new("/data/new", "public").await.unwrap();
        let options = RenameOptions::new().objects(ObjectsMove::ByServer);
        let from = p("/data/new");
        let to = p("/data/d/s/f");
        let renamed = fs.rename_with(&from, &to, options.replace(true));
        renamed.await.unwrap();
        match cause {
            "copy denied" => _ = cluster.fault(deny(S3Operation::CopyObject)),
            "source deleted" => _ = cluster.bucket().delete(BUCKET, "new"),
            _ => cluster.put("d/s/f", "another secret"),
        }
        fs.undo_pending(&to).await.unwrap();
        assert_owned_by_ann(&fs, &[("d/s", 0o750), ("d/s/f", 0o600)]).await;
        let size = fs.stat(&to, StatOptions::default()).await.unwrap().size;
        assert_eq!(size, cluster.object("d/s/f").unwrap().len() as u64);
    }
}

#[tokio::test]
async fn a_failed_call_syncs_its_own_paths_although_another_call_fails_first() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| config.store_timeout = HANG_TIMEOUT)
        .await;
    for key in ["a/denied", "a/slow", "other"] {
        cluster.put(key, "bytes");
    }
    for target in ["b/denied", "moved"] {
        cluster.fault(deny(S3Operation::CopyObject).key_prefix(target));
    }
    let busy = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject);
    let busy = cluster.fault(busy.key_prefix("b/slow"));
    let cached_status = async |path: &str| {
        fs.stat(&p(path), StatOptions::new().freshness(Freshness::StaleOk))
            .await
    };
    let other_call = async {
        cluster.wait_for_fault(busy).await;
        eventually(|| cached_status("/data/a/denied")).await;
        assert_fails(
            fs.mv("/data/other", "/data/moved").await,
            ErrorKind::PermissionDenied,
        );
        cluster.put("b/denied", "external");
        cluster.s3.faults().clear();
    };
    let (moved, ()) = tokio::join!(fs.mv("/data/a", "/data/b"), other_call);
    assert_fails(moved, ErrorKind::PermissionDenied);
    cluster.fault(FaultRule::new(FaultAction::Deny));
    assert_eq!(cached_status("/data/b/denied").await.unwrap().size, 8);
}

#[tokio::test]
async fn a_failed_rename_restores_the_file_that_it_would_have_replaced() {
    let (cluster, fs) = cluster_with_tree(0).await;
    fs.write_new("/data/new", "public").await.unwrap();
    set_permissions(&fs, "ann", &[("new", 0o664)]).await;
    cluster.fault(deny(S3Operation::CopyObject));
    let options = RenameOptions::new().replace(true);
    let renamed = fs
        .rename_with(&p("/data/new"), &p("/data/d/s/f"), options)
        .await;
    assert_fails(renamed, ErrorKind::PermissionDenied);
    assert_owned_by_ann(&fs, &[("new", 0o664), ("d/s/f", 0o640)]).await;
}

#[tokio::test]
async fn undo_restores_a_file_as_private_into_a_directory_that_was_created_again() {
    for denied in [S3Operation::CopyObject, S3Operation::DeleteObjects] {
        let (cluster, fs) = cluster_with_tree(0).await;
        set_permissions(&fs, "ann", &[("d/s/f", 0o6640)]).await;
        cluster.fault(deny(denied));
        cluster.fault(deny(S3Operation::DeleteObject));
        rename_in_background(&fs, "/data/d/s", "/data/t").await;
        assert!(!fs.settle_pending().await.unwrap().failed.is_empty());
        fs.create_dir("/data/d/s").await.unwrap();
        set_permissions(&fs, "bob", &[("d/s", 0o755)]).await;
        let report = fs.undo_pending(&p("/data/d/s")).await.unwrap();
        assert_eq!(report.restored, [p("/data/d/s/f")]);
        assert_owned_by_ann(&fs, &[("d/s/f", 0o600)]).await;
    }
}

#[tokio::test]
async fn undo_does_not_keep_permissions_that_were_granted_at_the_new_path() {
    for (extra_files, denied) in [
        (0, S3Operation::CopyObject),
        (0, S3Operation::DeleteObjects),
        (batched_files(), S3Operation::CopyObject),
    ] {
        let (cluster, fs) = cluster_with_tree(extra_files).await;
        fs.create_dir("/data/vault").await.unwrap();
        set_permissions(&fs, "ann", &[("vault", 0o700)]).await;
        rename_in_background(&fs, "/data/d", "/data/vault/d").await;
        let opened = [
            ("vault/d", 0o777),
            ("vault/d/s", 0o777),
            ("vault/d/s/f", 0o666),
        ];
        set_permissions(&fs, "ann", &opened).await;
        cluster.fault(deny(denied));
        cluster.fault(deny(S3Operation::DeleteObject));
        fs.undo_pending(&p("/data")).await.unwrap();
        assert_owned_by_ann(&fs, &[("d", 0o700), ("d/s", 0o700), ("d/s/f", 0o600)]).await;
    }
}

#[tokio::test]
async fn a_source_returns_as_private_if_its_copy_has_been_deleted() {
    let (cluster, fs) = cluster_with_tree(0).await;
    cluster.fault(deny(S3Operation::DeleteObject).key_prefix("d/"));
    rename_in_background(&fs, "/data/d/s/f", "/data/g").await;
    assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
    fs.rm("/data/g").await.unwrap();
    fs.undo_pending(&p("/data/d")).await.unwrap();
    assert_owned_by_ann(&fs, &[("d/s/f", 0o600)]).await;
}

#[tokio::test]
async fn undo_completes_a_rename_whose_copy_is_already_in_the_store() {
    let (cluster, fs) = cluster_with_tree(0).await;
    rename_in_background(&fs, "/data/d/s/f", "/data/g").await;
    let lost_response = FaultRule::new(FaultAction::ApplyThenReset);
    cluster.fault(lost_response.on(S3Operation::CopyObject));
    let busy = FaultRule::new(FaultAction::SlowDown).on(S3Operation::HeadObject);
    // Only the check before the copy succeeds.
    let outage = cluster.fault(busy.key_prefix("g").skip(1));
    assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
    assert_eq!(cluster.object("g").unwrap(), "secret");
    let report = fs.undo_pending(&p("/data/g")).await.unwrap();
    assert_eq!((report.failed.len(), report.restored), (1, vec![]));
    cluster.s3.faults().remove(outage);
    let report = fs.undo_pending(&p("/data/g")).await.unwrap();
    assert_eq!((report.finished, report.restored), (1, vec![]));
    assert_owned_by_ann(&fs, &[("g", 0o640)]).await;
    assert_eq!(cluster.object("d/s/f"), None);
}

#[tokio::test]
async fn a_source_that_cannot_be_deleted_does_not_block_the_first_write_to_its_new_path() {
    let (cluster, fs) = cluster_with_tree(0).await;
    deny_deletes(&cluster);
    rename_in_background(&fs, "/data/d/s/f", "/data/g").await;
    fs.overwrite("/data/g", "new").await.unwrap();
    assert_eq!(cluster.object("g").unwrap(), "new");
    let written = fs.write_new("/data/d/s/f", "new").await;
    assert_fails(written, ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn undo_restores_an_entry_as_private_under_a_public_directory() {
    for (from, to, extra_files) in [
        ("/data/d/s/f", "/data/f", 0),
        ("/data/d/s", "/data/t", 0),
        ("/data/d/s", "/data/t", batched_files()),
        ("/data/new", "/data/d/s/f", 0),
    ] {
        let (cluster, fs) = cluster_with_tree(extra_files).await;
        fs.write_new("/data/new", "public").await.unwrap();
        let options = RenameOptions::new().objects(ObjectsMove::ByServer);
        let from = p(from);
        let to = p(to);
        let renamed = fs.rename_with(&from, &to, options.replace(true));
        renamed.await.unwrap();
        set_permissions(&fs, "ann", &[("d", 0o755)]).await;
        cluster.fault(deny(S3Operation::CopyObject));
        fs.undo_pending(&to).await.unwrap();
        assert_owned_by_ann(&fs, &[("d/s/f", 0o600)]).await;
    }
}

#[tokio::test]
async fn a_tree_returns_as_private_if_its_call_has_already_returned() {
    let (cluster, fs) = cluster_with_tree(0).await;
    let outage = [S3Operation::DeleteObject, S3Operation::DeleteObjects]
        .map(|operation| cluster.fault(FaultRule::new(FaultAction::SlowDown).on(operation)));
    fs.rm_r("/data/d/s").await.unwrap_err();
    set_permissions(&fs, "ann", &[("d", 0o755)]).await;
    deny_deletes(&cluster);
    outage
        .into_iter()
        .for_each(|rule| _ = cluster.s3.faults().remove(rule));
    fs.settle_pending().await.unwrap();
    fs.wait_until_no_pending_ops().await;
    assert_owned_by_ann(&fs, &[("d/s", 0o700), ("d/s/f", 0o600)]).await;
}

#[tokio::test]
async fn directories_that_are_too_far_above_an_entry_return_as_private() {
    let (cluster, fs) = TestCluster::mounted().await;
    let deep = vec!["d"; 65].join("/");
    cluster.put(&format!("{deep}/f"), "secret");
    set_permissions(&fs, "ann", &[("d", 0o755), ("d/d", 0o751), (&deep, 0o750)]).await;
    cluster.fault(deny(S3Operation::CopyObject));
    let renamed = fs.mv("/data/d", "/data/e").await;
    assert_fails(renamed, ErrorKind::PermissionDenied);
    assert_owned_by_ann(&fs, &[("d/d", 0o751), (&deep, 0o750)]).await;
    let status = fs.metadata("/data/d").await.unwrap();
    assert_eq!((status.mode, &*status.owner), (0o700, ""));
}

#[tokio::test]
async fn restored_directories_keep_their_owner_and_after_a_failed_call_their_mode() {
    for is_acknowledged in [false, true] {
        let (cluster, fs) = cluster_with_tree(0).await;
        for operation in [S3Operation::CopyObject, S3Operation::PutObject] {
            cluster.fault(deny(operation));
        }
        if is_acknowledged {
            rename_in_background(&fs, "/data/d", "/data/e").await;
            let report = fs.undo_pending(&p("/data/e")).await.unwrap();
            assert!(report.failed.is_empty(), "{report:?}");
            assert_owned_by_ann(&fs, &PRIVATE_TREE).await;
        } else {
            let renamed = fs.mv("/data/d", "/data/e").await;
            assert_fails(renamed, ErrorKind::PermissionDenied);
            assert_owned_by_ann(&fs, &TREE).await;
        }
    }
}

#[tokio::test]
async fn a_file_whose_source_is_gone_is_reported_as_lost_and_not_as_restored() {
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
async fn a_delete_whose_object_is_gone_is_not_reported_as_restored() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    rename_in_background(&fs, "/data/a", "/data/b").await;
    deny_deletes(&cluster);
    assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
    cluster.bucket().delete(BUCKET, "a");
    let report = fs.undo_pending(&p("/data/a")).await.unwrap();
    assert_eq!((report.finished, report.restored), (1, vec![]));
}

#[tokio::test]
async fn undo_cancels_a_marker_that_the_store_rejects() {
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
async fn undo_inside_an_unfinished_large_move_names_the_whole_directory() {
    let (cluster, fs) = mounted_for_moves().await;
    (0..batched_files()).for_each(|number| cluster.put(&format!("d/{number:03}"), "moving"));
    rename_in_background(&fs, "/data/d", "/data/e").await;
    for path in ["d", "e"].map(|dir| format!("/data/{dir}/{:03}", batched_files() - 1)) {
        let error = assert_fails(fs.undo_pending(&p(&path)).await, ErrorKind::InvalidArgument);
        assert!(error.message().contains("/data/d to /data/e"), "{error}");
    }
}

#[tokio::test]
async fn a_rename_whose_source_cannot_be_deleted_reports_that_both_names_exist() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    deny_deletes(&cluster);
    let renamed = fs.mv("/data/a", "/data/b").await;
    let error = assert_fails(renamed, ErrorKind::PermissionDenied);
    assert!(error.message().contains("copied to /data/b"), "{error}");
    assert_eq!(fs.names("/data").await, ["a", "b"]);
}
