//! Remembers the versions that users have read without a request to the store.
//!
//! Such a read can be as old as `sync.interval`, while a delete applies to the version that the store
//! has now. `aws s3 mv` to a local disk would download the old bytes and delete the new ones.

use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_client::{FileStatus, FsPath};
use arustio_types::{FileId, SystemClock, Timestamp, WallClock as _};
use lru::LruCache;
use parking_lot::Mutex;

/// The number of reads that are remembered, in about 8 MiB. S3 clients delete each object soon after
/// they have downloaded it.
const MAX_READS: NonZeroUsize = NonZeroUsize::new(100_000).unwrap();
/// How far the store's clock may be ahead.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);
/// The smallest object that clients copy in parts.
const MIN_MULTIPART_BYTES: u64 = 5 << 20;

/// The version and time of the latest reads, by the hash of their user and path.
#[derive(Debug)]
pub(crate) struct CachedReads {
    reads: Mutex<LruCache<u64, (FileId, Timestamp)>>,
    /// The sizes that `HeadObject` has returned, by the same key.
    sizes: Mutex<LruCache<u64, u64>>,
    /// The sizes that listings have returned. A client can use one even after a `HeadObject`.
    listed_sizes: Mutex<LruCache<u64, u64>>,
    hasher: RandomState,
}

impl Default for CachedReads {
    fn default() -> Self {
        Self {
            reads: Mutex::new(LruCache::sparse(MAX_READS)),
            sizes: Mutex::new(LruCache::sparse(MAX_READS)),
            listed_sizes: Mutex::new(LruCache::sparse(MAX_READS)),
            hasher: RandomState::new(),
        }
    }
}

impl CachedReads {
    /// Records that `user` has read the version `file` from the cache.
    pub(crate) fn record(&self, user: &str, file: &FileStatus) {
        let key = self.key(user, &file.path);
        self.reads.lock().put(key, (file.id, SystemClock.now()));
    }

    /// Removes the last read of `path` by `user`.
    pub(crate) fn remove(&self, user: &str, path: &FsPath) {
        self.reads.lock().pop(&self.key(user, path));
    }

    /// Returns whether `user` has last read another version, when `current` may already have existed.
    pub(crate) fn has_missed(&self, user: &str, current: &FileStatus) -> bool {
        let key = self.key(user, &current.path);
        let read = self.reads.lock().peek(&key).copied();
        read.is_some_and(|(id, at)| id != current.id && current.modified <= at.plus(MAX_CLOCK_SKEW))
    }

    /// Records that `user` has received the size of `file`.
    pub(crate) fn record_size(&self, user: &str, file: &FileStatus) {
        self.sizes.lock().put(self.key(user, &file.path), file.size);
    }

    /// Records that `user` has received the size of `file` in a listing.
    pub(crate) fn record_listed_size(&self, user: &str, file: &FileStatus) {
        if file.size >= MIN_MULTIPART_BYTES {
            let key = self.key(user, &file.path);
            self.listed_sizes.lock().put(key, file.size);
        }
    }

    /// Returns whether `user` has last received `size` for the path of `current`, which is longer.
    /// It returns `true` only once, because a later copy may get its size elsewhere.
    pub(crate) fn take_outdated_size(&self, user: &str, current: &FileStatus, size: u64) -> bool {
        let key = self.key(user, &current.path);
        let matches = [&self.sizes, &self.listed_sizes].map(|sizes| {
            let mut sizes = sizes.lock();
            size < current.size && sizes.peek(&key) == Some(&size) && sizes.pop(&key).is_some()
        });
        matches.contains(&true)
    }

    fn key(&self, user: &str, path: &FsPath) -> u64 {
        self.hasher.hash_one((user, path.as_str()))
    }
}
