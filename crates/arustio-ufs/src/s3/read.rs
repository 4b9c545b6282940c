//! Reads the noncurrent versions of objects in a versioned bucket (R8).
//!
//! A listing of objects has no version IDs, so a reader may know only the ETag. The ID is then
//! looked up with `ListObjectVersions`.

use arustio_types::{Classify as _, ErrorKind, ObjectVersion, UfsKey};
use http::Method;

use super::fault::PreconditionFailure;
use super::messages::{READ_DEADLINE, version_from_etag, with_timeout};
use super::s3::Shared;
use super::s3_requests::S3Request;
use super::s3_xml::{ListVersionsResponse, decode_listed_key, parse};
use crate::error::{Result, UfsError};
use crate::ufs::{ReadBody, UfsReadOptions};

/// Starts reading the required version of `key` by its version ID. Fails with `Stale` if the store
/// does not have that version or does not let these credentials read it.
pub(super) async fn read_noncurrent(
    shared: &Shared,
    key: &UfsKey,
    mut options: UfsReadOptions,
) -> Result<ReadBody> {
    let stale = || UfsError::Stale {
        at: shared.location(key),
    };
    let read = async {
        let required = options.required.as_mut().ok_or_else(stale)?;
        if required.version_id.is_none() {
            let found = find_version_id(shared, key, required).await?;
            required.version_id = Some(found.ok_or_else(stale)?);
        }
        shared.read(key, &options).await
    };
    match read.await {
        Ok((read, _)) => Ok(read),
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

/// Returns the ID of the newest version of `key` that has the ETag of `wanted`. Searches one page,
/// which holds the key's 1,000 newest versions.
async fn find_version_id(
    shared: &Shared,
    key: &UfsKey,
    wanted: &ObjectVersion,
) -> Result<Option<String>> {
    // A presigned URL allows no listing.
    if shared.read_signer.is_some() {
        return Ok(None);
    }
    // This spares an unversioned bucket a request that its credentials often may not send.
    let current = shared.head(key).await?;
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
    let listed = with_timeout(READ_DEADLINE, async {
        parse::<ListVersionsResponse>(&shared.client.request(request).await?)
    });
    let context = shared.context(key, false, PreconditionFailure::Stale);
    let listed = listed.await.map_err(|fault| context.into_error(fault))?;
    let encoding = listed.encoding_type.as_deref();
    let found = listed.version.into_iter().find(|item| {
        version_from_etag(&item.e_tag, None) == *wanted
            && decode_listed_key(&item.key, encoding).is_ok_and(|listed| listed == *key)
    });
    Ok(found.map(|item| item.version_id))
}
