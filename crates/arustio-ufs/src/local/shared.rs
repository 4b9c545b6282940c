//! The checks for a directory on a file system that several hosts mount (`shared=true`).
//!
//! A host on which the file system is not mounted sees an empty directory. It would remove the
//! store's files from the namespace and write to its own disk, so a shared store must contain a
//! marker file. Changes also need a lock and lookups that are coherent between hosts, which some
//! mount options of NFS and Lustre disable.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::AtFlags;

use super::reserved::STAGING_ROOT;
use crate::error::ConfigError;

/// The file in [`STAGING_ROOT`] with which an administrator marks a directory as shared.
const MARKER_FILE: &str = "shared";
/// The mount options with which a host does not see the locks or changes of other hosts.
const INCOHERENT_OPTIONS: [&str; 6] = [
    "nolock",
    "local_lock=all",
    "local_lock=flock",
    "localflock",
    "noflock",
    "nocto",
];

/// Fails if `root`, the open directory `path`, has no marker file.
pub(super) fn check_marker(root: &OwnedFd, path: &Path) -> Result<(), ConfigError> {
    let marker = Path::new(STAGING_ROOT).join(MARKER_FILE);
    match rustix::fs::statat(root, &marker, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(_) => Ok(()),
        Err(error) => Err(ConfigError::InvalidOption {
            key: "shared",
            reason: format!(
                "cannot find {} on this host ({error}); mount the shared file system here, or \
                 create that empty file if the directory is being shared for the first time",
                path.join(marker).display()
            ),
        }),
    }
}

/// Returns why this host must not change the shared directory `root`, or `None` if it may.
pub(super) fn write_obstacle(root: &OwnedFd) -> Option<String> {
    let table = std::fs::read("/proc/self/mountinfo");
    let (Ok(table), Ok(stat)) = (table, rustix::fs::fstat(root)) else {
        return Some("cannot read its mount options from /proc/self/mountinfo".to_owned());
    };
    let major = rustix::fs::major(stat.st_dev);
    let minor = rustix::fs::minor(stat.st_dev);
    obstacle_in_table(
        &String::from_utf8_lossy(&table),
        &format!("{major}:{minor}"),
    )
}

/// Checks the mounts of `device` in `table`, which has the format of `/proc/self/mountinfo`.
fn obstacle_in_table(table: &str, device: &str) -> Option<String> {
    let mounts = table.lines();
    let mut mounts = mounts.filter(|line| line.split(' ').nth(2) == Some(device));
    mounts.find_map(|line| {
        let (_, file_system) = line.split_once(" - ")?;
        let options: Vec<_> = file_system.rsplit(' ').next()?.split(',').collect();
        let has = |option: &str| options.contains(&option);
        if let Some(option) = INCOHERENT_OPTIONS.iter().find(|option| has(option)) {
            return Some(format!("remount it without the option {option}"));
        }
        let caches_missing_names =
            file_system.starts_with("nfs") && !has("lookupcache=pos") && !has("lookupcache=none");
        caches_missing_names.then(|| "remount it with the option lookupcache=positive".to_owned())
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::sync::Arc;
    use std::time::Duration;

    use arustio_types::{Classify as _, ErrorKind, ManualClock, SystemClock, UfsKey, WallClock};

    use super::*;
    use crate::local::LocalUfs;
    use crate::local::commit::lock_commits;
    use crate::testing::conformance::{self, StoreUnderTest};
    use crate::ufs::UnderFileSystem as _;

    fn shared_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(STAGING_ROOT)).unwrap();
        std::fs::write(dir.path().join(STAGING_ROOT).join(MARKER_FILE), "").unwrap();
        dir
    }

    #[tokio::test]
    async fn a_shared_directory_passes_the_conformance_suite() {
        let dir = shared_dir();
        let ufs = LocalUfs::open_shared(dir.path().to_owned(), Arc::new(SystemClock)).unwrap();
        let retry = crate::layer::RetryPolicy::new(Default::default(), false, 1, None);
        let ufs = crate::layer::ManagedUfs::new(Arc::new(ufs), Default::default(), retry);
        conformance::all(&StoreUnderTest::new(Arc::new(ufs), "")).await;
    }

    #[test]
    fn the_lock_file_is_writable_for_all_users_despite_the_umask() {
        let dir = shared_dir();
        let ufs = LocalUfs::open_shared(dir.path().to_owned(), Arc::new(SystemClock)).unwrap();
        drop(lock_commits(&ufs.tree, &UfsKey::new("a")).unwrap());
        let lock_file = dir.path().join(STAGING_ROOT).join("lock");
        assert_eq!(lock_file.metadata().unwrap().mode() & 0o777, 0o666);
    }

    #[test]
    fn a_stale_file_handle_is_retried_instead_of_reported_as_a_replaced_file() {
        let dir = shared_dir();
        let ufs = LocalUfs::open_shared(dir.path().to_owned(), Arc::new(SystemClock)).unwrap();
        let stale_handle = rustix::io::Errno::STALE.into();
        let error = ufs.tree.io_error(&UfsKey::new("a"), stale_handle);
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.is_transient() && error.in_doubt());
    }

    #[test]
    fn a_host_without_the_file_system_cannot_open_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let opened = LocalUfs::open_shared(dir.path().to_owned(), Arc::new(SystemClock));
        let message = opened.unwrap_err().to_string();
        assert!(
            message.contains("mount the shared file system"),
            "{message}"
        );
    }

    #[tokio::test]
    async fn a_shared_version_has_no_device_and_allows_for_clock_skew() {
        let dir = shared_dir();
        let path = dir.path().join("file");
        std::fs::write(&path, "x").unwrap();
        let clock = Arc::new(ManualClock::new(SystemClock.now()));
        let shared = LocalUfs::open_shared(dir.path().to_owned(), Arc::clone(&clock) as _).unwrap();
        let local = LocalUfs::open(dir.path().to_owned(), Arc::clone(&clock) as _).unwrap();
        clock.advance(Duration::from_secs(10));
        let key = UfsKey::new("file");
        let shared = shared.head(&key).await.unwrap().unwrap();
        let local = local.head(&key).await.unwrap().unwrap();
        assert!(shared.recently_modified && !local.recently_modified);
        let device = format!("{:x}", path.metadata().unwrap().dev());
        assert_eq!(
            shared.version.identity.as_str(),
            local.version.identity.as_str().replacen(&device, "0", 1)
        );
    }

    #[test]
    fn mount_options_that_hide_other_hosts_prevent_writes() {
        let obstacle = |file_system: &str| {
            let table = format!(
                "1 0 0:7 / /other rw - nfs host:/other rw,nolock\n\
                 2 0 0:52 / /mnt rw shared:1 - {file_system}\n"
            );
            obstacle_in_table(&table, "0:52").unwrap_or_default()
        };
        assert_eq!(obstacle("nfs4 h:/ rw,lookupcache=pos,local_lock=none"), "");
        assert_eq!(obstacle("lustre h@tcp:/fs rw,flock"), "");
        assert!(obstacle("nfs4 h:/ rw,local_lock=none").contains("lookupcache=positive"));
        assert!(obstacle("nfs h:/ rw,nolock,lookupcache=pos").contains("nolock"));
        assert!(obstacle("lustre h@tcp:/fs rw,localflock").contains("localflock"));
    }
}
