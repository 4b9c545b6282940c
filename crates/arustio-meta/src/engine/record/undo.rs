//! The stored record of what a pending delete or rename has removed from the namespace.

use arustio_proto::convert::ConvertError;

use super::Record;
use super::inode::{Attributes, FileRecord, InodeRecord, StoredInode};

/// What is needed to undo an effect and cannot be read from the store. It is deleted together with
/// the effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UndoRecord {
    /// The entry whose object the effect deletes or moves.
    pub source: SavedEntry,
    /// The file that a rename replaces, until the copy has replaced its object.
    pub replaced: Option<FileRecord>,
}

/// A file or directory as it was at the path that it has left.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SavedEntry {
    /// The inode of a file, or `None` for a directory.
    pub file: Option<FileRecord>,
    /// The directories of the path that have left with the entry, innermost first. They start with
    /// the entry itself if it is a directory.
    pub dirs: Vec<SavedDir>,
}

/// The mode, owner and group of a directory.
#[derive(Clone, PartialEq, Eq, prost::Message, serde::Serialize)]
pub struct SavedDir {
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

impl From<&Attributes> for SavedDir {
    fn from(attributes: &Attributes) -> Self {
        Self {
            mode: attributes.mode,
            owner: attributes.owner.clone(),
            group: attributes.group.clone(),
        }
    }
}

/// The stored message of an [`UndoRecord`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredUndo {
    #[prost(message, optional, tag = "1")]
    file: Option<StoredInode>,
    #[prost(message, repeated, tag = "2")]
    dirs: Vec<SavedDir>,
    #[prost(message, optional, tag = "3")]
    replaced: Option<StoredInode>,
}

fn encode_file(file: &FileRecord) -> StoredInode {
    InodeRecord::File(file.clone()).to_message()
}

fn decode_file(stored: StoredInode) -> Result<FileRecord, ConvertError> {
    match InodeRecord::from_message(stored)? {
        InodeRecord::File(file) => Ok(file),
        InodeRecord::Dir(_) => Err(ConvertError::Missing { field: "file" }),
    }
}

impl Record for UndoRecord {
    const WHAT: &'static str = "an undo record";
    type Message = StoredUndo;

    fn to_message(&self) -> StoredUndo {
        StoredUndo {
            file: self.source.file.as_ref().map(encode_file),
            dirs: self.source.dirs.clone(),
            replaced: self.replaced.as_ref().map(encode_file),
        }
    }

    fn from_message(stored: StoredUndo) -> Result<Self, ConvertError> {
        Ok(Self {
            source: SavedEntry {
                file: stored.file.map(decode_file).transpose()?,
                dirs: stored.dirs,
            },
            replaced: stored.replaced.map(decode_file).transpose()?,
        })
    }
}
