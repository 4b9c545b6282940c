//! The deletes and moves that a restore holds until an operator confirms or discards them.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::OpenedMount;
use arustio_meta_client::session::Sessions;
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{EffectKind, HeldDecision};
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath, Source, UfsKey, WriteId};
use futures::{StreamExt as _, TryStreamExt as _};

use super::pending::{self, PendingOpEntry};
use super::recovery::{Recovery, TAKEOVER_CONCURRENCY};
use super::wait::busy_error;
use crate::control::PendingReport;
use crate::sync::entry::EntrySync;
use crate::sync::listing::DirSync;

/// Applies an operator's decision to held effects.
#[derive(Debug)]
pub(crate) struct HeldEffects {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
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
        let held = self.held_under(scope).await?;
        if held.is_empty() {
            let message = "no operation is held at or under this path; use a path that `arustio fs \
                           pending` lists as held, or a directory above it";
            return Err(FsError::on(ErrorKind::NotFound, scope, message));
        }
        match decision {
            HeldDecision::Confirm => self.confirm(held).await,
            HeldDecision::Discard => self.discard(scope, held).await,
        }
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

    async fn discard(
        &self,
        scope: &FsPath,
        mut held: Vec<PendingOpEntry>,
    ) -> Result<PendingReport> {
        let report = PendingReport {
            seen: held.len(),
            finished: held.len(),
            ..PendingReport::default()
        };
        let paths: BTreeSet<FsPath> = held.iter().flat_map(paths_of).collect();
        // Each round expands the next entries of a large directory's move.
        while !held.is_empty() {
            // A queued move can be expanded only after the move that it waits for has ended.
            if !held.iter().all(is_queued) {
                held.retain(|work| !is_queued(work));
            }
            self.propose_all(&held, HeldDecision::Discard).await?;
            held = self.held_under(scope).await?;
        }
        for path in paths {
            self.entry_sync.sync_restored(&path).await;
            if let QueryResponse::Status(status) = self.metadata.query_stat(&path).await?
                && status.is_dir()
            {
                self.dir_sync.load_tree(&path).await?;
            }
        }
        Ok(report)
    }

    async fn propose_all(&self, held: &[PendingOpEntry], decision: HeldDecision) -> Result<()> {
        let mut commands = Vec::new();
        for work in held {
            if let PendingOp::Effect(effect) = work.pending_op {
                commands.push(Command::DecideHeld { effect, decision });
            }
        }
        futures::stream::iter(commands)
            .map(|command| async move {
                match self.sessions.propose(command).await?.0 {
                    Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
                    Outcome::Pending(blocker) => Err(busy_error(&blocker, Duration::ZERO)),
                    _ => Ok(()),
                }
            })
            .buffer_unordered(TAKEOVER_CONCURRENCY)
            .try_collect()
            .await
    }

    async fn held_under(&self, scope: &FsPath) -> Result<Vec<PendingOpEntry>> {
        let mut items = pending::list_with_paths(&self.metadata).await?;
        items.retain(|work| {
            work.is_held() && paths_of(work).iter().any(|path| path.starts_with(scope))
        });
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
