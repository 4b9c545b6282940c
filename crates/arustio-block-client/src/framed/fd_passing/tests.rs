//! Tests of descriptor passing against a scripted fake node on this host.

use std::io::{Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;

use arustio_frames::{BufferPool, FdReader, FrameReceiver, FrameSender, ReceivedFds, WriteHalf};
use arustio_meta_client::ClusterIdentity;
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::{FrameOperation, Header};
use arustio_types::cluster::DataEndpoints;
use arustio_types::{BlockKey, BlockSize, ContentId, MountId, NodeId};
use bytes::Bytes;
use tempfile::TempDir;
use tokio::io::AsyncRead;
use tokio::net::{TcpListener, UnixListener};

use super::super::tests::FakeNodeReceiver as _;
use super::*;
use crate::{BlockClient as _, BlockWriteResult};

/// A timeout that only a hung test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const HOST: &str = "this start of this machine";
const LENGTH: u64 = 300_000;
const MIN_BLOCK_BYTES: u64 = 256 << 10;

/// A fake node that listens on both a UNIX socket and a TCP socket.
struct Node {
    dir: TempDir,
    unix: UnixListener,
    tcp: TcpListener,
}

/// The fake node's end of a connection.
struct Peer<R> {
    receiver: FrameReceiver<R>,
    sender: FrameSender,
    descriptors: ReceivedFds,
}

impl Node {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self {
            unix: UnixListener::bind(dir.path().join("s")).unwrap(),
            tcp: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            dir,
        }
    }

    fn info(&self) -> NodeInfo {
        let socket = self.dir.path().join("s");
        NodeInfo {
            id: NodeId::new(1),
            address: "127.0.0.1:1".to_owned(),
            weight: 1,
            draining: false,
            data: DataEndpoints {
                frames: Some(self.tcp.local_addr().unwrap().to_string()),
                socket: Some(socket.to_str().unwrap().to_owned()),
                host: Some(HOST.to_owned()),
                socket_owner: None,
                is_s3_server: false,
            },
        }
    }

    async fn accept_local(&self, features: u32) -> Peer<FdReader> {
        let (read, write) = self.unix.accept().await.unwrap().0.into_split();
        let descriptors = ReceivedFds::default();
        let read = FdReader::new(read, descriptors.clone());
        Peer::handshake(read, WriteHalf::Unix(write), descriptors, features).await
    }

    async fn accept(&self) -> Peer<impl AsyncRead + Unpin> {
        let (read, write) = self.tcp.accept().await.unwrap().0.into_split();
        Peer::handshake(read, WriteHalf::Tcp(write), ReceivedFds::default(), 0xffff).await
    }
}

impl<R: AsyncRead + Unpin> Peer<R> {
    async fn handshake(read: R, write: WriteHalf, descriptors: ReceivedFds, features: u32) -> Self {
        let mut peer = Self {
            receiver: FrameReceiver::new(read, BufferPool::default()),
            sender: FrameSender::new(write),
            descriptors,
        };
        let hello = Hello {
            features,
            ..Hello::default()
        };
        let request = peer.receiver.next_request().await;
        let payload = hello.encode();
        let response = Header::response(FrameOperation::Hello, request.request_id, Status::Ok);
        let response = response.with_payload(&payload);
        let sent = peer.sender.send(&response, [payload.into()], Vec::new());
        sent.unwrap();
        peer
    }

    /// Responds to the next request with `status`, and returns the request's header.
    async fn respond(&mut self, status: Status) -> Header {
        let request = self.receiver.next_request().await;
        let response = Header::response(request.operation, request.request_id, status);
        self.sender.send(&response, [], Vec::new()).unwrap();
        request
    }
}

fn client() -> FramedBlocks {
    FramedBlocks::new(ClusterIdentity::default()).with_fd_passing(HOST.to_owned(), MIN_BLOCK_BYTES)
}

fn bytes(length: u64) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

fn write(length: u64, block_length: u64) -> NodeWrite {
    let bytes = Bytes::from(bytes(length));
    let pieces = vec![bytes.slice(..1000), bytes.slice(1000..)];
    let key = BlockKey {
        content: ContentId::new(1),
        size: BlockSize::from_log2(20).unwrap(),
        index: 3,
    };
    NodeWrite {
        mount: MountId::new(2),
        ..NodeWrite::new(key, block_length, 0, pieces)
    }
}

fn complete_block() -> NodeWrite {
    write(LENGTH, LENGTH)
}

#[tokio::test]
async fn complete_block_is_passed_as_a_file_with_exactly_its_bytes() {
    let node = Node::start().await;
    let client = client();
    let info = node.info();
    let server_side = async {
        let mut peer = node.accept_local(body::FILES).await;
        for operation in [FrameOperation::Write, FrameOperation::Fill] {
            let request = peer.respond(Status::Ok).await;
            assert_eq!(request.operation, operation);
            assert!(request.flags.has(Flags::IN_FILE));
            assert_eq!((request.payload_length, request.length), (0, LENGTH));
            assert_eq!(request.payload_crc32c, complete_block().checksum.0);
            let mut file = File::from(peer.descriptors.take().unwrap());
            assert!(peer.descriptors.is_empty());
            let mut contents = Vec::new();
            file.rewind().unwrap();
            file.read_to_end(&mut contents).unwrap();
            assert!(contents == bytes(LENGTH));
            assert_eq!(file.metadata().unwrap().nlink(), 0);
        }
        peer
    };
    let client_side = async {
        let stored = client
            .write(&info, complete_block(), TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(stored, BlockWriteResult::Stored);
        let filled = client
            .fill(&info, 7, complete_block(), TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(filled, BlockWriteResult::Stored);
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn partial_and_small_writes_use_the_unix_socket_and_remote_ones_tcp() {
    let node = Node::start().await;
    let client = client();
    let mut remote_node = node.info();
    remote_node.data.host = Some("another".to_owned());
    let cases = [
        (node.info(), write(LENGTH, LENGTH + 1)),
        (node.info(), write(MIN_BLOCK_BYTES - 1, MIN_BLOCK_BYTES - 1)),
        (remote_node, complete_block()),
    ];
    let server_side = async {
        let mut local = node.accept_local(body::FILES).await;
        let partial = local.respond(Status::Ok).await;
        let small = local.respond(Status::Ok).await;
        let mut remote = node.accept().await;
        for request in [partial, small, remote.respond(Status::Ok).await] {
            assert!(!request.flags.has(Flags::IN_FILE) && request.payload_length > 0);
        }
        (local, remote)
    };
    let client_side = async {
        for (node, write) in cases {
            let stored = client.write(&node, write, TEST_TIMEOUT).await.unwrap();
            assert_eq!(stored, BlockWriteResult::Stored);
        }
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn falls_back_to_a_payload_if_the_node_does_not_support_files() {
    let node = Node::start().await;
    let client = client();
    let info = node.info();
    let server_side = async {
        let mut peer = node.accept_local(0).await;
        let request = peer.respond(Status::Ok).await;
        assert_eq!(u64::from(request.payload_length), LENGTH);
        peer
    };
    let client_side = async {
        let stored = client
            .write(&info, complete_block(), TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(stored, BlockWriteResult::Stored);
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn falls_back_to_a_payload_if_the_file_is_rejected_or_the_socket_is_down() {
    let node = Node::start().await;
    let client = client();
    let info = node.info();
    let mut unreachable_node = node.info();
    unreachable_node.data.socket = Some("/no/listener/here".to_owned());
    let server_side = async {
        let mut local = node.accept_local(body::FILES).await;
        let request = local.respond(Status::Unsupported).await;
        assert!(request.flags.has(Flags::IN_FILE));
        let mut peer = node.accept().await;
        for _ in 0..2 {
            let request = peer.respond(Status::Ok).await;
            assert_eq!(u64::from(request.payload_length), LENGTH);
        }
        (local, peer)
    };
    let client_side = async {
        for node in [&info, &unreachable_node] {
            let stored = client
                .write(node, complete_block(), TEST_TIMEOUT)
                .await
                .unwrap();
            assert_eq!(stored, BlockWriteResult::Stored);
        }
    };
    tokio::join!(server_side, client_side);
}
