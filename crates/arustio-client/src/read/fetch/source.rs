//! Fetches a range that its owners do not have: from the nodes that owned its blocks before a
//! membership change, and otherwise from the store.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use arustio_block_client::BlockRead;
use arustio_block_client::cache::fill::{Lease, renewing};
use arustio_client_core::error::Result;
use arustio_types::block::{BlockSlice, slices};
use arustio_types::cluster::NodeInfo;

use super::{Fetcher, Piece, StoreRangeReader};

/// Returns the bytes of one range in order. Each contiguous part that no node has takes one store
/// request.
pub(crate) struct RangeSource {
    /// Whether the data may be cached. It can turn `false` with any piece.
    pub(crate) cacheable: bool,
    /// Whether the data is for a load, which does not count toward the hit ratio.
    pub(crate) is_load: bool,
    rest: Range<u64>,
    /// The remaining blocks of which a node has some data, in order.
    holders: VecDeque<(BlockSlice, NodeInfo)>,
    /// The data of the current block that has been read from such a node, in order.
    cached: VecDeque<Piece>,
    store: Option<StoreRangeReader>,
    leases: Vec<Arc<Lease>>,
}

impl RangeSource {
    /// Finds the nodes that have blocks of `range`. The source renews `leases` whenever it waits
    /// for a node.
    pub(crate) async fn open(
        fetcher: &Fetcher,
        range: Range<u64>,
        leases: Vec<Arc<Lease>>,
    ) -> Self {
        let content = &fetcher.content;
        let blocks: Vec<_> = slices(content.block_size, range.clone(), content.length()).collect();
        let keys: Vec<_> = blocks.iter().map(|it| fetcher.key(it.index)).collect();
        let search = fetcher
            .read_path
            .cache
            .find_holders(&keys, content.replicas);
        let holders = blocks.into_iter().zip(renewing(&leases, search).await);
        Self {
            cacheable: fetcher.read_path.config.cache,
            is_load: false,
            rest: range,
            holders: holders
                .filter_map(|(block, node)| Some((block, node?)))
                .collect(),
            cached: VecDeque::new(),
            store: None,
            leases,
        }
    }

    /// Returns whether the whole range has been returned.
    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the next piece, or `None` at the end of the range. Only the store can cause an error.
    pub(crate) async fn next(&mut self, fetcher: &Fetcher) -> Result<Option<Piece>> {
        loop {
            let piece = if let Some(store) = &mut self.store {
                let piece = store.next(fetcher).await?;
                self.cacheable &= store.cacheable;
                piece
            } else if self.is_done() {
                return Ok(None);
            } else if self.next_cached_offset(fetcher) > self.rest.start {
                let gap = self.rest.start..self.next_cached_offset(fetcher);
                let mut store = fetcher.open_store_range(gap).await?;
                store.is_load |= self.is_load;
                self.store = Some(store);
                continue;
            } else if let Some(piece) = self.cached.pop_front() {
                piece.within(&self.rest)
            } else {
                Box::pin(self.read_next_block(fetcher)).await;
                continue;
            };
            if let Some(piece) = piece {
                self.rest.start = piece.range().end;
                return Ok(Some(piece));
            }
            self.store = None;
        }
    }

    /// Returns the offset of the next byte that a node may have, or the end of the range.
    fn next_cached_offset(&self, fetcher: &Fetcher) -> u64 {
        match (self.cached.front(), self.holders.front()) {
            (Some(piece), _) => piece.offset.min(self.rest.end),
            (None, Some((block, _))) => fetcher.key(block.index).start() + block.range.start,
            (None, None) => self.rest.end,
        }
    }

    /// Reads the first block of `holders` into `cached`. An error counts as a cache miss.
    async fn read_next_block(&mut self, fetcher: &Fetcher) {
        let Some((block, node)) = self.holders.pop_front() else {
            return;
        };
        let key = fetcher.key(block.index);
        let request = BlockRead {
            key,
            range: block.range,
            epoch: 0,
            lane: None,
        };
        let read = fetcher.read_path.cache.read(&node, request);
        let result = renewing(&self.leases, read).await;
        let mut parts = fetcher.count_corruption(result).unwrap_or_default();
        fetcher.record_cached_parts(&parts);
        parts.sort_by_key(|part| part.offset);
        self.cached
            .extend(parts.into_iter().map(|part| Piece::from_part(key, part)));
    }
}
