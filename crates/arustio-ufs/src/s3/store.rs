//! The provider and the [`UnderFileSystem`] implementation for S3.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, Source, UfsKey, WriteId};
use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::HeaderMap;

use super::client::Bucket;
use super::issuer::S3Issuer;
use super::metadata::WriteHeaders;
use super::part_copy::copy_detached_part;
use super::resume::ResumedS3Upload;
use super::retention::has_default_retention;
use super::settings::S3Settings;
use super::tags::write_tags;
use super::upload::S3Upload;
use super::write::headers_for_write;
use super::{copy, delete, list, read, region, upload, write};
use crate::capability::Capabilities;
use crate::deadline::DeadlineTimer;
use crate::error::{ConfigError, Result};
use crate::presign::AccessIssuer;
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    DeleteRequest, Deleted, ListPage, ObjectEntry, ObjectTags, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions, UfsWriteOptions,
    UnderFileSystem, UploadEntry, WriteMode, Written,
};
use crate::upload::resume::{PartInfo, ResumedUpload};
use crate::upload::{AbortOptions, PartCopy, UfsUploadOptions, Upload, UploadId};

/// The provider for `s3://` and `s3a://` URIs.
#[derive(Debug, Clone, Copy, Default)]
pub struct S3Provider;

impl UfsProvider for S3Provider {
    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        let bucket = Arc::new(Bucket::open(request)?);
        Ok(Arc::new(S3Ufs { bucket }))
    }

    fn discover_region<'a>(
        &self,
        request: &'a OpenRequest,
    ) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let bucket = Bucket::open(request)?;
            let prefix = UfsKey::new(&request.uri.key_prefix());
            let context = bucket.route.read_context(&prefix);
            let discover = || region::discover(&bucket.client, &prefix, context.clone());
            request.retry.run(discover).await
        })
    }

    fn has_default_retention<'a>(&self, request: &'a OpenRequest) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let bucket = Bucket::open(request)?;
            request.retry.run(|| has_default_retention(&bucket)).await
        })
    }

    fn issuer(&self, request: &OpenRequest) -> Result<Option<Arc<dyn AccessIssuer>>> {
        Ok(Some(Arc::new(S3Issuer::open(request)?)))
    }

    fn location(&self, request: &OpenRequest) -> Result<BTreeMap<String, String>, ConfigError> {
        let settings = S3Settings::new(request)?;
        let options = [
            ("endpoint", settings.endpoint),
            ("region", settings.region),
            ("path_style", settings.path_style.to_string()),
        ];
        Ok(options.map(|(key, value)| (key.to_owned(), value)).into())
    }
}

/// A store backed by an S3 bucket.
#[derive(Debug, Clone)]
struct S3Ufs {
    bucket: Arc<Bucket>,
}

#[async_trait]
impl UnderFileSystem for S3Ufs {
    fn describe(&self) -> &UfsDescription {
        &self.bucket.description
    }

    fn capabilities(&self) -> Capabilities {
        self.bucket.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        self.bucket.head(key).await
    }

    async fn tags(&self, key: &UfsKey) -> Result<ObjectTags> {
        let source = copy::stat_source(&self.bucket, key, None);
        source.await?.tags(&self.bucket).await
    }

    async fn set_tags(&self, key: &UfsKey, tags: &ObjectTags, deadline: Duration) -> Result<()> {
        write_tags(&self.bucket, key, tags, deadline).await
    }

    async fn copy_annotations(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        version: &ObjectVersion,
    ) -> Result<()> {
        super::annotations::copy(&self.bucket, source, target, version).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        if options.noncurrent {
            return read::read_noncurrent(&self.bucket, key, options).await;
        }
        Ok(read::read(&self.bucket, key, &options).await?.0)
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let bucket = &self.bucket;
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let keep_from = match &options.mode {
            WriteMode::ReplaceIf(version) if options.keep_headers => Some(version),
            _ => None,
        };
        let headers = if options.link {
            WriteHeaders::new(HeaderMap::new())
        } else {
            let explicit = options.headers.as_deref();
            headers_for_write(bucket, key, explicit, keep_from, options.kept_encoding).await?
        };
        let headers = headers.with_tags(options.tags.as_ref());
        let options = UfsWriteOptions {
            deadline: deadline_timer.check(bucket.location(key))?,
            ..options
        };
        write::write(bucket, key, payload, &options, &headers).await
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        let bucket = &self.bucket;
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let explicit = options.headers.as_deref();
        let tags = options.tags.as_ref();
        let mut storage = options.storage.clone();
        let headers = if let Some(Source { key, version }) = &options.copy_of {
            let source = copy::stat_source(bucket, key, Some(version)).await?;
            storage = source.storage_of_copy(bucket, &storage);
            source.headers_with_tags(bucket, explicit, tags).await?
        } else {
            let keep_from = options.keep_headers_of.as_ref();
            let headers =
                headers_for_write(bucket, key, explicit, keep_from, options.kept_encoding).await?;
            headers.with_tags(tags)
        };
        let deadline = deadline_timer.check(bucket.location(key))?;
        let write_id = options.write_id;
        let begin = S3Upload::begin(bucket, key, write_id, headers, &storage, deadline);
        let mut upload = begin.await?;
        upload.copy_of = options.copy_of;
        Ok(Box::new(upload))
    }

    async fn copy_part(&self, key: &UfsKey, upload: &UploadId, part: PartCopy) -> Result<PartInfo> {
        copy_detached_part(&self.bucket, key, upload, &part).await
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        Box::new(ResumedS3Upload::new(&self.bucket, key, upload, write_id))
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        list::uploads(Arc::clone(&self.bucket), prefix.clone())
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        upload::abort(&self.bucket, key, upload, options.deadline).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        list::pages(Arc::clone(&self.bucket), options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        delete::delete(&self.bucket, key, &options).await
    }

    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        delete::delete_batch(&self.bucket, requests, deadline).await
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        copy::copy(&self.bucket, source, target, options).await
    }
}
