//! The shared cache, as readers and writers use it: which node is asked, and what it is sent.
//!
//! [`BlockCache`] holds no bytes. It picks a node for each block ([`selection`]), asks a second one
//! where the first is late ([`hedge`]), and sends in the background what others will want
//! ([`fill`]). Whatever fails here costs time and never a byte: the object store has them all (R4).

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

/// How many times as long as for a read a node is waited for that removes thousands of files.
const WHOLE_MOUNT: u32 = 10;

/// The block nodes of a cluster together.
#[derive(Debug)]
pub(crate) struct BlockCache {
    pub(crate) nodes: Arc<dyn BlockClient>,
    pub(crate) selection: Arc<NodeSelector>,
    pub(crate) hedges: Hedges,
    pub(crate) filler: Filler,
    /// For everything that the readers of a client read ahead. What is used up is not waited for:
    /// reading ahead stops, and only the range that a reader needs next is fetched beyond it, so
    /// that readers that wait for each other never wait for ever.
    pub(crate) budget: Budget,
    metadata: Arc<dyn MetadataClient>,
    config: ReadConfig,
    lanes: AtomicU32,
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
            budget: Budget::new(config.buffer.get()),
            metadata,
            config: config.clone(),
            lanes: AtomicU32::new(0),
        }
    }

    /// The block nodes, possibly a few seconds old: correctness never depends on it.
    pub(crate) async fn view(&self) -> Result<Arc<ClusterView>> {
        self.metadata.cluster_view().await
    }

    /// The number by which nodes tell the streams of one connection apart: streams take turns.
    pub(crate) fn next_lane(&self) -> u32 {
        self.lanes.fetch_add(1, Ordering::Relaxed)
    }

    /// A file was removed or replaced, so its cached blocks are in the way.
    pub(crate) fn retire(&self, file: &FileStatus) {
        let content = file.content_id();
        self.filler.retire(
            content.map(|content| BlockExtent::for_content(content, file.block_size, file.size)),
        );
    }

    /// Makes every node forget; the number of nodes that could not be asked.
    pub(crate) async fn remove(&self, selector: BlockSelector) -> u64 {
        let deadline = match selector {
            BlockSelector::Mount(_) => self.config.node_timeout.saturating_mul(WHOLE_MOUNT),
            _ => self.config.node_timeout,
        };
        self.filler.remove(selector, deadline).await
    }
}
