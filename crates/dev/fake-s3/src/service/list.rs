//! Handlers that list objects (API versions 1 and 2), multipart uploads and parts.

use std::sync::Arc;

use s3s::dto::*;
use s3s::{S3Request, S3Result, s3_error};

use super::{Store, to_i64};
use crate::faults::FaultAction;
use crate::listing::{
    Entry, ListRequest, Page, Resume, decode_token, encode_token, list, list_by_directory,
    url_encode,
};
use crate::store::{Bucket, Objects};

/// Maximum number of entries on one page of an S3 listing.
const MAX_PAGE_SIZE: i32 = 1000;

/// Lists all versions under a prefix on one page, without encoding their keys.
pub(super) async fn versions(
    store: &Store,
    request: S3Request<ListObjectVersionsInput>,
) -> S3Result<ListObjectVersionsOutput> {
    let prefix = request.input.prefix.unwrap_or_default();
    store.read(&request.input.bucket, |bucket| {
        let mut versions = Vec::new();
        for key in bucket
            .versions
            .keys()
            .filter(|key| key.starts_with(&prefix))
        {
            versions.extend(bucket.versions.of(key).map(|version| ObjectVersion {
                key: Some(key.clone()),
                version_id: Some(version.id.clone()),
                e_tag: Some(ETag::Strong(version.object.etag.clone())),
                ..Default::default()
            }));
        }
        Ok(ListObjectVersionsOutput {
            versions: Some(versions),
            ..Default::default()
        })
    })
}

pub(super) async fn objects_v2(
    store: &Store,
    request: S3Request<ListObjectsV2Input>,
) -> S3Result<ListObjectsV2Output> {
    let is_reversed = super::exchange(&request)?.action() == Some(FaultAction::ReverseListing);
    let input = request.input;
    let resume = match (&input.continuation_token, &input.start_after) {
        (Some(token), _) => decode_token(token)
            .ok_or_else(|| s3_error!(InvalidArgument, "the continuation token is invalid"))?,
        (None, Some(key)) => start_after(store, key),
        (None, None) => Resume::Start,
    };
    let max_keys = page_size(store, input.max_keys)?;
    let list = if store.profile().behavior().lists_by_directory {
        list_by_directory
    } else {
        list
    };
    let request = ListRequest {
        prefix: input.prefix.as_deref().unwrap_or(""),
        delimiter: input.delimiter.as_deref(),
        resume,
        max_entries: max_keys,
    };
    let lists_deleted =
        store.profile().behavior().lists_deleted_prefixes && request.delimiter == Some("/");
    let page = store.read(&input.bucket, |bucket| {
        Ok(if lists_deleted && bucket.versions.is_enabled {
            list(&with_deleted_prefixes(bucket, request.prefix), &request)
        } else {
            list(&bucket.objects, &request)
        })
    })?;
    let encoder = KeyEncoder::new(input.encoding_type.as_ref());
    let key_count = i32::try_from(page.entries.len()).ok();
    let is_truncated = page.truncated;
    let next = page.next();
    let (mut contents, common_prefixes) = split(page, encoder);
    if is_reversed {
        contents.reverse();
    }
    Ok(ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: encoder.encode_opt(input.prefix),
        delimiter: encoder.encode_opt(input.delimiter),
        start_after: encoder.encode_opt(input.start_after),
        encoding_type: input.encoding_type,
        max_keys: i32::try_from(max_keys).ok(),
        key_count,
        is_truncated: Some(is_truncated),
        continuation_token: input.continuation_token,
        next_continuation_token: next.as_ref().and_then(encode_token),
        contents: Some(contents),
        common_prefixes: Some(common_prefixes),
        request_charged: None,
    })
}

/// Returns the objects of `bucket`, and the deleted ones that are in a subdirectory of `prefix`.
fn with_deleted_prefixes(bucket: &Bucket, prefix: &str) -> Objects {
    let mut objects = bucket.objects.clone();
    for key in bucket.versions.keys() {
        if key.strip_prefix(prefix).is_some_and(|it| it.contains('/'))
            && let Some(version) = bucket.versions.of(key).next()
        {
            objects.insert(key.clone(), Arc::clone(&version.object));
        }
    }
    objects
}

fn start_after(store: &Store, key: &str) -> Resume {
    if store.profile().behavior().start_after_skips_prefix {
        Resume::Past(key.to_owned())
    } else {
        Resume::After(key.to_owned())
    }
}

pub(super) async fn objects_v1(
    store: &Store,
    request: S3Request<ListObjectsInput>,
) -> S3Result<ListObjectsOutput> {
    let input = request.input;
    let max_keys = page_size(store, input.max_keys)?;
    // The marker is the last entry of the previous page, so every store skips its common prefix.
    let resume = input.marker.clone().map_or(Resume::Start, Resume::Past);
    let page = store.read(&input.bucket, |bucket| {
        Ok(list(
            &bucket.objects,
            &ListRequest {
                prefix: input.prefix.as_deref().unwrap_or(""),
                delimiter: input.delimiter.as_deref(),
                resume,
                max_entries: max_keys,
            },
        ))
    })?;
    let encoder = KeyEncoder::new(input.encoding_type.as_ref());
    let is_truncated = page.truncated;
    let last = page.entries.last().filter(|_| is_truncated);
    let next_marker = last.map(|entry| encoder.encode(entry.name()));
    let (contents, common_prefixes) = split(page, encoder);
    Ok(ListObjectsOutput {
        name: Some(input.bucket),
        prefix: encoder.encode_opt(input.prefix),
        delimiter: encoder.encode_opt(input.delimiter),
        marker: encoder.encode_opt(input.marker),
        encoding_type: input.encoding_type,
        max_keys: i32::try_from(max_keys).ok(),
        is_truncated: Some(is_truncated),
        next_marker,
        contents: Some(contents),
        common_prefixes: Some(common_prefixes),
        request_charged: None,
    })
}

fn page_size(store: &Store, requested: Option<i32>) -> S3Result<usize> {
    let requested = requested.unwrap_or(MAX_PAGE_SIZE).min(MAX_PAGE_SIZE);
    let requested = usize::try_from(requested);
    let requested =
        requested.map_err(|_| s3_error!(InvalidArgument, "the page size must not be negative"))?;
    Ok(requested.min(store.page_size()))
}

/// Encodes keys and prefixes in a response according to the request's `encoding-type`.
#[derive(Clone, Copy)]
struct KeyEncoder {
    url: bool,
}

impl KeyEncoder {
    fn new(encoding: Option<&EncodingType>) -> Self {
        Self {
            url: encoding.is_some_and(|encoding| encoding.as_str() == EncodingType::URL),
        }
    }

    fn encode(self, name: &str) -> String {
        if self.url {
            url_encode(name)
        } else {
            name.to_owned()
        }
    }

    fn encode_opt(self, name: Option<String>) -> Option<String> {
        name.map(|name| self.encode(&name))
    }
}

fn split(page: Page, encoder: KeyEncoder) -> (Vec<Object>, Vec<CommonPrefix>) {
    let mut contents = Vec::new();
    let mut groups = Vec::new();
    for entry in page.entries {
        match entry {
            Entry::Group(prefix) => groups.push(CommonPrefix {
                prefix: Some(encoder.encode(&prefix)),
            }),
            Entry::Object(key, object) => contents.push(Object {
                key: Some(encoder.encode(&key)),
                e_tag: Some(ETag::Strong(object.etag.clone())),
                last_modified: Some(object.modified.into()),
                size: Some(to_i64(object.blob.len())),
                storage_class: Some(
                    match object.attributes.storage.get(crate::object::storage::CLASS) {
                        Some(class) => class.clone().into(),
                        None => ObjectStorageClass::from_static(ObjectStorageClass::STANDARD),
                    },
                ),
                ..Default::default()
            }),
        }
    }
    (contents, groups)
}

pub(super) async fn uploads(
    store: &Store,
    request: S3Request<ListMultipartUploadsInput>,
) -> S3Result<ListMultipartUploadsOutput> {
    let input = request.input;
    if input
        .delimiter
        .as_deref()
        .is_some_and(|delimiter| !delimiter.is_empty())
    {
        return Err(s3_error!(
            NotImplemented,
            "listing uploads with a delimiter is not supported"
        ));
    }
    let encoder = KeyEncoder::new(input.encoding_type.as_ref());
    let max_uploads = page_size(store, input.max_uploads)?;
    let prefix = input.prefix.as_deref().unwrap_or("");
    let is_after_marker = |key: &str, id: &str| {
        let marker = input.key_marker.as_deref().unwrap_or("");
        match input.upload_id_marker.as_deref() {
            Some(id_marker) if !id_marker.is_empty() => (key, id) > (marker, id_marker),
            Some(_) | None => marker.is_empty() || key > marker,
        }
    };
    let mut found = store.read(&input.bucket, |bucket| {
        let all = bucket.uploads.iter();
        let wanted = all.filter(|(key, id, _)| key.starts_with(prefix) && is_after_marker(key, id));
        let described =
            wanted.map(|(key, id, upload)| (key.to_owned(), id.to_owned(), upload.initiated));
        Ok(described.take(max_uploads + 1).collect::<Vec<_>>())
    })?;
    let is_truncated = found.len() > max_uploads && max_uploads > 0;
    found.truncate(max_uploads);
    let last = found.last().filter(|_| is_truncated).cloned();
    let describe =
        |(key, id, initiated): (String, String, std::time::SystemTime)| MultipartUpload {
            key: Some(encoder.encode(&key)),
            upload_id: Some(id),
            initiated: Some(initiated.into()),
            ..Default::default()
        };
    Ok(ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: encoder.encode_opt(input.prefix),
        key_marker: encoder.encode_opt(input.key_marker),
        upload_id_marker: input.upload_id_marker,
        encoding_type: input.encoding_type,
        max_uploads: i32::try_from(max_uploads).ok(),
        is_truncated: Some(is_truncated),
        next_key_marker: last.as_ref().map(|(key, ..)| encoder.encode(key)),
        next_upload_id_marker: last.map(|(_, id, _)| id),
        uploads: Some(found.into_iter().map(describe).collect()),
        ..Default::default()
    })
}

pub(super) async fn parts(
    store: &Store,
    request: S3Request<ListPartsInput>,
) -> S3Result<ListPartsOutput> {
    let input = request.input;
    let max_parts = page_size(store, input.max_parts)?;
    let marker = input.part_number_marker.unwrap_or(0);
    let mut algorithm = None;
    let mut parts = store.read(&input.bucket, |bucket| {
        let upload = bucket.uploads.get(&input.key, &input.upload_id)?;
        algorithm = upload
            .attributes
            .storage
            .get(crate::object::storage::ALGORITHM)
            .cloned();
        let checksum = |part: &crate::upload::Part, name| {
            (part.checksum.clone()).filter(|_| algorithm.as_deref() == Some(name))
        };
        let wanted = upload.parts.iter().filter(|(number, _)| **number > marker);
        let describe = |(number, part): (&i32, &crate::upload::Part)| Part {
            part_number: Some(*number),
            checksum_crc32: checksum(part, "CRC32"),
            checksum_crc32c: checksum(part, "CRC32C"),
            checksum_crc64nvme: checksum(part, "CRC64NVME"),
            checksum_sha1: checksum(part, "SHA1"),
            checksum_sha256: checksum(part, "SHA256"),
            e_tag: Some(ETag::Strong(part.etag())),
            size: Some(to_i64(part.blob.len())),
            last_modified: Some(part.modified.into()),
            ..Part::default()
        };
        Ok(wanted.map(describe).take(max_parts + 1).collect::<Vec<_>>())
    })?;
    let is_truncated = parts.len() > max_parts;
    parts.truncate(max_parts);
    Ok(ListPartsOutput {
        checksum_algorithm: algorithm.map(Into::into),
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        max_parts: i32::try_from(max_parts).ok(),
        part_number_marker: input.part_number_marker,
        is_truncated: Some(is_truncated),
        next_part_number_marker: parts
            .last()
            .filter(|_| is_truncated)
            .and_then(|part| part.part_number),
        parts: Some(parts),
        ..Default::default()
    })
}
