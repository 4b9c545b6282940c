//! The key ranges of one mount that were listed recursively, each usually by one page.
//!
//! Ranges never overlap, and each key has the record of the newest listing that covered it. A range
//! is listed again from the same key, so its boundaries stay stable while the store does.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use arustio_types::FsPath;
use arustio_types::meta::sync::{MAX_CONCURRENT_PAGES, PathRange};

use super::Record;
use super::demand::PAGE_KEYS;

/// The number of keys from which a range or directory uses its request well.
pub(super) const MIN_FULL_RANGE_KEYS: usize = PAGE_KEYS / 2;
/// The number of keys from which a fresh range ends a scan. A smaller one is listed again.
const MIN_RETAINED_KEYS: usize = PAGE_KEYS / 10;
/// The maximum number of neighbors on each side that are examined to plan a scan.
const MAX_NEIGHBORS: usize = 256;
/// The memory of a range apart from its text, in bytes. Nodes of the map may be half empty.
const RANGE_OVERHEAD_BYTES: usize = 2 * size_of::<(String, Range)>();

/// Disjoint ranges, by their first path key.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    by_start: BTreeMap<String, Range>,
    bytes: usize,
}

#[derive(Debug, Clone)]
pub(super) struct Range {
    pub(super) to: String,
    /// The directory whose prefix was listed.
    pub(super) root: FsPath,
    pub(super) record: Record,
}

impl Range {
    pub(super) fn is_full(&self) -> bool {
        self.record.keys >= MIN_FULL_RANGE_KEYS
    }

    fn bytes(&self, from: &str) -> usize {
        RANGE_OVERHEAD_BYTES + from.len() + self.to.len() + self.root.as_str().len()
    }
}

impl Ranges {
    /// Returns an estimate of the memory in use.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the range that contains `key`, and its start.
    pub(super) fn find(&self, key: &str) -> Option<(&String, &Range)> {
        self.backward_from(key)
            .next()
            .filter(|(_, range)| key < range.to.as_str())
    }

    pub(super) fn find_mut(&mut self, key: &str) -> Option<&mut Range> {
        let mut before = self
            .by_start
            .range_mut::<str, _>((Unbounded, Included(key)));
        let (_, range) = before.next_back()?;
        (key < range.to.as_str()).then_some(range)
    }

    /// Returns whether the range of `key` has been in demand since `since`. The remainder of a page
    /// gets few lookups, so it shares the demand of the range before it.
    pub(super) fn is_in_demand(&self, key: &str, since: Duration) -> bool {
        let Some((from, range)) = self.find(key) else {
            return false;
        };
        let continues = |(_, before): (_, &Range)| {
            before.to == *from && before.root == range.root && before.record.demand.is_high(since)
        };
        range.record.demand.is_high(since)
            || !range.is_full() && self.backward_from(key).nth(1).is_some_and(continues)
    }

    /// Returns the oldest record of the ranges that cover all keys under `dir`. Fails with the first
    /// key that has no range, or whose record `is_accepted` rejects.
    pub(super) fn oldest_under(
        &self,
        dir: &FsPath,
        mut is_accepted: impl FnMut(&Record) -> bool,
    ) -> Result<Record, String> {
        let all = PathRange::under(dir);
        let mut accepted = |key: &str| match self.find(key) {
            Some((_, range)) if is_accepted(&range.record) => Ok(range),
            _ => Err(key.to_owned()),
        };
        let mut range = accepted(&all.from)?;
        let mut oldest = range.record;
        while range.to < all.to {
            range = accepted(&range.to)?;
            oldest = Record {
                has_unusable: oldest.has_unusable || range.record.has_unusable,
                ..std::cmp::min_by_key(oldest, range.record, |it| it.started.elapsed)
            };
        }
        Ok(oldest)
    }

    /// Returns the keys to list in order to renew the range of `key`. They include the following
    /// ranges that fit into the same page.
    pub(super) fn renewal_of(&self, key: &str) -> Option<PathRange> {
        let (from, range) = self.find(key)?;
        let mut renewal = PathRange::under(&range.root);
        renewal.from.clone_from(from);
        let mut keys = range.record.keys;
        let end = self.forward_from(key).find(|(_, next)| {
            keys += next.record.keys;
            keys > PAGE_KEYS
        });
        if let Some((end, _)) = end {
            renewal.to = renewal.to.min(end.clone());
        }
        Some(renewal)
    }

    /// Returns the expired ranges that follow `renewal` without a gap, as many as there are fresh ones
    /// before it. A walk thus doubles its concurrency with each step.
    pub(super) fn renewals_after(
        &self,
        renewal: &PathRange,
        is_fresh: impl Fn(&Record) -> bool,
    ) -> Vec<PathRange> {
        let before = self.backward_from(&renewal.from).skip(1);
        let walked = before.take_while(|(_, range)| is_fresh(&range.record));
        let next = |previous: &PathRange| {
            let (from, range) = self.find(&previous.to)?;
            let is_due = *from == previous.to && !is_fresh(&range.record);
            self.renewal_of(from)
                .filter(|it| is_due && it.root == renewal.root)
        };
        let following = std::iter::successors(next(renewal), next);
        following
            .take(walked.take(MAX_CONCURRENT_PAGES - 1).count())
            .collect()
    }

    /// Returns the ranges that start in `keys`, except for one at its very start.
    pub(super) fn starting_in(&self, keys: &PathRange) -> impl Iterator<Item = (&String, &Range)> {
        let bounds = (Excluded(keys.from.as_str()), Excluded(keys.to.as_str()));
        self.by_start.range::<str, _>(bounds)
    }

    /// Returns the keys under `root` around `key` that no range worth retaining covers.
    pub(super) fn gap_around(
        &self,
        key: &str,
        root: &FsPath,
        is_fresh: impl Fn(&Record) -> bool,
    ) -> PathRange {
        let is_retained = |(_, range): &(_, &Range)| {
            range.is_full() || range.record.keys >= MIN_RETAINED_KEYS && is_fresh(&range.record)
        };
        let mut gap = PathRange::under(root);
        if let Some((_, before)) = self.backward_from(key).find(is_retained) {
            gap.from = gap.from.max(before.to.clone());
        }
        if let Some((end, _)) = self.forward_from(key).find(is_retained) {
            gap.to = gap.to.min(end.clone());
        }
        gap
    }

    /// Records a listing of `listed`, except for the keys that have a record that is not older.
    pub(super) fn insert(&mut self, listed: &PathRange, mut record: Record) {
        let Some(PathRange { root, from, to }) = listed.within(&listed.root) else {
            return;
        };
        let mut first = &from;
        if let Some((start, previous)) = self.find(&from) {
            first = start;
            record.demand = previous.record.demand.renewed();
        }
        let overlapping = self.by_start.range::<String, _>(first..&to);
        let overlapping: Vec<_> = overlapping
            .map(|(start, old)| (start.clone(), old.clone()))
            .collect();
        let mut next = from.clone();
        let mut parts = Vec::new();
        for (start, mut old) in overlapping {
            if old.record.started.elapsed >= record.started.elapsed {
                parts.push((std::mem::replace(&mut next, old.to), start));
                continue;
            }
            self.remove(&start);
            // The sizes of the remainders are estimates until they are listed.
            let remainders = usize::from(start < from) + usize::from(to < old.to);
            old.record.keys = old.record.keys.saturating_sub(record.keys) / remainders.max(1);
            self.put(to.clone(), old.clone());
            self.put(
                start,
                Range {
                    to: from.clone(),
                    ..old
                },
            );
        }
        parts.push((next, to));
        parts.retain(|(from, to)| from < to);
        record.keys /= parts.len().max(1);
        for (from, to) in parts {
            let root = root.clone();
            self.put(from, Range { to, root, record });
        }
    }

    /// Evicts the oldest quarter of the ranges, and at least one.
    pub(super) fn evict_oldest(&mut self) {
        let ranges = self.by_start.iter();
        let mut by_age: Vec<_> = ranges
            .map(|(from, range)| (range.record.started.elapsed, from.clone()))
            .collect();
        by_age.sort_unstable();
        for (_, from) in by_age.iter().take(by_age.len().div_ceil(4)) {
            self.remove(from);
        }
    }

    /// Adds a range that overlaps no other, unless it is empty.
    fn put(&mut self, from: String, range: Range) {
        if from < range.to {
            self.bytes += range.bytes(&from);
            self.by_start.insert(from, range);
        }
    }

    fn remove(&mut self, from: &str) {
        if let Some(range) = self.by_start.remove(from) {
            self.bytes -= range.bytes(from);
        }
    }

    /// Returns the nearest ranges that start at or before `key`.
    fn backward_from<'a>(
        &'a self,
        key: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Range)> + use<'a> {
        self.by_start
            .range::<str, _>((Unbounded, Included(key)))
            .rev()
            .take(MAX_NEIGHBORS)
    }

    /// Returns the nearest ranges that start after `key`.
    fn forward_from<'a>(
        &'a self,
        key: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Range)> + use<'a> {
        self.by_start
            .range::<str, _>((Excluded(key), Unbounded))
            .take(MAX_NEIGHBORS)
    }
}
