//! Receives a Raft snapshot: verifies each chunk, stages the files on disk, and resumes interrupted
//! transfers.
//!
//! All input from the network is validated. File names must be plain names without a directory.
//! Sizes are declared up front, bounded, and compared with the free disk space. Every chunk and
//! every file has a checksum. A chunk is only accepted at the current end of its file. Partial
//! files from an earlier attempt are offered to the sender with their checksums. An incomplete
//! snapshot is never installed: a retry of the same snapshot resumes it, and any other snapshot
//! deletes it.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as wire;
use arustio_service::data_dir::ignore_not_found;
use arustio_types::{ByteSize, ErrorKind};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Sanity limit on the number of files in a snapshot.
const MAX_SNAPSHOT_FILES: usize = 1 << 16;
/// Sanity limit on the length of a snapshot file name, in bytes. The storage engine uses shorter
/// names.
const MAX_FILE_NAME_LEN: usize = 255;
/// Sanity limit on the total size of a snapshot, in bytes.
const MAX_SNAPSHOT_BYTES: u64 = 16 << 40;
/// Name prefix of the directory that holds an incomplete snapshot.
const PARTIAL_DIR_PREFIX: &str = "arriving-";
/// Size of the read buffer for checksumming existing files, in bytes.
const CHECKSUM_BUFFER_SIZE: usize = 1 << 20;

/// Admits incoming snapshots, one at a time.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver {
    lock: Arc<Mutex<()>>,
    /// Counter that gives the directory of each completed snapshot a unique name.
    sequence: AtomicU64,
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    root: PathBuf,
    staging_dir: PathBuf,
    final_dir: PathBuf,
    files: Vec<wire::SnapshotFile>,
    /// Length and checksum of the partial files left by earlier attempts to transfer this snapshot.
    parts: Vec<wire::SnapshotPart>,
    /// Index in `files` of the file being written.
    file_index: usize,
    current_file: Option<OpenFile>,
    _guard: OwnedMutexGuard<()>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    bytes: u64,
    crc32c: u32,
}

impl SnapshotReceiver {
    /// Starts or resumes receiving a snapshot under `root`. `free` returns the free disk space.
    ///
    /// Blocks while it checksums the files from an earlier attempt. Fails if another snapshot is
    /// being received, the header is invalid, or there is not enough disk space.
    pub(crate) fn begin(
        &self,
        root: &Path,
        header: &wire::SnapshotHeader,
        free: impl FnOnce(&Path) -> io::Result<ByteSize>,
    ) -> Result<IncomingSnapshot, Failure> {
        let Ok(guard) = Arc::clone(&self.lock).try_lock_owned() else {
            let message = "this server is already receiving another snapshot; retry later";
            return Err(Failure::new(ErrorKind::Unavailable, message));
        };
        let total = validate_files(&header.files)?;
        let id = header.id.map(u128::from).unwrap_or_default();
        let name = format!("{PARTIAL_DIR_PREFIX}{id:032x}");
        remove_other_partials(root, &name).map_err(disk_error("remove an older snapshot", root))?;
        let dir = root.join(&name);
        fs::create_dir_all(&dir).map_err(disk_error("create a snapshot directory", &dir))?;
        let parts = scan_partial_files(&dir, &header.files)
            .map_err(disk_error("read a partial snapshot", &dir))?;
        let received_bytes: u64 = parts.iter().map(|part| part.bytes).sum();
        let free = free(root).map_err(disk_error("measure the free space", root))?;
        if total - received_bytes > free.get() {
            let message = format!(
                "no space left for a snapshot in {}: it needs {}, but only {} is free",
                root.display(),
                ByteSize(total - received_bytes).human(),
                free.human()
            );
            return Err(Failure::new(ErrorKind::NoSpace, message));
        }
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        Ok(IncomingSnapshot {
            root: root.to_owned(),
            staging_dir: dir,
            final_dir: root.join(format!("arrived-{sequence}")),
            files: header.files.clone(),
            parts,
            file_index: 0,
            current_file: None,
            _guard: guard,
        })
    }
}

/// Validates the number, names and sizes of a snapshot's files, and returns their total size.
fn validate_files(files: &[wire::SnapshotFile]) -> Result<u64, Failure> {
    if files.is_empty() || files.len() > MAX_SNAPSHOT_FILES {
        return Err(invalid_snapshot(format!(
            "invalid number of files: {}",
            files.len()
        )));
    }
    let mut names = BTreeSet::new();
    let mut total: u64 = 0;
    for file in files {
        if !is_safe_file_name(&file.name) {
            return Err(invalid_snapshot(format!(
                "invalid file name {:?}",
                file.name
            )));
        }
        if !names.insert(file.name.as_str()) {
            return Err(invalid_snapshot(format!(
                "duplicate file name {:?}",
                file.name
            )));
        }
        total = total.saturating_add(file.bytes);
    }
    if total <= MAX_SNAPSHOT_BYTES {
        Ok(total)
    } else {
        Err(invalid_snapshot(format!(
            "its size of {total} bytes exceeds the limit"
        )))
    }
}

/// Returns whether `name` is a single path component with no special meaning to the file system.
fn is_safe_file_name(name: &str) -> bool {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    !name.is_empty()
        && name.len() <= MAX_FILE_NAME_LEN
        && name.bytes().all(is_safe)
        && name.bytes().any(|byte| byte != b'.')
}

fn invalid_snapshot(what: impl std::fmt::Display) -> Failure {
    Failure::new(
        ErrorKind::InvalidArgument,
        format!("rejected a snapshot from another metadata server: {what}"),
    )
}

fn disk_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Failure {
    let path = path.to_owned();
    move |error| {
        let kind = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::NoSpace,
            _ => ErrorKind::Internal,
        };
        Failure::new(
            kind,
            format!("cannot {action} in {}: {error}", path.display()),
        )
    }
}

/// Deletes all incomplete snapshots in `root` except the one called `name`.
fn remove_other_partials(root: &Path, name: &str) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let entry_name = entry.file_name();
        let entry_name = entry_name.to_string_lossy();
        if entry_name.starts_with(PARTIAL_DIR_PREFIX) && entry_name != name {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the length and checksum of each file left by an earlier attempt. Deletes files that are
/// longer than expected.
fn scan_partial_files(
    dir: &Path,
    files: &[wire::SnapshotFile],
) -> io::Result<Vec<wire::SnapshotPart>> {
    let mut parts = Vec::new();
    for (file, expected) in (0..).zip(files) {
        let path = dir.join(&expected.name);
        let Some(found) = ignore_not_found(File::open(&path))? else {
            continue;
        };
        if found.metadata()?.len() > expected.bytes {
            fs::remove_file(&path)?;
            continue;
        }
        let (bytes, crc32c) = checksum(found)?;
        parts.push(wire::SnapshotPart {
            file,
            bytes,
            crc32c,
        });
    }
    Ok(parts)
}

/// Reads `reader` to the end and returns its length and CRC32C.
pub(super) fn checksum(mut reader: impl io::Read) -> io::Result<(u64, u32)> {
    let mut buffer = vec![0; CHECKSUM_BUFFER_SIZE];
    let mut bytes = 0;
    let mut crc32c = 0;
    loop {
        let read = reader.read(&mut buffer)?;
        if read == 0 {
            return Ok((bytes, crc32c));
        }
        bytes += read as u64;
        crc32c = crc32c::crc32c_append(crc32c, buffer.get(..read).unwrap_or_default());
    }
}

impl IncomingSnapshot {
    /// Returns the length and checksum of each partial file that an earlier transfer attempt left
    /// on disk. The sender skips those bytes if the checksum matches its own copy.
    pub(crate) fn received_parts(&self) -> Vec<wire::SnapshotPart> {
        self.parts.clone()
    }

    /// Verifies and writes the next chunk, blocking on disk I/O. Fails if the chunk is out of order
    /// or a checksum does not match.
    pub(crate) fn write(&mut self, chunk: &wire::SnapshotData) -> Result<(), Failure> {
        let Some(expected) = self.files.get(self.file_index).cloned() else {
            return Err(invalid_snapshot("received a chunk after the last file"));
        };
        let name = &expected.name;
        if chunk.file as usize != self.file_index {
            return Err(invalid_snapshot(format!(
                "received a chunk of file {} while expecting {name}",
                chunk.file
            )));
        }
        if crc32c::crc32c(&chunk.bytes) != chunk.crc32c {
            return Err(corrupt(format!(
                "a chunk of {name} does not match its checksum"
            )));
        }
        let path = self.staging_dir.join(name);
        let failed = disk_error("write a snapshot", &self.staging_dir);
        let mut open = match self.current_file.take() {
            Some(open) => open,
            None => self.open(&path, chunk.offset).map_err(&failed)?,
        };
        let end = open.bytes.saturating_add(chunk.bytes.len() as u64);
        if chunk.offset != open.bytes || end > expected.bytes {
            return Err(invalid_snapshot(format!(
                "received bytes {} to {end} of {name}, but the file is at offset {} of {}",
                chunk.offset, open.bytes, expected.bytes
            )));
        }
        open.file.write_all(&chunk.bytes).map_err(&failed)?;
        open.bytes = end;
        open.crc32c = crc32c::crc32c_append(open.crc32c, &chunk.bytes);
        match chunk.file_crc32c {
            None => self.current_file = Some(open),
            Some(_) if open.bytes != expected.bytes => {
                return Err(invalid_snapshot(format!(
                    "{name} ended after {} of {} bytes",
                    open.bytes, expected.bytes
                )));
            }
            Some(crc32c) if crc32c != open.crc32c => {
                // The corrupt range is unknown, so delete the file and let the retry send all of
                // it.
                fs::remove_file(&path).map_err(&failed)?;
                return Err(corrupt(format!("{name} does not match its checksum")));
            }
            Some(_) => {
                open.file.sync_all().map_err(&failed)?;
                self.file_index += 1;
            }
        }
        Ok(())
    }

    /// Opens the snapshot file at `path` for writing. If an earlier transfer attempt wrote exactly
    /// `offset` bytes of the file, new data is appended. Otherwise the file is truncated.
    fn open(&self, path: &Path, offset: u64) -> io::Result<OpenFile> {
        let part = self
            .parts
            .iter()
            .find(|part| part.file as usize == self.file_index);
        let part = part.filter(|part| offset != 0 && part.bytes == offset);
        let mut options = OpenOptions::new();
        let (bytes, crc32c) = match part {
            Some(part) => {
                options.append(true);
                (part.bytes, part.crc32c)
            }
            None => {
                options.write(true).create(true).truncate(true);
                (0, 0)
            }
        };
        let file = options.open(path)?;
        Ok(OpenFile {
            file,
            bytes,
            crc32c,
        })
    }

    /// Syncs the staging directory, renames it and returns its final path. Fails if any file is
    /// incomplete.
    pub(crate) fn finish(self) -> Result<PathBuf, Failure> {
        if self.file_index < self.files.len() {
            let file_index = self.file_index;
            let files = self.files.len();
            return Err(invalid_snapshot(format!(
                "the stream ended after {file_index} of {files} files"
            )));
        }
        let failed = disk_error("finish a snapshot", &self.root);
        let complete = || {
            for entry in fs::read_dir(&self.staging_dir)? {
                let entry = entry?;
                let name = entry.file_name();
                if !self
                    .files
                    .iter()
                    .any(|file| name.to_str() == Some(&file.name))
                {
                    fs::remove_file(entry.path())?;
                }
            }
            File::open(&self.staging_dir)?.sync_all()?;
            fs::rename(&self.staging_dir, &self.final_dir)?;
            File::open(&self.root)?.sync_all()
        };
        complete().map_err(failed)?;
        Ok(self.final_dir)
    }
}

fn corrupt(message: String) -> Failure {
    Failure::new(ErrorKind::Corrupt, message)
}

/// Returns the free space on the file system that contains `dir`.
pub(crate) fn free_space(dir: &Path) -> io::Result<ByteSize> {
    let found = rustix::fs::statvfs(dir)?;
    Ok(ByteSize(found.f_bavail.saturating_mul(found.f_frsize)))
}

#[cfg(test)]
mod tests;
