//! Looks up paths in the namespace, and syncs them with the store if their metadata has expired.

pub(crate) mod links;
mod stat;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::{Consistency, FileStatus, Guard, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId};
use tokio::time::Instant;

use crate::error::{FsError, Result, not_found};
use crate::fs::KeyRequest;
use crate::metadata::status_cache::StatusCache;
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::MountTable;
use crate::ufs_sync::invalidations::limit_interval;
use crate::ufs_sync::{HeaderCheck, SyncOutcome, UfsSync};

/// The number of sync attempts that a stat makes for each component of its path before it gives up.
const MAX_SYNCS_PER_COMPONENT: usize = 3;
/// The maximum number of checks for a link target or headers in one stat. A check is retried if
/// another task's check failed or the file was moved or replaced.
const MAX_HEAD_CHECKS: usize = 8;

/// When a lookup revalidates the namespace's metadata against the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncPolicy {
    /// Never sync, and accept any metadata server's state, however old.
    StaleOk,
    /// Sync if the metadata is older than the path's `sync.interval` (see R3 in
    /// `docs/rules.md`).
    IfExpired,
    /// Sync like `IfExpired`, but never accept older metadata, because a change depends on it.
    Strict,
    /// Sync regardless of the metadata's age.
    Always,
}

impl SyncPolicy {
    /// Returns the consistency that metadata queries need under this policy.
    pub(crate) fn consistency(self) -> Consistency {
        match self {
            Self::StaleOk => Consistency::Stale,
            Self::IfExpired | Self::Strict | Self::Always => Consistency::Linearizable,
        }
    }
}

/// Resolves paths to statuses.
#[derive(Debug)]
pub(crate) struct PathLookup {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) statuses: Arc<StatusCache>,
}

impl PathLookup {
    /// Returns the status of `path`, syncing with the store as `sync_policy` requires.
    pub(crate) async fn stat(&self, path: &FsPath, sync_policy: SyncPolicy) -> Result<FileStatus> {
        self.stat_guarded(path, sync_policy, &[]).await
    }

    /// Returns the status of `path`, syncing with the store as `sync_policy` requires. Fails with
    /// `Moved` unless each path in `guards` still resolves to its expected id.
    pub(crate) async fn stat_guarded(
        &self,
        path: &FsPath,
        sync_policy: SyncPolicy,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        self.lookup(path, sync_policy, guards, false, None).await
    }

    /// Implements [`stat_guarded`](Self::stat_guarded). If `headers` is set, the status of a file
    /// includes its headers, provided that they are recorded or that the lookup sends a `HEAD`. Its
    /// age is zero if the lookup has revalidated it, so that the caller need not do so again.
    async fn lookup(
        &self,
        path: &FsPath,
        sync_policy: SyncPolicy,
        guards: &[Guard],
        headers: bool,
        key_request: Option<KeyRequest>,
    ) -> Result<FileStatus> {
        let unguarded = |error: FsError| error.unguarded(guards);
        if sync_policy == SyncPolicy::StaleOk {
            let query = Query::Stat {
                path: path.clone(),
                guards: guards.to_vec(),
                headers,
            };
            return match self
                .metadata
                .checked_query(query, Consistency::Stale)
                .await?
            {
                QueryResponse::Status(status) => Ok(status),
                QueryResponse::Absent(_) => Err(not_found(path)),
                other => Err(unexpected("querying a path", &other)),
            };
        }
        let force = sync_policy == SyncPolicy::Always;
        let check = if headers {
            HeaderCheck::Record
        } else {
            HeaderCheck::IfRecorded
        };
        let started = Instant::now();
        let mut refreshed = false;
        // The missing path that another task or client has synced since the namespace was queried.
        let mut synced_by_peer = None;
        let mut blocker_checked = false;
        let mut by_key_at: Option<Instant> = None;
        for _ in 0..MAX_SYNCS_PER_COMPONENT * (path.depth() + 1) {
            let limit = self.ufs_sync.invalidations.max_age(path);
            let mut response = match self.metadata.query_status(path, guards, headers).await {
                Err(error)
                    if !blocker_checked
                        && self.revalidate_blocker(path, &error, force, guards).await? =>
                {
                    blocker_checked = true;
                    continue;
                }
                response => response?,
            };
            let is_strict = limit.is_some_and(|it| limit_interval(&mut response, it))
                || sync_policy != SyncPolicy::IfExpired;
            match response {
                QueryResponse::Status(mut status) => {
                    if refreshed
                        && UfsSync::synced_within(&status, started.elapsed())
                        && let Some(freshness) = &mut status.freshness
                    {
                        freshness.age = Some(Duration::ZERO);
                    }
                    // A lookup by key checks the file together with its missing ancestors.
                    let is_checked =
                        by_key_at.is_some_and(|at| UfsSync::synced_within(&status, at.elapsed()));
                    if by_key_at.is_some() {
                        self.ufs_sync.expect_scattered_files();
                    }
                    if refreshed || is_checked {
                        self.ufs_sync.invalidations.record_lookup(path, started);
                        return Ok(status);
                    }
                    let is_outdated = if force {
                        let outcome = self.ufs_sync.refresh_with(&status, true, check).await;
                        outcome.map(|outcome| outcome != SyncOutcome::Unchanged)
                    } else if is_strict {
                        self.ufs_sync.revalidate_strictly(&status, check).await
                    } else {
                        self.ufs_sync.revalidate(&status, check).await
                    };
                    if !is_outdated.map_err(unguarded)? {
                        self.ufs_sync.invalidations.record_lookup(path, started);
                        return Ok(status);
                    }
                    refreshed = true;
                }
                QueryResponse::Absent(absent) => {
                    let missing = absent.dir.join(&absent.name)?;
                    by_key_at = key_request.map(|_| Instant::now());
                    let outcome = if force && !refreshed {
                        let sync = match key_request {
                            Some(request) => {
                                self.ufs_sync.sync_by_key(path, &absent, request, true)
                            }
                            None => self.ufs_sync.sync_missing(&absent, true),
                        };
                        sync.await.map(Some)
                    } else {
                        let by_key = key_request.map(|request| (path, request));
                        self.ufs_sync
                            .revalidate_missing(&absent, by_key, is_strict)
                            .await
                    };
                    match outcome.map_err(unguarded)?.ok_or_else(|| not_found(path))? {
                        SyncOutcome::Updated => {}
                        SyncOutcome::SyncedByPeer if synced_by_peer.as_ref() != Some(&missing) => {
                            synced_by_peer = Some(missing);
                            continue;
                        }
                        SyncOutcome::Unchanged | SyncOutcome::SyncedByPeer => {
                            // The store was checked by path. The directory may
                            // have moved away before that, together with the missing object.
                            if !guards.is_empty()
                                && let QueryResponse::Status(status) =
                                    self.metadata.query_status(path, guards, headers).await?
                            {
                                return Ok(status);
                            }
                            return Err(not_found(path));
                        }
                    }
                    // If the sync has just found the path itself, it needs no further refresh.
                    refreshed |= missing == *path;
                }
                other => return Err(unexpected("querying a path", &other)),
            }
        }
        Err(not_found(path))
    }

    /// Returns the status of a path, with the headers if it is a file (guarantee S8). The `HEAD`
    /// that returns the headers also shows whether the file is a symbolic link.
    pub(crate) async fn stat_with_headers(
        &self,
        path: &FsPath,
        mut sync_policy: SyncPolicy,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        for _ in 0..MAX_HEAD_CHECKS {
            let status = self.lookup(path, sync_policy, guards, true, None).await?;
            if status.is_dir() || status.headers.is_some() {
                return Ok(status);
            }
            let resolved = self.ufs_sync.resolve_headers(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            sync_policy = SyncPolicy::IfExpired;
        }
        let message = "the store no longer has this version of the file, and another change to it \
                       is in progress; retry later";
        Err(FsError::on(ErrorKind::Stale, path, message))
    }

    /// Returns the current status and path of a directory, revalidated as `sync.interval` requires.
    pub(crate) async fn locate(&self, directory: InodeId) -> Result<FileStatus> {
        let status = self.metadata.locate(directory).await?;
        if !status.is_dir() {
            let message = format!("no directory with inode {directory} exists");
            return Err(FsError::new(ErrorKind::NotFound, message));
        }
        let guard = [Guard {
            path: status.path.clone(),
            id: status.id,
        }];
        let outcome = self.ufs_sync.revalidate(&status, HeaderCheck::Skip).await;
        match outcome.map_err(|error| error.unguarded(&guard)) {
            Ok(false) => Ok(status),
            Err(error) if error.kind() != ErrorKind::Moved => Err(error),
            Ok(_) | Err(_) => self.metadata.locate(directory).await,
        }
    }

    /// Handles an `error` such as `AlreadyExists`, caused by an existing entry at or above `path`,
    /// by checking that entry against the store. Returns `true` if the entry may have changed, in
    /// which case the caller should retry. Unless `force` is set, the store is checked only if the
    /// entry's metadata is older than `sync.interval`.
    pub(super) async fn revalidate_blocker(
        &self,
        path: &FsPath,
        error: &FsError,
        force: bool,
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
                let outcome = if force {
                    self.ufs_sync.check_version(&status).await
                } else {
                    self.ufs_sync.refresh(&status, false).await
                };
                let outcome = outcome.map_err(|error| error.unguarded(guards))?;
                return Ok(outcome != SyncOutcome::Unchanged);
            }
        }
        Ok(false)
    }
}
