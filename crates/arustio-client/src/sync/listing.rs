//! Syncs a whole directory, or the whole tree under one.
//!
//! A store that can list keys of any depth is listed recursively, at one request per 1,000 keys. On
//! a high-latency store, a single listing would wait for each response in sequence, so a long one
//! is split: it keeps the directory that it is in, and the keys after that are listed concurrently
//! ([`DirWalk::split`]). This costs no extra requests for a small tree, and few for a large one.
//! Listings of a low-latency store are not split: there is no latency to hide, and MinIO does
//! two-thirds more work for the parts than for the whole.
//!
//! Other stores are listed directory by directory, several concurrently. A directory that is
//! deleted during the sync is not an error.

use std::time::Duration;

use arustio_types::meta::command::Proof;
use arustio_types::meta::store_access::RefreshScope;
use arustio_types::meta::sync::{
    ListedRange, LookupKind, PathRange, SyncLookup, SyncProgress, SyncRequest, SyncTarget,
};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::listing::{DirWalk, WalkResult, WalkScope};
use super::open_dir::CoveredRange;
use super::{MAX_SYNC_ROUNDS, SyncDir, SyncLock, UfsSync};
use crate::error::{FsError, Result};
use crate::fs::SyncSummary;

/// The maximum number of concurrent store listings in a recursive sync. Each holds a page in memory.
const MAX_CONCURRENT_LISTINGS: usize = 8;

/// How much of a directory to sync from the store before running a command that depends on the
/// directory's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncDepth {
    /// All of the directory's own entries.
    Entries,
    /// Only enough to determine whether the directory is empty.
    FirstEntry,
    /// The directory and everything under it, for a command that deletes or moves the whole tree.
    Tree,
}

/// The number of pages after which a store listing may be split into two concurrent listings. Each
/// split costs an extra request.
const PAGES_BEFORE_SPLIT: usize = 8;

/// The result of syncing a directory or a tree.
#[derive(Debug, Default)]
pub(crate) struct LoadResult {
    pub(crate) summary: SyncSummary,
    pub(crate) proof: Option<Proof>,
    /// The mount and the length of its longest listed key, in bytes. Only set for a whole tree.
    pub(crate) longest_key: Option<(MountId, usize)>,
}

/// A part of a tree that remains to be synced: a directory, or a listing in progress.
enum TreeTask<'a> {
    Dir(FsPath),
    Walk(Box<DirWalk<'a>>),
}

/// The state of a [`TreeTask`] after it has processed one page.
enum Progress<'a> {
    Continue(Box<DirWalk<'a>>, CoveredRange),
    Finished(WalkResult),
}

impl UfsSync {
    /// Syncs `dir` with the store to the given `depth`. If the listing was complete, the result
    /// includes a proof that the directory is synced. A metadata command that depends on the
    /// directory's contents must carry this proof (guarantee L3).
    pub(crate) fn prove_dir<'a>(
        &'a self,
        dir: &'a FsPath,
        depth: SyncDepth,
    ) -> BoxFuture<'a, Result<LoadResult>> {
        Box::pin(async move {
            let target_dir = self.resolve_dir(dir).await?;
            self.mounts.mounted_for_write(target_dir.mount).await?;
            let lock = self.force_acquire_lock(dir, target_dir.inode).await?;
            if depth == SyncDepth::Tree {
                let target_dir = SyncDir {
                    restamp: true,
                    ..target_dir
                };
                return self.load_tree_locked(target_dir, lock).await;
            }
            self.load_dir_locked(target_dir, lock, depth == SyncDepth::FirstEntry)
                .await
        })
    }

    /// Syncs the direct entries of the directory at `path`.
    pub(crate) async fn sync_dir(&self, path: &FsPath) -> Result<SyncSummary> {
        let target_dir = self.resolve_dir(path).await?;
        let Some(lock) = self.lock_unless_reader(&target_dir).await? else {
            let scope = RefreshScope::Directory(Duration::ZERO);
            return self.delegate_listing(&target_dir, scope).await;
        };
        Ok(self.load_dir_locked(target_dir, lock, false).await?.summary)
    }

    /// Syncs the directory `root` and everything under it with the store.
    pub(crate) async fn load_tree(&self, root: &FsPath) -> Result<SyncSummary> {
        let target_dir = self.resolve_dir(root).await?;
        let Some(lock) = self.lock_unless_reader(&target_dir).await? else {
            let scope = RefreshScope::Tree(Duration::ZERO);
            return self.delegate_listing(&target_dir, scope).await;
        };
        Ok(self.load_tree_locked(target_dir, lock).await?.summary)
    }

    /// Syncs the tree under `target_dir`, and releases its sync lock. The result has a proof with
    /// which a command can show that the whole tree is synced.
    pub(super) fn load_tree_locked(
        &self,
        mut target_dir: SyncDir,
        lock: SyncLock,
    ) -> BoxFuture<'_, Result<LoadResult>> {
        Box::pin(async move {
            target_dir.seen = lock.seen;
            let path = target_dir.path.clone();
            let seen = target_dir.seen;
            let mount = target_dir.mount;
            let walked = self.walk_tree(target_dir, &lock).await;
            if let (Ok(walked), Some(ticket)) = (&walked, lock.ticket())
                && walked.complete
            {
                // This fills the gaps between the pages that were reported.
                let ranges = vec![ListedRange {
                    range: PathRange::under(&path),
                    keys: 0,
                    delay: Duration::ZERO,
                }];
                ticket
                    .renew(SyncProgress {
                        ranges,
                        children: None,
                        newest_age: walked.newest_age.0,
                    })
                    .await?;
            }
            let coverage = walked.as_ref().map(WalkResult::coverage);
            lock.release_with(coverage.unwrap_or_default()).await;
            let walked = walked?;
            let proof = walked.complete.then_some(Proof { path, seen });
            Ok(LoadResult {
                summary: walked.summary,
                proof,
                longest_key: Some((mount, walked.max_key_len)),
            })
        })
    }

    async fn walk_tree(&self, target_dir: SyncDir, lock: &SyncLock) -> Result<WalkResult> {
        let mount = target_dir.mount;
        let root = target_dir.path.clone();
        let restamp = target_dir.restamp;
        let round_trip = *self.mounts.mounted(mount).await?.round_trip.lock();
        let is_high_latency = round_trip.is_none_or(|time| time >= self.high_latency);
        let mut root_walk = DirWalk::begin(self, target_dir, WalkScope::Tree).await?;
        root_walk.ticket = lock.ticket();
        let mut queue = vec![TreeTask::Walk(Box::new(root_walk))];
        let mut running = FuturesUnordered::new();
        let mut total = WalkResult::default();
        // A directory that a file was blocking exists only after the surrounding listing has
        // finished.
        let mut deferred = Vec::new();
        loop {
            while running.len() < MAX_CONCURRENT_LISTINGS
                && let Some(task) = queue.pop()
            {
                running.push(self.advance(task, mount, &root, restamp, lock));
            }
            match running.next().await.transpose()? {
                None if deferred.is_empty() => return Ok(total),
                None => queue.extend(deferred.drain(..).map(TreeTask::Dir)),
                Some(Progress::Finished(walked)) => {
                    total.add(&walked);
                    deferred.extend(walked.deferred);
                }
                Some(Progress::Continue(mut walk, covered)) => {
                    let is_long = walk.pages >= PAGES_BEFORE_SPLIT;
                    let idle = queue.is_empty() && running.len() + 1 < MAX_CONCURRENT_LISTINGS;
                    let split = (is_high_latency && is_long && idle)
                        .then(|| walk.split())
                        .flatten();
                    queue.extend(split.map(Box::new).map(TreeTask::Walk));
                    // Sync the subdirectories that were found before listing more of them.
                    let subtasks = self.subdir_tasks(&walk, &covered.directories);
                    queue.push(TreeTask::Walk(walk));
                    queue.extend(subtasks);
                }
            }
        }
    }

    /// Returns the tasks that sync the subdirectories `names`, which `walk` has found. Returns no
    /// tasks if `walk` is a recursive listing, which already includes the subdirectories.
    fn subdir_tasks<'a>(&self, walk: &DirWalk<'a>, names: &[String]) -> Vec<TreeTask<'a>> {
        if walk.scope == WalkScope::Tree {
            return Vec::new();
        }
        if walk.lists_trees() {
            let walks = walk.parallel_walks(names, MAX_CONCURRENT_LISTINGS);
            return walks
                .into_iter()
                .map(Box::new)
                .map(TreeTask::Walk)
                .collect();
        }
        let dir = walk.path();
        let paths = names.iter().filter_map(|name| dir.join(name).ok());
        paths.map(TreeTask::Dir).collect()
    }

    /// Applies the next page of `task`'s store listing to the namespace, starting the listing if
    /// necessary.
    async fn advance<'a>(
        &'a self,
        task: TreeTask<'a>,
        mount: MountId,
        root: &FsPath,
        restamp: bool,
        lock: &SyncLock,
    ) -> Result<Progress<'a>> {
        let mut walk = match task {
            TreeTask::Walk(walk) => walk,
            TreeTask::Dir(path) => match self.resolve_dir(&path).await {
                Ok(target_dir) if target_dir.mount == mount => {
                    let target_dir = SyncDir {
                        restamp,
                        ..target_dir
                    };
                    let mut walk = DirWalk::begin(self, target_dir, WalkScope::Tree).await?;
                    walk.ticket = lock.ticket();
                    Box::new(walk)
                }
                Err(error) if !is_not_found(&error) => return Err(error),
                // The directory was deleted, or belongs to another mount.
                _ => return Ok(Progress::Finished(WalkResult::default())),
            },
        };
        let is_root = walk.path() == *root;
        let step = match walk.next().await {
            Ok(Some(covered)) => Ok(Progress::Continue(walk, covered)),
            Ok(None) => walk.finish().await.map(Progress::Finished),
            Err(error) => Err(error),
        };
        match step {
            // Another client deleted this subdirectory while it was being listed.
            Err(error) if !is_root && is_not_found(&error) => {
                Ok(Progress::Finished(WalkResult::default()))
            }
            step => step,
        }
    }

    /// Removes a directory from the namespace that the store no longer has and that is too large to
    /// remove with one command. Its contents are removed first, deepest directory first.
    pub(crate) fn remove_stale_tree<'a>(
        &'a self,
        parent: &'a SyncDir,
        name: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        self.remove_stale_dirs(parent, name).boxed()
    }

    async fn remove_stale_dirs(&self, parent: &SyncDir, name: &str) -> Result<()> {
        let mut queue = vec![(parent.path.clone(), name.to_owned(), 0)];
        while let Some((dir, name, attempts)) = queue.last_mut() {
            *attempts += 1;
            if *attempts > MAX_SYNC_ROUNDS {
                return Err(FsError::on(
                    ErrorKind::Conflict,
                    dir,
                    "the directory no longer exists in the store, but entries keep being added \
                     to it",
                ));
            }
            let path = dir.join(name)?;
            let oversized = match self.resolve_dir(&path).await {
                Ok(target_dir) if target_dir.mount == parent.mount => {
                    let walk = DirWalk::begin(self, target_dir, WalkScope::Entries);
                    walk.await?.oversized_dirs().await
                }
                other => other.map(|_| Vec::new()),
            };
            let oversized = match oversized {
                Err(error) if is_not_found(&error) => Vec::new(),
                oversized => oversized?,
            };
            if oversized.is_empty() {
                if let Err(error) = self.force_sync_name(dir, name).await
                    && !is_not_found(&error)
                {
                    return Err(error);
                }
                queue.pop();
            } else {
                queue.extend(oversized.into_iter().map(|name| (path.clone(), name, 0)));
            }
        }
        Ok(())
    }

    /// Acquires the sync lock like [`Self::force_acquire_lock`]. Returns `None` if this client is a
    /// reader, which cannot hold it.
    async fn lock_unless_reader(&self, target_dir: &SyncDir) -> Result<Option<SyncLock>> {
        if self.mounts.mounted(target_dir.mount).await?.is_reader() {
            return Ok(None);
        }
        match self
            .force_acquire_lock(&target_dir.path, target_dir.inode)
            .await
        {
            Err(error) if self.mounts.became_reader(target_dir.mount, &error).await => Ok(None),
            result => result.map(Some),
        }
    }

    /// Acquires the sync lock (the right to refresh a directory from the store), regardless of how
    /// recently the directory was synced.
    pub(super) async fn force_acquire_lock(
        &self,
        path: &FsPath,
        inode: InodeId,
    ) -> Result<SyncLock> {
        let request = SyncRequest {
            lookup: Some(SyncLookup {
                path: path.clone(),
                kind: LookupKind::Listing,
                unloaded_since: None,
                unit: None,
                walk_depth: None,
                elapsed: Duration::ZERO,
            }),
            ..SyncRequest::new(SyncTarget::directory(inode), Some(Duration::ZERO))
        };
        let lock = self.acquire_lock(request, true).await?;
        // Fail instead of retrying forever if the service never grants the lock.
        lock.ok_or_else(|| {
            let message = "the metadata service required a sync but did not grant the sync lock";
            FsError::on(ErrorKind::Internal, path, message)
        })
    }

    /// Refreshes one directory from the store, and releases its sync lock. With
    /// `stop_at_first_entry`, stops after the first page that has an entry.
    pub(super) fn load_dir_locked(
        &self,
        mut target_dir: SyncDir,
        lock: SyncLock,
        stop_at_first_entry: bool,
    ) -> BoxFuture<'_, Result<LoadResult>> {
        Box::pin(async move {
            target_dir.seen = lock.seen;
            let proof = Proof {
                path: target_dir.path.clone(),
                seen: lock.seen,
            };
            let mut walk = DirWalk::begin(self, target_dir, WalkScope::Entries).await?;
            walk.ticket = lock.ticket();
            while let Some(covered) = walk.next().await? {
                if stop_at_first_entry && covered.has_entries && covered.to.is_some() {
                    lock.release().await;
                    return Ok(LoadResult::default());
                }
            }
            let walked = walk.finish().await?;
            lock.release_with(walked.coverage()).await;
            Ok(LoadResult {
                summary: walked.summary,
                proof: walked.complete.then_some(proof),
                longest_key: None,
            })
        })
    }
}

/// Returns `true` if `error` means that the path does not exist, which includes a file in place of
/// one of its directories.
pub fn is_not_found(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}
