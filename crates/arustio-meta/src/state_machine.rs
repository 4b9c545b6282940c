//! The state machine interface: what the consensus layer needs from the namespace.
//!
//! Consensus replicates opaque bytes. The state machine encodes commands before they are proposed
//! and decodes them when they are applied, so it alone owns the format of commands in the log.
//! Applying is deterministic: the time comes from the log entry, and any random values are part of
//! the command.

use std::fmt;
use std::path::Path;

use arustio_types::LogIndex;
use arustio_types::meta::RequestContext;

pub use crate::error::StateMachineError;

/// The index and term of a Raft log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogPosition {
    /// The entry's index, or 0 for the position before the first entry.
    pub index: LogIndex,
    /// The term in which the entry was proposed.
    pub term: u64,
}

impl LogPosition {
    /// Creates a position from a raw index and a term.
    pub const fn new(index: u64, term: u64) -> Self {
        let index = LogIndex::new(index);
        Self { index, term }
    }
}

/// The cluster's logical clock, in milliseconds. It starts at 0, never decreases, and pauses while
/// no leader is running. Leases and sessions expire by this clock, never by a wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ReplicatedTime(u64);

impl ReplicatedTime {
    /// Creates a time from milliseconds since the cluster was bootstrapped.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Returns the milliseconds on the cluster's logical clock since the cluster was bootstrapped.
    pub const fn millis(self) -> u64 {
        self.0
    }
}

/// The version of the rules by which log entries are applied.
///
/// A release that changes a rule supports a new, higher level. The group switches to it once all
/// members support it, at the same log entry on every member, so that members running different
/// releases never derive different states from the same log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// The level at which a new group starts, and that every member supports.
    pub const FIRST: Self = Self(1);

    /// Creates a level from its number. 0 is treated as the first level.
    pub const fn new(number: u32) -> Self {
        match number {
            0 => Self::FIRST,
            number => Self(number),
        }
    }

    /// Returns the level's number.
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

/// The last log entry applied to the state. It is written in the same batch as that entry's
/// changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Applied {
    /// The position of the last applied entry.
    pub position: LogPosition,
    /// The time of the last applied entry, on the cluster's logical clock.
    pub time: ReplicatedTime,
}

/// How a command affects the size of the state, which decides whether it is accepted when the disk
/// is nearly full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Growth {
    /// The command adds nothing or completes an operation in progress. It is accepted as long as
    /// there is any space.
    None,
    /// The command adds data, but a client may have to run it before it can delete anything; for
    /// example, it loads a directory listing. It needs only half as much free disk space as other
    /// commands that add data.
    Needed,
    /// The command adds new data. Such commands are the first to be rejected.
    New,
}

/// A committed log entry, as passed to the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEntry<'a> {
    /// The entry's index and term.
    pub position: LogPosition,
    /// The time on the cluster's logical clock at which the leader proposed the entry. Never
    /// earlier than that of the previous entry.
    pub time: ReplicatedTime,
    /// The command as encoded by [`StateMachine::encode`]. Empty for entries internal to consensus,
    /// such as a new leader's first entry or a membership change, which update only the position
    /// and the membership.
    pub payload: &'a [u8],
    /// The feature level (version of the rules) with which to apply the entry. Never lower than
    /// that of the previous entry.
    pub level: FeatureLevel,
    /// The encoded new membership, if this entry changes it. The state machine stores it unchanged,
    /// together with the position.
    pub members: Option<&'a [u8]>,
}

/// A deterministic state machine that Raft replicates.
///
/// # Contract
/// - **Callers**: the consensus thread calls `apply` and `install` with exclusive access. `query`
///   is called from any thread between two applies, and sees either all or none of a slice of
///   entries. `encode` is called by proposers.
/// - **Determinism**: outcomes and state depend only on the entries: no clock, randomness,
///   environment or iteration over unordered maps.
/// - **Atomicity**: `apply` writes one engine batch for the whole slice, including the position and
///   time of its last entry. The batch need not be durable on return: after a crash, the state is
///   at some earlier `applied` position, and the later entries are applied again.
/// - **Exactly once**: an entry with the id of an already applied request returns the recorded
///   outcome. Entries at or below `applied` are never passed to `apply`.
/// - **Errors**: a rejected command is an outcome, not an error. An `Err` from `apply`,
///   `make_durable` or `install` means that this replica cannot continue, and the process exits. An
///   `Err` from `query` is returned to the caller.
pub trait StateMachine: Send + Sync + fmt::Debug + 'static {
    /// A command that changes the state and can be proposed to the Raft group.
    type Command: Send + Sync + 'static;
    /// The result of applying a command, including rejections.
    type Outcome: Send + 'static;
    /// A read-only request.
    type Query: Send + 'static;
    /// The response to a query.
    type Answer: Send + 'static;

    /// Encodes a command for the log, together with the parts of its context that `apply` needs:
    /// the request id, the principal and the proposer's wall-clock time. The result is never empty.
    fn encode(context: &RequestContext, command: &Self::Command) -> Vec<u8>;

    /// Returns how a command would grow the state, which a leader with a nearly full disk uses to
    /// decide whether to reject it. Returns [`Growth::None`] for a retry of an applied request,
    /// since that only returns the recorded outcome.
    fn growth(&self, context: &RequestContext, command: &Self::Command) -> Growth;

    /// Applies entries in order and returns one outcome per entry, which is `None` for an entry
    /// with an empty payload.
    fn apply(
        &mut self,
        entries: &[LogEntry<'_>],
    ) -> Result<Vec<Option<Self::Outcome>>, StateMachineError>;

    /// Returns the position and time of the last applied entry. They are persisted together with
    /// the state.
    fn applied(&self) -> Applied;

    /// Executes a query against the current local state.
    fn query(&self, query: Self::Query) -> Result<Self::Answer, StateMachineError>;

    /// Makes all applied entries durable, after which the log can be compacted up to them.
    fn make_durable(&self) -> Result<(), StateMachineError> {
        self.sync_job()()
    }

    /// Returns a job that does the work of `make_durable` and can run on any thread, concurrently
    /// with other calls. Once it succeeds, all entries applied before this call are durable.
    fn sync_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send>;

    /// Returns the encoded membership from the last applied entry that changed it, or `None` if
    /// there has been none.
    fn members(&self) -> Result<Option<Vec<u8>>, StateMachineError>;

    /// Returns a hash of the state, or `None` if the state machine does not maintain one. It is
    /// equal on all replicas that have applied the same entries, however they were batched.
    fn hash(&self) -> Option<u128>;

    /// Returns a job that flushes the state so that a subsequent `snapshot` is fast. The job can
    /// run on any thread, concurrently with other calls.
    fn flush_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send>;

    /// Writes a snapshot of the state to the directory `into`, which must not exist yet, and
    /// returns its applied position.
    fn snapshot(&self, into: &Path) -> Result<Applied, StateMachineError>;

    /// Replaces the state with a snapshot written by `snapshot`, and returns its applied position.
    /// The new state is durable on return.
    fn install(&mut self, from: &Path) -> Result<Applied, StateMachineError>;
}
