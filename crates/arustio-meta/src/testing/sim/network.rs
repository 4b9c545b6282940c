//! The simulated network. Messages can be dropped, duplicated or delayed, and therefore reordered.
//! Each direction of a link can be partitioned separately.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::faults::{Fault, SimFaultCounts};

/// Fault rates of the simulated network.
#[derive(Debug, Clone, Copy)]
pub(super) struct NetworkConditions {
    /// Messages dropped, per 1,000.
    pub(super) lost: u32,
    /// Messages delivered twice, per 1,000.
    pub(super) duplicated: u32,
    /// Messages delayed, per 1,000.
    pub(super) delayed: u32,
    /// Maximum extra latency of a delayed message.
    pub(super) max_delay: Duration,
}

impl NetworkConditions {
    /// A network without faults.
    pub(super) const RELIABLE: Self = Self {
        lost: 0,
        duplicated: 0,
        delayed: 0,
        max_delay: Duration::ZERO,
    };
}

/// Range of the normal one-way latency, in microseconds.
const BASE_LATENCY_US: std::ops::Range<u64> = 300..6_000;

#[derive(Debug)]
pub(super) struct Network {
    pub(super) conditions: NetworkConditions,
    /// The `(from, to)` links on which all messages are dropped.
    blocked_links: BTreeSet<(u64, u64)>,
    rng: StdRng,
}

impl Network {
    pub(super) fn new(conditions: NetworkConditions, rng: StdRng) -> Self {
        Self {
            conditions,
            blocked_links: BTreeSet::new(),
            rng,
        }
    }

    pub(super) fn block_link(&mut self, from: u64, to: u64) {
        self.blocked_links.insert((from, to));
    }

    pub(super) fn heal(&mut self) {
        self.blocked_links.clear();
    }

    /// Returns the latency of each delivered copy of a message: none if it is dropped, two if it is
    /// duplicated, otherwise one.
    pub(super) fn send(
        &mut self,
        from: u64,
        to: u64,
        fault_counts: &mut SimFaultCounts,
    ) -> Vec<Duration> {
        if self.blocked_links.contains(&(from, to)) {
            fault_counts.record(Fault::Blocked);
            return Vec::new();
        }
        let roll = self.rng.random_range(0..1_000);
        if roll < self.conditions.lost {
            fault_counts.record(Fault::Lost);
            return Vec::new();
        }
        let mut latencies = vec![self.latency(fault_counts)];
        if roll >= 1_000 - self.conditions.duplicated {
            fault_counts.record(Fault::Duplicated);
            latencies.push(self.latency(fault_counts));
        }
        latencies
    }

    fn latency(&mut self, fault_counts: &mut SimFaultCounts) -> Duration {
        let base = Duration::from_micros(self.rng.random_range(BASE_LATENCY_US));
        if self.rng.random_range(0..1_000) >= self.conditions.delayed {
            return base;
        }
        fault_counts.record(Fault::Delayed);
        base + self.conditions.max_delay.mul_f64(self.rng.random())
    }
}
