//! Handles a cache miss, so that concurrent readers of a range share one store request
//! (single-flight, R5).
//!
//! The node that owns a block returns the cached parts and grants fill leases on the missing ranges
//! that no other reader is fetching. Each contiguous run of leases becomes one store request, whose
//! bytes go to the reader and, in pieces, to the node. For ranges leased to other readers, this
//! reader long-polls the node, which responds as soon as data arrives.
//!
//! Only the reader that gets the lease on the end of a range's first block requests leases on the
//! following blocks in advance. If many readers start together, one of them therefore gets all the
//! leases, and a small object still takes one store request (R6).
//!
//! None of this is needed for correctness. Readers fall back to the store, as if there were no
//! cache, if a node fails, is busy or does not support leases, or if other readers deliver nothing
//! for `read.fill_wait` (R4).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::block::{BlockSlice, CHUNK, slices};
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, ErrorKind};
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt as _, pin_mut};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::fetch::{BlockPiece, BlockSplitter, Fetcher, Piece, StoreRangeReader};
use super::fill_coalescer::{COALESCE_DELAY, COALESCE_DELAY_WITHOUT_WAITERS, FillCoalescer};
use super::plan;
use crate::block::{
    CacheBypassReason, LeaseAction, NodeError, ReadOrLeaseRequest, ReadOrLeaseResponse,
};
use crate::cache::fill::Lease;
use crate::error::{FsError, Result};
use crate::telemetry::timing;

/// Data from the store is split at multiples of this many bytes before it is sent to a node.
pub(super) const FILL_ALIGNMENT: u64 = 256 << 10;
/// How long a node may wait for other readers' data before it sends an empty response (long
/// polling).
pub(super) const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The wait time (zero) for block node requests that must not wait for another reader's fetch,
/// because this reader has its own ranges to fetch from the store.
const NO_WAIT: Duration = Duration::ZERO;
/// The maximum number of blocks for which a reader concurrently requests fill leases (the right to
/// fetch a missing range from the store). It requests the next batch only if it was granted leases
/// on the preceding blocks.
pub(super) const LEASE_BATCH_BLOCKS: usize = 8;
/// The number of node failures after which readers fall back to the store.
const MAX_NODE_FAILURES: u32 = 3;

impl Fetcher {
    /// Reads `range` after a cache miss and returns its bytes in order. If possible, it uses fill
    /// leases, which let one reader fetch a missing range from the store while the others wait for
    /// it. Otherwise it reads the store directly.
    pub(super) async fn read_after_cache_miss(
        &self,
        range: Range<u64>,
    ) -> Result<BoxStream<'static, Result<Piece>>> {
        if !self.can_use_fill_leases(&range) {
            return Ok(self.read_from_store(range).await?.boxed());
        }
        let reader = ColdRangeReader::new(self.clone(), range);
        let pieces = try_unfold(reader, |mut reader| async move {
            let piece = reader.next().await?;
            Ok(piece.map(|piece| (piece, reader)))
        });
        Ok(pieces.boxed())
    }

    pub(super) fn can_use_fill_leases(&self, range: &Range<u64>) -> bool {
        let config = &self.read_path.config;
        let is_end_aligned = range.end.is_multiple_of(CHUNK) || range.end == self.content.length();
        let is_chunk_aligned = range.start.is_multiple_of(CHUNK) && is_end_aligned;
        is_chunk_aligned && config.cache && !config.fill_wait.is_zero() && self.may_fill()
    }
}

/// Data that has been received, or is being read from the store, but has not been returned yet.
enum PendingData {
    Bytes(Bytes),
    StoreRead(StoreRead),
}

/// A store read in progress. The channel for its data has no capacity limit, but never holds more
/// than the size of the requested range.
struct StoreRead {
    pieces: mpsc::UnboundedReceiver<Result<Piece>>,
    /// Aborts the store read when dropped. Only set for a read without a fill lease, because no
    /// other reader waits for its data.
    _task: Option<AbortOnDropHandle<()>>,
}

/// A fill lease (the right to fetch a missing range from the store for the cache) and its byte
/// range within the content. Dropping it releases the lease unless all its bytes were sent.
struct FillLeaseGuard {
    lease: Arc<Lease>,
    range: Range<u64>,
    sent: bool,
}

impl Drop for FillLeaseGuard {
    fn drop(&mut self) {
        if !self.sent {
            self.lease.update(LeaseAction::Release);
        }
    }
}

struct ColdRangeReader {
    fetcher: Fetcher,
    range: Range<u64>,
    /// The content offset up to which all bytes have been returned.
    position: u64,
    pending: BTreeMap<u64, PendingData>,
    /// The number of failed node requests for this range.
    node_failures: u32,
    /// When to stop waiting for other readers and fall back to the store.
    wait_deadline: Instant,
}

impl ColdRangeReader {
    fn new(fetcher: Fetcher, range: Range<u64>) -> Self {
        let mut reader = Self {
            fetcher,
            position: range.start,
            range,
            pending: BTreeMap::new(),
            node_failures: 0,
            wait_deadline: Instant::now(),
        };
        reader.extend_deadline();
        reader
    }

    async fn next(&mut self) -> Result<Option<Piece>> {
        while self.position < self.range.end {
            let Some(mut first) = self
                .pending
                .first_entry()
                .filter(|e| *e.key() <= self.position)
            else {
                self.schedule_next_range().await;
                continue;
            };
            let start = *first.key();
            let piece = match first.get_mut() {
                PendingData::Bytes(bytes) => Some(Ok(Piece {
                    offset: start,
                    bytes: std::mem::take(bytes),
                })),
                PendingData::StoreRead(run) => {
                    let _phase = timing::store();
                    run.pieces.recv().await
                }
            };
            // A `Bytes` entry is consumed in one step. A store read stays until its channel closes.
            if matches!(first.get(), PendingData::Bytes(_)) || piece.is_none() {
                first.remove();
            }
            let rest = self.position..self.range.end;
            if let Some(piece) = piece.transpose()?.and_then(|piece| piece.within(&rest)) {
                self.position = piece.range().end;
                self.extend_deadline();
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }

    fn extend_deadline(&mut self) {
        self.wait_deadline = Instant::now() + self.fetcher.read_path.config.fill_wait;
    }

    /// Returns the range from the current position to the next pending data, or to the end of the
    /// range.
    fn gap(&self) -> Range<u64> {
        let next = self.pending.first_key_value().map(|(start, _)| *start);
        self.position..next.unwrap_or(self.range.end)
    }

    /// Arranges for the next missing bytes to be read. They come from the block node's cache, from
    /// the store under a fill lease (the right to fetch them for all readers), or directly from the
    /// store as a fallback. If this adds no pending data, the caller must call it again.
    async fn schedule_next_range(&mut self) {
        let gap = self.gap();
        let time_left = self.wait_deadline.saturating_duration_since(Instant::now());
        if self.node_failures >= MAX_NODE_FAILURES || time_left.is_zero() {
            return self.fall_back_to_store(gap);
        }
        let mut blocks = self.blocks(&gap);
        let Some((key, slice)) = blocks.pop_front() else {
            return self.fall_back_to_store(gap);
        };
        let mut leases = Vec::new();
        let sent_at = Instant::now();
        let wait = LEASE_POLL_INTERVAL.min(time_left);
        // The node delays its response while another reader is fetching the range.
        let phase = timing::waiting();
        let response = self.fetcher.read_or_lease(key, slice.clone(), wait).await;
        drop(phase);
        let Some(response) = response else {
            self.node_failures += 1;
            return;
        };
        if response.is_empty() {
            match response.bypass {
                Some(_) => self.fall_back_to_store(gap),
                // The node returned early without data. Count that as a failure to avoid a busy
                // loop.
                None if sent_at.elapsed() < wait / 2 => self.node_failures += 1,
                None => {}
            }
            return;
        }
        let mut owns_end = self.accept_response(response, &slice, &mut leases);
        while owns_end && !blocks.is_empty() {
            let batch: Vec<_> = blocks
                .drain(..blocks.len().min(LEASE_BATCH_BLOCKS))
                .collect();
            owns_end = self.lease_next_blocks(batch, &mut leases).await;
        }
        self.fetch_leased_ranges(leases);
    }

    /// Splits `gap` into blocks, each with the needed range relative to the block's start.
    fn blocks(&self, gap: &Range<u64>) -> VecDeque<(BlockKey, Range<u64>)> {
        let content = &self.fetcher.content;
        let slices = slices(content.block_size, gap.clone(), content.length());
        let wanted = |slice: BlockSlice| (self.fetcher.key(slice.index), slice.range);
        slices.map(wanted).collect()
    }

    /// Requests `blocks` from their nodes concurrently, without waiting for other readers. A node
    /// returns cached data, or grants fill leases (the right to fetch missing ranges from the
    /// store), which are appended to `leases`. Returns `true` if, for every block, a granted lease
    /// extends to the end of the requested range.
    async fn lease_next_blocks(
        &mut self,
        blocks: Vec<(BlockKey, Range<u64>)>,
        leases: &mut Vec<FillLeaseGuard>,
    ) -> bool {
        let fetcher = &self.fetcher;
        let futures = blocks
            .iter()
            .map(|(key, slice)| fetcher.read_or_lease(*key, slice.clone(), NO_WAIT));
        let responses = join_all(futures).await;
        let mut owns_end = true;
        for (response, (_, slice)) in responses.into_iter().zip(&blocks) {
            let response = response.unwrap_or_default();
            owns_end &= self.accept_response(response, slice, leases);
        }
        owns_end
    }

    /// Queues the data in a node's response, and appends its fill leases (ranges that this reader
    /// must fetch from the store) to `leases`. Returns `true` if the last lease extends to the end
    /// of `slice`, the requested range of the block.
    fn accept_response(
        &mut self,
        response: LeaseResult,
        slice: &Range<u64>,
        leases: &mut Vec<FillLeaseGuard>,
    ) -> bool {
        for piece in response.pieces {
            self.pending
                .insert(piece.offset, PendingData::Bytes(piece.bytes));
        }
        let last = response.leases.last().map(|last| last.range.end);
        let block_start = response.start;
        leases.extend(response.leases);
        last == Some(block_start + slice.end)
    }

    /// Starts fetching the ranges that this reader has leased, and so must read from the store for
    /// the cache. Sends one store request for each contiguous run.
    fn fetch_leased_ranges(&mut self, leases: Vec<FillLeaseGuard>) {
        let is_adjacent = |run: &[FillLeaseGuard], next: &FillLeaseGuard| {
            run.last().map(|last| last.range.end) == Some(next.range.start)
        };
        for run in plan::group(leases, is_adjacent) {
            self.spawn_leased_fetch(run);
        }
    }

    fn spawn_leased_fetch(&mut self, run: Vec<FillLeaseGuard>) {
        let Some(first) = run.first() else {
            return;
        };
        let start = first.range.start;
        let (sender, pieces) = mpsc::unbounded_channel();
        let fetcher = self.fetcher.clone();
        // The task may need to outlive this reader, because other readers wait for its data.
        let tasks = &self.fetcher.read_path.tasks;
        tasks.lingering(run_leased_fetch(fetcher, run, sender));
        let run = StoreRead {
            pieces,
            _task: None,
        };
        self.pending.insert(start, PendingData::StoreRead(run));
    }

    /// Starts reading `gap` directly from the store, without a fill lease, so that other readers do
    /// not wait for this request.
    fn fall_back_to_store(&mut self, gap: Range<u64>) {
        let (sender, pieces) = mpsc::unbounded_channel();
        let start = gap.start;
        let task = tokio::spawn(fetch_without_lease(self.fetcher.clone(), gap, sender));
        let run = StoreRead {
            pieces,
            _task: Some(AbortOnDropHandle::new(task)),
        };
        self.pending.insert(start, PendingData::StoreRead(run));
    }
}

/// A node's response to a request for cached data or fill leases (the right to fetch missing ranges
/// from the store). Its offsets are converted from block offsets to content offsets.
#[derive(Default)]
struct LeaseResult {
    /// The content offset at which the block starts.
    start: u64,
    pieces: Vec<Piece>,
    leases: Vec<FillLeaseGuard>,
    bypass: Option<CacheBypassReason>,
}

impl LeaseResult {
    fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.leases.is_empty()
    }
}

impl Fetcher {
    /// Requests a block range from the node that owns the block. For missing parts, the node may
    /// grant fill leases (the right to fetch them from the store), or wait up to `wait` for another
    /// reader's data. Returns `None` if the request fails.
    async fn read_or_lease(
        &self,
        key: BlockKey,
        range: Range<u64>,
        wait: Duration,
    ) -> Option<LeaseResult> {
        let read_path = &self.read_path;
        let Ok(view) = read_path.cache.view().await else {
            return None;
        };
        let no_node = || LeaseResult {
            bypass: Some(CacheBypassReason::Unsupported),
            ..LeaseResult::default()
        };
        let Some(node) = read_path.cache.choose_node(&view, &key) else {
            return Some(no_node());
        };
        let request = ReadOrLeaseRequest {
            key,
            range,
            block_length: key.len_in(self.content.length()),
            epoch: view.epoch,
            wait,
        };
        let timeout = wait + read_path.config.node_timeout;
        let ReadOrLeaseResponse {
            parts,
            leases,
            bypass,
        } = self.read_or_lease_from(node, request, timeout).await.ok()?;
        let start = key.start();
        let pieces = parts.into_iter().map(|part| Piece {
            offset: start + part.offset,
            bytes: part.bytes,
        });
        let guards = leases.into_iter().map(|lease| FillLeaseGuard {
            lease: read_path.cache.track_lease(node, &lease),
            range: start + lease.range.start..start + lease.range.end,
            sent: false,
        });
        Some(LeaseResult {
            start,
            pieces: pieces.collect(),
            leases: guards.collect(),
            bypass,
        })
    }

    /// Requests a block range from `node`, or fill leases (the right to fetch from the store) on
    /// its missing parts. Updates the node's health and the read counters.
    pub(super) async fn read_or_lease_from(
        &self,
        node: &NodeInfo,
        request: ReadOrLeaseRequest,
        timeout: Duration,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        let result = self
            .read_path
            .cache
            .read_or_lease(node, request, timeout)
            .await;
        let response = self.count_corruption(result)?;
        self.record_cached_parts(&response.parts);
        Ok(response)
    }
}

type Sender = mpsc::UnboundedSender<Result<Piece>>;

async fn fetch_without_lease(fetcher: Fetcher, range: Range<u64>, sender: Sender) {
    let pieces = match fetcher.read_from_store(range).await {
        Ok(pieces) => pieces,
        Err(error) => {
            // The reader may have dropped the receiver.
            let _ = sender.send(Err(error));
            return;
        }
    };
    pin_mut!(pieces);
    while let Some(piece) = pieces.next().await {
        let _ = sender.send(piece);
    }
}

async fn run_leased_fetch(fetcher: Fetcher, leases: Vec<FillLeaseGuard>, sender: Sender) {
    let has_no_waiters =
        |guard: &FillLeaseGuard| fetcher.content.fill_demand.has_no_waiters(guard.lease.ttl);
    let max_delay = if leases.first().is_some_and(has_no_waiters) {
        COALESCE_DELAY_WITHOUT_WAITERS
    } else {
        COALESCE_DELAY
    };
    let mut fetch = LeasedFetch {
        last_renewal: Instant::now(),
        leases: leases.into(),
        coalescer: FillCoalescer::new(fetcher.read_path.config.fill_buffer.get(), max_delay),
        fetcher,
    };
    if let Err(error) = fetch.run(&sender).await {
        fetch.flush().await;
        fetch.end_after_error(&error);
        let _ = sender.send(Err(error));
    }
}

/// One store request for a contiguous run of fill leases (missing ranges that this reader must
/// fetch). Its data goes to both the reader and the block nodes.
struct LeasedFetch {
    fetcher: Fetcher,
    /// The fill leases (ranges to fetch for the cache) whose bytes have not all been sent to their
    /// nodes yet, in order.
    leases: VecDeque<FillLeaseGuard>,
    /// Buffers the bytes of the first leased range that have not been sent to its block node yet.
    coalescer: FillCoalescer,
    last_renewal: Instant,
}

/// The result of waiting for more data from the store.
enum FetchEvent {
    Piece(Piece),
    Finished,
    /// The reader was dropped before the end of the range, so the fetch stops.
    ReaderDropped,
}

impl LeasedFetch {
    async fn run(&mut self, sender: &Sender) -> Result<()> {
        let (Some(first), Some(last)) = (self.leases.front(), self.leases.back()) else {
            return Ok(());
        };
        let range = first.range.start..last.range.end;
        let alignment = FILL_ALIGNMENT.min(self.fetcher.content.block_size.bytes());
        let mut splitter = BlockSplitter::new(range.start, alignment);
        let mut source = self.fetcher.open_store_range(range).await?;
        if !source.cacheable {
            self.end_leases(LeaseAction::Uncacheable);
        }
        while !source.is_done() {
            let piece = match self.next(&mut source, sender).await? {
                FetchEvent::Piece(piece) => piece,
                FetchEvent::Finished => break,
                FetchEvent::ReaderDropped => return Ok(()),
            };
            let block_pieces = splitter.push(piece.bytes.clone());
            // The reader may have just dropped the receiver.
            let _ = sender.send(Ok(piece));
            for block_piece in block_pieces {
                self.coalesce(block_piece).await;
            }
            self.renew();
        }
        self.coalesce(splitter.finish()).await;
        self.flush().await;
        Ok(())
    }

    /// Waits for the next data from the store. While waiting, flushes buffered bytes when they are
    /// due, so that other readers are not delayed.
    async fn next(&mut self, source: &mut StoreRangeReader, sender: &Sender) -> Result<FetchEvent> {
        let fetcher = self.fetcher.clone();
        let next = source.next(&fetcher);
        pin_mut!(next);
        loop {
            let due = self.coalescer.flush_deadline();
            tokio::select! {
                biased;
                next = &mut next => return Ok(next?.map_or(FetchEvent::Finished, FetchEvent::Piece)),
                () = sender.closed() => return Ok(FetchEvent::ReaderDropped),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.flush().await;
                }
            }
        }
    }

    async fn coalesce(&mut self, block_piece: BlockPiece) {
        let Some(end) = self.leases.front().map(|guard| guard.range.end) else {
            return;
        };
        if let Some(block_piece) = self.coalescer.push(block_piece, end, Instant::now()) {
            self.send(block_piece).await;
        }
    }

    async fn flush(&mut self) {
        if let Some(block_piece) = self.coalescer.take() {
            self.send(block_piece).await;
        }
    }

    /// Sends `block_piece` to the block node that granted the current fill lease, and so expects
    /// this data for its cache.
    async fn send(&mut self, block_piece: BlockPiece) {
        let Some(guard) = self.leases.front_mut() else {
            return;
        };
        let Some(write) = self.fetcher.to_node_write(block_piece) else {
            return;
        };
        let end = write.key.start() + write.offset + write.len();
        let demand = &self.fetcher.content.fill_demand;
        let accepted = guard.lease.fill(write, demand).await;
        self.fetcher.record_fill(accepted);
        if end >= guard.range.end {
            guard.sent = true;
            self.leases.pop_front();
        }
    }

    /// Renews the fill leases (the right to fetch a range for the cache) on the ranges after the
    /// current range. It is called whenever data arrives, so the leases stay valid while the fetch
    /// makes progress. Renewals are sent at most once per third of the lease TTL.
    fn renew(&mut self) {
        let Some(last) = self.leases.back() else {
            return;
        };
        if self.leases.len() < 2 || self.last_renewal.elapsed() < last.lease.ttl / 3 {
            return;
        }
        self.last_renewal = Instant::now();
        for guard in self.leases.iter().skip(1) {
            guard.lease.update(LeaseAction::Renew);
        }
    }

    fn end_after_error(&mut self, error: &FsError) {
        match error.kind() {
            ErrorKind::Stale => self.end_leases(LeaseAction::Stale),
            _ => self.end_leases(LeaseAction::Release),
        }
    }

    fn end_leases(&mut self, action: LeaseAction) {
        for mut guard in self.leases.drain(..) {
            guard.lease.update(action);
            guard.sent = true;
        }
    }
}
