//! The deletes and moves that a restore holds until an operator confirms or discards them.
//!
//! An operation that keeps failing can be discarded too. It is held first, and then treated alike.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_meta_client::session::Sessions;
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{EffectKind, HeldDecision, ObjectRename};
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath, Source, UfsKey, WriteId};
use arustio_ufs::ObjectEntry;
use futures::{StreamExt as _, TryStreamExt as _};

use super::pending::{self, PendingOpEntry};
use super::recovery::{Recovery, TAKEOVER_CONCURRENCY};
use super::wait::busy_error;
use crate::control::{PendingKind, PendingReport};
use crate::sync::entry::EntrySync;
use crate::sync::listing::DirSync;

/// How long discarding waits for an attempt to execute a failing operation.
const MAX_ATTEMPT_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Applies an operator's decision to held effects.
#[derive(Debug)]
pub(crate) struct HeldEffects {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
    pub(super) mounts: Arc<MountTable>,
    pub(super) dir_sync: Arc<DirSync>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) recovery: Arc<Recovery>,
}

impl HeldEffects {
    /// Applies `decision` to the held effects that have a path at or under `scope`.
    pub(crate) async fn decide(
        &self,
        scope: &FsPath,
        decision: HeldDecision,
    ) -> Result<PendingReport> {
        let mut markers = 0;
        if decision == HeldDecision::Discard {
            let failing = self.failing_under(scope).await?;
            // These are discarded at once.
            let is_marker =
                |work: &&PendingOpEntry| matches!(work.effect, Some(EffectKind::PutMarker { .. }));
            markers = failing.iter().filter(is_marker).count();
            self.propose_all(&failing, decision).await?;
        }
        let held = self.held_under(scope).await?;
        if held.is_empty() && markers == 0 {
            let message = "no operation is held at or under this path, and only a failing one can be \
                           discarded otherwise; use a path that `arustio fs pending` lists, or a \
                           directory above it";
            return Err(FsError::on(ErrorKind::NotFound, scope, message));
        }
        if decision == HeldDecision::Confirm {
            return self.confirm_current(scope, held).await;
        }
        let count = held.len() + markers;
        self.discard(scope, held, &HashSet::new()).await?;
        Ok(PendingReport {
            seen: count,
            finished: count,
            ..PendingReport::default()
        })
    }

    /// Confirms the effects in `held`, but discards the moves that later writes have outdated.
    async fn confirm_current(
        &self,
        scope: &FsPath,
        held: Vec<PendingOpEntry>,
    ) -> Result<PendingReport> {
        let checks = held.into_iter().map(|work| async move {
            let is_outdated = match &work.effect {
                Some(EffectKind::Rename(rename)) => self.is_outdated(&work, rename).await,
                _ => Ok(false),
            };
            is_outdated.map(|is_outdated| (work, is_outdated))
        });
        let checks = futures::stream::iter(checks).buffered(TAKEOVER_CONCURRENCY);
        let checked: Vec<_> = checks.try_collect().await?;
        let outdated = checked.iter().filter(|(_, is_outdated)| *is_outdated);
        let restored = Vec::from_iter(outdated.flat_map(|(work, _)| paths_of(work)));
        let mut current = Vec::new();
        let mut outdated = Vec::new();
        for (work, is_outdated) in checked {
            if is_outdated || is_queued_behind(&work, &restored) {
                outdated.push(work);
            } else {
                current.push(work);
            }
        }
        let describe = |work: &PendingOpEntry| {
            let what = &work.item.description;
            format!("{what}: discarded, because the store has newer objects")
        };
        let messages = Vec::from_iter(outdated.iter().map(describe));
        // A queued move can be discarded only after all moves that it waits for have ended.
        let (queued, outdated): (Vec<_>, Vec<_>) = outdated.into_iter().partition(is_queued);
        let spared = current.iter().chain(&queued).map(|it| it.pending_op);
        self.discard(scope, outdated, &spared.collect()).await?;
        let mut report = self.confirm(current).await?;
        self.discard(scope, queued, &HashSet::new()).await?;
        report.seen += messages.len();
        report.failed.extend(messages);
        Ok(report)
    }

    /// Returns whether either object of `rename` was written after the backup, and not by it.
    async fn is_outdated(&self, work: &PendingOpEntry, rename: &ObjectRename) -> Result<bool> {
        if rename.is_marker() {
            return Ok(false);
        }
        let mounted = self.mounts.mounted_for_write(work.mount).await?;
        let heads = tokio::try_join!(mounted.ufs.head(&rename.from), mounted.ufs.head(&rename.to));
        let (source, target) = heads.map_err(|error| self.mounts.store_failed(&mounted, error))?;
        let is_unchanged = |found: &ObjectEntry, recorded| {
            found.version.matches_despite_links(recorded) && !found.version.is_rewrite_of(recorded)
        };
        Ok(match target {
            Some(it) if it.write_id == Some(rename.write_id) => false,
            Some(it) if it.version.is_same_local_file(&rename.version) => false,
            Some(it) if !(rename.expected.as_ref()).is_some_and(|old| is_unchanged(&it, old)) => {
                true
            }
            _ => source.is_some_and(|it| it.version.is_rewrite_of(&rename.version)),
        })
    }

    async fn confirm(&self, held: Vec<PendingOpEntry>) -> Result<PendingReport> {
        self.propose_all(&held, HeldDecision::Confirm).await?;
        let confirmed: HashSet<_> = held.iter().map(|work| work.pending_op).collect();
        let mut items = pending::list(&self.metadata).await?;
        items.retain(|work| confirmed.contains(&work.pending_op));
        // A server's recovery may have completed some of them already.
        let completed = held.len().saturating_sub(items.len());
        let mut report = self.recovery.settle(items).await;
        report.seen += completed;
        report.finished += completed;
        Ok(report)
    }

    /// Discards `held`, and then all other held effects under `scope` that are not `spared`.
    async fn discard(
        &self,
        scope: &FsPath,
        mut held: Vec<PendingOpEntry>,
        spared: &HashSet<PendingOp>,
    ) -> Result<()> {
        let paths: BTreeSet<FsPath> = held.iter().flat_map(paths_of).collect();
        // Each round expands the next entries of a large directory's move.
        while !held.is_empty() {
            // A queued move can be expanded only after the move that it waits for has ended.
            if !held.iter().all(is_queued) {
                held.retain(|work| !is_queued(work));
            }
            self.propose_all(&held, HeldDecision::Discard).await?;
            held = self.held_under(scope).await?;
            held.retain(|work| !spared.contains(&work.pending_op));
        }
        for path in paths {
            self.entry_sync.sync_restored(&path).await;
            if let QueryResponse::Status(status) = self.metadata.query_stat(&path).await?
                && status.is_dir()
            {
                self.dir_sync.load_tree(&path).await?;
            }
        }
        Ok(())
    }

    async fn propose_all(&self, held: &[PendingOpEntry], decision: HeldDecision) -> Result<()> {
        let mut commands = Vec::new();
        for work in held {
            if let PendingOp::Effect(effect) = work.pending_op {
                commands.push(Command::DecideHeld { effect, decision });
            }
        }
        futures::stream::iter(commands)
            .map(|command| self.propose(command))
            .buffer_unordered(TAKEOVER_CONCURRENCY)
            .try_collect()
            .await
    }

    async fn propose(&self, command: Command) -> Result<()> {
        let started = tokio::time::Instant::now();
        loop {
            match self.sessions.propose(command.clone()).await?.0 {
                Outcome::Rejected(rejection) => return Err(FsError::from_rejection(rejection)),
                Outcome::Pending(blocker) if started.elapsed() > MAX_ATTEMPT_WAIT => {
                    return Err(busy_error(&blocker, started.elapsed()));
                }
                Outcome::Pending(_) => tokio::time::sleep(POLL_INTERVAL).await,
                _ => return Ok(()),
            }
        }
    }

    /// Returns the effects at or under `scope` whose last attempt has failed, and the moves there
    /// that wait for them.
    async fn failing_under(&self, scope: &FsPath) -> Result<Vec<PendingOpEntry>> {
        let mut items = pending::list_with_paths(&self.metadata).await?;
        items.retain(|work| work.item.kind == PendingKind::Effect);
        let has_failed =
            |work: &PendingOpEntry| work.item.last_error.is_some() && is_under(work, scope);
        let restored = Vec::from_iter(items.iter().filter(|it| has_failed(it)).flat_map(paths_of));
        items.retain(|work| has_failed(work) || is_queued_behind(work, &restored));
        if let Some(outside) = items.iter().find(|work| !is_under(work, scope)) {
            let message = format!(
                "{} waits for an operation here; discard both, with a directory above them",
                outside.item.description
            );
            return Err(FsError::on(ErrorKind::InvalidArgument, scope, message));
        }
        Ok(items)
    }

    async fn held_under(&self, scope: &FsPath) -> Result<Vec<PendingOpEntry>> {
        let mut items = pending::list_with_paths(&self.metadata).await?;
        items.retain(|work| work.is_held() && is_under(work, scope));
        Ok(items)
    }
}

/// Returns the copy that a held move has made of `missing`, the object of `file`, if there is
/// one. The lost cluster may have finished the move after the backup was taken.
pub(crate) async fn find_held_copy(
    metadata: &Arc<dyn MetadataClient>,
    mounted: &OpenedMount,
    file: &FileStatus,
    missing: &Source,
) -> Option<Source> {
    let key = mounted.file_key(&file.path).ok()?;
    if key == missing.key {
        return None;
    }
    let object = mounted.ufs.head(&key).await.ok()??;
    let write_id = object.write_id.filter(|_| object.size == file.size)?;
    let items = pending::list(metadata).await.ok()?;
    let mut held = (items.iter())
        .filter(|work| work.is_held() && work.mount == mounted.id())
        .filter_map(|work| work.effect.as_ref());
    let version = object.version;
    held.any(|effect| is_copy_by(effect, &missing.key, &key, write_id))
        .then_some(Source { key, version })
}

fn is_queued(work: &PendingOpEntry) -> bool {
    matches!(&work.effect, Some(EffectKind::RenameTree(tree)) if tree.queued)
}

/// Returns whether `work` is a queued move to a directory that contains one of `paths`.
fn is_queued_behind(work: &PendingOpEntry, paths: &[FsPath]) -> bool {
    matches!(&work.effect, Some(EffectKind::RenameTree(tree))
        if tree.queued && paths.iter().any(|path| path.starts_with(&tree.new_path)))
}

fn is_under(work: &PendingOpEntry, scope: &FsPath) -> bool {
    paths_of(work).iter().any(|path| path.starts_with(scope))
}

/// Returns the old and new path of a move, or the path of a delete.
fn paths_of(work: &PendingOpEntry) -> Vec<FsPath> {
    match &work.effect {
        Some(EffectKind::Rename(rename)) => vec![rename.old_path.clone(), rename.new_path.clone()],
        Some(EffectKind::RenameTree(tree)) => vec![tree.old_path.clone(), tree.new_path.clone()],
        _ => FsPath::new(&work.item.subject).into_iter().collect(),
    }
}

/// Returns whether an object at the key `to` that has `write_id` is the copy of `from` by `effect`.
fn is_copy_by(effect: &EffectKind, from: &UfsKey, to: &UfsKey, write_id: WriteId) -> bool {
    match effect {
        EffectKind::Rename(rename) => rename.from == *from && rename.write_id == write_id,
        // The write IDs of a tree's copies count up from a random one.
        EffectKind::RenameTree(tree) => {
            effect.covers(from)
                && effect.covers(to)
                && u64::try_from(write_id.get().wrapping_sub(tree.write_id.get())).is_ok()
        }
        _ => false,
    }
}
