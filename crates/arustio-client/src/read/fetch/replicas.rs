//! Reads from the other replicas of a block after a cache miss on one of them.
//!
//! Data found there is copied to the owners, so reads gradually create missing replicas.

use arustio_block_client::cache::fill::checksum;
use arustio_block_client::{BlockPart, BlockRead, NodeWrite};
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::placement;

use super::Fetcher;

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
                self.copy_to_owners(request, &parts);
            } else {
                self.copy_through_loader(missed, node.id, request.key).await;
            }
            return parts;
        }
        Vec::new()
    }

    /// Sends data read from another replica to the block's owners in the background. The data was
    /// verified on receipt, but the checksum is recomputed because the ranges sent may differ from
    /// those received.
    fn copy_to_owners(&self, request: &BlockRead, parts: &[BlockPart]) {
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
                    copy: false,
                    for_reader: false,
                    replicas: self.content.replicas,
                }),
            }
        }
        for mut run in runs {
            run.checksum = checksum(&run.pieces);
            self.record_fill(self.read_path.cache.try_fill(run));
        }
    }
}
