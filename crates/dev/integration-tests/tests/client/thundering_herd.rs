//! Many clients read the same uncached bytes concurrently, and some of them fail.
//!
//! The tests do not depend on timing: anything that must happen before a lease or a timeout expires
//! has a minute to do so.

use std::sync::Arc;
use std::time::Duration;

use arustio_block_client::{
    BlockLease, BlockPart, NodeError, ReadOrLeaseRequest, ReadOrLeaseResponse,
};
use arustio_client::types::cluster::ClusterView;
use arustio_client::{
    Builder, ByteSize, Client, ErrorKind, FileReader, FileSystem as _, OpenOptions,
};
use arustio_server::ServerConfig;
use arustio_testkit::s3::{FaultAction, FaultRule, OperationStats, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, TestServer, p, with_timeout};
use arustio_types::client_usage::BypassReason;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::join_all;

use crate::client::clients::{FileSystemExt as _, KillableClient, builder_with_view};
use crate::client::fake_blocks::{FakeBlocks, ResponseOverrides};
use crate::client::no_blocks::NoBlocks;
use crate::client::nodes::{admin, wait_for_node_state};

const MIB: usize = 1 << 20;
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// An effectively unlimited value for `read.fill_wait`, the time that a reader waits for another
/// client to cache the data.
const UNLIMITED_FILL_WAIT: Duration = Duration::from_secs(24 * 3600);
const CLIENTS: usize = 8;

fn pattern(salt: u64, length: usize) -> Bytes {
    let word = |at: u64| {
        (at ^ salt)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .to_le_bytes()
    };
    // The period is a prime number of words, so no two blocks or chunks are equal.
    let period: Vec<u8> = (0..8_191).flat_map(word).collect();
    Bytes::from(period.repeat(length.div_ceil(period.len()))).slice(..length)
}

/// Starts a cluster with a bucket mounted at `/data` and long fill leases (rights to fetch a
/// missing range from the store).
async fn cluster(configure: impl FnOnce(&mut ServerConfig)) -> TestCluster {
    let with_long_leases = |config: &mut ServerConfig| {
        config.block.fill.lease = LONG_TIMEOUT;
        configure(config);
    };
    let (cluster, _) = TestCluster::mounted_with(Profile::Aws, with_long_leases).await;
    cluster
}

/// Connects `CLIENTS` clients. If one of them needs uncached data that another client is already
/// fetching, it waits for that fetch, with a timeout that no test reaches.
async fn herd(cluster: &TestCluster) -> Vec<Client> {
    let connect = |_| cluster.client_with(|config| config.read.fill_wait = LONG_TIMEOUT);
    join_all((0..CLIENTS).map(connect)).await
}

async fn open(fs: &Client) -> Arc<dyn FileReader> {
    let reader = fs.open_with(&p("/data/f"), OpenOptions::default()).await;
    reader.unwrap().into()
}

async fn open_all(herd: &[Client]) -> Vec<Arc<dyn FileReader>> {
    join_all(herd.iter().map(open)).await
}

async fn read_all(reader: &Arc<dyn FileReader>) -> arustio_client::Result<Vec<u8>> {
    let chunks: Vec<Bytes> = reader.stream(0..u64::MAX).try_collect().await?;
    Ok(chunks.concat())
}

/// Puts the object `f` into the bucket and syncs it into the namespace.
async fn put(cluster: &TestCluster, bytes: impl Into<Bytes>) {
    cluster.put("f", bytes);
    cluster.client().await.sync_all("/data").await;
}

/// Returns the store's `GetObject` statistics, and resets all statistics.
fn take_get_stats(cluster: &TestCluster) -> OperationStats {
    cluster
        .s3
        .stats()
        .snapshot_and_reset()
        .of(S3Operation::GetObject)
}

/// Delays every `GetObject` response, so that the reads of all clients overlap.
fn delay_gets(cluster: &TestCluster) {
    let delay = FaultAction::Delay(Duration::from_millis(200));
    cluster.fault(FaultRule::new(delay).on(S3Operation::GetObject));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eight_concurrent_cold_reads_of_a_file_cost_one_request() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(1, 12 * MIB + 77);
    put(&cluster, bytes.clone()).await;
    delay_gets(&cluster);
    let herd = herd(&cluster).await;
    let readers = open_all(&herd).await;
    take_get_stats(&cluster);
    let all = with_timeout(join_all(readers.iter().map(read_all))).await;
    for result in all {
        assert!(result.unwrap() == bytes, "wrong bytes");
    }
    let cost = take_get_stats(&cluster);
    assert_eq!(cost.bytes_out, bytes.len() as u64);
    assert_eq!(
        cost.requests, 1,
        "the holder of the first block should fetch the whole object"
    );
    let stats = readers.iter().map(|reader| reader.stats());
    let (ufs, cached) = stats.fold((0, 0), |(ufs, cached), stats| {
        (ufs + stats.ufs_bytes, cached + stats.cache_bytes)
    });
    assert_eq!(ufs, bytes.len() as u64);
    assert_eq!(cached, ufs * (CLIENTS as u64 - 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_file_is_read_from_the_store_once() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(2, test_size(17, 24) * MIB);
    put(&cluster, bytes.clone()).await;
    delay_gets(&cluster);
    let readers = open_all(&herd(&cluster).await).await;
    take_get_stats(&cluster);
    for result in with_timeout(join_all(readers.iter().map(read_all))).await {
        assert!(result.unwrap() == bytes, "wrong bytes");
    }
    assert_eq!(take_get_stats(&cluster).bytes_out, bytes.len() as u64);
}

/// Checks that data is fetched from the store only once, even if the store is faster than the block
/// node. The fetching client must wait for buffer space instead of leaving data uncached, because
/// other readers are waiting for that data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_fill_buffer_causes_no_extra_store_reads_while_others_wait() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(9, test_size(17, 24) * MIB);
    put(&cluster, bytes.clone()).await;
    delay_gets(&cluster);
    let small_buffer_client = |_| {
        cluster.client_with(|config| {
            config.read.fill_wait = UNLIMITED_FILL_WAIT;
            config.read.fill_buffer = ByteSize::kib(512);
        })
    };
    let herd = join_all((0..CLIENTS).map(small_buffer_client)).await;
    let readers = open_all(&herd).await;
    take_get_stats(&cluster);
    for result in with_timeout(join_all(readers.iter().map(read_all))).await {
        assert!(result.unwrap() == bytes, "wrong bytes");
    }
    assert_eq!(take_get_stats(&cluster).bytes_out, bytes.len() as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_random_read_of_eight_clients_costs_min_fetch_once() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(3, 6 * MIB);
    put(&cluster, bytes.clone()).await;
    delay_gets(&cluster);
    let readers = open_all(&herd(&cluster).await).await;
    take_get_stats(&cluster);
    let at = 4 * MIB + 300_000;
    let reads = readers.iter().map(|reader| reader.read_at(at as u64, 1000));
    for result in with_timeout(join_all(reads)).await {
        assert_eq!(result.unwrap(), bytes[at..at + 1000]);
    }
    let cost = take_get_stats(&cluster);
    assert_eq!((cost.bytes_out, cost.requests), (256 << 10, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_client_takes_over_when_the_lease_holder_is_killed() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(4, 9 * MIB);
    put(&cluster, bytes.clone()).await;
    let herd = herd(&cluster).await;
    let readers = open_all(&herd).await;
    let killable = KillableClient::connect(&cluster).await;
    let fs = killable.fs.clone();
    let hang_rule = FaultRule::new(FaultAction::Hang);
    let hang_rule = cluster.fault(hang_rule.on(S3Operation::GetObject).times(1));
    take_get_stats(&cluster);
    let dying = killable.start(async move { read_all(&open(&fs).await).await });
    // The client that will be killed now holds the leases for the whole file.
    cluster.wait_for_fault(hang_rule).await;
    let reading = join_all(readers.iter().map(read_all));
    let killing = async {
        killable.kill().await;
        drop(dying);
    };
    let (all, ()) = with_timeout(async { tokio::join!(reading, killing) }).await;
    for result in all {
        assert!(result.unwrap() == bytes, "wrong bytes");
    }
    let cost = take_get_stats(&cluster);
    assert_eq!(cost.bytes_out, bytes.len() as u64);
    assert_eq!(
        cost.requests, 2,
        "expected the request that hung and that of the next holder"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_whose_store_hangs_loses_its_lease_to_the_next() {
    let cluster = cluster(|config| config.block.fill.lease = Duration::from_millis(300)).await;
    let bytes = pattern(5, MIB);
    put(&cluster, bytes.clone()).await;
    let herd = herd(&cluster).await;
    let readers = open_all(&herd).await;
    let stuck = cluster.client().await;
    let hang_rule = FaultRule::new(FaultAction::Hang).on(S3Operation::GetObject);
    let hang_rule = cluster.fault(hang_rule.times(1));
    let hanging = tokio::spawn(async move { read_all(&open(&stuck).await).await });
    cluster.wait_for_fault(hang_rule).await;
    for result in with_timeout(join_all(readers.iter().map(read_all))).await {
        assert!(result.unwrap() == bytes, "wrong bytes");
    }
    hanging.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_waiting_for_a_replaced_version_never_mix_versions() {
    let cluster = cluster(|_| ()).await;
    put(&cluster, vec![b'a'; 5 * MIB]).await;
    let herd = herd(&cluster).await;
    let readers = open_all(&herd).await;
    // This reader has already returned bytes, so it cannot switch to the new version.
    let pinned_reader = open(&herd[0]).await;
    assert_eq!(pinned_reader.read_at(0, 10).await.unwrap(), vec![b'a'; 10]);
    delay_gets(&cluster);
    cluster.put("f", vec![b'b'; 5 * MIB]);
    let late = pinned_reader.read_at(4 * MIB as u64, 10);
    let all = join_all(readers.iter().map(read_all));
    let (late, all) = with_timeout(async { tokio::join!(late, all) }).await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Stale);
    for result in all {
        match result {
            Ok(bytes) => assert!(bytes == vec![b'b'; 5 * MIB], "the read mixed two versions"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Stale),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_capacity_does_not_delay_readers() {
    let no_space = |config: &mut ServerConfig| {
        config.block.memory.capacity = Some(ByteSize(0));
        config.block.disk.capacity = Some(ByteSize(0));
    };
    let no_lease = |config: &mut ServerConfig| config.block.fill.leases = 0;
    let clusters = [cluster(no_space).await, cluster(no_lease).await];
    for (cluster, salt) in clusters.into_iter().zip(6..) {
        let bytes = pattern(salt, 3 * MIB);
        put(&cluster, bytes.clone()).await;
        let readers = open_all(&herd(&cluster).await).await;
        for result in with_timeout(join_all(readers.iter().map(read_all))).await {
            assert!(result.unwrap() == bytes, "wrong bytes");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_falls_back_to_the_store_after_fill_wait() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(8, 3 * MIB);
    put(&cluster, bytes.clone()).await;
    let stuck = cluster.client().await;
    let hang_rule = FaultRule::new(FaultAction::Hang).on(S3Operation::GetObject);
    let hang_rule = cluster.fault(hang_rule.times(1));
    let hanging = tokio::spawn(async move { read_all(&open(&stuck).await).await });
    cluster.wait_for_fault(hang_rule).await;
    for wait in [Duration::ZERO, Duration::from_millis(200)] {
        let fs = cluster
            .client_with(|config| config.read.fill_wait = wait)
            .await;
        let reader = open(&fs).await;
        assert!(
            with_timeout(read_all(&reader)).await.unwrap() == bytes,
            "wrong bytes"
        );
    }
    hanging.abort();
}

/// A set of independent block nodes, and a cluster view that lists them.
struct Nodes {
    servers: Vec<TestServer>,
    view: ClusterView,
}

impl Nodes {
    async fn start(cluster: &TestCluster) -> Self {
        let admin = admin(cluster);
        let mut servers = Vec::new();
        let mut nodes = Vec::new();
        for _ in 0..3 {
            let mut server = cluster.block_node(|config| config.block.fill.lease = LONG_TIMEOUT);
            server.start().await;
            nodes.push(
                wait_for_node_state(&admin, &server.address(), "serves")
                    .await
                    .entry
                    .node,
            );
            servers.push(server);
        }
        Self {
            servers,
            view: ClusterView { epoch: 1, nodes },
        }
    }

    async fn herd(&self, cluster: &TestCluster) -> Vec<Client> {
        let client = async |_| {
            let mut config = cluster.client_config();
            config.read.fill_wait = LONG_TIMEOUT;
            let builder = builder_with_view(self.view.clone(), config);
            builder.connect().await.unwrap()
        };
        join_all((0..CLIENTS).map(client)).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_of_several_nodes_are_read_from_the_store_once() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(10, 15 * MIB + 1);
    put(&cluster, bytes.clone()).await;
    delay_gets(&cluster);
    let nodes = Nodes::start(&cluster).await;
    let readers = open_all(&nodes.herd(&cluster).await).await;
    take_get_stats(&cluster);
    for result in with_timeout(join_all(readers.iter().map(read_all))).await {
        assert!(result.unwrap() == bytes, "wrong bytes");
    }
    let cost = take_get_stats(&cluster);
    assert_eq!((cost.bytes_out, cost.requests), (bytes.len() as u64, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_stay_correct_while_all_nodes_stop_one_by_one() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(11, 15 * MIB + 1);
    put(&cluster, bytes.clone()).await;
    let mut nodes = Nodes::start(&cluster).await;
    let readers = open_all(&nodes.herd(&cluster).await).await;
    let mut reads = Box::pin(join_all(readers.iter().map(read_all)));
    let stopping = async {
        for server in &mut nodes.servers {
            server.stop().await;
        }
    };
    let all = with_timeout(async {
        tokio::select! {
            all = &mut reads => all,
            () = stopping => reads.await,
        }
    });
    for result in all.await {
        assert!(result.unwrap() == bytes, "wrong bytes");
    }
    // Reads still succeed when no node is left.
    let late = readers[0].read_at(7 * MIB as u64, 1000);
    assert_eq!(
        with_timeout(late).await.unwrap(),
        bytes[7 * MIB..7 * MIB + 1000]
    );
}

/// The ways in which a fake block node mishandles a request for a fill lease (the right to fetch a
/// missing range from the store). The fake node never caches any data.
#[derive(Debug, Clone, Copy)]
enum Misbehavior {
    /// The node immediately responds with neither data nor a lease, as if the wait for another
    /// client had timed out.
    EmptyOffer,
    /// The node returns all bytes, some of them twice, and also a lease to fetch the whole range
    /// from the store.
    Overlap,
    /// The node always grants a lease to fetch only the middle of the requested range from the
    /// store.
    Middle,
    /// The node does not respond to the lease request.
    Timeout,
    /// The node grants leases to fetch ranges from the store, but then rejects the fetched data.
    RejectsFills,
    /// Directs every reader to bypass the cache, for the given reason.
    Bypass(BypassReason),
}

/// A fake block node that mishandles fill leases (rights to fetch a missing range from the store).
/// Any bytes that it returns are correct.
#[derive(Debug)]
struct MisbehavingNode {
    misbehavior: Misbehavior,
    bytes: Bytes,
}

impl MisbehavingNode {
    fn part(&self, want: &ReadOrLeaseRequest, range: std::ops::Range<u64>) -> BlockPart {
        let start = want.key.start();
        let bytes = (start + range.start) as usize..(start + range.end) as usize;
        BlockPart {
            offset: range.start,
            bytes: self.bytes.slice(bytes),
        }
    }
}

impl ResponseOverrides for MisbehavingNode {
    fn want(&self, want: &ReadOrLeaseRequest) -> Option<Result<ReadOrLeaseResponse, NodeError>> {
        let std::ops::Range { start, end } = want.range;
        let lease = |range| BlockLease {
            id: 1,
            range,
            ttl: Duration::from_secs(3),
        };
        let middle = (start + 1).min(end)..end.saturating_sub(1).max(start + 1).min(end);
        let mut offer = ReadOrLeaseResponse::default();
        match self.misbehavior {
            Misbehavior::EmptyOffer => {}
            Misbehavior::Timeout => {
                return Some(Err(NodeError::Timeout {
                    address: "nowhere".to_owned(),
                    after: Duration::ZERO,
                }));
            }
            Misbehavior::Bypass(reason) => offer.bypass = Some(reason),
            Misbehavior::RejectsFills => offer.leases = vec![lease(start..end)],
            Misbehavior::Middle if middle.is_empty() => {}
            Misbehavior::Middle => offer.leases = vec![lease(middle)],
            Misbehavior::Overlap => {
                offer.parts = vec![self.part(want, middle.clone()), self.part(want, start..end)];
                offer.leases = vec![lease(start..end)];
            }
        }
        Some(Ok(offer))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_get_correct_bytes_from_a_node_that_mishandles_leases() {
    let cluster = cluster(|_| ()).await;
    let bytes = pattern(9, 9 * MIB + 5);
    put(&cluster, bytes.clone()).await;
    for misbehavior in [
        Misbehavior::EmptyOffer,
        Misbehavior::Overlap,
        Misbehavior::Middle,
        Misbehavior::Timeout,
        Misbehavior::RejectsFills,
        Misbehavior::Bypass(BypassReason::NodeBusy),
        Misbehavior::Bypass(BypassReason::Uncacheable),
    ] {
        let blocks = Arc::new(FakeBlocks {
            overrides: MisbehavingNode {
                misbehavior,
                bytes: bytes.clone(),
            },
            nodes: NoBlocks,
        });
        let mut config = cluster.client_config();
        // A client that waited for a fill would make the test time out.
        config.read.fill_wait = LONG_TIMEOUT;
        let builder = Builder::isolated().config(config).blocks(blocks);
        let fs = builder.connect().await.unwrap();
        let reader = open(&fs).await;
        assert!(
            with_timeout(read_all(&reader)).await.unwrap() == bytes,
            "{misbehavior:?}"
        );
        let at = 4 * MIB - 100;
        let partial = with_timeout(reader.read_at(at as u64, 200)).await.unwrap();
        assert_eq!(partial, bytes[at..at + 200], "{misbehavior:?}");
    }
}
