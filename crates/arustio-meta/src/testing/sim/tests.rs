//! Tests of the simulation itself: it is deterministic, the current code passes it, and it detects
//! injected bugs.

use super::scenario::Scenario;
use super::*;
use crate::testing::test_size;

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 2..=test_size(2, 3) {
        let report = run(seed, Setup::default()).unwrap();
        assert_eq!(report, run(seed, Setup::default()).unwrap());
        assert!(report.steps >= 1_000 && report.calls >= MIN_CALLS);
        assert!(report.faults.scheduled() >= MIN_FAULTS);
    }
}

/// Seeds that once exposed a bug, one per line, each followed by a description of the bug.
const REGRESSIONS: &str = include_str!("../../../testdata/regressions/sim.txt");

#[test]
fn regression_seeds_pass() {
    let (quick, _) = REGRESSIONS.split_once("\n\n").unwrap();
    let lines = test_size(quick, REGRESSIONS).lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (seed, description) = line.split_once(' ').unwrap();
        assert!(
            !description.trim().is_empty(),
            "seed {seed} has no description of the bug that it found"
        );
        let seed = seed.parse().unwrap();
        run(seed, Setup::default()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// Injects `mutation` and asserts that one of `invariants` catches it within 12 seeds, starting at
/// `first_seed`.
fn assert_detected(mutation: Mutation, first_seed: u64, invariants: &[&str]) {
    const SEEDS: u64 = 12;
    let setup = Setup {
        mutation: Some(mutation),
        ..Setup::default()
    };
    let failed = (first_seed..first_seed + SEEDS).find_map(|seed| run(seed, setup).err());
    let failed = failed.unwrap_or_else(|| panic!("no invariant detects {}", mutation.name()));
    let invariant = failed.violation.invariant;
    assert!(
        invariants.contains(&invariant),
        "{}: {failed}",
        mutation.name()
    );
}

const COMMITTED: &str = "committed entries are never lost";
const RESTARTS: &str = "a member starts again";
const SURVIVE: &str = "acknowledged entries survive";
const VOTE: &str = "one vote per term";
const ONCE: &str = "a request takes effect once";
const LINEARIZABLE: &str = "what clients saw is linearizable";
const BYTES: &str = "a file has its bytes";
const NO_LATE_REQUEST: &str = "nothing lands that was given up";
const EXECUTOR: &str = "one executor at a time";

#[test]
fn detects_responding_before_commit() {
    assert_detected(Mutation::AnswerBeforeCommit, 3, &[COMMITTED, RESTARTS]);
}

#[test]
fn detects_a_skipped_disk_sync() {
    assert_detected(Mutation::SkipSync, 3, &[RESTARTS, SURVIVE, VOTE, COMMITTED]);
}

#[test]
fn detects_missing_request_deduplication() {
    assert_detected(Mutation::DropSessions, 1, &[ONCE]);
}

#[test]
fn detects_reads_without_read_index() {
    assert_detected(Mutation::ReadWithoutIndex, 1, &[LINEARIZABLE]);
}

#[test]
fn detects_a_read_confirmed_by_an_old_heartbeat_response() {
    assert_detected(Mutation::ReuseReadContext, 28, &[LINEARIZABLE]);
}

#[test]
fn detects_votes_and_acks_sent_before_the_disk_sync() {
    assert_detected(Mutation::PersistMessagesEarly, 3, &[SURVIVE, VOTE]);
}

#[test]
fn detects_a_vote_lost_by_snapshot_install() {
    assert_detected(Mutation::InstallOverVote, 84, &[VOTE]);
}

#[test]
fn detects_stale_merges() {
    assert_detected(Mutation::MergeWithoutIndexes, 6, &[BYTES, LINEARIZABLE]);
}

#[test]
fn detects_two_concurrent_executors() {
    assert_detected(
        Mutation::TwoExecutors,
        2,
        &[EXECUTOR, NO_LATE_REQUEST, BYTES],
    );
}

#[test]
fn detects_completion_before_in_doubt_requests_expire() {
    assert_detected(Mutation::EndTooEarly, 1, &[NO_LATE_REQUEST, BYTES]);
}

// ---- caching clients ----

const CACHING: Setup = Setup {
    peers: None,
    steps: 1_500,
    mutation: None,
    caching: true,
};

/// Returns the seeds that run `scenario` on three members, starting at `first_seed`.
fn seeds_of(scenario: Scenario, first_seed: u64) -> impl Iterator<Item = u64> {
    (first_seed..).filter(move |seed| seed % 2 == 0 && Scenario::of_seed(*seed) == scenario)
}

/// Asserts that `scenario` passes, and that the caches serve enough reads for that to be meaningful.
fn assert_caches_are_consistent(scenario: Scenario) {
    let (mut calls, mut hits) = (0, 0);
    for seed in seeds_of(scenario, 0).take(test_size(1, 10)) {
        let report = run(seed, CACHING).unwrap_or_else(|failure| panic!("{failure}"));
        calls += report.calls;
        hits += report.cache_hits;
    }
    assert!(hits >= 100 && hits >= calls / 6, "{hits} of {calls} reads");
}

#[test]
fn cached_reads_are_consistent_with_file_changes() {
    assert_caches_are_consistent(Scenario::Files);
}

#[test]
fn cached_reads_are_consistent_with_a_change_of_leader() {
    assert_caches_are_consistent(Scenario::Failover);
}

#[test]
fn cached_reads_are_consistent_with_renamed_ancestors() {
    assert_caches_are_consistent(Scenario::Ancestors);
}

#[test]
fn cached_reads_are_consistent_with_external_changes() {
    assert_caches_are_consistent(Scenario::External);
}

#[test]
fn cached_reads_are_consistent_with_revocations() {
    assert_caches_are_consistent(Scenario::Access);
}

#[test]
fn cached_reads_are_consistent_with_mixed_changes() {
    assert_caches_are_consistent(Scenario::Mixed);
}

#[test]
fn the_same_seed_gives_the_same_trace_with_caching_clients() {
    assert_eq!(run(14, CACHING).unwrap(), run(14, CACHING).unwrap());
}

/// Injects `mutation` and asserts that `invariant` catches it within 12 seeds of `scenario`.
/// `first_seed` is one that fails early, to keep the test fast.
fn assert_detected_in(scenario: Scenario, mutation: Mutation, first_seed: u64, invariant: &str) {
    let setup = Setup {
        mutation: Some(mutation),
        ..CACHING
    };
    let mut seeds = seeds_of(scenario, first_seed).take(12);
    let failed = seeds.find_map(|seed| run(seed, setup).err());
    let failed = failed.unwrap_or_else(|| panic!("no invariant detects {}", mutation.name()));
    assert_eq!(failed.violation.invariant, invariant, "{failed}");
}

const CACHED: &str = "cached reads are linearizable";
const FRESH: &str = "cached reads are within the sync interval";
const DISCOVERY: &str = "cached reads follow a discovery in an ancestor";

#[test]
fn detects_a_write_acknowledged_during_a_lease() {
    assert_detected_in(Scenario::Files, Mutation::SkipWriterHold, 0, CACHED);
}

#[test]
fn detects_a_change_shown_to_another_reader_during_a_lease() {
    assert_detected_in(Scenario::Files, Mutation::SkipReaderHold, 0, CACHED);
}

#[test]
fn detects_a_new_leader_that_ignores_earlier_leases() {
    assert_detected_in(Scenario::Failover, Mutation::SkipNewLeaderHold, 26, CACHED);
}

#[test]
fn detects_a_follower_that_ignores_leases() {
    assert_detected_in(Scenario::Files, Mutation::SkipFollowerHold, 24, CACHED);
}

#[test]
fn detects_a_revocation_acknowledged_during_a_lease() {
    assert_detected_in(Scenario::Access, Mutation::SkipRevocationHold, 8, CACHED);
}

#[test]
fn detects_an_epoch_without_its_term() {
    assert_detected_in(Scenario::Failover, Mutation::EpochWithoutTerm, 2, CACHED);
}

#[test]
fn detects_a_lease_counted_from_its_response() {
    assert_detected_in(Scenario::Files, Mutation::LeaseFromReceipt, 12, CACHED);
}

#[test]
fn detects_a_late_page() {
    assert_detected_in(Scenario::Files, Mutation::AcceptLatePage, 0, CACHED);
}

#[test]
fn detects_unwatched_ancestors() {
    assert_detected_in(
        Scenario::Ancestors,
        Mutation::WatchWithoutAncestors,
        4,
        CACHED,
    );
}

#[test]
fn detects_a_location_that_outlives_its_lease() {
    let mutation = Mutation::LocationOutlivesLease;
    assert_detected_in(Scenario::Ancestors, mutation, 0, CACHED);
}

#[test]
fn detects_a_grant_that_outlives_its_watch() {
    assert_detected_in(Scenario::Files, Mutation::GrantOutlivesWatch, 12, CACHED);
}

#[test]
fn detects_a_discovery_that_keeps_the_epoch() {
    assert_detected_in(
        Scenario::External,
        Mutation::DiscoveryKeepsEpoch,
        78,
        DISCOVERY,
    );
}

#[test]
fn detects_a_grant_beyond_the_sync_interval() {
    assert_detected_in(
        Scenario::External,
        Mutation::GrantIgnoresFreshness,
        30,
        FRESH,
    );
}
