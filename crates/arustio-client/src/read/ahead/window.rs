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

use super::split::Split;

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

/// What is known about the future reads of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The caller has requested everything up to the end of the stream.
    Declared,
    /// A declared stream that was idle and lost its buffers, which may happen again.
    Resumed,
    /// The stream was inferred from positional reads, and may end at any time.
    Detected,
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
    /// The bytes read so far. Gaps do not count.
    run: u64,
    reads: u64,
    pub(super) last_read: Instant,
    /// The bytes read and the time elapsed, both with exponential decay.
    recent_bytes: f64,
    recent_seconds: f64,
    split: Split,
}

impl Window {
    /// Creates the window of a stream that will read all of `range`.
    pub(super) fn declared(range: Range<u64>, now: Instant) -> Self {
        Self::new(Kind::Declared, range, now)
    }

    /// Creates the window of a possible stream, which starts with `range` and cannot exceed it.
    pub(super) fn detected(range: Range<u64>, now: Instant) -> Self {
        Self::new(Kind::Detected, range, now)
    }

    fn new(kind: Kind, bounds: Range<u64>, now: Instant) -> Self {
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
            split: Split::Off { until: 0 },
        }
    }

    /// Empties the window and lets it grow again from nothing.
    pub(super) fn reset(&mut self) {
        let kind = match self.kind {
            Kind::Declared | Kind::Resumed => Kind::Resumed,
            Kind::Detected => Kind::Detected,
        };
        *self = Self::new(kind, self.position..self.bounds.end, self.last_read);
    }

    /// Returns whether `read` continues this stream. It may be slightly out of order, or skip bytes,
    /// such as the pages that the kernel has cached.
    pub(super) fn is_continued_by(&self, read: &Range<u64>) -> bool {
        if read.start < self.position {
            return self.position - read.start <= self.reorder_bytes() || self.has_skipped(read);
        }
        let slack = self.run.saturating_mul(4).min(MAX_REORDER_BYTES);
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
        }
    }

    /// Records that the consumer has read `read`.
    pub(super) fn record(&mut self, read: &Range<u64>, now: Instant) {
        let length = read.end - read.start;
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

    /// Records that the last read reached the end of the request for `range`, which took `duration`.
    pub(super) fn record_request(
        &mut self,
        range: &Range<u64>,
        duration: Duration,
        config: &ReadConfig,
    ) {
        self.split
            .record(range, duration, self.bounds.end, self.last_read, config);
    }

    /// Returns the size limit of the window in bytes.
    pub(super) fn max_bytes(&self, config: &ReadConfig) -> u64 {
        self.split.window_bytes(config)
    }

    /// Returns whether this stream is too long to be a column chunk or a coincidence.
    pub(super) fn is_long(&self) -> bool {
        self.run >= LONG_RUN_BYTES && self.reads > MIN_READS
    }

    /// Returns whether this stream has read the first quarter of a file that fits in one part. Such
    /// a file would end before a growing window pays off, so its rest is fetched with one request.
    pub(super) fn scans_short_file(&self, config: &ReadConfig) -> bool {
        self.reads > 1 && self.is_scan_of_short_file(self.position, config)
    }

    /// Returns whether `read` repeats this stream and extends it to a scan of a short file. The
    /// kernel's first read does that after a FUSE mount has fetched the header.
    pub(super) fn is_repeated_by(&self, read: &Range<u64>, config: &ReadConfig) -> bool {
        read.start == 0 && read.end > self.position && self.is_scan_of_short_file(read.end, config)
    }

    /// Returns whether this stream starts a file that fits in one part, and has read more than a
    /// sample of it once it reaches `end`.
    fn is_scan_of_short_file(&self, end: u64, config: &ReadConfig) -> bool {
        self.kind == Kind::Detected
            && self.run == self.position
            && self.bounds.end <= config.part.get()
            && end > MIN_RUN_BYTES
            && end >= self.bounds.end / 4
    }

    /// Moves the end of the window. `has_long_runs` is whether any stream of the file was long.
    pub(super) fn extend(&mut self, config: &ReadConfig, has_long_runs: bool) {
        let run = self.run;
        let mut size = match self.kind {
            Kind::Declared => run.saturating_mul(4).max(config.part.get() + 1),
            Kind::Resumed => run,
            Kind::Detected if self.scans_short_file(config) => self.bounds.end,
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
        let end = self
            .position
            .saturating_add(size.min(self.max_bytes(config)));
        self.end = end.clamp(self.end, self.bounds.end);
    }

    /// Returns the end of the request that starts at `start`. It may be beyond the window.
    pub(super) fn request_end(&self, start: u64, config: &ReadConfig) -> u64 {
        let part = config.part.get();
        let window = self.end - self.position;
        let size = match self.kind {
            Kind::Declared if self.bounds.end - self.bounds.start <= config.whole_object.get() => {
                return self.bounds.end;
            }
            Kind::Declared => part,
            Kind::Detected if self.scans_short_file(config) && self.end == self.bounds.end => {
                return self.bounds.end;
            }
            Kind::Resumed | Kind::Detected => {
                // Sixteen requests of 4 MiB give 1.4 GB/s from a store with 90 MB/s per connection.
                let size = (window / 8).max(window.min(2 * MIB) / 2);
                let size = size.next_power_of_two().min(part / 2);
                size.max(config.min_fetch.get())
            }
        };
        let size = self.split.request_bytes(size, config);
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
    use std::collections::VecDeque;
    use std::sync::Arc;

    use arustio_client_core::runtime::simulated_link::SimulatedLink;

    use super::*;

    /// Reads all of `window` over `link`. Returns the rate in MB/s and the number of requests.
    async fn download(mut window: Window, link: Arc<SimulatedLink>) -> (f64, u64) {
        let config = ReadConfig::default();
        let started = Instant::now();
        let mut in_flight = VecDeque::new();
        let mut offset = 0;
        let mut requests = 0;
        while window.position < window.bounds.end {
            window.extend(&config, window.is_long());
            while offset < window.end || in_flight.is_empty() {
                let range = offset..window.request_end(offset, &config);
                if range.end - window.position > window.max_bytes(&config) {
                    break;
                }
                offset = range.end;
                requests += 1;
                let link = Arc::clone(&link);
                in_flight.push_back(tokio::spawn(async move {
                    let sent = Instant::now();
                    link.transfer(range.end - range.start).await;
                    (range, sent.elapsed())
                }));
            }
            assert!(offset - window.position <= config.buffer.get() * 2 / 3);
            let (range, duration) = in_flight.pop_front().unwrap().await.unwrap();
            window.record(&range, Instant::now());
            window.record_request(&range, duration, &config);
        }
        let rate = offset as f64 / 1e6 / started.elapsed().as_secs_f64();
        (rate, requests)
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_read_over_slow_connections_reaches_150_mb_per_second() {
        for new_window in [Window::declared, Window::detected] {
            let window = new_window(0..1 << 30, Instant::now());
            let (rate, requests) = download(window, SimulatedLink::new(10, 1000)).await;
            assert!(rate > 160.0 && requests <= 540, "{rate} MB/s, {requests}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_stay_large_unless_smaller_ones_are_much_faster() {
        for (case, mib, link, max_requests) in [
            ("fast connections", 2048, SimulatedLink::new(90, 1000), 256),
            ("a short file", 128, SimulatedLink::new(10, 1000), 16),
            ("a full link", 2048, SimulatedLink::new(10, 50), 256 + 100),
        ] {
            let window = Window::declared(0..mib * MIB, Instant::now());
            let (_, requests) = download(window, link).await;
            assert!(requests <= max_requests, "{case}: {requests}");
        }
    }

    /// Reads `total` bytes in steps of `step` at `rate` bytes per second. Returns the window's size.
    fn scan(window: &mut Window, total: u64, step: u64, rate: u64) -> u64 {
        for _ in 0..total / step {
            let now = window.last_read + Duration::from_secs_f64(step as f64 / rate as f64);
            window.record(&(window.position..window.position + step), now);
            window.extend(&ReadConfig::default(), window.is_long());
        }
        window.end - window.position
    }

    fn detected_at(offset: u64) -> Window {
        Window::detected(offset..1 << 40, Instant::now())
    }

    #[test]
    fn the_window_follows_the_measured_rate() {
        for mut window in [detected_at(0), Window::declared(0..1 << 40, Instant::now())] {
            for (rate, expected) in [(1000, 64), (1, 4), (10, 40), (1000, 64)] {
                let size = scan(&mut window, 256 * MIB, 128 * KIB, rate * MIB);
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
    fn only_a_scan_of_a_short_file_reads_ahead_to_its_end() {
        let end_after = |file: Range<u64>, total, step| {
            let mut window = Window::detected(file, Instant::now());
            scan(&mut window, total, step, 1 << 30);
            window.end
        };
        assert_eq!(end_after(0..8 * MIB, 2 * MIB, MIB), 8 * MIB, "a scan");
        assert_eq!(end_after(0..8 * MIB, MIB, MIB / 2), MIB, "a sample");
        assert_eq!(end_after(0..9 * MIB, 4 * MIB, 2 * MIB), 4 * MIB, "too long");
        assert_eq!(end_after(0..4 * MIB, MIB, MIB), MIB, "one range");
        assert_eq!(end_after(4..4 * MIB, MIB, MIB / 2), MIB + 4, "a column");
        let header = 256 * KIB;
        assert_eq!(end_after(0..MIB, header, header / 2), header);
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
        let mut window = Window::declared(0..1 << 40, Instant::now());
        scan(&mut window, 64 * MIB, MIB, 1 << 30);
        window.reset();
        assert!(!window.wants(&(60 * MIB..68 * MIB)));
        assert_eq!(scan(&mut window, MIB, MIB, 1 << 30), MIB);
    }
}
