//! Deletes a file or an empty directory under the commit lock.

use arustio_types::{ObjectVersion, UfsKey};
use rustix::fs::AtFlags;
use rustix::io::Errno;

use super::commit::lock_commits;
use super::tree::{LocalPath, Tree};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::ufs::Deleted;

/// Deletes the object `key`. Fails with `Conflict` if it has another version than `required`. Blocks.
pub(super) fn delete(
    tree: &Tree,
    key: &UfsKey,
    required: Option<&ObjectVersion>,
    deadline_timer: DeadlineTimer,
) -> Result<Deleted> {
    let Ok(name) = tree.resolve_key(key) else {
        return Ok(Deleted::default());
    };
    let (path, flags) = match &name {
        LocalPath::File(path) => (path, AtFlags::empty()),
        LocalPath::Directory(path) => (path, AtFlags::REMOVEDIR),
    };
    let (dir, last) = match tree.open_parent(path, false) {
        Ok(found) => found,
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(Deleted::default()),
        Err(error) => return Err(tree.io_error(key, error.into())),
    };
    let lock_guard = lock_commits(tree, key)?;
    deadline_timer.check(tree.location(key))?;
    let Some(current) = tree.current_version(key, &dir, last)? else {
        return Ok(Deleted::default());
    };
    if required.is_some_and(|version| !current.matches_despite_links(version)) {
        return Err(UfsError::Conflict {
            at: tree.location(key),
        });
    }
    match rustix::fs::unlinkat(&dir, last, flags) {
        // A non-empty directory remains, as a prefix would in an object store. An entry of the
        // wrong type (file or directory) is a different key, so there is nothing to delete.
        Ok(()) | Err(Errno::NOENT | Errno::NOTEMPTY | Errno::NOTDIR | Errno::ISDIR) => {}
        Err(error) => return Err(tree.io_error(key, error.into())),
    }
    drop(lock_guard);
    rustix::fs::fsync(&dir).map_err(|error| tree.io_error(key, error.into()))?;
    Ok(Deleted::default())
}
