//! Changes the mode, owner, group and modification time that the namespace records for an entry.
//!
//! A store that has modes gets a new mode first, so that it is not more public than the namespace.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::Freshness;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::unexpected;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{Command, FileStatus, Guard, Outcome};
use arustio_types::{ErrorKind, FsPath, ObjectVersion};

use super::commands::CommandRunner;
use crate::sync::lookup::PathLookup;

/// How often, and how many times, a change of mode checks whether a pending move has ended.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_MOVE_POLLS: usize = 600;

/// Changes the attributes of namespace entries.
#[derive(Debug)]
pub(crate) struct EntryAttributes {
    pub(super) lookup: Arc<PathLookup>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) commands: Arc<CommandRunner>,
}

impl EntryAttributes {
    /// Applies `change` to `path`, provided that it has the `expected` attributes.
    pub(crate) async fn set_attributes(
        &self,
        path: &FsPath,
        change: AttributeChange,
        expected: AttributeChange,
        guards: Vec<Guard>,
    ) -> Result<FileStatus> {
        // The path may exist in the store without having been synced yet.
        let status = self
            .lookup
            .stat_guarded(path, Freshness::Recent, &guards)
            .await?;
        // The command rejects the others.
        let is_expected = expected.mode.is_none_or(|mode| mode == status.mode);
        let stored = match change.mode.filter(|mode| *mode <= 0o7777 && is_expected) {
            Some(mode) => Box::pin(self.store_mode(status, mode, &guards)).await?,
            None => None,
        };
        let command = Command::SetAttributes {
            path: path.clone(),
            change,
            expected,
            stored: stored.map(Box::new),
            guards,
        };
        match self.commands.submit(command).await? {
            Outcome::AttributesSet(status) => Ok(status),
            other => Err(unexpected("changing attributes", &other)),
        }
    }

    /// Gives `mode` to the object of `status` if its store has modes, and returns its old and new version.
    async fn store_mode(
        &self,
        mut status: FileStatus,
        mode: u32,
        guards: &[Guard],
    ) -> Result<Option<[ObjectVersion; 2]>> {
        let path = &status.path.clone();
        let Some(mount) = status.mount.filter(|_| !status.is_link()) else {
            return Ok(None);
        };
        let opened = self.mounts.mounted(mount).await?;
        if !opened.entry.spec.has_modes() || opened.entry.spec.readonly {
            return Ok(None);
        }
        let mounted = self.mounts.mounted_for_write(mount).await?;
        let key = if status.is_dir() {
            mounted.directory_key(path)?
        } else {
            mounted.file_key(path)?
        };
        for _ in 0..MAX_MOVE_POLLS {
            // A pending move requires the version that the object has now.
            if status.source.is_none_or(|source| source.key == key) {
                let changed = mounted.ufs.set_mode(&key, mode, status.mode).await;
                return changed.map_err(|error| self.mounts.ufs_failed(&mounted, path, error));
            }
            tokio::time::sleep(MOVE_POLL_INTERVAL).await;
            status = self
                .lookup
                .stat_guarded(path, Freshness::Recent, guards)
                .await?;
        }
        let message = "its move has not reached the store yet; see `arustio fs pending`, and retry";
        Err(FsError::on(ErrorKind::Unavailable, path, message))
    }

    /// Sets any of the `requested` attributes that a newly written file lacks, and returns its
    /// status. A commit ignores invalid attributes, because its file must appear in any case. The
    /// second command reports why they are invalid.
    pub(crate) async fn ensure_attributes(
        &self,
        status: FileStatus,
        requested: AttributeChange,
    ) -> Result<FileStatus> {
        let missing = AttributeChange {
            mode: requested.mode.filter(|mode| *mode != status.mode),
            owner: requested.owner.filter(|owner| *owner != status.owner),
            group: requested.group.filter(|group| *group != status.group),
            modified: requested.modified.filter(|at| *at != status.modified),
        };
        if missing == AttributeChange::default() {
            return Ok(status);
        }
        let guard = status.guard();
        match self
            .set_attributes(
                &status.path,
                missing,
                AttributeChange::default(),
                vec![guard],
            )
            .await
        {
            // Another client has moved or replaced the file, but it was created.
            Err(error) if error.kind() == ErrorKind::Moved => Ok(status),
            changed => changed.map_err(FsError::after_change_applied),
        }
    }
}
