//! Executes the effects of a rename: copies each object to its new key and records the copy (U4).
//!
//! The old object is returned to the parent module, which deletes it together with others.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::PendingOn;
use arustio_types::meta::effect::{Effect, EffectKind, MoveProgress};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{
    Classify, ErrorKind, FsPath, ObjectVersion, RetryAdvice, Source, UfsKey, WriteId,
};
use arustio_ufs::{EntryKind, UfsError, UfsRenameOptions, WriteMode, Written};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};

use super::{
    EffectExecutor, EffectOrigin, MAX_ATTEMPTS, StepResult, StopReason, blocked_error,
    has_real_directories,
};
use crate::effects::pending::PendingWait;
use crate::effects::{LARGE_REQUEST_DEADLINE, SentRequest};
use crate::error::{FsError, Result};
use crate::metadata::unexpected;
use crate::store_copy::{CopyProgress, CopyRequest, StoreCopy};

/// The parameters for moving one object in the store after it was renamed in the namespace.
pub(super) struct RenameParams<'a> {
    /// When the rename was recorded, in milliseconds of replicated time (the metadata service's
    /// clock, which advances through the Raft log).
    pub(super) recorded_at: u64,
    pub(super) from: &'a UfsKey,
    pub(super) version: &'a ObjectVersion,
    pub(super) to: &'a UfsKey,
    pub(super) expected: Option<&'a ObjectVersion>,
    pub(super) write_id: WriteId,
    pub(super) old_path: &'a FsPath,
    pub(super) new_path: &'a FsPath,
    pub(super) progress: &'a MoveProgress,
}

impl RenameParams<'_> {
    /// Returns whether the object being renamed is a directory marker (an empty object that
    /// represents a directory).
    fn is_marker(&self) -> bool {
        self.from.as_str().ends_with('/')
    }
}

/// What the store has at a rename's destination key: this rename's copy, nothing or the object
/// that it replaces (with the precondition for that), or another writer's object.
enum Destination {
    Ours(ObjectVersion),
    Writable(WriteMode),
    Foreign,
}

impl EffectExecutor {
    /// Copies the object to its new key and records the copy in the metadata service, with retries
    /// during an outage. Returns the old object if the caller still has to delete it.
    pub(super) async fn rename(&self, params: &RenameParams<'_>) -> StepResult<Option<Source>> {
        let request = CopyRequest {
            source: Source {
                key: params.from.clone(),
                version: params.version.clone(),
            },
            size: params.progress.size,
            target: params.to.clone(),
            write_id: params.write_id,
            headers: None,
            tags: None,
        };
        let copy = StoreCopy::new(Arc::clone(&self.mounted), request, self.retry.clone());
        let renamed = self.rename_with_retries(params, &copy).await;
        copy.abort().await;
        renamed
    }

    async fn rename_with_retries(
        &self,
        params: &RenameParams<'_>,
        copy: &StoreCopy,
    ) -> StepResult<Option<Source>> {
        let mut retry = self.retry.clone();
        let mut resumed = self.origin.taken_over;
        loop {
            match self.try_rename(params, copy, resumed).await {
                Err(StopReason::Failed(error)) if retry.backoff(&error).await => resumed = true,
                Err(StopReason::Failed(error))
                    if self.origin.undo_requested
                        && error.kind() == ErrorKind::PermissionDenied =>
                {
                    // A sync would add an earlier attempt's copy with the default mode.
                    return match self.check_destination(params).await {
                        Ok(Destination::Ours(version)) => self.record_copy(version).await,
                        Err(unknown) if unknown.kind() != ErrorKind::PermissionDenied => {
                            Err(unknown.into())
                        }
                        _ => self.undo_or_drop(params, error).await,
                    };
                }
                renamed => return renamed,
            }
        }
    }

    /// Undoes a rename whose destination is unusable, or reports the file as lost if its source is
    /// gone. Neither changes the store.
    async fn undo_or_drop(
        &self,
        params: &RenameParams<'_>,
        cause: FsError,
    ) -> StepResult<Option<Source>> {
        // Restoring a name is harmless, so do that if the source cannot be checked.
        if self.origin.may_undo()
            && !params.is_marker()
            && let Ok(source) = self.head(params.from).await
            && source.is_none_or(|source| source.version != *params.version)
        {
            return self.drop_rename(params).await;
        }
        self.undo(params, cause).await
    }

    /// Makes one attempt to copy the renamed object to its new key. `resumed` means that an earlier
    /// attempt may have left a copy or an upload. Returns the old object if the caller still has to
    /// delete it.
    async fn try_rename(
        &self,
        params: &RenameParams<'_>,
        copy: &StoreCopy,
        resumed: bool,
    ) -> StepResult<Option<Source>> {
        // If no earlier attempt can have started, the destination's precondition is sufficient.
        let mut needs_check = resumed;
        let replace = params.expected.cloned().map(WriteMode::ReplaceIf);
        let mut mode = replace.unwrap_or(WriteMode::CreateOnly);
        if needs_check && !copy.has_upload() {
            match self.abort_uploads(params).await {
                // Listing uploads is an optional permission, and our own requests have expired.
                Err(error)
                    if error.kind() == ErrorKind::PermissionDenied && !self.origin.taken_over => {}
                aborted => aborted?,
            }
        }
        for attempt in 1..=MAX_ATTEMPTS {
            if needs_check {
                match self.check_destination(params).await? {
                    Destination::Ours(version) => return self.record_copy(version).await,
                    Destination::Foreign => {
                        let message = "another writer has created or changed the object at the \
                                       destination, which is never replaced";
                        let cause = FsError::on(ErrorKind::Conflict, params.new_path, message);
                        return self.undo_or_drop(params, cause).await;
                    }
                    Destination::Writable(current) => mode = current,
                }
            }
            needs_check = true;
            let report = |progress| self.record_progress(progress).boxed();
            let staging = async {
                if self.renames_atomically(params) {
                    return Ok(());
                }
                copy.stage(&report).await
            };
            let staged = self
                .runner
                .sessions
                .run_under_lease(self.session, staging)
                .await?;
            let deadline = self.deadline(LARGE_REQUEST_DEADLINE).await?;
            let sent = SentRequest::now(deadline);
            let copied = match staged {
                Ok(()) => self.copy(params, copy, mode.clone(), deadline).await,
                Err(error) => Err(error),
            };
            let (in_doubt, error) = match copied {
                Ok(written) if !written.in_doubt => return self.record_copy(written.version).await,
                Ok(_) => (true, None),
                Err(error) => (error.in_doubt(), Some(error)),
            };
            if in_doubt {
                self.wait_for_request_expiry(sent, params.to).await?;
                if !copy.has_upload() {
                    self.abort_uploads(params).await?;
                }
            }
            let Some(error) = error else {
                continue;
            };
            match error.kind() {
                ErrorKind::Stale => return self.handle_missing_source(params).await,
                // Something that `head` does not show, such as a directory, has the name.
                ErrorKind::AlreadyExists if attempt == MAX_ATTEMPTS => {
                    return self.handle_rejection(params, error).await;
                }
                ErrorKind::AlreadyExists | ErrorKind::Conflict => {}
                _ if in_doubt || error.is_upload_gone() => {}
                _ if error.advice() == RetryAdvice::Later => {
                    return Err(self.store_error(error).into());
                }
                // A full store is temporary, and other clients have already seen the new name (N1).
                ErrorKind::NoSpace if !self.origin.undo_requested => {
                    let message = format!(
                        "{error}; the object moves when the store has space again, or `arustio fs \
                         pending --undo PATH` restores {}",
                        params.old_path
                    );
                    return Err(FsError::on(ErrorKind::NoSpace, params.new_path, message).into());
                }
                _ => return self.handle_rejection(params, error).await,
            }
        }
        Err(self
            .retries_exhausted(params.to, "the destination keeps changing")
            .into())
    }

    /// Aborts multipart copies to the destination whose upload IDs are unknown, because their
    /// sender died or the store's response was lost.
    async fn abort_uploads(&self, params: &RenameParams<'_>) -> Result<()> {
        let max_age = self.runner.max_upload_age(params.recorded_at).await?;
        let mounted = &self.mounted;
        let to = params.to;
        let known = params.progress.upload_id.as_slice();
        self.runner
            .abort_uploads(mounted, to, known, max_age, self.session)
            .await
    }

    /// Expands a directory rename into one effect per object, in batches, and executes those. An
    /// object that cannot be moved stays pending and does not block the others.
    pub(super) async fn rename_tree(&self) -> StepResult {
        let effect = self.effect;
        let mut first_result = Ok(());
        loop {
            let effects = match self.record(Command::ExpandRename { effect }).await? {
                Outcome::Renamed { effects } => effects,
                other => return Err(unexpected("moving a directory", &other).into()),
            };
            let continues = effects.iter().any(|item| item.id == effect);
            let children = effects.into_iter().filter(|item| item.id != effect);
            let executed = self.execute_children(children.collect()).await;
            // Every further batch would wait for the whole timeout again.
            let timed_out =
                self.retry.is_enabled() && executed.as_ref().is_err_and(FsError::is_outage);
            first_result = first_result.and(executed);
            // An error may affect every object, so avoid recording it on a million effects.
            if !continues || timed_out || (first_result.is_err() && !self.origin.awaited) {
                return Ok(first_result?);
            }
        }
    }

    /// Executes the per-object moves that a directory rename expanded into. The future is boxed
    /// because it is recursive.
    fn execute_children(&self, effects: Vec<Effect>) -> BoxFuture<'_, Result<()>> {
        let origin = EffectOrigin {
            taken_over: false,
            ..self.origin
        };
        self.runner
            .execute_in_order(origin, self.runner.mark_running(effects), self.session)
            .boxed()
    }

    /// Records the progress of the copy. A failure is harmless: the copy stops with the lease.
    async fn record_progress(&self, progress: CopyProgress) {
        let command = Command::CopyProgress {
            effect: self.effect,
            upload_id: progress.upload.as_str().to_owned(),
            copied: progress.copied,
        };
        if let Err(reason) = self.record(command).await {
            tracing::debug!(?reason, "failed to record the progress of a rename");
        }
    }

    fn renames_atomically(&self, params: &RenameParams<'_>) -> bool {
        self.mounted.ufs.capabilities().atomic_rename && !params.is_marker()
    }

    /// Sends the request that creates the object at the destination.
    async fn copy(
        &self,
        params: &RenameParams<'_>,
        copy: &StoreCopy,
        mode: WriteMode,
        deadline: Duration,
    ) -> Result<Written, UfsError> {
        let ufs = &self.mounted.ufs;
        if self.renames_atomically(params) {
            let options = UfsRenameOptions {
                source_version: params.version.clone(),
                mode,
                write_id: params.write_id,
                deadline,
            };
            return ufs.rename(params.from, params.to, options).await;
        }
        copy.commit(mode, deadline).await
    }

    async fn check_destination(&self, params: &RenameParams<'_>) -> Result<Destination> {
        let found = self.head(params.to).await?;
        Ok(match found {
            // The store created this directory as the parent of a moved file. Any directory will
            // do.
            Some(found)
                if has_real_directories(&self.mounted) && found.kind == EntryKind::Marker =>
            {
                Destination::Ours(found.version)
            }
            Some(found) if found.write_id == Some(params.write_id) => {
                Destination::Ours(found.version)
            }
            Some(found) if params.expected == Some(&found.version) => {
                Destination::Writable(WriteMode::ReplaceIf(found.version))
            }
            Some(_) => Destination::Foreign,
            None => Destination::Writable(WriteMode::CreateOnly),
        })
    }

    async fn record_copy(&self, version: ObjectVersion) -> StepResult<Option<Source>> {
        let effect = self.effect;
        let command = Command::CopyCompleted { effect, version };
        // The blocker may belong to a rename that is outside the path of the undo request.
        let mut wait = PendingWait::with_origin(EffectOrigin {
            awaited: self.origin.awaited,
            ..EffectOrigin::ON_DEMAND
        });
        let outcome = loop {
            match self.record(command.clone()).await? {
                // A real directory can be deleted only after its entries have moved.
                Outcome::Pending(entry) => self.complete_first(&mut wait, &entry).await?,
                outcome => break outcome,
            }
        };
        match outcome {
            Outcome::CopyCompleted(Effect {
                kind: EffectKind::Delete { key, version },
                ..
            }) => Ok(Some(Source { key, version })),
            Outcome::Done => Err(StopReason::Superseded),
            other => Err(unexpected("recording a copy", &other).into()),
        }
    }

    /// Executes or waits for the effect `blocker`. The future is boxed because it is recursive.
    fn complete_first<'a>(
        &'a self,
        wait: &'a mut PendingWait,
        blocker: &'a PendingOn,
    ) -> BoxFuture<'a, StepResult> {
        let stop = |error: FsError| match error.kind() {
            ErrorKind::PermissionDenied => StopReason::Blocked(error),
            _ => StopReason::Failed(error),
        };
        wait.wait_or_take_over(&self.runner, blocker)
            .map_err(stop)
            .boxed()
    }

    async fn handle_missing_source(&self, params: &RenameParams<'_>) -> StepResult<Option<Source>> {
        if let Destination::Ours(version) = self.check_destination(params).await? {
            return self.record_copy(version).await;
        }
        self.drop_rename(params).await
    }

    /// Removes the renamed file, whose source no longer exists, and records that it was lost.
    async fn drop_rename(&self, params: &RenameParams<'_>) -> StepResult<Option<Source>> {
        // A waiting caller receives only one error, so every lost file is recorded.
        let drop_rename = Command::DropRename {
            effect: self.effect,
            report: true,
            restore: self.origin.restore_mode(),
        };
        self.record(drop_rename).await?;
        if params.is_marker() {
            // A marker carries no data, and the directory's entries are moved separately.
            return Ok(None);
        }
        self.runner.ufs_sync.sync_restored(params.new_path).await;
        let message = format!(
            "the object of {} was replaced or deleted in the store before it could be moved; \
             the file no longer exists (`arustio fs pending` lists all such files)",
            params.old_path
        );
        let error = FsError::on(ErrorKind::Conflict, params.new_path, message);
        if !self.origin.command_waits {
            // The rest of the move continues, and so does an operation that waited for this file.
            tracing::warn!("{error}");
            return Ok(None);
        }
        Err(error.into())
    }

    /// Handles a copy that the store rejected permanently: undoes the rename, unless an earlier
    /// attempt has already created the copy.
    async fn handle_rejection(
        &self,
        params: &RenameParams<'_>,
        error: UfsError,
    ) -> StepResult<Option<Source>> {
        if let Destination::Ours(version) = self.check_destination(params).await? {
            return self.record_copy(version).await;
        }
        self.undo(params, self.store_error(error)).await
    }

    /// Undoes a rename that failed with `cause` by restoring the old path, and returns the reason to
    /// stop. If [`EffectOrigin::may_undo`] does not allow that, the rename stays pending.
    async fn undo<T>(&self, params: &RenameParams<'_>, cause: FsError) -> StepResult<T> {
        if !self.origin.may_undo() {
            let message = format!(
                "{}; the object stays at {} until a retry succeeds, or `arustio fs pending \
                 --undo PATH` restores {}",
                cause.message(),
                params.from,
                params.old_path
            );
            return Err(blocked_error(message).at(params.new_path).into());
        }
        self.record_undo(&cause).await?;
        if cause.kind() == ErrorKind::Conflict {
            self.runner.record_conflict(params.new_path);
        } else {
            self.runner.ufs_sync.sync_restored(params.new_path).await;
        }
        if self.origin.undo_requested {
            self.runner.report_restored(params.old_path, &cause);
            return Err(StopReason::Superseded);
        }
        let message = format!(
            "{}; the old path {} was restored",
            cause.message(),
            params.old_path
        );
        Err(FsError::on(cause.kind(), params.new_path, message).into())
    }
}
