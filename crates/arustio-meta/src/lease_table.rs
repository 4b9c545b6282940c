//! Read leases: which directories clients have cached, and how long responses must be held after
//! one of them changes. See `docs/design/directory-cache.md`.
//!
//! This is soft state of one metadata server, with nothing per client or per file. The namespace
//! reports each change to it before any request can observe that change. Leases are never recalled.
//! A change of a watched directory ends its mount's epoch, and responses wait for the leases of that
//! epoch to expire.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::meta::query::MAX_LIST_ENTRIES;
use arustio_types::meta::watch::{Epoch, ReadLease};
use arustio_types::{InodeId, LogIndex, MountId};
use lru::LruCache;
use parking_lot::Mutex;

/// The duration of a lease on the client's clock, which is about that of one upload.
const LEASE: Duration = Duration::from_millis(100);
/// The same duration on a server's clock, which may run faster by 1 in 15.
pub(crate) const LEASE_WITH_DRIFT: Duration = Duration::from_millis(107);
/// The maximum duration of a grant. The leader measures demand by the minute.
pub(crate) const MAX_GRANT: Duration = Duration::from_secs(55);
/// How long a directory is watched after a grant, which allows for the same drift.
const WATCH_LIFETIME: Duration = Duration::from_secs(60);
/// How long a mount gets no lease after an epoch has ended. Responses are therefore held for at
/// most 5% of the time, whatever readers do.
const BACKOFF: Duration = Duration::from_secs(2);
/// How long a directory must have been unchanged before it is watched.
const MIN_QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The factor by which that period grows whenever the directory ends an epoch.
const QUIET_PERIOD_GROWTH: u32 = 8;
const MAX_QUIET_PERIOD: Duration = Duration::from_secs(600);
/// The age from which the location of a directory is watched even while its entries are changing.
const MIN_BUSY_DIRECTORY_AGE: Duration = Duration::from_secs(60);
/// The maximum number of watches per mount. A directory and each of its ancestors have up to three.
const MAX_WATCHES: usize = 1 << 18;
/// The number of changes that are remembered.
const MAX_CHANGES: NonZeroUsize = NonZeroUsize::new(1 << 16).unwrap();
/// The number of listed entries that cost the leader as much as one lookup.
const ENTRIES_PER_LOOKUP: u64 = 64;
/// The minimum number of misses for which a client fetches a page.
const MIN_MISSES_PER_PAGE: u64 = 4;
/// The CPU time that each entry of such a page is charged: ten times its cost. Clients that start
/// together therefore add at most 10% of one core.
const CHARGE_PER_ENTRY: Duration = Duration::from_micros(40);
/// The charges that can be spent in one burst, which is a million entries.
const MAX_CHARGE_BURST: Duration = Duration::from_secs(40);

/// The part of a directory that a cached result depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Aspect {
    /// Its entries and their statuses.
    Entries,
    /// Its name, parent, key prefix and settings, which also apply to the paths below it.
    Location,
    /// The absence of external names in and below it, which a discovery expires.
    Absence,
}

/// One aspect of one directory.
pub type Subject = (InodeId, Aspect);

/// The changes that one batch of log entries has made.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) subjects: Vec<Subject>,
    /// Whether any cached result may be affected, as by a change of mounts, users or grants.
    pub(crate) affects_all: bool,
}

/// How long the responses that reflect the current state must be held.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Holds {
    /// The delay for every response.
    pub all: Duration,
    /// The delays for the responses to callers that can see these mounts.
    pub mounts: Vec<(MountId, Duration)>,
}

/// The watched directories and the read leases of one metadata server.
#[derive(derive_more::Debug)]
#[debug("ReadLeaseTable {{ .. }}")]
pub struct ReadLeaseTable {
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    inner: Mutex<Inner>,
}

struct Inner {
    /// The term of the last applied log entry.
    term: u64,
    last_epoch: u64,
    mounts: HashMap<MountId, MountLeases>,
    changes: LruCache<Subject, Change>,
    /// An upper bound for the log index of every change that is not in `changes`.
    forgotten: LogIndex,
    /// The end of the leases that a change has outdated for all mounts.
    hold_all_until: Duration,
    /// The end of the last hold of any mount.
    last_hold_until: Duration,
    backoff_until: Duration,
    /// The time until which the pages that clients have fetched are charged.
    charged_until: Duration,
}

#[derive(Default)]
struct MountLeases {
    epoch: u64,
    /// When each watch expires.
    watches: HashMap<Subject, Duration>,
    next_sweep: Duration,
    lease_until: Option<Duration>,
    hold_until: Duration,
    backoff_until: Duration,
}

#[derive(Clone, Copy)]
struct Change {
    index: LogIndex,
    at: Duration,
    quiet_period: Duration,
}

impl ReadLeaseTable {
    /// Creates an empty table. `clock` returns the time on a monotonic clock.
    pub fn new(clock: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        Self {
            clock: Box::new(clock),
            inner: Mutex::new(Inner {
                term: 0,
                last_epoch: 0,
                mounts: HashMap::new(),
                changes: LruCache::sparse(MAX_CHANGES),
                forgotten: LogIndex::default(),
                hold_all_until: Duration::ZERO,
                last_hold_until: Duration::ZERO,
                backoff_until: Duration::ZERO,
                charged_until: Duration::ZERO,
            }),
        }
    }

    /// Returns how long to hold a response that was computed before this call. `leader_term` is the
    /// term in which this server is the leader. Any other server does not know the leases.
    pub fn holds(&self, leader_term: Option<u64>) -> Holds {
        let inner = self.inner.lock();
        let now = (self.clock)();
        let mut holds = Holds {
            all: inner.hold_all_until.saturating_sub(now),
            mounts: Vec::new(),
        };
        if leader_term != Some(inner.term) {
            holds.all = LEASE_WITH_DRIFT;
        } else if now < inner.last_hold_until {
            let held = inner.mounts.iter().filter(|(_, it)| now < it.hold_until);
            holds.mounts = held.map(|(id, it)| (*id, it.hold_until - now)).collect();
        }
        holds
    }

    /// Ends the use of cached listings and missing names in and below `dir`. Call it after
    /// [`SyncTable::record_discovery`](crate::sync_table::SyncTable::record_discovery).
    pub fn record_discovery(&self, dir: InodeId) {
        let mut inner = self.inner.lock();
        inner.record((dir, Aspect::Absence), LogIndex::default(), (self.clock)());
    }

    /// Records the changes of the log entries up to `index`, the last of which has `term`.
    pub(crate) fn record_changes(&self, changes: &Changes, term: u64, index: LogIndex) {
        let mut inner = self.inner.lock();
        let now = (self.clock)();
        if term != inner.term {
            inner.term = term;
            inner.mounts.clear();
            // Only a mount can have had leases.
            if inner.forgotten > LogIndex::default() || changes.affects_all {
                inner.hold_all_until = now + LEASE_WITH_DRIFT;
            }
        }
        if changes.affects_all {
            inner.forgotten = index;
            let leases = inner.mounts.drain().filter_map(|(_, it)| it.lease_until);
            if let Some(until) = leases.max() {
                inner.hold_all_until = inner.hold_all_until.max(until);
                inner.backoff_until = until + BACKOFF;
            }
        }
        for subject in &changes.subjects {
            inner.record(*subject, index, now);
        }
    }

    /// Returns an upper bound for the log index of the last change to any of `subjects`.
    pub fn changed_at(&self, subjects: &[Subject]) -> LogIndex {
        let inner = self.inner.lock();
        let changes = subjects.iter().filter_map(|it| inner.changes.peek(it));
        changes.fold(inner.forgotten, |last, change| last.max(change.index))
    }

    /// Returns whether `dir` is new and being written. Jobs soon rename or delete such directories,
    /// which would end the epoch if their locations were watched.
    pub(crate) fn is_temporary(&self, dir: InodeId) -> bool {
        let inner = self.inner.lock();
        let now = (self.clock)();
        let has_changed_within = |aspect, period| {
            let change = inner.changes.peek(&(dir, aspect));
            change.is_some_and(|it| now < it.at + period)
        };
        has_changed_within(Aspect::Location, MIN_BUSY_DIRECTORY_AGE)
            && has_changed_within(Aspect::Entries, MIN_QUIET_PERIOD)
    }

    /// Watches `subjects` and grants a lease, unless one of them is too busy or `terms` returns
    /// `None`. A discovery either precedes the call of `terms` or finds the watches.
    pub(crate) fn watch<T>(
        &self,
        mount: MountId,
        subjects: &[Subject],
        terms: impl FnOnce() -> Option<T>,
    ) -> Option<(ReadLease, T)> {
        let inner = &mut *self.inner.lock();
        let now = (self.clock)();
        let mut changes = subjects.iter().filter_map(|it| inner.changes.peek(it));
        if now < inner.backoff_until || changes.any(|it| now < it.at + it.quiet_period) {
            return None;
        }
        let leases = inner.mounts.entry(mount).or_insert_with(|| {
            inner.last_epoch += 1;
            MountLeases {
                epoch: inner.last_epoch,
                ..MountLeases::default()
            }
        });
        if now >= leases.next_sweep {
            leases.next_sweep = now + WATCH_LIFETIME;
            leases.watches.retain(|_, until| now < *until);
        }
        let is_full = leases.watches.len() >= MAX_WATCHES
            && !subjects.iter().all(|it| leases.watches.contains_key(it));
        if is_full || now < leases.backoff_until {
            return None;
        }
        let terms = terms()?;
        let watches = subjects.iter().map(|it| (*it, now + WATCH_LIFETIME));
        leases.watches.extend(watches);
        Some((leases.grant(mount, inner.term, now), terms))
    }

    /// Grants another lease in the current epoch of `mount`, if a directory is watched in it.
    pub(crate) fn renew(&self, mount: MountId) -> Option<ReadLease> {
        let inner = &mut *self.inner.lock();
        let leases = inner.mounts.get_mut(&mount)?;
        (!leases.watches.is_empty()).then(|| leases.grant(mount, inner.term, (self.clock)()))
    }

    /// Returns whether a client that has had `misses` in a directory of `entries` should fetch a
    /// page. That then costs at most as much as the misses did (the ski rental strategy).
    pub(crate) fn allows_page(&self, entries: u64, misses: u32) -> bool {
        let entries = entries.min(MAX_LIST_ENTRIES as u64);
        if u64::from(misses) < MIN_MISSES_PER_PAGE.max(entries / ENTRIES_PER_LOOKUP) {
            return false;
        }
        let mut inner = self.inner.lock();
        let now = (self.clock)();
        let is_allowed = inner.charged_until < now + MAX_CHARGE_BURST;
        if is_allowed {
            inner.charged_until = inner.charged_until.max(now) + CHARGE_PER_ENTRY * entries as u32;
        }
        is_allowed
    }
}

impl Inner {
    /// Records a change of `subject`, and ends the epoch in which it is watched.
    fn record(&mut self, subject: Subject, index: LogIndex, now: Duration) {
        let previous = self.changes.pop(&subject);
        let recent = previous.filter(|it| now < it.at + 2 * MAX_QUIET_PERIOD);
        let mut quiet_period = recent.map_or(MIN_QUIET_PERIOD, |it| it.quiet_period);
        for leases in self.mounts.values_mut() {
            if leases
                .watches
                .get(&subject)
                .is_some_and(|until| now < *until)
            {
                quiet_period = (quiet_period * QUIET_PERIOD_GROWTH).min(MAX_QUIET_PERIOD);
                self.last_epoch += 1;
                leases.epoch = self.last_epoch;
                leases.watches = HashMap::new();
                leases.hold_until = leases.lease_until.unwrap_or_default();
                leases.backoff_until = leases.hold_until + BACKOFF;
                self.last_hold_until = self.last_hold_until.max(leases.hold_until);
            }
        }
        let change = Change {
            index,
            at: now,
            quiet_period,
        };
        if let Some((_, evicted)) = self.changes.push(subject, change) {
            self.forgotten = self.forgotten.max(evicted.index);
        }
    }
}

impl MountLeases {
    fn grant(&mut self, mount: MountId, term: u64, now: Duration) -> ReadLease {
        self.lease_until = Some(now + LEASE_WITH_DRIFT);
        ReadLease {
            mount,
            epoch: Epoch {
                term,
                number: self.epoch,
            },
            duration: LEASE,
        }
    }
}

#[cfg(test)]
mod tests;
