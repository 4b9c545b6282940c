//! Loads one file: finds its missing blocks, copies blocks between nodes, and verifies the result.

use std::ops::Range;
use std::time::Duration;

use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::{BlockKey, ErrorKind};
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};

use super::{COPY_CHUNK_BYTES, LoadJob};
use crate::block::{BlockExtent, BlockPart, BlockRead, BlockWriteResult, NodeWrite};
use crate::cache::BlockCache;
use crate::cache::fill::checksum;
use crate::error::{FsError, Result};
use crate::read::fetch::Fetcher;
use crate::read::open_content::Counters;
use crate::read::plan;

/// The number of blocks whose cache state is queried together.
const MAX_BLOCKS_PER_BATCH: usize = 1024;
/// The number of store fetches (each for a run of adjacent blocks), copies between nodes or
/// verifications that run concurrently for one file.
const RUN_CONCURRENCY: usize = 8;
/// The timeout for a load's data requests to a node. It is longer than the read timeout because no
/// reader waits for them.
pub(super) const LOAD_NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// Loads one file as part of a load job.
#[derive(Debug)]
pub(super) struct Loader<'a> {
    pub(super) job: &'a LoadJob,
    pub(super) fetcher: Fetcher,
}

/// A block that is missing from at least one of the nodes that should hold it.
#[derive(Debug, Clone)]
pub(super) struct MissingBlock {
    pub(super) key: BlockKey,
    /// The content ranges that still have to be loaded, ascending and chunk-aligned.
    pub(super) missing: Vec<Range<u64>>,
    /// A node that has the complete block, and the nodes to copy it to. `None` if no node has it.
    copy_plan: Option<(NodeInfo, Vec<NodeInfo>)>,
}

impl MissingBlock {
    /// Creates a block whose `missing` content ranges must be fetched from the store.
    #[cfg(test)]
    pub(super) fn from_store(key: BlockKey, missing: Vec<Range<u64>>) -> Self {
        Self {
            key,
            missing,
            copy_plan: None,
        }
    }
}

impl Loader<'_> {
    /// Returns the keys of the file's blocks, in batches.
    fn block_batches(&self) -> impl Iterator<Item = Vec<BlockKey>> {
        let content = &self.fetcher.content;
        let block_count = content.length().div_ceil(content.block_size.bytes());
        (0..block_count)
            .step_by(MAX_BLOCKS_PER_BATCH)
            .map(move |first| {
                let end = block_count.min(first + MAX_BLOCKS_PER_BATCH as u64);
                (first..end).map(|index| self.fetcher.key(index)).collect()
            })
    }

    pub(super) fn range(&self, key: &BlockKey) -> Range<u64> {
        let start = key.start();
        start..start + self.length(key)
    }

    fn length(&self, key: &BlockKey) -> u64 {
        key.len_in(self.fetcher.content.length())
    }

    /// Counts `bytes` as already cached and reports them as progress.
    async fn report_cached(&self, bytes: u64) {
        Counters::add(&self.fetcher.counters.cache_bytes, bytes);
        self.job.report_progress(bytes).await;
    }

    /// Loads every block of the file onto the nodes that should hold it.
    pub(super) async fn load(&self) -> Result<()> {
        for batch in self.block_batches() {
            let missing_blocks = self.find_missing(&batch).await?;
            let all: u64 = batch.iter().map(|key| self.length(key)).sum();
            let missing: u64 = missing_blocks
                .iter()
                .map(|block| self.length(&block.key))
                .sum();
            self.report_cached(all - missing).await;
            self.load_blocks(missing_blocks, true).await?;
        }
        Ok(())
    }

    /// Loads `missing_blocks` by copying them from other nodes or fetching them from the store.
    /// Emits progress events if `report_progress` is set.
    async fn load_blocks(
        &self,
        missing_blocks: Vec<MissingBlock>,
        report_progress: bool,
    ) -> Result<()> {
        let keys: Vec<BlockKey> = missing_blocks.iter().map(|block| block.key).collect();
        let mut to_fetch = self.copy_all(missing_blocks, report_progress).await?;
        to_fetch.sort_by_key(|block| block.key.index);
        if !to_fetch.is_empty() {
            let runs = futures::stream::iter(self.group_into_runs(to_fetch));
            let fills = runs
                .map(|run| self.fill_run(run, report_progress))
                .buffer_unordered(RUN_CONCURRENCY);
            fills.try_collect::<Vec<()>>().await?;
            // Blocks that other clients fetched are on one node only, so replicate them.
            if self.job.replicas > 1 {
                let rest = self.find_missing(&keys).await?;
                let rest = self.copy_all(rest, false).await?;
                return self.check_fully_replicated(&rest);
            }
        }
        Ok(())
    }

    fn check_fully_replicated(&self, rest: &[MissingBlock]) -> Result<()> {
        if rest.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{} of its blocks could not be replicated to all {} nodes; see: arustio fs location",
            rest.len(),
            self.job.replicas
        );
        Err(FsError::new(ErrorKind::Unavailable, message))
    }

    /// Returns those of `blocks` that are missing or incomplete on at least one node that should
    /// hold them.
    async fn find_missing(&self, blocks: &[BlockKey]) -> Result<Vec<MissingBlock>> {
        let cache = &self.job.read_path.cache;
        let view = cache.view().await?;
        let single_block_extent = |key: &BlockKey| BlockExtent {
            content: key.content,
            size: key.size,
            first: key.index,
            blocks: 1,
        };
        let extents: Vec<_> = blocks.iter().map(single_block_extent).collect();
        let counts = view
            .nodes
            .iter()
            .map(|node| cache.retain_on(node, &extents));
        let counts = join_all(counts).await;
        let mut missing_blocks = Vec::new();
        for (index, key) in blocks.iter().enumerate() {
            let range = self.range(key);
            let has_whole_block = |node: &NodeInfo| {
                let nodes = view.nodes.iter().zip(&counts);
                let mut counted = nodes.filter(|(counted, _)| counted.id == node.id);
                let count = counted.find_map(|(_, counts)| counts.get(index).copied());
                count.is_some_and(|bytes| bytes >= range.end - range.start)
            };
            let targets = cache.write_targets(&view, key, self.job.replicas);
            let lacking = targets.iter().filter(|node| !has_whole_block(node));
            let lacking: Vec<NodeInfo> = lacking.map(|node| (*node).clone()).collect();
            if lacking.is_empty() && !targets.is_empty() {
                continue;
            }
            let source = view
                .nodes
                .iter()
                .find(|node| has_whole_block(node))
                .cloned();
            missing_blocks.push(MissingBlock {
                key: *key,
                missing: vec![range],
                copy_plan: source.map(|source| (source, lacking)),
            });
        }
        Ok(missing_blocks)
    }

    /// Copies the blocks that some node already has. Returns those that must be fetched from the
    /// store.
    async fn copy_all(
        &self,
        missing_blocks: Vec<MissingBlock>,
        report_progress: bool,
    ) -> Result<Vec<MissingBlock>> {
        let copies = futures::stream::iter(missing_blocks)
            .map(|block| self.copy_one(block, report_progress));
        let copies: Vec<Option<MissingBlock>> = copies
            .buffer_unordered(RUN_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(copies.into_iter().flatten().collect())
    }

    /// Copies `block` between nodes. Returns it if it must be fetched from the store instead.
    async fn copy_one(
        &self,
        block: MissingBlock,
        report_progress: bool,
    ) -> Result<Option<MissingBlock>> {
        if !self.copy(&block).await? {
            return Ok(Some(block));
        }
        if report_progress {
            self.report_cached(self.length(&block.key)).await;
        }
        Ok(None)
    }

    /// Copies `block` from a node that has it to the nodes that lack it. Returns `false` if no node
    /// has it, reading it fails, or any write fails.
    async fn copy(&self, block: &MissingBlock) -> Result<bool> {
        let Some((source, lacking)) = &block.copy_plan else {
            return Ok(false);
        };
        let range = self.range(&block.key);
        for chunk in plan::segments(range, COPY_CHUNK_BYTES, COPY_CHUNK_BYTES) {
            let _permit = self.job.reserve_buffer(chunk.end - chunk.start).await?;
            let Some(parts) = self.read_back(source, block.key, &chunk).await else {
                return Ok(false);
            };
            let pieces: Vec<_> = parts.into_iter().map(|part| part.bytes).collect();
            let write = NodeWrite {
                key: block.key,
                mount: self.fetcher.content.mounted.id(),
                block_length: self.length(&block.key),
                offset: chunk.start - block.key.start(),
                checksum: checksum(&pieces),
                pieces,
                wanted: true,
            };
            let writes = lacking
                .iter()
                .map(|node| self.write_to_node(node, write.clone()));
            if join_all(writes).await.iter().any(Result::is_err) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the content range `range` of one block from `node` and verifies its checksums. Returns
    /// `None` if the read fails or any byte is missing.
    async fn read_back(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        range: &Range<u64>,
    ) -> Option<Vec<BlockPart>> {
        let start = key.start();
        let wanted = range.start - start..range.end - start;
        let request = BlockRead {
            key,
            range: wanted.clone(),
            epoch: 0,
            lane: None,
        };
        let cache = &self.job.read_path.cache;
        let result = cache.read_checked(node, request, LOAD_NODE_TIMEOUT).await;
        let mut parts = self.fetcher.count_corruption(result).ok()?;
        parts.sort_by_key(|part| part.offset);
        let mut next_offset = wanted.start;
        for part in &parts {
            if part.offset != next_offset {
                return None;
            }
            next_offset += part.bytes.len() as u64;
        }
        (next_offset == wanted.end).then_some(parts)
    }

    /// Writes data to the cache of `node` without first acquiring a fill lease (the right to fetch
    /// that range for the node).
    pub(super) async fn write_to_node(&self, node: &NodeInfo, write: NodeWrite) -> Result<()> {
        write_to_node(&self.job.read_path.cache, node, write, None).await
    }

    /// Verifies the file's version against the store and its cached blocks against their checksums.
    /// Reloads missing or corrupt blocks once.
    pub(super) async fn verify(&self) -> Result<()> {
        self.fetcher.check_version().await?;
        for batch in self.block_batches() {
            let invalid = self.find_invalid(&batch).await?;
            if !invalid.is_empty() {
                self.repair(&invalid).await?;
            }
        }
        Ok(())
    }

    /// Reloads the `invalid` blocks, and fails if any is still missing or corrupt afterward.
    async fn repair(&self, invalid: &[BlockKey]) -> Result<()> {
        let missing_blocks = self.find_missing(invalid).await?;
        self.load_blocks(missing_blocks, false).await?;
        let still_invalid = self.find_invalid(invalid).await?;
        if still_invalid.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{} of its blocks are missing or corrupt again right after being reloaded: the \
             cache is too small, or a block node is faulty",
            still_invalid.len()
        );
        Err(FsError::new(ErrorKind::NoSpace, message))
    }

    /// Returns those of `blocks` that cannot be read back completely from every node that should
    /// hold them.
    async fn find_invalid(&self, blocks: &[BlockKey]) -> Result<Vec<BlockKey>> {
        let view = self.job.read_path.cache.view().await?;
        let checks = futures::stream::iter(blocks.to_vec()).map(|key| self.check_block(&view, key));
        let checks: Vec<Option<BlockKey>> = checks
            .buffer_unordered(RUN_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(checks.into_iter().flatten().collect())
    }

    async fn check_block(&self, view: &ClusterView, key: BlockKey) -> Result<Option<BlockKey>> {
        let cache = &self.job.read_path.cache;
        let targets = cache.write_targets(view, &key, self.job.replicas);
        for node in &targets {
            for chunk in plan::segments(self.range(&key), COPY_CHUNK_BYTES, COPY_CHUNK_BYTES) {
                let _permit = self.job.reserve_buffer(chunk.end - chunk.start).await?;
                if self.read_back(node, key, &chunk).await.is_none() {
                    return Ok(Some(key));
                }
            }
        }
        Ok(targets.is_empty().then_some(key))
    }

    /// Groups blocks into contiguous runs, each of which is fetched with one store request (see R6
    /// in `docs/semantics.md`).
    fn group_into_runs(&self, missing_blocks: Vec<MissingBlock>) -> Vec<Vec<MissingBlock>> {
        let read = &self.job.read_path.config;
        let length = self.fetcher.content.length();
        let max_bytes = if length <= read.whole_object.get() {
            length
        } else {
            read.part.get().max(self.fetcher.content.block_size.bytes())
        };
        plan::group(missing_blocks, |run, block| {
            let start = run.first().map_or(0, |first| first.key.start());
            let next = run.last().map_or(0, |last| last.key.index + 1);
            next == block.key.index && self.range(&block.key).end - start <= max_bytes
        })
    }
}

/// Writes data to the cache of `node`. `lease` identifies the fill lease (the right to fetch that
/// range for the node), if one is held. Fails unless the node acknowledges that it has the data.
pub(super) async fn write_to_node(
    cache: &BlockCache,
    node: &NodeInfo,
    write: NodeWrite,
    lease: Option<u64>,
) -> Result<()> {
    match cache.write(node, write, lease, LOAD_NODE_TIMEOUT).await {
        Ok(BlockWriteResult::Stored | BlockWriteResult::AlreadyPresent) => Ok(()),
        Ok(BlockWriteResult::Rejected(reason)) => {
            let message = format!(
                "the block node at {} rejected a block: {reason}",
                node.address
            );
            Err(FsError::new(ErrorKind::NoSpace, message))
        }
        Ok(BlockWriteResult::LeaseLost) => {
            let message = format!(
                "the fill lease at the block node at {} was lost",
                node.address
            );
            Err(FsError::new(ErrorKind::Timeout, message))
        }
        Err(error) => Err(FsError::caused_by(error)),
    }
}
