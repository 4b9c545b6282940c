//! Reads objects, including the noncurrent versions in a versioned bucket.
//!
//! A listing of objects has no version IDs, so a reader may know only the ETag. The ID is then
//! looked up with `ListObjectVersions`.

use arustio_types::{Classify as _, ErrorKind, ObjectVersion, Source, UfsKey};
use http::{HeaderMap, Method};
use object_store::client::HttpResponse;

use super::client::Bucket;
use super::request::S3Request;
use super::storage::CHECKSUM_MODE_HEADER;
use super::xml::{ListVersionsResponse, decode_listed_key};
use crate::error::{Result, UfsError};
use crate::http::messages::{READ_DEADLINE, quoted_etag, version_from_etag, with_timeout};
use crate::http::read::{
    get_presigned, range_or_suffix_header, requested_version_id, verified_read,
};
use crate::ufs::{ReadBody, UfsReadOptions, resolve_range};

/// Starts reading an object or a range of it, and also returns the response headers.
pub(super) async fn read(
    bucket: &Bucket,
    key: &UfsKey,
    options: &UfsReadOptions,
) -> Result<(ReadBody, HeaderMap)> {
    let has_checksums = bucket.capabilities().trailing_checksums;
    let with_checksum = has_checksums && options.is_whole;
    // S3 returns a checksum only without a range.
    let mut sent = options.clone();
    sent.range.take_if(|_| with_checksum);
    let get = send_get(bucket, key, &sent, with_checksum);
    let describe = |headers: &HeaderMap| {
        bucket.entry_from_headers(key, headers, has_checksums && !with_checksum)
    };
    let (found, headers) =
        verified_read(bucket.route.read_context(key), &sent, get, describe).await?;
    let size = found.entry.size;
    if with_checksum
        && resolve_range(bucket.location(key), options.range.clone(), size)? != (0..size)
    {
        // The caller reads an earlier version, which is the start of this object.
        drop(found);
        let options = UfsReadOptions {
            is_whole: false,
            ..options.clone()
        };
        return Box::pin(read(bucket, key, &options)).await;
    }
    Ok((found, headers))
}

/// Starts reading the required version of `key` by its version ID. Fails with `Stale` if the store
/// does not have that version or does not let these credentials read it.
pub(super) async fn read_noncurrent(
    bucket: &Bucket,
    key: &UfsKey,
    mut options: UfsReadOptions,
) -> Result<ReadBody> {
    let stale = || UfsError::Stale {
        at: bucket.location(key),
    };
    let read = async {
        let required = options.required.as_mut().ok_or_else(stale)?;
        if required.version_id.is_none() {
            let found = find_version_id(bucket, key, required).await?;
            required.version_id = Some(found.ok_or_else(stale)?);
        }
        read(bucket, key, &options).await
    };
    match read.await {
        Ok((read, _)) => Ok(read),
        Err(UfsError::NotFound { .. }) => Err(stale()),
        // The permissions for earlier versions are optional, and not every store has the requests.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::Unsupported | ErrorKind::InvalidArgument
            ) =>
        {
            tracing::debug!(%error, "cannot read an earlier version of an object");
            Err(stale())
        }
        Err(error) => Err(error),
    }
}

/// Sends the `GET` of a read, with a presigned URL if this client has no credentials.
async fn send_get(
    bucket: &Bucket,
    key: &UfsKey,
    options: &UfsReadOptions,
    with_checksum: bool,
) -> Result<HttpResponse> {
    let required = options.required.as_ref();
    let etag = required.map(|version| ("if-match", quoted_etag(version)));
    let range = if with_checksum {
        Some((CHECKSUM_MODE_HEADER, "ENABLED".to_owned()))
    } else {
        range_or_suffix_header(options).map(|range| ("range", range))
    };
    let query = requested_version_id(options).map(|id| ("versionId", id));
    let request = S3Request {
        key: Some(key),
        query: query.as_slice(),
        headers: etag.into_iter().chain(range).collect(),
        ..S3Request::default()
    };
    let to_error = |fault| bucket.route.read_context(key).into_error(fault);
    let Some(((signer, prefix), version)) = bucket.read_signer.as_ref().zip(required) else {
        let response = with_timeout(READ_DEADLINE, bucket.client.send(request)).await;
        return response.map_err(to_error);
    };
    let mut source = Source {
        key: UfsKey::new(key.as_str().strip_prefix(prefix).unwrap_or_default()),
        version: version.clone(),
    };
    source.version.version_id = requested_version_id(options).map(str::to_owned);
    let request = &request;
    let get = |url: String| async move {
        let sent = bucket.client.send_presigned(request.clone(), &url);
        with_timeout(READ_DEADLINE, sent).await.map_err(to_error)
    };
    get_presigned(signer, bucket.location(key), source, get).await
}

/// Returns the ID of the newest version of `key` that has the ETag of `wanted`. Searches one page,
/// which holds the key's 1,000 newest versions.
async fn find_version_id(
    bucket: &Bucket,
    key: &UfsKey,
    wanted: &ObjectVersion,
) -> Result<Option<String>> {
    // A presigned URL allows no listing.
    if bucket.read_signer.is_some() {
        return Ok(None);
    }
    // This spares an unversioned bucket a request that its credentials often may not send.
    let current = bucket.head(key).await?;
    if current.is_some_and(|current| current.version.version_id.is_none()) {
        return Ok(None);
    }
    let request = S3Request {
        method: Method::GET,
        query: &[
            ("versions", ""),
            ("encoding-type", "url"),
            ("prefix", key.as_str()),
        ],
        ..S3Request::default()
    };
    let fetched = bucket.client.fetch(request, READ_DEADLINE).await;
    let context = bucket.route.read_context(key);
    let (listed, _): (ListVersionsResponse, _) =
        fetched.map_err(|fault| context.into_error(fault))?;
    let encoding = listed.encoding_type.as_deref();
    let found = listed.version.into_iter().find(|item| {
        version_from_etag(&item.e_tag, None) == *wanted
            && decode_listed_key(&item.key, encoding).is_ok_and(|listed| listed == *key)
    });
    Ok(found.map(|item| item.version_id))
}
