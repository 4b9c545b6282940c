//! Checks of read-only mounts and of permission bits.
//!
//! The bits are stored but not enforced here: the unit of access control is the mount (see
//! `authorize`), and the kernel enforces modes on each FUSE mount.

use arustio_types::meta::command::Rejection;
use arustio_types::{ErrorKind, FsPath};

use super::resolve::MountContext;

/// Rejects a change to `path` if its mount is read-only.
pub(crate) fn check_writable(mount_ctx: &MountContext, path: &FsPath) -> Result<(), Rejection> {
    if !mount_ctx.entry.spec.readonly {
        return Ok(());
    }
    let message = format!(
        "{} is mounted read-only; make the mount writable (library: `update_mount`, CLI: \
         update-mount --read-only=false)",
        mount_ctx.entry.spec.path
    );
    Err(Rejection::on(ErrorKind::ReadOnly, path, message))
}

/// Rejects a mode that has bits outside `0o7777`.
pub(crate) fn check_mode(mode: u32, path: &FsPath) -> Result<(), Rejection> {
    match mode & !0o7777 {
        0 => Ok(()),
        _ => Err(Rejection::on(
            ErrorKind::InvalidArgument,
            path,
            format!("mode {mode:o} is out of range; the maximum is 7777"),
        )),
    }
}
