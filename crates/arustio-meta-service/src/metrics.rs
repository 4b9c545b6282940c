//! The metrics of a metadata server, apart from the request counters that all roles share.

mod clients;
mod cluster;

use std::sync::Arc;

use arustio_meta::store::{RaftRole, StoreStatus};
use arustio_service::metrics::{MetricSample, Metrics};
use parking_lot::Mutex;
use prometheus_client::metrics::MetricType;
use tokio::sync::watch;

use self::clients::ClientMetrics;
pub(crate) use self::cluster::ClusterGauges;
use crate::block_nodes::liveness::{Liveness, NodeStates};

/// The metrics that describe the cluster and its clients.
#[derive(Debug)]
pub(crate) struct ClusterMetrics {
    /// The usage counters that clients report.
    pub(crate) clients: ClientMetrics,
    gauges: Arc<Mutex<Option<ClusterGauges>>>,
}

impl ClusterMetrics {
    /// Adds all metrics of the member with this `status` to `metrics`.
    pub(crate) fn register(
        metrics: &Metrics,
        status: &watch::Receiver<StoreStatus>,
        liveness: Arc<Liveness>,
    ) -> Self {
        let clients = metrics.register(ClientMetrics::register);
        watch_metadata(metrics, status.clone());
        let gauges = Arc::default();
        watch_cluster(metrics, Arc::clone(&gauges), status.clone());
        watch_nodes(metrics, liveness, status.clone());
        Self { clients, gauges }
    }

    /// Stores the leader's latest observation of the cluster, or `None` if there is none.
    pub(crate) fn set_cluster(&self, gauges: Option<ClusterGauges>) {
        *self.gauges.lock() = gauges;
    }
}

/// Exports the cluster's health and the other values in `gauges`.
fn watch_cluster(
    metrics: &Metrics,
    gauges: Arc<Mutex<Option<ClusterGauges>>>,
    status: watch::Receiver<StoreStatus>,
) {
    metrics.register_collector(move || cluster::samples(gauges.lock().clone(), *status.borrow()));
}

/// Exports the number of block nodes by state. The values are 0 unless this server is the
/// leader.
fn watch_nodes(metrics: &Metrics, liveness: Arc<Liveness>, status: watch::Receiver<StoreStatus>) {
    metrics.register_collector(move || {
        let status = *status.borrow();
        let states = if status.role == RaftRole::Leader {
            liveness.states(status.term)
        } else {
            NodeStates::default()
        };
        let counts = [
            ("registered", states.registered),
            ("live", states.live),
            ("draining", states.draining),
        ];
        let value = |(state, count)| (Some([("state", state)]), count as u64);
        vec![MetricSample {
            name: "arustio_server_nodes",
            help: "Block nodes by state (registered, live or draining); reported by the \
                       leader, and 0 on other metadata servers",
            kind: MetricType::Gauge,
            values: counts.map(value).into(),
        }]
    });
}

/// Exports this metadata server's Raft role and term.
fn watch_metadata(metrics: &Metrics, status: watch::Receiver<StoreStatus>) {
    metrics.register_collector(move || {
        let status = *status.borrow();
        let is_leader = u64::from(status.role == RaftRole::Leader);
        let gauge = |name, help, value| MetricSample {
            name,
            help,
            kind: MetricType::Gauge,
            values: vec![(None, value)],
        };
        vec![
            gauge(
                "arustio_meta_leading",
                "1 if this metadata server is the Raft leader, otherwise 0",
                is_leader,
            ),
            gauge(
                "arustio_meta_term",
                "Current Raft term; increases with each election",
                status.term,
            ),
        ]
    });
}
