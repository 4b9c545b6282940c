//! Staging files: the local copies that receive writes until they are published.
//!
//! A store writes objects whole and in order, while applications seek, truncate and map their files.
//! [`state`] holds the rules, and this module applies them to a file on the local disk.
//!
//! Lock order: `upload`, then `file`, then `record`. Only `record` is never held during disk I/O.

pub(crate) mod state;
mod timer;
mod unchanged;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::FileWriter;
use arustio_types::meta::FileStatus;
use arustio_types::meta::command::AttributeChange;
use arustio_types::{ContentId, FileId, InodeId, Timestamp};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

use crate::cache_dir::{CacheDir, DiskFile, UnpublishedFile, read_at, write_at};
use crate::locks::GateTicket;
use crate::read_cache::{CachedFile, FileKey, ReadCache};
use crate::read_log::LastRead;
use crate::reader::SMALL_FILE_BYTES;
use state::{Blocked, Edit, Phase, State, WriteMode};
use timer::Timer;

/// The number of written bytes after which a staging file's disk usage is measured again.
/// Overwrites count against the size limit like new bytes, so the count drifts.
const RECOUNT_BYTES: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 4_096;
const PUNCH_HOLE: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

/// A modification that an application requests.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change<'a> {
    /// Writes at an offset. In [`WriteMode::Append`], writes at the end instead.
    Write(u64, &'a [u8]),
    Resize(u64),
    /// Extends the file to at least this size.
    Extend(u64),
    /// Zeroes the bytes from the first offset to the second one, within the file.
    Zero(u64, u64),
}

/// Why a [`Change`] was not applied.
#[derive(Debug)]
pub(crate) enum Rejected {
    Blocked(Blocked),
    /// The inode no longer uses this staging file (the local file for written data). Retry with a
    /// new one.
    Retired,
    /// The disk is full, or the size limit is reached.
    NoSpace,
    Disk(io::Error),
}

/// An upload in progress of a staging file (the local file for written data).
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) writer: Box<dyn FileWriter>,
    pub(crate) sent: u64,
    pub(crate) _ticket: GateTicket<Staging>,
}

/// A commit whose outcome is unknown.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) content: ContentId,
    pub(crate) size: u64,
    pub(crate) generation: u64,
}

/// Everything about a staging file except its bytes.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) state: State,
    /// The base version: the stored version that the next commit replaces. `None` means that no
    /// file may exist at the name.
    pub(crate) base: Option<Arc<FileStatus>>,
    /// The file id chosen for a new file. It is cleared once a commit may have used it.
    pub(crate) new_id: Option<FileId>,
    /// The file was created with `O_EXCL`.
    pub(crate) is_exclusive: bool,
    /// `true` if a handle has modified the file after another host appended to it while that handle
    /// was open.
    pub(crate) is_outdated: bool,
    /// Whether a writer has closed the file and left the publish to another open handle.
    pub(crate) has_deferred_close: bool,
    /// Whether the timer has tried to publish the file.
    pub(crate) is_log: bool,
    /// Whether the timer is retrying appends whose `close` has failed.
    pub(crate) has_failed_close: bool,
    /// This mount's last read of the file before it was truncated, until the next commit.
    pub(crate) last_read: Option<LastRead>,
    /// When the file was created or last opened with `O_TRUNC`.
    pub(crate) truncated_at: Timestamp,
    /// When the application last changed the file. The writeback of a mapping does not count, because
    /// killing its process causes one. It is the epoch after `close` has deferred a truncation.
    pub(crate) last_write: Timestamp,
    /// Whether the base version is another writer's, and was found after `truncated_at`.
    pub(crate) has_successor: bool,
    /// The version that the last conflict has found at the file's name, until the next commit.
    pub(crate) conflicting: Option<ContentId>,
    /// Attributes to set with the next commit of the file.
    pub(crate) pending: AttributeChange,
    pub(crate) modified: Timestamp,
    pub(crate) changed: Timestamp,
    pub(crate) in_doubt: Vec<Attempt>,
    pub(crate) timer: Timer,
    pub(crate) timer_running: bool,
    pub(crate) streaming: bool,
    /// The permit to upload this file while it is still being written. Held from the start of that
    /// upload until the next commit.
    pub(crate) stream_permit: Option<OwnedSemaphorePermit>,
    /// The modification count (generation) at which a failure was last logged, so that it is logged
    /// only once. `None` if nothing has failed since the last commit.
    pub(crate) logged: Option<u64>,

    retired: bool,
}

/// The file on the local disk that holds the bytes of a file being written.
#[derive(Debug)]
pub(crate) struct LocalFile {
    /// The file's path and its share of the cache directory's size limit. `None` after the file has
    /// moved to the read cache.
    disk: Option<DiskFile>,
    pub(crate) file: Arc<File>,
    /// The value that is added to an offset in the user's file, with wraparound, to get the offset
    /// in the local `file`.
    shift: u64,

    /// The length of `file`, which bounds the space that it can use.
    length: u64,
    /// The bytes that were counted against the size limit since the disk usage was last measured.
    uncounted: u64,
}

/// The result of reading a locally modified file. The first part is the stored version and the
/// range that the caller must still read from it, if any. The second part is the local bytes that
/// follow that range.
pub(crate) type SplitRead = (Option<(Arc<FileStatus>, Range<u64>)>, Bytes);

/// A file that is being written through this mount.
#[derive(Debug)]
pub(crate) struct Staging {
    dir: Arc<CacheDir>,
    /// The namespace path at the time of creation, for recovery after a crash.
    label: String,
    file: Mutex<LocalFile>,
    record: Mutex<Record>,
    /// The open upload, if any. The lock is held while uploading, committing or replacing the local
    /// file.
    pub(crate) upload: AsyncMutex<Option<Upload>>,
    pub(crate) timer_changed: Notify,
}

impl Record {
    pub(crate) fn new(state: State, base: Option<Arc<FileStatus>>, now: Timestamp) -> Self {
        Self {
            modified: base.as_ref().map_or(now, |base| base.modified),
            changed: base.as_ref().map_or(now, |base| base.changed),
            state,
            base,
            new_id: None,
            is_exclusive: false,
            is_outdated: false,
            has_deferred_close: false,
            has_failed_close: false,
            is_log: false,
            last_read: None,
            conflicting: None,
            truncated_at: now,
            last_write: now,
            has_successor: false,
            pending: AttributeChange::default(),
            in_doubt: Vec::new(),
            timer: Timer::default(),
            timer_running: false,
            streaming: false,
            stream_permit: None,
            logged: None,
            retired: false,
        }
    }

    /// Copies the mode and owner from `status`, a newer status of the stored file that the local
    /// changes are based on.
    pub(crate) fn update_permissions(&mut self, status: &FileStatus) {
        if let Some(base) = self.base.as_mut().filter(|base| base.inode == status.inode)
            && (base.mode, &base.owner, &base.group) != (status.mode, &status.owner, &status.group)
        {
            let base = Arc::make_mut(base);
            (base.mode, base.owner, base.group) =
                (status.mode, status.owner.clone(), status.group.clone());
        }
    }

    /// Returns the inode id of the stored file from which the next commit inherits its mode and
    /// owner. Returns `None` if there is no stored file, or if the commit sets the owner
    /// explicitly.
    pub(crate) fn stored_inode(&self) -> Option<InodeId> {
        let base = self.base.as_ref().filter(|_| self.pending.owner.is_none());
        base.map(|base| base.inode)
    }

    /// Returns when the file's changes should be uploaded in the background, or `None` if nothing
    /// is scheduled.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let size = self.state.size();
        let base_size = self.state.base_size();
        let deadline = self.timer.deadline(size.saturating_sub(base_size), size);
        deadline.filter(|_| self.state.is_unpublished())
    }

    /// Records that the publish that started at `began` has stored `status`, and schedules that of
    /// any later appends. `append_delay` is the file's `append.delay` setting.
    pub(crate) fn published(
        &mut self,
        status: Arc<FileStatus>,
        began: Instant,
        append_delay: Duration,
    ) {
        let now = Instant::now();
        self.state.publish_succeeded();
        self.timer.record_upload(status.size, now - began, now);
        if self.state.has_acknowledged() {
            self.timer.delay_for(append_delay, began);
        }
        if self.state.phase() == Phase::Dirty && self.state.poison().is_none() {
            self.timer.record_append(now);
            self.modified = self.pending.modified.unwrap_or(self.modified);
        } else {
            (self.modified, self.changed) = (status.modified, status.changed);
            self.has_deferred_close = false;
        }
        self.base = Some(status);
        self.new_id = None;
        self.pending = AttributeChange::default();
        self.in_doubt.clear();
        self.last_read = None;
        self.has_failed_close = false;
        self.conflicting = None;
        self.has_successor = false;
        self.logged = None;
    }

    /// Advances the file's ctime to `now`. The new ctime is always later than the ctime of the
    /// stored version that the local changes are based on.
    pub(crate) fn advance_ctime(&mut self, now: Timestamp) {
        let base = self.base.as_ref();
        let after_base = base.map_or(now, |base| base.changed.plus(Duration::from_millis(1)));
        self.changed = self.changed.max(now).max(after_base);
    }

    /// Returns whether data that could not be uploaded should stay on disk for the user to recover.
    fn is_worth_retaining(&self) -> bool {
        let has_changes = !matches!(self.state.phase(), Phase::Clean | Phase::Orphaned);
        has_changes && (!self.state.is_released() || self.state.has_acknowledged())
    }
}

impl LocalFile {
    /// Creates an empty file whose first byte is at `offset` in the contents.
    pub(crate) fn create(dir: &CacheDir, label: &str, offset: u64) -> io::Result<Self> {
        let (disk, file) = dir.create_staging(label)?;
        Ok(Self::new(disk, file, offset))
    }

    fn new(disk: DiskFile, file: Arc<File>, offset: u64) -> Self {
        let length = disk.space.bytes();
        Self {
            disk: Some(disk),
            file,
            shift: offset.wrapping_neg(),
            uncounted: 0,
            length,
        }
    }

    /// Writes `data` at `offset` in the contents, within the size limit of the cache directory.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let start = self.position(offset);
        let end = start.saturating_add(data.len() as u64);
        self.length = self.length.max(end);
        // A write occupies whole blocks.
        let bytes = (end.div_ceil(BLOCK_BYTES) - start / BLOCK_BYTES) * BLOCK_BYTES;
        if self.uncounted >= RECOUNT_BYTES || !self.reserve(bytes) {
            self.recount()?;
            self.length = self.length.max(end);
            if !self.reserve(bytes) {
                return Err(Errno::NOSPC.into());
            }
        }
        write_at(&self.file, start, data)
    }

    fn position(&self, offset: u64) -> u64 {
        offset.wrapping_add(self.shift)
    }

    /// Returns the first range of the contents from `offset` on that is not a hole.
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let start = match seek(&self.file, SeekFrom::Data(self.position(offset))) {
            Err(Errno::NXIO) => return Ok(None),
            start => start?,
        };
        let end = seek(&self.file, SeekFrom::Hole(start))?;
        Ok(Some(
            start.wrapping_sub(self.shift)..end.wrapping_sub(self.shift),
        ))
    }

    fn reserve(&mut self, bytes: u64) -> bool {
        let Some(disk) = &mut self.disk else {
            return false;
        };
        let bytes = bytes.min(self.length.saturating_sub(disk.space.bytes()));
        self.uncounted += bytes;
        disk.space.try_grow(bytes)
    }

    fn recount(&mut self) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        if let Some(disk) = &mut self.disk {
            disk.space
                .set((metadata.blocks() * 512).min(metadata.len()));
        }
        (self.uncounted, self.length) = (0, metadata.len());
        Ok(())
    }

    fn recycle(mut self, dir: &CacheDir) {
        if let Some(disk) = self.disk.take() {
            dir.recycle(disk, &self.file);
        }
    }
}

impl Staging {
    /// Creates an empty staging file.
    pub(crate) fn new(dir: &Arc<CacheDir>, label: &str, record: Record) -> io::Result<Self> {
        let file = LocalFile::create(dir, label, record.state.local_from())?;
        Ok(Self::with_file(dir, label, file, record))
    }

    /// Creates the staging file (the local file for written data) for modifying the stored
    /// `version`. If `cache` has a copy of that version that no other reader uses, the copy becomes
    /// the staging file. In that case `own`, the caller's reference to the copy, is cleared.
    pub(crate) fn of_version(
        dir: &Arc<CacheDir>,
        cache: &ReadCache,
        version: Arc<FileStatus>,
        own: &mut Option<CachedFile>,
    ) -> io::Result<Self> {
        let label = version.path.as_str();
        let size = version.size;
        let cached = cache
            .take(FileKey::of(&version), size, own.as_ref())
            .and_then(|(mut disk, file)| {
                dir.move_to_staging(&mut disk, label).ok()?;
                *own = None;
                Some(LocalFile::new(disk, file, 0))
            });
        let state = State::existing(size, cached.is_some());
        let record = Record::new(state, Some(Arc::clone(&version)), version.modified);
        match cached {
            Some(file) => Ok(Self::with_file(dir, label, file, record)),
            None => Self::new(dir, label, record),
        }
    }

    fn with_file(dir: &Arc<CacheDir>, label: &str, file: LocalFile, record: Record) -> Self {
        Self {
            dir: Arc::clone(dir),
            label: label.to_owned(),
            file: Mutex::new(file),
            record: Mutex::new(record),
            upload: AsyncMutex::default(),
            timer_changed: Notify::new(),
        }
    }

    pub(crate) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// Locks and returns the staging file's state, after any write in progress has finished.
    pub(crate) fn record_between_writes(&self) -> MutexGuard<'_, Record> {
        let _file = self.file.lock();
        self.record.lock()
    }

    pub(crate) fn is_unpublished(&self) -> bool {
        self.record().state.is_unpublished()
    }

    /// Applies `change`, and returns the offset at which it took effect.
    pub(crate) fn apply(
        &self,
        change: Change<'_>,
        mode: WriteMode,
        now: Timestamp,
    ) -> Result<u64, Rejected> {
        let mut local = self.file.lock();
        let mut record = self.record();
        if record.retired {
            return Err(Rejected::Retired);
        }
        let size = record.state.size();
        let local_from = record.state.local_from();
        let edit = match change {
            Change::Write(offset, data) => {
                let start = if mode == WriteMode::Append {
                    size
                } else {
                    offset
                };
                Edit::Write(start..start.saturating_add(data.len() as u64))
            }
            Change::Resize(size) => Edit::Resize(size),
            Change::Extend(end) => Edit::Resize(size.max(end)),
            Change::Zero(start, _) if start >= size => return Ok(size),
            Change::Zero(start, end) => Edit::Write(start..end.min(size)),
        };

        record
            .state
            .start_edit(&edit, mode)
            .map_err(Rejected::Blocked)?;
        drop(record);
        let applied = match (change, &edit) {
            (Change::Write(_, data), Edit::Write(range)) => local.write(range.start, data),
            (_, Edit::Write(range)) => {
                let start = local.position(range.start);
                fallocate(&local.file, PUNCH_HOLE, start, range.end - range.start)
                    .map_err(Into::into)
            }
            (_, Edit::Resize(size)) if *size <= local_from => {
                local.file.set_len(0).and_then(|()| {
                    local.shift = size.wrapping_neg();
                    local.recount()
                })
            }
            (_, Edit::Resize(size)) => {
                let length = local.position(*size);
                local.file.set_len(length).and_then(|()| local.recount())
            }
        };
        applied.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::NOSPC | Errno::DQUOT) => Rejected::NoSpace,
            _ => Rejected::Disk(error),
        })?;
        let mut record = self.record();
        record.state.finish_edit(&edit);
        if edit == Edit::Resize(0) && mode == WriteMode::Replace {
            record.truncated_at = now;
        }
        record.modified = now;
        record.pending.modified = None;
        record.advance_ctime(now);
        if mode == WriteMode::Append {
            record.timer.record_append(Instant::now());
        }
        Ok(match edit {
            Edit::Write(range) => range.start,
            Edit::Resize(size) => size,
        })
    }

    /// Reads the part of `range` that is on the local disk, and reports which part must come from
    /// the stored version. Returns `None` if the range includes bytes that were uploaded and then
    /// freed locally.
    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Option<SplitRead>> {
        let local = self.file.lock();
        let record = self.record();
        let end = range.end.min(record.state.size());
        let start = range.start.min(end);
        let split = record.state.local_from().clamp(start, end);
        if start < split && record.state.is_released() {
            return Ok(None);
        }
        let base = record.base.clone().filter(|_| start < split);
        drop(record);
        let bytes = read_exact(&local.file, local.position(split), end - split)?;
        Ok(Some((base.map(|base| (base, start..split)), bytes)))
    }

    /// Reads local bytes without blocking writers. The caller holds the `upload` lock.
    pub(crate) fn read_for_upload(&self, offset: u64, length: u64) -> io::Result<Bytes> {
        let local = self.file.lock();
        let file = Arc::clone(&local.file);
        let position = local.position(offset);
        drop(local);
        read_exact(&file, position, length)
    }

    /// Creates an empty local file to download the stored version into. Pass it to
    /// [`Self::install_base`] afterward.
    pub(crate) fn create_download(&self) -> io::Result<LocalFile> {
        LocalFile::create(&self.dir, &self.label, 0)
    }

    /// Swaps the local file with `download`, which holds the bytes of the stored version that the
    /// changes are based on. The caller holds the `upload` lock.
    pub(crate) fn install_base(&self, download: &mut LocalFile) -> io::Result<()> {
        const COPY_BYTES: u64 = 1 << 20;
        let mut local = self.file.lock();
        let record = self.record();
        let local_from = record.state.local_from();
        let size = record.state.size();
        drop(record);
        // The file may have been truncated during the download.
        download.file.set_len(local_from)?;
        let mut offset = local_from;
        // Skip holes: a sparse file can have terabytes of them.
        while let Some(data) = local.next_data(offset)?.filter(|data| data.start < size) {
            offset = data.end.min(size).min(data.start + COPY_BYTES);
            let bytes = read_exact(&local.file, local.position(data.start), offset - data.start)?;
            download.write(data.start, &bytes)?;
        }
        download.file.set_len(size)?;
        self.record().state.base_downloaded();
        std::mem::swap(&mut *local, download);
        Ok(())
    }

    /// Moves the appends that are not committed yet to the end of `base`, the file's newest stored
    /// version. The caller holds the `upload` lock.
    pub(crate) fn rebase(&self, base: Option<Arc<FileStatus>>) {
        let mut local = self.file.lock();
        let mut record = self.record();
        let base_size = base.as_ref().map_or(0, |base| base.size);
        local.shift = local
            .position(record.state.base_size())
            .wrapping_sub(base_size);
        record.state.rebase(base_size);
        record.base = base;
    }

    /// Frees the local bytes that the open upload has received. Returns `false` if there are none.
    /// The caller holds the `upload` lock.
    pub(crate) fn release_uploaded(&self) -> bool {
        let mut local = self.file.lock();
        let range = self.record().state.releasable();
        let start = local.position(range.start);
        if range.is_empty()
            || fallocate(&local.file, PUNCH_HOLE, start, range.end - range.start).is_err()
        {
            return false;
        }
        self.record().state.release();
        local.recount().is_ok()
    }

    /// Frees the local bytes that can be read from the stored version instead. Returns `false` if
    /// there are none. The caller holds the `upload` lock.
    pub(crate) fn drop_stored_prefix(&self) -> bool {
        let mut local = self.file.lock();
        let mut record = self.record();
        let range = record.state.stored_prefix();
        // A retired file may be in the read cache.
        if range.is_empty() || record.retired {
            return false;
        }
        record.state.local_bytes_dropped();
        drop(record);
        let start = local.position(range.start);
        fallocate(&local.file, PUNCH_HOLE, start, range.end - range.start).is_ok()
            && local.recount().is_ok()
    }

    /// Frees the local bytes of a committed file unless they are a complete copy. The caller holds
    /// the `upload` lock.
    pub(crate) fn drop_partial_copy(&self) {
        let mut local = self.file.lock();
        let record = self.record();
        let is_partial = record.state.local_from() > 0 || local.shift != 0;
        let size = record.state.size();
        let is_clean = record.state.phase() == Phase::Clean;
        drop(record);
        if is_clean
            && is_partial
            && let Ok(empty) = LocalFile::create(&self.dir, &self.label, size)
        {
            self.record().state.local_bytes_dropped();
            std::mem::replace(&mut *local, empty).recycle(&self.dir);
        }
    }

    /// Makes this staging file reject further writes if it has no changes left to upload, so that
    /// the inode can drop it. Returns `true` if the file now rejects writes.
    pub(crate) fn try_retire(&self) -> bool {
        let mut record = self.record();
        record.retired |= record.state.phase() == Phase::Clean && record.state.poison().is_none();
        record.retired
    }

    /// Moves a file that was uploaded and committed into the read cache, if its local copy is
    /// complete and large.
    pub(crate) fn move_to_cache(&self, cache: &ReadCache) {
        let mut local = self.file.lock();
        let record = self.record();
        let is_complete = record.retired && record.state.local_from() == 0 && local.shift == 0;
        let Some(base) = record.base.as_ref().filter(|_| is_complete) else {
            return;
        };

        let cached = CachedFile {
            id: FileKey::of(base),
            size: base.size,
            file: Arc::clone(&local.file),
        };
        drop(record);
        if cached.size > SMALL_FILE_BYTES
            && local.recount().is_ok()
            && let Some(mut disk) = local.disk.take()
            && self.dir.move_to_read_cache(&mut disk).is_ok()
        {
            cache.insert(disk, &cached);
        }
    }

    /// Returns where the data that was not uploaded is retained, as a phrase for the log.
    pub(crate) fn describe_location(&self) -> String {
        let mut local = self.file.lock();
        let record = self.record();
        if !record.is_worth_retaining() {
            return "the incomplete data is discarded".to_owned();
        }
        let local_from = record.state.local_from();
        drop(record);
        let first = local.shift.wrapping_neg().min(local_from);
        let position = local.position(local_from);
        let path = self.restored_path(&mut local);
        match first {
            _ if local_from > 0 && position > 0 => format!(
                "the data from offset {local_from} on starts at offset {position} of {}",
                path.display()
            ),
            0 => format!("the unpublished data is in {}", path.display()),
            _ => format!("the data from offset {first} on is in {}", path.display()),
        }
    }

    /// Returns the namespace path and the local file, if that has data that could not be published.
    pub(crate) fn failed_publish(&self) -> Option<UnpublishedFile> {
        let record = self.record();
        if record.logged.is_none() || !record.is_worth_retaining() {
            return None;
        }
        drop(record);
        let file = self.file.lock().disk.as_ref()?.path.clone();
        let path = self.label.clone();
        file.exists().then_some(UnpublishedFile { path, file })
    }

    fn restored_path(&self, local: &mut LocalFile) -> PathBuf {
        let Some(disk) = &mut local.disk else {
            return PathBuf::new();
        };
        if let Err(error) = self.dir.restore(disk, &local.file, &self.label) {
            tracing::error!(%error, "cannot restore the deleted staging file of {}", self.label);
        }
        disk.path.clone()
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let local = self.file.get_mut();
        let Some(disk) = local.disk.take() else {
            return;
        };
        let record = self.record.get_mut();
        if record.is_worth_retaining() {
            let state = &record.state;
            let is_cut_short = state.poison() == Some(Errno::NOSPC) && !state.has_acknowledged();
            self.dir.retain(disk, &self.label, is_cut_short)
        } else {
            self.dir.recycle(disk, &local.file)
        }
    }
}

fn read_exact(file: &File, offset: u64, length: u64) -> io::Result<Bytes> {
    let bytes = read_at(file, offset, length)?;
    if bytes.len() as u64 == length {
        Ok(bytes)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
