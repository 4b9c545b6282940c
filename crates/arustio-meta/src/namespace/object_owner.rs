//! Finds the file whose data is stored in a given object.
//!
//! A server signs a read only for an object that belongs to a file. The key usually gives the
//! file's path, but not while a rename is pending: the object then still has the old key.
//!
//! A noncurrent version belongs to no file any more. Its version ID, which the signature covers, is
//! the caller's proof that it had the file open. The ETag proves nothing, because MinIO reports it
//! in the response to a request with a wrong one.

use arustio_types::meta::effect::{EffectKind, ObjectRename};
use arustio_types::{EffectId, FsPath, MountId, Source, UfsKey};

use super::inode::source_of;
use super::pending_ops::effects_on_key;
use super::resolve::{self, MountContext, Resolution};
use super::txn::{Read, Txn};

/// The minimum number of letters and nonzero digits in a version ID that cannot be guessed. A
/// timestamp in nanoseconds has at most 19, and a random UUID has about 30.
const MIN_VERSION_ID_CHARS: usize = 20;

/// Returns the path of the file in `mount` that is stored in `source`, or `None` if there is none.
/// An object that a nested mount or a directory hides has no file. A source with a version ID
/// gets the path of its key, if that path is in `mount` and the ID cannot be guessed.
pub(crate) fn find(txn: &Txn<'_>, mount: MountId, source: &Source) -> Read<Option<FsPath>> {
    let Some(entry) = txn.mount(mount)? else {
        return Ok(None);
    };
    let version_id = source.version.version_id.as_deref();
    if version_id.is_some_and(is_guessable) || source.key.as_str().ends_with('/') {
        return Ok(None);
    }
    if let Some(path) = MountContext::new(entry).path_of(&source.key)
        && (is_stored_in(txn, &path, mount, source)?
            || (version_id.is_some() && is_in_mount(txn, &path, mount)?))
    {
        return Ok(Some(path));
    }
    for effect in effects_on_key(txn, mount, &source.key)? {
        if let Some(path) = renamed_path(txn, effect, &source.key)?
            && is_stored_in(txn, &path, mount, source)?
        {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Returns the new path of the object `key`, if `effect` is a rename that moves it.
fn renamed_path(txn: &Txn<'_>, effect: EffectId, key: &UfsKey) -> Read<Option<FsPath>> {
    Ok(match txn.effect(effect)?.map(|effect| effect.kind) {
        Some(EffectKind::Rename(ObjectRename { new_path, .. })) => Some(new_path),
        Some(EffectKind::RenameTree(tree)) => {
            let relative = key.as_str().strip_prefix(tree.from.as_str());
            relative.and_then(|relative| tree.new_path.join_relative(relative).ok())
        }
        _ => None,
    })
}

fn is_stored_in(txn: &Txn<'_>, path: &FsPath, mount: MountId, source: &Source) -> Read<bool> {
    let Resolution::Exists(resolved) = resolve::find(txn, path)? else {
        return Ok(false);
    };
    let (Some(file), Some(mount_ctx)) = (resolved.file(), &resolved.mount_ctx) else {
        return Ok(false);
    };
    Ok(mount_ctx.id() == mount && source_of(file, path, mount_ctx).as_ref() == Some(source))
}

/// Returns whether a caller could know `version_id` without having seen that version. Every object
/// that was written without versioning has the ID `null`, for which MinIO also accepts each spelling
/// of the nil UUID.
fn is_guessable(version_id: &str) -> bool {
    let is_significant = |c: &char| c.is_ascii_alphanumeric() && *c != '0';
    version_id.chars().filter(is_significant).count() < MIN_VERSION_ID_CHARS
}

fn is_in_mount(txn: &Txn<'_>, path: &FsPath, mount: MountId) -> Read<bool> {
    let resolution = resolve::find(txn, path)?;
    let mount_ctx = resolution.deepest().mount_ctx.as_ref();
    Ok(mount_ctx.is_some_and(|mount_ctx| mount_ctx.id() == mount))
}
