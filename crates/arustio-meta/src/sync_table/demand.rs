//! Measures how a mount is being read, over all clients.
//!
//! The thresholds follow from the prices of Amazon S3: a `LIST` checks 1,000 keys, and costs as much
//! as 12.5 `HEAD` requests. All times are those of the leader's monotonic clock.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use arustio_types::FsPath;
use arustio_types::meta::sync::PathRange;

/// The number of keys in a page of a store listing.
pub(super) const PAGE_KEYS: usize = 1_000;
/// How long a lookup counts as demand, unless the working set extends that.
const DEMAND_WINDOW: Duration = Duration::from_secs(120);
/// The number of different files that put a range in demand. Each costs a `HEAD` until then, which
/// adds at most a quarter to the price of listing the range.
const FILES_FOR_DEMAND: usize = 4;
/// The number of lookups between two syncs that count as sustained use, even of a single file.
const LOOKUPS_FOR_SUSTAINED_USE: u32 = 16;
/// The time that each key of the working set adds to the bound, which is 100 pages a minute.
const INTERVAL_PER_KEY: Duration = Duration::from_micros(600);
const MAX_EXTENDED_INTERVAL: Duration = Duration::from_secs(3_600);
/// The maximum share of one directory in the working set, since a few of its files put it in demand.
const MAX_KEYS_PER_RECORD: usize = 10 * PAGE_KEYS;
/// The number of single checks that cost about as much as one page of a listing.
const MISSES_PER_SCAN: u32 = 12;
/// The maximum number of remembered misses of a mount.
const MAX_MISSES: usize = 1_024;
/// The number of scans that a mount can start on speculation, which covers about 2 million keys.
const MAX_SCAN_BURST: u32 = 2_048;
/// The number of a directory's entries that are probed before the directory is listed instead.
pub(super) const PROBES_BEFORE_LISTING: usize = 8;
/// The factor by which that number grows after a listing that was abandoned.
const THRESHOLD_GROWTH_FACTOR: usize = 4;

/// The recent lookups that one sync covers.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    /// The hashes of the last different files and the seconds of their lookups, newest first.
    files: [Option<(u32, u32)>; FILES_FOR_DEMAND],
    /// The number of lookups since the sync.
    lookups: u32,
    /// The last minute in which the keys were added to the working set.
    counted_in: Option<u32>,
}

impl Demand {
    /// Records a lookup of the file `key`.
    pub(super) fn add_file(&mut self, key: &str, now: Duration) {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key) as u32;
        let is_same = |file: &Option<(u32, u32)>| file.is_some_and(|(other, _)| other == hash);
        let replaced = self
            .files
            .iter()
            .position(is_same)
            .unwrap_or(FILES_FOR_DEMAND - 1);
        self.files[..=replaced].rotate_right(1);
        self.files[0] = Some((hash, seconds(now)));
    }

    /// Records `lookups` of `files` different files that a client has served from its cache.
    pub(super) fn add_cached(&mut self, lookups: u32, files: u32, now: Duration) {
        self.lookups = self.lookups.saturating_add(lookups);
        // The client reports no names. The lookup that carries the report counts as one file.
        for number in 1..(files as usize).min(FILES_FOR_DEMAND) {
            self.add_file(&number.to_string(), now);
        }
    }

    /// Counts any lookup, and returns whether there have been many since the sync.
    pub(super) fn count_lookup(&mut self) -> bool {
        self.lookups = self.lookups.saturating_add(1);
        self.lookups >= LOOKUPS_FOR_SUSTAINED_USE
    }

    /// Returns whether enough different files were looked up at or after `since`.
    pub(super) fn is_high(&self, since: Duration) -> bool {
        self.files[FILES_FOR_DEMAND - 1].is_some_and(|(_, at)| at >= seconds(since))
    }

    /// Returns the demand with which the next sync of the same keys starts.
    pub(super) fn renewed(self) -> Self {
        Self { lookups: 0, ..self }
    }
}

/// Counts the keys of the ranges that were in demand and read in this minute, and in the last one.
#[derive(Debug, Default)]
pub(super) struct WorkingSet {
    minute: u32,
    current_keys: u32,
    previous_keys: u32,
}

impl WorkingSet {
    /// Adds a range that is in demand, unless it was already added in this minute.
    pub(super) fn add(&mut self, demand: &mut Demand, keys: usize, now: Duration) {
        self.advance(now);
        if demand.counted_in.replace(self.minute) != Some(self.minute) {
            let keys = keys.min(MAX_KEYS_PER_RECORD) as u32;
            self.current_keys = self.current_keys.saturating_add(keys);
        }
    }

    /// Returns the age that is accepted for the entries of the working set.
    pub(super) fn interval(&mut self, now: Duration) -> Duration {
        self.advance(now);
        (INTERVAL_PER_KEY * self.current_keys.max(self.previous_keys)).min(MAX_EXTENDED_INTERVAL)
    }

    /// Returns the time from which lookups count as demand. The window grows with the working set,
    /// because each of its ranges gets a smaller share of the reads.
    pub(super) fn window_start(&mut self, now: Duration) -> Duration {
        now.saturating_sub(self.interval(now).max(DEMAND_WINDOW))
    }

    fn advance(&mut self, now: Duration) {
        let minute = seconds(now) / 60;
        if minute > self.minute {
            let keys = std::mem::take(&mut self.current_keys);
            self.previous_keys = if minute == self.minute + 1 { keys } else { 0 };
            self.minute = minute;
        }
    }
}

/// The path keys that recently needed a request to the store. They show the demand for keys that
/// are not in a range yet.
#[derive(Debug, Default)]
pub(super) struct Misses {
    keys: BTreeMap<String, Duration>,
    /// The second in which old misses were last removed.
    expired_in: u32,
}

impl Misses {
    pub(super) fn add(&mut self, key: &str, now: Duration) {
        if self.keys.len() >= MAX_MISSES {
            // Demand that is this high shows again after a few lookups.
            self.keys.clear();
        }
        self.keys.insert(key.to_owned(), now);
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.keys.remove(key);
    }

    /// Returns the nearest ancestor of `path` under which the misses have cost as much as a scan.
    pub(super) fn busy_ancestor(&mut self, path: &FsPath, now: Duration) -> Option<FsPath> {
        if std::mem::replace(&mut self.expired_in, seconds(now)) != seconds(now) {
            self.keys
                .retain(|_, at| now.saturating_sub(*at) < DEMAND_WINDOW);
        }
        std::iter::successors(path.parent(), FsPath::parent).find(|dir| self.is_busy(dir))
    }

    /// Returns whether `dir` has enough misses. One child supplies at most half of them, so that a
    /// busy data set does not cause scans of the rest of its bucket.
    fn is_busy(&self, dir: &FsPath) -> bool {
        let PathRange {
            from: prefix, to, ..
        } = PathRange::under(dir);
        let mut next = prefix.clone();
        let mut count = 0;
        while let Some((key, _)) = self.keys.range(next..to.clone()).next() {
            next = match key[prefix.len()..].split_once('/') {
                Some((child, _)) => format!("{prefix}{child}0"),
                None => format!("{key}\0"),
            };
            let of_child = self.keys.range(key.clone()..next.clone());
            count += of_child.take(MISSES_PER_SCAN as usize / 2).count();
            if count >= MISSES_PER_SCAN as usize {
                return true;
            }
        }
        false
    }
}

/// A token bucket for the scans of keys that may never be read, counted in misses.
///
/// The first reads of a data set cannot be distinguished from scattered reads in a far larger
/// bucket. After a burst, scans therefore cost only about as much as the misses between them.
#[derive(Debug, Default)]
pub(super) struct ScanBudget {
    spent: u32,
    refilled_in: u32,
}

impl ScanBudget {
    /// Counts a miss, and returns whether it may start a scan. One scan is refilled per second.
    pub(super) fn try_spend(&mut self, now: Duration) -> bool {
        let elapsed = seconds(now).saturating_sub(self.refilled_in);
        self.refilled_in += elapsed;
        let refill = elapsed.saturating_mul(MISSES_PER_SCAN).saturating_add(1);
        self.spent = self.spent.saturating_sub(refill);
        let is_allowed = self.spent < MAX_SCAN_BURST * MISSES_PER_SCAN;
        if is_allowed {
            self.spent += MISSES_PER_SCAN;
        }
        is_allowed
    }
}

/// Counts the entries of one directory that were probed individually. Listing the directory then
/// costs at most as much as those probes did (the ski rental strategy).
#[derive(Debug, Default)]
pub(super) struct ProbeCount {
    since: Duration,
    count: usize,
    threshold: usize,
}

impl ProbeCount {
    /// Returns the count for a directory that has just been listed, and has `keys` entries.
    pub(super) fn after_listing(keys: usize) -> Self {
        Self {
            threshold: keys / PAGE_KEYS + 2,
            ..Self::default()
        }
    }

    /// Counts an upcoming probe. Returns the number of earlier ones instead if they justify a
    /// listing.
    pub(super) fn add(&mut self, now: Duration) -> Option<usize> {
        if self.count == 0 || now.saturating_sub(self.since) > DEMAND_WINDOW {
            self.since = now;
            self.count = 0;
        }
        if self.count < self.threshold.max(PROBES_BEFORE_LISTING) {
            self.count += 1;
            return None;
        }
        self.threshold = self.count.saturating_mul(THRESHOLD_GROWTH_FACTOR);
        Some(std::mem::take(&mut self.count))
    }
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}
