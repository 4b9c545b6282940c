//! Request and byte counters of the S3 server, per operation.
//!
//! Tests use them to assert properties such as "one request per range", and benchmarks compare them
//! before and after a run. A request is counted once it has been parsed, and bytes are counted as
//! they are transferred. A snapshot taken during traffic is therefore not atomic, but each counter
//! is exact.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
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
    round_trips: AtomicU64,
    peak_bytes_in_flight: AtomicU64,
    transfers: Mutex<OpenTransfers>,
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
    /// The length of the longest chain of requests in which each arrived after the response to the
    /// previous one had started.
    pub round_trips: u64,
    /// The highest total size of the request and response bodies of concurrent requests. A request
    /// is counted once its response has been sent.
    pub peak_bytes_in_flight: u64,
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
            round_trips: AtomicU64::new(0),
            peak_bytes_in_flight: AtomicU64::new(0),
            transfers: Mutex::default(),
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
        self.0.transfers.lock().peaks.clear();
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
            round_trips: read(&self.0.round_trips),
            peak_bytes_in_flight: read(&self.0.peak_bytes_in_flight),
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
        InFlight {
            stats: self.clone(),
            earlier_round_trips: self.0.round_trips.load(Ordering::Relaxed),
        }
    }

    /// Counts the bodies of a request as in flight until the returned guard is dropped.
    pub(crate) fn start_transfer(&self, request_bytes: u64) -> Transfer {
        Transfer {
            stats: self.clone(),
            id: self.0.transfers.lock().start(),
            bytes: request_bytes,
        }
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
pub(crate) struct InFlight {
    stats: Stats,
    earlier_round_trips: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let counters = &self.stats.0;
        counters.in_flight.fetch_sub(1, Ordering::Relaxed);
        // Of the requests that overlap, only the first to finish extends the chain.
        let _ = counters.round_trips.compare_exchange(
            self.earlier_round_trips,
            self.earlier_round_trips + 1,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
    }
}

/// A guard that counts `bytes` as in flight for its whole lifetime.
#[derive(Debug)]
pub(crate) struct Transfer {
    stats: Stats,
    id: u64,
    pub(crate) bytes: u64,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let counters = &self.stats.0;
        let peak = counters.transfers.lock().finish(self.id, self.bytes);
        counters
            .peak_bytes_in_flight
            .fetch_max(peak, Ordering::Relaxed);
    }
}

/// Tracks the bytes in flight retroactively, because the size of a response is not known when its
/// request arrives.
#[derive(Debug, Default)]
struct OpenTransfers {
    last_id: u64,
    /// For each open transfer, the most bytes that finished transfers had in flight between its
    /// start and that of the next open one.
    peaks: BTreeMap<u64, u64>,
}

impl OpenTransfers {
    fn start(&mut self) -> u64 {
        self.last_id += 1;
        self.peaks.insert(self.last_id, 0);
        self.last_id
    }

    /// Adds `bytes` to the time since transfer `id` started, and returns the peak of that time.
    fn finish(&mut self, id: u64, bytes: u64) -> u64 {
        let mut highest = 0;
        for (_, peak) in self.peaks.range_mut(id..) {
            *peak += bytes;
            highest = highest.max(*peak);
        }
        if let Some(peak) = self.peaks.remove(&id)
            && let Some((_, previous)) = self.peaks.range_mut(..id).next_back()
        {
            *previous = peak.max(*previous);
        }
        highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_requests_are_one_round_trip() {
        let stats = Stats::new();
        let slow = stats.enter();
        drop([stats.enter(), stats.enter()]);
        drop(stats.enter());
        drop(slow);
        assert_eq!(stats.snapshot().round_trips, 2);
    }

    #[test]
    fn a_response_is_in_flight_from_the_arrival_of_its_request() {
        let stats = Stats::new();
        let mut slow = stats.start_transfer(0);
        drop([stats.start_transfer(10), stats.start_transfer(20)]);
        drop(stats.start_transfer(25));
        slow.bytes = 100;
        drop(slow);
        assert_eq!(stats.snapshot_and_reset().peak_bytes_in_flight, 130);
        drop(stats.start_transfer(5));
        assert_eq!(stats.snapshot().peak_bytes_in_flight, 5);
    }
}
