//! Runs a reader's syncs in a server's own client, under the same locks as a writer's.
//!
//! The server has checked only the reader's grant on the mount in the request. A path in any other
//! mount is therefore reported as missing, whether it exists or not.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{FirstRead, Freshness, ReadStart};
use arustio_meta_client::MetadataClient;
use arustio_types::ErrorKind;
use arustio_types::meta::store_access::{RefreshReport, RefreshRequest, RefreshScope, SyncedKeys};
use arustio_types::meta::{Consistency, FileStatus, Query, QueryResponse};
use futures::FutureExt as _;

use super::directory_times::DirectoryTimes;
use super::entry::EntrySync;
use super::found::{FoundEntry, Wanted};
use super::heads::HeadResolver;
use super::key_page::{KeyPageRequest, KeyPageSync};
use super::listing::{DirSync, LoadResult};
use super::merge::HeaderCheck;
use super::outage::{OutageDetector, StoreNeed};
use super::revalidate::{LookupRequest, Revalidator};
use super::walk::WalkScope;

/// Executes the requests of [`SyncDelegator`](super::delegate::SyncDelegator).
#[derive(Debug)]
pub(crate) struct ReaderSync {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) revalidator: Arc<Revalidator>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) dir_sync: Arc<DirSync>,
    pub(super) key_pages: Arc<KeyPageSync>,
    pub(super) heads: Arc<HeadResolver>,
    pub(super) directory_times: Arc<DirectoryTimes>,
    pub(super) outages: Arc<OutageDetector>,
}

impl ReaderSync {
    /// Executes a reader's request. The caller must have checked the reader's grant on its mount.
    pub(crate) async fn refresh_for_reader(
        &self,
        request: &RefreshRequest,
    ) -> Result<RefreshReport> {
        let scope = request.scope;
        let status = match self.stat_in_mount(request).await? {
            Some(QueryResponse::Status(status)) => status,
            Some(QueryResponse::Absent(_)) => return self.find_unknown(request).await,
            _ => return Ok(RefreshReport::default()),
        };
        let is_current = request.hint.since.is_some();
        let revalidate = async |headers| {
            if is_current {
                self.revalidator.check_current(&status, headers).await
            } else {
                self.revalidator.revalidate(&status, headers).await
            }
        };
        match scope {
            RefreshScope::ExpiredEntry | RefreshScope::File => {
                revalidate(HeaderCheck::IfRecorded).await?;
            }
            RefreshScope::Entry if is_current => {
                self.revalidator
                    .check_strictly(&status, HeaderCheck::IfRecorded)
                    .await?;
            }
            RefreshScope::Entry => {
                self.entry_sync.refresh(&status, true).await?;
            }
            RefreshScope::Headers if status.time_unknown => {
                self.directory_times.resolve(&mut status.clone()).await;
            }
            RefreshScope::Headers => {
                let was_expired = revalidate(HeaderCheck::Record).await?;
                if status.headers.is_none() {
                    self.heads.resolve_headers(&status.path).await?;
                } else if !was_expired && status.is_checksum_unknown() {
                    self.heads.resolve_checksum(&status).await?;
                }
            }
            RefreshScope::Link(following) => {
                self.heads
                    .link_checks
                    .add_credits(&status.path, following as usize);
                let check = || self.heads.resolve_link(&status.path).boxed();
                let checked = self
                    .outages
                    .unless_outage(request.mount, &status.path, StoreNeed::Objects, check)
                    .await?;
                let message =
                    "cannot check for a link, because the store does not respond; retry later";
                checked
                    .ok_or_else(|| FsError::on(ErrorKind::Unavailable, &status.path, message))?;
            }
            _ if !status.is_dir() => return Ok(RefreshReport::default()),
            RefreshScope::Directory(max_age) | RefreshScope::Tree(max_age) => {
                return Box::pin(self.list_for_reader(request, &status, max_age)).await;
            }
            RefreshScope::Keys {
                limit,
                is_recursive,
            } => {
                let page = self.key_pages.sync(KeyPageRequest {
                    mount: request.mount,
                    dir: status.path,
                    prefix: request.hint.name_prefix.clone(),
                    after: request.hint.start_after.clone(),
                    limit,
                    is_recursive,
                });
                return Ok(RefreshReport {
                    exists: true,
                    keys: Some(page.await?),
                    ..RefreshReport::default()
                });
            }
        }
        Ok(RefreshReport {
            exists: true,
            ..RefreshReport::default()
        })
    }

    /// Looks up a path that the namespace lacks, and reports its status as the reader sees it.
    async fn find_unknown(&self, request: &RefreshRequest) -> Result<RefreshReport> {
        let freshness = if request.hint.since.is_some() {
            Freshness::Normal
        } else {
            Freshness::Recent
        };
        let mut lookup = LookupRequest::new(&request.path, freshness, &[]);
        lookup.headers = true;
        match request.scope {
            RefreshScope::Entry => lookup.freshness = Freshness::Refresh,
            RefreshScope::File => lookup.wanted = Wanted::File(FirstRead::Unknown),
            _ => {}
        }
        let mut report = RefreshReport::default();
        match Box::pin(self.revalidator.find(lookup)).await {
            Ok(FoundEntry { mut status, .. }) if status.mount == Some(request.mount) => {
                if let Some(freshness) = &mut status.freshness {
                    freshness.read_only = true;
                }
                report.exists = true;
                report.status = Some(Box::new(status));
            }
            // The reader's own query reports the file that is in the way.
            Err(error) if error.kind() == ErrorKind::NotADirectory => report.exists = true,
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => {}
        }
        Ok(report)
    }

    async fn list_for_reader(
        &self,
        request: &RefreshRequest,
        dir: &FileStatus,
        max_age: Duration,
    ) -> Result<RefreshReport> {
        let RefreshRequest { mount, hint, .. } = request;
        let start = hint.since.map(ReadStart::from_since);
        let scope = match request.scope {
            RefreshScope::Tree(_) => WalkScope::Tree,
            _ => WalkScope::Entries,
        };
        let locked =
            self.dir_sync
                .lock_for_listing(*mount, dir, max_age, start.clone(), scope, hint);
        let loaded = match (locked.await?, scope) {
            (None, _) => LoadResult::default(),
            (Some((dir, lock)), WalkScope::Tree) => {
                self.dir_sync.load_tree_locked(dir, lock).await?
            }
            (Some((dir, lock)), WalkScope::Entries) => {
                self.dir_sync.load_part_locked(dir, lock, hint).await?
            }
        };
        let summary = loaded.summary;
        let has_unusable = start.as_ref().is_some_and(ReadStart::has_unusable);
        Ok(RefreshReport {
            exists: true,
            added: summary.added,
            changed: summary.changed,
            removed: summary.removed,
            directories: summary.directories,
            unusable: summary.unusable.max(has_unusable.into()),
            status: None,
            keys: loaded.stopped_at.map(|end| SyncedKeys {
                end: Some(end),
                ..SyncedKeys::default()
            }),
            since: start.and_then(|it| it.instant()),
        })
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
