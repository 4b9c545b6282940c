//! The read handle of an open file: random reads, prefetch for sequential access, and version
//! pinning.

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
use tokio::time::Instant;
use tracing::{Instrument as _, Span};

use super::fetch::{Fetcher, Piece};
use super::open_content::{Counters, OpenContent};
use super::plan::{self, AccessPattern};
use super::stream;
use crate::error::{FsError, Result};
use crate::fs::{FileReader, OpenOptions, ReadStats, StatOptions};
use crate::namespace::SyncPolicy;
use crate::read::ReadPath;
use crate::telemetry::timing;
use crate::ufs_sync::UfsSync;

/// The maximum number of concurrent store requests for one `read_at` call.
const GAP_FETCH_CONCURRENCY: usize = 4;
/// The maximum number of bytes that a handle prefetches and buffers for sequential `read_at` calls,
/// unless `read.min_fetch` is larger.
const MAX_PREFETCH_BYTES: u64 = 4 << 20;
/// How often a handle switches to a newer version, if each is replaced before it can be read.
const MAX_VERSION_SWITCHES: u32 = 8;

impl ReadPath {
    /// Opens a file for reading.
    pub(crate) async fn open(
        self: &Arc<Self>,
        path: &FsPath,
        options: OpenOptions,
    ) -> Result<Reader> {
        let lookup = StatOptions::new()
            .stale_ok(options.stale_ok)
            .current(options.current)
            .resolve_headers(options.resolve_headers);
        let started = Instant::now();
        let mut has_requested_headers = false;
        let has_explicit_version = options.version.is_some();
        let status = match options.version {
            Some(version) if options.resolve_headers && version.headers.is_none() => {
                self.with_headers(&version, lookup).await?
            }
            Some(version) => FileStatus::clone(&version),
            None => {
                let found = self.namespace.stat_with(path, &lookup).await?;
                has_requested_headers = found.has_requested_headers;
                found.status
            }
        };
        if has_explicit_version && let Some(mount) = status.mount {
            // The path was not looked up, so check that its mount still exists. This does not wait
            // for the metadata service if the mount is cached.
            self.mounts.check_still_mounted(mount).await?;
        }
        let was_just_checked = || {
            !has_explicit_version
                && (has_requested_headers || UfsSync::synced_within(&status, started.elapsed()))
        };
        let is_confirmed = options.revalidate && was_just_checked();
        let content = OpenContent::new(self, status).await?;
        if is_confirmed {
            content.confirm();
        }
        let mut pinned = Pinned::new(content);
        pinned.revalidates = options.revalidate;
        pinned.trusts_cache = !options.current;
        if has_explicit_version {
            // A caller that specifies a version must never get another one.
            pinned.switches_left = 0;
        }
        let counters = Counters {
            is_prefetch: options.prefetch,
            ..Counters::default()
        };
        Ok(self.reader(pinned, counters))
    }

    /// Returns `version` with its headers. Fails with `Stale` if they can no longer be determined.
    async fn with_headers(&self, version: &FileStatus, lookup: StatOptions) -> Result<FileStatus> {
        let mut status = version.clone();
        self.ufs_sync.complete_from_reads(&mut status, true);
        if status.headers.is_some() {
            return Ok(status);
        }
        let path = &version.path;
        let current = self
            .namespace
            .stat_with(path, &lookup.current(true))
            .await?;
        if current.status.content_id() != version.content_id() {
            let message = "the file was replaced, so the headers of the requested version are \
                           unknown; open it again";
            return Err(FsError::on(ErrorKind::Stale, path, message));
        }
        Ok(current.status)
    }

    /// Opens the version of a file that `status` describes. The first read switches to the current
    /// version if this one no longer exists.
    pub(super) async fn open_status(self: &Arc<Self>, status: FileStatus) -> Result<Reader> {
        let pinned = Pinned::new(OpenContent::new(self, status).await?);
        Ok(self.reader(pinned, Counters::default()))
    }

    fn reader(self: &Arc<Self>, pinned: Pinned, counters: Counters) -> Reader {
        Reader(Arc::new(Handle {
            read_path: Arc::clone(self),
            pinned: Mutex::new(pinned),
            reopening: AsyncMutex::default(),
            counters: Arc::new(counters),
            pattern: Mutex::default(),
            prefetched: Mutex::default(),
        }))
    }
}

/// A file that is open for reading.
#[derive(derive_more::Debug)]
#[debug("Reader {{ path: {:?}, .. }}", self.provisional_status().path.as_str())]
pub(crate) struct Reader(Arc<Handle>);

/// The state that a reader shares with its streams.
#[derive(Debug)]
pub(crate) struct Handle {
    pub(super) read_path: Arc<ReadPath>,
    pinned: Mutex<Pinned>,
    /// Serializes reopening, so that all reads that failed with `Stale` share one lookup of the
    /// current version.
    reopening: AsyncMutex<()>,
    counters: Arc<Counters>,
    pattern: Mutex<AccessPattern>,
    /// The data that a sequential read prefetched beyond its requested range.
    prefetched: Mutex<Option<Prefetched>>,
}

/// The file version that a handle reads. One lock protects both the version and the flag that makes
/// it final when its size or its first bytes are returned, so that concurrent reads all see the same version
/// (guarantee R1).
#[derive(Debug)]
struct Pinned {
    content: Arc<OpenContent>,
    /// Whether the caller has received the status or any bytes. From then on, the content cannot
    /// change.
    revealed: bool,
    /// Whether the version has to be confirmed before it is revealed (guarantee R9).
    revalidates: bool,
    /// Whether a fully cached version needs no such confirmation.
    trusts_cache: bool,
    /// How many more times the handle may switch to a newer version before it is revealed.
    switches_left: u32,
    /// Whether the store has reported that it has no noncurrent version with the content.
    is_lost: bool,
}

impl Pinned {
    fn new(content: OpenContent) -> Self {
        Self {
            content: Arc::new(content),
            revealed: false,
            revalidates: false,
            trusts_cache: true,
            switches_left: MAX_VERSION_SWITCHES,
            is_lost: false,
        }
    }
}

/// Prefetched data of one version, which the next read is likely to need.
#[derive(Debug)]
struct Prefetched {
    content: Arc<OpenContent>,
    pieces: Vec<Piece>,
    _permit: OwnedSemaphorePermit,
}

impl Handle {
    pub(crate) fn fetcher(&self) -> Fetcher {
        Fetcher {
            read_path: Arc::clone(&self.read_path),
            content: Arc::clone(&self.pinned.lock().content),
            counters: Arc::clone(&self.counters),
            stream: None,
        }
    }

    /// Returns whether `length` bytes that `fetcher` has read may be returned to the caller, and if
    /// so fixes the handle to that version permanently. Returns `false` if a concurrent read has
    /// since reopened the handle. Fails with `Stale` if the version fails its revalidation.
    pub(crate) async fn commit_version(&self, fetcher: &Fetcher, length: usize) -> Result<bool> {
        let content = &fetcher.content;
        let needs_check = {
            let pinned = self.pinned.lock();
            pinned.revalidates && !pinned.revealed && !content.is_confirmed()
        };
        let trusts_cache = || self.pinned.lock().trusts_cache;
        // A read of the whole file leaves nothing that could be missing later.
        if needs_check && ((length as u64) < content.length() || !trusts_cache()) {
            let trusts_cache = trusts_cache();
            let fetcher = fetcher.clone();
            let check = async move {
                let cache = &fetcher.read_path.cache;
                if trusts_cache && cache.is_fully_cached(&fetcher.content.status).await {
                    return Ok(());
                }
                fetcher.check_version().await
            };
            self.read_path.tasks.call(Box::pin(check)).await?;
        }
        let mut pinned = self.pinned.lock();
        let is_current = Arc::ptr_eq(&pinned.content, content);
        pinned.revealed |= is_current;
        Ok(is_current)
    }

    /// Handles a failed read of `content`. Returns `true` if the read should be retried with a new
    /// [`fetcher`](Self::fetcher).
    ///
    /// After a `Stale` error, a handle that has revealed nothing switches to the current version.
    /// Any other continues with its own version, if a versioned bucket has retained that.
    pub(crate) async fn reopen(
        self: &Arc<Self>,
        error: &FsError,
        content: &Arc<OpenContent>,
    ) -> Result<bool> {
        if error.kind() != ErrorKind::Stale {
            return Ok(false);
        }
        let handle = Arc::clone(self);
        let stale = Arc::clone(content);
        let reopen = async move {
            let _guard = handle.reopening.lock().await;
            if !Arc::ptr_eq(&handle.pinned.lock().content, &stale) {
                return Ok(true);
            }
            Ok(handle.switch_to_current(&stale).await? || handle.switch_to_noncurrent().await?)
        };
        self.read_path.tasks.call(Box::pin(reopen)).await
    }

    /// Pins the version that has replaced `stale`, unless the handle may not change its version.
    async fn switch_to_current(&self, stale: &OpenContent) -> Result<bool> {
        {
            let pinned = self.pinned.lock();
            if pinned.revealed || pinned.switches_left == 0 {
                return Ok(false);
            }
        }
        let current = self.open_current(&stale.status).await;
        let mut pinned = self.pinned.lock();
        if pinned.revealed {
            return Ok(false);
        }
        let current = current?;
        // One retry is enough if the namespace has the same version, for example in a new mount.
        let is_same = current.content_id == stale.content_id;
        pinned.switches_left = if is_same { 0 } else { pinned.switches_left - 1 };
        pinned.content = Arc::new(current);
        Ok(true)
    }

    /// Opens the version at the path of `stale`. The failed read has refreshed that entry.
    async fn open_current(&self, stale: &FileStatus) -> Result<OpenContent> {
        let namespace = &self.read_path.namespace;
        let path = &stale.path;
        let policy = SyncPolicy::IfExpired;
        let status = if stale.headers.is_some() {
            namespace.stat_with_headers(path, policy, &[]).await?
        } else {
            namespace.stat(path, policy).await?
        };
        OpenContent::new(&self.read_path, status).await
    }

    /// Makes a handle that has revealed its version read it as a noncurrent one. Returns `false` if
    /// the store does not have that.
    async fn switch_to_noncurrent(&self) -> Result<bool> {
        let noncurrent = {
            let pinned = self.pinned.lock();
            let may_exist = pinned.revealed && !pinned.is_lost;
            pinned.content.to_noncurrent().filter(|_| may_exist)
        };
        let Some(noncurrent) = noncurrent else {
            return Ok(false);
        };
        let fetcher = Fetcher {
            content: Arc::new(noncurrent),
            ..self.fetcher()
        };
        fetcher.check_mount().await?;
        match fetcher.check_version().await {
            Ok(()) => {
                self.pinned.lock().content = fetcher.content;
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::Stale => {
                self.pinned.lock().is_lost = true;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    async fn read_at(self: &Arc<Self>, offset: u64, length: usize) -> Result<Bytes> {
        loop {
            let fetcher = self.fetcher();
            let size = fetcher.content.length();
            let range = offset.min(size)..offset.saturating_add(length as u64).min(size);
            // A larger range is read as a stream, which measures each of its segments.
            let span = if range.end - range.start <= self.read_path.config.whole_object.get() {
                timing::read(&fetcher.content.status.path, range.clone())
            } else {
                Span::none()
            };
            let read = async {
                let bytes = self.read_pinned(&fetcher, range).await?;
                let is_current = self.commit_version(&fetcher, bytes.len()).await?;
                Ok(is_current.then_some(bytes))
            };
            match read.instrument(span).await {
                Ok(Some(bytes)) => return Ok(bytes),
                Ok(None) => {}
                Err(error) => {
                    if !self.reopen(&error, &fetcher.content).await? {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn read_pinned(self: &Arc<Self>, fetcher: &Fetcher, range: Range<u64>) -> Result<Bytes> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let config = &self.read_path.config;
        if range.end - range.start > config.whole_object.get() {
            let pieces = stream::stream(Arc::clone(self), range);
            let pieces: Vec<Bytes> = pieces.try_collect().await?;
            return Ok(concat(pieces));
        }
        fetcher.check_mount().await?;
        let is_sequential = self.pattern.lock().record_read(&range);
        let mut pieces = self.prefetched_pieces(&fetcher.content, &range);
        let missing = plan::gaps(&range, pieces.iter().map(Piece::range));
        if missing.is_empty() {
            return Ok(concat(
                pieces.into_iter().map(|piece| piece.bytes).collect(),
            ));
        }
        // Sequential reads prefetch beyond the range. The extra data is buffered here, so the next
        // read does not depend on a node having cached it.
        let prefetch_bytes = config
            .min_fetch
            .get()
            .max(fetcher.content.block_size.bytes().min(MAX_PREFETCH_BYTES));
        let permit = is_sequential
            .then(|| self.read_path.cache.try_reserve_prefetch(prefetch_bytes))
            .flatten();
        // Query only the gaps, so that prefetched data is not read twice.
        for gap in &missing {
            pieces.extend(fetcher.read_cached(gap).await);
        }
        pieces.sort_by_key(|piece| piece.offset);
        let gaps = plan::gaps(&range, pieces.iter().map(Piece::range));
        let alignment = match permit {
            Some(_) => prefetch_bytes,
            None if fetcher.may_fill() => config.min_fetch.get(),
            // Fetch only the requested bytes, because this client can neither cache nor buffer
            // more.
            None => 1,
        };
        let fetched = fetch_gaps(fetcher, &gaps, alignment).await?;
        let wanted = |gap: &Range<u64>| {
            fetched
                .iter()
                .filter_map(|piece| piece.within(gap))
                .collect::<Vec<_>>()
        };
        pieces.extend(gaps.iter().flat_map(wanted));
        if let Some(permit) = permit.filter(|_| !fetched.is_empty()) {
            *self.prefetched.lock() = Some(Prefetched {
                content: Arc::clone(&fetcher.content),
                pieces: fetched,
                _permit: permit,
            });
        }
        pieces.sort_by_key(|piece| piece.offset);
        let is_complete = plan::gaps(&range, pieces.iter().map(Piece::range)).is_empty();
        debug_assert!(is_complete, "all gaps should have been fetched");
        Ok(concat(
            pieces.into_iter().map(|piece| piece.bytes).collect(),
        ))
    }

    /// Returns the prefetched pieces of `content` that are within `range`, in order.
    fn prefetched_pieces(&self, content: &Arc<OpenContent>, range: &Range<u64>) -> Vec<Piece> {
        let prefetched = self.prefetched.lock();
        let Some(prefetched) = prefetched
            .as_ref()
            .filter(|prefetched| Arc::ptr_eq(&prefetched.content, content))
        else {
            return Vec::new();
        };
        let found = prefetched
            .pieces
            .iter()
            .filter_map(|piece| piece.within(range));
        found.collect()
    }
}

/// Reads a whole file into memory. Fails with `NoSpace` if the memory cannot be allocated.
pub(crate) async fn read_to_end(reader: &dyn FileReader) -> Result<Vec<u8>> {
    let mut chunks = reader.stream(0..u64::MAX);
    let mut contents = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        // The version, and so the size, is final only after the first chunk.
        if contents.is_empty() {
            let status = reader.status();
            let size = usize::try_from(status.size).unwrap_or(usize::MAX);
            if contents.try_reserve_exact(size).is_err() {
                let message = format!(
                    "its {} bytes do not fit in memory; open the file and read it in parts",
                    status.size
                );
                let error = FsError::on(ErrorKind::NoSpace, &status.path, message);
                return Err(error.during("read"));
            }
        }
        contents.extend_from_slice(&chunk);
    }
    Ok(contents)
}

/// Fetches the `gaps` left by a cache miss, each widened to multiples of `alignment`.
async fn fetch_gaps(fetcher: &Fetcher, gaps: &[Range<u64>], alignment: u64) -> Result<Vec<Piece>> {
    // Nothing after the last block of the range is requested.
    let widened = plan::widen(gaps, alignment, fetcher.content.length());
    let reads = futures::stream::iter(widened).map(|widened| async move {
        let pieces = fetcher.read_after_cache_miss(widened).await?;
        pieces.try_collect::<Vec<Piece>>().await
    });
    let fetched: Vec<Vec<Piece>> = reads.buffered(GAP_FETCH_CONCURRENCY).try_collect().await?;
    Ok(fetched.into_iter().flatten().collect())
}

/// Concatenates `pieces`. Copies only if there is more than one.
fn concat(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 {
        return pieces.swap_remove(0);
    }
    let mut buffer = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
    for piece in pieces {
        buffer.extend_from_slice(&piece);
    }
    buffer.freeze()
}

#[async_trait]
impl FileReader for Reader {
    fn status(&self) -> Arc<FileStatus> {
        let mut pinned = self.0.pinned.lock();
        pinned.revealed = true;
        Arc::clone(&pinned.content.status)
    }

    fn provisional_status(&self) -> Arc<FileStatus> {
        Arc::clone(&self.0.pinned.lock().content.status)
    }

    async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes> {
        let handle = Arc::clone(&self.0);
        let read = Box::pin(async move { handle.read_at(offset, length).await });
        let read = self.0.read_path.tasks.call(read).await;
        read.map_err(|error| error.at(&self.provisional_status().path).during("read"))
    }

    fn stream(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        let path = self.provisional_status().path.clone();
        stream::stream(Arc::clone(&self.0), range)
            .map_err(move |error| error.at(&path).during("read"))
            .boxed()
    }

    fn stats(&self) -> ReadStats {
        self.0.counters.snapshot()
    }
}
