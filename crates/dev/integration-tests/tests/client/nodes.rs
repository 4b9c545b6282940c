//! Tests with several block nodes: block placement, and nodes that drain, die, restart, are
//! removed, or are duplicated.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_admin::{Admin, BlockNode};
use arustio_block_client::{
    BlockClient as _, BlockExtent, BlockPart, BlockRead, FramedBlocks, NodeError,
    ReadOrLeaseRequest, ReadOrLeaseResponse,
};
use arustio_client::types::cluster::{DataEndpoints, NodeChange, NodeInfo};
use arustio_client::types::meta::command::Principal;
use arustio_client::types::meta::setting::PathConf;
use arustio_client::types::meta::{Command, RequestContext};
use arustio_client::types::{BlockKey, BlockSize};
use arustio_client::{
    Builder, CacheControl as _, Client, ErrorKind, FileSystem as _, FsError, LoadEvent,
    LoadOptions, MountControl as _, OpenOptions, ReadStats, StatOptions,
};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::epoch::ViewEpochHint;
use arustio_meta_client::{ClusterIdentity, MetadataClient as _, RemoteMetadata};
use arustio_proto::node::v1::HeartbeatRequest;
use arustio_proto::node::v1::node_service_client::NodeServiceClient;
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{TestCluster, TestServer, eventually, p, with_timeout};
use arustio_types::NodeId;
use arustio_types::client_usage::BypassReason;
use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt as _;
use tonic::transport::Endpoint;

use crate::client::clients::FileSystemExt as _;
use crate::client::fake_blocks::{FakeBlocks, ResponseOverrides};
use crate::client::process::Process;

const BLOCK: u64 = 64 << 10;
const BLOCKS: u64 = 128;
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Configures frequent heartbeats. A node is considered down only after it misses hundreds in a
/// row.
fn fast_heartbeats(config: &mut ServerConfig) {
    config.metadata.nodes.heartbeat = Duration::from_millis(50);
    config.metadata.nodes.expiry = Duration::from_secs(20);
}

/// Starts a cluster whose server has no block node, with the bucket mounted at `/data`.
async fn metadata_only() -> TestCluster {
    let change = |config: &mut ServerConfig| {
        config.server.role = vec![Role::Metadata];
        fast_heartbeats(config);
    };
    let (cluster, _) = TestCluster::mounted_with(Profile::Aws, change).await;
    cluster
}

/// Marks a dead node as down by sending a final heartbeat in its name, so that the test need not
/// wait for its expiry.
async fn mark_down(cluster: &TestCluster, node: &BlockNode) {
    let entry = &node.entry;
    let final_heartbeat = HeartbeatRequest {
        caller: None,
        node: entry.node.id.get(),
        instance: Some(entry.instance.into()),
        address: entry.node.address.clone(),
        leaving: true,
        ..HeartbeatRequest::default()
    };
    let metadata = format!("http://{}", cluster.client_config().addresses[0]);
    let endpoint = Endpoint::from_shared(metadata).unwrap();
    let channel = arustio_transport::net::connect_channel(&endpoint).await;
    let mut service = NodeServiceClient::new(channel.unwrap());
    service.heartbeat(final_heartbeat).await.unwrap();
}

/// A block node that a test can kill like a process.
struct Node {
    server: TestServer,
    process: Option<Process>,
}

impl Node {
    /// Creates a node without starting it.
    fn new(cluster: &TestCluster) -> Self {
        Self {
            server: cluster.block_node(fast_heartbeats),
            process: None,
        }
    }

    fn started(cluster: &TestCluster) -> Self {
        let mut node = Self::new(cluster);
        node.start();
        node
    }

    fn start(&mut self) {
        let process = Process::start();
        process.run(self.server.start());
        self.process = Some(process);
    }

    fn address(&self) -> String {
        self.server.address()
    }

    /// Waits until the node stops with an error, and returns the error message.
    async fn wait_for_failure(&self) -> String {
        with_timeout(self.server.server().failed())
            .await
            .to_string()
    }

    async fn stop(&mut self) {
        self.server.stop().await;
        self.process = None;
    }

    /// Kills the node without notifying the cluster.
    async fn kill(&mut self) {
        self.process.take().unwrap().kill().await;
        self.server.running = None;
    }
}

pub(crate) fn admin(cluster: &TestCluster) -> Admin {
    Admin::new(&cluster.client_config()).unwrap()
}

/// Waits until the node at `address` is in `state`, and returns its entry in the node list.
pub(crate) async fn wait_for_node_state(admin: &Admin, address: &str, state: &str) -> BlockNode {
    eventually(async || {
        let nodes = admin.nodes().await.map_err(|error| error.to_string())?;
        let mut nodes = nodes.nodes.iter();
        let found = nodes.any(|n| n.entry.node.address == address && n.state() == state);
        found.then_some(()).ok_or_else(|| format!("{nodes:?}"))
    })
    .await;
    let nodes = admin.nodes().await.unwrap().nodes;
    let mut nodes = nodes.into_iter();
    nodes.find(|n| n.entry.node.address == address).unwrap()
}

/// Starts two nodes and waits until they are serving. Returns an admin client, the nodes, and their
/// entries in the node list.
async fn two_nodes(cluster: &TestCluster) -> (Admin, [Node; 2], [BlockNode; 2]) {
    let admin = admin(cluster);
    let nodes = [Node::started(cluster), Node::started(cluster)];
    let one = wait_for_node_state(&admin, &nodes[0].address(), "serves").await;
    let two = wait_for_node_state(&admin, &nodes[1].address(), "serves").await;
    (admin, nodes, [one, two])
}

async fn change(admin: &Admin, node: NodeId, change: NodeChange) {
    admin.change_node(node, change).await.unwrap();
}

/// Returns test content for a file in which every block is different.
fn bytes(seed: u8) -> Bytes {
    let block = |index: u64| {
        let period: Vec<u8> = (0..=u8::MAX).map(|at| seed ^ (index as u8) ^ at).collect();
        period.repeat(BLOCK as usize / period.len())
    };
    (0..BLOCKS).map(block).collect::<Vec<_>>().concat().into()
}

/// Reads `path` with a new client, asserts that it equals `expected`, and returns the read
/// statistics.
async fn read(cluster: &TestCluster, path: &str, expected: &Bytes) -> ReadStats {
    let fs = cluster.client().await;
    read_with(&fs, path, expected).await
}

async fn read_with(fs: &Client, path: &str, expected: &Bytes) -> ReadStats {
    let reader = fs
        .open_with(&p(path), OpenOptions::default())
        .await
        .unwrap();
    let chunks: Vec<Bytes> = with_timeout(reader.stream(0..u64::MAX).try_collect())
        .await
        .unwrap();
    assert!(
        chunks.concat() == *expected,
        "{path} does not have the expected content"
    );
    reader.stats()
}

/// Returns the number of bytes of `path` that are cached on `node`.
async fn cached(fs: &Client, path: &str, node: &BlockNode) -> u64 {
    let status = fs.stat(&p(path), StatOptions::default()).await.unwrap();
    let extents = [BlockExtent {
        first: 0,
        content: status.content_id().unwrap(),
        size: status.block_size,
        blocks: BLOCKS,
    }];
    let blocks = FramedBlocks::new(ClusterIdentity::default());
    let counts = blocks.cached_bytes(&node.entry.node, &extents, None, TEST_TIMEOUT);
    counts.await.unwrap()[0]
}

/// Waits until `nodes` together have cached the whole file at `path`.
async fn wait_until_cached(fs: &Client, path: &str, nodes: &[&BlockNode]) {
    eventually(async || {
        let mut total = 0;
        for node in nodes {
            total += cached(fs, path, node).await;
        }
        (total == BLOCK * BLOCKS)
            .then_some(())
            .ok_or_else(|| format!("only {total} bytes of {path} are cached"))
    })
    .await;
}

async fn small_blocks(fs: &Client) {
    let conf = PathConf {
        block_size: Some(BlockSize::from_log2(16).unwrap()),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn block_placement_follows_weights_drains_failures_and_removals() {
    let cluster = metadata_only().await;
    let admin = admin(&cluster);
    let mut nodes = Vec::new();
    let mut all = Vec::new();
    for _ in 0..3 {
        let node = Node::started(&cluster);
        all.push(wait_for_node_state(&admin, &node.address(), "serves").await);
        nodes.push(node);
    }
    change(&admin, all[2].id(), NodeChange::Weight(200)).await;
    let fs = cluster.client().await;
    small_blocks(&fs).await;
    let first = bytes(1);
    let second = bytes(2);
    cluster.put("first", first.clone());
    cluster.put("second", second.clone());

    // Blocks are distributed by weight, in the ratio 1:1:2.
    read(&cluster, "/data/first", &first).await;
    wait_until_cached(&fs, "/data/first", &all.iter().collect::<Vec<_>>()).await;
    let mut share = Vec::new();
    for node in &all {
        share.push(cached(&fs, "/data/first", node).await / BLOCK);
    }
    assert!(
        share[2] > BLOCKS / 4 && share[2] < BLOCKS * 3 / 4,
        "{share:?}"
    );
    assert!(
        share[0] > BLOCKS / 20 && share[1] > BLOCKS / 20,
        "{share:?}"
    );
    let found = fs.location(&p("/data/first")).await.unwrap();
    let owns: Vec<u64> = found.nodes.iter().map(|share| share.owned_blocks).collect();
    assert_eq!(
        owns, share,
        "each node should have cached exactly the blocks that it owns"
    );
    // The reported usage is that of the node's last heartbeat.
    eventually(async || {
        let reported = wait_for_node_state(&admin, &nodes[2].address(), "serves").await;
        let in_use = reported.tiers.iter().any(|tier| tier.used > 0);
        in_use.then_some(()).ok_or_else(|| format!("{reported:?}"))
    })
    .await;

    // A draining node still serves reads, which copy its blocks to the other nodes, but it gets no
    // new blocks.
    change(&admin, all[2].id(), NodeChange::Draining(true)).await;
    let stats = read(&cluster, "/data/first", &first).await;
    assert_eq!(stats.ufs_requests, 0);
    // A miss is widened to `read.min_fetch`, which includes adjacent blocks.
    assert!(stats.cache_bytes >= BLOCK * BLOCKS, "{stats:?}");
    wait_until_cached(&fs, "/data/first", &[&all[0], &all[1]]).await;
    read(&cluster, "/data/second", &second).await;
    wait_until_cached(&fs, "/data/second", &[&all[0], &all[1]]).await;
    assert_eq!(cached(&fs, "/data/second", &all[2]).await, 0);
    let drained = wait_for_node_state(&admin, &nodes[2].address(), "draining").await;
    assert_eq!(drained.entry.node.weight, 200);

    // When a node dies, the other nodes and the store take over. After a restart it has the same ID
    // and its blocks.
    nodes[0].kill().await;
    read_with(&fs, "/data/first", &first).await;
    read(&cluster, "/data/second", &second).await;
    mark_down(&cluster, &all[0]).await;
    nodes[0].start();
    let restarted = wait_for_node_state(&admin, &nodes[0].address(), "serves").await;
    assert_eq!(restarted.id(), all[0].id());
    eventually(
        async || match cached(&fs, "/data/first", &restarted).await {
            0 => Err("the restarted node has no cached blocks".to_owned()),
            _ => Ok(()),
        },
    )
    .await;
    read(&cluster, "/data/first", &first).await;

    // A removed node stops on its own, and is rejected when it restarts.
    change(&admin, all[1].id(), NodeChange::Remove).await;
    let message = nodes[1].wait_for_failure().await;
    assert!(
        message.contains("was removed") && message.contains("empty data directory"),
        "{message}"
    );
    nodes[1].stop().await;
    nodes[1].start();
    assert!(nodes[1].wait_for_failure().await.contains("was removed"));
    let removed = wait_for_node_state(&admin, &all[1].entry.node.address, "removed").await;
    assert_eq!(removed.id(), all[1].id());
    read(&cluster, "/data/second", &second).await;

    // With all nodes dead, every byte is read from the store.
    nodes[0].kill().await;
    nodes[2].kill().await;
    let stats = read_with(&fs, "/data/second", &second).await;
    assert_eq!((stats.ufs_bytes, stats.cache_bytes), (BLOCK * BLOCKS, 0));
    nodes[1].stop().await;
}

/// Tries to register a node and returns the error. Panics if the registration succeeds.
async fn register_rejected(cluster: &TestCluster, instance: u128, address: &str) -> FsError {
    let entropy = Arc::new(Entropy::from_seed(6));
    let metadata =
        RemoteMetadata::new(&cluster.client_config(), Principal::default(), entropy).unwrap();
    let command = Command::RegisterNode {
        instance,
        address: address.to_owned(),
        weight: 100,
        data: DataEndpoints::default(),
    };
    let context = RequestContext {
        deadline: TEST_TIMEOUT,
        ..RequestContext::default()
    };
    metadata.propose(&context, &command).await.unwrap_err()
}

async fn two_replicas(fs: &Client) {
    let mut conf = PathConf::default();
    conf.set("cache.replicas", "2").unwrap();
    fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_failure_causes_no_store_reads_with_two_replicas() {
    let cluster = metadata_only().await;
    let (_, mut nodes, [one, two]) = two_nodes(&cluster).await;
    let fs = cluster.client().await;
    two_replicas(&fs).await;
    small_blocks(&fs).await;
    let content = bytes(3);
    cluster.put("f", content.clone());
    read_with(&fs, "/data/f", &content).await;
    wait_until_cached(&fs, "/data/f", &[&one]).await;
    wait_until_cached(&fs, "/data/f", &[&two]).await;
    nodes[0].kill().await;
    let stats = read_with(&fs, "/data/f", &content).await;
    assert_eq!((stats.ufs_requests, stats.cache_bytes), (0, BLOCK * BLOCKS));
    nodes[1].stop().await;
}

/// Makes every read from the node with this ID fail as corrupt.
#[derive(Debug)]
struct CorruptNode(AtomicU64);

#[async_trait]
impl ResponseOverrides for CorruptNode {
    async fn read(
        &self,
        node: &NodeInfo,
        request: &BlockRead,
    ) -> Option<Result<Vec<BlockPart>, NodeError>> {
        let damaged = self.0.load(Ordering::Relaxed) == node.id.get();
        damaged.then(|| {
            Err(NodeError::Corrupt {
                address: node.address.clone(),
                key: request.key,
            })
        })
    }

    /// Disables fill leases (rights to fetch a missing range from the store), so that readers send
    /// plain reads for cached data.
    fn want(&self, _: &ReadOrLeaseRequest) -> Option<Result<ReadOrLeaseResponse, NodeError>> {
        Some(Ok(ReadOrLeaseResponse::bypass(BypassReason::NoNode)))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_are_corrupt_on_one_node_are_read_from_a_replica() {
    let cluster = metadata_only().await;
    let (_, mut nodes, [one, two]) = two_nodes(&cluster).await;
    let blocks = Arc::new(FakeBlocks {
        overrides: CorruptNode(AtomicU64::new(0)),
        nodes: FramedBlocks::new(ClusterIdentity::default()),
    });
    let builder = Builder::isolated().config(cluster.client_config());
    let fs = builder.blocks(Arc::clone(&blocks) as _).connect();
    let fs = fs.await.unwrap();
    two_replicas(&fs).await;
    small_blocks(&fs).await;
    let content = bytes(5);
    cluster.put("f", content.clone());
    read_with(&fs, "/data/f", &content).await;
    wait_until_cached(&fs, "/data/f", &[&one]).await;
    wait_until_cached(&fs, "/data/f", &[&two]).await;
    blocks.overrides.0.store(one.id().get(), Ordering::Relaxed);
    let stats = read_with(&fs, "/data/f", &content).await;
    assert!(stats.corrupt_blocks > 0, "{stats:?}");
    assert_eq!((stats.ufs_requests, stats.cache_bytes), (0, BLOCK * BLOCKS));
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_data_directory_is_rejected_until_the_original_node_stops() {
    let cluster = metadata_only().await;
    let admin = admin(&cluster);
    let mut first = Node::started(&cluster);
    let node = wait_for_node_state(&admin, &first.address(), "serves").await;
    let mut second = Node::new(&cluster);
    let file = |node: &Node| node.server.data_dir().join("node.json");
    std::fs::copy(file(&first), file(&second)).unwrap();
    second.start();
    let rejected = register_rejected(&cluster, node.entry.instance, &second.address()).await;
    assert_eq!(rejected.kind(), ErrorKind::Conflict);
    let message = rejected.to_string();
    assert!(
        message.contains(&first.address()) && message.contains("empty data directory"),
        "{message}"
    );
    let rejected = register_rejected(&cluster, 99, &first.address())
        .await
        .to_string();
    assert!(rejected.contains("--advertise"), "{rejected}");
    let nodes = admin.nodes().await.unwrap().nodes;
    assert_eq!(nodes.len(), 1, "{nodes:?}");
    assert_eq!(nodes[0].entry.node.address, first.address());
    first.stop().await;
    let moved = wait_for_node_state(&admin, &second.address(), "serves").await;
    assert_eq!(moved.id(), node.id());
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_report_newer_views_and_unknown_node_ids_are_rejected() {
    let cluster = metadata_only().await;
    let admin = admin(&cluster);
    let mut node = Node::started(&cluster);
    let registered = wait_for_node_state(&admin, &node.address(), "serves").await;
    let old = admin.nodes().await.unwrap().epoch;
    change(&admin, registered.id(), NodeChange::Weight(7)).await;
    let key = BlockKey {
        content: arustio_types::ContentId::new(1),
        size: BlockSize::DEFAULT,
        index: 0,
    };
    let request = BlockRead {
        key,
        range: 0..BLOCK,
        epoch: old,
        lane: None,
    };
    let reported_epoch = Arc::new(ViewEpochHint::default());
    let frames = FramedBlocks::new(ClusterIdentity::default())
        .with_epoch_tracker(Arc::clone(&reported_epoch));
    eventually(async || {
        // Even a cache miss reports the node's epoch.
        let parts = frames.read(&registered.entry.node, request.clone(), TEST_TIMEOUT);
        assert!(parts.await.unwrap().is_empty());
        if reported_epoch.is_newer_than(old) {
            Ok(())
        } else {
            Err("the node has not reported a newer view".to_owned())
        }
    })
    .await;
    for change in [
        NodeChange::Weight(1),
        NodeChange::Draining(true),
        NodeChange::Remove,
    ] {
        let rejected = admin
            .change_node(NodeId::new(77), change)
            .await
            .unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::NotFound);
        assert!(
            rejected.to_string().contains("admin node list"),
            "{rejected}"
        );
    }
    node.stop().await;
}

/// Loads all of `/data` with `replicas` copies. Returns the byte counts and the errors of the files
/// that failed.
async fn load(fs: &Client, replicas: usize) -> (ReadStats, Vec<FsError>) {
    let options = LoadOptions::new().replicas(replicas);
    let mut events = fs.load(vec![p("/data")], options);
    let mut stats = ReadStats::default();
    let mut failed = Vec::new();
    while let Some(event) = with_timeout(events.try_next()).await.unwrap() {
        let LoadEvent::File(file) = event else {
            continue;
        };
        stats.cache_bytes += file.cache_bytes;
        stats.ufs_bytes += file.ufs_bytes;
        failed.extend(file.error);
    }
    (stats, failed)
}

#[tokio::test(flavor = "multi_thread")]
async fn load_replicates_between_nodes_and_moves_blocks_off_draining_nodes() {
    let cluster = metadata_only().await;
    let (admin, mut nodes, [one, two]) = two_nodes(&cluster).await;
    let fs = cluster.client().await;
    small_blocks(&fs).await;
    let all = BLOCK * BLOCKS;
    cluster.put("f", bytes(4));
    fs.sync_all("/data").await;
    let (stats, failed) = load(&fs, 1).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(stats.ufs_bytes, all);
    let cached_on_first = cached(&fs, "/data/f", &one).await;
    assert_eq!(cached_on_first + cached(&fs, "/data/f", &two).await, all);

    // The second replica is copied from the node that has the first.
    let (stats, failed) = load(&fs, 2).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(stats.ufs_bytes, 0);
    assert_eq!(cached(&fs, "/data/f", &one).await, all);
    assert_eq!(cached(&fs, "/data/f", &two).await, all);

    // Load a file that neither node has cached.
    cluster.put("g", bytes(5));
    fs.sync_all("/data").await;
    let (stats, failed) = load(&fs, 2).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(
        stats.ufs_bytes, all,
        "two replicas should cost only one read from the store"
    );
    assert_eq!(cached(&fs, "/data/g", &one).await, all);
    assert_eq!(cached(&fs, "/data/g", &two).await, all);

    // Blocks that only a draining node has are copied to the other node.
    fs.free(&p("/data")).await.unwrap();
    load(&fs, 1).await;
    change(&admin, one.id(), NodeChange::Draining(true)).await;
    wait_for_node_state(&admin, &nodes[0].address(), "draining").await;
    let fs = cluster.client().await;
    let (stats, failed) = load(&fs, 1).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(stats.ufs_bytes, 0);
    assert_eq!(cached(&fs, "/data/f", &two).await, all);

    // No node is left that accepts new blocks.
    fs.free(&p("/data")).await.unwrap();
    nodes[1].kill().await;
    let (stats, failed) = load(&fs, 1).await;
    assert_eq!(
        stats.ufs_bytes, 0,
        "nothing should be fetched if no node can cache it"
    );
    assert_eq!(failed.len(), 2);
    assert_eq!(failed[0].kind(), ErrorKind::Unavailable);
    nodes[0].stop().await;
}
