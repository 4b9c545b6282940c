//! Effects: changes that the namespace has committed but that still have to be applied to a store
//! (P1 to P5).

use crate::content::{ObjectVersion, UfsKey, WriteId};
use crate::id::{EffectId, InodeId, LogIndex, MountId, SessionId};
use crate::path::FsPath;

/// A change that an object store still needs, such as deleting the object of a deleted file. It is
/// recorded atomically with the namespace command that requires it.
#[derive(Debug, Clone, PartialEq)]
pub struct Effect {
    /// The ID of this pending store operation.
    pub id: EffectId,
    /// The mount whose store this pending operation changes.
    pub mount: MountId,
    /// The store operation to execute, such as a delete or a rename.
    pub kind: EffectKind,
    /// The only client session that may execute this store operation. Another session can take it
    /// over once that session's lease has expired (P4).
    pub executor: SessionId,
    /// The time until which a request that got no response may still reach the store, in
    /// milliseconds of replicated time (the cluster clock that the Raft log carries).
    pub in_doubt_until: u64,
    /// The metadata log index at which this pending store operation was recorded.
    pub recorded_at: LogIndex,
    /// When this pending store operation was recorded, in milliseconds of replicated time (the
    /// cluster clock that the Raft log carries).
    pub recorded_time: u64,
    /// The error message from the last failed attempt, if the store rejected one.
    pub last_error: Option<String>,
}

/// The store operation that an [`Effect`] (a recorded change that the store still needs) performs.
/// It modifies only the (key, version) pairs that were recorded, never another writer's object
/// (P3).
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
    /// detached inodes still hold the (key, version) pairs, which the executing client reads page
    /// by page.
    DeleteTree {
        /// The common prefix of all object keys in the tree.
        prefix: UfsKey,
        /// The root inode of the detached tree.
        root: InodeId,
    },
    /// Copies an object to a new key, verifies the copy and then deletes the original.
    Rename {
        /// The key of the object to copy.
        from: UfsKey,
        /// The version of the object to copy.
        version: ObjectVersion,
        /// The destination key.
        to: UfsKey,
        /// The version at the destination that may be replaced, or `None` if the destination must
        /// not exist.
        expected: Option<ObjectVersion>,
        /// The ID to store in the copy's metadata, by which a retry recognizes its own copy. It
        /// always differs from the original's write id.
        write_id: WriteId,
        /// The inode whose object is being moved.
        inode: InodeId,
        /// The path before the rename, which is restored if the rename is rolled back.
        old_path: FsPath,
        /// The path after the rename.
        new_path: FsPath,
    },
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
        /// The ID to store with the directory's marker object, by which a retry recognizes a marker
        /// that it wrote itself.
        write_id: WriteId,
    },
    /// Reports a file that was lost from a move that had already been acknowledged (U4). This is
    /// only a notice: no session executes it, it blocks no key, and it remains until a user
    /// dismisses it. [`Effect::last_error`] has the reason.
    LostFile {
        /// The path before the move.
        old_path: FsPath,
        /// The destination of the move.
        new_path: FsPath,
        /// The number of other lost files in the same mount that have no report of their own.
        others: u64,
    },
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
    /// The seed from which the write id of each copied object is derived. A write id is stored with
    /// an object so that a retry recognizes its own copy.
    pub write_id: WriteId,
    /// The directory's path before the rename.
    pub old_path: FsPath,
    /// The directory's path after the rename.
    pub new_path: FsPath,
    /// The progress cursor of the directory rename: the last path, relative to the directory, whose
    /// object has been scheduled to move. `None` if there is none yet.
    pub after: Option<String>,
    /// The number of objects that have been scheduled to move so far, including those already
    /// moved.
    pub moved: u64,
}

impl EffectKind {
    /// Returns a short name for this kind of pending store operation, such as `delete-tree`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Delete { .. } => "delete",
            Self::DeleteTree { .. } => "delete-tree",
            Self::Rename { .. } => "rename",
            Self::RenameTree(_) => "rename-tree",
            Self::PutMarker { .. } => "marker",
            Self::LostFile { .. } => "lost-file",
        }
    }

    /// Returns `true` if this pending store operation affects `key`, so that other operations on
    /// `key` must wait for it to complete (P2).
    pub fn covers(&self, key: &UfsKey) -> bool {
        match self {
            Self::Delete { key: own, .. } | Self::PutMarker { key: own, .. } => own == key,
            Self::DeleteTree { prefix, .. } => key.as_str().starts_with(prefix.as_str()),
            Self::Rename { from, to, .. } => from == key || to == key,
            Self::LostFile { .. } => false,
            Self::RenameTree(tree) => [&tree.from, &tree.to]
                .iter()
                .any(|prefix| key.as_str().starts_with(prefix.as_str())),
        }
    }
}
