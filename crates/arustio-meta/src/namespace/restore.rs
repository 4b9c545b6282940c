//! Restores the entries of a delete or rename that the store has rejected (U4, ADR 0075).
//!
//! A store has no modes or owners, so a sync would make a private file readable. An effect that
//! removes an entry therefore has an [`UndoRecord`], and the command that undoes the effect links
//! the entry again before any sync can find its object.

use arustio_types::meta::command::Rejection;
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::{EffectId, ErrorKind, FsPath, InodeId, MountId, Source};

use super::resolve::{self, MountContext, Resolution, ResolvedPath};
use super::txn::{Context, Read, Step, Txn};
use super::{dentry, directory, inode, pending_ops};
use crate::engine::record::{
    DirPermissions, FileRecord, InodeRecord, Loaded, Marker, SavedDirs, UndoRecord,
};
use crate::engine::{Family, key};

/// The maximum number of directories in an [`UndoRecord`], which limits its size to about 35 KB.
/// Deeper directories are restored without group and other permissions.
const MAX_SAVED_DIRS: usize = 64;

/// The permission bits of a directory's group and of all other users.
const GROUP_AND_OTHER: u32 = 0o077;
const STICKY: u32 = 0o1000;

/// Records and returns a new effect (pending store operation) that can be undone with `undo`.
pub(crate) fn new_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    (kind, undo): (EffectKind, UndoRecord),
) -> Read<Effect> {
    let effect = pending_ops::new_effect(txn, ctx, mount, kind)?;
    put_record(txn, effect.id, &undo);
    Ok(effect)
}

/// Stores the undo record of the effect `id`, unless it is empty.
pub(crate) fn put_record(txn: &mut Txn<'_>, id: EffectId, undo: &UndoRecord) {
    if undo.file.is_some() || !undo.dirs.permissions.is_empty() {
        txn.put(Family::Jobs, key::undo_record(id), undo);
    }
}

/// Returns the undo record of the effect `id`, which is empty if none is stored.
pub(crate) fn load_record(txn: &Txn<'_>, id: EffectId) -> Read<UndoRecord> {
    Ok((txn.get(Family::Jobs, &key::undo_record(id))?).unwrap_or_default())
}

/// Returns the permissions of `inode`, if it is a directory, and of its `ancestors` nearest
/// ancestors, starting with `parent`. `old_path` is the path to which the entry would return.
pub(crate) fn save_dirs(
    txn: &Txn<'_>,
    (inode, mut parent): (&InodeRecord, Option<InodeId>),
    old_path: &FsPath,
    ancestors: usize,
) -> Read<SavedDirs> {
    let mut permissions = Vec::new();
    if let InodeRecord::Dir(dir) = inode {
        permissions.push(DirPermissions::from(&dir.attributes));
    }
    for _ in 0..ancestors {
        let Some(id) = parent else { break };
        let dir = dentry::dir_record(txn, id)?;
        permissions.push(DirPermissions::from(&dir.attributes));
        parent = dir.parent.map(|parent| parent.dir);
    }
    permissions.reverse();
    permissions.truncate(MAX_SAVED_DIRS);
    Ok(SavedDirs {
        first_depth: old_path.depth().saturating_sub(ancestors) as u64,
        permissions,
    })
}

/// Returns the directories to save for an entry that is being deleted or renamed, and whose object
/// is `source`. If the move of a large directory has not reached the object yet, the entry would
/// return under that directory's old name, so they include its ancestors up to that directory.
pub(crate) fn save_dirs_of(
    txn: &Txn<'_>,
    resolved: &ResolvedPath,
    mount_ctx: &MountContext,
    source: &Source,
) -> Read<SavedDirs> {
    let old_path = mount_ctx.path_of(&source.key);
    let old_path = old_path.as_ref().unwrap_or(&resolved.path);
    let moving = mount_ctx
        .moving_dir()
        .filter(|_| *old_path != resolved.path);
    let ancestors = moving.map_or(0, |dir| resolved.path.depth().saturating_sub(dir.depth()));
    save_dirs(txn, (&resolved.inode, resolved.parent), old_path, ancestors)
}

/// Returns the permissions with which the directory `path` is restored, or `None` if it is above
/// the saved directories.
fn saved_permissions(dirs: &SavedDirs, path: &FsPath) -> Option<DirPermissions> {
    let index = usize::try_from((path.depth() as u64).checked_sub(dirs.first_depth)?).ok()?;
    let private = || {
        let last = dirs.permissions.last()?.clone();
        let mode = last.mode & !GROUP_AND_OTHER;
        Some(DirPermissions { mode, ..last })
    };
    dirs.permissions.get(index).cloned().or_else(private)
}

/// Rejects restoring `path` if one of its saved ancestors has been created again, and gives another
/// user access that the original directory did not.
pub(crate) fn check_recreated_dirs(
    txn: &Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    dirs: &SavedDirs,
) -> Step<()> {
    let mut dir = resolve::root(txn)?;
    let parent = path.parent().unwrap_or_else(FsPath::root);
    for name in parent.components() {
        match resolve::child(txn, &dir, name)? {
            Some(child) if child.dir().is_some() => dir = child,
            _ => break,
        }
        let Some(saved) = saved_permissions(dirs, &dir.path) else {
            continue;
        };
        // A directory that a sync has added has no owner, and no command can remove one.
        let owner = match saved.owner.as_str() {
            "" if saved.mode == inode::DIR_MODE => continue,
            "" => &ctx.user,
            owner => owner,
        };
        let current = DirPermissions::from(dir.inode.attributes());
        if current.owner != saved.owner && current.owner != owner || is_wider(&current, &saved) {
            let dir = &dir.path;
            let message = format!(
                "it cannot be restored, because {dir} now has {} instead of {}, which could expose \
                 it to other users; run `arustio fs chown {owner} {dir}` and `arustio fs chmod 700 \
                 {dir}`, and then `arustio fs pending --undo {path}`",
                describe(&current),
                describe(&saved),
            );
            return Err(Rejection::on(ErrorKind::PermissionDenied, path, message).into());
        }
    }
    Ok(())
}

/// Returns `true` if `current` allows a user other than the owner something that `saved` does not.
fn is_wider(current: &DirPermissions, saved: &DirPermissions) -> bool {
    let other = saved.mode & 0o7;
    let allowed = if current.group == saved.group {
        saved.mode
    } else {
        other << 3 | other
    };
    let loses_sticky = saved.mode & !current.mode & STICKY != 0 && current.mode & 0o022 != 0;
    current.mode & GROUP_AND_OTHER & !allowed != 0 || loses_sticky
}

fn describe(DirPermissions { mode, owner, group }: &DirPermissions) -> String {
    match (owner.as_str(), group.as_str()) {
        ("", "") => format!("mode {mode:o} and no owner"),
        _ => format!("mode {mode:o} and owner {owner}:{group}"),
    }
}

/// Returns the directory at `path`. Creates it and its missing ancestors with the permissions in
/// `dirs`. Returns `None` if a file is in the way.
pub(crate) fn restore_dirs(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    dirs: &SavedDirs,
) -> Read<Option<ResolvedPath>> {
    let missing = match resolve::find(txn, path)? {
        Resolution::Exists(resolved) if resolved.dir().is_some() => return Ok(Some(resolved)),
        Resolution::Exists(_) | Resolution::Blocked(_) => return Ok(None),
        Resolution::MissingPath(missing) => missing,
    };
    let count = missing.names.len();
    let mut created = directory::create_missing(txn, ctx, &missing, count, &Loaded::None)?;
    for dir in &created {
        if let Some(DirPermissions { mode, owner, group }) = saved_permissions(dirs, &dir.path) {
            let mut inode = txn.linked_inode(dir.id)?;
            let attributes = inode.attributes_mut();
            (attributes.mode, attributes.owner, attributes.group) = (mode, owner, group);
            txn.put_inode(dir.id, &inode);
        }
    }
    Ok(created.pop())
}

/// Adds the file or directory whose object is `source` to the namespace again, as `undo` describes
/// it. Does nothing if the object is a file that `undo` does not have, or if its path is taken.
pub(crate) fn restore_object(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    source: &Source,
    undo: UndoRecord,
) -> Read<()> {
    let Some(path) = mount_ctx.path_of(&source.key) else {
        return Ok(());
    };
    if source.key.as_str().ends_with('/') {
        return restore_marker(txn, ctx, (&path, source), &undo.dirs);
    }
    let Some(file) = undo.file else {
        return Ok(());
    };
    // The source of a rename must not share its IDs with the copy.
    let file = FileRecord {
        content: None,
        block_size: None,
        id: None,
        ..file
    };
    let id = txn.next_inode()?;
    link_file(txn, ctx, (&path, source), (id, file), &undo.dirs).map(drop)
}

/// Records `source` as the marker (the object that represents a directory) of the directory `path`,
/// which is created if necessary.
pub(crate) fn restore_marker(
    txn: &mut Txn<'_>,
    ctx: &Context,
    (path, source): (&FsPath, &Source),
    dirs: &SavedDirs,
) -> Read<()> {
    if let Some(resolved) = restore_dirs(txn, ctx, path, dirs)? {
        let mut dir = dentry::dir_record(txn, resolved.id)?;
        dir.marker = Some(Marker {
            version: source.version.clone(),
            key: resolved.key_to_record(path, &source.key),
        });
        txn.put_inode(resolved.id, &InodeRecord::Dir(dir));
    }
    Ok(())
}

/// Links `file` as inode `id` at `path`, with the object `source`, and restores its directories.
/// Returns `false` if the path is taken, which the effect on its key normally prevents.
pub(crate) fn link_file(
    txn: &mut Txn<'_>,
    ctx: &Context,
    (path, source): (&FsPath, &Source),
    (id, mut file): (InodeId, FileRecord),
    dirs: &SavedDirs,
) -> Read<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.name()) else {
        return Ok(false);
    };
    let Some(parent) = restore_dirs(txn, ctx, &parent, dirs)? else {
        return Ok(false);
    };
    if txn.dentry(parent.id, name)?.is_some() {
        return Ok(false);
    }
    file.key = parent.key_to_record(path, &source.key);
    file.version = Some(source.version.clone());
    inode::advance_ctime(&mut file.attributes, ctx.now);
    let inode = InodeRecord::File(file);
    dentry::link(txn, parent.id, name, id, &inode, ctx.log_index)?;
    dentry::entries_changed(txn, ctx, parent.id)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permissions(mode: u32, group: &str) -> DirPermissions {
        let (owner, group) = ("ann".to_owned(), group.to_owned());
        DirPermissions { mode, owner, group }
    }

    #[test]
    fn a_directory_is_wider_if_any_other_user_gains_access() {
        for (saved, current, group, expected) in [
            (0o750, 0o750, "staff", false),
            (0o750, 0o700, "guests", false),
            (0o755, 0o755, "guests", false),
            (0o1777, 0o755, "staff", false),
            (0o750, 0o751, "staff", true),
            (0o750, 0o750, "guests", true),
            (0o775, 0o775, "guests", true),
            (0o1777, 0o777, "staff", true),
        ] {
            let wider = is_wider(&permissions(current, group), &permissions(saved, "staff"));
            assert_eq!(wider, expected, "{saved:o} to {current:o} {group}");
        }
    }

    #[test]
    fn directories_below_the_saved_ones_are_private() {
        let dirs = SavedDirs {
            first_depth: 2,
            permissions: vec![permissions(0o750, "staff"), permissions(0o755, "staff")],
        };
        let mode = |path| saved_permissions(&dirs, &FsPath::new(path).unwrap()).map(|dir| dir.mode);
        let modes = ["/m", "/m/a", "/m/a/b", "/m/a/b/c"].map(mode);
        assert_eq!(modes, [None, Some(0o750), Some(0o755), Some(0o700)]);
    }
}
