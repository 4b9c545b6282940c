//! Saves the entries that a delete or rename removes, so that [`restore`](super::restore) can add
//! them again if the store rejects the change (U4, ADR 0075).

use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{Effect, EffectKind, TreeRename};
use arustio_types::{EffectId, FsPath, InodeId, MountId, Source};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::resolve::{MountContext, ResolvedPath};
use super::txn::{Context, Read, Txn};
use super::{dentry, pending_ops};
use crate::engine::record::{Ancestors, InodeRecord, SavedDir, SavedEntry, UndoRecord};
use crate::engine::{Family, key};

/// The maximum number of directories in an [`UndoRecord`], which limits its size to about 35 KB.
const MAX_SAVED_DIRS: usize = 64;

/// The permission bits that allow a directory's group and all other users to enter it.
const SEARCH: u32 = 0o011;

/// Records and returns a new effect that can be undone with `undo`.
pub(crate) fn new_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    kind: EffectKind,
    undo: UndoRecord,
) -> Read<Effect> {
    let effect = pending_ops::new_effect(txn, ctx, mount, kind)?;
    put(txn, effect.id, undo);
    Ok(effect)
}

/// Stores the undo record of the effect `id`, unless it has nothing to restore or to check.
pub(crate) fn put(txn: &mut Txn<'_>, id: EffectId, mut undo: UndoRecord) {
    undo.source.dirs.truncate(MAX_SAVED_DIRS);
    let source = &undo.source;
    let is_empty = source.file.is_none() && source.dirs.is_empty() && source.ancestors.digest == 0;
    if !is_empty || undo.replaced.is_some() {
        txn.put(Family::Jobs, key::undo_record(id), &undo);
    }
}

/// Returns the undo record of the effect `id`, which is empty if none is stored.
pub(crate) fn load(txn: &Txn<'_>, id: EffectId) -> Read<UndoRecord> {
    Ok((txn.get(Family::Jobs, &key::undo_record(id))?).unwrap_or_default())
}

/// Returns the undo record of an effect that deletes or moves the whole tree at `root`. The tree's
/// entries are saved when the effect reaches them.
pub(crate) fn for_tree(txn: &Txn<'_>, root: &FsPath) -> Read<UndoRecord> {
    let mut undo = UndoRecord::default();
    undo.source.ancestors = ancestors(txn, root)?;
    Ok(undo)
}

/// Returns the ancestors of the tree at `root` as they were when its effect `id` was recorded.
pub(crate) fn tree_ancestors(txn: &Txn<'_>, id: EffectId, root: &FsPath) -> Read<Ancestors> {
    Ok(Ancestors {
        count: root.depth() as u64,
        digest: load(txn, id)?.source.ancestors.digest,
    })
}

/// Summarizes the current directories above `path`.
pub(crate) fn ancestors(txn: &Txn<'_>, path: &FsPath) -> Read<Ancestors> {
    Ok(Ancestors {
        count: path.depth() as u64,
        digest: digest(&dirs_above(txn, path)?),
    })
}

/// Returns the ancestors of `path` that exist, starting with `/`, so that an index is a depth.
pub(crate) fn dirs_above(txn: &Txn<'_>, path: &FsPath) -> Read<Vec<SavedDir>> {
    let mut dirs = Vec::new();
    let mut next = Some(txn.root()?);
    for name in path.components() {
        let Some(id) = next else { break };
        let InodeRecord::Dir(dir) = txn.linked_inode(id)? else {
            break;
        };
        dirs.push(SavedDir::new(id, &dir.attributes));
        next = txn.dentry(id, name)?.map(|entry| entry.child);
    }
    Ok(dirs)
}

/// Returns the values that determine which users can enter `dir`, or `None` if all users can.
pub(crate) fn restriction(dir: &SavedDir) -> Option<(u32, &str, &str)> {
    match dir.mode & SEARCH {
        SEARCH => None,
        0 => Some((0, &dir.owner, "")),
        bits => Some((bits, &dir.owner, &dir.group)),
    }
}

/// Returns the value of [`Ancestors::digest`] for `dirs`.
pub(crate) fn digest(dirs: &[SavedDir]) -> u64 {
    let restrictions = dirs.iter().filter_map(restriction);
    restrictions.fold(0, |digest, (bits, owner, group)| {
        let text = format!("{bits:o}\0{owner}\0{group}");
        xxh3_64_with_seed(text.as_bytes(), digest).clamp(1, Ancestors::CHANGED - 1)
    })
}

/// Saves the inode `id`, which would return to `old_path`, and the directories between it and
/// `ancestors`. The nearest of those is `parent`.
pub(crate) fn save(
    txn: &Txn<'_>,
    id: InodeId,
    inode: &InodeRecord,
    mut parent: Option<InodeId>,
    old_path: &FsPath,
    ancestors: Ancestors,
) -> Read<SavedEntry> {
    let (file, mut dirs) = match inode {
        InodeRecord::File(file) => (Some(file.clone()), Vec::new()),
        InodeRecord::Dir(dir) => (None, vec![SavedDir::new(id, &dir.attributes)]),
    };
    for _ in ancestors.count..old_path.depth() as u64 {
        let Some(id) = parent else { break };
        let dir = dentry::dir_record(txn, id)?;
        dirs.push(SavedDir::new(id, &dir.attributes));
        parent = dir.parent.map(|parent| parent.dir);
    }
    dirs.reverse();
    Ok(SavedEntry {
        renamed: file.is_some().then_some(id),
        file,
        dirs,
        ancestors,
    })
}

/// Saves a single entry that is being deleted, renamed or replaced, and whose object is `source`. If
/// the move of a large directory has not reached the object yet, the entry would return under that
/// directory's old name.
pub(crate) fn save_entry(
    txn: &Txn<'_>,
    resolved: &ResolvedPath,
    mount_ctx: &MountContext,
    source: &Source,
) -> Read<SavedEntry> {
    let save_at = |path: &FsPath, ancestors| {
        save(
            txn,
            resolved.id,
            &resolved.inode,
            resolved.parent,
            path,
            ancestors,
        )
    };
    if let Some(old_path) = mount_ctx.path_of(&source.key)
        && old_path != resolved.path
        && let Some((id, tree)) = enclosing_move(txn, mount_ctx, &resolved.path)?
    {
        return save_at(&old_path, tree_ancestors(txn, id, &tree.old_path)?);
    }
    save_at(&resolved.path, ancestors(txn, &resolved.path)?)
}

/// Returns the unfinished move of a large directory whose new path contains `path`, if any.
fn enclosing_move(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Read<Option<(EffectId, TreeRename)>> {
    let Some(PendingOp::Effect(id)) = pending_ops::enclosing_tree_effect(txn, mount_ctx, path)?
    else {
        return Ok(None);
    };
    Ok(match txn.effect(id)?.map(|effect| effect.kind) {
        Some(EffectKind::RenameTree(tree)) if path.starts_with(&tree.new_path) => Some((id, tree)),
        _ => None,
    })
}

/// Records that the permissions of `path` have changed. The move of a large directory saves an entry
/// only when it reaches it, so it can save permissions that are safe only under the new ancestors.
/// If those restrict access differently, its remaining entries can return only as private.
pub(crate) fn permissions_changed(
    txn: &mut Txn<'_>,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Read<()> {
    if let Some((id, tree)) = enclosing_move(txn, mount_ctx, path)? {
        let mut undo = load(txn, id)?;
        let saved = &mut undo.source.ancestors.digest;
        if ![0, *saved].contains(&ancestors(txn, &tree.new_path)?.digest) {
            *saved = Ancestors::CHANGED;
            put(txn, id, undo);
        }
    }
    Ok(())
}
