//! W1 to W3 and W6: what others see of a file that is being written, and what cannot be.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_client::types::meta::Command;
use arustio_client::types::meta::command::AttributeChange;
use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{
    CreateOptions, ErrorKind, FileSystem, MkdirOptions, OpenOptions, StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use bytes::Bytes;

use crate::clients::{
    FileSystemExt as _, client_of_older_group, client_with_hook, counted_client, fails,
};

const MIB: usize = 1 << 20;

fn overwrite() -> CreateOptions {
    CreateOptions {
        overwrite: true,
        ..CreateOptions::default()
    }
}

#[tokio::test]
async fn w1_a_file_is_invisible_until_it_is_committed_and_whole_after() {
    let (cluster, fs) = TestCluster::mounted().await;
    // Everybody looks into the bucket every time.
    let set = PathConf {
        sync_interval: Some(SyncInterval::Every(Duration::ZERO)),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), set, Vec::new()).await.unwrap();
    let other = cluster.client().await;
    for size in [100, 20 * MIB] {
        let mut writer = fs
            .create(&p("/data/f"), CreateOptions::default())
            .await
            .unwrap();
        for _ in 0..4 {
            writer
                .write(Bytes::from(vec![b'x'; size / 4]))
                .await
                .unwrap();
            for client in [&fs, &other] {
                assert!(!client.exists("/data/f").await);
                assert_eq!(client.names("/data").await, Vec::<String>::new());
            }
            assert_eq!(cluster.keys(), Vec::<String>::new());
        }
        let written = writer.commit().await.unwrap();
        assert_eq!(written.status.size, size as u64);
        for client in [&fs, &other] {
            let read = client.read("/data/f").await.unwrap();
            assert!(read.len() == size && read.bytes().all(|b| b == b'x'));
        }
        fs.rm("/data/f").await.unwrap();
    }
}

#[tokio::test]
async fn w1_a_replaced_file_is_the_old_one_until_the_commit_and_its_handles_never_mix() {
    let (cluster, fs) = TestCluster::mounted().await;
    let old = "o".repeat(2 * MIB);
    fs.write("/data/f", &old).await.unwrap();
    let other = cluster.client().await;
    let handle = other
        .open(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    assert_eq!(handle.read_at(0, 5).await.unwrap(), "ooooo");
    let mut writer = fs.create(&p("/data/f"), overwrite()).await.unwrap();
    writer
        .write(Bytes::from(vec![b'n'; 2 * MIB]))
        .await
        .unwrap();
    assert!(other.read("/data/f").await.unwrap() == old);
    writer.commit().await.unwrap();
    assert!(
        other
            .read("/data/f")
            .await
            .unwrap()
            .bytes()
            .all(|b| b == b'n')
    );
    for at in [0, MIB, 2 * MIB - 5] {
        match handle.read_at(at as u64, 5).await {
            Ok(bytes) => assert_eq!(bytes, "ooooo"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Stale),
        }
    }
}

#[tokio::test]
async fn w2_a_second_writer_waits_for_the_first_and_then_has_to_look() {
    let (cluster, fs) = TestCluster::mounted().await;
    let hasty = cluster
        .client_with(|config| config.pending_wait = Duration::from_millis(100))
        .await;
    let mut first = fs
        .create(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    first.write("first".into()).await.unwrap();
    let error = fails(hasty.write("/data/f", "second").await, ErrorKind::Conflict);
    assert!(error.to_string().contains("/data/f"), "{error}");
    fails(
        hasty.overwrite("/data/f", "second").await,
        ErrorKind::Conflict,
    );
    let patient = cluster.client().await;
    let second = tokio::spawn(async move { patient.write("/data/f", "second").await });
    first.commit().await.unwrap();
    fails(second.await.unwrap(), ErrorKind::AlreadyExists);
    assert_eq!(cluster.object("f").unwrap(), "first");
    assert_eq!(
        hasty
            .overwrite("/data/f", "third")
            .await
            .unwrap()
            .status
            .size,
        5
    );
    assert_eq!(fs.read("/data/f").await.unwrap(), "third");
}

#[tokio::test]
async fn w2_who_does_not_wait_is_told_at_once_that_a_name_is_being_written() {
    let (cluster, fs) = TestCluster::mounted().await;
    let other = cluster.client().await;
    let at_once = || CreateOptions {
        no_wait: true,
        ..CreateOptions::default()
    };
    let lock = p("/data/lock");
    let mut writer = fs.create(&lock, at_once()).await.unwrap();
    // Who waits is told of a `Conflict` in the end.
    for client in [&other, &fs] {
        fails(
            client.create(&lock, at_once()).await,
            ErrorKind::AlreadyExists,
        );
    }
    writer.abort().await.unwrap();
    writer = other.create(&lock, at_once()).await.unwrap();
    writer.commit().await.unwrap();
    fails(fs.create(&lock, at_once()).await, ErrorKind::AlreadyExists);
    other.rm("/data/lock").await.unwrap();
    let writer = fs.create(&lock, at_once()).await.unwrap();
    writer.abort().await.unwrap();
}

#[tokio::test]
async fn w1_attributes_come_with_the_command_that_makes_a_name() {
    let (cluster, _) = TestCluster::mounted().await;
    for (older, changes) in [(false, 0), (true, 2)] {
        let sent = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&sent);
        let hook = move |command: &Command| {
            let changes = matches!(command, Command::SetAttributes { .. });
            count.fetch_add(usize::from(changes), Ordering::Relaxed);
        };
        let fs = match older {
            true => client_of_older_group(&cluster, hook).await,
            false => client_with_hook(&cluster, hook).await,
        };
        let wanted = |mode| AttributeChange {
            mode: Some(mode),
            owner: Some("ann".to_owned()),
            ..AttributeChange::default()
        };
        let dir = p(&format!("/data/{older}"));
        let options = MkdirOptions {
            attributes: wanted(0o700),
            ..MkdirOptions::default()
        };
        let made = fs.mkdir(&dir, options).await.unwrap();
        let file = dir.join("f").unwrap();
        let mut writer = fs.create(&file, CreateOptions::default()).await.unwrap();
        writer.set_attributes(wanted(0o600));
        let written = writer.commit().await.unwrap().status;
        for (told, mode) in [(made, 0o700), (written, 0o600)] {
            let found = fs.stat(&told.path, StatOptions::default()).await.unwrap();
            assert_eq!((told.mode, told.owner.as_str()), (mode, "ann"));
            assert_eq!((found.mode, found.owner.as_str()), (mode, "ann"));
        }
        assert_eq!(sent.load(Ordering::Relaxed), changes, "older: {older}");
    }
}

#[tokio::test]
async fn w2_an_object_that_somebody_put_there_meanwhile_is_never_overwritten() {
    let (cluster, fs) = TestCluster::mounted().await;
    for size in [10, 20 * MIB] {
        fs.write("/data/f", "seen at open").await.unwrap();
        let mut replacing = fs.create(&p("/data/f"), overwrite()).await.unwrap();
        let mut making = fs
            .create(&p("/data/g"), CreateOptions::default())
            .await
            .unwrap();
        for writer in [&mut replacing, &mut making] {
            writer.write(Bytes::from(vec![b'x'; size])).await.unwrap();
        }
        cluster.put("f", "theirs");
        cluster.put("g", "theirs");
        fails(replacing.commit().await, ErrorKind::Conflict);
        fails(making.commit().await, ErrorKind::AlreadyExists);
        assert_eq!(cluster.object("f").unwrap(), "theirs");
        assert_eq!(cluster.object("g").unwrap(), "theirs");
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
        fs.sync_all("/data").await;
        assert_eq!(fs.read("/data/f").await.unwrap(), "theirs");
        assert_eq!(fs.read("/data/g").await.unwrap(), "theirs");
        fs.rm("/data/f").await.unwrap();
        fs.rm("/data/g").await.unwrap();
        assert_eq!(fs.owed().await, []);
    }
}

#[tokio::test]
async fn w3_a_writer_that_is_dropped_or_aborted_leaves_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    for dropped in [true, false] {
        for size in [10, 20 * MIB] {
            let mut writer = fs
                .create(&p("/data/f"), CreateOptions::default())
                .await
                .unwrap();
            writer.write(Bytes::from(vec![b'x'; size])).await.unwrap();
            match dropped {
                true => drop(writer),
                false => writer.abort().await.unwrap(),
            }
            fs.nothing_owed().await;
            assert!(!fs.exists("/data/f").await);
            assert_eq!(cluster.keys(), Vec::<String>::new());
            assert_eq!(cluster.bucket().uploads(BUCKET), []);
        }
    }
}

#[tokio::test]
async fn w3_closing_the_client_waits_until_a_dropped_writer_is_gone() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writing = cluster.client().await;
    let mut writer = writing
        .create(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    writer
        .write(Bytes::from(vec![b'x'; 20 * MIB]))
        .await
        .unwrap();
    drop(writer);
    writing.close().await.unwrap();
    assert_eq!(fs.owed().await, []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    fails(
        writing.write("/data/g", "late").await,
        ErrorKind::InvalidArgument,
    );
}

#[tokio::test]
async fn w3_a_commit_dropped_while_parts_are_sent_leaves_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    let rule = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart));
    let writing = cluster.client().await;
    let mut writer = writing
        .create(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    writer
        .write(Bytes::from(vec![b'x'; 20 * MIB]))
        .await
        .unwrap();
    let commit = tokio::spawn(writer.commit());
    cluster.wait_for_fault(rule).await;
    commit.abort();
    assert!(commit.await.unwrap_err().is_cancelled());
    writing.close().await.unwrap();
    assert_eq!(fs.owed().await, []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    fails(fs.read("/data/f").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn w3_a_commit_that_nobody_waits_for_goes_on_to_its_end() {
    let (cluster, fs) = TestCluster::mounted().await;
    let slow = FaultRule::new(FaultAction::Delay(Duration::from_millis(50)));
    let rule = cluster.fault(slow.on(S3Operation::PutObject).key_prefix("f"));
    let mut writer = fs
        .create(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    writer.write("whole".into()).await.unwrap();
    let commit = tokio::spawn(writer.commit());
    cluster.wait_for_fault(rule).await;
    commit.abort();
    fs.nothing_owed().await;
    assert_eq!(fs.read("/data/f").await.unwrap(), "whole");
}

#[tokio::test]
async fn w6_changes_in_place_are_refused_and_say_what_to_do_instead() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write("/data/f", "content").await.unwrap();
    let append = CreateOptions {
        append: true,
        ..CreateOptions::default()
    };
    let refused = fs.create(&p("/data/f"), append).await;
    let text = fails(refused, ErrorKind::Unsupported).to_string();
    assert!(text.starts_with("cannot append to /data/f: "), "{text}");
    assert!(text.contains("write it again"), "{text}");
    let refused = fs.truncate(&p("/data/f"), 3).await;
    let text = fails(refused, ErrorKind::Unsupported).to_string();
    assert!(text.starts_with("cannot truncate /data/f: "), "{text}");
    assert!(text.contains("overwrite"), "{text}");
    fails(fs.truncate(&p("/data/none"), 0).await, ErrorKind::NotFound);
    fails(fs.truncate(&p("/data"), 0).await, ErrorKind::IsADirectory);
    assert_eq!(fs.read("/data/f").await.unwrap(), "content");
    fs.nothing_owed().await;
    assert_eq!(cluster.keys(), ["f"]);
}

#[tokio::test]
async fn l3_what_was_seen_for_a_file_does_not_make_room_for_a_directory() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("taken", "theirs");
    // A new file is announced without a look at its key, which the store guards.
    let writer = fs.create(&p("/data/taken"), CreateOptions::default()).await;
    writer.unwrap().abort().await.unwrap();
    let parents = CreateOptions {
        parents: true,
        ..CreateOptions::default()
    };
    let below = fs.create(&p("/data/taken/below"), parents).await;
    fails(below, ErrorKind::NotADirectory);
    assert_eq!(fs.read("/data/taken").await.unwrap(), "theirs");
}

#[tokio::test]
async fn l4_a_directory_that_is_being_written_is_known_after_one_listing() {
    let (cluster, other) = TestCluster::mounted().await;
    let (fs, sent) = counted_client(&cluster).await;
    // Its object is there and not published yet, so that a listing has to skip it.
    let writer = other
        .create(&p("/data/busy"), CreateOptions::default())
        .await;
    cluster.put("busy", "x");
    fs.names("/data").await;
    let before = sent.load(Ordering::Relaxed);
    for number in 0..50 {
        assert!(!fs.exists(&format!("/data/{number}")).await);
    }
    let sent = sent.load(Ordering::Relaxed) - before;
    assert!(sent < 75, "{sent} questions about 50 names");
    writer.unwrap().abort().await.unwrap();
}

#[tokio::test]
async fn w2_a_name_that_was_missing_a_moment_ago_is_not_taken_from_who_has_made_it_since() {
    let (cluster, other) = TestCluster::mounted().await;
    let (fs, _) = counted_client(&cluster).await;
    assert!(!fs.exists("/data/file").await && !fs.exists("/data/dir").await);
    other.write("/data/file", "theirs").await.unwrap();
    other.mkdirs("/data/dir").await;
    fails(
        fs.write("/data/file", "ours").await,
        ErrorKind::AlreadyExists,
    );
    fails(fs.write("/data/dir", "ours").await, ErrorKind::IsADirectory);
    assert_eq!(cluster.keys(), ["dir/", "file"]);
    assert_eq!(fs.read("/data/file").await.unwrap(), "theirs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn w5_writers_share_a_bound_on_what_is_on_its_way() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| {
            config.write.buffer = config.write.part;
            config.write.in_flight = config.write.part;
        })
        .await;
    let hang = cluster.fault(
        FaultRule::new(FaultAction::Hang)
            .on(S3Operation::UploadPart)
            .key_prefix("a"),
    );
    let create = async |path| fs.create(&p(path), CreateOptions::default()).await.unwrap();
    let (mut first, mut second) = (create("/data/a").await, create("/data/b").await);
    let bytes = Bytes::from(vec![7; 9 * MIB]);
    first.write(bytes.clone()).await.unwrap();
    cluster.wait_for_fault(hang).await;
    let mut waiting = second.write(bytes);
    let early = tokio::time::timeout(Duration::from_millis(500), &mut waiting).await;
    assert!(early.is_err(), "there is no room for its part");
    fs.write("/data/small", "waits for nobody").await.unwrap();
    first.abort().await.unwrap();
    waiting.await.unwrap();
    second.commit().await.unwrap();
    assert_eq!(cluster.keys(), ["b", "small"]);
}

#[tokio::test]
async fn p2_busy_timeout_applies_only_to_writes_of_other_clients() {
    let (cluster, other) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| config.busy_timeout = Some(Duration::from_millis(1)))
        .await;
    let path = p("/data/f");
    let writer = other.create(&path, overwrite()).await.unwrap();
    let error = fails(fs.overwrite("/data/f", "x").await, ErrorKind::Conflict);
    assert!(error.is_busy(), "{error}");
    assert!(error.to_string().contains("after 0 s"), "{error}");
    writer.abort().await.unwrap();

    let writer = fs.create(&path, overwrite()).await.unwrap();
    let content = writer.content_id();
    let mut waiting = fs.overwrite("/data/f", "second");
    let early = tokio::time::timeout(Duration::from_millis(300), &mut waiting).await;
    assert!(early.is_err(), "{early:?}");
    let committed = writer.commit().await.unwrap();
    assert_eq!(committed.status.content_id(), Some(content));
    waiting.await.unwrap();

    let outdated = CreateOptions {
        replaces: Some(content),
        ..overwrite()
    };
    let error = fails(fs.create(&path, outdated).await, ErrorKind::Conflict);
    assert!(!error.is_busy(), "{error}");
}
