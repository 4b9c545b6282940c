//! Refreshes metadata on behalf of a reader (A11).
//!
//! A reader can neither list the store nor merge. It decides when a refresh is needed like any
//! other client, and then calls [`UfsSync::delegate`]. The server runs
//! [`UfsSync::refresh_for_reader`] in its own client, which takes the same sync locks as a writer.
//!
//! The server has checked only the reader's grant on the mount in the request. A path in any other
//! mount is therefore reported as missing, whether it exists or not.

use arustio_types::meta::store_access::{RefreshReport, RefreshRequest, RefreshScope};
use arustio_types::meta::sync::SyncTarget;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{FsPath, MountId};

use super::{HeaderCheck, SyncDir, SyncOutcome, UfsSync};
use crate::error::{Result, not_found};
use crate::fs::SyncSummary;

impl UfsSync {
    /// Requests that a server refresh `path`, which is in `mount`, and waits for the result.
    pub(crate) async fn delegate(
        &self,
        mount: MountId,
        path: &FsPath,
        scope: RefreshScope,
    ) -> Result<RefreshReport> {
        let request = RefreshRequest {
            id: self.entropy.bits() as u64,
            mount,
            path: path.clone(),
            scope,
        };
        let report = self.metadata.refresh(request).await?;
        self.freshness.record_delegated_sync();
        Ok(report)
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
        &self,
        request: &RefreshRequest,
    ) -> Result<RefreshReport> {
        let generation = self.generation();
        let scope = request.scope;
        let force = scope == RefreshScope::Entry;
        let status = match self.stat_in_mount(request).await? {
            Some(QueryResponse::Status(status)) => status,
            Some(QueryResponse::Absent(absent)) => {
                let outcome = self.sync_missing(&absent, generation, force).await?;
                let exists = outcome != SyncOutcome::Unchanged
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
        match scope {
            RefreshScope::ExpiredEntry | RefreshScope::Entry => {
                self.refresh(&status, force).await?;
            }
            RefreshScope::Headers => {
                self.refresh_with(&status, false, HeaderCheck::Record)
                    .await?;
                if status.headers.is_none() {
                    self.resolve_headers(&status.path).await?;
                }
            }
            RefreshScope::Link(following) => {
                self.link_checks
                    .add_credits(&status.path, following as usize);
                self.resolve_link(&status.path).await?;
            }
            RefreshScope::Directory(max_age) | RefreshScope::Tree(max_age) if status.is_dir() => {
                let target = SyncTarget {
                    dir: status.inode,
                    name: None,
                };
                if let Some(lock) = self.acquire_lock(target, max_age).await? {
                    let dir = SyncDir {
                        path: status.path.clone(),
                        inode: status.inode,
                        mount: request.mount,
                        seen: lock.seen,
                        status: Some(status),
                        restamp: false,
                    };
                    let loaded = match scope {
                        RefreshScope::Tree(_) => self.load_tree_locked(dir, lock).await?,
                        _ => self.load_dir_locked(dir, lock, false).await?,
                    };
                    summary = loaded.summary;
                }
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
