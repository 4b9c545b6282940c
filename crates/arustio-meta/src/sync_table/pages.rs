//! Remembers where the pages of large listings started, so that the next listing can fetch them
//! concurrently. Any sorted keys give a correct listing, and outdated ones only cost requests.

use std::num::NonZeroUsize;

use arustio_types::meta::sync::{MAX_PAGE_STARTS, PathRange, SyncLookup};
use arustio_types::{InodeId, MountId};
use lru::LruCache;

use super::Inner;
use super::demand::PAGE_KEYS;

/// The number of directories whose pages are remembered.
const MAX_DIRS: NonZeroUsize = NonZeroUsize::new(64).unwrap();
/// The number of pages from which a listing gains from concurrency.
const MIN_PAGES: usize = 4;
/// The average number of keys below which pages are listed serially, which fills them again.
const MIN_KEYS_PER_PAGE: usize = PAGE_KEYS * 3 / 4;

/// The child keys at which the pages of each directory's own entries started.
#[derive(Debug)]
pub(super) struct DirPages(LruCache<InodeId, Vec<String>>);

impl Default for DirPages {
    fn default() -> Self {
        Self(LruCache::sparse(MAX_DIRS))
    }
}

impl DirPages {
    /// Records a complete listing of `dir`, which had `keys` keys.
    pub(super) fn record(&mut self, dir: InodeId, starts: Vec<String>, keys: usize) {
        if is_worth_splitting(starts.len(), keys) {
            self.0.put(dir, starts);
        } else {
            self.0.pop(&dir);
        }
    }
}

impl Inner {
    /// Returns the path keys at which to split the listing of `dir`, if it is large and known.
    pub(super) fn page_starts(
        &mut self,
        mount: MountId,
        dir: InodeId,
        listing: &SyncLookup,
    ) -> Option<Vec<String>> {
        let all = PathRange::under(&listing.path);
        if !listing.is_recursive
            && let Some(starts) = self.dir_pages.0.get(&dir)
        {
            let path_key = |child: &String| format!("{}{child}", all.from);
            return Some(starts.iter().map(path_key).collect());
        }
        let mut starts = Vec::new();
        let mut keys = 0;
        let ranges = self.mounts.get(&mount)?.ranges.starting_in(&all);
        for (from, range) in ranges.take(MAX_PAGE_STARTS) {
            // With a delimiter, all keys of a subdirectory count as one.
            if !listing.is_recursive && from[all.from.len()..].contains('/') {
                return None;
            }
            keys += range.record.keys;
            starts.push(from.clone());
        }
        // The first and the last page are not among the full ones that were counted.
        is_worth_splitting(starts.len(), keys + PAGE_KEYS).then_some(starts)
    }
}

fn is_worth_splitting(starts: usize, keys: usize) -> bool {
    starts + 1 >= MIN_PAGES && keys >= starts * MIN_KEYS_PER_PAGE
}
