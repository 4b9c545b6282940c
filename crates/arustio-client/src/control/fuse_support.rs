//! What the FUSE mount needs from a client beyond the public traits.

use std::fmt;

use arustio_client_core::error::Result;
pub use arustio_meta_client::FailedPublishes;
pub use arustio_meta_client::lease::{LockGrant, LockLease};
use arustio_types::meta::FileStatus;
use arustio_types::meta::lock::{HeldLock, LockKey, LockMode, LockState};
use arustio_types::{FileId, FsPath, MountId, Timestamp};
use async_trait::async_trait;

pub use crate::walks::WalkVisit;

/// The operations that exist only for the FUSE mount.
///
/// # Contract
///
/// The contract of [`FileSystem`](crate::FileSystem#contract) applies. No method changes the
/// namespace, so every call can be canceled and retried.
///
/// A client is one holder of locks, and its calls of `lock` and `unlock` for one file must not overlap.
/// Such a call may have taken effect although it fails with `Unavailable` or is canceled.
#[async_trait]
pub trait FuseSupport: Send + Sync + fmt::Debug {
    /// Returns the ID and the incarnation of this client's cluster as text, without a request. A
    /// cluster that is restored from a backup has the same ID, but another incarnation.
    ///
    /// # Errors
    /// Returns `Closed` if the client has been closed.
    async fn cluster_identity(&self) -> Result<String>;

    /// Returns the number of this client's renames with
    /// [`ObjectsMove::ByClient`](crate::ObjectsMove::ByClient) that are not known to have reached
    /// the store.
    fn pending_moves(&self) -> usize;

    /// Checks which of these renames have finished, which otherwise happens every few seconds. One that
    /// has failed counts until [`wait_for_moves`](Self::wait_for_moves) has reported it.
    ///
    /// # Errors
    /// Fails if the metadata service is unavailable.
    async fn refresh_pending_moves(&self) -> Result<()>;

    /// Waits until those of these renames that put objects at or below `directory` have reached the
    /// store, whichever client executes them. It waits as long as they make progress.
    ///
    /// # Errors
    /// Returns the store's error if it rejects a move, `Conflict` (once) if a file was lost or a move
    /// may have been undone, and `Timeout` if a move has made no progress for twice `pending_wait`.
    /// Returns `Stale` or `PermissionDenied` (once) if its mount or this client's grant was removed.
    async fn wait_for_moves(&self, directory: &FsPath) -> Result<()>;

    /// Returns whether a directory in `mount` can disappear although only the files in it are
    /// deleted. Returns `false` if this client cannot see the mount.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn can_be_pruned(&self, mount: MountId, has_marker: bool) -> Result<bool>;

    /// Returns the current id of the directory `path`, usually without a request. Returns `None` if
    /// the caller has to look it up. It does not check the store, whatever `sync.interval` is.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn directory_id(&self, path: &FsPath) -> Result<Option<FileId>>;

    /// Returns how many lookups have returned a directory under `names.ttl` while the metadata
    /// service was unavailable. Such a directory may no longer have the path that was looked up.
    fn offline_directories(&self) -> u64;

    /// Counts an open of `file`, which is the result of a lookup, toward bulk use.
    fn record_open(&self, file: &FileStatus);

    /// Starts a `stat` by `walker`, if that thread is [walking a tree](crate::ListOptions::walker).
    fn visit(&self, walker: u64) -> Option<WalkVisit>;

    /// Returns a counter that changes while this client transfers, lists, copies or deletes data in
    /// a store at, above or below `path`, or waits for another process that does.
    fn progress(&self, path: &FsPath) -> u64;

    /// Acquires or upgrades this client's lock on a file whose last known path is `path`. Returns
    /// `None` if another client holds a conflicting lock. It first yields to earlier waiters.
    ///
    /// # Errors
    /// Returns `PermissionDenied`, `ReadOnly` or `NotFound` unless this client can write to the file's
    /// mount, and `NoSpace` if its user has too many locks.
    async fn lock(&self, key: LockKey, path: &FsPath, mode: LockMode) -> Result<Option<LockGrant>>;

    /// Lowers this client's lock on a file to `keep`, if it has one. `None` releases it.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn unlock(&self, key: LockKey, keep: Option<LockMode>) -> Result<()>;

    /// Waits, without a timeout, until [`Self::lock`] may succeed.
    ///
    /// # Errors
    /// Fails like [`Self::test_lock`].
    async fn wait_for_lock(&self, key: LockKey, mode: LockMode) -> Result<()>;

    /// Returns whether other clients hold or want a lock on a file.
    ///
    /// # Errors
    /// Returns `PermissionDenied` or `NotFound` without a write grant on the file's mount.
    async fn test_lock(&self, key: LockKey) -> Result<LockState>;

    /// Returns the current time on the clock of the store that has `file`, if the store reports it.
    /// Costs one `LIST`.
    ///
    /// # Errors
    /// Fails without a write grant on the file's mount, or if the store cannot be listed.
    async fn store_time(&self, file: &FileStatus) -> Result<Option<Timestamp>>;

    /// Returns the locks of all clients.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an administrator.
    async fn locks(&self) -> Result<Vec<HeldLock>>;

    /// Sets the failed publishes that this client reports to the leader, which degrade the
    /// cluster's health.
    fn report_failed_publishes(&self, failed: Option<FailedPublishes>);
}
