//! What the FUSE mount needs from a client beyond the public traits.

use std::fmt;

use arustio_types::{FsPath, MountId};
use async_trait::async_trait;

use crate::error::Result;

/// The operations that only the FUSE mount uses.
///
/// # Contract
///
/// The contract of [`FileSystem`](crate::FileSystem#contract) applies. No method changes the
/// namespace, so every call can be canceled and retried.
#[async_trait]
pub trait FuseSupport: Send + Sync + fmt::Debug {
    /// Returns the number of this client's renames with
    /// [`ObjectsMove::ByClient`](crate::ObjectsMove::ByClient) that are not known to have reached
    /// the store.
    fn pending_moves(&self) -> usize;

    /// Waits until those of these renames that put objects at or below `directory` have reached the
    /// store, whichever client executes them. It waits as long as they make progress.
    ///
    /// # Errors
    /// Returns the store's error if it rejects a move, `Conflict` (once) if a file was lost or a move
    /// may have been undone, and `Timeout` if a move has made no progress for twice `pending_wait`.
    /// Returns `Stale` or `PermissionDenied` (once) if its mount or this client's grant was removed.
    async fn wait_for_moves(&self, directory: &FsPath) -> Result<()>;

    /// Returns whether a directory in `mount` can disappear although only the files in it are
    /// deleted (U2, U10). Returns `false` if this client cannot see the mount.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn can_be_pruned(&self, mount: MountId, has_marker: bool) -> Result<bool>;

    /// Sets the failed publishes that this client reports to the leader, which degrade the cluster's
    /// health (O3).
    fn report_failed_publishes(&self, failed: Option<FailedPublishes>);
}

/// The files that a FUSE mount has failed to publish, and whose data is only on its local disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedPublishes {
    /// The number of files.
    pub count: u64,
    /// The namespace path of one of them.
    pub path: String,
    /// The local file that holds its data.
    pub staging_file: String,
}
