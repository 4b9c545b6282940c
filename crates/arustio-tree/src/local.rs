//! The local disk as the source or target of a copy.
//!
//! Copying a file fails if it is modified while it is read, because the copy would mix two
//! versions. A target file is written under a hidden temporary name until it is complete, and that
//! file is deleted if the copy ends early. A special file such as a pipe or `/dev/null` is read to
//! its end or written in place, and is never replaced.

mod root;
mod source;
mod target;
mod walk;

use std::io;
use std::path::{Path, PathBuf};

use arustio_client::{FsError, Result};
use arustio_types::ErrorKind;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

pub use target::LocalFile;

pub(crate) use root::{LocalRoot, mount_id};
pub(crate) use source::LocalSource;
pub(crate) use target::{LocalTarget, create_directory, create_link};
use walk::LocalWalk;

use crate::entry::{Scope, TreeEntry};
use crate::pattern::Filter;

/// The number of entries that the walk thread sends in one batch.
const WALK_BATCH_ENTRIES: usize = 256;
/// The number of batches that the walk thread may queue before it blocks.
const MAX_QUEUED_BATCHES: usize = 4;

/// Converts an I/O error on the local `path` to an [`FsError`] of the matching kind, or `Internal`
/// if there is none. `operation` is a verb such as `read`.
pub fn local_error(operation: &'static str, path: &Path, error: &io::Error) -> FsError {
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
            "the local disk is full; free some space and retry the command".to_owned()
        }
        ErrorKind::PermissionDenied => "permission denied on the local disk".to_owned(),
        ErrorKind::NotADirectory => "a component of the local path is not a directory".to_owned(),
        _ => format!("local I/O error: {error}"),
    };
    FsError::new(kind, message)
        .during(operation)
        .at_text(&path.to_string_lossy())
}

pub(crate) fn not_utf8(path: &Path) -> FsError {
    let message = "its name is not valid UTF-8; rename it first";
    FsError::new(ErrorKind::InvalidPath, message)
        .during("copy")
        .at_text(&path.to_string_lossy())
}

/// Runs blocking disk I/O on tokio's blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.unwrap_or_else(|error| {
        let message = format!("a blocking I/O task panicked or was canceled: {error}");
        Err(FsError::new(ErrorKind::Internal, message))
    })
}

/// Returns the entry for `path` if it is a symbolic link. `/dev/stdin` is a link too, but is never
/// treated as one.
pub(crate) fn link(path: &Path) -> Result<Option<TreeEntry>> {
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_symlink() && path != Path::new(source::STANDARD_INPUT) => {
            let target = Some(link_target(path)?);
            let entry = TreeEntry::from_metadata(String::new(), &metadata);
            Ok(Some(TreeEntry { target, ..entry }))
        }
        // Any error is reported later, when the path is accessed again.
        _ => Ok(None),
    }
}

fn link_target(path: &Path) -> Result<String> {
    let target = std::fs::read_link(path).map_err(|error| local_error("copy", path, &error))?;
    let target = target.into_os_string().into_string();
    target.map_err(|_| {
        let message = "the link's target is not valid UTF-8, which is not supported";
        FsError::new(ErrorKind::InvalidPath, message)
            .during("copy")
            .at_text(&path.to_string_lossy())
    })
}

/// Returns a stream of all entries below the local directory `top`. `scope` determines whether
/// symbolic links are followed; if they are, a link cycle yields an error.
pub(crate) fn walk(
    top: PathBuf,
    scope: Scope,
    filter: Filter,
) -> BoxStream<'static, Result<TreeEntry>> {
    let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_BATCHES);
    // The thread exits when the stream is dropped.
    spawn_blocking(move || {
        let mut entries = LocalWalk::new(top, scope).with_filter(filter);
        loop {
            let batch: Vec<_> = entries.by_ref().take(WALK_BATCH_ENTRIES).collect();
            if batch.is_empty() || sender.blocking_send(batch).is_err() {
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
