//! Renames a file or directory within one mount.
//!
//! The namespace moves a single entry atomically. Every object under it then needs an effect that
//! copies it and deletes the original. Until that effect completes, a moved file keeps its old
//! source under its new path. It keeps its content id permanently, so cached blocks and open
//! handles are unaffected.
//!
//! The objects of a small directory get their effects in the same command. A larger directory gets
//! a single effect and records the prefix that its objects still have; see `large`. So does a
//! directory of any size that queues behind the move that frees its destination.

mod large;

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{Outcome, Rejection, RenameArgs};
use arustio_types::meta::effect::{Effect, EffectKind, MoveProgress, ObjectRename};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId};

use super::object_move::{TreeMove, join, pin_source};
use super::proof::Proofs;
use super::resolve::{self, MissingPath, MountContext, ResolvedPath};
use super::tree::TreeEntry;
use super::txn::{Context, Read, Step, Txn};
use super::{
    delete, dentry, directory, inode, move_conflicts, pending_ops, permission, tree, undo_record,
};
use crate::engine::record::{InodeRecord, Loaded, UndoRecord};

pub(crate) use large::expand;

/// The destination of a rename.
struct RenameTarget {
    parent: InodeId,
    /// The existing file that the rename replaces, if any.
    replaced: Option<ResolvedPath>,
    /// Whether an earlier move has yet to take its objects out of the destination.
    queued: bool,
}

/// Renames a file or directory in the namespace, and records effects to move its objects.
pub(crate) fn rename(txn: &mut Txn<'_>, ctx: &Context, request: &RenameArgs) -> Step<Outcome> {
    let source = match resolve::lookup(txn, &request.from)? {
        Ok(resolved) => resolved,
        Err(missing) => {
            let rejection =
                delete::reject_not_found(txn, ctx, &request.from, &missing, &request.proofs)?;
            return Err(rejection.into());
        }
    };
    delete::reject_root_or_mount(txn, &source, "moved")?;
    if request.from == request.to {
        return Ok(Outcome::Renamed {
            effects: Vec::new(),
        });
    }
    if request.to.starts_with(&request.from) {
        let message = format!("a directory cannot be moved into itself ({})", request.to);
        return Err(Rejection::on(ErrorKind::InvalidArgument, &request.from, message).into());
    }
    if let Some(mount_ctx) = &source.mount_ctx {
        permission::check_writable(mount_ctx, &request.from)?;
        match source.dir() {
            Some(_) => pending_ops::await_name(txn, ctx, mount_ctx, &request.from)?,
            None => move_conflicts::await_name(txn, ctx, mount_ctx, &request.from)?,
        }
    }
    let target = resolve_target(txn, ctx, request, &source)?;
    if let (Some(mount_ctx), Some(_)) = (&source.mount_ctx, source.dir()) {
        mount_ctx.check_new_key(&request.to, FileKind::Directory)?;
        pending_ops::await_below(txn, ctx, mount_ctx, &request.from)?;
        if !target.queued {
            pending_ops::await_name(txn, ctx, mount_ctx, &request.to)?;
            pending_ops::await_below(txn, ctx, mount_ctx, &request.to)?;
        }
    }
    let mut effects = match source.inode.clone() {
        InodeRecord::File(_) => move_file(txn, ctx, request, &source, &target)?,
        InodeRecord::Dir(_) => move_dir(txn, ctx, request, &source, &target)?,
    };
    if source.parent != Some(target.parent) {
        dentry::entries_changed(txn, ctx, target.parent)?;
    }
    effects.extend(directory::keep_parent(
        txn,
        ctx,
        &request.from,
        request.keep_parent,
    )?);
    Ok(Outcome::Renamed { effects })
}

fn resolve_target(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
) -> Step<RenameTarget> {
    match resolve::lookup(txn, &request.to)? {
        Ok(resolved) => {
            if resolved.is_mount_point() || resolved.path.is_root() {
                delete::reject_root_or_mount(txn, &resolved, "replaced")?;
            }
            require_same_mount(request, source, resolved.mount_ctx.as_ref())?;
            existing_target(txn, ctx, request, source, resolved)
        }
        Err(missing) => {
            require_same_mount(request, source, missing.dir.mount_ctx.as_ref())?;
            if let Some(mount_ctx) = &source.mount_ctx
                && request.may_queue
                && source.dir().is_some()
                && missing.parent_exists()
                && move_conflicts::can_queue(txn, mount_ctx, &request.to)?
            {
                // A sync would only find the departing objects, and would prove nothing.
                return Ok(RenameTarget {
                    parent: missing.dir.id,
                    replaced: None,
                    queued: true,
                });
            }
            new_target(txn, ctx, request, &missing)
        }
    }
}

fn require_same_mount(
    request: &RenameArgs,
    source: &ResolvedPath,
    target: Option<&MountContext>,
) -> Step<()> {
    let id = |mount_ctx: Option<&MountContext>| mount_ctx.map(MountContext::id);
    if id(source.mount_ctx.as_ref()) == id(target) {
        return Ok(());
    }
    let message = format!(
        "{} is in a different mount, and a move cannot cross mounts; copy it and delete the \
         original (arustio fs cp -r, then arustio fs rm -r)",
        request.to
    );
    Err(Rejection::on(ErrorKind::Unsupported, &request.from, message).into())
}

fn existing_target(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
    resolved: ResolvedPath,
) -> Step<RenameTarget> {
    let reject = |kind, message: &str| Rejection::on(kind, &request.to, message);
    if let Some(mount_ctx) = &resolved.mount_ctx {
        move_conflicts::await_name(txn, ctx, mount_ctx, &request.to)?;
    }
    if resolved.dir().is_some() {
        let message = "a directory with this name already exists; specify a path inside it, or \
                       delete it first";
        let kind = match source.dir() {
            Some(_) => ErrorKind::AlreadyExists,
            None => ErrorKind::IsADirectory,
        };
        return Err(reject(kind, message).into());
    }
    if source.dir().is_some() {
        let message = "a file with this name already exists, and a directory cannot replace it";
        return Err(reject(ErrorKind::NotADirectory, message).into());
    }
    if !request.replace {
        let message = "the destination already exists; choose another name, or overwrite \
                       it (library: `replace`, CLI: --force)";
        return Err(reject(ErrorKind::AlreadyExists, message).into());
    }
    if let Some(mount_ctx) = &resolved.mount_ctx {
        move_conflicts::await_key_free(txn, ctx, mount_ctx, &request.to)?;
    }
    match resolved.parent {
        Some(parent) => Ok(RenameTarget {
            parent,
            replaced: Some(resolved),
            queued: false,
        }),
        None => Err(reject(ErrorKind::IsADirectory, "it is the root").into()),
    }
}

fn new_target(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    missing: &MissingPath,
) -> Step<RenameTarget> {
    // Check a directory as if it were a file: its objects move with it, so no other objects may
    // remain under its prefix.
    move_conflicts::await_creatable(
        txn,
        ctx,
        &request.to,
        FileKind::File,
        missing,
        &request.proofs,
    )?;
    directory::require_parent(&request.to, missing)?;
    Ok(RenameTarget {
        parent: missing.dir.id,
        replaced: None,
        queued: false,
    })
}

fn move_file(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
    target: &RenameTarget,
) -> Step<Vec<Effect>> {
    let mut moved = None;
    let mut inode = source.inode.clone();
    if let (InodeRecord::File(file), Some(mount_ctx)) = (&mut inode, &source.mount_ctx)
        && let Some(object) = inode::source_of(file, &request.from, mount_ctx)
    {
        file.content = inode::content_of(file, &request.from, mount_ctx, ctx.incarnation);
        file.key = Some(object.key.clone());
        let replaced = target.replaced.as_ref().and_then(ResolvedPath::file);
        let now = replaced.map_or(ctx.now, |replaced| replaced.last_modified.max(ctx.now));
        inode::advance_last_modified(file, now);
        // If the move is undone, the entry returns to the path of its object. That differs from
        // `request.from` if an enclosing directory move has not reached the object yet.
        let object_path = mount_ctx.path_of(&object.key);
        let undo = UndoRecord {
            source: undo_record::save_entry(txn, source, mount_ctx, &object)?,
            replaced: replaced.cloned(),
        };
        let kind = EffectKind::Rename(ObjectRename {
            from: object.key,
            version: object.version,
            to: mount_ctx.file_key(&request.to),
            expected: replaced.and_then(|file| file.version.clone()),
            write_id: request.write_id,
            inode: source.id,
            old_path: object_path.unwrap_or_else(|| request.from.clone()),
            new_path: request.to.clone(),
            progress: MoveProgress::new(file.size),
        });
        moved = Some((mount_ctx.id(), (kind, undo)));
    }
    dentry::unlink_resolved(txn, ctx, source)?;
    let name = request.to.name().unwrap_or_default();
    inode::advance_ctime(inode.attributes_mut(), ctx.now);
    dentry::link(txn, target.parent, name, source.id, &inode, ctx.log_index)?;
    if let Some(resolved) = &target.replaced {
        txn.delete_inode(resolved.id);
    }
    match moved {
        Some((mount, moved)) => Ok(record_effects(txn, ctx, mount, vec![moved])?),
        None => Ok(Vec::new()),
    }
}

/// Records one effect for each of `moves` on `mount`, in order, and returns them.
fn record_effects(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    moves: Vec<(EffectKind, UndoRecord)>,
) -> Read<Vec<Effect>> {
    let record = |(kind, undo)| undo_record::new_effect(txn, ctx, mount, kind, &undo);
    moves.into_iter().map(record).collect()
}

fn move_dir(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
    target: &RenameTarget,
) -> Step<Vec<Effect>> {
    let effects = match &source.mount_ctx {
        Some(mount_ctx) if target.queued => {
            vec![large::begin(txn, ctx, request, source, mount_ctx, true)?]
        }
        Some(mount_ctx) => {
            match entries_if_small(txn, source.id, ctx.limits.max_inline_move_entries)? {
                Some(nodes) => move_small_dir(txn, ctx, request, source, mount_ctx, nodes)?,
                None => vec![large::begin(txn, ctx, request, source, mount_ctx, false)?],
            }
        }
        None => {
            reject_too_deep(txn, ctx, request, source)?;
            Vec::new()
        }
    };
    dentry::unlink_resolved(txn, ctx, source)?;
    let name = request.to.name().unwrap_or_default();
    let mut inode = txn.linked_inode(source.id)?;
    inode::advance_ctime(inode.attributes_mut(), ctx.now);
    dentry::link(txn, target.parent, name, source.id, &inode, ctx.log_index)?;
    Ok(effects)
}

/// Rejects the move of a directory that is not in any mount if a path under it would exceed the
/// maximum length. In a mount, such an entry survives as an object at its old key, but outside
/// mounts it would be lost.
fn reject_too_deep(
    txn: &Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
) -> Step<()> {
    if request.to.as_str().len() <= request.from.as_str().len() {
        return Ok(());
    }
    let limit = usize::try_from(ctx.limits.max_surveyed_entries).unwrap_or(usize::MAX);
    for node in tree::walk(txn, source.id).take(limit) {
        let relative = node?.relative;
        if !resolve::has_path(&request.to, &relative) {
            return join(&request.to, &relative).map(drop);
        }
    }
    Ok(())
}

/// Returns all entries under `root`, or `None` if there are more than `limit`.
fn entries_if_small(txn: &Txn<'_>, root: InodeId, limit: usize) -> Read<Option<Vec<TreeEntry>>> {
    let nodes = tree::walk(txn, root).take(limit + 1);
    let nodes: Vec<TreeEntry> = nodes.collect::<Read<_>>()?;
    Ok((nodes.len() <= limit).then_some(nodes))
}

fn move_small_dir(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
    mount_ctx: &MountContext,
    nodes: Vec<TreeEntry>,
) -> Step<Vec<Effect>> {
    let tree = TreeMove {
        mount_ctx,
        old: &request.from,
        new: &request.to,
        write_id: request.write_id,
    };
    let mut moves = Vec::new();
    for resolved in loaded_entries(txn, ctx, request, source, nodes)? {
        moves.extend(pin_source(txn, ctx, &tree, resolved, moves.len() as u64)?);
    }
    if moves.is_empty() {
        let dir = ResolvedPath {
            path: request.to.clone(),
            ..source.clone()
        };
        let marker = directory::record_marker_effect(txn, ctx, mount_ctx, &dir, request.write_id)?;
        return Ok(vec![marker]);
    }
    Ok(record_effects(txn, ctx, mount_ctx.id(), moves)?)
}

/// Returns the resolved paths of `nodes` (the entries under the directory `source`), followed by
/// `source` itself. Aborts with `NeedsSync` if the client has not just refreshed `source` from the
/// object store. The same applies to each subdirectory whose listing is not fully loaded.
fn loaded_entries(
    txn: &Txn<'_>,
    ctx: &Context,
    request: &RenameArgs,
    source: &ResolvedPath,
    nodes: Vec<TreeEntry>,
) -> Step<Vec<ResolvedPath>> {
    // Cached metadata can be arbitrarily old, so always require a fresh sync.
    Proofs(&request.proofs).require_dir_sync(ctx, &request.from)?;
    let mut entries = Vec::with_capacity(nodes.len() + 1);
    for node in nodes {
        let path = join(&request.from, &node.relative)?;
        entries.push(resolve_node(txn, node, path, source.mount_ctx.clone())?);
    }
    // A directory's contents are moved before the directory itself.
    entries.push(source.clone());
    for resolved in &entries {
        if resolved
            .dir()
            .is_some_and(|dir| dir.loaded != Loaded::Complete)
        {
            Proofs(&request.proofs).require_dir_sync(ctx, &resolved.path)?;
        }
    }
    Ok(entries)
}

fn resolve_node(
    txn: &Txn<'_>,
    node: TreeEntry,
    path: FsPath,
    mount_ctx: Option<MountContext>,
) -> Read<ResolvedPath> {
    Ok(ResolvedPath {
        path,
        id: node.id,
        inode: txn.linked_inode(node.id)?,
        changed_at: node.changed_at,
        parent: Some(node.parent),
        mount_ctx,
    })
}
