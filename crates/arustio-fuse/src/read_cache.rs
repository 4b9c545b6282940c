//! The read cache: complete copies of large files on the local disk.
//!
//! A file is added after it was written completely through this mount, or with `-o cache_reads` after
//! it was read completely. It can then be read without a block node, modified without a download, and
//! used for passthrough. The least recently used file that is not open is evicted first. The cache ends
//! with the mount, so it needs no crash recovery.
//! It has no checksums, which passthrough would bypass; a file that another process has modified is
//! recognized by its mtime when it is opened.
//!
//! The key is the file id and its mount. All versions with one key share their common prefix, so an entry
//! is valid up to its size for every one of them.

use std::fs::{File, OpenOptions};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use arustio_types::meta::FileStatus;
use arustio_types::{FileId, MountId};
use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::cache_dir::{CacheDir, DiskFile, free_space, write_at};

/// Without `-o cache_size`, the read cache uses at most the free disk space divided by this.
const FREE_SPACE_DIVISOR: u64 = 4;

/// Identifies a file in the read cache. Writers can choose file ids, so the key includes the mount.
/// Otherwise a writer on one mount could read or replace the cached files of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FileKey {
    mount: Option<MountId>,
    id: FileId,
}

impl FileKey {
    pub(crate) fn of(version: &FileStatus) -> Self {
        Self {
            mount: version.mount,
            id: version.id,
        }
    }
}

/// A FUSE mount's cache of complete files on the local disk, with LRU eviction.
#[derive(Debug)]
pub(crate) struct ReadCache {
    dir: Arc<CacheDir>,
    /// Whether the user has set the size limit.
    has_fixed_size: bool,
    index: Mutex<Index>,
}

#[derive(Debug)]
struct Index {
    entries: LruCache<FileKey, Entry>,
    bytes: u64,
}

#[derive(Debug)]
struct Entry {
    disk: DiskFile,
    size: u64,
    /// The file's mtime after this mount's last write.
    modified: Option<SystemTime>,
    open: Weak<File>,
    /// Whether the kernel was given the file to read directly (FUSE passthrough). A memory mapping
    /// of it can outlive every handle, so its bytes must never change.
    may_be_mapped: bool,
}

/// An open file of the read cache. It is not evicted while it is open.
#[derive(Debug, Clone)]
pub(crate) struct CachedFile {
    pub(crate) id: FileKey,
    pub(crate) size: u64,
    pub(crate) file: Arc<File>,
}

impl ReadCache {
    pub(crate) fn new(dir: Arc<CacheDir>, has_fixed_size: bool) -> Self {
        Self {
            dir,
            has_fixed_size,
            index: Mutex::new(Index {
                entries: LruCache::unbounded(),
                bytes: 0,
            }),
        }
    }

    /// Opens the cached copy of the file version with this `id` and `size`, if there is one.
    pub(crate) fn open(&self, id: FileKey, size: u64) -> Option<CachedFile> {
        let mut index = self.index.lock();
        let entry = index.entries.peek_mut(&id).filter(|e| e.size == size)?;
        let Some(file) = entry.open() else {
            index.remove(id);
            return None;
        };
        index.entries.promote(&id);
        Some(CachedFile { id, size, file })
    }

    /// Records that the kernel is given `cached` to read directly (FUSE passthrough), so that its
    /// bytes must never change.
    pub(crate) fn mark_as_backing_file(&self, cached: &CachedFile) {
        if let Some(entry) = self.index.lock().entry_of(cached) {
            entry.may_be_mapped = true;
        }
    }

    /// Removes the cached copy of a file version and returns it, so that the caller can modify it.
    /// Returns `None` if another reader might still be using the copy. `own` is the caller's own
    /// reference, which does not count as another reader.
    pub(crate) fn take(
        &self,
        id: FileKey,
        size: u64,
        own: Option<&CachedFile>,
    ) -> Option<(DiskFile, Arc<File>)> {
        let mut index = self.index.lock();
        let own_references =
            usize::from(own.is_some_and(|own| own.id == id && index.entry_of(own).is_some()));
        let entry = index.entries.peek(&id).filter(|entry| entry.size == size)?;
        if entry.may_be_mapped || entry.open.strong_count() > own_references {
            return None;
        }
        let mut entry = index.remove(id)?;
        let file = entry.open()?;
        Some((entry.disk, file))
    }

    /// Deletes the copy of a stored file unless it is open.
    pub(crate) fn evict(&self, version: Option<&FileStatus>) {
        let Some(id) = version.map(FileKey::of) else {
            return;
        };
        let mut index = self.index.lock();
        let is_closed = index.entries.peek(&id).is_some_and(Entry::is_closed);
        let removed = is_closed.then(|| index.remove(id));
        // Deleting a large file takes a while.
        drop(index);
        drop(removed);
    }

    /// Adds a complete file that is already in the directory of the read cache.
    pub(crate) fn insert(&self, disk: DiskFile, cached: &CachedFile) {
        let mut index = self.index.lock();
        let replaced = index.remove(cached.id);
        index.bytes += cached.size;
        let entry = Entry {
            disk,
            size: cached.size,
            modified: modified(&cached.file),
            open: Arc::downgrade(&cached.file),
            may_be_mapped: false,
        };
        index.entries.put(cached.id, entry);
        drop(index);
        drop(replaced);
        let capacity = self.capacity();
        while self.bytes() > capacity && self.evict_oldest() {}
    }

    /// Appends `data` to an open copy whose file has grown.
    pub(crate) fn extend(&self, cached: &mut CachedFile, data: &[u8]) -> io::Result<()> {
        let length = data.len() as u64;
        self.make_room(length);
        let mut index = self.index.lock();
        let mut growth = 0;
        // Without an entry, the file is deleted and only its readers have it.
        if let Some(entry) = index.entry_of(cached) {
            // Another inode of the same file may have appended these bytes already.
            growth = (cached.size + length).saturating_sub(entry.size);
            if !entry.disk.space.try_grow(growth) {
                return Err(Errno::NOSPC.into());
            }
        }
        write_at(&cached.file, cached.size, data)?;
        cached.size += length;
        if let Some(entry) = index.entry_of(cached) {
            entry.size += growth;
            entry.modified = modified(&cached.file);
            index.bytes += growth;
        }
        Ok(())
    }

    /// Returns whether a file of `size` bytes fits into the cache.
    pub(crate) fn can_hold(&self, size: u64) -> bool {
        size <= self.capacity()
    }

    /// Evicts files until `bytes` more fit within the size limit, or no closed file is left.
    pub(crate) fn make_room(&self, bytes: u64) {
        while self.dir.space.available() < bytes && self.evict_oldest() {}
    }

    /// Evicts the least recently used file that is not open. Returns `false` if there is none.
    pub(crate) fn evict_oldest(&self) -> bool {
        let mut index = self.index.lock();
        let oldest = index.entries.iter().rfind(|(_, entry)| entry.is_closed());
        let removed = oldest.map(|(id, _)| *id).and_then(|id| index.remove(id));
        drop(index);
        removed.is_some()
    }

    /// Starts copying the file version with this `id` and `size` into the cache. Returns `None` if
    /// it cannot fit.
    pub(crate) fn start_fill(self: &Arc<Self>, id: FileKey, size: u64) -> Option<Fill> {
        if !self.can_hold(size) {
            return None;
        }
        let (disk, file) = self.dir.create_cached().ok()?;
        Some(Fill {
            cache: Arc::clone(self),
            disk: Mutex::new(Some(disk)),
            written: AtomicU64::new(0),
            cached: CachedFile { id, size, file },
        })
    }

    fn capacity(&self) -> u64 {
        let limit = self.dir.space.limit();
        if self.has_fixed_size {
            return limit;
        }
        limit.min(free_space(self.dir.path()).saturating_add(self.bytes()) / FREE_SPACE_DIVISOR)
    }

    fn bytes(&self) -> u64 {
        self.index.lock().bytes
    }
}

impl Index {
    /// Returns the index entry of the open file `cached`, or `None` if another copy has replaced
    /// it.
    fn entry_of(&mut self, cached: &CachedFile) -> Option<&mut Entry> {
        let entry = self.entries.peek_mut(&cached.id)?;
        (entry.open.as_ptr() == Arc::as_ptr(&cached.file)).then_some(entry)
    }

    fn remove(&mut self, id: FileKey) -> Option<Entry> {
        let entry = self.entries.pop(&id)?;
        self.bytes -= entry.size;
        Some(entry)
    }
}

impl Entry {
    fn is_closed(&self) -> bool {
        self.open.strong_count() == 0
    }

    /// Opens the cached file. Returns `None` if another process has deleted or modified it.
    fn open(&mut self) -> Option<Arc<File>> {
        if let Some(file) = self.open.upgrade() {
            return Some(file);
        }
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).open(&self.disk.path).ok()?;
        let is_intact =
            file.metadata().ok()?.len() == self.size && modified(&file) == self.modified;
        let file = is_intact.then(|| Arc::new(file))?;
        self.open = Arc::downgrade(&file);
        Some(file)
    }
}

fn modified(file: &File) -> Option<SystemTime> {
    file.metadata().and_then(|found| found.modified()).ok()
}

/// A file that is being added to the cache. It is discarded if it is dropped before it is complete.
#[derive(Debug)]
pub(crate) struct Fill {
    cache: Arc<ReadCache>,
    /// The file on disk that is being written. `None` after the copy into the cache has completed
    /// or failed.
    disk: Mutex<Option<DiskFile>>,
    written: AtomicU64,
    pub(crate) cached: CachedFile,
}

impl Fill {
    /// Writes consecutive buffers at `offset`, and adds the file to the cache once all of its bytes are
    /// written. Each byte must be written exactly once. Blocks on the disk.
    pub(crate) fn write(&self, offset: u64, buffers: &[Bytes]) -> io::Result<()> {
        let written = self.try_write(offset, buffers);
        if written.is_err() {
            self.disk.lock().take();
        }
        written
    }

    fn try_write(&self, mut offset: u64, buffers: &[Bytes]) -> io::Result<()> {
        let length = buffers.iter().map(|buffer| buffer.len() as u64).sum();
        self.cache.make_room(length);
        let reserve = |disk: &mut DiskFile| disk.space.try_grow(length);
        if !self.disk.lock().as_mut().is_some_and(reserve) {
            return Err(Errno::NOSPC.into());
        }
        for buffer in buffers {
            write_at(&self.cached.file, offset, buffer)?;
            offset += buffer.len() as u64;
        }
        if self.written.fetch_add(length, Ordering::AcqRel) + length == self.cached.size {
            let mut disk = self.disk.lock().take().ok_or(Errno::NOSPC)?;
            self.cache.dir.move_to_read_cache(&mut disk)?;
            self.cache.insert(disk, &self.cached);
        }
        Ok(())
    }

    /// Returns whether the copy into the cache still accepts data, because it has neither completed
    /// nor failed.
    pub(crate) fn is_active(&self) -> bool {
        self.disk.lock().is_some()
    }
}

#[cfg(test)]
mod tests;
