//! The paths whose metadata an application has invalidated.
//!
//! The metadata is shared by all clients, so nothing is removed. For this client, the time since the
//! invalidation replaces `sync.interval` while it is the shorter of the two.

use std::collections::VecDeque;
use std::time::Duration;

use arustio_types::FsPath;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::setting::SyncInterval;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of paths, all of which each lookup examines. Beyond it, the oldest two are
/// replaced by their common ancestor.
const MAX_PATHS: usize = 64;

/// The maximum number of listings that are recorded for an invalidation. Later ones are far enough
/// from it for their age to show that they follow it.
const MAX_LISTINGS: usize = 64;

/// The invalidations, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Invalidations(Mutex<VecDeque<Invalidation>>);

#[derive(Debug)]
struct Invalidation {
    path: FsPath,
    at: Instant,
    /// The first listings that this client has completed since. Their ages alone cannot show that
    /// they follow the invalidation, because an age includes the latency of its query.
    listings: Vec<Listing>,
    /// Whether this client has looked up `path` itself since.
    is_looked_up: bool,
}

#[derive(Debug)]
struct Listing {
    dir: FsPath,
    recursive: bool,
}

impl Invalidation {
    fn applies_to(&self, path: &FsPath) -> bool {
        path.starts_with(&self.path) || self.path.starts_with(path)
    }
}

impl Listing {
    fn includes(&self, path: &FsPath) -> bool {
        path.starts_with(&self.dir) && (self.recursive || path.depth() <= self.dir.depth() + 1)
    }
}

impl Invalidations {
    /// Invalidates `path`, everything under it, and the directories above it.
    pub(crate) fn add(&self, path: &FsPath) {
        let mut all = self.0.lock();
        all.retain(|other| !other.path.starts_with(path));
        all.push_back(Invalidation {
            path: path.clone(),
            at: Instant::now(),
            listings: Vec::new(),
            is_looked_up: false,
        });
        if all.len() > MAX_PATHS
            && let Some(oldest) = all.pop_front()
            && let Some(next) = all.front_mut()
        {
            next.listings.clear();
            next.is_looked_up = false;
            while !oldest.path.starts_with(&next.path) {
                next.path = next.path.parent().unwrap_or_else(FsPath::root);
            }
        }
    }

    /// Records a complete listing of `dir` that has observed [`Self::max_listing_age`].
    pub(crate) fn record_listing(&self, dir: &FsPath, recursive: bool, started: Instant) {
        for it in self.0.lock().iter_mut() {
            if it.at < started && it.applies_to(dir) && it.listings.len() < MAX_LISTINGS {
                let dir = dir.clone();
                it.listings.push(Listing { dir, recursive });
            }
        }
    }

    /// Records a lookup of `path` that has observed [`Self::max_age`].
    pub(crate) fn record_lookup(&self, path: &FsPath, started: Instant) {
        for it in self.0.lock().iter_mut() {
            it.is_looked_up |= it.at < started && it.path == *path;
        }
    }

    /// Returns the time since `path` was last invalidated, unless it has been checked since. Call it
    /// before the query whose age it limits, so that no earlier sync can be within it.
    pub(crate) fn max_age(&self, path: &FsPath) -> Option<Duration> {
        let all = self.0.lock();
        let last = all.iter().rfind(|it| it.applies_to(path))?;
        let is_checked = last.is_looked_up && last.path == *path
            || last.listings.iter().any(|it| it.includes(path));
        (!is_checked).then(|| last.at.elapsed())
    }

    /// Returns the time since `dir` or anything in it was last invalidated.
    pub(crate) fn max_listing_age(&self, dir: &FsPath) -> Option<Duration> {
        let all = self.0.lock();
        Some(all.iter().rfind(|it| it.applies_to(dir))?.at.elapsed())
    }
}

/// Reduces the interval in `response` to `max_age`. Returns `false` if it is not longer than that.
pub(crate) fn limit_interval(response: &mut QueryResponse, max_age: Duration) -> bool {
    let (in_effect, interval) = match response {
        QueryResponse::Status(status) => match &mut status.freshness {
            Some(freshness) => (freshness.max_age(), &mut freshness.interval),
            None => return false,
        },
        QueryResponse::Absent(absent) => (absent.interval.max_age(), &mut absent.interval),
        _ => return false,
    };
    let is_longer = in_effect.is_none_or(|it| it > max_age);
    if is_longer {
        *interval = SyncInterval::Every(interval.max_age().map_or(max_age, |it| it.min(max_age)));
    }
    is_longer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_widens_its_oldest_paths() {
        let table = Invalidations::default();
        let path = |text: &str| FsPath::new(text).unwrap();
        for number in 0..2 * MAX_PATHS {
            table.add(&path(&format!("/data/out/{number}")));
        }
        assert_eq!(table.0.lock().len(), MAX_PATHS);
        assert!(table.max_age(&path("/data/out/0/part")).is_some());
        assert!(table.max_age(&path("/data/set")).is_none());
    }
}
