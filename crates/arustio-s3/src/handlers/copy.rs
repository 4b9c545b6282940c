//! `CopyObject` and `UploadPartCopy`.
//!
//! The source is read through the cache as the request's user, so it can be in any mount that the
//! user may read. All bytes of a request come from one version of the source.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::FileStatus;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use s3s::dto::{
    self, CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopyPartResult, CopySource, ETag,
    MetadataDirective, UploadPartCopyInput, UploadPartCopyOutput,
};
use s3s::{S3Error, S3Result, s3_error};

use crate::conditions::{Conditions, Evaluation, precondition_failed};
use crate::context::{Context, DataStream, collect};
use crate::error::from_fs;
use crate::handlers::get::{self, OpenObject};
use crate::handlers::multipart::{MAX_PARTS, part_number, upload_path};
use crate::handlers::put::{self, Destination};
use crate::object;

/// The size of the parts of a large copy, unless it would need too many.
const PART_BYTES: u64 = 64 << 20;
/// The number of parts of one copy that are transferred concurrently.
const PART_CONCURRENCY: usize = 4;
/// The delays before the retries of one part. The client library cannot resend a streamed part.
const PART_RETRY_DELAYS: [Duration; 3] = [
    Duration::from_millis(100),
    Duration::from_millis(500),
    Duration::from_secs(2),
];

pub(crate) async fn copy_object(
    context: &Context,
    input: CopyObjectInput,
) -> S3Result<CopyObjectOutput> {
    let replacement = match input.metadata_directive.as_ref().map(|d| d.as_str()) {
        None | Some(MetadataDirective::COPY) => None,
        Some(MetadataDirective::REPLACE) => {
            Some(object::requested_headers(&context.headers, input.metadata)?)
        }
        Some(_) => {
            return Err(s3_error!(
                InvalidArgument,
                "x-amz-metadata-directive must be COPY or REPLACE"
            ));
        }
    };
    let destination = Destination::new(context, &input.bucket, &input.key).await?;
    let select_first_part = |source: &FileStatus| {
        if source.path == destination.path && replacement.is_none() {
            return Err(s3_error!(
                InvalidRequest,
                "copying an object onto itself changes nothing unless x-amz-metadata-directive is \
                 REPLACE"
            ));
        }
        Ok(0..source.size.min(part_bytes(source.size)))
    };
    let (source, first_length, first) =
        open_source(context, &input.copy_source, select_first_part).await?;
    let headers = replacement.or_else(|| source.headers.as_deref().cloned());
    let headers = headers.unwrap_or_default();
    let status = if let Some(reservation) = destination.try_reserve(source.size) {
        let data = collect(first, source.size, reservation).await?;
        let data = data.ok_or_else(|| s3_error!(InternalError, "the source exceeds its size"))?;
        destination.write(data, headers).await?
    } else {
        let upload = destination.start_upload(headers).await?;
        let source = &source;
        let mut first = Some(first);
        let copy_part = |number: u32| {
            let mut first = first.take();
            let upload = &upload;
            let start = u64::from(number - 1) * first_length;
            let length = first_length.min(source.size - start);
            async move {
                let mut delays = PART_RETRY_DELAYS.into_iter();
                loop {
                    let data = match first.take() {
                        Some(data) => data,
                        None => {
                            let read = get::read(context, source, start..start + length).await;
                            read.map_err(from_fs)?.1.into_stream()
                        }
                    };
                    match (upload.add_part(number, length, data).await, delays.next()) {
                        (Err(error), Some(delay)) if is_transient(&error) => {
                            tokio::time::sleep(delay).await;
                        }
                        (part, _) => return part,
                    }
                }
            }
        };
        let count = u32::try_from(source.size.div_ceil(first_length)).unwrap_or(MAX_PARTS);
        let parts = stream::iter(1..=count).map(copy_part);
        let parts: Vec<_> = parts.buffered(PART_CONCURRENCY).try_collect().await?;
        upload.complete(&parts).await?
    };
    Ok(CopyObjectOutput {
        copy_object_result: Some(CopyObjectResult {
            e_tag: Some(object::etag(&status)),
            last_modified: Some(object::timestamp(status.modified)),
            ..CopyObjectResult::default()
        }),
        ..CopyObjectOutput::default()
    })
}

pub(crate) async fn upload_part_copy(
    context: &Context,
    input: UploadPartCopyInput,
) -> S3Result<UploadPartCopyOutput> {
    let number = part_number(input.part_number)?;
    let path = upload_path(&input.bucket, &input.key)?;
    let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
        None => None,
        Some(Ok(dto::Range::Int {
            first,
            last: Some(last),
        })) => Some(first..last + 1),
        Some(_) => {
            return Err(s3_error!(
                InvalidArgument,
                "x-amz-copy-source-range must have the form bytes=FIRST-LAST"
            ));
        }
    };
    let select = |source: &FileStatus| {
        let range = range.clone().unwrap_or(0..source.size);
        if range.end > source.size {
            let size = source.size;
            return Err(s3_error!(InvalidRange, "the source has only {size} bytes"));
        }
        put::streamed_length(Some(range.end - range.start))?;
        Ok(range)
    };
    let (_, length, data) = open_source(context, &input.copy_source, select).await?;
    let part = put::send_part(context, &path, &input.upload_id, number, length, data).await?;
    Ok(UploadPartCopyOutput {
        copy_part_result: Some(CopyPartResult {
            e_tag: Some(ETag::Strong(part.etag)),
            last_modified: Some(object::timestamp(part.modified)),
            ..CopyPartResult::default()
        }),
        ..UploadPartCopyOutput::default()
    })
}

/// Checks the conditions on the source, and starts to read the range that `select` chooses. Returns
/// the source's status, the range's length and its data.
async fn open_source(
    context: &Context,
    source: &CopySource,
    select: impl Fn(&FileStatus) -> S3Result<Range<u64>>,
) -> S3Result<(Arc<FileStatus>, u64, DataStream)> {
    let CopySource::Bucket {
        bucket,
        key,
        version_id,
    } = source
    else {
        return Err(s3_error!(
            NotImplemented,
            "the source of a copy must have the form BUCKET/KEY"
        ));
    };
    object::check_version_id(version_id.as_deref())?;
    let conditions = Conditions::for_copy_source(&context.headers);
    let select = |status: &FileStatus| {
        if conditions.evaluate(status) != Evaluation::Passed {
            return Err(precondition_failed());
        }
        let range = select(status)?;
        Ok((range.clone(), range.end - range.start))
    };
    let OpenObject {
        status,
        selection: length,
        data,
    } = get::open(context, bucket, key, select).await?;
    let data = data.map_or_else(|| stream::empty().boxed(), |(_, data)| data.into_stream());
    Ok((status, length, data))
}

fn is_transient(error: &S3Error) -> bool {
    let status = error.status_code();
    status.is_some_and(|status| matches!(status.as_u16(), 500 | 503))
}

fn part_bytes(size: u64) -> u64 {
    PART_BYTES.max(size.div_ceil(MAX_PARTS.into()))
}
