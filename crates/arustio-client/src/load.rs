//! Loads files into the block cache before they are read (cache warming, or explicit prefetch).
//!
//! A load works like a reader, with two differences. Data that is already cached is counted instead
//! of fetched. And where a reader would fall back to the store and skip a busy cache, a load
//! accepts backpressure: it waits for buffer space, for a busy node, and for other clients that are
//! fetching the same bytes. It uses fill leases as readers do, so all loads and reads of the same
//! uncached range share one store request.
//!
//! The `file` module finds the missing blocks and verifies them. `delegate` has the loaders of their
//! nodes fetch them, and `ordered` is the loader's side of that. `fill_task` fetches from the store,
//! in a loader or, if that fails, in a caller that may fill the cache. `repair` restores pinned blocks
//! and prefetches data sets for the leader. One shared [`LoadJob`] bounds the work across all files,
//! their runs of blocks, and the bytes in flight.
//!
//! Invariant: if a file is reported without an error, the nodes that own its blocks acknowledged
//! every byte. The data may still be evicted later.

pub(crate) mod delegate;
mod file;
mod fill_task;
pub(crate) mod ordered;
mod rate_limit;
pub(crate) mod repair;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::ListOptions;
use arustio_client_core::runtime::budget::Budget;
use arustio_client_core::runtime::cancellation::Reach;
use arustio_transport::bandwidth_limiter::BandwidthLimiter;
use arustio_types::cluster::NodeInfo;
use arustio_types::meta::FileStatus;
use arustio_types::placement::MAX_REPLICAS;
use arustio_types::{BlockKey, ByteSize, ErrorKind, EvictionHint, FsPath, MountId};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use self::delegate::{Delegation, JOBS_PER_LOADER, Route, is_file_changed};
use self::file::FileLoad;
use self::rate_limit::{RateLimit, RateLimitAction};
use crate::control::{LoadEvent, LoadOptions, LoadedFile};
use crate::namespace::list::DirLister;
use crate::read::ReadPath;
use crate::read::open_content::Counters;

/// The maximum number of files that are loaded concurrently, and of runs of blocks in each.
const MAX_CONCURRENCY: usize = 1024;
/// The number of files that are loaded concurrently however large they are, so that the end of one
/// overlaps with the others.
const MIN_CONCURRENT_FILES: usize = 4;
/// The number of consecutive files that may outlast `store_timeout`. The load then fails, because
/// each remaining file would wait as long.
const MAX_CONSECUTIVE_STORE_TIMEOUTS: u32 = 10;
/// The number of events that are buffered until the caller consumes them.
const EVENT_CHANNEL_CAPACITY: usize = 64;

/// Starts loading all files at and under `paths` into the cache, and returns a stream of progress
/// events. Dropping the stream cancels the load.
pub(crate) fn load(
    read_path: Arc<ReadPath>,
    lister: Arc<DirLister>,
    paths: Vec<FsPath>,
    options: LoadOptions,
) -> BoxStream<'static, Result<LoadEvent>> {
    let tasks = read_path.tasks.clone();
    // The listing of each path waits for the canceled changes there.
    let events = tasks.stream(&[], Reach::Entry, EVENT_CHANNEL_CAPACITY, |events| {
        Box::pin(run(read_path, lister, paths, options, events))
    });
    events.map_err(|error| error.during("load")).boxed()
}

async fn run(
    read_path: Arc<ReadPath>,
    lister: Arc<DirLister>,
    paths: Vec<FsPath>,
    options: LoadOptions,
    events: mpsc::Sender<LoadEvent>,
) -> Result<()> {
    let job = Arc::new(LoadJob::new(&read_path, options, events).await?);
    let replicas = job.replicas;
    job.emit(LoadEvent::Started { replicas }).await;
    let list_options = ListOptions::new().recursive(true);
    let listings = paths
        .into_iter()
        .map(move |path| lister.list(path, list_options.clone()));
    let entries = futures::stream::iter(listings).flatten();
    let files = entries.try_filter(move |entry| {
        let is_in_shard = options
            .shard
            .is_none_or(|shard| shard.contains(&entry.path));
        std::future::ready(is_in_shard && !entry.is_dir())
    });
    let loads = files.map_ok(|file| {
        let job = Arc::clone(&job);
        // Spawn a task per file, so that checksums are computed on several cores, and so that the
        // files are polled while `emit` waits for the consumer.
        let work = AbortOnDropHandle::new(tokio::spawn(async move {
            if let Some(mount) = file.mount {
                // This renews a block token that is older than the grant.
                job.read_path.cache.may_read(mount).await;
            }
            job.read_path.read_headers.limit_queued_headers().await;
            job.load_and_report(file).await
        }));
        async move { work.await.map_err(|_| task_panicked_error()) }
    });
    let loads = loads.try_buffer_unordered(job.concurrency);
    loads
        .try_fold(0, |timeouts, file| {
            let timed_out = file.error.clone().filter(FsError::store_retries_timed_out);
            let emitted = job.emit(LoadEvent::File(file));
            async move {
                emitted.await;
                match timed_out {
                    None => Ok(0),
                    Some(_) if timeouts + 1 < MAX_CONSECUTIVE_STORE_TIMEOUTS => Ok(timeouts + 1),
                    Some(error) => Err(error),
                }
            }
        })
        .await?;
    job.read_path.read_headers.flush_read_headers().await;
    if let Some(limiter) = &job.limiter {
        // The last run also counts, so that a series of small loads stays within the limit.
        limiter.acquire(0).await;
    }
    Ok(())
}

/// Returns about how much memory it takes to fetch `bytes` into the cache: at least the buffers of a
/// connection, and at most a block of the default size, because the data is sent block by block.
pub(crate) fn fetch_memory_bytes(bytes: u64) -> u64 {
    bytes.clamp(256 << 10, 4 << 20)
}

fn task_panicked_error() -> FsError {
    FsError::new(
        ErrorKind::Internal,
        "a load task panicked; please report this",
    )
}

/// The settings and limits that all files of one load share.
#[derive(Debug)]
struct LoadJob {
    read_path: Arc<ReadPath>,
    /// The number of nodes that each block is written to, unless its path specifies that.
    replicas: usize,
    options: LoadOptions,
    /// The number of files, and of runs of blocks in each, that keeps all loaders busy.
    concurrency: usize,
    delegation: Delegation,
    /// Limits the data that passes through this process.
    buffer_budget: Budget,
    /// A file holds a permit for each of its blocks, so that large files complete one after another.
    block_permits: Semaphore,
    limiter: Option<BandwidthLimiter>,
    /// Set when a file fails because nodes do not accept blocks, so that later files fail without
    /// waiting as long. Any progress clears it.
    fail_fast: AtomicBool,
    rate_limit: Mutex<RateLimit>,
    /// The quota of each mount, which is queried once per load.
    quotas: Mutex<HashMap<MountId, Arc<OnceCell<Option<ByteSize>>>>>,
    events: mpsc::Sender<LoadEvent>,
}

impl LoadJob {
    async fn new(
        read_path: &Arc<ReadPath>,
        options: LoadOptions,
        events: mpsc::Sender<LoadEvent>,
    ) -> Result<Self> {
        let read = &read_path.config;
        let reject = |message: &str| Err(FsError::new(ErrorKind::InvalidArgument, message));
        if !read.cache {
            return reject(
                "cannot load files because the cache is disabled for this client \
                           (read.cache = false)",
            );
        }
        let requested_replicas = options.replicas.unwrap_or(1);
        if !(1..=usize::from(MAX_REPLICAS)).contains(&requested_replicas) {
            return reject("replicas must be from 1 to 8");
        }
        let nodes = count_writable_nodes(read_path).await?;
        let replicas = requested_replicas.min(nodes);
        if replicas == 0 {
            let message = "cannot load files because no running block node accepts blocks; see: \
                           arustio admin node list";
            return Err(FsError::new(ErrorKind::Unavailable, message));
        }
        let concurrency = (nodes * JOBS_PER_LOADER).min(MAX_CONCURRENCY);
        Ok(Self {
            read_path: Arc::clone(read_path),
            replicas,
            options,
            concurrency,
            delegation: Delegation::default(),
            buffer_budget: Budget::new(read_path.cache.read_memory().max_window_bytes()),
            block_permits: Semaphore::new(concurrency),
            limiter: options
                .bandwidth
                .map(|bandwidth| BandwidthLimiter::new(bandwidth.get())),
            fail_fast: AtomicBool::new(false),
            rate_limit: Mutex::default(),
            quotas: Mutex::default(),
            events,
        })
    }

    async fn emit(&self, event: LoadEvent) {
        // If the receiver was dropped, this task is about to be aborted.
        let _ = self.events.send(event).await;
    }

    async fn report_progress(&self, bytes: u64) {
        if bytes > 0 {
            self.fail_fast.store(false, Ordering::Relaxed);
            self.emit(LoadEvent::Bytes(bytes)).await;
        }
    }

    /// Waits for the delay that the store has specified in `error`. Fails with `error` if there is
    /// none, or if the store has rejected all requests for too long.
    async fn wait_for_rate_limit(&self, error: FsError) -> Result<()> {
        let Some(delay) = error.store_retry_after() else {
            return Err(error);
        };
        let action = self
            .rate_limit
            .lock()
            .record_rejection(Instant::now(), delay);
        match action {
            RateLimitAction::StartWait(delay) => {
                self.emit(LoadEvent::RateLimited(delay)).await;
                sleep(delay).await;
            }
            RateLimitAction::JoinWait(delay) => sleep(delay).await,
            RateLimitAction::Fail => return Err(error),
        }
        Ok(())
    }

    /// Waits until `bytes` fit in the budget for data in flight (backpressure), and reserves them.
    async fn reserve_buffer(&self, bytes: u64) -> Result<OwnedSemaphorePermit> {
        let permit = self.buffer_budget.acquire(bytes).await;
        // The semaphore is never closed.
        permit.ok_or_else(task_panicked_error)
    }

    /// Has the loader of `target` copy a block from `source`. Returns whether it now has all of it.
    async fn copy_by_loader(
        &self,
        target: &NodeInfo,
        source: &NodeInfo,
        key: BlockKey,
    ) -> Result<bool> {
        let cache = &self.read_path.cache;
        let hint = Some(EvictionHint::Wanted);
        let copy = cache.copy_block(target, source.id, key, 0..key.size.bytes(), hint);
        let route = Route::FromNode(target.id, source.id);
        self.delegation
            .run(route, key.size.bytes(), Box::pin(copy), |error| {
                !is_file_changed(error)
            })
            .await
    }

    async fn load_and_report(self: Arc<Self>, status: FileStatus) -> LoadedFile {
        let path = status.path.clone();
        let size = status.size;
        let counters = Arc::default();
        let failed = self.load_file(status, &counters).await.err();
        let read = counters.snapshot();
        LoadedFile {
            error: failed.map(|error| error.at(&path).during("load")),
            path,
            size,
            cache_bytes: read.cache_bytes,
            ufs_bytes: read.ufs_bytes,
            ufs_requests: read.ufs_requests,
        }
    }

    /// Fails if the quota of the mount of `file` is too small for its first block. The block nodes
    /// would reject it only after it has been read from the store.
    async fn check_quota(&self, file: &FileStatus) -> Result<()> {
        let Some(mount) = file.mount else {
            return Ok(());
        };
        let cell = Arc::clone(self.quotas.lock().entry(mount).or_default());
        let query = || Box::pin(self.cache_quota(mount));
        let quota = *cell.get_or_try_init(query).await?;
        let block = ByteSize(file.size.min(file.block_size.bytes()));
        let Some(quota) = quota.filter(|quota| quota.get() < block.get()) else {
            return Ok(());
        };
        let message = format!(
            "its mount's cache.quota is {}, which is less than one block of it ({}); raise or \
             remove the quota",
            quota.human(),
            block.human()
        );
        Err(FsError::new(ErrorKind::NoSpace, message))
    }

    /// Returns the `cache.quota` of `mount`, or `None` if it has none or does not exist.
    async fn cache_quota(&self, mount: MountId) -> Result<Option<ByteSize>> {
        let mounts = self.read_path.metadata.query_mounts().await?;
        let Some(entry) = mounts.into_iter().find(|entry| entry.id == mount) else {
            return Ok(None);
        };
        let conf = self.read_path.metadata.path_conf(&entry.spec.path).await?;
        Ok(conf.own.cache_quota)
    }

    async fn load_file(&self, status: FileStatus, counters: &Arc<Counters>) -> Result<()> {
        if status.size == 0 {
            return Ok(());
        }
        self.check_quota(&status).await?;
        let blocks = status.size.div_ceil(status.block_size.bytes());
        let permits = blocks.min((self.concurrency / MIN_CONCURRENT_FILES) as u64);
        // The semaphore is never closed.
        let _permits = self.block_permits.acquire_many(permits as u32).await;
        let loader = FileLoad::new(self, status, Arc::clone(counters)).await?;
        loader.load().await?;
        if self.options.verify {
            loader.verify().await
        } else {
            Ok(())
        }
    }
}

/// Returns the number of nodes that accept new blocks.
async fn count_writable_nodes(read_path: &ReadPath) -> Result<usize> {
    let view = read_path.cache.view().await?;
    let writable = view
        .nodes
        .iter()
        .filter(|node| node.weight > 0 && !node.draining);
    Ok(writable.count())
}
