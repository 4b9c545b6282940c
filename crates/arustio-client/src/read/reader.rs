//! The read handle of an open file: positional reads and version pinning.

mod stream;

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::{
    FileReader, FirstRead, Freshness, LookupUse, OpenOptions, ReadStats, StatOptions,
};
use arustio_client_core::runtime::tasks::inline_calls;
use arustio_client_core::telemetry::miss_log::FileMiss;
use arustio_types::meta::FileStatus;
use arustio_types::{ErrorKind, FsPath};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use super::ahead::ReadAhead;
use super::fetch::Fetcher;
use super::on_demand::concat;
use super::open_content::{Counters, OpenContent};
use crate::read::{LinkPolicy, ReadPath};
use crate::sync::found::{FoundEntry, Wanted};

/// The sizes of the files that `read_to_end` reads on demand, so that each takes one store request
/// even if the read-ahead budget is exhausted. A stream does the same for a smaller file.
const SINGLE_READ_BYTES: RangeInclusive<u64> = (256 << 10) + 1..=16 << 20;
/// How often a handle switches to a newer version, if each is replaced before it can be read.
const MAX_VERSION_SWITCHES: u32 = 8;

impl ReadPath {
    /// Opens a file for reading.
    pub(crate) async fn open(
        self: &Arc<Self>,
        path: &FsPath,
        options: OpenOptions,
    ) -> Result<Reader> {
        if let Some(version) = &options.version {
            let mut found = FoundEntry::from(FileStatus::clone(version));
            found.pending_check = options.checks_version.then_some(Freshness::Normal);
            return self.open_version(found, &options).await;
        }
        let mut lookup = StatOptions::new()
            .freshness(options.freshness)
            .resolve_headers(options.resolve_headers)
            .follow_links(options.follow_links);
        lookup.usage = LookupUse::Open;
        lookup.defers_check = options.revalidate || options.first_read != FirstRead::Unknown;
        let found = self
            .lookup
            .find(path, &lookup, Wanted::File(options.first_read));
        let mut pinned = self.pin(found.await?, &options).await?;
        pinned.follows_links = options.follow_links;
        Ok(self.reader(pinned))
    }

    /// Opens exactly the version that an earlier lookup has found.
    pub(crate) async fn open_version(
        self: &Arc<Self>,
        mut found: FoundEntry,
        options: &OpenOptions,
    ) -> Result<Reader> {
        if options.resolve_headers && found.status.headers.is_none() {
            found.status = self.with_headers(&found.status).await?;
        }
        if let Some(mount) = found.status.mount {
            // This does not wait for the metadata service if the mount is cached.
            self.mounts.check_still_mounted(mount).await?;
        }
        let mut pinned = self.pin(found, options).await?;
        pinned.switches_left = 0;
        Ok(self.reader(pinned))
    }

    async fn pin(&self, found: FoundEntry, options: &OpenOptions) -> Result<Pinned> {
        let mut content = OpenContent::new(self, found.status).await?;
        content.lookup_body = found.body;
        self.audit_open(&content.status).await?;
        let mut pinned = Pinned::new(content);
        pinned.revalidates = options.revalidate;
        pinned.pending_check = found.pending_check;
        pinned.trusts_cache = options.freshness < Freshness::Strict;
        if found.is_checked {
            pinned.content.confirm();
        }
        Ok(pinned)
    }

    /// Records in the audit log that this client reads the file `status`, if its mount has
    /// `audit_opens`. The caller must not read the file if this fails.
    pub(crate) async fn audit_open(&self, status: &FileStatus) -> Result<()> {
        if let Some(mount) = status.mount
            && self.mounts.mounted(mount).await?.entry.spec.audits_opens()
        {
            self.metadata.record_open(mount, &status.path).await?;
        }
        Ok(())
    }

    /// Returns `version` with its headers. Fails with `Stale` if they can no longer be determined.
    async fn with_headers(&self, version: &FileStatus) -> Result<FileStatus> {
        let mut status = version.clone();
        self.read_headers.complete_from_reads(&mut status, true);
        if status.headers.is_some() {
            return Ok(status);
        }
        let path = &version.path;
        let options = StatOptions::new()
            .freshness(Freshness::Recent)
            .resolve_headers(true);
        let current = self.lookup.find(path, &options, Wanted::Any).await?;
        if current.status.content_id() != version.content_id() {
            let message = "the file was replaced, so the headers of the requested version are \
                           unknown; open it again";
            return Err(FsError::on(ErrorKind::Stale, path, message));
        }
        Ok(current.status)
    }

    /// Opens the version of a file that `status` describes. The first read switches to the current
    /// version if this one no longer exists.
    pub(super) async fn open_status(
        self: &Arc<Self>,
        status: FileStatus,
        links: LinkPolicy,
        needs_check: bool,
    ) -> Result<Reader> {
        let mut pinned = Pinned::new(OpenContent::new(self, status).await?);
        pinned.pending_check = needs_check.then_some(Freshness::Normal);
        pinned.follows_links = links == LinkPolicy::Follow;
        Ok(self.reader(pinned))
    }

    fn reader(self: &Arc<Self>, pinned: Pinned) -> Reader {
        Reader(Arc::new(Handle {
            read_path: Arc::clone(self),
            pinned: Mutex::new(pinned),
            reopening: AsyncMutex::default(),
            counters: Arc::default(),
            ahead: Mutex::default(),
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
    /// The read-ahead for positional reads. Locked before `pinned`.
    ahead: Mutex<Option<Arc<ReadAhead>>>,
}

/// The file version that a handle reads. One lock protects both the version and the flag that makes
/// it final when its size or its first bytes are returned, so that concurrent reads all see the
/// same version.
#[derive(Debug)]
struct Pinned {
    content: Arc<OpenContent>,
    /// Whether the caller has received the status or any bytes. From then on, the content cannot
    /// change.
    revealed: bool,
    /// See [`FoundEntry::pending_check`].
    pending_check: Option<Freshness>,
    /// Whether the version has to be confirmed before it is revealed.
    revalidates: bool,
    /// Whether a fully cached version needs no such confirmation.
    trusts_cache: bool,
    /// Whether the handle switches to the target if its file turns out to be a symbolic link.
    follows_links: bool,
    /// How many more times the handle may switch to a newer version before it is revealed.
    switches_left: u32,
    /// Whether the store has reported that it has no noncurrent version with the content.
    is_lost: bool,
    /// The number of bytes that the application has read.
    consumed_bytes: u64,
}

impl Pinned {
    fn new(content: OpenContent) -> Self {
        Self {
            content: Arc::new(content),
            revealed: false,
            revalidates: false,
            pending_check: None,
            trusts_cache: true,
            follows_links: false,
            switches_left: MAX_VERSION_SWITCHES,
            is_lost: false,
            consumed_bytes: 0,
        }
    }
}

impl Handle {
    pub(crate) fn fetcher(&self) -> Fetcher {
        Fetcher {
            read_path: Arc::clone(&self.read_path),
            content: Arc::clone(&self.pinned.lock().content),
            counters: Arc::clone(&self.counters),
            lane: None,
        }
    }

    /// Returns whether `length` bytes that `fetcher` has read may be returned to the caller, and if
    /// so fixes the handle to that version permanently. Returns `false` if a concurrent read has
    /// since reopened the handle. Fails with `Stale` if the version fails its revalidation, or is a
    /// symbolic link that the handle has to follow.
    pub(crate) async fn commit_version(&self, fetcher: &Fetcher, length: usize) -> Result<bool> {
        let content = &fetcher.content;
        if content.status.maybe_link && self.is_link_to_follow(&content.status).await? {
            return Err(content.stale_error());
        }
        self.run_pending_check(content).await?;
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

    /// Runs the check that the lookup has deferred, unless the read has reached the store. Fails with
    /// `Stale` if an open would not return `content`.
    async fn run_pending_check(&self, content: &Arc<OpenContent>) -> Result<()> {
        let Some(freshness) = self.pinned.lock().pending_check else {
            return Ok(());
        };
        if !content.is_confirmed() {
            let lookup = Arc::clone(&self.read_path.lookup);
            let path = content.status.path.clone();
            let check = async move {
                let options = StatOptions::new().freshness(freshness);
                lookup
                    .find(&path, &options, Wanted::File(FirstRead::Unknown))
                    .await
            };
            match self.read_path.tasks.call(Box::pin(check)).await {
                Ok(found) if found.status.content_id() != Some(content.content_id) => {
                    return Err(content.stale_error());
                }
                Ok(found) if found.is_checked => content.confirm(),
                Ok(_) => {}
                Err(error) if is_not_found(&error) => return Err(content.stale_error()),
                Err(error) => return Err(error),
            }
        }
        self.pinned.lock().pending_check = None;
        Ok(())
    }

    /// Returns whether the handle has to follow `file`, which was known only from a listing when it
    /// was opened. Checking after the read spares a regular file a `HEAD`.
    async fn is_link_to_follow(&self, file: &FileStatus) -> Result<bool> {
        {
            let pinned = self.pinned.lock();
            if !pinned.follows_links || pinned.revealed {
                return Ok(false);
            }
        }
        let mut file = file.clone();
        let read_path = &self.read_path;
        read_path.read_headers.complete_from_reads(&mut file, false);
        if !file.maybe_link {
            return Ok(false);
        }
        let lookup = Arc::clone(&read_path.lookup);
        let check = async move { lookup.turns_out_to_be_link(&file).await };
        read_path.tasks.call(Box::pin(check)).await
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
        // The failed read has checked the store.
        pinned.pending_check = None;
        Ok(true)
    }

    /// Opens the version at the path of `stale`. The failed read has refreshed that entry.
    async fn open_current(&self, stale: &FileStatus) -> Result<OpenContent> {
        let lookup = &self.read_path.lookup;
        let path = &stale.path;
        let freshness = Freshness::Recent;
        let has_headers = stale.headers.is_some();
        let mut status = if has_headers {
            lookup.stat_with_headers(path, freshness, &[]).await?
        } else {
            lookup.stat(path, freshness).await?
        };
        if status.is_link() && self.pinned.lock().follows_links {
            let options = StatOptions::new().resolve_headers(has_headers);
            status = lookup.follow_links(path, &options).await?.status;
            self.read_path.audit_open(&status).await?;
        }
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

    /// Counts `length` bytes that the application has read. Logs a miss when they add up to the
    /// file's size, unless all were cached.
    fn consume(&self, length: usize) {
        let mut pinned = self.pinned.lock();
        let size = pinned.content.length();
        let was_partial = pinned.consumed_bytes < size;
        pinned.consumed_bytes += length as u64;
        let bytes = self.counters.snapshot().ufs_bytes.min(size);
        if was_partial && pinned.consumed_bytes >= size && bytes > 0 && self.read_path.config.cache
        {
            self.read_path.misses.record(FileMiss {
                mount: pinned.content.mounted.id(),
                path: pinned.content.status.path.clone(),
                bytes,
                read_at: Instant::now(),
            });
        }
    }

    /// Returns the read-ahead for positional reads of the pinned version.
    fn read_ahead(&self) -> Arc<ReadAhead> {
        let mut ahead = self.ahead.lock();
        ahead.take_if(|ahead| !Arc::ptr_eq(&ahead.fetcher.content, &self.pinned.lock().content));
        Arc::clone(ahead.get_or_insert_with(|| ReadAhead::detecting(self.fetcher())))
    }

    async fn read_at(self: &Arc<Self>, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        loop {
            let ahead = self.read_ahead();
            let fetcher = &ahead.fetcher;
            let size = fetcher.content.length();
            let range = offset.min(size)..offset.saturating_add(length as u64).min(size);
            let read = async {
                let buffers = if range.is_empty() {
                    Vec::new()
                } else {
                    ahead.read(range).await?
                };
                let length = buffers.iter().map(Bytes::len).sum();
                let is_current = self.commit_version(fetcher, length).await?;
                Ok(is_current.then_some(buffers))
            };
            match read.await {
                Ok(Some(buffers)) => return Ok(buffers),
                Ok(None) => {}
                Err(error) => {
                    if !self.reopen(&error, &fetcher.content).await? {
                        return Err(error);
                    }
                }
            }
        }
    }
}

/// Reads a whole file into memory. Fails with `NoSpace` if the memory cannot be allocated.
pub(crate) async fn read_to_end(reader: &dyn FileReader) -> Result<Vec<u8>> {
    let size = reader.provisional_status().size;
    let mut head = Vec::new();
    if SINGLE_READ_BYTES.contains(&size) {
        head = reader.read_buffers_at(0, size as usize).await?;
    }
    let offset = head.iter().map(|chunk| chunk.len() as u64).sum();
    let head = futures::stream::iter(head).map(Ok);
    let mut chunks = head.chain(reader.stream(offset..u64::MAX));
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

impl Reader {
    /// Reads a range without counting it as read by the application.
    async fn read_uncounted(&self, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        let handle = Arc::clone(&self.0);
        let read = inline_calls(async move { handle.read_at(offset, length).await });
        let read = self.0.read_path.tasks.call(Box::pin(read)).await;
        read.map_err(|error| error.at(&self.provisional_status().path).during("read"))
    }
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
        self.read_buffers_at(offset, length).await.map(concat)
    }

    async fn read_buffers_at(&self, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        let buffers = self.read_uncounted(offset, length).await?;
        self.0.consume(buffers.iter().map(Bytes::len).sum());
        Ok(buffers)
    }

    async fn peek(&self, length: usize) -> Result<Bytes> {
        self.read_uncounted(0, length).await.map(concat)
    }

    fn consume(&self, length: usize) {
        self.0.consume(length);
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
