//! Handlers that create multipart uploads, upload parts, and complete or abort the uploads.

use std::sync::Arc;

use s3s::dto::*;
use s3s::{S3Request, S3Result, s3_error};

use super::object::UploadBody;
use super::{Store, exchange};
use crate::S3Operation;
use crate::condition::Conditions;
use crate::object::storage;
use crate::object::{ObjectAttributes, parse_tags};
use crate::upload::{MAX_PART_NUMBER, Part as StoredPart};

pub(super) async fn create(
    store: &Store,
    request: S3Request<CreateMultipartUploadInput>,
) -> S3Result<CreateMultipartUploadOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    if !store.profile().behavior().allows_dir_key_uploads && input.key.ends_with('/') {
        return Err(s3_error!(
            InvalidArgument,
            "this store does not support multipart uploads to keys that end with a slash"
        ));
    }
    let features = store.features(&input.bucket)?;
    let mut stored = features.of_new_object(&request.headers)?;
    stored.extend(features.of_new_upload(&request.headers));
    exchange.report(stored.clone());
    let attributes = ObjectAttributes {
        storage: stored,
        content_type: input.content_type,
        content_encoding: input.content_encoding,
        content_disposition: input.content_disposition,
        content_language: input.content_language,
        cache_control: input.cache_control,
        metadata: input.metadata.unwrap_or_default(),
        tags: parse_tags(input.tagging.as_deref()),
        annotations: Default::default(),
    };
    exchange.before_apply().await?;
    let upload_id = store.write(&input.bucket, |bucket| {
        Ok(bucket.uploads.create(input.key.clone(), attributes))
    })?;
    Ok(CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(upload_id),
        ..Default::default()
    })
}

pub(super) fn check_part_number(number: i32) -> S3Result<()> {
    if (1..=MAX_PART_NUMBER).contains(&number) {
        return Ok(());
    }
    Err(s3_error!(
        InvalidArgument,
        "the part number is not between 1 and {}",
        MAX_PART_NUMBER
    ))
}

pub(super) async fn part(
    store: &Store,
    request: S3Request<UploadPartInput>,
) -> S3Result<UploadPartOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    check_part_number(input.part_number)?;
    let stored = store.read(&input.bucket, |bucket| {
        let upload = bucket.uploads.get(&input.key, &input.upload_id)?;
        Ok(upload.attributes.storage.clone())
    })?;
    let has_md5 = input.content_md5.is_some();
    let body = UploadBody {
        body: input.body,
        content_length: input.content_length,
        content_md5: input.content_md5,
    };
    let (blob, md5) = body.collect().await?;
    let features = store.features(&input.bucket)?;
    let checksums = features.verified_checksum(
        S3Operation::UploadPart,
        &request.headers,
        request.trailing_headers,
        &blob,
    );
    let mut reported = checksums.await?;
    let is_locked = store.read(&input.bucket, |it| Ok(it.reports_default_retention))?;
    if is_locked && !has_md5 && reported.is_empty() {
        return Err(s3_error!(InvalidRequest, "Object Lock requires a checksum"));
    }
    let mut part = StoredPart::new(blob, md5);
    if let Some(name) = storage::part_checksum_header(&stored) {
        let missing = || s3_error!(InvalidRequest, "{name} is missing");
        part.checksum = Some(reported.get(&name).ok_or_else(missing)?.clone());
    }
    reported.extend(storage::encryption(&stored));
    exchange.report(reported);
    let etag = part.etag();
    exchange.before_apply().await?;
    store.write(&input.bucket, |bucket| {
        let upload = bucket.uploads.get_mut(&input.key, &input.upload_id)?;
        upload.parts.insert(input.part_number, part);
        Ok(())
    })?;
    Ok(UploadPartOutput {
        e_tag: Some(ETag::Strong(etag)),
        ..Default::default()
    })
}

pub(super) async fn complete(
    store: &Store,
    request: S3Request<CompleteMultipartUploadInput>,
) -> S3Result<CompleteMultipartUploadOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    let behavior = store.profile().behavior();
    let conditions = behavior.complete.effective(Conditions {
        if_match: input.if_match,
        if_none_match: input.if_none_match,
    })?;
    let mut checksums = listed_checksums(input.multipart_upload.as_ref());
    // Mountpoint sends a checksum in the trailer of each part, and lists those here.
    if !store.features(&input.bucket)?.has_checksums {
        checksums.clear();
    }
    let requested = requested_parts(input.multipart_upload)?;
    exchange.before_apply().await?;
    let mut object = store.read(&input.bucket, |bucket| {
        let upload = bucket.uploads.get(&input.key, &input.upload_id)?;
        let object = upload.assemble(&requested, store.min_part_bytes(), behavior.equal_parts)?;
        let parts = requested
            .iter()
            .filter_map(|(number, _)| upload.parts.get(number));
        if !parts
            .filter_map(|part| part.checksum.as_ref())
            .eq(&checksums)
        {
            return Err(s3_error!(InvalidPart, "a checksum is missing or wrong"));
        }
        Ok(object)
    })?;
    storage::complete(&mut object.attributes.storage, &checksums, &object.blob).await;
    if behavior.reports_all_encryption {
        exchange.report(storage::encryption(&object.attributes.storage));
    }
    let etag = store.write(&input.bucket, |bucket| {
        let upload = bucket.uploads.get(&input.key, &input.upload_id)?;
        let is_overtaken = upload.is_overtaken && behavior.overtakes_uploads;
        let object = Arc::new(object);
        let etag = object.etag.clone();
        // If the precondition fails, the upload is left unchanged.
        if !is_overtaken {
            bucket.put(input.key.clone(), object, &conditions)?;
        } else if conditions.if_match.is_some() || conditions.if_none_match.is_some() {
            conditions.check_write(bucket.objects.get(&input.key).as_deref())?;
            return Err(s3_error!(ConditionalRequestConflict));
        }
        bucket.uploads.remove(&input.key, &input.upload_id)?;
        Ok(etag)
    })?;
    Ok(CompleteMultipartUploadOutput {
        location: Some(format!("/{}/{}", input.bucket, input.key)),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: Some(ETag::Strong(if behavior.completion_has_etag {
            etag
        } else {
            String::new()
        })),
        ..Default::default()
    })
}

fn listed_checksums(requested: Option<&CompletedMultipartUpload>) -> Vec<String> {
    let parts = requested.iter().flat_map(|it| it.parts.iter().flatten());
    let checksums = parts.flat_map(|part| {
        [
            &part.checksum_crc32,
            &part.checksum_crc32c,
            &part.checksum_crc64nvme,
            &part.checksum_sha1,
            &part.checksum_sha256,
        ]
    });
    checksums.flatten().cloned().collect()
}

fn requested_parts(
    requested: Option<CompletedMultipartUpload>,
) -> S3Result<Vec<(i32, Option<String>)>> {
    let parts = requested
        .and_then(|requested| requested.parts)
        .unwrap_or_default();
    let name = |part: CompletedPart| {
        let number = part.part_number.ok_or_else(|| s3_error!(MalformedXML))?;
        Ok((number, part.e_tag.map(ETag::into_value)))
    };
    parts.into_iter().map(name).collect()
}

pub(super) async fn abort(
    store: &Store,
    request: S3Request<AbortMultipartUploadInput>,
) -> S3Result<AbortMultipartUploadOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    exchange.before_apply().await?;
    store.write(&input.bucket, |bucket| {
        bucket.uploads.remove(&input.key, &input.upload_id)
    })?;
    Ok(AbortMultipartUploadOutput::default())
}
