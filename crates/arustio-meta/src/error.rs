//! The error types of this crate, grouped by which component has to handle them.
//!
//! [`EngineError`] is a storage failure, and most variants are fatal for the process.
//! [`StateMachineError`] means that a replica cannot continue. [`FatalError`] is why the consensus
//! thread exited; the server logs it and aborts. [`StoreError`] is what callers of the metadata
//! store see, and most variants mean "retry with the same request id". A command that the state
//! machine rejects is not an error but an outcome.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::error::NEWER_FORMAT_ADVICE;
use arustio_types::unit::format_duration;
use arustio_types::{ByteSize, Classify, ClusterId, ErrorKind, Incarnation, LogIndex, NodeId};

use crate::family::{EngineKind, Family};

/// Recovery instructions, appended to errors which mean that a member's data directory can no
/// longer be trusted.
const REPLACE: &str = "if this server is in a Raft group, replace it: remove it (arustio admin \
                       raft remove), add a member with an ID that has never been used (arustio \
                       admin raft add), and start this server with that ID and an empty data \
                       directory; if it is a single server, restore it from a backup \
                       (arustio-server metadata restore)";

/// A failure of a key/value engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// Another process has locked the engine's directory.
    #[error(
        "the {} engine in {} is in use by another process: stop the other server, or choose \
         another data directory", .kind.name(), .path.display()
    )]
    Locked {
        /// The kind of engine that is locked.
        kind: EngineKind,
        /// The engine's directory.
        path: PathBuf,
    },
    /// The stored data is corrupt.
    #[error(
        "the {} engine in {} is corrupt: {detail}; {REPLACE}", .kind.name(), .path.display()
    )]
    Corrupt {
        /// The kind of engine that is corrupt.
        kind: EngineKind,
        /// The engine's directory.
        path: PathBuf,
        /// A description of the corruption.
        detail: String,
    },
    /// The engine's disk is full.
    #[error("no space left for the {} engine in {}: free some disk space and restart the server", .kind.name(), .path.display())]
    NoSpace {
        /// The kind of engine that ran out of space.
        kind: EngineKind,
        /// The engine's directory.
        path: PathBuf,
    },
    /// The linked RocksDB has known bugs that can lose data.
    #[error(
        "this server links RocksDB {version}, which can lose metadata after a disk error or a \
         power failure: build it with RocksDB 9.5 or later, or without ROCKSDB_LIB_DIR"
    )]
    OutdatedLibrary {
        /// The version of the library.
        version: String,
    },
    /// The engine's directory has a format that this release cannot read.
    #[error(
        "the {} engine in {} has format {found}, but this release reads format {supported}: {}",
        .kind.name(), .path.display(), NEWER_FORMAT_ADVICE
    )]
    UnsupportedFormat {
        /// The kind of engine that was being opened.
        kind: EngineKind,
        /// The engine's directory.
        path: PathBuf,
        /// The format version on disk.
        found: u32,
        /// The newest format version that this release can read.
        supported: u32,
    },
    /// The directory does not contain an engine of the expected kind.
    #[error("{} does not contain a {} engine: {found}", .path.display(), .expected.name())]
    NotAnEngine {
        /// The kind of engine that was expected.
        expected: EngineKind,
        /// The directory that was opened.
        path: PathBuf,
        /// A description of what the directory contains instead.
        found: String,
    },
    /// The engine does not have the requested column family. This is a bug in the caller.
    #[error("the {} engine has no column family {family}", .kind.name())]
    NoSuchFamily {
        /// The kind of engine that was accessed.
        kind: EngineKind,
        /// The column family that was requested.
        family: Family,
    },
    /// A failed restore left the engine without an open database.
    #[error("the {} engine in {} is closed because a restore failed: restart the server", .kind.name(), .path.display())]
    Closed {
        /// The kind of engine that is closed.
        kind: EngineKind,
        /// The engine's directory.
        path: PathBuf,
    },
    /// A read of the engine was canceled because its caller stopped waiting.
    #[error("a read of the {} engine was canceled because its caller stopped waiting", .kind.name())]
    Abandoned {
        /// The kind of engine that was being read.
        kind: EngineKind,
    },
    /// A file system operation failed.
    #[error("cannot {action} in {}: {source}", .path.display())]
    Io {
        /// The operation that failed, such as "rename".
        action: &'static str,
        /// The path that the operation was applied to.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// An operation of the underlying storage library (RocksDB) failed.
    #[error("cannot {action} in the {} engine in {}: {detail}", .kind.name(), .path.display())]
    Backend {
        /// The kind of engine that failed.
        kind: EngineKind,
        /// The engine's directory.
        path: PathBuf,
        /// The operation that failed, such as "write".
        action: &'static str,
        /// A description of the cause, usually the library's error message.
        detail: String,
    },
}

impl Classify for EngineError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Locked { .. } => ErrorKind::Conflict,
            Self::Corrupt { .. } => ErrorKind::Corrupt,
            Self::NoSpace { .. } => ErrorKind::NoSpace,
            Self::UnsupportedFormat { .. } | Self::OutdatedLibrary { .. } => ErrorKind::Unsupported,
            Self::NotAnEngine { .. } => ErrorKind::InvalidArgument,
            Self::Closed { .. } | Self::Abandoned { .. } => ErrorKind::Unavailable,
            Self::NoSuchFamily { .. } | Self::Io { .. } | Self::Backend { .. } => {
                ErrorKind::Internal
            }
        }
    }
}

/// A state machine failure after which the replica cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum StateMachineError {
    /// The state engine failed.
    #[error("the state engine failed: {0}")]
    Engine(#[from] EngineError),
    /// A stored record or a committed command cannot be decoded.
    #[error("cannot read {what}: {detail}")]
    Corrupt {
        /// A description of the data that was being decoded, such as "an inode".
        what: &'static str,
        /// A description of what is wrong with the data.
        detail: String,
    },
    /// A request has exceeded its work budget. Applying a command never fails with this error.
    #[error(
        "the request needs more work than the metadata service allows for one request; use a \
         shallower path, a narrower prefix or a smaller batch"
    )]
    WorkLimit,
    /// A background thread for flushing or syncing the state could not be started.
    #[error("cannot start a background thread for the state machine: {0}")]
    Thread(#[source] io::Error),
    /// A committed command or stored record has a format that this release cannot read.
    #[error(
        "{what} has format {found}, but this release reads format {supported}: {}",
        NEWER_FORMAT_ADVICE
    )]
    UnsupportedFormat {
        /// A description of the data that was being decoded.
        what: &'static str,
        /// The format version of the data.
        found: u32,
        /// The newest format version that this release can read.
        supported: u32,
    },
}

impl Classify for StateMachineError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Engine(error) => error.kind(),
            Self::WorkLimit => ErrorKind::InvalidArgument,
            Self::Thread(_) => ErrorKind::Internal,
            Self::Corrupt { .. } => ErrorKind::Corrupt,
            Self::UnsupportedFormat { .. } => ErrorKind::Unsupported,
        }
    }
}

/// An error that stopped the consensus thread. The process must exit too, because a partly working
/// member is worse than one that is down.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    /// The log engine failed, so its contents on disk are unknown.
    #[error("the log engine failed, so this server can no longer guarantee durability: {0}")]
    Log(#[from] EngineError),
    /// The state machine failed and cannot apply further entries.
    #[error("cannot apply committed entries: {0}")]
    Apply(#[from] StateMachineError),
    /// The data directory belongs to another cluster or member.
    #[error(
        "this data directory belongs to member {found_member} of cluster {found_cluster}, not \
         to member {member} of cluster {cluster}: use this member's own directory, or an empty \
         one"
    )]
    WrongIdentity {
        /// The member ID that this server was started with.
        member: NodeId,
        /// The cluster that this server was started for.
        cluster: ClusterId,
        /// The member ID stored in the data directory.
        found_member: NodeId,
        /// The cluster ID stored in the data directory.
        found_cluster: ClusterId,
    },
    /// The Raft log has lost entries that were already committed or applied.
    #[error(
        "the Raft log ends at entry {last}, but the state has applied entry {applied}: \
         acknowledged entries were lost on this server; {REPLACE}"
    )]
    LogBehindState {
        /// Index of the last entry in the log.
        last: LogIndex,
        /// Index of the last entry known to be applied or committed.
        applied: LogIndex,
    },
    /// Compaction has removed Raft log entries that were not yet applied to the state.
    #[error(
        "the Raft log starts after entry {truncated}, but the state has only applied entry \
         {applied}: the log and state directories do not belong together; restore both from the \
         same backup"
    )]
    StateBehindLog {
        /// Index of the last entry removed by log compaction.
        truncated: LogIndex,
        /// Index of the last applied entry.
        applied: LogIndex,
    },
    /// A record in the log engine is missing or cannot be decoded.
    #[error("cannot read {what} in the log engine: {detail}")]
    CorruptLog {
        /// A description of the record, such as "the hard state".
        what: &'static str,
        /// A description of what is wrong with the record.
        detail: String,
    },
    /// A record in the log engine has a format that only a newer release can read.
    #[error(
        "{what} in the log engine has format {found}, but this release reads only up to format \
         {supported}: use the release that wrote it"
    )]
    NewerLog {
        /// A description of the record, such as "a log entry".
        what: &'static str,
        /// The format version of the record.
        found: u32,
        /// The newest format version that this release can read.
        supported: u32,
    },
    /// An operation of the Raft library failed unexpectedly.
    #[error("the Raft library failed to {action}: {detail}")]
    Raft {
        /// The operation that failed, such as "start".
        action: &'static str,
        /// The error message from the Raft library.
        detail: String,
    },
    /// This member was removed from the Raft group, or a recovery has replaced the group.
    #[error(
        "member {member} was removed from its Raft group, or the cluster was recovered without it: \
         shut this server down permanently, or move its data directory aside and use --join, or add \
         it with a new member ID (arustio admin raft add NEW ADDRESS)"
    )]
    Removed {
        /// The ID of the removed member.
        member: NodeId,
    },
    /// This replica's state hash differs from the leader's at the same log position.
    #[error(
        "the state of this server has diverged from its Raft group at entry {index}, so its \
         data cannot be trusted. Remove it from the group (arustio admin raft remove {member}), \
         empty its data directory, add it with a new member ID, and report this as a bug with \
         the server's log"
    )]
    Diverged {
        /// The ID of the diverged member.
        member: NodeId,
        /// Raft log index at which this replica's state hash differed from the leader's.
        index: LogIndex,
    },
    /// The snapshot directory could not be emptied or created at startup.
    #[error("cannot empty the snapshot directory {}: {source}", .path.display())]
    Snapshots {
        /// The snapshot directory.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A snapshot's data does not match the position in its Raft message.
    #[error("the snapshot for log index {expected} contains the state at index {found}")]
    WrongSnapshot {
        /// The log index in the snapshot's Raft message.
        expected: LogIndex,
        /// The applied index in the snapshot's data, or 0 if the data is missing.
        found: LogIndex,
    },
    /// The consensus thread could not be started.
    #[error("cannot start the consensus thread: {0}")]
    Thread(#[source] io::Error),
    /// The consensus thread panicked. The panic message has the details.
    #[error("the consensus thread panicked")]
    Panicked,
}

impl Classify for FatalError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Log(error) => error.kind(),
            Self::Apply(error) => error.kind(),
            Self::WrongIdentity { .. } => ErrorKind::InvalidArgument,
            Self::NewerLog { .. } => ErrorKind::Unsupported,
            Self::Removed { .. } => ErrorKind::NotFound,
            Self::LogBehindState { .. }
            | Self::StateBehindLog { .. }
            | Self::CorruptLog { .. }
            | Self::Diverged { .. }
            | Self::WrongSnapshot { .. } => ErrorKind::Corrupt,
            Self::Raft { .. } | Self::Snapshots { .. } | Self::Thread(_) | Self::Panicked => {
                ErrorKind::Internal
            }
        }
    }
}

/// The reason a proposal or query failed. A failed proposal may still have been applied, unless the
/// variant's documentation says that the request was rejected. Retrying with the same request id is
/// always safe.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// The request was rejected because the queue is full.
    #[error("the metadata service is busy: {waiting} requests are waiting; retry later")]
    Busy {
        /// Maximum number of requests that can be queued.
        waiting: usize,
    },
    /// The request was rejected because this member is not the leader.
    #[error("this metadata server is not the leader{}; send the request to the leader", .leader.map(|id| format!(", server {id} is")).unwrap_or_default())]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The command was rejected because it would grow the state and the disk is nearly full.
    #[error(
        "the metadata service's disk is nearly full ({left} left), so nothing can be added: \
         remove files or directories, or give its data directory more space"
    )]
    NoSpace {
        /// The free space left on the disk.
        left: ByteSize,
    },
    /// A membership change or leadership transfer was rejected, temporarily or permanently.
    #[error("{reason}")]
    ChangeRejected {
        /// The error kind, which determines how the caller should react.
        kind: ErrorKind,
        /// A human-readable explanation.
        reason: String,
    },
    /// Leadership was lost while the proposal was in flight, so its outcome is unknown.
    #[error("the leader changed while the request was in flight; retry with the same request id")]
    LeadershipLost,
    /// The request timed out. The outcome of a proposal is unknown.
    #[error("no response within {}; retry with the same request id", format_duration(*.deadline))]
    DeadlinePassed {
        /// How long the caller waited before timing out.
        deadline: Duration,
    },
    /// The command was rejected because it exceeds the maximum size of a log entry.
    #[error(
        "the request is {size} bytes, but the limit is {limit}; split it into smaller requests"
    )]
    TooLarge {
        /// The encoded size of the command in bytes.
        size: usize,
        /// The maximum size of a command in bytes.
        limit: usize,
    },
    /// The request was rejected because it is addressed to another cluster, or to this cluster as
    /// it was before a restore from backup.
    #[error(
        "the request is for a different cluster or incarnation; this is cluster {cluster}, \
         incarnation {incarnation}: reconnect, by restarting this client or FUSE mount"
    )]
    WrongCluster {
        /// The cluster that this server belongs to.
        cluster: ClusterId,
        /// The cluster's current incarnation, a number that changes with every restore from a
        /// backup.
        incarnation: Incarnation,
    },
    /// This member has no hash of its state for the requested log index. It either never recorded
    /// one or has since discarded it.
    #[error(
        "this metadata server has no state checkpoint at entry {index}: run the comparison again"
    )]
    NoCheckpoint {
        /// The requested log index.
        index: LogIndex,
    },
    /// The server is shutting down. The outcome of a proposal is unknown.
    #[error("the metadata server is stopping; retry with the same request id")]
    Stopped,
    /// The server failed and is about to exit. The outcome of a proposal is unknown.
    #[error("the metadata server failed: {0}")]
    Failed(Arc<FatalError>),
    /// The state machine failed to execute a query.
    #[error("cannot execute the query: {0}")]
    Query(Arc<StateMachineError>),
}

impl Classify for StoreError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Busy { .. }
            | Self::NotLeader { .. }
            | Self::LeadershipLost
            | Self::Stopped
            | Self::Failed(_) => ErrorKind::Unavailable,
            Self::NoSpace { .. } => ErrorKind::NoSpace,
            Self::ChangeRejected { kind, .. } => *kind,
            Self::DeadlinePassed { .. } => ErrorKind::Timeout,
            Self::TooLarge { .. } => ErrorKind::InvalidArgument,
            Self::WrongCluster { .. } | Self::NoCheckpoint { .. } => ErrorKind::Stale,
            Self::Query(error) => error.kind(),
        }
    }
}
