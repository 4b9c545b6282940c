//! Coalesces data from the store into larger cache fill requests.
//!
//! A block that is filled in one request reaches a node on this host, and the readers that wait
//! there, as a file descriptor. In parts it is copied three more times, so parts are sent only if the
//! store is slow.

use std::time::Duration;

use tokio::time::Instant;

use crate::read::fetch::BlockPiece;

/// How long data is buffered at most, which delays the readers that wait for it. A block takes
/// hundreds of milliseconds to arrive when dozens of requests share the host's link.
pub(super) const COALESCE_DELAY: Duration = Duration::from_secs(1);
/// Buffered data is flushed once it reaches this many bytes.
const MAX_COALESCED_BYTES: u64 = 8 << 20;

/// Buffers data that was read from the store until it should be sent to a block node for caching.
/// It does no I/O.
#[derive(Debug)]
pub(super) struct FillCoalescer {
    max_delay: Duration,
    buffered: Option<CoalescedRun>,
}

#[derive(Debug)]
struct CoalescedRun {
    block_piece: BlockPiece,
    length: u64,
    since: Instant,
}

impl FillCoalescer {
    /// Creates a coalescer that buffers data for at most `max_delay`.
    pub(super) fn new(max_delay: Duration) -> Self {
        Self {
            max_delay,
            buffered: None,
        }
    }

    /// Appends `block_piece`, which must directly follow the buffered data. Returns the buffered
    /// data if it should be sent now, because it is large enough, is old enough or has reached
    /// `end`. `end` is the file offset at which the current block, or the range being fetched,
    /// ends.
    pub(super) fn push(
        &mut self,
        block_piece: BlockPiece,
        end: u64,
        now: Instant,
    ) -> Option<BlockPiece> {
        let length = block_piece.length();
        if length == 0 {
            return None;
        }
        let buffered = self.buffered.get_or_insert_with(|| CoalescedRun {
            block_piece: BlockPiece {
                offset: block_piece.offset,
                pieces: Vec::new(),
            },
            length: 0,
            since: now,
        });
        buffered.block_piece.pieces.extend(block_piece.pieces);
        buffered.length += length;
        let reaches_end = buffered.block_piece.offset + buffered.length >= end;
        let is_overdue = now.duration_since(buffered.since) >= self.max_delay;
        let should_flush = reaches_end || is_overdue || buffered.length >= MAX_COALESCED_BYTES;
        if should_flush { self.take() } else { None }
    }

    /// Returns when the buffered data must be sent, or `None` if the buffer is empty.
    pub(super) fn flush_deadline(&self) -> Option<Instant> {
        let since = self.buffered.as_ref().map(|buffered| buffered.since);
        since.map(|since| since + self.max_delay)
    }

    /// Removes and returns all buffered data.
    pub(super) fn take(&mut self) -> Option<BlockPiece> {
        self.buffered.take().map(|buffered| buffered.block_piece)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const KIB: u64 = 1 << 10;

    fn block_piece(offset: u64, length: u64) -> BlockPiece {
        let piece = Bytes::from(vec![0; usize::try_from(length).unwrap()]);
        BlockPiece {
            offset,
            pieces: vec![piece],
        }
    }

    fn offset_and_length(block_piece: Option<BlockPiece>) -> Option<(u64, u64)> {
        block_piece.map(|block_piece| (block_piece.offset, block_piece.length()))
    }

    #[test]
    fn fast_data_is_coalesced_until_the_end_of_its_block() {
        let mut coalescer = FillCoalescer::new(COALESCE_DELAY);
        let now = Instant::now();
        assert!(coalescer.push(block_piece(100, 0), 1000, now).is_none());
        assert_eq!(
            coalescer.flush_deadline(),
            None,
            "an empty piece is not buffered"
        );
        assert!(coalescer.push(block_piece(100, 200), 1000, now).is_none());
        assert!(coalescer.push(block_piece(300, 200), 1000, now).is_none());
        let last = coalescer.push(block_piece(500, 500), 1000, now);
        assert_eq!(offset_and_length(last), Some((100, 900)));
        assert_eq!(coalescer.flush_deadline(), None);
    }

    #[test]
    fn buffered_data_is_flushed_after_the_maximum_delay() {
        let mut coalescer = FillCoalescer::new(COALESCE_DELAY);
        let now = Instant::now();
        assert!(coalescer.push(block_piece(0, 10), 1000, now).is_none());
        assert_eq!(coalescer.flush_deadline(), Some(now + COALESCE_DELAY));
        let is_overdue = coalescer.push(block_piece(10, 10), 1000, now + COALESCE_DELAY);
        assert_eq!(offset_and_length(is_overdue), Some((0, 20)));
        assert!(coalescer.push(block_piece(20, 10), 1000, now).is_none());
        assert_eq!(offset_and_length(coalescer.take()), Some((20, 10)));
        assert!(coalescer.take().is_none());
    }

    #[test]
    fn a_large_block_is_flushed_in_parts() {
        let mut coalescer = FillCoalescer::new(COALESCE_DELAY);
        let now = Instant::now();
        assert!(
            coalescer
                .push(block_piece(0, 8191 * KIB), u64::MAX, now)
                .is_none()
        );
        let full = coalescer.push(block_piece(8191 * KIB, KIB), u64::MAX, now);
        assert_eq!(offset_and_length(full), Some((0, 8192 * KIB)));
    }
}
