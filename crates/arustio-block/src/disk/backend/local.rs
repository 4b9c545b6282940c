//! The [`DiskBackend`] for a directory on a local file system.
//!
//! ```text
//! DIR/lock         held (flock) as long as this process uses DIR; holds its pid
//! DIR/capacity     what the tier was allowed last time, for the choice of a default
//! DIR/tmp/N        files being written; emptied at start
//! DIR/00 .. DIR/ff blocks
//! ```

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_types::ByteSize;
use arustio_types::block::FILE_WRITE_BYTES;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, pread};

use super::{DiskBackend, DiskFile, InodeCounts};
use crate::config::{free_space, read_number};
use crate::error::BlockError;

const LOCK_FILE: &str = "lock";
const TEMP_DIR: &str = "tmp";

/// A local cache directory, locked for exclusive use by this process.
#[derive(Debug)]
pub struct LocalDisk {
    root: PathBuf,
    next_temp_id: AtomicU64,
    lock: File,
}

impl LocalDisk {
    /// Creates the directory if needed, locks it, and deletes the temporary files of a previous
    /// process.
    ///
    /// # Errors
    /// Returns [`BlockError::Locked`] if another process uses the directory, and
    /// [`BlockError::Directory`] on an I/O error.
    pub fn open(root: &Path) -> Result<Self, BlockError> {
        let failed = |operation| {
            move |source| BlockError::Directory {
                dir: root.to_owned(),
                operation,
                source,
            }
        };
        let temporary = root.join(TEMP_DIR);
        create_private_dir(&temporary).map_err(failed("creating it"))?;
        let lock = lock(root)?;
        for entry in fs::read_dir(&temporary).map_err(failed("listing its tmp directory"))? {
            let path = entry.map_err(failed("listing its tmp directory"))?.path();
            fs::remove_file(path).map_err(failed("clearing its tmp directory"))?;
        }
        Ok(Self {
            root: root.to_owned(),
            next_temp_id: AtomicU64::new(0),
            lock,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    fn write_temporary(&self, path: &Path, parts: &[Bytes]) -> io::Result<()> {
        // Other users may read cached data only through this process, so the file is private.
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        for slice in parts.iter().flat_map(|part| part.chunks(FILE_WRITE_BYTES)) {
            file.write_all(slice)?;
        }
        Ok(())
    }
}

/// Creates a directory that only the current user can access. An existing directory is left
/// unchanged.
fn create_private_dir(dir: &Path) -> io::Result<()> {
    let mut options = DirBuilder::new();
    options.recursive(true).mode(0o700).create(dir)
}

fn lock(root: &Path) -> Result<File, BlockError> {
    let failed = |source| BlockError::Directory {
        dir: root.to_owned(),
        operation: "locking it",
        source,
    };
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(root.join(LOCK_FILE))
        .map_err(failed)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => {
            return Err(BlockError::Locked {
                dir: root.to_owned(),
                pid: read_number(&mut file).and_then(|pid| u32::try_from(pid).ok()),
            });
        }
        Err(errno) => return Err(failed(errno.into())),
    }
    file.set_len(0).map_err(failed)?;
    write!(file, "{}", std::process::id()).map_err(failed)?;
    Ok(file)
}

impl DiskBackend for LocalDisk {
    fn put_atomic(&self, name: &str, parts: &[Bytes]) -> io::Result<()> {
        let temp_id = self.next_temp_id.fetch_add(1, Ordering::Relaxed);
        let temporary = self.root.join(TEMP_DIR).join(temp_id.to_string());
        let path = self.path(name);
        let dir = path.parent().unwrap_or(&self.root);
        let result = self.write_temporary(&temporary, parts).and_then(|()| {
            match fs::rename(&temporary, &path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    create_private_dir(dir)?;
                    fs::rename(&temporary, &path)
                }
                other => other,
            }
        });
        if result.is_err() {
            // If this fails, the next start empties the tmp directory.
            let _ = fs::remove_file(&temporary);
        }
        result
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = File::open(self.path(name))?;
        Ok(Box::new(LocalFile(Arc::new(file))))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.path(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };
        entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn inodes(&self) -> io::Result<InodeCounts> {
        let stats = rustix::fs::statvfs(&self.root)?;
        Ok(InodeCounts {
            total: stats.f_files,
            free: stats.f_favail,
        })
    }

    fn free_space(&self) -> io::Result<u64> {
        free_space(&self.root).map(ByteSize::get)
    }

    /// Checks that the lock file's path still refers to the file that this process locked, and that
    /// the tmp directory can be listed.
    fn check(&self) -> io::Result<()> {
        let held = self.lock.metadata()?;
        let current = fs::metadata(self.root.join(LOCK_FILE))?;
        if (held.dev(), held.ino()) != (current.dev(), current.ino()) {
            return Err(io::Error::other(
                "the cache directory was replaced by another directory",
            ));
        }
        fs::read_dir(self.root.join(TEMP_DIR))?.next().transpose()?;
        Ok(())
    }
}

#[derive(Debug)]
struct LocalFile(Arc<File>);

impl DiskFile for LocalFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        // Reading into spare capacity avoids zeroing the buffer first.
        let mut buffer = Vec::with_capacity(len);
        while buffer.len() < len {
            let position = offset + buffer.len() as u64;
            match pread(&self.0, spare_capacity(&mut buffer), position) {
                Ok(0) => break,
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        buffer.truncate(len);
        Ok(buffer.into())
    }

    fn file(&self) -> Option<Arc<File>> {
        Some(Arc::clone(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_a_locked_directory_fails_with_the_pid_of_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let first = LocalDisk::open(dir.path()).unwrap();
        let message = LocalDisk::open(dir.path()).unwrap_err().to_string();
        assert!(message.contains("in use by another process"), "{message}");
        assert!(message.contains(&std::process::id().to_string()));
        drop(first);
        LocalDisk::open(dir.path()).unwrap();
    }

    #[test]
    fn writes_are_atomic_and_temporary_files_are_removed_on_open() {
        let dir = tempfile::tempdir().unwrap();
        let disk = LocalDisk::open(dir.path()).unwrap();
        let parts = [
            Bytes::from_static(b"ab"),
            Bytes::new(),
            Bytes::from_static(b"c"),
        ];
        disk.put_atomic("07/x", &parts).unwrap();
        for (name, mode) in [("07", 0o700), ("07/x", 0o600)] {
            let found = fs::metadata(dir.path().join(name)).unwrap().mode();
            assert_eq!(found & 0o777, mode, "{name} must be private to its owner");
        }
        let file = disk.open("07/x").unwrap();
        disk.put_atomic("07/x", &[Bytes::from_static(b"other")])
            .unwrap();
        assert_eq!(&file.read_at(0, 10).unwrap()[..], b"abc");
        assert_eq!(disk.list("07").unwrap(), ["x"]);
        disk.remove("07/x").unwrap();
        disk.remove("07/x").unwrap();
        assert!(disk.list("08").unwrap().is_empty());
        drop(disk);
        fs::write(dir.path().join("tmp/9"), b"torn").unwrap();
        let disk = LocalDisk::open(dir.path()).unwrap();
        assert!(disk.list("tmp").unwrap().is_empty());
    }
}
