//! The placement of a file's blocks on block nodes, and how much of the file each node has cached.
//!
//! Block locations are not recorded anywhere. A block's owners are computed from its key and the
//! cluster view, and the cached amounts are queried from the nodes.

use std::ops::Range;
use std::sync::Arc;

use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, ContentId, NodeId, placement};

/// The placement of a file's blocks on the current set of block nodes, as returned by
/// `CacheControl::location`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FileLocation {
    /// The status of the file.
    pub status: FileStatus,
    /// Each live block node's share of the file, ordered by node ID.
    pub nodes: Vec<NodeShare>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) content: ContentId,
}

/// The part of a file that one block node owns and has cached.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeShare {
    /// The block node.
    pub node: NodeInfo,
    /// The number of the file's blocks that are assigned to this node.
    pub owned_blocks: u64,
    /// The number of the file's bytes that this node has cached. `None` if the node did not respond
    /// or the file has too many blocks to count.
    pub cached_bytes: Option<u64>,
}

impl FileLocation {
    /// Returns the number of blocks in the file.
    pub fn blocks(&self) -> u64 {
        self.status.size.div_ceil(self.status.block_size.bytes())
    }

    /// Returns the nodes that own block number `index` (counted from 0), in order of preference.
    /// There are at most as many as the path's `cache.replicas`.
    pub fn owners(&self, index: u64) -> Vec<&NodeInfo> {
        let key = BlockKey {
            content: self.content,
            size: self.status.block_size,
            index,
        };
        let mut owners = placement::ranked(&self.view, &key);
        owners.truncate(self.status.replica_count());
        owners
    }

    /// Fills in `owned_blocks` for each node.
    pub(crate) fn count_owned_blocks(&mut self) {
        for index in 0..self.blocks() {
            let owners: Vec<_> = self.owners(index).iter().map(|node| node.id).collect();
            for share in &mut self.nodes {
                share.owned_blocks += u64::from(owners.contains(&share.node.id));
            }
        }
    }
}

/// One or more consecutive blocks of a file that are cached on the same nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CachedRange {
    /// The byte offsets in the file.
    pub range: Range<u64>,
    /// How many bytes of the range a reader gets from the cache. A range that is only partly cached
    /// is a single block.
    pub cached_bytes: u64,
    /// The nodes from which a reader gets them, ordered by ID. A copy on a node that no longer owns
    /// the block is not listed, because readers do not find it.
    pub nodes: Vec<NodeId>,
}
