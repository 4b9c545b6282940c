//! The paths whose metadata an application has invalidated (R3).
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

/// The invalidated paths with their times, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Invalidations(Mutex<VecDeque<(FsPath, Instant)>>);

impl Invalidations {
    /// Invalidates `path`, everything under it, and the directories above it.
    pub(crate) fn add(&self, path: &FsPath) {
        let mut paths = self.0.lock();
        paths.retain(|(other, _)| !other.starts_with(path));
        paths.push_back((path.clone(), Instant::now()));
        if paths.len() > MAX_PATHS
            && let Some((oldest, _)) = paths.pop_front()
            && let Some((next, _)) = paths.front_mut()
        {
            while !oldest.starts_with(next) {
                *next = next.parent().unwrap_or_else(FsPath::root);
            }
        }
    }

    /// Returns the time since `path` was last invalidated. Call it before the query whose age it
    /// limits, so that no earlier sync can be within it.
    pub(crate) fn max_age(&self, path: &FsPath) -> Option<Duration> {
        let paths = self.0.lock();
        let (_, at) = paths
            .iter()
            .rfind(|(other, _)| path.starts_with(other) || other.starts_with(path))?;
        Some(at.elapsed())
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
