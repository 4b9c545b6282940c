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
//! - [`revalidate`] decides whether a lookup or a listing has to check the store.
//! - [`invalidations`] has the paths whose metadata the application no longer trusts.
//! - [`neighbors`] lists a key range or a directory instead of probing many entries.
//! - [`keys`] syncs the keys of a batch delete.
//! - [`scan_credit`] limits such listings if the entries are scattered.
//! - [`outage`] detects that a store does not respond.
//! - [`by_key`] finds a file with the request that reads it.
//! - [`free_path`] proves that a file can be created at a path.
//! - [`free_parents`] checks its unknown directories, with the listings of [`key_window`].
//! - [`order`] converts between key order and name order.
//! - [`new_paths`] remembers the directories that this client is populating.
//! - [`report`] finds keys that are not valid paths (U3).
//! - [`links`] finds the symbolic links among listed files, and fetches their headers.
//! - [`read_headers`] takes the same information from the responses to reads.
//! - [`delegated`] has a server do all this for a client with only a read grant.

mod by_key;
mod delegated;
mod free_parents;
mod free_path;
pub(crate) mod invalidations;
mod key_window;
pub(crate) mod keys;
pub(crate) mod links;
pub(crate) mod listing;
mod lock;
mod neighbors;
mod new_paths;
mod open_dir;
pub(crate) mod order;
mod outage;
pub(crate) mod probe;
mod read_headers;
pub(crate) mod report;
pub(crate) mod revalidate;
mod scan_credit;
pub(crate) mod tree;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_types::meta::command::Proof;
use arustio_types::meta::merge::{KeyRange, LeafDirectory, Merge, MergeEntry, MergeReport};
use arustio_types::meta::query::Absent;
use arustio_types::meta::status::{Persistence, is_within};
use arustio_types::meta::store_access::{ListingHint, RefreshScope};
use arustio_types::meta::sync::{LookupKind, SyncCompletion, SyncLookup, SyncPlan, SyncTarget};
use arustio_types::meta::{Command, Consistency, FileStatus, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex, MountId, ObjectHeaders};
use futures::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::cache::BlockCache;
use crate::error::{FsError, Result};
use crate::metadata::session::Sessions;
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::{MountTable, OpenedMount};
use crate::runtime::entropy::Entropy;
use crate::runtime::tasks::ClientTasks;
use links::LinkChecks;
pub(crate) use lock::SyncLock;
use neighbors::ScanLimits;
use new_paths::{CheckStart, NewPaths};
use outage::StoreChecks;
use probe::ProbeResult;
use scan_credit::ScanCredit;

/// The maximum number of times that one operation checks the same path in the store. Only a path
/// that other clients keep changing needs more, and the operation then fails.
pub(crate) const MAX_SYNC_ROUNDS: usize = 8;

/// The maximum number of revalidations that one client runs in the background.
const MAX_BACKGROUND_SYNCS: usize = 8;
/// A maximum age that accepts metadata of any age.
const UNLIMITED_AGE: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Refreshes the namespace's metadata from the stores, on behalf of the other parts of the client.
#[derive(Debug)]
pub(crate) struct UfsSync {
    metadata: Arc<dyn MetadataClient>,
    sessions: Sessions,
    mounts: Arc<MountTable>,
    cache: Arc<BlockCache>,
    new_paths: NewPaths,
    pub(crate) invalidations: invalidations::Invalidations,
    key_lookups: by_key::KeyLookups,
    missing_name_credit: ScanCredit,
    reader_credit: ScanCredit,
    /// Set once a file has been found by key, so that known files may be far apart in the store.
    known_file_credit: OnceLock<ScanCredit>,
    /// Whether this client serves the requests of an S3 endpoint.
    is_s3_endpoint: bool,
    scan_limits: ScanLimits,
    store_checks: StoreChecks,
    background_syncs: Arc<Semaphore>,
    link_checks: LinkChecks,
    read_headers: read_headers::ReadHeaders,
    tasks: ClientTasks,
    entropy: Arc<Entropy>,
    high_latency: Duration,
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

/// How one entry is checked against the store.
#[derive(Debug, Clone, Copy)]
struct EntryCheck {
    /// The age at which an earlier sync suffices. Zero forces the check.
    max_age: Duration,
    headers: HeaderCheck,
    /// Whether an object at the entry's key suffices, without a `LIST` for a directory that hides it.
    /// For a known directory, an object under it suffices.
    accepts_object: bool,
    /// Whether to wait for another client's sync, instead of relying on it.
    waits: bool,
    /// Whether a listing of the neighbors of a known entry may replace its check.
    may_list: bool,
}

impl EntryCheck {
    fn new(max_age: Duration, headers: HeaderCheck) -> Self {
        Self {
            max_age,
            headers,
            accepts_object: false,
            waits: true,
            may_list: true,
        }
    }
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
        high_latency: Duration,
    ) -> Self {
        Self {
            metadata,
            sessions,
            mounts,
            cache,
            tasks,
            entropy,
            high_latency,
            new_paths: NewPaths::default(),
            invalidations: invalidations::Invalidations::default(),
            key_lookups: by_key::KeyLookups::default(),
            missing_name_credit: ScanCredit::for_missing_names(),
            reader_credit: ScanCredit::for_reader(),
            known_file_credit: OnceLock::new(),
            is_s3_endpoint: false,
            scan_limits: ScanLimits::default(),
            store_checks: StoreChecks::default(),
            background_syncs: Arc::new(Semaphore::new(MAX_BACKGROUND_SYNCS)),
            link_checks: LinkChecks::default(),
            read_headers: read_headers::ReadHeaders::default(),
        }
    }

    /// Drops what this client has cached about recent syncs. Call it after a change of settings or
    /// mounts.
    pub(crate) fn invalidate_all(&self) {
        self.new_paths.clear();
    }

    /// Returns whether a sync of the file `status` has started within `max_age`.
    pub(crate) fn synced_within(status: &FileStatus, max_age: Duration) -> bool {
        is_within(
            status.freshness.and_then(|freshness| freshness.age),
            max_age,
        )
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

    /// Checks an entry that the namespace has against the store, or has a server do that.
    async fn sync_known(&self, status: &FileStatus, check: EntryCheck) -> Result<SyncOutcome> {
        let (Some(mount), Some(parent)) = (status.mount, status.path.parent()) else {
            return Ok(SyncOutcome::Unchanged);
        };
        if status.mount_point || status.persistence != Persistence::Persisted {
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
        let credit = self.known_file_credit.get().filter(|_| !status.is_dir());
        if !mounted.is_reader() {
            let Some(dir) = self.parent_inode(status, &parent).await? else {
                return Ok(SyncOutcome::Updated);
            };
            let kind = if status.is_dir() {
                LookupKind::Directory
            } else {
                LookupKind::File
            };
            let mut lookup = self.lookup(&mounted, &status.path, kind, check.max_age);
            lookup.unit.take_if(|_| !check.may_list);
            let credit = credit.filter(|_| lookup.unit.is_some());
            let spent = credit.filter(|credit| credit.try_spend());
            lookup.unit.take_if(|_| credit.is_some() && spent.is_none());
            let synced = self.sync_entry(&mounted, dir, lookup, Some(status), check);
            let synced = synced.await;
            if let Some(credit) = spent.filter(|_| !matches!(synced, Ok(SyncOutcome::SyncedByPeer)))
            {
                credit.refund();
            }
            match synced {
                Err(error) if self.mounts.became_reader(mount, &error).await => {}
                result => return result,
            }
        }
        // With an interval of zero, the server finds the entry expired anyway.
        let interval = status.freshness.and_then(|it| it.max_age());
        let force = check.max_age.is_zero() && interval != Some(Duration::ZERO);
        let scope = match check.headers {
            HeaderCheck::Record if !force => RefreshScope::Headers,
            _ => entry_scope(force),
        };
        let spent = credit.filter(|credit| credit.try_spend());
        let hint = ListingHint {
            skips_neighbors: credit.is_some() && spent.is_none(),
            ..ListingHint::default()
        };
        let report = self.delegate_with(mount, &status.path, scope, hint).await?;
        if let Some(credit) = spent.filter(|_| !report.listed_neighbors) {
            credit.refund();
        }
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

    /// Checks the file `status` like [`check_version`](Self::check_version), but does not look for a
    /// new directory that hides its object (U3). That saves a `LIST`.
    pub(crate) async fn check_object(&self, status: &FileStatus) -> Result<SyncOutcome> {
        let mut status = status.clone();
        status.maybe_link = false;
        let check = EntryCheck {
            accepts_object: true,
            ..EntryCheck::new(Duration::ZERO, HeaderCheck::Skip)
        };
        self.sync_known(&status, check).await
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
            match self.metadata.query_stat(path).await? {
                QueryResponse::Absent(absent) => self.sync_missing(&absent, true).await,
                QueryResponse::Status(file) if !file.is_dir() => self.check_version(&file).await,
                _ => Ok(SyncOutcome::Unchanged),
            }
        };
        if let Err(error) = sync.await {
            tracing::warn!(%error, %path, "the path may be out of date until the next sync");
        }
    }

    /// Checks the store for the first missing component of a path, and adds it to the namespace if
    /// it exists.
    pub(crate) fn sync_missing<'a>(
        &'a self,
        absent: &'a Absent,
        force: bool,
    ) -> BoxFuture<'a, Result<SyncOutcome>> {
        Box::pin(async move {
            let Some(mount) = absent.mount else {
                return Ok(SyncOutcome::Unchanged);
            };
            let path = absent.dir.join(&absent.name)?;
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
            let lookup = SyncLookup {
                unloaded_since: absent.unloaded_since,
                ..self.lookup(&mounted, &path, LookupKind::Missing, max_age)
            };
            let check = EntryCheck::new(max_age, HeaderCheck::Skip);
            let synced = self.sync_entry(&mounted, absent.dir_inode, lookup, None, check);
            match synced.await {
                Err(error) if self.mounts.became_reader(mount, &error).await => {}
                result => return result,
            }
            self.delegate_missing(mount, &path, force).await
        })
    }

    /// Checks the store for the first missing component of a path, like
    /// [`sync_missing`](Self::sync_missing), for a request that may be part of a run. An S3 endpoint
    /// immediately lists a page of the keys from there on, which has the price of listing one key.
    async fn sync_with_following_keys(
        &self,
        mounted: &OpenedMount,
        absent: &Absent,
    ) -> Result<SyncOutcome> {
        let mut lookup = self.lookup_in_run(mounted, absent)?;
        lookup.walk_depth.take_if(|_| !self.is_s3_endpoint);
        let credit = &self.missing_name_credit;
        let may_list = credit.try_spend();
        lookup.unit.take_if(|_| !may_list);
        let check = EntryCheck::new(max_age_of_absence(absent), HeaderCheck::Skip);
        let synced = self.sync_entry(mounted, absent.dir_inode, lookup, None, check);
        let outcome = synced.await?;
        if !may_list {
            credit.earn(1);
        } else if outcome != SyncOutcome::SyncedByPeer {
            credit.refund();
        }
        Ok(outcome)
    }

    /// Returns the lookup of a missing name for which the leader immediately assigns a page.
    fn lookup_in_run(&self, mounted: &OpenedMount, absent: &Absent) -> Result<SyncLookup> {
        let path = absent.dir.join(&absent.name)?;
        // The next request of a run is often in the next directory.
        let root_depth = absent.dir.depth().saturating_sub(1);
        Ok(SyncLookup {
            unloaded_since: absent.unloaded_since,
            walk_depth: Some(root_depth.max(mounted.entry.spec.path.depth())),
            ..self.lookup(
                mounted,
                &path,
                LookupKind::Missing,
                max_age_of_absence(absent),
            )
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

    /// Syncs the entry of `lookup`, which is in the directory `dir`, together with its neighbors if
    /// the leader finds that cheaper. `known` is the namespace's status of the entry, if any.
    fn sync_entry<'a>(
        &'a self,
        mounted: &'a OpenedMount,
        dir: InodeId,
        lookup: SyncLookup,
        known: Option<&'a FileStatus>,
        mut check: EntryCheck,
    ) -> BoxFuture<'a, Result<SyncOutcome>> {
        Box::pin(async move {
            let (Some(parent), Some(name)) = (lookup.path.parent(), lookup.path.name()) else {
                return Ok(SyncOutcome::Unchanged);
            };
            let target = SyncTarget::entry(dir, name);
            let Some(lock) = self
                .lock_or_list_neighbors(mounted, target, &lookup, check, 1)
                .await?
            else {
                return Ok(SyncOutcome::SyncedByPeer);
            };
            check.accepts_object |= lock.plan == SyncPlan::Object && known.is_none();
            let target_dir = SyncDir {
                path: parent,
                inode: dir,
                mount: mounted.id(),
                seen: lock.seen,
                status: None,
                restamp: false,
            };
            let result = self
                .probe_and_merge(mounted, &target_dir, name, known, check)
                .await;
            let completion = result.as_ref().map(|synced| SyncCompletion {
                complete: synced.is_current,
                found_directory: matches!(synced.found, ProbeResult::Directory(_)),
                ..SyncCompletion::default()
            });
            lock.release_with(completion.unwrap_or_default()).await;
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
        let mounted = self.mounts.mounted_for_write(target_dir.mount).await?;
        let synced = self.probe_and_merge(
            &mounted,
            &target_dir,
            name,
            known.as_ref(),
            EntryCheck::new(Duration::ZERO, HeaderCheck::Skip),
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
        self.merge_with_leaves(target_dir, range, entries, Vec::new(), None)
            .await
    }

    /// Merges like [`Self::merge`], and also adds the files of the `leaves` that are new.
    /// `ticket` is the [`Merge::ticket`].
    async fn merge_with_leaves(
        &self,
        target_dir: &SyncDir,
        range: KeyRange,
        entries: Vec<MergeEntry>,
        leaves: Vec<LeafDirectory>,
        ticket: Option<u64>,
    ) -> Result<MergeReport> {
        let merge = Merge {
            dir: target_dir.path.clone(),
            dir_inode: target_dir.inode,
            mount: target_dir.mount,
            seen: target_dir.seen,
            range,
            entries,
            restamp: target_dir.restamp,
            leaves,
            ticket,
        };
        match self.sessions.propose(Command::Merge(merge)).await?.0 {
            Outcome::Merged(report) => Ok(report),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("merging a listing", &other)),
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
    /// `known`, the namespace's status of that entry.
    fn probe_and_merge<'a>(
        &'a self,
        mounted: &'a OpenedMount,
        target_dir: &'a SyncDir,
        name: &'a str,
        mut known: Option<&'a FileStatus>,
        check: EntryCheck,
    ) -> BoxFuture<'a, Result<NameSyncResult>> {
        Box::pin(async move {
            let path = target_dir.path.join(name)?;
            let started = CheckStart {
                at: Instant::now(),
                seen: target_dir.seen,
            };
            let mut target_dir = target_dir.clone();
            let mut merged = false;
            loop {
                let recorded = self.recorded_headers(known, check.headers);
                let probe = self.probe(mounted, &path, known, check.accepts_object);
                let (found, recorded) = tokio::join!(probe, recorded);
                let found = found?;
                let recorded = recorded?;
                let has_new_headers = match (found.headers(), recorded) {
                    (Some(stored), Some(recorded)) => !recorded.matches_stored(stored),
                    (Some(_), None) => check.headers == HeaderCheck::Record,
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
                if is_current && found == ProbeResult::Missing {
                    self.new_paths
                        .record_empty(target_dir.mount, &path, started);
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
    absent.interval.max_age().unwrap_or(UNLIMITED_AGE)
}

/// Returns the error for a sync of a path that is no longer inside a mount.
fn unmounted_error(path: &FsPath) -> FsError {
    FsError::on(
        ErrorKind::Conflict,
        path,
        "the mount was removed during the operation; retry the command",
    )
}
