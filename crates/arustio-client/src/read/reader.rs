//! The handle of an open file.

use std::ops::Range;
use std::sync::Arc;

use arustio_types::meta::FileStatus;
use arustio_types::{ErrorKind, FsPath};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit};

use super::fetch::{Fetcher, Piece};
use super::open_content::{Counters, OpenContent};
use super::plan::{self, Pattern};
use super::stream;
use crate::error::{FsError, Result};
use crate::fs::{FileReader, OpenOptions, ReadStats};
use crate::namespace::Knowledge;
use crate::read::ReadPath;

/// Requests to the store of one `read_at`.
const GAPS_AT_ONCE: usize = 4;
/// Bytes that a handle keeps of what it has fetched in advance.
const MOST_KEPT: u64 = 4 << 20;

impl ReadPath {
    /// Opens a file for reading.
    pub(crate) async fn open(
        self: &Arc<Self>,
        path: &FsPath,
        options: OpenOptions,
    ) -> Result<Reader> {
        let knowledge = if options.stale_ok {
            Knowledge::Stale
        } else {
            Knowledge::Fresh
        };
        let exactly = options.version.is_some();
        let status = match options.version {
            Some(version) => FileStatus::clone(&version),
            None => self.namespace.stat(path, knowledge).await?,
        };
        if exactly && let Some(mount) = status.mount {
            // Nobody was asked for the name, and nobody is waited for to hear that its mount is as it was.
            self.mounts.check_still_mounted(mount).await?;
        }
        let pin = Arc::new(OpenContent::new(self, status).await?);
        Ok(Reader(Arc::new(Handle {
            read_path: Arc::clone(self),
            pinned: Mutex::new(Pinned {
                pin,
                returned: false,
                // Whoever names a version wants no other.
                moved: exactly,
            }),
            reopening: AsyncMutex::default(),
            counters: Arc::default(),
            pattern: Mutex::default(),
            kept: Mutex::default(),
        })))
    }
}

/// An open file.
#[derive(Debug)]
pub(crate) struct Reader(Arc<Handle>);

/// What the handle and its streams share.
#[derive(Debug)]
pub(crate) struct Handle {
    pub(crate) read_path: Arc<ReadPath>,
    pinned: Mutex<Pinned>,
    /// One look at the version that is there now, for all reads that were refused.
    reopening: AsyncMutex<()>,
    counters: Arc<Counters>,
    pattern: Mutex<Pattern>,
    /// What a read in order has fetched beyond what it was asked for.
    kept: Mutex<Option<Kept>>,
}

/// The version that a handle reads. Which one that is, is decided together with the first bytes
/// that are handed out: reads may run beside each other, and all of them have to see the same
/// (R1).
#[derive(Debug)]
struct Pinned {
    pin: Arc<OpenContent>,
    /// A byte of it was handed out: the content is fixed.
    returned: bool,
    /// It is not the version that was opened any more.
    moved: bool,
}

/// Bytes of one version that the next read is likely to want.
#[derive(Debug)]
struct Kept {
    pin: Arc<OpenContent>,
    pieces: Vec<Piece>,
    _share: OwnedSemaphorePermit,
}

impl Handle {
    pub(crate) fn fetcher(&self) -> Fetcher {
        Fetcher {
            read_path: Arc::clone(&self.read_path),
            pin: Arc::clone(&self.pinned.lock().pin),
            counters: Arc::clone(&self.counters),
            stream: None,
        }
    }

    /// Whether bytes of this version may be handed out; the first ones fix it for ever. Where
    /// another read was refused meanwhile, and the handle is pinned to what is there now, they
    /// may not.
    pub(crate) fn hand_out(&self, read: &Arc<OpenContent>) -> bool {
        let mut pinned = self.pinned.lock();
        let current = Arc::ptr_eq(&pinned.pin, read);
        pinned.returned |= current;
        current
    }

    /// After a refused read of a version: true when the handle is pinned to another one, so that
    /// the read is to be repeated. That happens at most once, and only as long as nothing was
    /// handed out.
    pub(crate) async fn reopen(&self, error: &FsError, read: &Arc<OpenContent>) -> Result<bool> {
        if error.kind() != ErrorKind::Stale {
            return Ok(false);
        }
        let _one = self.reopening.lock().await;
        {
            let pinned = self.pinned.lock();
            if !Arc::ptr_eq(&pinned.pin, read) {
                return Ok(true);
            }
            if pinned.returned || pinned.moved {
                return Ok(false);
            }
        }
        let status = self
            .read_path
            .namespace
            .stat(&read.status.path, Knowledge::Now)
            .await?;
        let pin = Arc::new(OpenContent::new(&self.read_path, status).await?);
        let mut pinned = self.pinned.lock();
        if pinned.returned {
            return Ok(false);
        }
        pinned.pin = pin;
        pinned.moved = true;
        Ok(true)
    }

    async fn read_at(self: &Arc<Self>, offset: u64, length: usize) -> Result<Bytes> {
        loop {
            let fetcher = self.fetcher();
            match self.read_pinned(&fetcher, offset, length).await {
                Ok(bytes) if self.hand_out(&fetcher.pin) => return Ok(bytes),
                Ok(_) => {}
                Err(error) => {
                    if !self.reopen(&error, &fetcher.pin).await? {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn read_pinned(
        self: &Arc<Self>,
        fetcher: &Fetcher,
        offset: u64,
        length: usize,
    ) -> Result<Bytes> {
        let size = fetcher.pin.length();
        let end = offset.saturating_add(length as u64).min(size);
        let range = offset.min(end)..end;
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let config = &self.read_path.config;
        if range.end - range.start > config.whole_object.get() {
            let pieces = stream::stream(Arc::clone(self), range);
            let pieces: Vec<Bytes> = pieces.try_collect().await?;
            return Ok(join(pieces));
        }
        fetcher.check_mount().await?;
        let in_order = self.pattern.lock().sequential(&range);
        let mut pieces = self.kept(&fetcher.pin, &range);
        let missing = plan::gaps(&range, pieces.iter().map(Piece::range));
        if missing.is_empty() {
            return Ok(join(pieces.into_iter().map(|piece| piece.bytes).collect()));
        }
        // What is fetched beyond the range is kept for the next read, so a node need not have it.
        let most = config
            .min_fetch
            .get()
            .max(fetcher.pin.block_size.bytes().min(MOST_KEPT));
        let share = in_order
            .then(|| self.read_path.cache.budget.take(most))
            .flatten();
        let grid = match share {
            Some(_) => most,
            None => config.min_fetch.get(),
        };
        // Not of the whole range: what was kept would come twice.
        for gap in &missing {
            pieces.extend(fetcher.cached(gap).await);
        }
        pieces.sort_by_key(|piece| piece.at);
        let gaps = plan::gaps(&range, pieces.iter().map(Piece::range));
        let fetched = fetch_gaps(fetcher, &gaps, grid).await?;
        let wanted = |gap: &Range<u64>| {
            fetched
                .iter()
                .filter_map(|piece| piece.within(gap))
                .collect::<Vec<_>>()
        };
        pieces.extend(gaps.iter().flat_map(wanted));
        if let Some(share) = share.filter(|_| !fetched.is_empty()) {
            *self.kept.lock() = Some(Kept {
                pin: Arc::clone(&fetcher.pin),
                pieces: fetched,
                _share: share,
            });
        }
        pieces.sort_by_key(|piece| piece.at);
        let whole = plan::gaps(&range, pieces.iter().map(Piece::range)).is_empty();
        debug_assert!(whole, "gaps were fetched");
        Ok(join(pieces.into_iter().map(|piece| piece.bytes).collect()))
    }

    /// What was kept of a range, in order.
    fn kept(&self, pin: &Arc<OpenContent>, range: &Range<u64>) -> Vec<Piece> {
        let kept = self.kept.lock();
        let Some(kept) = kept.as_ref().filter(|kept| Arc::ptr_eq(&kept.pin, pin)) else {
            return Vec::new();
        };
        let found = kept.pieces.iter().filter_map(|piece| piece.within(range));
        found.collect()
    }
}

/// Fetches the gaps of a range, and what lies around them on the grid.
async fn fetch_gaps(fetcher: &Fetcher, gaps: &[Range<u64>], grid: u64) -> Result<Vec<Piece>> {
    // Nothing behind the last block of the range is asked for.
    let wide = plan::widen(gaps, grid, fetcher.pin.length());
    let reads = futures::stream::iter(wide).map(|wide| async move {
        let pieces = fetcher.cold(wide).await?;
        pieces.try_collect::<Vec<Piece>>().await
    });
    let fetched: Vec<Vec<Piece>> = reads.buffered(GAPS_AT_ONCE).try_collect().await?;
    Ok(fetched.into_iter().flatten().collect())
}

/// One run of bytes; copies only where there are several.
fn join(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 {
        return pieces.swap_remove(0);
    }
    let mut whole = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
    for piece in pieces {
        whole.extend_from_slice(&piece);
    }
    whole.freeze()
}

#[async_trait]
impl FileReader for Reader {
    fn status(&self) -> Arc<FileStatus> {
        Arc::clone(&self.0.pinned.lock().pin.status)
    }

    async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes> {
        let read = self.0.read_at(offset, length).await;
        read.map_err(|error| error.at(&self.status().path).during("read"))
    }

    fn stream(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        let path = self.status().path.clone();
        stream::stream(Arc::clone(&self.0), range)
            .map_err(move |error| error.at(&path).during("read"))
            .boxed()
    }

    fn stats(&self) -> ReadStats {
        self.0.counters.snapshot()
    }
}
