//! Creates directories, including the missing parents of a path.

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{MkdirArgs, Outcome, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::{ErrorKind, FsPath, Incarnation, WriteId};

use super::proof::first_missing;
use super::resolve::{self, MissingPath, MountContext, Resolution, ResolvedPath};
use super::txn::{Context, Read, Step, Txn};
use super::{dentry, inode, move_conflicts, pending_ops, settings, tree};
use crate::engine::record::{InodeRecord, Loaded};

/// Creates a directory. Under a mount, also records an effect to write the marker object that
/// represents the directory in the store.
pub(crate) fn mkdir(txn: &mut Txn<'_>, ctx: &Context, request: &MkdirArgs) -> Step<Outcome> {
    match resolve::lookup(txn, &request.path)? {
        Ok(resolved) => mkdir_existing(txn, ctx, request, &resolved),
        Err(missing) => mkdir_missing(txn, ctx, request, &missing),
    }
}

fn mkdir_existing(
    txn: &Txn<'_>,
    ctx: &Context,
    request: &MkdirArgs,
    resolved: &ResolvedPath,
) -> Step<Outcome> {
    if let Some(mount_ctx) = &resolved.mount_ctx
        && !resolved.is_mount_point()
    {
        move_conflicts::await_name(txn, ctx, mount_ctx, &request.path)?;
    }
    let already_exists =
        |message: &str| Rejection::on(ErrorKind::AlreadyExists, &request.path, message);
    if resolved.dir().is_none() {
        return Err(already_exists(
            "a file with this name already exists; choose another name or delete the file",
        )
        .into());
    }
    if !request.exist_ok {
        let message = "the directory already exists; choose another name, or allow existing \
                       directories (library: `create_dir_all`, CLI: --parents)";
        return Err(already_exists(message).into());
    }
    mkdir_outcome(txn, ctx.incarnation, resolved, Vec::new())
}

fn mkdir_missing(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &MkdirArgs,
    missing: &MissingPath,
) -> Step<Outcome> {
    let loaded = move_conflicts::await_creatable(
        txn,
        ctx,
        &request.path,
        FileKind::Directory,
        missing,
        &request.proofs,
    )?;
    if !request.parents {
        require_parent(&request.path, missing)?;
    }
    let count = missing.names.len();
    let mut created_dirs = create_missing(txn, ctx, missing, count, &loaded)?;
    if let Some(dir) = created_dirs.last_mut() {
        // The stored record has the parent pointer.
        dir.inode = txn.linked_inode(dir.id)?;
        inode::change_attributes(
            dir.inode.attributes_mut(),
            &request.attributes,
            &request.path,
        )?;
        txn.put_inode(dir.id, &dir.inode);
    }
    let mut effects = Vec::new();
    if let Some(mount_ctx) = &missing.dir.mount_ctx {
        for (index, dir) in created_dirs.iter().enumerate() {
            let write_id = WriteId::new(request.write_id.get().wrapping_add(index as u128));
            effects.push(record_marker_effect(txn, ctx, mount_ctx, dir, write_id)?);
        }
    }
    match created_dirs.last() {
        Some(resolved) => mkdir_outcome(txn, ctx.incarnation, resolved, effects),
        None => Ok(Outcome::Done),
    }
}

/// Records and returns an effect to write the marker object that represents `dir` in the store.
pub(crate) fn record_marker_effect(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount_ctx: &MountContext,
    dir: &ResolvedPath,
    write_id: WriteId,
) -> Read<Effect> {
    let kind = EffectKind::PutMarker {
        key: mount_ctx.dir_key(&dir.path),
        dir: dir.id,
        write_id,
    };
    pending_ops::new_effect(txn, ctx, mount_ctx.id(), kind)
}

/// Keeps the parent directory of `removed` from disappearing from the object store when its last
/// entry is removed. If the parent is now empty and has no directory marker object, records and
/// returns an effect that writes one. Does nothing if `write_id` is `None`.
pub(crate) fn keep_parent(
    txn: &mut Txn<'_>,
    ctx: &Context,
    removed: &FsPath,
    write_id: Option<WriteId>,
) -> Read<Option<Effect>> {
    let (Some(write_id), Some(path)) = (write_id, removed.parent()) else {
        return Ok(None);
    };
    let Resolution::Exists(parent) = resolve::find(txn, &path)? else {
        return Ok(None);
    };
    let (Some(mount_ctx), Some(dir)) = (&parent.mount_ctx, parent.dir()) else {
        return Ok(None);
    };
    if dir.children > 0
        || dir.marker.is_some()
        || parent.is_mount_point()
        || pending_ops::has_effect(txn, mount_ctx.id(), &mount_ctx.dir_key(&path))?
    {
        return Ok(None);
    }
    record_marker_effect(txn, ctx, mount_ctx, &parent, write_id).map(Some)
}

/// Removes the ancestors of `path` that exist only in the namespace, after a write to it was
/// aborted. Such a directory is known to be empty, has no marker, and no pending operation uses it,
/// so the next sync would remove it too.
pub(crate) fn remove_empty_parents(txn: &mut Txn<'_>, ctx: &Context, path: &FsPath) -> Read<()> {
    let parent = path.parent().unwrap_or_else(FsPath::root);
    let Resolution::Exists(mut resolved) = resolve::find(txn, &parent)? else {
        return Ok(());
    };
    while let (Some(mount_ctx), Some(dir)) = (&resolved.mount_ctx, resolved.dir()) {
        if dir.children > 0
            || dir.loaded != Loaded::Complete
            || dir.marker.is_some()
            || dir.origin.is_some()
            || resolved.is_mount_point()
            || pending_ops::affects_dir(txn, mount_ctx, &resolved.path)?
            || pending_ops::has_unclaimed_below(txn, mount_ctx, &resolved.path)?
        {
            break;
        }
        dentry::unlink_resolved(txn, ctx, &resolved)?;
        tree::discard(txn, resolved.id);
        // Resolving each ancestor from the root would be quadratic in the depth.
        let (Some(id), Some(path)) = (resolved.parent, resolved.path.parent()) else {
            break;
        };
        let record = dentry::dir_record(txn, id)?;
        resolved = ResolvedPath {
            path,
            id,
            parent: record.parent.as_ref().map(|parent| parent.dir),
            inode: InodeRecord::Dir(record),
            ..resolved
        };
    }
    Ok(())
}

/// Returns the outcome of a `Mkdir` command for the directory `resolved`.
pub(crate) fn mkdir_outcome(
    txn: &Txn<'_>,
    incarnation: Incarnation,
    resolved: &ResolvedPath,
    effects: Vec<Effect>,
) -> Step<Outcome> {
    let conf = settings::effective(txn, &resolved.path)?;
    Ok(Outcome::DirectoryCreated {
        status: inode::status(resolved, &conf, incarnation),
        effects,
    })
}

/// Rejects the command with `NotFound` if the parent of `path` does not exist.
pub(crate) fn require_parent(path: &FsPath, missing: &MissingPath) -> Step<()> {
    if missing.parent_exists() {
        return Ok(());
    }
    let first = first_missing(missing)?;
    let message = format!(
        "the directory {first} does not exist; create it first (library: \
         `create_dir_all`, CLI: mkdir --parents)"
    );
    Err(Rejection::on(ErrorKind::NotFound, path, message).into())
}

/// Creates the first `count` missing path components as directories and returns them, outermost
/// first. `loaded` specifies whether their contents count as fully known, which is the case if the
/// client has confirmed that the store has nothing under them.
pub(crate) fn create_missing(
    txn: &mut Txn<'_>,
    ctx: &Context,
    missing: &MissingPath,
    count: usize,
    loaded: &Loaded,
) -> Read<Vec<ResolvedPath>> {
    let mut created = Vec::new();
    let mut parent = missing.dir.clone();
    for name in missing.names.iter().take(count) {
        let record = inode::new_dir(
            inode::new_attributes(ctx, inode::DIR_MODE),
            ctx.log_index,
            loaded.clone(),
        );
        let record = InodeRecord::Dir(record);
        let id = txn.next_inode()?;
        dentry::link(txn, parent.id, name, id, &record, ctx.log_index)?;
        let resolved = ResolvedPath {
            path: resolve::path_in(&parent.path, name)?,
            id,
            inode: record,
            changed_at: ctx.log_index,
            parent: Some(parent.id),
            mount_ctx: parent.mount_ctx.clone(),
        };
        created.push(resolved.clone());
        parent = resolved;
    }
    if !created.is_empty() {
        dentry::entries_changed(txn, ctx, missing.dir.id)?;
    }
    Ok(created)
}

/// Returns the parent directory of `path`, creating it and its ancestors if they are missing.
/// Rejects the command if a file is in the way.
pub(crate) fn ensure_parent(txn: &mut Txn<'_>, ctx: &Context, path: &FsPath) -> Step<ResolvedPath> {
    let parent = path.parent().unwrap_or_else(FsPath::root);
    match resolve::lookup(txn, &parent)? {
        Ok(resolved) if resolved.dir().is_some() => Ok(resolved),
        Ok(file) => Err(resolve::not_a_directory(&parent, &file).into()),
        Err(missing) => {
            let count = missing.names.len();
            let mut created = create_missing(txn, ctx, &missing, count, &Loaded::None)?;
            Ok(created.pop().unwrap_or(missing.dir))
        }
    }
}
