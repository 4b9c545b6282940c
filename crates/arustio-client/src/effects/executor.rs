//! Performs the store requests and commands of one effect, as its [`step`](super::step) function
//! directs. Only the (key, version) pairs that the effect records are touched.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{RenameCallback, RenameProgress};
use arustio_client_core::runtime::cancellation;
use arustio_client_core::runtime::store_retry::{SMALL_REQUEST_DEADLINE, StoreRetry};
use arustio_meta_client::mounts::copy_route::CopyRoute;
use arustio_meta_client::mounts::{MountTable, OpenedMount, path_of};
use arustio_meta_client::session::{SentRequest, Sessions};
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{
    EffectId, ErrorKind, FsPath, ObjectHeaders, ObjectVersion, SessionId, Source, UfsKey, WriteId,
};
use arustio_ufs::{
    Deleted, ObjectEntry, ObjectTags, Payload, StorageOptions, UfsDeleteOptions, UfsError,
    UfsRenameOptions, UfsWriteOptions, WriteMode, Written,
};
use futures::FutureExt as _;
use parking_lot::Mutex;

use super::commands::{Abandoned, LARGE_REQUEST_DEADLINE, PendingCommands, has_attempt_in_doubt};
use super::in_flight::RunningGuard;
use super::origin::EffectOrigin;
use super::step::delete::{self, DeleteSteps, ObjectDelete};
use super::step::end::{End, Lost, Undo, rejected_error};
use super::step::marker::{self, MarkerSteps};
use super::step::rename::{self, ObjectMove, RenameSteps};
use super::undo_log::{UncertainPaths, UndoLog};
use super::uploads::UploadCleaner;
use super::wait_policy::WaitPolicy;
use crate::store_copy::{CopyProgress, CopyRequest, StoreCopy, kept_class};
use crate::sync::entry::EntrySync;

/// Why the execution of an effect stopped early.
#[derive(Debug, derive_more::From)]
pub(super) enum StopReason {
    /// Another client or server has taken over the effect, or it is no longer pending.
    Superseded,
    /// The last command can succeed only after this other effect has ended.
    Blocked(PendingOn),
    /// The effect was applied to the store, but an earlier request got no response and could still
    /// be executed. A background task marks it as complete when that request has expired.
    Deferred,
    #[from]
    Failed(FsError),
}

pub(super) type StepResult<T = ()> = Result<T, StopReason>;

/// The terms on which this client executes a group of effects.
#[derive(derive_more::Debug, Clone)]
pub(super) struct Assignment {
    /// The session that holds the effects.
    pub(super) session: SessionId,
    pub(super) origin: EffectOrigin,
    /// Whether another executor may have started the effects. That is never true of those that this
    /// client has expanded from a directory's move.
    pub(super) is_resumed: bool,
    /// Whether the first request of a delete omits the check for an identical rewrite.
    pub(super) is_optimistic: bool,
    /// The path of a file that is deleted without a check of its version in the store.
    pub(super) unchecked: Option<FsPath>,
    /// The initial state for retrying failed store requests. Each step starts with a clone of it.
    pub(super) retry: StoreRetry,
    /// The number of effects that have nothing left to do but a delete.
    pub(super) executed: Arc<AtomicUsize>,
    /// The paths that the call syncs after its last effect.
    pub(super) uncertain: UncertainPaths,
    /// What the caller wants the marker of its effect to have.
    pub(super) marker: Option<Arc<MarkerAttributes>>,
    /// Receives the progress of the caller's rename.
    #[debug(skip)]
    pub(super) progress: Option<RenameCallback>,
}

/// The headers, tags and storage options of a directory marker. Its effect does not record them, so
/// any other executor than the caller writes a plain marker.
#[derive(Debug)]
pub(crate) struct MarkerAttributes {
    pub(crate) headers: Arc<ObjectHeaders>,
    pub(crate) tags: Option<ObjectTags>,
    pub(crate) storage: StorageOptions,
    /// The store's response, once the effect has written a marker with these attributes.
    pub(crate) written: OnceLock<Written>,
}

impl MarkerAttributes {
    /// Returns `options` with these attributes.
    pub(crate) fn add_to(&self, options: UfsWriteOptions) -> UfsWriteOptions {
        UfsWriteOptions {
            headers: Some(Arc::clone(&self.headers)),
            tags: self.tags.clone(),
            storage: self.storage.clone(),
            ..options
        }
    }
}

/// The services that the execution of an effect uses.
#[derive(Debug)]
pub(super) struct EffectContext {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
    pub(super) mounts: Arc<MountTable>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) cache: Arc<BlockCache>,
    pub(super) commands: PendingCommands,
    pub(super) uploads: UploadCleaner,
    pub(super) waits: Arc<WaitPolicy>,
    pub(super) undo_log: Arc<UndoLog>,
}

/// The execution of one effect.
pub(super) struct EffectExecutor {
    pub(super) context: Arc<EffectContext>,
    pub(super) mounted: Arc<OpenedMount>,
    pub(super) assignment: Assignment,
    pub(super) effect: EffectId,
    /// The last store request that got no response, until it has expired.
    in_doubt: Mutex<Option<SentRequest>>,
    /// The guard that marks the effect as running in this client, until the effect is abandoned.
    running: Mutex<Option<RunningGuard>>,
    /// Whether a delete has left an object alone, because it is another version or a rewrite.
    pub(super) has_spared_object: AtomicBool,
    /// The bytes of the object that were reported as copied. A copy that restarts reports none twice.
    reported_bytes: AtomicU64,
}

impl EffectExecutor {
    pub(super) fn new(
        context: Arc<EffectContext>,
        mounted: Arc<OpenedMount>,
        assignment: Assignment,
        effect: EffectId,
        running: RunningGuard,
    ) -> Self {
        Self {
            context,
            mounted,
            assignment,
            effect,
            in_doubt: Mutex::new(None),
            running: Mutex::new(Some(running)),
            has_spared_object: AtomicBool::new(false),
            reported_bytes: AtomicU64::new(0),
        }
    }

    // ---- renames ----

    /// Copies the object of `rename` to its new key, and returns what to record.
    pub(super) async fn copy_object(&self, rename: &ObjectRename) -> Result<End> {
        let request = CopyRequest {
            route: CopyRoute {
                ufs: Arc::clone(&self.mounted.ufs),
                source: Source {
                    key: rename.from.clone(),
                    version: rename.version.clone(),
                },
                target: rename.to.clone(),
            },
            size: rename.progress.size,
            write_id: rename.write_id,
            headers: None,
            source_headers: None,
            tags: None,
            storage: StorageOptions {
                class: kept_class(&rename.version),
                // Clients rely on the encryption to know that the file's ETag is not an MD5 hash.
                keeps_source: true,
                ..Default::default()
            },
        };
        // Even after a takeover, a failed part is retried, because the next executor would start over.
        let retry = if self.assignment.retry.is_enabled() {
            self.assignment.retry.clone()
        } else {
            self.context.waits.store_retry()
        };
        let copy = StoreCopy::new(Arc::clone(&self.mounted), request, retry);
        let end = self.run_rename(rename, &copy);
        let end = Box::pin(end).await;
        copy.abort().await;
        if let Ok(End::RecordCopy(version)) = &end {
            if copy.may_have_used_parts() {
                Box::pin(self.copy_annotations(rename, version)).await?;
            }
            self.report_to_caller(1, rename.progress.size);
        }
        end
    }

    /// Notifies the caller that `objects` are complete, and that this one has `copied` bytes so far.
    fn report_to_caller(&self, objects: u64, copied: u64) {
        if let Some(callback) = &self.assignment.progress {
            let reported = self.reported_bytes.fetch_max(copied, Ordering::Relaxed);
            let bytes = copied.saturating_sub(reported);
            callback(RenameProgress { objects, bytes });
        }
    }

    async fn run_rename(&self, object: &ObjectRename, copy: &StoreCopy) -> Result<End> {
        use rename::{Action, Event};
        let assignment = &self.assignment;
        let mut retry = assignment.retry.clone();
        let moved = ObjectMove {
            rename: object,
            has_real_directories: self.has_real_directories(),
        };
        let (mut steps, mut action) =
            RenameSteps::start(moved, assignment.origin, assignment.is_resumed);
        loop {
            action = steps.step(match action {
                // The recorded upload can be this executor's own, whose parts it still needs.
                Action::AbortUploads if copy.has_upload() => Event::UploadsAborted(Ok(())),
                Action::AbortUploads => Event::UploadsAborted(self.abort_upload(object).await),
                Action::CheckDestination => Event::DestinationChecked(self.head(&object.to).await),
                Action::CheckSource => Event::SourceChecked(self.head(&object.from).await),
                Action::Copy(mode) => self.send_copy(object, copy, mode).await?,
                Action::AwaitExpiry => {
                    self.await_expiry(&object.to).await?;
                    Event::RequestExpired
                }
                Action::Backoff(error) if retry.backoff(&error).await => Event::Retrying,
                Action::Backoff(error) => return Err(error),
                Action::CheckCaller(cause) => Event::CallerChecked {
                    cause,
                    is_waiting: cancellation::try_reopen(),
                },
                Action::End(end) => return Ok(end),
            });
        }
    }

    /// Gives the copy of `rename`, which has `version`, the annotations of its source.
    async fn copy_annotations(&self, rename: &ObjectRename, version: &ObjectVersion) -> Result<()> {
        let copy = || async {
            let copied = self
                .mounted
                .ufs
                .copy_annotations(&rename.from, &rename.to, version);
            copied.await.map_err(|error| self.store_error(error))
        };
        self.assignment.retry.clone().run(copy).await
    }

    /// Aborts the upload that an earlier executor has recorded.
    async fn abort_upload(&self, rename: &ObjectRename) -> Result<()> {
        let uploads = &self.context.uploads;
        let known = rename.progress.upload_id.as_slice();
        let session = self.assignment.session;
        uploads
            .abort_uploads(&self.mounted, &rename.to, known, session)
            .await
    }

    /// Creates the object at the destination. Fails only if the session's lease has expired.
    async fn send_copy(
        &self,
        object: &ObjectRename,
        copy: &StoreCopy,
        mode: WriteMode,
    ) -> Result<rename::Event> {
        let ufs = &self.mounted.ufs;
        let is_atomic = ufs.capabilities().atomic_rename && !object.is_marker();
        let mut staged = Ok(());
        if !is_atomic {
            let report = |progress| self.record_progress(progress).boxed();
            let sessions = &self.context.sessions;
            let staging = sessions.run_under_lease(self.assignment.session, copy.stage(&report));
            staged = staging.await?;
        }
        let sent = SentRequest::now(self.deadline(LARGE_REQUEST_DEADLINE).await?);
        let written = match staged {
            Err(error) => Err(error),
            Ok(()) if is_atomic => {
                let options = UfsRenameOptions {
                    source_version: object.version.clone(),
                    mode,
                    write_id: object.write_id,
                    deadline: sent.deadline,
                };
                ufs.rename(&object.from, &object.to, options).await
            }
            Ok(()) => copy.commit(mode, sent.deadline).await,
        };
        let in_doubt = has_attempt_in_doubt(&written);
        if in_doubt {
            self.set_in_doubt(sent);
        }
        let result = written.map(|written| written.version);
        let result = result.map_err(|error| self.store_error(error));
        Ok(rename::Event::Copied { result, in_doubt })
    }

    /// Records the progress of a copy. A failure is harmless, because the copy stops with the lease.
    async fn record_progress(&self, progress: CopyProgress) {
        self.report_to_caller(0, progress.copied);
        let command = Command::CopyProgress {
            effect: self.effect,
            upload_id: progress.upload.as_str().to_owned(),
            copied: progress.copied,
        };
        if let Err(reason) = self.record(command).await {
            tracing::debug!(?reason, "failed to record the progress of a rename");
        }
    }

    // ---- deletes ----

    /// Continues the delete of `object` after its first request has had the result `first`, and
    /// returns what to record.
    pub(super) async fn delete_object(
        &self,
        object: &Source,
        copied_to: Option<&FsPath>,
        first: delete::Event,
    ) -> Result<End> {
        use delete::{Action, Event};
        let target = ObjectDelete {
            key: &object.key,
            path: path_of(&self.mounted.entry.spec.path, &object.key),
            copied_to,
            is_optimistic: self.assignment.is_optimistic,
            is_unchecked: self.is_unchecked(object),
        };
        let mut version = object.version.clone();
        let mut steps = DeleteSteps::start(target, self.assignment.origin, self.may_defer());
        let mut retry = self.assignment.retry.clone();
        let mut event = first;
        loop {
            event = match steps.step(event) {
                Action::Delete => {
                    let sent = SentRequest::now(self.deadline(SMALL_REQUEST_DEADLINE).await?);
                    let options = UfsDeleteOptions::new(Some(version.clone()), sent.deadline);
                    self.deleted(self.mounted.ufs.delete(&object.key, options).await, sent)
                }
                Action::Retarget => Event::Retargeted(match self.head(&object.key).await {
                    Ok(Some(current)) => {
                        version = current.version;
                        Ok(true)
                    }
                    other => other.map(|_| false),
                }),
                Action::AwaitExpiry => {
                    self.await_expiry(&object.key).await?;
                    Event::RequestExpired
                }
                Action::Backoff(error) if retry.backoff(&error).await => Event::Retrying,
                Action::Backoff(error) => Event::NotRetried(error),
                Action::CheckCaller(cause) => Event::CallerChecked {
                    cause,
                    is_waiting: cancellation::try_reopen(),
                },
                Action::End(end) => return Ok(end),
            };
        }
    }

    /// Returns whether the version of `object` was not checked before its delete. An object that a
    /// rename has not moved yet was checked by that rename, and its key now belongs to another path.
    fn is_unchecked(&self, object: &Source) -> bool {
        let unchecked = &self.assignment.unchecked;
        unchecked.is_some() && *unchecked == path_of(&self.mounted.entry.spec.path, &object.key)
    }

    /// Converts the `result` of the delete request `sent`.
    pub(super) fn deleted(
        &self,
        result: Result<Deleted, UfsError>,
        sent: SentRequest,
    ) -> delete::Event {
        let in_doubt = (result.as_ref()).map_or_else(UfsError::in_doubt, |it| it.in_doubt);
        if in_doubt {
            self.set_in_doubt(sent);
        }
        let result = result.map(drop).map_err(|error| self.store_error(error));
        let is_spared = (result.as_ref()).is_err_and(|error| error.kind() == ErrorKind::Conflict);
        self.has_spared_object.store(is_spared, Ordering::Relaxed);
        delete::Event::Deleted { result, in_doubt }
    }

    // ---- markers ----

    /// Writes the directory marker `key`, and returns what to record.
    pub(super) async fn put_marker(&self, key: &UfsKey, write_id: WriteId) -> Result<End> {
        use marker::{Action, Event};
        let mut retry = self.assignment.retry.clone();
        let (mut steps, mut action) = MarkerSteps::start(self.assignment.origin, self.may_defer());
        steps.has_attributes = self.assignment.marker.is_some();
        loop {
            action = steps.step(match action {
                Action::Put => {
                    let result = retry.run(|| self.send_marker(key, write_id)).await;
                    let in_doubt = self.in_doubt.lock().is_some();
                    Event::Written { result, in_doubt }
                }
                Action::Check => Event::Checked(self.head(key).await),
                Action::CheckStore(cause) => Event::StoreChecked {
                    cause,
                    accepts_other_keys: self.head(&UfsKey::new(".arustio-probe")).await.is_ok(),
                },
                Action::AwaitExpiry => {
                    self.await_expiry(key).await?;
                    Event::RequestExpired
                }
                Action::End(end) => return Ok(end),
            });
        }
    }

    async fn send_marker(&self, key: &UfsKey, write_id: WriteId) -> Result<ObjectVersion> {
        let sent = SentRequest::now(self.deadline(SMALL_REQUEST_DEADLINE).await?);
        let mut options = UfsWriteOptions::new(WriteMode::CreateOnly, write_id, sent.deadline);
        if let Some(attributes) = &self.assignment.marker {
            options = attributes.add_to(options);
        }
        let result = self.mounted.ufs.write(key, Payload::default(), options);
        let result = result.await;
        if has_attempt_in_doubt(&result) {
            self.set_in_doubt(sent);
        }
        let written = result.map_err(|error| self.store_error(error))?;
        if let Some(attributes) = &self.assignment.marker {
            attributes.written.get_or_init(|| written.clone());
        }
        Ok(written.version)
    }

    // ---- commands ----

    /// Records `end` in the namespace. Returns the old object of a rename, which the caller has to
    /// delete.
    pub(super) async fn record_end(&self, end: End) -> StepResult<Option<Source>> {
        match end {
            End::RecordCopy(version) => return self.record_copy(version).await.map(Some),
            End::Finish(marker) => self.finish(marker).await?,
            End::Cancel(cause) => {
                self.finish(None).await?;
                if self.assignment.origin != EffectOrigin::Operator {
                    return Err(cause.into());
                }
                let cause = cause.message();
                self.context
                    .waits
                    .notify(&format!("canceled a directory marker: {cause}"));
            }
            End::Undo(undo) => self.undo(undo).await?,
            End::Drop(lost) => self.drop_lost(lost).await?,
            End::Defer => return Err(StopReason::Deferred),
            End::Fail(error) => return Err(error.into()),
        }
        Ok(None)
    }

    async fn record_copy(&self, version: ObjectVersion) -> StepResult<Source> {
        let effect = self.effect;
        match self
            .record(Command::CopyCompleted { effect, version })
            .await?
        {
            Outcome::CopyCompleted(Effect {
                kind: EffectKind::Delete { key, version },
                ..
            }) => Ok(Source { key, version }),
            Outcome::Done => Err(StopReason::Superseded),
            other => Err(unexpected("recording a copy", &other).into()),
        }
    }

    async fn undo(&self, undo: Undo) -> StepResult {
        let command = Command::UndoEffect {
            effect: self.effect,
            restore: undo.mode,
        };
        match self.record(command).await {
            Err(StopReason::Failed(error)) if error.kind() == ErrorKind::PermissionDenied => {
                let message = format!("{}; {}", undo.cause.message(), error.message());
                return Err(rejected_error(message).into());
            }
            undone => undone?,
        };
        self.assignment.uncertain.extend(undo.uncertain);
        if let Some(error) = undo.error {
            return Err(error.into());
        }
        if let Some(path) = undo.restored {
            self.context
                .waits
                .notify(&format!("restored {path}: {}", undo.cause.message()));
            self.context.undo_log.restored.lock().push(path);
        }
        Ok(())
    }

    async fn drop_lost(&self, lost: Lost) -> StepResult {
        let command = Command::DropRename {
            effect: self.effect,
            // A waiting caller receives only one error, so every lost file is recorded.
            report: true,
            restore: lost.mode,
        };
        self.record(command).await?;
        let Some((path, error)) = lost.file else {
            return Ok(());
        };
        self.context.entry_sync.sync_restored(&path).await;
        if self.assignment.origin == EffectOrigin::Caller {
            return Err(error.into());
        }
        // The rest of the move continues, and so does an operation that waited for this file.
        tracing::warn!("{error}");
        Ok(())
    }

    pub(super) async fn finish(&self, marker: Option<ObjectVersion>) -> StepResult {
        let effect = self.effect;
        let finished = self.record(Command::FinishEffect { effect, marker });
        finished.await.map(drop)
    }

    pub(super) async fn record(&self, command: Command) -> StepResult<Outcome> {
        let session = self.assignment.session;
        match self
            .context
            .commands
            .retry_until_quiesced(session, command)
            .await?
        {
            Outcome::Superseded => Err(StopReason::Superseded),
            Outcome::Pending(blocker) => Err(StopReason::Blocked(blocker)),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection).into()),
            outcome => Ok(outcome),
        }
    }

    // ---- common ----

    /// Returns whether the store has real directories, as a local file system does, instead of key
    /// prefixes and empty marker objects.
    pub(super) fn has_real_directories(&self) -> bool {
        self.mounted.entry.spec.has_real_directories()
    }

    /// Returns whether a background task may await an expiry. An executor that does not retry, as
    /// after a takeover, completes the effect before it returns.
    fn may_defer(&self) -> bool {
        self.assignment.retry.is_enabled()
    }

    /// Returns the deadline for a store request sent now: at most `max_deadline`, and within the
    /// session's lease.
    pub(super) async fn deadline(&self, max_deadline: Duration) -> Result<Duration> {
        let sessions = &self.context.sessions;
        sessions
            .deadline(self.assignment.session, max_deadline)
            .await
    }

    /// Records that a store request got no response and may still be executed. Call it right after
    /// the call that sent the request has returned.
    pub(super) fn set_in_doubt(&self, sent: SentRequest) {
        *self.in_doubt.lock() = Some(sent.closed());
    }

    /// Waits until the last request that got no response has expired. `key` is shown to the user.
    pub(super) async fn await_expiry(&self, key: &UfsKey) -> Result<()> {
        let Some(sent) = *self.in_doubt.lock() else {
            return Ok(());
        };
        let pending_op = PendingOp::Effect(self.effect);
        let location = self.mounted.ufs.describe().location(key).to_string();
        let waited = self
            .context
            .commands
            .wait_for_request_expiry(self.assignment.session, pending_op, sent, &location)
            .await;
        *self.in_doubt.lock() = None;
        waited
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.mounted.ufs.head(key).await;
        found.map_err(|error| self.store_error(error))
    }

    pub(super) fn store_error(&self, error: UfsError) -> FsError {
        self.context.mounts.store_failed(&self.mounted, error)
    }

    /// Ends this execution, and returns what is needed to release the effect.
    pub(super) fn take_abandoned(&self) -> Abandoned {
        let running = self.running.lock().take();
        Abandoned {
            in_doubt: *self.in_doubt.lock(),
            ..Abandoned::new(
                PendingOp::Effect(self.effect),
                self.assignment.session,
                running,
            )
        }
    }
}
