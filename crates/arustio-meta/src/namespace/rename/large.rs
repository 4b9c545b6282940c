//! Moving a directory that is too large for one command.
//!
//! ```text
//! rename     the name moves, whatever lies below; the directory keeps the prefix of its
//!            objects (its origin), and one effect lies on both prefixes
//! expand     the next names in the order of a walk get their keys and effects of their
//!            own, as the objects of a small directory do at once; the last ends the tree
//! ```
//!
//! The walk goes on behind the last name that was reached, whoever the executor is. Names come and go
//! meanwhile ([`vacate`](crate::namespace::vacate)), but none comes whose object the walk would have to move.

use std::time::Duration;

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{Outcome, PendingOn, PendingOp, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind, TreeRename};
use arustio_types::{EffectId, ErrorKind, FsPath, SessionId};

use super::{Proofs, Rename, Tree, detach_source, owe_all, place_of};
use crate::engine::record::InodeRecord;
use crate::namespace::resolve::{MountContext, Place};
use crate::namespace::tree::{self, Node};
use crate::namespace::txn::{Context, Read, Step, Txn};
use crate::namespace::{dentry, directory, owed};

/// No rename on a local disk takes so long while somebody sees to it.
const STUCK_AFTER_MILLIS: u64 = 20_000;

/// Lets a directory find its objects where they are, and owes their move. That everything
/// below is loaded is taken at the word of a caller who has just looked at it.
pub(super) fn begin(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &Rename<'_>,
    source: &Place,
    under: &MountContext,
) -> Step<Effect> {
    Proofs(asked.proofs).whole(ctx, asked.from)?;
    let from = under.dir_key(asked.from);
    let mut record = dentry::dir_record(txn, source.id)?;
    record.origin = Some(from.clone());
    txn.put_inode(source.id, &InodeRecord::Dir(record));
    let kind = EffectKind::RenameTree(TreeRename {
        from,
        to: under.dir_key(asked.to),
        root: source.id,
        write_id: asked.write_id,
        old_path: asked.from.clone(),
        new_path: asked.to.clone(),
        after: None,
        moved: 0,
    });
    Ok(owed::new_effect(txn, ctx, under.id(), kind)?)
}

/// Gives the next names effects of their own. Those come first in the outcome; the effect
/// of the tree follows if it is not done.
pub(crate) fn expand(txn: &mut Txn<'_>, ctx: &Context, id: EffectId) -> Step<Outcome> {
    let effect = owed::own_effect(txn, ctx, id)?;
    let mut moving = moving(&effect)?;
    let under = owed::mount_of(txn, effect.mount)?;
    let most = ctx.limits.moved_in_a_step;
    let left = tree::walk_after(txn, moving.root, moving.after.as_deref())?;
    let nodes: Vec<Node> = left.take(most).collect::<Read<_>>()?;
    let last = nodes.len() < most;
    let mut effects = step(txn, ctx, &under, &mut moving, nodes)?;
    if last {
        effects.extend(end(txn, ctx, &under, &effect, &moving)?);
    } else {
        let effect = Effect {
            kind: EffectKind::RenameTree(moving),
            last_error: None,
            ..effect
        };
        owed::put_effect(txn, &effect);
        effects.push(effect);
    }
    Ok(Outcome::Renamed { effects })
}

/// Gives one name of a tree that moves its effect ahead of the walk, unless it needs none. The effect
/// belongs to nobody: whoever needs it done takes it at once.
pub(crate) fn move_early(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mut tree: Effect,
    place: Place,
) -> Step<Option<EffectId>> {
    let mut moving = moving(&tree)?;
    let under = owed::mount_of(txn, tree.mount)?;
    let relative = place.path.relative_to(&moving.new_path).unwrap_or_default();
    let Ok(path) = moving.old_path.join_relative(relative) else {
        return Ok(None);
    };
    let old = Place { path, ..place };
    let Some(kind) = detach_source(txn, ctx, &tree_of(&moving, &under), old, moving.moved)? else {
        return Ok(None);
    };
    moving.moved += 1;
    tree.kind = EffectKind::RenameTree(moving);
    owed::put_effect(txn, &tree);
    let mut effect = owed::new_effect(txn, ctx, under.id(), kind)?;
    effect.executor = SessionId::new(0);
    owed::put_effect(txn, &effect);
    Ok(Some(effect.id))
}

fn moving(effect: &Effect) -> Step<TreeRename> {
    match &effect.kind {
        EffectKind::RenameTree(moving) => Ok(moving.clone()),
        other => {
            let message = format!("this effect is a {} and moves no directory", other.name());
            Err(Rejection::new(ErrorKind::InvalidArgument, message).into())
        }
    }
}

fn tree_of<'t>(moving: &'t TreeRename, under: &'t MountContext) -> Tree<'t> {
    Tree {
        under,
        old: &moving.old_path,
        new: &moving.new_path,
        write_id: moving.write_id,
    }
}

fn step(
    txn: &mut Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    moving: &mut TreeRename,
    nodes: Vec<Node>,
) -> Step<Vec<Effect>> {
    let mut moves = Vec::new();
    for node in nodes {
        moving.after = Some(node.relative.clone());
        let old = moving.old_path.join_relative(&node.relative);
        let new = moving.new_path.join_relative(&node.relative);
        if !new.is_ok_and(|new| under.check_key_len(ctx, &new, node.kind).is_ok()) {
            leave(txn, ctx, &node)?;
            if let (FileKind::File, Ok(old)) = (node.kind, old) {
                let paths = (old, moving.new_path.clone());
                let reason = "its new path would be too long, so it stays at the old one";
                owed::report_lost_file(txn, ctx, under.id(), paths, reason)?;
            }
            continue;
        }
        // A name that is too long for the old place was made at the new one.
        let Ok(old) = old else { continue };
        let place = place_of(txn, node, old, Some(under.clone()))?;
        let tree = tree_of(moving, under);
        let Some(one) = detach_source(txn, ctx, &tree, place, moving.moved)? else {
            continue;
        };
        await_emptied(txn, ctx, under, &one)?;
        moves.push(one);
        moving.moved += 1;
    }
    Ok(owe_all(txn, ctx, under.id(), moves)?)
}

/// A real directory would stay behind if it were moved while somebody else still takes a file out of it.
/// That takes a moment; what has been there for longer is stuck, and holds nothing up.
fn await_emptied(txn: &Txn<'_>, ctx: &Context, under: &MountContext, one: &EffectKind) -> Step<()> {
    if ctx.limits.moves_give_way
        && under.directories_are_real()
        && let EffectKind::Rename { from, .. } = one
        && from.as_str().ends_with('/')
    {
        for other in owed::effects_below(txn, under.id(), from, 2 * ctx.limits.moved_in_a_step)? {
            let is_recent = ctx.time < other.recorded_time.saturating_add(STUCK_AFTER_MILLIS);
            if other.recorded_at < ctx.at && other.last_error.is_none() && is_recent {
                let pending = PendingOn {
                    on: from.to_string(),
                    what: "a file that leaves the directory".to_owned(),
                    pending_op: PendingOp::Effect(other.id),
                    claimable_in: Duration::ZERO,
                };
                return Err(Outcome::Pending(pending).into());
            }
        }
    }
    Ok(())
}

/// A name whose path would be too long where it is now stays where its object is: it goes
/// here, and the next look at the old place finds it there.
fn leave(txn: &mut Txn<'_>, ctx: &Context, node: &Node) -> Read<()> {
    dentry::unlink(txn, ctx, node.parent, &node.name)?;
    dentry::entries_changed(txn, ctx, node.parent)?;
    txn.delete_inode(node.id);
    Ok(())
}

/// The directory itself comes last, with its marker; where nothing was moved it gets one.
fn end(
    txn: &mut Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    effect: &Effect,
    moving: &TreeRename,
) -> Step<Vec<Effect>> {
    let mut record = dentry::dir_record(txn, moving.root)?;
    record.origin = None;
    let marked = record.marker.is_some();
    let inode = InodeRecord::Dir(record);
    txn.put_inode(moving.root, &inode);
    owed::delete_effect(txn, effect);
    dentry::touch_path(txn, ctx, &moving.old_path)?;
    dentry::touch_path(txn, ctx, &moving.new_path)?;
    let at = |path: &FsPath| Place {
        path: path.clone(),
        id: moving.root,
        inode: inode.clone(),
        changed_at: ctx.at,
        parent: None,
        under: Some(under.clone()),
    };
    // A delete that emptied the directory during the move may already have recorded its marker.
    if !marked && moving.moved == 0 && !owed::has_effect(txn, under.id(), &moving.to)? {
        let dir = at(&moving.new_path);
        let marker = directory::owe_marker(txn, ctx, under, &dir, moving.write_id)?;
        return Ok(vec![marker]);
    }
    let tree = tree_of(moving, under);
    let own = detach_source(txn, ctx, &tree, at(&moving.old_path), moving.moved)?;
    if let Some(own) = &own {
        await_emptied(txn, ctx, under, own)?;
    }
    Ok(owe_all(txn, ctx, under.id(), own.into_iter().collect())?)
}
