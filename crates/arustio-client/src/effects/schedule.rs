//! Runs groups of effects, takes over the work that blocks them, and retries those that fail.
//!
//! These are mutually recursive: an effect can wait for another one, which this client then claims
//! and executes. The recursion is confined to this module.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::RenameCallback;
use arustio_client_core::runtime::cancellation;
use arustio_client_core::runtime::store_retry::{SMALL_REQUEST_DEADLINE, StoreRetry};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::mounts::OpenedMount;
use arustio_meta_client::session::SentRequest;
use arustio_meta_client::{clock_skew, unexpected};
use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{
    Backoff, EffectId, ErrorKind, FsPath, ObjectVersion, SessionId, Source, UfsKey,
};
use arustio_ufs::{DeleteRequest, DeleteResult, VersionCheck, delete_many};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

use super::commands::Abandoned;
use super::executor::{
    Assignment, EffectContext, EffectExecutor, MarkerAttributes, StepResult, StopReason,
};
use super::in_flight::{InFlightOps, RunningGuard};
use super::intent_recovery::IntentRecovery;
use super::order::{FILE_DEPTH, deepest_first, depth_of, needs_depth_order};
use super::origin::EffectOrigin;
use super::step::end::End;
use super::undo_log::UncertainPaths;
use super::wait::PendingWait;

/// The maximum number of effects, such as object moves or deletes, that one command executes
/// concurrently.
const EFFECT_CONCURRENCY: usize = 128;

/// How long a delete waits for others to share its request. It blocks the reuse of its key, so it
/// must not wait for a large copy.
const DELETE_BATCH_DELAY: Duration = Duration::from_secs(5);

/// The maximum number of unfinished batches of one directory move.
const MAX_MOVE_BATCHES: usize = 16;
/// How long a directory move waits for a batch before it considers starting the next.
const MOVE_OVERLAP_DELAY: Duration = Duration::from_secs(1);
/// The next batch starts early only if the earlier ones have at most this many copies left.
const MAX_STRAGGLERS: usize = EFFECT_CONCURRENCY / 2;

/// The backoff between background attempts to finish an abandoned intent or effect, each of which
/// costs two metadata commands. An operation that needs the path does not wait for the next
/// attempt: it claims the work itself.
pub(super) const CLEANUP_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(250),
    max: Duration::from_secs(5),
};

/// The maximum number of abandoned intents and effects that this client retries in the background
/// during an outage. Work beyond this is only released, and is finished by a server or by the next
/// client that uses the path.
const MAX_BACKGROUND_CLEANUPS: usize = 1024;

/// An effect with the guard that marks it as running in this client.
type RunningEffect = (Effect, RunningGuard);

/// The result of an attempt to take over and complete an intent or effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimResult {
    /// The operation is complete, through this attempt or earlier.
    Completed,
    /// The operation cannot be claimed yet. Holds the time until its owner's session expires, or
    /// until a store request that got no response expires.
    RetryAfter(Duration),
    /// The metadata service rejected the claim, or this client cannot open the store.
    Rejected,
}

/// An object to delete, as the last step of a delete or a rename.
struct PendingDelete {
    executor: EffectExecutor,
    object: Source,
    /// The new path, if this client has just copied the object for a rename.
    copied_to: Option<FsPath>,
    check: VersionCheck,
}

/// The effect of a delete, which waits for the other commands of its batch.
#[derive(Debug)]
pub(crate) struct StartedDelete {
    pub(crate) effect: EffectId,
    running: RunningGuard,
    object: Source,
    check: VersionCheck,
}

/// The result of a successful delete effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObjectDeletion {
    Deleted,
    /// The key has another version, or a rewrite of the same bytes, which was left alone.
    Spared,
}

/// Decides when and in which task this client works on an intent or effect.
#[derive(derive_more::Debug)]
#[debug("EffectScheduler {{ running: {running:?}, .. }}")]
pub(crate) struct EffectScheduler {
    pub(super) context: Arc<EffectContext>,
    pub(super) running: InFlightOps,
    intents: IntentRecovery,
    tasks: ClientTasks,
    /// Limits background cleanup: one permit per abandoned intent or effect that is being retried.
    cleanup_permits: Arc<Semaphore>,
}

// ---- executing ----

impl EffectScheduler {
    pub(super) fn new(
        context: EffectContext,
        running: InFlightOps,
        intents: IntentRecovery,
        tasks: ClientTasks,
    ) -> Self {
        Self {
            context: Arc::new(context),
            running,
            intents,
            tasks,
            cleanup_permits: Arc::new(Semaphore::new(MAX_BACKGROUND_CLEANUPS)),
        }
    }

    /// Executes the effects of one command, which `session` holds. Tries all of them and returns the
    /// first error.
    pub(crate) async fn execute(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<()> {
        self.execute_with_marker(effects, session, None).await
    }

    /// Executes effects like [`execute`](Self::execute), and writes their marker with `marker`.
    pub(crate) async fn execute_with_marker(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        session: SessionId,
        marker: Option<Arc<MarkerAttributes>>,
    ) -> Result<()> {
        let mut assignment = self.assignment(session, EffectOrigin::Caller);
        assignment.marker = marker;
        self.execute_for_caller(effects, assignment).await
    }

    /// Executes a rename's effects like [`execute`](Self::execute), and reports to `progress`.
    pub(crate) async fn execute_with_progress(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        session: SessionId,
        progress: Option<RenameCallback>,
    ) -> Result<()> {
        let mut assignment = self.assignment(session, EffectOrigin::Caller);
        assignment.progress = progress;
        self.execute_for_caller(effects, assignment).await
    }

    /// Executes the effects of a file's delete, without a `HEAD` if the store enforces preconditions.
    /// `unchecked` is the file's path if its version was not checked in the store. A retry that finds
    /// another version then restores the entry, and fails with a [busy](FsError::is_busy) error.
    pub(crate) async fn execute_optimistically(
        self: &Arc<Self>,
        unchecked: Option<&FsPath>,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<()> {
        let mut assignment = self.assignment(session, EffectOrigin::Caller);
        assignment.is_optimistic = true;
        assignment.unchecked = unchecked.cloned();
        self.execute_for_caller(effects, assignment).await
    }

    async fn execute_for_caller(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        assignment: Assignment,
    ) -> Result<()> {
        let started = self.mark_running(effects);
        cancellation::set_decided();
        let executed = self.execute_in_order(assignment.clone(), started).await;
        if executed.is_err() {
            assignment.uncertain.sync(&self.context.entry_sync).await;
        }
        executed.map_err(FsError::after_change_applied)
    }

    /// Marks the `Delete` effect of a command as running, so that no other task of this client takes
    /// it over while it waits for its batch. Returns `None` if one has already done so.
    ///
    /// If the caller has checked the object with a listing, which showed the version `listed`,
    /// another listing has to show the same write. Otherwise a `HEAD` compares the recorded
    /// version.
    pub(crate) fn start_delete(
        &self,
        effect: Effect,
        listed: Option<ObjectVersion>,
    ) -> Option<StartedDelete> {
        let EffectKind::Delete { key, version } = effect.kind else {
            return None;
        };
        let (version, check) = match listed {
            Some(listed) => (listed, VersionCheck::Listing),
            None => (version, VersionCheck::Head),
        };
        Some(StartedDelete {
            effect: effect.id,
            running: self.running.try_begin(PendingOp::Effect(effect.id))?,
            object: Source { key, version },
            check,
        })
    }

    /// Executes the deletes that `session` holds in `mounted` as one batch, and returns the result of
    /// each.
    pub(crate) async fn execute_deletes(
        self: &Arc<Self>,
        mounted: &Arc<OpenedMount>,
        started: Vec<StartedDelete>,
        session: SessionId,
    ) -> Vec<(EffectId, Result<ObjectDeletion>)> {
        let assignment = self.assignment(session, EffectOrigin::Caller);
        let to_pending = |delete: StartedDelete| PendingDelete {
            executor: EffectExecutor::new(
                Arc::clone(&self.context),
                Arc::clone(mounted),
                assignment.clone(),
                delete.effect,
                delete.running,
            ),
            object: delete.object,
            copied_to: None,
            check: delete.check,
        };
        let deletes = Vec::from_iter(started.into_iter().map(to_pending));
        cancellation::set_decided();
        let scheduler = Arc::clone(self);
        let mounted = Arc::clone(mounted);
        let work = async move { scheduler.delete_batch(&mounted, deletes).await }.boxed();
        let results = self.tasks.run_to_completion(work).await;
        assignment.uncertain.sync(&self.context.entry_sync).await;
        results
    }

    /// Executes a rename's effects in the background, after the rename has returned success. An
    /// effect that fails stays pending and records its error.
    pub(super) fn execute_in_background(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        session: SessionId,
    ) {
        // Mark the effects as running before another task of this client can encounter them.
        let scheduler = Arc::clone(self);
        let started = self.mark_running(effects);
        let assignment = self.assignment(session, EffectOrigin::Acknowledged);
        self.tasks.required(async move {
            if let Err(error) = scheduler.execute_in_order(assignment, started).await {
                tracing::warn!(%error, "failed to move the objects of a rename in the background");
            }
        });
    }

    fn assignment(&self, session: SessionId, origin: EffectOrigin) -> Assignment {
        let is_resumed = origin.is_taken_over();
        // After a takeover, the caller retries. Until then the effect is released for others.
        let retry = if is_resumed {
            StoreRetry::new(Duration::ZERO, Arc::clone(&self.context.waits.entropy))
        } else {
            self.context.waits.store_retry()
        };
        // An operator's request takes over each of its effects separately.
        let uncertain = if origin == EffectOrigin::Operator {
            self.context.undo_log.uncertain.clone()
        } else {
            UncertainPaths::default()
        };
        Assignment {
            session,
            origin,
            is_resumed,
            is_optimistic: false,
            unchecked: None,
            retry,
            uncertain,
            executed: Arc::default(),
            marker: None,
            progress: None,
        }
    }

    /// Marks `effects` as running in this client. Omits those that another task of this client is
    /// already executing.
    fn mark_running(&self, effects: Vec<Effect>) -> Vec<RunningEffect> {
        let mark_running = |effect: Effect| {
            let running = self.running.try_begin(PendingOp::Effect(effect.id))?;
            Some((effect, running))
        };
        effects.into_iter().filter_map(mark_running).collect()
    }

    /// Executes effects of one mount, in an order that suits its store.
    ///
    /// If the store has real directories, files are processed first, and then directories, deepest
    /// first. Otherwise directory markers (empty objects that represent directories) are processed
    /// concurrently with files, so that a large file does not delay a client that wants to recreate
    /// a directory.
    fn execute_in_order(
        self: &Arc<Self>,
        assignment: Assignment,
        started: Vec<RunningEffect>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some((first, _)) = started.first() else {
                return Ok(());
            };
            let mounted = match self.context.mounts.mounted_for_write(first.mount).await {
                Ok(mounted) => mounted,
                Err(error) => {
                    for (effect, running) in started {
                        let effect = PendingOp::Effect(effect.id);
                        let work = Abandoned::new(effect, assignment.session, Some(running));
                        self.effect_failed(work, &assignment, &error).await;
                    }
                    return Err(error);
                }
            };
            // Execution continues if the future is dropped, so that requests in flight complete.
            let run_group = |group| {
                let scheduler = Arc::clone(self);
                let work = scheduler.execute_group(Arc::clone(&mounted), assignment.clone(), group);
                self.tasks.run_to_completion(work)
            };
            let depth = |(effect, _): &RunningEffect| depth_of(&effect.kind);
            if !needs_depth_order(&mounted.entry.spec) {
                let is_file = |effect: &RunningEffect| depth(effect) == FILE_DEPTH;
                let (files, markers) = started.into_iter().partition(is_file);
                let (markers, files) = tokio::join!(run_group(markers), run_group(files));
                return files.and(markers);
            }
            let mut first_result = Ok(());
            for group in deepest_first(started, depth) {
                first_result = first_result.and(run_group(group).await);
            }
            first_result
        })
    }

    /// Executes effects that do not depend on each other. If the last step of an effect is to delete
    /// an object, that delete is sent in a batch with others.
    async fn execute_group(
        self: Arc<Self>,
        mounted: Arc<OpenedMount>,
        assignment: Assignment,
        effects: Vec<RunningEffect>,
    ) -> Result<()> {
        let execute = |(effect, running): RunningEffect| {
            let executor = EffectExecutor::new(
                Arc::clone(&self.context),
                Arc::clone(&mounted),
                assignment.clone(),
                effect.id,
                running,
            );
            self.execute_until_delete(executor, effect).boxed()
        };
        // The channel has room for all deletes, so it never delays the copies.
        let (sender, ready) = mpsc::channel::<PendingDelete>(effects.len().max(1));
        let executions: Vec<_> = effects.into_iter().map(execute).collect();
        let mut results = futures::stream::iter(executions).buffer_unordered(EFFECT_CONCURRENCY);
        let executed = &assignment.executed;
        let copy = async move {
            let mut first_result = Ok(());
            while let Some(result) = results.next().await {
                executed.fetch_add(usize::from(result.is_ok()), Ordering::Relaxed);
                match result {
                    Ok(Some(delete)) => drop(sender.send(delete).await),
                    result => first_result = first_result.and(result.map(drop)),
                }
            }
            drop(sender);
            first_result
        };
        let (copied, deleted) = tokio::join!(copy, self.delete_in_batches(&mounted, ready).boxed());
        copied.and(deleted)
    }

    /// Executes the deletes from `ready`. A batch ends when the channel closes, or after
    /// [`DELETE_BATCH_DELAY`].
    async fn delete_in_batches(
        self: &Arc<Self>,
        mounted: &OpenedMount,
        mut ready: mpsc::Receiver<PendingDelete>,
    ) -> Result<()> {
        let mut first_result = Ok(());
        while let Some(first) = ready.recv().await {
            let deadline = Instant::now() + DELETE_BATCH_DELAY;
            let mut batch = vec![first];
            while let Ok(Some(delete)) = timeout_at(deadline, ready.recv()).await {
                batch.push(delete);
            }
            for (_, result) in self.delete_batch(mounted, batch).await {
                first_result = first_result.and(result.map(drop));
            }
        }
        first_result
    }

    /// Applies `effect` to the store. If its last step is to delete one object, returns that step.
    async fn execute_until_delete(
        self: &Arc<Self>,
        executor: EffectExecutor,
        effect: Effect,
    ) -> Result<Option<PendingDelete>> {
        let mut copied_to = None;
        let result = match &effect.kind {
            EffectKind::Delete { key, version } => Ok(Some(Source {
                key: key.clone(),
                version: version.clone(),
            })),
            EffectKind::Rename(rename) => {
                copied_to = Some(rename.new_path.clone());
                let end = executor.copy_object(rename).await;
                self.record_end(&executor, end).await
            }
            EffectKind::PutMarker { key, write_id, .. } => {
                let end = executor.put_marker(key, *write_id).await;
                self.record_end(&executor, end).await
            }
            EffectKind::DeleteTree { prefix, root } => {
                executor.delete_tree(prefix, *root).await.map(|()| None)
            }
            EffectKind::RenameTree(_) => self.move_tree(&executor).await.map(|()| None),
            EffectKind::LostFile { .. } => Err(unexpected("executing an effect", &effect).into()),
        };
        let object = self.conclude(&executor, result).await?;
        let check = if executor.assignment.is_optimistic {
            VersionCheck::Optimistic
        } else {
            VersionCheck::Listing
        };
        Ok(object.map(|object| PendingDelete {
            executor,
            object,
            copied_to,
            check,
        }))
    }

    /// Expands a directory rename into one effect per object, in batches, and executes those. An
    /// object that cannot be moved stays pending and does not block the others.
    ///
    /// In a throttled store, a few objects of each batch need many attempts. The next batch then
    /// starts without them, unless directories have to move after their entries. Batches never
    /// overlap in a store that is only slow, where they would delay all other requests.
    async fn move_tree(self: &Arc<Self>, executor: &EffectExecutor) -> StepResult {
        let assignment = &executor.assignment;
        let may_overlap = !needs_depth_order(&executor.mounted.entry.spec);
        // After an outage, every further batch would wait for the whole timeout again. Any error
        // may affect every object, so avoid recording it on a million effects in the background.
        let ends_move = |error: &FsError| {
            !assignment.origin.is_awaited() || (assignment.retry.is_enabled() && error.is_outage())
        };
        let executed = Arc::new(AtomicUsize::new(0));
        let failed_requests = || {
            let operations = executor.mounted.usage.ufs.snapshot().ufs;
            operations.iter().map(|usage| usage.errors).sum::<u64>()
        };
        let mut started = 0;
        let mut batches = FuturesUnordered::<BoxFuture<'_, Result<()>>>::new();
        let mut errors = Vec::new();
        let mut expanded = Ok(());
        let mut continues = true;
        while continues && !errors.iter().any(ends_move) {
            errors.truncate(1);
            let mut expansion = pin!(self.expand_rename(executor));
            let effects = loop {
                tokio::select! {
                    effects = &mut expansion => break effects,
                    Some(result) = batches.next() => errors.extend(result.err()),
                }
            };
            let mut effects = match effects {
                Ok(effects) => effects,
                Err(reason) => {
                    expanded = Err(reason);
                    break;
                }
            };
            continues = effects.pop_if(|last| last.id == executor.effect).is_some();
            let for_children = Assignment {
                is_resumed: false,
                retry: self.context.waits.store_retry(),
                executed: Arc::clone(&executed),
                ..assignment.clone()
            };
            let running = self.mark_running(effects);
            started += running.len();
            let failed_before = failed_requests();
            batches.push(self.execute_in_order(for_children, running));
            while !batches.is_empty() {
                if let Ok(Some(result)) = timeout(MOVE_OVERLAP_DELAY, batches.next()).await {
                    errors.extend(result.err());
                }
                let has_few_left = started <= executed.load(Ordering::Relaxed) + MAX_STRAGGLERS;
                let is_throttled = failed_requests() > failed_before;
                if may_overlap && is_throttled && has_few_left && batches.len() < MAX_MOVE_BATCHES {
                    break;
                }
            }
        }
        while let Some(result) = batches.next().await {
            errors.extend(result.err());
        }
        expanded?;
        errors
            .into_iter()
            .next()
            .map_or(Ok(()), |error| Err(error.into()))
    }

    /// Returns the effects of the next batch of a directory move, followed by the move's own effect
    /// if more remain.
    async fn expand_rename(self: &Arc<Self>, executor: &EffectExecutor) -> StepResult<Vec<Effect>> {
        let effect = executor.effect;
        let expand = || executor.record(Command::ExpandRename { effect });
        match self
            .after_blockers(executor.assignment.origin, expand)
            .await?
        {
            Outcome::Renamed { effects } => Ok(effects),
            other => Err(unexpected("moving a directory", &other).into()),
        }
    }

    /// Deletes objects of one mount with as few requests as the store allows, and completes their
    /// effects. Returns the result of each effect.
    async fn delete_batch(
        self: &Arc<Self>,
        mounted: &OpenedMount,
        deletes: Vec<PendingDelete>,
    ) -> Vec<(EffectId, Result<ObjectDeletion>)> {
        let Some(first) = deletes.first() else {
            return Vec::new();
        };
        let deadline = match first.executor.deadline(SMALL_REQUEST_DEADLINE).await {
            Ok(deadline) => deadline,
            Err(error) => {
                let mut results = Vec::new();
                for PendingDelete { executor, .. } in &deletes {
                    let work = executor.take_abandoned();
                    self.effect_failed(work, &executor.assignment, &error).await;
                    results.push((executor.effect, Err(error.clone())));
                }
                return results;
            }
        };
        let requests = deletes.iter().map(|delete| DeleteRequest {
            key: delete.object.key.clone(),
            required: Some(delete.object.version.clone()),
            check: delete.check,
        });
        let requests = futures::stream::iter(requests.collect::<Vec<_>>()).boxed();
        let mut deletes: HashMap<UfsKey, PendingDelete> = deletes
            .into_iter()
            .map(|delete| (delete.object.key.clone(), delete))
            .collect();
        // A completion can send store requests, which must not wait for deletes that are not polled.
        let mut completions = Vec::new();
        let mut results = delete_many(&*mounted.ufs, requests, deadline);
        while let Some(DeleteResult { request, result }) = results.next().await {
            let Some(delete) = deletes.remove(&request.key) else {
                continue;
            };
            // The current time is an upper bound for when the request was sent.
            let first = delete.executor.deleted(result, SentRequest::now(deadline));
            completions.push((delete, first));
        }
        // These futures are large, so each is created only when it starts.
        let completions = completions.into_iter().map(|(delete, first)| {
            Box::pin(async move {
                let executor = &delete.executor;
                let end = executor.delete_object(&delete.object, delete.copied_to.as_ref(), first);
                let result = self.record_end(executor, end.await).await;
                let result = self.conclude(executor, result).await;
                let deletion = if executor.has_spared_object.load(Ordering::Relaxed) {
                    ObjectDeletion::Spared
                } else {
                    ObjectDeletion::Deleted
                };
                (executor.effect, result.map(|_| deletion))
            })
        });
        let mut results = futures::stream::iter(completions).buffer_unordered(EFFECT_CONCURRENCY);
        let mut collected = Vec::new();
        while let Some(result) = results.next().await {
            collected.push(result);
        }
        collected
    }

    async fn record_end(
        self: &Arc<Self>,
        executor: &EffectExecutor,
        end: Result<End>,
    ) -> StepResult<Option<Source>> {
        let end = end?;
        let record = || executor.record_end(end.clone());
        self.after_blockers(executor.assignment.origin, record)
            .await
    }

    /// Runs `command` until no other effect blocks it, and completes or awaits each that does. A real
    /// directory waits for its entries, and a queued move for the move that frees its destination.
    async fn after_blockers<T, F: Future<Output = StepResult<T>>>(
        self: &Arc<Self>,
        origin: EffectOrigin,
        command: impl Fn() -> F,
    ) -> StepResult<T> {
        let mut wait = PendingWait::with_origin(origin.for_blocker());
        loop {
            let blocker = match command().await {
                Err(StopReason::Blocked(blocker)) => blocker,
                result => return result,
            };
            if !origin.is_awaited() {
                // No caller is waiting, and the other effect may take hours.
                wait.restart_timeout();
            }
            self.wait_or_take_over(&mut wait, &blocker).await?;
        }
    }

    /// Converts the result of executing an effect. A failure is saved in the effect's record and
    /// returned. An effect that another client took over, or that will be completed in the
    /// background, counts as a success.
    async fn conclude(
        self: &Arc<Self>,
        executor: &EffectExecutor,
        result: StepResult<Option<Source>>,
    ) -> Result<Option<Source>> {
        let error = match result {
            Ok(object) => return Ok(object),
            Err(StopReason::Superseded) => return Ok(None),
            Err(StopReason::Deferred) => {
                self.abandon(Abandoned {
                    reason: "waiting for a request that got no response to expire".to_owned(),
                    ..executor.take_abandoned()
                });
                return Ok(None);
            }
            Err(StopReason::Blocked(blocker)) => unexpected("completing an effect", &blocker),
            Err(StopReason::Failed(error)) => error,
        };
        let work = executor.take_abandoned();
        self.effect_failed(work, &executor.assignment, &error).await;
        Err(error)
    }

    /// Records the error of a failed effect and lets other clients claim it. After an outage, this
    /// client keeps retrying its own effects in the background.
    async fn effect_failed(
        self: &Arc<Self>,
        mut work: Abandoned,
        assignment: &Assignment,
        error: &FsError,
    ) {
        error.message().clone_into(&mut work.reason);
        let retry_later = error.is_outage() && !assignment.is_resumed;
        if error.kind() == ErrorKind::Unknown {
            // The metadata service did not respond, so the caller must not wait for it again.
            if retry_later {
                self.abandon(work);
            }
            return;
        }
        self.context.commands.release(&work).await;
        if retry_later {
            self.finish_in_background(work);
        }
    }
}

// ---- taking over ----

impl EffectScheduler {
    /// Completes `blocker` if it has no live owner, and otherwise waits briefly. The caller then
    /// retries its command. Fails with a busy error once the timeout of `wait` has elapsed.
    pub(crate) async fn wait_or_take_over(
        self: &Arc<Self>,
        wait: &mut PendingWait,
        blocker: &PendingOn,
    ) -> Result<()> {
        wait.check_progress(&self.context, blocker).boxed().await?;
        let round = wait.begin_round(&self.context, &self.running, blocker)?;
        let _phase = arustio_client_core::telemetry::timing::waiting();
        if self.running.wait(blocker.pending_op, round.max_wait).await {
            return Ok(());
        }
        if blocker.claimable_in.is_zero() {
            match self.take_over(wait.origin, blocker.pending_op).await {
                Ok(ClaimResult::Completed) => return Ok(()),
                Ok(_) => {}
                // A rename that has failed only to delete its source no longer blocks its
                // destination. So fail only if the next attempt has the same blocker.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    wait.denied = Some((blocker.pending_op, error));
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        wait.sleep(&self.context.waits, blocker, round).await;
        Ok(())
    }

    /// Claims an intent or effect for this client's session, and completes it.
    pub(super) async fn take_over(
        self: &Arc<Self>,
        origin: EffectOrigin,
        pending_op: PendingOp,
    ) -> Result<ClaimResult> {
        let take_over = Arc::clone(self).claim_and_complete(origin, pending_op);
        if origin.is_awaited() {
            // If the caller were canceled after the claim, this session would hold the work for as
            // long as the client lives. Background scans are canceled only when their client
            // closes.
            self.tasks.run_to_completion(take_over).await
        } else {
            take_over.await
        }
    }

    fn claim_and_complete(
        self: Arc<Self>,
        origin: EffectOrigin,
        pending_op: PendingOp,
    ) -> BoxFuture<'static, Result<ClaimResult>> {
        Box::pin(async move {
            let claim = Command::Claim { pending_op };
            let (outcome, session) = self.context.sessions.propose(claim).await?;
            match outcome {
                // This must precede the next arm, because a write is starting before it is running.
                Outcome::IntentClaimed(intent)
                    if self.running.is_starting_write(intent.content) =>
                {
                    Ok(ClaimResult::RetryAfter(Duration::ZERO))
                }
                // Another task of this client is working on it, or has just released it.
                Outcome::EffectClaimed(_) | Outcome::IntentClaimed(_)
                    if self.running.contains(pending_op) =>
                {
                    Ok(ClaimResult::RetryAfter(Duration::ZERO))
                }
                Outcome::EffectClaimed(effect) => {
                    let assignment = self.assignment(session, origin);
                    let started = self.mark_running(vec![effect]);
                    self.execute_in_order(assignment, started).await?;
                    Ok(ClaimResult::Completed)
                }
                Outcome::IntentClaimed(intent) => {
                    if let Some(running) = self.running.try_begin(pending_op) {
                        self.intents.recover(intent, session, running).await?;
                    }
                    Ok(ClaimResult::Completed)
                }
                // The operation has completed in the meantime.
                Outcome::Superseded | Outcome::Done => Ok(ClaimResult::Completed),
                Outcome::Pending(blocker) => Ok(ClaimResult::RetryAfter(blocker.claimable_in)),
                Outcome::Rejected(_) => Ok(ClaimResult::Rejected),
                other => Err(unexpected("claiming a pending operation", &other)),
            }
        })
    }
}

// ---- retrying in the background ----

impl EffectScheduler {
    /// Lets other clients claim an intent or effect, and also retries it in this client. Both
    /// happen in the background.
    pub(super) fn abandon(self: &Arc<Self>, work: Abandoned) {
        let scheduler = Arc::clone(self);
        self.tasks.lingering(async move {
            scheduler.context.commands.release(&work).await;
            scheduler.finish_in_background(work);
        });
    }

    /// Claims and completes the abandoned intent or effect `work` in a background task. If a store
    /// request got no response, the task first waits for that request to expire. The task retries
    /// during outages, and leaves the work to other clients after a permanent error.
    pub(super) fn finish_in_background(self: &Arc<Self>, work: Abandoned) {
        let permit = Arc::clone(&self.cleanup_permits).try_acquire_owned();
        // The metadata service has recorded how long the request can remain in flight. Until that
        // time has passed by its clock, this client's operations would mistake the work for
        // another client's.
        let in_doubt_for =
            |sent| clock_skew::extend_for_skew(self.context.sessions.time_until_expiry(sent));
        let in_doubt_for = work.in_doubt.map(in_doubt_for);
        let scheduler = Arc::downgrade(self);
        let pending_op = work.pending_op;
        let running = work.running;
        // Dropped here unless it is needed, so that the caller's next operation does not wait.
        let running = running.filter(|_| in_doubt_for.is_some());
        self.tasks.background(async move {
            if let Some(wait) = in_doubt_for {
                tokio::time::sleep(wait).await;
            }
            drop(running);
            if let Ok(_permit) = permit {
                claim_until_ended(scheduler, pending_op).await;
            }
        });
    }
}

async fn claim_until_ended(scheduler: Weak<EffectScheduler>, pending_op: PendingOp) {
    for attempt in 0..u32::MAX {
        tokio::time::sleep(CLEANUP_BACKOFF.delay(attempt)).await;
        let Some(scheduler) = scheduler.upgrade() else {
            return;
        };
        match scheduler
            .take_over(EffectOrigin::Background, pending_op)
            .await
        {
            Ok(ClaimResult::Completed | ClaimResult::Rejected) => return,
            Ok(ClaimResult::RetryAfter(_)) => {}
            Err(error) if error.is_outage() => {
                tracing::debug!(?pending_op, %error, "cannot finish abandoned work yet");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot finish pending work; see `arustio fs pending`");
                return;
            }
        }
    }
}
