//! Remembers which version of each file this mount has read last.
//!
//! The inode table cannot do that: it replaces an inode as soon as any client has found a newer
//! version, and the kernel can evict one at any time.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, RandomState};
use std::num::NonZeroU32;
use std::time::Duration;

use arustio_client::{ErrorKind, FsError};
use arustio_types::meta::FileStatus;
use arustio_types::{FileId, ObjectVersion, Timestamp};
use parking_lot::Mutex;

use crate::locks::NameKey;

/// How long after a read a newer version is still assumed to be unknown to the application.
const RECENT_READ: Duration = Duration::from_secs(60);
/// The number of files in each of the two generations of the log. Each takes up to 21 MiB. `mv` reads
/// a whole tree before it deletes any file.
const GENERATION_FILES: usize = 450_000;

/// The number of rejections that fail one system call, because the kernel retries it once.
const REJECTIONS_PER_CALL: u8 = 2;

/// An operation that destroys a file's contents. Each fails separately after a stale read, because
/// programs fall back from one to another: `shutil.move` rewrites a file that it cannot rename over.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Destruction {
    Delete,
    RenameOver,
    Truncate,
}

/// A version of a file, and when an application last had it open for reading.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LastRead {
    pub(crate) id: FileId,
    at: Timestamp,
    /// The size in bytes, which distinguishes the versions that appends create.
    size: u64,
    /// Whether `names.ttl` has allowed the read to miss a change that was made through Arustio.
    pub(crate) may_be_outdated: bool,
    /// For a local file with hard links, a hash of what a change of another link keeps.
    linked_file: Option<NonZeroU32>,
    /// The number of requests that were rejected because of this read, by [`Destruction`].
    rejections: [u8; 3],
}

impl LastRead {
    /// Returns whether this read has missed `current`, and could have done so although that version
    /// was written first.
    pub(crate) fn is_stale(self, current: &FileStatus, now: Timestamp) -> bool {
        self.has_missed(current, now) && (self.may_be_outdated || current.is_written_directly())
    }

    /// Returns whether `current` is another version that the application has missed: either the
    /// read is recent, or that version already existed around the time of the read.
    fn has_missed(self, current: &FileStatus, now: Timestamp) -> bool {
        let is_same = current.id == self.id
            || (self.linked_file.is_some()
                && self.linked_file == stored_version(current).and_then(hash_without_ctime));
        let has_grown = self.may_be_outdated && current.size > self.size;
        (!is_same || has_grown) && current.modified.min(now) <= self.at.plus(RECENT_READ)
    }
}

pub(crate) fn changed_since_read() -> FsError {
    let message = "the file was changed directly in the store, or by another host under names.ttl, \
                   since the version that this mount has read, and was left as it is; read it \
                   again, or repeat the operation to discard that change";
    FsError::new(ErrorKind::Conflict, message)
}

fn stored_version(file: &FileStatus) -> Option<&ObjectVersion> {
    Some(&file.source.as_ref()?.version)
}

fn hash_without_ctime(version: &ObjectVersion) -> Option<NonZeroU32> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    NonZeroU32::new(hasher.hash_one(version.without_ctime()?) as u32)
}

/// The last read of each directory entry, for the most recently read ones.
#[derive(Debug, Default)]
pub(crate) struct ReadLog {
    generations: Mutex<Generations>,
    hasher: RandomState,
}

/// Reads by the hash of their entry. An entry is in at most one of the maps.
#[derive(Debug, Default)]
struct Generations {
    newer: HashMap<u64, LastRead>,
    older: HashMap<u64, LastRead>,
}

impl Generations {
    fn get_mut(&mut self, hash: u64) -> Option<&mut LastRead> {
        self.newer.get_mut(&hash).or(self.older.get_mut(&hash))
    }

    fn remove(&mut self, hash: u64) {
        self.newer.remove(&hash);
        self.older.remove(&hash);
    }
}

impl ReadLog {
    /// Records that an application has opened the version `id` of `entry` for reading.
    pub(crate) fn record_open(
        &self,
        entry: &NameKey,
        id: FileId,
        file: Option<&FileStatus>,
        now: Timestamp,
    ) {
        let linked = file
            .and_then(stored_version)
            .filter(|it| it.has_hard_links());
        let freshness = file.and_then(|it| it.freshness);
        let read = LastRead {
            id,
            at: now,
            size: file.map_or(0, |it| it.size),
            may_be_outdated: freshness.is_some_and(|it| !it.names_ttl.is_zero()),
            linked_file: linked.and_then(hash_without_ctime),
            rejections: [0; 3],
        };
        self.insert(entry, read);
    }

    /// Records that the file at `from` is now at `to`. A `stale` read of it applies to the new name.
    pub(crate) fn record_rename(&self, from: &NameKey, to: &NameKey, stale: Option<LastRead>) {
        self.remove(from);
        self.remove(to);
        if let Some(mut read) = stale {
            read.rejections = [0; 3];
            self.insert(to, read);
        }
    }

    fn insert(&self, entry: &NameKey, read: LastRead) {
        let hash = self.hasher.hash_one(entry);
        let mut generations = self.generations.lock();
        if generations.newer.len() >= GENERATION_FILES {
            generations.older = std::mem::take(&mut generations.newer);
        }
        generations.older.remove(&hash);
        generations.newer.insert(hash, read);
    }

    /// Records that an application has finished reading the version `id` of `entry`.
    pub(crate) fn record_close(&self, entry: &NameKey, id: FileId, now: Timestamp) {
        let mut generations = self.generations.lock();
        let read = generations.get_mut(self.hasher.hash_one(entry));
        if let Some(read) = read.filter(|read| read.id == id) {
            read.at = now;
        }
    }

    /// Records that this mount has published a version of `entry`, which no read has missed.
    pub(crate) fn record_publish(&self, entry: &NameKey) {
        if let Some(read) = self.generations.lock().get_mut(self.hasher.hash_one(entry)) {
            read.may_be_outdated = false;
        }
    }

    pub(crate) fn get(&self, entry: &NameKey) -> Option<LastRead> {
        let hash = self.hasher.hash_one(entry);
        self.generations.lock().get_mut(hash).copied()
    }

    /// Returns the last read of `entry`. If `operation` has already failed because of that read, the
    /// application is repeating it, so this removes the read instead.
    pub(crate) fn get_unless_repeated(
        &self,
        entry: &NameKey,
        operation: Destruction,
    ) -> Option<LastRead> {
        let read = self.get(entry)?;
        if read.rejections[operation as usize] >= REJECTIONS_PER_CALL {
            self.remove(entry);
            return None;
        }
        Some(read)
    }

    /// Records that `operation` has failed with `ESTALE` because of the last read of `entry`.
    pub(crate) fn record_rejection(&self, entry: &NameKey, operation: Destruction) {
        if let Some(read) = self.generations.lock().get_mut(self.hasher.hash_one(entry)) {
            let rejections = &mut read.rejections[operation as usize];
            *rejections = rejections.saturating_add(1);
        }
    }

    pub(crate) fn remove(&self, entry: &NameKey) {
        self.generations.lock().remove(self.hasher.hash_one(entry));
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::meta::FileKind;
    use arustio_types::{FsPath, InodeId};

    use super::*;

    fn minute(minute: i64) -> Timestamp {
        Timestamp::from_millis(minute * 60_000)
    }

    #[test]
    fn only_a_recent_or_stale_read_has_missed_a_version() {
        let log = ReadLog::default();
        let entry = (1, "f".into());
        log.record_open(&entry, FileId::new(1), None, minute(0));
        log.record_close(&entry, FileId::new(1), minute(100));
        let has_missed = |id, modified, now| {
            let mut current = FileStatus::new(FsPath::root(), InodeId::new(id), FileKind::File);
            current.modified = minute(modified);
            log.get(&entry).unwrap().has_missed(&current, minute(now))
        };
        assert!(!has_missed(1, 0, 100));
        assert!(has_missed(2, 99, 500));
        assert!(has_missed(2, 500, 100), "the store's clock is ahead");
        assert!(!has_missed(2, 102, 500));
    }

    #[test]
    fn the_log_drops_its_oldest_reads() {
        let log = ReadLog::default();
        let name: std::sync::Arc<str> = "f".into();
        let entry = |parent: usize| (parent as u64, std::sync::Arc::clone(&name));
        for parent in 0..=2 * GENERATION_FILES {
            log.record_open(&entry(parent), FileId::new(1), None, minute(0));
        }
        assert!(log.get(&entry(GENERATION_FILES - 1)).is_none());
        assert!(log.get(&entry(GENERATION_FILES)).is_some());
    }
}
