//! The fill lease table. It is pure logic, with no clock, storage or network.
//!
//! A lease assigns the job of fetching an exact range of a block to one reader. While it is live,
//! no other reader gets a lease on those bytes. Every write under the lease renews it. After
//! [`FillConfig::lease`] without progress it is *expired*, and the next reader that needs part of
//! its range takes it over. Until that happens the holder may continue, because a slow store is no
//! reason to discard the bytes that it sends.
//!
//! A lease that ends early has a reason. If the reason applies to all readers (the version was
//! deleted, the bytes must not be cached, or the cache is full), it is stored with the block as a
//! *cached rejection* for one lease duration. Other readers then get the rejection instead of
//! failing one after another.
//!
//! # Invariants
//! - The live leases of a block never overlap.
//! - The numbers of leases, cached rejections and waiters are bounded by the settings, whatever
//!   clients request. At the limit, expired leases and old rejections are dropped, but never live
//!   leases.
//! - A user gets a further lease only while it holds fewer than are free, so it holds at most half.
//! - A block without leases, waiters or a cached rejection has no entry.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::time::Duration;

use arustio_types::BlockKey;
use arustio_types::block::gaps;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::FillConfig;

/// An expired fill lease (the right to fetch a missing range) normally stays until another reader
/// takes over its range. After this many further lease durations, the holder is assumed dead and
/// the lease is dropped anyway.
const ABANDONED_AFTER_DURATIONS: u32 = 16;
/// Maximum number of fill leases (rights to fetch missing ranges) in one response. The reader must
/// request the remaining ranges again.
const MAX_GRANTS_PER_RESPONSE: usize = 32;

/// Identifies a fill lease (the right to fetch a missing range from the store). It is unique within
/// one run of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display)]
#[display("{_0:016x}")]
pub struct LeaseId(pub u64);

/// Identifies a reader that holds fill leases (rights to fetch missing ranges), so that all its
/// leases can be ended together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct FillHolder {
    /// Identifies the reader's connection.
    pub connection: u64,
    /// Identifies the user whose share the leases count against. Without one, only the node's limit
    /// applies.
    pub user: Option<u64>,
}

/// A granted fill lease, which makes a reader responsible for fetching a range of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FillGrant {
    /// The lease's ID.
    pub lease: LeaseId,
    /// The byte range to fetch, relative to the block.
    pub range: Range<u64>,
    /// How long the lease lasts without a write or a renewal.
    pub duration: Duration,
}

/// The reason why a fill lease (the right to fetch a missing range) ends before all its bytes are
/// cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LeaseEndReason {
    /// The holder disconnected, timed out or failed to fetch the bytes. Another reader may try.
    Released,
    /// The object version no longer exists in the store.
    Stale,
    /// The bytes must not be cached.
    Uncacheable,
    /// The node cannot accept writes right now.
    NoCapacity,
}

/// The reason why a reader may not fetch a missing range into the cache, and must read it directly
/// from the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FillRejection {
    /// A reader that tried to fetch the block found that the object version no longer exists in the
    /// store.
    Stale,
    /// A reader that fetched the block found that its bytes must not be cached.
    Uncacheable,
    /// The node has no capacity for more bytes, leases or waiters.
    Busy,
}

/// The node's decision on the uncached ranges that a reader needs: fetch them, wait, retry or
/// bypass the cache.
#[derive(Debug)]
pub enum FillDecision {
    /// The block changed since the reader read it, so the reader must read it again.
    Retry,
    /// The reader must fetch these ranges from the store. If other ranges are missing too, the
    /// reader must wait for them or request them again.
    Granted(Vec<FillGrant>),
    /// Other readers are fetching all missing ranges. The reader counts as a waiter until
    /// [`LeaseTable::remove_waiter`] is called.
    Filling {
        /// Signaled when the block's cached bytes or leases change.
        changes: watch::Receiver<()>,
        /// The earliest expiry time among the other readers' leases on the missing ranges.
        until: Instant,
    },
    /// The reader may neither fetch the ranges into the cache nor wait for them, and must read
    /// directly from the store.
    Rejected(FillRejection),
}

/// Monotonic counters, since the node started, for fill leases (rights to fetch missing ranges into
/// the cache).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FillMetrics {
    /// Number of fill leases (rights to fetch a missing range) that were granted to readers.
    pub granted: u64,
    /// Number of fill leases (rights to fetch a missing range) whose bytes were all cached.
    pub completed: u64,
    /// Number of times that a reader waited for another reader to fetch a range into the cache.
    pub waited: u64,
    /// Number of fill leases (rights to fetch a missing range) that ended before all their bytes
    /// were cached.
    pub lost: u64,
    /// Number of writes of fetched data that arrived when the sender no longer held the lease on
    /// that range.
    pub late: u64,
    /// Number of requests that were rejected, so that the reader had to fall back to the store.
    pub rejected: u64,
}

impl FillMetrics {
    /// Returns the metric name, help text and value of each counter.
    pub fn values(&self) -> [(&'static str, &'static str, u64); 6] {
        [
            (
                "arustio_block_fills_granted_total",
                "Fill leases granted; a lease lets one client fetch missing data while others wait",
                self.granted,
            ),
            (
                "arustio_block_fills_completed_total",
                "Fill leases whose bytes were all cached",
                self.completed,
            ),
            (
                "arustio_block_fills_waited_total",
                "Times that a reader waited for another reader's fill",
                self.waited,
            ),
            (
                "arustio_block_fills_lost_total",
                "Fill leases that ended before all their bytes were cached",
                self.lost,
            ),
            (
                "arustio_block_fills_late_total",
                "Fill writes that arrived without a valid lease",
                self.late,
            ),
            (
                "arustio_block_fills_rejected_total",
                "Fill lease requests that were rejected, so that the reader used the store",
                self.rejected,
            ),
        ]
    }
}

#[derive(Debug)]
struct Lease {
    id: LeaseId,
    holder: FillHolder,
    range: Range<u64>,
    /// Number of bytes in the range that have not arrived yet.
    remaining_bytes: u64,
    expires: Instant,
}

#[derive(Debug)]
struct BlockState {
    leases: Vec<Lease>,
    cached_rejection: Option<(FillRejection, Instant)>,
    waiters: usize,
    /// The value of the lease table's change counter when this block last changed, or 0 if it has
    /// not changed.
    version: u64,
    changes_tx: watch::Sender<()>,
}

/// Tracks a node's fill leases (rights to fetch missing ranges), the readers that wait for that
/// data, and the blocks for which new leases are temporarily rejected.
#[derive(Debug)]
pub struct LeaseTable {
    config: FillConfig,
    next: u64,
    id_hasher: RandomState,
    last_version: u64,
    blocks: HashMap<BlockKey, BlockState>,
    leases: HashMap<LeaseId, BlockKey>,
    /// The number of leases of each user who has any.
    leases_per_user: HashMap<u64, usize>,
    /// All leases, ordered by expiry time.
    by_expiry: BTreeSet<(Instant, LeaseId)>,
    /// The blocks for which new leases are temporarily rejected, each with the expiry time of its
    /// rejection. The queue is in insertion order, which is also expiry order because all
    /// rejections last equally long.
    cached_rejections: VecDeque<(Instant, BlockKey)>,
    waiters: usize,
    pub(super) metrics: FillMetrics,
}

impl LeaseTable {
    /// Creates an empty table. `first_lease_id` should be random, so that a lease from an earlier
    /// run is not mistaken for a current one.
    pub fn new(config: FillConfig, first_lease_id: u64) -> Self {
        Self {
            config,
            next: first_lease_id,
            id_hasher: RandomState::new(),
            last_version: 0,
            blocks: HashMap::new(),
            leases: HashMap::new(),
            leases_per_user: HashMap::new(),
            by_expiry: BTreeSet::new(),
            cached_rejections: VecDeque::new(),
            waiters: 0,
            metrics: FillMetrics::default(),
        }
    }

    /// Returns the block's version, a number that changes whenever the block does.
    pub fn version(&self, key: &BlockKey) -> u64 {
        self.blocks.get(key).map_or(0, |block| block.version)
    }

    /// Decides whether a reader should fetch the missing ranges `gaps`, wait for them, or be
    /// rejected. `gaps` must be ascending and disjoint. `seen_version` is the block's version from
    /// before the reader read the cache.
    pub fn request(
        &mut self,
        key: BlockKey,
        gaps: &[Range<u64>],
        seen_version: u64,
        holder: FillHolder,
        now: Instant,
    ) -> FillDecision {
        self.purge_expired(now);
        if self.version(&key) != seen_version {
            return FillDecision::Retry;
        }
        if let Some(reason) = self.active_rejection(&key, now) {
            return self.reject(reason);
        }
        self.revoke_expired(key, gaps, now);
        let free = self.unleased(&key, gaps);
        if free.is_empty() {
            return self.wait(key, gaps, now);
        }
        let mut grants = Vec::new();
        for range in free.into_iter().take(MAX_GRANTS_PER_RESPONSE) {
            if self.has_full_share(holder) || !self.ensure_lease_capacity(now) {
                break;
            }
            grants.push(self.grant(key, range, holder, now));
        }
        if grants.is_empty() {
            self.reject(FillRejection::Busy)
        } else {
            FillDecision::Granted(grants)
        }
    }

    /// Revokes fill leases (rights to fetch missing ranges) that turned out to be unnecessary, and
    /// removes them from the `granted` counter.
    pub fn cancel(&mut self, grants: &[FillGrant]) {
        for grant in grants {
            if let Some(key) = self.remove(grant.lease) {
                self.metrics.granted -= 1;
                self.notify(&key);
                self.drop_if_idle(&key);
            }
        }
    }

    /// Returns whether `lease` still exists and covers `range` of the block `key`.
    pub fn holds(&self, lease: LeaseId, key: &BlockKey, range: &Range<u64>) -> bool {
        let covers =
            |lease: &Lease| lease.range.start <= range.start && range.end <= lease.range.end;
        self.leases.get(&lease) == Some(key) && self.find(lease).is_some_and(covers)
    }

    /// Records that the holder of lease `id` has cached another `bytes` bytes of its range, and
    /// wakes the readers that wait for the block. Completes the lease if no bytes remain, and
    /// renews it otherwise.
    pub fn progress(&mut self, id: LeaseId, bytes: u64, now: Instant) {
        self.renew(id, now);
        let Some(key) = self.leases.get(&id).copied() else {
            return;
        };
        let mut done = false;
        if let Some(lease) = self.find_mut(id) {
            lease.remaining_bytes = lease.remaining_bytes.saturating_sub(bytes);
            done = lease.remaining_bytes == 0;
        }
        if done {
            self.metrics.completed += 1;
            self.remove(id);
        }
        self.notify(&key);
        self.drop_if_idle(&key);
    }

    /// Extends a lease to one lease duration after `now`. Returns `false` if the lease no longer
    /// exists.
    pub fn renew(&mut self, id: LeaseId, now: Instant) -> bool {
        let expires = now + self.config.lease;
        let Some(lease) = self.find_mut(id) else {
            return false;
        };
        let old_expiry = std::mem::replace(&mut lease.expires, expires);
        self.by_expiry.remove(&(old_expiry, id));
        self.by_expiry.insert((expires, id));
        true
    }

    /// Returns the block that a lease is for, or `None` if the lease no longer exists.
    pub fn leased_block(&self, id: LeaseId) -> Option<BlockKey> {
        self.leases.get(&id).copied()
    }

    /// Ends a lease before all its bytes are cached. Returns `false` if the lease no longer exists.
    pub fn end(&mut self, id: LeaseId, reason: LeaseEndReason, now: Instant) -> bool {
        let Some(key) = self.remove(id) else {
            return false;
        };
        self.metrics.lost += 1;
        let rejection = match reason {
            LeaseEndReason::Released => None,
            LeaseEndReason::Stale => Some(FillRejection::Stale),
            LeaseEndReason::Uncacheable => Some(FillRejection::Uncacheable),
            LeaseEndReason::NoCapacity => Some(FillRejection::Busy),
        };
        if let Some(rejection) = rejection {
            self.cache_rejection(key, rejection, now);
        }
        self.notify(&key);
        self.drop_if_idle(&key);
        true
    }

    /// Ends all fill leases (rights to fetch missing ranges) of a reader that has disconnected, so
    /// that other readers can take over.
    pub fn abandon(&mut self, holder: FillHolder, now: Instant) {
        let held = |block: &BlockState| -> Vec<LeaseId> {
            let leases = block.leases.iter();
            let held_leases = leases.filter(|lease| lease.holder.connection == holder.connection);
            held_leases.map(|lease| lease.id).collect()
        };
        let ids: Vec<LeaseId> = self.blocks.values().flat_map(held).collect();
        for id in ids {
            self.end(id, LeaseEndReason::Released, now);
        }
    }

    /// Records that the block has changed by advancing its version number, and wakes the readers
    /// that wait for it.
    pub fn notify(&mut self, key: &BlockKey) {
        if let Some(block) = self.blocks.get_mut(key) {
            self.last_version += 1;
            block.version = self.last_version;
            // It is not an error if there are no waiters.
            let _ = block.changes_tx.send(());
        }
    }

    /// Unregisters one waiter of the block.
    pub fn remove_waiter(&mut self, key: &BlockKey) {
        self.waiters = self.waiters.saturating_sub(1);
        if let Some(block) = self.blocks.get_mut(key) {
            block.waiters = block.waiters.saturating_sub(1);
        }
        self.drop_if_idle(key);
    }

    /// Returns three counts: the active fill leases (ranges being fetched), the blocks for which
    /// new leases are temporarily rejected, and the waiting readers.
    #[cfg(test)]
    pub(super) fn counts(&self) -> (usize, usize, usize) {
        (
            self.leases.len(),
            self.cached_rejections.len(),
            self.waiters,
        )
    }

    /// Returns whether the table holds no state for any block.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.by_expiry.is_empty() && self.leases_per_user.is_empty()
    }

    /// Returns a snapshot of the counters for fill leases (rights to fetch missing ranges into the
    /// cache).
    pub fn metrics(&self) -> FillMetrics {
        self.metrics
    }

    pub(super) fn reject(&mut self, reason: FillRejection) -> FillDecision {
        self.metrics.rejected += 1;
        FillDecision::Rejected(reason)
    }

    /// Removes expired rejections, so that their blocks can be leased again. Also ends leases that
    /// expired long ago, because their holders are assumed dead.
    fn purge_expired(&mut self, now: Instant) {
        while let Some(&(at, key)) = self.cached_rejections.front().filter(|(at, _)| *at <= now) {
            self.cached_rejections.pop_front();
            self.clear_rejection(&key, at);
        }
        let grace_period = self.config.lease * ABANDONED_AFTER_DURATIONS;
        while let Some(&(expires, id)) = self
            .by_expiry
            .first()
            .filter(|(at, _)| *at + grace_period <= now)
        {
            debug_assert!(expires <= now);
            self.end(id, LeaseEndReason::Released, now);
        }
    }

    fn active_rejection(&self, key: &BlockKey, now: Instant) -> Option<FillRejection> {
        let (reason, until) = self.blocks.get(key)?.cached_rejection?;
        (now < until).then_some(reason)
    }

    /// Ends the block's expired fill leases (rights to fetch a range) that overlap the missing
    /// ranges `gaps`, so that another reader can take them over.
    fn revoke_expired(&mut self, key: BlockKey, gaps: &[Range<u64>], now: Instant) {
        let Some(block) = self.blocks.get(&key) else {
            return;
        };
        let is_expired = |lease: &&Lease| {
            lease.expires <= now && gaps.iter().any(|gap| overlap(gap, &lease.range))
        };
        let ids: Vec<_> = block
            .leases
            .iter()
            .filter(is_expired)
            .map(|l| l.id)
            .collect();
        for id in ids {
            self.end(id, LeaseEndReason::Released, now);
        }
    }

    /// Returns the parts of the `wanted` ranges of a block that no reader has a lease to fetch.
    fn unleased(&self, key: &BlockKey, wanted: &[Range<u64>]) -> Vec<Range<u64>> {
        let leases = self.blocks.get(key).map_or(&[][..], |block| &block.leases);
        let mut taken: Vec<_> = leases.iter().map(|lease| lease.range.clone()).collect();
        taken.sort_by_key(|range| range.start);
        let free = |range| gaps(range, taken.iter().cloned());
        wanted.iter().flat_map(free).collect()
    }

    fn wait(&mut self, key: BlockKey, gaps: &[Range<u64>], now: Instant) -> FillDecision {
        if self.waiters >= self.config.waiters {
            return self.reject(FillRejection::Busy);
        }
        let Some(block) = self.blocks.get_mut(&key) else {
            // The block has no leases, so `gaps` is empty and there is nothing to wait for.
            return FillDecision::Retry;
        };
        let wanted = |lease: &&Lease| gaps.iter().any(|gap| overlap(gap, &lease.range));
        let earliest_expiry = block.leases.iter().filter(wanted).map(|l| l.expires).min();
        block.waiters += 1;
        self.waiters += 1;
        self.metrics.waited += 1;
        FillDecision::Filling {
            changes: block.changes_tx.subscribe(),
            until: earliest_expiry.unwrap_or(now),
        }
    }

    fn grant(
        &mut self,
        key: BlockKey,
        range: Range<u64>,
        holder: FillHolder,
        now: Instant,
    ) -> FillGrant {
        // Any client that knows a lease's ID can end the lease, so IDs must not be predictable.
        let id = LeaseId(self.id_hasher.hash_one(self.next));
        self.next = self.next.wrapping_add(1);
        let expires = now + self.config.lease;
        let lease = Lease {
            id,
            holder,
            remaining_bytes: range.end - range.start,
            range: range.clone(),
            expires,
        };
        self.entry(key).leases.push(lease);
        self.leases.insert(id, key);
        if let Some(user) = holder.user {
            *self.leases_per_user.entry(user).or_default() += 1;
        }
        self.by_expiry.insert((expires, id));
        self.metrics.granted += 1;
        FillGrant {
            lease: id,
            range,
            duration: self.config.lease,
        }
    }

    /// Returns whether the user of `holder` must leave the remaining leases to others.
    fn has_full_share(&self, holder: FillHolder) -> bool {
        let free = self.config.leases.saturating_sub(self.leases.len());
        let held = holder.user.and_then(|user| self.leases_per_user.get(&user));
        held.is_some_and(|held| *held >= free)
    }

    /// Returns `true` if another lease may be granted. At the limit, ends an expired lease to free
    /// a slot if there is one.
    fn ensure_lease_capacity(&mut self, now: Instant) -> bool {
        if self.leases.len() < self.config.leases {
            return true;
        }
        match self.by_expiry.first() {
            Some(&(expires, id)) if expires <= now => self.end(id, LeaseEndReason::Released, now),
            _ => false,
        }
    }

    fn cache_rejection(&mut self, key: BlockKey, reason: FillRejection, now: Instant) {
        if self.cached_rejections.len() >= self.config.leases
            && let Some((at, oldest)) = self.cached_rejections.pop_front()
        {
            self.clear_rejection(&oldest, at);
        }
        let until = now + self.config.lease;
        self.entry(key).cached_rejection = Some((reason, until));
        self.cached_rejections.push_back((until, key));
    }

    fn clear_rejection(&mut self, key: &BlockKey, at: Instant) {
        if let Some(block) = self.blocks.get_mut(key)
            && block.cached_rejection.is_some_and(|(_, until)| until <= at)
        {
            block.cached_rejection = None;
        }
        self.drop_if_idle(key);
    }

    fn entry(&mut self, key: BlockKey) -> &mut BlockState {
        self.blocks.entry(key).or_insert_with(|| BlockState {
            leases: Vec::new(),
            cached_rejection: None,
            waiters: 0,
            version: 0,
            changes_tx: watch::Sender::new(()),
        })
    }

    fn find(&self, id: LeaseId) -> Option<&Lease> {
        let block = self.blocks.get(self.leases.get(&id)?)?;
        block.leases.iter().find(|lease| lease.id == id)
    }

    fn find_mut(&mut self, id: LeaseId) -> Option<&mut Lease> {
        let block = self.blocks.get_mut(self.leases.get(&id)?)?;
        block.leases.iter_mut().find(|lease| lease.id == id)
    }

    /// Removes a lease and returns its block's key, or `None` if the lease does not exist. The
    /// block's own entry in the table stays until `drop_if_idle` removes it.
    fn remove(&mut self, id: LeaseId) -> Option<BlockKey> {
        let key = self.leases.remove(&id)?;
        let block = self.blocks.get_mut(&key)?;
        let at = block.leases.iter().position(|lease| lease.id == id)?;
        let lease = block.leases.swap_remove(at);
        self.by_expiry.remove(&(lease.expires, id));
        if let Some(user) = lease.holder.user
            && let Some(held) = self.leases_per_user.get_mut(&user)
        {
            *held -= 1;
            if *held == 0 {
                self.leases_per_user.remove(&user);
            }
        }
        Some(key)
    }

    fn drop_if_idle(&mut self, key: &BlockKey) {
        let idle = |block: &BlockState| {
            block.leases.is_empty() && block.cached_rejection.is_none() && block.waiters == 0
        };
        if self.blocks.get(key).is_some_and(idle) {
            self.blocks.remove(key);
        }
    }
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}
