//! Counts how many bytes of each file the block nodes have cached.
//!
//! A block counts once, and only on the nodes on which readers search for it.

use arustio_types::cluster::NodeInfo;
use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, placement};
use futures::future::BoxFuture;

use super::BlockCache;
use crate::BlockExtent;

/// The maximum number of blocks that one request to a node covers.
const MAX_BLOCKS_PER_REQUEST: u64 = 100_000;

impl BlockCache {
    /// Returns the number of cached bytes of each file, capped at its size. An entry is `None` for
    /// a directory, for a file that is too large to count, or if a node that may have a part of it
    /// does not respond.
    pub async fn cached_bytes(&self, files: &[FileStatus]) -> Vec<Option<u64>> {
        let mut counted = Vec::with_capacity(files.len());
        let mut rest = files;
        while !rest.is_empty() {
            let (batch, remaining) = rest.split_at(batch_len(rest));
            counted.extend(self.count_batch(batch).await);
            rest = remaining;
        }
        counted
    }

    /// Returns whether every block of `file` is completely cached on its owner, with one request to
    /// each owner. A node that is failing counts as a cache miss.
    pub async fn is_fully_cached(&self, file: &FileStatus) -> bool {
        let Some(whole) = extent(file) else {
            return false;
        };
        if !self.config.cache || !self.may_read(whole.content.mount()).await {
            return false;
        }
        let Ok(view) = self.view().await else {
            return false;
        };
        let with_owner = |key| Some((placement::owner(&view, &key)?, key));
        let blocks: Vec<_> = keys(file).filter_map(with_owner).collect();
        let counts = self.count_blocks(blocks.clone(), None).await;
        let cached = blocks
            .iter()
            .filter_map(|(node, key)| counts.on(node, *key));
        cached.fold(0, u64::saturating_add) == file.size
    }

    async fn count_batch(&self, files: &[FileStatus]) -> Vec<Option<u64>> {
        let unknown = || vec![None; files.len()];
        let extents: Vec<BlockExtent> = files.iter().filter_map(extent).collect();
        for extent in &extents {
            if !self.may_read(extent.content.mount()).await {
                return unknown();
            }
        }
        let Ok(view) = self.view().await else {
            return unknown();
        };
        let mut queries = Vec::new();
        let mut sources = Vec::new();
        for file in files {
            for key in keys(file) {
                let nodes = placement::sources(&view, &key, file.replica_count());
                queries.extend(nodes.iter().map(|node| (*node, key)));
                sources.push(nodes);
            }
        }
        let counts = self.count_blocks(queries, None).await;
        let mut sources = sources.into_iter();
        let total = |file: &FileStatus| {
            let mut total = extent(file).map(|_| 0);
            for (key, nodes) in keys(file).zip(&mut sources) {
                let largest = nodes
                    .into_iter()
                    .try_fold(0, |max, node| Some(counts.on(node, key)?.max(max)));
                total = total
                    .zip(largest)
                    .map(|(total, bytes)| total + bytes.min(key.len_in(file.size)));
            }
            total
        };
        files.iter().map(total).collect()
    }

    /// Returns the node that has the most of each block in `keys`, after a cache miss on its owner.
    /// The blocks belong to one file. The result is empty if this client does not use the cache.
    pub fn find_holders<'a>(
        &'a self,
        keys: &'a [BlockKey],
        replicas: usize,
    ) -> BoxFuture<'a, Vec<Option<NodeInfo>>> {
        Box::pin(async move {
            let Some(first) = keys.first().filter(|_| self.config.cache) else {
                return Vec::new();
            };
            if !self.may_read(first.content.mount()).await {
                return Vec::new();
            }
            let Ok(view) = self.view().await else {
                return Vec::new();
            };
            let mut queries = Vec::new();
            for key in keys {
                let mut nodes = placement::sources(&view, key, replicas);
                // With several replicas, the miss may have been on any of them.
                if replicas == 1
                    && let Some(owner) = nodes.iter().position(|node| !node.draining)
                {
                    nodes.remove(owner);
                }
                queries.extend(nodes.into_iter().map(|node| (node, *key)));
            }
            let counts = self.count_blocks(queries, None).await;
            let holder = |key: &BlockKey| {
                let holders = view
                    .nodes
                    .iter()
                    .filter(|node| counts.on(node, *key) > Some(0));
                holders.max_by_key(|node| counts.on(node, *key)).cloned()
            };
            keys.iter().map(holder).collect()
        })
    }
}

/// Returns the keys of the blocks of `file`, or none if it cannot be counted.
pub(super) fn keys(file: &FileStatus) -> impl Iterator<Item = BlockKey> {
    extent(file).into_iter().flat_map(|whole| {
        (0..whole.blocks).map(move |index| BlockKey {
            content: whole.content,
            size: whole.size,
            index,
        })
    })
}

/// Returns how many files from the start of `files` fit in one request to a block node. The result
/// is at least 1.
fn batch_len(files: &[FileStatus]) -> usize {
    let mut blocks = 0;
    let fits = |file: &&FileStatus| {
        blocks += extent(file).map_or(0, |extent| extent.blocks);
        blocks <= MAX_BLOCKS_PER_REQUEST
    };
    files.iter().take_while(fits).count().max(1)
}

pub(super) fn extent(file: &FileStatus) -> Option<BlockExtent> {
    let extent = BlockExtent::for_content(file.content_id()?, file.block_size, file.size);
    (extent.blocks <= MAX_BLOCKS_PER_REQUEST).then_some(extent)
}
