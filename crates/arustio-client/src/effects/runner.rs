//! The state that all pending operations of a client share, and the commands that each of them needs.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{ContentId, EffectId, FsPath, MountId, SessionId};
use arustio_ufs::Written;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::in_flight::{InFlightEffects, RunningGuard};
use super::moves::Moves;
use crate::cache::BlockCache;
use crate::config::ClientConfig;
use crate::error::Result;
use crate::metadata::MetadataClient;
use crate::metadata::session::{SentRequest, Sessions};
use crate::mounts::MountTable;
use crate::runtime::entropy::Entropy;
use crate::runtime::store_retry::StoreRetry;
use crate::runtime::tasks::ClientTasks;
use crate::ufs_sync::UfsSync;

/// The minimum delay between attempts to mark an intent or effect as complete. The metadata service
/// postpones completion for as long as the store could still execute a request that got no
/// response.
const MIN_QUIESCE_DELAY: Duration = Duration::from_millis(10);
const MAX_QUIESCE_DELAY: Duration = Duration::from_secs(5);

/// The maximum number of abandoned intents and effects that this client retries in the background
/// during an outage. Work beyond this is only released, and is finished by a server or by the next
/// client that uses the path.
const MAX_BACKGROUND_CLEANUPS: usize = 1024;

/// The number of paths that are synced concurrently after an undo.
const SYNC_CONCURRENCY: usize = 32;

/// The maximum deadline of a store request that transfers or copies a lot of data.
pub(crate) const LARGE_REQUEST_DEADLINE: Duration = Duration::from_secs(50);

/// Returns whether any attempt of a write got no response, even if a later one succeeded.
pub(crate) fn has_attempt_in_doubt(result: &arustio_ufs::Result<Written>) -> bool {
    match result {
        Ok(written) => written.in_doubt,
        Err(error) => error.in_doubt(),
    }
}

/// A callback that receives a one-line description of what an operation is waiting for, so that the
/// application can show it to the user.
pub type WaitNotifier = Arc<dyn Fn(&str) + Send + Sync>;

/// How long a client's operations wait and retry, and how they report a wait.
pub(crate) struct WaitPolicy {
    /// How long a command waits for an intent or effect on the same keys.
    pub(super) pending_wait: Duration,
    /// How long a command waits for another client's unfinished write to the same path.
    pub(super) busy_timeout: Duration,
    /// How long an operation retries while the store fails.
    store_timeout: Duration,
    pub(super) notice: WaitNotifier,
}

impl WaitPolicy {
    /// Creates the policy that `config` specifies. Waits are reported to `notice`.
    pub(crate) fn new(config: &ClientConfig, notice: WaitNotifier) -> Self {
        Self {
            pending_wait: config.pending_wait,
            busy_timeout: config.busy_timeout.unwrap_or(config.pending_wait),
            store_timeout: config.store_timeout,
            notice,
        }
    }
}

/// Executes [`Effect`](arustio_types::meta::effect::Effect)s, and completes the intents and effects
/// that other clients left unfinished.
#[derive(derive_more::Debug)]
#[debug("EffectRunner {{ running: {running:?}, .. }}")]
pub(crate) struct EffectRunner {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
    pub(super) mounts: Arc<MountTable>,
    pub(super) ufs_sync: Arc<UfsSync>,
    pub(super) cache: Arc<BlockCache>,
    pub(super) running: InFlightEffects,
    /// The renames that this client has acknowledged before their objects had moved.
    pub(crate) moves: Moves,
    /// The writes that have requested an intent, but may not have received its ID yet. They are
    /// identified by their content IDs, because all completions of one upload share a write ID.
    starting_writes: Mutex<HashSet<ContentId>>,
    pub(super) undo_log: UndoLog,
    pub(super) tasks: ClientTasks,
    pub(super) entropy: Arc<Entropy>,
    pub(super) waits: WaitPolicy,
    /// Limits background cleanup: one permit per abandoned intent or effect that is being retried.
    pub(super) cleanup_permits: Arc<Semaphore>,
}

/// An intent or an effect whose task stopped before finishing it.
#[derive(Debug)]
pub(super) struct Abandoned {
    pub(super) pending_op: PendingOp,
    /// The client session that owns the abandoned intent or effect. It may have expired.
    pub(super) session: SessionId,
    pub(super) running: Option<RunningGuard>,
    /// The last store request that got no response and so may still be executed, if any.
    pub(super) in_doubt: Option<SentRequest>,
    /// Why the work was abandoned. For an effect, users see this as its last error.
    pub(super) reason: String,
}

impl Abandoned {
    /// Describes an abandoned effect for which no store request is awaiting a response.
    pub(super) fn effect(id: EffectId, session: SessionId, running: Option<RunningGuard>) -> Self {
        Self {
            pending_op: PendingOp::Effect(id),
            session,
            running,
            in_doubt: None,
            reason: String::new(),
        }
    }
}

/// The paths of one call's undone effects whose objects another application may have created,
/// replaced or deleted.
pub(super) type UncertainPaths = Arc<Mutex<Vec<FsPath>>>;

/// Collects the paths of the effects that an operator's request undoes.
#[derive(Debug, Default)]
pub(super) struct UndoLog {
    /// Held by an operator's request, so that the paths of concurrent requests are not mixed.
    pub(super) request: tokio::sync::Mutex<()>,
    /// The paths that the operator's request has restored.
    pub(super) restored: Mutex<Vec<FsPath>>,
    pub(super) uncertain: UncertainPaths,
}

/// Returns the bits of `content` that the writer chose. The metadata service sets the others.
fn without_mount(content: ContentId) -> ContentId {
    content.in_mount(MountId::new(0))
}

/// Protects a write's intent from this client's other tasks until the writer has learned its ID.
///
/// A session may always claim its own intents. Without this guard, a task that is blocked by the new
/// intent could find no writer for it, and clear it while the write is in progress.
#[derive(Debug)]
pub(crate) struct StartingWrite<'a> {
    runner: &'a EffectRunner,
    content: ContentId,
}

impl Drop for StartingWrite<'_> {
    fn drop(&mut self) {
        self.runner.starting_writes.lock().remove(&self.content);
    }
}

/// The parts of a client through which an [`EffectRunner`] reaches the namespace, the stores and the
/// cache.
pub(crate) struct RunnerServices {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) cache: Arc<BlockCache>,
}

impl EffectRunner {
    pub(super) fn new(
        services: RunnerServices,
        tasks: ClientTasks,
        entropy: Arc<Entropy>,
        waits: WaitPolicy,
    ) -> Self {
        Self {
            metadata: services.metadata,
            sessions: services.sessions,
            mounts: services.mounts,
            ufs_sync: services.ufs_sync,
            cache: services.cache,
            running: InFlightEffects::default(),
            moves: Moves::default(),
            starting_writes: Mutex::default(),
            undo_log: UndoLog::default(),
            tasks,
            entropy,
            waits,
            cleanup_permits: Arc::new(Semaphore::new(MAX_BACKGROUND_CLEANUPS)),
        }
    }

    /// Marks the write of `content` as live. Keep the guard from before the intent is requested
    /// until its [`IntentGuard`](super::abandoned::IntentGuard) exists.
    pub(crate) fn start_write(&self, content: ContentId) -> StartingWrite<'_> {
        let content = without_mount(content);
        self.starting_writes.lock().insert(content);
        StartingWrite {
            runner: self,
            content,
        }
    }

    pub(super) fn is_starting_write(&self, content: ContentId) -> bool {
        self.starting_writes
            .lock()
            .contains(&without_mount(content))
    }

    /// Returns whether `blocker` is a write that may still commit. A write of another client whose
    /// lease has expired does not count, because it is recovered first.
    pub(crate) fn is_live_write(&self, blocker: &PendingOn) -> bool {
        let own_writer = self.running.is_writer(blocker.pending_op);
        matches!(blocker.pending_op, PendingOp::Intent(_))
            && own_writer.unwrap_or(!blocker.claimable_in.is_zero())
    }

    /// Returns the state with which a new operation retries failed store requests, for up to
    /// `store_timeout`.
    pub(crate) fn store_retry(&self) -> StoreRetry {
        StoreRetry::new(self.waits.store_timeout, Arc::clone(&self.entropy))
    }

    /// Records in the metadata service that a store request got no response and may still be
    /// executed.
    pub(crate) async fn record_in_doubt(
        &self,
        session: SessionId,
        pending_op: PendingOp,
        sent: SentRequest,
    ) -> Result<()> {
        let at_most = self.sessions.time_until_expiry(sent);
        let command = Command::NoteInDoubt {
            pending_op,
            in_doubt_for: at_most,
            release: false,
        };
        // `Superseded` is harmless: the new owner waits for the lease under which the request was
        // sent.
        self.sessions.propose_in(session, command).await.map(|_| ())
    }

    /// Records that the store request `sent` got no response, and waits until the store can no
    /// longer execute it. Only then does a check of the store show the final outcome (see P5 in
    /// `docs/rules.md`).
    ///
    /// If recording fails, this still waits before it returns the error, because no other client
    /// knows about the request. `target` is the object's name in the message to the user.
    pub(crate) async fn wait_for_request_expiry(
        &self,
        session: SessionId,
        pending_op: PendingOp,
        sent: SentRequest,
        target: &str,
    ) -> Result<()> {
        let recorded = self.record_in_doubt(session, pending_op, sent).await;
        let seconds = self.sessions.time_until_expiry(sent).as_secs() + 1;
        (self.waits.notice)(&format!(
            "waiting for a request on {target} that got no response, at most {seconds} s"
        ));
        let _phase = crate::telemetry::timing::waiting();
        tokio::time::sleep_until(self.sessions.expires_at(sent)).await;
        recorded
    }

    /// Releases the intent or effect `work`, so that other clients can claim it. If one of its
    /// store requests got no response, they must first wait for that request to expire. If the
    /// release fails, [`sweep_orphans`] or the expiry of the session releases the work later.
    pub(super) async fn release(&self, work: &Abandoned) {
        if let Err(error) = self.try_release(work).await {
            tracing::debug!(pending_op = ?work.pending_op, %error, "cannot release abandoned work yet");
        }
    }

    async fn try_release(&self, work: &Abandoned) -> Result<()> {
        let pending_op = work.pending_op;
        let session = work.session;
        let command = match pending_op {
            PendingOp::Intent(_) => Command::NoteInDoubt {
                pending_op,
                in_doubt_for: work
                    .in_doubt
                    .map_or(Duration::ZERO, |sent| self.sessions.time_until_expiry(sent)),
                release: true,
            },
            PendingOp::Effect(effect) => {
                if let Some(sent) = work.in_doubt {
                    self.record_in_doubt(session, pending_op, sent).await?;
                }
                let error = work.reason.clone();
                Command::EffectFailed { effect, error }
            }
        };
        self.sessions.propose_in(session, command).await.map(drop)
    }

    /// Syncs the paths of undone effects with the store. Call it after the last effect, because a sync
    /// skips every path in a large directory that is still being moved.
    pub(super) async fn sync_uncertain(&self, paths: &UncertainPaths) {
        let paths = std::mem::take(&mut *paths.lock());
        let sync = |path: FsPath| async move { self.ufs_sync.sync_restored(&path).await };
        futures::stream::iter(paths)
            .for_each_concurrent(SYNC_CONCURRENCY, sync)
            .await;
    }

    /// Submits `command`, which marks an intent or effect as complete, and retries until the
    /// metadata service stops postponing it. The service postpones completion while the store could
    /// still execute an earlier request on the same keys that got no response (see P5 in
    /// `docs/rules.md`).
    ///
    /// Returns `Outcome::Pending` if a `CopyCompleted` or an `ExpandRename` must wait for another
    /// effect, which the caller may have to execute.
    pub(crate) async fn retry_until_quiesced(
        &self,
        session: SessionId,
        command: Command,
    ) -> Result<Outcome> {
        let is_for_caller = |blocker: &PendingOn| match command {
            Command::CopyCompleted { effect, .. } | Command::ExpandRename { effect } => {
                blocker.pending_op != PendingOp::Effect(effect)
            }
            _ => false,
        };
        loop {
            match self.sessions.propose_in(session, command.clone()).await? {
                Outcome::Pending(blocker) if !is_for_caller(&blocker) => {
                    let wait = blocker
                        .claimable_in
                        .clamp(MIN_QUIESCE_DELAY, MAX_QUIESCE_DELAY);
                    let _phase = crate::telemetry::timing::waiting();
                    tokio::time::sleep(wait).await;
                }
                outcome => return Ok(outcome),
            }
        }
    }
}
