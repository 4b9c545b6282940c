//! Retains what the response to a `GET` shows about a regular file: its headers, and that it is not
//! a symbolic link.
//!
//! This client uses the result immediately, and records it in the namespace for the others, in
//! batches. A user with only a read grant cannot record it. A delegation token can for them, and
//! so can the leader after a loader's report. A result that is lost costs one `HEAD` later.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::cached::header_bytes;
use arustio_meta_client::mounts::OpenedMount;
use arustio_proto::node::v1::RegularFile;
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{ContentId, FsPath, LogIndex, ObjectHeaders};
use arustio_ufs::ObjectEntry;
use futures::future::join_all;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::merge::{Merger, SyncDir};

/// The memory limit for recent responses, which is enough for about 16,000 without user metadata.
const MAX_RECENT_BYTES: usize = 4 << 20;
/// The estimated size of a recent response without its headers.
const RECENT_ENTRY_BYTES: usize = 80;
/// The maximum number of files that wait to be recorded. Further ones are not recorded.
const MAX_QUEUED_FILES: usize = 8192;
/// The number of files that are recorded concurrently. Their headers have at most 1 MiB of text.
const MAX_BATCH_FILES: usize = 128;
/// The minimum time between two flushes in the background. Each flush syncs the Raft log, and delays
/// the lookups that arrive during it.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// The headers from a response, or `None` if a loader has reported none.
type ResponseHeaders = Option<Arc<ObjectHeaders>>;

#[derive(Debug)]
pub(super) struct State {
    recent: LruCache<ContentId, ResponseHeaders>,
    recent_bytes: usize,
    queue: Vec<FsPath>,
    has_flush_task: bool,
    next_flush: Instant,
}

impl Default for State {
    fn default() -> Self {
        Self {
            recent: LruCache::unbounded(),
            recent_bytes: 0,
            queue: Vec::new(),
            has_flush_task: false,
            next_flush: Instant::now(),
        }
    }
}

impl State {
    /// Adds a response, and returns whether it is the first for `content`.
    fn insert(&mut self, content: ContentId, headers: ResponseHeaders) -> bool {
        let bytes =
            |it: &ResponseHeaders| RECENT_ENTRY_BYTES + it.as_deref().map_or(0, header_bytes);
        self.recent_bytes += bytes(&headers);
        let previous = self.recent.put(content, headers);
        self.recent_bytes -= previous.as_ref().map_or(0, bytes);
        while self.recent_bytes > MAX_RECENT_BYTES
            && let Some((_, evicted)) = self.recent.pop_lru()
        {
            self.recent_bytes -= bytes(&evicted);
        }
        previous.is_none()
    }
}

/// The regular files that this client has recently read from a store.
#[derive(Debug)]
pub(crate) struct ReadHeaders {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) merger: Arc<Merger>,
    pub(super) tasks: ClientTasks,
    /// Whether the leader accepts headers from this client although it has only a read grant.
    pub(super) has_delegation_token: bool,
    /// Held during a flush. Locked before `state`.
    pub(super) flushing: tokio::sync::Mutex<()>,
    pub(super) state: Mutex<State>,
}

impl ReadHeaders {
    /// Retains `object`, which the store returned for a read of `file`.
    pub(crate) fn observe_read(
        self: &Arc<Self>,
        mounted: &OpenedMount,
        file: &FileStatus,
        object: &ObjectEntry,
    ) {
        if !object.link {
            self.observe_regular_file(mounted, file, object.headers.clone());
        }
    }

    /// Retains that a read has shown `file` to be a regular file with `headers`.
    pub(crate) fn observe_regular_file(
        self: &Arc<Self>,
        mounted: &OpenedMount,
        file: &FileStatus,
        headers: ResponseHeaders,
    ) {
        let is_useful = file.maybe_link || file.headers.is_none();
        let Some(content) = file.content_id().filter(|_| is_useful) else {
            return;
        };
        let headers = Some(headers.unwrap_or_default());
        let may_record = !mounted.is_reader() || self.has_delegation_token;
        let mut state = self.state.lock();
        if state.insert(content, headers) && may_record && state.queue.len() < MAX_QUEUED_FILES {
            state.queue.push(file.path.clone());
            if !std::mem::replace(&mut state.has_flush_task, true) {
                self.tasks.lingering(Arc::clone(self).flush_until_idle());
            }
        }
    }

    /// Adds what a recent read has shown to `status`, including the headers if `with_headers` is
    /// set. Returns whether that changed `status`.
    pub(crate) fn complete_from_reads(&self, status: &mut FileStatus, with_headers: bool) -> bool {
        let lacks_headers = with_headers && status.headers.is_none();
        if !status.maybe_link && !lacks_headers {
            return false;
        }
        let recent = |content| self.state.lock().recent.get(&content).cloned();
        let Some(headers) = status.content_id().and_then(recent) else {
            return false;
        };
        let adds_headers = lacks_headers && headers.is_some();
        if adds_headers {
            status.headers = headers;
        }
        std::mem::take(&mut status.maybe_link) || adds_headers
    }

    /// Waits for a flush if many files are queued, so that a load does not overflow the queue.
    pub(crate) async fn limit_queued_headers(&self) {
        if self.state.lock().queue.len() >= MAX_QUEUED_FILES / 8 {
            self.flush_read_headers().await;
        }
    }

    /// Records the files that were read so far in the namespace. Failures are only logged.
    pub(crate) async fn flush_read_headers(&self) {
        let _flushing = self.flushing.lock().await;
        let mut paths = std::mem::take(&mut self.state.lock().queue);
        // A command covers one directory.
        paths.sort_unstable();
        for batch in paths.chunks(MAX_BATCH_FILES) {
            if let Err(error) = Box::pin(self.record_reads(batch)).await {
                tracing::debug!(%error, "failed to record the headers of files that were read");
                if error.is_outage() {
                    return;
                }
            }
        }
    }

    /// Records the reads that a loader has reported. Skips malformed entries, and files that have
    /// been replaced since.
    pub(crate) async fn record_regular_files(&self, mut files: Vec<RegularFile>) -> Result<()> {
        for batch in files.chunks_mut(MAX_BATCH_FILES) {
            let mut paths = Vec::new();
            for file in batch {
                if let Ok(path) = FsPath::new(file.path.as_str())
                    && let Some(content) = file.content
                    && let Ok(headers) =
                        file.headers.take().map(ObjectHeaders::try_from).transpose()
                {
                    let mut state = self.state.lock();
                    state.insert(ContentId::new(content.into()), headers.map(Arc::new));
                    paths.push(path);
                }
            }
            Box::pin(self.record_reads(&paths)).await?;
        }
        Ok(())
    }

    async fn flush_until_idle(self: Arc<Self>) {
        let closing = self.tasks.closing_token();
        loop {
            let due = self.state.lock().next_flush;
            closing.run_until_cancelled(sleep_until(due)).await;
            let started = Instant::now();
            self.flush_read_headers().await;
            let mut state = self.state.lock();
            state.next_flush = started + FLUSH_INTERVAL;
            if state.queue.is_empty() {
                state.has_flush_task = false;
                return;
            }
        }
    }

    /// Records what the namespace lacks about `paths`. It queries them first, so that a data set
    /// that does not fit the cache is not written to the Raft log again in every epoch.
    async fn record_reads(&self, paths: &[FsPath]) -> Result<()> {
        let mut queries = Vec::new();
        for path in paths {
            queries.push(self.metadata.query_status(path, &[], true));
        }
        let mut directories = HashMap::new();
        for response in join_all(queries).await {
            let mut file = match response {
                Ok(QueryResponse::Status(file)) => file,
                Err(error) if error.is_outage() => return Err(error),
                Ok(_) | Err(_) => continue,
            };
            if self.complete_from_reads(&mut file, true)
                && let Some((dir, entry)) = to_merge_entry(file)
            {
                let (_, entries) = directories.entry(dir.inode).or_insert((dir, Vec::new()));
                entries.push(entry);
            }
        }
        let mut merges = Vec::new();
        for (dir, entries) in directories.into_values() {
            merges.push(async move {
                self.merger
                    .merge(&dir, KeyRange::none(), entries)
                    .await
                    .map(drop)
            });
        }
        join_all(merges).await.into_iter().collect()
    }
}

/// Returns the directory of `file`, and the entry that records it as a regular file.
fn to_merge_entry(file: FileStatus) -> Option<(SyncDir, MergeEntry)> {
    let inode = file.freshness?.dir?;
    // This kind of merge compares versions instead of log positions.
    let dir = SyncDir::new(file.path.parent()?, inode, file.mount?, LogIndex::default());
    let entry = MergeEntry {
        name: file.path.name()?.to_owned(),
        mode: None,
        kind: MergeKind::File {
            size: file.size,
            version: file.source?.version,
            modified: file.modified,
            write_id: None,
            target: None,
            listed: false,
            headers: file.headers,
        },
    };
    Some((dir, entry))
}
