//! Tests with directories that are deleted by another client or directly in the store.

use arustio_client::{ErrorKind, FileSystem as _, MountControl as _, MountRequest, SyncOptions};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};

use crate::clients::{FileSystemExt as _, PausingClient};

#[tokio::test]
async fn l3_mkdir_with_parents_recreates_a_directory_that_was_deleted_in_the_bucket() {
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
async fn t2_a_deleted_root_directory_is_unavailable_to_a_client_that_has_it_open() {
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
async fn t2_a_recursive_sync_tolerates_a_deletion_before_any_of_its_requests() {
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
