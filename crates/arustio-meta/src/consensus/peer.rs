//! A Raft peer as a synchronous state machine: the caller feeds it inputs, and it returns the work
//! to do.
//!
//! The peer owns the raft-rs node and the log. It never waits or reads a clock, and its only
//! randomness comes from the seed it is given, so a test can run thousands of schedules and
//! reproduce any of them.
//!
//! # Order of steps in a round
//!
//! ```text
//! inputs: tick, step, propose, request_read_index, campaign
//!    |
//!    v
//! begin()  -> StartedRound.send_now  a leader's messages, sent in parallel with the disk write
//!          -> StartedRound.install   a snapshot: write the installation marker, install it
//!    |                               in the state machine, then reset the log
//! finish() -> entries and hard state in ONE batch, synced if raft-rs requires it
//!          -> commit index (which raft-rs reports only now), not synced
//!          -> RoundOutput.send       votes and acknowledgments, which require the write
//!          -> RoundOutput.committed  entries to apply
//!          -> RoundOutput.reads      read indexes confirmed by a quorum
//!    |
//! applied() after the state machine has applied the committed entries
//! ```
//!
//! The order matters. Sending `RoundOutput.send` before the sync would acknowledge entries and
//! votes that a crash can lose. Applying entries before the commit index is written would let the
//! state get ahead of the hard state. Passing any input between `begin` and `finish` would corrupt
//! the bookkeeping of raft-rs; [`StartedRound`] does not prevent that, so the single caller must.

mod activity;
#[cfg(any(test, feature = "testing"))]
mod early_apply;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod inspect;
mod membership_changes;
mod timestamps;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{LogIndex, NodeId};
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, HardState, Message, MessageType};
use raft::{RawNode, Ready, SnapshotStatus, StateRole};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::config::CheckedMetaConfig;
use crate::consensus::codec::{self, Payload, Tag};
use crate::consensus::log::{RaftLog, START};
use crate::consensus::membership::{Membership, Rejection};
use crate::consensus::transport::Envelope;
use crate::consensus::{MemberIdentity, log_bridge};
use crate::engine::{Durability, KvEngine};
use crate::error::FatalError;
use crate::mutation::{Mutation, Mutations};
use crate::state_machine::{Applied, FeatureLevel, LogPosition, ReplicatedTime, StateMachine};
use crate::store::{RaftRole, StoreStatus};

/// Maximum amount by which the term of an incoming Raft message may exceed this member's term. No
/// real member misses this many elections. The limit keeps an invalid message from overflowing the
/// term, which would take 2^32 jumps of this size.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// An encoded command waiting to be appended to the log.
#[derive(Debug, Clone)]
pub(crate) struct Proposal {
    pub(crate) tag: Tag,
    pub(crate) payload: Vec<u8>,
}

/// The reason a batch of proposals was rejected. None of them will ever be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProposeError {
    /// This member is not the leader. Holds the current leader, if known.
    NotLeader(Option<NodeId>),
    /// Too much data is uncommitted, or a leadership transfer is in progress.
    Busy,
}

/// A Raft message to send to another member.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) envelope: Envelope,
    /// Position of the snapshot that must be transferred before this message, if there is one.
    pub(crate) snapshot: Option<LogPosition>,
}

/// The first half of a round (the processing of one raft-rs `Ready`): the work to do before writing
/// to the log.
#[derive(Debug)]
pub(crate) struct StartedRound {
    pub(crate) send_now: Vec<Outgoing>,
    /// Position and membership of a received snapshot that must be installed before this batch of
    /// Raft work is written to the log.
    pub(crate) install: Option<(LogPosition, Membership)>,
    ready: Ready,
}

/// The second half of a round (the processing of one raft-rs `Ready`): the work to do after the log
/// has been written.
#[derive(Debug, Default)]
pub(crate) struct RoundOutput {
    /// Raft messages such as votes and acknowledgments, which may only be sent after the log has
    /// been written.
    pub(crate) send: Vec<Outgoing>,
    /// Committed entries to apply, in order.
    pub(crate) committed: Vec<CommittedEntry>,
    /// Completed ReadIndex requests, each with the index that must be applied before reading.
    pub(crate) reads: Vec<(Tag, LogIndex)>,
}

/// A decoded, committed log entry that owns its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommittedEntry {
    pub(crate) position: LogPosition,
    pub(crate) time: ReplicatedTime,
    pub(crate) level: FeatureLevel,
    pub(crate) tag: Option<Tag>,
    pub(crate) kind: EntryKind,
    data: Vec<u8>,
}

/// The kind of a committed entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// An entry internal to Raft that does not affect the state.
    Noop,
    /// A command for the state machine.
    Command,
    /// A membership change. Holds the new membership, or the reason why binding a member to its
    /// data directory was rejected.
    Members(Result<Arc<Membership>, Rejection>),
    /// A state checkpoint, at which every member records a hash of its state. Holds the log index
    /// of an earlier checkpoint and the leader's state hash at that index. Each member compares
    /// that hash with its own.
    Checkpoint(LogIndex, u128),
}

impl CommittedEntry {
    /// Returns the encoded command, or an empty slice if the entry is not a command.
    pub(crate) fn payload(&self) -> &[u8] {
        match self.kind {
            EntryKind::Command => self
                .data
                .get(codec::COMMAND_HEADER_BYTES..)
                .unwrap_or_default(),
            EntryKind::Noop | EntryKind::Members(_) | EntryKind::Checkpoint(..) => &[],
        }
    }
}

/// The replication progress of another member, as tracked by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member's ID.
    pub id: NodeId,
    /// Index of the last entry known to be replicated to the member.
    pub matched: LogIndex,
    /// Whether the member is being sent a snapshot.
    pub snapshot: bool,
    /// Whether the member has responded to the leader within the last two election timeouts.
    pub active: bool,
}

/// The Raft protocol state of one member: a raft-rs node and its log.
#[derive(derive_more::Debug)]
#[debug("Peer {{ status: {:?}, .. }}", self.status())]
pub(crate) struct Peer {
    identity: MemberIdentity,
    node: RawNode<RaftLog>,
    rng: StdRng,
    election_ticks: usize,
    /// The current election timeout in ticks. A new random timeout is chosen whenever the term,
    /// role or leader differs from the values in `last_view`.
    timeout: usize,
    last_view: Option<(u64, StateRole, u64)>,
    timestamps: timestamps::Timestamps,
    activity: activity::MemberActivity,
    /// The group's membership as of the last committed entry that was handed to the state machine.
    members: Arc<Membership>,
    promote_lag: u64,
    /// The number of ReadIndex requests that this process has received as the leader.
    forwarded_reads: u64,
    mutations: Mutations,
    /// Index of the last entry that was handed to the state machine. Used only when a test injects
    /// a bug.
    #[cfg(any(test, feature = "testing"))]
    last_released: u64,
}

impl Peer {
    /// Opens the member's log and resumes from the state machine's applied position. If the log
    /// does not exist, it is bootstrapped with `initial_members`, which is empty for a member that
    /// joins later.
    pub(crate) fn open(
        config: &CheckedMetaConfig,
        identity: MemberIdentity,
        initial_members: &Membership,
        engine: Arc<dyn KvEngine>,
        state: &impl StateMachine,
        seed: u64,
    ) -> Result<Self, FatalError> {
        let cache = usize::try_from(config.tuning.log_cache.get()).unwrap_or(usize::MAX);
        let applied = state.applied();
        let mut log = RaftLog::open(engine, identity, initial_members, cache)?;
        log.recover_installation(applied.position.index)?;
        if let Some(members) = state.members()? {
            log.set_members(Membership::decode(&members)?);
        }
        let members = Arc::new(log.members().clone());
        let applied_index = reconcile(&mut log, applied)?;
        let timestamps = timestamps::Timestamps::open(&log, applied)?;
        let election_ticks = config.election_ticks() as usize;
        let settings = raft::Config {
            id: identity.member.get(),
            election_tick: election_ticks,
            heartbeat_tick: config.tuning.heartbeat_ticks as usize,
            applied: applied_index.get(),
            max_size_per_msg: config.tuning.max_message.get(),
            max_inflight_msgs: config.tuning.max_inflight,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: config.tuning.max_uncommitted.get(),
            max_committed_size_per_ready: config.tuning.max_batch.get(),
            ..raft::Config::default()
        };
        let node = RawNode::new(&settings, log, &log_bridge::logger())
            .map_err(|error| raft_error("start", &error))?;
        let mut peer = Self {
            identity,
            node,
            rng: StdRng::seed_from_u64(seed),
            election_ticks,
            timeout: election_ticks,
            last_view: None,
            timestamps,
            activity: activity::MemberActivity::new(election_ticks),
            members,
            promote_lag: config.tuning.promote_lag,
            forwarded_reads: 0,
            mutations: Mutations::default(),
            #[cfg(any(test, feature = "testing"))]
            last_released: 0,
        };
        peer.randomize_election_timeout();
        Ok(peer)
    }

    /// Advances the Raft clock by one tick.
    pub(crate) fn tick(&mut self) {
        self.node.tick();
        self.activity.tick();
        self.leave_joint();
        self.randomize_election_timeout();
    }

    /// Proposes leaving the joint configuration if the group is stuck in it. raft-rs normally does
    /// this automatically, but can miss it if the leader changes at the wrong moment.
    fn leave_joint(&mut self) {
        let raft = &self.node.raft;
        let due = raft.state == StateRole::Leader
            && self.members.is_joint()
            && raft.apply_to_current_term()
            && !raft.has_pending_conf();
        if due {
            // If the proposal is rejected, the next tick retries it.
            let _ = self
                .node
                .propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
    }

    /// Starts an election without waiting for the election timeout.
    pub(crate) fn campaign(&mut self) -> Result<(), FatalError> {
        let result = self.node.campaign();
        self.randomize_election_timeout();
        result.map_err(|error| raft_error("start an election", &error))
    }

    /// Processes a Raft message from another member. An invalid message is dropped without
    /// affecting this member, and the error is the reason.
    pub(crate) fn step(&mut self, bytes: &[u8]) -> Result<(), &'static str> {
        let mut message = codec::decode_message(bytes, self.identity.member)?;
        if message.from == self.identity.member.get() {
            // A deposed leader has forwarded this member's own ReadIndex request, which is retried.
            return Ok(());
        }
        self.validate(&message)?;
        self.make_read_context_unique(&mut message);
        let from = message.from;
        self.activity.observe(&message, self.node.raft.term);
        let result = self.node.step(message);
        self.keep_next_above_matched(from);
        self.randomize_election_timeout();
        result.map_err(|_| "the Raft library rejected the message")
    }

    /// Appends a number to the tag of a forwarded ReadIndex request, which may be a duplicate. The
    /// heartbeats that confirm it carry both, and [`Self::pack`] removes the number from the response.
    fn make_read_context_unique(&mut self, message: &mut Message) {
        if message.msg_type == MessageType::MsgReadIndex as i32
            && self.node.raft.state == StateRole::Leader
            && !self.mutations.has(Mutation::ReuseReadContext)
            && let [context] = &mut message.entries[..]
        {
            self.forwarded_reads += 1;
            context.data.resize(Tag::BYTES, 0);
            context.data.extend(self.forwarded_reads.to_be_bytes());
        }
    }

    /// Processes the Raft message of a snapshot whose data has been received, and returns the
    /// snapshot's position. If raft-rs accepts the snapshot, the next `begin` tells the caller to
    /// install it.
    pub(crate) fn step_snapshot(&mut self, bytes: &[u8]) -> Result<LogPosition, &'static str> {
        let mut message = codec::decode_snapshot_message(bytes, self.identity.member)?;
        self.attribute_to_current_leader(&mut message);
        self.validate(&message)?;
        let snapshot = message.get_snapshot();
        Membership::decode(&snapshot.data)
            .map_err(|_| "the snapshot's membership cannot be decoded")?;
        let metadata = snapshot.get_metadata();
        let position = LogPosition::new(metadata.index, metadata.term);
        let result = self.node.step(message);
        self.randomize_election_timeout();
        result.map_err(|_| "the Raft library rejected the message")?;
        Ok(position)
    }

    /// Rewrites a snapshot message from an earlier term as if the current leader had sent it.
    ///
    /// A transfer can outlast its sender's leadership. The rewrite is safe because a snapshot
    /// contains only committed entries, and the current leader has all of those.
    fn attribute_to_current_leader(&self, message: &mut Message) {
        let raft = &self.node.raft;
        if message.term < raft.term && raft.leader_id != 0 && raft.leader_id != raft.id {
            message.term = raft.term;
            message.from = raft.leader_id;
        }
    }

    /// Restores the Raft invariant that the leader's next index for member `from` is above that
    /// member's matched index. raft-rs breaks the invariant when a rejection arrives late during
    /// probing (tikv/raft-rs#557). Without this fix, the leader would resend acknowledged entries,
    /// which could be rejected again.
    fn keep_next_above_matched(&mut self, from: u64) {
        if self.node.raft.state != StateRole::Leader {
            return;
        }
        if let Some(progress) = self.node.raft.mut_prs().get_mut(from)
            && progress.next_idx <= progress.matched
        {
            progress.next_idx = progress.matched + 1;
        }
    }

    /// Reports to raft-rs that a message could not be delivered to member `id`.
    pub(crate) fn report_unreachable(&mut self, id: NodeId) {
        self.node.report_unreachable(id.get());
        self.randomize_election_timeout();
    }

    /// Reports to raft-rs whether a snapshot sent to member `id` arrived.
    pub(crate) fn snapshot_sent(&mut self, id: NodeId, arrived: bool) {
        let status = if arrived {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(id.get(), status);
        self.randomize_election_timeout();
    }

    /// Makes the snapshot at `position` available for sending to other members. `None` withdraws
    /// it.
    pub(crate) fn offer_snapshot(&mut self, position: Option<LogPosition>) {
        let members = || Membership::clone(&self.members);
        let snapshot = position.map(|position| (position, members()));
        self.node.mut_store().offer_snapshot(snapshot);
    }

    /// Returns `true` if, since the last call, raft-rs has requested a snapshot when none was
    /// available. Clears that flag.
    pub(crate) fn take_snapshot_request(&self) -> bool {
        self.node.store().take_snapshot_request()
    }

    /// Rejects a message that would make raft-rs panic, either now or at the next start.
    fn validate(&self, message: &Message) -> Result<(), &'static str> {
        // A message from an earlier term can legitimately contradict the log. raft-rs ignores its
        // contents, and only responds with the current term so that a deposed leader steps down.
        if message.term < self.node.raft.term {
            return Ok(());
        }
        let last = self.node.raft.raft_log.last_index();
        if message.term.saturating_sub(self.node.raft.term) > MAX_TERM_JUMP {
            return Err("the message's term is implausibly far ahead");
        }
        if message.msg_type == MessageType::MsgAppendResponse as i32 && message.index > last {
            return Err("the message acknowledges entries that were never sent");
        }
        if message.msg_type == MessageType::MsgHeartbeat as i32 && message.commit > last {
            return Err(
                "the sender expects this member to have entries that it lacks: was this \
                 member's data directory wiped?",
            );
        }
        if message.msg_type == MessageType::MsgAppend as i32 {
            self.validate_append(message)?;
        }
        Ok(())
    }

    fn validate_append(&self, message: &Message) -> Result<(), &'static str> {
        // raft-rs reports term 0 for a missing entry, so an invalid position could appear to match.
        if (message.index == 0) != (message.log_term == 0) {
            return Err("the position of the preceding entry is invalid");
        }
        let log = &self.node.raft.raft_log;
        if !log.match_term(message.index, message.log_term) {
            return Ok(());
        }
        let entries = message.entries.iter();
        let mut committed = entries.take_while(|entry| entry.index <= log.committed);
        if committed.any(|entry| !log.match_term(entry.index, entry.term)) {
            return Err(
                "the sender's entries conflict with entries committed on this member: was \
                 either member restored from a copy?",
            );
        }
        Ok(())
    }

    /// Appends commands to the leader's log, stamped with the cluster's logical time, which is
    /// derived from the monotonic clock reading `now`. Fails if this member is not the leader or is
    /// busy.
    pub(crate) fn propose(
        &mut self,
        proposals: Vec<Proposal>,
        now: Duration,
    ) -> Result<(), ProposeError> {
        if self.node.raft.state != StateRole::Leader {
            return Err(ProposeError::NotLeader(self.leader()));
        }
        let time = self.timestamps.next(self.node.raft.term, now);
        let entries = proposals.into_iter().map(|proposal| Entry {
            data: codec::encode_command(time, &proposal.payload),
            context: proposal.tag.to_bytes(),
            ..Entry::default()
        });
        self.append(entries.collect())
    }

    fn append(&mut self, entries: Vec<Entry>) -> Result<(), ProposeError> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.identity.member.get();
        message.entries = entries;
        let result = self.node.raft.step(message);
        self.randomize_election_timeout();
        result.map_err(|_| ProposeError::Busy)
    }

    /// Appends a state checkpoint entry to the leader's log. It carries the leader's `hash` at the
    /// earlier checkpoint `index`, for all members to compare with their own.
    pub(crate) fn propose_checkpoint(
        &mut self,
        index: LogIndex,
        hash: u128,
    ) -> Result<(), ProposeError> {
        let data = codec::encode_checkpoint(index, hash);
        self.append(vec![Entry {
            data,
            ..Entry::default()
        }])
    }

    /// Starts a ReadIndex request for a linearizable read. raft-rs silently drops the request until
    /// it knows a leader that has committed an entry in its term, so the caller must retry.
    pub(crate) fn request_read_index(&mut self, tag: Tag) {
        self.node.read_index(tag.to_bytes());
        self.randomize_election_timeout();
    }

    /// Returns whether raft-rs has messages to send, or entries to persist or apply.
    pub(crate) fn has_work(&self) -> bool {
        self.node.has_ready()
    }

    /// Starts a round, which processes one raft-rs `Ready`, and returns the work to do before the
    /// log write. Returns `None` if raft-rs has no work.
    pub(crate) fn begin(&mut self) -> Option<StartedRound> {
        if !self.node.has_ready() {
            return None;
        }
        let mut ready = self.node.ready();
        let mut send_now = self.pack(ready.take_messages());
        if self.mutations.has(Mutation::PersistMessagesEarly) {
            send_now.extend(self.pack(ready.take_persisted_messages()));
        }
        let install = installation(&ready);
        Some(StartedRound {
            send_now,
            install,
            ready,
        })
    }

    /// Records in the log that the state is about to be replaced by a snapshot.
    pub(crate) fn begin_installation(
        &self,
        install: &(LogPosition, Membership),
    ) -> Result<(), FatalError> {
        self.node.store().begin_installation(install.0, &install.1)
    }

    /// Resets the log and the membership after a snapshot has replaced the state. Returns the Raft
    /// hard state that the caller still has to write, if any.
    fn restart(
        &mut self,
        position: LogPosition,
        members: Membership,
        hard_state: Option<HardState>,
    ) -> Result<Option<HardState>, FatalError> {
        self.members = Arc::new(members.clone());
        let log = self.node.mut_store();
        if self.mutations.has(Mutation::InstallOverVote) {
            let without_vote = HardState {
                term: position.term,
                vote: 0,
                commit: position.index.get(),
            };
            log.reset_to_snapshot(position, members, Some(&without_vote))?;
            return Ok(None);
        }
        log.reset_to_snapshot(position, members, hard_state.as_ref())?;
        Ok(hard_state)
    }

    /// Advances this member's copy of the cluster's logical clock to the time of a snapshot that
    /// was just installed.
    pub(crate) fn installed(&mut self, applied: Applied) {
        self.timestamps.installed(applied.time);
    }

    /// Finishes the batch of Raft work that `begin` started, by persisting its entries and hard
    /// state. Returns the messages to send, the entries to apply and the completed reads.
    pub(crate) fn finish(&mut self, started: StartedRound) -> Result<RoundOutput, FatalError> {
        let mut ready = started.ready;
        let must_sync = ready.must_sync() && !self.mutations.has(Mutation::SkipSync);
        let durability = if must_sync {
            Durability::Synced
        } else {
            Durability::Buffered
        };
        let mut hard_state = ready.hs().cloned();
        if let Some((position, members)) = started.install {
            hard_state = self.restart(position, members, hard_state)?;
        }
        let entries = ready.take_entries();
        for entry in &entries {
            self.timestamps.observe(entry)?;
        }
        let log = self.node.mut_store();
        log.append(&entries, hard_state.as_ref(), durability)?;

        let persisted_messages = ready.take_persisted_messages();
        let mut committed = ready.take_committed_entries();
        let mut output = RoundOutput {
            send: self.pack(persisted_messages),
            committed: Vec::new(),
            reads: ready
                .take_read_states()
                .into_iter()
                .filter_map(parse_read_state)
                .collect(),
        };
        let mut light_ready = self.node.advance_append(ready);
        if let Some(commit) = light_ready.commit_index() {
            self.node.mut_store().set_commit(commit)?;
        }
        output.send.extend(self.pack(light_ready.take_messages()));
        committed.extend(light_ready.take_committed_entries());
        // Decode the entries only now, because applying a membership change is an input to raft-rs.
        #[cfg(any(test, feature = "testing"))]
        let committed = self.entries_to_apply(&entries, committed);
        let committed = committed
            .into_iter()
            .map(|entry| self.decode_committed(entry));
        output.committed = committed.collect::<Result<_, _>>()?;
        self.randomize_election_timeout();
        Ok(output)
    }

    /// Notifies raft-rs that the state machine has applied all entries up to `index`.
    pub(crate) fn applied(&mut self, index: LogIndex) {
        #[cfg(any(test, feature = "testing"))]
        let index = self.clamp_to_committed(index);
        self.node.advance_apply_to(index.get());
        self.node.mut_store().evict_applied(index);
        self.randomize_election_timeout();
    }

    /// Returns the free space on the log engine's disk in bytes, or `u64::MAX` if it cannot be
    /// determined.
    pub(crate) fn free_space(&self) -> u64 {
        self.node.store().free_space().unwrap_or(u64::MAX)
    }

    /// Removes log entries up to and including `index`. The state machine must have made them
    /// durable.
    pub(crate) fn compact(&mut self, index: LogIndex) -> Result<(), FatalError> {
        self.node.mut_store().compact(index)
    }

    /// Returns whether this member is the leader, is the only voter, and has committed an entry in
    /// its term. If so, no other member can have newer state.
    pub(crate) fn is_sole_leader(&self) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Leader
            && raft.prs().is_singleton()
            && raft.commit_to_current_term()
    }

    /// Returns whether this member is the only voter.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.node.raft.prs().is_singleton() && self.node.raft.promotable()
    }

    pub(crate) fn status(&self) -> StoreStatus {
        let raft = &self.node.raft;
        let role = match raft.state {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
            StateRole::Follower => RaftRole::Follower,
        };
        StoreStatus {
            member: self.identity.member,
            role,
            term: raft.term,
            leader: self.leader(),
            commit: LogIndex::new(raft.raft_log.committed),
            applied: LogIndex::new(raft.raft_log.applied),
        }
    }

    fn leader(&self) -> Option<NodeId> {
        let leader = self.node.raft.leader_id;
        (leader != 0).then(|| NodeId::new(leader))
    }

    /// Replaces the election timeout that raft-rs chose with a value from the seeded RNG, to keep
    /// the peer deterministic. Must be called after every input. Like raft-rs, it picks a new
    /// timeout whenever the term, role or leader changes.
    fn randomize_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let view = (raft.term, raft.state, raft.leader_id);
        if self.last_view != Some(view) {
            self.last_view = Some(view);
            let range = self.election_ticks..2 * self.election_ticks;
            self.timeout = self.rng.random_range(range);
        }
        raft.set_randomized_election_timeout(self.timeout);
    }

    fn pack(&self, messages: Vec<Message>) -> Vec<Outgoing> {
        let pack = |mut message: Message| {
            if message.msg_type == MessageType::MsgReadIndexResp as i32
                && let [context] = &mut message.entries[..]
            {
                context.data.truncate(Tag::BYTES);
            }
            Outgoing {
                snapshot: snapshot_position(&message),
                envelope: Envelope {
                    from: self.identity,
                    to: NodeId::new(message.to),
                    bytes: codec::encode_message(&message),
                },
            }
        };
        messages.into_iter().map(pack).collect()
    }

    fn decode_committed(&mut self, entry: Entry) -> Result<CommittedEntry, FatalError> {
        let (kind, stamp) = self.interpret_entry(&entry)?;
        Ok(CommittedEntry {
            position: LogPosition::new(entry.index, entry.term),
            time: self.timestamps.apply(stamp),
            level: self.members.level,
            tag: Tag::from_bytes(&entry.context),
            kind,
            data: entry.data,
        })
    }

    fn interpret_entry(
        &mut self,
        entry: &Entry,
    ) -> Result<(EntryKind, Option<ReplicatedTime>), FatalError> {
        if entry.entry_type != EntryType::EntryNormal as i32 {
            return Ok((EntryKind::Members(Ok(self.change_members(entry)?)), None));
        }
        Ok(match codec::decode_payload(&entry.data)? {
            Payload::Empty => (EntryKind::Noop, None),
            Payload::Command(time, _) => (EntryKind::Command, Some(time)),
            Payload::Checkpoint(index, hash) => (EntryKind::Checkpoint(index, hash), None),
            Payload::Bind(change) => (EntryKind::Members(self.bind(&change)), None),
        })
    }
}

/// Returns the snapshot's position if `message` is a snapshot message.
fn snapshot_position(message: &Message) -> Option<LogPosition> {
    if message.msg_type != MessageType::MsgSnapshot as i32 {
        return None;
    }
    let metadata = message.get_snapshot().get_metadata();
    Some(LogPosition::new(metadata.index, metadata.term))
}

/// Returns the position and membership of the snapshot that `ready` requires this member to
/// install, if any.
fn installation(ready: &Ready) -> Option<(LogPosition, Membership)> {
    let snapshot = ready.snapshot();
    if snapshot.is_empty() {
        return None;
    }
    let metadata = snapshot.get_metadata();
    let position = LogPosition::new(metadata.index, metadata.term);
    // `step_snapshot` has already checked that this decodes.
    let members = Membership::decode(&snapshot.data).unwrap_or_default();
    Some((position, members))
}

/// Reconciles the log's commit index with the state machine's applied position after a crash, and
/// returns the index to resume from. Fails if the log and the state are inconsistent with each
/// other.
fn reconcile(log: &mut RaftLog, applied: Applied) -> Result<LogIndex, FatalError> {
    let applied = applied.position.index;
    let last = log.last().index;
    let truncated = log.truncated().index;
    if applied > last {
        return Err(FatalError::LogBehindState { last, applied });
    }
    if applied < truncated {
        if applied == LogIndex::default() && truncated == START.index {
            return Ok(truncated);
        }
        return Err(FatalError::StateBehindLog { truncated, applied });
    }
    // The commit index is written without a sync, so it may be behind the state. Every applied
    // entry was committed.
    if applied.get() > log.hard_state().commit {
        log.set_commit(applied.get())?;
    }
    Ok(applied)
}

fn parse_read_state(state: raft::ReadState) -> Option<(Tag, LogIndex)> {
    let tag = Tag::from_bytes(&state.request_ctx)?;
    Some((tag, LogIndex::new(state.index)))
}

pub(crate) fn raft_error(action: &'static str, error: &raft::Error) -> FatalError {
    FatalError::Raft {
        action,
        detail: error.to_string(),
    }
}
