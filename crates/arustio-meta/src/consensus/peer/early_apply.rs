//! A deliberate bug for mutation testing: the leader applies and acknowledges its own entries
//! before a quorum has them. It is only used to test that the checkers detect it.

use arustio_types::LogIndex;
use raft::StateRole;
use raft::eraftpb::{Entry, EntryType};

use super::Peer;
use crate::mutation::{Mutation, Mutations};

impl Peer {
    /// Enables deliberate protocol bugs, for mutation testing.
    pub(crate) fn set_mutations(&mut self, mutations: Mutations) {
        self.mutations = mutations;
        self.last_released = self.node.raft.raft_log.applied;
    }

    /// Returns the entries to apply, which are normally the `committed` entries. If a test has
    /// injected the bug of applying before commit, a leader also returns its newly `appended`
    /// entries, each only once.
    pub(super) fn entries_to_apply(
        &mut self,
        appended: &[Entry],
        mut committed: Vec<Entry>,
    ) -> Vec<Entry> {
        if !self.mutations.has(Mutation::AnswerBeforeCommit) {
            return committed;
        }
        let last_committed = committed.last().map(|last| last.index);
        committed.retain(|entry| entry.index > self.last_released);
        self.last_released = self.last_released.max(last_committed.unwrap_or(0));
        if let Some(last_committed) = last_committed.filter(|_| committed.is_empty()) {
            self.node.advance_apply_to(last_committed);
        }
        let is_leader = self.node.raft.state == StateRole::Leader;
        for entry in appended.iter().filter(|_| is_leader) {
            let normal = entry.entry_type == EntryType::EntryNormal as i32;
            if normal && entry.index == self.last_released + 1 {
                self.last_released = entry.index;
                committed.push(entry.clone());
            }
        }
        committed
    }

    /// Returns the applied index to report to raft-rs, which must not exceed the commit index even
    /// when entries were applied early.
    pub(super) fn clamp_to_committed(&self, applied: LogIndex) -> LogIndex {
        if self.mutations.has(Mutation::AnswerBeforeCommit) {
            applied.min(LogIndex::new(self.node.raft.raft_log.committed))
        } else {
            applied
        }
    }
}
