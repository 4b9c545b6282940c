//! Applies the modes of the namespace to files and directories. All functions in this module block.
//!
//! Group and others get exactly the requested bits. The owner keeps access, because every client of
//! this host acts as that user.

use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode};
use rustix::io::Errno;

pub(super) const DEFAULT_ACL: &str = "system.posix_acl_default";

/// Gives `mode` to `entry`, which was just created in `dir`. A default ACL can only lose permissions
/// this way, as with `open` and `mkdir`.
pub(super) fn apply_to_new(dir: &OwnedFd, entry: BorrowedFd<'_>, mode: u32) -> Result<(), Errno> {
    let inherited = Mode::from_raw_mode(rustix::fs::fstat(entry)?.st_mode);
    let has_default_acl = rustix::fs::fgetxattr(dir, DEFAULT_ACL, &mut [0u8; 0]).is_ok();
    let allowed = if has_default_acl {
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
