//! The options and the result of [`FileSystem::copy_with`](crate::fs::FileSystem::copy_with).

use std::sync::Arc;

use arustio_types::ObjectHeaders;
use arustio_types::meta::{FileStatus, Guard};
use arustio_ufs::{ObjectTags, StorageOptions};

use super::options::{Precondition, ReadStats};
use crate::setters;

/// A callback that receives the number of bytes that were copied since its previous call. It runs on
/// any thread, and must not block.
pub type CopyCallback = Arc<dyn Fn(u64) + Send + Sync>;

/// Options for [`FileSystem::copy_with`](crate::fs::FileSystem::copy_with). The default creates a new
/// file in an existing directory and fails if the path exists.
#[derive(Clone, Default, derive_more::Debug)]
#[non_exhaustive]
pub struct FileCopyOptions {
    /// What the destination must contain for the copy to succeed. Default:
    /// [`Precondition::Absent`].
    pub precondition: Precondition,
    /// Creates missing parent directories of the destination. Default: `false`.
    pub parents: bool,
    /// Gives the copy the modification time of its source instead of the time of the commit.
    /// Default: `false`.
    pub keep_modified: bool,
    /// Gives the copy the owner and group of its source, if that has any. Default: `false`.
    pub keep_owner: bool,
    /// Copies the file that a symbolic link leads to instead of the link, as
    /// [`StatOptions::follow_links`](crate::fs::StatOptions::follow_links) finds it. Default: `false`.
    pub follow_links: bool,
    /// Paths that must still resolve to given file ids when the copy starts and commits. It fails
    /// with `Moved` if one does not.
    pub guards: Vec<Guard>,
    /// The HTTP headers and user metadata of the copy. The default, `None`, keeps the source's.
    pub headers: Option<ObjectHeaders>,
    /// The tags of the copy. The default, `None`, keeps the source's.
    pub tags: Option<ObjectTags>,
    /// The encryption and storage class of the copy. It never inherits those of the source.
    pub storage: StorageOptions,
    /// Copies exactly the version in this status, which must come from a `stat` with
    /// [`resolve_headers`](crate::fs::StatOptions::resolve_headers). The copy fails with `Stale` if that
    /// version no longer exists, and takes the source's headers from the status. The default, `None`,
    /// checks the store for the current version.
    pub version: Option<Arc<FileStatus>>,
    /// Receives the progress of the copy. The numbers add up to the size of the file.
    #[debug(skip)]
    pub progress: Option<CopyCallback>,
    /// Whether a file that is replaced gets the mode of the source too, as in `std::fs::copy`.
    #[doc(hidden)]
    pub replace_mode: bool,
    /// With [`Precondition::Any`], also replaces a version that was published during the copy.
    #[doc(hidden)]
    pub last_wins: bool,
}

setters!(FileCopyOptions {
    precondition: Precondition,
    parents: bool,
    keep_modified: bool,
    keep_owner: bool,
    follow_links: bool,
    guards: Vec<Guard>,
    headers: impl Into<Option<ObjectHeaders>>,
    tags: impl Into<Option<ObjectTags>>,
    storage: StorageOptions,
    version: impl Into<Option<Arc<FileStatus>>>,
    progress: impl Into<Option<CopyCallback>>,
});

/// The result of [`FileSystem::copy_with`](crate::fs::FileSystem::copy_with).
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Copied {
    /// The status of the copy.
    pub status: FileStatus,
    /// The bytes that the client read, which are none if the store copied them. `ufs_requests`
    /// also counts the requests that wrote the copy.
    pub read: ReadStats,
}

impl Copied {
    /// Creates a result with empty statistics, for implementations of
    /// [`FileSystem`](crate::fs::FileSystem).
    pub fn new(status: FileStatus) -> Self {
        Self {
            status,
            read: ReadStats::default(),
        }
    }
}
