//! The *ghosts* of the eviction policy: the fingerprints and read histories of evicted keys.
//!
//! They are stored in a set-associative hash table, which is allocated at the first eviction. If a
//! full bucket always dropped its oldest ghost, none would survive an epoch over a data set that is
//! larger than the table. Ghosts therefore age at different, pseudorandom rates.

use super::KeyFingerprint;
use super::history::{PolicyTime, ReadHistory};

/// Ghosts per hash bucket: few enough to scan linearly, and enough for buckets to fill evenly.
const BUCKET_SIZE: usize = 16;
/// The size of the table, relative to the number of cached keys.
const GHOSTS_PER_KEY: usize = 2;
/// The minimum size of the table, however few keys the cache has.
const MIN_GHOSTS: usize = 64;
/// How many bits of a fingerprint select the rate at which its ghost ages. More bits suit larger
/// data sets, but leave more ghosts of old scans in the table.
const AGING_RATE_BITS: u32 = 4;

#[derive(Debug, Clone, Copy, Default)]
struct Ghost {
    /// The key's nonzero [`tag`], or 0 for an empty slot.
    tag: u32,
    history: ReadHistory,
}

#[derive(Debug, Default)]
pub(super) struct Ghosts {
    buckets: Vec<[Ghost; BUCKET_SIZE]>,
}

impl Ghosts {
    /// Grows the table to suit a cache of `key_count` keys. It never shrinks.
    pub(super) fn reserve(&mut self, key_count: usize, now: PolicyTime) {
        let bucket_count = (key_count * GHOSTS_PER_KEY).max(MIN_GHOSTS) / BUCKET_SIZE;
        // Growing by at least 25% amortizes the rehashing.
        if bucket_count <= self.buckets.len() + self.buckets.len() / 4 {
            return;
        }
        let old = std::mem::replace(&mut self.buckets, vec![Default::default(); bucket_count]);
        for ghost in old.into_iter().flatten().filter(|ghost| ghost.tag != 0) {
            self.add(KeyFingerprint(ghost.tag), ghost.history, now);
        }
    }

    /// Records an evicted key, in place of another one if its bucket is full.
    pub(super) fn add(
        &mut self,
        fingerprint: KeyFingerprint,
        history: ReadHistory,
        now: PolicyTime,
    ) {
        let tag = tag(fingerprint);
        let index = self.bucket_index(tag);
        let bucket = self.buckets.get_mut(index).into_iter().flatten();
        if let Some(replaced) = bucket.max_by_key(|ghost| ghost.weighted_age(now)) {
            *replaced = Ghost { tag, history };
        }
    }

    /// Removes a key's ghost and returns its history.
    pub(super) fn take(&mut self, fingerprint: KeyFingerprint) -> Option<ReadHistory> {
        let tag = tag(fingerprint);
        let index = self.bucket_index(tag);
        let bucket = self.buckets.get_mut(index)?;
        let ghost = bucket.iter_mut().find(|ghost| ghost.tag == tag)?;
        Some(std::mem::take(ghost).history)
    }

    pub(super) fn contains(&self, fingerprint: KeyFingerprint) -> bool {
        let tag = tag(fingerprint);
        let bucket = self.buckets.get(self.bucket_index(tag));
        bucket.is_some_and(|bucket| bucket.iter().any(|ghost| ghost.tag == tag))
    }

    pub(super) fn memory(&self) -> u64 {
        (self.buckets.capacity() * size_of::<[Ghost; BUCKET_SIZE]>()) as u64
    }

    fn bucket_index(&self, tag: u32) -> usize {
        tag as usize % self.buckets.len().max(1)
    }
}

impl Ghost {
    /// Returns the rank by which a full bucket replaces its ghosts, highest first.
    fn weighted_age(&self, now: PolicyTime) -> u64 {
        if self.tag == 0 {
            return u64::MAX;
        }
        let aging_rate = (self.tag >> (u32::BITS - AGING_RATE_BITS)) + 1;
        u64::from(self.history.age_ticks(now)) * u64::from(aging_rate)
    }
}

fn tag(fingerprint: KeyFingerprint) -> u32 {
    fingerprint.0.max(1)
}
