//! Administers an Arustio cluster: its metadata servers, block nodes, users, keys and backups.
//!
//! [`Admin`] connects to the same servers as the file system client but opens no session, so
//! it works without any mount and while the group has no leader. It retries a membership change
//! only if a server reported that it did not apply it. If the response is lost, the change fails
//! with `Unknown`.
//!
//! ```no_run
//! use arustio_admin::Admin;
//! use arustio_client::ClientConfig;
//!
//! # async fn example() -> arustio_client::Result<()> {
//! let admin = Admin::new(&ClientConfig::new())?;
//! for member in admin.group().await?.members {
//!     println!("{} at {}: {:?}", member.id, member.address, member.role);
//! }
//! # Ok(()) }
//! ```

#![forbid(unsafe_code)]
#![warn(unnameable_types)]

mod console;
mod doctor;
mod health;
mod keys;
mod nodes;
mod servers;
mod state;
mod store_access;
mod summary;
mod users;
mod verify;

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ClientConfig, FsError, Result};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::leader_router::{
    CallOptions, LeaderRouter, RetryPolicy, RouteTarget, request,
};
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::admin::v1::change_membership_request::Change as WireChange;
use arustio_transport::credentials::Credentials;
use arustio_types::{ErrorKind, LogIndex, NodeId};

pub use console::ConsoleLogin;
pub use doctor::{Diagnosis, diagnose};
pub use health::{ClusterHealth, ClusterOverview, DoctorCheck, HealthReason, HealthStatus};
pub use keys::{IssuedJoinToken, JoinRoles, JoinTokenInfo, RotatedKey};
pub use nodes::{BlockNode, BlockNodes, DrainStatus, NodeTier, PinProblem};
pub use servers::ServerReport;
pub use state::{BackupStream, CompletedBackup};
pub use summary::{
    BackupStatus, ClientList, ClusterSummary, ExpiringTokens, MountTraffic, PublishFailure,
    ReportedClient, TrafficHistory, TrafficSample,
};
pub use users::{IssuedToken, NewUser, TokenSummary, UserSummary};
pub use verify::{MemberCheck, StateHashes, StateReport, Verification};

/// The hint in the error for a Raft group change whose outcome is unknown. It tells the operator
/// how to check whether the change was applied.
const CHECK_GROUP_HINT: &str = "check with `arustio admin raft list`";

/// A client for the administration API of the metadata servers.
///
/// All RPCs except the streaming ones (backup and state check) are limited by
/// [`ClientConfig::request_timeout`].
#[derive(Debug)]
pub struct Admin {
    router: Arc<LeaderRouter>,
    timeout: Duration,
}

/// The status of the Raft group of metadata servers, as reported by one of its members.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct MetadataGroup {
    /// The address (`host:port`) to which the request was sent.
    pub server: String,
    /// The member ID of the server that responded.
    pub responder_id: NodeId,
    /// The member ID of the leader, or `None` if the responding server knows of no leader.
    pub leader: Option<NodeId>,
    /// The current Raft term.
    pub term: u64,
    /// The index of the last committed log entry.
    pub commit: LogIndex,
    /// The index of the last log entry that the responding server has applied.
    pub applied: LogIndex,
    /// The index of the oldest entry in the responding server's log.
    pub log_first: LogIndex,
    /// The index of the newest entry in the responding server's log.
    pub log_last: LogIndex,
    /// The approximate size of the responding server's log, in bytes.
    pub log_bytes: u64,
    /// The current members, ordered by member ID.
    pub members: Vec<GroupMember>,
    /// The IDs of removed members. They can never be reused.
    pub removed: Vec<NodeId>,
}

/// A metadata server that is a member of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct GroupMember {
    /// The member ID.
    pub id: NodeId,
    /// The member's address (`host:port`), or an empty string if the group does not know it yet.
    pub address: String,
    /// The member's role in the group.
    pub role: GroupRole,
    /// The member's replication progress, or `None` if the responding server is not the leader.
    pub progress: Option<GroupProgress>,
}

impl GroupMember {
    /// Returns the member's address, or fails with `Unavailable` if the group does not know it yet.
    fn known_address(&self) -> Result<&str> {
        if !self.address.is_empty() {
            return Ok(&self.address);
        }
        let message = format!(
            "the group does not know the address of member {} yet; start that server",
            self.id
        );
        Err(FsError::new(ErrorKind::Unavailable, message))
    }
}

/// The role of a metadata server in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupRole {
    /// The leader, which orders all changes.
    Leader,
    /// A voting member that is not the leader.
    Voter,
    /// A member that replicates the log but does not vote.
    Learner,
    /// A voter of the old configuration during a membership change (joint consensus). When the
    /// change completes, it leaves the group or loses its vote.
    Outgoing,
}

impl GroupRole {
    /// Returns the role's name for text and JSON output: `leader`, `voter`, `learner` or `joint`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Outgoing => "joint",
        }
    }
}

/// A member's log replication progress, as tracked by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(any(doc, not(feature = "testing")), non_exhaustive)]
pub struct GroupProgress {
    /// The index of the last log entry that the member is known to have.
    pub matched: LogIndex,
    /// Whether the leader is currently sending the member a snapshot.
    pub snapshot: bool,
    /// Whether the member has responded to the leader recently.
    pub active: bool,
}

/// A membership change of the Raft group, to be passed to [`Admin::change`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupChange {
    /// Adds a new member as a learner, which replicates the log but does not vote.
    Add {
        /// The new member's ID. It must never have been used in this group.
        id: NodeId,
        /// The new member's gRPC address (`host:port`).
        address: String,
    },
    /// Promotes a learner to a voting member.
    Promote {
        /// The member ID of the learner to promote.
        id: NodeId,
        /// A voter to remove in the same step, if any.
        replacing: Option<NodeId>,
    },
    /// Removes a member permanently.
    Remove {
        /// The ID of the member to remove.
        id: NodeId,
    },
}

/// A Raft snapshot that was created by [`Admin::snapshot`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreatedSnapshot {
    /// The member ID of the server that created the snapshot.
    pub created_by: NodeId,
    /// The index of the last log entry that the snapshot includes.
    pub index: LogIndex,
}

impl Admin {
    /// Creates an administration client for the servers in `config.addresses`. It connects on the
    /// first request.
    ///
    /// If `config` has no token or CA, they are taken from the environment variables
    /// `ARUSTIO_TOKEN`, `ARUSTIO_TOKEN_FILE` and `ARUSTIO_CA`.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if an address or the CA is malformed, and `Unauthenticated` if the
    /// token is malformed or its file cannot be read.
    pub fn new(config: &ClientConfig) -> Result<Self> {
        Self::with_credentials(config, config.credentials_with_env()?)
    }

    /// Creates a client like [`new`](Self::new), but ignores the credentials in `config` and in
    /// the environment.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if an address is malformed.
    #[doc(hidden)]
    pub fn with_credentials(config: &ClientConfig, credentials: Credentials) -> Result<Self> {
        let entropy = Arc::new(Entropy::from_os());
        Ok(Self {
            router: LeaderRouter::new(config, credentials, entropy)?,
            timeout: config.request_timeout,
        })
    }

    /// Returns the status of the Raft group.
    ///
    /// The request goes to the leader and falls back to any other server, whose response has no
    /// replication progress. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if no server responds.
    pub async fn group(&self) -> Result<MetadataGroup> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::GetGroupRequest {}, time_left);
            AdminServiceClient::new(channel).get_group(rpc).await
        });
        let response = response.await;
        let response = response.map_err(|failed| {
            failed
                .into_query_error()
                .during("list the metadata servers")
        })?;
        Ok(group_from_wire(response.server, response.value))
    }

    /// Applies a membership change, waits until it has taken effect, and returns the new group
    /// status.
    ///
    /// Dropping the future does not cancel the change.
    ///
    /// # Errors
    /// Returns `Unknown` if the response was lost, in which case the change may have been applied.
    /// Any other error says why the change was rejected.
    pub async fn change(&self, change: &GroupChange) -> Result<MetadataGroup> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::IfNotExecuted);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::ChangeMembershipRequest {
                change: Some(change.into()),
                deadline_millis: deadline_millis(time_left),
            };
            let mut admin = AdminServiceClient::new(channel);
            admin.change_membership(request(rpc, time_left)).await
        });
        let response = response.await;
        let response = response.map_err(|failed| {
            failed
                .into_mutation_error(CHECK_GROUP_HINT)
                .during(change.operation_name())
        })?;
        let wire_group = response.value.group.unwrap_or_default();
        Ok(group_from_wire(response.server, wire_group))
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter if `to` is `None`.
    /// Returns the member ID of the new leader.
    ///
    /// Dropping the future does not cancel the transfer.
    ///
    /// # Errors
    /// Returns `Unavailable` if the target did not take over, in which case the group is unchanged.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::IfNotExecuted);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::TransferLeadershipRequest {
                to: to.map_or(0, NodeId::get),
                deadline_millis: deadline_millis(time_left),
            };
            let mut admin = AdminServiceClient::new(channel);
            admin.transfer_leadership(request(rpc, time_left)).await
        });
        let operation_name = "transfer leadership";
        let response = response.await;
        let response = response.map_err(|failed| {
            failed
                .into_mutation_error(CHECK_GROUP_HINT)
                .during(operation_name)
        })?;
        Ok(NodeId::new(response.value.leader))
    }

    /// Creates a Raft snapshot and discards the log entries that it covers. This runs on the
    /// leader, or on any other server if there is no leader.
    ///
    /// Dropping the future does not cancel the snapshot.
    ///
    /// # Errors
    /// Returns `Unknown` if the response was lost. It is safe to retry.
    pub async fn snapshot(&self) -> Result<CreatedSnapshot> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::IfNotExecuted);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::CreateSnapshotRequest {
                deadline_millis: deadline_millis(time_left),
            };
            let mut admin = AdminServiceClient::new(channel);
            admin.create_snapshot(request(rpc, time_left)).await
        });
        let response = response.await;
        let response = response.map_err(|failed| {
            failed
                .into_mutation_error(CHECK_GROUP_HINT)
                .during("create a snapshot")
        })?;
        Ok(CreatedSnapshot {
            created_by: NodeId::new(response.value.responder),
            index: LogIndex::new(response.value.index),
        })
    }

    fn call(&self, want: RouteTarget, retry_policy: RetryPolicy) -> CallOptions {
        CallOptions::new(want, retry_policy, self.timeout)
    }
}

impl GroupChange {
    fn operation_name(&self) -> &'static str {
        match self {
            Self::Add { .. } => "add the member",
            Self::Promote { .. } => "promote the member",
            Self::Remove { .. } => "remove the member",
        }
    }

    /// Converts a number from user input to a member ID.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if `number` is 0, which is never a member ID.
    pub fn parse_member_id(number: u64) -> Result<NodeId> {
        if number == 0 {
            let message = "0 is not a valid member ID; see: arustio admin raft list";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        Ok(NodeId::new(number))
    }
}

impl From<&GroupChange> for WireChange {
    fn from(change: &GroupChange) -> Self {
        match change {
            GroupChange::Add { id, address } => Self::Add(wire::AddMember {
                id: id.get(),
                address: address.clone(),
            }),
            GroupChange::Promote { id, replacing } => Self::Promote(wire::PromoteMember {
                id: id.get(),
                replacing: replacing.map_or(0, NodeId::get),
            }),
            GroupChange::Remove { id } => Self::Remove(wire::RemoveMember { id: id.get() }),
        }
    }
}

fn group_from_wire(server: String, response: wire::GetGroupResponse) -> MetadataGroup {
    let leader = Some(NodeId::new(response.leader)).filter(|leader| leader.get() != 0);
    MetadataGroup {
        server,
        responder_id: NodeId::new(response.responder),
        leader,
        term: response.term,
        commit: LogIndex::new(response.commit),
        applied: LogIndex::new(response.applied),
        log_first: LogIndex::new(response.log_first),
        log_last: LogIndex::new(response.log_last),
        log_bytes: response.log_bytes,
        members: response
            .members
            .into_iter()
            .map(|m| member_from_wire(m, leader))
            .collect(),
        removed: response.removed.into_iter().map(NodeId::new).collect(),
    }
}

fn member_from_wire(member_from_wire: wire::GroupMember, leader: Option<NodeId>) -> GroupMember {
    let id = NodeId::new(member_from_wire.id);
    let role = match (member_from_wire.voter, member_from_wire.outgoing) {
        _ if leader == Some(id) => GroupRole::Leader,
        (true, _) => GroupRole::Voter,
        (false, true) => GroupRole::Outgoing,
        (false, false) => GroupRole::Learner,
    };
    let progress = member_from_wire.progress.map(|progress| GroupProgress {
        matched: LogIndex::new(progress.matched),
        snapshot: progress.snapshot,
        active: progress.active,
    });
    GroupMember {
        id,
        address: member_from_wire.address,
        role,
        progress,
    }
}

fn deadline_millis(time_left: Duration) -> u64 {
    // Give the server a slightly earlier deadline, so that its error arrives before the client
    // times out.
    let time_left = time_left.saturating_sub(Duration::from_millis(200));
    u64::try_from(time_left.as_millis())
        .unwrap_or(u64::MAX)
        .max(1)
}
