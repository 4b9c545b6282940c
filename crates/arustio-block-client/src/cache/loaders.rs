//! Sends jobs to the loaders of block nodes, and copies blocks between nodes for a loader.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_proto::node::v1::{LoadRequest, LoadResult};
use arustio_types::block::gaps;
use arustio_types::client_usage::BypassReason;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::meta::Rejection;
use arustio_types::{Backoff, BlockKey, ErrorKind, EvictionHint, MountId, NodeId};
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, sleep_until};

use super::BlockCache;
use crate::{BlockExtent, BlockPart, BlockRead, NodeError, NodeWrite};

/// The number of bytes per request when a block is copied between nodes or read back for
/// verification.
pub const COPY_CHUNK_BYTES: u64 = 4 << 20;
/// The minimum time between two polls of a job. A node normally holds each one for longer.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The cached bytes of some blocks on some nodes.
#[derive(Debug, Default)]
pub struct BlockCounts {
    /// Omits the counts that are 0.
    bytes: HashMap<(NodeId, BlockKey), u64>,
    responded: HashSet<NodeId>,
}

impl BlockCounts {
    /// Returns a node of `view` that has all `length` bytes of the block `key`.
    pub fn holder<'a>(
        &self,
        view: &'a ClusterView,
        key: BlockKey,
        length: u64,
    ) -> Option<&'a NodeInfo> {
        view.nodes
            .iter()
            .find(|node| self.on(node, key) >= Some(length))
    }

    /// Returns how many bytes of the block `key` are on `node`, or `None` if it did not respond.
    pub fn on(&self, node: &NodeInfo, key: BlockKey) -> Option<u64> {
        let bytes = self.bytes.get(&(node.id, key)).copied().unwrap_or(0);
        self.responded.contains(&node.id).then_some(bytes)
    }
}

impl BlockCache {
    /// Returns whether loaders handle all of this client's cache misses on `mount`.
    pub fn delegates_fills(&self, mount: MountId) -> bool {
        if !self.config.cache || self.config.fill_wait.is_zero() || self.may_fill(mount) {
            return false;
        }
        let failures = self.loader_breaker.failures();
        failures
            .iter()
            .all(|((node, _), _)| self.check_loader(*node, mount).is_ok())
    }

    /// Sends no cache misses of `mount` to the loader of `node` for `duration`.
    pub fn suspend_loader(
        &self,
        node: NodeId,
        mount: MountId,
        reason: BypassReason,
        duration: Duration,
    ) {
        self.loader_breaker
            .record_failure((node, mount), reason, Backoff::constant(duration));
    }

    /// Fails with the cause if the loader of `node` is suspended for `mount`.
    pub fn check_loader(&self, node: NodeId, mount: MountId) -> Result<(), BypassReason> {
        self.loader_breaker.check((node, mount))
    }

    /// Returns whether the last request to `node` has failed.
    pub fn has_failed(&self, node: NodeId) -> bool {
        self.selection.has_failed(node)
    }

    /// Counts the cached bytes of each block on its node, with one request to each node.
    pub async fn count_blocks(
        &self,
        blocks: Vec<(&NodeInfo, BlockKey)>,
        hint: Option<EvictionHint>,
    ) -> BlockCounts {
        let mut by_node = HashMap::new();
        for (node, key) in blocks {
            let (_, keys) = by_node.entry(node.id).or_insert((node, Vec::new()));
            keys.push(key);
        }
        let mut requests = Vec::new();
        for (node, keys) in by_node.into_values() {
            requests.push(async move {
                let extents: Vec<_> = keys.iter().map(single_block).collect();
                (node.id, keys, self.count_on(node, &extents, hint).await)
            });
        }
        let mut counts = BlockCounts::default();
        for (node, keys, bytes) in join_all(requests).await {
            counts.responded.extend((!bytes.is_empty()).then_some(node));
            let cached = keys.into_iter().zip(bytes).filter(|(_, bytes)| *bytes > 0);
            counts
                .bytes
                .extend(cached.map(|(key, bytes)| ((node, key), bytes)));
        }
        counts
    }

    /// Has the loader of `target` copy `range` of the block `key` from `source`, as far as that has
    /// it. Returns whether `target` now has all of the range that is within the block.
    ///
    /// With the hint `Unwanted`, the result is a local copy, which the node evicts first.
    pub async fn copy_block(
        &self,
        target: &NodeInfo,
        source: NodeId,
        key: BlockKey,
        range: Range<u64>,
        hint: Option<EvictionHint>,
    ) -> Result<bool> {
        let request = LoadRequest {
            source: source.get(),
            start: range.start,
            end: range.end,
            ..LoadRequest::default()
        };
        let result = self.run_loader_job(target, key, hint, request).await?;
        check_job(target, &result)?;
        Ok(result.is_complete)
    }

    /// Runs a job on the loader of `node`, and returns its result for [`check_job`]. Dropping the
    /// future cancels the job after a few seconds.
    pub async fn run_loader_job(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        hint: Option<EvictionHint>,
        mut request: LoadRequest,
    ) -> Result<LoadResult> {
        request.id = Entropy::from_os().bits() as u64;
        let timeout = self.config.node_timeout;
        loop {
            let started = Instant::now();
            let mut polled = self.nodes.load(node, key, hint, &request, timeout).await;
            // A node that rejects a job still serves reads.
            if !matches!(polled, Err(NodeError::Rejected { .. })) {
                polled = self.record_health(node, polled);
            }
            if let Some(result) = polled.map_err(FsError::caused_by)? {
                return Ok(result);
            }
            sleep_until(started + MIN_POLL_INTERVAL).await;
        }
    }

    /// Does the work of [`copy_block`](Self::copy_block) in this process. It transfers only the bytes
    /// that `target` lacks.
    pub async fn copy_range(
        &self,
        target: &NodeInfo,
        source: &NodeInfo,
        key: BlockKey,
        range: Range<u64>,
        hint: Option<EvictionHint>,
    ) -> Result<bool> {
        let wanted = hint.filter(|hint| *hint == EvictionHint::Wanted);
        let is_empty = self.count_on(target, &[single_block(&key)], wanted).await == [0];
        // Only nodes are trusted with the block's length, which shortens this.
        let mut end = range.end.min(key.size.bytes());
        let mut offset = range.start;
        let mut present_bytes = 0;
        while offset < end {
            let chunk = offset..end.min(offset + COPY_CHUNK_BYTES);
            offset = chunk.end;
            let mut present = Vec::new();
            if !is_empty {
                let (parts, block_length) = self.read_for_copy(target, key, chunk.clone()).await?;
                end = end.min(block_length);
                for part in parts {
                    present_bytes += part.bytes.len() as u64;
                    present.push(part.offset..part.offset + part.bytes.len() as u64);
                }
            }
            for gap in gaps(
                &(chunk.start..end.clamp(chunk.start, chunk.end)),
                present.into_iter(),
            ) {
                let (parts, block_length) = self.read_for_copy(source, key, gap).await?;
                end = end.min(block_length);
                for (offset, pieces) in join_adjacent(parts) {
                    let write = NodeWrite {
                        wanted: wanted.is_some(),
                        copy: hint == Some(EvictionHint::Unwanted),
                        ..NodeWrite::new(key, block_length, offset, pieces)
                    };
                    present_bytes += write.len();
                    let written = self.write(target, write).await;
                    written
                        .map_err(FsError::caused_by)?
                        .require_stored(target)?;
                }
            }
        }
        Ok(present_bytes >= end.saturating_sub(range.start))
    }

    /// Returns the parts of `range` that `node` has, and the block's length. That is the block size if
    /// the node does not have the block. A corrupt block counts as a miss.
    async fn read_for_copy(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<(Vec<BlockPart>, u64)> {
        let request = BlockRead {
            key,
            range,
            epoch: 0,
            lane: None,
        };
        match self
            .nodes
            .read_checked(node, request, self.config.node_timeout)
            .await
        {
            Ok((_, 0)) | Err(NodeError::Corrupt { .. }) => Ok((Vec::new(), key.size.bytes())),
            result => result.map_err(FsError::caused_by),
        }
    }
}

/// Fails with the error in `result`, which the loader of `node` has returned.
pub fn check_job(node: &NodeInfo, result: &LoadResult) -> Result<()> {
    let Some(error) = result.error.clone() else {
        return Ok(());
    };
    let error = Rejection::try_from(error)
        .unwrap_or_else(|error| Rejection::new(ErrorKind::Internal, error.to_string()));
    let message = format!(
        "the loader of block node {} failed: {}",
        node.id, error.message
    );
    Err(FsError::new(error.kind, message))
}

fn single_block(key: &BlockKey) -> BlockExtent {
    BlockExtent {
        content: key.content,
        size: key.size,
        first: key.index,
        blocks: 1,
    }
}

/// Returns the offset and the buffers of each contiguous range in the ascending `parts`.
pub fn join_adjacent(parts: Vec<BlockPart>) -> Vec<(u64, Vec<Bytes>)> {
    let mut ranges: Vec<(u64, Vec<Bytes>)> = Vec::new();
    let mut end = 0;
    for BlockPart { offset, bytes } in parts {
        let is_adjacent = offset == end;
        end = offset + bytes.len() as u64;
        match ranges.last_mut().filter(|_| is_adjacent) {
            Some((_, pieces)) => pieces.push(bytes),
            None => ranges.push((offset, vec![bytes])),
        }
    }
    ranges
}
