//! Decides which data sets the cluster prefetches, and how far (`docs/design/reads.md`).
//!
//! A *miss* is a file that an application has read whole, at least partly from its store. It counts
//! for every directory above the file. Cache hits are not reported, so they cannot start or continue
//! a load. This module does no I/O and reads no clock: `jobs::prefetch` runs what it schedules.
//!
//! Misses come from clients, so all sums saturate and the table is bounded.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use arustio_types::meta::FileStatus;
use arustio_types::{FsPath, MountId};
use tokio::time::Instant;

/// The number of direct entries with misses that make a directory a data set. With fewer, a job is
/// reading some partitions or splits, and not their parent. The same holds for the names at each
/// deeper level.
const MIN_ENTRIES: usize = 4;
/// How long a miss counts toward [`MIN_ENTRIES`].
const ENTRY_WINDOW: Duration = Duration::from_secs(60);
/// The number of misses before a load, so that opening a few files by hand starts none.
const MIN_MISSED_FILES: u64 = 32;
/// A load starts when the misses add up to one in this many bytes, which a 2% sample does not.
const START_RATIO: u64 = 20;
/// The bytes that may be loaded for each missed byte, so that at most 16 leave the store.
const CREDIT_PER_BYTE: u64 = 15;
/// How long a load continues after the last miss. It exceeds the clients' report interval of 5 s,
/// and block nodes take up to 4 s more to cancel the jobs in flight.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long the counts outlast the last miss. A job that reads in listing order has no misses until
/// it reaches the end of what was loaded.
const RETENTION: Duration = Duration::from_secs(600);
/// The bytes that a measurement may find for each missed byte. It is repeated whenever the misses
/// have doubled, so the size of a tree is known at 2.5%, before its subdirectories reach 5%.
const MEASURED_BYTES_PER_BYTE: u64 = 4 * START_RATIO;
/// The entries that a measurement may visit for each missed file, whatever their extension.
const MEASURED_ENTRIES_PER_FILE: u64 = 256;
/// The maximum number of data sets that are measured or loaded concurrently.
const MAX_RUNNING: usize = 8;
/// The same limit for one mount, so that its readers cannot keep the others from being prefetched.
const MAX_RUNNING_PER_MOUNT: usize = 4;
/// The maximum number of records, which typically take 20 MB.
const MAX_RECORDS: usize = 32_768;
/// The limits on the path of a miss, which bound the number and the size of its records.
const MAX_PATH_DEPTH: usize = 32;
const MAX_PATH_BYTES: usize = 1024;

/// The files with one extension under one directory. A data set sorts before those that it contains.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DataSet {
    pub(crate) mount: MountId,
    pub(crate) dir: FsPath,
    extension: String,
}

impl DataSet {
    /// Returns whether the file at `path` has the extension of this data set.
    pub(crate) fn has_extension_of(&self, path: &FsPath) -> bool {
        path.file_type() == self.extension
    }

    /// Returns this data set and those that contain it, innermost first.
    fn with_ancestors(&self) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(self.clone()), |set| {
            Some(Self {
                dir: set.dir.parent()?,
                ..set.clone()
            })
        })
    }
}

/// The point at which the measurement of a data set is abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MeasurementLimit {
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
}

/// The recent misses of all clients, by data set.
#[derive(Debug, Default)]
pub(crate) struct DataSets {
    records: HashMap<DataSet, Record>,
    /// The data sets that were due at their last miss. Scheduling visits only these.
    due: BTreeSet<DataSet>,
    /// The number of misses so far, which orders the records for eviction.
    sequence: u64,
}

#[derive(Debug, Default)]
struct Record {
    stage: Stage,
    /// The name hashes of the direct entries with the latest misses, and their times, newest first.
    entries: Vec<(u64, Instant)>,
    last_file: Option<FsPath>,
    /// The [`class_bit`] of each miss.
    classes: u8,
    /// The names in the paths of the misses, for each level below the direct entries.
    levels: Vec<LevelNames>,
    sequence: u64,
    missed_files: u64,
    missed_bytes: u64,
    /// The value of `missed_bytes` at which the data set is measured again.
    due_at_bytes: u64,
    credit_bytes: u64,
}

/// The hashes of the first few names that misses had at one level, and whether each was repeated.
///
/// A name needs two misses, because a query engine reads the first file of a table for its schema.
#[derive(Debug, Clone, Default)]
struct LevelNames(Vec<(u64, bool)>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// Too little has been read, or the size is unknown.
    #[default]
    Counting,
    /// The data set exceeds the cache, so its readers would evict loaded files before reading them,
    /// or its load has failed.
    Postponed,
    /// The data set is loaded whenever it has recent misses.
    Loading,
}

impl DataSets {
    /// Records that the file at `path` was read whole at `read_at`, with `bytes` from its store.
    /// `class` is its storage class, or `None` for `STANDARD`.
    pub(crate) fn record_miss(
        &mut self,
        mount: MountId,
        path: &FsPath,
        class: Option<&str>,
        bytes: u64,
        read_at: Instant,
    ) {
        if path.as_str().len() > MAX_PATH_BYTES || path.depth() > MAX_PATH_DEPTH {
            return;
        }
        self.sequence += 1;
        let names: Vec<u64> = path.components().map(hash_name).collect();
        for (depth, dir) in path.ancestors().into_iter().enumerate() {
            let set = DataSet {
                mount,
                dir,
                extension: path.file_type().to_owned(),
            };
            let record = self.records.entry(set.clone()).or_default();
            record.add_miss(names[depth], bytes, read_at);
            record.add_names(&names[depth + 1..]);
            record.classes |= class_bit(class);
            record.last_file = Some(path.clone());
            record.sequence = self.sequence;
            if record.is_due(read_at) {
                self.due.insert(set);
            }
        }
        while self.records.len() > MAX_RECORDS {
            self.evict();
        }
    }

    /// Returns the data sets to measure and load at `now`. The caller cancels its work on others.
    pub(crate) fn schedule(&mut self, now: Instant) -> Vec<DataSet> {
        let mut running: Vec<DataSet> = Vec::new();
        let mut due = std::mem::take(&mut self.due);
        // A data set that is dropped here returns with its next miss.
        due.retain(|set| {
            if !self.records.get(set).is_some_and(|it| it.is_due(now)) {
                return false;
            }
            let in_mount = running.iter().filter(|it| it.mount == set.mount).count();
            if running.len() < MAX_RUNNING && in_mount < MAX_RUNNING_PER_MOUNT {
                if self.is_decided_by_ancestor(set, now) {
                    return false;
                }
                running.push(set.clone());
            }
            true
        });
        self.due = due;
        running
    }

    /// Returns how far to measure `set`, or `None` if it needs no measurement.
    pub(crate) fn measurement_limit(&self, set: &DataSet) -> Option<MeasurementLimit> {
        let record = self.records.get(set)?;
        (record.stage != Stage::Loading).then(|| MeasurementLimit {
            bytes: record.missed_bytes.saturating_mul(MEASURED_BYTES_PER_BYTE),
            entries: record
                .missed_files
                .saturating_mul(MEASURED_ENTRIES_PER_FILE),
        })
    }

    /// Records the size of `set`, which is `None` if the measurement has reached its limit.
    pub(crate) fn record_size(&mut self, set: &DataSet, bytes: Option<u64>, spare_bytes: u64) {
        let Some(record) = self.records.get_mut(set) else {
            return;
        };
        let doubled = record.missed_bytes.saturating_mul(2).max(1);
        (record.stage, record.due_at_bytes) = match bytes {
            // A directory outside the mount is empty.
            None | Some(0) => (Stage::Counting, doubled),
            Some(bytes) if bytes > spare_bytes => (Stage::Postponed, doubled),
            Some(bytes) if record.missed_bytes >= bytes / START_RATIO => (Stage::Loading, 0),
            Some(bytes) => (Stage::Counting, bytes / START_RATIO),
        };
    }

    /// Returns the file after which the load of `set` starts, or `None` if it must not be loaded.
    pub(crate) fn load_start(&self, set: &DataSet) -> Option<FsPath> {
        let record = self.records.get(set)?;
        record
            .last_file
            .clone()
            .filter(|_| record.stage == Stage::Loading)
    }

    /// Returns whether the load of `set` includes the file at `path`.
    ///
    /// At a level where the misses had fewer than [`MIN_ENTRIES`] names, only those are loaded. This
    /// excludes the other countries in `day=*/country=US`, and files deeper than any miss.
    pub(crate) fn selects(&self, set: &DataSet, path: &FsPath) -> bool {
        let Some(record) = self.records.get(set) else {
            return false;
        };
        let mut levels = record.levels.iter();
        let mut names = path.components().skip(set.dir.depth() + 1);
        names.all(|name| levels.next().is_some_and(|level| level.selects(name)))
    }

    /// Returns whether `set` includes the files with the storage class `class`. Most classes charge
    /// for each read, so that takes a miss of the same class.
    pub(crate) fn has_class(&self, set: &DataSet, class: Option<&str>) -> bool {
        (self.records.get(set)).is_some_and(|it| it.classes & class_bit(class) != 0)
    }

    /// Returns how many more bytes of `set` may be loaded. The data sets that contain it need that
    /// credit too, so that nested loads do not spend the same misses twice.
    pub(crate) fn credit(&self, set: &DataSet) -> u64 {
        let credit = |set: DataSet| self.records.get(&set).map_or(0, |it| it.credit_bytes);
        set.with_ancestors().map(credit).min().unwrap_or(0)
    }

    /// Deducts `bytes` from the [credit](Self::credit) of `set`.
    pub(crate) fn spend(&mut self, set: &DataSet, bytes: u64) {
        for set in set.with_ancestors() {
            if let Some(record) = self.records.get_mut(&set) {
                record.credit_bytes = record.credit_bytes.saturating_sub(bytes);
            }
        }
    }

    /// Records that `set` has nothing left to load. Another load then needs as many new misses.
    pub(crate) fn record_completion(&mut self, set: &DataSet) {
        self.records.remove(set);
    }

    /// Postpones `set` until its misses have grown by a quarter, which is an exponential backoff.
    pub(crate) fn record_failure(&mut self, set: &DataSet) {
        if let Some(record) = self.records.get_mut(set) {
            record.stage = Stage::Postponed;
            record.due_at_bytes = record
                .missed_bytes
                .saturating_add(record.missed_bytes / 4 + 1);
        }
    }

    /// Returns whether `set` is part of a larger data set that is being loaded, or cannot be.
    fn is_decided_by_ancestor(&self, set: &DataSet, now: Instant) -> bool {
        set.with_ancestors()
            .skip(1)
            .filter_map(|ancestor| self.records.get(&ancestor))
            .any(|record| record.stage != Stage::Counting && record.is_active(now))
    }

    /// Drops the older half of the records of the mount that has the most. The root of a data set
    /// is as recent as any directory under it, so it outlasts them.
    fn evict(&mut self) {
        let mut by_mount: HashMap<MountId, Vec<u64>> = HashMap::new();
        for (set, record) in &self.records {
            by_mount.entry(set.mount).or_default().push(record.sequence);
        }
        if let Some((mount, mut sequences)) = by_mount.into_iter().max_by_key(|(_, it)| it.len()) {
            sequences.sort_unstable();
            let median = sequences[sequences.len() / 2];
            self.records
                .retain(|set, record| set.mount != mount || record.sequence > median);
            self.due.retain(|set| self.records.contains_key(set));
        }
    }
}

impl Record {
    /// Counts a miss of `bytes` at or under the direct entry whose name has `hash`.
    fn add_miss(&mut self, hash: u64, bytes: u64, read_at: Instant) {
        if self.entries_within(RETENTION, read_at) == 0 {
            *self = Self::default();
        }
        self.missed_files += 1;
        self.missed_bytes = self.missed_bytes.saturating_add(bytes);
        let credit = bytes.saturating_mul(CREDIT_PER_BYTE);
        self.credit_bytes = self.credit_bytes.saturating_add(credit);
        // The reports of different clients arrive out of order.
        match self.entries.iter_mut().find(|(other, _)| *other == hash) {
            Some((_, latest)) => *latest = read_at.max(*latest),
            None => self.entries.push((hash, read_at)),
        }
        self.entries.sort_by_key(|(_, at)| Reverse(*at));
        self.entries.truncate(MIN_ENTRIES);
    }

    /// Records the name hashes of a missed file's path below its direct entry.
    fn add_names(&mut self, names: &[u64]) {
        if self.levels.len() < names.len() {
            self.levels.resize(names.len(), LevelNames::default());
        }
        for (level, name) in self.levels.iter_mut().zip(names) {
            level.add(*name);
        }
    }

    /// Returns whether a job is reading the directory as a whole, and still has misses.
    fn is_active(&self, now: Instant) -> bool {
        self.entries_within(ENTRY_WINDOW, now) >= MIN_ENTRIES
            && self.entries_within(IDLE_TIMEOUT, now) > 0
    }

    fn is_due(&self, now: Instant) -> bool {
        self.is_active(now)
            && self.missed_files >= MIN_MISSED_FILES
            && self.missed_bytes >= self.due_at_bytes
    }

    fn entries_within(&self, window: Duration, now: Instant) -> usize {
        self.entries
            .iter()
            .filter(|(_, at)| now.saturating_duration_since(*at) < window)
            .count()
    }
}

impl LevelNames {
    fn add(&mut self, hash: u64) {
        if let Some((_, is_repeated)) = self.0.iter_mut().find(|(other, _)| *other == hash) {
            *is_repeated = true;
        } else if self.0.len() <= MIN_ENTRIES {
            self.0.push((hash, false));
        }
    }

    /// Returns whether a job is reading `name`, or enough names that it probably reads all.
    fn selects(&self, name: &str) -> bool {
        let repeated = self.0.iter().filter(|(_, is_repeated)| *is_repeated);
        self.0.len() > MIN_ENTRIES
            || repeated.count() == MIN_ENTRIES
            || self.0.contains(&(hash_name(name), true))
    }
}

/// Returns the storage class of `file`, or `None` for `STANDARD`.
pub(crate) fn storage_class(file: &FileStatus) -> Option<&str> {
    file.source.as_ref()?.version.storage_class.as_deref()
}

/// Returns the bit that stands for `class`, or zero for an archive.
fn class_bit(class: Option<&str>) -> u8 {
    match class {
        None | Some("REDUCED_REDUNDANCY") => 1,
        Some("STANDARD_IA") => 2,
        Some("ONEZONE_IA") => 4,
        Some("INTELLIGENT_TIERING") => 8,
        Some("GLACIER_IR") => 16,
        Some("GLACIER" | "DEEP_ARCHIVE") => 0,
        // A class or tier of another store.
        Some(_) => 32,
    }
}

fn hash_name(name: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(name)
}
