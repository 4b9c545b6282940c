//! Implements [`FileSystem::delete_files`](crate::FileSystem::delete_files): batches first, then
//! the targets that need their own requests, and then the directories that have become empty.

use std::collections::BTreeSet;
use std::sync::Arc;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::{
    DeleteOptions, DeleteOutcome, DeleteTarget, FileSystem as _, Freshness, StatOptions,
};
use arustio_client_core::telemetry::timing;
use arustio_types::{ErrorKind, FsPath};
use arustio_ufs::MAX_DELETES_PER_BATCH;
use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use tracing::Instrument as _;

use super::Client;

/// The number of targets of one batch that are deleted individually at the same time. Each can wait
/// for a writer.
const MAX_CONCURRENT_DELETES: usize = 128;
/// The number of attempts to delete a target that other clients keep replacing.
const MAX_ATTEMPTS: usize = 16;

/// The directories that the deletes of one batch may have left empty.
type TouchedDirs = Mutex<BTreeSet<FsPath>>;

impl Client {
    pub(super) async fn delete_targets(
        &self,
        targets: Vec<DeleteTarget>,
        top: Option<&FsPath>,
    ) -> Vec<Result<DeleteOutcome>> {
        let mut sorted = Vec::from_iter(targets.into_iter().enumerate());
        sorted.sort_by_cached_key(|(_, target)| target.path_key());
        let mut results = Vec::with_capacity(sorted.len());
        let mut outage: Option<FsError> = None;
        for chunk in sorted.chunks(MAX_DELETES_PER_BATCH) {
            let batch: Arc<[_]> = chunk.iter().map(|(_, target)| target.clone()).collect();
            let outcomes = match &outage {
                // Every further batch would wait for the whole timeout again.
                Some(error) => vec![Err(error.clone()); batch.len()],
                None => self.delete_chunk(&batch, top).await,
            };
            let is_outage = |it: &Result<_>| it.as_ref().is_err_and(FsError::is_outage);
            if outcomes.iter().all(is_outage) {
                outage = outcomes.first().and_then(|it| it.clone().err());
            }
            for ((index, target), outcome) in chunk.iter().zip(outcomes) {
                let describe = |error: FsError| error.at(&target.path).during("remove");
                results.push((*index, outcome.map_err(describe)));
            }
        }
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    async fn delete_chunk(
        &self,
        targets: &Arc<[DeleteTarget]>,
        top: Option<&FsPath>,
    ) -> Vec<Result<DeleteOutcome>> {
        let paths = Vec::from_iter(targets.iter().map(|target| target.path.clone()));
        let services = Arc::clone(&self.services);
        let batch = Arc::clone(targets);
        let batch_top = top.cloned();
        let work = async move {
            let deleter = &services.namespace.batch_deleter;
            deleter.delete_batch(&batch, batch_top.as_ref()).await
        };
        let deleted = self.tasks().change(&paths, work.boxed());
        let mut report = match deleted
            .instrument(timing::operation("delete", &paths[0]))
            .await
        {
            Ok(report) => report,
            Err(error) => return vec![Err(error); targets.len()],
        };
        let dirs = Mutex::new(report.dirs);
        // Some stores keep a directory until its entries are deleted, so markers come last.
        for is_marker in [false, true] {
            let mut deletes = Vec::new();
            for (index, target) in targets.iter().enumerate() {
                if target.is_marker == is_marker && !report.results.contains_key(&index) {
                    let delete = self.delete_target(target, &dirs);
                    deletes.push(async move { (index, delete.await) }.boxed());
                }
            }
            let deletes = stream::iter(deletes).buffer_unordered(MAX_CONCURRENT_DELETES);
            report.results.extend(deletes.collect::<Vec<_>>().await);
        }
        if let Some(top) = top {
            let dirs = dirs.into_inner();
            let pages = report.pages;
            let pruned = self.change(top, |it, top| async move {
                it.namespace.pruner.prune_dirs(dirs, &top, &pages).await
            });
            if let Err(error) = pruned.await {
                // The targets have been deleted, and a sync removes such directories too.
                tracing::debug!(%error, "cannot remove the directories that deletes have emptied");
            }
        }
        let results = (0..targets.len()).filter_map(|index| report.results.remove(&index));
        results.collect()
    }

    /// Deletes one target, and waits for the pending operations on its key.
    async fn delete_target(
        &self,
        target: &DeleteTarget,
        dirs: &TouchedDirs,
    ) -> Result<DeleteOutcome> {
        for attempt in 0..MAX_ATTEMPTS {
            let deleted = if target.is_marker {
                self.try_delete_marker(target, dirs).await
            } else {
                // A delete checks the store itself, so an outdated status only costs an attempt.
                let freshness = if attempt == 0 {
                    Freshness::StaleOk
                } else {
                    Freshness::Refresh
                };
                self.try_delete_file(target, StatOptions::new().freshness(freshness), dirs)
                    .await
            };
            match deleted {
                Ok(Some(outcome)) => return Ok(outcome),
                Err(error) if is_not_found(&error) => return Ok(DeleteOutcome::Missing),
                Err(error) if error.kind() != ErrorKind::Moved => return Err(error),
                // The entry was replaced or removed, possibly long ago and only in the store.
                Ok(None) | Err(_) => {}
            }
        }
        let message = "other clients keep replacing it; retry the delete";
        Err(FsError::on(ErrorKind::Conflict, &target.path, message))
    }

    /// Deletes the file of `target`, but never a directory. Returns `None` if it has to be looked up
    /// again.
    async fn try_delete_file(
        &self,
        target: &DeleteTarget,
        options: StatOptions,
        dirs: &TouchedDirs,
    ) -> Result<Option<DeleteOutcome>> {
        let path = &target.path;
        let is_current = options.freshness == Freshness::Refresh;
        match self.stat(path, options).await {
            Ok(file) if !file.is_dir() && target.accepts(&file) => {
                dirs.lock().extend(path.parent());
                let guard = file.guard();
                let mut options = DeleteOptions::new().guards(vec![guard]);
                options.version = file.source.map(|source| source.version);
                self.delete(path, options).await?;
                Ok(Some(DeleteOutcome::Deleted))
            }
            Err(error) if !is_not_found(&error) => Err(error),
            _ if !is_current => Ok(None),
            Ok(file) if !file.is_dir() => Ok(Some(DeleteOutcome::Kept(Box::new(file)))),
            Ok(dir) => {
                self.confirm_no_hidden_file(&dir).await?;
                Ok(Some(DeleteOutcome::Missing))
            }
            Err(error) => {
                // The object of an earlier, failed delete can still be in the store.
                let is_absent =
                    error.kind() != ErrorKind::NotFound || self.confirm_absent(path).await?;
                Ok(is_absent.then_some(DeleteOutcome::Missing))
            }
        }
    }

    async fn try_delete_marker(
        &self,
        target: &DeleteTarget,
        dirs: &TouchedDirs,
    ) -> Result<Option<DeleteOutcome>> {
        let path = &target.path;
        if target.condition.is_some() {
            let dir = self
                .stat(path, StatOptions::new().freshness(Freshness::Refresh))
                .await?;
            if !self.has_marker(&dir).await? {
                return Ok(Some(DeleteOutcome::Missing));
            }
            if !target.accepts(&dir) {
                return Ok(Some(DeleteOutcome::Kept(Box::new(dir))));
            }
        }
        self.delete_marker(path).await?;
        dirs.lock().insert(path.clone());
        Ok(Some(DeleteOutcome::Deleted))
    }
}
