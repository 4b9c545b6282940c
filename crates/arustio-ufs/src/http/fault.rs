//! Classification of failed HTTP requests.
//!
//! A [`Fault`] describes a failure independently of the request and is extracted from an error's
//! source chain. A [`RequestContext`] describes the request. Together they determine the
//! [`UfsError`].

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::error::root_cause;
use arustio_types::{ErrorKind, UfsKey};
use http::{HeaderMap, HeaderValue};
use object_store::client::{HttpError, HttpErrorKind};

use super::transfer::stall_duration;
use crate::error::{KeyLocation, UfsError};
use crate::ufs::WriteMode;

/// Maximum number of characters from a store's response that are quoted in an error message.
const MAX_MESSAGE_CHARS: usize = 300;
/// The error code for a body that does not match its checksum.
pub(crate) const BAD_DIGEST: &str = "BadDigest";

/// Returns whether an error code means that a request's body does not match its checksum.
pub(crate) fn is_checksum_mismatch(code: &str) -> bool {
    matches!(
        code,
        BAD_DIGEST
            | "InvalidDigest"
            | "XAmzContentChecksumMismatch"
            | "Md5Mismatch"
            | "XAmzContentSHA256Mismatch"
    )
}

/// Returns the error for a part whose checksum in the store's response is not that of its data.
pub(crate) fn corrupted_part(at: KeyLocation) -> UfsError {
    let cause = "a part was corrupted in transit; send it again, and check the proxies, the network \
                 and the memory of this host";
    UfsError::Unavailable {
        at,
        cause: cause.to_owned(),
        in_doubt: false,
    }
}

/// Returns whether an S3 error code is about an object's tags, storage class or KMS key. MinIO reports
/// an unknown key with status 404, which does not mean that the object is missing.
fn is_about_attribute(code: &str) -> bool {
    let is_kms = code.starts_with("KMS.") || code.starts_with("kms:");
    matches!(
        code,
        "InvalidTag" | "InvalidStorageClass" | "InvalidEncryptionAlgorithmError"
    ) || (is_kms && !is_throttling(code))
}

/// Returns whether an error code blames the rate of requests. KMS reports that with status 400.
fn is_throttling(code: &str) -> bool {
    matches!(
        code,
        "SlowDown" | "RequestLimitExceeded" | "TooManyRequests"
    ) || code.contains("Throttling")
}

/// An error response from a store: the HTTP status and the details reported with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
#[error("{status} {code} {message}")]
pub(crate) struct ErrorResponse {
    /// The HTTP status code.
    pub(crate) status: u16,
    /// The store's error code, such as `NoSuchKey`. Empty if the response has none.
    pub(crate) code: String,
    /// The store's error message.
    pub(crate) message: String,
    /// The object's size in bytes, as reported when a range is not satisfiable, or the number of
    /// bytes that an incomplete resumable upload has.
    pub(crate) size: Option<u64>,
    /// The bucket's actual region, if the response reports it.
    pub(crate) region: Option<String>,
    /// The permission that the failed request requires, such as `s3:GetObject`.
    pub(crate) permission: &'static str,
    /// How long the store specified to wait before the next request, in seconds.
    pub(crate) retry_after_seconds: Option<u16>,
    /// The ID by which the store's operator can find the request. It is boxed to keep errors small.
    pub(crate) request_id: Option<Box<HeaderValue>>,
}

/// Returns the request ID in the response headers of S3, Azure, GCS, R2 or the Hub.
pub(crate) fn request_id(headers: &HeaderMap) -> Option<Box<HeaderValue>> {
    let names = [
        "x-amz-request-id",
        "x-ms-request-id",
        "x-guploader-uploadid",
        "x-request-id",
        "cf-ray",
    ];
    let id = names.into_iter().find_map(|name| headers.get(name));
    id.cloned().map(Box::new)
}

/// The way in which an HTTP request to a store failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The store returned an error response.
    Rejected(ErrorResponse),
    /// No connection could be established, so nothing was sent.
    Unreachable(String),
    /// The connection was interrupted. The store may have received the request.
    Interrupted(String),
    /// The store did not respond within this time.
    TimedOut(Duration),
    /// No credentials are available to sign the request.
    NoCredentials(String),
    /// The credential provider exists but failed to return credentials, so nothing was sent.
    CredentialsUnavailable(String),
    /// The mount's on-demand secrets could not be loaded, so nothing was sent.
    NotAuthorized(ErrorKind, String),
    /// The response is malformed or inconsistent.
    InvalidResponse(String),
}

impl Fault {
    /// Classifies an error from `object_store` or the HTTP client by inspecting its source chain.
    pub(crate) fn from_error(error: &(dyn Error + 'static)) -> Self {
        let mut next = Some(error);
        while let Some(current) = next {
            if let Some(response_error) = current.downcast_ref::<ErrorResponse>() {
                return Self::Rejected(response_error.clone());
            }
            if let Some(after) = stall_duration(current) {
                return Self::TimedOut(after);
            }
            next = current.source();
        }
        let mut next = Some(error);
        while let Some(current) = next {
            if let Some(http) = current.downcast_ref::<HttpError>() {
                return Self::from_http_error(http);
            }
            next = current.source();
        }
        Self::InvalidResponse(sanitize_message(&error.to_string()))
    }

    /// Returns a short description of the failure for error messages.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Rejected(response_error) => describe_error_response(response_error),
            Self::TimedOut(after) => format!("no response within {after:?}"),
            Self::Unreachable(what)
            | Self::Interrupted(what)
            | Self::NoCredentials(what)
            | Self::CredentialsUnavailable(what)
            | Self::NotAuthorized(_, what)
            | Self::InvalidResponse(what) => what.clone(),
        }
    }

    fn from_http_error(error: &HttpError) -> Self {
        match error.kind() {
            HttpErrorKind::Connect => Self::Unreachable(describe_connect_error(error)),
            HttpErrorKind::Decode => Self::InvalidResponse(describe_cause(error)),
            _ => Self::Interrupted(describe_cause(error)),
        }
    }
}

/// Describes a connection failure as a phrase that follows the endpoint's name, such as `refused
/// the connection`.
fn describe_connect_error(error: &HttpError) -> String {
    let mut next: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(current) = next {
        if let Some(io) = current.downcast_ref::<io::Error>() {
            match io.kind() {
                io::ErrorKind::ConnectionRefused => return "refused the connection".to_owned(),
                io::ErrorKind::TimedOut => {
                    return "did not accept the connection in time".to_owned();
                }
                _ => {}
            }
        }
        next = current.source();
    }
    let cause = describe_cause(error);
    if cause.contains("InvalidContentType") {
        return "does not use TLS; start the endpoint with http://".to_owned();
    }
    if cause.contains("dns") || cause.contains("lookup") {
        return format!("could not be resolved: {cause}");
    }
    if cause.contains("timed out") || cause.contains("elapsed") {
        return "did not accept the connection in time".to_owned();
    }
    format!("cannot be reached: {cause}")
}

/// Returns the sanitized message of the root cause of `error`.
fn describe_cause(error: &dyn Error) -> String {
    sanitize_message(&root_cause(error).to_string())
}

/// Prepares text from a store's response for an error message: removes control characters and
/// truncates it to [`MAX_MESSAGE_CHARS`].
pub(crate) fn sanitize_message(text: &str) -> String {
    let clean: String = text
        .chars()
        .filter(|c| !c.is_control())
        .take(MAX_MESSAGE_CHARS)
        .collect();
    clean.trim().to_owned()
}

/// The error to report when a request's precondition fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PreconditionFailure {
    /// The version to be read no longer exists.
    Stale,
    /// The key of a create-only write already exists.
    Exists,
    /// The object does not have the required version.
    Conflict,
}

/// Returns the kind of error to report if the precondition of a write with `mode` fails.
pub(crate) fn precondition_failure(mode: &WriteMode) -> PreconditionFailure {
    match mode {
        WriteMode::CreateOnly => PreconditionFailure::Exists,
        WriteMode::Replace | WriteMode::ReplaceIf(_) => PreconditionFailure::Conflict,
    }
}

/// The destination of all requests to a bucket, for use in error messages.
#[derive(Debug)]
pub(crate) struct BucketRoute {
    /// The URI of the bucket.
    pub(crate) root: Arc<str>,
    /// The store's scheme, host and port.
    pub(crate) endpoint: String,
    /// The bucket's name.
    pub(crate) bucket: String,
    /// The region that requests are signed for.
    pub(crate) region: String,
    /// The HTTP proxy's host and port and the environment variable that sets it, if a proxy is
    /// used.
    pub(crate) proxy: Option<(String, &'static str)>,
}

/// The details of a request that are needed to convert a [`Fault`] to a [`UfsError`].
#[derive(Debug, Clone)]
pub(crate) struct RequestContext {
    /// The object or prefix that the request targets.
    pub(crate) at: KeyLocation,
    /// The endpoint, bucket and proxy that the request was sent to.
    pub(crate) route: Arc<BucketRoute>,
    /// Whether the request modifies the store. If so, a lost response means that it is unknown
    /// whether the request took effect.
    pub(crate) mutates: bool,
    /// The error to report if the request's precondition fails.
    pub(crate) on_precondition_failure: PreconditionFailure,
}

impl RequestContext {
    /// Converts `fault` to the error returned to the store's caller.
    pub(crate) fn into_error(self, fault: Fault) -> UfsError {
        let at = self.at.clone();
        match fault {
            Fault::Rejected(response_error) => self.map_error_response(response_error),
            Fault::Unreachable(what) => self.route.unreachable(at, what),
            Fault::Interrupted(cause) => UfsError::Unavailable {
                at,
                cause: format!(
                    "the connection was interrupted before the response was complete: {cause}"
                ),
                in_doubt: self.mutates,
            },
            Fault::TimedOut(after) => UfsError::Timeout {
                at,
                after,
                in_doubt: self.mutates,
            },
            Fault::NoCredentials(detail) => UfsError::Unauthenticated { at, detail },
            Fault::NotAuthorized(kind, what) => UfsError::NotAuthorized { at, kind, what },
            Fault::CredentialsUnavailable(cause) => UfsError::Unavailable {
                at,
                cause: format!("failed to refresh the credentials: {cause}"),
                in_doubt: false,
            },
            Fault::InvalidResponse(what) => UfsError::InvalidResponse {
                at,
                what,
                in_doubt: self.mutates,
            },
        }
    }

    fn precondition_error(self) -> UfsError {
        match self.on_precondition_failure {
            PreconditionFailure::Stale => UfsError::Stale { at: self.at },
            PreconditionFailure::Exists => UfsError::AlreadyExists { at: self.at },
            PreconditionFailure::Conflict => UfsError::Conflict { at: self.at },
        }
    }

    fn map_error_response(self, response_error: ErrorResponse) -> UfsError {
        let at = self.at.clone();
        let detail = describe_error_response(&response_error);
        match (response_error.code.as_str(), response_error.status) {
            ("NoSuchBucket", _) => UfsError::RootMissing {
                ufs: at.ufs,
                what: format!("the bucket {:?}", self.route.bucket),
            },
            ("NoSuchUpload", _) => UfsError::NotFound { at },
            (
                "InvalidObjectState"
                | "ObjectNotInActiveTierError"
                | "BlobArchived"
                | "BlobBeingRehydrated",
                _,
            ) => UfsError::Archived { at },
            (code, status @ (400 | 404)) if is_about_attribute(code) => {
                UfsError::InvalidAttribute {
                    at,
                    status,
                    code: code.into(),
                    detail,
                }
            }
            ("PreconditionFailed", _) | (_, 412 | 304) => self.precondition_error(),
            (_, 404) => UfsError::NotFound { at },
            (
                "InvalidAccessKeyId"
                | "SignatureDoesNotMatch"
                | "ExpiredToken"
                | "InvalidToken"
                | "RequestTimeTooSkewed"
                | "TokenRefreshRequired"
                | "InvalidSecurity",
                _,
            )
            | (_, 401) => UfsError::Unauthenticated { at, detail },
            (_, 403) => UfsError::PermissionDenied {
                at,
                right: response_error.permission,
                detail,
            },
            // `verified_read` fills in the requested range.
            (_, 416) => UfsError::InvalidRange {
                at,
                start: 0,
                end: 0,
                size: response_error.size.unwrap_or_default(),
            },
            ("XMinioStorageFull" | "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded", _)
            | (_, 507) => UfsError::NoSpace { at, detail },
            (code, status) if is_throttling(code) || matches!(status, 429 | 503) => {
                match response_error.retry_after_seconds {
                    Some(seconds) => UfsError::RateLimited {
                        at,
                        retry_after: Duration::from_secs(seconds.into()),
                        detail,
                    },
                    None => UfsError::Busy {
                        at,
                        is_throttled: status == 429 || is_throttling(code),
                        detail,
                    },
                }
            }
            ("ConditionalRequestConflict" | "OperationAborted", _) => UfsError::Unavailable {
                at,
                cause: format!("a conflicting request on this object is in progress: {detail}"),
                in_doubt: false,
            },
            (_, 409) => UfsError::Conflict { at },
            ("RequestTimeout", _) | (_, 408) => UfsError::Unavailable {
                at,
                cause: format!("the store did not receive the request in time: {detail}"),
                in_doubt: false,
            },
            (code, _) if is_checksum_mismatch(code) => UfsError::Unavailable {
                at,
                cause: format!(
                    "the store rejected data that was corrupted in transit: {detail}; check \
                         the proxies, the network and the memory of this host"
                ),
                in_doubt: false,
            },
            ("EntityTooLarge", _) => UfsError::InvalidArgument {
                at,
                what: "the request exceeds the store's maximum size".to_owned(),
            },
            (_, 301 | 302 | 307 | 308) => UfsError::InvalidArgument {
                at,
                what: self
                    .route
                    .wrong_location_message(response_error.region.as_deref()),
            },
            // The signature includes the region, so a wrong region is reported as a malformed
            // request.
            (_, 400) if self.route.is_wrong_region(&response_error) => UfsError::InvalidArgument {
                at,
                what: self
                    .route
                    .wrong_location_message(response_error.region.as_deref()),
            },
            (_, 405 | 501) => UfsError::Unsupported {
                at,
                what: "this request",
                instead: "check the store's S3 compatibility",
            },
            (_, 400..=499) => UfsError::InvalidArgument {
                at,
                what: format!("the store rejected the request: {detail}"),
            },
            // After a gateway error or a crash of the store, the request may or may not have been
            // applied.
            _ => UfsError::Unavailable {
                at,
                cause: format!("the store returned a server error: {detail}"),
                in_doubt: self.mutates,
            },
        }
    }
}

impl BucketRoute {
    /// Returns the context that converts the faults of a request for `key` to errors.
    pub(crate) fn context(
        self: &Arc<Self>,
        key: &UfsKey,
        mutates: bool,
        on_precondition_failure: PreconditionFailure,
    ) -> RequestContext {
        RequestContext {
            at: KeyLocation::new(&self.root, key),
            route: Arc::clone(self),
            mutates,
            on_precondition_failure,
        }
    }

    /// Converts the fault of a request that changes `key`, unless that request is create-only.
    pub(crate) fn write_error(self: &Arc<Self>, key: &UfsKey, fault: Fault) -> UfsError {
        let context = self.context(key, true, PreconditionFailure::Conflict);
        context.into_error(fault)
    }

    /// Returns the context of a request for `key` that changes nothing.
    pub(crate) fn read_context(self: &Arc<Self>, key: &UfsKey) -> RequestContext {
        self.context(key, false, PreconditionFailure::Stale)
    }

    fn unreachable(&self, at: KeyLocation, what: String) -> UfsError {
        let endpoint = self.endpoint.clone();
        match self.proxy.clone() {
            Some((proxy, variable)) => UfsError::ProxyUnreachable {
                at,
                endpoint,
                proxy,
                variable,
                what,
            },
            None => UfsError::Unreachable { at, endpoint, what },
        }
    }

    fn is_wrong_region(&self, response_error: &ErrorResponse) -> bool {
        let region = response_error.region.as_deref();
        region.is_some_and(|region| region != self.region)
    }

    /// Returns the error message for a bucket that is in another region or at another endpoint than
    /// configured. The message names the mount option to change.
    fn wrong_location_message(&self, region: Option<&str>) -> String {
        let Self {
            bucket, endpoint, ..
        } = self;
        match region {
            Some(region) if region == self.region => format!(
                "the bucket {bucket:?} is in the region {region}, but {endpoint} is not; omit \
                 -o endpoint, or set it to that region's endpoint"
            ),
            Some(region) => format!(
                "the bucket {bucket:?} is in the region {region}, not in {}; mount it with \
                 -o region={region}",
                self.region
            ),
            None => {
                format!("the bucket {bucket:?} is not at {endpoint}; check endpoint and region")
            }
        }
    }
}

fn describe_error_response(response_error: &ErrorResponse) -> String {
    let text = match (
        response_error.code.is_empty(),
        response_error.message.is_empty(),
    ) {
        (true, true) => format!("status {}", response_error.status),
        (true, false) => response_error.message.clone(),
        (false, true) => response_error.code.clone(),
        (false, false) => format!("{} ({})", response_error.message, response_error.code),
    };
    match response_error.request_id.as_ref().map(|id| id.to_str()) {
        Some(Ok(id)) => format!("{text} [request ID {}]", sanitize_message(id)),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_by_kms_is_retried_despite_its_status() {
        let route = Arc::new(BucketRoute {
            root: "s3://b".into(),
            endpoint: String::new(),
            bucket: "b".to_owned(),
            region: String::new(),
            proxy: None,
        });
        let fault = Fault::Rejected(ErrorResponse {
            status: 400,
            code: "KMS.ThrottlingException".to_owned(),
            ..ErrorResponse::default()
        });
        let error = route.write_error(&UfsKey::new("k"), fault);
        assert!(error.is_transient() && error.is_throttling(), "{error}");
    }
}
