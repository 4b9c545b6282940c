//! Finds the blocks that their owners lack, and has the loaders restore or prefetch them.
//!
//! Unlike a load, a repair never transfers data itself, and never substitutes another node for an
//! owner that does not respond.

use std::collections::BTreeSet;
use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, NodeId, placement};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;

use super::LoadJob;
use super::delegate::{JOBS_PER_LOADER, is_file_changed};
use super::file::FileLoad;
use crate::control::LoadOptions;
use crate::read::ReadPath;

/// The number of blocks whose cache state is queried together.
const MAX_BLOCKS_PER_QUERY: usize = 4096;
/// The bytes in flight for each node. This leaves most of a link to the readers.
const BYTES_PER_NODE: u64 = 16 << 20;

/// One repair of the cache, for a fixed cluster view.
#[derive(Debug)]
pub struct CacheRepair {
    job: LoadJob,
    view: ClusterView,
}

/// The blocks that [`CacheRepair::find_lost`] has found.
#[derive(Debug)]
pub struct LostBlocks {
    blocks: Vec<(Arc<FileStatus>, BlockKey)>,
    /// The owners that did not respond, whose blocks are not included.
    pub unreachable: BTreeSet<NodeId>,
}

impl LostBlocks {
    /// Returns the total size of the blocks in bytes.
    pub fn bytes(&self) -> u64 {
        self.blocks
            .iter()
            .map(|(file, key)| key.len_in(file.size))
            .sum()
    }

    /// Removes and returns the first blocks, up to a total size of `max_bytes`.
    #[must_use]
    pub fn take(&mut self, max_bytes: u64) -> Self {
        let mut bytes = 0;
        let fitting = self.blocks.iter().take_while(|(file, key)| {
            bytes += key.len_in(file.size);
            bytes <= max_bytes
        });
        let count = fitting.count();
        Self {
            blocks: self.blocks.drain(..count).collect(),
            unreachable: BTreeSet::new(),
        }
    }
}

impl CacheRepair {
    pub(crate) async fn new(read_path: &Arc<ReadPath>, view: ClusterView) -> Result<Self> {
        let (events, _) = mpsc::channel(1);
        let job = LoadJob::new(read_path, LoadOptions::new().replicas(1), events).await?;
        Ok(Self { job, view })
    }

    /// Returns the blocks of `files` that their primary owners report as incomplete.
    pub fn find_lost(&self, files: Vec<FileStatus>) -> BoxFuture<'_, LostBlocks> {
        Box::pin(async move {
            let mut blocks = files.into_iter().flat_map(blocks_of).peekable();
            let mut lost = Vec::new();
            let mut unreachable = BTreeSet::new();
            while blocks.peek().is_some() {
                let mut batch = Vec::new();
                for (file, key) in blocks.by_ref().take(MAX_BLOCKS_PER_QUERY) {
                    batch
                        .extend(placement::owner(&self.view, &key).map(|owner| (file, key, owner)));
                }
                let query = batch.iter().map(|(_, key, owner)| (*owner, *key)).collect();
                let counts = self.job.read_path.cache.count_blocks(query, None).await;
                for (file, key, owner) in batch {
                    let Some(bytes) = counts.on(owner, key) else {
                        unreachable.insert(owner.id);
                        continue;
                    };
                    if bytes < key.len_in(file.size) {
                        lost.push((file, key));
                    }
                }
            }
            LostBlocks {
                blocks: lost,
                unreachable,
            }
        })
    }

    /// Restores each block from any node that has it, or else from the store. Returns the restored
    /// bytes, and the first error.
    pub fn restore(&self, lost: LostBlocks) -> BoxFuture<'_, (u64, Option<FsError>)> {
        Box::pin(async move {
            let mut restored_bytes = 0;
            let mut first_error = None;
            for batch in lost.blocks.chunks(MAX_BLOCKS_PER_QUERY) {
                let mut query = Vec::new();
                for node in &self.view.nodes {
                    query.extend(batch.iter().map(|(_, key)| (node, *key)));
                }
                let counts = self.job.read_path.cache.count_blocks(query, None).await;
                let mut jobs = Vec::new();
                for (file, key) in batch {
                    let source = counts.holder(&self.view, *key, key.len_in(file.size));
                    jobs.push(self.restore_block(file, *key, source));
                }
                let lengths = batch.iter().map(|(file, key)| key.len_in(file.size));
                let per_node = BYTES_PER_NODE.div_ceil(lengths.fold(1, u64::max)) as usize;
                let concurrency = per_node.min(JOBS_PER_LOADER) * self.view.nodes.len();
                let mut jobs = futures::stream::iter(jobs).buffer_unordered(concurrency);
                while let Some(result) = jobs.next().await {
                    match result {
                        Ok(bytes) => restored_bytes += bytes,
                        Err(error) => first_error = first_error.or(Some(error)),
                    }
                }
            }
            (restored_bytes, first_error)
        })
    }

    /// Fetches the `missing` blocks from the store into free or idle cache space, with half the
    /// concurrency of a load. Skips files that have changed, and stops at any other error.
    pub fn prefetch(&self, missing: LostBlocks) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let read_path = &self.job.read_path;
            let run_bytes = read_path.config.whole_object.get();
            let run_of = |key: &BlockKey| {
                let owner = placement::owner(&self.view, key).map(|node| node.id);
                (key.content, key.start() / run_bytes, owner)
            };
            let mut jobs = Vec::new();
            for run in missing
                .blocks
                .chunk_by(|(_, a), (_, b)| a.index + 1 == b.index && run_of(a) == run_of(b))
            {
                jobs.push(self.prefetch_run(run));
            }
            // A job that reads in order would otherwise follow right behind the load, and wait for
            // every file without a miss of its own. The load then lapses for lack of misses.
            for window in jobs.chunks_mut(self.job.concurrency) {
                window.reverse();
            }
            let jobs = futures::stream::iter(jobs).buffer_unordered(self.job.concurrency / 2);
            jobs.try_collect::<()>().await?;
            read_path.read_headers.limit_queued_headers().await;
            Ok(())
        })
    }

    /// Prefetches a nonempty run of adjacent blocks that have one owner, with one store request.
    async fn prefetch_run(&self, run: &[(Arc<FileStatus>, BlockKey)]) -> Result<()> {
        let (file, first) = &run[0];
        let Some(owner) = placement::owner(&self.view, first) else {
            return Ok(());
        };
        let keys: Vec<_> = run.iter().map(|(_, key)| *key).collect();
        let mut loader = FileLoad::new(&self.job, FileStatus::clone(file), Arc::default()).await?;
        loader.is_prefetch = true;
        match loader.fetch_by_loader(owner, &keys).await {
            Err(error) if is_file_changed(&error) => Ok(()),
            result => result,
        }
    }

    /// Restores one block on its owner, and returns its length in bytes.
    async fn restore_block(
        &self,
        file: &FileStatus,
        key: BlockKey,
        source: Option<&NodeInfo>,
    ) -> Result<u64> {
        let Some(owner) = placement::owner(&self.view, &key) else {
            return Ok(0);
        };
        let is_copied = match source {
            Some(source) => self
                .job
                .copy_by_loader(owner, source, key)
                .await
                .unwrap_or(false),
            None => false,
        };
        if !is_copied {
            Box::pin(self.fetch_block(file, key, owner)).await?;
        }
        Ok(key.len_in(file.size))
    }

    async fn fetch_block(&self, file: &FileStatus, key: BlockKey, owner: &NodeInfo) -> Result<()> {
        let loader = FileLoad::new(&self.job, file.clone(), Arc::default()).await?;
        let fetched = loader.fetch_by_loader(owner, &[key]).await;
        if fetched.as_ref().is_err_and(is_file_changed) {
            // The next repair then loads the file's current version.
            self.job.read_path.entry_sync.refresh(file, true).await?;
        }
        fetched
    }
}

fn blocks_of(file: FileStatus) -> impl Iterator<Item = (Arc<FileStatus>, BlockKey)> {
    let file = Arc::new(file);
    let size = file.block_size;
    (0..file.size.div_ceil(size.bytes())).map_while(move |index| {
        let content = file.content_id()?;
        Some((
            Arc::clone(&file),
            BlockKey {
                content,
                size,
                index,
            },
        ))
    })
}
