//! The provider and the [`UnderFileSystem`] implementation for Google Cloud Storage.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

use arustio_types::{UfsKey, WriteId};
use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::Method;
use lru::LruCache;
use parking_lot::Mutex;
use serde::Deserialize;

use super::client::{Bucket, Call, encode, endpoint, generation, precondition};
use super::metadata::{Attributes, Object};
use super::resume::ComposedUpload;
use super::upload::ResumableUpload;
use super::{list, read, resume};
use crate::capability::{Capabilities, Support};
use crate::deadline::DeadlineTimer;
use crate::error::{ConfigError, Result, UfsError};
use crate::http::fault::{Fault, precondition_failure};
use crate::presign::AccessIssuer;
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    ConditionCheck, Deleted, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions, UfsWriteOptions,
    UnderFileSystem, UploadEntry, WriteMode, Written,
};
use crate::upload::resume::ResumedUpload;
use crate::upload::{AbortOptions, UfsUploadOptions, Upload, UploadId};

/// The provider for `gs://` and `gcs://` URIs.
#[derive(Debug, Clone, Copy, Default)]
pub struct GcsProvider;

impl UfsProvider for GcsProvider {
    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        let bucket = Arc::new(Bucket::open(request)?);
        let rewrites = Mutex::new(LruCache::new(MAX_INTERRUPTED_COPIES));
        let parallel_uploads = request.options.flag("parallel_uploads")?.unwrap_or(false);
        Ok(Arc::new(GcsUfs {
            bucket,
            parallel_uploads,
            rewrites,
        }))
    }

    fn has_default_retention<'a>(&self, request: &'a OpenRequest) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let bucket = Bucket::open(request)?;
            request.retry.run(|| bucket.has_retention_policy()).await
        })
    }

    fn location(&self, request: &OpenRequest) -> Result<BTreeMap<String, String>, ConfigError> {
        Ok([("endpoint".to_owned(), endpoint(request)?)].into())
    }

    fn issuer(&self, request: &OpenRequest) -> Result<Option<Arc<dyn AccessIssuer>>> {
        Ok(Some(Arc::new(Bucket::open(request)?)))
    }
}

/// Maximum number of interrupted copies whose progress is kept.
const MAX_INTERRUPTED_COPIES: NonZeroUsize = NonZeroUsize::new(256).unwrap();

#[derive(Debug)]
struct GcsUfs {
    bucket: Arc<Bucket>,
    /// Whether writers also compose their files from temporary objects.
    parallel_uploads: bool,
    /// The token that continues each copy that a transient error or its deadline interrupted.
    rewrites: Mutex<LruCache<(UfsKey, WriteId), String>>,
}

/// The response to one step of a copy.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RewriteResponse {
    rewrite_token: Option<String>,
    resource: Option<Object>,
}

#[async_trait]
impl UnderFileSystem for GcsUfs {
    fn describe(&self) -> &UfsDescription {
        &self.bucket.description
    }

    fn capabilities(&self) -> Capabilities {
        self.bucket.capabilities
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.bucket.get(key, key.as_str()).await?;
        Ok(found.map(|object| object.entry_with_metadata()))
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        read::read(&self.bucket, key, &options).await
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let bucket = &self.bucket;
        let timer = DeadlineTimer::new(options.deadline);
        bucket.check_writable(key)?;
        let mode = &options.mode;
        let check = options.condition_check;
        let (support, replaced) = match mode {
            WriteMode::ReplaceIf(version) => (bucket.capabilities.replace_if, Some(version)),
            WriteMode::CreateOnly | WriteMode::Replace => (bucket.capabilities.create_only, None),
        };
        let attributes = if options.link {
            Attributes::link()
        } else {
            let keep_from = replaced.filter(|_| options.keep_headers);
            let explicit = options.headers.as_deref();
            bucket
                .new_attributes(key, explicit, keep_from, options.kept_encoding)
                .await?
        };
        let attributes = attributes.with_write_id(options.write_id);
        bucket.check_precondition(key, mode, support, check).await?;
        let inserted = bucket.insert(key, key.as_str(), &attributes, &payload, mode, timer);
        Ok(inserted.await?.written())
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        let bucket = &self.bucket;
        let mode = options.mode.as_ref().filter(|_| !self.parallel_uploads);
        Ok(match mode {
            Some(mode) => Box::new(ResumableUpload::begin(bucket, key, mode, &options).await?),
            None => Box::new(ComposedUpload::begin(bucket, key, &options).await?),
        })
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        _write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        Box::new(ComposedUpload::attach(&self.bucket, key, upload))
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        resume::list(Arc::clone(&self.bucket), prefix.clone())
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        let upload = ComposedUpload::attach(&self.bucket, key, upload);
        upload.abort(options).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        list::pages(Arc::clone(&self.bucket), options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        let bucket = &self.bucket;
        let timer = DeadlineTimer::new(options.deadline);
        if let Some(required) = &options.required
            && bucket.capabilities.delete_if != Support::Atomic
            && options.condition_check == ConditionCheck::WithFallback
        {
            match bucket.get(key, key.as_str()).await? {
                None => return Ok(Deleted::default()),
                Some(found) if found.version() == *required => {}
                Some(_) => return Err(bucket.conflict(key)),
            }
        }
        let mode = options
            .required
            .map_or(WriteMode::Replace, WriteMode::ReplaceIf);
        match bucket.remove(key, key.as_str(), &mode, timer).await {
            // A generation precondition can also fail because the object does not exist.
            Err(UfsError::Conflict { .. }) if self.head(key).await?.is_none() => {}
            other => other?,
        }
        Ok(Deleted::default())
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        let bucket = &self.bucket;
        let timer = DeadlineTimer::new(options.deadline);
        bucket.check_writable(target)?;
        let mode = &options.mode;
        let check = options.condition_check;
        let stale = || UfsError::Stale {
            at: bucket.description.location(source),
        };
        let is_current = |object: &Object| object.version() == options.source_version;
        let found = bucket.get(source, source.as_str()).await?;
        let found = found.filter(|found| check == ConditionCheck::StoreOnly || is_current(found));
        let kept = found.ok_or_else(stale)?.attributes;
        let attributes = options
            .headers
            .as_deref()
            .map_or(kept, Attributes::from_headers);
        let attributes = attributes.with_write_id(options.write_id);
        let support = bucket.capabilities.copy_target_if;
        bucket
            .check_precondition(target, mode, support, check)
            .await?;
        let path = format!(
            "{}/rewriteTo/b/{}/o/{}",
            bucket.object_path(source, source.as_str())?,
            encode(&bucket.route.bucket),
            encode(target.as_str())
        );
        // A large copy between storage classes takes several steps, and can outlast one deadline.
        let copy_id = (target.clone(), options.write_id);
        let mut token = self.rewrites.lock().pop(&copy_id);
        loop {
            let mut call = Call::json(Method::POST, path.clone(), &attributes);
            call.query = precondition(mode);
            let required = generation(&options.source_version);
            call.query.push(("ifSourceGenerationMatch", required));
            call.query
                .extend(token.clone().map(|token| ("rewriteToken", token)));
            let sent = bucket
                .mutate(target, call, precondition_failure(mode), timer)
                .await;
            let step: RewriteResponse = match sent {
                Ok(step) => step,
                Err(UfsError::NotFound { .. }) => return Err(stale()),
                // The response does not specify which of the two preconditions failed.
                Err(error @ (UfsError::AlreadyExists { .. } | UfsError::Conflict { .. })) => {
                    let found = bucket.get(source, source.as_str()).await?;
                    return Err(found.filter(is_current).map_or_else(stale, |_| error));
                }
                Err(error) => {
                    if let Some(token) = token.filter(|_| error.is_transient()) {
                        self.rewrites.lock().put(copy_id, token);
                    }
                    return Err(error);
                }
            };
            token = match (step.resource, step.rewrite_token) {
                (Some(copy), _) => return Ok(copy.written()),
                (None, Some(token)) => Some(token),
                (None, None) => {
                    let what = "the response to a copy has neither an object nor a token";
                    let fault = Fault::InvalidResponse(what.to_owned());
                    return Err(bucket.route.write_error(target, fault));
                }
            };
        }
    }
}
