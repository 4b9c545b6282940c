//! Effects: changes that the namespace has committed but that still have to be applied to a store
//! (P1 to P5).

use crate::content::{ObjectVersion, UfsKey, WriteId};
use crate::id::{EffectId, InodeId, LogIndex, MountId, SessionId};
use crate::path::FsPath;

/// A pending operation on a store. It is recorded atomically with the command that requires it.
#[derive(Debug, Clone, PartialEq)]
pub struct Effect {
    /// The effect's ID.
    pub id: EffectId,
    /// The mount whose store the effect changes.
    pub mount: MountId,
    /// The operation to execute.
    pub kind: EffectKind,
    /// The only session that may execute the effect. The effect's lease is that session's lease
    /// (P4).
    pub executor: SessionId,
    /// The replicated time, in milliseconds, until which a request that got no response may still
    /// reach the store.
    pub in_doubt_until: u64,
    /// The log index at which the effect was recorded.
    pub recorded_at: LogIndex,
    /// The replicated time at which the effect was recorded, in milliseconds.
    pub recorded_time: u64,
    /// The error message from the last failed attempt, if the store rejected one.
    pub last_error: Option<String>,
}

/// The store operation that an [`Effect`] performs. Effects modify only the (key, version) pairs
/// that were recorded (P3).
#[derive(Debug, Clone, PartialEq)]
pub enum EffectKind {
    /// Deletes one version of an object.
    Delete {
        /// The key of the object to delete.
        key: UfsKey,
        /// The only version that may be deleted.
        version: ObjectVersion,
    },
    /// Deletes every object of a tree that was detached from the namespace. The tree's inodes still
    /// hold the (key, version) pairs, which the executor reads page by page.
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
        /// The write id to store with the copy. It always differs from the original's.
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
        /// The marker's key, which ends with `/`.
        key: UfsKey,
        /// The inode of the directory.
        dir: InodeId,
        /// The write id to store with the marker, by which a retry recognizes it.
        write_id: WriteId,
    },
    /// Reports a file that was lost from a move that had already been acknowledged (U4). It has no
    /// executor and blocks no key, and it remains until a user dismisses it. [`Effect::last_error`]
    /// has the reason.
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
    /// The seed from which the write ids of the copied objects are derived.
    pub write_id: WriteId,
    /// The directory's path before the rename.
    pub old_path: FsPath,
    /// The directory's path after the rename.
    pub new_path: FsPath,
    /// The last path, relative to the directory, for which a per-object effect has been created.
    /// `None` if there is none yet.
    pub after: Option<String>,
    /// The number of per-object effects created so far, including completed ones.
    pub moved: u64,
}

impl EffectKind {
    /// Returns a short name for the kind of effect, such as `delete-tree`.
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

    /// Returns `true` if an operation on `key` must wait for this effect to complete (P2).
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
