//! Tests of fill leases: one client fetches the missing bytes while the others wait for them.

use std::time::Duration;

use arustio_block_client::{
    BlockClient, BlockLease, BlockWriteResult, LeaseAction, ReadOrLeaseRequest, ReadOrLeaseResponse,
};
use arustio_proto::frame::{Flags, FrameOperation, Header, Status, body};
use arustio_server::ServerConfig;
use arustio_types::client_usage::BypassReason;
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, Checksum, ErrorKind};
use tokio::time::Instant;

use super::peer::{
    BlockNode as _, TEST_TIMEOUT, bytes_of, clients, key, read, start, whole_write, write,
};

const CHUNK: usize = 32 << 10;
const LENGTH: usize = 4 * CHUNK;
/// A timeout that is longer than any test runs.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// A block client and the node that it sends requests to.
struct Fixture<'a> {
    client: &'a dyn BlockClient,
    node: NodeInfo,
}

impl Fixture<'_> {
    async fn want(
        &self,
        key: BlockKey,
        range: std::ops::Range<usize>,
        wait: Duration,
    ) -> ReadOrLeaseResponse {
        let request = ReadOrLeaseRequest {
            key,
            range: range.start as u64..range.end as u64,
            block_length: LENGTH as u64,
            epoch: 3,
            wait,
            omit_data: false,
        };
        let offer = self
            .client
            .read_or_lease(&self.node, request, wait + TEST_TIMEOUT)
            .await;
        offer.unwrap()
    }

    /// Acquires a single fill lease (the right to fetch missing data from the store) that covers
    /// the whole of an uncached block.
    async fn lease(&self, key: BlockKey) -> BlockLease {
        let mut offer = self.want(key, 0..LENGTH, TEST_TIMEOUT).await;
        assert!(
            offer.parts.is_empty() && offer.bypass.is_none(),
            "{offer:?}"
        );
        assert_eq!(offer.leases.len(), 1);
        let lease = offer.leases.remove(0);
        assert_eq!(lease.range, 0..LENGTH as u64);
        lease
    }

    async fn fill(
        &self,
        lease: &BlockLease,
        key: BlockKey,
        range: std::ops::Range<usize>,
    ) -> BlockWriteResult {
        let write = write(key, LENGTH, range);
        let stored = self.client.fill(&self.node, lease.id, write, TEST_TIMEOUT);
        stored.await.unwrap()
    }

    async fn update_lease(&self, lease: &BlockLease, update: LeaseAction) -> bool {
        let accepted = self
            .client
            .update_lease(&self.node, lease.id, update, TEST_TIMEOUT);
        accepted.await.unwrap()
    }
}

/// Returns the bytes in the read response `offer`, and asserts that it contains only cached data.
fn bytes(offer: ReadOrLeaseResponse) -> Vec<u8> {
    assert!(
        offer.leases.is_empty() && offer.bypass.is_none(),
        "{offer:?}"
    );
    let parts = offer.parts.iter().map(|part| &part.bytes[..]);
    parts.collect::<Vec<_>>().concat()
}

fn with_lease_duration(lease: Duration) -> impl FnOnce(&mut ServerConfig) {
    move |config| config.block.fill.lease = lease
}

#[tokio::test]
async fn one_lease_is_granted_and_its_fills_reach_the_waiters() {
    for (_, client) in clients() {
        let mut server = start(with_lease_duration(LONG_TIMEOUT)).await;
        let fixture = Fixture {
            client: &*client,
            node: server.node(),
        };
        waiters_receive_bytes_as_they_arrive(&fixture).await;
        unleased_ranges_are_granted_immediately(&fixture).await;
        waiting_ends_after_the_requested_time(&fixture).await;
        lease_updates_are_forwarded_to_waiters(&fixture).await;
        corrupt_fill_releases_the_lease(&fixture).await;
        plain_writes_also_reach_the_waiters(&fixture).await;
        server.stop().await;
    }
}

async fn waiters_receive_bytes_as_they_arrive(fixture: &Fixture<'_>) {
    let key = key(1, 0);
    let all = bytes_of(&key, LENGTH);
    let lease = fixture.lease(key).await;
    assert_eq!(lease.ttl, LONG_TIMEOUT);
    let waiting = async {
        let mut received = Vec::new();
        while received.len() < LENGTH {
            received.extend(bytes(
                fixture
                    .want(key, received.len()..LENGTH, LONG_TIMEOUT)
                    .await,
            ));
        }
        received
    };
    let filling = async {
        for half in [0..LENGTH / 2, LENGTH / 2..LENGTH] {
            assert_eq!(
                fixture.fill(&lease, key, half).await,
                BlockWriteResult::Stored
            );
        }
    };
    let (got, ()) = tokio::join!(waiting, filling);
    // Both halves may have arrived before the waiter was served.
    assert!(got == all[..got.len()] && got.len() >= LENGTH / 2);
    assert_eq!(bytes(fixture.want(key, 0..LENGTH, TEST_TIMEOUT).await), all);
    assert_eq!(
        fixture.fill(&lease, key, 0..CHUNK).await,
        BlockWriteResult::AlreadyPresent
    );
    assert!(
        !fixture.update_lease(&lease, LeaseAction::Renew).await,
        "a completed lease should not be renewable"
    );
}

async fn unleased_ranges_are_granted_immediately(fixture: &Fixture<'_>) {
    let key = key(2, 0);
    let here = write(key, LENGTH, CHUNK..2 * CHUNK);
    fixture
        .client
        .write(&fixture.node, here, TEST_TIMEOUT)
        .await
        .unwrap();
    let first = fixture.want(key, 2 * CHUNK..3 * CHUNK, TEST_TIMEOUT).await;
    assert_eq!(first.leases.len(), 1);
    let offer = fixture.want(key, 0..LENGTH, LONG_TIMEOUT).await;
    let chunk = CHUNK as u64;
    let ranges: Vec<_> = offer
        .leases
        .iter()
        .map(|lease| lease.range.clone())
        .collect();
    assert_eq!(ranges, [0..chunk, 3 * chunk..4 * chunk]);
    assert_eq!(offer.parts[0].offset, chunk);
    let cached: Vec<u8> = offer
        .parts
        .iter()
        .flat_map(|part| part.bytes.to_vec())
        .collect();
    assert_eq!(cached, bytes_of(&key, LENGTH)[CHUNK..2 * CHUNK]);
}

async fn waiting_ends_after_the_requested_time(fixture: &Fixture<'_>) {
    let key = key(3, 0);
    let _lease = fixture.lease(key).await;
    let started = Instant::now();
    let wait = Duration::from_millis(50);
    let nothing = fixture.want(key, 0..LENGTH, wait).await;
    assert_eq!(nothing, ReadOrLeaseResponse::default());
    assert!(started.elapsed() >= wait && started.elapsed() < TEST_TIMEOUT);
}

async fn lease_updates_are_forwarded_to_waiters(fixture: &Fixture<'_>) {
    for (index, update, expected) in [
        (0, LeaseAction::Release, None),
        (1, LeaseAction::Stale, Some(BypassReason::Uncacheable)),
        (2, LeaseAction::Uncacheable, Some(BypassReason::Uncacheable)),
    ] {
        let key = key(4, index);
        let lease = fixture.lease(key).await;
        assert!(fixture.update_lease(&lease, LeaseAction::Renew).await);
        let (offer, accepted) = tokio::join!(
            fixture.want(key, 0..LENGTH, LONG_TIMEOUT),
            fixture.update_lease(&lease, update)
        );
        assert!(accepted && !fixture.update_lease(&lease, update).await);
        assert_eq!(offer.bypass, expected);
        assert_eq!(offer.leases.len(), usize::from(expected.is_none()));
        assert_eq!(
            fixture.fill(&lease, key, 0..LENGTH).await,
            BlockWriteResult::LeaseLost
        );
    }
}

async fn corrupt_fill_releases_the_lease(fixture: &Fixture<'_>) {
    let key = key(5, 0);
    let lease = fixture.lease(key).await;
    let mut wrong = write(key, LENGTH, 0..LENGTH);
    wrong.checksum = Checksum(wrong.checksum.0 ^ 1);
    let stored = fixture
        .client
        .fill(&fixture.node, lease.id, wrong, TEST_TIMEOUT);
    let BlockWriteResult::Rejected(reason) = stored.await.unwrap() else {
        panic!("the node accepted corrupt bytes")
    };
    assert!(reason.contains("checksum"), "{reason}");
    fixture.lease(key).await;
}

async fn plain_writes_also_reach_the_waiters(fixture: &Fixture<'_>) {
    let key = key(6, 0);
    let _lease = fixture.lease(key).await;
    let stored = write(key, LENGTH, 0..LENGTH);
    let (offer, stored) = tokio::join!(
        fixture.want(key, 0..LENGTH, LONG_TIMEOUT),
        fixture.client.write(&fixture.node, stored, TEST_TIMEOUT)
    );
    assert_eq!(stored.unwrap(), BlockWriteResult::Stored);
    assert_eq!(bytes(offer), bytes_of(&key, LENGTH));
}

#[tokio::test]
async fn slow_holder_loses_its_lease_and_late_fills_are_compared() {
    for (_, client) in clients() {
        let mut server = start(with_lease_duration(Duration::from_millis(100))).await;
        let fixture = Fixture {
            client: &*client,
            node: server.node(),
        };
        let key = key(1, 0);
        let slow = fixture.lease(key).await;
        let next = fixture.lease(key).await;
        assert_ne!(slow.id, next.id);
        assert_eq!(
            fixture.fill(&slow, key, 0..LENGTH).await,
            BlockWriteResult::LeaseLost
        );
        // No other client is waiting for the lease, so this fill may take any amount of time.
        assert_eq!(
            fixture.fill(&next, key, 0..LENGTH).await,
            BlockWriteResult::Stored
        );
        assert_eq!(
            fixture.fill(&slow, key, 0..LENGTH).await,
            BlockWriteResult::AlreadyPresent
        );
        let mut other = write(super::peer::key(2, 0), LENGTH, 0..LENGTH);
        other.key = key;
        let other = fixture
            .client
            .fill(&fixture.node, slow.id, other, TEST_TIMEOUT);
        assert_eq!(other.await.unwrap(), BlockWriteResult::LeaseLost);
        let cached = bytes(fixture.want(key, 0..LENGTH, TEST_TIMEOUT).await);
        assert_eq!(cached, bytes_of(&key, LENGTH));
        server.stop().await;
    }
}

#[tokio::test]
async fn node_at_its_lease_and_waiter_limits_responds_busy() {
    for (_, client) in clients() {
        let mut server = start(|config| {
            config.block.fill.lease = LONG_TIMEOUT;
            config.block.fill.leases = 1;
            config.block.fill.waiters = 0;
        })
        .await;
        let fixture = Fixture {
            client: &*client,
            node: server.node(),
        };
        fixture.lease(key(1, 0)).await;
        for index in 0..2 {
            let offer = fixture.want(key(1, index), 0..LENGTH, LONG_TIMEOUT).await;
            assert_eq!(offer, ReadOrLeaseResponse::bypass(BypassReason::NodeBusy));
        }
        server.stop().await;
    }
}

fn want(key: &BlockKey, offset: u64, length: u64) -> (Header, Vec<u8>) {
    let (mut header, none) = read(key, offset, length);
    header.flags = Flags::WANT_FILL;
    header.block_length = LENGTH as u32;
    header.millis = 60_000;
    (header, none)
}

#[tokio::test]
async fn closing_a_connection_releases_its_leases() {
    let mut server = start(with_lease_duration(LONG_TIMEOUT)).await;
    let key = key(1, 0);
    let mut holder = server.peer().await;
    let (response, payload) = holder.request(want(&key, 0, LENGTH as u64)).await.unwrap();
    assert_eq!(
        (response.status, response.millis),
        (Status::YouFill, 60_000)
    );
    assert_eq!(body::decode_grants(&payload).unwrap().len(), 1);
    // A waiter that disconnects must not be granted the lease.
    let mut departing = server.peer().await;
    let (header, _) = want(&key, 0, LENGTH as u64);
    departing
        .send(
            Header {
                request_id: 9,
                ..header
            },
            &[],
        )
        .await;
    assert!(
        departing.responds_to_ping().await,
        "the connection should be served while one of its requests waits"
    );
    drop(departing);
    let mut next = server.peer().await;
    next.send(
        Header {
            request_id: 9,
            ..header
        },
        &[],
    )
    .await;
    drop(holder);
    let (response, _) = next.receive().await.unwrap();
    assert_eq!((response.status, response.request_id), (Status::YouFill, 9));
    server.stop().await;
}

#[tokio::test]
async fn invalid_lease_requests_are_rejected_and_the_connection_stays_open() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    let key = key(1, 0);
    let mut oversized = want(&key, 0, LENGTH as u64);
    oversized.0.block_length = u32::MAX;
    let invalid_argument = Status::Failed(ErrorKind::InvalidArgument);
    for invalid in [
        want(&key, 1, 10),
        want(&key, 0, 0),
        want(&key, 0, u64::MAX),
        oversized,
    ] {
        let (response, _) = peer.request(invalid).await.unwrap();
        assert_eq!(response.status, invalid_argument);
    }
    // Fill under a lease that the node never granted.
    let (header, payload) = whole_write(&key, LENGTH);
    let forged = Header {
        operation: FrameOperation::Fill,
        epoch: 4711,
        ..header
    };
    let (response, _) = peer.request((forged, payload)).await.unwrap();
    assert_eq!(response.status, Status::Miss);
    let mut update = Header::request(FrameOperation::Fill, 0);
    for (status, expected) in [
        (Status::Stale, Status::Miss),
        (Status::Busy, invalid_argument),
    ] {
        update.status = status;
        let (response, _) = peer.request((update, Vec::new())).await.unwrap();
        assert_eq!(response.status, expected);
    }
    assert!(peer.responds_to_ping().await);
    server.stop().await;
}
