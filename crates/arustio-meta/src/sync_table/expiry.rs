//! Expires listings and missing names before their `sync.interval` has passed.
//!
//! A sync shows which entries exist, and that there are no others. Only the second part expires
//! early: when a new name is found at or above the directory, and when the sync has become as old
//! as its newest external object was.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::iter::once;
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::meta::sync::{LookupKind, SyncLookup};
use arustio_types::{FsPath, LogIndex, MountId};
use lru::LruCache;

use super::Record;

/// The shortest lifetime of a listing, which limits what pollers cost while a producer is writing.
const MIN_LISTING_LIFETIME: Duration = Duration::from_secs(2);

/// When each directory last gained an external name.
#[derive(Debug)]
pub(super) struct Discoveries {
    /// By the hash of the mount and the path. A collision only expires another directory too.
    by_dir: LruCache<u64, Cutoff>,
    /// Applies to every directory, in place of evicted discoveries and those of other leaders.
    unknown: Cutoff,
    term: u64,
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

/// Determines whether a sync still shows one read that a directory has no further entries.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EarlyExpiry {
    cutoff: Cutoff,
    /// With the default of zero, no sync has expired.
    read_started: Duration,
}

impl Discoveries {
    pub(super) fn new(max_dirs: usize) -> Self {
        Self {
            by_dir: LruCache::sparse(NonZeroUsize::new(max_dirs).unwrap_or(NonZeroUsize::MIN)),
            unknown: Cutoff::default(),
            term: 0,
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

    /// Assumes a discovery in every directory if `term` is new.
    pub(super) fn enter_term(&mut self, term: u64, applied: LogIndex, now: Duration) {
        if term > self.term {
            self.term = term;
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

    /// Returns the expiry for `lookup`. Known entries never expire early.
    pub(super) fn expiry_for(
        &self,
        mount: MountId,
        lookup: &SyncLookup,
        now: Duration,
    ) -> EarlyExpiry {
        match lookup.kind {
            LookupKind::File | LookupKind::Directory => EarlyExpiry::default(),
            LookupKind::Missing | LookupKind::Listing => {
                self.expiry(mount, &lookup.path, now.saturating_sub(lookup.elapsed))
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

impl Record {
    /// Returns for how much longer this sync shows that there are no other entries, if no name is
    /// discovered.
    pub(super) fn absence_lifetime(&self, interval: Duration, now: Duration) -> Duration {
        let early = self.newest_age.map(|age| age.max(MIN_LISTING_LIFETIME));
        let max_age = early.map_or(interval, |early| early.min(interval));
        max_age.saturating_sub(self.age(now))
    }
}

impl EarlyExpiry {
    /// Returns whether the read can use `record`. It can use any sync that started after it did, so
    /// a producer that keeps writing cannot starve it.
    pub(super) fn accepts(&self, record: &Record) -> bool {
        let age = record.age(self.read_started);
        let is_recent = |newest_age: Duration| age <= newest_age.max(MIN_LISTING_LIFETIME);
        age.is_zero()
            || record.newest_age.is_none_or(is_recent)
                && record.started.elapsed >= self.cutoff.time_for(record.ticket)
    }

    /// Returns the lowest log index at which a check of the store may have started.
    pub(super) fn min_index(&self) -> LogIndex {
        self.cutoff.index
    }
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
