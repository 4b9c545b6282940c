//! Loading: files are brought to the block nodes before anybody reads them.
//!
//! A load is like a reader that nobody waits for, with two differences. What nodes have is
//! counted and not fetched. And where a reader goes on without the cache when it is busy,
//! a load waits: for room in its own buffer, for a node that is busy, for what others bring
//! of the same bytes. It asks for leases as readers do, so that everybody who loads or reads
//! the same cold range is together one request to the store.
//!
//! `file` looks at what is there, copies between nodes, and verifies; `bring` is the store's
//! part; [`Pace`] keeps a bandwidth. Several files, several runs of blocks of each, and the
//! bytes on their way are bounded by the one [`Job`] that they share.
//!
//! Invariant: a file without an error had every byte acknowledged by the nodes that it
//! belongs on. That it stays there is not promised: what comes later may evict it.

mod file;
mod fill_task;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::meta::FileStatus;
use arustio_types::{ErrorKind, FsPath};
use futures::stream::{BoxStream, unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

use self::file::Loader;
use super::fetch::Fetcher;
use super::open_content::{Counters, OpenContent};
use crate::budget::Budget;
use crate::error::{FsError, Result};
use crate::fs::{ListOptions, LoadEvent, LoadOptions, LoadedFile};
use crate::pace::Pace;
use crate::read::ReadPath;

/// Files at once: enough to hide the first byte of small ones.
const FILES: usize = 16;
/// Requests to under file systems at once.
const REQUESTS: usize = 16;
/// Events that nobody has taken yet.
const EVENTS: usize = 64;
/// Bytes that go from node to node, or are read back, at a time.
const STEP: u64 = 4 << 20;
/// As readers' `read.replicas`.
const MOST_REPLICAS: usize = 8;

/// Loads everything at and below these paths.
pub(crate) fn load(
    read_path: Arc<ReadPath>,
    paths: Vec<FsPath>,
    options: LoadOptions,
) -> BoxStream<'static, Result<LoadEvent>> {
    let (events, receiver) = mpsc::channel(EVENTS);
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        if let Err(error) = run(read_path, paths, options, &events).await {
            // Nobody listens any more: then nobody misses it.
            let _ = events.send(Err(error.during("load"))).await;
        }
    }));
    unfold((receiver, task), |(mut receiver, task)| async move {
        let event = receiver.recv().await?;
        Some((event, (receiver, task)))
    })
    .boxed()
}

async fn run(
    read_path: Arc<ReadPath>,
    paths: Vec<FsPath>,
    options: LoadOptions,
    events: &mpsc::Sender<Result<LoadEvent>>,
) -> Result<()> {
    read_path.tasks.check_open()?;
    let job = Arc::new(Job::new(&read_path, options, events.clone()).await?);
    let replicas = job.replicas;
    job.tell(LoadEvent::Started { replicas }).await;
    let everything = ListOptions {
        recursive: true,
        ..ListOptions::default()
    };
    let listings = paths
        .into_iter()
        .map(move |path| read_path.namespace.list(path, everything.clone()));
    let entries = futures::stream::iter(listings).flatten();
    let files = entries.try_filter(|entry| std::future::ready(!entry.is_dir()));
    let loads = files.map_ok(|file| {
        // A task of its own: sums are worth a core.
        let work = tokio::spawn(Arc::clone(&job).file(file));
        let work = AbortOnDropHandle::new(work);
        async move { work.await.map_err(|_| broken()) }
    });
    let loads = loads.try_buffer_unordered(FILES);
    loads
        .try_for_each(|file| async {
            job.tell(LoadEvent::File(file)).await;
            Ok(())
        })
        .await
}

fn broken() -> FsError {
    FsError::new(
        ErrorKind::Internal,
        "a task of the load panicked; please report this",
    )
}

/// What the files of one load share.
#[derive(Debug)]
pub(super) struct Job {
    read_path: Arc<ReadPath>,
    /// Nodes that each block is given to.
    replicas: usize,
    verify: bool,
    /// For bytes on their way to nodes.
    room: Budget,
    requests: Semaphore,
    pace: Option<Pace>,
    /// A file was given up since nodes do not take blocks: the next ones do not wait as long.
    hopeless: AtomicBool,
    events: mpsc::Sender<Result<LoadEvent>>,
}

impl Job {
    async fn new(
        read_path: &Arc<ReadPath>,
        options: LoadOptions,
        events: mpsc::Sender<Result<LoadEvent>>,
    ) -> Result<Self> {
        let read = &read_path.config;
        let refuse = |message: &str| Err(FsError::new(ErrorKind::InvalidArgument, message));
        if !read.cache {
            return refuse("this client has no cache to load to (read.cache = false)");
        }
        let wanted = options.replicas.unwrap_or(read.replicas);
        if !(1..=MOST_REPLICAS).contains(&wanted) {
            return refuse("replicas must be from 1 to 8");
        }
        let replicas = wanted.min(takers(read_path).await?);
        if replicas == 0 {
            let message = "there is nothing to load to: no block node runs that takes blocks. See: \
                           arustio admin node list";
            return Err(FsError::new(ErrorKind::Unavailable, message));
        }
        Ok(Self {
            read_path: Arc::clone(read_path),
            replicas,
            verify: options.verify,
            // What is sent at once is never more.
            room: Budget::new(read.fill_buffer.get().max(STEP)),
            requests: Semaphore::new(REQUESTS),
            pace: options
                .bandwidth
                .map(|bandwidth| Pace::new(bandwidth.get())),
            hopeless: AtomicBool::new(false),
            events,
        })
    }

    async fn tell(&self, event: LoadEvent) {
        // Whoever listened may be gone; this ends soon then.
        let _ = self.events.send(Ok(event)).await;
    }

    async fn came(&self, bytes: u64) {
        if bytes > 0 {
            self.hopeless.store(false, Ordering::Relaxed);
            self.tell(LoadEvent::Bytes(bytes)).await;
        }
    }

    /// Room for bytes on their way, as soon as there is some.
    async fn room(&self, bytes: u64) -> Result<OwnedSemaphorePermit> {
        let room = self.room.take_within(bytes, Duration::MAX).await;
        // Never closed.
        room.ok_or_else(broken)
    }

    async fn file(self: Arc<Self>, status: FileStatus) -> LoadedFile {
        let (path, size) = (status.path.clone(), status.size);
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

    async fn load_file(&self, status: FileStatus, counters: &Arc<Counters>) -> Result<()> {
        if status.size == 0 {
            return Ok(());
        }
        let fetcher = Fetcher {
            pin: Arc::new(OpenContent::new(&self.read_path, status).await?),
            read_path: Arc::clone(&self.read_path),
            counters: Arc::clone(counters),
            stream: None,
        };
        fetcher.check_mount().await?;
        let loader = Loader { job: self, fetcher };
        loader.load().await?;
        match self.verify {
            true => loader.verify().await,
            false => Ok(()),
        }
    }
}

/// How many nodes take blocks.
async fn takers(read_path: &ReadPath) -> Result<usize> {
    let view = read_path.cache.view().await?;
    let takes = view
        .nodes
        .iter()
        .filter(|node| node.weight > 0 && !node.draining);
    Ok(takes.count())
}
