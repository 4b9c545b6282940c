//! Clients of the blocks of a server, and a peer that speaks by hand.

use std::path::PathBuf;
use std::time::Duration;

use arustio_client::block::local::{LocalBlocks, boot_id};
use arustio_client::block::{BlockClient, BlockWriteResult, FramedBlocks, NodeWrite};
use arustio_client::config::LocalConfig;
use arustio_client::metadata::ClusterIdentity;
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::io::{BufferPool, FrameReceiver};
use arustio_proto::frame::{FrameOperation, HEADER_LEN, Header, Status};
use arustio_server::ServerConfig;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestServer, eventually};
use arustio_types::cluster::{DataEndpoints, NodeInfo};
use arustio_types::{BlockKey, BlockSize, ByteSize, Checksum, ContentId, MountId, NodeId};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf, split};
use tokio::net::{TcpStream, UnixStream};

/// Nothing here takes so long unless it never ends.
pub(crate) const PATIENT: Duration = Duration::from_secs(60);

/// A server whose blocks are spoken of here; it runs.
pub(crate) async fn start(change: impl FnOnce(&mut ServerConfig)) -> TestServer {
    let mut server = TestServer::new(|config| {
        config.block.memory.capacity = Some(ByteSize::mib(32));
        config.block.disk.capacity = Some(ByteSize::mib(128));
        // Peers here speak in bytes of their own, and show no token.
        config.server.insecure = true;
        // Who holds up the end shows.
        config.server.shutdown_grace = 10 * HANG_TIMEOUT;
        change(config);
    });
    server.start().await;
    server
}

/// How the blocks of a server are reached.
pub(crate) trait BlockNode {
    fn socket(&self) -> PathBuf;

    fn node(&self) -> NodeInfo;

    /// A peer that has not said anything yet.
    async fn stranger(&self) -> Peer<TcpStream>;

    /// A peer that was greeted.
    async fn peer(&self) -> Peer<TcpStream>;

    /// The same on this host.
    async fn neighbour(&self) -> Peer<UnixStream>;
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
            },
        }
    }

    async fn stranger(&self) -> Peer<TcpStream> {
        let address = self.server().addresses().frames.unwrap();
        Peer::new(TcpStream::connect(address).await.unwrap())
    }

    async fn peer(&self) -> Peer<TcpStream> {
        let mut peer = self.stranger().await;
        peer.greet().await;
        peer
    }

    async fn neighbour(&self) -> Peer<UnixStream> {
        let mut peer = Peer::new(UnixStream::connect(self.socket()).await.unwrap());
        peer.greet().await;
        peer
    }
}

/// With sockets, without, and without in both directions, by name.
pub(crate) fn clients() -> [(&'static str, Box<dyn BlockClient>); 3] {
    [
        ("framed", Box::new(framed())),
        ("local", Box::new(local())),
        ("files", Box::new(in_files())),
    ]
}

pub(crate) fn framed() -> FramedBlocks {
    FramedBlocks::new(ClusterIdentity::default())
}

/// A system without a name has an empty one: only the tests of this crate compare it.
fn system() -> String {
    boot_id().unwrap_or_default()
}

/// Takes descriptors where it can.
pub(crate) fn local() -> LocalBlocks {
    LocalBlocks::new(
        Box::new(framed()),
        system(),
        &LocalConfig::default(),
        BufferPool::default(),
    )
}

/// Hands in files, too, whatever their size.
fn in_files() -> LocalBlocks {
    let framed = framed().with_fd_passing(system(), 1);
    LocalBlocks::new(
        Box::new(framed),
        system(),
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

/// Bytes that differ from block to block and from place to place.
pub(crate) fn bytes_of(key: &BlockKey, length: usize) -> Vec<u8> {
    let salt = key.content.get() as u64 ^ key.index.rotate_left(17);
    let word = |at: u64| {
        let mixed = (at ^ salt).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed ^ (mixed >> 29)).to_le_bytes()
    };
    let mut bytes = Vec::with_capacity(length + 8);
    for at in 0..length.div_ceil(8) as u64 {
        bytes.extend(word(at));
    }
    bytes.truncate(length);
    bytes
}

/// A write of some bytes of a block, in pieces.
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
    }
}

/// Stores a block; a disk takes nothing until it was looked at.
pub(crate) async fn store(server: &TestServer, key: BlockKey, length: usize) {
    let (client, node) = (&framed(), &server.node());
    eventually(async || {
        let stored = client.write(node, write(key, length, 0..length), PATIENT);
        match stored.await.unwrap() {
            BlockWriteResult::Rejected(why) => Err(why),
            _ => Ok(()),
        }
    })
    .await;
}

/// The client's side of a connection, by hand.
pub(crate) struct Peer<S> {
    receiver: FrameReceiver<ReadHalf<S>>,
    write: WriteHalf<S>,
    next: u64,
}

impl<S: AsyncRead + AsyncWrite> Peer<S> {
    pub(crate) fn new(stream: S) -> Self {
        let (read, write) = split(stream);
        Self {
            receiver: FrameReceiver::new(read, BufferPool::default()),
            write,
            next: 1,
        }
    }

    pub(crate) async fn greet(&mut self) {
        let (header, payload) = self.ask(hello(&Hello::default())).await.unwrap();
        assert_eq!(header.status, Status::Ok);
        assert_ne!(Hello::decode(&payload).unwrap().instance, 0);
    }

    pub(crate) async fn raw(&mut self, bytes: &[u8]) {
        // A peer that was closed already sees that when it reads.
        let _ = self.write.write_all(bytes).await;
    }

    pub(crate) async fn send(&mut self, header: Header, payload: &[u8]) {
        self.raw(&header.encode()).await;
        self.raw(payload).await;
    }

    /// The next answer; `None` once the node has closed the connection.
    pub(crate) async fn heard(&mut self) -> Option<(Header, Bytes)> {
        let heard = async {
            let bytes = self.receiver.header().await.ok()??;
            let header = Header::decode(&bytes).unwrap();
            let payload = self.receiver.payload(&header, || {}).await.ok()?;
            assert_eq!(payload.crc32c, header.payload_crc32c);
            Some((header, payload.bytes))
        };
        let heard = tokio::time::timeout(PATIENT, heard).await;
        heard.expect("the node neither answers nor closes")
    }

    /// Asks under a new id, and takes the first answer, which has to be for it.
    pub(crate) async fn ask(
        &mut self,
        (header, payload): (Header, Vec<u8>),
    ) -> Option<(Header, Bytes)> {
        let request = self.next;
        self.next += 1;
        self.send(
            Header {
                request_id: request,
                ..header
            },
            &payload,
        )
        .await;
        let (header, payload) = self.heard().await?;
        assert_eq!(header.request_id, request);
        Some((header, payload))
    }

    /// Writes a block until it is there: a disk that is still looked at takes nothing.
    pub(crate) async fn fill(&mut self, key: &BlockKey, length: usize) {
        let there = async {
            loop {
                self.ask(whole_write(key, length)).await.unwrap();
                let (_, payload) = self.ask(read(key, 0, length as u64)).await.unwrap();
                if payload.len() == length {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(PATIENT, there).await.unwrap();
    }

    /// Whether it still gets answers.
    pub(crate) async fn is_served(&mut self) -> bool {
        let ping = (Header::request(FrameOperation::Ping, 0), Vec::new());
        let answer = self.ask(ping).await;
        answer.is_some_and(|(header, _)| header.status == Status::Ok)
    }

    /// Closes our half.
    pub(crate) async fn leave(&mut self) {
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

/// A header that was changed by hand, with a checksum that fits.
pub(crate) fn forged(header: &Header, at: usize, bytes: &[u8]) -> [u8; HEADER_LEN] {
    let mut raw = header.encode();
    raw[at..at + bytes.len()].copy_from_slice(bytes);
    let sum = crc32c::crc32c(&raw[..HEADER_LEN - 4]);
    raw[HEADER_LEN - 4..].copy_from_slice(&sum.to_le_bytes());
    raw
}

pub(crate) fn words(payload: &[u8]) -> String {
    body::decode_text(payload)
}
