//! Fills the cache by sending blocks to nodes in the background.
//!
//! The bytes in flight are bounded. A reader that holds a fill lease waits for buffer space,
//! because every dropped byte would be read from the store again. The wait needs no timeout,
//! because each request in the buffer fails when it makes no progress.
//!
//! A fill without a lease is dropped and counted if it does not fit. So a writer's object reaches the
//! store regardless of what happens to its blocks.
//!
//! This module also sends eviction hints for blocks that will not be read again
//! ([`BlockCache::mark_obsolete`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_client_core::error::FsError;
use arustio_types::access::Access;
use arustio_types::client_usage::FillDropReason;
use arustio_types::cluster::NodeInfo;
use arustio_types::meta::FileStatus;
use arustio_types::{EvictionHint, MountId, NodeId};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::BlockCache;
use crate::{
    BlockExtent, BlockLease, BlockSelector, BlockWriteResult, LeaseAction, NodeError, NodeWrite,
};

/// The maximum number of blocks in the queue of eviction hints. These hints tell nodes to evict the
/// blocks of deleted or replaced files first. A node rejects a request that covers more blocks than
/// this.
const MAX_PENDING_OBSOLETE_BLOCKS: u64 = 1_000_000;
/// How often a lease is renewed within its duration, so that a delayed renewal is still in time.
const RENEWALS_PER_TTL: u32 = 4;
/// The timeout for removing all cached blocks of a mount, as a multiple of the `read.node_timeout`
/// setting. It is longer because a node may have to delete thousands of files.
const MOUNT_REMOVAL_TIMEOUT_FACTOR: u32 = 10;

/// A fill lease that this client holds at a block node: the right to fetch a missing range from the
/// store while other readers wait for it.
#[derive(Debug)]
pub struct Lease {
    cache: Arc<BlockCache>,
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
    /// already in flight, first waits for buffer space.
    ///
    /// Returns `false` if the data was dropped. The lease has then ended, because its range can no
    /// longer be completed.
    pub async fn fill(self: &Arc<Self>, write: NodeWrite) -> bool {
        if self.ended.load(Ordering::Relaxed) {
            self.cache
                .record_drop(write.mount, FillDropReason::LeaseLost);
            return false;
        }
        let fill_budget = &self.cache.fill_budget;
        let Some(permit) = fill_budget.acquire(write.len()).await else {
            self.cache
                .record_drop(write.mount, FillDropReason::BufferFull);
            self.update(LeaseAction::Release);
            return false;
        };
        let lease = Arc::clone(self);
        self.cache.spawn_fill(write.mount, async move {
            lease.send_fill(write).await;
            drop(permit);
        });
        true
    }

    /// Sends fetched data to the node under this lease, and waits until the node has acknowledged
    /// it. The other replicas get it on a best-effort basis.
    pub async fn fill_acknowledged(&self, write: NodeWrite) -> Result<(), FsError> {
        let mount = write.mount;
        let cache = &self.cache;
        let node = &self.node;
        let filled = cache
            .nodes
            .fill(node, self.id, write.clone(), cache.config.node_timeout);
        let replicated =
            async { write.replicas > 1 && cache.write_to_owners(write, Some(node.id)).await };
        let (result, _) = tokio::join!(filled, replicated);
        cache.record_result(node, mount, result.clone());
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
        self.cache.tasks.lingering(async move {
            let cache = &lease.cache;
            let timeout = cache.config.node_timeout;
            let update = cache
                .nodes
                .update_lease(&lease.node, lease.id, action, timeout);
            match update.await {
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

    async fn send_fill(self: &Arc<Self>, write: NodeWrite) {
        let cache = &self.cache;
        let node = &self.node;
        let mount = write.mount;
        let replica_write = (write.replicas > 1).then(|| write.clone());
        let filled = cache
            .nodes
            .fill(node, self.id, write, cache.config.node_timeout);
        let filled = renewing(std::slice::from_ref(self), cache.tasks.transfer(filled)).await;
        match cache.record_result(node, mount, filled) {
            Some(BlockWriteResult::Stored | BlockWriteResult::AlreadyPresent) => {}
            // The node has ended the lease.
            Some(BlockWriteResult::Rejected(_) | BlockWriteResult::LeaseLost) => {
                self.mark_ended();
            }
            None => self.update(LeaseAction::Release),
        }
        if let Some(replica_write) = replica_write {
            cache.write_to_owners(replica_write, Some(node.id)).await;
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
pub(super) struct ObsoleteBlocks {
    pending: Vec<BlockExtent>,
    blocks: u64,
    /// Whether a background task is sending the hints.
    task_running: bool,
}

impl BlockCache {
    /// Sends `write` in the background to the nodes that are assigned to cache its block, without
    /// waiting for buffer space.
    ///
    /// Returns `None` if the write was dropped. Otherwise the receiver later reports whether any
    /// node accepted it.
    pub fn try_fill(self: &Arc<Self>, write: NodeWrite) -> Option<oneshot::Receiver<bool>> {
        if !self.config.cache || write.is_empty() {
            return None;
        }
        let Some(permit) = self.fill_budget.try_acquire(write.len()) else {
            self.record_drop(write.mount, FillDropReason::BufferFull);
            return None;
        };
        let (result_tx, result_rx) = oneshot::channel();
        let cache = Arc::clone(self);
        self.spawn_fill(write.mount, async move {
            let accepted = cache.write_to_owners(write, None).await;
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
    /// Readers call this before they fetch more, which bounds the data that waits for the buffer.
    pub async fn wait_for_fills(&self) {
        let _phase = arustio_client_core::telemetry::timing::nodes();
        drop(self.fill_budget.acquire(1).await);
    }

    /// Returns a handle for a fill lease (the right to fetch a missing range) that `node` has
    /// granted. The handle sends the fetched data, and renews or ends the lease.
    pub fn track_lease(self: &Arc<Self>, node: &NodeInfo, granted: &BlockLease) -> Arc<Lease> {
        Arc::new(Lease {
            cache: Arc::clone(self),
            node: node.clone(),
            id: granted.id,
            ttl: granted.ttl,
            ended: AtomicBool::new(false),
            renewed_at: Mutex::new(Instant::now()),
        })
    }

    /// Removes the selected blocks from every node. Returns the number of nodes on which the
    /// request failed, or `None` if the blocks are pinned and this client may not remove them.
    pub async fn remove(&self, selector: BlockSelector) -> Option<u64> {
        let mut timeout = self.config.node_timeout;
        if matches!(selector, BlockSelector::Mount(_)) {
            timeout = timeout.saturating_mul(MOUNT_REMOVAL_TIMEOUT_FACTOR);
        }
        let Ok(view) = self.view().await else {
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
            if let Err(error) = self.nodes.remove(node, selector, timeout).await {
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
        self: &Arc<Self>,
        selector: BlockSelector,
        pending_writes: impl IntoIterator<Item = oneshot::Receiver<bool>>,
    ) {
        let cache = Arc::clone(self);
        let pending_writes = join_all(pending_writes);
        self.tasks.lingering(async move {
            pending_writes.await;
            cache.remove(selector).await;
        });
    }

    /// Hints to the nodes that `file` was removed or replaced, so that they evict its blocks first.
    pub fn mark_obsolete(self: &Arc<Self>, file: &FileStatus) {
        let blocks = |content| BlockExtent::for_content(content, file.block_size, file.size);
        self.mark_blocks_obsolete(file.content_id().map(blocks));
    }

    /// Hints to the nodes, in the background, that these blocks belong to removed or replaced files
    /// and should be evicted first.
    ///
    /// This is best effort. If the hint cannot be sent or the queue is full, the blocks are evicted
    /// in the normal order.
    pub fn mark_blocks_obsolete(self: &Arc<Self>, files: impl IntoIterator<Item = BlockExtent>) {
        if !self.config.cache {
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
        let cache = Arc::clone(self);
        self.tasks
            .lingering(async move { while cache.send_eviction_hints().await {} });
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
            && let Ok(view) = self.view().await
        {
            let unwanted = Some(EvictionHint::Unwanted);
            let requests = view.nodes.iter().map(|node| {
                self.nodes
                    .cached_bytes(node, &allowed, unwanted, self.config.node_timeout)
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
        let Ok(view) = self.view().await else {
            self.record_drop(write.mount, FillDropReason::NodeFailed);
            return false;
        };
        let owners = self.write_targets(&view, &write.key, write.replicas);
        if owners.is_empty() {
            self.record_drop(write.mount, FillDropReason::NodeFailed);
        }
        let others = owners.into_iter().filter(|node| Some(node.id) != except);
        let sent = others.map(|node| self.write_to_node(node, write.clone()));
        join_all(sent).await.contains(&true)
    }

    async fn write_to_node(&self, node: &NodeInfo, write: NodeWrite) -> bool {
        let mount = write.mount;
        let stored = self
            .nodes
            .write(node, write, self.config.node_timeout)
            .await;
        let stored = self.record_result(node, mount, stored);
        stored.is_some_and(|stored| !matches!(stored, BlockWriteResult::Rejected(_)))
    }

    /// Counts a write to the cache that was dropped.
    fn record_drop(&self, mount: MountId, reason: FillDropReason) {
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
        self.record_health(node, stored).ok()
    }
}
