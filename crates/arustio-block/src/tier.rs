//! Memory over disk: what is written goes to memory at once and to disk soon, what is
//! read from disk comes back to memory.
//!
//! - A write lands in memory. When its block is complete it is written to disk in the
//!   background, in a quiet moment (`later`); a partial block goes there when memory needs
//!   its space, merged with what is on disk already.
//! - What is on its way to disk is bounded in bytes. Beyond it blocks stay in memory,
//!   or are forgotten if memory needs their space. A write waits for the disk only when
//!   memory has no room for it at all, or when it is part of a load and memory is full.
//! - The second half of that room is for *proven* blocks: read since they came, or back
//!   soon after a tier had given them up. So when the disk cannot keep up, what is read
//!   once is what does not get there.
//! - A read takes what memory has, or is on its way, and the rest from disk, which is kept in memory.
//! - Removing also stops what is on its way. A write that runs at the same moment may
//!   leave its block behind; its bytes are right all the same.
//!
//! Locks: the table of spills and what waits are each taken with no other lock held, and the
//! other way round.

mod later;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::{BlockKey, BlockSelector, Regard};
use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::TaskTracker;

use crate::disk::Disks;
use crate::error::BlockError;
use crate::image::Image;
use crate::memory::{MemoryTier, Unsaved};
use crate::metrics::TierMetrics;
use crate::store::{
    BlockStore, BlockSummary, BlockWrite, Borrowed, Parts, Presence, Rejection, Removed, TierUsage,
    WriteOutcome,
};

use later::{Due, WriteBackQueue};

/// How long a block of a load waits for the disk, which may hang: less than its lease lasts by default.
const LOAD_PATIENCE: Duration = Duration::from_secs(2);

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
    /// Held by the block of a load that makes room, until it has taken that room.
    loading: tokio::sync::Mutex<()>,
    limit: u64,
    tasks: TaskTracker,
    closed: AtomicBool,
}

/// What is on its way to disk.
#[derive(Debug, Default)]
struct Spills {
    under_way: HashMap<BlockKey, Spill>,
    bytes: u64,
}

impl Spills {
    /// One block always fits, however large.
    fn fits(&self, bytes: u64, room: u64) -> bool {
        self.bytes == 0 || self.bytes.saturating_add(bytes) <= room
    }
}

#[derive(Debug)]
struct Spill {
    image: Image,
    cancelled: bool,
    /// Goes with it: whoever waits for its end hears that.
    end: watch::Sender<()>,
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
            loading: tokio::sync::Mutex::default(),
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
        self.memory.count_aside(bytes, &|victim| self.spill(victim));
    }

    /// Sends a block to disk in the background, if there is room on the way.
    fn spill(self: &Arc<Self>, block: Unsaved) {
        if !self.depart(&block) {
            return;
        }
        let (image, wanted) = (block.image, block.wanted);
        let inner = Arc::clone(self);
        self.tasks.spawn(async move {
            inner.disk.recovered().await;
            let (key, chunks, bytes) = (image.key, image.present_chunks(), image.present_bytes());
            let outcome = if inner.is_cancelled(key) {
                WriteOutcome::Rejected(Rejection::Busy)
            } else {
                inner.disk.put(image).await
            };
            if !matches!(outcome, WriteOutcome::Rejected(_)) {
                inner.memory.mark_clean(key, chunks);
                if wanted {
                    inner.disk.regard(key, Regard::Wanted);
                }
            }
            inner.arrive(key, bytes).await;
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
                        self.spill(block);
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

    fn depart(&self, block: &Unsaved) -> bool {
        let image = &block.image;
        let bytes = image.present_bytes();
        let proven = block.proven || block.wanted || self.disk.remembers(image.key);
        let room = if proven { self.limit } else { self.limit / 2 };
        let mut spills = self.spills.lock();
        if spills.under_way.contains_key(&image.key) {
            return false;
        }
        if !spills.fits(bytes, room) {
            let full = !spills.fits(bytes, self.limit);
            let counters = self.disk.counters();
            match full {
                true => counters.spills_dropped.add(1),
                false => counters.not_admitted.add(1),
            }
            return false;
        }
        spills.bytes += bytes;
        let spill = Spill {
            image: image.clone(),
            cancelled: false,
            end: watch::Sender::new(()),
        };
        spills.under_way.insert(image.key, spill);
        true
    }

    /// A complete block that is on its way, whether memory still has it or not.
    fn under_way(&self, key: BlockKey) -> Option<Image> {
        let spills = self.spills.lock();
        let spill = spills.under_way.get(&key)?;
        (!spill.cancelled && spill.image.is_complete()).then(|| spill.image.clone())
    }

    /// Makes room for a block at the pace of the disk.
    ///
    /// A victim takes up memory until it has reached the disk. So memory by itself evicts on until the
    /// way there is full and one is forgotten, which for a load is one that it has brought.
    async fn room_for_load(self: &Arc<Self>, image: &Image) -> Option<MutexGuard<'_, ()>> {
        // A block that comes in parts is copied once more, and the index of the disk may double meanwhile.
        let needed = 3 * image.block_len + 2 * self.disk.index_memory();
        let is_roomy = self.memory.free() >= needed.saturating_add(self.limit);
        if is_roomy || needed > self.memory.capacity() / 2 {
            return None;
        }
        let turn = self.loading.lock().await;
        loop {
            let arrived = self.arrived.notified();
            if self.memory.free() >= needed {
                return Some(turn);
            }
            let victim = image.key.size.bytes();
            let is_open = self.spills.lock().fits(victim, self.limit);
            if !is_open {
                arrived.await;
            } else if !self.memory.evict_one(&|victim| self.spill(victim)) {
                return Some(turn);
            }
        }
    }

    fn is_cancelled(&self, key: BlockKey) -> bool {
        let spills = self.spills.lock();
        spills.under_way.get(&key).is_some_and(|s| s.cancelled)
    }

    /// A block that was removed while it was on its way is removed again.
    async fn arrive(self: &Arc<Self>, key: BlockKey, bytes: u64) {
        let spill = {
            let mut spills = self.spills.lock();
            spills.bytes -= bytes;
            spills.under_way.remove(&key)
        };
        if spill.as_ref().is_some_and(|spill| spill.cancelled) {
            self.disk.forget(BlockSelector::Block(key)).await;
        }
        drop(spill);
        self.count_index();
        self.arrived.notify_waiters();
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

    fn keep(self: &Arc<Self>, image: &Image, dirty: bool) -> WriteOutcome {
        self.count_index();
        let kept = self.memory.keep(image, dirty, &|victim| self.spill(victim));
        if kept == WriteOutcome::Stored && self.memory.is_due(image.key) {
            self.spill_later(image);
        }
        kept
    }

    async fn write(self: &Arc<Self>, image: Image, wanted: bool) -> WriteOutcome {
        let on_disk = self.disk.known(image.key);
        if on_disk.is_some_and(|presence| presence.is_complete()) {
            return self.disk.put(image).await;
        }
        let turn = match wanted {
            true => timeout(LOAD_PATIENCE, self.room_for_load(&image))
                .await
                .ok(),
            false => None,
        };
        let kept = self.keep(&image, true);
        drop(turn);
        match kept {
            WriteOutcome::Rejected(Rejection::TooLarge | Rejection::NoSpace) => {
                self.disk.put(image).await
            }
            outcome => outcome,
        }
    }

    async fn read(self: &Arc<Self>, key: BlockKey, range: &Range<u64>) -> Parts {
        let in_memory = self.memory.lookup(key, range);
        let in_memory = in_memory.or_else(|| Some(self.under_way(key)?.touching(range)));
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
        self.keep(&from_disk, false);
        let lower = from_disk.parts(&hull).unwrap_or_default();
        let counters = self.disk.counters();
        counters.read(lower.covers(&hull), lower.len());
        let Some(mut both) = in_memory.filter(|_| !parts.is_empty()) else {
            return from_disk.parts(range).unwrap_or_default();
        };
        if let Ok(news) = both.news_in(&from_disk) {
            both.add(news);
        }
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
        Ok(self.inner.write(image, write.wanted).await)
    }

    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        let memory = self.inner.memory.presence(key);
        if memory.is_some_and(|presence| presence.is_complete()) {
            return Ok(memory);
        }
        if let Some(image) = self.inner.under_way(key) {
            return Ok(Some(image.presence()));
        }
        let disk = self.inner.disk.presence(key).await;
        Ok(memory.into_iter().chain(disk).max_by_key(|p| p.present))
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
    fn regard(&self, key: BlockKey, regard: Regard) {
        self.inner.memory.regard(key, regard);
        self.inner.disk.regard(key, regard);
        if regard == Regard::Unwanted {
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
