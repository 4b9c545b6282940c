//! Restores the entries of a delete or rename that the store has rejected (U4, ADR 0075).
//!
//! A store has no modes or owners, so a sync would make a private file readable. The command that
//! undoes an effect therefore links the entry again from its [`undo_record`], before any sync can
//! find the object.
//!
//! Users may have changed permissions while the entry was invisible, so a restored entry can lose
//! group and other permissions. It never gains any.

use arustio_types::meta::command::Rejection;
use arustio_types::{ErrorKind, FsPath, InodeId, Source, UfsKey};

use super::resolve::{self, MountContext, Resolution, ResolvedPath};
use super::txn::{Context, Read, Step, Txn};
use super::undo_record::{self, restriction};
use super::{dentry, directory, effect, inode};
use crate::engine::record::{
    Ancestors, FileRecord, InodeRecord, Loaded, Marker, SavedDir, SavedEntry,
};

/// The permission bits of an entry's group and of all other users.
const GROUP_AND_OTHER: u32 = 0o077;
/// Those of [`GROUP_AND_OTHER`] that allow writing.
const WRITE: u32 = 0o022;
const STICKY: u32 = 0o1000;
/// The setuid and setgid bits.
const SET_IDS: u32 = 0o6000;

/// The owners who can access every file of a FUSE mount: root, and the user who mounted it, to whom
/// entries without an owner belong.
const PRIVILEGED_OWNERS: [&str; 3] = ["", "root", "0"];

/// Returns the bits of [`GROUP_AND_OTHER`] that an entry of `group` can have without allowing more
/// than an entry with `limit_mode` and `limit_group` does.
fn allowed_bits(group: &str, limit_mode: u32, limit_group: &str) -> u32 {
    if group == limit_group {
        return limit_mode & GROUP_AND_OTHER;
    }
    let common = limit_mode >> 3 & limit_mode & 0o7;
    common << 3 | common
}

/// Returns `mode` with the restrictions that the inode `renamed` has gained at its new path since it
/// was saved with `mode` and `group`. If it no longer exists, those are unknown, so only the owner's
/// permissions remain.
fn limit_to_current(txn: &Txn<'_>, renamed: Option<InodeId>, mode: u32, group: &str) -> Read<u32> {
    let Some(id) = renamed else { return Ok(mode) };
    let Some(inode) = txn.inode(id)? else {
        return Ok(mode & !(GROUP_AND_OTHER | SET_IDS));
    };
    let current = inode.attributes();
    let allowed = allowed_bits(group, current.mode, &current.group) | current.mode & SET_IDS;
    Ok(mode & (allowed | !(GROUP_AND_OTHER | SET_IDS)) | current.mode & STICKY)
}

/// Returns the directory at `depth` as it was saved, or `None` if it has not left the namespace.
fn saved_dir(saved: &SavedEntry, depth: usize) -> Option<SavedDir> {
    let index = (depth as u64).checked_sub(saved.ancestors.count)?;
    saved.dirs.first()?;
    let dir = usize::try_from(index)
        .ok()
        .and_then(|index| saved.dirs.get(index));
    // If the path was too deep to save, allow only the privileged owners.
    let private = || SavedDir {
        mode: 0o700,
        ..SavedDir::default()
    };
    Some(dir.cloned().unwrap_or_else(private))
}

/// Returns the permissions with which the directory at `depth` is restored, or `None` if it has not
/// left the namespace.
fn restored_dir(txn: &Txn<'_>, saved: &SavedEntry, depth: usize) -> Read<Option<SavedDir>> {
    let Some(mut dir) = saved_dir(saved, depth) else {
        return Ok(None);
    };
    dir.mode = limit_to_current(txn, dir.inode.map(InodeId::new), dir.mode, &dir.group)?;
    Ok(Some(dir))
}

/// Returns a mask for the modes of the entries that are restored at and above `path`. It removes the
/// group and other permissions if a directory that protected `path` has other permissions now.
fn mode_mask(txn: &Txn<'_>, path: &FsPath, saved: &SavedEntry) -> Read<u32> {
    let current = undo_record::dirs_above(txn, path)?;
    let count = usize::try_from(saved.ancestors.count).unwrap_or(usize::MAX);
    let digest = undo_record::digest(current.get(..count).unwrap_or(&current));
    let mut has_changed = ![0, digest].contains(&saved.ancestors.digest);
    for (depth, dir) in current.iter().enumerate() {
        if let Some(before) = restored_dir(txn, saved, depth)? {
            has_changed |= ![None, restriction(dir)].contains(&restriction(&before));
        }
    }
    Ok(if has_changed { !GROUP_AND_OTHER } else { !0 })
}

/// Rejects restoring `path` if one of its saved directories has been created again, and allows a user
/// to delete or replace entries who could not do that in the original.
pub(crate) fn check_recreated_dirs(txn: &Txn<'_>, path: &FsPath, saved: &SavedEntry) -> Step<()> {
    let mut paths: Vec<FsPath> = std::iter::successors(path.parent(), FsPath::parent).collect();
    paths.reverse();
    let current = undo_record::dirs_above(txn, path)?;
    for (depth, (dir, dir_path)) in current.iter().zip(paths).enumerate() {
        if saved_dir(saved, depth).is_some_and(|before| has_new_writers(dir, &before)) {
            // Untrusted users choose these names, so they must not be part of a suggested command.
            let message = format!(
                "the directory {dir_path} has been created again, and another user could replace \
                 files that return into it; use `arustio fs chown` to make root its owner and \
                 `arustio fs chmod` to let only root write to it, and then run `arustio fs pending \
                 --undo PATH`"
            );
            return Err(Rejection::on(ErrorKind::PermissionDenied, path, message).into());
        }
    }
    Ok(())
}

/// Returns `true` if a user can delete entries of `current` who could not delete those of `before`.
fn has_new_writers(current: &SavedDir, before: &SavedDir) -> bool {
    let allowed = match before.mode & !current.mode & STICKY {
        0 => allowed_bits(&current.group, before.mode, &before.group),
        _ => 0,
    };
    let is_trusted = current.owner == before.owner || PRIVILEGED_OWNERS.contains(&&*current.owner);
    !is_trusted || current.mode & WRITE & !allowed != 0
}

/// Returns the directory at `path`. Creates it and its missing ancestors with the permissions in
/// `saved`, limited by `mask`. Returns `None` if a file is in the way.
fn restore_dirs(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    saved: &SavedEntry,
    mask: u32,
) -> Read<Option<ResolvedPath>> {
    let missing = match resolve::find(txn, path)? {
        Resolution::Exists(resolved) if resolved.dir().is_some() => return Ok(Some(resolved)),
        Resolution::Exists(_) | Resolution::Blocked(_) => return Ok(None),
        Resolution::MissingPath(missing) => missing,
    };
    let count = missing.names.len();
    let mut created = directory::create_missing(txn, ctx, &missing, count, &Loaded::None)?;
    for dir in &created {
        if let Some(before) = restored_dir(txn, saved, dir.path.depth())? {
            let mut inode = txn.linked_inode(dir.id)?;
            let attributes = inode.attributes_mut();
            attributes.mode = before.mode & mask;
            (attributes.owner, attributes.group) = (before.owner, before.group);
            txn.put_inode(dir.id, &inode);
        }
    }
    Ok(created.pop())
}

/// Adds the file or directory whose object is `source` to the namespace again, as a new inode. Does
/// nothing if the object is a file that `saved` does not have, or if its path is taken.
pub(crate) fn restore_object(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    source: &Source,
    saved: &SavedEntry,
) -> Read<()> {
    let Some(path) = mount_ctx.path_of(&source.key) else {
        return Ok(());
    };
    if source.key.as_str().ends_with('/') {
        return restore_marker(txn, ctx, &path, source, saved);
    }
    let Some(mut file) = saved.file.clone() else {
        return Ok(());
    };
    // The source of a rename must not share its IDs with the copy.
    (file.content, file.block_size, file.id) = (None, None, None);
    let id = txn.next_inode()?;
    link_file(txn, ctx, &path, source, id, file, saved).map(drop)
}

/// Where a deleted or renamed tree was before it left its path.
#[derive(Clone, Copy)]
pub(crate) struct TreeOrigin<'a> {
    /// The key prefix of the tree's objects.
    pub(crate) prefix: &'a UfsKey,
    pub(crate) ancestors: Ancestors,
}

/// Restores a copy of the inode `id` at the path of its object. It is at the path `relative` in the
/// deleted or renamed tree that was at `origin`.
pub(crate) fn restore_from_tree(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    origin: TreeOrigin<'_>,
    id: InodeId,
    parent: Option<InodeId>,
    relative: &str,
) -> Read<()> {
    let inode = txn.linked_inode(id)?;
    if let Some(source) = effect::detached_source(&inode, origin.prefix, relative)
        && let Some(path) = mount_ctx.path_of(&source.key)
    {
        let saved = undo_record::save(txn, id, &inode, parent, &path, origin.ancestors)?;
        restore_object(txn, ctx, mount_ctx, &source, &saved)?;
    }
    Ok(())
}

/// Records `source` as the marker (the object that represents a directory) of the directory `path`,
/// which is created if necessary.
pub(crate) fn restore_marker(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    source: &Source,
    saved: &SavedEntry,
) -> Read<()> {
    let mask = mode_mask(txn, path, saved)?;
    if let Some(resolved) = restore_dirs(txn, ctx, path, saved, mask)? {
        let mut dir = dentry::dir_record(txn, resolved.id)?;
        dir.marker = Some(Marker {
            version: source.version.clone(),
            key: resolved.key_to_record(path, &source.key),
        });
        txn.put_inode(resolved.id, &InodeRecord::Dir(dir));
    }
    Ok(())
}

/// Links `file` as inode `id` at `path`, with the object `source` and the permissions in `saved`,
/// and restores its directories.
/// Returns `false` if the path is taken, which the effect on its key normally prevents.
pub(crate) fn link_file(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    source: &Source,
    id: InodeId,
    mut file: FileRecord,
    saved: &SavedEntry,
) -> Read<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.name()) else {
        return Ok(false);
    };
    let mask = mode_mask(txn, path, saved)?;
    let Some(parent) = restore_dirs(txn, ctx, &parent, saved, mask)? else {
        return Ok(false);
    };
    if txn.dentry(parent.id, name)?.is_some() {
        return Ok(false);
    }
    file.key = parent.key_to_record(path, &source.key);
    file.version = Some(source.version.clone());
    let attributes = &mut file.attributes;
    if let Some(before) = saved.file.as_ref().map(|file| file.attributes.clone()) {
        attributes.mode = limit_to_current(txn, saved.renamed, before.mode, &before.group)?;
        (attributes.owner, attributes.group) = (before.owner, before.group);
    }
    attributes.mode &= mask;
    inode::advance_ctime(attributes, ctx.now);
    let inode = InodeRecord::File(file);
    dentry::link(txn, parent.id, name, id, &inode, ctx.log_index)?;
    dentry::entries_changed(txn, ctx, parent.id)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(mode: u32, owner_and_group: &str) -> SavedDir {
        let (owner, group) = owner_and_group.split_once(':').unwrap();
        SavedDir {
            inode: None,
            mode,
            owner: owner.to_owned(),
            group: group.to_owned(),
        }
    }

    #[test]
    fn a_recreated_directory_must_not_have_new_writers() {
        for (mode_before, mode, owner, expected) in [
            (0o770, 0o775, "ann:staff", false),
            (0o700, 0o755, "root:guests", false),
            (0o700, 0o755, ":", false),
            (0o777, 0o777, "ann:guests", false),
            (0o1777, 0o755, "ann:staff", false),
            (0o755, 0o755, "bob:staff", true),
            (0o755, 0o775, "root:staff", true),
            (0o775, 0o775, "ann:guests", true),
            (0o1777, 0o777, "ann:staff", true),
        ] {
            let found = has_new_writers(&dir(mode, owner), &dir(mode_before, "ann:staff"));
            assert_eq!(found, expected, "{mode_before:o} to {mode:o} {owner}");
        }
    }

    #[test]
    fn the_digest_changes_only_with_the_users_who_can_enter() {
        let digest = |mode, owner| undo_record::digest(&[dir(0o755, ":"), dir(mode, owner)]);
        assert_eq!(digest(0o711, "ann:staff"), 0);
        assert_eq!(digest(0o700, "ann:staff"), digest(0o740, "ann:guests"));
        assert_eq!(digest(0o750, "ann:staff"), digest(0o770, "ann:staff"));
        assert_ne!(digest(0o700, "ann:staff"), digest(0o700, "bob:staff"));
        assert_ne!(digest(0o700, "ann:staff"), digest(0o750, "ann:staff"));
        assert_ne!(digest(0o750, "ann:staff"), digest(0o750, "ann:guests"));
    }
}
