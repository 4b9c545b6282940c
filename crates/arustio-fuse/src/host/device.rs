//! Adopts a `/dev/fuse` descriptor that the parent process has mounted, as a Kubernetes CSI driver does
//! for an unprivileged process.
#![expect(
    unsafe_code,
    reason = "the descriptor number comes from the command line"
)]

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

/// Major and minor number of `/dev/fuse`.
const FUSE: (u32, u32) = (10, 229);

/// Returns a duplicate of the inherited descriptor `number`.
///
/// # Errors
/// Fails with `InvalidInput` if the descriptor is not open or is not `/dev/fuse`.
pub fn inherited_device(number: RawFd) -> io::Result<OwnedFd> {
    let found = std::fs::metadata(format!("/proc/self/fd/{number}"));
    let is_fuse = found.is_ok_and(|found| {
        found.file_type().is_char_device() && found.rdev() == rustix::fs::makedev(FUSE.0, FUSE.1)
    });
    if !is_fuse {
        let message = format!(
            "descriptor {number} is not an open /dev/fuse; the process that mounts it must pass it to this one"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    // SAFETY: the descriptor is open, and no other code in this process owns or closes it.
    unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned()
}
