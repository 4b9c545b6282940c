//! Derives the workload, fault mix and Raft settings from the seed, so that different seeds
//! exercise different bugs.

use std::ops::Range;
use std::time::Duration;

use arustio_types::ByteSize;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::faults::Fault;
use super::network::NetworkConditions;
use crate::config::{CheckedMetaConfig, MetaConfig, RaftTuning};

/// The workload and fault profile of one simulation run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Profile {
    /// Whether the run stresses the store protocol and its clients more than the Raft group.
    store_heavy: bool,
    harsh: bool,
    /// Whether the run has caching clients. They need calmer periods, in which leases are granted.
    caching: bool,
}

impl Profile {
    pub(super) fn draw(rng: &mut StdRng, caching: bool) -> Self {
        Self {
            caching,
            store_heavy: rng.random_range(0..5) < 2,
            harsh: rng.random_range(0..4) == 0,
        }
    }

    pub(super) fn network_conditions(self, rng: &mut StdRng) -> NetworkConditions {
        if self.caching {
            return NetworkConditions {
                lost: rng.random_range(0..4),
                duplicated: rng.random_range(0..30),
                delayed: rng.random_range(2..25),
                max_delay: Duration::from_millis(rng.random_range(50..300)),
            };
        }
        let max_per_mille = match (self.store_heavy, self.harsh) {
            (true, _) => 15,
            (false, false) => 60,
            (false, true) => 150,
        };
        NetworkConditions {
            lost: rng.random_range(0..max_per_mille),
            duplicated: rng.random_range(0..max_per_mille),
            delayed: rng.random_range(0..max_per_mille * 2),
            max_delay: Duration::from_millis(rng.random_range(20..900)),
        }
    }

    /// Returns random Raft settings with small limits, so that elections, compactions and snapshots
    /// happen within a short run.
    pub(super) fn config(self, rng: &mut StdRng) -> CheckedMetaConfig {
        let tick = Duration::from_millis(60);
        let heartbeat_ticks = rng.random_range(1..3);
        let election_ticks: u32 = rng.random_range(5..9);
        let tuning = RaftTuning {
            tick,
            heartbeat_ticks,
            queue: 256,
            max_command: ByteSize(64 << 10),
            max_batch: ByteSize(64 << 10),
            max_message: ByteSize(rng.random_range(300..8_000)),
            max_inflight: rng.random_range(1..9),
            max_uncommitted: ByteSize(256 << 10),
            log_cache: ByteSize(rng.random_range(0..20_000)),
            compact_after: ByteSize(rng.random_range(1_500..12_000)),
            compact_keep: rng.random_range(1..20),
            promote_lag: rng.random_range(2..40),
            check_every: rng.random_range(10..60),
        };
        let config = MetaConfig {
            election_timeout: tick * election_ticks,
            tuning,
            ..MetaConfig::default()
        };
        config.validate().expect("the generated settings are valid")
    }

    pub(super) fn users(self) -> usize {
        if self.store_heavy { 5 } else { 4 }
    }

    /// Returns the percentage of user operations that are on files.
    pub(super) fn file_percent(self) -> u32 {
        if self.store_heavy { 80 } else { 25 }
    }

    /// Returns the percentage of store requests that get no response.
    pub(super) fn store_fault_percent(self) -> u32 {
        match (self.caching, self.store_heavy) {
            (true, _) => 2,
            (false, true) => 25,
            (false, false) => 6,
        }
    }

    /// Returns the range of the duration of a client's freeze, in milliseconds.
    pub(super) fn freeze_ms(self) -> Range<u64> {
        if self.caching { 50..700 } else { 100..5_000 }
    }

    pub(super) fn fault_interval(self) -> Duration {
        match (self.store_heavy, self.harsh) {
            _ if self.caching => Duration::from_millis(700),
            (_, true) => Duration::from_millis(220),
            (true, false) => Duration::from_millis(450),
            (false, false) => Duration::from_millis(380),
        }
    }

    pub(super) fn fault(self, rng: &mut StdRng) -> Fault {
        const RAFT_FAULTS: [(Fault, u32); 13] = [
            (Fault::OneWay, 9),
            (Fault::Partition, 9),
            (Fault::Crash, 16),
            (Fault::CrashInRound, 14),
            (Fault::SlowDisk, 9),
            (Fault::Clock, 4),
            (Fault::Transfer, 6),
            (Fault::Members, 16),
            (Fault::Snapshot, 6),
            (Fault::ClientDied, 4),
            (Fault::ClientFroze, 4),
            (Fault::ExternalWrite, 3),
            (Fault::PausedLeader, 5),
        ];
        const STORE_FAULTS: [(Fault, u32); 8] = [
            (Fault::Crash, 6),
            (Fault::CrashInRound, 4),
            (Fault::SlowDisk, 4),
            (Fault::Partition, 3),
            (Fault::Clock, 5),
            (Fault::ClientDied, 28),
            (Fault::ClientFroze, 30),
            (Fault::ExternalWrite, 20),
        ];
        const CACHING_FAULTS: [(Fault, u32); 10] = [
            (Fault::OneWay, 4),
            (Fault::Partition, 6),
            (Fault::Crash, 10),
            (Fault::CrashInRound, 3),
            (Fault::SlowDisk, 4),
            (Fault::Clock, 5),
            (Fault::Transfer, 10),
            (Fault::Snapshot, 8),
            (Fault::ClientDied, 5),
            (Fault::ClientFroze, 45),
        ];
        let weights: &[(Fault, u32)] = if self.caching {
            &CACHING_FAULTS
        } else if self.store_heavy {
            &STORE_FAULTS
        } else {
            &RAFT_FAULTS
        };
        let total: u32 = weights.iter().map(|(_, weight)| weight).sum();
        let mut roll = rng.random_range(0..total);
        for (fault, weight) in weights {
            if roll < *weight {
                return *fault;
            }
            roll -= weight;
        }
        Fault::Crash
    }
}
