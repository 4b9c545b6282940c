//! Moves a directory that is too large for one command.
//!
//! ```text
//! rename     moves the entry, whatever is under it; the directory records the old prefix of
//!            its objects (its origin), and one effect covers both prefixes
//! expand     gives the next entries in walk order explicit keys and their own effects, as a
//!            small directory's entries get immediately; the last step ends the tree's effect
//! ```
//!
//! The walk resumes after the last entry that it reached, even if the executor changes. Entries can
//! be added and removed concurrently ([`move_conflicts`](crate::namespace::move_conflicts)), but
//! never one whose object the walk would have to move.
//!
//! A *queued* move has taken a path whose earlier objects are still leaving. Its walk starts when
//! they have left.

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{Outcome, PendingOp, RenameArgs};
use arustio_types::meta::effect::{Effect, EffectKind, RestoreMode, TreeRename};
use arustio_types::{EffectId, FsPath};

use super::{Proofs, record_effects, resolve_node};
use crate::engine::record::InodeRecord;
use crate::namespace::object_move::{TreeMove, as_tree_rename, pin_source};
use crate::namespace::resolve::{MountContext, ResolvedPath};
use crate::namespace::restore::Restorer;
use crate::namespace::tree::{self, TreeEntry};
use crate::namespace::txn::{Context, Read, Step, Txn};
use crate::namespace::{dentry, directory, pending_ops};

/// Starts moving a large directory: records the current key prefix of its objects, and returns one
/// effect for the whole tree. Relies on the client having just synced with the store, so that
/// everything under the directory is loaded.
pub(super) fn begin(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
    mount_ctx: &MountContext,
    queued: bool,
) -> Step<Effect> {
    Proofs(&request.proofs).require_dir_sync(ctx, &request.from)?;
    let from = mount_ctx.dir_key(&request.from);
    let mut record = dentry::dir_record(txn, source.id)?;
    record.origin = Some(from.clone());
    txn.put_inode(source.id, &InodeRecord::Dir(record));
    let kind = EffectKind::RenameTree(TreeRename {
        from,
        to: mount_ctx.dir_key(&request.to),
        root: source.id,
        write_id: request.write_id,
        old_path: request.from.clone(),
        new_path: request.to.clone(),
        after: None,
        moved: 0,
        queued,
    });
    Ok(pending_ops::new_effect(txn, ctx, mount_ctx.id(), kind)?)
}

/// Continues the large directory move `id` by recording a pending object rename for each entry of
/// the next batch. The outcome lists these renames. If more entries remain, it also lists the
/// directory move itself, last.
///
/// A queued move aborts with `Outcome::Pending` while its destination has any other effect.
pub(crate) fn expand(txn: &mut Txn<'_>, ctx: &Context, id: EffectId) -> Step<Outcome> {
    let effect = pending_ops::held_effect(txn, ctx, id)?;
    let mut tree_rename = as_tree_rename(&effect)?;
    let mount_ctx = pending_ops::mount_of(txn, effect.mount)?;
    if std::mem::take(&mut tree_rename.queued)
        && let Some(other) = pending_ops::other_effect_below(txn, &effect, &tree_rename.to)?
    {
        return Err(pending_ops::pending_outcome(txn, ctx, PendingOp::Effect(other))?.into());
    }
    let limit = ctx.limits.max_entries_per_move_step;
    let remaining = tree::walk_after(txn, tree_rename.root, tree_rename.after.as_deref())?;
    let nodes: Vec<TreeEntry> = remaining.take(limit).collect::<Read<_>>()?;
    let has_all_entries = nodes.len() < limit;
    let mut nodes = nodes.into_iter();
    let mut effects = move_batch(txn, ctx, &mount_ctx, &mut tree_rename, &mut nodes)?;
    if has_all_entries && nodes.next().is_none() {
        effects.extend(finish_tree(txn, ctx, &mount_ctx, &effect, &tree_rename)?);
    } else {
        let effect = Effect {
            kind: EffectKind::RenameTree(tree_rename),
            last_error: None,
            ..effect
        };
        pending_ops::put_effect(txn, &effect);
        effects.push(effect);
    }
    Ok(Outcome::Renamed { effects })
}

/// Processes `nodes` and returns their effects. It leaves the rest if entries that cannot be moved
/// have used up the work of one step.
fn move_batch(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    tree_rename: &mut TreeRename,
    nodes: &mut impl Iterator<Item = TreeEntry>,
) -> Step<Vec<Effect>> {
    let mut moves = Vec::new();
    for node in nodes {
        tree_rename.after = Some(node.relative.clone());
        let old = tree_rename.old_path.join_relative(&node.relative);
        let new = tree_rename.new_path.join_relative(&node.relative);
        if !new.is_ok_and(|new| mount_ctx.check_new_key(&new, node.kind).is_ok()) {
            let restorer = Restorer {
                ctx,
                mount_ctx,
                mode: RestoreMode::Private,
            };
            let prefix = &tree_rename.from;
            restorer.restore_from_tree(txn, prefix, node.id, Some(node.parent), &node.relative)?;
            drop_unmovable(txn, ctx, &node)?;
            if let (FileKind::File, Ok(old)) = (node.kind, old) {
                let new = tree_rename.new_path.clone();
                let reason = "its new path would be too long, so it stays at the old one";
                pending_ops::report_lost_file(txn, ctx, mount_ctx.id(), old, new, reason)?;
            }
            if txn.is_step_complete() {
                break;
            }
            continue;
        }
        // An entry whose old path would be too long must have been created at the new path.
        let Ok(old) = old else { continue };
        let resolved = resolve_node(txn, node, old, Some(mount_ctx.clone()))?;
        let tree = TreeMove::of(tree_rename, mount_ctx);
        let Some(rename_effect) = pin_source(txn, ctx, &tree, resolved, tree_rename.moved)? else {
            continue;
        };
        moves.push(rename_effect);
        tree_rename.moved += 1;
    }
    Ok(record_effects(txn, ctx, mount_ctx.id(), moves)?)
}

/// Removes an entry whose new path would be too long. Its object stays at the old key.
fn drop_unmovable(txn: &mut Txn<'_>, ctx: &Context, node: &TreeEntry) -> Read<()> {
    dentry::unlink(txn, ctx, node.parent, &node.name)?;
    dentry::entries_changed(txn, ctx, node.parent)?;
    txn.delete_inode(node.id);
    Ok(())
}

/// Ends a large directory move after its last batch, and returns the remaining store operation, if
/// any. If the directory has a marker object (which represents it in the store), that operation
/// moves the marker. If it has no marker and no objects were moved, the operation writes a marker
/// at the new path.
fn finish_tree(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    effect: &Effect,
    tree_rename: &TreeRename,
) -> Step<Vec<Effect>> {
    let mut record = dentry::dir_record(txn, tree_rename.root)?;
    record.origin = None;
    let has_marker = record.marker.is_some();
    let inode = InodeRecord::Dir(record);
    txn.put_inode(tree_rename.root, &inode);
    pending_ops::delete_effect(txn, effect);
    dentry::touch_path(txn, ctx, &tree_rename.old_path)?;
    dentry::touch_path(txn, ctx, &tree_rename.new_path)?;
    let resolve_at = |path: &FsPath| ResolvedPath {
        path: path.clone(),
        id: tree_rename.root,
        inode: inode.clone(),
        changed_at: ctx.log_index,
        parent: None,
        mount_ctx: Some(mount_ctx.clone()),
    };
    // A delete that emptied the directory during the move may already have recorded its marker.
    if !has_marker
        && tree_rename.moved == 0
        && !pending_ops::has_effect(txn, mount_ctx.id(), &tree_rename.to)?
    {
        let dir = resolve_at(&tree_rename.new_path);
        let marker =
            directory::record_marker_effect(txn, ctx, mount_ctx, &dir, tree_rename.write_id)?;
        return Ok(vec![marker]);
    }
    let tree = TreeMove::of(tree_rename, mount_ctx);
    let marker_effect = pin_source(
        txn,
        ctx,
        &tree,
        resolve_at(&tree_rename.old_path),
        tree_rename.moved,
    )?;
    Ok(record_effects(
        txn,
        ctx,
        mount_ctx.id(),
        marker_effect.into_iter().collect(),
    )?)
}
