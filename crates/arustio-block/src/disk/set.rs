//! Combines several cache directories into one disk tier.
//!
//! Each directory is an independent [`DiskTier`] with its own lock, capacity and write suspension.
//! Blocks are not replicated across directories. Weighted rendezvous hashing of a block's key ranks
//! the directories, and the block goes to the first. Each directory thus gets a share proportional
//! to its capacity, and adding or removing one does not move the blocks of the others.
//!
//! # Directory failures
//! - A full or read-only directory accepts no writes for `retry_after`, but still serves reads. New
//!   blocks go to the next directory in the ranking. Reads find them there because they try every
//!   directory that has indexed the block.
//! - A missing or unresponsive directory is taken offline, which is logged once, and is reopened
//!   every `retry_after`. Until then its blocks are cache misses. When it returns, it is scanned as
//!   after a restart.
//!
//! A configured directory is never created, because a missing one may indicate an unmounted disk.
//! It is handled the same way at startup. A directory that is locked by another process is a
//! configuration mistake, however, and fails the startup.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::pinned::PinnedContents;
use arustio_types::{BlockKey, BlockSelector, EvictionHint, WallClock, placement};
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::DiskTier;
use crate::config::CheckedDisk;
use crate::error::BlockError;
use crate::image::BlockImage;
use crate::metrics::{Counters, TierMetrics};
use crate::store::{
    BlockSummary, Presence, Removed, SharedRange, Tier, TierUsage, WriteOutcome, WriteRejection,
};

/// Minimum time between attempts to reopen a directory.
const MIN_REOPEN_INTERVAL: Duration = Duration::from_millis(100);

/// The disk tier, consisting of one or more cache directories.
///
/// If it is dropped without [`close`](Self::close), background work continues briefly.
#[derive(Debug)]
pub struct Disks {
    inner: Arc<Inner>,
    _stop: DropGuard,
}

#[derive(Debug)]
struct Inner {
    members: Vec<Member>,
    clock: Arc<dyn WallClock>,
    write_behind: u64,
    /// The contents that every directory protects from eviction.
    pinned: RwLock<PinnedContents>,
    /// Counters for events that belong to no single directory.
    shared_counters: Counters,
    /// The accumulated metrics of directories that were taken offline.
    offline_metrics: Mutex<TierMetrics>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

#[derive(Debug)]
struct Member {
    directory: Directory,
    salt: u64,
    /// The open disk cache in this directory, or `None` while the directory is offline.
    tier: RwLock<Option<Arc<DiskTier>>>,
}

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    config: CheckedDisk,
    /// Whether this is the default directory, which is created if it is missing.
    is_default: bool,
}

impl Directory {
    async fn open(
        &self,
        clock: Arc<dyn WallClock>,
        pinned: PinnedContents,
    ) -> Result<DiskTier, BlockError> {
        // Checking the path may block, but no longer than opening it would.
        if !self.is_default
            && !tokio::fs::metadata(&self.path)
                .await
                .is_ok_and(|meta| meta.is_dir())
        {
            return Err(BlockError::Directory {
                dir: self.path.clone(),
                operation: "locating it",
                source: std::io::ErrorKind::NotFound.into(),
            });
        }
        DiskTier::open(&self.path, self.config.clone().with_pinned(pinned), clock).await
    }
}

impl Disks {
    /// Opens the configured cache directories, or `default` if none are configured. A configured
    /// directory that is unusable is skipped and retried later.
    ///
    /// # Errors
    /// Fails if another process uses one of the directories, or if `default` is needed and cannot
    /// be used.
    pub async fn open(
        default: &Path,
        config: CheckedDisk,
        clock: Arc<dyn WallClock>,
    ) -> Result<Self, BlockError> {
        let mut members = Vec::new();
        for directory in directories(default, &config) {
            let tier = match directory
                .open(Arc::clone(&clock), config.pinned.clone())
                .await
            {
                Ok(tier) => Some(tier),
                Err(error @ BlockError::Locked { .. }) => return Err(error),
                Err(error) if directory.is_default => return Err(error),
                Err(error) => {
                    tracing::warn!(
                        %error, retry_after_s = config.settings.retry_after.as_secs(),
                        "skipped an unusable cache directory; continuing with the others",
                    );
                    None
                }
            };
            members.push(Member::new(directory, tier));
        }
        Ok(Self::from_members(members, &config, clock))
    }

    fn from_members(members: Vec<Member>, config: &CheckedDisk, clock: Arc<dyn WallClock>) -> Self {
        let stop = CancellationToken::new();
        let inner = Arc::new(Inner {
            members,
            clock,
            write_behind: config.settings.write_behind.get(),
            pinned: RwLock::new(config.pinned.clone()),
            shared_counters: Counters::default(),
            offline_metrics: Mutex::new(Counters::default().snapshot(Tier::Disk)),
            tasks: TaskTracker::new(),
            stop: stop.clone(),
        });
        let retry_interval = config.settings.retry_after.max(MIN_REOPEN_INTERVAL);
        for member_index in 0..inner.members.len() {
            let monitor_directory =
                monitor_directory(Arc::clone(&inner), member_index, retry_interval);
            let stop = stop.clone();
            inner.tasks.spawn(async move {
                stop.run_until_cancelled(monitor_directory).await;
            });
        }
        Self {
            inner,
            _stop: stop.drop_guard(),
        }
    }

    /// Waits until the startup scans of all online directories have finished. Cancel safe.
    pub async fn recovered(&self) {
        for tier in self.serving() {
            tier.recovered().await;
        }
    }

    /// Returns the memory used by the indexes of all directories, in bytes.
    pub fn index_memory(&self) -> u64 {
        self.serving().iter().map(|tier| tier.index_memory()).sum()
    }

    /// Returns the limit on bytes in flight from memory to this tier.
    pub(crate) fn write_behind(&self) -> u64 {
        self.inner.write_behind
    }

    /// Reads the cached chunks that overlap `range` from the first directory, in rendezvous hash
    /// order, that has the block. Returns `None` if no directory has it.
    pub(crate) async fn load(&self, key: BlockKey, range: Range<u64>) -> Option<BlockImage> {
        for tier in self.candidates(key) {
            if let Some(image) = tier.load(key, range.clone()).await {
                return Some(image);
            }
        }
        None
    }

    /// Writes the block data `image` to the directory that already has the block, or else to the
    /// first directory, in rendezvous hash order, that accepts it.
    pub(crate) async fn put(&self, image: BlockImage) -> WriteOutcome {
        let mut tiers = self.ranked(image.key);
        tiers.sort_by_key(|tier| tier.cached_presence(image.key).is_none());
        let mut outcome = WriteOutcome::Rejected(if self.inner.stop.is_cancelled() {
            WriteRejection::Closed
        } else {
            WriteRejection::WritesOff
        });
        for tier in tiers {
            outcome = tier.put(image.clone()).await;
            let try_next_dir = matches!(
                outcome,
                WriteOutcome::Rejected(
                    WriteRejection::WritesOff
                        | WriteRejection::NoSpace
                        | WriteRejection::TooLarge
                        | WriteRejection::Closed
                )
            );
            if !try_next_dir {
                break;
            }
        }
        outcome
    }

    /// Returns how much of the block is cached according to the directories' in-memory indexes, or
    /// `None` if none lists it. Does no disk I/O.
    pub(crate) fn cached_presence(&self, key: BlockKey) -> Option<Presence> {
        let presences = self
            .serving()
            .into_iter()
            .filter_map(|tier| tier.cached_presence(key));
        presences.max_by_key(|presence| presence.present)
    }

    /// Returns whether every directory is evicting blocks that are in use.
    pub(crate) fn is_overcommitted(&self) -> bool {
        self.serving().iter().all(|tier| tier.is_overcommitted())
    }

    /// Returns the total capacity of the directories in service, in bytes.
    pub(crate) fn capacity(&self) -> u64 {
        self.serving()
            .iter()
            .map(|tier| tier.files.config.capacity)
            .fold(0, u64::saturating_add)
    }

    /// Returns whether any directory has free or idle space for a block of `bytes`.
    pub(crate) fn has_spare_space(&self, bytes: u64) -> bool {
        self.serving()
            .iter()
            .any(|tier| tier.files.has_spare_space(bytes))
    }

    /// Returns whether the block was recently evicted from any directory.
    pub(crate) fn was_recently_evicted(&self, key: BlockKey) -> bool {
        self.serving()
            .iter()
            .any(|tier| tier.was_recently_evicted(key))
    }

    /// Applies an eviction hint to the block in every directory.
    pub(crate) fn hint(&self, key: BlockKey, hint: EvictionHint) {
        for tier in self.serving() {
            tier.hint(key, hint);
        }
    }

    /// Protects the blocks of exactly `contents` from eviction, in every directory.
    pub(crate) fn protect(&self, contents: &PinnedContents) {
        *self.inner.pinned.write() = contents.clone();
        for tier in self.serving() {
            tier.files.catalog.protect(contents);
        }
    }

    /// Returns whether the block will be protected from eviction once it is on disk.
    pub(crate) fn protects(&self, key: BlockKey) -> bool {
        self.inner.pinned.read().contains(key)
    }

    /// Returns how much of the block is cached, in the directory that has the most of it. Reads
    /// file headers where the startup scan has not indexed the block yet.
    pub(crate) async fn presence(&self, key: BlockKey) -> Option<Presence> {
        let mut largest: Option<Presence> = None;
        for tier in self.candidates(key) {
            let presence = tier.presence(key).await;
            largest = largest
                .into_iter()
                .chain(presence)
                .max_by_key(|p| p.present);
        }
        largest
    }

    /// Returns `range` in a form that can be sent without copying, or `None` if no directory has
    /// all of it.
    pub(crate) async fn share_range(
        &self,
        key: BlockKey,
        range: &Range<u64>,
    ) -> Option<SharedRange> {
        let candidates = self.candidates(key);
        if candidates.is_empty() {
            self.counters().record_read(false, 0);
        }
        for tier in candidates {
            if let Some(shared) = tier.share_range(key, range.clone()).await {
                return Some(shared);
            }
        }
        None
    }

    pub(crate) async fn remove_blocks(&self, selector: BlockSelector) -> Removed {
        let mut removed = Removed::default();
        for tier in self.serving() {
            removed += tier.remove_blocks(selector).await;
        }
        removed
    }

    /// Returns the counters for events that belong to no single directory.
    pub(crate) fn counters(&self) -> &Counters {
        &self.inner.shared_counters
    }

    pub(crate) fn summaries(&self) -> Vec<BlockSummary> {
        let tiers = self.serving().into_iter();
        tiers.flat_map(|tier| tier.summaries()).collect()
    }

    pub(crate) fn tier_usage(&self) -> TierUsage {
        let serving = self.serving();
        let missing = self.inner.members.len() - serving.len();
        let empty = TierUsage {
            tier: Tier::Disk,
            capacity: 0,
            used: 0,
            idle: 0,
            blocks: 0,
            pinned: 0,
            protected: 0,
            writable: false,
            scanning: false,
            off: missing as u64,
        };
        serving.iter().fold(empty, |total, tier| {
            let usage = tier.tier_usage();
            TierUsage {
                capacity: total.capacity.saturating_add(usage.capacity),
                used: total.used + usage.used,
                idle: total.idle + usage.idle,
                blocks: total.blocks + usage.blocks,
                pinned: total.pinned + usage.pinned,
                protected: total.protected + usage.protected,
                writable: total.writable || usage.writable,
                scanning: total.scanning || usage.scanning,
                off: total.off + usage.off,
                ..total
            }
        })
    }

    pub(crate) fn tier_metrics(&self) -> TierMetrics {
        let total = self
            .inner
            .shared_counters
            .snapshot(Tier::Disk)
            .plus(*self.inner.offline_metrics.lock());
        let serving = self.serving();
        serving
            .iter()
            .fold(total, |total, tier| total.plus(tier.tier_metrics()))
    }

    /// Stops monitoring the directories and closes all of them.
    pub async fn close(&self) {
        self.inner.stop.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        for tier in self.serving() {
            tier.close().await;
        }
    }

    fn serving(&self) -> Vec<Arc<DiskTier>> {
        let members = self.inner.members.iter();
        members.filter_map(Member::serving).collect()
    }

    /// Returns the online directories in rendezvous hash order for `key`, best first.
    fn ranked(&self, key: BlockKey) -> Vec<Arc<DiskTier>> {
        let members = self.inner.members.iter();
        let mut scored: Vec<(f64, Arc<DiskTier>)> = members
            .filter_map(|member| Some((member.score(key), member.serving()?)))
            .collect();
        scored.sort_by(|a, b| b.0.total_cmp(&a.0));
        scored.into_iter().map(|(_, tier)| tier).collect()
    }

    /// Returns the online directories that have or may have the block, in rendezvous hash order.
    fn candidates(&self, key: BlockKey) -> Vec<Arc<DiskTier>> {
        let mut tiers = self.ranked(key);
        tiers.retain(|tier| tier.may_have(key));
        tiers
    }
}

impl Inner {
    async fn take_offline(&self, member: &Member, retry_interval: Duration) {
        let Some(tier) = member.tier.write().take() else {
            return;
        };
        tracing::warn!(
            directory = %member.directory.path.display(), reason = %tier.failure_reason(),
            retry_after_s = retry_interval.as_secs(),
            "took a failed cache directory offline; its blocks are cache misses until it returns",
        );
        tier.close().await;
        let mut offline_metrics = self.offline_metrics.lock();
        *offline_metrics = offline_metrics.plus(tier.tier_metrics());
    }

    async fn try_reopen(&self, member: &Member) {
        let Member { directory, .. } = member;
        let pinned = self.pinned.read().clone();
        match directory
            .open(Arc::clone(&self.clock), pinned.clone())
            .await
        {
            Ok(tier) => {
                tracing::info!(directory = %directory.path.display(), "a cache directory is back online");
                // `Disks::protect` cannot update this directory until it is a member again.
                let current = self.pinned.read();
                if *current != pinned {
                    tier.files.catalog.protect(&current);
                }
                *member.tier.write() = Some(Arc::new(tier));
            }
            Err(error) => tracing::debug!(%error, "failed to reopen a cache directory"),
        }
    }
}

/// Takes a directory offline when it fails, and tries to reopen it every `retry_interval`.
async fn monitor_directory(inner: Arc<Inner>, member_index: usize, retry_interval: Duration) {
    let member = &inner.members[member_index];
    loop {
        let failure_token = member.serving().map(|tier| tier.failure_token());
        if let Some(failure_token) = failure_token {
            failure_token.cancelled().await;
            inner.take_offline(member, retry_interval).await;
        }
        tokio::time::sleep(retry_interval).await;
        inner.try_reopen(member).await;
    }
}

fn directories(default: &Path, config: &CheckedDisk) -> Vec<Directory> {
    let listed = &config.settings.directories;
    if listed.is_empty() {
        return vec![Directory {
            path: default.to_owned(),
            config: config.clone(),
            is_default: true,
        }];
    }
    let directory = |listed: &crate::config::DirectoryConfig| Directory {
        path: listed.path.clone(),
        config: CheckedDisk {
            capacity: listed.capacity.get(),
            ..config.clone()
        },
        is_default: false,
    };
    listed.iter().map(directory).collect()
}

impl Member {
    fn new(directory: Directory, tier: Option<DiskTier>) -> Self {
        let name = directory.path.as_os_str().as_encoded_bytes();
        Self {
            // Derived from the path, so the ranking is stable across restarts and changes to the
            // directory list.
            salt: u64::from(crate::chunk::checksum(name).0),
            directory,
            tier: RwLock::new(tier.map(Arc::new)),
        }
    }

    fn serving(&self) -> Option<Arc<DiskTier>> {
        self.tier.read().clone()
    }

    fn score(&self, key: BlockKey) -> f64 {
        placement::score(self.salt, self.directory.config.capacity as f64, &key)
    }
}

#[cfg(test)]
mod tests;
