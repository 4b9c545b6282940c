//! Changes the mode of an existing file or directory.

use std::os::fd::AsFd as _;

use arustio_types::{ObjectVersion, UfsKey};
use rustix::io::Errno;

use super::commit::lock_commits;
use super::modes::apply;
use super::tree::{LocalPath, Tree};
use crate::error::Result;

/// Implements [`UnderFileSystem::set_mode`](crate::UnderFileSystem::set_mode). Blocks.
pub(super) fn set(
    tree: &Tree,
    key: &UfsKey,
    mode: u32,
    previous: u32,
) -> Result<Option<[ObjectVersion; 2]>> {
    let to_error = |error: Errno| tree.io_error(key, error.into());
    let _commit_lock = lock_commits(tree, key)?;
    let Some((file, entry)) = tree.open_object(key)?.filter(|(_, entry)| !entry.link) else {
        return Ok(None);
    };
    let file = match (file, tree.resolve_key(key)?) {
        (Some(file), _) => file,
        (None, LocalPath::Directory(path) | LocalPath::File(path)) => {
            tree.open_directory(&path, false).map_err(to_error)?
        }
    };
    let removed = previous & !entry.mode.unwrap_or(previous) & 0o077;
    apply(file.as_fd(), mode & !removed).map_err(to_error)?;
    let new = tree.version_of_file(key, &file)?;
    // If another program has written the file concurrently, the next sync must notice that.
    let has_same_data = new.is_same_local_file(&entry.version);
    let new = if has_same_data {
        new
    } else {
        entry.version.clone()
    };
    Ok(Some([entry.version, new]))
}
