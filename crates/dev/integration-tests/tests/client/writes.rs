//! What other clients see of a file that is being written, and which writes are rejected.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use arustio_client::types::meta::Command;
use arustio_client::types::meta::command::AttributeChange;
use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{
    CreateOptions, ErrorKind, FileSystem as _, MkdirOptions, MountControl as _, OpenOptions,
    Precondition, StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use bytes::Bytes;

use crate::client::clients::{FileSystemExt as _, assert_fails, client_with_hook, counted_client};
use crate::client::freshness::allow_cached_metadata;

const MIB: usize = 1 << 20;

/// Returns the size of a file that is uploaded in several parts.
fn multipart_bytes() -> usize {
    test_size(9, 20) * MIB
}

fn overwrite() -> CreateOptions {
    CreateOptions::new().precondition(Precondition::Any)
}

#[tokio::test]
async fn file_is_invisible_before_its_commit_and_complete_afterward() {
    let (cluster, fs) = TestCluster::mounted().await;
    // Make every operation sync with the bucket.
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Every(Duration::ZERO)),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
    let other = cluster.client().await;
    for size in [100, multipart_bytes()] {
        let mut writer = fs
            .create_with(&p("/data/f"), CreateOptions::default())
            .await
            .unwrap();
        for _ in 0..4 {
            writer
                .write(Bytes::from(vec![b'x'; size / 4]))
                .await
                .unwrap();
            for client in [&fs, &other] {
                assert!(!client.exists("/data/f").await.unwrap());
                assert_eq!(client.names("/data").await, Vec::<String>::new());
            }
            assert_eq!(cluster.keys(), Vec::<String>::new());
        }
        let written = writer.commit().await.unwrap();
        assert_eq!(written.status.size, size as u64);
        for client in [&fs, &other] {
            let read = client.read_to_string("/data/f").await.unwrap();
            assert!(read == "x".repeat(size));
        }
        fs.rm("/data/f").await.unwrap();
    }
}

#[tokio::test]
async fn old_version_is_visible_until_the_commit_and_handles_never_mix() {
    let (cluster, fs) = TestCluster::mounted().await;
    let old = "o".repeat(2 * MIB);
    fs.write_new("/data/f", &old).await.unwrap();
    let other = cluster.client().await;
    let handle = other
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    assert_eq!(handle.read_at(0, 5).await.unwrap(), "ooooo");
    let mut writer = fs.create_with(&p("/data/f"), overwrite()).await.unwrap();
    writer
        .write(Bytes::from(vec![b'n'; 2 * MIB]))
        .await
        .unwrap();
    assert!(other.read_to_string("/data/f").await.unwrap() == old);
    writer.commit().await.unwrap();
    assert!(other.read_to_string("/data/f").await.unwrap() == "n".repeat(2 * MIB));
    for at in [0, MIB, 2 * MIB - 5] {
        match handle.read_at(at as u64, 5).await {
            Ok(bytes) => assert_eq!(bytes, "ooooo"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Stale),
        }
    }
}

#[tokio::test]
async fn second_writer_waits_for_a_claim_and_then_rechecks_the_path() {
    let (cluster, fs) = TestCluster::mounted().await;
    let impatient = cluster
        .client_with(|config| config.pending_wait = Duration::from_millis(100))
        .await;
    let mut first = fs
        .create_with(&p("/data/f"), CreateOptions::default().keep_claim())
        .await
        .unwrap();
    first.write("first".into()).await.unwrap();
    let error = assert_fails(
        impatient.write_new("/data/f", "second").await,
        ErrorKind::Conflict,
    );
    assert!(error.to_string().contains("/data/f"), "{error}");
    assert_fails(
        impatient.overwrite("/data/f", "second").await,
        ErrorKind::Conflict,
    );
    let patient = cluster.client().await;
    let second = tokio::spawn(async move { patient.write_new("/data/f", "second").await });
    first.commit().await.unwrap();
    assert_fails(second.await.unwrap(), ErrorKind::AlreadyExists);
    assert_eq!(cluster.object("f").unwrap(), "first");
    assert_eq!(
        impatient
            .overwrite("/data/f", "third")
            .await
            .unwrap()
            .status
            .size,
        5
    );
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "third");
}

#[tokio::test]
async fn no_wait_create_fails_immediately_if_the_path_is_being_written() {
    let (cluster, fs) = TestCluster::mounted().await;
    let other = cluster.client().await;
    let no_wait = || CreateOptions::new().no_wait(true);
    let lock = p("/data/lock");
    let mut writer = fs.create_with(&lock, no_wait()).await.unwrap();
    // Without `no_wait`, these calls would wait and eventually fail with `Conflict`.
    for client in [&other, &fs] {
        assert_fails(
            client.create_with(&lock, no_wait()).await,
            ErrorKind::AlreadyExists,
        );
    }
    writer.abort().await.unwrap();
    writer = other.create_with(&lock, no_wait()).await.unwrap();
    writer.commit().await.unwrap();
    assert_fails(
        fs.create_with(&lock, no_wait()).await,
        ErrorKind::AlreadyExists,
    );
    other.rm("/data/lock").await.unwrap();
    let writer = fs.create_with(&lock, no_wait()).await.unwrap();
    writer.abort().await.unwrap();
}

#[tokio::test]
async fn attributes_are_sent_with_the_command_that_creates_the_entry() {
    let (cluster, _) = TestCluster::mounted().await;
    let sent = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&sent);
    let hook = move |command: &Command| {
        let changes = matches!(command, Command::SetAttributes { .. });
        count.fetch_add(usize::from(changes), Ordering::Relaxed);
    };
    let fs = client_with_hook(&cluster, hook).await;
    let attributes = |mode| AttributeChange {
        mode: Some(mode),
        owner: Some("ann".to_owned()),
        ..AttributeChange::default()
    };
    let dir = p("/data/d");
    let options = MkdirOptions::new().attributes(attributes(0o700));
    let created = fs.mkdir(&dir, options).await.unwrap();
    let file = dir.join("f").unwrap();
    let mut writer = fs
        .create_with(&file, CreateOptions::default())
        .await
        .unwrap();
    writer.set_attributes(attributes(0o600));
    let written = writer.commit().await.unwrap().status;
    for (returned, mode) in [(created, 0o700), (written, 0o600)] {
        let found = fs
            .stat(&returned.path, StatOptions::default())
            .await
            .unwrap();
        assert_eq!((returned.mode, returned.owner.as_str()), (mode, "ann"));
        assert_eq!((found.mode, found.owner.as_str()), (mode, "ann"));
    }
    assert_eq!(sent.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn object_written_externally_during_a_write_is_never_overwritten() {
    let (cluster, fs) = TestCluster::mounted().await;
    for size in [10, multipart_bytes()] {
        fs.write_new("/data/f", "seen at open").await.unwrap();
        let mut replacing = fs.create_with(&p("/data/f"), overwrite()).await.unwrap();
        let mut creating = fs
            .create_with(&p("/data/g"), CreateOptions::default())
            .await
            .unwrap();
        for writer in [&mut replacing, &mut creating] {
            writer.write(Bytes::from(vec![b'x'; size])).await.unwrap();
        }
        cluster.put("f", "theirs");
        cluster.put("g", "theirs");
        assert_fails(replacing.commit().await, ErrorKind::Conflict);
        assert_fails(creating.commit().await, ErrorKind::AlreadyExists);
        assert_eq!(cluster.object("f").unwrap(), "theirs");
        assert_eq!(cluster.object("g").unwrap(), "theirs");
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
        fs.sync_all("/data").await;
        assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "theirs");
        assert_eq!(fs.read_to_string("/data/g").await.unwrap(), "theirs");
        fs.rm("/data/f").await.unwrap();
        fs.rm("/data/g").await.unwrap();
        assert_eq!(fs.pending_ops().await, []);
    }
}

#[tokio::test]
async fn a_writer_that_is_dropped_or_aborted_leaves_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    for dropped in [true, false] {
        for size in [10, multipart_bytes()] {
            let mut writer = fs
                .create_with(&p("/data/f"), CreateOptions::default())
                .await
                .unwrap();
            writer.write(Bytes::from(vec![b'x'; size])).await.unwrap();
            if dropped {
                drop(writer)
            } else {
                writer.abort().await.unwrap()
            }
            fs.wait_until_no_pending_ops().await;
            assert!(!fs.exists("/data/f").await.unwrap());
            assert_eq!(cluster.keys(), Vec::<String>::new());
            assert_eq!(cluster.bucket().uploads(BUCKET), []);
        }
    }
}

#[tokio::test]
async fn closing_the_client_waits_for_the_cleanup_of_a_dropped_writer() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = cluster.client().await;
    let mut writer = writing
        .create_with(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    writer
        .write(Bytes::from(vec![b'x'; multipart_bytes()]))
        .await
        .unwrap();
    drop(writer);
    writing.close().await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert_fails(
        writing.write_new("/data/g", "late").await,
        ErrorKind::Closed,
    );
}

#[tokio::test]
async fn a_commit_dropped_while_parts_are_sent_leaves_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    let rule = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart));
    let writing = cluster.client().await;
    let mut writer = writing
        .create_with(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    writer
        .write(Bytes::from(vec![b'x'; multipart_bytes()]))
        .await
        .unwrap();
    let commit = tokio::spawn(writer.commit());
    cluster.wait_for_fault(rule).await;
    commit.abort();
    assert!(commit.await.unwrap_err().is_cancelled());
    writing.close().await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert_fails(fs.read_to_string("/data/f").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn commit_completes_even_if_its_future_is_dropped() {
    let (cluster, fs) = TestCluster::mounted().await;
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_millis(50)));
    let rule = cluster.fault(slow.on(S3Operation::PutObject).key_prefix("f"));
    let mut writer = fs
        .create_with(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    writer.write("whole".into()).await.unwrap();
    let commit = tokio::spawn(writer.commit());
    cluster.wait_for_fault(rule).await;
    commit.abort();
    fs.wait_until_no_pending_ops().await;
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "whole");
}

#[tokio::test]
async fn writing_an_existing_file_replaces_all_of_its_contents() {
    let (cluster, fs) = TestCluster::mounted().await;
    for contents in ["a long first version", "short", ""] {
        let mut writer = fs.create("/data/f").await.unwrap();
        writer.write(Bytes::from(contents)).await.unwrap();
        writer.commit().await.unwrap();
        assert_eq!(fs.read_to_string("/data/f").await.unwrap(), contents);
    }
    fs.wait_until_no_pending_ops().await;
    assert_eq!(cluster.keys(), ["f"]);
}

#[tokio::test]
async fn absence_check_for_a_file_does_not_permit_creating_a_directory() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("taken", "theirs");
    let writer = fs
        .create_with(&p("/data/taken"), CreateOptions::default())
        .await;
    assert_fails(writer, ErrorKind::AlreadyExists);
    let parents = CreateOptions::new().parents(true);
    let below = fs.create_with(&p("/data/taken/below"), parents).await;
    assert_fails(below, ErrorKind::NotADirectory);
    assert_eq!(fs.read_to_string("/data/taken").await.unwrap(), "theirs");
}

#[tokio::test]
async fn directory_with_an_open_write_is_synced_after_one_listing() {
    let (cluster, other) = TestCluster::mounted().await;
    allow_cached_metadata(&other).await;
    let (fs, sent) = counted_client(&cluster).await;
    // The file's object exists but is not published yet, so a listing has to skip it.
    let writer = other
        .create_with(&p("/data/busy"), CreateOptions::default().keep_claim())
        .await;
    cluster.put("busy", "x");
    fs.names("/data").await;
    let before = sent.load(Ordering::Relaxed);
    for number in 0..50 {
        assert!(!fs.exists(&format!("/data/{number}")).await.unwrap());
    }
    let sent = sent.load(Ordering::Relaxed) - before;
    assert!(sent < 75, "{sent} metadata RPCs for 50 lookups");
    writer.unwrap().abort().await.unwrap();
}

#[tokio::test]
async fn cached_absence_does_not_overwrite_an_entry_created_since() {
    let (cluster, other) = TestCluster::mounted().await;
    let (fs, _) = counted_client(&cluster).await;
    assert!(!fs.exists("/data/file").await.unwrap() && !fs.exists("/data/dir").await.unwrap());
    other.write_new("/data/file", "theirs").await.unwrap();
    other.create_dir_all("/data/dir").await.unwrap();
    assert_fails(
        fs.write_new("/data/file", "ours").await,
        ErrorKind::AlreadyExists,
    );
    assert_fails(
        fs.write_new("/data/dir", "ours").await,
        ErrorKind::IsADirectory,
    );
    assert_eq!(cluster.keys(), ["dir/", "file"]);
    assert_eq!(fs.read_to_string("/data/file").await.unwrap(), "theirs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_share_a_limit_on_bytes_in_flight() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| {
            config.buffer_memory = Some(arustio_client::ByteSize::mib(16));
        })
        .await;
    let hang = cluster.fault(
        FaultRule::new(FaultAction::Hang)
            .on(S3Operation::UploadPart)
            .key_prefix("a"),
    );
    let create = async |path| {
        fs.create_with(&p(path), CreateOptions::default())
            .await
            .unwrap()
    };
    let mut first = create("/data/a").await;
    let mut second = create("/data/b").await;
    let bytes = Bytes::from(vec![7; 9 * MIB]);
    first.write(bytes.clone()).await.unwrap();
    cluster.wait_for_fault(hang).await;
    let mut waiting = second.write(bytes);
    let early = tokio::time::timeout(Duration::from_millis(500), &mut waiting).await;
    assert!(
        early.is_err(),
        "the second writer should wait for in-flight capacity"
    );
    fs.write_new("/data/small", "does not wait").await.unwrap();
    first.abort().await.unwrap();
    waiting.await.unwrap();
    second.commit().await.unwrap();
    assert_eq!(cluster.keys(), ["b", "small"]);
}

#[tokio::test]
async fn busy_timeout_applies_only_to_writes_of_other_clients() {
    let (cluster, other) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| config.busy_timeout = Some(Duration::from_millis(1)))
        .await;
    let path = p("/data/f");
    let writer = other
        .create_with(&path, overwrite().keep_claim())
        .await
        .unwrap();
    let error = assert_fails(fs.overwrite("/data/f", "x").await, ErrorKind::Conflict);
    assert!(error.is_busy(), "{error}");
    assert!(error.to_string().contains("after 0 s"), "{error}");
    writer.abort().await.unwrap();

    let writer = fs
        .create_with(&path, overwrite().keep_claim())
        .await
        .unwrap();
    let content = writer.content_id();
    let mut waiting = fs.overwrite("/data/f", "second");
    let early = tokio::time::timeout(Duration::from_millis(300), &mut waiting).await;
    assert!(early.is_err(), "{early:?}");
    let committed = writer.commit().await.unwrap();
    assert_eq!(committed.status.content_id(), Some(content));
    waiting.await.unwrap();

    let outdated = CreateOptions::new().precondition(Precondition::Version(content));
    let error = assert_fails(fs.create_with(&path, outdated).await, ErrorKind::Conflict);
    assert!(!error.is_busy(), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_is_not_taken_over_before_it_has_received_its_intent() {
    let (cluster, other) = TestCluster::mounted().await;
    other.write("/data/f", "old").await.unwrap();
    let recorded = Arc::new(tokio::sync::Notify::new());
    let barrier = Barrier::new(2);
    let notifier = Arc::clone(&recorded);
    let attempts = AtomicUsize::new(0);
    // Withhold the first writer's response until the second writer has claimed its intent, and has
    // then either cleared it or tried again.
    let hook = move |command: &Command| {
        let is_counted = matches!(
            command,
            Command::BeginWrite(_) | Command::Claim { .. } | Command::AbortWrite { .. }
        );
        if is_counted && matches!(attempts.fetch_add(1, Ordering::SeqCst), 0 | 2) {
            notifier.notify_one();
            tokio::task::block_in_place(|| barrier.wait());
        }
    };
    let fs = client_with_hook(&cluster, hook).await;
    let write = |text: &'static str| {
        let fs = fs.clone();
        tokio::spawn(async move { fs.write("/data/f", text).await })
    };
    let first = write("first");
    recorded.notified().await;
    let second = write("second");
    first.await.unwrap().unwrap();
    second.await.unwrap().unwrap();
    assert_eq!(cluster.object("f").unwrap(), "second");
}
