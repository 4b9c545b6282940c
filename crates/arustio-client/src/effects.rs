//! Operations that span both the metadata service and a store.
//!
//! [`execute`] executes effects, [`recover`] cleans up after writers that died, and [`pending`]
//! finds and takes over pending operations that have no live owner. [`abandoned`] releases and
//! finishes this client's own failed work. A server that does this work uses a client of its own,
//! and only decides when to run it.
//!
//! Each step is one store request or one command, and a crash between any two leaves a state from
//! which the next executor can resume. The crate `arustio-model` checks a model of these steps for
//! single files. The model has no rejected deletes and no permissions; its README lists the limits.

pub(crate) mod abandoned;
pub(crate) mod execute;
pub(crate) mod pending;
pub(crate) mod recover;
mod undo;
mod uploads;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{ContentId, MountId, SessionId};
use arustio_ufs::Written;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::cache::BlockCache;
use crate::config::ClientConfig;
use crate::error::Result;
use crate::metadata::MetadataClient;
pub(crate) use crate::metadata::session::SentRequest;
use crate::metadata::session::Sessions;
use crate::mounts::MountTable;
use crate::runtime::entropy::Entropy;
use crate::runtime::store_retry::StoreRetry;
pub(crate) use crate::runtime::store_retry::{PART_DEADLINE, SMALL_REQUEST_DEADLINE};
use crate::runtime::tasks::ClientTasks;
use crate::ufs_sync::UfsSync;
use abandoned::{MAX_BACKGROUND_CLEANUPS, sweep_orphans};
use pending::recover_abandoned_work;

/// The minimum delay between attempts to mark an intent or effect as complete. The metadata service
/// postpones completion for as long as the store could still execute a request that got no
/// response.
const MIN_QUIESCE_DELAY: Duration = Duration::from_millis(10);
const MAX_QUIESCE_DELAY: Duration = Duration::from_secs(5);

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
    pending_wait: Duration,
    /// How long a command waits for another client's unfinished write to the same path.
    busy_timeout: Duration,
    /// How long an operation retries while the store fails.
    store_timeout: Option<Duration>,
    notice: WaitNotifier,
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
    metadata: Arc<dyn MetadataClient>,
    sessions: Sessions,
    mounts: Arc<MountTable>,
    ufs_sync: Arc<UfsSync>,
    cache: Arc<BlockCache>,
    running: InFlightEffects,
    /// The writes that have requested an intent, but may not have received its ID yet. They are
    /// identified by their content IDs, because all completions of one upload share a write ID.
    starting_writes: Mutex<HashSet<ContentId>>,
    undo_log: undo::UndoLog,
    tasks: ClientTasks,
    entropy: Arc<Entropy>,
    waits: WaitPolicy,
    /// Limits background cleanup: one permit per abandoned intent or effect that is being retried.
    cleanup_permits: Arc<Semaphore>,
}

/// The intents and effects that tasks of this client are working on. Those tasks wait for each
/// other here instead of taking over each other's work.
#[derive(Debug, Default, Clone)]
pub(crate) struct InFlightEffects(Arc<Mutex<HashMap<PendingOp, InFlight>>>);

#[derive(Debug)]
struct InFlight {
    /// A sender that is dropped when the task stops working on the operation, which wakes the tasks
    /// that wait for it.
    ended: watch::Sender<()>,
    /// Whether the task is a write that may still commit, as opposed to the cleanup of a write or
    /// the execution of an effect.
    is_writer: bool,
}

/// Marks a pending operation as in progress in this client until the guard is dropped.
#[derive(Debug)]
pub(crate) struct RunningGuard {
    running: InFlightEffects,
    pending_op: PendingOp,
}

impl InFlightEffects {
    /// Marks `pending_op` as in progress until the guard is dropped. Returns `None` if another task
    /// of this client is already working on it.
    pub(crate) fn try_begin(&self, pending_op: PendingOp) -> Option<RunningGuard> {
        let mut running = self.0.lock();
        if running.contains_key(&pending_op) {
            return None;
        }
        let work = InFlight {
            ended: watch::Sender::new(()),
            is_writer: false,
        };
        running.insert(pending_op, work);
        Some(RunningGuard {
            running: self.clone(),
            pending_op,
        })
    }

    /// Returns whether a task of this client is working on `pending_op`, an intent or effect.
    pub(crate) fn contains(&self, pending_op: PendingOp) -> bool {
        self.0.lock().contains_key(&pending_op)
    }

    /// Returns whether the task that works on `pending_op` is a write that may still commit, as
    /// opposed to a cleanup or an effect. Returns `None` if no task of this client works on it.
    pub(crate) fn is_writer(&self, pending_op: PendingOp) -> Option<bool> {
        self.0.lock().get(&pending_op).map(|work| work.is_writer)
    }

    /// Waits up to `max_wait` for the task of this client that is working on `pending_op`, an
    /// intent or effect. Returns `false` immediately if there is no such task.
    pub(crate) async fn wait(&self, pending_op: PendingOp, max_wait: Duration) -> bool {
        let subscribe = |work: &InFlight| work.ended.subscribe();
        let Some(mut ended) = self.0.lock().get(&pending_op).map(subscribe) else {
            return false;
        };
        // Nothing is ever sent: `changed` returns when the work ends and drops the sender.
        let _ = tokio::time::timeout(max_wait, ended.changed()).await;
        true
    }
}

impl RunningGuard {
    fn set_writer(&self, is_writer: bool) {
        if let Some(work) = self.running.0.lock().get_mut(&self.pending_op) {
            work.is_writer = is_writer;
        }
    }
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.running.0.lock().remove(&self.pending_op);
    }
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
    /// Marks the write of `content` as live. Keep the guard from before the intent is requested
    /// until its [`IntentGuard`](abandoned::IntentGuard) exists.
    pub(crate) fn start_write(&self, content: ContentId) -> StartingWrite<'_> {
        let content = without_mount(content);
        self.starting_writes.lock().insert(content);
        StartingWrite {
            runner: self,
            content,
        }
    }

    fn is_starting_write(&self, content: ContentId) -> bool {
        self.starting_writes
            .lock()
            .contains(&without_mount(content))
    }

    /// Creates a runner, and starts the background tasks that complete abandoned operations. They
    /// stop when the runner is dropped or `tasks` is stopped.
    pub(crate) fn start(
        services: RunnerServices,
        tasks: ClientTasks,
        entropy: Arc<Entropy>,
        waits: WaitPolicy,
    ) -> Arc<Self> {
        let failed_commands = services.sessions.failed_commands();
        let runner = Arc::new(Self {
            metadata: services.metadata,
            sessions: services.sessions,
            mounts: services.mounts,
            ufs_sync: services.ufs_sync,
            cache: services.cache,
            running: InFlightEffects::default(),
            starting_writes: Mutex::default(),
            undo_log: undo::UndoLog::default(),
            tasks,
            entropy,
            waits,
            cleanup_permits: Arc::new(Semaphore::new(MAX_BACKGROUND_CLEANUPS)),
        });
        let tasks = &runner.tasks;
        tasks.background(sweep_orphans(Arc::downgrade(&runner), failed_commands));
        tasks.background(recover_abandoned_work(Arc::downgrade(&runner)));
        runner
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
    /// `docs/semantics.md`).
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

    /// Submits `command`, which marks an intent or effect as complete, and retries until the
    /// metadata service stops postponing it. The service postpones completion while the store could
    /// still execute an earlier request on the same keys that got no response (see P5 in
    /// `docs/semantics.md`).
    ///
    /// Returns `Outcome::Pending` if a `CopyCompleted` must wait for another effect, which the caller
    /// may have to execute.
    pub(crate) async fn retry_until_quiesced(
        &self,
        session: SessionId,
        command: Command,
    ) -> Result<Outcome> {
        let is_for_caller = |blocker: &PendingOn| match command {
            Command::CopyCompleted { effect, .. } => {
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
