//! Memory mapping of shared blocks. This is the only module in this crate with unsafe code.
//!
//! Only memfds that are sealed against writing and shrinking are mapped. Their bytes are therefore
//! immutable, as a slice requires, and no access can fault.
#![expect(unsafe_code, reason = "this is the only module that maps memory")]

use std::fs::File;

use memmap2::{Mmap, MmapOptions};

use crate::SharedBlockFile;

/// Maps a block that is stored in a sealed memfd. Returns `None` for any other file, or if `mmap`
/// fails.
///
/// `populate` prefaults all pages. That is cheaper than a fault for every few pages, and writing
/// unmapped pages to a file makes the file system zero its page cache and copy a second time.
pub(super) fn map_if_sealed(shared_file: &SharedBlockFile, populate: bool) -> Option<Mmap> {
    let sealed = is_sealed(&shared_file.file);
    let length = usize::try_from(shared_file.length).ok()?;
    let long_enough = shared_file.file.metadata().ok()?.len() >= shared_file.length;
    if !sealed || !long_enough || shared_file.offset != 0 || length == 0 {
        return None;
    }
    let mut options = MmapOptions::new();
    if populate {
        options.populate();
    }
    // SAFETY: the file was sealed against writing and shrinking before its length was checked, and
    // seals cannot be removed. The mapped bytes therefore exist and never change.
    unsafe { options.len(length).map(&shared_file.file) }.ok()
}

/// Returns whether `file` is sealed against writing and shrinking. Only a memfd has seals.
#[cfg(target_os = "linux")]
fn is_sealed(file: &File) -> bool {
    use rustix::fs::{SealFlags, fcntl_get_seals};

    fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::WRITE | SealFlags::SHRINK))
}

#[cfg(not(target_os = "linux"))]
fn is_sealed(_: &File) -> bool {
    false
}
