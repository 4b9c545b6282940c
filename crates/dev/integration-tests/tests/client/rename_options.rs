//! When a rename returns, how long it waits for other clients, and what progress it reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::{
    ErrorKind, FileSystem as _, MountControl as _, ObjectsMove, RenameCallback, RenameOptions,
    RenameProgress,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{TestCluster, p, with_timeout};
use arustio_types::meta::mount::WriteType;
use arustio_types::meta::setting::PathConf;

use crate::client::clients::{FileSystemExt as _, KillableClient, assert_fails};
use crate::client::large_moves::{PART_BYTES, put_large};

#[tokio::test]
async fn objects_move_in_the_background_only_if_both_paths_have_async_through() {
    let (cluster, fs) = TestCluster::mounted().await;
    for key in ["async/f", "default/f"] {
        cluster.put(key, "rows");
    }
    let conf = PathConf {
        write_type: Some(WriteType::AsyncThrough),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data/async"), conf, Vec::new())
        .await
        .unwrap();
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::CopyObject));
    let options = RenameOptions::new()
        .objects(ObjectsMove::ByClient)
        .follow_write_type(true);
    for (from, to, is_acknowledged) in [
        ("/data/default/f", "/data/default/g", false),
        ("/data/default/f", "/data/async/g", false),
        ("/data/async/f", "/data/default/g", false),
        ("/data/async/f", "/data/async/g", true),
    ] {
        let renamed = fs.rename_with(&p(from), &p(to), options.clone()).await;
        assert_eq!(renamed.is_ok(), is_acknowledged, "{from} {to}: {renamed:?}");
    }
}

#[tokio::test]
async fn the_progress_of_a_rename_adds_up_to_its_objects_and_bytes() {
    const SMALL_FILES: u64 = 300;
    let (cluster, fs) = TestCluster::mounted().await;
    put_large(&cluster, "out/large", 5 * PART_BYTES);
    for number in 0..SMALL_FILES {
        cluster.put(&format!("out/{number}"), "x");
    }
    let objects = Arc::new(AtomicU64::new(0));
    let bytes = Arc::new(AtomicU64::new(0));
    let progress: RenameCallback = {
        let objects = Arc::clone(&objects);
        let bytes = Arc::clone(&bytes);
        Arc::new(move |step: RenameProgress| {
            objects.fetch_add(step.objects, Ordering::Relaxed);
            bytes.fetch_add(step.bytes, Ordering::Relaxed);
        })
    };
    let options = RenameOptions::new().progress(progress);
    fs.rename_with(&p("/data/out"), &p("/data/prev"), options)
        .await
        .unwrap();
    assert_eq!(objects.load(Ordering::Relaxed), SMALL_FILES + 1);
    assert_eq!(bytes.load(Ordering::Relaxed), SMALL_FILES + 5 * PART_BYTES);
}

#[tokio::test]
async fn the_busy_timeout_of_a_rename_applies_to_a_move_whose_lease_is_overdue() {
    const LEASE: Duration = Duration::from_secs(600);
    let (cluster, _) = TestCluster::mounted().await;
    for key in ["first.tmp", "second.tmp"] {
        cluster.put(key, "weights");
    }
    let rule = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::CopyObject));
    let dead = KillableClient::with_session(&cluster, LEASE).await;
    let mover = dead.fs.clone();
    let _move = dead.start(async move { mover.mv("/data/first.tmp", "/data/model").await });
    cluster.wait_for_fault(rule).await;
    dead.kill().await;

    // For a client with a longer lease, the dead one has already missed a renewal.
    let fs = cluster
        .client_with(|config| config.session_ttl = 4 * LEASE)
        .await;
    let options = RenameOptions::new()
        .replace(true)
        .busy_timeout(Duration::ZERO);
    let from = p("/data/second.tmp");
    let renamed = with_timeout(fs.rename_with(&from, &p("/data/model"), options)).await;
    assert!(assert_fails(renamed, ErrorKind::Conflict).is_busy());
}
