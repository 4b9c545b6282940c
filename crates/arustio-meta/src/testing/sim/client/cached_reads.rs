//! The readers of the caching workload. They run the real [`DirCache`], and mirror its driver,
//! `CachedMetadata` in `arustio-meta-client`.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use arustio_meta_cache::{DirCache, FetchedPage, Request, Step};
use arustio_types::meta::setting::SyncInterval;
use arustio_types::meta::sync::{SyncCompletion, SyncLockResult};
use arustio_types::meta::{FileStatus, Outcome, Query, QueryResponse};
use arustio_types::{FsPath, LogIndex};

use super::Client;
use super::directories::path;
use crate::lease_table::MAX_GRANT;
use crate::mutation::{Mutation, Mutations};
use crate::testing::sim::invariants::cached_reads::Read;
use crate::testing::sim::lease_clock::LeaseClock;
use crate::testing::sim::port::{LockRequest, PortRequest, PortResponse};
use crate::testing::sim::scenario::{self, PARTS_DIR, Scenario};

/// The maximum number of the cache's requests for one call.
const MAX_REQUESTS: usize = 2;
/// The number of consecutive calls for the id of a directory.
const LOCATION_BURST: usize = 16;
/// The percentage of queries that go to a random server, which is usually a follower.
const FOLLOWER_READ_PERCENT: u64 = 3;

/// The cache of one client process, which its tasks share.
#[derive(Debug)]
pub(in crate::testing::sim) struct Cache {
    dirs: RefCell<DirCache>,
    clock: LeaseClock,
    /// A page that was received but not yet decoded, which is when it enters the cache.
    undecoded_page: RefCell<Option<FetchedPage>>,
    /// The log index of the newest response to a watch.
    newest_position: Cell<LogIndex>,
    mutations: Mutations,
}

impl Cache {
    pub(in crate::testing::sim) fn new(clock: LeaseClock, mutation: Option<Mutation>) -> Self {
        Self {
            dirs: RefCell::new(DirCache::new(1 << 20)),
            clock,
            undecoded_page: RefCell::default(),
            newest_position: Cell::default(),
            mutations: Mutations::new(mutation),
        }
    }

    fn request<'a>(&self, path: &'a FsPath) -> Request<'a> {
        Request {
            path,
            guards: &[],
            started: self.clock.now(),
            accepts_unchecked_file: true,
            accepts_unresolved_link: true,
        }
    }

    fn insert_page(&self, mut page: FetchedPage) {
        if self.mutations.has(Mutation::AcceptLatePage) {
            page.position = page.position.max(self.newest_position.get());
        }
        self.dirs.borrow_mut().insert_page(page);
    }

    fn record_response(
        &self,
        query: &Query,
        mut response: QueryResponse,
        mut sent_at: Duration,
    ) -> Option<QueryResponse> {
        if self.mutations.has(Mutation::LeaseFromReceipt) {
            sent_at = self.clock.now();
        }
        let lease = match &mut response {
            QueryResponse::Lease(lease) => lease.as_mut(),
            QueryResponse::Watched(watched) => {
                let newest = self.newest_position.get().max(watched.position);
                self.newest_position.set(newest);
                watched.grant.as_mut().map(|grant| {
                    grant.duration = self.mutate_grant_duration(grant.duration);
                    &mut grant.lease
                })
            }
            _ => None,
        };
        if let Some(lease) = lease.filter(|_| self.mutations.has(Mutation::EpochWithoutTerm)) {
            lease.epoch.term = 0;
        }
        let mut dirs = self.dirs.borrow_mut();
        dirs.record_response(query, response, sent_at)
    }

    fn mutate_grant_duration(&self, duration: Duration) -> Duration {
        if self.mutations.has(Mutation::GrantIgnoresFreshness) {
            MAX_GRANT
        } else if self.mutations.has(Mutation::GrantOutlivesWatch) && duration == MAX_GRANT {
            2 * MAX_GRANT
        } else {
            duration
        }
    }
}

impl Client {
    /// Looks up names and lists directories until the simulation stops.
    pub(in crate::testing::sim) async fn read_cached(self, cache: &Cache, scenario: Scenario) {
        self.wait_until_prepared().await;
        while !self.shared.stopping.get() {
            let think_ms = self.draw(1..40);
            self.sleep(Duration::from_millis(think_ms)).await;
            let dir = path(self.choose(scenario.cached_dirs()));
            if self.with_probability(10) {
                self.check_location(cache, &dir).await;
            }
            let needs_sync = match self.draw(0..100) {
                0..66 => self.stat(cache, &self.draw_entry(&dir)).await,
                66..88 => self.list_cached(cache, &dir).await,
                88..96 => self.stat_uncached(&self.draw_entry(&dir)).await,
                _ => self.fetch_late_page(cache, &dir).await,
            };
            if needs_sync && self.with_probability(50) {
                self.sync_with_lock(&dir).await;
            }
            self.count_operation();
        }
    }

    fn draw_entry(&self, dir: &FsPath) -> FsPath {
        if dir.as_str() == PARTS_DIR && self.with_probability(50) {
            let part = self.shared.parts.get() + self.draw(0..2);
            return path(&format!("{dir}/part{part}"));
        }
        path(&format!("{dir}/{}", self.choose(&["x", "y", "z"])))
    }

    /// Looks up `path` through the cache. Returns whether its directory needs a sync.
    async fn stat(&self, cache: &Cache, path: &FsPath) -> bool {
        let read = self.start_read(path, false);
        let request = cache.request(path);
        for sent in 0..=MAX_REQUESTS {
            let sent_at = cache.clock.now();
            let step = cache.dirs.borrow_mut().lookup(request, sent_at);
            match step {
                Step::Hit(response) => return self.finish_lookup(&read, response, true),
                Step::Send(query) if sent < MAX_REQUESTS => {
                    if let Some(response) = self.send(cache, &query, sent_at).await {
                        return self.finish_lookup(&read, response, false);
                    }
                }
                Step::Send(_) | Step::Bypass => break,
            }
        }
        let response = self.query_as_reader(stat_query(path)).await;
        self.finish_lookup(&read, response, false)
    }

    /// Requests the id of `dir` from the cache, as a mount does for each path component. A burst of
    /// such calls makes the cache watch the location.
    async fn check_location(&self, cache: &Cache, dir: &FsPath) {
        let read = self.start_read(dir, false);
        let mut request = cache.request(dir);
        if cache.mutations.has(Mutation::LocationOutlivesLease) {
            request.started = Duration::ZERO;
        }
        for _ in 0..LOCATION_BURST {
            let sent_at = cache.clock.now();
            let step = cache.dirs.borrow_mut().directory_id(request, sent_at);
            let id = match step {
                Step::Hit(id) => id,
                Step::Send(query) => match self.send(cache, &query, sent_at).await {
                    Some(QueryResponse::Status(status)) if status.is_dir() => status.id,
                    _ => continue,
                },
                Step::Bypass => continue,
            };
            let mut checker = self.shared.cached_reads.borrow_mut();
            return checker.finish_location(&read, id);
        }
    }

    /// Looks up `path` on a server, which is often a follower. Returns whether its directory needs a sync.
    async fn stat_uncached(&self, path: &FsPath) -> bool {
        let read = self.start_read(path, false);
        let response = self.query_any_server(stat_query(path), 70).await;
        self.finish_lookup(&read, response, false)
    }

    /// Lists `dir` through the cache. Returns whether it needs a sync.
    async fn list_cached(&self, cache: &Cache, dir: &FsPath) -> bool {
        let read = self.start_read(dir, true);
        let request = cache.request(dir);
        for sent in 0..=MAX_REQUESTS {
            let sent_at = cache.clock.now();
            let step = cache.dirs.borrow_mut().list(request, sent_at);
            match step {
                Step::Hit(pages) => {
                    let pages = pages.iter().map(|page| page.statuses().collect());
                    self.finish_read(&read, pages.collect(), true);
                    return false;
                }
                Step::Send(query) if sent < MAX_REQUESTS => {
                    self.send(cache, &query, sent_at).await;
                }
                Step::Send(_) | Step::Bypass => break,
            }
        }
        let Some(page) = self.page(cache, dir, None, 1_000).await else {
            self.finish_read(&read, vec![Vec::new()], false);
            return false;
        };
        self.finish_read(&read, vec![page.entries.statuses().collect()], false);
        cache.insert_page(page);
        self.with_probability(30)
    }

    /// Decodes the previous page that this method fetched, and fetches another. Returns `false`.
    async fn fetch_late_page(&self, cache: &Cache, dir: &FsPath) -> bool {
        let page = self.page(cache, dir, None, 1_000).await;
        if let Some(previous) = cache.undecoded_page.replace(page) {
            cache.insert_page(previous);
        }
        false
    }

    async fn page(
        &self,
        cache: &Cache,
        dir: &FsPath,
        after: Option<String>,
        limit: usize,
    ) -> Option<FetchedPage> {
        let sent_at = cache.clock.now();
        let query = Query::List {
            path: dir.clone(),
            after: after.clone(),
            limit,
            guards: Vec::new(),
        };
        let QueryResponse::Page(page) = self.query_as_reader(query).await else {
            return None;
        };
        Some(FetchedPage {
            after,
            next: page.next,
            entries: Arc::new(page.entries),
            position: page.position,
            sent_at,
        })
    }

    /// Sends one of the cache's queries, and returns the result of its lookup if it has one.
    async fn send(&self, cache: &Cache, query: &Query, sent_at: Duration) -> Option<QueryResponse> {
        let response = self.query_as_reader(query.clone()).await;
        if self.with_probability(8) {
            // The task is descheduled, so the client's other task can overtake it.
            self.sleep(Duration::from_millis(self.draw(20..150))).await;
        }
        let fetches_page = matches!(&response, QueryResponse::Watched(watched)
            if watched.grant.as_ref().is_some_and(|it| it.fetch_page));
        let result = cache.record_response(query, response, sent_at);
        if let Query::Watch(watch) = query
            && let Some(dir) = watch.path.parent().filter(|_| fetches_page)
        {
            let after = cache.dirs.borrow().first_missing_page(&dir);
            // Small pages let a cached directory consist of several that were read at other times.
            if let Some(after) = after
                && let Some(page) = self.page(cache, &dir, after, 2).await
            {
                cache.insert_page(page);
            }
        }
        result
    }

    /// Runs a linearizable query with the readers' identity, usually on the leader.
    pub(super) async fn query_as_reader(&self, query: Query) -> QueryResponse {
        self.query_any_server(query, FOLLOWER_READ_PERCENT).await
    }

    /// Retries a query as a reader until it succeeds. `random_percent` of the attempts go to a
    /// random server instead of the leader.
    async fn query_any_server(&self, query: Query, random_percent: u64) -> QueryResponse {
        loop {
            let is_random = self.with_probability(random_percent);
            self.switch_server(self.shared.leader.get().filter(|_| !is_random));
            let server = self.state.borrow().server;
            let request = PortRequest::Query(server, scenario::reader(), query.clone());
            if let PortResponse::Queried(Ok(response)) = self.port.request(request).await {
                return response;
            }
            self.backoff().await;
        }
    }

    /// Syncs `dir` under its sync lock, so that the leader knows its age. Does nothing if the lock
    /// is unavailable.
    pub(super) async fn sync_with_lock(&self, dir: &FsPath) {
        let QueryResponse::Status(status) = self.query_as_reader(stat_query(dir)).await else {
            return;
        };
        let (Some(mount), Some(leader)) = (status.mount, self.shared.leader.get()) else {
            return;
        };
        let acquire = PortRequest::SyncLock(leader, LockRequest::Acquire(status.inode));
        let PortResponse::SyncLock(Some(SyncLockResult::Acquired { ticket, seen, .. })) =
            self.port.request(acquire).await
        else {
            return;
        };
        self.switch_server(Some(leader));
        let start = (seen, status.inode, mount);
        let outcome = self.merge_from_store(dir, None, start, Some(ticket)).await;
        let completion = SyncCompletion {
            complete: matches!(outcome, Some(Outcome::Merged(report)) if report.is_applied()),
            ..SyncCompletion::default()
        };
        let release = LockRequest::Release(ticket, completion);
        self.port
            .request(PortRequest::SyncLock(leader, release))
            .await;
    }

    fn start_read(&self, path: &FsPath, is_listing: bool) -> Read {
        let now = self.shared.lease_time.now();
        let checker = self.shared.cached_reads.borrow();
        checker.start(path, is_listing, now)
    }

    fn finish_read(&self, read: &Read, pages: Vec<Vec<FileStatus>>, is_hit: bool) {
        let mut checker = self.shared.cached_reads.borrow_mut();
        checker.finish(read, pages, is_hit);
    }

    /// Checks the result of a lookup. Returns whether the leader needs a sync to grant a lease.
    fn finish_lookup(&self, read: &Read, response: QueryResponse, is_hit: bool) -> bool {
        let is_expiring = |interval: SyncInterval, age: Option<Duration>| {
            let max_age = interval.max_age().unwrap_or(Duration::MAX);
            age.is_none_or(|age| age > max_age / 4 * 3)
        };
        let (status, needs_sync) = match response {
            QueryResponse::Status(status) => {
                let freshness = status.freshness.filter(|it| it.max_age().is_some());
                let needs_sync = freshness.is_some_and(|it| is_expiring(it.interval, it.age));
                (Some(status), needs_sync)
            }
            QueryResponse::Absent(absent) => (None, is_expiring(absent.interval, absent.age)),
            _ => (None, false),
        };
        self.finish_read(read, vec![Vec::from_iter(status)], is_hit);
        needs_sync && !is_hit
    }
}

pub(super) fn stat_query(path: &FsPath) -> Query {
    Query::Stat {
        path: path.clone(),
        guards: Vec::new(),
        headers: false,
    }
}
