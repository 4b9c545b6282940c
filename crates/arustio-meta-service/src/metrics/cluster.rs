//! Gauges that describe the whole cluster.
//!
//! Only the leader exports values other than 0, so a sum over all servers counts them once. The
//! exception is the `unavailable` status, which every server without a leader exports.

use arustio_admin::{ClusterHealth, DoctorCheck, HealthStatus};
use arustio_client::ClientKind;
use arustio_meta::store::{RaftRole, StoreStatus};
use arustio_service::metrics::{LabeledValues, MetricSample};
use prometheus_client::metrics::MetricType;

/// The state of the cluster, as the leader has last observed it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterGauges {
    pub(crate) health: Option<ClusterHealth>,
    pub(crate) members_live: u64,
    pub(crate) members_down: u64,
    /// The number of connected clients, in the order of [`ClientKind::ALL`].
    pub(crate) active_clients: [u64; ClientKind::ALL.len()],
    pub(crate) cache_unreachable_clients: u64,
    pub(crate) pending_operations: u64,
}

/// Returns the samples that a server with `status` exports.
pub(super) fn samples(observed: Option<ClusterGauges>, status: StoreStatus) -> Vec<MetricSample> {
    let observed = observed.filter(|_| status.role == RaftRole::Leader);
    let gauges = observed.unwrap_or_default();
    let health = match status.leader {
        Some(_) => gauges.health.as_ref().map(|health| health.status),
        None => Some(HealthStatus::Unavailable),
    };
    let statuses = HealthStatus::ALL.map(|one| (one.name(), u64::from(Some(one) == health)));
    let members = [("live", gauges.members_live), ("down", gauges.members_down)];
    let clients = ClientKind::ALL
        .map(ClientKind::name)
        .into_iter()
        .zip(gauges.active_clients);
    let gauge = |name, help, values| MetricSample {
        name,
        help,
        kind: MetricType::Gauge,
        values,
    };
    vec![
        gauge(
            "arustio_cluster_health",
            "1 for the cluster's status (healthy, degraded or unavailable); reported by the \
             leader, except that every metadata server without a leader reports unavailable",
            labeled("status", statuses),
        ),
        gauge(
            "arustio_cluster_problems",
            "Reasons and warnings of the cluster's health, by code; reported by the leader, and 0 \
             on other metadata servers",
            labeled("code", problem_counts(gauges.health.as_ref())),
        ),
        gauge(
            "arustio_meta_members",
            "Metadata servers by state (live or down); reported by the leader, and 0 on other \
             metadata servers",
            labeled("state", members),
        ),
        gauge(
            "arustio_meta_pending_operations",
            "Unfinished writes and pending store operations, counted up to one page; reported by \
             the leader, and 0 on other metadata servers",
            vec![(None, gauges.pending_operations)],
        ),
        gauge(
            "arustio_clients_active",
            "Connected clients by kind (cli, fuse, python, s3, server or library); reported by \
             the leader, and 0 on other metadata servers",
            labeled("kind", clients),
        ),
        gauge(
            "arustio_clients_cache_unreachable",
            "Clients that reported in the last 90 s that they cannot reach a live block node; \
             reported by the leader, and 0 on other metadata servers",
            vec![(None, gauges.cache_unreachable_clients)],
        ),
    ]
}

/// Returns the code of every health rule, with the number of problems that it has found.
fn problem_counts(health: Option<&ClusterHealth>) -> Vec<(&'static str, u64)> {
    let mut counts = Vec::new();
    for code in DoctorCheck::ALL.into_iter().flat_map(DoctorCheck::codes) {
        let problems = health.into_iter().flat_map(ClusterHealth::problems);
        let count = problems.filter(|problem| problem.code == *code).count();
        counts.push((*code, count as u64));
    }
    counts
}

fn labeled(
    label: &'static str,
    values: impl IntoIterator<Item = (&'static str, u64)>,
) -> LabeledValues {
    let sample = |(name, value)| (Some([(label, name)]), value);
    values.into_iter().map(sample).collect()
}
