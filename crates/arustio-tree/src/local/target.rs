//! Writes local files, directories and symbolic links. A regular file appears atomically when it is
//! complete.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use arustio_client::{FsError, Result};
use arustio_types::block::FILE_WRITE_BYTES;
use arustio_types::{ErrorKind, Timestamp};
use bytes::Bytes;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{blocking, local_error};
use crate::entry::TreeEntry;

/// The path that refers to the process's standard output.
const STANDARD_OUTPUT: &str = "/dev/stdout";

/// The largest write, in bytes, that is done on the calling task. Copying this much into the page
/// cache is faster than waking a blocking thread.
const MAX_INLINE_WRITE_BYTES: usize = 256 << 10;

/// Creates a local directory and any missing parents.
pub(crate) fn create_directory(path: &Path) -> Result<()> {
    // `create_dir_all` recurses once per missing level.
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.is_dir();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    for dir in missing.into_iter().rev() {
        match fs::create_dir(dir) {
            Err(_) if dir.is_dir() => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir != path => {
                return Err(local_error(
                    "create",
                    path,
                    &io::ErrorKind::NotADirectory.into(),
                ));
            }
            created => created.map_err(|error| local_error("create", path, &error))?,
        }
    }
    Ok(())
}

/// Creates a symbolic link at `path`. With `overwrite`, it atomically replaces an existing file or
/// link.
pub(crate) fn create_link(path: &Path, target: &str, overwrite: bool) -> Result<()> {
    let to_error = |error| local_error("link", path, &error);
    if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
        create_directory(parent)?;
    }
    if !overwrite {
        return symlink(target, path).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => already_exists(path),
            _ => to_error(error),
        });
    }
    let (temporary, ()) = create_with_temporary_name(path, |name| symlink(target, name))?;
    fs::rename(&temporary, path).map_err(|error| {
        // The cleanup is best effort; the rename error is the one to report.
        let _ = fs::remove_file(&temporary);
        to_error(error)
    })
}

fn already_exists(path: &Path) -> FsError {
    let message = "the local file already exists; choose another name, or overwrite it \
                   (library: `overwrite`, CLI: -f)";
    FsError::new(ErrorKind::AlreadyExists, message)
        .during("write")
        .at_text(&path.to_string_lossy())
}

/// The local destination of a file copy.
#[derive(Debug)]
pub(crate) enum LocalTarget {
    /// A regular file, which appears atomically when it is published.
    File {
        file: LocalFile,
        /// The metadata of the file that is being replaced, if any.
        replaced: Option<Box<Metadata>>,
    },
    /// A pipe or a device, which is written in place.
    Stream { file: Arc<File>, path: PathBuf },
}

impl LocalTarget {
    /// Opens `path` for writing, and creates missing parent directories. A symbolic link at `path`
    /// is followed, unless `keep_links` is set, in which case it is replaced like a file.
    pub(crate) fn create(path: &Path, overwrite: bool, keep_links: bool) -> Result<Self> {
        if path == Path::new(STANDARD_OUTPUT) {
            let output = io::stdout().as_fd().try_clone_to_owned();
            let output = output.map_err(|error| local_error("write", path, &error))?;
            return Ok(Self::stream(output.into(), path));
        }
        let reject = |kind, message: &str| {
            let error = FsError::new(kind, message).during("write");
            Err(error.at_text(&path.to_string_lossy()))
        };
        let metadata = if keep_links {
            fs::symlink_metadata(path)
        } else {
            fs::metadata(path)
        };
        let metadata = match metadata {
            Ok(metadata) => metadata,
            Err(_) if path.is_symlink() => {
                let message = "it is a dangling symbolic link; remove it first";
                return reject(ErrorKind::NotFound, message);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
                    create_directory(parent)?;
                }
                return Ok(Self::File {
                    file: LocalFile::create(path)?,
                    replaced: None,
                });
            }
            Err(error) => return Err(local_error("write", path, &error)),
        };
        if metadata.is_dir() {
            let message = "a local directory with this name already exists";
            return reject(ErrorKind::IsADirectory, message);
        }
        if !metadata.is_file() && !metadata.is_symlink() {
            let file = File::options().write(true).open(path);
            let file = file.map_err(|error| local_error("write", path, &error))?;
            return Ok(Self::stream(file, path));
        }
        if !overwrite {
            return Err(already_exists(path));
        }
        if metadata.is_symlink() {
            return Ok(Self::File {
                file: LocalFile::create(path)?,
                replaced: None,
            });
        }
        // If `path` is a link, keep it and replace the file that it points to.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        Ok(Self::File {
            file: LocalFile::create(&path)?,
            replaced: Some(Box::new(metadata)),
        })
    }

    fn stream(file: File, path: &Path) -> Self {
        Self::Stream {
            file: Arc::new(file),
            path: path.to_owned(),
        }
    }

    /// Appends `chunk` to the target.
    pub(crate) async fn write(&mut self, chunk: Bytes) -> Result<()> {
        match self {
            Self::File { file, .. } => file.write(chunk).await,
            Self::Stream { file, path } => {
                let file = Arc::clone(file);
                let path = path.clone();
                let write = move || {
                    let written = (&*file).write_all(&chunk);
                    written.map_err(|error| local_error("write", &path, &error))
                };
                blocking(write).await
            }
        }
    }

    /// Renames a finished file to its final path, with the mtime of `source`. A new file also gets
    /// the mode of `source`, while a replaced file keeps its mode and owner.
    pub(crate) fn publish(self, source: &TreeEntry) -> Result<()> {
        let Self::File { file, replaced } = self else {
            return Ok(());
        };
        let mode = replaced
            .as_ref()
            .map_or(source.mode, |metadata| metadata.mode());
        if let Some(replaced) = replaced {
            // Only root can give a file to another user. For other users the error is ignored, and
            // they own the new file.
            let _ = fchown(&*file.file, Some(replaced.uid()), Some(replaced.gid()));
        }
        let changed = file
            .file
            .set_permissions(Permissions::from_mode(mode & 0o7777))
            .and_then(|()| file.file.set_modified(system_time(source.modified)));
        changed.map_err(|error| file.write_error(&error))?;
        file.publish()
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    let offset = Duration::from_millis(time.millis().unsigned_abs());
    let converted = if time.millis() < 0 {
        SystemTime::UNIX_EPOCH.checked_sub(offset)
    } else {
        SystemTime::UNIX_EPOCH.checked_add(offset)
    };
    converted.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// A local file that is written under a temporary name. It is deleted if it is dropped before it is
/// published.
///
/// The deletion happens synchronously on drop, so no temporary file remains even if the process
/// exits without waiting for the writing thread.
#[derive(Debug)]
pub struct LocalFile {
    file: Arc<File>,
    temporary: PathBuf,
    target: PathBuf,
    published: bool,
}

impl LocalFile {
    /// Creates an empty file with mode 0600 next to its target. A copy gets its final mode only when
    /// it is complete, so that private data is never readable by other users.
    pub fn create(target: &Path) -> Result<Self> {
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        let (temporary, file) = create_with_temporary_name(target, |name| options.open(name))?;
        Ok(Self {
            file: Arc::new(file),
            temporary,
            target: target.to_owned(),
            published: false,
        })
    }

    /// Appends `chunk` to the file.
    ///
    /// # Errors
    /// Fails if the local write fails, for example with `NoSpace` if the disk is full.
    pub async fn write(&mut self, chunk: Bytes) -> Result<()> {
        if chunk.len() <= MAX_INLINE_WRITE_BYTES {
            return (&*self.file)
                .write_all(&chunk)
                .map_err(|error| self.write_error(&error));
        }
        self.run_blocking(move |mut file| {
            chunk
                .chunks(FILE_WRITE_BYTES)
                .try_for_each(|slice| file.write_all(slice))
        })
        .await
    }

    /// Renames the file to its target path, replacing any existing file.
    fn publish(mut self) -> Result<()> {
        let renamed = fs::rename(&self.temporary, &self.target);
        renamed.map_err(|error| self.write_error(&error))?;
        self.published = true;
        Ok(())
    }

    /// Flushes the file to disk, renames it to its target path, and flushes the parent directory.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the target path exists, or the error of the failed I/O operation.
    pub async fn publish_new(mut self) -> Result<()> {
        self.run_blocking(|file| file.sync_all()).await?;
        let renamed = rename_new(&self.temporary, &self.target);
        renamed.map_err(|error| self.write_error(&error))?;
        self.published = true;
        let dir = self.target.parent();
        let dir = dir.filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new(".")).to_owned();
        self.run_blocking(move |_| File::open(dir)?.sync_all())
            .await
    }

    async fn run_blocking(
        &self,
        work: impl FnOnce(&File) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let file = Arc::clone(&self.file);
        let target = self.target.clone();
        blocking(move || work(&file).map_err(|error| local_error("write", &target, &error))).await
    }

    fn write_error(&self, error: &io::Error) -> FsError {
        local_error("write", &self.target, error)
    }
}

/// Calls `create` with temporary paths next to `target` until one is unused. Returns that path and
/// the result of `create`.
fn create_with_temporary_name<T>(
    target: &Path,
    create: impl Fn(&Path) -> io::Result<T>,
) -> Result<(PathBuf, T)> {
    // The process ID and this counter make collisions rare, except with other hosts. A name that
    // exists is skipped.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    // Truncate long names so that the suffix still fits.
    let head: String = name.chars().take(40).collect();
    loop {
        let process = std::process::id();
        let counter = NEXT.fetch_add(1, Ordering::Relaxed);
        let temporary = format!(".{head}.{process}-{counter}.arustio-part");
        let temporary = target.with_file_name(temporary);
        match create(&temporary) {
            Ok(created) => return Ok((temporary, created)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(local_error("write", target, &error)),
        }
    }
}

/// Renames `from` to `to`, and fails with `AlreadyExists` if `to` exists.
fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // The file system does not support `RENAME_NOREPLACE`, so fall back to a non-atomic check.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => match to.symlink_metadata() {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(_) => fs::rename(from, to),
        },
        renamed => Ok(renamed?),
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if !self.published {
            // Best effort: `drop` cannot report an error.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::TreeKind;

    fn entry_count(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    fn source(mode: u32) -> TreeEntry {
        TreeEntry {
            path: String::new(),
            kind: TreeKind::File,
            size: 0,
            modified: Timestamp::from_millis(1_000_000_123),
            mode,
            changed: Timestamp::default(),
            mount_point: false,
            followed_link: false,
            target: None,
        }
    }

    async fn partial_file(target: &Path) -> LocalFile {
        let mut local = LocalFile::create(target).unwrap();
        local.write(Bytes::from_static(b"half")).await.unwrap();
        local
    }

    #[tokio::test]
    async fn unpublished_file_is_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("f");
        drop(partial_file(&target).await);
        assert_eq!(entry_count(dir.path()), 0);

        let mut local = partial_file(&target).await;
        local.write(Bytes::from_static(b" and half")).await.unwrap();
        local.publish().unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"half and half");
        assert_eq!(entry_count(dir.path()), 1);
    }

    #[tokio::test]
    async fn publish_new_never_replaces_an_existing_file() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("f");
        let first = partial_file(&target).await;
        let second = partial_file(&target).await;
        first.publish_new().await.unwrap();
        let error = second.publish_new().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert_eq!(entry_count(dir.path()), 1);
    }

    #[tokio::test]
    async fn new_file_gets_source_mode_and_mtime_and_replaced_file_keeps_mode() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("f");
        let write = async |path: &Path, mode| {
            let mut local = LocalTarget::create(path, true, false).unwrap();
            local.write(Bytes::from_static(b"bytes")).await.unwrap();
            local.publish(&source(mode)).unwrap();
        };
        write(&target, 0o600).await;
        let metadata = fs::metadata(&target).unwrap();
        assert_eq!(metadata.mode() & 0o7777, 0o600);
        assert_eq!(
            (metadata.mtime(), metadata.mtime_nsec()),
            (1_000_000, 123_000_000)
        );
        let link = dir.path().join("link");
        symlink("f", &link).unwrap();
        write(&link, 0o755).await;
        assert!(link.is_symlink(), "the link must not be replaced");
        assert_eq!(fs::metadata(&target).unwrap().mode() & 0o7777, 0o600);
    }

    #[tokio::test]
    async fn a_temporary_file_is_private_until_it_is_published() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("f");
        let mode = || {
            let entry = fs::read_dir(dir.path()).unwrap().next().unwrap();
            entry.unwrap().metadata().unwrap().mode() & 0o7777
        };
        let mut local = LocalTarget::create(&target, false, false).unwrap();
        local.write(Bytes::from_static(b"secret")).await.unwrap();
        assert_eq!(mode(), 0o600);
        local.publish(&source(0o644)).unwrap();
        assert_eq!(mode(), 0o644);
    }

    #[tokio::test]
    async fn device_is_written_in_place_and_not_replaced() {
        let null = Path::new("/dev/null");
        let mut local = LocalTarget::create(null, true, false).unwrap();
        local.write(Bytes::from_static(b"bytes")).await.unwrap();
        local.publish(&source(0o600)).unwrap();
        assert!(!fs::metadata(null).unwrap().is_file());
    }
}
