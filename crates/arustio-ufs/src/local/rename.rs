//! Atomic rename of a file, in constant time regardless of its size.
//!
//! No data is copied and no extra space is needed. The file is tagged with the move's write ID
//! before it is renamed. Recovery after a crash therefore either finds the ID at the target and
//! knows that the file is not an external writer's, or finds it at the source and knows that the
//! move caused the ctime change. A symbolic link or a file without write permission cannot be
//! tagged, and is recognized by its inode.

use arustio_types::UfsKey;
use rustix::fs::{Access, AtFlags};
use rustix::io::Errno;

use super::commit::lock_commits;
use super::permissions::{create_parents_like, keep_permissions_in_rename};
use super::tree::{LocalPath, Tree, rename_noreplace};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::ufs::{UfsRenameOptions, WriteMode, Written};

pub(super) fn rename(
    tree: &Tree,
    source: &UfsKey,
    target: &UfsKey,
    options: &UfsRenameOptions,
    deadline_timer: DeadlineTimer,
) -> Result<Written> {
    let (LocalPath::File(from), LocalPath::File(to)) =
        (tree.resolve_key(source)?, tree.resolve_key(target)?)
    else {
        return Err(UfsError::Unsupported {
            at: tree.location(source),
            what: "renaming a directory atomically",
            instead: "create the new directory and delete the old one when it is empty",
        });
    };
    let stale = || UfsError::Stale {
        at: tree.location(source),
    };
    let to_error = |error: Errno| tree.io_error(target, error.into());
    let commit_lock = lock_commits(tree, source)?;
    deadline_timer.check(tree.location(source))?;
    let (file, entry) = tree.open_object(source)?.ok_or_else(stale)?;
    let required = &options.source_version;
    let has_our_write_id = entry.write_id == Some(options.write_id);
    let is_unchanged = entry.version == *required
        || (has_our_write_id && entry.version.is_same_local_file(required));
    if !is_unchanged && !entry.version.matches_despite_links(required) {
        return Err(stale());
    }
    let (old_dir, old_name) = tree.open_parent(&from, false).map_err(to_error)?;
    create_parents_like(tree, &from, &to).map_err(to_error)?;
    let (new_dir, new_name) = tree.open_parent(&to, true).map_err(to_error)?;
    if let WriteMode::ReplaceIf(version) = &options.mode
        && !tree.has_version(target, &new_dir, new_name, version)?
    {
        return Err(UfsError::Conflict {
            at: tree.location(target),
        });
    }
    let existing = tree.current_version(target, &new_dir, new_name)?;
    // If the file system ignores case, both paths can be one entry. The caller deletes the old path
    // after the rename, which would then delete the file.
    if from != to
        && existing.as_ref() == Some(&entry.version)
        && (!entry.version.has_hard_links() || from.to_lowercase() == to.to_lowercase())
    {
        return Err(UfsError::InvalidArgument {
            at: tree.location(target),
            what: "both paths refer to the same file; rename it to a third name first".to_owned(),
        });
    }
    if options.mode == WriteMode::CreateOnly && existing.is_some() {
        return Err(UfsError::AlreadyExists {
            at: tree.location(target),
        });
    }
    // Tagging changes the file's version, which breaks its readers if the rename then fails.
    for (key, dir) in [(source, &old_dir), (target, &new_dir)] {
        let access = rustix::fs::accessat(dir, ".", Access::WRITE_OK, AtFlags::EACCESS);
        if let Err(error @ (Errno::ACCESS | Errno::ROFS)) = access {
            return Err(tree.io_error(key, error.into()));
        }
    }
    let tag = |file| tree.set_write_id(source, file, options.write_id);
    match file.as_ref().map_or(Ok(()), tag) {
        // Renaming needs no write permission on the file, so a failure to tag it is not an error.
        Ok(()) | Err(UfsError::PermissionDenied { .. }) => {}
        Err(error) => return Err(error),
    }
    // Editors replace a file by renaming a new one over it, and cannot copy its group or ACL.
    if let Some(file) = &file
        && existing.is_some()
        && entry.write_id.is_some()
        && !entry.version.has_hard_links()
    {
        keep_permissions_in_rename(&new_dir, new_name, file).map_err(to_error)?;
    }
    let renamed = match options.mode {
        WriteMode::CreateOnly => rename_noreplace(tree, &old_dir, old_name, &new_dir, new_name),
        WriteMode::Replace | WriteMode::ReplaceIf(_) => {
            rustix::fs::renameat(&old_dir, old_name, &new_dir, new_name)
        }
    };
    renamed.map_err(to_error)?;
    let version = match &file {
        // Only a hard link explains the ctime, so the data may have changed too. With the outdated
        // version, the next sync discards what is cached.
        Some(_) if !is_unchanged => None,
        Some(file) => Some(tree.version_of_file(target, file)?),
        None => (tree.current_version(target, &new_dir, new_name)?)
            .filter(|found| found.is_same_local_file(required)),
    };
    // Release the lock before `fsync`, so that other commits proceed and the file system can batch
    // the syncs.
    drop(commit_lock);
    for dir in [&new_dir, &old_dir] {
        rustix::fs::fsync(dir).map_err(to_error)?;
    }
    Ok(Written::acknowledged(
        version.unwrap_or_else(|| required.clone()),
    ))
}
