//! What an open handle returns while other clients change the file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arustio_client::types::BlockSize;
use arustio_client::types::meta::setting::PathConf;
use arustio_client::{
    ByteSize, Client, ErrorKind, FileSystem as _, MountControl as _, OpenOptions, StatOptions,
};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, p, with_timeout};
use futures::StreamExt as _;

use crate::client::clients::{FileSystemExt as _, KillableClient, SHORT_SESSION_TTL, assert_fails};

const MIB: usize = 1 << 20;

#[tokio::test]
async fn handle_never_mixes_versions_when_its_object_is_replaced() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("f", vec![b'a'; 3 * MIB]);
    let reader = fs
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    assert_eq!(reader.read_at(0, 100).await.unwrap(), vec![b'a'; 100]);
    // The new object has the same length, so only the version distinguishes the two.
    cluster.put("f", vec![b'b'; 3 * MIB]);
    assert_fails(reader.read_at(2 * MIB as u64, 100).await, ErrorKind::Stale);
    match reader.read_at(0, 100).await {
        Ok(bytes) => assert_eq!(bytes, vec![b'a'; 100]),
        Err(error) => assert_eq!(error.kind(), ErrorKind::Stale),
    }
    // After a sync, a new handle reads the complete new version.
    fs.sync_all("/data").await;
    assert!(fs.read_to_string("/data/f").await.unwrap() == "b".repeat(3 * MIB));
}

#[tokio::test]
async fn stream_fails_with_stale_when_its_object_is_replaced() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| {
            config.read.whole_object = ByteSize::mib(1);
            config.read.part = ByteSize::mib(1);
            config.buffer_memory = Some(ByteSize::mib(8));
            config.read.cache = false;
        })
        .await;
    cluster.put("f", vec![b'a'; 8 * MIB]);
    let reader = fs
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    let mut bytes = reader.stream(0..u64::MAX);
    let mut read = bytes.next().await.unwrap().unwrap().len();
    cluster.put("f", vec![b'b'; 8 * MIB]);
    let ended = loop {
        match bytes.next().await {
            Some(Ok(chunk)) => {
                assert!(chunk.iter().all(|b| *b == b'a'));
                read += chunk.len();
            }
            other => break other,
        }
    };
    match ended {
        Some(Err(error)) => assert_eq!(error.kind(), ErrorKind::Stale),
        _ => assert_eq!(read, 8 * MIB, "the stream ended early without an error"),
    }
    assert!(
        read < 8 * MIB,
        "the stream should fetch only 1 MiB at a time"
    );
}

#[tokio::test]
async fn handle_reopens_once_if_its_first_read_is_stale() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("f", "first");
    let reader = fs
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    cluster.put("f", "second!");
    assert_eq!(reader.read_at(0, 100).await.unwrap(), "second!");
    assert_eq!(reader.status().size, 7);
    cluster.put("f", "thirdly");
    match reader.read_at(0, 100).await {
        Ok(bytes) => assert_eq!(bytes, "second!"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::Stale),
    }
}

/// Reads `/data/f` repeatedly until `stop` is set, and returns the number of successful reads.
/// Asserts that no read returns a version older than the last write that was acknowledged before
/// the file was opened.
async fn read_until_stopped(
    fs: Client,
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> u64 {
    let mut reads = 0;
    while !stop.load(Ordering::SeqCst) {
        let min_version = acknowledged.load(Ordering::SeqCst);
        match fs.read_to_string("/data/f").await {
            Ok(text) => {
                let seen: u64 = text.trim_start_matches('x').parse().unwrap();
                assert!(
                    seen >= min_version,
                    "read version {seen} after version {min_version} was closed"
                );
                reads += 1;
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::Stale, "{error}"),
        }
    }
    reads
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_after_a_close_sees_that_content_or_a_newer_one() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "0").await.unwrap();
    let acknowledged = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let mut readers = Vec::new();
    for _ in 0..2 {
        let reader = cluster.client().await;
        let reading = read_until_stopped(reader, Arc::clone(&acknowledged), Arc::clone(&stop));
        readers.push(tokio::spawn(reading));
    }
    for version in 1..=test_size(8u64, 25) {
        // Vary the length, so that a mix of two versions would not parse.
        let text = format!("{}{version}", "x".repeat(version as usize % 7));
        fs.overwrite("/data/f", &text).await.unwrap();
        acknowledged.store(version, Ordering::SeqCst);
        let other = cluster.client().await;
        assert_eq!(other.read_to_string("/data/f").await.unwrap(), text);
    }
    stop.store(true, Ordering::SeqCst);
    for reader in readers {
        assert!(
            with_timeout(reader).await.unwrap() > 0,
            "a reader never completed a read"
        );
    }
}

#[tokio::test]
async fn changing_the_block_size_does_not_affect_file_contents() {
    let (cluster, fs) = TestCluster::mounted().await;
    let size = |kib: u64| PathConf {
        block_size: BlockSize::from_bytes(kib << 10),
        ..PathConf::default()
    };
    let mut pattern = "abcdefghijklmnopqrstuvw".repeat((3 * MIB).div_ceil(23));
    pattern.truncate(3 * MIB);
    fs.set_conf(&p("/data"), size(1024), Vec::new())
        .await
        .unwrap();
    fs.write_new("/data/f", &pattern).await.unwrap();
    let before = fs
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    for kib in [64, 4096, 1024] {
        fs.set_conf(&p("/data"), size(kib), Vec::new())
            .await
            .unwrap();
        for client in [&fs, &cluster.client().await] {
            assert!(client.read_to_string("/data/f").await.unwrap() == pattern);
            let reader = client
                .open_with(&p("/data/f"), OpenOptions::default())
                .await
                .unwrap();
            let middle = reader.read_at(MIB as u64 - 5, 10).await.unwrap();
            assert_eq!(middle, pattern.as_bytes()[MIB - 5..MIB + 5]);
        }
        assert_eq!(
            before.read_at(2 * MIB as u64, 9).await.unwrap(),
            pattern.as_bytes()[2 * MIB..][..9]
        );
        let again = fs
            .write_new(&format!("/data/g{kib}"), &pattern)
            .await
            .unwrap();
        assert_eq!(again.status.block_size.bytes(), kib << 10);
        assert!(fs.read_to_string(&format!("/data/g{kib}")).await.unwrap() == pattern);
    }
}

#[tokio::test]
async fn known_version_can_be_opened_without_the_metadata_service() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "bytes").await.unwrap();
    let offline = KillableClient::connect(&cluster).await;
    let path = p("/data/f");
    offline.fs.read_to_string("/data/f").await.unwrap();
    let status = fs.stat(&path, StatOptions::default()).await.unwrap();
    offline.disconnect();
    // Let the client's cached mount entry expire.
    tokio::time::sleep(SHORT_SESSION_TTL).await;
    let options = OpenOptions::new().version(Arc::new(status));
    with_timeout(offline.fs.open_with(&path, options))
        .await
        .unwrap();
}
