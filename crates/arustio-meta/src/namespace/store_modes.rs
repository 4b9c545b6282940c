//! Records the permission bits of a store that has them, such as a local directory.
//!
//! A discovered entry gets the store's bits. After that, a sync can only remove access.

use arustio_types::meta::merge::narrowed_mode;
use arustio_types::{InodeId, ObjectVersion};

use super::resolve::ResolvedPath;
use super::txn::{Context, Read, Txn};
use super::{dentry, inode};
use crate::engine::record::InodeRecord;

/// Returns the mode of an entry that is discovered with `store_mode`. It grants no privileges.
pub(super) fn discovered(ctx: &Context, store_mode: Option<u32>) -> Option<u32> {
    let recorded = store_mode.filter(|_| ctx.limits.records_store_modes);
    recorded.map(|mode| mode & 0o1777)
}

/// Removes the permissions of the entry `id` that group and others lack in `store_mode`.
pub(super) fn narrow(txn: &mut Txn<'_>, ctx: &Context, id: InodeId, store_mode: u32) -> Read<()> {
    let mut record = txn.linked_inode(id)?;
    let is_mount_point = matches!(&record, InodeRecord::Dir(dir) if dir.mount.is_some());
    let attributes = record.attributes_mut();
    let mode = narrowed_mode(attributes.mode, store_mode);
    if mode != attributes.mode && !is_mount_point {
        attributes.mode = mode;
        inode::advance_ctime(attributes, ctx.now);
        txn.put_inode(id, &record);
    }
    Ok(())
}

/// Stores `resolved` after a change of mode has turned its object's version from `old` to `new`. A
/// file keeps its content ID and its ETag, as in a rename.
pub(super) fn record_change(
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
