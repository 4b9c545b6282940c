//! Builds the gRPC errors that Kubernetes shows to users as events.

use std::fmt::Display;

use arustio_client::{ErrorKind, FsError};
use tonic::{Code, Status};

/// Keeps a message within gRPC's limit for headers, and an event readable.
const MAX_MESSAGE_CHARS: usize = 800;

/// Returns an error whose message is truncated and has its control characters escaped, because it
/// can contain text from users or supervisors.
pub(crate) fn failure(code: Code, message: impl Display) -> Status {
    let mut text = String::new();
    for c in message.to_string().chars().take(MAX_MESSAGE_CHARS) {
        if c.is_control() {
            text.extend(c.escape_default());
        } else {
            text.push(c);
        }
    }
    Status::new(code, text)
}

/// Returns an `InvalidArgument` error.
pub(crate) fn invalid(message: impl Display) -> Status {
    failure(Code::InvalidArgument, message)
}

/// Returns a function that converts a local error during `action`, such as "unmount the volume".
pub(crate) fn cannot<E: Display>(action: &'static str) -> impl Fn(E) -> Status {
    move |error| failure(Code::Internal, format!("cannot {action}: {error}"))
}

/// Converts an error of an operation on the namespace.
pub(crate) fn from_fs(error: FsError) -> Status {
    let code = match error.kind() {
        ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Unknown => Code::Unavailable,
        ErrorKind::PermissionDenied => Code::PermissionDenied,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::NoSpace => Code::ResourceExhausted,
        _ => Code::FailedPrecondition,
    };
    failure(code, error)
}

/// Converts the result of an operation on the namespace, with `None` for a path that is missing.
pub(crate) fn if_exists<T>(result: Result<T, FsError>) -> Result<Option<T>, Status> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(from_fs),
    }
}

/// Converts an error of connecting to the cluster, and adds what to do about it.
pub(crate) fn from_connect(error: FsError) -> Status {
    let status = from_fs(error);
    let advice = match status.code() {
        Code::Unavailable => {
            "cannot reach the metadata servers; check that their pods are ready and that no \
             NetworkPolicy blocks them"
        }
        Code::Unauthenticated => {
            "the token was rejected; put a valid access token in the volume's Secret, or check that \
             the metadata servers accept service account tokens"
        }
        _ => return status,
    };
    failure(status.code(), format!("{advice} ({})", status.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_bounded_and_have_no_control_characters() {
        assert_eq!(invalid("a\n\u{1b}[2Jé").message(), "a\\n\\u{1b}[2Jé");
        let long = invalid("x".repeat(100_000));
        assert_eq!(long.message().len(), MAX_MESSAGE_CHARS);
    }
}
