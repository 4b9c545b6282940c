//! Streams a range with prefetch (read-ahead): several segments are in flight, and their bytes are
//! delivered in order.
//!
//! Each segment is fetched by its own task, which forwards bytes as they arrive. The number of
//! segments in flight doubles with each fully consumed segment. Prefetched segments count against
//! the client's prefetch budget, so a slow consumer applies backpressure. The segment that is
//! needed next is fetched even if the budget is exhausted. Dropping the stream aborts all its
//! tasks.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tracing::Instrument as _;

use super::fetch::{Fetcher, Piece, StreamState};
use super::plan::{self, PrefetchWindow};
use super::reader::Handle;
use crate::error::Result;
use crate::runtime::tasks::CallTask;
use crate::telemetry::timing;

/// A byte range of a stream that is being fetched. The channel for its data has no capacity limit,
/// but never holds more than the size of the range.
struct Segment {
    bytes: mpsc::UnboundedReceiver<Bytes>,
    task: CallTask<()>,
    _permit: Option<OwnedSemaphorePermit>,
}

struct PrefetchStream {
    handle: Arc<Handle>,
    stream_state: StreamState,
    /// The part of the requested range that has not been returned yet.
    rest: Range<u64>,
    fetcher: Fetcher,
    queued: VecDeque<Range<u64>>,
    active: VecDeque<Segment>,
    window: PrefetchWindow,
    ended: bool,
}

/// Returns a stream of the bytes in `requested`, in order, that prefetches ahead of its consumer.
pub(crate) fn stream(
    handle: Arc<Handle>,
    requested: Range<u64>,
) -> BoxStream<'static, Result<Bytes>> {
    let stream_state = StreamState::new(handle.read_path.cache.next_lane());
    let fetcher = stream_fetcher(&handle, &stream_state);
    let state = PrefetchStream {
        window: PrefetchWindow::new(handle.read_path.config.parallel),
        queued: split_into_segments(&fetcher, &requested),
        active: VecDeque::new(),
        fetcher,
        handle,
        stream_state,
        rest: requested,
        ended: false,
    };
    futures::stream::unfold(state, |mut state| async {
        let item = state.next().await?;
        Some((item, state))
    })
    .boxed()
}

fn stream_fetcher(handle: &Handle, stream_state: &StreamState) -> Fetcher {
    Fetcher {
        stream: Some(stream_state.clone()),
        ..handle.fetcher()
    }
}

fn split_into_segments(fetcher: &Fetcher, requested: &Range<u64>) -> VecDeque<Range<u64>> {
    let config = &fetcher.read_path.config;
    let end = requested.end.min(fetcher.content.length());
    let range = requested.start.min(end)..end;
    plan::segments(range, config.part.get(), config.whole_object.get()).into()
}

impl PrefetchStream {
    async fn next(&mut self) -> Option<Result<Bytes>> {
        if self.ended {
            return None;
        }
        let next = self.try_next().await;
        if next.is_err() {
            self.ended = true;
            self.active.clear();
        }
        next.transpose()
    }

    async fn try_next(&mut self) -> Result<Option<Bytes>> {
        loop {
            let error = match self.next_of_version().await {
                Ok(bytes) => {
                    let length = bytes.as_ref().map_or(0, Bytes::len);
                    // The end of the stream reveals the version too.
                    match self.handle.commit_version(&self.fetcher, length).await {
                        Ok(true) => {
                            self.rest.start += length as u64;
                            return Ok(bytes);
                        }
                        Ok(false) => None,
                        Err(error) => Some(error),
                    }
                }
                Err(error) => Some(error),
            };
            if let Some(error) = error
                && !self.handle.reopen(&error, &self.fetcher.content).await?
            {
                return Err(error);
            }
            self.restart();
        }
    }

    /// Returns the next bytes of the version that `fetcher` reads, or `None` after the last.
    async fn next_of_version(&mut self) -> Result<Option<Bytes>> {
        loop {
            self.fill_window()?;
            let Some(head) = self.active.front_mut() else {
                return Ok(None);
            };
            if let Some(bytes) = head.bytes.recv().await {
                return Ok(Some(bytes));
            }
            (&mut head.task).await?;
            self.active.pop_front();
            self.window.grow();
        }
    }

    /// Requests the rest of the range again after the handle was reopened. Its version can have
    /// changed only if no bytes have been returned.
    fn restart(&mut self) {
        self.active.clear();
        self.fetcher = stream_fetcher(&self.handle, &self.stream_state);
        self.queued = split_into_segments(&self.fetcher, &self.rest);
    }

    fn fill_window(&mut self) -> Result<()> {
        while self.active.len() < self.window.size()
            && let Some(range) = self.queued.front()
        {
            let permit = self
                .handle
                .read_path
                .cache
                .try_reserve_prefetch(range.end - range.start);
            if permit.is_none() && !self.active.is_empty() {
                break;
            }
            if let Some(range) = self.queued.pop_front() {
                let segment = spawn_segment(self.fetcher.clone(), range, permit)?;
                self.active.push_back(segment);
            }
        }
        Ok(())
    }
}

fn spawn_segment(
    fetcher: Fetcher,
    range: Range<u64>,
    permit: Option<OwnedSemaphorePermit>,
) -> Result<Segment> {
    let (sender, bytes) = mpsc::unbounded_channel();
    let read_path = Arc::clone(&fetcher.read_path);
    let fetch = async move {
        let span = timing::read(&fetcher.content.status.path, range.clone());
        fetch_segment(&fetcher, range, &sender)
            .instrument(span)
            .await
    };
    Ok(Segment {
        bytes,
        task: read_path.tasks.spawn(Box::pin(fetch))?,
        _permit: permit,
    })
}

/// Fetches one segment and sends its bytes to `sender` in order. Cached parts are forwarded as they
/// arrive, and each gap (a cache miss) is then fetched with one request.
async fn fetch_segment(
    fetcher: &Fetcher,
    range: Range<u64>,
    sender: &mpsc::UnboundedSender<Bytes>,
) -> Result<()> {
    fetcher.check_mount().await?;
    let mut reorder = ReorderBuffer {
        position: range.start,
        out_of_order: BTreeMap::new(),
        sender,
    };
    read_cached(fetcher, &range, &mut reorder).await;
    while reorder.position < range.end {
        let gap = reorder.gap(range.end);
        let alignment = fetcher.read_path.config.min_fetch.get();
        let widened = plan::widen(
            std::slice::from_ref(&gap),
            alignment,
            fetcher.content.length(),
        );
        let widened = widened.into_iter().next().unwrap_or(gap.clone());
        let mut pieces = fetcher.read_after_cache_miss(widened).await?;
        while let Some(piece) = pieces.next().await {
            if let Some(piece) = piece?.within(&gap) {
                reorder.push(piece);
            }
        }
    }
    Ok(())
}

/// Reads the cached parts of `range` from the block nodes into `reorder`.
async fn read_cached(fetcher: &Fetcher, range: &Range<u64>, reorder: &mut ReorderBuffer<'_>) {
    // The channel is bounded in practice by the size of the range.
    let (sink, mut pieces) = mpsc::unbounded_channel();
    let reading = fetcher.read_cached_into(range, sink);
    let receiving = async {
        while let Some(piece) = pieces.recv().await {
            reorder.push(piece);
        }
    };
    // When it completes, `reading` drops the sender, which ends `receiving`.
    tokio::join!(reading, receiving);
}

/// Puts pieces back in order, because the pieces of different blocks arrive concurrently.
struct ReorderBuffer<'a> {
    /// The content offset up to which all bytes have been sent.
    position: u64,
    /// Pieces that arrived before the bytes that precede them, by offset.
    out_of_order: BTreeMap<u64, Piece>,
    sender: &'a mpsc::UnboundedSender<Bytes>,
}

impl ReorderBuffer<'_> {
    fn push(&mut self, piece: Piece) {
        if piece.offset > self.position {
            self.out_of_order.insert(piece.offset, piece);
            return;
        }
        self.emit(piece);
        while let Some(next) = self
            .out_of_order
            .first_entry()
            .filter(|e| *e.key() <= self.position)
        {
            let next = next.remove();
            self.emit(next);
        }
    }

    /// Sends the part of `piece` that has not been sent yet, because a piece may arrive twice.
    fn emit(&mut self, piece: Piece) {
        if let Some(rest) = piece.within(&(self.position..u64::MAX)) {
            self.position = rest.range().end;
            // The stream may have been dropped.
            let _ = self.sender.send(rest.bytes);
        }
    }

    /// Returns the next missing range, which ends at the next buffered piece or at `end`.
    fn gap(&self, end: u64) -> Range<u64> {
        let next = self
            .out_of_order
            .first_key_value()
            .map(|(offset, _)| *offset);
        self.position..next.unwrap_or(end)
    }
}
