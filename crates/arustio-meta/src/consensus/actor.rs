//! The consensus thread and its event loop.
//!
//! Inputs arrive through bounded queues. The loop takes all queued inputs, up to one batch, and
//! lets the member run its rounds. The next batch queues up while the previous one is being synced
//! (group commit). Missed ticks are not replayed, so a burst of ticks after the machine was paused
//! cannot depose a leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use arustio_types::LogIndex;
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::consensus::MonotonicClock;
use crate::consensus::inbox::Inbox;
use crate::consensus::member::{Input, Member};
use crate::consensus::membership::Membership;
use crate::error::{FatalError, StoreError};
use crate::state_machine::StateMachine;
use crate::store::{RaftRole, StoreStatus};

/// Maximum number of inputs that the consensus thread handles before it writes and applies the
/// queued work, so that a flood of small inputs cannot delay Raft ticks indefinitely.
const MAX_INPUTS_PER_ROUND: usize = 4096;
/// How much of a pause between two rounds counts against leases, in addition to one tick.
const MAX_COUNTED_PAUSE: Duration = Duration::from_secs(5);

/// Measures the time for which the consensus thread has been responsive. It omits long pauses, such
/// as a stopped process or a stalled disk, because no client can renew its lease during them.
#[derive(Debug, Default)]
pub(crate) struct Uptime {
    last_round: Duration,
    total: Duration,
}

impl Uptime {
    fn advance(&mut self, now: Duration, tick: Duration) -> Duration {
        let elapsed = now.saturating_sub(self.last_round);
        self.last_round = now;
        self.total += elapsed.min(tick + MAX_COUNTED_PAUSE);
        self.total
    }
}

/// State shared between the consensus thread and its `Consensus` handle.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) status: watch::Sender<StoreStatus>,
    pub(crate) members: watch::Sender<Arc<Membership>>,
    pub(crate) exit_status: watch::Sender<Option<ExitStatus>>,
    pub(crate) stopping: AtomicBool,
    /// Whether this member's applied state is known to be the latest, because it is the leader and
    /// the only voter.
    pub(crate) is_up_to_date: AtomicBool,
    /// Free space on the log engine's disk, in bytes.
    pub(crate) free_space: AtomicU64,
    pub(crate) commit: AtomicU64,
    pub(crate) applied: AtomicU64,
}

/// The reason the consensus thread exited.
#[derive(Debug, Clone)]
pub(crate) enum ExitStatus {
    Stopped,
    Failed(Arc<FatalError>),
}

impl ExitStatus {
    pub(crate) fn as_error(&self) -> StoreError {
        match self {
            ExitStatus::Stopped => StoreError::Stopped,
            ExitStatus::Failed(error) => StoreError::Failed(Arc::clone(error)),
        }
    }
}

impl Shared {
    pub(crate) fn new(status: StoreStatus, members: &Arc<Membership>) -> Self {
        Self {
            members: watch::Sender::new(Arc::clone(members)),
            status: watch::Sender::new(status),
            exit_status: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            is_up_to_date: AtomicBool::new(false),
            free_space: AtomicU64::new(u64::MAX),
            commit: AtomicU64::new(status.commit.get()),
            applied: AtomicU64::new(status.applied.get()),
        }
    }

    fn publish(&self, status: StoreStatus, is_up_to_date: bool, members: &Arc<Membership>) {
        self.members.send_if_modified(|current| {
            let changed = !Arc::ptr_eq(current, members) && current != members;
            current.clone_from(members);
            changed
        });
        self.commit.store(status.commit.get(), Ordering::Release);
        self.applied.store(status.applied.get(), Ordering::Release);
        self.is_up_to_date.store(is_up_to_date, Ordering::Release);
        self.status.send_if_modified(|current| {
            let changed = (current.role, current.term, current.leader)
                != (status.role, status.term, status.leader);
            *current = status;
            changed
        });
    }

    fn set_exited(&self, set_exited: ExitStatus) {
        self.is_up_to_date.store(false, Ordering::Release);
        self.status.send_modify(|status| {
            status.role = RaftRole::Stopped;
            status.leader = None;
        });
        self.exit_status.send_replace(Some(set_exited));
    }

    pub(crate) fn status(&self) -> StoreStatus {
        let mut status = *self.status.borrow();
        status.commit = LogIndex::new(self.commit.load(Ordering::Acquire));
        status.applied = LogIndex::new(self.applied.load(Ordering::Acquire));
        status
    }
}

/// The state owned by the consensus thread.
#[derive(Debug)]
pub(crate) struct Actor<S: StateMachine> {
    pub(crate) member: Member<S>,
    pub(crate) machine: Arc<RwLock<S>>,
    pub(crate) inbox: Arc<Inbox<Input<S::Outcome>>>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) clock: MonotonicClock,
    pub(crate) tick: Duration,
    pub(crate) uptime: Uptime,
}

impl<S: StateMachine> Actor<S> {
    /// Starts the consensus thread.
    pub(crate) fn spawn(self) -> Result<thread::JoinHandle<()>, FatalError> {
        thread::Builder::new()
            .name("consensus".to_owned())
            .spawn(move || self.run())
            .map_err(FatalError::Thread)
    }

    fn run(mut self) {
        // If the loop panics, the guard notifies all waiting callers.
        let guard = PanicGuard {
            shared: Arc::clone(&self.shared),
            inbox: Arc::clone(&self.inbox),
        };
        let exit = match self.serve() {
            Ok(()) => ExitStatus::Stopped,
            Err(error) => ExitStatus::Failed(Arc::new(error)),
        };
        self.shared.set_exited(exit.clone());
        let error = exit.as_error();
        self.member.fail_all(&error);
        for input in self.inbox.close() {
            self.member.handle(input);
        }
        self.member.fail_all(&error);
        drop(guard);
    }

    fn serve(&mut self) -> Result<(), FatalError> {
        self.member.start()?;
        self.round()?;
        let mut next_tick = self.clock.now() + self.tick;
        while !self.shared.stopping.load(Ordering::Acquire) {
            let now = self.clock.now();
            if now >= next_tick {
                self.member.tick();
                next_tick = now + self.tick;
            }
            if let Some(input) = self.inbox.wait(next_tick.saturating_sub(now)) {
                self.handle_inputs(input);
            }
            self.round()?;
        }
        self.machine.read().make_durable()?;
        Ok(())
    }

    fn handle_inputs(&mut self, first: Input<S::Outcome>) {
        let mut has_capacity = self.member.handle(first);
        for _ in 1..MAX_INPUTS_PER_ROUND {
            if !has_capacity {
                return;
            }
            let Some(input) = self.inbox.try_pop() else {
                return;
            };
            has_capacity = self.member.handle(input);
        }
    }

    fn round(&mut self) -> Result<(), FatalError> {
        let now = self.uptime.advance(self.clock.now(), self.tick);
        self.member.run(now)?;
        let is_up_to_date = self.member.is_up_to_date();
        let members = self.member.members();
        let free_space = self.member.free_space();
        self.shared.free_space.store(free_space, Ordering::Release);
        self.shared
            .publish(self.member.status(), is_up_to_date, members);
        Ok(())
    }
}

struct PanicGuard<T> {
    shared: Arc<Shared>,
    inbox: Arc<Inbox<T>>,
}

impl<T> Drop for PanicGuard<T> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.shared
                .set_exited(ExitStatus::Failed(Arc::new(FatalError::Panicked)));
            drop(self.inbox.close());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_pause_does_not_count_against_leases() {
        let mut uptime = Uptime::default();
        let tick = Duration::from_secs(1);
        let advance = |now| uptime.advance(Duration::from_secs(now), tick).as_secs();
        assert_eq!([1, 4, 124, 125].map(advance), [1, 4, 10, 11]);
    }
}
