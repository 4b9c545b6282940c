//! Tracks which block nodes are alive. This is soft state on the metadata leader.
//!
//! Node registrations are replicated. Liveness is derived from heartbeats, held only here, and
//! reset when the leader changes. A cluster view contains the registered nodes that sent a
//! heartbeat within the expiry time. During the first expiry period of a term it also contains
//! nodes that have not sent one yet, since they may not have found the new leader. The view's epoch
//! increases with every change. Each new leader starts it from the wall clock, so that it does not
//! fall behind an earlier leader's. Correctness never depends on any of this.
//!
//! Heartbeats also reveal two processes that use the same data directory or the same address. The
//! live node wins, and the other one is rejected for as long as the first is alive.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::node::v1::{DrainProgress, TierUsage};
use arustio_types::cluster::{ClusterView, NodeEntry, NodeInfo};
use arustio_types::{NodeId, WallClock};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Tracks block node heartbeats and derives the set of live nodes.
#[derive(Debug)]
pub(crate) struct Liveness {
    expiry: Duration,
    wall: Arc<dyn WallClock>,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The block node in this process, which always counts as alive.
    local_node: Option<NodeId>,
    /// The Raft term in which this server is the leader, and when that term was first observed.
    leadership: Option<(u64, Instant)>,
    /// The latest heartbeat from each node.
    heartbeats: HashMap<NodeId, LastHeartbeat>,
    /// Nodes that reported that they are shutting down.
    departed: HashSet<NodeId>,
    last_live: Vec<NodeInfo>,
    /// The registered nodes as of the last call to `live_view`.
    registered: Vec<NodeInfo>,
    epoch: u64,
}

/// The latest heartbeat received from a block node.
#[derive(Debug, Clone)]
pub(crate) struct LastHeartbeat {
    pub(crate) received_at: Instant,
    /// The node's advertised address.
    pub(crate) address: String,
    /// The usage of the node's cache tiers (memory and disk), which is reported to operators
    /// unchanged.
    pub(crate) tiers: Vec<TierUsage>,
    pub(crate) drain: Option<DrainProgress>,
    pub(crate) saturated: bool,
    pub(crate) at_connection_limit: bool,
}

/// Block node counts by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NodeStates {
    /// Nodes that are registered and not removed.
    pub(crate) registered: usize,
    /// Registered nodes that are in the cluster view returned to clients.
    pub(crate) live: usize,
    /// Number of live block nodes that are draining, which means that they receive no new blocks.
    pub(crate) draining: usize,
}

/// A live node that prevents another node from registering.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeConflict {
    /// The live node uses the same data directory at a different address.
    SameDataDir { node: NodeId, address: String },
    /// The live node uses the same address with a different data directory.
    SameAddress { node: NodeId },
}

impl Inner {
    /// Returns when the Raft term `term` was first observed. On a new term, discards all earlier
    /// heartbeats and advances the epoch (the version number of the set of live block nodes).
    fn observe_term(&mut self, term: u64, wall: &dyn WallClock) -> Instant {
        if let Some((known_term, since)) = self.leadership
            && known_term == term
        {
            return since;
        }
        let since = Instant::now();
        self.leadership = Some((term, since));
        self.heartbeats.clear();
        self.departed.clear();
        let floor = u64::try_from(wall.now().millis()).unwrap_or_default();
        self.epoch = floor.max(self.epoch + 1);
        since
    }

    /// Returns the node's latest heartbeat, unless it has expired or the node has shut down since.
    fn recent_heartbeat(
        &self,
        node: NodeId,
        now: Instant,
        expiry: Duration,
    ) -> Option<&LastHeartbeat> {
        let heartbeat = self.heartbeats.get(&node)?;
        let is_recent = now.duration_since(heartbeat.received_at) < expiry;
        (is_recent && !self.departed.contains(&node)).then_some(heartbeat)
    }

    /// Returns the block nodes in `nodes` that count as alive: the node in this process, and every
    /// node with a heartbeat within `expiry`. A new leader has no heartbeats yet, so until `expiry`
    /// has passed since its term started (`since`), every node that has not reported a shutdown
    /// counts as alive.
    fn filter_live(
        &self,
        mut nodes: Vec<NodeInfo>,
        since: Instant,
        expiry: Duration,
    ) -> Vec<NodeInfo> {
        let now = Instant::now();
        let in_grace_period = now.duration_since(since) < expiry;
        nodes.retain(|node| {
            self.local_node == Some(node.id)
                || self.recent_heartbeat(node.id, now, expiry).is_some()
                || in_grace_period && !self.departed.contains(&node.id)
        });
        nodes
    }
}

impl Liveness {
    pub(crate) fn new(expiry: Duration, wall: Arc<dyn WallClock>) -> Self {
        Self {
            expiry,
            wall,
            inner: Mutex::default(),
        }
    }

    /// Sets the block node that runs in this process, which always counts as alive.
    pub(crate) fn set_local_node(&self, node: Option<NodeId>) {
        self.inner.lock().local_node = node;
    }

    /// Records a block node's heartbeat, received in the Raft term `term`. A `heartbeat` of `None`
    /// means that the node is shutting down.
    pub(crate) fn record_heartbeat(
        &self,
        term: u64,
        node: NodeId,
        heartbeat: Option<LastHeartbeat>,
    ) {
        let mut inner = self.inner.lock();
        inner.observe_term(term, &*self.wall);
        match heartbeat {
            None => {
                inner.departed.insert(node);
            }
            Some(heartbeat) => {
                inner.departed.remove(&node);
                inner.heartbeats.insert(node, heartbeat);
            }
        }
    }

    /// Returns the latest heartbeat of each node in `term`, including expired ones.
    pub(crate) fn last_heartbeats(&self, term: u64) -> HashMap<NodeId, LastHeartbeat> {
        let mut inner = self.inner.lock();
        inner.observe_term(term, &*self.wall);
        inner.heartbeats.clone()
    }

    /// Returns a live node that conflicts with a registering one, because it has either the same
    /// data directory (identified by `instance`) or the same `address`, but not both.
    pub(crate) fn find_conflict(
        &self,
        term: u64,
        instance: u128,
        address: &str,
        registered: &[NodeEntry],
    ) -> Option<NodeConflict> {
        let mut inner = self.inner.lock();
        inner.observe_term(term, &*self.wall);
        let now = Instant::now();
        // A removed node cannot conflict: it never rejoins, and is rejected if it tries.
        let mut not_removed = registered.iter().filter(|entry| !entry.removed);
        not_removed.find_map(|entry| {
            let node = entry.node.id;
            let heartbeat = inner.recent_heartbeat(node, now, self.expiry)?;
            match (entry.instance == instance, heartbeat.address == address) {
                (true, false) => Some(NodeConflict::SameDataDir {
                    node,
                    address: heartbeat.address.clone(),
                }),
                (false, true) => Some(NodeConflict::SameAddress { node }),
                _ => None,
            }
        })
    }

    /// Returns the time without a heartbeat after which a node is considered down.
    pub(crate) fn expiry(&self) -> Duration {
        self.expiry
    }

    /// Counts nodes by state, using the last known registrations and current heartbeats.
    pub(crate) fn states(&self, term: u64) -> NodeStates {
        let mut inner = self.inner.lock();
        let since = inner.observe_term(term, &*self.wall);
        let live = inner.filter_live(inner.registered.clone(), since, self.expiry);
        NodeStates {
            registered: inner.registered.len(),
            live: live.len(),
            draining: live.iter().filter(|node| node.draining).count(),
        }
    }

    /// Returns the cluster view for clients: the live nodes of `registered`, with an epoch that
    /// increases whenever they change.
    pub(crate) fn live_view(&self, term: u64, registered: ClusterView) -> ClusterView {
        let mut inner = self.inner.lock();
        let since = inner.observe_term(term, &*self.wall);
        if inner.registered != registered.nodes {
            inner.registered.clone_from(&registered.nodes);
        }
        let nodes = inner.filter_live(registered.nodes, since, self.expiry);
        if nodes != inner.last_live {
            inner.epoch += 1;
            inner.last_live.clone_from(&nodes);
        }
        ClusterView {
            epoch: inner.epoch.saturating_add(registered.epoch),
            nodes,
        }
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::cluster::DataEndpoints;
    use arustio_types::{ManualClock, Timestamp};

    use super::*;

    fn registered() -> ClusterView {
        let nodes = (1..=3).map(|id| NodeInfo {
            id: NodeId::new(id),
            address: format!("node{id}:1"),
            weight: 1,
            draining: false,
            data: DataEndpoints::default(),
        });
        ClusterView {
            epoch: 3,
            nodes: nodes.collect(),
        }
    }

    fn ids(view: &ClusterView) -> Vec<u64> {
        view.nodes.iter().map(|node| node.id.get()).collect()
    }

    fn test_heartbeat(id: u64) -> Option<LastHeartbeat> {
        Some(LastHeartbeat {
            drain: None,
            received_at: Instant::now(),
            address: format!("node{id}:1"),
            tiers: Vec::new(),
            saturated: false,
            at_connection_limit: false,
        })
    }

    fn entries() -> Vec<NodeEntry> {
        let entry = |node: NodeInfo| NodeEntry {
            instance: u128::from(node.id.get()) + 70,
            removed: false,
            node,
        };
        registered().nodes.into_iter().map(entry).collect()
    }

    fn liveness() -> Liveness {
        let wall = Arc::new(ManualClock::new(Timestamp::from_millis(1000)));
        Liveness::new(Duration::from_secs(10), wall)
    }

    #[tokio::test(start_paused = true)]
    async fn node_counts_reflect_current_heartbeats_not_the_last_view() {
        let liveness = liveness();
        let mut view = registered();
        view.nodes[2].draining = true;
        liveness.live_view(1, view);
        let all = NodeStates {
            registered: 3,
            live: 3,
            draining: 1,
        };
        assert_eq!(
            liveness.states(1),
            all,
            "nodes count as live during the grace period"
        );
        tokio::time::advance(Duration::from_secs(8)).await;
        liveness.record_heartbeat(1, NodeId::new(3), test_heartbeat(3));
        tokio::time::advance(Duration::from_secs(8)).await;
        let one = NodeStates { live: 1, ..all };
        assert_eq!(liveness.states(1), one);
    }

    #[tokio::test(start_paused = true)]
    async fn view_lists_live_nodes_and_its_epoch_increases_on_each_change() {
        let liveness = liveness();
        liveness.live_view(1, registered());
        tokio::time::advance(Duration::from_secs(11)).await;
        let empty = liveness.live_view(1, registered());
        assert!(empty.nodes.is_empty());
        liveness.set_local_node(Some(NodeId::new(2)));
        liveness.record_heartbeat(1, NodeId::new(3), test_heartbeat(3));
        let two = liveness.live_view(1, registered());
        assert_eq!(ids(&two), [2, 3]);
        assert!(two.epoch > empty.epoch);
        assert_eq!(liveness.live_view(1, registered()).epoch, two.epoch);
        tokio::time::advance(Duration::from_secs(11)).await;
        let one = liveness.live_view(1, registered());
        assert_eq!(ids(&one), [2]);
        assert!(one.epoch > two.epoch);
        liveness.record_heartbeat(1, NodeId::new(3), test_heartbeat(3));
        liveness.record_heartbeat(1, NodeId::new(3), None);
        assert_eq!(ids(&liveness.live_view(1, registered())), [2]);
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_gives_nodes_a_grace_period() {
        let liveness = liveness();
        liveness.record_heartbeat(1, NodeId::new(1), None);
        let first = liveness.live_view(1, registered());
        assert_eq!(
            ids(&first),
            [2, 3],
            "node 1 has shut down, and the others are in the grace period"
        );
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(liveness.live_view(1, registered()).nodes.is_empty());
        let again = liveness.live_view(5, registered());
        assert_eq!(ids(&again), [1, 2, 3]);
        assert!(again.epoch > first.epoch);
        liveness.record_heartbeat(5, NodeId::new(1), test_heartbeat(1));
        tokio::time::advance(Duration::from_secs(9)).await;
        liveness.record_heartbeat(5, NodeId::new(1), test_heartbeat(1));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(ids(&liveness.live_view(5, registered())), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn live_node_owns_its_data_directory_and_address() {
        let liveness = liveness();
        let conflict =
            |instance, address: &str| liveness.find_conflict(1, instance, address, &entries());
        assert_eq!(
            conflict(72, "elsewhere:1"),
            None,
            "no heartbeat was received yet"
        );
        liveness.record_heartbeat(1, NodeId::new(2), test_heartbeat(2));
        assert_eq!(
            conflict(72, "node2:1"),
            None,
            "a node does not conflict with itself"
        );
        let node = NodeId::new(2);
        let address = "node2:1".to_owned();
        assert_eq!(
            conflict(72, "elsewhere:1"),
            Some(NodeConflict::SameDataDir { node, address })
        );
        assert_eq!(
            conflict(99, "node2:1"),
            Some(NodeConflict::SameAddress { node })
        );
        let mut removed = entries();
        removed[1].removed = true;
        for (instance, address) in [(72, "elsewhere:1"), (99, "node2:1")] {
            let conflict = liveness.find_conflict(1, instance, address, &removed);
            assert_eq!(conflict, None, "the node was permanently removed");
        }
        assert_eq!(
            conflict(99, "node3:1"),
            None,
            "the node at that address sent no heartbeat"
        );
        liveness.record_heartbeat(1, node, None);
        assert_eq!(conflict(72, "elsewhere:1"), None, "the node has shut down");
        liveness.record_heartbeat(1, node, test_heartbeat(2));
        tokio::time::advance(Duration::from_secs(11)).await;
        assert_eq!(
            conflict(72, "elsewhere:1"),
            None,
            "the node's heartbeat has expired"
        );
        assert_eq!(
            liveness.last_heartbeats(1).len(),
            1,
            "the expired heartbeat is retained"
        );
    }
}
