//! Runs the requests of the client's [`DirCache`], and supplies its clock.
//!
//! A lookup that the cache cannot serve sends a watch or a renewal in place of its stat, so it costs
//! no extra request. Nothing is renewed in the background.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_cache::{DirCache, FetchedPage, Request, Step};
pub use arustio_meta_cache::{LookupStart, header_bytes};
use arustio_types::meta::command::{DeleteArgs, MkdirArgs, RenameArgs};
use arustio_types::meta::entries::Entries;
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::query::MAX_LIST_ENTRIES;
use arustio_types::meta::{Command, Consistency, FileStatus, Guard, Outcome, Query, QueryResponse};
use arustio_types::{FileId, FsPath};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::{sleep, timeout};

use crate::{MetadataClient, UndecodedPage};

/// The maximum number of the cache's requests for one call: a renewal, and a watch if the epoch has
/// ended.
const MAX_REQUESTS: usize = 2;
/// How long a call under `names.ttl` waits for the metadata service before it uses the cache without
/// a lease. It is longer than an election.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between checks of whether the service is available again.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Serves lookups and listings from cached directories.
#[derive(Debug)]
pub struct CachedMetadata {
    metadata: Arc<dyn MetadataClient>,
    tasks: ClientTasks,
    cache: Mutex<DirCache>,
    is_fetching_page: AtomicBool,
    /// Whether a call has timed out, and the service has not responded since.
    is_offline: AtomicBool,
}

/// Expires what a command may have changed when it is dropped, so also if the command is canceled.
pub(crate) struct CommandExpiry<'a> {
    cached: &'a CachedMetadata,
    command: &'a Command,
    committed: Option<FsPath>,
}

/// Returns the time on the cache's clock, which keeps running while the host is suspended.
fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// Returns the request for a call that starts now.
fn request<'a>(path: &'a FsPath, guards: &'a [Guard]) -> Request<'a> {
    Request {
        path,
        guards,
        started: now(),
        accepts_unresolved_link: false,
        accepts_unchecked_file: true,
    }
}

impl CachedMetadata {
    /// Creates a cache of about `capacity_bytes`. With zero, every call goes to `metadata`.
    pub fn new(
        metadata: Arc<dyn MetadataClient>,
        tasks: ClientTasks,
        capacity_bytes: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            metadata,
            tasks,
            cache: Mutex::new(DirCache::new(capacity_bytes)),
            is_fetching_page: AtomicBool::new(false),
            is_offline: AtomicBool::new(false),
        })
    }

    /// Returns the result of a linearizable stat without headers. See
    /// [`Request::accepts_unresolved_link`] and [`Request::accepts_unchecked_file`]. Cancel safe.
    pub async fn stat(
        self: &Arc<Self>,
        path: &FsPath,
        guards: &[Guard],
        accepts_unresolved_link: bool,
        accepts_unchecked_file: bool,
    ) -> Result<QueryResponse> {
        let request = Request {
            accepts_unresolved_link,
            accepts_unchecked_file,
            ..request(path, guards)
        };
        for sent in 0..=MAX_REQUESTS {
            let sent_at = now();
            let step = self.cache.lock().lookup(request, sent_at);
            match step {
                Step::Hit(response) => return Ok(response),
                Step::Send(query) if sent < MAX_REQUESTS && guards.len() <= MAX_GUARDS => {
                    match Box::pin(self.send(query, sent_at)).await? {
                        Some(QueryResponse::Rejected(rejection)) => {
                            return Err(FsError::from_rejection(rejection));
                        }
                        Some(response) => return Ok(response),
                        None => {}
                    }
                }
                Step::Send(_) | Step::Bypass => break,
            }
        }
        self.metadata.query_stat_guarded(path, guards).await
    }

    /// Returns all entries of the directory `path`, if they are cached, current and fresh. Cancel
    /// safe.
    pub async fn list(
        self: &Arc<Self>,
        path: &FsPath,
        guards: &[Guard],
    ) -> Result<Option<Vec<Arc<Entries>>>> {
        let request = request(path, guards);
        for sent in 0..=MAX_REQUESTS {
            let sent_at = now();
            let step = self.cache.lock().list(request, sent_at);
            match step {
                Step::Hit(pages) => return Ok(Some(pages)),
                Step::Send(query) if sent < MAX_REQUESTS && guards.len() <= MAX_GUARDS => {
                    self.send(query, sent_at).await?;
                }
                Step::Send(_) | Step::Bypass => break,
            }
        }
        Ok(None)
    }

    /// Returns the current id of the directory `path`, or `None` if that needs a lookup. Cancel safe.
    pub async fn directory_id(self: &Arc<Self>, path: &FsPath) -> Result<Option<FileId>> {
        let request = request(path, &[]);
        for sent in 0..=MAX_REQUESTS {
            let sent_at = now();
            let step = self.cache.lock().directory_id(request, sent_at);
            match step {
                Step::Hit(id) => return Ok(Some(id)),
                Step::Send(query) if sent < MAX_REQUESTS => {
                    let response = self.unless_offline(self.send(query, sent_at), || Some(None));
                    if let Some(QueryResponse::Status(status)) = Box::pin(response).await? {
                        return Ok(status.is_dir().then_some(status.id));
                    }
                }
                Step::Send(_) | Step::Bypass => break,
            }
        }
        Ok(None)
    }

    /// Reads a page like `MetadataClient::undecoded_page`, and caches it when it is decoded.
    pub async fn page(
        self: &Arc<Self>,
        dir: &FsPath,
        after: Option<String>,
        limit: usize,
        consistency: Consistency,
        guards: Vec<Guard>,
    ) -> Result<UndecodedPage> {
        let sent_at = now();
        let page = (self.metadata).undecoded_page(dir, after.clone(), limit, consistency, guards);
        let page = page.await?;
        if consistency != Consistency::Linearizable || !self.cache.lock().has_capacity(sent_at) {
            return Ok(page);
        }
        let this = Arc::clone(self);
        let (next, position) = (page.next.clone(), page.position);
        let decode = move || {
            let entries = (page.decode)()?;
            let copy = FetchedPage {
                after,
                next,
                entries: Arc::new(entries.clone()),
                position,
                sent_at,
            };
            this.cache.lock().insert_page(copy);
            Ok(entries)
        };
        Ok(UndecodedPage {
            decode: Box::new(decode),
            ..page
        })
    }

    /// Runs `online`, and returns the result of `offline` instead if there is one and the metadata
    /// service does not respond. `online` must be cancel safe.
    pub async fn unless_offline<T>(
        self: &Arc<Self>,
        online: impl Future<Output = Result<T>>,
        offline: impl FnOnce() -> Option<T>,
    ) -> Result<T> {
        if !self.cache.lock().uses_ttl() {
            return online.await;
        }
        let mut online = std::pin::pin!(online);
        if !self.is_offline.load(Ordering::Relaxed) {
            // A call that is waiting for the store must not end early.
            let service_is_down = async {
                sleep(OFFLINE_TIMEOUT / 2).await;
                let probe = timeout(OFFLINE_TIMEOUT / 2, is_unavailable(&self.metadata));
                probe.await.unwrap_or(true)
            };
            tokio::select! {
                biased;
                result = &mut online => return result,
                is_down = service_is_down => if !is_down {
                    return online.await;
                },
            }
            self.probe_until_online();
        }
        match offline() {
            Some(result) => Ok(result),
            None => online.await,
        }
    }

    /// Returns the status of a file, unless it is older than its `names.ttl`.
    pub fn file_within_ttl(&self, path: &FsPath, guards: &[Guard]) -> Option<FileStatus> {
        self.cache.lock().file_within_ttl(request(path, guards))
    }

    /// Returns the status that `names.ttl` allows while the metadata service is unavailable.
    pub fn lookup_offline(&self, path: &FsPath, guards: &[Guard]) -> Option<FileStatus> {
        self.cache.lock().lookup_offline(request(path, guards))
    }

    /// Marks the start of a lookup whose result will be [recorded](Self::record_result).
    pub fn start_lookup(&self) -> LookupStart {
        self.cache.lock().start_lookup(now())
    }

    /// Records the result of a lookup for use under `names.ttl`.
    pub fn record_result(&self, status: &FileStatus, start: LookupStart) {
        self.cache.lock().record_result(status, start);
    }

    /// Stops using the entry of `path` under `names.ttl`, after a lookup has found another result.
    pub fn expire_entry(&self, path: &FsPath) {
        self.cache.lock().expire_entry(path);
    }

    /// Stops using `path` under `names.ttl`, including the results of lookups in flight.
    pub fn expire(&self, path: &FsPath) {
        self.cache.lock().expire(path, now());
    }

    /// Stops using `path` and everything under it under `names.ttl`.
    pub fn expire_tree(&self, path: &FsPath) {
        self.cache.lock().expire_tree(path, now());
    }

    /// Returns the guard to hold while `command` is in flight.
    pub(crate) fn expire_after<'a>(&'a self, command: &'a Command) -> CommandExpiry<'a> {
        CommandExpiry {
            cached: self,
            command,
            committed: None,
        }
    }

    /// Sends one of the cache's queries, and returns the result of its lookup if it has one.
    async fn send(
        self: &Arc<Self>,
        query: Query,
        sent_at: Duration,
    ) -> Result<Option<QueryResponse>> {
        let response = (self
            .metadata
            .query(query.clone(), Consistency::Linearizable))
        .await?;
        if let (Query::Watch(watch), QueryResponse::Watched(watched)) = (&query, &response)
            && watched.grant.as_ref().is_some_and(|it| it.fetch_page)
            && let Some(dir) = watch.path.parent()
        {
            self.fetch_page_in_background(dir);
        }
        Ok(self.cache.lock().record_response(&query, response, sent_at))
    }

    /// Fetches the first page of `dir` that is not cached, unless another fetch is in progress.
    fn fetch_page_in_background(self: &Arc<Self>, dir: FsPath) {
        if self.is_fetching_page.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        self.tasks.background(async move {
            let after = this.cache.lock().first_missing_page(&dir);
            if let Some(after) = after {
                let consistency = Consistency::Linearizable;
                let page = this.page(&dir, after, MAX_LIST_ENTRIES, consistency, Vec::new());
                if let Err(error) = page.await.and_then(UndecodedPage::into_entries) {
                    tracing::debug!(%dir, %error, "failed to fetch a page for the directory cache");
                }
            }
            this.is_fetching_page.store(false, Ordering::Relaxed);
        });
    }

    fn probe_until_online(self: &Arc<Self>) {
        if !self.is_offline.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "the metadata service does not respond; using the cache under names.ttl"
            );
            let metadata = Arc::clone(&self.metadata);
            self.tasks.background(probe(metadata, Arc::downgrade(self)));
        }
    }
}

/// Returns whether a query gets no response. A rejection, such as of a revoked token, is one.
async fn is_unavailable(metadata: &Arc<dyn MetadataClient>) -> bool {
    let applied = metadata.applied_index().await;
    applied.is_err_and(|error| error.is_outage())
}

/// Queries the service until it responds, or until the client is dropped.
async fn probe(metadata: Arc<dyn MetadataClient>, cached: Weak<CachedMetadata>) {
    while cached.strong_count() > 0 && is_unavailable(&metadata).await {
        sleep(PROBE_INTERVAL).await;
    }
    if let Some(cached) = cached.upgrade() {
        cached.is_offline.store(false, Ordering::Relaxed);
    }
}

impl CommandExpiry<'_> {
    /// Narrows the expiry to what `outcome` reports.
    pub(crate) fn set_outcome(&mut self, outcome: &Outcome) {
        if let Outcome::Committed(status) = outcome {
            self.committed = Some(status.path.clone());
        }
    }
}

impl Drop for CommandExpiry<'_> {
    fn drop(&mut self) {
        let cache = &mut *self.cached.cache.lock();
        let now = now();
        if let Some(path) = &self.committed {
            return cache.expire(path, now);
        }
        match self.command {
            // A caller whose precondition fails must find the current version when it retries.
            Command::BeginWrite(write) | Command::BeginCompletion(write) => {
                cache.expire(&write.path, now);
            }
            Command::Mkdir(MkdirArgs { path, .. })
            | Command::SetMarker { path, .. }
            | Command::SetAttributes { path, .. } => cache.expire(path, now),
            Command::Delete(DeleteArgs { path, .. })
            | Command::SetConf { path, .. }
            | Command::Unmount { path, .. } => cache.expire_tree(path, now),
            Command::Mount(spec) | Command::UpdateMount(spec) => cache.expire_tree(&spec.path, now),
            Command::Rename(RenameArgs { from, to, .. }) => {
                cache.expire_tree(from, now);
                cache.expire_tree(to, now);
            }
            // These commands do not name their paths. The holder of a lock has to see everything
            // that the previous holder wrote.
            Command::CommitWrite(_)
            | Command::UndoEffect { .. }
            | Command::DropRename { .. }
            | Command::DecideHeld { .. }
            | Command::Lock(_) => cache.expire_tree(&FsPath::root(), now),
            // A merge applies the changes of other programs, which `names.ttl` may hide.
            _ => return,
        }
        cache.record_change(now);
    }
}
