//! The sources that reads fall back to when a block's owner is slow or reports a cache miss.
//!
//! If the owner is slow, a hedged read goes to the next replica or to the store ([`Hedges`]). On a
//! cache miss, the other replicas and then any draining former owners are tried in order. Data
//! found there is copied to the current owners, so reads gradually move blocks off a draining node.
//!
//! [`Hedges`]: crate::cache::hedge::Hedges

use std::ops::Range;
use std::time::Duration;

use arustio_types::NodeId;
use arustio_types::cluster::ClusterView;
use futures::TryStreamExt as _;

use super::fetch::Fetcher;
use super::open_content::Counters;
use crate::block::{BlockPart, BlockRead, NodeWrite};
use crate::cache::fill::checksum;

/// The minimum delay before a read is hedged to the store. A store request is rarely faster than
/// this, and costs money.
pub(super) const MIN_STORE_HEDGE_DELAY: Duration = Duration::from_millis(100);

/// How long a stream must receive nothing before a read is hedged to the store. Prefetched blocks
/// hide shorter stalls, and fetching a whole block twice is expensive (see R5 in
/// `docs/semantics.md`).
const STREAM_IDLE_BEFORE_HEDGE: Duration = Duration::from_millis(500);

impl Fetcher {
    /// Returns the minimum delay before a hedged read, which is zero if another replica can serve
    /// it.
    pub(super) fn min_hedge_delay(&self) -> Duration {
        match self.read_path.config.replicas {
            0 | 1 => MIN_STORE_HEDGE_DELAY,
            _ => Duration::ZERO,
        }
    }

    /// Runs the backup request of a hedged read: tries the nodes other than `slow_node`, and then
    /// falls back to the store. Returns `None` if that fails too.
    pub(super) async fn read_backup(
        &self,
        view: &ClusterView,
        slow_node: NodeId,
        request: &BlockRead,
    ) -> Option<Vec<BlockPart>> {
        let single_replica = self.read_path.config.replicas <= 1;
        if let Some(stream) = self.stream.as_ref().filter(|_| single_replica) {
            // A stream's blocks arrive in order, so a block that is queued behind others is not
            // late. Hedging it would waste a store request.
            stream.wait_until_idle(STREAM_IDLE_BEFORE_HEDGE).await;
        }
        Counters::add(&self.counters.hedges, 1);
        let parts = if single_replica {
            Vec::new()
        } else {
            self.read_from_fallback_nodes(view, Some(slow_node), request)
                .await
        };
        if parts.is_empty() {
            self.read_block_from_store(request).await
        } else {
            Some(parts)
        }
    }

    /// Tries the other replicas and draining nodes after a cache miss on `owner`. Returns the parts
    /// from the first node that has any. Errors are treated as misses.
    pub(super) async fn read_from_fallback_nodes(
        &self,
        view: &ClusterView,
        owner: Option<NodeId>,
        request: &BlockRead,
    ) -> Vec<BlockPart> {
        let cache = &self.read_path.cache;
        for node in cache.fallback_nodes(view, &request.key, owner) {
            if !cache.admit_request(node.id) {
                continue;
            }
            let result = cache.read(node, request.clone()).await;
            let parts = self.count_corruption(result).unwrap_or_default();
            if !parts.is_empty() {
                self.record_cached_parts(&parts);
                self.copy_to_owners(request, &parts);
                return parts;
            }
        }
        Vec::new()
    }

    async fn read_block_from_store(&self, request: &BlockRead) -> Option<Vec<BlockPart>> {
        let start = request.key.start();
        let range: Range<u64> = start + request.range.start..start + request.range.end;
        let pieces = self.read_from_store(range).await.ok()?;
        let part = |piece: super::fetch::Piece| BlockPart {
            offset: piece.offset - start,
            bytes: piece.bytes,
        };
        pieces.map_ok(part).try_collect().await.ok()
    }

    /// Sends data read from a fallback node to the block's owners in the background. The data was
    /// verified on receipt, but the checksum is recomputed because the ranges sent may differ from
    /// those received.
    fn copy_to_owners(&self, request: &BlockRead, parts: &[BlockPart]) {
        if !self.may_fill() {
            return;
        }
        let mut runs: Vec<NodeWrite> = Vec::new();
        for part in parts {
            match runs.last_mut() {
                Some(run) if run.offset + run.len() == part.offset => {
                    run.pieces.push(part.bytes.clone());
                }
                _ => runs.push(NodeWrite {
                    key: request.key,
                    mount: self.content.mounted.id(),
                    block_length: request.key.len_in(self.content.length()),
                    offset: part.offset,
                    checksum: checksum(&[]),
                    pieces: vec![part.bytes.clone()],
                    wanted: false,
                }),
            }
        }
        for mut run in runs {
            run.checksum = checksum(&run.pieces);
            self.record_fill(self.read_path.cache.try_fill(run));
        }
    }
}
