//! Fetches the time of a directory that is known only as a common prefix of a listing.
//!
//! That takes one `LIST` for its first key, and the namespace stores the result for all clients. Only
//! a caller that returns the time to an application requests it.
//!
//! `os.walk` and `ls -l` request the times of all siblings, one at a time and in any order. After a few
//! such requests, each therefore dates further siblings: with a recursive page while that covers
//! several, and otherwise with concurrent requests.

use std::num::NonZeroUsize;
use std::sync::Arc;

use arustio_client_core::error::Result;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::cached::CachedMetadata;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::store_access::RefreshScope;
use arustio_types::meta::{Consistency, FileStatus, QueryResponse};
use arustio_types::{FsPath, InodeId, LogIndex, Timestamp};
use arustio_ufs::key::just_before;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use lru::LruCache;
use parking_lot::Mutex;

use super::delegate::SyncDelegator;
use super::key_page::{KeyPageRequest, KeyPageSync, PAGE_KEYS};
use super::merge::{Merger, SyncDir};
use super::outage::{OutageDetector, StoreNeed};
use super::probe::probe_prefix;

/// The time that is recorded if the store lists no object, so that it is not requested again. The
/// state machine lowers it to the current time.
const NO_OBJECT_TIME: Timestamp = Timestamp::from_millis(i64::MAX);
/// The number of requests in one parent that date only their own directory.
const SINGLE_REQUESTS: usize = 8;
/// The number of siblings that a page has to date for the next request to fetch another.
const MIN_DIRS_PER_PAGE: usize = 4;
const MAX_CONCURRENT_PROBES: usize = 32;
const MAX_PARENTS: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();

/// The parents in which times were recently fetched. Evicting one only causes more requests.
#[derive(Debug)]
pub(super) struct Parents(Mutex<LruCache<InodeId, Arc<tokio::sync::Mutex<Siblings>>>>);

impl Default for Parents {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_PARENTS)))
    }
}

/// The progress of dating the subdirectories of one parent. It is locked while some are fetched.
#[derive(Debug, Default)]
struct Siblings {
    requests: usize,
    /// The name after which the next ones are chosen.
    after: Option<String>,
    /// Whether a page has covered too few of them.
    are_large: bool,
}

/// Replaces the discovery time of a directory with the time of its first object.
#[derive(Debug)]
pub(crate) struct DirectoryTimes {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) cached: Arc<CachedMetadata>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) delegator: Arc<SyncDelegator>,
    pub(super) key_pages: Arc<KeyPageSync>,
    pub(super) outages: Arc<OutageDetector>,
    pub(super) parents: Parents,
}

impl DirectoryTimes {
    /// Sets the time of `status` if it is unknown. After a failure it stays unknown, because the paths
    /// of cached files have to resolve during an outage.
    pub(crate) async fn resolve(&self, status: &mut FileStatus) {
        if !status.time_unknown {
            return;
        }
        let fetch = self.query_or_fetch(status);
        match self.cached.unless_offline(fetch, || Some(None)).await {
            Ok(Some(time)) => {
                status.modified = time;
                status.time_unknown = false;
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "cannot fetch the time of a directory"),
        }
    }

    /// Returns the time of `dir`, and fetches it unless another caller has done so.
    fn query_or_fetch<'a>(
        &'a self,
        dir: &'a FileStatus,
    ) -> BoxFuture<'a, Result<Option<Timestamp>>> {
        Box::pin(async move {
            let known = self.query(dir).await?;
            let Some(mount) = dir.mount.filter(|_| known.is_none()) else {
                return Ok(known);
            };
            let mounted = self.mounts.mounted(mount).await?;
            if mounted.is_reader() {
                let scope = RefreshScope::Headers;
                self.delegator.delegate(mount, &dir.path, scope).await?;
            } else {
                let fetch = || self.fetch(&mounted, dir).boxed();
                self.outages
                    .unless_outage(mount, &dir.path, StoreNeed::Listings, fetch)
                    .await?;
            }
            self.query(dir).await
        })
    }

    /// Returns the time that the namespace has for `dir`, if it is known.
    async fn query(&self, dir: &FileStatus) -> Result<Option<Timestamp>> {
        Ok(match self.metadata.query_stat(&dir.path).await? {
            QueryResponse::Status(it) if it.id == dir.id && !it.time_unknown => Some(it.modified),
            _ => None,
        })
    }

    /// Records the time of `dir` in the namespace, and possibly those of its siblings.
    async fn fetch(&self, mounted: &OpenedMount, dir: &FileStatus) -> Result<()> {
        let Some(parent) = dir.path.parent() else {
            return Ok(());
        };
        let Some(inode) = self.merger.parent_inode(dir, &parent).await? else {
            return Ok(());
        };
        let siblings = Arc::clone(self.parents.0.lock().get_or_insert(inode, Arc::default));
        let mut paths = Vec::new();
        if let Ok(mut siblings) = siblings.try_lock() {
            siblings.requests += 1;
            if siblings.requests > SINGLE_REQUESTS {
                match self.date_siblings(mounted, &parent, &mut siblings).await {
                    Ok(left) => paths = left,
                    // The caller's own request reports an error that matters.
                    Err(error) => {
                        tracing::debug!(%error, "cannot date the siblings of a directory")
                    }
                }
                if paths.is_empty() && self.query(dir).await?.is_some() {
                    return Ok(());
                }
            }
        }
        paths.retain(|path| *path != dir.path);
        let others = join_all(paths.iter().map(|path| self.probe(mounted, path)));
        let (own, others) = tokio::join!(self.probe(mounted, &dir.path), others);
        let entries = others.into_iter().flatten().chain([own?]).collect();
        // A merge without a key range changes no entry, so it needs no log index.
        let parent = SyncDir::new(parent, inode, mounted.id(), LogIndex::default());
        self.merger
            .merge(&parent, KeyRange::none(), entries)
            .await?;
        Ok(())
    }

    /// Dates the next subdirectories of `parent` with a page, or returns some that need a probe each.
    async fn date_siblings(
        &self,
        mounted: &OpenedMount,
        parent: &FsPath,
        siblings: &mut Siblings,
    ) -> Result<Vec<FsPath>> {
        let after = siblings.after.take();
        let page = (self.metadata).page(parent, after, MAX_PAGE, Consistency::Linearizable);
        let page = page.await?;
        let undated = page.entries.into_iter().filter(|it| it.time_unknown);
        let mut paths: Vec<FsPath> = undated.map(|it| it.path).collect();
        let key = |path: &FsPath| format!("{}/", path.name().unwrap_or_default());
        let uses_page = !siblings.are_large
            && paths.len() >= MIN_DIRS_PER_PAGE
            && mounted.ufs.capabilities().lists_trees;
        let count = if uses_page {
            let after = just_before(&key(&paths[0]));
            siblings.are_large = true;
            let synced = self.key_pages.sync(KeyPageRequest {
                mount: mounted.id(),
                dir: parent.clone(),
                prefix: String::new(),
                after: after.map(|it| it.as_str().to_owned()).unwrap_or_default(),
                limit: PAGE_KEYS,
                is_recursive: true,
            });
            let end = synced.await?.end;
            let is_covered = |path: &&FsPath| end.as_ref().is_none_or(|end| key(path) <= *end);
            let covered = paths.iter().take_while(is_covered).count();
            siblings.are_large = covered < MIN_DIRS_PER_PAGE;
            covered
        } else {
            (siblings.requests - SINGLE_REQUESTS).min(MAX_CONCURRENT_PROBES)
        };
        siblings.after = match paths.get(count.saturating_sub(1)) {
            Some(last) if count < paths.len() => last.name().map(str::to_owned),
            _ => page.next,
        };
        paths.truncate(if uses_page { 0 } else { count });
        Ok(paths)
    }

    /// Lists the first key of the directory `path`, and returns the entry that records its time.
    async fn probe(&self, mounted: &OpenedMount, path: &FsPath) -> Result<MergeEntry> {
        let prefix = mounted.directory_key(path)?;
        let found = probe_prefix(&*mounted.ufs, prefix.as_str()).await;
        let found = found.map_err(|error| self.mounts.ufs_failed(mounted, path, error))?;
        Ok(MergeEntry {
            name: path.name().unwrap_or_default().to_owned(),
            mode: None,
            kind: MergeKind::Directory {
                marker: None,
                marker_deleted: false,
                modified: Some(found.and_then(|it| it.modified).unwrap_or(NO_OBJECT_TIME)),
            },
        })
    }
}
