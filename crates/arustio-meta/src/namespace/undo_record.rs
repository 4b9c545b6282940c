//! Saves the entries that a delete or rename removes, so that [`restore`](super::restore) can add
//! them again if the store rejects the change.

use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::{EffectId, InodeId, MountId, Source};

use super::resolve::{MountContext, ResolvedPath};
use super::txn::{Context, Read, Txn};
use super::{dentry, pending_ops};
use crate::engine::record::{InodeRecord, SavedDir, SavedEntry, UndoRecord};
use crate::engine::{Family, key};

/// The maximum number of ancestors in an [`UndoRecord`], which limits its size to about 35 KB.
const MAX_SAVED_ANCESTORS: usize = 64;

/// Records and returns a new effect that can be undone with `undo`.
pub(crate) fn new_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    kind: EffectKind,
    undo: &UndoRecord,
) -> Read<Effect> {
    let effect = pending_ops::new_effect(txn, ctx, mount, kind)?;
    put(txn, effect.id, undo);
    Ok(effect)
}

/// Stores the undo record of the effect `id`.
pub(crate) fn put(txn: &mut Txn<'_>, id: EffectId, undo: &UndoRecord) {
    txn.put(Family::Jobs, key::undo_record(id), undo);
}

/// Returns the undo record of the effect `id`, which is empty if none is stored.
pub(crate) fn load(txn: &Txn<'_>, id: EffectId) -> Read<UndoRecord> {
    Ok((txn.get(Family::Jobs, &key::undo_record(id))?).unwrap_or_default())
}

/// Saves `inode`, and the `ancestors` directories above it that have left their paths with it. The
/// nearest of those is `parent`.
pub(crate) fn save(
    txn: &Txn<'_>,
    inode: &InodeRecord,
    mut parent: Option<InodeId>,
    ancestors: usize,
) -> Read<SavedEntry> {
    let mut saved = SavedEntry::default();
    match inode {
        InodeRecord::File(file) => saved.file = Some(file.clone()),
        InodeRecord::Dir(dir) => saved.dirs.push(SavedDir::from(&dir.attributes)),
    }
    for _ in 0..ancestors.min(MAX_SAVED_ANCESTORS) {
        let Some(id) = parent else { break };
        let dir = dentry::dir_record(txn, id)?;
        saved.dirs.push(SavedDir::from(&dir.attributes));
        parent = dir.parent.map(|parent| parent.dir);
    }
    Ok(saved)
}

/// Saves a single entry that is being deleted or renamed, and whose object is `source`. If the move
/// of a large directory has not reached the object yet, the entry would return under that
/// directory's old name.
pub(crate) fn save_entry(
    txn: &Txn<'_>,
    resolved: &ResolvedPath,
    mount_ctx: &MountContext,
    source: &Source,
) -> Read<SavedEntry> {
    let is_at_own_path = mount_ctx.path_of(&source.key).as_ref() == Some(&resolved.path);
    let ancestors = match mount_ctx.moving_dir() {
        Some(dir) if !is_at_own_path => resolved.path.depth().saturating_sub(dir.depth()),
        _ => 0,
    };
    save(txn, &resolved.inode, resolved.parent, ancestors)
}
