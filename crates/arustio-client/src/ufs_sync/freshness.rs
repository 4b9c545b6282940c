//! What this client has looked at lately, so that it need not ask whose turn it is.
//!
//! By key and not by path or inode: the promise (R3) is about what stands under a key of
//! an under file system. Losing an entry costs a request, never an answer.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::meta::query::Absent;
use arustio_types::meta::setting::SyncInterval;
use arustio_types::{FsPath, MountId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Entries of each kind; beyond it everything is forgotten and learnt anew.
const MOST: usize = 8_192;
/// How long a setting of a path is taken as known.
const SETTING_AGE: Duration = Duration::from_secs(1);
/// The longest pause of somebody who fills a directory.
const A_MOMENT: Duration = Duration::from_secs(1);
/// Names of a directory that are looked at by themselves before it is listed.
const FEW: usize = 8;
/// How many times as many, when it was too large for that.
const THEN: usize = 4;

/// Soft memory of looks and of sync intervals.
#[derive(Debug, Default)]
pub(crate) struct FreshnessCache {
    keys: Mutex<HashMap<(MountId, String), Instant>>,
    intervals: Mutex<HashMap<FsPath, (Instant, SyncInterval)>>,
    /// By the prefix of the directory.
    singles: Mutex<HashMap<(MountId, String), Singles>>,
    /// Listings under way, by prefix: when they began, and the name below which they have told all.
    partial: Mutex<HashMap<(MountId, String), (Instant, String)>>,
    /// What the namespace has said of names that it does not have.
    missing: Mutex<HashMap<FsPath, (Instant, Absent)>>,
    /// Counts the looks that were noted.
    noted: AtomicU64,
    turns: Turns,
}

/// Looks at the same name wait for one another; those at others hardly ever do.
#[derive(Debug)]
struct Turns([tokio::sync::Mutex<()>; 64]);

impl Default for Turns {
    fn default() -> Self {
        Self(std::array::from_fn(|_| tokio::sync::Mutex::default()))
    }
}

/// Names of a directory that were looked at by themselves.
#[derive(Debug)]
struct Singles {
    /// Held by whoever lists the directory instead.
    listing: Arc<tokio::sync::Mutex<()>>,
    since: Instant,
    count: usize,
    most: usize,
}

impl FreshnessCache {
    /// Changes before any look shows in [`within`](Self::within).
    pub(crate) fn noted(&self) -> u64 {
        self.noted.load(Ordering::SeqCst)
    }

    /// Whether `key`, or the whole listing that it belongs to, was looked at within
    /// `age`.
    pub(crate) fn within(&self, mount: MountId, key: &str, age: Duration) -> bool {
        let now = Instant::now();
        let keys = self.keys.lock();
        let fresh = |key: &str| {
            let looked = keys.get(&(mount, key.to_owned()));
            looked.is_some_and(|at| now.duration_since(*at) < age)
        };
        let bare = key.strip_suffix('/').unwrap_or(key);
        let listing = bare.rfind('/').map_or("", |slash| &bare[..=slash]);
        let is_told = || {
            let partial = self.partial.lock();
            let told = partial.get(&(mount, listing.to_owned()));
            told.is_some_and(|(at, below)| {
                now.duration_since(*at) < age && bare[listing.len()..] < **below
            })
        };
        fresh(key) || fresh(&listing_of(listing)) || is_told()
    }

    /// Whether a file can be made at a key that the namespace does not have: its directory was listed
    /// within `age`, or nothing was found below it, or below something above it.
    pub(crate) fn is_free(&self, mount: MountId, key: &str, age: Duration) -> bool {
        let keys = self.keys.lock();
        let fresh = |text: String| {
            let looked = keys.get(&(mount, text));
            looked.is_some_and(|at| at.elapsed() < age)
        };
        let above = key.match_indices('/').map(|(at, _)| &key[..=at]);
        let listing = above.clone().next_back().unwrap_or_default();
        fresh(listing_of(listing))
            || fresh(nothing_below(&format!("{key}/")))
            || above.into_iter().any(|prefix| fresh(nothing_below(prefix)))
    }

    /// Whether nothing was found below a prefix within `age`, and this client is making files there.
    /// Programs make a directory, and look for each name in it before they make that: the look that has
    /// proven the directory missing answers them. Who comes later may wait for the files of others.
    pub(crate) fn is_being_filled(&self, mount: MountId, prefix: &str, age: Duration) -> bool {
        let keys = self.keys.lock();
        let within = |text, age| {
            keys.get(&(mount, text))
                .is_some_and(|at| at.elapsed() < age)
        };
        within(nothing_below(prefix), age)
            && (within(made_in(prefix), A_MOMENT) || within(nothing_below(prefix), A_MOMENT))
    }

    /// This client makes a file at a key.
    pub(crate) fn note_made(&self, mount: MountId, key: &str) {
        let prefix = key.rfind('/').map_or("", |slash| &key[..=slash]);
        insert(&self.keys, (mount, made_in(prefix)), Instant::now());
    }

    /// Nothing was found below a prefix, which ends in `/`.
    pub(crate) fn nothing_below(&self, mount: MountId, prefix: &str, began: Instant) {
        insert(&self.keys, (mount, nothing_below(prefix)), began);
    }

    /// The namespace does not have a name. Programs ask for one before they make it.
    pub(crate) fn note_missing(&self, path: &FsPath, absent: &Absent) {
        insert(
            &self.missing,
            path.clone(),
            (Instant::now(), absent.clone()),
        );
    }

    /// That answer, once, while the settings in it are taken as known.
    pub(crate) fn take_missing(&self, path: &FsPath) -> Option<Absent> {
        let (at, absent) = self.missing.lock().remove(path)?;
        (at.elapsed() < SETTING_AGE).then_some(absent)
    }

    /// The turn to look at a key.
    pub(crate) fn one_at_a_time(&self, key: &str) -> &tokio::sync::Mutex<()> {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let turns = &self.turns.0;
        &turns[hasher.finish() as usize % turns.len()]
    }

    /// The name was looked at; `began` is when the look began.
    pub(crate) fn name(&self, mount: MountId, key: &str, began: Instant) {
        self.noted.fetch_add(1, Ordering::SeqCst);
        insert(&self.keys, (mount, key.to_owned()), began);
    }

    /// A name of this directory is about to be looked at. `Some`: enough of them were within
    /// `age`, so list the directory, of so many pages at most.
    pub(crate) fn one_of(&self, mount: MountId, prefix: &str, age: Duration) -> Option<usize> {
        let now = Instant::now();
        let mut all = self.singles.lock();
        if all.len() >= MOST {
            all.clear();
        }
        let singles = all
            .entry((mount, prefix.to_owned()))
            .or_insert_with(|| Singles {
                listing: Arc::default(),
                since: now,
                count: 0,
                most: FEW,
            });
        if now.duration_since(singles.since) > age {
            (singles.since, singles.count) = (now, 0);
        }
        if singles.count < singles.most {
            singles.count += 1;
            return None;
        }
        singles.most = singles.most.saturating_mul(THEN);
        Some(std::mem::take(&mut singles.count))
    }

    /// The turn to decide whether a directory is listed instead of one of its names, and to do so.
    pub(crate) fn turn_to_list(&self, mount: MountId, prefix: &str) -> Arc<tokio::sync::Mutex<()>> {
        let all = self.singles.lock();
        let singles = all.get(&(mount, prefix.to_owned()));
        singles
            .map(|singles| Arc::clone(&singles.listing))
            .unwrap_or_default()
    }

    /// A listing has told all names below this one. It goes on as fast as its names are taken, and who
    /// takes them often opens each.
    pub(crate) fn listed_below(&self, mount: MountId, prefix: &str, name: &str, began: Instant) {
        self.noted.fetch_add(1, Ordering::SeqCst);
        insert(
            &self.partial,
            (mount, prefix.to_owned()),
            (began, name.to_owned()),
        );
    }

    /// The whole directory was listed; its prefix is empty or ends in `/`.
    pub(crate) fn listing(&self, mount: MountId, prefix: &str, began: Instant) {
        self.noted.fetch_add(1, Ordering::SeqCst);
        self.singles.lock().remove(&(mount, prefix.to_owned()));
        insert(&self.keys, (mount, listing_of(prefix)), began);
    }

    /// Whether the directory of this prefix was listed within `age`.
    pub(crate) fn listed_within(&self, mount: MountId, prefix: &str, age: Duration) -> bool {
        let keys = self.keys.lock();
        let looked = keys.get(&(mount, listing_of(prefix)));
        looked.is_some_and(|at| at.elapsed() < age)
    }

    /// The interval of a path, where it was asked for a moment ago.
    pub(crate) fn interval(&self, path: &FsPath) -> Option<SyncInterval> {
        let intervals = self.intervals.lock();
        let (at, interval) = intervals.get(path)?;
        (at.elapsed() < SETTING_AGE).then_some(*interval)
    }

    /// Remembers the interval of a path.
    pub(crate) fn learn(&self, path: &FsPath, interval: SyncInterval) {
        insert(&self.intervals, path.clone(), (Instant::now(), interval));
    }

    /// Settings changed, or a mount did.
    pub(crate) fn forget(&self) {
        self.keys.lock().clear();
        self.intervals.lock().clear();
        self.singles.lock().clear();
        self.partial.lock().clear();
        self.missing.lock().clear();
    }
}

/// A listing is remembered under a text that no key has.
fn listing_of(prefix: &str) -> String {
    format!("{prefix}\0")
}

/// The same for a prefix below which nothing was found.
fn nothing_below(prefix: &str) -> String {
    format!("{prefix}\0\0")
}

/// The same for a directory in which a file was made.
fn made_in(prefix: &str) -> String {
    format!("{prefix}\0\0\0")
}

fn insert<K: Hash + Eq, V>(map: &Mutex<HashMap<K, V>>, key: K, value: V) {
    let mut map = map.lock();
    if map.len() >= MOST {
        map.clear();
    }
    map.insert(key, value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_listed_after_some_names_and_later_if_that_was_in_vain() {
        let (looked, mount, long) = (
            FreshnessCache::default(),
            MountId::new(1),
            Duration::from_secs(60),
        );
        let until_listed = || {
            let looks = (0..100).map(|_| looked.one_of(mount, "d/", long));
            let singles = looks.enumerate().find_map(|(n, pages)| Some((n, pages?)));
            singles.unwrap()
        };
        assert_eq!(until_listed(), (FEW, FEW));
        assert_eq!(looked.one_of(mount, "e/", long), None);
        let next = FEW * THEN;
        assert_eq!(until_listed(), (next, next), "it was too large");
        looked.listing(mount, "d/", Instant::now());
        assert_eq!(until_listed(), (FEW, FEW));
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_looked_at_long_ago_does_not_count() {
        let (looked, mount, age) = (
            FreshnessCache::default(),
            MountId::new(1),
            Duration::from_secs(60),
        );
        for _ in 0..3 * FEW {
            assert_eq!(looked.one_of(mount, "d/", age), None);
            tokio::time::advance(age / 4).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn r3_a_new_directory_is_not_looked_at_while_it_is_filled_within_the_interval() {
        let (looked, mount, age) = (FreshnessCache::default(), MountId::new(1), A_MOMENT * 5);
        for prefix in ["busy/", "idle/"] {
            looked.nothing_below(mount, prefix, Instant::now());
        }
        for halves in 0..12 {
            let filled =
                ["busy/", "idle/", "old/"].map(|it| looked.is_being_filled(mount, it, age));
            assert_eq!(filled, [halves < 10, halves < 2, false], "{halves}");
            looked.note_made(mount, "busy/f");
            looked.note_made(mount, "old/f");
            tokio::time::advance(A_MOMENT / 2).await;
        }
    }

    #[test]
    fn r3_a_listing_covers_its_names_for_its_age_and_no_deeper() {
        let (looked, mount, long) = (
            FreshnessCache::default(),
            MountId::new(1),
            Duration::from_secs(60),
        );
        looked.listing(mount, "d/", Instant::now());
        assert!(looked.within(mount, "d/f", long));
        assert!(looked.within(mount, "d/sub/", long));
        assert!(!looked.within(mount, "d/sub/f", long));
        assert!(!looked.within(mount, "d", long));
        assert!(!looked.within(MountId::new(2), "d/f", long));
        assert!(!looked.within(mount, "d/f", Duration::ZERO));
        looked.name(mount, "x", Instant::now());
        assert!(looked.within(mount, "x", long));
        assert!(!looked.listed_within(mount, "", long));
        looked.forget();
        assert!(!looked.within(mount, "x", long));
    }

    #[test]
    fn l3_a_name_is_free_where_its_directory_or_something_above_it_is_known_to_be() {
        let (looked, mount, long) = (
            FreshnessCache::default(),
            MountId::new(1),
            Duration::from_secs(60),
        );
        let free = |key: &str| looked.is_free(mount, key, long);
        looked.listing(mount, "d/", Instant::now());
        assert!(free("d/f") && !free("d/sub/f") && !free("d") && !free("e"));
        looked.nothing_below(mount, "new/", Instant::now());
        assert!(free("new") && free("new/f") && free("new/deep/er/f") && !free("newer"));
        assert!(!looked.is_free(MountId::new(2), "new/f", long));
        assert!(!looked.is_free(mount, "new/f", Duration::ZERO));
    }
}
