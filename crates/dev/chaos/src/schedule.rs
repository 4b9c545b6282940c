//! The fault schedule, which depends only on the seed and the options.
//!
//! A run consists of cycles, and each cycle injects every fault once in random order.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// The nominal length of a round that injects one short fault. It is short enough to inject every
/// kind of fault once within two minutes.
const ROUND_TIME: Duration = Duration::from_millis(4_800);
const SHORT_FAULT_MILLIS: std::ops::Range<u64> = 1_500..3_500;
/// The duration of a long fault, in milliseconds. It exceeds the 60 s lease of a client session.
const LONG_FAULT_MILLIS: std::ops::Range<u64> = 65_000..85_000;
/// The maximum number of rounds by which a run is extended. They take more than three minutes.
const MAX_EXTRA_ROUNDS: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Fault {
    KillLeader,
    KillFollower,
    KillBlockNode,
    KillStore,
    KillAllServers,
    KillClient,
    KillMount,
    PauseLeader,
    PauseBlockNode,
    PauseStore,
    PauseClient,
    PartitionLeader,
    PartitionLeaderOneWay,
    PartitionClient,
    PartitionClientFromLeader,
    PartitionStoreOneWay,
    ResetStore,
    ResetServers,
    FullMetadataDisk,
    FullCacheDisk,
    FullStoreDisk,
    FullMountDisk,
    CorruptCache,
    ReplaceMember,
    RotateKey,
}

impl Fault {
    /// Returns whether the fault can keep the metadata leader from using the store's STS.
    pub(crate) fn affects_sts(self) -> bool {
        matches!(
            self,
            Self::KillStore | Self::PauseStore | Self::ResetStore | Self::FullStoreDisk
        )
    }

    /// Returns whether the fault can leave work pending until a lease or a store request has expired.
    fn settles_slowly(self) -> bool {
        matches!(
            self,
            Self::KillClient
                | Self::KillMount
                | Self::KillStore
                | Self::KillAllServers
                | Self::ResetStore
                | Self::FullStoreDisk
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) fault: Fault,
    /// How long the fault lasts.
    pub(crate) duration: Duration,
    /// The earliest end of the round, measured from the start of the run.
    pub(crate) end: Duration,
    /// If `true`, the round runs even after the run's time limit has passed. Set for the first
    /// round of each kind of fault.
    pub(crate) is_required: bool,
    /// The seed for choosing the targets of the fault.
    pub(crate) seed: u64,
}

impl Round {
    pub(crate) fn is_long(&self) -> bool {
        self.duration > ROUND_TIME
    }
}

/// Returns the schedule of a run of `minutes` minutes, as rounds that each inject one fault. An
/// empty `faults` selects all faults.
pub(crate) fn generate(seed: u64, minutes: u64, faults: &[Fault]) -> Vec<Round> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut cycle = match faults {
        [] => Fault::value_variants().to_vec(),
        _ => faults.to_vec(),
    };
    let total = Duration::from_secs(minutes * 60);
    let mut rounds = Vec::new();
    let mut end = Duration::ZERO;
    while end < total {
        cycle.shuffle(&mut rng);
        let is_first = rounds.is_empty();
        if is_first {
            // A run of one cycle then does not end with a minute of waiting for leases.
            cycle.sort_by_key(|fault| !fault.settles_slowly());
        }
        // Every later cycle starts with a long fault.
        let mut is_long = !is_first && total - end > Duration::from_millis(LONG_FAULT_MILLIS.end);
        for &fault in &cycle {
            // The first cycle is always complete, so that every requested fault is injected.
            if end >= total && !is_first {
                break;
            }
            let mut duration = Duration::from_millis(rng.random_range(SHORT_FAULT_MILLIS));
            if std::mem::take(&mut is_long) {
                duration = Duration::from_millis(rng.random_range(LONG_FAULT_MILLIS));
                end += duration;
            }
            end += ROUND_TIME;
            rounds.push(Round {
                fault,
                duration,
                end,
                is_required: is_first,
                seed: rng.random(),
            });
        }
    }
    rounds
}

/// Returns the rounds that extend a run until `is_covered` returns `true`, up to a limit. They are
/// the short `rounds` in reverse order, because the first ones leave work pending for a minute.
pub(crate) fn extra_rounds(
    rounds: &[Round],
    mut is_covered: impl FnMut() -> bool,
) -> impl Iterator<Item = &Round> {
    let short = rounds.iter().rev().filter(|round| !round.is_long());
    let extra = short.cycle().take(MAX_EXTRA_ROUNDS);
    extra.take_while(move |_| !is_covered())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_extended_until_it_has_coverage_or_reaches_the_limit() {
        let rounds = generate(1, 4, &[Fault::KillStore]);
        assert_eq!(extra_rounds(&rounds, || true).count(), 0);
        let mut checks = [false, false, true].into_iter();
        assert_eq!(extra_rounds(&rounds, || checks.next().unwrap()).count(), 2);
        let short = extra_rounds(&rounds, || false).filter(|round| !round.is_long());
        assert_eq!(short.count(), MAX_EXTRA_ROUNDS);
    }

    #[test]
    fn the_seed_determines_the_schedule() {
        assert_eq!(generate(1, 10, &[]), generate(1, 10, &[]));
        assert_ne!(generate(1, 10, &[]), generate(2, 10, &[]));
    }

    #[test]
    fn two_minutes_inject_every_fault_once() {
        let rounds = generate(1, 2, &[]);
        assert_eq!(rounds.last().unwrap().end, Duration::from_secs(120));
        let mut faults: Vec<_> = rounds.iter().map(|round| round.fault).collect();
        faults.sort();
        assert_eq!(faults, Fault::value_variants());
    }

    #[test]
    fn longer_runs_include_faults_that_outlast_a_lease() {
        let rounds = generate(1, 4, &[Fault::PauseClient]);
        assert!(rounds.iter().all(|round| round.fault == Fault::PauseClient));
        assert!(rounds.iter().any(Round::is_long));
    }
}
