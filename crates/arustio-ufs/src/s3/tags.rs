//! Reads and replaces the tags of an object.

use std::time::Duration;

use arustio_types::UfsKey;
use bytes::Bytes;
use http::Method;

use super::client::Bucket;
use super::request::S3Request;
use super::xml::{TaggingResponse, tagging_document};
use crate::error::{Result, UfsError};
use crate::http::checksum::content_md5;
use crate::http::fault::PreconditionFailure;
use crate::http::messages::{READ_DEADLINE, with_timeout};
use crate::ufs::{ObjectTags, Payload};

/// Returns the tags of `key`. Fails with `Stale` if the object is gone.
pub(super) async fn read_tags(bucket: &Bucket, key: &UfsKey) -> Result<ObjectTags> {
    let request = S3Request {
        method: Method::GET,
        key: Some(key),
        query: &[("tagging", "")],
        ..S3Request::default()
    };
    let fetched = bucket.client.fetch(request, READ_DEADLINE).await;
    let to_error = |fault| match bucket.route.read_context(key).into_error(fault) {
        UfsError::NotFound { at } => UfsError::Stale { at },
        error => error,
    };
    let (response, _): (TaggingResponse, _) = fetched.map_err(to_error)?;
    let tags = response.tag_set.tag.into_iter();
    Ok(tags.map(|tag| (tag.key, tag.value)).collect())
}

/// Replaces the tags of `key`. Fails with `Stale` if the object is gone. An empty set is written
/// too, because deleting it would need another permission.
pub(super) async fn write_tags(
    bucket: &Bucket,
    key: &UfsKey,
    tags: &ObjectTags,
    deadline: Duration,
) -> Result<()> {
    let body = Payload::from(Bytes::from(tagging_document(tags)));
    let request = S3Request {
        method: Method::PUT,
        key: Some(key),
        query: &[("tagging", "")],
        headers: vec![("content-md5", content_md5(&body))],
        body,
        ..S3Request::default()
    };
    let sent = with_timeout(deadline, bucket.client.send(request)).await;
    let context = bucket.route.context(key, true, PreconditionFailure::Stale);
    match sent.map_err(|fault| context.into_error(fault)) {
        Err(UfsError::NotFound { at }) => Err(UfsError::Stale { at }),
        sent => sent.map(drop),
    }
}
