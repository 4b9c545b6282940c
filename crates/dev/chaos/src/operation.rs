//! The messages between the controller and an agent, sent as one line of JSON each.

use serde::{Deserialize, Serialize};

/// Where the bucket is mounted in the namespace.
pub(crate) const ROOT: &str = "/data";
/// The relative paths of the files in each test directory tree. Both have the same content,
/// generated from the tree's token (a unique number).
pub(crate) const TREE_FILES: [&str; 2] = ["file", "sub/file"];
/// The lock file under which the counter is incremented.
pub(crate) const LOCK_FILE: &str = "counter.lock";
/// The file that holds the counter, in decimal.
pub(crate) const COUNTER_FILE: &str = "counter";

/// A file system operation. Paths are relative to [`ROOT`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Operation {
    Write {
        path: String,
        token: u64,
        overwrite: bool,
    },
    /// Writes [`TREE_FILES`] into a staging directory and renames that to `path`, which must not exist.
    CreateTree {
        path: String,
        token: u64,
    },
    Read {
        path: String,
    },
    /// Reads a file, and fails unless a block node served some of it. Only for library clients.
    ReadCached {
        path: String,
    },
    List {
        path: String,
    },
    /// Adds one to [`COUNTER_FILE`] while it holds [`LOCK_FILE`]. Not for the CLI.
    Increment,
    /// Deletes a file or a tree.
    Delete {
        path: String,
    },
    Rename {
        from: String,
        to: String,
        overwrite: bool,
    },
}

/// The result of an [`Operation`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done,
    /// The file that was read has exactly the content generated from this token (a write's unique
    /// number).
    Content(u64),
    /// The value that an increment has written.
    Count(u64),
    Entries(Vec<String>),
    NotFound,
    Exists,
    /// The operation failed and is guaranteed to have no effect.
    Failed(String),
    /// The operation failed, but may have taken effect or may still do so.
    Unknown(String),
    /// The cluster or the store rejected the client's credentials. This is acceptable only for a
    /// change by a client with a `read` grant, which the workload never records.
    Denied(String),
    /// A result that is never acceptable, such as wrong bytes or a panic.
    Violation(String),
}

impl Reply {
    /// Returns whether the operation completed with a result that the checker can use.
    pub(crate) fn is_definite(&self) -> bool {
        !matches!(
            self,
            Self::Failed(_) | Self::Unknown(_) | Self::Denied(_) | Self::Violation(_)
        )
    }
}
