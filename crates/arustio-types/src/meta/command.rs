//! The commands that change the namespace, and their outcomes.
//!
//! Commands refer to paths, and each is validated and applied atomically. Applying must be
//! deterministic, so commands carry any random values and times that they need: the proposer
//! generates content ids and write ids, and the leader stamps the replicated time. A rejection is
//! an [`Outcome`], not an error. It is recorded with the request and returned again if the request
//! is retried.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use crate::access::{Authority, OIDC_PREFIX};
use crate::block::BlockSize;
use crate::cluster::{DataEndpoints, NodeChange};
use crate::content::{ContentId, ContentMd5, ObjectVersion, UfsKey, WriteId};
use crate::headers::ObjectHeaders;
use crate::id::{
    ClientId, ClusterId, EffectId, FileId, Incarnation, InodeId, IntentId, LogIndex, MountId,
    NodeId, RequestId, SessionId,
};
pub use crate::meta::attributes::AttributeChange;
use crate::meta::credential::Credential;
use crate::meta::effect::{Effect, HeldDecision, RestoreMode};
use crate::meta::guard::Guard;
use crate::meta::intent::Intent;
use crate::meta::lock::{LockKey, LockMode, LockRequest};
use crate::meta::merge::{Merge, MergeReport};
use crate::meta::mount::{MountEntry, MountSpec, WriteType};
use crate::meta::pin::PinRequest;
pub use crate::meta::rejection::Rejection;
use crate::meta::setting::PathConf;
use crate::meta::status::FileStatus;
use crate::meta::upload::UploadChange;
use crate::meta::users::AccessChange;
use crate::path::FsPath;
use crate::time::Timestamp;

/// The maximum number of [`Proof`]s in one command. A proof states that the sender has just checked
/// a path in the object store.
pub const MAX_PROOFS: usize = 20_000;

/// The user on whose behalf a request is made.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Principal {
    /// The user's name, or an empty string if the request is not authenticated.
    pub user: String,
    /// The user's groups, with the primary group first.
    pub groups: Vec<String>,
    /// How the request was authenticated. The metadata server sets it.
    pub authority: Authority,
}

impl Principal {
    /// Returns the user's name as grants spell it, or `None` if the caller is not a user.
    pub fn user_name(&self) -> Option<Cow<'_, str>> {
        match self.authority {
            Authority::User | Authority::S3Key => Some(Cow::Borrowed(&self.user)),
            Authority::Oidc => Some(format!("{OIDC_PREFIX}{}", self.user).into()),
            Authority::System | Authority::BlockNode | Authority::S3Endpoint => None,
        }
    }
}

/// The request metadata that accompanies every command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestContext {
    /// The ID of the cluster that the client expects to be connected to.
    pub cluster: ClusterId,
    /// The cluster incarnation that the client expects. The incarnation changes when the cluster is
    /// restored from a backup, and a restored cluster rejects clients of the previous one.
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
    /// Whether the command may do only little work. The leader sets this for its first proposal of
    /// a user's command, and ignores a client's value.
    pub small_budget: bool,
}

/// Evidence that the sender of a command has just checked a path in the object store, and found it
/// missing or an empty directory. Before the sender attaches this evidence, it submits the store's
/// listing to the metadata service.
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
    /// Creates the file if it does not exist. Otherwise replaces the version that the file had when
    /// the write started.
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
    /// Renews the client's session. This also renews its lease on every intent and effect that it
    /// holds.
    KeepSession,
    /// Closes the client's session. Its intents and effects stay reserved until the session's lease
    /// runs out. After that, other sessions can take them over.
    CloseSession,
    /// Closes the sessions of a client that has exited, and shortens their leases so that other
    /// clients can take over its unfinished work sooner.
    RevokeSessions {
        /// The client whose sessions to close. The sender must know that it has exited.
        client: ClientId,
        /// How much longer the object store could still execute a request that the client sent
        /// before it exited.
        in_doubt_for: Duration,
    },
    /// Acquires or upgrades the session's lock on a file. Fails with `Conflict` if another session
    /// holds a conflicting lock.
    Lock(LockRequest),
    /// Releases or downgrades the session's lock on a file, if it has one.
    Unlock {
        /// The locked file.
        key: LockKey,
        /// The strongest mode that the session keeps, or `None` to release the lock.
        keep: Option<LockMode>,
    },

    /// Mounts a store. If the same URI and options are already mounted at the path, the outcome is
    /// [`Outcome::Mounted`] with `already` set.
    Mount(MountSpec),
    /// Replaces the options and credential of an existing mount.
    UpdateMount(MountSpec),
    /// Replaces a mount's sealed credential with the same secrets under a new cluster key. Does
    /// nothing if the credential has changed since it was read.
    ResealCredential {
        /// The mount that the credential belongs to.
        mount: MountId,
        /// The sealed credential that was read.
        old: Credential,
        /// The sealed credential to store.
        new: Credential,
    },
    /// Removes a mount and its subtree from the namespace, without modifying the store.
    Unmount {
        /// The mount point to remove.
        path: FsPath,
        /// Whether to unmount even if the mount has grants, pins, intents or effects, which are lost.
        force: bool,
    },

    /// Creates a directory. If the directory is in a mounted store, the command also records that a
    /// marker must be written to that store. A marker is an empty object that represents the
    /// directory.
    Mkdir(MkdirArgs),
    /// Writes or deletes a directory's marker, whatever the directory contains.
    SetMarker {
        /// The path of the directory.
        path: FsPath,
        /// The write ID of the marker to write, or `None` to delete the marker.
        write_id: Option<WriteId>,
        /// Whether writing fails with `AlreadyExists` if the directory has a marker.
        exclusive: bool,
        /// Evidence that the directories to create do not exist in the store.
        proofs: Vec<Proof>,
        /// Paths that must still resolve to given file IDs.
        guards: Vec<Guard>,
    },
    /// Records a write intent (the durable record of a write in progress), before the writer sends
    /// its first request to the store.
    BeginWrite(BeginWrite),
    /// Records the ID of a multipart upload, before its first part is sent.
    RecordUpload {
        /// The intent that the multipart upload belongs to.
        intent: IntentId,
        /// The upload ID that the store assigned.
        upload_id: String,
    },
    /// Makes a file visible in the namespace after its object has been written to the store. The
    /// sender must still own the write, and the file must still have the expected version. The
    /// command then points the file at the new data and deletes the record of the write in
    /// progress.
    CommitWrite(CommitWrite),
    /// Releases an intent's claim on its path. No request that creates its object may be in flight.
    ReleasePath {
        /// The intent that has the claim.
        intent: IntentId,
        /// Whether to keep other commands from creating the path.
        reserve: bool,
    },
    /// Clears an intent after the sender has established that its object was not written and never
    /// will be.
    AbortWrite {
        /// The intent to clear.
        intent: IntentId,
    },
    /// Records that a store request for an intent or effect is in doubt: it got no response, and
    /// the store may still execute it.
    NoteInDoubt {
        /// The intent or effect that the in-doubt request was sent for.
        pending_op: PendingOp,
        /// How long from now the request may still reach the store.
        in_doubt_for: Duration,
        /// If `true`, the sender also gives up ownership of the unfinished write, and any session
        /// can take the write over after `in_doubt_for`. This applies only to writes. To give up
        /// another kind of store operation, send [`Command::EffectFailed`].
        release: bool,
    },
    /// Creates, activates, aborts or removes the record of a multipart upload.
    ChangeUpload(UploadChange),
    /// Records the intent that completes a recorded multipart upload, whose ID is the write ID.
    /// Unlike [`BeginWrite`](Self::BeginWrite), it leaves creating parent directories to the commit.
    BeginCompletion(BeginWrite),

    /// Removes a file or directory from the namespace, and records effects that delete its objects
    /// from the store.
    Delete(DeleteArgs),
    /// Renames a file or directory within one mount, and records effects that copy its objects to
    /// their new keys and delete the old ones.
    Rename(RenameArgs),
    /// Changes attributes that are stored in the namespace instead of being derived from the store.
    SetAttributes {
        /// The file or directory to change.
        path: FsPath,
        /// The new attribute values.
        change: AttributeChange,
        /// The values that the attributes must have before the change. The command fails with
        /// `Conflict` if one differs. Fields that are `None` are not compared.
        expected: AttributeChange,
        /// The versions of the object before and after its store got the new mode, if it has modes.
        stored: Option<Box<[ObjectVersion; 2]>>,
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
    /// Pins a tree, replacing any pin on the same path. Fails with `NoSpace` if it does not fit.
    Pin(PinRequest),
    /// Removes a pin.
    Unpin {
        /// The path that was pinned.
        path: FsPath,
    },

    /// Updates the namespace with the result of listing a key range in a store.
    Merge(Merge),

    /// Makes the caller's session the owner of an intent or effect. This is allowed if the
    /// operation has no owner, or if the owner's lease has expired.
    Claim {
        /// The intent or effect to take over.
        pending_op: PendingOp,
    },
    /// Confirms or discards a [held](Effect::held) effect. Discarding the move of a large directory
    /// replaces its next entries by held effects of their own.
    DecideHeld {
        /// The held effect. The outcome is `Superseded` if it is no longer held.
        effect: EffectId,
        /// What to do with the effect.
        decision: HeldDecision,
    },
    /// Records that the object of a renamed file has been copied to its new key and verified. From
    /// now on, readers use the copy. The only remaining step of the rename is to delete the old
    /// object.
    CopyCompleted {
        /// The rename effect that made the copy.
        effect: EffectId,
        /// The object version of the copy.
        version: ObjectVersion,
    },
    /// Completes an effect, after its object has been deleted or its directory marker written.
    FinishEffect {
        /// The effect to mark as complete.
        effect: EffectId,
        /// The version of the marker object that now represents the directory in the store. Set
        /// only if the completed operation was to write that marker.
        marker: Option<ObjectVersion>,
    },
    /// Frees some inodes of a deleted directory tree, after their objects have been deleted from
    /// the store.
    FreeDetached {
        /// The effect that is deleting the tree's objects.
        effect: EffectId,
        /// The inodes whose objects have been deleted, or are in `rejected`.
        inodes: Vec<InodeId>,
        /// Those of `inodes` whose deletion the store has rejected. They return to the namespace.
        rejected: Vec<InodeId>,
        /// The permissions with which `rejected` return.
        restore: RestoreMode,
    },
    /// Schedules the next batch of a directory rename. For each object in the batch, the command
    /// records a pending operation that moves the object to its new key in the store. The outcome
    /// is `Pending` while the rename is queued behind another move.
    ExpandRename {
        /// The effect that is renaming the directory tree.
        effect: EffectId,
    },
    /// Rolls back a rename or delete that the store has rejected. The entry returns to its old
    /// path, and so does a file that a rename would have replaced.
    ///
    /// Fails with `PermissionDenied` if another directory has been moved to the old path.
    UndoEffect {
        /// The rename or delete effect to roll back.
        effect: EffectId,
        /// The permissions with which the entries return.
        restore: RestoreMode,
    },
    /// Abandons a rename whose source object disappeared before it was copied. The file is removed
    /// from the namespace and reported as lost.
    DropRename {
        /// The rename effect to abandon.
        effect: EffectId,
        /// If `true`, the lost file is shown in the list of pending operations. Set this if the
        /// rename call has already returned success, so that the loss can no longer be reported as
        /// an error.
        report: bool,
        /// The permissions with which the file returns that the rename would have replaced.
        restore: RestoreMode,
    },
    /// Records the progress of a rename whose object is copied in parts.
    CopyProgress {
        /// The rename effect.
        effect: EffectId,
        /// The store's ID of the multipart upload, which the next executor aborts after a crash.
        upload_id: String,
        /// The number of bytes in the finished parts of that upload.
        copied: u64,
    },
    /// Records that the store rejected the request of an effect. The effect stays pending, with the
    /// error attached.
    EffectFailed {
        /// The effect that the store rejected.
        effect: EffectId,
        /// A one-line error message that contains no secrets.
        error: String,
    },

    /// Changes users, their tokens or their grants. It needs no session.
    ChangeAccess(AccessChange),

    /// Assigns an ID to a server that joins the cluster, which uses it both as its member ID and as
    /// its block node ID. The outcome is [`Outcome::NodeRegistered`].
    ReserveNodeId {
        /// The unique ID of the server's data directory. A directory keeps its first node ID.
        instance: u128,
        /// The lowest ID to assign.
        at_least: NodeId,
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
            Self::Mkdir(MkdirArgs { guards, .. })
            | Self::SetMarker { guards, .. }
            | Self::BeginWrite(BeginWrite { guards, .. })
            | Self::BeginCompletion(BeginWrite { guards, .. })
            | Self::Delete(DeleteArgs { guards, .. })
            | Self::Rename(RenameArgs { guards, .. })
            | Self::SetAttributes { guards, .. } => guards,
            _ => &[],
        }
    }
}

/// The ID of a pending operation, which is either an intent or an [`Effect`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PendingOp {
    /// An intent: a write that has started but not finished.
    Intent(IntentId),
    /// An effect: a change that still has to be applied to a store.
    Effect(EffectId),
}

/// The arguments of [`Command::Mkdir`].
#[derive(Debug, Clone, PartialEq)]
pub struct MkdirArgs {
    /// The path of the directory to create.
    pub path: FsPath,
    /// Whether to create missing parent directories.
    pub parents: bool,
    /// Whether to succeed if the directory already exists.
    pub exist_ok: bool,
    /// A random ID to store in the metadata of the object that represents the directory. A
    /// retry compares the ID to detect that an earlier attempt already wrote that object.
    pub write_id: WriteId,
    /// Attributes, such as the mode and owner, for the new directory. Any parent directories
    /// that the command creates get the default attributes instead.
    pub attributes: AttributeChange,
    /// Evidence from the sender's recent store requests that the paths to create do not exist
    /// in the store.
    pub proofs: Vec<Proof>,
    /// Preconditions of the request: each requires that a path still resolves to a given file
    /// ID.
    pub guards: Vec<Guard>,
}

/// The arguments of [`Command::Delete`].
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteArgs {
    /// The path to remove.
    pub path: FsPath,
    /// Whether to also remove a non-empty directory, with its contents.
    pub recursive: bool,
    /// Whether to remove the path from the namespace only, and keep its objects in the store.
    pub arustio_only: bool,
    /// Evidence from the sender's recent store requests that the directory to delete is empty
    /// in the store.
    pub proofs: Vec<Proof>,
    /// Preconditions of the request: each requires that a path still resolves to a given file
    /// ID.
    pub guards: Vec<Guard>,
    /// Set this to keep the parent directory from disappearing from the store when its last
    /// entry is deleted. If no marker object represents the empty parent in the store, one is
    /// written with this write ID.
    pub keep_parent: Option<WriteId>,
    /// If set, the command fails with `Moved` unless the path is a file with this version. A
    /// guard cannot require that, because an append keeps the file's ID.
    pub version: Option<ObjectVersion>,
}

/// The arguments of [`Command::Rename`].
#[derive(Debug, Clone, PartialEq)]
pub struct RenameArgs {
    /// The source path.
    pub from: FsPath,
    /// The destination path.
    pub to: FsPath,
    /// Whether to replace an existing file at the destination.
    pub replace: bool,
    /// The seed for the write IDs of the copied objects. Each copy stores its write ID in its
    /// metadata, so a retry can detect that an earlier attempt already made the copy.
    pub write_id: WriteId,
    /// Evidence from the sender's recent store requests that the destination does not exist in
    /// the store, or that a directory's entries are fully loaded.
    pub proofs: Vec<Proof>,
    /// Preconditions of the request: each requires that a path still resolves to a given file
    /// ID.
    pub guards: Vec<Guard>,
    /// Set this to keep the source's parent directory from disappearing from the store when its
    /// last entry is moved out. If no marker object represents the empty parent in the store,
    /// one is written with this write ID.
    pub keep_parent: Option<WriteId>,
    /// Whether a directory may take a path that an earlier move has yet to free in the store,
    /// instead of waiting for that move. Set this only if the caller does not wait for the objects
    /// to move.
    pub may_queue: bool,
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
    /// can distinguish its own object from another writer's.
    pub write_id: WriteId,
    /// Random bits for the ID under which the new data is cached. The metadata service adds the
    /// mount, and returns the result in [`WriteGrant::content`].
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
    /// The file ID that the writer requests for the new version. The writer either generates an ID
    /// in the range [`FileId::MINTED`] or, for an append, passes the file's existing ID. The
    /// metadata service replaces any other ID with a new one.
    pub id: Option<FileId>,
    /// The content ID of the file version that the writer read and expects to replace. If the file
    /// has changed since the writer read it, the new version does not keep the old file ID.
    pub replaces: Option<ContentId>,
    /// The mode, owner and group of the new file. They are recorded now so that they also apply if
    /// the writer crashes and another client completes the write.
    pub attributes: AttributeChange,
    /// The headers that the caller specified. They apply if the commit has none, which is the case
    /// after a crash of the writer if the store has no headers.
    pub headers: Option<Arc<ObjectHeaders>>,
    /// The MD5 of the data, if it is to be the file's entity tag.
    pub md5: Option<ContentMd5>,
    /// Records the intent without claiming the path, and creates no directory. The writer may then
    /// only upload parts.
    pub unclaimed: bool,
    /// The caller's unclaimed intent for this path, which the command updates instead of recording
    /// a new one.
    pub resumes: Option<IntentId>,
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
    /// Attributes to set on the file. They take precedence over the defaults and over the
    /// attributes of the replaced file.
    pub attributes: AttributeChange,
    /// How much longer the store could still execute an earlier attempt of this write that got no
    /// response, or `None` if there was no such attempt. The file becomes visible immediately, but
    /// the write stays recorded as in progress for this long.
    pub in_doubt: Option<Duration>,
    /// The headers that the object was stored with, or `None` to use those of the intent.
    pub headers: Option<Arc<ObjectHeaders>>,
}

/// The metadata service's response to the start of a write: where and how the writer must store the
/// data.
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
    /// The content id of the file that the write replaces, if there is one.
    pub replaced: Option<ContentId>,
    /// The content id under which the written data is cached.
    pub content: ContentId,
    /// The block size with which to split the content for caching.
    pub block_size: BlockSize,
    /// Whether the data goes to the store, the cache, or both.
    pub write_type: WriteType,
    /// The number of block nodes that cache each block, if `cache.replicas` is set for the path.
    pub replicas: Option<u8>,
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
    /// The session holds the lock. The value is the ID of the file's current version, or `None` if the
    /// file was not found.
    Locked(Option<FileId>),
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
        /// A one-line description of each intent and effect that the unmount abandoned.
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
    /// The file or directory was renamed in the namespace. Its `effects` move its objects to their
    /// new keys.
    Renamed {
        /// The object copies and deletions that the rename still needs in the store. The caller's
        /// session is responsible for them.
        effects: Vec<Effect>,
    },
    /// The store listing was applied to the namespace; the report describes what changed.
    Merged(MergeReport),
    /// The caller's session has taken over this unfinished write (intent).
    IntentClaimed(Intent),
    /// The caller's session has taken over this effect.
    EffectClaimed(Effect),
    /// The copy step of a rename was recorded, and readers now use the new key. The value is the
    /// remaining store operation, which deletes the old object.
    CopyCompleted(Effect),
    /// The block node was registered with this ID.
    NodeRegistered(NodeId),

    /// The command was rejected, and nothing changed.
    Rejected(Rejection),
    /// The metadata service needs current information from the object store before it can execute
    /// the command. The caller must check the path in the store, submit the result in a `Merge`
    /// command, and retry.
    NeedsSync {
        /// The directory to refresh from the store. It exists in the namespace.
        dir: FsPath,
        /// The name in `dir` to check in the store, or `None` to list the whole directory.
        name: Option<String>,
    },
    /// An intent or effect applies to an object key that the command needs. The caller must
    /// complete it or wait for it, and then retry.
    Pending(PendingOn),
    /// The caller no longer holds this intent or effect: another session has taken it over, or it
    /// has already completed.
    Superseded,
    /// The request's session is unknown or has expired.
    SessionExpired,
    /// Access control denied the command. The value is the outcome that the caller gets, which for
    /// a hidden target is the same as for a missing one.
    ///
    /// This variant exists for the server's audit log. It is encoded as its value, so a client
    /// never receives it.
    Denied(Box<Outcome>),
}

impl Outcome {
    /// Marks this outcome as a denial.
    pub fn denied(self) -> Self {
        Self::Denied(Box::new(self))
    }

    /// Returns whether access control denied the command.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied(_))
    }

    /// Returns the outcome as the client receives it.
    pub fn into_visible(self) -> Self {
        match self {
            Self::Denied(visible) => *visible,
            other => other,
        }
    }
}

/// The intent or effect that blocks a command.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingOn {
    /// The path or object key that the operation applies to.
    pub on: String,
    /// A one-line, human-readable description of the operation.
    pub what: String,
    /// The ID of the intent or effect that blocks the command.
    pub pending_op: PendingOp,
    /// How long until another session can take over the blocking operation, which is when its
    /// owner's lease expires. Zero if it can be taken over now.
    pub claimable_in: Duration,
}
