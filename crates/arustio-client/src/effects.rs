//! Work that needs the metadata service and an under file system at once.
//!
//! [`settle`] carries out effects, [`recover`] ends what dead writers left, [`pending`]
//! finds and takes over what nobody does. A server that does such work is a client of
//! its own; it only decides when. The steps are those of the model-checked rules: each
//! is one request or one command, and dying between any two leaves a state from which
//! the next executor goes on. [`abandoned`] releases and finishes this client's own failed work.

pub(crate) mod abandoned;
pub(crate) mod pending;
pub(crate) mod recover;
pub(crate) mod settle;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::SessionId;
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::{Command, Outcome};
use arustio_ufs::Written;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::cache::BlockCache;
use crate::entropy::Entropy;
use crate::error::Result;
use crate::metadata::MetadataClient;
pub(crate) use crate::metadata::session::Sent;
use crate::metadata::session::Sessions;
use crate::mounts::MountTable;
use crate::store_retry::StoreRetry;
use crate::tasks::ClientTasks;

/// How long a small mutating request to a store may live.
pub(crate) const SMALL_REQUEST: Duration = Duration::from_secs(20);
/// Between two tries of recording an end.
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// How long a request may live that moves many bytes.
pub(crate) const LARGE_REQUEST: Duration = Duration::from_secs(50);

/// Returns whether any attempt of a write got no response, even if a later one succeeded.
pub(crate) fn has_unanswered_attempt(result: &arustio_ufs::Result<Written>) -> bool {
    match result {
        Ok(written) => written.in_doubt,
        Err(error) => error.in_doubt(),
    }
}

/// Told in one line what an operation waits for, so that a command can say it.
pub type Notice = Arc<dyn Fn(&str) + Send + Sync>;

/// Carries out what commands leave to be done in under file systems, and ends what others left.
pub(crate) struct EffectRunner {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) running: InFlightEffects,
    pub(crate) notice: Notice,
    pub(crate) tasks: ClientTasks,
    pub(crate) entropy: Arc<Entropy>,
    /// How long a command waits for what others do.
    pub(crate) pending_wait: Duration,
    /// How long a command waits for another client's write intent.
    pub(crate) busy_timeout: Duration,
    /// How long an operation retries while the store fails.
    pub(crate) store_timeout: Option<Duration>,
    /// One permit per abandoned intent or effect that is being retried in the background.
    pub(crate) cleanup_permits: Arc<Semaphore>,
}

impl std::fmt::Debug for EffectRunner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EffectRunner")
            .field("running", &self.running)
            .finish_non_exhaustive()
    }
}

/// What this client is carrying out now: its own tasks wait for each other here instead
/// of taking work away from themselves.
#[derive(Debug, Default, Clone)]
pub(crate) struct InFlightEffects(Arc<Mutex<HashMap<PendingOp, InFlight>>>);

#[derive(Debug)]
struct InFlight {
    /// Dropped when the work ends.
    ended: watch::Sender<()>,
    /// The work is a write that may still commit, as opposed to a cleanup or an effect.
    is_writer: bool,
}

/// While it lives, this client is carrying something out.
#[derive(Debug)]
pub(crate) struct RunningGuard {
    running: InFlightEffects,
    owed: PendingOp,
}

impl InFlightEffects {
    /// `None`: another task of this client is at it.
    pub(crate) fn begin(&self, owed: PendingOp) -> Option<RunningGuard> {
        let mut running = self.0.lock();
        if running.contains_key(&owed) {
            return None;
        }
        let work = InFlight {
            ended: watch::Sender::new(()),
            is_writer: false,
        };
        running.insert(owed, work);
        Some(RunningGuard {
            running: self.clone(),
            owed,
        })
    }

    /// Whether a task of this client is at it.
    pub(crate) fn contains(&self, owed: PendingOp) -> bool {
        self.0.lock().contains_key(&owed)
    }

    /// Returns whether the task that works on `owed` is a writer, or `None` if there is no task.
    pub(crate) fn is_writer(&self, owed: PendingOp) -> Option<bool> {
        self.0.lock().get(&owed).map(|work| work.is_writer)
    }

    /// Waits until no task of this client is at it, at most so long. False: none was.
    pub(crate) async fn wait(&self, owed: PendingOp, most: Duration) -> bool {
        let subscribe = |work: &InFlight| work.ended.subscribe();
        let Some(mut ended) = self.0.lock().get(&owed).map(subscribe) else {
            return false;
        };
        // The sender is dropped when the work ends; that is what is waited for.
        let _ = tokio::time::timeout(most, ended.changed()).await;
        true
    }
}

impl RunningGuard {
    fn set_writer(&self, is_writer: bool) {
        if let Some(work) = self.running.0.lock().get_mut(&self.owed) {
            work.is_writer = is_writer;
        }
    }
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.running.0.lock().remove(&self.owed);
    }
}

impl EffectRunner {
    /// Returns the retry state for a new operation.
    pub(crate) fn store_retry(&self) -> StoreRetry {
        StoreRetry::new(self.store_timeout, Arc::clone(&self.entropy))
    }

    /// Records that a request got no answer and may still be carried out.
    pub(crate) async fn note_unanswered(
        &self,
        session: SessionId,
        owed: PendingOp,
        sent: Sent,
    ) -> Result<()> {
        let at_most = self.sessions.still_open(sent);
        let note = Command::NoteInDoubt {
            pending_op: owed,
            in_doubt_for: at_most,
            release: false,
        };
        // Superseded: whoever took over waits for the lease under which it was sent.
        self.sessions.propose_in(session, note).await.map(|_| ())
    }

    /// Records that a request got no answer, and waits until it cannot be carried out
    /// any more: only a look after that tells what happened (P5). Waits also when it could
    /// not be recorded: then nobody but this client knows.
    pub(crate) async fn wait_for_lease_expiry(
        &self,
        session: SessionId,
        owed: PendingOp,
        sent: Sent,
        what: &str,
    ) -> Result<()> {
        let noted = self.note_unanswered(session, owed, sent).await;
        let seconds = self.sessions.still_open(sent).as_secs() + 1;
        (self.notice)(&format!(
            "waiting for an unanswered request on {what}, at most {seconds} s"
        ));
        tokio::time::sleep_until(self.sessions.expired_at(sent)).await;
        noted
    }

    /// Records the end of something, as soon as no unanswered request on its keys can be
    /// carried out any more; the service's clock decides (P5).
    pub(crate) async fn retry_until_quiesced(
        &self,
        session: SessionId,
        command: Command,
    ) -> Result<Outcome> {
        loop {
            match self.sessions.propose_in(session, command.clone()).await? {
                Outcome::Pending(on) => {
                    let wait = on.claimable_in.clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
                    tokio::time::sleep(wait).await;
                }
                outcome => return Ok(outcome),
            }
        }
    }
}
