//! Path resolution, file metadata and versions under the root of a local store.
//!
//! Paths are resolved with `openat` without following symbolic links, so nothing outside the root
//! is reachable even if links change concurrently. Call these functions through [`blocking`].

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::content::HARD_LINK_SUFFIX;
use arustio_types::{ObjectVersion, Timestamp, UfsKey, WallClock, WriteId};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, Stat, XattrFlags};
use rustix::io::Errno;

use super::reserved::{STAGING_ROOT, TRANSIENT_PREFIX};
use super::{modes, shared};
use crate::deadline::DeadlineTimer;
use crate::error::{KeyLocation, Result, UfsError};
use crate::key::{KeyTarget, classify_key};
use crate::ufs::{EntryKind, ObjectEntry, UfsWriteOptions, WriteMode, Written};

#[cfg(target_os = "linux")]
use rustix::fs::{ResolveFlags, openat2};

/// The extended attribute that holds the ID of the write that created a file. A retry compares the
/// ID to detect that an earlier attempt already succeeded.
const WRITE_ID_XATTR: &str = "user.arustio.write-id";
/// The extended attribute that marks a file's content as the target of a symbolic link.
const LINK_XATTR: &str = "user.arustio.link";
/// Files that were modified less than this long ago are not cached. File timestamps are coarse, so
/// a second change within this time might not produce a new version.
const RECENT_MODIFICATION_WINDOW: Duration = Duration::from_secs(2);
/// The same window on a shared file system, where another host's clock sets the timestamps. It
/// allows for a clock skew of just under a minute.
const SHARED_MODIFICATION_WINDOW: Duration = Duration::from_secs(60);
/// The minimum path depth at which a directory is opened with one `openat2` call. Shallower
/// directories are opened level by level, which is cheap and works on every kernel.
#[cfg(target_os = "linux")]
const MIN_OPENAT2_DEPTH: usize = 16;

/// Returns the flags for opening a directory without following symbolic links.
pub(super) fn directory_flags() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC
}

/// Returns the flags for reading a file without following a symbolic link, or blocking on a FIFO.
pub(super) fn file_flags() -> OFlags {
    OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK
}

/// The file or directory that a key refers to, as a relative path without leading or trailing
/// slashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LocalPath {
    File(String),
    Directory(String),
}

/// The open root directory of a local store.
#[derive(derive_more::Debug)]
#[debug("Tree({root_uri})")]
pub(super) struct Tree {
    pub(super) root: OwnedFd,
    root_uri: Arc<str>,
    clock: Arc<dyn WallClock>,
    supports_xattrs: bool,
    /// Whether other hosts use the same directory.
    pub(super) is_shared: bool,
    /// Why this host must not change the shared directory, if its mount options are unsafe.
    write_obstacle: Option<String>,
    /// Makes conditional changes atomic among this process's threads. A thread takes the lock
    /// before it checks a precondition, and releases it after the rename or unlink.
    pub(super) commit_lock: Mutex<()>,
}

impl Tree {
    pub(super) fn open(
        root: &Path,
        root_uri: Arc<str>,
        clock: Arc<dyn WallClock>,
        is_shared: bool,
    ) -> Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(root, flags, Mode::empty());
        let at = || KeyLocation::new(&root_uri, &UfsKey::default());
        let path = root;
        let root = match opened {
            Ok(root) => root,
            Err(Errno::NOENT | Errno::NOTDIR) => {
                let what = format!("the directory {}", root.display());
                return Err(UfsError::RootMissing {
                    ufs: root_uri,
                    what,
                });
            }
            Err(error) => return Err(io_error(at(), error.into())),
        };
        if is_shared {
            shared::check_marker(&root, path)?;
        }
        // Query an attribute to detect whether the file system supports extended attributes.
        let mut empty_buffer = [0u8; 0];
        let xattr_result = rustix::fs::fgetxattr(&root, WRITE_ID_XATTR, &mut empty_buffer);
        Ok(Self {
            is_shared,
            write_obstacle: is_shared.then(|| shared::write_obstacle(&root)).flatten(),
            root,
            root_uri,
            clock,
            supports_xattrs: !matches!(xattr_result, Err(Errno::NOTSUP)),
            commit_lock: Mutex::new(()),
        })
    }

    /// Fails with `RootMissing` if the store's root directory was deleted after it was opened.
    /// Without this check, the deleted directory would appear to be empty.
    pub(super) fn check_root(&self) -> Result<()> {
        match self.stat(&UfsKey::default(), &self.root)?.st_nlink {
            0 => Err(UfsError::RootMissing {
                ufs: Arc::clone(&self.root_uri),
                what: "the root directory".to_owned(),
            }),
            _ => Ok(()),
        }
    }

    /// Fails if this host would not see the locks or changes of the other hosts.
    pub(super) fn check_coherent(&self, key: &UfsKey) -> Result<()> {
        self.write_obstacle.as_ref().map_or(Ok(()), |obstacle| {
            Err(UfsError::InvalidArgument {
                at: self.location(key),
                what: format!(
                    "this host cannot write safely to the shared file system: {obstacle}"
                ),
            })
        })
    }

    /// Derives an object version from `stat`. Each host numbers a shared device differently, so a
    /// shared store uses zero.
    fn version(&self, stat: &Stat) -> ObjectVersion {
        let mut stat = *stat;
        if self.is_shared {
            stat.st_dev = 0;
        }
        version(&stat)
    }

    /// Returns the time elapsed since `time`.
    pub(super) fn age(&self, time: Timestamp) -> Duration {
        self.clock.now().since(time)
    }

    /// Makes the tree behave as if its file system had no extended attributes.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn without_xattrs(mut self) -> Self {
        self.supports_xattrs = false;
        self
    }

    pub(super) fn supports_xattrs(&self) -> bool {
        self.supports_xattrs
    }

    pub(super) fn location(&self, key: &UfsKey) -> KeyLocation {
        KeyLocation::new(&self.root_uri, key)
    }

    pub(super) fn io_error(&self, key: &UfsKey, error: io::Error) -> UfsError {
        io_error(self.location(key), error)
    }

    /// Converts `key` to a relative path. Fails with `InvalidArgument` if it is not a valid path or
    /// is inside the staging directory.
    pub(super) fn resolve_key(&self, key: &UfsKey) -> Result<LocalPath> {
        let reject = |what: String| {
            Err(UfsError::InvalidArgument {
                at: self.location(key),
                what,
            })
        };
        let name = match classify_key(key, 0) {
            Ok(KeyTarget::File(path)) => LocalPath::File(path.to_owned()),
            Ok(KeyTarget::Directory(path)) => LocalPath::Directory(path.to_owned()),
            Err(fault) => return reject(fault.to_string()),
        };
        let (LocalPath::File(path) | LocalPath::Directory(path)) = &name;
        let is_transient = path.split('/').any(|it| it.starts_with(TRANSIENT_PREFIX));
        if path.split('/').next() == Some(STAGING_ROOT) || is_transient {
            return reject("this name is reserved for staging files".to_owned());
        }
        Ok(name)
    }

    /// Opens the parent directory of `path` and returns it with the last path component. Creates
    /// missing directories if `create` is set.
    pub(super) fn open_parent<'a>(
        &self,
        path: &'a str,
        create: bool,
    ) -> Result<(OwnedFd, &'a str), Errno> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((self.open_directory(dir, create)?, name))
    }

    /// Opens the deepest directory above `path` that exists.
    pub(super) fn open_nearest_parent(&self, path: &str) -> Result<OwnedFd, Errno> {
        let (parent, _) = path.rsplit_once('/').unwrap_or_default();
        match self.open_directory(parent, false) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
            opened => return opened,
        }
        let mut dir = self.open_directory("", false)?;
        for part in parent.split('/') {
            dir = match open_subdirectory(&dir, part, false) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => break,
                opened => opened?,
            };
        }
        Ok(dir)
    }

    /// Opens the directory at the root-relative `path`, where `""` is the root. Creates missing
    /// directories if `create` is set.
    pub(super) fn open_directory(&self, path: &str, create: bool) -> Result<OwnedFd, Errno> {
        // One `openat2` replaces two system calls per level, but needs Linux 5.6 and may be filtered.
        #[cfg(target_os = "linux")]
        let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
        #[cfg(target_os = "linux")]
        if path.matches('/').count() >= MIN_OPENAT2_DEPTH
            && let Ok(dir) = openat2(&self.root, path, directory_flags(), Mode::empty(), resolve)
        {
            return Ok(dir);
        }
        let root = rustix::fs::openat(&self.root, ".", directory_flags(), Mode::empty())?;
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        parts.try_fold(root, |dir, part| open_subdirectory(&dir, part, create))
    }

    /// Returns the metadata of the object `key`, or `None` if it does not exist.
    pub(super) fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        Ok(self.open_object(key)?.map(|(_, entry)| entry))
    }

    /// Opens the object `key` and returns its descriptor and metadata, or `None` if it does not
    /// exist. A directory is reported as an empty marker object. It has no descriptor, and neither
    /// does a symbolic link.
    pub(super) fn open_object(
        &self,
        key: &UfsKey,
    ) -> Result<Option<(Option<OwnedFd>, ObjectEntry)>> {
        let name = match self.resolve_key(key) {
            Ok(name) => name,
            // A key that is not a valid path cannot exist in this store.
            Err(_) => return Ok(None),
        };
        let opened = match &name {
            LocalPath::Directory(path) => self.open_directory(path, false),
            LocalPath::File(path) => self.open_file(path),
        };
        if let (Err(Errno::LOOP), LocalPath::File(path)) = (&opened, &name) {
            let parent = self.open_parent(path, false);
            return match parent.and_then(|(dir, name)| self.entry_at(key, &dir, name.as_bytes())) {
                Ok(entry) => Ok(entry.link.then_some((None, entry))),
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
                Err(error) => Err(self.io_error(key, error.into())),
            };
        }
        let file = match opened {
            Ok(file) => file,
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::ISDIR | Errno::NXIO) => {
                return Ok(None);
            }
            Err(error) => return Err(self.io_error(key, error.into())),
        };
        let stat = self.stat(key, &file)?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        let mut entry = self.entry(key, &stat);
        entry.write_id = self.supports_xattrs.then(|| read_write_id(&file)).flatten();
        entry.link =
            self.supports_xattrs && rustix::fs::fgetxattr(&file, LINK_XATTR, &mut [0u8; 1]).is_ok();
        Ok(match (&name, kind) {
            (LocalPath::Directory(_), FileType::Directory) => Some((None, entry)),
            (LocalPath::File(_), FileType::RegularFile) => Some((Some(file), entry)),
            _ => None,
        })
    }

    fn open_file(&self, path: &str) -> Result<OwnedFd, Errno> {
        let (dir, name) = self.open_parent(path, false)?;
        rustix::fs::openat(&dir, name, file_flags(), Mode::empty())
    }

    fn stat(&self, key: &UfsKey, file: impl AsFd) -> Result<Stat> {
        rustix::fs::fstat(file).map_err(|error| self.io_error(key, error.into()))
    }

    pub(super) fn version_of_file(&self, key: &UfsKey, file: impl AsFd) -> Result<ObjectVersion> {
        Ok(self.version(&self.stat(key, file)?))
    }

    /// Returns the metadata of the entry `name` in `dir`, with the target of a symbolic link. Fails
    /// with `EAGAIN` if the link is replaced concurrently, and `ENOENT` if its target is not UTF-8.
    pub(super) fn entry_at(
        &self,
        key: &UfsKey,
        dir: &OwnedFd,
        name: &[u8],
    ) -> Result<ObjectEntry, Errno> {
        let stat = || rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW);
        let found = stat()?;
        let mut entry = self.entry(key, &found);
        if FileType::from_raw_mode(found.st_mode).is_symlink() {
            let target = rustix::fs::readlinkat(dir, name, Vec::new());
            if self.version(&stat()?) != entry.version {
                return Err(Errno::AGAIN);
            }
            let target = target?.into_string().map_err(|_| Errno::NOENT)?;
            entry.size = target.len() as u64;
            entry.link = true;
            entry.target = Some(target);
        }
        Ok(entry)
    }

    fn entry(&self, key: &UfsKey, stat: &Stat) -> ObjectEntry {
        let directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        let size = if directory { 0 } else { stat.st_size as u64 };
        let changed = millis(stat.st_ctime, stat.st_ctime_nsec as i64);
        let modified = millis(stat.st_mtime, stat.st_mtime_nsec as i64);
        let newest = changed.max(modified);
        let window = if self.is_shared {
            SHARED_MODIFICATION_WINDOW
        } else {
            RECENT_MODIFICATION_WINDOW
        };
        ObjectEntry {
            key: key.clone(),
            kind: if directory {
                EntryKind::Marker
            } else {
                EntryKind::Object
            },
            size,
            modified,
            version: self.version(stat),
            write_id: None,
            link: false,
            target: None,
            headers: None,
            // A timestamp in the future also counts as recent.
            recently_modified: !directory && self.age(newest) < window,
            mode: Some(modes::bits(Mode::from_raw_mode(stat.st_mode))),
        }
    }

    /// Returns the current version of the entry `name` in `dir`, or `None` if it does not exist.
    pub(super) fn current_version(
        &self,
        key: &UfsKey,
        dir: &OwnedFd,
        name: &str,
    ) -> Result<Option<ObjectVersion>> {
        if self.is_shared {
            // NFS serves `stat` from its attribute cache, which only `open` revalidates.
            match rustix::fs::openat(dir, name, file_flags(), Mode::empty()) {
                Ok(file) => return self.version_of_file(key, file).map(Some),
                Err(Errno::NOENT) => return Ok(None),
                // A symbolic link or a socket cannot be opened.
                Err(Errno::LOOP | Errno::NXIO) => {}
                Err(error) => return Err(self.io_error(key, error.into())),
            }
        }
        match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => Ok(Some(self.version(&stat))),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(self.io_error(key, error.into())),
        }
    }

    /// Returns whether the entry `name` in `dir` meets a precondition on the version `required`.
    pub(super) fn has_version(
        &self,
        key: &UfsKey,
        dir: &OwnedFd,
        name: &str,
        required: &ObjectVersion,
    ) -> Result<bool> {
        let current = self.current_version(key, dir, name)?;
        Ok(current.is_some_and(|current| current.matches_despite_links(required)))
    }

    /// Handles a write of the directory marker `key` by creating the directory `path`, subject to
    /// the write's precondition. `bytes` is the payload size and must be zero.
    pub(super) fn create_directory(
        &self,
        key: &UfsKey,
        path: &str,
        bytes: u64,
        options: &UfsWriteOptions,
        deadline_timer: DeadlineTimer,
    ) -> Result<Written> {
        let at = self.location(key);
        if bytes > 0 || path.is_empty() {
            let what = "cannot write data to a directory or create the root directory".to_owned();
            return Err(UfsError::InvalidArgument { at, what });
        }
        let to_error = |error: Errno| self.io_error(key, error.into());
        let (dir, name) = self.open_parent(path, true).map_err(to_error)?;
        let lock_guard = self.commit_lock.lock();
        deadline_timer.check(at.clone())?;
        let current = self.current_version(key, &dir, name)?;
        if let WriteMode::ReplaceIf(version) = &options.mode
            && current.as_ref() != Some(version)
        {
            return Err(UfsError::Conflict { at });
        }
        let created = rustix::fs::mkdirat(&dir, name, Mode::from_raw_mode(0o777));
        let exists = matches!(created, Err(Errno::EXIST));
        if !exists {
            created.map_err(to_error)?;
        }
        // This fails if the existing entry is not a directory, and so cannot serve as the marker.
        let created = rustix::fs::openat(&dir, name, directory_flags(), Mode::empty());
        let created = created.map_err(to_error)?;
        if exists && options.mode == WriteMode::CreateOnly {
            return Err(UfsError::AlreadyExists { at });
        }
        if let Some(mode) = options.storage.permissions.filter(|_| !exists) {
            modes::apply_to_new(&dir, created.as_fd(), mode).map_err(to_error)?;
        }
        self.set_write_id(key, &created, options.write_id)?;
        drop(lock_guard);
        rustix::fs::fsync(&dir).map_err(to_error)?;
        Ok(Written::acknowledged(self.version_of_file(key, &created)?))
    }

    pub(super) fn set_write_id(&self, key: &UfsKey, file: impl AsFd, id: WriteId) -> Result<()> {
        self.set_xattr(key, file, WRITE_ID_XATTR, &id.to_string())
    }

    /// Marks the content of `file` as the target of a symbolic link.
    pub(super) fn set_link(&self, key: &UfsKey, file: impl AsFd) -> Result<()> {
        self.set_xattr(key, file, LINK_XATTR, "1")
    }

    fn set_xattr(&self, key: &UfsKey, file: impl AsFd, name: &str, text: &str) -> Result<()> {
        if !self.supports_xattrs {
            return Ok(());
        }
        let set = rustix::fs::fsetxattr(file, name, text.as_bytes(), XattrFlags::empty());
        match set {
            Ok(()) | Err(Errno::NOTSUP) => Ok(()),
            Err(error) => Err(self.io_error(key, error.into())),
        }
    }
}

/// Runs blocking file system work on tokio's blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    tree: &Arc<Tree>,
    work: impl FnOnce(&Arc<Tree>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let tree = Arc::clone(tree);
    let done = tokio::task::spawn_blocking(move || work(&tree)).await;
    done.unwrap_or_else(|join_error| {
        // The task is never canceled, so a join error always means a panic.
        std::panic::resume_unwind(join_error.into_panic())
    })
}

/// Renames a file, failing with `EEXIST` if the new name already exists. The caller must hold the
/// commit lock.
pub(super) fn rename_noreplace(
    tree: &Tree,
    old_dir: &OwnedFd,
    old: &str,
    new_dir: &OwnedFd,
    new: &str,
) -> Result<(), Errno> {
    match rustix::fs::renameat_with(old_dir, old, new_dir, new, RenameFlags::NOREPLACE) {
        // NFS defers the unlink of an open file until it is closed. That would change the file's
        // ctime, and therefore its version, after the commit.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) if tree.is_shared => {
            match rustix::fs::statat(new_dir, new, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(_) => Err(Errno::EXIST),
                Err(Errno::NOENT) => rustix::fs::renameat(old_dir, old, new_dir, new),
                Err(error) => Err(error),
            }
        }
        // Not every file system supports `RENAME_NOREPLACE`, so fall back to link and unlink.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            rustix::fs::linkat(old_dir, old, new_dir, new, AtFlags::empty())?;
            rustix::fs::unlinkat(old_dir, old, AtFlags::empty())
        }
        done => done,
    }
}

fn open_subdirectory(dir: &OwnedFd, part: &str, create: bool) -> Result<OwnedFd, Errno> {
    let open = || rustix::fs::openat(dir, part, directory_flags(), Mode::empty());
    match open() {
        Err(Errno::NOENT) if create => {
            match rustix::fs::mkdirat(dir, part, Mode::from_raw_mode(0o777)) {
                Ok(()) | Err(Errno::EXIST) => open(),
                Err(error) => Err(error),
            }
        }
        opened => opened,
    }
}

fn read_write_id(file: impl AsFd) -> Option<WriteId> {
    let mut text = [0u8; 32];
    let length = rustix::fs::fgetxattr(file, WRITE_ID_XATTR, &mut text).ok()?;
    std::str::from_utf8(text.get(..length)?).ok()?.parse().ok()
}

/// Derives an object version from `stat`. A directory's version uses only its device and inode,
/// because its timestamps change with its entries.
fn version(stat: &Stat) -> ObjectVersion {
    if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
        return ObjectVersion::new(&format!("dir-{:x}-{:x}", stat.st_dev, stat.st_ino));
    }
    let suffix = if stat.st_nlink > 1 {
        HARD_LINK_SUFFIX
    } else {
        ""
    };
    ObjectVersion::new(&format!(
        "{:x}-{:x}-{}.{:09}-{}.{:09}-{}{suffix}",
        stat.st_dev,
        stat.st_ino,
        stat.st_ctime,
        stat.st_ctime_nsec,
        stat.st_mtime,
        stat.st_mtime_nsec,
        stat.st_size,
    ))
}

fn millis(seconds: i64, nanos: i64) -> Timestamp {
    Timestamp::from_millis(
        seconds
            .saturating_mul(1000)
            .saturating_add(nanos / 1_000_000),
    )
}

/// Converts an OS error to the corresponding [`UfsError`].
fn io_error(at: KeyLocation, error: io::Error) -> UfsError {
    let detail = error.to_string();
    match Errno::from_io_error(&error) {
        Some(Errno::NOENT) => UfsError::NotFound { at },
        Some(Errno::ACCESS | Errno::PERM) => UfsError::PermissionDenied {
            at,
            right: "",
            detail,
        },
        Some(Errno::ROFS) => UfsError::PermissionDenied {
            at,
            right: "",
            detail: "the file system is mounted read-only".to_owned(),
        },
        // The handle may be that of any file or directory, so this does not show that the object
        // was replaced. A retry resolves the path again and checks the version.
        Some(Errno::STALE) => UfsError::Unavailable {
            at,
            cause: format!(
                "{detail}; if this persists, remount the file system and restart the client"
            ),
            in_doubt: true,
        },
        Some(Errno::NOSPC | Errno::DQUOT) => UfsError::NoSpace { at, detail },
        Some(Errno::EXIST) => UfsError::AlreadyExists { at },
        Some(Errno::NOTDIR | Errno::LOOP) => UfsError::InvalidArgument {
            at,
            what: "a path component is a file or a symbolic link, not a directory".to_owned(),
        },
        Some(Errno::ISDIR) => UfsError::InvalidArgument {
            at,
            what: "a directory with this name already exists".to_owned(),
        },
        Some(Errno::NAMETOOLONG) => UfsError::InvalidArgument {
            at,
            what: "the name is too long for this file system".to_owned(),
        },
        Some(Errno::XDEV) => UfsError::Unsupported {
            at,
            what: "a file system mounted under the store's root",
            instead: "create a separate mount for it",
        },
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::AGAIN) => UfsError::Busy {
            at,
            is_throttled: false,
            detail,
        },
        _ => UfsError::Failed { at, what: detail },
    }
}
