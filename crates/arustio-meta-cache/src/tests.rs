//! Tests of the cache with explicit times and responses.

use arustio_types::meta::bulk::BulkClasses;
use arustio_types::meta::entries::SharedEntryFields;
use arustio_types::meta::merge::KeyRange;
use arustio_types::meta::query::Absent;
use arustio_types::meta::setting::SyncInterval;
use arustio_types::meta::watch::WatchGrant;
use arustio_types::meta::{FileKind, FileStatus, FreshnessInfo};
use arustio_types::{InodeId, UfsKey};

use self::Action::{Bypass, Found, Missing, Renew, Watch};
use super::*;

const MOUNT: MountId = MountId::new(1);
/// The inode of every directory in these tests.
const DIR_INODE: InodeId = InodeId::new(2);
const FILE_INODE: InodeId = InodeId::new(3);
const CAPACITY_BYTES: usize = 1 << 16;
const LEASE_MS: u64 = 100;
const GRANT_MS: u64 = 10_000;
const TTL_MS: u64 = 60_000;
/// The log index of the first pages and watches.
const POSITION: u64 = 10;

/// A summary of the [`Step`] of a lookup or a listing.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Found,
    Missing,
    Renew,
    Watch,
    Bypass,
}

impl Action {
    fn of<T>(step: Step<T>, of_hit: impl FnOnce(T) -> Self) -> Self {
        match step {
            Step::Hit(result) => of_hit(result),
            Step::Send(Query::RenewLease { mount: MOUNT }) => Renew,
            Step::Send(Query::Watch(_)) => Watch,
            Step::Send(other) => panic!("unexpected query {other:?}"),
            Step::Bypass => Bypass,
        }
    }
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn p(path: &str) -> FsPath {
    FsPath::new(path).unwrap()
}

fn status(path: &str, inode: InodeId, kind: FileKind) -> FileStatus {
    let mut status = FileStatus::new(p(path), inode, kind);
    status.mount = Some(MOUNT);
    status.freshness = Some(FreshnessInfo {
        interval: SyncInterval::DEFAULT,
        extended_interval: None,
        bulk: BulkClasses::default(),
        refresh_ahead: false,
        listing_age: None,
        age: Some(Duration::ZERO),
        dir: Some(DIR_INODE),
        names_ttl: Duration::ZERO,
        append_delay: Duration::ZERO,
        read_only: false,
    });
    status
}

fn file(path: &str) -> FileStatus {
    status(path, FILE_INODE, FileKind::File)
}

fn directory(path: &str) -> FileStatus {
    status(path, DIR_INODE, FileKind::Directory)
}

fn with_ttl(mut status: FileStatus) -> FileStatus {
    status.freshness.as_mut().unwrap().names_ttl = ms(TTL_MS);
    status
}

fn found(path: &str) -> QueryResponse {
    QueryResponse::Status(file(path))
}

fn absent(path: &str) -> QueryResponse {
    let (dir, name) = split_text(path);
    QueryResponse::Absent(Absent {
        dir: p(dir),
        dir_inode: DIR_INODE,
        mount: Some(MOUNT),
        name: name.to_owned(),
        position: LogIndex::new(POSITION),
        interval: SyncInterval::DEFAULT,
        age: Some(Duration::ZERO),
        unloaded_since: None,
        expired_before: LogIndex::default(),
        checks_each_use: false,
    })
}

fn guard(path: &str, inode: InodeId) -> Guard {
    Guard {
        path: p(path),
        id: inode.into(),
    }
}

/// Returns the only page of `dir`, read at time zero.
fn page_of(dir: &str, entries: &[FileStatus]) -> FetchedPage {
    let shared = SharedEntryFields::new(&directory(dir), UfsKey::new("prefix/"), None);
    FetchedPage {
        after: None,
        next: None,
        entries: Arc::new(Entries::from_statuses(shared, entries).unwrap()),
        position: LogIndex::new(POSITION),
        sent_at: Duration::ZERO,
    }
}

fn page(dir: &str, names: &[&str]) -> FetchedPage {
    let files = names.iter().map(|name| file(&format!("{dir}/{name}")));
    page_of(dir, &files.collect::<Vec<_>>())
}

fn lease(number: u64) -> ReadLease {
    ReadLease {
        mount: MOUNT,
        epoch: Epoch { term: 1, number },
        duration: ms(LEASE_MS),
    }
}

/// Returns the response to a watch in the first epoch, with a grant for `keys`.
fn granted_for(response: QueryResponse, keys: Option<KeyRange>) -> Watched {
    Watched {
        response,
        position: LogIndex::new(POSITION),
        changed_at: LogIndex::new(1),
        grant: Some(WatchGrant {
            lease: lease(1),
            keys,
            duration: ms(GRANT_MS),
            fetch_page: false,
        }),
    }
}

fn granted(response: QueryResponse) -> Watched {
    granted_for(response, Some(KeyRange::all()))
}

/// Moves `watched` to the second epoch, after the first pages were read.
fn in_second_epoch(mut watched: Watched, changed_at: u64) -> Watched {
    watched.position = LogIndex::new(2 * POSITION);
    watched.changed_at = LogIndex::new(changed_at);
    watched.grant.as_mut().unwrap().lease = lease(2);
    watched
}

fn keys(from: &str, to: &str) -> KeyRange {
    KeyRange {
        from: from.to_owned(),
        to: Some(to.to_owned()),
    }
}

fn request(path: &FsPath, at: u64) -> Request<'_> {
    Request {
        path,
        guards: &[],
        started: ms(at),
        accepts_unchecked_file: true,
        accepts_unresolved_link: false,
    }
}

fn run_lookup(cache: &mut DirCache, request: Request<'_>, now: u64) -> Action {
    Action::of(cache.lookup(request, ms(now)), |response| match response {
        QueryResponse::Status(status) if status.path == *request.path => Found,
        QueryResponse::Absent(absent) if Some(&*absent.name) == request.path.name() => Missing,
        other => panic!("unexpected response {other:?}"),
    })
}

fn lookup(cache: &mut DirCache, path: &str, at: u64) -> Action {
    run_lookup(cache, request(&p(path), at), at)
}

fn list(cache: &mut DirCache, path: &str, at: u64) -> Action {
    Action::of(cache.list(request(&p(path), at), ms(at)), |_| Found)
}

/// Returns the watch that a lookup sends.
fn sent_watch(cache: &mut DirCache, path: &str, at: u64) -> WatchQuery {
    match cache.lookup(request(&p(path), at), ms(at)) {
        Step::Send(Query::Watch(query)) => query,
        other => panic!("expected a watch, got {other:?}"),
    }
}

/// Records the response to the watch of a lookup that was sent at `at`.
fn respond(cache: &mut DirCache, path: &str, watched: Watched, at: u64) {
    let query = Query::Watch(watch_query(request(&p(path), at), WatchScope::Lookups));
    let expected = watched.response.clone();
    let result = cache.record_response(&query, QueryResponse::Watched(Box::new(watched)), ms(at));
    assert_eq!(result, Some(expected));
}

fn respond_to_listing(cache: &mut DirCache, path: &str, watched: Watched, at: u64) {
    let query = Query::Watch(watch_query(request(&p(path), at), WatchScope::Listing));
    let result = cache.record_response(&query, QueryResponse::Watched(Box::new(watched)), ms(at));
    assert_eq!(result, None);
}

fn renew(cache: &mut DirCache, lease: Option<ReadLease>, at: u64) {
    let query = Query::RenewLease { mount: MOUNT };
    let result = cache.record_response(&query, QueryResponse::Lease(lease), ms(at));
    assert_eq!(result, None);
}

/// Returns a cache that has the files `a`, `b` and `c` of `/d`, with a grant from time zero.
fn warm_cache() -> DirCache {
    let mut cache = DirCache::new(CAPACITY_BYTES);
    cache.insert_page(page("/d", &["a", "b", "c"]));
    respond(&mut cache, "/d/a", granted(found("/d/a")), 0);
    cache
}

#[test]
fn the_second_lookup_watches_and_later_ones_hit_or_renew() {
    let cache = &mut DirCache::new(CAPACITY_BYTES);
    assert_eq!(lookup(cache, "/d/a", 0), Bypass);
    assert_eq!(lookup(cache, "/d/a", 0), Watch);
    respond(cache, "/d/a", granted(found("/d/a")), 0);
    assert_eq!(lookup(cache, "/d/a", LEASE_MS), Found);
    assert_eq!(lookup(cache, "/d/b", LEASE_MS), Watch);
    assert_eq!(lookup(cache, "/d/a", LEASE_MS + 1), Renew);
    renew(cache, Some(lease(1)), 500);
    assert_eq!(lookup(cache, "/d/a", 500 + LEASE_MS), Found);
    assert_eq!(lookup(cache, "/d/a", 501 + LEASE_MS), Renew);
}

fn directory_id(cache: &mut DirCache, path: &str, at: u64) -> Action {
    Action::of(cache.directory_id(request(&p(path), at), ms(at)), |id| {
        assert_eq!(id, DIR_INODE.into());
        Found
    })
}

fn respond_to_location(cache: &mut DirCache, path: &str, watched: Watched, at: u64) {
    let query = Query::Watch(watch_query(request(&p(path), at), WatchScope::Location));
    let expected = watched.response.clone();
    let result = cache.record_response(&query, QueryResponse::Watched(Box::new(watched)), ms(at));
    assert_eq!(result, Some(expected));
}

#[test]
fn a_grant_for_lookups_covers_the_location_of_their_directory() {
    let cache = &mut warm_cache();
    assert_eq!(directory_id(cache, "/d", LEASE_MS), Found);
    assert_eq!(directory_id(cache, "/d", LEASE_MS + 1), Renew);
    renew(cache, Some(lease(1)), GRANT_MS);
    assert_eq!(directory_id(cache, "/d", GRANT_MS), Bypass);

    let cache = &mut warm_cache();
    renew(cache, Some(lease(2)), 1);
    assert_eq!(directory_id(cache, "/d", 1), Bypass);
}

#[test]
fn repeated_misses_watch_a_location_without_validating_its_entries() {
    let cache = &mut warm_cache();
    renew(cache, Some(lease(2)), 0);
    for _ in 1..MISSES_BEFORE_LOCATION_WATCH {
        assert_eq!(directory_id(cache, "/d", 0), Bypass);
    }
    assert_eq!(directory_id(cache, "/d", 0), Watch);
    let location = granted_for(QueryResponse::Status(directory("/d")), None);
    respond_to_location(cache, "/d", in_second_epoch(location, 1), 0);
    assert_eq!(directory_id(cache, "/d", 0), Found);

    // The entries changed before the watch of the location, which does not report that.
    let changed = in_second_epoch(granted(found("/d/a")), POSITION + 1);
    respond(cache, "/d/a", changed, 0);
    assert_eq!(lookup(cache, "/d/b", 0), Watch);
}

#[test]
fn a_late_renewal_serves_only_the_calls_that_started_during_its_lease() {
    let cache = &mut warm_cache();
    renew(cache, Some(lease(1)), 500);
    assert_eq!(run_lookup(cache, request(&p("/d/a"), 500), 5_000), Found);
    assert_eq!(lookup(cache, "/d/a", 5_000), Renew);
}

#[test]
fn a_declined_renewal_or_another_epoch_ends_all_grants() {
    let mut next_term = lease(1);
    next_term.epoch.term += 1;
    for renewal in [None, Some(lease(2)), Some(next_term)] {
        let cache = &mut warm_cache();
        renew(cache, renewal, 1);
        assert_eq!(lookup(cache, "/d/a", 1), Watch, "{renewal:?}");
    }
}

#[test]
fn a_late_response_does_not_restore_an_earlier_epoch() {
    let cache = &mut warm_cache();
    renew(cache, Some(lease(2)), 1);
    renew(cache, Some(lease(1)), 2);
    assert_eq!(lookup(cache, "/d/a", 3), Watch);
}

#[test]
fn a_grant_expires_despite_a_valid_lease_and_its_results_age() {
    let cache = &mut warm_cache();
    let last = GRANT_MS - 1;
    renew(cache, Some(lease(1)), last);
    let path = p("/d/b");
    let Step::Hit(QueryResponse::Status(status)) = cache.lookup(request(&path, last), ms(last))
    else {
        panic!("expected a hit");
    };
    assert_eq!(status.freshness.unwrap().age, Some(ms(last)));
    assert_eq!(lookup(cache, "/d/b", GRANT_MS), Watch);
}

#[test]
fn a_watch_without_a_grant_caches_nothing() {
    let cache = &mut DirCache::new(CAPACITY_BYTES);
    cache.insert_page(page("/d", &["a"]));
    let mut declined = granted(found("/d/a"));
    declined.grant = None;
    respond(cache, "/d/a", declined, 0);
    renew(cache, Some(lease(1)), 0);
    assert_eq!(lookup(cache, "/d/a", 0), Watch);
}

#[test]
fn a_page_survives_a_new_epoch_only_if_its_directory_is_unchanged() {
    for (changed_at, expected) in [(1, Found), (POSITION, Found), (POSITION + 1, Watch)] {
        let cache = &mut warm_cache();
        let watched = in_second_epoch(granted(found("/d/a")), changed_at);
        respond(cache, "/d/a", watched, 1);
        assert_eq!(lookup(cache, "/d/a", 1), Found);
        assert_eq!(lookup(cache, "/d/b", 1), expected, "{changed_at}");
    }
}

#[test]
fn late_pages_and_watches_from_before_a_change_are_not_served() {
    let cache = &mut warm_cache();
    let watched = || in_second_epoch(granted(found("/d/a")), POSITION + 1);
    respond(cache, "/d/a", watched(), 2);
    cache.insert_page(page("/d", &["a", "b", "c"]));
    respond(cache, "/d/b", granted(found("/d/b")), 1);
    respond(cache, "/d/a", watched(), 3);
    assert_eq!(lookup(cache, "/d/b", 3), Watch);
    assert_eq!(lookup(cache, "/d/c", 3), Watch);
    cache.insert_page(FetchedPage {
        position: LogIndex::new(POSITION + 1),
        ..page("/d", &["a", "c"])
    });
    assert_eq!(lookup(cache, "/d/c", 3), Found);
}

#[test]
fn only_guards_that_the_cache_can_confirm_are_served() {
    let other = InodeId::new(99);
    for (guards, expected) in [
        (vec![guard("/d", DIR_INODE)], Found),
        (
            vec![guard("/d", DIR_INODE), guard("/d/a", FILE_INODE)],
            Found,
        ),
        (vec![guard("/d", other)], Watch),
        (vec![guard("/d", DIR_INODE), guard("/d/a", other)], Watch),
        (vec![guard("/elsewhere", DIR_INODE)], Watch),
    ] {
        let path = p("/d/a");
        let guarded = Request {
            guards: &guards,
            ..request(&path, 0)
        };
        let action = run_lookup(&mut warm_cache(), guarded, 0);
        assert_eq!(action, expected, "{guards:?}");
    }
}

#[test]
fn entries_missing_names_and_listings_need_separate_grants() {
    let cache = &mut warm_cache();
    assert_eq!(lookup(cache, "/d/x", 0), Watch);
    respond(cache, "/d/x", granted(absent("/d/x")), 0);
    assert_eq!(lookup(cache, "/d/y", 0), Missing);
    assert_eq!(list(cache, "/d", 0), Watch);
    let listed = granted_for(QueryResponse::Status(directory("/d")), None);
    respond_to_listing(cache, "/d", listed, 0);
    assert_eq!(list(cache, "/d", LEASE_MS), Found);
    assert_eq!(list(cache, "/d", LEASE_MS + 1), Renew);
    assert_eq!(list(cache, "/d", GRANT_MS), Watch);
}

#[test]
fn a_declined_listing_watch_is_not_repeated_immediately() {
    let cache = &mut warm_cache();
    let mut declined = granted(QueryResponse::Status(directory("/d")));
    declined.grant = None;
    respond_to_listing(cache, "/d", declined, 0);
    let backoff = LISTING_WATCH_BACKOFF.as_millis() as u64;
    assert_eq!(list(cache, "/d", backoff - 1), Bypass);
    assert_eq!(list(cache, "/d", backoff), Watch);
}

#[test]
fn a_missing_name_must_be_covered_as_a_file_and_as_a_directory() {
    let cache = &mut warm_cache();
    // The key `m/` sorts after `m.txt`, and `f` sorts before `f.txt`.
    let watched = granted_for(absent("/d/g"), Some(keys("f.txt", "m.txt")));
    respond(cache, "/d/g", watched, 0);
    for (name, expected) in [("f", Watch), ("h", Missing), ("m", Watch), ("n", Watch)] {
        assert_eq!(lookup(cache, &format!("/d/{name}"), 0), expected, "{name}");
    }
}

#[test]
fn a_grant_covers_only_its_keys() {
    for (covered, expected) in [
        (None, [Found, Watch, Watch]),
        (Some(keys("a", "c")), [Found, Found, Watch]),
    ] {
        let cache = &mut DirCache::new(CAPACITY_BYTES);
        cache.insert_page(page("/d", &["a", "b", "c"]));
        respond(cache, "/d/a", granted_for(found("/d/a"), covered), 0);
        let actions = ["/d/a", "/d/b", "/d/c"].map(|path| lookup(cache, path, 0));
        assert_eq!(actions, expected);
    }
}

#[test]
fn a_gap_between_pages_serves_neither_missing_names_nor_listings() {
    let part = |after: Option<&str>, name, next: Option<&str>| FetchedPage {
        after: after.map(str::to_owned),
        next: next.map(str::to_owned),
        ..page("/d", &[name])
    };
    let cache = &mut DirCache::new(CAPACITY_BYTES);
    cache.insert_page(part(None, "b", Some("b")));
    cache.insert_page(part(Some("d"), "f", None));
    respond(cache, "/d/a", granted(absent("/d/a")), 0);
    let actions = ["/d/a", "/d/c", "/d/d", "/d/e"].map(|path| lookup(cache, path, 0));
    assert_eq!(actions, [Missing, Watch, Watch, Missing]);
    assert_eq!(list(cache, "/d", 0), Bypass);
    let dir = p("/d");
    assert_eq!(cache.first_missing_page(&dir), Some(Some("b".to_owned())));
    cache.insert_page(part(Some("b"), "d", Some("d")));
    assert_eq!(cache.first_missing_page(&dir), None);
    assert_eq!(lookup(cache, "/d/c", 0), Missing);
    assert_eq!(list(cache, "/d", 0), Watch);
}

#[test]
fn a_possible_link_is_served_only_on_request_until_the_leader_resolves_it() {
    let mut unresolved = file("/d/b");
    unresolved.maybe_link = true;
    let cache = &mut warm_cache();
    cache.insert_page(page_of("/d", &[file("/d/a"), unresolved]));
    let path = p("/d/b");
    let accepting = Request {
        accepts_unresolved_link: true,
        ..request(&path, 0)
    };
    assert_eq!(run_lookup(cache, accepting, 0), Found);
    assert_eq!(lookup(cache, "/d/b", 0), Watch);
    respond(cache, "/d/b", granted(found("/d/b")), 0);
    assert_eq!(lookup(cache, "/d/b", 0), Found);
}

#[test]
fn mount_points_and_the_root_are_never_served() {
    let mut mount_point = directory("/d/b");
    mount_point.mount_point = true;
    let cache = &mut warm_cache();
    cache.insert_page(page_of("/d", &[file("/d/a"), mount_point]));
    assert_eq!(lookup(cache, "/d/b", 0), Watch);
    assert_eq!(lookup(cache, "/", 0), Bypass);
}

#[test]
fn the_next_watch_reports_the_hits_once() {
    let cache = &mut warm_cache();
    for _ in 0..5 {
        assert_eq!(lookup(cache, "/d/b", 0), Found);
    }
    let query = sent_watch(cache, "/d/a", GRANT_MS);
    assert_eq!((query.hits, query.distinct_files), (5, 1));
    let query = sent_watch(cache, "/d/a", GRANT_MS);
    assert_eq!((query.hits, query.distinct_files), (0, 0));
}

#[test]
fn misses_are_reported_until_the_leader_allows_a_page() {
    let cache = &mut DirCache::new(CAPACITY_BYTES);
    assert_eq!(lookup(cache, "/d/a", 0), Bypass);
    assert_eq!(sent_watch(cache, "/d/b", 0).misses, 2);
    let mut watched = granted(found("/d/b"));
    watched.grant.as_mut().unwrap().fetch_page = true;
    respond(cache, "/d/b", watched, 0);
    assert_eq!(sent_watch(cache, "/d/c", 0).misses, 1);
}

#[test]
fn a_client_that_has_just_written_watches_later() {
    let cache = &mut DirCache::new(CAPACITY_BYTES);
    cache.record_change(Duration::ZERO);
    for _ in 1..WRITER_USES_BEFORE_WATCH {
        assert_eq!(lookup(cache, "/d/a", 0), Bypass);
    }
    assert_eq!(lookup(cache, "/d/a", 0), Watch);
    let later = WRITER_PERIOD.as_millis() as u64;
    assert_eq!(lookup(cache, "/e/a", later), Bypass);
    assert_eq!(lookup(cache, "/e/a", later), Watch);
}

#[test]
fn a_cache_without_capacity_stores_nothing() {
    let cache = &mut DirCache::new(0);
    cache.insert_page(page("/d", &["a"]));
    record(cache, &with_ttl(file("/d/a")), 0);
    for _ in 0..3 {
        assert_eq!(lookup(cache, "/d/a", 0), Bypass);
    }
    assert!(!cache.uses_ttl());
    assert_eq!(cache.bytes(), 0);
}

#[test]
fn a_huge_directory_keeps_its_first_pages_within_the_capacity() {
    let cache = &mut DirCache::new(CAPACITY_BYTES);
    let mut after = None;
    let mut first_page_bytes = None;
    for number in 0..1_000 {
        let name = format!("{number:04}");
        cache.insert_page(FetchedPage {
            after: after.replace(name.clone()),
            next: Some(name.clone()),
            ..page("/d", &[&name])
        });
        first_page_bytes.get_or_insert(cache.bytes());
    }
    assert!(cache.bytes() < CAPACITY_BYTES + first_page_bytes.unwrap());
    respond(cache, "/d/0000", granted(found("/d/0000")), 0);
    let full_bytes = cache.bytes();
    for number in 500..1_000 {
        let path = format!("/d/{number:04}");
        assert_eq!(lookup(cache, &path, 0), Bypass, "the result would not fit");
        respond(cache, &path, granted(found(&path)), 0);
        record(cache, &with_ttl(file(&path)), 0);
        assert_eq!(lookup(cache, &format!("/{number}/file"), 0), Bypass);
    }
    assert_eq!(cache.bytes(), full_bytes);
    assert_eq!(lookup(cache, "/d/0001", 0), Found);
}

#[test]
fn a_full_cache_evicts_only_idle_directories_and_releases_all_their_bytes() {
    let cache = &mut DirCache::new(CAPACITY_BYTES);
    cache.insert_page(page("/d", &["a", "b"]));
    let active_bytes = cache.bytes();
    for number in 0..1_000 {
        cache.insert_page(page(&format!("/idle-{number}"), &["a"]));
    }
    let idle = MAX_IDLE.as_millis() as u64;
    assert!(!cache.has_capacity(MAX_IDLE - EVICTION_INTERVAL));
    assert_eq!(lookup(cache, "/d/a", idle / 4 * 3), Watch);
    assert!(cache.has_capacity(MAX_IDLE));
    assert_eq!(cache.bytes(), active_bytes);
    respond(cache, "/d/a", granted(found("/d/a")), idle);
    assert_eq!(lookup(cache, "/d/b", idle), Found);
}

#[test]
fn replaced_pages_entries_and_grants_release_their_bytes() {
    let cache = &mut warm_cache();
    let mut sizes = Vec::new();
    for round in 1..=3 {
        let position = LogIndex::new(round * 2 * POSITION);
        let changed = |watched| Watched {
            position,
            changed_at: position,
            ..watched
        };
        let own_grant = granted_for(found("/d/b"), None);
        respond(cache, "/d/a", changed(granted(found("/d/a"))), 0);
        respond(cache, "/d/b", changed(own_grant), 0);
        respond(cache, "/d/x", changed(granted(absent("/d/x"))), 0);
        for _ in 0..round {
            cache.insert_page(FetchedPage {
                position,
                ..page("/d", &["a", "b", "c"])
            });
            record(cache, &with_ttl(file("/d/c")), 0);
        }
        sizes.push(cache.bytes());
    }
    assert_eq!(sizes, [sizes[0]; 3]);
    let of_dirs: usize = cache.dirs.values().map(|dir| dir.bytes).sum();
    assert_eq!(cache.bytes(), of_dirs);
}

/// Records the result of a lookup that started at `at`.
fn record(cache: &mut DirCache, status: &FileStatus, at: u64) {
    let start = cache.start_lookup(ms(at));
    cache.record_result(status, start);
}

fn is_within_ttl(cache: &mut DirCache, path: &str, at: u64) -> bool {
    cache.file_within_ttl(request(&p(path), at)).is_some()
}

fn lookup_offline(cache: &DirCache, path: &str, at: u64) -> Action {
    let status = cache.lookup_offline(request(&p(path), at));
    status.map_or(Bypass, |_| Found)
}

/// Returns a cache that has read `/data` at time zero. Only `/data/train` has `names.ttl`.
fn ttl_cache() -> DirCache {
    let mut cache = DirCache::new(CAPACITY_BYTES);
    for status in [
        directory("/data"),
        directory("/data/eval"),
        file("/data/notes"),
        with_ttl(directory("/data/train")),
        with_ttl(file("/data/train/a")),
        with_ttl(file("/data/train/b")),
    ] {
        record(&mut cache, &status, 0);
    }
    let children = [
        directory("/data/eval"),
        file("/data/notes"),
        directory("/data/train"),
    ];
    cache.insert_page(page_of("/data", &children));
    cache.insert_page(page("/data/train", &["a", "b", "listed"]));
    cache
}

#[test]
fn only_files_under_names_ttl_are_served_without_a_lease() {
    let cache = &mut ttl_cache();
    assert!(cache.uses_ttl());
    assert!(is_within_ttl(cache, "/data/train/a", TTL_MS - 1));
    assert!(!is_within_ttl(cache, "/data/train/a", TTL_MS));
    for path in ["/data", "/data/notes", "/data/train", "/data/train/x"] {
        assert!(!is_within_ttl(cache, path, 1), "{path}");
    }
    assert_eq!(lookup(cache, "/data/train/x", 1), Watch);
    assert_eq!(list(cache, "/data/train", 1), Watch);
}

#[test]
fn names_ttl_does_not_serve_a_file_for_another_directory_at_the_same_path() {
    let path = p("/data/train/a");
    for (inode, is_served) in [(DIR_INODE, true), (InodeId::new(99), false)] {
        let guards = [guard("/data/train", inode)];
        let guarded = Request {
            guards: &guards,
            ..request(&path, 1)
        };
        assert_eq!(ttl_cache().file_within_ttl(guarded).is_some(), is_served);
    }
}

#[test]
fn offline_results_cover_the_tree_and_its_ancestors_but_not_their_other_children() {
    let cache = &ttl_cache();
    for (path, expected) in [
        ("/data", Found),
        ("/data/train", Found),
        ("/data/train/a", Found),
        ("/data/train/listed", Found),
        ("/data/train/x", Bypass),
        ("/data/eval", Bypass),
        ("/data/notes", Bypass),
        ("/data/x", Bypass),
    ] {
        assert_eq!(lookup_offline(cache, path, TTL_MS - 1), expected, "{path}");
        assert_eq!(lookup_offline(cache, path, TTL_MS), Bypass, "{path}");
    }
}

#[test]
fn an_own_change_expires_its_path_and_the_listing_but_no_other_file() {
    let cache = &mut ttl_cache();
    cache.expire(&p("/data/train/a"), ms(1));
    assert!(!is_within_ttl(cache, "/data/train/a", 2));
    assert_eq!(lookup_offline(cache, "/data/train/a", 2), Bypass);
    assert_eq!(lookup_offline(cache, "/data/train/listed", 2), Bypass);
    assert!(is_within_ttl(cache, "/data/train/b", 2));
    assert_eq!(lookup_offline(cache, "/data/train", 2), Found);
}

#[test]
fn an_own_change_of_a_tree_expires_everything_under_it() {
    for (tree, survives) in [
        ("/", false),
        ("/data", false),
        ("/data/train", false),
        ("/data/tra", true),
        ("/data/eval", true),
    ] {
        let cache = &mut ttl_cache();
        cache.expire_tree(&p(tree), ms(1));
        assert_eq!(is_within_ttl(cache, "/data/train/a", 2), survives, "{tree}");
        let listed = lookup_offline(cache, "/data/train/listed", 2);
        assert_eq!(listed == Found, survives, "{tree}");
        record(cache, &with_ttl(file("/data/train/a")), 2);
        assert!(is_within_ttl(cache, "/data/train/a", 3), "{tree}");
    }
}

#[test]
fn a_lookup_that_overlaps_an_own_change_is_not_recorded() {
    let cache = &mut ttl_cache();
    let start = cache.start_lookup(ms(1));
    cache.expire(&p("/data/train/a"), ms(2));
    cache.record_result(&with_ttl(file("/data/train/a")), start);
    assert!(!is_within_ttl(cache, "/data/train/a", 3));
}

#[test]
fn names_ttl_never_returns_an_older_version_than_the_client_has_seen() {
    let mut newer = with_ttl(file("/data/train/a"));
    newer.size = 1;

    let cache = &mut ttl_cache();
    let slow_start = cache.start_lookup(ms(1));
    record(cache, &newer, 2);
    cache.record_result(&with_ttl(file("/data/train/a")), slow_start);
    let served = cache.file_within_ttl(request(&newer.path, 3));
    assert_eq!(served.unwrap().size, 1);

    let cache = &mut ttl_cache();
    cache.insert_page(page_of("/data/train", &[newer, file("/data/train/b")]));
    assert!(!is_within_ttl(cache, "/data/train/a", 1));
    assert!(is_within_ttl(cache, "/data/train/b", 1));
}
