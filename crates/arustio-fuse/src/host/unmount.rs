//! Inspects and unmounts a mount from another process, as root or as an unprivileged user.

use std::io;
use std::path::Path;
use std::process::Command;

use arustio_client_core::system_mounts::{SystemMount, system_mounts};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

/// The setuid binaries that unmount for unprivileged users.
const FUSERMOUNT: [&str; 2] = ["fusermount3", "fusermount"];

/// Returns whether `dir` is an Arustio mount, including one whose process has exited.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub fn is_mounted(dir: &Path) -> io::Result<bool> {
    Ok(find_mount(dir)?.is_some())
}

/// Returns the newest Arustio mount at `dir`, including one whose process has exited.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub fn find_mount(dir: &Path) -> io::Result<Option<SystemMount>> {
    // A `stat` of the directory would hang if its process does not respond.
    let mut dir = std::path::absolute(dir)?;
    // The mount table has no symbolic links.
    let parent = dir.parent().and_then(|parent| parent.canonicalize().ok());
    if let Some((parent, name)) = parent.zip(dir.file_name()) {
        dir = parent.join(name);
    }
    let mut mounts = system_mounts()?.into_iter();
    Ok(mounts.rfind(|mount| mount.namespace_path().is_some() && mount.path == dir))
}

/// Returns whether the process that served the mount at `dir` has exited.
pub fn has_died(dir: &Path) -> bool {
    // The kernel does not cache `statfs`, and a running mount responds without a request to a server.
    rustix::fs::statfs(dir).is_err_and(|error| error == Errno::NOTCONN)
}

/// Unmounts `dir`. With `lazy`, detaches it immediately; its process exits when the last file is closed.
///
/// # Errors
/// Fails with `NotFound` if `dir` is not an Arustio mount, and with `ResourceBusy` if it is in use.
pub fn unmount(dir: &Path, lazy: bool) -> io::Result<()> {
    if !is_mounted(dir)? {
        let message = "not an Arustio mount";
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    let flags = if lazy {
        UnmountFlags::DETACH
    } else {
        UnmountFlags::empty()
    };
    let failure = match rustix::mount::unmount(dir, flags | UnmountFlags::NOFOLLOW) {
        Ok(()) => return Ok(()),
        Err(error) => error,
    };
    if failure != Errno::PERM {
        return Err(failure.into());
    }
    let how = if lazy { "-uz" } else { "-u" };
    for binary in FUSERMOUNT {
        let output = match Command::new(binary).arg(how).arg("--").arg(dir).output() {
            Ok(output) => output,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        if output.status.success() {
            return Ok(());
        }
        let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(io::Error::other(message));
    }
    let message = "unmounting as a non-root user requires fusermount3; install the fuse3 package";
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_directory_is_not_an_arustio_mount() {
        assert!(!is_mounted(Path::new("/")).unwrap());
    }
}
