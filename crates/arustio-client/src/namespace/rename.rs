//! Renames an entry in the namespace, and then has its objects moved: before the call returns, in the
//! client's background, or by a server.

use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{MkdirOptions, ObjectsMove, RenameOptions, RenameSummary};
use arustio_client_core::runtime::cancellation;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::command::{CreateMode, Proof, RenameArgs};
use arustio_types::meta::mount::WriteType;
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath};

use super::commands::{CommandRunner, ExecutedCommand};
use super::mkdir::DirCreator;
use super::preflight::{DirectoryChecks, PreflightChecks, Presence};
use crate::effects::{BackgroundMoves, EffectScheduler};
use crate::sync::entry::EntrySync;
use crate::sync::listing::SyncDepth;
use crate::sync::proof::AbsenceProver;

/// What the check of a rename's destination has found.
#[derive(Debug, Default)]
struct CheckedTarget {
    /// The entry that the rename replaces.
    replaced: Option<FileStatus>,
    /// The proofs that a file can be created at the destination. Without them, the command requests
    /// a probe.
    proofs: Vec<Proof>,
}

/// Renames files and directories.
#[derive(Debug)]
pub(crate) struct Renamer {
    pub(super) commands: Arc<CommandRunner>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) cache: Arc<BlockCache>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) prover: Arc<AbsenceProver>,
    pub(super) effects: Arc<EffectScheduler>,
    pub(super) moves: Arc<BackgroundMoves>,
    pub(super) entropy: Arc<Entropy>,
    pub(super) checks: Arc<PreflightChecks>,
    pub(super) creator: Arc<DirCreator>,
}

impl Renamer {
    /// Renames `from` to `to`, and moves its objects as `options` specify.
    pub(crate) async fn rename(
        &self,
        from: &FsPath,
        to: &FsPath,
        mut options: RenameOptions,
    ) -> Result<RenameSummary> {
        super::commands::check_new_depth(to)?;
        let guards = &options.guards;
        let checks = DirectoryChecks {
            known: true,
            hiding: !options.after_lookup,
        };
        let (source, target, objects) = tokio::join!(
            Box::pin(self.checks.revalidate(from, guards, checks)),
            Box::pin(self.check_target(from, to, &options)),
            Box::pin(self.choose_move(from, to, &options))
        );
        let source = match source? {
            Presence::Present(status) => Some(status),
            Presence::WasDirectory | Presence::Missing => None,
        };
        let CheckedTarget {
            replaced,
            mut proofs,
        } = target?;
        options.objects = objects?;
        // The objects of a directory must not join others under the destination, and a file cannot
        // take the name of a real directory.
        if let Some(source) = &source
            && (source.is_dir() || self.mounts.has_real_directories(source).await?)
        {
            proofs.clear();
        }
        let source_exists = source.is_some();
        let mut may_queue = false;
        if let Some(mount) = source
            .and_then(|status| status.mount)
            .filter(|_| from != to)
        {
            self.checks.check_delete_permission(mount, from).await?;
            may_queue = match options.objects {
                ObjectsMove::BeforeReturn => false,
                ObjectsMove::ByServer => self.mounts.mounted(mount).await?.suits_server_moves(),
                ObjectsMove::ByClient => true,
            };
        }
        if options.keep_parent && source_exists && from.parent() != to.parent() {
            self.checks.discover_siblings(from).await;
        }
        let try_rename = || self.try_rename(from, to, &options, may_queue, &proofs);
        let mut moved = try_rename().await;
        if let Err(error) = &moved
            && self
                .entry_sync
                .revalidate_blocker(to, error, true, guards)
                .await?
        {
            moved = try_rename().await;
        }
        // Create the parent directories only if nothing else prevents the rename.
        let is_missing = |error: &FsError| error.kind() == ErrorKind::NotFound;
        if source_exists
            && options.parents
            && moved.as_ref().is_err_and(is_missing)
            && let Some(parent) = to.parent().filter(|parent| !parent.is_root())
        {
            let mkdir_options = MkdirOptions::new()
                .parents(true)
                .exist_ok(true)
                .guards(guards.clone());
            self.creator.mkdir(&parent, mkdir_options).await?;
            cancellation::checkpoint()?;
            moved = try_rename().await;
        }
        let moved = moved?;
        replaced
            .iter()
            .for_each(|file| self.cache.mark_obsolete(file));
        Ok(moved)
    }

    /// Returns when the objects move. Both paths must allow a background move: another program can
    /// overwrite the old keys, or read a marker file before the new keys exist.
    async fn choose_move(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: &RenameOptions,
    ) -> Result<ObjectsMove> {
        if options.follow_write_type && options.objects != ObjectsMove::BeforeReturn {
            for path in [from, to] {
                let conf = self.metadata.path_conf(path).await?.effective;
                if conf.effective_write_type() != WriteType::AsyncThrough {
                    return Ok(ObjectsMove::BeforeReturn);
                }
            }
        }
        Ok(options.objects)
    }

    /// Checks the destination `to` in the store, and updates the namespace if it differs.
    async fn check_target(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: &RenameOptions,
    ) -> Result<CheckedTarget> {
        let mut target = CheckedTarget::default();
        if from == to || !(options.replace || options.after_lookup) {
            return Ok(target);
        }
        let guards = &options.guards;
        match self.metadata.query_stat_guarded(to, guards).await {
            // Replace the version that is in the store now, as an overwrite does.
            Ok(QueryResponse::Status(status)) if options.replace => {
                let checked = if options.after_lookup && !status.is_dir() {
                    self.entry_sync.check_object(&status).await
                } else {
                    self.entry_sync.check_version(&status).await
                };
                checked.map_err(|error| error.unguarded(guards))?;
                target.replaced = Some(status);
            }
            // The copy comes too late to reject the rename, so the key is checked as for an overwrite.
            Ok(QueryResponse::Absent(absent)) if options.after_lookup => {
                let proven = self
                    .prover
                    .prove_free(to, CreateMode::Overwrite, Some(absent));
                match proven.await {
                    Ok(Some((_, proofs))) => target.proofs = proofs,
                    Err(error) if error.is_outage() => return Err(error),
                    Ok(None) | Err(_) => {}
                }
            }
            // The command reports any problem with the path.
            Ok(_) | Err(_) => {}
        }
        Ok(target)
    }

    async fn try_rename(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: &RenameOptions,
        may_queue: bool,
        target_proofs: &[Proof],
    ) -> Result<RenameSummary> {
        let write_id = self.entropy.write_id();
        let keep_parent = options.keep_parent.then(|| self.entropy.write_id());
        let build_command = |mut proofs: Vec<Proof>| {
            proofs.extend_from_slice(target_proofs);
            Command::Rename(RenameArgs {
                guards: options.guards.clone(),
                keep_parent,
                from: from.clone(),
                to: to.clone(),
                replace: options.replace,
                may_queue,
                write_id,
                proofs,
            })
        };
        let ExecutedCommand {
            outcome, session, ..
        } = self
            .commands
            .execute_with_busy_timeout(options.busy_timeout, SyncDepth::Tree, build_command)
            .await?;
        match outcome {
            Outcome::Renamed { effects } => {
                let effect_count = effects.len();
                let to_execute = match options.objects {
                    ObjectsMove::BeforeReturn => effects,
                    ObjectsMove::ByServer => {
                        self.moves.hand_over_to_server(effects, session).await?
                    }
                    ObjectsMove::ByClient => {
                        self.moves.start(to, effects, session);
                        return Ok(RenameSummary::default());
                    }
                };
                let objects_follow = to_execute.len() < effect_count;
                let progress = options.progress.clone();
                self.effects
                    .execute_with_progress(to_execute, session, progress)
                    .await?;
                let mut summary = RenameSummary::default();
                summary.objects_pending = objects_follow;
                Ok(summary)
            }
            other => Err(unexpected("renaming", &other)),
        }
    }
}
