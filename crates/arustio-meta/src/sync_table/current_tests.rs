//! Tests of reads that have to be current, and of bulk use, which exempts files from that.

use arustio_types::meta::setting::SyncInterval;
use arustio_types::meta::sync::SyncUnit;
use arustio_types::meta::{FileKind, FileStatus, FreshnessInfo, QueryResponse};

use super::tests::{MOUNT, at, finish, lookup, report, ticket, under};
use super::*;

fn table() -> SyncTable {
    SyncTable::new(SyncLimits::default(), 1)
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

/// Requests the lock for a listing of `/t` that has started at `since`.
fn list(table: &SyncTable, since: SyncSince, millis: u64) -> SyncLockResult {
    let mut request = lookup(5, "/t", LookupKind::Listing, 60_000);
    request.since = Some(since);
    table.acquire(MOUNT, &request, LogIndex::new(9), at(millis))
}

fn start_of(result: &SyncLockResult) -> SyncSince {
    match result {
        SyncLockResult::Acquired { at, .. } | SyncLockResult::Busy { at, .. } => {
            SyncSince::Instant(*at)
        }
        SyncLockResult::Fresh { .. } => panic!("an earlier sync has served the read"),
    }
}

fn freshness(table: &SyncTable, file: &str, millis: u64) -> FreshnessInfo {
    let mut status = FileStatus::new(path(file), InodeId::new(7), FileKind::File);
    status.mount = Some(MOUNT);
    status.freshness = Some(FreshnessInfo {
        interval: SyncInterval::DEFAULT,
        extended_interval: Some(Duration::ZERO),
        bulk: std::iter::empty().collect(),
        refresh_ahead: false,
        listing_age: None,
        age: None,
        dir: Some(InodeId::new(5)),
        names_ttl: Duration::ZERO,
        append_delay: Duration::ZERO,
        read_only: false,
    });
    let mut response = QueryResponse::Status(status);
    table.add_ages(&mut response, at(millis).elapsed, at(millis).elapsed);
    let QueryResponse::Status(status) = response else {
        panic!("the response has changed its kind");
    };
    status.freshness.unwrap()
}

fn is_bulk(table: &SyncTable, file: &str, millis: u64) -> bool {
    !freshness(table, file, millis).checks_file(path(file).name().unwrap())
}

fn open(table: &SyncTable, files: impl IntoIterator<Item = String>, millis: u64) {
    for file in files {
        table.record_open(MOUNT, &path(&file), at(millis).elapsed);
    }
}

/// Reports `/t/00` up to `/t/{count}` as one range each.
fn report_ranges(table: &SyncTable, count: usize, millis: u64) {
    for number in 0..count {
        let from = format!("/t/{number:02}");
        let to = format!("/t/{:02}", number + 1);
        report(
            table,
            PathRange {
                from,
                to,
                ..under("/t")
            },
            millis,
        );
    }
}

#[test]
fn a_thousand_waiters_share_the_first_sync_that_starts_after_them() {
    let table = table();
    let earlier = ticket(&list(&table, SyncSince::Request, 10));
    let waiters: Vec<_> = (0..1_000)
        .map(|_| start_of(&list(&table, SyncSince::Request, 20)))
        .collect();
    finish(&table, earlier, true);
    let shared = ticket(&list(&table, waiters[0], 30));
    finish(&table, shared, true);
    for start in waiters {
        assert!(matches!(
            list(&table, start, 3_600_000),
            SyncLockResult::Fresh { .. }
        ));
    }
    ticket(&list(&table, SyncSince::Request, 30));
}

#[test]
fn a_start_from_another_leader_accepts_only_syncs_of_a_later_term() {
    let table = table();
    table.enter_term(1, LogIndex::new(1), at(0).elapsed);
    finish(&table, ticket(&list(&table, SyncSince::Request, 10)), true);
    table.enter_term(3, LogIndex::new(1), at(20).elapsed);
    let start = |term| {
        SyncSince::Instant(SyncInstant {
            term,
            elapsed: Duration::ZERO,
        })
    };
    finish(&table, ticket(&list(&table, start(2), 30)), true);
    assert!(matches!(
        list(&table, start(2), 40),
        SyncLockResult::Fresh { .. }
    ));
    ticket(&list(&table, start(4), 40));
}

#[test]
fn bulk_use_needs_200_files_of_a_class_in_the_mount_and_four_in_the_range() {
    let table = table();
    report_ranges(&table, 3, 0);
    for _ in 0..3 {
        open(&table, (0..196).map(|n| format!("/t/00/{n}.jpg")), 10);
        open(&table, (0..3).map(|n| format!("/t/01/{n}.jpg")), 10);
    }
    assert!(!is_bulk(&table, "/t/00/0.jpg", 10));
    open(&table, ["/t/00/last.jpg".to_owned()], 10);
    assert!(is_bulk(&table, "/t/00/unopened.jpg", 10));
    open(&table, (0..9).map(|n| format!("/t/00/{n}.json")), 10);
    for file in ["/t/01/0.jpg", "/t/02/0.jpg", "/t/00/0.json", "/t/00/latest"] {
        assert!(!is_bulk(&table, file, 10), "{file}");
    }
    open(&table, ["/t/01/3.jpg".to_owned()], 10);
    assert!(is_bulk(&table, "/t/01/0.jpg", 10));
}

#[test]
fn bulk_use_ends_with_the_demand_window_unless_the_job_continues() {
    let table = table();
    let images = |count| (0..count).map(|n| format!("/t/{n}.jpg"));
    open(&table, images(200), 0);
    open(&table, images(200), 100_000);
    open(&table, images(50), 200_000);
    assert!(is_bulk(&table, "/t/0.jpg", 200_000));
    assert!(!is_bulk(&table, "/t/0.jpg", 230_000));
}

#[test]
fn temporary_extensions_do_not_evict_a_class_in_bulk_use() {
    let table = table();
    open(&table, (0..200).map(|n| format!("/t/{n}.jpg")), 0);
    let letters = |n: u32| {
        n.to_string()
            .bytes()
            .map(|digit| char::from(digit - b'0' + b'a'))
            .collect::<String>()
    };
    open(
        &table,
        (0..1_000).map(|n| format!("/t/tmp.{}", letters(n))),
        10,
    );
    assert!(is_bulk(&table, "/t/0.jpg", 10));
}

#[test]
fn a_replaced_file_expires_its_class_in_its_directory_until_the_next_sync() {
    let table = table();
    report(&table, under("/t"), 10);
    table.record_replacement(MOUNT, &path("/t/a/1.parquet"), at(20).elapsed);
    table.record_replacement(MOUNT, &path("/t/b/latest"), at(20).elapsed);
    let is_fresh = |file, millis| freshness(&table, file, millis).is_fresh();
    assert!(!is_fresh("/t/a/2.parquet", 30));
    for file in [
        "/t/a/2.json",
        "/t/b/2.parquet",
        "/t/a/b/2.parquet",
        "/t/b/best",
    ] {
        assert!(is_fresh(file, 30), "{file}");
    }
    report(&table, under("/t"), 40);
    assert!(is_fresh("/t/a/2.parquet", 50));
}

#[test]
fn a_known_tree_is_split_at_its_ranges_and_a_walk_doubles_its_concurrency() {
    let table = table();
    report_ranges(&table, 40, 0);
    let plan = |dir: &str, since, walk_depth: Option<usize>| {
        let mut request = lookup(5, dir, LookupKind::Listing, 60_000);
        request.since = Some(since);
        let listing = request.lookup.as_mut().unwrap();
        listing.is_recursive = walk_depth.is_none();
        listing.unit = walk_depth.map(|_| SyncUnit::Range);
        listing.walk_depth = walk_depth;
        let result = table.acquire(MOUNT, &request, LogIndex::new(9), at(200));
        finish(&table, ticket(&result), false);
        match result {
            SyncLockResult::Acquired {
                plan: SyncPlan::Pages { starts },
                ..
            } => starts.len(),
            SyncLockResult::Acquired {
                plan: SyncPlan::Range { following, .. },
                ..
            } => following.len(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(plan("/t", SyncSince::Request, None), 40);
    let start = SyncSince::Instant(table.instant(at(100).elapsed));
    for (walked, following) in [(0, 0), (1, 1), (3, 3), (20, 15), (38, 1)] {
        report_ranges(&table, walked, 150);
        assert_eq!(plan(&format!("/t/{walked:02}"), start, Some(1)), following);
    }
}
