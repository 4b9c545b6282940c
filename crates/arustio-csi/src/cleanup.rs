//! Removes what the user of an unpublished volume has left: its processes and its files.
//!
//! A compromised FUSE process controls both, so this runs in its own process as that user, and the
//! mounter retries it until it succeeds.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, geteuid, getuid, kill_process_group};

/// Kills all other processes of the calling user, and empties `cache_dir`.
pub(crate) fn run(cache_dir: &Path) -> anyhow::Result<()> {
    let is_root = getuid().is_root() || geteuid().is_root();
    anyhow::ensure!(!is_root, "the user of a volume must not be root");
    // This is `kill(-1)`, which also reaches processes that have left their group.
    match kill_process_group(Pid::INIT, Signal::KILL) {
        Ok(()) | Err(rustix::io::Errno::SRCH) => {}
        Err(error) => return Err(error).context("cannot kill the processes of a volume"),
    }
    if !cache_dir.try_exists()? {
        return Ok(());
    }
    remove_contents(cache_dir).with_context(|| format!("cannot empty {}", cache_dir.display()))
}

/// Removes everything in `root`. Nested directories are first moved to `root`, so their depth affects
/// neither the stack nor the length of paths.
fn remove_contents(root: &Path) -> io::Result<()> {
    let unlock = |dir: &Path| fs::set_permissions(dir, Permissions::from_mode(0o700));
    unlock(root)?;
    let mut moved = 0_u64;
    loop {
        let mut entries = fs::read_dir(root)?.peekable();
        if entries.peek().is_none() {
            return Ok(());
        }
        for entry in entries {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                fs::remove_file(entry.path())?;
                continue;
            }
            unlock(&entry.path())?;
            for child in fs::read_dir(entry.path())? {
                let child = child?;
                if !child.file_type()?.is_dir() {
                    fs::remove_file(child.path())?;
                    continue;
                }
                while root.join(moved.to_string()).symlink_metadata().is_ok() {
                    moved += 1;
                }
                unlock(&child.path())?;
                fs::rename(child.path(), root.join(moved.to_string()))?;
            }
            fs::remove_dir(entry.path())?;
        }
    }
}
