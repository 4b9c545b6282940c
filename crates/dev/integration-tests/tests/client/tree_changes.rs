//! Tests with directories that are deleted by another client or directly in the store.

use std::task::Poll;

use arustio_client::{
    Client, ErrorKind, FileSystem as _, ListOptions, MountControl as _, MountRequest, SyncOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use arustio_tree::TreeRunner;
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::place::TreePath;
use futures::{FutureExt as _, TryStreamExt as _};

use crate::client::clients::{FileSystemExt as _, PausingClient};

#[tokio::test]
async fn mkdir_with_parents_recreates_a_directory_that_was_deleted_in_the_bucket() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.create_dir_all("/data/d").await.unwrap();
    cluster.bucket().delete(BUCKET, "d/");
    fs.create_dir_all("/data/d").await.unwrap();
    assert_eq!(cluster.keys(), ["d/"]);
    cluster.bucket().delete(BUCKET, "d/");
    fs.mkdir(&p("/data/d"), Default::default()).await.unwrap();
    assert_eq!(cluster.keys(), ["d/"]);
}

#[tokio::test]
async fn a_deleted_root_directory_is_unavailable_to_a_client_that_has_it_open() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    fs.mount(MountRequest::new(p("/disk"), uri)).await.unwrap();
    fs.write_new("/disk/f", "x").await.unwrap();
    store.close().unwrap();
    let synced = fs
        .sync(&p("/disk"), SyncOptions::new().recursive(true))
        .await;
    assert_eq!(synced.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn a_recursive_sync_tolerates_a_deletion_before_any_of_its_requests() {
    let (cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    fs.mount(MountRequest::new(p("/disk"), uri)).await.unwrap();
    let top = p("/disk");
    for rpcs in 0.. {
        fs.create_dir_all("/disk/d/e").await.unwrap();
        let client = PausingClient::connect(&cluster).await;
        client.pause_after(rpcs);
        let mut sync = client.fs.sync(&top, SyncOptions::new().recursive(true));
        tokio::select! {
            synced = &mut sync => {
                synced.unwrap();
                assert!(rpcs > 4);
                return;
            }
            () = client.paused() => {}
        }
        fs.rm("/disk/d/e").await.unwrap();
        client.resume();
        sync.await.unwrap();
    }
}

#[tokio::test]
async fn a_recursive_listing_fails_if_its_top_directory_or_a_mount_disappears() {
    for (top, unmount) in [("/data/t", false), ("/data/t", true), ("/", true)] {
        let (cluster, fs) = TestCluster::mounted().await;
        for dir in 0..40 {
            cluster.put(&format!("t/{dir:02}/f"), "x");
        }
        fs.sync_all("/data").await;
        let mut listing = fs.list(&p(top), ListOptions::new().recursive(true));
        while listing.try_next().await.unwrap().unwrap().is_dir() {}
        if unmount {
            fs.unmount(&p("/data"), false).await.unwrap();
        } else {
            fs.rename("/data/t", "/data/u").await.unwrap();
        }
        let rest = listing
            .try_collect::<Vec<_>>()
            .await
            .map(|entries| entries.len());
        assert!(rest.is_err(), "{top}, unmount {unmount}: {rest:?}");
    }
}

/// Mirrors `/data/s` to `to` with deletion, and runs `change` after the first file has been requested.
/// Returns the text of the summary.
async fn mirror_around(
    cluster: &TestCluster,
    fs: &Client,
    to: TreePath,
    change: impl Future,
) -> String {
    let delay = FaultRule::new(FaultAction::Delay(std::time::Duration::ZERO));
    let download = cluster.fault(delay.on(S3Operation::GetObject));
    let from = TreePath::Namespace(p("/data/s"));
    let options = MirrorOptions::default().delete(true);
    let runner = TreeRunner::new(fs, None, &|_| ());
    let mut mirror = Box::pin(runner.mirror(&from, &to, &options));
    std::future::poll_fn(|context| {
        if cluster.s3.faults().hits(download) > 0 {
            return Poll::Ready(());
        }
        assert!(mirror.poll_unpin(context).is_pending());
        Poll::Pending
    })
    .await;
    change.await;
    format!("{:?}", mirror.await.unwrap())
}

#[tokio::test]
async fn mirror_deletes_nothing_if_a_side_changes_during_the_run() {
    for case in [
        "unmount",
        "rename a subdirectory",
        "swap the source",
        "swap the target",
        "mount",
    ] {
        let (cluster, fs) = TestCluster::mounted().await;
        for key in ["s/a", "s/d/f", "other/a", "other/d/f"] {
            cluster.put(key, "x");
        }
        let scratch = tempfile::tempdir().unwrap();
        let target = scratch.path().join("target");
        let create_target = || {
            std::fs::create_dir_all(target.join("d")).unwrap();
            std::fs::write(target.join("d/extra"), "x").unwrap();
        };
        create_target();
        let change = async {
            match case {
                "unmount" => drop(fs.unmount(&p("/data"), false).await.unwrap()),
                "rename a subdirectory" => fs.rename("/data/s/d", "/data/s/e").await.unwrap(),
                "swap the source" => {
                    fs.rename("/data/s", "/data/old").await.unwrap();
                    fs.rename("/data/other", "/data/s").await.unwrap();
                }
                "swap the target" => {
                    std::fs::rename(&target, scratch.path().join("old")).unwrap();
                    create_target();
                }
                _ => drop(
                    fs.mount(MountRequest::new(p("/data/s/m"), "mem://m"))
                        .await
                        .unwrap(),
                ),
            }
        };
        let summary = mirror_around(&cluster, &fs, TreePath::Local(target.clone()), change).await;
        assert!(!summary.contains("failed: 0"), "{case}: {summary}");
        assert!(target.join("d/extra").exists(), "{case}");
    }
}
