//! Tests of how a block node handles canceled reads.

use std::time::Duration;

use arustio_proto::frame::{Flags, FrameOperation, Header, Status};
use arustio_testkit::test_cluster::TestServer;
use arustio_types::{BlockKey, ByteSize};
use tokio::io::{AsyncRead, AsyncWrite};

use super::peer::{BlockNode as _, Peer, key, read, start, whole_write};

const LENGTH: usize = 1 << 20;
/// A timeout that is longer than any test runs.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// The request ID of a read that holds a fill lease (the right to fetch a missing range from the
/// store). When that read is cancelled, the node grants the lease to another peer, which is how the
/// tests observe the cancellation.
const LEASE_REQUEST_ID: u64 = 5000;

async fn server(memory: ByteSize) -> TestServer {
    start(|config| {
        config.block.fill.lease = LONG_TIMEOUT;
        config.block.memory.capacity = Some(memory);
        config.frames.window = ByteSize::mib(2);
        config.frames.stall_timeout = LONG_TIMEOUT;
    })
    .await
}

fn want(key: &BlockKey, request: u64) -> Header {
    let (header, _) = read(key, 0, LENGTH as u64);
    Header {
        request_id: request,
        flags: Flags::WANT_FILL,
        block_length: LENGTH as u32,
        millis: 60_000,
        ..header
    }
}

async fn send_cancel<S: AsyncRead + AsyncWrite>(peer: &mut Peer<S>, request: u64) {
    let cancel = Header {
        offset: request,
        ..Header::request(FrameOperation::Cancel, request + 100_000)
    };
    peer.send(cancel, &[]).await;
}

/// Asserts that the next response grants a fill lease (the right to fetch a missing range from the
/// store) to the request with ID `request`.
async fn expect_lease<S: AsyncRead + AsyncWrite>(peer: &mut Peer<S>, request: u64) {
    let (response, _) = peer.receive().await.unwrap();
    assert_eq!(
        (response.status, response.request_id),
        (Status::YouFill, request)
    );
}

#[tokio::test]
async fn canceled_waiter_is_not_granted_the_lease() {
    let mut server = server(ByteSize::mib(32)).await;
    let mut holder = server.peer().await;
    let mut waiter = server.peer().await;
    holder.send(want(&key(1, 0), 9), &[]).await;
    expect_lease(&mut holder, 9).await;
    waiter.send(want(&key(1, 0), 9), &[]).await;
    assert!(waiter.responds_to_ping().await);
    send_cancel(&mut waiter, 9).await;
    assert!(waiter.responds_to_ping().await);
    // No other waiter is left to receive the lease.
    send_cancel(&mut holder, 9).await;
    assert!(holder.responds_to_ping().await);
    let mut next = server.peer().await;
    next.send(want(&key(1, 0), 1), &[]).await;
    expect_lease(&mut next, 1).await;
    assert!(
        waiter.responds_to_ping().await,
        "the canceled request got a response"
    );
    server.stop().await;
}

#[tokio::test]
async fn lease_of_a_canceled_request_is_released_immediately() {
    let mut server = server(ByteSize::mib(32)).await;
    let mut first = server.peer().await;
    let mut second = server.peer().await;
    for round in 0..20 {
        let key = key(1, round);
        // The cancellation arrives before, during or after the response.
        first.send(want(&key, 1 + round), &[]).await;
        if round % 2 == 0 {
            expect_lease(&mut first, 1 + round).await;
        }
        send_cancel(&mut first, 1 + round).await;
        second.send(want(&key, 1 + round), &[]).await;
        expect_lease(&mut second, 1 + round).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn only_reads_that_were_not_canceled_get_responses() {
    for memory in [ByteSize::mib(32), ByteSize::default()] {
        let mut server = server(memory).await;
        let mut peer = server.unix_peer().await;
        peer.fill(&key(1, 0), LENGTH).await;
        peer.send(want(&key(2, 0), LEASE_REQUEST_ID), &[]).await;
        expect_lease(&mut peer, LEASE_REQUEST_ID).await;
        let mut other = server.peer().await;
        other.send(want(&key(2, 0), 1), &[]).await;
        assert!(other.responds_to_ping().await);

        let reads = 1000..1040;
        for request in reads.clone() {
            let (header, _) = read(&key(1, 0), 0, LENGTH as u64);
            peer.send(
                Header {
                    request_id: request,
                    ..header
                },
                &[],
            )
            .await;
        }
        for request in reads.clone().take(39) {
            send_cancel(&mut peer, request).await;
        }
        send_cancel(&mut peer, LEASE_REQUEST_ID).await;
        // The node processed all cancellations, although the peer has not read any response.
        expect_lease(&mut other, 1).await;
        let mut responses = 0;
        loop {
            let (response, payload) = peer.receive().await.unwrap();
            assert_eq!(response.status, Status::Ok);
            responses += 1;
            if response.request_id == 1039 {
                assert_eq!(payload.len(), LENGTH);
                break;
            }
        }
        // Only responses already in the socket buffer arrive, and possibly one that had just been
        // read from disk.
        assert!(
            responses <= 4,
            "got {responses} responses with a memory tier of {memory}"
        );
        assert!(peer.responds_to_ping().await);
        server.stop().await;
    }
}

#[tokio::test]
async fn canceling_an_unknown_request_has_no_effect() {
    let mut server = server(ByteSize::mib(32)).await;
    let mut peer = server.peer().await;
    let stored = peer.request(whole_write(&key(1, 0), LENGTH)).await.unwrap();
    assert_eq!(stored.0.status, Status::Ok);
    for request in [0, 1, 2, u64::MAX - 200_000] {
        send_cancel(&mut peer, request).await;
    }
    let (response, payload) = peer.request(read(&key(1, 0), 0, 100)).await.unwrap();
    assert_eq!((response.status, payload.len()), (Status::Ok, 100));
    server.stop().await;
}
