//! The local directory of a mount, which holds its staging files and its read cache.
//!
//! Each mount creates its own subdirectory and locks it. A staging file in a subdirectory that is not
//! locked was never published, because its mount has exited. The next mount reports such files and
//! deletes them after a week.
//!
//! The lock file names the mount's client until the mount exits normally. An unlocked one that
//! still does proves that the process has died, so the next mount can end its sessions.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::LeaseHolder;
use arustio_types::Timestamp;
use arustio_types::block::FILE_WRITE_BYTES;
use arustio_types::error::NEWER_FORMAT_ADVICE;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{pread, retry_on_intr};

use crate::budget::{Budget, Reservation};

/// How long files that were not published are retained on the local disk.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The name of the journal file, which maps the numbers of staging files (local files with written
/// data) to namespace paths, one per line. The last line for a number wins.
const JOURNAL: &str = "names";
/// The first line of the journal. Its number is the format of the whole subdirectory, and a journal
/// without that line has format 1.
const JOURNAL_HEADER: &str = "format 1\n";
/// The journal, which maps local staging files to namespace paths, is compacted after this many
/// lines.
const MAX_JOURNAL_LINES: usize = 16_384;
/// The maximum number of empty staging files (local files for written data) kept for reuse.
/// Creating and deleting one costs more than writing a small file.
const MAX_SPARE_FILES: usize = 32;
const LOCK: &str = "lock";
const READ_CACHE: &str = "read-cache";
/// The default size limit, in percent of the free space at startup.
const DEFAULT_SIZE_PERCENT: u64 = 80;

/// A file that an earlier mount wrote to the local disk but did not publish (upload and commit).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnpublishedFile {
    /// The path in the namespace at the time the file was opened.
    pub path: String,
    /// The local file that holds the written data. For a file that was only appended to, it may
    /// hold just the new bytes.
    pub file: PathBuf,
}

/// A file in the cache directory with its share of the size limit. It is deleted on drop.
#[derive(Debug)]
pub(crate) struct DiskFile {
    pub(crate) path: PathBuf,
    pub(crate) space: Reservation,
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        if !self.path.as_os_str().is_empty()
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot delete a local file");
        }
    }
}

/// One FUSE mount's subdirectory of the local cache directory, with its staging files and read
/// cache.
#[derive(Debug)]
pub(crate) struct CacheDir {
    path: PathBuf,
    pub(crate) space: Arc<Budget>,
    journal: Mutex<Journal>,
    spare: Mutex<Vec<(DiskFile, Arc<File>)>>,
    /// Files whose data was never uploaded, kept for the user to recover. They count against the
    /// size limit.
    retained: Mutex<Vec<Retained>>,
    next_number: AtomicU64,
    /// The clients of earlier mounts whose processes have died.
    pub(crate) dead_clients: Vec<LeaseHolder>,
}

#[derive(Debug)]
struct Retained {
    unpublished: UnpublishedFile,
    disk: DiskFile,
    /// Whether this file has itself filled the directory, and its writer has received `ENOSPC`.
    is_oversized: bool,
    superseded: Option<Superseded>,
}

/// What has happened to the name of a retained file since its failure.
#[derive(Debug, Clone, Default)]
pub(crate) struct Superseded(Arc<Mutex<Option<Sequel>>>);

/// A later change to the name of a retained file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sequel {
    /// It does not make up for the retained data, which stays until its space is needed.
    Partial,
    /// The name was rewritten or deleted, or a complete later attempt is retained.
    Complete,
}

impl Superseded {
    pub(crate) fn set(&self, sequel: Sequel) {
        *self.0.lock() = Some(sequel);
    }
}

impl Retained {
    fn sequel(&self) -> Option<Sequel> {
        *self.superseded.as_ref()?.0.lock()
    }
}

#[derive(Debug)]
struct Journal {
    file: File,
    lines: usize,
    lock: File,
}

impl CacheDir {
    /// Creates the subdirectory `name` of `base`, limited to `size` bytes. Also returns the files that
    /// earlier mounts left in `base`.
    pub(crate) fn open(
        base: &Path,
        name: &str,
        size: Option<u64>,
        now: Timestamp,
    ) -> io::Result<(Self, Vec<UnpublishedFile>)> {
        let mut unpublished = Vec::new();
        let mut dead_clients = Vec::new();
        let base_lock = lock_base(base)?;
        for entry in fs::read_dir(base)? {
            let path = entry?.path();
            if !path.join(LOCK).exists() {
                continue;
            }
            let Some(lock) = try_lock(&path)? else {
                continue;
            };
            unlock(&lock)?;
            if has_newer_format(&path) {
                let path = path.display();
                tracing::warn!("{path} may have unpublished files: {NEWER_FORMAT_ADVICE}");
                continue;
            }
            dead_clients.extend(read_client(&path));
            let found = recover(&path, now)?;
            if found.is_empty() {
                fs::remove_dir_all(&path)?;
            }
            unpublished.extend(found);
        }
        drop(base_lock);
        unpublished.sort_by(|a, b| a.path.cmp(&b.path));
        let path = base.join(name);
        let journal = Journal::create(&path)?;
        let size = size.unwrap_or_else(|| free_space(&path) / 100 * DEFAULT_SIZE_PERCENT);
        let dir = Self {
            path,
            space: Budget::new(size),
            journal: Mutex::new(journal),
            spare: Mutex::default(),
            retained: Mutex::default(),
            next_number: AtomicU64::new(0),
            dead_clients,
        };
        Ok((dir, unpublished))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Records the identity of this mount's client in the directory's lock file, so that a later
    /// mount can end its sessions if this process dies.
    pub(crate) fn record_client(&self, holder: LeaseHolder) -> io::Result<()> {
        let lock = &self.journal.lock().lock;
        let client = holder.client;
        let millis = holder.late_request.as_millis();
        let line = format!("{}{client} {millis}\n", lock_identity(lock)?);
        lock.write_all_at(line.as_bytes(), 0)
    }

    /// Creates an empty staging file for the namespace path `target`.
    pub(crate) fn create_staging(&self, target: &str) -> io::Result<(DiskFile, Arc<File>)> {
        let spare = self.spare.lock().pop();
        let (disk, file) = match spare.filter(|(_, file)| is_linked(file)) {
            Some(spare) => spare,
            None => self.create(self.next_path(&self.path))?,
        };
        self.record(&disk, target)?;
        Ok((disk, file))
    }

    /// Creates an empty local file to download into. Once the file is complete, pass it to
    /// [`Self::move_to_read_cache`].
    pub(crate) fn create_cached(&self) -> io::Result<(DiskFile, Arc<File>)> {
        let path = self.next_path(&self.path.join(READ_CACHE));
        self.create(path.with_extension("part"))
    }

    /// Turns a file of the read cache into the staging file for `target`.
    pub(crate) fn move_to_staging(&self, disk: &mut DiskFile, target: &str) -> io::Result<()> {
        self.move_to(disk, &self.path)?;
        self.record(disk, target)
    }

    /// Moves a complete file into the read cache.
    pub(crate) fn move_to_read_cache(&self, disk: &mut DiskFile) -> io::Result<()> {
        self.move_to(disk, &self.path.join(READ_CACHE))
    }

    /// Deletes a staging file, or saves it for reuse if nothing else has it open.
    pub(crate) fn recycle(&self, mut disk: DiskFile, file: &Arc<File>) {
        let is_wanted = Arc::strong_count(file) == 1 && self.spare.lock().len() < MAX_SPARE_FILES;
        if is_wanted && file.set_len(0).is_ok() {
            disk.space.set(0);
            self.spare.lock().push((disk, Arc::clone(file)));
        }
    }

    /// Copies an open staging file back into the directory if it has been deleted.
    pub(crate) fn restore(&self, disk: &mut DiskFile, file: &File, target: &str) -> io::Result<()> {
        if disk.path.exists() {
            return Ok(());
        }
        let (mut copy, output) = self.create_staging(target)?;
        (&mut &*file).rewind()?;
        (&mut &*output).rewind()?;
        io::copy(&mut &*file, &mut &*output)?;
        std::mem::swap(&mut disk.path, &mut copy.path);
        Ok(())
    }

    /// Leaves the staging file of `target` on disk for the user to recover. `is_cut_short` is whether
    /// a write to it has failed for lack of space.
    pub(crate) fn retain(
        &self,
        mut disk: DiskFile,
        target: &str,
        is_cut_short: bool,
        superseded: Option<Superseded>,
    ) {
        let unpublished = UnpublishedFile {
            path: target.to_owned(),
            file: std::mem::take(&mut disk.path),
        };
        let is_oversized = is_cut_short && disk.space.bytes() > self.space.limit() / 4;
        self.retained.lock().push(Retained {
            unpublished,
            disk,
            is_oversized,
            superseded,
        });
    }

    /// Deletes a retained file that was too large for this directory, or whose name has changed since.
    /// It would make later writes fail. Returns `false` if there is none.
    pub(crate) fn discard_retained(&self) -> bool {
        let mut retained = self.retained.lock();
        // An oversized file is incomplete, while an earlier attempt may be the only whole copy.
        let oversized = retained.iter().position(|it| it.is_oversized);
        let superseded = || retained.iter().position(|it| it.sequel().is_some());
        let Some(index) = oversized.or_else(superseded) else {
            return false;
        };
        let Retained {
            unpublished,
            mut disk,
            ..
        } = retained.remove(index);
        drop(retained);
        let kind = oversized.map_or("unpublished", |_| "incomplete");
        tracing::warn!(
            "deleting the {kind} data of {} to make room for other writes; raise `-o cache_size` \
             and write it again",
            unpublished.path
        );
        // Dropping `disk` deletes the file.
        disk.path = unpublished.file;
        true
    }

    /// Returns the files that are still retained at `now`, oldest first.
    pub(crate) fn retained(&self, now: Timestamp) -> Vec<UnpublishedFile> {
        self.reclaim_retained(now);
        let retained = self.retained.lock();
        retained.iter().map(|it| it.unpublished.clone()).collect()
    }

    /// Frees the retained files that are superseded or expired, or that the user has deleted.
    pub(crate) fn reclaim_retained(&self, now: Timestamp) {
        let has_ended = |it: &mut Retained| {
            it.sequel() == Some(Sequel::Complete)
                || match fs::metadata(&it.unpublished.file) {
                    Ok(metadata) => has_expired(&metadata, now),
                    Err(error) => error.kind() == io::ErrorKind::NotFound,
                }
        };
        for mut ended in self.retained.lock().extract_if(.., has_ended) {
            // Dropping `disk` deletes the file.
            ended.disk.path = ended.unpublished.file;
        }
    }

    fn next_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.next_number.fetch_add(1, Ordering::Relaxed).to_string())
    }

    fn move_to(&self, disk: &mut DiskFile, dir: &Path) -> io::Result<()> {
        let path = self.next_path(dir);
        fs::rename(&disk.path, &path)?;
        disk.path = path;
        Ok(())
    }

    fn create(&self, path: PathBuf) -> io::Result<(DiskFile, Arc<File>)> {
        let create = || private().read(true).create_new(true).open(&path);
        let file = match create() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.recreate()?;
                create()?
            }
            created => created?,
        };
        let space = self.space.empty();
        Ok((DiskFile { path, space }, Arc::new(file)))
    }

    fn recreate(&self) -> io::Result<()> {
        let mut journal = self.journal.lock();
        if self.path.join(LOCK).exists() {
            return create_private_dir(&self.path.join(READ_CACHE));
        }
        let path = self.path.display();
        tracing::warn!("the cache directory {path} was deleted; creating it again");
        *journal = Journal::create(&self.path)?;
        Ok(())
    }

    fn record(&self, disk: &DiskFile, target: &str) -> io::Result<()> {
        let number = disk.path.file_name().unwrap_or_default().display();
        let line = format!("{number}\t{target:?}\n");
        let mut journal = self.journal.lock();
        if journal.lines >= MAX_JOURNAL_LINES {
            journal.file = self.compact_journal()?;
            journal.lines = 0;
        }
        journal.lines += 1;
        journal.file.write_all(line.as_bytes())
    }

    fn compact_journal(&self) -> io::Result<File> {
        let targets = read_journal(&self.path)?;
        let line = |(number, _)| Some(format!("{number}\t{}\n", targets.get(&number)?));
        let lines: String = staging_files(&self.path)?.filter_map(line).collect();
        let new = self.path.join(JOURNAL).with_extension("new");
        let mut file = private().create(true).truncate(true).open(&new)?;
        file.write_all([JOURNAL_HEADER, &lines].concat().as_bytes())?;
        fs::rename(new, self.path.join(JOURNAL))?;
        Ok(file)
    }
}

impl Drop for CacheDir {
    fn drop(&mut self) {
        self.spare.get_mut().clear();
        if staging_files(&self.path).is_ok_and(|mut files| files.next().is_none()) {
            let _base_lock = self.path.parent().map(lock_base);
            if let Err(error) = fs::remove_dir_all(&self.path) {
                tracing::debug!(%error, "cannot delete the cache directory");
            }
        }
    }
}

impl Journal {
    fn create(dir: &Path) -> io::Result<Self> {
        let _base_lock = dir.parent().map(lock_base).transpose()?;
        create_private_dir(&dir.join(READ_CACHE))?;
        let lock = try_lock(dir)?.ok_or_else(|| io::Error::other("another mount has locked it"))?;
        let mut file = private()
            .create(true)
            .append(true)
            .open(dir.join(JOURNAL))?;
        file.write_all(JOURNAL_HEADER.as_bytes())?;
        Ok(Self {
            file,
            lines: 0,
            lock,
        })
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        // The client outlives the lock, and may still be sending requests.
        if self.lock.set_len(0).is_err() {
            // Hold the lock until the process exits.
            std::mem::forget(self.lock.try_clone());
        } else {
            let _closed_next = unlock(&self.lock);
        }
    }
}

/// Returns a string that identifies this lock file and the current boot of this host. It is written
/// into the lock file so that a later mount can detect a copied directory or another host. In those
/// cases, an unlocked file does not prove that the earlier mount has exited.
fn lock_identity(lock: &File) -> io::Result<String> {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let file = lock.metadata()?;
    Ok(format!("{} {} {} ", boot_id.trim(), file.dev(), file.ino()))
}

/// Returns the metadata client that an earlier mount recorded in the lock file of its subdirectory
/// `dir`, which is no longer locked. Returns `None` unless that client has certainly died.
fn read_client(dir: &Path) -> Option<LeaseHolder> {
    const MAX_LINE_BYTES: u64 = 256;
    let lock = File::open(dir.join(LOCK)).ok()?;
    let bytes = read_at(&lock, 0, MAX_LINE_BYTES).ok()?;
    let line = str::from_utf8(&bytes).ok()?.strip_suffix('\n')?;
    let (client, millis) = line
        .strip_prefix(&lock_identity(&lock).ok()?)?
        .split_once(' ')?;
    let late_request = Duration::from_millis(millis.parse().ok()?);
    Some(LeaseHolder::new(client.parse().ok()?, late_request))
}

/// Returns the bytes available on the file system of `path`, or 0 if that cannot be determined.
pub(crate) fn free_space(path: &Path) -> u64 {
    rustix::fs::statvfs(path).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Reads up to `length` bytes at `offset`. Returns fewer only at the end of the file.
pub(crate) fn read_at(file: &File, offset: u64, length: u64) -> io::Result<Bytes> {
    let length = usize::try_from(length).map_err(io::Error::other)?;
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let position = offset + bytes.len() as u64;
        if retry_on_intr(|| pread(file, spare_capacity(&mut bytes), position))? == 0 {
            break;
        }
    }
    bytes.truncate(length);
    Ok(bytes.into())
}

/// Writes all of `data` at `offset`, in slices that the page cache allocates efficiently.
pub(crate) fn write_at(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    let offsets = (offset..).step_by(FILE_WRITE_BYTES);
    let mut slices = data.chunks(FILE_WRITE_BYTES).zip(offsets);
    slices.try_for_each(|(slice, offset)| file.write_all_at(slice, offset))
}

fn is_linked(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.nlink() > 0)
}

/// Returns open options for a local file that only its owner may access, because these files hold
/// the data of every user of the mount.
fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    options
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Serializes mounts that create, recover or delete subdirectories of `base`. A subdirectory that was
/// just created is not locked yet and would look abandoned.
fn lock_base(base: &Path) -> io::Result<File> {
    create_private_dir(base)?;
    let dir = File::open(base)?;
    flock(&dir, FlockOperation::LockExclusive)?;
    Ok(dir)
}

/// Locks a subdirectory, or returns `None` if a running mount has locked it.
fn try_lock(dir: &Path) -> io::Result<Option<File>> {
    let file = private().create(true).open(dir.join(LOCK))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Releases a lock. Closing the file does not suffice while a child process that is being started
/// has a copy of the descriptor.
fn unlock(file: &File) -> io::Result<()> {
    Ok(flock(file, FlockOperation::Unlock)?)
}

fn staging_files(dir: &Path) -> io::Result<impl Iterator<Item = (u64, PathBuf)>> {
    Ok(fs::read_dir(dir)?.filter_map(|entry| {
        let path = entry.ok()?.path();
        Some((path.file_name()?.to_str()?.parse().ok()?, path))
    }))
}

/// Returns the files with unsaved writes that an exited mount has left in `dir`. Deletes that
/// mount's read cache, and any files that are empty or older than the retention period.
fn recover(dir: &Path, now: Timestamp) -> io::Result<Vec<UnpublishedFile>> {
    if let Err(error) = fs::remove_dir_all(dir.join(READ_CACHE))
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let targets = read_journal(dir)?;
    let mut unpublished = Vec::new();
    for (number, file) in staging_files(dir)? {
        let metadata = fs::metadata(&file)?;
        if metadata.len() == 0 || has_expired(&metadata, now) {
            fs::remove_file(&file)?;
            continue;
        }
        let path = targets.get(&number).map_or("", String::as_str);
        let path = path.trim_matches('"').to_owned();
        unpublished.push(UnpublishedFile { path, file });
    }
    Ok(unpublished)
}

fn has_expired(file: &fs::Metadata, now: Timestamp) -> bool {
    (file.modified()).is_ok_and(|modified| now.since(modified.into()) > RETENTION)
}

/// Returns whether a newer release has written `dir`, in which nothing may then be deleted.
fn has_newer_format(dir: &Path) -> bool {
    let header = File::open(dir.join(JOURNAL)).and_then(|journal| read_at(&journal, 0, 32));
    let header = header.unwrap_or_default();
    let is_complete = header.starts_with(b"format ") && header.contains(&b'\n');
    is_complete && !header.starts_with(JOURNAL_HEADER.as_bytes())
}

/// Reads the journal in `dir`, and returns a map from the number of each local staging file to its
/// quoted namespace path.
fn read_journal(dir: &Path) -> io::Result<HashMap<u64, String>> {
    let text = match fs::read(dir.join(JOURNAL)) {
        // A full disk can truncate a line in the middle of a character.
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error),
    };
    let parse = |line: &str| {
        let (number, path) = line.split_once('\t')?;
        Some((number.parse().ok()?, path.to_owned()))
    };
    Ok(text.lines().filter_map(parse).collect())
}

#[cfg(test)]
mod tests;
