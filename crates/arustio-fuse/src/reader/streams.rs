//! Detects sequential streams in the reads of one file and sizes their read-ahead windows.
//!
//! Columnar formats and multi-threaded loaders read several ranges of a file concurrently, so each
//! range is tracked separately. A window grows with the bytes that its stream has read, which bounds
//! the bytes that are fetched in vain when the stream ends.

use std::ops::Range;

use tokio::time::Instant;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

const MAX_STREAMS: usize = 16;
/// The maximum read-ahead of one sequential stream, in bytes. That is sixteen requests of the
/// largest size, which gives 1.4 GB/s from a store with 90 MB/s per connection.
const MAX_WINDOW: u64 = 64 * MIB;
const MAX_CHUNK: u64 = 4 * MIB;
const MIN_CHUNK: u64 = 128 * KIB;
/// The number of bytes that must be read in sequence before the access counts as sequential. The
/// kernel's own read-ahead makes any read look sequential up to this length.
const MIN_RUN: u64 = 256 * KIB;
/// A sequence of reads that reaches this many bytes is expected to continue, because it is longer
/// than a column chunk of a columnar file.
const LONG_RUN: u64 = 3 * MIB;
/// Concurrent requests of one stream arrive out of order by up to this many bytes.
const MAX_REORDER: u64 = 512 * KIB;

#[derive(Debug)]
struct Stream {
    start: u64,
    /// The end of the furthest read.
    next: u64,
    /// The bytes read so far. Gaps do not count.
    run: u64,
    window: u64,
    last_read: Instant,
}

/// The sequential read streams that are currently detected in one file.
#[derive(Debug, Default)]
pub(super) struct Streams {
    /// The sequential read streams, in order of last use.
    streams: Vec<Stream>,
    longest_run: u64,
}

/// How to serve one read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// Whether the read continues a stream without skipping any bytes.
    pub(super) contiguous: bool,
    /// The range to read ahead. It may be empty, and may extend past the end of the file.
    pub(super) ahead: Range<u64>,
    /// The size and alignment of the read-ahead requests.
    pub(super) chunk: u64,
}

impl Streams {
    /// Records a read and returns the read-ahead that it calls for.
    pub(super) fn record(&mut self, read: &Range<u64>, now: Instant) -> Plan {
        let found = self
            .streams
            .iter()
            .rposition(|s| s.continues_at(read.start));
        let mut stream = match found {
            Some(index) => self.streams.remove(index),
            None => Stream {
                start: read.start,
                next: read.start,
                run: 0,
                window: 0,
                last_read: now,
            },
        };
        let contiguous = found.is_some() && read.start <= stream.next;
        stream.start = stream.start.min(read.start);
        stream.next = stream.next.max(read.end);
        stream.run = (stream.run + (read.end - read.start)).min(stream.next - stream.start);
        stream.last_read = now;
        if found.is_some() {
            self.longest_run = self.longest_run.max(stream.run);
            stream.window = self.window(&stream);
        }
        let chunk = (stream.window / 8).next_power_of_two();
        let chunk = chunk.clamp(MIN_CHUNK.max(stream.window.min(2 * MIB) / 2), MAX_CHUNK);
        let chunk = chunk.next_power_of_two();
        let end = (stream.next + stream.window) / chunk * chunk;
        let ahead = stream.next..end.max(stream.next);
        if self.streams.len() == MAX_STREAMS {
            self.streams.remove(0);
        }
        self.streams.push(stream);
        Plan {
            contiguous,
            ahead,
            chunk,
        }
    }

    fn window(&self, stream: &Stream) -> u64 {
        let window = match stream.run {
            ..=MIN_RUN => 0,
            // A read from the start of a file usually continues to its end.
            run if stream.start == 0 => run * 16,
            run if self.longest_run >= LONG_RUN => run * 4,
            // A short run is probably a column chunk, and the bytes after it are not needed.
            _ => 0,
        };
        window.min(MAX_WINDOW)
    }

    /// Returns whether one of the file's sequential read streams may still read a part of `range`.
    pub(super) fn wants(&self, range: &Range<u64>) -> bool {
        self.streams.iter().any(|stream| {
            range.end + MAX_REORDER > stream.next && range.start < stream.next + stream.window
        })
    }

    /// Drops the streams that have had no read since `instant`.
    pub(super) fn drop_idle_since(&mut self, instant: Instant) {
        self.streams.retain(|stream| stream.last_read >= instant);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }
}

impl Stream {
    fn continues_at(&self, offset: u64) -> bool {
        // A stream skips the pages that the kernel has cached.
        offset + MAX_REORDER >= self.next && offset <= self.next + MAX_REORDER.max(self.window / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: u64 = 128 * KIB;

    fn read(streams: &mut Streams, offset: u64) -> u64 {
        let ahead = streams
            .record(&(offset..offset + REQUEST), Instant::now())
            .ahead;
        ahead.end - ahead.start
    }

    fn scan(streams: &mut Streams, range: Range<u64>) -> u64 {
        let offsets = range.step_by(REQUEST as usize);
        offsets.map(|offset| read(streams, offset)).last().unwrap()
    }

    #[test]
    fn the_window_starts_empty_and_grows_to_its_limit() {
        let mut streams = Streams::default();
        assert_eq!(scan(&mut streams, 0..MIN_RUN), 0);
        assert!(scan(&mut streams, MIN_RUN..MIB) >= 8 * MIB);
        assert_eq!(scan(&mut streams, MIB..64 * MIB), MAX_WINDOW);
        assert!(!streams.wants(&(0..63 * MIB)));
        assert!(streams.wants(&(100 * MIB..104 * MIB)));
    }

    #[test]
    fn interleaved_streams_each_get_a_window() {
        let mut streams = Streams::default();
        let starts = [1_000 * MIB, 2_000 * MIB, 3_000 * MIB];
        let mut ahead = [0; 3];
        for offset in (0..8 * MIB).step_by(REQUEST as usize) {
            ahead = starts.map(|start| read(&mut streams, start + offset));
        }
        assert_eq!(ahead, [32 * MIB; 3]);
    }

    #[test]
    fn column_chunks_and_random_reads_cause_no_read_ahead() {
        let mut streams = Streams::default();
        for start in (1..50).map(|group| group * 4 * MIB) {
            assert!(scan(&mut streams, start..start + MIB) == 0);
        }
        assert!((1..100).all(|n| read(&mut streams, (1_000 + n * 37 % 101) * MIB) == 0));
    }

    #[test]
    fn a_read_that_skips_bytes_is_not_contiguous() {
        let mut streams = Streams::default();
        let mut contiguous = |range| streams.record(&range, Instant::now()).contiguous;
        assert_eq!(
            [0..10, 10..20, 30..40].map(&mut contiguous),
            [false, true, false]
        );
    }
}
