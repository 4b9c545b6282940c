//! Replaces a mount without exposing the directory under it.
//!
//! The new mount is inserted beneath the old one, which is then detached. That needs `CAP_SYS_ADMIN`
//! and Linux 6.5.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;

use arustio_client_core::system_mounts::FUSE_SUBTYPE;
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, move_mount,
};
use rustix::process::{getgid, getuid};

use super::unmount::unmount;
use crate::MountConfig;

/// A FUSE mount that has no mount point yet. Dropping it ends its session.
#[derive(Debug)]
pub(crate) struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// Creates a mount, and returns it with the `/dev/fuse` descriptor that receives its requests.
    pub(crate) fn new(config: &MountConfig) -> io::Result<(Self, OwnedFd)> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        for (key, value) in [
            ("source", config.path.to_string()),
            ("subtype", FUSE_SUBTYPE.to_owned()),
            ("fd", device.as_raw_fd().to_string()),
            ("rootmode", "40000".to_owned()),
            ("user_id", getuid().as_raw().to_string()),
            ("group_id", getgid().as_raw().to_string()),
        ] {
            fsconfig_set_string(&context, key, value)?;
        }
        for (flag, is_set) in [
            ("default_permissions", true),
            ("allow_other", config.allow_other),
            ("ro", config.read_only),
            ("sync", config.synchronous),
        ] {
            if is_set {
                fsconfig_set_flag(&context, flag)?;
            }
        }
        fsconfig_create(&context)?;
        let mut attributes = MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NOATIME;
        attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, config.read_only);
        attributes.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, config.no_exec);
        let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        Ok((Self(mount), device.into()))
    }

    /// Returns `st_dev` of the mount's files. It sends no request to the mount.
    pub(crate) fn device(&self) -> Option<u64> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let root = statx(&self.0, "", flags, StatxFlags::empty()).ok()?;
        Some(makedev(root.stx_dev_major, root.stx_dev_minor))
    }

    /// Puts this mount in the place of the one at `dir`, which lives on until its last file and
    /// working directory are closed.
    pub(crate) fn replace(self, dir: &Path) -> io::Result<()> {
        let beneath = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_BENEATH;
        move_mount(&self.0, "", CWD, dir, beneath)?;
        unmount(dir, true)
    }
}
