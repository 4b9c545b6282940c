//! The checks that precede a change of existing objects.
//!
//! A command decides from the namespace alone, so these first update it from the store, and reject
//! what the store would not execute.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::Freshness;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::store_retry::SMALL_REQUEST_DEADLINE;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::command::{PendingOn, PendingOp, RenameArgs};
use arustio_types::meta::query::Page;
use arustio_types::meta::{Command, Consistency, FileStatus, Guard, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath, MountId, UfsKey};
use arustio_ufs::probe::check_delete_permission;

use super::commands::CommandRunner;
use crate::sync::entry::{EntrySync, SyncOutcome};
use crate::sync::listing::{DirSync, SyncDepth};
use crate::sync::lookup::PathLookup;

/// The number of known entries above which a directory is assumed not to become empty through
/// concurrent deletes.
const MIN_KNOWN_SIBLINGS: usize = 64;

/// Whether a path exists, after it was revalidated against the store.
#[derive(Debug)]
pub(super) enum Presence {
    Present(Box<FileStatus>),
    Missing,
    /// The namespace had a directory at the path, but the store no longer does: a directory without
    /// a marker disappears with its last object. Deleting it counts as a success.
    WasDirectory,
}

/// Which directories [`PreflightChecks::revalidate`] looks for in the store. Each takes a `LIST`.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirectoryChecks {
    /// A directory that the namespace has at the path.
    pub(super) known: bool,
    /// A new directory that hides the file that the namespace has at the path.
    pub(super) hiding: bool,
}

impl DirectoryChecks {
    pub(super) const ALL: Self = Self {
        known: true,
        hiding: true,
    };
}

/// Checks a path in the store before it is deleted, renamed or rewritten.
#[derive(Debug)]
pub(crate) struct PreflightChecks {
    pub(super) lookup: Arc<PathLookup>,
    pub(super) commands: Arc<CommandRunner>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) dir_sync: Arc<DirSync>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) entropy: Arc<Entropy>,
}

impl PreflightChecks {
    /// Refreshes the metadata of `path` from the store before a delete or rename, and returns
    /// whether the path exists. A delete or rename affects only the object version that the
    /// namespace has recorded. Without this refresh, a newer object would stay in the store and
    /// reappear at the old path.
    ///
    /// A missing path is not an error here. The delete or rename command rejects a missing path
    /// itself, unless an intent or effect is pending on that path.
    pub(super) async fn revalidate(
        &self,
        path: &FsPath,
        guards: &[Guard],
        checks: DirectoryChecks,
    ) -> Result<Presence> {
        let mut directory = None;
        match self.metadata.query_stat_guarded(path, guards).await {
            Ok(QueryResponse::Status(status)) if status.is_dir() && !checks.known => {
                return Ok(Presence::Present(Box::new(status)));
            }
            Ok(QueryResponse::Status(status)) => {
                let outcome = if status.is_dir() || checks.hiding {
                    self.entry_sync.check_version(&status).await
                } else {
                    self.entry_sync.check_object(&status).await
                };
                if outcome.map_err(|error| error.unguarded(guards))? == SyncOutcome::Unchanged {
                    return Ok(Presence::Present(Box::new(status)));
                }
                directory = status.is_dir().then_some(status.inode);
            }
            // Another query would double the wait for an unavailable server.
            Err(error) if error.kind() != ErrorKind::NotADirectory => return Err(error),
            Ok(_) | Err(_) => {}
        }
        match self
            .lookup
            .stat_guarded(path, Freshness::Refresh, guards)
            .await
        {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => return result.map(|status| Presence::Present(Box::new(status))),
        }
        let Some(directory) = directory else {
            return Ok(Presence::Missing);
        };
        // A directory that another client renamed still exists, so deleting it has not succeeded.
        match self.metadata.locate(directory).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Presence::WasDirectory),
            located => located.map(|_| Presence::Missing),
        }
    }

    /// Fails a delete or rename of `path` before it changes anything, if the store denies all
    /// deletes. Sends a request only if the mount's probe was denied, because the permission may
    /// have been granted since then, or to this client's credentials.
    pub(super) async fn check_delete_permission(
        &self,
        mount: MountId,
        path: &FsPath,
    ) -> Result<()> {
        let mounted = self.mounts.mounted(mount).await?;
        let spec = &mounted.entry.spec;
        if !spec.capabilities.delete_denied || spec.readonly {
            return Ok(());
        }
        let mounted = self.mounts.mounted_for_write(mount).await?;
        let random = self.entropy.write_id().get();
        let checked = check_delete_permission(&*mounted.ufs, random, SMALL_REQUEST_DEADLINE);
        checked.await.map_err(|error| {
            let cause = self.mounts.store_failed(&mounted, error);
            let message = format!(
                "nothing was changed, because the credentials cannot delete objects: {}",
                cause.message()
            );
            FsError::on(cause.kind(), path, message)
        })
    }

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
                let listed = self.dir_sync.prove_dir(&parent, SyncDepth::FirstEntry);
                if let Err(error) = listed.await {
                    tracing::debug!(%error, %parent, "failed to list the parent directory");
                }
                return;
            }
        }
    }

    /// Returns whether `path` is missing once its pending deletes and moves are complete.
    pub(crate) async fn confirm_absent(&self, path: &FsPath) -> Result<bool> {
        // Renaming a path to itself changes nothing. Before it reports that the path is missing,
        // it waits for the pending operations on its keys and has the store checked.
        let write_id = self.entropy.write_id();
        let build_command = |proofs| {
            Command::Rename(RenameArgs {
                from: path.clone(),
                to: path.clone(),
                replace: false,
                write_id,
                proofs,
                keep_parent: None,
                may_queue: false,
                guards: Vec::new(),
            })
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

    /// Fails with `InvalidArgument` if the directory `dir` hides an object of the same name.
    pub(crate) async fn confirm_no_hidden_file(&self, dir: &FileStatus) -> Result<()> {
        if self.mounts.has_real_directories(dir).await? {
            return Ok(());
        }
        self.reject_hidden_object(dir, OpenedMount::file_key, 0)
            .await
    }

    /// Fails with `InvalidArgument` if the store has an object of at least `min_bytes` at the key
    /// that `key_of` returns for `dir`. The namespace cannot show such an object.
    pub(super) async fn reject_hidden_object(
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
}
