//! Combines the memory and disk tiers into a write-back cache.
//!
//! - A write goes to memory. A complete block is written to disk in the background once the cache
//!   is idle (`write_back_queue`). A partial block is written when it is evicted from memory, and
//!   is merged with its chunks on disk.
//! - A prefetched block goes only to the larger tier, so that it displaces nothing from the other.
//!   If that is the memory, it is written to disk only after it has been read, loaded or pinned.
//! - A write from memory to disk is a *spill*. The bytes of in-flight spills are limited. A write
//!   goes directly to disk if it does not fit in memory at all.
//! - A block that is evicted beyond that limit *drains*: it occupies memory until it is on disk,
//!   and any write that needs that memory waits. It is dropped instead if the disk is slow
//!   (`disk_lag`), or is full of blocks that are in use.
//! - An evicted block with the hint [`EvictionHint::Wanted`] drains even then. If the disk stalls,
//!   such blocks are dropped like others until it completes a write.
//! - Half of the spill limit is reserved for *reused* blocks: those that were read after their
//!   insertion, or were reinserted soon after an eviction. When the disk cannot keep up, the blocks
//!   that are used only once are the ones that are skipped. Small blocks may use that half too,
//!   because each saves a store request with few bytes.
//! - A read is served from memory and in-flight spills first. The rest is read from disk, and is
//!   cached in memory if it is small.
//! - A removal also cancels in-flight spills. A concurrent write may leave its block cached, but
//!   its bytes are still correct.
//!
//! Lock order: the memory tier's lock, then the table of spills or the disk index. No other lock is
//! held together with the write-back queue's.

mod disk_lag;
#[cfg(test)]
mod tests;
mod write_back_queue;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::pinned::PinnedContents;
use arustio_types::{BlockKey, BlockSelector, EvictionHint};
use async_trait::async_trait;
use disk_lag::{DiskLag, SLOW_LAG};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::TaskTracker;
use write_back_queue::{NextWrite, WriteBackQueue};

use crate::disk::Disks;
use crate::error::BlockError;
use crate::image::BlockImage;
use crate::memory::{DirtyBlock, MemoryTier, WriteBack};
use crate::metrics::TierMetrics;
use crate::store::{
    BlockStore, BlockSummary, BlockWrite, Parts, Presence, Removed, SharedRange, TierUsage,
    WriteOutcome, WriteRejection,
};

/// How long a cache write waits for memory to be freed by a write to disk. If no disk write
/// completes in this time, the disk counts as stalled.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a cache write keeps trying to get memory before it writes directly to disk, so that
/// other writes cannot starve it.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(1);
/// A block is small if this many of its length fit in its block size: up to 256 KiB by default.
const SMALL_BLOCKS_PER_BLOCK: u64 = 16;
/// The largest disk read that is cached in memory, which saves opening its file again. For a larger
/// one, the copy costs more than another read from the page cache.
const MAX_PROMOTED_BYTES: u64 = 256 << 10;

/// A [`BlockStore`] that uses a memory tier as a write-back cache in front of a disk tier.
#[derive(Debug)]
pub struct TieredStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    memory: MemoryTier,
    disk: Disks,
    spills: Mutex<Spills>,
    /// Complete blocks that are waiting to be written to disk.
    write_back_queue: Mutex<WriteBackQueue>,
    /// Wakes the write-back task when the queue is flushed or cleared.
    queue_wakeup: Notify,
    /// Notified when a spill (write of a block from memory to disk) finishes, whether or not it
    /// succeeded.
    spill_completed: Notify,
    max_spill_bytes: u64,
    tasks: TaskTracker,
    closed: AtomicBool,
}

/// The in-flight writes from memory to disk.
#[derive(Debug, Default)]
struct Spills {
    in_flight: HashMap<BlockKey, Spill>,
    bytes: u64,
    /// The bytes of memory that evicted blocks will release once they are on disk: the sum of
    /// [`Spill::draining`].
    draining: u64,
    /// The sum of [`Spill::draining_unless_slow`].
    draining_unless_slow: u64,
    /// Whether a cache write timed out waiting for the disk, and no write from memory to disk has
    /// completed since.
    stalled: bool,
    lag: DiskLag,
}

impl Spills {
    /// Records that a spill of `bytes` has completed and was removed from `in_flight`.
    fn record_completion(&mut self, bytes: u64, now: Instant) {
        self.bytes -= bytes;
        self.stalled = false;
        self.lag.record_write(bytes, now);
        if !self.in_flight.is_empty() {
            self.lag.record_busy(now);
        }
    }

    /// Reports to the memory tier how many bytes evicted blocks will release once they are on disk.
    /// Reports 0 while the disk is stalled.
    fn report_draining(&self, memory: &MemoryTier) {
        memory.set_draining(if self.stalled {
            0
        } else if self.lag.is_slow(Instant::now()) {
            self.draining
        } else {
            self.draining + self.draining_unless_slow
        });
    }

    /// Returns whether the bytes in flight to disk stay within `max_bytes` if `bytes` are added. If
    /// nothing is in flight, a block of any size fits.
    fn fits(&self, bytes: u64, max_bytes: u64) -> bool {
        self.bytes == 0 || self.bytes.saturating_add(bytes) <= max_bytes
    }
}

#[derive(Debug)]
struct Spill {
    /// The chunks to write to disk. If more chunks of the block are evicted during the write, they
    /// are added here.
    image: BlockImage,
    wanted: bool,
    /// Bytes of memory that will be released when this disk write completes. Counts only evicted
    /// chunks of a block with the `Wanted` hint, which must reach the disk instead of being
    /// dropped.
    draining: u64,
    /// The bytes of other draining chunks, for which writes stop waiting once the disk is slow.
    draining_unless_slow: u64,
    cancelled: bool,
    /// A sender that is dropped when this disk write finishes, which notifies the tasks that wait
    /// for it.
    done: watch::Sender<()>,
}

/// The reason why a block is written to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpillCause {
    /// The background write-back task took the block from its queue. The block also stays in
    /// memory.
    WriteBack,
    /// The block was evicted from the memory tier.
    Eviction,
}

impl TieredStore {
    /// Creates a store with `memory` in front of `disk`. Must be called inside a Tokio runtime.
    pub fn new(memory: MemoryTier, disk: Disks) -> Self {
        let inner = Arc::new(Inner {
            max_spill_bytes: disk.write_behind(),
            memory,
            disk,
            spills: Mutex::default(),
            write_back_queue: Mutex::default(),
            queue_wakeup: Notify::new(),
            spill_completed: Notify::new(),
            tasks: TaskTracker::new(),
            closed: AtomicBool::new(false),
        });
        let task_inner = Arc::clone(&inner);
        inner.tasks.spawn(async move {
            task_inner.disk.recovered().await;
            task_inner.update_index_usage();
        });
        Self { inner }
    }

    /// Starts all queued write-backs immediately, and waits until none are queued or in flight. The
    /// store still accepts writes afterward.
    pub async fn wait_for_write_back(&self) {
        self.inner.write_back_queue.lock().start_flush();
        self.inner.queue_wakeup.notify_one();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.tasks.reopen();
    }
}

impl Inner {
    /// Charges the disk tier's in-memory index to the memory tier's budget.
    fn update_index_usage(self: &Arc<Self>) {
        let bytes = self.disk.index_memory();
        self.memory
            .set_external_usage(bytes, &|victim| self.spill(victim, SpillCause::Eviction));
    }

    /// Writes a block from memory to disk in the background, unless that would exceed the limit on
    /// bytes in flight to disk.
    fn spill(self: &Arc<Self>, block: DirtyBlock, cause: SpillCause) {
        let Some(block) = self.for_disk(block) else {
            return;
        };
        if !self.admit_spill(&block, cause) {
            return;
        }
        let inner = Arc::clone(self);
        self.tasks.spawn(async move {
            let mut next = Some(block.image);
            while let Some(image) = next {
                let outcome = if inner.is_cancelled(image.key) {
                    WriteOutcome::Rejected(WriteRejection::Busy)
                } else {
                    inner.disk.put(image.clone()).await
                };
                if !matches!(outcome, WriteOutcome::Rejected(_)) {
                    inner.memory.mark_clean(&image);
                }
                next = inner.complete_spill(image).await;
            }
        });
    }

    /// Returns `block` as it is to be written to disk, or `None` if it was prefetched into memory and
    /// has not been used.
    fn for_disk(&self, mut block: DirtyBlock) -> Option<DirtyBlock> {
        block.wanted |= self.disk.protects(block.image.key);
        block.image.prefetched &= !block.wanted;
        (!(block.image.prefetched && self.prefetches_to_memory())).then_some(block)
    }

    /// Queues a complete block for write-back, and starts the write-back task if it is not running.
    fn queue_write_back(self: &Arc<Self>, image: &BlockImage) {
        let now = Instant::now();
        let memory_capacity = self.memory.capacity();
        let key = image.key;
        let bytes = image.block_len;
        let needs_task = self
            .write_back_queue
            .lock()
            .push(key, bytes, now, memory_capacity);
        if needs_task {
            let inner = Arc::clone(self);
            self.tasks
                .spawn(async move { inner.run_write_back().await });
        }
    }

    /// Writes queued blocks to disk as they become due, within the limit on bytes in flight.
    /// Returns when the queue is empty.
    async fn run_write_back(self: &Arc<Self>) {
        loop {
            let max_bytes = self.max_queued_bytes();
            let due = self
                .write_back_queue
                .lock()
                .next_write(Instant::now(), max_bytes);
            match due {
                NextWrite::Empty => return,
                NextWrite::At(at) => tokio::select! {
                    () = sleep_until(at) => {}
                    () = self.queue_wakeup.notified() => {}
                },
                NextWrite::Now(key) => {
                    self.wait_for_spill_capacity(key).await;
                    if let Some(block) = self.memory.dirty(key) {
                        self.spill(block, SpillCause::WriteBack);
                    }
                }
            }
        }
    }

    /// Returns the size in bytes that the write-back queue may reach before its blocks must be
    /// written to disk immediately. This is the memory tier's capacity minus a margin, so that
    /// blocks reach the disk before they are evicted. The margin is 1/8 of the capacity or twice
    /// the limit on bytes in flight to disk, whichever is larger.
    fn max_queued_bytes(&self) -> u64 {
        let memory = self.memory.capacity();
        let headroom = self.max_spill_bytes.saturating_mul(2).max(memory / 8);
        memory.saturating_sub(headroom)
    }

    /// Waits until writing this block would keep the bytes in flight to disk within half of their
    /// limit. The other half is reserved for blocks that have been read again since they were
    /// cached.
    async fn wait_for_spill_capacity(&self, key: BlockKey) {
        loop {
            let spill_completed = self.spill_completed.notified();
            let presence = self.memory.presence(key);
            let bytes = presence.map_or(0, |presence| presence.present);
            if self.spills.lock().fits(bytes, self.max_spill_bytes / 2) {
                return;
            }
            spill_completed.await;
        }
    }

    /// Registers a spill (a write of the block from memory to disk), if the limit on bytes in
    /// flight allows it. Returns `true` if the block was accepted and no spill of it was in flight,
    /// in which case the caller must start one.
    fn admit_spill(&self, block: &DirtyBlock, cause: SpillCause) -> bool {
        let image = &block.image;
        let reused = block.reused || block.wanted || self.disk.was_recently_evicted(image.key);
        // Write-back keeps the unreserved half full, and one large block can evict hundreds of small
        // ones before it is their turn.
        let is_small = image.block_len <= image.key.size.bytes() / SMALL_BLOCKS_PER_BLOCK;
        let max_bytes = if reused || is_small {
            self.max_spill_bytes
        } else {
            self.max_spill_bytes / 2
        };
        let has_space = !self.disk.is_overcommitted();
        let now = Instant::now();
        let mut spills = self.spills.lock();
        let new_runs = match spills.in_flight.get(&image.key) {
            Some(spill) if spill.cancelled => return false,
            Some(spill) => spill.image.new_runs_in(image).unwrap_or_default(),
            None => image.runs.clone(),
        };
        let bytes: u64 = new_runs.iter().map(|run| run.bytes.len() as u64).sum();
        // Draining blocks may exceed the limit: the memory tier stops evicting once they cover its
        // need, and they still count against its capacity.
        let exceeds_limit = bytes > 0 && !spills.fits(bytes, max_bytes);
        let is_worth_waiting = exceeds_limit && has_space && !spills.lag.is_slow(now);
        let drains =
            (block.wanted || is_worth_waiting) && cause == SpillCause::Eviction && !spills.stalled;
        if exceeds_limit && !drains {
            let full = !spills.fits(bytes, self.max_spill_bytes);
            let counters = self.disk.counters();
            if full {
                counters.spills_dropped.add(1)
            } else {
                counters.not_admitted.add(1)
            }
            return false;
        }
        let is_new = !spills.in_flight.contains_key(&image.key);
        let spill = spills.in_flight.entry(image.key).or_insert_with(|| Spill {
            image: image.without_chunks(),
            wanted: false,
            draining: 0,
            draining_unless_slow: 0,
            cancelled: false,
            done: watch::Sender::new(()),
        });
        let draining = if drains { image.present_bytes() } else { 0 };
        spill.image.add(new_runs);
        spill.wanted |= block.wanted;
        if block.wanted {
            spill.draining += draining;
            spills.draining += draining;
        } else {
            spill.draining_unless_slow += draining;
            spills.draining_unless_slow += draining;
        }
        spills.bytes += bytes;
        spills.lag.record_busy(now);
        spills.report_draining(&self.memory);
        is_new
    }

    /// Merges `image`, the chunks of a block that were found in the cache, with the block's chunks
    /// in `range` that are currently being written to disk. Returns `None` if neither source has
    /// the block.
    fn with_spilled(
        &self,
        key: BlockKey,
        image: Option<BlockImage>,
        range: &Range<u64>,
    ) -> Option<BlockImage> {
        let spills = self.spills.lock();
        let spill = spills.in_flight.get(&key).filter(|spill| !spill.cancelled);
        let spilled = spill.map(|spill| spill.image.overlapping(range));
        drop(spills);
        image
            .into_iter()
            .chain(spilled)
            .reduce(|mut image, spilled| {
                image.merge(&spilled);
                image
            })
    }

    fn is_cancelled(&self, key: BlockKey) -> bool {
        let spills = self.spills.lock();
        spills.in_flight.get(&key).is_some_and(|s| s.cancelled)
    }

    /// Finishes a write of the chunks `written` from memory to disk. If more chunks of the block
    /// were added during the write, returns the chunks to write next, and otherwise `None`. If the
    /// block was removed from the cache during the write, deletes it from the disk.
    async fn complete_spill(self: &Arc<Self>, written: BlockImage) -> Option<BlockImage> {
        let key = written.key;
        let chunks = written.present_chunks();
        drop(written);
        let spill = {
            let mut spills = self.spills.lock();
            let spill = spills.in_flight.get(&key)?;
            if !spill.cancelled && spill.image.present_chunks() > chunks {
                return Some(spill.image.clone());
            }
            let spill = spills.in_flight.remove(&key)?;
            spills.record_completion(spill.image.present_bytes(), Instant::now());
            spills.draining -= spill.draining;
            spills.draining_unless_slow -= spill.draining_unless_slow;
            spills.report_draining(&self.memory);
            spill
        };
        if spill.cancelled {
            self.disk.remove_blocks(BlockSelector::Block(key)).await;
        } else if spill.wanted {
            self.disk.hint(key, EvictionHint::Wanted);
        }
        drop(spill);
        self.update_index_usage();
        self.spill_completed.notify_waiters();
        None
    }

    /// Cancels the in-flight disk writes of the selected blocks. Returns one receiver per write,
    /// which is closed when that write finishes.
    fn cancel(&self, selector: BlockSelector) -> Vec<watch::Receiver<()>> {
        let mut spills = self.spills.lock();
        let mut completions = Vec::new();
        for (key, spill) in &mut spills.in_flight {
            if selector.matches(key, spill.image.mount) {
                spill.cancelled = true;
                completions.push(spill.done.subscribe());
            }
        }
        completions
    }

    fn store_in_memory(
        self: &Arc<Self>,
        image: &BlockImage,
        write_back: WriteBack,
    ) -> WriteOutcome {
        self.update_index_usage();
        let on_dirty_eviction = |victim| self.spill(victim, SpillCause::Eviction);
        let outcome = self
            .memory
            .store_image(image, write_back, &on_dirty_eviction);
        if outcome == WriteOutcome::Stored
            && write_back != WriteBack::IfUsed
            && self.memory.is_complete_and_dirty(image.key)
        {
            self.queue_write_back(image);
        }
        outcome
    }

    /// Returns whether prefetched blocks go to memory, which the defaults make the larger tier on a
    /// host with less than 10 GiB of free disk space.
    fn prefetches_to_memory(&self) -> bool {
        self.memory.total_capacity() > self.disk.capacity()
    }

    async fn write(self: &Arc<Self>, image: BlockImage, write_back: WriteBack) -> WriteOutcome {
        if image.prefetched && self.prefetches_to_memory() {
            if !self
                .memory
                .has_spare_space(image.key, image.present_bytes())
            {
                return WriteOutcome::Rejected(WriteRejection::NoSpace);
            }
            return self.store_in_memory(&image, WriteBack::IfUsed);
        }
        let on_disk = self.disk.cached_presence(image.key);
        // Parts are assembled in memory, because each would rewrite the block's file.
        let bypasses_memory = image.prefetched && image.is_complete();
        if bypasses_memory || on_disk.is_some_and(|presence| presence.is_complete()) {
            return self.write_to_disk(image, write_back).await;
        }
        let mut deadline = Instant::now() + MAX_MEMORY_WAIT;
        if write_back == WriteBack::BestEffort {
            // A direct write cannot stop waiting, so first allow time to detect a slow disk.
            deadline += SLOW_LAG;
        }
        loop {
            let spill_completed = self.spill_completed.notified();
            match self.store_in_memory(&image, write_back) {
                WriteOutcome::Rejected(WriteRejection::Busy) => {}
                WriteOutcome::Rejected(WriteRejection::TooLarge | WriteRejection::NoSpace) => break,
                outcome => return outcome,
            }
            if timeout(DISK_STALL_TIMEOUT, spill_completed).await.is_err() {
                let mut spills = self.spills.lock();
                spills.stalled = true;
                spills.report_draining(&self.memory);
            } else if Instant::now() >= deadline {
                break;
            }
        }
        self.write_to_disk(image, write_back).await
    }

    /// Writes a block directly to disk, bypassing memory.
    async fn write_to_disk(&self, image: BlockImage, write_back: WriteBack) -> WriteOutcome {
        let key = image.key;
        let outcome = self.disk.put(image).await;
        if write_back == WriteBack::Required {
            self.disk.hint(key, EvictionHint::Wanted);
        }
        outcome
    }

    /// Returns how much of a block the node has, or `None` if it has nothing. A block that was
    /// evicted while its data was still arriving may be split between memory, an in-flight disk
    /// write and the disk.
    async fn presence(&self, key: BlockKey) -> Option<Presence> {
        let in_memory = self.memory.presence(key);
        if in_memory.is_some_and(|presence| presence.is_complete()) {
            return in_memory;
        }
        let dirty = self.memory.dirty(key).map(|block| block.image);
        let mut unflushed = self.with_spilled(key, dirty, &(0..key.size.bytes()));
        if let Some(image) = unflushed.as_ref().filter(|image| image.is_complete()) {
            return Some(image.presence());
        }
        let on_disk = self.disk.presence(key).await;
        // The disk index has no chunk map, so read the file, but only if it may complete the block.
        if let (Some(image), Some(on_disk)) = (&mut unflushed, on_disk)
            && !on_disk.is_complete()
            && image.present_bytes() + on_disk.present >= on_disk.block_len
            && let Some(stored) = self.disk.load(key, 0..on_disk.block_len).await
        {
            image.merge(&stored);
        }
        let candidates = [in_memory, unflushed.map(|image| image.presence()), on_disk];
        candidates.into_iter().flatten().max_by_key(|p| p.present)
    }

    async fn read(self: &Arc<Self>, key: BlockKey, range: &Range<u64>) -> Parts {
        let in_memory = self.memory.lookup(key, range);
        let in_memory = self.with_spilled(key, in_memory, range);
        let parts = self.memory.parts(in_memory.as_ref(), range);
        self.memory.count_read(&parts, range);
        let gaps = parts.missing(range);
        let (Some(first), Some(last)) = (gaps.first(), gaps.last()) else {
            return parts;
        };
        let missing_span = first.start..last.end;
        let Some(from_disk) = self.disk.load(key, missing_span.clone()).await else {
            self.disk.counters().record_read(false, 0);
            return parts;
        };
        if from_disk.present_bytes() <= MAX_PROMOTED_BYTES {
            self.store_in_memory(&from_disk, WriteBack::NotNeeded);
        }
        let disk_parts = from_disk.parts(&missing_span).unwrap_or_default();
        let counters = self.disk.counters();
        counters.record_read(disk_parts.covers(&missing_span), disk_parts.len());
        let Some(mut merged) = in_memory.filter(|_| !parts.is_empty()) else {
            return from_disk.parts(range).unwrap_or_default();
        };
        merged.merge(&from_disk);
        self.memory.parts(Some(&merged), range)
    }

    /// Writes all dirty blocks to disk. Stops early if the disk tier is closed or suspends writes.
    async fn flush(&self) {
        for key in self.memory.dirty_keys() {
            let Some(block) = self.memory.dirty(key).and_then(|it| self.for_disk(it)) else {
                continue;
            };
            let outcome = self.disk.put(block.image).await;
            if matches!(
                outcome,
                WriteOutcome::Rejected(WriteRejection::WritesOff | WriteRejection::Closed)
            ) {
                return;
            }
        }
    }
}

#[async_trait]
impl BlockStore for TieredStore {
    fn try_read_memory(&self, key: BlockKey, range: Range<u64>) -> Option<Parts> {
        self.inner.memory.try_read_memory(key, range)
    }

    async fn read(&self, key: BlockKey, range: Range<u64>) -> Result<Parts, BlockError> {
        Ok(self.inner.read(key, &range).await)
    }

    async fn share(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<SharedRange>, BlockError> {
        // Prefer a file to a buffer, because its descriptor can be passed to a client.
        if let Some(file) = self.inner.memory.share_file(key, &range) {
            return Ok(Some(SharedRange::File(file)));
        }
        match self.inner.disk.share_range(key, &range).await {
            Some(SharedRange::File(file)) => Ok(Some(SharedRange::File(file))),
            other => {
                let parts = self.inner.memory.try_read_memory(key, range);
                Ok(parts.map(SharedRange::Memory).or(other))
            }
        }
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        let image = match BlockImage::from_write(&write)? {
            Ok(image) => image,
            Err(reason) => return Ok(WriteOutcome::Rejected(reason)),
        };
        if self.inner.closed.load(Ordering::Acquire) {
            return Ok(WriteOutcome::Rejected(WriteRejection::Closed));
        }
        let write_back = if write.wanted {
            WriteBack::Required
        } else {
            WriteBack::BestEffort
        };
        Ok(self.inner.write(image, write_back).await)
    }

    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        Ok(self.inner.presence(key).await)
    }

    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError> {
        let mut removed = self.inner.memory.remove(selector).await?;
        let completions = self.inner.cancel(selector);
        removed += self.inner.disk.remove_blocks(selector).await;
        for mut done in completions {
            // A block that was being spilled may be on disk until its spill has finished.
            let _ = done.changed().await;
        }
        Ok(removed)
    }

    fn has_spare_space(&self, key: BlockKey, bytes: u64) -> bool {
        if self.inner.prefetches_to_memory() {
            self.inner.memory.has_spare_space(key, bytes)
        } else {
            self.inner.disk.has_spare_space(bytes)
        }
    }

    /// Applies an eviction hint to both tiers. For a block hinted as unwanted (its file was deleted
    /// or replaced), also cancels its in-flight write to disk.
    fn hint(&self, key: BlockKey, hint: EvictionHint) {
        if hint == EvictionHint::Unwanted && self.inner.disk.protects(key) {
            return;
        }
        self.inner.memory.hint(key, hint);
        if let Some(spill) = self.inner.spills.lock().in_flight.get_mut(&key) {
            spill.wanted = hint == EvictionHint::Wanted;
        }
        self.inner.disk.hint(key, hint);
        if hint == EvictionHint::Unwanted {
            self.inner.cancel(BlockSelector::Block(key));
        }
    }

    /// Protects blocks on disk. In memory, they are evicted like others, but never dropped before
    /// they are on disk.
    fn protect(&self, contents: &PinnedContents) {
        self.inner.disk.protect(contents);
    }

    fn usage(&self) -> Vec<TierUsage> {
        let mut usage = self.inner.memory.usage();
        usage.push(self.inner.disk.tier_usage());
        usage
    }

    fn metrics(&self) -> Vec<TierMetrics> {
        let mut metrics = self.inner.memory.metrics();
        metrics.push(self.inner.disk.tier_metrics());
        metrics
    }

    async fn scan(
        &self,
        after: Option<BlockKey>,
        limit: usize,
    ) -> Result<Vec<BlockSummary>, BlockError> {
        let mut all = self.inner.memory.summaries();
        all.extend(self.inner.disk.summaries());
        Ok(crate::scan::page(all, after, limit))
    }

    /// Rejects further writes, waits for in-flight disk writes, flushes dirty blocks, and closes
    /// both tiers.
    async fn close(&self) {
        if self.inner.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        self.inner.write_back_queue.lock().clear();
        self.inner.queue_wakeup.notify_one();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.flush().await;
        self.inner.memory.close().await;
        self.inner.disk.close().await;
    }
}
