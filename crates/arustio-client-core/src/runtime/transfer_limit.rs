//! A limit on concurrent large requests that grows while that raises the throughput (ADR 0102).
//!
//! A *round* times half as many requests as the limit, and estimates the throughput as their rate
//! times the concurrency (Little's law). If the limit was reached, the next round is a *trial* with
//! twice the limit. A trial that gains too little is reverted, and is retried later.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The number of rounds between a failed trial and the next one.
const ROUNDS_BETWEEN_TRIALS: u32 = 4;
/// The size in bytes of the smallest request that is timed. Smaller ones measure only the latency.
const MIN_TIMED_BYTES: u64 = 1 << 20;

/// Admits the requests that share a link, in FIFO order.
#[derive(Debug)]
pub struct TransferLimit {
    max_limit: usize,
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

/// The permit of one request, until it is dropped.
#[derive(Debug)]
pub struct TransferPermit {
    owner: Arc<TransferLimit>,
    permit: Option<OwnedSemaphorePermit>,
    round: u64,
    started: Instant,
}

#[derive(Debug, Default)]
struct State {
    limit: usize,
    /// The number of permits that exist. It exceeds `limit` for a while after a failed trial.
    issued: usize,
    in_flight: usize,
    round: Round,
    /// The result of the previous round, if this one is a trial.
    baseline: Option<Baseline>,
    rounds_until_trial: u32,
}

#[derive(Debug, Default)]
struct Round {
    number: u64,
    peak_in_flight: usize,
    requests: usize,
    bytes: u64,
    request_time: Duration,
}

#[derive(Debug)]
struct Baseline {
    limit: usize,
    bytes_per_second: f64,
}

impl TransferLimit {
    /// Creates a limit that starts at `initial`, which must not be zero.
    pub fn new(initial: usize, max_limit: usize) -> Arc<Self> {
        let max_limit = max_limit.clamp(1, Semaphore::MAX_PERMITS);
        let limit = initial.min(max_limit);
        Arc::new(Self {
            max_limit,
            permits: Arc::new(Semaphore::new(limit)),
            state: Mutex::new(State {
                limit,
                issued: limit,
                ..State::default()
            }),
        })
    }

    /// Waits until another request may start.
    pub async fn acquire(self: &Arc<Self>) -> TransferPermit {
        // The semaphore is never closed.
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        let mut state = self.state.lock();
        state.in_flight += 1;
        state.round.peak_in_flight = state.round.peak_in_flight.max(state.in_flight);
        TransferPermit {
            owner: Arc::clone(self),
            permit,
            round: state.round.number,
            started: Instant::now(),
        }
    }
}

impl TransferPermit {
    /// Ends a request that has transferred `bytes`.
    pub fn succeeded(self, bytes: u64) {
        let mut state = self.owner.state.lock();
        if self.round != state.round.number || bytes < MIN_TIMED_BYTES {
            return;
        }
        state.round.requests += 1;
        state.round.bytes += bytes;
        state.round.request_time += self.started.elapsed();
        if state.round.requests >= state.limit / 2 {
            state.end_round(self.owner.max_limit);
            let added = state.limit.saturating_sub(state.issued);
            state.issued += added;
            self.owner.permits.add_permits(added);
        }
    }
}

impl Drop for TransferPermit {
    fn drop(&mut self) {
        let mut state = self.owner.state.lock();
        state.in_flight -= 1;
        if let Some(permit) = self.permit.take_if(|_| state.issued > state.limit) {
            state.issued -= 1;
            permit.forget();
        }
    }
}

impl State {
    fn end_round(&mut self, max_limit: usize) {
        let round = std::mem::take(&mut self.round);
        self.round.number = round.number + 1;
        let request_rate = round.bytes as f64 / round.request_time.as_secs_f64();
        let bytes_per_second = request_rate * round.peak_in_flight as f64;
        self.rounds_until_trial = self.rounds_until_trial.saturating_sub(1);
        if let Some(baseline) = self.baseline.take() {
            // Each added request must contribute at least half as much as the others did.
            let min_gain = (1.0 + self.limit as f64 / baseline.limit as f64) / 2.0;
            if bytes_per_second < baseline.bytes_per_second * min_gain {
                self.limit = baseline.limit;
                self.rounds_until_trial = ROUNDS_BETWEEN_TRIALS;
            }
        }
        let was_reached = round.peak_in_flight >= self.limit;
        if was_reached && self.rounds_until_trial == 0 && self.limit < max_limit {
            self.baseline = Some(Baseline {
                limit: self.limit,
                bytes_per_second,
            });
            self.limit = (self.limit * 2).min(max_limit);
        }
    }
}
