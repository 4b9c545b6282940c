//! Exposes a peer's internal state to tests without using raft-rs types.

use raft::StateRole;
use raft::eraftpb::MessageType;

use super::Peer;
use crate::consensus::codec;
use crate::state_machine::LogPosition;
use crate::store::RaftRole;

/// A view of a peer's Raft state, for checking invariants in tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerState {
    pub(crate) role: RaftRole,
    pub(crate) term: u64,
    /// The term in the persisted hard state.
    pub(crate) stored_term: u64,
    pub(crate) stored_vote: u64,
    pub(crate) commit: u64,
    /// Position of the last entry removed by log compaction.
    pub(crate) truncated: LogPosition,
    pub(crate) last: LogPosition,
    /// Whether this peer is a leader that would resend entries that a member has already
    /// acknowledged (tikv/raft-rs#557).
    pub(crate) next_too_low: bool,
}

/// A durability guarantee that a member gives by sending a Raft message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    /// The sender will not vote for any other candidate in this term.
    Vote { term: u64, candidate: u64 },
    /// The sender has durably stored all entries up to `index`, matching the leader of `term`.
    Stored { term: u64, index: u64 },
}

/// Returns the durability guarantee (a vote, or an acknowledgment of stored entries) that an
/// encoded Raft message to member `to` gives, or `None` if it gives none.
pub(crate) fn promise(bytes: &[u8], to: arustio_types::NodeId) -> Option<Promise> {
    let message = codec::decode_message(bytes, to).ok()?;
    let kind = message.msg_type;
    if kind == MessageType::MsgRequestVote as i32 {
        let term = message.term;
        let candidate = message.from;
        return Some(Promise::Vote { term, candidate });
    }
    if message.reject {
        return None;
    }
    if kind == MessageType::MsgRequestVoteResponse as i32 {
        let term = message.term;
        let candidate = message.to;
        return Some(Promise::Vote { term, candidate });
    }
    if kind == MessageType::MsgAppendResponse as i32 {
        let term = message.term;
        let index = message.index;
        return Some(Promise::Stored { term, index });
    }
    None
}

impl Peer {
    pub(crate) fn inspect(&self) -> PeerState {
        let raft = &self.node.raft;
        let log = self.node.store();
        let is_leader = raft.state == StateRole::Leader;
        let low = |(_, progress): (&u64, &raft::Progress)| progress.next_idx <= progress.matched;
        PeerState {
            role: self.status().role,
            term: raft.term,
            stored_term: log.hard_state().term,
            stored_vote: log.hard_state().vote,
            commit: raft.raft_log.committed,
            truncated: log.truncated(),
            last: log.last(),
            next_too_low: is_leader && raft.prs().iter().any(low),
        }
    }

    /// Returns the number of log entries that are cached in memory.
    #[cfg(test)]
    pub(crate) fn cached_entries(&self) -> usize {
        self.node.store().cached_entries()
    }

    /// Returns the term of the entry at `index` and a CRC-32C of its contents, or `None` if it is
    /// not in the log.
    pub(crate) fn stored_entry(&self, index: u64) -> Option<(u64, u32)> {
        let entry = self.node.store().stored(index)?;
        let sum = crc32c::crc32c_append(crc32c::crc32c(&entry.data), &entry.context);
        Some((entry.term, sum))
    }
}
