//! The client's interface to the shared block cache: which node serves a block, and how blocks get
//! there.
//!
//! [`BlockCache`] holds no data itself. It selects a node for each block ([`selection`]), sends a
//! hedged read if that node is slow ([`hedge`]), and fills the cache in the background for other
//! readers ([`fill`]). A failure here costs time but never data, because reads can always fall back
//! to the store (R4).

pub(crate) mod fill;
pub(crate) mod fill_demand;
pub(crate) mod hedge;
mod location;
pub(crate) mod selection;
mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use arustio_types::cluster::ClusterView;
use arustio_types::meta::FileStatus;

use crate::block::{BlockClient, BlockExtent, BlockSelector};
use crate::budget::Budget;
use crate::config::ReadConfig;
use crate::error::Result;
use crate::metadata::MetadataClient;
use crate::tasks::ClientTasks;
use fill::Filler;
use hedge::Hedges;
use selection::NodeSelector;

/// The timeout for removing all cached blocks of a mount, as a multiple of the `read.node_timeout`
/// setting. It is longer because a node may have to delete thousands of files.
const MOUNT_REMOVAL_TIMEOUT_FACTOR: u32 = 10;

/// The cache formed by all block nodes of a cluster.
#[derive(Debug)]
pub(crate) struct BlockCache {
    pub(crate) nodes: Arc<dyn BlockClient>,
    pub(crate) selection: Arc<NodeSelector>,
    pub(crate) hedges: Hedges,
    pub(crate) filler: Filler,
    /// Limits the bytes that all readers of this client may prefetch (read-ahead).
    ///
    /// Readers never wait for this budget. When it is exhausted, prefetching stops, and only the
    /// range that a reader needs next is fetched over the limit. Readers that depend on each other
    /// therefore cannot deadlock.
    pub(crate) prefetch_budget: Budget,
    metadata: Arc<dyn MetadataClient>,
    config: ReadConfig,
    next_lane: AtomicU32,
}

impl BlockCache {
    pub(crate) fn new(
        nodes: Arc<dyn BlockClient>,
        metadata: Arc<dyn MetadataClient>,
        tasks: ClientTasks,
        config: &ReadConfig,
    ) -> Self {
        let selection = Arc::new(NodeSelector::default());
        let filler = Filler::new(
            Arc::clone(&metadata),
            Arc::clone(&nodes),
            Arc::clone(&selection),
            tasks,
            config,
        );
        Self {
            nodes,
            selection,
            hedges: Hedges::new(config.hedge),
            filler,
            prefetch_budget: Budget::new(config.buffer.get()),
            metadata,
            config: config.clone(),
            next_lane: AtomicU32::new(0),
        }
    }

    /// Returns the cluster view, which lists the block nodes. It may be a few seconds old;
    /// correctness never depends on it.
    pub(crate) async fn view(&self) -> Result<Arc<ClusterView>> {
        self.metadata.cluster_view().await
    }

    /// Returns a lane number (stream ID) for a new sequential read. Nodes use it to distinguish the
    /// streams that share a connection and to serve them in rotation.
    pub(crate) fn next_lane(&self) -> u32 {
        self.next_lane.fetch_add(1, Ordering::Relaxed)
    }

    /// Hints to the nodes that `file` was removed or replaced, so that they evict its blocks first.
    pub(crate) fn mark_obsolete(&self, file: &FileStatus) {
        let content = file.content_id();
        self.filler.mark_obsolete(
            content.map(|content| BlockExtent::for_content(content, file.block_size, file.size)),
        );
    }

    /// Removes the selected blocks from every node. Returns the number of nodes on which the
    /// request failed.
    pub(crate) async fn remove(&self, selector: BlockSelector) -> u64 {
        let timeout = match selector {
            BlockSelector::Mount(_) => self
                .config
                .node_timeout
                .saturating_mul(MOUNT_REMOVAL_TIMEOUT_FACTOR),
            _ => self.config.node_timeout,
        };
        self.filler.remove(selector, timeout).await
    }
}
