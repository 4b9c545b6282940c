//! Fetches what a [written file](crate::file) needs in order to decide a conflict.

use std::ops::Range;
use std::sync::Arc;

use arustio_client::{ErrorKind, FsError, OpenOptions};
use arustio_types::Timestamp;
use arustio_types::meta::FileStatus;
use arustio_types::meta::command::AttributeChange;
use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::time::Instant;

use super::Publisher;
use crate::attributes::{Attributes, permissions_of};
use crate::contents::is_gone;
use crate::errno::{disk_error, disk_full};
use crate::file::{Conflict, Origin, Resolution, Rights, WriteMode, Writer};
use crate::inode::{Entry, Inode};
use crate::staging::{Change, Staging};

/// Returns whether `error` means that the base version is no longer the current one.
pub(super) fn is_conflict(error: &FsError) -> bool {
    is_gone(error)
        || !error.is_busy()
            && matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::Conflict)
}

impl Publisher {
    /// Fails if a publish that was `requested` at that time would replace the file of the job that has
    /// succeeded its writer.
    pub(super) async fn check_successor(
        &self,
        staging: &Staging,
        requested: Timestamp,
    ) -> Result<(), FsError> {
        let Some(successor) = staging.state().successor(requested) else {
            return Ok(());
        };
        let store_now = if successor.version.is_written_directly() {
            self.namespace
                .support
                .store_time(&successor.version)
                .await?
        } else {
            None
        };
        successor.check(store_now, self.namespace.host.now())
    }

    /// Fetches the file's current version after its commit failed with `error`, updates `staging`
    /// for that version, and returns how to continue.
    pub(super) async fn resolve(
        &self,
        inode: &Inode,
        entry: &Entry,
        staging: &Staging,
        error: &FsError,
    ) -> Result<Resolution, FsError> {
        let newest = self.namespace.stat(entry, is_gone(error)).await?;
        let has_writers = inode.io().writers > 0;
        let conflict = Conflict {
            newest: newest.map(Arc::new),
            id: inode.id(),
            was_stored: inode.version().is_some(),
            has_writers,
            is_replaced: self.writers.is_replaced(),
            now: self.namespace.host.now(),
        };
        let in_doubt = staging.state().conflict_found(&conflict)?;
        let Some(newest) = &conflict.newest else {
            return staging.resolve(conflict, Rights::Owner);
        };
        if let Some(range) = in_doubt {
            let mut offset = range.start;
            let compare = |stored: Bytes| {
                let local = staging.read_for_upload(offset, stored.len() as u64);
                let is_equal = local.map_err(disk_error)? == stored;
                offset += u64::from(is_equal) * stored.len() as u64;
                Ok(is_equal)
            };
            self.read_while(newest, range.clone(), compare).await?;
            if offset < range.end {
                staging.state().attempts_ruled_out();
            }
        }
        let rights = self.rights_to(inode, staging, newest);
        let appends = staging.state().later_appends(&conflict, rights);
        if let Some(range) = appends {
            let writer = Writer {
                mode: WriteMode::Append,
                origin: Origin::Merge,
                is_outdated: false,
                now: newest.modified,
                at: Instant::now(),
            };
            let append = |bytes: Bytes| match staging.apply(Change::Write(0, &bytes), writer) {
                Ok(_) => Ok(true),
                Err(_) => Err(disk_full()),
            };
            self.read_while(newest, range, append).await?;
        }
        staging.resolve(conflict, rights)
    }

    /// Passes `range` of `version` to `consume` for as long as that returns `true`.
    async fn read_while(
        &self,
        version: &Arc<FileStatus>,
        range: Range<u64>,
        mut consume: impl FnMut(Bytes) -> Result<bool, FsError>,
    ) -> Result<(), FsError> {
        let options = OpenOptions::new().version(Arc::clone(version));
        let reader = self.namespace.fs.open_with(&version.path, options).await?;
        let mut stream = reader.stream(range.start..range.end.min(version.size));
        while let Some(bytes) = stream.try_next().await?
            && consume(bytes)?
        {}
        Ok(())
    }

    /// Returns the access that all processes using `inode` have to `other`, a file that now exists
    /// at the same path. The mount must check this itself, because the kernel has only checked
    /// their access to the file that they opened.
    fn rights_to(&self, inode: &Inode, staging: &Staging, other: &FileStatus) -> Rights {
        let permissions = Attributes::of(other, &self.inodes.owners).permissions;
        let is_different = permissions != inode.attributes().permissions;
        let (stored, exposes_other) = {
            let state = staging.state();
            (state.stored_inode(), state.may_adopt())
        };
        // As on a local disk, an open file stays accessible after a `chmod`.
        let is_same = inode.id() == other.id && stored == Some(other.inode);
        let mut io = inode.io();
        if !is_same && !io.grants.iter().all(|g| g.is_allowed_by(permissions)) {
            return Rights::None;
        }
        if !is_same && exposes_other {
            io.verifies_access |= is_different;
            io.base_permissions = Some(permissions);
        }
        if io.grants.iter().all(|grant| grant.owns(permissions)) {
            Rights::Owner
        } else {
            Rights::Open
        }
    }

    /// Applies the pending attributes, such as the time from `touch`, to a version that is already stored.
    pub(super) async fn adopt(
        &self,
        entry: &Entry,
        staging: &Staging,
        status: &FileStatus,
    ) -> Result<FileStatus, FsError> {
        let pending = staging.state().pending().clone();
        if pending == AttributeChange::default() {
            return Ok(status.clone());
        }
        let expected = permissions_of(status);
        let update = self
            .namespace
            .update_file(entry, status.id, &pending, &expected);
        match update.await {
            // The local contents have the size of `status`, whatever was appended since.
            Ok(updated) if updated.size == status.size => Ok(updated),
            Err(error) if !is_conflict(&error) && error.kind() != ErrorKind::Moved => Err(error),
            _ => Ok(status.clone()),
        }
    }
}
