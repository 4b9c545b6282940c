//! The parts of HTTP requests and responses that all backends share: encodings, timeouts, ETags and
//! ranges.

use std::ops::Range;
use std::time::Duration;

use arustio_types::{ObjectVersion, Timestamp};
use bytes::Bytes;
use chrono::DateTime;
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use http::HeaderMap;
use object_store::{BackoffConfig, RetryConfig};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};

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

/// Returns the version ID that a read sends. Only a read of a noncurrent version sends one, because
/// every other read has to fail if its version was replaced.
#[cfg(any(feature = "s3", feature = "azure"))]
pub(crate) fn requested_version_id(options: &crate::ufs::UfsReadOptions) -> Option<&str> {
    let version = options.required.as_ref().filter(|_| options.noncurrent)?;
    version.version_id.as_deref()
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

/// Wraps `body` so that it fails if it is shorter or longer than `range`.
pub(crate) fn enforce_body_length(
    at: KeyLocation,
    range: Range<u64>,
    body: BoxStream<'static, Result<Bytes>>,
) -> BoxStream<'static, Result<Bytes>> {
    let remaining = range.end - range.start;
    let length_error = |at, what: &str| UfsError::Unavailable {
        at,
        cause: what.to_owned(),
        in_doubt: false,
    };
    try_unfold(
        (body, remaining, at),
        move |(mut body, remaining, at)| async move {
            match body.try_next().await? {
                Some(chunk) => match remaining.checked_sub(chunk.len() as u64) {
                    Some(remaining) => Ok(Some((chunk, (body, remaining, at)))),
                    None => Err(length_error(
                        at,
                        "the response body is longer than expected",
                    )),
                },
                None if remaining > 0 => Err(length_error(at, "the response body was truncated")),
                None => Ok(None),
            }
        },
    )
    .boxed()
}

/// Returns the value of the `Range` header for `range`, which must not be empty.
pub(crate) fn range_header(range: &Range<u64>) -> String {
    match range.end {
        u64::MAX => format!("bytes={}-", range.start),
        end => format!("bytes={}-{}", range.start, end - 1),
    }
}

/// Returns the value of the `Range` header for a read with `options`, if it needs one.
#[cfg(any(feature = "s3", feature = "gcs"))]
pub(crate) fn range_or_suffix_header(options: &crate::ufs::UfsReadOptions) -> Option<String> {
    let suffix = || options.suffix.map(|length| format!("bytes=-{length}"));
    options.range.as_ref().map(range_header).or_else(suffix)
}

/// Returns the range that a response with `headers` must have for a read with `options` of an object
/// of `size` bytes. `None` is the whole object, with which a store may respond to a suffix.
#[cfg(any(feature = "s3", feature = "gcs"))]
pub(crate) fn expected_range(
    options: &crate::ufs::UfsReadOptions,
    headers: &HeaderMap,
    size: u64,
) -> Option<Range<u64>> {
    let suffix = options.suffix;
    let suffix = suffix.filter(|_| size > 0 && headers.contains_key("content-range"));
    let suffix = suffix.map(|length| size.saturating_sub(length.get())..size);
    options.range.clone().or(suffix)
}

/// Returns whether a response with `headers` contains exactly `range` of an object of `size` bytes.
pub(crate) fn is_requested_range(headers: &HeaderMap, range: &Range<u64>, size: u64) -> bool {
    let Some(provided) = headers.get("content-range") else {
        return *range == (0..size);
    };
    let last = range.end.saturating_sub(1);
    // Stores describe the suffix of an empty object in different ways.
    size == 0 || provided.as_bytes() == format!("bytes {}-{last}/{size}", range.start).as_bytes()
}
