//! An engine wrapper that caches empty key ranges, so that scans can skip tombstones.
//!
//! Some column families hold short-lived records, such as sessions that are renewed and pending
//! operations that complete. RocksDB keeps a tombstone for each deleted key until compaction
//! removes it, and a scan has to step over all of them. Finding out that no operation is pending
//! therefore gets slower as more operations complete. This wrapper remembers empty ranges in
//! memory, and a scan that starts inside one skips to its end. Ranges are discovered by scans, kept
//! accurate by every write, and never persisted. They do not affect the results of reads.
//!
//! Directory entries have the same problem. While a large directory is deleted in order, the search
//! for its first entry has to step over all entries that were deleted before.
//!
//! There is at most one empty range between two keys, so there are hardly more ranges than keys. A
//! full cache evicts all ranges of the column family that uses the most memory.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{
    Batch, Direction, Durability, EngineError, EngineKind, Family, KvEngine, Op, Scan, Visit,
};

/// The memory limit of the cached ranges, in bytes. A limit on their number would not suffice,
/// because a range can start at a client's cursor.
const MAX_BYTES: usize = 4 << 20;
/// The approximate memory of a cached range without its keys, in bytes.
const RANGE_OVERHEAD: usize = 128;
/// A key greater than every key in the tracked column families, whose keys all start with a small
/// tag byte or an inode ID.
const END_KEY: &[u8] = &[0xff];

/// Returns whether scans of `family` meet many tombstones, so that its empty ranges are cached.
const fn is_tracked(family: Family) -> bool {
    matches!(
        family,
        Family::Dentries | Family::Intents | Family::Effects | Family::Sessions | Family::Jobs
    )
}

/// Wraps an engine and skips known empty key ranges when scanning.
#[derive(Debug)]
pub(crate) struct GapCachingEngine {
    inner: Arc<dyn KvEngine>,
    empty_ranges: Mutex<EmptyRanges>,
}

impl GapCachingEngine {
    pub(crate) fn new(inner: Arc<dyn KvEngine>) -> Self {
        Self {
            inner,
            empty_ranges: Mutex::default(),
        }
    }

    /// Returns the end of the empty range at `start`: the next key, the start of the next cached
    /// range, or `END_KEY` if there is neither.
    fn gap_end(&self, family: Family, start: &[u8]) -> Result<Vec<u8>, EngineError> {
        let start = self.empty_ranges.lock().skip_gap(family, start);
        let end = self.empty_ranges.lock().next_start(family, &start);
        let mut next = end.clone();
        let scan = Scan::range(&start, Some(&end)).limit(1);
        self.inner.scan(family, scan, &mut |key, _| {
            next = key.to_vec();
            ControlFlow::Break(())
        })?;
        Ok(next)
    }
}

/// Key ranges that are known to contain no keys.
#[derive(Debug, Default)]
struct EmptyRanges {
    /// Maps the column family and inclusive start of each empty range to its exclusive end.
    ranges: BTreeMap<(Family, Vec<u8>), Vec<u8>>,
    /// The sum of [`range_bytes`] over `ranges`.
    bytes: usize,
    /// A sequence counter that is incremented before and after each write, so it is odd during one.
    writes: u64,
}

impl EmptyRanges {
    /// Returns the start and end of the empty range that contains `key` or ends exactly at it.
    fn range_at(&self, family: Family, key: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let up_to = (Bound::Unbounded, Bound::Included((family, key.to_vec())));
        let ((range_family, start), end) = self.ranges.range(up_to).next_back()?;
        (*range_family == family && key <= end.as_slice()).then(|| (start.clone(), end.clone()))
    }

    /// Returns the key at which a scan from `start` can begin: the end of the empty range at
    /// `start`, or else `start` itself.
    fn skip_gap(&self, family: Family, start: &[u8]) -> Vec<u8> {
        self.range_at(family, start)
            .map_or_else(|| start.to_vec(), |(_, end)| end)
    }

    /// Returns the start of the first empty range at or after `key`, or `END_KEY` if there is none.
    fn next_start(&self, family: Family, key: &[u8]) -> Vec<u8> {
        match self.ranges.range((family, key.to_vec())..).next() {
            Some(((range_family, start), _)) if *range_family == family => start.clone(),
            _ => END_KEY.to_vec(),
        }
    }

    /// Evicts the ranges of the column family that uses the most memory. Every new key splits a
    /// range, so one family can fill the cache with ranges that no scan needs.
    fn evict(&mut self) {
        let mut usage = BTreeMap::<Family, usize>::new();
        for ((family, start), end) in &self.ranges {
            *usage.entry(*family).or_default() += range_bytes(start, end);
        }
        if let Some((largest, bytes)) = usage.into_iter().max_by_key(|(_, bytes)| *bytes) {
            self.ranges.retain(|(family, _), _| *family != largest);
            self.bytes -= bytes;
        }
    }

    /// Removes the range that starts at `at`, and returns its end.
    fn remove(&mut self, at: &(Family, Vec<u8>)) -> Option<Vec<u8>> {
        let ((_, start), end) = self.ranges.remove_entry(at)?;
        self.bytes -= range_bytes(&start, &end);
        Some(end)
    }

    fn insert_range(&mut self, family: Family, start: &[u8], end: &[u8]) {
        let mut start = start.to_vec();
        let mut end = end.to_vec();
        if let Some(before) = self.range_at(family, &start) {
            start = before.0;
            end = end.max(before.1);
        }
        let within = (family, start.clone())..=(family, end.clone());
        let merged: Vec<_> = self
            .ranges
            .range(within)
            .map(|(at, _)| at.clone())
            .collect();
        for at in merged {
            end = self.remove(&at).unwrap_or_default().max(end);
        }
        self.insert_disjoint(family, start, end);
    }

    /// Adds a range that neither overlaps nor touches a cached one.
    fn insert_disjoint(&mut self, family: Family, start: Vec<u8>, end: Vec<u8>) {
        if start < end {
            self.bytes += range_bytes(&start, &end);
            self.ranges.insert((family, start), end);
        }
        if self.bytes > MAX_BYTES {
            self.evict();
        }
    }

    /// Splits the empty range that contains `key`, which now exists.
    fn on_put(&mut self, family: Family, key: &[u8]) {
        let Some((start, end)) = self
            .range_at(family, key)
            .filter(|(_, end)| key < end.as_slice())
        else {
            return;
        };
        self.remove(&(family, start.clone()));
        // A sync adds millions of directory entries in order, and each would split the rest again.
        if family != Family::Dentries {
            self.insert_range(family, &successor(key), &end);
        }
        self.insert_disjoint(family, start, key.to_vec());
    }

    /// Records that `key` was deleted, by joining it to the adjacent key ranges that are known to
    /// be empty, if there are any.
    fn on_delete(&mut self, family: Family, key: &[u8]) {
        let next = successor(key);
        let is_adjacent = self.ranges.contains_key(&(family, next.clone()));
        if is_adjacent || self.range_at(family, key).is_some() {
            self.insert_range(family, key, &next);
        }
    }
}

/// Returns the approximate memory of a cached range, in bytes.
fn range_bytes(start: &[u8], end: &[u8]) -> usize {
    RANGE_OVERHEAD + start.len() + end.len()
}

/// Returns the smallest key greater than `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

#[deny(clippy::missing_trait_methods)]
impl KvEngine for GapCachingEngine {
    fn kind(&self) -> EngineKind {
        self.inner.kind()
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.inner.get(family, key)
    }

    fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        self.inner.get_many(family, keys)
    }

    fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        if !is_tracked(family) || scan.direction == Direction::Backward || scan.is_empty() {
            return self.inner.scan(family, scan, visit);
        }
        let (writes, start) = {
            let empty_ranges = self.empty_ranges.lock();
            (
                empty_ranges.writes,
                empty_ranges.skip_gap(family, scan.start),
            )
        };
        let rest = Scan {
            start: &start,
            ..scan
        };
        let mut first = None;
        if !rest.is_empty() {
            self.inner.scan(family, rest, &mut |key, value| {
                first.get_or_insert_with(|| key.to_vec());
                visit(key, value)
            })?;
        }
        let first = match (first, scan.end) {
            (Some(first), _) => first,
            // Listing one directory must not step over the tombstones of the next.
            (None, Some(end)) if family == Family::Dentries => end.to_vec(),
            (None, Some(end)) if start.as_slice() < end => self.gap_end(family, end)?,
            (None, Some(_)) => return Ok(()),
            (None, None) => END_KEY.to_vec(),
        };
        let mut empty_ranges = self.empty_ranges.lock();
        // A scan that overlapped a write may have missed its keys, so do not cache the range then.
        if empty_ranges.writes == writes
            && writes.is_multiple_of(2)
            && scan.start < first.as_slice()
        {
            empty_ranges.insert_range(family, scan.start, &first);
        }
        Ok(())
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        let tracked_ops = batch.ops().iter().filter(|op| is_tracked(op.family()));
        let tracked_ops: Vec<Op> = tracked_ops.cloned().collect();
        {
            let mut empty_ranges = self.empty_ranges.lock();
            empty_ranges.writes += 1;
            for op in &tracked_ops {
                if let Op::Put { family, key, .. } = op {
                    empty_ranges.on_put(*family, key);
                }
            }
        }
        let written = self.inner.write(batch, durability);
        let mut empty_ranges = self.empty_ranges.lock();
        empty_ranges.writes += 1;
        written?;
        for op in &tracked_ops {
            match op {
                Op::Put { family, key, .. } => empty_ranges.on_put(*family, key),
                Op::Delete { family, key } => empty_ranges.on_delete(*family, key),
                Op::DeleteRange { .. } => {}
            }
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.inner.make_durable()
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.inner.flush()
    }

    fn checkpoint(&self, into: &Path) -> Result<(), EngineError> {
        self.inner.checkpoint(into)
    }

    fn restore(&self, from: &Path) -> Result<(), EngineError> {
        *self.empty_ranges.lock() = EmptyRanges::default();
        self.inner.restore(from)
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvEngine>, EngineError> {
        self.inner.open_copy(from)
    }

    fn free_space(&self) -> Result<u64, EngineError> {
        self.inner.free_space()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::engine::{KvEngineExt as _, MemEngine};

    #[derive(Debug, Clone)]
    enum Step {
        Write(Vec<(u8, bool)>),
        Read(u8, Option<u8>, usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let key = 0..24_u8;
        prop_oneof![
            prop::collection::vec((key.clone(), any::<bool>()), 1..5).prop_map(Step::Write),
            (key.clone(), prop::option::of(key), 1..4_usize)
                .prop_map(|(start, end, limit)| Step::Read(start, end, limit)),
        ]
    }

    #[test]
    fn a_column_family_that_fills_the_cache_does_not_displace_the_others() {
        let mut cache = EmptyRanges::default();
        cache.insert_range(Family::Effects, b"", END_KEY);
        for number in 0..2 * MAX_BYTES / RANGE_OVERHEAD {
            let key = number.to_be_bytes();
            cache.insert_range(Family::Jobs, &key, &successor(&key));
            cache.on_put(Family::Effects, &key);
            assert!(cache.bytes <= MAX_BYTES);
            cache.on_delete(Family::Effects, &key);
            assert_eq!(cache.skip_gap(Family::Effects, b""), END_KEY, "{number}");
        }
    }

    #[test]
    fn the_search_for_the_end_of_a_gap_stops_at_a_cached_range() {
        let gaps = GapCachingEngine::new(Arc::new(MemEngine::new(EngineKind::State)));
        gaps.scan_to_vec(Family::Jobs, Scan::range(b"m", None))
            .unwrap();
        assert_eq!(gaps.gap_end(Family::Jobs, b"a").unwrap(), b"m");
        assert_eq!(gaps.gap_end(Family::Effects, b"a").unwrap(), END_KEY);
    }

    #[test]
    fn filling_an_empty_directory_adds_no_ranges() {
        let mut cache = EmptyRanges::default();
        cache.insert_range(Family::Dentries, b"", END_KEY);
        for name in 0..100 {
            cache.on_put(Family::Dentries, &[name]);
        }
        assert_eq!(cache.ranges.len(), 1);
    }

    /// A client chooses the cursor at which a listing starts.
    #[test]
    fn long_cursors_do_not_enlarge_the_cache() {
        let gaps = GapCachingEngine::new(Arc::new(MemEngine::new(EngineKind::State)));
        for name in 0..250 {
            let mut batch = Batch::new();
            batch.put(Family::Dentries, vec![name + 1], "");
            gaps.write(batch, Durability::Buffered).unwrap();
            let cursor = vec![name; 64 << 10];
            let scan = Scan::range(&cursor, None);
            assert_eq!(gaps.scan_to_vec(Family::Dentries, scan).unwrap().len(), 1);
        }
        let cache = gaps.empty_ranges.lock();
        let retained: usize = cache.ranges.keys().map(|(_, start)| start.len()).sum();
        assert!(retained <= MAX_BYTES, "{retained} bytes");
    }

    proptest! {
        /// Compares scans with those of the wrapped engine, and checks that no range cached as
        /// empty contains a key.
        #[test]
        fn scans_match_the_underlying_engine(
            steps in prop::collection::vec(
                (prop_oneof![Just(Family::Dentries), Just(Family::Jobs)], step()),
                1..120,
            ),
        ) {
            let plain = Arc::new(MemEngine::new(EngineKind::State));
            let gaps = GapCachingEngine::new(Arc::<MemEngine>::clone(&plain));
            for (family, step) in steps {
                match step {
                    Step::Write(changes) => {
                        let mut batch = Batch::new();
                        for (key, present) in changes {
                            batch.set(family, vec![key], present.then(Vec::new));
                        }
                        gaps.write(batch, Durability::Buffered).unwrap();
                    }
                    Step::Read(start, end, limit) => {
                        let start = [start];
                        let end = end.map(|end| [end]);
                        let end = end.as_ref().map(|end| &end[..]);
                        let scan = Scan::range(&start, end).limit(limit);
                        let found = gaps.scan_to_vec(family, scan).unwrap();
                        prop_assert_eq!(found, plain.scan_to_vec(family, scan).unwrap());
                    }
                }
                let cache = gaps.empty_ranges.lock();
                let sizes = cache.ranges.iter().map(|((_, start), end)| range_bytes(start, end));
                prop_assert_eq!(cache.bytes, sizes.sum::<usize>());
                for ((family, start), end) in &cache.ranges {
                    let held = plain.scan_to_vec(*family, Scan::range(start, Some(end))).unwrap();
                    prop_assert!(held.is_empty(), "the cached range {start:?} to {end:?} contains {held:?}");
                }
            }
        }
    }
}
