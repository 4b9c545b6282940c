//! Syncs exactly the keys that one `ListObjects` request covers, with one request to the store.
//!
//! Concurrent calls of this client for the same page share a request that started after they did.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_meta_client::mounts::OpenedMount;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::store_access::{
    ListingHint, RefreshScope, SyncedKeys, UnusableKey, UnusableObject,
};
use arustio_types::meta::sync::{SyncCompletion, SyncRequest, SyncTarget};
use arustio_types::path::{MAX_NAME, MAX_PATH, name_fault};
use arustio_types::{ErrorKind, FsPath, MountId, UfsKey};
use arustio_ufs::key::just_before;
use arustio_ufs::{ListPage, ObjectEntry, UfsListOptions};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::MAX_SYNC_ROUNDS;
use super::delegate::SyncDelegator;
use super::lock::{SyncLock, SyncLocks};
use super::merge::{Merger, SyncDir};
use super::walk::stage::first_page;
use super::walk::{DirWalk, WalkScope};

/// The number of keys in a full page.
pub(crate) const PAGE_KEYS: usize = 1_000;
/// The smallest page that the leader records. Smaller ones would only split its ranges.
const MIN_RECORDED_KEYS: usize = 100;

/// Selects a page. The keys are relative to `dir`, which the namespace has.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct KeyPageRequest {
    pub(crate) mount: MountId,
    pub(crate) dir: FsPath,
    pub(crate) prefix: String,
    /// The key after which the page starts, or an empty string.
    pub(crate) after: String,
    pub(crate) limit: usize,
    /// Whether the caller enters subdirectories. If the store cannot list trees, the page then also
    /// covers the subdirectory that `after` is in.
    pub(crate) is_recursive: bool,
}

/// The start and the result of the last sync of a page. It is locked during a sync.
type LastSync = tokio::sync::Mutex<Option<(Instant, Result<SyncedKeys>)>>;

/// Syncs pages of keys, or has a server do that for a reader.
#[derive(Debug)]
pub(crate) struct KeyPageSync {
    merger: Arc<Merger>,
    locks: Arc<SyncLocks>,
    delegator: Arc<SyncDelegator>,
    in_flight: Mutex<HashMap<KeyPageRequest, Weak<LastSync>>>,
}

impl KeyPageSync {
    pub(super) fn new(
        merger: Arc<Merger>,
        locks: Arc<SyncLocks>,
        delegator: Arc<SyncDelegator>,
    ) -> Self {
        Self {
            merger,
            locks,
            delegator,
            in_flight: Mutex::default(),
        }
    }

    /// Lists and merges a page, and returns what it covers.
    pub(crate) fn sync(&self, request: KeyPageRequest) -> BoxFuture<'_, Result<SyncedKeys>> {
        Box::pin(async move {
            let called = Instant::now();
            let last_sync = self.last_sync(&request);
            let mut last_sync = last_sync.lock().await;
            if let Some((_, result)) = last_sync.as_ref().filter(|(started, _)| *started > called) {
                return result.clone();
            }
            let started = Instant::now();
            let result = self.sync_or_delegate(&request).await;
            *last_sync = Some((started, result.clone()));
            result
        })
    }

    fn last_sync(&self, request: &KeyPageRequest) -> Arc<LastSync> {
        let mut in_flight = self.in_flight.lock();
        in_flight.retain(|_, sync| sync.strong_count() > 0);
        in_flight
            .get(request)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let sync = Arc::default();
                in_flight.insert(request.clone(), Arc::downgrade(&sync));
                sync
            })
    }

    async fn sync_or_delegate(&self, request: &KeyPageRequest) -> Result<SyncedKeys> {
        let mounts = &self.merger.mounts;
        let mounted = mounts.mounted(request.mount).await?;
        if request.prefix.len() > MAX_PATH {
            return Ok(SyncedKeys::default());
        }
        if !mounted.is_reader() {
            match self.sync_with_retries(&mounted, request).await {
                Err(error) if mounts.became_reader(request.mount, &error).await => {}
                result => return result,
            }
        }
        let scope = RefreshScope::Keys {
            limit: request.limit,
            is_recursive: request.is_recursive,
        };
        let hint = ListingHint {
            name_prefix: request.prefix.clone(),
            start_after: request.after[..request.after.floor_char_boundary(MAX_PATH)].to_owned(),
            ..ListingHint::default()
        };
        let report = self
            .delegator
            .delegate_with(request.mount, &request.dir, scope, hint);
        report
            .await?
            .keys
            .ok_or_else(|| arustio_client_core::error::not_found(&request.dir))
    }

    async fn sync_with_retries(
        &self,
        mounted: &OpenedMount,
        request: &KeyPageRequest,
    ) -> Result<SyncedKeys> {
        for _ in 0..MAX_SYNC_ROUNDS {
            if let Some(synced) = self.try_sync(mounted, request).await? {
                return Ok(synced);
            }
        }
        let message = "the directory keeps being replaced while the store lists it; retry later";
        Err(FsError::on(ErrorKind::Conflict, &request.dir, message))
    }

    /// Returns `None` if the page was too old to be merged.
    async fn try_sync(
        &self,
        mounted: &OpenedMount,
        request: &KeyPageRequest,
    ) -> Result<Option<SyncedKeys>> {
        let lists_trees = mounted.ufs.capabilities().lists_trees;
        let (top, name_prefix) = split_prefix(&request.dir, &request.prefix);
        let is_valid = !name_prefix.contains('/') && name_prefix.len() <= MAX_NAME;
        let base = mounted.directory_key(&request.dir)?;
        let prefix = format!("{base}{}", request.prefix);
        // Only a bucket has keys that are not valid paths.
        if !is_valid && !lists_trees
            || mounted
                .entry
                .spec
                .check_key_len(&top, prefix.len())
                .is_err()
        {
            return Ok(Some(SyncedKeys::default()));
        }
        let dir = self.merger.resolve_dir(&request.dir).await?;
        if dir.mount != request.mount {
            return Err(arustio_client_core::error::not_found(&request.dir));
        }
        let top_key = &prefix[..prefix.len() - name_prefix.len()];
        let is_recursive = request.is_recursive && lists_trees;
        let mut options = UfsListOptions {
            prefix: UfsKey::new(&prefix),
            delimiter: !is_recursive,
            start_after: (request.after >= request.prefix && !request.after.is_empty())
                .then(|| UfsKey::new(&format!("{base}{}", request.after))),
            limit: Some(request.limit.clamp(1, PAGE_KEYS)),
        };
        if request.is_recursive && !is_recursive {
            options.start_after = options
                .start_after
                .and_then(|after| before_subdir(top_key, after));
            options.limit = None;
        }
        let is_recorded = top == request.dir && is_valid && request.limit >= MIN_RECORDED_KEYS;
        let mut lock = None;
        if is_recorded {
            // The lock only lets the leader record the sync, so it is not worth a wait.
            let target = SyncTarget::name_prefix(dir.inode, name_prefix);
            let request = SyncRequest::new(target, Some(Duration::ZERO));
            lock = self.locks.acquire_lock(request, false, None).await?;
        }
        let after = options.start_after.clone();
        let requested_at = Instant::now();
        let page = {
            let _phase = arustio_client_core::telemetry::timing::store();
            first_page(mounted, options).await
        };
        let page = page.map_err(|error| self.merger.mounts.ufs_failed(mounted, &top, error))?;
        let relative = |key: &UfsKey| {
            key.as_str()
                .get(base.as_str().len()..)
                .unwrap_or_default()
                .to_owned()
        };
        let mut synced = SyncedKeys {
            end: page.next.as_ref().map(relative),
            is_recursive,
            ..SyncedKeys::default()
        };
        let mut completion = SyncCompletion::default();
        let is_whole = after.is_none() && name_prefix.is_empty();
        let top_dir = if is_valid {
            self.find_top(mounted, dir, &top, &page, is_whole).await?
        } else {
            None
        };
        if let Some(top_dir) = top_dir {
            let scope = if is_recursive {
                WalkScope::Tree
            } else {
                WalkScope::Entries
            };
            let mut walk = DirWalk::begin(&self.merger, top_dir, scope).await?;
            walk.ticket = lock.as_ref().and_then(SyncLock::ticket);
            let merged = walk.merge_fetched(name_prefix, after, requested_at, page.clone());
            let Some(walked) = merged.await? else {
                return Ok(None);
            };
            completion = walked.coverage();
            synced.deferred = walked.deferred.into_iter().collect();
        }
        synced.unusable = self.unusable_keys(&request.dir, page, relative).await?;
        completion.has_unusable |= !synced.unusable.is_empty();
        if let Some(lock) = lock {
            lock.release_with(completion).await;
        }
        Ok(Some(synced))
    }

    /// Returns the directory `top`, which is at or under `dir`, after adding or removing it as `page`
    /// shows. `is_whole` is whether the page starts at its first key.
    async fn find_top(
        &self,
        mounted: &OpenedMount,
        dir: SyncDir,
        top: &FsPath,
        page: &ListPage,
        is_whole: bool,
    ) -> Result<Option<SyncDir>> {
        let is_empty = page.key_count() == 0 && page.skipped.is_empty();
        if *top == dir.path {
            let is_gone = is_empty
                && is_whole
                && !mounted.ufs.capabilities().atomic_rename
                && *top != mounted.entry.spec.path;
            if is_gone {
                self.merger
                    .merge_missing_dir(dir.mount, dir.seen, top)
                    .await?;
                if !matches!(
                    self.merger.metadata.query_stat(top).await?,
                    QueryResponse::Status(_)
                ) {
                    return Ok(None);
                }
            }
            return Ok(Some(dir));
        }
        if is_empty {
            return Ok(None);
        }
        let missing = top.ancestors().into_iter().chain([top.clone()]);
        for path in missing.filter(|path| path.depth() > dir.path.depth()) {
            self.merger
                .merge_found_dir(dir.mount, dir.seen, &path)
                .await?;
        }
        match self.merger.resolve_dir(top).await {
            Ok(top) if top.mount == dir.mount => Ok(Some(SyncDir {
                seen: dir.seen,
                ..top
            })),
            Err(error) if !is_not_found(&error) => Err(error),
            // Its objects are about to be deleted or moved.
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Returns the keys of `page` that the namespace cannot have. `relative` makes a key relative to
    /// `dir`.
    async fn unusable_keys(
        &self,
        dir: &FsPath,
        page: ListPage,
        relative: impl Fn(&UfsKey) -> String,
    ) -> Result<Vec<UnusableKey>> {
        let keys = page
            .entries
            .iter()
            .map(|it| &it.key)
            .chain(&page.common_prefixes);
        let dirs: HashSet<&str> = keys
            .flat_map(|key| {
                key.as_str()
                    .match_indices('/')
                    .map(|(end, _)| &key.as_str()[..end])
            })
            .collect();
        let mut unusable = Vec::new();
        for key in page.common_prefixes.iter().map(&relative) {
            if !split_prefix(dir, &key).1.is_empty() {
                unusable.push(UnusableKey { key, object: None });
            }
        }
        for entry in &page.entries {
            let key = relative(&entry.key);
            let is_usable = match split_prefix(dir, &key) {
                (_, "") => entry.size == 0,
                (parent, name) => match parent.join(name) {
                    Ok(path) if is_directory_pending(entry, &page) => {
                        let known = self.merger.metadata.query_stat(&path).await;
                        match known {
                            Ok(QueryResponse::Status(status)) => !status.is_dir(),
                            Err(error) if !is_not_found(&error) => return Err(error),
                            Ok(_) | Err(_) => true,
                        }
                    }
                    Ok(_) => !dirs.contains(entry.key.as_str()),
                    Err(_) => false,
                },
            };
            if !is_usable {
                let object = Some(UnusableObject {
                    size: entry.size,
                    etag: entry.version.identity.etag(),
                    modified: entry.modified,
                });
                unusable.push(UnusableKey { key, object });
            }
        }
        Ok(unusable)
    }
}

/// Returns the deepest directory under `dir` that the start of `prefix` names, and the rest of it.
pub(crate) fn split_prefix<'a>(dir: &FsPath, mut prefix: &'a str) -> (FsPath, &'a str) {
    let mut dir = dir.clone();
    while let Some((name, rest)) = prefix.split_once('/')
        && name_fault(name).is_none()
        && let Ok(path) = dir.join(name)
    {
        dir = path;
        prefix = rest;
    }
    (dir, prefix)
}

/// Returns whether `page` ends before the keys of a directory with the name of `entry`.
fn is_directory_pending(entry: &ObjectEntry, page: &ListPage) -> bool {
    let rest = page
        .next
        .as_ref()
        .and_then(|last| last.as_str().strip_prefix(entry.key.as_str()));
    rest.is_some_and(|rest| rest < "/")
}

/// Returns the key before the subdirectory of `dir` that `key` is in, or `key` if it is in none.
fn before_subdir(dir: &str, key: UfsKey) -> Option<UfsKey> {
    match key
        .as_str()
        .strip_prefix(dir)
        .and_then(|rest| rest.find('/'))
    {
        Some(slash) => just_before(&key.as_str()[..=dir.len() + slash]),
        None => Some(key),
    }
}
