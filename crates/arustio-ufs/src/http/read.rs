//! Requests a byte range of an object, and verifies the version, range and length of the response.

use std::ops::Range;

use arustio_types::meta::Rejection;
use arustio_types::{Classify as _, ErrorKind, Source};
use bytes::Bytes;
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use http::HeaderMap;
use object_store::client::{HttpResponse, HttpResponseBody};

use super::fault::{Fault, RequestContext};
use crate::error::{KeyLocation, Result, UfsError};
use crate::presign::ReadSigner;
use crate::ufs::{ObjectEntry, ReadBody, UfsReadOptions, resolve_range};

/// Awaits the `GET` of a read with `options`, and returns its verified body and its headers.
/// `describe` extracts the object's metadata from those.
pub(crate) async fn verified_read(
    context: RequestContext,
    options: &UfsReadOptions,
    get: impl Future<Output = Result<HttpResponse>>,
    describe: impl FnOnce(&HeaderMap) -> Result<ObjectEntry>,
) -> Result<(ReadBody, HeaderMap)> {
    let at = context.at.clone();
    // HTTP cannot express an empty range.
    resolve_range(at.clone(), options.range.clone().filter(Range::is_empty), 0)?;
    let (parts, body) = match get.await {
        Err(UfsError::NotFound { at }) if options.required.is_some() => {
            return Err(UfsError::Stale { at });
        }
        Err(UfsError::InvalidRange { at, size, .. }) => {
            let Range { start, end } = options.range.clone().unwrap_or_default();
            return Err(UfsError::InvalidRange {
                at,
                start,
                end,
                size,
            });
        }
        response => response?.into_parts(),
    };
    let entry = describe(&parts.headers)?;
    // The store may have ignored the precondition.
    if (options.required.as_ref()).is_some_and(|required| *required != entry.version) {
        return Err(UfsError::Stale { at });
    }
    let range = expected_range(options, &parts.headers, entry.size);
    let range = resolve_range(at, range, entry.size)?;
    if !is_requested_range(&parts.headers, &range, entry.size) {
        let what = "the returned range differs from the requested one".to_owned();
        return Err(context.into_error(Fault::InvalidResponse(what)));
    }
    let body = stream_range(context, &range, body);
    Ok((ReadBody { entry, range, body }, parts.headers))
}

/// Calls `get` with a presigned URL for `source`. Only the store's clock determines when a URL
/// expires, so a rejected URL is renewed once.
pub(crate) async fn get_presigned<F>(
    signer: &ReadSigner,
    at: KeyLocation,
    source: Source,
    get: impl Fn(String) -> F,
) -> Result<HttpResponse>
where
    F: Future<Output = Result<HttpResponse>>,
{
    let denied = |rejection: Rejection| UfsError::NotAuthorized {
        at: at.clone(),
        kind: rejection.kind,
        what: rejection.message,
    };
    let first = signer.sign(source.clone(), None).await.map_err(denied)?;
    let response = get(first.url.clone()).await;
    let kind = response.as_ref().err().map(UfsError::kind);
    if let Some(ErrorKind::PermissionDenied | ErrorKind::Unauthenticated) = kind {
        let renewed = signer.sign(source, Some(first)).await.map_err(denied)?;
        return get(renewed.url).await;
    }
    response
}

/// Streams `body`, and fails if it is shorter or longer than `range`.
pub(crate) fn stream_range(
    context: RequestContext,
    range: &Range<u64>,
    body: HttpResponseBody,
) -> BoxStream<'static, Result<Bytes>> {
    let at = context.at.clone();
    let body = body.bytes_stream();
    let body = body.map_err(move |error| context.clone().into_error(Fault::from_error(&error)));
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

/// Returns the version ID that a read sends. Only a read of a noncurrent version sends one, because
/// every other read has to fail if its version was replaced.
pub(crate) fn requested_version_id(options: &UfsReadOptions) -> Option<&str> {
    let version = options.required.as_ref().filter(|_| options.noncurrent)?;
    version.version_id.as_deref()
}

/// Returns the value of the `Range` header for `range`, which must not be empty.
pub(crate) fn range_header(range: &Range<u64>) -> String {
    match range.end {
        u64::MAX => format!("bytes={}-", range.start),
        end => format!("bytes={}-{}", range.start, end - 1),
    }
}

/// Returns the value of the `Range` header for a read with `options`, if it needs one.
pub(crate) fn range_or_suffix_header(options: &UfsReadOptions) -> Option<String> {
    let suffix = || options.suffix.map(|length| format!("bytes=-{length}"));
    options.range.as_ref().map(range_header).or_else(suffix)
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

/// Returns the range that a response with `headers` must have for a read with `options` of an object
/// of `size` bytes. `None` is the whole object, with which a store may respond to a suffix.
fn expected_range(options: &UfsReadOptions, headers: &HeaderMap, size: u64) -> Option<Range<u64>> {
    let suffix = options.suffix;
    let suffix = suffix.filter(|_| size > 0 && headers.contains_key("content-range"));
    let suffix = suffix.map(|length| size.saturating_sub(length.get())..size);
    options.range.clone().or(suffix)
}
