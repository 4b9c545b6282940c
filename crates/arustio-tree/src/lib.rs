//! Recursive operations on any number of files: copy, mirror, rename, delete and attribute changes.
//!
//! [`TreeRunner`] implements them for the CLI, mounts and applications, using only the
//! [`FileSystem`] and [`MountControl`] traits. It continues after a failure and reports it in a [`TreeSummary`]. Its
//! memory use is bounded however wide or deep the tree is. It processes many small files
//! concurrently, and leaves limiting the requests per store to `arustio-ufs`.
//!
//! [`place`] defines sources and targets, and [`entry`] their entries. [`plan`] maps each source to
//! its target, and [`copy`] executes the copy. [`mirror`] copies only what differs, [`local`] reads
//! and writes the local disk, and [`pattern`] matches glob patterns.
//!
//! The crate supports only Linux.

#![forbid(unsafe_code)]
#![warn(unnameable_types)]

pub mod copy;
pub mod entry;
mod identity;
pub mod local;
mod measure;
pub mod mirror;
mod mirror_state;
mod modes;
mod name_list;
mod overlap;
pub mod pattern;
pub mod place;
pub mod plan;

use std::num::NonZeroUsize;

use arustio_client::{
    DeleteOptions, DeleteSummary, DeleteTarget, FileSystem, Freshness, FsError, InvalidPath,
    ListOptions, MountControl, ReadStats, Result, StatOptions, SyncFinding,
};
use arustio_types::meta::command::AttributeChange;
use arustio_types::{ErrorKind, FsPath};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::place::{StoreLocator, TreePath};

/// The default number of files in flight. It is enough for small files to keep a store with a 30 ms
/// RTT busy.
const DEFAULT_CONCURRENCY: usize = 256;
/// The number of files in one batch delete, which is as many as one listing of a store covers.
const FILES_PER_DELETE: usize = 1000;
/// Once all job slots are in use, new jobs start only when `concurrency / REFILL_BATCH_DIVISOR`
/// slots are free. Jobs that start together have their metadata requests batched into one RPC.
const REFILL_BATCH_DIVISOR: usize = 8;
/// A small file takes one concurrency permit per this many bytes, because its data stays in memory
/// until it is uploaded.
const BYTES_PER_PERMIT: u64 = 256 << 10;
/// The number of large files in flight at the default concurrency. It is low because each has its
/// own buffers.
const LARGE_FILE_CONCURRENCY: usize = 8;
/// The maximum number of local files being opened concurrently. Each open takes a thread, and each
/// thread takes memory.
const LOCAL_OPEN_CONCURRENCY: usize = 16;
/// The size in bytes above which a file counts as large.
const MAX_SMALL_FILE_BYTES: u64 = 1 << 20;
/// The maximum number of errors that [`TreeSummary::failures`] holds. Further failures are only
/// counted.
pub const MAX_REPORTED_FAILURES: usize = 20;
/// The number of consecutive systemic failures (those not specific to one file) after which an
/// operation is aborted.
const MAX_CONSECUTIVE_FAILURES: usize = 100;
/// The number of failures that one counts as if it took the whole `store_timeout`.
const STORE_TIMEOUT_WEIGHT: usize = 10;

/// A progress event of a tree operation, passed to the callback of [`TreeRunner::new`].
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum TreeEvent<'a> {
    /// The number of bytes that were transferred since the previous `Bytes` event.
    Bytes(u64),
    /// A file has been copied completely, or would be copied in a dry run.
    Copied {
        /// The path of the copy.
        to: &'a str,
        /// The size of the file, in bytes.
        bytes: u64,
        /// The read statistics for this file, such as the bytes from the cache and from the store.
        read: &'a ReadStats,
    },
    /// A mirror has skipped a file of this many bytes, because it was up to date.
    Unchanged(u64),
    /// The entry at this path has been deleted, or would be deleted in a dry run.
    Removed(&'a str),
}

/// The counters and errors of a tree operation.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TreeSummary {
    /// The number of entries that were successfully copied, renamed, deleted or changed.
    pub done: u64,
    /// The number of files that a mirror skipped because they were already up to date.
    pub unchanged: u64,
    /// The number of entries that a mirror deleted from its target.
    pub removed: u64,
    /// The number of bytes that were copied.
    pub bytes: u64,
    /// The bytes from the cache and the store, and the store requests, summed over all files.
    pub read: ReadStats,
    /// The total number of failures.
    pub failed: u64,
    /// The errors of the first [`MAX_REPORTED_FAILURES`] failures, and the reason for `not_removed`.
    pub failures: Vec<FsError>,
    /// The number of extra entries that a mirror did not attempt to delete. Together they count as
    /// one failure, which [`failed_entries`](Self::failed_entries) excludes.
    pub not_removed: u64,
    /// Whether the operation stopped early because of too many consecutive systemic failures.
    pub aborted: bool,
    /// Whether a rename handed objects over to a server, which moves them in the store in the
    /// background.
    pub objects_pending: bool,
    consecutive_failures: usize,
}

impl TreeSummary {
    /// Records a failure. After 100 consecutive failures that would affect any file, such as
    /// `Unavailable` or `NoSpace`, it sets `aborted`, which stops the operation. Ten suffice if each
    /// has outlasted `store_timeout`.
    pub fn record_failure(&mut self, error: FsError) {
        let is_systemic = matches!(
            error.kind(),
            ErrorKind::Unavailable
                | ErrorKind::Timeout
                | ErrorKind::NoSpace
                | ErrorKind::Unauthenticated
                | ErrorKind::ReadOnly
                | ErrorKind::Unsupported
        );
        self.consecutive_failures = if error.store_retries_timed_out() {
            self.consecutive_failures + STORE_TIMEOUT_WEIGHT
        } else if is_systemic {
            self.consecutive_failures + 1
        } else {
            0
        };
        self.aborted |= self.consecutive_failures >= MAX_CONSECUTIVE_FAILURES;
        self.failed += 1;
        if self.failures.len() < MAX_REPORTED_FAILURES {
            self.failures.push(error);
        }
    }

    /// Returns the number of failures, without the one that reports a mirror's skipped deletions.
    pub fn failed_entries(&self) -> u64 {
        self.failed.saturating_sub(u64::from(self.not_removed > 0))
    }

    /// Records that a mirror did not attempt to delete `count` entries of `target`. `reason`
    /// completes a sentence after "because".
    fn record_skipped_deletions(&mut self, target: &TreePath, count: u64, reason: &str) {
        let message = match count {
            1 => format!("1 extra entry was not deleted because {reason}"),
            _ => format!("{count} extra entries were not deleted because {reason}"),
        };
        let error = plan::copy_error(ErrorKind::NotEmpty, target, message);
        self.failures.push(error.as_part_of("remove from"));
        self.failed += 1;
        self.not_removed = count;
    }

    /// Adds the failures of `other` to this summary, and ignores its other counters.
    pub fn add_failures(&mut self, other: Self) {
        self.failed += other.failed;
        let free_slots = MAX_REPORTED_FAILURES.saturating_sub(self.failures.len());
        self.failures
            .extend(other.failures.into_iter().take(free_slots));
    }

    /// Records a failure for each key that a delete left in the store because it is not a valid
    /// path.
    fn add_unusable(&mut self, deleted: DeleteSummary) {
        let keys = deleted.first_unusable.iter();
        self.add_failures(Self {
            failed: deleted.unusable,
            failures: keys
                .map(|key| unusable_key(key, "it was not deleted from the store"))
                .collect(),
            ..Self::default()
        });
    }

    fn record_success(&mut self, done: &JobOutcome) {
        self.consecutive_failures = 0;
        self.done += u64::from(!done.uncounted);
        self.objects_pending |= done.objects_pending;
        self.bytes += done.bytes;
        self.read.cache_bytes += done.read.cache_bytes;
        self.read.ufs_bytes += done.read.ufs_bytes;
        self.read.ufs_requests += done.read.ufs_requests;
    }
}

/// Returns the error for a store key that is not a valid path. `consequence` says what was not done
/// to the key.
fn unusable_key(finding: &SyncFinding, consequence: &str) -> FsError {
    let message = format!("{consequence}: {}", finding.reason);
    FsError::new(ErrorKind::InvalidPath, message).at_text(&finding.key)
}

/// What one successful job contributes to the `TreeSummary`.
#[derive(Debug, Clone, Copy, Default)]
struct JobOutcome {
    /// Excludes the job from the `done` count, for example because it only created a directory or
    /// found a file up to date.
    uncounted: bool,
    objects_pending: bool,
    bytes: u64,
    read: ReadStats,
}

impl JobOutcome {
    fn uncounted() -> Self {
        Self {
            uncounted: true,
            ..Self::default()
        }
    }
}

/// Runs copy, mirror, rename, delete and attribute operations on whole trees of one [`FileSystem`].
#[derive(derive_more::Debug)]
#[debug("TreeRunner {{ fs: {fs:?}, at_once: {concurrency:?}, .. }}")]
pub struct TreeRunner<'a> {
    fs: &'a dyn FileSystem,
    mounts: &'a dyn MountControl,
    on_event: &'a (dyn Fn(TreeEvent<'_>) + Sync),
    concurrency: usize,
    permits: Semaphore,
    open_permits: Semaphore,
    large_file_permits: u32,
    preserve_links: bool,
    /// Held while creating a local symbolic link or the parent directories of a local file, so that
    /// nothing is written through a link that another job creates concurrently.
    link_lock: Mutex<()>,
}

impl<'a> TreeRunner<'a> {
    /// Creates a runner for `fs` that reports progress to `on_event`.
    ///
    /// `concurrency` is the maximum number of files in flight. `None` allows 256 small files or 8
    /// large ones (over 1 MiB), which suits most stores.
    pub fn new(
        fs: &'a (impl FileSystem + MountControl),
        concurrency: Option<NonZeroUsize>,
        on_event: &'a (dyn Fn(TreeEvent<'_>) + Sync),
    ) -> Self {
        let (concurrency, large_file_permits) = match concurrency {
            Some(given) => (given.get(), 1),
            None => (
                DEFAULT_CONCURRENCY,
                DEFAULT_CONCURRENCY / LARGE_FILE_CONCURRENCY,
            ),
        };
        Self {
            fs,
            mounts: fs,
            on_event,
            concurrency,
            permits: Semaphore::new(concurrency),
            open_permits: Semaphore::new(LOCAL_OPEN_CONCURRENCY),
            large_file_permits: u32::try_from(large_file_permits).unwrap_or(1),
            preserve_links: false,
            link_lock: Mutex::default(),
        }
    }

    /// Sets whether symbolic links are copied as links, in both directions. The default is `false`.
    ///
    /// If `false`, local links are followed. Links in the namespace are never followed, so copying
    /// one to the local disk fails with `Unsupported`.
    #[must_use]
    pub fn keep_links(mut self, preserve_links: bool) -> Self {
        self.preserve_links = preserve_links;
        self
    }

    /// Runs `work` for each job with bounded concurrency and records the results in `summary`.
    /// Continues after a failure, unless the summary is marked as aborted.
    async fn run_jobs<J, F>(
        &self,
        jobs: impl Stream<Item = Result<J>>,
        summary: &mut TreeSummary,
        work: impl Fn(J) -> F,
    ) where
        F: Future<Output = Result<JobOutcome>>,
    {
        let work = &work;
        let mut jobs = std::pin::pin!(jobs.fuse());
        let mut running = FuturesUnordered::new();
        let mut accepting = true;
        while !summary.aborted {
            let free_slots = self.concurrency - running.len();
            accepting = free_slots > 0
                && (accepting || free_slots >= self.concurrency / REFILL_BATCH_DIVISOR);
            tokio::select! {
                biased;
                Some(job) = jobs.next(), if accepting => running.push(async move { work(job?).await }),
                Some(result) = running.next() => match result {
                    Ok(done) => summary.record_success(&done),
                    Err(error) => summary.record_failure(error),
                },
                else => return,
            }
        }
    }

    /// Deletes `paths` concurrently, including non-empty directories if `options.recursive` is set,
    /// and returns the counts and failures.
    ///
    /// Store keys that are not valid paths are left in place and reported as failures. With
    /// `may_be_missing`, a path that does not exist is not a failure.
    pub async fn remove(
        &self,
        paths: Vec<FsPath>,
        options: &DeleteOptions,
        may_be_missing: bool,
    ) -> TreeSummary {
        let mut summary = TreeSummary::default();
        let leftover_keys = Mutex::new(TreeSummary::default());
        let remove = |path: FsPath| {
            let leftover_keys = &leftover_keys;
            async move {
                match self.fs.delete(&path, options.clone()).await {
                    Ok(deleted) => leftover_keys.lock().add_unusable(deleted),
                    Err(error) if may_be_missing && error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
                (self.on_event)(TreeEvent::Removed(path.as_str()));
                Ok(JobOutcome::default())
            }
        };
        let jobs = stream::iter(paths.into_iter().map(Ok));
        self.run_jobs(jobs, &mut summary, remove).await;
        summary.add_failures(leftover_keys.into_inner());
        summary
    }

    /// Deletes the files at `paths` in batches, and adds the results to `summary`. A missing file
    /// counts as deleted.
    async fn remove_files(
        &self,
        mut paths: impl Iterator<Item = Result<FsPath, InvalidPath>>,
        summary: &mut TreeSummary,
    ) {
        while !summary.aborted {
            let mut batch = Vec::new();
            for path in paths.by_ref() {
                match path {
                    Ok(path) => batch.push(path),
                    Err(error) => summary.record_failure(error.into()),
                }
                if batch.len() == FILES_PER_DELETE {
                    break;
                }
            }
            if batch.is_empty() {
                return;
            }
            let targets = batch.iter().cloned().map(DeleteTarget::file).collect();
            for (path, result) in batch.iter().zip(self.fs.delete_files(targets, None).await) {
                match result {
                    Ok(_) => {
                        (self.on_event)(TreeEvent::Removed(path.as_str()));
                        summary.record_success(&JobOutcome::default());
                    }
                    Err(error) => summary.record_failure(error),
                }
            }
        }
    }

    /// Applies an attribute change to `paths`, and with `recursive` to all of their descendants.
    /// Returns the counts and failures.
    pub async fn set_attributes(
        &self,
        paths: Vec<FsPath>,
        change: &AttributeChange,
        recursive: bool,
    ) -> TreeSummary {
        let mut summary = TreeSummary::default();
        let jobs = stream::iter(paths).flat_map(|path| {
            if recursive {
                self.walk_paths(path)
            } else {
                stream::iter([Ok(path)]).boxed()
            }
        });
        let set = |path: FsPath| async move {
            self.fs.set_attributes(&path, change.clone()).await?;
            Ok(JobOutcome::default())
        };
        self.run_jobs(jobs, &mut summary, set).await;
        summary
    }

    /// Returns a stream of `path` followed by all of its descendants.
    fn walk_paths(&self, path: FsPath) -> BoxStream<'_, Result<FsPath>> {
        let options = ListOptions::new().recursive(true);
        let below = self.fs.list(&path, options).map_ok(|entry| entry.path);
        // Listing a file returns the file itself, which must not be reported twice.
        let top = path.clone();
        let below = below.try_filter(move |entry_path| std::future::ready(*entry_path != top));
        stream::iter([Ok(path)]).chain(below).boxed()
    }

    /// Returns an error for each store key under the directory `path` that is not a valid path.
    /// Listings omit these keys, so without the errors a copy would appear to be complete.
    fn unusable_keys(&self, path: FsPath) -> BoxStream<'_, FsError> {
        let findings = async move {
            if self.is_stored_directory(&path).await {
                self.unusable_key_errors(&path)
            } else {
                stream::empty().boxed()
            }
        };
        stream::once(findings).flatten().boxed()
    }

    /// Returns whether `path` is a directory inside a mount.
    async fn is_stored_directory(&self, path: &FsPath) -> bool {
        let status = self
            .fs
            .stat(path, StatOptions::new().freshness(Freshness::Strict))
            .await;
        status.is_ok_and(|status| status.is_dir() && status.mount.is_some())
    }

    /// Lists the store under `path` and converts each key that is not a valid path into an error.
    fn unusable_key_errors(&self, path: &FsPath) -> BoxStream<'static, FsError> {
        let to_error = move |finding: Result<SyncFinding>| match finding {
            Ok(finding) => unusable_key(&finding, "it was not copied"),
            Err(error) => error,
        };
        self.mounts.sync_report(path).map(to_error).boxed()
    }

    /// Returns an error for each store key that a copy from `from` skips because it is not a valid
    /// path, including keys in nested mounts. With `has_valid_keys`, only those are listed.
    fn uncopied_keys(&self, from: &TreePath, has_valid_keys: bool) -> BoxStream<'_, FsError> {
        match from {
            TreePath::Namespace(path) => {
                let from = from.clone();
                let top = (!has_valid_keys).then(|| path.clone());
                let in_all_mounts = async move {
                    match StoreLocator::load(self.mounts).await {
                        Ok(stores) => stream::iter(top.into_iter().chain(stores.nested(&from)))
                            .flat_map(|path| self.unusable_keys(path))
                            .boxed(),
                        Err(error) => stream::iter([error]).boxed(),
                    }
                };
                stream::once(in_all_mounts).flatten().boxed()
            }
            TreePath::Local(_) => stream::empty().boxed(),
        }
    }

    /// Waits for the concurrency permits that a file of `size` bytes needs. A file of unknown size
    /// (`None`) counts as large.
    async fn acquire_permits(&self, size: Option<u64>) -> tokio::sync::SemaphorePermit<'_> {
        let small = size.filter(|size| *size <= MAX_SMALL_FILE_BYTES);
        let weight = small.and_then(|size| u32::try_from(size.div_ceil(BYTES_PER_PERMIT)).ok());
        let weight = weight
            .unwrap_or(self.large_file_permits)
            .clamp(1, self.large_file_permits);
        let permits = self.permits.acquire_many(weight);
        permits.await.expect("the semaphore is never closed")
    }
}
