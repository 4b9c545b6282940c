//! Sync locks and last-sync times: which client may sync a directory or entry with its store, and
//! when it was last synced (L4, R3).
//!
//! This is soft state on one metadata server. It is bounded and not replicated, and losing it costs
//! an extra request to the store but never causes a wrong response. Syncs are single-flight: one
//! runs per directory (or entry) and interval, and other callers wait for its result. A lock that
//! is neither renewed nor released times out and passes to the next caller.
//!
//! The age of cached metadata is measured from the start of the sync that fetched it. A caller that
//! has waited, and needs a sync that started no earlier than its own request, adds its waiting time
//! to the maximum age.
//!
//! Lock tickets are random, so that a late release of a lock granted by a previous leader cannot
//! release another client's lock on the current leader.
//!
//! The caller supplies the time: a monotonic clock for ages, and a wall clock for display.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::time::Duration;

use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::{InodeId, LogIndex, Timestamp};
use lru::LruCache;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// The number of directories that are recorded per acquisition of the table's mutex.
const MAX_DIRS_PER_BATCH: usize = 1_024;

/// The capacity and timeouts of a [`SyncTable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncLimits {
    /// The maximum number of directories and entries in the table. The least recently used are
    /// evicted.
    pub max_entries: usize,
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
            max_entries: 1 << 17,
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
    /// The lock and last sync time of each tracked directory or entry, ordered so that a directory
    /// and its entries are adjacent.
    entries: BTreeMap<SyncTarget, Entry>,
    /// The tracked directories and entries ordered by last use, for LRU eviction.
    lru: LruCache<SyncTarget, ()>,
    tickets: HashMap<u64, SyncTarget>,
    rng: StdRng,
}

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    last_sync: Option<SyncTime>,
    lock: Option<SyncLock>,
}

#[derive(Debug, Clone, Copy)]
struct SyncLock {
    ticket: u64,
    started: SyncTime,
    /// The monotonic time at which the holder last acquired or renewed the lock.
    renewed_at: Duration,
    /// Whether the lock's holder has paused its work. A paused holder loses the lock as soon as
    /// another client requests it.
    paused: bool,
}

impl SyncTable {
    /// Creates an empty table. `seed` seeds the RNG for the tickets that identify lock holders, and
    /// must differ for every server and every run.
    pub fn new(limits: SyncLimits, seed: u64) -> Self {
        Self {
            limits,
            inner: Mutex::new(Inner {
                entries: BTreeMap::new(),
                lru: LruCache::unbounded(),
                tickets: HashMap::new(),
                rng: StdRng::seed_from_u64(seed),
            }),
        }
    }

    /// Acquires the sync lock (the exclusive right to refresh a directory or entry from the store)
    /// for the request's target, or renews it if the request has the holder's ticket. Returns
    /// without the lock if the last sync is recent enough or another client holds it.
    ///
    /// `applied` is the log index that this server has applied. The holder passes it as `seen` with
    /// its store listing, so that later changes are not overwritten.
    pub fn acquire(
        &self,
        request: &SyncRequest,
        applied: LogIndex,
        now: SyncTime,
    ) -> SyncLockResult {
        let mut inner = self.inner.lock();
        if let Some(ticket) = request.keep {
            return inner.renew(request, ticket, applied, now);
        }
        if let Some(last_sync) = inner.last_sync(&request.target) {
            let age = now.elapsed.saturating_sub(last_sync.elapsed);
            // `max_age` is inclusive, but zero forces a sync even within the same clock tick.
            let fresh = request
                .max_age
                .is_none_or(|max| !max.is_zero() && age <= max);
            if fresh {
                inner.touch(&request.target);
                return SyncLockResult::Fresh {
                    checked_at: last_sync.wall,
                };
            }
        }
        let lock = inner.entries.get(&request.target).and_then(|e| e.lock);
        if let Some(lock) = lock {
            let since_renewal = now.elapsed.saturating_sub(lock.renewed_at);
            if since_renewal < self.limits.lock_timeout && !lock.paused {
                let remaining = self.limits.lock_timeout - since_renewal;
                return SyncLockResult::Busy {
                    retry_in: remaining.min(self.limits.retry_delay),
                };
            }
            inner.tickets.remove(&lock.ticket);
        }
        let ticket = inner.grant(&request.target, now);
        inner.evict(self.limits.max_entries);
        SyncLockResult::Acquired {
            ticket,
            seen: applied,
        }
    }

    /// Releases the sync lock (the exclusive right to refresh a path from the store) that `ticket`
    /// identifies. If `succeeded` is `true`, records the start time of the refresh as the path's
    /// last sync time. Does nothing if the lock has passed to another client.
    pub fn finish(&self, ticket: u64, succeeded: bool) {
        let mut inner = self.inner.lock();
        let Some(target) = inner.tickets.remove(&ticket) else {
            return;
        };
        if let Some(entry) = inner.entries.get_mut(&target)
            && let Some(lock) = entry.lock.filter(|lock| lock.ticket == ticket)
        {
            entry.lock = None;
            if succeeded {
                entry.last_sync = Some(lock.started);
            }
        }
    }

    /// Returns the directory of the lock that `ticket` holds, or `None` if it holds none.
    pub fn locked_dir(&self, ticket: u64) -> Option<InodeId> {
        self.inner
            .lock()
            .tickets
            .get(&ticket)
            .map(|target| target.dir)
    }

    /// Marks the subdirectories in `below` as refreshed from the object store by a recursive sync,
    /// as if each had been synced individually. `ticket` identifies the lock of that sync. Must be
    /// called before [`Self::finish`].
    pub fn record_synced_subdirs(&self, ticket: u64, below: &[InodeId]) {
        // Release the mutex between batches, so that other requests do not wait long.
        for batch in below.chunks(MAX_DIRS_PER_BATCH) {
            let mut inner = self.inner.lock();
            let Some(started) = inner.held_lock(ticket).map(|lock| lock.started) else {
                return;
            };
            for dir in batch {
                inner.record_dir_sync(*dir, started);
            }
            inner.evict(self.limits.max_entries);
        }
    }

    /// Returns when the entry `name` in `dir` was last refreshed from the object store, either
    /// individually or as part of the whole directory. If `name` is `None`, returns when the
    /// directory was last refreshed. The time is the start of the refresh, or `None` if no refresh
    /// is recorded.
    pub fn checked_at(&self, dir: InodeId, name: Option<&str>) -> Option<Timestamp> {
        let name = name.map(str::to_owned);
        let last_sync = self.inner.lock().last_sync(&SyncTarget { dir, name });
        last_sync.map(|last_sync| last_sync.wall)
    }

    /// Returns the start time of the last sync that covered `name` in `dir`, and its age at `now`.
    /// Returns `None` if no sync is recorded.
    pub fn last_sync_and_age(
        &self,
        dir: InodeId,
        name: &str,
        now: SyncTime,
    ) -> Option<(Timestamp, Duration)> {
        let name = Some(name.to_owned());
        let target = SyncTarget { dir, name };
        let mut inner = self.inner.lock();
        let last_sync = inner.last_sync(&target)?;
        // Count this as a use for LRU eviction, because the client that gets this result need not
        // request the lock.
        inner.touch(&target);
        let age = now.elapsed.saturating_sub(last_sync.elapsed);
        Some((last_sync.wall, age))
    }

    /// Returns `true` if the table tracks any individual entry of `dir`. If it returns `false`, the
    /// directory's own last sync time applies to all its entries.
    pub fn has_child_entries(&self, dir: InodeId) -> bool {
        let dir_target = SyncTarget { dir, name: None };
        let inner = self.inner.lock();
        let after_dir = (Bound::Excluded(dir_target), Bound::Unbounded);
        let next = inner.entries.range(after_dir).next();
        next.is_some_and(|(next, _)| next.dir == dir)
    }

    /// Removes the last sync time and the lock of `target`, for example after a command has changed
    /// its entries.
    pub fn invalidate(&self, target: &SyncTarget) {
        self.inner.lock().remove(target);
    }

    /// Returns the number of directories and entries in the table.
    pub fn len(&self) -> usize {
        self.inner.lock().entries.len()
    }

    /// Returns `true` if the table is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Inner {
    /// Returns the start time of the last sync that covered `target`. A sync of a whole directory
    /// covers each of its entries.
    fn last_sync(&self, target: &SyncTarget) -> Option<SyncTime> {
        let dir = target.dir;
        let name = None;
        let syncs = [&SyncTarget { dir, name }, target];
        let syncs = syncs
            .into_iter()
            .filter_map(|sync_target| self.entries.get(sync_target)?.last_sync);
        syncs.max_by_key(|last_sync| last_sync.elapsed)
    }

    /// Returns the lock that `ticket` holds, or `None` if it was released or has passed to another
    /// client.
    fn held_lock(&self, ticket: u64) -> Option<SyncLock> {
        let entry = self.entries.get(self.tickets.get(&ticket)?)?;
        entry.lock.filter(|lock| lock.ticket == ticket)
    }

    /// Records a sync of all of `dir` that began at `started`, unless a newer sync is already
    /// recorded.
    fn record_dir_sync(&mut self, dir: InodeId, started: SyncTime) {
        let target = SyncTarget { dir, name: None };
        let entry = self.entries.entry(target.clone()).or_default();
        let newer = entry
            .last_sync
            .filter(|known| known.elapsed > started.elapsed);
        entry.last_sync = newer.or(Some(started));
        self.touch(&target);
    }

    fn touch(&mut self, target: &SyncTarget) {
        if self.entries.contains_key(target) {
            self.lru.put(target.clone(), ());
        }
    }

    fn grant(&mut self, target: &SyncTarget, now: SyncTime) -> u64 {
        let ticket = self.rng.random();
        let entry = self.entries.entry(target.clone()).or_default();
        entry.lock = Some(SyncLock {
            ticket,
            started: now,
            renewed_at: now.elapsed,
            paused: false,
        });
        self.tickets.insert(ticket, target.clone());
        self.touch(target);
        ticket
    }

    /// Renews the lock that `ticket` holds for refreshing a path from the store. Returns `Busy` if
    /// the caller no longer holds it, or if a newer sync has covered the path.
    fn renew(
        &mut self,
        request: &SyncRequest,
        ticket: u64,
        seen: LogIndex,
        now: SyncTime,
    ) -> SyncLockResult {
        let last_sync = self.last_sync(&request.target);
        let lock = self
            .entries
            .get_mut(&request.target)
            .and_then(|entry| entry.lock.as_mut());
        // A recursive sync of a parent overtakes the holder without taking its lock.
        let is_newest =
            |lock: &SyncLock| last_sync.is_none_or(|synced| synced.elapsed <= lock.started.elapsed);
        match lock.filter(|lock| lock.ticket == ticket && is_newest(lock)) {
            Some(lock) => {
                lock.renewed_at = now.elapsed;
                lock.paused = request.paused;
                SyncLockResult::Acquired { ticket, seen }
            }
            None => SyncLockResult::Busy {
                retry_in: Duration::ZERO,
            },
        }
    }

    fn evict(&mut self, limit: usize) {
        while self.entries.len() > limit.max(1) {
            let Some((oldest, ())) = self.lru.pop_lru() else {
                return;
            };
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, target: &SyncTarget) {
        if let Some(entry) = self.entries.remove(target) {
            self.lru.pop(target);
            if let Some(lock) = entry.lock {
                self.tickets.remove(&lock.ticket);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> SyncTime {
        SyncTime {
            elapsed: Duration::from_millis(millis),
            wall: Timestamp::from_millis(1_000_000 + i64::try_from(millis).unwrap()),
        }
    }

    fn request(dir: u64, name: Option<&str>, max_age: Option<u64>) -> SyncRequest {
        SyncRequest {
            target: SyncTarget {
                dir: InodeId::new(dir),
                name: name.map(str::to_owned),
            },
            max_age: max_age.map(Duration::from_millis),
            keep: None,
            paused: false,
        }
    }

    fn ticket(lock: &SyncLockResult) -> u64 {
        match lock {
            SyncLockResult::Acquired { ticket, .. } => *ticket,
            other => panic!("expected to acquire the lock, got {other:?}"),
        }
    }

    #[test]
    fn l4_a_paused_holder_keeps_the_lock_only_until_another_client_requests_it() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let acquire = |keep, paused| {
            let request = SyncRequest {
                keep,
                paused,
                ..request(5, None, Some(60_000))
            };
            table.acquire(&request, LogIndex::new(9), at(0))
        };
        let first = ticket(&acquire(None, false));
        acquire(Some(first), true);
        acquire(Some(first), false);
        assert!(matches!(acquire(None, false), SyncLockResult::Busy { .. }));

        acquire(Some(first), true);
        let second = ticket(&acquire(None, false));
        table.finish(first, true);
        assert!(matches!(acquire(None, false), SyncLockResult::Busy { .. }));

        acquire(Some(second), true);
        table.finish(second, true);
        assert!(matches!(acquire(None, false), SyncLockResult::Fresh { .. }));
    }

    #[test]
    fn l2_a_lock_is_not_renewed_after_a_newer_sync_of_a_parent() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let acquire = |dir, keep, now| {
            let request = SyncRequest {
                keep,
                ..request(dir, None, Some(0))
            };
            table.acquire(&request, LogIndex::new(9), at(now))
        };
        let child = ticket(&acquire(5, None, 0));
        let parent = ticket(&acquire(4, None, 10));
        assert_eq!(ticket(&acquire(5, Some(child), 20)), child);
        table.record_synced_subdirs(parent, &[InodeId::new(5)]);
        assert!(matches!(
            acquire(5, Some(child), 30),
            SyncLockResult::Busy { .. }
        ));
    }

    #[test]
    fn l4_one_client_syncs_and_the_others_wait_for_its_result() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let acquire =
            |now| table.acquire(&request(5, None, Some(60_000)), LogIndex::new(9), at(now));
        let first = acquire(0);
        assert!(matches!(first, SyncLockResult::Acquired { seen, .. } if seen == LogIndex::new(9)));
        assert!(matches!(acquire(1), SyncLockResult::Busy { .. }));
        table.finish(ticket(&first), true);
        assert!(
            matches!(acquire(2), SyncLockResult::Fresh { checked_at } if checked_at == at(0).wall)
        );
        assert!(matches!(acquire(60_001), SyncLockResult::Acquired { .. }));
    }

    #[test]
    fn l4_a_failed_or_timed_out_sync_releases_the_lock() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let acquire =
            |now| table.acquire(&request(5, Some("a"), Some(1)), LogIndex::new(1), at(now));
        let first = acquire(0);
        table.finish(ticket(&first), false);
        let second = acquire(1);
        assert!(matches!(acquire(5_000), SyncLockResult::Busy { .. }));
        let third = acquire(5_001);
        table.finish(ticket(&second), true);
        assert!(matches!(acquire(5_002), SyncLockResult::Busy { .. }));
        table.finish(ticket(&third), true);
        assert_eq!(
            table.checked_at(InodeId::new(5), Some("a")),
            Some(at(5_001).wall)
        );
    }

    #[test]
    fn l4_a_lock_is_held_as_long_as_its_holder_renews_it() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let acquire = |now| table.acquire(&request(5, None, Some(1)), LogIndex::new(1), at(now));
        let renew = |held_ticket, now| {
            let request = SyncRequest {
                keep: Some(held_ticket),
                ..request(5, None, Some(0))
            };
            table.acquire(&request, LogIndex::new(1), at(now))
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
    fn l4_a_ticket_from_the_previous_leader_releases_no_other_lock() {
        let [before, now] = [1, 2].map(|seed| SyncTable::new(SyncLimits::default(), seed));
        let acquire = |table: &SyncTable, moment| {
            table.acquire(&request(5, None, Some(1)), LogIndex::new(1), at(moment))
        };
        let late = acquire(&before, 0);
        let current = acquire(&now, 1);
        now.finish(ticket(&late), true);
        assert!(matches!(acquire(&now, 2), SyncLockResult::Busy { .. }));
        assert_eq!(now.checked_at(InodeId::new(5), None), None);
        now.finish(ticket(&current), true);
        assert_eq!(now.checked_at(InodeId::new(5), None), Some(at(1).wall));
    }

    #[test]
    fn r3_a_listing_syncs_every_entry_and_max_age_zero_forces_a_sync() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let listing = table.acquire(&request(5, None, None), LogIndex::new(1), at(0));
        table.finish(ticket(&listing), true);
        let age = |now| Some(table.last_sync_and_age(InodeId::new(5), "a", at(now))?.1);
        assert_eq!(age(10), Some(Duration::from_millis(10)));
        assert_eq!(table.last_sync_and_age(InodeId::new(6), "a", at(10)), None);
        let acquire_name =
            |max| table.acquire(&request(5, Some("a"), max), LogIndex::new(1), at(10));
        assert!(matches!(
            acquire_name(Some(10)),
            SyncLockResult::Fresh { .. }
        ));
        assert!(matches!(acquire_name(None), SyncLockResult::Fresh { .. }));
        assert!(matches!(
            acquire_name(Some(0)),
            SyncLockResult::Acquired { .. }
        ));
        assert_eq!(
            table.checked_at(InodeId::new(5), Some("b")),
            Some(at(0).wall)
        );
        assert_eq!(table.checked_at(InodeId::new(6), None), None);
        assert!(
            table.has_child_entries(InodeId::new(5)),
            "a lock was granted for one of its entries"
        );
        assert!(!table.has_child_entries(InodeId::new(4)));
    }

    #[test]
    fn l4_a_recursive_sync_counts_as_a_sync_of_each_subdirectory() {
        let table = SyncTable::new(SyncLimits::default(), 1);
        let acquire =
            |dir, now| table.acquire(&request(dir, None, Some(100)), LogIndex::new(1), at(now));
        let newer = ticket(&acquire(7, 20));
        table.finish(newer, true);
        let tree = ticket(&acquire(5, 10));
        table.record_synced_subdirs(tree, &[6, 7].map(InodeId::new));
        table.finish(tree, true);
        let last_sync = |dir| table.checked_at(InodeId::new(dir), None);
        assert_eq!(
            [5, 6, 7].map(last_sync),
            [10, 10, 20].map(|n| Some(at(n).wall))
        );
        assert!(matches!(acquire(6, 110), SyncLockResult::Fresh { .. }));
        assert!(matches!(acquire(6, 111), SyncLockResult::Acquired { .. }));
        table.record_synced_subdirs(tree, &[InodeId::new(8)]);
        assert_eq!(last_sync(8), None, "the lock was already released");
    }

    #[test]
    fn least_recently_used_entries_are_evicted() {
        let limits = SyncLimits {
            max_entries: 3,
            ..SyncLimits::default()
        };
        let table = SyncTable::new(limits, 1);
        for dir in 0..10 {
            let lock = table.acquire(&request(dir, None, None), LogIndex::new(1), at(dir));
            table.finish(ticket(&lock), true);
        }
        assert_eq!(table.len(), 3);
        assert_eq!(table.checked_at(InodeId::new(0), None), None);
        assert!(table.checked_at(InodeId::new(9), None).is_some());
        table.invalidate(&request(9, None, None).target);
        assert_eq!(table.checked_at(InodeId::new(9), None), None);
    }
}
