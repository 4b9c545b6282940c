//! Loads one file: finds its missing blocks, copies blocks between nodes, and verifies the result.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_block_client::cache::loaders::{COPY_CHUNK_BYTES, check_job};
use arustio_block_client::{BlockPart, BlockRead};
use arustio_client_core::error::{FsError, Result};
use arustio_proto::node::v1::LoadRequest;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, ErrorKind, EvictionHint, placement};
use futures::future::{join_all, try_join_all};
use futures::{StreamExt as _, TryStreamExt as _};

use super::LoadJob;
use super::delegate::{Route, is_file_changed, is_outage};
use crate::read::fetch::Fetcher;
use crate::read::open_content::{Counters, OpenContent};
use crate::read::plan;

/// The number of blocks whose cache state is queried together.
pub(super) const MAX_BLOCKS_PER_BATCH: usize = 1024;
/// The number of blocks of one file that are verified concurrently.
const VERIFY_CONCURRENCY: usize = 8;
/// The timeout for reading a block back. It is longer than the read timeout because no reader waits.
const VERIFY_NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// Loads one file as part of a load job.
#[derive(Debug)]
pub(super) struct FileLoad<'a> {
    pub(super) job: &'a LoadJob,
    pub(super) fetcher: Fetcher,
    /// Whether the loaders may use only free or idle cache space.
    pub(super) is_prefetch: bool,
}

/// A block that is missing from at least one of the nodes that should hold it.
#[derive(Debug, Clone)]
struct MissingBlock<'a> {
    key: BlockKey,
    /// The nodes that should hold the block and do not, in order of preference.
    lacking: Vec<&'a NodeInfo>,
    /// A node that has the complete block.
    source: Option<&'a NodeInfo>,
}

impl<'a> FileLoad<'a> {
    pub(super) async fn new(
        job: &'a LoadJob,
        mut status: FileStatus,
        counters: Arc<Counters>,
    ) -> Result<Self> {
        if job.options.replicas.is_some() {
            status.replicas = u8::try_from(job.replicas).ok();
        }
        let fetcher = Fetcher {
            content: Arc::new(OpenContent::new(&job.read_path, status).await?),
            read_path: Arc::clone(&job.read_path),
            counters,
            lane: None,
        };
        fetcher.check_mount().await?;
        Ok(Self {
            job,
            fetcher,
            is_prefetch: false,
        })
    }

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

    pub(super) fn length(&self, key: &BlockKey) -> u64 {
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
            match self.load_blocks(&batch, true).await {
                // A second attempt replaces a node that has failed.
                Err(error) if !self.fetcher.may_fill() && is_outage(&error) => {
                    Box::pin(self.load_blocks(&batch, false)).await?;
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Loads the missing ones of `keys` by copying them from other nodes or fetching them from the
    /// store. Emits progress events if `report_progress` is set.
    async fn load_blocks(&self, keys: &[BlockKey], report_progress: bool) -> Result<()> {
        let view = self.job.read_path.cache.view().await?;
        let missing_blocks = self.find_missing(&view, keys).await;
        if report_progress {
            let all: u64 = keys.iter().map(|key| self.length(key)).sum();
            let missing = missing_blocks.iter().map(|block| self.length(&block.key));
            let cached = all - missing.sum::<u64>();
            self.report_cached(cached).await;
        }
        let mut to_fetch = self.copy_all(missing_blocks, report_progress).await?;
        if to_fetch.is_empty() {
            return Ok(());
        }
        to_fetch.sort_by_key(|block| block.key.index);
        let mut fetches = Vec::new();
        for run in self.group_into_runs(to_fetch) {
            fetches.push(self.fetch_run(run, report_progress));
        }
        let fetches = futures::stream::iter(fetches).buffer_unordered(self.job.concurrency);
        fetches.try_collect::<()>().await?;
        let replicas = self.fetcher.content.replicas;
        if replicas == 1 {
            return Ok(());
        }
        let rest = self.find_missing(&view, keys).await;
        let rest = self.copy_all(rest, false).await?.len();
        if rest == 0 {
            return Ok(());
        }
        let message = format!(
            "{rest} of its blocks could not be replicated to all {replicas} nodes; see: arustio fs \
             location"
        );
        Err(FsError::new(ErrorKind::Unavailable, message))
    }

    /// Has the loaders fetch a run of adjacent blocks, and fetches in this process what they do not,
    /// if it may fill the cache.
    async fn fetch_run(&self, run: Vec<MissingBlock<'_>>, report_progress: bool) -> Result<()> {
        // Waiting any later would hold fill leases, and so slow down the readers of these blocks.
        if let Some(limiter) = &self.job.limiter {
            let bytes = run.iter().map(|block| self.length(&block.key)).sum();
            limiter.acquire(bytes).await;
        }
        let mut jobs = Vec::new();
        for blocks in run.chunk_by(|a, b| a.lacking.first() == b.lacking.first()) {
            let owner = blocks.first().and_then(|block| block.lacking.first());
            let keys: Vec<BlockKey> = blocks.iter().map(|block| block.key).collect();
            jobs.push(async move {
                let loaded = match owner {
                    Some(owner) => self.fetch_by_loader(owner, &keys).await,
                    None => {
                        let message = "no block node is responding; see: arustio admin node list";
                        Err(FsError::new(ErrorKind::Unavailable, message))
                    }
                };
                (keys, loaded)
            });
        }
        let mut rest = Vec::new();
        for (keys, loaded) in join_all(jobs).await {
            if let Err(error) = loaded {
                if !self.fetcher.may_fill() {
                    return Err(error);
                }
                rest.extend(keys);
            } else if report_progress {
                let bytes = keys.iter().map(|key| self.length(key)).sum();
                self.job.report_progress(bytes).await;
            }
        }
        let is_next = |run: &[BlockKey], key: &BlockKey| {
            run.last().is_some_and(|last| last.index + 1 == key.index)
        };
        let runs = plan::group(rest, is_next);
        for run in runs {
            Box::pin(self.fill_run(run, report_progress)).await?;
        }
        Ok(())
    }

    /// Has the loader of `owner` fetch the adjacent blocks `keys` from the store.
    pub(super) async fn fetch_by_loader(&self, owner: &NodeInfo, keys: &[BlockKey]) -> Result<()> {
        let Some(first) = keys.first() else {
            return Ok(());
        };
        let bytes: u64 = keys.iter().map(|key| self.length(key)).sum();
        let fetch = async {
            let request = LoadRequest {
                order: self
                    .fetcher
                    .content
                    .signed_order(&self.job.read_path)
                    .await?,
                blocks: keys.len() as u64,
                prefetch: self.is_prefetch,
                waits_for_store: !self.fetcher.may_fill(),
                ..LoadRequest::default()
            };
            let cache = &self.job.read_path.cache;
            let result = cache.run_loader_job(owner, *first, None, request).await?;
            self.fetcher.record_loader_reads(&result).await;
            check_job(owner, &result)?;
            let cached_bytes = bytes.saturating_sub(result.store_bytes);
            Counters::add(&self.fetcher.counters.cache_bytes, cached_bytes);
            Ok(())
        };
        // Without a fallback, a suspension because of one unreadable file would fail the others.
        let suspends = |error: &FsError| {
            is_outage(error) || (self.fetcher.may_fill() && !is_file_changed(error))
        };
        let route = Route::FromStore(owner.id, first.content.mount());
        let delegation = &self.job.delegation;
        delegation
            .run(route, bytes, Box::pin(fetch), suspends)
            .await
    }

    /// Returns those of `keys` that are missing or incomplete on a node that should hold them.
    async fn find_missing<'v>(
        &self,
        view: &'v ClusterView,
        keys: &[BlockKey],
    ) -> Vec<MissingBlock<'v>> {
        let cache = &self.job.read_path.cache;
        let replicas = self.fetcher.content.replicas;
        // A node that does not respond is replaced by the next one in the ranking.
        let mut usable: Vec<&NodeInfo> = view.nodes.iter().collect();
        let (targets, counts) = loop {
            let mut targets = Vec::new();
            for key in keys {
                let ranked = placement::ranked(view, key).into_iter();
                let ranked = ranked.filter(|node| usable.iter().any(|it| it.id == node.id));
                targets.extend(ranked.take(replicas).map(|node| (node, *key)));
            }
            let counts = cache
                .count_blocks(targets.clone(), Some(EvictionHint::Wanted))
                .await;
            match targets
                .iter()
                .find(|(node, key)| counts.on(node, *key).is_none())
            {
                Some((failed, _)) => usable.retain(|node| node.id != failed.id),
                None => break (targets, counts),
            }
        };
        let mut blocks = Vec::new();
        let mut candidates = Vec::new();
        let mut targets = targets.into_iter().peekable();
        for &key in keys {
            let mut block = MissingBlock {
                key,
                lacking: Vec::new(),
                source: None,
            };
            while let Some((node, _)) = targets.next_if(|(_, next)| *next == key) {
                if counts.on(node, key) >= Some(self.length(&key)) {
                    block.source = Some(node);
                } else {
                    block.lacking.push(node);
                }
            }
            if block.source.is_none() {
                let others = placement::sources(view, &key, replicas).into_iter();
                let others = others.filter(|node| !block.lacking.contains(node));
                candidates.extend(others.map(|node| (node, key)));
            }
            if block.source.is_none() || !block.lacking.is_empty() {
                blocks.push(block);
            }
        }
        let counts = cache.count_blocks(candidates, None).await;
        for block in blocks.iter_mut().filter(|block| block.source.is_none()) {
            block.source = counts.holder(view, block.key, self.length(&block.key));
        }
        blocks
    }

    /// Copies the blocks that some node already has. Returns those that must be fetched from the
    /// store.
    async fn copy_all<'v>(
        &self,
        blocks: Vec<MissingBlock<'v>>,
        report_progress: bool,
    ) -> Result<Vec<MissingBlock<'v>>> {
        let mut copies = Vec::new();
        for block in blocks {
            copies.push(self.copy_one(block, report_progress));
        }
        let copies = futures::stream::iter(copies).buffer_unordered(self.job.concurrency);
        let rest: Vec<Option<MissingBlock<'v>>> = copies.try_collect().await?;
        Ok(rest.into_iter().flatten().collect())
    }

    /// Copies `block` between nodes. Returns it if it must be fetched from the store instead.
    async fn copy_one<'v>(
        &self,
        block: MissingBlock<'v>,
        report_progress: bool,
    ) -> Result<Option<MissingBlock<'v>>> {
        let Some(source) = block.source.filter(|_| !block.lacking.is_empty()) else {
            return Ok(Some(block));
        };
        let mut copies = Vec::new();
        for target in &block.lacking {
            copies.push(self.copy(target, source, block.key));
        }
        if try_join_all(copies).await?.contains(&false) {
            return Ok(Some(block));
        }
        if report_progress {
            self.report_cached(self.length(&block.key)).await;
        }
        Ok(None)
    }

    /// Copies a block with the loader of `target`, or else through this process. Returns whether
    /// `target` now has it.
    async fn copy(&self, target: &NodeInfo, source: &NodeInfo, key: BlockKey) -> Result<bool> {
        if let Ok(is_complete) = self.job.copy_by_loader(target, source, key).await {
            return Ok(is_complete);
        }
        if !self.fetcher.may_fill() {
            return Ok(false);
        }
        let length = self.length(&key);
        let _permit = self
            .job
            .reserve_buffer(length.min(COPY_CHUNK_BYTES))
            .await?;
        let cache = &self.job.read_path.cache;
        let copy = cache.copy_range(target, source, key, 0..length, Some(EvictionHint::Wanted));
        Ok(Box::pin(copy).await.unwrap_or(false))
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
        let result = cache.read_checked(node, request, VERIFY_NODE_TIMEOUT).await;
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
        self.load_blocks(invalid, false).await?;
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
            .buffer_unordered(VERIFY_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(checks.into_iter().flatten().collect())
    }

    async fn check_block(&self, view: &ClusterView, key: BlockKey) -> Result<Option<BlockKey>> {
        let cache = &self.job.read_path.cache;
        let targets = cache.write_targets(view, &key, self.fetcher.content.replicas);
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

    /// Groups blocks into contiguous runs, each of which is fetched with one store request.
    fn group_into_runs<'v>(
        &self,
        missing_blocks: Vec<MissingBlock<'v>>,
    ) -> Vec<Vec<MissingBlock<'v>>> {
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
