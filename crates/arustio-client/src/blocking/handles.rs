//! The open files and directory listings of the blocking client.

use std::io::{self, SeekFrom};
use std::sync::Arc;

use arustio_client_core::error::Result;
use arustio_client_core::fs::{
    Committed, FileReader, FileWriter, SequentialReader, SequentialWriter,
};
use arustio_types::meta::FileStatus;
use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

use super::wait::ProcessBound;
use crate::client;

/// An open file that implements [`io::Read`] and [`io::Seek`], with read-ahead. It returns bytes of
/// a single version of the file.
///
/// The inner error of a failed read is an [`FsError`](crate::FsError).
#[derive(Debug)]
pub struct Reader(ProcessBound<SequentialReader>);

impl Reader {
    pub(super) fn new(file: Box<dyn FileReader>) -> Self {
        Self(ProcessBound::new(file.into_async_read()))
    }

    /// Returns the status of the version that is being read.
    pub fn status(&self) -> Arc<FileStatus> {
        self.0.get().get_ref().status()
    }

    /// Reads up to `length` bytes at byte `offset`, without moving the cursor. The result is shorter
    /// only at the end of the file.
    ///
    /// # Errors
    /// Fails like [`FileReader::read_at`].
    pub fn read_at(&self, offset: u64, length: usize) -> Result<Bytes> {
        self.0
            .run(async |cursor| cursor.get_ref().read_at(offset, length).await)?
    }
}

impl io::Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.run_mut(async |cursor| cursor.read(buffer).await)?
    }
}

impl io::Seek for Reader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.run_mut(async |cursor| cursor.seek(to).await)?
    }
}

/// A file that is being written, with a buffered [`io::Write`].
///
/// Only [`commit`](Self::commit) stores the file; `flush` does not. **Dropping the writer without a
/// commit discards the data.** The inner error of a failed write is an [`FsError`](crate::FsError).
#[derive(Debug)]
#[must_use = "the file is not stored until it is committed"]
pub struct Writer(ProcessBound<SequentialWriter>);

impl Writer {
    pub(super) fn new(file: Box<dyn FileWriter>) -> Self {
        Self(ProcessBound::new(SequentialWriter::new(file)))
    }

    /// Finishes the upload and makes the file visible atomically.
    ///
    /// # Errors
    /// Fails like [`FileWriter::commit`].
    pub fn commit(self) -> Result<Committed> {
        self.0.finish(SequentialWriter::commit)?
    }

    /// Cancels the write, and waits until nothing of it is left in the store.
    ///
    /// # Errors
    /// Fails like [`FileWriter::abort`].
    pub fn abort(self) -> Result<()> {
        self.0.finish(SequentialWriter::abort)?
    }
}

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.run_mut(async |file| file.write(bytes).await)?
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.run_mut(async |file| file.flush().await)?
    }
}

/// An iterator over the entries of a directory. It ends after the first error.
#[derive(Debug)]
pub struct ReadDir(Option<ProcessBound<client::ReadDir>>);

impl ReadDir {
    pub(super) fn new(entries: client::ReadDir) -> Self {
        Self(Some(ProcessBound::new(entries)))
    }
}

impl Iterator for ReadDir {
    type Item = Result<FileStatus>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self
            .0
            .as_mut()?
            .run_mut(client::ReadDir::next_entry)
            .flatten();
        if next.is_err() {
            self.0 = None;
        }
        next.transpose()
    }
}
