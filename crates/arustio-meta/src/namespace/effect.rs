//! How work that is owed to a UFS ends (P1 to P5, U4).
//!
//! Only the executor that the record names may say so, and never while a request without
//! an answer may still be carried out. Every end counts as a change of the names that the
//! effect covers and as a removal in their directories: a listing that was read
//! before may still show what is gone.

use arustio_types::meta::command::{Outcome, PendingOp, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::{
    EffectId, ErrorKind, FsPath, InodeId, ObjectVersion, SessionId, Source, UfsKey,
};

use super::resolve::{self, Found, MountContext};
use super::txn::{Context, Step, Txn};
use super::{dentry, directory, owed, tree};
use crate::engine::record::{InodeRecord, Marker};

/// Longest error that is kept.
const MAX_ERROR: usize = 1_000;

/// The parts of a rename.
struct Moving {
    from: UfsKey,
    version: ObjectVersion,
    to: UfsKey,
    inode: InodeId,
    old_path: FsPath,
    new_path: FsPath,
}

/// The effect, if the caller may end it now.
fn ending(txn: &Txn<'_>, ctx: &Context, id: EffectId) -> Step<(Effect, MountContext)> {
    let effect = owed::own_effect(txn, ctx, id)?;
    let on = owed::describe_target(txn, &effect)?;
    owed::await_silence(ctx, PendingOp::Effect(id), on, effect.in_doubt_until)?;
    let under = owed::mount_of(txn, effect.mount)?;
    Ok((effect, under))
}

fn moving(effect: &Effect) -> Step<Moving> {
    match &effect.kind {
        EffectKind::Rename {
            from,
            version,
            to,
            inode,
            old_path,
            new_path,
            ..
        } => Ok(Moving {
            from: from.clone(),
            version: version.clone(),
            to: to.clone(),
            inode: *inode,
            old_path: old_path.clone(),
            new_path: new_path.clone(),
        }),
        other => {
            let message = format!(
                "this effect is a {} and not, or no longer, a rename; look at it again",
                other.name()
            );
            Err(Rejection::new(ErrorKind::InvalidArgument, message).into())
        }
    }
}

/// The copy of a rename is verified: it is the source now.
pub(crate) fn copy_settled(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    version: &ObjectVersion,
) -> Step<Outcome> {
    let (effect, _) = ending(txn, ctx, id)?;
    let moving = moving(&effect)?;
    set_source(txn, moving.inode, (&moving.new_path, &moving.to), version)?;
    owed::delete_effect(txn, &effect);
    let effect = Effect {
        kind: EffectKind::Delete {
            key: moving.from.clone(),
            version: moving.version.clone(),
        },
        last_error: None,
        ..effect
    };
    owed::put_effect(txn, &effect);
    dentry::touch_path(txn, ctx, &moving.new_path)?;
    Ok(Outcome::CopyCompleted(effect))
}

/// Records the object that an inode has now, under the key of its path.
fn set_source(
    txn: &mut Txn<'_>,
    id: InodeId,
    (path, key): (&FsPath, &UfsKey),
    version: &ObjectVersion,
) -> Step<()> {
    let Some(mut inode) = txn.inode(id)? else {
        return Ok(());
    };
    let key = match resolve::find(txn, path)? {
        Found::Here(place) if place.id == id => place.key_to_record(path, key),
        _ => Some(key.clone()),
    };
    let version = version.clone();
    match &mut inode {
        InodeRecord::File(file) => (file.key, file.version) = (key, Some(version)),
        InodeRecord::Dir(dir) => dir.marker = Some(Marker { version, key }),
    }
    txn.put_inode(id, &inode);
    Ok(())
}

/// The work is done.
pub(crate) fn finish(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    marker: Option<&ObjectVersion>,
) -> Step<Outcome> {
    let (effect, under) = match txn.effect(id)? {
        // A report has no executor, so any session may dismiss it.
        Some(
            report @ Effect {
                kind: EffectKind::LostFile { .. },
                mount,
                ..
            },
        ) => (report, owed::mount_of(txn, mount)?),
        _ => ending(txn, ctx, id)?,
    };
    match &effect.kind {
        EffectKind::LostFile { .. } => {}
        EffectKind::Delete { key, .. } => dentry::touch(txn, ctx, &under, key)?,
        EffectKind::DeleteTree { prefix, root } => {
            tree::discard(txn, *root);
            dentry::touch(txn, ctx, &under, prefix)?;
        }
        EffectKind::PutMarker { key, dir, .. } => {
            if let (Some(version), Some(path)) = (marker, under.path_of(key)) {
                set_source(txn, *dir, (&path, key), version)?;
            }
            dentry::touch(txn, ctx, &under, key)?;
        }
        EffectKind::Rename { .. } | EffectKind::RenameTree(_) => {
            let message = "a rename ends with its copy settled, undone or dropped, never so";
            return Err(Rejection::new(ErrorKind::InvalidArgument, message).into());
        }
    }
    owed::delete_effect(txn, &effect);
    Ok(Outcome::Done)
}

/// The destination is somebody else's: the old name returns.
pub(crate) fn undo(txn: &mut Txn<'_>, ctx: &Context, id: EffectId) -> Step<Outcome> {
    let (effect, under) = ending(txn, ctx, id)?;
    let moving = moving(&effect)?;
    owed::delete_effect(txn, &effect);
    match txn.inode(moving.inode)? {
        Some(InodeRecord::File(_)) => return_file(txn, ctx, &moving)?,
        Some(InodeRecord::Dir(_)) => return_marker(txn, ctx, &under, &moving)?,
        None => {}
    }
    cover(txn, ctx, &under, &moving)
}

fn return_file(txn: &mut Txn<'_>, ctx: &Context, moving: &Moving) -> Step<()> {
    unlink_new(txn, ctx, moving)?;
    let Some(mut inode) = txn.inode(moving.inode)? else {
        return Ok(());
    };
    let parent = directory::ensure_parent(txn, ctx, &moving.old_path)?;
    if let InodeRecord::File(file) = &mut inode {
        file.key = parent.key_to_record(&moving.old_path, &moving.from);
        file.version = Some(moving.version.clone());
    }
    let name = moving.old_path.name().unwrap_or_default();
    if txn.dentry(parent.id, name)?.is_some() {
        // Its key is covered by the effect, so nobody can have taken the name; if it
        // were taken after all, the next sync finds the object.
        txn.delete_inode(moving.inode);
        return Ok(());
    }
    super::inode::advance_ctime(inode.attributes_mut(), ctx.now);
    dentry::link(txn, parent.id, name, moving.inode, &inode, ctx.at)?;
    dentry::entries_changed(txn, ctx, parent.id)?;
    Ok(())
}

/// A marker that could not be copied still marks the old directory.
fn return_marker(
    txn: &mut Txn<'_>,
    ctx: &Context,
    under: &MountContext,
    moving: &Moving,
) -> Step<()> {
    if let Some(InodeRecord::Dir(mut dir)) = txn.inode(moving.inode)? {
        dir.marker = None;
        txn.put_inode(moving.inode, &InodeRecord::Dir(dir));
    }
    let old = directory::ensure(txn, ctx, &moving.old_path)?;
    if let InodeRecord::Dir(mut dir) = txn.named_inode(old.id)? {
        let derived = under.dir_key(&moving.old_path);
        dir.marker = Some(Marker {
            version: moving.version.clone(),
            key: (moving.from != derived).then(|| moving.from.clone()),
        });
        txn.put_inode(old.id, &InodeRecord::Dir(dir));
    }
    Ok(())
}

/// The source is gone without a copy: the name is dropped.
pub(crate) fn drop_rename(
    txn: &mut Txn<'_>,
    ctx: &Context,
    id: EffectId,
    report: bool,
) -> Step<Outcome> {
    let (effect, under) = ending(txn, ctx, id)?;
    let moving = moving(&effect)?;
    owed::delete_effect(txn, &effect);
    match txn.inode(moving.inode)? {
        Some(InodeRecord::File(_)) => {
            unlink_new(txn, ctx, &moving)?;
            txn.delete_inode(moving.inode);
            if report {
                let paths = (moving.old_path.clone(), moving.new_path.clone());
                let reason = "its object was replaced or deleted in the store before it was copied";
                owed::report_lost_file(txn, ctx, effect.mount, paths, reason)?;
            }
        }
        Some(InodeRecord::Dir(mut dir)) => {
            dir.marker = None;
            txn.put_inode(moving.inode, &InodeRecord::Dir(dir));
        }
        None => {}
    }
    cover(txn, ctx, &under, &moving)
}

fn unlink_new(txn: &mut Txn<'_>, ctx: &Context, moving: &Moving) -> Step<()> {
    if let Found::Here(place) = resolve::find(txn, &moving.new_path)?
        && place.id == moving.inode
    {
        dentry::unlink_place(txn, ctx, &place)?;
    }
    Ok(())
}

fn cover(txn: &mut Txn<'_>, ctx: &Context, under: &MountContext, moving: &Moving) -> Step<Outcome> {
    dentry::touch(txn, ctx, under, &moving.from)?;
    dentry::touch(txn, ctx, under, &moving.to)?;
    Ok(Outcome::Done)
}

/// It could not be done for now. The effect stays, says why, and belongs to nobody, so that
/// whoever needs it next can go on with it at once.
pub(crate) fn failed(txn: &mut Txn<'_>, ctx: &Context, id: EffectId, error: &str) -> Step<Outcome> {
    let mut effect = owed::own_effect(txn, ctx, id)?;
    effect.last_error = Some(error.chars().take(MAX_ERROR).collect());
    effect.executor = SessionId::new(0);
    owed::put_effect(txn, &effect);
    Ok(Outcome::Done)
}

/// Where a detached object lies, from what its record says and where it was.
pub(crate) fn detached_source(
    inode: &InodeRecord,
    prefix: &UfsKey,
    relative: &str,
) -> Option<Source> {
    let join = |end: &str| UfsKey::new(&format!("{}{relative}{end}", prefix.as_str()));
    match inode {
        InodeRecord::File(file) => Some(Source {
            key: file.key.clone().unwrap_or_else(|| join("")),
            version: file.version.clone()?,
        }),
        InodeRecord::Dir(dir) => {
            let marker = dir.marker.as_ref()?;
            let end = if relative.is_empty() { "" } else { "/" };
            Some(Source {
                key: marker.key.clone().unwrap_or_else(|| join(end)),
                version: marker.version.clone(),
            })
        }
    }
}
