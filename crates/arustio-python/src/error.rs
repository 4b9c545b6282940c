//! Converts the client's errors to Python's built-in exceptions.

use std::sync::OnceLock;
use std::thread::{self, ThreadId};

use arustio_client::{ErrorKind, FsError};
use pyo3::exceptions::{PyConnectionError, PyOSError, PySystemExit};
use pyo3::prelude::*;

/// Python's equivalents of the advice that errors give to callers of the library and of the CLI.
const PYTHON_ADVICE: [(&str, &str); 5] = [
    (
        "`create_dir_all`, CLI: mkdir --parents",
        "pass parents=True",
    ),
    ("`create_dir_all`, CLI: --parents", "pass exist_ok=True"),
    ("`remove_dir_all`, CLI: --recursive", "pass recursive=True"),
    ("`readonly`, CLI: --read-only", "pass read_only=True"),
    (
        "`Precondition::Any`, CLI: --force",
        "pass overwrite=True, or open it with the mode \"w\"",
    ),
];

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
        ErrorKind::InvalidPath if error.is_link_loop() => libc::ELOOP,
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
    let message = with_python_advice(&message);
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

/// Replaces the advice for Rust callers in `message` with Python's, or else with the CLI's.
fn with_python_advice(message: &str) -> String {
    let replace = || {
        let (before, rest) = message.rsplit_once("(library: ")?;
        let (advice, after) = rest.split_once(')')?;
        let advice = match PYTHON_ADVICE.iter().find(|(known, _)| *known == advice) {
            Some((_, python)) => python,
            None => advice.split_once(", ")?.1,
        };
        Some(format!("{before}({advice}){after}"))
    };
    replace().unwrap_or_else(|| message.to_owned())
}
