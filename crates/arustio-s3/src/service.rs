//! Connects the operations to the router of s3s. [`crate::operation`] lists the same operations.

use std::sync::Arc;

use async_trait::async_trait;
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result};

use crate::context::{Context, Exchange};
use crate::error::prepare;
use crate::handlers::{bucket, copy, delete, get, list, multipart, put, tagging};
use crate::screen::anonymous;

/// The implementation of the S3 operations.
pub(crate) struct Service;

/// Splits a request that has passed the access check into its context and its input.
fn split<T>(mut request: S3Request<T>) -> S3Result<(Context, T)> {
    let exchange = request.extensions.remove::<Arc<Exchange>>();
    let (exchange, credentials) = exchange.zip(request.credentials).ok_or_else(anonymous)?;
    let (_, account) = exchange.caller.get().ok_or_else(anonymous)?;
    let context = Context {
        account: Arc::clone(account),
        headers: request.headers,
        uri: request.uri,
        secret: credentials.secret_key,
        exchange,
    };
    Ok((context, request.input))
}

/// Implements each listed method with the function of the same name in a module. The function
/// receives the [`Context`], or the given field of it.
macro_rules! operations {
    ($($module:ident::$name:ident(context$(.$field:ident)?, $input:ty) -> $output:ty;)*) => {
        #[async_trait]
        impl S3 for Service {
            async fn get_object(
                &self,
                request: S3Request<GetObjectInput>,
            ) -> S3Result<S3Response<GetObjectOutput>> {
                let (context, input) = split(request)?;
                get::get_object(&context, input).await.map_err(prepare)
            }

            async fn head_object(
                &self,
                request: S3Request<HeadObjectInput>,
            ) -> S3Result<S3Response<HeadObjectOutput>> {
                let (context, input) = split(request)?;
                get::head_object(&context, input).await.map_err(prepare)
            }

            $(async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let (context, input) = split(request)?;
                let output = $module::$name(&context$(.$field)?, input).await;
                output.map(S3Response::new).map_err(prepare)
            })*
        }
    };
}

operations! {
    bucket::create_bucket(context.account, CreateBucketInput) -> CreateBucketOutput;
    bucket::delete_bucket(context.account, DeleteBucketInput) -> DeleteBucketOutput;
    bucket::get_bucket_location(context.account, GetBucketLocationInput) -> GetBucketLocationOutput;
    bucket::get_bucket_versioning(context.account, GetBucketVersioningInput)
        -> GetBucketVersioningOutput;
    bucket::head_bucket(context.account, HeadBucketInput) -> HeadBucketOutput;
    bucket::list_buckets(context.account, ListBucketsInput) -> ListBucketsOutput;
    copy::copy_object(context, CopyObjectInput) -> CopyObjectOutput;
    copy::upload_part_copy(context, UploadPartCopyInput) -> UploadPartCopyOutput;
    delete::delete_object(context, DeleteObjectInput) -> DeleteObjectOutput;
    delete::delete_objects(context, DeleteObjectsInput) -> DeleteObjectsOutput;
    list::list_object_versions(context, ListObjectVersionsInput)
        -> ListObjectVersionsOutput;
    list::list_objects(context, ListObjectsInput) -> ListObjectsOutput;
    list::list_objects_v2(context, ListObjectsV2Input) -> ListObjectsV2Output;
    multipart::abort_multipart_upload(context, AbortMultipartUploadInput)
        -> AbortMultipartUploadOutput;
    multipart::complete_multipart_upload(context, CompleteMultipartUploadInput)
        -> CompleteMultipartUploadOutput;
    multipart::create_multipart_upload(context, CreateMultipartUploadInput)
        -> CreateMultipartUploadOutput;
    multipart::list_multipart_uploads(context, ListMultipartUploadsInput)
        -> ListMultipartUploadsOutput;
    multipart::list_parts(context, ListPartsInput) -> ListPartsOutput;
    multipart::upload_part(context, UploadPartInput) -> UploadPartOutput;
    put::put_object(context, PutObjectInput) -> PutObjectOutput;
    tagging::delete_object_tagging(context, DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    tagging::get_object_tagging(context, GetObjectTaggingInput) -> GetObjectTaggingOutput;
    tagging::put_object_tagging(context, PutObjectTaggingInput) -> PutObjectTaggingOutput;
}
