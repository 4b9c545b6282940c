//! Decides what a publish does when its base version is no longer the current one.

use std::sync::Arc;

use arustio_client::{ErrorKind, FsError};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, mode_without_privileges};

use crate::attributes::{GROUP_AND_OTHER_BITS, Kind, overlay, permissions_of};
use crate::contents::is_gone;
use crate::staging::state::WriteMode;
use crate::staging::{Record, Staging};

/// What to do after an attempt to upload and commit a file has failed, based on the file's current
/// version in the namespace.
#[derive(Debug)]
pub(super) enum Resolution {
    /// The namespace still has the version that the local changes are based on. Retry the upload
    /// after a backoff.
    Unchanged,
    /// An earlier attempt whose outcome was unknown turns out to have committed these contents.
    Committed(Arc<FileStatus>),
    /// Another host has created the file and this mount wrote nothing to it, so that host's version
    /// is used as it is.
    Adopted(Arc<FileStatus>),
    /// Another host changed the file, and the local appends were moved to the end of its version.
    /// Retry the upload.
    Rebased,
    /// Another host changed the file, and the local contents will replace its version. Retry the
    /// upload.
    Replacing,
}

/// The access that the processes using a locally written file have to another file that has
/// replaced it at the same path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rights {
    None,
    /// All processes that use the local file have the same read or write access to the file that
    /// replaced it.
    Open,
    /// All processes that use the local file may open the file that replaced it, and may also
    /// change that file's mode and times.
    Owner,
}

/// Decides how a failed upload continues, given `newest`, the current version at the file's name
/// (`None` if there is none), and updates `staging` for it. `rights` is what the file's users may
/// do with `newest`. Fails if the conflict cannot be resolved.
pub(super) fn resolve(
    staging: &Staging,
    newest: Option<Arc<FileStatus>>,
    rights: Rights,
) -> Result<Resolution, FsError> {
    let mut record = staging.record();
    if let Some(newest) = &newest {
        record.update_permissions(newest);
    }
    if is_same_version(record.base.as_deref(), newest.as_deref()) {
        // The object may have moved.
        record.base = newest;
        return Ok(Resolution::Unchanged);
    }
    if let Some(newest) = &newest
        && let Some(resolution) = resolve_own_attempt(&mut record, newest)
    {
        return Ok(resolution);
    }
    let state = &record.state;
    let is_regular = newest.as_deref().is_none_or(|n| Kind::of(n) == Kind::File);
    let may_access = rights != Rights::None;
    if let Some(newest) = &newest
        && state.is_tentative_truncation()
        && is_regular
        && may_access
    {
        rebase_attributes(&mut record, Some(newest), true, rights)?;
        record.state.prefix_stored(0);
        drop(record);
        staging.rebase(Some(Arc::clone(newest)));
        return Ok(Resolution::Adopted(Arc::clone(newest)));
    }
    match state.mode() {
        WriteMode::Append if !record.in_doubt.is_empty() => Err(append_in_doubt()),
        WriteMode::Append if is_regular && may_access && !state.is_released() => {
            let is_empty = state.publish_size() == state.base_size();
            let has_no_appends = state.size() == state.base_size();
            rebase_attributes(&mut record, newest.as_deref(), has_no_appends, rights)?;
            drop(record);
            staging.rebase(newest.clone());
            Ok(newest
                .filter(|_| is_empty)
                .map_or(Resolution::Rebased, Resolution::Adopted))
        }
        WriteMode::Replace if is_regular && may_access && state.local_from() == 0 => {
            keep_own_permissions(&mut record, newest.as_deref());
            record
                .state
                .base_replaced(newest.as_ref().map_or(0, |n| n.size));
            record.has_successor = newest.is_some();
            record.base = newest;
            Ok(Resolution::Replacing)
        }
        _ => Err(changed_elsewhere()),
    }
}

/// Returns whether `error` means that the version on which the local changes are based is no longer
/// the current one.
pub(super) fn is_conflict(error: &FsError) -> bool {
    is_gone(error)
        || !error.is_busy()
            && matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::Conflict)
}

pub(super) fn changed_elsewhere() -> FsError {
    let message = "another client has created, changed, renamed or deleted the file since it was \
                   opened; open it again";
    FsError::new(ErrorKind::Conflict, message)
}

pub(super) fn append_in_doubt() -> FsError {
    let message = "the outcome of an earlier attempt is unknown, so appending again could duplicate \
                   the data; check the file's contents";
    FsError::new(ErrorKind::Internal, message)
}

fn is_same_file(record: &Record, newest: Option<&FileStatus>) -> bool {
    let versions = record.base.as_deref().zip(newest);
    versions.is_some_and(|(base, newest)| base.inode == newest.inode)
}

fn is_same_version(base: Option<&FileStatus>, newest: Option<&FileStatus>) -> bool {
    match (base, newest) {
        (None, None) => true,
        // An object gets a new content id when a failed delete restores its name.
        (Some(base), Some(newest)) => {
            base.content_id() == newest.content_id()
                || base.source.is_some() && base.source == newest.source
        }
        _ => false,
    }
}

/// Checks whether the stored version `newest` came from an earlier commit attempt of this file
/// whose outcome was unknown. If so, returns how to continue. The check compares content ids: each
/// attempt has a random one, which recovery assigns only to the object that the attempt wrote.
fn resolve_own_attempt(record: &mut Record, newest: &Arc<FileStatus>) -> Option<Resolution> {
    let mut attempts = record.in_doubt.iter();
    let attempt = *attempts.find(|attempt| Some(attempt.content) == newest.content_id())?;
    let state = &mut record.state;
    let is_append = state.mode() == WriteMode::Append;
    if attempt.size == state.publish_size()
        && (is_append || attempt.generation == state.generation())
    {
        return Some(Resolution::Committed(Arc::clone(newest)));
    }
    if is_append && attempt.size > state.publish_size() {
        state.extend_publish(attempt.size);
        return Some(Resolution::Committed(Arc::clone(newest)));
    }
    if is_append {
        state.prefix_stored(attempt.size)
    } else {
        state.base_replaced(attempt.size)
    }
    record.base = Some(Arc::clone(newest));
    record.has_successor = false;
    record.in_doubt.clear();
    Some(Resolution::Replacing)
}

/// If the stored file was deleted or replaced by another file, adds its mode and owner to the
/// pending attributes, so that the next commit preserves them.
fn keep_own_permissions(record: &mut Record, newest: Option<&FileStatus>) {
    if let Some(base) = &record.base
        && newest.is_none_or(|newest| newest.inode != base.inode)
    {
        let own = AttributeChange {
            mode: Some(mode_without_privileges(base.mode)),
            ..permissions_of(base)
        };
        record.pending = overlay(record.pending.clone(), own);
    }
}

/// Adjusts the pending attributes when local appends are moved to the end of `newest`, which may be
/// a different file. That file keeps its mode and owner. However, if only the owner could access
/// the appended data, the file's group and other permission bits are cleared. Fails if the writers
/// are not allowed to change that mode.
fn rebase_attributes(
    record: &mut Record,
    newest: Option<&FileStatus>,
    is_empty: bool,
    rights: Rights,
) -> Result<(), FsError> {
    if is_same_file(record, newest) {
        return Ok(());
    }
    let Some(newest) = newest else {
        keep_own_permissions(record, None);
        return Ok(());
    };
    let is_private = |mode: u32| mode & GROUP_AND_OTHER_BITS == 0;
    let own_mode = record.pending.mode.or(record.base.as_ref().map(|b| b.mode));
    let must_narrow = !is_empty && own_mode.is_some_and(is_private) && !is_private(newest.mode);
    if must_narrow && rights != Rights::Owner {
        return Err(changed_elsewhere());
    }
    record.pending = AttributeChange {
        mode: must_narrow.then_some(mode_without_privileges(newest.mode) & !GROUP_AND_OTHER_BITS),
        modified: record.pending.modified.filter(|_| rights == Rights::Owner),
        ..AttributeChange::default()
    };
    Ok(())
}
