//! Tests of the simulation itself: it is deterministic, the current code passes it, and it detects
//! injected bugs.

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
fn detects_votes_and_acks_sent_before_the_disk_sync() {
    assert_detected(Mutation::PersistMessagesEarly, 3, &[SURVIVE, VOTE]);
}

#[test]
fn detects_a_vote_lost_by_snapshot_install() {
    assert_detected(Mutation::InstallOverVote, 27, &[VOTE]);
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
