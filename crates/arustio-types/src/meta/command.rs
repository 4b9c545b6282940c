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

/// The maximum number of [`Proof`]s in one command.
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
    /// The cluster incarnation that the client expects. A restored cluster rejects clients of the
    /// previous incarnation (N9).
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
    /// The proposer's wall-clock time, used only for modification times.
    pub now: Timestamp,
}

/// Evidence that a path does not exist in the store, or that a directory is empty there. It refers
/// to a merge that the sender has just proposed (L3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proof {
    /// The path that was checked in the store.
    pub path: FsPath,
    /// The log index that the sender read before it sent the request to the store.
    pub seen: LogIndex,
}

/// What a write does if its path already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreateMode {
    /// Creates the file, and fails if the path exists.
    Exclusive,
    /// Creates the file, or replaces the version that exists when the intent is recorded.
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
    /// Renews the session, and with it the lease on every intent and effect that it holds.
    KeepSession,
    /// Closes the session. Other sessions can claim its remaining intents and effects once its
    /// lease would have expired.
    CloseSession,
    /// Closes the sessions of a client that has exited, and shortens their leases (ADR 0045).
    RevokeSessions {
        /// The client whose sessions to close. The sender must know that it has exited.
        client: ClientId,
        /// How long from now a request from that client may still reach a store (P5).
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
        /// Whether to abandon the mount's open intents and pending effects.
        force: bool,
    },

    /// Creates a directory. Under a mount, this also records an effect that writes a directory
    /// marker object to the store (U2).
    Mkdir {
        /// The path of the directory to create.
        path: FsPath,
        /// Whether to create missing parent directories.
        parents: bool,
        /// Whether to succeed if the directory already exists.
        exist_ok: bool,
        /// The write id for the directory marker, by which a retry recognizes its own marker.
        write_id: WriteId,
        /// Attributes that override the defaults for the new directory. Parents that are created
        /// get the defaults.
        attributes: AttributeChange,
        /// Proofs that the paths to create do not exist in the store.
        proofs: Vec<Proof>,
        /// Preconditions of the request.
        guards: Vec<Guard>,
    },
    /// Records a writer's intent, before the writer sends its first request to the store (W3).
    BeginWrite(BeginWrite),
    /// Records the ID of a multipart upload, before its first part is sent.
    RecordUpload {
        /// The intent that the upload belongs to.
        intent: IntentId,
        /// The upload ID that the store assigned.
        upload_id: String,
    },
    /// Publishes a written file: checks the intent's holder and the expected version, sets the
    /// file's content and source, and clears the intent (W1).
    CommitWrite(CommitWrite),
    /// Clears an intent after the sender has established that its object was not written and never
    /// will be.
    AbortWrite {
        /// The intent to clear.
        intent: IntentId,
    },
    /// Records that a store request for an intent or effect is in doubt: it got no response, and
    /// the store may still execute it (P5).
    NoteInDoubt {
        /// The intent or effect that the request was sent for.
        pending_op: PendingOp,
        /// How long from now the request may still reach the store.
        in_doubt_for: Duration,
        /// Whether to also release an intent, so that any session can claim it once `in_doubt_for`
        /// has passed (P4). An effect is released by [`Command::EffectFailed`] instead.
        release: bool,
    },

    /// Removes a file or directory from the namespace, and records effects that delete its objects
    /// from the store.
    Delete {
        /// The path to remove.
        path: FsPath,
        /// Whether to also remove a non-empty directory, with its contents.
        recursive: bool,
        /// Whether to remove the path from the namespace only, and keep its objects in the store.
        arustio_only: bool,
        /// Proofs that the directory is empty in the store.
        proofs: Vec<Proof>,
        /// Preconditions of the request.
        guards: Vec<Guard>,
        /// If set, a marker with this write id is written for a parent directory that is left empty
        /// and has no marker.
        keep_parent: Option<WriteId>,
    },
    /// Renames a file or directory within one mount, and records effects that copy its objects to
    /// their new keys and delete the old ones (U4).
    Rename {
        /// The source path.
        from: FsPath,
        /// The destination path.
        to: FsPath,
        /// Whether to replace an existing file at the destination.
        replace: bool,
        /// The seed from which the write ids of the copied objects are derived.
        write_id: WriteId,
        /// Proofs that the destination does not exist in the store, or that a directory's entries
        /// are fully loaded.
        proofs: Vec<Proof>,
        /// Preconditions of the request.
        guards: Vec<Guard>,
        /// If set, a marker with this write id is written for the source's parent if it is left empty
        /// and has no marker.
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
        /// Preconditions of the request.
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

    /// Makes the caller's session the holder of an intent or effect that has no holder yet, or
    /// whose holder's lease has expired (P4, W3).
    Claim {
        /// The intent or effect to claim.
        pending_op: PendingOp,
    },
    /// Records that a rename's copy has been verified. The copy becomes the file's source, and the
    /// effect turns into the deletion of the old object (U4).
    CopyCompleted {
        /// The rename effect that made the copy.
        effect: EffectId,
        /// The object version of the copy.
        version: ObjectVersion,
    },
    /// Completes an effect, after its object has been deleted or its directory marker written.
    FinishEffect {
        /// The effect to complete.
        effect: EffectId,
        /// The version of the directory marker that was written or found, if the effect was for a
        /// marker.
        marker: Option<ObjectVersion>,
    },
    /// Frees inodes of a detached (deleted) tree whose objects have been deleted from the store.
    FreeDetached {
        /// The effect that is deleting the tree.
        effect: EffectId,
        /// The inodes whose objects have been deleted.
        inodes: Vec<InodeId>,
    },
    /// Creates a rename effect for each object in the next batch of a renamed directory.
    ExpandRename {
        /// The effect that is renaming the tree.
        effect: EffectId,
    },
    /// Rolls back a rename because another writer's object is at the destination. The file returns
    /// to its old path (U4).
    UndoRename {
        /// The rename effect to roll back.
        effect: EffectId,
    },
    /// Abandons a rename whose source object disappeared before it was copied. The file is removed
    /// from the namespace and reported as lost (U4).
    DropRename {
        /// The rename effect to abandon.
        effect: EffectId,
        /// Whether to record the loss in the list of pending operations, because the rename has
        /// already returned to its caller.
        report: bool,
    },
    /// Records that the store rejected an effect's request. The effect stays pending, with the
    /// error attached.
    EffectFailed {
        /// The effect that failed.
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
        /// The endpoints for transferring block data, which are faster than gRPC.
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
    /// Returns the guards that must hold when the command is applied.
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

/// The ID of a pending operation, which is either an intent or an effect.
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
    /// A random ID for this write attempt, which is stored in the object's metadata (W2).
    pub write_id: WriteId,
    /// The content id of the new data, which the writer generates before it caches the first byte.
    pub content: ContentId,
    /// The write type, or `None` to use the path's `write.type` setting.
    pub write_type: Option<WriteType>,
    /// The block size, or `None` to use the path's `block.size` setting.
    pub block_size: Option<BlockSize>,
    /// Proofs that the paths to create do not exist in the store.
    pub proofs: Vec<Proof>,
    /// Preconditions of the request.
    pub guards: Vec<Guard>,
    /// The id that the writer requests for the new version: one from [`FileId::MINTED`], or the id
    /// of the version that it appends to. Any other id is replaced by a fresh one.
    pub id: Option<FileId>,
    /// The content that the writer has read and expects to replace. The file keeps its current id
    /// only if this is its current content.
    pub replaces: Option<ContentId>,
    /// The mode, owner and group that the file gets when it is committed, whether by the writer or
    /// by recovery.
    pub attributes: AttributeChange,
}

/// The arguments of [`Command::CommitWrite`], which publishes a written file.
#[derive(Debug, Clone, PartialEq)]
pub struct CommitWrite {
    /// The intent of the write to publish.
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
    /// it. The file is published immediately, but the intent remains until then (P5).
    pub in_doubt: Option<Duration>,
}

/// The parameters that the metadata service gives a writer after recording its intent.
#[derive(Debug, Clone, PartialEq)]
pub struct WriteGrant {
    /// The ID of the recorded intent.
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
    /// These sessions were revoked.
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
        /// A one-line description of each intent and effect that was abandoned.
        abandoned: Vec<String>,
    },
    /// The directory exists in the namespace. Its markers are written to the store by `effects`.
    DirectoryCreated {
        /// The directory's status.
        status: FileStatus,
        /// The pending marker writes, which the caller's session holds and must execute.
        effects: Vec<Effect>,
    },
    /// The intent was recorded, and the writer may start writing to the store.
    WriteStarted(WriteGrant),
    /// The file was published; this is its new status.
    Committed(FileStatus),
    /// The attributes were changed; this is the resulting status.
    AttributesSet(FileStatus),
    /// The entries were removed from the namespace. Their objects are deleted from the store by
    /// `effects`.
    Deleted {
        /// The pending deletions, which the caller's session holds and must execute.
        effects: Vec<Effect>,
        /// The number of entries that were removed.
        names: u64,
    },
    /// The entry was renamed in the namespace. Its objects are moved in the store by `effects`.
    Renamed {
        /// The pending copies and deletions, which the caller's session holds.
        effects: Vec<Effect>,
    },
    /// The merge was applied; the report describes what changed.
    Merged(MergeReport),
    /// The caller's session now holds this intent.
    IntentClaimed(Intent),
    /// The caller's session now holds this effect.
    EffectClaimed(Effect),
    /// The rename's copy is now the file's source. This is the updated effect, which deletes the
    /// old object.
    CopyCompleted(Effect),
    /// The block node was registered with this ID.
    NodeRegistered(NodeId),

    /// The command was rejected, and nothing changed.
    Rejected(Rejection),
    /// The namespace lacks the metadata to decide the command. The caller must check the store,
    /// merge the result and retry (L3).
    NeedsSync {
        /// The directory to sync, which exists in the namespace.
        dir: FsPath,
        /// The entry of `dir` to sync, or `None` to sync the whole directory.
        name: Option<String>,
    },
    /// A pending operation covers a key that the command needs. The caller must complete it or wait
    /// for it, and then retry (P2).
    Pending(PendingOn),
    /// Another session now holds this intent or effect, or it has already completed (P4).
    Superseded,
    /// The request's session is unknown or has expired (N2).
    SessionExpired,
}

/// The pending operation that blocks a command.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingOn {
    /// The path or object key that the operation applies to.
    pub on: String,
    /// A one-line, human-readable description of the operation.
    pub what: String,
    /// The ID of the blocking intent or effect.
    pub pending_op: PendingOp,
    /// The time until the holder's lease expires, or zero if the operation can be claimed now.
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
