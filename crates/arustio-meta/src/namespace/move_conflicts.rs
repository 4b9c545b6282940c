//! Decides what a command on a single path waits for while an enclosing tree is still being moved.
//!
//! The command waits only for the objects on its own keys, not for the whole tree. An executor
//! sends requests only for single-object effects, so no request is in flight for an object that the
//! walk has not reached. Such an object can be deleted or moved elsewhere immediately. If the
//! command needs its key or its path, the object is moved early.
//!
//! A path under the tree's old location and the corresponding path under its new location are
//! called twins here.
//!
//! A queued move shares its destination with the move that it waits for. A key there is freed by
//! moving the earlier tree's object out, and only then the queued tree's object in.

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{PendingOp, Proof, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind, TreeRename};
use arustio_types::{ErrorKind, FsPath, UfsKey};

use super::proof::{Proofs, first_missing};
use super::resolve::{self, MissingPath, MountContext, Resolution, ResolvedPath};
use super::txn::{CommandAbort, Context, Read, Step, Txn};
use super::{inode, object_move, pending_ops, permission};
use crate::engine::record::{InodeRecord, Loaded};

/// A large directory move in progress. Its objects are moved in batches, and some batches have not
/// been scheduled yet.
struct MovingTree {
    effect: Effect,
    tree: TreeRename,
}

impl MovingTree {
    /// Returns the directory moves in progress whose source or destination contains `path`. If
    /// there are two, the second one is queued behind the first. Returns none if one of them is
    /// held, because such a move blocks all of its paths.
    fn enclosing(txn: &Txn<'_>, mount_ctx: &MountContext, path: &FsPath) -> Read<Vec<Self>> {
        let effects = pending_ops::enclosing_tree_effects(txn, mount_ctx, path)?;
        if effects.iter().any(|effect| effect.held) {
            return Ok(Vec::new());
        }
        let moves = effects
            .into_iter()
            .filter_map(|effect| match effect.kind.clone() {
                EffectKind::RenameTree(tree) => Some(Self { effect, tree }),
                _ => None,
            });
        Ok(moves.collect())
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
/// keys of `path`. Otherwise returns the enclosing directory moves in progress, which the command
/// need not wait for.
fn await_own_keys(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    path: &FsPath,
) -> Step<Vec<MovingTree>> {
    let Some(pending_op) = pending_ops::covering_path(txn, mount_ctx, path)? else {
        return Ok(Vec::new());
    };
    let moves = MovingTree::enclosing(txn, mount_ctx, path)?;
    match moves.first() {
        Some(moving) if pending_op == PendingOp::Effect(moving.effect.id) => Ok(moves),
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
    for moving in await_own_keys(txn, ctx, mount_ctx, path)? {
        let Some(twin) = moving.resolve_at_new_path(txn, path)? else {
            continue;
        };
        // The earlier move may still have an object at the key that this one is about to get.
        if moving.tree.queued && twin.path != *path && is_stored_at(&twin, path) {
            await_key_free(txn, ctx, mount_ctx, &twin.path)?;
        }
        if let Some(effect) = object_move::move_early(txn, ctx, moving.effect, twin)? {
            let pending = pending_ops::pending_outcome(txn, ctx, PendingOp::Effect(effect))?;
            return Err(CommandAbort::RespondKeepingChanges(Box::new(pending)));
        }
    }
    Ok(())
}

/// Returns `true` if the object of `entry` has the key of `path`.
fn is_stored_at(entry: &ResolvedPath, path: &FsPath) -> bool {
    entry.mount_ctx.as_ref().is_some_and(|mount_ctx| {
        let source = match &entry.inode {
            InodeRecord::File(file) => inode::source_of(file, &entry.path, mount_ctx),
            InodeRecord::Dir(dir) => inode::marker_of(dir, &entry.path, mount_ctx),
        };
        source.is_some_and(|source| mount_ctx.path_of(&source.key).as_ref() == Some(path))
    })
}

/// Returns `true` if a directory can be moved to the missing `path` although objects are still
/// leaving it. That requires that they leave individually or with a move of exactly that directory,
/// and that this move is neither queued itself nor held.
pub(crate) fn can_queue(txn: &Txn<'_>, mount_ctx: &MountContext, path: &FsPath) -> Read<bool> {
    let mount = mount_ctx.id();
    let prefix = mount_ctx.dir_key(path);
    let file_key = mount_ctx.file_key(path);
    if pending_ops::has_effect(txn, mount, &file_key)?
        || pending_ops::intent_on_key(txn, mount, &file_key)?.is_some()
    {
        return Ok(false);
    }
    // The namespace has no entry under `path`, so every effect there removes an object.
    let is_leaving = match pending_ops::first_below(txn, mount_ctx, path)? {
        Some(PendingOp::Effect(id)) => txn.effect(id)?.is_some_and(|effect| !effect.held),
        Some(PendingOp::Intent(_)) | None => false,
    };
    let above = pending_ops::enclosing_tree_effects(txn, mount_ctx, path)?;
    let below = pending_ops::tree_effects_below(txn, mount, &prefix, 2)?;
    let frees_path = |effect: &Effect| matches!(&effect.kind, EffectKind::RenameTree(tree) if tree.from == prefix && !tree.queued);
    Ok(is_leaving && above.iter().chain(&below).all(frees_path))
}

/// Rejects restoring the entry of the object `key` if a queued move has taken its directory's path.
pub(crate) fn reject_queued_destination(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    key: &UfsKey,
) -> Step<()> {
    let Some(path) = mount_ctx.path_of(key) else {
        return Ok(());
    };
    for MovingTree { tree, .. } in MovingTree::enclosing(txn, mount_ctx, &path)? {
        if tree.queued && path.starts_with(&tree.new_path) {
            let message = format!(
                "{path} cannot be restored, because {} has since been moved to {}; both moves stay \
                 pending and readable until the store accepts the request, or `arustio fs pending \
                 --discard PATH` drops them",
                tree.old_path, tree.new_path
            );
            return Err(Rejection::new(ErrorKind::PermissionDenied, message).into());
        }
    }
    Ok(())
}

/// Checks that `path` and its missing ancestors can be created. Aborts the command, for the client
/// to retry, if an operation is pending on their object keys or if `proofs` do not show that the
/// client has just found them absent from the store.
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
    let first = first_missing(missing)?;
    pending_ops::await_reservation(txn, ctx, mount_ctx, missing.dir.id, &first)?;
    // A new directory can share its prefix with objects that have not moved away yet, but they
    // would hide a new file.
    let is_leaving = pending_departure(txn, mount_ctx, &first)?.is_some();
    if is_leaving
        && kind == FileKind::File
        && let Some(pending_op) = pending_departure(txn, mount_ctx, path)?
    {
        return Err(pending_ops::pending_outcome(txn, ctx, pending_op)?.into());
    }
    let mut prefix_path = missing.dir.path.clone();
    for name in names_to_check(txn, mount_ctx, missing)? {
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
    // Do not request a sync where its result would not be trusted.
    let mut is_hidden = pending_departure(txn, mount_ctx, &first_missing(missing)?)?.is_some();
    let mut prefix_path = missing.dir.path.clone();
    for name in names_to_check(txn, mount_ctx, missing)? {
        prefix_path = resolve::path_in(&prefix_path, name)?;
        is_hidden |= !await_own_keys(txn, ctx, mount_ctx, &prefix_path)?.is_empty();
    }
    if is_hidden {
        Ok(())
    } else {
        Proofs(proofs).require_absence(ctx, missing)
    }
}

/// Returns the missing components on whose keys an operation may be pending. That is only the first
/// one, unless an operation is pending under it or on an enclosing tree.
fn names_to_check<'m>(
    txn: &Txn<'_>,
    mount_ctx: &MountContext,
    missing: &'m MissingPath,
) -> Read<&'m [String]> {
    let names = missing.names.as_slice();
    if names.len() > 1 && !pending_ops::affects_dir(txn, mount_ctx, &first_missing(missing)?)? {
        return Ok(&names[..1]);
    }
    Ok(names)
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
    if let Some(moving) = MovingTree::enclosing(txn, mount_ctx, path)?.first()
        && let Some(twin) = moving.resolve_at_new_path(txn, path)?
        && twin.path != *path
        && twin.dir().is_some()
    {
        return Ok(Some(PendingOp::Effect(moving.effect.id)));
    }
    pending_ops::first_below(txn, mount_ctx, path)
}
