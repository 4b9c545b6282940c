//! Invariant: a leader's next index for a follower is above that follower's match index. raft-rs
//! can violate this (tikv/raft-rs#557), and our workaround restores it by the end of each step.

use arustio_types::NodeId;

use super::{Checked, InvariantViolation};
use crate::consensus::test_access::PeerState;

pub(super) fn check(id: NodeId, state: &PeerState) -> Checked<()> {
    if state.next_too_low {
        Err(InvariantViolation::new(
            "the next index is above the match index",
            format!(
                "the next index is too low on leader {id} in term {}",
                state.term
            ),
        ))
    } else {
        Ok(())
    }
}
