//! `CopyObject` and `UploadPartCopy`.
//!
//! The source is resolved as the request's user, so it can be in any mount that the user may read.
//! It is checked against its store first, because `aws s3 mv` deletes it next. All bytes of a request
//! come from one version of the source.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_client::{
    CreateOptions, ErrorKind, FileCopyOptions, FileStatus, FileSystem as _, Freshness, FsPath,
    MultipartControl as _, PartInfo, StatOptions,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use s3s::dto::{
    self, CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopyPartResult, CopySource,
    MetadataDirective, TaggingDirective, UploadPartCopyInput, UploadPartCopyOutput,
};
use s3s::{S3Error, S3Result, s3_error};

use crate::attributes::{self, NewObject, with_checksum};
use crate::conditions::{Conditions, Evaluation, precondition_failed};
use crate::context::Context;
use crate::error::from_fs;
use crate::handlers::get;
use crate::handlers::multipart::{part_number, upload_path};
use crate::handlers::put::{self, Destination, from_upload};
use crate::{names, object};

/// The number of versions that a copy tries, if each is replaced before it has been copied.
const MAX_VERSIONS_TRIED: usize = 3;

pub(crate) async fn copy_object(
    context: &Context,
    input: CopyObjectInput,
) -> S3Result<CopyObjectOutput> {
    let headers = match input.metadata_directive.as_ref().map(|d| d.as_str()) {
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
    let tags = match input.tagging_directive.as_ref().map(|d| d.as_str()) {
        None | Some(TaggingDirective::COPY) => None,
        Some(TaggingDirective::REPLACE) => Some(attributes::requested_tags(&context.headers)?),
        Some(_) => {
            return Err(s3_error!(
                InvalidArgument,
                "x-amz-tagging-directive must be COPY or REPLACE"
            ));
        }
    };
    let options = FileCopyOptions::new().headers(headers).tags(tags);
    let options = options.storage(attributes::requested_storage(&context.headers)?);
    let destination = Destination::new(context, &input.bucket, &input.key).await?;
    for _ in 0..MAX_VERSIONS_TRIED {
        let source = find_source(context, &input.copy_source).await?;
        if let Some(status) = copy_version(&destination, source, &options).await? {
            attributes::report_written(context, &status);
            return Ok(CopyObjectOutput {
                copy_object_result: Some(CopyObjectResult {
                    e_tag: Some(object::etag(&status)),
                    last_modified: Some(object::last_modified(&status)),
                    ..with_checksum!(CopyObjectResult::default(), attributes::stored(&status))
                }),
                ..CopyObjectOutput::default()
            });
        }
    }
    Err(source_keeps_changing())
}

/// Copies one version, and returns the status of the copy, or `None` if that version is gone.
async fn copy_version(
    destination: &Destination<'_>,
    source: Arc<FileStatus>,
    options: &FileCopyOptions,
) -> S3Result<Option<FileStatus>> {
    let storage = &options.storage;
    let changes_storage = storage.encryption.is_some() || storage.class.is_some();
    if source.path == destination.path && options.headers.is_none() && !changes_storage {
        return Err(s3_error!(
            InvalidRequest,
            "copying an object onto itself changes nothing unless x-amz-metadata-directive is \
             REPLACE, or the request sets a storage class or an encryption"
        ));
    }
    if source.is_dir() || (destination.is_directory && source.size == 0) {
        let headers = options.headers.as_ref().or(source.headers.as_deref());
        let client = destination.context.client();
        let has_tags = attributes::stored(&source).is_some_and(|it| it.tag_count > 0);
        let new = NewObject {
            headers: headers.cloned().unwrap_or_default().without_storage(),
            tags: match options.tags.clone() {
                None if has_tags => client.object_tags(&source).await.map_err(from_fs)?,
                tags => tags.unwrap_or_default(),
            },
            storage: storage.clone(),
        };
        return destination.write(Bytes::new(), new).await.map(Some);
    }
    destination.require_file()?;
    let is_stale = AtomicBool::new(false);
    let copy = |create: CreateOptions| {
        let options = options
            .clone()
            .version(Arc::clone(&source))
            .precondition(create.precondition)
            .parents(create.parents);
        async {
            let client = destination.context.client();
            let copied = client
                .copy_with(&source.path, &destination.path, options)
                .await;
            let kind = copied.as_ref().err().map(arustio_client::FsError::kind);
            is_stale.store(kind == Some(ErrorKind::Stale), Ordering::Relaxed);
            Ok(copied?.status)
        }
    };
    match destination.publish(copy, from_fs).await {
        Err(_) if is_stale.load(Ordering::Relaxed) => Ok(None),
        copied => copied.map(Some),
    }
}

pub(crate) async fn upload_part_copy(
    context: &Context,
    input: UploadPartCopyInput,
) -> S3Result<UploadPartCopyOutput> {
    let part = PartTarget {
        number: part_number(input.part_number)?,
        path: upload_path(&input.bucket, &input.key)?,
        upload: &input.upload_id,
    };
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
    let cached_size = cached_size(context, &input.copy_source).await;
    for _ in 0..MAX_VERSIONS_TRIED {
        let source = find_source(context, &input.copy_source).await?;
        // The client may have divided the size from a cached listing or `HEAD` into ranges, and would
        // then truncate the new version. A sync may have updated the namespace since that `HEAD`.
        let cached_reads = &context.exchange.resources.cached_reads;
        if let Some(range) = &range
            && (cached_reads.take_outdated_size(&context.account.user, &source, range.end)
                || cached_size.is_some_and(|cached| (range.end..source.size).contains(&cached)))
        {
            return Err(s3_error!(
                PreconditionFailed,
                "the source has been replaced by a longer object; start the copy again"
            ));
        }
        let range = range.clone().unwrap_or(0..source.size);
        if range.end > source.size {
            let size = source.size;
            return Err(s3_error!(InvalidRange, "the source has only {size} bytes"));
        }
        if let Some(part) = part.copy(context, &source, range).await? {
            attributes::report_encryption(context, part.storage.encryption.as_ref());
            return Ok(UploadPartCopyOutput {
                copy_part_result: Some(CopyPartResult {
                    e_tag: Some(object::part_etag(part.etag)),
                    last_modified: Some(object::timestamp(part.modified)),
                    ..with_checksum!(CopyPartResult::default(), Some(&part.storage))
                }),
                ..UploadPartCopyOutput::default()
            });
        }
    }
    Err(source_keeps_changing())
}

/// The part that an `UploadPartCopy` writes.
struct PartTarget<'a> {
    path: FsPath,
    upload: &'a str,
    number: u32,
}

impl PartTarget<'_> {
    /// Stores `range` of one version as the part. Returns `None` if that version is gone.
    async fn copy(
        &self,
        context: &Context,
        source: &Arc<FileStatus>,
        range: Range<u64>,
    ) -> S3Result<Option<PartInfo>> {
        let Self {
            path,
            upload,
            number,
        } = self;
        let length = put::streamed_length(Some(range.end - range.start))?;
        let client = context.client();
        match client
            .copy_part(path, upload, *number, source, range.clone())
            .await
        {
            Ok(None) => {}
            Err(error) if error.kind() == ErrorKind::Stale => return Ok(None),
            part => return part.map_err(from_upload),
        }
        let data = if source.is_dir() {
            stream::empty().boxed()
        } else {
            match get::read(context, FileStatus::clone(source).into(), range).await {
                Err(error) if error.kind() == ErrorKind::Stale => return Ok(None),
                read => read.map_err(from_fs)?.1,
            }
        };
        let part = put::send_part(context, path, upload, *number, length, data);
        part.await.map(Some)
    }
}

/// Returns the size of the source according to the namespace, without checking the store.
async fn cached_size(context: &Context, source: &CopySource) -> Option<u64> {
    let CopySource::Bucket { bucket, key, .. } = source else {
        return None;
    };
    let path = names::object_path(bucket, key).ok()?;
    let status = context
        .client()
        .stat(&path, StatOptions::new().freshness(Freshness::StaleOk));
    Some(status.await.ok()?.size)
}

/// Returns the version of the source that its store has now, if the request's conditions hold for it.
async fn find_source(context: &Context, source: &CopySource) -> S3Result<Arc<FileStatus>> {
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
    let status = get::find(context, bucket, key, Freshness::Refresh).await?;
    if Conditions::for_copy_source(&context.headers).evaluate(&status) != Evaluation::Passed {
        return Err(precondition_failed());
    }
    let cached_reads = &context.exchange.resources.cached_reads;
    cached_reads.remove(&context.account.user, &status.path);
    Ok(Arc::new(status))
}

fn source_keeps_changing() -> S3Error {
    s3_error!(
        SlowDown,
        "the source is being replaced faster than it can be copied; retry later"
    )
}
