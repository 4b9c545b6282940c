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

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::{ReadStart, SyncFinding};
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::command::Proof;
use arustio_types::meta::status::is_within;
use arustio_types::meta::store_access::{ListingHint, RefreshScope};
use arustio_types::meta::sync::{
    ListedRange, LookupKind, PathRange, SyncLookup, SyncProgress, SyncTarget,
};
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::path::name_fault;
use arustio_types::{ErrorKind, FsPath, MountId};
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{StreamExt as _, TryStreamExt as _};

use super::UNLIMITED_AGE;
use super::delegate::SyncDelegator;
use super::lock::{SyncLock, SyncLocks};
use super::merge::{EntryCheck, HeaderCheck, Merger, SyncDir};
use super::neighbors::NeighborLister;
use super::report::findings;
use super::walk::open_dir::CoveredRange;
use super::walk::{DirWalk, WalkResult, WalkScope};
use crate::control::SyncSummary;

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
/// The maximum number of key ranges that are listed for one directory of a walk. A larger directory
/// gets a listing of its own, which returns its first entries sooner.
const MAX_RANGES_IN_WALK: usize = 4;
/// The same limit for any other listing, whose caller may not need the subdirectories.
const MAX_RANGES_PER_LISTING: usize = 2;

/// The result of syncing a directory or a tree.
#[derive(Debug, Default)]
pub(crate) struct LoadResult {
    pub(crate) summary: SyncSummary,
    pub(crate) proof: Option<Proof>,
    /// The mount and the length of its longest listed key, in bytes. Only set for a whole tree.
    pub(crate) longest_key: Option<(MountId, usize)>,
    /// If the listing has stopped early, the name from which the entries are not synced.
    pub(crate) stopped_at: Option<String>,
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

/// Syncs directories and trees under their sync locks.
#[derive(Debug)]
pub(crate) struct DirSync {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) locks: Arc<SyncLocks>,
    pub(super) neighbors: Arc<NeighborLister>,
    pub(super) delegator: Arc<SyncDelegator>,
    /// The round-trip time from which long listings of a store are split.
    pub(super) high_latency: Duration,
}

impl DirSync {
    /// Acquires the lock under which the caller lists `dir` in the store. Returns `None` if the
    /// entries that it needs were synced within `max_age`, or could be synced more cheaply. With a
    /// `start`, they have to be synced after that instead.
    pub(crate) fn lock_for_listing<'a>(
        &'a self,
        mount: MountId,
        dir: &'a FileStatus,
        max_age: Duration,
        start: Option<ReadStart>,
        scope: WalkScope,
        hint: &'a ListingHint,
    ) -> BoxFuture<'a, Result<Option<(SyncDir, SyncLock)>>> {
        Box::pin(async move {
            let mounted = self.mounts.mounted(mount).await?;
            // A reader supplies the prefix. With a slash, the listing would omit the subdirectory
            // that it starts in, and the merge would remove that.
            let prefix = match name_fault(&hint.name_prefix) {
                None => hint.name_prefix.as_str(),
                Some(_) => "",
            };
            let walk_depth = hint
                .walk_depth
                .map(|depth| depth.max(mounted.entry.spec.path.depth()));
            let max_ranges = match walk_depth {
                _ if !prefix.is_empty() => 0,
                // No later call could use the neighbors.
                None if start.is_some() => 0,
                Some(depth) if depth == dir.path.depth() => 1,
                Some(_) => MAX_RANGES_IN_WALK,
                None => MAX_RANGES_PER_LISTING,
            };
            let lookup = self
                .neighbors
                .describe(&mounted, &dir.path, LookupKind::Listing, max_age);
            let lookup = SyncLookup {
                elapsed: lookup.elapsed.max(hint.elapsed),
                walk_depth,
                is_recursive: scope == WalkScope::Tree,
                unloaded_since: (!dir.loaded).then_some(dir.changed_at),
                ..lookup
            };
            let target = SyncTarget::name_prefix(dir.inode, prefix);
            let check = EntryCheck::new(max_age, HeaderCheck::Skip);
            let lock = match self
                .neighbors
                .lock_or_list_neighbors(&mounted, target, &lookup, check, start, max_ranges)
                .await?
            {
                Some(lock) => lock,
                None if dir.loaded
                    || !prefix.is_empty()
                    || self.merger.current_dir(dir).await?.loaded =>
                {
                    return Ok(None);
                }
                // Only ranges that are merged in order mark a directory as loaded.
                None => self.locks.force_acquire_lock(&dir.path, dir.inode).await?,
            };
            let target_dir = SyncDir::for_listing(dir.clone(), mount, lock.seen);
            if prefix.is_empty() {
                return Ok(Some((target_dir, lock)));
            }
            let mut walk = DirWalk::begin(&self.merger, target_dir, WalkScope::Entries).await?;
            walk.ticket = lock.ticket();
            walk.select_names(prefix);
            while walk.next().await?.is_some() {}
            lock.release_with(walk.finish().await?.coverage()).await;
            Ok(None)
        })
    }

    /// Lists the store under `path`, and streams the keys that are not valid paths. `path` does not
    /// have to exist in the namespace, because the store may have only invalid keys under it.
    pub(crate) fn sync_report(
        self: Arc<Self>,
        path: FsPath,
    ) -> BoxStream<'static, Result<SyncFinding>> {
        let start = async move {
            let mount = match self.metadata.query_stat(&path).await? {
                QueryResponse::Status(status) => status.mount,
                QueryResponse::Absent(absent) => absent.mount,
                other => return Err(unexpected("querying a path", &other)),
            };
            let mount = mount.ok_or_else(|| {
                let message = "it is not in any store; give a path in a mount";
                FsError::on(ErrorKind::InvalidArgument, &path, message)
            })?;
            let mounted = self.mounts.mounted(mount).await?;
            if mounted.is_reader() {
                let finding = self.count_unusable_keys(&mounted, &path).await?;
                return Ok(futures::stream::iter(finding.map(Ok)).boxed());
            }
            findings(mounted, path)
        };
        futures::stream::once(start).try_flatten().boxed()
    }

    /// Requests that a server list the store under `path`, and returns one finding for all unusable
    /// keys. They belong to no file, so a reader may not see their names.
    async fn count_unusable_keys(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
    ) -> Result<Option<SyncFinding>> {
        let scope = RefreshScope::Tree(Duration::ZERO);
        let count = self
            .delegator
            .delegate(mounted.id(), path, scope)
            .await?
            .unusable;
        let key = format!("{}...", mounted.directory_key(path)?);
        let reason = format!(
            "{count} of the keys under this prefix cannot be used as paths; listing them requires \
             write access"
        );
        Ok((count > 0).then_some(SyncFinding { key, reason }))
    }

    /// Syncs `dir` with the store to the given `depth`. If the listing was complete, the result
    /// includes a proof that the directory is synced. A metadata command that depends on the
    /// directory's contents must carry this proof.
    pub(crate) fn prove_dir<'a>(
        &'a self,
        dir: &'a FsPath,
        depth: SyncDepth,
    ) -> BoxFuture<'a, Result<LoadResult>> {
        Box::pin(async move {
            let target_dir = self.merger.resolve_dir(dir).await?;
            self.mounts.mounted_for_write(target_dir.mount).await?;
            let lock = self.locks.force_acquire_lock(dir, target_dir.inode).await?;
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
        let target_dir = self.merger.resolve_dir(path).await?;
        let Some(lock) = self.lock_unless_reader(&target_dir).await? else {
            let scope = RefreshScope::Directory(Duration::ZERO);
            return self.delegator.delegate_listing(&target_dir, scope).await;
        };
        Ok(self.load_dir_locked(target_dir, lock, false).await?.summary)
    }

    /// Syncs the directory `root` and everything under it with the store.
    pub(crate) async fn load_tree(&self, root: &FsPath) -> Result<SyncSummary> {
        let target_dir = self.merger.resolve_dir(root).await?;
        let Some(lock) = self.lock_unless_reader(&target_dir).await? else {
            let scope = RefreshScope::Tree(Duration::ZERO);
            return self.delegator.delegate_listing(&target_dir, scope).await;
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
                        has_unusable: walked.coverage().has_unusable,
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
                stopped_at: None,
            })
        })
    }

    async fn walk_tree(&self, target_dir: SyncDir, lock: &SyncLock) -> Result<WalkResult> {
        let mount = target_dir.mount;
        let root = target_dir.path.clone();
        let restamp = target_dir.restamp;
        let round_trip = *self.mounts.mounted(mount).await?.round_trip.lock();
        let is_high_latency = round_trip.is_none_or(|time| time >= self.high_latency);
        let mut root_walk = DirWalk::begin(&self.merger, target_dir, WalkScope::Tree).await?;
        root_walk.use_lock(lock);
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
            TreeTask::Dir(path) => match self.merger.resolve_dir(&path).await {
                Ok(target_dir) if target_dir.mount == mount => {
                    let target_dir = SyncDir {
                        restamp,
                        ..target_dir
                    };
                    let mut walk =
                        DirWalk::begin(&self.merger, target_dir, WalkScope::Tree).await?;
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

    /// Acquires the sync lock like [`Self::force_acquire_lock`]. Returns `None` if this client is a
    /// reader, which cannot hold it.
    async fn lock_unless_reader(&self, target_dir: &SyncDir) -> Result<Option<SyncLock>> {
        if self.mounts.mounted(target_dir.mount).await?.is_reader() {
            return Ok(None);
        }
        match self
            .locks
            .force_acquire_lock(&target_dir.path, target_dir.inode)
            .await
        {
            Err(error) if self.mounts.became_reader(target_dir.mount, &error).await => Ok(None),
            result => result.map(Some),
        }
    }

    /// Syncs the entries of a directory that `hint` selects, and releases its sync lock.
    pub(super) async fn load_part_locked(
        &self,
        target_dir: SyncDir,
        lock: SyncLock,
        hint: &ListingHint,
    ) -> Result<LoadResult> {
        let path = target_dir.path.clone();
        let mut walk = DirWalk::begin(&self.merger, target_dir, WalkScope::Entries).await?;
        walk.use_lock(&lock);
        if !hint.start_after.is_empty() {
            walk.seek_after(&hint.start_after);
        }
        if hint.max_pages.is_some() {
            walk.expect_early_end();
        }
        while let Some(covered) = walk.next().await? {
            if covered.to.is_some() && hint.max_pages.is_some_and(|max| walk.pages >= max) {
                let stopped_at = walk.final_bound(&path).map(str::to_owned);
                lock.release().await;
                return Ok(LoadResult {
                    stopped_at,
                    ..LoadResult::default()
                });
            }
        }
        let walked = walk.finish().await?;
        lock.release_with(walked.coverage()).await;
        Ok(LoadResult {
            summary: walked.summary,
            ..LoadResult::default()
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
            let mut walk = DirWalk::begin(&self.merger, target_dir, WalkScope::Entries).await?;
            walk.use_lock(&lock);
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
                ..LoadResult::default()
            })
        })
    }
}

/// Returns the maximum age of a sync that a listing of `dir` accepts, or `None` if it needs no sync.
/// `elapsed` is the time since the listing started. A `limit` replaces `sync.interval`.
pub(crate) fn listing_max_age(
    dir: &FileStatus,
    elapsed: Duration,
    limit: Option<Duration>,
) -> Option<Duration> {
    let freshness = dir.freshness?;
    let interval = freshness.interval.max_age();
    let Some(max_age) = limit.or(interval.map(|it| it.saturating_add(elapsed))) else {
        return (!dir.loaded).then_some(UNLIMITED_AGE);
    };
    (!dir.loaded || !is_within(freshness.listing_age, max_age)).then_some(max_age)
}
