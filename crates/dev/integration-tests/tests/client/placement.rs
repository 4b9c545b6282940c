//! Tests of where readers find blocks: on previous owners, on replicas, and on their own host.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_block_client::FramedBlocks;
use arustio_client::types::cluster::{ClusterView, NodeChange};
use arustio_client::types::meta::Rejection;
use arustio_client::types::meta::setting::PathConf;
use arustio_client::{
    Builder, CacheControl as _, Client, ErrorKind, FileSystem as _, LoadEvent, LoadOptions,
    MountControl as _, OpenOptions, StatOptions,
};
use arustio_meta_client::ClusterIdentity;
use arustio_proto::node::v1::LoadResult;
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, TestServer, p, with_timeout};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::join_all;

use crate::client::clients::with_view;
use crate::client::fake_blocks::{FakeBlocks, ResponseOverrides};
use crate::client::nodes::{admin, wait_for_node_state};

const FILE: &str = "/data/f";
const BLOCK: u64 = 128 << 10;
const SIZE: u64 = 64 * BLOCK;

/// A cluster with one file, which is not cached at first.
struct Fixture {
    cluster: TestCluster,
    nodes: Vec<TestServer>,
    view: ClusterView,
    content: Bytes,
}

impl Fixture {
    async fn start(nodes: usize) -> Self {
        let metadata_only = |config: &mut ServerConfig| config.server.role = vec![Role::Metadata];
        let (cluster, _) = TestCluster::mounted_with(Profile::Aws, metadata_only).await;
        let content: Bytes = (0..251)
            .collect::<Vec<u8>>()
            .repeat(SIZE as usize / 250)
            .into();
        let content = content.slice(..SIZE as usize);
        cluster.put("f", content.clone());
        let mut fixture = Self {
            cluster,
            nodes: Vec::new(),
            view: ClusterView::default(),
            content,
        };
        fixture.set("block.size", "128KiB").await;
        fixture.add_nodes(nodes).await;
        fixture
    }

    async fn add_nodes(&mut self, count: usize) {
        for _ in 0..count {
            let mut node = self
                .cluster
                .block_node(|config| config.block.fill.lease = Duration::from_secs(60));
            node.start().await;
            let listed =
                wait_for_node_state(&admin(&self.cluster), &node.address(), "serves").await;
            self.view.nodes.push(listed.entry.node);
            self.nodes.push(node);
        }
    }

    async fn set(&self, key: &str, value: &str) {
        let mut conf = PathConf::default();
        conf.set(key, value).unwrap();
        let fs = self.cluster.client().await;
        fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
    }

    async fn change(&self, node: usize, change: NodeChange) {
        let id = self.view.nodes[node].id;
        admin(&self.cluster).change_node(id, change).await.unwrap();
    }

    async fn load(&self) {
        let fs = self.cluster.client().await;
        let mut events = fs.load(vec![p("/data")], LoadOptions::default());
        while let Some(event) = with_timeout(events.try_next()).await.unwrap() {
            if let LoadEvent::File(file) = event {
                assert!(file.error.is_none(), "{file:?}");
            }
        }
    }

    async fn remote_client(&self) -> Client {
        self.cluster
            .client_with(|config| config.read.fill_linger = HANG_TIMEOUT)
            .await
    }

    /// Returns a client that shares its host with the last node only.
    async fn local_client(&self) -> Client {
        self.local_client_with(Builder::new(), HANG_TIMEOUT).await
    }

    async fn local_client_with(&self, builder: Builder, node_timeout: Duration) -> Client {
        let mut view = self.view.clone();
        for node in view.nodes.iter_mut().rev().skip(1) {
            node.data.host = None;
        }
        let mut config = self.cluster.client_config();
        config.read.fill_linger = HANG_TIMEOUT;
        config.read.node_timeout = node_timeout;
        with_view(builder, view, config).connect().await.unwrap()
    }

    /// Reads the file with all `clients` concurrently, and waits for their fills.
    async fn read(&self, clients: Vec<Client>) {
        join_all(clients.iter().map(async |fs| {
            let reader = fs
                .open_with(&p(FILE), OpenOptions::default())
                .await
                .unwrap();
            let chunks = reader.stream(0..SIZE).try_collect::<Vec<_>>();
            assert!(with_timeout(chunks).await.unwrap().concat() == self.content);
            fs.close().await.unwrap();
        }))
        .await;
    }

    async fn cached_bytes(&self) -> u64 {
        let fs = self.cluster.client().await;
        let status = fs.stat(&p(FILE), StatOptions::default()).await.unwrap();
        fs.cached_bytes(&[status]).await.unwrap()[0].unwrap()
    }

    /// Returns the bytes that the store has sent since the last call.
    fn take_store_bytes(&self) -> u64 {
        let stats = self.cluster.s3.stats().snapshot_and_reset();
        stats.of(S3Operation::GetObject).bytes_out
    }

    /// Returns the bytes that each node has sent over TCP.
    async fn sent(&self) -> Vec<u64> {
        let name = r#"arustio_server_block_bytes_total{wire="tcp",direction="out"}"#;
        join_all(
            self.nodes
                .iter()
                .map(async |node| node.metric_or_zero(name).await as u64),
        )
        .await
    }

    /// Returns the bytes of the file that each node owns, and those that it has cached.
    async fn shares(&self) -> Vec<(u64, u64)> {
        let location = self
            .cluster
            .client()
            .await
            .location(&p(FILE))
            .await
            .unwrap();
        let shares = location.nodes.iter();
        shares
            .map(|it| (it.owned_blocks * BLOCK, it.cached_bytes.unwrap()))
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_clients_move_blocks_from_previous_owners_without_store_reads() {
    let mut fixture = Fixture::start(2).await;
    fixture.load().await;
    assert_eq!(fixture.take_store_bytes(), SIZE);
    fixture.add_nodes(4).await;
    assert_eq!(fixture.cached_bytes().await, SIZE);
    fixture
        .read(join_all((0..4).map(|_| fixture.remote_client())).await)
        .await;
    assert_eq!(fixture.take_store_bytes(), 0);
    for (owned, cached) in &fixture.shares().await[2..] {
        assert_eq!(owned, cached);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_without_leases_fetches_only_what_the_previous_owner_lacks() {
    let mut fixture = Fixture::start(1).await;
    let fs = fixture.cluster.client_with(|config| {
        config.read.min_fetch = arustio_client::ByteSize(BLOCK / 2);
        config.read.fill_linger = HANG_TIMEOUT;
    });
    let fs = fs.await;
    for block in (1..SIZE / BLOCK).step_by(2) {
        let reader = fs
            .open_with(&p(FILE), OpenOptions::default())
            .await
            .unwrap();
        reader.read_at(block * BLOCK, 1).await.unwrap();
    }
    fs.close().await.unwrap();
    assert_eq!(fixture.take_store_bytes(), SIZE / 4);
    fixture.add_nodes(2).await;
    let fs = fixture.cluster.client_with(|config| {
        config.read.min_fetch = arustio_client::ByteSize(BLOCK / 2);
        config.read.fill_wait = Duration::ZERO;
    });
    fixture.read(vec![fs.await]).await;
    assert_eq!(fixture.take_store_bytes(), SIZE - SIZE / 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_bytes_are_those_that_a_reader_does_not_fetch() {
    let fixture = Fixture::start(3).await;
    fixture.load().await;
    fixture.take_store_bytes();
    let (unreachable, _) = fixture.shares().await[0];
    fixture.change(0, NodeChange::Weight(0)).await;
    assert_eq!(fixture.cached_bytes().await, SIZE - unreachable);
    fixture.read(vec![fixture.remote_client().await]).await;
    assert_eq!(fixture.take_store_bytes(), unreachable);
}

#[tokio::test(flavor = "multi_thread")]
async fn loads_and_readers_use_the_replicas_of_the_path() {
    let fixture = Fixture::start(4).await;
    fixture.set("cache.replicas", "4").await;
    fixture.load().await;
    assert_eq!(fixture.shares().await, [(SIZE, SIZE); 4]);
    let before = fixture.sent().await;
    let fs = fixture.remote_client().await;
    for _ in 0..12 {
        let reader = fs
            .open_with(&p(FILE), OpenOptions::default())
            .await
            .unwrap();
        reader.read_at(BLOCK, 1000).await.unwrap();
    }
    for (after, before) in fixture.sent().await.into_iter().zip(before) {
        assert_eq!(after - before, 3000);
    }
    assert_eq!(fixture.take_store_bytes(), SIZE);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_fills_the_replicas_of_the_path() {
    let fixture = Fixture::start(2).await;
    fixture.set("cache.replicas", "2").await;
    let fs = fixture.remote_client().await;
    fs.write(FILE, fixture.content.clone()).await.unwrap();
    assert_eq!(fixture.shares().await, [(SIZE, SIZE); 2]);
    assert_eq!(fixture.take_store_bytes(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_readers_on_a_host_receive_a_cached_file_once() {
    let mut fixture = Fixture::start(2).await;
    fixture.load().await;
    fixture.take_store_bytes();
    let (remote_bytes, _) = fixture.shares().await[0];
    fixture
        .read(join_all((0..8).map(|_| fixture.local_client())).await)
        .await;
    assert_eq!(fixture.sent().await[0], remote_bytes);
    fixture.nodes[0].stop().await;
    fixture.read(vec![fixture.local_client().await]).await;
    assert_eq!(fixture.take_store_bytes(), 0);
}

/// Fails this many jobs like a loader that cannot reach its source.
#[derive(Debug)]
struct FailedCopies(AtomicU64);

impl FailedCopies {
    fn builder(count: u64) -> Builder {
        Builder::new().blocks(Arc::new(FakeBlocks {
            overrides: Self(AtomicU64::new(count)),
            nodes: FramedBlocks::new(ClusterIdentity::default()),
        }))
    }
}

impl ResponseOverrides for FailedCopies {
    fn load(&self) -> Option<LoadResult> {
        let decrement = |left: u64| left.checked_sub(1);
        let order = Ordering::Relaxed;
        self.0.try_update(order, order, decrement).ok()?;
        let error = Rejection::new(ErrorKind::Timeout, "the source did not respond");
        Some(LoadResult {
            error: Some((&error).into()),
            ..LoadResult::default()
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_repeat_a_copy_whose_source_has_paused() {
    let fixture = Fixture::start(2).await;
    fixture.load().await;
    let (remote_bytes, _) = fixture.shares().await[0];
    let client = |_| fixture.local_client_with(FailedCopies::builder(3), HANG_TIMEOUT);
    fixture.read(join_all((0..4).map(client)).await).await;
    assert_eq!(fixture.sent().await[0], remote_bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_ends_if_the_local_node_never_reaches_the_source() {
    let fixture = Fixture::start(2).await;
    fixture.load().await;
    let builder = FailedCopies::builder(u64::MAX);
    let client = fixture.local_client_with(builder, Duration::from_millis(500));
    fixture.read(vec![client.await]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_readers_on_a_host_receive_an_uncached_file_once() {
    let fixture = Fixture::start(2).await;
    let delay = FaultRule::new(FaultAction::Delay(Duration::from_millis(200)));
    fixture.cluster.fault(delay.on(S3Operation::GetObject));
    fixture
        .read(join_all((0..8).map(|_| fixture.local_client())).await)
        .await;
    assert_eq!(fixture.take_store_bytes(), SIZE);
    let sent = fixture.sent().await[0];
    assert!(sent <= SIZE / 10, "{sent}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_read_copies_one_chunk_and_survives_the_loss_of_the_local_node() {
    let mut fixture = Fixture::start(2).await;
    fixture.load().await;
    let (remote_bytes, _) = fixture.shares().await[0];
    let fs = fixture.local_client().await;
    for block in 0..SIZE / BLOCK {
        let reader = fs
            .open_with(&p(FILE), OpenOptions::default())
            .await
            .unwrap();
        reader.read_at(block * BLOCK + 40_000, 100).await.unwrap();
    }
    assert_eq!(fixture.sent().await[0], remote_bytes / 4);
    fixture.take_store_bytes();
    fixture.nodes[1].stop().await;
    fixture.read(vec![fixture.local_client().await]).await;
    assert_eq!(fixture.take_store_bytes(), SIZE - remote_bytes);
}
