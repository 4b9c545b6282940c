//! Decides what a command on a single path waits for while an enclosing tree is still being moved
//! (P2, ADR 0035).
//!
//! The command waits only for the objects on its own keys, not for the whole tree. An executor
//! sends requests only for single-object effects, so no request is in flight for an object that the
//! walk has not reached. Such an object can be deleted or moved elsewhere immediately. If the
//! command needs its key or its path, the object is moved early.
//!
//! A path under the tree's old location and the corresponding path under its new location are
//! called twins here.

use arustio_types::FsPath;
use arustio_types::meta::FileKind;
use arustio_types::meta::command::{PendingOp, Proof};
use arustio_types::meta::effect::{Effect, EffectKind, TreeRename};

use super::proof::{Proofs, first_missing};
use super::resolve::{self, MissingPath, MountContext, Resolution, ResolvedPath};
use super::txn::{CommandAbort, Context, Read, Step, Txn};
use super::{pending_ops, permission, rename};
use crate::engine::record::Loaded;

/// A large directory move in progress. Its objects are moved in batches, and some batches have not
/// been scheduled yet.
struct MovingTree {
    effect: Effect,
    tree: TreeRename,
}

impl MovingTree {
    /// Returns the directory move in progress whose source or destination contains `path`, if any.
    fn enclosing(txn: &Txn<'_>, mount_ctx: &MountContext, path: &FsPath) -> Read<Option<Self>> {
        let Some(PendingOp::Effect(id)) = pending_ops::enclosing_tree_effect(txn, mount_ctx, path)?
        else {
            return Ok(None);
        };
        let effect = txn.effect(id)?;
        Ok(effect.and_then(|effect| match effect.kind.clone() {
            EffectKind::RenameTree(tree) => Some(Self { effect, tree }),
            _ => None,
        }))
    }

    /// Resolves `path` in the moving directory's new location. A path under the old location is
    /// first mapped to the new one. Returns `None` if nothing exists there.
    fn resolve_at_new_path(&self, txn: &Txn<'_>, path: &FsPath) -> Read<Option<ResolvedPath>> {
        let twin = match path.relative_to(&self.tree.old_path) {
            Some(relative) => self.tree.new_path.join_relative(relative).ok(),
            None => Some(path.clone()),
        };
        let found = twin.map(|twin| resolve::find(txn, &twin)).transpose()?;
        Ok(match found {
            Some(Resolution::Exists(resolved)) => Some(resolved),
            _ => None,
        })
    }
}

/// Aborts the command with `Outcome::Pending` if a write or store operation is pending on the
/// object keys of `path`, or if the path is in a tree that is being deleted. Does not wait for an
/// enclosing directory move.
pub(crate) fn await_name(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Step<()> {
    await_own_keys(txn, ctx, mount_ctx, path).map(drop)
}

/// Like [`await_name`], aborts the command if a write or store operation is pending on the object
/// keys of `path`. Otherwise returns the enclosing directory move in progress, if any, which the
/// command need not wait for.
fn await_own_keys(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Step<Option<MovingTree>> {
    let Some(pending_op) = pending_ops::covering_path(txn, mount_ctx, path)? else {
        return Ok(None);
    };
    match MovingTree::enclosing(txn, mount_ctx, path)? {
        Some(moving) if pending_op == PendingOp::Effect(moving.effect.id) => Ok(Some(moving)),
        _ => Err(pending_ops::pending_outcome(txn, ctx, pending_op)?.into()),
    }
}

/// Checks that the object key of `path` can be written. If an object still has to be moved to or
/// from that key, aborts the command so that the client retries later. If that object is waiting
/// for a later batch of a directory move, schedules its move immediately.
pub(crate) fn await_key_free(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Step<()> {
    if let Some(moving) = await_own_keys(txn, ctx, mount_ctx, path)?
        && let Some(resolved) = moving.resolve_at_new_path(txn, path)?
        && let Some(effect) = rename::move_early(txn, ctx, moving.effect, resolved)?
    {
        let pending = pending_ops::pending_outcome(txn, ctx, PendingOp::Effect(effect))?;
        return Err(CommandAbort::RespondKeepingChanges(Box::new(pending)));
    }
    Ok(())
}

/// Checks that `path` and its missing ancestors can be created. Aborts the command, for the client
/// to retry, if an operation is pending on their object keys or if `proofs` do not show that the
/// client has just found them absent from the store (guarantee L3).
///
/// Returns `Loaded::Complete` if the new directories are known to be empty in the store, and
/// `Loaded::None` if objects are still being moved or deleted there.
pub(crate) fn await_creatable(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    kind: FileKind,
    missing: &MissingPath,
    proofs: &[Proof],
) -> Step<Loaded> {
    let Some(mount_ctx) = &missing.dir.mount_ctx else {
        return Ok(Loaded::Complete);
    };
    permission::check_writable(mount_ctx, path)?;
    mount_ctx.check_new_key(path, kind)?;
    // A new directory can share its prefix with objects that have not moved away yet, but they
    // would hide a new file (U3).
    let is_leaving = pending_departure(txn, mount_ctx, &first_missing(missing)?)?.is_some();
    if is_leaving
        && kind == FileKind::File
        && let Some(pending_op) = pending_departure(txn, mount_ctx, path)?
    {
        return Err(pending_ops::pending_outcome(txn, ctx, pending_op)?.into());
    }
    let mut prefix_path = missing.dir.path.clone();
    for name in &missing.names {
        prefix_path = resolve::path_in(&prefix_path, name)?;
        await_key_free(txn, ctx, mount_ctx, &prefix_path)?;
    }
    if is_leaving {
        // A sync would only find the departing objects, and would prove nothing.
        return Ok(Loaded::None);
    }
    Proofs(proofs).require_absence(ctx, missing)?;
    Ok(Loaded::Complete)
}

/// Confirms that a path that is missing from the namespace can be reported as `NotFound`. If the
/// object store might still have the path, aborts the command so that the client checks the store
/// and retries. `proofs` list the paths that the client has just checked.
pub(crate) fn confirm_missing(
    txn: &Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    missing: &MissingPath,
    proofs: &[Proof],
) -> Step<()> {
    let Some(mount_ctx) = &missing.dir.mount_ctx else {
        return Ok(());
    };
    permission::check_writable(mount_ctx, path)?;
    // Do not request a sync where its result would not be trusted (L2).
    let mut is_hidden = pending_departure(txn, mount_ctx, &first_missing(missing)?)?.is_some();
    let mut prefix_path = missing.dir.path.clone();
    for name in &missing.names {
        prefix_path = resolve::path_in(&prefix_path, name)?;
        is_hidden |= await_own_keys(txn, ctx, mount_ctx, &prefix_path)?.is_some();
    }
    if is_hidden {
        Ok(())
    } else {
        Proofs(proofs).require_absence(ctx, missing)
    }
}

/// Aborts the deletion of an empty directory, for the client to retry, while the store still has
/// objects under it. In a store with real directories, such as a local disk, a directory cannot be
/// deleted before its contents.
pub(crate) fn await_empty_dir(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Step<()> {
    pending_ops::await_below(txn, ctx, mount_ctx, path)?;
    if let Some(pending_op) = pending_departure(txn, mount_ctx, path)? {
        return Err(pending_ops::pending_outcome(txn, ctx, pending_op)?.into());
    }
    match mount_ctx.path_of(&mount_ctx.current_dir_key(path)) {
        Some(twin) if twin != *path => pending_ops::await_below(txn, ctx, mount_ctx, &twin),
        _ => Ok(()),
    }
}

/// Returns an unfinished operation, such as a move or delete, that has yet to remove objects under
/// `path` from the store. The namespace already has no entries there. Returns `None` if there is no
/// such operation.
fn pending_departure(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Read<Option<PendingOp>> {
    if let Some(moving) = MovingTree::enclosing(txn, mount_ctx, path)?
        && let Some(twin) = moving.resolve_at_new_path(txn, path)?
        && twin.path != *path
        && twin.dir().is_some()
    {
        return Ok(Some(PendingOp::Effect(moving.effect.id)));
    }
    pending_ops::first_below(txn, mount_ctx, path)
}
