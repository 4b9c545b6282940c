//! The backend for Amazon S3 and S3-compatible stores.
//!
//! An object's version is its strong ETag without the quotes. ETags hash the content, so two writes
//! of the same bytes may appear as one version; the capabilities report this.
//!
//! Precondition headers are sent unless the store has rejected them as unsupported. If the store is
//! not known to enforce a precondition, it is also checked with a `HEAD` immediately before the
//! request, unless the caller is probing the store ([`ConditionCheck::StoreOnly`]). The time taken
//! by the `HEAD` counts against the request's deadline (P5).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_types::headers::is_link_mode;
use arustio_types::{Classify as _, ErrorKind, ObjectVersion, Source, UfsKey, WriteId, WriteStamp};
use async_trait::async_trait;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::{HeaderMap, Method};
use object_store::client::HttpResponse;

use super::checksum::BodyHasher;
use super::fault::{BucketRoute, Fault, PreconditionFailure, RequestContext};
use super::http::client_with;
use super::messages::{
    READ_DEADLINE, enforce_body_length, expected_range, is_requested_range, parse_http_date,
    quoted_etag, range_or_suffix_header, requested_version_id, total_size, version_from_etag,
    with_timeout,
};
use super::proxy::find_proxy;
use super::s3_credentials::CredentialChain;
use super::s3_dialect::S3_DIALECT;
use super::s3_digests::DigestPolicy;
use super::s3_features::UnsupportedFeatures;
use super::s3_headers::{HeaderCache, WriteHeaders, tag_count, write_tags};
use super::s3_requests::{BucketClient, S3Request};
use super::s3_resume::ResumedS3Upload;
use super::s3_retention::has_default_retention;
use super::s3_settings::{S3Settings, client_setup};
use super::s3_storage::{CHECKSUM_MODE_HEADER, StorageDefaults, attributes, class_in};
use super::s3_upload::S3Upload;
use super::s3_vendor::requires_equal_parts;
use super::{s3_copy, s3_delete, s3_list, s3_metadata, s3_region, s3_versions, s3_write};
use crate::capability::{Capabilities, IdentityKind, LargeCopy, Support};
use crate::deadline::DeadlineTimer;
use crate::error::{ConfigError, KeyLocation, Result, UfsError};
use crate::provider::{OpenRequest, UfsProvider};
use crate::read_signer::ReadSigner;
use crate::resume::{PartInfo, ResumedUpload};
use crate::ufs::{
    ConditionCheck, DeleteRequest, Deleted, EntryKind, ListPage, ObjectEntry, ObjectTags, Payload,
    ReadBody, UfsCopyOptions, UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions,
    UfsRenameOptions, UfsWriteOptions, UnderFileSystem, UploadEntry, WriteMode, Written,
    resolve_range,
};
use crate::upload::{AbortOptions, PartCopy, UfsUploadOptions, Upload, UploadId};

/// The user metadata header that holds the ID of the write that created an object. A retry compares
/// the ID to detect that an earlier attempt already succeeded (guarantee W2).
pub(super) const WRITE_ID_HEADER: &str = "x-amz-meta-arustio-write-id";
/// The user metadata header in which s3fs stores a file's `st_mode`, in decimal. Using the same
/// header lets Arustio and s3fs recognize each other's symbolic links.
pub(super) const MODE_HEADER: &str = "x-amz-meta-mode";
/// The `st_mode` of a symbolic link (0o120777), in decimal.
pub(super) const LINK_MODE: &str = "41471";
/// Maximum size of a single PUT, in bytes.
const MAX_PUT_BYTES: u64 = 5 << 30;
/// Minimum size of every part of a multipart upload except the last, in bytes.
const MIN_PART_BYTES: u64 = 5 << 20;

/// The provider for `s3://` and `s3a://` URIs.
#[derive(Debug, Clone, Copy, Default)]
pub struct S3Provider;

impl UfsProvider for S3Provider {
    fn schemes(&self) -> &[crate::uri::Scheme] {
        &[crate::uri::Scheme::S3]
    }

    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        Ok(Arc::new(S3Ufs::open(request)?))
    }

    fn discover_region<'a>(
        &self,
        request: &'a OpenRequest,
    ) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let shared = S3Ufs::open(request)?.shared;
            let prefix = UfsKey::new(&request.uri.key_prefix());
            let context = shared.context(&prefix, false, PreconditionFailure::Stale);
            let discover = || s3_region::discover(&shared.client, &prefix, context.clone());
            request.retry.run(discover).await
        })
    }

    fn has_default_retention<'a>(&self, request: &'a OpenRequest) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let store = S3Ufs::open(request)?;
            request
                .retry
                .run(|| has_default_retention(&store.shared))
                .await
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
pub struct S3Ufs {
    pub(super) shared: Arc<Shared>,
}

/// The state shared by all requests to one bucket.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) client: BucketClient,
    /// The store's capabilities as known when it was opened. Features that the store later rejects
    /// as unsupported are not removed from this value.
    base_capabilities: Capabilities,
    pub(super) unsupported: UnsupportedFeatures,
    pub(super) digests: DigestPolicy,
    pub(super) hasher: BodyHasher,
    pub(super) header_cache: HeaderCache,
    pub(super) storage: StorageDefaults,
    pub(super) description: UfsDescription,
    route: Arc<BucketRoute>,
    /// The source of presigned URLs, and the mount's key prefix, if reads need them.
    pub(super) read_signer: Option<(ReadSigner, String)>,
}

impl S3Ufs {
    /// Creates a client for the bucket without sending any request. Fails if the options are
    /// invalid or the HTTP client cannot be built.
    pub fn open(request: &OpenRequest) -> Result<Self> {
        let settings = S3Settings::new(request)?;
        let connect = |authority: &str| {
            let metrics = Arc::clone(&request.metrics);
            let http = client_with(authority, metrics, S3_DIALECT, client_setup(request)?);
            http.map_err(|error| ConfigError::InvalidOption {
                key: "endpoint",
                reason: format!("failed to create the HTTP client: {error}"),
            })
        };
        let http = connect(&settings.authority())?;
        // STS can have the store's address, but its responses are not those of a store.
        let keyring = CredentialChain::new(request, connect("")?, &settings.region);
        let proxy = find_proxy(&settings.bucket_url(), &request.environment);
        let mut capabilities = assumed_capabilities(&settings);
        if let Some(measured) = &request.measured {
            capabilities = capabilities.with_mount(measured);
        }
        let unsupported = if settings.conditional_put {
            UnsupportedFeatures::default()
        } else {
            UnsupportedFeatures::write_preconditions()
        };
        let read_signer = request.read_signer.clone().filter(|_| !settings.anonymous);
        let shared = Shared {
            read_signer: read_signer.map(|signer| (signer, request.uri.key_prefix())),
            client: BucketClient::new(http, keyring, &settings),
            base_capabilities: capabilities,
            unsupported,
            digests: DigestPolicy::new(&settings.endpoint, proxy.is_some()),
            hasher: BodyHasher::default(),
            header_cache: HeaderCache::default(),
            storage: StorageDefaults::new(&settings),
            description: UfsDescription {
                scheme: "s3",
                root: Arc::from(format!("s3://{}", settings.bucket)),
                endpoint: settings.is_third_party.then(|| settings.endpoint.clone()),
            },
            route: Arc::new(BucketRoute {
                proxy,
                endpoint: settings.endpoint,
                bucket: settings.bucket,
                region: settings.region,
            }),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }
}

/// Returns the capabilities assumed for a store that has not been probed (guarantee U7). Amazon S3 is trusted
/// to enforce write preconditions; other stores are not.
fn assumed_capabilities(settings: &S3Settings) -> Capabilities {
    let support = if settings.is_third_party {
        Support::Checked
    } else {
        Support::Atomic
    };
    Capabilities {
        create_only: support,
        replace_if: support,
        complete_if: support,
        read_if: Support::Atomic,
        copy_source_if: support,
        copy_target_if: Support::Checked,
        delete_if: Support::Checked,
        atomic_rename: false,
        large_copy: LargeCopy::Parts,
        suffix_reads: true,
        tags: true,
        identity: IdentityKind::Content,
        write_id: true,
        list_uploads_by_prefix: !settings.is_third_party,
        lists_trees: true,
        sorts_listings: false,
        lists_deleted_prefixes: false,
        unquoted_if_match: false,
        md5_part_etags: false,
        trailing_checksums: !settings.is_third_party && !settings.anonymous,
        max_write: MAX_PUT_BYTES,
        min_part: MIN_PART_BYTES,
        max_part: MAX_PUT_BYTES,
        max_parts: 10_000,
        equal_parts: requires_equal_parts(&settings.endpoint),
        measured: false,
    }
}

impl Shared {
    /// Returns the store's capabilities, excluding features that it has rejected as unsupported so
    /// far.
    pub(super) fn capabilities(&self) -> Capabilities {
        self.unsupported.restrict(self.base_capabilities)
    }

    pub(super) fn location(&self, key: &UfsKey) -> KeyLocation {
        self.description.location(key)
    }

    pub(super) fn context(
        &self,
        key: &UfsKey,
        mutates: bool,
        on_precondition_failure: PreconditionFailure,
    ) -> RequestContext {
        RequestContext {
            at: self.location(key),
            route: Arc::clone(&self.route),
            mutates,
            on_precondition_failure,
            range: None,
        }
    }

    /// Sends a `HEAD` for `key` and returns the object's metadata and the response headers, or
    /// `None` if it does not exist.
    pub(super) async fn head_with_headers(
        &self,
        key: &UfsKey,
    ) -> Result<Option<(ObjectEntry, HeaderMap)>> {
        let send = |with_checksum: bool| {
            let mode = with_checksum.then(|| (CHECKSUM_MODE_HEADER, "ENABLED".to_owned()));
            let request = S3Request {
                method: Method::HEAD,
                key: Some(key),
                headers: mode.into_iter().collect(),
                ..S3Request::default()
            };
            with_timeout(READ_DEADLINE, self.client.send(request))
        };
        // Amazon S3 decrypts a checksum with the object's KMS key. That needs a permission, and costs
        // several times as much as the `HEAD`.
        let is_amazon = self.description.endpoint.is_none();
        let with_checksum = self.capabilities().trailing_checksums
            && !(is_amazon && self.client.has_seen_kms.load(Ordering::Relaxed));
        let mut response = send(with_checksum).await;
        let is_denied = matches!(&response, Err(Fault::Rejected(error)) if error.status == 403);
        if is_denied && is_amazon && with_checksum {
            response = send(false).await;
        }
        match response {
            Ok(response) => {
                let entry = self.entry_from_headers(key, response.headers(), false)?;
                Ok(Some((entry, response.headers().clone())))
            }
            Err(fault) => match self
                .context(key, false, PreconditionFailure::Stale)
                .into_error(fault)
            {
                UfsError::NotFound { .. } => Ok(None),
                error => Err(error),
            },
        }
    }

    pub(super) async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.head_with_headers(key).await?;
        Ok(found.map(|(entry, _)| entry))
    }

    pub(super) fn invalid_response(&self, key: &UfsKey, what: &str) -> UfsError {
        UfsError::InvalidResponse {
            at: self.location(key),
            what: what.to_owned(),
            in_doubt: false,
        }
    }

    fn entry_from_headers(
        &self,
        key: &UfsKey,
        headers: &HeaderMap,
        checksum_unknown: bool,
    ) -> Result<ObjectEntry> {
        let mut object_headers = s3_metadata::from_http(headers);
        object_headers.storage = attributes(headers);
        object_headers.storage.checksum_unknown = checksum_unknown;
        // The response to a range can have the checksum of a part.
        (object_headers.storage.checksum).take_if(|_| checksum_unknown);
        object_headers.storage.tag_count = tag_count(headers);
        self.header_cache.validate(key, headers);
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let size = total_size(headers)
            .ok_or_else(|| self.invalid_response(key, "the content length is missing"))?;
        let etag = text("etag").ok_or_else(|| self.invalid_response(key, "the ETag is missing"))?;
        let modified = text("last-modified").and_then(parse_http_date);
        let write_id = text(WRITE_ID_HEADER).and_then(|id| id.parse().ok());
        Ok(ObjectEntry {
            key: key.clone(),
            kind: EntryKind::of(key, size),
            size,
            modified: modified.unwrap_or_default(),
            version: ObjectVersion {
                stamp: WriteStamp::described(modified, write_id),
                storage_class: class_in(headers),
                ..version_from_etag(etag, text("x-amz-version-id"))
            },
            write_id,
            link: text(MODE_HEADER).is_some_and(is_link_mode),
            headers: Some(Arc::new(object_headers)),
            target: None,
            recently_modified: false,
        })
    }

    /// Checks the write precondition `mode` on the client side, with a `HEAD` request. Skips the
    /// check if `support` shows that the store enforces the precondition itself, or if
    /// `condition_check` is `StoreOnly`.
    pub(super) async fn check_precondition(
        &self,
        key: &UfsKey,
        mode: &WriteMode,
        support: Support,
        condition_check: ConditionCheck,
    ) -> Result<()> {
        if support == Support::Atomic
            || condition_check == ConditionCheck::StoreOnly
            || *mode == WriteMode::Replace
        {
            return Ok(());
        }
        let found = self.head(key).await?;
        let at = self.location(key);
        match (mode, found) {
            (WriteMode::CreateOnly, Some(_)) => Err(UfsError::AlreadyExists { at }),
            (WriteMode::ReplaceIf(version), found)
                if found.as_ref().map(|entry| &entry.version) != Some(version) =>
            {
                Err(UfsError::Conflict { at })
            }
            (WriteMode::CreateOnly | WriteMode::Replace | WriteMode::ReplaceIf(_), _) => Ok(()),
        }
    }

    /// Checks the precondition of a single-request write with a `HEAD`, unless the store is known
    /// to enforce the precondition itself.
    pub(super) async fn check_write_precondition(
        &self,
        key: &UfsKey,
        mode: &WriteMode,
        condition_check: ConditionCheck,
    ) -> Result<()> {
        let support = match mode {
            WriteMode::CreateOnly => self.capabilities().create_only,
            WriteMode::Replace | WriteMode::ReplaceIf(_) => self.capabilities().replace_if,
        };
        self.check_precondition(key, mode, support, condition_check)
            .await
    }

    /// Sends a PUT of an object or a part and returns the resulting version and the response headers.
    /// Resends the request with a signed body if the store turns out to require one.
    pub(super) async fn put(
        &self,
        request: S3Request<'_>,
        deadline: Duration,
    ) -> Result<(ObjectVersion, HeaderMap), Fault> {
        with_timeout(deadline, async {
            let md5 = self.hasher.content_md5(&request.body).await;
            loop {
                let unsigned_body = !self.digests.signs_bodies() && !request.body.is_empty();
                let mut request = S3Request {
                    method: Method::PUT,
                    unsigned_body,
                    ..request.clone()
                };
                request.headers.push(("content-md5", md5.clone()));
                match self.client.send(request).await {
                    Err(fault) if unsigned_body && self.digests.record_if_required(&fault) => {}
                    response => {
                        let headers = response?.into_parts().0.headers;
                        return Ok((version_from_headers(&headers)?, headers));
                    }
                }
            }
        })
        .await
    }

    /// Sends the `GET` of a read, with a presigned URL if this client has no credentials.
    ///
    /// Only the store's clock determines when a URL expires, so a rejected URL is renewed once.
    async fn send_read(
        &self,
        key: &UfsKey,
        request: S3Request<'_>,
        options: &UfsReadOptions,
        context: &RequestContext,
    ) -> Result<HttpResponse> {
        let to_error = |fault| context.clone().into_error(fault);
        let Some(((signer, prefix), version)) =
            self.read_signer.as_ref().zip(options.required.as_ref())
        else {
            let response = with_timeout(READ_DEADLINE, self.client.send(request)).await;
            return response.map_err(to_error);
        };
        let mut source = Source {
            key: UfsKey::new(key.as_str().strip_prefix(prefix).unwrap_or_default()),
            version: version.clone(),
        };
        source.version.version_id = requested_version_id(options).map(str::to_owned);
        let mut rejected = None;
        loop {
            let is_retry = rejected.is_some();
            let signed = signer.sign(source.clone(), rejected).await;
            let signed = signed.map_err(|rejection| UfsError::NotAuthorized {
                at: self.location(key),
                kind: rejection.kind,
                what: rejection.message,
            })?;
            let sent = self.client.send_presigned(request.clone(), &signed.url);
            let response = with_timeout(READ_DEADLINE, sent).await.map_err(to_error);
            let may_have_expired = |error: &UfsError| {
                matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::Unauthenticated
                )
            };
            if is_retry || !response.as_ref().is_err_and(may_have_expired) {
                return response;
            }
            rejected = Some(signed);
        }
    }

    /// Starts reading an object or a range of it, and also returns the response headers.
    pub(super) async fn read(
        &self,
        key: &UfsKey,
        options: &UfsReadOptions,
    ) -> Result<(ReadBody, HeaderMap)> {
        let mut context = self.context(key, false, PreconditionFailure::Stale);
        let etag = options.required.as_ref().map(quoted_etag);
        let range = range_or_suffix_header(options);
        context.range = options.range.as_ref().map(|range| (range.start, range.end));
        let etag = etag.map(|etag| ("if-match", etag));
        let has_checksums = self.capabilities().trailing_checksums;
        let with_checksum = has_checksums && options.is_whole;
        let range = if with_checksum {
            Some((CHECKSUM_MODE_HEADER, "ENABLED".to_owned()))
        } else {
            range.map(|range| ("range", range))
        };
        let query = requested_version_id(options).map(|id| ("versionId", id));
        let request = S3Request {
            method: Method::GET,
            key: Some(key),
            query: query.as_slice(),
            headers: etag.into_iter().chain(range).collect(),
            ..S3Request::default()
        };
        let response = self.send_read(key, request, options, &context).await?;
        let (parts, body) = response.into_parts();
        let entry =
            self.entry_from_headers(key, &parts.headers, has_checksums && !with_checksum)?;
        let range = expected_range(options, &parts.headers, entry.size);
        let range = resolve_range(self.location(key), range, entry.size)?;
        if with_checksum && range != (0..entry.size) {
            // The caller reads an earlier version, which is the start of this object (R8).
            drop(body);
            let options = UfsReadOptions {
                is_whole: false,
                ..options.clone()
            };
            return Box::pin(self.read(key, &options)).await;
        }
        if !is_requested_range(&parts.headers, &range, entry.size) {
            return Err(
                self.invalid_response(key, "the returned range differs from the requested one")
            );
        }
        let body = body.bytes_stream().map(move |chunk| {
            chunk.map_err(|error| context.clone().into_error(Fault::from_error(&error)))
        });
        let body = body.boxed();
        Ok((ReadBody { entry, range, body }, parts.headers))
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl UnderFileSystem for S3Ufs {
    fn describe(&self) -> &UfsDescription {
        &self.shared.description
    }

    fn capabilities(&self) -> Capabilities {
        self.shared.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        self.shared.head(key).await
    }

    async fn tags(&self, key: &UfsKey) -> Result<ObjectTags> {
        let source = s3_copy::stat_source(&self.shared, key, None);
        source.await?.tags(&self.shared).await
    }

    async fn set_tags(&self, key: &UfsKey, tags: &ObjectTags, deadline: Duration) -> Result<()> {
        write_tags(&self.shared, key, tags, deadline).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let shared = &self.shared;
        if let Some(range) = options.range.clone().filter(Range::is_empty) {
            return Err(UfsError::InvalidRange {
                at: shared.location(key),
                start: range.start,
                end: range.end,
                size: 0,
            });
        }
        let read = if options.noncurrent {
            s3_versions::read_noncurrent(shared, key, options.clone()).await
        } else {
            shared.read(key, &options).await.map(|(read, _)| read)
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
                at: shared.location(key),
            });
        }
        read.body = enforce_body_length(shared.location(key), read.range.clone(), read.body);
        Ok(read)
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let shared = &self.shared;
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let keep_from = match &options.mode {
            WriteMode::ReplaceIf(version) if options.keep_headers => Some(version),
            _ => None,
        };
        let headers = if options.link {
            WriteHeaders::new(HeaderMap::new())
        } else {
            let explicit = options.headers.as_deref();
            WriteHeaders::for_write(shared, key, explicit, keep_from, options.kept_encoding).await?
        };
        let headers = headers.with_tags(options.tags.as_ref());
        let options = UfsWriteOptions {
            deadline: deadline_timer.check(shared.location(key))?,
            ..options
        };
        s3_write::write(shared, key, payload, &options, &headers).await
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        let shared = &self.shared;
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let explicit = options.headers.as_deref();
        let tags = options.tags.as_ref();
        let mut storage = options.storage.clone();
        let headers = if let Some(Source { key, version }) = &options.copy_of {
            let source = s3_copy::stat_source(shared, key, Some(version)).await?;
            storage = (shared.storage).for_copy(&storage, source.encryption.as_ref());
            source.headers_with_tags(shared, explicit, tags).await?
        } else {
            let keep_from = options.keep_headers_of.as_ref();
            let headers =
                WriteHeaders::for_write(shared, key, explicit, keep_from, options.kept_encoding)
                    .await?;
            headers.with_tags(tags)
        };
        let deadline = deadline_timer.check(shared.location(key))?;
        let write_id = options.write_id;
        let begin = S3Upload::begin(shared, key, write_id, headers, &storage, deadline);
        let mut upload = begin.await?;
        upload.copy_of = options.copy_of;
        Ok(Box::new(upload))
    }

    async fn copy_part(&self, key: &UfsKey, upload: &UploadId, part: PartCopy) -> Result<PartInfo> {
        super::s3_part_copy::copy_detached_part(&self.shared, key, upload, &part).await
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        Box::new(ResumedS3Upload::new(&self.shared, key, upload, write_id))
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        s3_list::uploads(Arc::clone(&self.shared), prefix.clone())
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        super::s3_upload::abort(&self.shared, key, upload, options.deadline).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        s3_list::pages(Arc::clone(&self.shared), options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        s3_write::delete(&self.shared, key, &options).await
    }

    async fn delete_batch(
        &self,
        client: &[DeleteRequest],
        deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        s3_delete::delete_batch(&self.shared, client, deadline).await
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        s3_copy::copy(&self.shared, source, target, options).await
    }

    async fn rename(
        &self,
        source: &UfsKey,
        _target: &UfsKey,
        _options: UfsRenameOptions,
    ) -> Result<Written> {
        Err(UfsError::Unsupported {
            at: self.shared.location(source),
            what: "atomic rename",
            instead: "copy the object and delete the source",
        })
    }
}

/// Extracts the object version from response headers. Fails if there is no ETag.
pub(super) fn version_from_headers(headers: &HeaderMap) -> Result<ObjectVersion, Fault> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    match text("etag") {
        Some(etag) => Ok(version_from_etag(etag, text("x-amz-version-id"))),
        None => Err(Fault::InvalidResponse("the ETag is missing".to_owned())),
    }
}
