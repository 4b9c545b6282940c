//! A Raft member without its thread: the peer, the state machine and all pending requests.
//!
//! The consensus thread drives this type, and so do tests that step it and crash it at every write.
//! Handling an input only queues work. [`Member::run`] then runs rounds until nothing is left to
//! do. Each round does one synced write for everything queued, applies one slice of committed
//! entries, and sends the responses.

use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{LogIndex, NodeId};
use parking_lot::RwLock;

use crate::config::CheckedMetaConfig;
use crate::consensus::codec::Tag;
use crate::consensus::membership::{Membership, MembershipChange};
use crate::consensus::peer::{
    CommittedEntry, EntryKind, Outgoing, Peer, Proposal, ProposeError, StartedRound,
};
use crate::consensus::proposal::Proposals;
use crate::consensus::read::Reads;
use crate::consensus::snapshot::{SnapshotDir, SnapshotPreparer, StateCopy};
use crate::consensus::transport::RaftTransport;
use crate::consensus::{GroupStatus, ReplySender, StateCheckpoint};
use crate::error::{FatalError, StoreError};
use crate::mutation::{Mutation, Mutations};
use crate::state_machine::{LogEntry, LogPosition, StateMachine, StateMachineError};
use crate::store::{Proposed, RaftRole, StoreStatus};

mod changes;
mod checkpoints;
mod compaction;
mod snapshots;

use changes::PendingChanges;
use checkpoints::StateCheckpoints;
use compaction::Compaction;
use snapshots::Snapshots;

/// A request or event that a Raft member handles.
#[derive(Debug)]
pub(crate) enum Input<O> {
    /// Proposes an encoded command.
    Propose(Vec<u8>, ReplySender<Proposed<O>>),
    /// Waits until the state is current enough for a linearizable read.
    Read(ReplySender<()>),
    /// Waits until the entry at the given index has been applied.
    ReadAt(LogIndex, ReplySender<()>),
    /// An encoded Raft message from another member.
    Step(Vec<u8>),
    /// Proposes a membership change.
    MembershipChange(MembershipChange, ReplySender<Arc<Membership>>),
    /// Transfers leadership to the given voter, or to the most up-to-date voter for `None`.
    Transfer(Option<NodeId>, ReplySender<NodeId>),
    /// Creates a snapshot and compacts the log up to it.
    Snapshot(ReplySender<LogPosition>),
    /// Creates a point-in-time copy of the state for inspection.
    Copy(ReplySender<StateCopy>),
    /// Proposes a state checkpoint, a new entry at which every member records its state hash.
    CreateCheckpoint(ReplySender<StateCheckpoint>),
    /// Requests the state checkpoint (a hash of the whole state) that this member recorded at the
    /// given log index.
    CheckpointAt(LogIndex, ReplySender<StateCheckpoint>),
    /// Requests the status of the Raft group.
    Group(ReplySender<GroupStatus>),
    /// The background flush that precedes a snapshot has finished, with this result.
    Flushed(Result<(), StateMachineError>),
    /// A snapshot was received: its encoded Raft message and its staged directory.
    SnapshotReceived(Vec<u8>, SnapshotDir),
    /// A snapshot transfer to the given member has ended. `true` means that the snapshot arrived.
    SnapshotSent(NodeId, bool),
    /// A message could not be delivered to the given member.
    Unreachable(NodeId),
    /// Another member reported that this member was removed from the group.
    Removed,
}

/// A Raft member without its thread: the protocol state, the state machine and all pending
/// requests.
#[derive(Debug)]
pub(crate) struct Member<S: StateMachine> {
    peer: Peer,
    machine: Arc<RwLock<S>>,
    transport: Arc<dyn RaftTransport>,
    proposals: Proposals<S::Outcome>,
    reads: Reads,
    /// Commands to append to the Raft log in the next batch. `queued_bytes` is their total size.
    queued: Vec<Proposal>,
    queued_bytes: usize,
    config: CheckedMetaConfig,
    applied: LogIndex,
    was_leader: bool,
    changes: PendingChanges,
    snapshots: Snapshots,
    compaction: Compaction,
    /// Free space on the log engine's disk in bytes, as of the last tick.
    free_space: u64,
    checkpoints: StateCheckpoints,
    removed: bool,
    mutations: Mutations,
}

/// What a Raft member needs in addition to its protocol state and its state machine.
#[derive(Debug)]
pub(crate) struct MemberDeps {
    pub(crate) transport: Arc<dyn RaftTransport>,
    pub(crate) preparer: Box<dyn SnapshotPreparer>,
    /// The directory in which snapshots are created.
    pub(crate) snapshot_dir: PathBuf,
    /// A random ID that distinguishes this run of the process from all others.
    pub(crate) run: u64,
}

impl<S: StateMachine> Member<S> {
    pub(crate) fn new(
        config: &CheckedMetaConfig,
        peer: Peer,
        machine: Arc<RwLock<S>>,
        deps: MemberDeps,
    ) -> Self {
        let applied = machine.read().applied().position.index;
        deps.transport.members(peer.members());
        Self {
            free_space: peer.free_space(),
            peer,
            machine,
            transport: deps.transport,
            proposals: Proposals::new(deps.run),
            reads: Reads::new(deps.run),
            queued: Vec::new(),
            queued_bytes: 0,
            config: config.clone(),
            applied,
            was_leader: false,
            changes: PendingChanges::new(deps.run),
            snapshots: Snapshots::new(deps.preparer, deps.snapshot_dir),
            compaction: Compaction::default(),
            checkpoints: StateCheckpoints::new(applied),
            removed: false,
            mutations: Mutations::default(),
        }
    }

    /// Enables deliberate protocol bugs, for mutation testing.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn set_mutations(&mut self, mutations: Mutations) {
        self.mutations = mutations;
        self.peer.set_mutations(mutations);
    }

    /// Returns this member's Raft protocol state, for inspection by tests.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Starts an election immediately if this member is the only voter, instead of waiting for the
    /// election timeout.
    pub(crate) fn start(&mut self) -> Result<(), FatalError> {
        if self.peer.is_sole_voter() {
            self.peer.campaign()
        } else {
            Ok(())
        }
    }

    /// Handles a request or event by queuing the work for it. Returns `true` if the next log write
    /// still has capacity for more commands.
    pub(crate) fn handle(&mut self, input: Input<S::Outcome>) -> bool {
        match input {
            Input::Propose(_, reply) if self.is_full() => {
                let _ = reply.send(Err(self.busy()));
            }
            Input::Read(reply) | Input::ReadAt(_, reply) if self.is_full() => {
                let _ = reply.send(Err(self.busy()));
            }
            Input::CreateCheckpoint(reply) | Input::CheckpointAt(_, reply) if self.is_full() => {
                let _ = reply.send(Err(self.busy()));
            }
            Input::Propose(payload, reply) => {
                let tag = self.proposals.register(reply);
                self.queued_bytes += payload.len();
                self.queued.push(Proposal { tag, payload });
            }
            Input::Read(reply) if self.mutations.has(Mutation::ReadWithoutIndex) => {
                let _ = reply.send(Ok(()));
            }
            Input::Read(reply) => self.reads.wait(reply),
            Input::ReadAt(index, reply) => self.reads.wait_for(index, reply),
            Input::Step(bytes) => {
                if let Err(reason) = self.peer.step(&bytes) {
                    tracing::warn!(reason, "dropped a Raft message from another member");
                }
            }
            Input::MembershipChange(change, reply) => self.propose_change(&change, reply),
            Input::Transfer(to, reply) => self.transfer(to, reply),
            Input::Snapshot(reply) => self.snapshots.snapshot_requests.push(reply),
            Input::Copy(reply) => self.snapshots.copy_requests.push(reply),
            Input::CreateCheckpoint(reply) => self.request_checkpoint(reply),
            Input::CheckpointAt(index, reply) => self.checkpoint_at(index, reply),
            Input::Group(reply) => drop(reply.send(Ok(self.group_status()))),
            Input::Flushed(result) => self.snapshots.flush_result = Some(result),
            Input::SnapshotReceived(bytes, dir) => {
                self.snapshots.arrived = Some((bytes, dir));
            }
            Input::SnapshotSent(id, arrived) => self.peer.snapshot_sent(id, arrived),
            Input::Unreachable(id) => self.peer.report_unreachable(id),
            Input::Removed => self.removed = true,
        }
        (self.queued_bytes as u64) < self.config.tuning.max_batch.get()
    }

    /// Advances the Raft clock by one tick and runs periodic maintenance.
    pub(crate) fn tick(&mut self) {
        self.peer.tick();
        self.proposals.sweep();
        self.reads.sweep();
        self.checkpoints.sweep();
        self.poll_transfer();
        self.update_catch_up_progress();
        self.free_space = self.peer.free_space();
        let max_idle_ticks = self.config.election_ticks();
        self.snapshots
            .release_if_idle(&mut self.peer, max_idle_ticks);
        if let Some(tag) = self.reads.tick() {
            self.peer.request_read_index(tag);
        }
    }

    /// Repeatedly writes queued entries to the log, applies committed ones and sends responses,
    /// until no work is left. `now` is the current time of the monotonic clock.
    pub(crate) fn run(&mut self, now: Duration) -> Result<(), FatalError> {
        self.propose(now);
        self.step_arrived_snapshot();
        loop {
            if let Some(tag) = self.reads.next_request() {
                self.peer.request_read_index(tag);
            }
            while let Some(started) = self.peer.begin() {
                self.round(started)?;
            }
            self.reads.applied(self.applied);
            self.propose_checkpoint_if_due();
            // Loop again for reads that arrived while a ReadIndex request was in flight.
            if !self.peer.has_work() && !self.reads.can_send_request() {
                break;
            }
        }
        self.snapshots.received.clear();
        self.create_snapshot_if_needed()?;
        self.compact()?;
        if self.removed {
            Err(FatalError::Removed {
                member: self.peer.status().member,
            })
        } else {
            Ok(())
        }
    }

    fn round(&mut self, mut started: StartedRound) -> Result<(), FatalError> {
        self.dispatch(mem::take(&mut started.send_now));
        let installed = match &started.install {
            Some(install) => Some(self.install(install)?),
            None => None,
        };
        let effects = self.peer.finish(started)?;
        if let Some(index) = installed {
            self.peer.applied(index);
            self.members_changed(&Arc::clone(self.peer.members()));
        }
        self.dispatch(effects.send);
        self.apply(&effects.committed)?;
        for (tag, index) in effects.reads {
            self.reads.on_response(tag, index);
        }
        self.check_leadership_loss();
        Ok(())
    }

    fn dispatch(&mut self, messages: Vec<Outgoing>) {
        for Outgoing { envelope, snapshot } in messages {
            let Some(position) = snapshot else {
                self.transport.send(envelope);
                continue;
            };
            let to = envelope.to;
            match self.snapshots.outgoing(envelope, position) {
                Some(shipment) => {
                    self.compaction.track_catch_up(to, position.index);
                    self.transport.send_snapshot(shipment);
                }
                None => self.peer.snapshot_sent(to, false),
            }
        }
    }

    fn propose(&mut self, now: Duration) {
        if self.queued.is_empty() {
            return;
        }
        let queued = mem::take(&mut self.queued);
        self.queued_bytes = 0;
        let tags: Vec<Tag> = queued.iter().map(|proposal| proposal.tag).collect();
        let Err(rejection) = self.peer.propose(queued, now) else {
            return;
        };
        let error = match rejection {
            ProposeError::NotLeader(leader) => StoreError::NotLeader { leader },
            ProposeError::Busy => self.busy(),
        };
        for tag in tags {
            self.proposals.complete(tag, Err(error.clone()));
        }
    }

    /// Applies committed entries to the state machine in as few batches as possible. An entry that
    /// records the state hash (a checkpoint) ends a batch, because the hash is available only
    /// between batches.
    fn apply(&mut self, committed: &[CommittedEntry]) -> Result<(), FatalError> {
        let is_checkpoint =
            |entry: &CommittedEntry| matches!(entry.kind, EntryKind::Checkpoint(..));
        for slice in committed.split_inclusive(is_checkpoint) {
            self.apply_slice(slice)?;
            if let Some(CommittedEntry {
                kind: EntryKind::Checkpoint(index, hash),
                ..
            }) = slice.last()
            {
                self.apply_checkpoint(*index, *hash)?;
            }
        }
        Ok(())
    }

    fn apply_slice(&mut self, slice: &[CommittedEntry]) -> Result<(), FatalError> {
        let Some(last) = slice.last() else {
            return Ok(());
        };
        let outcomes = apply_entries(&mut *self.machine.write(), slice)?;
        self.applied = last.position.index;
        self.peer.applied(self.applied);
        for (entry, outcome) in slice.iter().zip(outcomes) {
            if let (Some(tag), Some(outcome)) = (entry.tag, outcome) {
                let position = entry.position;
                let proposed = Proposed { outcome, position };
                self.proposals.complete(tag, Ok(proposed));
            }
            if let EntryKind::Members(changed) = &entry.kind {
                self.changed(entry.tag, changed);
            }
        }
        Ok(())
    }

    /// Fails all pending proposals, membership changes and checkpoint requests if this member has
    /// just lost leadership.
    fn check_leadership_loss(&mut self) {
        let is_leader = self.peer.status().role == RaftRole::Leader;
        if self.was_leader && !is_leader {
            self.proposals.fail_all(&StoreError::LeadershipLost);
            self.changes.fail_all(&StoreError::LeadershipLost);
            self.checkpoints.fail_requested(&StoreError::LeadershipLost);
        }
        self.was_leader = is_leader;
    }

    /// Fails all pending requests with `error`.
    pub(crate) fn fail_all(&mut self, error: &StoreError) {
        self.proposals.fail_all(error);
        self.reads.fail_all(error);
        self.changes.fail_all(error);
        self.snapshots.fail_all(error);
        self.checkpoints.fail_all(error);
    }

    /// Returns `reply` if this member is the leader. Otherwise responds with `NotLeader` and
    /// returns `None`.
    fn require_leader<T>(&self, reply: ReplySender<T>) -> Option<ReplySender<T>> {
        let status = self.peer.status();
        if status.role == RaftRole::Leader {
            return Some(reply);
        }
        let leader = status.leader;
        let _ = reply.send(Err(StoreError::NotLeader { leader }));
        None
    }

    /// Returns the group's current membership.
    pub(crate) fn members(&self) -> &Arc<Membership> {
        self.peer.members()
    }

    fn group_status(&self) -> GroupStatus {
        let (first, last, bytes) = self.peer.log_range();
        GroupStatus {
            status: self.status(),
            membership: Arc::clone(self.peer.members()),
            progress: self.peer.progress(),
            log_first: first,
            log_last: last,
            log_bytes: bytes,
        }
    }

    pub(crate) fn status(&self) -> StoreStatus {
        StoreStatus {
            applied: self.applied,
            ..self.peer.status()
        }
    }

    /// Returns whether the applied state is known to be the latest without contacting a quorum,
    /// which holds only for a leader that is the sole voter.
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.peer.is_sole_leader() && self.applied == self.peer.status().commit
    }

    /// Returns the free space on the log engine's disk in bytes, as of the last tick.
    pub(crate) fn free_space(&self) -> u64 {
        self.free_space
    }

    fn pending_requests(&self) -> usize {
        self.proposals.len() + self.reads.len() + self.checkpoints.len()
    }

    /// Returns whether the limit on pending requests has been reached. Requests do not complete
    /// without a leader or a quorum, so they would otherwise pile up without bound.
    fn is_full(&self) -> bool {
        self.pending_requests() >= self.config.tuning.queue
    }

    fn busy(&self) -> StoreError {
        StoreError::Busy {
            waiting: self.pending_requests(),
        }
    }
}

/// Applies `slice` to `machine` as one batch, and returns the outcome of each entry.
pub(crate) fn apply_entries<S: StateMachine>(
    machine: &mut S,
    slice: &[CommittedEntry],
) -> Result<Vec<Option<S::Outcome>>, StateMachineError> {
    let members: Vec<_> = slice.iter().map(encode_new_membership).collect();
    let entries: Vec<LogEntry<'_>> = slice
        .iter()
        .zip(&members)
        .map(|(entry, members)| LogEntry {
            position: entry.position,
            time: entry.time,
            payload: entry.payload(),
            level: entry.level,
            members: members.as_deref(),
        })
        .collect();
    machine.apply(&entries)
}

/// Returns the encoded membership that results from `entry`, or `None` if the entry does not change
/// it.
fn encode_new_membership(entry: &CommittedEntry) -> Option<Vec<u8>> {
    match &entry.kind {
        EntryKind::Members(Ok(members)) => Some(members.encode()),
        EntryKind::Members(Err(_))
        | EntryKind::Noop
        | EntryKind::Command
        | EntryKind::Checkpoint(..) => None,
    }
}
