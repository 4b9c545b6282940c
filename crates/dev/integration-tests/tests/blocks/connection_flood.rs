//! Tests with 10,000 concurrent connections: the server keeps serving existing and new peers,
//! closes the excess connections, and leaks no resources.

use std::time::Duration;

use arustio_proto::frame::Status;
use arustio_proto::meta::v1::HelloRequest;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_testkit::size::test_size;
use arustio_testkit::wait::eventually;
use arustio_transport::net;
use futures::stream::{self, StreamExt as _};
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use super::daemon::Daemon;
use super::peer::{Peer, TEST_TIMEOUT, key, read, whole_write};

const FLOOD_CONNECTIONS: usize = 10_000;
/// The size of a flood in a quick run. It exceeds every connection and descriptor limit below.
const QUICK_FLOOD_CONNECTIONS: usize = 500;
/// The server's connection limit.
const MAX_CONNECTIONS: usize = 100;
/// The number of connections opened concurrently. It is smaller than the kernel's listen backlog.
const CONNECT_BATCH: usize = 100;
const LENGTH: usize = 70_000;
/// The descriptor limit of the server in the descriptor exhaustion test.
const LOW_DESCRIPTOR_LIMIT: usize = 250;
/// The allowance for the server's short-lived descriptors, such as those for metrics and files.
const DESCRIPTOR_SLACK: usize = 16;
/// The maximum growth of the server's memory during a flood, in bytes.
const MAX_MEMORY_GROWTH: u64 = 64 << 20;

/// Ensures that only one test floods a server with connections at a time. Two floods would exhaust
/// this process's file descriptors and break its other tests.
static FLOOD_LOCK: Mutex<()> = Mutex::const_new(());

/// Returns the number of connections that this process can open while leaving enough descriptors
/// for its other tests.
fn flood_size() -> usize {
    arustio_testkit::processes::raise_open_file_limit().unwrap();
    let max_descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let max_descriptors = usize::try_from(max_descriptors).unwrap_or(usize::MAX);
    test_size(QUICK_FLOOD_CONNECTIONS, FLOOD_CONNECTIONS)
        .min(max_descriptors.saturating_sub(500))
        .max(CONNECT_BATCH)
}

/// Opens at least `peers` connections and returns them. Connects no faster than the server accepts,
/// because a connection that overflows the listen backlog looks established to the client although
/// the server never accepts it.
async fn open_connections(address: &str, peers: usize) -> Vec<TcpStream> {
    let connect = |_| TcpStream::connect(address.to_owned());
    let mut connected = Vec::with_capacity(peers);
    while connected.len() < peers {
        let batch = stream::iter(0..CONNECT_BATCH)
            .map(connect)
            .buffer_unordered(CONNECT_BATCH);
        connected.extend(batch.map(Result::unwrap).collect::<Vec<_>>().await);
        // The server accepts connections in order, so once it has closed this one, all earlier ones
        // have been accepted.
        let mut marker = connect(0).await.unwrap();
        marker.shutdown().await.unwrap();
        read_until_closed(marker).await;
    }
    connected
}

/// Reads from `stream` without sending anything until the server closes it, and returns the bytes
/// received.
async fn read_until_closed(mut stream: TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    let closed = timeout(3 * TEST_TIMEOUT, stream.read_to_end(&mut received)).await;
    // A connection reset also counts as closed.
    let _ = closed.expect("the server should close a silent connection");
    received
}

/// Connects a metadata client over a new connection and completes one `Hello` RPC.
async fn connect_metadata(daemon: &Daemon) -> Result<MetadataServiceClient<net::Channel>, String> {
    let address = format!("http://{}", daemon.address("grpc"));
    let endpoint = Endpoint::from_shared(address).map_err(|error| error.to_string())?;
    let channel = net::connect_channel(&endpoint).await;
    let mut client = MetadataServiceClient::new(channel.map_err(|error| error.to_string())?);
    let response = client.hello(HelloRequest::current()).await;
    response
        .map(|_| client)
        .map_err(|status| status.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_the_frames_port_locks_out_no_client_and_leaks_nothing() {
    let _guard = FLOOD_LOCK.lock().await;
    let max_connections = MAX_CONNECTIONS.to_string();
    let daemon = Daemon::start(&[("ARUSTIO_FRAMES__CONNECTIONS", &max_connections)]).await;
    let mut good = daemon.peer().await;
    let stored = good.request(whole_write(&key(1, 0), LENGTH)).await.unwrap();
    assert_eq!(stored.0.status, Status::Ok);
    let descriptors = daemon.open_descriptors();
    let memory = daemon.resident_memory();

    let peers = open_connections(daemon.address("frames"), flood_size()).await;
    let open_descriptors = daemon.open_descriptors();
    assert!(
        open_descriptors <= descriptors + MAX_CONNECTIONS + DESCRIPTOR_SLACK,
        "{open_descriptors}"
    );
    let (response, payload) = good.request(read(&key(1, 0), 0, 1 << 20)).await.unwrap();
    assert_eq!((response.status, payload.len()), (Status::Ok, LENGTH));
    assert!(daemon.peer().await.responds_to_ping().await);
    let received = stream::iter(peers)
        .map(read_until_closed)
        .buffer_unordered(FLOOD_CONNECTIONS);
    received.collect::<Vec<_>>().await;
    let memory_growth = daemon.resident_memory().saturating_sub(memory);
    assert!(memory_growth < MAX_MEMORY_GROWTH, "{memory_growth} bytes");

    assert!(good.responds_to_ping().await);
    eventually(async || {
        let is_released = daemon.open_descriptors() <= descriptors + DESCRIPTOR_SLACK;
        is_released
            .then_some(())
            .ok_or("the flood still has descriptors")
    })
    .await;
    let open = "arustio_server_block_connections{wire=\"tcp\"}";
    assert_eq!(daemon.metric(open).await, 1.0);
    Peer::new(daemon.connect("frames").await).handshake().await;
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_the_grpc_port_locks_out_no_client_and_leaks_nothing() {
    let _guard = FLOOD_LOCK.lock().await;
    let max_connections = MAX_CONNECTIONS.to_string();
    let daemon = Daemon::start(&[("ARUSTIO_GRPC__CONNECTIONS", &max_connections)]).await;
    let mut good = connect_metadata(&daemon).await.unwrap();
    let descriptors = daemon.open_descriptors();
    let memory = daemon.resident_memory();

    let peers = open_connections(daemon.address("grpc"), flood_size()).await;
    let open_descriptors = daemon.open_descriptors();
    assert!(
        open_descriptors <= descriptors + MAX_CONNECTIONS + DESCRIPTOR_SLACK,
        "{open_descriptors}"
    );
    good.hello(HelloRequest::current()).await.unwrap();
    connect_metadata(&daemon).await.unwrap();
    // The accepted connections send nothing, so the server closes them.
    let received = stream::iter(peers)
        .map(read_until_closed)
        .buffer_unordered(FLOOD_CONNECTIONS);
    received.collect::<Vec<_>>().await;
    let memory_growth = daemon.resident_memory().saturating_sub(memory);
    assert!(memory_growth < MAX_MEMORY_GROWTH, "{memory_growth} bytes");
    eventually(async || {
        let is_released = daemon.open_descriptors() <= descriptors + DESCRIPTOR_SLACK;
        is_released
            .then_some(())
            .ok_or("the flood still has descriptors")
    })
    .await;
    good.hello(HelloRequest::current()).await.unwrap();
    connect_metadata(&daemon).await.unwrap();
    let log = daemon.log();
    let full = log.matches("connection limit reached").count();
    assert!((1..10).contains(&full), "{log}");
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_stall_in_the_http2_preface_lock_out_no_client() {
    let daemon = Daemon::start(&[("ARUSTIO_GRPC__CONNECTIONS", "20")]).await;
    let mut stalled = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(daemon.address("grpc")).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\n").await.unwrap();
        stalled.push(stream);
    }
    connect_metadata(&daemon).await.unwrap();
    read_until_closed(stalled.remove(0)).await;
    drop(stalled);
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_http_port_rejects_http2() {
    let daemon = Daemon::start(&[]).await;
    let mut stream = TcpStream::connect(daemon.address("http")).await.unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stream.write_all(preface).await.unwrap();
    // An HTTP/2 server would respond with its settings.
    assert!(stream.read_u8().await.is_err());
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_backs_off_while_out_of_descriptors_and_then_recovers() {
    let _guard = FLOOD_LOCK.lock().await;
    for port in ["grpc", "frames", "http"] {
        let daemon = Daemon::with_descriptor_limit(
            LOW_DESCRIPTOR_LIMIT,
            &[
                // The default limit would prevent the exhaustion.
                ("ARUSTIO_FRAMES__CONNECTIONS", "1024"),
                ("ARUSTIO_BLOCK__DISK__CAPACITY", "0"),
            ],
        )
        .await;
        let mut good = daemon.peer().await;
        let stored = good.request(whole_write(&key(1, 0), LENGTH)).await.unwrap();
        assert_eq!(stored.0.status, Status::Ok);
        let connect = |_| TcpStream::connect(daemon.address(port).to_owned());
        let peers = stream::iter(0..LOW_DESCRIPTOR_LIMIT + CONNECT_BATCH / 2)
            .map(connect)
            .buffer_unordered(CONNECT_BATCH);
        let mut peers: Vec<_> = peers.collect().await;
        if port != "http" {
            eventually(async || {
                let has_run_out = daemon.log().contains("failed to accept a");
                has_run_out
                    .then_some(())
                    .ok_or("the server still has descriptors")
            })
            .await;
        }
        let before = daemon.cpu_time();
        let second = Duration::from_secs(1);
        sleep(second).await;
        let used = daemon.cpu_time() - before;
        assert!(
            used < second / 2,
            "{port}: used {used:?} of CPU time in one second"
        );
        let (response, payload) = good.request(read(&key(1, 0), 0, 1 << 20)).await.unwrap();
        assert_eq!((response.status, payload.len()), (Status::Ok, LENGTH));
        peers.clear();
        eventually(async || {
            let is_released = daemon.open_descriptors() < LOW_DESCRIPTOR_LIMIT / 2;
            is_released
                .then_some(())
                .ok_or("the flood still has descriptors")
        })
        .await;
        connect_metadata(&daemon).await.unwrap();
        daemon.peer().await;
        daemon.metric("arustio_meta_leading").await;
        daemon.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn over_a_thousand_clients_are_served_with_default_settings() {
    let _guard = FLOOD_LOCK.lock().await;
    // This raises the descriptor limit of the test process.
    flood_size();
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let daemon = Daemon::start(&[]).await;
    let mut peers = vec![daemon.peer().await];
    peers[0]
        .request(whole_write(&key(1, 0), LENGTH))
        .await
        .unwrap();
    for _ in 1..test_size(1100_u64, 2000).min(descriptors / 4) {
        let mut peer = daemon.peer().await;
        let (response, _) = peer.request(read(&key(1, 0), 0, 10)).await.unwrap();
        assert_eq!(response.status, Status::Ok);
        peers.push(peer);
    }
    drop(peers);
    daemon.stop().await;
}
