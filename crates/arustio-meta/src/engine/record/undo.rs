//! The stored record of what a pending delete or rename has removed from the namespace (ADR 0075).

use arustio_proto::convert::ConvertError;

use super::Record;
use super::inode::{Attributes, FileRecord, InodeRecord, StoredInode};

/// What is needed to undo an effect (a pending store operation) and cannot be read from the store.
/// It is deleted together with the effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UndoRecord {
    /// The file whose object the effect deletes, or the file that a rename replaces.
    pub file: Option<FileRecord>,
    /// The directories of the object's old path that have left the namespace with it.
    pub dirs: SavedDirs,
}

/// The permissions of consecutive directories of a path.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SavedDirs {
    /// The number of path components of the outermost directory.
    #[prost(uint64, tag = "1")]
    pub first_depth: u64,
    /// The permissions of each directory, outermost first.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<DirPermissions>,
}

/// The mode, owner and group of a directory.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DirPermissions {
    /// The POSIX permission bits.
    #[prost(uint32, tag = "1")]
    pub mode: u32,
    /// The owner's user name, or empty if unknown.
    #[prost(string, tag = "2")]
    pub owner: String,
    /// The group name, or empty if unknown.
    #[prost(string, tag = "3")]
    pub group: String,
}

impl From<&Attributes> for DirPermissions {
    fn from(attributes: &Attributes) -> Self {
        Self {
            mode: attributes.mode,
            owner: attributes.owner.clone(),
            group: attributes.group.clone(),
        }
    }
}

/// The stored message of an [`UndoRecord`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredUndo {
    #[prost(message, optional, tag = "1")]
    file: Option<StoredInode>,
    #[prost(message, required, tag = "2")]
    dirs: SavedDirs,
}

impl Record for UndoRecord {
    const WHAT: &'static str = "an undo record";
    type Message = StoredUndo;

    fn to_message(&self) -> StoredUndo {
        StoredUndo {
            file: (self.file.clone()).map(|file| InodeRecord::File(file).to_message()),
            dirs: self.dirs.clone(),
        }
    }

    fn from_message(stored: StoredUndo) -> Result<Self, ConvertError> {
        let file = match stored.file.map(InodeRecord::from_message).transpose()? {
            Some(InodeRecord::File(file)) => Some(file),
            Some(InodeRecord::Dir(_)) => return Err(ConvertError::Missing { field: "file" }),
            None => None,
        };
        let dirs = stored.dirs;
        Ok(Self { file, dirs })
    }
}
