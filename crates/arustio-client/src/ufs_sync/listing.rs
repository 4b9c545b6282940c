//! Listing a directory of a store, or all that lies below one, page by page into the namespace.
//!
//! A [`DirWalk`] takes one page at a time while the next one is fetched, tells the
//! namespace what differs, and says how far it has come, so that entries can be shown
//! long before the end. Memory: a few pages, whatever the size of the directory.
//!
//! Without a delimiter a page holds a thousand keys however deep they lie. It is folded into the
//! pages that each of its directories would have had ([`order::fold`]), and these are told level by
//! level: the namespace has to have a directory before it can be told what lies in it. Between two
//! pages only the directories on the way to the last key are open.
//!
//! A directory that changed hands since the store was asked, or that cannot be told for another
//! reason, is left out with all that lies in it, and named in [`Walked::left`]: it needs a look
//! of its own.
//!
//! What a page says is merged under a position that was read before the store was asked, and
//! the namespace believes no position for ever. A long listing therefore goes in stages: each
//! asks the store anew, from where the one before ended, under a position of its own.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::sync::{MAX_SYNCED_SUBDIRS, SyncCompletion, SyncLockResult, SyncRequest};
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex, UfsKey};
use arustio_ufs::{ListPage, ObjectEntry, UfsListOptions};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::open_dir::{CoveredRange, OpenDir};
use super::order::{self, Folded};
use super::tree::gone;
use super::{LookDir, UfsSync};
use crate::error::{FsError, Result};
use crate::fs::SyncSummary;
use crate::mounts::OpenedMount;

/// Pages fetched ahead.
const AHEAD: usize = 2;
/// How long pages are merged under one position.
const STAGE: Duration = Duration::from_secs(60);
/// After a longer time for one page, the walk checks that it still has its sync lock.
const MAX_UNCHECKED_PAUSE: Duration = Duration::from_millis(100);
/// Stages that brought nothing new, one after the other, before a listing gives up.
const MOST_IN_VAIN: usize = 8;
/// Directories that are told at once.
const TOLD_AT_ONCE: usize = 256;

/// How deep a walk goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The entries of one directory.
    Entries,
    /// Everything below it, where the store lists that with fewer requests.
    Tree,
}

/// One listing under way.
#[derive(Debug)]
pub(crate) struct DirWalk<'a> {
    sync: &'a UfsSync,
    mounted: Arc<OpenedMount>,
    pub(super) reach: Reach,
    /// When the whole look began.
    began: Instant,
    /// Read before the store was asked, and when.
    seen: (LogIndex, Instant),
    /// `None`: the store is still to be asked.
    stage: Option<Stage>,
    /// What is left of a page that touches very many directories.
    rest: Option<ListPage>,
    /// The last name of the store that was told.
    behind: Option<UfsKey>,
    /// A directory that ends before the walk begins, or that it has left out.
    passed: Option<UfsKey>,
    /// The walk ends with this directory.
    last: Option<UfsKey>,
    /// Directories that were not told to their end, the outermost first.
    open: Vec<OpenDir>,
    /// Pages since it began, or since a part was split off.
    pub(super) pages: usize,
    /// The store has been asked for all that is wanted.
    ended: bool,
    failed: bool,
    walked: Walked,
    /// Renews the sync lock, if another client may take it over while the walk is paused (L4).
    pub(crate) renewal: Option<SyncRequest>,
    /// When the work on the last page started.
    page_started: Instant,
}

/// Pages that are merged under one position.
#[derive(Debug)]
struct Stage {
    pages: mpsc::Receiver<arustio_ufs::Result<ListPage>>,
    _fetch: AbortOnDropHandle<()>,
}

impl Stage {
    /// Asks for pages until one of them goes on behind the directory `last`.
    fn begin(mounted: &OpenedMount, options: UfsListOptions, last: Option<UfsKey>) -> Self {
        let mut listing = mounted.ufs.list(options);
        let (sender, pages) = mpsc::channel(AHEAD);
        let fetch = tokio::spawn(async move {
            while let Some(page) = listing.next().await {
                let end = page.as_ref().ok().and_then(|page| page.entries.last());
                let is_over = end
                    .zip(last.as_ref())
                    .is_some_and(|(end, last)| !is_up_to(&end.key, last));
                if sender.send(page).await.is_err() || is_over {
                    return;
                }
            }
        });
        Self {
            pages,
            _fetch: AbortOnDropHandle::new(fetch),
        }
    }
}

/// What a listing has brought.
#[derive(Debug)]
pub(crate) struct Walked {
    pub(crate) summary: SyncSummary,
    /// Everything was taken, but for what was left out.
    pub(crate) complete: bool,
    /// Directories of which every name was told; as many as others can be told of.
    pub(crate) below: Vec<InodeId>,
    /// Directories that need a look of their own, since they changed hands while the store was asked.
    pub(crate) left: HashSet<FsPath>,
    /// The length of the longest listed key, in bytes.
    pub(crate) max_key_len: usize,
}

impl Default for Walked {
    fn default() -> Self {
        Self {
            summary: SyncSummary::default(),
            complete: true,
            below: Vec::new(),
            left: HashSet::new(),
            max_key_len: 0,
        }
    }
}

impl Walked {
    /// What the turn to look ends with.
    pub(crate) fn looked(&self) -> SyncCompletion {
        SyncCompletion {
            complete: self.complete,
            below: self.below.clone(),
        }
    }

    /// Adds what another listing has brought, but for what it has left out.
    pub(crate) fn add(&mut self, more: &Self) {
        self.add_summary(&more.summary);
        self.complete &= more.complete;
        self.max_key_len = self.max_key_len.max(more.max_key_len);
        let room = MAX_SYNCED_SUBDIRS.saturating_sub(self.below.len());
        self.below.extend(more.below.iter().take(room));
    }

    fn add_summary(&mut self, more: &SyncSummary) {
        let sum = &mut self.summary;
        sum.added += more.added;
        sum.changed += more.changed;
        sum.removed += more.removed;
        sum.directories += more.directories;
        sum.unusable += more.unusable;
    }
}

impl<'a> DirWalk<'a> {
    pub(crate) async fn begin(
        sync: &'a UfsSync,
        look: LookDir,
        reach: Reach,
    ) -> Result<DirWalk<'a>> {
        let mounted = sync.mounts.mounted(look.mount).await?;
        let prefix = mounted.directory_key(&look.path)?;
        let reach = match mounted.ufs.capabilities().lists_trees {
            true => reach,
            false => Reach::Entries,
        };
        let now = Instant::now();
        let seen = (look.seen, now);
        let open = OpenDir::new(look, prefix, now);
        Ok(Self::through(sync, mounted, reach, seen, open))
    }

    fn through(
        sync: &'a UfsSync,
        mounted: Arc<OpenedMount>,
        reach: Reach,
        seen: (LogIndex, Instant),
        open: OpenDir,
    ) -> DirWalk<'a> {
        DirWalk {
            sync,
            mounted,
            reach,
            began: open.began,
            seen,
            stage: None,
            rest: None,
            behind: None,
            passed: None,
            last: None,
            open: vec![open],
            pages: 0,
            ended: false,
            failed: false,
            walked: Walked::default(),
            renewal: None,
            page_started: Instant::now(),
        }
    }

    /// Another walk of the same look.
    fn beside(&self, reach: Reach, open: OpenDir) -> DirWalk<'a> {
        let mounted = Arc::clone(&self.mounted);
        Self::through(self.sync, mounted, reach, self.seen, open)
    }

    /// Tells the next page, and says what that was of the outermost directory; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<CoveredRange>> {
        self.failed = true;
        self.resume().await?;
        let covered = self.tell_next().await?;
        self.failed = false;
        Ok(covered)
    }

    /// Discards the prefetched pages if another client took over the sync lock during a pause. Its sync
    /// is newer than those pages, and leaves no trace on the names that it found unchanged (L2).
    async fn resume(&mut self) -> Result<()> {
        let has_pages = !self.ended || self.rest.is_some();
        let was_paused = has_pages && self.page_started.elapsed() > MAX_UNCHECKED_PAUSE;
        self.page_started = Instant::now();
        let Some(renewal) = self.renewal.clone().filter(|_| was_paused) else {
            return Ok(());
        };
        match self.sync.metadata.begin_sync(renewal).await? {
            SyncLockResult::Acquired { .. } => Ok(()),
            _ => self.next_stage().await,
        }
    }

    /// Whether the listing itself has failed, so that the rest of it will never come.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed
    }

    async fn tell_next(&mut self) -> Result<Option<CoveredRange>> {
        for _ in 0..MOST_IN_VAIN {
            if self.open.first().is_none_or(|dir| dir.moved_on) {
                return Ok(None);
            }
            let Some(page) = self.page().await? else {
                return Ok(None);
            };
            let told = match self.reach {
                Reach::Entries => self.tell_entries(page).await?,
                Reach::Tree => self.tell_tree(page).await?,
            };
            if told.is_some() {
                self.pages += 1;
                return Ok(told);
            }
            self.next_stage().await?;
        }
        Err(FsError::on(
            ErrorKind::Conflict,
            &self.path(),
            "the store answers more slowly than the directory changes; repeat the command when \
             its other writers are done",
        ))
    }

    /// Of the outermost directory.
    pub(super) fn path(&self) -> FsPath {
        let outermost = self.open.first().map(|dir| dir.look.path.clone());
        outermost.unwrap_or_else(FsPath::root)
    }

    /// The next page, as far as it is ours.
    async fn page(&mut self) -> Result<Option<ListPage>> {
        loop {
            let mut page = match self.rest.take() {
                Some(rest) => rest,
                None if self.ended => return Ok(None),
                None => match self.fetched().await? {
                    Some(page) => page,
                    None => return Ok(None),
                },
            };
            self.keep_own(&mut page);
            let lengths = page.entries.iter().map(|entry| entry.key.as_str().len());
            self.walked.max_key_len = lengths.fold(self.walked.max_key_len, usize::max);
            if page.key_count() > 0 || page.next.is_none() {
                self.ended = page.next.is_none();
                return Ok(Some(page));
            }
        }
    }

    async fn fetched(&mut self) -> Result<Option<ListPage>> {
        if self.seen.1.elapsed() > STAGE {
            self.next_stage().await?;
        }
        let begin = || {
            let outermost = self.open.first();
            let options = UfsListOptions {
                prefix: outermost.map_or_else(UfsKey::default, |dir| dir.prefix.clone()),
                delimiter: self.reach == Reach::Entries,
                start_after: self.behind.clone(),
                limit: None,
            };
            Stage::begin(&self.mounted, options, self.last.clone())
        };
        let stage = self.stage.get_or_insert_with(begin);
        let page = stage.pages.recv().await.transpose();
        page.map_err(|error| {
            let path = self.path();
            self.sync.mounts.ufs_failed(&self.mounted, &path, error)
        })
    }

    /// Drops what lies before and behind the part of the tree that this walk tells.
    fn keep_own(&self, page: &mut ListPage) {
        if let Some(passed) = &self.passed {
            page.entries.retain(|entry| !lies_in(&entry.key, passed));
        }
        if let Some(last) = &self.last {
            let own = |entry: &ObjectEntry| is_up_to(&entry.key, last);
            let count = page.entries.partition_point(own);
            if count < page.entries.len() {
                page.entries.truncate(count);
                page.next = None;
            }
        }
    }

    /// Asks the store anew for what was not told yet, under a position of now.
    async fn next_stage(&mut self) -> Result<()> {
        let now = Instant::now();
        let seen = self.sync.metadata.position().await?;
        self.seen = (seen, now);
        self.open.iter_mut().for_each(|dir| dir.look.seen = seen);
        self.ask_anew();
        Ok(())
    }

    fn ask_anew(&mut self) {
        (self.stage, self.rest, self.ended) = (None, None, false);
    }

    async fn tell_entries(&mut self, page: ListPage) -> Result<Option<CoveredRange>> {
        let behind = page.next.clone();
        let Some(dir) = self.open.first_mut() else {
            return Ok(None);
        };
        let covered = dir.take(self.sync, page).await?;
        if covered.is_some() {
            self.behind = behind;
        }
        Ok(covered)
    }

    async fn tell_tree(&mut self, mut page: ListPage) -> Result<Option<CoveredRange>> {
        let open = self.open.iter().map(|dir| dir.prefix.clone()).collect();
        let (levels, behind) = order::fold(open, &mut page);
        let mut levels = levels.into_iter();
        let outermost = levels.next().and_then(|mut level| level.pop());
        let (Some(dir), Some(outermost)) = (self.open.first_mut(), outermost) else {
            return Ok(None);
        };
        let Some(covered) = dir.take(self.sync, outermost.page).await? else {
            return Ok(None);
        };
        if dir.moved_on {
            return Ok(Some(covered));
        }
        self.behind = behind;
        self.rest = (!page.entries.is_empty()).then_some(page);
        let mut holders = vec![Some(Holder::of(&dir.look))];
        let mut open = self.open.split_off(1).into_iter();
        let mut left_out = None;
        for level in levels {
            // At most one of them goes on behind this page.
            let goes_on = level.last().filter(|last| last.page.next.is_some());
            let goes_on = goes_on.map(|last| last.prefix.clone());
            let told = self.tell_level(&holders, level, open.next()).await?;
            let mut stays_open = false;
            holders.clear();
            for one in told {
                holders.push(one.holder);
                stays_open |= one.open.is_some();
                self.open.extend(one.open);
                self.walked.left.extend(one.left);
                if let Some((dir, summary)) = one.finished {
                    self.walked.add_summary(&summary);
                    if self.walked.below.len() < MAX_SYNCED_SUBDIRS {
                        self.walked.below.push(dir);
                    }
                }
            }
            if !stays_open {
                left_out = left_out.or(goes_on);
            }
        }
        if let Some(left_out) = left_out {
            // What else lies in it would be fetched in vain.
            self.pass(left_out);
        }
        Ok(Some(covered))
    }

    /// Tells the directories of one level, the first of which may be `open` already.
    async fn tell_level(
        &self,
        holders: &[Option<Holder>],
        level: Vec<Folded>,
        mut open: Option<OpenDir>,
    ) -> Result<Vec<Told>> {
        let telling = level.into_iter().map(|folded| {
            let holder = holders.get(folded.holder).and_then(Option::as_ref);
            self.tell_below(holder, folded, open.take())
        });
        let telling = futures::stream::iter(telling);
        telling.buffered(TOLD_AT_ONCE).try_collect().await
    }

    async fn tell_below(
        &self,
        holder: Option<&Holder>,
        folded: Folded,
        open: Option<OpenDir>,
    ) -> Result<Told> {
        // What lies in a directory that was left out is left out with it. A path that is too long is
        // none: what lies there is for `sync --report` to name.
        let Some((holder, path)) = holder.and_then(|dir| Some((dir, dir.path_of(&folded.prefix)?)))
        else {
            return Ok(Told::default());
        };
        let opened = match open {
            Some(dir) => Ok(Opened::Dir(Box::new(dir))),
            None => self.open_dir(holder, &path, folded.prefix).await,
        };
        let told = match opened {
            Ok(Opened::Dir(dir)) => self.tell_dir(*dir, folded.page).await,
            Ok(Opened::NotOurs) => return Ok(Told::default()),
            Ok(Opened::Changed) => Ok(None),
            Err(error) => Err(error),
        };
        match told {
            Ok(Some(told)) => Ok(told),
            Err(error) if !gone(&error) => Err(error),
            _ => Ok(Told {
                left: Some(path),
                ..Told::default()
            }),
        }
    }

    /// `None`: it needs a look of its own.
    async fn tell_dir(&self, mut dir: OpenDir, page: ListPage) -> Result<Option<Told>> {
        let goes_on = page.next.is_some();
        if dir.take(self.sync, page).await?.is_none() || dir.moved_on {
            return Ok(None);
        }
        let mut told = Told {
            holder: Some(Holder::of(&dir.look)),
            ..Told::default()
        };
        match goes_on {
            true => told.open = Some(dir),
            false => told.finished = Some((dir.look.inode, dir.finish(self.sync).await?)),
        }
        Ok(Some(told))
    }

    /// The directory of a prefix, which the namespace was told of when its holder was.
    async fn open_dir(&self, holder: &Holder, path: &FsPath, prefix: UfsKey) -> Result<Opened> {
        let QueryResponse::Status(status) = self.sync.metadata.ask_stat(path).await? else {
            return Ok(Opened::Changed);
        };
        let mount = self.mounted.id();
        if status.mount_point || status.mount != Some(mount) {
            return Ok(Opened::NotOurs);
        }
        // One that came here since the store was asked may hold other names than the store had then.
        let dir = status.freshness.and_then(|known| known.dir);
        let same = dir == Some(holder.inode) && status.changed_at <= self.seen.0;
        if !status.is_dir() || !same {
            return Ok(Opened::Changed);
        }
        let look = LookDir {
            path: path.clone(),
            inode: status.inode,
            mount,
            seen: self.seen.0,
            status: Some(status),
        };
        let dir = OpenDir::new(look, prefix, self.began);
        Ok(Opened::Dir(Box::new(dir)))
    }

    /// Goes on behind everything that lies in a directory.
    fn pass(&mut self, dir: UfsKey) {
        self.behind = Some(UfsKey::new(&format!("{dir}{}", char::MAX)));
        self.passed = Some(dir);
        self.ask_anew();
    }

    /// Splits off what lies behind the directory that this walk is in, for another one beside it.
    pub(super) fn split(&mut self) -> Option<DirWalk<'a>> {
        while self.open.len() > 1 {
            let outer = self.open.remove(0);
            let inner = self.open.first().map(|dir| dir.prefix.clone());
            let last = std::mem::replace(&mut self.last, inner.clone());
            if outer.told_elsewhere && last == inner {
                continue;
            }
            // Its own names have to be told in their order: by a listing of it alone, which is also
            // what finds the directories that can be walked side by side.
            let reach = match outer.told_elsewhere {
                true => Reach::Tree,
                false => Reach::Entries,
            };
            let mut rest = self.beside(reach, outer);
            rest.last = last;
            if let Some(inner) = inner {
                rest.pass(inner);
            }
            self.pages = 0;
            return Some(rest);
        }
        None
    }

    /// Whether the store lists a tree with fewer requests than its directories.
    pub(super) fn lists_trees(&self) -> bool {
        self.mounted.ufs.capabilities().lists_trees
    }

    /// Walks through directories that were told just now, so many side by side at most. They are
    /// in key order.
    pub(super) fn side_by_side(&self, names: &[String], most: usize) -> Vec<DirWalk<'a>> {
        let Some(dir) = self.open.first() else {
            return Vec::new();
        };
        let size = names.len().div_ceil(most.max(1)).max(1);
        let mut walks = Vec::new();
        for names in names.chunks(size) {
            if let [first, ..] = names
                && let [.., last] = names
            {
                let mut walk = self.beside(Reach::Tree, dir.for_below());
                // Behind whatever comes before the first one: `/` follows `.`.
                let before = format!("{}{first}.{}", dir.prefix, char::MAX);
                walk.behind = Some(UfsKey::new(&before));
                walk.last = Some(UfsKey::new(&format!("{}{last}/", dir.prefix)));
                walks.push(walk);
            }
        }
        walks
    }

    /// Of a directory that is being listed: names strictly below this one can be shown.
    pub(crate) fn settled(&self, path: &FsPath) -> Option<&str> {
        let dir = self.open.iter().find(|dir| dir.look.path == *path)?;
        Some(dir.settled())
    }

    /// Whether this walk has told all that lies in a directory, which was shown since.
    pub(crate) fn has_told(&self, dir: &FileStatus) -> bool {
        let ours = dir.mount == Some(self.mounted.id()) && !dir.mount_point;
        let whole = dir.is_dir() && dir.loaded && self.settled(&dir.path).is_none();
        self.reach == Reach::Tree && ours && whole && !self.walked.left.contains(&dir.path)
    }

    /// Goes on to the end, and returns the directories that are too large to go at once.
    pub(crate) async fn full(mut self) -> Result<Vec<String>> {
        while self.next().await?.is_some() {}
        let dir = self.open.into_iter().next();
        Ok(dir.map(|dir| dir.full).unwrap_or_default())
    }

    /// After the last page: looks again at what was skipped, and remembers the look.
    pub(crate) async fn finish(&mut self) -> Result<Walked> {
        let left = self.walked.left.clone();
        let mut walked = std::mem::take(&mut self.walked);
        self.walked.left = left;
        // Others are open only where this one has moved on.
        if let Some(dir) = self.open.drain(..).next()
            && !dir.told_elsewhere
        {
            walked.complete = !dir.moved_on;
            if walked.complete {
                walked.below.push(dir.look.inode);
            }
            walked.add_summary(&dir.finish(self.sync).await?);
        }
        Ok(walked)
    }
}

/// A directory in which others are told.
#[derive(Debug)]
struct Holder {
    path: FsPath,
    inode: InodeId,
}

impl Holder {
    fn of(look: &LookDir) -> Self {
        Self {
            path: look.path.clone(),
            inode: look.inode,
        }
    }

    /// The path of a directory in it, by the prefix of its keys.
    fn path_of(&self, prefix: &UfsKey) -> Option<FsPath> {
        let name = prefix.as_str().trim_end_matches('/').rsplit('/').next()?;
        self.path.join(name).ok()
    }
}

/// What came of telling a directory that lies below another one.
#[derive(Debug, Default)]
struct Told {
    /// Set where something can be told of its directories.
    holder: Option<Holder>,
    open: Option<OpenDir>,
    finished: Option<(InodeId, SyncSummary)>,
    left: Option<FsPath>,
}

/// A directory that the store has, as the namespace has it.
enum Opened {
    Dir(Box<OpenDir>),
    /// Another mount stands there, or nothing can.
    NotOurs,
    /// It came, went or moved since the store was asked.
    Changed,
}

/// Whether a key comes before the end of a directory.
fn is_up_to(key: &UfsKey, dir: &UfsKey) -> bool {
    key <= dir || lies_in(key, dir)
}

/// Whether a key lies in the directory of a prefix.
fn lies_in(key: &UfsKey, prefix: &UfsKey) -> bool {
    key.as_str().starts_with(prefix.as_str())
}
