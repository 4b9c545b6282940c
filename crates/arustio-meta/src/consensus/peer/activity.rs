//! Tracks which members have responded to this one recently.
//!
//! The Raft library has a similar flag, `recent_active`, but clears it at every quorum check. A
//! healthy member then appears unreachable until its next heartbeat response, so that flag cannot
//! be used for reports or to check membership changes.

use std::collections::BTreeMap;

use arustio_types::NodeId;
use raft::eraftpb::{Message, MessageType};

/// The Raft message types that mark their sender as active. Only responses prove that messages
/// arrive in both directions: a member that cannot receive still sends pre-vote requests.
const RESPONSES: [MessageType; 3] = [
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestVoteResponse,
];

/// The age of each active member's last response, in ticks.
#[derive(Debug)]
pub(super) struct MemberActivity {
    idle_ticks: BTreeMap<NodeId, usize>,
    max_idle_ticks: usize,
}

impl MemberActivity {
    /// Creates a tracker in which a member stays active for two election timeouts, which is the
    /// longest that a follower waits for its leader.
    pub(super) fn new(election_ticks: usize) -> Self {
        Self {
            idle_ticks: BTreeMap::new(),
            max_idle_ticks: 2 * election_ticks,
        }
    }

    /// Marks the sender as active if `message` is a response in the current `term`.
    pub(super) fn observe(&mut self, message: &Message, term: u64) {
        let is_response = RESPONSES
            .map(|kind| kind as i32)
            .contains(&message.msg_type);
        if is_response && message.term == term {
            self.idle_ticks.insert(NodeId::new(message.from), 0);
        }
    }

    /// Advances the clock by one tick and drops members that have been idle for too long.
    pub(super) fn tick(&mut self) {
        self.idle_ticks.retain(|_, idle| {
            *idle += 1;
            *idle < self.max_idle_ticks
        });
    }

    /// Returns the number of ticks since the member's last response, or `None` if it is inactive.
    pub(super) fn idle_ticks(&self, id: NodeId) -> Option<usize> {
        self.idle_ticks.get(&id).copied()
    }

    /// Returns whether the member has responded recently.
    pub(super) fn is_active(&self, id: NodeId) -> bool {
        self.idle_ticks.contains_key(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_in_the_current_term_makes_a_member_active() {
        let is_active_after = |kind: MessageType, term| {
            let message = Message {
                msg_type: kind as i32,
                from: 2,
                term,
                ..Message::default()
            };
            let mut activity = MemberActivity::new(12);
            activity.observe(&message, 5);
            activity.is_active(NodeId::new(2))
        };
        assert!(is_active_after(MessageType::MsgHeartbeatResponse, 5));
        assert!(!is_active_after(MessageType::MsgHeartbeatResponse, 4));
        assert!(!is_active_after(MessageType::MsgRequestPreVote, 5));
    }
}
