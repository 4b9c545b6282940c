//! Writes and deletes directory markers, and removes directories that nothing keeps in the store
//! (U10).
//!
//! A store with real directories has no separate markers, and every directory looks as if it had
//! one. Only an empty directory counts as marked there, because only then can its marker be deleted.

use std::sync::Arc;

use arustio_types::meta::command::{CreateMode, PendingOn, PendingOp};
use arustio_types::meta::query::Page;
use arustio_types::meta::{Command, Consistency, FileStatus, Guard, Outcome};
use arustio_types::{ErrorKind, FsPath, UfsKey};
use futures::TryStreamExt as _;

use super::{DirectoryChecks, NamespaceOps, SyncPolicy};
use crate::effects::MarkerAttributes;
use crate::error::{FsError, Result};
use crate::fs::{DeleteOptions, ListOptions};
use crate::metadata::unexpected;
use crate::mounts::OpenedMount;
use crate::namespace::commands::ExecutedCommand;
use crate::runtime::cancellation;
use crate::ufs_sync::tree::{SyncDepth, is_not_found};

/// The number of known entries above which a directory is assumed not to become empty through
/// concurrent deletes.
const MIN_KNOWN_SIBLINGS: usize = 64;

impl NamespaceOps {
    /// Syncs the first page of the parent of `path`, if the namespace knows only a few of its
    /// entries. Otherwise `keep_parent` would take the directory for empty and write a marker, which
    /// some programs read as a file. Errors are ignored, because a needless marker loses nothing.
    pub(super) async fn discover_siblings(&self, path: &FsPath) {
        let Some(parent) = path.parent() else {
            return;
        };
        let is_unlisted = |page: &Page| {
            let dir = &page.dir;
            !dir.loaded && dir.source.is_none() && dir.mount.is_some() && !dir.mount_point
        };
        // The first query is cheap, and is the only one for most directories.
        for limit in [1, MIN_KNOWN_SIBLINGS] {
            let page = self
                .metadata
                .page(&parent, None, limit, Consistency::Linearizable);
            let Some(page) = page.await.ok().filter(is_unlisted) else {
                return;
            };
            if page.next.is_none() {
                let listed = self.ufs_sync.prove_dir(&parent, SyncDepth::FirstEntry);
                if let Err(error) = listed.await {
                    tracing::debug!(%error, %parent, "failed to list the parent directory");
                }
                return;
            }
        }
    }

    pub(crate) async fn has_marker(self: &Arc<Self>, dir: &FileStatus) -> Result<bool> {
        let is_recorded = dir.is_dir() && dir.source.is_some();
        if !is_recorded || !self.has_real_directories(dir).await? {
            return Ok(is_recorded);
        }
        let mut entries = self.list(dir.path.clone(), ListOptions::new());
        Ok(entries.try_next().await?.is_none())
    }

    pub(crate) async fn write_marker(
        &self,
        path: &FsPath,
        mode: CreateMode,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        self.create_marker(path, mode, guards, None).await
    }

    /// Writes the marker of `path` with `attributes`, unless the store has one.
    pub(super) async fn create_marker(
        &self,
        path: &FsPath,
        mode: CreateMode,
        guards: &[Guard],
        attributes: Option<Arc<MarkerAttributes>>,
    ) -> Result<FileStatus> {
        let write_id = Some(self.entropy.write_id());
        let build_command = |proofs| Command::SetMarker {
            path: path.clone(),
            write_id,
            exclusive: mode == CreateMode::Exclusive,
            proofs,
            guards: guards.to_vec(),
        };
        match self.execute_create(path, |_| false, build_command).await? {
            (Outcome::DirectoryCreated { status, effects }, session) => {
                let executed = (self.effects).execute_with_marker(effects, session, attributes);
                executed.await.map(|()| status)
            }
            (other, _) => Err(unexpected("writing a marker", &other)),
        }
    }

    pub(crate) async fn delete_marker(self: &Arc<Self>, path: &FsPath) -> Result<()> {
        // A listing of the parent does not show the marker, so the namespace may not know of it.
        let dir = match self.stat(path, SyncPolicy::Always).await {
            Err(error) if is_not_found(&error) && !self.confirm_absent(path).await? => {
                cancellation::checkpoint()?;
                self.stat(path, SyncPolicy::Always).await?
            }
            dir => dir?,
        };
        if !dir.is_dir() {
            let message = "it is a file; specify a directory";
            return Err(FsError::on(ErrorKind::NotADirectory, path, message));
        }
        if !dir.mount_point && self.has_real_directories(&dir).await? {
            let options = DeleteOptions::new().guards(guard_of(&dir));
            return match self.delete(path, options).await {
                Err(error) if error.kind() == ErrorKind::NotEmpty => Ok(()),
                deleted => deleted.map(drop),
            };
        }
        if dir.source.is_none() {
            self.reject_hidden_object(&dir, OpenedMount::directory_key, 1)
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
            let _ = self.revalidate(path, &[], DirectoryChecks::ALL).await;
        }
        executed
    }

    pub(crate) async fn confirm_absent(&self, path: &FsPath) -> Result<bool> {
        // Renaming a path to itself changes nothing. Before it reports that the path is missing,
        // it waits for the pending operations on its keys and has the store checked (P2, L3).
        let write_id = self.entropy.write_id();
        let build_command = |proofs| Command::Rename {
            from: path.clone(),
            to: path.clone(),
            replace: false,
            write_id,
            proofs,
            keep_parent: None,
            may_queue: false,
            guards: Vec::new(),
        };
        let is_write = |blocker: &PendingOn| matches!(blocker.pending_op, PendingOp::Intent(_));
        let commands = &self.commands;
        let renamed =
            commands.execute_with_wait_policy(is_write, SyncDepth::Entries, build_command);
        match renamed.await {
            Ok(renamed) => Ok(matches!(renamed.outcome, Outcome::Pending(_))),
            Err(error) if is_not_found(&error) => Ok(true),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn confirm_no_hidden_file(&self, dir: &FileStatus) -> Result<()> {
        if self.has_real_directories(dir).await? {
            return Ok(());
        }
        self.reject_hidden_object(dir, OpenedMount::file_key, 0)
            .await
    }

    /// Fails with `InvalidArgument` if the store has an object of at least `min_bytes` at the key that
    /// `key_of` returns for `dir`. The namespace cannot show such an object (U3).
    async fn reject_hidden_object(
        &self,
        dir: &FileStatus,
        key_of: fn(&OpenedMount, &FsPath) -> Result<UfsKey>,
        min_bytes: u64,
    ) -> Result<()> {
        let Some(mount) = dir.mount.filter(|_| !dir.mount_point) else {
            return Ok(());
        };
        let mounted = self.mounts.mounted_for_write(mount).await?;
        let key = key_of(&mounted, &dir.path)?;
        let object = mounted.ufs.head(&key).await;
        let object = object.map_err(|error| self.mounts.ufs_failed(&mounted, &dir.path, error))?;
        if object.is_none_or(|object| object.size < min_bytes) {
            return Ok(());
        }
        let message = format!(
            "the store has the object {key:?}, which is hidden by the directory of the same name; \
             delete it directly in the store"
        );
        Err(FsError::on(ErrorKind::InvalidArgument, &dir.path, message))
    }

    /// Removes the real directory `path` and its ancestors below `top`, while they are empty.
    pub(super) async fn prune_real_dirs(&self, path: &FsPath, top: &FsPath) -> Result<()> {
        let mut next = Some(path.clone());
        while let Some(path) = next.filter(|path| path.starts_with(top)) {
            cancellation::checkpoint()?;
            let page = self
                .metadata
                .page(&path, None, 1, Consistency::Linearizable);
            let is_removed = match page.await {
                Ok(page) if page.dir.mount.is_none() || page.dir.mount_point => Ok(false),
                Ok(page) if !page.entries.is_empty() => Ok(false),
                Ok(_) if path == *top => Ok(false),
                Ok(page) => self.prune_dir(&page.dir).await,
                Err(error) => Err(error),
            };
            match is_removed {
                Ok(false) => break,
                Err(error) if !is_not_found(&error) => return Err(error),
                _ => next = path.parent(),
            }
        }
        Ok(())
    }

    /// Ensures that a sync does not remove `dir`, which has no entries in the namespace.
    pub(super) async fn keep_dir(&self, dir: &FileStatus) -> Result<()> {
        if dir.source.is_none() {
            self.write_marker(&dir.path, CreateMode::Overwrite, &guard_of(dir))
                .await?;
        }
        Ok(())
    }

    /// Removes the real directory `dir`, which has no entries in the namespace, unless it has entries
    /// in the store or pending operations. Returns whether it was removed.
    async fn prune_dir(&self, dir: &FileStatus) -> Result<bool> {
        let build_command = |proofs| Command::Delete {
            path: dir.path.clone(),
            recursive: false,
            arustio_only: false,
            proofs,
            guards: guard_of(dir),
            keep_parent: None,
            version: None,
        };
        let commands = &self.commands;
        let deleted =
            commands.execute_with_wait_policy(|_| true, SyncDepth::FirstEntry, build_command);
        match deleted.await {
            Ok(ExecutedCommand {
                outcome: Outcome::Deleted { effects, .. },
                session,
                ..
            }) => self.effects.execute(effects, session).await.map(|()| true),
            Err(error) if !matches!(error.kind(), ErrorKind::NotEmpty | ErrorKind::Moved) => {
                Err(error)
            }
            // Another client is using the directory, or is pruning it.
            _ => Ok(false),
        }
    }

    pub(super) async fn has_real_directories(&self, dir: &FileStatus) -> Result<bool> {
        let Some(mount) = dir.mount else {
            return Ok(false);
        };
        let mounted = self.mounts.mounted(mount).await?;
        Ok(mounted.entry.spec.has_real_directories())
    }
}

pub(super) fn guard_of(dir: &FileStatus) -> Vec<Guard> {
    let path = dir.path.clone();
    let id = dir.id;
    vec![Guard { path, id }]
}
