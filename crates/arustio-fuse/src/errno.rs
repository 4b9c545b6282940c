//! What a program is told of a failure: one number, and a line of the log for people.

use arustio_client::{ErrorKind, FsError};
use rustix::io::Errno;

/// Results of this crate. The number is all that the kernel passes on.
pub(crate) type Result<T, E = Errno> = std::result::Result<T, E>;

/// The number of a kind.
pub(crate) fn of_kind(kind: ErrorKind) -> Errno {
    match kind {
        ErrorKind::NotFound => Errno::NOENT,
        ErrorKind::AlreadyExists => Errno::EXIST,
        ErrorKind::NotADirectory => Errno::NOTDIR,
        ErrorKind::IsADirectory => Errno::ISDIR,
        ErrorKind::NotEmpty => Errno::NOTEMPTY,
        ErrorKind::InvalidPath | ErrorKind::InvalidArgument => Errno::INVAL,
        ErrorKind::Unsupported => Errno::OPNOTSUPP,
        ErrorKind::ReadOnly => Errno::ROFS,
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => Errno::ACCESS,
        ErrorKind::Conflict | ErrorKind::Stale | ErrorKind::Moved => Errno::STALE,
        ErrorKind::NoSpace => Errno::NOSPC,
        ErrorKind::Unavailable
        | ErrorKind::Timeout
        | ErrorKind::Corrupt
        | ErrorKind::Unknown
        | ErrorKind::Internal => Errno::IO,
    }
}

/// The number of a failure. What a program cannot guess from it goes to the log, whole.
pub(crate) fn of(error: &FsError) -> Errno {
    let errno = of_kind(error.kind());
    match error.kind() {
        ErrorKind::NotFound
        | ErrorKind::AlreadyExists
        | ErrorKind::NotADirectory
        | ErrorKind::IsADirectory
        | ErrorKind::NotEmpty
        | ErrorKind::Moved
        | ErrorKind::Stale => tracing::debug!(%error, "refused"),
        ErrorKind::InvalidPath
        | ErrorKind::InvalidArgument
        | ErrorKind::Unsupported
        | ErrorKind::ReadOnly
        | ErrorKind::PermissionDenied
        | ErrorKind::Unauthenticated
        | ErrorKind::Conflict
        | ErrorKind::NoSpace
        | ErrorKind::Unavailable
        | ErrorKind::Timeout
        | ErrorKind::Corrupt
        | ErrorKind::Unknown
        | ErrorKind::Internal => tracing::warn!("{error}"),
    }
    errno
}

/// The number of a failure of the local disk, where drafts lie.
pub(crate) fn of_disk(error: &std::io::Error) -> Errno {
    tracing::warn!(%error, "the folder for drafts");
    Errno::from_io_error(error).unwrap_or(Errno::IO)
}
