//! Tests that cached blocks stay correct and writes continue when the wall clock jumps backward or
//! forward. Fill leases do not use the wall clock.

use std::sync::atomic::{AtomicI64, Ordering};

use arustio_types::{Timestamp, WallClock};

use super::*;

/// A wall clock that a test can set to any time.
#[derive(Debug, Default)]
struct JumpingClock(AtomicI64);

impl WallClock for JumpingClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.0.load(Ordering::SeqCst))
    }
}

#[derive(Debug, Clone)]
enum Step {
    Put(u64),
    Read(u64),
    /// Sets the clock to this timestamp, in milliseconds.
    SetClock(i64),
    /// Injects write errors. The resulting write suspension is timed by the wall clock.
    Fail,
}

fn step() -> impl Strategy<Value = Step> {
    let day = 86_400_000_i64;
    let times = prop_oneof![
        Just(0),
        Just(i64::MIN),
        Just(i64::MAX),
        -400 * day..400 * day,
        any::<i64>(),
    ];
    prop_oneof![
        4 => (0..6_u64).prop_map(Step::Put),
        4 => (0..6_u64).prop_map(Step::Read),
        3 => times.prop_map(Step::SetClock),
        1 => Just(Step::Fail),
    ]
}

async fn run_steps(steps: Vec<Step>) {
    let clock = Arc::new(JumpingClock::default());
    let disk = FaultyDisk::new(Arc::new(MemDisk::new()), SeededRng::new(3));
    let config = config(4 << 20, 4 << 20);
    let memory = MemoryTier::new(&config.memory);
    let backend = Arc::new(disk.clone());
    let on_disk = DiskTier::with_backend(backend, config.disk.unwrap(), Arc::clone(&clock) as _);
    on_disk.recovered().await;
    let store = TieredStore::new(memory, on_disk.into());
    let mut written = [false; 6];
    for step in steps {
        match step {
            Step::Put(index) => {
                let outcome = put(&store, small_key(1, index), 0..LEN).await;
                let accepted = [WriteOutcome::Stored, WriteOutcome::AlreadyPresent];
                assert!(accepted.contains(&outcome), "{outcome:?}");
                written[index as usize] = true;
            }
            // All blocks fit in memory, so none may be evicted because it appears old.
            Step::Read(index) => {
                let expected = if written[index as usize] { LEN } else { 0 };
                assert_eq!(
                    cached_bytes(&store, small_key(1, index), 0..LEN).await,
                    expected
                );
            }
            Step::SetClock(millis) => clock.0.store(millis, Ordering::SeqCst),
            Step::Fail => disk.write_errors(1),
        }
    }
    store.close().await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(16, 64)))]

    #[test]
    fn clock_jumps_do_not_lose_or_change_blocks(
        steps in proptest::collection::vec(step(), 1..40),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(run_steps(steps));
    }
}
