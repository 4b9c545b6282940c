//! Tracks membership changes and leadership transfers until they complete.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use arustio_types::{ErrorKind, NodeId};

use super::Member;
use crate::consensus::codec::Tag;
use crate::consensus::membership::{Membership, MembershipChange, Rejection};
use crate::consensus::{ReplySender, fail_all};
use crate::error::StoreError;
use crate::state_machine::StateMachine;
use crate::store::RaftRole;

/// First sequence number in the request IDs (tags) of membership changes. It is high enough that
/// these IDs never collide with the IDs of commands.
const FIRST_CHANGE_SEQUENCE: u64 = 1 << 63;

/// Callers waiting for a membership change or a leadership transfer.
#[derive(Debug)]
pub(super) struct PendingChanges {
    last_tag: Tag,
    waiting: Vec<(Tag, ReplySender<Arc<Membership>>)>,
    /// Callers whose change is applied, and who wait for the group to leave the joint
    /// configuration.
    in_joint_config: Vec<ReplySender<Arc<Membership>>>,
    transfer: Option<(NodeId, ReplySender<NodeId>)>,
}

impl PendingChanges {
    pub(super) fn new(run: u64) -> Self {
        Self {
            last_tag: Tag {
                run,
                sequence: FIRST_CHANGE_SEQUENCE,
            },
            waiting: Vec::new(),
            in_joint_config: Vec::new(),
            transfer: None,
        }
    }

    /// Fails all pending membership changes with `error`, because their outcome can no longer be
    /// observed.
    pub(super) fn fail_all(&mut self, error: &StoreError) {
        let waiting = self.waiting.drain(..).map(|(_, reply)| reply);
        fail_all(waiting.chain(self.in_joint_config.drain(..)), error);
    }
}

impl<S: StateMachine> Member<S> {
    pub(super) fn propose_change(
        &mut self,
        propose_change: &MembershipChange,
        reply: ReplySender<Arc<Membership>>,
    ) {
        let Some(reply) = self.require_leader(reply) else {
            return;
        };
        let tag = self.changes.last_tag.next();
        match self.peer.propose_change(propose_change, tag) {
            Ok(()) => self.changes.waiting.push((tag, reply)),
            Err(rejection) => drop(reply.send(Err(to_store_error(rejection)))),
        }
    }

    /// Handles the result of applying a membership change entry, which is the new membership or a
    /// rejection.
    pub(super) fn changed(
        &mut self,
        tag: Option<Tag>,
        changed: &Result<Arc<Membership>, Rejection>,
    ) {
        let has_tag = |(waiting_tag, _): &mut (Tag, _)| Some(*waiting_tag) == tag;
        let reply = self.changes.waiting.extract_if(.., has_tag).next();
        let reply = reply.map(|(_, reply)| reply);
        match changed {
            Ok(members) => {
                self.changes.in_joint_config.extend(reply);
                self.members_changed(members);
            }
            Err(rejection) => {
                let rejection = to_store_error(rejection.clone());
                reply.map(|reply| reply.send(Err(rejection)));
            }
        }
    }

    /// Notifies the transport of a new membership, and responds to the waiting callers unless it is
    /// a joint configuration.
    pub(super) fn members_changed(&mut self, members: &Arc<Membership>) {
        let numbers =
            |ids: &BTreeSet<NodeId>| -> Vec<u64> { ids.iter().map(|id| id.get()).collect() };
        tracing::info!( voters = ?numbers(&members.voters), outgoing = ?numbers(&members.outgoing), learners = ?numbers(&members.learners),
            "the Raft group's membership changed"
        );
        self.transport.members(members);
        self.removed |= members.removed.contains(&self.peer.status().member);
        if members.is_joint() {
            return;
        }
        for reply in mem::take(&mut self.changes.in_joint_config) {
            let _ = reply.send(Ok(Arc::clone(members)));
        }
    }

    pub(super) fn transfer(&mut self, to: Option<NodeId>, reply: ReplySender<NodeId>) {
        let Some(reply) = self.require_leader(reply) else {
            return;
        };
        match self.peer.transfer(to) {
            Ok(to) if to == self.peer.status().member => drop(reply.send(Ok(to))),
            Ok(to) => self.changes.transfer = Some((to, reply)),
            Err(rejection) => drop(reply.send(Err(to_store_error(rejection)))),
        }
    }

    /// Responds to a pending leadership transfer if it has completed or was aborted. Called on
    /// every tick.
    pub(super) fn poll_transfer(&mut self) {
        let status = self.peer.status();
        let transferring = self.peer.is_transferring();
        let is_finished = |(to, _): &mut (NodeId, ReplySender<NodeId>)| {
            let aborted = status.role == RaftRole::Leader && !transferring;
            status.leader == Some(*to) || aborted
        };
        let Some((to, reply)) = self.changes.transfer.take_if(is_finished) else {
            return;
        };
        let result = match status.leader {
            Some(leader) if leader == to => Ok(to),
            _ => Err(StoreError::ChangeRejected {
                kind: ErrorKind::Unavailable,
                reason: format!(
                    "member {to} did not take over in time, so member {} is still the leader; \
                     check that member {to} is reachable and caught up with: arustio admin raft \
                     list",
                    status.member
                ),
            }),
        };
        let _ = reply.send(result);
    }
}

fn to_store_error(rejection: Rejection) -> StoreError {
    StoreError::ChangeRejected {
        kind: rejection.kind,
        reason: rejection.reason,
    }
}
