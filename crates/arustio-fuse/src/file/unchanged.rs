//! Tracks which bytes of a staging file still equal its base version, so the store can copy them.

use std::collections::BTreeSet;
use std::ops::Range;

/// The granularity, in bytes, at which modified ranges of a file are tracked.
const CELL: u64 = 1 << 20;

/// A conservative set of unchanged bytes: it may omit some, but never includes a modified one.
#[derive(Debug, Default, Clone)]
pub(super) struct Unchanged {
    /// No byte at or after this offset is in the set.
    pub(super) end: u64,
    modified: BTreeSet<u64>,
}

impl Unchanged {
    /// Returns the set of the first `size` bytes.
    pub(super) fn all(size: u64) -> Self {
        Self {
            end: size,
            modified: BTreeSet::new(),
        }
    }

    /// Removes `range` from the set.
    pub(super) fn change(&mut self, range: &Range<u64>) {
        if range.end >= self.end {
            self.end = self.end.min(range.start)
        } else {
            self.modified.extend(cells(range))
        }
    }

    pub(super) fn covers(&self, range: &Range<u64>) -> bool {
        range.end <= self.end && self.modified.range(cells(range)).next().is_none()
    }
}

fn cells(range: &Range<u64>) -> Range<u64> {
    range.start / CELL..range.end.div_ceil(CELL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modified_range_is_never_reported_as_unchanged() {
        let edges = [0, 1, CELL - 1, CELL, CELL + 1, 2 * CELL, 3 * CELL, u64::MAX];
        let ranges = edges.iter().flat_map(|from| edges.map(|to| *from..to));
        let ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        for change in &ranges {
            let mut unchanged = Unchanged::all(3 * CELL);
            unchanged.change(change);
            let touched = |range: &Range<u64>| range.start < change.end && change.start < range.end;
            for range in ranges.iter().filter(|range| touched(range)) {
                assert!(!unchanged.covers(range), "{change:?} {range:?}");
            }
            let cell = CELL..2 * CELL;
            assert_eq!(unchanged.covers(&cell), !touched(&cell), "{change:?}");
        }
    }
}
