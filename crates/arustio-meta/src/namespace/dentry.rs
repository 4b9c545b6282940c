//! Names: adding, removing, and the two positions that keep stale listings out (L2).
//!
//! Every name stores the log index of its last change, and one that went is remembered for a
//! while ([`removals`]). A merge that was read before either is not believed. Ending an effect,
//! changing a source and clearing an intent count as both, on every name they cover:
//! what a listing saw meanwhile may have been on its way out.
//!
//! A directory also counts its own names and adds up their bytes, in the record that every
//! change of a name writes anyway; nothing above it is touched (see the ADR "Directories
//! count their own names").

use arustio_types::{FsPath, InodeId, LogIndex, UfsKey};

use super::resolve::{self, Found, MountContext, Place};
use super::txn::{Context, Read, Txn};
use super::{inode, removals};
use crate::engine::Family;
use crate::engine::key;
use crate::engine::record::{ChildTotals, DentryRecord, DirRecord, InodeRecord, Parent};
use crate::error::StateMachineError;

/// The record of a directory.
pub(crate) fn dir_record(txn: &Txn<'_>, id: InodeId) -> Read<DirRecord> {
    match txn.named_inode(id)? {
        InodeRecord::Dir(dir) => Ok(dir),
        InodeRecord::File(_) => Err(StateMachineError::Corrupt {
            what: "an inode",
            detail: format!("inode {id} has names in it and is a file"),
        }),
    }
}

/// Stores an inode and links it under `name`, replacing any existing entry. A directory gets its
/// parent pointer here. The caller updates the parent's mtime with [`entries_changed`].
pub(crate) fn link(
    txn: &mut Txn<'_>,
    parent: InodeId,
    name: &str,
    child: InodeId,
    inode: &InodeRecord,
    at: LogIndex,
) -> Read<()> {
    // What stands there may be the same inode as it was before.
    let before = share_of_name(txn, parent, name)?;
    match inode {
        InodeRecord::File(_) => txn.put_inode(child, inode),
        InodeRecord::Dir(dir) => {
            let parent = Some(Parent {
                dir: parent,
                name: name.to_owned(),
            });
            txn.put_inode(
                child,
                &InodeRecord::Dir(DirRecord {
                    parent,
                    ..dir.clone()
                }),
            );
        }
    }
    let share = ChildTotals::of(inode);
    if before != Some(share) {
        let mut dir = dir_record(txn, parent)?;
        count(&mut dir, before, Some(share));
        txn.put_inode(parent, &InodeRecord::Dir(dir));
    }
    let entry = DentryRecord {
        child,
        kind: inode.kind(),
        changed_at: at,
    };
    txn.put_dentry(parent, name, &entry);
    Ok(())
}

/// Advances a directory's mtime and ctime after an entry was added, removed or replaced.
///
/// Each call adds at least a millisecond, so a command calls this once per directory, not once per
/// entry. Otherwise a large merge would push the times into the future.
pub(crate) fn entries_changed(txn: &mut Txn<'_>, ctx: &Context, directory: InodeId) -> Read<()> {
    let mut record = dir_record(txn, directory)?;
    record.attributes.modified = inode::next_time(record.attributes.modified, ctx.now);
    inode::advance_ctime(&mut record.attributes, ctx.now);
    txn.put_inode(directory, &InodeRecord::Dir(record));
    Ok(())
}

/// What a name adds to its directory; `None` where there is no such name.
fn share_of_name(txn: &Txn<'_>, parent: InodeId, name: &str) -> Read<Option<ChildTotals>> {
    match txn.dentry(parent, name)? {
        Some(entry) => Ok(Some(ChildTotals::of(&txn.named_inode(entry.child)?))),
        None => Ok(None),
    }
}

/// Counts one name of a directory as what it is now instead of what it was.
fn count(dir: &mut DirRecord, before: Option<ChildTotals>, after: Option<ChildTotals>) {
    if dir.children == 0 {
        // Nothing was missed by whoever did not count.
        dir.child_totals = Some(ChildTotals::default());
    }
    if let Some(before) = before {
        dir.children = dir.children.saturating_sub(1);
        dir.child_totals
            .iter_mut()
            .for_each(|sum| sum.remove(before));
    }
    if let Some(after) = after {
        dir.children += 1;
        dir.child_totals.iter_mut().for_each(|sum| sum.add(after));
    }
}

/// Takes a name away and leaves the inode alone; counts as a removal.
pub(crate) fn unlink(txn: &mut Txn<'_>, ctx: &Context, parent: InodeId, name: &str) -> Read<()> {
    let Some(before) = share_of_name(txn, parent, name)? else {
        return Ok(());
    };
    txn.delete(Family::Dentries, key::dentry(parent, name));
    let mut dir = dir_record(txn, parent)?;
    count(&mut dir, Some(before), None);
    txn.put_inode(parent, &InodeRecord::Dir(dir));
    removals::note(txn, ctx, parent, name);
    Ok(())
}

/// Removes a place's entry and advances its parent's mtime.
pub(crate) fn unlink_place(txn: &mut Txn<'_>, ctx: &Context, place: &Place) -> Read<()> {
    match (place.parent, place.path.name()) {
        (Some(parent), Some(name)) => {
            unlink(txn, ctx, parent, name)?;
            entries_changed(txn, ctx, parent)
        }
        _ => Ok(()),
    }
}

/// Marks a key as changed and removed now: its name, or the first on the way to it that is
/// not there.
pub(crate) fn touch(
    txn: &mut Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    key: &UfsKey,
) -> Read<()> {
    match under.path_of(key) {
        Some(path) => touch_path(txn, ctx, &path),
        None => Ok(()),
    }
}

/// As [`touch`], by path.
pub(crate) fn touch_path(txn: &mut Txn<'_>, ctx: &Context, path: &FsPath) -> Read<()> {
    match resolve::find(txn, path)? {
        Found::Here(place) => {
            if let (Some(parent), Some(name)) = (place.parent, path.name()) {
                let entry = DentryRecord {
                    child: place.id,
                    kind: place.inode.kind(),
                    changed_at: ctx.at,
                };
                txn.put_dentry(parent, name, &entry);
                removals::note(txn, ctx, parent, name);
            }
        }
        Found::Missing(missing) => removals::note(txn, ctx, missing.dir.id, missing.name()),
        Found::Blocked(file) => {
            if let (Some(parent), Some(name)) = (file.parent, file.path.name()) {
                removals::note(txn, ctx, parent, name);
            }
        }
    }
    Ok(())
}
