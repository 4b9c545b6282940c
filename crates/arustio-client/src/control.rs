//! The traits that manage a file system instead of accessing its files: mounts and path settings,
//! the block cache, and pending operations.

mod explanation;
pub(crate) mod fuse_support;
mod multipart;
mod options;
mod shard;

use std::fmt;

use arustio_block_client::location::FileLocation;
use arustio_client_core::error::Result;
use arustio_client_core::fs::SyncFinding;
use arustio_meta_client::PathConfView;
use arustio_meta_client::lease::LeaseHolder;
use arustio_types::FsPath;
use arustio_types::meta::FileStatus;
use arustio_types::meta::effect::HeldDecision;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::pin::PinStatus;
use arustio_types::meta::setting::PathConf;
use async_trait::async_trait;
use futures::stream::BoxStream;

pub use explanation::{Explanation, ReadCost};
pub use multipart::{MultipartControl, UploadInfo, UploadOptions};
pub use options::{
    FreeSummary, LoadEvent, LoadOptions, LoadedFile, MountCheck, MountOutcome, MountRequest,
    PendingItem, PendingKind, PendingReport, PinOptions, SyncOptions, SyncSummary, UnmountSummary,
};
pub use shard::Shard;

/// Mounts stores, changes the settings of paths, and refreshes metadata from stores.
///
/// # Contract
///
/// The contract of [`FileSystem`](crate::FileSystem#contract) applies. A change to a mount or a
/// setting is replicated before the call returns, and affects all clients of the cluster.
#[async_trait]
pub trait MountControl: Send + Sync + fmt::Debug {
    /// Mounts a store at a path of the namespace, after testing access to it and probing its
    /// capabilities.
    ///
    /// Mounting the same URI with the same options again succeeds and sets
    /// [`MountOutcome::already_mounted`].
    ///
    /// # Errors
    /// Fails if the URI or an option is invalid or the store cannot be accessed. Returns `Conflict`
    /// if the store overlaps that of another mount and both are writable.
    ///
    /// # Examples
    /// ```no_run
    /// use arustio_client::{FsPath, MountControl, MountRequest};
    ///
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let request = MountRequest::new(FsPath::new("/warehouse")?, "s3://warehouse/tables")
    ///     .option("endpoint", "http://127.0.0.1:9000")
    ///     .readonly(true);
    /// fs.mount(request).await?;
    /// # Ok(()) }
    /// ```
    async fn mount(&self, request: MountRequest) -> Result<MountOutcome>;

    /// Replaces the options and credentials of an existing mount, after testing access to the store
    /// with them. Secrets that `request` omits keep their values.
    ///
    /// # Errors
    /// Fails like [`mount`](Self::mount), and if nothing is mounted at the path.
    async fn update_mount(&self, request: MountRequest) -> Result<MountOutcome>;

    /// Runs the store checks of [`mount`](Self::mount) and a few test transfers, and returns their
    /// results without mounting anything.
    ///
    /// # Errors
    /// Fails if the URI or an option is invalid or the store cannot be listed. The error of a later
    /// check is in [`MountCheck::failure`].
    async fn check_mount(&self, request: MountRequest) -> Result<MountCheck>;

    /// Removes the mount at `path` from the namespace, together with its metadata and cached
    /// blocks. The objects in the store are never touched.
    ///
    /// # Errors
    /// Returns `Conflict` if the mount has grants, pins, unfinished writes or pending store operations,
    /// unless `force` is set. The result then lists the abandoned writes and operations.
    async fn unmount(&self, path: &FsPath, force: bool) -> Result<UnmountSummary>;

    /// Returns all mounts, sorted by path.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn mounts(&self) -> Result<Vec<MountEntry>>;

    /// Returns the settings of a path: those set on the path itself, and the effective ones
    /// including inherited values.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist.
    async fn conf(&self, path: &FsPath) -> Result<PathConfView>;

    /// Changes the settings of a path: applies the values in `set`, and removes the settings whose
    /// canonical keys are in `unset`.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `InvalidArgument` for an invalid key or
    /// value. Returns `Conflict` if the block size of a pinned path would change.
    async fn set_conf(&self, path: &FsPath, set: PathConf, unset: Vec<String>) -> Result<()>;

    /// Refreshes the metadata of `path` from the store now, regardless of `sync.interval`, and
    /// returns counts of the changes found.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and the store's error if a listing fails.
    async fn sync(&self, path: &FsPath, options: SyncOptions) -> Result<SyncSummary>;

    /// Lists the store below `path` and returns a stream of the keys that are not valid paths, and
    /// so are missing from the namespace.
    ///
    /// `path` need not exist, because deleting a directory leaves such keys in the store.
    ///
    /// # Errors
    /// The stream ends with the store's error if a listing fails.
    fn sync_report(&self, path: &FsPath) -> BoxStream<'static, Result<SyncFinding>>;
}

/// Loads files into the block cache, pins and evicts them, and reports what is cached.
///
/// # Contract
///
/// The contract of [`FileSystem`](crate::FileSystem#contract) applies. No method changes a file or
/// the data that a read returns, so every call can be canceled and retried.
#[async_trait]
pub trait CacheControl: Send + Sync + fmt::Debug {
    /// Prefetches all files at and below `paths` into the block cache, and returns a stream of
    /// progress events.
    ///
    /// Files and blocks are loaded concurrently, with bounded memory. Data that is already cached
    /// is not read again. If several clients load or read the same range, only one of them fetches
    /// it from the store.
    ///
    /// If a file is reported without an error, the nodes that own its blocks have acknowledged all
    /// of its data. The failure of one file is reported in its [`LoadedFile`](crate::LoadedFile)
    /// and does not stop the load.
    ///
    /// Dropping the stream cancels the load; data that was already loaded stays cached.
    ///
    /// # Errors
    /// An `Err` item ends the stream. It means that the load as a whole cannot proceed, for example
    /// because an option is invalid.
    ///
    /// # Examples
    /// ```no_run
    /// use arustio_client::{CacheControl, FsPath, LoadEvent, LoadOptions};
    /// use futures::TryStreamExt;
    ///
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let mut events = fs.load(vec![FsPath::new("/data/train")?], LoadOptions::new());
    /// while let Some(event) = events.try_next().await? {
    ///     if let LoadEvent::File(file) = event {
    ///         println!("{}: {:?}", file.path, file.error);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    fn load(
        &self,
        paths: Vec<FsPath>,
        options: LoadOptions,
    ) -> BoxStream<'static, Result<LoadEvent>>;

    /// Protects the cached blocks of all files at and below `path` from eviction, and returns the
    /// pin when every live block node enforces it. Call [`load`](Self::load) afterward to fill the
    /// cache.
    ///
    /// The pin reserves space for the files that exist now, and replaces any pin on the same path.
    /// It protects the files that are at the path later too, as far as they fit in that space.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an administrator, and `InvalidArgument`
    /// unless the tree is within one mount. Returns `NoSpace` if it exceeds the mount's
    /// `cache.quota` or the share of the cache that pins may take. After `Timeout`, the pin may
    /// exist.
    async fn pin(&self, path: &FsPath, options: PinOptions) -> Result<PinStatus>;

    /// Removes the pin on exactly `path`. Its blocks stay cached until they are evicted.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an administrator, and `NotFound` if there is
    /// no such pin.
    async fn unpin(&self, path: &FsPath) -> Result<()>;

    /// Returns the pins that have not expired, sorted by path.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an administrator.
    async fn pins(&self) -> Result<Vec<PinStatus>>;

    /// Evicts the cached blocks of all files at and below `path`. The files themselves are not
    /// changed. For an administrator, this includes pinned files, whose pins stay.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist. For other users than administrators, it stops
    /// with `PermissionDenied` at the first pinned file. Block nodes that do not respond are only
    /// counted in the result.
    async fn free(&self, path: &FsPath) -> Result<FreeSummary>;

    /// Returns how many bytes of each file are cached on block nodes, in the order of `files`.
    ///
    /// An element is `None` for a directory, or if the amount cannot be determined. The values are
    /// estimates while other clients read or write.
    ///
    /// # Errors
    /// Fails only with `Closed`.
    async fn cached_bytes(&self, files: &[FileStatus]) -> Result<Vec<Option<u64>>>;

    /// Returns which block nodes own the blocks of a file, and how much of the file each node has
    /// cached. The amounts are estimates while other clients read or write.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `IsADirectory` if it is a directory.
    async fn location(&self, path: &FsPath) -> Result<FileLocation>;
}

/// Lists and completes the operations that clients have left unfinished.
///
/// Applications rarely need this trait, because clients and servers recover automatically.
///
/// # Contract
///
/// The contract of [`FileSystem`](crate::FileSystem#contract) applies. One client at a time executes
/// a pending operation, so any number of clients may call these methods concurrently.
#[async_trait]
pub trait RecoveryControl: Send + Sync + fmt::Debug {
    /// Returns the unfinished writes, pending store operations and reports of lost files, oldest
    /// first.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn pending(&self) -> Result<Vec<PendingItem>>;

    /// Completes all unfinished writes and pending store operations that no client is executing,
    /// and returns a report that includes any failures. A rename or delete that the store rejects
    /// stays pending.
    ///
    /// If a client gave up an operation after a request that got no response, the store may still
    /// execute that request. This waits up to `pending_wait` for such requests to expire.
    ///
    /// # Errors
    /// Fails if the pending operations cannot be listed. Failures of individual operations are in
    /// the report.
    async fn settle_pending(&self) -> Result<PendingReport>;

    /// Retries the pending renames and deletes whose old or new path is at or under `path`, and
    /// restores the old path of each one that the store still rejects. A rejected directory
    /// marker is canceled. Waits up to `pending_wait` for operations that another client is
    /// executing.
    ///
    /// This has the same risk as moving the files back by hand: an application that considers an
    /// old path free can replace the restored file. Stop such applications first.
    ///
    /// The report counts an undone operation as finished, and lists the restored paths. Each one
    /// is also passed to the [`notice`](crate::Builder::notice) callback as soon as it is restored.
    ///
    /// # Errors
    /// Returns `NotFound` if no such operation is pending, and `InvalidArgument` if `path` is inside
    /// a large directory whose move is unfinished. Failures of individual operations are in the
    /// report.
    async fn undo_pending(&self, path: &FsPath) -> Result<PendingReport>;

    /// Confirms or discards the [held](crate::PendingKind::Held) deletes and moves of a restored
    /// backup whose old or new path is at or under `path`.
    ///
    /// Confirmed operations are executed like those of [`settle_pending`](Self::settle_pending).
    /// A move whose objects are newer than the backup is discarded instead, and reported as failed.
    /// Discarding also applies to operations whose last attempt has failed. It changes nothing in the
    /// store, and syncs the paths so that they show what it has.
    ///
    /// # Errors
    /// Returns `NotFound` if no such operation is held. Failures of individual operations are in the
    /// report.
    async fn decide_held(&self, path: &FsPath, decision: HeldDecision) -> Result<PendingReport>;

    /// Removes reports of files that a rename could not move ([`LostFile`](crate::PendingKind::LostFile)) from the
    /// pending list. Call it after they have been shown to the user. Items that are no longer
    /// listed, or have changed, are ignored.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn dismiss_lost_files(&self, lost: &[PendingItem]) -> Result<()>;

    /// Returns this client's identity for [`revoke_sessions`](Self::revoke_sessions).
    fn lease_holder(&self) -> LeaseHolder;

    /// Ends the metadata sessions of a client whose process has exited, without waiting for their
    /// leases to expire. Returns its unfinished writes and store operations that block a path. The
    /// calling client finishes them in the background, after waiting `late_request` so that the
    /// store can no longer execute the exited client's requests.
    ///
    /// The caller must be certain that the process has exited. A process that is still running
    /// could send a request that overwrites or deletes newer data.
    ///
    /// # Errors
    /// Returns `Unavailable` if the metadata service does not respond.
    async fn revoke_sessions(&self, exited: LeaseHolder) -> Result<Vec<PendingItem>>;
}
