//! Decides when a request that is waiting gets an early reply.
//!
//! One periodic check covers all such requests, so a request needs no timer of its own. Time is
//! counted in checks, which excludes any period in which this process was suspended.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::oneshot;

use crate::operations::counters::Operation;

/// The time between two calls of [`Waits::check`].
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time that a request gets beyond the timeout. Its last attempt can then still succeed, or fail
/// with an error that names the cause.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The kinds of request that differ in how their wait ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallKind {
    /// The wait ends if the caller is dying, or after the timeout.
    Ordinary,
    /// Like `Ordinary`, but the request changes no file, so that no unlock has to wait for it.
    Query,
    /// A query that the kernel may repeat after an error, within the same system call. Both
    /// requests share one timeout.
    Repeatable,
    /// A timeout leaves the file incomplete.
    Write,
    /// The request has its own time limits.
    Untimed,
    /// The wait ends on any signal, and has no timeout.
    Interruptible,
}

/// One request of the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    pub(super) id: u64,
    pub(super) operation: Operation,
    /// The calling thread, or 0 if it is outside this PID namespace.
    pub(super) thread: u32,
    /// The inode that the request is about, or the directory of its entry.
    pub(super) inode: u64,
    pub(super) kind: CallKind,
}

/// The requests that are waiting.
#[derive(Debug)]
pub(crate) struct Waits {
    timeout: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waits: HashMap<u64, Wait>,
    /// The threads that were dying at the last check, and whether they were at the one before. The
    /// interval between the two lets a killed writer's files be published before it exits.
    dying: HashMap<u32, bool>,
    /// The repeatable requests that have timed out since the last check started, by thread and inode.
    timed_out: HashSet<(u32, u64)>,
}

#[derive(Debug)]
struct Wait {
    call: Call,
    end: oneshot::Sender<Errno>,
    /// The value of the progress counter at the last check.
    progress: Option<u64>,
    stalled_for: Duration,
}

impl Waits {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            state: Mutex::default(),
        }
    }

    /// Adds a request, and returns a channel that receives the error for its early reply. The caller
    /// must call [`Self::remove`] if the request completes first.
    pub(super) fn add(&self, mut call: Call) -> oneshot::Receiver<Errno> {
        let (end, ended) = oneshot::channel();
        let mut state = self.state.lock();
        // A killed process closes its files one by one, and must not wait for a check each time.
        if state.dying.get(&call.thread) == Some(&true) {
            let _cannot_fail = end.send(Errno::INTR);
            return ended;
        }
        let mut stalled_for = Duration::ZERO;
        if call.kind == CallKind::Repeatable && state.timed_out.remove(&(call.thread, call.inode)) {
            call.kind = CallKind::Query;
            stalled_for = self.timeout;
        }
        let wait = Wait {
            call,
            end,
            progress: None,
            stalled_for,
        };
        state.waits.insert(call.id, wait);
        ended
    }

    /// Removes a request that has completed, with `error` if it has failed.
    pub(super) fn remove(&self, id: u64, error: Option<Errno>) {
        let mut state = self.state.lock();
        if let Some(wait) = state.waits.remove(&id)
            && error == Some(Errno::IO)
            && wait.stalled_for >= self.timeout.saturating_sub(GRACE_PERIOD)
        {
            state.record_timeout(wait.call);
        }
    }

    /// Handles a signal to the caller of the request `id`.
    pub(super) fn interrupt(&self, id: u64) {
        let mut state = self.state.lock();
        let is_interruptible = |wait: &Wait| wait.call.kind == CallKind::Interruptible;
        if state.waits.get(&id).is_some_and(is_interruptible) {
            state.end(id, Errno::INTR);
        }
    }

    /// Ends the waits of dying threads with `EINTR`, and those that have timed out with `EIO`.
    /// `progress` returns a counter that changes while the work of a request advances. No lock is
    /// held while either function runs.
    pub(super) fn check(&self, is_dying: impl Fn(u32) -> bool, progress: impl Fn(Call) -> u64) {
        let mut state = self.state.lock();
        state.timed_out.clear();
        let calls: Vec<_> = state.waits.values().map(|wait| wait.call).collect();
        let mut threads: HashSet<_> = state.dying.keys().copied().collect();
        drop(state);
        threads.extend(calls.iter().map(|call| call.thread));
        threads.retain(|thread| is_dying(*thread));
        let counters: Vec<_> = calls.iter().map(|call| progress(*call)).collect();

        let state = &mut *self.state.lock();
        let with_history = |thread| (thread, state.dying.contains_key(&thread));
        state.dying = threads.into_iter().map(with_history).collect();
        for (call, counter) in calls.into_iter().zip(counters) {
            let Some(wait) = state.waits.get_mut(&call.id) else {
                continue;
            };
            wait.stalled_for = match wait.progress.replace(counter) {
                Some(previous) if previous != counter => Duration::ZERO,
                _ => wait.stalled_for.saturating_add(CHECK_INTERVAL),
            };
            let has_timeout = !matches!(call.kind, CallKind::Untimed | CallKind::Interruptible);
            if state.dying.get(&call.thread) == Some(&true) {
                state.end(call.id, Errno::INTR);
            } else if has_timeout && wait.stalled_for >= self.timeout.saturating_add(GRACE_PERIOD) {
                state.record_timeout(call);
                state.end(call.id, Errno::IO);
            }
        }
    }
}

impl State {
    fn end(&mut self, id: u64, errno: Errno) {
        if let Some(wait) = self.waits.remove(&id) {
            let _already_complete = wait.end.send(errno);
        }
    }

    fn record_timeout(&mut self, call: Call) {
        if call.kind == CallKind::Repeatable {
            self.timed_out.insert((call.thread, call.inode));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn call(id: u32, kind: CallKind) -> Call {
        Call {
            id: id.into(),
            operation: Operation::Read,
            thread: id,
            inode: id.into(),
            kind,
        }
    }

    /// Returns the seconds without progress after which a wait fails with `EIO`, up to 500.
    fn seconds_until_timeout(waits: &Waits, ended: &mut oneshot::Receiver<Errno>) -> Option<u64> {
        let checks = (1..1_000).find(|_| {
            waits.check(|_| false, |_| 0);
            ended.try_recv() == Ok(Errno::IO)
        });
        checks.map(|checks| (CHECK_INTERVAL * checks).as_secs())
    }

    #[test]
    fn only_time_without_progress_counts() {
        let waits = Waits::new(TIMEOUT);
        let mut stalled = waits.add(call(0, CallKind::Ordinary));
        let mut advancing = waits.add(call(1, CallKind::Ordinary));
        for check in 0..1_000 {
            waits.check(|_| false, |call| call.inode * check / 100);
        }
        assert_eq!(stalled.try_recv(), Ok(Errno::IO));
        assert_eq!(seconds_until_timeout(&waits, &mut advancing), Some(65));
    }

    #[test]
    fn a_request_that_the_kernel_repeats_gets_no_second_timeout() {
        let waits = Waits::new(TIMEOUT);
        for seconds in [65, 5, 65] {
            let mut ended = waits.add(call(1, CallKind::Repeatable));
            assert_eq!(seconds_until_timeout(&waits, &mut ended), Some(seconds));
        }
    }

    #[test]
    fn a_lock_wait_has_no_timeout_and_is_the_only_one_that_a_signal_ends() {
        let waits = Waits::new(TIMEOUT);
        let mut lock = waits.add(call(1, CallKind::Interruptible));
        assert_eq!(seconds_until_timeout(&waits, &mut lock), None);
        let mut other = waits.add(call(2, CallKind::Ordinary));
        (1..=3).for_each(|id| waits.interrupt(id));
        assert_eq!(lock.try_recv(), Ok(Errno::INTR));
        assert_eq!(seconds_until_timeout(&waits, &mut other), Some(65));
    }

    #[test]
    fn a_dying_thread_waits_for_two_checks_in_total() {
        let waits = Waits::new(TIMEOUT);
        let dying = call(1, CallKind::Untimed);
        let mut first = waits.add(dying);
        let mut other = waits.add(call(2, CallKind::Ordinary));
        for expected in [None, Some(Errno::INTR)] {
            waits.check(|thread| thread == 1, |_| 0);
            assert_eq!(first.try_recv().ok(), expected);
        }
        assert_eq!(waits.add(dying).try_recv(), Ok(Errno::INTR));
        assert_eq!(other.try_recv().ok(), None);
        // The thread has exited, and a new one has its id.
        waits.check(|_| false, |_| 0);
        assert_eq!(waits.add(dying).try_recv().ok(), None);
    }
}
