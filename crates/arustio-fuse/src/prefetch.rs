//! Prefetches the small files of a directory that is read as a data set (ADR 0037).
//!
//! An application with eight threads reads eight files per round trip to the store. After many slow
//! reads in one directory, its other small files are therefore loaded into the block cache. Three
//! limits bound the wasted requests: the number of files that the application has read, the bytes that
//! were prefetched and not read yet, and the first prefetched file that misses the cache.

use std::collections::HashMap;
use std::future::ready;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{FileSystem, FsError, ListOptions, OpenOptions};
use arustio_types::meta::FileStatus;
use arustio_types::{FileId, FsPath};
use futures::StreamExt as _;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::reader::SMALL_FILE_BYTES;

const SLOW_READS_BEFORE_PREFETCH: i32 = 32;
/// The amount that one fast read subtracts from a directory's count of slow reads. Prefetching
/// starts when that count is high enough. Fast reads weigh more because even a nearby store is
/// sometimes slow on a busy machine.
const FAST_READ_WEIGHT: i32 = 8;
/// How far below zero fast reads can push a directory's count of slow reads. Prefetching starts
/// when that count is high enough.
const MAX_FAST_READ_CREDIT: i32 = 512;
/// The minimum store latency at which files are prefetched. A faster store keeps up with the
/// application, and prefetching only costs CPU time.
const MIN_STORE_LATENCY: Duration = Duration::from_millis(10);
/// The number of files that may be prefetched for each file that the application reads.
const PREFETCH_CREDITS_PER_READ: usize = 16;
/// The limit for bytes that were prefetched and not read yet, over all directories.
const MAX_UNREAD_BYTES: usize = 512 << 20;
/// A prefetched file counts as at least this many bytes toward the limit on unread data, which also
/// bounds the number of files.
const MIN_FILE_WEIGHT: u32 = 32 << 10;
const MAX_CONCURRENT_FETCHES: usize = 64;
const MAX_DIRECTORIES: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();
/// Prefetching stops when the application has read nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// All state is reset when no prefetched file has been read for this long.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// Detects that an application is reading many small files of a directory, and prefetches the
/// others.
#[derive(Debug)]
pub(crate) struct Prefetcher {
    state: Mutex<State>,
    unread_bytes: Arc<Semaphore>,
    fetches: Semaphore,
}

#[derive(Debug)]
struct State {
    /// The prefetch state of each directory, by its inode number.
    directories: LruCache<u64, Directory>,
    unread: HashMap<FileId, Unread>,
    last_hit: Instant,
}

#[derive(Debug)]
enum Directory {
    /// The directory is not being prefetched yet. Holds the number of slow reads in it, minus the
    /// weight of the fast ones.
    Observed(i32),
    /// The directory is being prefetched. Each permit of the semaphore allows one more file, and
    /// the semaphore is closed when prefetching stops.
    Prefetching(Arc<Semaphore>),
}

#[derive(Debug)]
struct Unread {
    fetched: bool,
    _bytes: OwnedSemaphorePermit,
}

impl Prefetcher {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                directories: LruCache::sparse(MAX_DIRECTORIES),
                unread: HashMap::new(),
                last_hit: Instant::now(),
            }),
            unread_bytes: Arc::new(Semaphore::new(MAX_UNREAD_BYTES)),
            fetches: Semaphore::new(MAX_CONCURRENT_FETCHES),
        }
    }

    /// Records a read of a small file in the directory with the inode number `directory`.
    /// `store_latency` is `None` for a cache hit.
    ///
    /// If prefetching should start, returns a semaphore with one permit per file that may be
    /// prefetched. The caller then spawns [`Self::run`].
    pub(crate) fn record_read(
        &self,
        directory: u64,
        file: FileId,
        store_latency: Option<Duration>,
    ) -> Option<Arc<Semaphore>> {
        let missed = store_latency.is_some();
        let mut state = self.state.lock();
        let prefetched = state.unread.remove(&file).is_some_and(|file| file.fetched);
        if prefetched && !missed {
            state.last_hit = Instant::now();
        } else if state.last_hit.elapsed() > RESET_AFTER {
            state.last_hit = Instant::now();
            state.unread.clear();
            state.directories.clear();
        }
        let directories = &mut state.directories;
        let directory = directories.get_or_insert_mut(directory, || Directory::Observed(0));
        match directory {
            // There is no block node, or none with free space.
            Directory::Prefetching(credits) if prefetched && missed => credits.close(),
            Directory::Prefetching(credits) => credits.add_permits(PREFETCH_CREDITS_PER_READ),
            Directory::Observed(slow) if store_latency.is_some_and(|t| t < MIN_STORE_LATENCY) => {
                *slow = (*slow - FAST_READ_WEIGHT).max(-MAX_FAST_READ_CREDIT);
            }
            Directory::Observed(slow) if *slow < SLOW_READS_BEFORE_PREFETCH => {
                *slow += i32::from(missed);
            }
            Directory::Observed(_) => {
                let credits = Arc::new(Semaphore::new(PREFETCH_CREDITS_PER_READ));
                *directory = Directory::Prefetching(Arc::clone(&credits));
                return Some(credits);
            }
        }
        None
    }

    /// Prefetches the small files of `directory`. Stops at the first error without reporting it: the
    /// application gets the same error when it reads the file.
    pub(crate) async fn run(&self, fs: &dyn FileSystem, directory: &FsPath, credits: &Semaphore) {
        let is_small =
            |file: &FileStatus| !file.is_dir() && (1..=SMALL_FILE_BYTES).contains(&file.size);
        // Listing the store would hold the directory's sync lock while this waits for credits.
        let options = ListOptions::new().stale_ok(true);
        fs.list(directory, options)
            .take_while(|file| ready(file.is_ok() && !credits.is_closed()))
            .filter_map(|file| ready(file.ok().filter(is_small)))
            .for_each_concurrent(MAX_CONCURRENT_FETCHES, |file| async {
                let Some(bytes) = self.admit(credits, &file).await else {
                    return credits.close();
                };
                if let Err(error) = self.fetch(fs, file, bytes).await {
                    tracing::debug!(%error, "directory prefetch stopped");
                    credits.close();
                }
            })
            .await;
    }

    /// Waits until `file` may be prefetched. Returns `None` if prefetching has stopped.
    async fn admit(&self, credits: &Semaphore, file: &FileStatus) -> Option<OwnedSemaphorePermit> {
        let weight = u32::try_from(file.size).ok()?.max(MIN_FILE_WEIGHT);
        let admitted = async {
            credits.acquire().await.ok()?.forget();
            let unread_bytes = Arc::clone(&self.unread_bytes);
            unread_bytes.acquire_many_owned(weight).await.ok()
        };
        timeout(IDLE_TIMEOUT, admitted).await.ok()?
    }

    async fn fetch(
        &self,
        fs: &dyn FileSystem,
        file: FileStatus,
        bytes: OwnedSemaphorePermit,
    ) -> Result<(), FsError> {
        let id = file.id;
        let path = file.path.clone();
        // Record the file first, because the application may read it while it is in flight.
        let unread = Unread {
            fetched: false,
            _bytes: bytes,
        };
        self.state.lock().unread.insert(id, unread);
        let _permit = self.fetches.acquire().await;
        let options = OpenOptions::new().version(Arc::new(file)).prefetch(true);
        let reader = fs.open_with(&path, options).await?;
        reader.read_at(0, usize::MAX).await?;
        let mut state = self.state.lock();
        match state.unread.get_mut(&id) {
            Some(unread) if reader.stats().ufs_bytes > 0 => unread.fetched = true,
            // The file was already cached, so nothing is wasted if it is never read.
            _ => drop(state.unread.remove(&id)),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId::new(2);
    const SLOW: Option<Duration> = Some(MIN_STORE_LATENCY);

    fn read_many(prefetcher: &Prefetcher, latency: Option<Duration>) -> Option<Arc<Semaphore>> {
        (0..=SLOW_READS_BEFORE_PREFETCH).find_map(|_| prefetcher.record_read(7, FILE, latency))
    }

    #[test]
    fn only_slow_reads_start_prefetching_and_only_reads_add_credits() {
        let prefetcher = Prefetcher::new();
        assert!(read_many(&prefetcher, None).is_none());
        assert!(read_many(&prefetcher, Some(MIN_STORE_LATENCY / 2)).is_none());
        assert!(read_many(&prefetcher, SLOW).is_none(), "a busy moment");
        let credits = (0..FAST_READ_WEIGHT).find_map(|_| read_many(&prefetcher, SLOW));
        assert!(prefetcher.record_read(7, FILE, None).is_none());
        assert!(prefetcher.record_read(8, FILE, SLOW).is_none());
        assert_eq!(
            credits.unwrap().available_permits(),
            2 * PREFETCH_CREDITS_PER_READ
        );
    }

    #[test]
    fn directory_prefetch_stops_when_a_prefetched_file_misses_the_cache() {
        for (fetched, missed) in [(true, true), (true, false), (false, true)] {
            let prefetcher = Prefetcher::new();
            let credits = read_many(&prefetcher, SLOW).unwrap();
            let bytes = Arc::clone(&prefetcher.unread_bytes).try_acquire_owned();
            let unread = Unread {
                fetched,
                _bytes: bytes.unwrap(),
            };
            prefetcher.state.lock().unread.insert(FILE, unread);
            prefetcher.record_read(7, FILE, SLOW.filter(|_| missed));
            assert_eq!(credits.is_closed(), fetched && missed);
            assert_eq!(
                prefetcher.unread_bytes.available_permits(),
                MAX_UNREAD_BYTES
            );
        }
    }
}
