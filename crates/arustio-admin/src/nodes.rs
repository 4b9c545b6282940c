//! Block node administration: listing nodes with their cache usage, and draining, reweighting or
//! removing them.
//!
//! Requests go to the metadata leader: operator changes are replicated, but only the leader
//! receives heartbeats. A change specifies the desired state, so it is idempotent and can always be
//! retried.

use std::time::Duration;

use arustio_client::{FsError, Result};
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::convert;
use arustio_types::cluster::{NodeChange, NodeEntry};
use arustio_types::{Classify as _, ErrorKind, NodeId};
use tokio::time::{Instant, sleep};

use crate::{Admin, deadline_millis};

const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a drain may fail without progress. It outlasts the expiry or restart of another node.
const DRAIN_STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The block nodes of a cluster, as returned by [`Admin::nodes`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct BlockNodes {
    /// All block nodes, including removed ones, ordered by node ID.
    pub nodes: Vec<BlockNode>,
    /// The epoch (version number) of the cluster view, the list of block nodes that clients
    /// currently receive.
    pub epoch: u64,
    /// The pins whose data the nodes do not hold or cannot protect completely.
    pub pin_problems: Vec<PinProblem>,
}

/// The reason why a pin's data is not completely cached.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinProblem {
    /// The pinned path.
    pub path: String,
    /// Whether the pin no longer fits in the cache, and so is not repaired.
    pub exceeds_capacity: bool,
    /// The details, for display.
    pub reason: String,
}

/// How far a draining node has moved its blocks to their new owners.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DrainStatus {
    /// The bytes that have not moved yet. The drain is complete at 0.
    pub remaining_bytes: u64,
    /// Why the last attempt did not move everything. The node retries.
    pub error: Option<String>,
}

/// The status of one block node (cache server).
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct BlockNode {
    /// The node's replicated record in the metadata service.
    pub entry: NodeEntry,
    /// Whether the node is considered alive, and so is in the list of block nodes that clients
    /// receive.
    pub is_alive: bool,
    /// The time since the leader received the node's last heartbeat, or `None` if the current
    /// leader has not received one.
    pub since_heartbeat: Option<Duration>,
    /// Whether the node has acknowledged the current `cache.quota` of every mount to the leader.
    pub has_current_quotas: bool,
    /// The progress of a drain, or `None` if the node has not reported any since the nodes changed.
    pub drain: Option<DrainStatus>,
    /// The usage of the node's cache tiers, as of its last heartbeat.
    pub tiers: Vec<NodeTier>,
    /// Whether clients have repeatedly waited for slow transfers in the last 30 seconds.
    pub is_saturated: bool,
    /// Whether the node has rejected a client in the last 30 seconds because of its connection limit.
    pub is_at_connection_limit: bool,
}

impl BlockNode {
    /// Returns the node's ID.
    pub fn id(&self) -> NodeId {
        self.entry.node.id
    }

    /// Returns the node's state: `removed`, `s3` (a server with only that role, whose liveness is
    /// not tracked), `down`, `draining` or `serves`. If several apply, returns the earliest in this
    /// list.
    pub fn state(&self) -> &'static str {
        match (&self.entry, self.is_alive) {
            (entry, _) if entry.removed => "removed",
            (entry, _) if entry.node.data.is_s3_server => "s3",
            (_, false) => "down",
            (entry, true) if entry.node.draining => "draining",
            (_, true) => "serves",
        }
    }
}

/// The usage and hit counters of one cache tier (memory or disk) of a block node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct NodeTier {
    /// The tier's name: `memory` or `disk`.
    pub name: String,
    /// The tier's capacity, in bytes.
    pub capacity: u64,
    /// The space in use, in bytes.
    pub used: u64,
    /// The number of cached blocks, including partial ones.
    pub blocks: u64,
    /// The number of bytes that cannot be evicted.
    pub pinned: u64,
    /// Whether the tier currently accepts writes.
    pub writable: bool,
    /// The number of the tier's directories that are offline or accept no writes.
    pub directories_off: u64,
    /// The number of reads since the node started that found all requested bytes in this tier.
    pub hits: u64,
    /// The number of reads since the node started that found only some of the requested bytes.
    pub partial_hits: u64,
    /// The number of reads since the node started that found none of the requested bytes.
    pub misses: u64,
    /// The bytes that were prefetched into this tier since the node started.
    pub prefetched_bytes: u64,
    /// The part of `prefetched_bytes` that was later read.
    pub prefetched_read_bytes: u64,
}

impl NodeTier {
    /// Returns the number of reads of this tier since the node started: hits, partial hits and
    /// misses.
    pub fn reads(&self) -> u64 {
        let reads = self.hits.saturating_add(self.partial_hits);
        reads.saturating_add(self.misses)
    }
}

impl Admin {
    /// Returns the status of all block nodes, as known to the metadata leader. This method is
    /// cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service has no leader.
    pub async fn nodes(&self) -> Result<BlockNodes> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::ListNodesRequest {}, time_left);
            AdminServiceClient::new(channel).list_nodes(rpc).await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during("list the block nodes"));
        nodes_from_wire(response?.value)
    }

    /// Waits until the draining node `id` has moved its blocks to their new owners, and returns the
    /// status of all nodes. Calls `on_progress` with each report. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Conflict` if the node is not draining. Returns `Unavailable` if it is down, if no
    /// other node accepts blocks, or if it has failed to move any block for two minutes. Returns
    /// `NoSpace` if the other nodes cannot hold all pins.
    pub async fn wait_for_drain(
        &self,
        id: NodeId,
        mut on_progress: impl FnMut(&DrainStatus),
    ) -> Result<BlockNodes> {
        let mut remaining_bytes = u64::MAX;
        let mut progress_at = Instant::now();
        loop {
            let nodes = self.nodes().await?;
            if let Some(drain) = drain_status(&nodes, id)? {
                on_progress(drain);
                if drain.remaining_bytes == 0 {
                    return check_pins_fit(&nodes, id).map(|()| nodes);
                }
                if std::mem::replace(&mut remaining_bytes, drain.remaining_bytes)
                    != drain.remaining_bytes
                {
                    progress_at = Instant::now();
                } else if let Some(error) = &drain.error
                    && progress_at.elapsed() > DRAIN_STALL_TIMEOUT
                {
                    let message =
                        format!("block node {id} cannot move its data, and keeps trying: {error}");
                    return Err(FsError::new(ErrorKind::Unavailable, message));
                }
            }
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Changes a block node's weight, starts or stops draining it, or removes it. Returns the
    /// status of all nodes after the change has been applied.
    ///
    /// Dropping the future does not cancel the change.
    ///
    /// # Errors
    /// Returns `NotFound` if no node has this ID, and `Conflict` if the node has been removed.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<BlockNodes> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::ChangeNodeRequest {
                change: Some(convert::encode_node_change(node, change)),
                deadline_millis: deadline_millis(time_left),
            };
            let mut admin = AdminServiceClient::new(channel);
            admin.change_node(request(rpc, time_left)).await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during(operation_name(change)))?;
        match response.value.nodes {
            Some(wire_nodes) => nodes_from_wire(wire_nodes),
            // The server applied the change but then lost leadership, so query the new leader.
            None => self.nodes().await,
        }
    }
}

/// Returns the progress that the node `id` has reported. Fails if its drain cannot complete.
fn drain_status(nodes: &BlockNodes, id: NodeId) -> Result<Option<&DrainStatus>> {
    let is_owner = |entry: &NodeEntry| {
        let node = &entry.node;
        !entry.removed && !node.draining && !node.data.is_s3_server && node.weight > 0
    };
    let node = nodes.nodes.iter().find(|node| node.id() == id);
    let (kind, problem) = match node.map(BlockNode::state) {
        Some("draining") if nodes.nodes.iter().any(|node| is_owner(&node.entry)) => {
            return Ok(node.and_then(|node| node.drain.as_ref()));
        }
        Some("draining") => (
            ErrorKind::Unavailable,
            "cannot move its data, because no other node accepts blocks; add one, or undo the drain",
        ),
        Some("down") => (
            ErrorKind::Unavailable,
            "is down, so its data cannot move; start it to continue the drain, or remove it",
        ),
        _ => (
            ErrorKind::Conflict,
            "is not draining; see: arustio admin node list",
        ),
    };
    Err(FsError::new(kind, format!("block node {id} {problem}")))
}

/// Fails if the drained node `id` may still have the only copy of pinned data.
fn check_pins_fit(nodes: &BlockNodes, id: NodeId) -> Result<()> {
    let Some(pin) = nodes.pin_problems.iter().find(|pin| pin.exceeds_capacity) else {
        return Ok(());
    };
    let message = format!(
        "the pin of {} does not fit without block node {id}: {}; add a node, remove a pin, or undo \
         the drain",
        pin.path, pin.reason
    );
    Err(FsError::new(ErrorKind::NoSpace, message))
}

fn operation_name(change: NodeChange) -> &'static str {
    match change {
        NodeChange::Weight(_) => "change the weight of the block node",
        NodeChange::Draining(true) => "drain the block node",
        NodeChange::Draining(false) => "stop draining the block node",
        NodeChange::Remove => "remove the block node",
    }
}

pub(crate) fn nodes_from_wire(wire_nodes: wire::ListNodesResponse) -> Result<BlockNodes> {
    let nodes = wire_nodes
        .nodes
        .into_iter()
        .map(node_from_wire)
        .collect::<Result<_>>()?;
    let problem = |pin: wire::IncompletePin| PinProblem {
        path: pin.path,
        exceeds_capacity: pin.exceeds_capacity,
        reason: pin.reason,
    };
    Ok(BlockNodes {
        nodes,
        epoch: wire_nodes.epoch,
        pin_problems: wire_nodes
            .incomplete_pins
            .into_iter()
            .map(problem)
            .collect(),
    })
}

fn node_from_wire(state: wire::NodeState) -> Result<BlockNode> {
    let entry = state.entry.ok_or_else(|| {
        FsError::new(
            ErrorKind::Internal,
            "the metadata server listed a block node without its record",
        )
    })?;
    let entry = NodeEntry::try_from(entry)
        .map_err(|error| FsError::new(error.kind(), error.to_string()))?;
    let tier = |tier: arustio_proto::node::v1::TierUsage| NodeTier {
        name: tier.name,
        capacity: tier.capacity,
        used: tier.used,
        blocks: tier.blocks,
        pinned: tier.pinned,
        writable: tier.writable,
        directories_off: tier.directories_off,
        hits: tier.hits,
        partial_hits: tier.partial_hits,
        misses: tier.misses,
        prefetched_bytes: tier.prefetched_bytes,
        prefetched_read_bytes: tier.prefetched_read_bytes,
    };
    Ok(BlockNode {
        entry,
        is_alive: state.alive,
        has_current_quotas: state.has_current_quotas,
        drain: state.drain.map(|drain| DrainStatus {
            remaining_bytes: drain.remaining_bytes,
            error: Some(drain.error).filter(|error| !error.is_empty()),
        }),
        since_heartbeat: state.heartbeat_age.map(Into::into),
        tiers: state.tiers.into_iter().map(tier).collect(),
        is_saturated: state.saturated,
        is_at_connection_limit: state.at_connection_limit,
    })
}

#[cfg(test)]
mod tests {
    use arustio_types::cluster::{DataEndpoints, NodeInfo};

    use super::*;

    #[test]
    fn state_precedence_is_removed_then_down_then_draining() {
        let node = |removed, draining, is_alive| BlockNode {
            entry: NodeEntry {
                node: NodeInfo {
                    id: NodeId::new(1),
                    address: "n1:1".to_owned(),
                    weight: 100,
                    draining,
                    data: DataEndpoints::default(),
                },
                instance: 1,
                removed,
            },
            is_alive,
            since_heartbeat: None,
            has_current_quotas: true,
            drain: None,
            tiers: Vec::new(),
            is_saturated: false,
            is_at_connection_limit: false,
        };
        assert_eq!(node(true, true, true).state(), "removed");
        assert_eq!(node(false, true, true).state(), "draining");
        assert_eq!(node(false, true, false).state(), "down");
        assert_eq!(node(false, false, true).state(), "serves");
    }
}
