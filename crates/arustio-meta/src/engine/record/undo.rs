//! The stored record of what a pending delete or rename has removed from the namespace (ADR 0075).

use arustio_proto::convert::ConvertError;
use arustio_types::InodeId;

use super::Record;
use super::inode::{Attributes, FileRecord, InodeRecord, StoredInode};

/// What is needed to undo an effect and cannot be read from the store. It is deleted together with
/// the effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UndoRecord {
    /// The entry whose object the effect deletes or moves.
    pub source: SavedEntry,
    /// The file that a rename replaces, until the copy has replaced its object.
    pub replaced: Option<SavedEntry>,
}

/// A file or directory as it was at the path that it has left.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SavedEntry {
    /// The inode of a file, or `None` for a directory.
    pub file: Option<FileRecord>,
    /// The number of that inode if it has been renamed, or `None` if it has been deleted.
    pub renamed: Option<InodeId>,
    /// The directories of the path that have left with the entry, outermost first. They include the
    /// entry itself if it is a directory.
    pub dirs: Vec<SavedDir>,
    /// The directories above those.
    pub ancestors: Ancestors,
}

impl SavedEntry {
    /// Records that the entry's own inode is being deleted and not renamed.
    #[must_use]
    pub fn deleted(mut self) -> Self {
        self.renamed = None;
        if let (None, Some(dir)) = (&self.file, self.dirs.last_mut()) {
            dir.inode = None;
        }
        self
    }
}

/// A summary of the directories that stay in the namespace above a deleted or renamed entry.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Ancestors {
    /// The number of these directories, including `/`.
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// A hash of the permissions of those that not all users can enter, or 0 if there is none.
    /// [`Self::CHANGED`] matches no directories.
    #[prost(uint64, tag = "2")]
    pub digest: u64,
}

impl Ancestors {
    /// The digest with which every entry is restored as private.
    pub const CHANGED: u64 = u64::MAX;
}

/// The inode number, mode, owner and group of a directory.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SavedDir {
    /// The directory's inode number, or `None` if it has been deleted and not renamed.
    #[prost(uint64, optional, tag = "1")]
    pub inode: Option<u64>,
    /// The POSIX permission bits.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// The owner's user name, or empty if unknown.
    #[prost(string, tag = "3")]
    pub owner: String,
    /// The group name, or empty if unknown.
    #[prost(string, tag = "4")]
    pub group: String,
}

impl SavedDir {
    /// Creates a snapshot of the directory `inode`, which has `attributes`.
    pub fn new(inode: InodeId, attributes: &Attributes) -> Self {
        Self {
            inode: Some(inode.get()),
            mode: attributes.mode,
            owner: attributes.owner.clone(),
            group: attributes.group.clone(),
        }
    }
}

/// The stored message of an [`UndoRecord`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredUndo {
    #[prost(message, required, tag = "1")]
    source: StoredEntry,
    #[prost(message, optional, tag = "2")]
    replaced: Option<StoredEntry>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredEntry {
    #[prost(uint64, optional, tag = "1")]
    renamed: Option<u64>,
    #[prost(message, optional, tag = "2")]
    file: Option<StoredInode>,
    #[prost(message, repeated, tag = "3")]
    dirs: Vec<SavedDir>,
    #[prost(message, required, tag = "4")]
    ancestors: Ancestors,
}

impl From<&SavedEntry> for StoredEntry {
    fn from(entry: &SavedEntry) -> Self {
        Self {
            renamed: entry.renamed.map(InodeId::get),
            file: (entry.file.clone()).map(|file| InodeRecord::File(file).to_message()),
            dirs: entry.dirs.clone(),
            ancestors: entry.ancestors,
        }
    }
}

impl TryFrom<StoredEntry> for SavedEntry {
    type Error = ConvertError;

    fn try_from(stored: StoredEntry) -> Result<Self, ConvertError> {
        let file = match stored.file.map(InodeRecord::from_message).transpose()? {
            Some(InodeRecord::File(file)) => Some(file),
            Some(InodeRecord::Dir(_)) => return Err(ConvertError::Missing { field: "file" }),
            None => None,
        };
        Ok(Self {
            file,
            renamed: stored.renamed.map(InodeId::new),
            dirs: stored.dirs,
            ancestors: stored.ancestors,
        })
    }
}

impl Record for UndoRecord {
    const WHAT: &'static str = "an undo record";
    type Message = StoredUndo;

    fn to_message(&self) -> StoredUndo {
        StoredUndo {
            source: (&self.source).into(),
            replaced: self.replaced.as_ref().map(StoredEntry::from),
        }
    }

    fn from_message(stored: StoredUndo) -> Result<Self, ConvertError> {
        Ok(Self {
            source: stored.source.try_into()?,
            replaced: stored.replaced.map(SavedEntry::try_from).transpose()?,
        })
    }
}
