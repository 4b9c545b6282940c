//! Amazon S3, and what speaks its protocol.
//!
//! An identity is the strong ETag without its quotes. ETags hash the content, so equal
//! bytes may look like one version; the capabilities say so.
//!
//! Conditions are sent as long as the store does not refuse to hear of them. Where it is not
//! known to obey one, that is compared by a `HEAD` immediately before as well, unless the
//! caller wants to see what the store itself does ([`ConditionCheck::StoreOnly`]). The `HEAD` counts:
//! what follows it has what is left of the deadline (P5).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, Method};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::{BackoffConfig, RetryConfig};

use super::fault::{Context, Fault, Lost, Route};
use super::http::{Connector, client};
use super::proxy::proxy_before;
use super::s3_answers::header_time;
use super::s3_conditions::Unheard;
use super::s3_digests::{self, DigestSet, Digests};
use super::s3_headers::{HeaderCache, ObjectHeaders};
use super::s3_keys::Keyring;
use super::s3_requests::{Ask, Requests, within};
use super::s3_settings::S3Settings;
use super::s3_upload::S3Upload;
use super::{s3_copy, s3_delete, s3_list, s3_write};
use crate::capability::{Capabilities, IdentityKind, Support};
use crate::error::{ConfigError, KeyLocation, Result, UfsError};
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    ConditionCheck, DeleteRequest, Deleted, Description, EntryKind, ListPage, ObjectEntry, Payload,
    ReadBody, UfsCopyOptions, UfsDeleteOptions, UfsListOptions, UfsReadOptions, UfsRenameOptions,
    UfsWriteOptions, UnderFileSystem, UploadEntry, WriteMode, Written, resolve_range,
};
use crate::until::Until;
use crate::upload::{AbortOptions, Upload, UploadId, UploadOptions};

/// The metadata that holds the write id (W2).
pub(super) const WRITE_ID_HEADER: &str = "x-amz-meta-arustio-write-id";
/// The metadata by which s3fs knows a symbolic link: type and permissions as `stat` gives them, in
/// decimal digits. So each of us sees the links of the other.
pub(super) const MODE_HEADER: &str = "x-amz-meta-mode";
/// The mode of a symbolic link, 0o120777.
pub(super) const LINK_MODE: &str = "41471";
/// For a request that changes nothing to be answered; the body comes after that.
pub(super) const READ_DEADLINE: Duration = Duration::from_secs(30);
/// Largest object of one PUT.
const MAX_WRITE: u64 = 5 << 30;
/// Smallest part but the last.
const MIN_PART: u64 = 5 << 20;

/// Opens `s3://` and `s3a://`.
#[derive(Debug, Clone, Copy, Default)]
pub struct S3Provider;

impl UfsProvider for S3Provider {
    fn schemes(&self) -> &[crate::uri::Scheme] {
        &[crate::uri::Scheme::S3]
    }

    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        Ok(Arc::new(S3Ufs::open(request)?))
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

/// A bucket.
#[derive(Debug, Clone)]
pub struct S3Ufs {
    pub(super) shared: Arc<Shared>,
}

/// What all requests to a bucket share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) requests: Requests,
    /// What is known of the store, but for what it has refused to hear of since.
    known: Capabilities,
    pub(super) unheard: Unheard,
    pub(super) digests: Digests,
    pub(super) header_cache: HeaderCache,
    pub(super) description: Description,
    route: Arc<Route>,
}

impl S3Ufs {
    /// Opens a bucket; makes no request.
    pub fn open(request: &OpenRequest) -> Result<Self> {
        let settings = S3Settings::new(request)?;
        let failed = |what: String| ConfigError::InvalidOption {
            key: "endpoint",
            reason: what,
        };
        let http = client(&settings.authority());
        let http = http.map_err(|error| failed(format!("no HTTP client: {error}")))?;
        let (service, named) = lender(&settings, request);
        let service = service.with_http_connector(Connector(http.clone())).build();
        let service = service.map_err(|error| failed(error.to_string()))?;
        let keyring = Keyring::new(request, Arc::clone(service.credentials()), named);
        let proxy = proxy_before(&settings.bucket_url(), &request.environment);
        let mut capabilities = assumed(&settings);
        if let Some(measured) = &request.measured {
            capabilities = capabilities.with_mount(measured);
        }
        let unheard = match settings.conditional_put {
            true => Unheard::default(),
            false => Unheard::conditions_of_writes(),
        };
        let shared = Shared {
            requests: Requests::new(http, keyring, &settings),
            known: capabilities,
            unheard,
            digests: Digests::new(&settings.endpoint, proxy.is_some()),
            header_cache: HeaderCache::default(),
            description: Description {
                scheme: "s3",
                root: Arc::from(format!("s3://{}", settings.bucket)),
                endpoint: settings.foreign.then(|| settings.endpoint.clone()),
            },
            route: Arc::new(Route {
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

/// What is known of such stores as long as they are not measured (U7): Amazon's keeps conditions,
/// others may not.
fn assumed(settings: &S3Settings) -> Capabilities {
    let kept = match settings.foreign {
        true => Support::Checked,
        false => Support::Atomic,
    };
    Capabilities {
        create_only: kept,
        replace_if: kept,
        complete_if: kept,
        read_if: Support::Atomic,
        copy_source_if: kept,
        copy_target_if: Support::Checked,
        delete_if: Support::Checked,
        atomic_rename: false,
        identity: IdentityKind::Content,
        write_id: true,
        list_uploads_by_prefix: !settings.foreign,
        lists_trees: true,
        max_write: MAX_WRITE,
        min_part: MIN_PART,
        max_part: MAX_WRITE,
        max_parts: 10_000,
        measured: false,
    }
}

/// One layer repeats, and it is not `object_store`.
fn no_retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: 0,
        retry_timeout: Duration::ZERO,
    }
}

/// Who lends credentials when none are given (C2), and whether anybody has named him: the
/// metadata service of an instance is only guessed. Nothing of this is the mount's to say: it is
/// the caller's identity, and files of his are read for it.
fn lender(settings: &S3Settings, request: &OpenRequest) -> (AmazonS3Builder, bool) {
    use AmazonS3ConfigKey as Key;
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&settings.bucket)
        .with_region(&settings.region)
        .with_retry(no_retries());
    let mut named = false;
    let variables = [
        (Key::WebIdentityTokenFile, "AWS_WEB_IDENTITY_TOKEN_FILE"),
        (Key::RoleArn, "AWS_ROLE_ARN"),
        (Key::RoleSessionName, "AWS_ROLE_SESSION_NAME"),
        (Key::StsEndpoint, "AWS_ENDPOINT_URL_STS"),
        (
            Key::ContainerCredentialsRelativeUri,
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        ),
        (
            Key::ContainerCredentialsFullUri,
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        ),
        (
            Key::ContainerAuthorizationTokenFile,
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ),
        (Key::MetadataEndpoint, "AWS_METADATA_ENDPOINT"),
    ];
    for (key, variable) in variables {
        if let Some(value) = request.environment.get(variable) {
            builder = builder.with_config(key, value);
            named |= matches!(
                key,
                Key::WebIdentityTokenFile
                    | Key::ContainerCredentialsRelativeUri
                    | Key::ContainerCredentialsFullUri
                    | Key::MetadataEndpoint
            );
        }
    }
    (builder, named)
}

impl Shared {
    /// What the store can do, as far as it is known now.
    pub(super) fn capabilities(&self) -> Capabilities {
        self.unheard.limit(self.known)
    }

    pub(super) fn place(&self, key: &UfsKey) -> KeyLocation {
        self.description.place(key)
    }

    pub(super) fn context(&self, key: &UfsKey, mutates: bool, lost: Lost) -> Context {
        Context {
            at: self.place(key),
            route: Arc::clone(&self.route),
            mutates,
            lost,
            range: None,
        }
    }

    /// What stands under a key, and everything that the store says of it.
    pub(super) async fn head_with_headers(
        &self,
        key: &UfsKey,
    ) -> Result<Option<(ObjectEntry, HeaderMap)>> {
        let ask = Ask {
            method: Method::HEAD,
            key: Some(key),
            ..Ask::default()
        };
        match within(READ_DEADLINE, self.requests.send(ask)).await {
            Ok(answer) => {
                let entry = self.entry_of(key, answer.headers())?;
                Ok(Some((entry, answer.headers().clone())))
            }
            Err(fault) => match self.context(key, false, Lost::Stale).explain(fault) {
                UfsError::NotFound { .. } => Ok(None),
                error => Err(error),
            },
        }
    }

    pub(super) async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.head_with_headers(key).await?;
        Ok(found.map(|(entry, _)| entry))
    }

    pub(super) fn bad_answer(&self, key: &UfsKey, what: &str) -> UfsError {
        UfsError::BadAnswer {
            at: self.place(key),
            what: what.to_owned(),
            unanswered: false,
        }
    }

    fn entry_of(&self, key: &UfsKey, headers: &HeaderMap) -> Result<ObjectEntry> {
        self.header_cache.validate(key, headers);
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let size = total(headers).ok_or_else(|| self.bad_answer(key, "it has no length"))?;
        let tag = text("etag").ok_or_else(|| self.bad_answer(key, "it has no ETag"))?;
        Ok(ObjectEntry {
            key: key.clone(),
            kind: EntryKind::of(key, size),
            size,
            modified: text("last-modified")
                .and_then(header_time)
                .unwrap_or_default(),
            version: version_of(tag, text("x-amz-version-id")),
            write_id: text(WRITE_ID_HEADER).and_then(|id| id.parse().ok()),
            link: text(MODE_HEADER).is_some_and(is_link),
            young: false,
        })
    }

    /// Compares the condition with what is there, where the store may not.
    pub(super) async fn look_before(
        &self,
        key: &UfsKey,
        mode: &WriteMode,
        support: Support,
        guard: ConditionCheck,
    ) -> Result<()> {
        if support == Support::Atomic
            || guard == ConditionCheck::StoreOnly
            || *mode == WriteMode::Replace
        {
            return Ok(());
        }
        let found = self.head(key).await?;
        let at = self.place(key);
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

    /// The same for a whole object.
    pub(super) async fn look_before_write(
        &self,
        key: &UfsKey,
        mode: &WriteMode,
        guard: ConditionCheck,
    ) -> Result<()> {
        let support = match mode {
            WriteMode::CreateOnly => self.capabilities().create_only,
            WriteMode::Replace | WriteMode::ReplaceIf(_) => self.capabilities().replace_if,
        };
        self.look_before(key, mode, support, guard).await
    }

    /// A PUT of a whole object, or of a part, with the digests that the store wants. Gives the tag.
    pub(super) async fn put(
        &self,
        ask: Ask<'_>,
        deadline: Duration,
    ) -> Result<ObjectVersion, Fault> {
        within(deadline, async {
            loop {
                let wanted = self.digests.wanted();
                let mut ask = Ask {
                    method: Method::PUT,
                    unsigned_body: !wanted.sha256 && !ask.body.is_empty(),
                    ..ask.clone()
                };
                // Also of an empty body, which stores refuse without it.
                ask.headers
                    .push(("content-length", ask.body.len().to_string()));
                ask.headers
                    .extend(wanted.md5.then(|| s3_digests::md5(&ask.body)));
                let sent = DigestSet {
                    sha256: !ask.unsigned_body,
                    ..wanted
                };
                match self.requests.send(ask).await {
                    Err(fault) if self.digests.learns(sent, &fault) => {}
                    answer => return version_in(answer?.headers()),
                }
            }
        })
        .await
    }

    /// Reads an object, and returns the headers of the answer as well.
    pub(super) async fn read(
        &self,
        key: &UfsKey,
        options: &UfsReadOptions,
    ) -> Result<(ReadBody, HeaderMap)> {
        let mut context = self.context(key, false, Lost::Stale);
        let tag = options.required.as_ref().map(quoted);
        let range = options.range.as_ref().map(|range| match range.end {
            u64::MAX => format!("bytes={}-", range.start),
            end => format!("bytes={}-{}", range.start, end - 1),
        });
        context.range = options.range.as_ref().map(|range| (range.start, range.end));
        let tag = tag.map(|tag| ("if-match", tag));
        let range = range.map(|range| ("range", range));
        let ask = Ask {
            method: Method::GET,
            key: Some(key),
            headers: tag.into_iter().chain(range).collect(),
            ..Ask::default()
        };
        let answer = within(READ_DEADLINE, self.requests.send(ask)).await;
        let answer = answer.map_err(|fault| context.clone().explain(fault))?;
        let (found, body) = answer.into_parts();
        let entry = self.entry_of(key, &found.headers)?;
        let range = resolve_range(self.place(key), options.range.clone(), entry.size)?;
        let is_wanted = match found.headers.get("content-range") {
            Some(given) => {
                let wanted = format!(
                    "bytes {}-{}/{}",
                    range.start,
                    range.end.saturating_sub(1),
                    entry.size
                );
                given.as_bytes() == wanted.as_bytes()
            }
            None => range == (0..entry.size),
        };
        if !is_wanted {
            return Err(self.bad_answer(key, "it has another range"));
        }
        let body = body
            .bytes_stream()
            .map(move |piece| piece.map_err(|error| context.clone().explain(Fault::of(&error))));
        let body = body.boxed();
        Ok((ReadBody { entry, range, body }, found.headers))
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl UnderFileSystem for S3Ufs {
    fn describe(&self) -> &Description {
        &self.shared.description
    }

    fn capabilities(&self) -> Capabilities {
        self.shared.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        self.shared.head(key).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let shared = &self.shared;
        if let Some(range) = options.range.clone().filter(Range::is_empty) {
            return Err(UfsError::InvalidRange {
                at: shared.place(key),
                start: range.start,
                end: range.end,
                size: 0,
            });
        }
        let (mut read, _) = match shared.read(key, &options).await {
            // The version that was asked for is gone with the object.
            Err(UfsError::NotFound { at }) if options.required.is_some() => {
                return Err(UfsError::Stale { at });
            }
            other => other?,
        };
        // The store may have ignored the condition (R1).
        if options
            .required
            .is_some_and(|version| version != read.entry.version)
        {
            return Err(UfsError::Stale {
                at: shared.place(key),
            });
        }
        read.body = exactly(shared.place(key), read.range.clone(), read.body);
        Ok(read)
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let (shared, until) = (&self.shared, Until::new(options.deadline));
        let keep_from = match &options.mode {
            WriteMode::ReplaceIf(version) if options.keep_headers => Some(version),
            _ => None,
        };
        let headers = match options.link {
            true => ObjectHeaders::new(HeaderMap::new()),
            false => ObjectHeaders::for_write(shared, key, keep_from).await?,
        };
        let options = UfsWriteOptions {
            deadline: until.check(shared.place(key))?,
            ..options
        };
        s3_write::write(shared, key, payload, &options, &headers).await
    }

    async fn begin_upload(&self, key: &UfsKey, options: UploadOptions) -> Result<Box<dyn Upload>> {
        let (shared, until) = (&self.shared, Until::new(options.deadline));
        let keep_from = options.keep_headers_of.as_ref();
        let headers = ObjectHeaders::for_write(shared, key, keep_from).await?;
        let deadline = until.check(shared.place(key))?;
        let begun = S3Upload::begin(shared, key, options.write_id, headers, deadline);
        Ok(Box::new(begun.await?))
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
        requests: &[DeleteRequest],
        deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        s3_delete::batch(&self.shared, requests, deadline).await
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
            at: self.shared.place(source),
            what: "a rename in one step",
            instead: "copy it and delete the source",
        })
    }
}

/// The version in the headers of an answer.
pub(super) fn version_in(headers: &HeaderMap) -> Result<ObjectVersion, Fault> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    match text("etag") {
        Some(tag) => Ok(version_of(tag, text("x-amz-version-id"))),
        None => Err(Fault::BadAnswer("it has no ETag".to_owned())),
    }
}

/// An identity is the ETag without quotes; a weak one stays as it is.
pub(super) fn version_of(tag: &str, version_id: Option<&str>) -> ObjectVersion {
    let identity = match tag.starts_with("W/") {
        true => tag,
        false => tag.trim_matches('"'),
    };
    ObjectVersion {
        version_id: version_id.map(str::to_owned),
        ..ObjectVersion::new(identity)
    }
}

/// Whether a mode, as s3fs writes it, is that of a symbolic link.
pub(super) fn is_link(mode: &str) -> bool {
    const TYPE: u32 = 0o170_000;
    const LINK: u32 = 0o120_000;
    mode.parse::<u32>().is_ok_and(|mode| mode & TYPE == LINK)
}

/// The ETag of an identity.
pub(super) fn quoted(version: &ObjectVersion) -> String {
    match version.identity.as_str() {
        weak if weak.starts_with("W/") => weak.to_owned(),
        strong => format!("\"{strong}\""),
    }
}

/// The length of the whole object, also where a range of it is answered.
fn total(headers: &HeaderMap) -> Option<u64> {
    let range = headers.get("content-range");
    let length = range.or_else(|| headers.get("content-length"))?;
    length.to_str().ok()?.rsplit('/').next()?.parse().ok()
}

/// A body of exactly the bytes of a range, or an error.
fn exactly(
    at: KeyLocation,
    range: Range<u64>,
    body: BoxStream<'static, Result<Bytes>>,
) -> BoxStream<'static, Result<Bytes>> {
    let left = range.end - range.start;
    let wrong = |at, what: &str| UfsError::Unavailable {
        at,
        cause: what.to_owned(),
        unanswered: false,
    };
    try_unfold((body, left, at), move |(mut body, left, at)| async move {
        match body.try_next().await? {
            Some(piece) => match left.checked_sub(piece.len() as u64) {
                Some(left) => Ok(Some((piece, (body, left, at)))),
                None => Err(wrong(at, "the body is longer than it should be")),
            },
            None if left > 0 => Err(wrong(at, "the body ended early")),
            None => Ok(None),
        }
    })
    .boxed()
}
