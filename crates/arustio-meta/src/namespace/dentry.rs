//! Directory entries: linking, unlinking, and the two log indexes that protect against stale
//! listings.
//!
//! Every entry stores the log index of its last change, and a removed entry leaves a temporary
//! tombstone ([`removals`]). A merge whose listing started before either index is not trusted for
//! that entry. Completing an effect, changing a source and clearing an intent count as both a
//! change and a removal of every entry that they cover, because a concurrent listing may have seen
//! an object that was about to be deleted.
//!
//! Each directory also counts its direct entries and their bytes, in the record that every change
//! of an entry writes anyway. Its ancestors are not updated, because that would take a write for
//! each of them.

use arustio_types::{FsPath, InodeId, LogIndex, UfsKey};

use super::resolve::{self, MountContext, Resolution, ResolvedPath};
use super::txn::{Context, Read, Txn};
use super::{inode, removals};
use crate::engine::Family;
use crate::engine::key;
use crate::engine::record::{ChildTotals, DentryRecord, DirRecord, InodeRecord, Parent};
use crate::error::StateMachineError;

/// Returns the record of directory `id`. Fails with `Corrupt` if the inode is missing or is a file.
pub(crate) fn dir_record(txn: &Txn<'_>, id: InodeId) -> Read<DirRecord> {
    match txn.linked_inode(id)? {
        InodeRecord::Dir(dir) => Ok(dir),
        InodeRecord::File(_) => Err(StateMachineError::Corrupt {
            what: "an inode",
            detail: format!("inode {id} is used as a directory but is a file"),
        }),
    }
}

/// Stores an inode and links it under `name` in `parent`, replacing any existing entry. Also
/// sets the parent pointer of a directory, and of a file whose object has moved or has to move. The
/// caller must update the parent's mtime with [`entries_changed`].
pub(crate) fn link(
    txn: &mut Txn<'_>,
    parent: InodeId,
    name: &str,
    child: InodeId,
    inode: &InodeRecord,
    changed_at: LogIndex,
) -> Read<()> {
    // The existing entry may refer to the same inode, so read its usage before overwriting the
    // record.
    let before = usage_of_entry(txn, parent, name)?;
    let pointer = || {
        let name = name.to_owned();
        Some(Parent { dir: parent, name })
    };
    match inode {
        InodeRecord::File(file) if file.key.is_none() && file.parent.is_none() => {
            txn.put_inode(child, inode);
        }
        InodeRecord::File(file) => {
            let mut file = file.clone();
            file.parent = pointer();
            txn.put_inode(child, &InodeRecord::File(file));
        }
        InodeRecord::Dir(dir) => {
            let mut dir = dir.clone();
            dir.parent = pointer();
            txn.put_inode(child, &InodeRecord::Dir(dir));
        }
    }
    let usage = ChildTotals::of(inode);
    if before != Some(usage) {
        let mut dir = dir_record(txn, parent)?;
        update_counts(&mut dir, before, Some(usage));
        txn.put_inode(parent, &InodeRecord::Dir(dir));
    }
    let entry = DentryRecord {
        child,
        kind: inode.kind(),
        changed_at,
    };
    txn.put_dentry(parent, name, &entry);
    Ok(())
}

/// Advances a directory's mtime and ctime after an entry was added, removed or replaced.
///
/// Each call adds at least a millisecond, so a command calls this once per directory, not once per
/// entry. Otherwise applying a large store listing would push the times into the future.
pub(crate) fn entries_changed(txn: &mut Txn<'_>, ctx: &Context, directory: InodeId) -> Read<()> {
    let mut record = dir_record(txn, directory)?;
    record.attributes.modified = inode::next_time(record.attributes.modified, ctx.now);
    record.time_unknown = false;
    inode::advance_ctime(&mut record.attributes, ctx.now);
    txn.put_inode(directory, &InodeRecord::Dir(record));
    Ok(())
}

/// Returns what an entry contributes to its directory's counts, or `None` if the entry does not
/// exist.
fn usage_of_entry(txn: &Txn<'_>, parent: InodeId, name: &str) -> Read<Option<ChildTotals>> {
    match txn.dentry(parent, name)? {
        Some(entry) => Ok(Some(ChildTotals::of(&txn.linked_inode(entry.child)?))),
        None => Ok(None),
    }
}

/// Updates a directory's counts for an entry whose contribution changes from `before` to `after`.
/// `None` means that the entry does not exist.
fn update_counts(dir: &mut DirRecord, before: Option<ChildTotals>, after: Option<ChildTotals>) {
    if let Some(before) = before {
        dir.children = dir.children.saturating_sub(1);
        dir.child_totals.remove(before);
    }
    if let Some(after) = after {
        dir.children += 1;
        dir.child_totals.add(after);
    }
}

/// Removes a directory entry and records a tombstone for it. Does not delete the inode.
pub(crate) fn unlink(txn: &mut Txn<'_>, ctx: &Context, parent: InodeId, name: &str) -> Read<()> {
    let Some(before) = usage_of_entry(txn, parent, name)? else {
        return Ok(());
    };
    txn.delete(Family::Dentries, key::dentry(parent, name));
    let mut dir = dir_record(txn, parent)?;
    update_counts(&mut dir, Some(before), None);
    txn.put_inode(parent, &InodeRecord::Dir(dir));
    removals::record(txn, ctx, parent, name);
    Ok(())
}

/// Removes the entry of a resolved path and advances its parent's mtime.
pub(crate) fn unlink_resolved(
    txn: &mut Txn<'_>,
    ctx: &Context,
    resolved: &ResolvedPath,
) -> Read<()> {
    match (resolved.parent, resolved.path.name()) {
        (Some(parent), Some(name)) => {
            unlink(txn, ctx, parent, name)?;
            entries_changed(txn, ctx, parent)
        }
        _ => Ok(()),
    }
}

/// Protects the path of the object `key` from stale store listings: a listing that started before
/// this command can no longer overwrite or recreate the path's entry. See [`touch_path`].
pub(crate) fn touch(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    key: &UfsKey,
) -> Read<()> {
    match mount_ctx.path_of(key) {
        Some(path) => touch_path(txn, ctx, &path),
        None => Ok(()),
    }
}

/// Protects `path` from stale store listings: a listing that started before this command can no
/// longer overwrite or recreate its entry. To do so, stamps the entry with the command's log index
/// and records a tombstone. If the path does not exist, the tombstone is for the component at which
/// path resolution stops.
pub(crate) fn touch_path(txn: &mut Txn<'_>, ctx: &Context, path: &FsPath) -> Read<()> {
    match resolve::find(txn, path)? {
        Resolution::Exists(resolved) => {
            if let (Some(parent), Some(name)) = (resolved.parent, path.name()) {
                let entry = DentryRecord {
                    child: resolved.id,
                    kind: resolved.inode.kind(),
                    changed_at: ctx.log_index,
                };
                txn.put_dentry(parent, name, &entry);
                removals::record(txn, ctx, parent, name);
            }
        }
        Resolution::MissingPath(missing) => {
            removals::record(txn, ctx, missing.dir.id, missing.name())
        }
        Resolution::Blocked(file) => {
            if let (Some(parent), Some(name)) = (file.parent, file.path.name()) {
                removals::record(txn, ctx, parent, name);
            }
        }
    }
    Ok(())
}
