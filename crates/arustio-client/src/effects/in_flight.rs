//! Tracks which intents and effects the tasks of this client are working on.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::{ContentId, MountId};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The intents and effects that tasks of this client are working on. Those tasks wait for each
/// other here instead of taking over each other's work.
#[derive(Debug, Default, Clone)]
pub(crate) struct InFlightOps(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    running: HashMap<PendingOp, InFlight>,
    /// The writes that have requested an intent, but may not have received its ID yet. They are
    /// identified by their content IDs, because all completions of one upload share a write ID.
    starting_writes: HashSet<ContentId>,
}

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
    ops: InFlightOps,
    pending_op: PendingOp,
}

/// Protects a write's intent from this client's other tasks until the writer has learned its ID.
///
/// A session may always claim its own intents. Without this guard, a task that is blocked by the new
/// intent could find no writer for it, and clear it while the write is in progress.
#[derive(Debug)]
pub(crate) struct StartingWrite<'a> {
    ops: &'a InFlightOps,
    content: ContentId,
}

impl InFlightOps {
    /// Marks `pending_op` as in progress until the guard is dropped. Returns `None` if another task
    /// of this client is already working on it.
    pub(crate) fn try_begin(&self, pending_op: PendingOp) -> Option<RunningGuard> {
        let running = &mut self.0.lock().running;
        if running.contains_key(&pending_op) {
            return None;
        }
        let work = InFlight {
            ended: watch::Sender::new(()),
            is_writer: false,
        };
        running.insert(pending_op, work);
        Some(RunningGuard {
            ops: self.clone(),
            pending_op,
        })
    }

    /// Returns whether a task of this client is working on `pending_op`, an intent or effect.
    pub(crate) fn contains(&self, pending_op: PendingOp) -> bool {
        self.0.lock().running.contains_key(&pending_op)
    }

    /// Marks the write of `content` as live. Keep the guard from before the intent is requested
    /// until its [`IntentGuard`](super::abandoned::IntentGuard) exists.
    pub(crate) fn start_write(&self, content: ContentId) -> StartingWrite<'_> {
        let content = without_mount(content);
        self.0.lock().starting_writes.insert(content);
        StartingWrite { ops: self, content }
    }

    pub(super) fn is_starting_write(&self, content: ContentId) -> bool {
        self.0
            .lock()
            .starting_writes
            .contains(&without_mount(content))
    }

    /// Returns whether `blocker` is a write that may still commit. A write of another client whose
    /// lease has expired does not count, because it is recovered first.
    pub(crate) fn is_live_write(&self, blocker: &PendingOn) -> bool {
        let state = self.0.lock();
        let own = state.running.get(&blocker.pending_op);
        matches!(blocker.pending_op, PendingOp::Intent(_))
            && own.map_or(!blocker.claimable_in.is_zero(), |work| work.is_writer)
    }

    /// Waits up to `max_wait` for the task of this client that is working on `pending_op`, an
    /// intent or effect. Returns `false` immediately if there is no such task.
    pub(crate) async fn wait(&self, pending_op: PendingOp, max_wait: Duration) -> bool {
        let subscribe = |work: &InFlight| work.ended.subscribe();
        let Some(mut ended) = self.0.lock().running.get(&pending_op).map(subscribe) else {
            return false;
        };
        // Nothing is ever sent: `changed` returns when the work ends and drops the sender.
        let _ = tokio::time::timeout(max_wait, ended.changed()).await;
        true
    }
}

impl RunningGuard {
    pub(super) fn set_writer(&self, is_writer: bool) {
        if let Some(work) = self.ops.0.lock().running.get_mut(&self.pending_op) {
            work.is_writer = is_writer;
        }
    }
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.ops.0.lock().running.remove(&self.pending_op);
    }
}

impl Drop for StartingWrite<'_> {
    fn drop(&mut self) {
        self.ops.0.lock().starting_writes.remove(&self.content);
    }
}

/// Returns the bits of `content` that the writer chose. The metadata service sets the others.
fn without_mount(content: ContentId) -> ContentId {
    content.in_mount(MountId::new(0))
}
