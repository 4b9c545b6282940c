//! Invariant: each term has at most one leader.

use std::collections::BTreeMap;

use arustio_types::NodeId;

use super::{Checked, InvariantViolation};
use crate::consensus::test_access::PeerState;
use crate::store::RaftRole;

#[derive(Debug, Default)]
pub(super) struct OneLeader(BTreeMap<u64, NodeId>);

impl OneLeader {
    pub(super) fn check(&mut self, id: NodeId, state: &PeerState) -> Checked<()> {
        if state.role != RaftRole::Leader {
            return Ok(());
        }
        let leader = *self.0.entry(state.term).or_insert(id);
        if leader == id {
            Ok(())
        } else {
            Err(InvariantViolation::new(
                "one leader per term",
                format!(
                    "members {leader} and {id} are both leaders in term {}",
                    state.term
                ),
            ))
        }
    }
}
