//! The namespace matches the store's contents, both for objects that are discovered and for objects
//! that are moved.

use arustio_client::types::meta::Command;
use arustio_client::{
    ErrorKind, FileSystem as _, MountControl as _, MountRequest, ObjectsMove, PendingKind,
    RecoveryControl as _, RecoveryScanState, RenameOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p};
use arustio_types::meta::command::RenameArgs;

use crate::client::clients::{
    FileSystemExt as _, KillableClient, PROFILES, SHORT_SESSION_TTL, assert_fails,
    client_with_hook, client_with_notices,
};
use crate::client::quick_clusters::{batched_files, mounted_as, mounted_for_moves};

const NO_ENTRIES: [&str; 0] = [];

/// Returns all profiles in an exhaustive run. A quick run gets AWS and `deviating`, which represent
/// the stores that differ from it in the behavior under test.
fn profiles(deviating: &[Profile]) -> Vec<Profile> {
    test_size(
        [&[Profile::Aws][..], deviating].concat(),
        Profile::ALL.to_vec(),
    )
}

#[tokio::test]
async fn unsynced_directory_is_removed_with_all_its_objects() {
    let (cluster, fs) = TestCluster::mounted().await;
    for key in ["d/f", "d/sub/g", "d/sub/deep/h", "e/f"] {
        cluster.put(key, "bytes");
    }
    assert_eq!(fs.rm_r("/data/d").await.unwrap(), 6);
    assert_eq!(cluster.keys(), ["e/f"]);
    assert!(!fs.exists("/data/d").await.unwrap());
}

#[tokio::test]
async fn unsynced_directory_is_not_assumed_to_be_empty() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("d/f", "bytes");
    assert_fails(fs.rm("/data/d").await, ErrorKind::NotEmpty);
    assert_eq!(cluster.keys(), ["d/f"]);
}

#[tokio::test]
async fn unsynced_directory_is_moved_with_all_its_objects() {
    for profile in profiles(&[Profile::MinioKms, Profile::SeaweedFs]) {
        let (cluster, fs) = mounted_as(profile).await;
        for key in ["d/f", "d/sub/g", "d/sub/"] {
            cluster.put(key, if key.ends_with('/') { "" } else { "bytes" });
        }
        fs.mv("/data/d", "/data/e").await.unwrap();
        assert_eq!(cluster.keys(), ["e/f", "e/sub/", "e/sub/g"]);
        assert_eq!(fs.read_to_string("/data/e/sub/g").await.unwrap(), "bytes");
        assert!(!fs.exists("/data/d").await.unwrap());
        cluster.put("x/f", "bytes");
        assert_fails(fs.mv("/data/e", "/data/x").await, ErrorKind::AlreadyExists);
    }
}

#[tokio::test]
async fn fresh_namespace_over_the_same_bucket_shows_the_same_files() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "one").await.unwrap();
    fs.write_new("/data/d/größe ü.txt", "two").await.unwrap();
    fs.write_new("/data/d/deep/g", "three").await.unwrap();
    fs.create_dir_all("/data/empty/inside").await.unwrap();
    fs.overwrite("/data/f", "replaced").await.unwrap();
    fs.mv("/data/d/deep", "/data/moved").await.unwrap();
    fs.mv("/data/empty", "/data/hollow").await.unwrap();
    fs.rm_r("/data/moved/g").await.unwrap();
    fs.wait_until_no_pending_ops().await;
    let (_server, fresh) = cluster.fresh_namespace().await;
    let tree = fs.tree("/data").await;
    assert_eq!(tree["hollow/inside"], None);
    assert_eq!(tree["f"].as_deref(), Some("replaced"));
    assert_eq!(fresh.tree("/data").await, tree);
}

#[tokio::test]
async fn directory_without_a_marker_disappears_with_its_last_object() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("d/sub/f", "bytes");
    cluster.put("d/g", "bytes");
    fs.create_dir_all("/data/marked").await.unwrap();
    fs.write_new("/data/marked/f", "bytes").await.unwrap();
    assert_eq!(fs.names("/data/d/sub").await, ["f"]);
    for key in ["d/sub/f", "marked/f"] {
        assert!(cluster.bucket().delete(BUCKET, key));
    }
    fs.sync_all("/data").await;
    assert_eq!(fs.names("/data/d").await, ["g"]);
    assert_eq!(fs.names("/data/marked").await, NO_ENTRIES);
    assert!(cluster.bucket().delete(BUCKET, "d/g"));
    fs.sync_all("/data").await;
    assert_eq!(fs.names("/data").await, ["marked"]);
}

/// Renames `/data/a` to `/data/b` with a client that calls `hook` after each applied command.
async fn rename_with_hook(
    cluster: &TestCluster,
    options: RenameOptions,
    hook: impl Fn(&Command) + Send + Sync + 'static,
) -> arustio_client::Result<()> {
    let fs = client_with_hook(cluster, hook).await;
    let moved = fs.rename_with(&p("/data/a"), &p("/data/b"), options).await;
    moved.map(drop)
}

#[tokio::test]
async fn foreign_object_at_the_destination_undoes_the_move_without_data_loss() {
    for profile in profiles(&[Profile::Minio, Profile::Ceph, Profile::B2]) {
        for replace in [false, true] {
            let (cluster, fs) = mounted_as(profile).await;
            fs.write_new("/data/a", "moving").await.unwrap();
            if replace {
                fs.write_new("/data/b", "replaced").await.unwrap();
            }
            let bucket = cluster.bucket();
            let options = RenameOptions::new().replace(replace);
            let moved = rename_with_hook(&cluster, options, move |command| {
                if let Command::Rename(_) = command {
                    bucket.put(BUCKET, "b", "foreign");
                }
            });
            let error = assert_fails(moved.await, ErrorKind::Conflict);
            assert!(error.to_string().contains("/data/a"), "{error}");
            assert_eq!(cluster.object("a").unwrap(), "moving");
            assert_eq!(cluster.object("b").unwrap(), "foreign");
            assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "moving");
            fs.sync_all("/data").await;
            assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "moving");
            assert_eq!(fs.read_to_string("/data/b").await.unwrap(), "foreign");
            assert_eq!(fs.pending_ops().await, []);
        }
    }
}

#[tokio::test]
async fn object_written_while_the_copy_is_in_flight_is_not_overwritten() {
    let large = "x".repeat(300 << 10);
    let cases = PROFILES.map(|profile| [(profile, "moving"), (profile, large.as_str())]);
    // The cases run concurrently, because each waits for the deadline of a request.
    let runs = cases
        .into_iter()
        .flatten()
        .map(|(profile, bytes)| async move {
            let (cluster, fs) = mounted_as(profile).await;
            fs.write_new("/data/a", bytes).await.unwrap();
            let copies = FaultRule::new(FaultAction::Hang)
                .on(S3Operation::CopyObject)
                .on(S3Operation::PutObject)
                .on(S3Operation::CompleteMultipartUpload)
                .key_prefix("b");
            let rule = cluster.fault(copies.times(1));
            let short_lived = cluster
                .client_with(|config| config.session_ttl = SHORT_SESSION_TTL)
                .await;
            let moving = tokio::spawn(async move { short_lived.mv("/data/a", "/data/b").await });
            cluster.wait_for_fault(rule).await;
            cluster.put("b", "foreign");
            assert_fails(moving.await.unwrap(), ErrorKind::Conflict);
            assert_eq!(cluster.object("b").unwrap(), "foreign");
            assert_eq!(fs.read_to_string("/data/a").await.unwrap(), bytes);
            assert_eq!(cluster.bucket().uploads(BUCKET), []);
        });
    futures::future::join_all(runs).await;
}

#[tokio::test]
async fn source_replaced_or_deleted_before_the_copy_is_not_moved() {
    for profile in profiles(&[Profile::R2, Profile::NoPreconditions]) {
        for replaced in [true, false] {
            let (cluster, fs) = mounted_as(profile).await;
            fs.write_new("/data/a", "moving").await.unwrap();
            let bucket = cluster.bucket();
            let moved = rename_with_hook(&cluster, RenameOptions::default(), move |command| {
                if !matches!(command, Command::Rename(_)) {
                } else if replaced {
                    bucket.put(BUCKET, "a", "foreign");
                } else {
                    bucket.delete(BUCKET, "a");
                }
            });
            let error = assert_fails(moved.await, ErrorKind::Conflict);
            assert!(error.to_string().contains("/data/a"), "{error}");
            assert!(!fs.exists("/data/b").await.unwrap());
            fs.sync_all("/data").await;
            let remaining = if replaced { &["a"][..] } else { &[] };
            assert_eq!(cluster.keys(), remaining);
            assert_eq!(fs.names("/data").await, remaining);
            let kinds: Vec<_> = fs
                .pending_ops()
                .await
                .iter()
                .map(|item| item.kind)
                .collect();
            assert_eq!(kinds, [PendingKind::LostFile]);
        }
    }
}

#[tokio::test]
async fn directory_moves_even_if_its_marker_was_deleted_or_replaced() {
    for profile in profiles(&[Profile::MinioKms, Profile::SeaweedFs]) {
        for replaced in [true, false] {
            let (cluster, fs) = mounted_as(profile).await;
            fs.create_dir_all("/data/a/in").await.unwrap();
            fs.write_new("/data/a/in/file", "moving").await.unwrap();
            for marker in ["a/", "a/in/"] {
                cluster.bucket().delete(BUCKET, marker);
                if replaced {
                    cluster.bucket().put(BUCKET, marker, "");
                }
            }
            fs.rename_with(&p("/data/a"), &p("/data/b"), RenameOptions::default())
                .await
                .unwrap();
            assert_eq!(
                fs.read_to_string("/data/b/in/file").await.unwrap(),
                "moving"
            );
            assert_eq!(cluster.object("b/in/file").unwrap(), "moving");
            assert_eq!(fs.pending_ops().await, []);
        }
    }
}

fn background_move() -> RenameOptions {
    RenameOptions::new().objects(ObjectsMove::ByServer)
}

#[tokio::test]
async fn background_move_returns_before_a_server_moves_the_objects() {
    for count in [3, batched_files()] {
        let (cluster, fs) = mounted_for_moves().await;
        let keys = |dir: &str| {
            (0..count)
                .map(|n| format!("{dir}/{n:03}"))
                .collect::<Vec<_>>()
        };
        keys("d").iter().for_each(|key| cluster.put(key, "bytes"));
        fs.rename_with(&p("/data/d"), &p("/data/e"), background_move())
            .await
            .unwrap();
        assert_eq!(fs.names("/data").await, ["e"]);
        assert_eq!(fs.read_to_string("/data/e/001").await.unwrap(), "bytes");
        assert_eq!(
            cluster.keys(),
            keys("d"),
            "the objects should not have moved yet"
        );
        // The client that renamed the directory is still alive, but the takeover does not wait for
        // it.
        cluster.client().await.take_over_all().await;
        assert_eq!(cluster.keys(), keys("e"));
        assert_eq!(fs.read_to_string("/data/e/001").await.unwrap(), "bytes");
    }
}

#[tokio::test]
async fn failed_background_move_keeps_its_new_path_until_it_is_undone() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    fs.sync_all("/data").await;
    fs.rename_with(&p("/data/a"), &p("/data/b"), background_move())
        .await
        .unwrap();
    cluster.put("b", "foreign");
    let mut rounds = RecoveryScanState::default();
    let report = fs.run_pending(&mut rounds, 10).await.unwrap();
    assert_eq!((report.finished, report.failed.len()), (0, 1), "{report:?}");
    assert_eq!(fs.read_to_string("/data/b").await.unwrap(), "moving");
    let pending = fs.pending_ops().await;
    let reason = pending[0].last_error.as_deref().unwrap();
    assert!(
        reason.contains("another writer has created") && reason.contains("--undo"),
        "{reason}"
    );
    // If this undid the move, its retry would replace the restored file.
    fs.write_new("/data/new", "new").await.unwrap();
    for _ in 0..2 {
        let options = RenameOptions::new().replace(true);
        let renamed = fs
            .rename_with(&p("/data/new"), &p("/data/a"), options)
            .await;
        let error = assert_fails(renamed, ErrorKind::PermissionDenied);
        assert!(error.message().contains("--undo"), "{error}");
    }
    assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
    assert_eq!(fs.names("/data").await, ["b", "new"]);
    let report = fs.undo_pending(&p("/data/a")).await.unwrap();
    assert_eq!((report.seen, report.finished), (1, 1), "{report:?}");
    assert_eq!(report.restored, [p("/data/a")]);
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "moving");
    // The destination must be visible without a sync.
    assert_eq!(fs.names("/data").await, ["a", "b", "new"]);
    assert_eq!(fs.read_to_string("/data/b").await.unwrap(), "foreign");
}

#[tokio::test]
async fn undo_changes_only_the_rejected_moves_under_its_path() {
    // The larger directory moves in batches.
    for count in [3, batched_files()] {
        let (cluster, fs) = mounted_for_moves().await;
        (0..count).for_each(|number| cluster.put(&format!("d/{number:03}"), "moving"));
        cluster.put("d2", "outside");
        for (from, to) in [("/data/d", "/data/e"), ("/data/d2", "/data/e2")] {
            let renamed = fs.rename_with(&p(from), &p(to), background_move()).await;
            renamed.unwrap();
        }
        cluster.put("e/001", "foreign");
        cluster.put("e2", "foreign");
        assert_fails(fs.undo_pending(&p("/data/x")).await, ErrorKind::NotFound);
        let report = fs.undo_pending(&p("/data/e")).await.unwrap();
        assert_eq!(report.finished, report.seen, "{report:?}");
        assert_eq!(fs.names("/data").await, ["d", "e", "e2"]);
        assert_eq!(fs.names("/data/d").await, ["001"]);
        assert_eq!(fs.names("/data/e").await.len(), count);
        assert_eq!(fs.read_to_string("/data/e2").await.unwrap(), "outside");
        assert_eq!(fs.pending_ops().await.len(), 1);
    }
}

#[tokio::test]
async fn undo_waits_for_a_client_that_is_retrying_the_move() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    fs.rename_with(&p("/data/a"), &p("/data/b"), background_move())
        .await
        .unwrap();
    cluster.put("b", "foreign");
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::HeadObject);
    let hang = cluster.fault(hang.times(1));
    let killable = KillableClient::connect(&cluster).await;
    let retrying = killable.fs.clone();
    killable.start(async move { retrying.settle_pending().await });
    cluster.wait_for_fault(hang).await;

    let (operator, notices) = client_with_notices(&cluster, |_| ()).await;
    let path = p("/data/a");
    let (report, ()) = tokio::join!(operator.undo_pending(&path), async {
        eventually(|| async { notices.lines().pop().ok_or("no notice") }).await;
        killable.kill().await;
    });
    assert_eq!(report.unwrap().finished, 1);
    let lines = notices.lines();
    assert!(lines[0].starts_with("waiting for"), "{lines:?}");
    assert!(lines[1].starts_with("restored /data/a: "), "{lines:?}");
    assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "moving");
}

#[tokio::test]
async fn a_move_whose_destination_cannot_be_checked_can_be_undone() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    fs.rename_with(&p("/data/a"), &p("/data/b"), background_move())
        .await
        .unwrap();
    let rule = FaultRule::new(FaultAction::Deny).on(S3Operation::HeadObject);
    cluster.fault(rule.key_prefix("b"));
    fs.undo_pending(&p("/data/b")).await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "moving");
}

#[tokio::test]
async fn a_move_onto_a_directory_that_only_the_store_has_is_undone() {
    let (cluster, _) = TestCluster::mounted().await;
    let dir = tempfile::tempdir().unwrap();
    let obstacle = dir.path().join("b");
    let create_obstacle = move |command: &Command| {
        if matches!(command, Command::Rename(RenameArgs { proofs, .. }) if !proofs.is_empty()) {
            std::fs::create_dir_all(&obstacle).unwrap();
        }
    };
    let fs = client_with_hook(&cluster, create_obstacle).await;
    let uri = format!("file://{}", dir.path().display());
    fs.mount(MountRequest::new(p("/local"), uri)).await.unwrap();
    fs.write_new("/local/a", "moving").await.unwrap();
    fs.mv("/local/a", "/local/b").await.unwrap_err();
    assert_eq!(fs.pending_ops().await, []);
    assert!(fs.metadata("/local/b").await.unwrap().is_dir());
    assert_eq!(fs.read_to_string("/local/a").await.unwrap(), "moving");
}

#[tokio::test]
async fn a_move_succeeds_if_the_file_that_it_replaces_was_deleted_in_the_store() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    fs.write_new("/data/b", "replaced").await.unwrap();
    let options = background_move().replace(true);
    let renamed = fs.rename_with(&p("/data/a"), &p("/data/b"), options).await;
    renamed.unwrap();
    cluster.bucket().delete(BUCKET, "b");
    fs.take_over_all().await;
    assert_eq!(cluster.keys(), ["b"]);
    assert_eq!(fs.read_to_string("/data/b").await.unwrap(), "moving");
}

#[tokio::test]
async fn a_background_move_stays_pending_while_its_source_cannot_be_deleted() {
    for is_undone in [false, true] {
        let (cluster, fs) = TestCluster::mounted().await;
        fs.write_new("/data/a", "moving").await.unwrap();
        fs.rename_with(&p("/data/a"), &p("/data/b"), background_move())
            .await
            .unwrap();
        let rule = cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::DeleteObject));
        let mut rounds = RecoveryScanState::default();
        fs.run_pending(&mut rounds, 10).await.unwrap();
        fs.sync_all("/data").await;
        assert_eq!(fs.names("/data").await, ["b"]);
        let reason = fs.pending_ops().await[0].last_error.clone().unwrap();
        assert!(reason.contains("access denied"), "{reason}");
        // If this dropped the delete, its retry would find a file at the old path.
        let error = assert_fails(fs.create_dir("/data/a").await, ErrorKind::PermissionDenied);
        assert!(error.message().contains("--undo"), "{error}");

        let expected: &[&str] = if is_undone {
            assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
            assert_eq!(fs.undo_pending(&p("/data/a")).await.unwrap().finished, 1);
            &["a", "b"]
        } else {
            cluster.s3.faults().remove(rule);
            fs.take_over_all().await;
            &["b"]
        };
        assert_eq!(fs.pending_ops().await, []);
        assert_eq!(fs.names("/data").await, expected);
    }
}

#[tokio::test]
async fn a_full_store_delays_a_move_until_it_is_undone() {
    let (cluster, fs) = TestCluster::mounted().await;
    let full =
        || cluster.fault(FaultRule::new(FaultAction::StorageFull).on(S3Operation::CopyObject));
    fs.write_new("/data/a", "first").await.unwrap();
    fs.write_new("/data/c", "second").await.unwrap();
    let rule = full();
    let renamed = fs
        .rename_with(&p("/data/a"), &p("/data/b"), background_move())
        .await;
    renamed.unwrap();
    // A client that needs the name takes over the acknowledged move, and must not undo it.
    let other = cluster.client().await;
    assert_fails(other.rm("/data/b").await, ErrorKind::NoSpace);
    // A move that is awaited fails, but it was already visible, so it stays too.
    assert_fails(fs.mv("/data/c", "/data/d").await, ErrorKind::NoSpace);
    assert_eq!(other.names("/data").await, ["b", "d"]);
    assert_eq!(other.read_to_string("/data/b").await.unwrap(), "first");
    cluster.s3.faults().remove(rule);
    other.take_over_all().await;
    assert_eq!(cluster.keys(), ["b", "d"]);

    full();
    assert_fails(fs.mv("/data/d", "/data/e").await, ErrorKind::NoSpace);
    assert_eq!(fs.settle_pending().await.unwrap().failed.len(), 1);
    assert_eq!(fs.names("/data").await, ["b", "e"]);
    fs.undo_pending(&p("/")).await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(fs.names("/data").await, ["b", "d"]);
}

#[tokio::test]
async fn files_that_drop_out_of_an_acknowledged_move_are_pending_until_settled() {
    // The larger directory moves in batches.
    for count in [4, batched_files()] {
        let (cluster, fs) = mounted_for_moves().await;
        (0..count).for_each(|number| cluster.put(&format!("d/{number:03}"), "old"));
        let moved = fs
            .rename_with(&p("/data/d"), &p("/data/e"), background_move())
            .await;
        moved.unwrap();
        cluster.put("d/001", "replaced");
        cluster.bucket().delete(BUCKET, "d/002");
        // An operation that needs one of the paths finds the loss, and is not failed by it.
        fs.write_new("/data/d/002", "new").await.unwrap();
        fs.take_over_all().await;

        let lost = fs.pending_ops().await;
        let mut paths: Vec<_> = lost.iter().map(|item| item.subject.as_str()).collect();
        paths.sort_unstable();
        assert_eq!(paths, ["/data/e/001", "/data/e/002"]);
        assert!(lost.iter().all(|item| item.kind == PendingKind::LostFile));
        assert_eq!(fs.names("/data/e").await.len(), count - 2);
        fs.sync_all("/data").await;
        assert_eq!(fs.read_to_string("/data/d/001").await.unwrap(), "replaced");
        fs.mv("/data/e/003", "/data/e/001").await.unwrap();

        let report = fs.settle_pending().await.unwrap();
        assert_eq!((report.seen, report.lost.len()), (0, 2));
        assert_eq!(
            fs.pending_ops().await.len(),
            2,
            "lost files should stay listed until they are dismissed"
        );
        fs.dismiss_lost_files(&report.lost[..1]).await.unwrap();
        assert_eq!(fs.pending_ops().await.len(), 1);
        fs.dismiss_lost_files(&report.lost).await.unwrap();
        assert_eq!(fs.pending_ops().await, []);
    }
}

#[tokio::test]
async fn every_file_that_drops_out_of_an_awaited_move_is_listed() {
    let (cluster, fs) = TestCluster::mounted().await;
    for key in ["d/a", "d/b", "d/c"] {
        cluster.put(key, "old");
    }
    let bucket = cluster.bucket();
    let mover = client_with_hook(&cluster, move |command| {
        if matches!(command, Command::Rename(RenameArgs { proofs, .. }) if !proofs.is_empty()) {
            bucket.delete(BUCKET, "d/a");
            bucket.delete(BUCKET, "d/b");
        }
    });
    let moved = mover.await.mv("/data/d", "/data/e").await;
    assert_fails(moved, ErrorKind::Conflict);
    let lost = fs.settle_pending().await.unwrap().lost;
    let mut paths: Vec<_> = lost.iter().map(|item| item.subject.as_str()).collect();
    paths.sort_unstable();
    assert_eq!(paths, ["/data/e/a", "/data/e/b"]);
}

#[tokio::test]
async fn settle_reports_a_lost_file_that_it_finds_itself() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/a", "moving").await.unwrap();
    let moved = fs
        .rename_with(&p("/data/a"), &p("/data/b"), background_move())
        .await;
    moved.unwrap();
    cluster.put("a", "replaced");
    let report = fs.settle_pending().await.unwrap();
    assert!(
        report.lost[0]
            .description
            .contains("was lost during its move"),
        "{report:?}"
    );
    fs.dismiss_lost_files(&report.lost).await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
}

#[tokio::test]
async fn a_source_that_was_replaced_after_the_copy_survives() {
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        fs.write_new("/data/a", "moving").await.unwrap();
        let bucket = cluster.bucket();
        let moved = rename_with_hook(&cluster, RenameOptions::default(), move |command| {
            if let Command::CopyCompleted { .. } = command {
                bucket.put(BUCKET, "a", "foreign");
            }
        });
        moved.await.unwrap();
        assert_eq!(cluster.object("a").unwrap(), "foreign");
        assert_eq!(cluster.object("b").unwrap(), "moving");
        fs.sync_all("/data").await;
        assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "foreign");
        assert_eq!(fs.read_to_string("/data/b").await.unwrap(), "moving");
    }
}

#[tokio::test]
async fn a_large_object_moves_with_its_bytes_in_every_kind_of_store() {
    let sample = [
        Profile::Aws,
        Profile::MinioKms,
        Profile::Gcs,
        Profile::NoPreconditions,
    ];
    for &profile in test_size(&sample[..], &Profile::ALL[..]) {
        let (cluster, fs) = mounted_as(profile).await;
        let bytes = "0123456789abcdef".repeat(test_size(9 << 16, 1 << 20));
        fs.write_new("/data/a", &bytes).await.unwrap();
        let before = fs.stat(&p("/data/a"), Default::default()).await.unwrap();
        fs.mv("/data/a", "/data/d").await.unwrap();
        let after = fs.stat(&p("/data/d"), Default::default()).await.unwrap();
        assert_eq!(after.content_id(), before.content_id());
        assert!(fs.read_to_string("/data/d").await.unwrap() == bytes);
        assert!(cluster.object("d").unwrap() == bytes);
        assert_eq!(cluster.keys(), ["d"]);
    }
}

#[tokio::test]
async fn a_path_whose_key_would_be_too_long_is_rejected_before_anything_changes() {
    // The larger directory moves in batches.
    for count in [1, batched_files()] {
        let (cluster, fs) = mounted_for_moves().await;
        let deep = format!("{}/", "d".repeat(200)).repeat(4);
        let key = |dir: &str| format!("{dir}/{deep}{}", "f".repeat(100));
        cluster.put(&key("s"), "keep");
        (0..count).for_each(|number| cluster.put(&format!("s/{number}"), ""));
        // With this name, the longest key has exactly 1,024 bytes.
        let name = "n".repeat(1_024 - key("").len());
        assert_fails(
            fs.mv("/data/s", &format!("/data/{name}x")).await,
            ErrorKind::InvalidPath,
        );
        let path = format!("/data/s/{deep}{}", "g".repeat(250));
        assert_eq!(
            fs.read_to_string(&format!("/data/{}", key("s")))
                .await
                .unwrap(),
            "keep"
        );
        assert_fails(fs.read_to_string(&path).await, ErrorKind::InvalidPath);
        assert_fails(fs.write_new(&path, "").await, ErrorKind::InvalidPath);
        assert_fails(fs.overwrite(&path, "").await, ErrorKind::InvalidPath);
        assert_fails(fs.mv("/data/s/0", &path).await, ErrorKind::InvalidPath);
        assert_fails(
            fs.mkdir(&p(&path), Default::default()).await,
            ErrorKind::InvalidPath,
        );
        assert_eq!(fs.pending_ops().await, []);
        fs.mv("/data/s", &format!("/data/{name}")).await.unwrap();
        assert_eq!(cluster.object(&key(&name)).unwrap(), "keep");
    }
}
