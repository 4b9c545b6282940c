//! A block node behind a link that is full, trickles, is silent or flaps.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_client::types::client_usage::{BypassReason, FillDropReason};
use arustio_client::{Client, ClientConfig};
use arustio_testkit::s3::{Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{
    HANG_TIMEOUT, TestCluster, eventually, free_address, with_timeout,
};
use bytes::Bytes;
use futures::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

const FILE_BYTES: usize = 768 << 10;
/// The link forwards a limited number of bytes per connection and direction in each tick.
const TICK: Duration = Duration::from_millis(50);
const FREE_BYTES_PER_TICK: usize = 1 << 20;
/// At this rate, the file takes longer than both `read.node_timeout` and a fill lease.
const BUSY_BYTES_PER_TICK: usize = 8 << 10;
/// Enough for handshakes and pings, but only 40 KB in 10 s.
const TRICKLE_BYTES_PER_TICK: usize = 200;

/// A cluster with the uncached file `/data/f`, whose only node is behind a proxy.
struct Fixture {
    cluster: TestCluster,
    content: Bytes,
    bytes_per_tick: Arc<AtomicUsize>,
}

impl Fixture {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = free_address();
        let (cluster, _) = TestCluster::mounted_with(Profile::Aws, |config| {
            config.frames.listen = Some(target.clone());
            config.frames.advertise = Some(listener.local_addr().unwrap().to_string());
            config.server.insecure = true;
            config.block.fill.lease = Duration::from_secs(3);
        })
        .await;
        let content: Bytes = (0..FILE_BYTES).map(|at| (at % 251) as u8).collect();
        cluster.put("f", content.clone());
        let bytes_per_tick = Arc::new(AtomicUsize::new(FREE_BYTES_PER_TICK));
        tokio::spawn(proxy(listener, target, Arc::clone(&bytes_per_tick)));
        Self {
            cluster,
            content,
            bytes_per_tick,
        }
    }

    fn set_link(&self, bytes_per_tick: usize) {
        self.bytes_per_tick.store(bytes_per_tick, Ordering::Relaxed);
    }

    /// Connects a client with the default read settings.
    async fn client(&self) -> Client {
        let configure = |config: &mut ClientConfig| {
            config.read = ClientConfig::default().read;
            config.local.enabled = false;
        };
        self.cluster.client_with(configure).await
    }

    /// Reads the file with all `clients` concurrently, and returns the bytes that the store sent.
    async fn read(&self, clients: &[Client]) -> usize {
        for read in with_timeout(join_all(clients.iter().map(|fs| fs.read("/data/f")))).await {
            assert!(read.unwrap() == self.content, "wrong bytes");
        }
        let stats = self.cluster.s3.stats().snapshot_and_reset();
        stats.of(S3Operation::GetObject).bytes_out as usize
    }

    async fn wait_for_cache_hit(&self, clients: &[Client]) {
        eventually(async || {
            (self.read(clients).await == 0)
                .then_some(())
                .ok_or("a miss")
        })
        .await;
    }
}

async fn proxy(listener: TcpListener, target: String, bytes_per_tick: Arc<AtomicUsize>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let mut node = TcpStream::connect(&target).await.unwrap();
        let bytes_per_tick = Arc::clone(&bytes_per_tick);
        tokio::spawn(async move {
            let (from_client, to_client) = client.split();
            let (from_node, to_node) = node.split();
            tokio::select! {
                _ = forward(from_client, to_node, &bytes_per_tick) => {}
                _ = forward(from_node, to_client, &bytes_per_tick) => {}
            }
        });
    }
}

async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    bytes_per_tick: &AtomicUsize,
) -> std::io::Result<()> {
    while from.peek(&mut [0]).await? > 0 {
        let mut buffer = vec![0; bytes_per_tick.load(Ordering::Relaxed)];
        if !buffer.is_empty() {
            let length = from.read(&mut buffer).await?;
            to.write_all(&buffer[..length]).await?;
        }
        tokio::time::sleep(TICK).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sixteen_readers_wait_for_a_busy_node_which_is_reported_as_saturated() {
    let fixture = Fixture::start().await;
    let clients = join_all((0..16).map(|_| fixture.client())).await;
    // The lookup of an unknown file is a `GET`, which another reader's fill can duplicate.
    clients[0].metadata("/data/f").await.unwrap();
    fixture.set_link(BUSY_BYTES_PER_TICK);
    assert_eq!(fixture.read(&clients).await, FILE_BYTES);
    eventually(async || {
        assert_eq!(fixture.read(&clients).await, 0);
        let health = fixture.cluster.admin().health().await.unwrap();
        let codes: Vec<_> = health.reasons.iter().map(|reason| reason.code).collect();
        (codes == ["node_saturated"])
            .then_some(())
            .ok_or(codes.join(", "))
    })
    .await;
    for usage in clients.iter().map(Client::traffic) {
        assert_eq!(
            usage
                .bypasses
                .iter()
                .chain(&usage.dropped_fills)
                .sum::<u64>(),
            0
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trickling_node_is_left_and_the_bypass_reaches_the_server_metrics() {
    let fixture = Fixture::start().await;
    let clients = [fixture.client().await];
    fixture.wait_for_cache_hit(&clients).await;
    fixture.set_link(TRICKLE_BYTES_PER_TICK);
    assert_eq!(fixture.read(&clients).await, FILE_BYTES);
    assert_eq!(clients[0].unreachable_nodes().len(), 1);
    let mount = clients[0].metadata("/data/f").await.unwrap().mount.unwrap();
    for name in ["cache_bypasses", "dropped_fills"] {
        let series =
            format!("arustio_clients_{name}_total{{mount=\"{mount}\",reason=\"node_failed\"}}");
        eventually(async || {
            let count = fixture.cluster.servers[0].metric_or_zero(&series).await;
            (count > 0.0).then_some(()).ok_or(name)
        })
        .await;
    }
}

#[tokio::test]
async fn fill_that_closing_cancels_is_counted() {
    let fixture = Fixture::start().await;
    let configure = |config: &mut ClientConfig| {
        config.local.enabled = false;
        config.read.node_timeout = HANG_TIMEOUT;
        config.read.fill_linger = Duration::ZERO;
    };
    let clients = [fixture.cluster.client_with(configure).await];
    fixture.set_link(TRICKLE_BYTES_PER_TICK);
    assert_eq!(fixture.read(&clients).await, FILE_BYTES);
    clients[0].close().await.unwrap();
    assert!(clients[0].traffic().dropped_fills[FillDropReason::Closed as usize] > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flapping_node_is_left_while_silent_and_used_again_afterward() {
    let fixture = Fixture::start().await;
    let clients = [fixture.client().await];
    for _ in 0..test_size(2, 3) {
        fixture.set_link(FREE_BYTES_PER_TICK);
        fixture.wait_for_cache_hit(&clients).await;
        let before = clients[0].traffic();
        fixture.set_link(0);
        assert_eq!(fixture.read(&clients).await, FILE_BYTES);
        let usage = clients[0].traffic().since(&before);
        assert_eq!(
            usage.bypasses[BypassReason::NodeFailed as usize],
            usage.miss_requests
        );
    }
}
