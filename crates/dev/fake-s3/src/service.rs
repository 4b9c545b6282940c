//! Dispatches each S3 operation to its handler in one of the submodules.
//!
//! `s3s` responds with 501 to operations that are not listed here.

mod annotations;
mod bucket;
mod copy;
mod list;
mod multipart;
mod object;

use std::sync::Arc;

use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};

use super::access::exchange_of;
use super::exchange::Exchange;
use super::store::Store;

/// Implements the `s3s` service trait on top of the in-memory store.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) store: Arc<Store>,
}

/// Generates one [`S3`] method per line, from the operation's name, input type, output type and
/// handler.
macro_rules! operations {
    ($($name:ident($input:ty) -> $output:ty = $does:path;)*) => {
        #[async_trait::async_trait]
        impl S3 for Service {
            $(async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                $does(&self.store, request).await.map(S3Response::new)
            })*

            async fn head_object(
                &self,
                request: S3Request<HeadObjectInput>,
            ) -> S3Result<S3Response<HeadObjectOutput>> {
                object::head(&self.store, request).await
            }
        }
    };
}

operations! {
    list_buckets(ListBucketsInput) -> ListBucketsOutput = bucket::list;
    create_bucket(CreateBucketInput) -> CreateBucketOutput = bucket::create;
    head_bucket(HeadBucketInput) -> HeadBucketOutput = bucket::head;
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = bucket::location;
    get_object_lock_configuration(GetObjectLockConfigurationInput)
        -> GetObjectLockConfigurationOutput = bucket::object_lock;
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = bucket::delete;
    get_object(GetObjectInput) -> GetObjectOutput = object::get;
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = object::tags;
    put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput = object::set_tags;
    put_object(PutObjectInput) -> PutObjectOutput = object::put;
    delete_object(DeleteObjectInput) -> DeleteObjectOutput = object::delete;
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput = object::delete_many;
    copy_object(CopyObjectInput) -> CopyObjectOutput = copy::copy;
    list_objects(ListObjectsInput) -> ListObjectsOutput = list::objects_v1;
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output = list::objects_v2;
    list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput = list::versions;
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput
        = multipart::create;
    upload_part(UploadPartInput) -> UploadPartOutput = multipart::part;
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput = copy::part;
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput
        = multipart::complete;
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput
        = multipart::abort;
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput
        = list::uploads;
    list_parts(ListPartsInput) -> ListPartsOutput = list::parts;
    list_object_annotations(ListObjectAnnotationsInput) -> ListObjectAnnotationsOutput
        = annotations::list;
    get_object_annotation(GetObjectAnnotationInput) -> GetObjectAnnotationOutput = annotations::get;
    put_object_annotation(PutObjectAnnotationInput) -> PutObjectAnnotationOutput = annotations::put;
}

/// Returns the per-request state (`Exchange`) that the HTTP frontend attached to the request.
fn exchange<T>(request: &S3Request<T>) -> S3Result<Arc<Exchange>> {
    exchange_of(&request.extensions)
        .ok_or_else(|| s3_error!(InternalError, "the request bypassed the frontend"))
}

/// Rejects any version ID other than `null`, because versions can only be read.
fn check_version(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("null") => Ok(()),
        Some(_) => Err(s3_error!(NoSuchVersion)),
    }
}

/// Converts a length to the signed type that the S3 API uses, saturating on overflow.
fn to_i64(len: u64) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}
