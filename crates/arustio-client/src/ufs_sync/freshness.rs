//! Caches what this client has synced recently, so that it can skip the request for the sync lock.
//!
//! Entries are indexed by store key rather than by path or inode, because the guarantee (R3) is
//! about the object at a key. Losing an entry costs an extra request, and never causes a wrong
//! result.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::meta::query::Absent;
use arustio_types::meta::setting::SyncInterval;
use arustio_types::{FsPath, MountId};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of entries in each map. The least recently used is evicted.
const MAX_ENTRIES: NonZeroUsize = NonZeroUsize::new(8_192).unwrap();
/// How long a path's cached settings are trusted.
const SETTINGS_TTL: Duration = Duration::from_secs(1);
/// The maximum pause between two file creations while this client counts as populating a new
/// directory. While it is populating the directory, lookups of missing files rely on the sync that
/// found the directory empty, and skip the store.
const MAX_FILL_PAUSE: Duration = Duration::from_secs(1);
/// The number of a directory's entries that are probed individually before the directory is listed
/// instead.
const PROBES_BEFORE_LISTING: usize = 8;
/// The factor by which a directory's listing threshold grows when the directory was too large to
/// list completely. The threshold is the number of single-entry lookups in the store after which
/// the whole directory is listed instead.
const THRESHOLD_GROWTH_FACTOR: usize = 4;

/// An in-memory cache of recent syncs and of each path's `sync.interval`.
#[derive(Debug)]
pub(crate) struct FreshnessCache {
    keys: Mutex<LruCache<(MountId, String), Instant>>,
    intervals: Mutex<LruCache<FsPath, (Instant, SyncInterval)>>,
    /// The number of individual probes in each directory, by its key prefix.
    probe_counts: Mutex<LruCache<(MountId, String), ProbeCount>>,
    /// The store listings in progress, by mount and key prefix. Each value holds the listing's
    /// start time and its position: all entries that sort before that name have been applied to the
    /// namespace.
    partial_listings: Mutex<LruCache<(MountId, String), (Instant, String)>>,
    /// Recent responses from the namespace that a path does not exist.
    missing: Mutex<LruCache<FsPath, (Instant, Absent)>>,
    /// The number of syncs recorded so far.
    generation: AtomicU64,
    key_locks: StripedLocks,
}

/// Locks striped by key. Syncs of the same key wait for each other, and syncs of different keys
/// rarely do.
#[derive(Debug)]
struct StripedLocks([tokio::sync::Mutex<()>; 64]);

impl Default for StripedLocks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| tokio::sync::Mutex::default()))
    }
}

/// Counts the entries of one directory that were probed individually.
#[derive(Debug)]
struct ProbeCount {
    /// Held by the task that lists the directory instead of probing an entry.
    listing_lock: Arc<tokio::sync::Mutex<()>>,
    since: Instant,
    count: usize,
    threshold: usize,
}

impl Default for FreshnessCache {
    fn default() -> Self {
        Self {
            keys: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            intervals: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            probe_counts: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            partial_listings: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            missing: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            generation: AtomicU64::new(0),
            key_locks: StripedLocks::default(),
        }
    }
}

impl FreshnessCache {
    /// Returns a counter that increases before any new sync becomes visible to
    /// [`synced_within`](Self::synced_within).
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Records that a server has synced metadata on behalf of this client. It only increments the
    /// generation, because the server tracks the age of that metadata.
    pub(crate) fn record_delegated_sync(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns whether `key` was synced within `max_age`, individually or by a listing of its
    /// directory.
    pub(crate) fn synced_within(&self, mount: MountId, key: &str, max_age: Duration) -> bool {
        let now = Instant::now();
        let mut keys = self.keys.lock();
        let mut fresh = |key: &str| {
            let synced_at = keys.get(&(mount, key.to_owned()));
            synced_at.is_some_and(|at| now.duration_since(*at) < max_age)
        };
        let bare = key.strip_suffix('/').unwrap_or(key);
        let dir_prefix = bare.rfind('/').map_or("", |slash| &bare[..=slash]);
        let in_partial_listing = || {
            let mut partial_listings = self.partial_listings.lock();
            let progress = partial_listings.get(&(mount, dir_prefix.to_owned()));
            progress.is_some_and(|(at, below)| {
                now.duration_since(*at) < max_age && bare[dir_prefix.len()..] < **below
            })
        };
        fresh(key) || fresh(&listing_key(dir_prefix)) || in_partial_listing()
    }

    /// Returns whether a recent sync shows that the store has no object at `key`, which the caller
    /// found missing in the namespace. The sync must be at most `max_age` old. It must have listed
    /// the key's directory, or found nothing under the key or under one of its ancestors.
    pub(crate) fn is_free(&self, mount: MountId, key: &str, max_age: Duration) -> bool {
        let mut keys = self.keys.lock();
        let mut fresh = |text: String| {
            let synced_at = keys.get(&(mount, text));
            synced_at.is_some_and(|at| at.elapsed() < max_age)
        };
        let prefixes = key.match_indices('/').map(|(at, _)| &key[..=at]);
        let dir_prefix = prefixes.clone().next_back().unwrap_or_default();
        fresh(listing_key(dir_prefix))
            || fresh(empty_prefix_key(&format!("{key}/")))
            || prefixes
                .into_iter()
                .any(|prefix| fresh(empty_prefix_key(prefix)))
    }

    /// Returns whether `prefix` was found empty within `max_age` and this client is now creating
    /// files under it.
    ///
    /// Applications often create a directory and then stat each file before creating it. Those
    /// lookups can skip the store, because the directory was just found empty. Once the client
    /// stops creating files, lookups check the store again, because the application may be polling
    /// for another client's files.
    pub(crate) fn is_being_filled(&self, mount: MountId, prefix: &str, max_age: Duration) -> bool {
        let mut keys = self.keys.lock();
        let mut within = |text, max_age| {
            keys.get(&(mount, text))
                .is_some_and(|at| at.elapsed() < max_age)
        };
        within(empty_prefix_key(prefix), max_age)
            && (within(created_in_key(prefix), MAX_FILL_PAUSE)
                || within(empty_prefix_key(prefix), MAX_FILL_PAUSE))
    }

    /// Records that this client is creating a file at `key`.
    pub(crate) fn record_created(&self, mount: MountId, key: &str) {
        let prefix = key.rfind('/').map_or("", |slash| &key[..=slash]);
        self.keys
            .lock()
            .put((mount, created_in_key(prefix)), Instant::now());
    }

    /// Records that a sync that began at `started` found nothing under `prefix`, which ends in `/`.
    pub(crate) fn record_empty_prefix(&self, mount: MountId, prefix: &str, started: Instant) {
        self.keys
            .lock()
            .put((mount, empty_prefix_key(prefix)), started);
    }

    /// Caches the namespace's response that `path` does not exist. Applications often stat a file
    /// just before creating it.
    pub(crate) fn record_missing(&self, path: &FsPath, absent: &Absent) {
        self.missing
            .lock()
            .put(path.clone(), (Instant::now(), absent.clone()));
    }

    /// Removes and returns the cached response that `path` does not exist, unless the settings in
    /// it have expired.
    pub(crate) fn take_missing(&self, path: &FsPath) -> Option<Absent> {
        let (at, absent) = self.missing.lock().pop(path)?;
        (at.elapsed() < SETTINGS_TTL).then_some(absent)
    }

    /// Returns the lock that serializes this client's syncs of `key`.
    pub(crate) fn key_lock(&self, key: &str) -> &tokio::sync::Mutex<()> {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let key_locks = &self.key_locks.0;
        &key_locks[hasher.finish() as usize % key_locks.len()]
    }

    /// Records that `key` was checked by a sync that began at `started`.
    pub(crate) fn record_key(&self, mount: MountId, key: &str, started: Instant) {
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.keys.lock().put((mount, key.to_owned()), started);
    }

    /// Counts an upcoming probe of an entry in the directory `prefix`. If there have been enough
    /// probes within `max_age`, returns `Some(pages)`: the caller should list up to that many pages
    /// of the directory instead.
    pub(crate) fn count_probe(
        &self,
        mount: MountId,
        prefix: &str,
        max_age: Duration,
    ) -> Option<usize> {
        let now = Instant::now();
        let mut all = self.probe_counts.lock();
        let probes = all.get_or_insert_mut((mount, prefix.to_owned()), || ProbeCount {
            listing_lock: Arc::default(),
            since: now,
            count: 0,
            threshold: PROBES_BEFORE_LISTING,
        });
        if now.duration_since(probes.since) > max_age {
            (probes.since, probes.count) = (now, 0);
        }
        if probes.count < probes.threshold {
            probes.count += 1;
            return None;
        }
        probes.threshold = probes.threshold.saturating_mul(THRESHOLD_GROWTH_FACTOR);
        Some(std::mem::take(&mut probes.count))
    }

    /// Returns the lock to hold while deciding whether to list the directory `prefix` instead of
    /// probing an entry, and while listing it.
    pub(crate) fn listing_lock(&self, mount: MountId, prefix: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut all = self.probe_counts.lock();
        let probes = all.get(&(mount, prefix.to_owned()));
        probes
            .map(|probes| Arc::clone(&probes.listing_lock))
            .unwrap_or_default()
    }

    /// Records that a store listing in progress has applied all entries that sort before `name` to
    /// the namespace. Lookups of those entries can then skip the store. That matters because the
    /// listing's consumer often opens each entry before the listing has finished.
    pub(crate) fn record_partial_listing(
        &self,
        mount: MountId,
        prefix: &str,
        name: &str,
        started: Instant,
    ) {
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.partial_listings
            .lock()
            .put((mount, prefix.to_owned()), (started, name.to_owned()));
    }

    /// Records that the directory `prefix` was listed completely. The prefix is empty or ends in
    /// `/`.
    pub(crate) fn record_listing(&self, mount: MountId, prefix: &str, started: Instant) {
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.probe_counts.lock().pop(&(mount, prefix.to_owned()));
        self.keys.lock().put((mount, listing_key(prefix)), started);
    }

    /// Returns whether the directory `prefix` was listed completely within `max_age`.
    pub(crate) fn listed_within(&self, mount: MountId, prefix: &str, max_age: Duration) -> bool {
        let mut keys = self.keys.lock();
        let synced_at = keys.get(&(mount, listing_key(prefix)));
        synced_at.is_some_and(|at| at.elapsed() < max_age)
    }

    /// Returns the cached `sync.interval` of `path`, unless it has expired.
    pub(crate) fn interval(&self, path: &FsPath) -> Option<SyncInterval> {
        let mut intervals = self.intervals.lock();
        let (at, interval) = intervals.get(path)?;
        (at.elapsed() < SETTINGS_TTL).then_some(*interval)
    }

    /// Caches the `sync.interval` of `path`.
    pub(crate) fn record_interval(&self, path: &FsPath, interval: SyncInterval) {
        self.intervals
            .lock()
            .put(path.clone(), (Instant::now(), interval));
    }

    /// Clears the cache. Called after a change of settings or mounts.
    pub(crate) fn clear(&self) {
        self.keys.lock().clear();
        self.intervals.lock().clear();
        self.probe_counts.lock().clear();
        self.partial_listings.lock().clear();
        self.missing.lock().clear();
    }
}

/// Returns the cache key for a complete listing of `prefix`. The NUL suffix keeps it distinct from
/// object keys.
fn listing_key(prefix: &str) -> String {
    format!("{prefix}\0")
}

/// Returns the cache key that records that the store had nothing under `prefix`.
fn empty_prefix_key(prefix: &str) -> String {
    format!("{prefix}\0\0")
}

/// Returns the cache key that records the creation of a file in the directory `prefix`.
fn created_in_key(prefix: &str) -> String {
    format!("{prefix}\0\0\0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listing_threshold_grows_after_an_incomplete_listing() {
        let cache = FreshnessCache::default();
        let mount = MountId::new(1);
        let max_age = Duration::from_secs(60);
        let until_listed = || {
            let probes = (0..100).map(|_| cache.count_probe(mount, "d/", max_age));
            let first_listing = probes.enumerate().find_map(|(n, pages)| Some((n, pages?)));
            first_listing.unwrap()
        };
        assert_eq!(
            until_listed(),
            (PROBES_BEFORE_LISTING, PROBES_BEFORE_LISTING)
        );
        assert_eq!(cache.count_probe(mount, "e/", max_age), None);
        let next = PROBES_BEFORE_LISTING * THRESHOLD_GROWTH_FACTOR;
        assert_eq!(
            until_listed(),
            (next, next),
            "the directory was too large to list"
        );
        cache.record_listing(mount, "d/", Instant::now());
        assert_eq!(
            until_listed(),
            (PROBES_BEFORE_LISTING, PROBES_BEFORE_LISTING)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn old_probes_do_not_count_toward_a_listing() {
        let cache = FreshnessCache::default();
        let mount = MountId::new(1);
        let max_age = Duration::from_secs(60);
        for _ in 0..3 * PROBES_BEFORE_LISTING {
            assert_eq!(cache.count_probe(mount, "d/", max_age), None);
            tokio::time::advance(max_age / 4).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn r3_a_new_directory_needs_no_sync_while_being_filled_within_the_interval() {
        let cache = FreshnessCache::default();
        let mount = MountId::new(1);
        let max_age = MAX_FILL_PAUSE * 5;
        for prefix in ["busy/", "idle/"] {
            cache.record_empty_prefix(mount, prefix, Instant::now());
        }
        for half_pauses in 0..12 {
            let filled =
                ["busy/", "idle/", "old/"].map(|it| cache.is_being_filled(mount, it, max_age));
            assert_eq!(
                filled,
                [half_pauses < 10, half_pauses < 2, false],
                "{half_pauses}"
            );
            cache.record_created(mount, "busy/f");
            cache.record_created(mount, "old/f");
            tokio::time::advance(MAX_FILL_PAUSE / 2).await;
        }
    }

    #[test]
    fn r3_a_listing_covers_only_direct_entries_and_only_until_it_expires() {
        let cache = FreshnessCache::default();
        let mount = MountId::new(1);
        let max_age = Duration::from_secs(60);
        cache.record_listing(mount, "d/", Instant::now());
        assert!(cache.synced_within(mount, "d/f", max_age));
        assert!(cache.synced_within(mount, "d/sub/", max_age));
        assert!(!cache.synced_within(mount, "d/sub/f", max_age));
        assert!(!cache.synced_within(mount, "d", max_age));
        assert!(!cache.synced_within(MountId::new(2), "d/f", max_age));
        assert!(!cache.synced_within(mount, "d/f", Duration::ZERO));
        cache.record_key(mount, "x", Instant::now());
        assert!(cache.synced_within(mount, "x", max_age));
        assert!(!cache.listed_within(mount, "", max_age));
        cache.clear();
        assert!(!cache.synced_within(mount, "x", max_age));
    }

    #[test]
    fn a_full_cache_keeps_the_listing_that_is_in_use() {
        let cache = FreshnessCache::default();
        let mount = MountId::new(1);
        cache.record_listing(mount, "d/", Instant::now());
        for number in 0..2 * MAX_ENTRIES.get() {
            cache.record_key(mount, &number.to_string(), Instant::now());
            assert!(cache.synced_within(mount, "d/f", Duration::MAX));
        }
        assert_eq!(cache.keys.lock().len(), MAX_ENTRIES.get());
        assert!(!cache.synced_within(mount, "0", Duration::MAX));
    }

    #[test]
    fn l3_a_key_is_free_under_a_listed_parent_or_an_empty_prefix() {
        let cache = FreshnessCache::default();
        let mount = MountId::new(1);
        let max_age = Duration::from_secs(60);
        let free = |key: &str| cache.is_free(mount, key, max_age);
        cache.record_listing(mount, "d/", Instant::now());
        assert!(free("d/f") && !free("d/sub/f") && !free("d") && !free("e"));
        cache.record_empty_prefix(mount, "new/", Instant::now());
        assert!(free("new") && free("new/f") && free("new/deep/er/f") && !free("newer"));
        assert!(!cache.is_free(MountId::new(2), "new/f", max_age));
        assert!(!cache.is_free(mount, "new/f", Duration::ZERO));
    }
}
