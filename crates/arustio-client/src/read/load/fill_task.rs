//! Loads the blocks that no node has from the store, using fill leases as readers do (R5).
//!
//! A run of blocks is processed in rounds until nothing is missing. In each round, the node returns
//! data that has arrived since the last round, grants leases to this load, or waits for other
//! clients that hold them. Each contiguous leased range is one store request. Only bytes that a
//! node acknowledges count as loaded. Rounds without progress are retried for
//! [`NO_PROGRESS_TIMEOUT`], after which the file fails with the last error.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_types::ErrorKind;
use arustio_types::cluster::{ClusterView, NodeInfo};
use futures::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::file::{LOAD_NODE_TIMEOUT, Loader, MissingBlock, write_to_node};
use super::task_panicked_error;
use crate::block::{
    BlockLease, CacheBypassReason, LeaseAction, NodeWrite, ReadOrLeaseRequest, ReadOrLeaseResponse,
};
use crate::cache::fill::Lease;
use crate::error::{FsError, Result};
use crate::read::cold::{FILL_ALIGNMENT, LEASE_BATCH_BLOCKS, LEASE_POLL_INTERVAL};
use crate::read::fetch::{BlockPiece, BlockSplitter, StoreRangeReader};
use crate::read::fill_coalescer::{COALESCE_DELAY, FillCoalescer};
use crate::read::plan;

/// How long a run of blocks may make no progress before its file fails.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the next attempt to cache the missing ranges after a failed or rejected
/// request.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The delay before retrying an object that was modified too recently to be cached. Each retry
/// costs a store request.
const UNCACHEABLE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of one round of a load, which claims missing ranges from the block nodes, fetches
/// them from the store and sends them to the nodes.
struct RoundResult {
    /// The number of missing bytes that became cached in this round.
    loaded_bytes: u64,
    /// The last error that prevented bytes from being cached, if any.
    error: Option<FsError>,
    /// How long to wait before the next round if there was an error.
    retry_delay: Duration,
}

impl RoundResult {
    /// Records that the object was modified too recently to be cached (see U8 in
    /// `docs/semantics.md`).
    fn mark_uncacheable(&mut self) {
        let message = "it was modified too recently to be cached, because its version cannot \
                       yet be distinguished from the next one; load it again";
        self.error = Some(FsError::new(ErrorKind::Conflict, message));
        self.retry_delay = UNCACHEABLE_RETRY_DELAY;
    }
}

/// A range that this load must fetch from the store, and the nodes to send it to. Dropping it
/// releases its fill lease (the right to fetch the range) unless all bytes were acknowledged.
struct FillTask {
    node: NodeInfo,
    /// The other nodes that should hold a replica of the block.
    replica_nodes: Vec<NodeInfo>,
    range: Range<u64>,
    lease: Option<Arc<Lease>>,
    /// The number of bytes that the node has not acknowledged yet.
    unacknowledged: u64,
}

impl FillTask {
    fn update_lease(&self, action: LeaseAction) {
        if let Some(lease) = &self.lease {
            lease.update(action);
        }
    }
}

impl Drop for FillTask {
    fn drop(&mut self) {
        if self.unacknowledged > 0 {
            self.update_lease(LeaseAction::Release);
        }
    }
}

/// The result of sending one content range to a node.
struct SendResult {
    range: Range<u64>,
    result: Result<()>,
}

impl Loader<'_> {
    /// Loads a run of adjacent blocks from the store. Emits progress events if `report_progress` is
    /// set.
    pub(super) async fn fill_run(
        &self,
        mut run: Vec<MissingBlock>,
        report_progress: bool,
    ) -> Result<()> {
        let mut last_progress = Instant::now();
        loop {
            let round = match self.run_round(&mut run).await {
                Ok(round) => round,
                Err(error) => {
                    // The round has released its fill leases, so the wait blocks no reader.
                    self.job.wait_for_rate_limit(error).await?;
                    last_progress = Instant::now();
                    continue;
                }
            };
            if round.loaded_bytes > 0 {
                self.job.rate_limit.lock().record_progress();
            }
            run.retain(|block| !block.missing.is_empty());
            if report_progress {
                self.job.report_progress(round.loaded_bytes).await;
            }
            if run.is_empty() {
                return Ok(());
            }
            if round.loaded_bytes > 0 {
                last_progress = Instant::now();
            }
            let fail_fast = round.error.is_some() && self.job.fail_fast.load(Ordering::Relaxed);
            if fail_fast || last_progress.elapsed() >= NO_PROGRESS_TIMEOUT {
                return Err(self.final_error(round.error));
            }
            if round.error.is_some() {
                sleep(round.retry_delay).await;
            }
        }
    }

    fn final_error(&self, error: Option<FsError>) -> FsError {
        let timeout_error = || {
            let message = format!(
                "another client holds a fill lease on part of it but sent no data for \
                 {NO_PROGRESS_TIMEOUT:?}; load it again"
            );
            FsError::new(ErrorKind::Timeout, message)
        };
        let error = error.unwrap_or_else(timeout_error);
        if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NoSpace) {
            self.job.fail_fast.store(true, Ordering::Relaxed);
        }
        error
    }

    async fn run_round(&self, run: &mut [MissingBlock]) -> Result<RoundResult> {
        // Acquire the permit before requesting leases, which could otherwise expire during the
        // wait.
        let _permit = self
            .job
            .requests
            .acquire()
            .await
            .map_err(|_| task_panicked_error())?;
        let view = self.job.read_path.cache.view().await?;
        let mut tasks = Vec::new();
        let mut round = RoundResult {
            loaded_bytes: 0,
            error: None,
            retry_delay: RETRY_DELAY,
        };
        let Some((first, mut rest)) = run.split_first_mut() else {
            return Ok(round);
        };
        let response = self.read_or_lease(&view, first, LEASE_POLL_INTERVAL).await;
        let mut owns_end = self.accept_response(first, response, &mut tasks, &mut round);
        while owns_end && !rest.is_empty() {
            let (batch, remaining) = rest.split_at_mut(rest.len().min(LEASE_BATCH_BLOCKS));
            rest = remaining;
            let responses = batch
                .iter()
                .map(|block| self.read_or_lease(&view, block, Duration::ZERO));
            let responses = join_all(responses).await;
            for (block, response) in batch.iter_mut().zip(responses) {
                owns_end &= self.accept_response(block, response, &mut tasks, &mut round);
            }
        }
        let is_adjacent = |run: &[FillTask], next: &FillTask| {
            run.last().map(|last| last.range.end) == Some(next.range.start)
        };
        // Each contiguous group of tasks is one store request.
        for tasks in plan::group(tasks, is_adjacent) {
            let sent = self.run_tasks(tasks, &mut round).await?;
            round.loaded_bytes += apply_acknowledged(run, &sent);
        }
        Ok(round)
    }

    /// Requests the block's first missing range from its owner, which returns cached data or fill
    /// leases (the right to fetch from the store). `wait` is how long the owner may wait for
    /// another client's fetch. Returns the nodes that should hold the block, owner first, and the
    /// response.
    async fn read_or_lease(
        &self,
        view: &ClusterView,
        block: &MissingBlock,
        wait: Duration,
    ) -> Result<(Vec<NodeInfo>, ReadOrLeaseResponse)> {
        let read_path = &self.job.read_path;
        let replicas = self.job.replicas;
        let targets = read_path.cache.write_targets(view, &block.key, replicas);
        let targets: Vec<NodeInfo> = targets.into_iter().cloned().collect();
        let (Some(node), Some(missing)) = (targets.first(), block.missing.first()) else {
            let message = "no block node is responding; see: arustio admin node list";
            return Err(FsError::new(ErrorKind::Unavailable, message));
        };
        let start = block.key.start();
        let request = ReadOrLeaseRequest {
            key: block.key,
            range: missing.start - start..missing.end - start,
            block_length: block.key.len_in(self.fetcher.content.length()),
            epoch: view.epoch,
            wait,
        };
        let response = self
            .fetcher
            .read_or_lease_from(node, request, wait + LOAD_NODE_TIMEOUT);
        let response = response.await.map_err(FsError::caused_by)?;
        Ok((targets, response))
    }

    /// Applies a node's response: marks the returned data as loaded, and appends a task for each
    /// range that this load must fetch from the store. Returns `true` if the node assigned the end
    /// of the block to this load to fetch.
    fn accept_response(
        &self,
        block: &mut MissingBlock,
        result: Result<(Vec<NodeInfo>, ReadOrLeaseResponse)>,
        tasks: &mut Vec<FillTask>,
        round: &mut RoundResult,
    ) -> bool {
        let (targets, response) = match result {
            Ok(result) => result,
            Err(error) => {
                round.error = Some(error);
                return false;
            }
        };
        let block_range = self.range(&block.key);
        for part in &response.parts {
            let offset = block_range.start + part.offset;
            round.loaded_bytes += block.mark_loaded(&(offset..offset + part.bytes.len() as u64));
        }
        let mut end = None;
        for lease in response.leases {
            let range = block_range.start + lease.range.start..block_range.start + lease.range.end;
            end = Some(range.end);
            tasks.extend(self.new_task(&targets, range, Some(lease)));
        }
        match response.bypass {
            // Do not rely on the node's report: fall back to the store, without a lease.
            Some(
                CacheBypassReason::Unsupported
                | CacheBypassReason::Stale
                | CacheBypassReason::Uncacheable,
            ) => {
                let rest = block.missing.first().cloned();
                tasks.extend(rest.and_then(|rest| self.new_task(&targets, rest, None)));
            }
            Some(CacheBypassReason::Busy) => {
                let message = "the block node is currently too busy to accept more data";
                round.error = Some(FsError::new(ErrorKind::Unavailable, message));
            }
            None => {}
        }
        end == Some(block_range.end)
    }

    /// Creates a task that fetches `range` and sends it to the nodes `targets`. `lease` is the
    /// right to fetch the range, granted by the first of them. Returns `None` if `targets` is
    /// empty.
    fn new_task(
        &self,
        targets: &[NodeInfo],
        range: Range<u64>,
        lease: Option<BlockLease>,
    ) -> Option<FillTask> {
        let (node, replica_nodes) = targets.split_first()?;
        let cache = &self.job.read_path.cache;
        Some(FillTask {
            node: node.clone(),
            replica_nodes: replica_nodes.to_vec(),
            unacknowledged: range.end - range.start,
            range,
            lease: lease.map(|lease| cache.track_lease(node, &lease)),
        })
    }

    /// Fetches the ranges of adjacent `tasks` with one store request, sends them to the nodes, and
    /// returns the result of each write. Until then it renews their fill leases, which keep other
    /// clients from fetching the same ranges.
    async fn run_tasks(
        &self,
        mut tasks: Vec<FillTask>,
        round: &mut RoundResult,
    ) -> Result<Vec<SendResult>> {
        let renewal = renew_leases(&tasks);
        let work = async {
            let sent = self.send_all(&tasks).await;
            if let Err(error) = &sent
                && error.kind() == ErrorKind::Stale
            {
                tasks
                    .iter()
                    .for_each(|task| task.update_lease(LeaseAction::Stale));
            }
            sent
        };
        let sent = tokio::select! {
            sent = work => sent?,
            () = renewal => return Err(task_panicked_error()),
        };
        let Some(mut sent) = sent else {
            round.mark_uncacheable();
            return Ok(Vec::new());
        };
        for sent in &mut sent {
            let contains_range = |task: &&mut FillTask| task.range.contains(&sent.range.start);
            match &sent.result {
                Ok(()) => {
                    if let Some(task) = tasks.iter_mut().find(contains_range) {
                        task.unacknowledged -=
                            task.unacknowledged.min(sent.range.end - sent.range.start);
                    }
                }
                Err(error) => round.error = Some(error.clone()),
            }
        }
        Ok(sent)
    }

    /// Streams the ranges of `tasks` from the store to the nodes. Returns the result of each write,
    /// or `None` if the object must not be cached yet.
    async fn send_all(&self, tasks: &[FillTask]) -> Result<Option<Vec<SendResult>>> {
        let (Some(first), Some(last)) = (tasks.first(), tasks.last()) else {
            return Ok(Some(Vec::new()));
        };
        let range = first.range.start..last.range.end;
        if range.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let mut source = self.fetcher.open_store_range(range.clone()).await?;
        source.is_load = true;
        if !source.cacheable {
            tasks
                .iter()
                .for_each(|task| task.update_lease(LeaseAction::Uncacheable));
            return Ok(None);
        }
        let alignment = FILL_ALIGNMENT.min(self.fetcher.content.block_size.bytes());
        let mut splitter = BlockSplitter::new(range.start, alignment);
        let fill_buffer = self.fetcher.read_path.config.fill_buffer.get();
        let mut coalescer = FillCoalescer::new(fill_buffer, COALESCE_DELAY);
        let mut sending = JoinSet::new();
        let mut sent = Vec::new();
        while let Some(bytes) = self.next(&mut source).await? {
            for block_piece in splitter.push(bytes) {
                let end = task_end(tasks, block_piece.offset);
                if let Some(block_piece) = coalescer.push(block_piece, end, Instant::now()) {
                    self.send(block_piece, tasks, &mut sending).await?;
                }
            }
            while let Some(done) = sending.try_join_next() {
                sent.push(done.map_err(|_| task_panicked_error())?);
            }
        }
        let end = range.end;
        let last = coalescer.push(splitter.finish(), end, Instant::now());
        if let Some(block_piece) = last.or_else(|| coalescer.take()) {
            self.send(block_piece, tasks, &mut sending).await?;
        }
        while let Some(done) = sending.join_next().await {
            sent.push(done.map_err(|_| task_panicked_error())?);
        }
        Ok(Some(sent))
    }

    async fn next(&self, source: &mut StoreRangeReader) -> Result<Option<bytes::Bytes>> {
        let Some(piece) = source.next(&self.fetcher).await? else {
            return Ok(None);
        };
        if let Some(limiter) = &self.job.limiter {
            limiter.acquire(piece.bytes.len() as u64).await;
        }
        Ok(Some(piece.bytes))
    }

    /// Waits for buffer space (backpressure), and then spawns a task that sends `block_piece` to
    /// the nodes that should hold it.
    async fn send(
        &self,
        block_piece: BlockPiece,
        tasks: &[FillTask],
        sending: &mut JoinSet<SendResult>,
    ) -> Result<()> {
        let offset = block_piece.offset;
        let Some(mut write) = self.fetcher.to_node_write(block_piece) else {
            return Ok(());
        };
        write.wanted = true;
        let Some(task) = tasks.iter().find(|task| task.range.contains(&offset)) else {
            return Ok(());
        };
        let range = offset..offset + write.len();
        let permit = self.job.reserve_buffer(write.len()).await?;
        let cache = Arc::clone(&self.job.read_path.cache);
        let node = task.node.clone();
        let replica_nodes = task.replica_nodes.clone();
        let lease = task.lease.as_ref().map(|lease| lease.id);
        sending.spawn(async move {
            let replica_writes = replica_nodes
                .iter()
                .map(|node| write_to_node(&cache, node, NodeWrite::clone(&write), None));
            let replica_writes = join_all(replica_writes);
            let (result, replica_writes) = tokio::join!(
                write_to_node(&cache, &node, write.clone(), lease),
                replica_writes
            );
            drop(permit);
            // A failed replica write is retried later as a copy from the owner, and reported if
            // that fails.
            drop(replica_writes);
            SendResult { range, result }
        });
        Ok(())
    }
}

impl MissingBlock {
    /// Removes `range` from the missing ranges. Returns how many of its bytes were missing.
    fn mark_loaded(&mut self, range: &Range<u64>) -> u64 {
        let length = |ranges: &[Range<u64>]| -> u64 {
            let each = ranges.iter().map(|range| range.end - range.start);
            each.sum()
        };
        let before = length(&self.missing);
        let subtract = |missing: &Range<u64>| plan::gaps(missing, std::iter::once(range.clone()));
        self.missing = self.missing.iter().flat_map(subtract).collect();
        before - length(&self.missing)
    }
}

/// Finds the task whose range contains `offset`, and returns the end of that range. Returns
/// `offset` if there is no such task.
fn task_end(tasks: &[FillTask], offset: u64) -> u64 {
    let task = tasks.iter().find(|task| task.range.contains(&offset));
    task.map_or(offset, |task| task.range.end)
}

/// Marks the acknowledged ranges in `sent` as loaded. Returns the number of newly loaded bytes.
fn apply_acknowledged(run: &mut [MissingBlock], sent: &[SendResult]) -> u64 {
    let index: HashMap<u64, usize> = run
        .iter()
        .enumerate()
        .map(|(position, block)| (block.key.index, position))
        .collect();
    let mut loaded_bytes = 0;
    for sent in sent.iter().filter(|sent| sent.result.is_ok()) {
        let Some(first) = run.first() else {
            break;
        };
        let block_index = first.key.size.index_of(sent.range.start);
        if let Some(block) = index
            .get(&block_index)
            .and_then(|position| run.get_mut(*position))
        {
            loaded_bytes += block.mark_loaded(&sent.range);
        }
    }
    loaded_bytes
}

/// Returns a future that never completes and periodically renews the fill leases of `tasks`, which
/// keep other clients from fetching the same ranges.
fn renew_leases(tasks: &[FillTask]) -> impl Future<Output = ()> + use<> {
    let leases = tasks.iter().filter_map(|duty| duty.lease.clone());
    let leases: Vec<Arc<Lease>> = leases.collect();
    let interval = leases.iter().map(|lease| lease.ttl / 3).min();
    async move {
        let Some(interval) = interval else {
            return std::future::pending().await;
        };
        loop {
            sleep(interval.max(RETRY_DELAY)).await;
            for lease in &leases {
                lease.update(LeaseAction::Renew);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::{BlockKey, BlockSize, ContentId};

    use super::*;

    fn missing_block(index: u64, missing: &[(u64, u64)]) -> MissingBlock {
        let key = BlockKey {
            content: ContentId::new(1),
            size: BlockSize::MIN,
            index,
        };
        MissingBlock::from_store(
            key,
            missing.iter().map(|&(start, end)| start..end).collect(),
        )
    }

    #[test]
    fn loaded_bytes_are_counted_once() {
        let mut missing_block = missing_block(0, &[(0, 100)]);
        assert_eq!(missing_block.mark_loaded(&(20..40)), 20);
        assert_eq!(missing_block.mark_loaded(&(30..50)), 10);
        assert_eq!(missing_block.missing, [0..20, 50..100]);
        assert_eq!(missing_block.mark_loaded(&(0..100)), 70);
        assert!(missing_block.missing.is_empty());
    }

    #[test]
    fn only_acknowledged_bytes_count_as_loaded() {
        let block = BlockSize::MIN.bytes();
        let mut run = [
            missing_block(0, &[(0, block)]),
            missing_block(1, &[(block, 2 * block)]),
        ];
        let rejected = FsError::new(ErrorKind::NoSpace, "full");
        let sent = [
            SendResult {
                range: 0..block,
                result: Ok(()),
            },
            SendResult {
                range: block..2 * block,
                result: Err(rejected),
            },
        ];
        assert_eq!(apply_acknowledged(&mut run, &sent), block);
        assert!(run[0].missing.is_empty() && run[1].missing.len() == 1);
    }
}
