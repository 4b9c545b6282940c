//! The disk tier's file operations. All of them block and run on the tier's thread pools.
//!
//! Each read opens the file once, reads the header and the data from that descriptor, and verifies
//! the key, the lengths and the checksums. A concurrent replacement or removal can therefore cause
//! a cache miss, but never mixed data. A file that fails verification is removed and counted in the
//! metrics.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_types::{BlockKey, BlockSelector, Checksum, WallClock};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::backend::{DiskBackend, DiskFile};
use super::format::{self, Header, Unusable};
use super::index::{Catalog, Claim, Entry};
use super::space::{
    MAX_EVICTION_BATCH_BYTES, SuspendReason, WriteGate, eviction_headroom, files_to_evict,
};
use crate::chunk;
use crate::config::CheckedDisk;
use crate::image::{BlockImage, CachedRun, clip};
use crate::metrics::Counters;
use crate::store::{
    Presence, Removed, SharedFile, SharedRange, Tier, WriteOutcome, WriteRejection,
};

#[derive(Debug)]
pub(crate) struct BlockFiles {
    pub(crate) backend: Arc<dyn DiskBackend>,
    pub(crate) catalog: Catalog,
    pub(crate) gate: WriteGate,
    pub(crate) config: CheckedDisk,
    pub(crate) clock: Arc<dyn WallClock>,
    pub(crate) counters: Counters,
    /// Whether the startup scan is still running, in which case a block may be on disk but not yet
    /// in the catalog.
    pub(crate) recovering: AtomicBool,
    pub(crate) closed: AtomicBool,
    /// Canceled when the whole disk fails its health check.
    pub(crate) failure_token: CancellationToken,
    /// The error message of the disk's failed health check, or an empty string if none has failed.
    pub(crate) failure_reason: Mutex<String>,
}

/// The reason why a block file could not be used.
#[derive(Debug, derive_more::From)]
pub(crate) enum BlockFileError {
    Missing,
    #[from]
    Unusable(Unusable),
    Io(io::Error),
}

impl From<io::Error> for BlockFileError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound {
            Self::Missing
        } else {
            Self::Io(error)
        }
    }
}

impl BlockFiles {
    pub(crate) fn is_recovering(&self) -> bool {
        self.recovering.load(Ordering::Acquire)
    }

    /// Reads and verifies the cached chunks that overlap `range`. Returns `None` if the block is
    /// not cached or its file is unusable.
    pub(crate) fn load(&self, key: BlockKey, range: &Range<u64>) -> Option<BlockImage> {
        let entry = self.find(key, Some(range))?;
        match self.read(key, range) {
            Ok((image, _)) => Some(image),
            Err(file_error) => {
                self.discard_if_unchanged(key, entry.generation, &file_error);
                None
            }
        }
    }

    /// Returns a block's entry in the in-memory index, or `None` if it is not cached. During the
    /// startup scan, falls back to reading the file's header. If `read` is set, records a read of
    /// that range for the eviction policy.
    pub(crate) fn find(&self, key: BlockKey, read: Option<&Range<u64>>) -> Option<Entry> {
        let known = match read {
            Some(range) => self.catalog.lookup(key, range, &self.counters),
            None => self.catalog.peek(key),
        };
        match known {
            None if self.is_recovering() => self.index_existing_file(key),
            known => known,
        }
    }

    /// Reads and verifies `part` of a block without counting it as a use. Returns the block's
    /// length, or `None` if the file was replaced, removed or found unusable.
    pub(crate) fn scrub(&self, key: BlockKey, generation: u32, part: &Range<u64>) -> Option<u64> {
        let is_same_file = |entry: &Entry| entry.generation == generation;
        let entry = self.catalog.peek(key).filter(is_same_file)?;
        match self.read(key, part) {
            Ok((image, _)) => {
                self.counters.scrubbed_bytes.add(image.present_bytes());
                Some(entry.presence().block_len)
            }
            Err(file_error) => {
                self.discard_if_unchanged(key, generation, &file_error);
                None
            }
        }
    }

    fn read(
        &self,
        key: BlockKey,
        range: &Range<u64>,
    ) -> Result<(BlockImage, Header), BlockFileError> {
        let file = self.backend.open(&format::file_name(key))?;
        let header = read_header(&*file, key)?;
        let image = read_chunks(&*file, &header, range)?;
        Ok((image, header))
    }

    fn header(&self, key: BlockKey) -> Result<Header, BlockFileError> {
        read_header(&*self.backend.open(&format::file_name(key))?, key)
    }

    /// Drops a block whose file is unusable. `generation` is the version number of that file: if a
    /// newer file has replaced it, this does nothing.
    fn discard_if_unchanged(&self, key: BlockKey, generation: u32, file_error: &BlockFileError) {
        let claim = self.catalog.claim(key);
        let is_same_file = claim.entry().is_some_and(|e| e.generation == generation);
        if is_same_file {
            self.discard(&claim, key, file_error);
        }
    }

    fn discard(&self, claim: &Claim<'_>, key: BlockKey, file_error: &BlockFileError) {
        match file_error {
            // If the whole disk has failed, a missing file does not mean that this block is bad.
            BlockFileError::Missing if self.has_disk_failed() => return,
            BlockFileError::Missing => {
                self.counters.io_errors.add(1);
                tracing::warn!(block = %key, "the file of a cached block is missing");
            }
            BlockFileError::Unusable(Unusable::Corrupt) => {
                self.counters.corruptions.add(1);
                tracing::warn!(block = %key, "dropped a cached block that is corrupt on disk");
            }
            BlockFileError::Unusable(Unusable::Foreign | Unusable::Newer) => {
                self.counters.foreign.add(1)
            }
            BlockFileError::Io(error) => {
                self.counters.io_errors.add(1);
                self.suspend_writes(SuspendReason::Failed, error);
            }
        }
        if self.unlink(key).is_ok() {
            claim.remove_entry();
        }
    }

    /// Removes a block's file. On failure, counts an I/O error and suspends writes.
    pub(crate) fn unlink(&self, key: BlockKey) -> io::Result<()> {
        let removed = self.backend.remove(&format::file_name(key));
        if let Err(error) = &removed {
            self.counters.io_errors.add(1);
            self.suspend_writes(SuspendReason::Failed, error);
        }
        removed
    }

    fn evict(&self, key: BlockKey, bytes: u64) -> io::Result<()> {
        self.backend.remove(&format::file_name(key))?;
        self.counters.evictions.add(1);
        self.counters.evicted_bytes.add(bytes);
        Ok(())
    }

    /// Runs the disk's health check and returns `true` if the whole disk has failed. Called after
    /// an I/O error. Once the check fails, the result is permanent.
    pub(crate) fn has_disk_failed(&self) -> bool {
        if self.failure_token.is_cancelled() {
            return true;
        }
        let Err(error) = self.backend.check() else {
            return false;
        };
        *self.failure_reason.lock() = error.to_string();
        self.failure_token.cancel();
        true
    }

    fn suspend_writes(&self, reason: SuspendReason, detail: &dyn std::fmt::Display) {
        if reason == SuspendReason::Failed && self.has_disk_failed() {
            // The task that monitors the directory logs the failure, once.
            self.gate.suspend_silently(self.clock.now());
            return;
        }
        self.gate.suspend(self.clock.now(), reason, detail);
    }

    /// Adds a block file left by a previous process to the catalog. Returns `None` if the file is
    /// missing or unusable.
    pub(crate) fn index_existing_file(&self, key: BlockKey) -> Option<Entry> {
        let claim = self.catalog.claim(key);
        if let Some(entry) = claim.entry() {
            return Some(entry);
        }
        let header = match self.header(key) {
            Ok(header) => header,
            Err(BlockFileError::Missing) => return None,
            Err(file_error) => {
                self.discard(&claim, key, &file_error);
                return None;
            }
        };
        let presence = header.presence();
        self.catalog.force_reserve(format::disk_usage(presence));
        let entry = claim.publish(header.mount, presence);
        self.counters.recovered.add(1);
        drop(claim);
        self.record_io_result(
            self.catalog
                .shrink(&|victim, bytes| self.evict(victim, bytes)),
        );
        Some(entry)
    }

    fn record_io_result<T>(&self, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result {
            self.counters.io_errors.add(1);
            self.suspend_writes(SuspendReason::Failed, error);
        }
        result.ok()
    }

    /// Returns whether the directory is writable, and has free or idle space for a block of `bytes`.
    pub(crate) fn has_spare_space(&self, bytes: u64) -> bool {
        let cost = format::disk_usage(Presence {
            block_len: bytes,
            present: bytes,
        });
        self.gate.is_open(self.clock.now()) && self.catalog.has_spare_space(cost)
    }

    /// Adds the chunks of `incoming` to a block's file, preserving the chunks that it already has.
    pub(crate) fn put(&self, incoming: &BlockImage) -> WriteOutcome {
        let outcome = self
            .try_put(incoming)
            .unwrap_or_else(WriteOutcome::Rejected);
        self.counters.record_write(outcome);
        if outcome == WriteOutcome::Stored {
            self.counters.stored_bytes.add(incoming.present_bytes());
        }
        outcome
    }

    fn try_put(&self, incoming: &BlockImage) -> Result<WriteOutcome, WriteRejection> {
        if self.closed.load(Ordering::Acquire) {
            return Err(WriteRejection::Closed);
        }
        if !self.gate.is_open(self.clock.now()) {
            return Err(WriteRejection::WritesOff);
        }
        // The startup scan may not have indexed the block yet.
        self.find(incoming.key, None);
        let claim = self.catalog.claim(incoming.key);
        let entry = claim.entry();
        if entry.is_some_and(|entry| entry.presence().is_complete()) {
            match self.header(incoming.key) {
                Ok(header) if header.disagrees(incoming) => return Err(WriteRejection::Disagrees),
                Ok(_) => return Ok(WriteOutcome::AlreadyPresent),
                Err(file_error) => self.discard(&claim, incoming.key, &file_error),
            }
        }
        let mut image = self.existing(&claim, incoming)?;
        let new_runs = image.new_runs_in(incoming)?;
        if new_runs.is_empty() {
            return Ok(WriteOutcome::AlreadyPresent);
        }
        image.add(new_runs);
        self.write(&claim, &image)?;
        Ok(WriteOutcome::Stored)
    }

    /// Reads the chunks of a block that are already on disk, so that the new chunks `incoming` can
    /// be merged with them. The result has no chunks if the block has no usable file.
    fn existing(
        &self,
        claim: &Claim<'_>,
        incoming: &BlockImage,
    ) -> Result<BlockImage, WriteRejection> {
        let empty = incoming.without_chunks();
        if claim.entry().is_none() {
            return Ok(empty);
        }
        let whole = 0..u64::MAX;
        match self.read(incoming.key, &whole) {
            Ok((_, header)) if header.disagrees(incoming) => Err(WriteRejection::Disagrees),
            Ok((image, _)) => Ok(image),
            Err(file_error) => {
                self.discard(claim, incoming.key, &file_error);
                Ok(empty)
            }
        }
    }

    fn write(&self, claim: &Claim<'_>, image: &BlockImage) -> Result<(), WriteRejection> {
        let cost = format::disk_usage(image.presence());
        if !image.prefetched {
            self.reserve_space(cost, eviction_headroom(self.config.capacity))?;
        } else if self.catalog.has_spare_space(cost) {
            // A batch of evictions could go beyond the idle blocks.
            self.reserve_space(cost, 0)?;
        } else {
            return Err(WriteRejection::NoSpace);
        }
        if let Err(error) = self.put_file(image) {
            self.catalog.release_space(cost);
            self.write_failed(&error);
            return Err(WriteRejection::WritesOff);
        }
        self.gate.resume();
        let entry = claim.publish(image.mount, image.presence());
        claim.record_purpose(image);
        if image.prefetched {
            self.counters.prefetched_bytes.add(image.block_len);
        }
        self.catalog.mark_verified(image.key, entry.generation);
        Ok(())
    }

    fn put_file(&self, image: &BlockImage) -> io::Result<()> {
        let mut parts = vec![Bytes::from(Header::from_image(image).encode())];
        parts.extend(image.runs.iter().map(|run| run.bytes.clone()));
        let name = format::file_name(image.key);
        self.backend.put_atomic(&name, &parts)
    }

    fn write_failed(&self, error: &io::Error) {
        self.counters.io_errors.add(1);
        let full = matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        );
        let reason = if full {
            SuspendReason::Full
        } else {
            SuspendReason::Failed
        };
        self.suspend_writes(reason, error);
    }

    /// Reserves `cost` bytes in the tier, evicting blocks as needed to stay within its capacity and
    /// to keep `min_free` and some free inodes on the file system. A full tier frees `headroom` more.
    fn reserve_space(&self, cost: u64, headroom: u64) -> Result<(), WriteRejection> {
        if cost > self.config.capacity {
            return Err(WriteRejection::TooLarge);
        }
        self.ensure_min_free_space(cost)?;
        self.record_io_result(self.evict_for_inodes())
            .ok_or(WriteRejection::WritesOff)?;
        let reserved = self
            .catalog
            .reserve(cost, headroom, &|victim, bytes| self.evict(victim, bytes));
        let reserved = self
            .record_io_result(reserved)
            .ok_or(WriteRejection::WritesOff)?;
        reserved.then_some(()).ok_or(WriteRejection::NoSpace)
    }

    /// Evicts blocks if the file system is low on inodes, which small files exhaust before its
    /// bytes.
    fn evict_for_inodes(&self) -> io::Result<()> {
        let unlink = |victim, bytes| self.evict(victim, bytes);
        for _ in 0..files_to_evict(self.backend.inodes()?) {
            if self.catalog.evict_one(&unlink)?.is_none() {
                break;
            }
        }
        Ok(())
    }

    fn ensure_min_free_space(&self, cost: u64) -> Result<(), WriteRejection> {
        let required = cost.saturating_add(self.config.settings.min_free.get());
        let free = || self.record_io_result(self.backend.free_space());
        let deficit = required.saturating_sub(free().ok_or(WriteRejection::WritesOff)?);
        if deficit == 0 {
            return Ok(());
        }
        let mut evicted = 0;
        while evicted < deficit.min(MAX_EVICTION_BATCH_BYTES) {
            let result = self
                .catalog
                .evict_one(&|victim, bytes| self.evict(victim, bytes));
            match self.record_io_result(result).flatten() {
                Some(bytes) => evicted += bytes,
                None => break,
            }
        }
        if free().ok_or(WriteRejection::WritesOff)? >= required {
            return Ok(());
        }
        self.suspend_writes(
            SuspendReason::LowSpace,
            &format_args!("{required} bytes of free space are required"),
        );
        Err(WriteRejection::WritesOff)
    }

    /// Removes the selected blocks from the disk. A single block can be removed at any time. For
    /// any other selector, the caller must first wait until the startup scan has indexed all files.
    pub(crate) fn remove(&self, selector: BlockSelector) -> Removed {
        if let BlockSelector::Block(key) = selector {
            // The startup scan may not have indexed the block yet.
            self.find(key, None);
            return self.remove_block(key);
        }
        let mut removed = Removed::default();
        for (key, entry) in self.catalog.entries() {
            if selector.matches(&key, entry.mount) {
                removed += self.remove_block(key);
            }
        }
        removed
    }

    fn remove_block(&self, key: BlockKey) -> Removed {
        let claim = self.catalog.claim(key);
        let Some(entry) = claim.entry() else {
            return Removed::default();
        };
        if self.unlink(key).is_err() {
            return Removed::default();
        }
        claim.remove_entry();
        Removed {
            blocks: 1,
            bytes: format::disk_usage(entry.presence()),
        }
    }

    /// Returns `range` as a region of the block's open file, which is pinned until the result is
    /// dropped. Returns `None` if any of the range is missing.
    pub(crate) fn share_range(
        self: &Arc<Self>,
        key: BlockKey,
        range: &Range<u64>,
    ) -> Option<SharedRange> {
        self.find(key, self.catalog.record_share(key).then_some(range))?;
        let entry = self.catalog.hold(key)?;
        let hold = FileHold {
            files: Arc::clone(self),
            key,
            generation: entry.generation,
        };
        match self.share_held(&entry, range, hold) {
            Ok(shared) => shared,
            Err(file_error) => {
                self.discard_if_unchanged(key, entry.generation, &file_error);
                None
            }
        }
    }

    fn share_held(
        &self,
        entry: &Entry,
        range: &Range<u64>,
        hold: FileHold,
    ) -> Result<Option<SharedRange>, BlockFileError> {
        let key = hold.key;
        let opened = self.backend.open(&format::file_name(key))?;
        let current = self.catalog.peek(key);
        if current.is_none_or(|now| now.generation != entry.generation) {
            return Ok(None);
        }
        let header = read_header(&*opened, key)?;
        if clip(range, header.block_len) != *range || range.is_empty() {
            return Ok(None);
        }
        let chunks = chunk::overlapping(range);
        let runs = header.runs(&chunks);
        let [run] = &runs[..] else {
            return Ok(None);
        };
        if run.chunks != chunks {
            return Ok(None);
        }
        if !entry.verified {
            read_chunks(&*opened, &header, &(0..u64::MAX))?;
            self.catalog.mark_verified(key, entry.generation);
        }
        let Some(file) = opened.file() else {
            let parts = read_chunks(&*opened, &header, range)?.parts(range);
            return Ok(parts.map(SharedRange::Memory));
        };
        let offset_in_chunk = range.start - chunk::byte_range(&chunks, header.block_len).start;
        Ok(Some(SharedRange::File(SharedFile {
            file,
            offset: run.offset + offset_in_chunk,
            range: range.clone(),
            checksum: range_checksum(&header, &chunks, range),
            tier: Tier::Disk,
            generation: entry.generation.into(),
            pin: Box::new(hold),
        })))
    }

    pub(crate) fn presence(&self, key: BlockKey) -> Option<Presence> {
        self.find(key, None).map(|entry| entry.presence())
    }
}

/// Returns the checksum of `range`, or `None` if it is not aligned to chunk boundaries.
fn range_checksum(header: &Header, chunks: &Range<u32>, range: &Range<u64>) -> Option<Checksum> {
    let whole = chunk::byte_range(chunks, header.block_len) == *range;
    let checksum = || chunk::combine(&header.checksums_of(chunks), range.end - range.start);
    whole.then(|| Checksum(checksum()))
}

/// A guard that prevents a block's file from being evicted.
#[derive(Debug)]
struct FileHold {
    files: Arc<BlockFiles>,
    key: BlockKey,
    generation: u32,
}

impl Drop for FileHold {
    fn drop(&mut self) {
        self.files.catalog.release(self.key, self.generation);
    }
}

fn read_header(file: &dyn DiskFile, key: BlockKey) -> Result<Header, BlockFileError> {
    let file_len = file.size()?;
    let page = file.read_at(0, format::PAGE_SIZE as usize)?;
    let len = Header::peek_len(&page)?;
    if len <= format::PAGE_SIZE {
        return Ok(Header::decode(&page, key, file_len)?);
    }
    let whole = file.read_at(0, len as usize)?;
    Ok(Header::decode(&whole, key, file_len)?)
}

fn read_chunks(
    file: &dyn DiskFile,
    header: &Header,
    range: &Range<u64>,
) -> Result<BlockImage, BlockFileError> {
    let chunks = chunk::overlapping(&clip(range, header.block_len));
    let mut image = BlockImage::empty(header.key, header.mount, header.block_len);
    for run in header.runs(&chunks) {
        let bytes = file.read_at(run.offset, run.len as usize)?;
        let checksums = header.checksums_of(&run.chunks);
        if bytes.len() as u64 != run.len || chunk::checksums(&bytes) != checksums {
            return Err(Unusable::Corrupt.into());
        }
        image.runs.push(CachedRun {
            first_chunk: run.chunks.start,
            bytes,
            checksums,
            file: None,
        });
    }
    Ok(image)
}
