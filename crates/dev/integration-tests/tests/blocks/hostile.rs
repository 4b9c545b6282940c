//! Tests with peers that send garbage, send too much, or stop reading. Such a peer loses its own
//! connection, and other peers are not affected.

use std::time::Duration;

use arustio_block_client::{BlockClient as _, BlockExtent, BlockSelector};
use arustio_proto::frame::body::{Hello, SPARE};
use arustio_proto::frame::{Flags, FrameOperation, HEADER_LEN, Header, Status};
use arustio_testkit::size::test_size;
use arustio_testkit::wait::eventually;
use arustio_types::{ByteSize, ErrorKind};
use tokio::net::UnixStream;

use super::peer::{
    BlockNode as _, Peer, TEST_TIMEOUT, forged, framed, hello, key, payload_text, read, start,
    whole_write,
};

/// The time after which the server closes a stalled peer. The well-behaved peers respond much
/// faster.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test]
async fn garbage_closes_only_the_senders_connection() {
    let mut server = start(|_| ()).await;
    let mut good = server.peer().await;
    let mut state = 1_u64;
    for length in [1, HEADER_LEN - 1, HEADER_LEN, 10 * HEADER_LEN, 100_000] {
        let mut peer = server.connect_without_handshake().await;
        let byte = |_| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 56) as u8
        };
        let bytes: Vec<u8> = (0..length).map(byte).collect();
        peer.send_raw(&bytes).await;
        peer.shutdown().await;
        assert!(peer.receive().await.is_none());
        // Send the same garbage after a successful handshake.
        let mut peer = server.peer().await;
        peer.send_raw(&bytes).await;
        peer.shutdown().await;
        assert!(peer.receive().await.is_none());
    }
    assert!(good.responds_to_ping().await);
    server.stop().await;
}

#[tokio::test]
async fn peer_without_a_valid_token_is_rejected_with_a_reason() {
    let mut server = start(|config| config.server.insecure = false).await;
    for token in [Vec::new(), vec![b'0'; 64]] {
        let peer_hello = Hello {
            token,
            ..Hello::default()
        };
        let mut peer = server.connect_without_handshake().await;
        let (header, payload) = peer.request(hello(&peer_hello)).await.unwrap();
        assert_eq!(header.status, Status::Failed(ErrorKind::Unauthenticated));
        assert!(
            payload_text(&payload).contains("token"),
            "{}",
            payload_text(&payload)
        );
        assert!(peer.receive().await.is_none());
    }
    let mut unix = Peer::new(UnixStream::connect(server.socket()).await.unwrap());
    let (header, _) = unix.request(hello(&Hello::default())).await.unwrap();
    assert_eq!(header.status, Status::Failed(ErrorKind::Unauthenticated));
    // The client library finds the token automatically.
    let blocks = framed();
    let node = server.node();
    let removed = blocks.remove(&node, BlockSelector::Block(key(1, 0)), TEST_TIMEOUT);
    assert_eq!(removed.await.unwrap(), 0);
    let extent = BlockExtent {
        content: key(1, 0).content,
        size: key(1, 0).size,
        first: 0,
        blocks: 1,
    };
    let cached = blocks
        .cached_bytes(&node, &[extent], None, TEST_TIMEOUT)
        .await;
    assert_eq!(cached.unwrap(), [0]);
    server.stop().await;
}

#[tokio::test]
async fn truncated_frames_are_discarded() {
    let mut server = start(|_| ()).await;
    let (header, payload) = whole_write(&key(1, 0), 100_000);
    let all = [&header.encode()[..], &payload].concat();
    for cut in [
        1,
        50,
        HEADER_LEN - 1,
        HEADER_LEN,
        HEADER_LEN + 1,
        all.len() - 1,
    ] {
        let mut peer = server.peer().await;
        peer.send_raw(&all[..cut]).await;
        peer.shutdown().await;
        assert!(peer.receive().await.is_none(), "truncated at {cut}");
    }
    let mut peer = server.peer().await;
    let (header, _) = peer.request(read(&key(1, 0), 0, 10)).await.unwrap();
    assert_eq!(
        header.status,
        Status::Miss,
        "a truncated write should store nothing"
    );
    server.stop().await;
}

#[tokio::test]
async fn lengths_are_bounded_before_anything_is_allocated() {
    let mut server = start(|_| ()).await;
    let (write, _) = whole_write(&key(1, 0), 100_000);
    let claims = u32::MAX.to_le_bytes();
    for header in [
        write,
        read(&key(1, 0), 0, 10).0,
        Header::request(FrameOperation::Stat, 3),
    ] {
        let mut peer = server.peer().await;
        peer.send_raw(&forged(&header, 84, &claims)).await;
        let (response, payload) = peer.receive().await.unwrap();
        assert_eq!(response.status, Status::Failed(ErrorKind::InvalidArgument));
        assert!(payload_text(&payload).contains("4294967295 bytes"));
        assert!(peer.receive().await.is_none());
    }
    // The payload length is valid for some block size, but too large for this block.
    let mut peer = server.peer().await;
    let (header, payload) = whole_write(&key(1, 0), 2 << 20);
    let (response, _) = peer.request((header, payload)).await.unwrap();
    assert_eq!(response.status, Status::Failed(ErrorKind::InvalidArgument));
    assert!(
        peer.responds_to_ping().await,
        "the connection should stay open"
    );
    // A read may request any range, and the node clips it to the block.
    let stored = peer.request(whole_write(&key(1, 0), 70_000)).await.unwrap();
    assert_eq!(stored.0.status, Status::Ok);
    let (response, payload) = peer
        .request(read(&key(1, 0), 69_000, u64::MAX))
        .await
        .unwrap();
    assert_eq!((response.offset, payload.len()), (69_000, 1000));
    let (response, _) = peer
        .request(read(&key(1, 0), u64::MAX, u64::MAX))
        .await
        .unwrap();
    assert_eq!(response.status, Status::Miss);
    server.stop().await;
}

#[tokio::test]
async fn corrupt_frame_is_never_accepted() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    let (mut header, payload) = whole_write(&key(1, 0), 70_000);
    header.payload_crc32c ^= 1;
    let (response, reason) = peer.request((header, payload)).await.unwrap();
    assert_eq!(response.status, Status::Rejected);
    assert!(payload_text(&reason).contains("checksum"));
    let mut bytes = read(&key(1, 0), 0, 10).0.encode();
    bytes[64] ^= 1;
    peer.send_raw(&bytes).await;
    let (response, _) = peer.receive().await.unwrap();
    assert_eq!(response.status, Status::Failed(ErrorKind::Corrupt));
    assert!(peer.receive().await.is_none());
    server.stop().await;
}

#[tokio::test]
async fn invalid_requests_are_rejected_and_the_connection_stays_open() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    let without_key = (Header::request(FrameOperation::Read, 0), Vec::new());
    let mut two_selectors = Header::request(FrameOperation::Remove, 0);
    two_selectors.flags = Flags::OF_CONTENT.with(Flags::OF_MOUNT);
    let list = vec![0xff; 32];
    let bad_extents = (
        Header::request(FrameOperation::Stat, 0).with_payload(&list),
        list,
    );
    for request in [without_key, (two_selectors, Vec::new()), bad_extents] {
        let (response, reason) = peer.request(request).await.unwrap();
        assert_eq!(response.status, Status::Failed(ErrorKind::InvalidArgument));
        assert!(!reason.is_empty());
    }
    assert!(peer.responds_to_ping().await);
    let mut responder = server.peer().await;
    let header = Header::response(FrameOperation::Ping, 1, Status::Ok);
    responder.send_raw(&header.encode()).await;
    assert!(
        responder.receive().await.is_none(),
        "a peer that sends a response frame should be closed"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_stops_reading_stalls_only_itself_and_is_closed() {
    let mut server = start(|config| {
        config.frames.window = ByteSize::kib(64);
        config.frames.stall_timeout = STALL_TIMEOUT;
    })
    .await;
    let mut good = server.peer().await;
    let stored = good
        .request(whole_write(&key(1, 0), 1 << 20))
        .await
        .unwrap();
    assert_eq!(stored.0.status, Status::Ok);
    let mut stalled = server.peer().await;
    // Request far more data than the two socket buffers can hold.
    for request in 1..=200 {
        let (header, _) = read(&key(1, 0), 0, 1 << 20);
        stalled
            .send_raw(
                &Header {
                    request_id: request,
                    ..header
                }
                .encode(),
            )
            .await;
    }
    for _ in 0..test_size(15, 50) {
        let (response, payload) = good.request(read(&key(1, 0), 0, 1 << 20)).await.unwrap();
        assert_eq!((response.status, payload.len()), (Status::Ok, 1 << 20));
    }
    let open = "arustio_server_block_connections{wire=\"tcp\"}";
    eventually(async || {
        let is_closed = server.metric(open).await <= 1.0;
        is_closed
            .then_some(())
            .ok_or("the server should close a peer that stops reading")
    })
    .await;
    // Responses already in the socket buffers still arrive, and then the connection closes.
    let mut responses = 0;
    while stalled.receive().await.is_some() {
        responses += 1;
    }
    assert!(responses < 200, "the connection was never closed");
    assert!(good.responds_to_ping().await);
    server.stop().await;
}

#[tokio::test]
async fn client_that_stops_reading_does_not_block_disk_reads_of_others() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        config.frames.transfer_buffer = ByteSize::mib(4);
        config.frames.window = ByteSize::mib(1);
        // Keep the stalled peer connected for the whole test.
        config.frames.stall_timeout = Duration::from_secs(600);
    })
    .await;
    let mut good = server.peer().await;
    good.fill(&key(1, 0), 1 << 20).await;
    let mut stalled = server.peer().await;
    for request in 1..=200 {
        let (header, _) = read(&key(1, 0), 0, 1 << 20);
        stalled
            .send_raw(
                &Header {
                    request_id: request,
                    ..header
                }
                .encode(),
            )
            .await;
    }
    for _ in 0..test_size(15, 50) {
        let (response, payload) = good.request(read(&key(1, 0), 0, 1 << 20)).await.unwrap();
        assert_eq!((response.status, payload.len()), (Status::Ok, 1 << 20));
    }
    // If the stalled peer resumes reading, it receives every response.
    let mut responses = 0;
    while responses < 200 {
        let (response, _) = stalled.receive().await.unwrap();
        assert_eq!(
            (response.status, response.payload_length),
            (Status::Ok, 1 << 20)
        );
        responses += 1;
    }
    server.stop().await;
}

#[tokio::test]
async fn connections_are_limited_and_a_freed_slot_is_reused() {
    let mut server = start(|config| config.frames.connections = Some(3)).await;
    let mut peers = Vec::new();
    for _ in 0..3 {
        peers.push(server.peer().await);
    }
    for _ in 0..50 {
        let mut surplus = server.connect_without_handshake().await;
        let (response, reason) = surplus.request(hello(&Hello::default())).await.unwrap();
        assert_eq!(response.status, Status::Busy);
        assert!(payload_text(&reason).contains("limit of 3 connections"));
        assert!(response.millis > 0);
        assert!(surplus.receive().await.is_none());
    }
    let block = BlockSelector::Block(key(1, 0));
    let error = framed()
        .remove(&server.node(), block, TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("frames.connections"), "{error}");
    assert!(peers[0].responds_to_ping().await);
    peers[1].shutdown().await;
    assert!(peers[1].receive().await.is_none());
    // The slot is freed shortly after the peer sees the connection close.
    let accepted = async {
        loop {
            let mut peer = server.connect_without_handshake().await;
            let (header, payload) = hello(&Default::default());
            peer.send(header, &payload).await;
            if peer
                .receive()
                .await
                .is_some_and(|(h, _)| h.status == Status::Ok)
            {
                return;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, accepted).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn idle_and_stalled_peers_are_disconnected() {
    let mut server = start(|config| {
        config.frames.idle_timeout = STALL_TIMEOUT;
        config.frames.stall_timeout = STALL_TIMEOUT;
    })
    .await;
    let mut idle = server.peer().await;
    let mut half = server.peer().await;
    let (header, payload) = whole_write(&key(1, 0), 70_000);
    half.send(header, &payload[..1000]).await;
    assert!(idle.receive().await.is_none());
    assert!(half.receive().await.is_none());
    server.stop().await;
}

#[tokio::test]
async fn every_pipelined_request_gets_a_response_in_any_order() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    for index in 0..8 {
        let stored = peer
            .request(whole_write(&key(1, index), 200_000))
            .await
            .unwrap();
        assert_eq!(stored.0.status, Status::Ok);
    }
    let mut outstanding: Vec<u64> = (1000..1400).collect();
    for request in &outstanding {
        let (header, _) = read(&key(1, request % 9), *request, 1000);
        let header = Header {
            request_id: *request,
            ..header
        };
        peer.send_raw(&header.encode()).await;
    }
    while !outstanding.is_empty() {
        let (response, _) = peer.receive().await.unwrap();
        let at = outstanding
            .iter()
            .position(|known| *known == response.request_id);
        let request = outstanding
            .swap_remove(at.expect("duplicate response, or response to an unknown request"));
        let is_cached = request % 9 < 8;
        assert_eq!(response.status == Status::Ok, is_cached, "{response:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn unix_socket_serves_frames_and_is_removed_on_shutdown() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut server = start(|_| ()).await;
    let mut peer = server.unix_peer().await;
    let stored = peer
        .request(whole_write(&key(1, 0), 100_000))
        .await
        .unwrap();
    assert_eq!(stored.0.status, Status::Ok);
    let (response, payload) = peer.request(read(&key(1, 0), 5, 50_000)).await.unwrap();
    assert_eq!((response.status, payload.len()), (Status::Ok, 50_000));
    let path = server.socket();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    server.stop().await;
    assert!(!path.exists());
    assert!(peer.receive().await.is_none());
}

#[tokio::test]
async fn spare_connections_leave_half_of_the_limit_to_new_clients() {
    let mut server = start(|config| config.frames.connections = Some(4)).await;
    let mut peers = Vec::new();
    for (features, expected) in [
        (SPARE, Status::Ok),
        (SPARE, Status::Ok),
        (SPARE, Status::Busy),
        (0, Status::Ok),
    ] {
        let mut peer = server.connect_without_handshake().await;
        let request = hello(&Hello {
            features,
            ..Hello::default()
        });
        assert_eq!(peer.request(request).await.unwrap().0.status, expected);
        peers.push(peer);
    }
    server.stop().await;
}
