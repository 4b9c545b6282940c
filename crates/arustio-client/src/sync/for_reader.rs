//! Runs a reader's syncs in a server's own client, under the same locks as a writer's.
//!
//! The server has checked only the reader's grant on the mount in the request. A path in any other
//! mount is therefore reported as missing, whether it exists or not. No regular file's data is read.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{FirstRead, Freshness};
use arustio_meta_client::MetadataClient;
use arustio_types::ErrorKind;
use arustio_types::meta::store_access::{RefreshReport, RefreshRequest, RefreshScope};
use arustio_types::meta::{Consistency, FileStatus, Query, QueryResponse};
use futures::FutureExt as _;

use super::directory_times::DirectoryTimes;
use super::entry::EntrySync;
use super::found::{FoundEntry, Wanted};
use super::heads::HeadResolver;
use super::listing::{DirSync, is_listable_in_outage};
use super::merge::HeaderCheck;
use super::outage::OutageDetector;
use super::revalidate::{LookupRequest, Revalidator};
use crate::control::SyncSummary;

/// Executes the requests of [`SyncDelegator`](super::delegate::SyncDelegator).
#[derive(Debug)]
pub(crate) struct ReaderSync {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) revalidator: Arc<Revalidator>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) dir_sync: Arc<DirSync>,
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
        let mut summary = SyncSummary::default();
        match scope {
            RefreshScope::ExpiredEntry | RefreshScope::File => {
                self.revalidator
                    .revalidate(&status, HeaderCheck::IfRecorded)
                    .await?;
            }
            RefreshScope::Entry => {
                self.entry_sync.refresh(&status, true).await?;
            }
            RefreshScope::Headers if status.time_unknown => {
                self.directory_times.resolve(&mut status.clone()).await;
            }
            RefreshScope::Headers => {
                let was_expired = self
                    .revalidator
                    .revalidate(&status, HeaderCheck::Record)
                    .await?;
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
                    self.outages
                        .unless_outage(request.mount, &status.path, sync)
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
            status: None,
        })
    }

    /// Looks up a path that the namespace lacks, and reports its status as the reader sees it.
    async fn find_unknown(&self, request: &RefreshRequest) -> Result<RefreshReport> {
        let mut lookup = LookupRequest::new(&request.path, Freshness::Normal, &[]);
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
    ) -> Result<SyncSummary> {
        let Some((dir, lock)) = self
            .dir_sync
            .lock_for_listing(request.mount, dir, max_age, &request.hint)
            .await?
        else {
            return Ok(SyncSummary::default());
        };
        let loaded = match request.scope {
            RefreshScope::Tree(_) => self.dir_sync.load_tree_locked(dir, lock).await?,
            _ => self.dir_sync.load_dir_locked(dir, lock, false).await?,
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
