//! Writes and deletes the marker of a directory, independently of its entries.
//!
//! Both commands wait for every pending operation that covers the marker's key, including the move
//! of an enclosing tree, so the key cannot change while their effect is pending. A merge skips the
//! directory during that time, and finishing the effect counts as a change of its entry. An
//! outdated listing therefore neither restores a marker nor removes a directory that has one.

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{Outcome, Proof, Rejection};
use arustio_types::{ErrorKind, FsPath, WriteId};

use super::resolve::{self, ResolvedPath};
use super::txn::{Context, Step, Txn};
use super::{delete, dentry, directory, inode, move_conflicts, pending_ops, permission};
use crate::engine::record::InodeRecord;

/// Records an effect that writes the marker of the directory `path`. Missing directories are
/// created, and the ancestors among them get no marker.
///
/// Unless `exclusive` is set, the effect is recorded even if the directory has a marker, because a
/// sync does not detect that another application has deleted it.
pub(crate) fn write(
    txn: &mut Txn<'_>,
    ctx: &Context,
    path: &FsPath,
    write_id: WriteId,
    exclusive: bool,
    proofs: &[Proof],
) -> Step<Outcome> {
    let dir = match resolve::lookup(txn, path)? {
        Ok(resolved) => {
            await_changeable(txn, ctx, &resolved)?;
            resolved
        }
        Err(missing) => {
            let loaded = move_conflicts::await_creatable(
                txn,
                ctx,
                path,
                FileKind::Directory,
                &missing,
                proofs,
            )?;
            let count = missing.names.len();
            let mut created = directory::create_missing(txn, ctx, &missing, count, &loaded)?;
            created.pop().unwrap_or(missing.dir)
        }
    };
    let Some(mount_ctx) = dir.mount_ctx.as_ref().filter(|_| !dir.is_mount_point()) else {
        let message = "only a directory below a mount point can have a marker; use another path";
        return Err(Rejection::on(ErrorKind::Unsupported, path, message).into());
    };
    if exclusive && dir.dir().is_some_and(|dir| dir.marker.is_some()) {
        let message = "the directory already has a marker";
        return Err(Rejection::on(ErrorKind::AlreadyExists, path, message).into());
    }
    mount_ctx.check_new_key(path, FileKind::Directory)?;
    let effect = directory::record_marker_effect(txn, ctx, mount_ctx, &dir, write_id)?;
    directory::mkdir_outcome(txn, ctx.incarnation, &dir, vec![effect])
}

/// Records an effect that deletes the marker of the directory `path`, if the namespace knows of
/// one. The directory stays until a sync finds that the store has nothing under it.
pub(crate) fn delete(txn: &mut Txn<'_>, ctx: &Context, path: &FsPath) -> Step<Outcome> {
    let dir = resolve::lookup(txn, path)?
        .map_err(|_| Rejection::on(ErrorKind::NotFound, path, "no such directory"))?;
    await_changeable(txn, ctx, &dir)?;
    let mut effects = Vec::new();
    if let (Some(mount_ctx), Some(parent), Some(name)) = (&dir.mount_ctx, dir.parent, path.name())
        && !dir.is_mount_point()
    {
        if mount_ctx.directories_are_real() {
            let message = "a directory of this store is its own marker; delete the directory";
            return Err(Rejection::on(ErrorKind::Unsupported, path, message).into());
        }
        let mut record = dentry::dir_record(txn, dir.id)?;
        let source = inode::marker_of(&record, path, mount_ctx);
        if record.marker.take().is_some() {
            let record = InodeRecord::Dir(record);
            dentry::link(txn, parent, name, dir.id, &record, ctx.log_index)?;
            effects = delete::record_delete_effect(txn, ctx, &dir, source)?;
        }
    }
    Ok(Outcome::Deleted { effects, names: 0 })
}

/// Aborts the command unless `dir` is a writable directory whose key has no pending operation.
fn await_changeable(txn: &Txn<'_>, ctx: &Context, dir: &ResolvedPath) -> Step<()> {
    if let Some(mount_ctx) = &dir.mount_ctx {
        permission::check_writable(mount_ctx, &dir.path)?;
        pending_ops::await_name(txn, ctx, mount_ctx, &dir.path)?;
    }
    match dir.dir() {
        Some(_) => Ok(()),
        None => Err(resolve::not_a_directory(&dir.path, dir).into()),
    }
}
