//! The disk abstraction of the disk tier: a set of files that are written atomically.
//!
//! It exists so that tests can simulate crashes and disk faults. The same tier runs on
//! [`LocalDisk`] and on the test doubles of the `testing` feature.

use std::fmt;
use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

mod local;

pub use local::LocalDisk;

/// Storage for the disk tier's files, which are named `dir/name`.
///
/// # Contract
/// - Methods are blocking. They are called concurrently from the tier's own thread pool, never from
///   an async worker.
/// - The tier never runs two calls that modify the same file concurrently.
/// - Errors may be transient, and any call may be retried.
pub trait DiskBackend: Send + Sync + fmt::Debug {
    /// Atomically creates or replaces the file `name` with the concatenation of `parts`. The file
    /// is not synced, so a power failure may leave arbitrary contents, which checksums detect.
    fn put_atomic(&self, name: &str, parts: &[Bytes]) -> io::Result<()>;

    /// Opens a file for reading. The handle stays readable if the file is later replaced or
    /// removed.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Removes a file. Succeeds if the file does not exist.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the names of the entries in `dir`, without the directory prefix. The list is empty
    /// if `dir` does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Returns the free space on the disk, in bytes.
    fn free_space(&self) -> io::Result<u64>;

    /// Returns the disk's total and free inodes.
    fn inodes(&self) -> io::Result<InodeCounts>;

    /// Checks that the disk as a whole is present and responsive. Called after an error, to
    /// distinguish a bad file from a failed disk.
    fn check(&self) -> io::Result<()>;
}

/// The inodes of a file system. Both counts are 0 if it has no fixed number, as with Btrfs.
#[derive(Debug, Clone, Copy, Default)]
pub struct InodeCounts {
    /// The maximum number of files and directories.
    pub total: u64,
    /// How many more this process can create.
    pub free: u64,
}

/// An open file of a [`DiskBackend`].
///
/// # Contract
/// The contract of [`DiskBackend`] applies. Several threads may read concurrently.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Returns the file's length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads `len` bytes at `offset`, or fewer at the end of the file. The caller must bound `len`.
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes>;

    /// Returns the underlying OS file, or `None` if there is no descriptor that could be passed to
    /// another process.
    fn file(&self) -> Option<Arc<File>>;
}
