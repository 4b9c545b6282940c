//! Reads many files in batches, with one metadata request per batch and one request to each block
//! node.
//!
//! Only the common case is batched: a small file whose metadata is fresh and whose only block is
//! cached. Every other file takes the path of a single read for the step that does not apply, so
//! syncing, cache fills and fallbacks are implemented once. A batched file is one block of one
//! content id, so it cannot mix versions.
//!
//! A file for which the caller has a listed entry needs no lookup, unless that version is gone.

mod statuses;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arustio_block_client::WholeBlock;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{FileReader as _, FirstRead, StatOptions};
use arustio_client_core::telemetry::timing;
use arustio_client_core::telemetry::usage_counters::MountCounters;
use arustio_proto::frame::MAX_BATCH_BLOCKS;
use arustio_types::cluster::NodeInfo;
use arustio_types::meta::{FileRef, FileStatus};
use arustio_types::{BlockKey, ErrorKind, FsPath, MountId, NodeId};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tracing::Instrument as _;

use super::open_content::OpenContent;
use super::reader::read_to_end;
use crate::read::{LinkPolicy, ReadPath};
use crate::sync::found::Wanted;
use crate::sync::lookup::links::may_involve_link;

/// The maximum number of batches in flight for one call. With several, the metadata server, the
/// block nodes and the client work concurrently.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
/// The maximum number of large files per batch that are read at the same time. Small files that are
/// not cached are all read concurrently, because only the store's latency limits their rate.
const MAX_LARGE_READS_PER_BATCH: usize = 16;

/// A file that a batch reads.
#[derive(Debug)]
pub(crate) struct BatchFile {
    pub(crate) path: FsPath,
    /// The version to read, or `None` for the current one.
    entry: Option<Box<FileStatus>>,
}

impl TryFrom<FileRef> for BatchFile {
    type Error = FsError;

    fn try_from(file: FileRef) -> Result<Self> {
        Ok(match file {
            FileRef::Path(path) => Self {
                path: FsPath::new(&path)?,
                entry: None,
            },
            FileRef::Entry(entry) => Self {
                path: entry.path.clone(),
                // One lookup shows for a whole batch which files are links.
                entry: Some(entry).filter(|it| !(it.is_dir() || it.is_link() || it.maybe_link)),
            },
        })
    }
}

/// The blocks to request from one node, and the position of each block's file in the batch.
struct NodeBatch<'a> {
    node: &'a NodeInfo,
    blocks: Vec<WholeBlock>,
    positions: Vec<usize>,
}

impl ReadPath {
    /// Reads each file in full. Each item is a batch that has completed: the position of its first
    /// file, and one result per file.
    pub(crate) fn read_batches(
        self: Arc<Self>,
        files: Vec<BatchFile>,
        links: LinkPolicy,
    ) -> BoxStream<'static, (usize, Vec<Result<Bytes>>)> {
        let starts = (0..files.len()).step_by(MAX_BATCH_BLOCKS);
        let mut files = files.into_iter();
        let metadata_error = Arc::new(OnceLock::new());
        let reads = futures::stream::iter(starts).map(move |start| {
            let batch: Vec<_> = files.by_ref().take(MAX_BATCH_BLOCKS).collect();
            let paths: Vec<_> = batch.iter().map(|file| file.path.clone()).collect();
            let read_path = Arc::clone(&self);
            let metadata_error = Arc::clone(&metadata_error);
            let read = async move { Ok(read_path.read_files(batch, links, &metadata_error).await) };
            let read = Box::pin(read.instrument(timing::operation("read_many", &paths[0])));
            let tasks = self.tasks.clone();
            async move {
                let results = tasks.query(&paths, read).await;
                (
                    start,
                    results.unwrap_or_else(|error| vec![Err(error); paths.len()]),
                )
            }
        });
        reads.buffer_unordered(MAX_BATCHES_IN_FLIGHT).boxed()
    }

    /// Reads one batch, and then the current versions of the entries whose bytes are gone.
    async fn read_files(
        self: &Arc<Self>,
        files: Vec<BatchFile>,
        links: LinkPolicy,
        metadata_error: &OnceLock<FsError>,
    ) -> Vec<Result<Bytes>> {
        let mut results = self.read_batch(&files, links, metadata_error).await;
        let mut retries = Vec::new();
        let mut slots = Vec::new();
        for (mut file, result) in files.into_iter().zip(&mut results) {
            let is_stale = matches!(result, Err(error) if error.kind() == ErrorKind::Stale);
            if file.entry.take().is_some() && is_stale {
                retries.push(file);
                slots.push(result);
            }
        }
        if !retries.is_empty() {
            self.has_outdated_entries.store(true, Ordering::Relaxed);
            let retried = Box::pin(self.read_batch(&retries, links, metadata_error)).await;
            for (slot, result) in slots.into_iter().zip(retried) {
                *slot = result;
            }
        }
        results
    }

    /// Reads one batch. `metadata_error` holds the first failure to reach the metadata service, so
    /// that the remaining batches of the call do not each wait for `request_timeout`.
    async fn read_batch(
        self: &Arc<Self>,
        files: &[BatchFile],
        links: LinkPolicy,
        metadata_error: &OnceLock<FsError>,
    ) -> Vec<Result<Bytes>> {
        let mut statuses = self.stat_batch(files, metadata_error).await;
        if links == LinkPolicy::Follow {
            self.follow_known_links(files, &mut statuses).await;
        }
        self.audit_opens(&mut statuses, metadata_error).await;
        let cached = self.read_cached_files(&statuses).await;
        self.prepare_store_reads(&statuses, &cached).await;
        let mut results = Vec::with_capacity(files.len());
        let mut small_reads = Vec::new();
        let mut large_reads = Vec::new();
        let mut checks = Vec::new();
        for (position, (status, cached)) in statuses.into_iter().zip(cached).enumerate() {
            let needs_check = files[position].entry.is_none()
                && status.as_ref().is_ok_and(FileStatus::needs_check);
            match (status, cached) {
                (Ok(status), Some(bytes)) if links == LinkPolicy::Keep || !status.maybe_link => {
                    if needs_check {
                        let read = self.read_if_current(status, bytes, links);
                        checks.push(Box::pin(async move { (position, read.await) }));
                    } else {
                        results.push((position, Ok(bytes)));
                    }
                }
                (Ok(status), _) => {
                    let reads = match only_block(&status) {
                        Some(_) => &mut small_reads,
                        None => &mut large_reads,
                    };
                    let read = match files[position].entry {
                        Some(_) => self.read_entry(status).left_future(),
                        None => self.read_single(status, links, needs_check).right_future(),
                    };
                    reads.push(Box::pin(async move { (position, read.await) }));
                }
                (Err(error), _) => results.push((position, Err(error))),
            }
        }
        let (checked, small, large) = tokio::join!(
            run_concurrently(checks, MAX_BATCH_BLOCKS),
            run_concurrently(small_reads, MAX_BATCH_BLOCKS),
            run_concurrently(large_reads, MAX_LARGE_READS_PER_BATCH),
        );
        results.extend(checked.into_iter().chain(small).chain(large));
        in_order(results)
    }

    /// Replaces the result of each path that has a symbolic link with that of its target. Afterward,
    /// `maybe_link` is set only for the files that a single read has to check.
    async fn follow_known_links(&self, files: &[BatchFile], statuses: &mut [Result<FileStatus>]) {
        let mut lookups = Vec::new();
        for (file, result) in files.iter().zip(statuses) {
            if may_involve_link(result.as_ref()) {
                let lookup = self.lookup.follow_links(&file.path, &StatOptions::new());
                lookups.push(async move { *result = lookup.await.map(|found| found.status) });
            } else if let Ok(status) = result {
                self.read_headers.complete_from_reads(status, false);
            }
        }
        join_all(lookups).await;
    }

    /// Records the files on mounts with `audit_opens` in the audit log, which takes one RPC.
    /// Replaces the status of a file that may not be read with the error.
    async fn audit_opens(
        &self,
        statuses: &mut [Result<FileStatus>],
        metadata_error: &OnceLock<FsError>,
    ) {
        let mut mounts = HashMap::new();
        let mut requests = Vec::new();
        for result in statuses {
            let Ok(status) = &*result else { continue };
            let Some(mount) = status.mount.filter(|_| !status.is_dir()) else {
                continue;
            };
            let mounted = match mounts.entry(mount) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(slot) => slot.insert(self.mounts.mounted(mount).await),
            };
            match mounted {
                Err(error) => *result = Err(error.clone()),
                Ok(mounted) if mounted.entry.spec.audits_opens() => {
                    requests.push((mount, status.path.clone(), result));
                }
                Ok(_) => {}
            }
        }
        let mut records = Vec::new();
        for (mount, path, _) in &requests {
            records.push(async move {
                if let Some(error) = metadata_error.get() {
                    return Err(error.clone());
                }
                match self.metadata.record_open(*mount, path).await {
                    Err(error) if error.kind() != ErrorKind::PermissionDenied => {
                        Err(metadata_error.get_or_init(|| error).clone())
                    }
                    recorded => Ok(recorded),
                }
            });
        }
        // Without a leader, the first timeout fails all files.
        let recorded = try_join_all(records).await;
        let recorded = recorded.unwrap_or_else(|error| vec![Err(error); requests.len()]);
        for ((_, _, result), recorded) in requests.into_iter().zip(recorded) {
            if let Err(error) = recorded {
                *result = Err(error);
            }
        }
    }

    /// Returns the contents of the small files that their block's owner has cached, and `None` for
    /// all other elements of `statuses`.
    async fn read_cached_files(&self, statuses: &[Result<FileStatus>]) -> Vec<Option<Bytes>> {
        let mut contents = vec![None; statuses.len()];
        let blocks = self.batchable_blocks(statuses).await;
        if blocks.is_empty() {
            return contents;
        }
        let Ok(view) = self.cache.view().await else {
            return contents;
        };
        let mut batches: HashMap<NodeId, NodeBatch<'_>> = HashMap::new();
        for (position, block) in blocks {
            let status = statuses[position].as_ref();
            let replicas = status.map_or(1, FileStatus::replica_count);
            if let Some(node) = self.cache.choose_replica(&view, &block.key, replicas) {
                let batch = batches.entry(node.id).or_insert_with(|| NodeBatch {
                    node,
                    blocks: Vec::new(),
                    positions: Vec::new(),
                });
                batch.blocks.push(block);
                batch.positions.push(position);
            }
        }
        let mut requests = Vec::new();
        for batch in batches.into_values() {
            requests.push(self.read_from_node(batch, view.epoch));
        }
        for (position, bytes) in join_all(requests).await.into_iter().flatten() {
            contents[position] = bytes;
        }
        contents
    }

    /// Obtains the presigned URLs that a reader needs for the small files that are not `cached`.
    /// Requested together, they take one RPC. A read through a loader needs none.
    async fn prepare_store_reads(&self, statuses: &[Result<FileStatus>], cached: &[Option<Bytes>]) {
        let mut requests = Vec::new();
        let mut failed_mount = None;
        for (status, cached) in statuses.iter().zip(cached) {
            if let (Ok(status), None) = (status, cached)
                && let (Some(mount), Some(source)) = (status.mount, &status.source)
                && only_block(status).is_some()
                && failed_mount != Some(mount)
            {
                if self.cache.delegates_fills(mount) {
                    // The reads then skip a second lookup, and request their orders together.
                    self.consecutive_misses.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                match self.mounts.mounted(mount).await {
                    Ok(mounted) => requests.push(async move { mounted.prepare_read(source).await }),
                    Err(_) => failed_mount = Some(mount),
                }
            }
        }
        join_all(requests).await;
    }

    /// Returns the block and the position of each file that can be read in a batch.
    async fn batchable_blocks(&self, statuses: &[Result<FileStatus>]) -> Vec<(usize, WholeBlock)> {
        let mut blocks = Vec::new();
        if !self.config.cache {
            return blocks;
        }
        // As in a single read, a file is unreadable if this client cannot open its store.
        let mut can_open = HashMap::new();
        for (position, status) in statuses.iter().enumerate() {
            let Ok(status) = status else { continue };
            let (Some(mount), Some(block)) = (status.mount, only_block(status)) else {
                continue;
            };
            let is_open = match can_open.get(&mount) {
                Some(is_open) => *is_open,
                None => {
                    self.mounts.mounted(mount).await.is_ok() && self.cache.may_read(mount).await
                }
            };
            can_open.insert(mount, is_open);
            if is_open {
                blocks.push((position, block));
            }
        }
        blocks
    }

    /// Sends one request to a node, and returns each block's position and data. A failed request
    /// returns nothing, like a cache miss.
    async fn read_from_node(
        &self,
        batch: NodeBatch<'_>,
        epoch: u64,
    ) -> Vec<(usize, Option<Bytes>)> {
        let contents = self.cache.read_many(batch.node, &batch.blocks, epoch).await;
        let contents = contents.unwrap_or_default();
        let hits = batch.blocks.iter().zip(&contents);
        let hits = hits.filter_map(|(block, bytes)| Some((block.key, bytes.as_ref()?.len())));
        let mut usage: Option<(MountId, Arc<MountCounters>)> = None;
        for (key, length) in hits {
            let mount = key.content.mount();
            usage.take_if(|(previous, _)| *previous != mount);
            let (_, counters) = usage.get_or_insert_with(|| (mount, self.cache.usage_of(mount)));
            counters.record_node_read(length as u64);
        }
        if usage.is_some() {
            self.consecutive_misses.store(0, Ordering::Relaxed);
        }
        batch.positions.into_iter().zip(contents).collect()
    }

    /// Reads exactly the version `entry`, which is not a link. Fails with `Stale` if it is gone.
    async fn read_entry(self: &Arc<Self>, entry: FileStatus) -> Result<Bytes> {
        // If a data set was rewritten, each of its files would otherwise cost a failed `GET` in every
        // epoch. The namespace cannot show whether a versioned bucket still has an object.
        let source = entry.source.as_ref();
        if self.has_outdated_entries.load(Ordering::Relaxed)
            && only_block(&entry).is_some()
            && source.is_some_and(|it| it.version.version_id.is_none())
        {
            let content = OpenContent::new(self, entry.clone()).await?;
            if content.find_file(self).await?.is_none() {
                return Err(content.stale_error());
            }
        }
        let reader = self.open_status(entry, LinkPolicy::Keep, false).await?;
        // A handle that has revealed its status stays with that version.
        reader.status();
        read_to_end(&reader).await.map(Bytes::from)
    }

    /// Checks the store, and returns the `cached` contents of `status` unless its file has changed.
    async fn read_if_current(
        self: &Arc<Self>,
        status: FileStatus,
        cached: Bytes,
        links: LinkPolicy,
    ) -> Result<Bytes> {
        let options = StatOptions::new().follow_links(links == LinkPolicy::Follow);
        let wanted = Wanted::File(FirstRead::Unknown);
        let current = self
            .lookup
            .find(&status.path, &options, wanted)
            .await?
            .status;
        if current.content_id() == status.content_id() {
            return Ok(cached);
        }
        if current.path != status.path {
            self.audit_open(&current).await?;
        }
        self.read_single(current, links, false).await
    }

    async fn read_single(
        self: &Arc<Self>,
        status: FileStatus,
        links: LinkPolicy,
        needs_check: bool,
    ) -> Result<Bytes> {
        let reader = self.open_status(status, links, needs_check).await?;
        read_to_end(&reader).await.map(Bytes::from)
    }
}

/// Returns the block of a file that has exactly one, if it is small enough for a batch.
fn only_block(status: &FileStatus) -> Option<WholeBlock> {
    let key = BlockKey {
        content: status.content_id()?,
        size: status.block_size,
        index: 0,
    };
    WholeBlock::new(key, status.size)
}

/// Runs up to `limit` of `futures` at a time, and returns their outputs in order of completion. A
/// slow future therefore does not delay the start of the others.
async fn run_concurrently<F: Future>(futures: Vec<F>, limit: usize) -> Vec<F::Output> {
    futures::stream::iter(futures)
        .buffer_unordered(limit)
        .collect()
        .await
}

/// Sorts values by their positions and returns them without the positions.
fn in_order<T>(mut values: Vec<(usize, T)>) -> Vec<T> {
    values.sort_unstable_by_key(|(position, _)| *position);
    values.into_iter().map(|(_, value)| value).collect()
}
