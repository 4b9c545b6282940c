//! Refreshes metadata on behalf of a reader (A11).
//!
//! A reader can neither list the store nor merge. It decides when a refresh is needed like any
//! other client, and then calls [`UfsSync::delegate`]. The server runs
//! [`UfsSync::refresh_for_reader`] in its own client, which takes the same sync locks as a writer.
//!
//! The server has checked only the reader's grant on the mount in the request. A path in any other
//! mount is therefore reported as missing, whether it exists or not.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::query::Absent;
use arustio_types::meta::status::is_within;
use arustio_types::meta::store_access::{ListingHint, RefreshReport, RefreshRequest, RefreshScope};
use arustio_types::meta::sync::SyncUnit;
use arustio_types::meta::{Consistency, FileStatus, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, MountId, UfsKey};
use arustio_ufs::{KeyLocation, UfsError};
use futures::FutureExt as _;

use super::revalidate::is_listable_in_outage;
use super::{EntryCheck, HeaderCheck, SyncDir, SyncOutcome, UfsSync, max_age_of_absence};
use crate::error::{FsError, Result, not_found};
use crate::fs::{KeyRequest, SyncSummary};

/// How often a listing that a server is running counts as progress (M14).
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl UfsSync {
    /// Requests that a server refresh `path`, which is in `mount`, and waits for the result.
    pub(crate) async fn delegate(
        &self,
        mount: MountId,
        path: &FsPath,
        scope: RefreshScope,
    ) -> Result<RefreshReport> {
        self.delegate_with(mount, path, scope, ListingHint::default())
            .await
    }

    /// Requests a refresh like [`delegate`](Self::delegate), with the context of a listing.
    pub(crate) async fn delegate_with(
        &self,
        mount: MountId,
        path: &FsPath,
        scope: RefreshScope,
        hint: ListingHint,
    ) -> Result<RefreshReport> {
        let refresh = || {
            self.metadata.refresh(RefreshRequest {
                id: self.entropy.bits() as u64,
                mount,
                path: path.clone(),
                scope,
                hint: hint.clone(),
            })
        };
        let retry = &self.mounts.retry;
        // A check for a link must not delay cached reads during an outage (R10).
        if retry.timeout.is_zero() || matches!(scope, RefreshScope::Link(_)) {
            return refresh().await;
        }
        // The server retries only briefly. Unlike its own failures, those of a store have a path.
        let attempt = || async {
            match refresh().await {
                Err(error) if error.is_outage() && error.path().is_some() => {
                    Err(UfsError::Unavailable {
                        at: KeyLocation::new(&path.as_str().into(), &UfsKey::default()),
                        cause: error.message().to_owned(),
                        in_doubt: false,
                    })
                }
                result => Ok(result),
            }
        };
        let retried = retry.run_delegated(self.entropy.bits() as u64, attempt);
        let mut retried = retried.boxed();
        // A large listing takes minutes. The server fails it if the store stops responding.
        let is_listing = matches!(scope, RefreshScope::Directory(_) | RefreshScope::Tree(_));
        let result = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut retried).await {
                Ok(result) => break result,
                Err(_) if is_listing => self.mounts.record_progress(Some(mount)),
                Err(_) => {}
            }
        };
        result.map_err(|error| FsError::from_store(error).at(path))?
    }

    /// Requests that a server [look up](Self::sync_by_key) the file `path`, because a reader has no
    /// URL for an unknown key. With `may_list`, the server lists a page of the following keys first,
    /// which leaves their data to the loaders.
    pub(super) async fn delegate_by_key(
        &self,
        mount: MountId,
        path: &FsPath,
        request: KeyRequest,
        may_list: bool,
    ) -> Result<RefreshReport> {
        self.reader_credit.earn(1);
        let hint = ListingHint {
            skips_neighbors: !may_list,
            ..ListingHint::default()
        };
        self.delegate_with(mount, path, RefreshScope::Key(request), hint)
            .await
    }

    /// Requests that a server list `dir`, and returns what changed.
    pub(super) async fn delegate_listing(
        &self,
        dir: &SyncDir,
        scope: RefreshScope,
    ) -> Result<SyncSummary> {
        let report = self.delegate(dir.mount, &dir.path, scope).await?;
        if !report.exists {
            return Err(not_found(&dir.path));
        }
        Ok(SyncSummary {
            added: report.added,
            changed: report.changed,
            removed: report.removed,
            directories: report.directories,
            unusable: report.unusable,
        })
    }

    /// Executes a reader's request. The caller must have checked the reader's grant on its mount.
    pub(crate) async fn refresh_for_reader(
        self: &Arc<Self>,
        request: &RefreshRequest,
    ) -> Result<RefreshReport> {
        let scope = request.scope;
        let force = scope == RefreshScope::Entry;
        let status = match self.stat_in_mount(request).await? {
            Some(QueryResponse::Status(status)) => status,
            Some(QueryResponse::Absent(absent)) => {
                if let RefreshScope::Key(key_request) = scope {
                    return Ok(RefreshReport {
                        exists: self.find_for_reader(request, key_request, absent).await?,
                        ..RefreshReport::default()
                    });
                }
                let outcome = if force {
                    Some(self.sync_missing(&absent, true).await?)
                } else {
                    self.revalidate_missing(&absent, None, false).await?
                };
                let exists = outcome.is_some_and(|it| it != SyncOutcome::Unchanged)
                    && matches!(
                        self.stat_in_mount(request).await?,
                        Some(QueryResponse::Status(_))
                    );
                return Ok(RefreshReport {
                    exists,
                    ..RefreshReport::default()
                });
            }
            _ => return Ok(RefreshReport::default()),
        };
        let mut summary = SyncSummary::default();
        let mut outcome = None;
        let check = |headers| EntryCheck {
            may_list: !request.hint.skips_neighbors,
            ..EntryCheck::new(Duration::ZERO, headers)
        };
        match scope {
            RefreshScope::ExpiredEntry | RefreshScope::Key(_) => {
                let check = check(HeaderCheck::IfRecorded);
                outcome = self.revalidate_with(&status, check).await?;
            }
            RefreshScope::Entry => {
                self.refresh(&status, true).await?;
            }
            RefreshScope::Headers => {
                let check = check(HeaderCheck::Record);
                outcome = self.revalidate_with(&status, check).await?;
                if status.headers.is_none() {
                    self.resolve_headers(&status.path).await?;
                } else if outcome.is_none() && status.is_checksum_unknown() {
                    self.resolve_checksum(&status).await?;
                }
            }
            RefreshScope::Link(following) => {
                self.link_checks
                    .add_credits(&status.path, following as usize);
                let check = || self.resolve_link(&status.path).boxed();
                let checked = self
                    .unless_outage(request.mount, &status.path, check)
                    .await?;
                let message =
                    "cannot check for a link, because the store does not respond; retry later";
                checked
                    .ok_or_else(|| FsError::on(ErrorKind::Unavailable, &status.path, message))?;
            }
            RefreshScope::Directory(max_age) | RefreshScope::Tree(max_age) if status.is_dir() => {
                let sync = || self.list_for_reader(request, &status, max_age).boxed();
                summary = if is_listable_in_outage(&status) && !max_age.is_zero() {
                    self.unless_outage(request.mount, &status.path, sync)
                        .await?
                        .unwrap_or_default()
                } else {
                    sync().await?
                };
            }
            RefreshScope::Directory(_) | RefreshScope::Tree(_) => {
                return Ok(RefreshReport::default());
            }
        }
        Ok(RefreshReport {
            exists: true,
            added: summary.added,
            changed: summary.changed,
            removed: summary.removed,
            directories: summary.directories,
            unusable: summary.unusable,
            listed_neighbors: outcome == Some(SyncOutcome::SyncedByPeer),
            cached_bytes: 0,
        })
    }

    /// Executes [`delegate_by_key`](Self::delegate_by_key), and returns whether the file may exist.
    async fn find_for_reader(
        &self,
        request: &RefreshRequest,
        key_request: KeyRequest,
        mut absent: Absent,
    ) -> Result<bool> {
        let mounted = self.mounts.mounted(request.mount).await?;
        let lookup = self.lookup_in_run(&mounted, &absent)?;
        if !request.hint.skips_neighbors && lookup.unit == Some(SyncUnit::Range) {
            let check = EntryCheck::new(max_age_of_absence(&absent), HeaderCheck::Skip);
            let list = || self.sync_entry(&mounted, absent.dir_inode, lookup.clone(), None, check);
            self.unless_outage(request.mount, &request.path, list)
                .await?;
            match self.stat_in_mount(request).await? {
                Some(QueryResponse::Absent(now)) => absent = now,
                _ => return Ok(true),
            }
        } else if is_within(absent.age, max_age_of_absence(&absent)) {
            let recheck = self.recheck_by_key(&mounted, &request.path, &absent, key_request);
            return Ok(recheck
                .await?
                .is_some_and(|it| it != SyncOutcome::Unchanged));
        }
        let by_key = Some((&request.path, key_request));
        let outcome = self.revalidate_missing(&absent, by_key, false).await?;
        Ok(outcome.is_some_and(|it| it != SyncOutcome::Unchanged))
    }

    async fn list_for_reader(
        &self,
        request: &RefreshRequest,
        dir: &FileStatus,
        max_age: Duration,
    ) -> Result<SyncSummary> {
        let Some((dir, lock)) = self
            .lock_for_listing(request.mount, dir, max_age, &request.hint)
            .await?
        else {
            return Ok(SyncSummary::default());
        };
        let loaded = match request.scope {
            RefreshScope::Tree(_) => self.load_tree_locked(dir, lock).await?,
            _ => self.load_dir_locked(dir, lock, false).await?,
        };
        Ok(loaded.summary)
    }

    /// Queries the namespace for the request's path. Returns `None` unless the path is in the
    /// request's mount.
    async fn stat_in_mount(&self, request: &RefreshRequest) -> Result<Option<QueryResponse>> {
        let query = Query::Stat {
            path: request.path.clone(),
            guards: Vec::new(),
            headers: true,
        };
        let response = self
            .metadata
            .query(query, Consistency::Linearizable)
            .await?;
        let mount = match &response {
            QueryResponse::Status(status) => status.mount,
            QueryResponse::Absent(absent) => absent.mount,
            _ => None,
        };
        Ok((mount == Some(request.mount)).then_some(response))
    }
}
