//! The retry policy for store requests. See `docs/design/stores.md`.
//!
//! A transient failure is retried with exponential backoff and jitter until the store has been
//! failing for the configured timeout. The error then reports [`UfsError::retries_timed_out`], and
//! no caller retries it again. If any attempt got no response, the result or the error is marked as
//! in doubt.
//!
//! A mutation also has a deadline, which a retry never extends. If that ends its retries before the
//! timeout does, the caller may continue them under a new deadline.
//!
//! If the store rejects the credentials and newer ones are available, the request is retried once
//! with those, so key rotation is transparent to open handles.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::meta::Rejection;
use arustio_types::{Backoff, Classify, ErrorKind, RetryAdvice};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::error::{KeyLocation, Result, UfsError};
use crate::secrets::Secrets;

/// The number of attempts that a request gets even if its timeout has passed.
const MIN_ATTEMPTS: u32 = 3;
/// How long a request may have been failing and still get [`MIN_ATTEMPTS`].
const MIN_ATTEMPTS_WINDOW: Duration = Duration::from_secs(10);
/// The backoff before jitter. Its maximum is short, so that work resumes soon after an outage.
const BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(2),
};
/// The minimum time before a read is abandoned. It equals the time limit of one attempt.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long after the timeout the last attempt of a read can still complete.
const LAST_ATTEMPT_GRACE: Duration = Duration::from_secs(2);
/// How long a request has been failing when the user is notified.
const NOTICE_DELAY: Duration = Duration::from_secs(5);
/// The minimum interval between two notices about one store.
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);

tokio::task_local! {
    /// The failures of the current operation since its last successful request.
    static OPERATION_FAILURES: Cell<Option<FailureSpan>>;
    static TIMEOUT_OVERRIDE: Duration;
}

type Notifier = Arc<dyn Fn(&str) + Send + Sync>;

/// How long store requests are retried. By default, a request gets three attempts.
#[derive(Clone, Default, derive_more::Debug)]
pub struct StoreRetryConfig {
    /// How long a store may keep failing before a request fails.
    pub timeout: Duration,
    /// Limits `timeout` for an unreachable endpoint that has never responded, and so may be wrong.
    pub first_contact_timeout: Duration,
    /// Returns whether the current task's operation was canceled, and should end soon.
    pub is_canceled: Option<fn() -> bool>,
    /// Receives a line for the user when retries take long.
    #[debug(skip)]
    pub notice: Option<Notifier>,
}

impl StoreRetryConfig {
    /// Returns the delay after `earlier_failures + 1` failures: 50% to 100% of the exponential
    /// backoff, selected by the bits of `random`, plus the delay that the store has requested.
    pub fn delay(earlier_failures: u32, retry_after: Option<Duration>, random: u64) -> Duration {
        let factor = 0.5 + 0.5 * (random >> 11) as f64 / (1u64 << 53) as f64;
        let backoff = BACKOFF.delay(earlier_failures).mul_f64(factor);
        backoff.saturating_add(retry_after.unwrap_or_default())
    }

    /// Runs an idempotent `request` that does not belong to an open store, and retries it as for a
    /// store that is being mounted. Such requests are rare, so their jitter needs no seed.
    pub async fn run<T, F>(&self, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let policy = RetryPolicy::new(self.clone(), false, 0, None);
        Arc::new(policy).begin_read().run(request).await
    }

    /// Runs an idempotent `request` that another process forwards to a mounted store, with retries.
    /// `seed` is a random value for the backoff jitter.
    pub async fn run_delegated<T, F>(&self, seed: u64, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let policy = RetryPolicy::new(self.clone(), true, seed, None);
        Arc::new(policy).begin_read().run(request).await
    }
}

/// Runs `operation` so that its consecutive failed requests share one timeout. Otherwise each of its
/// steps would wait for a dead store again. Tasks that it spawns are not included.
pub fn share_retry_timeout<F: Future>(operation: F) -> impl Future<Output = F::Output> {
    OPERATION_FAILURES.scope(Cell::new(None), operation)
}

/// Runs `work` with `timeout` instead of [`StoreRetryConfig::timeout`], for a caller that has a
/// better option than waiting. Tasks that it spawns are not included.
pub fn with_retry_timeout<F: Future>(
    timeout: Duration,
    work: F,
) -> impl Future<Output = F::Output> {
    TIMEOUT_OVERRIDE.scope(timeout, work)
}

/// The number of consecutive failures, and the times of the first and the last.
#[derive(Debug, Clone, Copy)]
struct FailureSpan {
    first: Instant,
    last: Instant,
    count: u32,
}

/// The settings, jitter source and credentials shared by all requests to one store.
#[derive(Debug)]
pub(crate) struct RetryPolicy {
    config: StoreRetryConfig,
    /// Whether the store has passed the checks of a mount, so that it has worked for some client.
    is_mounted: bool,
    jitter: AtomicU64,
    secrets: Option<Secrets>,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    last_success: Option<Instant>,
    last_failure: Option<Instant>,
    last_notice: Option<Instant>,
}

impl RetryPolicy {
    /// Creates a policy. `seed` is a random value for the backoff jitter.
    /// If `secrets` is set, it is refreshed when the store rejects the credentials.
    pub(crate) fn new(
        config: StoreRetryConfig,
        is_mounted: bool,
        seed: u64,
        secrets: Option<Secrets>,
    ) -> Self {
        Self {
            config,
            is_mounted,
            jitter: AtomicU64::new(seed),
            secrets,
            history: Mutex::default(),
        }
    }

    /// Starts tracking a mutation that must not take effect after `deadline`.
    pub(super) fn begin(self: &Arc<Self>, deadline: Duration) -> RetryState {
        RetryState {
            deadline: Some(deadline),
            // An attempt that is sent just before the deadline would time out and be in doubt.
            retry_window: deadline / 2,
            ..self.begin_read()
        }
    }

    /// Starts tracking a read-only request.
    pub(super) fn begin_read(self: &Arc<Self>) -> RetryState {
        let timeout = TIMEOUT_OVERRIDE.try_with(|timeout| *timeout);
        RetryState {
            policy: Arc::clone(self),
            start: Instant::now(),
            timeout: timeout.unwrap_or(self.config.timeout),
            deadline: None,
            retry_window: Duration::MAX,
            failing_since: None,
            attempts: 1,
            in_doubt: false,
            secrets_generation: self.secrets.as_ref().map(Secrets::generation),
        }
    }

    /// Records that the store has executed a request.
    pub(super) fn record_success(&self) {
        self.history.lock().last_success = Some(Instant::now());
        let _ = OPERATION_FAILURES.try_with(Cell::take);
    }

    /// Returns whether requests have failed since `time`, and none has succeeded.
    fn has_only_failed_since(&self, time: Instant) -> bool {
        let history = self.history.lock();
        history.last_failure >= Some(time) && history.last_success <= Some(time)
    }

    fn notify(&self, error: &UfsError, time_left: Duration) {
        let mut history = self.history.lock();
        let is_recent = |time: Instant| time.elapsed() < NOTICE_INTERVAL;
        if let Some(notice) = &self.config.notice
            && !history.last_notice.is_some_and(is_recent)
        {
            history.last_notice = Some(Instant::now());
            drop(history);
            let seconds = time_left.as_secs().saturating_add(1);
            notice(&format!(
                "waiting for the store, at most {seconds} s: {error}"
            ));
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
    timeout: Duration,
    /// The deadline of a mutation, measured from `start`.
    deadline: Option<Duration>,
    /// The time from `start` in which attempts beyond [`MIN_ATTEMPTS`] may be sent.
    retry_window: Duration,
    failing_since: Option<Instant>,
    attempts: u32,
    /// Whether an earlier attempt got no response and may still take effect.
    pub(super) in_doubt: bool,
    /// The version counter of the mount's secrets when the request started. A different value later
    /// means that there are new secrets to retry with. `None` if the mount has no secrets, or if
    /// this request has already tried to refresh them.
    secrets_generation: Option<u64>,
}

impl RetryState {
    /// Leaves the attempts beyond [`MIN_ATTEMPTS`] to a caller that has its own concurrency limit,
    /// and must see failures to lower it.
    pub(super) fn continued_by_caller(mut self) -> Self {
        self.retry_window = Duration::ZERO;
        self
    }

    /// Returns the time remaining until the request's deadline.
    pub(super) fn remaining(&self) -> Duration {
        let deadline = self.deadline.unwrap_or(Duration::MAX);
        deadline.saturating_sub(self.start.elapsed())
    }

    /// Returns whether the current attempt is a retry.
    pub(super) fn is_retry(&self) -> bool {
        self.attempts > 1
    }

    /// Runs `request` until it succeeds or is not retried any further.
    async fn run<T, F>(mut self, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        loop {
            let error = match request().await {
                Ok(value) => {
                    self.policy.record_success();
                    return Ok(value);
                }
                Err(error) => error,
            };
            self.wait_for_retry(error).await?;
        }
    }

    /// Waits until the store at `at` has only failed for the whole timeout, and returns the error
    /// with which to abandon a read. Without this, a read could wait for a permit behind any number
    /// of requests that hang.
    pub(super) async fn stalled(&self, at: impl FnOnce() -> KeyLocation) -> UfsError {
        let after = self.timeout.max(MIN_STALL_TIMEOUT);
        let mut since = self.failing_since.unwrap_or_else(Instant::now);
        loop {
            let time_left = after.saturating_sub(since.elapsed());
            sleep(time_left.saturating_add(LAST_ATTEMPT_GRACE)).await;
            if self.policy.has_only_failed_since(since) {
                return UfsError::Timeout {
                    at: at(),
                    after,
                    in_doubt: false,
                };
            }
            since = Instant::now();
        }
    }

    /// Handles a failed attempt by waiting until the next one may start. Returns the final error
    /// instead if `error` is permanent, or if the timeout or the deadline leaves no time.
    pub(super) async fn wait_for_retry(&mut self, mut error: UfsError) -> Result<()> {
        self.in_doubt |= error.in_doubt();
        if may_be_credential_error(&error) {
            match (self.refresh_credentials().await, error.location()) {
                (Ok(true), _) => {
                    self.attempts += 1;
                    return Ok(());
                }
                // The credentials have probably expired, so wait for their source to recover.
                (Err(outage), Some(at)) => {
                    error = UfsError::NotAuthorized {
                        at: at.clone(),
                        kind: outage.kind,
                        what: outage.message,
                    };
                }
                _ => {}
            }
        }
        if error.advice() == RetryAdvice::Never {
            return Err(self.final_error(error));
        }
        let failing_for = self.record_failure(&error);
        let time_left = self.timeout_for(&error).saturating_sub(failing_for);
        let retry_after = error.retry_after();
        let min_delay = retry_after.unwrap_or_default();
        let random = splitmix(self.policy.jitter.fetch_add(1, Ordering::Relaxed));
        let mut delay = StoreRetryConfig::delay(self.attempts - 1, retry_after, random);
        let timed_out = time_left <= min_delay;
        let may_retry = if self.attempts < MIN_ATTEMPTS
            && self.failing_for() + min_delay < MIN_ATTEMPTS_WINDOW
        {
            delay < self.remaining()
        } else {
            delay = delay.min(time_left);
            let is_canceled = self.policy.config.is_canceled.is_some_and(|check| check());
            !timed_out && !is_canceled && self.start.elapsed() + delay < self.retry_window
        };
        if !may_retry {
            return Err(self.exhausted(error, timed_out));
        }
        if failing_for + min_delay >= NOTICE_DELAY && !timed_out {
            self.policy.notify(&error, time_left);
        }
        tracing::debug!(%error, attempt = self.attempts, ?delay, "retrying a failed store request");
        let _phase = crate::timing::store();
        sleep(delay).await;
        self.attempts += 1;
        Ok(())
    }

    /// Records a failed attempt. Returns how long this request or its operation has been failing.
    fn record_failure(&mut self, error: &UfsError) -> Duration {
        let now = Instant::now();
        self.policy.history.lock().last_failure = Some(now);
        // A part can wait a whole timeout for its response, and must be sent again even so.
        let silence = match error {
            UfsError::Timeout { after, .. } if self.deadline.is_none() => *after,
            UfsError::Exhausted { elapsed, .. } => *elapsed,
            _ => Duration::ZERO,
        };
        let failed_at = now.checked_sub(silence).unwrap_or(now);
        let own = *self.failing_since.get_or_insert(failed_at);
        let shared = OPERATION_FAILURES.try_with(|failures| {
            let is_recent = |span: &FailureSpan| span.last.elapsed() < self.timeout;
            let earlier = failures.get().filter(is_recent);
            let first = earlier.map_or(failed_at, |span| span.first);
            let count = earlier.map_or(0, |span| span.count).saturating_add(1);
            failures.set(Some(FailureSpan {
                first,
                last: now,
                count,
            }));
            first
        });
        shared.unwrap_or(own).min(own).elapsed()
    }

    fn failing_for(&self) -> Duration {
        self.failing_since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns how long a store may keep failing with `error`.
    fn timeout_for(&self, error: &UfsError) -> Duration {
        let policy = &self.policy;
        let has_worked = policy.history.lock().last_success.is_some();
        match error {
            UfsError::Exhausted { last, .. } => self.timeout_for(last),
            UfsError::Busy { .. } | UfsError::RateLimited { .. } => self.timeout,
            // Waiting does not repair a malformed response.
            UfsError::InvalidResponse { .. } => Duration::ZERO,
            _ if !error.is_transient() || !(has_worked || policy.is_mounted) => Duration::ZERO,
            UfsError::Unreachable { .. } | UfsError::ProxyUnreachable { .. } if !has_worked => {
                self.timeout.min(policy.config.first_contact_timeout)
            }
            _ => self.timeout,
        }
    }

    /// Refreshes the credentials, at most once per request. Returns whether they have changed since
    /// the request started. An attempt that fails because their source is down does not count.
    async fn refresh_credentials(&mut self) -> Result<bool, Rejection> {
        let (Some(generation), Some(secrets)) = (self.secrets_generation, &self.policy.secrets)
        else {
            return Ok(false);
        };
        let has_changed = secrets.refresh_since(generation).await?;
        self.secrets_generation = None;
        Ok(has_changed)
    }

    /// Returns the error to report when a request is not retried any further. Normally this wraps
    /// `error` in `Exhausted`, which adds the number of attempts, the elapsed time and whether an
    /// attempt could still take effect.
    ///
    /// A permanent error is returned unwrapped, unless that would hide that an earlier attempt
    /// could still take effect.
    pub(super) fn final_error(&self, error: UfsError) -> UfsError {
        if error.advice() == RetryAdvice::Never && (error.in_doubt() || !self.in_doubt) {
            return error;
        }
        self.exhausted(error, false)
    }

    fn exhausted(&self, error: UfsError, timed_out: bool) -> UfsError {
        let mut attempts = self.attempts;
        let mut elapsed = self.failing_for();
        // The earlier requests of the operation may have used most of the timeout.
        if timed_out && let Ok(Some(span)) = OPERATION_FAILURES.try_with(Cell::get) {
            attempts = attempts.max(span.count);
            elapsed = elapsed.max(span.first.elapsed());
        }
        UfsError::Exhausted {
            attempts,
            elapsed,
            timed_out: timed_out && error.is_transient(),
            in_doubt: self.in_doubt || error.in_doubt(),
            last: Box::new(error),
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

#[cfg(test)]
mod tests;
