//! Reads stored versions: from the read cache if they are there, otherwise through a [`Reader`].
//!
//! The client follows renames and appends, which replace the object that a reader was opened for.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ErrorKind, FsError, OpenOptions};
use arustio_types::meta::FileStatus;
use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::time::{sleep, timeout};

use crate::budget::Budget;
use crate::cache_dir::read_at;
use crate::errno::{disk_error, disk_full};
use crate::inode::Inode;
use crate::locks::NameLocks;
use crate::namespace::Namespace;
use crate::read_cache::{FileKey, ReadCache};
use crate::reader::Reader;
use crate::retry::{Retry, should_retry};

/// Before `unlink` or `rename` deletes the object of an open file, the file is downloaded so that
/// it stays readable. This is the timeout for that download.
const PRESERVE_TIMEOUT: Duration = Duration::from_secs(15);
/// While an open file is downloaded before its deletion, this is the interval between checks that
/// the file is still open.
const OPEN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const LOCAL_COPY_BYTES: u64 = 1 << 20;

/// Whether the caller holds the lock that orders operations on the inode's directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameLock {
    Held,
    NotHeld,
}

/// The read path of a mount.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) locks: Arc<NameLocks>,
    pub(crate) cache: Arc<ReadCache>,
    /// Whether files that are read completely are copied into `cache`.
    pub(crate) caches_reads: bool,
    pub(crate) memory: Arc<Budget>,
}

/// Returns whether `error` means that the version is no longer in the store.
pub(crate) fn is_gone(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound)
}

impl Contents {
    /// Reads `range` of `version`, up to its end.
    pub(crate) async fn read(
        &self,
        inode: &Inode,
        version: &Arc<FileStatus>,
        range: Range<u64>,
    ) -> Result<Vec<Bytes>, FsError> {
        let range = range.start..range.end.min(version.size);
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let mut retry = self.namespace.retry();
        loop {
            if let Some(bytes) = read_cached(inode, version, &range) {
                self.namespace.fs.record_local_read(version, range);
                return Ok(vec![bytes]);
            }
            let reader = self.reader(inode, version).await?;
            let error = match reader.read(range.clone()).await {
                Ok(buffers) => return Ok(buffers),
                Err(error) => error,
            };
            self.recover(inode, &reader, error, NameLock::NotHeld, &mut retry)
                .await?;
        }
    }

    /// Fetches the start of a file that is being opened, or all of a small one.
    pub(crate) async fn fetch_head(
        &self,
        inode: &Inode,
        version: &Arc<FileStatus>,
    ) -> Result<(), FsError> {
        let mut retry = self.namespace.retry();
        loop {
            let reader = self.reader(inode, version).await?;
            let Err(error) = reader.fetch_head().await else {
                return Ok(());
            };
            self.recover(inode, &reader, error, NameLock::NotHeld, &mut retry)
                .await?;
            if inode.io().cached.is_some() {
                return Ok(());
            }
        }
    }

    /// Fetches the start of a file like [`fetch_head`](Self::fetch_head), and fails with `Stale` unless
    /// an open would return `version`. Returns `false` and does nothing if the inode has a reader.
    pub(crate) async fn fetch_current_head(
        &self,
        inode: &Inode,
        version: &Arc<FileStatus>,
    ) -> Result<bool, FsError> {
        if inode.io().reader.is_some() {
            return Ok(false);
        }
        let mut options = OpenOptions::new().version(Arc::clone(version));
        options.checks_version = true;
        let reader = self.open_with(version, options).await?;
        self.namespace.retry().run(|| reader.fetch_head()).await?;
        inode.io().reader.get_or_insert(reader);
        Ok(true)
    }

    /// Passes `range` of `version` to `sink` in order, as offsets and buffers. `lock` is whether
    /// the caller holds the lock of the inode's directory entry.
    pub(crate) async fn copy(
        &self,
        inode: &Inode,
        version: &Arc<FileStatus>,
        mut range: Range<u64>,
        lock: NameLock,
        mut sink: impl FnMut(u64, Bytes) -> Result<(), FsError>,
    ) -> Result<(), FsError> {
        let mut retry = self.namespace.retry();
        while !range.is_empty() {
            let next = range.start..range.end.min(range.start + LOCAL_COPY_BYTES);
            if let Some(bytes) = read_cached(inode, version, &next) {
                sink(range.start, bytes)?;
                self.namespace.record_progress();
                range.start = next.end;
                continue;
            }
            let reader = self.reader(inode, version).await?;
            let mut stream = reader.stream(range.clone());
            loop {
                match stream.try_next().await {
                    Ok(Some(bytes)) => {
                        let offset = range.start;
                        range.start += bytes.len() as u64;
                        sink(offset, bytes)?;
                        self.namespace.record_progress();
                        retry = self.namespace.retry();
                    }
                    Ok(None) => return Ok(()),
                    Err(error) => {
                        break self
                            .recover(inode, &reader, error, lock, &mut retry)
                            .await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Downloads an open file before this mount deletes its object, so that its handles keep
    /// working. The caller holds the lock of the file's directory entry. Returns `false` if the
    /// download was needed and failed.
    pub(crate) async fn preserve(&self, inode: &Inode) -> bool {
        let needed = match inode.staging() {
            Some(staging) => {
                let state = staging.state();
                state.base().filter(|_| state.local_from() > 0).cloned()
            }
            None => inode.version(),
        };
        let Some(version) = needed.filter(|version| version.size > 0 && inode.is_open()) else {
            return true;
        };
        if read_cached(inode, &version, &(version.size - 1..version.size)).is_some() {
            return true;
        }
        // `RELEASE` is asynchronous, so a file that was just closed may still count as open.
        let closed = async {
            while inode.is_open() {
                sleep(OPEN_CHECK_INTERVAL).await;
            }
        };
        let error = tokio::select! {
            () = closed => return true,
            result = timeout(PRESERVE_TIMEOUT, self.download(inode, &version)) => match result {
                Ok(Ok(())) => return true,
                Ok(Err(error)) if is_gone(&error) => return false,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("the download took more than {PRESERVE_TIMEOUT:?}"),
            },
        };
        let path = &version.path;
        tracing::warn!("{path} is deleted while it is open, and reading it may fail: {error}");
        false
    }

    async fn download(&self, inode: &Inode, version: &Arc<FileStatus>) -> Result<(), FsError> {
        let mut cached = self.cache.open(FileKey::of(version), version.size);
        if cached.is_none() {
            let fill = self.cache.start_fill(FileKey::of(version), version.size);
            let fill = fill.ok_or_else(disk_full)?;
            let write = |offset, bytes| fill.write(offset, &[bytes]).map_err(disk_error);
            self.copy(inode, version, 0..version.size, NameLock::Held, write)
                .await?;
            cached = Some(fill.cached.clone());
        }
        let mut io = inode.io();
        if io.handles > 0 && io.backing.is_none() {
            io.cached = cached;
        }
        Ok(())
    }

    /// Downloads the bytes that were appended to the file in the store, and adds them to the local
    /// copy that the kernel reads directly (FUSE passthrough). The caller holds the inode's open
    /// lock.
    pub(crate) async fn extend_backing(&self, inode: &Inode) -> Result<(), FsError> {
        let cached = {
            let io = inode.io();
            io.cached.clone().filter(|_| io.backing.is_some())
        };
        let (Some(mut cached), Some(version)) = (cached, inode.version()) else {
            return Ok(());
        };
        if FileKey::of(&version) != cached.id || version.size <= cached.size {
            return Ok(());
        }
        let missing = cached.size..version.size;
        let append = |_offset, bytes: Bytes| {
            self.cache.extend(&mut cached, &bytes).map_err(disk_error)?;
            inode.io().cached = Some(cached.clone());
            Ok(())
        };
        self.copy(inode, &version, missing, NameLock::NotHeld, append)
            .await
    }

    /// Returns the inode's reader, and replaces it first if it cannot serve `version`.
    async fn reader(
        &self,
        inode: &Inode,
        version: &Arc<FileStatus>,
    ) -> Result<Arc<Reader>, FsError> {
        let serves = |reader: &Arc<Reader>| {
            FileKey::of(&reader.version) == FileKey::of(version)
                && reader.version.size >= version.size
        };
        if let Some(reader) = inode.io().reader.clone().filter(serves) {
            return Ok(reader);
        }
        let reader = self.open(version).await?;
        let mut io = inode.io();
        let reader = io.reader.take().filter(serves).unwrap_or(reader);
        io.reader = Some(Arc::clone(&reader));
        Ok(reader)
    }

    async fn open(&self, version: &Arc<FileStatus>) -> Result<Arc<Reader>, FsError> {
        self.open_with(version, OpenOptions::new().version(Arc::clone(version)))
            .await
    }

    async fn open_with(
        &self,
        version: &FileStatus,
        options: OpenOptions,
    ) -> Result<Arc<Reader>, FsError> {
        let open = || self.namespace.fs.open_with(&version.path, options.clone());
        let source = self.namespace.retry().run(open).await?;
        let memory = Arc::clone(&self.memory);
        let cache = self.caches_reads.then(|| Arc::clone(&self.cache));
        Ok(Arc::new(Reader::new(source, memory, cache)))
    }

    /// Prepares the retry of a read that failed with `error`, or returns the error.
    async fn recover(
        &self,
        inode: &Inode,
        reader: &Reader,
        error: FsError,
        lock: NameLock,
        retry: &mut Retry,
    ) -> Result<(), FsError> {
        if should_retry(&error) && retry.backoff().await {
            return Ok(());
        }
        if !is_gone(&error) || retry.is_expired() {
            return Err(error);
        }
        let name = match lock {
            NameLock::Held => None,
            NameLock::NotHeld => inode.lock_shared(&self.locks).await,
        };
        let old = &reader.version;
        let Some(entry) = inode.entry() else {
            // The unlink may have preserved the file while this read was in flight.
            let io = inode.io();
            let cached = io.cached.as_ref();
            let is_preserved =
                cached.is_some_and(|c| c.id == FileKey::of(old) && c.size >= old.size);
            return if is_preserved { Ok(()) } else { Err(error) };
        };
        let current = self.namespace.stat(&entry, false).await?;
        drop(name);
        // If the entry still has this file, a pending operation has kept the client from refreshing
        // it.
        let is_pending = current.is_some_and(|current| FileKey::of(&current) == FileKey::of(old));
        if is_pending && retry.backoff().await {
            return Ok(());
        }
        Err(error)
    }
}

/// Reads `range` from the inode's file in the read cache. Any failure is a cache miss.
fn read_cached(inode: &Inode, version: &FileStatus, range: &Range<u64>) -> Option<Bytes> {
    let cached = inode.io().cached.clone();
    let cached =
        cached.filter(|cached| cached.id == FileKey::of(version) && cached.size >= range.end)?;
    let length = range.end - range.start;
    let bytes = read_at(&cached.file, range.start, length).ok();
    let bytes = bytes.filter(|bytes| bytes.len() as u64 == length);
    if bytes.is_none() {
        inode.io().cached = None;
    }
    bytes
}
