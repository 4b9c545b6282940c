//! The local disk as one side of a copy.
//!
//! A file that somebody writes to while it is read is refused: its bytes would be those of two
//! versions. A file that is written stands under a hidden temporary name until it is whole; whatever ends
//! the work early drops it, and with it the temporary name. What is no regular file, such as a pipe or
//! `/dev/null`, is read to its end and written into, and never replaced.

mod root;
mod source;
mod target;
mod walk;

use std::io;
use std::path::{Path, PathBuf};

use arustio_types::ErrorKind;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

pub use target::LocalFile;

pub(super) use root::LocalRoot;
pub(super) use source::LocalSource;
pub(super) use target::{LocalTarget, make_directory, make_link};
use walk::LocalWalk;

use super::pattern::Filter;
use super::place::{Scope, TreeEntry};
use crate::error::{FsError, Result};

/// Entries that a walk hands on together.
const TOGETHER: usize = 256;
/// Of these, how many times as many may wait to be taken.
const WAITING: usize = 4;

/// An error of the local file system, on what and during what.
pub fn local_error(verb: &'static str, path: &Path, error: &io::Error) -> FsError {
    use io::ErrorKind as Io;
    let kind = match error.kind() {
        Io::NotFound => ErrorKind::NotFound,
        Io::AlreadyExists => ErrorKind::AlreadyExists,
        Io::PermissionDenied => ErrorKind::PermissionDenied,
        Io::StorageFull | Io::QuotaExceeded => ErrorKind::NoSpace,
        Io::NotADirectory => ErrorKind::NotADirectory,
        Io::IsADirectory => ErrorKind::IsADirectory,
        Io::DirectoryNotEmpty => ErrorKind::NotEmpty,
        Io::ReadOnlyFilesystem => ErrorKind::ReadOnly,
        Io::TimedOut => ErrorKind::Timeout,
        _ => ErrorKind::Internal,
    };
    let message = match kind {
        ErrorKind::NotFound => "no such local file or directory".to_owned(),
        ErrorKind::NoSpace => {
            "the local disk is full; free some space and repeat the command".to_owned()
        }
        ErrorKind::PermissionDenied => "permission denied on the local disk".to_owned(),
        ErrorKind::NotADirectory => "a local file stands where a directory is needed".to_owned(),
        _ => format!("local {error}"),
    };
    FsError::new(kind, message)
        .during(verb)
        .at_text(&path.to_string_lossy())
}

pub(super) fn not_utf8(path: &Path) -> FsError {
    let message = "its name is not valid UTF-8, which names here must be; rename it first";
    FsError::new(ErrorKind::InvalidPath, message)
        .during("copy")
        .at_text(&path.to_string_lossy())
}

/// Runs what may wait for the disk where nobody else waits for it.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.unwrap_or_else(|error| {
        let message = format!("a worker ended early: {error}");
        Err(FsError::new(ErrorKind::Internal, message))
    })
}

/// What stands there if it is a symbolic link. Standard input is one, and never meant as such.
pub(super) fn link(path: &Path) -> Result<Option<TreeEntry>> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.is_symlink() && path != Path::new(source::STANDARD_INPUT) => {
            let target = Some(link_target(path)?);
            let entry = TreeEntry::local(String::new(), &found);
            Ok(Some(TreeEntry { target, ..entry }))
        }
        // Whatever else is the matter shows when it is looked at.
        _ => Ok(None),
    }
}

fn link_target(path: &Path) -> Result<String> {
    let target = std::fs::read_link(path).map_err(|error| local_error("copy", path, &error))?;
    let target = target.into_os_string().into_string();
    target.map_err(|_| {
        let message = "its target is not valid UTF-8, which targets here must be";
        FsError::new(ErrorKind::InvalidPath, message)
            .during("copy")
            .at_text(&path.to_string_lossy())
    })
}

/// Everything below a directory. Links are kept, or followed; then one that leads back is an error.
pub(super) fn walk(
    top: PathBuf,
    scope: Scope,
    filter: Filter,
) -> BoxStream<'static, Result<TreeEntry>> {
    let (sender, mut receiver) = mpsc::channel(WAITING);
    // It ends when nobody takes its entries any more.
    spawn_blocking(move || {
        let mut entries = LocalWalk::new(top, scope).with_filter(filter);
        loop {
            let together: Vec<_> = entries.by_ref().take(TOGETHER).collect();
            if together.is_empty() || sender.blocking_send(together).is_err() {
                return;
            }
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context))
        .flat_map(stream::iter)
        .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_has_its_own_exit_code() {
        let full = io::Error::from(io::ErrorKind::StorageFull);
        let error = local_error("write", Path::new("/x"), &full);
        assert_eq!(error.exit_code(), 8);
    }
}
