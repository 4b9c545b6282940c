//! The retry policy for store requests (U6).
//!
//! Retries use exponential backoff with jitter. A retry budget keeps the number of requests sent
//! below three per logical request, whatever the failure rate. The final error reports the number
//! of attempts and the elapsed time. If any attempt got no response, the result or the error is
//! marked as in doubt (P5).
//!
//! If the store rejects the credentials and newer ones are available, the request is retried once
//! with those, so key rotation is transparent to open handles.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::{Backoff, Classify, ErrorKind, RetryAdvice};
use tokio::time::Instant;

use crate::error::{Result, UfsError};
use crate::secrets::Secrets;

/// Maximum number of attempts per request, including the first.
const MAX_ATTEMPTS: u32 = 3;
/// The exponential backoff between attempts, before jitter is applied.
const BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(5),
};
/// How long reads and listings are retried. Mutations specify their own deadline.
const READ_DEADLINE: Duration = Duration::from_secs(60);
/// The initial and maximum size of a store's retry budget, a token bucket that limits retries. One
/// retry costs 10 tokens.
const MAX_RETRY_BUDGET: i64 = 200;
/// The number of tokens that each new request adds to the store's retry budget. One retry costs 10
/// tokens, so this allows 1.5 retries per request on average.
const BUDGET_PER_REQUEST: i64 = 15;
/// The number of tokens that one retry takes from the store's retry budget.
const BUDGET_PER_RETRY: i64 = 10;

/// The retry budget, jitter source and credentials shared by all requests to one store.
#[derive(Debug)]
pub(super) struct RetryPolicy {
    budget: AtomicI64,
    jitter: AtomicU64,
    secrets: Option<Secrets>,
}

impl RetryPolicy {
    /// Creates a policy with a full budget. `seed` is a random value for the backoff jitter. If
    /// `secrets` is set, it is refreshed when the store rejects the credentials.
    pub(super) fn new(seed: u64, secrets: Option<Secrets>) -> Self {
        Self {
            budget: AtomicI64::new(MAX_RETRY_BUDGET),
            jitter: AtomicU64::new(seed),
            secrets,
        }
    }

    /// Starts tracking a logical request that may be retried until `deadline`, and credits the
    /// retry budget.
    pub(super) fn begin(self: &Arc<Self>, deadline: Duration) -> RetryState {
        let deposit = |budget: i64| Some((budget + BUDGET_PER_REQUEST).min(MAX_RETRY_BUDGET));
        let updated = self
            .budget
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, deposit);
        debug_assert!(updated.is_ok(), "the update closure always returns Some");
        RetryState {
            policy: Arc::clone(self),
            start: Instant::now(),
            deadline,
            attempts: 1,
            in_doubt: false,
            secrets_generation: self.secrets.as_ref().map(Secrets::generation),
        }
    }

    /// Starts tracking a read-only request, which may be retried for [`READ_DEADLINE`].
    pub(super) fn begin_read(self: &Arc<Self>) -> RetryState {
        self.begin(READ_DEADLINE)
    }

    /// Deducts one retry from the budget. Returns `false` if the budget is exhausted.
    fn try_spend_budget(&self) -> bool {
        let cost = |budget: i64| (budget >= BUDGET_PER_RETRY).then_some(budget - BUDGET_PER_RETRY);
        let spent = self
            .budget
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, cost);
        spent.is_ok()
    }

    /// Returns the delay before attempt `attempts + 1`: a random 50% to 100% of the exponential
    /// backoff.
    fn backoff(&self, attempts: u32) -> Duration {
        let random = splitmix(self.jitter.fetch_add(1, Ordering::Relaxed));
        let step = BACKOFF.delay(attempts.saturating_sub(1));
        step.mul_f64(0.5 + 0.5 * (random >> 11) as f64 / (1u64 << 53) as f64)
    }
}

/// Sends a read-only `request` that does not belong to an open store, and retries it like any other
/// read. Such requests are rare, so their jitter needs no seed.
#[cfg(any(feature = "azure", feature = "hf"))]
pub(crate) async fn with_retries<T, F: Future<Output = Result<T>>>(
    request: impl Fn() -> F,
) -> Result<T> {
    let mut state = Arc::new(RetryPolicy::new(0, None)).begin_read();
    loop {
        match request().await {
            Ok(value) => return Ok(value),
            Err(error) => state.wait_for_retry(error).await?,
        }
    }
}

/// Derives a pseudorandom number from `counter` with the SplitMix64 algorithm.
fn splitmix(counter: u64) -> u64 {
    let mut z = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The retry state of one logical request.
#[derive(Debug)]
pub(super) struct RetryState {
    policy: Arc<RetryPolicy>,
    start: Instant,
    deadline: Duration,
    attempts: u32,
    /// Whether an earlier attempt got no response and may still take effect.
    pub(super) in_doubt: bool,
    /// The version counter of the mount's secrets when the request started. A different value later
    /// means that there are new secrets to retry with. `None` if the mount has no secrets, or if
    /// this request has already tried to refresh them.
    secrets_generation: Option<u64>,
}

impl RetryState {
    /// Returns the time remaining until the request's deadline.
    pub(super) fn remaining(&self) -> Duration {
        self.deadline.saturating_sub(self.start.elapsed())
    }

    /// Returns whether the current attempt is a retry.
    pub(super) fn is_retry(&self) -> bool {
        self.attempts > 1
    }

    /// Handles a failed attempt by waiting until the next one may start. Returns the final error
    /// instead if `error` is permanent, or if the attempts, deadline or retry budget are exhausted.
    pub(super) async fn wait_for_retry(&mut self, error: UfsError) -> Result<()> {
        self.in_doubt |= error.in_doubt();
        if may_be_credential_error(&error) && self.refresh_credentials().await {
            self.attempts += 1;
            return Ok(());
        }
        let delay = self.policy.backoff(self.attempts);
        let should_stop = error.advice() == RetryAdvice::Never
            || self.attempts >= MAX_ATTEMPTS
            || self.remaining() <= delay;
        if should_stop || !self.policy.try_spend_budget() {
            return Err(self.final_error(error));
        }
        tracing::debug!(%error, attempt = self.attempts, ?delay, "retrying a failed store request");
        let _phase = crate::timing::store();
        tokio::time::sleep(delay).await;
        self.attempts += 1;
        Ok(())
    }

    /// Refreshes the credentials, at most once per request. Returns whether they have changed since
    /// the request started.
    async fn refresh_credentials(&mut self) -> bool {
        match (self.secrets_generation.take(), &self.policy.secrets) {
            (Some(generation), Some(secrets)) => secrets.refresh_since(generation).await,
            _ => false,
        }
    }

    /// Returns the error to report when a request is not retried any further. Normally this wraps
    /// `error` in `Exhausted`, which adds the number of attempts, the elapsed time and whether an
    /// attempt could still take effect.
    ///
    /// A permanent error is returned unwrapped, unless that would hide that an earlier attempt
    /// could still take effect.
    pub(super) fn final_error(&self, error: UfsError) -> UfsError {
        let in_doubt = self.in_doubt || error.in_doubt();
        let is_permanent = error.advice() == RetryAdvice::Never;
        if is_permanent && in_doubt == error.in_doubt() {
            return error;
        }
        UfsError::Exhausted {
            attempts: self.attempts,
            elapsed: self.start.elapsed(),
            last: Box::new(error),
            in_doubt,
        }
    }
}

/// Returns whether `error` could be caused by expired credentials. Permission errors count too,
/// because a response without a body, such as one to `HEAD`, looks the same for expired credentials
/// and for a missing permission.
fn may_be_credential_error(error: &UfsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Unauthenticated | ErrorKind::PermissionDenied
    )
}
