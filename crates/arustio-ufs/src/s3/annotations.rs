//! Copies the annotations of an object on Amazon S3.
//!
//! `CopyObject` carries them, but a copy in parts does not, and no `HEAD` reveals them.

use arustio_types::{ObjectVersion, UfsKey};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use http::header::ETAG;
use serde::Deserialize;

use super::client::Bucket;
use super::request::S3Request;
use super::xml::parse;
use crate::capability::Support;
use crate::error::Result;
use crate::http::checksum::content_md5;
use crate::http::client::read_body;
use crate::http::fault::Fault;
use crate::http::messages::{READ_DEADLINE, quoted_etag, with_timeout};
use crate::ufs::Payload;

/// The number of annotations that are copied concurrently. Each has at most 1 MiB.
const CONCURRENCY: usize = 8;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Page {
    annotations: Annotations,
    next_continuation_token: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Annotations {
    annotation_entry: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    annotation_name: String,
}

/// Returns whether `fault` denies a `CopyObject` only because of annotations.
pub(super) fn denies_annotations(fault: &Fault) -> bool {
    matches!(fault, Fault::Rejected(it) if it.status == 403 && it.message.contains("ObjectAnnotation"))
}

/// Implements [`UnderFileSystem::copy_annotations`](crate::UnderFileSystem::copy_annotations).
pub(super) async fn copy(
    bucket: &Bucket,
    source: &UfsKey,
    target: &UfsKey,
    version: &ObjectVersion,
) -> Result<()> {
    // Few other stores than Amazon S3 enforce both, so the others are spared the request.
    let capabilities = bucket.capabilities();
    if capabilities.copy_target_if != Support::Atomic || capabilities.delete_if != Support::Atomic {
        return Ok(());
    }
    let copy_all = async {
        let mut token = None;
        loop {
            let page = with_timeout(READ_DEADLINE, list(bucket, source, token.as_deref())).await?;
            let copy = |entry: Entry| async move {
                let copied = copy_one(bucket, source, target, version, &entry.annotation_name);
                match with_timeout(READ_DEADLINE, copied).await {
                    Err(Fault::Rejected(it)) if it.code == "NoSuchAnnotation" => Ok(()),
                    copied => copied,
                }
            };
            let copies = stream::iter(page.annotations.annotation_entry).map(copy);
            copies
                .buffer_unordered(CONCURRENCY)
                .try_collect::<()>()
                .await?;
            let previous = std::mem::replace(&mut token, page.next_continuation_token);
            if token.is_none() || token == previous {
                return Ok(());
            }
        }
    };
    match copy_all.await {
        // A permission or the feature is missing, or one of the objects has changed.
        Err(Fault::Rejected(it)) if matches!(it.status, 400 | 403..=405 | 412 | 501) => {
            tracing::debug!(%source, code = it.code, "not copying annotations");
            Ok(())
        }
        copied => copied.map_err(|fault| bucket.route.read_context(target).into_error(fault)),
    }
}

async fn list(bucket: &Bucket, key: &UfsKey, token: Option<&str>) -> Result<Page, Fault> {
    let mut query = vec![("annotation", "")];
    query.extend(token.map(|token| ("continuation-token", token)));
    let request = S3Request {
        method: Method::GET,
        key: Some(key),
        query: &query,
        ..S3Request::default()
    };
    let response = bucket.client.send(request).await?;
    // A store that ignores the parameter sends the object itself.
    if response.headers().contains_key(ETAG) {
        return Ok(Page::default());
    }
    parse(&read_body(response.into_body()).await?)
}

async fn copy_one(
    bucket: &Bucket,
    source: &UfsKey,
    target: &UfsKey,
    version: &ObjectVersion,
    name: &str,
) -> Result<(), Fault> {
    let get = S3Request {
        method: Method::GET,
        key: Some(source),
        query: &[("annotation", ""), ("annotationName", name)],
        ..S3Request::default()
    };
    let body = Payload::from(Bytes::from(bucket.client.request(get.clone()).await?));
    let put = S3Request {
        method: Method::PUT,
        key: Some(target),
        headers: vec![
            ("content-md5", content_md5(&body)),
            ("x-amz-object-if-match", quoted_etag(version)),
        ],
        body,
        ..get
    };
    bucket.client.request(put).await.map(drop)
}
