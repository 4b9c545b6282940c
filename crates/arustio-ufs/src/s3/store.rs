//! The provider and the [`UnderFileSystem`] implementation for S3.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Source, UfsKey, WriteId};
use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::HeaderMap;

use super::client::Bucket;
use super::metadata::WriteHeaders;
use super::part_copy::copy_detached_part;
use super::resume::ResumedS3Upload;
use super::retention::has_default_retention;
use super::settings::S3Settings;
use super::tags::write_tags;
use super::upload::S3Upload;
use super::write::headers_for_write;
use super::{copy, delete, list, read, region, write};
use crate::capability::Capabilities;
use crate::deadline::DeadlineTimer;
use crate::error::{ConfigError, Result, UfsError};
use crate::http::fault::PreconditionFailure;
use crate::http::messages::enforce_body_length;
use crate::provider::{OpenRequest, UfsProvider};
use crate::resume::{PartInfo, ResumedUpload};
use crate::ufs::{
    DeleteRequest, Deleted, ListPage, ObjectEntry, ObjectTags, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions, UfsRenameOptions,
    UfsWriteOptions, UnderFileSystem, UploadEntry, WriteMode, Written,
};
use crate::upload::{AbortOptions, PartCopy, UfsUploadOptions, Upload, UploadId};
use crate::uri::Scheme;

/// The provider for `s3://` and `s3a://` URIs.
#[derive(Debug, Clone, Copy, Default)]
pub struct S3Provider;

impl UfsProvider for S3Provider {
    fn schemes(&self) -> &[Scheme] {
        &[Scheme::S3]
    }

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
            let context = bucket.context(&prefix, false, PreconditionFailure::Stale);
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
#[deny(clippy::missing_trait_methods)]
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

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let bucket = &self.bucket;
        if let Some(range) = options.range.clone().filter(Range::is_empty) {
            return Err(UfsError::InvalidRange {
                at: bucket.location(key),
                start: range.start,
                end: range.end,
                size: 0,
            });
        }
        let read = if options.noncurrent {
            read::read_noncurrent(bucket, key, options.clone()).await
        } else {
            bucket.read(key, &options).await.map(|(read, _)| read)
        };
        let mut read = match read {
            // The object was deleted, so the required version no longer exists.
            Err(UfsError::NotFound { at }) if options.required.is_some() => {
                return Err(UfsError::Stale { at });
            }
            other => other?,
        };
        // Verify the version, because the store may have ignored `If-Match` (R1).
        if options
            .required
            .is_some_and(|version| version != read.entry.version)
        {
            return Err(UfsError::Stale {
                at: bucket.location(key),
            });
        }
        read.body = enforce_body_length(bucket.location(key), read.range.clone(), read.body);
        Ok(read)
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
            storage = (bucket.storage).for_copy(&storage, source.encryption.as_ref());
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
        super::upload::abort(&self.bucket, key, upload, options.deadline).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        list::pages(Arc::clone(&self.bucket), options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        write::delete(&self.bucket, key, &options).await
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

    async fn rename(
        &self,
        source: &UfsKey,
        _target: &UfsKey,
        _options: UfsRenameOptions,
    ) -> Result<Written> {
        Err(UfsError::Unsupported {
            at: self.bucket.location(source),
            what: "atomic rename",
            instead: "copy the object and delete the source",
        })
    }
}
