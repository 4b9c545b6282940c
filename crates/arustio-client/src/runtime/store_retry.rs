//! Retries during a store outage, bounded by `store_timeout`.
//!
//! The UFS layers retry a request three times within a second. This module retries for much
//! longer. It lives in the client because every new mutating request needs a new deadline from the
//! session's lease, and the caller must track requests that got no response (P5).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::Backoff;
use tokio::time::Instant;

use crate::error::{FsError, Result};
use crate::runtime::cancellation;
use crate::runtime::entropy::Entropy;

/// The maximum deadline of a mutating store request that transfers little or no data.
pub(crate) const SMALL_REQUEST_DEADLINE: Duration = Duration::from_secs(20);
/// The deadline for uploading one part. It is long to allow for slow links. A request that stalls
/// or gets no response fails much earlier.
pub(crate) const PART_DEADLINE: Duration = Duration::from_secs(60 * 60);

/// The backoff between retries of a store request. The maximum delay is short, so that an operation
/// resumes soon after an outage ends.
const BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(1),
};

/// The retry state of one step of an operation. The timeout starts at the step's first failure.
///
/// Clones have their own timeout, but all stop retrying once one has timed out. Otherwise an
/// operation with many steps would wait for a dead store once per step.
#[derive(Debug, Clone)]
pub(crate) struct StoreRetry {
    timeout: Option<Duration>,
    entropy: Arc<Entropy>,
    timed_out: Arc<AtomicBool>,
    first_failure: Option<Instant>,
    failures: u32,
}

impl StoreRetry {
    /// Creates the state for a new operation. A `timeout` of `None` disables retries.
    pub(crate) fn new(timeout: Option<Duration>, entropy: Arc<Entropy>) -> Self {
        Self {
            timeout,
            entropy,
            timed_out: Arc::default(),
            first_failure: None,
            failures: 0,
        }
    }

    /// Returns this state with `timeout` if it has none.
    pub(crate) fn or_timeout(mut self, timeout: Duration) -> Self {
        self.timeout.get_or_insert(timeout);
        self
    }

    /// Returns whether retries are enabled, which they are if a timeout is configured.
    pub(crate) fn is_enabled(&self) -> bool {
        self.timeout.is_some()
    }

    /// Sleeps and returns `true` if the step that failed with `error` should be retried. A
    /// canceled change is not retried, because later calls may be waiting for it.
    pub(crate) async fn backoff(&mut self, error: &FsError) -> bool {
        let Some(timeout) = self.timeout.filter(|_| error.is_retryable_store_error()) else {
            return false;
        };
        if cancellation::check_not_canceled().is_err() {
            return false;
        }
        let first_failure = *self.first_failure.get_or_insert_with(Instant::now);
        let time_left = timeout.saturating_sub(first_failure.elapsed());
        if time_left.is_zero() || self.timed_out.load(Ordering::Relaxed) {
            self.timed_out.store(true, Ordering::Relaxed);
            return false;
        }
        let delay = self.entropy.jitter(BACKOFF.delay(self.failures));
        self.failures = self.failures.saturating_add(1);
        tracing::debug!(%error, ?delay, "retrying after a store error");
        let _phase = crate::telemetry::timing::store();
        tokio::time::sleep(delay.min(time_left)).await;
        true
    }

    /// Runs `step` until it succeeds, fails permanently or times out, and returns its last result.
    pub(crate) async fn run<T, F>(&mut self, step: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        loop {
            let error = match step().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !self.backoff(&error).await {
                return Err(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::{ErrorKind, UfsKey};
    use arustio_ufs::{KeyLocation, UfsError};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn retry() -> StoreRetry {
        StoreRetry::new(Some(TIMEOUT), Arc::new(Entropy::from_os()))
    }

    fn at() -> KeyLocation {
        KeyLocation::new(&"mem://x".into(), &UfsKey::new("k"))
    }

    fn busy() -> FsError {
        let detail = String::new();
        FsError::caused_by(UfsError::Busy { at: at(), detail })
    }

    #[tokio::test(start_paused = true)]
    async fn u6_an_outage_costs_little_more_than_its_length() {
        let started = Instant::now();
        let outage = Duration::from_secs(50);
        let step = async || {
            if started.elapsed() < outage {
                Err(busy())
            } else {
                Ok(())
            }
        };
        retry().run(step).await.unwrap();
        assert!(started.elapsed() <= outage + 2 * BACKOFF.max);
    }

    #[tokio::test(start_paused = true)]
    async fn steps_of_one_operation_time_out_once() {
        let started = Instant::now();
        let retry = retry();
        for _ in 0..3 {
            let failed = retry.clone().run(async || Err::<(), _>(busy())).await;
            assert_eq!(failed.unwrap_err().kind(), ErrorKind::Unavailable);
            assert_eq!(started.elapsed().as_secs(), TIMEOUT.as_secs());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_transient_store_errors_are_retried() {
        let denied = UfsError::PermissionDenied {
            at: at(),
            right: "",
            detail: String::new(),
        };
        for error in [
            FsError::caused_by(denied),
            FsError::caused_by(UfsError::UploadGone { at: at() }),
            FsError::new(ErrorKind::Unavailable, "no metadata server responded"),
            busy().after_change_applied(),
        ] {
            assert!(!retry().backoff(&error).await, "{error}");
        }
    }
}
