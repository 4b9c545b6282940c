//! The error type that is transmitted in a gRPC status.
//!
//! The status code reflects the error kind, for generic gRPC clients, and the status details carry
//! the complete error as an `ErrorDetail`. A status without details comes from the transport, not
//! from an Arustio service. It usually means that the server is unreachable or the response was
//! lost, so it maps to [`ErrorKind::Unavailable`] and the caller retries with the same request ID.

use arustio_types::error::root_cause;
use arustio_types::{Classify, ErrorKind, FsPath};
use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use crate::common::v1::ErrorDetail;

/// An error returned by a remote Arustio service or by the gRPC transport.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{message}")]
pub struct Failure {
    /// The error category, which determines how the caller should react.
    pub kind: ErrorKind,
    /// A one-line, human-readable description. Never contains secrets.
    pub message: String,
    /// The path that the error refers to, if any.
    pub path: Option<FsPath>,
    /// The address of the presumed leader, if the server knows one.
    pub leader: Option<String>,
    /// Whether the server did nothing because it is not the leader. The caller should retry on the
    /// leader or another server.
    pub not_leader: bool,
    /// Whether the service reported that the request is in doubt: it may have been executed, or may
    /// still be.
    pub undecided: bool,
    /// Whether the caller has too much in flight. It should retry on the same server after a backoff.
    pub overloaded: bool,
    /// Whether an Arustio service produced this error. If `false`, the transport did, and the
    /// request may or may not have been executed.
    pub from_service: bool,
}

impl Failure {
    /// Creates an error that originates from an Arustio service.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            path: None,
            leader: None,
            not_leader: false,
            undecided: false,
            overloaded: false,
            from_service: true,
        }
    }

    /// Creates a failure with the kind and message of `error`.
    pub fn of<E: Classify>(error: &E) -> Self {
        Self::new(error.kind(), error.to_string())
    }

    /// Sets the path that the error refers to.
    #[must_use]
    pub fn on(mut self, path: &FsPath) -> Self {
        self.path = Some(path.clone());
        self
    }

    /// Marks the request as not executed because this server is not the leader, and sets the
    /// presumed leader's address.
    #[must_use]
    pub fn not_leader(mut self, address: Option<String>) -> Self {
        self.not_leader = true;
        self.leader = address;
        self
    }

    /// Marks the caller as having too much in flight.
    #[must_use]
    pub fn overloaded(mut self) -> Self {
        self.overloaded = true;
        self
    }

    /// Marks the request as in doubt: it may have been executed, or may still be.
    #[must_use]
    pub fn undecided(mut self) -> Self {
        self.undecided = true;
        self
    }
}

impl std::error::Error for Failure {}

impl Classify for Failure {
    fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let detail = ErrorDetail {
            kind: failure.kind.code(),
            message: failure.message.clone(),
            path: failure
                .path
                .map(|path| path.as_str().to_owned())
                .unwrap_or_default(),
            leader: failure.leader.unwrap_or_default(),
            not_leader: failure.not_leader,
            undecided: failure.undecided,
            overloaded: failure.overloaded,
        };
        let details = Bytes::from(detail.encode_to_vec());
        Status::with_details(code(failure.kind), failure.message, details)
    }
}

impl From<&Status> for Failure {
    fn from(status: &Status) -> Self {
        let detail = ErrorDetail::decode(status.details()).ok();
        let known = detail.and_then(|detail| Some((ErrorKind::from_code(detail.kind)?, detail)));
        match known {
            Some((kind, detail)) => Self {
                kind,
                message: detail.message,
                path: FsPath::new(&detail.path).ok(),
                leader: Some(detail.leader).filter(|leader| !leader.is_empty()),
                not_leader: detail.not_leader,
                undecided: detail.undecided,
                overloaded: detail.overloaded,
                from_service: true,
            },
            None => Self {
                from_service: false,
                ..Self::new(transport_kind(status.code()), transport_message(status))
            },
        }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::from(&status)
    }
}

/// Returns the gRPC status code for an error kind.
#[warn(clippy::wildcard_enum_match_arm)]
pub fn code(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::AlreadyExists => Code::AlreadyExists,
        ErrorKind::NotADirectory => Code::FailedPrecondition,
        ErrorKind::IsADirectory => Code::FailedPrecondition,
        ErrorKind::NotEmpty => Code::FailedPrecondition,
        ErrorKind::InvalidPath => Code::InvalidArgument,
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::Unsupported => Code::Unimplemented,
        ErrorKind::ReadOnly => Code::FailedPrecondition,
        ErrorKind::PermissionDenied => Code::PermissionDenied,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::Conflict => Code::Aborted,
        ErrorKind::Stale => Code::Aborted,
        ErrorKind::Moved => Code::Aborted,
        ErrorKind::NoSpace => Code::ResourceExhausted,
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Timeout => Code::DeadlineExceeded,
        ErrorKind::Corrupt => Code::DataLoss,
        ErrorKind::Unknown => Code::Unknown,
        ErrorKind::Internal => Code::Internal,
        ErrorKind::Closed => Code::FailedPrecondition,
        _ => Code::Unknown,
    }
}

/// Returns the error kind for a gRPC status that did not come from an Arustio service.
fn transport_kind(code: Code) -> ErrorKind {
    match code {
        Code::Ok | Code::Cancelled | Code::Unknown | Code::Internal | Code::Unavailable => {
            ErrorKind::Unavailable
        }
        Code::Aborted | Code::ResourceExhausted => ErrorKind::Unavailable,
        Code::DeadlineExceeded => ErrorKind::Timeout,
        Code::Unimplemented => ErrorKind::Unsupported,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            ErrorKind::InvalidArgument
        }
        Code::NotFound => ErrorKind::NotFound,
        Code::AlreadyExists => ErrorKind::AlreadyExists,
        Code::PermissionDenied => ErrorKind::PermissionDenied,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::DataLoss => ErrorKind::Corrupt,
    }
}

/// Returns the most specific description of a transport failure.
fn transport_message(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => root_cause(source).to_string(),
        None => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_round_trips_through_a_status() {
        for kind in ErrorKind::ALL {
            let failure = Failure {
                leader: Some("host:7411".to_owned()),
                ..Failure::new(*kind, "what stood in the way").on(&FsPath::new("/a/b").unwrap())
            };
            let status = Status::from(failure.clone());
            assert_eq!(status.code(), code(*kind));
            assert_eq!(Failure::from(&status), failure);
        }
    }

    #[test]
    fn leader_hint_round_trips_through_a_status() {
        let leader = Some("host:7411".to_owned());
        let failure = Failure::new(ErrorKind::Unavailable, "another server leads")
            .not_leader(leader)
            .undecided();
        let decoded = Failure::from(&Status::from(failure.clone()));
        assert!(decoded.not_leader && decoded.undecided);
        assert_eq!(decoded, failure);
    }

    #[test]
    fn transport_status_is_distinguished_from_a_service_error() {
        let failure = Failure::from(&Status::new(Code::Unknown, "transport error"));
        assert_eq!(failure.kind, ErrorKind::Unavailable);
        assert!(!failure.from_service);
        let failure = Failure::from(&Status::deadline_exceeded("late"));
        assert_eq!(failure.kind, ErrorKind::Timeout);
    }
}
