//! Request and byte counters of the S3 server, per operation.
//!
//! Tests use them to assert properties such as "one request per range", and benchmarks compare them
//! before and after a run. A request is counted once it has been parsed, and bytes are counted as
//! they are transferred. A snapshot taken during traffic is therefore not atomic, but each counter
//! is exact.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;

use super::operation::S3Operation;

/// The request counters of one S3 server. Clones share the counters.
#[derive(Clone, Debug)]
pub struct Stats(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    operations: Vec<OperationCounters>,
    connections: AtomicU64,
    in_flight: AtomicU64,
    peak_in_flight: AtomicU64,
}

#[derive(Debug, Default)]
struct OperationCounters {
    requests: AtomicU64,
    ok: AtomicU64,
    client_errors: AtomicU64,
    server_errors: AtomicU64,
    dropped: AtomicU64,
    faults: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

/// The counter values for one S3 operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OperationStats {
    /// Number of requests received.
    pub requests: u64,
    /// Number of responses with a status below 400.
    pub ok: u64,
    /// Number of responses with a 4xx status.
    pub client_errors: u64,
    /// Number of responses with a 5xx status.
    pub server_errors: u64,
    /// Number of requests that got no response.
    pub dropped: u64,
    /// Number of faults injected.
    pub faults: u64,
    /// Number of request body bytes received.
    pub bytes_in: u64,
    /// Number of response body bytes passed to the connection.
    pub bytes_out: u64,
}

/// A snapshot of all counters of an S3 server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StatsSnapshot {
    /// The counters of each operation that was requested at least once.
    pub operations: BTreeMap<S3Operation, OperationStats>,
    /// Number of connections accepted.
    pub connections: u64,
    /// The highest number of requests that were in flight concurrently.
    pub peak_in_flight: u64,
}

impl StatsSnapshot {
    /// Returns the counters of one operation, which are all zero if it was never requested.
    #[must_use]
    pub fn of(&self, operation: S3Operation) -> OperationStats {
        self.operations.get(&operation).copied().unwrap_or_default()
    }

    /// Returns the number of requests for one operation.
    #[must_use]
    pub fn requests(&self, operation: S3Operation) -> u64 {
        self.of(operation).requests
    }

    /// Returns the counters summed over all operations.
    #[must_use]
    pub fn total(&self) -> OperationStats {
        let mut total = OperationStats::default();
        for stats in self.operations.values() {
            total.requests += stats.requests;
            total.ok += stats.ok;
            total.client_errors += stats.client_errors;
            total.server_errors += stats.server_errors;
            total.dropped += stats.dropped;
            total.faults += stats.faults;
            total.bytes_in += stats.bytes_in;
            total.bytes_out += stats.bytes_out;
        }
        total
    }
}

/// How a request ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RequestOutcome {
    /// The server responded with this status.
    Responded(http::StatusCode),
    /// The request got no response.
    Dropped,
}

impl Stats {
    pub(crate) fn new() -> Self {
        let fresh = |_: &S3Operation| OperationCounters::default();
        Self(Arc::new(Counters {
            operations: S3Operation::ALL.iter().map(fresh).collect(),
            connections: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
            peak_in_flight: AtomicU64::new(0),
        }))
    }

    /// Returns the current counter values.
    #[must_use]
    pub fn snapshot(&self) -> StatsSnapshot {
        self.snapshot_with(AtomicU64::load)
    }

    /// Returns the current counter values and resets them to zero. Every event is counted in
    /// exactly one such snapshot.
    #[must_use = "this resets the counters; call `reset` if the values are not needed"]
    pub fn snapshot_and_reset(&self) -> StatsSnapshot {
        self.snapshot_with(|counter, order| counter.swap(0, order))
    }

    /// Resets all counters to zero.
    pub fn reset(&self) {
        drop(self.snapshot_and_reset());
    }

    fn snapshot_with(&self, read: impl Fn(&AtomicU64, Ordering) -> u64) -> StatsSnapshot {
        let read = |counter: &AtomicU64| read(counter, Ordering::Relaxed);
        let one = |counters: &OperationCounters| OperationStats {
            requests: read(&counters.requests),
            ok: read(&counters.ok),
            client_errors: read(&counters.client_errors),
            server_errors: read(&counters.server_errors),
            dropped: read(&counters.dropped),
            faults: read(&counters.faults),
            bytes_in: read(&counters.bytes_in),
            bytes_out: read(&counters.bytes_out),
        };
        let all = S3Operation::ALL
            .iter()
            .map(|operation| (*operation, one(self.of(*operation))));
        StatsSnapshot {
            operations: all
                .filter(|(_, stats)| *stats != OperationStats::default())
                .collect(),
            connections: read(&self.0.connections),
            peak_in_flight: read(&self.0.peak_in_flight),
        }
    }

    fn of(&self, operation: S3Operation) -> &OperationCounters {
        &self.0.operations[operation.index()]
    }

    pub(crate) fn record_connection(&self) {
        bump(&self.0.connections, 1);
    }

    /// Counts a request as in flight until the returned guard is dropped.
    pub(crate) fn enter(&self) -> InFlight {
        let now = self.0.in_flight.fetch_add(1, Ordering::Relaxed) + 1;
        self.0.peak_in_flight.fetch_max(now, Ordering::Relaxed);
        InFlight(self.clone())
    }

    pub(crate) fn record_request(&self, operation: S3Operation) {
        bump(&self.of(operation).requests, 1);
    }

    pub(crate) fn record_fault(&self, operation: S3Operation) {
        bump(&self.of(operation).faults, 1);
    }

    pub(crate) fn record_bytes_in(&self, operation: S3Operation, bytes: u64) {
        bump(&self.of(operation).bytes_in, bytes);
    }

    pub(crate) fn record_bytes_out(&self, operation: S3Operation, bytes: u64) {
        bump(&self.of(operation).bytes_out, bytes);
    }

    pub(crate) fn record_outcome(&self, operation: S3Operation, record_outcome: RequestOutcome) {
        let counters = self.of(operation);
        let counter = match record_outcome {
            RequestOutcome::Dropped => &counters.dropped,
            RequestOutcome::Responded(status) if status.is_server_error() => {
                &counters.server_errors
            }
            RequestOutcome::Responded(status) if status.is_client_error() => {
                &counters.client_errors
            }
            RequestOutcome::Responded(_) => &counters.ok,
        };
        bump(counter, 1);
    }
}

fn bump(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

/// A guard that counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlight(Stats);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}
