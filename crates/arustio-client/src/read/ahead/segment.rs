//! One read-ahead request, whose task buffers the bytes of a range as they arrive.
//!
//! The task never waits for a consumer and does not own the buffer, so dropping a segment frees its
//! data immediately.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::read_memory::{ReadMemory, Reservation};
use arustio_client_core::telemetry::timing;
use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{Instrument as _, Span};

use crate::read::fetch::{Fetcher, Piece};
use crate::read::plan;

/// A range that is being fetched, or has been.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) range: Range<u64>,
    buffer: Mutex<Buffer>,
    /// The offset up to which bytes have arrived. The channel closes when the task ends.
    received: watch::Receiver<u64>,
    _memory: Arc<Reservation>,
}

#[derive(Debug, Default)]
struct Buffer {
    pieces: VecDeque<Piece>,
    error: Option<FsError>,
    finished_at: Option<Instant>,
}

impl Segment {
    /// Starts to fetch `range`, in a task that runs in the span `parent`.
    pub(super) fn start(
        fetcher: Fetcher,
        range: Range<u64>,
        memory: Reservation,
        parent: Span,
    ) -> Arc<Self> {
        let (sender, received) = watch::channel(range.start);
        let memory = Arc::new(memory);
        let segment = Arc::new(Self {
            range: range.clone(),
            buffer: Mutex::default(),
            received,
            _memory: Arc::clone(&memory),
        });
        let target = Arc::downgrade(&segment);
        let tasks = fetcher.read_path.tasks.clone();
        let work = async move {
            let span = timing::read(&fetcher.content.status.path, range.clone());
            let fetch = fetch_segment(&fetcher, range, &target, &sender);
            let result = fetch.instrument(span).await;
            drop(memory);
            if let Some(segment) = target.upgrade() {
                let mut buffer = segment.buffer.lock();
                buffer.error = result.err();
                buffer.finished_at = Some(Instant::now());
                if buffer.error.is_none() {
                    sender.send_replace(segment.range.end);
                }
            }
        };
        tasks.background(Box::pin(work).instrument(parent));
        segment
    }

    /// Returns a future that waits for the bytes before `end`, and yields `false` if the request
    /// ends without them. It does not keep the buffer alive.
    pub(super) fn wait_until(&self, end: u64) -> impl Future<Output = bool> + Send + use<> {
        let mut received = self.received.clone();
        async move { received.wait_for(|offset| *offset >= end).await.is_ok() }
    }

    /// Returns the bytes of `range` that are buffered.
    pub(super) fn get(&self, range: &Range<u64>) -> Vec<Bytes> {
        let pieces = &self.buffer.lock().pieces;
        let first = pieces.partition_point(|piece| piece.range().end <= range.start);
        let found = pieces.range(first..).map_while(|piece| piece.within(range));
        found.map(|piece| piece.bytes).collect()
    }

    /// Removes and returns the first bytes within `rest`. If there are none, returns the request's
    /// error, if any.
    pub(super) fn pop(&self, rest: &Range<u64>, memory: &ReadMemory) -> Result<Option<Bytes>> {
        let mut buffer = self.buffer.lock();
        while let Some(piece) = buffer.pieces.pop_front() {
            if let Some(piece) = piece.within(rest) {
                let bytes = memory.deliver(piece.bytes.clone());
                if bytes.len() < piece.bytes.len() {
                    buffer.pieces.push_front(piece);
                }
                return Ok(Some(bytes));
            }
        }
        buffer.error.clone().map_or(Ok(None), Err)
    }

    /// Returns whether the request ended before `instant`.
    pub(super) fn finished_before(&self, instant: Instant) -> bool {
        let finished_at = self.buffer.lock().finished_at;
        finished_at.is_some_and(|at| at < instant)
    }
}

/// Fetches `range` into `segment`. Cached parts are added as they arrive, and each gap (a cache
/// miss) is then fetched with one request.
async fn fetch_segment(
    fetcher: &Fetcher,
    range: Range<u64>,
    segment: &Weak<Segment>,
    received: &watch::Sender<u64>,
) -> Result<()> {
    fetcher.check_mount().await?;
    let mut reorder = ReorderBuffer {
        position: range.start,
        out_of_order: BTreeMap::new(),
        segment,
        received,
    };
    let prepare = async {
        read_cached(fetcher, &range, &mut reorder).await;
        if reorder.position < range.end {
            fetcher.read_path.cache.wait_for_fills().await;
        }
    };
    tokio::select! {
        biased;
        () = received.closed() => return Ok(()),
        () = prepare => {}
    }
    while reorder.position < range.end {
        let gap = reorder.gap(range.end);
        let widened = plan::widen(
            std::slice::from_ref(&gap),
            fetcher.miss_alignment(),
            fetcher.content.length(),
        );
        let widened = widened.into_iter().next().unwrap_or(gap.clone());
        let mut pieces = fetcher.read_after_cache_miss(widened).await;
        // This stops only between pieces. A request that is canceled while a node grants it a fill
        // lease would delay the next reader of these bytes until the lease expires.
        while let Some(piece) = pieces.next().await {
            if received.is_closed() {
                return Ok(());
            }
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
    let (sink, mut pieces) = mpsc::unbounded_channel::<Piece>();
    let reading = fetcher.read_cached_into(range, sink);
    let receiving = async {
        while let Some(piece) = pieces.recv().await {
            if let Some(piece) = piece.within(range) {
                reorder.push(piece);
            }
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
    segment: &'a Weak<Segment>,
    received: &'a watch::Sender<u64>,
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
            if let Some(segment) = self.segment.upgrade() {
                segment.buffer.lock().pieces.push_back(rest);
                // The end is reported when the request has finished and updated the statistics.
                if self.position < segment.range.end {
                    self.received.send_replace(self.position);
                }
            }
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
