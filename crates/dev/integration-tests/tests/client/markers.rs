//! Writing and deleting directory markers, and pruning directories that have none.

use arustio_client::types::meta::command::CreateMode::Overwrite;
use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, MountControl as _, MountRequest,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p, with_timeout};
use tempfile::TempDir;

use crate::client::clients::{FileSystemExt as _, PROFILES, PausingClient};
use crate::client::quick_clusters::mounted_as;

async fn has_marker(fs: &Client, path: &str) -> bool {
    let status = fs.metadata(path).await.unwrap();
    fs.has_marker(&status).await.unwrap()
}

async fn prune(fs: &Client, path: &str) {
    let top = p(&format!("/{}", path.split('/').nth(1).unwrap()));
    let path = p(path);
    with_timeout(fs.prune_dirs(&path, &top)).await.unwrap();
}

/// Mounts a new local directory at `/local`.
async fn mount_local(fs: &Client) -> TempDir {
    let store = TempDir::new().unwrap();
    let uri = format!("file://{}", store.path().display());
    fs.mount(MountRequest::new(p("/local"), uri)).await.unwrap();
    store
}

#[tokio::test]
async fn only_the_marker_key_is_written_and_deleted() {
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        fs.write_new("/data/d/f", "bytes").await.unwrap();
        fs.write_marker(&p("/data/d"), Overwrite).await.unwrap();
        fs.write_marker(&p("/data/new/e"), Overwrite).await.unwrap();
        assert_eq!(cluster.keys(), ["d/", "d/f", "new/e/"]);
        assert!(has_marker(&fs, "/data/d").await && !has_marker(&fs, "/data/new").await);

        // The namespace still has the marker that another application deletes.
        assert!(cluster.bucket().delete(BUCKET, "d/"));
        fs.write_marker(&p("/data/d"), Overwrite).await.unwrap();
        assert_eq!(cluster.keys(), ["d/", "d/f", "new/e/"]);

        // The namespace does not have the marker that another application writes.
        cluster.put("new/", "");
        for path in ["/data/d", "/data/d", "/data/new"] {
            fs.delete_marker(&p(path)).await.unwrap();
            assert!(!has_marker(&fs, path).await);
        }
        assert_eq!(cluster.keys(), ["d/f", "new/e/"]);

        let file = p("/data/d/f");
        let written = fs.write_marker(&file, Overwrite).await.map(drop);
        for result in [written, fs.delete_marker(&file).await] {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::NotADirectory);
        }
        assert!(fs.pending_ops().await.is_empty());
    }
}

#[tokio::test]
async fn a_rename_without_markers_leaves_only_the_keys_of_files() {
    let (cluster, fs) = TestCluster::mounted().await;
    let rename = async |from: &str, to: &str| {
        with_timeout(fs.rename_without_markers(&p(from), &p(to))).await
    };
    fs.write_new("/data/a/b/f", "bytes").await.unwrap();
    cluster.s3.stats().reset();
    rename("/data/a/b/f", "/data/c/d/f").await.unwrap();
    rename("/data/c/d", "/data/e/g/h").await.unwrap();
    assert_eq!(cluster.keys(), ["e/g/h/f"]);
    let requests = cluster.s3.stats().snapshot();
    assert_eq!(requests.requests(S3Operation::PutObject), 0);

    rename("/data/missing", "/data/new/f").await.unwrap_err();
    rename("/data/e", "/data/e/new/e").await.unwrap_err();
    let _store = mount_local(&fs).await;
    rename("/data/e", "/local/new/e").await.unwrap_err();
    assert_eq!(fs.names("/data").await.len(), 1);
    assert!(fs.names("/local").await.is_empty());
    assert!(fs.pending_ops().await.is_empty());
}

#[tokio::test]
async fn a_marker_that_the_store_does_not_delete_is_an_error_and_stays_visible() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_marker(&p("/data/d"), Overwrite).await.unwrap();
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::DeleteObject));
    let error = fs.delete_marker(&p("/data/d")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert!(has_marker(&fs, "/data/d").await);
}

#[tokio::test]
async fn pruning_stops_at_markers_and_at_objects_that_only_the_store_has() {
    let (cluster, fs) = TestCluster::mounted().await;
    for dir in ["plain", "marked", "used", "top"] {
        let file = format!("/data/{dir}/a/b/f");
        fs.write_new(&file, "bytes").await.unwrap();
        fs.rm(&file).await.unwrap();
    }
    cluster.put("marked/", "");
    cluster.put("used/g", "bytes");
    for dir in ["plain", "marked", "used"] {
        prune(&fs, &format!("/data/{dir}/a/b")).await;
    }
    let path = p("/data/top/a/b");
    let top = p("/data/top");
    fs.prune_dirs(&path, &top).await.unwrap();
    assert_eq!(cluster.keys(), ["marked/", "top/", "used/g"]);
    assert!(!fs.exists("/data/plain").await.unwrap());
    for dir in ["marked", "used", "top"] {
        assert!(fs.exists(format!("/data/{dir}")).await.unwrap());
        assert!(!fs.exists(format!("/data/{dir}/a")).await.unwrap());
    }
}

#[tokio::test]
async fn pruning_does_not_wait_for_a_write() {
    let (cluster, fs) = TestCluster::mounted().await;
    let _store = mount_local(&fs).await;
    let other = cluster.client().await;
    for dir in ["/data/a/b", "/local/a/b"] {
        let old = format!("{dir}/old");
        let new = p(&format!("{dir}/new"));
        fs.write_new(&old, "old").await.unwrap();
        let mut writer = other.create_with(&new, CreateOptions::new()).await.unwrap();
        fs.rm(&old).await.unwrap();
        prune(&fs, dir).await;
        writer.write("new".into()).await.unwrap();
        writer.commit().await.unwrap();
        assert_eq!(fs.read_to_string(new.as_str()).await.unwrap(), "new");
    }
}

#[tokio::test]
async fn a_write_succeeds_at_whatever_step_its_directory_is_pruned() {
    let (cluster, fs) = TestCluster::mounted().await;
    let _store = mount_local(&fs).await;
    let kinds = ["data/new", "local/overwrite", "data/overwrite", "local/new"];
    for kind in &kinds[..test_size(2, 4)] {
        for rpcs in 0.. {
            let dir = format!("/{kind}{rpcs}/d");
            let old = format!("{dir}/old");
            let new = format!("{dir}/new");
            fs.write_new(&old, "old").await.unwrap();
            let writer = PausingClient::connect(&cluster).await;
            writer.pause_after(rpcs);
            let mut write = if kind.ends_with("new") {
                writer.fs.write_new(&new, "new")
            } else {
                writer.fs.overwrite(&new, "new")
            };
            tokio::select! {
                result = &mut write => {
                    result.unwrap();
                    assert!(rpcs > 2, "the writer was never paused");
                    break;
                }
                () = writer.paused() => {}
            }
            fs.rm(&old).await.unwrap();
            prune(&fs, &dir).await;
            writer.resume();
            write.await.unwrap();
            assert_eq!(fs.names(&dir).await, ["new"], "{dir}");
            assert_eq!(fs.read_to_string(&new).await.unwrap(), "new");
        }
    }
}

#[tokio::test]
async fn a_local_directory_has_a_marker_while_it_is_empty() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let store = mount_local(&fs).await;
    let dir = p("/local/a/b");
    fs.write_marker(&dir, Overwrite).await.unwrap();
    assert!(has_marker(&fs, "/local/a/b").await && !has_marker(&fs, "/local/a").await);
    fs.delete_marker(&dir).await.unwrap();
    assert!(!store.path().join("a/b").exists());

    fs.write_new("/local/a/b/f", "bytes").await.unwrap();
    fs.write_marker(&dir, Overwrite).await.unwrap();
    assert!(!has_marker(&fs, "/local/a/b").await);
    fs.delete_marker(&dir).await.unwrap();
    fs.rm("/local/a/b/f").await.unwrap();
    std::fs::write(store.path().join("a/unsynced"), "bytes").unwrap();
    prune(&fs, "/local/a/b").await;
    assert!(!store.path().join("a/b").exists());
    assert_eq!(fs.names("/local/a").await, ["unsynced"]);
    fs.rm("/local/a/unsynced").await.unwrap();
    prune(&fs, "/local/a").await;
    assert!(!store.path().join("a").exists());
    assert!(fs.names("/local").await.is_empty());
}
