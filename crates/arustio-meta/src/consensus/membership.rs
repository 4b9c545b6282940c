//! The membership of the Raft group, and the rules for changing it.
//!
//! The membership is part of the replicated state. Every change is a log entry, and the state
//! machine stores the result as opaque bytes in the same batch as that entry's position. After a
//! restart or a snapshot installation, a member therefore has the membership for exactly its
//! applied position.
//!
//! A new member starts as a *learner*, which receives the log but does not vote, and is promoted to
//! *voter* once it has nearly caught up. Replacing a voter promotes one member and removes another
//! in one step, through a joint configuration that requires a quorum of both the old and the new
//! voters (Raft thesis, section 4.3).
//!
//! The ID of a removed member is never reused, and each member is bound to the data directory that
//! it first joined with. A member that returns with an empty directory has lost its votes and must
//! not participate under its old ID.

use std::collections::{BTreeMap, BTreeSet};

use arustio_types::{ErrorKind, NodeId};
use raft::eraftpb::ConfState;

use crate::state_machine::FeatureLevel;

pub use arustio_types::cluster::MemberInfo;

/// The members of a Raft group and their roles.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Membership {
    /// The voting members.
    pub voters: BTreeSet<NodeId>,
    /// The voters of the old configuration during a joint configuration, and otherwise empty. While
    /// there are any, a quorum of them must also agree.
    pub outgoing: BTreeSet<NodeId>,
    /// The learners, which receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: BTreeSet<NodeId>,
    /// Whether the joint configuration is left automatically as soon as it has been entered.
    pub auto_leave: bool,
    /// The address and data directory ID of each member.
    pub members: BTreeMap<NodeId, MemberInfo>,
    /// IDs of removed members, which must never be reused.
    pub removed: BTreeSet<NodeId>,
    /// The highest feature level (version of the rules for applying log entries) that each member
    /// supports. A member that is not in the map supports only the first level.
    pub levels: BTreeMap<NodeId, FeatureLevel>,
    /// The feature level (version of the rules for applying log entries) that the group uses. It
    /// rises once all members support a higher level, and never decreases.
    pub level: FeatureLevel,
}

/// A change to the membership of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a new member as a learner.
    AddLearner {
        /// The new member's ID, which must never have been used before.
        id: NodeId,
        /// The new member's gRPC address as `host:port`.
        address: String,
    },
    /// Promotes a learner to a voter.
    Promote {
        /// The learner to promote.
        id: NodeId,
        /// A voter to remove in the same step.
        replacing: Option<NodeId>,
    },
    /// Promotes two learners in one step, through a joint configuration. This takes a group from one
    /// voter to three without a stage of two, in which the failure of either would stop it.
    PromotePair {
        /// The learners to promote, which must differ.
        ids: [NodeId; 2],
    },
    /// Removes a member permanently.
    Remove {
        /// The member to remove.
        id: NodeId,
    },
    /// Records which data directory a member uses, so that the member ID cannot be used with
    /// another directory. Also updates the member's address and the highest feature level (version
    /// of the rules for applying log entries) that the member supports.
    Bind {
        /// The member whose data directory is being recorded.
        id: NodeId,
        /// The random ID of the member's data directory.
        instance: u128,
        /// The member's gRPC address as `host:port`.
        address: String,
        /// The highest feature level (version of the rules for applying log entries) that the
        /// member supports.
        level: FeatureLevel,
    },
}

/// The reason a membership change was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// The error kind, which determines how the caller should react.
    pub(crate) kind: ErrorKind,
    /// A human-readable explanation.
    pub(crate) reason: String,
}

impl Rejection {
    pub(crate) fn new(kind: ErrorKind, reason: impl Into<String>) -> Self {
        Self {
            kind,
            reason: reason.into(),
        }
    }
}

impl Membership {
    /// Creates the initial membership of a new group, in which all `members` are voters.
    pub fn with_voters(members: impl IntoIterator<Item = (NodeId, MemberInfo)>) -> Self {
        let members: BTreeMap<_, _> = members.into_iter().collect();
        Self {
            voters: members.keys().copied().collect(),
            members,
            ..Self::default()
        }
    }

    /// Returns whether the group is in a joint configuration, which needs a quorum of both the old
    /// and the new voters.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether `id` is a voter in the current or the outgoing configuration.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Returns whether `id` is a voter or a learner in the group.
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// Returns all voters and learners except `local_id`.
    pub fn others(&self, local_id: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        let all = self.voters.union(&self.outgoing).copied();
        let all: BTreeSet<_> = all.chain(self.learners.iter().copied()).collect();
        all.into_iter().filter(move |id| *id != local_id)
    }

    /// Returns the gRPC address of member `id`, or `None` if it is unknown.
    pub fn address(&self, id: NodeId) -> Option<&str> {
        let info = self.members.get(&id)?;
        (!info.address.is_empty()).then_some(info.address.as_str())
    }

    /// Returns the highest feature level (version of the rules for applying log entries) that
    /// member `id` supports.
    pub fn supported_level(&self, id: NodeId) -> FeatureLevel {
        self.levels.get(&id).copied().unwrap_or_default()
    }

    /// Raises the group's feature level (the version of the rules for applying log entries) to the
    /// highest that all members support. The level never decreases, because the state may hold data
    /// that a lower level cannot represent.
    fn raise_level(&mut self) {
        let min_level = self
            .members
            .keys()
            .map(|id| self.supported_level(*id))
            .min();
        self.level = self.level.max(min_level.unwrap_or_default());
    }

    /// Converts the membership to a raft-rs `ConfState`.
    pub(crate) fn conf_state(&self) -> ConfState {
        let numbers = |set: &BTreeSet<NodeId>| set.iter().map(|id| id.get()).collect();
        ConfState {
            voters: numbers(&self.voters),
            voters_outgoing: numbers(&self.outgoing),
            learners: numbers(&self.learners),
            learners_next: numbers(&self.learners_next),
            auto_leave: self.auto_leave,
        }
    }

    /// Updates the membership to the `state` that raft-rs produced by applying `change`.
    pub(crate) fn apply_conf_state(
        &mut self,
        state: &ConfState,
        change: Option<&MembershipChange>,
    ) {
        let set = |numbers: &[u64]| numbers.iter().map(|id| NodeId::new(*id)).collect();
        self.voters = set(&state.voters);
        self.outgoing = set(&state.voters_outgoing);
        self.learners = set(&state.learners);
        self.learners_next = set(&state.learners_next);
        self.auto_leave = state.auto_leave;
        if let Some(MembershipChange::AddLearner { id, address }) = change {
            let info = MemberInfo {
                address: address.clone(),
                instance: 0,
            };
            self.members.insert(*id, info);
        }
        let known = self.members.keys().copied();
        let removed: Vec<_> = known.filter(|id| !self.contains(*id)).collect();
        for id in removed {
            self.members.remove(&id);
            self.levels.remove(&id);
            self.removed.insert(id);
        }
        self.raise_level();
    }

    /// Records that member `id` uses the data directory with the ID `instance`, and updates its
    /// address and its supported feature level (version of the rules for applying entries). Fails
    /// if the member is unknown, is bound to another directory, or does not support the group's
    /// level.
    pub(crate) fn bind(
        &mut self,
        id: NodeId,
        instance: u128,
        address: &str,
        level: FeatureLevel,
    ) -> Result<(), Rejection> {
        self.check_bind(id, instance, level)?;
        if let Some(info) = self.members.get_mut(&id) {
            info.instance = instance;
            address.clone_into(&mut info.address);
            self.levels.insert(id, level);
            self.raise_level();
        }
        Ok(())
    }

    /// Checks that `change` is valid for this membership. It does not check what only the leader
    /// knows, namely which members are caught up and responding.
    pub(crate) fn check(&self, change: &MembershipChange) -> Result<(), Rejection> {
        match change {
            MembershipChange::AddLearner { id, address } => self.check_add(*id, address),
            MembershipChange::Promote { id, replacing } => self.check_promote(*id, *replacing),
            MembershipChange::PromotePair { ids } if ids[0] == ids[1] => {
                Err(invalid("the two members to promote must differ"))
            }
            MembershipChange::PromotePair { ids } => {
                ids.iter().try_for_each(|id| self.check_promote(*id, None))
            }
            MembershipChange::Remove { id } => self.check_remove(*id),
            MembershipChange::Bind {
                id,
                instance,
                level,
                ..
            } => self.check_bind(*id, *instance, *level),
        }
    }

    fn check_add(&self, id: NodeId, address: &str) -> Result<(), Rejection> {
        if id.get() == 0 {
            return Err(invalid("0 is not a valid member ID; choose another"));
        }
        if self.removed.contains(&id) {
            return Err(invalid(format!(
                "member {id} was removed, and its ID cannot be reused; choose another"
            )));
        }
        if self.contains(id) {
            return Err(Rejection::new(
                ErrorKind::AlreadyExists,
                format!("member {id} is already in the Raft group"),
            ));
        }
        if address.is_empty() {
            return Err(invalid(
                "the new member's address is missing; specify it as host:port",
            ));
        }
        match self
            .members
            .iter()
            .find(|(_, info)| info.address == address)
        {
            Some((other, _)) => Err(invalid(format!(
                "{address} is already the address of member {other}; remove that member first"
            ))),
            None => Ok(()),
        }
    }

    fn check_promote(&self, id: NodeId, replacing: Option<NodeId>) -> Result<(), Rejection> {
        self.check_known(id)?;
        if self.is_voter(id) {
            return Err(Rejection::new(
                ErrorKind::AlreadyExists,
                format!("member {id} is already a voter"),
            ));
        }
        match replacing {
            Some(old) if !self.voters.contains(&old) => Err(invalid(format!(
                "cannot replace member {old} because it is not a voter"
            ))),
            _ => Ok(()),
        }
    }

    fn check_remove(&self, id: NodeId) -> Result<(), Rejection> {
        self.check_known(id)?;
        if self.voters.len() == 1 && self.voters.contains(&id) {
            return Err(Rejection::new(
                ErrorKind::Conflict,
                format!("member {id} is the only voter; promote another member first"),
            ));
        }
        Ok(())
    }

    fn check_bind(&self, id: NodeId, instance: u128, level: FeatureLevel) -> Result<(), Rejection> {
        self.check_known(id)?;
        if level < self.level {
            return Err(Rejection::new(
                ErrorKind::Conflict,
                format!(
                    "the Raft group is at feature level {}, but the release on member {id} \
                     supports only up to level {}: upgrade it to the release that the other \
                     members run",
                    self.level.get(),
                    level.get()
                ),
            ));
        }
        let bound_instance = self.members.get(&id).map_or(0, |info| info.instance);
        if instance == 0 || bound_instance == 0 || bound_instance == instance {
            return Ok(());
        }
        Err(Rejection::new(
            ErrorKind::Conflict,
            format!(
                "member {id} is bound to a different data directory. A member that lost its \
                 directory has also lost its votes and must not rejoin with the same ID: remove \
                 it (arustio admin raft remove {id}), add it with a new ID (arustio admin raft \
                 add NEW ADDRESS), and start it with that ID and an empty directory"
            ),
        ))
    }

    fn check_known(&self, id: NodeId) -> Result<(), Rejection> {
        if self.removed.contains(&id) {
            return Err(Rejection::new(
                ErrorKind::NotFound,
                format!("member {id} was removed from the Raft group; add it with a new ID"),
            ));
        }
        if self.contains(id) {
            return Ok(());
        }
        Err(Rejection::new(
            ErrorKind::NotFound,
            format!("the Raft group has no member {id}; see: arustio admin raft list"),
        ))
    }
}

fn invalid(reason: impl Into<String>) -> Rejection {
    Rejection::new(ErrorKind::InvalidArgument, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> NodeId {
        NodeId::new(number)
    }

    fn group() -> Membership {
        let info = |number: u64| MemberInfo {
            address: format!("host{number}:1"),
            instance: u128::from(number),
        };
        Membership::with_voters((1..=3).map(|number| (id(number), info(number))))
    }

    #[test]
    fn membership_encoding_round_trips() {
        let mut group = group();
        group.removed.insert(id(9));
        group.learners.insert(id(4));
        group.members.insert(id(4), MemberInfo::default());
        assert_eq!(Membership::decode(&group.encode()).unwrap(), group);
    }

    #[test]
    fn removed_member_id_cannot_be_reused() {
        let mut group = group();
        let mut state = group.conf_state();
        state.voters.retain(|voter| *voter != 3);
        group.apply_conf_state(&state, Some(&MembershipChange::Remove { id: id(3) }));
        assert!(!group.contains(id(3)) && group.removed.contains(&id(3)));
        let address = "host9:1".to_owned();
        let again = MembershipChange::AddLearner { id: id(3), address };
        let rejection = group.check(&again).unwrap_err();
        assert!(
            rejection.reason.contains("ID cannot be reused"),
            "{rejection:?}"
        );
    }

    #[test]
    fn binding_a_wiped_data_directory_fails_with_instructions() {
        let mut group = group();
        group
            .bind(id(2), 2, "elsewhere:1", FeatureLevel::FIRST)
            .unwrap();
        assert_eq!(group.address(id(2)), Some("elsewhere:1"));
        let rejection = group
            .bind(id(2), 77, "elsewhere:1", FeatureLevel::FIRST)
            .unwrap_err();
        assert!(rejection.reason.contains("raft remove 2"), "{rejection:?}");
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let group = group();
        let rejection_kind = |change| group.check(&change).unwrap_err().kind;
        let address = "host2:1".to_owned();
        assert_eq!(
            rejection_kind(MembershipChange::AddLearner { id: id(4), address }),
            ErrorKind::InvalidArgument
        );
        let replacing = None;
        assert_eq!(
            rejection_kind(MembershipChange::Promote {
                id: id(4),
                replacing
            }),
            ErrorKind::NotFound
        );
        assert_eq!(
            rejection_kind(MembershipChange::Promote {
                id: id(1),
                replacing
            }),
            ErrorKind::AlreadyExists
        );
        let single_member = Membership::with_voters([(id(1), MemberInfo::default())]);
        let rejection = single_member
            .check(&MembershipChange::Remove { id: id(1) })
            .unwrap_err();
        assert_eq!(rejection.kind, ErrorKind::Conflict);
    }
}
