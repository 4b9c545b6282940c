//! Deletes and updates entries below a local directory without ever leaving it.
//!
//! Parents are opened relative to the top directory's descriptor, with `RESOLVE_NO_SYMLINKS` or with
//! `O_NOFOLLOW` on each component. A directory that another process replaces with a symbolic link
//! therefore causes an error instead of a change elsewhere.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use arustio_client::Result;
use arustio_types::Timestamp;
use rustix::fs::{
    AtFlags, Mode, OFlags, ResolveFlags, StatxFlags, Timespec, Timestamps, UTIME_OMIT, openat,
    openat2, statat, statx, unlinkat, utimensat,
};
use rustix::io::Errno;

use super::local_error;
use crate::entry::TreeKind;

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The top directory of a local mirror target.
#[derive(Debug)]
pub(crate) struct LocalRoot {
    path: PathBuf,
    fd: OwnedFd,
    mount: u64,
}

impl LocalRoot {
    /// Opens a directory. Links in `path` are followed, because the user specified it.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let open = || -> io::Result<Self> {
            let fd = rustix::fs::open(path, DIRECTORY, Mode::empty())?;
            let mount = mount_id(&fd, Path::new(""), AtFlags::EMPTY_PATH)?;
            let path = path.to_owned();
            Ok(Self { path, fd, mount })
        };
        open().map_err(|error| local_error("open", path, &error))
    }

    /// Deletes a file, a link or an empty directory.
    pub(crate) fn remove(&self, relative: &str, kind: TreeKind) -> Result<()> {
        let flags = match kind {
            TreeKind::Directory => AtFlags::REMOVEDIR,
            TreeKind::File | TreeKind::Stream => AtFlags::empty(),
        };
        let parent = self.open_parent(relative);
        let removed = parent.and_then(|(dir, name)| Ok(unlinkat(dir, name, flags)?));
        removed.map_err(|error| local_error("remove", &self.path.join(relative), &error))
    }

    /// Sets the mtime of a file.
    pub(crate) fn set_modified(&self, relative: &str, time: Timestamp) -> io::Result<()> {
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_OMIT,
            },
            last_modification: Timespec {
                tv_sec: time.millis().div_euclid(1000),
                tv_nsec: time.millis().rem_euclid(1000) * 1_000_000,
            },
        };
        let (dir, name) = self.open_parent(relative)?;
        Ok(utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Returns the parent directory of `relative` and its last component.
    fn open_parent<'a>(&self, relative: &'a str) -> io::Result<(OwnedFd, &'a str)> {
        let (parents, name) = relative.rsplit_once('/').unwrap_or(("", relative));
        // One `openat2` is much faster in a deep tree, but needs Linux 5.6 and may be filtered.
        let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
        let dir = match openat2(&self.fd, parents, DIRECTORY, Mode::empty(), resolve) {
            Ok(dir) => dir,
            Err(_) => self.open_by_component(parents)?,
        };
        if mount_id(&dir, Path::new(""), AtFlags::EMPTY_PATH)? != self.mount {
            return Err(Errno::XDEV.into());
        }
        Ok((dir, name))
    }

    fn open_by_component(&self, relative: &str) -> io::Result<OwnedFd> {
        let mut dir = self.fd.try_clone()?;
        for name in relative.split_terminator('/') {
            dir = openat(&dir, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?;
        }
        Ok(dir)
    }
}

/// Returns a number that identifies the mount that contains `path`. Before Linux 5.8 this is the
/// device number, which does not distinguish bind mounts.
pub(crate) fn mount_id(dir: impl AsFd, path: &Path, flags: AtFlags) -> io::Result<u64> {
    let flags = flags | AtFlags::NO_AUTOMOUNT;
    match statx(&dir, path, flags, StatxFlags::MNT_ID) {
        Ok(stat) if stat.stx_mask & StatxFlags::MNT_ID.bits() != 0 => Ok(stat.stx_mnt_id),
        Ok(_) | Err(Errno::NOSYS) => Ok(statat(&dir, path, flags)?.st_dev),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_does_not_follow_a_link_that_replaced_a_directory() {
        let top = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        std::fs::write(outside.path().join("f"), "x").unwrap();
        let root = LocalRoot::open(top.path()).unwrap();
        std::os::unix::fs::symlink(outside.path(), top.path().join("d")).unwrap();
        root.remove("d/f", TreeKind::File).unwrap_err();
        root.remove("d", TreeKind::File).unwrap();
        assert!(outside.path().join("f").exists());
    }

    #[test]
    fn another_mount_is_not_entered() {
        let root = LocalRoot::open(Path::new("/")).unwrap();
        let error = root.open_parent("proc/version").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::CrossesDevices);
    }
}
