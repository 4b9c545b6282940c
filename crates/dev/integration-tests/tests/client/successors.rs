//! A writer blocks other clients only during its final request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, FileWriter, MountControl as _, MountRequest,
    Precondition, RecoveryControl as _,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{
    BUCKET, HANG_TIMEOUT, TestCluster, eventually, p, with_timeout,
};
use arustio_types::meta::Command;

use crate::client::clients::{
    CommandLoss, FileSystemExt as _, KillableClient, SHORT_SESSION_TTL, assert_fails,
    client_with_hook, client_with_loss, multipart_content,
};

/// A declared length for which a write records its intent at the start, without a claim.
const LARGE: u64 = 1 << 30;

/// Returns a client that fails instead of waiting for another writer.
async fn impatient_client(cluster: &TestCluster) -> Client {
    cluster
        .client_with(|config| config.busy_timeout = Some(Duration::ZERO))
        .await
}

fn overwrite() -> CreateOptions {
    CreateOptions::new()
        .precondition(Precondition::Any)
        .parents(true)
}

async fn start_write(
    fs: &Client,
    path: &str,
    options: CreateOptions,
    text: &str,
) -> Box<dyn FileWriter> {
    let mut writer = fs.create_with(&p(path), options).await.unwrap();
    writer.write(text.to_owned().into()).await.unwrap();
    writer
}

#[tokio::test]
async fn an_exclusive_create_fails_at_once_if_the_file_appeared_after_a_lookup() {
    let (cluster, fs) = TestCluster::mounted().await;
    let other = impatient_client(&cluster).await;
    for length in [None, Some(1), Some(LARGE)] {
        for writer in [&fs, &other] {
            assert!(!fs.exists("/data/f").await.unwrap());
            writer.overwrite("/data/f", "first").await.unwrap();
            let exclusive = CreateOptions::new().length(length);
            let created = fs.create_with(&p("/data/f"), exclusive).await;
            assert_fails(created.map(drop), ErrorKind::AlreadyExists);
            fs.rm("/data/f").await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_hung_writer_neither_blocks_nor_overwrites_its_successor() {
    let (cluster, hung) = TestCluster::mounted().await;
    let fs = impatient_client(&cluster).await;
    for length in [None, Some(LARGE)] {
        // The later versions have the same bytes, so the store's precondition cannot detect them.
        for kind in [ErrorKind::AlreadyExists, ErrorKind::Conflict] {
            let writer = start_write(&hung, "/data/f", overwrite().length(length), "old").await;
            fs.overwrite("/data/f", "new").await.unwrap();
            assert!(!assert_fails(writer.commit().await, kind).is_busy());
        }
        let edit = Precondition::version_of(&fs.metadata("/data/f").await.unwrap());
        let edit = overwrite().precondition(edit).length(length);
        let writer = start_write(&hung, "/data/f", edit, "old").await;
        fs.overwrite("/data/f", "new").await.unwrap();
        assert_fails(writer.commit().await, ErrorKind::Conflict);
        assert_eq!(cluster.object("f").unwrap(), "new");
        assert_eq!(fs.pending_ops().await, []);
        fs.rm("/data/f").await.unwrap();
    }
}

#[tokio::test]
async fn the_directory_of_a_hung_writer_can_be_renamed_and_removed() {
    let (cluster, hung) = TestCluster::mounted().await;
    let fs = impatient_client(&cluster).await;
    let mut writers = Vec::new();
    for path in ["/data/renamed/f", "/data/removed/f"] {
        fs.write_new(path, "stored").await.unwrap();
        for length in [None, Some(LARGE)] {
            writers.push(start_write(&hung, path, overwrite().length(length), "old").await);
        }
    }
    fs.mv("/data/renamed", "/data/kept").await.unwrap();
    fs.rm_r("/data/removed").await.unwrap();
    for writer in writers {
        assert_fails(writer.commit().await, ErrorKind::Conflict);
    }
    assert_eq!(fs.names("/data").await, ["kept"]);
    assert_eq!(cluster.object("kept/f").unwrap(), "stored");
}

#[tokio::test]
async fn recovery_aborts_the_upload_of_a_dead_writer_and_spares_that_of_its_successor() {
    let (cluster, _) = TestCluster::mounted().await;
    let content = multipart_content();
    let dead = KillableClient::with_session(&cluster, 10 * HANG_TIMEOUT).await;
    let _open = start_write(&dead.fs, "/data/f", overwrite(), &content).await;
    let holder = dead.fs.lease_holder();
    dead.kill().await;
    let fs = impatient_client(&cluster).await;
    let writer = start_write(&fs, "/data/f", overwrite(), &content).await;
    assert_eq!(cluster.bucket().uploads(BUCKET).len(), 2);
    // A restarted mount has no path to wait for.
    assert_eq!(fs.revoke_sessions(holder).await.unwrap(), []);
    eventually(async || match fs.pending_ops().await.len() {
        1 => Ok(()),
        count => Err(count),
    })
    .await;
    writer.commit().await.unwrap();
    assert!(cluster.object("f").unwrap() == content);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

#[tokio::test]
async fn a_successor_waits_for_a_writer_that_died_during_its_final_request() {
    let (cluster, _) = TestCluster::mounted().await;
    let claims = |command: &Command| matches!(command, Command::BeginWrite(_));
    let dead = KillableClient::disconnecting_after(&cluster, SHORT_SESSION_TTL, claims).await;
    dead.start(
        start_write(&dead.fs, "/data/f", overwrite(), "old")
            .await
            .commit(),
    );
    eventually(async || cluster.object("f").ok_or("the object is missing")).await;
    dead.kill().await;
    // As on a FUSE mount, other waits are shorter than the lease.
    let fs = cluster.client_with(|config| {
        config.pending_wait = Duration::from_millis(100);
        config.busy_timeout = Some(HANG_TIMEOUT);
    });
    fs.await.overwrite("/data/f", "new").await.unwrap();
    assert_eq!(cluster.object("f").unwrap(), "new");
}

#[tokio::test]
async fn a_hung_copy_does_not_block_its_destination() {
    let (cluster, hung) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    hung.mount(MountRequest::new(p("/local"), uri))
        .await
        .unwrap();
    std::fs::write(store.path().join("f"), multipart_content()).unwrap();
    let fs = impatient_client(&cluster).await;
    let part = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart));
    let successor = async {
        cluster.wait_for_fault(part).await;
        fs.overwrite("/data/f", "new").await.unwrap();
    };
    tokio::select! {
        copied = hung.copy("/local/f", "/data/f") => panic!("{copied:?}"),
        () = successor => {}
    }
}

#[tokio::test]
async fn only_one_of_two_exclusive_writers_commits() {
    let (cluster, fs) = TestCluster::mounted().await;
    for length in [None, Some(3), Some(LARGE)] {
        let options = CreateOptions::new().length(length);
        let first = start_write(&fs, "/data/f", options.clone(), "one").await;
        let second = with_timeout(start_write(&fs, "/data/f", options, "two")).await;
        second.commit().await.unwrap();
        assert_fails(first.commit().await, ErrorKind::AlreadyExists);
        assert_eq!(cluster.object("f").unwrap(), "two");
        fs.rm("/data/f").await.unwrap();
    }
}

#[tokio::test]
async fn a_reservation_blocks_its_name_but_not_its_directory() {
    let (cluster, hung) = TestCluster::mounted().await;
    let fs = impatient_client(&cluster).await;
    fs.create_dir_all("/data/d").await.unwrap();
    let reserve = || CreateOptions::new().no_wait(true);
    let old = start_write(&hung, "/data/d/f", reserve(), &multipart_content()).await;
    assert_fails(
        fs.create_with(&p("/data/d/f"), reserve()).await,
        ErrorKind::AlreadyExists,
    );
    assert!(
        fs.write_new("/data/d/f", "new")
            .await
            .unwrap_err()
            .is_busy()
    );
    fs.rm_r("/data/d").await.unwrap();
    fs.create_dir_all("/data/d").await.unwrap();
    let new = start_write(&fs, "/data/d/f", reserve(), "new").await;
    new.commit().await.unwrap();
    assert_fails(old.commit().await, ErrorKind::AlreadyExists);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

#[tokio::test]
async fn a_write_whose_release_got_no_response_stores_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    let loss = CommandLoss {
        matches: |command| matches!(command, Command::ReleasePath { .. }),
        applied: true,
    };
    let hung = client_with_loss(&cluster, loss).await;
    let writer = start_write(&hung, "/data/d/f", overwrite().length(3), "old").await;
    fs.rm_r("/data/d").await.unwrap();
    assert_fails(writer.commit().await, ErrorKind::Unavailable);
    assert_eq!(cluster.object("d/f"), None);
}

#[tokio::test]
async fn a_small_write_of_unknown_length_takes_two_commands() {
    let (cluster, _) = TestCluster::mounted().await;
    let sent = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&sent);
    let hook = move |command: &Command| {
        if let Command::BeginWrite(_) | Command::ReleasePath { .. } | Command::CommitWrite(_) =
            command
        {
            count.fetch_add(1, Ordering::Relaxed);
        }
    };
    let fs = client_with_hook(&cluster, hook).await;
    fs.write_new("/data/f", "created").await.unwrap();
    fs.overwrite("/data/f", "replaced").await.unwrap();
    fs.overwrite("/data/d/g", "created").await.unwrap();
    assert_eq!(sent.load(Ordering::Relaxed), 6);
}
