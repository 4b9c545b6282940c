//! Lists a directory or a whole tree from a store, and merges it into the namespace page by page.
//!
//! A [`DirWalk`] processes one page while the next is prefetched, merges the differences, and
//! reports its progress, so that entries can be returned long before the listing ends. It holds
//! only a few pages in memory, regardless of the directory's size.
//!
//! Without a delimiter, a page has up to 1,000 keys of any depth. It is split into the pages that
//! each of its directories would have had ([`order::split_by_dir`]). These are merged level by
//! level, because a directory must exist in the namespace before its entries can be merged. Between
//! pages, only the ancestors of the last key stay open.
//! A new directory that has only files is loaded by the command that adds it, so a data set with one
//! directory per sample takes a few commands per page.
//!
//! A directory that was created, deleted or moved since the store was queried, or that cannot be
//! merged for another reason, is skipped with all its contents. It is listed in
//! [`WalkResult::deferred`] and needs a separate sync.
//!
//! Each page is merged under a log index that was read before the store was queried, and the
//! namespace accepts an index only for a limited time. A long listing therefore runs in stages.
//! Each stage reads a new index and restarts the store listing where the previous one ended.

pub(super) mod open_dir;
mod ranges;
pub(super) mod stage;
pub(super) mod stale_tree;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_meta_client::mounts::OpenedMount;
use arustio_types::meta::merge::LeafDirectory;
use arustio_types::meta::sync::{MAX_CONCURRENT_PAGES, SyncCompletion, SyncPlan, SyncProgress};
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::path::{MAX_NAME, MAX_PATH};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex, UfsKey};
use arustio_ufs::probe::PROBE_NAME_PREFIX;
use arustio_ufs::{ListPage, ObjectEntry, UfsListOptions};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};

use tokio::time::Instant;

use self::open_dir::{CoveredRange, OpenDir, PageNews, PageOrigin};
use self::ranges::{ScanBounds, UnreportedKeys};
use self::stage::{ON_DEMAND_PAGES, Stage, is_before_or_under};
use super::lock::{LockTicket, SyncLock};
use super::merge::{Merger, SyncDir};
use super::order::{self, DirPage};
use crate::control::SyncSummary;

/// How many more pages are fetched concurrently after each one without a new name. It bounds the
/// requests that the next new name wastes.
const CONCURRENCY_STEP: usize = 2;
/// The maximum duration of one uninterrupted store listing. The listing uses a Raft log index, read
/// at its start, to avoid overwriting newer namespace changes. After this duration, it reads a new
/// index and restarts from its current key.
const MAX_STAGE_DURATION: Duration = Duration::from_secs(60);
/// If one page takes longer than this, the listing checks that no other client has taken over its
/// sync lock (the right to refresh the directory from the store).
const MAX_UNCHECKED_PAUSE: Duration = Duration::from_millis(100);
/// The number of consecutive restarts (stages) without progress after which a store listing fails.
const MAX_STAGES_WITHOUT_PROGRESS: usize = 8;
/// The number of directories whose store listings are applied to the namespace concurrently.
const MERGE_CONCURRENCY: usize = 256;

/// How much of a directory a [`DirWalk`] lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WalkScope {
    /// Only the directory's own entries.
    Entries,
    /// The whole tree under the directory, if the store can list trees efficiently.
    Tree,
}

/// A store listing in progress, which is merged into the namespace one page at a time.
#[derive(Debug)]
pub(crate) struct DirWalk<'a> {
    merger: &'a Merger,
    mounted: Arc<OpenedMount>,
    pub(super) scope: WalkScope,
    /// The [`SyncDir::restamp`] of all directories of the walk.
    restamp: bool,
    /// The Raft log index that was read before the store was queried, and when it was read. The
    /// listing does not overwrite namespace changes made after that index.
    seen: (LogIndex, Instant),
    /// The current store listing, or `None` if it has yet to be started.
    stage: Option<Stage>,
    /// The unprocessed part of a listing page that spans too many directories to apply to the
    /// namespace in one step.
    page_remainder: Option<ListPage>,
    /// The last key that was applied to the namespace. A restarted store listing continues after
    /// it.
    start_after: Option<UfsKey>,
    /// A directory whose keys are ignored, because it precedes the walk's range or was skipped.
    skipped_dir: Option<UfsKey>,
    /// The last directory of the walk's range, or `None` to continue to the end.
    last_dir: Option<UfsKey>,
    /// The directories whose store listing is only partly applied to the namespace, outermost
    /// first.
    open: Vec<OpenDir>,
    /// The number of listing pages applied to the namespace since the walk started or was last
    /// split into concurrent walks.
    pub(super) pages: usize,
    /// Whether the last page has been fetched from the store.
    exhausted: bool,
    failed: bool,
    result: WalkResult,
    /// The sync lock under which the walk reports what it has merged.
    pub(crate) ticket: Option<LockTicket>,
    unreported: Option<UnreportedKeys>,
    /// Set if the walk covers only one page from the middle of a tree.
    scan: Option<ScanBounds>,
    /// The start of the names that are listed in the outermost directory.
    name_prefix: String,
    /// The number of pages after which the caller stops, so that no more are prefetched.
    pub(super) max_fetches: usize,
    /// Whether the first [`ON_DEMAND_PAGES`] pages are prefetched too.
    prefetches: bool,
    /// When the work on the last page started.
    page_started: Instant,
    origin: PageOrigin,
    /// The last key of each page of an earlier listing, in order.
    page_ends: Vec<UfsKey>,
    /// The number of those pages that are fetched concurrently.
    concurrency: usize,
    /// What the walk has found since its last fetch.
    news: PageNews,
}

/// The result of a finished [`DirWalk`].
#[derive(Debug)]
pub(crate) struct WalkResult {
    pub(crate) summary: SyncSummary,
    /// Whether the whole listing was applied to the namespace, except for the `deferred`
    /// directories.
    pub(crate) complete: bool,
    /// The number of keys and common prefixes that the store listed.
    keys: usize,
    /// Whether there were common prefixes.
    found_directory: bool,
    /// The directories that need a separate sync, because they were created, deleted or moved while
    /// the store was being listed.
    pub(crate) deferred: HashSet<FsPath>,
    /// The length of the longest listed key, in bytes.
    pub(crate) max_key_len: usize,
}

impl Default for WalkResult {
    fn default() -> Self {
        Self {
            summary: SyncSummary::default(),
            complete: true,
            keys: 0,
            found_directory: false,
            deferred: HashSet::new(),
            max_key_len: 0,
        }
    }
}

impl WalkResult {
    /// Returns what the walk has synced, to be reported to the metadata service at the end of the
    /// sync.
    pub(crate) fn coverage(&self) -> SyncCompletion {
        SyncCompletion {
            complete: self.complete,
            keys: self.keys,
            found_directory: self.found_directory,
            has_unusable: self.summary.unusable > 0,
        }
    }

    /// Adds the result of another walk, except for its `deferred` directories.
    pub(crate) fn add(&mut self, other: &Self) {
        self.add_summary(&other.summary);
        self.complete &= other.complete;
        self.max_key_len = self.max_key_len.max(other.max_key_len);
        self.keys += other.keys;
        self.found_directory |= other.found_directory;
    }

    fn add_summary(&mut self, other: &SyncSummary) {
        let total = &mut self.summary;
        total.added += other.added;
        total.changed += other.changed;
        total.removed += other.removed;
        total.directories += other.directories;
        total.unusable += other.unusable;
    }
}

impl<'a> DirWalk<'a> {
    pub(crate) async fn begin(
        merger: &'a Merger,
        target_dir: SyncDir,
        scope: WalkScope,
    ) -> Result<DirWalk<'a>> {
        let mounted = merger.mounts.mounted(target_dir.mount).await?;
        let prefix = mounted.directory_key(&target_dir.path)?;
        let scope = if mounted.ufs.capabilities().lists_trees {
            scope
        } else {
            WalkScope::Entries
        };
        let seen = (target_dir.seen, Instant::now());
        let open = OpenDir::new(target_dir, prefix);
        Ok(Self::new(merger, mounted, scope, seen, open))
    }

    fn new(
        merger: &'a Merger,
        mounted: Arc<OpenedMount>,
        scope: WalkScope,
        seen: (LogIndex, Instant),
        open: OpenDir,
    ) -> DirWalk<'a> {
        DirWalk {
            merger,
            mounted,
            scope,
            restamp: open.target.restamp,
            seen,
            stage: None,
            page_remainder: None,
            start_after: None,
            skipped_dir: None,
            last_dir: None,
            open: vec![open],
            pages: 0,
            exhausted: false,
            failed: false,
            result: WalkResult::default(),
            ticket: None,
            unreported: None,
            scan: None,
            name_prefix: String::new(),
            max_fetches: usize::MAX,
            prefetches: true,
            page_started: Instant::now(),
            origin: PageOrigin::default(),
            page_ends: Vec::new(),
            concurrency: 1,
            news: PageNews::default(),
        }
    }

    /// Makes the walk report its progress under `lock`, and follow its plan.
    pub(crate) fn use_lock(&mut self, lock: &SyncLock) {
        self.ticket = lock.ticket();
        // Other stores read a whole directory for each listing.
        if let SyncPlan::Pages { starts } = &lock.plan
            && self.lists_trees()
        {
            let mount_key = self.path_key("");
            let end_before = |start: &String| {
                Some(UfsKey::new(
                    start.strip_prefix(&mount_key)?.strip_suffix('\0')?,
                ))
            };
            self.page_ends = starts.iter().filter_map(end_before).collect();
            self.page_ends.sort_unstable();
        }
    }

    /// Prepares a walk with [`WalkScope::Entries`] that may stop after a few pages. Those are fetched
    /// on demand, and are compared with the namespace even if the directory is not fully loaded.
    pub(crate) fn expect_early_end(&mut self) {
        self.prefetches = false;
        if let Some(dir) = self.open.first_mut().filter(|dir| dir.start.is_empty()) {
            dir.start_at(String::new());
        }
    }

    /// Skips the keys up to and including `name`, if [`OpenDir::seek_after`] allows it. Call it
    /// before the first page of a walk with [`WalkScope::Entries`].
    pub(crate) fn seek_after(&mut self, name: &str) {
        self.start_after = self.open.first_mut().and_then(|dir| dir.seek_after(name));
    }

    /// Limits the walk to the entries whose names start with `prefix`. Call it before the first page
    /// of a walk with [`WalkScope::Entries`].
    pub(super) fn select_names(&mut self, prefix: &str) {
        prefix.clone_into(&mut self.name_prefix);
        if let Some(dir) = self.open.first_mut() {
            dir.start_at(prefix.to_owned());
        }
    }

    /// Creates another walk, of the directory `open`, that belongs to the same sync and uses the
    /// same Raft log index to detect newer namespace changes.
    fn fork(&self, scope: WalkScope, open: OpenDir) -> DirWalk<'a> {
        let mounted = Arc::clone(&self.mounted);
        DirWalk {
            ticket: self.ticket.clone(),
            ..Self::new(self.merger, mounted, scope, self.seen, open)
        }
    }

    /// Applies the next page of the store listing to the namespace. Returns the range of keys that
    /// the page covered in the walk's outermost directory, or `None` at the end of the listing.
    pub(crate) fn next(&mut self) -> BoxFuture<'_, Result<Option<CoveredRange>>> {
        Box::pin(async move {
            self.failed = true;
            self.resume().await?;
            let covered = self.merge_next_page().await?;
            if covered.as_ref().is_some_and(|it| it.to.is_some()) || !self.exhausted {
                self.report_page().await?;
            }
            self.failed = false;
            Ok(covered)
        })
    }

    /// Records the marker of the outermost directory without waiting for the end of the walk. A marker
    /// is the first key of its directory, so call this after the first page.
    pub(crate) async fn merge_marker(&mut self) -> Result<()> {
        match self.open.first_mut() {
            Some(dir) if !dir.replaced => dir.merge_marker(self.merger).await,
            _ => Ok(()),
        }
    }

    /// Discards the prefetched pages and restarts the listing, if another client took over the sync
    /// of this directory while this walk was paused. The other client's sync is newer, but leaves
    /// no record on entries that it found unchanged. The prefetched pages could therefore overwrite
    /// those entries with older data.
    async fn resume(&mut self) -> Result<()> {
        let has_pages = !self.exhausted || self.page_remainder.is_some();
        let was_paused = has_pages && self.page_started.elapsed() > MAX_UNCHECKED_PAUSE;
        self.page_started = Instant::now();
        match self
            .ticket
            .as_ref()
            .filter(|it| was_paused && it.may_yield())
        {
            Some(ticket) if !ticket.renew(SyncProgress::default()).await? => {
                self.next_stage().await
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the listing has failed, so that its remaining pages will never arrive.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed
    }

    async fn merge_next_page(&mut self) -> Result<Option<CoveredRange>> {
        for _ in 0..MAX_STAGES_WITHOUT_PROGRESS {
            if self.open.first().is_none_or(|dir| dir.replaced) {
                return Ok(None);
            }
            let Some(page) = self.next_page().await? else {
                return Ok(None);
            };
            let merged = match self.scope {
                WalkScope::Entries => self.merge_entries(page).await?,
                WalkScope::Tree => self.merge_tree(page).await?,
            };
            if merged.is_some() {
                self.pages += 1;
                return Ok(merged);
            }
            self.next_stage().await?;
        }
        Err(FsError::on(
            ErrorKind::Conflict,
            &self.path(),
            "the directory changes faster than the store can list it; retry when other clients \
             have finished writing to it",
        ))
    }

    /// Returns the path of the outermost open directory.
    pub(super) fn path(&self) -> FsPath {
        let outermost = self.open.first().map(|dir| dir.target.path.clone());
        outermost.unwrap_or_else(FsPath::root)
    }

    /// Returns the next page from the store, trimmed to this walk's range, or `None` at the end.
    async fn next_page(&mut self) -> Result<Option<ListPage>> {
        loop {
            let mut page = match self.page_remainder.take() {
                Some(rest) => rest,
                None if self.exhausted => return Ok(None),
                None => match self.fetch_page().await? {
                    Some(page) => page,
                    None => return Ok(None),
                },
            };
            self.trim_to_range(&mut page);
            let lengths = page.entries.iter().map(|entry| entry.key.as_str().len());
            self.result.max_key_len = lengths.fold(self.result.max_key_len, usize::max);
            if page.key_count() > 0 || page.next.is_none() {
                self.exhausted = page.next.is_none();
                return Ok(Some(page));
            }
        }
    }

    async fn fetch_page(&mut self) -> Result<Option<ListPage>> {
        if self.seen.1.elapsed() > MAX_STAGE_DURATION {
            self.next_stage().await?;
        }
        // The name may be a marker, and pages in flight may predate the files that it announces.
        if std::mem::take(&mut self.news).has_new_name {
            self.stage.take_if(|stage| stage.is_concurrent());
            self.concurrency = 1;
        } else if self.prefetches || self.pages >= ON_DEMAND_PAGES {
            self.concurrency = (self.concurrency + CONCURRENCY_STEP).min(MAX_CONCURRENT_PAGES);
        }
        self.stage.take_if(|stage| stage.is_used_up());
        let begin = || {
            let dir = self.open.first().map_or("", |dir| dir.prefix.as_str());
            let options = UfsListOptions {
                prefix: UfsKey::new(&format!("{dir}{}", self.name_prefix)),
                delimiter: self.scope == WalkScope::Entries,
                start_after: self.start_after.clone(),
                limit: None,
            };
            Stage::concurrent(&self.mounted, &options, &self.page_ends).unwrap_or_else(|| {
                let prefetches = self.prefetches || self.pages >= ON_DEMAND_PAGES;
                Stage::serial(
                    &self.mounted,
                    options,
                    self.last_dir.clone(),
                    self.max_fetches,
                    prefetches,
                )
            })
        };
        let stage = self.stage.get_or_insert_with(begin);
        let _phase = arustio_client_core::telemetry::timing::store();
        let Some((requested_at, page)) = stage.next(self.concurrency).await else {
            return Ok(None);
        };
        let mut page = page.map_err(|error| {
            self.merger
                .mounts
                .ufs_failed(&self.mounted, &self.path(), error)
        })?;
        self.accept_page(&mut page, requested_at);
        Ok(Some(page))
    }

    /// Prepares the merge of a page that has just arrived.
    fn accept_page(&mut self, page: &mut ListPage, requested_at: Instant) {
        self.result.keys += page.key_count();
        // With versioning, MinIO still lists a probe's directory after its objects are deleted.
        page.common_prefixes
            .retain(|prefix| !order::dir_name(prefix).starts_with(PROBE_NAME_PREFIX));
        self.result.found_directory |= !page.common_prefixes.is_empty();
        self.start_range(requested_at);
        self.origin = PageOrigin::new(self.merger, page, self.ticket.as_ref());
    }

    /// Removes the entries before and after this walk's range from `page`.
    fn trim_to_range(&self, page: &mut ListPage) {
        if let Some(skipped_dir) = &self.skipped_dir {
            page.entries
                .retain(|entry| !is_under(&entry.key, skipped_dir));
        }
        if let Some(last_dir) = &self.last_dir {
            let in_range = |entry: &ObjectEntry| is_before_or_under(&entry.key, last_dir);
            let count = page.entries.partition_point(in_range);
            if count < page.entries.len() {
                page.entries.truncate(count);
                page.next = None;
            }
        }
    }

    /// Reads the current Raft log index, and restarts the store listing after the last key that was
    /// applied to the namespace.
    async fn next_stage(&mut self) -> Result<()> {
        let now = Instant::now();
        let seen = self.merger.metadata.applied_index().await?;
        self.seen = (seen, now);
        self.open.iter_mut().for_each(|dir| dir.target.seen = seen);
        self.restart_listing();
        Ok(())
    }

    fn restart_listing(&mut self) {
        (self.stage, self.page_remainder, self.exhausted) = (None, None, false);
    }

    async fn merge_entries(&mut self, mut page: ListPage) -> Result<Option<CoveredRange>> {
        let start_after = page.next.clone();
        let Some(dir) = self.open.first_mut() else {
            return Ok(None);
        };
        end_at_prefix(&mut page, &dir.prefix, &self.name_prefix);
        let covered = dir.merge_page(self.merger, page, &[], self.origin).await?;
        if let Some(covered) = &covered {
            self.record_news(covered.news);
            self.start_after = start_after;
        }
        Ok(covered)
    }

    async fn merge_tree(&mut self, mut page: ListPage) -> Result<Option<CoveredRange>> {
        let open = self.open.iter().map(|dir| dir.prefix.clone()).collect();
        let key_count = page.entries.len();
        let (mut levels, start_after) = order::split_by_dir(open, &mut page);
        order::attach_leaves(&mut levels, |dir| self.may_be_leaf(&dir.prefix));
        let mut levels = levels.into_iter();
        let outermost = levels.next().and_then(|mut level| level.pop());
        let (Some(dir), Some(mut outermost)) = (self.open.first_mut(), outermost) else {
            return Ok(None);
        };
        end_at_prefix(&mut outermost.page, &dir.prefix, &self.name_prefix);
        let Some(covered) = dir
            .merge_page(self.merger, outermost.page, &outermost.leaves, self.origin)
            .await?
        else {
            return Ok(None);
        };
        if dir.replaced {
            return Ok(Some(covered));
        }
        self.start_after = start_after;
        if let Some(unreported) = &mut self.unreported {
            unreported.count += key_count - page.entries.len();
        }
        self.page_remainder = (!page.entries.is_empty()).then_some(page);
        let mut parents = vec![Some(ParentDir::new(dir))];
        self.record_news(covered.news);
        let mut open = self.open.split_off(1).into_iter();
        let mut skipped_dir = None;
        for level in levels {
            // Only the last directory of a level can continue on the next page.
            let continues = level.last().filter(|last| last.page.next.is_some());
            let continues = continues.map(|last_dir| last_dir.prefix.clone());
            let merged = self.merge_level(&parents, level, open.next()).await?;
            let mut stays_open = false;
            parents.clear();
            for subdir in merged {
                parents.push(subdir.parent);
                self.record_news(subdir.news);
                stays_open |= subdir.open.is_some();
                self.open.extend(subdir.open);
                self.result.deferred.extend(subdir.deferred);
                if let Some(summary) = subdir.finished {
                    self.result.add_summary(&summary);
                }
            }
            if !stays_open {
                skipped_dir = skipped_dir.or(continues);
            }
        }
        if let Some(skipped_dir) = skipped_dir {
            // Do not fetch the rest of a directory that cannot be merged.
            self.skip_dir(skipped_dir);
        }
        Ok(Some(covered))
    }

    /// Returns whether the directory `prefix` starts on the current page, and every name in it has a
    /// valid path.
    fn may_be_leaf(&self, prefix: &UfsKey) -> bool {
        let path_len = self.mounted.entry.spec.path.as_str().len() + prefix.as_str().len();
        path_len + MAX_NAME < MAX_PATH
            && self.open.iter().all(|dir| dir.prefix != *prefix)
            && self
                .scan
                .as_ref()
                .is_none_or(|scan| scan.start_in(prefix).is_empty())
    }

    /// Concurrently applies the listing pages in `level`, whose directories all have the same
    /// depth, to the namespace. If the first directory continues from the previous store page,
    /// `open` holds its state.
    async fn merge_level(
        &self,
        parents: &[Option<ParentDir>],
        level: Vec<DirPage>,
        mut open: Option<OpenDir>,
    ) -> Result<Vec<SubdirMerge>> {
        let merges = level.into_iter().map(|folded| {
            let parent = parents.get(folded.parent_index).and_then(Option::as_ref);
            self.merge_subdir(parent, folded, open.take())
        });
        let merges = futures::stream::iter(merges);
        merges.buffered(MERGE_CONCURRENCY).try_collect().await
    }

    async fn merge_subdir(
        &self,
        parent: Option<&ParentDir>,
        folded: DirPage,
        open: Option<OpenDir>,
    ) -> Result<SubdirMerge> {
        // The contents of a skipped directory are skipped too. So is a directory whose path is too
        // long; `sync --report` lists its keys.
        let Some((parent, path)) = parent.and_then(|dir| Some((dir, dir.path_of(&folded.prefix)?)))
        else {
            return Ok(SubdirMerge::default());
        };
        if parent
            .loaded_leaves
            .contains(order::dir_name(&folded.prefix))
        {
            return Ok(SubdirMerge {
                finished: Some(SyncSummary {
                    directories: 1,
                    ..SyncSummary::default()
                }),
                ..SubdirMerge::default()
            });
        }
        let opened = match open {
            Some(dir) => Ok(OpenResult::Dir(Box::new(dir))),
            None => self.open_dir(parent, &path, folded.prefix).await,
        };
        let merged = match opened {
            Ok(OpenResult::Dir(dir)) => self.merge_dir(*dir, folded.page, &folded.leaves).await,
            Ok(OpenResult::OtherMount) => return Ok(SubdirMerge::default()),
            Ok(OpenResult::Missing | OpenResult::Changed) => Ok(None),
            Err(error) => Err(error),
        };
        match merged {
            Ok(Some(merged)) => Ok(merged),
            Err(error) if !is_not_found(&error) => Err(error),
            _ => Ok(SubdirMerge {
                deferred: Some(path),
                ..SubdirMerge::default()
            }),
        }
    }

    /// Applies one listing page to the directory `dir` in the namespace, and finishes the directory
    /// if this is its last page. Returns `None` if the directory needs a separate sync.
    async fn merge_dir(
        &self,
        mut dir: OpenDir,
        page: ListPage,
        leaves: &[LeafDirectory],
    ) -> Result<Option<SubdirMerge>> {
        let continues = page.next.is_some();
        let covered = dir
            .merge_page(self.merger, page, leaves, self.origin)
            .await?;
        let Some(covered) = covered.filter(|_| !dir.replaced) else {
            return Ok(None);
        };
        let mut merged = SubdirMerge {
            news: covered.news,
            parent: Some(ParentDir::new(&dir)),
            ..SubdirMerge::default()
        };
        if continues {
            merged.open = Some(dir)
        } else {
            merged.finished = Some(dir.finish(self.merger).await?)
        }
        Ok(Some(merged))
    }

    /// Looks up the namespace directory that corresponds to the key prefix `prefix`. The directory
    /// should exist, because applying its parent's listing added it to the namespace.
    async fn open_dir(
        &self,
        parent: &ParentDir,
        path: &FsPath,
        prefix: UfsKey,
    ) -> Result<OpenResult> {
        let QueryResponse::Status(status) = self.merger.metadata.query_stat(path).await? else {
            return Ok(OpenResult::Missing);
        };
        let mount = self.mounted.id();
        if status.mount_point || status.mount != Some(mount) {
            return Ok(OpenResult::OtherMount);
        }
        // A directory that was created or moved here since the store was queried may have other
        // entries than the listing shows.
        let dir = status.freshness.and_then(|known| known.dir);
        let same = dir == Some(parent.inode) && status.changed_at <= self.seen.0;
        if !status.is_dir() || !same {
            return Ok(OpenResult::Changed);
        }
        let mut target_dir = SyncDir::for_listing(status, mount, self.seen.0);
        target_dir.restamp = self.restamp;
        let mut dir = OpenDir::new(target_dir, prefix);
        if let Some(scan) = &self.scan {
            dir.start_scan_at(scan.start_in(&dir.prefix));
        }
        Ok(OpenResult::Dir(Box::new(dir)))
    }

    /// Restarts the listing after the last key under `dir`.
    fn skip_dir(&mut self, dir: UfsKey) {
        self.start_after = Some(UfsKey::new(&format!("{dir}{}", char::MAX)));
        self.skipped_dir = Some(dir);
        self.restart_listing();
    }

    /// Splits this walk in two. This walk keeps the subdirectory that it is currently listing, and
    /// the returned walk covers the keys after that subdirectory and can run concurrently. Returns
    /// `None` if there is nothing to split off.
    pub(super) fn split(&mut self) -> Option<DirWalk<'a>> {
        while self.open.len() > 1 && self.page_ends.is_empty() {
            let outer = self.open.remove(0);
            let inner = self.open.first().map(|dir| dir.prefix.clone());
            let last_dir = std::mem::replace(&mut self.last_dir, inner.clone());
            if outer.merged_elsewhere && last_dir == inner {
                continue;
            }
            // The directory's own entries must be merged in order, so they need a non-recursive
            // listing. That listing also finds the subdirectories that can be walked concurrently.
            let scope = if outer.merged_elsewhere {
                WalkScope::Tree
            } else {
                WalkScope::Entries
            };
            let mut sibling = self.fork(scope, outer);
            sibling.last_dir = last_dir;
            if let Some(inner) = inner {
                sibling.skip_dir(inner);
            }
            self.pages = 0;
            return Some(sibling);
        }
        None
    }

    /// Returns whether the store can list a tree with fewer requests than one per directory.
    pub(super) fn lists_trees(&self) -> bool {
        self.mounted.ufs.capabilities().lists_trees
    }

    /// Divides the subdirectories `names`, which were just applied to the namespace and are in key
    /// order, among at most `max_walks` walks that can run concurrently.
    pub(super) fn parallel_walks(&self, names: &[String], max_walks: usize) -> Vec<DirWalk<'a>> {
        let Some(dir) = self.open.first() else {
            return Vec::new();
        };
        let size = names.len().div_ceil(max_walks.max(1)).max(1);
        let mut walks = Vec::new();
        for names in names.chunks(size) {
            if let [first, ..] = names
                && let [.., last_dir] = names
            {
                let mut walk = self.fork(WalkScope::Tree, dir.for_subdirs());
                // Start just before the first directory's prefix: `/` is the character after `.`.
                let before = format!("{}{first}.{}", dir.prefix, char::MAX);
                walk.start_after = Some(UfsKey::new(&before));
                walk.last_dir = Some(UfsKey::new(&format!("{}{last_dir}/", dir.prefix)));
                walks.push(walk);
            }
        }
        walks
    }

    /// Returns how far this walk has synced the directory `path`: entries whose names sort before
    /// the returned name are up to date and can be returned to the caller. Returns `None` if the
    /// walk is not currently listing that directory.
    pub(crate) fn final_bound(&self, path: &FsPath) -> Option<&str> {
        let dir = self.open.iter().find(|dir| dir.target.path == *path)?;
        Some(dir.final_bound())
    }

    /// Returns whether this walk has applied all entries of `dir` to the namespace. The status
    /// `dir` must have been read after its parent's listing was applied.
    pub(crate) fn has_merged(&self, dir: &FileStatus) -> bool {
        let same_mount = dir.mount == Some(self.mounted.id()) && !dir.mount_point;
        let is_complete = dir.is_dir() && dir.loaded && self.final_bound(&dir.path).is_none();
        self.scope == WalkScope::Tree
            && same_mount
            && is_complete
            && !self.result.deferred.contains(&dir.path)
    }

    /// Runs the walk to its end, and returns the subdirectories that the store no longer has and
    /// that are too large to remove from the namespace with one command.
    pub(crate) async fn oversized_dirs(mut self) -> Result<Vec<String>> {
        while self.next().await?.is_some() {}
        let dir = self.open.into_iter().next();
        Ok(dir.map(|dir| dir.oversized_dirs).unwrap_or_default())
    }

    /// Finishes the walk after its last page, and returns its result. Entries that changed during
    /// the listing were skipped, so this syncs them again.
    pub(crate) fn finish(&mut self) -> BoxFuture<'_, Result<WalkResult>> {
        Box::pin(async move {
            let deferred = self.result.deferred.clone();
            let mut result = std::mem::take(&mut self.result);
            self.result.deferred = deferred;
            let progress = self.take_ranges();
            // Inner directories are still open only if the outermost one was deleted or replaced.
            if let Some(dir) = self.open.drain(..).next()
                && !dir.merged_elsewhere
            {
                result.complete = !dir.replaced && dir.start == self.name_prefix;
                result.add_summary(&dir.finish(self.merger).await?);
            }
            self.report(progress).await?;
            Ok(result)
        })
    }
}

/// A directory whose subdirectories' store listings are being applied to the namespace.
#[derive(Debug)]
struct ParentDir {
    path: FsPath,
    inode: InodeId,
    loaded_leaves: HashSet<String>,
}

impl ParentDir {
    fn new(dir: &OpenDir) -> Self {
        Self {
            path: dir.target.path.clone(),
            inode: dir.target.inode,
            loaded_leaves: dir.loaded_leaves.clone(),
        }
    }

    /// Returns the path of the subdirectory with the key prefix `prefix`, or `None` if that is not
    /// a valid path.
    fn path_of(&self, prefix: &UfsKey) -> Option<FsPath> {
        self.path.join(order::dir_name(prefix)).ok()
    }
}

/// The result of applying one page of a store listing to a subdirectory in the namespace.
#[derive(Debug, Default)]
struct SubdirMerge {
    /// The subdirectory as a parent for the next tree level. Set only if its listing page was
    /// applied to the namespace successfully.
    parent: Option<ParentDir>,
    open: Option<OpenDir>,
    finished: Option<SyncSummary>,
    deferred: Option<FsPath>,
    news: PageNews,
}

/// The result of looking up a listed directory in the namespace.
enum OpenResult {
    Dir(Box<OpenDir>),
    /// The path belongs to another mount, or to none.
    OtherMount,
    /// The namespace has nothing at the path.
    Missing,
    /// The directory was created, deleted or moved since the store was queried.
    Changed,
}

/// Marks the last page of a listing of the names in `dir` that start with `name_prefix`, which shows
/// nothing about later names.
fn end_at_prefix(page: &mut ListPage, dir: &UfsKey, name_prefix: &str) {
    if page.next.is_none() && !name_prefix.is_empty() {
        page.next = Some(UfsKey::new(&format!("{dir}{name_prefix}{}", char::MAX)));
    }
}

/// Returns whether `key` starts with the directory prefix `prefix`.
fn is_under(key: &UfsKey, prefix: &UfsKey) -> bool {
    key.as_str().starts_with(prefix.as_str())
}
