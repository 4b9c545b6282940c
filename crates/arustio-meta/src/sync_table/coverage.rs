//! Determines which neighbors of a watched path are fresh, and for how long a client may rely on it.

use std::time::Duration;

use arustio_types::FsPath;
use arustio_types::meta::merge::KeyRange;
use arustio_types::meta::query::Absent;
use arustio_types::meta::sync::SyncTarget;
use arustio_types::meta::watch::{WatchQuery, WatchScope};
use arustio_types::meta::{FileKind, FileStatus, QueryResponse};

use super::ages::{MAX_RANGES_PER_QUERY, Position, Source, time_ahead};
use super::ranges::MIN_FULL_RANGE_KEYS;
use super::{Inner, Record, SyncTable};
use crate::lease_table::MAX_GRANT;

/// The maximum duration of a grant for a large range that is not in demand. The client reports its
/// hits with the next watch, which has to precede the range's expiry.
const MAX_GRANT_WITHOUT_DEMAND: Duration = Duration::from_secs(10);

/// The names that share the freshness of a response.
#[derive(Debug)]
pub(crate) struct Coverage {
    /// The child keys, or `None` for only the requested name.
    pub(crate) keys: Option<KeyRange>,
    /// How long they can be used without the leader.
    pub(crate) duration: Duration,
}

impl SyncTable {
    /// Counts the lookups that a client has served from its cache as demand for their metadata.
    pub(crate) fn count_cached_lookups(
        &self,
        query: &WatchQuery,
        response: &QueryResponse,
        now: Duration,
    ) {
        let QueryResponse::Status(status) = response else {
            return;
        };
        let Some(position) = position_of(status).filter(|_| query.hits > 0) else {
            return;
        };
        let mut inner = self.inner.lock();
        for source in Source::ALL {
            if let Some(record) = inner.record(source, &position) {
                (record.demand).add_cached(query.hits, query.distinct_files, now);
            }
        }
    }

    /// Returns the longest coverage of `response`, which must have its ages, or `None` if it is
    /// about to expire. Changes the age in `response` to one that applies to all covered names.
    pub(crate) fn coverage(
        &self,
        query: &WatchQuery,
        response: &mut QueryResponse,
        queried_at: Duration,
        now: Duration,
    ) -> Option<Coverage> {
        let mut inner = self.inner.lock();
        let mut coverage = match response {
            QueryResponse::Status(_) if query.scope == WatchScope::Location => Coverage {
                keys: None,
                duration: MAX_GRANT,
            },
            QueryResponse::Status(dir) if query.scope == WatchScope::Listing => Coverage {
                keys: None,
                duration: inner.listing_lifetime(dir, queried_at, now)?,
            },
            QueryResponse::Status(status) => inner.entry_coverage(status, queried_at, now)?,
            QueryResponse::Absent(absent) => inner.absence_coverage(absent, queried_at, now)?,
            _ => return None,
        };
        coverage.duration = coverage.duration.min(MAX_GRANT);
        (!coverage.duration.is_zero()).then_some(coverage)
    }
}

impl Inner {
    /// Ends the coverage when the entry is due for a renewal, so that the leader can request one.
    fn entry_coverage(
        &mut self,
        status: &mut FileStatus,
        queried_at: Duration,
        now: Duration,
    ) -> Option<Coverage> {
        let freshness = status.freshness?;
        let Some(interval) = freshness.interval.max_age() else {
            return Some(Coverage::unlimited());
        };
        let mut position = position_of(status)?;
        let (mount, path) = (position.mount, position.path);
        position.expiry = if freshness.checks_each_use() {
            self.discoveries.file_expiry(mount, path, now)
        } else {
            // The client would serve the files of all classes.
            self.discoveries.class_expiry(mount, path, None, now)
        };
        let unit = self.unit_of(position.mount);
        let is_in_demand = self.count_demand(&position, FileKind::Directory, now);
        let lifetime = |source, record: &Record| {
            // Only the keys that are renewed together share their place in the working set.
            let extended = freshness.max_age().filter(|_| source == unit);
            let max_age = extended.unwrap_or(interval);
            let lifetime = (max_age - time_ahead(max_age)).saturating_sub(record.age(now));
            if is_in_demand || source != unit || record.keys < MIN_FULL_RANGE_KEYS {
                lifetime
            } else {
                lifetime.min(MAX_GRANT_WITHOUT_DEMAND)
            }
        };
        let (record, mut coverage) = self.best_coverage(&position, queried_at, lifetime)?;
        let is_unchanged = |class: &_| {
            let expiry = self
                .discoveries
                .class_expiry(mount, path, Some(*class), now);
            expiry.accepts(&record)
        };
        let bulk = freshness.bulk.iter().filter(is_unchanged).collect();
        // Bulk use applies to one range, even if a listing of the directory covers several.
        if let Some(keys) = coverage
            .keys
            .as_mut()
            .filter(|_| !freshness.bulk.is_empty())
            && let Some((from, range)) = self.mounts.get(&mount)?.ranges.find(&position.key)
        {
            let unit = child_keys(&path.parent()?, from, &range.to);
            keys.from = unit.from.max(keys.from.clone());
            keys.to = unit.to.into_iter().chain(keys.to.take()).min();
        }
        let freshness = status.freshness.as_mut()?;
        freshness.age = Some(record.age(now));
        freshness.bulk = bulk;
        Some(coverage)
    }

    fn absence_coverage(
        &mut self,
        absent: &mut Absent,
        queried_at: Duration,
        now: Duration,
    ) -> Option<Coverage> {
        let Some(mount) = absent.mount else {
            return Some(Coverage::unlimited());
        };
        let path = absent
            .dir
            .join(&absent.name)
            .ok()
            .filter(|_| !absent.checks_each_use)?;
        let mut position = Position::new(mount, absent.dir_inode, &path, FileKind::File);
        position.unloaded_since = absent.unloaded_since;
        let interval = absent.interval.max_age();
        if interval.is_some() {
            position.expiry = self.discoveries.expiry(mount, &path, now);
        }
        let lifetime = |_, record: &Record| {
            interval.map_or(Duration::MAX, |it| it.saturating_sub(record.age(now)))
        };
        let (record, coverage) = self.best_coverage(&position, queried_at, lifetime)?;
        // The record has to cover the name as a directory too, which the client checks for a range.
        absent.age = Some(absent.age?.max(record.age(now)));
        Some(coverage)
    }

    fn listing_lifetime(
        &mut self,
        dir: &FileStatus,
        queried_at: Duration,
        now: Duration,
    ) -> Option<Duration> {
        let mount = dir.mount.filter(|_| dir.loaded)?;
        let freshness = dir.freshness.filter(|it| !it.checks_each_use())?;
        let Some(interval) = freshness.interval.max_age() else {
            return Some(Duration::MAX);
        };
        let expiry = self.discoveries.expiry(mount, &dir.path, now);
        let lifetime = |record: &Record| {
            let is_usable = record.reported_at <= queried_at && expiry.accepts(record);
            is_usable.then(|| interval.saturating_sub(record.age(now)))
        };
        let own = self.locks.get(&SyncTarget::directory(dir.inode));
        let own = own.and_then(|it| lifetime(it.last_sync.as_ref()?));
        let mut shortest = Some(Duration::MAX);
        let mut budget = 0..MAX_RANGES_PER_QUERY;
        let covering = self.mounts.get(&mount).and_then(|state| {
            let is_accepted = |record: &Record| {
                shortest = shortest.min(lifetime(record));
                budget.next().is_some()
            };
            state.ranges.oldest_under(&dir.path, is_accepted).ok()
        });
        own.max(covering.and(shortest))
    }

    /// Returns the record of `position` with the longest lifetime. It prefers one that also covers
    /// other names.
    fn best_coverage(
        &mut self,
        position: &Position<'_>,
        queried_at: Duration,
        lifetime: impl Fn(Source, &Record) -> Duration,
    ) -> Option<(Record, Coverage)> {
        let candidates = Source::ALL.into_iter().filter_map(|source| {
            let record = *self.record(source, position)?;
            let is_usable = record.reported_at <= queried_at && position.expiry.accepts(&record);
            let duration = lifetime(source, &record);
            (is_usable && !duration.is_zero()).then_some((source, record, duration))
        });
        let (source, record, duration) =
            candidates.max_by_key(|(source, _, duration)| (*source != Source::Entry, *duration))?;
        let keys = match source {
            Source::Entry => None,
            Source::Directory => Some(KeyRange::all()),
            Source::PartialListing => {
                let dir = self
                    .locks
                    .get(&SyncTarget::directory(position.target.dir))?;
                Some(dir.partial_listing.as_ref()?.0.clone())
            }
            Source::Range => {
                let (from, range) = self
                    .mounts
                    .get(&position.mount)?
                    .ranges
                    .find(&position.key)?;
                Some(child_keys(&position.path.parent()?, from, &range.to))
            }
        };
        Some((record, Coverage { keys, duration }))
    }
}

impl Coverage {
    /// Returns the coverage of metadata that never expires.
    fn unlimited() -> Self {
        Self {
            keys: Some(KeyRange::all()),
            duration: Duration::MAX,
        }
    }
}

fn position_of(status: &FileStatus) -> Option<Position<'_>> {
    let dir = status.freshness?.dir?;
    Some(Position::new(status.mount?, dir, &status.path, status.kind))
}

/// Returns the child keys of `dir` between the path keys `from` and `to`, which must include some.
fn child_keys(dir: &FsPath, from: &str, to: &str) -> KeyRange {
    let prefix = format!("{}/", dir.as_str().trim_end_matches('/'));
    KeyRange {
        from: from.strip_prefix(&prefix).unwrap_or_default().to_owned(),
        to: to.strip_prefix(&prefix).map(str::to_owned),
    }
}
