//! Selects the node for a block, with a circuit breaker per node.
//!
//! A block's owner is chosen by rendezvous hashing. If the owner failed recently, requests fall
//! back to the next node in the ranking. A failing node is avoided with exponential backoff and
//! then probed with a single request, so that readers do not wait repeatedly for the same dead
//! node. Any successful response resets the backoff.

use std::time::Duration;

use arustio_client_core::runtime::circuit_breaker::{CircuitBreaker, CircuitState};
use arustio_client_core::telemetry::warning_throttle::WarningThrottle;
use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::placement;
use arustio_types::{Backoff, BlockKey, NodeId};

use crate::NodeError;

const NODE_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(500),
    max: Duration::from_secs(30),
};

/// Tracks node health and selects the nodes for a block.
///
/// The caller must send a request to each node that is selected or admitted, because that request
/// may be the probe that tests whether the node has recovered.
#[derive(Debug, Default)]
pub(crate) struct NodeSelector {
    breaker: CircuitBreaker<NodeId, NodeError>,
    warnings: WarningThrottle<NodeId>,
}

impl NodeSelector {
    /// Returns the highest-ranked usable node for the block `key`, or `None` if there is none.
    pub(crate) fn choose<'a>(&self, view: &'a ClusterView, key: &BlockKey) -> Option<&'a NodeInfo> {
        let mut ranked = placement::ranked(view, key).into_iter();
        ranked.find(|node| self.admit_request(node.id))
    }

    /// Returns the `replicas` highest-ranked usable nodes for the block `key`.
    pub(crate) fn write_targets<'a>(
        &self,
        view: &'a ClusterView,
        key: &BlockKey,
        replicas: usize,
    ) -> Vec<&'a NodeInfo> {
        let ranked = placement::ranked(view, key).into_iter();
        let usable = ranked.filter(|node| self.admit_request(node.id));
        usable.take(replicas).collect()
    }

    /// Returns whether a request to `node` has failed since its last response.
    pub(crate) fn has_failed(&self, node: NodeId) -> bool {
        self.breaker.has_failed(node)
    }

    /// Returns whether a request may be sent to `node`.
    pub(crate) fn admit_request(&self, node: NodeId) -> bool {
        self.breaker.admit(node) != CircuitState::Open
    }

    /// Records a successful response from `node`, which resets its backoff.
    pub(crate) fn record_success(&self, node: NodeId) {
        self.breaker.record_success(node);
    }

    /// Records that a request to `node` failed with `error`, and logs a warning if the node is
    /// unreachable. Returns whether it has logged one.
    pub(crate) fn record_error(&self, node: NodeId, error: &NodeError) -> bool {
        self.breaker
            .record_failure(node, error.clone(), NODE_BACKOFF);
        let warns = is_unreachable(error) && self.warnings.admit(node);
        if warns {
            tracing::warn!(
                "{error}; reading from other nodes or the store instead; check node {node} with: \
                 arustio admin doctor"
            );
        }
        warns
    }

    /// Returns the nodes that were recently unreachable and have not responded since, ordered by ID.
    pub(crate) fn unreachable_nodes(&self) -> Vec<NodeId> {
        let failures = self.breaker.failures().into_iter();
        let unreachable = failures.filter(|(_, error)| is_unreachable(error));
        let mut nodes: Vec<_> = unreachable.map(|(node, _)| node).collect();
        nodes.sort_unstable();
        nodes
    }
}

fn is_unreachable(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::Unreachable { .. } | NodeError::Timeout { .. }
    )
}

#[cfg(test)]
mod tests;
