//! Recognizes a reader that skips from one record header to the next, as in an Arrow stream or a
//! tar archive. It does no I/O.
//!
//! A query of a columnar file also skips forward, and must not fetch the columns in between. It
//! differs in that it reads the footer first.

use std::ops::Range;

/// A smaller gap is probably within one header.
const MIN_GAP_BYTES: u64 = 64 << 10;
/// Concurrent requests fetch this much in about the time of the round trip that it saves.
pub(super) const MAX_GAP_BYTES: u64 = 8 << 20;
/// The number of gaps that form a pattern. Parsing a file's metadata often takes a few.
const MIN_GAPS: u32 = 4;

/// The reads of a handle that has only moved forward from the start of its file.
#[derive(Debug, Default)]
pub(super) struct Strides {
    /// The bytes that were read since the last gap.
    run: Range<u64>,
    /// The start of the run before it. The kernel's read-ahead for that run may arrive late.
    previous_start: u64,
    gaps: u32,
}

impl Strides {
    /// Adds `read`. Returns `None` if it moves backward or too far.
    pub(super) fn followed_by(mut self, read: &Range<u64>) -> Option<Self> {
        let gap = read.start.saturating_sub(self.run.end);
        if gap > MAX_GAP_BYTES || read.start < self.previous_start {
            return None;
        }
        if gap >= MIN_GAP_BYTES {
            self.previous_start = std::mem::replace(&mut self.run.start, read.start);
            self.gaps = self.gaps.saturating_add(1);
        }
        self.run.end = self.run.end.max(read.end);
        Some(self)
    }

    /// Returns whether more strides are expected.
    pub(super) fn is_pattern(&self) -> bool {
        self.gaps >= MIN_GAPS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_pattern(offsets_mib: &[u64]) -> bool {
        let mut reads = offsets_mib.iter().map(|mib| mib << 20..(mib << 20) + 4096);
        let strides = reads.try_fold(Strides::default(), |it, read| it.followed_by(&read));
        strides.is_some_and(|it| it.is_pattern())
    }

    #[test]
    fn only_repeated_short_forward_gaps_are_a_pattern() {
        assert!(is_pattern(&[0, 1, 9, 11, 14]), "uneven records");
        assert!(is_pattern(&[0, 2, 4, 2, 6, 8]), "a late read");
        assert!(!is_pattern(&[0, 2, 4, 6]), "metadata");
        assert!(!is_pattern(&[0, 20, 40, 60, 80]), "seeks in a video");
        assert!(!is_pattern(&[0, 99, 2, 4, 6, 8]), "a footer");
        assert!(!is_pattern(&[0, 7, 1, 2, 3, 4]), "a short file's footer");
        assert!(!is_pattern(&[0, 5, 9, 1, 12, 15]), "random reads");
    }
}
