//! Polling with a deadline.

use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::time::{Instant, sleep, timeout_at};

/// How long the cluster may take to recover after a fault is healed. This is also the limit for every
/// step of the harness itself.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(120);
/// The minimum time for one attempt, so that a check is not cut short because earlier checks were slow.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Retries `attempt` until it succeeds, or returns its last error after [`RECOVERY_LIMIT`].
pub(crate) async fn eventually<T, F>(attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    retry_until(Instant::now() + RECOVERY_LIMIT, attempt).await
}

/// Retries `attempt` until it succeeds, or returns its last error after `deadline`. Tries at least once.
pub(crate) async fn retry_until<T, F>(
    deadline: Instant,
    mut attempt: impl FnMut() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let cutoff = deadline.max(Instant::now() + MIN_ATTEMPT_TIME);
    let mut last_error = anyhow!("no response");
    loop {
        match timeout_at(cutoff, attempt()).await {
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
