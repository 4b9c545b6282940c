//! Polling with a deadline, for all tests and test programs.

#![expect(clippy::panic, reason = "test helpers panic on failure, like tests")]

use std::fmt::{Debug, Display};
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::time::{Instant, sleep, timeout_at};

/// Timeout for anything that a test waits for. It is reached only if the operation hangs.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// The minimum time until an attempt is canceled, because several waits may share one deadline.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `check` until it succeeds, and returns its value. Calls it at least once.
///
/// # Errors
/// Fails with the last error of `check` after `deadline`.
pub async fn retry_until<T, F>(deadline: Instant, mut check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let cutoff = deadline.max(Instant::now() + MIN_ATTEMPT_TIME);
    let mut last_error = anyhow!("no response");
    loop {
        match timeout_at(cutoff, check()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last_error = error,
            Err(_) => {}
        }
        if Instant::now() >= deadline {
            return Err(last_error.context("timed out"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Calls [`retry_until`] with a deadline that is `timeout` from now.
///
/// # Errors
/// Fails with the last error of `check` after `timeout`.
pub async fn retry_for<T, F>(timeout: Duration, check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    retry_until(Instant::now() + timeout, check).await
}

/// Calls `check` until it succeeds, and returns its value. Panics with its last error after
/// [`HANG_TIMEOUT`].
pub async fn eventually<T, E, F>(mut check: impl FnMut() -> F) -> T
where
    E: Display,
    F: Future<Output = Result<T, E>>,
{
    let check = || {
        let attempt = check();
        async move { attempt.await.map_err(|error| anyhow!("{error:#}")) }
    };
    let result = retry_for(HANG_TIMEOUT, check).await;
    result.unwrap_or_else(|error| panic!("{error:#}"))
}

/// The same functions for tests without an async runtime.
pub mod blocking {
    use super::{Debug, HANG_TIMEOUT, Instant, POLL_INTERVAL};

    /// Calls `check` until it succeeds, and returns its value. Panics with its last error after half
    /// of [`HANG_TIMEOUT`], which is before a watchdog with that timeout stops the test.
    #[track_caller]
    pub fn eventually<T, E: Debug>(mut check: impl FnMut() -> Result<T, E>) -> T {
        let deadline = Instant::now() + HANG_TIMEOUT / 2;
        loop {
            match check() {
                Ok(value) => return value,
                Err(error) => assert!(Instant::now() < deadline, "timed out: {error:?}"),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn check_is_retried_until_it_succeeds() {
        let mut results = [Err("first"), Err("second"), Ok(3)].into_iter();
        let check = || std::future::ready(results.next().unwrap());
        assert_eq!(eventually(check).await, 3);
    }

    #[tokio::test]
    async fn expired_deadline_allows_one_attempt_and_reports_its_error() {
        let succeed = async || Ok(1);
        assert_eq!(retry_for(Duration::ZERO, succeed).await.unwrap(), 1);
        let fail = async || Err::<(), _>(anyhow!("not yet"));
        let error = retry_for(Duration::ZERO, fail).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "timed out: not yet");
    }
}
