//! Pending operations are listed, are waited for, and affect only the recorded objects.

use std::time::Duration;

use arustio_client::types::meta::Command;
use arustio_client::{CreateOptions, ErrorKind, FileSystem as _, PendingKind, Precondition};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, SECRET, TestCluster, eventually, p, with_timeout};

use crate::client::clients::{
    FileSystemExt as _, KillableClient, PROFILES, SHORT_SESSION_TTL, assert_fails,
    client_with_hook, client_with_notices,
};
use crate::client::quick_clusters::mounted_as;

#[tokio::test]
async fn pending_operations_are_listed_with_key_kind_age_and_last_error() {
    let (cluster, fs) = TestCluster::mounted().await;
    let short_lived = cluster
        .client_with(|config| config.session_ttl = SHORT_SESSION_TTL)
        .await;
    for key in ["f", "d/a", "d/b", "g"] {
        fs.write_new(&format!("/data/{key}"), "bytes")
            .await
            .unwrap();
    }
    fs.create_dir_all("/data/e").await.unwrap();
    let broken = FaultRule::new(FaultAction::TooManyRequests);
    cluster.fault(broken.clone().on(S3Operation::DeleteObject));
    cluster.fault(broken.clone().on(S3Operation::DeleteObjects));
    cluster.fault(broken.clone().on(S3Operation::CopyObject));
    cluster.fault(broken.on(S3Operation::CreateMultipartUpload));
    let writer = fs
        .create_with(&p("/data/w"), CreateOptions::default().keep_claim())
        .await
        .unwrap();
    let (one, tree, moved) = tokio::join!(
        short_lived.rm("/data/f"),
        short_lived.rm_r("/data/d"),
        short_lived.mv("/data/g", "/data/h"),
    );
    for error in [one.unwrap_err(), tree.unwrap_err(), moved.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
    let items = fs.pending_ops().await;
    assert!(
        items.is_sorted_by_key(|item| std::cmp::Reverse(item.age)),
        "{items:?}"
    );
    let item = |text: &str| {
        let mut found = items.iter().filter(|item| item.description.contains(text));
        found
            .next()
            .unwrap_or_else(|| panic!("{text}: {items:?}"))
            .clone()
    };
    assert_eq!(items.len(), 4, "{items:?}");
    let write = item("write of /data/w");
    assert_eq!(
        (write.kind, write.subject.as_str()),
        (PendingKind::Intent, "/data/w")
    );
    assert_eq!(write.last_error, None);
    for (what, on) in [
        ("deletion of f", "/data/f"),
        ("deletion of everything under d/", "/data/d"),
        ("move of g to h", "/data/h"),
    ] {
        let effect = item(what);
        assert_eq!(
            (effect.kind, effect.subject.as_str()),
            (PendingKind::Effect, on)
        );
        let error = effect.last_error.clone().unwrap_or_default();
        assert!(
            error.contains("busy") && error.contains(BUCKET),
            "{effect:?}"
        );
        assert!(!error.contains(SECRET));
        let now = fs.pending_ops().await;
        let later = now
            .iter()
            .find(|later| later.id == effect.id && later.kind == effect.kind);
        assert!(later.unwrap().age >= effect.age);
    }
    writer.abort().await.unwrap();
    cluster.s3.faults().clear();
    // The client keeps ownership of its failed operations until its session ends.
    short_lived.close().await.unwrap();
    fs.take_over_all().await;
    assert_eq!(
        fs.tree("/data").await.into_keys().collect::<Vec<_>>(),
        ["e", "h"]
    );
    assert_eq!(cluster.keys(), ["e/", "h"]);
}

#[tokio::test]
async fn write_completes_a_pending_delete_first_and_reports_the_wait() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "old").await.unwrap();
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObject);
    let rule = cluster.fault(hang.key_prefix("f"));
    let killable = KillableClient::connect(&cluster).await;
    let remover = killable.fs.clone();
    killable.start(async move { remover.rm("/data/f").await });
    cluster.wait_for_fault(rule).await;
    killable.kill().await;
    cluster.s3.faults().clear();
    assert!(
        !fs.exists("/data/f").await.unwrap(),
        "the delete command should have removed the entry"
    );
    let (other, notices) = client_with_notices(&cluster, |_| ()).await;
    other.write_new("/data/f", "new").await.unwrap();
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "new");
    assert_eq!(cluster.object("f").unwrap(), "new");
    assert_eq!(fs.pending_ops().await, []);
    let lines = notices.lines();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(
        lines[0].starts_with("waiting for ") && lines[0].contains("/data/f"),
        "{lines:?}"
    );
    assert!(lines[0].contains("at most"), "{lines:?}");
}

#[tokio::test]
async fn a_claim_blocks_delete_and_rename_of_the_file_and_its_parents() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/d/f", "old").await.unwrap();
    let overwrite = CreateOptions::new().precondition(Precondition::Any);
    let mut writer = fs
        .create_with(&p("/data/d/f"), overwrite.keep_claim())
        .await
        .unwrap();
    let impatient = cluster
        .client_with(|config| config.pending_wait = Duration::from_millis(50))
        .await;
    for rejected in [
        impatient.rm("/data/d/f").await.map(drop),
        impatient.rm_r("/data/d").await.map(drop),
        impatient.mv("/data/d/f", "/data/g").await,
        impatient.mv("/data/d", "/data/e").await,
    ] {
        let error = assert_fails(rejected, ErrorKind::Conflict);
        assert!(error.to_string().contains("/data/d/f"), "{error}");
        assert!(error.to_string().contains("pending"), "{error}");
    }
    assert_eq!(impatient.read_to_string("/data/d/f").await.unwrap(), "old");
    let (patient, notices) = client_with_notices(&cluster, |_| ()).await;
    let removing = tokio::spawn(async move { patient.rm_r("/data/d").await });
    eventually(async || {
        if notices.lines().is_empty() {
            Err("the client is not waiting yet".to_owned())
        } else {
            Ok(())
        }
    })
    .await;
    assert!(
        notices.lines()[0].contains("/data/d/f"),
        "{:?}",
        notices.lines()
    );
    writer.write("new".into()).await.unwrap();
    writer.commit().await.unwrap();
    assert_eq!(with_timeout(removing).await.unwrap().unwrap(), 2);
    assert_eq!(cluster.keys(), Vec::<String>::new());
    assert_eq!(fs.names("/data").await, Vec::<String>::new());
}

#[tokio::test]
async fn a_write_into_a_directory_right_after_its_removal_survives_it() {
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        let (deleted_tx, deleted_rx) = tokio::sync::oneshot::channel();
        let deleted_tx = parking_lot::Mutex::new(Some(deleted_tx));
        let removing = client_with_hook(&cluster, move |command| {
            // The entries have been removed from the namespace, but no object has been deleted yet.
            if let Command::Delete(_) = command
                && let Some(deleted_tx) = deleted_tx.lock().take()
            {
                let _ = deleted_tx.send(());
            }
        })
        .await;
        for i in 0..test_size(8, 30) {
            fs.write_new(&format!("/data/d/sub/f{i}"), "old")
                .await
                .unwrap();
        }
        let removal = tokio::spawn(async move { removing.rm_r("/data/d").await });
        deleted_rx.await.unwrap();
        fs.write_new("/data/d/sub/f7", "new").await.unwrap();
        fs.write_new("/data/d/g", "new").await.unwrap();
        with_timeout(removal).await.unwrap().unwrap();
        fs.wait_until_no_pending_ops().await;
        assert_eq!(cluster.object("d/sub/f7").unwrap(), "new");
        let remaining: Vec<_> = cluster
            .keys()
            .into_iter()
            .filter(|key| !key.ends_with('/'))
            .collect();
        assert_eq!(remaining, ["d/g", "d/sub/f7"]);
        fs.sync_all("/data").await;
        assert_eq!(fs.read_to_string("/data/d/g").await.unwrap(), "new");
        assert_eq!(fs.names("/data/d/sub").await, ["f7"]);
    }
}

#[tokio::test]
async fn an_object_that_was_replaced_during_a_recursive_removal_survives() {
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        for i in 0..20 {
            cluster.put(&format!("d/f{i:02}"), "old");
        }
        let bucket = cluster.bucket();
        let removing = client_with_hook(&cluster, move |command| {
            if let Command::Delete(_) = command {
                bucket.put(BUCKET, "d/f07", "replaced");
                bucket.put(BUCKET, "d/unknown", "put there");
            }
        })
        .await;
        removing.rm_r("/data/d").await.unwrap();
        assert_eq!(cluster.keys(), ["d/f07", "d/unknown"]);
        assert_eq!(cluster.object("d/f07").unwrap(), "replaced");
        assert_eq!(fs.pending_ops().await, []);
        fs.sync_all("/data").await;
        assert_eq!(fs.read_to_string("/data/d/f07").await.unwrap(), "replaced");
        assert_eq!(fs.names("/data/d").await, ["f07", "unknown"]);
    }
}

#[tokio::test]
async fn takeover_of_a_delete_keeps_objects_that_were_since_replaced() {
    let (cluster, fs) = TestCluster::mounted().await;
    for i in 0..5 {
        fs.write_new(&format!("/data/d/f{i}"), "old").await.unwrap();
    }
    fs.write_new("/data/single", "old").await.unwrap();
    let hang = FaultRule::new(FaultAction::Hang);
    let tree = cluster.fault(hang.clone().on(S3Operation::DeleteObjects));
    let single = cluster.fault(hang.on(S3Operation::DeleteObject));
    let killable = KillableClient::connect(&cluster).await;
    for path in ["/data/d", "/data/single"] {
        let remover = killable.fs.clone();
        killable.start(async move { remover.rm_r(path).await });
    }
    cluster.wait_for_fault(tree).await;
    cluster.wait_for_fault(single).await;
    killable.kill().await;
    cluster.s3.faults().clear();
    cluster.put("d/f3", "replaced");
    cluster.put("single", "replaced");
    fs.take_over_all().await;
    assert_eq!(cluster.keys(), ["d/f3", "single"]);
    fs.sync_all("/data").await;
    assert_eq!(fs.read_to_string("/data/d/f3").await.unwrap(), "replaced");
    assert_eq!(fs.read_to_string("/data/single").await.unwrap(), "replaced");
}
