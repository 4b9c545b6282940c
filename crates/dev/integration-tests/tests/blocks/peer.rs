//! Helpers for the block cache tests: block clients, and a peer that sends handcrafted frames.

use std::path::PathBuf;
use std::time::Duration;

use arustio_block_client::local::LocalBlocks;
use arustio_block_client::{BlockClient, BlockWriteResult, FramedBlocks, NodeWrite};
use arustio_client::config::LocalConfig;
use arustio_frames::boot_id;
use arustio_frames::{BufferPool, FrameReceiver};
use arustio_meta_client::ClusterIdentity;
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::{FrameOperation, HEADER_LEN, Header, Status};
use arustio_server::ServerConfig;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestServer, eventually};
use arustio_types::cluster::{DataEndpoints, NodeInfo};
use arustio_types::{BlockKey, BlockSize, ByteSize, Checksum, ContentId, MountId, NodeId};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf, split};
use tokio::net::{TcpStream, UnixStream};

/// A timeout that only an operation that hangs can reach.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a server for block cache tests. `configure` adjusts its default settings.
pub(crate) async fn start(configure: impl FnOnce(&mut ServerConfig)) -> TestServer {
    let mut server = TestServer::new(|config| {
        config.block.memory.capacity = Some(ByteSize::mib(32));
        config.block.disk.capacity = Some(ByteSize::mib(128));
        // The peers in these tests send handcrafted bytes and present no token.
        config.server.insecure = true;
        // With a long grace period, anything that delays shutdown makes the test time out.
        config.server.shutdown_grace = 10 * HANG_TIMEOUT;
        configure(config);
    });
    server.start().await;
    server
}

/// Ways to connect to the block node of a test server.
pub(crate) trait BlockNode {
    fn socket(&self) -> PathBuf;

    fn node(&self) -> NodeInfo;

    /// Connects over TCP without performing the handshake.
    async fn connect_without_handshake(&self) -> Peer<TcpStream>;

    /// Connects over TCP and performs the handshake.
    async fn peer(&self) -> Peer<TcpStream>;

    /// Connects over the UNIX socket and performs the handshake.
    async fn unix_peer(&self) -> Peer<UnixStream>;
}

impl BlockNode for TestServer {
    fn socket(&self) -> PathBuf {
        self.data_dir().join("block.sock")
    }

    fn node(&self) -> NodeInfo {
        let frames = self.server().addresses().frames;
        NodeInfo {
            id: NodeId::new(0),
            address: self.address(),
            weight: 1,
            draining: false,
            data: DataEndpoints {
                frames: frames.map(|frames| frames.to_string()),
                socket: Some(self.socket().to_str().unwrap().to_owned()),
                host: boot_id(),
                socket_owner: None,
                is_s3_server: false,
            },
        }
    }

    async fn connect_without_handshake(&self) -> Peer<TcpStream> {
        let address = self.server().addresses().frames.unwrap();
        Peer::new(TcpStream::connect(address).await.unwrap())
    }

    async fn peer(&self) -> Peer<TcpStream> {
        let mut peer = self.connect_without_handshake().await;
        peer.handshake().await;
        peer
    }

    async fn unix_peer(&self) -> Peer<UnixStream> {
        let mut peer = Peer::new(UnixStream::connect(self.socket()).await.unwrap());
        peer.handshake().await;
        peer
    }
}

/// Returns one block client per transport, each with its name. The `framed` client sends all data
/// through sockets. The `local` client reads through shared file descriptors. The `files` client
/// reads the same way, and also writes by passing memfds.
pub(crate) fn clients() -> [(&'static str, Box<dyn BlockClient>); 3] {
    [
        ("framed", Box::new(framed())),
        ("local", Box::new(local())),
        ("files", Box::new(memfd_client())),
    ]
}

pub(crate) fn framed() -> FramedBlocks {
    FramedBlocks::new(ClusterIdentity::default())
}

/// Returns the kernel's boot ID, by which a client recognizes a block node on its own host. Returns
/// an empty string if there is no boot ID, which is safe because the value is compared only within
/// these tests.
fn host_id() -> String {
    boot_id().unwrap_or_default()
}

/// Returns a client that reads through shared descriptors where possible.
pub(crate) fn local() -> LocalBlocks {
    LocalBlocks::new(
        Box::new(framed()),
        host_id(),
        &LocalConfig::default(),
        BufferPool::default(),
    )
}

/// Returns a client that reads through shared descriptors and passes writes of any size as memfds.
fn memfd_client() -> LocalBlocks {
    let framed = framed().with_fd_passing(host_id(), 1);
    LocalBlocks::new(
        Box::new(framed),
        host_id(),
        &LocalConfig::default(),
        BufferPool::default(),
    )
}

pub(crate) fn key(content: u128, index: u64) -> BlockKey {
    BlockKey {
        content: ContentId::new(content),
        size: BlockSize::from_log2(20).unwrap(),
        index,
    }
}

/// Returns `length` bytes of deterministic test data that differ between blocks and between
/// offsets.
pub(crate) fn bytes_of(key: &BlockKey, length: usize) -> Vec<u8> {
    let salt = key.content.get() as u64 ^ key.index.rotate_left(17);
    // The period is prime, so that data from another page or chunk never matches.
    let mut period = [0; 4099];
    StdRng::seed_from_u64(salt).fill_bytes(&mut period);
    let mut bytes = period.repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes
}

/// Returns a write request for `range` of a block of `length` bytes, with the data split into two
/// buffers.
pub(crate) fn write(key: BlockKey, length: usize, range: std::ops::Range<usize>) -> NodeWrite {
    let bytes = Bytes::from(bytes_of(&key, length)).slice(range.clone());
    let checksum = Checksum(crc32c::crc32c(&bytes));
    let half = bytes.len() / 2;
    NodeWrite {
        key,
        mount: MountId::new(key.content.get() as u64),
        block_length: length as u64,
        offset: range.start as u64,
        pieces: vec![bytes.slice(..half), bytes.slice(half..)],
        checksum,
        wanted: false,
        copy: false,
        for_reader: false,
        prefetched: false,
        replicas: 1,
    }
}

/// Stores a block, retrying on rejection because the disk tier accepts no writes until its startup
/// scan is complete.
pub(crate) async fn store(server: &TestServer, key: BlockKey, length: usize) {
    let client = &framed();
    let node = &server.node();
    eventually(async || {
        let stored = client.write(node, write(key, length, 0..length), TEST_TIMEOUT);
        match stored.await.unwrap() {
            BlockWriteResult::Rejected(reason) => Err(reason),
            _ => Ok(()),
        }
    })
    .await;
}

/// The client side of a frame connection, for sending handcrafted frames.
pub(crate) struct Peer<S> {
    receiver: FrameReceiver<ReadHalf<S>>,
    write: WriteHalf<S>,
    next_request_id: u64,
}

impl<S: AsyncRead + AsyncWrite> Peer<S> {
    pub(crate) fn new(stream: S) -> Self {
        let (read, write) = split(stream);
        Self {
            receiver: FrameReceiver::new(read, BufferPool::default()),
            write,
            next_request_id: 1,
        }
    }

    pub(crate) async fn handshake(&mut self) {
        let (header, payload) = self.request(hello(&Hello::default())).await.unwrap();
        assert_eq!(header.status, Status::Ok);
        assert_ne!(Hello::decode(&payload).unwrap().instance, 0);
    }

    pub(crate) async fn send_raw(&mut self, bytes: &[u8]) {
        // Ignore write errors: the next read detects a closed connection.
        let _ = self.write.write_all(bytes).await;
    }

    pub(crate) async fn send(&mut self, header: Header, payload: &[u8]) {
        self.send_raw(&header.encode()).await;
        self.send_raw(payload).await;
    }

    /// Returns the next response, or `None` if the node has closed the connection.
    pub(crate) async fn receive(&mut self) -> Option<(Header, Bytes)> {
        let receiving = async {
            let bytes = self.receiver.header().await.ok()??;
            let header = Header::decode(&bytes).unwrap();
            let payload = self.receiver.payload(&header).await.ok()?;
            assert_eq!(payload.crc32c, header.payload_crc32c);
            Some((header, payload.bytes))
        };
        let receiving = tokio::time::timeout(TEST_TIMEOUT, receiving).await;
        receiving.expect("the node neither responded nor closed the connection")
    }

    /// Sends a request with a new ID and returns the next response, which must be for that request.
    /// Returns `None` if the node has closed the connection.
    pub(crate) async fn request(&mut self, frame: (Header, Vec<u8>)) -> Option<(Header, Bytes)> {
        let (header, payload) = frame;
        let request = self.next_request_id;
        self.next_request_id += 1;
        self.send(
            Header {
                request_id: request,
                ..header
            },
            &payload,
        )
        .await;
        let (header, payload) = self.receive().await?;
        assert_eq!(header.request_id, request);
        Some((header, payload))
    }

    /// Writes a block repeatedly until it is cached, because the disk tier accepts no writes during
    /// its startup scan.
    pub(crate) async fn fill(&mut self, key: &BlockKey, length: usize) {
        let until_cached = async {
            loop {
                self.request(whole_write(key, length)).await.unwrap();
                let (_, payload) = self.request(read(key, 0, length as u64)).await.unwrap();
                if payload.len() == length {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, until_cached)
            .await
            .unwrap();
    }

    /// Returns whether the node still responds to a ping on this connection.
    pub(crate) async fn responds_to_ping(&mut self) -> bool {
        let ping = (Header::request(FrameOperation::Ping, 0), Vec::new());
        let response = self.request(ping).await;
        response.is_some_and(|(header, _)| header.status == Status::Ok)
    }

    /// Shuts down the write half of the connection.
    pub(crate) async fn shutdown(&mut self) {
        let _ = self.write.shutdown().await;
    }
}

pub(crate) fn hello(hello: &Hello) -> (Header, Vec<u8>) {
    let payload = hello.encode();
    let header = Header::request(FrameOperation::Hello, 0).with_payload(&payload);
    (header, payload)
}

pub(crate) fn read(key: &BlockKey, offset: u64, length: u64) -> (Header, Vec<u8>) {
    let mut header = Header::request(FrameOperation::Read, 0).with_key(key);
    header.offset = offset;
    header.length = length;
    (header, Vec::new())
}

pub(crate) fn whole_write(key: &BlockKey, length: usize) -> (Header, Vec<u8>) {
    let payload = bytes_of(key, length);
    let mut header = Header::request(FrameOperation::Write, 0)
        .with_key(key)
        .with_payload(&payload);
    header.block_length = length as u32;
    (header, payload)
}

/// Encodes `header`, overwrites it with `bytes` at offset `at`, and recomputes the header checksum.
pub(crate) fn forged(header: &Header, at: usize, bytes: &[u8]) -> [u8; HEADER_LEN] {
    let mut raw = header.encode();
    raw[at..at + bytes.len()].copy_from_slice(bytes);
    let checksum = crc32c::crc32c(&raw[..HEADER_LEN - 4]);
    raw[HEADER_LEN - 4..].copy_from_slice(&checksum.to_le_bytes());
    raw
}

pub(crate) fn payload_text(payload: &[u8]) -> String {
    body::decode_text(payload)
}
