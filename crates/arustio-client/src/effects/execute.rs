//! Executes effects (P1 to P5, U4, U7).
//!
//! A rename has three steps: copy the object with a precondition on the destination, record the
//! copy as the file's source (which turns the effect into a delete), and delete the old object in a
//! batch with others. If a result is ambiguous, or another executor may have started the effect, a
//! `HEAD` of the destination decides. A request that got no response must expire before anything is
//! recorded that it could contradict. Only recorded (key, version) pairs are touched.

mod delete_tree;
mod rename;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{Effect, EffectKind, RestoreMode};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{
    Classify, EffectId, ErrorKind, FsPath, MountId, ObjectVersion, RetryAdvice, SessionId, Source,
    UfsKey, WriteId,
};
use arustio_ufs::{
    DeleteRequest, DeleteResult, Deleted, ObjectEntry, Payload, UfsDeleteOptions, UfsError,
    UfsWriteOptions, WriteMode, delete_many,
};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::abandoned::Abandoned;
use super::{
    EffectRunner, RunningGuard, SMALL_REQUEST_DEADLINE, SentRequest, has_attempt_in_doubt, undo,
};
use crate::error::{FsError, Result};
use crate::metadata::unexpected;
use crate::mounts::OpenedMount;
use crate::runtime::cancellation;
use crate::runtime::store_retry::StoreRetry;
use rename::RenameParams;

/// The maximum number of effects, such as object moves or deletes, that one command executes
/// concurrently.
const EFFECT_CONCURRENCY: usize = 128;
/// The number of attempts to check and change an object in the store. After that, the effect stays
/// pending for a later retry.
const MAX_ATTEMPTS: usize = 8;

/// Why the execution of an effect stopped early.
#[derive(Debug, derive_more::From)]
enum StopReason {
    /// Another client or server has taken over the effect, or it is no longer pending.
    Superseded,
    /// The effect has to wait for another one, which the store rejects.
    Blocked(FsError),
    /// The effect was applied to the store, but an earlier request got no response and could still
    /// be executed. The effect stays recorded as pending until that request has expired (see P5 in
    /// `docs/semantics.md`), and a background task then marks it as complete.
    Deferred,
    #[from]
    Failed(FsError),
}

type StepResult<T = ()> = Result<T, StopReason>;

impl EffectRunner {
    /// Executes effects that `session` holds. Tries all of them and returns the first error.
    pub(crate) async fn execute(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<()> {
        let started = self.mark_running(effects);
        cancellation::set_decided();
        let executed = self.execute_in_order(EffectOrigin::NEW, started, session);
        let executed = executed.await;
        if executed.is_err() {
            self.sync_conflicts().await;
        }
        executed.map_err(FsError::after_change_applied)
    }

    /// Executes a rename's effects in the background, after the rename has returned success. An
    /// effect that fails stays pending and records its error.
    pub(crate) fn execute_in_background(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        session: SessionId,
    ) {
        // Mark the effects as running before another task of this client can encounter them.
        let runner = Arc::clone(self);
        let started = self.mark_running(effects);
        self.tasks.required(async move {
            let executed = runner.execute_in_order(EffectOrigin::ACKNOWLEDGED, started, session);
            if let Err(error) = executed.await {
                tracing::warn!(%error, "failed to move the objects of a rename in the background");
            }
        });
    }

    /// Marks `effects` as running in this client, and returns each with the guard that holds that
    /// mark. Omits those that another task of this client is already executing.
    fn mark_running(&self, effects: Vec<Effect>) -> Vec<(Effect, RunningGuard)> {
        let mark_running = |effect: Effect| {
            let running = self.running.try_begin(PendingOp::Effect(effect.id))?;
            Some((effect, running))
        };
        effects.into_iter().filter_map(mark_running).collect()
    }

    /// Executes the effects in `started`, which are already marked as running, in an order that
    /// suits the store.
    ///
    /// If the store has real directories, files are processed first, and then directories, deepest
    /// first. Otherwise directory markers (empty objects that represent directories) are processed
    /// concurrently with files, so that a large file does not delay a client that wants to recreate
    /// a directory.
    async fn execute_in_order(
        self: &Arc<Self>,
        origin: EffectOrigin,
        started: Vec<(Effect, RunningGuard)>,
        session: SessionId,
    ) -> Result<()> {
        let Some((item, _)) = started.first() else {
            return Ok(());
        };
        let mounted = self.mounts.mounted_for_write(item.mount).await;
        let (mounted, started) = match mounted {
            Ok(mounted) => (mounted, started),
            Err(error) => {
                for (effect, running) in started {
                    let work = Abandoned::effect(effect.id, session, Some(running));
                    self.effect_failed(work, origin, &error).await;
                }
                return Err(error);
            }
        };
        let retry = self.store_retry();
        let run_group = |group| self.start_group(origin, group, session, retry.clone());
        let depth = |(effect, _): &(Effect, RunningGuard)| depth_of(&effect.kind);
        if !has_real_directories(&mounted) {
            let (files, markers) = started
                .into_iter()
                .partition(|item| depth(item) == usize::MAX);
            let (markers, files) = tokio::join!(run_group(markers), run_group(files));
            return files.and(markers);
        }
        let mut first_result = Ok(());
        for group in deepest_first(started, depth) {
            first_result = first_result.and(run_group(group).await);
        }
        first_result
    }

    /// Executes effects that do not depend on each other. An effect that another client or server
    /// has taken over counts as a success. Execution continues if the future is dropped, so that
    /// requests in flight run to completion.
    pub(crate) async fn execute_group(
        self: &Arc<Self>,
        origin: EffectOrigin,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<()> {
        // The caller retries. Until then the effects are released, so that others can claim them.
        let no_retry = StoreRetry::new(None, Arc::clone(&self.entropy));
        self.start_group(origin, self.mark_running(effects), session, no_retry)
            .await
    }

    /// Returns a future that executes `effects` concurrently. They complete even if it is dropped.
    fn start_group(
        self: &Arc<Self>,
        origin: EffectOrigin,
        effects: Vec<(Effect, RunningGuard)>,
        session: SessionId,
        retry: StoreRetry,
    ) -> BoxFuture<'static, Result<()>> {
        let work = Arc::clone(self).execute_concurrently(origin, effects, session, retry);
        Box::pin(self.tasks.run_to_completion(work))
    }

    /// Records the error of a failed effect and lets other clients claim it. After an outage, this
    /// client keeps retrying its own effects in the background.
    async fn effect_failed(
        self: &Arc<Self>,
        mut work: Abandoned,
        origin: EffectOrigin,
        error: &FsError,
    ) {
        error.message().clone_into(&mut work.reason);
        let retry_later = error.is_outage() && !origin.taken_over;
        if error.kind() == ErrorKind::Unknown {
            // The metadata service did not respond, so the caller must not wait for it again.
            if retry_later {
                self.abandon(work);
            }
            return;
        }
        self.release(&work).await;
        if retry_later {
            self.finish_in_background(work);
        }
    }

    /// Executes effects concurrently. If the last step of an effect is to delete an object, that
    /// delete is postponed, and all such deletes are then sent in one batch per mount.
    async fn execute_concurrently(
        self: Arc<Self>,
        origin: EffectOrigin,
        effects: Vec<(Effect, RunningGuard)>,
        session: SessionId,
        retry: StoreRetry,
    ) -> Result<()> {
        let mut first_result = Ok(());
        let mut deletes: HashMap<MountId, Vec<PendingDelete>> = HashMap::new();
        let mut work = futures::stream::iter(effects)
            .map(|(effect, running)| {
                let runner = Arc::clone(&self);
                let retry = retry.clone();
                async move {
                    let mounted = match runner.mounts.mounted_for_write(effect.mount).await {
                        Ok(mounted) => mounted,
                        Err(error) => {
                            let work = Abandoned::effect(effect.id, session, Some(running));
                            runner.effect_failed(work, origin, &error).await;
                            return Err(error);
                        }
                    };
                    let executor = EffectExecutor {
                        mounted,
                        runner,
                        session,
                        origin,
                        effect: effect.id,
                        retry,
                        in_doubt: Mutex::new(None),
                        running: Mutex::new(Some(running)),
                    };
                    let to_delete = executor.run(&effect).await?;
                    let copied_to = match effect.kind {
                        EffectKind::Rename { new_path, .. } => Some(new_path),
                        _ => None,
                    };
                    Ok(to_delete.map(|object| PendingDelete {
                        executor,
                        object,
                        copied_to,
                    }))
                }
            })
            .buffer_unordered(EFFECT_CONCURRENCY);
        while let Some(done) = work.next().await {
            match done {
                Ok(None) => {}
                Ok(Some(delete)) => {
                    let mount = delete.executor.mounted.id();
                    deletes.entry(mount).or_default().push(delete);
                }
                Err(error) => first_result = first_result.and(Err(error)),
            }
        }
        for deletes in deletes.into_values() {
            first_result = first_result.and(delete_batch(deletes).await);
        }
        first_result
    }
}

/// Converts the result of a conditional delete into a flag and a plain result. The flag is `true`
/// if an attempt got no response and could still be executed. A version conflict counts as success,
/// because a different version of the object must not be deleted (guarantee P3).
fn classify_delete_result(result: Result<Deleted, UfsError>) -> (bool, Result<(), UfsError>) {
    match result {
        Ok(deleted) => (deleted.in_doubt, Ok(())),
        Err(error) if error.kind() == ErrorKind::Conflict => (error.in_doubt(), Ok(())),
        Err(error) => (error.in_doubt(), Err(error)),
    }
}

/// An object to delete if it still has the recorded version, as the last step of applying a delete
/// or a rename to the store.
struct PendingDelete {
    executor: EffectExecutor,
    object: Source,
    /// The new path, if this client has just copied the object for a rename.
    copied_to: Option<FsPath>,
}

/// Deletes objects of one mount with as few requests as the store allows, and marks the pending
/// deletes and renames that they belong to as complete.
async fn delete_batch(deletes: Vec<PendingDelete>) -> Result<()> {
    let Some(item) = deletes.first() else {
        return Ok(());
    };
    let mounted = Arc::clone(&item.executor.mounted);
    let deadline = match item.executor.deadline(SMALL_REQUEST_DEADLINE).await {
        Ok(deadline) => deadline,
        Err(error) => {
            for delete in &deletes {
                delete.executor.report_failure(&error).await;
            }
            return Err(error);
        }
    };
    let requests = deletes.iter().map(|delete| DeleteRequest {
        key: delete.object.key.clone(),
        required: Some(delete.object.version.clone()),
    });
    let requests: Vec<_> = requests.collect();
    let mut deletes: HashMap<UfsKey, PendingDelete> = deletes
        .into_iter()
        .map(|delete| (delete.object.key.clone(), delete))
        .collect();
    let requests = futures::stream::iter(requests).boxed();
    let results = delete_many(&*mounted.ufs, requests, deadline).filter_map(
        |DeleteResult { request, result }| {
            // The current time is an upper bound for when the request was sent.
            let delete = deletes.remove(&request.key);
            std::future::ready(delete.map(|delete| (delete, result, SentRequest::now(deadline))))
        },
    );
    // A completion can send store requests, which must not wait for deletes that are not polled.
    let results: Vec<_> = results.collect().await;
    let mut completions = futures::stream::iter(results)
        .map(|(delete, result, sent)| async move {
            let ended = delete.executor.complete_delete(&delete, result, sent).await;
            delete.executor.handle_result(ended).await
        })
        .buffer_unordered(EFFECT_CONCURRENCY);
    let mut first_result = Ok(());
    while let Some(ended) = completions.next().await {
        first_result = first_result.and(ended);
    }
    first_result
}

/// How this client came to execute an effect, which determines how failures are handled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EffectOrigin {
    /// Whether this client took over the effect from another owner, which may have died at any
    /// step.
    taken_over: bool,
    /// Whether a caller is waiting for the effect and receives its result.
    pub(super) awaited: bool,
    /// `true` if the command that recorded the effect is still running, so that an error can be
    /// returned to the command's caller.
    command_waits: bool,
    /// Whether an operator has requested that the effect be undone if the store rejects it.
    undo_requested: bool,
}

impl EffectOrigin {
    /// The effect belongs to a command of this client that is waiting for it.
    pub(crate) const NEW: Self = Self {
        taken_over: false,
        awaited: true,
        command_waits: true,
        undo_requested: false,
    };
    /// The effect belongs to a command of this client that has already returned success.
    pub(crate) const ACKNOWLEDGED: Self = Self {
        taken_over: false,
        awaited: false,
        command_waits: false,
        undo_requested: false,
    };
    /// The effect was taken over by an operation that it was blocking, or by `arustio fs pending
    /// --settle`.
    pub(crate) const ON_DEMAND: Self = Self {
        taken_over: true,
        awaited: true,
        command_waits: false,
        undo_requested: false,
    };
    /// The effect was taken over at an operator's request, by `arustio fs pending --undo`.
    pub(crate) const UNDO: Self = Self {
        undo_requested: true,
        ..Self::ON_DEMAND
    };
    /// The effect was taken over by the background scan for abandoned work.
    pub(crate) const BACKGROUND: Self = Self {
        taken_over: true,
        awaited: false,
        command_waits: false,
        undo_requested: false,
    };

    fn restore_mode(self) -> RestoreMode {
        if self.command_waits {
            RestoreMode::Original
        } else {
            RestoreMode::Private
        }
    }

    /// Returns whether an effect that the store rejects may be undone in the namespace. Only its own
    /// caller or an operator may do that. It may have been reported as successful, so another
    /// operation would assume that its old path is free, and could replace the restored file.
    /// The same holds once the caller has dropped its future.
    fn may_undo(self) -> bool {
        (self.command_waits && cancellation::try_reopen()) || self.undo_requested
    }
}

/// Returns the error of an effect that the store rejects and that stays pending. Its kind keeps callers
/// from retrying automatically, because a retry would replace the file that an operator restores.
fn blocked_error(message: String) -> FsError {
    FsError::new(ErrorKind::PermissionDenied, message)
}

/// Returns whether the store has real directories, as a local file system does, instead of key
/// prefixes and empty marker objects.
fn has_real_directories(mounted: &OpenedMount) -> bool {
    mounted.entry.spec.has_real_directories()
}

/// Groups `items` by depth, deepest first, because a real directory can be deleted only once it is
/// empty. The items of one group can be processed concurrently.
pub(super) fn deepest_first<T>(
    items: impl IntoIterator<Item = T>,
    depth: impl Fn(&T) -> usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut groups: BTreeMap<Reverse<usize>, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(Reverse(depth(&item))).or_default().push(item);
    }
    groups.into_values()
}

/// Returns the depth of the directory that `effect` moves, or `usize::MAX` if it moves no
/// directory.
pub(super) fn depth_of(effect: &EffectKind) -> usize {
    match effect {
        EffectKind::Rename { from, .. } => depth_of_directory(from),
        _ => usize::MAX,
    }
}

/// Returns the depth of a directory key. Returns `usize::MAX` for a file, so that files are
/// processed before all directories.
fn depth_of_directory(key: &UfsKey) -> usize {
    if key.as_str().ends_with('/') {
        key.as_str().matches('/').count()
    } else {
        usize::MAX
    }
}

struct EffectExecutor {
    runner: Arc<EffectRunner>,
    session: SessionId,
    mounted: Arc<OpenedMount>,
    origin: EffectOrigin,
    effect: EffectId,
    /// The initial state for retrying failed store requests. Each step of the effect starts with a
    /// clone of it.
    retry: StoreRetry,
    /// The last store request that got no response and may still be executed. It is cleared once
    /// that request has expired.
    in_doubt: Mutex<Option<SentRequest>>,
    /// The guard that marks the effect as running in this client. `None` once the effect is
    /// abandoned.
    running: Mutex<Option<RunningGuard>>,
}

impl EffectExecutor {
    /// Applies `effect` to the store. If its last step is to delete one object, returns that object
    /// without deleting it, so that the caller can batch the delete. Otherwise returns `None`.
    async fn run(&self, effect: &Effect) -> Result<Option<Source>> {
        let done = match &effect.kind {
            EffectKind::Delete { key, version } => Ok(Some(Source {
                key: key.clone(),
                version: version.clone(),
            })),
            EffectKind::DeleteTree { prefix, root } => {
                self.delete_tree(prefix, *root).await.map(|()| None)
            }
            EffectKind::PutMarker { key, write_id, .. } => {
                self.put_marker(key, *write_id).await.map(|()| None)
            }
            EffectKind::RenameTree(_) => self.rename_tree().await.map(|()| None),
            EffectKind::LostFile { .. } => Err(unexpected("executing an effect", effect).into()),
            EffectKind::Rename {
                from,
                version,
                to,
                expected,
                write_id,
                old_path,
                new_path,
                progress,
                ..
            } => {
                let step = RenameParams {
                    progress,
                    recorded_at: effect.recorded_time,
                    from,
                    version,
                    to,
                    expected: expected.as_ref(),
                    write_id: *write_id,
                    old_path,
                    new_path,
                };
                self.rename(&step).await
            }
        };
        self.handle_result(done).await
    }

    /// Converts the result of executing an effect. A failure is saved in the effect's record and
    /// returned. An effect that another client took over, or that will be completed in the
    /// background, counts as a success.
    async fn handle_result<T: Default>(&self, done: StepResult<T>) -> Result<T> {
        match done {
            Ok(done) => Ok(done),
            Err(StopReason::Superseded) => Ok(T::default()),
            Err(StopReason::Deferred) => {
                self.runner.abandon(Abandoned {
                    reason: "waiting for a request that got no response to expire".to_owned(),
                    ..self.take_abandoned()
                });
                Ok(T::default())
            }
            Err(StopReason::Failed(error) | StopReason::Blocked(error)) => {
                self.report_failure(&error).await;
                Err(error)
            }
        }
    }

    // ---- deletes ----

    /// Handles the `result` of `delete`, which was part of the batch request `sent`. Retries the
    /// delete if necessary, and then marks the effect as complete.
    async fn complete_delete(
        &self,
        delete: &PendingDelete,
        mut result: Result<Deleted, UfsError>,
        mut sent: SentRequest,
    ) -> StepResult {
        let Source { key, version } = &delete.object;
        let mut retry = self.retry.clone();
        let removed = loop {
            let (in_doubt, removed) = classify_delete_result(result);
            if in_doubt {
                self.set_in_doubt(sent);
            }
            match removed.map_err(|error| self.store_error(error)) {
                Err(error) if retry.backoff(&error).await => {}
                removed => break removed,
            }
            sent = SentRequest::now(self.deadline(SMALL_REQUEST_DEADLINE).await?);
            let options = UfsDeleteOptions::new(Some(version.clone()), sent.deadline);
            result = self.mounted.ufs.delete(key, options).await;
        };
        let was_in_doubt = self.await_expiry_or_defer(key, removed.is_ok()).await?;
        let removed = match removed {
            Err(_) if was_in_doubt => self.delete_version(key, version).await,
            removed => removed.map_err(StopReason::from),
        };
        let rejection = match removed {
            Err(StopReason::Failed(error)) if error.advice() == RetryAdvice::Never => error,
            removed => {
                removed?;
                return self.finish(None).await;
            }
        };
        let path = undo::path_of(&self.mounted.entry.spec.path, key);
        if !self.origin.may_undo() {
            let name = path.map_or_else(|| key.to_string(), |path| path.to_string());
            let message = format!(
                "{}; an earlier rename or delete stays pending until a retry succeeds, or `arustio \
                 fs pending --undo PATH` restores {name}",
                rejection.message()
            );
            return Err(blocked_error(message).into());
        }
        self.record_undo(&rejection).await?;
        if let Some(path) = path {
            self.runner.ufs_sync.sync_restored(&path).await;
            if self.origin.undo_requested {
                self.runner.report_restored(&path, &rejection);
                return Ok(());
            }
        }
        let Some(new_path) = &delete.copied_to else {
            return Err(rejection.into());
        };
        let message = format!(
            "{}; the object was copied to {new_path} and now has both names, so keep the \
             destination",
            rejection.message()
        );
        Err(FsError::new(rejection.kind(), message).into())
    }

    /// Deletes the object at `key` if it has `version`. Any other version is left alone.
    async fn delete_version(&self, key: &UfsKey, version: &ObjectVersion) -> StepResult {
        for _ in 0..MAX_ATTEMPTS {
            let deadline = self.deadline(SMALL_REQUEST_DEADLINE).await?;
            let sent = SentRequest::now(deadline);
            let options = UfsDeleteOptions::new(Some(version.clone()), deadline);
            let deleted = self.mounted.ufs.delete(key, options).await;
            let (in_doubt, removed) = classify_delete_result(deleted);
            if in_doubt {
                self.wait_for_request_expiry(sent, key).await?;
            }
            match removed {
                Err(_) if in_doubt => {}
                removed => return removed.map_err(|error| self.store_error(error).into()),
            }
        }
        Err(self
            .retries_exhausted(key, "the store did not respond")
            .into())
    }

    // ---- markers ----

    async fn put_marker(&self, key: &UfsKey, write_id: WriteId) -> StepResult {
        let mut retry = self.retry.clone();
        for _ in 0..MAX_ATTEMPTS {
            let written = retry.run(|| self.send_marker(key, write_id)).await;
            let exists = written.as_ref().err().is_none_or(|error| {
                matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::Conflict)
            });
            if !self.await_expiry_or_defer(key, exists).await? {
                match written {
                    Ok(version) => return self.finish(Some(version)).await,
                    // If the store accepts a request for another key, it has rejected this one, and
                    // no retry would succeed. The next sync removes the directory from the namespace.
                    Err(error) if error.kind() == ErrorKind::InvalidArgument => {
                        if self.head(&UfsKey::new(".arustio-probe")).await.is_ok() {
                            self.finish(None).await?;
                        }
                        return Err(error.into());
                    }
                    Err(error) if !exists => return self.handle_marker_failure(error).await,
                    Err(_) => {}
                }
            }
            if let Some(found) = retry.run(|| self.head(key)).await? {
                // Any empty object serves as the marker, regardless of its writer. An object with
                // data does not.
                let marker = (found.size == 0).then_some(found.version);
                return self.finish(marker).await;
            }
        }
        Err(self
            .retries_exhausted(key, "the store did not respond")
            .into())
    }

    /// Gives up a marker that the store rejects if an operator has requested that. Its directory then
    /// exists only while it has entries (U2).
    async fn handle_marker_failure(&self, error: FsError) -> StepResult {
        if error.advice() != RetryAdvice::Never {
            return Err(error.into());
        }
        if self.origin.undo_requested {
            self.finish(None).await?;
            (self.runner.waits.notice)(&format!(
                "canceled a directory marker: {}",
                error.message()
            ));
            return Ok(());
        }
        let message = format!(
            "{}; the directory marker stays pending until a retry succeeds, or `arustio fs pending \
             --undo PATH` cancels it",
            error.message()
        );
        Err(FsError::new(error.kind(), message).into())
    }

    async fn send_marker(&self, key: &UfsKey, write_id: WriteId) -> Result<ObjectVersion> {
        let sent = SentRequest::now(self.deadline(SMALL_REQUEST_DEADLINE).await?);
        let options = UfsWriteOptions::new(WriteMode::CreateOnly, write_id, sent.deadline);
        let result = self.mounted.ufs.write(key, Payload::default(), options);
        let result = result.await;
        if has_attempt_in_doubt(&result) {
            self.set_in_doubt(sent);
        }
        Ok(result.map_err(|error| self.store_error(error))?.version)
    }

    // ---- common ----

    /// Returns the deadline for a store request sent now: at most `max_deadline`, and within the
    /// session's lease.
    async fn deadline(&self, max_deadline: Duration) -> Result<Duration> {
        self.runner
            .sessions
            .deadline(self.session, max_deadline)
            .await
    }

    async fn finish(&self, marker: Option<ObjectVersion>) -> StepResult {
        let effect = self.effect;
        let finished = self.record(Command::FinishEffect { effect, marker });
        finished.await.map(drop)
    }

    /// Restores the entry of an effect that the store has rejected with `cause`.
    async fn record_undo(&self, cause: &FsError) -> StepResult {
        let effect = self.effect;
        match self
            .record(Command::UndoEffect {
                effect,
                restore: self.origin.restore_mode(),
            })
            .await
        {
            Err(StopReason::Failed(error)) if error.kind() == ErrorKind::PermissionDenied => {
                let message = format!("{}; {}", cause.message(), error.message());
                Err(StopReason::Blocked(blocked_error(message)))
            }
            undone => undone.map(drop),
        }
    }

    async fn record(&self, command: Command) -> StepResult<Outcome> {
        let recorded = self.runner.retry_until_quiesced(self.session, command);
        match recorded.await? {
            Outcome::Superseded => Err(StopReason::Superseded),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection).into()),
            outcome => Ok(outcome),
        }
    }

    /// Records that a store request got no response and may still be executed. Call it right after
    /// the call that sent the request has returned.
    fn set_in_doubt(&self, sent: SentRequest) {
        *self.in_doubt.lock() = Some(sent.closed());
    }

    /// Waits until the last store request that got no response has expired, and returns whether
    /// there was such a request.
    ///
    /// If `succeeded` is `true`, meaning that a retry of the request has succeeded, this returns
    /// `StopReason::Deferred` without waiting, and a background task completes the effect. The
    /// exception is a client with no `store_timeout`, which always waits because it may exit right
    /// after the operation.
    async fn await_expiry_or_defer(&self, key: &UfsKey, succeeded: bool) -> StepResult<bool> {
        let Some(sent) = *self.in_doubt.lock() else {
            return Ok(false);
        };
        if succeeded && self.retry.is_enabled() {
            return Err(StopReason::Deferred);
        }
        self.wait_for_request_expiry(sent, key).await?;
        Ok(true)
    }

    async fn wait_for_request_expiry(&self, sent: SentRequest, key: &UfsKey) -> Result<()> {
        let pending_op = PendingOp::Effect(self.effect);
        let location = self.mounted.ufs.describe().location(key).to_string();
        let waited = self
            .runner
            .wait_for_request_expiry(self.session, pending_op, sent.closed(), &location)
            .await;
        *self.in_doubt.lock() = None;
        waited
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.mounted.ufs.head(key).await;
        found.map_err(|error| self.store_error(error))
    }

    fn store_error(&self, error: UfsError) -> FsError {
        self.runner.mounts.store_failed(&self.mounted, error)
    }

    fn retries_exhausted(&self, key: &UfsKey, reason: &str) -> FsError {
        FsError::new(
            ErrorKind::Unavailable,
            format!(
                "{}: {reason}; the operation stays pending and will be retried (see `arustio fs \
                 pending`)",
                self.mounted.ufs.describe().location(key)
            ),
        )
    }

    /// Saves `error` in the record of the effect and lets other clients claim it, so that they need
    /// not wait for this client to exit.
    async fn report_failure(&self, error: &FsError) {
        let work = self.take_abandoned();
        self.runner.effect_failed(work, self.origin, error).await;
    }

    fn take_abandoned(&self) -> Abandoned {
        let running = self.running.lock().take();
        Abandoned {
            in_doubt: *self.in_doubt.lock(),
            ..Abandoned::effect(self.effect, self.session, running)
        }
    }
}
