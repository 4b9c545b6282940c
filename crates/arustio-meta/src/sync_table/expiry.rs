//! Expires syncs before their `sync.interval` has passed, when a read has found an external change.
//!
//! A sync shows which entries exist, and that there are no others. A new name at or above a directory
//! expires the second part. A file that was replaced or deleted expires the files of its class in its
//! directory, because the same job has probably written those.

use std::cmp::Ordering;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::iter::once;
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::meta::bulk::FileClass;
use arustio_types::meta::sync::{LookupKind, SyncInstant, SyncLookup};
use arustio_types::{FsPath, LogIndex, MountId};
use lru::LruCache;

use super::Record;
use super::bulk::hash_of;

/// When each directory last gained an external name, or had a file replaced.
#[derive(Debug)]
pub(super) struct Discoveries {
    /// By the hash of the mount and the path. A collision only expires another directory too.
    by_dir: LruCache<u64, Cutoff>,
    /// Applies to every directory, in place of evicted discoveries and those of other leaders.
    unknown: Cutoff,
    /// By the hash of the mount, the directory and the class, which is `None` for the last of any.
    replacements: LruCache<u64, Duration>,
    term: u64,
    term_started: Duration,
}

/// The earliest start of a sync that reflects some discoveries.
#[derive(Debug, Clone, Copy, Default)]
struct Cutoff {
    time: Duration,
    /// The same point in the Raft log, for the checks that clients remember themselves.
    index: LogIndex,
    /// The ticket of the sync that made the last discovery, and the earlier time that applies to it.
    exempt: Option<(u64, Duration)>,
}

/// Determines whether one read can still use a sync.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EarlyExpiry {
    cutoff: Cutoff,
    /// With the default of zero, no sync has expired.
    read_started: Duration,
}

impl Discoveries {
    pub(super) fn new(max_dirs: NonZeroUsize) -> Self {
        Self {
            by_dir: LruCache::sparse(max_dirs),
            replacements: LruCache::sparse(max_dirs),
            unknown: Cutoff::default(),
            term: 0,
            term_started: Duration::ZERO,
        }
    }

    /// Records a new name in `dir`, which the namespace lacks at the log index `applied`.
    pub(super) fn add(
        &mut self,
        mount: MountId,
        dir: &FsPath,
        ticket: Option<u64>,
        applied: LogIndex,
        now: Duration,
    ) {
        let key = ancestor_keys(mount, dir).last().unwrap_or_default();
        let cutoff = self.by_dir.pop(&key).unwrap_or_default().combine(Cutoff {
            time: now,
            index: LogIndex::new(applied.get().saturating_add(1)),
            exempt: ticket.map(|ticket| (ticket, Duration::ZERO)),
        });
        if let Some((_, evicted)) = self.by_dir.push(key, cutoff) {
            self.unknown = self.unknown.combine(evicted);
        }
    }

    /// Records that the file `path` was found replaced or deleted.
    pub(super) fn add_replacement(&mut self, mount: MountId, path: &FsPath, now: Duration) {
        if let class @ Some(_) = path.name().and_then(FileClass::of) {
            for class in [class, None] {
                self.replacements
                    .put(replacement_key(mount, path, class), now);
            }
        }
    }

    /// Returns the expiry for a read of the files of `class` next to `path`, or of all files there.
    pub(super) fn class_expiry(
        &self,
        mount: MountId,
        path: &FsPath,
        class: Option<FileClass>,
        read_started: Duration,
    ) -> EarlyExpiry {
        let time = self.replacements.peek(&replacement_key(mount, path, class));
        let cutoff = Cutoff {
            time: time.copied().unwrap_or_default(),
            ..Cutoff::default()
        };
        EarlyExpiry {
            cutoff,
            read_started,
        }
    }

    /// Returns the expiry for a read of the file `path`.
    pub(super) fn file_expiry(
        &self,
        mount: MountId,
        path: &FsPath,
        read_started: Duration,
    ) -> EarlyExpiry {
        match path.name().and_then(FileClass::of) {
            None => EarlyExpiry::default(),
            class => self.class_expiry(mount, path, class, read_started),
        }
    }

    pub(super) fn instant(&self, elapsed: Duration) -> SyncInstant {
        SyncInstant {
            term: self.term,
            elapsed,
        }
    }

    /// Returns a time on this server's clock from which all syncs started after `instant`.
    pub(super) fn time_of(&self, instant: SyncInstant) -> Duration {
        match instant.term.cmp(&self.term) {
            Ordering::Less => self.term_started,
            Ordering::Equal => instant.elapsed,
            Ordering::Greater => Duration::MAX,
        }
    }

    /// Assumes a discovery in every directory if `term` is new.
    pub(super) fn enter_term(&mut self, term: u64, applied: LogIndex, now: Duration) {
        if term > self.term {
            self.term = term;
            self.term_started = now;
            self.unknown = self.unknown.combine(Cutoff {
                time: now,
                index: applied,
                exempt: None,
            });
        }
    }

    /// Returns the expiry for a read of `path`, which is a directory or a missing name.
    pub(super) fn expiry(
        &self,
        mount: MountId,
        path: &FsPath,
        read_started: Duration,
    ) -> EarlyExpiry {
        let cutoffs = ancestor_keys(mount, path).filter_map(|key| self.by_dir.peek(&key).copied());
        EarlyExpiry {
            cutoff: cutoffs.fold(self.unknown, Cutoff::combine),
            read_started,
        }
    }

    /// Returns the expiry for `lookup`.
    pub(super) fn expiry_for(
        &self,
        mount: MountId,
        lookup: &SyncLookup,
        now: Duration,
    ) -> EarlyExpiry {
        let read_started = now.saturating_sub(lookup.elapsed);
        match lookup.kind {
            LookupKind::Directory => EarlyExpiry::default(),
            LookupKind::File => self.file_expiry(mount, &lookup.path, read_started),
            LookupKind::Missing | LookupKind::Listing => {
                self.expiry(mount, &lookup.path, read_started)
            }
        }
    }
}

impl Cutoff {
    fn time_for(self, ticket: u64) -> Duration {
        let exempt = self.exempt.filter(|(exempt, _)| *exempt == ticket);
        exempt.map_or(self.time, |(_, time)| time)
    }

    /// Returns the cutoff that expires every sync that `self` or `other` does.
    fn combine(self, other: Self) -> Self {
        let last = std::cmp::max_by_key(self, other, |it| it.time);
        let time_for = |ticket| self.time_for(ticket).max(other.time_for(ticket));
        Self {
            time: last.time,
            index: self.index.max(other.index),
            exempt: last.exempt.map(|(ticket, _)| (ticket, time_for(ticket))),
        }
    }
}

impl EarlyExpiry {
    /// Returns whether the read can use `record`. It can use any sync that started after it did, so
    /// a producer that keeps writing cannot starve it.
    pub(super) fn accepts(&self, record: &Record) -> bool {
        record.age(self.read_started).is_zero()
            || record.started.elapsed >= self.cutoff.time_for(record.ticket)
    }

    /// Returns the lowest log index at which a check of the store may have started.
    pub(super) fn min_index(&self) -> LogIndex {
        self.cutoff.index
    }
}

fn replacement_key(mount: MountId, path: &FsPath, class: Option<FileClass>) -> u64 {
    let dir = path.as_str().rsplit_once('/').map(|(dir, _)| dir);
    hash_of((mount, dir, class))
}

/// Returns the key of each directory from the root down to `path` itself.
fn ancestor_keys(mount: MountId, path: &FsPath) -> impl Iterator<Item = u64> {
    let mut hasher = DefaultHasher::new();
    mount.hash(&mut hasher);
    once("").chain(path.components()).map(move |name| {
        name.hash(&mut hasher);
        hasher.finish()
    })
}
