//! Tests of the loaders of block nodes: loads, orders, pin repair and drains.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use arustio_admin::{Admin, JoinRoles};
use arustio_block_client::{BlockClient as _, FramedBlocks};
use arustio_client::{
    Builder, ByteSize, CacheControl as _, Client, ErrorKind, FileSystem as _, ListOptions,
    LoadEvent, LoadOptions, MountControl as _, MountRequest, PinOptions,
};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_fake_s3::{FaultAction, FaultRule};
use arustio_meta_client::{ClusterIdentity, MetadataClient as _, RemoteMetadata};
use arustio_proto::node::v1::LoadRequest;
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::{Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{
    HANG_TIMEOUT, SECRET, TestCluster, TestServer, eventually, p, with_timeout,
};
use arustio_types::access::Access;
use arustio_types::cluster::NodeChange;
use arustio_types::{BlockKey, MountId, NodeId};
use arustio_ufs::registry::Environment;
use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::time::sleep;

use crate::client::clients::FileSystemExt as _;
use crate::client::freshness::allow_cached_metadata;
use crate::client::nodes::wait_for_node_state;

const FILES: u64 = 64;
const FILE_BYTES: u64 = 100_000;

/// A metadata server, separate block nodes, and uncached files under `/data/set`.
struct Fixture {
    cluster: TestCluster,
    admin: Admin,
    files: u64,
    nodes: Vec<(NodeId, TestServer)>,
    configure: fn(&mut ServerConfig),
}

/// Configures a cluster in which no node or fill lease expires, and pins are checked only after a
/// change of nodes.
fn without_timers(config: &mut ServerConfig) {
    config.metadata.nodes.heartbeat = Duration::from_millis(200);
    config.metadata.nodes.expiry = Duration::from_secs(600);
    config.block.fill.lease = Duration::from_secs(60);
}

impl Fixture {
    /// Starts a fixture with enough files that each of two nodes owns some.
    async fn start(nodes: usize, configure: fn(&mut ServerConfig)) -> Self {
        Self::with_files(test_size(20, FILES), nodes, configure).await
    }

    async fn with_files(files: u64, nodes: usize, configure: fn(&mut ServerConfig)) -> Self {
        let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, |config| {
            without_timers(config);
            configure(config);
            config.server.role = vec![Role::Metadata];
        })
        .await;
        for number in 0..files {
            cluster.put(
                &format!("set/{number}"),
                vec![number as u8; FILE_BYTES as usize],
            );
        }
        fs.sync_all("/data").await;
        let mut fixture = Self {
            admin: cluster.admin(),
            cluster,
            files,
            nodes: Vec::new(),
            configure,
        };
        for _ in 0..nodes {
            fixture.add_node().await;
        }
        fixture.take_store_bytes();
        fixture
    }

    async fn add_node(&mut self) {
        self.start_node(|_| ()).await;
    }

    /// Adds a node with a certificate, which users need to connect to it.
    async fn join_node(&mut self) {
        let join = self.admin.create_join_token(JoinRoles::Block, HANG_TIMEOUT);
        let token = join.await.unwrap().token;
        self.start_node(|config| config.cluster.token = Some(token.into()))
            .await;
    }

    async fn start_node(&mut self, configure: impl FnOnce(&mut ServerConfig)) {
        let mut node = self.cluster.block_node(|config| {
            configure(config);
            without_timers(config);
            (self.configure)(config);
        });
        node.start().await;
        let id = wait_for_node_state(&self.admin, &node.address(), "serves")
            .await
            .id();
        self.nodes.push((id, node));
    }

    async fn pin(&self) {
        let fs = self.cluster.client().await;
        fs.pin(&p("/data/set"), PinOptions::new()).await.unwrap();
        load(&fs, "/data/set").await;
        assert_eq!(self.take_store_bytes(), self.total_bytes());
    }

    /// Adds a node, and waits until the repair job has moved the node's share of the pin to it.
    ///
    /// The job samples the live nodes, so it can miss one that joins and stops at once. The move
    /// proves that it has seen them all. Copies remain on the earlier nodes, so a test that loses
    /// blocks must remove one of those.
    async fn add_node_and_rebalance(&mut self) {
        self.add_node().await;
        let fs = self.cluster.client().await;
        for number in 0..self.files {
            let path = p(&format!("/data/set/{number}"));
            eventually(async || {
                let shares = fs.location(&path).await.unwrap().nodes;
                let owner = shares.iter().find(|share| share.owned_blocks == 1);
                let is_on_owner = owner.is_some_and(|it| it.cached_bytes == Some(FILE_BYTES));
                is_on_owner.then_some(()).ok_or(format!("{shares:?}"))
            })
            .await;
        }
    }

    async fn change(&self, node: usize, change: NodeChange) {
        self.admin
            .change_node(self.nodes[node].0, change)
            .await
            .unwrap();
    }

    async fn remove(&mut self, node: usize) {
        self.nodes[node].1.stop().await;
        self.change(node, NodeChange::Remove).await;
    }

    async fn wait_for_drain(&self, node: usize) -> arustio_client::Result<()> {
        with_timeout(self.admin.wait_for_drain(self.nodes[node].0, |_| ()))
            .await
            .map(drop)
    }

    fn total_bytes(&self) -> u64 {
        self.files * FILE_BYTES
    }

    fn take_store_bytes(&self) -> u64 {
        self.cluster
            .s3
            .stats()
            .snapshot_and_reset()
            .of(S3Operation::GetObject)
            .bytes_out
    }

    async fn cached_bytes(&self) -> u64 {
        let fs = self.cluster.client().await;
        let files: Vec<_> = fs
            .list(&p("/data/set"), ListOptions::new())
            .try_collect()
            .await
            .unwrap();
        fs.cached_bytes(&files)
            .await
            .unwrap()
            .into_iter()
            .flatten()
            .sum()
    }

    async fn wait_until_cached(&self) {
        eventually(async || match self.cached_bytes().await {
            bytes if bytes == self.total_bytes() => Ok(()),
            bytes => Err(format!("{bytes} bytes are cached")),
        })
        .await;
    }

    /// Returns the token of a new user with a read grant.
    async fn reader_token(&self) -> String {
        let token = self.cluster.add_user("reader", false, &[]).await;
        self.cluster.grant("reader", "/data", Access::Read).await;
        token
    }

    /// Reads all files, and asserts that the store has sent nothing since the last count.
    async fn assert_served_from_cache(&self) {
        read_all(&self.cluster.client().await, self.files).await;
        assert_eq!(self.take_store_bytes(), 0);
    }

    /// Waits until a health reason's code and message start with `prefix` and contain `cause`.
    async fn wait_for_reason(&self, prefix: &str, cause: &str) {
        eventually(async || {
            let reasons = self.admin.health().await.unwrap().reasons;
            let mut lines = reasons
                .iter()
                .map(|it| format!("{}: {}", it.code, it.message));
            let is_reported = lines.any(|line| line.starts_with(prefix) && line.contains(cause));
            is_reported.then_some(()).ok_or(format!("{reasons:?}"))
        })
        .await;
    }
}

async fn read_all(fs: &Client, files: u64) {
    for number in 0..files {
        let data = fs.read(format!("/data/set/{number}")).await.unwrap();
        assert!(data == vec![number as u8; FILE_BYTES as usize]);
    }
}

async fn load(fs: &Client, path: &str) {
    load_with(fs, path, LoadOptions::new()).await;
}

async fn load_with(fs: &Client, path: &str, options: LoadOptions) {
    let mut events = fs.load(vec![p(path)], options);
    while let Some(event) = with_timeout(events.try_next()).await.unwrap() {
        if let LoadEvent::File(file) = event {
            assert!(file.error.is_none(), "{file:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_that_cannot_reach_the_store_loads_through_the_loaders() {
    let fixture = Fixture::start(3, |_| ()).await;
    let cluster = &fixture.cluster;
    let large = vec![7; (13 << 20) + 5];
    cluster.put("large", large.clone());
    allow_cached_metadata(&cluster.client().await).await;
    cluster.client().await.sync_all("/data").await;
    let unreachable = (
        cluster.s3.endpoint().to_string(),
        "http://127.0.0.1:1".to_owned(),
    );
    let fs = cluster
        .client_with(|config| config.ufs.endpoint_map = [unreachable].into())
        .await;
    load_with(&fs, "/data", LoadOptions::new().replicas(2)).await;
    assert_eq!(
        fixture.take_store_bytes(),
        fixture.total_bytes() + large.len() as u64
    );
    assert!(fs.read("/data/large").await.unwrap() == large);
    fixture.assert_served_from_cache().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_caller_loads_a_store_that_servers_cannot_access_and_health_reports_its_loss() {
    let mut fixture = Fixture::start(1, |_| ()).await;
    let cluster = &fixture.cluster;
    let variables = [
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
    ];
    let environment =
        Environment::from_vars(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let builder = Builder::isolated()
        .config(cluster.client_config())
        .environment(environment);
    let fs = builder.connect().await.unwrap();
    fs.unmount(&p("/data"), false).await.unwrap();
    let mount =
        MountRequest::new(p("/data"), "s3://test-bucket").option("endpoint", cluster.s3.endpoint());
    fs.mount(mount).await.unwrap();
    fs.pin(&p("/data/set"), PinOptions::new()).await.unwrap();
    fixture.take_store_bytes();
    load(&fs, "/data/set").await;
    assert_eq!(fixture.take_store_bytes(), fixture.total_bytes());

    fixture.add_node_and_rebalance().await;
    fixture.remove(0).await;
    fixture
        .wait_for_reason("pin_incomplete: the pin of /data/set", "credentials")
        .await;
    assert_eq!(fixture.take_store_bytes(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_spare_space_rejects_a_prefetch_before_it_reads_the_store() {
    let fixture = Fixture::with_files(20, 1, |config| {
        config.block.memory.capacity = Some(ByteSize::mib(1));
        config.block.disk.capacity = Some(ByteSize::mib(1));
    })
    .await;
    let config = fixture.cluster.client_config();
    let metadata =
        RemoteMetadata::new(&config, Default::default(), Arc::new(Entropy::from_os())).unwrap();
    let fs = fixture.cluster.client().await;
    let view = metadata.cluster_view().await.unwrap();
    let blocks = FramedBlocks::new(ClusterIdentity::default());
    let mut loaded_bytes = 0;
    for id in 0..20 {
        let file = fs.metadata(&format!("/data/set/{id}")).await.unwrap();
        let key = BlockKey {
            content: file.content_id().unwrap(),
            size: file.block_size,
            index: 0,
        };
        let signed = metadata.sign_load(file.mount.unwrap(), file.source.clone().unwrap());
        let request = LoadRequest {
            id,
            order: signed.await.unwrap().order,
            blocks: 1,
            prefetch: true,
            ..LoadRequest::default()
        };
        let ambiguous = LoadRequest {
            for_reader: true,
            ..request.clone()
        };
        let rejected = blocks.load(&view.nodes[0], key, None, &ambiguous, HANG_TIMEOUT);
        assert!(
            rejected
                .await
                .unwrap_err()
                .to_string()
                .contains("malformed")
        );
        let result = loop {
            let poll = blocks.load(&view.nodes[0], key, None, &request, HANG_TIMEOUT);
            if let Some(result) = poll.await.unwrap() {
                break result;
            }
        };
        match result.error {
            None => loaded_bytes += FILE_BYTES,
            Some(error) => assert!(error.message.contains("no free or idle"), "{error:?}"),
        }
    }
    assert!((FILE_BYTES..1 << 20).contains(&loaded_bytes));
    assert_eq!(fixture.take_store_bytes(), loaded_bytes);

    fs.read("/data/set/0").await.unwrap();
    eventually(async || {
        let nodes = fixture.admin.nodes().await.unwrap().nodes;
        let tier = nodes[0].tiers.last();
        let counts = tier.map(|tier| [tier.prefetched_bytes, tier.prefetched_read_bytes]);
        (counts == Some([loaded_bytes, FILE_BYTES]))
            .then_some(())
            .ok_or(format!("{counts:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loader_rejects_forged_expired_and_misapplied_orders() {
    const LIFETIME: Duration = Duration::from_secs(2);
    let fixture = Fixture::start(1, |config| config.metadata.nodes.token_lifetime = LIFETIME).await;
    let config = fixture.cluster.client_config();
    let metadata =
        RemoteMetadata::new(&config, Default::default(), Arc::new(Entropy::from_os())).unwrap();
    let fs = fixture.cluster.client().await;
    let file = fs.metadata("/data/set/0").await.unwrap();
    let key = BlockKey {
        content: file.content_id().unwrap(),
        size: file.block_size,
        index: 0,
    };
    let view = metadata.cluster_view().await.unwrap();
    let blocks = FramedBlocks::new(ClusterIdentity::default());
    let sign = async || {
        let signed = metadata.sign_load(file.mount.unwrap(), file.source.clone().unwrap());
        signed.await.unwrap().order
    };
    let run_as = async |for_reader, key, order: Bytes| {
        let request = LoadRequest {
            id: rand::random(),
            order,
            blocks: 1,
            end: FILE_BYTES,
            for_reader,
            ..LoadRequest::default()
        };
        loop {
            match blocks
                .load(&view.nodes[0], key, None, &request, HANG_TIMEOUT)
                .await
            {
                Ok(None) => {}
                Ok(Some(result)) => return result.error.map_or(Ok(()), |error| Err(error.message)),
                Err(error) => return Err(error.to_string()),
            }
        }
    };
    // A reader's job and a load must both succeed or both fail.
    let run = async |key, order: Bytes| {
        let read = run_as(true, key, order.clone()).await;
        let loaded = run_as(false, key, order).await;
        if read == loaded {
            read
        } else {
            Err(format!("they differ: {}", read.is_ok()))
        }
    };

    let order = sign().await;
    assert!(!String::from_utf8_lossy(&order).contains(SECRET));
    let mut forged = order.to_vec();
    forged[order.len() / 2] ^= 1;
    let block_token = metadata.block_token().await.unwrap().secret;
    sleep(LIFETIME + Duration::from_millis(10)).await;
    for (order, reason) in [
        (forged.into(), "invalid signature"),
        (order.slice(..40), "malformed"),
        (block_token, "malformed"),
        (order, "expired"),
    ] {
        let error = run(key, order).await.unwrap_err();
        assert!(error.contains(reason), "{reason}: {error}");
    }
    let content = fs
        .metadata("/data/set/1")
        .await
        .unwrap()
        .content_id()
        .unwrap();
    for other in [
        BlockKey { content, ..key },
        BlockKey {
            index: u64::from(u16::MAX),
            ..key
        },
    ] {
        // On a slow machine, an order can expire before it arrives.
        eventually(async || {
            let error = run(other, sign().await).await.unwrap_err();
            error.contains("does not cover").then_some(()).ok_or(error)
        })
        .await;
    }
    let content = key.content.in_mount(MountId::new(99));
    eventually(async || {
        let error = run(BlockKey { content, ..key }, sign().await)
            .await
            .unwrap_err();
        error.contains("another mount").then_some(()).ok_or(error)
    })
    .await;
    assert_eq!(fixture.take_store_bytes(), 0);
    // Each order is also replayed.
    for _ in 0..2 {
        eventually(async || run(key, sign().await).await).await;
    }
    assert_eq!(fixture.take_store_bytes(), FILE_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_moves_to_new_nodes_without_the_store_and_releases_its_old_copies() {
    let mut fixture = Fixture::with_files(FILES, 2, |config| {
        config.block.disk.capacity = Some(ByteSize(0))
    })
    .await;
    fixture.pin().await;
    fixture.add_node().await;
    fixture.add_node().await;
    eventually(async || {
        let mut protected = Vec::new();
        for (_, node) in &fixture.nodes {
            let name = "arustio_block_protected_bytes{tier=\"memory\"}";
            protected.push(node.metric_or_zero(name).await as u64);
        }
        let is_one_copy = (fixture.total_bytes()..fixture.total_bytes() * 21 / 20)
            .contains(&protected.iter().sum());
        let has_moved = protected[2] + protected[3] > fixture.total_bytes() / 5;
        (is_one_copy && has_moved)
            .then_some(())
            .ok_or(format!("{protected:?}"))
    })
    .await;
    fixture.assert_served_from_cache().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_blocks_of_a_removed_node_are_fetched_again() {
    let mut fixture = Fixture::with_files(FILES, 2, |_| ()).await;
    fixture.pin().await;
    fixture.add_node_and_rebalance().await;
    fixture.nodes[0].1.stop().await;
    let lost_bytes = fixture.total_bytes() - fixture.cached_bytes().await;
    assert!(lost_bytes > 0);
    fixture.remove(0).await;
    fixture.wait_until_cached().await;
    assert_eq!(fixture.take_store_bytes(), lost_bytes);
    fixture.assert_served_from_cache().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_returns_without_an_operator_after_a_node_or_its_blocks_are_lost() {
    let mut fixture = Fixture::start(2, |config| {
        config.metadata.nodes.heartbeat = Duration::from_millis(50);
        config.metadata.nodes.expiry = Duration::from_secs(1);
    })
    .await;
    let fs = fixture.cluster.client().await;
    eventually(async || fs.pin(&p("/data/set"), PinOptions::new()).await).await;
    // Only the periodic check finds these blocks missing.
    fixture.wait_until_cached().await;
    fixture.nodes[1].1.stop().await;
    fixture.wait_until_cached().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_that_was_never_loaded_is_reported_while_its_small_files_load_concurrently() {
    let mut fixture = Fixture::with_files(FILES, 1, |_| ()).await;
    let hang = fixture
        .cluster
        .fault(FaultRule::new(FaultAction::Hang).on(S3Operation::GetObject));
    let fs = fixture.cluster.client().await;
    fs.pin(&p("/data/set"), PinOptions::new()).await.unwrap();
    fixture.add_node().await;
    fixture
        .wait_for_reason("pin_incomplete: the pin of /data/set", "being loaded")
        .await;
    eventually(async || {
        let in_flight = fixture.cluster.s3.faults().hits(hang);
        (in_flight >= 16).then_some(()).ok_or(in_flight)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarting_every_node_causes_no_repair_traffic() {
    let mut fixture = Fixture::with_files(FILES, 2, |_| ()).await;
    fixture.pin().await;
    fixture.add_node_and_rebalance().await;
    for (_, node) in &mut fixture.nodes {
        node.stop().await;
        // This is long enough for the leader to start a repair, if it were going to.
        sleep(Duration::from_millis(1200)).await;
        node.start().await;
        wait_for_node_state(&fixture.admin, &node.address(), "serves").await;
    }
    fixture.assert_served_from_cache().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_that_no_longer_fits_is_reported_and_repaired_only_when_it_fits_again() {
    let mut fixture = Fixture::with_files(FILES, 2, |config| {
        config.block.memory.capacity = Some(ByteSize::mib(6));
        config.block.disk.capacity = Some(ByteSize(0));
    })
    .await;
    fixture.pin().await;
    fixture.remove(1).await;
    fixture
        .wait_for_reason("pin_exceeds_cache: the pin of /data/set", "it needs")
        .await;
    assert_eq!(fixture.take_store_bytes(), 0);
    fixture.add_node().await;
    fixture.wait_until_cached().await;
    eventually(async || {
        let problems = fixture.admin.nodes().await.unwrap().pin_problems;
        problems
            .is_empty()
            .then_some(())
            .ok_or(format!("{problems:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_moves_unpinned_and_partial_blocks_without_a_reader() {
    let mut fixture = Fixture::start(1, |_| ()).await;
    fixture.cluster.put("large", vec![7; 20 << 20]);
    let read_range = async |cluster: &TestCluster| {
        let fs = cluster.client().await;
        fs.sync_all("/data").await;
        let file = fs
            .open_with(&p("/data/large"), Default::default())
            .await
            .unwrap();
        assert_eq!(file.read_at(5 << 20, 100).await.unwrap(), vec![7; 100]);
        fs.close().await.unwrap();
    };
    read_range(&fixture.cluster).await;
    load(&fixture.cluster.client().await, "/data/set").await;
    assert!(fixture.take_store_bytes() < fixture.total_bytes() + (1 << 20));
    assert_eq!(
        fixture.wait_for_drain(0).await.unwrap_err().kind(),
        ErrorKind::Conflict
    );

    fixture.change(0, NodeChange::Draining(true)).await;
    let error = fixture.wait_for_drain(0).await.unwrap_err();
    assert!(error.message().contains("no other node"), "{error}");
    fixture
        .wait_for_reason("drain_failing", "no other block node")
        .await;
    fixture.add_node().await;
    fixture.add_node().await;
    fixture.wait_for_drain(0).await.unwrap();
    fixture.remove(0).await;
    read_range(&fixture.cluster).await;
    fixture.assert_served_from_cache().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_fails_while_its_node_is_down_and_continues_after_restarts() {
    let mut fixture = Fixture::start(2, |_| ()).await;
    load(&fixture.cluster.client().await, "/data/set").await;
    fixture.take_store_bytes();
    fixture.nodes[1].1.stop().await;
    fixture.change(0, NodeChange::Draining(true)).await;
    fixture
        .wait_for_reason("drain_failing", "cannot move its data")
        .await;
    fixture.nodes[0].1.stop().await;
    let error = fixture.wait_for_drain(0).await.unwrap_err();
    assert!(error.message().contains("is down"), "{error}");

    fixture.nodes[0].1.start().await;
    wait_for_node_state(&fixture.admin, &fixture.nodes[0].1.address(), "draining").await;
    for _ in 0..3 {
        let (_, flapping) = &mut fixture.nodes[1];
        flapping.stop().await;
        flapping.start().await;
        wait_for_node_state(&fixture.admin, &flapping.address(), "serves").await;
    }
    fixture.wait_for_drain(0).await.unwrap();
    fixture.remove(0).await;
    fixture.assert_served_from_cache().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_that_cannot_move_is_reported_and_stays_protected_on_its_previous_owner() {
    let mut fixture =
        Fixture::start(1, |config| config.block.disk.capacity = Some(ByteSize(0))).await;
    fixture.pin().await;
    // The repair job must have seen the cluster before it grows.
    sleep(Duration::from_secs(2)).await;
    fixture.configure = |config| config.frames.advertise = Some("127.0.0.1:1".to_owned());
    fixture.add_node().await;
    fixture
        .wait_for_reason("pin_incomplete", "cannot reach block node")
        .await;
    // A release of the old copies would arrive with one of these heartbeats.
    sleep(Duration::from_secs(1)).await;
    let name = "arustio_block_protected_bytes{tier=\"memory\"}";
    let protected = fixture.nodes[0].1.metric_or_zero(name).await as u64;
    assert!(protected >= fixture.total_bytes(), "{protected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_fails_if_the_other_nodes_cannot_hold_the_pins() {
    let fixture = Fixture::with_files(FILES, 2, |config| {
        config.block.memory.capacity = Some(ByteSize::mib(6));
        config.block.disk.capacity = Some(ByteSize(0));
    })
    .await;
    fixture.pin().await;
    fixture.change(0, NodeChange::Draining(true)).await;
    fixture
        .wait_for_reason("pin_exceeds_cache", "it needs")
        .await;
    let error = fixture.wait_for_drain(0).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_retries_a_rejected_block_before_it_counts_as_evicted() {
    let mut fixture = Fixture::start(1, |_| ()).await;
    fixture.cluster.put("large", vec![7; 4 << 20]);
    let fs = fixture.cluster.client().await;
    fs.sync_all("/data").await;
    load(&fs, "/data/large").await;
    fixture.configure = |config| {
        config.block.memory.capacity = Some(ByteSize::mib(2));
        config.block.disk.capacity = Some(ByteSize(0));
    };
    fixture.add_node().await;
    fixture.change(0, NodeChange::Draining(true)).await;
    fixture
        .wait_for_reason("drain_failing", "rejected a block")
        .await;
    fixture.wait_for_drain(0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_loads_delay_neither_readers_nor_other_loads() {
    const LOADS: u64 = 16;
    let fixture = Fixture::start(1, |_| ()).await;
    let cluster = &fixture.cluster;
    for number in 0..LOADS {
        cluster.put(&format!("slow/{number}"), vec![7; 1 << 20]);
    }
    let fs = cluster.client().await;
    fs.sync_all("/data").await;
    fixture.take_store_bytes();
    let throttled = futures::future::join_all((0..LOADS).map(async |number| {
        let options = LoadOptions::new().bandwidth(NonZeroU64::new(1));
        load_with(&fs, &format!("/data/slow/{number}"), options).await;
    }));
    let other = async {
        eventually(async || {
            let started = cluster
                .s3
                .stats()
                .snapshot()
                .of(S3Operation::GetObject)
                .requests;
            (started >= LOADS)
                .then_some(())
                .ok_or(format!("{started} loads have started"))
        })
        .await;
        load(&cluster.client().await, "/data/set").await;
        let file = fs.open("/data/slow/0").await.unwrap();
        with_timeout(file.read_at(0, 1 << 20)).await.unwrap();
        assert_eq!(file.stats().ufs_bytes, 0);
    };
    tokio::select! {
        _ = throttled => panic!("the bandwidth limit was ignored"),
        () = Box::pin(other) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_readers_misses_are_filled_from_previous_owners_and_despite_a_dead_node() {
    let mut fixture = Fixture::start(0, |_| ()).await;
    fixture.join_node().await;
    let token = fixture.reader_token().await;
    read_all(&fixture.cluster.connect_as(&token).await, fixture.files).await;
    assert_eq!(fixture.take_store_bytes(), fixture.total_bytes());
    fixture.wait_until_cached().await;

    fixture.join_node().await;
    let fs = fixture.cluster.connect_as(&token).await;
    read_all(&fs, fixture.files).await;
    assert_eq!(fixture.take_store_bytes(), 0);

    fixture.nodes[0].1.stop().await;
    read_all(&fs, fixture.files).await;
    assert!((1..fixture.total_bytes()).contains(&fixture.take_store_bytes()));
    read_all(&fs, fixture.files).await;
    assert_eq!(fixture.take_store_bytes(), 0);

    fixture.nodes[1].1.stop().await;
    read_all(&fs, fixture.files).await;
    assert_eq!(fixture.take_store_bytes(), fixture.total_bytes());
}

#[tokio::test(flavor = "multi_thread")]
async fn sixteen_readers_of_a_cold_file_cause_one_download() {
    let mut fixture = Fixture::start(0, |_| ()).await;
    for _ in 0..3 {
        fixture.join_node().await;
    }
    let token = fixture.reader_token().await;
    let model = Vec::from_iter(0..251_u8).repeat(35_857);
    fixture.cluster.put("model", model.clone());
    fixture.cluster.client().await.sync_all("/data").await;
    let read = async |_| {
        let fs = fixture.cluster.connect_as(&token).await;
        assert!(fs.read("/data/model").await.unwrap() == model);
    };
    futures::future::join_all((0..16).map(read)).await;
    assert_eq!(fixture.take_store_bytes(), model.len() as u64);
}
