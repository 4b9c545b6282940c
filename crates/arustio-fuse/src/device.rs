//! A descriptor of `/dev/fuse` that somebody else has mounted, as drivers of Kubernetes do for a process
//! without the right to mount.
#![expect(
    unsafe_code,
    reason = "a number of the command line becomes a descriptor"
)]

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

/// Major and minor number of `/dev/fuse`.
const FUSE: (u32, u32) = (10, 229);

/// A copy of a descriptor that this process was started with.
///
/// # Errors
/// Where the number is no open `/dev/fuse`.
pub fn inherited_device(number: RawFd) -> io::Result<OwnedFd> {
    let found = std::fs::metadata(format!("/proc/self/fd/{number}"));
    let is_fuse = found.is_ok_and(|found| {
        found.file_type().is_char_device() && found.rdev() == rustix::fs::makedev(FUSE.0, FUSE.1)
    });
    if !is_fuse {
        let message = format!(
            "descriptor {number} is no open /dev/fuse; whoever mounts it has to let this process inherit it"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    // SAFETY: it is open, and nothing in this process owns, and could close, what it has inherited.
    unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned()
}
