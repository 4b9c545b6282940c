//! Conformance tests of the `BlockClient` contract, run over sockets and with shared descriptors.

use std::time::Duration;

use arustio_block_client::{
    BlockClient, BlockExtent, BlockPart, BlockRead, BlockSelector, BlockWriteResult, NodeError,
};
use arustio_testkit::size::test_size;
use arustio_types::cluster::{DataEndpoints, NodeInfo};
use arustio_types::{BlockKey, Checksum, MountId, NodeId};
use futures::future::join_all;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::peer::{BlockNode as _, TEST_TIMEOUT, bytes_of, clients, key, start, write};

const CHUNK: usize = 32 << 10;

/// Returns the contiguous ranges that `parts` cover. Asserts that the parts match the block's bytes
/// in `all`, are in ascending order, and do not overlap.
fn verified_ranges(all: &[u8], parts: &[BlockPart]) -> Vec<std::ops::Range<u64>> {
    let mut covered: Vec<std::ops::Range<u64>> = Vec::new();
    for part in parts {
        let start = part.offset as usize;
        let end = start + part.bytes.len();
        assert!(all[start..end] == part.bytes[..], "wrong bytes at {start}");
        match covered.last_mut() {
            Some(last) if last.end == part.offset => last.end = end as u64,
            Some(last) => {
                assert!(last.end < part.offset);
                covered.push(part.offset..end as u64);
            }
            None => covered.push(part.offset..end as u64),
        }
    }
    covered
}

/// Asserts that `parts` match the block's bytes in `all` and cover exactly the range `run`.
fn assert_single_range(all: &[u8], parts: &[BlockPart], run: std::ops::Range<u64>) {
    assert_eq!(verified_ranges(all, parts), std::slice::from_ref(&run));
}

/// A block client and the node that it sends requests to.
struct Fixture<'a> {
    client: &'a dyn BlockClient,
    node: NodeInfo,
}

impl Fixture<'_> {
    async fn read(&self, key: BlockKey, range: std::ops::Range<u64>) -> Vec<BlockPart> {
        let request = BlockRead {
            key,
            range,
            epoch: 3,
            lane: None,
        };
        self.client
            .read(&self.node, request, TEST_TIMEOUT)
            .await
            .unwrap()
    }

    async fn write(&self, write: arustio_block_client::NodeWrite) -> BlockWriteResult {
        self.client
            .write(&self.node, write, TEST_TIMEOUT)
            .await
            .unwrap()
    }

    async fn remove(&self, selector: BlockSelector) -> u64 {
        self.client
            .remove(&self.node, selector, TEST_TIMEOUT)
            .await
            .unwrap()
    }
}

#[tokio::test]
async fn socket_and_descriptor_clients_satisfy_the_contract() {
    for (_, client) in clients() {
        let mut server = start(|_| ()).await;
        let fixture = Fixture {
            client: &*client,
            node: server.node(),
        };
        blocks_are_stored_read_and_removed(&fixture).await;
        partial_blocks_have_gaps(&fixture).await;
        wrong_bytes_are_rejected(&fixture).await;
        cached_bytes_are_counted_per_extent(&fixture).await;
        random_ranges_are_exact(&fixture).await;
        concurrent_requests_get_their_own_responses(&fixture).await;
        canceling_reads_is_safe(&fixture).await;
        server.stop().await;
    }
}

async fn blocks_are_stored_read_and_removed(fixture: &Fixture<'_>) {
    let length = 1_000_000;
    let block_key = |index| key(1, index);
    assert!(
        fixture.read(block_key(0), 0..10).await.is_empty(),
        "expected a cache miss"
    );
    for index in 0..2 {
        let stored = fixture
            .write(write(block_key(index), length, 0..length))
            .await;
        assert_eq!(stored, BlockWriteResult::Stored);
    }
    let again = fixture.write(write(block_key(0), length, 0..length)).await;
    assert_eq!(again, BlockWriteResult::AlreadyPresent);
    // A range beyond the end is clipped.
    let parts = fixture.read(block_key(0), 900_001..1 << 20).await;
    assert_single_range(&bytes_of(&block_key(0), length), &parts, 900_001..1_000_000);
    assert!(
        fixture
            .read(block_key(0), 1_000_000..1 << 20)
            .await
            .is_empty()
    );

    assert!(fixture.remove(BlockSelector::Block(block_key(0))).await >= 1);
    assert!(fixture.read(block_key(0), 0..10).await.is_empty());
    assert!(!fixture.read(block_key(1), 0..10).await.is_empty());
    assert!(
        fixture
            .remove(BlockSelector::Content(block_key(1).content))
            .await
            >= 1
    );
    assert!(fixture.read(block_key(1), 0..10).await.is_empty());
    fixture.write(write(block_key(2), length, 0..length)).await;
    assert_eq!(
        fixture.remove(BlockSelector::Mount(MountId::new(99))).await,
        0
    );
    assert!(fixture.remove(BlockSelector::Mount(MountId::new(1))).await >= 1);
    assert!(fixture.read(block_key(2), 0..10).await.is_empty());
}

async fn partial_blocks_have_gaps(fixture: &Fixture<'_>) {
    let key = key(2, 5);
    let length = 8 * CHUNK;
    let all = bytes_of(&key, length);
    for run in [0..CHUNK, 3 * CHUNK..5 * CHUNK, 7 * CHUNK..8 * CHUNK] {
        let stored = fixture.write(write(key, length, run)).await;
        assert_eq!(stored, BlockWriteResult::Stored);
    }
    let parts = fixture.read(key, 0..length as u64).await;
    let chunk = CHUNK as u64;
    let runs = [0..chunk, 3 * chunk..5 * chunk, 7 * chunk..8 * chunk];
    assert_eq!(verified_ranges(&all, &parts), runs);
    let parts = fixture.read(key, chunk - 1..3 * chunk + 1).await;
    let runs = [chunk - 1..chunk, 3 * chunk..3 * chunk + 1];
    assert_eq!(verified_ranges(&all, &parts), runs);
    assert!(fixture.read(key, chunk..3 * chunk).await.is_empty());
}

async fn wrong_bytes_are_rejected(fixture: &Fixture<'_>) {
    let key = key(3, 0);
    let length = 4 * CHUNK;
    let all = bytes_of(&key, length);
    let mut wrong = write(key, length, 0..length);
    wrong.checksum = Checksum(wrong.checksum.0 ^ 1);
    let BlockWriteResult::Rejected(reason) = fixture.write(wrong).await else {
        panic!("the node accepted corrupt bytes")
    };
    assert!(reason.contains("checksum"), "{reason}");
    assert!(fixture.read(key, 0..10).await.is_empty());

    let mut outside = write(key, length, 0..length);
    outside.block_length = 10;
    let outside = fixture
        .client
        .write(&fixture.node, outside, TEST_TIMEOUT)
        .await;
    assert!(
        matches!(outside, Err(NodeError::Rejected { .. })),
        "expected the write to be rejected"
    );

    fixture.write(write(key, length, 0..length)).await;
    let mut other = write(super::peer::key(4, 0), length, 0..length);
    other.key = key;
    let BlockWriteResult::Rejected(reason) = fixture.write(other).await else {
        panic!("the node accepted different bytes under the same key")
    };
    assert!(reason.contains("different data"), "{reason}");
    let parts = fixture.read(key, 0..length as u64).await;
    assert_single_range(&all, &parts, 0..length as u64);
}

async fn cached_bytes_are_counted_per_extent(fixture: &Fixture<'_>) {
    let length = 3 * CHUNK;
    fixture.write(write(key(5, 0), length, 0..length)).await;
    fixture
        .write(write(key(5, 1), length, CHUNK..2 * CHUNK))
        .await;
    let run = |content, first, blocks| BlockExtent {
        content: key(content, 0).content,
        size: key(content, 0).size,
        first,
        blocks,
    };
    let extent = |content, blocks| run(content, 0, blocks);
    let second = run(5, 1, 1);
    let extents = [
        extent(5, 1),
        extent(5, 2),
        extent(6, 7),
        extent(5, 0),
        second,
    ];
    let cached = fixture
        .client
        .cached_bytes(&fixture.node, &extents, None, TEST_TIMEOUT)
        .await;
    let all = length as u64;
    let chunk = CHUNK as u64;
    assert_eq!(cached.unwrap(), [all, all + chunk, 0, 0, chunk]);
    let none = fixture
        .client
        .cached_bytes(&fixture.node, &[], None, TEST_TIMEOUT)
        .await;
    assert_eq!(none.unwrap(), [0_u64; 0]);
    let absurd = [extent(5, u64::MAX)];
    let rejected = fixture
        .client
        .cached_bytes(&fixture.node, &absurd, None, TEST_TIMEOUT)
        .await;
    assert!(
        matches!(rejected, Err(NodeError::Rejected { .. })),
        "expected the query to be rejected"
    );
}

/// Checks that reads of random ranges return exactly the requested bytes. The seed is fixed, so
/// every run uses the same ranges.
async fn random_ranges_are_exact(fixture: &Fixture<'_>) {
    let key = key(7, 3);
    let length = (1 << 20) - 77;
    let all = bytes_of(&key, length);
    fixture.write(write(key, length, 0..length)).await;
    let mut state = 0x5eed_u64;
    let mut below = |bound: u64| {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (state >> 33) % bound
    };
    for _ in 0..test_size(30, 100) {
        let start = below(length as u64);
        let end = (start + 1 + below(200_000)).min(length as u64);
        let parts = fixture.read(key, start..end).await;
        assert_single_range(&all, &parts, start..end);
    }
}

async fn concurrent_requests_get_their_own_responses(fixture: &Fixture<'_>) {
    let length = 5 * CHUNK;
    let writes = (0..40).map(|index| fixture.write(write(key(8, index), length, 0..length)));
    for stored in join_all(writes).await {
        assert_eq!(stored, BlockWriteResult::Stored);
    }
    let all: Vec<_> = (0..40)
        .map(|index| bytes_of(&key(8, index), length))
        .collect();
    let all = &all;
    let reads = (0..test_size(120_u64, 400)).map(|n| async move {
        let key = key(8, n % 40);
        let start = n * 17;
        let all = &all[n as usize % 40];
        let parts = fixture.read(key, start..start + 100_000).await;
        assert_single_range(all, &parts, start..start + 100_000);
    });
    join_all(reads).await;
}

async fn canceling_reads_is_safe(fixture: &Fixture<'_>) {
    let key = key(9, 0);
    let length = 1 << 20;
    let all = bytes_of(&key, length);
    fixture.write(write(key, length, 0..length)).await;
    let request = || BlockRead {
        key,
        range: 0..length as u64,
        epoch: 0,
        lane: None,
    };
    for micros in (0..2000).step_by(100) {
        let time_limit = Duration::from_micros(micros);
        let dropped = fixture.client.read(&fixture.node, request(), TEST_TIMEOUT);
        // Some reads complete before the timeout, and the others are canceled.
        let _ = tokio::time::timeout(time_limit, dropped).await;
    }
    let parts = fixture.read(key, 0..length as u64).await;
    assert_single_range(&all, &parts, 0..length as u64);
}

/// Checks that a read times out if the block node never responds. The test uses Tokio's paused
/// clock, which jumps to the timeout as soon as all tasks are idle.
#[tokio::test(start_paused = true)]
async fn reads_time_out_when_a_node_does_not_respond() {
    for (name, client) in clients() {
        let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = unresponsive.local_addr().unwrap().to_string();
        let node = NodeInfo {
            id: NodeId::new(1),
            address: address.clone(),
            weight: 1,
            draining: false,
            data: DataEndpoints {
                frames: Some(address),
                ..DataEndpoints::default()
            },
        };
        let request = BlockRead {
            key: key(9, 0),
            range: 0..1 << 20,
            epoch: 0,
            lane: None,
        };
        let started = Instant::now();
        let time_limit = Duration::from_millis(300);
        let result = client.read(&node, request, time_limit).await;
        assert!(result.is_err());
        assert!(
            started.elapsed() <= time_limit * 2,
            "{name}: {:?}",
            started.elapsed()
        );
    }
}
