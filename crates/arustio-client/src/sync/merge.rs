//! Applies what a store has reported to the namespace.
//!
//! A merge carries a log index from before the request to the store. The namespace skips the entries
//! that have changed since, so nothing is locked while the store is queried.

pub(crate) mod keys;

use std::sync::Arc;
use std::time::Duration;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::error::{FsError, Result, not_found};
use arustio_client_core::fs::ReadStart;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_meta_client::session::Sessions;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::merge::{
    KeyRange, LeafDirectory, Merge, MergeEntry, MergeReport, MergedLookup,
};
use arustio_types::meta::query::Absent;
use arustio_types::meta::{Command, Consistency, FileStatus, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex, MountId, ObjectHeaders};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::new_paths::{CheckStart, NewPaths};
use super::probe::{FoundDirectory, ProbeResult, is_marker_deleted, merge_for_probe, probe};

/// The number of directory levels that are searched for a file that proves a directory to exist.
const MAX_SEARCHED_LEVELS: usize = 16;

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
    /// unchanged files too, for the comparison with the listing that precedes their deletion.
    pub(crate) restamp: bool,
}

impl SyncDir {
    /// Describes a directory of which single entries are merged.
    pub(super) fn new(path: FsPath, inode: InodeId, mount: MountId, seen: LogIndex) -> Self {
        Self {
            path,
            inode,
            mount,
            seen,
            status: None,
            restamp: false,
        }
    }

    /// Describes the directory `status`, which is about to be listed.
    pub(super) fn for_listing(status: FileStatus, mount: MountId, seen: LogIndex) -> Self {
        let mut dir = Self::new(status.path.clone(), status.inode, mount, seen);
        dir.status = Some(status);
        dir
    }
}

/// The result of syncing one directory entry: what the store has, and whether the namespace was
/// updated.
#[derive(Debug)]
pub(super) struct NameSyncResult {
    pub(super) found: ProbeResult,
    /// Whether a merge, the command that applies the store's state to the namespace, was proposed.
    pub(super) merged: bool,
    /// Whether the namespace now matches what the store has.
    pub(super) is_current: bool,
    /// Whether the namespace has a directory that the store does not, and that is too large to
    /// remove with one metadata command.
    pub(super) needs_tree_removal: bool,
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
pub(super) struct EntryCheck {
    /// The age at which an earlier sync suffices. Zero forces the check.
    pub(super) max_age: Duration,
    pub(super) headers: HeaderCheck,
    /// Whether an object at the entry's key suffices, without a `LIST` for a directory that hides it.
    /// For a known directory, an object under it suffices.
    pub(super) accepts_object: bool,
    /// Whether to wait for another client's sync, instead of relying on it.
    pub(super) waits: bool,
    /// Whether only a sync that starts after this check suffices. `max_age` then only determines whether
    /// the entry's neighbors are due for a listing.
    pub(super) is_current: bool,
}

impl EntryCheck {
    pub(super) fn new(max_age: Duration, headers: HeaderCheck) -> Self {
        Self {
            max_age,
            headers,
            accepts_object: false,
            waits: true,
            is_current: false,
        }
    }

    /// Returns the start that the check's lock requests name.
    pub(super) fn start(self) -> Option<ReadStart> {
        self.is_current.then(ReadStart::default)
    }
}

/// Proposes merges, and finds the directories that they apply to. It takes no sync locks.
#[derive(Debug)]
pub(crate) struct Merger {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
    pub(super) mounts: Arc<MountTable>,
    pub(super) cache: Arc<BlockCache>,
    pub(super) new_paths: Arc<NewPaths>,
}

impl Merger {
    /// Fetches a directory's status and the current log index with one query, in preparation for a
    /// sync. Fails if the directory is outside all mounts.
    pub(crate) async fn resolve_dir(&self, dir: &FsPath) -> Result<SyncDir> {
        let page = self
            .metadata
            .page(dir, None, 1, Consistency::Linearizable)
            .await?;
        let mount = page.dir.mount.ok_or_else(|| unmounted_error(dir))?;
        Ok(SyncDir::for_listing(page.dir, mount, page.position))
    }

    /// Returns the current status of the directory `dir`, which must still be in its mount.
    pub(crate) async fn current_dir(&self, dir: &FileStatus) -> Result<FileStatus> {
        match self.metadata.query_stat(&dir.path).await? {
            QueryResponse::Status(now) if now.is_dir() && now.mount == dir.mount => Ok(now),
            _ => Err(not_found(&dir.path)),
        }
    }

    /// Returns the inode of the directory at `parent`, which contains the entry `status`. Returns
    /// `None` if that directory no longer exists.
    pub(super) async fn parent_inode(
        &self,
        status: &FileStatus,
        parent: &FsPath,
    ) -> Result<Option<InodeId>> {
        if let Some(dir) = status.freshness.and_then(|known| known.dir) {
            return Ok(Some(dir));
        }
        Ok(match self.metadata.query_stat(parent).await? {
            QueryResponse::Status(dir) => Some(dir.inode),
            _ => None,
        })
    }

    /// Proposes a merge, the command that applies a store listing to the namespace. It states that
    /// `entries` is everything the store has in `range` of the directory.
    pub(super) async fn merge(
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
    pub(super) async fn merge_with_leaves(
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
            lookup: None,
        };
        self.propose(merge).await
    }

    /// Adds `found` at the path of `lookup`, with the directories from `absent` down to it. `seen` is a
    /// log index from before the request to the store.
    pub(super) async fn merge_lookup(
        &self,
        mount: MountId,
        absent: &Absent,
        seen: LogIndex,
        lookup: MergedLookup,
        found: &ProbeResult,
    ) -> Result<MergeReport> {
        let name = lookup.path.name().unwrap_or_default();
        let Some((range, entries)) = merge_for_probe(name, None, found) else {
            return Ok(MergeReport::default());
        };
        let merge = Merge {
            dir: absent.dir.clone(),
            dir_inode: absent.dir_inode,
            mount,
            seen,
            range,
            entries,
            restamp: false,
            leaves: Vec::new(),
            ticket: None,
            lookup: Some(lookup),
        };
        self.propose(merge).await
    }

    async fn propose(&self, merge: Merge) -> Result<MergeReport> {
        match self.sessions.propose(Command::Merge(merge)).await?.0 {
            Outcome::Merged(report) => Ok(report),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("merging a listing", &other)),
        }
    }

    /// Syncs the entry `name` of `dir` with the store, regardless of how fresh its metadata is and
    /// without waiting for other clients' syncs. Returns the resolved directory and the result for
    /// the entry.
    pub(super) async fn force_sync_name(
        &self,
        dir: &FsPath,
        name: &str,
    ) -> Result<(SyncDir, NameSyncResult)> {
        let path = dir.join(name)?;
        let (target_dir, known) = match self.metadata.query_stat(&path).await? {
            QueryResponse::Absent(absent) if absent.dir == *dir && absent.name == name => {
                let mount = absent.mount.ok_or_else(|| unmounted_error(&path))?;
                let target_dir = SyncDir::new(absent.dir, absent.dir_inode, mount, absent.position);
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

    /// Probes the store for the entry `name`, and updates the namespace if the result differs from
    /// `known`, the namespace's status of that entry.
    pub(super) fn probe_and_merge<'a>(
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
                let probe = self.probe_entry(mounted, &path, known, check.accepts_object);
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
                if let Some((range, entries)) = merge_for_probe(name, unchanged, &found) {
                    merged = true;
                    report = self.merge(&target_dir, range, entries).await?;
                }
                if let Some(file) = known.filter(|_| report.changed + report.removed > 0) {
                    self.cache.mark_obsolete(file);
                }
                let was_directory = known.is_some_and(FileStatus::is_dir);
                if was_directory && report.removed > 0 && matches!(found, ProbeResult::File(..)) {
                    // A sync that is older than the removal of an entry cannot recreate it, so read
                    // a new index.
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

    /// Probes `path`. With `accepts_object`, one of its files can prove that a `known` directory exists.
    async fn probe_entry(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        known: Option<&FileStatus>,
        accepts_object: bool,
    ) -> Result<ProbeResult> {
        let is_dir = known.is_some_and(FileStatus::is_dir);
        if accepts_object && is_dir && Box::pin(self.has_known_file(mounted, path)).await? {
            return Ok(ProbeResult::Directory(FoundDirectory::default()));
        }
        let mut found = probe(&self.mounts, mounted, path, accepts_object && !is_dir).await?;
        if let (ProbeResult::Directory(dir), Some(known)) = (&mut found, known)
            && dir.marker.is_none()
        {
            dir.marker_deleted = is_marker_deleted(&self.mounts, mounted, known).await?;
        }
        Ok(found)
    }

    /// Returns whether the store still has the first file that the namespace has under `dir`. That
    /// proves that the directory exists, for 8% of the price of a `LIST`.
    async fn has_known_file(&self, mounted: &OpenedMount, dir: &FsPath) -> Result<bool> {
        let mut path = dir.clone();
        for _ in 0..MAX_SEARCHED_LEVELS {
            let page = self
                .metadata
                .page(&path, None, 1, Consistency::Linearizable)
                .await;
            let first = page.ok().and_then(|page| page.entries.statuses().next());
            let Some(first) = first.filter(|first| !first.mount_point) else {
                break;
            };
            if !first.is_dir() {
                return match mounted.ufs.head(&mounted.file_key(&first.path)?).await {
                    Err(error) if error.is_transient() => {
                        Err(self.mounts.ufs_failed(mounted, dir, error))
                    }
                    found => Ok(matches!(found, Ok(Some(_)))),
                };
            }
            path = first.path;
        }
        Ok(false)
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
}

/// Returns the error for a sync of a path that is no longer inside a mount.
fn unmounted_error(path: &FsPath) -> FsError {
    FsError::on(
        ErrorKind::Conflict,
        path,
        "the mount was removed during the operation; retry the command",
    )
}
