//! A map from block keys to entries, combined with an eviction policy. Each tier keeps one under
//! its lock.
//!
//! Each key is stored once, next to its entry, in a vector indexed by the policy's slot. The hash
//! table and the policy hold only slot numbers and fingerprints. Vectors grow by one eighth, so the
//! worst-case memory per block is close to the average: about 150 bytes for a 32-byte entry,
//! including ghosts ([`EvictionMap::memory`]).
//!
//! Locking, capacity limits and the decision when to evict are left to the tiers.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::time::Duration;

use arustio_types::pinned::PinnedContents;
use arustio_types::{BlockKey, EvictionHint};
use hashbrown::HashTable;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::eviction::{EvictionPolicy, KeyFingerprint, Slot, push_with_small_growth};

/// The number of entries whose protection is updated before other threads get the tier's lock.
const PROTECTED_PER_LOCK: usize = 1024;
/// The number of entries from which the unused weight is estimated, to within a few percent.
const SAMPLED_ENTRIES: usize = 1024;
/// How long that estimate is reused, because a node checks its usage for every shared block.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// A map from block keys to entries that selects eviction victims with an [`EvictionPolicy`].
#[derive(Debug)]
pub struct EvictionMap<E> {
    table: HashTable<Slot>,
    slots: Vec<Option<(BlockKey, E)>>,
    policy: EvictionPolicy,
    /// The origin of the policy's clock.
    created: Instant,
    /// The estimate from the sample that was taken at `sampled_at`.
    unused_weight: u64,
    sampled_at: Instant,
    protected: PinnedContents,
    /// The hasher for block keys. It is randomly seeded to resist hash flooding, because clients
    /// choose the keys.
    hasher: RandomState,
}

/// A mutable handle to an entry of an [`EvictionMap`], which can also update its eviction state.
#[derive(derive_more::Deref, derive_more::DerefMut, derive_more::Debug)]
#[debug("EvictionEntry({entry:?})")]
pub struct EvictionEntry<'a, E> {
    #[deref(forward)]
    #[deref_mut(forward)]
    entry: &'a mut E,
    slot: Slot,
    policy: &'a mut EvictionPolicy,
    map_created: Instant,
}

impl<E> Default for EvictionMap<E> {
    fn default() -> Self {
        Self {
            table: HashTable::new(),
            slots: Vec::new(),
            policy: EvictionPolicy::default(),
            created: Instant::now(),
            unused_weight: 0,
            sampled_at: Instant::now(),
            protected: PinnedContents::default(),
            hasher: RandomState::new(),
        }
    }
}

impl<E> EvictionMap<E> {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns `true` if the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Returns the entry for `key`. This does not count as a use for the eviction policy.
    pub fn get(&self, key: BlockKey) -> Option<&E> {
        let slot = self.find(key, self.hasher.hash_one(key))?;
        self.at(slot.index()).map(|(_, entry)| entry)
    }

    /// Returns a handle for modifying the entry for `key` or its eviction state.
    pub fn entry_mut(&mut self, key: BlockKey) -> Option<EvictionEntry<'_, E>> {
        let slot = self.find(key, self.hasher.hash_one(key))?;
        let (_, entry) = self.slots.get_mut(slot.index())?.as_mut()?;
        Some(EvictionEntry {
            entry,
            slot,
            policy: &mut self.policy,
            map_created: self.created,
        })
    }

    /// Inserts an entry that weighs `weight` bytes. `key` must not be in the map yet.
    pub fn insert(&mut self, key: BlockKey, entry: E, weight: u64) -> EvictionEntry<'_, E> {
        let hash = self.hasher.hash_one(key);
        debug_assert!(
            self.find(key, hash).is_none(),
            "the key is already in the map"
        );
        self.policy.set_time(self.created.elapsed());
        let slot = self.policy.insert(fingerprint(hash), weight);
        self.policy
            .set_protected(slot, self.protected.contains(key));
        if slot.index() == self.slots.len() {
            push_with_small_growth(&mut self.slots, None);
        }
        let slots = &self.slots;
        let hasher = &self.hasher;
        // When the table grows, it rehashes only the slots that it already contains.
        let rehash = |slot: &Slot| hash_of(slots, hasher, *slot);
        self.table.insert_unique(hash, slot, rehash);
        let (_, entry) = self.slots[slot.index()].insert((key, entry));
        EvictionEntry {
            entry,
            slot,
            policy: &mut self.policy,
            map_created: self.created,
        }
    }

    /// Removes and returns the entry for `key`, even if it is pinned.
    pub fn remove(&mut self, key: BlockKey) -> Option<E> {
        let slot = self.remove_from_table(key)?;
        self.policy.remove(slot);
        self.slots
            .get_mut(slot.index())?
            .take()
            .map(|(_, entry)| entry)
    }

    /// Removes the next entry to evict and returns its key, value and weight. Returns `None` if
    /// there is no unpinned entry.
    pub fn pop_victim(&mut self) -> Option<(BlockKey, E, u64)> {
        self.policy.set_time(self.created.elapsed());
        let (slot, weight) = self.policy.pop_victim()?;
        let key = *self.at(slot.index())?.0;
        self.remove_from_table(key);
        let (_, entry) = self.slots.get_mut(slot.index())?.take()?;
        Some((key, entry, weight))
    }

    /// Returns whether entries that are in use are being evicted.
    pub fn is_overcommitted(&self) -> bool {
        self.policy.is_overcommitted()
    }

    /// Returns whether `weight` bytes fit in `free` bytes, or else would displace an unused entry.
    pub fn has_spare_space(&mut self, weight: u64, free: u64) -> bool {
        self.policy.set_time(self.created.elapsed());
        self.policy.has_spare_space(weight, free)
    }

    /// Estimates the total weight of the entries that are idle or unwanted, in bytes.
    pub fn unused_weight(&mut self) -> u64 {
        if self.sampled_at.elapsed() >= SAMPLE_INTERVAL {
            self.sampled_at = Instant::now();
            self.policy.set_time(self.created.elapsed());
            let slots = &self.slots;
            let indexes = (0..slots.len()).step_by(slots.len() / SAMPLED_ENTRIES + 1);
            let sample = indexes.filter(|index| slots[*index].is_some());
            self.unused_weight = self.policy.unused_weight(sample.map(Slot::at));
        }
        self.unused_weight
    }

    /// Returns whether `key` was recently evicted.
    pub fn was_recently_evicted(&self, key: BlockKey) -> bool {
        self.policy
            .was_recently_evicted(fingerprint(self.hasher.hash_one(key)))
    }

    /// Returns an iterator over all entries, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (&BlockKey, &E)> {
        self.slots.iter().flatten().map(|(key, entry)| (key, entry))
    }

    /// Returns the key and entry in a slot, or `None` if it is empty. Entries never change slots,
    /// so callers can use this to iterate incrementally.
    pub fn at(&self, slot_index: usize) -> Option<(&BlockKey, &E)> {
        self.slots
            .get(slot_index)?
            .as_ref()
            .map(|(key, entry)| (key, entry))
    }

    /// Returns the number of slots, including empty ones.
    pub fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the total weight of all entries, in bytes.
    pub fn weight(&self) -> u64 {
        self.policy.weight()
    }

    /// Returns the total weight of the pinned entries, in bytes.
    pub fn pinned_weight(&self) -> u64 {
        self.policy.pinned_weight()
    }

    /// Returns whether an entry for `key` is, or would be, protected from eviction.
    pub fn protects(&self, key: BlockKey) -> bool {
        self.protected.contains(key)
    }

    /// Returns the total weight of the protected entries, in bytes.
    pub fn protected_weight(&self) -> u64 {
        self.policy.protected_weight()
    }

    /// Protects the present and future entries of exactly `contents` from eviction, up to a total
    /// of `max_weight` bytes. `select` finds the map in the state that `lock` guards.
    ///
    /// This visits every entry, and lets other threads take the lock in between.
    pub(crate) fn protect<S>(
        lock: &Mutex<S>,
        select: impl Fn(&mut S) -> Option<&mut Self>,
        contents: &PinnedContents,
        max_weight: u64,
    ) {
        let mut state = lock.lock();
        let mut start = 0;
        while let Some(map) = select(&mut *state) {
            map.protected = contents.clone();
            map.policy.set_max_protected(max_weight);
            let end = map.slots.len().min(start + PROTECTED_PER_LOCK);
            for index in start..end {
                if let Some((key, _)) = &map.slots[index] {
                    let is_protected = contents.contains(*key);
                    map.policy.set_protected(Slot::at(index), is_protected);
                }
            }
            if end == map.slots.len() {
                return;
            }
            start = end;
            MutexGuard::bump(&mut state);
        }
    }

    /// Creates an empty map that protects the entries of `contents`, up to `max_weight` bytes.
    pub(crate) fn protecting(contents: &PinnedContents, max_weight: u64) -> Self {
        let mut map = Self {
            protected: contents.clone(),
            ..Self::default()
        };
        map.policy.set_max_protected(max_weight);
        map
    }

    /// Returns the memory used by the map in bytes, excluding allocations that the entries own.
    pub fn memory(&self) -> u64 {
        let slots = self.slots.capacity() * size_of::<Option<(BlockKey, E)>>();
        (slots + self.table.allocation_size()) as u64 + self.policy.memory()
    }

    fn find(&self, key: BlockKey, hash: u64) -> Option<Slot> {
        let has_key = |slot: &Slot| {
            self.at(slot.index())
                .is_some_and(|(other, _)| *other == key)
        };
        self.table.find(hash, has_key).copied()
    }

    /// Removes `key` from the hash table and returns its slot. The slot must still hold the key.
    fn remove_from_table(&mut self, key: BlockKey) -> Option<Slot> {
        let hash = self.hasher.hash_one(key);
        let slots = &self.slots;
        let has_key = |slot: &Slot| {
            let stored = slots.get(slot.index()).and_then(Option::as_ref);
            stored.is_some_and(|(other, _)| *other == key)
        };
        let found = self.table.find_entry(hash, has_key).ok()?;
        Some(found.remove().0)
    }
}

fn hash_of<E>(slots: &[Option<(BlockKey, E)>], hasher: &RandomState, slot: Slot) -> u64 {
    let stored = slots.get(slot.index()).and_then(Option::as_ref);
    stored.map_or(0, |(key, _)| hasher.hash_one(key))
}

/// Returns whether `range` starts where the previous read of the block ended, and updates
/// `last_read_end`. Callers do not count such a read as another use of the block. Otherwise a
/// single scan in small reads would make the block look popular to the eviction policy.
pub(crate) fn is_sequential_read(last_read_end: &mut u32, range: &Range<u64>) -> bool {
    // Saturate: blocks are shorter than 4 GiB, but a read may extend past the end.
    let end = u32::try_from(range.end).unwrap_or(u32::MAX);
    let previous_end = std::mem::replace(last_read_end, end);
    range.start > 0 && range.start == u64::from(previous_end)
}

/// Derives a fingerprint from the middle bits of `hash`, because the hash table uses the lowest and
/// highest bits.
fn fingerprint(hash: u64) -> KeyFingerprint {
    KeyFingerprint((hash >> 24) as u32)
}

impl<E> EvictionEntry<'_, E> {
    /// Records a use of the entry. Returns whether it is the first use of a prefetched entry.
    pub fn touch(&mut self) -> bool {
        self.policy.set_time(self.map_created.elapsed());
        self.policy.touch(self.slot)
    }

    /// Applies an eviction hint, which promotes or demotes the entry.
    pub fn hint(&mut self, hint: EvictionHint) {
        self.policy.set_time(self.map_created.elapsed());
        match hint {
            EvictionHint::Wanted => self.policy.promote(self.slot),
            EvictionHint::Unwanted => self.policy.demote(self.slot),
        }
    }

    /// Marks the entry as a copy of another node's block, which is evicted early.
    pub fn mark_local_copy(&mut self) {
        self.policy.mark_local_copy(self.slot);
    }

    /// Marks the entry as prefetched, so that it is evicted early until it is read.
    pub fn mark_prefetched(&mut self) {
        self.policy.mark_prefetched(self.slot);
    }

    /// Sets the entry's weight, in bytes.
    pub fn set_weight(&mut self, weight: u64) {
        self.policy.set_weight(self.slot, weight);
    }

    /// Protects the entry from eviction until a matching call to [`unpin`](Self::unpin).
    pub fn pin(&mut self) {
        self.policy.pin(self.slot);
    }

    /// Releases one pin on the entry.
    pub fn unpin(&mut self) {
        self.policy.unpin(self.slot);
    }
}

/// Returns how many bytes of a tier can be protected. Pins are admitted only up to a lower share,
/// but a node receives more pinned blocks when another one fails, and must still cache other data.
pub(crate) fn max_protected_bytes(capacity: u64) -> u64 {
    capacity - capacity / 10
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{SeededRng, small_key};
    use std::collections::HashMap;

    /// A stand-in with the same size as an index entry of the disk tier.
    type Entry = (u64, [u32; 5], [bool; 3]);

    #[test]
    fn behaves_like_a_hash_map_that_drops_evicted_entries() {
        let mut rng = SeededRng::new(5);
        let mut map: EvictionMap<u64> = EvictionMap::default();
        let mut model: HashMap<BlockKey, u64> = HashMap::new();
        for round in 0..20_000 {
            let key = small_key(1, rng.below(300));
            match rng.below(10) {
                0 => assert_eq!(map.remove(key), model.remove(&key)),
                1 => {
                    if let Some((key, entry, weight)) = map.pop_victim() {
                        assert_eq!(weight, 7);
                        assert_eq!(model.remove(&key), Some(entry));
                        assert!(map.get(key).is_none());
                    }
                }
                2..=5 if map.get(key).is_none() => {
                    map.insert(key, round, 7);
                    model.insert(key, round);
                }
                _ => {
                    if let Some(mut map_entry) = map.entry_mut(key) {
                        map_entry.touch();
                        *map_entry += 1;
                    }
                    if let Some(entry) = model.get_mut(&key) {
                        *entry += 1;
                    }
                }
            }
            assert_eq!(map.get(key), model.get(&key));
            assert_eq!(map.len(), model.len());
        }
        let all: HashMap<_, _> = map.iter().map(|(key, entry)| (*key, *entry)).collect();
        assert_eq!(all, model);
    }

    /// Checks that the memory per entry, including the records of evicted keys, is about the same
    /// at every map size. This includes the sizes just before and after the map's tables and
    /// vectors grow.
    #[test]
    fn an_entry_costs_about_the_same_at_any_size() {
        let mut map: EvictionMap<Entry> = EvictionMap::default();
        let mut worst_case = 0;
        let mut index = 0;
        for _ in 0..200_000 {
            map.insert(small_key(1, index), Entry::default(), 1);
            index += 1;
            // Evict one entry in four, which leaves a ghost.
            if index % 4 == 0 {
                map.pop_victim();
            }
            if map.len() > 4096 {
                worst_case = worst_case.max(map.memory() / map.len() as u64);
            }
        }
        assert!(
            worst_case <= 175,
            "{worst_case} bytes per entry in the worst case"
        );
        let final_cost = map.memory() / map.len() as u64;
        assert!(
            final_cost <= 160,
            "{final_cost} bytes per entry with {} entries",
            map.len()
        );
    }
}
