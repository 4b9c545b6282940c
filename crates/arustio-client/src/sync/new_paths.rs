//! Remembers the paths that this client has found missing and is creating, so that writing a new
//! tree does not check the store for each file. Losing an entry only costs a request.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::meta::FileStatus;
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
/// How long after its end a listing of such a directory shows which names are missing.
const MAX_LISTING_AGE: Duration = Duration::from_secs(1);
/// How long a directory is not listed again after it has had more than one page.
const LARGE_DIR_BACKOFF: Duration = Duration::from_secs(600);

/// The paths that were recently missing in the namespace or in a store.
#[derive(Debug)]
pub(crate) struct NewPaths {
    empty: Mutex<LruCache<(MountId, FsPath), EmptyPath>>,
    /// The directories in which this client creates files.
    filled: Mutex<LruCache<(MountId, FsPath), FilledDir>>,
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
    recorded_at: Instant,
}

#[derive(Debug)]
struct FilledDir {
    /// When this client last created a file in it, or else the directory itself.
    filled_at: Instant,
    last_listing: Option<DirListing>,
}

/// The first page of a directory in the store.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirListing {
    pub(super) ended: Instant,
    /// A log index from before its request.
    pub(super) seen: LogIndex,
    pub(super) is_complete: bool,
}

/// How a lookup determines that a name is missing from a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingCheck {
    /// A listing has just shown that.
    None,
    /// It lists the directory, which also serves the next files.
    Listing,
    Probe,
}

impl Default for NewPaths {
    fn default() -> Self {
        Self {
            empty: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
            filled: Mutex::new(LruCache::sparse(MAX_ENTRIES)),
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
            recorded_at: Instant::now(),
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

    /// Returns how to check that the name in `absent` is missing from the store too.
    ///
    /// The kernel looks up each file before it creates it, so a probe would double the cost of writing
    /// a tree. Once the client stops creating files, the application may be polling for a marker.
    pub(super) fn missing_check(&self, mount: MountId, absent: &Absent) -> MissingCheck {
        let mut filled = self.filled.lock();
        let dir = filled.get(&(mount, absent.dir.clone()));
        let Some(dir) = dir.filter(|it| it.filled_at.elapsed() < MAX_FILL_PAUSE) else {
            return MissingCheck::Probe;
        };
        match dir.last_listing {
            Some(it) if !it.is_complete && it.ended.elapsed() < LARGE_DIR_BACKOFF => {
                MissingCheck::Probe
            }
            Some(it)
                if it.is_complete
                    && it.ended.elapsed() < MAX_LISTING_AGE
                    && it.seen >= absent.expired_before =>
            {
                MissingCheck::None
            }
            _ => MissingCheck::Listing,
        }
    }

    /// Records the result of a [`MissingCheck::Listing`].
    pub(super) fn record_listing(&self, mount: MountId, dir: &FsPath, listing: DirListing) {
        if let Some(dir) = self.filled.lock().get_mut(&(mount, dir.clone())) {
            dir.last_listing = Some(listing);
        }
    }

    /// Records that this client has created `dir`, whose path a probe has just found empty.
    pub(super) fn record_new_dir(&self, dir: &FileStatus) {
        let Some(key) = dir.mount.map(|mount| (mount, dir.path.clone())) else {
            return;
        };
        let last_listing = self.empty.lock().get(&key).map(|probe| DirListing {
            ended: probe.recorded_at,
            seen: probe.checked.seen,
            is_complete: true,
        });
        let filled_at = Instant::now();
        self.filled.lock().put(
            key,
            FilledDir {
                filled_at,
                last_listing,
            },
        );
    }

    /// Records that this client is creating a file in `dir`.
    pub(super) fn record_created_in(&self, mount: MountId, dir: &FsPath) {
        let filled_at = Instant::now();
        let new = || FilledDir {
            filled_at,
            last_listing: None,
        };
        self.filled
            .lock()
            .get_or_insert_mut((mount, dir.clone()), new)
            .filled_at = filled_at;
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
        self.filled.lock().clear();
        self.missing.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::InodeId;
    use arustio_types::meta::FileKind;
    use arustio_types::meta::setting::SyncInterval;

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

    fn check(paths: &NewPaths, dir: &str, expired_before: u64) -> MissingCheck {
        let absent = Absent {
            dir: path(dir),
            dir_inode: InodeId::new(2),
            mount: Some(MOUNT),
            name: "f".to_owned(),
            position: now().seen,
            interval: SyncInterval::DEFAULT,
            checks_each_use: true,
            age: None,
            unloaded_since: None,
            expired_before: LogIndex::new(expired_before),
        };
        paths.missing_check(MOUNT, &absent)
    }

    fn create_dir(paths: &NewPaths, dir: &str) {
        paths.record_empty(MOUNT, &path(dir), now());
        let mut status = FileStatus::new(path(dir), InodeId::new(2), FileKind::Directory);
        status.mount = Some(MOUNT);
        paths.record_new_dir(&status);
    }

    #[tokio::test(start_paused = true)]
    async fn missing_names_come_from_a_recent_listing_only_while_files_are_created() {
        use MissingCheck::{Listing, None, Probe};
        let paths = NewPaths::default();
        let dirs = ["/busy", "/idle", "/small", "/large"];
        let checks = || dirs.map(|dir| check(&paths, dir, 0));
        let create_files = async || {
            tokio::time::advance(MAX_FILL_PAUSE / 2).await;
            for dir in ["/busy", "/small", "/large"] {
                paths.record_created_in(MOUNT, &path(dir));
            }
        };
        create_dir(&paths, "/busy");
        create_dir(&paths, "/idle");
        assert_eq!(checks(), [None, None, Probe, Probe]);
        create_files().await;
        assert_eq!(checks(), [None, None, Listing, Listing]);
        for (dir, is_complete) in [("/small", true), ("/large", false)] {
            let listing = DirListing {
                ended: Instant::now(),
                seen: now().seen,
                is_complete,
            };
            paths.record_listing(MOUNT, &path(dir), listing);
        }
        create_files().await;
        assert_eq!(checks(), [Listing, Probe, None, Probe]);
        create_files().await;
        assert_eq!(checks(), [Listing, Probe, Listing, Probe]);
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
        create_dir(&paths, "/new");
        assert_eq!(check(&paths, "/new", 5), MissingCheck::None);
        assert_eq!(check(&paths, "/new", 6), MissingCheck::Listing);
    }
}
