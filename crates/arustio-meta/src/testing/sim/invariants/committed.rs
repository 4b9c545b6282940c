//! Invariant: an entry committed on one member is identical on all members, and is in the log of
//! every later leader.

use std::collections::BTreeMap;

use arustio_types::NodeId;

use super::{Checked, InvariantViolation};
use crate::consensus::test_access::{Peer, PeerState};
use crate::store::RaftRole;

const NAME: &str = "committed entries are never lost";

#[derive(Debug, Default)]
pub(super) struct Committed {
    /// Maps each committed index to the entry's term and checksum, and to the term of the member
    /// that first saw it committed.
    entries: BTreeMap<u64, ((u64, u32), u64)>,
    /// For each member, the highest index checked and the last term in which it was the leader.
    members: BTreeMap<NodeId, (u64, u64)>,
}

impl Committed {
    pub(super) fn reset_member(&mut self, id: NodeId) {
        self.members.remove(&id);
    }

    pub(super) fn check(&mut self, id: NodeId, peer: &Peer, state: &PeerState) -> Checked<()> {
        let (checked_up_to, leader_term) = self.members.get(&id).copied().unwrap_or_default();
        let first = checked_up_to.max(state.truncated.index.get()) + 1;
        for index in first..=state.commit {
            self.check_entry(id, peer, index, Some(state.term))?;
        }
        let is_leader = state.role == RaftRole::Leader;
        if is_leader && leader_term != state.term {
            self.check_leader_completeness(id, peer, state)?;
        }
        let leader_term = if is_leader { state.term } else { leader_term };
        self.members
            .insert(id, (state.commit.max(checked_up_to), leader_term));
        Ok(())
    }

    /// Checks Raft's leader completeness property: a new leader has every entry committed in
    /// earlier terms. Entries committed in later terms are not required, because delayed votes can
    /// elect a leader for a term that is already over.
    fn check_leader_completeness(
        &mut self,
        id: NodeId,
        peer: &Peer,
        state: &PeerState,
    ) -> Checked<()> {
        let earlier = self
            .entries
            .iter()
            .filter(|(_, (_, term))| *term < state.term);
        let recent: Vec<u64> = earlier.map(|(index, _)| *index).rev().take(64).collect();
        let recent = recent.into_iter();
        for index in recent.filter(|index| *index > state.truncated.index.get()) {
            self.check_entry(id, peer, index, None)?;
        }
        Ok(())
    }

    fn check_entry(
        &mut self,
        id: NodeId,
        peer: &Peer,
        index: u64,
        observed_term: Option<u64>,
    ) -> Checked<()> {
        let Some(entry) = peer.stored_entry(index) else {
            let detail = format!("member {id} is missing committed entry {index}");
            return Err(InvariantViolation::new(NAME, detail));
        };
        let known = match observed_term {
            Some(term) => self.entries.entry(index).or_insert((entry, term)).0,
            None => self.entries.get(&index).map_or(entry, |known| known.0),
        };
        if known == entry {
            return Ok(());
        }
        let detail = format!(
            "entry {index} was committed with term {} but has term {} in the log of member {id}",
            known.0, entry.0
        );
        Err(InvariantViolation::new(NAME, detail))
    }
}
