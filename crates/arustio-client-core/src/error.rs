//! The error type of this crate, which records the operation, its path and the cause of the
//! failure.
//!
//! Programs should match on [`FsError::kind`]; `Display` gives a one-line message for people. The
//! error is a struct rather than an enum because callers never need to distinguish its three
//! sources: the metadata service, the store and the transport. It never contains a secret.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

use arustio_types::meta::{Guard, Rejection};
use arustio_types::text::printable;
use arustio_types::{Classify, ErrorKind, FsPath, InvalidPath};
use arustio_ufs::UfsError;

/// A `Result` whose error type defaults to [`FsError`].
pub type Result<T, E = FsError> = std::result::Result<T, E>;

/// The error of a failed file system operation.
///
/// Use [`kind`](Self::kind) to decide how to handle it. It is cheap to clone, and is displayed as
/// one line, such as `cannot open /data/f: no such file or directory`.
#[derive(Debug, Clone)]
pub struct FsError(Box<Inner>);

#[derive(Debug, Clone)]
struct Inner {
    kind: ErrorKind,
    operation: &'static str,
    path: Option<String>,
    message: String,
    source: Option<Arc<dyn Error + Send + Sync>>,
    busy: bool,
    link_loop: bool,
    /// Whether the change to the namespace was already applied when the operation failed.
    applied: bool,
}

impl FsError {
    /// Creates an error with no path and no operation. Add them with [`at`](Self::at) and
    /// [`during`](Self::during).
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let mut message = message.into();
        if let Cow::Owned(escaped) = printable(&message) {
            message = escaped;
        }
        Self(Box::new(Inner {
            kind,
            operation: "",
            path: None,
            message,
            source: None,
            busy: false,
            link_loop: false,
            applied: false,
        }))
    }

    /// Creates the `Conflict` error for a timed-out wait for a pending operation.
    /// [`is_busy`](Self::is_busy) returns `true` for it.
    pub fn busy(message: impl Into<String>) -> Self {
        let mut error = Self::new(ErrorKind::Conflict, message);
        error.0.busy = true;
        error
    }

    /// Creates the `InvalidPath` error for a path whose symbolic links do not end.
    #[doc(hidden)]
    pub fn link_loop(path: &FsPath) -> Self {
        let message = "too many levels of symbolic links; they probably form a loop";
        let mut error = Self::on(ErrorKind::InvalidPath, path, message);
        error.0.link_loop = true;
        error
    }

    /// Creates an error about `path`.
    pub fn on(kind: ErrorKind, path: &FsPath, message: impl Into<String>) -> Self {
        Self::new(kind, message).at(path)
    }

    /// Converts a rejection by the metadata service, keeping its kind, message and path.
    pub fn from_rejection(rejection: Rejection) -> Self {
        let mut error = Self::new(rejection.kind, rejection.message);
        error.0.path = rejection.path.map(|path| path.to_string());
        error
    }

    /// Wraps `cause` as the error's source, and uses its kind and its `Display` text.
    pub fn caused_by<E: Classify + Send + Sync + 'static>(cause: E) -> Self {
        let mut error = Self::new(cause.kind(), cause.to_string());
        error.0.source = Some(Arc::new(cause));
        error
    }

    /// Converts an error of a mounted store.
    ///
    /// A missing bucket or root directory becomes `Unavailable`. Callers take `NotFound` to mean
    /// that a path was deleted, and would treat the whole store as empty.
    #[doc(hidden)]
    pub fn from_store(cause: UfsError) -> Self {
        let is_root_missing = cause.is_root_missing();
        let mut error = Self::caused_by(cause);
        if is_root_missing {
            error.0.kind = ErrorKind::Unavailable;
        }
        error
    }

    /// Sets the operation, a verb such as `open`, unless the error already has one.
    #[must_use]
    pub fn during(mut self, operation: &'static str) -> Self {
        if self.0.operation.is_empty() {
            self.0.operation = operation;
        }
        self
    }

    /// Replaces the operation, so that the error names what the user requested instead of the
    /// internal step that failed.
    #[must_use]
    pub fn as_part_of(mut self, operation: &'static str) -> Self {
        self.0.operation = operation;
        self
    }

    /// Sets the path, unless the error already has one.
    #[must_use]
    pub fn at(self, path: &FsPath) -> Self {
        self.at_text(path.as_str())
    }

    /// Sets the path to arbitrary text, such as a URI or a local path, unless the error already has
    /// one.
    #[must_use]
    pub fn at_text(mut self, subject: &str) -> Self {
        // Quote an empty subject, which would otherwise be invisible in the message.
        let subject = if subject.is_empty() { "\"\"" } else { subject };
        if self.0.path.is_none() {
            self.0.path = Some(subject.to_owned());
        }
        self
    }

    /// Converts an error from a metadata refresh into `Moved` if a concurrent rename or delete may
    /// have caused it. `guards` are the request's preconditions that certain paths still resolve to
    /// the same files or directories.
    ///
    /// A refresh does not check the guards, so if it finds its directory missing or replaced, a
    /// guard may have been violated. The error is returned unchanged if there are no guards or if
    /// it came from the store.
    #[must_use]
    #[doc(hidden)]
    pub fn unguarded(self, guards: &[Guard]) -> Self {
        let is_about_path = matches!(
            self.kind(),
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::Conflict | ErrorKind::Stale
        );
        if guards.is_empty() || !is_about_path || self.0.source.is_some() {
            return self;
        }
        let message = format!("a directory changed during the request; look it up again ({self})");
        Self::new(ErrorKind::Moved, message)
    }

    /// Returns the kind of the error, which determines how the caller should handle it.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns `true` if the operation timed out while it waited for a pending operation. That
    /// distinguishes this `Conflict` error from one that a failed precondition caused.
    pub fn is_busy(&self) -> bool {
        self.0.busy
    }

    /// Returns `true` if this `InvalidPath` error is caused by a loop of symbolic links.
    pub fn is_link_loop(&self) -> bool {
        self.0.link_loop
    }

    /// Marks an error that occurred after the namespace accepted the change, so that the operation
    /// is not started again.
    #[must_use]
    #[doc(hidden)]
    pub fn after_change_applied(mut self) -> Self {
        self.0.applied = true;
        self
    }

    /// Returns the store's error, if that is the cause.
    #[doc(hidden)]
    pub fn store_error(&self) -> Option<&UfsError> {
        self.source()?.downcast_ref()
    }

    /// Returns the HTTP status and the S3 error code, if the store has rejected a request because of
    /// an object's tags, encryption or storage class.
    #[doc(hidden)]
    pub fn s3_error(&self) -> Option<(u16, &str)> {
        self.store_error()?.s3_error()
    }

    /// Returns whether the client has already retried the store for as long as it should.
    #[doc(hidden)]
    pub fn store_retries_timed_out(&self) -> bool {
        self.store_error().is_some_and(UfsError::retries_timed_out)
    }

    /// Returns whether the store failed temporarily and the failed step can be retried.
    #[doc(hidden)]
    pub fn is_retryable_store_error(&self) -> bool {
        !self.0.applied && self.store_error().is_some_and(UfsError::is_transient)
    }

    /// Returns whether the store has rejected a request because of its rate.
    #[doc(hidden)]
    pub fn is_store_throttling(&self) -> bool {
        self.store_error().is_some_and(UfsError::is_throttling)
    }

    /// Returns the delay after which the store has requested a retry, if it has.
    #[doc(hidden)]
    pub fn store_retry_after(&self) -> Option<std::time::Duration> {
        self.store_error().and_then(UfsError::retry_after)
    }

    /// Returns whether the store no longer has the multipart upload that the request referred to.
    #[doc(hidden)]
    pub fn is_upload_gone(&self) -> bool {
        self.store_error().is_some_and(UfsError::is_upload_gone)
    }

    /// Returns whether another write has made it impossible to complete the multipart upload.
    #[doc(hidden)]
    pub fn is_overtaken(&self) -> bool {
        self.store_error().is_some_and(UfsError::is_overtaken)
    }

    /// Returns whether the store or the metadata service was unreachable or did not respond.
    #[doc(hidden)]
    pub fn is_outage(&self) -> bool {
        matches!(
            self.kind(),
            ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Unknown
        )
    }

    /// Returns the operation that failed, a verb such as `open`, or an empty string if none was
    /// set.
    pub fn operation(&self) -> &'static str {
        self.0.operation
    }

    /// Returns the path or other subject (such as a URI) of the failed operation, if one was set.
    pub fn path(&self) -> Option<&str> {
        self.0.path.as_deref()
    }

    /// Returns the cause of the failure and any suggested fix, without the operation and the path.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns the exit code that the CLI uses for this kind of error.
    pub fn exit_code(&self) -> u8 {
        self.0.kind.exit_code()
    }
}

impl fmt::Display for FsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner {
            operation,
            path,
            message,
            ..
        } = &*self.0;
        match (operation.is_empty(), path.as_deref().map(printable)) {
            (false, Some(path)) => write!(f, "cannot {operation} {path}: {message}"),
            (false, None) => write!(f, "cannot {operation}: {message}"),
            (true, Some(path)) => write!(f, "{path}: {message}"),
            (true, None) => f.write_str(message),
        }
    }
}

impl Error for FsError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        let source: &(dyn Error + Send + Sync) = self.0.source.as_deref()?;
        Some(source)
    }
}

impl Classify for FsError {
    fn kind(&self) -> ErrorKind {
        self.0.kind
    }
}

impl From<InvalidPath> for FsError {
    fn from(error: InvalidPath) -> Self {
        Self::caused_by(error)
    }
}

/// Converts the error to an I/O error of the closest kind, for the `AsyncRead` and `AsyncWrite`
/// adapters. The original is kept as the inner error.
impl From<FsError> for std::io::Error {
    fn from(error: FsError) -> Self {
        use std::io::ErrorKind as Io;
        #[warn(clippy::wildcard_enum_match_arm)]
        let kind = match error.kind() {
            ErrorKind::NotFound => Io::NotFound,
            ErrorKind::AlreadyExists => Io::AlreadyExists,
            ErrorKind::NotADirectory => Io::NotADirectory,
            ErrorKind::IsADirectory => Io::IsADirectory,
            ErrorKind::NotEmpty => Io::DirectoryNotEmpty,
            ErrorKind::InvalidPath | ErrorKind::InvalidArgument => Io::InvalidInput,
            ErrorKind::Unsupported => Io::Unsupported,
            ErrorKind::ReadOnly => Io::ReadOnlyFilesystem,
            ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => Io::PermissionDenied,
            ErrorKind::NoSpace => Io::StorageFull,
            ErrorKind::Timeout => Io::TimedOut,
            ErrorKind::Stale | ErrorKind::Moved => Io::StaleNetworkFileHandle,
            ErrorKind::Corrupt => Io::InvalidData,
            ErrorKind::Closed => Io::NotConnected,
            ErrorKind::Conflict
            | ErrorKind::Unavailable
            | ErrorKind::Unknown
            | ErrorKind::Internal => Io::Other,
            _ => Io::Other,
        };
        std::io::Error::new(kind, error)
    }
}

/// Returns the `NotFound` error for a path that does not exist.
pub fn not_found(path: &FsPath) -> FsError {
    FsError::on(ErrorKind::NotFound, path, "no such file or directory")
}

/// Returns `true` if `error` means that the path does not exist, which includes a file in place of
/// one of its directories.
pub fn is_not_found(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_start_another_line() {
        let path = FsPath::new("/a\nb").unwrap();
        let error = FsError::on(ErrorKind::Conflict, &path, format!("{path} is in use"));
        assert_eq!(error.to_string(), r"/a\nb: /a\nb is in use");
        assert_eq!(error.path(), Some("/a\nb"));
    }

    #[test]
    fn display_shows_operation_path_and_cause_on_one_line() {
        let path = FsPath::new("/data/f").unwrap();
        let error = FsError::on(ErrorKind::NotFound, &path, "no such file or directory")
            .during("open")
            .during("stat");
        assert_eq!(
            error.to_string(),
            "cannot open /data/f: no such file or directory"
        );
        let error = error.as_part_of("load");
        assert_eq!(
            error.to_string(),
            "cannot load /data/f: no such file or directory"
        );
        assert_eq!(error.exit_code(), 3);
        let io: std::io::Error = error.into();
        assert_eq!(io.kind(), std::io::ErrorKind::NotFound);
    }
}
