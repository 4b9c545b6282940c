//! Cluster-wide statistics: the traffic that clients report, in total, by mount, by client and over
//! time.

use std::time::Duration;

use arustio_client::{ClientKind, Result};
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::meta::v1 as meta;
use arustio_types::client_usage::ClientUsage;
use arustio_types::{MountId, NodeId, Timestamp};

use crate::Admin;

/// Cluster-wide statistics, as returned by [`Admin::summary`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct ClusterSummary {
    /// The traffic that all clients have reported since the leader was elected.
    pub client_usage: ClientUsage,
    /// The time since counting started, which is the period that `client_usage` covers.
    pub period: Duration,
    /// The traffic of each current mount, ordered by mount ID. `client_usage` also includes removed
    /// mounts, and the checks of a store before it is mounted.
    pub mounts: Vec<MountTraffic>,
    /// The traffic of the last five minutes, or since the leader was elected if that is shorter.
    pub recent_usage: ClientUsage,
    /// The state of the scheduled backups, or `None` if the leader has no `backup.location`.
    pub backup: Option<BackupStatus>,
    /// The number of connected clients.
    pub active_clients: u64,
    /// The number of connected clients that cannot reach a live block node.
    pub cache_unreachable_clients: u64,
    /// The user who has the most of those clients.
    pub top_unreachable_user: Option<String>,
    /// The number of pending operations: unfinished writes, and recorded changes that the object
    /// store still needs. It is a lower bound if `has_more_pending` is set.
    pub pending: u64,
    /// The number of those pending operations whose last attempt failed.
    pub failing_pending: u64,
    /// The number of pending moves that have made no progress for two minutes.
    pub stalled_moves: u64,
    /// The number of deletes and moves from a restored backup that wait for an operator.
    pub held_operations: u64,
    /// The number of files that a rename could not move.
    pub lost_files: u64,
    /// The number of other store operations that are an hour old, and of writes that are a day old.
    pub old_operations: u64,
    /// The users whose last valid access token expires within 14 days, if there are any.
    pub expiring_tokens: Option<ExpiringTokens>,
    /// The number of clients that serve expired metadata, because a store does not respond.
    pub clients_serving_expired: u64,
    /// Up to 10 FUSE mounts that have failed to publish files.
    pub failed_publishes: Vec<PublishFailure>,
    /// Whether there are more pending operations than `pending` counts.
    pub has_more_pending: bool,
}

/// The state of the leader's scheduled backups.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct BackupStatus {
    /// The interval between backups.
    pub interval: Duration,
    /// The time since the newest verified backup was started, or `None` if the leader has found none.
    pub age: Option<Duration>,
    /// The error of the last attempt, if it failed.
    pub last_error: Option<String>,
}

/// The files that one FUSE mount has failed to publish, and whose data is only on its local disk.
///
/// The server verifies only `user`. Escape the other texts before displaying them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct PublishFailure {
    /// The user as whom the FUSE mount is authenticated.
    pub user: String,
    /// The name of its host.
    pub host: String,
    /// The number of files.
    pub count: u64,
    /// The namespace path of one of the files, truncated to 512 bytes.
    pub path: String,
    /// The file on `host` that holds its data, truncated to 512 bytes.
    pub staging_file: String,
}

/// The users who are about to lose their access, because their last valid token expires.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct ExpiringTokens {
    /// The number of users.
    pub users: u64,
    /// The user whose token expires first.
    pub first_user: String,
    /// The time until that token expires.
    pub time_left: Duration,
}

/// The traffic that clients have reported for one mount.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct MountTraffic {
    /// The mount's ID, which is the value of the `mount` label in metrics.
    pub mount: MountId,
    /// The mount's path in the namespace. It may contain control characters.
    pub path: String,
    /// The counters since the leader was elected.
    pub usage: ClientUsage,
    /// The number of store requests in the period of [`ClusterSummary::recent_usage`].
    pub recent_ufs_requests: u64,
    /// The number of those requests that failed.
    pub recent_ufs_errors: u64,
    /// The cache misses of the last five minutes that readers fetched because no loader did.
    pub recent_unfilled_misses: u64,
}

/// The clients that the leader knows, as returned by [`Admin::clients`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct ClientList {
    /// Up to 1,000 clients. Those that cannot reach a block node come first, then the other
    /// connected ones, each ordered by their store requests per second and then in total.
    pub clients: Vec<ReportedClient>,
    /// The number of clients that the leader knows, including those that are not listed.
    pub total: u64,
}

/// A client that is connected, or was in the last ten minutes.
///
/// The server verifies only `user`. Escape the other texts before displaying them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct ReportedClient {
    /// The client's random ID.
    pub id: u128,
    /// The user as whom the client is authenticated.
    pub user: String,
    /// The name of the client's host.
    pub host: String,
    /// The ID of the client's process.
    pub pid: u32,
    /// The kind of program that contains the client.
    pub kind: ClientKind,
    /// The version of the client library.
    pub version: String,
    /// Whether the client is connected: it has not closed, and has reported in the last 90 s.
    pub is_active: bool,
    /// The time since the client's last report.
    pub since_report: Duration,
    /// The client's traffic since it connected.
    pub usage: ClientUsage,
    /// The bytes per second that the client read from all sources, according to its last report.
    pub read_bytes_per_second: u64,
    /// The requests per second that the client sent to stores, according to its last report,
    /// rounded up.
    pub ufs_requests_per_second: u64,
    /// The live block nodes that the client cannot reach.
    pub unreachable_nodes: Vec<NodeId>,
}

/// The cluster's recent traffic, as returned by [`Admin::history`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct TrafficHistory {
    /// The period that each sample covers.
    pub interval: Duration,
    /// Consecutive samples, oldest first, for up to one hour. The last one is still incomplete. The
    /// history starts again when the leader changes.
    pub samples: Vec<TrafficSample>,
}

/// The traffic that clients reported during one interval of a [`TrafficHistory`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct TrafficSample {
    /// The start of the interval, by the leader's clock.
    pub start: Timestamp,
    /// The traffic during the interval. Divide a counter by the interval to get a rate.
    pub usage: ClientUsage,
}

impl Admin {
    /// Returns the traffic that clients have reported and the number of pending operations.
    ///
    /// Clients report their counters every 5 s and when they close. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service has no leader.
    pub async fn summary(&self) -> Result<ClusterSummary> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::GetSummaryRequest {}, time_left);
            AdminServiceClient::new(channel).get_summary(rpc).await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during("get the cluster summary"));
        Ok(summary_from_wire(response?.value))
    }

    /// Returns the clients that have reported to the leader in the last ten minutes.
    ///
    /// A client that exits within 5 s and has no traffic never reports. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service has no leader.
    pub async fn clients(&self) -> Result<ClientList> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::ListClientsRequest {}, time_left);
            AdminServiceClient::new(channel).list_clients(rpc).await
        });
        let response = response.await;
        let response = response
            .map_err(|failed| failed.into_query_error().during("list the clients"))?
            .value;
        Ok(ClientList {
            clients: response.clients.into_iter().map(client_from_wire).collect(),
            total: response.total,
        })
    }

    /// Returns the traffic of the last hour, in intervals of 10 s. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service has no leader.
    pub async fn history(&self) -> Result<TrafficHistory> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::GetTrafficHistoryRequest {}, time_left);
            AdminServiceClient::new(channel)
                .get_traffic_history(rpc)
                .await
        });
        let response = response.await;
        let response = response
            .map_err(|failed| failed.into_query_error().during("get the traffic history"))?
            .value;
        let sample = |sample: wire::TrafficSample| TrafficSample {
            start: Timestamp::from_millis(sample.start_millis),
            usage: usage_from_wire(sample.usage),
        };
        Ok(TrafficHistory {
            interval: response.interval.map(Into::into).unwrap_or_default(),
            samples: response.samples.into_iter().map(sample).collect(),
        })
    }
}

pub(crate) fn summary_from_wire(response: wire::GetSummaryResponse) -> ClusterSummary {
    let mount = |mount: wire::MountTraffic| MountTraffic {
        mount: MountId::new(mount.mount),
        path: mount.path,
        usage: usage_from_wire(mount.usage),
        recent_ufs_requests: mount.recent_ufs_requests,
        recent_ufs_errors: mount.recent_ufs_errors,
        recent_unfilled_misses: mount.recent_unfilled_misses,
    };
    let failure = |failure: wire::ClientFailedPublishes| {
        let files = failure.files.unwrap_or_default();
        PublishFailure {
            user: failure.user,
            host: failure.host,
            count: files.count,
            path: files.path,
            staging_file: files.staging_file,
        }
    };
    ClusterSummary {
        client_usage: usage_from_wire(response.used),
        period: response.since.map(Into::into).unwrap_or_default(),
        mounts: response.mounts.into_iter().map(mount).collect(),
        recent_usage: usage_from_wire(response.recent),
        backup: response.backup.map(|backup| BackupStatus {
            interval: backup.interval.map(Into::into).unwrap_or_default(),
            age: backup.age.map(Into::into),
            last_error: backup.last_error,
        }),
        active_clients: response.active_clients,
        cache_unreachable_clients: response.cache_unreachable_clients,
        top_unreachable_user: response.top_unreachable_user,
        pending: response.pending,
        failing_pending: response.failing_pending,
        stalled_moves: response.stalled_moves,
        held_operations: response.held_operations,
        lost_files: response.lost_files,
        old_operations: response.old_operations,
        expiring_tokens: response.expiring_tokens.map(|tokens| ExpiringTokens {
            users: tokens.users,
            first_user: tokens.first_user,
            time_left: tokens.time_left.map(Into::into).unwrap_or_default(),
        }),
        clients_serving_expired: response.clients_serving_expired,
        failed_publishes: response.failed_publishes.into_iter().map(failure).collect(),
        has_more_pending: response.pending_more,
    }
}

fn client_from_wire(client: wire::ReportedClient) -> ReportedClient {
    let description = client.description.unwrap_or_default();
    let unreachable_nodes = client.unreachable_nodes.into_iter().map(NodeId::new);
    ReportedClient {
        id: client.id.map(Into::into).unwrap_or_default(),
        user: client.user,
        host: description.host,
        pid: description.pid,
        kind: ClientKind::from_name(&description.kind),
        version: description.version,
        is_active: client.active,
        since_report: client.report_age.map(Into::into).unwrap_or_default(),
        usage: usage_from_wire(client.usage),
        read_bytes_per_second: client.read_bytes_per_second,
        ufs_requests_per_second: client.ufs_requests_per_second,
        unreachable_nodes: unreachable_nodes.collect(),
    }
}

fn usage_from_wire(usage: Option<meta::ClientUsage>) -> ClientUsage {
    usage.map(Into::into).unwrap_or_default()
}
