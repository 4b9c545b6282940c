//! Tests of the framed client against misbehaving nodes. Each test scripts the node's side of a
//! real socket.

use std::net::SocketAddr;

use arustio_frames::FrameReceiver;
use arustio_proto::frame::body::{Hello, Versions};
use arustio_types::cluster::DataEndpoints;
use arustio_types::{BlockKey, BlockSize, ContentId, NodeId};
use tokio::io::{AsyncRead, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use super::pool::{Route, SPARE_IDLE_PERIOD};
use super::*;

/// A timeout that only a hung test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const NODE: u64 = 7;

/// Helpers for tests that script the node's side of a connection.
pub(crate) trait FakeNodeReceiver {
    /// Returns the header of the next request and discards its payload.
    async fn next_request(&mut self) -> Header;

    /// Waits for the client's next message, and returns `true` if the client closed the connection
    /// instead.
    async fn is_closed(&mut self) -> bool;
}

impl<R: AsyncRead + Unpin> FakeNodeReceiver for FrameReceiver<R> {
    async fn next_request(&mut self) -> Header {
        let bytes = self.header().await.unwrap().unwrap();
        let header = Header::decode(&bytes).unwrap();
        self.skip(&header).await.unwrap();
        header
    }

    async fn is_closed(&mut self) -> bool {
        !matches!(self.header().await, Ok(Some(_)))
    }
}

/// The fake node's end of a connection.
struct Peer {
    receiver: FrameReceiver<OwnedReadHalf>,
    write: OwnedWriteHalf,
}

impl Peer {
    fn new(stream: TcpStream) -> Self {
        let (read, write) = stream.into_split();
        Self {
            receiver: FrameReceiver::new(read, BufferPool::default()),
            write,
        }
    }

    /// Accepts the next connection and completes the handshake.
    async fn accept(listener: &TcpListener) -> Self {
        let mut peer = Self::new(listener.accept().await.unwrap().0);
        peer.handshake(Hello {
            node: NodeId::new(NODE),
            ..Hello::default()
        })
        .await;
        peer
    }

    async fn handshake(&mut self, hello: Hello) {
        let request = self.receiver.next_request().await;
        assert_eq!(request.operation, FrameOperation::Hello);
        let header = Header::response(FrameOperation::Hello, request.request_id, Status::Ok);
        self.send_frame(header, &hello.encode()).await;
    }

    async fn send_frame(&mut self, header: Header, payload: &[u8]) {
        let header = header.with_payload(payload).encode();
        self.write.write_all(&header).await.unwrap();
        self.write.write_all(payload).await.unwrap();
    }

    /// Sends `payload` as the block data at `offset`, in response to `request`. `more` means that
    /// further frames follow.
    async fn send_part(&mut self, request: &Header, offset: u64, payload: &[u8], more: bool) {
        let mut header = Header::response(FrameOperation::Read, request.request_id, Status::Ok);
        header.offset = offset;
        if more {
            header.flags = header.flags.with(Flags::MORE);
        }
        self.send_frame(header, payload).await;
    }
}

async fn listen() -> (TcpListener, NodeInfo) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = node(listener.local_addr().unwrap());
    (listener, node)
}

/// Describes a node that serves the block protocol at the address `frames`. Nothing listens at its
/// gRPC address.
fn node(frames: SocketAddr) -> NodeInfo {
    NodeInfo {
        id: NodeId::new(NODE),
        address: "127.0.0.1:1".to_owned(),
        weight: 1,
        draining: false,
        data: DataEndpoints {
            frames: Some(frames.to_string()),
            ..DataEndpoints::default()
        },
    }
}

fn client() -> FramedBlocks {
    FramedBlocks::new(ClusterIdentity::default())
}

fn read(range: std::ops::Range<u64>) -> BlockRead {
    BlockRead {
        key: BlockKey {
            content: ContentId::new(1),
            size: BlockSize::DEFAULT,
            index: 0,
        },
        range,
        epoch: 1,
        lane: None,
    }
}

fn offsets_and_bytes(parts: &[BlockPart]) -> Vec<(u64, &[u8])> {
    parts.iter().map(|p| (p.offset, &p.bytes[..])).collect()
}

#[tokio::test]
async fn responses_are_matched_by_request_id_in_any_order() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        let first = peer.receiver.next_request().await;
        let second = peer.receiver.next_request().await;
        peer.send_part(&second, second.offset, b"second", false)
            .await;
        peer.send_part(&first, first.offset, b"fir", true).await;
        peer.send_part(&first, first.offset + 4, b"st", false).await;
        // A cache miss is a valid response, too.
        let third = peer.receiver.next_request().await;
        let miss = Header::response(FrameOperation::Read, third.request_id, Status::Miss);
        peer.send_frame(miss, b"").await;
        peer
    };
    let client_side = async {
        let connected = client.pool(NodeEndpoint::Tcp(node.data.frames.clone().unwrap()));
        // Connect first, so that both reads share one connection.
        connected
            .connection(node.id, Route::Any, TEST_TIMEOUT)
            .await
            .unwrap();
        let (one, two) = tokio::join!(
            client.read(&node, read(10..16), TEST_TIMEOUT),
            client.read(&node, read(20..26), TEST_TIMEOUT),
        );
        assert_eq!(
            offsets_and_bytes(&one.unwrap()),
            [(10, &b"fir"[..]), (14, b"st")]
        );
        assert_eq!(offsets_and_bytes(&two.unwrap()), [(20, &b"second"[..])]);
        let three = client
            .read(&node, read(30..36), TEST_TIMEOUT)
            .await
            .unwrap();
        assert!(three.is_empty());
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn bytes_that_do_not_match_their_checksum_are_never_returned() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        let request = peer.receiver.next_request().await;
        let mut header = Header::response(FrameOperation::Read, request.request_id, Status::Ok);
        header.flags = header.flags.with(Flags::MORE);
        let mut header = header.with_payload(b"good");
        header.payload_crc32c ^= 1;
        peer.write.write_all(&header.encode()).await.unwrap();
        peer.write.write_all(b"good").await.unwrap();
        peer.send_part(&request, 4, b"more", false).await;
        // The connection is still usable.
        let request = peer.receiver.next_request().await;
        peer.send_part(&request, 0, b"fine", false).await;
        peer
    };
    let client_side = async {
        let corrupt = client.read(&node, read(0..8), TEST_TIMEOUT).await;
        assert!(
            matches!(corrupt, Err(NodeError::Corrupt { .. })),
            "expected a checksum error"
        );
        let fine = client.read(&node, read(0..4), TEST_TIMEOUT).await.unwrap();
        assert_eq!(offsets_and_bytes(&fine), [(0, &b"fine"[..])]);
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn read_many_returns_nothing_from_a_corrupt_or_malformed_response() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        for (payload, checksum_error) in [("\x01good", 1), ("\x01long!", 0), ("\x01fine", 0)] {
            let id = peer.receiver.next_request().await.request_id;
            let mut header = Header::response(FrameOperation::ReadMany, id, Status::Ok)
                .with_payload(payload.as_bytes());
            header.payload_crc32c ^= checksum_error;
            peer.write.write_all(&header.encode()).await.unwrap();
            peer.write.write_all(payload.as_bytes()).await.unwrap();
        }
        peer
    };
    let client_side = async {
        let blocks = [WholeBlock::new(read(0..4).key, 4).unwrap()];
        let read_many = || client.read_many(&node, &blocks, 1, TEST_TIMEOUT);
        assert_eq!(read_many().await, Ok(vec![None]));
        assert!(matches!(read_many().await, Err(NodeError::Rejected { .. })));
        assert_eq!(read_many().await, Ok(vec![Some("fine".into())]));
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn unrequested_parts_close_the_connection() {
    // Parts that are before the range, beyond it, overlapping, and empty.
    for parts in [
        [(9, 1), (12, 1)],
        [(19, 2), (0, 0)],
        [(10, 4), (12, 2)],
        [(10, 0), (12, 1)],
    ] {
        let (listener, node) = listen().await;
        let client = client();
        let server_side = async {
            // The client retries on a new connection, which misbehaves in the same way.
            for _ in 0..2 {
                let mut peer = Peer::accept(&listener).await;
                let request = peer.receiver.next_request().await;
                for (offset, length) in parts {
                    let header =
                        Header::response(FrameOperation::Read, request.request_id, Status::Ok);
                    let flags = header.flags.with(Flags::MORE);
                    let header = Header {
                        offset,
                        flags,
                        ..header
                    };
                    let payload = vec![1; length];
                    // The client may have closed the connection already.
                    let bytes = header.with_payload(&payload).encode();
                    let _ = peer.write.write_all(&bytes).await;
                    let _ = peer.write.write_all(&payload).await;
                }
                assert!(peer.receiver.is_closed().await);
            }
        };
        let client_side = async {
            let error = client.read(&node, read(10..20), TEST_TIMEOUT).await;
            assert!(
                matches!(error, Err(NodeError::Unreachable { .. })),
                "expected the node to be reported as unreachable"
            );
        };
        tokio::join!(server_side, client_side);
    }
}

#[tokio::test]
async fn response_to_a_canceled_request_is_discarded() {
    let (listener, node) = listen().await;
    let client = client();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        let late = peer.receiver.next_request().await;
        sender.send(()).unwrap();
        // The cancel arrives too late: the node responds anyway.
        let cancel = peer.receiver.next_request().await;
        assert_eq!(cancel.operation, FrameOperation::Cancel);
        let large = vec![7; 1 << 20];
        peer.send_part(&late, 0, &large, true).await;
        peer.send_part(&late, 1 << 20, b"end", false).await;
        let request = peer.receiver.next_request().await;
        peer.send_part(&request, 0, b"fine", false).await;
        peer
    };
    let client_side = async {
        cancel_once_received(client.read(&node, read(0..2 << 20), TEST_TIMEOUT), receiver).await;
        let fine = client.read(&node, read(0..4), TEST_TIMEOUT).await.unwrap();
        assert_eq!(offsets_and_bytes(&fine), [(0, &b"fine"[..])]);
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn request_is_retried_once_on_a_new_connection() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        peer.receiver.next_request().await;
        drop(peer);
        let mut peer = Peer::accept(&listener).await;
        let request = peer.receiver.next_request().await;
        peer.send_part(&request, 0, b"fine", false).await;
        peer
    };
    let client_side = async {
        let fine = client.read(&node, read(0..4), TEST_TIMEOUT).await.unwrap();
        assert_eq!(offsets_and_bytes(&fine), [(0, &b"fine"[..])]);
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn unresponsive_node_times_out_and_its_connection_is_closed() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut silent = Peer::accept(&listener).await;
        silent.receiver.next_request().await;
        let closed = silent.receiver.is_closed().await;
        let _control_connection = listener.accept().await.unwrap();
        let mut peer = Peer::accept(&listener).await;
        let request = peer.receiver.next_request().await;
        peer.send_part(&request, 0, b"fine", false).await;
        (closed, peer)
    };
    let client_side = async {
        let short = Duration::from_millis(200);
        // Connect first, so that the request times out and not the handshake.
        let pool = client.pool(NodeEndpoint::Tcp(node.data.frames.clone().unwrap()));
        pool.connection(node.id, Route::Any, TEST_TIMEOUT)
            .await
            .unwrap();
        let late = client.read(&node, read(0..4), short).await;
        assert!(
            matches!(late, Err(NodeError::Timeout { .. })),
            "expected a timeout"
        );
        // Outlast the reconnect backoff.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let fine = client.read(&node, read(0..4), TEST_TIMEOUT).await.unwrap();
        assert_eq!(offsets_and_bytes(&fine), [(0, &b"fine"[..])]);
    };
    let ((closed, _), ()) = tokio::join!(server_side, client_side);
    assert!(closed);
}

#[tokio::test]
async fn rejections_include_the_reason() {
    let (listener, node) = listen().await;
    let client = client();
    let busy = Header {
        millis: 50,
        ..Header::response(FrameOperation::Read, 0, Status::Busy)
    };
    let kind = Status::Failed(ErrorKind::InvalidArgument);
    let failed = Header::response(FrameOperation::Read, 0, kind);
    let unsupported = Header::response(FrameOperation::Read, 0, Status::Unsupported);
    let cases = [
        (busy, "", "busy for 50 ms"),
        (failed, "no such block", "InvalidArgument: no such block"),
        (unsupported, "not yet", "not yet"),
    ];
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        for (header, message, _) in cases {
            let request = peer.receiver.next_request().await.request_id;
            peer.send_frame(
                Header {
                    request_id: request,
                    ..header
                },
                message.as_bytes(),
            )
            .await;
        }
        peer
    };
    let client_side = async {
        for (_, _, reason) in cases {
            let error = client
                .read(&node, read(0..4), TEST_TIMEOUT)
                .await
                .unwrap_err();
            assert!(matches!(error, NodeError::Rejected { .. }));
            assert!(error.to_string().contains(reason), "{error}");
        }
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn wrong_protocol_version_or_node_id_starts_a_backoff() {
    let newer_version = Hello {
        node: NodeId::new(NODE),
        versions: Versions {
            oldest: 2,
            newest: 3,
        },
        ..Hello::default()
    };
    let other = Hello {
        node: NodeId::new(NODE + 1),
        ..Hello::default()
    };
    for hello in [newer_version, other] {
        let (listener, node) = listen().await;
        let client = client();
        let server_side = async {
            let mut peer = Peer::new(listener.accept().await.unwrap().0);
            peer.handshake(hello).await;
            assert!(peer.receiver.is_closed().await);
        };
        let client_side = async {
            for _ in 0..3 {
                let error = client
                    .read(&node, read(0..4), TEST_TIMEOUT)
                    .await
                    .unwrap_err();
                assert!(matches!(error, NodeError::Unreachable { .. }), "{error}");
            }
        };
        tokio::join!(server_side, client_side);
        // The client connected only once.
        let again = tokio::time::timeout(Duration::from_millis(50), listener.accept()).await;
        assert!(again.is_err());
    }
}

/// Checks that reconnects to an unresponsive node back off exponentially. The test uses Tokio's
/// paused clock, which advances whenever all tasks are idle.
#[tokio::test(start_paused = true)]
async fn unresponsive_node_is_retried_with_exponential_backoff() {
    let (listener, node) = listen().await;
    let client = client();
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(60) {
        let timeout = Duration::from_millis(100);
        let error = client.read(&node, read(0..4), timeout).await.unwrap_err();
        assert!(matches!(error, NodeError::Unreachable { .. }), "{error}");
        tokio::time::sleep(timeout).await;
    }
    // The listener is non-blocking, so this counts the connections in its accept queue.
    let listener = listener.into_std().unwrap();
    let attempts = std::iter::from_fn(|| listener.accept().ok()).count();
    // Each attempt also opens a control connection.
    assert!(
        (8..20).contains(&attempts),
        "{attempts} connection attempts in a minute"
    );
}

#[tokio::test]
async fn peer_with_another_protocol_is_treated_as_unreachable() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let garbage = b"HTTP/1.1 400 Bad Request\r\n\r\n".repeat(8);
        stream.write_all(&garbage).await.unwrap();
        stream
    };
    let client_side = async {
        let error = client
            .read(&node, read(0..4), TEST_TIMEOUT)
            .await
            .unwrap_err();
        assert!(matches!(error, NodeError::Unreachable { .. }), "{error}");
    };
    tokio::join!(server_side, client_side);
}

fn lease_request(range: std::ops::Range<u64>) -> ReadOrLeaseRequest {
    ReadOrLeaseRequest {
        key: read(0..1).key,
        range,
        block_length: 4 << 20,
        epoch: 1,
        wait: Duration::from_millis(700),
        omit_data: false,
    }
}

#[tokio::test]
async fn response_carries_parts_and_leases_and_invalid_leases_are_rejected() {
    let (listener, node) = listen().await;
    let client = client();
    let grant = |offset, length| body::LeaseGrant {
        lease: 9,
        offset,
        length,
    };
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        for grant in [grant(4, 6), grant(8, 3), grant(0, u64::MAX)] {
            let request = peer.receiver.next_request().await;
            assert_eq!((request.flags, request.millis), (Flags::WANT_FILL, 700));
            peer.send_part(&request, 0, b"abcd", true).await;
            let mut lease_header =
                Header::response(FrameOperation::Read, request.request_id, Status::YouFill);
            lease_header.millis = 3000;
            peer.send_frame(lease_header, &body::encode_grants(&[grant]))
                .await;
        }
        peer
    };
    let client_side = async {
        let response = client
            .read_or_lease(&node, lease_request(0..10), TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(offsets_and_bytes(&response.parts), [(0, &b"abcd"[..])]);
        let lease = BlockLease {
            id: 9,
            range: 4..10,
            ttl: Duration::from_secs(3),
        };
        assert_eq!((response.leases, response.bypass), (vec![lease], None));
        for _ in 0..2 {
            let error = client
                .read_or_lease(&node, lease_request(0..10), TEST_TIMEOUT)
                .await
                .unwrap_err();
            assert!(matches!(error, NodeError::Rejected { .. }), "{error}");
        }
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn corrupt_parts_of_a_lease_response_are_never_returned() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        let request = peer.receiver.next_request().await;
        let mut part = Header::response(FrameOperation::Read, request.request_id, Status::Ok)
            .with_payload(b"abcd");
        part.flags = part.flags.with(Flags::MORE);
        part.payload_crc32c ^= 1;
        peer.write.write_all(&part.encode()).await.unwrap();
        peer.write.write_all(b"abcd").await.unwrap();
        peer.send_frame(
            Header::response(FrameOperation::Read, request.request_id, Status::Busy),
            &[],
        )
        .await;
        peer
    };
    let client_side = async {
        let error = client
            .read_or_lease(&node, lease_request(0..10), TEST_TIMEOUT)
            .await
            .unwrap_err();
        assert!(matches!(error, NodeError::Corrupt { .. }), "{error}");
    };
    tokio::join!(server_side, client_side);
}

/// Polls `request_future` until `receiver` signals that the node has received the request, and then
/// drops it.
async fn cancel_once_received<T>(
    request_future: impl Future<Output = T>,
    receiver: tokio::sync::oneshot::Receiver<()>,
) {
    tokio::select! {
        _ = request_future => panic!("the request completed before it was canceled"),
        receiver = receiver => receiver.unwrap(),
    }
}

#[tokio::test]
async fn dropped_reads_are_canceled_at_the_node() {
    let (listener, node) = listen().await;
    let client = client();
    let (read_received_tx, read_received_rx) = tokio::sync::oneshot::channel();
    let (lease_received_tx, lease_received_rx) = tokio::sync::oneshot::channel();
    let server_side = async {
        let mut peer = Peer::accept(&listener).await;
        for sender in [read_received_tx, lease_received_tx] {
            let request = peer.receiver.next_request().await;
            sender.send(()).unwrap();
            let cancel = peer.receiver.next_request().await;
            assert_eq!(cancel.operation, FrameOperation::Cancel);
            assert_eq!(cancel.offset, request.request_id);
            // The client discards data that was in flight, even if the response is incomplete.
            peer.send_part(&request, 0, b"late", true).await;
        }
        // A completed request sends no cancel, and a timeout closes the connection.
        let request = peer.receiver.next_request().await;
        peer.send_part(&request, 0, b"fine", false).await;
        let late = peer.receiver.next_request().await;
        assert_eq!(late.operation, FrameOperation::Read);
        assert!(peer.receiver.is_closed().await);
        peer
    };
    let client_side = async {
        cancel_once_received(
            client.read(&node, read(0..8), TEST_TIMEOUT),
            read_received_rx,
        )
        .await;
        cancel_once_received(
            client.read_or_lease(&node, lease_request(0..8), TEST_TIMEOUT),
            lease_received_rx,
        )
        .await;
        let fine = client.read(&node, read(0..4), TEST_TIMEOUT).await.unwrap();
        assert_eq!(offsets_and_bytes(&fine), [(0, &b"fine"[..])]);
        let short = Duration::from_millis(20);
        let late = client.read(&node, read(0..4), short).await;
        assert!(matches!(late, Err(NodeError::Timeout { .. })));
    };
    let (_peer, ()) = tokio::join!(server_side, client_side);
}

fn read_in_lane(lane: u32) -> BlockRead {
    BlockRead {
        lane: Some(lane),
        ..read(0..4)
    }
}

#[tokio::test]
async fn only_concurrent_streams_open_a_spare_connection_which_closes_when_idle() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut first = Peer::accept(&listener).await;
        for _ in 0..24 {
            let request = first.receiver.next_request().await;
            first.send_part(&request, 0, b"fine", false).await;
        }
        let spare = Peer::accept(&listener).await;
        for _ in 0..2 {
            let request = first.receiver.next_request().await;
            first.send_part(&request, 0, b"fine", false).await;
        }
        (first, spare)
    };
    let pool = client.pool(NodeEndpoint::Tcp(node.data.frames.clone().unwrap()));
    let read = async |lane| {
        client
            .read(&node, read_in_lane(lane), TEST_TIMEOUT)
            .await
            .unwrap()
    };
    let client_side = async {
        for lane in 0..24 {
            read(lane).await;
        }
        tokio::join!(read(1), read(2));
    };
    let ((_first, mut spare), ()) = tokio::join!(server_side, client_side);
    let first = pool
        .connection(node.id, Route::Any, TEST_TIMEOUT)
        .await
        .unwrap();
    tokio::time::pause();
    tokio::time::sleep(3 * SPARE_IDLE_PERIOD).await;
    tokio::time::resume();
    assert!(
        tokio::time::timeout(SPARE_IDLE_PERIOD, spare.receiver.is_closed())
            .await
            .unwrap()
    );
    let kept = pool
        .connection(node.id, Route::Any, TEST_TIMEOUT)
        .await
        .unwrap();
    assert!(Arc::ptr_eq(&first, &kept));
    assert!(
        listener.into_std().unwrap().accept().is_err(),
        "a third connection"
    );
}

#[tokio::test]
async fn connection_to_a_node_that_has_left_is_dropped_without_another_request() {
    let (listener, node) = listen().await;
    let client = client();
    let pool = client.pool(NodeEndpoint::Tcp(node.data.frames.clone().unwrap()));
    let connecting = pool.connection(node.id, Route::Any, TEST_TIMEOUT);
    let (peer, connection) = tokio::join!(Peer::accept(&listener), connecting);
    let connection = connection.unwrap();
    drop(peer);
    while connection.is_open() {
        tokio::task::yield_now().await;
    }
    tokio::time::pause();
    tokio::time::sleep(2 * SPARE_IDLE_PERIOD).await;
    assert_eq!(Arc::strong_count(&connection), 1);
}

#[tokio::test]
async fn node_that_responds_to_pings_is_awaited_and_a_late_lease_is_confirmed() {
    let (listener, node) = listen().await;
    let client = client();
    let server_side = async {
        let mut data = Peer::accept(&listener).await;
        let request = data.receiver.next_request().await;
        let mut control = Peer::accept(&listener).await;
        for pings in 0.. {
            let next = control.receiver.next_request().await;
            let is_ping = next.operation == FrameOperation::Ping;
            let status = if is_ping { Status::Ok } else { Status::Miss };
            control
                .send_frame(
                    Header::response(next.operation, next.request_id, status),
                    b"",
                )
                .await;
            if !is_ping {
                break;
            }
            // By now, the request is twice as old as its timeout.
            if pings == 16 {
                let mut header =
                    Header::response(FrameOperation::Read, request.request_id, Status::YouFill);
                header.millis = 100;
                let grant = body::LeaseGrant {
                    lease: 9,
                    offset: 0,
                    length: 10,
                };
                data.send_frame(header, &body::encode_grants(&[grant]))
                    .await;
            }
        }
        (data, control)
    };
    let client_side = async {
        let response =
            client.read_or_lease(&node, lease_request(0..10), Duration::from_millis(500));
        assert_eq!(response.await, Ok(ReadOrLeaseResponse::default()));
    };
    tokio::join!(server_side, client_side);
}
