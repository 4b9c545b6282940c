//! Sealed memfds, whose contents can no longer change.
//!
//! A memfd is either written by this process or passed in by a client on the same host. A passed
//! memfd is sealed *here* before its contents are read. After that no holder of a descriptor can
//! write to it, and sealing fails while it has a writable mapping or writes in progress. The bytes
//! that are then verified against a checksum are therefore final.
//!
//! A passed file is untrusted. This module checks that it is a memfd (not one with huge pages,
//! whose accesses may fault), that it has the expected length, and that it has no holes, which this
//! process would pay to fill.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use bytes::Bytes;
use memmap2::Mmap;
use rustix::fs::{SealFlags, fcntl_add_seals, fcntl_get_seals, fstatfs};
use rustix::io::Errno;

mod map;

/// The `statfs` file system type of tmpfs, which backs memfds.
const TMPFS_MAGIC: i64 = 0x0102_1994;
/// The seals that make a file's contents immutable.
const IMMUTABLE_SEALS: SealFlags = SealFlags::WRITE
    .union(SealFlags::SHRINK)
    .union(SealFlags::GROW);
/// The unit of `st_blocks`, in bytes.
const STAT_BLOCK_SIZE: u64 = 512;

/// A sealed, memory-mapped memfd that holds only bytes of one block. Clones share the file and the
/// mapping.
#[derive(Debug, Clone)]
pub struct SealedMemfd(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    file: Arc<File>,
    mapping: Mmap,
    /// Whether the file has exactly the pages that its length requires, with none preallocated
    /// beyond it.
    exact_size: bool,
}

/// The reason why a file passed by a client is rejected.
#[derive(Debug, thiserror::Error)]
pub enum MemfdSealError {
    /// The file is not a memfd, or does not allow sealing.
    #[error("it is not a sealable memfd")]
    NotSealableMemfd,
    /// The file does not have the expected length.
    #[error("it has {found} bytes, not {expected}")]
    Length {
        /// The file's actual length in bytes.
        found: u64,
        /// The expected length in bytes.
        expected: u64,
    },
    /// The file is sparse: some of its pages are not allocated.
    #[error("it has holes")]
    Holes,
    /// The file has a writable mapping or a write in progress, so it cannot be sealed.
    #[error("it can still be written")]
    Writable,
    /// A system call failed.
    #[error("it cannot be used: {0}")]
    System(#[from] io::Error),
}

impl SealedMemfd {
    /// Seals and maps a memfd passed by a client, which must be exactly `length` bytes long. May
    /// block for a few hundred milliseconds on concurrent writes, so do not call it on an async
    /// worker.
    ///
    /// # Errors
    /// Fails if the file is not a sealable memfd, has the wrong length or holes, or is still
    /// writable. The file may have been sealed even so.
    pub fn from_untrusted(file: &File, length: u64) -> Result<Self, MemfdSealError> {
        // Check this first because it does not call into the file system, which could be an
        // unresponsive FUSE server run by the sender.
        fcntl_get_seals(file).map_err(|_| MemfdSealError::NotSealableMemfd)?;
        let kind = fstatfs(file).map_err(io::Error::from)?.f_type;
        // The type of `f_type` depends on the architecture.
        let in_memory = kind as i64 == TMPFS_MAGIC;
        if !in_memory {
            return Err(MemfdSealError::NotSealableMemfd);
        }
        seal(file)?;
        let metadata = file.metadata()?;
        let found = metadata.len();
        let expected = length;
        if found != expected {
            return Err(MemfdSealError::Length { found, expected });
        }
        let allocated = metadata.blocks().saturating_mul(STAT_BLOCK_SIZE);
        let needed = round_up_to_pages(length);
        if allocated < needed {
            return Err(MemfdSealError::Holes);
        }
        // Do not prefault: the checksum verification that follows maps the pages more cheaply.
        Ok(Self::mapped(file, length, allocated == needed, false)?)
    }

    /// Seals and maps a memfd that this process has written.
    pub(crate) fn from_own_file(file: &File, length: u64) -> io::Result<Self> {
        fcntl_add_seals(file, IMMUTABLE_SEALS | SealFlags::SEAL)?;
        // Prefault the pages. A write from unmapped pages makes the file system zero the page cache
        // first and then copy a second time.
        Self::mapped(file, length, true, true)
    }

    fn mapped(file: &File, length: u64, exact_size: bool, populate: bool) -> io::Result<Self> {
        // Reopen the file read-only, so that the descriptor passed to clients cannot write.
        let file = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let mapping = map::map_sealed(&file, length, populate)?;
        Ok(Self(Arc::new(Inner {
            file: Arc::new(file),
            mapping,
            exact_size,
        })))
    }

    /// Returns the file's contents without copying. The returned value keeps the mapping alive.
    pub fn bytes(&self) -> Bytes {
        Bytes::from_owner(self.clone())
    }

    /// Returns a read-only handle to the memfd. The data starts at offset 0.
    pub(crate) fn file(&self) -> Arc<File> {
        Arc::clone(&self.0.file)
    }

    /// Returns whether the file has no pages beyond its length, so that its memory usage can be
    /// computed from the length.
    pub(crate) fn has_exact_size(&self) -> bool {
        self.0.exact_size
    }

    /// Returns whether `bytes` is this file's mapping itself, as opposed to an equal copy.
    pub(crate) fn backs(&self, bytes: &[u8]) -> bool {
        std::ptr::eq(self.as_ref(), bytes)
    }
}

impl AsRef<[u8]> for SealedMemfd {
    fn as_ref(&self) -> &[u8] {
        &self.0.mapping
    }
}

/// Makes a file's contents immutable by sealing it, unless it is already sealed.
fn seal(file: &File) -> Result<(), MemfdSealError> {
    match fcntl_add_seals(file, IMMUTABLE_SEALS | SealFlags::SEAL) {
        Ok(()) => Ok(()),
        Err(Errno::BUSY) => Err(MemfdSealError::Writable),
        // The file accepts no more seals. That is fine if it already has the required ones.
        Err(Errno::PERM | Errno::INVAL) => match fcntl_get_seals(file) {
            Ok(seals) if seals.contains(IMMUTABLE_SEALS) => Ok(()),
            _ => Err(MemfdSealError::NotSealableMemfd),
        },
        Err(error) => Err(io::Error::from(error).into()),
    }
}

/// Rounds `length` up to a multiple of the system's page size.
pub(crate) fn round_up_to_pages(length: u64) -> u64 {
    length.next_multiple_of(rustix::param::page_size() as u64)
}

#[cfg(test)]
mod tests;
