//! The error response to a command or a query.

use crate::error::ErrorKind;
use crate::path::FsPath;

/// The reason why the metadata service rejected a command or query. A rejected command changes
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The error kind, which indicates what the caller should do next.
    pub kind: ErrorKind,
    /// The path that the rejection concerns, if any.
    pub path: Option<FsPath>,
    /// One sentence that explains what went wrong and what to do. It is not prefixed with the path.
    pub message: String,
}

impl Rejection {
    /// Creates a rejection that concerns `path`.
    pub fn on(kind: ErrorKind, path: &FsPath, message: impl Into<String>) -> Self {
        Self {
            kind,
            path: Some(path.clone()),
            message: message.into(),
        }
    }

    /// Creates a rejection that does not concern a specific path.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            path: None,
            message: message.into(),
        }
    }
}
