//! Schedules the move of one object of a renamed directory, for the rename itself or for a command
//! that needs the object's key early.

use arustio_types::meta::FileKind;
use arustio_types::meta::command::Rejection;
use arustio_types::meta::effect::{Effect, EffectKind, MoveProgress, ObjectRename, TreeRename};
use arustio_types::{EffectId, ErrorKind, FsPath, SessionId, WriteId};

use super::resolve::{MountContext, ResolvedPath};
use super::txn::{Context, Step, Txn};
use super::{inode, pending_ops, undo_record};
use crate::engine::record::{InodeRecord, Marker, UndoRecord};

/// The parameters of a directory move.
pub(super) struct TreeMove<'t> {
    pub(super) mount_ctx: &'t MountContext,
    /// The directory's path before the move.
    pub(super) old: &'t FsPath,
    /// The directory's path after the move.
    pub(super) new: &'t FsPath,
    /// The base value for the write ids of the copied objects. A write id is stored with an object
    /// to identify the write attempt that created it.
    pub(super) write_id: WriteId,
}

impl<'t> TreeMove<'t> {
    pub(super) fn of(tree_rename: &'t TreeRename, mount_ctx: &'t MountContext) -> Self {
        Self {
            mount_ctx,
            old: &tree_rename.old_path,
            new: &tree_rename.new_path,
            write_id: tree_rename.write_id,
        }
    }
}

/// Stores the current key of an inode's object in its record, and returns the store operation that
/// moves the object to its new key, with what is needed to undo it. Returns `None` if the inode has no
/// object or needs no move.
///
/// `resolved` has the inode's old path. `sequence` is added to the move's base write id to give
/// this copy a unique id.
pub(super) fn pin_source(
    txn: &mut Txn<'_>,
    ctx: &Context,
    tree: &TreeMove<'_>,
    resolved: ResolvedPath,
    sequence: u64,
) -> Step<Option<(EffectKind, UndoRecord)>> {
    let mount_ctx = tree.mount_ctx;
    let relative = resolved.path.relative_to(tree.old).unwrap_or_default();
    let new_path = join(tree.new, relative)?;
    let kind = resolved
        .dir()
        .map_or(FileKind::File, |_| FileKind::Directory);
    mount_ctx.check_new_key(&new_path, kind)?;
    let mut inode = resolved.inode.clone();
    let (source, to) = match &mut inode {
        InodeRecord::File(file) => {
            let source = inode::source_of(file, &resolved.path, mount_ctx);
            file.content = inode::content_of(file, &resolved.path, mount_ctx, ctx.incarnation);
            file.key = source.as_ref().map(|source| source.key.clone());
            file.parent = resolved.parent_pointer();
            inode::advance_last_modified(file, ctx.now);
            (source, mount_ctx.file_key(&new_path))
        }
        InodeRecord::Dir(dir) => {
            let source = inode::marker_of(dir, &resolved.path, mount_ctx);
            dir.marker = source.clone().map(|source| Marker {
                version: source.version,
                key: Some(source.key),
            });
            (source, mount_ctx.dir_key(&new_path))
        }
    };
    let Some(source) = source else {
        return Ok(None);
    };
    // The object was created at the new path, or it has been moved early.
    if source.key == to || pending_ops::has_effect(txn, mount_ctx.id(), &to)? {
        return Ok(None);
    }
    txn.put_inode(resolved.id, &inode);
    let write_id = WriteId::new(tree.write_id.get().wrapping_add(sequence.into()));
    let ancestors = resolved.path.depth().saturating_sub(tree.old.depth());
    let undo = UndoRecord {
        source: undo_record::save(txn, &inode, resolved.parent, ancestors)?,
        replaced: None,
    };
    let size = resolved.file().map_or(0, |file| file.size);
    let kind = EffectKind::Rename(ObjectRename {
        progress: MoveProgress::new(size),
        from: source.key,
        version: source.version,
        to,
        expected: None,
        write_id,
        inode: resolved.id,
        old_path: resolved.path,
        new_path,
    });
    Ok(Some((kind, undo)))
}

/// Schedules the object rename for one entry of a large directory move ahead of that entry's batch,
/// and returns the ID of the pending rename. Returns `None` if the entry needs no move. The rename
/// is not assigned to a session, so any client can claim it immediately.
pub(super) fn move_early(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mut tree: Effect,
    resolved: ResolvedPath,
) -> Step<Option<EffectId>> {
    let mut tree_rename = as_tree_rename(&tree)?;
    let mount_ctx = pending_ops::mount_of(txn, tree.mount)?;
    let relative = resolved
        .path
        .relative_to(&tree_rename.new_path)
        .unwrap_or_default();
    let Ok(path) = tree_rename.old_path.join_relative(relative) else {
        return Ok(None);
    };
    let old = ResolvedPath { path, ..resolved };
    let Some((kind, undo)) = pin_source(
        txn,
        ctx,
        &TreeMove::of(&tree_rename, &mount_ctx),
        old,
        tree_rename.moved,
    )?
    else {
        return Ok(None);
    };
    tree_rename.moved += 1;
    tree.kind = EffectKind::RenameTree(tree_rename);
    pending_ops::put_effect(txn, &tree);
    let mut effect = undo_record::new_effect(txn, ctx, mount_ctx.id(), kind, &undo)?;
    effect.executor = SessionId::new(0);
    pending_ops::put_effect(txn, &effect);
    Ok(Some(effect.id))
}

pub(super) fn as_tree_rename(effect: &Effect) -> Step<TreeRename> {
    match &effect.kind {
        EffectKind::RenameTree(tree_rename) => Ok(tree_rename.clone()),
        other => {
            let message = format!("this effect is a {} and not a directory move", other.name());
            Err(Rejection::new(ErrorKind::InvalidArgument, message).into())
        }
    }
}

pub(super) fn join(path: &FsPath, relative: &str) -> Step<FsPath> {
    path.join_relative(relative).map_err(|error| {
        let message = format!("a path under the destination would be too long: {error}");
        Rejection::on(ErrorKind::InvalidPath, path, message).into()
    })
}
