//! Checks one path in the store under its sync lock, or has a server do that for a reader.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::ReadStart;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::merge::{MAX_LOOKUP_COMPONENTS, MergedLookup};
use arustio_types::meta::query::Absent;

use arustio_types::meta::store_access::{ListingHint, RefreshScope};
use arustio_types::meta::sync::{
    LookupKind, SyncCompletion, SyncPlan, SyncRequest, SyncSince, SyncTarget,
};
use arustio_types::meta::{FileStatus, Guard, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId};
use arustio_ufs::UfsReadOptions;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::delegate::SyncDelegator;
use super::found::{FoundEntry, LookupBody, Wanted, read_options, request_object};
use super::merge::{EntryCheck, HeaderCheck, Merger, SyncDir};
use super::neighbors::NeighborLister;
use super::new_paths::{CheckStart, NewPaths};
use super::probe::{ProbeResult, link_target, probe};
use super::walk::stale_tree::remove_stale_tree;
use super::{DEFAULT_INTERVAL, UNLIMITED_AGE};

/// The result of checking a path that the namespace has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncOutcome {
    /// The namespace's earlier response is still valid.
    Unchanged,
    /// The namespace may have been updated, so the caller must query it again.
    Updated,
}

/// The result of checking a path that the namespace lacks.
#[derive(Debug)]
pub(super) enum Discovery {
    /// The namespace now has the path, or its first unknown component.
    Found(Box<FoundEntry>),
    /// The path does not exist.
    Missing,
    /// The request for the whole key has found nothing, so each component needs a probe.
    Inconclusive,
    /// The key has an object that only a probe of each component can add, so any cached absence on its
    /// path is outdated.
    Unmerged,
    /// Another sync or a newer change has determined the result, which a query returns.
    Superseded,
}

/// Which earlier syncs can show that a name is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AbsenceAge {
    /// Those within `sync.interval`.
    Interval,
    /// Those that start after the caller has.
    Current,
    /// None.
    Forced,
}

/// Syncs single entries.
#[derive(Debug)]
pub(crate) struct EntrySync {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) neighbors: Arc<NeighborLister>,
    pub(super) delegator: Arc<SyncDelegator>,
    pub(super) new_paths: Arc<NewPaths>,
    /// The alignment to which a read widens a cache miss.
    pub(super) miss_alignment: u64,
}

impl EntrySync {
    /// Revalidates an existing entry against the store if its metadata is older than
    /// `sync.interval`, or if `force` is set.
    pub(crate) async fn refresh(&self, status: &FileStatus, force: bool) -> Result<SyncOutcome> {
        self.refresh_with(status, force, HeaderCheck::IfRecorded)
            .await
    }

    /// Revalidates an entry like [`refresh`](Self::refresh), and treats its headers as `check`
    /// specifies.
    pub(super) async fn refresh_with(
        &self,
        status: &FileStatus,
        force: bool,
        check: HeaderCheck,
    ) -> Result<SyncOutcome> {
        let max_age = match status.freshness.filter(|_| !force) {
            Some(freshness) if freshness.is_fresh() => return Ok(SyncOutcome::Unchanged),
            freshness => freshness.and_then(|it| it.max_age()).unwrap_or_default(),
        };
        let check = EntryCheck {
            // A copy needs the object and its headers, even if a new directory hides it.
            accepts_object: matches!(check, HeaderCheck::Record) && !status.is_dir(),
            ..EntryCheck::new(max_age, check)
        };
        self.sync_known(status, check).await
    }

    /// Checks whether the store still has the version in `status`, regardless of `sync.interval`, and
    /// updates the namespace if it does not. Call this before the entry is replaced, moved or deleted.
    ///
    /// [`refresh`](Self::refresh) also records whether a small file is a symbolic link. This method
    /// saves that metadata write.
    pub(crate) async fn check_version(&self, status: &FileStatus) -> Result<SyncOutcome> {
        let mut status = status.clone();
        status.maybe_link = false;
        self.refresh_with(&status, true, HeaderCheck::Skip).await
    }

    /// Checks the file `status` like [`check_version`](Self::check_version), but does not look for
    /// a new directory that hides its object. That saves a `LIST`.
    pub(crate) async fn check_object(&self, status: &FileStatus) -> Result<SyncOutcome> {
        let mut status = status.clone();
        status.maybe_link = false;
        let check = EntryCheck {
            accepts_object: true,
            ..EntryCheck::new(Duration::ZERO, HeaderCheck::Skip)
        };
        self.sync_known(&status, check).await
    }

    /// Handles an `error` such as `AlreadyExists`, caused by an existing entry at or above `path`,
    /// by checking that entry against the store. Returns `true` if the entry may have changed, in
    /// which case the caller should retry. Unless `force` is set, the store is checked only if the
    /// entry's metadata is older than `sync.interval`.
    pub(crate) async fn revalidate_blocker(
        &self,
        path: &FsPath,
        error: &FsError,
        force: bool,
        guards: &[Guard],
    ) -> Result<bool> {
        self.revalidate_blocker_if(path, error, &|_| force, guards)
            .await
    }

    /// Works like [`revalidate_blocker`](Self::revalidate_blocker), and forces the check of the entries
    /// that `force` selects.
    pub(super) async fn revalidate_blocker_if(
        &self,
        path: &FsPath,
        error: &FsError,
        force: &(dyn Fn(&FileStatus) -> bool + Sync),
        guards: &[Guard],
    ) -> Result<bool> {
        if !matches!(
            error.kind(),
            ErrorKind::AlreadyExists | ErrorKind::IsADirectory | ErrorKind::NotADirectory
        ) {
            return Ok(false);
        }
        let ancestors = path.ancestors().into_iter().rev();
        for path in [path.clone()].into_iter().chain(ancestors) {
            if let Ok(QueryResponse::Status(status)) = self.metadata.query_stat(&path).await {
                let outcome = if force(&status) {
                    self.check_version(&status).await
                } else {
                    self.refresh(&status, false).await
                };
                let outcome = outcome.map_err(|error| error.unguarded(guards))?;
                return Ok(outcome != SyncOutcome::Unchanged);
            }
        }
        Ok(false)
    }

    /// Syncs the file `path` after a change to it was undone, because another application may have
    /// created, replaced or deleted its object. Errors are only logged, because the next sync does
    /// the same.
    pub(crate) async fn sync_restored(&self, path: &FsPath) {
        let sync = async {
            match self.metadata.query_stat(path).await? {
                QueryResponse::Absent(absent) => self.sync_missing(&absent, true).await.map(drop),
                QueryResponse::Status(file) if !file.is_dir() => {
                    self.check_version(&file).await.map(drop)
                }
                _ => Ok(()),
            }
        };
        if let Err(error) = sync.await {
            tracing::warn!(%error, %path, "the path may be out of date until the next sync");
        }
    }

    /// Checks an entry that the namespace has against the store, or has a server do that.
    pub(super) async fn sync_known(
        &self,
        status: &FileStatus,
        check: EntryCheck,
    ) -> Result<SyncOutcome> {
        let (Some(mount), Some(parent)) = (status.mount, status.path.parent()) else {
            return Ok(SyncOutcome::Unchanged);
        };
        if status.mount_point {
            return Ok(SyncOutcome::Unchanged);
        }
        let mounted = self.mounts.mounted(mount).await?;
        if mounted.entry.spec.is_immutable() {
            return Ok(SyncOutcome::Unchanged);
        }
        let key = if status.is_dir() {
            mounted.directory_key(&status.path)?
        } else {
            mounted.file_key(&status.path)?
        };
        // The object is still being moved to its key, so the pending effect determines its state.
        if status
            .source
            .as_ref()
            .is_some_and(|source| source.key != key)
        {
            return Ok(SyncOutcome::Unchanged);
        }

        if !mounted.is_reader() {
            let Some(dir) = self.merger.parent_inode(status, &parent).await? else {
                return Ok(SyncOutcome::Updated);
            };
            match self.probe_known(&mounted, parent, dir, status, check).await {
                Err(error) if self.mounts.became_reader(mount, &error).await => {}
                result => return result,
            }
        }
        // With an interval of zero, the server finds the entry expired anyway.
        let interval = status.freshness.and_then(|it| it.max_age());
        let force = check.max_age.is_zero() && interval != Some(Duration::ZERO);
        let scope = match check.headers {
            _ if force => RefreshScope::Entry,
            HeaderCheck::Record => RefreshScope::Headers,
            HeaderCheck::IfRecorded | HeaderCheck::Skip => RefreshScope::ExpiredEntry,
        };
        self.delegator
            .delegate_with(mount, &status.path, scope, hint_for(check.is_current))
            .await?;
        Ok(SyncOutcome::Updated)
    }

    /// Probes `known`, which is in the directory `dir` at `parent`, unless a listing covers it.
    fn probe_known<'a>(
        &'a self,
        mounted: &'a OpenedMount,
        parent: FsPath,
        dir: InodeId,
        known: &'a FileStatus,
        check: EntryCheck,
    ) -> BoxFuture<'a, Result<SyncOutcome>> {
        Box::pin(async move {
            let kind = if known.is_dir() {
                LookupKind::Directory
            } else {
                LookupKind::File
            };
            let lookup = self
                .neighbors
                .describe(mounted, &known.path, kind, check.max_age);
            let name = known.path.name().unwrap_or_default();
            let target = SyncTarget::entry(dir, name);
            let lock = self.neighbors.lock_or_list_neighbors(
                mounted,
                target,
                &lookup,
                check,
                check.start(),
                1,
            );
            let Some(lock) = lock.await? else {
                return Ok(SyncOutcome::Updated);
            };
            let dir = SyncDir::new(parent, dir, mounted.id(), lock.seen);
            let result = self
                .merger
                .probe_and_merge(mounted, &dir, name, Some(known), check)
                .await;
            let completion = result.as_ref().map(|synced| SyncCompletion {
                complete: synced.is_current,
                found_directory: matches!(synced.found, ProbeResult::Directory(_)),
                ..SyncCompletion::default()
            });
            lock.release_with(completion.unwrap_or_default()).await;
            let synced = result?;
            if synced.needs_tree_removal {
                remove_stale_tree(&self.merger, &dir, name).await?;
            }
            Ok(if synced.merged {
                SyncOutcome::Updated
            } else {
                SyncOutcome::Unchanged
            })
        })
    }

    /// Probes the first unknown component of a path. With `force`, no earlier sync suffices.
    pub(super) async fn sync_missing(&self, absent: &Absent, force: bool) -> Result<Discovery> {
        let path = absent.dir.join(&absent.name)?;
        let age = if force {
            AbsenceAge::Forced
        } else {
            AbsenceAge::Interval
        };
        self.sync_unknown(absent, &path, Wanted::Any, age).await
    }

    /// Checks the store for `path`, whose first unknown component `absent` describes, and adds it to
    /// the namespace. Checks only that component if the store cannot be queried by the whole key.
    pub(super) fn sync_unknown<'a>(
        &'a self,
        absent: &'a Absent,
        path: &'a FsPath,
        wanted: Wanted,
        age: AbsenceAge,
    ) -> BoxFuture<'a, Result<Discovery>> {
        Box::pin(async move {
            let Some(mount) = absent.mount else {
                return Ok(Discovery::Missing);
            };
            let mounted = self.mounts.mounted(mount).await?;
            let first = absent.dir.join(&absent.name)?;
            mounted.check_key_len(&first)?;
            if !mounted.is_reader() {
                let discovery = if is_reachable_by_key(&mounted, absent, path) {
                    self.discover(&mounted, absent, path, wanted, age)
                } else {
                    self.discover(&mounted, absent, &first, Wanted::Any, age)
                };
                match discovery.await {
                    Err(error) if self.mounts.became_reader(mount, &error).await => {}
                    result => return result,
                }
            }
            let scope = match wanted {
                _ if age == AbsenceAge::Forced => RefreshScope::Entry,
                Wanted::Any => RefreshScope::ExpiredEntry,
                Wanted::File(_) => RefreshScope::File,
            };
            let report = self
                .delegator
                .delegate_with(mount, path, scope, hint_for(age == AbsenceAge::Current))
                .await?;
            Ok(match report.status {
                Some(status) => Discovery::Found(Box::new(FoundEntry::from(*status))),
                None if report.exists => Discovery::Superseded,
                None => Discovery::Missing,
            })
        })
    }

    /// Sends a `HEAD` for the file `path` although its absence is cached, and adds it if it exists.
    /// Concurrent callers share a request that has found nothing.
    pub(super) async fn recheck_file(
        &self,
        mounted: &OpenedMount,
        absent: &Absent,
        path: &FsPath,
        wanted: Wanted,
    ) -> Result<Discovery> {
        if mounted.is_reader() {
            return self
                .sync_unknown(absent, path, wanted, AbsenceAge::Current)
                .await;
        }
        // A repository has only the files that it lists.
        if mounted.ufs.capabilities().max_write == 0 || mounted.check_key_len(path).is_err() {
            return Ok(Discovery::Missing);
        }
        let request = SyncRequest::new(
            SyncTarget::object(absent.dir_inode, path),
            Some(Duration::ZERO),
        );
        let lock = self
            .neighbors
            .locks
            .acquire_lock(request, true, Some(ReadStart::default()));
        let Some(lock) = lock.await? else {
            return Ok(Discovery::Superseded);
        };
        let found = match mounted.ufs.head(&mounted.file_key(path)?).await {
            Err(error) if error.is_transient() => {
                return Err(self.mounts.ufs_failed(mounted, path, error));
            }
            found => found.ok().flatten(),
        };
        let completion = SyncCompletion {
            complete: found.is_none(),
            ..SyncCompletion::default()
        };
        lock.release_with(completion).await;
        match found {
            Some(object) if object.size > 0 && is_reachable_by_key(mounted, absent, path) => {
                self.sync_unknown(absent, path, wanted, AbsenceAge::Forced)
                    .await
            }
            Some(_) => Ok(Discovery::Unmerged),
            None => Ok(Discovery::Missing),
        }
    }

    /// Requests `path` from the store under the lock of its first unknown component, and merges it.
    async fn discover(
        &self,
        mounted: &OpenedMount,
        absent: &Absent,
        path: &FsPath,
        wanted: Wanted,
        age: AbsenceAge,
    ) -> Result<Discovery> {
        let read = self.own_read(mounted, wanted);
        let max_age = match age {
            AbsenceAge::Interval => max_age_of_absence(absent),
            AbsenceAge::Current => DEFAULT_INTERVAL,
            AbsenceAge::Forced => Duration::ZERO,
        };
        let first = absent.dir.join(&absent.name)?;
        let mut lookup = self
            .neighbors
            .describe(mounted, &first, LookupKind::Missing, max_age);
        lookup.unloaded_since = absent.unloaded_since;
        // A listing cannot save a `GET` whose data the caller needs.
        lookup.unit.take_if(|_| read.is_some());
        let target = SyncTarget::entry(absent.dir_inode, &absent.name);
        let check = EntryCheck {
            is_current: age == AbsenceAge::Current,
            ..EntryCheck::new(max_age, HeaderCheck::Skip)
        };
        let lock = self.neighbors.lock_or_list_neighbors(
            mounted,
            target,
            &lookup,
            check,
            check.start(),
            1,
        );
        let Some(lock) = lock.await? else {
            return Ok(Discovery::Superseded);
        };
        let started = CheckStart {
            at: Instant::now(),
            seen: lock.seen,
        };
        let response = if wanted == Wanted::Any {
            let found = probe(&self.mounts, mounted, path, lock.plan == SyncPlan::Object).await;
            found.map(|found| (found, LookupBody::default()))
        } else {
            self.request_file(mounted, path, read).await
        };
        let is_conclusive = wanted == Wanted::Any && *path == first;
        let discovery = match response {
            Ok((ProbeResult::Missing, _)) if is_conclusive => {
                self.new_paths.record_empty(mounted.id(), path, started);
                let completion = SyncCompletion {
                    complete: true,
                    ..SyncCompletion::default()
                };
                lock.release_with(completion).await;
                return Ok(Discovery::Missing);
            }
            Err(error) if is_conclusive || error.is_retryable_store_error() => Err(error),
            // The `GET` of an archived object fails, for example, and its probe does not.
            Ok((ProbeResult::Missing, _)) | Err(_) => Ok(Discovery::Inconclusive),
            // Some tools write an empty object with the name of each directory.
            Ok((ProbeResult::File(object, _), _)) if object.size == 0 && wanted != Wanted::Any => {
                Ok(Discovery::Unmerged)
            }
            Ok((found, body)) => {
                let lookup = MergedLookup {
                    path: path.clone(),
                    ticket: lock.ticket().map(|ticket| ticket.number),
                };
                let merge =
                    self.merger
                        .merge_lookup(mounted.id(), absent, lock.seen, lookup, &found);
                match merge.await?.status {
                    Some(status) => {
                        lock.mark_released();
                        return Ok(Discovery::Found(Box::new(FoundEntry {
                            status: *status,
                            is_checked: true,
                            pending_check: None,
                            body,
                        })));
                    }
                    None => Ok(Discovery::Superseded),
                }
            }
        };
        lock.release().await;
        discovery
    }

    /// Returns the `GET` that the caller is about to need, if it is known and the store supports it.
    fn own_read(&self, mounted: &OpenedMount, wanted: Wanted) -> Option<UfsReadOptions> {
        let Wanted::File(read) = wanted else {
            return None;
        };
        let options = read_options(read, self.miss_alignment)?;
        (options.suffix.is_none() || mounted.ufs.capabilities().suffix_reads).then_some(options)
    }

    /// Requests only the object at `path`.
    async fn request_file(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        read: Option<UfsReadOptions>,
    ) -> Result<(ProbeResult, LookupBody)> {
        let failed = |error| self.mounts.ufs_failed(mounted, path, error);
        let response = request_object(&*mounted.ufs, &mounted.file_key(path)?, read).await;
        match response.map_err(failed)? {
            Some((object, body)) => {
                let target = link_target(&*mounted.ufs, &object).await.map_err(failed)?;
                Ok((ProbeResult::File(object, target), body))
            }
            None => Ok((ProbeResult::Missing, LookupBody::default())),
        }
    }
}

/// Returns the hint with which a server checks an entry for a reader.
fn hint_for(is_current: bool) -> ListingHint {
    ListingHint {
        since: is_current.then_some(SyncSince::Request),
        ..ListingHint::default()
    }
}

/// Returns how long the response `absent` may be trusted without checking the store.
pub(super) fn max_age_of_absence(absent: &Absent) -> Duration {
    absent.interval.max_age().unwrap_or(UNLIMITED_AGE)
}

/// Returns whether one request and one merge can add `path` with its unknown parents.
fn is_reachable_by_key(mounted: &OpenedMount, absent: &Absent, path: &FsPath) -> bool {
    let capabilities = mounted.ufs.capabilities();
    // A repository has only the files that it lists, and checking a local directory is free.
    let is_bucket = capabilities.max_write > 0 && !capabilities.atomic_rename;
    is_bucket
        && path.depth() <= absent.dir.depth() + MAX_LOOKUP_COMPONENTS
        && mounted.check_key_len(path).is_ok()
}
