//! A blocking client, for programs that do not use async Rust.
//!
//! [`Client`] has the one-call methods of the [async client](crate::Client), and its [`Reader`] and
//! [`Writer`] implement the `std::io` traits. The client's
//! [threads](crate#runtimes-and-threads) renew the session and transfer data between calls.
//!
//! It works on any thread, including in `spawn_blocking`. Like `std::fs`, it blocks the other tasks
//! of a runtime if it is called directly from async code. In a forked child, every call fails with
//! [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported).
//!
//! ```no_run
//! use std::io::{BufRead, BufReader, Write};
//!
//! # fn main() -> std::io::Result<()> {
//! let fs = arustio_client::blocking::connect("127.0.0.1:7411")?;
//! let mut errors = fs.create("/data/errors.log")?;
//! for line in BufReader::new(fs.open("/data/app.log")?).lines() {
//!     let line = line?;
//!     if line.contains("ERROR") {
//!         writeln!(errors, "{line}")?;
//!     }
//! }
//! errors.commit()?;
//! fs.close()?;
//! # Ok(()) }
//! ```

mod handles;
mod wait;

use std::sync::Arc;

use arustio_types::FsPath;
use arustio_types::meta::FileStatus;

pub use self::handles::{ReadDir, Reader, Writer};
use arustio_client_core::error::Result;
use arustio_client_core::fs::{Copied, FileCopyOptions, FileSystem as _};

use self::wait::{ProcessBound, block_on};
use crate::client;
use crate::client::builder::Builder;

/// Connects to the metadata service at `host:port`, like [`connect`](crate::connect).
///
/// # Errors
/// Fails like [`Client::from_builder`].
pub fn connect(address: &str) -> Result<Client> {
    Client::from_builder(Builder::new().addresses(address.split(',')))
}

/// A blocking client of an Arustio cluster. It is cheap to clone, and any number of threads can use
/// it concurrently.
#[derive(Debug, Clone)]
pub struct Client(Arc<ProcessBound<client::Client>>);

/// Defines blocking methods that forward to the async methods of the same names.
macro_rules! forward {
    ($($(#[$doc:meta])* fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        $(#[$doc])*
        ///
        /// # Errors
        #[doc = concat!("Fails like the [async method](crate::Client::", stringify!($name), ").")]
        pub fn $name(&self, $($argument: $type),*) -> Result<$output> {
            self.call(async |client| client.$name($($argument),*).await)
        }
    )*};
}

impl Client {
    /// Connects a client with the settings of `builder`.
    ///
    /// # Errors
    /// Fails like [`Builder::connect`].
    pub fn from_builder(builder: Builder) -> Result<Self> {
        let client = block_on(builder.connect())?;
        Ok(Self(Arc::new(ProcessBound::new(client))))
    }

    /// Runs an operation of the async client, such as a trait method, and waits for its result.
    /// `operation` runs on this thread without a runtime, so it cannot use tokio's timers or sockets.
    ///
    /// # Errors
    /// Returns the operation's error.
    ///
    /// # Examples
    /// ```no_run
    /// use arustio_client::MountControl;
    ///
    /// # fn example(fs: arustio_client::blocking::Client) -> arustio_client::Result<()> {
    /// let mounts = fs.call(async |client| client.mounts().await)?;
    /// # Ok(()) }
    /// ```
    pub fn call<T>(&self, operation: impl AsyncFnOnce(&client::Client) -> Result<T>) -> Result<T> {
        self.0.run(operation)?
    }

    /// Opens a file for reading. The reader is pinned to one version of the file.
    ///
    /// # Errors
    /// Fails like the [async method](crate::Client::open).
    pub fn open(&self, path: impl AsRef<str>) -> Result<Reader> {
        let reader = self.call(async |client| client.open(path).await)?;
        Ok(Reader::new(reader))
    }

    /// Starts writing a file. [`Writer::commit`] makes it visible, and replaces any existing file
    /// atomically.
    ///
    /// # Errors
    /// Fails like the [async method](crate::Client::create).
    pub fn create(&self, path: impl AsRef<str>) -> Result<Writer> {
        let writer = self.call(async |client| client.create(path).await)?;
        Ok(Writer::new(writer))
    }

    /// Copies a file or a symbolic link, with options.
    ///
    /// # Errors
    /// Fails like the [async method](crate::FileSystem::copy_with).
    pub fn copy_with(
        &self,
        from: impl AsRef<str>,
        to: impl AsRef<str>,
        options: FileCopyOptions,
    ) -> Result<Copied> {
        let from = FsPath::new(from.as_ref())?;
        let to = FsPath::new(to.as_ref())?;
        self.call(async |client| client.copy_with(&from, &to, options).await)
    }

    /// Returns an iterator over the entries of a directory, sorted by name.
    ///
    /// # Errors
    /// Fails like the [async method](crate::Client::read_dir).
    pub fn read_dir(&self, path: impl AsRef<str>) -> Result<ReadDir> {
        let entries = self.call(async |client| client.read_dir(path).await)?;
        Ok(ReadDir::new(entries))
    }

    /// Reads many files into memory in batches, and returns one result per path or entry, in order.
    ///
    /// # Errors
    /// The call fails only in a forked child. Each result fails like those
    /// of the [async method](crate::Client::read_many).
    pub fn read_many(
        &self,
        files: impl IntoIterator<Item = impl Into<crate::FileRef>>,
    ) -> Result<Vec<Result<Vec<u8>>>> {
        self.call(async |client| Ok(client.read_many(files).await))
    }

    forward! {
        /// Reads a whole file into memory.
        fn read(path: impl AsRef<str>) -> Vec<u8>;
        /// Reads a whole file into a string.
        fn read_to_string(path: impl AsRef<str>) -> String;
        /// Writes a whole file, replacing any existing one atomically.
        fn write(path: impl AsRef<str>, contents: impl AsRef<[u8]>) -> ();
        /// Returns whether a file, directory or symbolic link exists at `path`.
        fn exists(path: impl AsRef<str>) -> bool;
        /// Returns the status of the file, directory or symbolic link at `path`.
        fn metadata(path: impl AsRef<str>) -> FileStatus;
        /// Creates a directory.
        fn create_dir(path: impl AsRef<str>) -> ();
        /// Creates a directory and any missing parents.
        fn create_dir_all(path: impl AsRef<str>) -> ();
        /// Removes a file or a symbolic link.
        fn remove_file(path: impl AsRef<str>) -> ();
        /// Removes an empty directory.
        fn remove_dir(path: impl AsRef<str>) -> ();
        /// Removes a directory with all of its contents, or a symbolic link.
        fn remove_dir_all(path: impl AsRef<str>) -> ();
        /// Renames a file or directory within one mount, replacing a file at `to`.
        fn rename(from: impl AsRef<str>, to: impl AsRef<str>) -> ();
        /// Copies a file, and returns the number of bytes copied.
        fn copy(from: impl AsRef<str>, to: impl AsRef<str>) -> u64;
        /// Returns the target of a symbolic link.
        fn read_link(path: impl AsRef<str>) -> String;
        /// Creates a symbolic link at `link`.
        fn symlink(target: impl AsRef<str>, link: impl AsRef<str>) -> ();
        /// Returns the user as whom this client is authenticated, and that user's grants.
        fn whoami() -> crate::CallerIdentity;
        /// Shuts down this client and all of its clones.
        fn close() -> ();
    }
}
