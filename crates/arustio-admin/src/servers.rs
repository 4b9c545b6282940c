//! The statuses that the servers report about themselves.

use std::time::Duration;

use arustio_client::Result;
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::node::v1::ServerStatus;
use arustio_types::NodeId;

use crate::{Admin, MetadataGroup};

/// The age at which a report shows that a metadata server is silent. Each reports every 5 s.
const MAX_MEMBER_REPORT_AGE: Duration = Duration::from_secs(15);

/// A server's description of itself, which is at most a minute old.
#[derive(Debug, Clone, PartialEq)]
pub struct ServerReport {
    pub(crate) status: ServerStatus,
    /// The server's member ID, if it is a metadata server.
    pub(crate) member: Option<NodeId>,
    /// How far the server's clock is ahead of the responding server's, in milliseconds.
    pub(crate) clock_offset_millis: i64,
    /// The time since the responding server received the report, or `None` for its own status.
    pub(crate) age: Option<Duration>,
}

impl ServerReport {
    /// Returns the gRPC address that the server advertises. It may contain control characters.
    pub fn address(&self) -> &str {
        &self.status.address
    }

    /// Returns the server's release, such as `0.1.0`. It may contain control characters.
    pub fn version(&self) -> &str {
        &self.status.version
    }

    /// Returns the free space on the disk of a metadata server's log, in bytes.
    pub fn metadata_free_bytes(&self) -> Option<u64> {
        Some(self.status.metadata_disk.as_ref()?.free_bytes)
    }

    /// Returns whether this is the report of `member`, and that member is still reporting.
    pub(crate) fn is_current_for(&self, member: NodeId) -> bool {
        self.member == Some(member) && self.age.is_none_or(|age| age < MAX_MEMBER_REPORT_AGE)
    }
}

impl Admin {
    /// Returns the reports that one metadata server holds, preferably the leader.
    pub(crate) async fn server_reports(&self, group: &MetadataGroup) -> Result<Vec<ServerReport>> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::GetServerStatusRequest { member: 0 }, time_left);
            AdminServiceClient::new(channel)
                .get_server_status(rpc)
                .await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during("get the servers' status"));
        Ok(reports_from_wire(response?.value, group))
    }
}

/// Returns the reports in `response`, ordered by address.
pub(crate) fn reports_from_wire(
    response: wire::GetServerStatusResponse,
    group: &MetadataGroup,
) -> Vec<ServerReport> {
    let responder = NodeId::new(response.responder);
    let own = response.own.map(|status| ServerReport {
        status,
        member: Some(responder),
        clock_offset_millis: 0,
        age: None,
    });
    let others = response.others.into_iter().filter_map(|other| {
        let status = other.status?;
        let member = group.members.iter().find(|it| it.address == status.address);
        Some(ServerReport {
            member: member.map(|member| member.id),
            status,
            clock_offset_millis: other.clock_offset_millis,
            age: Some(other.age?.into()),
        })
    });
    let mut reports: Vec<ServerReport> = own.into_iter().chain(others).collect();
    reports.sort_by(|left, right| left.status.address.cmp(&right.status.address));
    reports
}
