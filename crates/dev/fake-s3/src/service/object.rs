//! Handlers that read, inspect, write and delete objects.

use std::ops::Range as ByteRange;
use std::sync::Arc;

use futures::StreamExt;
use s3s::dto::*;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result, StdError, s3_error};

use super::{Store, check_version, exchange, to_i64};
use crate::S3Operation;
use crate::blob::{Blob, BlobWriter, Md5Digest};
use crate::condition::Conditions;
use crate::faults::FaultAction;
use crate::object::storage;
use crate::object::{Object as Stored, ObjectAttributes, parse_tags};

pub(super) async fn get(
    store: &Store,
    request: S3Request<GetObjectInput>,
) -> S3Result<GetObjectOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    let (object, version_id) =
        store.version(&input.bucket, &input.key, input.version_id.as_deref())?;
    let conditions = Conditions {
        if_match: input.if_match,
        if_none_match: input.if_none_match,
    };
    conditions.check_read(&object)?;
    object.check_readable()?;
    let (range, content_range) = resolve_range(input.range, object.blob.len())?;
    let attributes = object.attributes.clone();
    exchange.report(storage::for_read(&attributes.storage, &request.headers));
    let accepted = request.headers.get("accept-encoding");
    let accepted = accepted.and_then(|value| value.to_str().ok());
    if store.profile().behavior().decompresses_gzip
        && attributes.content_encoding.as_deref() == Some("gzip")
        && !accepted.is_some_and(|encodings| encodings.contains("gzip"))
    {
        return Err(s3_error!(
            InvalidRequest,
            "the store would decompress this object"
        ));
    }
    Ok(GetObjectOutput {
        accept_ranges: Some("bytes".to_owned()),
        body: Some(StreamingBlob::new(object.blob.stream(range.clone()))),
        content_length: Some(to_i64(range.end - range.start)),
        content_range,
        e_tag: Some(ETag::Strong(object.etag.clone())),
        last_modified: Some(object.modified.into()),
        version_id,
        content_type: attributes.content_type,
        content_encoding: attributes.content_encoding,
        content_disposition: attributes.content_disposition,
        content_language: attributes.content_language,
        cache_control: attributes.cache_control,
        metadata: Some(attributes.metadata),
        tag_count: i32::try_from(attributes.tags.len())
            .ok()
            .filter(|count| *count > 0),
        ..Default::default()
    })
}

pub(super) async fn head(
    store: &Store,
    request: S3Request<HeadObjectInput>,
) -> S3Result<S3Response<HeadObjectOutput>> {
    let exchange = exchange(&request)?;
    let input = request.input;
    let (object, version_id) =
        store.version(&input.bucket, &input.key, input.version_id.as_deref())?;
    let conditions = Conditions {
        if_match: input.if_match,
        if_none_match: input.if_none_match,
    };
    conditions.check_read(&object)?;
    let (range, content_range) = resolve_range(input.range, object.blob.len())?;
    let attributes = object.attributes.clone();
    exchange.report(storage::for_read(&attributes.storage, &request.headers));
    let mut response = S3Response::new(HeadObjectOutput {
        accept_ranges: Some("bytes".to_owned()),
        content_length: Some(to_i64(range.end - range.start)),
        content_range,
        e_tag: Some(ETag::Strong(object.etag.clone())),
        last_modified: Some(object.modified.into()),
        version_id,
        content_type: attributes.content_type,
        content_encoding: attributes.content_encoding,
        content_disposition: attributes.content_disposition,
        content_language: attributes.content_language,
        cache_control: attributes.cache_control,
        metadata: Some(attributes.metadata),
        ..Default::default()
    });
    if input.key.ends_with('/') && !store.profile().behavior().consistent_marker_etags {
        response.output.e_tag = Some(ETag::Strong(format!("20000f00{}", object.etag)));
    }
    // The typed output has no field for this header.
    if !attributes.tags.is_empty() {
        let count = attributes.tags.len().into();
        response.headers.insert("x-amz-tagging-count", count);
    }
    Ok(response)
}

pub(super) async fn tags(
    store: &Store,
    request: S3Request<GetObjectTaggingInput>,
) -> S3Result<GetObjectTaggingOutput> {
    let object = store.object(&request.input.bucket, &request.input.key)?;
    let tag = |(key, value): (&String, &String)| Tag {
        key: Some(key.clone()),
        value: Some(value.clone()),
    };
    Ok(GetObjectTaggingOutput {
        tag_set: object.attributes.tags.iter().map(tag).collect(),
        ..Default::default()
    })
}

pub(super) async fn set_tags(
    store: &Store,
    request: S3Request<PutObjectTaggingInput>,
) -> S3Result<PutObjectTaggingOutput> {
    let input = request.input;
    let pair = |tag: Tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default());
    let tags = input.tagging.tag_set.into_iter().map(pair).collect();
    store.write(&input.bucket, |bucket| {
        let old = bucket.objects.get(&input.key);
        let old = old.ok_or_else(|| s3_error!(NoSuchKey))?;
        let attributes = ObjectAttributes {
            tags,
            ..old.attributes.clone()
        };
        let mut tagged = Stored::with_etag(old.blob.clone(), old.etag.clone(), attributes);
        tagged.modified = old.modified;
        bucket.objects.insert(input.key, Arc::new(tagged));
        Ok(PutObjectTaggingOutput::default())
    })
}

/// Resolves a `Range` header against the object's length. Returns the byte range, and the
/// `Content-Range` value if a range was requested.
fn resolve_range(range: Option<Range>, len: u64) -> S3Result<(ByteRange<u64>, Option<String>)> {
    let Some(range) = range else {
        return Ok((0..len, None));
    };
    let range = range.check(len).map_err(|_| s3_error!(InvalidRange))?;
    if range.is_empty() {
        return Err(s3_error!(InvalidRange));
    }
    let header = format!("bytes {}-{}/{len}", range.start, range.end - 1);
    Ok((range, Some(header)))
}

pub(super) async fn put(
    store: &Store,
    request: S3Request<PutObjectInput>,
) -> S3Result<PutObjectOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    let features = store.features(&input.bucket)?;
    let mut stored = features.of_new_object(&request.headers)?;
    let body = UploadBody {
        body: input.body,
        content_length: input.content_length,
        content_md5: input.content_md5,
    };
    let (blob, md5) = body.collect().await?;
    let checksum = features.verified_checksum(
        S3Operation::PutObject,
        &request.headers,
        request.trailing_headers,
        &blob,
    );
    stored.extend(checksum.await?);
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
    let if_match = request.headers.get("if-match");
    if if_match.is_some() && exchange.action() == Some(FaultAction::RejectIfMatch) {
        return Err(s3_error!(PreconditionFailed));
    }
    if store.profile().behavior().rejects_quoted_if_match
        && if_match.is_some_and(|etag| etag.as_bytes().starts_with(b"\""))
    {
        return Err(s3_error!(PreconditionFailed));
    }
    let conditions = store.profile().behavior().write.effective(Conditions {
        if_match: input.if_match,
        if_none_match: input.if_none_match,
    })?;
    exchange.before_apply().await?;
    let object = Arc::new(Stored::new(blob, md5, attributes));
    let etag = object.etag.clone();
    store.write(&input.bucket, |bucket| {
        bucket.put(input.key, object, &conditions)
    })?;
    Ok(PutObjectOutput {
        e_tag: Some(ETag::Strong(etag)),
        ..Default::default()
    })
}

/// An incoming request body with its declared length and MD5.
pub(super) struct UploadBody {
    pub(super) body: Option<StreamingBlob>,
    pub(super) content_length: Option<i64>,
    pub(super) content_md5: Option<String>,
}

impl UploadBody {
    /// Reads the whole body and returns it with its MD5. Fails if it does not match the declared
    /// length or MD5.
    pub(super) async fn collect(self) -> S3Result<(Blob, Md5Digest)> {
        let expected = self.content_length.and_then(|len| u64::try_from(len).ok());
        let mut writer = BlobWriter::new(expected.unwrap_or(0));
        if let Some(mut body) = self.body {
            while let Some(data) = body.next().await {
                writer.push(&data.map_err(|error| map_body_error(&error))?);
            }
        }
        if expected.is_some_and(|expected| expected != writer.len()) {
            return Err(s3_error!(IncompleteBody));
        }
        let (blob, md5) = writer.finish();
        match self.content_md5 {
            Some(declared) if declared != base64(md5) => Err(s3_error!(BadDigest)),
            Some(_) | None => Ok((blob, md5)),
        }
    }
}

/// Converts an error from the body stream to an S3 error. `s3s` reports a SHA-256 mismatch with a
/// private error type, so it is detected by its message.
fn map_body_error(error: &StdError) -> S3Error {
    let text = error.to_string();
    if text.contains("Sha256Mismatch") {
        let code = S3ErrorCode::Custom("XAmzContentSHA256Mismatch".into());
        let mut error = S3Error::with_message(code, "the body does not match its signed SHA-256");
        error.set_status_code(http::StatusCode::BAD_REQUEST);
        return error;
    }
    S3Error::with_message(S3ErrorCode::IncompleteBody, text)
}

fn base64(md5: Md5Digest) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(md5)
}

pub(super) async fn delete(
    store: &Store,
    request: S3Request<DeleteObjectInput>,
) -> S3Result<DeleteObjectOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    check_version(input.version_id.as_deref())?;
    let conditions = delete_conditions(store, input.if_match)?;
    exchange.before_apply().await?;
    store.write(&input.bucket, |bucket| {
        bucket.delete(&input.key, &conditions)
    })?;
    Ok(DeleteObjectOutput::default())
}

fn delete_conditions(store: &Store, if_match: Option<ETagCondition>) -> S3Result<Conditions> {
    store.profile().behavior().delete.effective(Conditions {
        if_match,
        if_none_match: None,
    })
}

pub(super) async fn delete_many(
    store: &Store,
    request: S3Request<DeleteObjectsInput>,
) -> S3Result<DeleteObjectsOutput> {
    let exchange = exchange(&request)?;
    let input = request.input;
    if input.delete.objects.len() > 1000 {
        return Err(s3_error!(MalformedXML, "more than 1000 keys"));
    }
    let quiet = input.delete.quiet.unwrap_or(false);
    exchange.before_apply().await?;
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    store.write(&input.bucket, |bucket| {
        for object in input.delete.objects {
            let conditions = delete_conditions(store, object.e_tag.map(ETagCondition::ETag))?;
            match bucket.delete(&object.key, &conditions) {
                Ok(()) => deleted.push(object.key),
                Err(error) => errors.push(delete_error(object.key, &error)),
            }
        }
        Ok(())
    })?;
    let entry = |key| DeletedObject {
        key: Some(key),
        ..Default::default()
    };
    Ok(DeleteObjectsOutput {
        deleted: (!quiet).then(|| deleted.into_iter().map(entry).collect()),
        errors: Some(errors),
        ..Default::default()
    })
}

fn delete_error(key: String, error: &S3Error) -> Error {
    Error {
        code: Some(error.code().as_str().to_owned()),
        key: Some(key),
        message: error.message().map(str::to_owned),
        version_id: None,
    }
}
