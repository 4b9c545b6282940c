//! Undoes renames and deletes that the store rejects, at an operator's request.

use std::collections::HashSet;
use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_meta_client::MetadataClient;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::effect::{EffectKind, ObjectRename};
use arustio_types::{ErrorKind, FsPath};
use tokio::time::Instant;

use super::origin::EffectOrigin;
use super::pending::{self, PendingOpEntry};
use super::recovery::{Recovery, add_result};
use super::undo_log::UndoLog;
use super::wait::POLL_BACKOFF;
use super::wait_policy::WaitPolicy;
use crate::control::PendingReport;
use crate::sync::entry::EntrySync;

/// Runs an operator's undo requests, one at a time.
#[derive(Debug)]
pub(crate) struct UndoRequests {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) recovery: Arc<Recovery>,
    pub(super) waits: Arc<WaitPolicy>,
    pub(super) undo_log: Arc<UndoLog>,
    /// Held by a request, so that `undo_log` does not mix the paths of concurrent requests.
    pub(super) request: tokio::sync::Mutex<()>,
}

impl UndoRequests {
    /// Retries the pending renames and deletes at or under `scope`, and undoes those that the store
    /// still rejects. Waits up to `pending_wait` for those that another client is executing.
    pub(crate) async fn run(&self, scope: &FsPath) -> Result<PendingReport> {
        let _request = self.request.lock().await;
        // A canceled request leaves its paths behind.
        self.undo_log.restored.lock().clear();
        let mut items = self.pending_under(scope).await?;
        items.retain(PendingOpEntry::is_work);
        if items.is_empty() {
            let message = "nothing can be undone at or under this path; use a path that `arustio fs \
                           pending` lists, which is the old name if a file was already copied";
            return Err(FsError::on(ErrorKind::NotFound, scope, message));
        }
        let report = self.undo_items(scope, items).await;
        self.undo_log.uncertain.sync(&self.entry_sync).await;
        let restored = self.take_restored().await;
        Ok(PendingReport {
            restored,
            ..report?
        })
    }

    async fn undo_items(
        &self,
        scope: &FsPath,
        mut items: Vec<PendingOpEntry>,
    ) -> Result<PendingReport> {
        let mut report = PendingReport::default();
        let mut failed = HashSet::new();
        let mut waiting_since = None;
        for round in 0.. {
            let mut in_progress = 0;
            self.recovery
                .take_over_all(EffectOrigin::Operator, items, |work, result| {
                    let failures = report.failed.len();
                    in_progress += usize::from(add_result(&work, result, &mut report).is_some());
                    if report.failed.len() > failures {
                        failed.insert(work.pending_op);
                    }
                })
                .await;
            report.seen = report.finished + report.failed.len() + in_progress;
            let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
            if in_progress == 0 || waited >= self.waits.pending_wait {
                break;
            }
            if round == 0 {
                let seconds = self.waits.pending_wait.as_secs();
                self.waits.notify(&format!(
                    "waiting for operations that another client is executing, at most {seconds} s"
                ));
            }
            tokio::time::sleep(POLL_BACKOFF.delay(round)).await;
            // The other client may have expanded a directory's move into further effects.
            items = self.pending_under(scope).await?;
            items.retain(|work| work.is_work() && !failed.contains(&work.pending_op));
        }
        report.lost = pending::lost_files(self.pending_under(scope).await?);
        Ok(report)
    }

    /// Returns the effects that can be undone, and the reports of lost files, whose old or
    /// new path is at or under `scope`. Fails if `scope` is inside a large move, whose remaining files
    /// have no effects yet.
    async fn pending_under(&self, scope: &FsPath) -> Result<Vec<PendingOpEntry>> {
        let covers = |path: &FsPath| path.starts_with(scope);
        let mut found = Vec::new();
        for work in pending::list_with_paths(&self.metadata).await? {
            let is_covered = match &work.effect {
                Some(
                    EffectKind::Rename(ObjectRename {
                        old_path, new_path, ..
                    })
                    | EffectKind::LostFile {
                        old_path, new_path, ..
                    },
                ) => covers(old_path) || covers(new_path),
                Some(EffectKind::RenameTree(tree)) => {
                    let old = &tree.old_path;
                    let new = &tree.new_path;
                    let is_covered = covers(old) || covers(new);
                    if !is_covered && (scope.starts_with(old) || scope.starts_with(new)) {
                        let message = format!(
                            "the move of {old} to {new} is unfinished and can be undone only as a \
                             whole; use one of those paths"
                        );
                        return Err(FsError::on(ErrorKind::InvalidArgument, scope, message));
                    }
                    is_covered
                }
                Some(EffectKind::Delete { .. } | EffectKind::PutMarker { .. }) => {
                    FsPath::new(&work.item.subject).is_ok_and(|path| covers(&path))
                }
                Some(EffectKind::DeleteTree { .. }) | None => false,
            };
            found.extend(is_covered.then_some(work));
        }
        Ok(found)
    }

    /// Returns the restored paths in order, except for those that still have no entry.
    async fn take_restored(&self) -> Vec<FsPath> {
        let paths = std::mem::take(&mut *self.undo_log.restored.lock());
        let mut restored = Vec::new();
        for path in paths {
            match self.metadata.query_stat(&path).await {
                Ok(QueryResponse::Absent(_)) => self.waits.notify(&format!(
                    "{path} is still missing: its object was deleted in the store, or the pending \
                     move of a directory above it hides it"
                )),
                _ => restored.push(path),
            }
        }
        restored.sort();
        restored
    }
}
