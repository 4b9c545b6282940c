//! The times of a run's events.
//!
//! Every server restarts twice in the first sixth of the run, and never again, so that a restart
//! cannot hide a leak. The rest is divided into equal cycles. In a full run, all later periods of ten
//! minutes therefore have the same events.

use serde::Serialize;

pub(super) const FULL_RUN_MINUTES: u32 = 60;
/// The servers that run from the start to the end. All but the last are metadata servers.
pub(super) const SERVERS: [&str; 4] = ["server-1", "server-2", "server-3", "cache-1"];
const CYCLE_SECONDS: f64 = 600.0;
/// The events of a cycle, and the share of the cycle after which each starts.
const CYCLE: [(f64, Event); 6] = [
    (0.02, Event::Join),
    (0.08, Event::Throttle),
    (0.22, Event::Preempt),
    (0.36, Event::Remount),
    (0.45, Event::Drain),
    (0.58, Event::Outage),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", content = "server")]
pub(super) enum Event {
    /// A server gets SIGTERM, and starts again.
    Restart(&'static str),
    /// A server gets SIGKILL, and starts again.
    Crash(&'static str),
    Join,
    /// The node that has joined last is drained, stopped and removed.
    Drain,
    Throttle,
    Outage,
    Preempt,
    /// A new process replaces the FUSE mount of the first rank while that writes a checkpoint.
    Remount,
}

/// Returns the events of a run in order, each with its earliest start in seconds.
pub(super) fn plan(minutes: u32) -> Vec<(f64, Event)> {
    let seconds = f64::from(minutes) * 60.0;
    let restart_phase = seconds / 6.0;
    let restarts = [SERVERS.map(Event::Restart), SERVERS.map(Event::Crash)].concat();
    let interval = restart_phase / (restarts.len() + 1) as f64;
    let mut events: Vec<_> = (1..)
        .map(|n| f64::from(n) * interval)
        .zip(restarts)
        .collect();
    let cycles = ((seconds - restart_phase) / CYCLE_SECONDS).max(1.0) as u32;
    let cycle_length = (seconds - restart_phase) / f64::from(cycles);
    for cycle in 0..cycles {
        let start = |share| restart_phase + (f64::from(cycle) + share) * cycle_length;
        events.extend(CYCLE.map(|(share, event)| (start(share), event)));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events_between(minutes: u32, start: f64, end: f64) -> Vec<Event> {
        let events = plan(minutes).into_iter();
        let events = events.filter(|(time, _)| (start * 60.0..end * 60.0).contains(time));
        events.map(|(_, event)| event).collect()
    }

    #[test]
    fn shortest_run_has_every_event_of_a_full_run() {
        let short = events_between(6, 0.0, 6.0);
        for (_, event) in plan(FULL_RUN_MINUTES) {
            assert!(short.contains(&event), "{event:?}");
        }
    }

    #[test]
    fn every_ten_minutes_after_the_restarts_have_the_same_events() {
        for start in [10.0, 20.0, 30.0, 40.0, 50.0] {
            let events = events_between(FULL_RUN_MINUTES, start, start + 10.0);
            assert_eq!(events, CYCLE.map(|(_, event)| event));
        }
    }
}
