//! Syncs metadata from a store into the namespace (L1 to L4).
//!
//! A sync reads the current log index, sends a listing or `HEAD` request to the store, and merges
//! the response under that index. The namespace skips entries that have changed since that index,
//! so it is not locked while the store is queried. A sync lock from the metadata service lets one
//! client at a time sync a given entry or directory. Losing that lock only costs time.
//!
//! - [`lock`] holds the sync lock.
//! - [`probe`] checks one path in the store.
//! - [`listing`] lists a directory or a tree page by page, and [`open_dir`] merges each of its
//!   directories.
//! - [`tree`] loads everything under a directory.
//! - [`bulk_lookup`] lists a directory instead of probing many of its entries.
//! - [`free_path`] proves that a file can be created at a path.
//! - [`order`] converts between key order and name order.
//! - [`freshness`] caches what was synced recently.
//! - [`report`] finds keys that are not valid paths (U3).
//! - [`links`] finds the symbolic links among listed files, and fetches their headers.
//! - [`delegated`] has a server do all this for a client with only a read grant.

mod bulk_lookup;
mod delegated;
mod free_path;
mod freshness;
pub(crate) mod links;
pub(crate) mod listing;
mod lock;
mod open_dir;
pub(crate) mod order;
pub(crate) mod probe;
pub(crate) mod report;
pub(crate) mod tree;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::Proof;
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeReport};
use arustio_types::meta::query::Absent;
use arustio_types::meta::setting::SyncInterval;
use arustio_types::meta::status::Persistence;
use arustio_types::meta::store_access::RefreshScope;
use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Command, Consistency, FileStatus, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex, MountId, ObjectHeaders};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::cache::BlockCache;
use crate::config::SyncConfig;
use crate::error::{FsError, Result};
use crate::metadata::session::Sessions;
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::{MountTable, OpenedMount};
use crate::runtime::entropy::Entropy;
use crate::runtime::tasks::ClientTasks;
use freshness::FreshnessCache;
use links::LinkChecks;
pub(crate) use lock::SyncLock;
use probe::ProbeResult;

/// How long to wait for another client's sync lock (the right to refresh a path from the store)
/// before syncing without the lock.
const SYNC_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// A maximum age that accepts metadata of any age.
const UNLIMITED_AGE: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Refreshes the namespace's metadata from the stores, on behalf of the other parts of the client.
#[derive(Debug)]
pub(crate) struct UfsSync {
    metadata: Arc<dyn MetadataClient>,
    sessions: Sessions,
    mounts: Arc<MountTable>,
    cache: Arc<BlockCache>,
    freshness: FreshnessCache,
    link_checks: LinkChecks,
    tasks: ClientTasks,
    entropy: Arc<Entropy>,
    config: SyncConfig,
}

/// A directory that is about to be synced, or that contains the entry to be synced.
#[derive(Debug, Clone)]
pub(crate) struct SyncDir {
    pub(crate) path: FsPath,
    pub(crate) inode: InodeId,
    pub(crate) mount: MountId,
    /// The Raft log index that was read before the store was queried. The sync does not overwrite
    /// namespace changes made after it.
    pub(crate) seen: LogIndex,
    /// The directory's own status in the namespace. The sync uses it to compare the directory's
    /// marker object with the store and, if the directory is fully loaded, to compare its entries
    /// too.
    pub(crate) status: Option<FileStatus>,
    /// Whether the directory is about to be deleted or moved. Its sync then records the stamps of
    /// unchanged files too, for the comparison with the listing that precedes their deletion (P7).
    pub(crate) restamp: bool,
}

/// The result of syncing one directory entry: what the store has, and whether the namespace was
/// updated.
#[derive(Debug)]
struct NameSyncResult {
    found: ProbeResult,
    /// Whether a merge, the command that applies the store's state to the namespace, was proposed.
    merged: bool,
    /// Whether the namespace now matches what the store has.
    is_current: bool,
    /// Whether the namespace has a directory that the store does not, and that is too large to
    /// remove with one metadata command.
    needs_tree_removal: bool,
}

/// The result of revalidating a path's metadata against the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncOutcome {
    /// The namespace's earlier response is still valid.
    Unchanged,
    /// The namespace may have been updated, so the caller must query it again.
    Updated,
    /// Another task or client synced the path, possibly after the caller's query, so the caller
    /// should query once more.
    SyncedByPeer,
}

/// What a sync of one file does with the headers that its `HEAD` returns for an unchanged version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeaderCheck {
    /// Ignores them.
    Skip,
    /// Updates the recorded headers, if there are any. Recording them otherwise would add a
    /// metadata write to an ordinary lookup.
    IfRecorded,
    /// Records them. The file's status must come from a query that requested the headers.
    Record,
}

/// The directory that contains an entry to sync.
struct ParentDir<'a> {
    path: &'a FsPath,
    inode: InodeId,
}

impl UfsSync {
    /// Creates the sync service of a client, which has not synced anything yet.
    pub(crate) fn new(
        metadata: Arc<dyn MetadataClient>,
        sessions: Sessions,
        mounts: Arc<MountTable>,
        cache: Arc<BlockCache>,
        tasks: ClientTasks,
        entropy: Arc<Entropy>,
        config: SyncConfig,
    ) -> Self {
        Self {
            metadata,
            sessions,
            mounts,
            cache,
            tasks,
            entropy,
            config,
            freshness: FreshnessCache::default(),
            link_checks: LinkChecks::default(),
        }
    }

    /// Returns a counter that increases whenever this client records a sync. A caller compares two
    /// values to determine whether a sync may have outdated its query.
    pub(crate) fn generation(&self) -> u64 {
        self.freshness.generation()
    }

    /// Drops all records of recent syncs and all cached settings. Call it after a change of
    /// settings or mounts.
    pub(crate) fn invalidate_all(&self) {
        self.freshness.clear();
    }

    /// Returns whether this client has listed the store directory `prefix` completely within
    /// `max_age`.
    pub(crate) fn listed_within(&self, mount: MountId, prefix: &str, max_age: Duration) -> bool {
        self.freshness.listed_within(mount, prefix, max_age)
    }

    /// Returns whether a sync of the file `status` has started within `max_age`.
    pub(crate) fn synced_within(&self, status: &FileStatus, max_age: Duration) -> bool {
        let age = status.freshness.and_then(|freshness| freshness.age);
        let object = status.mount.zip(status.source.as_ref());
        age.is_some_and(|age| age < max_age)
            || object.is_some_and(|(mount, source)| {
                (self.freshness).synced_within(mount, source.key.as_str(), max_age)
            })
    }

    /// Counts a lookup of `path` that has to distinguish symbolic links from files.
    pub(crate) fn count_link_lookup(&self, path: &FsPath) {
        self.link_checks.count_lookup(path);
    }

    /// Revalidates an existing entry against the store if its metadata is older than
    /// `sync.interval`, or if `force` is set (guarantee R3).
    pub(crate) async fn refresh(&self, status: &FileStatus, force: bool) -> Result<SyncOutcome> {
        self.refresh_with(status, force, HeaderCheck::IfRecorded)
            .await
    }

    /// Revalidates an entry like [`refresh`](Self::refresh), and treats its headers as `check`
    /// specifies.
    pub(crate) async fn refresh_with(
        &self,
        status: &FileStatus,
        force: bool,
        check: HeaderCheck,
    ) -> Result<SyncOutcome> {
        let (Some(mount), Some(name), Some(parent)) =
            (status.mount, status.path.name(), status.path.parent())
        else {
            return Ok(SyncOutcome::Unchanged);
        };
        if status.mount_point || status.persistence != Persistence::Persisted {
            return Ok(SyncOutcome::Unchanged);
        }
        if !force && status.freshness.is_some_and(|known| known.is_fresh()) {
            return Ok(SyncOutcome::Unchanged);
        }
        let mounted = self.mounts.mounted(mount).await?;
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
        let max_age = if force {
            Duration::ZERO
        } else {
            match self.max_age_of_entry(status).await? {
                Some(age) => age,
                None => return Ok(SyncOutcome::Unchanged),
            }
        };
        if !mounted.is_reader() {
            if self.freshness.synced_within(mount, key.as_str(), max_age) {
                return Ok(SyncOutcome::Unchanged);
            }
            let Some(dir) = self.parent_inode(status, &parent).await? else {
                return Ok(SyncOutcome::Updated);
            };
            let synced = self.sync_name_or_dir(
                &mounted,
                ParentDir {
                    path: &parent,
                    inode: dir,
                },
                name,
                Some(status),
                max_age,
                check,
            );
            match synced.await {
                Err(error) if self.mounts.became_reader(mount, &error).await => {}
                result => return result,
            }
        }
        let scope = match check {
            HeaderCheck::Record if !force => RefreshScope::Headers,
            _ => entry_scope(force),
        };
        self.delegate(mount, &status.path, scope).await?;
        Ok(SyncOutcome::Updated)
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

    /// Returns the inode of the directory at `parent`, which contains the entry `status`. Returns
    /// `None` if that directory no longer exists.
    async fn parent_inode(&self, status: &FileStatus, parent: &FsPath) -> Result<Option<InodeId>> {
        if let Some(dir) = status.freshness.and_then(|known| known.dir) {
            return Ok(Some(dir));
        }
        Ok(match self.metadata.query_stat(parent).await? {
            QueryResponse::Status(dir) => Some(dir.inode),
            _ => None,
        })
    }

    /// Syncs the file `path` after a change to it was undone, because another application may have
    /// created, replaced or deleted its object. Errors are only logged, because the next sync does
    /// the same.
    pub(crate) async fn sync_restored(&self, path: &FsPath) {
        let sync = async {
            let generation = self.generation();
            match self.metadata.query_stat(path).await? {
                QueryResponse::Absent(absent) => self.sync_missing(&absent, generation, true).await,
                QueryResponse::Status(file) if !file.is_dir() => self.check_version(&file).await,
                _ => Ok(SyncOutcome::Unchanged),
            }
        };
        if let Err(error) = sync.await {
            tracing::warn!(%error, %path, "the path may be out of date until the next sync");
        }
    }

    /// Checks the store for the first missing component of a path, and adds it to the namespace if
    /// it exists. `generation` is [`FreshnessCache::generation`] from before the namespace was
    /// queried.
    pub(crate) fn sync_missing<'a>(
        &'a self,
        absent: &'a Absent,
        generation: u64,
        force: bool,
    ) -> BoxFuture<'a, Result<SyncOutcome>> {
        Box::pin(async move {
            let Some(mount) = absent.mount else {
                return Ok(SyncOutcome::Unchanged);
            };
            let path = absent.dir.join(&absent.name)?;
            self.freshness.record_missing(&path, absent);
            let max_age = if force {
                Duration::ZERO
            } else {
                max_age_of_absence(absent)
            };
            let mounted = self.mounts.mounted(mount).await?;
            mounted.check_key_len(&path)?;
            if mounted.is_reader() {
                return self.delegate_missing(mount, &path, force).await;
            }
            let key = mounted.file_key(&path)?;
            if self.freshness.synced_within(mount, key.as_str(), max_age) {
                // Another task may have added the entry while the response that it is missing was in
                // flight.
                return Ok(if self.freshness.generation() == generation {
                    SyncOutcome::Unchanged
                } else {
                    SyncOutcome::SyncedByPeer
                });
            }
            let prefix = mounted.directory_key(&absent.dir)?;
            if self
                .freshness
                .is_being_filled(mount, prefix.as_str(), max_age)
            {
                return Ok(SyncOutcome::Unchanged);
            }
            let dir = ParentDir {
                path: &absent.dir,
                inode: absent.dir_inode,
            };
            let synced = self.sync_name_or_dir(
                &mounted,
                dir,
                &absent.name,
                None,
                max_age,
                HeaderCheck::Skip,
            );
            match synced.await {
                Err(error) if self.mounts.became_reader(mount, &error).await => {}
                result => return result,
            }
            self.delegate_missing(mount, &path, force).await
        })
    }

    /// Has a server check the store for `path`, which the namespace does not have.
    async fn delegate_missing(
        &self,
        mount: MountId,
        path: &FsPath,
        force: bool,
    ) -> Result<SyncOutcome> {
        let report = self.delegate(mount, path, entry_scope(force)).await?;
        Ok(if report.exists {
            SyncOutcome::Updated
        } else {
            SyncOutcome::Unchanged
        })
    }

    /// Syncs the entry `name` of a directory with the store, or the whole directory if that is
    /// cheaper. `known` is the namespace's status of the entry, if any. Does nothing if another
    /// client has synced it within `max_age`.
    fn sync_name_or_dir<'a>(
        &'a self,
        mounted: &'a OpenedMount,
        dir: ParentDir<'a>,
        name: &'a str,
        known: Option<&'a FileStatus>,
        max_age: Duration,
        check: HeaderCheck,
    ) -> BoxFuture<'a, Result<SyncOutcome>> {
        Box::pin(async move {
            if let Some(outcome) = self
                .list_dir_if_cheaper(mounted, dir.path, dir.inode, max_age)
                .await?
            {
                return Ok(outcome);
            }
            let target = SyncTarget {
                dir: dir.inode,
                name: Some(name.to_owned()),
            };
            let Some(lock) = self.acquire_lock(target, max_age).await? else {
                return Ok(SyncOutcome::SyncedByPeer);
            };
            let target_dir = SyncDir {
                path: dir.path.clone(),
                inode: dir.inode,
                mount: mounted.id(),
                seen: lock.seen,
                status: None,
                restamp: false,
            };
            let result =
                self.probe_and_merge(mounted, &target_dir, name, known, lock.requested_at, check);
            let result = result.await;
            let is_current = matches!(&result, Ok(synced) if synced.is_current);
            lock.release(is_current).await;
            let synced = result?;
            if synced.needs_tree_removal {
                self.remove_stale_tree(&target_dir, name).await?;
            }
            match synced.merged {
                // Commands have changed this entry since, or are about to, so another sync would not
                // help.
                true if !synced.is_current && known.is_none() => Ok(SyncOutcome::SyncedByPeer),
                true => Ok(SyncOutcome::Updated),
                false => Ok(SyncOutcome::Unchanged),
            }
        })
    }

    /// Syncs the entry `name` of `dir` with the store. If the store has nothing there, returns a
    /// proof of absence, which a command must include before the metadata service treats the path
    /// as free (guarantee L3).
    ///
    /// Returns `None` if the entry exists. The namespace then has the entry, and a proof for a
    /// directory would wrongly claim that the directory is empty.
    pub(crate) fn prove_name<'a>(
        &'a self,
        dir: &'a FsPath,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<Proof>>> {
        Box::pin(async move {
            let (target_dir, synced) = self.force_sync_name(dir, name).await?;
            if synced.needs_tree_removal {
                self.remove_stale_tree(&target_dir, name).await?;
            }
            let proof = || -> Result<Proof> {
                Ok(Proof {
                    path: dir.join(name)?,
                    seen: target_dir.seen,
                })
            };
            (synced.found == ProbeResult::Missing)
                .then(proof)
                .transpose()
        })
    }

    /// Syncs the entry `name` of `dir` with the store, regardless of how fresh its metadata is and
    /// without waiting for other clients' syncs. Returns the resolved directory and the result for
    /// the entry.
    async fn force_sync_name(&self, dir: &FsPath, name: &str) -> Result<(SyncDir, NameSyncResult)> {
        let path = dir.join(name)?;
        let (target_dir, known) = match self.metadata.query_stat(&path).await? {
            QueryResponse::Absent(absent) if absent.dir == *dir && absent.name == name => {
                let mount = absent.mount.ok_or_else(|| unmounted_error(&path))?;
                let target_dir = SyncDir {
                    path: absent.dir,
                    inode: absent.dir_inode,
                    mount,
                    seen: absent.position,
                    status: None,
                    restamp: false,
                };
                (target_dir, None)
            }
            QueryResponse::Status(status) => (self.resolve_dir(dir).await?, Some(status)),
            _ => (self.resolve_dir(dir).await?, None),
        };
        let started = Instant::now();
        let mounted = self.mounts.mounted_for_write(target_dir.mount).await?;
        let synced = self.probe_and_merge(
            &mounted,
            &target_dir,
            name,
            known.as_ref(),
            started,
            HeaderCheck::Skip,
        );
        let synced = synced.await?;
        Ok((target_dir, synced))
    }

    /// Fetches a directory's status and the current log index with one query, in preparation for a
    /// sync. Fails if the directory is outside all mounts.
    pub(crate) async fn resolve_dir(&self, dir: &FsPath) -> Result<SyncDir> {
        let page = self
            .metadata
            .page(dir, None, 1, Consistency::Linearizable)
            .await?;
        let mount = page.dir.mount.ok_or_else(|| unmounted_error(dir))?;
        Ok(SyncDir {
            path: dir.clone(),
            inode: page.dir.inode,
            mount,
            seen: page.position,
            status: Some(page.dir),
            restamp: false,
        })
    }

    /// Proposes a merge, the command that applies a store listing to the namespace. It states that
    /// `entries` is everything the store has in `range` of the directory.
    pub(crate) async fn merge(
        &self,
        target_dir: &SyncDir,
        range: KeyRange,
        entries: Vec<MergeEntry>,
    ) -> Result<MergeReport> {
        let merge = Merge {
            dir: target_dir.path.clone(),
            dir_inode: target_dir.inode,
            mount: target_dir.mount,
            seen: target_dir.seen,
            range,
            entries,
            restamp: target_dir.restamp,
        };
        match self.sessions.propose(Command::Merge(merge)).await?.0 {
            Outcome::Merged(report) => Ok(report),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("merging a listing", &other)),
        }
    }

    /// Waits for the sync lock, which lets one client at a time refresh `target` from the store.
    /// Returns `None` if a client has synced it within `max_age`, so that no sync is needed.
    pub(crate) async fn acquire_lock(
        &self,
        target: SyncTarget,
        max_age: Duration,
    ) -> Result<Option<SyncLock>> {
        self.acquire_lock_timeout(target, max_age, SYNC_LOCK_TIMEOUT)
            .await
    }

    /// Waits up to `max_wait` for the sync lock, which lets one client at a time refresh `target`
    /// from the store. After that, returns a [`SyncLock`] that holds no lock, so that the caller
    /// syncs concurrently with the holder. Returns `None` if a client has synced `target` within
    /// `max_age`.
    fn acquire_lock_timeout(
        &self,
        target: SyncTarget,
        max_age: Duration,
        max_wait: Duration,
    ) -> BoxFuture<'_, Result<Option<SyncLock>>> {
        Box::pin(async move {
            let started = Instant::now();
            loop {
                let request = SyncRequest {
                    target: target.clone(),
                    max_age: (max_age < UNLIMITED_AGE).then_some(max_age),
                    keep: None,
                    paused: false,
                };
                let requested_at = Instant::now();
                let result = self.metadata.begin_sync(request).await;
                if matches!(&result, Err(error) if error.kind() == ErrorKind::PermissionDenied) {
                    // A write grant has been reduced or revoked since its mount was opened.
                    self.mounts.invalidate_all();
                }
                match result? {
                    SyncLockResult::Fresh { .. } => return Ok(None),
                    SyncLockResult::Acquired { ticket, seen } => {
                        let metadata = Arc::clone(&self.metadata);
                        let guard =
                            lock::SyncLockGuard::new(metadata, self.tasks.clone(), target, ticket);
                        return Ok(Some(SyncLock {
                            seen,
                            requested_at,
                            guard: Some(guard),
                        }));
                    }
                    SyncLockResult::Busy { .. } if started.elapsed() >= max_wait => {
                        return Ok(Some(SyncLock {
                            requested_at: Instant::now(),
                            seen: self.metadata.applied_index().await?,
                            guard: None,
                        }));
                    }
                    SyncLockResult::Busy { retry_in } => {
                        let wait = retry_in.clamp(Duration::from_millis(5), Duration::from_secs(1));
                        let _phase = crate::telemetry::timing::waiting();
                        tokio::time::sleep(self.entropy.jitter(wait)).await;
                    }
                }
            }
        })
    }

    /// Returns the maximum age of metadata at `path`, from its `sync.interval`. `None` means no
    /// limit.
    pub(crate) async fn max_age(&self, path: &FsPath) -> Result<Option<Duration>> {
        let interval = match self.freshness.interval(path) {
            Some(interval) => interval,
            None => {
                let conf = self.metadata.path_conf(path).await?;
                let interval = conf.effective.effective_sync_interval();
                self.freshness.record_interval(path, interval);
                interval
            }
        };
        Ok(interval_to_max_age(interval))
    }

    /// Returns the maximum age of an existing entry's metadata, using the interval in `status` if
    /// it has one. `None` means no limit.
    async fn max_age_of_entry(&self, status: &FileStatus) -> Result<Option<Duration>> {
        match status.freshness {
            Some(known) => Ok(interval_to_max_age(known.interval)),
            None => self.max_age(&status.path).await,
        }
    }

    /// Returns the headers that the namespace has recorded for `known`, if `check` needs them.
    async fn recorded_headers(
        &self,
        known: Option<&FileStatus>,
        check: HeaderCheck,
    ) -> Result<Option<Arc<ObjectHeaders>>> {
        let Some(file) = known.filter(|status| !status.is_dir() && check != HeaderCheck::Skip)
        else {
            return Ok(None);
        };
        if file.headers.is_some() || check == HeaderCheck::Record {
            return Ok(file.headers.clone());
        }
        match self.metadata.query_status(&file.path, &[], true).await {
            Ok(QueryResponse::Status(status)) => Ok(status.headers),
            Err(error) if error.kind() != ErrorKind::NotADirectory => Err(error),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Probes the store for the entry `name`, and updates the namespace if the result differs from
    /// `known`, the namespace's status of that entry. `started` is when the sync began.
    fn probe_and_merge<'a>(
        &'a self,
        mounted: &'a OpenedMount,
        target_dir: &'a SyncDir,
        name: &'a str,
        mut known: Option<&'a FileStatus>,
        started: Instant,
        check: HeaderCheck,
    ) -> BoxFuture<'a, Result<NameSyncResult>> {
        Box::pin(async move {
            let path = target_dir.path.join(name)?;
            let key = match known {
                Some(status) if status.is_dir() => mounted.directory_key(&path)?,
                _ => mounted.file_key(&path)?,
            };
            let mut target_dir = target_dir.clone();
            let mut merged = false;
            loop {
                let recorded = self.recorded_headers(known, check);
                let (found, recorded) = tokio::join!(self.probe(mounted, &path), recorded);
                let found = found?;
                let recorded = recorded?;
                let has_new_headers = match (found.headers(), recorded) {
                    (Some(stored), Some(recorded)) => !recorded.matches_stored(stored),
                    (Some(_), None) => check == HeaderCheck::Record,
                    (None, _) => false,
                };
                let unchanged = known.filter(|status| status.is_dir() || !has_new_headers);
                let mut report = MergeReport::default();
                if let Some((range, entries)) = probe::merge_for_probe(name, unchanged, &found) {
                    merged = true;
                    report = self.merge(&target_dir, range, entries).await?;
                }
                if let Some(file) = known.filter(|_| report.changed + report.removed > 0) {
                    self.cache.mark_obsolete(file);
                }
                let was_directory = known.is_some_and(FileStatus::is_dir);
                if was_directory && report.removed > 0 && matches!(found, ProbeResult::File(..)) {
                    // A sync that is older than the removal of an entry cannot recreate it (L2), so
                    // read a new index.
                    target_dir.seen = self.metadata.applied_index().await?;
                    known = None;
                    continue;
                }
                let needs_tree_removal = !report.full.is_empty();
                // The skip is irrelevant if the entry was removed, because this merge covered nothing
                // else.
                let skipped = !report.skipped.is_empty() && report.removed == 0;
                let is_current = !skipped && !report.moved_on && !needs_tree_removal;
                if is_current {
                    self.freshness
                        .record_key(target_dir.mount, key.as_str(), started);
                }
                if is_current && found == ProbeResult::Missing {
                    let prefix = mounted.directory_key(&path)?;
                    let prefix = prefix.as_str();
                    self.freshness
                        .record_empty_prefix(target_dir.mount, prefix, started);
                }
                return Ok(NameSyncResult {
                    found,
                    merged,
                    is_current,
                    needs_tree_removal,
                });
            }
        })
    }
}

fn entry_scope(force: bool) -> RefreshScope {
    if force {
        RefreshScope::Entry
    } else {
        RefreshScope::ExpiredEntry
    }
}

/// Returns how long the response `absent` may be trusted without checking the store.
fn max_age_of_absence(absent: &Absent) -> Duration {
    interval_to_max_age(absent.interval).unwrap_or(UNLIMITED_AGE)
}

/// Converts a sync interval to a maximum metadata age. `None` means no limit.
fn interval_to_max_age(interval: SyncInterval) -> Option<Duration> {
    match interval {
        SyncInterval::Every(age) => Some(age),
        SyncInterval::Never => None,
    }
}

/// Returns the error for a sync of a path that is no longer inside a mount.
fn unmounted_error(path: &FsPath) -> FsError {
    FsError::on(
        ErrorKind::Conflict,
        path,
        "the mount was removed during the operation; retry the command",
    )
}
