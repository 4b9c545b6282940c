//! Dates the directories that were found in a store.
//!
//! A common prefix in a listing has no time, so a new directory starts with the time of its discovery
//! and is marked `time_unknown`. The first merge that shows its marker, or any object under it, sets
//! its mtime. A change of its entries or of its mtime also clears the mark. The ctime stays, because
//! it never decreases.

use arustio_types::meta::FileKind;
use arustio_types::meta::merge::{MergeEntry, MergeKind};
use arustio_types::{InodeId, Timestamp};

use super::dentry;
use super::txn::{Context, Read, Txn};
use crate::engine::record::InodeRecord;

/// Gives the times of `entries`, which a store has listed in `dir`, to the directories that lack one:
/// those among the entries, `dir`, and its ancestors.
pub(super) fn record(
    txn: &mut Txn<'_>,
    ctx: &Context,
    dir: InodeId,
    entries: &[MergeEntry],
) -> Read<()> {
    if !ctx.limits.dates_directories {
        return Ok(());
    }
    let mut newest = None;
    for entry in entries {
        // A time in the future would sort the directory after every later change.
        let Some(time) = entry.kind.modified().map(|time| time.min(ctx.now)) else {
            continue;
        };
        newest = newest.max(Some(time));
        if matches!(entry.kind, MergeKind::Directory { .. })
            && let Some(known) = txn.dentry(dir, &entry.name)?
            && known.kind == FileKind::Directory
        {
            set_if_unknown(txn, known.child, time)?;
        }
    }
    let mut next = Some(dir);
    while let (Some(dir), Some(time)) = (next, newest) {
        next = set_if_unknown(txn, dir, time)?;
    }
    Ok(())
}

/// Sets the mtime of the directory `id` if it is unknown, and in that case returns its parent.
fn set_if_unknown(txn: &mut Txn<'_>, id: InodeId, time: Timestamp) -> Read<Option<InodeId>> {
    let mut dir = dentry::dir_record(txn, id)?;
    if !dir.time_unknown {
        return Ok(None);
    }
    dir.time_unknown = false;
    dir.attributes.modified = time;
    let parent = dir.parent.as_ref().map(|parent| parent.dir);
    txn.put_inode(id, &InodeRecord::Dir(dir));
    Ok(parent)
}
