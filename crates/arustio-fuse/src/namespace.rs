//! Sends requests that are relative to a directory inode, like `openat(2)`.
//!
//! A request carries the last known path of its directory and a guard that the path must still
//! resolve to that directory. If the guard fails, the directory is located by its id and the
//! request is sent again.

mod locate;
mod stale_reads;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::FuseSupport;
use arustio_client::{ErrorKind, FileSystem, Freshness, FsError, LookupUse, StatOptions};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{FileId, FsPath};

use crate::host::Host;
use crate::host::owner::Owners;
use crate::inode::{Entry, Inode};
use crate::read_log::ReadLog;
use crate::retry::Retry;
pub(crate) use locate::IfPruned;

/// Limits the retries of a request that fails because a path no longer refers to the expected
/// directory, although the directory is then found at the same path. That can happen if the
/// directory was moved and moved back, or if the caller added its own precondition on the entry.
const MAX_UNEXPLAINED_FAILURES: u32 = 3;

/// The file system that a mount serves.
#[derive(Debug)]
pub(crate) struct Namespace {
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) support: Arc<dyn FuseSupport>,
    /// The path that was mounted.
    pub(crate) root: FsPath,
    pub(crate) timeout: Duration,
    pub(crate) owners: Arc<Owners>,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) reads: ReadLog,
    /// The number of calls of [`Self::record_progress`].
    pub(crate) steps: AtomicU64,
}

/// How a lookup determines whether a file that is known only from a listing is a symbolic link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkCheck {
    Exact,
    /// While the store is down, it counts as a regular file until it is opened.
    UnlessOutage,
    /// The caller determines it.
    Skip,
}

/// How current the result of a lookup has to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recency {
    /// `names.ttl` applies, because no change depends on the result.
    WithinTtl,
    /// The current state of the namespace. Missing names and empty files are checked in the store.
    Current,
    /// The current state of the namespace, for an entry that the kernel has already looked up.
    Known,
    /// What an open would return.
    Checked,
    /// The current state of the store, regardless of `sync.interval`.
    Refreshed,
}

impl Recency {
    fn options(self, guards: Vec<Guard>) -> StatOptions {
        let mut options = StatOptions::new().guards(guards).resolve_time(true);
        match self {
            Self::WithinTtl | Self::Current => {
                options.usage = LookupUse::Component;
                options.guards_accept_ttl = self == Self::WithinTtl;
            }
            Self::Known => options.freshness = Freshness::Recent,
            Self::Checked => {}
            Self::Refreshed => options.freshness = Freshness::Refresh,
        }
        options
    }
}

impl Namespace {
    /// Returns the retry state for one operation, whose deadline starts now.
    pub(crate) fn retry(&self) -> Retry {
        Retry::new(self.timeout)
    }

    /// Waits until it is known whether this mount still has its lock on `inode`, if it had one.
    pub(crate) async fn wait_for_lease(&self, inode: &Inode) -> crate::errno::Result<()> {
        self.retry().wait_while(|| inode.is_lock_in_doubt()).await
    }

    /// Returns a counter that changes while the work that a call on `path` may wait for advances.
    pub(crate) fn progress(&self, path: &FsPath) -> u64 {
        let steps = self.steps.load(Ordering::Relaxed);
        self.support.progress(path).wrapping_add(steps)
    }

    /// Records a step of a long operation that may need no store request.
    pub(crate) fn record_progress(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Runs `request` with the path of `entry` and a guard: the precondition that the parent path
    /// still refers to the entry's directory.
    ///
    /// Fails with [`ErrorKind::Moved`] if the directory was deleted, and with `NotFound` if it was
    /// pruned.
    pub(crate) async fn at<T, F>(
        &self,
        entry: &Entry,
        request: impl Fn(FsPath, Vec<Guard>) -> F,
    ) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let request = |[path]: [FsPath; 1], guards| request(path, guards);
        self.at_all([entry], IfPruned::Fail, request).await
    }

    /// Runs `request`, which adds `entry`, like [`Self::at`]. Creates its directory again if that
    /// was pruned.
    pub(crate) async fn at_new<T, F>(
        &self,
        entry: &Entry,
        request: impl Fn(FsPath, Vec<Guard>) -> F,
    ) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let request = |[path]: [FsPath; 1], guards| request(path, guards);
        self.at_all([entry], IfPruned::Create, request).await
    }

    /// Runs `request` with the paths of several directory entries and the preconditions that their
    /// parents have not moved, as [`Self::at`] does for one. `if_pruned` applies to the parent of the
    /// last entry.
    pub(crate) async fn at_all<T, F, const N: usize>(
        &self,
        entries: [&Entry; N],
        if_pruned: IfPruned,
        request: impl Fn([FsPath; N], Vec<Guard>) -> F,
    ) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let send = |guards: [Guard; N]| {
            let mut paths = guards.clone().map(|guard| guard.path);
            for (path, entry) in paths.iter_mut().zip(entries) {
                *path = path.join(&entry.name)?;
            }
            Ok(request(paths, guards.into()))
        };
        self.guarded(entries.map(|entry| &*entry.parent), if_pruned, send)
            .await
    }

    /// Returns what is at `entry`. With `refresh`, checks the store regardless of `sync.interval`.
    pub(crate) async fn stat(
        &self,
        entry: &Entry,
        refresh: bool,
    ) -> Result<Option<FileStatus>, FsError> {
        let recency = if refresh {
            Recency::Refreshed
        } else {
            Recency::Known
        };
        self.stat_with(entry, recency, LinkCheck::Exact).await
    }

    /// Returns what is at `entry` like [`stat`](Self::stat), with the given check for a link.
    pub(crate) async fn stat_with(
        &self,
        entry: &Entry,
        recency: Recency,
        check: LinkCheck,
    ) -> Result<Option<FileStatus>, FsError> {
        let stat = |path, guards| async move {
            let options = recency
                .options(guards)
                .resolve_link(check != LinkCheck::Skip)
                .defer_to_read(check == LinkCheck::UnlessOutage);
            self.fs.stat(&path, options).await
        };
        match self.retry().run(|| self.at(entry, stat)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// Changes the attributes of the file at `entry`. Fails with [`ErrorKind::Moved`] unless it has `id`,
    /// and with [`ErrorKind::Conflict`] unless it has the `expected` attributes.
    pub(crate) async fn update_file(
        &self,
        entry: &Entry,
        id: FileId,
        change: &AttributeChange,
        expected: &AttributeChange,
    ) -> Result<FileStatus, FsError> {
        let update = |path: FsPath, mut guards: Vec<Guard>| async move {
            guards.push(Guard {
                path: path.clone(),
                id,
            });
            self.fs
                .update_attributes(&path, change.clone(), expected.clone(), guards)
                .await
        };
        self.retry().run(|| self.at(entry, update)).await
    }

    /// Changes the attributes of `directory` if it has the `expected` ones, as
    /// [`Self::update_file`] does for a file.
    pub(crate) async fn update_directory(
        &self,
        directory: &Inode,
        change: &AttributeChange,
        expected: &AttributeChange,
    ) -> Result<FileStatus, FsError> {
        let update = |path: FsPath, guards| async move {
            self.fs
                .update_attributes(&path, change.clone(), expected.clone(), guards)
                .await
        };
        let request = || self.at_directory(directory, update);
        self.retry().run(request).await
    }

    /// Runs `request` with the path of `directory` and a guard: the precondition that the path
    /// still refers to that directory.
    async fn at_directory<T, F>(
        &self,
        directory: &Inode,
        request: impl Fn(FsPath, Vec<Guard>) -> F,
    ) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let send = |[guard]: [Guard; 1]| Ok(request(guard.path.clone(), vec![guard]));
        self.guarded([directory], IfPruned::Fail, send).await
    }

    /// Returns the status of a directory, wherever it is now.
    pub(crate) async fn stat_directory(
        &self,
        directory: &Inode,
        recency: Recency,
    ) -> Result<FileStatus, FsError> {
        let stat = |path, guards| async move { self.fs.stat(&path, recency.options(guards)).await };
        let request = || self.at_directory(directory, stat);
        self.retry().run(request).await
    }

    async fn guarded<T, F, const N: usize>(
        &self,
        directories: [&Inode; N],
        if_pruned: IfPruned,
        send: impl Fn([Guard; N]) -> Result<F, FsError>,
    ) -> Result<T, FsError>
    where
        F: Future<Output = Result<T, FsError>>,
    {
        let retry = self.retry();
        let mut unexplained = 0;
        loop {
            let before = directories.map(Inode::location);
            let request = send(before.clone().map(|(path, id)| Guard { path, id }))?;
            let error = match request.await {
                Err(error) if error.kind() == ErrorKind::Moved => error,
                result => return result,
            };
            for (index, directory) in directories.into_iter().enumerate() {
                let is_last = index + 1 == N;
                let if_pruned = if is_last { if_pruned } else { IfPruned::Fail };
                self.locate(directory, if_pruned).await?;
            }
            if directories.map(Inode::location) == before {
                unexplained += 1
            } else {
                unexplained = 0
            }
            if unexplained == MAX_UNEXPLAINED_FAILURES || retry.is_expired() {
                return Err(error);
            }
        }
    }
}
