//! The [`FileSystem`] trait with its readers, writers, options and results.
//!
//! The FUSE mount, the copy engine and applications all use this trait. It deliberately has no
//! handle table, no working directory and no locks. Paths are validated once, when an [`FsPath`] is
//! created, and an open file is an ordinary Rust value.
//!
//! A [`FileReader`] returns bytes of a single version of a file for its whole lifetime. Data
//! written to a [`FileWriter`] is not visible until it is committed.

mod async_read;
mod async_write;
mod copy;
mod delete;
mod options;
mod read_start;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{ContentId, FsPath, InodeId, ObjectVersion};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;

pub use async_read::{SMALL_READ_BYTES, SequentialReader};
pub use async_write::SequentialWriter;
pub use copy::{Copied, CopyCallback, FileCopyOptions};
pub use delete::{DeleteCondition, DeleteOutcome, DeleteTarget};
pub use options::{
    CreateOptions, DeleteOptions, DeleteSummary, FirstRead, Freshness, ListOptions, MkdirOptions,
    ObjectsMove, OpenOptions, Precondition, ReadStats, RenameCallback, RenameOptions,
    RenameProgress, RenameSummary, StatOptions, SyncFinding, Usage, UsageOptions, WriteStats,
};
#[doc(hidden)]
pub use {options::LookupUse, read_start::ReadStart};

use crate::error::Result;

/// The operations on files and directories, with options. `Client` implements it.
///
/// # Contract
///
/// *Concurrency.* Any task on any runtime or thread may call the methods, also concurrently.
///
/// *Durability and visibility.* An operation that returned success has been applied, is
/// linearizable, and is as durable as the file's write type specifies. A mutation has also been
/// applied to the store when it returns, unless [`ObjectsMove`] defers that.
///
/// *Errors.* [`FsError::kind`](crate::error::FsError::kind) determines how to handle an error.
/// [`ErrorKind::Unknown`](arustio_types::ErrorKind::Unknown) means that the outcome could not be
/// determined: check the path before retrying. In addition to the errors that it lists, every
/// method can fail with `Unavailable` or `Timeout` if the cluster or the store does not respond,
/// `PermissionDenied` or `Unauthenticated` if either rejects the caller, and `Closed` after
/// `Client::close`.
///
/// *Guards.* A [`Guard`] requires that a path still resolves to a given file or directory. A
/// request with guards returns only results, including errors, that were reached while all of them
/// held. Otherwise it fails with [`ErrorKind::Moved`](arustio_types::ErrorKind::Moved) and changes
/// nothing. The guards may hold again by then, so the caller resolves its paths again and retries
/// even if they are unchanged.
///
/// *Retries.* If a response is lost, the implementation retries with the same request ID. Callers
/// do not need a retry loop.
///
/// *Cancellation.* Any future or stream can be dropped, or left unpolled, at any time. See
/// [the rule for cancellation](crate#cancellation).
#[async_trait]
pub trait FileSystem: Send + Sync + fmt::Debug {
    /// Opens a file for reading. The reader is pinned to one version of the file.
    ///
    /// Symbolic links are followed only with [`OpenOptions::follow_links`]. Otherwise reading a link
    /// returns its target.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `IsADirectory` if it is a directory.
    async fn open_with(&self, path: &FsPath, options: OpenOptions) -> Result<Box<dyn FileReader>>;

    /// Counts a read of `range` of `file` that the caller served from its own cache, such as the
    /// page cache. This only affects the reported hit ratio.
    fn record_local_read(&self, _file: &FileStatus, _range: Range<u64>) {}

    /// Opens a file for writing. The file appears atomically when [`FileWriter::commit`] is called.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the file exists and the precondition is
    /// [`Precondition::Absent`], `Conflict` if it is not the required version, and
    /// `ReadOnly` in a read-only mount. A conflict with another writer may be detected only at the
    /// commit.
    ///
    /// # Examples
    /// ```no_run
    /// # use arustio_client_core::fs::{CreateOptions, FileSystem};
    /// # use arustio_types::FsPath;
    /// # async fn example(fs: &dyn FileSystem) -> arustio_client_core::error::Result<()> {
    /// // Only one of several clients that race to create this file succeeds.
    /// let path = FsPath::new("/data/jobs/7/owner")?;
    /// let mut file = fs.create_with(&path, CreateOptions::new().parents(true)).await?;
    /// file.write("worker-3".into()).await?;
    /// file.commit().await?;
    /// # Ok(()) }
    /// ```
    async fn create_with(
        &self,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<Box<dyn FileWriter>>;

    /// Creates a symbolic link at `path` and returns its status.
    ///
    /// `target` is stored verbatim as [`FileStatus::target`] and need not exist. In all other
    /// respects a link behaves like a small file.
    ///
    /// # Errors
    /// Fails like [`create_with`](Self::create_with), and with `InvalidPath` if `target` is empty
    /// or longer than 4,095 bytes.
    async fn symlink_with(
        &self,
        target: &str,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<FileStatus>;

    /// Copies a file or a symbolic link. The copy appears atomically, like any write.
    ///
    /// The source is first checked against its store. Within a mount or an S3 bucket, the store
    /// copies the data itself if it can. Otherwise the data passes through this process. The copy
    /// keeps the HTTP headers, user metadata and tags, where both stores have them. A new file gets
    /// the permission bits of the source.
    ///
    /// # Errors
    /// Fails like [`open_with`](Self::open_with) for `from`, and like
    /// [`create_with`](Self::create_with) and a commit for `to`. Returns `Stale` if `from` is replaced
    /// during each of three attempts.
    async fn copy_with(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: FileCopyOptions,
    ) -> Result<Copied>;

    /// Returns the status of the file, directory or symbolic link at `path`.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `NotADirectory` if one of its ancestors
    /// is a file or a link.
    async fn stat(&self, path: &FsPath, options: StatOptions) -> Result<FileStatus>;

    /// Returns the current status and path of a directory, as [`stat`](Self::stat) would.
    ///
    /// # Errors
    /// Returns `NotFound` if the directory was deleted, including as part of a tree or by an
    /// unmount, or if the inode is not a directory.
    async fn locate(&self, directory: InodeId) -> Result<FileStatus>;

    /// Returns a stream of a directory's entries, sorted by name.
    ///
    /// With [`ListOptions::recursive`], the stream includes all descendants, each directory before
    /// its entries. If `path` is a file, it contains only that file.
    ///
    /// # Errors
    /// The stream ends after the first error, such as `NotFound` for a path that does not exist.
    ///
    /// # Examples
    /// ```no_run
    /// # use arustio_client_core::fs::{FileSystem, ListOptions};
    /// # use arustio_types::FsPath;
    /// use futures::TryStreamExt;
    ///
    /// # async fn example(fs: &dyn FileSystem) -> arustio_client_core::error::Result<()> {
    /// let mut entries = fs.list(&FsPath::new("/data")?, ListOptions::new().recursive(true));
    /// while let Some(entry) = entries.try_next().await? {
    ///     println!("{}", entry.path);
    /// }
    /// # Ok(()) }
    /// ```
    fn list(&self, path: &FsPath, options: ListOptions) -> BoxStream<'static, Result<FileStatus>>;

    /// Returns the number of files and directories at and below `path`, and the total size of the
    /// files.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist.
    async fn usage(&self, path: &FsPath, options: UsageOptions) -> Result<Usage>;

    /// Creates a directory, along with its marker object in the store, and returns its status.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the directory exists and [`MkdirOptions::exist_ok`] is not set,
    /// and `NotFound` if its parent is missing and [`MkdirOptions::parents`] is not set.
    async fn mkdir(&self, path: &FsPath, options: MkdirOptions) -> Result<FileStatus>;

    /// Renames a file or directory within one mount.
    ///
    /// The rename is atomic in the namespace. The objects in the store are moved afterward, as
    /// selected by [`RenameOptions::objects`].
    ///
    /// # Errors
    /// Returns `NotFound` if `from` does not exist, and `AlreadyExists` if `to` is a file and
    /// [`RenameOptions::replace`] is not set. Renaming a mount point or across mounts is rejected.
    async fn rename_with(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: RenameOptions,
    ) -> Result<RenameSummary>;

    /// Deletes a file, link or directory from the namespace, and its objects from the store.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `NotEmpty` if it is a directory with
    /// entries and [`DeleteOptions::recursive`] is not set. Deleting a mount point, or a tree that
    /// contains one, is rejected.
    async fn delete(&self, path: &FsPath, options: DeleteOptions) -> Result<DeleteSummary>;

    /// Deletes files and directory markers as an object store deletes keys, and returns the result
    /// of each target in order. A target that fails or waits affects no other. In S3, 1,000
    /// neighboring files take six requests.
    ///
    /// With `prune_below`, this also removes the directories under that path which are left without
    /// entries or markers, as `Client::prune_dirs` does. If the future
    /// is dropped, any of the targets may have been deleted.
    ///
    /// # Errors
    /// A target fails with `InvalidArgument` if a directory hides its object, and otherwise like
    /// [`delete`](Self::delete). A missing target is not an error.
    async fn delete_files(
        &self,
        targets: Vec<DeleteTarget>,
        prune_below: Option<&FsPath>,
    ) -> Vec<Result<DeleteOutcome>>;

    /// Changes the mode, owner, group or modification time of `path`. Attributes that are not set
    /// in `change` keep their values.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist.
    async fn set_attributes(&self, path: &FsPath, change: AttributeChange) -> Result<()> {
        self.update_attributes(path, change, AttributeChange::default(), Vec::new())
            .await
            .map(drop)
    }

    /// Changes the mode, owner, group or modification time of `path`, and returns the resulting
    /// status.
    ///
    /// # Errors
    /// Returns `Moved` if a path in `guards` no longer resolves to its expected id, and `Conflict`
    /// if an attribute that is set in `expected` differs from the current value.
    async fn update_attributes(
        &self,
        path: &FsPath,
        change: AttributeChange,
        expected: AttributeChange,
        guards: Vec<Guard>,
    ) -> Result<FileStatus>;
}

/// A file that is open for reading, pinned to one version. Returned by [`FileSystem::open_with`].
///
/// # Contract
///
/// Every read returns bytes of the version that [`status`](Self::status) describes, or fails with
/// [`ErrorKind::Stale`](arustio_types::ErrorKind::Stale). The reader follows a rename of the file
/// or of a directory above it. Calls may run concurrently. It is safe to drop a future or the
/// reader at any point. `into_async_read` adapts it to the traits of `tokio::io`.
#[async_trait]
pub trait FileReader: Send + Sync + fmt::Debug {
    /// Returns the status of the version that this reader reads.
    ///
    /// That version is fixed by the first call of this method, or by the first successful read.
    /// Until then, a read that finds that the opened version no longer exists switches to the
    /// current one. From then on, the reader continues with its version if a versioned bucket has
    /// retained it.
    fn status(&self) -> Arc<FileStatus>;

    /// Returns the status without fixing the version, so the first read may still change it.
    #[doc(hidden)]
    fn provisional_status(&self) -> Arc<FileStatus> {
        self.status()
    }

    /// Reads up to `length` bytes, starting at byte `offset`. The result is shorter only at the end
    /// of the file, and empty past the end.
    ///
    /// Consecutive reads start read-ahead, for up to 16 interleaved sequences in one file. So do
    /// forward strides, and the first read of a file after similar files were read whole.
    ///
    /// # Errors
    /// Returns `Stale` if the opened version was replaced or deleted and can no longer be read.
    async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes>;

    /// Reads like [`read_at`](Self::read_at), but returns the buffers in which the bytes arrived,
    /// in order, instead of copying them into one.
    ///
    /// # Errors
    /// Fails like [`read_at`](Self::read_at).
    async fn read_buffers_at(&self, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        Ok(vec![self.read_at(offset, length).await?])
    }

    /// Reads the first `length` bytes for a buffer of the caller. They count toward prefetching only
    /// when the caller passes them to an application, and calls [`consume`](Self::consume).
    #[doc(hidden)]
    async fn peek(&self, length: usize) -> Result<Bytes> {
        self.read_at(0, length).await
    }

    /// Records that an application has read `length` bytes that [`peek`](Self::peek) has returned.
    #[doc(hidden)]
    fn consume(&self, _length: usize) {}

    /// Returns a stream of the bytes in `range`, in order and with read-ahead. The buffers can have
    /// any size.
    ///
    /// The range is clamped to the file's length, so `0..u64::MAX` reads the whole file.
    ///
    /// # Errors
    /// Fails like [`read_at`](Self::read_at). The stream ends after the first error.
    fn stream(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>>;

    /// Returns this reader's statistics so far, such as the bytes read from the cache and from the
    /// store.
    fn stats(&self) -> ReadStats;
}

/// A file that is being written, returned by [`FileSystem::create_with`]. It is invisible until it is
/// committed.
///
/// # Contract
///
/// [`write`](Self::write) buffers at most half of `buffer_memory`, and waits while that is full.
/// After a `write` has failed or its future was dropped, the writer can only be
/// [aborted](Self::abort) or dropped. Dropping a writer without committing, on any thread, aborts it
/// in the background, and so do `Client::close` and the exit of the process.
/// If the future of `commit` is dropped, [the rule for cancellation](crate#cancellation)
/// applies: either the whole file appears or nothing does.
///
/// `into_async_write` adapts a writer to `AsyncWrite`.
///
/// An error of any kind except `Unknown` means that the write did not and will not commit. After
/// `AlreadyExists` or `Conflict` from the store, the namespace has been refreshed, so the next
/// `stat` shows the version that won.
#[async_trait]
pub trait FileWriter: Send + fmt::Debug {
    /// Appends `bytes` to the file, waiting while the write buffer is full.
    ///
    /// # Errors
    /// Returns the store's error if the upload of an earlier part failed, and `InvalidArgument`
    /// after an earlier `write` failed or was canceled.
    async fn write(&mut self, bytes: Bytes) -> Result<()>;

    /// Appends bytes that are identical to those at the same offset in the version given by
    /// [`Precondition::Version`]. If the store supports it, they are copied on the server side
    /// instead of being uploaded again.
    ///
    /// # Errors
    /// Fails like [`write`](Self::write).
    async fn write_unchanged(&mut self, bytes: Bytes) -> Result<()> {
        self.write(bytes).await
    }

    /// Returns the id that the content will have if this write commits. After an `Unknown` error, a
    /// file with this content id proves that the write committed.
    fn content_id(&self) -> ContentId;

    /// Sets attributes that the file gets at the commit, whether it is new or replaces another
    /// file.
    fn set_attributes(&mut self, change: AttributeChange);

    /// Finishes the upload and makes the file visible atomically.
    ///
    /// # Errors
    /// Returns `AlreadyExists` or `Conflict` if another writer created or replaced the file first,
    /// and `Unknown` if the outcome could not be determined.
    async fn commit(self: Box<Self>) -> Result<Committed>;

    /// Cancels the write, leaving no directory entry, object or multipart upload behind.
    ///
    /// # Errors
    /// Fails if the store or the metadata service is unavailable. The file still does not appear,
    /// and recovery removes what is left.
    async fn abort(self: Box<Self>) -> Result<()>;

    /// Returns this writer's statistics so far: bytes accepted, store requests and cached blocks.
    fn stats(&self) -> WriteStats;
}

/// The result of a successful [`FileWriter::commit`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Committed {
    /// The status of the file after the commit.
    pub status: FileStatus,
    /// The content ID of the new version, under which its blocks are cached.
    pub content: ContentId,
    /// The version of the new object in the store.
    pub version: ObjectVersion,
    /// The writer's final statistics.
    pub stats: WriteStats,
}

impl Committed {
    /// Creates the result of a commit with empty statistics, for implementations of [`FileWriter`].
    pub fn new(status: FileStatus, content: ContentId, version: ObjectVersion) -> Self {
        Self {
            status,
            content,
            version,
            stats: WriteStats::default(),
        }
    }
}
