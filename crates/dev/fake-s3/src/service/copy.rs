//! Handlers for server-side copies: `CopyObject` and `UploadPartCopy`.

use std::sync::Arc;

use s3s::dto::*;
use s3s::{S3Request, S3Result, s3_error};

use super::multipart::check_part_number;
use super::{Store, check_version, exchange};
use crate::clock_and_ids::now;
use crate::condition::Conditions;
use crate::exchange::Exchange;
use crate::object::storage;
use crate::object::{Object as Stored, ObjectAttributes, parse_tags};
use crate::upload::Part as StoredPart;

/// The most bytes that one request can copy, as in S3.
const MAX_COPY_BYTES: u64 = 5 << 30;

pub(super) async fn copy(
    store: &Store,
    request: S3Request<CopyObjectInput>,
) -> S3Result<CopyObjectOutput> {
    let exchange = exchange(&request)?;
    let behavior = store.profile().behavior();
    behavior.check_source(&request.headers)?;
    let destination = Conditions::from_headers(&request.headers)?;
    let destination = behavior.copy_target.effective(destination)?;
    let input = request.input;
    let source_conditions = behavior.copy_source.effective(Conditions {
        if_match: input.copy_source_if_match,
        if_none_match: input.copy_source_if_none_match,
    })?;
    let source = find_source(store, &input.copy_source, &source_conditions)?;
    let replaces = input
        .metadata_directive
        .is_some_and(|directive| directive.as_str() == MetadataDirective::REPLACE);
    let mut attributes = if replaces {
        ObjectAttributes {
            content_type: input.content_type,
            content_encoding: input.content_encoding,
            content_disposition: input.content_disposition,
            content_language: input.content_language,
            cache_control: input.cache_control,
            metadata: input.metadata.unwrap_or_default(),
            // The default tagging directive is `COPY`.
            ..source.attributes.clone()
        }
    } else {
        source.attributes.clone()
    };
    attributes.storage = (store.features(&input.bucket)?).of_new_object(&request.headers)?;
    if behavior.reports_all_encryption {
        exchange.report(storage::encryption(&attributes.storage));
    }
    let directive = input.tagging_directive;
    if directive.is_some_and(|directive| directive.as_str() == TaggingDirective::REPLACE) {
        attributes.tags = parse_tags(input.tagging.as_deref());
    }
    if input
        .annotation_directive
        .is_some_and(|it| it.as_str() == AnnotationDirective::EXCLUDE)
    {
        attributes.annotations.clear();
    }
    wait_for_copy(store, &exchange, source.blob.len()).await?;
    // A copy is a single-part object even if its source was multipart, so its ETag is the plain
    // MD5.
    let md5 = source.blob.md5().await;
    let object = Arc::new(Stored::new(source.blob.clone(), md5, attributes));
    let etag = object.etag.clone();
    let modified = object.modified;
    exchange.before_apply().await?;
    store.write(&input.bucket, |bucket| {
        bucket.put(input.key, object, &destination)
    })?;
    Ok(CopyObjectOutput {
        copy_object_result: Some(CopyObjectResult {
            e_tag: Some(ETag::Strong(etag)),
            last_modified: Some(modified.into()),
            ..Default::default()
        }),
        ..Default::default()
    })
}

/// Waits for as long as copying `bytes` takes. Fails if one request cannot copy that many.
async fn wait_for_copy(store: &Store, exchange: &Exchange, bytes: u64) -> S3Result<()> {
    if bytes > MAX_COPY_BYTES {
        return Err(s3_error!(
            InvalidRequest,
            "one request can copy at most 5 GiB"
        ));
    }
    store.copy_rate.copy(exchange, bytes).await
}

fn find_source(
    store: &Store,
    source: &CopySource,
    conditions: &Conditions,
) -> S3Result<Arc<Stored>> {
    let CopySource::Bucket {
        bucket,
        key,
        version_id,
    } = source
    else {
        return Err(s3_error!(
            NotImplemented,
            "the copy source must be a bucket and a key"
        ));
    };
    check_version(version_id.as_deref())?;
    if key.ends_with('/') && !store.profile().behavior().copies_markers {
        return Err(s3_error!(InvalidArgument, "the copy source is a directory"));
    }
    let object = store.object(bucket, key)?;
    conditions.check_source(&object)?;
    object.check_readable()?;
    Ok(object)
}

pub(super) async fn part(
    store: &Store,
    request: S3Request<UploadPartCopyInput>,
) -> S3Result<UploadPartCopyOutput> {
    let exchange = exchange(&request)?;
    let behavior = store.profile().behavior();
    if !behavior.copies_parts {
        return Err(s3_error!(NotImplemented, "UploadPartCopy is not supported"));
    }
    behavior.check_source(&request.headers)?;
    let input = request.input;
    check_part_number(input.part_number)?;
    let conditions = behavior.part_source.effective(Conditions {
        if_match: input.copy_source_if_match,
        if_none_match: input.copy_source_if_none_match,
    })?;
    let source = find_source(store, &input.copy_source, &conditions)?;
    let range = source_range(input.copy_source_range.as_deref(), source.blob.len())?;
    let blob = source.blob.slice(range);
    wait_for_copy(store, &exchange, blob.len()).await?;
    let md5 = blob.md5().await;
    let part = StoredPart::new(blob, md5);
    let etag = part.etag();
    exchange.before_apply().await?;
    store.write(&input.bucket, |bucket| {
        let upload = bucket.uploads.get_mut(&input.key, &input.upload_id)?;
        // MinIO does not compute the checksum of a copied part.
        if upload.attributes.storage.contains_key(storage::ALGORITHM) {
            return Err(s3_error!(InvalidArgument, "the checksum is missing"));
        }
        upload.parts.insert(input.part_number, part);
        Ok(())
    })?;
    Ok(UploadPartCopyOutput {
        copy_part_result: Some(CopyPartResult {
            e_tag: Some(ETag::Strong(etag)),
            last_modified: Some(now().into()),
            ..Default::default()
        }),
        ..Default::default()
    })
}

/// Parses `x-amz-copy-source-range`. Unlike the range of a read, it needs both bounds and must be
/// within the object. `None` selects the whole object.
fn source_range(range: Option<&str>, len: u64) -> S3Result<std::ops::Range<u64>> {
    let Some(range) = range else {
        return Ok(0..len);
    };
    match Range::parse(range) {
        Ok(Range::Int {
            first,
            last: Some(last),
        }) if last < len => Ok(first..last + 1),
        Ok(Range::Int { last: Some(_), .. }) => Err(s3_error!(InvalidRange)),
        Ok(_) | Err(_) => Err(s3_error!(
            InvalidArgument,
            "x-amz-copy-source-range must be bytes=first-last"
        )),
    }
}
