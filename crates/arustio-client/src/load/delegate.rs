//! Limits the jobs that a load sends to the loaders of block nodes. They do its transfers, so that no
//! data passes through the caller (Q7).
//!
//! A failure that would recur, as for a store that servers cannot reach, suspends that kind of job,
//! so that a load of a million files does not wait for it a million times.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::circuit_breaker::CircuitBreaker;
use arustio_client_core::runtime::transfer_limit::TransferLimit;
use arustio_types::{Backoff, ErrorKind, MountId, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of jobs with which one load starts on each loader. It hides the time to first byte
/// of small files.
const INITIAL_JOBS_PER_LOADER: usize = 16;
/// The number of jobs to which that grows if it raises the throughput from the store.
pub(super) const JOBS_PER_LOADER: usize = 32;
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
    permits: Mutex<HashMap<NodeId, Arc<TransferLimit>>>,
    breaker: CircuitBreaker<Route, FsError>,
}

impl Delegation {
    /// Runs `job` when its loader has capacity, unless `route` is suspended. The job fetches
    /// `store_bytes` from the store. An error suspends the route if `suspends` returns `true`.
    pub(super) async fn run<T>(
        &self,
        route: Route,
        store_bytes: u64,
        job: impl Future<Output = Result<T>>,
        suspends: impl FnOnce(&FsError) -> bool,
    ) -> Result<T> {
        let (Route::FromStore(node, _) | Route::FromNode(node, _)) = route;
        let new_permits = || TransferLimit::new(INITIAL_JOBS_PER_LOADER, JOBS_PER_LOADER);
        let permits = Arc::clone(self.permits.lock().entry(node).or_insert_with(new_permits));
        let permit = permits.acquire().await;
        let started = Instant::now();
        self.breaker.check(route)?;
        let result = job.await.inspect(|_| permit.succeeded(store_bytes));
        result.inspect_err(|error| {
            tracing::debug!(?route, %error, "a loader did not complete its job");
            if suspends(error) {
                let duration = MIN_SUSPENSION.max(started.elapsed() * SUSPENSION_FACTOR);
                self.breaker
                    .record_failure(route, error.clone(), Backoff::constant(duration));
            }
        })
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
