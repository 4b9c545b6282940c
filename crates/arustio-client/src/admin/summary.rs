//! Cluster-wide statistics: client usage counters and the number of pending operations.

use std::time::Duration;

use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_client::AdminClient;
use arustio_types::Classify as _;
use arustio_types::client_usage::ClientUsage;

use super::Admin;
use crate::error::{FsError, Result};
use crate::metadata::leader_router::{RetryPolicy, RouteTarget, request};

/// Cluster-wide statistics, as returned by [`Admin::summary`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct ClusterSummary {
    /// The usage counters that clients have reported to the current leader since that server
    /// started.
    pub client_usage: ClientUsage,
    /// The time since the current leader's process started, which is the period that the counters
    /// cover.
    pub leader_uptime: Duration,
    /// The number of pending operations: unfinished writes, and recorded changes that the object
    /// store still needs. It is a lower bound if `has_more_pending` is set.
    pub pending: u64,
    /// Whether there are more unfinished writes and outstanding store changes than `pending`
    /// counts.
    pub has_more_pending: bool,
}

impl Admin {
    /// Returns the leader's client usage counters and the number of pending operations.
    ///
    /// Clients report their counters every few seconds and when they close. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service has no leader.
    pub async fn summary(&self) -> Result<ClusterSummary> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::GetSummaryRequest {}, time_left);
            AdminClient::new(channel).get_summary(rpc).await
        });
        let operation = "get the cluster summary";
        let response = response.await;
        let response = response
            .map_err(|failed| failed.into_query_error().during(operation))?
            .value;
        let client_usage = ClientUsage::try_from(response.used.unwrap_or_default());
        let client_usage =
            client_usage.map_err(|error| FsError::new(error.kind(), error.to_string()))?;
        Ok(ClusterSummary {
            client_usage,
            leader_uptime: response.since.map(Into::into).unwrap_or_default(),
            pending: response.pending,
            has_more_pending: response.pending_more,
        })
    }
}
