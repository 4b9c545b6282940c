//! Looking at a whole directory, or at everything below one.
//!
//! A store that lists keys of any depth is asked for a tree as a whole, which is one request for a
//! thousand keys. One listing alone would wait for each answer of a distant store, so that a long one
//! is split: it keeps the directory that it is in, and what lies behind that is listed beside it
//! ([`DirWalk::split`]). A small tree costs no request more, and a large one few. Near the store nothing
//! is split: there is no wait to hide, and MinIO has two thirds more work with the parts than with the whole.
//!
//! Other stores are listed directory by directory, several at a time. A directory that vanishes
//! meanwhile is no failure.

use std::time::Duration;

use arustio_types::meta::command::Proof;
use arustio_types::meta::sync::SyncTarget;
use arustio_types::{ErrorKind, FsPath, MountId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::listing::{DirWalk, Reach, Walked};
use super::open_dir::CoveredRange;
use super::{LookDir, Ticket, UfsSync};
use crate::error::{FsError, Result};
use crate::fs::SyncSummary;

/// How far to look when a directory has to be known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Its entries.
    Entries,
    /// Enough to see whether there are any.
    Any,
    /// Everything below it: the command will ask for that anyway.
    Tree,
}

/// Pages of a listing after which a part of it may be split off: each part costs a request.
const PATIENCE: usize = 8;

/// What looking at one directory brought.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) summary: SyncSummary,
    pub(crate) proof: Option<Proof>,
    /// The mount and the length of its longest listed key, in bytes. Only set for a whole tree.
    pub(crate) longest_key: Option<(MountId, usize)>,
}

/// A part of a tree that is still to be looked at.
enum Part<'a> {
    Below(FsPath),
    Rest(Box<DirWalk<'a>>),
}

/// How far a part has come with one page.
enum Went<'a> {
    On(Box<DirWalk<'a>>, CoveredRange),
    ToTheEnd(Walked),
}

impl UfsSync {
    /// Proves what lies in a directory (L3).
    pub(crate) async fn prove_dir(&self, dir: &FsPath, depth: Depth) -> Result<Loaded> {
        if depth == Depth::Tree {
            return self.load_tree(dir).await;
        }
        let look = self.look_dir(dir).await?;
        self.load_dir(look, depth == Depth::Any).await
    }

    /// Looks at a name, and at the entries of a directory.
    pub(crate) async fn sync_one(&self, path: &FsPath) -> Result<SyncSummary> {
        let look = self.look_dir(path).await?;
        Ok(self.load_dir(look, false).await?.summary)
    }

    /// Looks at everything below a directory of a mount, the directory included. The proof is that
    /// of the directory: it says that everything below is known.
    pub(crate) async fn load_tree(&self, root: &FsPath) -> Result<Loaded> {
        let mut look = self.look_dir(root).await?;
        let ticket = self.turn_now(&look).await?;
        look.seen = ticket.seen;
        let (seen, mount) = (look.seen, look.mount);
        let walked = self.walk_tree(look).await;
        let looked = walked.as_ref().map(Walked::looked);
        ticket.give_back_after(looked.unwrap_or_default()).await;
        let walked = walked?;
        let path = root.clone();
        let proof = walked.complete.then_some(Proof { path, seen });
        Ok(Loaded {
            summary: walked.summary,
            proof,
            longest_key: Some((mount, walked.max_key_len)),
        })
    }

    async fn walk_tree(&self, look: LookDir) -> Result<Walked> {
        let (mount, root) = (look.mount, look.path.clone());
        let round_trip = *self.mounts.mounted(mount).await?.round_trip.lock();
        let is_distant = round_trip.is_none_or(|time| time >= self.config.distant);
        let whole = DirWalk::begin(self, look, Reach::Tree).await?;
        let mut waiting = vec![Part::Rest(Box::new(whole))];
        let mut running = FuturesUnordered::new();
        let mut all = Walked::default();
        // What a file stood in the way of is there only when the listing around it has ended.
        let mut left = Vec::new();
        loop {
            while running.len() < self.config.parallel
                && let Some(part) = waiting.pop()
            {
                running.push(self.go_on(part, mount, &root));
            }
            match running.next().await.transpose()? {
                None if left.is_empty() => return Ok(all),
                None => waiting.extend(left.drain(..).map(Part::Below)),
                Some(Went::ToTheEnd(walked)) => {
                    all.add(&walked);
                    left.extend(walked.left);
                }
                Some(Went::On(mut walk, covered)) => {
                    let is_long = walk.pages >= PATIENCE;
                    let idle = waiting.is_empty() && running.len() + 1 < self.config.parallel;
                    let split = (is_distant && is_long && idle)
                        .then(|| walk.split())
                        .flatten();
                    waiting.extend(split.map(Box::new).map(Part::Rest));
                    // What was found is looked at before more of it is.
                    let below = self.parts_below(&walk, &covered.directories);
                    waiting.push(Part::Rest(walk));
                    waiting.extend(below);
                }
            }
        }
    }

    /// What a listing of one directory has found and leaves to others.
    fn parts_below<'a>(&self, walk: &DirWalk<'a>, names: &[String]) -> Vec<Part<'a>> {
        if walk.reach == Reach::Tree {
            return Vec::new();
        }
        if walk.lists_trees() {
            let walks = walk.side_by_side(names, self.config.parallel);
            return walks.into_iter().map(Box::new).map(Part::Rest).collect();
        }
        let dir = walk.path();
        let paths = names.iter().filter_map(|name| dir.join(name).ok());
        paths.map(Part::Below).collect()
    }

    /// Tells the next page of a part.
    async fn go_on<'a>(
        &'a self,
        part: Part<'a>,
        mount: MountId,
        root: &FsPath,
    ) -> Result<Went<'a>> {
        let mut walk = match part {
            Part::Rest(walk) => walk,
            Part::Below(path) => match self.look_dir(&path).await {
                Ok(look) if look.mount == mount => {
                    Box::new(DirWalk::begin(self, look, Reach::Tree).await?)
                }
                Err(error) if !gone(&error) => return Err(error),
                // It went, or another mount stands on this name.
                _ => return Ok(Went::ToTheEnd(Walked::default())),
            },
        };
        let is_root = walk.path() == *root;
        let step = match walk.next().await {
            Ok(Some(covered)) => Ok(Went::On(walk, covered)),
            Ok(None) => walk.finish().await.map(Went::ToTheEnd),
            Err(error) => Err(error),
        };
        match step {
            // Another client deleted this subdirectory while it was being listed.
            Err(error) if !is_root && gone(&error) => Ok(Went::ToTheEnd(Walked::default())),
            step => step,
        }
    }

    /// Lets a directory go that the store no longer has, and that holds more names than can go
    /// in one command: what is in it goes first, the deepest before the others.
    pub(crate) fn forget_tree<'a>(
        &'a self,
        holder: &'a LookDir,
        name: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        self.forget_dirs(holder, name).boxed()
    }

    async fn forget_dirs(&self, holder: &LookDir, name: &str) -> Result<()> {
        let mut waiting = vec![(holder.path.clone(), name.to_owned(), 0)];
        while let Some((dir, name, tries)) = waiting.last_mut() {
            *tries += 1;
            if *tries > self.config.max_rounds {
                return Err(FsError::on(
                    ErrorKind::Conflict,
                    dir,
                    "the store no longer has it, and names are added to it all the time",
                ));
            }
            let path = dir.join(name)?;
            let full = match self.look_dir(&path).await {
                Ok(look) if look.mount == holder.mount => {
                    let walk = DirWalk::begin(self, look, Reach::Entries);
                    walk.await?.full().await
                }
                other => other.map(|_| Vec::new()),
            };
            let full = match full {
                Err(error) if gone(&error) => Vec::new(),
                full => full?,
            };
            if full.is_empty() {
                if let Err(error) = self.look_up(dir, name).await
                    && !gone(&error)
                {
                    return Err(error);
                }
                waiting.pop();
            } else {
                waiting.extend(full.into_iter().map(|name| (path.clone(), name, 0)));
            }
        }
        Ok(())
    }

    /// The turn to look at a directory, however lately somebody has.
    async fn turn_now(&self, look: &LookDir) -> Result<Ticket> {
        let target = SyncTarget {
            dir: look.inode,
            name: None,
        };
        let turn = self.turn(target, Duration::ZERO).await?;
        // A service that never lets us look would be asked for ever.
        turn.ok_or_else(|| {
            let message = "the metadata service refused a look that it had asked for";
            FsError::on(ErrorKind::Internal, &look.path, message)
        })
    }

    /// Lists one directory; only until the first names when `any` will do.
    async fn load_dir(&self, mut look: LookDir, any: bool) -> Result<Loaded> {
        let ticket = self.turn_now(&look).await?;
        look.seen = ticket.seen;
        let walked = self.walk_dir(look, any).await;
        let complete = matches!(&walked, Ok(loaded) if loaded.proof.is_some());
        ticket.give_back(complete).await;
        walked
    }

    async fn walk_dir(&self, look: LookDir, any: bool) -> Result<Loaded> {
        let (path, seen) = (look.path.clone(), look.seen);
        let mut walk = DirWalk::begin(self, look, Reach::Entries).await?;
        while let Some(covered) = walk.next().await? {
            if any && covered.any && covered.to.is_some() {
                return Ok(Loaded::default());
            }
        }
        let walked = walk.finish().await?;
        Ok(Loaded {
            summary: walked.summary,
            proof: walked.complete.then_some(Proof { path, seen }),
            longest_key: None,
        })
    }
}

pub(crate) fn gone(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}
