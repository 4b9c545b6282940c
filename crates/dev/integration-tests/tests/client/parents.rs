//! The parent directories that a write creates, and directory markers.

use arustio_client::types::meta::command::CreateMode;
use arustio_client::{Client, CreateOptions, ErrorKind, FileSystem as _, FileWriter, ListOptions};
use arustio_testkit::test_cluster::{TestCluster, p};
use futures::TryStreamExt as _;

use crate::client::clients::{FileSystemExt as _, assert_fails};

/// Starts a write with a claim, which creates its parents.
async fn create(fs: &Client, path: &str) -> Box<dyn FileWriter> {
    let options = CreateOptions::new().parents(true).keep_claim();
    fs.create_with(&p(path), options).await.unwrap()
}

/// Returns the names of the entries of `/data` that a listing reports with a marker.
async fn marked(fs: &Client) -> Vec<String> {
    let entries = fs.list(&p("/data"), ListOptions::default());
    let entries: Vec<_> = entries.try_collect().await.unwrap();
    let entries = entries.iter().filter(|entry| entry.source.is_some());
    entries
        .map(|entry| entry.path.name().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn an_aborted_write_removes_the_parents_that_nothing_else_needs() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.create_dir_all("/data/marked").await.unwrap();
    cluster.put("full/f", "x");
    let first = create(&fs, "/data/new/a/b/first").await;
    let second = create(&fs, "/data/new/a/second").await;
    first.abort().await.unwrap();
    assert_eq!(fs.names("/data/new").await, ["a"]);
    second.abort().await.unwrap();
    for path in ["/data/marked/a/f", "/data/full/a/f"] {
        create(&fs, path).await.abort().await.unwrap();
    }
    for path in ["/data/new", "/data/marked/a", "/data/full/a"] {
        assert!(!fs.exists(path).await.unwrap(), "{path}");
    }
    assert_eq!(fs.names("/data").await, ["full", "marked"]);
}

#[tokio::test]
async fn a_write_that_loses_in_a_new_directory_shows_the_winner() {
    let (cluster, fs) = TestCluster::mounted().await;
    let writer = create(&fs, "/data/a/b/f").await;
    cluster.put("a/b/f", "winner");
    assert_fails(writer.commit().await.map(drop), ErrorKind::AlreadyExists);
    assert_eq!(fs.read_to_string("/data/a/b/f").await.unwrap(), "winner");
}

#[tokio::test]
async fn a_directory_reports_a_marker_only_if_it_has_one() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("listed/", "");
    cluster.put("probed/", "");
    let has_marker = async |path| fs.metadata(path).await.unwrap().source.is_some();
    assert!(has_marker("/data/probed").await);
    fs.create_dir_all("/data/made").await.unwrap();
    create(&fs, "/data/implicit/f")
        .await
        .commit()
        .await
        .unwrap();
    assert!(has_marker("/data/made").await && !has_marker("/data/implicit").await);
    // The listing of a parent does not show the markers of its subdirectories.
    assert_eq!(marked(&fs).await, ["made", "probed"]);
    fs.names("/data/listed").await;
    assert_eq!(marked(&fs).await, ["listed", "made", "probed"]);

    fs.create_dir_all("/data/implicit").await.unwrap();
    assert!(!has_marker("/data/implicit").await);
    let dir = p("/data/implicit");
    fs.write_marker(&dir, CreateMode::Exclusive).await.unwrap();
    assert!(has_marker("/data/implicit").await);
    assert_eq!(cluster.object("implicit/").unwrap(), "");
}
