//! Invariants checked after every simulation step, one per file. The checkers do not rely on the
//! logic under test. They use only observable facts: what is on disk, what was sent and what was
//! applied.

pub(super) mod applied_once;
pub(super) mod cached_reads;
pub(super) mod committed;
pub(super) mod durable_acks;
pub(super) mod log_matching;
pub(super) mod next_index;
pub(super) mod objects;
pub(super) mod one_executor;
pub(super) mod one_leader;
pub(super) mod one_vote;
pub(super) mod sessions;

use std::fmt;

use arustio_types::NodeId;

use super::observed::AppliedEntry;
use crate::consensus::test_access::{Peer, PeerState, Promise};

/// A violation of a simulation invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation {
    /// Name of the violated invariant.
    pub invariant: &'static str,
    /// Description of how the invariant was violated.
    pub detail: String,
}

impl InvariantViolation {
    pub(super) fn new(invariant: &'static str, detail: String) -> Self {
        Self { invariant, detail }
    }
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" does not hold: {}", self.invariant, self.detail)
    }
}

pub(super) type Checked<T> = Result<T, InvariantViolation>;

/// The invariant checkers for the Raft group, with their accumulated state.
#[derive(Debug, Default)]
pub(super) struct Invariants {
    leaders: one_leader::OneLeader,
    votes: one_vote::OneVote,
    acks: durable_acks::DurableAcks,
    logs: log_matching::LogMatching,
    committed: committed::Committed,
    applied_once: applied_once::AppliedOnce,
    sessions: sessions::Sessions,
}

impl Invariants {
    /// Checks the Raft invariants on a member's state after it has processed a batch of work.
    pub(super) fn on_round(&mut self, id: NodeId, peer: &Peer) -> Checked<()> {
        let state = peer.inspect();
        next_index::check(id, &state)?;
        self.leaders.check(id, &state)?;
        self.logs.check(id, peer, &state)?;
        self.committed.check(id, peer, &state)
    }

    /// Checks and records a vote or log acknowledgment that a member sends.
    pub(super) fn on_promise(&mut self, id: NodeId, promise: Promise) -> Checked<()> {
        match promise {
            Promise::Vote { term, candidate } => self.votes.on_vote(id, term, candidate),
            Promise::Stored { term, index } => {
                self.acks.on_ack(id, term, index);
                Ok(())
            }
        }
    }

    /// Checks the state that a member recovered from disk after a crash.
    pub(super) fn on_restart(&mut self, id: NodeId, state: &PeerState) -> Checked<()> {
        self.logs.reset_member(id);
        self.committed.reset_member(id);
        self.votes.on_restart(id, state)?;
        self.acks.on_restart(id, state)
    }

    /// Checks a newly committed entry and its outcome.
    pub(super) fn on_commit(&mut self, record: &AppliedEntry) -> Checked<()> {
        let Some((context, command)) = applied_once::request(record) else {
            return Ok(());
        };
        self.applied_once.on_commit(record, &context, &command)?;
        self.sessions.on_commit(record, &context, &command)
    }
}
