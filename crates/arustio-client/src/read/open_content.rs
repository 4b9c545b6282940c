//! What a handle is pinned to.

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

/// A store that renames in one step has done so a moment before the namespace is told.
const ARRIVAL: Backoff = Backoff {
    initial: Duration::from_millis(5),
    max: Duration::from_secs(1),
};
/// Looks for that; about three seconds.
const ARRIVAL_LOOKS: u32 = 10;

/// One content, and where its bytes can be fetched.
#[derive(Debug)]
pub(crate) struct OpenContent {
    pub(crate) status: Arc<FileStatus>,
    pub(crate) mounted: Arc<OpenedMount>,
    pub(crate) content: ContentId,
    /// Changes when the object follows a move of its name.
    source: Mutex<Source>,
    pub(crate) block_size: BlockSize,
    /// Those who wait for what is brought of it.
    pub(crate) crowd: Arc<FillDemand>,
}

impl OpenContent {
    /// Pins what a status says.
    pub(crate) async fn new(read_path: &ReadPath, status: FileStatus) -> Result<Self> {
        let refuse = |kind, message: &str| FsError::on(kind, &status.path, message);
        if status.is_dir() {
            let message = "it is a directory; name a file in it";
            return Err(refuse(ErrorKind::IsADirectory, message));
        }
        let (Some(content), Some(source), Some(mount)) =
            (status.content_id(), status.source.clone(), status.mount)
        else {
            let message = "its bytes are only on block nodes, which this client cannot read yet";
            return Err(refuse(ErrorKind::Unsupported, message));
        };
        Ok(Self {
            mounted: read_path.mounts.mounted(mount).await?,
            content,
            source: Mutex::new(source),
            block_size: status.block_size,
            crowd: Arc::new(FillDemand::new(read_path.config.fill_wait)),
            status: Arc::new(status),
        })
    }

    /// Where its bytes were last known to be.
    pub(crate) fn source(&self) -> Source {
        self.source.lock().clone()
    }

    /// After an object was not found: whether its name still stands for this content, and that lies in
    /// another object now.
    pub(crate) async fn follow(&self, read_path: &ReadPath, gone: &Source) -> bool {
        let path = &self.status.path;
        for look in 0..ARRIVAL_LOOKS {
            let now = match read_path.namespace.metadata.ask_stat(path).await {
                Ok(QueryResponse::Status(now)) if now.content_id() == Some(self.content) => {
                    now.source
                }
                _ => return false,
            };
            if let Some(now) = now.filter(|now| now != gone) {
                *self.source.lock() = now;
                return true;
            }
            let is_moving = self.mounted.file_key(path).is_ok_and(|key| key != gone.key);
            if !is_moving || !self.mounted.ufs.capabilities().atomic_rename {
                break;
            }
            tokio::time::sleep(ARRIVAL.delay(look)).await;
        }
        false
    }

    /// Bytes of the content.
    pub(crate) fn length(&self) -> u64 {
        self.status.size
    }

    /// The error of a version that is gone.
    pub(crate) fn stale(&self) -> FsError {
        FsError::on(
            ErrorKind::Stale,
            &self.status.path,
            "the file was replaced or deleted since it was opened; open it again",
        )
    }
}

/// Counters of one handle.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) cache_bytes: AtomicU64,
    pub(crate) ufs_bytes: AtomicU64,
    pub(crate) ufs_requests: AtomicU64,
    pub(crate) fills: AtomicU64,
    pub(crate) fills_dropped: AtomicU64,
    pub(crate) corrupt_blocks: AtomicU64,
    pub(crate) hedges: AtomicU64,
    pub(crate) hedges_won: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, more: u64) {
        counter.fetch_add(more, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> ReadStats {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ReadStats {
            cache_bytes: of(&self.cache_bytes),
            ufs_bytes: of(&self.ufs_bytes),
            ufs_requests: of(&self.ufs_requests),
            fills: of(&self.fills),
            fills_dropped: of(&self.fills_dropped),
            corrupt_blocks: of(&self.corrupt_blocks),
            hedges: of(&self.hedges),
            hedges_won: of(&self.hedges_won),
        }
    }
}
