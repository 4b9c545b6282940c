//! Validates, proposes and applies membership changes and leadership transfers.

use std::cmp::Reverse;
use std::sync::Arc;

use arustio_types::{ErrorKind, LogIndex, NodeId};
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry};
use raft::{ProgressState, StateRole};

use super::{MemberProgress, Peer, ProposeError, raft_error};
use crate::consensus::codec::{self, Tag};
use crate::consensus::membership::{Membership, MembershipChange, Rejection};
use crate::error::FatalError;

impl Peer {
    /// Validates a membership change and appends it to the leader's log.
    pub(crate) fn propose_change(
        &mut self,
        change: &MembershipChange,
        tag: Tag,
    ) -> Result<(), Rejection> {
        self.members.check(change)?;
        self.check_change(change)?;
        let result = match change {
            MembershipChange::Bind { .. } => self.append(vec![Entry {
                data: codec::encode_bind(change),
                context: tag.to_bytes(),
                ..Entry::default()
            }]),
            MembershipChange::AddLearner { .. }
            | MembershipChange::Promote { .. }
            | MembershipChange::PromotePair { .. }
            | MembershipChange::Remove { .. } => {
                let change_v2 = conf_change(change);
                let result = self.node.propose_conf_change(tag.to_bytes(), change_v2);
                self.randomize_election_timeout();
                result.map_err(|_| ProposeError::Busy)
            }
        };
        let busy = "a leadership transfer is in progress, or too many entries are waiting for a \
                    quorum; retry later";
        result.map_err(|_| Rejection::new(ErrorKind::Unavailable, busy))
    }

    /// Checks a membership change against what only the leader knows: whether another change is
    /// pending, and which members are caught up and responding.
    fn check_change(&self, change: &MembershipChange) -> Result<(), Rejection> {
        let raft = &self.node.raft;
        if !raft.apply_to_current_term() || raft.has_pending_conf() || self.members.is_joint() {
            let reason = "another membership change is in progress; retry when it has finished";
            return Err(Rejection::new(ErrorKind::Unavailable, reason));
        }
        match change {
            MembershipChange::AddLearner { .. } | MembershipChange::Bind { .. } => Ok(()),
            MembershipChange::Promote { id, replacing } => {
                self.reject_removing_leader(*replacing)?;
                self.check_caught_up(*id)?;
                self.check_quorum(*replacing, &[*id])
            }
            MembershipChange::PromotePair { ids } => {
                ids.iter().try_for_each(|id| self.check_caught_up(*id))?;
                self.check_quorum(None, ids)
            }
            MembershipChange::Remove { id } => {
                self.reject_removing_leader(Some(*id))?;
                self.check_quorum(Some(*id), &[])
            }
        }
    }

    fn reject_removing_leader(&self, leaving: Option<NodeId>) -> Result<(), Rejection> {
        if leaving != Some(self.identity.member) {
            return Ok(());
        }
        let reason = format!(
            "member {} is the leader; transfer leadership first: arustio admin raft transfer",
            self.identity.member
        );
        Err(Rejection::new(ErrorKind::Conflict, reason))
    }

    fn check_caught_up(&self, id: NodeId) -> Result<(), Rejection> {
        let last = self.node.raft.raft_log.last_index();
        let progress = self.node.raft.prs().get(id.get());
        let matched = progress.map_or(0, |progress| progress.matched);
        let active = self.activity.is_active(id);
        if active && matched > 0 && last - matched <= self.promote_lag {
            return Ok(());
        }
        let reason = match (active, matched) {
            (false, _) => format!("member {id} is not responding; is its server running?"),
            (true, 0) => format!("member {id} is still receiving its first snapshot; retry later"),
            (true, _) => format!(
                "member {id} is {} entries behind, but at most {} are allowed; retry later",
                last - matched,
                self.promote_lag
            ),
        };
        Err(Rejection::new(ErrorKind::Unavailable, reason))
    }

    /// Checks that a quorum of the voters would be responding after a membership change that
    /// removes the voter `leaving` and adds the voters `joining`.
    fn check_quorum(&self, leaving: Option<NodeId>, joining: &[NodeId]) -> Result<(), Rejection> {
        let staying = self.members.voters.iter().copied();
        let staying = staying
            .filter(|id| Some(*id) != leaving)
            .chain(joining.iter().copied());
        let mut all = 0;
        let mut active = 0;
        for id in staying {
            all += 1;
            active += usize::from(self.is_responsive(id));
        }
        if active > all / 2 {
            return Ok(());
        }
        let reason = format!(
            "only {active} of the {all} remaining voters are responding, so the Raft group \
             would lose its quorum; restart the others or add new members first"
        );
        Err(Rejection::new(ErrorKind::Conflict, reason))
    }

    fn is_responsive(&self, id: NodeId) -> bool {
        id == self.identity.member || self.activity.is_active(id)
    }

    /// Starts a leadership transfer to the voter `to`, or to the most up-to-date active voter for
    /// `None`, and returns the target. A transfer to this member itself is a no-op.
    pub(crate) fn transfer(&mut self, to: Option<NodeId>) -> Result<NodeId, Rejection> {
        let local_id = self.identity.member;
        let to = match to {
            Some(to) if !self.members.voters.contains(&to) => {
                let reason = format!("member {to} is not a voter, so it cannot become the leader");
                return Err(Rejection::new(ErrorKind::InvalidArgument, reason));
            }
            Some(to) => to,
            None => self.most_up_to_date_voter().ok_or_else(|| {
                let reason = "cannot transfer leadership because no other voter is responding";
                Rejection::new(ErrorKind::Conflict, reason)
            })?,
        };
        if to != local_id {
            self.node.transfer_leader(to.get());
            self.randomize_election_timeout();
        }
        Ok(to)
    }

    fn most_up_to_date_voter(&self) -> Option<NodeId> {
        let others = self.progress().into_iter();
        let voters = others.filter(|other| other.active && self.members.is_voter(other.id));
        voters
            .max_by_key(|other| (other.matched, Reverse(self.activity.idle_ticks(other.id))))
            .map(|other| other.id)
    }

    /// Returns whether a leadership transfer is in progress.
    pub(crate) fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Returns the replication progress of the other members, or an empty list unless this member
    /// is the leader.
    pub(crate) fn progress(&self) -> Vec<MemberProgress> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        let mut others: Vec<_> = others
            .map(|(id, progress)| MemberProgress {
                id: NodeId::new(*id),
                matched: LogIndex::new(progress.matched),
                snapshot: progress.state == ProgressState::Snapshot,
                active: self.activity.is_active(NodeId::new(*id)),
            })
            .collect();
        others.sort_by_key(|other| other.id);
        others
    }

    /// Returns the group's membership as of the last committed entry that was handed to the state
    /// machine.
    pub(crate) fn members(&self) -> &Arc<Membership> {
        &self.members
    }

    /// Returns the log's first index, last index and approximate size in bytes.
    pub(crate) fn log_range(&self) -> (LogIndex, LogIndex, u64) {
        let log = self.node.store();
        let first = LogIndex::new(log.truncated().index.get() + 1);
        (first, log.last().index, log.bytes())
    }

    pub(super) fn bind(&mut self, change: &MembershipChange) -> Result<Arc<Membership>, Rejection> {
        if let MembershipChange::Bind {
            id,
            instance,
            address,
            level,
        } = change
        {
            Arc::make_mut(&mut self.members).bind(*id, *instance, address, *level)?;
        }
        Ok(Arc::clone(&self.members))
    }

    pub(super) fn change_members(&mut self, entry: &Entry) -> Result<Arc<Membership>, FatalError> {
        let change_v2 = codec::decode_conf_change(&entry.data)?;
        let change = match change_v2.context.as_slice() {
            [] => None,
            bytes => Some(codec::decode_change(bytes)?),
        };
        let state = self
            .node
            .apply_conf_change(&change_v2)
            .map_err(|error| raft_error("apply a membership change", &error))?;
        Arc::make_mut(&mut self.members).apply_conf_state(&state, change.as_ref());
        Ok(Arc::clone(&self.members))
    }
}

/// Converts a membership change to its raft-rs representation.
fn conf_change(change: &MembershipChange) -> ConfChangeV2 {
    let single = |id: NodeId, kind| {
        let mut single = ConfChangeSingle {
            node_id: id.get(),
            ..ConfChangeSingle::default()
        };
        single.set_change_type(kind);
        single
    };
    let changes = match change {
        MembershipChange::AddLearner { id, .. } => {
            vec![single(*id, ConfChangeType::AddLearnerNode)]
        }
        MembershipChange::Promote { id, replacing } => {
            let removal = replacing.map(|old| single(old, ConfChangeType::RemoveNode));
            let mut changes = vec![single(*id, ConfChangeType::AddNode)];
            changes.extend(removal);
            changes
        }
        MembershipChange::PromotePair { ids } => {
            ids.map(|id| single(id, ConfChangeType::AddNode)).into()
        }
        MembershipChange::Remove { id } => vec![single(*id, ConfChangeType::RemoveNode)],
        MembershipChange::Bind { .. } => Vec::new(),
    };
    let mut change_v2 = ConfChangeV2 {
        changes,
        context: codec::encode_change(change),
        ..ConfChangeV2::default()
    };
    // A single change is applied in one step. Several go through a joint configuration, which
    // raft-rs leaves automatically.
    change_v2.set_transition(ConfChangeTransition::Auto);
    change_v2
}
