//! Converts file system errors to S3 errors.

use arustio_client::FsError;
pub(crate) use arustio_client::internal::key_order::is_missing;
use arustio_types::ErrorKind;
use s3s::{S3Error, S3ErrorCode};

/// Returns the S3 error for `error`, with the same message. `NotFound` becomes `NoSuchKey`.
///
/// An error that a retry can fix gets a 5xx status, because S3 clients retry only those.
pub(crate) fn from_fs(error: FsError) -> S3Error {
    let code = match error.kind() {
        ErrorKind::NotFound => S3ErrorCode::NoSuchKey,
        ErrorKind::AlreadyExists | ErrorKind::NotADirectory | ErrorKind::IsADirectory => {
            let message = format!(
                "{error} (keys are paths, so a key cannot be both an object and the directory of \
                 other keys)"
            );
            return S3Error::with_message(S3ErrorCode::InvalidRequest, message);
        }
        ErrorKind::NotEmpty => S3ErrorCode::BucketNotEmpty,
        ErrorKind::InvalidPath | ErrorKind::InvalidArgument => S3ErrorCode::InvalidArgument,
        ErrorKind::Unsupported => S3ErrorCode::NotImplemented,
        ErrorKind::ReadOnly | ErrorKind::PermissionDenied => S3ErrorCode::AccessDenied,
        ErrorKind::Unauthenticated => S3ErrorCode::InvalidAccessKeyId,
        ErrorKind::Conflict | ErrorKind::Stale | ErrorKind::Moved => S3ErrorCode::SlowDown,
        ErrorKind::NoSpace | ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Closed => {
            S3ErrorCode::ServiceUnavailable
        }
        // `Corrupt`, `Unknown` and `Internal`. The enum is not exhaustive.
        _ => S3ErrorCode::InternalError,
    };
    S3Error::with_message(code, error.to_string())
}
