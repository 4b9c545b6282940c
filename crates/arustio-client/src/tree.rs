//! Work over whole trees: copying, mirroring, moving, removing and changing any number of files.
//!
//! One engine for the command, for mounts and for programs, over the trait [`FileSystem`] alone. It
//! goes on past what fails and returns it with its reason. It holds a bounded number of things in
//! memory, however wide or deep a tree is, and keeps many small files on their way at once; how many
//! requests a store bears is decided below it, by `arustio-ufs`.
//!
//! [`place`] names the two sides that a copy can have, [`plan`] decides what goes where, [`copy`] carries
//! it out, [`mirror`] copies only what differs, [`local`] reads and writes
//! the local disk, [`pattern`] finds names by patterns.

pub mod copy;
pub mod local;
pub mod mirror;
mod modes;
mod names;
mod overlap;
pub mod pattern;
pub mod place;
pub mod plan;

use std::num::NonZeroUsize;

use arustio_types::meta::command::AttributeChange;
use arustio_types::{ErrorKind, FsPath};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::place::{Place, Stores};
use crate::error::{FsError, Result};
use crate::fs::{
    DeleteOptions, DeleteSummary, FileSystem, ListOptions, ReadStats, StatOptions, SyncFinding,
};

/// Files on their way at once, unless the caller says how many: enough that a store which is 30 ms away
/// is kept busy by small files.
const AT_ONCE: usize = 256;
/// Of these, one part in so many begins together: what they ask and announce then travels in one request.
const WAVES: usize = 8;
/// A small file counts once for so many of its bytes, which are held until the store has them.
const SMALL: u64 = 256 << 10;
/// Of these, how many may be large: each of them holds buffers of its own.
const LARGE_AT_ONCE: usize = 8;
/// Local files that are being opened at a time: each takes a thread, and each thread memory of its own.
const OPENED_AT_ONCE: usize = 16;
/// From here on a file is large.
const LARGE: u64 = 1 << 20;
/// Failures that are told one by one.
pub const MOST_TOLD: usize = 20;
/// Failures one after the other that have nothing to do with a single file, before the rest is left.
const HOPELESS: usize = 100;

/// What goes on while a tree is worked on; for progress and for those who want to see every name.
#[derive(Debug, Clone, Copy)]
pub enum TreeEvent<'a> {
    /// So many bytes have moved.
    Bytes(u64),
    /// A file is there, whole.
    Copied {
        /// Its new name.
        to: &'a str,
        /// Its size.
        bytes: u64,
        /// Where the bytes came from.
        read: &'a ReadStats,
    },
    /// Something is gone.
    Removed(&'a str),
}

/// What was done, and what was not.
#[derive(Debug, Clone, Default)]
pub struct TreeSummary {
    /// Files or names that are done.
    pub done: u64,
    /// Files that were as they should be already.
    pub unchanged: u64,
    /// Names that were removed to make one tree like another.
    pub removed: u64,
    /// Bytes that moved.
    pub bytes: u64,
    /// Where they came from, and what that cost.
    pub read: ReadStats,
    /// How many things failed.
    pub failed: u64,
    /// The first of them, [`MOST_TOLD`] at most.
    pub failures: Vec<FsError>,
    /// The rest was left, since nothing succeeded any more.
    pub gave_up: bool,
    /// Names have moved whose objects a server moves after them.
    pub objects_follow: bool,
    hopeless: usize,
}

impl TreeSummary {
    /// Records a failure. Many failures of the kind that every file would meet, with no success between
    /// them, end the work.
    pub fn fail(&mut self, error: FsError) {
        let of_all = matches!(
            error.kind(),
            ErrorKind::Unavailable
                | ErrorKind::Timeout
                | ErrorKind::NoSpace
                | ErrorKind::Unauthenticated
                | ErrorKind::ReadOnly
                | ErrorKind::Unsupported
        );
        self.hopeless = if of_all { self.hopeless + 1 } else { 0 };
        self.gave_up |= self.hopeless >= HOPELESS;
        self.failed += 1;
        if self.failures.len() < MOST_TOLD {
            self.failures.push(error);
        }
    }

    /// Adds what another one has not done.
    pub fn add_failures(&mut self, other: Self) {
        self.failed += other.failed;
        let room = MOST_TOLD.saturating_sub(self.failures.len());
        self.failures.extend(other.failures.into_iter().take(room));
    }

    /// Adds the keys that a removal has left.
    fn add_unusable(&mut self, deleted: DeleteSummary) {
        let keys = deleted.first_unusable.iter();
        self.add_failures(Self {
            failed: deleted.unusable,
            failures: keys
                .map(|key| unusable_key(key, "it stays in the store"))
                .collect(),
            ..Self::default()
        });
    }

    fn succeed(&mut self, done: &FileDone) {
        self.hopeless = 0;
        self.done += u64::from(!done.uncounted);
        self.objects_follow |= done.objects_follow;
        self.bytes += done.bytes;
        self.read.cache_bytes += done.read.cache_bytes;
        self.read.ufs_bytes += done.read.ufs_bytes;
        self.read.ufs_requests += done.read.ufs_requests;
    }
}

/// A key that cannot be a path, and what follows from that.
fn unusable_key(finding: &SyncFinding, follows: &str) -> FsError {
    let message = format!("{follows}: {}", finding.reason);
    FsError::new(ErrorKind::InvalidPath, message).at_text(&finding.key)
}

/// What one file has cost.
#[derive(Debug, Clone, Copy, Default)]
struct FileDone {
    /// It is no file that was asked for: a directory on the way, or one that was as it should be.
    uncounted: bool,
    objects_follow: bool,
    bytes: u64,
    read: ReadStats,
}

/// Works on trees of one file system.
pub struct TreeRunner<'a> {
    fs: &'a dyn FileSystem,
    watch: &'a (dyn Fn(TreeEvent<'_>) + Sync),
    at_once: usize,
    permits: Semaphore,
    opening: Semaphore,
    large: u32,
    links: bool,
    /// Held while a local link is made, and while the directories of a local file are: nothing is
    /// written through a link that was made meanwhile.
    linking: Mutex<()>,
}

impl std::fmt::Debug for TreeRunner<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TreeRunner")
            .field("fs", &self.fs)
            .field("at_once", &self.at_once)
            .finish_non_exhaustive()
    }
}

impl<'a> TreeRunner<'a> {
    /// Works on `fs` with `at_once` files at a time, or as many as are good for most stores.
    pub fn new(
        fs: &'a dyn FileSystem,
        at_once: Option<NonZeroUsize>,
        watch: &'a (dyn Fn(TreeEvent<'_>) + Sync),
    ) -> Self {
        let (at_once, large) = match at_once {
            Some(given) => (given.get(), 1),
            None => (AT_ONCE, AT_ONCE / LARGE_AT_ONCE),
        };
        Self {
            fs,
            watch,
            at_once,
            permits: Semaphore::new(at_once),
            opening: Semaphore::new(OPENED_AT_ONCE),
            large: u32::try_from(large).unwrap_or(1),
            links: false,
            linking: Mutex::default(),
        }
    }

    /// Keeps symbolic links in both directions. Else those of the local disk are followed, and those of
    /// the namespace, which nobody can follow here, are refused where they would become local.
    #[must_use]
    pub fn keep_links(mut self, links: bool) -> Self {
        self.links = links;
        self
    }

    /// Does `work` for each of the jobs, many at a time, and goes on past what fails.
    async fn each<J, F>(
        &self,
        jobs: impl Stream<Item = Result<J>>,
        summary: &mut TreeSummary,
        work: impl Fn(J) -> F,
    ) where
        F: Future<Output = Result<FileDone>>,
    {
        let work = &work;
        let mut jobs = std::pin::pin!(jobs.fuse());
        let mut running = FuturesUnordered::new();
        let mut takes = true;
        while !summary.gave_up {
            let room = self.at_once - running.len();
            takes = room > 0 && (takes || room >= self.at_once / WAVES);
            tokio::select! {
                biased;
                Some(job) = jobs.next(), if takes => running.push(async move { work(job?).await }),
                Some(ended) = running.next() => match ended {
                    Ok(done) => summary.succeed(&done),
                    Err(error) => summary.fail(error),
                },
                else => return,
            }
        }
    }

    /// Removes names; with `recursive` also directories with everything below. Keys of a store that
    /// cannot be paths stay there, and are named. With `may_be_missing` a name that is not there is no
    /// failure.
    pub async fn remove(
        &self,
        paths: Vec<FsPath>,
        options: &DeleteOptions,
        may_be_missing: bool,
    ) -> TreeSummary {
        let mut summary = TreeSummary::default();
        let stay = Mutex::new(TreeSummary::default());
        let remove = |path: FsPath| {
            let stay = &stay;
            async move {
                match self.fs.delete(&path, options.clone()).await {
                    Ok(deleted) => stay.lock().add_unusable(deleted),
                    Err(error) if may_be_missing && error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
                (self.watch)(TreeEvent::Removed(path.as_str()));
                Ok(FileDone::default())
            }
        };
        let jobs = stream::iter(paths.into_iter().map(Ok));
        self.each(jobs, &mut summary, remove).await;
        summary.add_failures(stay.into_inner());
        summary
    }

    /// Changes attributes of names, and with `recursive` of everything below them.
    pub async fn set_attributes(
        &self,
        paths: Vec<FsPath>,
        change: &AttributeChange,
        recursive: bool,
    ) -> TreeSummary {
        let mut summary = TreeSummary::default();
        let jobs = stream::iter(paths).flat_map(|path| match recursive {
            true => self.at_and_below(path),
            false => stream::iter([Ok(path)]).boxed(),
        });
        let set = |path: FsPath| async move {
            self.fs.set_attributes(&path, change.clone()).await?;
            Ok(FileDone::default())
        };
        self.each(jobs, &mut summary, set).await;
        summary
    }

    /// A name and everything below it.
    fn at_and_below(&self, path: FsPath) -> BoxStream<'_, Result<FsPath>> {
        let options = ListOptions {
            recursive: true,
            ..ListOptions::default()
        };
        let below = self.fs.list(&path, options).map_ok(|entry| entry.path);
        // A file lists itself.
        let top = path.clone();
        let below = below.try_filter(move |found| std::future::ready(*found != top));
        stream::iter([Ok(path)]).chain(below).boxed()
    }

    /// Names the keys at and below a path that cannot be paths: whoever works on the tree does not see
    /// them, and would take it for complete.
    fn left_out(&self, path: FsPath, stays: &'static str) -> BoxStream<'_, FsError> {
        let findings = async move {
            match self.is_stored_directory(&path).await {
                true => self.stays(&path, stays),
                false => stream::empty().boxed(),
            }
        };
        stream::once(findings).flatten().boxed()
    }

    /// Whether a store has the path, as a directory.
    async fn is_stored_directory(&self, path: &FsPath) -> bool {
        let status = self.fs.stat(path, StatOptions::default()).await;
        status.is_ok_and(|status| status.is_dir() && status.mount.is_some())
    }

    /// What a store has below a path and the namespace cannot have.
    fn stays(&self, path: &FsPath, stays: &'static str) -> BoxStream<'static, FsError> {
        let named = move |finding: Result<SyncFinding>| match finding {
            Ok(finding) => unusable_key(&finding, stays),
            Err(error) => error,
        };
        self.fs.sync_report(path).map(named).boxed()
    }

    /// The same of the source of a copy.
    fn not_copied(&self, from: &Place) -> BoxStream<'_, FsError> {
        match from {
            Place::Namespace(path) => {
                let (from, top) = (from.clone(), path.clone());
                let in_all_mounts = async move {
                    match Stores::of(self.fs).await {
                        Ok(stores) => stream::iter([top].into_iter().chain(stores.nested(&from)))
                            .flat_map(|path| self.left_out(path, "it was not copied"))
                            .boxed(),
                        Err(error) => stream::iter([error]).boxed(),
                    }
                };
                stream::once(in_all_mounts).flatten().boxed()
            }
            Place::Local(_) => stream::empty().boxed(),
        }
    }

    /// The same of what is about to be moved, as failures.
    async fn unusable(&self, path: &FsPath, stays: &'static str, summary: &mut TreeSummary) {
        let status = self.fs.stat(path, StatOptions::default()).await;
        if status.is_ok_and(|status| status.mount_point) {
            // It will be refused, and nobody has to wait for a look at all of it.
            return;
        }
        let mut left_out = self.left_out(path.clone(), stays);
        while let Some(error) = left_out.next().await {
            summary.fail(error);
        }
    }

    /// Waits until a file of this size may be on its way.
    async fn admit(&self, size: Option<u64>) -> tokio::sync::SemaphorePermit<'_> {
        let small = size.filter(|size| *size <= LARGE);
        let weight = small.and_then(|size| u32::try_from(size.div_ceil(SMALL)).ok());
        let weight = weight.unwrap_or(self.large).clamp(1, self.large);
        let permits = self.permits.acquire_many(weight);
        permits.await.expect("the semaphore is never closed")
    }
}
