//! Determines whether small files that are known only from a listing are symbolic links.
//!
//! That takes one `GET` per file, which also caches it for the read that often follows. The namespace
//! stores the result for all clients. A caller
//! that goes through a directory would wait for these requests one at a time, so the entries that
//! follow the requested one are checked along with it. Each lookup in the directory earns a few such
//! extra requests. Batches therefore grow quickly during a scan, while scattered lookups in a huge
//! directory cause only a bounded number of wasted requests. A scan takes its credits along to
//! the next directory.
//!
//! A lookup that needs a file's headers sends a `HEAD`, or shares a request in flight. It does not
//! check other files.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arustio_block_client::NodeWrite;
use arustio_client_core::error::Result;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::store_access::RefreshScope;
use arustio_types::meta::{Consistency, FileStatus, QueryResponse};
use arustio_types::{BlockKey, ErrorKind, FsPath, LogIndex, Source};
use arustio_ufs::{ObjectEntry, UfsReadOptions};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::delegate::SyncDelegator;
use super::entry::EntrySync;
use super::merge::{Merger, SyncDir};
use super::outage::{OutageDetector, StoreNeed};
use super::probe::{link_target, parse_target};

/// The number of a directory's files that are checked for being symbolic links one at a time,
/// before the checks are batched.
const SINGLE_CHECKS: usize = 3;
/// The number of credits that each lookup adds to its directory. One credit lets the next batch of
/// symbolic link checks include one extra file, at the cost of one `GET` request.
const CREDITS_PER_LOOKUP: usize = 8;
/// The number of credits from which the first check in a directory is batched too.
const SCAN_CREDITS: usize = 4 * CREDITS_PER_LOOKUP;
/// The maximum number of files that a batch of symbolic link checks includes besides the requested
/// one. The caller waits for the whole batch, which takes at most four round trips to the store.
const MAX_BATCH: usize = 256;
const MAX_CONCURRENT_CHECKS: usize = 64;
/// How long a check waits until its file is cached, so that a read right after it hits.
const FILL_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of tracked directories at which idle ones are evicted.
const MAX_DIRECTORIES: usize = 1024;

/// The per-directory state of the checks that determine whether listed files are symbolic links.
/// Evicting a directory's state is safe, and only causes extra requests.
#[derive(Debug, Default)]
pub(crate) struct LinkChecks {
    directories: Mutex<HashMap<FsPath, Arc<Directory>>>,
    /// The directory of the last check. It is locked after `directories`.
    latest: Mutex<Arc<Directory>>,
}

#[derive(Debug, Default)]
struct Directory {
    /// The number of link checks that callers have had to wait for.
    misses: AtomicUsize,
    /// The number of requests that the next batch of symbolic link checks may send for files
    /// that were not requested yet.
    credits: AtomicUsize,
    /// Held while the files for a batch of symbolic link checks are chosen. Locked before
    /// `in_flight`.
    choosing: tokio::sync::Mutex<()>,
    /// The files being checked. Each channel closes when its batch has ended.
    in_flight: Mutex<HashMap<FsPath, watch::Receiver<()>>>,
}

/// The files that one caller checks for being symbolic links. Dropping it wakes the callers that
/// wait for any of them.
#[derive(Debug)]
struct Batch {
    directory: Arc<Directory>,
    paths: Vec<FsPath>,
    ended: watch::Sender<()>,
}

impl Batch {
    fn add(&mut self, path: &FsPath) {
        let mut in_flight = self.directory.in_flight.lock();
        in_flight.insert(path.clone(), self.ended.subscribe());
        self.paths.push(path.clone());
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        let mut in_flight = self.directory.in_flight.lock();
        for path in &self.paths {
            in_flight.remove(path);
        }
    }
}

impl LinkChecks {
    /// Counts a lookup of `path`, which lets the next batch of symbolic link checks in its
    /// directory include more files.
    pub(crate) fn count_lookup(&self, path: &FsPath) {
        let tracked = |dir| self.directories.lock().get(&dir).cloned();
        if let Some(directory) = path.parent().and_then(tracked) {
            directory.add_credits(CREDITS_PER_LOOKUP);
        }
    }

    /// Lets the next batch of symbolic link checks in the directory of `path` include `count` more
    /// files.
    pub(super) fn add_credits(&self, path: &FsPath, count: usize) {
        if let Some(parent) = path.parent() {
            self.directory(&parent).add_credits(count);
        }
    }

    /// Returns the state of the directory `path`, in which a file is about to be checked.
    fn directory(&self, path: &FsPath) -> Arc<Directory> {
        let mut directories = self.directories.lock();
        if directories.len() >= MAX_DIRECTORIES && !directories.contains_key(path) {
            directories.retain(|_, directory| Arc::strong_count(directory) > 1);
        }
        let mut latest = self.latest.lock();
        let directory = directories.entry(path.clone()).or_insert_with(|| {
            let directory = Directory::default();
            if latest.credits.load(Ordering::Relaxed) >= SCAN_CREDITS {
                directory.add_credits(latest.credits.swap(0, Ordering::Relaxed));
            }
            Arc::new(directory)
        });
        *latest = Arc::clone(directory);
        Arc::clone(directory)
    }
}

impl Directory {
    fn add_credits(&self, count: usize) {
        let earn = |credits: usize| Some(credits.saturating_add(count).min(MAX_BATCH));
        // The closure never returns `None`, so this cannot fail.
        let _ = (self.credits).try_update(Ordering::Relaxed, Ordering::Relaxed, earn);
    }
}

/// What a caller needs to know about a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeadPurpose {
    Link,
    Headers,
}

/// Sends and shares the requests for files that are known only from a listing.
#[derive(Debug)]
pub(crate) struct HeadResolver {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) delegator: Arc<SyncDelegator>,
    pub(super) outages: Arc<OutageDetector>,
    pub(super) link_checks: LinkChecks,
}

impl HeadResolver {
    /// Counts a lookup of `path` that has to distinguish symbolic links from files.
    pub(crate) fn count_link_lookup(&self, path: &FsPath) {
        self.link_checks.count_lookup(path);
    }

    /// Checks whether the file at `path` is a symbolic link and updates the namespace, or waits for
    /// another task that is doing so. The caller has to query the namespace again afterward.
    pub(crate) async fn resolve_link(&self, path: &FsPath) -> Result<()> {
        self.resolve(path, HeadPurpose::Link).await
    }

    /// Records the headers of the file at `path` in the namespace if they are unknown, or waits for
    /// another task's `HEAD` of that file. The caller has to query the namespace again afterward.
    pub(crate) async fn resolve_headers(&self, path: &FsPath) -> Result<()> {
        self.resolve(path, HeadPurpose::Headers).await
    }

    /// Records the checksum of `file` like [`resolve_headers`](Self::resolve_headers), unless its
    /// store is down. A cached file stays readable without its checksum.
    pub(crate) async fn resolve_checksum(&self, file: &FileStatus) -> Result<()> {
        if let Some(mount) = file.mount {
            let resolve = || self.resolve(&file.path, HeadPurpose::Headers);
            self.outages
                .unless_outage(mount, &file.path, StoreNeed::Objects, resolve)
                .await?;
        }
        Ok(())
    }

    fn resolve<'a>(&'a self, path: &'a FsPath, purpose: HeadPurpose) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(parent) = path.parent() else {
                return Ok(());
            };
            let directory = self.link_checks.directory(&parent);
            let choosing = directory.choosing.lock().await;
            let other_batch = directory.in_flight.lock().get(path).cloned();
            if let Some(mut ended) = other_batch {
                drop(choosing);
                // Nothing is ever sent: this returns when the batch is dropped.
                let _ = ended.changed().await;
                return Ok(());
            }
            // Another batch may have ended since the caller's query.
            let for_headers = purpose == HeadPurpose::Headers;
            let is_unknown = |status: &FileStatus| match purpose {
                HeadPurpose::Link => status.maybe_link,
                HeadPurpose::Headers => {
                    !status.is_dir() && (status.headers.is_none() || status.is_checksum_unknown())
                }
            };
            let status = match self.metadata.query_status(path, &[], for_headers).await {
                Ok(QueryResponse::Status(status)) if is_unknown(&status) => status,
                Err(error) if error.kind() != ErrorKind::NotADirectory => return Err(error),
                Ok(_) | Err(_) => return Ok(()),
            };
            let mut batch = Batch {
                directory: Arc::clone(&directory),
                paths: Vec::new(),
                ended: watch::Sender::new(()),
            };
            batch.add(path);
            let scope = |credits| match purpose {
                HeadPurpose::Link => RefreshScope::Link(credits),
                HeadPurpose::Headers => RefreshScope::Headers,
            };
            if let Some(mount) = status.mount
                && self.mounts.mounted(mount).await?.is_reader()
            {
                drop(choosing);
                // Every lookup earns credits for a larger batch, but the server sees only the lookups
                // that miss the cache. Pass this client's credits on to it.
                let credits = directory.credits.swap(0, Ordering::Relaxed);
                let scope = scope(u32::try_from(credits).unwrap_or(u32::MAX));
                return self.delegator.delegate(mount, path, scope).await.map(drop);
            }
            let following = match purpose {
                HeadPurpose::Link => self.choose_following(&parent, path, &mut batch).await,
                HeadPurpose::Headers => Vec::new(),
            };
            drop(choosing);
            let Err(error) = self.check_links(&parent, &status, purpose, following).await else {
                return Ok(());
            };
            match status.mount {
                Some(mount) if self.mounts.became_reader(mount, &error).await => self
                    .delegator
                    .delegate(mount, path, scope(0))
                    .await
                    .map(drop),
                _ => Err(error),
            }
        })
    }

    /// Adds the files after `path` that may be symbolic links to `batch`, as many as the
    /// directory's budget of extra requests allows, and returns them.
    async fn choose_following(
        &self,
        parent: &FsPath,
        path: &FsPath,
        batch: &mut Batch,
    ) -> Vec<FileStatus> {
        let directory = Arc::clone(&batch.directory);
        if directory.misses.fetch_add(1, Ordering::Relaxed) < SINGLE_CHECKS
            && directory.credits.load(Ordering::Relaxed) < SCAN_CREDITS
        {
            return Vec::new();
        }
        let credits = directory.credits.swap(0, Ordering::Relaxed);
        if credits == 0 {
            return Vec::new();
        }
        // Read before the page: a batch that ends in between still appears unchecked in the page.
        let in_flight: HashSet<FsPath> = directory.in_flight.lock().keys().cloned().collect();
        let after = path.name().map(str::to_owned);
        let limit = (credits * CREDITS_PER_LOOKUP).min(MAX_PAGE);
        let page = self
            .metadata
            .page(parent, after, limit, Consistency::Linearizable);
        let Ok(page) = page.await else {
            // The requested file does not depend on this.
            return Vec::new();
        };
        let unchecked = |file: &FileStatus| file.maybe_link && !in_flight.contains(&file.path);
        let files = page.entries.into_iter().filter(unchecked).take(credits);
        files.inspect(|file| batch.add(&file.path)).collect()
    }

    /// Requests each file to determine whether it is a symbolic link, and records the
    /// results in the namespace with one command. Only errors that concern `requested` are
    /// returned.
    async fn check_links(
        &self,
        parent: &FsPath,
        requested: &FileStatus,
        purpose: HeadPurpose,
        following: Vec<FileStatus>,
    ) -> Result<()> {
        let (Some(mount), Some(inode)) = (
            requested.mount,
            self.merger.parent_inode(requested, parent).await?,
        ) else {
            return Ok(());
        };
        let mounted = self.mounts.mounted(mount).await?;
        let mounted = &*mounted;
        let others = futures::stream::iter(following)
            .map(|file| async move {
                self.check_file(mounted, &file, purpose, false)
                    .await
                    .ok()
                    .flatten()
            })
            .buffer_unordered(MAX_CONCURRENT_CHECKS)
            .filter_map(std::future::ready)
            .collect::<Vec<_>>();
        let own = self.check_file(mounted, requested, purpose, true);
        let (own, mut entries) = tokio::try_join!(own, async { Ok(others.await) })?;
        let resolved = own.is_some();
        entries.extend(own);
        // This kind of merge compares versions instead of log positions.
        let dir = SyncDir::new(parent.clone(), inode, mount, LogIndex::default());
        if !entries.is_empty() {
            self.merger.merge(&dir, KeyRange::none(), entries).await?;
        }
        if !resolved {
            self.entry_sync.refresh(requested, true).await?;
        }
        Ok(())
    }

    /// Requests `file` and returns the entry to record in the namespace, or `None` if the
    /// store no longer has its version. The entry has headers only if `with_headers` is set, which
    /// bounds the size of a batch.
    async fn check_file(
        &self,
        mounted: &OpenedMount,
        file: &FileStatus,
        purpose: HeadPurpose,
        with_headers: bool,
    ) -> Result<Option<MergeEntry>> {
        let (Some(source), Some(name)) = (&file.source, file.path.name()) else {
            return Ok(None);
        };
        let failed = |error| self.mounts.ufs_failed(mounted, &file.path, error);
        let fetched = match purpose {
            HeadPurpose::Link => self
                .fetch_and_cache(mounted, file, source)
                .await
                .map_err(failed)?,
            HeadPurpose::Headers => None,
        };
        let (object, target) = if let Some(fetched) = fetched {
            fetched
        } else {
            let found = mounted.ufs.head(&source.key).await.map_err(failed)?;
            let Some(object) = found.filter(|object| object.version == source.version) else {
                return Ok(None);
            };
            let target = link_target(&*mounted.ufs, &object).await.map_err(failed)?;
            (object, target)
        };
        Ok(Some(MergeEntry {
            name: name.to_owned(),
            mode: None,
            kind: MergeKind::File {
                size: object.size,
                version: object.version,
                modified: object.modified,
                write_id: object.write_id,
                target,
                listed: false,
                // In a store without headers, a file that Arustio did not write has none.
                headers: with_headers.then(|| object.headers.unwrap_or_default()),
            },
        }))
    }

    /// Reads the small `file` from the store into the cache, and returns its object and its link target.
    /// Returns `None` if it cannot be read, for example because it was replaced or archived.
    async fn fetch_and_cache(
        &self,
        mounted: &OpenedMount,
        file: &FileStatus,
        source: &Source,
    ) -> arustio_ufs::Result<Option<(ObjectEntry, Option<String>)>> {
        let options = UfsReadOptions {
            required: Some(source.version.clone()),
            is_whole: true,
            ..UfsReadOptions::default()
        };
        let read = match mounted.ufs.read(&source.key, options).await {
            Ok(read) if read.entry.version == source.version && read.entry.size == file.size => {
                read
            }
            Err(error) if error.is_transient() => return Err(error),
            Ok(_) | Err(_) => return Ok(None),
        };
        let chunks: Vec<Bytes> = read.body.try_collect().await?;
        let target = read
            .entry
            .link
            .then(|| parse_target(chunks.concat()))
            .flatten();
        let cache = &self.merger.cache;
        if let Some(content) = file.content_id()
            && chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>() == file.size
            && !read.entry.recently_modified
            && cache.may_fill(content.mount())
        {
            let key = BlockKey {
                content,
                size: file.block_size,
                index: 0,
            };
            let write = NodeWrite {
                replicas: file.replica_count(),
                ..NodeWrite::new(key, key.len_in(file.size), 0, chunks)
            };
            if let Some(filled) = cache.try_fill(write) {
                // After a failure, the next read fetches the file again.
                let _ = timeout(FILL_TIMEOUT, filled).await;
            }
        }
        Ok(Some((read.entry, target)))
    }
}
