//! Changes the mode, owner, group and modification time of an entry.

use arustio_types::meta::FileStatus;
use arustio_types::meta::command::{AttributeChange, Outcome, Rejection};
use arustio_types::{ErrorKind, FsPath, ObjectVersion};

use super::resolve::{self, ResolvedPath};
use super::txn::{Context, Read, Step, Txn};
use super::{dentry, inode, permission, settings};
use crate::engine::record::InodeRecord;

/// Changes the mode, owner, group or mtime of `path`. Rejects the change with `Conflict` if a value
/// in `expected` is no longer current.
///
/// This counts as a change of the directory entry only if it was also `stored`, because no store
/// listing can undo it otherwise.
pub(crate) fn apply(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    change: &AttributeChange,
    expected: &AttributeChange,
    stored: Option<&[ObjectVersion; 2]>,
) -> Step<Outcome> {
    let mut resolved = resolve::lookup(txn, path)?
        .map_err(|_| Rejection::on(ErrorKind::NotFound, path, "no such file or directory"))?;
    if let Some(mount_ctx) = &resolved.mount_ctx {
        permission::check_writable(mount_ctx, path)?;
    }
    let conf = settings::effective(txn, path)?;
    // Compare with what clients see, which for a symbolic link is not the stored mode.
    let current = inode::status(&resolved, &conf, ctx.incarnation);
    if !is_expected(&current, expected) {
        let message = "another client has changed the attributes; read them again and retry";
        return Err(Rejection::on(ErrorKind::Conflict, path, message).into());
    }
    inode::change_attributes(resolved.inode.attributes_mut(), change, path)?;
    inode::advance_ctime(resolved.inode.attributes_mut(), ctx.now);
    if let InodeRecord::Dir(dir) = &mut resolved.inode {
        dir.time_unknown &= change.modified.is_none();
    }
    match stored.filter(|_| ctx.limits.records_store_modes) {
        Some(versions) => record_change(txn, ctx, &mut resolved, versions)?,
        None => txn.put_inode(resolved.id, &resolved.inode),
    }
    Ok(Outcome::AttributesSet(inode::status(
        &resolved,
        &conf,
        ctx.incarnation,
    )))
}

fn is_expected(status: &FileStatus, expected: &AttributeChange) -> bool {
    expected.mode.is_none_or(|mode| mode == status.mode)
        && (expected.owner.as_ref()).is_none_or(|owner| *owner == status.owner)
        && (expected.group.as_ref()).is_none_or(|group| *group == status.group)
        && expected.modified.is_none_or(|time| time == status.modified)
}

/// Stores `resolved` after a change of mode has turned its object's version from `old` to `new`. A
/// file keeps its content ID and its ETag, as in a rename.
fn record_change(
    txn: &mut Txn<'_>,
    ctx: &Context,
    resolved: &mut ResolvedPath,
    [old, new]: &[ObjectVersion; 2],
) -> Read<()> {
    if let (InodeRecord::File(file), Some(mount_ctx)) = (&mut resolved.inode, &resolved.mount_ctx)
        && file.version.as_ref() == Some(old)
        && old != new
    {
        file.content = inode::content_of(file, &resolved.path, mount_ctx, ctx.incarnation);
        file.recorded_etag
            .get_or_insert_with(|| old.identity.etag());
        file.version = Some(new.clone());
    }
    let (id, record) = (resolved.id, &resolved.inode);
    match resolved.parent.zip(resolved.path.name()) {
        Some((parent, name)) => dentry::link(txn, parent, name, id, record, ctx.log_index),
        None => {
            txn.put_inode(id, record);
            Ok(())
        }
    }
}
