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
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the delay after a failed attempt. It grows with the time waited, but only for a slow check,
/// such as an RPC or a child process, which would otherwise keep a core busy.
fn backoff(waited: Duration, attempt_time: Duration) -> Duration {
    let delay = (waited / 4).min(attempt_time * 20);
    delay.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Calls `check` until it succeeds, and returns its value. Calls it at least once.
///
/// # Errors
/// Fails with the last error of `check` after `deadline`.
pub async fn retry_until<T, F>(deadline: Instant, check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    // The interval is fixed, so that callers can measure how long they have waited.
    poll(deadline, |_, _| POLL_INTERVAL, check).await
}

async fn poll<T, F>(
    deadline: Instant,
    delay: fn(Duration, Duration) -> Duration,
    mut check: impl FnMut() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let started = Instant::now();
    let cutoff = deadline.max(started + MIN_ATTEMPT_TIME);
    let mut last_error = anyhow!("no response");
    loop {
        let attempt_started = Instant::now();
        match timeout_at(cutoff, check()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last_error = error,
            Err(_) => {}
        }
        if Instant::now() >= deadline {
            return Err(last_error.context("timed out"));
        }
        sleep(delay(started.elapsed(), attempt_started.elapsed())).await;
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
    let result = poll(Instant::now() + HANG_TIMEOUT, backoff, check).await;
    result.unwrap_or_else(|error| panic!("{error:#}"))
}

/// The same functions for tests without an async runtime.
pub mod blocking {
    use super::{Debug, HANG_TIMEOUT, Instant, backoff};

    /// Calls `check` until it succeeds, and returns its value. Panics with its last error after half
    /// of [`HANG_TIMEOUT`], which is before a watchdog with that timeout stops the test.
    #[track_caller]
    pub fn eventually<T, E: Debug>(mut check: impl FnMut() -> Result<T, E>) -> T {
        let started = Instant::now();
        let deadline = started + HANG_TIMEOUT / 2;
        loop {
            let attempt_started = Instant::now();
            match check() {
                Ok(value) => return value,
                Err(error) => assert!(Instant::now() < deadline, "timed out: {error:?}"),
            }
            std::thread::sleep(backoff(started.elapsed(), attempt_started.elapsed()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_check_backs_off_and_only_after_a_while() {
        let slow = Duration::from_millis(60);
        assert_eq!(backoff(slow, slow), POLL_INTERVAL);
        assert_eq!(backoff(HANG_TIMEOUT, slow), MAX_POLL_INTERVAL);
        assert_eq!(backoff(HANG_TIMEOUT, Duration::ZERO), POLL_INTERVAL);
    }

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
