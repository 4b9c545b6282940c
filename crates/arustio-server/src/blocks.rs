//! Limits of the block cache, and how its answers are put.
//!
//! Nothing is allocated because a peer says so: what is being received, and what was read
//! from disk for somebody, counts against byte budgets of the whole process.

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
use arustio_types::{BlockKey, ByteSize, ErrorKind, EvictionHint, NodeId};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::error::failure;

/// The unit in which byte budgets are counted.
const GRAIN: u64 = 4096;
/// Blocks that one request may ask about: looking at them takes well below a second.
const MOST_COUNTED: u64 = 1 << 20;
/// Looks after which others have their turn.
const PAUSE_AFTER: u64 = 1024;

/// Longest wait for what others bring, whatever a reader says; it may ask again.
pub(crate) const MOST_WAIT: Duration = Duration::from_secs(5);

/// Who this node is.
#[derive(Debug, Clone, Default)]
pub(crate) struct Identity {
    pub(crate) instance: u128,
    pub(crate) node: Arc<Mutex<Option<NodeId>>>,
    /// Of the view of the cluster that the node heard of last. It tells clients, so that one
    /// with an older view asks for it.
    pub(crate) epoch: Arc<AtomicU64>,
}

impl Identity {
    /// Epoch of the view that it heard of last; 0 before it heard of any.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// A view of this epoch is given out now, also when an earlier leader gave out a later
    /// one: clients could never catch up with that.
    pub(crate) fn heard(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Relaxed);
    }
}

/// How full the tiers are, and how often they had what was asked for.
pub(crate) fn usage(store: &dyn BlockStore) -> Vec<TierUsage> {
    let counted = store.metrics();
    let tier = |tier: arustio_block::TierUsage| {
        let counted = counted.iter().find(|counted| counted.tier == tier.tier);
        TierUsage {
            name: tier.tier.name().to_owned(),
            used: tier.used,
            capacity: tier.capacity,
            blocks: tier.blocks,
            pinned: tier.pinned,
            writable: tier.writable,
            hits: counted.map_or(0, |counted| counted.hits),
            partial_hits: counted.map_or(0, |counted| counted.partial_hits),
            misses: counted.map_or(0, |counted| counted.misses),
        }
    };
    store.usage().into_iter().map(tier).collect()
}

/// Bytes on their way, all requests together. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    grains: Arc<Semaphore>,
    most: u32,
}

impl Budget {
    pub(crate) fn new(size: ByteSize) -> Self {
        let most = u32::try_from(size.get().div_ceil(GRAIN)).unwrap_or(u32::MAX);
        let most = most.min(u32::try_from(Semaphore::MAX_PERMITS).unwrap_or(u32::MAX));
        Self {
            grains: Arc::new(Semaphore::new(most as usize)),
            most,
        }
    }

    fn grains(&self, bytes: u64) -> u32 {
        let grains = u32::try_from(bytes.div_ceil(GRAIN)).unwrap_or(u32::MAX);
        grains.min(self.most)
    }

    pub(crate) fn try_take(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let grains = self.grains(bytes);
        Arc::clone(&self.grains).try_acquire_many_owned(grains).ok()
    }

    pub(crate) async fn wait(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let grains = self.grains(bytes);
        // Never closed, so this always comes.
        Arc::clone(&self.grains)
            .acquire_many_owned(grains)
            .await
            .ok()
    }
}

/// A range that a peer asks for, as far as it lies in the block.
pub(crate) fn clipped(key: &BlockKey, offset: u64, length: u64) -> Range<u64> {
    let size = key.size.bytes();
    let start = offset.min(size);
    start..offset.saturating_add(length).min(size).max(start)
}

/// Bytes that are there of each of these: the first block, and how many follow it. What is
/// expected of them the store is told.
pub(crate) async fn present(
    store: &dyn BlockStore,
    extents: &[(BlockKey, u64)],
    regard: Option<EvictionHint>,
) -> Result<Vec<u64>, Failure> {
    let wanted = extents.iter().map(|(_, blocks)| *blocks);
    if wanted.fold(0, u64::saturating_add) > MOST_COUNTED {
        let message = format!("at most {MOST_COUNTED} blocks are counted at a time");
        return Err(Failure::new(ErrorKind::InvalidArgument, message));
    }
    let mut present = Vec::with_capacity(extents.len());
    let mut looked = 0_u64;
    for (first, blocks) in extents {
        let mut bytes = 0;
        for index in first.index..first.index.saturating_add(*blocks) {
            looked += 1;
            if looked.is_multiple_of(PAUSE_AFTER) {
                tokio::task::yield_now().await;
            }
            let key = BlockKey { index, ..*first };
            let found = store.contains(key).await.map_err(failure)?;
            if let Some(regard) = regard.filter(|_| found.is_some()) {
                store.hint(key, regard);
            }
            bytes += found.map_or(0, |there| there.present);
        }
        present.push(bytes);
    }
    Ok(present)
}

/// What a reader gets who would bring what is missing, and what counts for its bytes until
/// they are sent. Nothing is held while it waits. Safe to drop.
pub(crate) async fn wanted(
    fills: &Arc<FillCoordinator>,
    budgets: &[&Budget],
    want: &FillQuery,
    until: Instant,
) -> Result<(FillOffer, Vec<OwnedSemaphorePermit>), Failure> {
    loop {
        // Bytes from disk are ours until they are sent.
        let mut held = Vec::new();
        for budget in budgets {
            held.extend(budget.wait(want.range.end - want.range.start).await);
        }
        match fills.lookup(want).await.map_err(failure)? {
            FillLookup::Offer(offer) => return Ok((offer, held)),
            FillLookup::Wait(waiting) => {
                drop(held);
                if !waiting.changed(until).await {
                    return Ok((FillOffer::default(), Vec::new()));
                }
            }
        }
    }
}

/// Why a reader has to do without, in one line.
pub(crate) fn refusal(why: FillRejection) -> &'static str {
    match why {
        FillRejection::Stale => "the version is gone from the store below",
        FillRejection::Uncacheable => "the bytes must not be cached",
        FillRejection::Busy => "too much is under way",
    }
}

/// Why bytes were not kept, in one line.
pub(crate) fn reason(why: WriteRejection) -> &'static str {
    match why {
        WriteRejection::ChecksumMismatch => "the bytes do not match their checksum",
        WriteRejection::Disagrees => "other bytes are here under this key",
        WriteRejection::Unaligned => "the bytes cover no whole chunk",
        WriteRejection::NoSpace => "nothing that may be evicted makes enough room",
        WriteRejection::TooLarge => "larger than the cache",
        WriteRejection::Busy => "too much is under way",
        WriteRejection::Recovering => "the disk is still being read after a restart",
        WriteRejection::WritesOff => "writing to disk is off for a while",
        WriteRejection::Closed => "the cache is closing",
    }
}

/// Bytes of each tier that clients have descriptors of. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lending {
    memory: Arc<AtomicU64>,
    disk: Arc<AtomicU64>,
}

/// Bytes that are lent until this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    lent: Arc<AtomicU64>,
    bytes: u64,
}

impl Lending {
    /// Bytes that are lent of each tier.
    pub(crate) fn lent(&self) -> [(Tier, u64); 2] {
        let of = |lent: &AtomicU64| lent.load(Ordering::Relaxed);
        [
            (Tier::Memory, of(&self.memory)),
            (Tier::Disk, of(&self.disk)),
        ]
    }

    /// Counts bytes of a tier; `None` if they would be more than half of it.
    pub(crate) fn take(&self, tier: Tier, bytes: u64, capacity: u64) -> Option<Share> {
        let lent = match tier {
            Tier::Memory => &self.memory,
            Tier::Disk => &self.disk,
        };
        let fits = |lent: u64| lent.checked_add(bytes).filter(|sum| *sum <= capacity / 2);
        lent.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits)
            .ok()?;
        Some(Share {
            lent: Arc::clone(lent),
            bytes,
        })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.lent.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_each_tier_is_lent_at_most() {
        let lending = Lending::default();
        let first = lending.take(Tier::Memory, 30, 100).unwrap();
        assert!(lending.take(Tier::Memory, 21, 100).is_none());
        let _other = lending.take(Tier::Disk, 50, 100).unwrap();
        let _second = lending.take(Tier::Memory, 20, 100).unwrap();
        assert_eq!(lending.lent(), [(Tier::Memory, 50), (Tier::Disk, 50)]);
        drop(first);
        assert!(lending.take(Tier::Memory, 30, 100).is_some());
        assert!(lending.take(Tier::Memory, u64::MAX, 100).is_none());
    }
}
