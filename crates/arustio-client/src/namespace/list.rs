//! Streaming directory listings, which return the first entries while the store is still being
//! listed.
//!
//! A directory that needs a sync is listed from the store page by page. After each page, the
//! entries that it has made final are read from the namespace and sent in name order. One task does
//! all the work, with backpressure from the consumer, and dropping the stream cancels it. Memory
//! use is a few pages for each open directory.
//!
//! If the listing is recursive and the store can list a whole tree with fewer requests than its
//! directories, one store listing serves all of them, and each directory advances it as far as its
//! own entries need. The first pages of directories that it has already covered are prefetched. If
//! a directory is fresh but its subdirectories are not, they are synced by key range.
//!
//! The task sends entries in batches, and requests the next page before decoding the current one,
//! so the service builds it while the current one is consumed. A whole page stays packed until
//! then, and its entries are converted to statuses one at a time by the consumer.
//!
//! A reader has a server sync a directory or a tree, and gets its entries only afterward. Of a large
//! directory, it first requests only a few pages.
//!
//! Open directories are stored in a `Vec`, so that stack use does not depend on the depth of the
//! tree.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::{Freshness, ListOptions, ReadStart};
use arustio_client_core::runtime::cancellation::Reach;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::timing;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::{MetadataClient, UndecodedPage};
use arustio_types::meta::entries::Entries;
use arustio_types::meta::query::MAX_LIST_ENTRIES;
use arustio_types::meta::status::is_within;
use arustio_types::meta::store_access::{ListingHint, RefreshScope};
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{ErrorKind, FsPath, MountId};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::sync::DEFAULT_INTERVAL;
use crate::sync::delegate::SyncDelegator;
use crate::sync::invalidations::Invalidations;
use crate::sync::listing::{DirSync, listing_max_age};
use crate::sync::lock::SyncLock;
use crate::sync::lookup::PathLookup;
use crate::sync::merge::Merger;
use crate::walks::{Walk, Walks};

use crate::sync::walk::{DirWalk, WalkScope};

/// The number of batches buffered between the listing task and its consumer. One is enough to fetch
/// the next page while the previous one is consumed.
const CHANNEL_CAPACITY: usize = 1;
/// The number of upcoming entries that are checked for subdirectories whose first page can be
/// prefetched.
const LOOKAHEAD_ENTRIES: usize = 8;
/// The maximum number of entries in a batch that is not a whole page.
const MAX_ENTRIES_PER_BATCH: usize = 256;
/// The size of a listing's first page. Each further page is twice as large, up to the maximum, so
/// that the consumer starts early and the service builds the other pages concurrently.
const FIRST_PAGE_ENTRIES: usize = 512;
/// The number of store pages that a reader requests first. GDAL reads 1,000 entries at every `open`.
const FIRST_DELEGATED_PAGES: usize = 2;

/// Starts directory listings.
#[derive(Debug)]
pub(crate) struct DirLister {
    pub(super) lookup: Arc<PathLookup>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) delegator: Arc<SyncDelegator>,

    pub(super) dir_sync: Arc<DirSync>,
    pub(super) invalidations: Arc<Invalidations>,
    pub(crate) walks: Walks,
    pub(super) tasks: ClientTasks,
}

impl DirLister {
    /// Streams the entries of a directory, or of its whole tree if `options.recursive` is set. For
    /// a file, returns the file's own status.
    pub(crate) fn list(
        self: &Arc<Self>,
        path: FsPath,
        options: ListOptions,
    ) -> BoxStream<'static, Result<FileStatus>> {
        let lister = Arc::clone(self);
        let listed = path.clone();
        let reach = if options.recursive {
            Reach::Tree
        } else {
            Reach::Children
        };
        let mut start = options.start.clone().unwrap_or_default();
        let walker = options.walker.filter(|_| !options.recursive);
        let walk = walker.map(|walker| self.walks.join(walker, &path, &mut start));
        let list = |sender| async move {
            let mut listing = Listing {
                lister: &lister,
                options,
                start,
                walk,
                has_entries: AtomicBool::new(false),
                has_directories: AtomicBool::new(false),
                started: Instant::now(),
                top_limit: None,
                sender,
                paused: Arc::default(),

                page_entries: AtomicUsize::new(FIRST_PAGE_ENTRIES),
            };
            let span = timing::operation("list", &path);
            let listed = listing.run(&path).instrument(span).await;

            listed.map_err(|error| error.at(&path).during("list"))
        };
        let batches = (self.tasks).stream(&[listed], reach, CHANNEL_CAPACITY, |sender| {
            Box::pin(list(sender))
        });
        let entries = |batch: EntryBatch| futures::stream::iter(batch).map(Ok);
        batches.map_ok(entries).try_flatten().boxed()
    }
}

/// A request for a page that is in flight. Dropping it cancels the request.
type PageFuture = AbortOnDropHandle<Result<UndecodedPage>>;

/// A batch of consecutive entries of a listing.
type EntryBatch = Box<dyn Iterator<Item = FileStatus> + Send>;

/// The result of a listing's first request.
enum Start {
    Cached(Vec<Arc<Entries>>),
    Status(Box<FileStatus>),
}

/// The task of one listing.
struct Listing<'a> {
    lister: &'a Arc<DirLister>,
    options: ListOptions,
    /// The start of the call or its walk, for the directories that have to be current.
    start: ReadStart,
    walk: Option<Walk>,
    has_entries: AtomicBool,
    has_directories: AtomicBool,
    started: Instant,
    /// The [`Self::age_limit`] of the top directory, from before its status was queried.
    top_limit: Option<Duration>,
    sender: mpsc::Sender<EntryBatch>,
    /// `true` while the listing is blocked on its consumer. Another client may then take over the
    /// refresh of the directory from the store, instead of waiting for this listing.
    paused: Arc<AtomicBool>,
    /// The maximum number of entries in the next page.
    page_entries: AtomicUsize,
}

/// How the entries of a directory become fresh.
enum DirSource<'a> {
    /// They are.
    Namespace,
    Store(Box<(DirWalk<'a>, SyncLock)>),
    Server(Box<PartialRefresh>),
}

/// A directory of which a server has synced only the first entries for this reader.
struct PartialRefresh {
    mount: MountId,
    scope: RefreshScope,
    hint: ListingHint,
    /// The name from which they are not synced.
    end: String,
}

/// A directory that is being listed.
struct DirFrame {
    path: FsPath,
    cursor: Cursor,
    /// The index in [`Traversal::walks`] of the store listing that covers this directory.
    walk: Option<usize>,
    /// `true` if the store listing in `walk` was started for this directory, and `false` if it
    /// belongs to an ancestor or there is none.
    owns_walk: bool,
    /// The sync lock (the right to refresh this directory from the store), held until the store
    /// listing that was started for this directory is complete.
    lock: Option<SyncLock>,
    /// The rest of the current page.
    entries: EntryBatch,
    /// The upcoming entries of the directory. A subdirectory is paired with the request for its
    /// first page, if that page is being prefetched.
    lookahead: VecDeque<(FileStatus, Option<PageFuture>)>,
}

/// The source of a directory's next page.
enum Cursor {
    /// The store is still being listed for this directory, so only some of its entries are known.
    Syncing {
        /// The last name that was returned.
        after: Option<String>,
        /// An exclusive upper bound: every entry whose name sorts before it has already been
        /// returned.
        done_below: String,
    },
    /// A server has synced the first entries. `after` is the last name that was returned, and `is_read`
    /// is whether more need another sync.
    Delegated {
        after: Option<String>,
        is_read: bool,
        refresh: Box<PartialRefresh>,
    },
    /// The namespace has all entries. Holds the request for the next page, or `None` after the last
    /// page.
    Pages(Option<PageFuture>),
}

impl Cursor {
    fn syncing(after: Option<String>) -> Self {
        let done_below = String::new();
        Self::Syncing { after, done_below }
    }
}

impl DirFrame {
    fn new(path: FsPath, cursor: Cursor, walk: Option<usize>) -> Self {
        Self {
            path,
            cursor,
            walk,
            owns_walk: false,
            lock: None,
            entries: Box::new(std::iter::empty()),
            lookahead: VecDeque::new(),
        }
    }
}

/// The open directories and store listings, outermost first.
#[derive(Default)]
struct Traversal<'a> {
    frames: Vec<DirFrame>,
    walks: Vec<DirWalk<'a>>,
}

impl Traversal<'_> {
    /// Ends the listing of the innermost open directory and removes it from the traversal stack.
    async fn pop(&mut self) {
        let Some(frame) = self.frames.pop() else {
            return;
        };
        if frame.owns_walk {
            self.walks.pop();
        }
        if let Some(lock) = frame.lock {
            lock.release().await;
        }
    }

    /// Handles an `error` from listing a subdirectory. If the subdirectory was deleted, returns
    /// `Ok` so that the traversal skips it, after closing any enclosing directories whose store
    /// listing has failed. For any other error, or if no directory is left open, ends the traversal
    /// and returns the error.
    async fn skip_deleted(&mut self, error: FsError) -> Result<()> {
        while let Some(parent) = self.frames.last() {
            let walk_failed = parent.walk.is_some_and(|at| self.walks[at].has_failed());
            if is_not_found(&error) && !walk_failed {
                return Ok(());
            }
            self.pop().await;
        }
        Err(error)
    }
}

impl<'a> Listing<'a> {
    async fn run(&mut self, path: &FsPath) -> Result<()> {
        if self.options.recursive && self.options.start_after.is_some() {
            let message = "start_after cannot be used in a recursive listing";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        self.top_limit = self.age_limit(path);
        let status = match self.start(path).await? {
            Start::Status(status) => *status,
            Start::Cached(pages) => {
                for page in pages {
                    self.send_batch(Box::new(Arc::unwrap_or_clone(page).into_iter()))
                        .await?;
                }
                return Ok(());
            }
        };
        if !status.is_dir() {
            return self.send_entries(vec![status]).await;
        }
        let own = status.guard();
        if !self.options.guards.is_empty() && !self.options.guards.contains(&own) {
            self.options.guards.push(own);
        }
        let is_current = self.is_current(&status);
        if let Some(walk) = self.walk.as_ref().filter(|_| is_current) {
            self.options.hint.walk_depth = walk.range_depth();
        }
        let listed = self.traverse(status).await;
        listed.map_err(|error| error.unguarded(&self.options.guards))?;
        if let Some(walk) = &self.walk {
            walk.record_progress();
            if !*self.has_directories.get_mut() {
                walk.count_leaf();
            }
        }
        let is_complete = self.options.start_after.is_none()
            && self.options.hint.name_prefix.is_empty()
            && !self.options.skip_mounts;
        // A directory that has left the store lists no entries either. A FUSE mount shows it as empty.
        if is_current && is_complete && !*self.has_entries.get_mut() && !self.options.on_demand {
            self.lister.lookup.stat(path, Freshness::Strict).await?;
        }
        if is_complete
            && self.options.elapsed.is_zero()
            && self.options.freshness != Freshness::StaleOk
        {
            let invalidations = &self.lister.invalidations;
            invalidations.record_listing(path, self.options.recursive, self.started);
        }
        Ok(())
    }

    /// Returns all entries of `path` if the client has cached them, and otherwise its status.
    async fn start(&self, path: &FsPath) -> Result<Start> {
        let ListOptions {
            freshness, guards, ..
        } = &self.options;
        let lookup = &self.lister.lookup;
        let is_cacheable = matches!(freshness, Freshness::Recent | Freshness::Normal)
            && !self.options.recursive
            && self.options.start_after.is_none()
            && self.top_limit.is_none();
        if is_cacheable && let Some(pages) = lookup.cached.list(path, guards).await? {
            return Ok(Start::Cached(pages));
        }
        let status = lookup.stat_for_listing(path, *freshness, guards).await?;
        Ok(Start::Status(Box::new(status)))
    }

    async fn traverse(&self, top: FileStatus) -> Result<()> {
        let mut open = Traversal::default();
        // The top directory and the mount points that the listing has entered.
        let mut roots = vec![top.clone()];
        self.push(&mut open, top, &self.options.hint).await?;
        while let Some(frame) = open.frames.last_mut() {
            let mut current = frame.path.clone();
            let walk = frame.walk.map(|at| &mut open.walks[at]);
            let result = match self.next_directory(frame, walk).await {
                Ok(Some((dir, first_page))) => {
                    current = dir.path.clone();
                    roots.extend(dir.mount_point.then(|| dir.clone()));
                    self.enter(&mut open, dir, first_page).await
                }
                result => {
                    open.pop().await;
                    result.map(drop)
                }
            };
            if let Err(error) = result {
                open.skip_deleted(error).await?;
                for root in roots.iter().filter(|root| current.starts_with(&root.path)) {
                    self.check_unmoved(root).await?;
                }
            }
        }
        Ok(())
    }

    /// Fails with `Moved` if the directory `root` is no longer at its path. All directories below it
    /// then appear to be deleted, and skipping them would pass off a partial listing as complete.
    async fn check_unmoved(&self, root: &FileStatus) -> Result<()> {
        match self.lister.metadata.query_stat(&root.path).await? {
            QueryResponse::Status(now) if now.id == root.id && now.mount == root.mount => Ok(()),
            _ => {
                let message = "it was renamed, deleted or unmounted during the listing; try again";
                Err(FsError::on(ErrorKind::Moved, &root.path, message))
            }
        }
    }

    /// Starts listing `dir`, a subdirectory of the innermost open directory. `first_page` is the
    /// request for its first page, if that was prefetched.
    async fn enter(
        &self,
        open: &mut Traversal<'a>,
        dir: FileStatus,
        first_page: Option<PageFuture>,
    ) -> Result<()> {
        let (Some(top), Some(parent)) = (open.frames.first(), open.frames.last()) else {
            return Ok(());
        };
        let walk = parent.walk;
        let cursor = match (first_page, walk) {
            (Some(first_page), _) => Cursor::Pages(Some(first_page)),
            (None, Some(at)) if open.walks[at].final_bound(&dir.path).is_some() => {
                Cursor::syncing(None)
            }
            (None, _) => {
                let hint = ListingHint {
                    walk_depth: walk.is_none().then(|| top.path.depth()),
                    ..ListingHint::default()
                };
                return self.push(open, dir, &hint).await;
            }
        };
        open.frames.push(DirFrame::new(dir.path, cursor, walk));
        Ok(())
    }

    /// Opens `dir`, which is not part of a store listing in progress, and pushes it onto the
    /// traversal stack.
    async fn push(
        &self,
        open: &mut Traversal<'a>,
        dir: FileStatus,
        hint: &ListingHint,
    ) -> Result<()> {
        let after = self.options.start_after.clone();
        let path = dir.path.clone();
        let (walk, lock) = match self.sync_if_expired(dir, hint).await? {
            DirSource::Store(sync) => *sync,
            DirSource::Server(refresh) => {
                let cursor = Cursor::Delegated {
                    after,
                    is_read: false,
                    refresh,
                };
                open.frames.push(DirFrame::new(path, cursor, None));
                return Ok(());
            }
            DirSource::Namespace => {
                let cursor = Cursor::Pages(Some(self.request_page(&path, after)));
                open.frames.push(DirFrame::new(path, cursor, None));
                return Ok(());
            }
        };
        open.frames.push(DirFrame {
            owns_walk: true,
            lock: Some(lock),
            ..DirFrame::new(path, Cursor::syncing(after), Some(open.walks.len()))
        });
        open.walks.push(walk);
        Ok(())
    }

    /// Returns whether the entries of `dir` have to be synced after the start of this listing.
    fn is_current(&self, dir: &FileStatus) -> bool {
        match self.options.freshness {
            Freshness::StaleOk | Freshness::Recent => false,
            Freshness::Normal => dir.freshness.is_some_and(|it| it.checks_each_use()),
            Freshness::Strict | Freshness::Refresh => true,
        }
    }

    /// Returns whether the entries of `dir`, whose status was requested after `queried`, were synced
    /// after the start of this listing or its walk.
    fn is_synced_since_start(&self, dir: &FileStatus, queried: Instant) -> bool {
        let started = self.walk.as_ref().map_or(self.started, Walk::started);
        // The leader's clock may be 6% slower.
        let elapsed = queried.saturating_duration_since(started) * 15 / 16;
        dir.loaded && is_within(dir.freshness.and_then(|it| it.listing_age), elapsed)
    }

    /// Returns the age beyond which a sync of `dir` precedes an invalidation. It is rounded down to the
    /// milliseconds of the protocol.
    fn age_limit(&self, dir: &FsPath) -> Option<Duration> {
        let limit = self.lister.invalidations.max_listing_age(dir)?;
        Some(Duration::new(
            limit.as_secs(),
            limit.subsec_millis() * 1_000_000,
        ))
    }

    /// Starts a sync of `dir`, unless it is fresh enough for this listing.
    async fn sync_if_expired(
        &self,
        mut dir: FileStatus,
        hint: &ListingHint,
    ) -> Result<DirSource<'a>> {
        let Some(mount) = dir
            .mount
            .filter(|_| self.options.freshness != Freshness::StaleOk)
        else {
            return Ok(DirSource::Namespace);
        };
        // Measured before the query, so that only a sync after the start can be within it.
        let mut elapsed = self.options.elapsed;
        let mut limit = self.top_limit;
        let is_subdir = dir.freshness.is_none();
        let mut queried = self.started;
        if is_subdir {
            queried = Instant::now();
            elapsed = elapsed.saturating_add(self.started.elapsed());
            limit = self.age_limit(&dir.path);
            dir = self.lister.merger.current_dir(&dir).await?;
        }
        let mounts = &self.lister.mounts;
        let mounted = mounts.mounted(mount).await?;
        let is_mutable = !mounted.entry.spec.is_immutable();
        let start = (is_mutable && self.is_current(&dir)).then(|| self.start.clone());
        // Other listings learn from the leader's lock whether the store has unusable keys here.
        let may_skip_lock = self.options.on_demand || is_subdir && mounted.is_reader();
        if start.is_some() && may_skip_lock && self.is_synced_since_start(&dir, queried) {
            return Ok(DirSource::Namespace);
        }
        let interval = dir.freshness.and_then(|it| it.interval.max_age());
        limit.take_if(|limit| {
            !is_mutable || interval.is_some_and(|it| it.saturating_add(elapsed) <= *limit)
        });
        let max_age = match start {
            Some(_) => Some(DEFAULT_INTERVAL),
            None => listing_max_age(&dir, elapsed, limit),
        };
        let Some(max_age) = max_age else {
            return Ok(DirSource::Namespace);
        };
        let mut hint = ListingHint {
            elapsed: self.options.elapsed.saturating_add(self.started.elapsed()),
            ..hint.clone()
        };
        // Otherwise, a complete listing renews the directory for later calls.
        if start.is_some() || self.options.seek_in_store && !dir.loaded {
            hint.start_after = self.options.start_after.clone().unwrap_or_default();
        }
        if !mounted.is_reader() {
            match Box::pin(self.start_sync(mount, &dir, max_age, start.clone(), &hint)).await {
                Err(error) if mounts.became_reader(mount, &error).await => {}
                started => return started,
            }
        }
        let scope = if self.options.recursive {
            RefreshScope::Tree(max_age)
        } else {
            RefreshScope::Directory(max_age)
        };
        hint.since = start.as_ref().map(ReadStart::since);
        let first_pages = ListingHint {
            max_pages: (start.is_some() && !self.options.recursive)
                .then_some(FIRST_DELEGATED_PAGES),
            ..hint.clone()
        };
        Ok(
            match self.delegate(mount, &dir.path, scope, first_pages).await? {
                Some(end) => DirSource::Server(Box::new(PartialRefresh {
                    mount,
                    scope,
                    hint,
                    end,
                })),
                None => DirSource::Namespace,
            },
        )
    }

    /// Has a server sync `dir`. If that stops early, returns the first name that it does not cover.
    async fn delegate(
        &self,
        mount: MountId,
        dir: &FsPath,
        scope: RefreshScope,
        mut hint: ListingHint,
    ) -> Result<Option<String>> {
        hint.since = hint.since.map(|_| self.start.since());
        let report = self
            .lister
            .delegator
            .delegate_with(mount, dir, scope, hint)
            .await?;
        if let Some(instant) = report.since {
            self.start.observe(instant);
        }
        self.start.add_unusable(report.unusable > 0);
        Ok(report.keys.and_then(|keys| keys.end))
    }

    /// Merges the first page of the store listing of `dir`, if it needs a listing of its own.
    async fn start_sync(
        &self,
        mount: MountId,
        dir: &FileStatus,
        max_age: Duration,
        start: Option<ReadStart>,
        hint: &ListingHint,
    ) -> Result<DirSource<'a>> {
        let scope = if self.options.recursive {
            WalkScope::Tree
        } else {
            WalkScope::Entries
        };
        let locked = self
            .lister
            .dir_sync
            .lock_for_listing(mount, dir, max_age, start, scope, hint);
        let Some((target_dir, lock)) = locked.await? else {
            return Ok(DirSource::Namespace);
        };
        lock.yield_while(&self.paused);
        let mut walk = DirWalk::begin(&self.lister.merger, target_dir, scope).await?;
        walk.use_lock(&lock);
        if !hint.start_after.is_empty() {
            walk.seek_after(&hint.start_after);
        }
        if self.options.on_demand {
            walk.expect_early_end();
        }
        walk.next().await?;
        walk.merge_marker().await?;
        Ok(DirSource::Store(Box::new((walk, lock))))
    }

    /// Sends the entries of the directory `frame` to the consumer, up to and including the next
    /// subdirectory to enter. Returns that subdirectory and the prefetch request for its first
    /// page, if any. Returns `None` at the end of the directory.
    async fn next_directory(
        &self,
        frame: &mut DirFrame,
        mut walk: Option<&mut DirWalk<'a>>,
    ) -> Result<Option<(FileStatus, Option<PageFuture>)>> {
        let mut batch = Vec::new();
        loop {
            while frame.lookahead.len() < LOOKAHEAD_ENTRIES
                && let Some(entry) = frame.entries.next()
            {
                let is_synced = walk.as_deref().is_some_and(|walk| walk.has_merged(&entry));
                let first_page = is_synced.then(|| self.request_page(&entry.path, None));
                frame.lookahead.push_back((entry, first_page));
            }
            let Some((entry, first_page)) = frame.lookahead.pop_front() else {
                if !batch.is_empty() {
                    self.send_entries(std::mem::take(&mut batch)).await?;
                }
                let page = self.next_page(frame, walk.as_deref_mut()).await?;
                if let Some(page) = &page {
                    self.has_entries
                        .fetch_or(!page.is_empty(), Ordering::Relaxed);
                    self.has_directories
                        .fetch_or(page.has_directories(), Ordering::Relaxed);
                }
                match page {
                    None => return Ok(None),
                    Some(page) if self.options.recursive && page.has_directories() => {
                        frame.entries = Box::new(page.into_iter());
                    }
                    Some(page) => self.send_batch(Box::new(page.into_iter())).await?,
                }
                continue;
            };
            let is_skipped = self.options.skip_mounts && entry.mount_point;
            let dir = (entry.is_dir() && !is_skipped).then(|| entry.clone());
            batch.push(entry);
            if dir.is_some() || batch.len() == MAX_ENTRIES_PER_BATCH {
                self.send_entries(std::mem::take(&mut batch)).await?;
            }
            if let Some(dir) = dir {
                return Ok(Some((dir, first_page)));
            }
        }
    }

    /// Returns the next entries of a directory, or `None` at its end.
    async fn next_page(
        &self,
        frame: &mut DirFrame,
        walk: Option<&mut DirWalk<'a>>,
    ) -> Result<Option<Entries>> {
        let dir = &frame.path;
        if let Cursor::Delegated {
            after,
            is_read,
            refresh,
        } = &mut frame.cursor
        {
            if !*is_read {
                let (entries, is_last) = self.page_below(dir, after, &refresh.end).await?;
                *is_read = is_last;
                return Ok(Some(entries));
            }
            self.wait_for_demand().await?;
            self.delegate(refresh.mount, dir, refresh.scope, refresh.hint.clone())
                .await?;
            frame.cursor = Cursor::Pages(Some(self.request_page(dir, after.take())));
        }
        if let (Cursor::Syncing { after, done_below }, Some(walk)) = (&mut frame.cursor, walk) {
            while let Some(below) = walk.final_bound(dir).map(str::to_owned) {
                if *done_below < below && after.as_ref().is_none_or(|after| *after < below) {
                    let (entries, is_last) = self.page_below(dir, after, &below).await?;
                    if is_last {
                        *done_below = below;
                    }
                    return Ok(Some(entries));
                }
                if self.options.on_demand {
                    self.wait_for_demand().await?;
                }
                if walk.next().await?.is_none() {
                    break;
                }
            }
            if frame.owns_walk {
                let walked = walk.finish().await?;
                if let Some(lock) = frame.lock.take() {
                    lock.release_with(walked.coverage()).await;
                }
            }
            frame.cursor = Cursor::Pages(Some(self.request_page(dir, after.take())));
        }
        let Cursor::Pages(next_page) = &mut frame.cursor else {
            return Ok(None);
        };
        let Some(page) = next_page.take() else {
            return Ok(None);
        };
        let _phase = timing::metadata();
        let page = page.await.map_err(|error| join_error(&error))??;
        *next_page = page
            .next
            .clone()
            .map(|after| self.request_page(dir, Some(after)));
        page.into_entries().map(Some)
    }

    /// Requests a page of `dir` in a separate task.
    fn request_page(&self, dir: &FsPath, after: Option<String>) -> PageFuture {
        let cached = Arc::clone(&self.lister.lookup.cached);
        let dir = dir.clone();
        let consistency = self.options.freshness.consistency();
        let guards = self.options.guards.clone();
        let limit = self.page_entries.load(Ordering::Relaxed);
        let next_limit = (2 * limit).min(MAX_LIST_ENTRIES);
        self.page_entries.store(next_limit, Ordering::Relaxed);
        AbortOnDropHandle::new(tokio::spawn(async move {
            cached.page(&dir, after, limit, consistency, guards).await
        }))
    }

    /// Returns a page of the names between `after` and `below`, both exclusive, and whether it is
    /// the last one. Advances `after`.
    async fn page_below(
        &self,
        dir: &FsPath,
        after: &mut Option<String>,
        below: &str,
    ) -> Result<(Entries, bool)> {
        let consistency = self.options.freshness.consistency();
        let metadata = &self.lister.metadata;
        let page = metadata.page_guarded(
            dir,
            after.clone(),
            MAX_LIST_ENTRIES,
            consistency,
            &self.options.guards,
        );
        let mut page = page.await?;
        let final_count = page.entries.iter().take_while(|e| e.name < below).count();
        let is_last = final_count < page.entries.len() || page.next.is_none();
        page.entries.truncate(final_count);
        if let Some(entry) = page.entries.iter().next_back() {
            *after = Some(entry.name.to_owned());
        }
        Ok((page.entries, is_last))
    }

    /// Waits until the consumer has read all entries that were sent, and has requested another.
    async fn wait_for_demand(&self) -> Result<()> {
        // The last of these empty batches fits into the channel only after the first was received.
        for _ in 0..=CHANNEL_CAPACITY {
            self.send_entries(Vec::new()).await?;
        }
        Ok(())
    }

    async fn send_entries(&self, batch: Vec<FileStatus>) -> Result<()> {
        self.send_batch(Box::new(batch.into_iter())).await
    }

    async fn send_batch(&self, batch: EntryBatch) -> Result<()> {
        let _phase = timing::application();
        self.paused.store(true, Ordering::Relaxed);
        self.walk.iter().for_each(Walk::record_progress);
        let sent = self.sender.send(batch).await;
        self.walk.iter().for_each(Walk::record_resumption);
        self.paused.store(false, Ordering::Relaxed);
        sent.map_err(|_| FsError::new(ErrorKind::Internal, "the listing's consumer was dropped"))
    }
}

/// Returns the error for a page request whose task panicked or was canceled.
fn join_error(error: &JoinError) -> FsError {
    FsError::new(
        ErrorKind::Internal,
        format!("the task that requested a directory page failed: {error}"),
    )
}
