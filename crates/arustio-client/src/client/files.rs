//! The one-call methods of [`Client`], which are named as in `tokio::fs`.
//!
//! They are built on the [`FileSystem`] trait. A method that applies to only one kind of entry
//! checks the kind and then sends its request with a guard on the entry's id, so that it cannot
//! affect an entry that replaced the one it checked.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{
    CreateOptions, DeleteOptions, FileCopyOptions, FileReader, FileSystem, FileWriter, FirstRead,
    Freshness, ListOptions, LookupUse, MkdirOptions, OpenOptions, Precondition, RenameOptions,
    StatOptions,
};
use arustio_client_core::runtime::tasks::inline_calls;
use arustio_types::meta::{FileRef, FileStatus};
use arustio_types::{ErrorKind, FsPath};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryStreamExt as _};

use super::{Client, ErrorContext as _};
use crate::read::LinkPolicy;
use crate::read::batch::BatchFile;
use crate::read::reader::read_to_end;

/// The most bytes that `write` copies out of the caller's buffer at a time. It equals the default
/// part size, and keeps a large write from doubling its memory use.
const MAX_COPY_BYTES: usize = 8 << 20;

/// How many times a removal checks an entry that other clients keep replacing before it fails.
const MAX_REMOVE_ATTEMPTS: usize = 16;

/// # One-call methods
///
/// A path is absolute, and can be a `&str`, a `String` or an [`FsPath`]. Unlike in `tokio::fs`,
/// symbolic links are never followed: a link behaves like a small file that contains its target.
///
/// In addition to the errors that it lists, every method fails with `InvalidPath` for a malformed
/// path, `NotADirectory` if an ancestor is a file, `Unavailable` or `Timeout` if the cluster or the
/// store does not respond, and `Closed` after [`close`](Self::close). A change fails with `ReadOnly`
/// in a read-only mount, and with `Unknown` if its outcome could not be determined.
///
/// Every method follows [the rule for cancellation](crate#cancellation).
impl Client {
    /// Reads a whole file into memory. All bytes are from one version of the file.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, `IsADirectory` if it is a directory, `Stale`
    /// if the file is replaced during the read, and `NoSpace` if the memory cannot be allocated.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let image = fs.read("/data/train/0001.jpg").await?;
    /// println!("{} bytes", image.len());
    /// # Ok(()) }
    /// ```
    pub async fn read(&self, path: impl AsRef<str>) -> Result<Vec<u8>> {
        let path = parse(path)?;
        let client = self.clone();
        // As one call, the read switches between threads only once.
        let read = self.query(&path, |_, path| {
            inline_calls(async move {
                let options = OpenOptions::new().first_read(FirstRead::Whole);
                read_to_end(&*client.open_with(&path, options).await?).await
            })
        });
        read.await
    }

    /// Reads many files into memory, and returns one result per path or entry, in order.
    ///
    /// This is much faster than concurrent calls of [`read`](Self::read) for cached files of up to
    /// 256 KiB: every 64 of them take one metadata request and one request to each block node. Other
    /// files are read individually, up to 256 small and 64 large ones at a time. Each file has the
    /// guarantees of `read`, but the files are not a snapshot of one instant.
    ///
    /// An entry, which is a [`FileStatus`] from a listing, needs no metadata request. Like an open
    /// file, it reads the version that was listed, even if the file has since been replaced, renamed
    /// or deleted. Its path is looked up only if those bytes are gone, or if it
    /// [may be a symbolic link](FileStatus::maybe_link).
    ///
    /// # Errors
    /// Each result fails like [`read`](Self::read), without affecting the others.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let paths: Vec<_> = (0..1000).map(|n| format!("/data/train/{n:04}.jpg")).collect();
    /// for (path, image) in paths.iter().zip(fs.read_many(&paths).await) {
    ///     println!("{path}: {} bytes", image?.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn read_many(
        &self,
        files: impl IntoIterator<Item = impl Into<FileRef>>,
    ) -> Vec<Result<Vec<u8>>> {
        let files: Vec<FileRef> = files.into_iter().map(Into::into).collect();
        let mut results = vec![Ok(Vec::new()); files.len()];
        let mut files = self.read_batched(files, LinkPolicy::Keep);
        while let Some((position, contents)) = files.next().await {
            results[position] = contents.map(Vec::from);
        }
        results
    }

    /// Reads files like [`read_many`](Self::read_many), but follows symbolic links, and returns each
    /// file with its position in `files` as soon as its batch is complete. The Python package uses
    /// this to avoid a copy.
    #[doc(hidden)]
    pub fn read_unordered(
        &self,
        files: Vec<FileRef>,
    ) -> BoxStream<'static, (usize, Result<Bytes>)> {
        self.read_batched(files, LinkPolicy::Follow)
    }

    fn read_batched(
        &self,
        files: Vec<FileRef>,
        links: LinkPolicy,
    ) -> BoxStream<'static, (usize, Result<Bytes>)> {
        let mut valid = Vec::new();
        let mut positions = Vec::new();
        let mut invalid = Vec::new();
        for (position, file) in files.into_iter().enumerate() {
            match BatchFile::try_from(file) {
                Ok(file) => {
                    positions.push((position, file.path.clone()));
                    valid.push(file);
                }
                Err(error) => invalid.push((position, Err(error))),
            }
        }
        let batches = Arc::clone(&self.services.read).read_batches(valid, links);
        let files = batches.flat_map(|(start, results)| stream::iter((start..).zip(results)));
        let with_context = move |(index, contents): (usize, Result<Bytes>)| {
            let (position, path) = &positions[index];
            (*position, contents.context("read", path))
        };
        stream::iter(invalid).chain(files.map(with_context)).boxed()
    }

    /// Reads a whole file into a string.
    ///
    /// # Errors
    /// Fails like [`read`](Self::read), and with `InvalidArgument` if the file is not valid UTF-8.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// for label in fs.read_to_string("/data/labels.txt").await?.lines() {
    ///     println!("{label}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn read_to_string(&self, path: impl AsRef<str>) -> Result<String> {
        let path = parse(path)?;
        String::from_utf8(self.read(&path).await?).map_err(|error| {
            let offset = error.utf8_error().valid_up_to();
            let message = format!("invalid UTF-8 at byte {offset}; use `read` for binary data");
            FsError::on(ErrorKind::InvalidArgument, &path, message).during("read")
        })
    }

    /// Writes a whole file, replacing any existing one atomically. The data is in the store when
    /// this returns.
    ///
    /// # Errors
    /// Fails like [`create`](Self::create) and [`FileWriter::commit`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// fs.create_dir_all("/data/runs/7").await?;
    /// fs.write("/data/runs/7/loss.txt", "0.031\n").await?;
    /// # Ok(()) }
    /// ```
    pub async fn write(&self, path: impl AsRef<str>, contents: impl AsRef<[u8]>) -> Result<()> {
        let length = contents.as_ref().len();
        let options = CreateOptions::new()
            .precondition(Precondition::Any)
            .length(length as u64);
        let mut writer = self.create_with(&parse(path)?, options).await?;
        for chunk in contents.as_ref().chunks(MAX_COPY_BYTES) {
            writer.write(Bytes::copy_from_slice(chunk)).await?;
        }
        writer.commit().await.map(drop)
    }

    /// Opens a file for reading. The reader is pinned to one version of the file.
    ///
    /// Use [`FileSystem::open_with`] to pass options, and `into_async_read` to get a
    /// [`SequentialReader`](crate::SequentialReader), which implements the traits of `tokio::io`.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `IsADirectory` if it is a directory.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let file = fs.open("/data/events.parquet").await?;
    /// let footer = file.read_at(file.status().size.saturating_sub(8), 8).await?;
    /// assert!(footer.ends_with(b"PAR1"));
    /// # Ok(()) }
    /// ```
    pub async fn open(&self, path: impl AsRef<str>) -> Result<Box<dyn FileReader>> {
        self.open_with(&parse(path)?, OpenOptions::new()).await
    }

    /// Starts writing a file. [`FileWriter::commit`] makes it visible, and replaces any existing
    /// file atomically. **Dropping the writer without a commit discards the data.**
    ///
    /// Use [`FileSystem::create_with`] to pass options, and `into_async_write` to get a
    /// [`SequentialWriter`](crate::SequentialWriter), which implements `AsyncWrite`.
    ///
    /// # Errors
    /// Returns `NotFound` if the parent directory does not exist, `IsADirectory` if the path is a
    /// directory, and `Conflict` if another writer takes too long to commit the path.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let mut file = fs.create("/data/squares.csv").await?;
    /// for n in 0..1000 {
    ///     file.write(format!("{n},{}\n", n * n).into()).await?;
    /// }
    /// file.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn create(&self, path: impl AsRef<str>) -> Result<Box<dyn FileWriter>> {
        let options = CreateOptions::new().precondition(Precondition::Any);
        self.create_with(&parse(path)?, options).await
    }

    /// Returns whether a file, directory or symbolic link exists at `path`.
    ///
    /// # Errors
    /// Fails if that cannot be determined. A path below a file does not exist, and is not an error.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// if !fs.exists("/data/runs/7/_SUCCESS").await? {
    ///     println!("the run has not finished");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn exists(&self, path: impl AsRef<str>) -> Result<bool> {
        match self.stat(&parse(path)?, StatOptions::new()).await {
            Ok(_) => Ok(true),
            Err(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(false),
                _ => Err(error),
            },
        }
    }

    /// Returns the status of the file, directory or symbolic link at `path`.
    ///
    /// The first call for a small file that another application wrote sends one `GET` request to
    /// the store, to determine whether it is a link. [`FileSystem::stat`] avoids that request.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let status = fs.metadata("/data/model.bin").await?;
    /// println!("{} bytes, directory: {}", status.size, status.is_dir());
    /// # Ok(()) }
    /// ```
    pub async fn metadata(&self, path: impl AsRef<str>) -> Result<FileStatus> {
        let options = StatOptions::new().resolve_link(true).resolve_time(true);
        self.stat(&parse(path)?, options).await
    }

    /// Returns an `entry` of a listing with its time, if it is a directory whose
    /// [time is unknown](FileStatus::time_unknown). [`StatOptions::resolve_time`] describes the cost.
    ///
    /// # Errors
    /// Fails only if the client is closed.
    pub async fn resolve_time(&self, mut entry: FileStatus) -> Result<FileStatus> {
        if !entry.time_unknown {
            return Ok(entry);
        }
        let path = entry.path.clone();
        let resolved = self.query(&path, |it, _| async move {
            it.sync.directory_times.resolve(&mut entry).await;
            Ok(entry)
        });
        resolved.await
    }

    /// Returns the entries of a directory, sorted by name. [`FileSystem::list`] also lists
    /// recursively. The calls of one task can form a [walk](ListOptions::walker).
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `NotADirectory` if it is a file.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// let mut entries = fs.read_dir("/data").await?;
    /// while let Some(entry) = entries.next_entry().await? {
    ///     println!("{} {}", entry.size, entry.path);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn read_dir(&self, path: impl AsRef<str>) -> Result<ReadDir> {
        let path = parse(path)?;
        let mut lookup = StatOptions::new();
        lookup.usage = LookupUse::Listing;
        let status = self.stat(&path, lookup).await;
        let status = status.map_err(|error| error.as_part_of("list"))?;
        if !status.is_dir() {
            let error = FsError::on(ErrorKind::NotADirectory, &path, "it is not a directory");
            return Err(error.during("list"));
        }
        let options = ListOptions::new()
            .guards(vec![status.guard()])
            .walk_in_caller();
        Ok(ReadDir(self.list(&path, options).fuse().boxed()))
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the path exists, and `NotFound` if its parent does not.
    pub async fn create_dir(&self, path: impl AsRef<str>) -> Result<()> {
        self.mkdir(&parse(path)?, MkdirOptions::new()).await?;
        Ok(())
    }

    /// Creates a directory and any missing parents. Succeeds if the directory already exists.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the path is a file.
    pub async fn create_dir_all(&self, path: impl AsRef<str>) -> Result<()> {
        let options = MkdirOptions::new().parents(true).exist_ok(true);
        self.mkdir(&parse(path)?, options).await?;
        Ok(())
    }

    /// Removes a file or a symbolic link. It never removes a directory, even one that concurrently
    /// replaces the file.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, `IsADirectory` if it is a directory, and
    /// `Conflict` if other clients keep replacing it.
    ///
    /// # Examples
    /// ```no_run
    /// use arustio_client::ErrorKind;
    ///
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// match fs.remove_file("/data/runs/7/lock").await {
    ///     Err(error) if error.kind() == ErrorKind::NotFound => println!("it was not locked"),
    ///     removed => removed?,
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn remove_file(&self, path: impl AsRef<str>) -> Result<()> {
        self.remove(&parse(path)?, Removal::File).await
    }

    /// Removes an empty directory. It never removes a file, even one that concurrently replaces the
    /// directory.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, `NotADirectory` if it is a file or a link,
    /// `NotEmpty` if it has entries, and `Conflict` if other clients keep replacing it. Removing a
    /// mount point is rejected.
    pub async fn remove_dir(&self, path: impl AsRef<str>) -> Result<()> {
        self.remove(&parse(path)?, Removal::EmptyDirectory).await
    }

    /// Removes a directory with all of its contents, or a symbolic link. Other clients see the whole
    /// tree disappear atomically.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, `NotADirectory` if it is a regular file, and
    /// `Conflict` if other clients keep replacing it. Removing a mount point, or a tree that
    /// contains one, is rejected.
    pub async fn remove_dir_all(&self, path: impl AsRef<str>) -> Result<()> {
        self.remove(&parse(path)?, Removal::Tree).await
    }

    /// Renames a file or directory atomically within one mount, replacing a file at `to`.
    ///
    /// The objects in the store are moved before this returns, which takes a copy of each object on
    /// S3. [`FileSystem::rename_with`] can move them in the background.
    ///
    /// # Errors
    /// Returns `NotFound` if `from` or the parent of `to` does not exist. Renaming a mount point or
    /// across mounts is rejected.
    ///
    /// Unlike `tokio::fs::rename`, this never replaces a directory, even an empty one. It returns
    /// `AlreadyExists`, or `IsADirectory` if `from` is a file. Call [`remove_dir`](Self::remove_dir)
    /// first; other clients can see that `to` is missing between the two calls.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(fs: arustio_client::Client) -> arustio_client::Result<()> {
    /// fs.rename("/data/out/_temporary", "/data/out/2026-01-15").await?;
    /// # Ok(()) }
    /// ```
    pub async fn rename(&self, from: impl AsRef<str>, to: impl AsRef<str>) -> Result<()> {
        let from = parse(from)?;
        let to = parse(to)?;
        let options = RenameOptions::new().replace(true).keep_parent(true);
        self.rename_with(&from, &to, options).await.map(drop)
    }

    /// Copies a file's contents and permission bits, replacing a file at `to` atomically, and
    /// returns the number of bytes copied. A symbolic link is copied as a link.
    ///
    /// The paths can be in different mounts. See [`copy_with`](FileSystem::copy_with) for details.
    ///
    /// # Errors
    /// Fails like [`copy_with`](FileSystem::copy_with).
    pub async fn copy(&self, from: impl AsRef<str>, to: impl AsRef<str>) -> Result<u64> {
        let from = parse(from)?;
        let to = parse(to)?;
        let mut options = FileCopyOptions::new().precondition(Precondition::Any);
        options.replace_mode = true;
        Ok(self.copy_with(&from, &to, options).await?.status.size)
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `InvalidArgument` if it is not a link.
    pub async fn read_link(&self, path: impl AsRef<str>) -> Result<String> {
        let status = self.metadata(path).await?;
        status.target.ok_or_else(|| {
            let message = "it is not a symbolic link";
            FsError::on(ErrorKind::InvalidArgument, &status.path, message).during("read the link")
        })
    }

    /// Creates a symbolic link at `link`. `target` is stored verbatim and need not exist.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if `link` exists, `NotFound` if its parent does not, and
    /// `InvalidPath` if `target` is empty or longer than 4,095 bytes.
    pub async fn symlink(&self, target: impl AsRef<str>, link: impl AsRef<str>) -> Result<()> {
        let link = parse(link)?;
        let options = CreateOptions::new();
        self.symlink_with(target.as_ref(), &link, options).await?;
        Ok(())
    }

    async fn remove(&self, path: &FsPath, removal: Removal) -> Result<()> {
        let is_tree = removal == Removal::Tree;
        for _ in 0..MAX_REMOVE_ATTEMPTS {
            let status = self.stat(
                path,
                StatOptions::new()
                    .freshness(Freshness::Strict)
                    .resolve_link(is_tree),
            );
            let status = status.await.map_err(|error| error.as_part_of("remove"))?;
            if let Some((kind, message)) = removal.rejects(&status) {
                return Err(FsError::on(kind, path, message).during("remove"));
            }
            let options = DeleteOptions::new()
                .recursive(is_tree)
                .keep_parent(true)
                .guards(vec![status.guard()]);
            match self.delete(path, options).await {
                Err(error) if error.kind() == ErrorKind::Moved => {}
                deleted => return deleted?.check_complete(path),
            }
        }
        let message = "other clients keep replacing it; retry when they have stopped";
        Err(FsError::on(ErrorKind::Conflict, path, message).during("remove"))
    }
}

/// The entries of a directory, as returned by [`Client::read_dir`]. It is also a [`Stream`].
#[derive(derive_more::Debug)]
#[debug("ReadDir {{ .. }}")]
pub struct ReadDir(BoxStream<'static, Result<FileStatus>>);

impl ReadDir {
    /// Returns the next entry, or `None` after the last one or after an error.
    ///
    /// # Errors
    /// Returns `Moved` if the directory is renamed or removed during the listing.
    pub async fn next_entry(&mut self) -> Result<Option<FileStatus>> {
        self.0.try_next().await
    }
}

impl Stream for ReadDir {
    type Item = Result<FileStatus>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

/// What a call may remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removal {
    File,
    EmptyDirectory,
    Tree,
}

impl Removal {
    /// Returns the kind and message of the error if `entry` has the wrong type for this removal.
    fn rejects(self, entry: &FileStatus) -> Option<(ErrorKind, &'static str)> {
        match self {
            Self::File if entry.is_dir() => Some((
                ErrorKind::IsADirectory,
                "it is a directory; use `remove_dir` or `remove_dir_all`",
            )),
            Self::File => None,
            Self::Tree if entry.is_link() => None,
            Self::EmptyDirectory | Self::Tree => (!entry.is_dir()).then_some((
                ErrorKind::NotADirectory,
                "it is not a directory; use `remove_file`",
            )),
        }
    }
}

fn parse(path: impl AsRef<str>) -> Result<FsPath> {
    Ok(FsPath::new(path.as_ref())?)
}
