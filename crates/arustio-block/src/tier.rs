//! Memory over disk: what is written goes to memory at once and to disk soon, what is
//! read from disk comes back to memory.
//!
//! - A write lands in memory. When its block is complete it is written to disk in the
//!   background, in a quiet moment (`later`); a partial block goes there when memory needs
//!   its space, merged with what is on disk already.
//! - What is on its way to disk is bounded in bytes. Beyond it blocks stay in memory,
//!   or are forgotten if memory needs their space. A write goes directly to disk when
//!   memory has no room for it at all.
//! - An evicted block with the hint [`EvictionHint::Wanted`] is not dropped. It *drains*: it occupies
//!   memory until it is on disk, and any write that needs that memory waits. If the disk stalls,
//!   such blocks are dropped like others until it completes a write.
//! - The second half of that room is for *proven* blocks: read since they came, or back
//!   soon after a tier had given them up. So when the disk cannot keep up, what is read
//!   once is what does not get there.
//! - A read takes what memory has, or is on its way, and the rest from disk, which is kept in memory.
//! - Removing also stops what is on its way. A write that runs at the same moment may
//!   leave its block behind; its bytes are right all the same.
//!
//! Lock order: the memory tier's lock, then the table of spills or the disk index. No other lock is
//! held together with the write-back queue's.

mod later;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::{BlockKey, BlockSelector, EvictionHint};
use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::TaskTracker;

use crate::disk::Disks;
use crate::error::BlockError;
use crate::image::Image;
use crate::memory::{MemoryTier, Unsaved, WriteBack};
use crate::metrics::TierMetrics;
use crate::store::{
    BlockStore, BlockSummary, BlockWrite, Borrowed, Parts, Presence, Rejection, Removed, TierUsage,
    WriteOutcome,
};

use later::{Due, WriteBackQueue};

/// The disk counts as stalled when a write has waited this long and no spill has completed.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a write competes for freed memory before it goes directly to disk. Together with
/// [`DISK_STALL_TIMEOUT`] this does not exceed the default duration of a fill lease.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(1);

/// A memory tier over a disk tier.
#[derive(Debug)]
pub struct TieredStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    memory: MemoryTier,
    disk: Disks,
    spills: Mutex<Spills>,
    /// Complete blocks that nothing is done about yet.
    later: Mutex<WriteBackQueue>,
    /// Something was said to whoever sees to them.
    hurried: Notify,
    /// Something has reached the disk, or will not.
    arrived: Notify,
    limit: u64,
    tasks: TaskTracker,
    closed: AtomicBool,
}

/// What is on its way to disk.
#[derive(Debug, Default)]
struct Spills {
    under_way: HashMap<BlockKey, Spill>,
    bytes: u64,
    /// The sum of [`Spill::draining`].
    draining: u64,
    /// A write timed out waiting for the disk, and no spill has completed since.
    stalled: bool,
}

impl Spills {
    /// Reports the draining bytes to the memory tier. A stalled disk releases none.
    fn report_draining(&self, memory: &MemoryTier) {
        memory.set_draining(if self.stalled { 0 } else { self.draining });
    }

    /// One block always fits, however large.
    fn fits(&self, bytes: u64, room: u64) -> bool {
        self.bytes == 0 || self.bytes.saturating_add(bytes) <= room
    }
}

#[derive(Debug)]
struct Spill {
    /// Grows if more of the block is evicted while the spill is in flight.
    image: Image,
    wanted: bool,
    /// Bytes of wanted, evicted chunks that are released when this spill completes.
    draining: u64,
    cancelled: bool,
    /// Goes with it: whoever waits for its end hears that.
    end: watch::Sender<()>,
}

/// Why a block is written to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpillCause {
    /// It stays in memory, and its disk copy is due.
    WriteBack,
    /// It has left the memory tier.
    Eviction,
}

impl TieredStore {
    /// Puts one over the other. Has to be called inside a runtime.
    pub fn new(memory: MemoryTier, disk: Disks) -> Self {
        let inner = Arc::new(Inner {
            limit: disk.write_behind(),
            memory,
            disk,
            spills: Mutex::default(),
            later: Mutex::default(),
            hurried: Notify::new(),
            arrived: Notify::new(),
            tasks: TaskTracker::new(),
            closed: AtomicBool::new(false),
        });
        let counted = Arc::clone(&inner);
        inner.tasks.spawn(async move {
            counted.disk.recovered().await;
            counted.count_index();
        });
        Self { inner }
    }

    /// Waits until nothing is on its way to disk any more, and nothing waits for that. New
    /// writes may follow.
    pub async fn settled(&self) {
        self.inner.later.lock().hurry();
        self.inner.hurried.notify_one();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.tasks.reopen();
    }
}

impl Inner {
    /// The index of the disk tier lives in memory, so it counts there.
    fn count_index(self: &Arc<Self>) {
        let bytes = self.disk.index_memory();
        self.memory
            .count_aside(bytes, &|victim| self.spill(victim, SpillCause::Eviction));
    }

    /// Sends a block to disk in the background, if there is room on the way.
    fn spill(self: &Arc<Self>, block: Unsaved, cause: SpillCause) {
        if !self.depart(&block, cause) {
            return;
        }
        let inner = Arc::clone(self);
        self.tasks.spawn(async move {
            inner.disk.recovered().await;
            let mut next = Some(block.image);
            while let Some(image) = next {
                let outcome = if inner.is_cancelled(image.key) {
                    WriteOutcome::Rejected(Rejection::Busy)
                } else {
                    inner.disk.put(image.clone()).await
                };
                if !matches!(outcome, WriteOutcome::Rejected(_)) {
                    inner.memory.mark_clean(&image);
                }
                next = inner.arrive(image).await;
            }
        });
    }

    /// Sends a block to disk later.
    fn spill_later(self: &Arc<Self>, image: &Image) {
        let (now, most) = (Instant::now(), self.memory.capacity());
        let (key, bytes) = (image.key, image.block_len);
        let unattended = self.later.lock().push(key, bytes, now, most);
        if unattended {
            let inner = Arc::clone(self);
            self.tasks.spawn(async move { inner.see_to_later().await });
        }
    }

    /// Sends what waits to disk when it is due, as much at a time as there is room for.
    async fn see_to_later(self: &Arc<Self>) {
        loop {
            let room = self.room_to_wait();
            let due = self.later.lock().due(Instant::now(), room);
            match due {
                Due::Nothing => return,
                Due::At(at) => tokio::select! {
                    () = sleep_until(at) => {}
                    () = self.hurried.notified() => {}
                },
                Due::Now(key) => {
                    self.room_on_the_way(key).await;
                    if let Some(block) = self.memory.dirty(key) {
                        self.spill(block, SpillCause::WriteBack);
                    }
                }
            }
        }
    }

    /// How many bytes may wait. What memory gives up next has to be on disk by then: the
    /// oldest of those that wait, so it is enough to be ahead by what may be on its way.
    fn room_to_wait(&self) -> u64 {
        let memory = self.memory.capacity();
        let ahead = self.limit.saturating_mul(2).max(memory / 8);
        memory.saturating_sub(ahead)
    }

    /// Waits until a block that nobody may have read again is admitted.
    async fn room_on_the_way(&self, key: BlockKey) {
        loop {
            let arrived = self.arrived.notified();
            let presence = self.memory.presence(key);
            let bytes = presence.map_or(0, |presence| presence.present);
            if self.spills.lock().fits(bytes, self.limit / 2) {
                return;
            }
            arrived.await;
        }
    }

    /// Adds a block to the spills, if it is admitted. Returns `true` if no spill of the block was in
    /// flight, in which case the caller must start one.
    fn depart(&self, block: &Unsaved, cause: SpillCause) -> bool {
        let image = &block.image;
        let proven = block.proven || block.wanted || self.disk.remembers(image.key);
        let room = if proven { self.limit } else { self.limit / 2 };
        let mut spills = self.spills.lock();
        let news = match spills.under_way.get(&image.key) {
            Some(spill) if spill.cancelled => return false,
            Some(spill) => spill.image.news_in(image).unwrap_or_default(),
            None => image.runs.clone(),
        };
        let bytes: u64 = news.iter().map(|run| run.bytes.len() as u64).sum();
        // Draining blocks may exceed the limit: the memory tier stops evicting once they cover its
        // need, and they still count against its capacity.
        let drains = block.wanted && cause == SpillCause::Eviction && !spills.stalled;
        if !drains && bytes > 0 && !spills.fits(bytes, room) {
            let full = !spills.fits(bytes, self.limit);
            let counters = self.disk.counters();
            match full {
                true => counters.spills_dropped.add(1),
                false => counters.not_admitted.add(1),
            }
            return false;
        }
        let is_new = !spills.under_way.contains_key(&image.key);
        let spill = spills.under_way.entry(image.key).or_insert_with(|| Spill {
            image: Image::empty(image.key, image.mount, image.block_len),
            wanted: false,
            draining: 0,
            cancelled: false,
            end: watch::Sender::new(()),
        });
        let draining = if drains { image.present_bytes() } else { 0 };
        spill.image.add(news);
        spill.wanted |= block.wanted;
        spill.draining += draining;
        spills.bytes += bytes;
        spills.draining += draining;
        spills.report_draining(&self.memory);
        is_new
    }

    /// Returns `image` extended by the chunks in `range` that are being written to disk.
    fn with_spilled(
        &self,
        key: BlockKey,
        image: Option<Image>,
        range: &Range<u64>,
    ) -> Option<Image> {
        let spills = self.spills.lock();
        let spill = spills.under_way.get(&key).filter(|spill| !spill.cancelled);
        let spilled = spill.map(|spill| spill.image.touching(range));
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
        spills.under_way.get(&key).is_some_and(|s| s.cancelled)
    }

    /// Completes a spill after `written` was offered to the disk. Returns the image to write next if
    /// the spill has grown since. A block that was removed in flight is removed from disk again.
    async fn arrive(self: &Arc<Self>, written: Image) -> Option<Image> {
        let (key, chunks) = (written.key, written.present_chunks());
        drop(written);
        let spill = {
            let mut spills = self.spills.lock();
            let spill = spills.under_way.get(&key)?;
            if !spill.cancelled && spill.image.present_chunks() > chunks {
                return Some(spill.image.clone());
            }
            let spill = spills.under_way.remove(&key)?;
            spills.bytes -= spill.image.present_bytes();
            spills.draining -= spill.draining;
            spills.stalled = false;
            spills.report_draining(&self.memory);
            spill
        };
        if spill.cancelled {
            self.disk.forget(BlockSelector::Block(key)).await;
        } else if spill.wanted {
            self.disk.regard(key, EvictionHint::Wanted);
        }
        drop(spill);
        self.count_index();
        self.arrived.notify_waiters();
        None
    }

    /// Those that are on their way are not to stay; what ends with each of them.
    fn cancel(&self, selector: BlockSelector) -> Vec<watch::Receiver<()>> {
        let mut spills = self.spills.lock();
        let mut ends = Vec::new();
        for (key, spill) in &mut spills.under_way {
            if selector.matches(key, spill.image.mount) {
                spill.cancelled = true;
                ends.push(spill.end.subscribe());
            }
        }
        ends
    }

    fn keep(self: &Arc<Self>, image: &Image, write_back: WriteBack) -> WriteOutcome {
        self.count_index();
        let overflow = |victim| self.spill(victim, SpillCause::Eviction);
        let kept = self.memory.keep(image, write_back, &overflow);
        if kept == WriteOutcome::Stored && self.memory.is_due(image.key) {
            self.spill_later(image);
        }
        kept
    }

    async fn write(self: &Arc<Self>, image: Image, write_back: WriteBack) -> WriteOutcome {
        let on_disk = self.disk.known(image.key);
        if on_disk.is_some_and(|presence| presence.is_complete()) {
            return self.disk.put(image).await;
        }
        let deadline = Instant::now() + MAX_MEMORY_WAIT;
        loop {
            let arrived = self.arrived.notified();
            match self.keep(&image, write_back) {
                WriteOutcome::Rejected(Rejection::Busy) => {}
                WriteOutcome::Rejected(Rejection::TooLarge | Rejection::NoSpace) => break,
                outcome => return outcome,
            }
            if timeout(DISK_STALL_TIMEOUT, arrived).await.is_err() {
                let mut spills = self.spills.lock();
                spills.stalled = true;
                spills.report_draining(&self.memory);
            } else if Instant::now() >= deadline {
                break;
            }
        }
        self.disk.put(image).await
    }

    /// Returns how much of a block the node has. A block that was evicted while it was being filled
    /// is split between memory, a spill and the disk.
    async fn presence(&self, key: BlockKey) -> Option<Presence> {
        let in_memory = self.memory.presence(key);
        if in_memory.is_some_and(|presence| presence.is_complete()) {
            return in_memory;
        }
        let dirty = self.memory.dirty(key).map(|block| block.image);
        let mut unsaved = self.with_spilled(key, dirty, &(0..key.size.bytes()));
        if let Some(image) = unsaved.as_ref().filter(|image| image.is_complete()) {
            return Some(image.presence());
        }
        let on_disk = self.disk.presence(key).await;
        // The disk index has no chunk map, so read the file, but only if it may complete the block.
        if let (Some(image), Some(on_disk)) = (&mut unsaved, on_disk)
            && !on_disk.is_complete()
            && image.present_bytes() + on_disk.present >= on_disk.block_len
            && let Some(stored) = self.disk.load(key, 0..on_disk.block_len).await
        {
            image.merge(&stored);
        }
        let candidates = [in_memory, unsaved.map(|image| image.presence()), on_disk];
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
        let hull = first.start..last.end;
        let Some(from_disk) = self.disk.load(key, hull.clone()).await else {
            self.disk.counters().read(false, 0);
            return parts;
        };
        self.keep(&from_disk, WriteBack::NotNeeded);
        let lower = from_disk.parts(&hull).unwrap_or_default();
        let counters = self.disk.counters();
        counters.read(lower.covers(&hull), lower.len());
        let Some(mut both) = in_memory.filter(|_| !parts.is_empty()) else {
            return from_disk.parts(range).unwrap_or_default();
        };
        both.merge(&from_disk);
        self.memory.parts(Some(&both), range)
    }

    /// Writes out what is only in memory; stops when the disk takes no more.
    async fn flush(&self) {
        self.disk.recovered().await;
        for key in self.memory.dirty_keys() {
            let Some(block) = self.memory.dirty(key) else {
                continue;
            };
            let outcome = self.disk.put(block.image).await;
            if matches!(
                outcome,
                WriteOutcome::Rejected(Rejection::WritesOff | Rejection::Closed)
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

    async fn borrow(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<Borrowed>, BlockError> {
        // A file is worth more than bytes: it can be passed on.
        if let Some(file) = self.inner.memory.lend(key, &range) {
            return Ok(Some(Borrowed::File(file)));
        }
        match self.inner.disk.lend(key, &range).await {
            Some(Borrowed::File(file)) => Ok(Some(Borrowed::File(file))),
            other => {
                let parts = self.inner.memory.try_read_memory(key, range);
                Ok(parts.map(Borrowed::Memory).or(other))
            }
        }
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        let image = match Image::of_write(&write)? {
            Ok(image) => image,
            Err(reason) => return Ok(WriteOutcome::Rejected(reason)),
        };
        if self.inner.closed.load(Ordering::Acquire) {
            return Ok(WriteOutcome::Rejected(Rejection::Closed));
        }
        let write_back = match write.wanted {
            true => WriteBack::Required,
            false => WriteBack::BestEffort,
        };
        Ok(self.inner.write(image, write_back).await)
    }

    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        Ok(self.inner.presence(key).await)
    }

    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError> {
        let mut removed = self.inner.memory.remove(selector).await?;
        let ends = self.inner.cancel(selector);
        removed += self.inner.disk.forget(selector).await;
        for mut end in ends {
            // One that was being written may be on disk until it has ended.
            let _ = end.changed().await;
        }
        Ok(removed)
    }

    /// What is unwanted and on its way to disk does not stay there.
    fn regard(&self, key: BlockKey, regard: EvictionHint) {
        self.inner.memory.regard(key, regard);
        self.inner.disk.regard(key, regard);
        if regard == EvictionHint::Unwanted {
            self.inner.cancel(BlockSelector::Block(key));
        }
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

    /// Refuses writes, waits for what is on its way, writes out what is only in memory,
    /// and closes the disk.
    async fn close(&self) {
        if self.inner.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        self.inner.later.lock().clear();
        self.inner.hurried.notify_one();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.flush().await;
        self.inner.memory.close().await;
        self.inner.disk.close().await;
    }
}
