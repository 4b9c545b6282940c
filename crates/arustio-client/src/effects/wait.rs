//! The timeout and the backoff of a command that waits for pending operations (P2).

use std::time::Duration;

use arustio_types::Backoff;
use arustio_types::meta::command::{PendingOn, PendingOp};
use tokio::time::Instant;

use super::origin::EffectOrigin;
use super::runner::EffectRunner;
use crate::error::{FsError, Result};

pub(super) const POLL_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(20),
    max: Duration::from_secs(1),
};

/// The state of one command's wait for the intents and effects that block it. The wait has a
/// timeout, and the user is notified once for each blocking operation.
#[derive(Debug)]
pub(crate) struct PendingWait {
    started: Instant,
    /// Time spent waiting for other clients' unfinished writes.
    blocked_by_writers: Duration,
    waits: u32,
    last_reported: Option<PendingOp>,
    /// The last blocking operation, and the number of bytes that it had copied.
    last_progress: Option<(PendingOp, u64)>,
    /// The last operation that was taken over and that the store denied, with its error.
    pub(super) denied: Option<(PendingOp, FsError)>,
    /// How a blocking operation is executed if it is taken over.
    pub(super) origin: EffectOrigin,
}

/// The wait between two attempts of a command.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    started: Instant,
    pub(super) time_left: Duration,
    is_other_writer: bool,
}

impl PendingWait {
    pub(crate) fn new() -> Self {
        Self::with_origin(EffectOrigin::OnDemand)
    }

    pub(super) fn with_origin(origin: EffectOrigin) -> Self {
        Self {
            origin,
            started: Instant::now(),
            blocked_by_writers: Duration::ZERO,
            waits: 0,
            last_reported: None,
            last_progress: None,
            denied: None,
        }
    }

    pub(super) fn restart_timeout(&mut self) {
        self.started = Instant::now();
    }

    /// Starts to wait for `blocker`. Fails if the timeout has elapsed, or if the store has denied that
    /// operation in the last round. The timeout restarts whenever the copy of a file makes progress.
    pub(super) fn begin_round(
        &mut self,
        runner: &EffectRunner,
        blocker: &PendingOn,
    ) -> Result<Round> {
        let pending_op = blocker.pending_op;
        if let Some((_, error)) = self.denied.take_if(|(denied, _)| *denied == pending_op) {
            return Err(error);
        }
        let previous = self.last_progress.replace((pending_op, blocker.copied));
        if previous.is_some_and(|previous| previous.0 == pending_op && previous.1 != blocker.copied)
        {
            self.restart_timeout();
        }
        let is_other_writer = matches!(pending_op, PendingOp::Intent(_))
            && !blocker.claimable_in.is_zero()
            && !runner.running.contains(pending_op);
        let (timeout, waited) = if is_other_writer {
            (runner.waits.busy_timeout, self.blocked_by_writers)
        } else {
            (runner.waits.pending_wait, self.started.elapsed())
        };
        let time_left = timeout.saturating_sub(waited);
        if time_left.is_zero() {
            return Err(busy_error(blocker, timeout));
        }
        Ok(Round {
            started: Instant::now(),
            time_left,
            is_other_writer,
        })
    }

    /// Reports the wait for `blocker`, and sleeps until the command should be retried.
    pub(super) async fn sleep(&mut self, runner: &EffectRunner, blocker: &PendingOn, round: Round) {
        if self.last_reported.replace(blocker.pending_op) != Some(blocker.pending_op) {
            let seconds = round.time_left.as_secs() + 1;
            let line = format!(
                "waiting for {} on {}, at most {seconds} s",
                blocker.what, blocker.on
            );
            (runner.waits.notice)(&line);
        }
        let delay = POLL_BACKOFF.delay(self.waits).min(round.time_left);
        self.waits = self.waits.saturating_add(1);
        tokio::time::sleep(runner.entropy.jitter(delay)).await;
        if round.is_other_writer {
            self.blocked_by_writers += round.started.elapsed();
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
