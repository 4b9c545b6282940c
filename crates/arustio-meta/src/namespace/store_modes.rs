//! Records the permission bits of a store that has them, such as a local directory.
//!
//! A discovered entry gets the store's bits. After that, a sync can only remove access.

use arustio_types::InodeId;
use arustio_types::meta::merge::narrowed_mode;

use super::inode;
use super::txn::{Context, Read, Txn};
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
