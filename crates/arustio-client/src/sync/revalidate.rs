//! Decides whether a lookup or a listing has to check the store first (R3, R10).
//!
//! Only reads use these methods. A change that depends on the store's contents forces its sync, and
//! so never relies on expired metadata (L3).

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::query::Absent;
use arustio_types::meta::status::is_within;
use arustio_types::meta::store_access::ListingHint;
use arustio_types::meta::sync::{LookupKind, SyncLookup, SyncTarget};
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::path::name_fault;
use arustio_types::{FsPath, MountId};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::listing::{DirWalk, WalkScope};
use super::scan_credit::ScanCredit;
use super::{
    EntryCheck, HeaderCheck, SyncDir, SyncLock, SyncOutcome, UNLIMITED_AGE, UfsSync,
    max_age_of_absence,
};
use crate::error::{Result, not_found};
use crate::fs::KeyRequest;

/// The maximum number of key ranges that are listed for one directory of a walk. A larger directory
/// gets a listing of its own, which returns its first entries sooner.
const MAX_RANGES_IN_WALK: usize = 4;
/// The same limit for any other listing, whose caller may not need the subdirectories.
const MAX_RANGES_PER_LISTING: usize = 2;

impl UfsSync {
    /// Checks `status` against the store if it has expired, and returns whether the caller has to
    /// query the namespace again.
    pub(crate) async fn revalidate(
        self: &Arc<Self>,
        status: &FileStatus,
        headers: HeaderCheck,
    ) -> Result<bool> {
        let check = EntryCheck::new(Duration::ZERO, headers);
        Ok(self.revalidate_with(status, check).await?.is_some())
    }

    /// Runs `check`, with the maximum age of `status`, if that has expired. Returns its outcome.
    pub(super) async fn revalidate_with(
        self: &Arc<Self>,
        status: &FileStatus,
        mut check: EntryCheck,
    ) -> Result<Option<SyncOutcome>> {
        let (Some(mount), Some(freshness)) = (status.mount, status.freshness) else {
            return Ok(None);
        };
        if let Some(credit) = self.known_file_credit.get().filter(|_| !status.is_dir()) {
            credit.earn(1);
        }
        if !status.is_dir() {
            self.reader_credit.earn(2);
        }
        if status.mount_point || self.refresh_ahead_if_fresh(status, check.may_list) {
            return Ok(None);
        }
        check.max_age = freshness.max_age().unwrap_or_default();
        if check.max_age.is_zero() {
            return self.sync_known(status, check).await.map(Some);
        }
        if !status.is_dir()
            && self
                .new_paths
                .was_empty(mount, status.path.clone(), check.max_age)
        {
            return Ok(None);
        }
        check.accepts_object = true;
        let sync = || self.sync_known(status, check).boxed();
        self.unless_outage(mount, &status.path, sync).await
    }

    /// Revalidates `status` for a read on which a change depends. Neither a large working set nor an
    /// outage extends its bound.
    pub(crate) async fn revalidate_strictly(
        &self,
        status: &FileStatus,
        headers: HeaderCheck,
    ) -> Result<bool> {
        let (Some(mount), Some(freshness)) = (status.mount, status.freshness) else {
            return Ok(false);
        };
        let Some(mut max_age) = freshness
            .interval
            .max_age()
            .filter(|max_age| !status.mount_point && !is_within(freshness.age, *max_age))
        else {
            return Ok(false);
        };
        if self.mounts.mounted(mount).await?.is_reader() {
            // A server extends the bound of any sync that is not forced.
            max_age = Duration::ZERO;
        }
        self.sync_known(status, EntryCheck::new(max_age, headers))
            .await
            .map(|_| true)
    }

    /// Returns whether a read can use `status` as it is. If the leader expects more reads after it
    /// expires, also starts revalidating it in the background.
    pub(crate) fn use_if_fresh(self: &Arc<Self>, status: &FileStatus) -> bool {
        let in_effect = status.freshness.and_then(|it| it.max_age());
        let limit = self.invalidations.max_age(&status.path);
        let is_invalidated = limit.is_some_and(|limit| in_effect.is_none_or(|it| limit < it));
        !is_invalidated && self.refresh_ahead_if_fresh(status, true)
    }

    fn refresh_ahead_if_fresh(self: &Arc<Self>, status: &FileStatus, may_list: bool) -> bool {
        let Some(freshness) = status.freshness.filter(|known| known.is_fresh()) else {
            return false;
        };
        if freshness.refresh_ahead
            && let (Some(mount), Some(max_age)) = (status.mount, freshness.max_age())
            && let Ok(permit) = Arc::clone(&self.background_syncs).try_acquire_owned()
        {
            let check = EntryCheck {
                accepts_object: true,
                waits: false,
                may_list,
                ..EntryCheck::new(max_age / 2, HeaderCheck::IfRecorded)
            };
            let this = Arc::clone(self);
            let status = status.clone();
            self.tasks.background(async move {
                let sync = || this.sync_known(&status, check).boxed();
                if let Err(error) = this.unless_outage(mount, &status.path, sync).await {
                    // The first read after the expiry reports it.
                    tracing::debug!(%error, "failed to revalidate metadata before its expiry");
                }
                drop(permit);
            });
        }
        true
    }

    /// Checks the store for a name that the namespace does not have. Returns `None` if the name
    /// counts as missing without that. With `is_strict`, an outage is an error. `by_key` is the whole
    /// path and its request, for a [lookup by key](Self::sync_by_key).
    pub(crate) async fn revalidate_missing(
        &self,
        absent: &Absent,
        by_key: Option<(&FsPath, KeyRequest)>,
        is_strict: bool,
    ) -> Result<Option<SyncOutcome>> {
        let Some(mount) = absent.mount else {
            return Ok(None);
        };
        let path = absent.dir.join(&absent.name)?;
        let mounted = self.mounts.mounted(mount).await?;
        mounted.check_key_len(&path)?;
        self.new_paths.record_missing(&path, absent);
        let max_age = max_age_of_absence(absent);
        let recheck = by_key.filter(|(file, _)| self.must_recheck(file, absent));
        if is_within(absent.age, max_age)
            || self
                .new_paths
                .is_being_filled(mount, &absent.dir, max_age, absent.expired_before)
        {
            if let Some((file, request)) =
                recheck.filter(|(file, _)| mounted.check_key_len(file).is_ok())
            {
                return Box::pin(self.recheck_by_key(&mounted, file, absent, request)).await;
            }
            return Ok(None);
        }
        let force = is_strict && mounted.is_reader();
        let sync = || match by_key {
            Some((file, request)) => self.sync_by_key(file, absent, request, force),
            None => self.sync_missing(absent, force),
        };
        if is_strict || max_age.is_zero() || absent.unloaded_since.is_some() {
            return sync().await.map(Some);
        }
        self.unless_outage(mount, &path, sync).await
    }

    /// Records that a lookup of this client's own has added a file by key.
    pub(crate) fn expect_scattered_files(&self) {
        self.known_file_credit
            .get_or_init(ScanCredit::for_known_files);
    }

    /// Returns the current status of the directory `dir`, which must still be in its mount.
    pub(crate) async fn current_dir(&self, dir: &FileStatus) -> Result<FileStatus> {
        match self.metadata.query_stat(&dir.path).await? {
            QueryResponse::Status(now) if now.is_dir() && now.mount == dir.mount => Ok(now),
            _ => Err(not_found(&dir.path)),
        }
    }

    /// Acquires the lock under which the caller lists `dir` in the store. Returns `None` if the
    /// entries that it needs were synced within `max_age`, or could be synced more cheaply.
    pub(crate) fn lock_for_listing<'a>(
        &'a self,
        mount: MountId,
        dir: &'a FileStatus,
        max_age: Duration,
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
                Some(depth) if depth == dir.path.depth() => 1,
                Some(_) => MAX_RANGES_IN_WALK,
                None => MAX_RANGES_PER_LISTING,
            };
            let lookup = self.lookup(&mounted, &dir.path, LookupKind::Listing, max_age);
            let lookup = SyncLookup {
                elapsed: lookup.elapsed.max(hint.elapsed),
                walk_depth,
                unloaded_since: (!dir.loaded).then_some(dir.changed_at),
                ..lookup
            };
            let target = SyncTarget::name_prefix(dir.inode, prefix);
            let check = EntryCheck::new(max_age, HeaderCheck::Skip);
            let lock = match self
                .lock_or_list_neighbors(&mounted, target, &lookup, check, max_ranges)
                .await?
            {
                Some(lock) => lock,
                None if dir.loaded || !prefix.is_empty() || self.current_dir(dir).await?.loaded => {
                    return Ok(None);
                }
                // Only ranges that are merged in order mark a directory as loaded.
                None => self.force_acquire_lock(&dir.path, dir.inode).await?,
            };
            let target_dir = SyncDir {
                path: dir.path.clone(),
                inode: dir.inode,
                mount,
                seen: lock.seen,
                status: Some(dir.clone()),
                restamp: false,
            };
            if prefix.is_empty() {
                return Ok(Some((target_dir, lock)));
            }
            let mut walk = DirWalk::begin(self, target_dir, WalkScope::Entries).await?;
            walk.ticket = lock.ticket();
            walk.select_names(prefix);
            while walk.next().await?.is_some() {}
            lock.release_with(walk.finish().await?.coverage()).await;
            Ok(None)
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

/// Returns whether the entries that the namespace has for `dir` may be listed during an outage.
pub(crate) fn is_listable_in_outage(dir: &FileStatus) -> bool {
    dir.loaded
        && dir
            .freshness
            .is_some_and(|it| it.max_age() != Some(Duration::ZERO))
}
