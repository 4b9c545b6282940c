//! Errors returned by stores.
//!
//! Callers branch on [`Classify::kind`]. The message is for users and names the store, the key, the
//! number of attempts and the last cause. No variant contains a secret: error text comes from this
//! crate or from the store's response, never from a request.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::user_file::UserFileError;
use arustio_types::{Classify, ErrorKind, RetryAdvice, UfsKey};

/// A `Result` whose error type defaults to [`UfsError`].
pub type Result<T, E = UfsError> = std::result::Result<T, E>;

/// A store and a key in it, displayed as a full URI in error messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyLocation {
    /// The store's scheme, authority and root prefix, such as `s3://bucket/prefix`.
    pub ufs: Arc<str>,
    /// The key relative to the store's root. Empty when the store itself is meant.
    pub key: UfsKey,
}

impl KeyLocation {
    /// Creates the location of `key` in the store whose root URI is `ufs`.
    pub fn new(ufs: &Arc<str>, key: &UfsKey) -> Self {
        Self {
            ufs: Arc::clone(ufs),
            key: key.clone(),
        }
    }
}

impl fmt::Display for KeyLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.as_str();
        match (key.is_empty(), self.ufs.ends_with('/')) {
            (true, _) => write!(f, "{}", self.ufs),
            (false, true) => write!(f, "{}{}", self.ufs, key.escape_debug()),
            (false, false) => write!(f, "{}/{}", self.ufs, key.escape_debug()),
        }
    }
}

/// An error from an operation on a store.
#[derive(Debug, Clone, thiserror::Error)]
pub enum UfsError {
    /// The object does not exist.
    #[error("{at}: no such object")]
    NotFound {
        /// The object that was requested.
        at: KeyLocation,
    },
    /// The store rejected the tags, the encryption or the storage class of an object.
    #[error("{at}: the store rejected the request: {detail}")]
    InvalidAttribute {
        /// The object that was being written.
        at: KeyLocation,
        /// The HTTP status of the store's response.
        status: u16,
        /// The store's error code, such as `InvalidTag`.
        code: Box<str>,
        /// The store's description of the error.
        detail: String,
    },
    /// The store's bucket or root directory does not exist.
    #[error("{ufs}: {what} does not exist; create it first, or correct the URI")]
    RootMissing {
        /// The store's root URI.
        ufs: Arc<str>,
        /// A description of what is missing, such as `the bucket "b"`.
        what: String,
    },
    /// The endpoint responded to a listing with status 404, but not with S3's `NoSuchBucket`.
    #[error(
        "{ufs}: {endpoint} may not be an S3 server: it responded to a listing with 404, but not \
         with NoSuchBucket; check the host, port and path of the endpoint"
    )]
    NotAnS3Endpoint {
        /// The store's root URI.
        ufs: Arc<str>,
        /// The URL of the endpoint.
        endpoint: String,
    },
    /// A create-only write failed because the key already exists.
    #[error("{at}: already exists")]
    AlreadyExists {
        /// The object that already exists.
        at: KeyLocation,
    },
    /// A conditional request failed because the object does not have the required version.
    #[error("{at}: modified concurrently by another writer")]
    Conflict {
        /// The object whose version differs.
        at: KeyLocation,
    },
    /// The version to be read or copied no longer exists.
    #[error("{at}: the requested version no longer exists; the object was replaced or deleted")]
    Stale {
        /// The object that was replaced or deleted.
        at: KeyLocation,
    },
    /// The requested byte range is empty or starts at or beyond the end of the object.
    #[error("{at}: the range {start}..{end} is invalid for an object of {size} bytes")]
    InvalidRange {
        /// The object that was read.
        at: KeyLocation,
        /// Start offset of the requested range, inclusive.
        start: u64,
        /// End offset of the requested range, exclusive.
        end: u64,
        /// The object's size in bytes.
        size: u64,
    },
    /// The store rejected the key or the request as malformed.
    #[error("{at}: {what}")]
    InvalidArgument {
        /// The target of the rejected request.
        at: KeyLocation,
        /// Why the request is invalid.
        what: String,
    },
    /// A mount option or the store's URI is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The store does not support the operation.
    #[error("{at}: {what} is not supported by this store; {instead}")]
    Unsupported {
        /// The target of the unsupported request.
        at: KeyLocation,
        /// The unsupported operation, such as `copying a part`.
        what: &'static str,
        /// A suggested alternative for the user.
        instead: &'static str,
    },
    /// The credentials do not permit the request.
    #[error("{at}: access denied{}{}; check the permissions of the credentials", Needs(.right), Detail(.detail))]
    PermissionDenied {
        /// The target of the denied request.
        at: KeyLocation,
        /// The permission that the request needs, such as `s3:PutObject`. Empty if the store has no
        /// named permissions.
        right: &'static str,
        /// The store's error message.
        detail: String,
    },
    /// The object is in an archive storage class, so its data cannot be read or copied.
    #[error("{at}: the object is archived; restore it with the store's own tools first")]
    Archived {
        /// The archived object.
        at: KeyLocation,
    },
    /// The credentials lack permissions that the mount requires.
    #[error("{ufs}: the credentials lack {rights}{}; {instead}", Detail(.detail))]
    MissingPermissions {
        /// The store's root URI.
        ufs: Arc<str>,
        /// The missing permissions, such as `s3:GetObject and s3:PutObject`.
        rights: String,
        /// The store's error message.
        detail: String,
        /// Advice for the user, including a way to work without the permissions if there is one.
        instead: &'static str,
    },
    /// The credentials are missing, or the store does not accept them.
    #[error("{at}: authentication failed{}; check the credentials", Detail(.detail))]
    Unauthenticated {
        /// The target of the failed request.
        at: KeyLocation,
        /// The store's error message, or why no credentials were found.
        detail: String,
    },
    /// No presigned URL or temporary credential could be obtained for the request.
    #[error("{at}: {what}")]
    NotAuthorized {
        /// The target of the request.
        at: KeyLocation,
        /// The kind of the underlying failure.
        kind: ErrorKind,
        /// Why the request could not be authorized.
        what: String,
    },
    /// The store is full or its quota is exhausted.
    #[error("{at}: no space left{}", Detail(.detail))]
    NoSpace {
        /// The object that could not be written.
        at: KeyLocation,
        /// The store's error message.
        detail: String,
    },
    /// No connection to the store's endpoint could be established.
    #[error("the endpoint {endpoint} {what}")]
    Unreachable {
        /// The target of the failed request.
        at: KeyLocation,
        /// The endpoint's scheme, host and port.
        endpoint: String,
        /// How the connection failed, as a phrase such as `refused the connection`.
        what: String,
    },
    /// No connection could be established through the configured HTTP proxy.
    #[error("cannot reach the endpoint {endpoint}: the proxy {proxy} (set by {variable}) {what}")]
    ProxyUnreachable {
        /// The target of the failed request.
        at: KeyLocation,
        /// The store's scheme, host and port.
        endpoint: String,
        /// The proxy's host and port.
        proxy: String,
        /// The environment variable that configures the proxy.
        variable: &'static str,
        /// How the connection failed, as a phrase such as `refused the connection`.
        what: String,
    },
    /// A transient failure, such as a dropped connection or a server error.
    #[error("{at}: {cause}")]
    Unavailable {
        /// The target of the failed request.
        at: KeyLocation,
        /// A description of the failure.
        cause: String,
        /// Whether the request may still take effect in the store.
        in_doubt: bool,
    },
    /// The multipart upload no longer exists. The whole object has to be written again.
    #[error(
        "{at}: the upload no longer exists: another client or a lifecycle rule of the store \
         aborted it, or a concurrent write discarded its parts; write the file again"
    )]
    UploadGone {
        /// The object that was being uploaded.
        at: KeyLocation,
    },
    /// The object was written or deleted after its multipart upload began. Amazon S3 then rejects
    /// every conditional completion, even if the condition holds.
    #[error("{at}: another writer has changed the object during this upload; write the file again")]
    Overtaken {
        /// The object that was being uploaded.
        at: KeyLocation,
    },
    /// A concurrent write to the object discarded the selected parts. The upload still exists, and
    /// can be completed after its parts have been selected again.
    #[error("{at}: a concurrent write interrupted the completion of the upload; complete it again")]
    PartsDiscarded {
        /// The object that was being uploaded.
        at: KeyLocation,
    },
    /// The store is overloaded or is throttling requests.
    #[error("{at}: the store is busy{}", Detail(.detail))]
    Busy {
        /// The target of the throttled request.
        at: KeyLocation,
        /// Whether the store has blamed the rate of requests, and so is known to be up.
        is_throttled: bool,
        /// The store's error message.
        detail: String,
    },
    /// The store is throttling requests, and has specified when to retry.
    #[error("{at}: the store's rate limit is exceeded{}; retry in {} s", Detail(.detail), .retry_after.as_secs() + 1)]
    RateLimited {
        /// The target of the throttled request.
        at: KeyLocation,
        /// The time until the store accepts requests again.
        retry_after: Duration,
        /// The store's error message.
        detail: String,
    },
    /// The request timed out.
    #[error("{at}: no response within {}", arustio_types::unit::format_duration(*.after))]
    Timeout {
        /// The target of the request that timed out.
        at: KeyLocation,
        /// The timeout that elapsed.
        after: Duration,
        /// Whether the request may still take effect in the store.
        in_doubt: bool,
    },
    /// The request failed and will not be retried any further.
    #[error(
        "{last} ({attempts} {} in {:.1} s){}",
        if *.attempts == 1 { "attempt" } else { "attempts" },
        .elapsed.as_secs_f64(),
        Hint(.last)
    )]
    Exhausted {
        /// Number of attempts, including the first.
        attempts: u32,
        /// How long the request has been failing.
        elapsed: Duration,
        /// The error of the last attempt.
        last: Box<UfsError>,
        /// Whether the retry timeout ended the attempts, rather than the deadline of a mutation.
        timed_out: bool,
        /// Whether one of the attempts may still take effect in the store.
        in_doubt: bool,
    },
    /// The store's response violates the protocol or is inconsistent.
    #[error("{at}: invalid response from the store: {what}")]
    InvalidResponse {
        /// The target of the request.
        at: KeyLocation,
        /// Why the response is invalid.
        what: String,
        /// Whether the request may have taken effect, or may still do so.
        in_doubt: bool,
    },
    /// Any other failure. Retrying does not help.
    #[error("{at}: {what}")]
    Failed {
        /// The target of the failed request.
        at: KeyLocation,
        /// The store's error message.
        what: String,
    },
}

/// Displays as `: <detail>`, or as nothing if the detail is empty.
struct Detail<'a>(&'a String);

impl fmt::Display for Detail<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        write!(f, ": {}", self.0)
    }
}

/// Displays as ` (requires <permission>)`, or as nothing if the permission is unknown.
struct Needs<'a>(&'a str);

impl fmt::Display for Needs<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        write!(f, " (requires {})", self.0)
    }
}

/// Displays a troubleshooting hint if the error is about an unreachable endpoint or proxy.
struct Hint<'a>(&'a UfsError);

impl fmt::Display for Hint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            UfsError::Unreachable { what, .. } | UfsError::ProxyUnreachable { what, .. }
                if what.contains("CaUsedAsEndEntity") =>
            {
                f.write_str(
                    ". The endpoint presents a CA certificate as its own, which is rejected even if \
                     it is trusted. Give the endpoint a certificate with basicConstraints=CA:FALSE, \
                     and set SSL_CERT_FILE to the certificate of its issuer",
                )
            }
            UfsError::Unreachable { what, .. } if what.contains("certificate") => f.write_str(
                ". If a private authority issued the certificate, set SSL_CERT_FILE to its CA certificate",
            ),
            UfsError::Unreachable { endpoint, .. } => { write!(f, ". Is it running? From this machine try: curl {endpoint}")
            }
            UfsError::ProxyUnreachable { variable, .. } => write!(
                f,
                ". Correct {variable}, or add the endpoint's host to NO_PROXY"
            ),
            _ => Ok(()),
        }
    }
}

impl UfsError {
    /// Returns whether the outcome is unknown because the request, or an earlier attempt, got no
    /// usable response. Such a request may still take effect until its deadline.
    pub fn in_doubt(&self) -> bool {
        match self {
            Self::Unavailable { in_doubt, .. }
            | Self::Timeout { in_doubt, .. }
            | Self::Exhausted { in_doubt, .. }
            | Self::InvalidResponse { in_doubt, .. } => *in_doubt,
            _ => false,
        }
    }

    /// Returns whether the same request can succeed later: the store was unreachable, overloaded or
    /// did not respond.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Exhausted { last, .. } => last.is_transient(),
            Self::UploadGone { .. } | Self::PartsDiscarded { .. } => false,
            _ => matches!(self.kind(), ErrorKind::Unavailable | ErrorKind::Timeout),
        }
    }

    /// Returns whether the store has rejected the request because of the rate of requests.
    pub fn is_throttling(&self) -> bool {
        match self {
            Self::Exhausted { last, .. } => last.is_throttling(),
            Self::Busy { is_throttled, .. } => *is_throttled,
            _ => matches!(self, Self::RateLimited { .. }),
        }
    }

    /// Returns whether a transient failure has outlasted the retry timeout. The caller should then
    /// report it instead of retrying.
    pub fn retries_timed_out(&self) -> bool {
        matches!(
            self,
            Self::Exhausted {
                timed_out: true,
                ..
            }
        )
    }

    /// Returns the delay after which the store has requested a retry, if it has.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Exhausted { last, .. } => last.retry_after(),
            Self::RateLimited { retry_after, .. } => Some(*retry_after),
            _ => None,
        }
    }

    /// Returns whether the store no longer has the multipart upload that the request referred to.
    pub fn is_upload_gone(&self) -> bool {
        match self {
            Self::Exhausted { last, .. } => last.is_upload_gone(),
            _ => matches!(self, Self::UploadGone { .. }),
        }
    }

    /// Returns whether another write has made it impossible to complete the multipart upload.
    pub fn is_overtaken(&self) -> bool {
        match self {
            Self::Exhausted { last, .. } => last.is_overtaken(),
            _ => matches!(self, Self::Overtaken { .. }),
        }
    }

    /// Returns the HTTP status and the S3 error code, if the cause is an attribute of the object.
    pub fn s3_error(&self) -> Option<(u16, &str)> {
        match self {
            Self::Exhausted { last, .. } => last.s3_error(),
            Self::InvalidAttribute { status, code, .. } => Some((*status, code)),
            Self::Archived { .. } => Some((403, "InvalidObjectState")),
            _ => None,
        }
    }

    /// Returns whether the bucket or the root directory of the store was not found.
    pub fn is_root_missing(&self) -> bool {
        match self {
            Self::Exhausted { last, .. } => last.is_root_missing(),
            _ => matches!(
                self,
                Self::RootMissing { .. } | Self::NotAnS3Endpoint { .. }
            ),
        }
    }

    /// Returns the target of the failed request, or `None` if the error is about the whole store or
    /// its configuration.
    pub fn location(&self) -> Option<&KeyLocation> {
        match self {
            Self::NotFound { at }
            | Self::AlreadyExists { at }
            | Self::Conflict { at }
            | Self::Stale { at }
            | Self::InvalidRange { at, .. }
            | Self::InvalidArgument { at, .. }
            | Self::InvalidAttribute { at, .. }
            | Self::Unsupported { at, .. }
            | Self::Archived { at }
            | Self::PermissionDenied { at, .. }
            | Self::Unauthenticated { at, .. }
            | Self::NotAuthorized { at, .. }
            | Self::NoSpace { at, .. }
            | Self::Unreachable { at, .. }
            | Self::ProxyUnreachable { at, .. }
            | Self::Unavailable { at, .. }
            | Self::UploadGone { at }
            | Self::Overtaken { at }
            | Self::PartsDiscarded { at }
            | Self::Busy { at, .. }
            | Self::RateLimited { at, .. }
            | Self::Timeout { at, .. }
            | Self::InvalidResponse { at, .. }
            | Self::Failed { at, .. } => Some(at),
            Self::Exhausted { last, .. } => last.location(),
            Self::RootMissing { .. }
            | Self::NotAnS3Endpoint { .. }
            | Self::MissingPermissions { .. }
            | Self::Config(_) => None,
        }
    }
}

impl Classify for UfsError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } | Self::RootMissing { .. } | Self::NotAnS3Endpoint { .. } => {
                ErrorKind::NotFound
            }
            Self::AlreadyExists { .. } => ErrorKind::AlreadyExists,
            Self::Conflict { .. } | Self::Overtaken { .. } => ErrorKind::Conflict,
            Self::Stale { .. } => ErrorKind::Stale,
            Self::InvalidRange { .. }
            | Self::InvalidArgument { .. }
            | Self::InvalidAttribute { .. }
            | Self::Config(_) => ErrorKind::InvalidArgument,
            Self::Unsupported { .. } => ErrorKind::Unsupported,
            Self::PermissionDenied { .. }
            | Self::MissingPermissions { .. }
            | Self::Archived { .. } => ErrorKind::PermissionDenied,
            Self::Unauthenticated { .. } => ErrorKind::Unauthenticated,
            Self::NotAuthorized { kind, .. } => *kind,
            Self::NoSpace { .. } => ErrorKind::NoSpace,
            Self::Unreachable { .. }
            | Self::ProxyUnreachable { .. }
            | Self::Unavailable { .. }
            | Self::UploadGone { .. }
            | Self::PartsDiscarded { .. }
            | Self::RateLimited { .. }
            | Self::Busy { .. } => ErrorKind::Unavailable,
            Self::Timeout { .. } => ErrorKind::Timeout,
            Self::Exhausted { last, .. } => last.kind(),
            Self::InvalidResponse { .. } => ErrorKind::Unavailable,
            Self::Failed { .. } => ErrorKind::Internal,
        }
    }

    fn advice(&self) -> RetryAdvice {
        match self {
            // The store stays full until an operator frees space, and the layers of this crate have
            // already done any retries.
            Self::NoSpace { .. } => RetryAdvice::Never,
            _ => self.kind().advice(),
        }
    }
}

/// An invalid store URI or mount option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The text is not a valid store URI.
    #[error("{uri:?} is not a valid store URI: {reason}")]
    InvalidUri {
        /// The text that failed to parse.
        uri: String,
        /// Why the URI is invalid.
        reason: &'static str,
    },
    /// The URI's scheme is not recognized.
    #[error("unknown scheme {scheme:?}; known schemes are {known}{}", DidYouMean(.nearest))]
    UnknownScheme {
        /// The unrecognized scheme.
        scheme: String,
        /// The known scheme with the closest spelling, if any is close.
        nearest: Option<String>,
        /// A comma-separated list of all known schemes.
        known: String,
    },
    /// The scheme is recognized, but this build has no provider for it.
    #[error(
        "{scheme}:// is not supported by this build; supported schemes are {known}; enable the \
         default features of arustio-client"
    )]
    NotInBuild {
        /// The canonical name of the requested scheme.
        scheme: &'static str,
        /// A comma-separated list of the schemes that this build supports.
        known: String,
    },
    /// The store could only be accessed with this process's own credentials or local files. That is
    /// not allowed, because this process is a service that acts for other clients.
    #[error(
        "{uri} is accessed with each client's own credentials, and this process may not use its \
         own on behalf of other clients; an operator can allow that with identity.allowed_stores"
    )]
    OwnCredentialsNotAllowed {
        /// The store's URI.
        uri: String,
    },
    /// The scheme is deliberately unsupported.
    #[error("the scheme {scheme}:// is not supported: {hint}")]
    RejectedScheme {
        /// The unsupported scheme.
        scheme: String,
        /// Advice on what to use instead.
        hint: &'static str,
    },
    /// The option does not exist for this scheme.
    #[error(
        "unknown option {key:?} for {scheme}:// (valid options: {}){}",
        .valid.join(", "),
        DidYouMean(.nearest)
    )]
    UnknownOption {
        /// The unrecognized option key.
        key: String,
        /// The canonical name of the store's scheme.
        scheme: &'static str,
        /// The keys that a mount of this scheme may set.
        valid: Vec<&'static str>,
        /// The closest known option key, if any is close.
        nearest: Option<String>,
    },
    /// An option has an invalid value. The error never contains a secret value.
    #[error("option {key}: {reason}")]
    InvalidOption {
        /// The option's canonical key.
        key: &'static str,
        /// Why the value is invalid.
        reason: String,
    },
    /// A file with this process's own settings for the store is unusable.
    #[error("{reason}")]
    File {
        /// The name of the file, and the cause.
        reason: String,
    },
    /// An option was given twice, possibly under different aliases, with different values.
    #[error("option {key} was given twice, with different values")]
    ConflictingValues {
        /// The option's canonical key.
        key: &'static str,
    },
}

impl From<UserFileError> for ConfigError {
    fn from(error: UserFileError) -> Self {
        let reason = error.to_string();
        Self::File { reason }
    }
}

impl Classify for ConfigError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidUri { .. }
            | Self::UnknownScheme { .. }
            | Self::UnknownOption { .. }
            | Self::InvalidOption { .. }
            | Self::File { .. }
            | Self::ConflictingValues { .. } => ErrorKind::InvalidArgument,
            Self::OwnCredentialsNotAllowed { .. } => ErrorKind::PermissionDenied,
            Self::NotInBuild { .. } | Self::RejectedScheme { .. } => ErrorKind::Unsupported,
        }
    }
}

/// Displays as `; did you mean "x"?`, or as nothing if there is no suggestion.
struct DidYouMean<'a>(&'a Option<String>);

impl fmt::Display for DidYouMean<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(nearest) => write!(f, "; did you mean {nearest:?}?"),
            None => Ok(()),
        }
    }
}
