//! The client's interface to the shared block cache: which node serves a block, and how blocks get
//! there.
//!
//! [`BlockCache`] holds no data itself. It selects a node for each block (`selection`), sends it
//! requests and tracks its health (`requests`), and fills the cache in the background for other
//! readers ([`fill`]). A failure here costs time but never data, because reads can always fall back
//! to the store.

pub mod fill;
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
use arustio_client_core::runtime::budget::Budget;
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
use parking_lot::Mutex;

use crate::BlockClient;
use crate::tokens::CacheAccess;
use fill::ObsoleteBlocks;
use locality::Locality;
use selection::NodeSelector;

/// The cache formed by all block nodes of a cluster.
#[derive(Debug)]
pub struct BlockCache {
    nodes: Arc<dyn BlockClient>,
    access: CacheAccess,
    selection: NodeSelector,
    locality: Locality,
    /// The loaders that have failed to fill the cache misses of a mount.
    loader_breaker: CircuitBreaker<(NodeId, MountId), BypassReason>,
    /// Limits the bytes in flight to nodes.
    fill_budget: Budget,
    obsolete: Mutex<ObsoleteBlocks>,
    tasks: ClientTasks,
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
        Self {
            nodes,
            access,
            selection: NodeSelector::default(),
            locality: Locality::default(),
            loader_breaker: CircuitBreaker::default(),
            fill_budget: buffers.fill.clone(),
            obsolete: Mutex::default(),
            tasks,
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

    /// Returns the counters of `mount` for this client's usage reports.
    pub fn usage_of(&self, mount: MountId) -> Arc<MountCounters> {
        self.usage.mount(mount)
    }

    /// Returns the nodes that this client has recently failed to reach, ordered by ID.
    pub fn unreachable_nodes(&self) -> Vec<NodeId> {
        self.selection.unreachable_nodes()
    }

    /// Returns whether this client uses the cache.
    pub fn is_enabled(&self) -> bool {
        self.config.cache
    }
}
