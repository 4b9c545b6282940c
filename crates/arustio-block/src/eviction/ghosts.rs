//! The ghost queue of S3-FIFO: the fingerprints of recently evicted keys.
//!
//! It is a set-associative hash table that stores each ghost's fingerprint and its eviction time,
//! measured in evictions. A ghost expires after as many evictions as there are keys in the cache.
//! In a full bucket the oldest ghost is replaced, so some expire early. The table has one 8-byte
//! slot per key, rounded up to a power of two, which makes 8 to 16 bytes per cached key regardless
//! of the key type.

use super::KeyFingerprint;

/// Ghosts (records of recently evicted keys) per hash bucket: few enough to scan linearly, and
/// enough for buckets to fill evenly.
const BUCKET_SIZE: usize = 8;
/// Minimum number of ghosts (records of recently evicted keys) to retain, however few keys the
/// cache has.
const MIN_GHOSTS: usize = 64;

#[derive(Debug, Clone, Copy, Default)]
struct Ghost {
    fingerprint: KeyFingerprint,
    /// The value of the eviction counter when the key was evicted, or 0 for an empty slot.
    evicted_at: u32,
}

#[derive(Debug, Default)]
pub(super) struct Ghosts {
    /// The hash buckets. Once allocated, their number is a power of two.
    buckets: Vec<[Ghost; BUCKET_SIZE]>,
    evictions: u32,
}

impl Ghosts {
    /// Records an evicted key. `key_count` is the number of keys that remain in the cache.
    pub(super) fn add(&mut self, fingerprint: KeyFingerprint, key_count: usize) {
        self.grow(key_count);
        // Skip 0, which marks an empty slot. When the counter wraps after 2^32 evictions, old
        // ghosts may appear new.
        self.evictions = self.evictions.checked_add(1).unwrap_or(1);
        let now = self.evictions;
        if let Some(bucket) = self.bucket(fingerprint) {
            insert_into_bucket(
                bucket,
                Ghost {
                    fingerprint,
                    evicted_at: now,
                },
                now,
            );
        }
    }

    /// Removes the record of a key's recent eviction (its ghost). Returns `true` if the record
    /// existed and had not expired. A record expires after `key_count` further evictions, where
    /// `key_count` is the number of keys in the cache.
    pub(super) fn take(&mut self, fingerprint: KeyFingerprint, key_count: usize) -> bool {
        let found = self.contains(fingerprint, key_count);
        if let Some(bucket) = self.bucket(fingerprint).filter(|_| found) {
            let same =
                |ghost: &&mut Ghost| ghost.evicted_at != 0 && ghost.fingerprint == fingerprint;
            bucket
                .iter_mut()
                .filter(same)
                .for_each(|ghost| ghost.evicted_at = 0);
        }
        found
    }

    pub(super) fn contains(&self, fingerprint: KeyFingerprint, key_count: usize) -> bool {
        let bucket = self.buckets.get(fingerprint.0 as usize & self.mask());
        let is_live =
            |ghost: &Ghost| ghost.fingerprint == fingerprint && self.is_live(ghost, key_count);
        bucket.is_some_and(|bucket| bucket.iter().any(is_live))
    }

    pub(super) fn memory(&self) -> u64 {
        (self.buckets.capacity() * size_of::<[Ghost; BUCKET_SIZE]>()) as u64
    }

    /// Returns the fingerprints of the recently evicted keys whose records have not expired, oldest
    /// first. `key_count` is the number of keys in the cache, which determines the expiry.
    #[cfg(test)]
    pub(super) fn walk(&self, key_count: usize) -> Vec<KeyFingerprint> {
        let all = self.buckets.iter().flatten();
        let mut all: Vec<&Ghost> = all.filter(|ghost| self.is_live(ghost, key_count)).collect();
        all.sort_by_key(|ghost| ghost.evicted_at);
        all.into_iter().map(|ghost| ghost.fingerprint).collect()
    }

    fn is_live(&self, ghost: &Ghost, key_count: usize) -> bool {
        let age = self.evictions.wrapping_sub(ghost.evicted_at) as usize;
        ghost.evicted_at != 0 && age < key_count.max(MIN_GHOSTS)
    }

    fn mask(&self) -> usize {
        self.buckets.len().wrapping_sub(1)
    }

    fn bucket(&mut self, fingerprint: KeyFingerprint) -> Option<&mut [Ghost; BUCKET_SIZE]> {
        let index = fingerprint.0 as usize & self.mask();
        self.buckets.get_mut(index)
    }

    /// Grows the table to hold one ghost (record of an evicted key) for each of the `key_count`
    /// cached keys. Like the table of cached keys, it never shrinks.
    fn grow(&mut self, key_count: usize) {
        let bucket_count = key_count
            .max(MIN_GHOSTS)
            .div_ceil(BUCKET_SIZE)
            .next_power_of_two();
        if bucket_count <= self.buckets.len() {
            return;
        }
        let now = self.evictions;
        let old_buckets =
            std::mem::replace(&mut self.buckets, vec![Default::default(); bucket_count]);
        for ghost in old_buckets
            .into_iter()
            .flatten()
            .filter(|ghost| ghost.evicted_at != 0)
        {
            if let Some(bucket) = self.bucket(ghost.fingerprint) {
                insert_into_bucket(bucket, ghost, now);
            }
        }
    }
}

/// Stores `new`, the record of an evicted key, in `bucket`. It overwrites a record with the same
/// fingerprint if there is one. Otherwise it takes an empty slot or, if the bucket is full,
/// replaces the oldest record. `now` is the current eviction count.
fn insert_into_bucket(bucket: &mut [Ghost; BUCKET_SIZE], new: Ghost, now: u32) {
    let rank = |ghost: &&mut Ghost| match ghost.evicted_at {
        evicted_at if evicted_at != 0 && ghost.fingerprint == new.fingerprint => u64::MAX,
        0 => u64::MAX - 1,
        evicted_at => u64::from(now.wrapping_sub(evicted_at)),
    };
    if let Some(victim) = bucket.iter_mut().max_by_key(rank) {
        *victim = new;
    }
}
