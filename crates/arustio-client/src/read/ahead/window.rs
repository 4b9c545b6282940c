//! Recognizes sequential reads and sizes their read-ahead window. It does no I/O.
//!
//! A window grows with the bytes that its stream has read, which bounds the bytes that are fetched
//! in vain when the stream ends. It is limited by the measured rate, so a slow consumer holds little
//! memory, and a slow link has a short queue.

use std::ops::Range;
use std::time::Duration;

use arustio_client_core::config::ReadConfig;
use arustio_client_core::fs::SMALL_READ_BYTES;
use tokio::time::Instant;

use super::strides::MAX_GAP_BYTES;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// A window holds at most what its stream reads in this time. It must exceed the duration of a
/// store request, or the window could not grow: 8 MiB take this long at 2 MB/s.
const WINDOW_DURATION: Duration = Duration::from_secs(4);
/// The time constant of the moving average of a stream's rate.
const RATE_PERIOD: Duration = Duration::from_secs(2);
/// The number of consecutive reads that start read-ahead. Two are often adjacent by chance.
const MIN_READS: u64 = 3;
/// The kernel's own read-ahead makes any read look sequential up to this many bytes.
const MIN_RUN_BYTES: u64 = 256 * KIB;
/// A run of this many bytes is expected to continue, because it is longer than a column chunk of a
/// columnar file.
const LONG_RUN_BYTES: u64 = 3 * MIB;
/// Concurrent reads of one stream arrive out of order by up to this many bytes.
const MAX_REORDER_BYTES: u64 = 512 * KIB;
/// Beyond this size, a window is no larger than what its stream has read. Otherwise a sample of a
/// huge file would fetch gigabytes.
const FAST_GROWTH_BYTES: u64 = 128 * MIB;

/// What is known about the future reads of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The caller has requested everything up to the end of the stream.
    Declared,
    /// A declared stream that was idle and lost its buffers, which may happen again.
    Resumed,
    /// The stream was inferred from positional reads, and may end at any time.
    Detected,
    /// Positional reads that are expected to cover the file, because they did in similar files.
    Predicted,
    /// Positional reads with gaps, which are fetched too.
    Strided,
}

/// The position and the read-ahead window of one sequential stream.
#[derive(Debug)]
pub(super) struct Window {
    kind: Kind,
    /// The offsets that the stream can cover.
    pub(super) bounds: Range<u64>,
    /// The end of the furthest read.
    pub(super) position: u64,
    /// The end of the window, which never moves backward.
    pub(super) end: u64,
    /// The unread part of the last long skip. `memcpy` loads the end of a mapped tensor first, and
    /// then returns to its start.
    skipped: Option<Range<u64>>,
    /// The bytes read so far. Gaps count only in a strided stream.
    run: u64,
    reads: u64,
    pub(super) last_read: Instant,
    /// The bytes read and the time elapsed, both with exponential decay.
    recent_bytes: f64,
    recent_seconds: f64,
}

impl Window {
    /// Creates the empty window of a stream at the start of `bounds`.
    pub(super) fn new(kind: Kind, bounds: Range<u64>, now: Instant) -> Self {
        Self {
            kind,
            position: bounds.start,
            end: bounds.start,
            bounds,
            skipped: None,
            run: 0,
            reads: 0,
            last_read: now,
            recent_bytes: 0.0,
            recent_seconds: 0.0,
        }
    }

    /// Empties the window and lets it grow again from nothing.
    pub(super) fn reset(&mut self) {
        let kind = match self.kind {
            Kind::Declared | Kind::Resumed => Kind::Resumed,
            Kind::Detected | Kind::Predicted => Kind::Detected,
            Kind::Strided => Kind::Strided,
        };
        *self = Self::new(kind, self.position..self.bounds.end, self.last_read);
    }

    /// Returns whether `read` continues this stream. It may be slightly out of order, or skip bytes,
    /// such as the pages that the kernel has cached.
    pub(super) fn is_continued_by(&self, read: &Range<u64>) -> bool {
        if read.start < self.position {
            return self.position - read.start <= self.reorder_bytes() || self.has_skipped(read);
        }
        let slack = match self.kind {
            Kind::Strided => MAX_GAP_BYTES,
            _ => self.run.saturating_mul(4).min(MAX_REORDER_BYTES),
        };
        read.start - self.position <= slack.max((self.end - self.position) / 4)
    }

    /// Returns whether `range` overlaps the skipped bytes that the stream may return to.
    fn has_skipped(&self, range: &Range<u64>) -> bool {
        let skipped = self.skipped.as_ref();
        skipped.is_some_and(|it| range.start < it.end && range.end + MAX_REORDER_BYTES > it.start)
    }

    fn reorder_bytes(&self) -> u64 {
        match self.kind {
            Kind::Declared | Kind::Resumed => 0,
            Kind::Detected => MAX_REORDER_BYTES.min((self.position - self.bounds.start) / 4 * 3),
            // The kernel's first read repeats the bytes that a FUSE mount has fetched at `open`.
            Kind::Predicted => MAX_REORDER_BYTES,
            Kind::Strided => MAX_GAP_BYTES,
        }
    }

    /// Records that the consumer has read `read`.
    pub(super) fn record(&mut self, read: &Range<u64>, now: Instant) {
        let length = match self.kind {
            Kind::Strided => read.end.saturating_sub(self.position),
            _ => read.end - read.start,
        };
        if read.start.saturating_sub(self.position) > MAX_REORDER_BYTES {
            self.skipped = Some(self.position..read.start);
        } else if let Some(skipped) = self.skipped.as_mut().filter(|it| read.start < it.end) {
            skipped.start = skipped.start.max(read.end);
        }
        self.position = self.position.max(read.end);
        self.skipped
            .take_if(|it| it.start >= it.end || self.position - it.end > MAX_REORDER_BYTES);
        self.end = self.end.max(self.position);
        self.run = (self.run + length).min(self.position - self.bounds.start);
        self.reads += 1;
        let period = RATE_PERIOD.as_secs_f64();
        let weight = (-(now - self.last_read).as_secs_f64() / period).exp();
        self.recent_bytes = self.recent_bytes * weight + length as f64;
        self.recent_seconds = self.recent_seconds * weight + period * (1.0 - weight);
        self.last_read = now;
    }

    /// Returns whether this stream is too long to be a column chunk or a coincidence.
    pub(super) fn is_long(&self) -> bool {
        self.run >= LONG_RUN_BYTES && self.reads > MIN_READS
    }

    /// Moves the end of the window, to at most `max_bytes` after the position. `has_long_runs` is
    /// whether any stream of the file was long.
    pub(super) fn extend(&mut self, config: &ReadConfig, has_long_runs: bool, max_bytes: u64) {
        let run = self.run;
        let two_requests = config.part.get() + 1;
        let mut size = match self.kind {
            Kind::Declared => run.saturating_mul(4).max(two_requests),
            Kind::Resumed => run,
            Kind::Predicted if self.reads < MIN_READS => two_requests,
            Kind::Predicted => run.saturating_mul(16).max(two_requests),
            Kind::Strided => run.saturating_mul(4),
            Kind::Detected if self.reads < MIN_READS => 0,
            // A read from the start of a file usually continues to its end.
            Kind::Detected if run > MIN_RUN_BYTES && run == self.position => run.saturating_mul(16),
            Kind::Detected if run > MIN_RUN_BYTES && has_long_runs => run.saturating_mul(4),
            Kind::Detected if run / self.reads <= SMALL_READ_BYTES => run,
            // A short run is probably a column chunk, and the bytes after it are not needed.
            Kind::Detected => 0,
        };
        if self.recent_seconds > 0.0 {
            let rate = self.recent_bytes / self.recent_seconds;
            size = size.min((rate * WINDOW_DURATION.as_secs_f64()).ceil() as u64);
        }
        let size = size.min(run.max(FAST_GROWTH_BYTES)).min(max_bytes);
        let end = self.position.saturating_add(size);
        self.end = end.clamp(self.end, self.bounds.end);
    }

    /// Returns the end of the request that starts at `start`. It may be beyond the window.
    pub(super) fn request_end(&self, start: u64, config: &ReadConfig) -> u64 {
        let part = config.part.get();
        let window = self.end - self.position;
        let is_short = self.bounds.end - self.bounds.start <= config.whole_object.get();
        let size = match self.kind {
            Kind::Declared | Kind::Predicted if is_short => return self.bounds.end,
            Kind::Declared | Kind::Predicted => part,
            Kind::Resumed | Kind::Detected | Kind::Strided => {
                // Sixteen requests of 4 MiB give 1.4 GB/s from a store with 90 MB/s per connection.
                let size = (window / 8).max(window.min(2 * MIB) / 2);
                let max_size = if window / 8 > part { part } else { part / 2 };
                let size = size.next_power_of_two().min(max_size);
                size.max(config.min_fetch.get())
            }
        };
        (start + 1).next_multiple_of(size).min(self.bounds.end)
    }

    /// Returns whether this stream may still read a part of `range`.
    pub(super) fn wants(&self, range: &Range<u64>) -> bool {
        if self.has_skipped(range) {
            return true;
        }
        self.position < self.bounds.end
            && (self.reads > 0 || self.kind == Kind::Declared)
            && range.start < self.end
            && range.end + self.reorder_bytes() > self.position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_BYTES: u64 = 512 * MIB;

    /// Reads `total` bytes in steps of `step` at `rate` bytes per second. Returns the window's size.
    fn scan(window: &mut Window, total: u64, step: u64, rate: u64) -> u64 {
        for _ in 0..total / step {
            let now = window.last_read + Duration::from_secs_f64(step as f64 / rate as f64);
            window.record(&(window.position..window.position + step), now);
            window.extend(&ReadConfig::default(), window.is_long(), MAX_BYTES);
        }
        window.end - window.position
    }

    fn detected_at(offset: u64) -> Window {
        Window::new(Kind::Detected, offset..1 << 40, Instant::now())
    }

    fn at_start(kind: Kind) -> Window {
        Window::new(kind, 0..1 << 40, Instant::now())
    }

    #[test]
    fn the_window_follows_the_measured_rate() {
        for mut window in [Kind::Detected, Kind::Declared, Kind::Predicted].map(at_start) {
            for (rate, expected) in [(1000, 512), (1, 4), (10, 40), (1000, 512)] {
                let size = scan(&mut window, 1024 * MIB, 128 * KIB, rate * MIB);
                assert!(size.abs_diff(expected * MIB) < MIB, "{size} at {rate}");
            }
        }
    }

    #[test]
    fn read_ahead_depends_on_the_start_and_the_length_of_a_run() {
        let after = |start, total, step| scan(&mut detected_at(start), total, step, 1 << 30);
        assert_eq!(after(0, 256 * KIB, 128 * KIB), 0, "a header");
        assert_eq!(after(0, MIB, 128 * KIB), 16 * MIB, "a scan");
        assert_eq!(after(4, 2 * MIB, 128 * KIB), 0, "a column chunk");
        assert_eq!(after(MIB, 4 * MIB, 128 * KIB), 16 * MIB, "a tensor");
        assert_eq!(after(MIB, 24 * MIB, 8 * MIB), 0, "a few large ranges");
        assert_eq!(after(MIB, 300, 100), 300, "small records");
    }

    #[test]
    fn a_large_window_is_no_larger_than_the_bytes_read() {
        for (read, expected) in [(20, 128), (300, 300), (900, 512)] {
            let size = scan(&mut detected_at(0), read * MIB, MIB, 1 << 30);
            assert_eq!(size, expected * MIB);
        }
    }

    #[test]
    fn a_predicted_file_of_147_mb_is_requested_in_two_round_trips() {
        let mut window = Window::new(Kind::Predicted, 0..147_000_000, Instant::now());
        scan(&mut window, MIB, MIB, 1 << 30);
        let requested = window.request_end(window.end - 1, &ReadConfig::default());
        assert_eq!(requested, 16 * MIB);
        scan(&mut window, requested - MIB, MIB, 1 << 30);
        assert_eq!(window.end, window.bounds.end);
    }

    #[test]
    fn a_stream_tolerates_reordering_in_proportion_to_its_length() {
        let mut window = detected_at(0);
        scan(&mut window, 4 * KIB, 4 * KIB, MIB);
        assert!(!window.is_continued_by(&(4..MIB)));
        assert!(!window.is_continued_by(&(100 * KIB..104 * KIB)));
        scan(&mut window, MIB, 4 * KIB, MIB);
        assert!(window.is_continued_by(&(700 * KIB..704 * KIB)));
        assert!(window.is_continued_by(&(1400 * KIB..1404 * KIB)));
    }

    #[test]
    fn skipped_bytes_are_retained_only_until_the_stream_continues_after_them() {
        let mut window = detected_at(0);
        scan(&mut window, 8 * MIB, MIB, 1 << 30);
        window.record(&(16 * MIB..16 * MIB + KIB), window.last_read);
        let skipped = 8 * MIB..9 * MIB;
        assert!(window.wants(&skipped) && window.is_continued_by(&skipped));
        scan(&mut window, MIB, MIB, 1 << 30);
        assert!(!window.wants(&skipped) && !window.is_continued_by(&skipped));
    }

    #[test]
    fn a_stream_that_lost_its_buffers_starts_small() {
        let mut window = at_start(Kind::Declared);
        scan(&mut window, 64 * MIB, MIB, 1 << 30);
        window.reset();
        assert!(!window.wants(&(60 * MIB..68 * MIB)));
        assert_eq!(scan(&mut window, MIB, MIB, 1 << 30), MIB);
    }
}
