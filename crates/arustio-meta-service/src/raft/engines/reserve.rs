//! Reserves disk space so that a server with a full disk can still start once.
//!
//! When RocksDB opens, it flushes its write-ahead log to table files. Without free space for that,
//! the server could not start, and without the server, nothing could be deleted. A placeholder file
//! therefore reserves space. It is deleted at startup if free space is low, and created at startup
//! if there is plenty. The server works with or without the file.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use arustio_service::data_dir::ignore_not_found;
use rustix::fs::{FallocateFlags, fallocate};

use crate::raft::transport::free_space;

/// Maximum size in bytes of the reserve file, a placeholder that is deleted to let the server start
/// on a full disk. This is how much RocksDB may write while it opens.
const MAX_RESERVE_BYTES: u64 = 128 << 20;
/// Limits the size of the reserve file to 1/256 of the free disk space. The reserve file is a
/// placeholder that is deleted to let the server start on a full disk.
const FREE_SPACE_DIVISOR: u64 = 256;
const FILE_NAME: &str = "reserve";

/// Deletes the reserve file (a placeholder that holds disk space) in `dir` if the disk is almost
/// full. Call this before opening the metadata databases, which need free space to open.
pub(super) fn release_if_disk_full(dir: &Path) {
    let released = free_space(dir).and_then(|free_bytes| release(dir, free_bytes.get()));
    match ignore_not_found(released) {
        Ok(None | Some(false)) => {}
        Ok(Some(true)) => tracing::warn!(
            directory = %dir.display(),
            "the disk is full, so this start uses the reserved space; delete files or add disk \
             space before the next start"
        ),
        Err(error) => tracing::warn!("failed to release the reserved disk space: {error}"),
    }
}

/// Creates the reserve file in `dir` if there is enough free space. This placeholder is deleted at
/// a later startup if the disk is full. Call this after opening the metadata databases.
pub(super) fn reserve_if_space_available(dir: &Path) {
    let result = free_space(dir).and_then(|free_bytes| reserve(dir, free_bytes.get()));
    if let Err(error) = result {
        tracing::warn!("failed to reserve space for starting with a full disk: {error}");
    }
}

/// Deletes the reserve file (a placeholder that holds disk space) if `free_bytes` is below
/// `MAX_RESERVE_BYTES`. Returns whether a file was deleted.
fn release(dir: &Path, free_bytes: u64) -> io::Result<bool> {
    if free_bytes >= MAX_RESERVE_BYTES {
        return Ok(false);
    }
    let removed = ignore_not_found(fs::remove_file(dir.join(FILE_NAME)))?;
    Ok(removed.is_some())
}

/// Creates the reserve file (a placeholder that holds disk space for a later startup) if it does
/// not exist and there is enough free space. Creates nothing on a file system that does not support
/// `fallocate`.
fn reserve(dir: &Path, free_bytes: u64) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    let size = MAX_RESERVE_BYTES.min(free_bytes / FREE_SPACE_DIVISOR);
    if size == 0 || free_bytes < MAX_RESERVE_BYTES || path.exists() {
        return Ok(());
    }
    let file = File::create_new(&path)?;
    if fallocate(&file, FallocateFlags::empty(), 0, size).is_err() {
        drop(file);
        fs::remove_file(&path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_reserved_when_available_and_released_when_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let reserved_bytes =
            || fs::metadata(dir.path().join(FILE_NAME)).map_or(0, |file| file.len());
        let plenty = 256 << 20;
        assert!(
            !release(dir.path(), 0).unwrap(),
            "there is no reserve to release"
        );
        reserve(dir.path(), MAX_RESERVE_BYTES - 1).unwrap();
        assert_eq!(reserved_bytes(), 0);
        reserve(dir.path(), plenty).unwrap();
        // Some file systems do not support `fallocate`.
        let size = reserved_bytes();
        assert!(size == 0 || size == plenty / FREE_SPACE_DIVISOR);
        assert!(!release(dir.path(), plenty).unwrap());
        assert_eq!(reserved_bytes(), size);
        assert_eq!(release(dir.path(), 1_000).unwrap(), size > 0);
        assert_eq!(reserved_bytes(), 0);
    }
}
