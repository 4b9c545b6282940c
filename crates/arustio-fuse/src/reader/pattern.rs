//! Decides from earlier reads whether a large file should use the kernel's page cache.
//!
//! The kernel's read-ahead can double the bytes that a columnar query fetches, and a file that is read
//! only once gains nothing from a copy in the page cache. Large files therefore bypass it until their
//! reads show that it would help.

use std::num::NonZeroUsize;

use lru::LruCache;
use parking_lot::Mutex;

use crate::read_cache::FileKey;

/// The minimum size of a file whose reads may bypass the page cache. Smaller files always use it.
const MIN_BYPASS_BYTES: u64 = 64 << 20;
/// The maximum size of a read that counts as small. Its cost is mostly the round trip from the
/// kernel to this process.
const SMALL_READ_BYTES: u64 = 64 << 10;
/// The minimum number of small reads before a file may bypass the page cache. Reading the footer of
/// a columnar file takes fewer.
const MIN_SMALL_READS: u64 = 256;
/// The number of large files that are remembered. They fill a page cache of at least 1 TiB.
const MAX_FILES: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

/// The large files that use the page cache. This outlives their inodes, because the kernel evicts an
/// inode without cached pages early, and the file might then never get any.
#[derive(Debug)]
pub(crate) struct PageCacheFiles(Mutex<LruCache<FileKey, ()>>);

impl PageCacheFiles {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::new(MAX_FILES)))
    }

    /// Makes later handles of `file`, which has `size` bytes, use the page cache.
    pub(crate) fn insert(&self, file: FileKey, size: u64) {
        if size >= MIN_BYPASS_BYTES {
            self.0.lock().put(file, ());
        }
    }

    /// Returns whether the next read-only handle of `file` should bypass the page cache.
    pub(crate) fn should_bypass(&self, file: FileKey, size: u64) -> bool {
        size >= MIN_BYPASS_BYTES && !self.0.lock().contains(&file)
    }
}

/// Statistics about the reads of one file, used to decide whether its handles should bypass the
/// page cache.
#[derive(Debug, Default)]
pub(crate) struct ReadPattern {
    bytes: u64,
    small_reads: u64,
    large_reads: u64,
}

impl ReadPattern {
    /// Records a read of `length` bytes from a file of `size` bytes. `for_page_cache` is whether
    /// the kernel caches the result, which it also does for a memory mapping. Returns whether the
    /// file should use the page cache from now on.
    pub(crate) fn record(&mut self, length: u64, size: u64, for_page_cache: bool) -> bool {
        self.bytes += length;
        if length <= SMALL_READ_BYTES {
            self.small_reads += 1
        } else {
            self.large_reads += 1
        }
        let is_mostly_small = self.small_reads > MIN_SMALL_READS + 4 * self.large_reads;
        for_page_cache || is_mostly_small || self.bytes >= size
    }

    /// Restarts the counts after the last handle is closed.
    pub(crate) fn closed(&mut self) {
        (self.bytes, self.small_reads, self.large_reads) = (0, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 200 << 20;

    fn bypasses_after(reads: &[(u64, u64)], for_page_cache: bool) -> bool {
        let mut pattern = ReadPattern::default();
        for _ in 0..10 {
            for (count, length) in reads {
                if (0..*count).any(|_| pattern.record(*length, SIZE, for_page_cache)) {
                    return false;
                }
            }
            pattern.closed();
        }
        true
    }

    #[test]
    fn only_partial_reads_of_large_ranges_keep_bypassing_the_page_cache() {
        assert!(
            bypasses_after(&[(100, 700), (50, 1 << 20)], false),
            "a query"
        );
        assert!(!bypasses_after(&[(2_000, 16 << 10)], false), "records");
        assert!(!bypasses_after(&[(200, 1 << 20)], false), "a full scan");
        assert!(!bypasses_after(&[(1, 128 << 10)], true), "a mapping");
    }
}
