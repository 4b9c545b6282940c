//! Read-ahead, for every interface of the client. See `docs/design/reads.md`.
//!
//! A [`ReadAhead`] has sequential streams, each with a [`window`], and the [`segment`]s that cover
//! those windows. It serves either one stream that the caller has declared, or the positional reads
//! of a handle, among which it detects streams. Every segment has a reservation in the client's
//! budget. Bytes that no segment covers are read on demand and are not retained. Where random
//! reads miss the cache with a high [`density`], they fetch larger ranges into it.
//!
//! A stream starts with its first read if the client's [`history`] predicts that the file is read
//! whole, and continues across gaps if the reads form [`strides`].
//!
//! Lock order: the state of a `ReadAhead`, and then a segment's buffer, the history or the budget's
//! owners.

mod density;
pub(super) mod history;
mod segment;
mod strides;
mod window;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_client_core::runtime::read_memory::{Reclaimable, Reservation};
use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::Span;

use super::fetch::{Fetcher, Piece};
use super::on_demand::concat;
use super::plan;
use density::{MissDensity, SPAN_BYTES};
use history::Scan;
use segment::Segment;
use strides::Strides;
use window::{Kind, Window};

/// The maximum number of streams that are tracked in one file. Columnar formats and multi-threaded
/// loaders read several ranges concurrently.
const MAX_STREAMS: usize = 16;
/// How long a read that skipped ahead waits for its segment before it queries the cache itself. The
/// segment may be waiting for the store although the requested bytes are cached.
const SKIP_WAIT: Duration = Duration::from_millis(2);
/// The size limit of a window over cached data. Only the latency of a store needs a larger one.
const MAX_CACHED_WINDOW_BYTES: u64 = 64 << 20;

/// The streams in one version of a file, and the data that was fetched for them.
#[derive(Debug)]
pub(super) struct ReadAhead {
    pub(super) fetcher: Fetcher,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// In order of last use.
    streams: Vec<Stream>,
    /// By start offset. They do not overlap, and all streams share them.
    segments: BTreeMap<u64, Arc<Segment>>,
    density: MissDensity,
    scan: Option<Scan>,
    /// `None` once the reads have left that pattern, or a stream follows it.
    strides: Option<Strides>,
    has_long_runs: bool,
    is_registered: bool,
}

#[derive(Debug)]
struct Stream {
    window: Window,
    /// Created with the first segment, because most detected streams are a single random read.
    lane: Option<u32>,
}

/// A part of a positional read, and the segment that covers it.
struct Part {
    range: Range<u64>,
    segment: Option<Arc<Segment>>,
}

impl ReadAhead {
    /// Creates the read-ahead for calls of [`read`](Self::read).
    pub(super) fn detecting(fetcher: Fetcher) -> Arc<Self> {
        Arc::new(Self {
            fetcher,
            state: Mutex::default(),
        })
    }

    /// Creates the read-ahead for calls of [`next`](Self::next). `range` must be within the file.
    pub(super) fn declared(fetcher: &Fetcher, range: Range<u64>) -> Arc<Self> {
        let this = Self::detecting(fetcher.for_new_stream());
        this.state.lock().streams.push(Stream {
            window: Window::new(Kind::Declared, range, Instant::now()),
            lane: this.fetcher.lane,
        });
        this
    }

    /// Returns the first bytes of `rest`, which is the unread part of the declared range and must not
    /// be empty. The future needs no runtime, and holds no reservation while it is not polled.
    pub(super) async fn next(self: &Arc<Self>, rest: Range<u64>) -> Result<Bytes> {
        let bytes = match self.next_buffered(&rest).await? {
            Some(bytes) => bytes,
            None => {
                let unit = self.fetcher.read_path.config.min_fetch.get();
                let end = if rest.end - rest.start <= unit {
                    rest.end
                } else {
                    (rest.start + 1).next_multiple_of(unit)
                };
                let fetcher = self.fetcher.clone();
                let range = rest.start..end;
                let read = async move {
                    fetcher.check_mount().await?;
                    fetcher.read_on_demand(range).await
                };
                concat(self.fetcher.read_path.tasks.call(Box::pin(read)).await?)
            }
        };
        let read = rest.start..rest.start + bytes.len() as u64;
        let mut state = self.state.lock();
        if let Some(stream) = state.streams.last_mut() {
            stream.window.record(&read, Instant::now());
        }
        state.segments.retain(|_, it| it.range.end > read.end);
        Ok(bytes)
    }

    /// Takes the first bytes of `rest` from their segment. Returns `None` if there is no segment.
    async fn next_buffered(self: &Arc<Self>, rest: &Range<u64>) -> Result<Option<Bytes>> {
        let read_path = &self.fetcher.read_path;
        // A short range is not worth a task.
        if rest.end - rest.start > read_path.config.min_fetch.get() {
            let has_enough_memory = self.fill_window(&mut self.state.lock(), rest.start);
            if !has_enough_memory {
                read_path.cache.read_memory().reclaim(Instant::now());
            }
        }
        let head = || self.state.lock().segment_at(rest.start).cloned();
        let Some(arrival) = head().map(|segment| segment.wait_until(rest.start + 1)) else {
            return Ok(None);
        };
        arrival.await;
        head().map_or(Ok(None), |segment| {
            segment.pop(rest, read_path.cache.read_memory())
        })
    }

    /// Reads `range`, which must be within the file and not empty, and reads ahead if it continues
    /// a stream. This must run as a call of the client.
    pub(super) async fn read(self: &Arc<Self>, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.fetcher.check_mount().await?;
        let (mut parts, has_skipped) = self.schedule(&range);
        if parts.len() == 1 {
            return self.read_part(parts.swap_remove(0), has_skipped).await;
        }
        let read = |part| self.read_part(part, has_skipped);
        let buffers = try_join_all(parts.into_iter().map(read)).await?;
        Ok(buffers.into_iter().flatten().collect())
    }

    /// Records a read of `range` and starts its read-ahead. Returns the parts of the read, and
    /// whether it is beyond the position of its stream.
    fn schedule(self: &Arc<Self>, range: &Range<u64>) -> (Vec<Part>, bool) {
        let read_path = &self.fetcher.read_path;
        let now = Instant::now();
        let mut state = self.state.lock();
        let pattern = self.detect_pattern(&mut state, range);
        let continues = |stream: &Stream| stream.window.is_continued_by(range);
        let found = state.streams.iter().rposition(continues);
        let new_stream = |kind, start| Stream {
            window: Window::new(kind, start..self.fetcher.content.length(), now),
            lane: None,
        };
        let mut stream = match (pattern, found) {
            (Some(kind), _) => new_stream(kind, 0),
            (None, Some(index)) => state.streams.remove(index),
            (None, None) => new_stream(Kind::Detected, range.start),
        };
        let is_random = pattern.is_none() && found.is_none();
        let has_skipped = is_random || range.start > stream.window.position;
        stream.window.record(range, now);
        state.has_long_runs |= stream.window.is_long();
        // A read shares its request with the bytes that follow it if it is small or starts a pattern.
        let is_small = range.end - range.start < read_path.config.min_fetch.get();
        let start = if is_small || pattern.is_some() {
            range.start
        } else {
            range.end
        };
        if !is_small {
            state.density.record_large_read(range.start);
        }
        if state.streams.len() == MAX_STREAMS {
            state.streams.remove(0);
        }
        state.streams.push(stream);
        let has_enough_memory = self.fill_window(&mut state, start);
        let parts = state.split(range);
        state.drop_unwanted_segments();
        drop(state);
        if !has_enough_memory {
            read_path.cache.read_memory().reclaim(now);
        }
        (parts, has_skipped)
    }

    /// Records a read of `range`. Returns the kind of stream that it starts, if it shows that the
    /// handle moves through the whole file.
    fn detect_pattern(&self, state: &mut State, range: &Range<u64>) -> Option<Kind> {
        let read_path = &self.fetcher.read_path;
        let config = &read_path.config;
        let file = &self.fetcher.content.status;
        let is_first = state.streams.is_empty();
        // A file that its first request covers needs no prediction. Nor does it show what the
        // application reads, because a FUSE mount fetches every small file.
        if is_first && range.start == 0 && file.size > range.end.max(config.min_fetch.get()) {
            state.scan = Some(read_path.history.start(&file.path, file.size, config));
            state.strides = Some(Strides::default());
        }
        let scan = state.scan.as_mut()?;
        scan.record(range.end - range.start);
        state.strides = state.strides.take().and_then(|it| it.followed_by(range));
        if is_first && scan.is_predicted {
            return Some(Kind::Predicted);
        }
        // Skipping cached bytes is faster than transferring them.
        let waits_for_store = self.has_missed() && state.segment_at(range.start).is_none();
        let strides = state
            .strides
            .take_if(|it| waits_for_store && it.is_pattern());
        strides.map(|_| Kind::Strided)
    }

    /// Returns whether the handle has needed the store.
    fn has_missed(&self) -> bool {
        self.fetcher.counters.snapshot().ufs_bytes > 0
    }

    /// Starts the missing segments from `offset` to the end of the window of the most recently used
    /// stream. Returns `false` if the budget did not allow all of them.
    fn fill_window(self: &Arc<Self>, state: &mut State, mut offset: u64) -> bool {
        let read_path = &self.fetcher.read_path;
        let config = &read_path.config;
        let memory = read_path.cache.read_memory();
        let Some(Stream { window, lane }) = state.streams.last_mut() else {
            return true;
        };
        let mut max_bytes = memory.max_window_bytes();
        if !self.has_missed() {
            max_bytes = max_bytes.min(MAX_CACHED_WINDOW_BYTES);
        }
        window.extend(config, state.has_long_runs, max_bytes);
        if window.end == window.position {
            return true;
        }
        let mut held = 0;
        let mut has_enough_memory = true;
        while has_enough_memory && offset < window.end {
            let previous = state.segments.range(..=offset).next_back();
            if let Some((start, segment)) = previous.filter(|(_, it)| it.range.end > offset) {
                offset = segment.range.end;
                held += offset - start;
                continue;
            }
            let mut end = window.request_end(offset, config);
            // Splitting the response to a lookup would waste the bytes that are in flight.
            if held == 0
                && offset == window.bounds.start
                && end < window.bounds.end
                && let Some(unread) = self.fetcher.content.lookup_body.range()
                && unread.contains(&offset)
            {
                end = unread.end.clamp(end, window.bounds.end);
            }
            if let Some((next, _)) = state.segments.range(offset..end).next() {
                end = *next;
            }
            if held > 0 && held + (end - offset) > max_bytes {
                break;
            }
            let reservation = loop {
                if let Some(reservation) = memory.try_reserve(end - offset, held) {
                    break reservation;
                }
                // Only the segment that is needed next is worth an additional store request.
                let half = (end - offset).next_power_of_two() / 2;
                if held > 0 || half < config.min_fetch.get() {
                    return false;
                }
                end = (offset + half) / config.min_fetch.get() * config.min_fetch.get();
                has_enough_memory = false;
            };
            if !std::mem::replace(&mut state.is_registered, true) {
                memory.register(Arc::<Self>::downgrade(self));
            }
            let fetcher = Fetcher {
                lane: Some(*lane.get_or_insert_with(|| read_path.cache.next_lane())),
                ..self.fetcher.clone()
            };
            // Speculative requests outlive the operation that started them.
            let parent = match self.fetcher.lane {
                Some(_) => Span::current(),
                None => Span::none(),
            };
            let segment = Segment::start(fetcher, offset..end, reservation, parent);
            state.segments.insert(offset, segment);
        }
        has_enough_memory
    }

    async fn read_part(&self, part: Part, has_skipped: bool) -> Result<Vec<Bytes>> {
        let Part { range, segment } = part;
        if let Some(segment) = segment {
            let overtake = async {
                sleep(SKIP_WAIT).await;
                let pieces = Box::pin(self.fetcher.read_cached(&range)).await;
                let gaps = plan::gaps(&range, pieces.iter().map(Piece::range));
                gaps.is_empty().then_some(pieces)
            };
            tokio::select! {
                biased;
                has_arrived = segment.wait_until(range.end) => if has_arrived {
                    return Ok(segment.get(&range));
                },
                Some(pieces) = overtake, if has_skipped => {
                    return Ok(pieces.into_iter().map(|piece| piece.bytes).collect());
                }
            }
        }
        // A failed segment may be old, so the read sends its own request and gets its own error.
        if has_skipped && range.end - range.start < self.fetcher.read_path.config.min_fetch.get() {
            let on_miss = |offset| self.widen_miss(offset);
            return Box::pin(self.fetcher.read_unsplit(range, on_miss)).await;
        }
        self.fetcher.read_on_demand(range).await
    }

    /// Records that a small random read missed the cache at `offset`. Returns a larger range to
    /// fetch and its memory, if such misses are dense and the cache would receive that range.
    fn widen_miss(&self, offset: u64) -> Option<(Range<u64>, Reservation)> {
        let fetcher = &self.fetcher;
        let is_small_file = fetcher.content.length() <= SPAN_BYTES;
        if is_small_file || !fetcher.read_path.config.cache || !fetcher.miss_reads_owner() {
            return None;
        }
        let memory = fetcher.read_path.cache.read_memory();
        let reservation = memory.try_reserve(SPAN_BYTES, 0)?;
        let density = &mut self.state.lock().density;
        Some((density.record_miss(offset, Instant::now())?, reservation))
    }
}

impl Reclaimable for ReadAhead {
    fn release_idle(&self, cutoff: Instant) {
        let state = &mut *self.state.lock();
        for Stream { window, .. } in &mut state.streams {
            let segments = state.segments.values();
            let mut own = segments.filter(|it| window.wants(&it.range)).peekable();
            let has_segments = own.peek().is_some();
            if window.last_read < cutoff && has_segments && own.all(|it| it.finished_before(cutoff))
            {
                window.reset();
            }
        }
        state.drop_unwanted_segments();
    }
}

impl State {
    fn segment_at(&self, offset: u64) -> Option<&Arc<Segment>> {
        let (_, segment) = self.segments.range(..=offset).next_back()?;
        (segment.range.end > offset).then_some(segment)
    }

    /// Splits `range` at the boundaries of the segments.
    fn split(&self, range: &Range<u64>) -> Vec<Part> {
        let mut parts = Vec::new();
        let mut start = range.start;
        while start < range.end {
            let segment = self.segment_at(start).cloned();
            let end = match &segment {
                Some(segment) => segment.range.end.min(range.end),
                None => {
                    let next = self.segments.range(start..range.end).next();
                    next.map_or(range.end, |(offset, _)| *offset)
                }
            };
            parts.push(Part {
                range: start..end,
                segment,
            });
            start = end;
        }
        parts
    }

    fn drop_unwanted_segments(&mut self) {
        let streams = &self.streams;
        self.segments
            .retain(|_, segment| streams.iter().any(|it| it.window.wants(&segment.range)));
    }
}
