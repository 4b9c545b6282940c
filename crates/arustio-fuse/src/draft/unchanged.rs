//! Which bytes of a draft are still those of the version that the store has, and need not be sent again.

use std::collections::BTreeSet;
use std::ops::Range;

/// Changes are remembered by cells of so many bytes.
const CELL: u64 = 1 << 20;

/// Errs on one side only: what was changed is never said to be unchanged.
#[derive(Debug, Default)]
pub(super) struct Unchanged {
    /// Nothing from here on is.
    pub(super) end: u64,
    changed: BTreeSet<u64>,
}

impl Unchanged {
    /// All of a version of this size.
    pub(super) fn all(size: u64) -> Self {
        Self {
            end: size,
            changed: BTreeSet::new(),
        }
    }

    pub(super) fn change(&mut self, range: &Range<u64>) {
        match range.end >= self.end {
            true => self.end = self.end.min(range.start),
            false => self.changed.extend(cells(range)),
        }
    }

    pub(super) fn covers(&self, range: &Range<u64>) -> bool {
        range.end <= self.end && self.changed.range(cells(range)).next().is_none()
    }
}

fn cells(range: &Range<u64>) -> Range<u64> {
    range.start / CELL..range.end.div_ceil(CELL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_a_change_touches_is_unchanged() {
        let edges = [0, 1, CELL - 1, CELL, CELL + 1, 2 * CELL, 3 * CELL, u64::MAX];
        let ranges = edges.iter().flat_map(|from| edges.map(|to| *from..to));
        let ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        for change in &ranges {
            let mut unchanged = Unchanged::all(3 * CELL);
            unchanged.change(change);
            let touched = |asked: &Range<u64>| asked.start < change.end && change.start < asked.end;
            for asked in ranges.iter().filter(|asked| touched(asked)) {
                assert!(!unchanged.covers(asked), "{change:?} {asked:?}");
            }
            let cell = CELL..2 * CELL;
            assert_eq!(unchanged.covers(&cell), !touched(&cell), "{change:?}");
        }
    }
}
