//! The operations on multipart uploads, except `UploadPartCopy`.
//!
//! The namespace records an upload and the store holds its parts, so any endpoint can continue it.
//! This module adds S3's rules and error codes.

use arustio_client::{
    ChecksumAlgorithm, CreateOptions, ErrorKind, FileStatus, FsError, FsPath,
    MultipartControl as _, PartInfo, UploadInfo,
};
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{
    AbortMultipartUploadInput, AbortMultipartUploadOutput, ChecksumType, CommonPrefix,
    CompleteMultipartUploadInput, CompleteMultipartUploadOutput, CompletedPart,
    CreateMultipartUploadInput, CreateMultipartUploadOutput, ETag, Initiator,
    ListMultipartUploadsInput, ListMultipartUploadsOutput, ListPartsInput, ListPartsOutput,
    MultipartUpload, Owner, Part, StorageClass, UploadPartInput, UploadPartOutput,
};
use s3s::{S3Error, S3Result, s3_error};

use crate::attributes::{self, NewObject, with_checksum};
use crate::context::Context;
use crate::error::from_fs;
use crate::handlers::bucket;
use crate::handlers::list::Encoding;
use crate::handlers::put::{self, Destination, INTERNAL_UPLOAD_TAG, from_upload};
use crate::screen::header;
use crate::{checksum, names, object};

/// The highest part number, as in S3.
pub(crate) const MAX_PARTS: u32 = 10_000;
/// The minimum size of every part except the last, as in S3.
const MIN_PART_BYTES: u64 = 5 << 20;
/// The default and maximum number of parts or uploads in a listing.
const MAX_LISTED: i32 = 1000;

pub(crate) async fn create_multipart_upload(
    context: &Context,
    input: CreateMultipartUploadInput,
) -> S3Result<CreateMultipartUploadOutput> {
    names::check_fits_xml(&input.key, "upload it with PutObject, or use another key")?;
    let new = NewObject::from_request(&context.headers, input.metadata)?;
    if input.checksum_algorithm.is_some() && new.storage.checksum_algorithm.is_none() {
        return Err(s3_error!(
            NotImplemented,
            "the checksum algorithm of a multipart upload must be one of {}",
            ChecksumAlgorithm::ALL
                .map(ChecksumAlgorithm::name)
                .join(", ")
        ));
    }
    let destination = Destination::new(context, &input.bucket, &input.key).await?;
    destination.require_file()?;
    attributes::report_encryption(context, new.storage.encryption.as_ref());
    let default_type = new.storage.checksum_algorithm.map(|algorithm| {
        let is_whole = algorithm == ChecksumAlgorithm::Crc64Nvme;
        ChecksumType::from_static(if is_whole { "FULL_OBJECT" } else { "COMPOSITE" })
    });
    let options = new.upload_options();
    let upload = context.client().create_upload(&destination.path, options);
    Ok(CreateMultipartUploadOutput {
        upload_id: Some(upload.await.map_err(from_fs)?.id),
        bucket: Some(input.bucket),
        key: Some(input.key),
        checksum_algorithm: input.checksum_algorithm,
        checksum_type: input.checksum_type.or(default_type),
        ..CreateMultipartUploadOutput::default()
    })
}

pub(crate) async fn upload_part(
    context: &Context,
    input: UploadPartInput,
) -> S3Result<UploadPartOutput> {
    let number = part_number(input.part_number)?;
    let path = upload_path(&input.bucket, &input.key)?;
    let (length, data) = context.body()?;
    let length = put::streamed_length(length)?;
    let part = put::send_part(context, &path, &input.upload_id, number, length, data).await?;
    attributes::report_encryption(context, part.storage.encryption.as_ref());
    Ok(UploadPartOutput {
        e_tag: Some(object::part_etag(part.etag)),
        ..UploadPartOutput::default()
    })
}

/// Returns the ETag that Amazon S3 gives an object with `parts`.
fn etag_of(parts: &[(u32, String)]) -> ETag {
    let mut md5 = Md5::default();
    for (_, etag) in parts {
        md5.update(&hex::decode(etag).unwrap_or_default());
    }
    ETag::Strong(format!("{}-{}", hex::encode(md5.finalize()), parts.len()))
}

pub(crate) async fn complete_multipart_upload(
    context: &Context,
    input: CompleteMultipartUploadInput,
) -> S3Result<CompleteMultipartUploadOutput> {
    let listed = input.multipart_upload.and_then(|upload| upload.parts);
    let listed = listed.unwrap_or_default();
    let parts = numbered_parts(&listed)?;
    let client = context.client();
    let id = &input.upload_id;
    let destination = Destination::new(context, &input.bucket, &input.key).await?;
    let path = upload_path(&input.bucket, &input.key)?;
    let etag_of_parts = etag_of(&parts);
    let status = match client.list_parts(&path, id).await {
        Ok(stored) => {
            let selected = selected_parts(&parts, &stored)?;
            let size = i64::try_from(selected.iter().map(|part| part.size).sum::<u64>()).ok();
            if input
                .mpu_object_size
                .is_some_and(|wanted| Some(wanted) != size)
            {
                return Err(s3_error!(
                    InvalidRequest,
                    "the parts do not add up to x-amz-mp-object-size"
                ));
            }
            check_checksums(context, &listed, &selected)?;
            match destination.complete(id, &parts, stored.into()).await {
                Ok(status) => status,
                // The object that fails the conditions may be the result of a concurrent retry.
                Err(error) => match client.upload_info(&path, id).await {
                    Err(closed) if closed.kind() == ErrorKind::NotFound => {
                        Some(earlier_completion(context, &path, id, parts, closed).await?)
                    }
                    _ => return Err(error),
                },
            }
        }
        // This may be the retry of a completion that succeeded, which returns the same result.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Some(earlier_completion(context, &path, id, parts, error).await?)
        }
        Err(error) => return Err(from_fs(error)),
    };
    if let Some(status) = &status {
        attributes::report_written(context, status);
    }
    let stored = status.as_ref().and_then(attributes::stored);
    let checksum = stored.and_then(|it| it.checksum.as_ref());
    let output = CompleteMultipartUploadOutput {
        checksum_type: checksum.map(|it| ChecksumType::from_static(attributes::checksum_type(it))),
        location: Some(context.url()),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: Some(status.as_ref().map_or(etag_of_parts, object::etag)),
        checksum_crc32: input.checksum_crc32,
        checksum_crc32c: input.checksum_crc32c,
        checksum_crc64nvme: input.checksum_crc64nvme,
        checksum_sha1: input.checksum_sha1,
        checksum_sha256: input.checksum_sha256,
        ..CompleteMultipartUploadOutput::default()
    };
    Ok(with_checksum!(output, stored))
}

/// Returns the result of the request that completed an upload. If none did, fails with `closed`,
/// the error that reported that the upload is no longer open.
async fn earlier_completion(
    context: &Context,
    path: &FsPath,
    id: &str,
    parts: Vec<(u32, String)>,
    closed: FsError,
) -> S3Result<FileStatus> {
    let client = context.client();
    match (client.complete_upload(path, id, parts, CreateOptions::new())).await {
        Ok(committed) => Ok(committed.status),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(from_upload(closed)),
        Err(error) => Err(from_upload(error)),
    }
}

pub(crate) async fn abort_multipart_upload(
    context: &Context,
    input: AbortMultipartUploadInput,
) -> S3Result<AbortMultipartUploadOutput> {
    let path = upload_path(&input.bucket, &input.key)?;
    let aborted = context.client().abort_upload(&path, &input.upload_id).await;
    aborted.map_err(from_upload)?;
    Ok(AbortMultipartUploadOutput::default())
}

pub(crate) async fn list_parts(
    context: &Context,
    input: ListPartsInput,
) -> S3Result<ListPartsOutput> {
    let (max_parts, limit) = page_size(input.max_parts)?;
    let path = upload_path(&input.bucket, &input.key)?;
    let stored = context.client().list_parts(&path, &input.upload_id).await;
    let describe = |part: PartInfo| Part {
        part_number: i32::try_from(part.number).ok(),
        size: i64::try_from(part.size).ok(),
        last_modified: Some(object::timestamp(part.modified)),
        e_tag: Some(object::part_etag(part.etag)),
        ..with_checksum!(Part::default(), Some(&part.storage))
    };
    let marker = input.part_number_marker.unwrap_or(0);
    let rest = stored.map_err(from_upload)?.into_iter().map(describe);
    let mut rest = rest.filter(|part| part.part_number > Some(marker));
    let parts = Vec::from_iter(rest.by_ref().take(limit));
    let owner = bucket::owner(&context.account);
    Ok(ListPartsOutput {
        initiator: Some(Initiator {
            display_name: owner.display_name.clone(),
            id: owner.id.clone(),
        }),
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        owner: Some(owner),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        max_parts: Some(max_parts),
        part_number_marker: Some(marker),
        next_part_number_marker: parts.last().map_or(Some(marker), |part| part.part_number),
        is_truncated: Some(rest.next().is_some()),
        parts: Some(parts),
        ..ListPartsOutput::default()
    })
}

pub(crate) async fn list_multipart_uploads(
    context: &Context,
    input: ListMultipartUploadsInput,
) -> S3Result<ListMultipartUploadsOutput> {
    let (max_uploads, limit) = page_size(input.max_uploads)?;
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let directory = bucket::require(&context.account, &input.bucket).await?.path;
    let prefix = input.prefix.unwrap_or_default();
    let delimiter = input.delimiter.unwrap_or_default();
    let key_marker = input.key_marker.unwrap_or_default();
    let id_marker = input.upload_id_marker.unwrap_or_default();
    let common_prefix = |key: &str| {
        let rest = key
            .strip_prefix(&prefix)
            .filter(|_| !delimiter.is_empty())?;
        let (head, _) = rest.split_once(&delimiter)?;
        Some(format!("{prefix}{head}{delimiter}"))
    };

    let mut uploads = Vec::new();
    let mut prefixes = Vec::new();
    // The last entry of the response, and the last upload that was examined.
    let mut last = (key_marker.clone(), id_marker.clone());
    let mut after = Some(last.clone()).filter(|(key, _)| !key.is_empty());
    // A mount has a bounded number of uploads, so scanning those under a common prefix is cheap.
    let is_truncated = 'pages: loop {
        let batch = MAX_LISTED.unsigned_abs() as usize;
        let page = (context.client()).list_uploads(&directory, &prefix, after.take(), batch);
        let page = page.await.map_err(from_fs)?;
        let is_last_page = page.len() < batch;
        for upload in page {
            let key = upload.path.relative_to(&directory).unwrap_or_default();
            let common = common_prefix(key);
            let key = key.to_owned();
            after = Some((key.clone(), upload.id.clone()));
            if upload.tag == INTERNAL_UPLOAD_TAG || common.as_ref().is_some_and(|c| *c <= last.0) {
                continue;
            }
            if uploads.len() + prefixes.len() == limit {
                break 'pages true;
            }
            if let Some(common) = common {
                let prefix = Some(encoding.key(&common));
                prefixes.push(CommonPrefix { prefix });
                last = (common, String::new());
            } else {
                last = (key, upload.id.clone());
                uploads.push(describe_upload(encoding.key(&last.0), upload));
            }
        }
        if is_last_page {
            break false;
        }
    };
    Ok(ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: Some(encoding.key(&prefix)),
        delimiter: encoding.optional(&delimiter),
        key_marker: Some(encoding.key(&key_marker)),
        upload_id_marker: Some(id_marker),
        next_key_marker: Some(encoding.key(&last.0)),
        next_upload_id_marker: Some(last.1),
        max_uploads: Some(max_uploads),
        is_truncated: Some(is_truncated),
        encoding_type: input.encoding_type,
        uploads: Some(uploads),
        common_prefixes: Some(prefixes),
        request_charged: None,
    })
}

/// Validates a part number.
pub(crate) fn part_number(number: i32) -> S3Result<u32> {
    let number = u32::try_from(number).ok();
    let number = number.filter(|number| (1..=MAX_PARTS).contains(number));
    number.ok_or_else(|| s3_error!(InvalidArgument, "a part number must be 1 to {MAX_PARTS}"))
}

/// Returns the path of an existing upload to `key`.
pub(crate) fn upload_path(bucket: &str, key: &str) -> S3Result<FsPath> {
    let path = names::object_path(bucket, key)?;
    if key.ends_with('/') {
        let error = FsError::on(ErrorKind::NotFound, &path, "a directory has no uploads");
        return Err(from_upload(error));
    }
    Ok(path)
}

/// Returns the numbers and ETags in a request's list of parts, which must be in ascending order.
fn numbered_parts(listed: &[CompletedPart]) -> S3Result<Vec<(u32, String)>> {
    let malformed = || {
        s3_error!(
            MalformedXML,
            "list the parts, each with a number and an ETag"
        )
    };
    let mut parts: Vec<(u32, String)> = Vec::new();
    for part in listed {
        let number = part_number(part.part_number.ok_or_else(malformed)?)?;
        let etag = part.e_tag.as_ref().ok_or_else(malformed)?;
        if parts.last().is_some_and(|(last, _)| *last >= number) {
            return Err(s3_error!(
                InvalidPartOrder,
                "list the parts in ascending order of their numbers"
            ));
        }
        parts.push((number, object::stored_part_etag(etag)));
    }
    (!parts.is_empty()).then_some(parts).ok_or_else(malformed)
}

/// Checks `parts` against the `stored` ones, and returns those.
fn selected_parts<'a>(
    parts: &[(u32, String)],
    stored: &'a [PartInfo],
) -> S3Result<Vec<&'a PartInfo>> {
    let find = |(number, etag): &(u32, String)| {
        // SeaweedFS also lists the parts that were replaced.
        let first = stored.partition_point(|part| part.number < *number);
        let rest = stored.iter().skip(first);
        let mut sent = rest.take_while(|part| part.number == *number);
        let part = sent.find(|part| part.etag == *etag);
        part.ok_or_else(|| s3_error!(InvalidPart, "part {number} is missing or has another ETag"))
    };
    let selected = parts
        .iter()
        .map(find)
        .collect::<Result<Vec<_>, S3Error>>()?;
    if selected
        .iter()
        .rev()
        .skip(1)
        .any(|part| part.size < MIN_PART_BYTES)
    {
        return Err(s3_error!(
            EntityTooSmall,
            "every part except the last must have at least 5 MiB"
        ));
    }
    Ok(selected)
}

/// Checks the `listed` checksums against those of the `stored` parts, if the store has any, and the
/// request's checksum of the whole object against those of the parts.
fn check_checksums(
    context: &Context,
    listed: &[CompletedPart],
    stored: &[&PartInfo],
) -> S3Result<()> {
    for (listed, stored) in listed.iter().zip(stored) {
        if let Some(checksum) = &stored.storage.checksum
            && listed_checksum(listed, checksum.algorithm).is_some_and(|it| it != checksum.value)
        {
            let number = stored.number;
            return Err(s3_error!(InvalidPart, "part {number} has another checksum"));
        }
    }
    for name in context.headers.keys().map(|name| name.as_str()) {
        let Some(algorithm) = checksum::algorithm_of(name) else {
            continue;
        };
        let parts = listed.iter().zip(stored).map(|(listed, stored)| {
            let algorithm = ChecksumAlgorithm::from_name(algorithm)?;
            let checksum = match &stored.storage.checksum {
                Some(it) => (it.algorithm == algorithm).then_some(it.value.as_str()),
                None => listed_checksum(listed, algorithm),
            };
            Some((checksum?, stored.size))
        });
        let expected = header(&context.headers, name).unwrap_or_default();
        let matches = |parts: Vec<_>| checksum::matches_parts(algorithm, expected, &parts);
        if !parts.collect::<Option<_>>().is_some_and(matches) {
            return Err(s3_error!(
                BadDigest,
                "{name} does not match the checksums of the listed parts, or a part has none"
            ));
        }
    }
    Ok(())
}

fn listed_checksum(part: &CompletedPart, algorithm: ChecksumAlgorithm) -> Option<&str> {
    match algorithm {
        ChecksumAlgorithm::Crc32 => part.checksum_crc32.as_deref(),
        ChecksumAlgorithm::Crc32c => part.checksum_crc32c.as_deref(),
        ChecksumAlgorithm::Crc64Nvme => part.checksum_crc64nvme.as_deref(),
        ChecksumAlgorithm::Sha1 => part.checksum_sha1.as_deref(),
        ChecksumAlgorithm::Sha256 => part.checksum_sha256.as_deref(),
    }
}

/// Returns the effective value of `max-parts` or `max-uploads`, for the response and as a count.
fn page_size(requested: Option<i32>) -> S3Result<(i32, usize)> {
    let size = requested.unwrap_or(MAX_LISTED).min(MAX_LISTED);
    let negative = |_| s3_error!(InvalidArgument, "the page size must not be negative");
    Ok((size, usize::try_from(size).map_err(negative)?))
}

fn describe_upload(key: String, upload: UploadInfo) -> MultipartUpload {
    let user = || Some(upload.user.clone());
    MultipartUpload {
        key: Some(key),
        initiated: Some(object::timestamp(upload.created)),
        initiator: Some(Initiator {
            display_name: user(),
            id: user(),
        }),
        owner: Some(Owner {
            display_name: user(),
            id: user(),
        }),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        upload_id: Some(upload.id),
        ..MultipartUpload::default()
    }
}
