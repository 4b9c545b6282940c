//! The provider and the [`UnderFileSystem`] implementation for Azure Blob Storage.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::headers::KeptEncoding;
use arustio_types::{ObjectHeaders, ObjectVersion, Source, UfsKey, WriteId};
use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use super::client::{BlobRequest, Container, HIERARCHY_OPTION, needs_check};
use super::hierarchy;
use super::issuer::SasSigner;
use super::list::visible_pages;
use super::metadata::Attributes;
use super::resume::ResumedBlockUpload;
use super::settings::AzureSettings;
use super::upload::{BlockUpload, StoredUpload, list_uploads};
use crate::capability::Capabilities;
use crate::deadline::DeadlineTimer;
use crate::error::{ConfigError, Result, UfsError};
use crate::http::messages::READ_DEADLINE;
use crate::presign::AccessIssuer;
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    Deleted, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions, UfsDeleteOptions,
    UfsDescription, UfsListOptions, UfsReadOptions, UfsWriteOptions, UnderFileSystem, UploadEntry,
    WriteMode, Written,
};
use crate::upload::resume::ResumedUpload;
use crate::upload::{AbortOptions, UfsUploadOptions, Upload, UploadId};

/// The provider for `az://`, `abfs://`, `abfss://`, `wasb://` and `wasbs://` URIs.
#[derive(Debug, Clone, Copy, Default)]
pub struct AzureProvider;

impl UfsProvider for AzureProvider {
    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        Ok(Arc::new(AzureUfs {
            container: Arc::new(Container::open(request)?),
        }))
    }

    fn has_default_retention<'a>(&self, request: &'a OpenRequest) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let container = Container::open(request)?;
            let get_properties = || {
                let mut properties = BlobRequest::default();
                properties.query = vec![("restype", "container".into())];
                container.send(properties, READ_DEADLINE)
            };
            let response = request.retry.run(get_properties).await?;
            let is_set = |name: &str| response.headers().get(name).is_some_and(|it| it == "true");
            Ok(is_set("x-ms-has-immutability-policy") || is_set("x-ms-has-legal-hold"))
        })
    }

    fn location(&self, request: &OpenRequest) -> Result<BTreeMap<String, String>, ConfigError> {
        let settings = AzureSettings::new(request)?;
        let options = [
            ("account", settings.account),
            ("endpoint", settings.endpoint),
        ];
        Ok(options.map(|(key, value)| (key.to_owned(), value)).into())
    }

    fn detect_options<'a>(
        &self,
        request: &'a OpenRequest,
    ) -> BoxFuture<'a, Result<BTreeMap<String, String>>> {
        Box::pin(async move {
            let container = Arc::new(Container::open(request)?);
            let detected = request.retry.run(|| hierarchy::detect(&container)).await?;
            let mut options = request.options.plain.clone();
            options.remove(HIERARCHY_OPTION);
            if detected.unwrap_or(container.is_hierarchical) {
                options.insert(HIERARCHY_OPTION.to_owned(), "true".to_owned());
            }
            Ok(options)
        })
    }

    fn issuer(&self, request: &OpenRequest) -> Result<Option<Arc<dyn AccessIssuer>>> {
        let shares_container = request.options.flag("share_container")?.unwrap_or(false);
        let signer = SasSigner::new(Container::open(request)?, shares_container);
        Ok(Some(Arc::new(signer)))
    }
}

/// A store backed by a container.
#[derive(Debug)]
struct AzureUfs {
    container: Arc<Container>,
}

impl AzureUfs {
    /// Returns the headers of a new version of `key`: the `explicit` ones, those of the version
    /// `keep_from`, or a content type for the file extension.
    async fn headers_for_write(
        &self,
        key: &UfsKey,
        explicit: Option<&ObjectHeaders>,
        keep_from: Option<&ObjectVersion>,
        encoding: KeptEncoding,
    ) -> Result<Arc<ObjectHeaders>> {
        if let Some(headers) = explicit {
            return Ok(Arc::new(headers.clone().sanitized()));
        }
        let Some(version) = keep_from else {
            let guess = mime_guess::from_path(key.as_str()).first_raw();
            return Ok(Arc::new(ObjectHeaders {
                content_type: guess.map(str::to_owned),
                ..ObjectHeaders::default()
            }));
        };
        let at = self.container.location(key);
        let found = self.container.head(key).await?;
        let found = found.filter(|entry| entry.version == *version);
        let headers = found.ok_or(UfsError::Conflict { at })?.headers;
        let headers = Arc::unwrap_or_clone(headers.unwrap_or_default());
        Ok(Arc::new(headers.kept_by_edit(encoding)))
    }
}

#[async_trait]
impl UnderFileSystem for AzureUfs {
    fn describe(&self) -> &UfsDescription {
        &self.container.description
    }

    fn capabilities(&self) -> Capabilities {
        self.container.capabilities
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        self.container.head(key).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        self.container.read(key, options).await
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let container = &self.container;
        let mode = &options.mode;
        container.check_writable(key)?;
        let timer = DeadlineTimer::new(options.deadline);
        let keep_from = match mode {
            WriteMode::ReplaceIf(version) if options.keep_headers => Some(version),
            _ => None,
        };
        if keep_from.is_some() {
            container.check_acl_is_kept(key, key).await?;
        }
        let headers = if options.link {
            Arc::default()
        } else {
            self.headers_for_write(
                key,
                options.headers.as_deref(),
                keep_from,
                options.kept_encoding,
            )
            .await?
        };
        let attributes = Attributes {
            headers,
            write_id: options.write_id,
            link: options.link,
        };
        if container.is_real_directory(key) {
            if !payload.is_empty() {
                let what = "cannot write data to a directory".to_owned();
                let at = container.location(key);
                return Err(UfsError::InvalidArgument { at, what });
            }
            let created = container.create_directory(key, &attributes, mode, timer.remaining());
            return created.await;
        }
        let support = self
            .container
            .capabilities
            .create_only
            .min(self.container.capabilities.replace_if);
        if needs_check(support, options.condition_check) {
            container.check_precondition(key, mode).await?;
        }
        let request = BlobRequest::put(key, payload).whole_blob();
        match container
            .publish(request, &attributes, mode, timer.remaining())
            .await
        {
            Err(UfsError::NotFound { at }) if matches!(mode, WriteMode::ReplaceIf(_)) => {
                Err(UfsError::Conflict { at })
            }
            Err(UfsError::NotFound { .. }) if container.is_hierarchical => {
                Err(container.file_in_path(key))
            }
            result => result,
        }
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        self.container.check_writable(key)?;
        let timer = DeadlineTimer::new(options.deadline);
        let explicit = options.headers.as_deref();
        let keep_from = options.keep_headers_of.as_ref();
        let moved = options
            .copy_of
            .as_ref()
            .filter(|_| options.storage.keeps_source);
        if let Some(source) = moved.map(|it| &it.key).or(keep_from.map(|_| key)) {
            self.container.check_acl_is_kept(source, key).await?;
        }
        let attributes = Attributes {
            headers: self
                .headers_for_write(key, explicit, keep_from, options.kept_encoding)
                .await?,
            write_id: options.write_id,
            link: false,
        };
        let started = BlockUpload::begin(&self.container, key, &attributes, timer.remaining());
        let mut upload = started.await?;
        upload.copy_of = options.copy_of;
        Ok(Box::new(upload))
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        Box::new(ResumedBlockUpload {
            stored: StoredUpload::new(&self.container, key, upload),
            write_id,
            selected: Mutex::default(),
        })
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        let uploads = stream::once(list_uploads(Arc::clone(&self.container), prefix.clone()));
        let uploads = uploads.map_ok(|uploads| stream::iter(uploads).map(Ok));
        uploads.try_flatten().boxed()
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        let stored = StoredUpload::new(&self.container, key, upload);
        stored.remove(options.deadline).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        visible_pages(Arc::clone(&self.container), options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        let timer = DeadlineTimer::new(options.deadline);
        let required = options.required.as_ref();
        if let Some(version) = required
            && needs_check(
                self.container.capabilities.delete_if,
                options.condition_check,
            )
            && let Some(found) = self.container.head(key).await?
            && found.version != *version
        {
            let at = self.container.location(key);
            return Err(UfsError::Conflict { at });
        }
        self.container
            .delete(key, required, timer.remaining())
            .await?;
        Ok(Deleted::default())
    }

    /// Copies block by block. Copy Blob is asynchronous: it can expose an incomplete target, and
    /// can take effect after the deadline. Callers copy large blobs with an upload instead.
    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        let container = &self.container;
        let timer = DeadlineTimer::new(options.deadline);
        container.check_writable(target)?;
        let at = container.location(source);
        let found = container.head(source).await?;
        let found = found.filter(|entry| entry.version == options.source_version);
        let ObjectEntry {
            size,
            headers,
            link,
            version,
            ..
        } = found.ok_or(UfsError::Stale { at })?;
        if options.storage.keeps_source {
            container.check_acl_is_kept(source, target).await?;
        }
        let headers = options.headers.or(headers).unwrap_or_default();
        let write_id = options.write_id;
        let attributes = Attributes {
            headers,
            write_id,
            link,
        };
        if container.is_real_directory(target) && size == 0 {
            let mode = &options.mode;
            let deadline = timer.remaining();
            let created = container.create_directory(target, &attributes, mode, deadline);
            return created.await;
        }
        if size == 0 && options.mode == WriteMode::CreateOnly {
            let copied = container.copy_directory_blob(source, target, &attributes, timer);
            if let Some(written) = copied.await? {
                return Ok(written);
            }
        }
        let key = source.clone();
        let sources = [(Source { key, version }, size)];
        let blocks = container
            .stage_copies(target, &sources, timer.remaining())
            .await?;
        if needs_check(
            container.capabilities.copy_target_if,
            options.condition_check,
        ) {
            container.check_precondition(target, &options.mode).await?;
        }
        let commit = container.commit(
            target,
            &blocks,
            &attributes,
            &options.mode,
            timer.remaining(),
        );
        commit.await.map_err(|error| match error {
            UfsError::PartsDiscarded { at } => UfsError::Unavailable {
                at,
                cause: "a concurrent write discarded the blocks of the copy".to_owned(),
                in_doubt: false,
            },
            error => error,
        })
    }
}
