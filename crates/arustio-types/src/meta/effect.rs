//! Effects: changes that the namespace has committed but that still have to be applied to a store.

use crate::content::{ObjectVersion, UfsKey, WriteId};
use crate::id::{EffectId, InodeId, LogIndex, MountId, SessionId};
use crate::path::FsPath;

/// An operation that still has to be executed on an object store, such as deleting the object of a
/// deleted file. It is recorded in the same transaction as the namespace change that requires it.
#[derive(Debug, Clone, PartialEq)]
pub struct Effect {
    /// The ID of this effect.
    pub id: EffectId,
    /// The mount whose store this pending operation changes.
    pub mount: MountId,
    /// The store operation to execute, such as a delete or a rename.
    pub kind: EffectKind,
    /// The client session that owns this store operation and alone is allowed to execute it. If the
    /// owner's lease expires, another session can take the operation over.
    pub executor: SessionId,
    /// The latest time at which the store could still execute a request for this operation that got
    /// no response. It is in milliseconds on the cluster clock, which is replicated through the
    /// Raft log.
    pub in_doubt_until: u64,
    /// The metadata log index at which this effect was recorded.
    pub recorded_at: LogIndex,
    /// When this effect was recorded. It is in milliseconds on the cluster clock, which is
    /// replicated through the Raft log.
    pub recorded_time: u64,
    /// The error message from the last failed attempt, if the store rejected one.
    pub last_error: Option<String>,
    /// Whether this is a delete or move from a restored backup, which no client may execute until
    /// an operator has confirmed it.
    pub held: bool,
}

/// What an operator decides about a [held](Effect::held) effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldDecision {
    /// Execute the effect.
    Confirm,
    /// Drop the effect, and leave its objects where they are.
    Discard,
}

/// Why a [held](Effect::held) effect is not executed, and what to do.
pub const HELD_REASON: &str = "it is held because it predates a restore or a recovery; execute it \
    with `arustio fs pending --confirm PATH`, or leave the objects as they are with `arustio fs \
    pending --discard PATH`";

/// The kind and arguments of an [`Effect`]. Each effect changes only the object versions that were
/// recorded for it, so it never touches another writer's object.
#[derive(Debug, Clone, PartialEq)]
pub enum EffectKind {
    /// Deletes one version of an object.
    Delete {
        /// The key of the object to delete.
        key: UfsKey,
        /// The only version that may be deleted.
        version: ObjectVersion,
    },
    /// Deletes every object of a directory tree that was removed from the namespace. The tree's
    /// inodes are kept until then. The executing client reads the object keys and versions from
    /// those inodes, page by page.
    DeleteTree {
        /// The common prefix of all object keys in the tree.
        prefix: UfsKey,
        /// The root inode of the detached tree.
        root: InodeId,
    },
    /// Copies an object to a new key, verifies the copy and then deletes the original.
    Rename(ObjectRename),
    /// Moves every object of a directory that has already been renamed in the namespace.
    ///
    /// The effect is expanded, batch by batch, into one [`Rename`](Self::Rename) per object. Until
    /// it completes, files that have not been moved yet are read from the old prefix.
    RenameTree(TreeRename),
    /// Writes a directory marker, the object that represents a directory in the store.
    PutMarker {
        /// The key of the marker object that represents the directory, which ends with `/`.
        key: UfsKey,
        /// The inode of the directory.
        dir: InodeId,
        /// The ID to store in the metadata of the object that represents the directory. A retry
        /// compares the ID to detect that an earlier attempt already wrote that object.
        write_id: WriteId,
    },
    /// Reports that a file was lost during a rename, after the rename call had already returned
    /// success. This is only a notice: there is nothing to execute, and it blocks no other
    /// operation. It remains until a user dismisses it. [`Effect::last_error`] has the reason.
    LostFile {
        /// The path before the move.
        old_path: FsPath,
        /// The destination of the move.
        new_path: FsPath,
        /// The number of further files that were lost in the same mount after the limit on reports
        /// was reached. They are only counted here.
        others: u64,
    },
}

/// The parameters and progress of the move of one object.
#[derive(Debug, Clone, PartialEq)]
pub struct ObjectRename {
    /// The key of the object to copy.
    pub from: UfsKey,
    /// The version of the object to copy.
    pub version: ObjectVersion,
    /// The destination key.
    pub to: UfsKey,
    /// The version at the destination that may be replaced, or `None` if the destination must
    /// not exist.
    pub expected: Option<ObjectVersion>,
    /// The ID to store in the copy's metadata, so that a retry can detect that an earlier
    /// attempt already made the copy. It always differs from the original object's write ID.
    pub write_id: WriteId,
    /// The inode whose object is being moved.
    pub inode: InodeId,
    /// The path before the rename, which is restored if the rename is rolled back.
    pub old_path: FsPath,
    /// The path after the rename.
    pub new_path: FsPath,
    /// How much of the object has been copied.
    pub progress: MoveProgress,
}

/// The progress of copying one object to its new key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MoveProgress {
    /// The size of the object in bytes.
    pub size: u64,
    /// The number of bytes in the finished parts of the upload. A copy that takes one request
    /// reports none.
    pub copied: u64,
    /// The store's ID of the multipart upload that receives the parts, once it has been started.
    pub upload_id: Option<String>,
}

impl ObjectRename {
    /// Returns whether the object represents a directory.
    pub fn is_marker(&self) -> bool {
        self.from.as_str().ends_with('/')
    }
}

impl MoveProgress {
    /// Returns the progress of an object of `size` bytes whose copy has not started.
    pub fn new(size: u64) -> Self {
        Self {
            size,
            ..Self::default()
        }
    }
}

/// The parameters and progress of a directory rename in a store.
#[derive(Debug, Clone, PartialEq)]
pub struct TreeRename {
    /// The old key prefix, which objects that have not been moved yet still have.
    pub from: UfsKey,
    /// The new key prefix.
    pub to: UfsKey,
    /// The inode of the renamed directory.
    pub root: InodeId,
    /// The seed for the write IDs of the copied objects. Each copy stores its write ID in its
    /// metadata, so a retry can detect that an earlier attempt already made the copy.
    pub write_id: WriteId,
    /// The directory's path before the rename.
    pub old_path: FsPath,
    /// The directory's path after the rename.
    pub new_path: FsPath,
    /// The last path that has been scheduled to move, relative to the renamed directory. The next
    /// batch starts after this path. `None` before the first batch.
    pub after: Option<String>,
    /// The number of objects that have been scheduled to move so far, including those already
    /// moved.
    pub moved: u64,
    /// Whether the first batch has to wait until an earlier move has taken its objects out of `to`.
    pub queued: bool,
}

/// The permissions with which an entry returns after its delete or rename has failed in the store.
/// The entry keeps its owner and group in both cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RestoreMode {
    /// Only the owner has access. The change was reported as successful, so users may since have
    /// relied on the entry being gone.
    #[default]
    Private,
    /// The entry has its earlier mode, because the call that removed it fails.
    Original,
}

impl EffectKind {
    /// Returns a short name for this kind of effect, such as `delete-tree`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Delete { .. } => "delete",
            Self::DeleteTree { .. } => "delete-tree",
            Self::Rename(_) => "rename",
            Self::RenameTree(_) => "rename-tree",
            Self::PutMarker { .. } => "marker",
            Self::LostFile { .. } => "lost-file",
        }
    }

    /// Returns `true` if this effect applies to `key`, so that other operations on `key` must wait
    /// for it to complete.
    pub fn covers(&self, key: &UfsKey) -> bool {
        match self {
            Self::Delete { key: own, .. } | Self::PutMarker { key: own, .. } => own == key,
            Self::DeleteTree { prefix, .. } => key.as_str().starts_with(prefix.as_str()),
            Self::Rename(ObjectRename { from, to, .. }) => from == key || to == key,
            Self::LostFile { .. } => false,
            Self::RenameTree(tree) => [&tree.from, &tree.to]
                .iter()
                .any(|prefix| key.as_str().starts_with(prefix.as_str())),
        }
    }
}
