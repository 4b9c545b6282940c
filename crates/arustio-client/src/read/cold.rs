//! Handles a cache miss, so that concurrent readers of a range share one store request
//! (single-flight).
//!
//! The node that owns a block returns the cached parts and grants fill leases on the missing ranges
//! that no other reader is fetching. Each contiguous run of leases becomes one store request, whose
//! bytes go to the reader and, in pieces, to the node. For ranges leased to other readers, this
//! reader long-polls the node, which responds as soon as data arrives.
//!
//! Only the reader that gets the lease on the end of a range's first block requests leases on the
//! following blocks in advance. If many readers start together, one of them therefore gets all the
//! leases, and a small object still takes one store request.
//!
//! None of this is needed for correctness. Readers fall back to the store, as if there were no
//! cache, if a node fails, is busy or does not support leases, or if other readers deliver nothing
//! for `read.fill_wait`.
//!
//! Loads use the same loop, but fail where a reader would bypass the cache ([`FillPurpose`]).

mod fill_coalescer;
mod leased_fetch;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_block_client::cache::fill::{Lease, renewing};
use arustio_block_client::{LeaseAction, NodeError, ReadOrLeaseRequest, ReadOrLeaseResponse};
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::telemetry::timing;
use arustio_types::block::{BlockSlice, CHUNK, slices};
use arustio_types::client_usage::BypassReason;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::{BlockKey, ErrorKind};
use bytes::Bytes;
use futures::stream::{BoxStream, FuturesUnordered, try_unfold};
use futures::{StreamExt as _, pin_mut};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use self::leased_fetch::run_leased_fetch;
use super::fetch::{Fetcher, Piece};
use super::plan;

/// How long a node may wait for other readers' data before it sends an empty response (long
/// polling).
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The wait time (zero) for block node requests that must not wait for another reader's fetch.
const NO_WAIT: Duration = Duration::ZERO;
/// The maximum number of blocks for which a reader concurrently requests fill leases (the right to
/// fetch a missing range from the store). It requests the next batch only if it was granted leases
/// on the preceding blocks.
const LEASE_BATCH_BLOCKS: usize = 8;
/// How long a load waits for data from another lease holder. `read.fill_wait` does not apply,
/// because it may be zero.
const LOAD_FILL_WAIT: Duration = Duration::from_secs(60);
/// The number of node failures after which readers fall back to the store.
const MAX_NODE_FAILURES: u32 = 3;

impl Fetcher {
    /// Reads `range` after a cache miss and returns its bytes in order. If possible, it uses fill
    /// leases, which let one reader fetch a missing range from the store while the others wait for
    /// it. A client that may not fill the cache leaves that to the loaders.
    pub(super) async fn read_after_cache_miss(
        &self,
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Piece>> {
        let config = &self.read_path.config;
        if config.cache && !config.fill_wait.is_zero() && !self.may_fill() {
            return self.read_through_loaders(range).await;
        }
        if !self.can_use_fill_leases(&range) {
            self.content
                .mounted
                .usage
                .record_bypass(BypassReason::Disabled);
            return self.read_without_lease(range).await.boxed();
        }
        let reader = ColdRangeReader::new(self.clone(), range, FillPurpose::Read);
        let pieces = try_unfold(reader, |mut reader| async move {
            match reader.next().await {
                Ok(piece) => Ok(piece.map(|piece| (piece, reader))),
                Err(FillError::Store(error) | FillError::Cache(error)) => Err(error),
            }
        });
        pieces.boxed()
    }

    pub(super) fn can_use_fill_leases(&self, range: &Range<u64>) -> bool {
        let config = &self.read_path.config;
        let is_end_aligned = range.end.is_multiple_of(CHUNK) || range.end == self.content.length();
        let is_chunk_aligned = range.start.is_multiple_of(CHUNK) && is_end_aligned;
        is_chunk_aligned && config.cache && !config.fill_wait.is_zero() && self.may_fill()
    }
}

/// What the caller of a [`ColdRangeReader`] needs.
#[derive(Clone)]
pub(crate) enum FillPurpose {
    /// The data. Caching it is best effort.
    Read,
    /// That the data is cached.
    Load,
    /// That the data is cached for another client's read. Unlike a load, it has no eviction hint.
    Delegated,
    /// That the data is cached in free or idle space, because a job will probably read it.
    Prefetch,
}

impl FillPurpose {
    /// Returns whether the caller fails unless the data is cached.
    fn is_load(&self) -> bool {
        !matches!(self, Self::Read)
    }
}

/// Why a [`ColdRangeReader`] failed.
pub(crate) enum FillError {
    /// The store did not return the data, even after retries.
    Store(FsError),
    /// The data of a load was not cached. A retry may succeed.
    Cache(FsError),
}

/// Returns the error of a load that cannot use the cache for `reason`.
fn bypass_error(reason: BypassReason) -> FillError {
    let (kind, message) = match reason {
        BypassReason::Uncacheable => (
            ErrorKind::Conflict,
            "it was modified too recently to be cached, because its version cannot yet be \
             distinguished from the next one; load it again",
        ),
        BypassReason::FillWait => (
            ErrorKind::Timeout,
            "another client holds a fill lease on part of it but sends no data; load it again",
        ),
        BypassReason::NodeBusy => (
            ErrorKind::Unavailable,
            "the block node is currently too busy to accept more data",
        ),
        _ => (
            ErrorKind::Unavailable,
            "no block node is responding; see: arustio admin node list",
        ),
    };
    FillError::Cache(FsError::new(kind, message))
}

/// Data that has been received, or is being read from the store, but has not been returned yet.
enum PendingData {
    Bytes(Bytes),
    StoreRead(StoreRead),
}

/// A store read in progress. The channel for its data has no capacity limit, but never holds more
/// than the size of the requested range.
struct StoreRead {
    pieces: mpsc::UnboundedReceiver<Result<Piece, FillError>>,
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

/// Returns the bytes of a chunk-aligned range in order, and fills the cache with the missing ones.
pub(crate) struct ColdRangeReader {
    fetcher: Fetcher,
    purpose: FillPurpose,
    range: Range<u64>,
    /// The content offset up to which all bytes have been returned.
    position: u64,
    pending: BTreeMap<u64, PendingData>,
    /// The number of failed node requests for this range.
    node_failures: u32,
    /// When to stop waiting for other readers and fall back to the store.
    wait_deadline: Instant,
    /// Whether the last request found that another reader is fetching the range.
    is_following: bool,
}

impl ColdRangeReader {
    pub(crate) fn new(fetcher: Fetcher, range: Range<u64>, purpose: FillPurpose) -> Self {
        let mut reader = Self {
            fetcher,
            purpose,
            position: range.start,
            range,
            pending: BTreeMap::new(),
            node_failures: 0,
            wait_deadline: Instant::now(),
            is_following: false,
        };
        reader.extend_deadline();
        reader
    }

    /// Returns the next piece, or `None` at the end of the range.
    pub(crate) async fn next(&mut self) -> Result<Option<Piece>, FillError> {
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
        let wait = match self.purpose {
            FillPurpose::Read => self.fetcher.read_path.config.fill_wait,
            FillPurpose::Load | FillPurpose::Delegated | FillPurpose::Prefetch => LOAD_FILL_WAIT,
        };
        self.wait_deadline = Instant::now() + wait;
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
        if self.node_failures >= MAX_NODE_FAILURES {
            return self.bypass_cache(gap, BypassReason::NodeFailed);
        }
        if time_left.is_zero() {
            return self.bypass_cache(gap, BypassReason::FillWait);
        }
        let mut blocks = self.blocks(&gap);
        let Some((key, slice)) = blocks.pop_front() else {
            return self.bypass_cache(gap, BypassReason::NoNode);
        };
        let mut leases = Vec::new();
        let sent_at = Instant::now();
        // The first request does not wait for another reader's fetch, so that a slow node can be
        // distinguished from a slow store.
        let wait = if self.is_following {
            LEASE_POLL_INTERVAL.min(time_left)
        } else {
            NO_WAIT
        };
        let phase = self.is_following.then(timing::store);
        let response = self
            .fetcher
            .read_or_lease(key, slice.clone(), wait, &self.purpose)
            .await;
        drop(phase);
        let Some(response) = response else {
            self.node_failures += 1;
            return;
        };
        self.is_following = response.leases.is_empty();
        if response.is_empty() {
            match response.bypass {
                Some(reason) => self.bypass_cache(gap, reason),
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
        let mut requests = FuturesUnordered::new();
        for (index, (key, slice)) in blocks.iter().enumerate() {
            let request = fetcher.read_or_lease(*key, slice.clone(), NO_WAIT, &self.purpose);
            requests.push(async move { (index, request.await.unwrap_or_default()) });
        }
        // The leases from one node must stay valid while a busier node has not responded.
        let mut held: Vec<_> = leases.iter().map(|it| Arc::clone(&it.lease)).collect();
        let mut responses = BTreeMap::new();
        while let Some((index, response)) = renewing(&held, requests.next()).await {
            held.extend(response.leases.iter().map(|it| Arc::clone(&it.lease)));
            responses.insert(index, response);
        }
        drop(requests);
        let mut owns_end = true;
        for (response, (_, slice)) in responses.into_values().zip(&blocks) {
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
        tasks.lingering(run_leased_fetch(fetcher, self.purpose.clone(), run, sender));
        let run = StoreRead {
            pieces,
            _task: None,
        };
        self.pending.insert(start, PendingData::StoreRead(run));
    }

    /// Starts reading `gap` directly from the store, without a fill lease, so that other readers do
    /// not wait for this request. A load fails instead.
    fn bypass_cache(&mut self, gap: Range<u64>, reason: BypassReason) {
        let (sender, pieces) = mpsc::unbounded_channel();
        let start = gap.start;
        let task = if self.purpose.is_load() {
            // This cannot fail, because the receiver exists.
            let _ = sender.send(Err(bypass_error(reason)));
            None
        } else {
            self.fetcher.content.mounted.usage.record_bypass(reason);
            Some(tokio::spawn(fetch_without_lease(
                self.fetcher.clone(),
                gap,
                sender,
            )))
        };
        let run = StoreRead {
            pieces,
            _task: task.map(AbortOnDropHandle::new),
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
    bypass: Option<BypassReason>,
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
        purpose: &FillPurpose,
    ) -> Option<LeaseResult> {
        let read_path = &self.read_path;
        let Ok(view) = read_path.cache.view().await else {
            return None;
        };
        let no_node = || LeaseResult {
            bypass: Some(BypassReason::NoNode),
            ..LeaseResult::default()
        };
        let Some(node) = read_path.cache.choose_node(&view, &key) else {
            let has_serving_node = view.nodes.iter().any(|node| !node.draining);
            return (!has_serving_node).then(no_node);
        };
        let request = ReadOrLeaseRequest {
            key,
            range,
            block_length: key.len_in(self.content.length()),
            epoch: view.epoch,
            wait,
            omit_data: false,
        };
        let local = read_path
            .cache
            .copy_target(&view, &key, self.content.replicas);
        let response = match local.filter(|local| local.id != node.id && !purpose.is_load()) {
            Some(local) => Box::pin(self.copy_or_lease(&view, local, node, request)).await,
            None => self.read_or_lease_from(node, request).await,
        };
        let ReadOrLeaseResponse {
            parts,
            leases,
            bypass,
        } = response.ok()?;
        let start = key.start();
        let pieces = parts.into_iter().map(|part| Piece::from_part(key, part));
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

    /// Requests fill leases from `owner`, but reads its data through the node `local`, so that the
    /// readers on this host receive it over the network only once.
    async fn copy_or_lease(
        &self,
        view: &ClusterView,
        local: &NodeInfo,
        owner: &NodeInfo,
        mut request: ReadOrLeaseRequest,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        let without_data = request.without_data();
        let mut response = self.read_or_lease_from(owner, without_data).await?;
        if !response.leases.is_empty() {
            return Ok(response);
        }
        let read = request.to_read();
        let copy = self.read_path.cache.read_local_copy(view, local, &read, 1);
        response.parts = copy.await.unwrap_or_default();
        if response.parts.is_empty() {
            request.wait = NO_WAIT;
            return self.read_or_lease_from(owner, request).await;
        }
        self.record_cached_parts(&response.parts);
        Ok(response)
    }

    /// Requests a block range from `node`, or fill leases (the right to fetch from the store) on
    /// its missing parts. Updates the node's health and the read counters.
    async fn read_or_lease_from(
        &self,
        node: &NodeInfo,
        request: ReadOrLeaseRequest,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        let result = self.read_path.cache.read_or_lease(node, request).await;
        let response = self.count_corruption(result)?;
        self.record_cached_parts(&response.parts);
        Ok(response)
    }
}

type Sender = mpsc::UnboundedSender<Result<Piece, FillError>>;

async fn fetch_without_lease(fetcher: Fetcher, range: Range<u64>, sender: Sender) {
    let pieces = fetcher.read_without_lease(range).await;
    pin_mut!(pieces);
    while let Some(piece) = pieces.next().await {
        // The reader may have dropped the receiver.
        let _ = sender.send(piece.map_err(FillError::Store));
    }
}
