//! Staging files, and their atomic commit as objects.
//!
//! Each write in progress has its own directory under `.arustio-tmp/`. It contains the manifest
//! `for`, with the write ID and the key, and the file `data`. A single rename makes the data
//! visible. All functions in this module block.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_types::{Timestamp, UfsKey, WriteId};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use super::modes;
use super::permissions::{self, keep_permissions};
use super::reserved::{STAGING_ROOT, TRANSIENT_PREFIX};
use super::tree::{LocalPath, Tree, directory_flags, rename_noreplace};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::key::file_key;
use crate::ufs::{UploadEntry, WriteMode, Written};
use crate::upload::UploadId;

/// The file in a write's staging directory that records the ID of the write attempt and the target
/// key.
const MANIFEST_FILE: &str = "for";
/// The file in a staging directory that holds the object's data.
const DATA_FILE: &str = "data";
/// The name of the lock file that makes conditional changes to a local store atomic. A process
/// takes the lock before it checks a precondition, and releases it after making the change.
const LOCK_FILE: &str = "lock";
/// Maximum number of bytes read from a manifest file.
const MAX_MANIFEST_BYTES: usize = 16 << 10;

/// An object that is being written in a staging directory. Dropping it removes the directory.
#[derive(Debug)]
pub(super) struct StagedObject {
    tree: Arc<Tree>,
    key: UfsKey,
    path: String,
    id: UploadId,
    dir: OwnedFd,
    write_id: WriteId,
    /// The requested permission bits. Without them, the object has the default or those of the old file.
    permissions: Mutex<Option<u32>>,
    /// Whether dropping this value removes the staging directory.
    needs_cleanup: AtomicBool,
}

impl StagedObject {
    /// Creates the staging directory and manifest for a write to `key`. Fails if `key` is not a
    /// valid file path.
    pub(super) fn begin(
        tree: &Arc<Tree>,
        key: &UfsKey,
        write_id: WriteId,
        permissions: Option<u32>,
    ) -> Result<Self> {
        let LocalPath::File(path) = tree.resolve_key(key)? else {
            let what = "cannot write data to a directory".to_owned();
            let at = tree.location(key);
            return Err(UfsError::InvalidArgument { at, what });
        };
        let to_error = |error: io::Error| tree.io_error(key, error);
        let staging_root = open_staging_root(tree).map_err(|error| to_error(error.into()))?;
        let (id, dir) =
            create_staging_dir(&staging_root, write_id).map_err(|error| to_error(error.into()))?;
        let staged = Self {
            tree: Arc::clone(tree),
            key: key.clone(),
            path,
            id,
            dir,
            write_id,
            permissions: Mutex::new(permissions),
            needs_cleanup: AtomicBool::new(true),
        };
        let is_private = permissions.is_some_and(|mode| mode & 0o044 != 0o044);
        if is_private
            || !permissions::is_readable_by_group_of(tree, &staged.path, &staged.dir)
                .unwrap_or(false)
        {
            let _unsupported = rustix::fs::fchmod(&staged.dir, Mode::RWXU);
        }
        let text = format!("{write_id}\n{key}");
        let file = staged.create(MANIFEST_FILE)?;
        io::Write::write_all(&mut &file, text.as_bytes()).map_err(to_error)?;
        let created = staged.create_inheriting(DATA_FILE);
        created.map_err(|error| to_error(error.into()))?;
        Ok(staged)
    }

    /// Opens the staging directory of a detached upload to `key`. Dropping the result keeps the
    /// directory.
    pub(super) fn reopen(tree: &Arc<Tree>, key: &UfsKey, id: &UploadId) -> Result<Self> {
        let not_found = || UfsError::NotFound {
            at: tree.location(key),
        };
        let LocalPath::File(path) = tree.resolve_key(key)? else {
            return Err(not_found());
        };
        if !is_staging_dir_name(id.as_str()) {
            return Err(not_found());
        }
        let to_error = |error: Errno| tree.io_error(key, error.into());
        let staging_root = open_staging_root(tree).map_err(to_error)?;
        let dir = rustix::fs::openat(&staging_root, id.as_str(), directory_flags(), Mode::empty());
        let dir = dir.map_err(to_error)?;
        let entry = read_manifest(tree, &dir, id.as_str()).map_err(to_error)?;
        let write_id = entry
            .filter(|entry| entry.key == *key)
            .and_then(|entry| entry.write_id);
        Ok(Self {
            tree: Arc::clone(tree),
            key: key.clone(),
            path,
            id: id.clone(),
            dir,
            write_id: write_id.ok_or_else(not_found)?,
            permissions: Mutex::default(),
            needs_cleanup: AtomicBool::new(false),
        })
    }

    /// Syncs the staging directory to disk, and keeps it when this value is dropped.
    pub(super) fn detach(&self) -> Result<()> {
        let manifest = self.create(MANIFEST_FILE)?;
        let sync = || {
            rustix::fs::fsync(&manifest)?;
            rustix::fs::fsync(&self.dir)?;
            rustix::fs::fsync(open_staging_root(&self.tree)?)?;
            rustix::fs::fsync(&self.tree.root)
        };
        sync().map_err(|error| self.io_error(error.into()))?;
        self.needs_cleanup.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Replaces the permission bits that the commit applies, unless `permissions` is `None`.
    pub(super) fn request_permissions(&self, permissions: Option<u32>) {
        let mut requested = self.permissions.lock();
        *requested = permissions.or(*requested);
    }

    pub(super) fn dir(&self) -> &OwnedFd {
        &self.dir
    }

    pub(super) fn id(&self) -> &UploadId {
        &self.id
    }

    pub(super) fn key(&self) -> &UfsKey {
        &self.key
    }

    pub(super) fn io_error(&self, error: io::Error) -> UfsError {
        self.tree.io_error(&self.key, error)
    }

    /// Replaces the data file with the file `name` from the same staging directory.
    pub(super) fn replace_data(&self, name: &str) -> Result<()> {
        let renamed = rustix::fs::renameat(&self.dir, name, &self.dir, DATA_FILE);
        renamed.map_err(|error| self.io_error(error.into()))
    }

    /// Opens the file that holds the object's data.
    pub(super) fn data(&self) -> Result<File> {
        self.create(DATA_FILE)
    }

    /// Creates the file `name` in the staging directory, with the permissions that the object would
    /// inherit from its own directory. Fails with `EEXIST` if the file exists.
    pub(super) fn create_inheriting(&self, name: &str) -> Result<File, Errno> {
        let transient = transient_name(&self.id, name);
        permissions::create_inheriting(&self.tree, &self.path, &transient, &self.dir, name)
    }

    /// Opens the file `name` in the staging directory, creating it if needed.
    pub(super) fn create(&self, name: &str) -> Result<File> {
        let flags = OFlags::CREATE | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // Recovery reads the manifest. No other user needs the parts.
        let mode = Mode::from_raw_mode(if name == MANIFEST_FILE { 0o666 } else { 0o600 });
        let created = rustix::fs::openat(&self.dir, name, flags, mode);
        let created = created.map_err(|error| self.tree.io_error(&self.key, error.into()))?;
        Ok(File::from(created))
    }

    /// Flushes the staged file `data` to disk and renames it to the object's final path. `data`
    /// must be the open [`DATA_FILE`]. Fails if the precondition `mode` does not hold or the
    /// deadline has passed.
    pub(super) fn commit(
        &self,
        data: &File,
        mode: &WriteMode,
        deadline_timer: DeadlineTimer,
    ) -> Result<Written> {
        self.commit_file(DATA_FILE, data, mode, deadline_timer)
    }

    /// Commits the file `source` of the staging directory, which is open as `data`, like
    /// [`commit`](Self::commit).
    pub(super) fn commit_file(
        &self,
        source: &str,
        data: &File,
        mode: &WriteMode,
        deadline_timer: DeadlineTimer,
    ) -> Result<Written> {
        let to_error = |error: io::Error| self.tree.io_error(&self.key, error);
        self.tree.set_write_id(&self.key, data, self.write_id)?;
        data.sync_data().map_err(to_error)?;
        let (dir, name) = self
            .tree
            .open_parent(&self.path, true)
            .map_err(|error| to_error(error.into()))?;
        let commit_lock = lock_commits(&self.tree, &self.key)?;
        deadline_timer.check(self.tree.location(&self.key))?;
        let is_create = *mode == WriteMode::CreateOnly;
        let permitted = self.set_permissions(data, &dir, name, is_create);
        permitted.map_err(|error| to_error(error.into()))?;
        self.rename_into_place(source, &dir, name, mode)?;
        drop(commit_lock);
        rustix::fs::fsync(&dir).map_err(|error| to_error(error.into()))?;
        self.discard();
        let version = self.tree.version_of_file(&self.key, data)?;
        Ok(Written::acknowledged(version))
    }

    /// Gives `data` the permissions with which it becomes the file `name` in `dir`.
    fn set_permissions(
        &self,
        data: &File,
        dir: &OwnedFd,
        name: &str,
        is_create: bool,
    ) -> Result<(), Errno> {
        let replaces = !is_create && keep_permissions(dir, name, data)?;
        match *self.permissions.lock() {
            Some(mode) if replaces => modes::apply(data.as_fd(), mode),
            Some(mode) => modes::apply_to_new(dir, data.as_fd(), mode),
            None => Ok(()),
        }
    }

    fn rename_into_place(
        &self,
        source: &str,
        dir: &OwnedFd,
        name: &str,
        mode: &WriteMode,
    ) -> Result<()> {
        let at = || self.tree.location(&self.key);
        let to_error = |error: Errno| self.tree.io_error(&self.key, error.into());
        match mode {
            WriteMode::CreateOnly => {
                return rename_noreplace(&self.tree, &self.dir, source, dir, name)
                    .map_err(to_error);
            }
            WriteMode::Replace => {}
            WriteMode::ReplaceIf(version) => {
                if !self.tree.has_version(&self.key, dir, name, version)? {
                    return Err(UfsError::Conflict { at: at() });
                }
            }
        }
        rustix::fs::renameat(&self.dir, source, dir, name).map_err(to_error)
    }

    /// Removes the staging directory. A failure is only logged.
    pub(super) fn discard(&self) {
        self.needs_cleanup.store(false, Ordering::SeqCst);
        if let Err(error) = remove_staging_dir(&self.tree, self.id.as_str()) {
            let error = io::Error::from(error);
            tracing::warn!(%error, id = %self.id, "failed to remove a staging directory");
        }
    }
}

impl Drop for StagedObject {
    fn drop(&mut self) {
        if *self.needs_cleanup.get_mut() {
            self.discard();
        }
    }
}

/// A guard for the lock that makes conditional changes to a local store atomic. A writer takes the
/// lock before it checks a precondition, and releases it after making the change.
pub(super) struct CommitLock<'a> {
    _process_lock: MutexGuard<'a, ()>,
    _file_lock: OwnedFd,
}

/// Acquires the commit lock, which keeps other threads and other Arustio processes from changing
/// the store. On a shared file system, it includes those on other hosts.
pub(super) fn lock_commits<'a>(tree: &'a Tree, key: &UfsKey) -> Result<CommitLock<'a>> {
    tree.check_coherent(key)?;
    let process_lock = tree.commit_lock.lock();
    let lock = || {
        let file = open_lock_file(tree)?;
        rustix::fs::flock(&file, FlockOperation::LockExclusive)?;
        Ok(file)
    };
    let file_lock = lock().map_err(|error: Errno| tree.io_error(key, error.into()))?;
    Ok(CommitLock {
        _process_lock: process_lock,
        _file_lock: file_lock,
    })
}

/// Opens the lock file for writing, as an exclusive lock on NFS requires. Creates it if needed.
fn open_lock_file(tree: &Tree) -> Result<OwnedFd, Errno> {
    let staging_root = open_staging_root(tree)?;
    let mode = Mode::from_raw_mode(0o666);
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = |flags| rustix::fs::openat(&staging_root, LOCK_FILE, flags, mode);
    // In a sticky directory, `O_CREAT` can fail for an existing file of another user.
    match open(flags) {
        Err(Errno::NOENT) => {}
        opened => return opened,
    }
    match open(flags | OFlags::CREATE | OFlags::EXCL) {
        Ok(file) if tree.is_shared => {
            // The umask must not lock out the other users. Not every file system has modes.
            let _unsupported = rustix::fs::fchmod(&file, mode);
            Ok(file)
        }
        Err(Errno::EXIST) => open(flags),
        created => created,
    }
}

/// Opens `.arustio-tmp/`, creating it if needed.
fn open_staging_root(tree: &Tree) -> Result<OwnedFd, Errno> {
    match rustix::fs::mkdirat(&tree.root, STAGING_ROOT, Mode::from_raw_mode(0o777)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error),
    }
    rustix::fs::openat(&tree.root, STAGING_ROOT, directory_flags(), Mode::empty())
}

/// Creates a staging directory named `<write ID>-<n>`, where `n` distinguishes attempts with the
/// same write ID. Returns its name and descriptor.
fn create_staging_dir(
    staging_root: &OwnedFd,
    write_id: WriteId,
) -> Result<(UploadId, OwnedFd), Errno> {
    for attempt in 0..1000u32 {
        let name = format!("{write_id}-{attempt}");
        // The group needs access to continue or clean up the write.
        match rustix::fs::mkdirat(staging_root, name.as_str(), Mode::from_raw_mode(0o770)) {
            Ok(()) => {
                let flags = directory_flags();
                let dir = rustix::fs::openat(staging_root, name.as_str(), flags, Mode::empty())?;
                return Ok((UploadId::new(&name), dir));
            }
            Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
    }
    Err(Errno::EXIST)
}

/// Returns whether `name` has the format of a staging directory name. This check prevents removing
/// anything else.
fn is_staging_dir_name(name: &str) -> bool {
    let Some((id, attempt)) = name.split_once('-') else {
        return false;
    };
    id.parse::<WriteId>().is_ok() && attempt.parse::<u32>().is_ok()
}

fn remove_staging_dir(tree: &Tree, name: &str) -> Result<(), Errno> {
    let staging_root = open_staging_root(tree)?;
    let dir = match rustix::fs::openat(&staging_root, name, directory_flags(), Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        opened => opened?,
    };
    // Delete the manifest last, so that a partially removed directory is still listed as an upload.
    let mut names = names_in(&dir)?;
    names.sort_by_key(|name| name == MANIFEST_FILE);
    for entry in names {
        match rustix::fs::unlinkat(&dir, entry.as_str(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
    }
    match rustix::fs::unlinkat(&staging_root, name, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) fn names_in(dir: &OwnedFd) -> Result<Vec<String>, Errno> {
    let mut names = Vec::new();
    for entry in rustix::fs::Dir::read_from(dir)? {
        let entry = entry?;
        if let Ok(name) = entry.file_name().to_str()
            && !matches!(name, "." | "..")
        {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// Lists the unfinished writes whose key starts with `prefix`.
pub(super) fn uploads(tree: &Tree, prefix: &UfsKey) -> Result<Vec<UploadEntry>> {
    let to_error = |error: Errno| tree.io_error(prefix, error.into());
    let staging_root =
        match rustix::fs::openat(&tree.root, STAGING_ROOT, directory_flags(), Mode::empty()) {
            Err(Errno::NOENT) => return Ok(Vec::new()),
            opened => opened.map_err(to_error)?,
        };
    let names = names_in(&staging_root).map_err(to_error)?;
    let staging_dirs = names.iter().filter(|name| is_staging_dir_name(name));
    let found = staging_dirs.filter_map(|name| read_upload_entry(tree, &staging_root, name));
    Ok(found
        .filter(|upload| upload.key.as_str().starts_with(prefix.as_str()))
        .collect())
}

fn read_upload_entry(tree: &Tree, staging_root: &OwnedFd, name: &str) -> Option<UploadEntry> {
    let dir = rustix::fs::openat(staging_root, name, directory_flags(), Mode::empty()).ok()?;
    read_manifest(tree, &dir, name).ok()?
}

/// Reads the manifest of the staging directory `name`, which is open as `dir`. Returns `None` if the
/// manifest is malformed.
fn read_manifest(tree: &Tree, dir: &OwnedFd, name: &str) -> Result<Option<UploadEntry>, Errno> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = rustix::fs::openat(dir, MANIFEST_FILE, flags, Mode::empty())?;
    let stat = rustix::fs::fstat(&file)?;
    let mut text = vec![0; MAX_MANIFEST_BYTES];
    let length = rustix::io::read(&file, &mut text)?;
    text.truncate(length);
    let fields = std::str::from_utf8(&text)
        .ok()
        .and_then(|text| text.split_once('\n'));
    let started = Timestamp::from_millis((stat.st_mtime as i64).saturating_mul(1000));
    Ok(fields.map(|(write_id, key)| UploadEntry {
        key: file_key(key),
        id: UploadId::new(name),
        age: tree.age(started),
        write_id: write_id.parse().ok(),
    }))
}

/// Aborts an unfinished write by removing its staging directory. Succeeds if it does not exist.
pub(super) fn abort(tree: &Tree, key: &UfsKey, id: &UploadId) -> Result<()> {
    if !is_staging_dir_name(id.as_str()) {
        return Ok(());
    }
    if let Ok(LocalPath::File(path)) = tree.resolve_key(key)
        && let Ok(dir) = tree.open_nearest_parent(&path)
    {
        // This file exists only if the writer crashed while it was creating its data file.
        let _missing = rustix::fs::unlinkat(dir, transient_name(id, DATA_FILE), AtFlags::empty());
    }
    match remove_staging_dir(tree, id.as_str()) {
        // A commit checks its deadline, so the leftover data need not block the path.
        Err(Errno::ACCESS) => {
            tracing::warn!(%id, "cannot remove another user's unfinished write in {STAGING_ROOT}");
            Ok(())
        }
        removed => removed.map_err(|error| tree.io_error(key, error.into())),
    }
}

fn transient_name(id: &UploadId, name: &str) -> String {
    format!("{TRANSIENT_PREFIX}{id}-{name}")
}
