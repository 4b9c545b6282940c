//! Listing that streams: the first entries come while the store is still being asked.
//!
//! A directory that has to be looked at is walked page by page; after each page the
//! names that are settled by it are read from the namespace and handed on, in name
//! order. One task does it all, at the pace of whoever takes the entries; dropping the
//! stream ends it. Memory is a few pages for each directory on the way down.
//!
//! Where all below is listed and the store tells a tree with fewer requests than its directories,
//! one walk serves them all: each directory takes it as far as its own names need. Of directories
//! that it has told the first pages are asked for before their turn. Where a directory is known and
//! those in it are not, or not any more, some are looked at by themselves, and then all together.
//!
//! The task hands on what it has in parts, not entry by entry, and asks for the next page
//! before it reads the one that came: the service makes it while this one is read and
//! taken. A whole page stays packed until then: its entries become statuses one by one,
//! where they are used.
//!
//! Open directories are stored in a `Vec`, so that stack use does not depend on the depth of the tree.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::meta::entries::Entries;
use arustio_types::meta::query::MAX_LIST_ENTRIES;
use arustio_types::meta::sync::SyncTarget;
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{ErrorKind, FsPath};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{Knowledge, NamespaceOps};
use crate::error::{FsError, Result};
use crate::fs::ListOptions;
use crate::metadata::ArrivedPage;
use crate::ufs_sync::listing::{DirWalk, Reach};
use crate::ufs_sync::tree::gone;
use crate::ufs_sync::{LookDir, Ticket};

/// Parts between the task that lists and whoever takes them: one is enough to ask for the
/// next page while the one before is being taken.
const AHEAD: usize = 1;
/// Entries that are looked at before their turn, for directories among them.
const LOOKED_AHEAD: usize = 8;
/// So many looks at directories of one that is known itself, each of which is waited for; the last is
/// one at all of them.
const BY_THEMSELVES: usize = 8;
/// Most entries of a part that is no page.
const FEW: usize = 256;

impl NamespaceOps {
    /// Entries of a directory, or of everything below it; of a file, itself.
    pub(crate) fn list(
        self: &Arc<Self>,
        path: FsPath,
        options: ListOptions,
    ) -> BoxStream<'static, Result<FileStatus>> {
        let (sender, mut receiver) = mpsc::channel(AHEAD);
        let namespace = Arc::clone(self);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let mut lister = Lister {
                start_after: options.start_after,
                guards: options.guards,
                namespace: &namespace,
                began: Instant::now(),
                sender,
                paused: Arc::default(),
                recursive: options.recursive,
                skip_mounts: options.skip_mounts,
                knowledge: match options.stale_ok {
                    true => Knowledge::Stale,
                    false => Knowledge::Fresh,
                },
            };
            if let Err(error) = lister.run(&path).await {
                let error = error.at(&path).during("list");
                // Nobody listens any more: then nobody misses it.
                let _ = lister.sender.send(Err(error)).await;
            }
        }));
        let parts = futures::stream::poll_fn(move |context| {
            // Whoever drops the entries ends the task.
            let _ = &task;
            receiver.poll_recv(context)
        });
        let entries = |part: Part| futures::stream::iter(part).map(Ok);
        parts.map_ok(entries).try_flatten().boxed()
    }
}

/// A page that is on its way.
type ComingPage = AbortOnDropHandle<Result<ArrivedPage>>;

/// Some entries, in order.
type Part = Box<dyn Iterator<Item = FileStatus> + Send>;

struct Lister<'a> {
    namespace: &'a Arc<NamespaceOps>,
    began: Instant,
    sender: mpsc::Sender<Result<Part>>,
    /// Set while the listing waits for its consumer, which must not block other clients (L4).
    paused: Arc<AtomicBool>,
    recursive: bool,
    skip_mounts: bool,
    knowledge: Knowledge,
    /// Only set if the listing is not recursive.
    start_after: Option<String>,
    /// Sent with the request for every page.
    guards: Vec<Guard>,
}

/// A directory that is being listed.
struct Frame {
    path: FsPath,
    cursor: Cursor,
    /// The index in [`Traversal::walks`] of the store listing that covers this directory.
    walk: Option<usize>,
    /// Whether that listing was started for this directory and ends with it.
    owns_walk: bool,
    /// The sync lock, until the listing that this directory owns is complete.
    ticket: Option<Ticket>,
    /// The rest of the current page.
    entries: Part,
    /// The next entries, each with its first page if that was requested early.
    ahead: VecDeque<(FileStatus, Option<ComingPage>)>,
    /// The number of subdirectories that needed a store listing of their own.
    synced_children: usize,
}

/// The source of a directory's next page.
enum Cursor {
    /// The store listing is still inside the directory.
    Syncing {
        /// The last name that was returned.
        after: Option<String>,
        /// All names below this one were returned.
        done_below: String,
    },
    /// The namespace has all entries. `None` after the last page.
    Pages(Option<ComingPage>),
}

impl Cursor {
    fn syncing(after: Option<String>) -> Self {
        let done_below = String::new();
        Self::Syncing { after, done_below }
    }
}

impl Frame {
    fn new(path: FsPath, cursor: Cursor, walk: Option<usize>) -> Self {
        Self {
            path,
            cursor,
            walk,
            owns_walk: false,
            ticket: None,
            entries: Box::new(std::iter::empty()),
            ahead: VecDeque::new(),
            synced_children: 0,
        }
    }
}

/// The open directories and store listings, outermost first.
#[derive(Default)]
struct Traversal<'a> {
    frames: Vec<Frame>,
    walks: Vec<DirWalk<'a>>,
}

impl Traversal<'_> {
    /// Closes the innermost directory.
    async fn pop(&mut self) {
        let Some(frame) = self.frames.pop() else {
            return;
        };
        if frame.owns_walk {
            self.walks.pop();
        }
        if let Some(ticket) = frame.ticket {
            ticket.give_back(false).await;
        }
    }

    /// Handles an error in a subdirectory of the innermost directory. A deleted subdirectory is
    /// skipped. Any other error closes directories up to one that can continue, or is returned.
    async fn skip_deleted(&mut self, error: FsError) -> Result<()> {
        while let Some(parent) = self.frames.last() {
            let walk_failed = parent.walk.is_some_and(|at| self.walks[at].has_failed());
            if gone(&error) && !walk_failed {
                return Ok(());
            }
            self.pop().await;
        }
        Err(error)
    }
}

impl<'a> Lister<'a> {
    async fn run(&mut self, path: &FsPath) -> Result<()> {
        if self.recursive && self.start_after.is_some() {
            let message = "start_after cannot be used in a recursive listing";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        let status = self
            .namespace
            .stat_guarded(path, self.knowledge, &self.guards)
            .await?;
        if !status.is_dir() {
            return self.hand_on_few(vec![status]).await;
        }
        let own = Guard {
            path: path.clone(),
            id: status.id,
        };
        if !self.guards.is_empty() && !self.guards.contains(&own) {
            self.guards.push(own);
        }
        let listed = self.traverse(status).await;
        listed.map_err(|error| error.unguarded(&self.guards))
    }

    async fn traverse(&self, top: FileStatus) -> Result<()> {
        let mut open = Traversal::default();
        let sync = self.turn(&top, false).await?;
        self.push(&mut open, top.path, sync).await?;
        while let Some(frame) = open.frames.last_mut() {
            let walk = frame.walk.map(|at| &mut open.walks[at]);
            let result = match self.next_directory(frame, walk).await {
                Ok(Some((dir, first))) => self.enter(&mut open, dir, first).await,
                ended => {
                    open.pop().await;
                    ended.map(drop)
                }
            };
            if let Err(error) = result {
                open.skip_deleted(error).await?;
            }
        }
        Ok(())
    }

    /// Opens a subdirectory of the innermost directory.
    async fn enter(
        &self,
        open: &mut Traversal<'a>,
        dir: FileStatus,
        first: Option<ComingPage>,
    ) -> Result<()> {
        let Some(parent) = open.frames.last_mut() else {
            return Ok(());
        };
        let walk = parent.walk;
        let cursor = match (first, walk) {
            (Some(first), _) => Cursor::Pages(Some(first)),
            (None, Some(at)) if open.walks[at].settled(&dir.path).is_some() => {
                Cursor::syncing(None)
            }
            (None, Some(_)) => {
                let sync = self.turn(&dir, false).await?;
                return self.push(open, dir.path, sync).await;
            }
            (None, None) => {
                let sync = self.sibling_turn(&dir, &mut parent.synced_children).await?;
                return self.push(open, dir.path, sync).await;
            }
        };
        open.frames.push(Frame::new(dir.path, cursor, walk));
        Ok(())
    }

    /// Opens a directory that no store listing covers, and starts one if `sync` is set.
    async fn push(
        &self,
        open: &mut Traversal<'a>,
        path: FsPath,
        sync: Option<(LookDir, Ticket)>,
    ) -> Result<()> {
        let after = self.start_after.clone();
        let Some((look, ticket)) = sync else {
            let cursor = Cursor::Pages(Some(self.ask(&path, after)));
            open.frames.push(Frame::new(path, cursor, None));
            return Ok(());
        };
        let reach = match self.recursive {
            true => Reach::Tree,
            false => Reach::Entries,
        };
        let mut walk = DirWalk::begin(&self.namespace.ufs_sync, look, reach).await?;
        walk.renewal = ticket.renewal();
        open.frames.push(Frame {
            owns_walk: true,
            ticket: Some(ticket),
            ..Frame::new(path, Cursor::syncing(after), Some(open.walks.len()))
        });
        open.walks.push(walk);
        Ok(())
    }

    /// Like [`turn`](Self::turn), for a subdirectory of a directory that needs no sync. `looks`
    /// counts the siblings that needed one. At [`BY_THEMSELVES`], the parent is synced as a tree.
    async fn sibling_turn(
        &self,
        dir: &FileStatus,
        looks: &mut usize,
    ) -> Result<Option<(LookDir, Ticket)>> {
        let together = *looks >= BY_THEMSELVES;
        let Some((look, ticket)) = self.turn(dir, together).await? else {
            return Ok(None);
        };
        // Another mount is no part of the tree around it.
        *looks += usize::from(!together && !dir.mount_point);
        let enough = !together && *looks == BY_THEMSELVES;
        let Some(parent) = dir.path.parent().filter(|_| enough) else {
            return Ok(Some((look, ticket)));
        };
        ticket.give_back(false).await;
        self.namespace.ufs_sync.load_tree(&parent).await?;
        Ok(None)
    }

    /// Whether the store has to be asked, and whether that is up to us. What was known well enough
    /// when the listing began still is. `together`: it may have been looked at since `dir` was read.
    async fn turn(&self, dir: &FileStatus, together: bool) -> Result<Option<(LookDir, Ticket)>> {
        if self.knowledge == Knowledge::Stale {
            return Ok(None);
        }
        let Some(mount) = dir.mount else {
            return Ok(None);
        };
        let since = self.began.elapsed();
        let max_age = match self.namespace.ufs_sync.max_age(&dir.path).await? {
            _ if !dir.loaded && together => since,
            _ if !dir.loaded => Duration::ZERO,
            Some(age) => age.saturating_add(since),
            None => return Ok(None),
        };
        let mounted = self.namespace.mounts.mounted(mount).await?;
        let prefix = mounted.directory_key(&dir.path)?;
        let looked = &self.namespace.ufs_sync.freshness;
        // Another directory may have the name since then: that one has another number.
        if dir.loaded && looked.listed_within(mount, prefix.as_str(), max_age) {
            return Ok(None);
        }
        let target = SyncTarget {
            dir: dir.inode,
            name: None,
        };
        let Some(ticket) = self.namespace.ufs_sync.turn(target, max_age).await? else {
            return Ok(None);
        };
        ticket.yield_while(&self.paused);
        let look = LookDir {
            path: dir.path.clone(),
            inode: dir.inode,
            mount,
            seen: ticket.seen,
            status: Some(dir.clone()),
        };
        Ok(Some((look, ticket)))
    }

    /// Sends entries up to and including the next subdirectory to enter, and returns that. Returns
    /// `None` at the end of the directory.
    async fn next_directory(
        &self,
        frame: &mut Frame,
        mut walk: Option<&mut DirWalk<'a>>,
    ) -> Result<Option<(FileStatus, Option<ComingPage>)>> {
        let mut few = Vec::new();
        loop {
            while frame.ahead.len() < LOOKED_AHEAD
                && let Some(entry) = frame.entries.next()
            {
                let told = walk.as_deref().is_some_and(|walk| walk.has_told(&entry));
                let first = told.then(|| self.ask(&entry.path, None));
                frame.ahead.push_back((entry, first));
            }
            let Some((entry, first)) = frame.ahead.pop_front() else {
                if !few.is_empty() {
                    self.hand_on_few(std::mem::take(&mut few)).await?;
                }
                match self.next_page(frame, walk.as_deref_mut()).await? {
                    None => return Ok(None),
                    Some(page) if self.recursive && page.has_directories() => {
                        frame.entries = Box::new(page.into_iter());
                    }
                    Some(page) => self.hand_on(Box::new(page.into_iter())).await?,
                }
                continue;
            };
            let is_skipped = self.skip_mounts && entry.mount_point;
            let dir = (entry.is_dir() && !is_skipped).then(|| entry.clone());
            few.push(entry);
            if dir.is_some() || few.len() == FEW {
                self.hand_on_few(std::mem::take(&mut few)).await?;
            }
            if let Some(dir) = dir {
                return Ok(Some((dir, first)));
            }
        }
    }

    /// Returns the next entries of a directory, or `None` at its end.
    async fn next_page(
        &self,
        frame: &mut Frame,
        walk: Option<&mut DirWalk<'a>>,
    ) -> Result<Option<Entries>> {
        let dir = &frame.path;
        if let (Cursor::Syncing { after, done_below }, Some(walk)) = (&mut frame.cursor, walk) {
            while let Some(below) = walk.settled(dir).map(str::to_owned) {
                if *done_below < below && after.as_ref().is_none_or(|after| *after < below) {
                    let (entries, is_last) = self.page_below(dir, after, &below).await?;
                    if is_last {
                        *done_below = below;
                    }
                    return Ok(Some(entries));
                }
                if walk.next().await?.is_none() {
                    break;
                }
            }
            if frame.owns_walk {
                let walked = walk.finish().await?;
                if let Some(ticket) = frame.ticket.take() {
                    ticket.give_back_after(walked.looked()).await;
                }
            }
            frame.cursor = Cursor::Pages(Some(self.ask(dir, after.take())));
        }
        let Cursor::Pages(coming) = &mut frame.cursor else {
            return Ok(None);
        };
        let Some(page) = coming.take() else {
            return Ok(None);
        };
        let page = page.await.map_err(|error| ended(&error))??;
        *coming = page.next.clone().map(|after| self.ask(dir, Some(after)));
        page.entries().map(Some)
    }

    /// Asks for a page beside this task.
    fn ask(&self, dir: &FsPath, after: Option<String>) -> ComingPage {
        let (namespace, dir) = (Arc::clone(self.namespace), dir.clone());
        let consistency = self.knowledge.consistency();
        let guards = self.guards.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            namespace
                .metadata
                .arrived_page(&dir, after, consistency, guards)
                .await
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
        let consistency = self.knowledge.consistency();
        let metadata = &self.namespace.metadata;
        let page = metadata.page_guarded(
            dir,
            after.clone(),
            MAX_LIST_ENTRIES,
            consistency,
            &self.guards,
        );
        let mut page = page.await?;
        let settled = page.entries.iter().take_while(|e| e.name < below).count();
        let is_last = settled < page.entries.len() || page.next.is_none();
        page.entries.truncate(settled);
        if let Some(entry) = page.entries.iter().next_back() {
            *after = Some(entry.name.to_owned());
        }
        Ok((page.entries, is_last))
    }

    async fn hand_on_few(&self, few: Vec<FileStatus>) -> Result<()> {
        self.hand_on(Box::new(few.into_iter())).await
    }

    async fn hand_on(&self, part: Part) -> Result<()> {
        self.paused.store(true, Ordering::Relaxed);
        let sent = self.sender.send(Ok(part)).await;
        self.paused.store(false, Ordering::Relaxed);
        sent.map_err(|_| FsError::new(ErrorKind::Internal, "nobody takes the entries"))
    }
}

/// The task that asked for a page ended without an answer.
fn ended(error: &JoinError) -> FsError {
    FsError::new(
        ErrorKind::Internal,
        format!("asking for a page ended: {error}"),
    )
}
