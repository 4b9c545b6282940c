//! Merges: commands that update the namespace with the result of listing a key range in a store
//! (L1, L2).

use crate::content::{ObjectVersion, WriteId};
use crate::id::{InodeId, LogIndex, MountId};
use crate::path::FsPath;
use crate::time::Timestamp;

/// The maximum number of directory entries in one merge, the command that applies a store listing
/// to the namespace.
pub const MAX_MERGE_ENTRIES: usize = 1_000;

/// A store listing to apply to the namespace: the contents of a key range of one directory, as
/// returned by a store request that started after metadata log index `seen`.
#[derive(Debug, Clone, PartialEq)]
pub struct Merge {
    /// The path of the directory to update.
    pub dir: FsPath,
    /// The inode that `dir` must still resolve to for this store listing to be applied.
    pub dir_inode: InodeId,
    /// The mount that must still contain `dir` for this store listing to be applied.
    pub mount: MountId,
    /// The metadata log index that the sender read before it listed the store. Applying the listing
    /// does not undo namespace changes made after this index.
    pub seen: LogIndex,
    /// The key range that the listing in `entries` covers completely. With [`KeyRange::none`],
    /// applying it only records which of its files are symbolic links, for the versions that the
    /// namespace already has.
    pub range: KeyRange,
    /// The entries that the store has in `range`, in key order.
    pub entries: Vec<MergeEntry>,
}

/// A range of a directory's child keys, in the store's key order. A file's child key is `name` and
/// a directory's is `name/`, so `a.txt` sorts before `a/`, as in S3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive start of the range. An empty string starts at the first key.
    pub from: String,
    /// The exclusive end of the range, or `None` if the range is unbounded.
    pub to: Option<String>,
}

impl KeyRange {
    /// Returns the range that covers the whole directory.
    pub fn all() -> Self {
        Self {
            from: String::new(),
            to: None,
        }
    }

    /// Returns the range that contains no key.
    pub fn none() -> Self {
        Self {
            from: String::new(),
            to: Some(String::new()),
        }
    }

    /// Returns `true` if `child_key` is in the range.
    pub fn contains(&self, child_key: &str) -> bool {
        child_key >= self.from.as_str() && self.to.as_deref().is_none_or(|to| child_key < to)
    }
}

/// A directory entry as the store reported it.
#[derive(Debug, Clone, PartialEq)]
pub struct MergeEntry {
    /// The entry's name, which is a single path component.
    pub name: String,
    /// The entry's type and metadata.
    pub kind: MergeKind,
}

/// The type and metadata of an entry that the store reported.
#[derive(Debug, Clone, PartialEq)]
pub enum MergeKind {
    /// A file, which is an object in the store.
    File {
        /// The object's size in bytes.
        size: u64,
        /// The object's version.
        version: ObjectVersion,
        /// The modification time that the store reported.
        modified: Timestamp,
        /// The ID of the write that created the object, from the object's metadata. Only a HEAD
        /// request returns it; a LIST does not.
        write_id: Option<WriteId>,
        /// The link target, if the object is a symbolic link. A LIST does not return it.
        target: Option<String>,
        /// Whether the entry comes from a LIST, in which case a missing `target` does not rule out
        /// a symbolic link.
        listed: bool,
    },
    /// A directory, which is a common key prefix in the store.
    Directory {
        /// The version of the directory's marker (the empty object that represents it in the
        /// store), if one was seen.
        marker: Option<ObjectVersion>,
    },
}

/// The changes that resulted from applying a store listing (a [`Merge`]) to the namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MergeReport {
    /// The number of files and directories that the store listing added to the namespace.
    pub added: u64,
    /// The number of files whose content changed according to the store listing.
    pub changed: u64,
    /// The number of files and directories that were removed from the namespace because the store
    /// no longer has them.
    pub removed: u64,
    /// The names that the caller must check in the store again individually, because they changed
    /// after the listing started or have an unfinished write or pending store operation.
    pub skipped: Vec<String>,
    /// Subdirectories that no longer exist in the store but have too many entries to remove in one
    /// merge (a command that applies a store listing). Each is removed once separate merges have
    /// emptied it.
    pub full: Vec<String>,
    /// The child key at which applying the store listing stopped, because the namespace has more
    /// entries in the range than one command may process. The caller must submit the rest of the
    /// range again. `None` if the whole range was applied.
    pub reached: Option<String>,
    /// Whether the store request is too old to add entries: it started before the directory
    /// existed, or before the oldest deletion that the namespace remembers. No entries were added,
    /// and the caller must sync again.
    pub stale: bool,
    /// Whether the directory was deleted or replaced after it was listed, in which case the store
    /// listing was not applied.
    pub moved_on: bool,
}
