//! Reads one stored version of a file, with read-ahead for each sequential stream.
//!
//! Read-ahead is split into chunks, each fetched by its own task and charged to the mount's memory
//! budget. When the budget is exhausted, reads go to the client library directly. No task waits for the
//! application, and [`Reader::release_idle`] frees the memory of a reader that is not in use.

mod copy;
mod pattern;
mod streams;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{FileReader, FsError};
use arustio_types::block::gaps;
use arustio_types::meta::FileStatus;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::budget::{Budget, Reservation};
use crate::read_cache::{FileKey, ReadCache};
use crate::tasks::Tasks;
use copy::CacheCopy;
pub(crate) use pattern::ReadPattern;
use streams::{Plan, Streams};

/// Files up to this size are fetched completely when they are opened, and are not copied to disk.
pub(crate) const SMALL_FILE_BYTES: u64 = 1 << 20;
/// The prefix of a larger file that is fetched when it is opened.
const HEAD_BYTES: u64 = 128 << 10;
/// How long a read that skipped ahead waits for a read-ahead request that covers the same bytes,
/// before sending a separate request. The read-ahead may be waiting for the store although the
/// requested bytes are cached.
const SKIP_WAIT: Duration = Duration::from_millis(2);

/// A reader of one version, shared by all handles of an inode.
#[derive(Debug)]
pub(crate) struct Reader {
    source: Box<dyn FileReader>,
    pub(crate) version: Arc<FileStatus>,
    memory: Arc<Budget>,
    cache: Arc<ReadCache>,
    tasks: Tasks,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    head: Option<(Bytes, Reservation)>,
    streams: Streams,
    /// The read-ahead requests and their data, by start offset. They do not overlap.
    chunks: BTreeMap<u64, Arc<Chunk>>,
    copy: Option<CacheCopy>,
    last_used: Instant,
}

/// One read-ahead request. The request runs to completion even if this value is dropped. A canceled
/// request could keep holding its fill lease (the exclusive right to fetch the range for the
/// cache), and the next reader of these bytes would have to wait for that lease.
#[derive(Debug)]
struct Chunk {
    range: Range<u64>,
    /// The buffers received so far with their offsets. The channel closes when the request ends.
    received: watch::Receiver<Vec<(u64, Bytes)>>,
    _memory: Arc<Reservation>,
}

/// Where a part of a read comes from.
enum Part {
    Ready(Bytes),
    Chunk(Arc<Chunk>, Range<u64>),
    Direct(Range<u64>),
}

impl Reader {
    pub(crate) fn new(
        source: Box<dyn FileReader>,
        memory: Arc<Budget>,
        cache: Arc<ReadCache>,
        tasks: Tasks,
    ) -> Self {
        Self {
            version: source.provisional_status(),
            source,
            memory,
            cache,
            tasks,
            state: Mutex::new(State {
                head: None,
                streams: Streams::default(),
                chunks: BTreeMap::new(),
                copy: None,
                last_used: Instant::now(),
            }),
        }
    }

    /// Fetches a small file, or the start of a large one. This lets `open` detect that the version was
    /// replaced, while the kernel can still retry with the new one.
    ///
    /// Returns the latency if the bytes came from the store.
    pub(crate) async fn fetch_head(&self) -> Result<Option<Duration>, FsError> {
        if self.state.lock().head.is_some() {
            return Ok(None);
        }
        let length = match self.version.size {
            size @ ..=SMALL_FILE_BYTES => size,
            _ => HEAD_BYTES,
        };
        let started = Instant::now();
        let bytes = self.source.read_at(0, length as usize).await?;
        let memory = self.memory.try_reserve(length);
        self.state.lock().head = memory.map(|memory| (bytes, memory));
        let stats = self.source.stats();
        Ok((stats.ufs_bytes > 0 && stats.hedges == 0).then(|| started.elapsed()))
    }

    /// Reads `range`, which must not be empty and must end within the file.
    pub(crate) async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, FsError> {
        self.keep_version();
        let (parts, contiguous) = self.schedule(&range);
        let reads = parts
            .into_iter()
            .map(|part| self.read_part(part, contiguous));
        let buffers = try_join_all(reads).await?.concat();
        let mut state = self.state.lock();
        if let Some(copy) = state.copy.take() {
            state.copy = copy.add(range.start, &buffers, &self.cache, &self.memory);
        }
        Ok(buffers)
    }

    /// Streams `range` without buffering it in this reader.
    pub(crate) fn stream(
        &self,
        range: Range<u64>,
    ) -> futures::stream::BoxStream<'static, Result<Bytes, FsError>> {
        self.keep_version();
        self.source.stream(range)
    }

    /// Lets the source continue with a replaced version (R8). Only `fetch_head` has to fail instead.
    fn keep_version(&self) {
        self.source.status();
    }

    /// Frees the read-ahead buffers of sequential read streams that have had no read since
    /// `instant`.
    pub(crate) fn release_idle(&self, instant: Instant) {
        let mut state = self.state.lock();
        state.streams.drop_idle_since(instant);
        state.drop_unwanted_chunks();
        if state.streams.is_empty() && state.last_used < instant {
            state.copy = None;
            // A small file stays readable after another host replaces it, while memory lasts.
            let is_tight = self.memory.available() < self.memory.limit() / 2;
            if is_tight || self.version.size > SMALL_FILE_BYTES {
                state.head = None;
            }
        }
    }

    /// Starts the read-ahead for a read of `range`. Returns the parts of the read, split by where
    /// their data comes from, and whether the read continues a sequential stream without skipping
    /// bytes.
    fn schedule(&self, range: &Range<u64>) -> (Vec<Part>, bool) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let size = self.version.size;
        state.last_used = now;
        if range.start == 0 && size > SMALL_FILE_BYTES && state.copy.is_none() {
            state.copy = Some(CacheCopy::new(
                FileKey::of(&self.version),
                size,
                &self.memory,
            ));
        }
        let mut parts = Vec::new();
        let mut position = range.start;
        if let Some((head, _)) = &state.head
            && position < head.len() as u64
        {
            position = range.end.min(head.len() as u64);
            parts.push(Part::Ready(
                head.slice(range.start as usize..position as usize),
            ));
            if head.len() as u64 == size {
                return (parts, true);
            }
        }
        for chunk in state.chunks_in(&(position..range.end)) {
            if position < chunk.range.start {
                parts.push(Part::Direct(position..chunk.range.start));
            }
            let part = position.max(chunk.range.start)..range.end.min(chunk.range.end);
            position = part.end;
            parts.push(Part::Chunk(Arc::clone(chunk), part));
        }
        if position < range.end {
            parts.push(Part::Direct(position..range.end));
        }
        let plan = state.streams.record(range, now);
        state.drop_unwanted_chunks();
        self.read_ahead(&mut state, &plan);
        (parts, plan.contiguous)
    }

    fn read_ahead(&self, state: &mut State, plan: &Plan) {
        let ahead = plan.ahead.start..plan.ahead.end.min(self.version.size);
        if ahead.is_empty() {
            return;
        }
        let covered = state.chunks_in(&ahead).map(|chunk| chunk.range.clone());
        for mut gap in gaps(&ahead, covered) {
            while !gap.is_empty() {
                let end = gap.end.min((gap.start / plan.chunk + 1) * plan.chunk);
                let Some(memory) = self.memory.try_reserve(end - gap.start) else {
                    return;
                };
                let chunk = self.start_chunk(gap.start..end, memory);
                state.chunks.insert(gap.start, Arc::new(chunk));
                gap.start = end;
            }
        }
    }

    fn start_chunk(&self, range: Range<u64>, memory: Reservation) -> Chunk {
        let (sender, received) = watch::channel(Vec::new());
        let mut stream = self.source.stream(range.clone());
        let mut offset = range.start;
        let memory = Arc::new(memory);
        let in_flight = Arc::clone(&memory);
        self.tasks.spawn_cancellable(async move {
            // After an error, each read sends its own request and gets its own error.
            while let Some(Ok(buffer)) = stream.next().await {
                let length = buffer.len() as u64;
                sender.send_modify(|buffers| buffers.push((offset, buffer)));
                offset += length;
            }
            drop(in_flight);
        });
        Chunk {
            range,
            received,

            _memory: memory,
        }
    }

    async fn read_part(&self, part: Part, contiguous: bool) -> Result<Vec<Bytes>, FsError> {
        let (chunk, range) = match part {
            Part::Ready(bytes) => return Ok(vec![bytes]),
            Part::Direct(range) => return self.read_direct(range, contiguous).await,
            Part::Chunk(chunk, range) => (chunk, range),
        };
        let overtake = async {
            sleep(SKIP_WAIT).await;
            self.read_direct(range.clone(), true).await
        };
        tokio::select! {
            biased;
            buffers = chunk.wait_for(&range) => match buffers {
                Some(buffers) => Ok(buffers),
                None => self.read_direct(range.clone(), true).await,
            },
            result = overtake, if !contiguous => result,
        }
    }

    async fn read_direct(
        &self,
        range: Range<u64>,
        contiguous: bool,
    ) -> Result<Vec<Bytes>, FsError> {
        // `read_at` is faster, but it adds its own read-ahead to consecutive reads.
        if contiguous {
            return self.source.stream(range).try_collect().await;
        }
        let length = (range.end - range.start) as usize;
        Ok(vec![self.source.read_at(range.start, length).await?])
    }
}

impl State {
    fn chunks_in(&self, range: &Range<u64>) -> impl Iterator<Item = &Arc<Chunk>> {
        let overlaps = |chunk: &&Arc<Chunk>| {
            chunk.range.start.max(range.start) < chunk.range.end.min(range.end)
        };
        self.chunks.values().filter(overlaps)
    }

    fn drop_unwanted_chunks(&mut self) {
        let streams = &self.streams;
        self.chunks.retain(|_, chunk| streams.wants(&chunk.range));
    }
}

impl Chunk {
    /// Returns the bytes of `range` as soon as they arrive, or `None` if the request fails first.
    async fn wait_for(&self, range: &Range<u64>) -> Option<Vec<Bytes>> {
        let end_of = |(offset, buffer): &(u64, Bytes)| offset + buffer.len() as u64;
        let mut received = self.received.clone();
        let has_range = |buffers: &Vec<_>| buffers.last().is_some_and(|b| end_of(b) >= range.end);
        let buffers = received.wait_for(has_range).await.ok()?;
        let first = buffers.partition_point(|buffer| end_of(buffer) <= range.start);
        let needed = buffers[first..]
            .iter()
            .take_while(|(at, _)| *at < range.end);
        let slice = |(offset, buffer): &(u64, Bytes)| {
            let start = range.start.saturating_sub(*offset) as usize;
            buffer.slice(start..buffer.len().min((range.end - offset) as usize))
        };
        Some(needed.map(slice).collect())
    }
}
