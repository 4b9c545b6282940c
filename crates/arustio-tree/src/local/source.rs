//! Reads a local file sequentially and detects concurrent modification.

use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use arustio_client::{FsError, Result};
use arustio_types::ErrorKind;
use bytes::Bytes;

use super::{blocking, local_error};
use crate::entry::{TreeEntry, TreeKind};

/// The maximum size of one read, in bytes.
const READ_CHUNK_BYTES: usize = 1 << 20;
/// The path that refers to the process's standard input.
pub(super) const STANDARD_INPUT: &str = "/dev/stdin";

/// The identity, size and mtime of a file, which are compared to detect that it was modified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileFingerprint {
    file: (u64, u64),
    size: u64,
    modified: (i64, i64),
}

impl FileFingerprint {
    fn from_metadata(metadata: &Metadata) -> Self {
        Self {
            file: (metadata.dev(), metadata.ino()),
            size: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        }
    }
}

/// The open file and read progress. It is moved to a blocking thread for each read.
#[derive(Debug)]
struct ReadState {
    path: PathBuf,
    file: File,
    entry: TreeEntry,
    fingerprint: FileFingerprint,
    read: u64,
    ended: bool,
}

/// A local file being read.
#[derive(Debug)]
pub(crate) struct LocalSource {
    state: Option<ReadState>,
    first: Option<Bytes>,
    entry: TreeEntry,
}

impl LocalSource {
    /// Opens a file and reads its first chunk.
    pub(crate) async fn open(path: PathBuf) -> Result<Self> {
        let (state, first) = blocking(move || {
            let to_error = |error| local_error("read", &path, &error);
            let file = open(&path).map_err(to_error)?;
            let metadata = file.metadata().map_err(to_error)?;
            let mut state = ReadState {
                entry: TreeEntry::from_metadata(String::new(), &metadata),
                fingerprint: FileFingerprint::from_metadata(&metadata),
                file,
                read: 0,
                ended: false,
                path,
            };
            let first = state.next()?;
            Ok((state, first))
        })
        .await?;
        Ok(Self {
            entry: state.entry.clone(),
            state: Some(state),
            first,
        })
    }

    /// Returns the file's metadata as of when it was opened.
    pub(crate) fn entry(&self) -> &TreeEntry {
        &self.entry
    }

    /// Returns the next chunk, or `None` at the end of the file. The final read fails with
    /// `Conflict` if the file has changed since it was opened.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        let Some(mut state) = self.state.take().filter(|state| !state.ended) else {
            return Ok(None);
        };
        let (state, next) = blocking(move || {
            let next = state.next()?;
            Ok((state, next))
        })
        .await?;
        self.state = Some(state);
        Ok(next)
    }
}

/// Opens a file. For standard input it duplicates the descriptor, so that reading continues at the
/// current offset.
fn open(path: &Path) -> io::Result<File> {
    if path == Path::new(STANDARD_INPUT) {
        return Ok(io::stdin().as_fd().try_clone_to_owned()?.into());
    }
    File::open(path)
}

impl ReadState {
    fn next(&mut self) -> Result<Option<Bytes>> {
        let to_error = |error| local_error("read", &self.path, &error);
        let expected = usize::try_from(self.fingerprint.size.saturating_sub(self.read));
        // One spare byte of capacity allows detecting the end of the file without another read.
        let capacity = expected
            .unwrap_or(READ_CHUNK_BYTES)
            .saturating_add(1)
            .min(READ_CHUNK_BYTES);
        let mut chunk = Vec::with_capacity(capacity);
        let read = (&self.file)
            .take(READ_CHUNK_BYTES as u64)
            .read_to_end(&mut chunk);
        self.read += read.map_err(to_error)? as u64;
        if chunk.len() < READ_CHUNK_BYTES {
            self.ended = true;
            self.check_unchanged()?;
        }
        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }

    /// Fails with `Conflict` if the file was modified or replaced while it was read, so that a copy
    /// never mixes two versions.
    fn check_unchanged(&self) -> Result<()> {
        if self.entry.kind != TreeKind::File {
            return Ok(());
        }
        let to_error = |error| local_error("read", &self.path, &error);
        let current = FileFingerprint::from_metadata(&self.file.metadata().map_err(to_error)?);
        let same = current == self.fingerprint && self.read == self.fingerprint.size;
        // A file that was only deleted has still been read in its final version. It is an error
        // only if another file has taken its path.
        let replaced = std::fs::metadata(&self.path).is_ok_and(|metadata| {
            metadata.is_file()
                && FileFingerprint::from_metadata(&metadata).file != self.fingerprint.file
        });
        if same && !replaced {
            return Ok(());
        }
        let message = "it was modified while it was being read, so nothing was written; copy it \
                       again when it is complete";
        Err(FsError::new(ErrorKind::Conflict, message)
            .during("copy")
            .at_text(&self.path.to_string_lossy()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    async fn read_remaining(source: &mut LocalSource) -> Result<usize> {
        let mut read = 0;
        while let Some(chunk) = source.next().await? {
            read += chunk.len();
        }
        Ok(read)
    }

    #[tokio::test]
    async fn file_modified_during_read_fails_with_conflict_and_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let full = vec![7; 3 * READ_CHUNK_BYTES];
        type Change = fn(&Path);
        let changes: [(&str, Change); 4] = [
            ("grows", |path| {
                let mut file = File::options().append(true).open(path).unwrap();
                file.write_all(b"more").unwrap();
            }),
            ("shrinks", |path| {
                File::options()
                    .write(true)
                    .open(path)
                    .unwrap()
                    .set_len(9)
                    .unwrap();
            }),
            ("is replaced", |path| {
                let other = path.with_extension("new");
                std::fs::write(&other, vec![8; 3 * READ_CHUNK_BYTES]).unwrap();
                std::fs::rename(other, path).unwrap();
            }),
            ("is gone", |path| std::fs::remove_file(path).unwrap()),
        ];
        for (case, change) in changes {
            std::fs::write(&path, &full).unwrap();
            let mut source = LocalSource::open(path.clone()).await.unwrap();
            change(&path);
            let read = read_remaining(&mut source).await;
            if case == "is gone" {
                assert_eq!(read.unwrap(), full.len());
                continue;
            }
            let error = read.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Conflict, "{case}");
            assert_eq!(error.path(), path.to_str(), "{case}");
        }
    }

    #[tokio::test]
    async fn sizes_near_the_chunk_boundary_are_read_completely() {
        let dir = tempfile::tempdir().unwrap();
        for size in [
            0,
            1,
            READ_CHUNK_BYTES - 1,
            READ_CHUNK_BYTES,
            READ_CHUNK_BYTES + 1,
            2 * READ_CHUNK_BYTES,
        ] {
            let path = dir.path().join(size.to_string());
            std::fs::write(&path, vec![1; size]).unwrap();
            let mut source = LocalSource::open(path).await.unwrap();
            assert_eq!(read_remaining(&mut source).await.unwrap(), size);
        }
    }
}
