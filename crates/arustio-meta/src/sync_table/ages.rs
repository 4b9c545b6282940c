//! Finds the newest sync that covers a path, and adds its age to the responses to queries.

use std::time::Duration;

use arustio_types::meta::query::{Absent, Page};
use arustio_types::meta::sync::{LookupKind, SyncRequest, SyncTarget};
use arustio_types::meta::{FileKind, FileStatus, QueryResponse};
use arustio_types::{FsPath, InodeId, LogIndex, MountId};

use super::expiry::EarlyExpiry;
use super::{Inner, Recency, Record, SyncTable};

/// The maximum number of ranges that a query examines for the age of a listing. For a larger tree,
/// the request for the sync lock determines it.
pub(super) const MAX_RANGES_PER_QUERY: usize = 8;
/// Metadata in sustained use is renewed in the last sixth of its interval. With the default
/// interval, that is twice the time in which the lock of a dead client expires.
const AHEAD_DIVISOR: u32 = 6;
/// The maximum time by which a renewal precedes the expiry.
const MAX_TIME_AHEAD: Duration = Duration::from_secs(300);

/// The kinds of sync that can cover an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Entry,
    Directory,
    PartialListing,
    Range,
}

impl Source {
    pub(super) const ALL: [Self; 4] = [
        Self::Entry,
        Self::Directory,
        Self::PartialListing,
        Self::Range,
    ];
}

/// Returns how long before the end of `max_age` metadata in sustained use is renewed.
pub(super) fn time_ahead(max_age: Duration) -> Duration {
    (max_age / AHEAD_DIVISOR).min(MAX_TIME_AHEAD)
}

/// An entry, as each [`Source`] identifies it.
pub(super) struct Position<'a> {
    pub(super) mount: MountId,
    pub(super) path: &'a FsPath,
    pub(super) target: SyncTarget,
    /// The path key.
    pub(super) key: String,
    pub(super) unloaded_since: Option<LogIndex>,
    pub(super) expiry: EarlyExpiry,
}

impl<'a> Position<'a> {
    pub(super) fn new(mount: MountId, dir: InodeId, path: &'a FsPath, kind: FileKind) -> Self {
        let slash = if kind == FileKind::Directory { "/" } else { "" };
        Self {
            mount,
            path,
            target: SyncTarget::entry(dir, path.name().unwrap_or_default()),
            key: [path.as_str(), slash].concat(),
            unloaded_since: None,
            expiry: EarlyExpiry::default(),
        }
    }

    /// Returns the key relative to the parent directory.
    fn child_key(&self) -> &str {
        let name = self.path.name().unwrap_or_default();
        &self.key[self.path.as_str().len() - name.len()..]
    }
}

impl SyncTable {
    /// Adds the times of the last syncs to `response`, and counts it as demand for its metadata.
    ///
    /// `queried_at` is a time before the namespace was read. A sync that was reported later does not
    /// make the response fresh.
    pub fn add_ages(&self, response: &mut QueryResponse, queried_at: Duration, now: Duration) {
        let age = |record: Record| (record.reported_at <= queried_at).then(|| record.age(now));
        match response {
            QueryResponse::Status(status) => self.inner.lock().add_to_status(status, age, now),
            QueryResponse::Absent(absent) => {
                absent.age = self.check_absence(absent, now).and_then(age)
            }
            QueryResponse::Page(page) => self.add_to_page(page),
            // A hidden path gets the same response as a missing one.
            QueryResponse::Denied(visible) => self.add_ages(visible, queried_at, now),
            _ => {}
        }
    }

    /// Sets [`Absent::expired_before`], and returns the sync that shows the name to be missing.
    fn check_absence(&self, absent: &mut Absent, now: Duration) -> Option<Record> {
        let mount = absent.mount?;
        let path = absent.dir.join(&absent.name).ok()?;
        let mut inner = self.inner.lock();
        let expiry = match absent.interval.max_age() {
            Some(_) => inner.discoveries.expiry(mount, &path, now),
            None => EarlyExpiry::default(),
        };
        absent.expired_before = expiry.min_index();
        inner.absence_record(
            mount,
            absent.dir_inode,
            &path,
            absent.unloaded_since,
            expiry,
        )
    }

    fn add_to_page(&self, page: &mut Page) {
        let dir = &mut page.dir;
        // A directory in a mount that the caller may not see has no mount, and no sync times.
        let listing = dir.mount.and_then(|mount| {
            self.inner
                .lock()
                .listing_record(mount, dir.inode, &dir.path, EarlyExpiry::default())
        });
        dir.checked_at = listing.map(|record| record.started.wall);
        let has_child_entries = self.inner.lock().locks.has_child_entries(dir.inode);
        page.entries.set_checked(|entry| {
            if entry.kind == FileKind::File && !has_child_entries {
                return dir.checked_at;
            }
            let path = dir.path.join(entry.name).ok()?;
            let mut inner = self.inner.lock();
            let mount = entry.mount.filter(|_| entry.kind == FileKind::Directory);
            let record = match mount.and_then(|mount| {
                inner.listing_record(mount, entry.inode, &path, EarlyExpiry::default())
            }) {
                Some(listing) => listing,
                None => {
                    inner
                        .newest(&Position::new(dir.mount?, dir.inode, &path, entry.kind))?
                        .1
                }
            };
            Some(record.started.wall)
        });
    }
}

impl Inner {
    /// Returns the record of a sync that makes `request` unnecessary, if there is one.
    pub(super) fn fresh_record(
        &mut self,
        mount: MountId,
        request: &SyncRequest,
        recency: Recency,
        now: Duration,
    ) -> Option<Record> {
        let lookup = request.lookup.as_ref();
        let expiry = lookup.map(|it| self.discoveries.expiry_for(mount, it, now));
        let expiry = expiry.unwrap_or_default();
        let is_fresh = |record: &Record| recency.accepts(record, now) && expiry.accepts(record);
        let dir = request.target.dir;
        let own =
            [&request.target, &SyncTarget::directory(dir)].map(|it| self.locks.get(it)?.last_sync);
        if let Some(record) = own.into_iter().flatten().find(is_fresh) {
            return Some(record);
        }
        let lookup = lookup?;
        let position = |kind| Position::new(mount, dir, &lookup.path, kind);
        let record = match lookup.kind {
            LookupKind::File => self.newest(&position(FileKind::File))?.1,
            LookupKind::Directory => self.newest(&position(FileKind::Directory))?.1,
            LookupKind::Missing => {
                self.absence_record(mount, dir, &lookup.path, lookup.unloaded_since, expiry)?
            }
            LookupKind::Listing => {
                let is_usable =
                    |it: &Record| is_fresh(it) && Some(it.applied) > lookup.unloaded_since;
                self.mounts
                    .get(&mount)?
                    .ranges
                    .oldest_under(&lookup.path, is_usable)
                    .ok()?
            }
        };
        Some(record).filter(is_fresh)
    }

    fn add_to_status(
        &mut self,
        status: &mut FileStatus,
        age: impl Fn(Record) -> Option<Duration>,
        now: Duration,
    ) {
        let (Some(mount), Some(freshness)) = (status.mount, &mut status.freshness) else {
            return;
        };
        if status.kind == FileKind::Directory {
            let expiry = self.discoveries.expiry(mount, &status.path, now);
            let mut record =
                |expiry| self.listing_record(mount, status.inode, &status.path, expiry);
            status.checked_at = record(EarlyExpiry::default()).map(|it| it.started.wall);
            let listing = record(expiry);
            // The entries are read after this response, so they reflect every reported sync.
            freshness.listing_age = listing.map(|record| record.age(now));
        }
        // The parent of a mount point belongs to another mount, which the caller may not see.
        let Some(dir) = freshness.dir.filter(|_| !status.mount_point) else {
            return;
        };
        if freshness.extended_interval.is_some() && status.kind == FileKind::File {
            freshness.bulk = self.bulk_classes(mount, &status.path, now);
        }
        let position = Position::new(mount, dir, &status.path, status.kind);
        let Some((source, record)) = self.newest(&position) else {
            return;
        };
        let is_expired = status.kind == FileKind::File
            && !self
                .discoveries
                .file_expiry(mount, &status.path, now)
                .accepts(&record);
        freshness.age = age(record).filter(|_| !is_expired);
        status.checked_at.get_or_insert(record.started.wall);
        let is_in_demand = self.count_demand(&position, status.kind, now);
        if let Some(interval) = freshness
            .extended_interval
            .as_mut()
            .filter(|_| is_in_demand)
        {
            *interval = self.count_in_working_set(&position, now);
        }
        let is_sustained = self
            .record(source, &position)
            .is_some_and(|it| it.demand.count_lookup());
        let expires_soon =
            |max_age: Duration| max_age.saturating_sub(record.age(now)) < time_ahead(max_age);
        freshness.refresh_ahead = (is_in_demand || is_sustained)
            && freshness.max_age().is_some_and(expires_soon)
            && !self.is_being_synced(mount, &position.target, &position.key, now);
    }

    /// Returns the kind of sync by which the entries of `mount` are renewed together.
    pub(super) fn unit_of(&self, mount: MountId) -> Source {
        match self.mounts.get(&mount) {
            Some(state) if state.lists_by_directory => Source::Directory,
            _ => Source::Range,
        }
    }

    /// Counts a lookup, and returns whether its range is in demand. Only files add to the demand,
    /// because the kernel looks up every directory on the path of a single file.
    pub(super) fn count_demand(
        &mut self,
        position: &Position<'_>,
        kind: FileKind,
        now: Duration,
    ) -> bool {
        let Some(record) = self.record(self.unit_of(position.mount), position) else {
            return false;
        };
        if kind == FileKind::File {
            record.demand.add_file(&position.key, now);
        }
        let demand = record.demand;
        let state = self.mounts.entry(position.mount).or_default();
        let since = state.working_set.window_start(now);
        demand.is_high(since) || state.ranges.is_in_demand(&position.key, since)
    }

    /// Adds the range of `position` to its mount's working set, and returns the bound for that set.
    fn count_in_working_set(&mut self, position: &Position<'_>, now: Duration) -> Duration {
        let state = self.mounts.entry(position.mount).or_default();
        let record = if state.lists_by_directory {
            let dir = self.locks.get(&SyncTarget::directory(position.target.dir));
            dir.and_then(|dir| dir.last_sync.as_mut())
        } else {
            state
                .ranges
                .find_mut(&position.key)
                .map(|range| &mut range.record)
        };
        if let Some(record) = record {
            state.working_set.add(&mut record.demand, record.keys, now);
        }
        state.working_set.interval(now)
    }

    fn listing_record(
        &mut self,
        mount: MountId,
        dir: InodeId,
        path: &FsPath,
        expiry: EarlyExpiry,
    ) -> Option<Record> {
        let own = self
            .locks
            .get(&SyncTarget::directory(dir))
            .and_then(|entry| entry.last_sync)
            .filter(|it| expiry.accepts(it));
        let mut budget = 0..MAX_RANGES_PER_QUERY;
        let state = self.mounts.get(&mount);
        let covering = state.and_then(|state| {
            state
                .ranges
                .oldest_under(path, |it| budget.next().is_some() && expiry.accepts(it))
                .ok()
        });
        own.into_iter()
            .chain(covering)
            .max_by_key(|record| record.started.elapsed)
    }

    /// Returns the older of the syncs that would have found a file and a directory at `path`.
    fn absence_record(
        &mut self,
        mount: MountId,
        dir: InodeId,
        path: &FsPath,
        unloaded_since: Option<LogIndex>,
        expiry: EarlyExpiry,
    ) -> Option<Record> {
        let mut newest = |kind| {
            self.newest(&Position {
                unloaded_since,
                expiry,
                ..Position::new(mount, dir, path, kind)
            })
        };
        let (_, file) = newest(FileKind::File)?;
        let (_, directory) = newest(FileKind::Directory)?;
        Some(Record {
            reported_at: file.reported_at.max(directory.reported_at),
            ..std::cmp::min_by_key(file, directory, |record| record.started.elapsed)
        })
    }

    fn newest(&mut self, position: &Position<'_>) -> Option<(Source, Record)> {
        Source::ALL
            .into_iter()
            .filter_map(|source| Some((source, *self.record(source, position)?)))
            .filter(|(_, record)| position.expiry.accepts(record))
            .max_by_key(|(_, record)| record.started.elapsed)
    }

    pub(super) fn record(
        &mut self,
        source: Source,
        position: &Position<'_>,
    ) -> Option<&mut Record> {
        let dir = SyncTarget::directory(position.target.dir);
        match source {
            Source::Entry => self.locks.get(&position.target)?.last_sync.as_mut(),
            Source::Directory => self.locks.get(&dir)?.last_sync.as_mut(),
            Source::PartialListing => {
                let (children, record) = self.locks.get(&dir)?.partial_listing.as_deref_mut()?;
                children.contains(position.child_key()).then_some(record)
            }
            Source::Range => {
                let range = self
                    .mounts
                    .get_mut(&position.mount)?
                    .ranges
                    .find_mut(&position.key)?;
                // A listing does not remove its own root when that has no keys left.
                let covers_entry = range.root != *position.path || range.record.keys > 0;
                // A discovered directory dates from the index before the merge that added it.
                let covers_parent = Some(range.record.applied) > position.unloaded_since;
                (covers_entry && covers_parent).then_some(&mut range.record)
            }
        }
    }
}
