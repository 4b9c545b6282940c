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

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::entries::Entries;
use arustio_types::meta::query::MAX_LISTED;
use arustio_types::meta::sync::SyncTarget;
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{ErrorKind, FsPath};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{Knowledge, NamespaceOps};
use crate::error::{FsError, Result};
use crate::fs::ListOptions;
use crate::metadata::ArrivedPage;
use crate::ufs_sync::listing::{DirWalk, Reach, Walked};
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
                recursive: options.recursive,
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
    recursive: bool,
    knowledge: Knowledge,
    /// Only set if the listing is not recursive.
    start_after: Option<String>,
    /// Sent with the request for every page.
    guards: Vec<Guard>,
}

impl Lister<'_> {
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
        let listed = self.directory(status).await;
        listed.map_err(|error| error.unguarded(&self.guards))
    }

    /// Shows a directory that is looked at by itself, if at all.
    fn directory(&self, dir: FileStatus) -> BoxFuture<'_, Result<()>> {
        async move {
            match self.turn(&dir, false).await? {
                Some((look, ticket)) => self.looking(look, ticket).await,
                None => {
                    self.show_rest(&dir.path, self.start_after.clone(), None)
                        .await
                }
            }
        }
        .boxed()
    }

    /// The same for one of several in a directory that is not looked at, after so many `looks`.
    async fn one_of(&self, dir: FileStatus, looks: &mut usize) -> Result<()> {
        let together = *looks >= BY_THEMSELVES;
        let Some((look, ticket)) = self.turn(&dir, together).await? else {
            return self.show_rest(&dir.path, None, None).await;
        };
        // Another mount is no part of the tree around it.
        *looks += usize::from(!together && !dir.mount_point);
        let enough = !together && *looks == BY_THEMSELVES;
        let Some(parent) = dir.path.parent().filter(|_| enough) else {
            return self.looking(look, ticket).await;
        };
        ticket.give_back(false).await;
        self.namespace.ufs_sync.load_tree(&parent).await?;
        self.show_rest(&dir.path, None, None).await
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
        let look = LookDir {
            path: dir.path.clone(),
            inode: dir.inode,
            mount,
            seen: ticket.seen,
            status: Some(dir.clone()),
        };
        Ok(Some((look, ticket)))
    }

    async fn looking(&self, look: LookDir, ticket: Ticket) -> Result<()> {
        let listed = self.walk(look).await;
        let looked = listed.as_ref().map(Walked::looked);
        ticket.give_back_after(looked.unwrap_or_default()).await;
        listed.map(drop)
    }

    async fn walk(&self, look: LookDir) -> Result<Walked> {
        let path = look.path.clone();
        let reach = match self.recursive {
            true => Reach::Tree,
            false => Reach::Entries,
        };
        let mut walk = DirWalk::begin(&self.namespace.ufs_sync, look, reach).await?;
        let shown = self.show_along(&path, &mut walk).await?;
        let walked = walk.finish().await?;
        self.show_rest(&path, shown, Some(&mut walk)).await?;
        Ok(walked)
    }

    /// Hands on names of a directory as a walk settles them, until it has come to the end of the
    /// directory. Returns the last one.
    async fn show_along(&self, dir: &FsPath, walk: &mut DirWalk<'_>) -> Result<Option<String>> {
        let mut shown = self.start_after.clone();
        while let Some(below) = walk.settled(dir).map(str::to_owned) {
            if !below.is_empty() {
                self.show_below(dir, &mut shown, &below, walk).await?;
            }
            // What was shown may have taken the walk further.
            let is_there = walk.settled(dir) == Some(below.as_str());
            if is_there && walk.next().await?.is_none() {
                break;
            }
        }
        Ok(shown)
    }

    /// Hands on what the namespace has behind what was handed on.
    async fn show_rest(
        &self,
        dir: &FsPath,
        after: Option<String>,
        walk: Option<&mut DirWalk<'_>>,
    ) -> Result<()> {
        self.show_pages(dir, self.ask(dir, after), walk).await
    }

    /// Hands on a page and all behind it.
    async fn show_pages(
        &self,
        dir: &FsPath,
        first: ComingPage,
        mut walk: Option<&mut DirWalk<'_>>,
    ) -> Result<()> {
        let (mut coming, mut looks) = (Some(first), 0);
        while let Some(page) = coming.take() {
            let page = page.await.map_err(|error| ended(&error))??;
            let next = page.next.clone();
            coming = next.map(|after| self.ask(dir, Some(after)));
            self.entries(page.entries()?, walk.as_deref_mut(), &mut looks)
                .await?;
        }
        Ok(())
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

    /// Hands on what the namespace has up to an exclusive name. Later pages of the store may
    /// still add names behind it.
    async fn show_below(
        &self,
        dir: &FsPath,
        shown: &mut Option<String>,
        below: &str,
        walk: &mut DirWalk<'_>,
    ) -> Result<()> {
        while shown.as_deref().is_none_or(|after| after < below) {
            let consistency = self.knowledge.consistency();
            let page = self.namespace.metadata.page_guarded(
                dir,
                shown.clone(),
                MAX_LISTED,
                consistency,
                &self.guards,
            );
            let mut page = page.await?;
            let settled = page.entries.iter().take_while(|e| e.name < below).count();
            let last = settled < page.entries.len() || page.next.is_none();
            page.entries.truncate(settled);
            if let Some(entry) = page.entries.iter().next_back() {
                *shown = Some(entry.name.to_owned());
            }
            self.entries(page.entries, Some(walk), &mut 0).await?;
            if last {
                break;
            }
        }
        Ok(())
    }

    async fn entries(
        &self,
        entries: Entries,
        mut walk: Option<&mut DirWalk<'_>>,
        looks: &mut usize,
    ) -> Result<()> {
        if !self.recursive || !entries.has_directories() {
            return self.hand_on(Box::new(entries.into_iter())).await;
        }
        let mut entries = entries.into_iter();
        let (mut ahead, mut few) = (VecDeque::new(), Vec::new());
        loop {
            while ahead.len() < LOOKED_AHEAD
                && let Some(entry) = entries.next()
            {
                let told = walk.as_deref().is_some_and(|walk| walk.has_told(&entry));
                let first = told.then(|| self.ask(&entry.path, None));
                ahead.push_back((entry, first));
            }
            let Some((entry, first)) = ahead.pop_front() else {
                break;
            };
            let dir = entry.is_dir().then(|| entry.clone());
            few.push(entry);
            if dir.is_some() || few.len() == FEW {
                self.hand_on_few(std::mem::take(&mut few)).await?;
            }
            if let Some(dir) = dir {
                self.below(dir, first, walk.as_deref_mut(), looks).await?;
            }
        }
        self.hand_on_few(few).await
    }

    fn below<'f, 'a: 'f>(
        &'f self,
        dir: FileStatus,
        first: Option<ComingPage>,
        mut walk: Option<&'f mut DirWalk<'a>>,
        looks: &'f mut usize,
    ) -> BoxFuture<'f, Result<()>> {
        async move {
            let path = &dir.path;
            let is_open = |walk: &DirWalk<'_>| walk.settled(path).is_some();
            let is_open = walk.as_deref().is_some_and(is_open);
            let shown = match (first, walk.as_deref_mut()) {
                (Some(first), walk) => self.show_pages(path, first, walk).await,
                (None, Some(walk)) if is_open => self.show_told(path, walk).await,
                (None, Some(_)) => self.directory(dir).await,
                (None, None) => self.one_of(dir, looks).await,
            };
            match shown {
                // It went while its parent was being listed.
                Err(error)
                    if error.kind() == ErrorKind::NotFound
                        && !walk.is_some_and(|walk| walk.has_failed()) =>
                {
                    Ok(())
                }
                shown => shown,
            }
        }
        .boxed()
    }

    async fn show_told(&self, dir: &FsPath, walk: &mut DirWalk<'_>) -> Result<()> {
        let shown = self.show_along(dir, walk).await?;
        self.show_rest(dir, shown, Some(walk)).await
    }

    async fn hand_on_few(&self, few: Vec<FileStatus>) -> Result<()> {
        self.hand_on(Box::new(few.into_iter())).await
    }

    async fn hand_on(&self, part: Part) -> Result<()> {
        let sent = self.sender.send(Ok(part)).await;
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
