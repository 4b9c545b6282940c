//! Converts the client's errors to Python's built-in exceptions.

use std::sync::OnceLock;
use std::thread::{self, ThreadId};

use arustio_client::{ErrorKind, FsError};
use pyo3::exceptions::{PyConnectionError, PyOSError, PySystemExit};
use pyo3::prelude::*;

/// The thread that runs the exit handler, once it has started.
static EXITING_THREAD: OnceLock<ThreadId> = OnceLock::new();

/// Makes the calls of other threads that fail with `Closed` raise `SystemExit` from now on. The
/// exit handler closes the clients that daemon threads use, and those threads must stop silently.
#[pyfunction]
pub(crate) fn begin_exit() {
    EXITING_THREAD.get_or_init(|| thread::current().id());
}

/// Returns the `OSError` subclass for `error`. Its `filename` is `subject` if that is set, and
/// otherwise the path in the error.
pub(crate) fn os_error(error: &FsError, subject: Option<&str>) -> PyErr {
    let errno = match error.kind() {
        ErrorKind::NotFound => libc::ENOENT,
        ErrorKind::AlreadyExists => libc::EEXIST,
        ErrorKind::NotADirectory => libc::ENOTDIR,
        ErrorKind::IsADirectory => libc::EISDIR,
        ErrorKind::NotEmpty => libc::ENOTEMPTY,
        ErrorKind::InvalidPath | ErrorKind::InvalidArgument => libc::EINVAL,
        ErrorKind::Unsupported => libc::ENOTSUP,
        ErrorKind::ReadOnly => libc::EROFS,
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => libc::EACCES,
        ErrorKind::Conflict => libc::EBUSY,
        ErrorKind::Stale | ErrorKind::Moved => libc::ESTALE,
        ErrorKind::NoSpace => libc::ENOSPC,
        ErrorKind::Unavailable => libc::EHOSTUNREACH,
        ErrorKind::Timeout => libc::ETIMEDOUT,
        ErrorKind::Closed => libc::EBADF,
        _ => libc::EIO,
    };
    let filename = subject.or(error.path()).map(str::to_owned);
    let message = match error.path() {
        Some(path) if Some(path) != filename.as_deref() => format!("{path}: {}", error.message()),
        _ => error.message().to_owned(),
    };
    let is_other_thread = |exiting: &ThreadId| *exiting != thread::current().id();
    match errno {
        libc::EBADF if EXITING_THREAD.get().is_some_and(is_other_thread) => {
            PySystemExit::new_err(())
        }
        libc::EHOSTUNREACH => PyConnectionError::new_err((errno, message, filename)),
        // The constructor selects the subclass.
        _ => PyOSError::new_err((errno, message, filename)),
    }
}
