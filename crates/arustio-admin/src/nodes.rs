//! Block node administration: listing nodes with their cache usage, and draining, reweighting or
//! removing them.
//!
//! Requests go to the metadata leader: operator changes are replicated, but only the leader
//! receives heartbeats. A change specifies the desired state, so it is idempotent and can always be
//! retried.

use std::time::Duration;

use arustio_client::internal::metadata::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_client::{FsError, Result};
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_client::AdminClient;
use arustio_proto::convert;
use arustio_types::cluster::{NodeChange, NodeEntry};
use arustio_types::{Classify as _, ErrorKind, NodeId};

use crate::{Admin, deadline_millis};

/// The block nodes of a cluster, as returned by [`Admin::nodes`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct BlockNodes {
    /// All block nodes, including removed ones, ordered by node ID.
    pub nodes: Vec<BlockNode>,
    /// The epoch (version number) of the cluster view, the list of block nodes that clients
    /// currently receive.
    pub epoch: u64,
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
    /// The usage of the node's cache tiers, as of its last heartbeat.
    pub tiers: Vec<NodeTier>,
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
    /// The number of reads since the node started that found all requested bytes in this tier.
    pub hits: u64,
    /// The number of reads since the node started that found only some of the requested bytes.
    pub partial_hits: u64,
    /// The number of reads since the node started that found none of the requested bytes.
    pub misses: u64,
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
            AdminClient::new(channel).list_nodes(rpc).await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during("list the block nodes"));
        nodes_from_wire(response?.value)
    }

    /// Changes a block node's weight, starts or stops draining it, or removes it. Returns the
    /// status of all nodes after the change has been applied.
    ///
    /// Dropping the future does not cancel the change.
    ///
    /// # Errors
    /// Returns `NotFound` if no node has this ID, and `Conflict` if the node has been removed.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<BlockNodes> {
        let caller = self.caller();
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::ChangeNodeRequest {
                caller: Some(caller),
                change: Some(convert::encode_node_change(node, change)),
                deadline_millis: deadline_millis(time_left),
            };
            let mut admin = AdminClient::new(channel);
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
    Ok(BlockNodes {
        nodes,
        epoch: wire_nodes.epoch,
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
        hits: tier.hits,
        partial_hits: tier.partial_hits,
        misses: tier.misses,
    };
    Ok(BlockNode {
        entry,
        is_alive: state.alive,
        has_current_quotas: state.has_current_quotas,
        since_heartbeat: state.heartbeat_age.map(Into::into),
        tiers: state.tiers.into_iter().map(tier).collect(),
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
            tiers: Vec::new(),
        };
        assert_eq!(node(true, true, true).state(), "removed");
        assert_eq!(node(false, true, true).state(), "draining");
        assert_eq!(node(false, true, false).state(), "down");
        assert_eq!(node(false, false, true).state(), "serves");
    }
}
