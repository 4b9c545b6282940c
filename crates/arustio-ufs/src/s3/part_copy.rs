//! `UploadPartCopy`, which copies a range of an object into a part on the server side.
//!
//! A part is invisible, so its request has no deadline that matters. It fails when the store stays
//! silent: before the response starts, or between the spaces that keep a slow response alive.

use std::ops::Range;
use std::time::Duration;

use arustio_types::{Source, StorageAttributes, Timestamp, UfsKey};
use http::Method;

use super::client::Bucket;
use super::features::Feature;
use super::request::S3Request;
use super::storage::attributes;
use super::xml::{ETagResponse, parse};
use crate::capability::Support;
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::client::read_body;
use crate::http::fault::Fault;
use crate::http::messages::{quoted_etag, response_time, version_from_etag, with_timeout};
use crate::upload::resume::PartInfo;
use crate::upload::{PartCopy, UploadId, part_copy_unsupported};

/// How long a store may take to start its response. Some stores send nothing until they have copied
/// the whole part.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// A part that the store has copied.
pub(super) struct CopiedPart {
    /// The part's ETag, without quotes.
    pub(super) etag: String,
    modified: Timestamp,
    storage: StorageAttributes,
}

/// Returns whether the store rejects a part copy whose source has another version.
pub(super) fn enforces_source_version(bucket: &Bucket) -> bool {
    bucket.capabilities().copy_source_if == Support::Atomic
        && !bucket.unsupported.contains(Feature::PartSource)
}

/// Fails with `Stale` unless the store still has `source`.
pub(super) async fn verify_source(bucket: &Bucket, source: &Source) -> Result<()> {
    match bucket.head(&source.key).await? {
        Some(found) if found.version == source.version => Ok(()),
        _ => Err(UfsError::Stale {
            at: bucket.location(&source.key),
        }),
    }
}

/// Copies a part of a detached upload. Its completion does not know the source and cannot verify it,
/// so this fails with `Unsupported` unless the store enforces the version.
pub(super) async fn copy_detached_part(
    bucket: &Bucket,
    key: &UfsKey,
    upload: &UploadId,
    part: &PartCopy,
) -> Result<PartInfo> {
    if !enforces_source_version(bucket) {
        return Err(part_copy_unsupported(bucket.location(key)));
    }
    let range = (!part.is_whole).then(|| part.range.clone());
    let copied = send_part_copy(
        bucket,
        key,
        upload,
        part.number,
        &part.source,
        range,
        part.deadline,
    );
    let copied = copied.await?;
    // The response may just have shown that the store lacks the precondition.
    if !enforces_source_version(bucket) {
        verify_source(bucket, &part.source).await?;
    }
    Ok(PartInfo {
        number: part.number,
        etag: copied.etag,
        size: part.range.end - part.range.start,
        modified: copied.modified,
        storage: copied.storage,
    })
}

/// Copies `range` of `source`, or all of it, into part `number` of the upload to `key`. Fails with
/// `Unsupported` if the store cannot copy parts.
pub(super) async fn send_part_copy(
    bucket: &Bucket,
    key: &UfsKey,
    upload: &UploadId,
    number: u32,
    source: &Source,
    range: Option<Range<u64>>,
    deadline: Duration,
) -> Result<CopiedPart> {
    let timer = DeadlineTimer::new(deadline);
    let number = number.to_string();
    let range = range.map(|range| format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
    loop {
        let sent_feature = bucket.unsupported.if_supported(Some(Feature::PartSource));
        let condition = sent_feature.map(|_| quoted_etag(&source.version));
        let mut headers = vec![("x-amz-copy-source", bucket.client.copy_source(&source.key))];
        headers.extend(condition.map(|etag| ("x-amz-copy-source-if-match", etag)));
        headers.extend(
            range
                .clone()
                .map(|range| ("x-amz-copy-source-range", range)),
        );
        let request = S3Request {
            method: Method::PUT,
            key: Some(key),
            query: &[("partNumber", &number), ("uploadId", upload.as_str())],
            headers,
            ..S3Request::default()
        };
        let remaining = timer.check(bucket.location(key))?;
        match with_timeout(remaining, send(bucket, request)).await {
            Ok(part) => return Ok(part),
            Err(fault)
                if bucket
                    .unsupported
                    .record_if_unsupported(sent_feature, &fault) => {}
            Err(fault) => return Err(to_error(bucket, key, &source.key, fault)),
        }
    }
}

async fn send(bucket: &Bucket, request: S3Request<'_>) -> Result<CopiedPart, Fault> {
    let response = with_timeout(RESPONSE_TIMEOUT, bucket.client.send(request)).await?;
    let modified = response_time(response.headers());
    let (response, body) = response.into_parts();
    let body = read_body(body).await?;
    match parse::<ETagResponse>(&body) {
        Ok(part) => Ok(CopiedPart {
            etag: version_from_etag(&part.e_tag, None)
                .identity
                .as_str()
                .to_owned(),
            modified: modified.unwrap_or_default(),
            storage: attributes(&part.with_headers(response.headers)),
        }),
        // Only an empty body means that the store has taken the request for a plain `UploadPart`.
        Err(Fault::InvalidResponse(what)) if !body.is_empty() => Err(Fault::Interrupted(what)),
        Err(fault) => Err(fault),
    }
}

fn to_error(bucket: &Bucket, key: &UfsKey, source: &UfsKey, fault: Fault) -> UfsError {
    if matches!(&fault, Fault::Rejected(response) if response.code == "NoSuchUpload") {
        let at = bucket.location(key);
        return UfsError::UploadGone { at };
    }
    // A part has no precondition of its own, so a failed precondition is about the source. A late
    // request stores the same bytes, so it is never in doubt.
    let context = bucket.route.read_context(source);
    match context.into_error(fault) {
        // The range is invalid only for a shorter version of the source.
        UfsError::NotFound { at } | UfsError::InvalidRange { at, .. } => UfsError::Stale { at },
        // Stores without `UploadPartCopy` report it with a variety of errors.
        UfsError::InvalidArgument { at, .. } | UfsError::InvalidResponse { at, .. } => {
            part_copy_unsupported(at)
        }
        error => error,
    }
}
