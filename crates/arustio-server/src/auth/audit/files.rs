//! The files of the audit log, and their rotation.
//!
//! Denials may fill only a share of each file. Further ones go to an overflow file with its own
//! rotation, so they never cause the rotation that deletes other records. A path that is not a
//! regular file, such as `/dev/stdout`, is never rotated and gets all lines.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Denials may fill at most `1 / DENIAL_SHARE` of a file.
const DENIAL_SHARE: u64 = 8;

/// The audit log and its overflow file.
#[derive(Debug)]
pub(super) struct AuditFiles {
    main: RotatingFile,
    overflow: Option<RotatingFile>,
}

impl AuditFiles {
    /// Opens the log at `path`. A file has at most `max_bytes`, and `rotated` older files are kept.
    pub(super) fn open(path: &Path, max_bytes: u64, rotated: u32) -> io::Result<Self> {
        let mut main = RotatingFile::new(path.to_owned(), max_bytes, rotated);
        main.open()?;
        let overflow = if fs::symlink_metadata(path)?.is_file() {
            let path = with_suffix(path, "denials");
            Some(RotatingFile::new(path, max_bytes / DENIAL_SHARE, 1))
        } else {
            main.max_bytes = u64::MAX;
            None
        };
        Ok(Self { main, overflow })
    }

    pub(super) fn append(&mut self, line: &[u8]) {
        self.main.append(line);
    }

    pub(super) fn append_denial(&mut self, line: &[u8]) {
        let main = &mut self.main;
        let length = line.len() as u64;
        let fits = main.denial_bytes + length <= main.max_bytes / DENIAL_SHARE
            && main.bytes + length <= main.max_bytes;
        match &mut self.overflow {
            Some(overflow) if !fits => overflow.append(line),
            _ => {
                main.append(line);
                main.denial_bytes += length;
            }
        }
    }

    /// Writes the buffered lines. Returns the number of lines that were lost since the last call.
    pub(super) fn flush(&mut self) -> u64 {
        let files = [&mut self.main].into_iter().chain(&mut self.overflow);
        let lost = files.map(|file| {
            file.flush();
            std::mem::take(&mut file.lost_lines)
        });
        lost.sum()
    }
}

#[derive(Debug)]
struct RotatingFile {
    path: PathBuf,
    max_bytes: u64,
    rotated: u32,
    /// The open file, or `None` before the first write and after an error.
    file: Option<File>,
    buffer: Vec<u8>,
    /// The length of the file, including `buffer`.
    bytes: u64,
    /// The length of the denials that this process has appended to the file.
    denial_bytes: u64,
    lost_lines: u64,
    is_failing: bool,
}

impl RotatingFile {
    fn new(path: PathBuf, max_bytes: u64, rotated: u32) -> Self {
        Self {
            bytes: fs::metadata(&path).map_or(0, |metadata| metadata.len()),
            path,
            max_bytes,
            rotated,
            file: None,
            buffer: Vec::new(),
            denial_bytes: 0,
            lost_lines: 0,
            is_failing: false,
        }
    }

    fn open(&mut self) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.append(true).create(true).mode(0o600);
        self.file = Some(options.open(&self.path)?);
        Ok(())
    }

    fn append(&mut self, line: &[u8]) {
        if self.bytes > 0 && self.bytes.saturating_add(line.len() as u64) > self.max_bytes {
            self.flush();
            if let Err(error) = self.rotate() {
                return self.record_loss(1, &error);
            }
        }
        self.buffer.extend_from_slice(line);
        self.bytes += line.len() as u64;
    }

    /// Renames the file to `NAME.1`, the previous `NAME.1` to `NAME.2`, and so on.
    fn rotate(&mut self) -> io::Result<()> {
        self.file = None;
        let name = |number: u32| match number {
            0 => self.path.clone(),
            number => with_suffix(&self.path, &number.to_string()),
        };
        for number in (0..self.rotated).rev() {
            match fs::rename(name(number), name(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        (self.bytes, self.denial_bytes) = (0, 0);
        Ok(())
    }

    fn flush(&mut self) {
        let buffer = std::mem::take(&mut self.buffer);
        if buffer.is_empty() {
            return;
        }
        match self.write(&buffer) {
            Ok(()) => self.is_failing = false,
            Err(error) => {
                self.bytes -= buffer.len() as u64;
                let lines = buffer.iter().filter(|byte| **byte == b'\n').count();
                self.record_loss(lines as u64, &error);
            }
        }
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        // The operator may have moved or deleted the file.
        if self.file.is_none() || !self.path.exists() {
            self.open()?;
        }
        let mut file = self.file.take().ok_or(io::ErrorKind::NotFound)?;
        let length = file.metadata()?.len();
        if let Err(error) = file.write_all(lines) {
            // Remove a partial line, which would corrupt the next one.
            let _ = file.set_len(length);
            return Err(error);
        }
        self.file = Some(file);
        Ok(())
    }

    fn record_loss(&mut self, lines: u64, error: &io::Error) {
        if !std::mem::replace(&mut self.is_failing, true) {
            let path = self.path.display();
            tracing::error!("cannot write the audit log {path}, so records are dropped: {error}");
        }
        self.lost_lines += lines;
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}
