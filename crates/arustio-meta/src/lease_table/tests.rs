//! Tests of the bounds on what readers can cost. The simulation tests consistency.

use std::sync::Arc;

use super::*;

const TERM: u64 = 1;
const MOUNT: MountId = MountId::new(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// A leader's table with a manual clock.
struct Fixture {
    table: ReadLeaseTable,
    now: Arc<Mutex<Duration>>,
    index: u64,
}

fn entries(dir: u64) -> Subject {
    (InodeId::new(dir), Aspect::Entries)
}

impl Fixture {
    fn new() -> Self {
        let now = Arc::new(Mutex::new(Duration::ZERO));
        let clock = Arc::clone(&now);
        let table = ReadLeaseTable::new(move || *clock.lock());
        table.record_changes(&Changes::default(), TERM, LogIndex::default());
        Self {
            table,
            now,
            index: 0,
        }
    }

    fn advance(&self, duration: Duration) {
        *self.now.lock() += duration;
    }

    fn watch(&self, mount: MountId, dir: u64) -> bool {
        let granted = self.table.watch(mount, &[entries(dir)], || Some(()));
        granted.is_some()
    }

    fn change(&mut self, dir: u64) {
        self.index += 1;
        let changes = Changes {
            subjects: vec![entries(dir)],
            affects_all: false,
        };
        let index = LogIndex::new(self.index);
        self.table.record_changes(&changes, TERM, index);
    }

    fn holds(&self) -> Holds {
        self.table.holds(Some(TERM))
    }
}

#[test]
fn a_hostile_reader_causes_one_short_hold_per_backoff() {
    let mut leader = Fixture::new();
    let mut held_at = Vec::new();
    // The reader watches each directory just before it changes, and renews continuously.
    for millis in 0..10_000 {
        leader.watch(MOUNT, millis);
        leader.table.renew(MOUNT);
        leader.change(millis);
        if let [(_, delay)] = leader.holds().mounts[..] {
            assert!(delay <= 107 * MILLISECOND);
            held_at.push(millis);
        }
        leader.advance(MILLISECOND);
    }
    let holds: Vec<_> = held_at.chunk_by(|a, b| a + 1 == *b).collect();
    assert_eq!(holds.len(), 5);
    assert!(holds.iter().all(|hold| hold.len() == 107));
    assert!(holds.windows(2).all(|it| it[1][0] - it[0][0] == 2_107));
}

#[test]
fn a_hold_applies_only_to_its_mount() {
    let mut leader = Fixture::new();
    let other = MountId::new(2);
    assert!(leader.watch(MOUNT, 1) && leader.watch(other, 2));
    let lease = leader.table.renew(other);
    leader.change(3);
    assert_eq!(leader.holds(), Holds::default());
    leader.change(1);
    let expected = Holds {
        all: Duration::ZERO,
        mounts: vec![(MOUNT, LEASE_WITH_DRIFT)],
    };
    assert_eq!(leader.holds(), expected);
    assert_eq!(leader.table.renew(MOUNT), None);
    assert_eq!(leader.table.renew(other), lease);
}

#[test]
fn the_quiet_period_grows_with_each_epoch_that_a_directory_ends() {
    let mut leader = Fixture::new();
    for seconds in [2, 16, 128, 600, 600] {
        leader.change(1);
        leader.advance(Duration::from_secs(seconds) - MILLISECOND);
        assert!(!leader.watch(MOUNT, 1), "before {seconds} s");
        leader.advance(MILLISECOND);
        assert!(leader.watch(MOUNT, 1), "after {seconds} s");
    }
    leader.advance(2 * MAX_QUIET_PERIOD);
    leader.change(1);
    leader.advance(MIN_QUIET_PERIOD);
    assert!(leader.watch(MOUNT, 1));
}

#[test]
fn leases_and_watches_outlast_a_client_whose_clock_is_slower() {
    assert!(LEASE_WITH_DRIFT >= LEASE * 16 / 15);
    assert!(WATCH_LIFETIME >= MAX_GRANT * 16 / 15);
}

#[test]
fn a_full_mount_admits_no_new_watch_until_others_expire() {
    let leader = Fixture::new();
    let full = MAX_WATCHES as u64;
    let subjects: Vec<_> = (0..full).map(entries).collect();
    assert!(leader.table.watch(MOUNT, &subjects, || Some(())).is_some());
    assert!(!leader.watch(MOUNT, full));
    assert!(leader.watch(MOUNT, 0) && leader.watch(MountId::new(2), full));
    leader.advance(WATCH_LIFETIME);
    assert!(leader.watch(MOUNT, full));
    assert_eq!(leader.table.inner.lock().mounts[&MOUNT].watches.len(), 1);
}

#[test]
fn an_evicted_change_still_bounds_the_last_change() {
    let mut leader = Fixture::new();
    for dir in 1..=MAX_CHANGES.get() as u64 + 10 {
        leader.change(dir);
    }
    assert_eq!(leader.table.inner.lock().changes.len(), MAX_CHANGES.get());
    let changed_at = |dir| leader.table.changed_at(&[entries(dir)]).get();
    assert_eq!([1, 10, 11].map(changed_at), [10, 10, 11]);
}

#[test]
fn clients_that_start_together_share_a_budget_for_pages() {
    let leader = Fixture::new();
    let page = MAX_LIST_ENTRIES as u64;
    assert!(!leader.table.allows_page(page, 63));
    let entries_for_2_000_clients = || {
        let allowed = (0..2_000).filter(|_| leader.table.allows_page(10_000_000, 64));
        allowed.count() as u64 * page
    };
    assert!(entries_for_2_000_clients().abs_diff(1_000_000) <= page);
    leader.advance(Duration::from_secs(1));
    assert!(entries_for_2_000_clients().abs_diff(25_000) <= page);
}

#[test]
fn a_directory_is_temporary_only_while_it_is_new_and_being_written() {
    let mut leader = Fixture::new();
    let dir = InodeId::new(7);
    let created = Changes {
        subjects: vec![(dir, Aspect::Location)],
        affects_all: false,
    };
    (leader.table).record_changes(&created, TERM, LogIndex::new(1));
    leader.change(dir.get());
    assert!(leader.table.is_temporary(dir));
    leader.advance(MIN_QUIET_PERIOD);
    assert!(!leader.table.is_temporary(dir));
    leader.advance(MIN_BUSY_DIRECTORY_AGE);
    leader.change(dir.get());
    assert!(!leader.table.is_temporary(dir));
}
