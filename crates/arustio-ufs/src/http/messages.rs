//! The parts of HTTP requests and responses that all backends share: encodings, timeouts, ETags and
//! dates.

use std::time::Duration;

use arustio_types::{ObjectVersion, Timestamp};
use chrono::DateTime;
use http::HeaderMap;
use object_store::{BackoffConfig, RetryConfig};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use ring::rand::{SystemRandom, generate};

use super::fault::{ErrorResponse, Fault};
use crate::error::{KeyLocation, Result, UfsError};

/// Timeout for the response headers of a read-only request. It does not cover streaming an object's
/// body.
pub(crate) const READ_DEADLINE: Duration = Duration::from_secs(30);
/// Timeout for fetching credentials from a cloud's metadata service. The service is on the same
/// host, but requests to it are often dropped silently, for example in a container.
pub(crate) const METADATA_SERVICE_TIMEOUT: Duration = Duration::from_secs(4);

/// The characters to percent-encode in a query string: all except the unreserved characters of RFC
/// 3986.
pub(crate) const QUERY_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The characters to percent-encode in a URL path: as in a query string, except for `/`.
pub(crate) const PATH_ENCODE_SET: &AsciiSet = &QUERY_ENCODE_SET.remove(b'/');

/// Returns a configuration that disables retries in `object_store`, because `ManagedUfs` is the
/// only layer that retries.
pub(crate) fn no_retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: 0,
        retry_timeout: Duration::ZERO,
    }
}

/// Awaits `request`, failing with a timeout after `deadline`. The request is then dropped, which
/// closes its connection.
pub(crate) async fn with_timeout<T>(
    deadline: Duration,
    request: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    match tokio::time::timeout(deadline, request).await {
        Ok(result) => result,
        Err(_) => Err(Fault::TimedOut(deadline)),
    }
}

pub(crate) fn invalid_key(reason: &str) -> Fault {
    Fault::Rejected(ErrorResponse {
        status: 400,
        message: format!("invalid key: {reason}"),
        ..ErrorResponse::default()
    })
}

/// Builds an object version from an ETag. A strong ETag loses its quotes; a weak one (`W/...`) is
/// kept verbatim.
pub(crate) fn version_from_etag(etag: &str, version_id: Option<&str>) -> ObjectVersion {
    let identity = if etag.starts_with("W/") {
        etag
    } else {
        etag.trim_matches('"')
    };
    ObjectVersion {
        version_id: version_id.map(str::to_owned),
        ..ObjectVersion::new(identity)
    }
}

/// Returns the ETag of `version` in the quoted form used in HTTP headers.
pub(crate) fn quoted_etag(version: &ObjectVersion) -> String {
    match version.identity.as_str() {
        weak if weak.starts_with("W/") => weak.to_owned(),
        strong => format!("\"{strong}\""),
    }
}

/// Returns the whole object's size in bytes from response headers, even for a range response.
pub(crate) fn total_size(headers: &HeaderMap) -> Option<u64> {
    let range = headers.get("content-range");
    let length = range.or_else(|| headers.get("content-length"))?;
    length.to_str().ok()?.rsplit('/').next()?.parse().ok()
}

/// Parses the date in an HTTP header such as `Last-Modified`. Returns `None` if it is malformed.
pub(crate) fn parse_http_date(text: &str) -> Option<Timestamp> {
    let parsed = DateTime::parse_from_rfc2822(text).ok()?;
    Some(Timestamp::from_millis(parsed.timestamp_millis()))
}

/// Returns the time of a response on the store's clock, if it has a valid `Date`.
pub(crate) fn response_time(headers: &HeaderMap) -> Option<Timestamp> {
    parse_http_date(headers.get("date")?.to_str().ok()?)
}

/// Returns 16 random bytes, for an ID that must not collide with another client's.
pub(crate) fn random_id(at: KeyLocation) -> Result<[u8; 16]> {
    let random = generate(&SystemRandom::new()).map_err(|_| UfsError::Unavailable {
        at,
        cause: "the system's random number generator failed".to_owned(),
        in_doubt: false,
    })?;
    Ok(random.expose())
}
