//! Sync locks and last-sync times: when each entry, directory and key range was last checked
//! against its store, and which client checks what next. See `docs/design/lookup.md`.
//!
//! This is soft state on one metadata server. It is bounded and not replicated, and losing it costs
//! an extra request to the store but never causes a wrong response. Syncs are single-flight: one
//! runs per directory (or entry) and interval, and other callers wait for its result. A lock that
//! is neither renewed nor released times out and passes to the next caller.
//!
//! The age of cached metadata is measured from the start of the sync that fetched it. A read that has
//! to be current names its own start instead of a maximum age, and shares any sync that started later.
//!
//! Lock tickets are random, so that a late release of a lock granted by a previous leader cannot
//! release another client's lock on the current leader.
//!
//! The caller supplies the time: a monotonic clock for ages, and a wall clock for display.
//!
//! - `locks` grants the locks, and holds the records of entries and directories.
//! - `ranges` holds the records of key ranges.
//! - `demand` measures how a mount is being read, and `bulk` which files a job is opening.
//! - `pages` remembers where large listings can be split.
//! - `ages` finds the records that cover a path.
//! - `coverage` determines how long a client can use a directory without the leader.
//! - `expiry` ends syncs early when a read has found an external change.
//! - `plan` decides whether a client checks one entry or lists its neighbors too.

mod ages;
mod bulk;
mod coverage;
#[cfg(test)]
mod current_tests;
mod demand;
mod expiry;
mod locks;
mod pages;
mod plan;
mod ranges;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod workload_tests;

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::meta::status::is_within;
use arustio_types::meta::sync::{
    LookupKind, MAX_PAGE_STARTS, PathRange, SyncCompletion, SyncInstant, SyncLockResult, SyncPlan,
    SyncRequest, SyncSince, SyncTarget,
};
use arustio_types::{FsPath, InodeId, LogIndex, MountId, Timestamp};

use lru::LruCache;
use parking_lot::Mutex;

use bulk::{MountOpens, UnitOpens};
use demand::{Demand, Misses, ScanBudget, WorkingSet};
use expiry::Discoveries;
use locks::{Lock, Locks};
use pages::DirPages;
use ranges::{MIN_FULL_RANGE_KEYS, Ranges};

/// How many more units of bulk use than entries are tracked. Each takes about 100 bytes.
const UNITS_PER_ENTRY: NonZeroUsize = NonZeroUsize::new(4).unwrap();

/// The capacity and timeouts of a [`SyncTable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncLimits {
    /// The maximum number of directories and entries in the table. The least recently used are
    /// evicted.
    pub max_entries: usize,
    /// The maximum memory for the key ranges of all mounts, in bytes. A range of 1,000 keys takes
    /// about 500 bytes. The oldest ranges of the mount that has the most are evicted.
    pub max_range_bytes: usize,
    /// How long a sync lock (one client's exclusive right to refresh a path from the object store)
    /// stays valid if its holder does not renew it.
    pub lock_timeout: Duration,
    /// How long a client waits before it retries when another client is already refreshing the same
    /// path from the object store.
    pub retry_delay: Duration,
}

impl Default for SyncLimits {
    fn default() -> Self {
        Self {
            max_entries: 1 << 16,
            max_range_bytes: 24 << 20,
            lock_timeout: Duration::from_secs(5),
            retry_delay: Duration::from_millis(20),
        }
    }
}

/// A point in time, read from both the monotonic clock and the wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncTime {
    /// The monotonic time since an arbitrary start, used to compute ages.
    pub elapsed: Duration,
    /// The wall-clock time, used for display.
    pub wall: Timestamp,
}

/// Tracks when each directory or entry was last synced (refreshed from the object store), and which
/// client holds the lock to sync it now.
#[derive(Debug)]
pub struct SyncTable {
    limits: SyncLimits,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    locks: Locks,
    discoveries: Discoveries,
    mounts: HashMap<MountId, MountState>,
    unit_opens: UnitOpens,
    dir_pages: DirPages,
}

/// The listed key ranges of one mount, and the demand for its metadata.
#[derive(Debug, Default)]
struct MountState {
    ranges: Ranges,
    misses: Misses,
    budget: ScanBudget,
    working_set: WorkingSet,
    opens: MountOpens,
    /// The ranges that are being listed, with the tickets of their locks.
    scans: Vec<(u64, PathRange)>,
    /// Whether the store cannot list ranges, so that directories take their role.
    lists_by_directory: bool,
}

/// A completed sync of an entry, a directory or a key range.
#[derive(Debug, Clone, Copy)]
struct Record {
    started: SyncTime,
    /// When the sync was reported. A query that started earlier may not reflect it.
    reported_at: Duration,
    /// The applied log index at that time.
    applied: LogIndex,
    ticket: u64,
    keys: usize,
    /// Whether the store has listed keys that are not valid paths.
    has_unusable: bool,
    demand: Demand,
}

impl Record {
    fn new(lock: &Lock, applied: LogIndex, now: SyncTime) -> Self {
        Self {
            started: lock.started,
            reported_at: now.elapsed,
            applied,
            ticket: lock.ticket,
            keys: 0,
            has_unusable: false,
            demand: Demand::default(),
        }
    }

    fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.started.elapsed)
    }

    fn is_fresh(&self, max_age: Option<Duration>, now: Duration) -> bool {
        max_age.is_none_or(|max_age| is_within(Some(self.age(now)), max_age))
    }
}

/// Selects the syncs that are recent enough for a request.
#[derive(Debug, Clone, Copy)]
enum Recency {
    MaxAge(Option<Duration>),
    /// Those that started at this time or later.
    Since(Duration),
}

impl Recency {
    fn accepts(self, record: &Record, now: Duration) -> bool {
        match self {
            Self::MaxAge(max_age) => record.is_fresh(max_age, now),
            Self::Since(start) => record.started.elapsed >= start,
        }
    }
}

impl SyncTable {
    /// Creates an empty table. `seed` seeds the RNG for the tickets that identify lock holders, and
    /// must differ for every server and every run.
    pub fn new(limits: SyncLimits, seed: u64) -> Self {
        let max_entries = NonZeroUsize::new(limits.max_entries).unwrap_or(NonZeroUsize::MIN);
        Self {
            limits,
            inner: Mutex::new(Inner {
                locks: Locks::new(limits, seed),
                discoveries: Discoveries::new(max_entries),
                unit_opens: LruCache::sparse(max_entries.saturating_mul(UNITS_PER_ENTRY)),
                dir_pages: DirPages::default(),
                mounts: HashMap::new(),
            }),
        }
    }

    /// Acquires the sync lock for the request's target, which is in `mount`, or renews it if the
    /// request has the holder's ticket. Returns without the lock if the last sync is recent enough
    /// or another client is syncing the target.
    ///
    /// `applied` is the log index that this server has applied. The holder passes it as `seen` with
    /// its store listing, so that later changes are not overwritten.
    pub fn acquire(
        &self,
        mount: MountId,
        request: &SyncRequest,
        applied: LogIndex,
        now: SyncTime,
    ) -> SyncLockResult {
        let mut inner = self.inner.lock();
        let at = inner.discoveries.instant(now.elapsed);
        let recency = inner.recency(request);
        let granted = if let Some(ticket) = request.keep {
            let is_renewed = inner.renew(request, ticket, applied, now);
            inner.evict_ranges(self.limits.max_range_bytes);
            is_renewed.then_some((ticket, SyncPlan::Target))
        } else if let Some(record) = inner.fresh_record(mount, request, recency, now.elapsed) {
            return SyncLockResult::Fresh {
                checked_at: record.started.wall,
                has_unusable: record.has_unusable,
            };
        } else {
            inner.grant(mount, request, now)
        };
        match granted {
            Some((ticket, plan)) => SyncLockResult::Acquired {
                ticket,
                seen: applied,
                plan,
                at,
            },
            None => SyncLockResult::Busy {
                retry_in: self.limits.retry_delay,
                at,
            },
        }
    }

    /// Releases the sync lock that `ticket` identifies, and records the start of a complete sync as
    /// its target's last sync time. Does nothing if the lock has passed to another client.
    pub fn finish(
        &self,
        ticket: u64,
        completion: &SyncCompletion,
        applied: LogIndex,
        now: SyncTime,
    ) {
        let Inner {
            locks,
            mounts,
            dir_pages,
            ..
        } = &mut *self.inner.lock();
        let listed_dir = locks
            .target_of(ticket)
            .filter(|it| it.name.is_none())
            .map(|it| it.dir);
        let Some((lock, entry)) = locks.release(ticket) else {
            return;
        };
        if completion.complete {
            entry.record_sync(Record {
                keys: completion.keys,
                has_unusable: completion.has_unusable,
                ..Record::new(&lock, applied, now)
            });
            if let Some(dir) = listed_dir {
                dir_pages.record(dir, lock.page_starts, completion.keys);
            }
        }
        let Some(lookup) = lock
            .lookup
            .filter(|it| it.unit.is_some() && !lock.is_for_neighbors)
        else {
            return;
        };
        let misses = &mut mounts.entry(lock.mount).or_default().misses;
        let is_small = completion.complete && completion.keys < MIN_FULL_RANGE_KEYS;
        if completion.found_directory {
            misses.remove(lookup.path.as_str());
        } else if lookup.kind == LookupKind::Listing && is_small {
            misses.add(&PathRange::under(&lookup.path).from, now.elapsed);
        }
    }

    /// Records that the sync of `ticket` has also checked `target`, which is under its own.
    pub fn record_entry(&self, ticket: u64, target: &SyncTarget, applied: LogIndex, now: SyncTime) {
        let locks = &mut self.inner.lock().locks;
        let dir = locks.target_of(ticket).map(|own| own.dir);
        if let Some(lock) = dir.and_then(|dir| locks.held_in(dir, ticket)) {
            let record = Record::new(lock, applied, now);
            locks.entry(target).record_sync(record);
        }
    }

    /// Expires the listings and missing names at and below `dir`, including those of syncs in flight
    /// other than `ticket`. Call it before proposing a merge that adds a name to `dir`, so that no
    /// client can see the name first.
    pub fn record_discovery(
        &self,
        mount: MountId,
        dir: &FsPath,
        ticket: Option<u64>,
        applied: LogIndex,
        now: Duration,
    ) {
        let discoveries = &mut self.inner.lock().discoveries;
        discoveries.add(mount, dir, ticket, applied, now);
    }

    /// Records that a read has found the file `path` replaced or deleted, which expires the files of its
    /// class in its directory.
    pub fn record_replacement(&self, mount: MountId, path: &FsPath, now: Duration) {
        let discoveries = &mut self.inner.lock().discoveries;
        discoveries.add_replacement(mount, path, now);
    }

    /// Returns the time `now` as a client can pass it back in [`SyncRequest::since`].
    pub fn instant(&self, now: Duration) -> SyncInstant {
        self.inner.lock().discoveries.instant(now)
    }

    /// Expires all listings and missing names if the Raft term has changed, because another leader
    /// may have discovered names. Call it before [`Self::acquire`] and [`Self::add_ages`].
    pub fn enter_term(&self, term: u64, applied: LogIndex, now: Duration) {
        self.inner.lock().discoveries.enter_term(term, applied, now);
    }

    /// Returns the directory of the lock that `ticket` holds, or `None` if it holds none.
    pub fn locked_dir(&self, ticket: u64) -> Option<InodeId> {
        self.inner
            .lock()
            .locks
            .target_of(ticket)
            .map(|target| target.dir)
    }
}

impl Inner {
    fn recency(&self, request: &SyncRequest) -> Recency {
        match request.since {
            None => Recency::MaxAge(request.max_age),
            Some(SyncSince::Request) => Recency::Since(Duration::MAX),
            Some(SyncSince::Instant(start)) => Recency::Since(self.discoveries.time_of(start)),
        }
    }

    /// Grants a lock for `request`, and returns its ticket and plan. Returns `None` if the caller
    /// has to wait for another client.
    fn grant(
        &mut self,
        mount: MountId,
        request: &SyncRequest,
        now: SyncTime,
    ) -> Option<(u64, SyncPlan)> {
        if self.locks.holder(&request.target, now.elapsed).is_some() {
            return None;
        }
        let mut plan = self.plan(mount, request, now.elapsed)?;
        if let (SyncPlan::Target, None, Some(lookup)) =
            (&plan, &request.target.name, &request.lookup)
            && let Some(starts) = self.page_starts(mount, request.target.dir, lookup)
        {
            plan = SyncPlan::Pages { starts };
        }
        let target = match plan {
            SyncPlan::Directory { .. } => SyncTarget::directory(request.target.dir),
            _ => request.target.clone(),
        };
        let lock = self.locks.grant(&target, mount, now);
        lock.lookup.clone_from(&request.lookup);
        lock.is_for_neighbors = matches!(plan, SyncPlan::Directory { .. } | SyncPlan::Range { .. });
        if let SyncPlan::Range {
            range, following, ..
        } = &plan
        {
            let mut all = range.clone();
            all.to.clone_from(&following.last().unwrap_or(range).to);
            let state = self.mounts.entry(mount).or_default();
            state.scans.push((lock.ticket, all));
        }
        Some((lock.ticket, plan))
    }

    /// Renews the lock that `ticket` holds, and records its progress. Returns `false` if the caller
    /// no longer holds it, or if newer syncs have covered the directory that it lists.
    fn renew(
        &mut self,
        request: &SyncRequest,
        ticket: u64,
        applied: LogIndex,
        now: SyncTime,
    ) -> bool {
        let dir = request.target.dir;
        let Some(lock) = self.locks.held_in(dir, ticket) else {
            return false;
        };
        let record = Record {
            has_unusable: request.progress.has_unusable,
            ..Record::new(lock, applied, now)
        };
        let ranges = &mut self.mounts.entry(lock.mount).or_default().ranges;
        // A recursive sync of a parent overtakes the holder without taking its lock.
        let is_newer = |other: &Record| {
            other.ticket != ticket && other.started.elapsed > record.started.elapsed
        };
        if let Some(lookup) = lock
            .lookup
            .as_ref()
            .filter(|it| it.kind == LookupKind::Listing)
            && ranges.oldest_under(&lookup.path, is_newer).is_ok()
        {
            return false;
        }
        lock.renewed_at = now.elapsed;
        lock.paused = request.paused;
        for listed in &request.progress.ranges {
            let mut record = Record {
                keys: listed.keys,
                ..record
            };
            let delay = listed.delay.min(record.age(now.elapsed));
            record.started.elapsed += delay;
            record.started.wall = record.started.wall.plus(delay);
            ranges.insert(&listed.range, record);
        }
        if let Some(children) = &request.progress.children {
            if let Some(to) = &children.to
                && lock.page_starts.len() < MAX_PAGE_STARTS
                && lock.page_starts.last().is_none_or(|last| last < to)
            {
                lock.page_starts.push(to.clone());
            }
            let entry = self.locks.entry(&SyncTarget::directory(dir));
            entry.partial_listing = Some(Box::new((children.clone(), record)));
        }
        true
    }

    fn evict_ranges(&mut self, max_bytes: usize) {
        while self.range_bytes() > max_bytes {
            let all = self.mounts.values_mut().map(|state| &mut state.ranges);
            if let Some(largest) = all.max_by_key(|ranges| ranges.bytes()) {
                largest.evict_oldest();
            }
        }
    }

    fn range_bytes(&self) -> usize {
        self.mounts.values().map(|state| state.ranges.bytes()).sum()
    }
}
