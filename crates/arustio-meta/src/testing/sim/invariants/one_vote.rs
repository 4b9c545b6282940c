//! Invariant: a member votes for at most one candidate per term, despite crashes, lost writes and
//! snapshot installations. A vote that it has sent is on its disk after every restart.

use std::collections::BTreeMap;

use arustio_types::NodeId;

use super::{Checked, InvariantViolation};
use crate::consensus::test_access::PeerState;

const NAME: &str = "one vote per term";

/// The candidate that each member voted for, by term.
#[derive(Debug, Default)]
pub(super) struct OneVote(BTreeMap<NodeId, BTreeMap<u64, u64>>);

impl OneVote {
    pub(super) fn on_vote(&mut self, id: NodeId, term: u64, candidate: u64) -> Checked<()> {
        let votes = self.0.entry(id).or_default();
        let vote = *votes.entry(term).or_insert(candidate);
        if vote == candidate {
            return Ok(());
        }
        let detail = format!("member {id} voted for {vote} and for {candidate} in term {term}");
        Err(InvariantViolation::new(NAME, detail))
    }

    pub(super) fn on_restart(&self, id: NodeId, state: &PeerState) -> Checked<()> {
        let last = self.0.get(&id).and_then(BTreeMap::last_key_value);
        let Some((&term, &candidate)) = last else {
            return Ok(());
        };
        let stored = state.stored_term;
        let vote = state.stored_vote;
        if stored > term || (stored == term && vote == candidate) {
            return Ok(());
        }
        let detail = format!(
            "member {id} voted for {candidate} in term {term} but restarted in term {stored} \
             with a vote for {vote}"
        );
        Err(InvariantViolation::new(NAME, detail))
    }
}
