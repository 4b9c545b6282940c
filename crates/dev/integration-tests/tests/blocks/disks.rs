//! Tests a server with several cache disks, one of which is removed while it runs.

use std::fs;
use std::time::Duration;

use arustio_block::config::DirectoryConfig;
use arustio_block_client::{BlockClient as _, BlockRead};
use arustio_testkit::test_cluster::TestServer;
use arustio_testkit::wait::eventually;
use arustio_types::{BlockKey, ByteSize};

use super::peer::{BlockNode as _, TEST_TIMEOUT, bytes_of, framed, key, start, store};

const LENGTH: usize = 64 << 10;
const BLOCKS: u64 = 40;

/// Returns the value of the metric `name` for the disk tier.
async fn metric(server: &TestServer, name: &str) -> f64 {
    server.metric(&format!("{name}{{tier=\"disk\"}}")).await
}

/// Waits until exactly `directories` cache directories are offline.
async fn wait_until_offline(server: &TestServer, directories: f64) {
    eventually(async || {
        let offline = metric(server, "arustio_block_directories_off").await;
        (offline == directories).then_some(()).ok_or(offline)
    })
    .await;
}

/// Returns the indexes of the cached blocks, and asserts that their bytes are correct.
async fn cached_blocks(server: &TestServer) -> Vec<u64> {
    let client = framed();
    let mut cached = Vec::new();
    for index in 0..BLOCKS {
        let key = block(index);
        let request = BlockRead {
            key,
            range: 0..LENGTH as u64,
            epoch: 3,
            lane: None,
        };
        let parts = client
            .read(&server.node(), request, TEST_TIMEOUT)
            .await
            .unwrap();
        let slices: Vec<&[u8]> = parts.iter().map(|part| &part.bytes[..]).collect();
        let bytes = slices.concat();
        if !bytes.is_empty() {
            assert!(bytes == bytes_of(&key, LENGTH), "block {index}");
            cached.push(index);
        }
    }
    cached
}

fn block(index: u64) -> BlockKey {
    key(9, index)
}

/// Writes all test blocks to the node.
async fn fill(server: &TestServer) {
    for index in 0..BLOCKS {
        store(server, block(index), LENGTH).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_one_disk_does_not_affect_the_others() {
    let root = tempfile::tempdir().unwrap();
    let directory = |name: &str| {
        let path = root.path().join(name);
        fs::create_dir(&path).unwrap();
        DirectoryConfig {
            path,
            capacity: ByteSize::mib(64),
        }
    };
    let directories = vec![directory("a"), directory("b")];
    let mut server = start(|config| {
        // Disable the memory tier, so that blocks are written directly to disk.
        config.block.memory.capacity = Some(ByteSize(0));
        config.block.disk.capacity = None;
        config.block.disk.directories = directories;
        config.block.disk.retry_after = Duration::from_millis(200);
    })
    .await;
    fill(&server).await;
    assert_eq!(cached_blocks(&server).await.len() as u64, BLOCKS);
    assert_eq!(metric(&server, "arustio_block_directories_off").await, 0.0);

    let a = root.path().join("a");
    let away = root.path().join("away");
    fs::rename(&a, &away).unwrap();
    let remaining = cached_blocks(&server).await.len() as u64;
    assert!(
        0 < remaining && remaining < BLOCKS,
        "{remaining} of {BLOCKS}"
    );
    wait_until_offline(&server, 1.0).await;
    fill(&server).await;
    assert_eq!(cached_blocks(&server).await.len() as u64, BLOCKS);

    fs::rename(&away, &a).unwrap();
    wait_until_offline(&server, 0.0).await;
    assert_eq!(cached_blocks(&server).await.len() as u64, BLOCKS);
    server.stop().await;
}
