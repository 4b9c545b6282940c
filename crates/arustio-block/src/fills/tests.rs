//! Tests of fill leases: concurrent readers on a paused clock, and the lease table against a model.

use std::time::Duration;

use arustio_types::{BlockKey, MountId};
use proptest::prelude::*;

use super::*;
use crate::memory::MemoryTier;
use crate::testing::{SeededRng, config, content_bytes, small_key};

const LEN: u64 = 64 << 10;
/// Half of a test block in bytes. The smallest block size has two chunks.
const HALF: u64 = CHUNK;

fn settings() -> FillConfig {
    FillConfig {
        lease: Duration::from_secs(3),
        leases: 6,
        waiters: 4,
    }
}

fn fills_over(memory: u64, settings: FillConfig) -> Arc<FillCoordinator> {
    let config = config(memory, 0);
    let store = MemoryTier::new(&config.memory);
    FillCoordinator::new(Arc::new(store), settings, 1)
}

fn fills() -> Arc<FillCoordinator> {
    fills_over(8 << 20, settings())
}

fn holder_on(connection: u64) -> FillHolder {
    FillHolder {
        connection,
        user: None,
    }
}

fn query(key: BlockKey, range: Range<u64>, holder: u64) -> FillQuery {
    FillQuery {
        key,
        range,
        block_len: LEN,
        holder: holder_on(holder),
    }
}

fn write(key: BlockKey, range: Range<u64>) -> BlockWrite {
    let payload = content_bytes(key.content, range.start, range.end - range.start);
    BlockWrite {
        key,
        offset: range.start,
        checksum: chunk::checksum(&payload),
        payload,
        block_len: LEN,
        mount: MountId::new(1),
        sealed: None,
        wanted: false,
        local_copy: false,
        for_reader: false,
        prefetched: false,
    }
}

async fn offer(fills: &Arc<FillCoordinator>, query: &FillQuery) -> FillOffer {
    match fills.lookup(query).await.unwrap() {
        FillLookup::Offer(offer) => offer,
        FillLookup::Wait(_) => panic!("expected an offer, got a waiter"),
    }
}

async fn waiter(fills: &Arc<FillCoordinator>, query: &FillQuery) -> FillWaiter {
    match fills.lookup(query).await.unwrap() {
        FillLookup::Wait(waiter) => waiter,
        FillLookup::Offer(offer) => panic!("expected a waiter, got {offer:?}"),
    }
}

/// Looks up `query`, asserts that exactly one lease on the whole range is granted, and returns its
/// ID.
async fn lease(fills: &Arc<FillCoordinator>, query: &FillQuery) -> LeaseId {
    let offer = offer(fills, query).await;
    assert!(offer.rejection.is_none() && offer.parts.is_empty());
    assert_eq!(offer.grants.len(), 1, "{offer:?}");
    assert_eq!(offer.grants[0].range, query.range);
    offer.grants[0].lease
}

/// Repeats the lookup as the server does, waiting for other readers in between, until it yields
/// cached bytes, leases or a rejection. Returns `None` if `deadline` passes first.
async fn serve(
    fills: Arc<FillCoordinator>,
    query: FillQuery,
    deadline: Instant,
) -> Option<FillOffer> {
    loop {
        match fills.lookup(&query).await.unwrap() {
            FillLookup::Offer(offer) => return Some(offer),
            FillLookup::Wait(waiter) => {
                if !waiter.changed(deadline).await {
                    return None;
                }
            }
        }
    }
}

fn distant_deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

#[tokio::test(start_paused = true)]
async fn one_reader_fetches_and_the_others_are_served_as_bytes_arrive() {
    let fills = fills();
    let key = small_key(1, 0);
    let id = lease(&fills, &query(key, 0..LEN, 1)).await;
    let reader = tokio::spawn(serve(
        Arc::clone(&fills),
        query(key, 0..LEN, 2),
        distant_deadline(),
    ));
    tokio::task::yield_now().await;
    assert_eq!(
        fills.table_counts(),
        (1, 0, 1),
        "the second reader should be waiting"
    );
    let stored = fills.fill(id, write(key, 0..HALF)).await.unwrap();
    assert_eq!(stored, FillOutcome::Stored);
    let response = reader.await.unwrap().unwrap();
    assert_eq!(response.parts.len(), HALF);
    assert!(response.grants.is_empty() && response.rejection.is_none());
    // The first reader still holds the lease on the rest.
    let rest = waiter(&fills, &query(key, HALF..LEN, 2)).await;
    drop(rest);
    fills.fill(id, write(key, HALF..LEN)).await.unwrap();
    let all = offer(&fills, &query(key, 0..LEN, 3)).await;
    assert_eq!(
        all.parts.contiguous().unwrap(),
        content_bytes(key.content, 0, LEN)
    );
    assert_eq!(fills.table_counts(), (0, 0, 0));
    let metrics = fills.metrics();
    assert_eq!((metrics.granted, metrics.lost, metrics.late), (1, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn an_unleased_range_next_to_a_leased_one_is_granted_immediately() {
    let fills = fills();
    let key = small_key(1, 0);
    lease(&fills, &query(key, 0..HALF, 1)).await;
    let offer = offer(&fills, &query(key, 0..LEN, 2)).await;
    let ranges: Vec<_> = offer
        .grants
        .iter()
        .map(|grant| grant.range.clone())
        .collect();
    assert_eq!(ranges, std::slice::from_ref(&(HALF..LEN)));
    assert!(
        fills.lookup(&query(key, 1..HALF, 1)).await.is_err(),
        "an unaligned range should be rejected"
    );
}

#[tokio::test(start_paused = true)]
async fn a_slow_holder_loses_its_lease_to_the_next_waiter() {
    let fills = fills();
    let key = small_key(1, 0);
    let first = lease(&fills, &query(key, 0..LEN, 1)).await;
    let started = Instant::now();
    let deadline = distant_deadline();
    let next = serve(Arc::clone(&fills), query(key, 0..LEN, 2), deadline).await;
    assert_eq!(Instant::now() - started, settings().lease);
    let second = next.unwrap().grants[0].lease;
    assert_ne!(first, second);
    // Late bytes are compared with the cached bytes, but not stored.
    let late = |agrees| FillOutcome::Late {
        matches_cache: agrees,
    };
    let outcome = fills.fill(first, write(key, 0..LEN)).await.unwrap();
    assert_eq!(outcome, late(false));
    assert!(
        waiter(&fills, &query(key, 0..LEN, 3))
            .await
            .fills
            .metrics()
            .late
            == 1
    );
    fills.fill(second, write(key, 0..LEN)).await.unwrap();
    assert_eq!(
        fills.fill(first, write(key, 0..LEN)).await.unwrap(),
        late(true)
    );
    let mut other = write(key, 0..LEN);
    other.checksum = Checksum(other.checksum.0 ^ 1);
    assert_eq!(fills.fill(first, other).await.unwrap(), late(false));
    assert_eq!(fills.metrics().lost, 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_holder_keeps_its_lease_while_no_other_reader_wants_the_range() {
    let fills = fills();
    let key = small_key(1, 0);
    let id = lease(&fills, &query(key, 0..LEN, 1)).await;
    tokio::time::advance(settings().lease * 4).await;
    let stored = fills.fill(id, write(key, 0..HALF)).await.unwrap();
    assert_eq!(stored, FillOutcome::Stored);
    // That write renewed the lease, and so does an explicit renewal.
    tokio::time::advance(settings().lease / 2).await;
    assert!(fills.renew(id));
    tokio::time::advance(settings().lease / 2).await;
    drop(waiter(&fills, &query(key, HALF..LEN, 2)).await);
    // A lease that expired long ago is dropped.
    tokio::time::advance(settings().lease * 20).await;
    offer(&fills, &query(small_key(2, 0), 0..LEN, 2)).await;
    assert!(!fills.renew(id));
}

#[tokio::test(start_paused = true)]
async fn leases_of_a_disconnected_holder_are_released_immediately() {
    let fills = fills();
    let key = small_key(1, 0);
    lease(&fills, &query(key, 0..LEN, 7)).await;
    let started = Instant::now();
    let reader = tokio::spawn(serve(
        Arc::clone(&fills),
        query(key, 0..LEN, 2),
        distant_deadline(),
    ));
    tokio::task::yield_now().await;
    fills.abandon(holder_on(7));
    assert_eq!(reader.await.unwrap().unwrap().grants.len(), 1);
    assert_eq!(Instant::now(), started);
}

#[tokio::test(start_paused = true)]
async fn a_rejection_that_applies_to_all_readers_is_cached_temporarily() {
    for (reason, expected_rejection) in [
        (LeaseEndReason::Stale, FillRejection::Stale),
        (LeaseEndReason::Uncacheable, FillRejection::Uncacheable),
        (LeaseEndReason::NoCapacity, FillRejection::Busy),
    ] {
        let fills = fills();
        let key = small_key(1, 0);
        let id = lease(&fills, &query(key, 0..LEN, 1)).await;
        let reader = tokio::spawn(serve(
            Arc::clone(&fills),
            query(key, 0..LEN, 2),
            distant_deadline(),
        ));
        tokio::task::yield_now().await;
        assert!(fills.end(id, reason));
        assert!(!fills.end(id, reason));
        assert_eq!(
            reader.await.unwrap().unwrap().rejection,
            Some(expected_rejection)
        );
        assert_eq!(
            offer(&fills, &query(key, 0..LEN, 3)).await.rejection,
            Some(expected_rejection)
        );
        tokio::time::advance(settings().lease).await;
        lease(&fills, &query(key, 0..LEN, 3)).await;
        assert_eq!(fills.table_counts(), (1, 0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_fill_is_rejected_and_ends_the_lease() {
    let fills = fills();
    let key = small_key(1, 0);
    let id = lease(&fills, &query(key, 0..LEN, 1)).await;
    let mut wrong = write(key, 0..LEN);
    wrong.checksum = Checksum(wrong.checksum.0 ^ 1);
    let outcome = fills.fill(id, wrong).await.unwrap();
    assert_eq!(
        outcome,
        FillOutcome::Rejected(WriteRejection::ChecksumMismatch)
    );
    lease(&fills, &query(key, 0..LEN, 2)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_capacity_rejects_readers_as_busy() {
    let fills = fills_over(100, settings());
    let key = small_key(1, 0);
    let id = lease(&fills, &query(key, 0..LEN, 1)).await;
    let outcome = fills.fill(id, write(key, 0..LEN)).await.unwrap();
    assert_eq!(outcome, FillOutcome::Rejected(WriteRejection::TooLarge));
    assert_eq!(
        offer(&fills, &query(key, 0..LEN, 2)).await.rejection,
        Some(FillRejection::Busy)
    );
}

#[tokio::test(start_paused = true)]
async fn one_user_leaves_leases_for_other_users_and_loaders() {
    let fills = fills();
    let is_granted = async |connection, user| {
        let mut query = query(small_key(1, connection), 0..LEN, connection);
        query.holder.user = user;
        !offer(&fills, &query).await.grants.is_empty()
    };
    for connection in 0..6 {
        assert_eq!(is_granted(connection, Some(1)).await, connection < 3);
    }
    fills.abandon(holder_on(0));
    for (connection, user) in [(6, Some(1)), (7, Some(2)), (8, None), (9, None)] {
        assert!(is_granted(connection, user).await, "{connection}");
    }
    (0..10).for_each(|connection| fills.abandon(holder_on(connection)));
    assert!(fills.table.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn leases_and_waiters_are_bounded() {
    let fills = fills();
    for index in 0..6 {
        lease(&fills, &query(small_key(1, index), 0..LEN, 1)).await;
    }
    let more = query(small_key(1, 9), 0..LEN, 1);
    assert_eq!(
        offer(&fills, &more).await.rejection,
        Some(FillRejection::Busy)
    );
    let reader = query(small_key(1, 0), 0..LEN, 2);
    let mut readers = Vec::new();
    for _ in 0..4 {
        readers.push(waiter(&fills, &reader).await);
    }
    assert_eq!(
        offer(&fills, &reader).await.rejection,
        Some(FillRejection::Busy)
    );
    drop(readers);
    drop(waiter(&fills, &reader).await);
    // An expired lease is dropped to free a slot.
    tokio::time::advance(settings().lease).await;
    lease(&fills, &more).await;
    assert_eq!(fills.table_counts(), (6, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn bytes_written_without_a_lease_are_served_to_waiters() {
    let fills = fills();
    let key = small_key(1, 0);
    lease(&fills, &query(key, 0..LEN, 1)).await;
    let reader = tokio::spawn(serve(
        Arc::clone(&fills),
        query(key, 0..LEN, 2),
        distant_deadline(),
    ));
    tokio::task::yield_now().await;
    fills.store.write(write(key, 0..HALF)).await.unwrap();
    fills.notify_written(&key);
    assert_eq!(reader.await.unwrap().unwrap().parts.len(), HALF);
}

#[tokio::test(start_paused = true)]
async fn a_reader_waits_no_longer_than_its_deadline() {
    let fills = fills();
    let key = small_key(1, 0);
    lease(&fills, &query(key, 0..LEN, 1)).await;
    let deadline = Instant::now() + Duration::from_secs(1);
    let response = serve(Arc::clone(&fills), query(key, 0..LEN, 2), deadline).await;
    assert!(response.is_none());
    assert_eq!(Instant::now(), deadline);
    assert_eq!(fills.table_counts().2, 0);
}

/// Simulates a client that reads `blocks` blocks in order and fills the ranges that it is granted,
/// after a random delay. It abandons `fault_percent` percent of its leases. Returns the number of
/// bytes that it stored.
async fn client(
    fills: Arc<FillCoordinator>,
    client_id: u64,
    blocks: u64,
    fault_percent: u8,
) -> u64 {
    let mut rng = SeededRng::new(client_id);
    let mut fetched_bytes = 0;
    for index in 0..blocks {
        let key = small_key(4, index);
        let mut at = 0;
        while at < LEN {
            let offer = serve(
                Arc::clone(&fills),
                query(key, at..LEN, client_id),
                distant_deadline(),
            )
            .await;
            let offer =
                offer.expect("the range is filled or its lease expires before the deadline");
            assert!(offer.rejection.is_none());
            for part in offer.parts.parts {
                let expected =
                    content_bytes(key.content, part.range.start, part.bytes.len() as u64);
                assert!(part.verify() && part.bytes == expected);
                if part.range.start == at {
                    at = part.range.end;
                }
            }
            for grant in offer.grants {
                let delay = Duration::from_millis(rng.below(100));
                tokio::time::sleep(delay).await;
                if rng.gen_bool_percent(fault_percent) {
                    continue;
                }
                for start in (grant.range.start..grant.range.end).step_by(CHUNK as usize) {
                    let chunk_write = write(key, start..start + CHUNK);
                    let outcome = fills.fill(grant.lease, chunk_write).await.unwrap();
                    if outcome == FillOutcome::Stored {
                        fetched_bytes += CHUNK;
                    }
                }
            }
        }
    }
    fetched_bytes
}

#[tokio::test(start_paused = true)]
async fn concurrent_readers_fill_every_byte_once_despite_faults() {
    for seed in 0..8 {
        for fault_percent in [0, 30] {
            let high_limits = FillConfig {
                leases: 1000,
                waiters: 1000,
                ..settings()
            };
            let fills = fills_over(8 << 20, high_limits);
            let clients = (0..8).map(|n| {
                let client = client(Arc::clone(&fills), seed * 100 + n, 10, fault_percent);
                tokio::spawn(client)
            });
            let mut fetched_bytes = 0;
            for client in clients.collect::<Vec<_>>() {
                fetched_bytes += client.await.unwrap();
            }
            assert_eq!(fetched_bytes, 10 * LEN, "seed {seed}");
            let (leases, cached_rejections, waiters) = fills.table_counts();
            assert_eq!((cached_rejections, waiters), (0, 0));
            if fault_percent == 0 {
                assert_eq!((leases, fills.metrics().lost), (0, 0), "seed {seed}");
            }
        }
    }
}

#[derive(Debug, Clone)]
enum Step {
    Request {
        block: u64,
        gaps: Vec<(u64, u64)>,
        holder: u64,
    },
    Progress {
        lease_index: usize,
        bytes: u64,
    },
    Renew {
        lease_index: usize,
    },
    End {
        lease_index: usize,
        why: LeaseEndReason,
    },
    Abandon {
        holder: u64,
    },
    RemoveWaiter {
        lease_index: usize,
    },
    AdvanceTime {
        millis: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let gaps = proptest::collection::vec((0..16_u64, 1..5_u64), 1..4);
    let reason = prop_oneof![
        Just(LeaseEndReason::Released),
        Just(LeaseEndReason::Stale),
        Just(LeaseEndReason::Uncacheable),
        Just(LeaseEndReason::NoCapacity)
    ];
    prop_oneof![
        6 => (0..3_u64, gaps, 0..3_u64)
            .prop_map(|(block, gaps, holder)| Step::Request { block, gaps, holder }),
        3 => (any::<usize>(), 1..6_u64)
            .prop_map(|(lease_index, bytes)| Step::Progress { lease_index, bytes }),
        1 => any::<usize>().prop_map(|lease_index| Step::Renew { lease_index }),
        1 => (any::<usize>(), reason).prop_map(|(lease_index, reason)| Step::End { lease_index, why: reason }),
        1 => (0..3_u64).prop_map(|holder| Step::Abandon { holder }),
        1 => any::<usize>().prop_map(|lease_index| Step::RemoveWaiter { lease_index }),
        2 => (1..4000_u64).prop_map(|millis| Step::AdvanceTime { millis }),
    ]
}

/// A simple reference model of the lease table.
#[derive(Debug, Default)]
struct Model {
    /// Every lease that was granted: its ID, block, range and expiry time.
    leases: Vec<(LeaseId, BlockKey, Range<u64>, Instant)>,
    waiters: Vec<BlockKey>,
}

/// Converts `(skip, length)` pairs to ascending ranges that neither overlap nor touch.
fn disjoint_ranges(gaps: Vec<(u64, u64)>) -> Vec<Range<u64>> {
    let mut at = 0;
    let mut disjoint_ranges = Vec::new();
    for (skip, length) in gaps {
        at += skip + 1;
        disjoint_ranges.push(at..at + length);
        at += length;
    }
    disjoint_ranges
}

impl Model {
    fn pick(&self, lease_index: usize) -> Option<LeaseId> {
        let at = lease_index.checked_rem(self.leases.len())?;
        Some(self.leases[at].0)
    }

    fn extend(&mut self, id: LeaseId, now: Instant) {
        for lease in self.leases.iter_mut().filter(|lease| lease.0 == id) {
            lease.3 = now + settings().lease;
        }
    }

    /// Records newly granted leases in the model, and asserts that each is inside one of the
    /// missing ranges `gaps` and overlaps no live lease.
    fn granted(
        &mut self,
        table: &LeaseTable,
        key: BlockKey,
        gaps: &[Range<u64>],
        grants: &[FillGrant],
        now: Instant,
    ) {
        for grant in grants {
            assert!(
                gaps.iter()
                    .any(|gap| gap.start <= grant.range.start && grant.range.end <= gap.end)
            );
            for (id, block, range, expires) in &self.leases {
                let disjoint = range.end <= grant.range.start || grant.range.end <= range.start;
                let live = *expires > now && table.holds(*id, block, range);
                assert!(
                    *block != key || disjoint || !live,
                    "{grant:?} overlaps live lease {id}"
                );
            }
            self.leases
                .push((grant.lease, key, grant.range.clone(), now + grant.duration));
        }
    }
}

proptest! {
    #[test]
    fn the_table_stays_bounded_and_live_leases_never_overlap(
        steps in proptest::collection::vec(step(), 1..120),
    ) {
        let mut table = LeaseTable::new(settings(), u64::MAX - 5);
        let mut model = Model::default();
        let mut now = Instant::now();
        for step in steps {
            match step {
                Step::Request { block, gaps, holder } => {
                    let key = small_key(1, block);
                    let gaps = disjoint_ranges(gaps);
                    // Retrying is the reader's job. Nothing runs concurrently here.
                    let decision = loop {
                        let seen = table.version(&key);
                        match table.request(key, &gaps, seen, holder_on(holder), now) {
                            FillDecision::Retry => {}
                            other => break other,
                        }
                    };
                    match decision {
                        FillDecision::Granted(grants) => {
                            model.granted(&table, key, &gaps, &grants, now);
                        }
                        FillDecision::Filling { until, .. } => {
                            prop_assert!(until > now);
                            model.waiters.push(key);
                        }
                        FillDecision::Rejected(_) | FillDecision::Retry => {}
                    }
                }
                Step::Progress { lease_index, bytes } => if let Some(id) = model.pick(lease_index) {
                    table.progress(id, bytes, now);
                    model.extend(id, now);
                },
                Step::Renew { lease_index } => if let Some(id) = model.pick(lease_index) {
                    table.renew(id, now);
                    model.extend(id, now);
                },
                Step::End { lease_index, why: reason } => if let Some(id) = model.pick(lease_index) {
                    table.end(id, reason, now);
                },
                Step::Abandon { holder } => table.abandon(holder_on(holder), now),
                Step::RemoveWaiter { lease_index } => if !model.waiters.is_empty() {
                    let key = model.waiters.swap_remove(lease_index % model.waiters.len());
                    table.remove_waiter(&key);
                },
                Step::AdvanceTime { millis } => now += Duration::from_millis(millis),
            }
            let (leases, cached_rejections, waiters) = table.counts();
            prop_assert!(leases <= settings().leases && cached_rejections <= settings().leases);
            prop_assert!(waiters <= settings().waiters && waiters == model.waiters.len());
        }
        // Once all waiters leave and all leases expire, the table must be empty.
        for key in std::mem::take(&mut model.waiters) {
            table.remove_waiter(&key);
        }
        now += settings().lease * 20;
        let last = small_key(9, 9);
        let decision = table.request(last, std::slice::from_ref(&(0..1)), 0, holder_on(9), now);
        let FillDecision::Granted(grants) = decision else {
            panic!("expected a grant, got {decision:?}");
        };
        prop_assert_eq!(table.counts(), (1, 0, 0));
        table.end(grants[0].lease, LeaseEndReason::Released, now);
        prop_assert!(table.is_empty());
    }
}
