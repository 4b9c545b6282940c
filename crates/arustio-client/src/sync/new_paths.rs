//! Remembers the paths that this client has found missing and is creating, so that writing a new
//! tree does not check the store for each file. Losing an entry only costs a request.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::meta::query::Absent;
use arustio_types::{FsPath, LogIndex, MountId};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of entries in each map. The least recently used is evicted.
const MAX_ENTRIES: NonZeroUsize = NonZeroUsize::new(8_192).unwrap();
/// How long the settings in a response are trusted.
const SETTINGS_TTL: Duration = Duration::from_secs(1);
/// The maximum pause between two file creations while this client counts as populating a directory.
const MAX_FILL_PAUSE: Duration = Duration::from_secs(1);

/// The paths that were recently missing in the namespace or in a store.
#[derive(Debug)]
pub(crate) struct NewPaths {
    empty: Mutex<LruCache<(MountId, FsPath), EmptyPath>>,
    /// Recent responses from the namespace that a path does not exist.
    missing: Mutex<LruCache<FsPath, (Instant, Absent)>>,
    /// Locks striped by path.
    path_locks: [tokio::sync::Mutex<()>; 64],
}

/// The time and the log index before a request to the store.
#[derive(Debug, Clone, Copy)]
pub(super) struct CheckStart {
    pub(super) at: Instant,
    pub(super) seen: LogIndex,
}

/// A path at and under which the store had nothing.
#[derive(Debug)]
struct EmptyPath {
    checked: CheckStart,
    /// When this client last created a file directly under it, or else the time of the check.
    filled_at: Instant,
}

impl Default for NewPaths {
    fn default() -> Self {
        Self {
            empty: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            missing: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            path_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
        }
    }
}

impl NewPaths {
    /// Records that a sync that began at `started` found nothing at or under `path`.
    pub(super) fn record_empty(&self, mount: MountId, path: &FsPath, started: CheckStart) {
        let empty = EmptyPath {
            checked: started,
            filled_at: started.at,
        };
        self.empty.lock().put((mount, path.clone()), empty);
    }

    /// Returns when `path` or one of its ancestors was found empty, if that was within `max_age`.
    pub(super) fn free_since(
        &self,
        mount: MountId,
        path: &FsPath,
        max_age: Duration,
    ) -> Option<CheckStart> {
        let mut empty = self.empty.lock();
        std::iter::successors(Some(path.clone()), FsPath::parent)
            .filter_map(|path| Some(empty.get(&(mount, path))?.checked))
            .find(|checked| checked.at.elapsed() < max_age)
    }

    /// Returns whether `path` itself was found empty within `max_age`. Whatever the namespace has
    /// there now is newer than that.
    pub(super) fn was_empty(&self, mount: MountId, path: FsPath, max_age: Duration) -> bool {
        self.empty
            .lock()
            .get(&(mount, path))
            .is_some_and(|it| it.checked.at.elapsed() < max_age)
    }

    /// Returns whether `dir` was found empty within `max_age`, at the log index `min_seen` or later,
    /// and this client is now creating files in it.
    ///
    /// Applications often create a directory and then stat each file before creating it. Those
    /// lookups can skip the store, because the directory was just found empty. Once the client
    /// stops creating files, lookups check the store again, because the application may be polling
    /// for another client's files.
    pub(super) fn is_being_filled(
        &self,
        mount: MountId,
        dir: &FsPath,
        max_age: Duration,
        min_seen: LogIndex,
    ) -> bool {
        let mut empty = self.empty.lock();
        let dir = empty.get(&(mount, dir.clone()));
        dir.is_some_and(|it| {
            it.checked.at.elapsed() < max_age
                && it.checked.seen >= min_seen
                && it.filled_at.elapsed() < MAX_FILL_PAUSE
        })
    }

    /// Records that this client is creating a file in `dir`.
    pub(super) fn record_created_in(&self, mount: MountId, dir: &FsPath) {
        if let Some(dir) = self.empty.lock().get_mut(&(mount, dir.clone())) {
            dir.filled_at = Instant::now();
        }
    }

    /// Caches the namespace's response that `path` does not exist. Applications often stat a file
    /// just before creating it.
    pub(super) fn record_missing(&self, path: &FsPath, absent: &Absent) {
        self.missing
            .lock()
            .put(path.clone(), (Instant::now(), absent.clone()));
    }

    /// Removes and returns the cached response that `path` does not exist, unless the settings in
    /// it have expired.
    pub(super) fn take_missing(&self, path: &FsPath) -> Option<Absent> {
        let (at, mut absent) = self.missing.lock().pop(path)?;
        absent.age = absent.age.map(|age| age.saturating_add(at.elapsed()));
        (at.elapsed() < SETTINGS_TTL).then_some(absent)
    }

    /// Returns the lock that serializes this client's checks of `path`.
    pub(super) fn path_lock(&self, path: &FsPath) -> &tokio::sync::Mutex<()> {
        let mut hasher = DefaultHasher::new();
        path.hash(&mut hasher);
        &self.path_locks[hasher.finish() as usize % self.path_locks.len()]
    }

    /// Drops all entries. Call it after a change of settings or mounts.
    pub(crate) fn clear(&self) {
        self.empty.lock().clear();
        self.missing.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNT: MountId = MountId::new(1);

    fn now() -> CheckStart {
        CheckStart {
            at: Instant::now(),
            seen: LogIndex::new(5),
        }
    }

    fn path(text: &str) -> FsPath {
        FsPath::new(text).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_directory_needs_no_sync_while_being_filled_within_the_interval() {
        let paths = NewPaths::default();
        let max_age = MAX_FILL_PAUSE * 5;
        for dir in ["/busy", "/idle"] {
            paths.record_empty(MOUNT, &path(dir), now());
        }
        for half_pauses in 0..12 {
            let filled = ["/busy", "/idle", "/old"]
                .map(|it| paths.is_being_filled(MOUNT, &path(it), max_age, now().seen));
            assert_eq!(
                filled,
                [half_pauses < 10, half_pauses < 2, false],
                "{half_pauses}"
            );
            paths.record_created_in(MOUNT, &path("/busy"));
            paths.record_created_in(MOUNT, &path("/old"));
            tokio::time::advance(MAX_FILL_PAUSE / 2).await;
        }
    }

    #[test]
    fn a_path_is_free_at_and_under_an_empty_one() {
        let paths = NewPaths::default();
        let max_age = Duration::from_secs(60);
        let free = |text| paths.free_since(MOUNT, &path(text), max_age).is_some();
        paths.record_empty(MOUNT, &path("/new"), now());
        assert!(free("/new") && free("/new/f") && free("/new/deep/er/f") && !free("/newer"));
        for (mount, max_age) in [(MountId::new(2), max_age), (MOUNT, Duration::ZERO)] {
            assert!(paths.free_since(mount, &path("/new/f"), max_age).is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_discovery_ends_the_trust_in_a_directory_that_was_just_found_empty() {
        let paths = NewPaths::default();
        paths.record_empty(MOUNT, &path("/new"), now());
        let is_trusted = |index| {
            paths.is_being_filled(MOUNT, &path("/new"), MAX_FILL_PAUSE, LogIndex::new(index))
        };
        assert!(is_trusted(5) && !is_trusted(6));
    }
}
