//! A client's cache of directories, which serves lookups and listings without a request.
//!
//! The cache does no I/O and reads no clock: [`DirCache::lookup`] returns the query to send, and the
//! caller supplies the response. The metadata simulation therefore runs the same code as a client.
//! All times are readings of one monotonic clock that also advances while the host is suspended.
//!
//! A result is served only if all of these hold (see `docs/design/directory-cache.md`):
//! - The cached entry or page was read after the directory's last known change.
//! - A grant covers the name, so the leader watches the directory and its metadata is fresh.
//! - The mount's lease has the grant's epoch, and had not expired when the lookup started.
//!
//! The exception is `names.ttl`, whose rules are in `ttl`.

#![forbid(unsafe_code)]

mod dir;
mod ttl;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::entries::Entries;
use arustio_types::meta::query::Watched;
use arustio_types::meta::watch::{Epoch, ReadLease, WatchQuery, WatchScope};
use arustio_types::meta::{Guard, Query, QueryResponse};
use arustio_types::{FileId, FsPath, LogIndex, MountId};

pub use dir::header_bytes;
use dir::{Dir, Grant, Kind};
pub use ttl::LookupStart;

/// The number of lookups or listings in a directory from which the client watches it.
const USES_BEFORE_WATCH: u32 = 2;
/// The same number for a client that is changing the namespace. Programs such as `rm -r` look up a
/// few names in each directory before they change it, which would end the epoch for all readers.
const WRITER_USES_BEFORE_WATCH: u32 = 32;
/// How long a client counts as a writer after its last change.
const WRITER_PERIOD: Duration = Duration::from_secs(10);
/// The number of checks of a directory's location from which the client watches that. Most
/// directories need no such watch, because one for their entries includes it.
const MISSES_BEFORE_LOCATION_WATCH: u32 = 32;
/// How long a listing sends no watch after the leader has declined one.
const LISTING_WATCH_BACKOFF: Duration = Duration::from_secs(2);
/// The same delay for a directory whose `sync.interval` allows no cached listings.
const UNCACHED_LISTING_BACKOFF: Duration = Duration::from_secs(60);
/// The time without a use after which a full cache evicts a directory. Until then it admits nothing,
/// because LRU would evict each page of a large data set before the next epoch reads it.
const MAX_IDLE: Duration = Duration::from_secs(120);
/// The minimum time between two scans for evictable entries.
const EVICTION_INTERVAL: Duration = Duration::from_secs(30);

/// The cached directories of one client.
#[derive(Debug, Default)]
pub struct DirCache {
    capacity_bytes: usize,
    bytes: usize,
    dirs: BTreeMap<Box<str>, Dir>,
    /// The last epoch of each mount, and the end of its lease.
    leases: BTreeMap<MountId, (Epoch, Duration)>,
    last_eviction: Duration,
    last_change: Option<Duration>,
    ttl: ttl::State,
}

/// A lookup or a listing of `path`.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The path to look up or to list.
    pub path: &'a FsPath,
    /// Paths that must resolve to given file ids.
    pub guards: &'a [Guard],
    /// A time between the start of the application's call and its first request.
    pub started: Duration,
    /// Whether a cached file that [may be a link](arustio_types::meta::FileStatus::maybe_link) is an
    /// acceptable result. The leader may know more, because resolving a link is not a change.
    pub accepts_unresolved_link: bool,
    /// Whether a cached file that [needs a check](arustio_types::meta::FileStatus::needs_check) is an
    /// acceptable result. The leader may know that it is in bulk use by now.
    pub accepts_unchecked_file: bool,
}

/// How a [`Request`] continues.
#[derive(Debug)]
pub enum Step<T> {
    /// The cache has the result.
    Hit(T),
    /// The caller sends this query, passes the response to [`DirCache::record_response`], and
    /// repeats the request unless that returns a result.
    Send(Query),
    /// The caller queries the leader as it would without a cache.
    Bypass,
}

/// A page of a directory, and when it was read.
#[derive(Debug)]
pub struct FetchedPage {
    /// The name after which the page starts, or `None` for the first page.
    pub after: Option<String>,
    /// The name at which the page ends, or `None` for the last page.
    pub next: Option<String>,
    /// All entries between those names.
    pub entries: Arc<Entries>,
    /// The log index that the page reflects.
    pub position: LogIndex,
    /// A time before its request was sent.
    pub sent_at: Duration,
}

impl DirCache {
    /// Creates a cache that stops growing at about `capacity_bytes`. With zero, it caches nothing.
    pub fn new(capacity_bytes: usize) -> Self {
        Self {
            capacity_bytes,
            ..Self::default()
        }
    }

    /// Returns an estimate of the memory in use, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the response that a linearizable stat would get, or how to obtain it. A cached
    /// response is always within `sync.interval`, and has no headers.
    pub fn lookup(&mut self, request: Request<'_>, now: Duration) -> Step<QueryResponse> {
        let Some((parent, name)) = split(request.path) else {
            return Step::Bypass;
        };
        let min_uses = self.uses_before_watch(now);
        let has_capacity = self.admit(parent, now);
        let Some(dir) = self.dirs.get_mut(parent) else {
            return Step::Bypass;
        };
        let is_hot = dir.record_use(now) >= min_uses;
        let entry = dir.entry(name);
        let mut query = watch_query(request, WatchScope::Lookups);
        if entry.is_none() {
            // A watch costs the leader more than a stat, and its result would be discarded.
            if !has_capacity {
                return Step::Bypass;
            }
            dir.misses = dir.misses.saturating_add(1);
            query.misses = dir.misses;
        }
        let kind = entry
            .as_ref()
            .map_or(Kind::File, |it| Kind::of(it.as_ref()));
        if let Some(grant) = dir.grant(name, kind, now) {
            if let Some(entry) = entry
                && (request.accepts_unresolved_link
                    || !entry.as_ref().is_some_and(|it| it.maybe_link))
                && (request.accepts_unchecked_file
                    || kind != Kind::File
                    || !grant.checks_file(name))
                && grant.checks(request.guards, parent, entry.as_ref())
            {
                match check_lease(&self.leases, grant.lease, grant.until, request, now) {
                    Step::Hit(()) => {
                        return grant
                            .serve(name, entry, now)
                            .map_or(Step::Bypass, Step::Hit);
                    }
                    Step::Send(renewal) => return Step::Send(renewal),
                    Step::Bypass => {}
                }
            }
            (query.hits, query.distinct_files) = grant.take_demand();
        }
        if is_hot {
            Step::Send(Query::Watch(query))
        } else {
            Step::Bypass
        }
    }

    /// Returns the pages of a complete, fresh listing of a directory, or how to validate them.
    pub fn list(&mut self, request: Request<'_>, now: Duration) -> Step<Vec<Arc<Entries>>> {
        let path = request.path.as_str();
        let min_uses = self.uses_before_watch(now);
        let Some(dir) = self.dirs.get_mut(path) else {
            return Step::Bypass;
        };
        let is_hot = dir.record_use(now) >= min_uses;
        let Some(pages) = dir.all_pages() else {
            return Step::Bypass;
        };
        if let Some(grant) = &dir.listing
            && grant.checks(request.guards, path, None)
        {
            match check_lease(&self.leases, grant.lease, grant.until, request, now) {
                Step::Hit(()) => return Step::Hit(pages),
                Step::Send(renewal) => return Step::Send(renewal),
                Step::Bypass => {}
            }
        }
        if is_hot && now >= dir.next_listing_watch {
            Step::Send(Query::Watch(watch_query(request, WatchScope::Listing)))
        } else {
            Step::Bypass
        }
    }

    /// Returns the id of the directory at the request's path, or how to obtain it. Unlike a lookup,
    /// this hits while the directory or its parent is changing. It ignores guards and
    /// `sync.interval`, and does not count as demand.
    pub fn directory_id(&mut self, request: Request<'_>, now: Duration) -> Step<FileId> {
        let path = request.path.as_str();
        self.admit(path, now);
        let Some(dir) = self.dirs.get_mut(path) else {
            return Step::Bypass;
        };
        dir.last_use = now;
        if let Some(location) = dir.location {
            match check_lease(&self.leases, location.lease, location.until, request, now) {
                Step::Hit(()) => return Step::Hit(location.dir.into()),
                Step::Send(renewal) => return Step::Send(renewal),
                Step::Bypass => {}
            }
        }
        dir.location_misses += 1;
        if dir.location_misses < MISSES_BEFORE_LOCATION_WATCH {
            return Step::Bypass;
        }
        dir.location_misses = 0;
        Step::Send(Query::Watch(watch_query(request, WatchScope::Location)))
    }

    /// Records the response to the query of a [`Step::Send`], which was sent after `sent_at`. For
    /// the watch of a lookup or a location, returns the result of its stat.
    pub fn record_response(
        &mut self,
        query: &Query,
        response: QueryResponse,
        sent_at: Duration,
    ) -> Option<QueryResponse> {
        match (query, response) {
            (Query::RenewLease { .. }, QueryResponse::Lease(Some(lease))) => {
                self.record_lease(lease, sent_at);
                None
            }
            (Query::RenewLease { mount }, _) => {
                self.leases.remove(mount);
                None
            }
            (Query::Watch(query), response) if query.scope == WatchScope::Listing => {
                self.record_listing_watch(&query.path, &response, sent_at);
                None
            }
            (Query::Watch(query), QueryResponse::Watched(watched))
                if query.scope == WatchScope::Location =>
            {
                if let Some(grant) = Grant::for_directory(&watched, sent_at) {
                    self.update(query.path.as_str(), |dir| dir.record_location(&grant));
                    self.record_lease(grant.lease, sent_at);
                }
                Some(watched.response)
            }
            (Query::Watch(query), QueryResponse::Watched(watched)) => {
                self.record_lookup_watch(&query.path, &watched, sent_at);
                Some(watched.response)
            }
            (_, response) => Some(response),
        }
    }

    /// Returns the cursor of the first page of `dir` that is not cached, or `None` if all are.
    pub fn first_missing_page(&self, dir: &FsPath) -> Option<Option<String>> {
        self.dirs.get(dir.as_str())?.first_missing_page()
    }

    /// Caches a page from a linearizable listing, if there is capacity for it.
    pub fn insert_page(&mut self, page: FetchedPage) {
        let shared = page.entries.shared();
        let path = shared.dir().clone();
        if shared.mount().is_some() && self.admit(path.as_str(), page.sent_at) {
            self.update(path.as_str(), |dir| dir.insert_page(page));
        }
    }

    /// Returns whether a page would be admitted, so that a caller can skip copying it.
    pub fn has_capacity(&mut self, now: Duration) -> bool {
        if self.bytes >= self.capacity_bytes && now >= self.last_eviction + EVICTION_INTERVAL {
            self.last_eviction = now;
            self.dirs.retain(|_, dir| now < dir.last_use + MAX_IDLE);
            self.dirs
                .values_mut()
                .for_each(|dir| dir.evict_unusable(now));
            self.bytes = self.dirs.values().map(|dir| dir.bytes).sum();
        }
        self.bytes < self.capacity_bytes
    }

    fn record_lookup_watch(&mut self, path: &FsPath, watched: &Watched, sent_at: Duration) {
        let Some((parent, name)) = split(path) else {
            return;
        };
        let has_capacity = self.has_capacity(sent_at);
        self.update(parent, |dir| {
            dir.validate(watched, sent_at);
            dir.record_watch(name, watched, sent_at, has_capacity);
        });
        if let Some(grant) = &watched.grant {
            self.record_lease(grant.lease, sent_at);
        }
    }

    fn record_listing_watch(&mut self, path: &FsPath, response: &QueryResponse, sent_at: Duration) {
        let watched = match response {
            QueryResponse::Watched(watched) => Some(&**watched),
            _ => None,
        };
        self.update(path.as_str(), |dir| {
            dir.listing = watched.and_then(|watched| Grant::for_directory(watched, sent_at));
            if dir.listing.is_none() {
                let is_never_granted = watched.is_some_and(|it| {
                    matches!(&it.response, QueryResponse::Status(dir)
                        if dir.freshness.is_some_and(|it| it.checks_each_use()))
                });
                let backoff = if is_never_granted {
                    UNCACHED_LISTING_BACKOFF
                } else {
                    LISTING_WATCH_BACKOFF
                };
                dir.next_listing_watch = sent_at + backoff;
            }
            if let Some(watched) = watched {
                dir.validate(watched, sent_at);
            }
        });
        if let Some(grant) = watched.and_then(|watched| watched.grant.as_ref()) {
            self.record_lease(grant.lease, sent_at);
        }
    }

    fn record_lease(&mut self, lease: ReadLease, sent_at: Duration) {
        let new = (lease.epoch, sent_at + lease.duration);
        let known = self.leases.entry(lease.mount).or_insert(new);
        *known = new.max(*known);
    }

    fn uses_before_watch(&self, now: Duration) -> u32 {
        match self.last_change {
            Some(at) if now < at + WRITER_PERIOD => WRITER_USES_BEFORE_WATCH,
            _ => USES_BEFORE_WATCH,
        }
    }

    /// Returns whether there is capacity for more. If so, the directory `path` is in the cache.
    fn admit(&mut self, path: &str, now: Duration) -> bool {
        let has_capacity = self.has_capacity(now);
        if has_capacity && !self.dirs.contains_key(path) {
            let dir = Dir::new(path, now);
            self.bytes += dir.bytes;
            self.dirs.insert(path.into(), dir);
        }
        has_capacity
    }

    /// Calls `change` if the directory `path` is cached, and accounts for its new size.
    fn update(&mut self, path: &str, change: impl FnOnce(&mut Dir)) {
        if let Some(dir) = self.dirs.get_mut(path) {
            self.bytes -= dir.bytes;
            change(dir);
            self.bytes += dir.bytes;
        }
    }
}

/// Returns whether `request` may use a grant that came with `lease` and lasts until `grant_until`,
/// or could after a renewal.
///
/// The call takes effect at an instant at which the lease was valid. A renewal that was sent during
/// the call therefore suffices however late its response arrives.
fn check_lease(
    leases: &BTreeMap<MountId, (Epoch, Duration)>,
    lease: ReadLease,
    grant_until: Duration,
    request: Request<'_>,
    now: Duration,
) -> Step<()> {
    let ReadLease { mount, epoch, .. } = lease;
    match leases.get(&mount) {
        Some((current, until)) if *current == epoch && now < grant_until => {
            if request.started <= *until {
                Step::Hit(())
            } else {
                Step::Send(Query::RenewLease { mount })
            }
        }
        _ => Step::Bypass,
    }
}

fn watch_query(request: Request<'_>, scope: WatchScope) -> WatchQuery {
    WatchQuery {
        path: request.path.clone(),
        guards: request.guards.to_vec(),
        scope,
        hits: 0,
        distinct_files: 0,
        misses: 0,
    }
}

/// Returns the parent and the name of `path`, or `None` for the root.
fn split(path: &FsPath) -> Option<(&str, &str)> {
    (!path.is_root()).then(|| split_text(path.as_str()))
}

/// Splits an absolute path at its last slash. The root is the entry `""` of itself.
fn split_text(path: &str) -> (&str, &str) {
    match path.rsplit_once('/').unwrap_or_default() {
        ("", name) => ("/", name),
        parts => parts,
    }
}
