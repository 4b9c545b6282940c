//! Open files as the traits of `tokio::io` and `std::fmt`.

use std::io::SeekFrom;

use arustio_client::object_store::ArustioStore;
use arustio_client::{Builder, Client, ErrorKind};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{SECRET, TestCluster};
use object_store::ObjectStoreExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

use crate::client::cancellation::close_and_assert_nothing_is_left;
use crate::client::clients::{assert_fails, multipart_content};
use crate::client::freshness::allow_cached_metadata;

#[tokio::test]
async fn shutdown_commits_the_file_once() {
    let (cluster, fs) = TestCluster::mounted().await;
    for contents in [multipart_content(), "small".to_owned(), String::new()] {
        let mut writer = fs.create("/data/f").await.unwrap().into_async_write();
        tokio::io::copy(&mut contents.as_bytes(), &mut writer)
            .await
            .unwrap();
        writer.shutdown().await.unwrap();
        assert!(cluster.object("f").unwrap() == contents);

        writer.shutdown().await.unwrap();
        writer.flush().await.unwrap();
        writer.write_all(b"late").await.unwrap_err();
        let size = writer.commit().await.unwrap().status.size;
        assert_eq!(size, contents.len() as u64);
    }
}

#[tokio::test]
async fn a_failed_shutdown_keeps_failing_and_a_flush_stores_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    let mut flushed = fs.create("/data/flushed").await.unwrap().into_async_write();
    flushed.write_all(b"x").await.unwrap();
    flushed.flush().await.unwrap();
    drop(flushed);

    let mut denied = fs.create("/data/denied").await.unwrap().into_async_write();
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject));
    for _ in 0..2 {
        let error = denied.shutdown().await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
    }
    close_and_assert_nothing_is_left(&cluster, &fs).await;
    assert!(cluster.keys().is_empty());
}

#[tokio::test]
async fn an_open_file_reads_lines_and_seeks() {
    fn shared_between_threads<T: Send + Sync>(value: T) -> T {
        value
    }
    let (_cluster, fs) = TestCluster::mounted().await;
    fs.write("/data/f", "one\ntwo\nthree").await.unwrap();
    let file = fs.open("/data/f").await.unwrap().into_async_read();
    let mut lines = shared_between_threads(file).lines();
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "one");
    assert_eq!(lines.get_mut().stream_position().await.unwrap(), 4);
    lines.get_mut().seek(SeekFrom::End(-3)).await.unwrap();
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "ree");
    assert_eq!(lines.next_line().await.unwrap(), None);
}

/// Returns a client whose namespace has an uncached version of `/data/f` that the store has replaced.
async fn with_outdated_file() -> (TestCluster, Client) {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    cluster.put("f", "old");
    fs.metadata("/data/f").await.unwrap();
    cluster.put("f", "new and longer");
    (cluster, fs)
}

#[tokio::test]
async fn the_version_is_fixed_once_the_size_is_revealed() {
    let (_cluster, fs) = with_outdated_file().await;
    let file = fs.open("/data/f").await.unwrap();
    let mut cursor = fs.open("/data/f").await.unwrap().into_async_read();
    let size = file.status().size;
    cursor.seek(SeekFrom::End(-1)).await.unwrap();

    assert_fails(file.read_at(size - 1, 1).await, ErrorKind::Stale);
    // The failure has refreshed the entry, so opening the file again succeeds.
    assert_eq!(fs.open("/data/f").await.unwrap().status().size, 14);
    let error = cursor.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StaleNetworkFileHandle);
}

#[tokio::test]
async fn a_read_that_has_revealed_nothing_switches_to_the_current_version() {
    let (cluster, fs) = with_outdated_file().await;
    let file = fs.open("/data/f").await.unwrap();
    assert!(!format!("{file:?}").contains("size"));
    let mut text = String::new();
    file.into_async_read()
        .read_to_string(&mut text)
        .await
        .unwrap();
    assert_eq!(text, "new and longer");

    cluster.put("g", "old");
    fs.metadata("/data/g").await.unwrap();
    cluster.put("g", "new and longer");
    let store = ArustioStore::new(fs.clone(), "/data").unwrap();
    store.copy(&"g".into(), &"h".into()).await.unwrap();
    assert_eq!(cluster.object("h").unwrap(), "new and longer");
}

#[tokio::test]
async fn debug_output_is_short_and_has_no_secrets() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write("/data/f", SECRET).await.unwrap();
    let mut cursor = fs.open("/data/f").await.unwrap().into_async_read();
    cursor.read_u8().await.unwrap();
    let mut writer = fs.create("/data/g").await.unwrap();
    writer.write(SECRET.into()).await.unwrap();
    let store = ArustioStore::new(fs.clone(), "/data").unwrap();
    let upload = store.put_multipart(&"h".into()).await.unwrap();
    let entries = fs.read_dir("/data").await.unwrap();
    let request = cluster.mount_request("/other", "s3://other");
    let handles = format!(
        "{:?}",
        (&fs, cursor, writer, store, upload, entries, request)
    );
    assert!(handles.len() < 1_000, "{handles}");

    let builder = Builder::isolated().config(cluster.client_config().token(SECRET));
    let settings = format!("{builder:?}");
    assert!(settings.len() < 2_000, "{settings}");
    assert!(!(handles + &settings).contains(SECRET));
}
