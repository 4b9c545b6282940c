//! Preconditions that tie a path-based request to specific directories and files.

use crate::id::FileId;
use crate::path::FsPath;

/// The maximum number of guards in one request. A guard is a precondition that a path resolves to a
/// given file ID. A rename needs four: one each for the source, the destination and their parent
/// directories.
pub const MAX_GUARDS: usize = 16;

/// Requires that `path` resolves to `id`.
///
/// The state machine checks a request's guards atomically with the request. If one fails, the
/// request fails with [`ErrorKind::Moved`](crate::ErrorKind::Moved) and changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guard {
    /// The path to resolve.
    pub path: FsPath,
    /// The id that the file or directory at `path` must have.
    pub id: FileId,
}
