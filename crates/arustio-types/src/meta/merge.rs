//! Merges: commands that update the namespace with the result of listing a key range in a store.

use std::sync::Arc;

use crate::content::{ObjectVersion, WriteId};
use crate::headers::ObjectHeaders;
use crate::id::{InodeId, LogIndex, MountId};
use crate::meta::status::FileStatus;
use crate::path::FsPath;
use crate::time::Timestamp;

/// The maximum number of directory entries in one merge, the command that applies a store listing
/// to the namespace.
pub const MAX_MERGE_ENTRIES: usize = 1_000;
/// The maximum number of components that a [`MergedLookup`] adds, which bounds the work of its command.
pub const MAX_LOOKUP_COMPONENTS: usize = 32;

/// A command that updates one directory in the namespace from a listing of the object store. The
/// listing covers one key range, and was requested after the metadata log had reached index `seen`.
#[derive(Debug, Clone, PartialEq)]
pub struct Merge {
    /// The path of the directory to update.
    pub dir: FsPath,
    /// The inode of the listed directory. The listing is not applied if `dir` now resolves to
    /// another inode.
    pub dir_inode: InodeId,
    /// The mount whose store was listed. The listing is not applied if `dir` is no longer in this
    /// mount.
    pub mount: MountId,
    /// The metadata log index that the sender read before it listed the store. Applying the listing
    /// does not undo namespace changes made after this index.
    pub seen: LogIndex,
    /// The key range for which `entries` is the complete listing. [`KeyRange::none`] has a special
    /// meaning: the command then adds and removes nothing, and only records the link targets and
    /// headers of the already known files in `entries`, and the times of the directories, where
    /// those are unknown.
    pub range: KeyRange,
    /// The entries that the store has in `range`, in key order.
    pub entries: Vec<MergeEntry>,
    /// Whether unchanged files get the [stamps](crate::WriteStamp) in `entries`, because they are
    /// about to be deleted or moved.
    pub restamp: bool,
    /// The contents of subdirectories in `entries`, with at most [`MAX_MERGE_ENTRIES`] files in total.
    /// They apply only to directories that this command adds, and save a command for each.
    pub leaves: Vec<LeafDirectory>,
    /// The ticket of the sync lock whose results stay valid if this merge finds a new name, because
    /// none of them under `dir` was fetched before that name existed.
    pub ticket: Option<u64>,
    /// The lookup that this merge completes. `range` and `entries` then apply to the parent of its
    /// path, and the directories between `dir` and that path are added too.
    pub lookup: Option<MergedLookup>,
}

impl Merge {
    /// Returns the path of the file that this merge covers, if it covers only one.
    pub fn checked_file(&self) -> Option<FsPath> {
        let name = &self.range.from;
        let is_single = self.lookup.is_none() && self.range == KeyRange::only(name);
        is_single.then(|| self.dir.join(name).ok())?
    }
}

/// A lookup that has found an unknown path in the store.
#[derive(Debug, Clone, PartialEq)]
pub struct MergedLookup {
    /// The path, at most [`MAX_LOOKUP_COMPONENTS`] levels below [`Merge::dir`].
    pub path: FsPath,
    /// The ticket of the lookup's sync lock, if it holds one.
    pub ticket: Option<u64>,
}

/// A directory without subdirectories, whose keys are all on the page that listed its parent.
#[derive(Debug, Clone, PartialEq)]
pub struct LeafDirectory {
    /// The directory's name in its parent.
    pub name: String,
    /// All of its entries.
    pub files: Vec<MergeEntry>,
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

    /// Returns the range that contains only `child_key`.
    pub fn only(child_key: &str) -> Self {
        Self {
            from: child_key.to_owned(),
            to: Some(format!("{child_key}\0")),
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
    /// The entry's permission bits, if the store has those.
    pub mode: Option<u32>,
    /// The entry's type and metadata.
    pub kind: MergeKind,
}

/// Returns `mode` without the permissions that group and others lack in `store_mode`.
pub fn narrowed_mode(mode: u32, store_mode: u32) -> u32 {
    mode & (store_mode | !0o077)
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
        /// `true` if the entry comes from a LIST request. A LIST does not report symbolic links, so
        /// the file could be a link even if `target` is `None`.
        listed: bool,
        /// The object's headers, if they are known. A LIST does not return them.
        headers: Option<Arc<ObjectHeaders>>,
    },
    /// A directory, which is a common key prefix in the store.
    Directory {
        /// The version of the directory's marker (the empty object that represents it in the
        /// store), if one was seen.
        marker: Option<ObjectVersion>,
        /// Whether the store has no marker, although the namespace had one. `marker` is then `None`,
        /// which alone does not show that, because a common prefix hides the marker.
        marker_deleted: bool,
        /// The modification time of an object in the directory, if one was seen. A marker needs none,
        /// because its version has a stamp.
        modified: Option<Timestamp>,
    },
}

impl MergeKind {
    /// Returns the modification time that the store reported for the file, or for the directory's
    /// marker or another of its objects.
    pub fn modified(&self) -> Option<Timestamp> {
        match self {
            Self::File { modified, .. } => Some(*modified),
            Self::Directory {
                marker, modified, ..
            } => marker
                .as_ref()
                .and_then(|it| it.stamp.modified)
                .or(*modified),
        }
    }
}

/// The changes that resulted from applying a store listing (a [`Merge`]) to the namespace.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MergeReport {
    /// The number of files and directories that the store listing added to the namespace.
    pub added: u64,
    /// The number of files whose content changed according to the store listing.
    pub changed: u64,
    /// The number of files and directories that were removed from the namespace because the store
    /// no longer has them.
    pub removed: u64,
    /// The names of the entries that were not updated from the store listing. Each of them changed
    /// after the listing started, or has an intent or effect. The caller must check each one in the
    /// store again.
    pub skipped: Vec<String>,
    /// Subdirectories that no longer exist in the store, but are too large to remove from the
    /// namespace in one command. They are removed after further `Merge` commands have emptied them.
    pub full: Vec<String>,
    /// The key at which the command stopped applying the store listing, or `None` if it applied the
    /// whole listing. A command stops early if the namespace has too many entries in the key range.
    /// The caller must then submit the rest of the range again.
    pub reached: Option<String>,
    /// `true` if the store listing was too old to add entries from, in which case the caller must
    /// list the store again. A listing is too old if it started before the directory was created,
    /// or if the records of deletions since its start have expired.
    pub stale: bool,
    /// Whether the directory was deleted or replaced after it was listed, in which case the store
    /// listing was not applied.
    pub moved_on: bool,
    /// The indexes of the [`Merge::leaves`] that were added with their files. Each of the others needs
    /// a merge of its own.
    pub loaded_leaves: Vec<u32>,
    /// The status of the path of [`Merge::lookup`], with its headers. The leader adds it to its
    /// response when it releases the lookup's lock.
    pub status: Option<Box<FileStatus>>,
}

impl MergeReport {
    /// Returns whether no newer change or pending operation has kept an entry from being added.
    pub fn is_applied(&self) -> bool {
        self.skipped.is_empty() && !self.moved_on && !self.stale
    }
}
