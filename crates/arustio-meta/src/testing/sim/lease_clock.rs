//! The monotonic clocks that measure read leases, grants and the ages of syncs.
//!
//! They drift only as much as the lease protocol allows, unlike the clocks that drive Raft. Grants
//! and quiet periods last for minutes, so the workload skips time on all of them together. To the
//! protocol, that is a pause of the whole system.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;

/// The rate of the fastest clock, relative to the slowest.
pub(super) const MAX_RATE: f64 = 16.0 / 15.0;

/// The true time: the simulation's virtual time plus all skips. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaseTime(Arc<Mutex<Duration>>);

impl LeaseTime {
    pub(super) fn now(&self) -> Duration {
        *self.0.lock()
    }

    pub(super) fn advance(&self, duration: Duration) {
        *self.0.lock() += duration;
    }
}

/// The clock of one process.
#[derive(Debug, Clone)]
pub(super) struct LeaseClock {
    time: LeaseTime,
    started: Duration,
    rate: f64,
}

impl LeaseClock {
    /// Starts a clock at zero. Its rate is usually one of the extremes.
    pub(super) fn start(time: &LeaseTime, rng: &mut StdRng) -> Self {
        let rate = rng.random_range(0.9..MAX_RATE + 0.1_f64);
        Self {
            time: time.clone(),
            started: time.now(),
            rate: rate.clamp(1.0, MAX_RATE),
        }
    }

    pub(super) fn now(&self) -> Duration {
        (self.time.now() - self.started).mul_f64(self.rate)
    }

    /// Returns the true time in which this clock advances by `duration`.
    pub(super) fn true_duration(&self, duration: Duration) -> Duration {
        duration.div_f64(self.rate)
    }
}
