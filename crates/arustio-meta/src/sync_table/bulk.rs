//! Determines which files are in bulk use, from the opens that clients report.
//!
//! A file is if enough different files of its class were recently opened in its mount, and some of
//! them in its own *unit*: its key range, or else its directory. Evicting any of this state only
//! causes more checks of the store.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::meta::bulk::{BulkClasses, FileClass};
use arustio_types::{FsPath, MountId};
use lru::LruCache;

use super::demand::Demand;
use super::{Inner, SyncTable};

/// The number of different files of a class that put it in bulk use in a mount.
const FILES_FOR_BULK_USE: NonZeroUsize = NonZeroUsize::new(200).unwrap();
/// The maximum number of classes that are tracked in one mount.
const MAX_CLASSES: usize = 256;

/// The recent opens in one mount.
#[derive(Debug, Default)]
pub(super) struct MountOpens {
    /// When each of the last different files of a class was opened, by the hash of its path.
    files: HashMap<FileClass, LruCache<u64, Duration>>,
    /// The classes that have enough files, each with the time of the oldest open among them.
    full: Vec<(FileClass, Duration)>,
}

impl MountOpens {
    fn add(&mut self, class: FileClass, path: &FsPath, now: Duration) {
        if self.files.len() >= MAX_CLASSES && !self.files.contains_key(&class) {
            // Temporary files can each have another extension.
            let by_use = self.files.iter().map(|(class, files)| {
                let last_use = files.peek_mru().map(|(_, at)| *at);
                (files.len() == FILES_FOR_BULK_USE.get(), last_use, *class)
            });
            if let Some((.., evicted)) = by_use.min() {
                self.files.remove(&evicted);
                self.full.retain(|(class, _)| *class != evicted);
            }
        }
        let files = self.files.entry(class);
        let files = files.or_insert_with(|| LruCache::sparse(FILES_FOR_BULK_USE));
        files.put(hash_of(path), now);
        if files.len() == FILES_FOR_BULK_USE.get()
            && let Some((_, oldest)) = files.peek_lru()
        {
            self.full.retain(|(other, _)| *other != class);
            self.full.push((class, *oldest));
        }
    }

    /// Returns the classes of which enough files were opened at or after `since`.
    pub(super) fn classes(&self, since: Duration) -> impl Iterator<Item = FileClass> {
        let recent = self.full.iter().filter(move |(_, oldest)| *oldest >= since);
        recent.map(|(class, _)| *class)
    }
}

/// The last opens of each class in each unit, by the hash of both and their mount.
pub(super) type UnitOpens = LruCache<u64, Demand>;

impl SyncTable {
    /// Records that a client has opened the file `path`. The caller checks that it may read `mount`.
    pub fn record_open(&self, mount: MountId, path: &FsPath, now: Duration) {
        let Some(class) = path.name().and_then(FileClass::of) else {
            return;
        };
        let mut inner = self.inner.lock();
        let state = inner.mounts.entry(mount).or_default();
        state.opens.add(class, path, now);
        let key = hash_of((inner.unit_key(mount, path), class));
        let demand = inner.unit_opens.get_or_insert_mut(key, Demand::default);
        demand.add_file(path.as_str(), now);
    }
}

impl Inner {
    /// Returns the classes that are in bulk use in the unit of `path`, starting with its own.
    pub(super) fn bulk_classes(
        &mut self,
        mount: MountId,
        path: &FsPath,
        now: Duration,
    ) -> BulkClasses {
        let Some(state) = self.mounts.get_mut(&mount) else {
            return BulkClasses::default();
        };
        let since = state.working_set.window_start(now);
        let mut classes: Vec<_> = state.opens.classes(since).collect();
        if classes.is_empty() {
            return BulkClasses::default();
        }
        let own = path.name().and_then(FileClass::of);
        classes.sort_by_key(|class| Some(*class) != own);
        let unit = self.unit_key(mount, path);
        let is_opened = |class: &FileClass| {
            let demand = self.unit_opens.peek(&hash_of((unit, *class)));
            demand.is_some_and(|it| it.is_high(since))
        };
        classes.into_iter().filter(is_opened).collect()
    }

    fn unit_key(&self, mount: MountId, path: &FsPath) -> u64 {
        let path = path.as_str();
        let range = self.mounts.get(&mount).and_then(|it| it.ranges.find(path));
        match range {
            Some((from, _)) => hash_of((mount, from)),
            None => hash_of((mount, path.rsplit_once('/').map(|(dir, _)| dir))),
        }
    }
}

pub(super) fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
