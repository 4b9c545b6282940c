//! What a command on one name waits for while a tree around it is still moving (P2, ADR 0035).
//!
//! It waits for the objects on its own keys, and not for the tree. An executor sends requests only for
//! effects of single objects, so nothing is under way to an object that the walk has not reached: such
//! an object can be removed or moved elsewhere at once, and where its key or its name is needed, it is
//! moved ahead of its turn.
//!
//! A name at the old place and the same name at the new one are called twins here.

use arustio_types::FsPath;
use arustio_types::meta::FileKind;
use arustio_types::meta::command::{PendingOp, Proof};
use arustio_types::meta::effect::{Effect, EffectKind, TreeRename};

use super::proof::{Proofs, first_missing};
use super::resolve::{self, Found, Missing, MountContext, Place};
use super::txn::{CommandAbort, Context, Read, Step, Txn};
use super::{owed, permission, rename};
use crate::engine::record::Loaded;

/// A tree whose objects do not all have effects of their own yet.
struct MovingTree {
    effect: Effect,
    tree: TreeRename,
}

impl MovingTree {
    /// The one that a path lies in, at its old place or its new one.
    fn around(
        txn: &Txn<'_>,
        ctx: &Context,
        under: &MountContext,
        path: &FsPath,
    ) -> Read<Option<Self>> {
        let Some(PendingOp::Effect(id)) = owed::tree_around(txn, under, path)? else {
            return Ok(None);
        };
        let effect = txn.effect(id)?.filter(|_| ctx.limits.moves_give_way);
        Ok(effect.and_then(|effect| match effect.kind.clone() {
            EffectKind::RenameTree(tree) => Some(Self { effect, tree }),
            _ => None,
        }))
    }

    /// What stands at the new place: under this path, or under its twin.
    fn at_new_place(&self, txn: &Txn<'_>, path: &FsPath) -> Read<Option<Place>> {
        let twin = match path.relative_to(&self.tree.old_path) {
            Some(relative) => self.tree.new_path.join_relative(relative).ok(),
            None => Some(path.clone()),
        };
        let found = twin.map(|twin| resolve::find(txn, &twin)).transpose()?;
        Ok(match found {
            Some(Found::Here(place)) => Some(place),
            _ => None,
        })
    }
}

/// Stops a command on a name as long as something is under way on its keys, or it is part of a tree
/// that is being removed.
pub(crate) fn await_name(
    txn: &Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    path: &FsPath,
) -> Step<()> {
    await_own(txn, ctx, under, path).map(drop)
}

/// The same; returns the tree that moves around the name and is not waited for.
fn await_own(
    txn: &Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    path: &FsPath,
) -> Step<Option<MovingTree>> {
    let Some(owed) = owed::on_name(txn, under, path)? else {
        return Ok(None);
    };
    match MovingTree::around(txn, ctx, under, path)? {
        Some(moving) if owed == PendingOp::Effect(moving.effect.id) => Ok(Some(moving)),
        _ => Err(owed::pending(txn, ctx, owed)?.into()),
    }
}

/// Stops a command that writes the key of a name until no object is to come to it or to leave it.
pub(crate) fn key(
    txn: &mut Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    path: &FsPath,
) -> Step<()> {
    if let Some(moving) = await_own(txn, ctx, under, path)?
        && let Some(place) = moving.at_new_place(txn, path)?
        && let Some(effect) = rename::move_early(txn, ctx, moving.effect, place)?
    {
        let pending = owed::pending(txn, ctx, PendingOp::Effect(effect))?;
        return Err(CommandAbort::Prepared(Box::new(pending)));
    }
    Ok(())
}

/// Stops a command that makes a name of this kind, with the directories above it, until their keys are
/// free and their absence is proven (L3). Returns what is known of directories that are made there.
pub(crate) fn new_name(
    txn: &mut Txn<'_>,
    ctx: &Context,
    (path, kind): (&FsPath, FileKind),
    missing: &Missing,
    proofs: &[Proof],
) -> Step<Loaded> {
    let Some(under) = &missing.dir.under else {
        return Ok(Loaded::Complete);
    };
    permission::writable(under, path)?;
    under.check_key_len(ctx, path, kind)?;
    // A directory can share its prefix with what has not left yet; a file would be hidden by it (U3).
    let is_leaving = leaving(txn, ctx, under, &first_missing(missing)?)?.is_some();
    if is_leaving
        && kind == FileKind::File
        && let Some(owed) = leaving(txn, ctx, under, path)?
    {
        return Err(owed::pending(txn, ctx, owed)?.into());
    }
    let mut at = missing.dir.path.clone();
    for name in &missing.names {
        at = resolve::path_in(&at, name)?;
        key(txn, ctx, under, &at)?;
    }
    if is_leaving {
        // A look would find that, and prove nothing.
        return Ok(Loaded::None);
    }
    Proofs(proofs).absent(ctx, missing)?;
    Ok(Loaded::Complete)
}

/// Stops a command that is refused for a name that is missing until that is certain.
pub(crate) fn no_name(
    txn: &Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    missing: &Missing,
    proofs: &[Proof],
) -> Step<()> {
    let Some(under) = &missing.dir.under else {
        return Ok(());
    };
    permission::writable(under, path)?;
    // Where no look is believed (L2), none is asked for.
    let mut is_hidden = leaving(txn, ctx, under, &first_missing(missing)?)?.is_some();
    let mut at = missing.dir.path.clone();
    for name in &missing.names {
        at = resolve::path_in(&at, name)?;
        is_hidden |= await_own(txn, ctx, under, &at)?.is_some();
    }
    match is_hidden {
        true => Ok(()),
        false => Proofs(proofs).absent(ctx, missing),
    }
}

/// Stops the removal of a directory without names until no objects lie below its marker either: where
/// directories are real, one cannot go before what is in it.
pub(crate) fn empty_directory(
    txn: &Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    path: &FsPath,
) -> Step<()> {
    owed::await_below(txn, ctx, under, path)?;
    if let Some(owed) = leaving(txn, ctx, under, path)? {
        return Err(owed::pending(txn, ctx, owed)?.into());
    }
    match under.path_of(&under.marker_at(path)) {
        Some(twin) if twin != *path => owed::await_below(txn, ctx, under, &twin),
        _ => Ok(()),
    }
}

/// What keeps objects below a path that has no names below it.
fn leaving(
    txn: &Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    path: &FsPath,
) -> Read<Option<PendingOp>> {
    if !ctx.limits.moves_give_way {
        return Ok(None);
    }
    if let Some(moving) = MovingTree::around(txn, ctx, under, path)?
        && let Some(twin) = moving.at_new_place(txn, path)?
        && twin.path != *path
        && twin.dir().is_some()
    {
        return Ok(Some(PendingOp::Effect(moving.effect.id)));
    }
    owed::below(txn, under, path)
}
