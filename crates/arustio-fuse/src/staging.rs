//! Staging files: the local copies that receive writes until they are published.
//!
//! A store writes objects whole and in order, while applications seek, truncate and map their files.
//! [`WrittenFile`] holds the rules, and this module applies them to a file on the local disk.
//!
//! Lock order: `upload`, then `local`, then `state`. Only `state` is never held during disk I/O.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use arustio_client::{FileWriter, FsError};
use arustio_types::meta::FileStatus;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedSemaphorePermit};

use crate::cache_dir::{CacheDir, DiskFile, Superseded, UnpublishedFile, read_at, write_at};
use crate::file::{Blocked, Conflict, Edit, Resolution, Rights, WriteMode, Writer, WrittenFile};
use crate::locks::GateTicket;
use crate::read_cache::{CachedFile, FileKey, ReadCache};
use crate::reader::SMALL_FILE_BYTES;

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
    /// The disk is full, or the size limit is reached.
    NoSpace,
    Disk(io::Error),
}

/// An upload in progress.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) writer: Box<dyn FileWriter>,
    pub(crate) sent: u64,
    pub(crate) _ticket: GateTicket<Staging>,
}

/// The task that uploads a file while it is being written.
#[derive(Debug, Default)]
pub(crate) struct Streaming {
    pub(crate) is_running: bool,
    /// Held from the start of that upload until the next publish.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

/// The file on the local disk that holds the bytes of a file being written.
#[derive(Debug)]
pub(crate) struct LocalFile {
    /// The file's path and its share of the cache directory's size limit. `None` after the file has
    /// moved to the read cache.
    disk: Option<DiskFile>,
    file: Arc<File>,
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
    /// `None` until the first modification, and while the base version has all the contents.
    local: Mutex<Option<LocalFile>>,
    state: Mutex<WrittenFile>,
    pub(crate) streaming: Mutex<Streaming>,
    /// Set for the last failed attempt to publish the file.
    superseded: Mutex<Option<Superseded>>,
    /// The open upload, if any. The lock is held while uploading, committing or replacing the local
    /// file.
    pub(crate) upload: AsyncMutex<Option<Upload>>,
    pub(crate) timer_changed: Notify,
    removals_changed: Notify,
}

/// A call that is about to unlink a written file, or to rename another over it.
#[derive(Debug)]
pub(crate) struct Removal(Arc<Staging>);

impl Drop for Removal {
    fn drop(&mut self) {
        self.0.count_removal(false);
    }
}

impl LocalFile {
    /// Creates an empty file whose first byte is at `offset` in the contents.
    fn create(dir: &CacheDir, label: &str, offset: u64) -> io::Result<Self> {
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

    fn punch(&self, range: &Range<u64>) -> io::Result<()> {
        let start = self.position(range.start);
        Ok(fallocate(
            &self.file,
            PUNCH_HOLE,
            start,
            range.end - range.start,
        )?)
    }

    fn recycle(mut self, dir: &CacheDir) {
        if let Some(disk) = self.disk.take() {
            dir.recycle(disk, &self.file);
        }
    }
}

impl Staging {
    /// Returns the staging file for `state`, none of whose bytes are on the local disk yet.
    pub(crate) fn new(dir: &Arc<CacheDir>, label: &str, state: WrittenFile) -> Self {
        Self {
            dir: Arc::clone(dir),
            label: label.to_owned(),
            local: Mutex::default(),
            state: Mutex::new(state),
            streaming: Mutex::default(),
            superseded: Mutex::default(),
            upload: AsyncMutex::default(),
            timer_changed: Notify::new(),
            removals_changed: Notify::new(),
        }
    }

    /// Returns the staging file for modifying the stored `version`. If `cache` has a copy of that
    /// version that no other reader uses, the copy becomes the local file. In that case `own`, the
    /// caller's reference to the copy, is cleared.
    pub(crate) fn of_version(
        dir: &Arc<CacheDir>,
        cache: &ReadCache,
        version: &Arc<FileStatus>,
        own: &mut Option<CachedFile>,
    ) -> Self {
        let label = version.path.as_str();
        let mut staging = Self::new(dir, label, WrittenFile::existing(Arc::clone(version)));
        if let Some((mut disk, file)) = cache.take(FileKey::of(version), version.size, own.as_ref())
            && dir.move_to_staging(&mut disk, label).is_ok()
        {
            *own = None;
            *staging.local.get_mut() = Some(LocalFile::new(disk, file, 0));
            staging.state.get_mut().base_downloaded();
        }
        staging
    }

    /// Returns the staging file that follows this retired one; see [`WrittenFile::next`].
    pub(crate) fn next(&self, version: &Arc<FileStatus>) -> Option<Arc<Self>> {
        let state = self.state().next(version)?;
        Some(Arc::new(Self::new(&self.dir, &self.label, state)))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, WrittenFile> {
        self.state.lock()
    }

    /// Locks and returns the state, after any write in progress has finished.
    pub(crate) fn state_between_writes(&self) -> MutexGuard<'_, WrittenFile> {
        let _local = self.local.lock();
        self.state.lock()
    }

    pub(crate) fn is_unpublished(&self) -> bool {
        self.state().is_unpublished()
    }

    /// Cancels the upload of a publish, and holds publishes back until the result is dropped.
    pub(crate) fn start_removal(self: Arc<Self>) -> Removal {
        self.count_removal(true);
        Removal(self)
    }

    fn count_removal(&self, has_started: bool) {
        self.state().count_removal(has_started);
        self.removals_changed.notify_waiters();
    }

    /// Waits until `is_done`, which is called now and whenever a removal starts or ends.
    pub(crate) async fn watch_removals(&self, is_done: impl Fn(&mut WrittenFile) -> bool) {
        loop {
            let changed = self.removals_changed.notified();
            if is_done(&mut self.state()) {
                return;
            }
            changed.await;
        }
    }

    /// Creates the local file now, so that the caller learns of a full disk.
    pub(crate) fn create_local(&self) -> io::Result<()> {
        self.or_create(&mut self.local.lock()).map(drop)
    }

    fn or_create<'a>(&self, local: &'a mut Option<LocalFile>) -> io::Result<&'a mut LocalFile> {
        match local {
            Some(local) => Ok(local),
            None => {
                let offset = self.state().local_from();
                Ok(local.insert(LocalFile::create(&self.dir, &self.label, offset)?))
            }
        }
    }

    /// Applies `change`, and returns the offset at which it took effect.
    pub(crate) fn apply(&self, change: Change<'_>, writer: Writer) -> Result<u64, Rejected> {
        let rejected = |error: io::Error| match Errno::from_io_error(&error) {
            Some(Errno::NOSPC | Errno::DQUOT) => Rejected::NoSpace,
            _ => Rejected::Disk(error),
        };
        let mut local = self.local.lock();
        let local = self.or_create(&mut local).map_err(rejected)?;
        let mut state = self.state();
        let (size, local_from) = (state.size(), state.local_from());
        let edit = match change {
            Change::Write(offset, data) => {
                let start = match writer.mode {
                    WriteMode::Append => size,
                    WriteMode::Replace | WriteMode::Edit => offset,
                };
                Edit::Write(start..start.saturating_add(data.len() as u64))
            }
            Change::Resize(size) => Edit::Resize(size),
            Change::Extend(end) => Edit::Resize(size.max(end)),
            Change::Zero(start, _) if start >= size && !state.is_retired() => return Ok(size),
            Change::Zero(start, end) => Edit::Write(start..end.min(size)),
        };
        state.start_edit(&edit, writer).map_err(Rejected::Blocked)?;
        drop(state);
        let applied = match (change, &edit) {
            (Change::Write(_, data), Edit::Write(range)) => local.write(range.start, data),
            (_, Edit::Write(range)) => local.punch(range),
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
        applied.map_err(rejected)?;
        self.state().finish_edit(&edit, writer);
        Ok(match edit {
            Edit::Write(range) => range.start,
            Edit::Resize(size) => size,
        })
    }

    /// Reads the part of `range` that is on the local disk, and reports which part must come from
    /// the stored version. Returns `None` if the range includes bytes that were uploaded and then
    /// freed locally.
    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Option<SplitRead>> {
        let local = self.local.lock();
        let state = self.state();
        let end = range.end.min(state.size());
        let start = range.start.min(end);
        let split = state.local_from().clamp(start, end);
        if start < split && state.is_released() {
            return Ok(None);
        }
        let base = state.base().filter(|_| start < split).cloned();
        drop(state);
        let bytes = match &*local {
            Some(local) => read_exact(&local.file, local.position(split), end - split)?,
            None => Bytes::new(),
        };
        Ok(Some((base.map(|base| (base, start..split)), bytes)))
    }

    /// Reads local bytes without blocking writers. The caller holds the `upload` lock.
    pub(crate) fn read_for_upload(&self, offset: u64, length: u64) -> io::Result<Bytes> {
        let source = |it: &LocalFile| (Arc::clone(&it.file), it.position(offset));
        let source = self.local.lock().as_ref().map(source);
        let (file, position) = source.ok_or(io::ErrorKind::UnexpectedEof)?;
        read_exact(&file, position, length)
    }

    /// Creates an empty local file to download the stored version into. Pass it to
    /// [`Self::install_base`] afterward.
    pub(crate) fn create_download(&self) -> io::Result<LocalFile> {
        LocalFile::create(&self.dir, &self.label, 0)
    }

    /// Swaps the local file with `download`, which holds the bytes of the base version. The caller
    /// holds the `upload` lock.
    pub(crate) fn install_base(&self, download: &mut LocalFile) -> io::Result<()> {
        const COPY_BYTES: u64 = 1 << 20;
        let mut local = self.local.lock();
        let local = self.or_create(&mut local)?;
        let state = self.state();
        let (size, local_from) = (state.size(), state.local_from());
        drop(state);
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
        self.state().base_downloaded();
        std::mem::swap(local, download);
        Ok(())
    }

    /// Applies [`WrittenFile::resolve`]. The caller holds the `upload` lock.
    pub(crate) fn resolve(
        &self,
        conflict: Conflict,
        rights: Rights,
    ) -> Result<Resolution, FsError> {
        let mut local = self.local.lock();
        let mut state = self.state();
        let old_size = state.size();
        let resolution = state.resolve(conflict, rights);
        if let Some(local) = &mut *local {
            local.shift = local.position(old_size).wrapping_sub(state.size());
        }
        resolution
    }

    /// Frees the local bytes that the open upload has received. Returns `false` if there are none.
    /// The caller holds the `upload` lock.
    pub(crate) fn release_uploaded(&self) -> bool {
        let Some(local) = &mut *self.local.lock() else {
            return false;
        };
        let range = self.state().releasable();
        if range.is_empty() || local.punch(&range).is_err() {
            return false;
        }
        self.state().uploaded_bytes_freed();
        local.recount().is_ok()
    }

    /// Frees the local bytes that can be read from the stored version instead. Returns `false` if
    /// there are none. The caller holds the `upload` lock.
    pub(crate) fn drop_stored_prefix(&self) -> bool {
        let Some(local) = &mut *self.local.lock() else {
            return false;
        };
        let mut state = self.state();
        let range = state.stored_prefix();
        if range.is_empty() {
            return false;
        }
        state.base_dropped();
        drop(state);
        local.punch(&range).is_ok() && local.recount().is_ok()
    }

    /// Frees the local bytes of a published file unless they are a complete copy. The caller holds
    /// the `upload` lock.
    pub(crate) fn drop_partial_copy(&self) {
        let mut local = self.local.lock();
        let mut state = self.state();
        let is_partial = |it: &mut LocalFile| state.local_from() > 0 || it.shift != 0;
        if state.is_clean()
            && let Some(partial) = local.take_if(is_partial)
        {
            state.base_dropped();
            drop(state);
            partial.recycle(&self.dir);
        }
    }

    /// Moves a retired file into the read cache, if its local copy is complete and large.
    pub(crate) fn move_to_cache(&self, cache: &ReadCache) {
        let Some(local) = &mut *self.local.lock() else {
            return;
        };
        let state = self.state();
        let is_complete = state.is_retired() && state.local_from() == 0 && local.shift == 0;
        let Some(base) = state.base().filter(|_| is_complete) else {
            return;
        };
        let cached = CachedFile {
            id: FileKey::of(base),
            size: base.size,
            file: Arc::clone(&local.file),
        };
        drop(state);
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
        let mut local = self.local.lock();
        let state = self.state();
        let Some(local) = local.as_mut().filter(|_| state.is_worth_retaining()) else {
            return "the incomplete data is discarded".to_owned();
        };
        let local_from = state.local_from();
        drop(state);
        let first = local.shift.wrapping_neg().min(local_from);
        let position = local.position(local_from);
        let path = self.restored_path(local);
        match first {
            _ if local_from > 0 && position > 0 => format!(
                "the data from offset {local_from} on starts at offset {position} of {}",
                path.display()
            ),
            0 => format!("the unpublished data is in {}", path.display()),
            _ => format!("the data from offset {first} on is in {}", path.display()),
        }
    }

    /// Returns the flag that ends the retention of the data that has just failed to be published.
    pub(crate) fn new_attempt(&self) -> Superseded {
        self.superseded.lock().insert(Superseded::default()).clone()
    }

    /// Returns the namespace path and the local file, if that has data that could not be published.
    pub(crate) fn failed_publish(&self) -> Option<UnpublishedFile> {
        if !self.state().has_retained_failure() {
            return None;
        }
        let file = self.local.lock().as_ref()?.disk.as_ref()?.path.clone();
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
        let Some(mut local) = self.local.get_mut().take() else {
            return;
        };
        let state = self.state.get_mut();
        let superseded = self.superseded.get_mut().take();
        let superseded = superseded.filter(|_| state.can_be_superseded());
        match local.disk.take_if(|_| state.is_worth_retaining()) {
            Some(disk) => self
                .dir
                .retain(disk, &self.label, state.is_cut_short(), superseded),
            None => local.recycle(&self.dir),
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
