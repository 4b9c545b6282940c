//! The in-process interface of a metadata server: propose a command, run a query, get the status.
//!
//! With only two operations, retries, metrics and simulation each need just one wrapper. Everything
//! specific to the namespace is in the associated types of the [`StateMachine`], and everything
//! specific to Raft is hidden behind this trait.

use std::time::Duration;

use arustio_types::meta::{Consistency, RequestContext};
use arustio_types::{LogIndex, NodeId};
use async_trait::async_trait;
use tokio::sync::watch;

pub use crate::error::StoreError;
use crate::state_machine::{LogPosition, StateMachine};

/// A member's current role in its Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RaftRole {
    /// The member follows a leader or is waiting to discover one.
    #[default]
    Follower,
    /// The member is campaigning to become the leader.
    Candidate,
    /// The member is the leader and decides the order of commands.
    Leader,
    /// The member has stopped and no longer participates in the group.
    Stopped,
}

/// The Raft status of a metadata server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreStatus {
    /// This server's member ID.
    pub member: NodeId,
    /// This server's role in the Raft group.
    pub role: RaftRole,
    /// The current Raft term.
    pub term: u64,
    /// The leader's member ID, or `None` if no leader is known.
    pub leader: Option<NodeId>,
    /// Index of the last log entry known to be committed.
    pub commit: LogIndex,
    /// Index of the last log entry applied on this server.
    pub applied: LogIndex,
}

/// Consistency level and timeout of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadOptions {
    /// How up to date the response must be.
    pub consistency: Consistency,
    /// How long the caller waits for the response before the query times out.
    pub deadline: Duration,
}

impl ReadOptions {
    /// The default query timeout, chosen to be longer than any leader election.
    pub const DEADLINE: Duration = Duration::from_secs(10);
}

impl Default for ReadOptions {
    fn default() -> Self {
        Consistency::default().into()
    }
}

impl From<Consistency> for ReadOptions {
    fn from(consistency: Consistency) -> Self {
        Self {
            consistency,
            deadline: Self::DEADLINE,
        }
    }
}

/// The result of a proposal that was committed and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed<O> {
    /// The command's outcome, which may be a rejection by the namespace.
    pub outcome: O,
    /// Position of the log entry that carried the command. A retried request gets a new entry.
    pub position: LogPosition,
}

/// The in-process handle to a replicated state machine.
///
/// # Contract
/// - **Callers**: any task on any runtime that has timers enabled. Every call returns by its
///   deadline, with a result, a rejection or an unknown outcome.
/// - **Durable on return**: when `propose` succeeds, the command is committed by a quorum, synced
///   to disk and applied on this server, so a `Stale` query on this server sees it. This also holds
///   if the outcome is a rejection, which is recorded under the request ID.
/// - **Errors**: see [`StoreError`]. After an error from `propose`, the command may still have
///   taken effect, unless the variant says that it was rejected. Retrying with the same request ID
///   is always safe.
/// - **Cancellation**: dropping the future of `propose` does not withdraw the command. Dropping the
///   future of `query` has no side effects.
#[async_trait]
pub trait MetadataStore<S: StateMachine>: Send + Sync {
    /// Replicates and applies a command, and returns its outcome. The deadline is taken from
    /// `context`.
    async fn propose(
        &self,
        context: RequestContext,
        command: S::Command,
    ) -> Result<Proposed<S::Outcome>, StoreError>;

    /// Runs a query on this server's state, once that state satisfies the requested consistency
    /// level.
    async fn query(&self, query: S::Query, options: ReadOptions) -> Result<S::Answer, StoreError>;

    /// Returns this server's current Raft status.
    fn status(&self) -> StoreStatus;

    /// Returns a receiver that is notified whenever the role, term or leader changes. The log
    /// indexes in the status are those at the time of the change.
    fn watch(&self) -> watch::Receiver<StoreStatus>;
}
