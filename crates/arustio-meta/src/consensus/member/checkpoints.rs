//! Detects diverged replicas by comparing state hashes at agreed log entries.
//!
//! A *state checkpoint* is a log entry at which every member records the hash of its state. Each
//! periodic checkpoint carries the leader's hash from the previous one, and a member whose own hash
//! differed stops. A checkpoint that an operator requests carries no hash, so a diverged member
//! keeps running and can report its own.

use std::collections::VecDeque;
use std::mem;

use arustio_types::LogIndex;

use super::Member;
use crate::consensus::{ReplySender, StateCheckpoint, fail_all};
use crate::error::{FatalError, StoreError};
use crate::state_machine::StateMachine;

/// Number of state checkpoints (hashes of the state at a log index) that a member retains. A small
/// number is enough: callers fetch a checkpoint within seconds, and creating one takes at least a
/// Raft round trip.
const MAX_CHECKPOINTS: usize = 64;

/// A member's recent state checkpoints (hashes of its state at a log index), and the callers
/// waiting for one.
#[derive(Debug)]
pub(super) struct StateCheckpoints {
    /// The most recently recorded state hashes with their log indexes, oldest first.
    recorded: VecDeque<StateCheckpoint>,
    /// The applied log index at the time of the last state hash check, which is either proposing a
    /// checkpoint entry or recording the hash at one. The next periodic check is scheduled from
    /// this index.
    last_requested: LogIndex,
    /// Callers that have requested a state hash, and whose checkpoint log entry has not been
    /// proposed yet. Each caller needs a checkpoint after the given log index.
    requested: Vec<(LogIndex, ReplySender<StateCheckpoint>)>,
    /// Callers that have requested a state hash, and whose checkpoint log entry has been proposed
    /// but not applied yet. Each caller needs a checkpoint after the given log index.
    proposed: Vec<(LogIndex, ReplySender<StateCheckpoint>)>,
    /// Callers waiting for the state hash that is recorded at exactly the given log index.
    waiting: Vec<(LogIndex, ReplySender<StateCheckpoint>)>,
}

impl StateCheckpoints {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self {
            recorded: VecDeque::new(),
            last_requested: applied,
            requested: Vec::new(),
            proposed: Vec::new(),
            waiting: Vec::new(),
        }
    }

    fn get(&self, index: LogIndex) -> Option<StateCheckpoint> {
        let mut recorded = self.recorded.iter();
        recorded
            .find(|checkpoint| checkpoint.index == index)
            .copied()
    }

    fn record(&mut self, checkpoint: StateCheckpoint) {
        self.last_requested = checkpoint.index;
        self.recorded.push_back(checkpoint);
        if self.recorded.len() > MAX_CHECKPOINTS {
            self.recorded.pop_front();
        }
        let served = |(after, _): &mut (LogIndex, _)| checkpoint.index > *after;
        for (_, reply) in self.proposed.extract_if(.., served) {
            let _ = reply.send(Ok(checkpoint));
        }
        self.respond_to_waiters(checkpoint.index);
    }

    /// Responds to the callers that are waiting for the state hash at a specific log index, if that
    /// index is at most `applied`.
    fn respond_to_waiters(&mut self, applied: LogIndex) {
        for (index, reply) in mem::take(&mut self.waiting) {
            match self.get(index) {
                Some(checkpoint) => drop(reply.send(Ok(checkpoint))),
                None if index <= applied => {
                    drop(reply.send(Err(StoreError::NoCheckpoint { index })))
                }
                None => self.waiting.push((index, reply)),
            }
        }
    }

    /// Discards all recorded checkpoints after a snapshot at index `applied` has replaced the
    /// state.
    pub(super) fn reset(&mut self, applied: LogIndex) {
        self.recorded.clear();
        self.last_requested = applied;
        self.respond_to_waiters(applied);
    }

    /// Fails all requests for a new checkpoint with `error`, because this member is no longer the
    /// leader.
    pub(super) fn fail_requested(&mut self, error: &StoreError) {
        let requested = self.requested.drain(..).chain(self.proposed.drain(..));
        fail_all(requested.map(|(_, reply)| reply), error);
    }

    pub(super) fn fail_all(&mut self, error: &StoreError) {
        self.fail_requested(error);
        fail_all(self.waiting.drain(..).map(|(_, reply)| reply), error);
    }

    /// Drops requests whose callers have stopped waiting.
    pub(super) fn sweep(&mut self) {
        for waiting in [&mut self.requested, &mut self.proposed, &mut self.waiting] {
            waiting.retain(|(_, reply)| !reply.is_closed());
        }
    }

    /// Returns the number of waiting callers.
    pub(super) fn len(&self) -> usize {
        self.requested.len() + self.proposed.len() + self.waiting.len()
    }
}

impl<S: StateMachine> Member<S> {
    /// Queues a request for a state checkpoint: a new log entry at which every member records a
    /// hash of its state. `reply` receives this member's hash.
    pub(super) fn request_checkpoint(&mut self, reply: ReplySender<StateCheckpoint>) {
        if let Some(reply) = self.require_leader(reply) {
            let (_, last, _) = self.peer.log_range();
            self.checkpoints.requested.push((last, reply));
        }
    }

    /// Sends the state checkpoint (the hash of the state) recorded at log index `index` to `reply`,
    /// once that entry is applied.
    pub(super) fn checkpoint_at(&mut self, index: LogIndex, reply: ReplySender<StateCheckpoint>) {
        self.checkpoints.waiting.push((index, reply));
        self.checkpoints.respond_to_waiters(self.applied);
    }

    /// Applies a state checkpoint entry: compares the leader's `hash` at the earlier checkpoint
    /// `index` with this replica's, then records the current hash. Fails if the hashes differ.
    pub(super) fn apply_checkpoint(
        &mut self,
        index: LogIndex,
        hash: u128,
    ) -> Result<(), FatalError> {
        if self
            .checkpoints
            .get(index)
            .is_some_and(|ours| ours.hash != hash)
        {
            return Err(FatalError::Diverged {
                member: self.peer.status().member,
                index,
            });
        }
        if let Some(hash) = self.machine.read().hash() {
            let index = self.applied;
            self.checkpoints.record(StateCheckpoint { index, hash });
        }
        Ok(())
    }

    /// Proposes a state checkpoint, a log entry at which all members hash their state to detect
    /// divergence. Only the leader does this. A checkpoint is due if a caller has requested one, or
    /// if `check_every` entries have been applied since the last checkpoint.
    pub(super) fn propose_checkpoint_if_due(&mut self) {
        let applied = self.applied.get();
        let since = applied - self.checkpoints.last_requested.get().min(applied);
        let regular = since >= self.config.tuning.check_every;
        let due = regular || !self.checkpoints.requested.is_empty();
        if !self.was_leader || !due || self.machine.read().hash().is_none() {
            return;
        }
        let last = self.checkpoints.recorded.back().filter(|_| regular);
        let (index, hash) = last
            .map(|checkpoint| (checkpoint.index, checkpoint.hash))
            .unwrap_or_default();
        if self.peer.propose_checkpoint(index, hash).is_ok() {
            self.checkpoints.last_requested = self.applied;
            let requested = mem::take(&mut self.checkpoints.requested);
            self.checkpoints.proposed.extend(requested);
        }
    }
}
