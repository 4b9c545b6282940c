//! Lists the neighbors of an entry instead of checking each of them.
//!
//! The leader sees the lookups of all clients, so it decides what is listed. Such a listing is only
//! an optimization: if it fails or does not reach the entry, the entry is synced by itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{Result, is_not_found};
use arustio_client_core::fs::ReadStart;
use arustio_meta_client::mounts::OpenedMount;
use arustio_types::meta::sync::{
    LookupKind, PathRange, SyncCompletion, SyncLookup, SyncPlan, SyncRequest, SyncTarget, SyncUnit,
};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId};
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::UNLIMITED_AGE;
use super::lock::{SyncLock, SyncLocks};
use super::merge::{EntryCheck, Merger};
use super::walk::{DirWalk, WalkScope};

/// The shortest `sync.interval` in which the neighbors of an entry are likely to be read.
const MIN_USEFUL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client avoids a prefix that its credentials may not list.
const DENIAL_BACKOFF: Duration = Duration::from_secs(600);
/// How long a client lists no neighbors in a mount after any other failure.
const FAILURE_BACKOFF: Duration = Duration::from_secs(10);

/// For each mount in which a listing has failed, the minimum depth of the directories whose
/// prefixes this client lists, and when that limit ends.
#[derive(Debug, Default)]
pub(super) struct ScanLimits(Mutex<HashMap<MountId, (usize, Instant)>>);

impl ScanLimits {
    fn min_depth(&self, mounted: &OpenedMount) -> usize {
        match self.0.lock().get(&mounted.id()) {
            Some((depth, until)) if Instant::now() < *until => *depth,
            _ => mounted.entry.spec.path.depth(),
        }
    }

    fn set(&self, mount: MountId, min_depth: usize, duration: Duration) {
        self.0
            .lock()
            .insert(mount, (min_depth, Instant::now() + duration));
    }
}

/// Acquires the lock of a lookup, and runs the listings that the leader assigns in its place.
#[derive(Debug)]
pub(crate) struct NeighborLister {
    pub(super) merger: Arc<Merger>,
    pub(super) locks: Arc<SyncLocks>,
    pub(super) scan_limits: ScanLimits,
}

impl NeighborLister {
    /// Describes a read of `path` to the leader, with what this client can list in its place.
    pub(super) fn describe(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        kind: LookupKind,
        max_age: Duration,
    ) -> SyncLookup {
        let unit = if mounted.ufs.capabilities().lists_trees {
            SyncUnit::Range
        } else {
            SyncUnit::Directory
        };
        let entry_depth = path.depth() + usize::from(kind == LookupKind::Listing);
        let may_list =
            max_age >= MIN_USEFUL_INTERVAL && self.scan_limits.min_depth(mounted) < entry_depth;
        SyncLookup {
            path: path.clone(),
            kind,
            unloaded_since: None,
            unit: may_list.then_some(unit),
            walk_depth: None,
            is_recursive: false,
            // Under `sync.interval=never`, nothing expires early either.
            elapsed: if max_age >= UNLIMITED_AGE {
                max_age
            } else {
                Duration::ZERO
            },
        }
    }

    /// Acquires the sync lock of `target`, after up to `max_listings` listings of its neighbors that
    /// the leader assigns. Returns `None` if the target needs no sync of its own.
    pub(super) fn lock_or_list_neighbors<'a>(
        &'a self,
        mounted: &'a OpenedMount,
        target: SyncTarget,
        lookup: &'a SyncLookup,
        check: EntryCheck,
        start: Option<ReadStart>,
        mut max_listings: usize,
    ) -> BoxFuture<'a, Result<Option<SyncLock>>> {
        Box::pin(async move {
            let started = Instant::now();
            let mut max_age = check.max_age;
            loop {
                let unit = lookup.unit.filter(|_| max_listings > 0);
                let request = SyncRequest {
                    lookup: Some(SyncLookup {
                        unit,
                        elapsed: lookup.elapsed.saturating_add(started.elapsed()),
                        ..lookup.clone()
                    }),
                    ..SyncRequest::new(target.clone(), Some(max_age))
                };
                let Some(lock) = self
                    .locks
                    .acquire_lock(request, check.waits, start.clone())
                    .await?
                else {
                    return Ok(None);
                };
                let listed = match &lock.plan {
                    SyncPlan::Range {
                        range,
                        key,
                        following,
                    } if unit.is_some() => {
                        let scanned = self
                            .scan(mounted, &lookup.path, range, key, following, &lock)
                            .await;
                        scanned.map(|()| SyncCompletion::default())
                    }
                    SyncPlan::Directory { max_pages } if unit.is_some() => {
                        self.list_parent(&lookup.path, target.dir, *max_pages, &lock)
                            .await
                    }
                    _ => return Ok(Some(lock)),
                };
                max_listings -= 1;
                if let Err(error) = &listed {
                    // If the error matters, the target's own sync reports it.
                    tracing::debug!(%error, path = %lookup.path, "failed to list the neighbors of an entry");
                    max_listings = 0;
                }
                lock.release_with(listed.unwrap_or_default()).await;
                max_age = check.max_age.saturating_add(started.elapsed());
            }
        })
    }

    /// Executes [`SyncPlan::Range`] for a lookup of `path`, as far as this client may list it.
    async fn scan(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        range: &PathRange,
        key: &str,
        following: &[PathRange],
        lock: &SyncLock,
    ) -> Result<()> {
        let min_depth = self.scan_limits.min_depth(mounted);
        let root = if range.root.depth() >= min_depth {
            Some(range.root.clone())
        } else {
            std::iter::successors(Some(path.clone()), FsPath::parent)
                .find(|dir| dir.depth() == min_depth)
        };
        let Some(mut range) = root.and_then(|root| range.within(&root)) else {
            return Ok(());
        };
        let following = following.iter().filter_map(|it| it.within(&range.root));
        let ranges: Vec<_> = std::iter::once(range.clone()).chain(following).collect();
        let mut scanned = self.scan_pages(mounted, &ranges, lock).await;
        if scanned.as_ref().is_ok_and(|end| end.as_str() <= key) {
            key.clone_into(&mut range.from);
            scanned = self
                .scan_pages(mounted, std::slice::from_ref(&range), lock)
                .await;
        }
        match &scanned {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.scan_limits
                    .set(mounted.id(), range.root.depth() + 1, DENIAL_BACKOFF);
            }
            Err(error) if !is_not_found(error) => {
                self.scan_limits
                    .set(mounted.id(), usize::MAX, FAILURE_BACKOFF)
            }
            Ok(_) | Err(_) => {}
        }
        scanned.map(drop)
    }

    /// Fetches the first pages of `ranges` concurrently, and merges them in order. Returns the path key
    /// at which the first page ends.
    async fn scan_pages(
        &self,
        mounted: &OpenedMount,
        ranges: &[PathRange],
        lock: &SyncLock,
    ) -> Result<String> {
        let fetch = |range| DirWalk::fetch_scan(&self.merger, mounted.id(), range, lock);
        let mut first_end = None;
        for walk in try_join_all(ranges.iter().map(fetch)).await? {
            let scanned = walk.merge_scan().await?;
            first_end.get_or_insert(scanned.end);
            // The name may be a marker, and the later pages may predate the files that it announces.
            if scanned.has_new_name {
                break;
            }
        }
        Ok(first_end.unwrap_or_default())
    }

    /// Syncs the directory `inode`, which contains `path`, from at most `max_pages` pages.
    async fn list_parent(
        &self,
        path: &FsPath,
        inode: InodeId,
        max_pages: usize,
        lock: &SyncLock,
    ) -> Result<SyncCompletion> {
        let dir = self
            .merger
            .resolve_dir(&path.parent().unwrap_or_else(FsPath::root))
            .await?;
        if dir.inode != inode {
            return Ok(SyncCompletion::default());
        }
        let mut walk = DirWalk::begin(&self.merger, dir, WalkScope::Entries).await?;
        walk.ticket = lock.ticket();
        walk.max_fetches = max_pages.max(1);
        while let Some(covered) = walk.next().await? {
            if walk.pages >= max_pages && covered.to.is_some() {
                return Ok(SyncCompletion::default());
            }
        }
        Ok(walk.finish().await?.coverage())
    }
}
