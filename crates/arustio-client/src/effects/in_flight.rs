//! Tracks which intents and effects the tasks of this client are working on.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::PendingOp;
use parking_lot::Mutex;
use tokio::sync::watch;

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
    pub(super) fn set_writer(&self, is_writer: bool) {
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
