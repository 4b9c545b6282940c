//! The admin service, with which operators inspect and change the cluster.
//!
//! Each Raft request maps to one call to the consensus layer, which decides whether to reject it.
//! Only the leader accepts changes, so followers forward them. Any server forwards a request that
//! is addressed to another member. An accepted change continues even if its caller stops waiting,
//! so this service never retries.
//!
//! Backup and verification of the metadata are in `state`. They read a copy of the state, so
//! that they do not block the server.

mod nodes;
mod state;
mod state_scan;
pub(crate) mod summary;

use std::sync::Arc;
use std::time::Duration;

use arustio_meta::Consensus;
use arustio_meta::consensus::{GroupStatus, Membership, MembershipChange};
use arustio_meta::namespace::Namespace;
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_server::AdminService;
use arustio_proto::admin::v1::change_membership_request::Change as WireChange;
use arustio_proto::failure::Failure;
use arustio_types::{ErrorKind, NodeId, SystemClock, WallClock as _};
use async_trait::async_trait;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

pub(crate) use state_scan::StateScanner;

use super::{map_store_result, require_leader, required};
use crate::deferred::Deferred;
use crate::node::MetadataNode;
use crate::statuses::Statuses;
use arustio_service::auth::audit::Audit;
use arustio_service::auth::caller::Caller;
use arustio_service::net::dial::is_address;
use state_scan::ResponseStream;

/// Timeout for an admin request that does not specify one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Upper limit on the timeout of an admin request.
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of characters of an invalid address that are quoted in an error message.
const MAX_ADDRESS_DISPLAY_LEN: usize = 259;

/// The implementation of the admin gRPC service.
#[derive(Debug)]
pub(crate) struct AdminHandler {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) statuses: Statuses,
    pub(crate) audit: Audit,
    pub(crate) scanner: StateScanner,
}

#[async_trait]
impl AdminService for AdminHandler {
    async fn get_group(
        &self,
        _: Request<wire::GetGroupRequest>,
    ) -> Result<Response<wire::GetGroupResponse>, Status> {
        let store = self.store()?;
        let group = map_store_result(store, store.group_status().await)?;
        Ok(Response::new(encode_group(&group)))
    }

    async fn get_server_status(
        &self,
        request: Request<wire::GetServerStatusRequest>,
    ) -> Result<Response<wire::GetServerStatusResponse>, Status> {
        let node = self.addressed_node(request.get_ref().member)?;
        Ok(Response::new(self.statuses.collect(node).await))
    }

    async fn change_membership(
        &self,
        request: Request<wire::ChangeMembershipRequest>,
    ) -> Result<Response<wire::ChangeMembershipResponse>, Status> {
        let (caller, request) = Caller::take(request)?;
        let (action, target) = describe_change(request.change.as_ref());
        let work = async {
            let change = decode_change(request.change)?;
            let deadline = request_timeout(request.deadline_millis);
            let store = self.store()?;
            let members = map_store_result(store, store.change_membership(change, deadline).await)?;
            // The change is committed, so return at least the membership if the status is
            // unavailable.
            let group = match store.group_status().await {
                Ok(group_status) => encode_group(&group_status),
                Err(_) => wire::GetGroupResponse {
                    responder: store.identity().member.get(),
                    members: encode_members(&members, &[]),
                    ..wire::GetGroupResponse::default()
                },
            };
            Ok(wire::ChangeMembershipResponse { group: Some(group) })
        };
        let work = self.audit.run(&caller, action, target, work);
        Ok(Response::new(work.await?))
    }

    async fn transfer_leadership(
        &self,
        request: Request<wire::TransferLeadershipRequest>,
    ) -> Result<Response<wire::TransferLeadershipResponse>, Status> {
        let (caller, request) = Caller::take(request)?;
        let work = async {
            let deadline = request_timeout(request.deadline_millis);
            let store = self.store()?;
            let transferred = store
                .transfer_leadership(optional_member_id(request.to), deadline)
                .await;
            let leader = map_store_result(store, transferred)?.get();
            Ok(wire::TransferLeadershipResponse { leader })
        };
        let target = member_target(request.to);
        let work = self.audit.run(&caller, "raft.transfer", target, work);
        Ok(Response::new(work.await?))
    }

    async fn create_snapshot(
        &self,
        request: Request<wire::CreateSnapshotRequest>,
    ) -> Result<Response<wire::CreateSnapshotResponse>, Status> {
        let deadline = request_timeout(request.get_ref().deadline_millis);
        let work = async {
            let store = self.store()?;
            let position = map_store_result(store, store.snapshot(deadline).await)?;
            Ok(wire::CreateSnapshotResponse {
                responder: store.identity().member.get(),
                index: position.index.get(),
            })
        };
        let caller = Caller::of(&request)?;
        let work = self.audit.run(caller, "raft.snapshot", String::new(), work);
        Ok(Response::new(work.await?))
    }

    type BackUpStateStream = ResponseStream<wire::BackUpStateResponse>;

    async fn back_up_state(
        &self,
        request: Request<wire::BackUpStateRequest>,
    ) -> Result<Response<Self::BackUpStateStream>, Status> {
        let (caller, request) = Caller::take(request)?;
        let target = member_target(request.member);
        let work = self.back_up(request);
        let work = self.audit.run(&caller, "metadata.backup", target, work);
        Ok(Response::new(work.await?))
    }

    type VerifyStateStream = ResponseStream<wire::VerifyStateResponse>;

    async fn verify_state(
        &self,
        request: Request<wire::VerifyStateRequest>,
    ) -> Result<Response<Self::VerifyStateStream>, Status> {
        let (caller, request) = Caller::take(request)?;
        let target = member_target(request.member);
        let work = async { self.verify(request) };
        let work = self.audit.run(&caller, "metadata.verify", target, work);
        Ok(Response::new(work.await?))
    }

    async fn create_checkpoint(
        &self,
        request: Request<wire::CreateCheckpointRequest>,
    ) -> Result<Response<wire::CreateCheckpointResponse>, Status> {
        let (caller, request) = Caller::take(request)?;
        let work = self.append_checkpoint(request);
        let work = (self.audit).run(&caller, "metadata.checkpoint", String::new(), work);
        Ok(Response::new(work.await?))
    }

    async fn get_checkpoint(
        &self,
        request: Request<wire::GetCheckpointRequest>,
    ) -> Result<Response<wire::GetCheckpointResponse>, Status> {
        let request = request.into_inner();
        Ok(Response::new(self.read_checkpoint(request).await?))
    }

    async fn list_nodes(
        &self,
        _: Request<wire::ListNodesRequest>,
    ) -> Result<Response<wire::ListNodesResponse>, Status> {
        Ok(Response::new(self.node_list().await?))
    }

    async fn change_node(
        &self,
        request: Request<wire::ChangeNodeRequest>,
    ) -> Result<Response<wire::ChangeNodeResponse>, Status> {
        let (caller, request) = Caller::take(request)?;
        let work = self.apply_node_change(&caller, request);
        Ok(Response::new(work.await?))
    }

    async fn get_summary(
        &self,
        _: Request<wire::GetSummaryRequest>,
    ) -> Result<Response<wire::GetSummaryResponse>, Status> {
        let node = self.node.get_or_unavailable()?;
        Ok(Response::new(summary::summary_of(node).await?))
    }

    async fn list_clients(
        &self,
        _: Request<wire::ListClientsRequest>,
    ) -> Result<Response<wire::ListClientsResponse>, Status> {
        let metadata = self.node.get_or_unavailable()?;
        let live_nodes = summary::live_nodes(metadata).await?;
        let ledger = metadata.usage.ledger(require_leader(&metadata.store)?.term);
        let response = ledger.clients.list(&live_nodes, Instant::now());
        Ok(Response::new(response))
    }

    async fn get_traffic_history(
        &self,
        _: Request<wire::GetTrafficHistoryRequest>,
    ) -> Result<Response<wire::GetTrafficHistoryResponse>, Status> {
        let metadata = self.node.get_or_unavailable()?;
        let mut ledger = metadata.usage.ledger(require_leader(&metadata.store)?.term);
        let response = ledger.history(Instant::now(), SystemClock.now());
        Ok(Response::new(response))
    }
}

impl AdminHandler {
    fn store(&self) -> Result<&Consensus<Namespace>, Failure> {
        Ok(&self.node.get_or_unavailable()?.store)
    }
}

pub(crate) fn encode_group(group_status: &GroupStatus) -> wire::GetGroupResponse {
    let status = &group_status.status;
    wire::GetGroupResponse {
        responder: status.member.get(),
        leader: status.leader.map_or(0, NodeId::get),
        term: status.term,
        commit: status.commit.get(),
        applied: status.applied.get(),
        log_first: group_status.log_first.get(),
        log_last: group_status.log_last.get(),
        log_bytes: group_status.log_bytes,
        members: encode_members(
            &group_status.membership,
            &replication_progress(group_status),
        ),
        removed: group_status
            .membership
            .removed
            .iter()
            .map(|id| id.get())
            .collect(),
    }
}

/// Returns the replication progress of every member, including the leader. Empty unless this server
/// is the leader.
fn replication_progress(group_status: &GroupStatus) -> Vec<(NodeId, wire::GroupProgress)> {
    let status = &group_status.status;
    if status.leader != Some(status.member) {
        return Vec::new();
    }
    let leader_progress = wire::GroupProgress {
        matched: group_status.log_last.get(),
        snapshot: false,
        active: true,
    };
    let others = group_status.progress.iter().map(|member| {
        let progress = wire::GroupProgress {
            matched: member.matched.get(),
            snapshot: member.snapshot,
            active: member.active,
        };
        (member.id, progress)
    });
    others
        .filter(|(id, _)| *id != status.member)
        .chain([(status.member, leader_progress)])
        .collect()
}

fn encode_members(
    members: &Membership,
    progress: &[(NodeId, wire::GroupProgress)],
) -> Vec<wire::GroupMember> {
    let all = members.voters.union(&members.outgoing).copied();
    let all: std::collections::BTreeSet<_> = all.chain(members.learners.iter().copied()).collect();
    let member = |id: NodeId| wire::GroupMember {
        id: id.get(),
        address: members.address(id).unwrap_or_default().to_owned(),
        voter: members.voters.contains(&id),
        outgoing: members.outgoing.contains(&id),
        progress: progress
            .iter()
            .find(|(progress_id, _)| *progress_id == id)
            .map(|(_, progress)| *progress),
    };
    all.into_iter().map(member).collect()
}

/// Returns the action and target of a membership change, for the audit log.
fn describe_change(change: Option<&WireChange>) -> (&'static str, String) {
    match change {
        Some(WireChange::Add(add)) => ("raft.add", format!("member {} at {}", add.id, add.address)),
        Some(WireChange::Promote(promote)) if promote.replacing != 0 => {
            let target = format!("member {} replacing {}", promote.id, promote.replacing);
            ("raft.promote", target)
        }
        Some(WireChange::Promote(promote)) => ("raft.promote", member_target(promote.id)),
        Some(WireChange::Remove(remove)) => ("raft.remove", member_target(remove.id)),
        None => ("raft.change", String::new()),
    }
}

/// Formats a member ID field for the audit log.
fn member_target(number: u64) -> String {
    optional_member_id(number).map_or_else(String::new, |id| format!("member {id}"))
}

fn decode_change(request: Option<WireChange>) -> Result<MembershipChange, Failure> {
    Ok(match required(request, "the change")? {
        WireChange::Add(add) => MembershipChange::AddLearner {
            id: NodeId::new(add.id),
            address: validate_address(add.address)?,
        },
        WireChange::Promote(promote) => MembershipChange::Promote {
            id: NodeId::new(promote.id),
            replacing: optional_member_id(promote.replacing),
        },
        WireChange::Remove(remove) => MembershipChange::Remove {
            id: NodeId::new(remove.id),
        },
    })
}

/// Checks that `text` is a `host:port` address before it is permanently recorded in the Raft log.
fn validate_address(text: String) -> Result<String, Failure> {
    if is_address(&text) {
        return Ok(text);
    }
    let message = format!(
        "{:?} is not an address at which other servers can reach the new member; use host:port, \
         such as node4:7411",
        text.chars()
            .take(MAX_ADDRESS_DISPLAY_LEN)
            .collect::<String>()
    );
    Err(Failure::new(ErrorKind::InvalidArgument, message))
}

/// Converts a member ID field, in which 0 means unset.
fn optional_member_id(number: u64) -> Option<NodeId> {
    (number != 0).then(|| NodeId::new(number))
}

fn request_timeout(deadline_millis: u64) -> Duration {
    match deadline_millis {
        0 => DEFAULT_TIMEOUT,
        millis => Duration::from_millis(millis).min(MAX_TIMEOUT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_member_addresses_are_rejected() {
        for valid in ["node4:7411", "10.0.0.4:1", "[::1]:7411"] {
            assert_eq!(validate_address(valid.to_owned()), Ok(valid.to_owned()));
        }
        let long = format!("{}:1", "x".repeat(300));
        for bad in [
            "",
            "node4",
            ":7411",
            "node4:0",
            "http://a:1",
            "a b:1",
            &long,
        ] {
            let failure = validate_address(bad.to_owned()).unwrap_err();
            assert_eq!(failure.kind, ErrorKind::InvalidArgument, "{bad}");
        }
    }

    #[test]
    fn request_timeout_has_a_default_and_a_maximum() {
        assert_eq!(request_timeout(0), DEFAULT_TIMEOUT);
        assert_eq!(request_timeout(u64::MAX), MAX_TIMEOUT);
    }
}
