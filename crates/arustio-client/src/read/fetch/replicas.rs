//! Reads from the other replicas of a block after a cache miss on one of them.
//!
//! Data found there is copied to the owners, so reads gradually create missing replicas.

use arustio_block_client::cache::loaders::join_adjacent;
use arustio_block_client::{BlockPart, BlockRead};
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::placement;

use super::{BlockPiece, Fetcher};

impl Fetcher {
    /// Returns the parts of the first replica other than `missed` that has any, and copies them to
    /// the owners. Errors count as misses.
    pub(super) async fn read_other_replicas(
        &self,
        view: &ClusterView,
        missed: &NodeInfo,
        request: &BlockRead,
    ) -> Vec<BlockPart> {
        let cache = &self.read_path.cache;
        let replicas = self.content.replicas;
        if replicas == 1 {
            return Vec::new();
        }
        let ranked = placement::ranked(view, &request.key);
        for node in ranked.into_iter().take(replicas) {
            if node.id == missed.id || !cache.admit_request(node.id) {
                continue;
            }
            let result = cache.read(node, request.clone()).await;
            let parts = self.count_corruption(result).unwrap_or_default();
            if parts.is_empty() {
                continue;
            }
            self.record_cached_parts(&parts);
            if self.may_fill() {
                for (offset, pieces) in join_adjacent(parts.clone()) {
                    let offset = request.key.start() + offset;
                    self.try_fill(BlockPiece { offset, pieces });
                }
            } else {
                self.copy_through_loader(missed, node.id, request.key).await;
            }
            return parts;
        }
        Vec::new()
    }
}
