//! Undoes renames and deletes that the store rejects, at an operator's request (U4).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arustio_types::meta::effect::EffectKind;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, UfsKey};
use tokio::time::Instant;

use super::EffectRunner;
use super::execute::EffectOrigin;
use super::pending::{POLL_BACKOFF, PendingOpEntry};
use crate::error::{FsError, Result};
use crate::fs::PendingReport;
use crate::metadata::unexpected;

impl EffectRunner {
    /// Retries the pending renames and deletes at or under `scope`, and undoes those that the store
    /// still rejects. Waits up to `pending_wait` for those that another client is executing.
    pub(crate) async fn undo_pending(self: &Arc<Self>, scope: &FsPath) -> Result<PendingReport> {
        let mut items = self.pending_under(scope).await?;
        items.retain(PendingOpEntry::is_work);
        if items.is_empty() {
            let message = "no rename or delete is pending at or under this path; use an old or a \
                           new path from `arustio fs pending`";
            return Err(FsError::on(ErrorKind::NotFound, scope, message));
        }
        let report = self.undo_items(scope, items).await;
        self.restore_hidden_entries().await;
        report
    }

    async fn undo_items(
        self: &Arc<Self>,
        scope: &FsPath,
        mut items: Vec<PendingOpEntry>,
    ) -> Result<PendingReport> {
        let (mut report, mut failed) = (PendingReport::default(), HashSet::new());
        let mut waiting_since = None;
        for round in 0.. {
            let mut in_progress = 0;
            self.take_over_all(EffectOrigin::UNDO, items, |work, result| {
                let failures = report.failed.len();
                in_progress += usize::from(work.add_result(result, &mut report).is_some());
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
                (self.waits.notice)(&format!(
                    "waiting for operations that another client is executing, at most {seconds} s"
                ));
            }
            tokio::time::sleep(POLL_BACKOFF.delay(round)).await;
            // The other client may have expanded a directory's move into further effects.
            items = self.pending_under(scope).await?;
            items.retain(|work| work.is_work() && !failed.contains(&work.pending_op));
        }
        let lost = self.pending_under(scope).await?.into_iter();
        report.lost = (lost.filter(|lost| !lost.is_work()).map(|lost| lost.item)).collect();
        Ok(report)
    }

    /// Returns the pending renames, deletes of single objects and reports of lost files whose old or
    /// new path is at or under `scope`.
    async fn pending_under(&self, scope: &FsPath) -> Result<Vec<PendingOpEntry>> {
        let mut items = self.pending_items().await?;
        let mounts = self
            .metadata
            .checked_query(Query::Mounts, Consistency::Linearizable);
        let roots: HashMap<_, _> = match mounts.await? {
            QueryResponse::Mounts(mounts) => (mounts.into_iter())
                .map(|mount| (mount.id, mount.spec.path))
                .collect(),
            other => return Err(unexpected("listing the mounts", &other)),
        };
        let covers = |path: &FsPath| path.starts_with(scope);
        items.retain(|work| match &work.effect {
            Some(
                EffectKind::Rename {
                    old_path, new_path, ..
                }
                | EffectKind::LostFile {
                    old_path, new_path, ..
                },
            ) => covers(old_path) || covers(new_path),
            Some(EffectKind::RenameTree(tree)) => covers(&tree.old_path) || covers(&tree.new_path),
            Some(EffectKind::Delete { key, .. }) => (roots.get(&work.mount))
                .and_then(|root| path_of(root, key))
                .is_some_and(|path| covers(&path)),
            Some(EffectKind::DeleteTree { .. } | EffectKind::PutMarker { .. }) | None => false,
        });
        Ok(items)
    }
}

/// Returns the path of the object `key` in the mount at `root`, or `None` if it has no valid path.
pub(super) fn path_of(root: &FsPath, key: &UfsKey) -> Option<FsPath> {
    root.join_relative(key.as_str().trim_end_matches('/')).ok()
}
