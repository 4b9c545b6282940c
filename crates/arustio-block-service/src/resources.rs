//! Resource limits of the block node, and helpers that build its responses.
//!
//! A peer cannot make the server allocate unbounded memory. Data that is being received, and data
//! that has been read from disk for a client, counts against the byte budgets of its user.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_block::{
    BlockStore, FillCoordinator, FillLookup, FillOffer, FillQuery, FillRejection, Tier,
    WriteRejection,
};
use arustio_proto::failure::Failure;
use arustio_proto::node::v1::TierUsage;
use arustio_service::auth::block_token::TokenVerifier;
use arustio_service::error::failure;
use arustio_transport::fair_share::{Share, SharePermit};
use arustio_types::{BlockKey, ByteSize, ErrorKind, EvictionHint, NodeId};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// The smallest amount that a request takes from a byte budget. It covers the request's task.
const MIN_REQUEST_BYTES: u64 = 4096;
/// Maximum number of blocks that one request may query. Checking this many takes well under a
/// second.
const MAX_BLOCKS_PER_COUNT: u64 = 1 << 20;
/// Number of block lookups after which a request yields to other tasks.
const LOOKUPS_PER_YIELD: u64 = 1024;

/// Maximum time that a request waits for another client to fetch missing data from the store into
/// the cache, regardless of the wait time that the reader requested. The reader can send the
/// request again.
pub(crate) const MAX_FILL_WAIT: Duration = Duration::from_secs(5);

/// The identity of this block node, and the latest epoch (version number of the set of block nodes)
/// that it has received.
#[derive(Debug, Clone, Default)]
pub(crate) struct BlockNodeIdentity {
    pub(crate) instance: u128,
    pub(crate) node: Arc<Mutex<Option<NodeId>>>,
    /// The epoch (version number of the set of block nodes) from the latest heartbeat response. The
    /// node includes it in its responses, so that a client with an older node list refreshes it.
    pub(crate) epoch: Arc<AtomicU64>,
    /// Verifies block tokens with the keys and the time from heartbeat responses.
    pub(crate) token_verifier: Arc<TokenVerifier>,
}

impl BlockNodeIdentity {
    /// Returns the epoch (version number of the set of block nodes) that the node received last, or
    /// 0 if it has received none.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Records the epoch (version number of the set of block nodes) that the current leader
    /// reported.
    ///
    /// This overwrites a higher epoch from a previous leader. Otherwise clients, which get their
    /// epoch from the current leader, would always consider their node list outdated.
    pub(crate) fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Relaxed);
    }
}

/// Returns the space usage and the cache hit and miss counts of each tier.
pub(crate) fn usage(store: &dyn BlockStore) -> Vec<TierUsage> {
    let metrics = store.metrics();
    let tier = |tier: arustio_block::TierUsage| {
        let metrics = metrics.iter().find(|metrics| metrics.tier == tier.tier);
        TierUsage {
            name: tier.tier.name().to_owned(),
            used: tier.used,
            capacity: tier.capacity,
            spare: tier
                .capacity
                .saturating_sub(tier.used.saturating_sub(tier.idle)),
            blocks: tier.blocks,
            pinned: tier.pinned,
            writable: tier.writable,
            directories_off: tier.off,
            hits: metrics.map_or(0, |metrics| metrics.hits),
            partial_hits: metrics.map_or(0, |metrics| metrics.partial_hits),
            misses: metrics.map_or(0, |metrics| metrics.misses),
            prefetched_bytes: metrics.map_or(0, |metrics| metrics.prefetched_bytes),
            prefetched_read_bytes: metrics.map_or(0, |metrics| metrics.prefetched_read_bytes),
        }
    };
    store.usage().into_iter().map(tier).collect()
}

/// A limit on the total number of bytes in flight across requests. Clones share the same budget.
#[derive(Debug, Clone)]
pub(crate) struct ByteBudget {
    share: Share,
    /// The total bytes of the requests that had to wait and were then admitted.
    dequeued_bytes: Arc<AtomicU64>,
}

impl ByteBudget {
    pub(crate) fn new(size: ByteSize) -> Self {
        Self::of_user(Share::new(size.get()), Arc::default())
    }

    pub(crate) fn of_user(share: Share, dequeued_bytes: Arc<AtomicU64>) -> Self {
        Self {
            share,
            dequeued_bytes,
        }
    }

    fn cost(&self, bytes: u64) -> u64 {
        bytes.max(MIN_REQUEST_BYTES).min(self.share.capacity())
    }

    pub(crate) fn try_acquire(&self, bytes: u64) -> Option<SharePermit> {
        self.share.try_acquire(self.cost(bytes))
    }

    pub(crate) async fn acquire(&self, bytes: u64) -> SharePermit {
        if let Some(permit) = self.try_acquire(bytes) {
            return permit;
        }
        let permit = self.share.acquire(self.cost(bytes)).await;
        self.dequeued_bytes.fetch_add(bytes, Ordering::Relaxed);
        permit
    }
}

/// Returns the requested byte range, clipped to the size of the block.
pub(crate) fn clip_to_block(key: &BlockKey, offset: u64, length: u64) -> Range<u64> {
    let size = key.size.bytes();
    let start = offset.min(size);
    start..offset.saturating_add(length).min(size).max(start)
}

/// Returns the number of cached bytes in each extent. An extent is given as its first block and its
/// number of blocks.
///
/// If `hint` is set, it is applied to every cached block. Fails if the extents contain more than
/// `MAX_BLOCKS_PER_COUNT` blocks in total.
pub(crate) async fn count_cached_bytes(
    store: &dyn BlockStore,
    extents: &[(BlockKey, u64)],
    hint: Option<EvictionHint>,
) -> Result<Vec<u64>, Failure> {
    let block_counts = extents.iter().map(|(_, blocks)| *blocks);
    if block_counts.fold(0, u64::saturating_add) > MAX_BLOCKS_PER_COUNT {
        let message =
            format!("too many blocks in one request; the maximum is {MAX_BLOCKS_PER_COUNT}");
        return Err(Failure::new(ErrorKind::InvalidArgument, message));
    }
    let mut cached_bytes = Vec::with_capacity(extents.len());
    let mut lookups = 0_u64;
    for (first, blocks) in extents {
        let mut bytes = 0;
        for index in first.index..first.index.saturating_add(*blocks) {
            lookups += 1;
            if lookups.is_multiple_of(LOOKUPS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
            let key = BlockKey { index, ..*first };
            let found = store.contains(key).await.map_err(failure)?;
            if let Some(hint) = hint.filter(|_| found.is_some()) {
                store.hint(key, hint);
            }
            bytes += found.map_or(0, |entry| entry.present);
        }
        cached_bytes.push(bytes);
    }
    Ok(cached_bytes)
}

/// Looks up a byte range in the cache, waiting while another client is fetching it from the store.
/// The returned offer contains the cached bytes. For missing bytes, it contains either leases (the
/// right to fetch them from the store) or the reason why none were granted.
///
/// Also returns the memory budget permits to hold until the bytes are sent; no permits are held
/// while waiting. Returns an empty offer if `deadline` passes first. Cancel safe.
pub(crate) async fn wait_for_offer(
    fills: &Arc<FillCoordinator>,
    budgets: &[&ByteBudget],
    want: &FillQuery,
    deadline: Instant,
) -> Result<(FillOffer, Vec<OwnedSemaphorePermit>), Failure> {
    loop {
        // Bytes read from disk occupy our memory until they are sent.
        let mut permits = Vec::new();
        for budget in budgets {
            permits.extend(budget.acquire(want.range.end - want.range.start).await);
        }
        match fills.lookup(want).await.map_err(failure)? {
            FillLookup::Offer(offer) => return Ok((offer, permits)),
            FillLookup::Wait(waiting) => {
                drop(permits);
                if !waiting.changed(deadline).await {
                    return Ok((FillOffer::default(), Vec::new()));
                }
            }
        }
    }
}

/// Returns a one-line explanation of why a request to fill the cache with data from the store was
/// rejected.
pub(crate) fn fill_rejection_message(rejection: FillRejection) -> &'static str {
    match rejection {
        FillRejection::Stale => "this version of the object no longer exists in the store",
        FillRejection::Uncacheable => "this data must not be cached",
        FillRejection::Busy => "too many requests are in flight",
    }
}

/// Returns a one-line explanation of why the cache rejected a write.
pub(crate) fn write_rejection_message(rejection: WriteRejection) -> &'static str {
    match rejection {
        WriteRejection::ChecksumMismatch => "the data does not match its checksum",
        WriteRejection::Disagrees => "different data is already cached under this key",
        WriteRejection::Unaligned => "the data does not cover a complete chunk",
        WriteRejection::NoSpace => "eviction cannot free enough space",
        WriteRejection::TooLarge => "the data is larger than the cache",
        WriteRejection::Busy => "too many writes are in flight",
        WriteRejection::WritesOff => "disk writes are temporarily disabled",
        WriteRejection::Closed => "the cache is shutting down",
    }
}

/// Counts, for each tier, the bytes of blocks whose file descriptors are shared with clients. A
/// block counts once, however many clients hold it. Clones share the same counters.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedBytes {
    memory: Arc<Mutex<SharedTier>>,
    disk: Arc<Mutex<SharedTier>>,
}

/// One stored copy of a block. A block that is removed and written again while it is shared has two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct BlockCopy {
    pub(crate) key: BlockKey,
    pub(crate) generation: u64,
}

#[derive(Debug, Default)]
struct SharedTier {
    /// The number of guards of each shared block, and the bytes that were counted for it.
    blocks: HashMap<BlockCopy, (usize, u64)>,
    bytes: u64,
}

/// Keeps a block's bytes counted in [`SharedBytes`] until its last guard is dropped.
#[derive(Debug)]
pub(crate) struct SharedBytesGuard {
    tier: Arc<Mutex<SharedTier>>,
    copy: BlockCopy,
}

impl SharedBytes {
    /// Returns the number of bytes of each tier that are currently shared with clients.
    pub(crate) fn by_tier(&self) -> [(Tier, u64); 2] {
        let memory = self.memory.lock().bytes;
        [(Tier::Memory, memory), (Tier::Disk, self.disk.lock().bytes)]
    }

    /// Counts the `bytes` of `copy` in `tier` as shared until the returned guard is dropped.
    /// Returns `None` if that would raise the total above half of the tier's `capacity`.
    pub(crate) fn try_reserve(
        &self,
        tier: Tier,
        copy: BlockCopy,
        bytes: u64,
        capacity: u64,
    ) -> Option<SharedBytesGuard> {
        let tier = match tier {
            Tier::Memory => &self.memory,
            Tier::Disk => &self.disk,
        };
        let mut shared = tier.lock();
        if let Some((guards, _)) = shared.blocks.get_mut(&copy) {
            *guards += 1;
        } else {
            let total = shared.bytes.checked_add(bytes);
            shared.bytes = total.filter(|total| *total <= capacity / 2)?;
            shared.blocks.insert(copy, (1, bytes));
        }
        Some(SharedBytesGuard {
            tier: Arc::clone(tier),
            copy,
        })
    }
}

impl Drop for SharedBytesGuard {
    fn drop(&mut self) {
        let mut shared = self.tier.lock();
        if let Entry::Occupied(mut block) = shared.blocks.entry(self.copy) {
            block.get_mut().0 -= 1;
            if block.get().0 == 0 {
                let (_, bytes) = block.remove();
                shared.bytes -= bytes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::{BlockSize, ContentId};

    use super::*;

    #[test]
    fn at_most_half_of_each_tier_can_be_shared() {
        let shared = SharedBytes::default();
        let reserve = |tier, index, bytes| {
            let key = BlockKey {
                content: ContentId::new(1),
                size: BlockSize::DEFAULT,
                index,
            };
            shared.try_reserve(tier, BlockCopy { key, generation: 0 }, bytes, 100)
        };
        let first = reserve(Tier::Memory, 0, 30).unwrap();
        assert!(reserve(Tier::Memory, 1, 21).is_none());
        let _other = reserve(Tier::Disk, 0, 50).unwrap();
        let _second = reserve(Tier::Memory, 2, 20).unwrap();
        let first_again = reserve(Tier::Memory, 0, 30).unwrap();
        drop(first);
        assert_eq!(shared.by_tier(), [(Tier::Memory, 50), (Tier::Disk, 50)]);
        drop(first_again);
        assert!(reserve(Tier::Memory, 3, 30).is_some());
        assert!(reserve(Tier::Memory, 4, u64::MAX).is_none());
    }
}
