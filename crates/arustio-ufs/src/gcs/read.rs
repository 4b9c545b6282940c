//! Reads objects with the XML API.

use std::ops::Range;

use arustio_types::headers::is_link_mode;
use arustio_types::{Classify as _, ErrorKind, ObjectVersion, Source, UfsKey};
use futures::StreamExt as _;
use http::{HeaderMap, Method};
use object_store::client::HttpResponse;
use percent_encoding::utf8_percent_encode;

use super::client::{Bucket, Call, encode, generation, path_of};
use super::credentials::IF_GENERATION_HEADER;
use super::metadata::Attributes;
use crate::error::{Result, UfsError};
use crate::http::fault::{Fault, PreconditionFailure, RequestContext};
use crate::http::messages::{
    PATH_ENCODE_SET, READ_DEADLINE, enforce_body_length, expected_range, is_requested_range,
    parse_http_date, range_or_suffix_header, total_size, with_timeout,
};
use crate::ufs::{EntryKind, ObjectEntry, ReadBody, UfsReadOptions, resolve_range};

/// Starts reading an object or a range of it, and verifies the version and range of the response.
pub(super) async fn read(
    bucket: &Bucket,
    key: &UfsKey,
    options: &UfsReadOptions,
) -> Result<ReadBody> {
    bucket.check_name(key, key.as_str())?;
    let mut context = bucket.context(key, false, PreconditionFailure::Stale);
    context.range = options.range.as_ref().map(|range| (range.start, range.end));
    let at = context.at.clone();
    if options.range.as_ref().is_some_and(Range::is_empty) {
        resolve_range(at.clone(), options.range.clone(), 0)?;
    }
    let (parts, body) = send(bucket, key, options, &context).await?.into_parts();
    let invalid = |what: &str| bucket.read_error(key, Fault::InvalidResponse(what.to_owned()));
    let entry = entry_from_headers(key, &parts.headers);
    let entry = entry.ok_or_else(|| invalid("the generation or the size is missing"))?;
    // The store may have ignored the precondition (R1).
    if (options.required.as_ref()).is_some_and(|required| *required != entry.version) {
        return Err(UfsError::Stale { at });
    }
    let range = expected_range(options, &parts.headers, entry.size);
    let range = resolve_range(at.clone(), range, entry.size)?;
    if !is_requested_range(&parts.headers, &range, entry.size) {
        return Err(invalid("the returned range differs from the requested one"));
    }
    let body = body.bytes_stream().map(move |chunk| {
        chunk.map_err(|error| context.clone().into_error(Fault::from_error(&error)))
    });
    let body = enforce_body_length(at, range.clone(), body.boxed());
    Ok(ReadBody { entry, range, body })
}

/// Sends the `GET`, with a signed URL if this client has no credentials. Only the store's clock
/// determines when a URL expires, so a rejected URL is renewed once.
async fn send(
    bucket: &Bucket,
    key: &UfsKey,
    options: &UfsReadOptions,
    context: &RequestContext,
) -> Result<HttpResponse> {
    // Without this header, the store decompresses gzip-encoded objects and ignores the range.
    let mut headers = vec![("accept-encoding", "gzip".to_owned())];
    let range = range_or_suffix_header(options);
    let required = options.required.as_ref();
    headers.extend(range.map(|range| ("range", range)));
    headers.extend(required.map(|version| (IF_GENERATION_HEADER, generation(version))));
    let get = |path: String, is_presigned: bool| {
        // A signed URL reads only the live generation.
        let noncurrent = required.filter(|_| options.noncurrent && !is_presigned);
        let call = Call {
            headers: headers.clone(),
            query: Vec::from_iter(noncurrent.map(|version| ("generation", generation(version)))),
            is_presigned,
            ..Call::new(Method::GET, path)
        };
        with_timeout(READ_DEADLINE, bucket.send(call))
    };
    let to_error = |fault| context.clone().into_error(fault);
    let Some((signer, version)) = bucket.read_signer.as_ref().zip(required) else {
        let name = utf8_percent_encode(key.as_str(), PATH_ENCODE_SET);
        let path = format!("/{}/{name}", encode(&bucket.route.bucket));
        return get(path, false).await.map_err(to_error);
    };
    let relative = key.as_str().strip_prefix(&bucket.prefix);
    let source = Source {
        key: UfsKey::new(relative.unwrap_or_default()),
        version: ObjectVersion::new(version.identity.as_str()),
    };
    let mut rejected = None;
    loop {
        let is_retry = rejected.is_some();
        let signed = signer.sign(source.clone(), rejected).await;
        let signed =
            signed.map_err(|error| to_error(Fault::NotAuthorized(error.kind, error.message)))?;
        let Some(path) = path_of(&signed.url) else {
            let what = "the signed URL is malformed".to_owned();
            return Err(to_error(Fault::NoCredentials(what)));
        };
        let response = get(path, true).await.map_err(to_error);
        let may_have_expired = matches!(
            response.as_ref().map_err(UfsError::kind),
            Err(ErrorKind::PermissionDenied | ErrorKind::Unauthenticated)
        );
        if is_retry || !may_have_expired {
            return response;
        }
        rejected = Some(signed);
    }
}

fn entry_from_headers(key: &UfsKey, headers: &HeaderMap) -> Option<ObjectEntry> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let size = total_size(headers)?;
    let modified = text("last-modified").and_then(parse_http_date);
    Some(ObjectEntry {
        key: key.clone(),
        kind: EntryKind::of(key, size),
        size,
        modified: modified.unwrap_or_default(),
        version: ObjectVersion::new(text("x-goog-generation")?),
        write_id: text("x-goog-meta-arustio-write-id").and_then(|id| id.parse().ok()),
        link: text("x-goog-meta-mode").is_some_and(is_link_mode),
        headers: Some(Attributes::from_download(headers).to_headers()),
        target: None,
        recently_modified: false,
    })
}
