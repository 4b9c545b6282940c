//! Executes the effect of a recursive delete: deletes the objects of a detached tree in batches,
//! and restores the entries of those that the store rejects.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_block_client::BlockExtent;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::store_retry::SMALL_REQUEST_DEADLINE;
use arustio_meta_client::session::SentRequest;
use arustio_meta_client::unexpected;
use arustio_types::meta::query::DetachedFile;
use arustio_types::meta::{Command, Consistency, Query, QueryResponse};
use arustio_types::{
    Classify, ContentId, ErrorKind, Incarnation, InodeId, RetryAdvice, Source, UfsKey,
};
use arustio_ufs::{
    DeleteRequest, DeleteResult, MAX_DELETES_PER_BATCH, UfsDeleteOptions, UfsError, delete_many,
    delete_singly,
};
use futures::StreamExt as _;
use futures::stream::BoxStream;

use super::executor::{EffectExecutor, StepResult, StopReason};
use super::order::{deepest_first, depth_of_key};
use super::step::end::MAX_ATTEMPTS;

/// The page size, in entries, for cleaning up a deleted directory tree. The client reads a page of
/// entries with one query, deletes their objects from the store, and then removes the entries with
/// one command.
const TREE_PAGE_SIZE: usize = MAX_DELETES_PER_BATCH;
/// The maximum number of pages of entries that are processed together when cleaning up a deleted
/// directory tree. Their objects are deleted concurrently, which saves round trips to a
/// high-latency store. A higher value would add load on the metadata service, because the query for
/// each page has to skip the earlier pages.
const MAX_TREE_PAGES_PER_BATCH: usize = 4;
/// The maximum number of entries that one command restores. The metadata service resolves the whole
/// path of each, and applies no other command in the meantime.
const MAX_RESTORED_PER_COMMAND: usize = 32;

/// How deletes are sent.
#[derive(Debug, Clone, Copy)]
enum Batching {
    Batches,
    /// One request per object, because a store may never respond to a large batch.
    Singly,
}

/// Returns a stream of conditional deletes for `sources`, which ends early once `failed` is set.
fn delete_requests(
    sources: Vec<Source>,
    failed: Arc<AtomicBool>,
) -> BoxStream<'static, DeleteRequest> {
    let requests = sources.into_iter().map(|source| DeleteRequest {
        key: source.key,
        required: Some(source.version),
        check: arustio_ufs::VersionCheck::Listing,
    });
    let continues = move |_: &DeleteRequest| !failed.load(Ordering::Relaxed);
    futures::stream::iter(requests.take_while(continues)).boxed()
}

/// The objects that the store will not delete unless their protection is changed: their number and
/// the first error.
#[derive(Debug, Default, Clone)]
struct RejectedDeletes {
    count: u64,
    first_error: Option<FsError>,
    /// The keys of those in the current batch.
    batch_keys: HashSet<UfsKey>,
    /// The number of other objects, which were left alone because they have another version.
    changed: u64,
    first_changed: Option<UfsKey>,
}

impl RejectedDeletes {
    fn add(&mut self, key: UfsKey, error: FsError) {
        self.count += u64::from(self.batch_keys.insert(key));
        self.first_error.get_or_insert(error);
    }

    fn into_result(self) -> Result<()> {
        match self.first_error {
            None => Ok(()),
            Some(error) if self.count == 1 => Err(error),
            Some(error) => {
                let message = format!(
                    "{} objects could not be deleted; first error: {}",
                    self.count,
                    error.message()
                );
                Err(FsError::new(error.kind(), message))
            }
        }
    }
}

/// Returns the keys of the ancestor directories of `files`, up to and including `prefix`. Each
/// directory comes before its parent.
fn parent_dirs(files: &[DetachedFile], prefix: &UfsKey) -> Vec<UfsKey> {
    let mut dirs = BTreeSet::new();
    for source in files.iter().filter_map(|file| file.source.as_ref()) {
        let mut rest = source.key.as_str();
        while let Some(slash) = rest.trim_end_matches('/').rfind('/') {
            rest = &rest[..=slash];
            if !rest.starts_with(prefix.as_str()) || !dirs.insert(rest) {
                break;
            }
        }
    }
    // A directory sorts before its contents, so reverse the order.
    dirs.into_iter().rev().map(UfsKey::new).collect()
}

impl EffectExecutor {
    /// Deletes the objects of the detached tree `root`, whose keys start with `prefix`. Fails after
    /// the last batch if the store has rejected any of them.
    pub(super) async fn delete_tree(&self, prefix: &UfsKey, root: InodeId) -> StepResult {
        let mut rejected = RejectedDeletes::default();
        loop {
            // Finished entries are freed, so the next batch always starts at the first page.
            let (files, incarnation) = self.list_detached(root).await?;
            // The root directory is listed last, and is freed together with the effect.
            let last_page = files.iter().any(|file| file.inode == root);
            let dirs = parent_dirs(&files, prefix);
            let cached: Vec<_> = files
                .iter()
                .filter_map(|file| self.cached_extent(file, incarnation))
                .collect();
            let stored = files.iter().filter_map(|file| file.source.clone());
            for same_depth in deepest_first(stored, |source| depth_of_key(&source.key)) {
                self.delete_all_with_retry(&same_depth, &mut rejected)
                    .await?;
            }
            self.context.cache.mark_blocks_obsolete(cached);
            self.delete_empty_dirs(dirs, &mut rejected).await?;
            // The service frees the last batch lazily, but that restores nothing.
            let rejected_keys = std::mem::take(&mut rejected.batch_keys);
            if !last_page || !rejected_keys.is_empty() {
                self.free_detached(&files, &rejected_keys).await?;
            }
            if last_page {
                self.finish(None).await?;
                self.report_changed(&rejected);
                return Ok(rejected.into_result()?);
            }
        }
    }

    /// Notifies the user of the objects that were left alone. They count as written after the delete.
    /// An error would invite a retry, which would delete them.
    fn report_changed(&self, rejected: &RejectedDeletes) {
        if let Some(key) = &rejected.first_changed {
            self.context.waits.notify(&format!(
                "kept the objects that another program changed during the delete ({} in total), \
                 such as {}",
                rejected.changed,
                self.mounted.ufs.describe().location(key)
            ));
        }
    }

    /// Frees the entries `files` of a deleted tree. Those whose objects have `rejected_keys` return
    /// to the namespace.
    async fn free_detached(
        &self,
        files: &[DetachedFile],
        rejected_keys: &HashSet<UfsKey>,
    ) -> StepResult {
        let page_size = match rejected_keys.len() {
            0..=MAX_RESTORED_PER_COMMAND => TREE_PAGE_SIZE,
            _ => MAX_RESTORED_PER_COMMAND,
        };
        for page in files.chunks(page_size) {
            let rejected = page.iter().filter(|file| {
                (file.source.as_ref()).is_some_and(|source| rejected_keys.contains(&source.key))
            });
            self.record(Command::FreeDetached {
                restore: self.assignment.origin.restore_mode(),
                effect: self.effect,
                inodes: page.iter().map(|file| file.inode).collect(),
                rejected: rejected.map(|file| file.inode).collect(),
            })
            .await?;
        }
        Ok(())
    }

    /// Deletes those of `dirs` that are empty, if the store has real directories. The store created
    /// them implicitly as parents of objects, and the next listing would add them back to the
    /// namespace. No client can create files in them through the namespace until this effect is
    /// complete. A delete that the store rejects permanently is counted in `rejected`.
    async fn delete_empty_dirs(
        &self,
        dirs: Vec<UfsKey>,
        rejected: &mut RejectedDeletes,
    ) -> Result<()> {
        if !self.has_real_directories() {
            return Ok(());
        }
        for key in dirs {
            let deadline = self.deadline(SMALL_REQUEST_DEADLINE).await?;
            let options = UfsDeleteOptions::new(None, deadline);
            match self.mounted.ufs.delete(&key, options).await {
                Ok(_) => {}
                Err(error) if error.advice() == RetryAdvice::Never && !error.in_doubt() => {
                    rejected.add(key, self.store_error(error));
                }
                Err(error) => return Err(self.store_error(error)),
            }
        }
        Ok(())
    }

    /// Returns the range of blocks that a deleted file may occupy in the cache, or `None` if its
    /// cache key (content id) cannot be determined. Assumes the default block size if the file has
    /// none recorded.
    fn cached_extent(&self, file: &DetachedFile, incarnation: Incarnation) -> Option<BlockExtent> {
        let derived = |source: &Source| {
            let mount = &self.mounted.entry;
            let key = &source.key;
            let identity = &source.version.identity;
            let id = self.mounted.id();
            let generation = mount.generation;
            ContentId::derived(incarnation, id, generation, key, identity, file.size)
        };
        let content = file.content.or_else(|| file.source.as_ref().map(derived));
        let size = file.block_size.unwrap_or_default();
        Some(BlockExtent::for_content(content?, size, file.size))
    }

    /// Returns the first [`MAX_TREE_PAGES_PER_BATCH`] pages of entries of the deleted tree `root`,
    /// and the cluster's incarnation (an ID that changes when the cluster is restored from a
    /// backup).
    async fn list_detached(&self, root: InodeId) -> Result<(Vec<DetachedFile>, Incarnation)> {
        let mut all_files = Vec::new();
        let mut after = None;
        let mut pages = 0;
        loop {
            let query = Query::Detached {
                root,
                after,
                limit: TREE_PAGE_SIZE,
            };
            let metadata = &self.context.metadata;
            let response = metadata
                .checked_query(query, Consistency::Linearizable)
                .await?;
            let QueryResponse::Detached {
                files,
                next,
                incarnation,
            } = response
            else {
                return Err(unexpected("listing a deleted tree", &response));
            };
            all_files.extend(files);
            after = next;
            pages += 1;
            if after.is_none() || pages == MAX_TREE_PAGES_PER_BATCH {
                return Ok((all_files, incarnation));
            }
        }
    }

    async fn delete_all_with_retry(
        &self,
        sources: &[Source],
        rejected: &mut RejectedDeletes,
    ) -> StepResult {
        let mut retry = self.assignment.retry.clone();
        let rejected_before = rejected.clone();
        loop {
            match self.delete_all(sources.to_vec(), rejected).await {
                Err(StopReason::Failed(error)) if retry.backoff(&error).await => {
                    rejected.clone_from(&rejected_before);
                }
                removed => return removed,
            }
        }
    }

    /// Deletes the objects `sources` from the store. A delete that the store rejects permanently is
    /// counted in `rejected`, and the others continue.
    async fn delete_all(&self, sources: Vec<Source>, rejected: &mut RejectedDeletes) -> StepResult {
        let mut remaining = self
            .send_deletes(sources, Batching::Batches, rejected)
            .await?;
        for _ in 1..MAX_ATTEMPTS {
            if remaining.is_empty() {
                return Ok(());
            }
            let sources = remaining.into_iter().map(|(source, _)| source).collect();
            remaining = self
                .send_deletes(sources, Batching::Singly, rejected)
                .await?;
        }
        match remaining.pop() {
            Some((_, error)) => Err(error.into()),
            None => Ok(()),
        }
    }

    /// Sends one delete for each of `sources`, and returns those that got no response, with their
    /// errors. Returns only after every request has received a response or has expired, even with
    /// an error, because a delayed request could delete a newer object.
    async fn send_deletes(
        &self,
        sources: Vec<Source>,
        batching: Batching,
        rejected: &mut RejectedDeletes,
    ) -> Result<Vec<(Source, FsError)>> {
        let deadline = self.deadline(SMALL_REQUEST_DEADLINE).await?;
        let failed = Arc::new(AtomicBool::new(false));
        let requests = delete_requests(sources, Arc::clone(&failed));
        let ufs = &*self.mounted.ufs;
        let mut results = match batching {
            Batching::Batches => delete_many(ufs, requests, deadline),
            Batching::Singly => delete_singly(ufs, requests, deadline),
        };
        let mut key_in_doubt = None;
        let mut to_retry = Vec::new();
        let mut first_result = Ok(());
        while let Some(DeleteResult { request, result }) = results.next().await {
            let DeleteRequest { key, required, .. } = request;
            let in_doubt = (result.as_ref()).map_or_else(UfsError::in_doubt, |it| it.in_doubt);
            if in_doubt {
                // The current time is an upper bound for when the request was sent.
                self.set_in_doubt(SentRequest::now(deadline));
                key_in_doubt = Some(key.clone());
            }
            let Err(error) = result else { continue };
            if error.kind() == ErrorKind::Conflict {
                rejected.changed += 1;
                rejected.first_changed.get_or_insert(key);
                continue;
            }
            let is_permanent = error.advice() == RetryAdvice::Never;
            let error = self.store_error(error);
            if in_doubt {
                to_retry.extend(required.map(|version| (Source { key, version }, error)));
            } else if is_permanent {
                rejected.add(key, error);
            } else {
                failed.store(true, Ordering::Relaxed);
                first_result = first_result.and(Err(error));
            }
        }
        if let Some(key) = key_in_doubt {
            self.await_expiry(&key).await?;
        }
        first_result.map(|()| to_retry)
    }
}
