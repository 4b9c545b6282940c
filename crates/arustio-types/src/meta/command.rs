//! The commands that change the namespace, and their outcomes.
//!
//! Commands refer to paths, and each is validated and applied atomically. Applying must be
//! deterministic, so commands carry any random values and times that they need: the proposer
//! generates content ids and write ids, and the leader stamps the replicated time. A rejection is
//! an [`Outcome`], not an error. It is recorded with the request and returned again if the request
//! is retried.

use std::time::Duration;

use crate::block::BlockSize;
use crate::cluster::{DataEndpoints, NodeChange};
use crate::content::{ContentId, ObjectVersion, UfsKey, WriteId};
use crate::error::ErrorKind;
use crate::id::{
    ClientId, ClusterId, EffectId, FileId, Incarnation, InodeId, IntentId, LogIndex, MountId,
    NodeId, RequestId, SessionId,
};
use crate::meta::effect::Effect;
use crate::meta::guard::Guard;
use crate::meta::intent::Intent;
use crate::meta::merge::{Merge, MergeReport};
use crate::meta::mount::{MountEntry, MountSpec, WriteType};
use crate::meta::setting::PathConf;
use crate::meta::status::FileStatus;
use crate::path::FsPath;
use crate::time::Timestamp;

/// The maximum number of [`Proof`]s (claims that the sender has just checked a path in the store)
/// in one command.
pub const MAX_PROOFS: usize = 20_000;

/// The user on whose behalf a request is made.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Principal {
    /// The user's name, or an empty string if the request is not authenticated.
    pub user: String,
    /// The user's groups, with the primary group first.
    pub groups: Vec<String>,
}

/// The request metadata that accompanies every command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestContext {
    /// The ID of the cluster that the client expects to be connected to.
    pub cluster: ClusterId,
    /// The cluster incarnation that the client expects. The incarnation changes when the cluster is
    /// restored from a backup, and a restored cluster rejects clients of the previous one (N9).
    pub incarnation: Incarnation,
    /// The ID of the Raft group. It is always 0 while a cluster has only one group.
    pub group: u32,
    /// The request's session and sequence number. The sequence number is 0 for commands outside a
    /// session.
    pub id: RequestId,
    /// How long the client will wait for the outcome, measured from when it sent the request.
    pub deadline: Duration,
    /// The user on whose behalf the command is sent.
    pub principal: Principal,
    /// The wall-clock time at which the command was proposed, used only for modification times.
    pub now: Timestamp,
}

/// Evidence, attached to a command, that a path does not exist in the store or that a directory is
/// empty there. It refers to a store listing that the sender has just submitted to the namespace in
/// a merge command (L3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proof {
    /// The path that was checked in the store.
    pub path: FsPath,
    /// The metadata log index that the sender read just before it checked the path in the store. It
    /// shows how recent the check is.
    pub seen: LogIndex,
}

/// What a write does if its path already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreateMode {
    /// Creates the file, and fails if the path exists.
    Exclusive,
    /// Creates the file, or replaces the version that exists when the write is registered with the
    /// metadata service.
    Overwrite,
}

/// A request that changes the metadata service's replicated state.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Opens a session. A retry with the same nonce returns the same session.
    OpenSession {
        /// A random value that the client generates to identify this session.
        nonce: u128,
        /// How long the session stays valid without being renewed.
        ttl: Duration,
    },
    /// Renews the client's session. This also renews its lease on every unfinished write (intent)
    /// and pending store operation (effect) that it holds.
    KeepSession,
    /// Closes the client's session. Other sessions can take over its unfinished writes (intents)
    /// and pending store operations (effects) once its lease would have expired.
    CloseSession,
    /// Closes the sessions of a client that has exited, and shortens their leases so that other
    /// clients can take over its unfinished work sooner (ADR 0045).
    RevokeSessions {
        /// The client whose sessions to close. The sender must know that it has exited.
        client: ClientId,
        /// How long from now a request that the exited client has already sent may still reach a
        /// store (P5).
        in_doubt_for: Duration,
    },

    /// Mounts a store. If the same URI and options are already mounted at the path, the outcome is
    /// [`Outcome::Mounted`] with `already` set.
    Mount(MountSpec),
    /// Replaces the options and credential of an existing mount.
    UpdateMount(MountSpec),
    /// Removes a mount and its subtree from the namespace, without modifying the store (N8).
    Unmount {
        /// The mount point to remove.
        path: FsPath,
        /// Whether to unmount even if the mount has unfinished writes (intents) or pending store
        /// operations (effects), which are then abandoned.
        force: bool,
    },

    /// Creates a directory. Under a mount, this also records a pending store operation (an effect)
    /// that writes a marker, the empty object that represents the directory in the store (U2).
    Mkdir {
        /// The path of the directory to create.
        path: FsPath,
        /// Whether to create missing parent directories.
        parents: bool,
        /// Whether to succeed if the directory already exists.
        exist_ok: bool,
        /// A random ID to store with the directory's marker object, by which a retry recognizes a
        /// marker that it wrote itself.
        write_id: WriteId,
        /// Attributes that override the defaults for the new directory. Parents that are created
        /// get the defaults.
        attributes: AttributeChange,
        /// Evidence from the sender's recent store requests that the paths to create do not exist
        /// in the store.
        proofs: Vec<Proof>,
        /// Preconditions of the request: each requires that a path still resolves to a given file
        /// ID.
        guards: Vec<Guard>,
    },
    /// Records a write intent (the durable record of a write in progress), before the writer sends
    /// its first request to the store (W3).
    BeginWrite(BeginWrite),
    /// Records the ID of a multipart upload, before its first part is sent.
    RecordUpload {
        /// The intent (the record of a write in progress) that the multipart upload belongs to.
        intent: IntentId,
        /// The upload ID that the store assigned.
        upload_id: String,
    },
    /// Publishes a file whose object has been written to the store (W1). Checks that the sender
    /// holds the write's intent (its in-progress record) and that the file has the expected
    /// version, points the file at the new data, and clears the intent.
    CommitWrite(CommitWrite),
    /// Clears an intent (the record of a write in progress) after the sender has established that
    /// its object was not written and never will be.
    AbortWrite {
        /// The intent (the record of a write in progress) to clear.
        intent: IntentId,
    },
    /// Records that a store request for an unfinished write (intent) or pending store operation
    /// (effect) is in doubt: it got no response, and the store may still execute it (P5).
    NoteInDoubt {
        /// The unfinished write or pending store operation that the in-doubt request was sent for.
        pending_op: PendingOp,
        /// How long from now the request may still reach the store.
        in_doubt_for: Duration,
        /// Whether to also give up an intent (the record of a write in progress), so that any
        /// session can take it over once `in_doubt_for` has passed (P4). Other pending store
        /// operations are released by [`Command::EffectFailed`] instead.
        release: bool,
    },

    /// Removes a file or directory from the namespace, and records pending store operations
    /// (effects) that delete its objects from the store.
    Delete {
        /// The path to remove.
        path: FsPath,
        /// Whether to also remove a non-empty directory, with its contents.
        recursive: bool,
        /// Whether to remove the path from the namespace only, and keep its objects in the store.
        arustio_only: bool,
        /// Evidence from the sender's recent store requests that the directory to delete is empty
        /// in the store.
        proofs: Vec<Proof>,
        /// Preconditions of the request: each requires that a path still resolves to a given file
        /// ID.
        guards: Vec<Guard>,
        /// If set, and the deletion leaves the parent directory empty and without a marker (the
        /// object that represents it in the store), a marker with this write id is written so that
        /// the parent continues to exist.
        keep_parent: Option<WriteId>,
    },
    /// Renames a file or directory within one mount, and records pending store operations (effects)
    /// that copy its objects to their new keys and delete the old ones (U4).
    Rename {
        /// The source path.
        from: FsPath,
        /// The destination path.
        to: FsPath,
        /// Whether to replace an existing file at the destination.
        replace: bool,
        /// The seed from which the write id of each copied object is derived. A write id is stored
        /// with an object so that a retry recognizes its own copy.
        write_id: WriteId,
        /// Evidence from the sender's recent store requests that the destination does not exist in
        /// the store, or that a directory's entries are fully loaded.
        proofs: Vec<Proof>,
        /// Preconditions of the request: each requires that a path still resolves to a given file
        /// ID.
        guards: Vec<Guard>,
        /// If set, and the rename leaves the source's parent empty and without a marker (the object
        /// that represents a directory in the store), a marker with this write id is written so
        /// that the parent continues to exist.
        keep_parent: Option<WriteId>,
    },
    /// Changes attributes that are stored in the namespace instead of being derived from the store.
    SetAttributes {
        /// The file or directory to change.
        path: FsPath,
        /// The new attribute values.
        change: AttributeChange,
        /// The command fails with `Conflict` unless the attributes that are set here have these values.
        expected: AttributeChange,
        /// Preconditions of the request: each requires that a path still resolves to a given file
        /// ID.
        guards: Vec<Guard>,
    },
    /// Changes the settings of a path.
    SetConf {
        /// The path to configure. Its descendants inherit the settings.
        path: FsPath,
        /// The settings to apply.
        set: PathConf,
        /// The keys of the settings to reset to their inherited values.
        unset: Vec<String>,
    },

    /// Updates the namespace with the result of listing a key range in a store (L1, L2).
    Merge(Merge),

    /// Makes the caller's session responsible for an unfinished write (intent) or pending store
    /// operation (effect) that has no holder yet, or whose holder's lease has expired (P4, W3).
    Claim {
        /// The unfinished write or pending store operation to take over.
        pending_op: PendingOp,
    },
    /// Records that a renamed file's object has been copied to its new key and verified. The file
    /// is now read from the copy, and the pending operation turns into the deletion of the old
    /// object (U4).
    CopyCompleted {
        /// The pending rename operation (effect) that made the copy.
        effect: EffectId,
        /// The object version of the copy.
        version: ObjectVersion,
    },
    /// Completes a pending store operation (effect), after its object has been deleted or its
    /// directory marker written.
    FinishEffect {
        /// The pending store operation (effect) to mark as complete.
        effect: EffectId,
        /// If the completed operation was to write a directory's marker object, the version of the
        /// marker that was written or found.
        marker: Option<ObjectVersion>,
    },
    /// Frees inodes of a detached (deleted) tree whose objects have been deleted from the store.
    FreeDetached {
        /// The pending store operation (effect) that is deleting the tree's objects.
        effect: EffectId,
        /// The inodes whose objects have been deleted.
        inodes: Vec<InodeId>,
    },
    /// Advances a directory rename in the store, by recording a pending rename operation (effect)
    /// for each object in the directory's next batch.
    ExpandRename {
        /// The pending store operation (effect) that is renaming the directory tree.
        effect: EffectId,
    },
    /// Rolls back a rename because another writer's object is at the destination. The file returns
    /// to its old path (U4).
    UndoRename {
        /// The pending rename operation (effect) to roll back.
        effect: EffectId,
    },
    /// Abandons a rename whose source object disappeared before it was copied. The file is removed
    /// from the namespace and reported as lost (U4).
    DropRename {
        /// The pending rename operation (effect) to abandon.
        effect: EffectId,
        /// Whether to record the lost file in the list of pending operations. Set if the rename has
        /// already returned to its caller, which therefore cannot get an error.
        report: bool,
    },
    /// Records that the store rejected the request of a pending operation (effect). The operation
    /// stays pending, with the error attached.
    EffectFailed {
        /// The pending store operation (effect) that the store rejected.
        effect: EffectId,
        /// A one-line error message that contains no secrets.
        error: String,
    },

    /// Registers a block node with the cluster.
    RegisterNode {
        /// The unique ID that was generated when the node's data directory was created.
        instance: u128,
        /// The node's gRPC address, as `host:port`.
        address: String,
        /// The node's share of the blocks, relative to other nodes.
        weight: u32,
        /// The node's optional TCP and UNIX socket endpoints for transferring block data, which are
        /// faster than gRPC.
        data: DataEndpoints,
    },
    /// Applies an operator's change to a block node. The change specifies the target state, so the
    /// command is idempotent.
    ChangeNode {
        /// The block node to change.
        node: NodeId,
        /// The node's new weight or state.
        change: NodeChange,
    },
}

impl Command {
    /// Returns the command's guards: preconditions that given paths still resolve to given file IDs
    /// when the command is applied.
    pub fn guards(&self) -> &[Guard] {
        match self {
            Self::Mkdir { guards, .. }
            | Self::BeginWrite(BeginWrite { guards, .. })
            | Self::Delete { guards, .. }
            | Self::Rename { guards, .. }
            | Self::SetAttributes { guards, .. } => guards,
            _ => &[],
        }
    }
}

/// The ID of a pending operation, which is either an unfinished write (an intent) or a change that
/// the store still needs (an effect).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PendingOp {
    /// An intent: a write that has started but not finished.
    Intent(IntentId),
    /// An effect: a change that still has to be applied to a store.
    Effect(EffectId),
}

/// The arguments of [`Command::BeginWrite`], which opens a path for writing.
#[derive(Debug, Clone, PartialEq)]
pub struct BeginWrite {
    /// The path of the file to write.
    pub path: FsPath,
    /// Whether an existing file may be replaced.
    pub mode: CreateMode,
    /// Whether to create missing parent directories.
    pub parents: bool,
    /// A random ID for this write attempt. It is stored in the object's metadata, so that a retry
    /// can distinguish its own object from another writer's (W2).
    pub write_id: WriteId,
    /// The ID under which the new data is cached, which the writer generates before it caches the
    /// first byte.
    pub content: ContentId,
    /// Whether the data goes to the store, the cache or both, or `None` to use the path's
    /// `write.type` setting.
    pub write_type: Option<WriteType>,
    /// The block size, or `None` to use the path's `block.size` setting.
    pub block_size: Option<BlockSize>,
    /// Evidence from the sender's recent store requests that the paths to create do not exist in
    /// the store.
    pub proofs: Vec<Proof>,
    /// Preconditions of the request: each requires that a path still resolves to a given file ID.
    pub guards: Vec<Guard>,
    /// The file ID that the writer requests for the new version: one that it generated in the range
    /// [`FileId::MINTED`], or the ID of the version that it appends to. Any other ID is replaced by
    /// a fresh one.
    pub id: Option<FileId>,
    /// The content id of the file version that the writer has read and expects to replace. The file
    /// keeps its file ID only if this is still its current version.
    pub replaces: Option<ContentId>,
    /// The mode, owner and group that the file gets when it is committed, whether by the writer or
    /// by recovery.
    pub attributes: AttributeChange,
}

/// The arguments of [`Command::CommitWrite`], which publishes a written file.
#[derive(Debug, Clone, PartialEq)]
pub struct CommitWrite {
    /// The intent (the in-progress record) of the write to publish.
    pub intent: IntentId,
    /// The file's size in bytes.
    pub length: u64,
    /// The version of the object that the write created in the store.
    pub version: ObjectVersion,
    /// The modification time that the store reported.
    pub modified: Timestamp,
    /// The link target, if the file is a symbolic link.
    pub target: Option<String>,
    /// Attributes that override the defaults, or the attributes of the file that is replaced.
    pub attributes: AttributeChange,
    /// If an earlier attempt of this write got no response, how long the store may still execute
    /// it. The file is published immediately, but the write's in-progress record (its intent)
    /// remains until then (P5).
    pub in_doubt: Option<Duration>,
}

/// The parameters that the metadata service gives a writer after recording its intent (the durable
/// record of a write in progress).
#[derive(Debug, Clone, PartialEq)]
pub struct WriteGrant {
    /// The ID of the intent, the metadata service's record of this write in progress.
    pub intent: IntentId,
    /// The mount whose store receives the write.
    pub mount: MountId,
    /// The object key to write.
    pub key: UfsKey,
    /// The object version that the write may replace, or `None` if the object must not exist.
    pub expected: Option<ObjectVersion>,
    /// The content id under which the written data is cached.
    pub content: ContentId,
    /// The block size with which to split the content for caching.
    pub block_size: BlockSize,
    /// Whether the data goes to the store, the cache, or both.
    pub write_type: WriteType,
}

/// A change to the attributes of a file or directory. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AttributeChange {
    /// The new permission bits.
    pub mode: Option<u32>,
    /// The name of the new owner.
    pub owner: Option<String>,
    /// The name of the new group.
    pub group: Option<String>,
    /// The new modification time.
    pub modified: Option<Timestamp>,
}

/// The result of applying a [`Command`]. It is the same on every replica.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The command succeeded and has no result to return.
    Done,
    /// The session was opened.
    SessionOpened {
        /// The ID of the session.
        session: SessionId,
    },
    /// The IDs of the sessions that were closed because their client has exited.
    SessionsRevoked(Vec<SessionId>),
    /// The store is mounted.
    Mounted {
        /// The mount's current entry in the mount table.
        entry: MountEntry,
        /// Whether the mount already existed with the same URI and options.
        already: bool,
    },
    /// The mount was removed.
    Unmounted {
        /// The ID of the removed mount, so that the caller can evict its cached blocks.
        mount: MountId,
        /// A one-line description of each unfinished write and pending store operation that the
        /// unmount abandoned.
        abandoned: Vec<String>,
    },
    /// The directory was created in the namespace. The caller still has to execute `effects`, which
    /// write the marker objects that represent it in the store.
    DirectoryCreated {
        /// The directory's status.
        status: FileStatus,
        /// The pending writes of directory marker objects to the store. The caller's session holds
        /// them and must execute them.
        effects: Vec<Effect>,
    },
    /// The write was recorded as in progress, and the writer may start writing to the store.
    WriteStarted(WriteGrant),
    /// The file was published; this is its new status.
    Committed(FileStatus),
    /// The attributes were changed; this is the resulting status.
    AttributesSet(FileStatus),
    /// The files and directories were removed from the namespace. The caller still has to execute
    /// `effects`, which delete their objects from the store.
    Deleted {
        /// The pending deletions, which the caller's session holds and must execute.
        effects: Vec<Effect>,
        /// The number of files and directories that were removed.
        names: u64,
    },
    /// The file or directory was renamed in the namespace. The pending store operations in
    /// `effects` move its objects to their new keys.
    Renamed {
        /// The object copies and deletions that the rename still needs in the store. The caller's
        /// session is responsible for them.
        effects: Vec<Effect>,
    },
    /// The store listing was applied to the namespace; the report describes what changed.
    Merged(MergeReport),
    /// The caller's session has taken over this unfinished write (intent).
    IntentClaimed(Intent),
    /// The caller's session has taken over this pending store operation (effect).
    EffectClaimed(Effect),
    /// The renamed file is now read from its copy at the new key. This is the updated pending
    /// operation, which deletes the old object.
    CopyCompleted(Effect),
    /// The block node was registered with this ID.
    NodeRegistered(NodeId),

    /// The command was rejected, and nothing changed.
    Rejected(Rejection),
    /// The namespace lacks the metadata to decide the command. The caller must check the path in
    /// the store, submit the result in a merge command, and retry (L3).
    NeedsSync {
        /// The directory to refresh from the store. It exists in the namespace.
        dir: FsPath,
        /// The name in `dir` to check in the store, or `None` to list the whole directory.
        name: Option<String>,
    },
    /// An unfinished write or pending store operation affects an object key that the command needs.
    /// The caller must complete it or wait for it, and then retry (P2).
    Pending(PendingOn),
    /// The caller no longer holds this unfinished write or pending store operation: another session
    /// has taken it over, or it has already completed (P4).
    Superseded,
    /// The request's session is unknown or has expired (N2).
    SessionExpired,
}

/// The unfinished write or pending store operation that blocks a command.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingOn {
    /// The path or object key that the operation applies to.
    pub on: String,
    /// A one-line, human-readable description of the operation.
    pub what: String,
    /// The ID of the unfinished write or pending store operation that blocks the command.
    pub pending_op: PendingOp,
    /// The time until the lease of the session that holds the blocking operation expires, or zero
    /// if another session can take it over now.
    pub claimable_in: Duration,
}

/// The reason why the metadata service rejected a command or query. A rejected command changes
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The error kind, which indicates what the caller should do next.
    pub kind: ErrorKind,
    /// The path that the rejection concerns, if any.
    pub path: Option<FsPath>,
    /// One sentence that explains what went wrong and what to do. It is not prefixed with the path.
    pub message: String,
}

impl Rejection {
    /// Creates a rejection that concerns `path`.
    pub fn on(kind: ErrorKind, path: &FsPath, message: impl Into<String>) -> Self {
        Self {
            kind,
            path: Some(path.clone()),
            message: message.into(),
        }
    }

    /// Creates a rejection that does not concern a specific path.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            path: None,
            message: message.into(),
        }
    }
}
