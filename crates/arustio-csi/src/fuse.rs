//! Mounts and unmounts `/dev/fuse` descriptors. Nothing here sends a request to a FUSE process.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;

use arustio_client_core::system_mounts::system_mounts;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::attributes::MountOptions;

/// Limits the dead mounts that a crash loop leaves in the node's mount table.
const MAX_STACKED_MOUNTS: usize = 32;
const MAX_SOURCE_PATH_BYTES: usize = 255;

/// Returns the number of Arustio mounts that are stacked on `target`, including dead ones.
pub(crate) fn mount_count(target: &Path) -> io::Result<usize> {
    // The mount table has no symbolic links. Resolving `target` itself would query the mount.
    let parent = target.parent().and_then(|dir| dir.canonicalize().ok());
    let Some((parent, name)) = parent.zip(target.file_name()) else {
        return Ok(0);
    };
    let target = parent.join(name);
    let mut mounts = system_mounts()?;
    mounts.retain(|mount| mount.path == target && mount.namespace_path().is_some());
    Ok(mounts.len())
}

/// Mounts a new descriptor at `target`. Access to the mount blocks until a process serves the
/// descriptor, and fails with `ENOTCONN` once all its copies are closed.
///
/// A dead mount is covered and not replaced, because only a mount on top of it propagates into the
/// containers that are already running.
pub(crate) async fn mount(target: &Path, options: &MountOptions) -> io::Result<OwnedFd> {
    let source = mount_source(&options.path);
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
    flags.set(MountFlags::RDONLY, options.read_only);
    in_thread(target, move |target| {
        if mount_count(target)? >= MAX_STACKED_MOUNTS {
            detach(target, UnmountFlags::empty())?;
        }
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let data = CString::new(format!(
            "fd={},rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions",
            device.as_raw_fd()
        ))?;
        rustix::mount::mount(source, target, "fuse.arustio", flags, data.as_c_str())?;
        Ok(device.into())
    })
    .await
}

/// Removes the topmost mount at `target`, and fails all requests that wait for it.
pub(crate) async fn abort(target: &Path) -> io::Result<()> {
    in_thread(target, |target| detach(target, UnmountFlags::FORCE)).await
}

/// Detaches all Arustio mounts from `target`, and removes the directory if it is empty. It succeeds
/// if `target` does not exist.
pub(crate) async fn remove_mount_point(target: &Path) -> io::Result<()> {
    in_thread(target, |target| {
        for _ in 0..mount_count(target)? {
            detach(target, UnmountFlags::empty())?;
        }
        match std::fs::remove_dir(target) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    })
    .await
}

fn detach(target: &Path, flags: UnmountFlags) -> io::Result<()> {
    let flags = flags | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    Ok(rustix::mount::unmount(target, flags)?)
}

/// Returns the source to show in the node's mount table. It includes `path` only if that is plain
/// ASCII: kubelet splits the table at all Unicode spaces, which the kernel does not escape, and one
/// malformed line makes it fail for every volume on the node.
fn mount_source(path: &str) -> String {
    let is_plain =
        path.len() <= MAX_SOURCE_PATH_BYTES && path.bytes().all(|b| b.is_ascii_graphic());
    if is_plain { path } else { "/" }.to_owned()
}

/// Runs `call` on a blocking thread, because unmounting waits for dirty pages to be written.
async fn in_thread<T: Send + 'static>(
    target: &Path,
    call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let target = target.to_owned();
    tokio::task::spawn_blocking(move || call(&target)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_cannot_corrupt_the_mount_table() {
        assert_eq!(mount_source("/data/a,b"), "/data/a,b");
        for path in ["/a b", "/a\u{a0}b", "/a\rb", &"/a".repeat(2000)] {
            assert_eq!(mount_source(path), "/");
        }
    }
}
