//! The client's interface to the shared block cache: which node serves a block, and how blocks get
//! there.
//!
//! [`BlockCache`] holds no data itself. It selects a node for each block ([`selection`]), sends it
//! requests and tracks its health ([`requests`]), and fills the cache in the background for other
//! readers ([`fill`]). A failure here costs time but never data, because reads can always fall back
//! to the store (R4).

pub mod fill;
pub mod fill_demand;
pub mod loaders;
mod locality;
mod location;
mod ranges;
mod requests;
mod selection;
mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use arustio_client_core::config::ReadConfig;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::circuit_breaker::CircuitBreaker;
use arustio_client_core::runtime::read_memory::ReadMemory;
use arustio_client_core::runtime::shared_buffers::SharedBuffers;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::usage_counters::{MountCounters, UsageCounters};
use arustio_meta_client::MetadataClient;
use arustio_types::access::Access;
use arustio_types::client_usage::BypassReason;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, ErrorKind, MountId, NodeId};

use crate::tokens::CacheAccess;
use crate::{BlockClient, BlockExtent, BlockLease, BlockSelector, NodeWrite};
use fill::{Filler, Lease};
use locality::Locality;
use selection::NodeSelector;

/// The timeout for removing all cached blocks of a mount, as a multiple of the `read.node_timeout`
/// setting. It is longer because a node may have to delete thousands of files.
const MOUNT_REMOVAL_TIMEOUT_FACTOR: u32 = 10;

/// The cache formed by all block nodes of a cluster.
#[derive(Debug)]
pub struct BlockCache {
    nodes: Arc<dyn BlockClient>,
    access: CacheAccess,
    selection: Arc<NodeSelector>,
    locality: Locality,
    /// The loaders that have failed to fill the cache misses of a mount.
    loader_breaker: CircuitBreaker<(NodeId, MountId), BypassReason>,
    filler: Filler,
    read_memory: Arc<ReadMemory>,
    metadata: Arc<dyn MetadataClient>,
    usage: Arc<UsageCounters>,
    config: ReadConfig,
    next_lane: AtomicU32,
}

impl BlockCache {
    /// Creates a cache that sends its requests through `nodes`, to the nodes that `metadata` lists.
    pub fn new(
        nodes: Arc<dyn BlockClient>,
        access: CacheAccess,
        metadata: Arc<dyn MetadataClient>,
        usage: Arc<UsageCounters>,
        tasks: ClientTasks,
        config: &ReadConfig,
        buffers: &SharedBuffers,
    ) -> Self {
        let filler = Filler::new(
            Arc::clone(&metadata),
            Arc::clone(&nodes),
            access.clone(),
            Arc::clone(&usage),
            tasks,
            config,
            buffers.fill.clone(),
        );
        Self {
            nodes,
            access,
            selection: Arc::clone(&filler.selector),
            locality: Locality::default(),
            loader_breaker: CircuitBreaker::default(),
            filler,
            read_memory: Arc::clone(&buffers.read_ahead),
            metadata,
            usage,
            config: config.clone(),
            next_lane: AtomicU32::new(0),
        }
    }

    /// Returns the cluster view, which lists the block nodes. It may be a few seconds old;
    /// correctness never depends on it.
    pub async fn view(&self) -> Result<Arc<ClusterView>> {
        self.metadata.cluster_view().await
    }

    /// Returns whether this client may read the cached blocks of `mount`. If not, it reads the store.
    pub async fn may_read(&self, mount: MountId) -> bool {
        self.access.allows(mount, Access::Read).await
    }

    /// Returns whether this client may take fill leases and cache blocks of `mount`, according to the
    /// token that [`may_read`](Self::may_read) has obtained.
    pub fn may_fill(&self, mount: MountId) -> bool {
        self.access.may_fill(mount)
    }

    /// Fails with `PermissionDenied` unless this client may change the cached blocks of `file`.
    pub async fn require_fill(&self, file: &FileStatus) -> Result<()> {
        let Some(mount) = file.mount else {
            return Ok(());
        };
        if self.access.check(mount, Access::Write).await? {
            return Ok(());
        }
        let message = "evicting cached data needs a write grant, or an administrator if the mount \
                       is read-only";
        Err(FsError::on(
            ErrorKind::PermissionDenied,
            &file.path,
            message,
        ))
    }

    /// Returns a lane number (stream ID) for a new sequential read. Nodes use it to distinguish the
    /// streams that share a connection and to serve them in rotation.
    pub fn next_lane(&self) -> u32 {
        self.next_lane.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the highest-ranked usable node for the block `key`, or `None` if there is none. The
    /// caller must send it a request, which may be the probe of a node that failed earlier.
    pub fn choose_node<'a>(&self, view: &'a ClusterView, key: &BlockKey) -> Option<&'a NodeInfo> {
        self.selection.choose(view, key)
    }

    /// Returns the `replicas` highest-ranked usable nodes for the block `key`. The caller must send
    /// each a request, which may be the probe of a node that failed earlier.
    pub fn write_targets<'a>(
        &self,
        view: &'a ClusterView,
        key: &BlockKey,
        replicas: usize,
    ) -> Vec<&'a NodeInfo> {
        self.selection.write_targets(view, key, replicas)
    }

    /// Returns whether a request may be sent to `node`, which is not the case for some time after
    /// it has failed.
    pub fn admit_request(&self, node: NodeId) -> bool {
        self.selection.admit_request(node)
    }

    /// Returns the memory budget for read-ahead.
    pub fn read_memory(&self) -> &Arc<ReadMemory> {
        &self.read_memory
    }

    /// Waits until the data that was fetched earlier has entered the fill buffer.
    /// Readers call this before they fetch more, which bounds the data that waits for the buffer.
    pub async fn wait_for_fills(&self) {
        self.filler.wait_for_space().await;
    }

    /// Returns the counters of `mount` for this client's usage reports.
    pub fn usage_of(&self, mount: MountId) -> Arc<MountCounters> {
        self.usage.mount(mount)
    }

    /// Returns the nodes that this client has recently failed to reach, ordered by ID.
    pub fn unreachable_nodes(&self) -> Vec<NodeId> {
        self.selection.unreachable_nodes()
    }

    /// Sends `write` to its block's owners in the background. Returns `false` if it was dropped.
    pub fn try_fill(&self, write: NodeWrite) -> bool {
        self.filler.try_fill(write).is_some()
    }

    /// Returns the handle with which to fill, renew or end a fill lease that `node` has granted.
    pub fn track_lease(&self, node: &NodeInfo, granted: &BlockLease) -> Arc<Lease> {
        self.filler.track_lease(node, granted)
    }

    /// Returns a handle with which a writer caches the blocks that it writes, or `None` if this
    /// client does not use the cache.
    pub fn write_through(&self) -> Option<Filler> {
        self.config.cache.then(|| self.filler.clone())
    }

    /// Hints to the nodes that these blocks belong to removed files and should be evicted first.
    pub fn mark_blocks_obsolete(&self, blocks: impl IntoIterator<Item = BlockExtent>) {
        self.filler.mark_obsolete(blocks);
    }

    /// Hints to the nodes that `file` was removed or replaced, so that they evict its blocks first.
    pub fn mark_obsolete(&self, file: &FileStatus) {
        let content = file.content_id();
        self.filler.mark_obsolete(
            content.map(|content| BlockExtent::for_content(content, file.block_size, file.size)),
        );
    }

    /// Removes the selected blocks from every node. Returns the number of nodes on which the
    /// request failed, or `None` if the blocks are pinned and this client may not remove them.
    pub async fn remove(&self, selector: BlockSelector) -> Option<u64> {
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
