//! Deletes an entry from the namespace, and then the object versions that it had.

use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::{DeleteOptions, DeleteSummary, Freshness};
use arustio_client_core::runtime::cancellation;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::command::DeleteArgs;
use arustio_types::meta::{Command, FileStatus, Guard, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath};
use futures::TryStreamExt as _;

use super::commands::CommandRunner;
use super::preflight::{DirectoryChecks, PreflightChecks, Presence};
use crate::effects::EffectScheduler;
use crate::sync::listing::{DirSync, SyncDepth};
use crate::sync::lookup::PathLookup;
use crate::sync::merge::Merger;

/// The maximum number of keys that a delete lists among those it left in the store because they are
/// not valid paths.
const MAX_REPORTED_UNUSABLE_KEYS: usize = 20;

/// Where the version that a delete requires comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VersionSource {
    /// The store, which was just checked.
    Store,
    /// The namespace, so the delete is optimistic.
    Namespace,
}

/// Deletes one file, tree or directory marker at a time.
#[derive(Debug)]
pub(crate) struct Deleter {
    pub(super) lookup: Arc<PathLookup>,
    pub(super) commands: Arc<CommandRunner>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) cache: Arc<BlockCache>,
    pub(super) merger: Arc<Merger>,
    pub(super) dir_sync: Arc<DirSync>,
    pub(super) effects: Arc<EffectScheduler>,
    pub(super) entropy: Arc<Entropy>,
    pub(super) checks: Arc<PreflightChecks>,
}

impl Deleter {
    /// Deletes the entry at `path` and, unless `options` exclude them, its objects.
    pub(crate) async fn delete(
        &self,
        path: &FsPath,
        options: DeleteOptions,
    ) -> Result<DeleteSummary> {
        let guards = &options.guards;
        // A guard on the file itself protects a newer version, which only a check reveals.
        if options.after_lookup
            && !guards.iter().any(|guard| guard.path == *path)
            && let QueryResponse::Status(file) =
                self.metadata.query_stat_guarded(path, guards).await?
            && !file.is_dir()
        {
            let file = Some(Box::new(file));
            let deleted = self.delete_entry(path, &options, file, VersionSource::Namespace);
            return Box::pin(deleted).await;
        }
        let mut file = None;
        if !options.arustio_only {
            let checks = DirectoryChecks {
                // With `keep_parent`, the command must remove the directory even if the store no
                // longer has it. A sync would drop it without writing the parent's marker.
                known: !options.keep_parent,
                hiding: options.recursive,
            };
            match self.checks.revalidate(path, guards, checks).await? {
                Presence::WasDirectory => {
                    return Ok(DeleteSummary::new(1));
                }
                Presence::Present(status) => file = Some(status),
                Presence::Missing => {}
            }
        }
        Box::pin(self.delete_entry(path, &options, file, VersionSource::Store)).await
    }

    /// Runs the command that deletes `path`, and then its effects. `file` is the status of `path`.
    async fn delete_entry(
        &self,
        path: &FsPath,
        options: &DeleteOptions,
        file: Option<Box<FileStatus>>,
        source: VersionSource,
    ) -> Result<DeleteSummary> {
        let depth = if options.recursive {
            SyncDepth::Tree
        } else {
            SyncDepth::FirstEntry
        };
        let guards = &options.guards;
        if let Some(mount) = file.as_ref().and_then(|status| status.mount) {
            self.checks.check_delete_permission(mount, path).await?;
        }
        // For the same reason, the parent is not synced for a directory that may be only a prefix.
        let is_stored = |status: &FileStatus| status.source.is_some() || options.recursive;
        if options.keep_parent && file.as_deref().is_some_and(is_stored) {
            self.checks.discover_siblings(path).await;
        }
        let keep_parent = options.keep_parent.then(|| self.entropy.write_id());
        let build_command = |proofs| {
            Command::Delete(DeleteArgs {
                guards: guards.clone(),
                keep_parent,
                path: path.clone(),
                recursive: options.recursive,
                arustio_only: options.arustio_only,
                proofs,
                version: options.version.clone(),
            })
        };
        let removed = match self.commands.execute(depth, &build_command).await {
            Err(error)
                if error.kind() == ErrorKind::NotEmpty && self.resync_dir(path, guards).await? =>
            {
                self.commands.execute(depth, build_command).await
            }
            removed => removed,
        };
        let removed = removed?;
        let Outcome::Deleted { effects, names } = removed.outcome else {
            return Err(unexpected("deleting", &removed.outcome));
        };
        let mut summary = DeleteSummary::new(names);
        // List these before deleting the objects. Afterward, a file that a directory was hiding
        // looks like any other file.
        let reported = if removed.saw_unusable_keys {
            self.report_unusable_keys(path, &mut summary).await
        } else {
            Ok(())
        };
        let session = removed.session;
        let executed = if options.after_lookup && file.as_ref().is_some_and(|it| !it.is_dir()) {
            let unchecked = (source == VersionSource::Namespace).then_some(path);
            self.effects
                .execute_optimistically(unchecked, effects, session)
                .await
        } else {
            self.effects.execute(effects, session).await
        };
        if executed.is_err() {
            // Sync immediately, so that objects that the store did not delete reappear in the
            // namespace.
            let _ = self
                .checks
                .revalidate(path, &[], DirectoryChecks::ALL)
                .await;
        }
        executed.and(reported.map_err(FsError::after_change_applied))?;
        file.iter().for_each(|file| self.cache.mark_obsolete(file));
        Ok(summary)
    }

    /// Deletes the marker of the directory `path`. Deletes a real directory if it is empty.
    pub(crate) async fn delete_marker(&self, path: &FsPath) -> Result<()> {
        // A listing of the parent does not show the marker, so the namespace may not know of it.
        let dir = match self.lookup.stat(path, Freshness::Refresh).await {
            Err(error) if is_not_found(&error) && !self.checks.confirm_absent(path).await? => {
                cancellation::checkpoint()?;
                self.lookup.stat(path, Freshness::Refresh).await?
            }
            dir => dir?,
        };
        if !dir.is_dir() {
            let message = "it is a file; specify a directory";
            return Err(FsError::on(ErrorKind::NotADirectory, path, message));
        }
        if !dir.mount_point && self.mounts.has_real_directories(&dir).await? {
            let options = DeleteOptions::new().guards(vec![dir.guard()]);
            return match self.delete(path, options).await {
                Err(error) if error.kind() == ErrorKind::NotEmpty => Ok(()),
                deleted => deleted.map(drop),
            };
        }
        if dir.source.is_none() {
            self.checks
                .reject_hidden_object(&dir, OpenedMount::directory_key, 1)
                .await?;
        }
        let build_command = |proofs| Command::SetMarker {
            path: path.clone(),
            write_id: None,
            exclusive: false,
            proofs,
            guards: Vec::new(),
        };
        let deleted = self.commands.execute(SyncDepth::Entries, build_command);
        let deleted = deleted.await?;
        let Outcome::Deleted { effects, .. } = deleted.outcome else {
            return Err(unexpected("deleting a marker", &deleted.outcome));
        };
        let executed = self.effects.execute(effects, deleted.session).await;
        if executed.is_err() {
            // Sync immediately, so that a marker that the store did not delete reappears.
            let _ = self
                .checks
                .revalidate(path, &[], DirectoryChecks::ALL)
                .await;
        }
        executed
    }

    async fn report_unusable_keys(&self, path: &FsPath, summary: &mut DeleteSummary) -> Result<()> {
        let mut findings = Arc::clone(&self.dir_sync).sync_report(path.clone());
        while let Some(finding) = findings.try_next().await? {
            summary.unusable += 1;
            if summary.first_unusable.len() < MAX_REPORTED_UNUSABLE_KEYS {
                summary.first_unusable.push(finding);
            }
        }
        Ok(())
    }

    /// Syncs a directory that the namespace considers non-empty, to check whether the store still
    /// has its entries. Returns `false` if the directory cannot be synced, for example because it
    /// is outside all mounts.
    async fn resync_dir(&self, path: &FsPath, guards: &[Guard]) -> Result<bool> {
        match self.merger.resolve_dir(path).await {
            Ok(_) => self
                .dir_sync
                .prove_dir(path, SyncDepth::FirstEntry)
                .await
                .map(|_| true)
                .map_err(|error| error.unguarded(guards)),
            Err(_) => Ok(false),
        }
    }
}
