//! Simulates a power loss at every write of a member, with every prefix of unsynced writes that the
//! disk may have kept.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use super::{open_single_member, propose};
use crate::engine::{EngineKind, MemEngine};
use crate::error::FatalError;
use crate::state_machine::StateMachine as _;
use crate::testing::faulty::{FaultPlan, FaultyEngine, WriteFault};
use crate::testing::register::Register;

/// Number of request batches. Batching exercises both group commit and log compaction.
const BATCHES: u64 = 16;
const BATCH_SIZE: u64 = 3;

struct Disk {
    log: Arc<MemEngine>,
    state: Arc<MemEngine>,
}

impl Disk {
    fn new() -> Self {
        Self {
            log: Arc::new(MemEngine::crashing(EngineKind::Log)),
            state: Arc::new(MemEngine::crashing(EngineKind::State)),
        }
    }

    fn open(&self) -> Result<Arc<RwLock<Register>>, FatalError> {
        let log = Arc::clone(&self.log);
        let state = Arc::clone(&self.state);
        open_single_member(log, state, 1).map(|(_, machine)| machine)
    }

    fn crash(&self, kept_log: usize, kept_state: usize) -> Self {
        Self {
            log: Arc::new(self.log.after_crash(kept_log)),
            state: Arc::new(self.state.after_crash(kept_state)),
        }
    }
}

/// The progress of a test client that appends consecutive numbers. All numbers up to `acknowledged`
/// are committed. The next batch may or may not be committed.
#[derive(Debug, Default, Clone, Copy)]
struct ClientProgress {
    acknowledged: u64,
    trace: u64,
}

/// Appends the numbers after `progress.acknowledged` until all are committed or the member fails.
fn run_workload(
    disk: &Disk,
    faults: &Arc<FaultPlan>,
    mut progress: ClientProgress,
) -> ClientProgress {
    let log = Arc::new(FaultyEngine::new(Arc::clone(&disk.log), Arc::clone(faults)));
    let state = Arc::new(FaultyEngine::new(
        Arc::clone(&disk.state),
        Arc::clone(faults),
    ));
    let Ok((mut member, machine)) = open_single_member(log, state, 42) else {
        return progress;
    };
    while progress.acknowledged < BATCHES * BATCH_SIZE {
        let first = progress.acknowledged + 1;
        let responses: Vec<_> = (first..first + BATCH_SIZE)
            .map(|sequence| propose(&mut member, 9, sequence))
            .collect();
        let result = member.run(Duration::from_millis(first));
        for (sequence, mut response) in (first..).zip(responses) {
            let Ok(Ok(proposed)) = response.try_recv() else {
                continue;
            };
            assert_eq!(
                proposed.outcome, sequence,
                "the list's length should equal its last number"
            );
            progress.acknowledged = sequence;
            progress.trace = progress.trace.rotate_left(5) ^ proposed.position.index.get();
        }
        if result.is_err() {
            return progress;
        }
    }
    let time = machine.read().applied().time.millis();
    progress.trace = progress.trace.rotate_left(5) ^ time;
    progress
}

fn check(disk: &Disk) {
    let machine = disk.open().unwrap();
    let list = machine.read().query(0).unwrap();
    let expected: Vec<u64> = (1..=BATCHES * BATCH_SIZE).collect();
    assert_eq!(list, expected, "every number should appear once, in order");
}

#[test]
fn crash_never_loses_or_duplicates_an_acknowledged_write() {
    let no_faults = Arc::new(FaultPlan::default());
    let disk = Disk::new();
    let progress = run_workload(&disk, &no_faults, ClientProgress::default());
    assert_eq!(progress.acknowledged, BATCHES * BATCH_SIZE);
    check(&disk);

    let mut crashes = 0;
    for write in 1..=no_faults.writes() {
        for fault in [WriteFault::Before, WriteFault::After] {
            crashes += crash_at(write, fault);
        }
    }
    assert!(crashes > 200, "only {crashes} crashes were tested");
}

/// Crashes a Raft member at engine write number `write`, then resumes from each state that the disk
/// may have kept. Returns the number of states tested.
fn crash_at(write: u64, fault: WriteFault) -> u32 {
    let faults = Arc::new(FaultPlan::default());
    faults.fail_at(write, fault);
    let disk = Disk::new();
    let progress = run_workload(&disk, &faults, ClientProgress::default());
    let mut attempts = 0;
    for kept_log in 0..=disk.log.unsynced() {
        for kept_state in sample_counts(disk.state.unsynced()) {
            let after = disk.crash(kept_log, kept_state);
            let list = recovered(&after);
            assert!(
                list.len() as u64 >= progress.acknowledged,
                "write {write} {fault:?}: {} acknowledged, {} found",
                progress.acknowledged,
                list.len(),
            );
            // The client retries the unacknowledged requests with the same request ids.
            let finished = run_workload(&after, &Arc::new(FaultPlan::default()), progress);
            assert_eq!(finished.acknowledged, BATCHES * BATCH_SIZE);
            check(&after);
            attempts += 1;
        }
    }
    attempts
}

/// Returns representative values up to `count`: 0, 1, half, all but one, and all.
fn sample_counts(count: usize) -> Vec<usize> {
    let mut counts = vec![0, 1, count / 2, count.saturating_sub(1), count];
    counts.retain(|kept| *kept <= count);
    counts.sort_unstable();
    counts.dedup();
    counts
}

fn recovered(disk: &Disk) -> Vec<u64> {
    let copy = disk.crash(disk.log.unsynced(), disk.state.unsynced());
    let machine = copy.open().unwrap();
    machine.read().query(0).unwrap()
}

#[test]
fn same_seed_produces_the_same_trace_and_stored_bytes() {
    let run = || {
        let disk = Disk::new();
        let progress = run_workload(
            &disk,
            &Arc::new(FaultPlan::default()),
            ClientProgress::default(),
        );
        (
            progress.trace,
            disk.log.fingerprint(),
            disk.state.fingerprint(),
        )
    };
    assert_eq!(run(), run());
}

#[test]
fn replicated_time_follows_the_leaders_clock_and_never_decreases() {
    let disk = Disk::new();
    let time_after = |clocks: [u64; 3]| {
        let log = Arc::clone(&disk.log);
        let state = Arc::clone(&disk.state);
        let (mut member, machine) = open_single_member(log, state, 1).unwrap();
        clocks.map(|clock| {
            let _response = propose(&mut member, 0, 0);
            member.run(Duration::from_millis(clock)).unwrap();
            machine.read().applied().time.millis()
        })
    };
    // A process's clock starts at an arbitrary value; only the elapsed time matters.
    assert_eq!(time_after([500, 600, 550]), [0, 100, 100]);
    assert_eq!(time_after([7, 10, 1_007]), [100, 103, 1_100]);
    assert_eq!(time_after([0, 0, 1]), [1_100, 1_100, 1_101]);
}

#[test]
fn mismatched_log_and_state_are_rejected() {
    let disk = Disk::new();
    run_workload(
        &disk,
        &Arc::new(FaultPlan::default()),
        ClientProgress::default(),
    );
    let without_log = Disk {
        state: Arc::clone(&disk.state),
        ..Disk::new()
    };
    let error = without_log.open().unwrap_err();
    assert!(
        error.to_string().contains("acknowledged entries were lost"),
        "{error}"
    );
    let without_state = Disk {
        log: Arc::clone(&disk.log),
        ..Disk::new()
    };
    let error = without_state.open().unwrap_err();
    assert!(
        error.to_string().contains("do not belong together"),
        "{error}"
    );
}
