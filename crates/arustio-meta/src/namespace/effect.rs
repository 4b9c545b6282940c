//! Completes effects, the pending operations on a store. See `docs/design/pending-operations.md`.
//!
//! Only the executor named in the record may complete an effect, and never while the store may
//! still execute an in-doubt request. Completion counts as both a change and a removal of the
//! entries that the effect covers, because an earlier listing may still show an object that has
//! been deleted.

use arustio_types::meta::command::{Outcome, PendingOp, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename, RestoreMode};
use arustio_types::meta::mount::MountEntry;
use arustio_types::{
    EffectId, ErrorKind, FsPath, InodeId, ObjectVersion, SessionId, Source, UfsKey,
};

use super::resolve::{self, MountContext, Resolution};
use super::restore::Restorer;
use super::txn::{Context, Step, Txn};
use super::{dentry, move_conflicts, pending_ops, tree, undo_record};
use crate::engine::record::{FileRecord, InodeRecord, Marker, SavedEntry};
use crate::engine::{Family, key};

/// The maximum length, in characters, of the error message that is stored with a failed store
/// operation.
const MAX_ERROR_CHARS: usize = 1_000;

/// Returns the effect `id` and its mount if the caller is allowed to complete it. Aborts the
/// command if the caller's session does not hold the effect, or if a store request for it got no
/// response and could still execute.
fn completable_effect(txn: &Txn<'_>, ctx: &Context, id: EffectId) -> Step<(Effect, MountContext)> {
    let effect = pending_ops::held_effect(txn, ctx, id)?;
    let target = pending_ops::describe_target(txn, &effect)?;
    pending_ops::await_in_doubt_expiry(ctx, PendingOp::Effect(id), target, effect.in_doubt_until)?;
    let mount_ctx = pending_ops::mount_of(txn, effect.mount)?;
    Ok((effect, mount_ctx))
}

fn as_rename(effect: &Effect) -> Step<ObjectRename> {
    match &effect.kind {
        EffectKind::Rename(rename) => Ok(rename.clone()),
        other => {
            let message = format!(
                "this effect is a {} and not, or no longer, a rename; fetch it again",
                other.name()
            );
            Err(Rejection::new(ErrorKind::InvalidArgument, message).into())
        }
    }
}

/// Completes the copy step of the pending rename `id`: points the inode at the verified copy, which
/// has `version`, and turns the rename into a pending delete of the old object.
pub(crate) fn complete_copy(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    version: &ObjectVersion,
) -> Step<Outcome> {
    let (effect, mount_ctx) = completable_effect(txn, ctx, id)?;
    let rename = as_rename(&effect)?;
    if mount_ctx.directories_are_real() && rename.from.as_str().ends_with('/') {
        await_dir_emptied(txn, ctx, &mount_ctx, &rename.from)?;
    }
    let mut undo = undo_record::load(txn, id)?;
    undo.replaced = None;
    set_source(txn, rename.inode, &rename.new_path, &rename.to, version)?;
    pending_ops::delete_effect(txn, &effect);
    undo_record::put(txn, id, &undo);
    let effect = Effect {
        kind: EffectKind::Delete {
            key: rename.from.clone(),
            version: rename.version.clone(),
        },
        last_error: None,
        ..effect
    };
    pending_ops::put_effect(txn, &effect);
    dentry::touch_path(txn, ctx, &rename.new_path)?;
    Ok(Outcome::CopyCompleted(effect))
}

/// Aborts with `Outcome::Pending` while another effect has yet to remove an object from the real
/// directory `dir`. Deleting the directory before that would do nothing, and it would reappear.
fn await_dir_emptied(
    txn: &Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    dir: &UfsKey,
) -> Step<()> {
    let limit = 2 * ctx.limits.max_entries_per_move_step;
    for other in pending_ops::effects_below(txn, mount_ctx.id(), dir, limit)? {
        // An effect waits only for those on longer keys, so there is no cycle.
        if let EffectKind::Rename(ObjectRename { from: key, .. }) | EffectKind::Delete { key, .. } =
            &other.kind
            && key != dir
            && key.as_str().starts_with(dir.as_str())
        {
            let other = PendingOp::Effect(other.id);
            return Err(pending_ops::pending_outcome(txn, ctx, other)?.into());
        }
    }
    Ok(())
}

/// Records `key` and `version` as the object of inode `id`. The key is stored only if it cannot be
/// derived from `path`.
fn set_source(
    txn: &mut Txn<'_>,
    id: InodeId,
    path: &FsPath,
    key: &UfsKey,
    version: &ObjectVersion,
) -> Step<()> {
    let Some(mut inode) = txn.inode(id)? else {
        return Ok(());
    };
    let key = match resolve::find(txn, path)? {
        Resolution::Exists(resolved) if resolved.id == id => resolved.key_to_record(path, key),
        _ => Some(key.clone()),
    };
    let version = version.clone();
    match &mut inode {
        InodeRecord::File(file) => {
            // The copy can have another ETag, but the file keeps its own.
            let of_source = || Some(file.version.as_ref()?.identity.etag());
            let etag = file.recorded_etag.clone().or_else(of_source);
            file.recorded_etag = etag.filter(|etag| *etag != version.identity.etag());
            (file.key, file.version) = (key, Some(version));
        }
        InodeRecord::Dir(dir) => dir.marker = Some(Marker { version, key }),
    }
    txn.put_inode(id, &inode);
    Ok(())
}

/// Completes an effect that the caller has applied to the store, or dismisses the report of a lost
/// file. `marker` is the version of the directory object that a `PutMarker` effect wrote. Rejects
/// rename effects.
pub(crate) fn finish(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    marker: Option<&ObjectVersion>,
) -> Step<Outcome> {
    let (effect, mount_ctx) = match txn.effect(id)? {
        // A report has no executor, so any session may dismiss it.
        Some(
            report @ Effect {
                kind: EffectKind::LostFile { .. },
                mount,
                ..
            },
        ) => (report, pending_ops::mount_of(txn, mount)?),
        _ => completable_effect(txn, ctx, id)?,
    };
    match &effect.kind {
        EffectKind::LostFile { .. } => {}
        EffectKind::Delete { key, .. } => dentry::touch(txn, ctx, &mount_ctx, key)?,
        EffectKind::DeleteTree { prefix, root } => {
            tree::discard(txn, *root);
            dentry::touch(txn, ctx, &mount_ctx, prefix)?;
        }
        EffectKind::PutMarker { key, dir, .. } => {
            if let (Some(version), Some(path)) = (marker, mount_ctx.path_of(key)) {
                set_source(txn, *dir, &path, key, version)?;
            }
            dentry::touch(txn, ctx, &mount_ctx, key)?;
        }
        EffectKind::Rename(_) | EffectKind::RenameTree(_) => {
            let message = "a rename cannot be finished with this command; complete its copy, \
                           undo it or drop it";
            return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
        }
    }
    pending_ops::delete_effect(txn, &effect);
    Ok(Outcome::Done)
}

/// Undoes a rename or delete that the store has rejected. The entry returns to the path of its
/// object, and so does a file that the rename would have replaced.
pub(crate) fn undo(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    mode: RestoreMode,
) -> Step<Outcome> {
    let (effect, mount_ctx) = completable_effect(txn, ctx, id)?;
    let undo = undo_record::load(txn, id)?;
    let restorer = Restorer {
        ctx,
        mount_ctx: &mount_ctx,
        mode,
    };
    pending_ops::delete_effect(txn, &effect);
    if let EffectKind::Delete { key, version } = effect.kind {
        move_conflicts::reject_queued_destination(txn, &mount_ctx, &key)?;
        let source = Source { key, version };
        restorer.restore(txn, &source, undo.source)?;
        dentry::touch(txn, ctx, &mount_ctx, &source.key)?;
        return Ok(Outcome::Done);
    }
    let rename = as_rename(&effect)?;
    move_conflicts::reject_queued_destination(txn, &mount_ctx, &rename.from)?;
    // With the original mode, the caller of the rename is still waiting, and gets the error.
    if mode == RestoreMode::Private {
        let mut mount = MountEntry::clone(&mount_ctx.entry);
        mount.last_undone_move = mount.last_undone_move.max(id);
        txn.put(Family::Mounts, key::mount(mount.id), &mount);
    }
    let source = Source {
        key: rename.from.clone(),
        version: rename.version.clone(),
    };
    match txn.inode(rename.inode)? {
        Some(InodeRecord::File(file)) => {
            unlink_new(txn, ctx, &rename)?;
            if !restorer.link_file(txn, &source, rename.inode, file, &undo.source.dirs)? {
                txn.delete_inode(rename.inode);
            }
        }
        Some(InodeRecord::Dir(mut dir)) => {
            dir.marker = None;
            txn.put_inode(rename.inode, &InodeRecord::Dir(dir));
            restorer.restore(txn, &source, undo.source)?;
        }
        None => {}
    }
    end_without_copy(txn, &restorer, &rename, undo.replaced)
}

/// Drops a pending rename whose source object disappeared from the store before it was copied. If
/// the renamed entry is a file, deletes it from the namespace and, if `report` is set, reports it
/// as lost, and restores the file that it would have replaced. If it is a directory, keeps the
/// directory and only clears the reference to its marker object.
pub(crate) fn drop_rename(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    report: bool,
    mode: RestoreMode,
) -> Step<Outcome> {
    let (effect, mount_ctx) = completable_effect(txn, ctx, id)?;
    let rename = as_rename(&effect)?;
    let undo = undo_record::load(txn, id)?;
    pending_ops::delete_effect(txn, &effect);
    match txn.inode(rename.inode)? {
        Some(InodeRecord::File(_)) => {
            unlink_new(txn, ctx, &rename)?;
            txn.delete_inode(rename.inode);
            if report {
                let old_path = rename.old_path.clone();
                let new_path = rename.new_path.clone();
                let reason = "its object was replaced or deleted in the store before it was copied";
                pending_ops::report_lost_file(txn, ctx, effect.mount, old_path, new_path, reason)?;
            }
        }
        Some(InodeRecord::Dir(mut dir)) => {
            dir.marker = None;
            txn.put_inode(rename.inode, &InodeRecord::Dir(dir));
        }
        None => {}
    }
    let restorer = Restorer {
        ctx,
        mount_ctx: &mount_ctx,
        mode,
    };
    end_without_copy(txn, &restorer, &rename, undo.replaced)
}

fn unlink_new(txn: &mut Txn<'_>, ctx: &Context, rename: &ObjectRename) -> Step<()> {
    if let Resolution::Exists(resolved) = resolve::find(txn, &rename.new_path)?
        && resolved.id == rename.inode
    {
        dentry::unlink_resolved(txn, ctx, &resolved)?;
    }
    Ok(())
}

/// Ends a rename that made no copy: restores the file that it would have replaced, if any, and
/// protects both paths from stale listings.
fn end_without_copy(
    txn: &mut Txn<'_>,
    restorer: &Restorer<'_>,
    rename: &ObjectRename,
    replaced: Option<FileRecord>,
) -> Step<Outcome> {
    if let Some(version) = rename.expected.clone() {
        let key = rename.to.clone();
        let saved = SavedEntry {
            file: replaced,
            dirs: Vec::new(),
        };
        restorer.restore(txn, &Source { key, version }, saved)?;
    }
    dentry::touch(txn, restorer.ctx, restorer.mount_ctx, &rename.from)?;
    dentry::touch(txn, restorer.ctx, restorer.mount_ctx, &rename.to)?;
    Ok(Outcome::Done)
}

/// Records that the caller failed to execute an effect, and stores `error` with it. The effect
/// stays pending, but the caller no longer holds it, so another client can claim it immediately.
pub(crate) fn record_failure(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    error: &str,
) -> Step<Outcome> {
    let mut effect = pending_ops::held_effect(txn, ctx, id)?;
    // A client that only hands the effect over to a server sends no error.
    effect.last_error = (!error.is_empty()).then(|| error.chars().take(MAX_ERROR_CHARS).collect());
    effect.executor = SessionId::new(0);
    pending_ops::put_effect(txn, &effect);
    Ok(Outcome::Done)
}
