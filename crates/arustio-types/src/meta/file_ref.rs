//! Refers to a file by its path, or to one version of it by its status.

use super::FileStatus;

/// A file to read. Any string converts to a path, and a [`FileStatus`] to an entry.
#[derive(Debug, Clone, PartialEq)]
pub enum FileRef {
    /// The current version of the file at this path, which has not been validated yet.
    Path(String),
    /// The version that a listing or a stat has returned.
    Entry(Box<FileStatus>),
}

impl<T: AsRef<str>> From<T> for FileRef {
    fn from(path: T) -> Self {
        Self::Path(path.as_ref().to_owned())
    }
}

impl From<FileStatus> for FileRef {
    fn from(entry: FileStatus) -> Self {
        Self::Entry(Box::new(entry))
    }
}

impl From<&FileStatus> for FileRef {
    fn from(entry: &FileStatus) -> Self {
        entry.clone().into()
    }
}
