//! Queries the block nodes for which blocks of a file each one has cached.

use std::collections::HashMap;

use arustio_client_core::error::Result;
use arustio_types::cluster::NodeInfo;
use arustio_types::meta::FileStatus;
use arustio_types::{NodeId, placement};
use futures::StreamExt as _;

use super::{BlockCache, usage};
use crate::BlockExtent;
use crate::location::{CachedRange, NodeShare};

/// The maximum number of nodes that are queried concurrently. Each request can take megabytes.
const MAX_CONCURRENT_QUERIES: usize = 16;

impl BlockCache {
    /// Returns each node's share of `file`, and consecutive ranges that cover the file. The ranges
    /// are `None` if the file has too many blocks to count. The query does not count as a use of the
    /// blocks.
    pub async fn cached_ranges(
        &self,
        file: &FileStatus,
    ) -> Result<(Vec<NodeShare>, Option<Vec<CachedRange>>)> {
        let Some(whole) = usage::extent(file) else {
            return Ok((Vec::new(), None));
        };
        let view = self.view().await?;
        let may_read = self.may_read(whole.content.mount()).await;
        let block = |first| BlockExtent {
            first,
            blocks: 1,
            ..whole
        };
        let blocks: Vec<_> = (0..whole.blocks).map(block).collect();
        let query = |node: NodeInfo| {
            let blocks = &blocks;
            let timeout = self.config.node_timeout;
            async move {
                if !may_read {
                    return (node, None);
                }
                let counts = self.nodes.cached_bytes(&node, blocks, None, timeout).await;
                (node, counts.ok())
            }
        };
        let queries = futures::stream::iter(view.nodes.clone()).map(query);
        let mut responses = queries.buffered(MAX_CONCURRENT_QUERIES);
        let mut shares = Vec::new();
        let mut cached = HashMap::new();
        while let Some((node, counts)) = responses.next().await {
            let present = (0u64..).zip(counts.iter().flatten());
            let present = present.filter(|(_, bytes)| **bytes > 0);
            cached.extend(present.map(|(index, bytes)| ((node.id, index), *bytes)));
            let total = counts.map(|counts| counts.into_iter().fold(0, u64::saturating_add));
            shares.push(NodeShare {
                node,
                owned_blocks: 0,
                cached_bytes: total,
            });
        }
        let mut ranges = Vec::new();
        let mut owned = HashMap::<NodeId, u64>::new();
        for key in usage::keys(file) {
            let replicas = file.replica_count();
            let sources = placement::sources(&view, &key, replicas);
            for owner in sources.iter().filter(|node| !node.draining).take(replicas) {
                *owned.entry(owner.id).or_default() += 1;
            }
            let count = |node: &&NodeInfo| Some((node.id, *cached.get(&(node.id, key.index))?));
            let mut copies: Vec<(NodeId, u64)> = sources.iter().filter_map(count).collect();
            copies.sort_unstable();
            let length = key.len_in(file.size);
            let largest = copies.iter().map(|(_, bytes)| *bytes).max();
            let block = CachedRange {
                range: key.start()..key.start() + length,
                cached_bytes: largest.unwrap_or(0).min(length),
                nodes: copies.iter().map(|(node, _)| *node).collect(),
            };
            append(&mut ranges, block);
        }
        for share in &mut shares {
            share.owned_blocks = owned.get(&share.node.id).copied().unwrap_or(0);
        }
        Ok((shares, Some(ranges)))
    }
}

/// Appends `block`, or extends the last range if the same nodes have both in full, or no node has
/// either.
fn append(ranges: &mut Vec<CachedRange>, block: CachedRange) {
    let is_uniform =
        |it: &CachedRange| it.nodes.is_empty() || it.cached_bytes == it.range.end - it.range.start;
    match ranges.last_mut() {
        Some(last) if last.nodes == block.nodes && is_uniform(last) && is_uniform(&block) => {
            last.range.end = block.range.end;
            last.cached_bytes += block.cached_bytes;
        }
        _ => ranges.push(block),
    }
}
