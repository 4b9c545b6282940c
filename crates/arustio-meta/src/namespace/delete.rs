//! Deletes entries from the namespace, and records effects that delete their objects later.
//!
//! A file or an empty directory gets one effect for its object. A tree is detached by removing its
//! root's entry. Its records still hold the (key, version) pairs, which the executor deletes page
//! by page. No other object is ever deleted.

use std::collections::BTreeSet;

use arustio_types::meta::command::{DeleteArgs, Outcome, Proof, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind, RestoreMode};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::text::shell_quoted;
use arustio_types::{EffectId, ErrorKind, FsPath, InodeId};

use super::detached::DetachedTree;
use super::proof::Proofs;
use super::resolve::{self, MissingPath, MountContext, ResolvedPath};
use super::restore::Restorer;
use super::txn::{Context, Read, Step, Txn};
use super::{dentry, directory, inode, move_conflicts, pending_ops, permission, tree, undo_record};
use crate::engine::record::UndoRecord;

/// Deletes a file, an empty directory or a whole tree from the namespace, and records effects to
/// delete its objects.
pub(crate) fn delete(txn: &mut Txn<'_>, ctx: &Context, request: &DeleteArgs) -> Step<Outcome> {
    let resolved = match resolve::lookup(txn, &request.path)? {
        Ok(resolved) => resolved,
        Err(missing) => {
            let rejection = reject_not_found(txn, ctx, &request.path, &missing, &request.proofs)?;
            return Err(rejection.into());
        }
    };
    reject_root_or_mount(txn, &resolved, "deleted")?;
    if let Some(mount_ctx) = &resolved.mount_ctx {
        if !request.arustio_only {
            permission::check_writable(mount_ctx, &request.path)?;
        }
        // An entry that is deleted only from the namespace must be found at the same path by the
        // next sync, so its object has to finish moving first.
        if request.arustio_only || (request.recursive && resolved.dir().is_some()) {
            pending_ops::await_name(txn, ctx, mount_ctx, &request.path)?
        } else {
            move_conflicts::await_name(txn, ctx, mount_ctx, &request.path)?
        }
    }
    let version = resolved.file().and_then(|file| file.version.as_ref());
    if request.version.is_some() && request.version.as_ref() != version {
        let message = "the file has another version; look it up again";
        return Err(Rejection::on(ErrorKind::Moved, &request.path, message).into());
    }
    let mut outcome = match (&resolved.inode.kind(), request.recursive) {
        (arustio_types::meta::FileKind::File, _) => delete_file(txn, ctx, request, &resolved),
        (_, false) => delete_empty(txn, ctx, request, &resolved),
        (_, true) => delete_tree(txn, ctx, request, &resolved),
    }?;
    if let (Outcome::Deleted { effects, .. }, false) = (&mut outcome, request.arustio_only) {
        effects.extend(directory::keep_parent(
            txn,
            ctx,
            &request.path,
            request.keep_parent,
        )?);
    }
    Ok(outcome)
}

/// Returns the `NotFound` rejection for a path that is not in the namespace. The object store could
/// still have the path, so unless `proofs` show that the client has just checked the store, this
/// aborts the command and makes the client check first.
pub(crate) fn reject_not_found(
    txn: &Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    missing: &MissingPath,
    proofs: &[Proof],
) -> Step<Rejection> {
    move_conflicts::confirm_missing(txn, ctx, path, missing, proofs)?;
    Ok(Rejection::on(
        ErrorKind::NotFound,
        path,
        "no such file or directory",
    ))
}

/// Rejects moving or deleting `/`, a mount point, or a directory that contains a mount point.
/// `verb` is the operation's past participle, for the error message.
pub(crate) fn reject_root_or_mount(txn: &Txn<'_>, resolved: &ResolvedPath, verb: &str) -> Step<()> {
    let reject = |message: String| Rejection::on(ErrorKind::Unsupported, &resolved.path, message);
    if resolved.is_mount_point() {
        let path = &resolved.path;
        let message = format!(
            "it is a mount point and cannot be {verb}; to unmount it, run: arustio fs unmount \
             {quoted}",
            quoted = shell_quoted(path)
        );
        return Err(reject(message).into());
    }
    if resolved.path.is_root() {
        return Err(reject(format!(
            "the root cannot be {verb}; specify a path under it"
        ))
        .into());
    }
    if resolved.dir().is_none() {
        return Ok(());
    }
    for mount in txn.mounts()? {
        let path = &mount.spec.path;
        if path.starts_with(&resolved.path) {
            let message = format!(
                "it contains the mount point {path}, so it cannot be {verb}; first run: arustio \
                 fs unmount {quoted}",
                quoted = shell_quoted(path)
            );
            return Err(reject(message).into());
        }
    }
    Ok(())
}

fn delete_file(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &DeleteArgs,
    resolved: &ResolvedPath,
) -> Step<Outcome> {
    let source = match (&resolved.mount_ctx, resolved.file()) {
        (Some(mount_ctx), Some(file)) if !request.arustio_only => {
            inode::source_of(file, &resolved.path, mount_ctx)
        }
        _ => None,
    };
    dentry::unlink_resolved(txn, ctx, resolved)?;
    txn.delete_inode(resolved.id);
    let effects = record_delete_effect(txn, ctx, resolved, source)?;
    Ok(Outcome::Deleted { effects, names: 1 })
}

/// Records an effect that deletes `source`, the object of `resolved`, if there is one.
pub(crate) fn record_delete_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    resolved: &ResolvedPath,
    source: Option<arustio_types::Source>,
) -> Read<Vec<Effect>> {
    let (Some(mount_ctx), Some(source)) = (&resolved.mount_ctx, source) else {
        return Ok(Vec::new());
    };
    let undo = UndoRecord {
        source: undo_record::save_entry(txn, resolved, mount_ctx, &source)?,
        replaced: None,
    };
    let kind = EffectKind::Delete {
        key: source.key,
        version: source.version,
    };
    let effect = undo_record::new_effect(txn, ctx, mount_ctx.id(), kind, &undo)?;
    Ok(vec![effect])
}

fn delete_empty(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &DeleteArgs,
    resolved: &ResolvedPath,
) -> Step<Outcome> {
    let Some(dir) = resolved.dir() else {
        return Ok(Outcome::Done);
    };
    if dir.children > 0 {
        let message = "the directory is not empty; delete it recursively (library: \
                       `remove_dir_all`, CLI: --recursive)";
        return Err(Rejection::on(ErrorKind::NotEmpty, &request.path, message).into());
    }
    let mut marker = None;
    if let Some(mount_ctx) = &resolved.mount_ctx {
        move_conflicts::await_empty_dir(txn, ctx, mount_ctx, &request.path)?;
        if !request.arustio_only {
            Proofs(&request.proofs).require_dir_sync(ctx, &request.path)?;
            marker = inode::marker_of(dir, &request.path, mount_ctx);
        }
    }
    dentry::unlink_resolved(txn, ctx, resolved)?;
    txn.delete_inode(resolved.id);
    let effects = record_delete_effect(txn, ctx, resolved, marker)?;
    Ok(Outcome::Deleted { effects, names: 1 })
}

fn delete_tree(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &DeleteArgs,
    resolved: &ResolvedPath,
) -> Step<Outcome> {
    let survey = tree::survey(
        txn,
        resolved.id,
        &request.path,
        ctx.limits.max_surveyed_entries,
    )?;
    let mut effects = Vec::new();
    match &resolved.mount_ctx {
        Some(mount_ctx) => {
            pending_ops::await_below(txn, ctx, mount_ctx, &request.path)?;
            let deletes_objects = !request.arustio_only;
            if deletes_objects {
                // Only known objects are deleted, and cached metadata can be arbitrarily old, so
                // the caller must have just synced the tree. If the survey found a directory that
                // was never listed completely, request a sync of that directory too.
                Proofs(&request.proofs).require_dir_sync(ctx, &request.path)?;
                if let Some(dir) = &survey.unloaded {
                    Proofs(&request.proofs).require_dir_sync(ctx, dir)?;
                }
            }
            dentry::unlink_resolved(txn, ctx, resolved)?;
            if deletes_objects && (survey.objects > 0 || !survey.complete) {
                effects.push(record_delete_tree_effect(txn, ctx, mount_ctx, resolved)?);
            } else {
                tree::discard(txn, resolved.id);
            }
        }
        None => {
            dentry::unlink_resolved(txn, ctx, resolved)?;
            tree::discard(txn, resolved.id);
        }
    }
    Ok(Outcome::Deleted {
        effects,
        names: survey.names + 1,
    })
}

fn record_delete_tree_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    resolved: &ResolvedPath,
) -> Read<Effect> {
    let prefix = mount_ctx.dir_key(&resolved.path);
    let progress = DetachedTree {
        prefix: Some(prefix.clone()),
        last_freed: None,
    };
    progress.store(txn, resolved.id);
    let kind = EffectKind::DeleteTree {
        prefix,
        root: resolved.id,
    };
    pending_ops::new_effect(txn, ctx, mount_ctx.id(), kind)
}

/// Frees the records of `inodes` after the client has deleted their objects from the store. The
/// inodes belong to the directory tree that the pending operation `effect` is deleting. Also saves
/// the progress, so that a client that resumes the delete skips these inodes.
///
/// `rejected` lists those of `inodes` whose objects the store has not deleted. They return to the
/// namespace, with the directories above them.
pub(crate) fn free_detached(
    txn: &mut Txn<'_>,
    ctx: &Context,
    effect: EffectId,
    inodes: &[InodeId],
    rejected: &[InodeId],
    mode: RestoreMode,
) -> Step<Outcome> {
    let effect = pending_ops::held_effect(txn, ctx, effect)?;
    let mount_ctx = pending_ops::mount_of(txn, effect.mount)?;
    let EffectKind::DeleteTree { root, prefix } = effect.kind else {
        let message = "this effect does not delete a tree; this is a bug in the client";
        return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
    };
    if inodes.len() > MAX_PAGE {
        let message =
            format!("one command can free at most {MAX_PAGE} files; send smaller batches");
        return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
    }
    let mut to_free: BTreeSet<InodeId> = inodes.iter().copied().collect();
    let mut to_delete = Vec::new();
    let mut nonempty_dirs = BTreeSet::new();
    let mut progress = DetachedTree {
        prefix: Some(prefix.clone()),
        ..DetachedTree::load(txn, root)?
    };
    let after = progress.last_freed.clone();
    let mut budget = ctx
        .limits
        .max_surveyed_entries
        .saturating_add(to_free.len() as u64);
    for node in tree::walk_after(txn, root, after.as_deref())? {
        let node = node?;
        budget = budget.saturating_sub(1);
        // A directory is kept as long as any of its entries is kept.
        if to_free.remove(&node.id) && !nonempty_dirs.remove(&node.id) {
            if nonempty_dirs.is_empty() {
                progress.last_freed = Some(node.relative.clone());
            }
            to_delete.push(node);
        } else {
            nonempty_dirs.insert(node.parent);
        }
        if to_free.is_empty() || budget == 0 {
            break;
        }
    }
    let rejected: BTreeSet<InodeId> = rejected.iter().copied().collect();
    let restorer = Restorer {
        ctx,
        mount_ctx: &mount_ctx,
        mode,
    };
    let entries = to_delete
        .iter()
        .map(|node| (node.id, Some(node.parent), &*node.relative));
    for (id, parent, relative) in entries.chain([(root, None, "")]) {
        if rejected.contains(&id) {
            restorer.restore_from_tree(txn, &prefix, id, parent, relative)?;
        }
    }
    for node in &to_delete {
        tree::free(txn, node);
    }
    if progress.last_freed != after {
        progress.store(txn, root);
    }
    Ok(Outcome::Done)
}
