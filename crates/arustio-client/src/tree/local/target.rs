//! A local file that is written.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use arustio_types::block::FILE_WRITE_BYTES;
use arustio_types::{ErrorKind, Timestamp};
use bytes::Bytes;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{blocking, local_error};
use crate::error::{FsError, Result};
use crate::tree::place::TreeEntry;

/// What a shell calls the standard output of a command.
const STANDARD_OUTPUT: &str = "/dev/stdout";

/// So many bytes are in the page cache sooner than another thread is woken to put them there.
const AT_ONCE: usize = 256 << 10;

/// Makes a directory with everything above it.
pub(in crate::tree) fn make_directory(path: &Path) -> Result<()> {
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

/// Makes a symbolic link; what has the name, another link included, is replaced with `overwrite`.
pub(in crate::tree) fn make_link(path: &Path, target: &str, overwrite: bool) -> Result<()> {
    let failed = |error| local_error("link", path, &error);
    if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
        make_directory(parent)?;
    }
    if !overwrite {
        return symlink(target, path).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => taken(path),
            _ => failed(error),
        });
    }
    let (temporary, ()) = under_temporary_name(path, |name| symlink(target, name))?;
    fs::rename(&temporary, path).map_err(|error| {
        // Best effort: the other error says more.
        let _ = fs::remove_file(&temporary);
        failed(error)
    })
}

fn taken(path: &Path) -> FsError {
    let message = "the local file exists; use -f to replace it";
    FsError::new(ErrorKind::AlreadyExists, message)
        .during("write")
        .at_text(&path.to_string_lossy())
}

/// A local name that takes the bytes of a file.
#[derive(Debug)]
pub(in crate::tree) enum LocalTarget {
    /// It appears when it is whole.
    File {
        file: LocalFile,
        /// The file that it replaces.
        replaced: Option<Box<Metadata>>,
    },
    /// A pipe or a device, which stays what it is.
    Stream { file: Arc<File>, path: PathBuf },
}

impl LocalTarget {
    /// Looks at what stands there, and begins. A link is followed, unless links are kept: then it is
    /// replaced as a file is.
    pub(in crate::tree) fn create(path: &Path, overwrite: bool, links: bool) -> Result<Self> {
        if path == Path::new(STANDARD_OUTPUT) {
            let output = io::stdout().as_fd().try_clone_to_owned();
            let output = output.map_err(|error| local_error("write", path, &error))?;
            return Ok(Self::stream(output.into(), path));
        }
        let refuse = |kind, message: &str| {
            let error = FsError::new(kind, message).during("write");
            Err(error.at_text(&path.to_string_lossy()))
        };
        let found = match links {
            true => fs::symlink_metadata(path),
            false => fs::metadata(path),
        };
        let found = match found {
            Ok(found) => found,
            Err(_) if path.is_symlink() => {
                let message = "it is a link that leads nowhere; remove it first";
                return refuse(ErrorKind::NotFound, message);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
                    make_directory(parent)?;
                }
                return Ok(Self::File {
                    file: LocalFile::create(path)?,
                    replaced: None,
                });
            }
            Err(error) => return Err(local_error("write", path, &error)),
        };
        if found.is_dir() {
            let message = "a local directory of this name is in the way";
            return refuse(ErrorKind::IsADirectory, message);
        }
        if !found.is_file() && !found.is_symlink() {
            let file = File::options().write(true).open(path);
            let file = file.map_err(|error| local_error("write", path, &error))?;
            return Ok(Self::stream(file, path));
        }
        if !overwrite {
            return Err(taken(path));
        }
        if found.is_symlink() {
            return Ok(Self::File {
                file: LocalFile::create(path)?,
                replaced: None,
            });
        }
        // A link stays, and what it leads to is replaced.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        Ok(Self::File {
            file: LocalFile::create(&path)?,
            replaced: Some(Box::new(found)),
        })
    }

    fn stream(file: File, path: &Path) -> Self {
        Self::Stream {
            file: Arc::new(file),
            path: path.to_owned(),
        }
    }

    /// Appends.
    pub(in crate::tree) async fn write(&mut self, piece: Bytes) -> Result<()> {
        match self {
            Self::File { file, .. } => file.write(piece).await,
            Self::Stream { file, path } => {
                let (file, path) = (Arc::clone(file), path.clone());
                let write = move || {
                    let written = (&*file).write_all(&piece);
                    written.map_err(|error| local_error("write", &path, &error))
                };
                blocking(write).await
            }
        }
    }

    /// Gives a new file the mode and the time of its source; one that is replaced keeps its mode and
    /// its owner.
    pub(in crate::tree) fn publish(self, source: &TreeEntry) -> Result<()> {
        let Self::File { file, replaced } = self else {
            return Ok(());
        };
        let mode = replaced.as_ref().map_or(source.mode, |found| found.mode());
        if let Some(replaced) = replaced {
            // Only root may give files away; everybody else has replaced his own.
            let _ = fchown(&*file.file, Some(replaced.uid()), Some(replaced.gid()));
        }
        let changed = file
            .file
            .set_permissions(Permissions::from_mode(mode & 0o7777))
            .and_then(|()| file.file.set_modified(system_time(source.modified)));
        changed.map_err(|error| file.failed(&error))?;
        file.publish()
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    let distance = Duration::from_millis(time.millis().unsigned_abs());
    let found = match time.millis() < 0 {
        true => SystemTime::UNIX_EPOCH.checked_sub(distance),
        false => SystemTime::UNIX_EPOCH.checked_add(distance),
    };
    found.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// A local file under its temporary name; dropped before it is published, it is removed.
///
/// That happens on the task that drops it, so that nothing stays although the process ends without
/// waiting for the thread that writes.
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
        let (temporary, file) = under_temporary_name(target, |name| options.open(name))?;
        Ok(Self {
            file: Arc::new(file),
            temporary,
            target: target.to_owned(),
            published: false,
        })
    }

    /// Appends.
    pub async fn write(&mut self, piece: Bytes) -> Result<()> {
        if piece.len() <= AT_ONCE {
            return (&*self.file)
                .write_all(&piece)
                .map_err(|error| self.failed(&error));
        }
        self.on_disk(move |mut file| {
            piece
                .chunks(FILE_WRITE_BYTES)
                .try_for_each(|slice| file.write_all(slice))
        })
        .await
    }

    /// Gives it its name; a file that has the name is replaced.
    fn publish(mut self) -> Result<()> {
        let renamed = fs::rename(&self.temporary, &self.target);
        renamed.map_err(|error| self.failed(&error))?;
        self.published = true;
        Ok(())
    }

    /// Makes it durable and gives it its name, unless something has the name meanwhile.
    pub async fn publish_new(mut self) -> Result<()> {
        self.on_disk(|file| file.sync_all()).await?;
        let renamed = rename_new(&self.temporary, &self.target);
        renamed.map_err(|error| self.failed(&error))?;
        self.published = true;
        let folder = self.target.parent();
        let folder = folder.filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new(".")).to_owned();
        self.on_disk(move |_| File::open(folder)?.sync_all()).await
    }

    async fn on_disk(
        &self,
        work: impl FnOnce(&File) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let (file, target) = (Arc::clone(&self.file), self.target.clone());
        blocking(move || work(&file).map_err(|error| local_error("write", &target, &error))).await
    }

    fn failed(&self, error: &io::Error) -> FsError {
        local_error("write", &self.target, error)
    }
}

/// Makes something beside its target, under a name that nothing has.
fn under_temporary_name<T>(
    target: &Path,
    make: impl Fn(&Path) -> io::Result<T>,
) -> Result<(PathBuf, T)> {
    // Others have other process numbers, or another host; and a name that is taken is passed over.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    // Long names would not fit with the mark, so only their head is kept.
    let head: String = name.chars().take(40).collect();
    loop {
        let (process, mark) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let temporary = format!(".{head}.{process}-{mark}.arustio-part");
        let temporary = target.with_file_name(temporary);
        match make(&temporary) {
            Ok(made) => return Ok((temporary, made)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(local_error("write", target, &error)),
        }
    }
}

/// Renames where nothing has the new name.
fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // A file system that cannot refuse: what is there now is all that can be known.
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
            // Best effort: there is nobody left to tell.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::place::TreeKind;

    fn names(folder: &Path) -> usize {
        fs::read_dir(folder).unwrap().count()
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

    async fn half(target: &Path) -> LocalFile {
        let mut local = LocalFile::create(target).unwrap();
        local.write(Bytes::from_static(b"half")).await.unwrap();
        local
    }

    #[tokio::test]
    async fn an_unfinished_file_leaves_nothing_behind() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("f");
        drop(half(&target).await);
        assert_eq!(names(folder.path()), 0);

        let mut local = half(&target).await;
        local.write(Bytes::from_static(b" and half")).await.unwrap();
        local.publish().unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"half and half");
        assert_eq!(names(folder.path()), 1);
    }

    #[tokio::test]
    async fn a_new_file_never_replaces_another_one() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("f");
        let (first, second) = (half(&target).await, half(&target).await);
        first.publish_new().await.unwrap();
        let error = second.publish_new().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert_eq!(names(folder.path()), 1);
    }

    #[tokio::test]
    async fn a_new_file_takes_mode_and_time_and_a_replaced_one_keeps_its_mode() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("f");
        let write = async |path: &Path, mode| {
            let mut local = LocalTarget::create(path, true, false).unwrap();
            local.write(Bytes::from_static(b"bytes")).await.unwrap();
            local.publish(&source(mode)).unwrap();
        };
        write(&target, 0o600).await;
        let found = fs::metadata(&target).unwrap();
        assert_eq!(found.mode() & 0o7777, 0o600);
        assert_eq!(
            (found.mtime(), found.mtime_nsec()),
            (1_000_000, 123_000_000)
        );
        let link = folder.path().join("link");
        symlink("f", &link).unwrap();
        write(&link, 0o755).await;
        assert!(link.is_symlink(), "the link stays");
        assert_eq!(fs::metadata(&target).unwrap().mode() & 0o7777, 0o600);
    }

    #[tokio::test]
    async fn a_temporary_file_is_private_until_it_is_published() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("f");
        let mode = || {
            let entry = fs::read_dir(folder.path()).unwrap().next().unwrap();
            entry.unwrap().metadata().unwrap().mode() & 0o7777
        };
        let mut local = LocalTarget::create(&target, false, false).unwrap();
        local.write(Bytes::from_static(b"secret")).await.unwrap();
        assert_eq!(mode(), 0o600);
        local.publish(&source(0o644)).unwrap();
        assert_eq!(mode(), 0o644);
    }

    #[tokio::test]
    async fn a_device_is_written_into_and_stays() {
        let null = Path::new("/dev/null");
        let mut local = LocalTarget::create(null, true, false).unwrap();
        local.write(Bytes::from_static(b"bytes")).await.unwrap();
        local.publish(&source(0o600)).unwrap();
        assert!(!fs::metadata(null).unwrap().is_file());
    }
}
