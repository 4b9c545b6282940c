//! Looks up a file that the namespace lacks with the request that its caller needs anyway (ADR 0117).
//!
//! The response to a `HEAD` or `GET` of the whole key shows the object, and proves that all of its
//! ancestors are directories. The body of a `GET` is retained for the read that follows. A cold read
//! therefore costs one request, as it does in the store. Like any lone lookup (R3), it does not find
//! a directory that hides the file, unless the object is empty.
//!
//! A large file is read faster in parts than from that one response. A lookup therefore requests many
//! bytes only if the previous file with the same extension was small.

use std::collections::HashMap;
use std::num::{NonZeroU64, NonZeroUsize};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::QueryResponse;
use arustio_types::meta::query::Absent;
use arustio_types::meta::sync::{LookupKind, SyncCompletion, SyncLookup, SyncRequest, SyncTarget};
use arustio_types::{Classify as _, ErrorKind, FsPath, LogIndex, MountId, UfsKey};
use arustio_ufs::{ObjectEntry, ReadBody, UfsError, UfsReadOptions};
use futures::future::{BoxFuture, ready};
use futures::{StreamExt as _, TryStreamExt as _};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::probe::{ProbeResult, link_target, merge_for_probe};
use super::{SyncDir, SyncOutcome, UfsSync, max_age_of_absence};
use crate::config::ReadConfig;
use crate::error::Result;
use crate::fs::KeyRequest;
use crate::mounts::OpenedMount;

/// The most bytes that a lookup intends to read. By default, a larger range is read in parts.
const MAX_SMALL_BYTES: u64 = 16 << 20;
/// The size of the largest body that is retained. Dropping a body wastes what the sockets have
/// buffered, up to about 5 MB, which is less than 10% of a larger one.
const MAX_RETAINED_BYTES: u64 = 64 << 20;
/// The largest offset that is sent to a store. Stores parse ranges as signed 64-bit numbers.
const MAX_OFFSET: u64 = 1 << 62;
/// How long a response holds its connection if the read that should follow never starts.
const UNREAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of misses of one name after which a listing rules it out. The listing, at the price of
/// 12.5 requests, then adds at most half to what they have cost.
const MISSES_PER_LISTING: u32 = 25;
/// The number of missing names, and of extensions, that are remembered. Losing one costs a request.
const MAX_REMEMBERED_NAMES: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// The response to a lookup, whose body has not been read yet.
struct UnreadResponse {
    path: FsPath,
    response: ReadBody,
    _timeout: DropGuard,
}

type UnreadResponses = HashMap<(MountId, UfsKey), UnreadResponse>;

/// What earlier lookups by key have left for later calls.
#[derive(derive_more::Debug)]
#[debug("KeyLookups {{ .. }}")]
pub(super) struct KeyLookups {
    unread: Arc<Mutex<UnreadResponses>>,
    /// How often the store did not have a key, by the first missing component of its path.
    missed: Mutex<LruCache<FsPath, u32>>,
    /// When an S3 endpoint last requested each path that the namespace lacked.
    requested: Mutex<LruCache<FsPath, Instant>>,
    /// The extensions whose last file was small enough to be read with one request.
    small_types: Mutex<LruCache<(MountId, String), ()>>,
    /// When a server read each file into the cache for this reader, and how many bytes.
    read_by_server: Mutex<LruCache<FsPath, (Instant, u64)>>,
    /// The alignment to which a read widens a cache miss, or `None` if reads bypass the cache.
    miss_alignment: Option<u64>,
}

impl Default for KeyLookups {
    fn default() -> Self {
        Self {
            unread: Arc::default(),
            missed: Mutex::new(LruCache::sparse(MAX_REMEMBERED_NAMES)),
            requested: Mutex::new(LruCache::sparse(MAX_REMEMBERED_NAMES)),
            small_types: Mutex::new(LruCache::sparse(MAX_REMEMBERED_NAMES)),
            read_by_server: Mutex::new(LruCache::sparse(MAX_REMEMBERED_NAMES)),
            miss_alignment: None,
        }
    }
}

impl UfsSync {
    /// Sets the configuration of the reads that follow lookups by key.
    pub(crate) fn for_reads(mut self, config: &ReadConfig) -> Self {
        self.key_lookups.miss_alignment = config.cache.then(|| config.min_fetch.get());
        self
    }

    /// Checks the store for the file `path`, whose first missing component `absent` describes, and
    /// adds it to the namespace. Returns `Unchanged` if the store has no such object.
    ///
    /// A missing key proves nothing about the keys under it, so it is not cached. Many misses of
    /// the same component therefore sync that component.
    pub(crate) fn sync_by_key<'a>(
        &'a self,
        path: &'a FsPath,
        absent: &'a Absent,
        request: KeyRequest,
        force: bool,
    ) -> BoxFuture<'a, Result<SyncOutcome>> {
        Box::pin(async move {
            let Some(mount) = absent.mount else {
                return Ok(SyncOutcome::Unchanged);
            };
            let mounted = self.mounts.mounted(mount).await?;
            if mounted.is_reader() && !force && mounted.check_key_len(path).is_ok() {
                let may_list = self.reader_credit.try_spend();
                return self.find_as_reader(mount, path, request, may_list).await;
            }
            let capabilities = mounted.ufs.capabilities();
            // A web store has only the files that it lists, and checking a directory is free.
            let is_bucket = capabilities.max_write > 0 && !capabilities.atomic_rename;
            if !is_bucket || mounted.is_reader() || mounted.check_key_len(path).is_err() {
                return self.sync_missing(absent, force).await;
            }
            let missing = absent.dir.join(&absent.name)?;
            let max_age = if force {
                Duration::ZERO
            } else {
                max_age_of_absence(absent)
            };
            let lookup = SyncLookup {
                unloaded_since: absent.unloaded_since,
                unit: None,
                ..self.lookup(&mounted, &missing, LookupKind::Missing, max_age)
            };
            let target = SyncTarget::entry(absent.dir_inode, &absent.name);
            let lock_request = SyncRequest {
                lookup: Some(lookup),
                ..SyncRequest::new(target, Some(max_age))
            };
            let lock = match self.acquire_lock(lock_request, true).await {
                Ok(Some(lock)) => lock,
                Ok(None) => return Ok(SyncOutcome::SyncedByPeer),
                Err(error) if self.mounts.became_reader(mount, &error).await => {
                    return self.sync_missing(absent, force).await;
                }
                Err(error) => return Err(error),
            };
            let misses = self.key_lookups.missed.lock().peek(&missing).copied();
            if !max_age.is_zero() && misses.is_some_and(|it| it >= MISSES_PER_LISTING) {
                lock.release().await;
                let synced = self.sync_with_following_keys(&mounted, absent).await;
                self.key_lookups.missed.lock().pop(&missing);
                return synced;
            }
            let is_added = match self.request_key(&mounted, path, request).await {
                // Some tools write an empty object with the name of each directory.
                Ok(Some(object)) if object.size == 0 => {
                    lock.release().await;
                    if force {
                        return self.sync_missing(absent, true).await;
                    }
                    return self.sync_with_following_keys(&mounted, absent).await;
                }
                Ok(Some(object)) => {
                    self.add_object(&mounted, path, absent, lock.seen, object)
                        .await?
                }
                Ok(None) => {
                    self.key_lookups
                        .missed
                        .lock()
                        .put(missing, misses.unwrap_or(0).saturating_add(1));
                    lock.release().await;
                    return Ok(SyncOutcome::Unchanged);
                }
                Err(error) if error.is_transient() => {
                    return Err(self.mounts.ufs_failed(&mounted, path, error));
                }
                // The object may be archived, for example.
                Err(_) => false,
            };
            let completion = SyncCompletion {
                complete: is_added,
                found_directory: missing != *path,
                ..SyncCompletion::default()
            };
            lock.release_with(completion).await;
            if is_added {
                return Ok(SyncOutcome::Updated);
            }
            self.sync_missing(absent, force).await
        })
    }

    /// Records a request for the missing file `path`, and returns whether it has to reach the store
    /// although a listing has shown the file to be missing. For an S3 endpoint, the first one in each
    /// `sync.interval` does: the listing may have been for a neighbor, and S3 shows a new key immediately.
    pub(super) fn must_recheck(&self, path: &FsPath, absent: &Absent) -> bool {
        let Some(max_age) = absent.interval.max_age().filter(|_| self.is_s3_endpoint) else {
            return false;
        };
        let mut requested = self.key_lookups.requested.lock();
        let is_first = requested.get(path).is_none_or(|at| at.elapsed() >= max_age);
        if is_first {
            requested.put(path.clone(), Instant::now());
        }
        is_first
    }

    /// Looks up `path` by key although it is known to be missing. Returns `None` during an outage.
    pub(super) async fn recheck_by_key(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        absent: &Absent,
        request: KeyRequest,
    ) -> Result<Option<SyncOutcome>> {
        if mounted.is_reader() {
            let found = self.find_as_reader(mounted.id(), path, request, false);
            return found.await.map(Some);
        }
        let sync = || self.sync_by_key(path, absent, request, true);
        self.unless_outage(mounted.id(), path, sync).await
    }

    /// Has a server look up `path` for this reader.
    async fn find_as_reader(
        &self,
        mount: MountId,
        path: &FsPath,
        mut request: KeyRequest,
        may_list: bool,
    ) -> Result<SyncOutcome> {
        if self.key_lookups.miss_alignment.is_none() {
            request = KeyRequest::Head;
        }
        let report = self.delegate_by_key(mount, path, request, may_list).await?;
        if report.cached_bytes > 0 {
            let read = (Instant::now(), report.cached_bytes);
            let reads = &self.key_lookups.read_by_server;
            reads.lock().put(path.clone(), read);
        }
        Ok(if report.exists {
            SyncOutcome::Updated
        } else {
            SyncOutcome::Unchanged
        })
    }

    /// Drops what an earlier lookup of `path` has left for its read. A later call would take it for
    /// a response of its own, which shows that the store still has that version (R9, S10).
    pub(crate) fn discard_unread_response(&self, path: &FsPath) {
        let lookups = &self.key_lookups;
        lookups.unread.lock().retain(|_, it| it.path != *path);
        lookups.read_by_server.lock().pop(path);
    }

    /// Returns how many bytes of `path` a server has just read from the store for this reader.
    pub(crate) fn take_server_read(&self, path: &FsPath) -> Option<u64> {
        let (at, bytes) = self.key_lookups.read_by_server.lock().pop(path)?;
        (at.elapsed() < UNREAD_RESPONSE_TIMEOUT).then_some(bytes)
    }

    /// Returns the bytes in the response with which a lookup found the object `key`, if it is unread.
    pub(crate) fn unread_range(&self, mount: MountId, key: &UfsKey) -> Option<Range<u64>> {
        let unread = self.key_lookups.unread.lock();
        Some(unread.get(&(mount, key.clone()))?.response.range.clone())
    }

    /// Returns `range` from the response with which a lookup found the object `key`, if its body
    /// starts with that range or shortly before it. The caller must check its version.
    pub(crate) fn take_unread_response(
        &self,
        mount: MountId,
        key: &UfsKey,
        range: &Range<u64>,
    ) -> Option<ReadBody> {
        let object = (mount, key.clone());
        let mut unread = self.key_lookups.unread.lock();
        let body = &unread.get(&object)?.response.range;
        let skipped = range.start.checked_sub(body.start)?;
        if range.end > body.end || skipped > self.key_lookups.miss_alignment.unwrap_or_default() {
            return None;
        }
        let response = unread.remove(&object)?.response;
        Some(narrow(response, range.clone()))
    }

    /// Adds `object` to the namespace as the file `path`, with the directories from `absent` down to
    /// it. `seen` is a log index from before the request for `object`. Returns `false` if a newer
    /// change or a pending operation prevents that.
    pub(super) async fn add_object(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        absent: &Absent,
        seen: LogIndex,
        object: ObjectEntry,
    ) -> Result<bool> {
        let mut absent = absent.clone();
        let mut has_added_directory = false;
        while absent.dir.depth() + 1 < path.depth() {
            self.add_entry(mounted, &absent, seen, &ProbeResult::Directory(None))
                .await?;
            match self.metadata.query_stat(path).await {
                Ok(QueryResponse::Absent(next))
                    if next.dir.depth() > absent.dir.depth() && next.mount == absent.mount =>
                {
                    absent = next;
                }
                _ => return Ok(false),
            }
            has_added_directory = true;
        }
        let target = link_target(&*mounted.ufs, &object).await;
        let target = target.map_err(|error| self.mounts.ufs_failed(mounted, path, error))?;
        // Releasing the lock of the file records its sync. The caller could not know its directory.
        let mut lock = None;
        if has_added_directory {
            let entry = SyncTarget::entry(absent.dir_inode, &absent.name);
            let request = SyncRequest::new(entry, Some(Duration::ZERO));
            lock = self.acquire_lock(request, false).await?;
        }
        let file = ProbeResult::File(object, target);
        let complete = self.add_entry(mounted, &absent, seen, &file).await?;
        if let Some(lock) = lock {
            let completion = SyncCompletion {
                complete,
                ..SyncCompletion::default()
            };
            lock.release_with(completion).await;
        }
        Ok(complete)
    }

    /// Merges `found` as the entry that `absent` describes, and returns whether that was applied.
    pub(super) async fn add_entry(
        &self,
        mounted: &OpenedMount,
        absent: &Absent,
        seen: LogIndex,
        found: &ProbeResult,
    ) -> Result<bool> {
        let Some((range, entries)) = merge_for_probe(&absent.name, None, found) else {
            return Ok(false);
        };
        let dir = SyncDir {
            path: absent.dir.clone(),
            inode: absent.dir_inode,
            mount: mounted.id(),
            seen,
            status: None,
            restamp: false,
        };
        let report = self.merge(&dir, range, entries).await?;
        Ok(report.skipped.is_empty() && !report.moved_on && !report.stale)
    }

    /// Sends `request` for the key of `path`, and returns the object if there is one.
    async fn request_key(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        request: KeyRequest,
    ) -> arustio_ufs::Result<Option<ObjectEntry>> {
        let Ok(key) = mounted.file_key(path) else {
            return Ok(None);
        };
        let name = path.name().unwrap_or_default();
        let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
        // A number, as in the name of a Zarr chunk, is not an extension.
        let extension = extension.trim_end_matches(|c: char| c.is_ascii_digit());
        let file_type = (mounted.id(), extension.to_owned());
        let small_types = &self.key_lookups.small_types;
        let alignment = self.key_lookups.miss_alignment.unwrap_or(1);
        let is_small = match request {
            KeyRequest::Head | KeyRequest::Get => false,
            KeyRequest::GetRange { start, end } => end.saturating_sub(start) <= MAX_SMALL_BYTES,
            KeyRequest::GetSuffix(length) => length <= MAX_SMALL_BYTES,
        };
        let is_possible = |options: &UfsReadOptions| {
            options.suffix.is_none() || mounted.ufs.capabilities().suffix_reads
        };
        let options = read_options(request, alignment).filter(is_possible);
        let found = match options.filter(|_| is_small || small_types.lock().contains(&file_type)) {
            Some(options) => self.start_read(mounted, path, key, options).await?,
            None => mounted.ufs.head(&key).await?,
        };
        match &found {
            Some(object) if object.size <= MAX_SMALL_BYTES => small_types.lock().put(file_type, ()),
            Some(_) => small_types.lock().pop(&file_type),
            None => None,
        };
        Ok(found)
    }

    /// Sends a `GET` for `key`, retains its body, and returns the object if there is one.
    async fn start_read(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        key: UfsKey,
        options: UfsReadOptions,
    ) -> arustio_ufs::Result<Option<ObjectEntry>> {
        let response = match mounted.ufs.read(&key, options).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(UfsError::InvalidRange { .. }) => return mounted.ufs.head(&key).await,
            response => response?,
        };
        let object = response.entry.clone();
        if (1..=MAX_RETAINED_BYTES).contains(&(response.range.end - response.range.start)) {
            self.retain_response(path, (mounted.id(), key), response);
        }
        Ok(Some(object))
    }

    fn retain_response(&self, path: &FsPath, object: (MountId, UfsKey), response: ReadBody) {
        let unread = Arc::clone(&self.key_lookups.unread);
        let removed = CancellationToken::new();
        let entry = UnreadResponse {
            path: path.clone(),
            response,
            _timeout: removed.clone().drop_guard(),
        };
        unread.lock().insert(object.clone(), entry);
        self.tasks.background(async move {
            let timeout = removed.run_until_cancelled(sleep(UNREAD_RESPONSE_TIMEOUT));
            if timeout.await.is_some() {
                unread.lock().remove(&object);
            }
        });
    }
}

/// Returns the read that covers `request` after a cache miss has been widened to `alignment`, or
/// `None` if it needs no bytes.
fn read_options(request: KeyRequest, alignment: u64) -> Option<UfsReadOptions> {
    let mut options = UfsReadOptions::default();
    match request {
        KeyRequest::Head => return None,
        // With a range, S3 would omit the checksum, and reject the request for an empty object.
        KeyRequest::Get => options.is_whole = true,
        KeyRequest::GetRange { start, end } if start < end => {
            let end = end.checked_next_multiple_of(alignment);
            let end = end.filter(|end| *end <= MAX_OFFSET).unwrap_or(u64::MAX);
            options.range = Some((start <= MAX_OFFSET).then_some(start - start % alignment)?..end);
        }
        KeyRequest::GetSuffix(length @ 1..=MAX_OFFSET) => {
            options.suffix = NonZeroU64::new(length + (alignment - 1));
        }
        KeyRequest::GetRange { .. } | KeyRequest::GetSuffix(_) => return None,
    }
    Some(options)
}

/// Returns `range` of `response`, which must contain it.
fn narrow(response: ReadBody, range: Range<u64>) -> ReadBody {
    if response.range == range {
        return response;
    }
    let Range { start, end } = range;
    let select = move |position: &mut u64, chunk: arustio_ufs::Result<bytes::Bytes>| {
        let offset = *position;
        let chunk = chunk.map(|chunk| {
            *position += chunk.len() as u64;
            let index = |at: u64| (at.clamp(offset, *position) - offset) as usize;
            chunk.slice(index(start)..index(end))
        });
        ready((offset < end).then_some(chunk))
    };
    let body = response.body.scan(response.range.start, select);
    ReadBody {
        body: body.try_filter(|chunk| ready(!chunk.is_empty())).boxed(),
        entry: response.entry,
        range,
    }
}
