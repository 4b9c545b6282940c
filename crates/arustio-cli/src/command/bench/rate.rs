//! Open-loop scheduling: starts requests at a fixed rate, whether or not earlier ones have
//! completed.
//!
//! A closed loop stops sending while the server stalls, so it records one slow request where many
//! real callers would have waited (coordinated omission). Here each request has a scheduled start
//! time. The next free stream takes the request, and its latency is measured from the scheduled
//! time.
//!
//! A dedicated thread releases the requests. The runtime's timers have a resolution of one
//! millisecond, which would start them in bursts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arustio_types::{Timestamp, WallClock};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// The resolution of request start times. A shorter tick would occupy a whole core.
const TICK: Duration = Duration::from_micros(100);

/// A fixed-rate schedule of request start times.
#[derive(Debug)]
pub(super) struct Schedule {
    started: Instant,
    /// The wall-clock start time, for correlating the results with external events.
    started_at: Timestamp,
    rate: u64,
    requests: u64,
    taken: AtomicU64,
    due: Arc<Semaphore>,
    pacer: JoinHandle<()>,
}

/// The scheduled start time of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ScheduledStart {
    /// The request's offset from the start of the schedule.
    pub(super) at: Duration,
    /// The instant at which the schedule started.
    started: Instant,
}

impl ScheduledStart {
    /// Returns the time since the request's scheduled start, in whole microseconds.
    pub(super) fn micros(self) -> u32 {
        let latency = self.started.elapsed().saturating_sub(self.at);
        u32::try_from(latency.as_micros()).unwrap_or(u32::MAX)
    }
}

impl Schedule {
    /// Starts a schedule of `requests` requests at `rate` per second, beginning now.
    pub(super) fn start(rate: u64, requests: u64, clock: &dyn WallClock) -> Self {
        let started = Instant::now();
        let due = Arc::new(Semaphore::new(0));
        let pacer_due = Arc::clone(&due);
        Self {
            started,
            started_at: clock.now(),
            rate,
            requests,
            taken: AtomicU64::new(0),
            due,
            pacer: tokio::task::spawn_blocking(move || pace(started, rate, requests, &pacer_due)),
        }
    }

    /// Waits until the next request is due and returns its start time, or `None` after the last
    /// request.
    pub(super) async fn next(&self) -> Option<ScheduledStart> {
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        if number >= self.requests {
            return None;
        }
        // Each request consumes one permit.
        self.due.acquire().await.ok()?.forget();
        Some(ScheduledStart {
            at: start_of(number, self.rate),
            started: self.started,
        })
    }

    /// Returns the JSON report of the run. Each sample is a request's scheduled offset and its
    /// latency in microseconds.
    pub(super) fn report(&self, samples: &[(Duration, u32)]) -> Value {
        json!({
            "rate": self.rate,
            "began_unix_ms": self.started_at.millis(),
            "p99_us_by_second": p99_by_second(samples),
        })
    }
}

impl Drop for Schedule {
    fn drop(&mut self) {
        self.due.close();
        self.pacer.abort();
    }
}

fn start_of(number: u64, rate: u64) -> Duration {
    let seconds = Duration::from_secs(number / rate);
    seconds + Duration::from_secs(number % rate) / u32::try_from(rate).unwrap_or(u32::MAX)
}

/// Releases `requests` requests at `rate` per second, by adding one permit to the semaphore `due`
/// at each request's start time. Returns early if the semaphore is closed.
fn pace(started: Instant, rate: u64, requests: u64, due: &Semaphore) {
    let mut released = 0;
    while released < requests && !due.is_closed() {
        let elapsed = started.elapsed().as_secs_f64();
        let now = ((elapsed * rate as f64) as u64 + 1).min(requests);
        due.add_permits(usize::try_from(now - released).unwrap_or(0));
        released = now;
        std::thread::sleep(TICK);
    }
}

/// Returns the p99 latency in microseconds for each second, grouping requests by their scheduled
/// start.
fn p99_by_second(samples: &[(Duration, u32)]) -> Vec<u32> {
    let mut seconds: Vec<Vec<u32>> = Vec::new();
    for (at, latency) in samples {
        let second = usize::try_from(at.as_secs()).unwrap_or(usize::MAX);
        if seconds.len() <= second {
            seconds.resize_with(second + 1, Vec::new);
        }
        seconds[second].push(*latency);
    }
    let p99 = |mut second: Vec<u32>| {
        second.sort_unstable();
        let last = second.len().saturating_sub(1);
        second.get(last * 99 / 100).copied().unwrap_or(0)
    };
    seconds.into_iter().map(p99).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_are_spread_evenly_and_counted_by_second() {
        assert_eq!(start_of(0, 4), Duration::ZERO);
        assert_eq!(start_of(7, 4), Duration::from_millis(1750));
        let at = |millis, latency| (Duration::from_millis(millis), latency);
        let samples = [at(0, 5), at(2100, 9), at(999, 7), at(2000, 8)];
        assert_eq!(p99_by_second(&samples), [5, 0, 8]);
    }

    #[tokio::test]
    async fn latency_of_a_late_request_counts_from_its_scheduled_start() {
        let schedule = Schedule::start(1000, 20, &arustio_types::SystemClock);
        let mut slowest = 0;
        while let Some(scheduled) = schedule.next().await {
            if scheduled.at.is_zero() {
                tokio::time::sleep(Duration::from_millis(30)).await;
            }
            slowest = slowest.max(scheduled.micros());
            if scheduled.at == Duration::from_millis(1) {
                assert!(scheduled.micros() >= 29_000, "{scheduled:?}");
            }
        }
        assert!(slowest >= 29_000, "{slowest}");
    }
}
