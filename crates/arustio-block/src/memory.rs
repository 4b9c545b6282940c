//! The memory tier.
//!
//! Blocks are stored as runs of chunks under an exact memory limit. Bytes are counted, along with
//! their checksums and index entry, from before they are allocated until the last reader drops
//! them. Evicting a block that a slow reader still holds therefore frees nothing yet, and a write
//! is rejected rather than exceeding the limit.
//!
//! Payloads are copied when they are written, because a payload is usually a slice of a larger
//! network buffer that would stay alive without being counted. The exception is a whole block that
//! a client passed as a memfd ([`SealedMemfd`](crate::SealedMemfd)): the tier keeps that file. One
//! lock guards the index. Data is copied and checksums are computed outside it.
//!
//! A partial block is stored on the heap. A complete block gets its own memfd, whose descriptor can
//! be shared with readers. A block that arrives whole goes there directly, while one that arrives
//! in parts is copied once more. Only sealed files are mapped or shared, and a shared block is
//! pinned until it is released.
//!
//! This module does not handle durability. It passes evicted dirty blocks to the caller.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arustio_types::pinned::PinnedContents;
use arustio_types::{BlockKey, BlockSelector, Checksum, EvictionHint};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::chunk;
use crate::config::CheckedMemory;
use crate::error::BlockError;
use crate::eviction_map::max_protected_bytes;
use crate::eviction_map::{EvictionEntry, EvictionMap, is_sequential_read};
use crate::image::{BlockImage, CachedRun, clip};
use crate::metrics::{Counters, TierMetrics};
use crate::store::{
    BlockStore, BlockSummary, BlockWrite, Parts, Presence, Removed, SharedFile, SharedRange, Tier,
    TierUsage, WriteOutcome, WriteRejection,
};

mod budget;
mod memfd;

use budget::{Budget, Reservation};
use memfd::{MemfdBlock, MemfdPool};

/// Fixed memory overhead per cached block, in bytes: its slot in the eviction map, its share of the
/// table of recently evicted keys, and the vector that lists its data. The data itself is counted
/// separately.
const ENTRY_COST: u64 = 320;
/// Memory overhead per run (a group of consecutive chunks of a block) in bytes, excluding its data
/// and checksums: allocations and their headers.
const RUN_COST: u64 = 192;

/// An in-memory block cache with an exact memory limit.
#[derive(derive_more::Debug)]
#[debug("MemoryTier {{ capacity: {}, used: {}, .. }}", budget.capacity(), budget.used())]
pub struct MemoryTier {
    state: Arc<Mutex<State>>,
    budget: Arc<Budget>,
    memfds: MemfdPool,
    counters: Counters,
}

#[derive(Debug, Default)]
struct State {
    blocks: EvictionMap<Entry>,
    /// The ID of the most recently created entry.
    last_entry_id: u64,
    closed: bool,
}

#[derive(Debug)]
struct Entry {
    /// A unique ID, which distinguishes this entry from earlier and later ones with the same key.
    id: u64,
    image: BlockImage,
    /// The memfd that holds the block. Only a complete block can have one.
    memfd: Option<Arc<MemfdBlock>>,
    /// Whether the block is being copied into a memfd. It is pinned during the copy.
    moving_to_memfd: bool,
    /// Number of readers that the memfd is shared with. The block is pinned while this is not 0.
    share_count: u32,
    /// Whether the block has chunks that are not on disk yet.
    dirty: bool,
    /// Offset in the block at which the last read ended, used to detect sequential reads.
    last_read_end: u32,
    /// Whether the block's memfd was ever shared.
    was_shared: bool,
    /// Whether the block was read after its insertion, or was reinserted soon after an eviction.
    reused: bool,
    /// Whether a client has marked the block as expected to be read, with the eviction hint
    /// [`EvictionHint::Wanted`].
    wanted: bool,
}

/// A block with chunks that are not on disk yet.
#[derive(Debug)]
pub(crate) struct DirtyBlock {
    pub(crate) image: BlockImage,
    /// Whether the block was read after its insertion, or was reinserted soon after an eviction.
    pub(crate) reused: bool,
    /// Whether a client has marked the block as expected to be read, with the eviction hint
    /// [`EvictionHint::Wanted`].
    pub(crate) wanted: bool,
}

/// Whether a block must be written to disk before it leaves memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteBack {
    /// No write is needed: the block is already on disk, or there is no disk tier.
    NotNeeded,
    /// The block was prefetched into memory. It is written to disk when it leaves memory, if it has
    /// been read, loaded or pinned by then.
    IfUsed,
    /// The block is written to disk, unless the disk is behind and also slow or full.
    BestEffort,
    /// The block must be written to disk before its memory is reused, even if that delays other
    /// writes to the cache.
    Required,
}

/// A callback that receives each evicted block that is not on disk yet. It runs under the memory
/// tier's lock, so a reader always finds the block either in the tier or with the callback's owner.
/// It must not call any method that takes that lock.
pub(crate) type OnDirtyEviction<'a> = &'a (dyn Fn(DirtyBlock) + Sync);

impl MemoryTier {
    /// Creates an empty memory tier.
    pub fn new(config: &CheckedMemory) -> Self {
        Self {
            state: Arc::default(),
            memfds: MemfdPool::new(config.max_memfds),
            budget: Arc::new(Budget::new(config.capacity)),
            counters: Counters::default(),
        }
    }

    /// Records that the disk tier's index uses `bytes` of memory, and evicts blocks as needed.
    /// Reserves twice `bytes` from this tier's capacity, because the index doubles in size when it
    /// grows.
    pub(crate) fn set_external_usage(&self, bytes: u64, on_dirty_eviction: OnDirtyEviction<'_>) {
        self.budget.external.store(bytes, Ordering::Relaxed);
        while !self.budget.fits_after_draining(0) && self.evict_one(on_dirty_eviction) {}
    }

    /// Sets how many bytes of memory are held by evicted blocks that are still being written to
    /// disk. The tier counts these bytes as soon to be free, so that it does not evict more blocks
    /// than necessary.
    pub(crate) fn set_draining(&self, bytes: u64) {
        self.budget.draining.store(bytes, Ordering::Relaxed);
    }

    /// Returns the cached chunks that overlap `range`, and records the read for the eviction
    /// policy. Returns `None` if the block has no entry.
    pub(crate) fn lookup(&self, key: BlockKey, range: &Range<u64>) -> Option<BlockImage> {
        let mut state = self.state.lock();
        let mut entry = state.blocks.entry_mut(key)?;
        let image = entry.image.overlapping(range);
        if !image.runs.is_empty() {
            record_read(&mut entry, range, &self.counters);
        }
        Some(image)
    }

    /// Extracts the byte range `range` from `found`, the cached chunks that a lookup returned. If a
    /// chunk fails its checksum, drops the block and returns a cache miss.
    pub(crate) fn parts(&self, found: Option<&BlockImage>, range: &Range<u64>) -> Parts {
        let Some(image) = found else {
            return Parts::none();
        };
        image.parts(range).unwrap_or_else(|| {
            if self.take(&mut self.state.lock(), image.key).is_some() {
                self.counters.corruptions.add(1);
                let block = image.key;
                tracing::warn!(%block, "dropped a cached block that is corrupt in memory");
            }
            Parts::none()
        })
    }

    /// Stores chunks of a block in memory. Blocks that it evicts and that are not on disk yet are
    /// passed to `on_dirty_eviction`.
    ///
    /// Returns [`WriteRejection::Busy`] if the chunks will fit once evicted blocks have been
    /// written to disk and release their memory. That is not counted as a rejection, because the
    /// caller is expected to retry.
    pub(crate) fn store_image(
        &self,
        image: &BlockImage,
        write_back: WriteBack,
        on_dirty_eviction: OnDirtyEviction<'_>,
    ) -> WriteOutcome {
        let result = self.try_store_image(image, write_back, on_dirty_eviction);
        let outcome = result.unwrap_or_else(WriteOutcome::Rejected);
        if outcome != WriteOutcome::Rejected(WriteRejection::Busy) {
            self.counters.record_write(outcome);
        }
        outcome
    }

    fn try_store_image(
        &self,
        image: &BlockImage,
        write_back: WriteBack,
        on_dirty_eviction: OnDirtyEviction<'_>,
    ) -> Result<WriteOutcome, WriteRejection> {
        let runs = self.new_runs(image)?;
        if runs.is_empty() {
            return Ok(WriteOutcome::AlreadyPresent);
        }
        let new_chunks = BlockImage {
            runs,
            ..image.clone()
        };
        if let Some(result) = self.store_in_memfd(&new_chunks, write_back, on_dirty_eviction) {
            return result;
        }
        let result = self.store_on_heap(&new_chunks, write_back, on_dirty_eviction)?;
        if result == WriteOutcome::Stored {
            self.move_to_memfd(image.key, on_dirty_eviction);
        }
        Ok(result)
    }

    fn store_on_heap(
        &self,
        new_chunks: &BlockImage,
        write_back: WriteBack,
        on_dirty_eviction: OnDirtyEviction<'_>,
    ) -> Result<WriteOutcome, WriteRejection> {
        let cost = ENTRY_COST + new_chunks.runs.iter().map(run_cost).sum::<u64>();
        let mut reserved = self.reserve_memory(cost, on_dirty_eviction)?;
        let entry_cost = reserved.split(ENTRY_COST);
        let copies = BlockImage {
            runs: new_chunks
                .runs
                .iter()
                .map(|run| copy(run, reserved.split(run_cost(run))))
                .collect(),
            ..new_chunks.clone()
        };
        self.insert(copies, None, entry_cost, write_back)
    }

    /// Stores a complete block directly in a memfd. Returns `None` if `new_chunks` is only part of
    /// the block or no memfd is available. The caller then stores the chunks on the heap.
    fn store_in_memfd(
        &self,
        new_chunks: &BlockImage,
        write_back: WriteBack,
        on_dirty_eviction: OnDirtyEviction<'_>,
    ) -> Option<Result<WriteOutcome, WriteRejection>> {
        if !new_chunks.is_complete() {
            return None;
        }
        let cost = self.memfds.cost(new_chunks)?;
        let mut reserved = match self.reserve_memory(ENTRY_COST + cost, on_dirty_eviction) {
            Ok(reserved) => reserved,
            Err(WriteRejection::Busy) => return Some(Err(WriteRejection::Busy)),
            Err(_) => return None,
        };
        let entry_cost = reserved.split(ENTRY_COST);
        let memfd = self.memfds.allocate(new_chunks, reserved)?;
        let whole = BlockImage {
            runs: vec![memfd.run(new_chunks)],
            ..new_chunks.clone()
        };
        Some(self.insert(whole, Some(memfd), entry_cost, write_back))
    }

    /// Moves a complete block from the heap to a memfd, if one is available.
    fn move_to_memfd(&self, key: BlockKey, on_dirty_eviction: OnDirtyEviction<'_>) {
        let Some((id, image)) = self.begin_move_to_memfd(key) else {
            return;
        };
        let cost = self.memfds.cost(&image);
        let reserved = cost.and_then(|cost| self.reserve_memory(cost, on_dirty_eviction).ok());
        let memfd = reserved.and_then(|reserved| self.memfds.allocate(&image, reserved));
        self.finish_move_to_memfd(&image, id, memfd);
    }

    /// Starts moving a block from the heap to a memfd. Pins the block, so that reserving memory for
    /// the memfd cannot evict it, and returns its entry ID and data. Returns `None` if the block is
    /// missing or incomplete, has a memfd, or is already being moved.
    fn begin_move_to_memfd(&self, key: BlockKey) -> Option<(u64, BlockImage)> {
        let mut state = self.state.lock();
        let mut entry = state.blocks.entry_mut(key)?;
        if entry.moving_to_memfd || entry.memfd.is_some() || !entry.image.is_complete() {
            return None;
        }
        entry.moving_to_memfd = true;
        entry.pin();
        Some((entry.id, entry.image.clone()))
    }

    fn finish_move_to_memfd(&self, image: &BlockImage, id: u64, memfd: Option<Arc<MemfdBlock>>) {
        let mut state = self.state.lock();
        let Some(mut entry) = state.blocks.entry_mut(image.key).filter(|e| e.id == id) else {
            return;
        };
        entry.moving_to_memfd = false;
        entry.unpin();
        if let Some(memfd) = memfd {
            entry.image.runs = vec![memfd.run(image)];
            entry.memfd = Some(memfd);
            let weight = weight(&entry);
            entry.set_weight(weight);
        }
    }

    fn new_runs(&self, image: &BlockImage) -> Result<Vec<CachedRun>, WriteRejection> {
        let state = self.state.lock();
        if state.closed {
            return Err(WriteRejection::Closed);
        }
        match state.blocks.get(image.key) {
            Some(entry) => entry.image.new_runs_in(image),
            None => Ok(image.runs.clone()),
        }
    }

    /// Adds the chunks `incoming` to their block's entry. If `memfd` is set, it holds the whole
    /// block. `cost` is the memory reserved for the chunks. The caller copied them without holding
    /// the lock, so this checks again whether other writers have added the same chunks.
    fn insert(
        &self,
        incoming: BlockImage,
        memfd: Option<Arc<MemfdBlock>>,
        cost: Reservation,
        write_back: WriteBack,
    ) -> Result<WriteOutcome, WriteRejection> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(WriteRejection::Closed);
        }
        if state.blocks.get(incoming.key).is_none() {
            cost.detach();
            state.last_entry_id += 1;
            let mut entry = Entry::new(state.last_entry_id, &incoming);
            entry.reused = state.blocks.was_recently_evicted(incoming.key);
            let mut entry = state.blocks.insert(incoming.key, entry, ENTRY_COST);
            // In front of a disk, all blocks compete alike, so that they have time to get there.
            let is_slowest_tier = write_back == WriteBack::NotNeeded;
            if is_slowest_tier && incoming.local_copy {
                entry.mark_local_copy();
            } else if (is_slowest_tier && incoming.prefetched) || write_back == WriteBack::IfUsed {
                entry.mark_prefetched();
                self.counters.prefetched_bytes.add(incoming.block_len);
            }
        }
        let entry = state.blocks.entry_mut(incoming.key);
        let mut entry = entry.ok_or(WriteRejection::Busy)?;
        let new_runs = entry.image.new_runs_in(&incoming)?;
        if new_runs.is_empty() {
            return Ok(WriteOutcome::AlreadyPresent);
        }
        let stored = new_runs.iter().map(|run| run.bytes.len() as u64).sum();
        self.counters.stored_bytes.add(stored);
        match memfd {
            Some(memfd) => {
                entry.image.runs = incoming.runs;
                entry.memfd = Some(memfd);
            }
            None => entry.image.add(new_runs),
        }
        entry.image.for_reader |= incoming.for_reader;
        entry.dirty |= write_back != WriteBack::NotNeeded;
        if write_back == WriteBack::Required {
            // A later hint would be too late: a new block is the first that another write evicts.
            entry.hint(EvictionHint::Wanted);
            entry.wanted = true;
        }
        let weight = weight(&entry);
        entry.set_weight(weight);
        Ok(WriteOutcome::Stored)
    }

    /// Returns `range` as a region of the block's memfd, and pins the block until the result is
    /// dropped. Returns `None` if the block has no memfd, or the range is empty or out of bounds.
    pub(crate) fn share_file(&self, key: BlockKey, range: &Range<u64>) -> Option<SharedFile> {
        let mut state = self.state.lock();
        let mut entry = state.blocks.entry_mut(key)?;
        let memfd = entry.memfd.clone()?;
        let block_len = entry.image.block_len;
        if range.is_empty() || clip(range, block_len) != *range {
            return None;
        }
        if entry.share_count == 0 {
            entry.pin();
        }
        entry.share_count += 1;
        // The node may not pass the file after all. The reader then sends a read for the same miss.
        if std::mem::replace(&mut entry.was_shared, true) || !entry.image.for_reader {
            entry.image.for_reader = false;
            record_read(&mut entry, range, &self.counters);
        }
        let chunks = chunk::overlapping(range);
        let whole = chunk::byte_range(&chunks, block_len) == *range;
        let checksums = entry
            .image
            .runs
            .first()
            .map(|run| run.slice(&chunks).checksums);
        let combine =
            |checksums: Vec<u32>| Checksum(chunk::combine(&checksums, range.end - range.start));
        self.counters.record_read(true, range.end - range.start);
        Some(SharedFile {
            file: memfd.file(),
            offset: range.start,
            range: range.clone(),
            checksum: checksums.filter(|_| whole).map(combine),
            tier: Tier::Memory,
            generation: entry.id,
            pin: Box::new(ShareGuard {
                state: Arc::clone(&self.state),
                key,
                id: entry.id,
                _memfd: memfd,
            }),
        })
    }

    /// Reserves `bytes` of memory, evicting no more blocks than needed.
    ///
    /// An evicted block that is not on disk yet occupies memory until it has been written. If those
    /// pending writes will free enough memory, this returns [`WriteRejection::Busy`] instead of
    /// evicting more blocks, which could empty the tier.
    fn reserve_memory(
        &self,
        bytes: u64,
        on_dirty_eviction: OnDirtyEviction<'_>,
    ) -> Result<Reservation, WriteRejection> {
        if bytes > self.budget.capacity() {
            return Err(WriteRejection::TooLarge);
        }
        loop {
            if let Some(reserved) = self.budget.reserve(bytes) {
                return Ok(reserved);
            }
            let is_draining = self.budget.draining.load(Ordering::Relaxed) > 0;
            if is_draining && self.budget.fits_after_draining(bytes) {
                return Err(WriteRejection::Busy);
            }
            if !self.evict_one(on_dirty_eviction) {
                return Err(WriteRejection::NoSpace);
            }
        }
    }

    /// Evicts one block. Returns `false` if there is no unpinned block. The block's bytes stay
    /// counted until their last reference is dropped.
    fn evict_one(&self, on_dirty_eviction: OnDirtyEviction<'_>) -> bool {
        let mut state = self.state.lock();
        let Some((_, entry, weight)) = state.blocks.pop_victim() else {
            return false;
        };
        if let Some(block) = entry.to_dirty_block() {
            on_dirty_eviction(block);
        }
        // Unlock before `entry` is dropped: unmapping its memory is slow.
        drop(state);
        self.budget.release(ENTRY_COST);
        self.counters.evictions.add(1);
        self.counters.evicted_bytes.add(weight);
        true
    }

    fn take(&self, state: &mut State, key: BlockKey) -> Option<Entry> {
        let entry = state.blocks.remove(key)?;
        self.budget.release(ENTRY_COST);
        Some(entry)
    }

    /// Returns a snapshot of the block if it has chunks that are not on disk yet.
    pub(crate) fn dirty(&self, key: BlockKey) -> Option<DirtyBlock> {
        self.state.lock().blocks.get(key)?.to_dirty_block()
    }

    /// Returns whether the block is complete in memory but not yet fully on disk.
    pub(crate) fn is_complete_and_dirty(&self, key: BlockKey) -> bool {
        let state = self.state.lock();
        let entry = state.blocks.get(key);
        entry.is_some_and(|entry| entry.dirty && entry.image.is_complete())
    }

    /// Returns the keys of the blocks that have chunks that are not on disk yet.
    pub(crate) fn dirty_keys(&self) -> Vec<BlockKey> {
        let state = self.state.lock();
        let dirty = state.blocks.iter().filter(|(_, entry)| entry.dirty);
        dirty.map(|(key, _)| *key).collect()
    }

    /// Marks the block as clean if `written`, which is now on disk, contains all of its chunks.
    pub(crate) fn mark_clean(&self, written: &BlockImage) {
        if let Some(mut entry) = self.state.lock().blocks.entry_mut(written.key) {
            entry.dirty &= !written.contains(&entry.image);
        }
    }

    pub(crate) fn presence(&self, key: BlockKey) -> Option<Presence> {
        let state = self.state.lock();
        state.blocks.get(key).map(|entry| entry.image.presence())
    }

    /// Returns the memory available for blocks, in bytes.
    pub(crate) fn capacity(&self) -> u64 {
        self.budget.capacity()
    }

    /// Returns the configured capacity in bytes, which includes the disk tier's index.
    pub(crate) fn total_capacity(&self) -> u64 {
        self.budget.total
    }

    pub(crate) fn summaries(&self) -> Vec<BlockSummary> {
        let state = self.state.lock();
        let summary = |(key, entry): (&BlockKey, &Entry)| BlockSummary {
            key: *key,
            mount: entry.image.mount,
            presence: entry.image.presence(),
        };
        state.blocks.iter().map(summary).collect()
    }

    pub(crate) fn count_read(&self, parts: &Parts, range: &Range<u64>) {
        self.counters.record_read(parts.covers(range), parts.len());
    }
}

#[async_trait]
impl BlockStore for MemoryTier {
    fn try_read_memory(&self, key: BlockKey, range: Range<u64>) -> Option<Parts> {
        let parts = self.parts(self.lookup(key, &range).as_ref(), &range);
        if !parts.covers(&range) {
            return None;
        }
        self.count_read(&parts, &range);
        Some(parts)
    }

    async fn read(&self, key: BlockKey, range: Range<u64>) -> Result<Parts, BlockError> {
        let parts = self.parts(self.lookup(key, &range).as_ref(), &range);
        self.count_read(&parts, &range);
        Ok(parts)
    }

    async fn share(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<SharedRange>, BlockError> {
        if let Some(file) = self.share_file(key, &range) {
            return Ok(Some(SharedRange::File(file)));
        }
        Ok(self.try_read_memory(key, range).map(SharedRange::Memory))
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        if write.prefetched && !self.has_spare_space(write.key, write.payload.len() as u64) {
            return Ok(WriteOutcome::Rejected(WriteRejection::NoSpace));
        }
        let write_back = if write.wanted {
            WriteBack::Required
        } else {
            WriteBack::NotNeeded
        };
        match BlockImage::from_write(&write)? {
            Ok(image) => Ok(self.store_image(&image, write_back, &|_| {})),
            Err(reason) => {
                self.counters.rejected.add(1);
                Ok(WriteOutcome::Rejected(reason))
            }
        }
    }

    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        Ok(self.presence(key))
    }

    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError> {
        // Dropped after the lock is released, because freeing memory is slow.
        let mut removed = Vec::new();
        let mut state = self.state.lock();
        let keys: Vec<BlockKey> = if let BlockSelector::Block(key) = selector {
            vec![key]
        } else {
            let blocks = state.blocks.iter();
            let found = blocks.filter(|(key, e)| selector.matches(key, e.image.mount));
            found.map(|(key, _)| *key).collect()
        };
        removed.extend(
            keys.into_iter()
                .filter_map(|key| self.take(&mut state, key)),
        );
        Ok(Removed {
            blocks: removed.len() as u64,
            bytes: removed.iter().map(weight).sum(),
        })
    }

    fn has_spare_space(&self, _: BlockKey, bytes: u64) -> bool {
        let free = self.capacity().saturating_sub(self.budget.used());
        // A block that arrives in parts briefly exists twice.
        let weight = bytes
            .saturating_mul(2)
            .saturating_add(ENTRY_COST + RUN_COST);
        self.state.lock().blocks.has_spare_space(weight, free)
    }

    /// Applies an eviction hint. A block hinted as unwanted (its file was deleted or replaced) is
    /// also marked clean, because it is not worth writing to disk.
    fn hint(&self, key: BlockKey, hint: EvictionHint) {
        let mut state = self.state.lock();
        let Some(mut entry) = state.blocks.entry_mut(key) else {
            return;
        };
        entry.hint(hint);
        entry.wanted = hint == EvictionHint::Wanted;
        entry.dirty &= entry.wanted;
    }

    fn protect(&self, contents: &PinnedContents) {
        let max_bytes = max_protected_bytes(self.budget.total);
        EvictionMap::protect(
            &*self.state,
            |state| Some(&mut state.blocks),
            contents,
            max_bytes,
        );
    }

    fn usage(&self) -> Vec<TierUsage> {
        let mut state = self.state.lock();
        vec![TierUsage {
            tier: Tier::Memory,
            capacity: self.budget.total,
            used: self.budget.used() + self.budget.external.load(Ordering::Relaxed),
            idle: state.blocks.unused_weight(),
            blocks: state.blocks.len() as u64,
            pinned: state.blocks.pinned_weight(),
            protected: state.blocks.protected_weight(),
            writable: !state.closed && self.budget.total > 0,
            scanning: false,
            off: 0,
        }]
    }

    fn metrics(&self) -> Vec<TierMetrics> {
        vec![self.counters.snapshot(Tier::Memory)]
    }

    async fn scan(
        &self,
        after: Option<BlockKey>,
        limit: usize,
    ) -> Result<Vec<BlockSummary>, BlockError> {
        Ok(crate::scan::page(self.summaries(), after, limit))
    }

    async fn close(&self) {
        // Dropped after the lock is released, because freeing memory is slow.
        let mut removed = Vec::new();
        let mut state = self.state.lock();
        state.closed = true;
        let keys: Vec<BlockKey> = state.blocks.iter().map(|(key, _)| *key).collect();
        removed.extend(
            keys.into_iter()
                .filter_map(|key| self.take(&mut state, key)),
        );
    }
}

impl Entry {
    /// Creates an entry without chunks for the block that `image` belongs to.
    fn new(id: u64, image: &BlockImage) -> Self {
        Self {
            id,
            image: image.without_chunks(),
            memfd: None,
            moving_to_memfd: false,
            share_count: 0,
            dirty: false,
            last_read_end: 0,
            was_shared: false,
            reused: false,
            wanted: false,
        }
    }

    fn to_dirty_block(&self) -> Option<DirtyBlock> {
        self.dirty.then(|| DirtyBlock {
            image: self.image.clone(),
            reused: self.reused,
            wanted: self.wanted,
        })
    }
}

/// A guard that pins a block while its memfd is shared with a reader.
struct ShareGuard {
    state: Arc<Mutex<State>>,
    key: BlockKey,
    id: u64,
    /// Keeps the memfd counted against the budget, even if its entry is removed.
    _memfd: Arc<MemfdBlock>,
}

impl Drop for ShareGuard {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let Some(mut entry) = state.blocks.entry_mut(self.key).filter(|e| e.id == self.id) else {
            return;
        };
        entry.share_count -= 1;
        if entry.share_count == 0 {
            entry.unpin();
        }
    }
}

fn record_read(entry: &mut EvictionEntry<'_, Entry>, range: &Range<u64>, counters: &Counters) {
    entry.image.prefetched = false;
    let is_sequential = is_sequential_read(&mut entry.last_read_end, range);
    if std::mem::take(&mut entry.image.for_reader) {
        return;
    }
    if !is_sequential && entry.touch() {
        counters.prefetched_read_bytes.add(entry.image.block_len);
    }
    entry.reused = true;
}

fn run_cost(run: &CachedRun) -> u64 {
    run.bytes.len() as u64 + 4 * run.checksums.len() as u64 + RUN_COST
}

fn weight(entry: &Entry) -> u64 {
    let runs = || entry.image.runs.iter().map(run_cost).sum();
    let memfd = entry.memfd.as_ref().map(|memfd| memfd.cost());
    ENTRY_COST + memfd.unwrap_or_else(runs)
}

/// Copies `run` to the heap. The copy holds `reserved` until the last clone of its bytes is
/// dropped.
fn copy(run: &CachedRun, reserved: Reservation) -> CachedRun {
    let owner = BudgetedBytes {
        bytes: Box::from(&run.bytes[..]),
        _reserved: reserved,
    };
    CachedRun {
        first_chunk: run.first_chunk,
        bytes: Bytes::from_owner(owner),
        checksums: run.checksums.clone(),
        file: None,
    }
}

#[derive(derive_more::AsRef)]
struct BudgetedBytes {
    #[as_ref([u8])]
    bytes: Box<[u8]>,
    _reserved: Reservation,
}

#[cfg(test)]
mod tests;
