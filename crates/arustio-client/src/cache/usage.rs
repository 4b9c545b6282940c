//! Counts how many bytes of each file the block nodes have cached.

use std::collections::HashMap;

use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, placement};
use futures::future::join_all;

use super::BlockCache;
use crate::block::BlockExtent;

/// The maximum number of blocks that one request to a node covers.
const MAX_BLOCKS_PER_REQUEST: u64 = 100_000;

impl BlockCache {
    /// Returns the number of cached bytes of each file, capped at its size. An entry is `None` for
    /// a directory, for a file that is too large to count, or if any node does not respond.
    pub(crate) async fn cached_bytes(&self, files: &[FileStatus]) -> Vec<Option<u64>> {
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
    pub(crate) async fn is_fully_cached(&self, file: &FileStatus) -> bool {
        let Some(whole) = extent(file) else {
            return false;
        };
        if !self.config.cache || !self.may_read(whole.content.mount()).await {
            return false;
        }
        let Ok(view) = self.view().await else {
            return false;
        };
        let mut by_owner = HashMap::new();
        for index in 0..whole.blocks {
            let key = BlockKey {
                content: whole.content,
                size: whole.size,
                index,
            };
            let Some(owner) = placement::ranked(&view, &key).into_iter().next() else {
                return false;
            };
            let (_, blocks) = by_owner.entry(owner.id).or_insert((owner, Vec::new()));
            blocks.push(BlockExtent {
                first: index,
                blocks: 1,
                ..whole
            });
        }
        let counts = (by_owner.values()).map(|(owner, blocks)| self.count_on(owner, blocks, None));
        let counts = join_all(counts).await.into_iter().flatten();
        counts.fold(0, u64::saturating_add) == file.size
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
        let timeout = self.config.node_timeout;
        let requests = view
            .nodes
            .iter()
            .map(|node| self.nodes.cached_bytes(node, &extents, None, timeout));
        let mut totals = vec![0u64; extents.len()];
        for response in join_all(requests).await {
            let Ok(present) = response else {
                return unknown();
            };
            for (total, present) in totals.iter_mut().zip(present) {
                *total = total.saturating_add(present);
            }
        }
        let mut totals = totals.into_iter();
        files
            .iter()
            .map(|file| {
                extent(file)?;
                // Two nodes may hold the same block while a node joins, so cap the total.
                totals.next().map(|total| total.min(file.size))
            })
            .collect()
    }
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
