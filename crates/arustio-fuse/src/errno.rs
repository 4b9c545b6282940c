//! Conversion of errors to the error numbers that the kernel passes to applications.

use arustio_client::{ErrorKind, FsError};
use rustix::io::Errno;

/// The result of a FUSE operation.
pub(crate) type Result<T, E = Errno> = std::result::Result<T, E>;

/// Returns the error number for `error`.
#[warn(clippy::wildcard_enum_match_arm)]
pub(crate) fn number(error: &FsError) -> Errno {
    if error.is_busy() {
        return Errno::BUSY;
    }
    match error.kind() {
        ErrorKind::NotFound => Errno::NOENT,
        ErrorKind::AlreadyExists => Errno::EXIST,
        ErrorKind::NotADirectory => Errno::NOTDIR,
        ErrorKind::IsADirectory => Errno::ISDIR,
        ErrorKind::NotEmpty => Errno::NOTEMPTY,
        // Names are validated when they arrive, which leaves the length of the whole path.
        ErrorKind::InvalidPath => Errno::NAMETOOLONG,
        ErrorKind::InvalidArgument => Errno::INVAL,
        ErrorKind::Unsupported => Errno::OPNOTSUPP,
        ErrorKind::ReadOnly => Errno::ROFS,
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => Errno::ACCESS,
        ErrorKind::Conflict | ErrorKind::Stale | ErrorKind::Moved => Errno::STALE,
        ErrorKind::NoSpace => Errno::NOSPC,
        ErrorKind::Unavailable
        | ErrorKind::Timeout
        | ErrorKind::Corrupt
        | ErrorKind::Unknown
        | ErrorKind::Closed
        | ErrorKind::Internal => Errno::IO,
        _ => Errno::IO,
    }
}

/// Logs `error` and returns its number. Errors that are part of normal operation, such as a missing
/// file, are logged at debug level.
pub(crate) fn log(error: FsError) -> Errno {
    let is_routine = matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::AlreadyExists
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::NotEmpty
            | ErrorKind::Stale
            | ErrorKind::Moved
    );
    if is_routine {
        tracing::debug!(%error, "request rejected")
    } else {
        tracing::warn!("{error}")
    }
    number(&error)
}

/// Converts an error of the local disk.
pub(crate) fn disk_error(error: std::io::Error) -> FsError {
    let kind = match Errno::from_io_error(&error) {
        Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) => ErrorKind::NoSpace,
        _ => ErrorKind::Internal,
    };
    let message = format!("I/O error in the cache directory: {error}; check `-o cache_dir`");
    FsError::new(kind, message)
}

/// Returns the error for a cache directory that has no space left.
pub(crate) fn disk_full() -> FsError {
    let message = "the cache directory is full; free up disk space, delete the files that it \
                   retains, or raise `-o cache_size`";
    FsError::new(ErrorKind::NoSpace, message)
}
