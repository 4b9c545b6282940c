//! Tests of the sync locks, and of the records that they leave.

use arustio_types::FsPath;
use arustio_types::meta::sync::{ListedRange, SyncLookup};
use proptest::prelude::*;

use super::*;

pub(super) const MOUNT: MountId = MountId::new(1);

pub(super) fn at(millis: u64) -> SyncTime {
    SyncTime {
        elapsed: Duration::from_millis(millis),
        wall: Timestamp::from_millis(1_000_000 + i64::try_from(millis).unwrap()),
    }
}

fn request(dir: u64, name: Option<&str>, max_age: Option<u64>) -> SyncRequest {
    let target = SyncTarget {
        dir: InodeId::new(dir),
        name: name.map(str::to_owned),
    };
    SyncRequest::new(target, max_age.map(Duration::from_millis))
}

/// Returns a request for a read of `path`, whose target is in the directory `dir`.
pub(super) fn lookup(dir: u64, path: &str, kind: LookupKind, max_age: u64) -> SyncRequest {
    let path = FsPath::new(path).unwrap();
    let mut request = request(
        dir,
        path.name().filter(|_| kind != LookupKind::Listing),
        Some(max_age),
    );
    request.lookup = Some(SyncLookup {
        path,
        kind,
        unloaded_since: None,
        unit: None,
        walk_depth: None,
        is_recursive: false,
        elapsed: Duration::ZERO,
    });
    request
}

pub(super) fn finish(table: &SyncTable, ticket: u64, complete: bool) {
    table.finish(
        ticket,
        &SyncCompletion {
            complete,
            ..SyncCompletion::default()
        },
        LogIndex::new(1),
        at(0),
    );
}

fn checked_at(table: &SyncTable, dir: u64, name: Option<&str>) -> Option<Timestamp> {
    let record = table.inner.lock().fresh_record(
        MOUNT,
        &request(dir, name, None),
        Recency::MaxAge(None),
        Duration::ZERO,
    );
    record.map(|record| record.started.wall)
}

/// Reports `range` as listed at `millis` and merged by log index 9.
pub(super) fn report(table: &SyncTable, range: PathRange, millis: u64) {
    let mut request = request(1, None, Some(0));
    let held = ticket(&table.acquire(MOUNT, &request, LogIndex::new(9), at(millis)));
    request.keep = Some(held);
    request.progress.ranges.push(ListedRange {
        range,
        keys: 1_000,
        delay: Duration::ZERO,
    });
    table.acquire(MOUNT, &request, LogIndex::new(9), at(millis));
    finish(table, held, false);
}

pub(super) fn under(dir: &str) -> PathRange {
    PathRange::under(&FsPath::new(dir).unwrap())
}

pub(super) fn ticket(lock: &SyncLockResult) -> u64 {
    match lock {
        SyncLockResult::Acquired { ticket, .. } => *ticket,
        other => panic!("expected to acquire the lock, got {other:?}"),
    }
}

#[test]
fn a_paused_holder_keeps_the_lock_only_until_another_client_requests_it() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    let acquire = |keep, paused| {
        let request = SyncRequest {
            keep,
            paused,
            ..request(5, None, Some(60_000))
        };
        table.acquire(MOUNT, &request, LogIndex::new(9), at(0))
    };
    let first = ticket(&acquire(None, false));
    acquire(Some(first), true);
    acquire(Some(first), false);
    assert!(matches!(acquire(None, false), SyncLockResult::Busy { .. }));

    acquire(Some(first), true);
    let second = ticket(&acquire(None, false));
    finish(&table, first, true);
    assert!(matches!(acquire(None, false), SyncLockResult::Busy { .. }));

    acquire(Some(second), true);
    finish(&table, second, true);
    assert!(matches!(acquire(None, false), SyncLockResult::Fresh { .. }));
}

#[test]
fn a_lock_is_not_renewed_after_a_newer_sync_of_a_parent() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    let acquire = |dir, keep, now| {
        let request = SyncRequest {
            keep,
            ..lookup(dir, "/t/child", LookupKind::Listing, 0)
        };
        table.acquire(MOUNT, &request, LogIndex::new(9), at(now))
    };
    let child = ticket(&acquire(5, None, 0));
    assert_eq!(ticket(&acquire(5, Some(child), 20)), child);
    report(&table, under("/t"), 25);
    assert!(matches!(
        acquire(5, Some(child), 30),
        SyncLockResult::Busy { .. }
    ));
}

#[test]
fn one_client_syncs_and_the_others_wait_for_its_result() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    let acquire = |now| {
        table.acquire(
            MOUNT,
            &request(5, None, Some(60_000)),
            LogIndex::new(9),
            at(now),
        )
    };
    let first = acquire(0);
    assert!(matches!(first, SyncLockResult::Acquired { seen, .. } if seen == LogIndex::new(9)));
    assert!(matches!(acquire(1), SyncLockResult::Busy { .. }));
    finish(&table, ticket(&first), true);
    assert!(
        matches!(acquire(2), SyncLockResult::Fresh { checked_at, .. } if checked_at == at(0).wall)
    );
    assert!(matches!(acquire(60_001), SyncLockResult::Acquired { .. }));
}

#[test]
fn a_failed_or_timed_out_sync_releases_the_lock() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    let acquire = |now| {
        table.acquire(
            MOUNT,
            &request(5, Some("a"), Some(1)),
            LogIndex::new(1),
            at(now),
        )
    };
    let first = acquire(0);
    finish(&table, ticket(&first), false);
    let second = acquire(1);
    assert!(matches!(acquire(5_000), SyncLockResult::Busy { .. }));
    let third = acquire(5_001);
    finish(&table, ticket(&second), true);
    assert!(matches!(acquire(5_002), SyncLockResult::Busy { .. }));
    finish(&table, ticket(&third), true);
    assert_eq!(checked_at(&table, 5, Some("a")), Some(at(5_001).wall));
}

#[test]
fn a_lock_is_held_as_long_as_its_holder_renews_it() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    let acquire = |now| table.acquire(MOUNT, &request(5, None, Some(1)), LogIndex::new(1), at(now));
    let renew = |held_ticket, now| {
        let request = SyncRequest {
            keep: Some(held_ticket),
            ..request(5, None, Some(0))
        };
        table.acquire(MOUNT, &request, LogIndex::new(1), at(now))
    };
    let first = ticket(&acquire(0));
    for now in [4_000, 8_000, 12_000] {
        assert!(matches!(renew(first, now), SyncLockResult::Acquired { .. }));
    }
    assert!(matches!(acquire(16_999), SyncLockResult::Busy { .. }));
    let second = ticket(&acquire(17_000));
    assert!(matches!(renew(first, 17_001), SyncLockResult::Busy { .. }));
    assert!(matches!(acquire(21_999), SyncLockResult::Busy { .. }));
    assert!(matches!(
        renew(second, 21_999),
        SyncLockResult::Acquired { .. }
    ));
}

#[test]
fn a_ticket_from_the_previous_leader_releases_no_other_lock() {
    let [before, now] = [1, 2].map(|seed| SyncTable::new(SyncLimits::default(), seed));
    let acquire = |table: &SyncTable, moment| {
        table.acquire(
            MOUNT,
            &request(5, None, Some(1)),
            LogIndex::new(1),
            at(moment),
        )
    };
    let late = acquire(&before, 0);
    let current = acquire(&now, 1);
    finish(&now, ticket(&late), true);
    assert!(matches!(acquire(&now, 2), SyncLockResult::Busy { .. }));
    assert_eq!(checked_at(&now, 5, None), None);
    finish(&now, ticket(&current), true);
    assert_eq!(checked_at(&now, 5, None), Some(at(1).wall));
}

#[test]
fn a_listing_syncs_every_entry_and_max_age_zero_forces_a_sync() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    let listing = table.acquire(MOUNT, &request(5, None, None), LogIndex::new(1), at(0));
    finish(&table, ticket(&listing), true);
    let acquire_name =
        |max| table.acquire(MOUNT, &request(5, Some("a"), max), LogIndex::new(1), at(10));
    assert!(matches!(
        acquire_name(Some(10)),
        SyncLockResult::Fresh { .. }
    ));
    assert!(matches!(acquire_name(None), SyncLockResult::Fresh { .. }));
    assert!(matches!(
        acquire_name(Some(0)),
        SyncLockResult::Acquired { .. }
    ));
    assert_eq!(checked_at(&table, 5, Some("b")), Some(at(0).wall));
    assert_eq!(checked_at(&table, 6, None), None);
    assert!(
        table.inner.lock().locks.has_child_entries(InodeId::new(5)),
        "a lock was granted for one of its entries"
    );
    assert!(!table.inner.lock().locks.has_child_entries(InodeId::new(4)));
}

#[test]
fn a_recursive_sync_counts_as_a_sync_of_each_subdirectory() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    report(&table, under("/t/newer"), 20);
    report(&table, under("/t"), 10);
    let is_fresh = |path, now| {
        let request = lookup(5, path, LookupKind::Listing, 100);
        table
            .inner
            .lock()
            .fresh_record(
                MOUNT,
                &request,
                Recency::MaxAge(request.max_age),
                at(now).elapsed,
            )
            .is_some()
    };
    let dirs = ["/t", "/t/a/b", "/t/newer", "/t.x", "/"];
    assert_eq!(
        dirs.map(|dir| is_fresh(dir, 110)),
        [true, true, true, false, false]
    );
    assert_eq!(
        dirs.map(|dir| is_fresh(dir, 111)),
        [false, false, true, false, false]
    );
}

#[test]
fn least_recently_used_entries_are_evicted() {
    let limits = SyncLimits {
        max_entries: 3,
        ..SyncLimits::default()
    };
    let table = SyncTable::new(limits, 1);
    for dir in 0..10 {
        let lock = table.acquire(MOUNT, &request(dir, None, None), LogIndex::new(1), at(dir));
        finish(&table, ticket(&lock), true);
    }
    assert_eq!(checked_at(&table, 6, None), None);
    assert!(checked_at(&table, 7, None).is_some());
}

#[test]
fn a_name_is_missing_only_if_both_of_its_keys_were_merged_into_its_directory() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    report(
        &table,
        PathRange {
            to: "/t/m.txt".to_owned(),
            ..under("/t")
        },
        0,
    );
    let is_missing = |path, dir_since| {
        let mut request = lookup(5, path, LookupKind::Missing, 100);
        request.lookup.as_mut().unwrap().unloaded_since = Some(LogIndex::new(dir_since));
        table
            .inner
            .lock()
            .fresh_record(
                MOUNT,
                &request,
                Recency::MaxAge(request.max_age),
                Duration::ZERO,
            )
            .is_some()
    };
    assert!(is_missing("/t/a", 8));
    assert!(!is_missing("/t/a", 9));
    assert!(!is_missing("/t/m", 8));
}

#[test]
fn the_oldest_ranges_are_evicted_at_the_memory_limit() {
    let limits = SyncLimits {
        max_range_bytes: 10_000,
        ..SyncLimits::default()
    };
    let table = SyncTable::new(limits, 1);
    for number in 0..100 {
        report(&table, under(&format!("/{number}")), number);
        assert!(table.inner.lock().range_bytes() <= limits.max_range_bytes);
    }
    let ranges = &table.inner.lock().mounts[&MOUNT].ranges;
    assert!(ranges.find("/0/f").is_none() && ranges.find("/99/f").is_some());
}

#[test]
fn the_ranges_of_ten_million_long_keys_fit_into_the_default_limit() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    let key = |page: u64| format!("/t/{page:0200}");
    for page in 0..10_000 {
        report(
            &table,
            PathRange {
                from: key(page),
                to: key(page + 1),
                ..under("/t")
            },
            page,
        );
    }
    let inner = table.inner.lock();
    assert!(inner.mounts[&MOUNT].ranges.find(&key(0)).is_some());
    assert!(inner.range_bytes() < 8 << 20, "{}", inner.range_bytes());
}

fn discover(table: &SyncTable, dir: &str, ticket: Option<u64>, millis: u64) {
    let dir = FsPath::new(dir).unwrap();
    table.record_discovery(MOUNT, &dir, ticket, LogIndex::new(9), at(millis).elapsed);
}

/// Returns whether a read of `path` that starts at `millis` needs no sync.
fn is_served(table: &SyncTable, path: &str, kind: LookupKind, millis: u64) -> bool {
    let request = lookup(5, path, kind, 60_000);
    table
        .inner
        .lock()
        .fresh_record(
            MOUNT,
            &request,
            Recency::MaxAge(request.max_age),
            at(millis).elapsed,
        )
        .is_some()
}

fn start_listing(table: &SyncTable, millis: u64) -> u64 {
    ticket(&table.acquire(
        MOUNT,
        &request(5, None, Some(0)),
        LogIndex::new(9),
        at(millis),
    ))
}

#[test]
fn a_discovery_expires_listings_and_missing_names_below_it_but_no_known_entry() {
    let table = SyncTable::new(SyncLimits::default(), 1);
    report(&table, under("/t"), 10);
    discover(&table, "/t/out", None, 20);
    for (path, kind, expected) in [
        ("/t/out", LookupKind::Listing, false),
        ("/t/out/a/b", LookupKind::Listing, false),
        ("/t/out/a/part", LookupKind::Missing, false),
        ("/t/out/a/part", LookupKind::File, true),
        ("/t/out/a", LookupKind::Directory, true),
        ("/t", LookupKind::Listing, true),
        ("/t/output/part", LookupKind::Missing, true),
    ] {
        assert_eq!(is_served(&table, path, kind, 30), expected, "{path}");
    }
    report(&table, under("/t"), 40);
    assert!(is_served(&table, "/t/out", LookupKind::Listing, 50));
}

#[test]
fn a_listing_in_flight_survives_only_its_own_discoveries() {
    for other in [None, Some("/t"), Some("/t/out")] {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let held = start_listing(&table, 10);
        if let Some(dir) = other {
            discover(&table, dir, Some(!held), 20);
        }
        discover(&table, "/t/out", Some(held), 30);
        discover(&table, "/t/out", Some(held), 40);
        finish(&table, held, true);
        assert_eq!(
            is_served(&table, "/t/out", LookupKind::Listing, 50),
            other.is_none()
        );

        let mut waiter = lookup(5, "/t/out", LookupKind::Listing, 60_000);
        waiter.lookup.as_mut().unwrap().elapsed = Duration::from_millis(45);
        let result = table.acquire(MOUNT, &waiter, LogIndex::new(9), at(50));
        assert!(matches!(result, SyncLockResult::Fresh { .. }));
    }
}

#[test]
fn an_evicted_discovery_still_expires_its_listings() {
    let limits = SyncLimits {
        max_entries: 3,
        ..SyncLimits::default()
    };
    let table = SyncTable::new(limits, 1);
    report(&table, under("/t"), 10);
    for number in 0..10 {
        discover(&table, &format!("/t/{number}"), None, 20);
    }
    assert!(!is_served(&table, "/t/0", LookupKind::Listing, 30));
}

proptest! {
    #[test]
    fn each_key_has_the_time_of_the_newest_range_that_covered_it(
        listings in prop::collection::vec((0..20_usize, 0..20_usize, 0..10_u64), 0..12)
    ) {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let key = |number| format!("/t/{number:02}");
        let mut expected = [None; 20];
        for (from, to, millis) in listings {
            let (from_key, to_key) = [from, to].map(key).into();
            report(&table, PathRange { from: from_key, to: to_key, ..under("/t") }, millis);
            let ranges = &table.inner.lock().mounts[&MOUNT].ranges;
            for (number, newest) in expected.iter_mut().enumerate() {
                if (from..to).contains(&number) {
                    *newest = Some(at(millis).elapsed).max(*newest);
                }
                let found = ranges.find(&key(number));
                prop_assert_eq!(found.map(|(_, range)| range.record.started.elapsed), *newest);
            }
        }
    }
}
