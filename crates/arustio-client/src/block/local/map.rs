//! Memory mapping of shared blocks. This is the only module in this crate with unsafe code.
//!
//! Only memfds that are sealed against writing and shrinking are mapped. Their bytes are therefore
//! immutable, as a slice requires, and no access can fault.
#![expect(unsafe_code, reason = "this is the only module that maps memory")]

use std::ptr::{self, NonNull};
use std::slice;

use rustix::fs::{SealFlags, fcntl_get_seals};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::block::SharedBlockFile;

/// A read-only mapping of a sealed memfd, starting at offset 0.
#[derive(Debug)]
pub(super) struct Mapping {
    start: NonNull<u8>,
    length: usize,
}

// SAFETY: the memory is never written, so any thread may read or unmap it.
unsafe impl Send for Mapping {}
// SAFETY: the memory is never written, so threads may read it concurrently.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps a block that is stored in a sealed memfd. Returns `None` for any other file, or if
    /// `mmap` fails.
    pub(super) fn map_if_sealed(shared_file: &SharedBlockFile) -> Option<Self> {
        let required_seals = SealFlags::WRITE | SealFlags::SHRINK;
        // A file that is not a memfd has no seals.
        let sealed =
            fcntl_get_seals(&shared_file.file).is_ok_and(|seals| seals.contains(required_seals));
        let length = usize::try_from(shared_file.length).ok()?;
        let long_enough = shared_file.file.metadata().ok()?.len() >= shared_file.length;
        if !sealed || !long_enough || shared_file.offset != 0 || length == 0 {
            return None;
        }
        let (protection, flags) = (ProtFlags::READ, MapFlags::SHARED);
        // SAFETY: a new mapping at an address that the kernel chooses does not affect other memory.
        let start = unsafe {
            mmap(
                ptr::null_mut(),
                length,
                protection,
                flags,
                &shared_file.file,
                0,
            )
        };
        let start = NonNull::new(start.ok()?.cast())?;
        Some(Self { start, length })
    }

    /// Returns the mapped bytes.
    pub(super) fn bytes(&self) -> &[u8] {
        // SAFETY: the mapping has this length until `self` is dropped. The file is at least as
        // long, and is sealed against shrinking and writing.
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
