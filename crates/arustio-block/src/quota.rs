//! Limits how many bytes of each mount a node caches.
//!
//! A quota covers all tiers and directories together, so it is enforced on top of them. Each mount
//! with a quota has a *ledger* of its cached blocks, with its own eviction order. A write first
//! removes enough of the mount's own blocks.
//!
//! An evicted block leaves its ledger before it leaves the tiers. It cannot reenter the ledger in
//! between, because another block would then be evicted for bytes that are about to be freed.
//!
//! The tiers also evict and recover blocks without notifying this layer.
//! [`QuotaStore::enforce`] corrects the ledgers for that.
//!
//! The lock of the ledgers is never held during a call to the tiers, and reads never wait for it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_types::pinned::{NodePlacement, PinnedContents};
use arustio_types::{BlockKey, BlockSelector, EvictionHint, MountId};
use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio_util::task::TaskTracker;

use crate::error::BlockError;
use crate::eviction_map::{EvictionMap, is_sequential_read};
use crate::metrics::{Counter, TierMetrics};
use crate::store::{
    BlockStore, BlockSummary, BlockWrite, Parts, Presence, Removed, SharedRange, TierUsage,
    WriteOutcome, WriteRejection,
};

/// The maximum number of blocks that are selected at a time from a mount that exceeds its quota.
const EVICTION_BATCH_BLOCKS: usize = 64;

/// A [`BlockStore`] that enforces per-mount quotas on another one.
///
/// A quota counts the cached bytes of file data once, whichever tiers hold them. Protected blocks
/// count, and are evicted only if another node is their primary owner, because a pin reserves one
/// copy. A write that cannot fit is rejected with
/// [`WriteRejection::NoSpace`]. Each block of a mount with a quota takes about 130 bytes of memory
/// in addition to the memory tier's capacity.
#[derive(Debug)]
pub struct QuotaStore {
    tiers: Arc<dyn BlockStore>,
    state: Mutex<State>,
    /// Lets requests skip the lock while no mount has a quota.
    has_quotas: AtomicBool,
    evictions: Counter,
    evicted_bytes: Counter,
    removals: TaskTracker,
    /// The blocks of the [`Eviction`]s in flight. They are added under the lock of `state`.
    evicting: watch::Sender<HashSet<BlockKey>>,
}

/// A mount's quota on one node, and how much of it is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The mount that the quota applies to.
    pub mount: MountId,
    /// The quota in bytes.
    pub quota: u64,
    /// The cached bytes of the mount.
    pub used: u64,
}

#[derive(Debug, Default)]
struct State {
    ledgers: BTreeMap<MountId, Ledger>,
    pinned: PinnedContents,
    placement: Arc<NodePlacement>,
}

#[derive(Debug)]
struct Ledger {
    quota: u64,
    blocks: EvictionMap<Entry>,
}

#[derive(Debug)]
struct Entry {
    bytes: u64,
    /// Offset in the block at which the last read ended, used to detect sequential reads.
    last_read_end: u32,
    /// Whether the block was written for a reader that has not read it yet.
    for_reader: bool,
}

/// Blocks that have left a ledger and must be removed from the tiers, with their sizes in bytes.
type Victims = Vec<(BlockKey, u64)>;

/// The victims that an eviction has yet to remove. Dropping this releases them from
/// [`QuotaStore::evicting`], so that no write waits for a task that has panicked.
struct Eviction {
    victims: Victims,
    evicting: watch::Sender<HashSet<BlockKey>>,
}

impl Drop for Eviction {
    fn drop(&mut self) {
        self.evicting.send_modify(|keys| {
            for (key, _) in &self.victims {
                keys.remove(key);
            }
        });
    }
}

impl QuotaStore {
    /// Wraps `tiers`, without any quotas. `pinned` has the contents that `tiers` protects.
    pub fn new(tiers: Arc<dyn BlockStore>, pinned: PinnedContents) -> Self {
        Self {
            tiers,
            state: Mutex::new(State {
                pinned,
                ..State::default()
            }),
            has_quotas: AtomicBool::new(false),
            evictions: Counter::default(),
            evicted_bytes: Counter::default(),
            removals: TaskTracker::new(),
            evicting: watch::Sender::default(),
        }
    }

    /// Replaces all quotas, in bytes. Returns `true` if they have changed, in which case the caller
    /// must call [`enforce`](Self::enforce).
    pub fn set_quotas(&self, quotas: &BTreeMap<MountId, u64>) -> bool {
        let mut state = self.state.lock();
        let pinned = state.pinned.primary_copies(&state.placement);
        let ledgers = &mut state.ledgers;
        let current = ledgers.iter().map(|(mount, ledger)| (mount, &ledger.quota));
        if current.eq(quotas) {
            return false;
        }
        ledgers.retain(|mount, _| quotas.contains_key(mount));
        for (&mount, &quota) in quotas {
            let new_ledger = || Ledger {
                quota,
                blocks: EvictionMap::protecting(&pinned, u64::MAX),
            };
            ledgers.entry(mount).or_insert_with(new_ledger).quota = quota;
        }
        self.has_quotas.store(!quotas.is_empty(), Ordering::Release);
        true
    }

    /// Sets which pinned blocks are exempt from eviction for a quota. By default, all are. The
    /// caller must then call [`enforce`](Self::enforce).
    ///
    /// This visits every block of the mounts with a quota, so call it on a thread that may block,
    /// and not concurrently with itself or [`BlockStore::protect`].
    pub fn set_placement(&self, placement: NodePlacement) {
        self.state.lock().placement = Arc::new(placement);
        self.protect_ledgers();
    }

    /// Returns the usage of each mount that has a quota, sorted by mount.
    pub fn quota_usage(&self) -> Vec<QuotaUsage> {
        let usage = |(&mount, ledger): (&MountId, &Ledger)| QuotaUsage {
            mount,
            quota: ledger.quota,
            used: ledger.blocks.weight(),
        };
        self.state.lock().ledgers.iter().map(usage).collect()
    }

    /// Recounts the cached blocks of each mount with a quota, and evicts what exceeds it. Cancel
    /// safe.
    ///
    /// Call this periodically while the cache is in use. If any mount has a quota, it lists all
    /// cached blocks.
    pub async fn enforce(&self) {
        let mounts = self.mounts();
        if mounts.is_empty() {
            return;
        }
        let tiers = Arc::clone(&self.tiers);
        let runtime = Handle::current();
        let scan = move || runtime.block_on(tiers.scan(None, usize::MAX));
        let Ok(Ok(cached)) = tokio::task::spawn_blocking(scan).await else {
            return;
        };
        // The listing is outdated by now, so each difference is checked again.
        for block in &cached {
            let counted =
                self.with_ledger(block.key.content.mount(), |ledger| ledger.bytes(block.key));
            if counted.is_some_and(|bytes| bytes != block.presence.present) {
                self.recount(block.key).await;
            }
            consume_budget().await;
        }
        for mount in mounts {
            let keys = self.with_ledger(mount, |ledger| ledger.keys(|_| true));
            for key in keys.unwrap_or_default() {
                if cached
                    .binary_search_by_key(&key, |block| block.key)
                    .is_err()
                {
                    self.recount(key).await;
                }
                consume_budget().await;
            }
            while self.evict_excess(mount).await {}
        }
    }

    fn protect_ledgers(&self) {
        let pinned = {
            let state = self.state.lock();
            state.pinned.primary_copies(&state.placement)
        };
        for mount in self.mounts() {
            EvictionMap::protect(
                &self.state,
                |state| {
                    state
                        .ledgers
                        .get_mut(&mount)
                        .map(|ledger| &mut ledger.blocks)
                },
                &pinned,
                u64::MAX,
            );
        }
    }

    fn mounts(&self) -> Vec<MountId> {
        self.state.lock().ledgers.keys().copied().collect()
    }

    /// Calls `access` with the ledger of `mount`. Returns `None` if the mount has no quota.
    fn with_ledger<T>(&self, mount: MountId, access: impl FnOnce(&mut Ledger) -> T) -> Option<T> {
        if !self.has_quotas.load(Ordering::Acquire) {
            return None;
        }
        self.state.lock().ledgers.get_mut(&mount).map(access)
    }

    /// Waits until the block is not being evicted, and then calls `access` with its ledger. Returns
    /// `None` if its mount has no quota. Cancel safe.
    async fn after_eviction<T>(
        &self,
        key: BlockKey,
        access: impl Fn(&mut Ledger) -> T,
    ) -> Option<T> {
        loop {
            let attempt = |ledger: &mut Ledger| (!self.is_evicting(key)).then(|| access(ledger));
            if let Some(result) = self.with_ledger(key.content.mount(), attempt)? {
                return Some(result);
            }
            let mut evicting = self.evicting.subscribe();
            let _ = evicting.wait_for(|keys| !keys.contains(&key)).await;
        }
    }

    fn is_evicting(&self, key: BlockKey) -> bool {
        self.evicting.borrow().contains(&key)
    }

    /// Records a use of the block, unless another thread holds the lock. The eviction order
    /// tolerates a lost use, and reads of all mounts would otherwise wait for each other.
    fn record_read(&self, key: BlockKey, range: &Range<u64>) {
        if self.has_quotas.load(Ordering::Acquire)
            && let Some(mut state) = self.state.try_lock()
            && let Some(ledger) = state.ledgers.get_mut(&key.content.mount())
            && let Some(mut entry) = ledger.blocks.entry_mut(key)
        {
            let is_first = std::mem::take(&mut entry.for_reader);
            if !is_sequential_read(&mut entry.last_read_end, range) && !is_first {
                entry.touch();
            }
        }
    }

    /// Sets the block's size in its ledger to what the tiers hold.
    async fn recount(&self, key: BlockKey) {
        let is_counted = |ledger: &mut Ledger| ledger.bytes(key) > 0;
        while let Some(was_counted) = self.after_eviction(key, is_counted).await {
            let presence = self.tiers.contains(key).await.ok().flatten();
            let bytes = presence.map_or(0, |presence| presence.present);
            let is_outdated = self.with_ledger(key.content.mount(), |ledger| {
                let was_evicted = self.is_evicting(key) || (was_counted && !is_counted(ledger));
                if !was_evicted {
                    ledger.set_bytes(key, bytes);
                }
                was_evicted
            });
            if is_outdated != Some(true) {
                return;
            }
        }
    }

    /// Evicts one batch of blocks if `mount` exceeds its quota. Returns whether it evicted any.
    async fn evict_excess(&self, mount: MountId) -> bool {
        let select = |ledger: &mut Ledger| {
            self.begin_eviction(ledger.shrink_to(ledger.quota, EVICTION_BATCH_BLOCKS))
        };
        let Some(eviction) = self.with_ledger(mount, select).flatten() else {
            return false;
        };
        self.evict(eviction).await;
        true
    }

    /// Marks `victims` as being evicted, or returns `None` if there are none. The caller must still
    /// hold the lock under which they left their ledger.
    fn begin_eviction(&self, victims: Victims) -> Option<Eviction> {
        if victims.is_empty() {
            return None;
        }
        self.evicting
            .send_modify(|keys| keys.extend(victims.iter().map(|(key, _)| *key)));
        Some(Eviction {
            victims,
            evicting: self.evicting.clone(),
        })
    }

    async fn evict(&self, mut eviction: Eviction) {
        self.evictions.add(eviction.victims.len() as u64);
        self.evicted_bytes
            .add(eviction.victims.iter().map(|(_, bytes)| bytes).sum());
        let tiers = Arc::clone(&self.tiers);
        // A task completes the removals even if the caller is canceled. A block that cannot be
        // removed returns to its ledger with the next recount.
        let removals = self.removals.spawn(async move {
            while let Some(&(key, _)) = eviction.victims.last() {
                let _ = tiers.remove(BlockSelector::Block(key)).await;
                eviction.victims.pop();
                eviction.evicting.send_if_modified(|keys| keys.remove(&key));
            }
        });
        let _ = removals.await;
    }
}

impl Ledger {
    fn bytes(&self, key: BlockKey) -> u64 {
        self.blocks.get(key).map_or(0, |entry| entry.bytes)
    }

    fn keys(&self, is_selected: impl Fn(&BlockKey) -> bool) -> Vec<BlockKey> {
        self.blocks
            .iter()
            .map(|(key, _)| *key)
            .filter(is_selected)
            .collect()
    }

    fn set_bytes(&mut self, key: BlockKey, bytes: u64) {
        if bytes == 0 {
            self.blocks.remove(key);
        } else if let Some(mut entry) = self.blocks.entry_mut(key) {
            entry.bytes = bytes;
            entry.set_weight(bytes);
        } else {
            self.blocks.insert(
                key,
                Entry {
                    bytes,
                    last_read_end: 0,
                    for_reader: false,
                },
                bytes,
            );
        }
    }

    fn has_spare_space(&mut self, bytes: u64) -> bool {
        let free = self.quota.saturating_sub(self.blocks.weight());
        self.blocks.has_spare_space(bytes, free)
    }

    /// Counts the bytes of `write` in advance, and returns the blocks to evict for them. Returns
    /// `None` if the block cannot fit.
    fn reserve(&mut self, write: &BlockWrite) -> Option<Victims> {
        let key = write.key;
        let block_len = write.block_len.min(key.size.bytes());
        let bytes = block_len.min(self.bytes(key) + write.payload.len() as u64);
        let evictable_quota = self.quota.saturating_sub(self.blocks.protected_weight());
        if bytes > evictable_quota && !self.blocks.protects(key) {
            return None;
        }
        if write.prefetched && !self.has_spare_space(write.payload.len() as u64) {
            return None;
        }
        // After a quota was lowered, a write does not wait until all of the excess is evicted.
        let limit = self.quota.max(self.blocks.weight());
        let is_new = self.blocks.get(key).is_none();
        self.set_bytes(key, bytes);
        let Some(mut entry) = self.blocks.entry_mut(key) else {
            return Some(Victims::new());
        };
        entry.for_reader |= write.for_reader && is_new;
        if write.wanted {
            entry.hint(EvictionHint::Wanted);
        } else if write.local_copy && is_new {
            entry.mark_local_copy();
        } else if write.prefetched && is_new {
            entry.mark_prefetched();
        }
        entry.pin();
        let victims = self.shrink_to(limit, usize::MAX);
        self.blocks.entry_mut(key)?.unpin();
        Some(victims)
    }

    /// Drops up to `max_blocks` blocks from the ledger, until it has at most `limit` bytes.
    fn shrink_to(&mut self, limit: u64, max_blocks: usize) -> Victims {
        let mut victims = Victims::new();
        while self.blocks.weight() > limit
            && victims.len() < max_blocks
            && let Some((key, _, bytes)) = self.blocks.pop_victim()
        {
            victims.push((key, bytes));
        }
        victims
    }
}

#[async_trait]
impl BlockStore for QuotaStore {
    fn try_read_memory(&self, key: BlockKey, range: Range<u64>) -> Option<Parts> {
        let parts = self.tiers.try_read_memory(key, range.clone())?;
        self.record_read(key, &range);
        Some(parts)
    }

    async fn read(&self, key: BlockKey, range: Range<u64>) -> Result<Parts, BlockError> {
        let parts = self.tiers.read(key, range.clone()).await?;
        if !parts.is_empty() {
            self.record_read(key, &range);
        }
        Ok(parts)
    }

    async fn share(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<SharedRange>, BlockError> {
        let shared = self.tiers.share(key, range.clone()).await?;
        if shared.is_some() {
            self.record_read(key, &range);
        }
        Ok(shared)
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        let key = write.key;
        let mount = write.key.content.mount();
        let reserve = |ledger: &mut Ledger| {
            let victims = ledger.reserve(&write)?;
            Some(self.begin_eviction(victims))
        };
        let Some(reserved) = self.after_eviction(key, reserve).await else {
            return self.tiers.write(write).await;
        };
        let Some(eviction) = reserved else {
            return Ok(WriteOutcome::Rejected(WriteRejection::NoSpace));
        };
        if let Some(eviction) = eviction {
            self.evict(eviction).await;
        }
        let outcome = self.tiers.write(write).await;
        // The write may have stored less, or another write may have evicted its reservation.
        self.recount(key).await;
        self.evict_excess(mount).await;
        outcome
    }

    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        self.tiers.contains(key).await
    }

    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError> {
        let removed = self.tiers.remove(selector).await?;
        let mount = match selector {
            BlockSelector::Block(key) => key.content.mount(),
            BlockSelector::Content(content) => content.mount(),
            BlockSelector::Mount(mount) => mount,
        };
        self.with_ledger(mount, |ledger| {
            let keys = match selector {
                BlockSelector::Block(key) => vec![key],
                _ => ledger.keys(|key| selector.matches(key, mount)),
            };
            for key in keys {
                ledger.blocks.remove(key);
            }
        });
        Ok(removed)
    }

    fn has_spare_space(&self, key: BlockKey, bytes: u64) -> bool {
        let in_quota =
            self.with_ledger(key.content.mount(), |ledger| ledger.has_spare_space(bytes));
        in_quota.unwrap_or(true) && self.tiers.has_spare_space(key, bytes)
    }

    fn hint(&self, key: BlockKey, hint: EvictionHint) {
        self.tiers.hint(key, hint);
        self.with_ledger(key.content.mount(), |ledger| {
            if let Some(mut entry) = ledger.blocks.entry_mut(key) {
                entry.hint(hint);
            }
        });
    }

    fn protect(&self, contents: &PinnedContents) {
        self.tiers.protect(contents);
        self.state.lock().pinned = contents.clone();
        self.protect_ledgers();
    }

    fn usage(&self) -> Vec<TierUsage> {
        self.tiers.usage()
    }

    /// Counts the evictions for quotas in the slowest tier.
    fn metrics(&self) -> Vec<TierMetrics> {
        let mut metrics = self.tiers.metrics();
        if let Some(slowest) = metrics.last_mut() {
            slowest.evictions += self.evictions.get();
            slowest.evicted_bytes += self.evicted_bytes.get();
        }
        metrics
    }

    async fn scan(
        &self,
        after: Option<BlockKey>,
        limit: usize,
    ) -> Result<Vec<BlockSummary>, BlockError> {
        self.tiers.scan(after, limit).await
    }

    async fn close(&self) {
        self.removals.close();
        self.removals.wait().await;
        self.tiers.close().await;
    }
}
