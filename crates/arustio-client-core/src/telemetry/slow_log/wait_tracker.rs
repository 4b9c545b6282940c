//! Sums the time that the calls of a FUSE mount wait, by cause.
//!
//! A call often waits for work in another task, such as read-ahead, an upload, or a call that holds a
//! lock. So calls are not linked to operations. At each instant, the operations that calls have
//! started account for one waiting call each, and the remaining calls are divided among all
//! operations. An operation therefore adds nothing while no call is waiting.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// The causes of a wait. All but the last correspond to the phases that follow `application`.
pub const WAIT_CAUSES: [&str; 5] = ["metadata", "store", "nodes", "queues", "other"];
pub(super) const QUEUES: usize = 3;
pub(super) const OTHER: usize = 4;

/// The waits of a mount's calls since it started, including those in progress.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct WaitTotals {
    /// The time that these totals cover.
    pub elapsed: Duration,
    /// The part of `elapsed` in which no call was waiting.
    pub idle: Duration,
    /// The time that calls have waited, in the order of [`WAIT_CAUSES`]. Concurrent calls add up.
    pub seconds: [f64; WAIT_CAUSES.len()],
    /// The call that has been waiting for the longest time. It has no path.
    pub longest_call: Option<OngoingWait>,
    /// The waiting operation that has been running for the longest time.
    pub longest_operation: Option<OngoingWait>,
}

/// A call or an operation that has not finished.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct OngoingWait {
    /// The name of the call or the operation.
    pub name: Arc<str>,
    /// The path of an operation.
    pub path: Arc<str>,
    /// What an operation is now waiting for, as one of [`WAIT_CAUSES`].
    pub cause: &'static str,
    /// How long it has been running.
    pub duration: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaiterKind {
    Call,
    /// An operation that a call has started in its own task.
    Foreground,
    Background,
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) kind: WaiterKind,
    /// An index into [`WAIT_CAUSES`]. It is [`OTHER`] for a call whose cause is not known.
    pub(super) cause: usize,
    pub(super) name: Arc<str>,
    pub(super) path: Arc<str>,
    pub(super) since: Instant,
}

#[derive(Debug)]
pub(super) struct WaitTracker {
    started: Instant,
    /// The time up to which `idle` and `seconds` are complete.
    charged_until: Instant,
    idle: Duration,
    seconds: [f64; WAIT_CAUSES.len()],
    /// The calls and operations that are waiting, by span ID.
    waiters: HashMap<u64, Waiter>,
    /// The number of `waiters`, by kind and cause.
    counts: [[u32; WAIT_CAUSES.len()]; 3],
}

impl WaitTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            started: now,
            charged_until: now,
            idle: Duration::ZERO,
            seconds: Default::default(),
            waiters: HashMap::new(),
            counts: Default::default(),
        }
    }

    /// Records what the span `id` waits for from `now` on. `None` ends its wait.
    pub(super) fn set(&mut self, id: u64, waiter: Option<Waiter>, now: Instant) {
        self.charge(now);
        let previous = match waiter {
            Some(waiter) => {
                self.counts[waiter.kind as usize][waiter.cause] += 1;
                self.waiters.insert(id, waiter)
            }
            None => self.waiters.remove(&id),
        };
        if let Some(previous) = previous {
            self.counts[previous.kind as usize][previous.cause] -= 1;
        }
    }

    pub(super) fn totals(&mut self, now: Instant) -> WaitTotals {
        self.charge(now);
        let longest = |is_call: bool| {
            let waiters = self.waiters.values();
            let waiters = waiters.filter(|waiter| (waiter.kind == WaiterKind::Call) == is_call);
            let oldest = waiters.min_by_key(|waiter| waiter.since)?;
            Some(OngoingWait {
                name: Arc::clone(&oldest.name),
                path: Arc::clone(&oldest.path),
                cause: WAIT_CAUSES[oldest.cause],
                duration: now.duration_since(oldest.since),
            })
        };
        WaitTotals {
            elapsed: self.charged_until.duration_since(self.started),
            idle: self.idle,
            seconds: self.seconds,
            longest_call: longest(true),
            longest_operation: longest(false),
        }
    }

    /// Adds the time since the last change to the sums.
    fn charge(&mut self, now: Instant) {
        // Threads read the clock before they get the lock, so `now` can be in the past.
        let elapsed = now.saturating_duration_since(self.charged_until);
        self.charged_until += elapsed;
        let [calls, foreground, background] = self.counts;
        if calls[OTHER] + calls[QUEUES] == 0 {
            self.idle += elapsed;
            return;
        }
        let seconds = elapsed.as_secs_f64();
        self.seconds[QUEUES] += seconds * f64::from(calls[QUEUES]);
        let direct_calls = calls[OTHER].min(foreground.iter().sum());
        self.divide(seconds * f64::from(direct_calls), foreground);
        let operations = std::array::from_fn(|cause| foreground[cause] + background[cause]);
        self.divide(seconds * f64::from(calls[OTHER] - direct_calls), operations);
    }

    /// Divides `seconds` among the causes, in proportion to their numbers of `operations`.
    fn divide(&mut self, seconds: f64, operations: [u32; WAIT_CAUSES.len()]) {
        let total: u32 = operations.iter().sum();
        if total == 0 {
            self.seconds[OTHER] += seconds;
            return;
        }
        let share = seconds / f64::from(total);
        for (sum, count) in self.seconds.iter_mut().zip(operations) {
            *sum += share * f64::from(count);
        }
    }
}
