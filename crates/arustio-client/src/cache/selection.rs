//! Selects the node for a block, with a circuit breaker per node.
//!
//! A block's owner is chosen by rendezvous hashing. If the owner failed recently, requests fall
//! back to the next node in the ranking. A failing node is avoided with exponential backoff and
//! then probed with a single request, so that readers do not wait repeatedly for the same dead node
//! (R4). Any successful response resets the backoff.
//!
//! Requests that were in flight together when a node died count as one failure. A node that
//! repeatedly loses to hedged requests is avoided in the same way, but only in favor of other
//! replicas: it may be merely busy.

use std::collections::HashMap;
use std::time::Duration;

use arustio_types::cluster::{ClusterView, NodeInfo};
use arustio_types::placement;
use arustio_types::{Backoff, BlockKey, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::block::NodeError;

const NODE_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(500),
    max: Duration::from_secs(30),
};
/// How long a failed node gets no other requests while one probe request tests whether it has
/// recovered. This is longer than a node may be silent. The limit ensures that a canceled probe does not
/// block the node permanently.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A node is avoided as slow after it loses this many races in a row. It loses a race when a backup
/// (hedged) request finishes before the node responds.
const MAX_LOST_HEDGES: u32 = 3;
/// The minimum time between two warnings about the same unreachable node.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node counts as unreachable after its last failure. An idle client does not notice
/// that the node is reachable again.
const UNREACHABLE_TTL: Duration = Duration::from_secs(120);

/// Tracks node health and selects the nodes for a block. The locks are held briefly, never
/// together and never across an await.
#[derive(Debug, Default)]
pub(crate) struct NodeSelector {
    nodes: Mutex<HashMap<NodeId, Health>>,
    /// When each node was last logged as unreachable. A success does not reset it, so that a
    /// flapping node does not flood the log.
    warned_at: Mutex<HashMap<NodeId, Instant>>,
}

#[derive(Debug, Clone, Copy)]
struct Health {
    /// The number of consecutive failures.
    failures: u32,
    /// How many times in a row a backup (hedged) request finished before this node responded. The
    /// count restarts when the node fails.
    lost_hedges: u32,
    /// Whether a request has failed. Otherwise the node has only been slow.
    has_failed: bool,
    /// The node gets no requests until this time.
    avoid_until: Instant,
    /// Whether a probe request is in flight to check if the node has recovered.
    probe_in_flight: bool,
    /// The time of the last failure, if the node has been unreachable since its last response.
    unreachable_at: Option<Instant>,
}

impl NodeSelector {
    /// Returns the node from which to read the block `key`: the highest-ranked node for that block
    /// that is usable at time `now`. A node that failed recently is unusable until its backoff
    /// expires. Returns `None` if no node is usable.
    ///
    /// The caller must send a request to the returned node, because that request may be the probe
    /// that tests whether the node has recovered.
    pub(crate) fn choose<'a>(
        &self,
        view: &'a ClusterView,
        key: &BlockKey,
        now: Instant,
    ) -> Option<&'a NodeInfo> {
        let mut ranked = placement::ranked(view, key).into_iter();
        ranked.find(|node| self.admit_request(node.id, now))
    }

    /// Returns the nodes to which the block `key` should be written: the `replicas` highest-ranked
    /// nodes for that block. Skips nodes that failed recently and whose backoff has not expired by
    /// `now`.
    ///
    /// The caller must send a request to each returned node, because that request may be the probe
    /// that tests whether the node has recovered.
    pub(crate) fn write_targets<'a>(
        &self,
        view: &'a ClusterView,
        key: &BlockKey,
        replicas: usize,
        now: Instant,
    ) -> Vec<&'a NodeInfo> {
        let ranked = placement::ranked(view, key).into_iter();
        let usable = ranked.filter(|node| self.admit_request(node.id, now));
        usable.take(replicas).collect()
    }

    /// Returns whether a request to `node` has failed since its last response.
    pub(crate) fn has_failed(&self, node: NodeId) -> bool {
        self.nodes.lock().get(&node).is_some_and(|it| it.has_failed)
    }

    /// Returns whether a request may be sent to `node` at time `now`. After a failure, this returns
    /// `false` until the node's backoff expires. It then allows a single request, which tests
    /// whether the node has recovered.
    pub(crate) fn admit_request(&self, node: NodeId, now: Instant) -> bool {
        !self.has_failed(node) || self.admit_preferred(node, now)
    }

    /// Works like [`admit_request`](Self::admit_request), but also avoids a node that loses to
    /// hedged requests. Use it only if another replica can serve the request.
    pub(crate) fn admit_preferred(&self, node: NodeId, now: Instant) -> bool {
        let mut nodes = self.nodes.lock();
        match nodes.get_mut(&node) {
            Some(health) if health.avoid_until > now => false,
            Some(health) if health.failures > 0 => {
                health.probe_in_flight = true;
                health.avoid_until = now + PROBE_TIMEOUT;
                true
            }
            Some(_) | None => true,
        }
    }

    /// Records a successful response from `node`, which resets its backoff.
    pub(crate) fn record_success(&self, node: NodeId) {
        self.nodes.lock().remove(&node);
    }

    /// Records that a request to `node` failed with `error`, and logs a warning if the node is
    /// unreachable (guarantee O4). Returns whether it has logged one.
    pub(crate) fn record_error(&self, node: NodeId, error: &NodeError, now: Instant) -> bool {
        self.record_failure(node, now);
        if !matches!(
            error,
            NodeError::Unreachable { .. } | NodeError::Timeout { .. }
        ) {
            return false;
        }
        self.update_health(node, now, |health| health.unreachable_at = Some(now));
        let mut warned_at = self.warned_at.lock();
        warned_at.retain(|_, at| now.duration_since(*at) < WARNING_INTERVAL);
        if warned_at.contains_key(&node) {
            return false;
        }
        warned_at.insert(node, now);
        drop(warned_at);
        tracing::warn!(
            "{error}; reading from other nodes or the store instead; check node {node} with: \
             arustio admin doctor"
        );
        true
    }

    /// Returns the nodes that were unreachable shortly before `now` and have not responded since,
    /// ordered by ID.
    pub(crate) fn unreachable_nodes(&self, now: Instant) -> Vec<NodeId> {
        let is_recent = |at: Instant| now.duration_since(at) < UNREACHABLE_TTL;
        let nodes = self.nodes.lock();
        let unreachable = nodes
            .iter()
            .filter(|(_, health)| health.unreachable_at.is_some_and(is_recent));
        let mut unreachable: Vec<_> = unreachable.map(|(node, _)| *node).collect();
        unreachable.sort_unstable();
        unreachable
    }

    /// Records that a request to `node` failed or timed out.
    fn record_failure(&self, node: NodeId, now: Instant) {
        self.update_health(node, now, |health| {
            health.has_failed = true;
            health.fail(now);
        });
    }

    /// Records that a request to `node` was canceled because its hedged request finished first.
    pub(crate) fn record_lost_hedge(&self, node: NodeId, now: Instant) {
        self.update_health(node, now, |health| {
            health.lost_hedges += 1;
            // A slow probe is enough to show that the node has not recovered.
            if health.lost_hedges >= MAX_LOST_HEDGES || health.probe_in_flight {
                health.fail(now);
            }
        });
    }

    fn update_health(&self, node: NodeId, now: Instant, change: impl FnOnce(&mut Health)) {
        let mut nodes = self.nodes.lock();
        change(nodes.entry(node).or_insert(Health {
            failures: 0,
            lost_hedges: 0,
            has_failed: false,
            avoid_until: now,
            probe_in_flight: false,
            unreachable_at: None,
        }));
    }
}

impl Health {
    fn fail(&mut self, now: Instant) {
        // Hedged reads cancel their requests to a node that drops packets before these time out.
        self.unreachable_at = self.unreachable_at.map(|_| now);
        if self.avoid_until > now && !self.probe_in_flight {
            return;
        }
        self.avoid_until = now + NODE_BACKOFF.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.lost_hedges = 0;
        self.probe_in_flight = false;
    }
}

#[cfg(test)]
mod tests;
