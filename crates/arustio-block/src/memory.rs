//! The memory tier.
//!
//! Blocks as runs of chunks in memory, under a limit that is exact: the bytes count
//! from before they are allocated until the last reader has let go of them, together
//! with their checksums and the index entry. Evicting a block that a slow reader still
//! holds therefore frees nothing yet, and a write finds no room instead of exceeding
//! the limit.
//!
//! Payloads are copied on the way in: a payload is usually a slice of a larger network
//! buffer, which would stay alive uncounted. The exception is a whole block that was handed
//! in as a memory file of its own ([`Sealed`](crate::Sealed)): the tier keeps that file. One
//! lock guards the index; bytes are copied and checksums computed outside it.
//!
//! A partial block lies on the heap, in runs. Once all of it is there it gets a memory file
//! of its own (`memfd`), which can be lent as a file: a block that arrives whole at once,
//! one that grew by one more copy. Nothing unsealed is ever mapped or lent. What is lent is
//! kept from eviction until it is returned.
//!
//! Not here: what happens to evicted blocks (the caller gets those that are nowhere
//! else), and durability.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arustio_types::{BlockKey, BlockSelector, Checksum, EvictionHint};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::chunk;
use crate::config::CheckedMemory;
use crate::error::BlockError;
use crate::image::{Image, Run, clip};
use crate::metrics::{Counters, TierMetrics};
use crate::shelf::{EvictionMap, ShelfEntry, continues};
use crate::store::{
    BlockStore, BlockSummary, BlockWrite, Borrowed, BorrowedFile, Parts, Presence, Rejection,
    Removed, Tier, TierUsage, WriteOutcome,
};

mod budget;
mod memfd;

use budget::{Budget, Reserved};
use memfd::{MemfdBlock, MemfdPool};

/// What an entry costs beside its runs: its place on the shelf, ghosts included, and the
/// vector of runs.
const ENTRY_COST: u64 = 320;
/// What a run costs beside its bytes and checksums: allocations and their headers.
const RUN_COST: u64 = 192;

/// Blocks in memory.
pub struct MemoryTier {
    state: Arc<Mutex<State>>,
    budget: Arc<Budget>,
    memfds: MemfdPool,
    counters: Counters,
}

#[derive(Debug, Default)]
struct State {
    blocks: EvictionMap<Entry>,
    /// Entries that there were.
    entries: u64,
    closed: bool,
}

#[derive(Debug)]
struct Entry {
    /// Which entry under this key; no other has the same.
    id: u64,
    image: Image,
    /// The file of its own, once the block is complete.
    memfd: Option<Arc<MemfdBlock>>,
    /// It is being copied into a memory file; it is pinned meanwhile.
    settling: bool,
    /// Borrowers of the memory file; it is pinned while there are any.
    lent: u32,
    /// Some chunk is nowhere else on this node.
    dirty: bool,
    /// Where the last read ended, to know one that goes on there.
    read_to: u32,
    /// It was read since it came, or came back soon after it had been evicted.
    proven: bool,
    /// Somebody counts on it.
    wanted: bool,
}

impl fmt::Debug for MemoryTier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryTier")
            .field("capacity", &self.budget.capacity())
            .field("used", &self.budget.used())
            .finish_non_exhaustive()
    }
}

/// A block of which some is nowhere else on this node.
#[derive(Debug)]
pub(crate) struct Unsaved {
    pub(crate) image: Image,
    /// It was read since it came, or came back soon after it had been evicted.
    pub(crate) proven: bool,
    /// Somebody counts on it.
    pub(crate) wanted: bool,
}

/// What has to happen before a block may leave memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteBack {
    /// Nothing: the block is already on disk, or there is no disk tier.
    NotNeeded,
    /// It is written to disk if the disk keeps up.
    BestEffort,
    /// It is written to disk even if other writes have to wait for that.
    Required,
}

/// Receives evicted dirty blocks. It runs under the tier's lock, so that a block is never missing
/// from both the tier and the receiver, and must not call a method that takes that lock.
pub(crate) type Overflow<'a> = &'a (dyn Fn(Unsaved) + Sync);

impl MemoryTier {
    /// An empty tier.
    pub fn new(config: &CheckedMemory) -> Self {
        Self {
            state: Arc::default(),
            memfds: MemfdPool::new(config.files),
            budget: Arc::new(Budget::new(config.capacity)),
            counters: Counters::default(),
        }
    }

    /// Counts `bytes` that others hold on behalf of the cache (the index of the disk
    /// tier) and keeps as much again free, since such things grow by doubling.
    pub(crate) fn count_aside(&self, bytes: u64, overflow: Overflow<'_>) {
        self.budget.aside.store(bytes, Ordering::Relaxed);
        while !self.budget.fits_after_draining(0) && self.evict_one(overflow) {}
    }

    /// Sets the number of bytes that evicted blocks will release once they are written to disk.
    /// The tier does not evict other blocks to free the same bytes again.
    pub(crate) fn set_draining(&self, bytes: u64) {
        self.budget.draining.store(bytes, Ordering::Relaxed);
    }

    /// What is there of the chunks that `range` touches.
    pub(crate) fn lookup(&self, key: BlockKey, range: &Range<u64>) -> Option<Image> {
        let mut state = self.state.lock();
        let mut entry = state.blocks.place(key)?;
        let image = entry.image.touching(range);
        if !image.runs.is_empty() {
            note_read(&mut entry, range);
        }
        Some(image)
    }

    /// The bytes of `range` in what was looked up. A block that no longer matches is dropped.
    pub(crate) fn parts(&self, found: Option<&Image>, range: &Range<u64>) -> Parts {
        let Some(image) = found else {
            return Parts::none();
        };
        image.parts(range).unwrap_or_else(|| {
            if self.take(&mut self.state.lock(), image.key).is_some() {
                self.counters.corruptions.add(1);
                let block = image.key;
                tracing::warn!(%block, "a cached block changed in memory and was dropped");
            }
            Parts::none()
        })
    }

    /// Stores an image, and passes the dirty blocks that it evicts to `overflow`.
    ///
    /// Returns [`Rejection::Busy`] if the image will fit once the draining bytes are released. That
    /// is not counted as a rejection, because the caller is expected to retry.
    pub(crate) fn keep(
        &self,
        image: &Image,
        write_back: WriteBack,
        overflow: Overflow<'_>,
    ) -> WriteOutcome {
        let kept = self.try_keep(image, write_back, overflow);
        let outcome = kept.unwrap_or_else(WriteOutcome::Rejected);
        if outcome != WriteOutcome::Rejected(Rejection::Busy) {
            self.counters.wrote(outcome);
        }
        outcome
    }

    fn try_keep(
        &self,
        image: &Image,
        write_back: WriteBack,
        overflow: Overflow<'_>,
    ) -> Result<WriteOutcome, Rejection> {
        let runs = self.news(image)?;
        if runs.is_empty() {
            return Ok(WriteOutcome::AlreadyPresent);
        }
        let news = Image {
            runs,
            ..image.clone()
        };
        if let Some(kept) = self.keep_whole(&news, write_back, overflow) {
            return kept;
        }
        let kept = self.keep_runs(&news, write_back, overflow)?;
        if kept == WriteOutcome::Stored {
            self.settle(image.key, overflow);
        }
        Ok(kept)
    }

    fn keep_runs(
        &self,
        news: &Image,
        write_back: WriteBack,
        overflow: Overflow<'_>,
    ) -> Result<WriteOutcome, Rejection> {
        let cost = ENTRY_COST + news.runs.iter().map(run_cost).sum::<u64>();
        let mut reserved = self.make_room(cost, overflow)?;
        let entry_cost = reserved.split(ENTRY_COST);
        let copies = Image {
            runs: news
                .runs
                .iter()
                .map(|run| copy(run, reserved.split(run_cost(run))))
                .collect(),
            ..news.clone()
        };
        self.insert(copies, None, entry_cost, write_back)
    }

    /// A block of which nothing was here and which is here now gets its memory file at once.
    /// `None`: it gets none.
    fn keep_whole(
        &self,
        news: &Image,
        write_back: WriteBack,
        overflow: Overflow<'_>,
    ) -> Option<Result<WriteOutcome, Rejection>> {
        if !news.is_complete() {
            return None;
        }
        let cost = self.memfds.cost(news)?;
        let mut reserved = match self.make_room(ENTRY_COST + cost, overflow) {
            Ok(reserved) => reserved,
            Err(Rejection::Busy) => return Some(Err(Rejection::Busy)),
            Err(_) => return None,
        };
        let entry_cost = reserved.split(ENTRY_COST);
        let memfd = self.memfds.make(news, reserved)?;
        let whole = Image {
            runs: vec![memfd.run(news)],
            ..news.clone()
        };
        Some(self.insert(whole, Some(memfd), entry_cost, write_back))
    }

    /// Gives a block that has become complete its memory file, if it gets one.
    fn settle(&self, key: BlockKey, overflow: Overflow<'_>) {
        let Some((id, image)) = self.begin_settling(key) else {
            return;
        };
        let cost = self.memfds.cost(&image);
        let reserved = cost.and_then(|cost| self.make_room(cost, overflow).ok());
        let memfd = reserved.and_then(|reserved| self.memfds.make(&image, reserved));
        self.end_settling(&image, id, memfd);
    }

    /// Pinned, so that no room is made for it by evicting it. `None`: it is not complete, or has
    /// its file.
    fn begin_settling(&self, key: BlockKey) -> Option<(u64, Image)> {
        let mut state = self.state.lock();
        let mut entry = state.blocks.place(key)?;
        if entry.settling || entry.memfd.is_some() || !entry.image.is_complete() {
            return None;
        }
        entry.settling = true;
        entry.pin();
        Some((entry.id, entry.image.clone()))
    }

    fn end_settling(&self, image: &Image, id: u64, memfd: Option<Arc<MemfdBlock>>) {
        let mut state = self.state.lock();
        let Some(mut entry) = state.blocks.place(image.key).filter(|e| e.id == id) else {
            return;
        };
        entry.settling = false;
        entry.unpin();
        if let Some(memfd) = memfd {
            entry.image.runs = vec![memfd.run(image)];
            entry.memfd = Some(memfd);
            let weight = weight(&entry);
            entry.reweigh(weight);
        }
    }

    fn news(&self, image: &Image) -> Result<Vec<Run>, Rejection> {
        let state = self.state.lock();
        if state.closed {
            return Err(Rejection::Closed);
        }
        match state.blocks.get(image.key) {
            Some(entry) => entry.image.news_in(image),
            None => Ok(image.runs.clone()),
        }
    }

    /// Adds runs that were copied outside the lock, or a whole block with its memory file;
    /// whatever somebody else added meanwhile is looked at again.
    fn insert(
        &self,
        offered: Image,
        memfd: Option<Arc<MemfdBlock>>,
        cost: Reserved,
        write_back: WriteBack,
    ) -> Result<WriteOutcome, Rejection> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(Rejection::Closed);
        }
        if state.blocks.get(offered.key).is_none() {
            cost.keep();
            state.entries += 1;
            let mut entry = Entry::new(state.entries, &offered);
            entry.proven = state.blocks.remembers(offered.key);
            state.blocks.insert(offered.key, entry, ENTRY_COST);
        }
        let entry = state.blocks.place(offered.key);
        let mut entry = entry.ok_or(Rejection::Busy)?;
        let news = entry.image.news_in(&offered)?;
        if news.is_empty() {
            return Ok(WriteOutcome::AlreadyPresent);
        }
        let stored = news.iter().map(|run| run.bytes.len() as u64).sum();
        self.counters.stored_bytes.add(stored);
        match memfd {
            Some(memfd) => {
                entry.image.runs = offered.runs;
                entry.memfd = Some(memfd);
            }
            None => entry.image.add(news),
        }
        entry.dirty |= write_back != WriteBack::NotNeeded;
        entry.wanted |= write_back == WriteBack::Required;
        let weight = weight(&entry);
        entry.reweigh(weight);
        Ok(WriteOutcome::Stored)
    }

    /// A range of a complete block as part of its memory file, which is kept until it is
    /// returned.
    pub(crate) fn lend(&self, key: BlockKey, range: &Range<u64>) -> Option<BorrowedFile> {
        let mut state = self.state.lock();
        let mut entry = state.blocks.place(key)?;
        let memfd = entry.memfd.clone()?;
        let block_len = entry.image.block_len;
        if range.is_empty() || clip(range, block_len) != *range {
            return None;
        }
        if entry.lent == 0 {
            entry.pin();
        }
        entry.lent += 1;
        note_read(&mut entry, range);
        let chunks = chunk::touched(range);
        let whole = chunk::bytes_of(&chunks, block_len) == *range;
        let sums = entry.image.runs.first().map(|run| run.slice(&chunks).sums);
        let sum = |sums: Vec<u32>| Checksum(chunk::combine(&sums, range.end - range.start));
        self.counters.read(true, range.end - range.start);
        Some(BorrowedFile {
            file: memfd.file(),
            offset: range.start,
            range: range.clone(),
            checksum: sums.filter(|_| whole).map(sum),
            tier: Tier::Memory,
            hold: Box::new(Lent {
                state: Arc::clone(&self.state),
                key,
                id: entry.id,
                _memfd: memfd,
            }),
        })
    }

    /// Reserves `bytes`, evicting no more blocks than needed.
    ///
    /// A dirty victim occupies memory until it is written to disk. Once such victims cover the
    /// request, this returns [`Rejection::Busy`]: evicting further would empty the tier.
    fn make_room(&self, bytes: u64, overflow: Overflow<'_>) -> Result<Reserved, Rejection> {
        if bytes > self.budget.capacity() {
            return Err(Rejection::TooLarge);
        }
        loop {
            if let Some(reserved) = self.budget.reserve(bytes) {
                return Ok(reserved);
            }
            let is_draining = self.budget.draining.load(Ordering::Relaxed) > 0;
            if is_draining && self.budget.fits_after_draining(bytes) {
                return Err(Rejection::Busy);
            }
            if !self.evict_one(overflow) {
                return Err(Rejection::NoSpace);
            }
        }
    }

    /// Evicts a block; false if all are pinned. Its bytes count until nobody holds them.
    fn evict_one(&self, overflow: Overflow<'_>) -> bool {
        let mut state = self.state.lock();
        let Some((_, entry, weight)) = state.blocks.pop_victim() else {
            return false;
        };
        if let Some(block) = entry.unsaved() {
            overflow(block);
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

    /// The block as it is now, if some of it is nowhere else.
    pub(crate) fn dirty(&self, key: BlockKey) -> Option<Unsaved> {
        self.state.lock().blocks.get(key)?.unsaved()
    }

    /// Whether all of the block is here, and some of it nowhere else.
    pub(crate) fn is_due(&self, key: BlockKey) -> bool {
        let state = self.state.lock();
        let entry = state.blocks.get(key);
        entry.is_some_and(|entry| entry.dirty && entry.image.is_complete())
    }

    /// Keys of the blocks of which some is nowhere else.
    pub(crate) fn dirty_keys(&self) -> Vec<BlockKey> {
        let state = self.state.lock();
        let dirty = state.blocks.iter().filter(|(_, entry)| entry.dirty);
        dirty.map(|(key, _)| *key).collect()
    }

    /// Marks the block as clean if `written`, which is now on disk, contains all of its chunks.
    pub(crate) fn mark_clean(&self, written: &Image) {
        if let Some(mut entry) = self.state.lock().blocks.place(written.key) {
            entry.dirty &= !written.contains(&entry.image);
        }
    }

    pub(crate) fn presence(&self, key: BlockKey) -> Option<Presence> {
        let state = self.state.lock();
        state.blocks.get(key).map(|entry| entry.image.presence())
    }

    /// Bytes that blocks may take up.
    pub(crate) fn capacity(&self) -> u64 {
        self.budget.capacity()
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
        self.counters.read(parts.covers(range), parts.len());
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

    async fn borrow(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<Borrowed>, BlockError> {
        if let Some(file) = self.lend(key, &range) {
            return Ok(Some(Borrowed::File(file)));
        }
        Ok(self.try_read_memory(key, range).map(Borrowed::Memory))
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        match Image::of_write(&write)? {
            Ok(image) => Ok(self.keep(&image, WriteBack::NotNeeded, &|_| {})),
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
        // Dropped after the lock: giving back memory takes time.
        let mut gone = Vec::new();
        let mut state = self.state.lock();
        let keys: Vec<BlockKey> = if let BlockSelector::Block(key) = selector {
            vec![key]
        } else {
            let blocks = state.blocks.iter();
            let found = blocks.filter(|(key, e)| selector.matches(key, e.image.mount));
            found.map(|(key, _)| *key).collect()
        };
        gone.extend(
            keys.into_iter()
                .filter_map(|key| self.take(&mut state, key)),
        );
        Ok(Removed {
            blocks: gone.len() as u64,
            bytes: gone.iter().map(weight).sum(),
        })
    }

    /// A block that is unwanted is not worth a place on disk either.
    fn regard(&self, key: BlockKey, regard: EvictionHint) {
        let mut state = self.state.lock();
        let Some(mut entry) = state.blocks.place(key) else {
            return;
        };
        entry.regard(regard);
        entry.wanted = regard == EvictionHint::Wanted;
        entry.dirty &= entry.wanted;
    }

    fn usage(&self) -> Vec<TierUsage> {
        let state = self.state.lock();
        vec![TierUsage {
            tier: Tier::Memory,
            capacity: self.budget.total,
            used: self.budget.used() + self.budget.aside.load(Ordering::Relaxed),
            blocks: state.blocks.len() as u64,
            pinned: state.blocks.pinned_weight(),
            writable: !state.closed && self.budget.total > 0,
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
        // Dropped after the lock, as above.
        let mut gone = Vec::new();
        let mut state = self.state.lock();
        state.closed = true;
        let keys: Vec<BlockKey> = state.blocks.iter().map(|(key, _)| *key).collect();
        gone.extend(
            keys.into_iter()
                .filter_map(|key| self.take(&mut state, key)),
        );
    }
}

impl Entry {
    /// With nothing of the block that `image` is of.
    fn new(id: u64, image: &Image) -> Self {
        Self {
            id,
            image: Image::empty(image.key, image.mount, image.block_len),
            memfd: None,
            settling: false,
            lent: 0,
            dirty: false,
            read_to: 0,
            proven: false,
            wanted: false,
        }
    }

    fn unsaved(&self) -> Option<Unsaved> {
        self.dirty.then(|| Unsaved {
            image: self.image.clone(),
            proven: self.proven,
            wanted: self.wanted,
        })
    }
}

/// A memory file that somebody has borrowed.
struct Lent {
    state: Arc<Mutex<State>>,
    key: BlockKey,
    id: u64,
    /// Counts until it is returned, also when its entry is gone.
    _memfd: Arc<MemfdBlock>,
}

impl Drop for Lent {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let Some(mut entry) = state.blocks.place(self.key).filter(|e| e.id == self.id) else {
            return;
        };
        entry.lent -= 1;
        if entry.lent == 0 {
            entry.unpin();
        }
    }
}

fn note_read(entry: &mut ShelfEntry<'_, Entry>, range: &Range<u64>) {
    if !continues(&mut entry.read_to, range) {
        entry.touch();
    }
    entry.proven = true;
}

fn run_cost(run: &Run) -> u64 {
    run.bytes.len() as u64 + 4 * run.sums.len() as u64 + RUN_COST
}

fn weight(entry: &Entry) -> u64 {
    let runs = || entry.image.runs.iter().map(run_cost).sum();
    let memfd = entry.memfd.as_ref().map(|memfd| memfd.cost());
    ENTRY_COST + memfd.unwrap_or_else(runs)
}

/// A copy whose bytes count until the last clone of them is gone.
fn copy(run: &Run, reserved: Reserved) -> Run {
    let owner = Counted {
        bytes: Box::from(&run.bytes[..]),
        _reserved: reserved,
    };
    Run {
        first: run.first,
        bytes: Bytes::from_owner(owner),
        sums: run.sums.clone(),
        file: None,
    }
}

struct Counted {
    bytes: Box<[u8]>,
    _reserved: Reserved,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests;
