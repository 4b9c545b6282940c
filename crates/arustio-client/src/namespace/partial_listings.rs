//! Decides when to complete a store listing that its consumer has abandoned.
//!
//! Only a complete listing makes a directory fresh. GDAL reads the first 1,000 entries at every
//! `open`, and would otherwise list the store each time. An attempt is bounded in proportion to the
//! listings that were abandoned before it, so a huge directory adds only a constant.

use std::num::NonZeroUsize;

use arustio_types::FsPath;
use lru::LruCache;
use parking_lot::Mutex;

/// The number of entries that each abandoned listing adds to an attempt, which is 8 `LIST` requests.
const ENTRIES_PER_LISTING: usize = 8_000;
/// The factor by which an attempt is larger than the previous one, if that did not reach the end.
const GROWTH_FACTOR: usize = 4;
/// The size of the largest attempt. A larger directory would expire soon after it was listed.
const MAX_ENTRIES: usize = 128_000;
const MAX_DIRS: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();

/// The directories whose store listings were abandoned.
#[derive(Debug)]
pub(crate) struct PartialListings(Mutex<LruCache<FsPath, Budget>>);

#[derive(Debug)]
struct Budget {
    /// The entries that the listings since the last attempt have added.
    earned_entries: usize,
    /// The size of the next attempt.
    attempt_entries: usize,
}

impl Default for PartialListings {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_DIRS)))
    }
}

impl PartialListings {
    /// Counts an abandoned listing of `dir`. If an attempt to complete it is due, returns the
    /// maximum number of entries to list.
    pub(super) fn record_abandoned(&self, dir: &FsPath) -> Option<usize> {
        let mut dirs = self.0.lock();
        let budget = dirs.get_or_insert_mut(dir.clone(), || Budget {
            earned_entries: 0,
            attempt_entries: ENTRIES_PER_LISTING,
        });
        budget.earned_entries = budget.earned_entries.saturating_add(ENTRIES_PER_LISTING);
        if budget.earned_entries < budget.attempt_entries || budget.attempt_entries > MAX_ENTRIES {
            return None;
        }
        budget.earned_entries = 0;
        Some(budget.attempt_entries)
    }

    /// Records that `dir` has more than `entries` entries.
    pub(super) fn record_larger_than(&self, dir: &FsPath, entries: usize) {
        if let Some(budget) = self.0.lock().peek_mut(dir) {
            budget.attempt_entries = entries * GROWTH_FACTOR;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_directory_gets_three_bounded_attempts() {
        let (listings, dir) = (PartialListings::default(), FsPath::root());
        let attempt = |number| {
            let entries = listings.record_abandoned(&dir)?;
            listings.record_larger_than(&dir, entries);
            Some((number, entries))
        };
        let attempts: Vec<_> = (1..=1_000).filter_map(attempt).collect();
        assert_eq!(attempts, [(1, 8_000), (5, 32_000), (21, 128_000)]);
    }
}
