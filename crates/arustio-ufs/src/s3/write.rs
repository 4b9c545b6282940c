//! Conditional writes of single objects.
//!
//! The precondition header is sent unless the store has rejected it as unsupported. If the store is
//! not known to enforce it, it is also checked with a `HEAD` immediately before the request.

use arustio_types::headers::KeptEncoding;
use arustio_types::{ObjectHeaders, ObjectVersion, UfsKey};

use super::client::{BodyChecksum, Bucket};
use super::features::Feature;
use super::list::is_marker_listed;
use super::metadata::{LINK_MODE, MODE_HEADER, WRITE_ID_HEADER, WriteHeaders, tag_count};
use super::request::{Header, S3Request};
use super::tags::read_tags;
use crate::capability::{Capabilities, Support};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::fault::{Fault, precondition_failure};
use crate::http::messages::quoted_etag;
use crate::http::metadata::to_http;
use crate::ufs::{ConditionCheck, Payload, UfsWriteOptions, WriteMode, Written};

/// The size up to which an object is always sent with its MD5, which takes 0.5 ms. A CRC becomes an
/// attribute of the object, and so would enlarge the metadata of every small file.
const MAX_SMALL_OBJECT_BYTES: u64 = 256 << 10;

/// Writes a whole object with one PUT, storing `object_headers` with it.
pub(super) async fn write(
    bucket: &Bucket,
    key: &UfsKey,
    payload: Payload,
    options: &UfsWriteOptions,
    object_headers: &WriteHeaders,
) -> Result<Written> {
    let deadline_timer = DeadlineTimer::new(options.deadline);
    let object_headers = object_headers.clone();
    let object_headers =
        &object_headers.with_storage(&bucket.storage, bucket.location(key), &options.storage)?;
    let unconditional = WriteMode::Replace;
    let mut mode = &options.mode;
    let mut capabilities = bucket.capabilities();
    loop {
        bucket
            .check_write_precondition(key, mode, options.condition_check)
            .await?;
        let sent_feature = bucket.unsupported.if_supported(Feature::for_write(mode));
        let mut headers = vec![(WRITE_ID_HEADER, options.write_id.to_string())];
        headers.extend(precondition_header(&capabilities, mode).filter(|_| sent_feature.is_some()));
        headers.extend(options.link.then(|| (MODE_HEADER, LINK_MODE.to_owned())));
        let checksum = options.storage.checksum.clone();
        let checksum = checksum.filter(|_| capabilities.trailing_checksums);
        // An object can have only one checksum besides its MD5.
        let body_checksum =
            if options.storage.checksum.is_some() || payload.len() <= MAX_SMALL_OBJECT_BYTES {
                BodyChecksum::Md5
            } else {
                bucket.cheapest_checksum()
            };
        headers.extend(checksum.map(|it| (it.algorithm.header(), it.value)));
        let request = S3Request {
            key: Some(key),
            headers,
            object_headers: object_headers.headers.clone(),
            body: payload.clone(),
            ..S3Request::default()
        };
        let fault = match bucket
            .put(
                request,
                body_checksum,
                deadline_timer.check(bucket.location(key))?,
            )
            .await
        {
            Ok((version, response)) => return Ok(object_headers.written(version, &response)),
            Err(fault) => fault,
        };
        // SeaweedFS treats a directory without a marker as an existing object, and removes it once
        // it is empty.
        if matches!(&fault, Fault::Rejected(response) if response.status == 412)
            && matches!(mode, WriteMode::CreateOnly)
            && options.condition_check == ConditionCheck::WithFallback
            && capabilities.sorts_listings
            && key.as_str().ends_with('/')
            && !is_marker_listed(bucket, key).await?
        {
            mode = &unconditional;
            continue;
        }
        // The `HEAD` has just found the required version, so a store that could not be probed may
        // have rejected the quotes.
        if matches!(&fault, Fault::Rejected(response) if response.status == 412)
            && matches!(mode, WriteMode::ReplaceIf(_))
            && options.condition_check == ConditionCheck::WithFallback
            && capabilities.replace_if == Support::Checked
            && !(capabilities.measured || capabilities.unquoted_if_match)
        {
            capabilities.unquoted_if_match = true;
            continue;
        }
        if options.condition_check == ConditionCheck::StoreOnly
            || !bucket
                .unsupported
                .record_if_unsupported(sent_feature, &fault)
        {
            let context = bucket.route.context(key, true, precondition_failure(mode));
            return Err(map_not_found_to_conflict(context.into_error(fault), mode));
        }
    }
}

/// Returns the headers to write with the object `key`: the `explicit` ones, or else those of the
/// object's version `keep_from`, or else only a content type guessed from the file extension.
///
/// Fails with `Conflict` if the version `keep_from` no longer exists. Its headers are always
/// requested, because headers and tags can change while the ETag stays the same.
pub(super) async fn headers_for_write(
    bucket: &Bucket,
    key: &UfsKey,
    explicit: Option<&ObjectHeaders>,
    keep_from: Option<&ObjectVersion>,
    encoding: KeptEncoding,
) -> Result<WriteHeaders> {
    if let Some(headers) = explicit {
        return Ok(WriteHeaders::new(to_http(headers)));
    }
    let Some(version) = keep_from else {
        return Ok(WriteHeaders::guessed(key));
    };
    let conflict = || UfsError::Conflict {
        at: bucket.location(key),
    };
    let found = bucket.head_with_headers(key).await?;
    let found = found.filter(|(entry, _)| entry.version == *version);
    let (_, response) = found.ok_or_else(conflict)?;
    let headers = WriteHeaders::of_edit(&response).with_encoding(encoding);
    if tag_count(&response) == 0 {
        return Ok(headers);
    }
    match read_tags(bucket, key).await {
        Err(UfsError::Stale { .. }) => Err(conflict()),
        tags => Ok(headers.with_tags(Some(&tags?))),
    }
}

/// Returns the precondition header for `mode`, or `None` for an unconditional write.
pub(super) fn precondition_header(capabilities: &Capabilities, mode: &WriteMode) -> Option<Header> {
    match mode {
        WriteMode::CreateOnly => Some(("if-none-match", "*".to_owned())),
        WriteMode::Replace => None,
        WriteMode::ReplaceIf(version) => Some(if_match(capabilities, version)),
    }
}

/// Returns the `If-Match` header of a mutation. Many releases of Ceph RGW reject a quoted ETag.
pub(super) fn if_match(capabilities: &Capabilities, version: &ObjectVersion) -> Header {
    if capabilities.unquoted_if_match {
        ("if-match", version.identity.as_str().to_owned())
    } else {
        ("if-match", quoted_etag(version))
    }
}

/// Maps `NotFound` to `Conflict` for a conditional replace. Some stores respond with 404 to
/// `If-Match` on a missing object.
pub(super) fn map_not_found_to_conflict(error: UfsError, mode: &WriteMode) -> UfsError {
    match (error, mode) {
        (UfsError::NotFound { at }, WriteMode::ReplaceIf(_)) => UfsError::Conflict { at },
        (error, _) => error,
    }
}
