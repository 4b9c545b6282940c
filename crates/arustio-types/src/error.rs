//! Error kinds shared by all Arustio crates.
//!
//! Code should branch on an error's kind; the message is for people. Each kind indicates what the
//! caller should do next. This module has the only table of kinds. gRPC codes, exit codes and errno
//! values are mapped from it by matches that list every kind, which the lint
//! `wildcard_enum_match_arm` checks.

use std::fmt;
use std::str::FromStr;

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $code:literal, exit $exit:literal, $retry:ident;)*) => {
        /// The category of an error, which indicates what the caller should do next. The numeric
        /// codes are stable on the wire.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorKind { $($(#[$doc])* $name,)* }

        impl ErrorKind {
            /// All error kinds, ordered by code.
            pub const ALL: &'static [ErrorKind] = &[$(ErrorKind::$name,)*];

            /// Returns the kind's numeric wire code. Codes are never reused.
            pub const fn code(self) -> u32 {
                match self { $(Self::$name => $code,)* }
            }

            /// Returns the kind with the given wire code, or `None` if the code is unknown.
            pub const fn from_code(code: u32) -> Option<Self> {
                match code { $($code => Some(Self::$name),)* _ => None }
            }

            /// Returns the CLI's exit code for this kind.
            pub const fn exit_code(self) -> u8 {
                match self { $(Self::$name => $exit,)* }
            }

            /// Returns whether an operation that failed with this kind is worth retrying.
            pub const fn advice(self) -> RetryAdvice {
                match self { $(Self::$name => RetryAdvice::$retry,)* }
            }

            /// Returns the kind's name, which the CLI prints as `error[KIND]`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }
        }
    };
}

kinds! {
    /// The file, directory or other resource does not exist.
    NotFound = 1, exit 3, Never;
    /// A file or directory already exists at the path.
    AlreadyExists = 2, exit 4, Never;
    /// The operation requires a directory, but found a file.
    NotADirectory = 3, exit 9, Never;
    /// The operation requires a file, but found a directory.
    IsADirectory = 4, exit 9, Never;
    /// The operation requires an empty directory, but the directory has entries.
    NotEmpty = 5, exit 9, Never;
    /// The path is malformed or too long. Correct the path.
    InvalidPath = 6, exit 2, Never;
    /// An argument is invalid. Correct the call.
    InvalidArgument = 7, exit 2, Never;
    /// The operation is not supported here. The error message suggests an alternative.
    Unsupported = 8, exit 9, Never;
    /// The operation would modify a read-only mount.
    ReadOnly = 9, exit 9, Never;
    /// The caller lacks the permissions that the operation requires.
    PermissionDenied = 10, exit 5, Never;
    /// The caller could not be authenticated. Check the credentials.
    Unauthenticated = 11, exit 5, Never;
    /// The operation conflicts with another client's update. Read the current state before deciding
    /// whether to retry.
    Conflict = 12, exit 6, Never;
    /// The version of the file that was opened no longer exists. Reopen the file.
    Stale = 13, exit 6, Never;
    /// There is not enough space. Free some, or retry later.
    NoSpace = 14, exit 8, Later;
    /// A server or store is temporarily unreachable. Retry with backoff and the same request ID.
    Unavailable = 15, exit 7, Later;
    /// The operation timed out. Retry with backoff and the same request ID.
    Timeout = 16, exit 7, Later;
    /// A copy of the data is corrupt and cannot be trusted. An operator should investigate.
    Corrupt = 17, exit 1, Never;
    /// It could not be determined whether the operation took effect. Check the current state before
    /// retrying.
    Unknown = 18, exit 10, Never;
    /// An internal error, which indicates a bug in Arustio. Please report it.
    Internal = 19, exit 1, Never;
    /// A path no longer resolves to the file or directory ID that the request expected, so nothing
    /// was changed. Resolve the path again.
    Moved = 20, exit 6, Never;
    /// The client has been closed. Connect a new one.
    Closed = 21, exit 1, Never;
}

/// Whether retrying a failed call can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAdvice {
    /// Do not retry: the call will fail again unless something else changes.
    Never,
    /// Retry after a backoff.
    Later,
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for ErrorKind {
    type Err = UnknownKind;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .iter()
            .copied()
            .find(|kind| kind.name() == text)
            .ok_or(UnknownKind)
    }
}

/// The error returned when a string is not the name of an [`ErrorKind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown error kind")]
pub struct UnknownKind;

/// An error that can be classified as an [`ErrorKind`].
///
/// # Contract
/// Implementations use an exhaustive match without a wildcard arm, so that each new variant must be
/// classified explicitly. The kind of a given error value never changes.
pub trait Classify: std::error::Error {
    /// Returns the error's kind, which indicates what the caller should do next.
    fn kind(&self) -> ErrorKind;

    /// Returns whether the failed call is worth retrying. Defaults to the advice for the error's
    /// kind.
    fn advice(&self) -> RetryAdvice {
        self.kind().advice()
    }
}

impl Classify for crate::path::InvalidPath {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidPath
    }
}

/// Returns the innermost error in the source chain of `error`, which is the most specific:
/// "connection refused" rather than "transport error". Returns `error` if it has no source.
pub fn root_cause(mut error: &dyn std::error::Error) -> &dyn std::error::Error {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// What to do about stored data in a format that this release cannot read.
pub const NEWER_FORMAT_ADVICE: &str = "a newer release wrote it; use that release or a later one";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_names_round_trip() {
        for kind in ErrorKind::ALL {
            assert_eq!(ErrorKind::from_code(kind.code()), Some(*kind));
            assert_eq!(kind.name().parse(), Ok(*kind));
            assert_ne!(kind.exit_code(), 0);
        }
        assert_eq!(ErrorKind::from_code(0), None);
    }
}
