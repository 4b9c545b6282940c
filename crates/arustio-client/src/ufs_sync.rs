//! Bringing what an under file system says into the namespace (L1 to L4).
//!
//! A look begins with a position of the log, asks the store, and merges what it said
//! under that position; the namespace skips what changed later. Nothing is locked while
//! the store is asked. Of the same name or directory one client looks at a time, by a
//! ticket of the metadata service; losing a ticket costs time, nothing else.
//!
//! [`ticket`] is the turn, [`probe`] looks at one name, [`listing`] at a directory or a tree page by
//! page, of which [`open_dir`] tells each directory; [`tree`] loads everything below one, [`many`] a
//! directory instead of name after name; [`free`] proves that a file can be made; [`order`] holds the
//! arithmetic of keys and names, [`freshness`] what was looked at lately; [`report`] names keys that
//! cannot be paths (U3). [`links`] finds the symbolic links among listed files.

mod free;
pub(crate) mod freshness;
pub(crate) mod links;
pub(crate) mod listing;
mod many;
mod open_dir;
pub(crate) mod order;
pub(crate) mod probe;
pub(crate) mod report;
mod ticket;
pub(crate) mod tree;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::Proof;
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeReport};
use arustio_types::meta::query::Absent;
use arustio_types::meta::setting::SyncInterval;
use arustio_types::meta::status::Persistence;
use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Command, Consistency, FileStatus, Outcome, QueryResponse};
use arustio_types::{FsPath, InodeId, LogIndex, MountId};
use tokio::time::Instant;

use crate::cache::BlockCache;
use crate::config::SyncConfig;
use crate::entropy::Entropy;
use crate::error::{FsError, Result};
use crate::metadata::session::Sessions;
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::{MountTable, OpenedMount};
use crate::tasks::ClientTasks;
use freshness::FreshnessCache;
use links::LinkChecks;
use probe::Found;
pub(crate) use ticket::Ticket;

/// How long to wait for somebody else's look before looking as well.
const LONGEST_TURN: Duration = Duration::from_secs(30);
/// Any age will do.
const ANY_AGE: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Looks at under file systems for everybody who needs to know what is there.
#[derive(Debug)]
pub(crate) struct UfsSync {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) freshness: FreshnessCache,
    pub(crate) link_checks: LinkChecks,
    pub(crate) tasks: ClientTasks,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) config: SyncConfig,
}

/// A directory that is about to be looked at.
#[derive(Debug, Clone)]
pub(crate) struct LookDir {
    pub(crate) path: FsPath,
    pub(crate) inode: InodeId,
    pub(crate) mount: MountId,
    /// Read before the store was asked.
    pub(crate) seen: LogIndex,
    /// The directory's own entry, to compare its marker and, where every name is known, its names.
    pub(crate) status: Option<FileStatus>,
}

/// What a look at one name has shown, and what the namespace made of it.
#[derive(Debug)]
struct NameLook {
    found: Found,
    /// The namespace was told something.
    told: bool,
    /// It says now what was found.
    taken: bool,
    /// It has a directory there that is too large to go at once, and the store has none.
    full: bool,
}

/// What came of making sure that a name is known well enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncOutcome {
    /// It was: what the namespace said holds.
    Nothing,
    /// The namespace was told something: ask it again.
    Something,
    /// Somebody else looked, maybe after the namespace was asked: ask it once more.
    ByOthers,
}

impl UfsSync {
    /// Makes sure that a name that exists is known well enough (R3).
    pub(crate) async fn refresh(&self, status: &FileStatus, force: bool) -> Result<SyncOutcome> {
        let (Some(mount), Some(name), Some(parent)) =
            (status.mount, status.path.name(), status.path.parent())
        else {
            return Ok(SyncOutcome::Nothing);
        };
        if status.mount_point || status.persistence != Persistence::Persisted {
            return Ok(SyncOutcome::Nothing);
        }
        if !force && status.freshness.is_some_and(|known| known.is_fresh()) {
            return Ok(SyncOutcome::Nothing);
        }
        let mounted = self.mounts.mounted(mount).await?;
        let key = if status.is_dir() {
            mounted.directory_key(&status.path)?
        } else {
            mounted.file_key(&status.path)?
        };
        // On its way to its key: what is owed decides, not a look.
        if status
            .source
            .as_ref()
            .is_some_and(|source| source.key != key)
        {
            return Ok(SyncOutcome::Nothing);
        }
        let max_age = if force {
            Duration::ZERO
        } else {
            match self.may_be_old(status).await? {
                Some(age) => age,
                None => return Ok(SyncOutcome::Nothing),
            }
        };
        if self.freshness.within(mount, key.as_str(), max_age) {
            return Ok(SyncOutcome::Nothing);
        }
        let Some(dir) = self.holder(status, &parent).await? else {
            return Ok(SyncOutcome::Something);
        };
        self.look_in(&mounted, (&parent, dir), name, Some(status), max_age)
            .await
    }

    /// Checks now that the store still has the version in `status`, before it is replaced, moved or
    /// deleted. Unlike [`refresh`](Self::refresh), this does not propose a merge only to clear
    /// `maybe_link`.
    pub(crate) async fn check_version(&self, status: &FileStatus) -> Result<SyncOutcome> {
        let status = FileStatus {
            maybe_link: false,
            ..status.clone()
        };
        self.refresh(&status, true).await
    }

    /// The directory that holds a name, at `parent`; `None` when it is there no more.
    async fn holder(&self, status: &FileStatus, parent: &FsPath) -> Result<Option<InodeId>> {
        if let Some(dir) = status.freshness.and_then(|known| known.dir) {
            return Ok(Some(dir));
        }
        Ok(match self.metadata.ask_stat(parent).await? {
            QueryResponse::Status(dir) => Some(dir.inode),
            _ => None,
        })
    }

    /// Looks for the first missing component of a path: something was learned when it is
    /// there now. `noted` is [`FreshnessCache::noted`] from before the namespace was asked.
    pub(crate) async fn discover(
        &self,
        absent: &Absent,
        noted: u64,
        force: bool,
    ) -> Result<SyncOutcome> {
        let Some(mount) = absent.mount else {
            return Ok(SyncOutcome::Nothing);
        };
        let path = absent.dir.join(&absent.name)?;
        self.freshness.note_missing(&path, absent);
        let max_age = if force {
            Duration::ZERO
        } else {
            self.may_be_missing_for(absent, &path).await?
        };
        let mounted = self.mounts.mounted(mount).await?;
        mounted.check_key_len(&path)?;
        let key = mounted.file_key(&path)?;
        if self.freshness.within(mount, key.as_str(), max_age) {
            // Another task may have brought the name while the answer that it is missing was on its way.
            return Ok(match self.freshness.noted() == noted {
                true => SyncOutcome::Nothing,
                false => SyncOutcome::ByOthers,
            });
        }
        let prefix = mounted.directory_key(&absent.dir)?;
        if self
            .freshness
            .is_being_filled(mount, prefix.as_str(), max_age)
        {
            return Ok(SyncOutcome::Nothing);
        }
        let dir = (&absent.dir, absent.dir_inode);
        self.look_in(&mounted, dir, &absent.name, None, max_age)
            .await
    }

    /// Looks at a name of a directory, or at all of them where that pays; unless somebody
    /// else has within `max_age`.
    async fn look_in(
        &self,
        mounted: &OpenedMount,
        (dir, inode): (&FsPath, InodeId),
        name: &str,
        known: Option<&FileStatus>,
        max_age: Duration,
    ) -> Result<SyncOutcome> {
        if let Some(learned) = self.look_at_all(mounted, dir, inode, max_age).await? {
            return Ok(learned);
        }
        let target = SyncTarget {
            dir: inode,
            name: Some(name.to_owned()),
        };
        let Some(ticket) = self.turn(target, max_age).await? else {
            return Ok(SyncOutcome::ByOthers);
        };
        let look = LookDir {
            path: dir.clone(),
            inode,
            mount: mounted.id(),
            seen: ticket.seen,
            status: None,
        };
        let looked = self.look_and_tell(mounted, &look, name, known, ticket.began);
        let looked = looked.await;
        let taken = matches!(&looked, Ok(seen) if seen.taken);
        ticket.give_back(taken).await;
        let seen = looked?;
        if seen.full {
            self.forget_tree(&look, name).await?;
        }
        match seen.told {
            // Commands have decided about this name since, or are about to: more looks change nothing.
            true if !seen.taken && known.is_none() => Ok(SyncOutcome::ByOthers),
            true => Ok(SyncOutcome::Something),
            false => Ok(SyncOutcome::Nothing),
        }
    }

    /// Makes a name what the namespace will say after this, and proves it where that is
    /// nothing (L3). What was found needs no proof: the namespace has it now. Of a directory
    /// that was found it would say that nothing lies in it.
    pub(crate) async fn prove_name(&self, dir: &FsPath, name: &str) -> Result<Option<Proof>> {
        let (look, seen) = self.look_up(dir, name).await?;
        if seen.full {
            self.forget_tree(&look, name).await?;
        }
        let proof = || -> Result<Proof> {
            Ok(Proof {
                path: dir.join(name)?,
                seen: look.seen,
            })
        };
        (seen.found == Found::Nothing).then(proof).transpose()
    }

    /// Looks at a name, whatever the namespace knows of it.
    async fn look_up(&self, dir: &FsPath, name: &str) -> Result<(LookDir, NameLook)> {
        let path = dir.join(name)?;
        let (look, known) = match self.metadata.ask_stat(&path).await? {
            QueryResponse::Absent(absent) if absent.dir == *dir && absent.name == name => {
                let mount = absent.mount.ok_or_else(|| outside(&path))?;
                let look = LookDir {
                    path: absent.dir,
                    inode: absent.dir_inode,
                    mount,
                    seen: absent.position,
                    status: None,
                };
                (look, None)
            }
            QueryResponse::Status(status) => (self.look_dir(dir).await?, Some(status)),
            _ => (self.look_dir(dir).await?, None),
        };
        let began = Instant::now();
        let mounted = self.mounts.mounted(look.mount).await?;
        let seen = self.look_and_tell(&mounted, &look, name, known.as_ref(), began);
        let seen = seen.await?;
        Ok((look, seen))
    }

    /// Status and position of a directory in one question.
    pub(crate) async fn look_dir(&self, dir: &FsPath) -> Result<LookDir> {
        let page = self
            .metadata
            .page(dir, None, 1, Consistency::Linearizable)
            .await?;
        let mount = page.dir.mount.ok_or_else(|| outside(dir))?;
        Ok(LookDir {
            path: dir.clone(),
            inode: page.dir.inode,
            mount,
            seen: page.position,
            status: Some(page.dir),
        })
    }

    /// Proposes what a store said of a range.
    pub(crate) async fn merge(
        &self,
        look: &LookDir,
        range: KeyRange,
        entries: Vec<MergeEntry>,
    ) -> Result<MergeReport> {
        let merge = Merge {
            dir: look.path.clone(),
            dir_inode: look.inode,
            mount: look.mount,
            seen: look.seen,
            range,
            entries,
        };
        match self.sessions.propose(Command::Merge(merge)).await?.0 {
            Outcome::Merged(report) => Ok(report),
            Outcome::Rejected(refusal) => Err(FsError::from_rejection(refusal)),
            other => Err(unexpected("merging a listing", &other)),
        }
    }

    /// Waits for the turn to look at something. `None`: somebody looked within `max_age`.
    pub(crate) async fn turn(
        &self,
        target: SyncTarget,
        max_age: Duration,
    ) -> Result<Option<Ticket>> {
        self.turn_within(target, max_age, LONGEST_TURN).await
    }

    /// The same; after `patience` the ticket is one that nobody waits for, beside whoever has the turn.
    async fn turn_within(
        &self,
        target: SyncTarget,
        max_age: Duration,
        patience: Duration,
    ) -> Result<Option<Ticket>> {
        let began = Instant::now();
        loop {
            let request = SyncRequest {
                target: target.clone(),
                max_age: (max_age < ANY_AGE).then_some(max_age),
                keep: None,
                paused: false,
            };
            let asked = Instant::now();
            match self.metadata.begin_sync(request).await? {
                SyncLockResult::Fresh { .. } => return Ok(None),
                SyncLockResult::Acquired { ticket, seen } => {
                    let metadata = Arc::clone(&self.metadata);
                    let held =
                        ticket::SyncTicketGuard::new(metadata, self.tasks.clone(), target, ticket);
                    return Ok(Some(Ticket {
                        seen,
                        began: asked,
                        held: Some(held),
                    }));
                }
                SyncLockResult::Busy { .. } if began.elapsed() >= patience => {
                    return Ok(Some(Ticket {
                        began: Instant::now(),
                        seen: self.metadata.position().await?,
                        held: None,
                    }));
                }
                SyncLockResult::Busy { retry_in } => {
                    let wait = retry_in.clamp(Duration::from_millis(5), Duration::from_secs(1));
                    tokio::time::sleep(self.entropy.jitter(wait)).await;
                }
            }
        }
    }

    /// How old knowledge of a path may be; `None`: any age will do.
    pub(crate) async fn max_age(&self, path: &FsPath) -> Result<Option<Duration>> {
        let interval = match self.freshness.interval(path) {
            Some(interval) => interval,
            None => {
                let conf = self.metadata.path_conf(path).await?;
                let interval = conf.effective.effective_sync_interval();
                self.freshness.learn(path, interval);
                interval
            }
        };
        Ok(age_of(interval))
    }

    /// The same of a name of which the namespace has told.
    async fn may_be_old(&self, status: &FileStatus) -> Result<Option<Duration>> {
        match status.freshness {
            Some(known) => Ok(age_of(known.interval)),
            None => self.max_age(&status.path).await,
        }
    }

    /// The same of the name that it has found missing.
    async fn may_be_missing_for(&self, absent: &Absent, missing: &FsPath) -> Result<Duration> {
        let age = match absent.interval {
            Some(interval) => age_of(interval),
            None => self.max_age(missing).await?,
        };
        Ok(age.unwrap_or(ANY_AGE))
    }

    /// Looks at a name, and tells the namespace what it does not know yet.
    async fn look_and_tell(
        &self,
        mounted: &OpenedMount,
        look: &LookDir,
        name: &str,
        mut known: Option<&FileStatus>,
        began: Instant,
    ) -> Result<NameLook> {
        let path = look.path.join(name)?;
        let key = match known {
            Some(status) if status.is_dir() => mounted.directory_key(&path)?,
            _ => mounted.file_key(&path)?,
        };
        let mut look = look.clone();
        let mut told = false;
        loop {
            let found = self.probe(mounted, &path).await?;
            let mut report = MergeReport::default();
            if let Some((range, entries)) = probe::tell(name, known, &found) {
                told = true;
                report = self.merge(&look, range, entries).await?;
            }
            if let Some(file) = known.filter(|_| report.changed + report.removed > 0) {
                self.cache.mark_obsolete(file);
            }
            let was_directory = known.is_some_and(FileStatus::is_dir);
            if was_directory && report.removed > 0 && matches!(found, Found::File(..)) {
                // No look that is older than the removal of a name may bring it back (L2).
                look.seen = self.metadata.position().await?;
                known = None;
                continue;
            }
            let full = !report.full.is_empty();
            // What is said of a name that went is known: this look was at nothing else.
            let skipped = !report.skipped.is_empty() && report.removed == 0;
            let taken = !skipped && !report.moved_on && !full;
            if taken {
                self.freshness.name(look.mount, key.as_str(), began);
            }
            if taken && found == Found::Nothing {
                let prefix = mounted.directory_key(&path)?;
                let prefix = prefix.as_str();
                self.freshness.nothing_below(look.mount, prefix, began);
            }
            return Ok(NameLook {
                found,
                told,
                taken,
                full,
            });
        }
    }
}

/// How old knowledge may be; `None`: any age will do.
fn age_of(interval: SyncInterval) -> Option<Duration> {
    match interval {
        SyncInterval::Every(age) => Some(age),
        SyncInterval::Never => None,
    }
}

/// The namespace asked for a proof where no store is.
fn outside(path: &FsPath) -> FsError {
    FsError::on(
        arustio_types::ErrorKind::Conflict,
        path,
        "the mount was removed meanwhile; repeat the command",
    )
}
