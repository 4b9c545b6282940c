//! The in-memory index of a cache directory, with one small entry per block.
//!
//! Chunk checksums and bitmaps stay in the file headers. An entry uses about 150 bytes, and at most
//! 200, which [`Catalog::memory`] reports.
//!
//! # Locking
//! A thread must hold a key's [`Claim`] to modify its file. Claims are exclusive, and a claimed
//! block is not evicted. An eviction claims its victim atomically with choosing it. No thread waits
//! for a claim while holding one, so there is no deadlock. The index lock is never held during disk
//! I/O.
//!
//! # Space accounting
//! Space is reserved before a file is written, and released after the file is removed. A file that
//! is shared with a reader keeps its space until the reader releases it, even if it has been
//! unlinked or replaced.

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;

use arustio_types::pinned::PinnedContents;
use arustio_types::{BlockKey, EvictionHint, MountId};
use parking_lot::{Condvar, Mutex};

use super::format;
use crate::eviction_map::max_protected_bytes;
use crate::eviction_map::{EvictionMap, is_sequential_read};
use crate::image::BlockImage;
use crate::metrics::Counters;
use crate::store::Presence;

/// A callback that removes an eviction victim's file, given its key and its size on disk in bytes.
pub(crate) type UnlinkFn<'a> = &'a dyn Fn(BlockKey, u64) -> io::Result<()>;

#[derive(Debug)]
pub(crate) struct Catalog {
    index: Mutex<Index>,
    claim_released: Condvar,
    capacity: u64,
}

#[derive(Debug)]
struct Index {
    blocks: EvictionMap<Entry>,
    claimed: HashSet<BlockKey>,
    holds: HashMap<(BlockKey, u32), HoldState>,
    used: u64,
    /// The estimated bytes of the files that the startup scan has yet to index.
    unscanned: u64,
    generation: u32,
}

/// The index entry of a block file. Lengths are 32 bits wide, which is enough for the largest
/// block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry {
    pub(crate) mount: MountId,
    /// The version number of the block's file. Each file that is written for the block gets a new
    /// number, so that a replaced file can be detected.
    pub(crate) generation: u32,
    block_len: u32,
    present: u32,
    /// Offset in the block at which the last read ended, used to detect sequential reads.
    last_read_end: u32,
    /// Whether the block was written for a reader that has not read it yet.
    for_reader: bool,
    /// Whether the file was ever shared.
    was_shared: bool,
    /// Whether this process wrote the file or has verified all its checksums.
    pub(crate) verified: bool,
}

#[derive(Debug)]
struct HoldState {
    count: u32,
    /// If the file was deleted or replaced while readers had it pinned, its disk space in bytes.
    /// That space is released when the last reader unpins the file.
    orphaned_bytes: Option<u64>,
}

impl Entry {
    pub(crate) fn presence(&self) -> Presence {
        Presence {
            block_len: u64::from(self.block_len),
            present: u64::from(self.present),
        }
    }

    fn cost(&self) -> u64 {
        format::disk_usage(self.presence())
    }
}

/// Maximum number of slots that [`Catalog::walk`] examines per lock acquisition.
const MAX_SLOTS_PER_WALK_STEP: usize = 1024;

/// The result of one step of an incremental iteration over all blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WalkStep {
    /// A block was found in `slot`. The iteration continues at `slot + 1`.
    Block {
        slot: usize,
        key: BlockKey,
        generation: u32,
    },
    /// The examined slots of the block index were empty. The iteration continues at slot `next`.
    Empty { next: usize },
    /// The iteration is complete.
    End,
}

/// The space usage of one cache directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CatalogUsage {
    pub(crate) used: u64,
    pub(crate) idle: u64,
    pub(crate) blocks: u64,
    pub(crate) pinned: u64,
    pub(crate) protected: u64,
}

impl Catalog {
    pub(crate) fn new(capacity: u64, pinned: &PinnedContents) -> Self {
        Self {
            index: Mutex::new(Index {
                blocks: EvictionMap::protecting(pinned, max_protected_bytes(capacity)),
                claimed: HashSet::new(),
                holds: HashMap::new(),
                used: 0,
                unscanned: 0,
                generation: 0,
            }),
            claim_released: Condvar::new(),
            capacity,
        }
    }

    /// Returns a block's entry and records a read of `range` for the eviction policy.
    pub(crate) fn lookup(
        &self,
        key: BlockKey,
        range: &Range<u64>,
        counters: &Counters,
    ) -> Option<Entry> {
        let mut index = self.index.lock();
        let mut entry = index.blocks.entry_mut(key)?;
        let is_first = std::mem::take(&mut entry.for_reader);
        if !is_sequential_read(&mut entry.last_read_end, range) && !is_first && entry.touch() {
            counters.prefetched_read_bytes.add(entry.block_len.into());
        }
        Some(*entry)
    }

    /// Records that the block's file is being shared, and returns whether that counts as a read. The
    /// node may not pass the file after all, and a block's first reader then sends a read too.
    pub(crate) fn record_share(&self, key: BlockKey) -> bool {
        let mut index = self.index.lock();
        let Some(mut entry) = index.blocks.entry_mut(key) else {
            return true;
        };
        if std::mem::replace(&mut entry.was_shared, true) {
            entry.for_reader = false;
        }
        !entry.for_reader
    }

    /// Applies an eviction hint to the block, if it is in the index.
    pub(crate) fn hint(&self, key: BlockKey, hint: EvictionHint) {
        if let Some(mut entry) = self.index.lock().blocks.entry_mut(key) {
            entry.hint(hint);
        }
    }

    /// Protects the blocks of exactly `contents` from eviction.
    pub(crate) fn protect(&self, contents: &PinnedContents) {
        let max_bytes = max_protected_bytes(self.capacity);
        EvictionMap::protect(
            &self.index,
            |index| Some(&mut index.blocks),
            contents,
            max_bytes,
        );
    }

    /// Returns whether blocks that are in use are being evicted.
    pub(crate) fn is_overcommitted(&self) -> bool {
        self.index.lock().blocks.is_overcommitted()
    }

    /// Returns whether `bytes` fit in free space, or else would displace an unused block.
    pub(crate) fn has_spare_space(&self, bytes: u64) -> bool {
        let mut index = self.index.lock();
        let free = self.capacity.saturating_sub(index.used + index.unscanned);
        index.blocks.has_spare_space(bytes, free)
    }

    /// Returns whether the block was recently evicted.
    pub(crate) fn was_recently_evicted(&self, key: BlockKey) -> bool {
        self.index.lock().blocks.was_recently_evicted(key)
    }

    /// Returns a block's entry without counting it as a use.
    pub(crate) fn peek(&self, key: BlockKey) -> Option<Entry> {
        self.index.lock().blocks.get(key).copied()
    }

    /// Returns a snapshot of all entries, in arbitrary order.
    pub(crate) fn entries(&self) -> Vec<(BlockKey, Entry)> {
        let index = self.index.lock();
        index
            .blocks
            .iter()
            .map(|(key, entry)| (*key, *entry))
            .collect()
    }

    pub(crate) fn usage(&self) -> CatalogUsage {
        let mut index = self.index.lock();
        CatalogUsage {
            used: index.used,
            idle: index.blocks.unused_weight(),
            blocks: index.blocks.len() as u64,
            pinned: index.blocks.pinned_weight(),
            protected: index.blocks.protected_weight(),
        }
    }

    /// Returns the memory used by the index, in bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.index.lock().blocks.memory()
    }

    /// Acquires the exclusive right to modify the key's file, blocking while another thread holds
    /// it.
    pub(crate) fn claim(&self, key: BlockKey) -> Claim<'_> {
        let mut index = self.index.lock();
        while index.claimed.contains(&key) {
            self.claim_released.wait(&mut index);
        }
        index.claimed.insert(key);
        if let Some(mut entry) = index.blocks.entry_mut(key) {
            entry.pin();
        }
        Claim { catalog: self, key }
    }

    /// Reserves `bytes` of space. If that needs evictions, they free `headroom` more bytes. Returns
    /// `false` if eviction cannot free enough, and an error if a victim's file cannot be removed.
    pub(crate) fn reserve(
        &self,
        bytes: u64,
        headroom: u64,
        unlink: UnlinkFn<'_>,
    ) -> io::Result<bool> {
        let target = self.capacity - headroom;
        let mut evicting = false;
        loop {
            let limit = if evicting {
                target.max(bytes)
            } else {
                self.capacity
            };
            if self.try_reserve(bytes, limit) {
                return Ok(true);
            }
            evicting = true;
            if self.evict_one(unlink)?.is_none() {
                return Ok(self.try_reserve(bytes, self.capacity));
            }
        }
    }

    fn try_reserve(&self, bytes: u64, limit: u64) -> bool {
        let mut index = self.index.lock();
        let fits = (index.used + index.unscanned).saturating_add(bytes) <= limit;
        if fits {
            index.used += bytes;
        }
        fits
    }

    /// Counts the `bytes` of a previous process's file as used, even if that exceeds the capacity.
    /// The caller must then call [`shrink`](Self::shrink).
    pub(crate) fn force_reserve(&self, bytes: u64) {
        let mut index = self.index.lock();
        index.used += bytes;
        index.unscanned = index.unscanned.saturating_sub(bytes);
    }

    /// Makes writes leave `bytes` of the unused capacity to files that are not indexed yet.
    pub(crate) fn set_unscanned(&self, bytes: u64) {
        let mut index = self.index.lock();
        index.unscanned = bytes.min(self.capacity.saturating_sub(index.used));
    }

    pub(crate) fn release_space(&self, bytes: u64) {
        self.index.lock().used -= bytes;
    }

    /// Evicts blocks until usage is within the capacity or only pinned blocks remain.
    pub(crate) fn shrink(&self, unlink: UnlinkFn<'_>) -> io::Result<()> {
        while self.index.lock().used > self.capacity {
            if self.evict_one(unlink)?.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Evicts one block and returns the number of bytes freed, or `None` if all blocks are pinned.
    pub(crate) fn evict_one(&self, unlink: UnlinkFn<'_>) -> io::Result<Option<u64>> {
        let Some((key, entry)) = self.choose_victim() else {
            return Ok(None);
        };
        let claim = Claim { catalog: self, key };
        let cost = entry.cost();
        let removed = unlink(key, cost);
        if removed.is_ok() {
            self.release_space(cost);
        } else {
            claim.restore(entry);
        }
        removed.map(|()| Some(cost))
    }

    fn choose_victim(&self) -> Option<(BlockKey, Entry)> {
        let mut index = self.index.lock();
        let (key, entry, _) = index.blocks.pop_victim()?;
        index.claimed.insert(key);
        Some((key, entry))
    }

    /// Pins the block's file against eviction until [`release`](Self::release) is called. Returns
    /// its index entry, or `None` if the block is not cached.
    pub(crate) fn hold(&self, key: BlockKey) -> Option<Entry> {
        let mut index = self.index.lock();
        let entry = *index.blocks.get(key)?;
        let hold = index
            .holds
            .entry((key, entry.generation))
            .or_insert(HoldState {
                count: 0,
                orphaned_bytes: None,
            });
        hold.count += 1;
        let first = hold.count == 1;
        if let Some(mut entry) = index.blocks.entry_mut(key).filter(|_| first) {
            entry.pin();
        }
        Some(entry)
    }

    pub(crate) fn release(&self, key: BlockKey, generation: u32) {
        let mut index = self.index.lock();
        let Some(hold) = index.holds.get_mut(&(key, generation)) else {
            return;
        };
        hold.count -= 1;
        if hold.count > 0 {
            return;
        }
        let orphaned_bytes = hold.orphaned_bytes;
        index.holds.remove(&(key, generation));
        if let Some(bytes) = orphaned_bytes {
            index.used -= bytes;
            return;
        }
        let entry = index.blocks.entry_mut(key);
        if let Some(mut entry) = entry.filter(|entry| entry.generation == generation) {
            entry.unpin();
        }
    }

    /// Finds the first block at or after slot `from`, examining a bounded number of slots. This
    /// lets a caller iterate over all blocks without copying the index.
    pub(crate) fn walk(&self, from: usize) -> WalkStep {
        let index = self.index.lock();
        let end = from
            .saturating_add(MAX_SLOTS_PER_WALK_STEP)
            .min(index.blocks.slot_count());
        for slot in from..end {
            if let Some((key, entry)) = index.blocks.at(slot) {
                return WalkStep::Block {
                    slot,
                    key: *key,
                    generation: entry.generation,
                };
            }
        }
        if end == index.blocks.slot_count() {
            WalkStep::End
        } else {
            WalkStep::Empty { next: end }
        }
    }

    /// Records that the checksums of the block's file were verified. `generation` is the version
    /// number of the verified file: if a newer file has replaced it, this does nothing.
    pub(crate) fn mark_verified(&self, key: BlockKey, generation: u32) {
        let mut index = self.index.lock();
        if let Some(mut entry) = index.blocks.entry_mut(key) {
            entry.verified |= entry.generation == generation;
        }
    }
}

/// The exclusive right to modify one block's file. It is released on drop.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    catalog: &'a Catalog,
    key: BlockKey,
}

impl Claim<'_> {
    pub(crate) fn entry(&self) -> Option<Entry> {
        self.catalog.peek(self.key)
    }

    /// Records a newly written file for the claimed block in the index, replacing any previous
    /// entry, and returns the new entry. The file's space must already be reserved. Its checksums
    /// count as not yet verified.
    pub(crate) fn publish(&self, mount: MountId, presence: Presence) -> Entry {
        let mut index = self.catalog.index.lock();
        index.generation = index.generation.wrapping_add(1);
        let entry = Entry {
            mount,
            generation: index.generation,
            block_len: len_to_u32(presence.block_len),
            present: len_to_u32(presence.present),
            last_read_end: 0,
            for_reader: false,
            was_shared: false,
            verified: false,
        };
        if let Some(old) = index.blocks.get(self.key).copied() {
            index.retire(self.key, old);
        }
        match index.blocks.entry_mut(self.key) {
            Some(mut existing) => {
                existing.set_weight(entry.cost());
                *existing = entry;
            }
            // This is the claim's pin, which is released when the claim is dropped.
            None => index.blocks.insert(self.key, entry, entry.cost()).pin(),
        }
        entry
    }

    /// Records for the eviction policy why `image`, the claimed block, was written.
    pub(crate) fn record_purpose(&self, image: &BlockImage) {
        if let Some(mut entry) = self.catalog.index.lock().blocks.entry_mut(self.key) {
            entry.for_reader = image.for_reader;
            if image.local_copy {
                entry.mark_local_copy();
            } else if image.prefetched {
                entry.mark_prefetched();
            }
        }
    }

    /// Removes the claimed block from the index, after its file has been deleted.
    pub(crate) fn remove_entry(&self) {
        let mut index = self.catalog.index.lock();
        if let Some(entry) = index.blocks.remove(self.key) {
            index.retire(self.key, entry);
        }
    }

    /// Reinserts an eviction victim whose file could not be removed.
    fn restore(&self, entry: Entry) {
        let mut index = self.catalog.index.lock();
        index.blocks.insert(self.key, entry, entry.cost()).pin();
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut index = self.catalog.index.lock();
        index.claimed.remove(&self.key);
        if let Some(mut entry) = index.blocks.entry_mut(self.key) {
            entry.unpin();
        }
        drop(index);
        self.catalog.claim_released.notify_all();
    }
}

impl Index {
    /// Releases the space of an unlinked or replaced file. If readers still hold the file, defers
    /// that until the last one releases it.
    fn retire(&mut self, key: BlockKey, entry: Entry) {
        match self.holds.get_mut(&(key, entry.generation)) {
            Some(hold) => {
                hold.orphaned_bytes = Some(entry.cost());
                // If the key is still indexed, release the pin that the hold placed on it.
                if let Some(mut existing) = self.blocks.entry_mut(key) {
                    existing.unpin();
                }
            }
            None => self.used -= entry.cost(),
        }
    }
}

fn len_to_u32(len: u64) -> u32 {
    u32::try_from(len).expect("a block is at most 256 MiB")
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::{BlockSize, ContentId};

    fn key(index: u64) -> BlockKey {
        BlockKey {
            content: ContentId::new(9),
            size: BlockSize::DEFAULT,
            index,
        }
    }

    fn catalog(capacity: u64) -> Catalog {
        Catalog::new(capacity, &PinnedContents::default())
    }

    fn put(catalog: &Catalog, index: u64) -> u64 {
        let presence = Presence {
            block_len: 4 << 20,
            present: 4 << 20,
        };
        let cost = format::disk_usage(presence);
        let claim = catalog.claim(key(index));
        assert!(catalog.reserve(cost, 0, &|_, _| Ok(())).unwrap());
        claim.publish(MountId::new(1), presence);
        cost
    }

    #[test]
    fn an_entry_costs_less_than_two_hundred_bytes() {
        let catalog = catalog(u64::MAX);
        for index in 0..100_000 {
            put(&catalog, index);
        }
        let bytes_per_entry = catalog.memory() / 100_000;
        assert!(bytes_per_entry <= 200, "{bytes_per_entry} bytes per block");
    }

    #[test]
    fn held_files_keep_their_space_after_being_unlinked() {
        let catalog = catalog(1 << 30);
        let cost = put(&catalog, 1);
        let held = catalog.hold(key(1)).unwrap();
        assert!(catalog.evict_one(&|_, _| Ok(())).unwrap().is_none());
        put(&catalog, 1);
        assert_eq!(catalog.usage().used, 2 * cost);
        catalog.release(key(1), held.generation);
        assert_eq!(catalog.usage().used, cost);
        let held = catalog.hold(key(1)).unwrap();
        catalog.claim(key(1)).remove_entry();
        assert_eq!(catalog.usage().used, cost);
        catalog.release(key(1), held.generation);
        assert_eq!(catalog.usage().used, 0);
        assert_eq!(catalog.usage().pinned, 0);
    }

    #[test]
    fn a_block_is_not_evicted_while_it_is_claimed() {
        let catalog = catalog(1 << 30);
        let cost = put(&catalog, 1);
        let claim = catalog.claim(key(1));
        assert_eq!(catalog.evict_one(&|_, _| Ok(())).unwrap(), None);
        assert_eq!(catalog.usage().pinned, cost);
        drop(claim);
        assert_eq!(catalog.usage().pinned, 0);
        let failed = catalog.evict_one(&|_, _| Err(io::ErrorKind::Other.into()));
        assert!(failed.is_err());
        assert_eq!(catalog.usage().used, cost);
        assert_eq!(catalog.evict_one(&|_, _| Ok(())).unwrap(), Some(cost));
        assert_eq!(catalog.usage().used, 0);
    }
}
