//! The file version that a read handle is pinned to, and the handle's counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{Backoff, BlockSize, ContentId, ErrorKind, Source};
use parking_lot::Mutex;

use crate::cache::fill_demand::FillDemand;
use crate::error::{FsError, Result};
use crate::fs::ReadStats;
use crate::mounts::OpenedMount;
use crate::read::ReadPath;

/// The backoff between polls for a renamed object's new location. A store with atomic rename moves
/// the object shortly before the namespace records the move.
const RENAME_POLL_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(5),
    max: Duration::from_secs(1),
};
/// The maximum number of polls for a renamed object's new location, which take about three seconds
/// in total.
const MAX_RENAME_POLLS: u32 = 10;

/// One immutable version of a file's content, and its location in the store.
#[derive(Debug)]
pub(crate) struct OpenContent {
    pub(super) status: Arc<FileStatus>,
    pub(super) mounted: Arc<OpenedMount>,
    pub(super) content_id: ContentId,
    /// The object that holds the content. It changes when a rename moves the object.
    source: Mutex<Source>,
    pub(super) block_size: BlockSize,
    /// Tracks whether other readers are waiting for data that this handle fetches.
    pub(super) fill_demand: Arc<FillDemand>,
}

impl OpenContent {
    /// Pins the file version that `status` describes. Fails if it is a directory or has no object
    /// in a store.
    pub(crate) async fn new(read_path: &ReadPath, status: FileStatus) -> Result<Self> {
        let reject = |kind, message: &str| FsError::on(kind, &status.path, message);
        if status.is_dir() {
            let message = "it is a directory; specify a file";
            return Err(reject(ErrorKind::IsADirectory, message));
        }
        let (Some(content_id), Some(source), Some(mount)) =
            (status.content_id(), status.source.clone(), status.mount)
        else {
            let message = "its data exists only on block nodes, and this client cannot read \
                           such files yet";
            return Err(reject(ErrorKind::Unsupported, message));
        };
        Ok(Self {
            mounted: read_path.mounts.mounted(mount).await?,
            content_id,
            source: Mutex::new(source),
            block_size: status.block_size,
            fill_demand: Arc::new(FillDemand::new(read_path.config.fill_wait)),
            status: Arc::new(status),
        })
    }

    /// Returns the last known location of the content in the store.
    pub(crate) fn source(&self) -> Source {
        self.source.lock().clone()
    }

    /// Checks whether a rename moved this file's data, after the store reported that the object
    /// `old_source` does not exist. If the path still has the same content but in a different
    /// object, switches to that object and returns `true`.
    pub(crate) async fn follow_rename(&self, read_path: &ReadPath, old_source: &Source) -> bool {
        let path = &self.status.path;
        for attempt in 0..MAX_RENAME_POLLS {
            let current = match read_path.metadata.query_stat(path).await {
                Ok(QueryResponse::Status(current))
                    if current.content_id() == Some(self.content_id) =>
                {
                    current.source
                }
                _ => return false,
            };
            if let Some(current) = current.filter(|current| current != old_source) {
                *self.source.lock() = current;
                return true;
            }
            let is_moving = self
                .mounted
                .file_key(path)
                .is_ok_and(|key| key != old_source.key);
            if !is_moving || !self.mounted.ufs.capabilities().atomic_rename {
                break;
            }
            tokio::time::sleep(RENAME_POLL_BACKOFF.delay(attempt)).await;
        }
        let effects = &read_path.namespace.effects;
        let copy = effects.find_held_copy(&self.mounted, &self.status, old_source);
        let Some(copy) = Box::pin(copy).await else {
            return false;
        };
        *self.source.lock() = copy;
        true
    }

    /// Returns the length of the content in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.status.size
    }

    /// Returns the error to report when this version no longer exists.
    pub(crate) fn stale_error(&self) -> FsError {
        FsError::on(
            ErrorKind::Stale,
            &self.status.path,
            "the file was replaced or deleted since it was opened; open it again",
        )
    }
}

/// The read statistics of one file handle.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(super) cache_bytes: AtomicU64,
    pub(super) ufs_bytes: AtomicU64,
    pub(super) ufs_requests: AtomicU64,
    pub(super) fills: AtomicU64,
    pub(super) fills_dropped: AtomicU64,
    pub(super) corrupt_blocks: AtomicU64,
    pub(super) hedges: AtomicU64,
    pub(super) hedges_won: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> ReadStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ReadStats {
            cache_bytes: load(&self.cache_bytes),
            ufs_bytes: load(&self.ufs_bytes),
            ufs_requests: load(&self.ufs_requests),
            fills: load(&self.fills),
            fills_dropped: load(&self.fills_dropped),
            corrupt_blocks: load(&self.corrupt_blocks),
            hedges: load(&self.hedges),
            hedges_won: load(&self.hedges_won),
        }
    }
}
