//! The timeout and the backoff of a command that waits for pending operations.

use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_types::meta::command::{PendingOn, PendingOp};
use arustio_types::{Backoff, EffectId};
use tokio::time::Instant;

use super::executor::EffectContext;
use super::in_flight::InFlightOps;
use super::origin::EffectOrigin;
use super::pending;
use super::progress::EffectProgress;
use super::wait_policy::WaitPolicy;

pub(super) const POLL_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(20),
    max: Duration::from_secs(1),
};

/// How often the pending effects are listed within `pending_wait`. A short wait needs no listing.
const CHECKS_PER_TIMEOUT: u32 = 10;

/// The state of one command's wait for the intents and effects that block it. The wait has a
/// timeout, and the user is notified once for each blocking operation.
#[derive(Debug)]
pub(crate) struct PendingWait {
    started: Instant,
    /// Time spent waiting for other clients' unfinished writes.
    blocked_by_writers: Duration,
    /// The caller's own limit on the wait for a client that may be dead.
    busy_timeout: Option<Duration>,
    waits: u32,
    last_reported: Option<PendingOp>,
    /// The last effect that blocked the command.
    last_effect: Option<EffectId>,
    progress: EffectProgress,
    progress_checked_at: Instant,
    /// The last operation that was taken over and that the store denied, with its error.
    pub(super) denied: Option<(PendingOp, FsError)>,
    /// How a blocking operation is executed if it is taken over.
    pub(super) origin: EffectOrigin,
}

/// The wait between two attempts of a command.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    started: Instant,
    time_left: Duration,
    /// The time after which the next round must start.
    pub(super) max_wait: Duration,
    is_other_writer: bool,
}

impl PendingWait {
    pub(crate) fn new(busy_timeout: Option<Duration>) -> Self {
        Self {
            busy_timeout,
            ..Self::with_origin(EffectOrigin::OnDemand)
        }
    }

    pub(super) fn with_origin(origin: EffectOrigin) -> Self {
        Self {
            origin,
            started: Instant::now(),
            blocked_by_writers: Duration::ZERO,
            busy_timeout: None,
            waits: 0,
            last_reported: None,
            last_effect: None,
            progress: EffectProgress::default(),
            progress_checked_at: Instant::now(),
            denied: None,
        }
    }

    pub(super) fn restart_timeout(&mut self) {
        self.started = Instant::now();
    }

    /// Restarts the timeout if the previous effect no longer blocks the command, or if `blocker` or the
    /// work in front of it has advanced.
    pub(super) async fn check_progress(
        &mut self,
        context: &EffectContext,
        blocker: &PendingOn,
    ) -> Result<()> {
        let PendingOp::Effect(effect) = blocker.pending_op else {
            return Ok(());
        };
        if self
            .last_effect
            .replace(effect)
            .is_some_and(|last| last != effect)
        {
            self.restart_timeout();
            context.mounts.record_progress(None);
        }
        let timeout = context.waits.pending_wait;
        let is_due = self.progress_checked_at.elapsed() >= timeout / CHECKS_PER_TIMEOUT
            || self.started.elapsed() >= timeout;
        if is_due && self.origin.is_awaited() {
            let pending = pending::effects(&context.metadata).await?;
            let before = self.progress.progressed_at(effect);
            self.progress_checked_at = Instant::now();
            self.progress.observe(&pending, self.progress_checked_at);
            if before.is_some() && before != self.progress.progressed_at(effect) {
                self.restart_timeout();
                context.mounts.record_progress(None);
            }
        }
        Ok(())
    }

    /// Starts to wait for `blocker`. Fails if the timeout has elapsed, or if the store has denied that
    /// operation in the last round.
    pub(super) fn begin_round(
        &mut self,
        context: &EffectContext,
        running: &InFlightOps,
        blocker: &PendingOn,
    ) -> Result<Round> {
        let pending_op = blocker.pending_op;
        if let Some((_, error)) = self.denied.take_if(|(denied, _)| *denied == pending_op) {
            return Err(error);
        }
        let is_foreign = !running.contains(pending_op);
        let awaits_lease = is_foreign && !blocker.claimable_in.is_zero();
        let is_other_writer = awaits_lease && matches!(pending_op, PendingOp::Intent(_));
        let waits = &context.waits;
        let (timeout, waited) = if is_other_writer {
            (waits.busy_timeout, self.blocked_by_writers)
        } else if is_foreign {
            // A writer can also die while it moves its file to the final name.
            (
                waits.pending_wait.max(waits.busy_timeout),
                self.started.elapsed(),
            )
        } else {
            (waits.pending_wait, self.started.elapsed())
        };
        // One copy of a live executor can take minutes, so only its lease shows that it has died.
        let may_be_dead =
            is_other_writer || (awaits_lease && context.sessions.is_overdue(blocker.claimable_in));
        let limit = self.busy_timeout.filter(|_| may_be_dead);
        let timeout = limit.map_or(timeout, |limit| limit.min(timeout));
        let time_left = timeout.saturating_sub(waited);
        if time_left.is_zero() {
            return Err(busy_error(blocker, timeout));
        }
        if awaits_lease {
            // This wait has its own timeout, which a caller's timeout for outages must not cut short.
            context.mounts.record_progress(None);
        }
        Ok(Round {
            started: Instant::now(),
            time_left,
            max_wait: match pending_op {
                PendingOp::Effect(_) => time_left.min(timeout / CHECKS_PER_TIMEOUT),
                // A writer can release its path long before it ends.
                PendingOp::Intent(_) => time_left.min(POLL_BACKOFF.max),
            },
            is_other_writer,
        })
    }

    /// Reports the wait for `blocker`, and sleeps until the command should be retried.
    pub(super) async fn sleep(&mut self, waits: &WaitPolicy, blocker: &PendingOn, round: Round) {
        if self.last_reported.replace(blocker.pending_op) != Some(blocker.pending_op) {
            let seconds = round.time_left.as_secs() + 1;
            let line = format!(
                "waiting for {} on {}, at most {seconds} s",
                blocker.what, blocker.on
            );
            waits.notify(&line);
        }
        let delay = POLL_BACKOFF.delay(self.waits).min(round.time_left);
        self.waits = self.waits.saturating_add(1);
        tokio::time::sleep(waits.entropy.jitter(delay)).await;
        if round.is_other_writer {
            self.blocked_by_writers += round.started.elapsed();
            self.restart_timeout();
        }
    }
}

pub(super) fn busy_error(blocker: &PendingOn, waited: Duration) -> FsError {
    FsError::busy(format!(
        "{} is still in progress after {} s; retry when it has finished (see `arustio fs \
         pending`)",
        blocker.what,
        waited.as_secs()
    ))
    .at_text(&blocker.on)
}
