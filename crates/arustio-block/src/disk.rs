//! The disk tier: stores blocks as checksummed files that survive a restart.
//!
//! - `format`: the layout of a block file.
//! - `backend`: the disk abstraction.
//! - `files`: blocking file operations and their verification.
//! - `index`: the in-memory index of the files.
//! - `recovery`: rebuilds the index after a restart.
//! - `scrub`: background verification.
//! - `space`: suspends writes to a full or failing disk.
//! - `set`: combines several directories into one tier.
//!
//! This file is the async interface. It bounds concurrency and shuts down in order.
//!
//! A partial block is a file with fewer chunks. Adding chunks writes the union to a new file and
//! renames it over the old one. That is simple and atomic but costs a rewrite, so
//! [`crate::TieredStore`] collects partial blocks in memory and writes them once.
//!
//! # Invariants
//! - Disk usage never exceeds the capacity. It includes files that are being written or are still
//!   shared with readers, but not unlinked files that a read has open briefly. During the startup
//!   scan, the usage is an estimate.
//! - Bytes are returned only if they matched their checksum when they were read.
//! - Only one process uses a directory at a time.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_types::{BlockKey, BlockSelector, EvictionHint, WallClock};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{CheckedDisk, save_capacity};
use crate::error::BlockError;
use crate::image::BlockImage;
use crate::metrics::{Counters, TierMetrics};
use crate::store::{
    BlockSummary, Presence, Removed, SharedRange, Tier, TierUsage, WriteOutcome, WriteRejection,
};

mod backend;
mod files;
mod format;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzz;
mod index;
mod pool;
mod recovery;
mod scrub;
mod set;
mod space;

pub use backend::{DiskBackend, DiskFile, InodeCounts, LocalDisk};
pub use set::Disks;

#[cfg(test)]
pub(crate) use format::file_name;

use files::BlockFiles;
use index::Catalog;
use pool::BlockingPool;
use recovery::ScanEstimator;
use scrub::Scrubber;
use space::WriteGate;

/// Number of concurrent reads in one directory, enough to keep an SSD busy.
const READ_THREADS: usize = 8;
/// Number of concurrent writes in one directory on a small host. It is low so that writes do not
/// slow down reads.
const MIN_WRITE_THREADS: usize = 2;
/// A larger host has one concurrent write for this many cores, but no more writes than reads.
const CORES_PER_WRITE_THREAD: usize = 4;

/// The disk cache in a single directory.
///
/// If it is dropped without [`close`](Self::close), background work continues briefly. Operations
/// that have started always run to completion.
#[derive(Debug)]
pub struct DiskTier {
    files: Arc<BlockFiles>,
    readers: Arc<BlockingPool>,
    writers: BlockingPool,
    scrubber: Arc<BlockingPool>,
    recovered: watch::Receiver<bool>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl DiskTier {
    /// Opens a cache directory on a local file system.
    ///
    /// Returns before the directory has been scanned. Reads and writes are served immediately.
    ///
    /// # Errors
    /// Fails if another process uses the directory, or if it cannot be created or locked.
    pub async fn open(
        dir: &Path,
        config: CheckedDisk,
        clock: Arc<dyn WallClock>,
    ) -> Result<Self, BlockError> {
        let dir = dir.to_owned();
        let name = dir.display().to_string();
        let capacity = config.capacity;
        let disk = tokio::task::spawn_blocking(move || {
            let disk = LocalDisk::open(&dir)?;
            save_capacity(&dir, capacity);
            Ok(disk)
        })
        .await
        .map_err(|_| BlockError::Closed)??;
        Ok(Self::with_name(Arc::new(disk), config, clock, name))
    }

    /// Creates a tier on `backend` and starts its background tasks. `name` identifies it in logs.
    /// Must be called inside a Tokio runtime.
    fn with_name(
        backend: Arc<dyn DiskBackend>,
        config: CheckedDisk,
        clock: Arc<dyn WallClock>,
        name: String,
    ) -> Self {
        let readers = Arc::new(BlockingPool::new(READ_THREADS));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let write_threads = (cores / CORES_PER_WRITE_THREAD).clamp(MIN_WRITE_THREADS, READ_THREADS);
        let writers = BlockingPool::new(write_threads);
        let files = Arc::new(BlockFiles {
            backend,
            catalog: Catalog::new(config.capacity, &config.pinned),
            gate: WriteGate::new(config.settings.retry_after, name),
            config,
            clock,
            counters: Counters::default(),
            recovering: AtomicBool::new(true),
            closed: AtomicBool::new(false),
            failure_token: CancellationToken::new(),
            failure_reason: Mutex::default(),
        });
        let scrubber = Arc::new(BlockingPool::new(1));
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let (done, recovered) = watch::channel(false);
        tasks.spawn(recover(
            Arc::clone(&files),
            Arc::clone(&readers),
            stop.clone(),
            done,
        ));
        let bandwidth = files.config.settings.scrub_bandwidth.get();
        if bandwidth > 0 {
            let scrub = Scrubber::new(Arc::clone(&files), bandwidth, Arc::clone(&scrubber));
            let recovery_done = recovered.clone();
            let stopped = stop.clone();
            tasks.spawn(async move {
                stopped.run_until_cancelled(scrub.run(recovery_done)).await;
            });
        }
        Self {
            files,
            readers,
            writers,
            scrubber,
            recovered,
            tasks,
            stop,
        }
    }

    /// Waits until the startup scan has indexed all blocks on disk. Cancel safe.
    pub async fn recovered(&self) {
        // An error means that the scan stopped early because the tier is closing.
        let _ = self.recovered.clone().wait_for(|done| *done).await;
    }

    /// Returns the memory used by the index, in bytes.
    pub fn index_memory(&self) -> u64 {
        self.files.catalog.memory()
    }

    /// Reads the cached chunks that overlap `range`. Returns `None` if the block is not cached.
    pub(crate) async fn load(&self, key: BlockKey, range: Range<u64>) -> Option<BlockImage> {
        // Report the common cache miss without using a blocking thread.
        if !self.files.is_recovering() && self.files.catalog.peek(key).is_none() {
            return None;
        }
        let files = Arc::clone(&self.files);
        self.readers
            .run(move || files.load(key, &range))
            .await
            .flatten()
    }

    pub(crate) async fn put(&self, image: BlockImage) -> WriteOutcome {
        let files = Arc::clone(&self.files);
        self.writers
            .run(move || files.put(&image))
            .await
            .unwrap_or(WriteOutcome::Rejected(WriteRejection::Closed))
    }

    /// Returns how much of the block is cached according to the in-memory index, without disk I/O.
    /// Returns `None` if the block is not in the index.
    pub(crate) fn cached_presence(&self, key: BlockKey) -> Option<Presence> {
        self.files.catalog.peek(key).map(|entry| entry.presence())
    }

    /// Returns how much of the block is cached. Reads the file's header if the startup scan has not
    /// indexed it yet.
    pub(crate) async fn presence(&self, key: BlockKey) -> Option<Presence> {
        let cached_presence = self.cached_presence(key);
        if cached_presence.is_some() || !self.files.is_recovering() {
            return cached_presence;
        }
        let files = Arc::clone(&self.files);
        let found = self.readers.run(move || files.presence(key)).await;
        found.flatten()
    }

    /// Returns the byte range `range` of a cached block as a region of its open file, so that it
    /// can be sent without copying. Returns `None` if any of the range is missing.
    pub(crate) async fn share_range(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Option<SharedRange> {
        let files = Arc::clone(&self.files);
        let len = range.end.saturating_sub(range.start);
        let shared = self
            .readers
            .run(move || files.share_range(key, &range))
            .await;
        let shared = shared.flatten();
        let bytes = shared.as_ref().map_or(0, |_| len);
        self.files.counters.record_read(shared.is_some(), bytes);
        shared
    }

    /// Removes the selected blocks. Waits for [`recovered`](Self::recovered) first, unless the
    /// selector names a single block.
    pub(crate) async fn remove_blocks(&self, selector: BlockSelector) -> Removed {
        if !matches!(selector, BlockSelector::Block(_)) {
            self.recovered().await;
        }
        let files = Arc::clone(&self.files);
        let removed = self.writers.run(move || files.remove(selector)).await;
        removed.unwrap_or_default()
    }

    /// Applies an eviction hint to a block. Has no effect on a block that the startup scan has not
    /// indexed yet.
    pub(crate) fn hint(&self, key: BlockKey, hint: EvictionHint) {
        self.files.catalog.hint(key, hint);
    }

    pub(crate) fn summaries(&self) -> Vec<BlockSummary> {
        let all = self.files.catalog.entries().into_iter();
        all.map(|(key, entry)| BlockSummary {
            key,
            mount: entry.mount,
            presence: entry.presence(),
        })
        .collect()
    }

    /// Returns whether this directory is evicting blocks that are in use.
    pub(crate) fn is_overcommitted(&self) -> bool {
        self.files.catalog.is_overcommitted()
    }

    /// Returns whether the block was recently evicted from this directory.
    pub(crate) fn was_recently_evicted(&self, key: BlockKey) -> bool {
        self.files.catalog.was_recently_evicted(key)
    }

    pub(crate) fn tier_usage(&self) -> TierUsage {
        let usage = self.files.catalog.usage();
        let accepts_writes = self.files.gate.is_open(self.files.clock.now());
        let open = !self.files.closed.load(Ordering::Acquire);
        TierUsage {
            tier: Tier::Disk,
            capacity: self.files.config.capacity,
            used: usage.used,
            idle: usage.idle,
            blocks: usage.blocks,
            pinned: usage.pinned,
            protected: usage.protected,
            writable: open && accepts_writes,
            scanning: self.files.is_recovering(),
            off: u64::from(!accepts_writes),
        }
    }

    pub(crate) fn tier_metrics(&self) -> TierMetrics {
        self.files.counters.snapshot(Tier::Disk)
    }

    /// Returns whether the block is in the index, or may be on disk because the startup scan is
    /// still running. Does no disk I/O.
    pub(crate) fn may_have(&self, key: BlockKey) -> bool {
        self.files.is_recovering() || self.cached_presence(key).is_some()
    }

    /// Returns a token that is canceled when the whole disk fails its health check.
    pub(crate) fn failure_token(&self) -> CancellationToken {
        self.files.failure_token.clone()
    }

    /// Returns the error message of the failed health check, or an empty string if none failed.
    pub(crate) fn failure_reason(&self) -> String {
        self.files.failure_reason.lock().clone()
    }

    /// Stops the startup scan and the scrub, then waits for in-flight writes and reads.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.files.closed.store(true, Ordering::Release);
        self.writers.close().await;
        self.readers.close().await;
        self.scrubber.close().await;
    }
}

/// Stops the startup scan and the scrub.
impl Drop for DiskTier {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn recover(
    files: Arc<BlockFiles>,
    readers: Arc<BlockingPool>,
    stop: CancellationToken,
    done: watch::Sender<bool>,
) {
    let mut estimator = ScanEstimator::new(format::shard_dirs().count() as u64);
    for dir in format::shard_dirs() {
        if stop.is_cancelled() {
            return;
        }
        let task_files = Arc::clone(&files);
        let found = readers.run(move || task_files.recover_dir(&dir)).await;
        if let Some(bytes) = estimator.finish_dir(found.unwrap_or_default()) {
            files.catalog.set_unscanned(bytes);
        }
    }
    files.catalog.set_unscanned(0);
    files.recovering.store(false, Ordering::Release);
    let usage = files.catalog.usage();
    tracing::info!(
        blocks = usage.blocks,
        bytes = usage.used,
        "finished scanning the disk cache"
    );
    // It is not an error if no receiver is left.
    let _ = done.send(true);
}

#[cfg(test)]
mod tests;
