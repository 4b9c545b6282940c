//! The file version that a read handle is pinned to, its location in the store, and the handle's
//! counters.
//!
//! A request that does not find the object calls [`OpenContent::relocate`], which is the only place
//! where readers follow renames and refresh outdated entries.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::ReadStats;
use arustio_meta_client::mounts::OpenedMount;
use arustio_proto::meta::v1::SignedLoadOrder;
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{Backoff, BlockSize, ContentId, ErrorKind, Source};
use arustio_ufs::{ObjectEntry, UfsReadOptions};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use crate::effects::find_held_copy;
use crate::read::ReadPath;
use crate::sync::found::LookupBody;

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
    pub(crate) status: Arc<FileStatus>,
    pub(super) mounted: Arc<OpenedMount>,
    pub(super) content_id: ContentId,
    object: Mutex<StoredObject>,
    /// Serializes `relocate`, so that concurrent requests share one refresh. Locked before `object`.
    relocating: AsyncMutex<()>,
    /// Whether the store has reported this version as current since the file was opened.
    is_confirmed: AtomicBool,
    /// The data that the lookup of this version has requested from the store.
    pub(super) lookup_body: LookupBody,
    pub(crate) block_size: BlockSize,
    /// The number of nodes that cache each block.
    pub(crate) replicas: usize,
    /// The latest load order. The lock is held while one is requested, and before `object`.
    order: AsyncMutex<Option<CachedOrder>>,
}

/// A signed load order, which is a secret.
#[derive(derive_more::Debug)]
#[debug("CachedOrder {{ .. }}")]
struct CachedOrder {
    source: Source,
    requested_at: Instant,
    signed: SignedLoadOrder,
}

/// The object from which a content is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredObject {
    pub(crate) source: Source,
    /// The object's size in bytes. It exceeds the content's length after an append.
    size: u64,
    /// Whether the object was replaced or deleted, and is read by its version ID.
    pub(super) noncurrent: bool,
}

impl StoredObject {
    /// Returns the options that read `range` of exactly this object.
    pub(super) fn read_options(&self, range: Option<Range<u64>>) -> UfsReadOptions {
        UfsReadOptions {
            range,
            required: Some(self.source.version.clone()),
            noncurrent: self.noncurrent,
            ..UfsReadOptions::default()
        }
    }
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
            object: Mutex::new(StoredObject {
                source,
                size: status.size,
                noncurrent: false,
            }),
            relocating: AsyncMutex::default(),
            order: AsyncMutex::default(),
            is_confirmed: AtomicBool::new(false),
            lookup_body: LookupBody::default(),
            block_size: status.block_size,
            replicas: status.replica_count(),
            status: Arc::new(status),
        })
    }

    /// Returns a copy that reads the object as a noncurrent version, or `None` if this already does.
    pub(super) fn to_noncurrent(&self) -> Option<Self> {
        let mut object = Some(self.object()).filter(|object| !object.noncurrent)?;
        object.noncurrent = true;
        Some(Self {
            status: Arc::clone(&self.status),
            mounted: Arc::clone(&self.mounted),
            content_id: self.content_id,
            object: Mutex::new(object),
            relocating: AsyncMutex::default(),
            order: AsyncMutex::default(),
            is_confirmed: AtomicBool::new(false),
            lookup_body: LookupBody::default(),
            block_size: self.block_size,
            replicas: self.replicas,
        })
    }

    /// Returns the last known location of the content in the store.
    pub(crate) fn object(&self) -> StoredObject {
        self.object.lock().clone()
    }

    /// Returns whether `entry`, the store's response to a request for `requested`, describes that
    /// object. If so, records its version ID, which a listing does not report.
    pub(super) fn accept_response(&self, requested: &StoredObject, entry: &ObjectEntry) -> bool {
        if entry.version != requested.source.version || entry.size != requested.size {
            return false;
        }
        if !requested.noncurrent {
            self.confirm();
        }
        let mut object = self.object.lock();
        if entry.version.version_id.is_some() && *object == *requested {
            object.source.version = entry.version.clone();
        }
        true
    }

    /// Records the version ID that a loader has received for the object `requested`.
    pub(super) fn accept_version_id(&self, requested: &StoredObject, version_id: Option<&String>) {
        let mut object = self.object.lock();
        if version_id.is_some() && *object == *requested {
            object.source.version.version_id = version_id.cloned();
        }
    }

    /// Returns the order with which loaders fetch this content, and renews it after half of its
    /// lifetime. Fails with `Stale` unless the content is the current version of a file.
    pub(crate) async fn signed_order(&self, read_path: &ReadPath) -> Result<Bytes> {
        let mut cached = self.order.lock().await;
        let StoredObject {
            source,
            size,
            noncurrent,
        } = self.object();
        if noncurrent || size != self.length() {
            return Err(self.stale_error());
        }
        if let Some(order) = &*cached
            && order.source == source
            && order.requested_at.elapsed() < Duration::from_millis(order.signed.valid_millis / 2)
        {
            return Ok(order.signed.order.clone());
        }
        let requested_at = Instant::now();
        let signed = read_path
            .metadata
            .sign_load(self.mounted.id(), source.clone())
            .await?;
        let order = signed.order.clone();
        *cached = Some(CachedOrder {
            source,
            requested_at,
            signed,
        });
        Ok(order)
    }

    /// Drops the load order, because a node has rejected it.
    pub(super) async fn invalidate_order(&self) {
        *self.order.lock().await = None;
    }

    /// Records that the store has reported this version as current.
    pub(super) fn confirm(&self) {
        self.is_confirmed.store(true, Ordering::Relaxed);
    }

    /// Returns whether the store has reported this version as current since the file was opened.
    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Relaxed)
    }

    /// Finds the content again after the store reported that the object `missing` does not exist. A
    /// rename moves the content to another object, and so does an append.
    ///
    /// Fails with `Stale` if no file has the content any more. The namespace then no longer refers
    /// to `missing`, unless a pending operation on the file prevents a sync.
    pub(super) async fn relocate(
        &self,
        read_path: &ReadPath,
        missing: &StoredObject,
    ) -> Result<()> {
        let _guard = self.relocating.lock().await;
        if self.object() != *missing {
            return Ok(());
        }
        let mut is_refreshed = false;
        let mut polls = 0;
        while let Some(file) = self.find_file(read_path).await? {
            let Some(mut source) = file.source.clone() else {
                break;
            };
            if source == missing.source {
                let copy =
                    find_held_copy(&read_path.metadata, &self.mounted, &file, &missing.source);
                source = copy.await.unwrap_or(source);
            }
            if source != missing.source {
                *self.object.lock() = StoredObject {
                    source,
                    size: file.size,
                    noncurrent: false,
                };
                return Ok(());
            }
            let is_moving = (self.mounted.file_key(&file.path)).is_ok_and(|key| key != source.key);
            if is_moving && self.mounted.ufs.capabilities().atomic_rename {
                if polls == MAX_RENAME_POLLS {
                    let message = "a rename of the file has not completed; retry later, or see \
                                   why with: arustio fs pending";
                    return Err(FsError::on(ErrorKind::Unavailable, &file.path, message));
                }
                tokio::time::sleep(RENAME_POLL_BACKOFF.delay(polls)).await;
                polls += 1;
            } else if std::mem::replace(&mut is_refreshed, true) {
                break;
            } else if let Err(error) = read_path.entry_sync.refresh(&file, true).await
                && !is_path_outdated(&error)
            {
                return Err(error);
            }
        }
        Err(self.stale_error())
    }

    /// Returns the current status of the file that starts with this content, if there is one.
    pub(super) async fn find_file(&self, read_path: &ReadPath) -> Result<Option<FileStatus>> {
        let opened = &self.status;
        let has_content = |file: &FileStatus| {
            let is_extension = file.id == opened.id && file.size >= opened.size;
            file.mount == opened.mount
                && (is_extension || file.content_id() == Some(self.content_id))
        };
        // The path comes first, because only a file that has left it can be located by its inode.
        match read_path.metadata.query_stat(&opened.path).await {
            Ok(QueryResponse::Status(file)) if has_content(&file) => return Ok(Some(file)),
            Err(error) if !is_path_outdated(&error) => return Err(error),
            Ok(_) | Err(_) => {}
        }
        match read_path.metadata.locate(opened.inode).await {
            Err(error) if is_path_outdated(&error) => Ok(None),
            located => Ok(Some(located?).filter(has_content)),
        }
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

/// Returns whether `error` only means that a path no longer leads to the file.
fn is_path_outdated(error: &FsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidPath
            | ErrorKind::Moved
            | ErrorKind::Stale
    )
}

/// The read statistics of one file handle.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) cache_bytes: AtomicU64,
    pub(super) ufs_bytes: AtomicU64,
    pub(super) ufs_requests: AtomicU64,
    pub(super) fills: AtomicU64,
    pub(super) fills_dropped: AtomicU64,
    pub(super) corrupt_blocks: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> ReadStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut stats = ReadStats::default();
        stats.cache_bytes = load(&self.cache_bytes);
        stats.ufs_bytes = load(&self.ufs_bytes);
        stats.ufs_requests = load(&self.ufs_requests);
        stats.fills = load(&self.fills);
        stats.fills_dropped = load(&self.fills_dropped);
        stats.corrupt_blocks = load(&self.corrupt_blocks);
        stats
    }
}
