//! Changes the mode, owner, group and modification time that the namespace records for an entry.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::Freshness;
use arustio_meta_client::unexpected;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{Command, FileStatus, Guard, Outcome};
use arustio_types::{ErrorKind, FsPath};

use super::commands::CommandRunner;
use crate::sync::lookup::PathLookup;

/// Changes the attributes of namespace entries.
#[derive(Debug)]
pub(crate) struct EntryAttributes {
    pub(super) lookup: Arc<PathLookup>,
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
        self.lookup
            .stat_guarded(path, Freshness::Recent, &guards)
            .await?;
        let command = Command::SetAttributes {
            path: path.clone(),
            change,
            expected,
            guards,
        };
        match self.commands.submit(command).await? {
            Outcome::AttributesSet(status) => Ok(status),
            other => Err(unexpected("changing attributes", &other)),
        }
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
