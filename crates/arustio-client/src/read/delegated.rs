//! Handles the cache misses of a client that may not fill the cache.
//!
//! The loader of a block's owner fetches the range under a signed order, and the client then reads
//! it from that node. The client thus chooses which bytes are cached, but never supplies them. It
//! reads from the store whatever the node does not deliver.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_block_client::BlockRead;
use arustio_block_client::cache::loaders::check_job;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::telemetry::timing;
use arustio_proto::node::v1::{LoadRequest, LoadResult};
use arustio_types::block::{BlockSlice, CHUNK, slices};
use arustio_types::client_usage::BypassReason;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::{BlockKey, ErrorKind, NodeId, ObjectHeaders};
use futures::future::{BoxFuture, join_all};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::fetch::{Fetcher, Piece};
use super::open_content::Counters;
use super::plan;

/// The length up to which the adjacent blocks of one node share a store request.
const MAX_RUN_BYTES: u64 = 16 << 20;
/// The maximum number of concurrent jobs for one range.
const MAX_CONCURRENT_RUNS: usize = 16;
/// How often a reader collects the data of a slow job, which also shows the job's progress.
const COLLECT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of nodes that may fail before a reader falls back to the store.
const MAX_NODE_FAILURES: u32 = 3;
/// How long a loader is suspended after a failure, in addition to the time that it took to fail.
const SUSPENSION: Duration = Duration::from_secs(5);

/// Adjacent bytes that have the same source.
struct Run {
    range: Range<u64>,
    /// The node whose loader fetches them, or why they are read from the store.
    node: Result<NodeInfo, BypassReason>,
}

/// What a loader has done for a run.
#[derive(Default)]
struct JobOutcome {
    /// The data that arrived with the job's result.
    inline: Option<Piece>,
    store_bytes: u64,
    failure: Option<BypassReason>,
}

impl Fetcher {
    /// Returns the bytes of `range` in order, and has the loaders cache them.
    pub(super) fn read_through_loaders(
        &self,
        range: Range<u64>,
    ) -> BoxFuture<'_, BoxStream<'static, Result<Piece>>> {
        self.read_runs(range, 0)
    }

    /// Has the loader of `target` copy what `source` has of the block `key`. Returns whether
    /// `target` now has all of it.
    pub(super) async fn copy_through_loader(
        &self,
        target: &NodeInfo,
        source: NodeId,
        key: BlockKey,
    ) -> bool {
        let cache = &self.read_path.cache;
        if cache.has_failed(target.id)
            || cache.check_loader(target.id, key.content.mount()).is_err()
        {
            return false;
        }
        let copy = Box::pin(cache.copy_block(target, source, key, 0..key.size.bytes(), None));
        matches!(
            timeout(self.read_path.config.fill_wait, copy).await,
            Ok(Ok(true))
        )
    }

    /// Counts a loader's store requests as this client's, and retains what they showed.
    pub(crate) async fn record_loader_reads(&self, result: &LoadResult) {
        let content = &self.content;
        Counters::add(&self.counters.ufs_bytes, result.store_bytes);
        Counters::add(&self.counters.ufs_requests, result.store_requests);
        let metrics = &content.mounted.usage.ufs;
        metrics.record_delegated_reads(result.store_requests, result.store_bytes);
        // A request that has joined another reader's job gets the headers, but no counts.
        if (result.store_bytes == 0 && !result.is_regular_file) || content.status.is_link() {
            return;
        }
        if !result.is_regular_file {
            Box::pin(self.record_symlink()).await;
        } else if let Ok(headers) = result
            .headers
            .clone()
            .map(ObjectHeaders::try_from)
            .transpose()
        {
            self.read_path.read_headers.observe_regular_file(
                &content.mounted,
                &content.status,
                headers.map(Arc::new),
            );
        }
    }

    fn read_runs(
        &self,
        range: Range<u64>,
        node_failures: u32,
    ) -> BoxFuture<'_, BoxStream<'static, Result<Piece>>> {
        Box::pin(async move {
            let cache = &self.read_path.cache;
            let usage = &self.content.mounted.usage;
            let uses_nodes = node_failures < MAX_NODE_FAILURES
                && cache.may_read(self.content.content_id.mount()).await;
            let Some(view) = cache.view().await.ok().filter(|_| uses_nodes) else {
                usage.record_bypass(BypassReason::NodeFailed);
                return Box::pin(self.read_without_lease(range)).await.boxed();
            };
            let runs = self.split_into_runs(&view, &range);
            if let [
                Run {
                    node: Err(reason), ..
                },
            ] = runs.as_slice()
            {
                usage.record_bypass(*reason);
                return Box::pin(self.read_without_lease(range)).await.boxed();
            }
            let fetcher = self.clone();
            let read = move |run| {
                fetcher
                    .clone()
                    .read_run(Arc::clone(&view), run, node_failures)
            };
            let runs = stream::iter(runs).map(read).buffered(MAX_CONCURRENT_RUNS);
            runs.map_ok(|pieces| stream::iter(pieces).map(Ok))
                .try_flatten()
                .boxed()
        })
    }

    fn split_into_runs(&self, view: &ClusterView, range: &Range<u64>) -> Vec<Run> {
        let cache = &self.read_path.cache;
        let mut runs: Vec<Run> = Vec::new();
        for slice in self.slices(range) {
            let key = self.key(slice.index);
            let node = match cache.choose_node(view, &key) {
                Some(node) => cache
                    .check_loader(node.id, key.content.mount())
                    .map(|()| node.clone()),
                None if view.nodes.iter().all(|node| node.draining) => Err(BypassReason::NoNode),
                None => Err(BypassReason::NodeFailed),
            };
            let range = key.start() + slice.range.start..key.start() + slice.range.end;
            match runs.last_mut() {
                Some(run) if run.node == node && range.end - run.range.start <= MAX_RUN_BYTES => {
                    run.range.end = range.end;
                }
                _ => runs.push(Run { range, node }),
            }
        }
        runs
    }

    fn slices(&self, range: &Range<u64>) -> Vec<BlockSlice> {
        slices(
            self.content.block_size,
            range.clone(),
            self.content.length(),
        )
        .collect()
    }

    /// Returns all bytes of `run` in order.
    fn read_run(
        self,
        view: Arc<ClusterView>,
        run: Run,
        node_failures: u32,
    ) -> BoxFuture<'static, Result<Vec<Piece>>> {
        Box::pin(async move {
            let cache = &self.read_path.cache;
            let object = self.content.object();
            let started = Instant::now();
            let (mut pieces, mut reason) = match &run.node {
                Ok(node) => self.read_from_loader(&view, node, &run.range).await,
                Err(reason) => (Vec::new(), Some(*reason)),
            };
            let suspension = SUSPENSION + started.elapsed();
            let gaps = plan::gaps(&run.range, pieces.iter().map(Piece::range));
            if gaps.is_empty() {
                return Ok(pieces);
            }
            let has_node_failed = run
                .node
                .as_ref()
                .is_ok_and(|node| cache.has_failed(node.id));
            // A job can succeed and its data be evicted, or still be in flight to the node.
            let retries = has_node_failed || (reason.is_none() && node_failures == 0);
            for gap in gaps {
                let rest = if retries {
                    self.read_runs(gap, node_failures + 1).await
                } else {
                    Box::pin(self.read_without_lease(gap)).await.boxed()
                };
                pieces.extend(rest.try_collect::<Vec<_>>().await?);
            }
            pieces.sort_by_key(|piece| piece.offset);
            if retries {
                return Ok(pieces);
            }
            // A loader is at fault only if this client has just read the same object.
            if self.content.object() != object {
                reason = Some(BypassReason::Uncacheable);
            }
            let reason = reason.unwrap_or(BypassReason::NodeBusy);
            self.content.mounted.usage.record_bypass(reason);
            if let Ok(node) = &run.node
                && reason != BypassReason::Uncacheable
            {
                cache.suspend_loader(node.id, self.content.content_id.mount(), reason, suspension);
            }
            Ok(pieces)
        })
    }

    /// Runs a job for `range` on `node`. Returns in order the parts that the node has delivered, and
    /// why the job has failed, if it has.
    async fn read_from_loader(
        &self,
        view: &ClusterView,
        node: &NodeInfo,
        range: &Range<u64>,
    ) -> (Vec<Piece>, Option<BypassReason>) {
        let (mut sender, mut receiver) = oneshot::channel();
        let job = async move {
            tokio::select! {
                outcome = Box::pin(self.run_job(node, range)) => drop(sender.send(outcome)),
                () = sender.closed() => {}
            }
        };
        // The end of the job does not cancel a read, whose data would cross the network twice.
        let collect = async move {
            let mut pieces = Vec::new();
            let mut progress_at = Instant::now();
            loop {
                let ended = timeout(COLLECT_INTERVAL, &mut receiver).await;
                let mut outcome: Option<JobOutcome> = ended.ok().map(Result::unwrap_or_default);
                let inline = outcome
                    .as_mut()
                    .and_then(|it| it.inline.take()?.within(range));
                if let Some(piece) = inline {
                    pieces = vec![piece];
                } else if Box::pin(self.collect_cached(view, node, range, &mut pieces)).await {
                    progress_at = Instant::now();
                }
                if let Some(outcome) = outcome {
                    return (pieces, outcome);
                }
                if progress_at.elapsed() >= self.read_path.config.fill_wait {
                    let failure = Some(BypassReason::FillWait);
                    return (
                        pieces,
                        JobOutcome {
                            failure,
                            ..JobOutcome::default()
                        },
                    );
                }
            }
        };
        let ((), (pieces, outcome)) = tokio::join!(job, collect);
        let bytes: u64 = pieces.iter().map(|piece| piece.bytes.len() as u64).sum();
        self.record_cached_bytes(bytes.saturating_sub(outcome.store_bytes));
        (pieces, outcome.failure)
    }

    /// Has the loader of `node` cache `range`, from previous owners or else from the store.
    async fn run_job(&self, node: &NodeInfo, range: &Range<u64>) -> JobOutcome {
        let read_path = &self.read_path;
        let content = &self.content;
        let object = content.object();
        let failed = |error: FsError, reason| {
            tracing::debug!(%error, path = %content.status.path, "a loader did not fill a cache miss");
            JobOutcome {
                failure: Some(reason),
                ..JobOutcome::default()
            }
        };
        let (order, is_copied) = tokio::join!(
            content.signed_order(read_path),
            self.copy_from_holders(node, range)
        );
        let order = match order {
            _ if is_copied => return JobOutcome::default(),
            Ok(order) => order,
            Err(error) if error.kind() == ErrorKind::Stale => {
                return failed(error, BypassReason::Uncacheable);
            }
            Err(error) => return failed(error, BypassReason::NoLoader),
        };
        // The range is widened only within its blocks, because the next ones have other owners.
        let alignment = read_path.config.min_fetch.get().max(CHUNK);
        let first = self.key(content.block_size.index_of(range.start));
        let blocks_end = range
            .end
            .next_multiple_of(first.size.bytes())
            .min(content.length());
        let start = (range.start / alignment * alignment).max(first.start());
        let end = range.end.next_multiple_of(alignment).min(blocks_end);
        let request = LoadRequest {
            order,
            start: start - first.start(),
            end: end - first.start(),
            for_reader: true,
            ..LoadRequest::default()
        };
        let phase = timing::store();
        let loaded = read_path
            .cache
            .run_loader_job(node, first, None, request)
            .await;
        drop(phase);
        let result = match loaded {
            Ok(result) => result,
            Err(error) => {
                content.invalidate_order().await;
                return failed(error, BypassReason::NoLoader);
            }
        };
        self.record_loader_reads(&result).await;
        content.accept_version_id(&object, result.version_id.as_ref());
        if result.store_bytes > 0 {
            content.confirm();
            content
                .mounted
                .usage
                .record_store_read(result.store_bytes, result.store_requests);
        }
        let mut outcome = match check_job(node, &result) {
            Ok(()) => JobOutcome::default(),
            Err(error) if !result.is_cache_error => failed(error, BypassReason::NoLoader),
            Err(error) if error.kind() == ErrorKind::Conflict => {
                failed(error, BypassReason::Uncacheable)
            }
            Err(error) => failed(error, BypassReason::NodeBusy),
        };
        outcome.store_bytes = result.store_bytes;
        let piece = Piece {
            offset: start,
            bytes: result.data,
        };
        outcome.inline = Some(piece).filter(|piece| piece.range().end == end);
        outcome
    }

    /// Has the loader of `node` copy the blocks of `range` that other nodes have, as after a change
    /// of membership. Returns whether it now has all of them.
    async fn copy_from_holders(&self, node: &NodeInfo, range: &Range<u64>) -> bool {
        let keys: Vec<_> = self
            .slices(range)
            .iter()
            .map(|slice| self.key(slice.index))
            .collect();
        let holders = self
            .read_path
            .cache
            .find_holders(&keys, self.content.replicas)
            .await;
        let mut copies = Vec::new();
        for (key, holder) in keys.iter().zip(holders) {
            if let Some(holder) = holder.filter(|holder| holder.id != node.id) {
                copies.push(self.copy_through_loader(node, holder.id, *key));
            }
        }
        let copied = join_all(copies).await;
        copied.len() == keys.len() && !copied.contains(&false)
    }

    /// Adds to the sorted `pieces` what they lack of `range` and `node` has. Returns whether that
    /// was anything.
    async fn collect_cached(
        &self,
        view: &ClusterView,
        node: &NodeInfo,
        range: &Range<u64>,
        pieces: &mut Vec<Piece>,
    ) -> bool {
        if self.read_path.cache.has_failed(node.id) {
            return false;
        }
        let mut reads = Vec::new();
        for gap in plan::gaps(range, pieces.iter().map(Piece::range)) {
            for slice in self.slices(&gap) {
                reads.push(self.read_slice(view, node, slice));
            }
        }
        let count = pieces.len();
        pieces.extend(join_all(reads).await.into_iter().flatten());
        pieces.sort_by_key(|piece| piece.offset);
        pieces.len() > count
    }

    /// Reads what `node` has of `slice`, through the node on this host if there is one. An error
    /// counts as a cache miss.
    async fn read_slice(
        &self,
        view: &ClusterView,
        node: &NodeInfo,
        slice: BlockSlice,
    ) -> Vec<Piece> {
        let cache = &self.read_path.cache;
        let key = self.key(slice.index);
        let wanted = key.start() + slice.range.start..key.start() + slice.range.end;
        let request = BlockRead {
            key,
            range: slice.range,
            epoch: view.epoch,
            lane: self.lane,
        };
        let mut parts = None;
        if let Some(local) = cache
            .copy_target(view, &key, 1)
            .filter(|local| local.id != node.id)
        {
            parts = Box::pin(cache.read_local_copy(view, local, &request, 1)).await;
        }
        let parts = match parts {
            Some(parts) => parts,
            None => self
                .count_corruption(cache.read(node, request).await)
                .unwrap_or_default(),
        };
        let pieces = parts.into_iter().map(|part| Piece::from_part(key, part));
        pieces.filter_map(|piece| piece.within(&wanted)).collect()
    }
}
