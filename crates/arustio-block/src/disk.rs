//! The disk tier: blocks as checksummed files that survive a restart.
//!
//! `format` says what a file looks like, `backend` what a disk is, `files` what is done
//! to files and in which order it is checked, `index` what is known without touching the
//! disk, `recovery` how that is learned again, `scrub` how faults are looked for, `space`
//! when writing stops, `set` how several directories are one tier.
//! This file is the async surface: it bounds the work, and closes in order.
//!
//! A partial block is a file with fewer chunks: adding to it writes the union to a new
//! file and renames it over the old one. That is simple and never torn, and costs a
//! rewrite; [`crate::TieredStore`] therefore collects partial blocks in memory and
//! writes them once.
//!
//! Invariants: bytes on disk never exceed the capacity (files being written and files
//! still held by borrowers included; unlinked files that a read has open for a moment
//! are not); no byte leaves that did not match its checksum when it was read; one
//! process for each directory.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_types::{BlockKey, BlockSelector, EvictionHint, WallClock};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{CheckedDisk, remember_capacity};
use crate::error::BlockError;
use crate::image::Image;
use crate::metrics::{Counters, TierMetrics};
use crate::store::{
    BlockSummary, Borrowed, Presence, Rejection, Removed, Tier, TierUsage, WriteOutcome,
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

pub use backend::{DiskBackend, DiskFile, LocalDisk};
pub use set::Disks;

#[cfg(test)]
pub(crate) use format::file_name;

use files::Files;
use index::Catalog;
use pool::Pool;
use scrub::Scrub;
use space::Gate;

/// Blocks in one directory.
///
/// Dropping it without [`close`](Self::close) leaves background work running for a moment;
/// what it does is complete in any case.
#[derive(Debug)]
pub struct DiskTier {
    files: Arc<Files>,
    readers: Arc<Pool>,
    writers: Pool,
    scrubber: Arc<Pool>,
    recovered: watch::Receiver<bool>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl DiskTier {
    /// Opens a directory of a local file system; refused if another process has it.
    ///
    /// Returns before the directory was read: blocks in it are served at once, writes
    /// are taken once [`recovered`](Self::recovered).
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
            remember_capacity(&dir, capacity);
            Ok(disk)
        })
        .await
        .map_err(|_| BlockError::Closed)??;
        Ok(Self::with_name(Arc::new(disk), config, clock, name))
    }

    /// `name` is for the log. Has to be called inside a runtime.
    fn with_name(
        backend: Arc<dyn DiskBackend>,
        config: CheckedDisk,
        clock: Arc<dyn WallClock>,
        name: String,
    ) -> Self {
        let readers = Arc::new(Pool::new(config.settings.read_threads));
        let writers = Pool::new(config.settings.write_threads);
        let files = Arc::new(Files {
            backend,
            catalog: Catalog::new(config.capacity),
            gate: Gate::new(config.settings.retry_after, name),
            config,
            clock,
            counters: Counters::default(),
            recovering: AtomicBool::new(true),
            closed: AtomicBool::new(false),
            lost: CancellationToken::new(),
            loss: Mutex::default(),
        });
        let scrubber = Arc::new(Pool::new(1));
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
            let scrub = Scrub::new(Arc::clone(&files), bandwidth, Arc::clone(&scrubber));
            let begun = recovered.clone();
            let stopped = stop.clone();
            tasks.spawn(async move {
                stopped.run_until_cancelled(scrub.run(begun)).await;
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

    /// Waits until everything that was on disk is known. Safe to drop.
    pub async fn recovered(&self) {
        // An error means that the scan ended without finishing: the tier is closing.
        let _ = self.recovered.clone().wait_for(|done| *done).await;
    }

    /// Bytes of memory that the index holds.
    pub fn index_memory(&self) -> u64 {
        self.files.catalog.memory()
    }

    /// The chunks that `range` touches, as far as they are there.
    pub(crate) async fn load(&self, key: BlockKey, range: Range<u64>) -> Option<Image> {
        // The common miss costs no thread.
        if !self.files.is_recovering() && self.files.catalog.peek(key).is_none() {
            return None;
        }
        let files = Arc::clone(&self.files);
        self.readers
            .run(move || files.load(key, &range))
            .await
            .flatten()
    }

    pub(crate) async fn put(&self, image: Image) -> WriteOutcome {
        let files = Arc::clone(&self.files);
        self.writers
            .run(move || files.put(&image))
            .await
            .unwrap_or(WriteOutcome::Rejected(Rejection::Closed))
    }

    /// What is known without touching the disk.
    pub(crate) fn known(&self, key: BlockKey) -> Option<Presence> {
        self.files.catalog.peek(key).map(|entry| entry.presence())
    }

    /// What is there of a block, from its file where it is not known yet.
    pub(crate) async fn presence(&self, key: BlockKey) -> Option<Presence> {
        let known = self.known(key);
        if known.is_some() || !self.files.is_recovering() {
            return known;
        }
        let files = Arc::clone(&self.files);
        let found = self.readers.run(move || files.presence(key)).await;
        found.flatten()
    }

    /// All of `range` in a form that can be sent without copying.
    pub(crate) async fn lend(&self, key: BlockKey, range: Range<u64>) -> Option<Borrowed> {
        let files = Arc::clone(&self.files);
        let len = range.end.saturating_sub(range.start);
        let lent = self.readers.run(move || files.borrow(key, &range)).await;
        let lent = lent.flatten();
        let bytes = lent.as_ref().map_or(0, |_| len);
        self.files.counters.read(lent.is_some(), bytes);
        lent
    }

    /// All but a single block waits for [`recovered`](Self::recovered) first.
    pub(crate) async fn forget(&self, selector: BlockSelector) -> Removed {
        if !matches!(selector, BlockSelector::Block(_)) {
            self.recovered().await;
        }
        let files = Arc::clone(&self.files);
        let removed = self.writers.run(move || files.remove(selector)).await;
        removed.unwrap_or_default()
    }

    /// What an earlier process left and was not looked at yet is not known here.
    pub(crate) fn regard(&self, key: BlockKey, regard: EvictionHint) {
        self.files.catalog.regard(key, regard);
    }

    pub(crate) fn summaries(&self) -> Vec<BlockSummary> {
        let all = self.files.catalog.all().into_iter();
        all.map(|(key, entry)| BlockSummary {
            key,
            mount: entry.mount,
            presence: entry.presence(),
        })
        .collect()
    }

    /// Whether the block had to go from here not long ago.
    pub(crate) fn remembers(&self, key: BlockKey) -> bool {
        self.files.catalog.remembers(key)
    }

    pub(crate) fn tier_usage(&self) -> TierUsage {
        let usage = self.files.catalog.usage();
        let takes_writes = self.files.gate.is_open(self.files.clock.now());
        let open = !self.files.closed.load(Ordering::Acquire) && !self.files.is_recovering();
        TierUsage {
            tier: Tier::Disk,
            capacity: self.files.config.capacity,
            used: usage.used,
            blocks: usage.blocks,
            pinned: usage.pinned,
            writable: open && takes_writes,
            off: u64::from(!takes_writes),
        }
    }

    pub(crate) fn tier_metrics(&self) -> TierMetrics {
        self.files.counters.snapshot(Tier::Disk)
    }

    /// Whether the block may be here, as far as is known without touching the disk.
    pub(crate) fn may_have(&self, key: BlockKey) -> bool {
        self.files.is_recovering() || self.known(key).is_some()
    }

    /// Cancelled once the disk as a whole has not answered as it should.
    pub(crate) fn lost(&self) -> CancellationToken {
        self.files.lost.clone()
    }

    /// Why it was lost.
    pub(crate) fn loss(&self) -> String {
        self.files.loss.lock().clone()
    }

    /// Stops the scan, then waits for writes, then for reads.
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

/// Ends the scan and the scrub.
impl Drop for DiskTier {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn recover(
    files: Arc<Files>,
    readers: Arc<Pool>,
    stop: CancellationToken,
    done: watch::Sender<bool>,
) {
    for folder in format::folders() {
        if stop.is_cancelled() {
            return;
        }
        let files = Arc::clone(&files);
        readers.run(move || files.recover_folder(&folder)).await;
    }
    files.recovering.store(false, Ordering::Release);
    let usage = files.catalog.usage();
    tracing::info!(
        blocks = usage.blocks,
        bytes = usage.used,
        "the cache on disk has been read"
    );
    // Nobody may be waiting.
    let _ = done.send(true);
}

#[cfg(test)]
mod tests;
