//! Applies the store retry policy of `arustio_ufs` to the steps of a change.
//!
//! The UFS layer retries a mutation only within its deadline, which can be shorter than
//! `store_timeout`. This module continues those retries, because a new request needs a new deadline
//! from the session's lease, and the caller must track requests that got no response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_ufs::UfsError;
use arustio_ufs::layer::StoreRetryConfig;
use tokio::time::Instant;

use crate::error::{FsError, Result};
use crate::runtime::cancellation;
use crate::runtime::entropy::Entropy;

/// The maximum deadline of a mutating store request that transfers little or no data.
pub const SMALL_REQUEST_DEADLINE: Duration = Duration::from_secs(20);
/// The deadline for uploading one part. It is long to allow for slow links. A request that stalls
/// or gets no response fails much earlier.
pub const PART_DEADLINE: Duration = Duration::from_secs(60 * 60);
/// How long an unreachable endpoint is retried if it has never responded to this client.
pub const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// The retry state of one step of an operation. The timeout starts at the step's first failure.
///
/// Clones have their own timeout, but all stop retrying once one has timed out. Otherwise an
/// operation with many steps would wait for a dead store once per step.
#[derive(Debug, Clone)]
pub struct StoreRetry {
    timeout: Duration,
    entropy: Arc<Entropy>,
    timed_out: Arc<AtomicBool>,
    first_failure: Option<Instant>,
    failures: u32,
}

impl StoreRetry {
    /// Creates the state for a new operation. A `timeout` of zero disables retries.
    pub fn new(timeout: Duration, entropy: Arc<Entropy>) -> Self {
        Self {
            timeout,
            entropy,
            timed_out: Arc::default(),
            first_failure: None,
            failures: 0,
        }
    }

    /// Returns whether retries are enabled, which they are unless the timeout is zero.
    pub fn is_enabled(&self) -> bool {
        !self.timeout.is_zero()
    }

    /// Sleeps and returns `true` if the step that failed with `error` should be retried. A
    /// canceled change is not retried, because later calls may be waiting for it.
    pub async fn backoff(&mut self, error: &FsError) -> bool {
        if !error.is_retryable_store_error() || cancellation::check_not_canceled().is_err() {
            return false;
        }
        let now = Instant::now();
        let failed_at = match error.store_error() {
            Some(UfsError::Exhausted { elapsed, .. }) => now.checked_sub(*elapsed).unwrap_or(now),
            _ => now,
        };
        let first_failure = *self.first_failure.get_or_insert(failed_at);
        let time_left = self.timeout.saturating_sub(first_failure.elapsed());
        let retry_after = error.store_retry_after();
        if error.store_retries_timed_out()
            || time_left <= retry_after.unwrap_or_default()
            || self.timed_out.load(Ordering::Relaxed)
        {
            self.timed_out.store(true, Ordering::Relaxed);
            return false;
        }
        let delay = StoreRetryConfig::delay(self.failures, retry_after, self.entropy.bits() as u64);
        self.failures = self.failures.saturating_add(1);
        tracing::debug!(%error, ?delay, "retrying after a store error");
        let _phase = crate::telemetry::timing::store();
        tokio::time::sleep(delay.min(time_left)).await;
        true
    }

    /// Runs `step` until it succeeds, fails permanently or times out, and returns its last result.
    pub async fn run<T, F>(&mut self, step: impl Fn() -> F) -> Result<T>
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
    use arustio_ufs::KeyLocation;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn retry() -> StoreRetry {
        StoreRetry::new(TIMEOUT, Arc::new(Entropy::from_os()))
    }

    fn at() -> KeyLocation {
        KeyLocation::new(&"mem://x".into(), &UfsKey::new("k"))
    }

    fn busy() -> FsError {
        let detail = String::new();
        FsError::caused_by(UfsError::Busy {
            at: at(),
            is_throttled: true,
            detail,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_costs_little_more_than_its_length() {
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
        assert!(started.elapsed() <= outage + Duration::from_secs(2));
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
            FsError::caused_by(UfsError::Exhausted {
                attempts: 3,
                elapsed: Duration::ZERO,
                last: Box::new(busy().store_error().unwrap().clone()),
                timed_out: true,
                in_doubt: false,
            }),
        ] {
            assert!(!retry().backoff(&error).await, "{error}");
        }
    }
}
