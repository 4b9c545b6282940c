//! Limits the jobs that a load sends to the loaders of block nodes. They do its transfers, so that
//! no data passes through the caller.
//!
//! A failure that would recur, as for a store that servers cannot reach, suspends that kind of job,
//! so that a load of a million files does not wait for it a million times.

use std::collections::HashMap;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::budget::Budget;
use arustio_client_core::runtime::circuit_breaker::CircuitBreaker;
use arustio_types::{Backoff, ErrorKind, MountId, NodeId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The number of small jobs that one load runs on each loader. The rest of the 256 requests that a
/// loader sends to a store concurrently is left for readers.
pub(super) const JOBS_PER_LOADER: usize = 192;
/// A job counts as several small ones, one for each of this many bytes. Large requests fill a link
/// with far fewer connections.
const SMALL_JOB_BYTES: u64 = 2 << 20;
/// A larger job counts only as this many bytes, because it still has one connection.
const LARGE_JOB_BYTES: u64 = 8 << 20;
/// How long small jobs are collected to start together. Their orders then share one request to the
/// leader and one signature, which otherwise cost about as much CPU time as the transfer.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The minimum time for which a failure suspends its route.
const MIN_SUSPENSION: Duration = Duration::from_secs(10);
/// The length of a suspension as a multiple of the time that the failed job took, which limits the
/// share of a load that is spent on timeouts.
const SUSPENSION_FACTOR: u32 = 20;

/// The loader that runs a job, and where it gets the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Route {
    FromStore(NodeId, MountId),
    FromNode(NodeId, NodeId),
}

/// The state of the loaders that one load uses.
#[derive(Debug, Default)]
pub(super) struct Delegation {
    budgets: Mutex<HashMap<NodeId, Budget>>,
    /// When the latest batch of small jobs starts.
    batch_start: Mutex<Option<Instant>>,
    breaker: CircuitBreaker<Route, FsError>,
}

impl Delegation {
    /// Runs `job` when its loader has capacity, unless `route` is suspended. The job transfers up
    /// to `bytes`. An error suspends the route if `suspends` returns `true`.
    pub(super) async fn run<T>(
        &self,
        route: Route,
        bytes: u64,
        job: impl Future<Output = Result<T>>,
        suspends: impl FnOnce(&FsError) -> bool,
    ) -> Result<T> {
        let (Route::FromStore(node, _) | Route::FromNode(node, _)) = route;
        let new_budget = || Budget::new(JOBS_PER_LOADER as u64 * SMALL_JOB_BYTES);
        let budget = self
            .budgets
            .lock()
            .entry(node)
            .or_insert_with(new_budget)
            .clone();
        let counted_bytes = bytes.clamp(SMALL_JOB_BYTES, LARGE_JOB_BYTES);
        let _permit = budget.acquire(counted_bytes).await;
        if bytes < SMALL_JOB_BYTES {
            sleep_until(self.join_batch(Instant::now())).await;
        }
        let started = Instant::now();
        self.breaker.check(route)?;
        job.await.inspect_err(|error| {
            tracing::debug!(?route, %error, "a loader did not complete its job");
            if suspends(error) {
                let duration = MIN_SUSPENSION.max(started.elapsed() * SUSPENSION_FACTOR);
                self.breaker
                    .record_failure(route, error.clone(), Backoff::constant(duration));
            }
        })
    }

    /// Returns when the next batch starts, and opens one if none is waiting.
    fn join_batch(&self, now: Instant) -> Instant {
        let mut start = self.batch_start.lock();
        start.take_if(|start| *start <= now);
        *start.get_or_insert(now + BATCH_DELAY)
    }
}

/// Returns whether a job failed with `error` because its file has changed since it was listed.
pub(super) fn is_file_changed(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::Stale | ErrorKind::Conflict)
}

/// Returns whether `error` means that a store or a node does not respond.
pub(crate) fn is_outage(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures::future::join_all;
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn jobs_that_arrive_within_the_delay_start_together() {
        let delegation = Delegation::default();
        let now = Instant::now();
        let first = delegation.join_batch(now);
        assert_eq!(delegation.join_batch(now + BATCH_DELAY / 2), first);
        assert_eq!(delegation.join_batch(first), first + BATCH_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loader_gets_many_small_jobs_or_fewer_large_ones() {
        let route = Route::FromNode(NodeId::new(1), NodeId::new(2));
        for (bytes, expected) in [(1, 192), (8 << 20, 48), (256 << 20, 48)] {
            let delegation = Delegation::default();
            let started = Cell::new(0);
            let job = || async {
                started.set(started.get() + 1);
                pending::<Result<()>>().await
            };
            let jobs = (0..1000).map(|_| delegation.run(route, bytes, job(), |_| false));
            let _ = timeout(Duration::from_secs(1), join_all(jobs)).await;
            assert_eq!(started.get(), expected);
        }
    }
}
