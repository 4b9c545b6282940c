//! Several block nodes: where blocks go, and what happens when a node drains, dies, comes
//! back, is removed, or is there twice (R4, R5).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::admin::{Admin, BlockNode};
use arustio_client::block::{
    BlockClient as _, BlockExtent, BlockPart, BlockRead, CacheBypassReason, FramedBlocks,
    NodeError, ReadOrLeaseRequest, ReadOrLeaseResponse,
};
use arustio_client::entropy::Entropy;
use arustio_client::metadata::epoch::ViewEpochHint;
use arustio_client::metadata::{ClusterIdentity, MetadataClient as _, RemoteMetadata};
use arustio_client::types::cluster::{ClusterView, DataEndpoints, NodeChange, NodeInfo};
use arustio_client::types::meta::command::Principal;
use arustio_client::types::meta::setting::PathConf;
use arustio_client::types::meta::{Command, RequestContext};
use arustio_client::types::{BlockKey, BlockSize};
use arustio_client::{
    ArustioFileSystem, Builder, ErrorKind, FileSystem, FsError, LoadEvent, LoadOptions,
    OpenOptions, ReadStats, StatOptions,
};
use arustio_proto::node::v1::HeartbeatRequest;
use arustio_proto::node::v1::node_service_client::NodeServiceClient;
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{TestCluster, TestServer, eventually, p, with_timeout};
use arustio_types::NodeId;
use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt as _;
use tonic::transport::Endpoint;

use crate::blocks::{Answers, FakeBlocks};
use crate::clients::{FileSystemExt as _, builder_of_nodes};
use crate::no_blocks::NoBlocks;
use crate::process::Process;

const BLOCK: u64 = 64 << 10;
const BLOCKS: u64 = 128;
const PATIENT: Duration = Duration::from_secs(60);

/// Signs of life come fast, and hundreds in a row have to be missed before a node counts as dead.
fn hasty(config: &mut ServerConfig) {
    config.metadata.nodes.heartbeat = Duration::from_millis(50);
    config.metadata.nodes.expiry = Duration::from_secs(20);
}

/// A cluster whose server has no blocks, with the bucket at `/data`.
async fn metadata_only() -> TestCluster {
    let change = |config: &mut ServerConfig| {
        config.server.role = vec![Role::Metadata];
        hasty(config);
    };
    let (cluster, _) = TestCluster::mounted_with(Profile::Aws, change).await;
    cluster
}

/// As if a dead node had been silent for long enough: nobody waits for that here.
async fn forget(cluster: &TestCluster, node: &BlockNode) {
    let entry = &node.entry;
    let last_word = HeartbeatRequest {
        caller: None,
        node: entry.node.id.get(),
        instance: Some(entry.instance.into()),
        address: entry.node.address.clone(),
        leaving: true,
        tiers: Vec::new(),
    };
    let metadata = format!("http://{}", cluster.client_config().addresses[0]);
    let endpoint = Endpoint::from_shared(metadata).unwrap();
    let channel = arustio_client::net::connect_channel(&endpoint).await;
    let mut service = NodeServiceClient::new(channel.unwrap());
    service.heartbeat(last_word).await.unwrap();
}

/// A block node that can end as a killed process does.
struct Node {
    server: TestServer,
    process: Option<Process>,
}

impl Node {
    /// One that does not run yet.
    fn new(cluster: &TestCluster) -> Self {
        Self {
            server: cluster.block_node(hasty),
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

    /// Waits until it says why it ends by itself.
    async fn ends(&self) -> String {
        with_timeout(self.server.server().failed())
            .await
            .to_string()
    }

    async fn stop(&mut self) {
        self.server.stop().await;
        self.process = None;
    }

    /// Ends it without a word.
    async fn kill(&mut self) {
        self.process.take().unwrap().kill().await;
        self.server.running = None;
    }
}

pub(crate) fn admin(cluster: &TestCluster) -> Admin {
    Admin::new(&cluster.client_config(), Entropy::from_seed(5)).unwrap()
}

/// The node at an address, once it is in this state.
pub(crate) async fn known(admin: &Admin, address: &str, state: &str) -> BlockNode {
    eventually(async || {
        let nodes = admin.nodes().await.map_err(|error| error.to_string())?;
        let mut nodes = nodes.nodes.iter();
        let there = nodes.any(|n| n.entry.node.address == address && n.state() == state);
        there.then_some(()).ok_or_else(|| format!("{nodes:?}"))
    })
    .await;
    let nodes = admin.nodes().await.unwrap().nodes;
    let mut nodes = nodes.into_iter();
    nodes.find(|n| n.entry.node.address == address).unwrap()
}

/// Two nodes that serve, and what the cluster knows of them.
async fn two_nodes(cluster: &TestCluster) -> (Admin, [Node; 2], [BlockNode; 2]) {
    let admin = admin(cluster);
    let nodes = [Node::started(cluster), Node::started(cluster)];
    let one = known(&admin, &nodes[0].address(), "serves").await;
    let two = known(&admin, &nodes[1].address(), "serves").await;
    (admin, nodes, [one, two])
}

async fn change(admin: &Admin, node: NodeId, change: NodeChange) {
    admin.change_node(node, change).await.unwrap();
}

/// Bytes of one file, different in every block.
fn bytes(seed: u8) -> Bytes {
    let block = |index: u64| (0..BLOCK).map(move |at| seed ^ (index as u8) ^ (at as u8));
    (0..BLOCKS).flat_map(block).collect()
}

/// Reads a file with a client that has just come, and compares.
async fn read(cluster: &TestCluster, path: &str, expected: &Bytes) -> ReadStats {
    let fs = cluster.client().await;
    read_by(&fs, path, expected).await
}

async fn read_by(fs: &ArustioFileSystem, path: &str, expected: &Bytes) -> ReadStats {
    let reader = fs.open(&p(path), OpenOptions::default()).await.unwrap();
    let pieces: Vec<Bytes> = with_timeout(reader.stream(0..u64::MAX).try_collect())
        .await
        .unwrap();
    assert!(pieces.concat() == *expected, "{path} has other bytes");
    reader.stats()
}

/// Bytes of a file that a node has.
async fn cached(fs: &ArustioFileSystem, path: &str, node: &BlockNode) -> u64 {
    let status = fs.stat(&p(path), StatOptions::default()).await.unwrap();
    let extents = [BlockExtent {
        first: 0,
        content: status.content_id().unwrap(),
        size: status.block_size,
        blocks: BLOCKS,
    }];
    let blocks = FramedBlocks::new(ClusterIdentity::default());
    let asked = blocks.cached_bytes(&node.entry.node, &extents, None, PATIENT);
    asked.await.unwrap()[0]
}

/// Waits until these nodes together have all of a file.
async fn all_cached(fs: &ArustioFileSystem, path: &str, nodes: &[&BlockNode]) {
    eventually(async || {
        let mut sum = 0;
        for node in nodes {
            sum += cached(fs, path, node).await;
        }
        (sum == BLOCK * BLOCKS)
            .then_some(())
            .ok_or_else(|| format!("{sum} bytes of {path}"))
    })
    .await;
}

async fn small_blocks(fs: &ArustioFileSystem) {
    let set = PathConf {
        block_size: Some(BlockSize::from_log2(16).unwrap()),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), set, Vec::new()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_follow_weights_drains_deaths_and_removals() {
    let cluster = metadata_only().await;
    let admin = admin(&cluster);
    let mut nodes = Vec::new();
    let mut all = Vec::new();
    for _ in 0..3 {
        let node = Node::started(&cluster);
        all.push(known(&admin, &node.address(), "serves").await);
        nodes.push(node);
    }
    change(&admin, all[2].id(), NodeChange::Weight(200)).await;
    let fs = cluster.client().await;
    small_blocks(&fs).await;
    let (first, second) = (bytes(1), bytes(2));
    cluster.put("first", first.clone());
    cluster.put("second", second.clone());

    // By weight: 1, 1, 2.
    read(&cluster, "/data/first", &first).await;
    all_cached(&fs, "/data/first", &all.iter().collect::<Vec<_>>()).await;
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
    assert_eq!(owns, share, "each has what belongs on it");
    // As of its last sign of life.
    eventually(async || {
        let told = known(&admin, &nodes[2].address(), "serves").await;
        let some = told.tiers.iter().any(|tier| tier.used > 0);
        some.then_some(()).ok_or_else(|| format!("{told:?}"))
    })
    .await;

    // Draining: read without the store, moved on by that, and given nothing new.
    change(&admin, all[2].id(), NodeChange::Draining(true)).await;
    let stats = read(&cluster, "/data/first", &first).await;
    assert_eq!((stats.ufs_requests, stats.cache_bytes), (0, BLOCK * BLOCKS));
    all_cached(&fs, "/data/first", &[&all[0], &all[1]]).await;
    read(&cluster, "/data/second", &second).await;
    all_cached(&fs, "/data/second", &[&all[0], &all[1]]).await;
    assert_eq!(cached(&fs, "/data/second", &all[2]).await, 0);
    let drained = known(&admin, &nodes[2].address(), "draining").await;
    assert_eq!(drained.entry.node.weight, 200);

    // Dead: others and the store take over; back, it has its number and its blocks.
    nodes[0].kill().await;
    read_by(&fs, "/data/first", &first).await;
    read(&cluster, "/data/second", &second).await;
    forget(&cluster, &all[0]).await;
    nodes[0].start();
    let back = known(&admin, &nodes[0].address(), "serves").await;
    assert_eq!(back.id(), all[0].id());
    eventually(async || match cached(&fs, "/data/first", &back).await {
        0 => Err("it has nothing".to_owned()),
        _ => Ok(()),
    })
    .await;
    read(&cluster, "/data/first", &first).await;

    // Removed: it ends by itself, and is refused when it comes back.
    change(&admin, all[1].id(), NodeChange::Remove).await;
    let said = nodes[1].ends().await;
    assert!(
        said.contains("was removed") && said.contains("empty data folder"),
        "{said}"
    );
    nodes[1].stop().await;
    nodes[1].start();
    assert!(nodes[1].ends().await.contains("was removed"));
    let gone = known(&admin, &all[1].entry.node.address, "removed").await;
    assert_eq!(gone.id(), all[1].id());
    read(&cluster, "/data/second", &second).await;

    // All of them dead: everything comes from the store.
    nodes[0].kill().await;
    nodes[2].kill().await;
    let stats = read_by(&fs, "/data/second", &second).await;
    assert_eq!((stats.ufs_bytes, stats.cache_bytes), (BLOCK * BLOCKS, 0));
    nodes[1].stop().await;
}

/// What is said to a node that registers and is refused.
async fn register(cluster: &TestCluster, instance: u128, address: &str) -> FsError {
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
        deadline: PATIENT,
        ..RequestContext::default()
    };
    metadata.propose(&context, &command).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn with_two_replicas_the_death_of_a_node_costs_the_store_nothing() {
    let cluster = metadata_only().await;
    let (_, mut nodes, [one, two]) = two_nodes(&cluster).await;
    let fs = cluster.client_with(|config| config.read.replicas = 2).await;
    small_blocks(&fs).await;
    let content = bytes(3);
    cluster.put("f", content.clone());
    read_by(&fs, "/data/f", &content).await;
    all_cached(&fs, "/data/f", &[&one]).await;
    all_cached(&fs, "/data/f", &[&two]).await;
    nodes[0].kill().await;
    let stats = read_by(&fs, "/data/f", &content).await;
    assert_eq!((stats.ufs_requests, stats.cache_bytes), (0, BLOCK * BLOCKS));
    nodes[1].stop().await;
}

/// The node of this number answers reads with damaged bytes.
#[derive(Debug)]
struct Damaged(AtomicU64);

#[async_trait]
impl Answers for Damaged {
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

    /// Every reader reads for itself, so that it asks for what is there.
    fn want(&self, _: &ReadOrLeaseRequest) -> Option<Result<ReadOrLeaseResponse, NodeError>> {
        Some(Ok(ReadOrLeaseResponse::bypass(
            CacheBypassReason::Unsupported,
        )))
    }
}

/// A node that has all of one file and answers at once, so that no machine is too slow for it,
/// until it does not answer any more.
#[derive(Debug)]
struct Stalling {
    content: Bytes,
    stalled: AtomicBool,
}

#[async_trait]
impl Answers for Stalling {
    async fn read(
        &self,
        _: &NodeInfo,
        request: &BlockRead,
    ) -> Option<Result<Vec<BlockPart>, NodeError>> {
        if self.stalled.load(Ordering::Relaxed) {
            // Only whoever is asked instead ends the read.
            return std::future::pending().await;
        }
        let start = request.key.start();
        let bytes = (start + request.range.start) as usize..(start + request.range.end) as usize;
        Some(Ok(vec![BlockPart {
            offset: request.range.start,
            bytes: self.content.slice(bytes),
        }]))
    }
}

/// A file on a node that does not answer any more, and a client that has made so many requests
/// that one may be made twice.
async fn cached_on_a_stalled_node(cluster: &TestCluster) -> (ArustioFileSystem, Bytes) {
    let content = bytes(4);
    cluster.put("f", content.clone());
    let blocks = Arc::new(FakeBlocks {
        answers: Stalling {
            content: content.clone(),
            stalled: AtomicBool::new(false),
        },
        nodes: NoBlocks,
    });
    let node = NodeInfo {
        id: NodeId::new(1),
        address: "nowhere:1".to_owned(),
        weight: 1,
        draining: false,
        data: DataEndpoints::default(),
    };
    let view = ClusterView {
        epoch: 1,
        nodes: vec![node],
    };
    let mut config = cluster.client_config();
    config.read.hedge = true;
    let builder = builder_of_nodes(view, config);
    let fs = builder.blocks(Arc::clone(&blocks) as _).connect();
    let fs = fs.await.unwrap();
    small_blocks(&fs).await;
    let stats = read_by(&fs, "/data/f", &content).await;
    assert_eq!((stats.ufs_requests, stats.hedges), (0, 0));
    blocks.answers.stalled.store(true, Ordering::Relaxed);
    (fs, content)
}

#[tokio::test(flavor = "multi_thread")]
async fn r4_a_reader_of_a_node_that_stalls_gets_the_bytes_from_the_store() {
    let cluster = metadata_only().await;
    let (fs, content) = cached_on_a_stalled_node(&cluster).await;
    let reader = fs.open(&p("/data/f"), OpenOptions::default()).await;
    let reader = reader.unwrap();
    let wanted = content.slice(..100);
    assert_eq!(with_timeout(reader.read_at(0, 100)).await.unwrap(), wanted);
    let stats = reader.stats();
    assert_eq!((stats.hedges, stats.hedges_won), (1, 1));
    assert_eq!((stats.ufs_requests, stats.cache_bytes), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn r5_a_stream_to_which_nothing_comes_asks_the_store_as_well() {
    let cluster = metadata_only().await;
    let (fs, content) = cached_on_a_stalled_node(&cluster).await;
    let reader = fs.open(&p("/data/f"), OpenOptions::default()).await;
    let reader = reader.unwrap();
    let pieces = reader.stream(0..100).try_collect::<Vec<_>>();
    let pieces = with_timeout(pieces).await.unwrap();
    assert_eq!(pieces.concat(), content.slice(..100));
    let stats = reader.stats();
    assert_eq!((stats.hedges, stats.hedges_won), (1, 1));
    assert_eq!((stats.ufs_requests, stats.cache_bytes), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn r4_blocks_that_are_damaged_on_one_node_come_from_its_replica() {
    let cluster = metadata_only().await;
    let (_, mut nodes, [one, two]) = two_nodes(&cluster).await;
    let blocks = Arc::new(FakeBlocks {
        answers: Damaged(AtomicU64::new(0)),
        nodes: FramedBlocks::new(ClusterIdentity::default()),
    });
    let mut config = cluster.client_config();
    config.read.replicas = 2;
    let builder = Builder::new().config(config);
    let fs = builder.blocks(Arc::clone(&blocks) as _).connect();
    let fs = fs.await.unwrap();
    small_blocks(&fs).await;
    let content = bytes(5);
    cluster.put("f", content.clone());
    read_by(&fs, "/data/f", &content).await;
    all_cached(&fs, "/data/f", &[&one]).await;
    all_cached(&fs, "/data/f", &[&two]).await;
    blocks.answers.0.store(one.id().get(), Ordering::Relaxed);
    let stats = read_by(&fs, "/data/f", &content).await;
    assert!(stats.corrupt_blocks > 0, "{stats:?}");
    assert_eq!((stats.ufs_requests, stats.cache_bytes), (0, BLOCK * BLOCKS));
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_data_folder_is_refused_while_the_other_lives_and_moves_afterwards() {
    let cluster = metadata_only().await;
    let admin = admin(&cluster);
    let mut first = Node::started(&cluster);
    let node = known(&admin, &first.address(), "serves").await;
    let mut second = Node::new(&cluster);
    let file = |node: &Node| node.server.data_dir().join("node.json");
    std::fs::copy(file(&first), file(&second)).unwrap();
    second.start();
    let refused = register(&cluster, node.entry.instance, &second.address()).await;
    assert_eq!(refused.kind(), ErrorKind::Conflict);
    let said = refused.to_string();
    assert!(
        said.contains(&first.address()) && said.contains("empty data folder"),
        "{said}"
    );
    let refused = register(&cluster, 99, &first.address()).await.to_string();
    assert!(refused.contains("--advertise"), "{refused}");
    let nodes = admin.nodes().await.unwrap().nodes;
    assert_eq!(nodes.len(), 1, "{nodes:?}");
    assert_eq!(nodes[0].entry.node.address, first.address());
    first.stop().await;
    let moved = known(&admin, &second.address(), "serves").await;
    assert_eq!(moved.id(), node.id());
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_tell_of_newer_views_on_every_wire_and_unknown_numbers_are_refused() {
    let cluster = metadata_only().await;
    let admin = admin(&cluster);
    let mut node = Node::started(&cluster);
    let known = known(&admin, &node.address(), "serves").await;
    let old = admin.nodes().await.unwrap().epoch;
    change(&admin, known.id(), NodeChange::Weight(7)).await;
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
    let told = Arc::new(ViewEpochHint::default());
    let frames =
        FramedBlocks::new(ClusterIdentity::default()).with_epoch_tracker(Arc::clone(&told));
    eventually(async || {
        // A miss tells as well.
        let parts = frames.read(&known.entry.node, request.clone(), PATIENT);
        assert!(parts.await.unwrap().is_empty());
        match told.is_newer_than(old) {
            true => Ok(()),
            false => Err("no newer view than before".to_owned()),
        }
    })
    .await;
    for change in [
        NodeChange::Weight(1),
        NodeChange::Draining(true),
        NodeChange::Remove,
    ] {
        let refused = admin
            .change_node(NodeId::new(77), change)
            .await
            .unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::NotFound);
        assert!(refused.to_string().contains("admin node list"), "{refused}");
    }
    node.stop().await;
}

/// Loads everything, and gives what failed.
async fn load(fs: &ArustioFileSystem, replicas: usize) -> (ReadStats, Vec<FsError>) {
    let options = LoadOptions {
        replicas: Some(replicas),
        ..LoadOptions::default()
    };
    let mut events = fs.load(vec![p("/data")], options);
    let (mut stats, mut failed) = (ReadStats::default(), Vec::new());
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
async fn a_load_gives_copies_from_node_to_node_and_moves_what_drains() {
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
    let there = cached(&fs, "/data/f", &one).await;
    assert_eq!(there + cached(&fs, "/data/f", &two).await, all);

    // What one node has, the other gets from it.
    let (stats, failed) = load(&fs, 2).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(stats.ufs_bytes, 0);
    assert_eq!(cached(&fs, "/data/f", &one).await, all);
    assert_eq!(cached(&fs, "/data/f", &two).await, all);

    // Cold to both at once.
    cluster.put("g", bytes(5));
    fs.sync_all("/data").await;
    let (stats, failed) = load(&fs, 2).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(
        stats.ufs_bytes, all,
        "the store is asked once for two copies"
    );
    assert_eq!(cached(&fs, "/data/g", &one).await, all);
    assert_eq!(cached(&fs, "/data/g", &two).await, all);

    // What only a node has that drains goes to the other one.
    fs.free(&p("/data")).await.unwrap();
    load(&fs, 1).await;
    change(&admin, one.id(), NodeChange::Draining(true)).await;
    known(&admin, &nodes[0].address(), "draining").await;
    let fs = cluster.client().await;
    let (stats, failed) = load(&fs, 1).await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(stats.ufs_bytes, 0);
    assert_eq!(cached(&fs, "/data/f", &two).await, all);

    // Nobody is left who would take anything.
    fs.free(&p("/data")).await.unwrap();
    nodes[1].kill().await;
    let (stats, failed) = load(&fs, 1).await;
    assert_eq!(stats.ufs_bytes, 0, "nothing is read that nobody keeps");
    assert_eq!(failed.len(), 2);
    assert_eq!(failed[0].kind(), ErrorKind::Unavailable);
    nodes[0].stop().await;
}
