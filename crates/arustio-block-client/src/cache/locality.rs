//! Spreads reads over replicas, and reads through the block node on this host.
//!
//! That node keeps a *local copy* of each range that the host reads from another host. Its loader
//! fetches the range, so the processes of a host share one transfer and need no grant to fill the
//! cache. If copying fails, readers use the owners directly.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_client_core::runtime::circuit_breaker::CircuitBreaker;
use arustio_types::block::CHUNK;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::{Backoff, BlockKey, ErrorKind, EvictionHint, NodeId, placement};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::BlockCache;
use crate::{BlockPart, BlockRead, NodeWrite};

/// How long the client requests no copies after one has failed. A failed copy may send its data
/// over the network twice.
const COPY_BACKOFF: Backoff = Backoff::constant(Duration::from_secs(2));
/// The delay before a copy is repeated whose loader could not reach the source.
const COPY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often a reader that waits for a copy checks that its source responds. Otherwise the loader
/// and the reader would wait for a dead node one after the other.
const SOURCE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The state with which a client chooses among the nodes that may have a block.
#[derive(Debug, Default)]
pub(super) struct Locality {
    /// The boot ID of this host, or `None` if the client treats every node as remote.
    host: Option<String>,
    next_replica: AtomicUsize,
    /// The nodes on this host that have failed to copy a block.
    copy_breaker: CircuitBreaker<NodeId>,
    /// When the loader first failed to reach each source from which it has not copied since.
    unreachable_since: Mutex<HashMap<NodeId, Instant>>,
}

impl Locality {
    fn is_local(&self, node: &NodeInfo) -> bool {
        self.host.is_some() && node.data.host == self.host
    }

    /// Returns the owners of `key`: first any on this host, and otherwise in round-robin order.
    fn owners<'a>(
        &self,
        view: &'a ClusterView,
        key: &BlockKey,
        replicas: usize,
    ) -> Vec<&'a NodeInfo> {
        let mut owners = placement::ranked(view, key);
        owners.truncate(replicas);
        if owners.len() > 1 {
            let first = self.next_replica.fetch_add(1, Ordering::Relaxed) % owners.len();
            owners.rotate_left(first);
            owners.sort_by_key(|node| !self.is_local(node));
        }
        owners
    }
}

impl BlockCache {
    /// Sets the boot ID of this host. The random `seed` makes clients start at different replicas.
    pub fn on_host(mut self, host: Option<String>, seed: usize) -> Self {
        self.locality.host = host;
        self.locality.next_replica = AtomicUsize::new(seed);
        self
    }

    /// Returns the node from which to read the block `key`, or `None` if no node is usable. The
    /// caller must send it a request, which may be the probe of a node that failed earlier.
    pub fn choose_replica<'a>(
        &self,
        view: &'a ClusterView,
        key: &BlockKey,
        replicas: usize,
    ) -> Option<&'a NodeInfo> {
        let mut owners = self.locality.owners(view, key, replicas).into_iter();
        let preferred = owners.find(|node| self.admit_request(node.id));
        preferred.or_else(|| self.choose_node(view, key))
    }

    /// Returns the node on this host that keeps a copy of the block `key`, or `None` if there is
    /// none or if an owner is on this host.
    pub fn copy_target<'a>(
        &self,
        view: &'a ClusterView,
        key: &BlockKey,
        replicas: usize,
    ) -> Option<&'a NodeInfo> {
        let is_local = |node: &NodeInfo| self.locality.is_local(node);
        if view.nodes.len() <= replicas || !view.nodes.iter().any(is_local) {
            return None;
        }
        let mut ranked = placement::ranked(view, key).into_iter().enumerate();
        let (rank, local) = ranked.find(|(_, node)| is_local(node))?;
        (rank >= replicas).then_some(local)
    }

    /// Reads a block range from the node `local`, which first copies what it lacks from one of the
    /// `replicas` owners. Returns `None` if the caller has to read from an owner itself.
    pub async fn read_local_copy(
        &self,
        view: &ClusterView,
        local: &NodeInfo,
        request: &BlockRead,
        replicas: usize,
    ) -> Option<Vec<BlockPart>> {
        if !self.admit_request(local.id) {
            return None;
        }
        let parts = self.read(local, request.clone()).await.ok()?;
        if request.is_covered_by(&parts) {
            return Some(parts);
        }
        self.locality.copy_breaker.check(local.id).ok()?;
        // Only a direct read can show that a failed node has recovered.
        let mut owners = self
            .locality
            .owners(view, &request.key, replicas)
            .into_iter();
        let source = owners.find(|node| !self.selection.has_failed(node.id))?;
        let copied = tokio::select! {
            copied = self.copy_to_host(local, source, request) => copied,
            () = self.wait_for_failure(source, &request.key) => return None,
        };
        match copied {
            Ok(is_complete) => {
                let parts = self.read(local, request.clone()).await.ok()?;
                if !is_complete || request.is_covered_by(&parts) {
                    return Some(parts);
                }
            }
            Err(error) => tracing::debug!(%error, "failed to copy a block to this host"),
        }
        self.locality
            .copy_breaker
            .record_failure(local.id, (), COPY_BACKOFF);
        None
    }

    /// Has `local` copy the chunks of `request` from `source`. Returns whether it has all of them.
    ///
    /// The loader leaves a paused source before its readers do, and each of them would then fetch the
    /// range itself. So while the source responds to this client, the copy is retried, for at most
    /// `read.node_timeout` in each outage.
    async fn copy_to_host(
        &self,
        local: &NodeInfo,
        source: &NodeInfo,
        request: &BlockRead,
    ) -> Result<bool> {
        let chunks = request.range.start / CHUNK * CHUNK..request.range.end.next_multiple_of(CHUNK);
        let hint = Some(EvictionHint::Unwanted);
        let unreachable_since = &self.locality.unreachable_since;
        loop {
            let copy = self.copy_block(local, source.id, request.key, chunks.clone(), hint);
            let error = match copy.await {
                Ok(is_complete) => {
                    unreachable_since.lock().remove(&source.id);
                    return Ok(is_complete);
                }
                Err(error) => error,
            };
            let is_transient = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout);
            if !is_transient || self.has_failed(local.id) {
                return Err(error);
            }
            let since = *unreachable_since
                .lock()
                .entry(source.id)
                .or_insert_with(Instant::now);
            if since.elapsed() >= self.config.node_timeout
                || !self.responds(source, &request.key).await
            {
                return Err(error);
            }
            sleep(COPY_RETRY_DELAY).await;
        }
    }

    /// Stores data that this client has fetched for `owner` as a local copy, so that it does not
    /// come back over the network.
    pub async fn write_local_copy(&self, owner: &NodeInfo, write: &NodeWrite) {
        if self.locality.host.is_some()
            && !self.locality.is_local(owner)
            && let Ok(view) = self.view().await
            && let Some(local) = self.copy_target(&view, &write.key, write.replicas)
            && self.admit_request(local.id)
        {
            let copy = NodeWrite {
                copy: true,
                ..write.clone()
            };
            // After a failure, the next reader has the range copied from the owner.
            let _ = self.write(local, copy).await;
        }
    }

    /// Returns when `node` fails to respond to a query about the block `key`.
    async fn wait_for_failure(&self, node: &NodeInfo, key: &BlockKey) {
        loop {
            sleep(SOURCE_CHECK_INTERVAL).await;
            if !self.responds(node, key).await {
                return;
            }
        }
    }

    /// Returns whether `node` responds to a query about the block `key`.
    async fn responds(&self, node: &NodeInfo, key: &BlockKey) -> bool {
        let counts = self.count_blocks(vec![(node, *key)], None).await;
        counts.on(node, *key).is_some()
    }
}
