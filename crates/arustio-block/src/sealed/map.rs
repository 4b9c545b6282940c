//! Memory mapping of sealed memfds. This is the crate's only unsafe code.
//!
//! Only memfds that are sealed against writing and shrinking are mapped. Their bytes are therefore
//! immutable, as a `&[u8]` requires, and no access can fault.
#![expect(unsafe_code, reason = "this is the only module that maps memory")]

use std::fs::File;
use std::io;
use std::ptr::{self, NonNull};
use std::slice;

use rustix::fs::{SealFlags, fcntl_get_seals};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// A read-only mapping of a sealed memfd, starting at offset 0.
#[derive(Debug)]
pub(super) struct Mapping {
    start: NonNull<u8>,
    length: usize,
}

// SAFETY: the mapped memory is immutable, so any thread may read or unmap it.
unsafe impl Send for Mapping {}
// SAFETY: the mapped memory is immutable, so threads may read it concurrently.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps the first `length` bytes of a sealed memfd. With `populate`, prefaults all pages.
    ///
    /// # Errors
    /// Returns `InvalidInput` if `length` is 0, or if the file lacks the required seals or is
    /// shorter than `length`. Otherwise returns the error of the failed system call.
    pub(super) fn map_sealed(file: &File, length: u64, populate: bool) -> io::Result<Self> {
        let needed = SealFlags::WRITE | SealFlags::SHRINK;
        let sealed = fcntl_get_seals(file)?.contains(needed);
        let is_long_enough = file.metadata()?.len() >= length;
        let length = usize::try_from(length).unwrap_or(0);
        if !sealed || !is_long_enough || length == 0 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (protect, mut flags) = (ProtFlags::READ, MapFlags::SHARED);
        flags.set(MapFlags::POPULATE, populate);
        // SAFETY: a new mapping at an address chosen by the kernel overlaps no existing memory.
        let start = unsafe { mmap(ptr::null_mut(), length, protect, flags, file, 0) }?;
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, length })
    }

    /// Returns the mapped bytes.
    pub(super) fn bytes(&self) -> &[u8] {
        // SAFETY: the mapping is valid for this length until `self` is dropped. The file is at
        // least as long, and is sealed against shrinking and writing.
        unsafe { slice::from_raw_parts(self.start.as_ptr(), self.length) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the region was mapped with this length, and all borrows of its bytes have ended.
        // `munmap` cannot fail for an existing mapping.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), self.length) };
    }
}

/// A writable mapping of a file, such as a malicious client might hold.
#[cfg(test)]
pub(super) struct WritableMapping {
    _mapping: Mapping,
}

#[cfg(test)]
impl WritableMapping {
    pub(super) fn new(file: &File, length: u64) -> io::Result<Self> {
        let length = usize::try_from(length).unwrap();
        let (protect, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED);
        // SAFETY: the kernel chooses an unused address, and nothing is ever written through the
        // mapping.
        let start = unsafe { mmap(ptr::null_mut(), length, protect, flags, file, 0) }?;
        let start = NonNull::new(start.cast()).unwrap();
        let _mapping = Mapping { start, length };
        Ok(Self { _mapping })
    }
}
