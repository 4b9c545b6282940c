//! Fills the cache by sending blocks to nodes in the background.
//!
//! The bytes in flight are bounded. A reader that holds a fill lease waits for buffer space, because
//! every dropped byte would be read from the store again (R13). The wait needs no timeout, because
//! each request in the buffer fails when it makes no progress.
//!
//! A fill without a lease is dropped and counted if it does not fit. So a writer's object reaches the
//! store regardless of what happens to its blocks.
//!
//! This module also sends eviction hints for blocks that will not be read again
//! ([`Filler::mark_obsolete`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_client_core::config::ReadConfig;
use arustio_client_core::error::FsError;
use arustio_client_core::runtime::budget::Budget;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::usage_counters::UsageCounters;
use arustio_meta_client::MetadataClient;
use arustio_types::access::Access;
use arustio_types::client_usage::FillDropReason;
use arustio_types::cluster::NodeInfo;
use arustio_types::{Checksum, EvictionHint, MountId, NodeId};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::fill_demand::FillDemand;
use super::selection::NodeSelector;
use crate::tokens::CacheAccess;
use crate::{
    BlockClient, BlockExtent, BlockLease, BlockSelector, BlockWriteResult, LeaseAction, NodeError,
    NodeWrite,
};

/// The maximum number of blocks in the queue of eviction hints. These hints tell nodes to evict the
/// blocks of deleted or replaced files first. A node rejects a request that covers more blocks than
/// this.
const MAX_PENDING_OBSOLETE_BLOCKS: u64 = 1_000_000;
/// How often a lease is renewed within its duration, so that a delayed renewal is still in time.
const RENEWALS_PER_TTL: u32 = 4;

/// A fill lease that this client holds at a block node: the right to fetch a missing range from the
/// store while other readers wait for it.
#[derive(Debug)]
pub struct Lease {
    filler: Filler,
    /// The node that has granted the lease.
    pub node: NodeInfo,
    pub(crate) id: u64,
    /// How long the lease stays valid without new data or a renewal.
    pub ttl: Duration,
    /// Whether the node has ended the lease, or this client has asked it to.
    ended: AtomicBool,
    renewed_at: Mutex<Instant>,
}

impl Lease {
    /// Sends fetched data to the node under this lease, in the background. If too many bytes are
    /// already in flight, first waits for buffer space. Records in `demand` whether other readers
    /// need the data.
    ///
    /// Returns `false` if the data was dropped. The lease has then ended, because its range can no
    /// longer be completed.
    pub async fn fill(self: &Arc<Self>, write: NodeWrite, demand: &Arc<FillDemand>) -> bool {
        if self.ended.load(Ordering::Relaxed) {
            self.filler
                .record_drop(write.mount, FillDropReason::LeaseLost);
            return false;
        }
        let buffer_budget = &self.filler.buffer_budget;
        let Some(permit) = buffer_budget.acquire(write.len()).await else {
            self.filler
                .record_drop(write.mount, FillDropReason::BufferFull);
            self.update(LeaseAction::Release);
            return false;
        };
        let lease = Arc::clone(self);
        let demand = Arc::clone(demand);
        self.filler.spawn_fill(write.mount, async move {
            lease.send_fill(write, &demand).await;
            drop(permit);
        });
        true
    }

    /// Sends fetched data to the node under this lease, and waits until the node has acknowledged
    /// it. The other replicas get it on a best-effort basis.
    pub async fn fill_acknowledged(&self, write: NodeWrite) -> Result<(), FsError> {
        let mount = write.mount;
        let filler = &self.filler;
        let node = &self.node;
        let filled = filler
            .blocks
            .fill(node, self.id, write.clone(), filler.timeout);
        let replicated =
            async { write.replicas > 1 && filler.write_to_owners(write, Some(node.id)).await };
        let (filled, _) = tokio::join!(filled, replicated);
        let result = filled.map(|filled| filled.write_result);
        filler.record_result(node, mount, result.clone());
        result.map_err(FsError::caused_by)?.require_stored(node)
    }

    /// Renews the lease in the background, unless it was granted or renewed recently.
    pub fn renew(self: &Arc<Self>) {
        let mut renewed_at = self.renewed_at.lock();
        if renewed_at.elapsed() >= self.ttl / RENEWALS_PER_TTL {
            *renewed_at = Instant::now();
            drop(renewed_at);
            self.update(LeaseAction::Renew);
        }
    }

    /// Sends a lease update to the node in the background. Does nothing if the lease has already
    /// ended.
    pub fn update(self: &Arc<Self>, action: LeaseAction) {
        let ended = if action == LeaseAction::Renew {
            self.ended.load(Ordering::Relaxed)
        } else {
            self.mark_ended()
        };
        if ended {
            return;
        }
        let lease = Arc::clone(self);
        self.filler.tasks.lingering(async move {
            let Filler {
                blocks, timeout, ..
            } = &lease.filler;
            match blocks
                .update_lease(&lease.node, lease.id, action, *timeout)
                .await
            {
                Ok(true) => {}
                Ok(false) => drop(lease.mark_ended()),
                Err(error) => {
                    tracing::debug!(%error, "failed to update a fill lease; it will expire")
                }
            }
        });
    }

    /// Marks the lease as ended. Returns `true` if it had already ended.
    fn mark_ended(&self) -> bool {
        self.ended.swap(true, Ordering::Relaxed)
    }

    async fn send_fill(self: &Arc<Self>, write: NodeWrite, demand: &FillDemand) {
        let filler = &self.filler;
        let node = &self.node;
        let mount = write.mount;
        let replica_write = (write.replicas > 1).then(|| write.clone());
        let filled = filler.blocks.fill(node, self.id, write, filler.timeout);
        let filled = renewing(std::slice::from_ref(self), filler.tasks.transfer(filled)).await;
        if let Ok(filled) = &filled {
            demand.record_response(filled.has_waiters);
        }
        match filler.record_result(node, mount, filled.map(|filled| filled.write_result)) {
            Some(BlockWriteResult::Stored | BlockWriteResult::AlreadyPresent) => {}
            // The node has ended the lease.
            Some(BlockWriteResult::Rejected(_) | BlockWriteResult::LeaseLost) => {
                self.mark_ended();
            }
            None => self.update(LeaseAction::Release),
        }
        if let Some(replica_write) = replica_write {
            filler.write_to_owners(replica_write, Some(node.id)).await;
        }
    }
}

/// Awaits `work` and renews `leases` until it completes. Use this for waits that are not caused by
/// the store, since another reader could not fetch the data any sooner.
pub async fn renewing<T>(leases: &[Arc<Lease>], work: impl Future<Output = T>) -> T {
    let ttl = leases.iter().map(|lease| lease.ttl).min();
    let interval = ttl.unwrap_or(Duration::MAX) / RENEWALS_PER_TTL;
    let mut work = std::pin::pin!(work);
    loop {
        leases.iter().for_each(Lease::renew);
        if let Ok(output) = tokio::time::timeout(interval, work.as_mut()).await {
            return output;
        }
    }
}

/// The blocks of removed or replaced files for which no eviction hint has been sent yet.
#[derive(Debug, Default)]
struct ObsoleteBlocks {
    pending: Vec<BlockExtent>,
    blocks: u64,
    /// Whether a background task is sending the hints.
    task_running: bool,
}

/// Sends blocks to nodes in the background, with at most `read.fill_buffer` bytes in flight.
#[derive(Debug, Clone)]
pub struct Filler {
    metadata: Arc<dyn MetadataClient>,
    blocks: Arc<dyn BlockClient>,
    access: CacheAccess,
    pub(super) selector: Arc<NodeSelector>,
    /// Limits the bytes in flight to nodes.
    buffer_budget: Budget,
    obsolete: Arc<Mutex<ObsoleteBlocks>>,
    tasks: ClientTasks,
    timeout: Duration,
    enabled: bool,
    usage: Arc<UsageCounters>,
}

impl Filler {
    pub(super) fn new(
        metadata: Arc<dyn MetadataClient>,
        blocks: Arc<dyn BlockClient>,
        access: CacheAccess,
        usage: Arc<UsageCounters>,
        tasks: ClientTasks,
        read: &ReadConfig,
        buffer_budget: Budget,
    ) -> Self {
        Self {
            metadata,
            blocks,
            access,
            selector: Arc::default(),
            buffer_budget,
            obsolete: Arc::default(),
            tasks,
            timeout: read.node_timeout,
            enabled: read.cache,
            usage,
        }
    }

    /// Sends `write` in the background to the nodes that are assigned to cache its block, without
    /// waiting for buffer space.
    ///
    /// Returns `None` if the write was dropped. Otherwise the receiver later reports whether any
    /// node accepted it.
    pub fn try_fill(&self, write: NodeWrite) -> Option<oneshot::Receiver<bool>> {
        if !self.enabled || write.is_empty() {
            return None;
        }
        let Some(permit) = self.buffer_budget.try_acquire(write.len()) else {
            self.record_drop(write.mount, FillDropReason::BufferFull);
            return None;
        };
        let (result_tx, result_rx) = oneshot::channel();
        let filler = self.clone();
        self.spawn_fill(write.mount, async move {
            let accepted = filler.write_to_owners(write, None).await;
            drop(permit);
            // The caller may have dropped the receiver.
            let _ = result_tx.send(accepted);
        });
        Some(result_rx)
    }

    /// Runs `fill` in the background, and counts it as dropped if closing the client cancels it.
    fn spawn_fill(&self, mount: MountId, fill: impl Future<Output = ()> + Send + 'static) {
        let usage = Arc::clone(&self.usage);
        self.tasks.lingering_or_else(fill, move || {
            usage
                .mount(mount)
                .record_dropped_fill(FillDropReason::Closed);
        });
    }

    /// Waits until every fill that is now waiting for buffer space has received it.
    pub(super) async fn wait_for_space(&self) {
        drop(self.buffer_budget.acquire(1).await);
    }

    /// Returns a handle for a fill lease (the right to fetch a missing range) that `node` has
    /// granted. The handle sends the fetched data, and renews or ends the lease.
    pub(crate) fn track_lease(&self, node: &NodeInfo, granted: &BlockLease) -> Arc<Lease> {
        Arc::new(Lease {
            filler: self.clone(),
            node: node.clone(),
            id: granted.id,
            ttl: granted.ttl,
            ended: AtomicBool::new(false),
            renewed_at: Mutex::new(Instant::now()),
        })
    }

    /// Removes the selected blocks from every node. Returns the number of nodes on which the
    /// request failed, or `None` if the blocks are pinned and this client may not remove them.
    pub(crate) async fn remove(&self, selector: BlockSelector, timeout: Duration) -> Option<u64> {
        let Ok(view) = self.metadata.cluster_view().await else {
            return Some(0);
        };
        let mount = match selector {
            BlockSelector::Block(key) => key.content.mount(),
            BlockSelector::Content(content) => content.mount(),
            BlockSelector::Mount(mount) => mount,
        };
        if !self.access.allows(mount, Access::Write).await {
            return Some(view.nodes.len() as u64);
        }
        let mut unreachable = 0;
        for node in &view.nodes {
            if let Err(error) = self.blocks.remove(node, selector, timeout).await {
                if matches!(error, NodeError::Pinned) {
                    return None;
                }
                tracing::debug!(%error, "failed to remove blocks from a node; they stay cached until evicted");
                unreachable += 1;
            }
        }
        Some(unreachable)
    }

    /// Removes the selected blocks from every node in the background, after `pending_writes` have
    /// completed.
    pub fn remove_in_background(
        &self,
        selector: BlockSelector,
        pending_writes: impl IntoIterator<Item = oneshot::Receiver<bool>>,
    ) {
        if !self.enabled {
            return;
        }
        let filler = self.clone();
        let pending_writes = join_all(pending_writes);
        self.tasks.lingering(async move {
            pending_writes.await;
            filler.remove(selector, filler.timeout).await;
        });
    }

    /// Hints to the nodes, in the background, that these blocks belong to removed or replaced files
    /// and should be evicted first.
    ///
    /// This is best effort. If the hint cannot be sent or the queue is full, the blocks are evicted
    /// in the normal order.
    pub(crate) fn mark_obsolete(&self, files: impl IntoIterator<Item = BlockExtent>) {
        if !self.enabled {
            return;
        }
        let mut obsolete = self.obsolete.lock();
        for file in files {
            if file.blocks > 0
                && obsolete.blocks.saturating_add(file.blocks) <= MAX_PENDING_OBSOLETE_BLOCKS
            {
                obsolete.blocks += file.blocks;
                obsolete.pending.push(file);
            }
        }
        if obsolete.pending.is_empty() || std::mem::replace(&mut obsolete.task_running, true) {
            return;
        }
        drop(obsolete);
        let filler = self.clone();
        self.tasks
            .lingering(async move { while filler.send_eviction_hints().await {} });
    }

    /// Sends all queued eviction hints as one batch. Returns `false` if the queue was empty.
    async fn send_eviction_hints(&self) -> bool {
        let files = {
            let mut obsolete = self.obsolete.lock();
            obsolete.blocks = 0;
            obsolete.task_running = !obsolete.pending.is_empty();
            std::mem::take(&mut obsolete.pending)
        };
        if files.is_empty() {
            return false;
        }
        let mut allowed = Vec::with_capacity(files.len());
        for file in files {
            if self
                .access
                .allows(file.content.mount(), Access::Write)
                .await
            {
                allowed.push(file);
            }
        }
        if !allowed.is_empty()
            && let Ok(view) = self.metadata.cluster_view().await
        {
            let unwanted = Some(EvictionHint::Unwanted);
            let requests = view.nodes.iter().map(|node| {
                self.blocks
                    .cached_bytes(node, &allowed, unwanted, self.timeout)
            });
            for error in join_all(requests).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "failed to send an eviction hint; the blocks will be \
                    evicted in the normal order");
            }
        }
        true
    }

    /// Sends `write` to all nodes that are assigned to cache its block, other than `except`.
    /// Returns `true` if any of them accepted it.
    async fn write_to_owners(&self, write: NodeWrite, except: Option<NodeId>) -> bool {
        if !self.access.allows(write.mount, Access::Write).await {
            return false;
        }
        let Ok(view) = self.metadata.cluster_view().await else {
            self.record_drop(write.mount, FillDropReason::NodeFailed);
            return false;
        };
        let owners = self
            .selector
            .write_targets(&view, &write.key, write.replicas);
        if owners.is_empty() {
            self.record_drop(write.mount, FillDropReason::NodeFailed);
        }
        let others = owners.into_iter().filter(|node| Some(node.id) != except);
        let sent = others.map(|node| self.write_to_node(node, write.clone()));
        join_all(sent).await.contains(&true)
    }

    async fn write_to_node(&self, node: &NodeInfo, write: NodeWrite) -> bool {
        let mount = write.mount;
        let stored = self.blocks.write(node, write, self.timeout).await;
        let stored = self.record_result(node, mount, stored);
        stored.is_some_and(|stored| !matches!(stored, BlockWriteResult::Rejected(_)))
    }

    /// Counts a write to the cache that was dropped.
    pub(crate) fn record_drop(&self, mount: MountId, reason: FillDropReason) {
        self.usage.mount(mount).record_dropped_fill(reason);
    }

    /// Updates the node's health and the counters of `mount` from the result of a write. Returns the
    /// node's response, or `None` if the request failed.
    fn record_result(
        &self,
        node: &NodeInfo,
        mount: MountId,
        stored: Result<BlockWriteResult, NodeError>,
    ) -> Option<BlockWriteResult> {
        match &stored {
            Ok(BlockWriteResult::Stored | BlockWriteResult::AlreadyPresent) => {}
            Ok(BlockWriteResult::Rejected(_)) => self.record_drop(mount, FillDropReason::Rejected),
            Ok(BlockWriteResult::LeaseLost) => self.record_drop(mount, FillDropReason::LeaseLost),
            Err(_) => self.record_drop(mount, FillDropReason::NodeFailed),
        }
        match stored {
            Ok(stored) => {
                self.selector.record_success(node.id);
                Some(stored)
            }
            Err(error) => {
                tracing::debug!(%error, "failed to cache a block");
                self.selector.record_error(node.id, &error);
                None
            }
        }
    }
}

/// Returns the CRC32C of the concatenation of `pieces`.
pub fn checksum(pieces: &[Bytes]) -> Checksum {
    let crc = pieces
        .iter()
        .fold(0, |crc, piece| crc32c::crc32c_append(crc, piece));
    Checksum(crc)
}
