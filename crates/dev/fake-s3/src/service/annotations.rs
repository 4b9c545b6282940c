//! Handlers for the annotations of an object, after botocore's model of S3.

use std::sync::Arc;

use futures::TryStreamExt as _;
use s3s::dto::*;
use s3s::{S3Request, S3Result, s3_error};

use super::{Store, to_i64};
use crate::object::Object as Stored;

/// The number of annotations on a page. It is small, so that tests need several.
const PAGE_SIZE: usize = 2;

pub(super) async fn list(
    store: &Store,
    request: S3Request<ListObjectAnnotationsInput>,
) -> S3Result<ListObjectAnnotationsOutput> {
    let input = request.input;
    let object = store.object(&input.bucket, &input.key)?;
    let start = input.continuation_token.unwrap_or_default();
    let mut rest = object.attributes.annotations.range(start..);
    let page = rest
        .by_ref()
        .take(PAGE_SIZE)
        .map(|(name, payload)| AnnotationEntry {
            annotation_name: name.clone(),
            checksum_algorithm: None,
            e_tag: None,
            last_modified: object.modified.into(),
            replication_status: None,
            size: to_i64(payload.len() as u64),
        });
    Ok(ListObjectAnnotationsOutput {
        annotations: Some(page.collect()),
        next_continuation_token: rest.next().map(|(name, _)| name.clone()),
        ..Default::default()
    })
}

pub(super) async fn get(
    store: &Store,
    request: S3Request<GetObjectAnnotationInput>,
) -> S3Result<GetObjectAnnotationOutput> {
    let input = request.input;
    let object = store.object(&input.bucket, &input.key)?;
    let payload = object.attributes.annotations.get(&input.annotation_name);
    let payload = payload.ok_or_else(|| s3_error!(NoSuchKey))?.clone();
    Ok(GetObjectAnnotationOutput {
        annotation_payload: Some(s3s::Body::from(payload).into()),
        ..Default::default()
    })
}

pub(super) async fn put(
    store: &Store,
    request: S3Request<PutObjectAnnotationInput>,
) -> S3Result<PutObjectAnnotationOutput> {
    let input = request.input;
    let body = input
        .annotation_payload
        .ok_or_else(|| s3_error!(InvalidRequest))?;
    let chunks: Vec<_> = body
        .try_collect()
        .await
        .map_err(|_| s3_error!(IncompleteBody))?;
    store.write(&input.bucket, |bucket| {
        let old = bucket.objects.get(&input.key);
        let old = old.ok_or_else(|| s3_error!(NoSuchKey))?;
        let required = request.headers.get("x-amz-object-if-match");
        if required.is_some_and(|etag| *etag != format!("\"{}\"", old.etag)) {
            return Err(s3_error!(PreconditionFailed));
        }
        let mut attributes = old.attributes.clone();
        attributes
            .annotations
            .insert(input.annotation_name, chunks.concat().into());
        let mut annotated = Stored::with_etag(old.blob.clone(), old.etag.clone(), attributes);
        annotated.modified = old.modified;
        bucket.objects.insert(input.key, Arc::new(annotated));
        Ok(PutObjectAnnotationOutput::default())
    })
}
