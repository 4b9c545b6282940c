//! Applies the modes of the namespace to files and directories. All functions in this module block.
//!
//! Group and others get exactly the requested bits. The owner keeps access, because every client of
//! this host acts as that user.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use arustio_types::{ObjectVersion, UfsKey};
use rustix::fs::{FileType, Mode};
use rustix::io::Errno;

use super::commit::lock_commits;
use super::permissions::has_default_acl;
use super::tree::{LocalPath, Tree};
use crate::error::Result;

/// Implements [`UnderFileSystem::set_mode`](crate::UnderFileSystem::set_mode).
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
    // If another program has written the file meanwhile, the next sync must notice that.
    let has_same_data = new.is_same_local_file(&entry.version);
    let new = if has_same_data {
        new
    } else {
        entry.version.clone()
    };
    Ok(Some([entry.version, new]))
}

/// Gives `mode` to `entry`, which was just created in `dir`. A default ACL can only lose permissions
/// this way, as with `open` and `mkdir`.
pub(super) fn apply_to_new(dir: &OwnedFd, entry: BorrowedFd<'_>, mode: u32) -> Result<(), Errno> {
    let inherited = Mode::from_raw_mode(rustix::fs::fstat(entry)?.st_mode);
    let allowed = if has_default_acl(dir)? {
        bits(inherited | Mode::RWXU | Mode::SVTX)
    } else {
        u32::MAX
    };
    apply(entry, mode & allowed)
}

/// Gives `mode` to `entry`. Fails if that is not permitted and `entry` stays more public.
pub(super) fn apply(entry: BorrowedFd<'_>, mode: u32) -> Result<(), Errno> {
    let stat = rustix::fs::fstat(entry)?;
    let current = Mode::from_raw_mode(stat.st_mode);
    let requested = Mode::from_bits_truncate((mode & 0o1777) as _);
    let wanted = if FileType::from_raw_mode(stat.st_mode).is_dir() {
        requested | Mode::RWXU | (current & Mode::SGID)
    } else {
        (requested - Mode::SVTX) | Mode::RUSR | Mode::WUSR
    };
    if wanted == current {
        return Ok(());
    }
    let user = rustix::process::geteuid();
    let is_owner = user.is_root() || user.as_raw() == stat.st_uid;
    let is_exposed = (current - wanted).intersects(Mode::RWXG | Mode::RWXO);
    match rustix::fs::fchmod(entry, wanted) {
        // A file system without modes, such as FAT, rejects even the owner.
        Err(Errno::NOTSUP | Errno::NOSYS) => Ok(()),
        Err(Errno::PERM) if is_owner || !is_exposed => Ok(()),
        changed => changed,
    }
}

/// Returns `mode` as the namespace records it.
#[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
pub(super) fn bits(mode: Mode) -> u32 {
    u32::from(mode.bits()) & 0o1777
}
