//! When a request is repeated, and when it is given up (U6).
//!
//! Jittered exponential back-off; a budget keeps the requests that are sent below three
//! for each one wanted, however much fails. The error that finally comes out says how
//! often and how long it was tried. That an earlier try got no answer is never forgotten:
//! it stays in the result, or in the error (P5).
//!
//! Where the store refuses the credentials, and there are others by now, the request is sent
//! once more with those: whoever holds a handle does not notice that keys were rotated.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::{Backoff, Classify, ErrorKind, RetryAdvice};
use tokio::time::Instant;

use crate::error::{Result, UfsError};
use crate::secrets::Secrets;

/// Attempts of one request, the first included.
const ATTEMPTS: u32 = 3;
/// Pauses between attempts, without jitter.
const BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(5),
};
/// How long reads and lists are repeated; writes bring a deadline of their own.
const READ_DEADLINE: Duration = Duration::from_secs(60);
/// Retries in hand before the first request, in tenths.
const BUDGET_START: i64 = 200;
/// What each wanted request adds, in tenths of a retry: 1.5 keeps the sum below 3.
const BUDGET_INCOME: i64 = 15;
/// What a retry costs, in tenths.
const BUDGET_COST: i64 = 10;

/// What all requests to one store share about being repeated.
#[derive(Debug)]
pub(super) struct RetryPolicy {
    budget: AtomicI64,
    jitter: AtomicU64,
    secrets: Option<Secrets>,
}

impl RetryPolicy {
    /// `seed` is random and feeds the jitter; `secrets` are asked for others when the store
    /// refuses the credentials.
    pub(super) fn new(seed: u64, secrets: Option<Secrets>) -> Self {
        Self {
            budget: AtomicI64::new(BUDGET_START),
            jitter: AtomicU64::new(seed),
            secrets,
        }
    }

    /// Begins a wanted request.
    pub(super) fn begin(self: &Arc<Self>, deadline: Duration) -> Tries {
        let income = |budget: i64| Some((budget + BUDGET_INCOME).min(BUDGET_START));
        let updated = self
            .budget
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, income);
        debug_assert!(updated.is_ok(), "the update never refuses");
        Tries {
            policy: Arc::clone(self),
            start: Instant::now(),
            deadline,
            count: 1,
            unanswered: false,
            secrets: self.secrets.as_ref().map(Secrets::changes),
        }
    }

    /// Begins a request that changes nothing.
    pub(super) fn begin_read(self: &Arc<Self>) -> Tries {
        self.begin(READ_DEADLINE)
    }

    /// Takes a retry out of the budget.
    fn spend(&self) -> bool {
        let cost = |budget: i64| (budget >= BUDGET_COST).then_some(budget - BUDGET_COST);
        let spent = self
            .budget
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, cost);
        spent.is_ok()
    }

    /// The pause before try `count + 1`: between half and all of the exponential step.
    fn pause(&self, count: u32) -> Duration {
        let random = splitmix(self.jitter.fetch_add(1, Ordering::Relaxed));
        let step = BACKOFF.delay(count.saturating_sub(1));
        step.mul_f64(0.5 + 0.5 * (random >> 11) as f64 / (1u64 << 53) as f64)
    }
}

/// A number that looks random, from a counter.
fn splitmix(counter: u64) -> u64 {
    let mut z = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The tries of one wanted request.
#[derive(Debug)]
pub(super) struct Tries {
    policy: Arc<RetryPolicy>,
    start: Instant,
    deadline: Duration,
    count: u32,
    /// An earlier try got no answer and may still act.
    pub(super) unanswered: bool,
    /// Which secrets this began with; `None` once others were asked for.
    secrets: Option<u64>,
}

impl Tries {
    /// What is left of the deadline.
    pub(super) fn left(&self) -> Duration {
        self.deadline.saturating_sub(self.start.elapsed())
    }

    /// Whether this is not the first try any more.
    pub(super) fn is_repeated(&self) -> bool {
        self.count > 1
    }

    /// Waits for the next try, or says that there is none.
    pub(super) async fn again(&mut self, error: UfsError) -> Result<()> {
        self.unanswered |= error.unanswered();
        if refuses_credentials(&error) && self.others_may_do().await {
            self.count += 1;
            return Ok(());
        }
        let pause = self.policy.pause(self.count);
        let hopeless =
            error.advice() == RetryAdvice::Never || self.count >= ATTEMPTS || self.left() <= pause;
        if hopeless || !self.policy.spend() {
            return Err(self.finish(error));
        }
        tracing::debug!(%error, attempt = self.count, ?pause, "request is repeated");
        tokio::time::sleep(pause).await;
        self.count += 1;
        Ok(())
    }

    /// Whether the credentials have changed since this began; asked for once.
    async fn others_may_do(&mut self) -> bool {
        match (self.secrets.take(), &self.policy.secrets) {
            (Some(changes), Some(secrets)) => secrets.others_than(changes).await,
            _ => false,
        }
    }

    /// The error that comes out: how often, how long, and what is still open.
    pub(super) fn finish(&self, error: UfsError) -> UfsError {
        let unanswered = self.unanswered || error.unanswered();
        let refused = error.advice() == RetryAdvice::Never;
        if refused && unanswered == error.unanswered() {
            return error;
        }
        UfsError::Exhausted {
            attempts: self.count,
            elapsed: self.start.elapsed(),
            last: Box::new(error),
            unanswered,
        }
    }
}

/// The store may not know the credentials any more. Where a refusal has no words, as that of a
/// `HEAD`, it looks like a missing right.
fn refuses_credentials(error: &UfsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Unauthenticated | ErrorKind::PermissionDenied
    )
}
