//! Memory mapping of sealed memfds. This is the crate's only unsafe code.
//!
//! Only memfds that are sealed against writing and shrinking are mapped. Their bytes are therefore
//! immutable, as a `&[u8]` requires, and no access can fault.
#![expect(unsafe_code, reason = "this is the only module that maps memory")]

use std::fs::File;
use std::io;

use memmap2::{Mmap, MmapOptions};
use rustix::fs::{SealFlags, fcntl_get_seals};

/// Maps the first `length` bytes of a sealed memfd. With `populate`, prefaults all pages.
///
/// # Errors
/// Returns `InvalidInput` if `length` is 0, or if the file lacks the required seals or is shorter
/// than `length`. Otherwise returns the error of the failed system call.
pub(super) fn map_sealed(file: &File, length: u64, populate: bool) -> io::Result<Mmap> {
    let sealed = fcntl_get_seals(file)?.contains(SealFlags::WRITE | SealFlags::SHRINK);
    let is_long_enough = file.metadata()?.len() >= length;
    let length = usize::try_from(length).unwrap_or(0);
    if !sealed || !is_long_enough || length == 0 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut options = MmapOptions::new();
    if populate {
        options.populate();
    }
    // SAFETY: the file was sealed against writing and shrinking before its length was checked, and
    // seals cannot be removed. The mapped bytes therefore exist and never change.
    unsafe { options.len(length).map(file) }
}
