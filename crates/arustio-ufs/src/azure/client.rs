//! Builds, signs and sends the requests to one container, and implements those on a single blob.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::azure_keys::{UNADDRESSABLE_REASON, is_addressable, rejection_reason};
use arustio_types::meta::mount::MountSpec;
use arustio_types::{ObjectVersion, UfsKey};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use object_store::PutPayload;
use object_store::azure::{AzureAuthorizer, AzureCredential};
use object_store::client::{HttpClient, HttpRequest, HttpResponse};
use percent_encoding::utf8_percent_encode;

use super::credentials::AzureCredentials;
use super::dialect::AZURE_DIALECT;
use super::metadata::{
    self, Attributes, DIRECTORY_HEADER, LINK_HEADER, WRITE_ID_HEADER, directory_version,
};
use super::settings::AzureSettings;
use super::shared_key;
use crate::capability::{Capabilities, LargeCopy, Support};
use crate::deadline::DeadlineTimer;
use crate::error::{ConfigError, KeyLocation, Result, UfsError};
use crate::http::checksum::BodyHasher;
use crate::http::client::{ClientSetup, client};
use crate::http::fault::{BucketRoute, Fault, PreconditionFailure, RequestContext};
use crate::http::messages::{
    PATH_ENCODE_SET, QUERY_ENCODE_SET, READ_DEADLINE, invalid_key, parse_http_date, quoted_etag,
    total_size, version_from_etag, with_timeout,
};
use crate::http::proxy::find_proxy;
use crate::http::transfer::StreamedBody;
use crate::presign::ReadSigner;
use crate::provider::OpenRequest;
use crate::ufs::{
    ConditionCheck, EntryKind, ObjectEntry, Payload, UfsDescription, WriteMode, Written,
};

/// The version of the REST API. `startFrom` in listings needs 2023-05-03 or later.
pub(super) const API_VERSION: &str = "2023-11-03";
/// Maximum number of blocks in a blob.
pub(super) const MAX_BLOCKS: u32 = 50_000;
/// The response header with the version ID of a blob, if the account has versioning enabled.
const VERSION_ID_HEADER: &str = "x-ms-version-id";
/// The mount option that records whether the account has a hierarchical namespace.
pub(super) const HIERARCHY_OPTION: &str = MountSpec::HIERARCHY_OPTION;

/// The client of one container.
#[derive(derive_more::Debug)]
#[debug("Container({})", self.description.root)]
pub(super) struct Container {
    http: HttpClient,
    pub(super) hasher: BodyHasher,
    pub(super) anonymous: bool,
    pub(super) read_signer: Option<ReadSigner>,
    pub(super) route: Arc<BucketRoute>,
    pub(super) credentials: AzureCredentials,
    pub(super) capabilities: Capabilities,
    pub(super) settings: AzureSettings,
    pub(super) description: UfsDescription,
    /// The mount's key prefix.
    pub(super) prefix: String,
    /// Whether the account has a hierarchical namespace.
    pub(super) is_hierarchical: bool,
}

/// A request before it is built and signed.
#[derive(Default)]
pub(super) struct BlobRequest {
    pub(super) method: Method,
    /// The blob, or the empty key for the container.
    pub(super) key: UfsKey,
    pub(super) query: Vec<(&'static str, String)>,
    pub(super) headers: Vec<(String, String)>,
    body: Payload,
    streamed: Option<StreamedBody>,
    /// A query string that authorizes the request instead of the credentials.
    pub(super) signature: Option<String>,
    /// Whether the request addresses the account instead of the container.
    pub(super) is_for_account: bool,
}

impl BlobRequest {
    pub(super) fn new(method: Method, key: &UfsKey) -> Self {
        Self {
            method,
            key: key.clone(),
            ..Self::default()
        }
    }

    /// Creates a `PUT` of `body`.
    pub(super) fn put(key: &UfsKey, body: Payload) -> Self {
        let request = Self::new(Method::PUT, key).header("content-length", body.len().to_string());
        Self { body, ..request }
    }

    /// Creates a `PUT` of the `length` bytes of `body`.
    pub(super) fn put_streamed(key: &UfsKey, length: u64, body: StreamedBody) -> Self {
        let mut request = Self::new(Method::PUT, key).header("content-length", length.to_string());
        request.streamed = Some(body);
        request
    }

    pub(super) fn header(mut self, name: &str, value: String) -> Self {
        self.headers.push((name.to_owned(), value));
        self
    }

    /// Turns a `PUT` into Put Blob.
    pub(super) fn whole_blob(self) -> Self {
        self.header("x-ms-blob-type", "BlockBlob".to_owned())
    }
}

impl Container {
    /// Creates the client without sending a request. Fails if the options are invalid.
    pub(super) fn open(request: &OpenRequest) -> Result<Self, ConfigError> {
        let settings = AzureSettings::new(request)?;
        let metrics = Arc::clone(&request.metrics);
        let http = client(
            settings.authority(),
            metrics,
            AZURE_DIALECT,
            ClientSetup::default(),
        )?;
        let anonymous = request.options.flag("anonymous")?.unwrap_or(false);
        let is_hierarchical = request.options.flag(HIERARCHY_OPTION)?.unwrap_or(false);
        let assumed = Capabilities {
            atomic_rename: false,
            large_copy: LargeCopy::OnlyParts,
            lists_trees: !is_hierarchical,
            max_write: 5000 << 20,
            max_part: 4000 << 20,
            max_parts: MAX_BLOCKS,
            ..Capabilities::full()
        };
        let measured = request.measured.as_ref();
        let root = Arc::from(format!("az://{}", request.uri.authority()));
        Ok(Self {
            capabilities: measured.map_or(assumed, |measured| assumed.with_mount(measured)),
            credentials: AzureCredentials::new(request, &settings, &http),
            http,
            hasher: BodyHasher::default(),
            anonymous,
            read_signer: request.read_signer.clone().filter(|_| !anonymous),
            route: Arc::new(BucketRoute {
                root: Arc::clone(&root),
                endpoint: settings.endpoint.clone(),
                bucket: settings.container.clone(),
                region: String::new(),
                proxy: find_proxy(&settings.endpoint, &request.environment),
            }),
            description: UfsDescription {
                scheme: "az",
                root,
                endpoint: (!settings.is_azure).then(|| settings.endpoint.clone()),
            },
            prefix: request.uri.key_prefix(),
            is_hierarchical,
            settings,
        })
    }

    pub(super) fn location(&self, key: &UfsKey) -> KeyLocation {
        self.description.location(key)
    }

    /// Returns the URL of a blob. Fails for a key that would address a different blob.
    pub(super) fn url(&self, key: &UfsKey) -> Result<String, Fault> {
        if !is_addressable(key) {
            return Err(invalid_key(UNADDRESSABLE_REASON));
        }
        if self.is_hierarchical && key.as_str().contains("//") {
            return Err(invalid_key("Azure would remove its empty path component"));
        }
        let key = key.as_str();
        let separator = if key.is_empty() { "" } else { "/" };
        let path = utf8_percent_encode(key, PATH_ENCODE_SET);
        let endpoint = &self.settings.endpoint;
        let container = &self.settings.container;
        Ok(format!("{endpoint}/{container}{separator}{path}"))
    }

    /// Rejects a key whose blob could not be addressed or would be hidden from listings.
    pub(super) fn check_writable(&self, key: &UfsKey) -> Result<()> {
        let checked = match rejection_reason(key) {
            Some(reason) => Err(invalid_key(reason)),
            None => self.url(key).map(drop),
        };
        checked.map_err(|fault| self.error(key, fault))
    }

    /// Sends `request`, and returns when the response headers have arrived.
    pub(super) async fn send(&self, request: BlobRequest, limit: Duration) -> Result<HttpResponse> {
        let mut context = self.route.read_context(&request.key);
        if matches!(request.method, Method::PUT | Method::DELETE) {
            let creates = request
                .headers
                .iter()
                .any(|(name, _)| name == "if-none-match");
            context.mutates = true;
            context.on_precondition_failure = if creates {
                PreconditionFailure::Exists
            } else {
                PreconditionFailure::Conflict
            };
        }
        if limit.is_zero() {
            context.mutates = false;
            return Err(context.into_error(Fault::TimedOut(limit)));
        }
        let sent = with_timeout(limit, self.execute(request)).await;
        sent.map_err(|fault| self.map_fault(context, fault))
    }

    /// Converts a failure that changed nothing in the store to an error about `key`.
    pub(super) fn error(&self, key: &UfsKey, fault: Fault) -> UfsError {
        self.map_fault(self.route.read_context(key), fault)
    }

    fn map_fault(&self, context: RequestContext, fault: Fault) -> UfsError {
        let Fault::Rejected(response) = &fault else {
            return context.into_error(fault);
        };
        let at = context.at.clone();
        let detail = fault.describe();
        let container = &self.settings.container;
        let account = &self.settings.account;
        match (response.code.as_str(), response.status) {
            ("ContainerNotFound" | "ContainerBeingDeleted", _) => UfsError::RootMissing {
                ufs: at.ufs,
                what: format!("the container {container:?} of the account {account:?}"),
            },
            ("BlobAlreadyExists", _) => UfsError::AlreadyExists { at },
            // Another write to the blob has discarded the uncommitted blocks.
            ("InvalidBlockList", _) => UfsError::PartsDiscarded { at },
            ("InvalidBlobOrBlock", _) => UfsError::InvalidArgument {
                at,
                what: format!(
                    "another program has an unfinished upload to this blob: {detail}; write a small \
                     file with this name to discard that upload, or wait up to a week"
                ),
            },
            ("InvalidBlobType", _) => UfsError::InvalidArgument {
                at,
                what: "an append blob or a page blob cannot be replaced; delete it first, \
                       directly in the store if a rename to it is pending"
                    .to_owned(),
            },
            ("DirectoryIsNotEmpty", _) => UfsError::Conflict { at },
            (
                "LeaseIdMissing"
                | "SnapshotsPresent"
                | "BlobOperationNotSupported"
                | "OperationNotAllowedInCurrentState"
                | "OperationNotSupportedOnDirectory",
                _,
            ) => {
                let fix = match response.code.as_str() {
                    "BlobOperationNotSupported" => {
                        "if the file was written with the Data Lake API, delete it first"
                    }
                    "LeaseIdMissing" => "wait for the lease to end, or break it",
                    "SnapshotsPresent" => "delete the snapshots first",
                    _ => "check that the name is not a directory and that no parent is a file",
                };
                let what = format!("the store rejected the request: {detail}; {fix}");
                UfsError::InvalidArgument { at, what }
            }
            (_, 401 | 403) | ("PublicAccessNotPermitted", _) if self.anonymous => {
                let cause = "the container does not allow anonymous requests of this kind; mount \
                             it without anonymous=true";
                let detail = format!("{cause}: {detail}");
                UfsError::Unauthenticated { at, detail }
            }
            // A missing permission is `AuthorizationPermissionMismatch`. Azure uses the second code
            // for its firewall, and Azurite for any credential that it rejects.
            (code @ ("AuthenticationFailed" | "AuthorizationFailure"), _) => {
                let firewall = match code {
                    "AuthorizationFailure" => ", or the account's firewall blocks this host",
                    _ => "",
                };
                let detail = format!(
                    "the key is wrong, or the SAS token has expired (`arustio fs update-mount` \
                     replaces those of a mount){firewall}: {detail}"
                );
                UfsError::Unauthenticated { at, detail }
            }
            (_, 429 | 503) if response.retry_after_seconds.is_none() => UfsError::Busy {
                at,
                is_throttled: response.status == 429 || response.code == "ServerBusy",
                detail: format!("{detail}; retry later, or reduce the load on the account"),
            },
            (_, 301 | 302 | 303 | 307 | 308) => UfsError::InvalidArgument {
                at,
                what: format!(
                    "{} responded with a redirect, which is not followed; set -o endpoint to the \
                     URL of the account's Blob service",
                    self.settings.endpoint
                ),
            },
            ("ConditionNotMet" | "BlobArchived" | "BlobBeingRehydrated" | "", _) => {
                context.into_error(fault)
            }
            // A lease or an immutability policy. A newer version would not help.
            (_, 409 | 412 | 405 | 501) | ("APINotImplemented", _) => UfsError::InvalidArgument {
                at,
                what: format!("the store rejected the request: {detail}"),
            },
            _ => context.into_error(fault),
        }
    }

    async fn execute(&self, mut blob: BlobRequest) -> Result<HttpResponse, Fault> {
        if blob.key.as_str().is_empty() && !blob.query.iter().any(|pair| pair.0 == "restype") {
            return Err(invalid_key("it is empty"));
        }
        if blob.method == Method::PUT && !blob.body.is_empty() {
            let md5 = self.hasher.content_md5(&blob.body).await;
            blob = blob.header("content-md5", md5);
        }
        let is_authorized = self.anonymous || blob.signature.is_some();
        let encode = |(name, value): &(&str, String)| {
            format!("{name}={}", utf8_percent_encode(value, QUERY_ENCODE_SET))
        };
        let query: Vec<_> = blob
            .query
            .iter()
            .map(encode)
            .chain(blob.signature)
            .collect();
        let mut url = if blob.is_for_account {
            format!("{}/", self.settings.endpoint)
        } else {
            self.url(&blob.key)?
        };
        if !query.is_empty() {
            url = format!("{url}?{}", query.join("&"));
        }
        // The signer panics if a SAS token makes the URL longer than 64 KiB.
        let url = url.parse().ok().filter(|_| url.len() <= 32 << 10);
        let payload: PutPayload = blob.body.chunks().iter().cloned().collect();
        let mut request = HttpRequest::new(payload.into());
        *request.method_mut() = blob.method;
        *request.uri_mut() = url.ok_or_else(|| invalid_key("it is too long for a request"))?;
        let headers = request.headers_mut();
        headers.insert("x-ms-version", HeaderValue::from_static(API_VERSION));
        for (name, value) in blob.headers {
            // The signer needs ASCII.
            let value = HeaderValue::from_str(&value)
                .ok()
                .filter(|_| value.is_ascii());
            let header = HeaderName::try_from(name).ok().zip(value);
            let (name, value) = header.ok_or_else(|| invalid_key("a header is not ASCII"))?;
            headers.insert(name, value);
        }
        if !is_authorized {
            let credential = self.credentials.current().await?;
            let account = &self.settings.account;
            let signed = if matches!(*credential, AzureCredential::AccessKey(_)) {
                let key = self.credentials.signing_key().await?;
                key.and_then(|key| shared_key::sign(&mut request, &blob.query, account, &key))
            } else {
                let authorizer = AzureAuthorizer::new(&credential, account);
                authorizer.try_authorize(&mut request).ok()
            };
            signed.ok_or_else(|| Fault::NoCredentials("failed to sign the request".to_owned()))?;
        }
        if let Some(body) = blob.streamed {
            request.extensions_mut().insert(body);
        }
        let sent = self.http.execute(request).await;
        sent.map_err(|error| Fault::from_error(&error))
    }

    /// Returns the metadata of the object `key`, or `None` if it does not exist.
    pub(super) async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        match self.head_blob(key).await? {
            Some((entry, false)) => Ok(Some(entry)),
            Some((_, true)) | None => self.directory_blob(key).await,
        }
    }

    /// Returns the directory blob that stands for the directory marker `key`, if there is one.
    ///
    /// BlobFuse and Hadoop store the directory `a/` as an empty blob `a` with [`DIRECTORY_HEADER`].
    /// This backend presents that blob as the marker `a/`.
    pub(super) async fn directory_blob(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let mut found = self.head_directory(key).await?;
        if let Some(directory) = found.as_mut().filter(|_| self.is_real_directory(key)) {
            directory.version = directory_version();
        }
        Ok(found)
    }

    /// Returns the directory blob of the marker `key`, with its ETag as the version.
    pub(super) async fn head_directory(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        // The blob of the mount's own directory is outside the mount.
        let name = key.as_str().strip_suffix('/');
        let Some(name) = name.filter(|name| name.len() > self.prefix.len()) else {
            return Ok(None);
        };
        let found = self.head_blob(&UfsKey::new(name)).await?;
        let found = found.filter(|(_, is_directory)| *is_directory);
        Ok(found.map(|(entry, _)| ObjectEntry {
            key: key.clone(),
            kind: EntryKind::Marker,
            ..entry
        }))
    }

    /// Creates the marker `target` as a directory blob, if the marker `source` is one. Returns `None`
    /// if it is not, or if a file has the blob's name.
    pub(super) async fn copy_directory_blob(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        attributes: &Attributes,
        timer: DeadlineTimer,
    ) -> Result<Option<Written>> {
        let Some(name) = target.as_str().strip_suffix('/') else {
            return Ok(None);
        };
        if self.head_directory(source).await?.is_none() {
            return Ok(None);
        }
        let mode = &WriteMode::CreateOnly;
        self.check_precondition(target, mode).await?;
        let request = BlobRequest::put(&UfsKey::new(name), Payload::default())
            .whole_blob()
            .header(DIRECTORY_HEADER, "true".to_owned());
        match self
            .publish(request, attributes, mode, timer.remaining())
            .await
        {
            Err(UfsError::AlreadyExists { .. }) => Ok(None),
            written => written.map(Some),
        }
    }

    /// Returns the metadata of the blob `name`, and whether it is a directory blob.
    async fn head_blob(&self, name: &UfsKey) -> Result<Option<(ObjectEntry, bool)>> {
        if self.url(name).is_err() || self.is_real_directory(name) {
            return Ok(None);
        }
        let request = BlobRequest::new(Method::HEAD, name);
        let response = match self.send(request, READ_DEADLINE).await {
            Err(UfsError::NotFound { .. }) => return Ok(None),
            response => response?,
        };
        let entry = self.entry(name, response.headers())?;
        let has = |name, value: &[u8]| {
            let found = response.headers().get(name);
            found.is_some_and(|found| found.as_bytes().eq_ignore_ascii_case(value))
        };
        let is_directory = (has(DIRECTORY_HEADER, b"true")
            || has("x-ms-resource-type", b"directory"))
            && entry.size == 0
            && entry.kind != EntryKind::Marker;
        Ok(Some((entry, is_directory)))
    }

    /// Returns the metadata in the response to a `HEAD` or `GET` of a blob.
    pub(super) fn entry(&self, key: &UfsKey, headers: &HeaderMap) -> Result<ObjectEntry> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let Some((size, etag)) = total_size(headers).zip(text("etag")) else {
            let what = "the content length or the ETag is missing".to_owned();
            return Err(self.error(key, Fault::InvalidResponse(what)));
        };
        let modified = text("last-modified")
            .and_then(parse_http_date)
            .unwrap_or_default();
        let version = version_from_etag(etag, text(VERSION_ID_HEADER));
        Ok(ObjectEntry {
            write_id: text(WRITE_ID_HEADER).and_then(|id| id.parse().ok()),
            link: text(LINK_HEADER) == Some("true"),
            headers: Some(Arc::new(metadata::from_http(headers))),
            ..ObjectEntry::new(key.clone(), size, modified, version)
        })
    }

    /// Sends a Put Blob or Put Block List that creates a version with `attributes` if `mode` holds.
    pub(super) async fn publish(
        &self,
        mut request: BlobRequest,
        attributes: &Attributes,
        mode: &WriteMode,
        deadline: Duration,
    ) -> Result<Written> {
        let at = self.location(&request.key);
        request.headers.extend(attributes.to_http());
        if request.key.as_str().ends_with('/') {
            // Without this, adlfs takes the marker for a file, which hides the directory.
            request = request.header(DIRECTORY_HEADER, "true".to_owned());
        }
        let request = match mode {
            WriteMode::CreateOnly => request.header("if-none-match", "*".to_owned()),
            WriteMode::ReplaceIf(version) => request.header("if-match", quoted_etag(version)),
            WriteMode::Replace => request,
        };
        let response = match self.send(request, deadline).await {
            // `head` does not show a directory blob under this key, so the caller would retry.
            Err(UfsError::AlreadyExists { .. })
                if matches!(self.head_blob(&at.key).await, Ok(Some((_, true)))) =>
            {
                let what = "another program has created a directory with this name".to_owned();
                return Err(UfsError::InvalidArgument { at, what });
            }
            response => response?,
        };
        let Some(etag) = response
            .headers()
            .get("etag")
            .and_then(|tag| tag.to_str().ok())
        else {
            let what = "the ETag is missing".to_owned();
            return Err(UfsError::InvalidResponse {
                at,
                what,
                in_doubt: true,
            });
        };
        let version_id = response.headers().get(VERSION_ID_HEADER);
        let version_id = version_id.and_then(|id| id.to_str().ok());
        Ok(Written {
            headers: Some(Arc::clone(&attributes.headers)),
            ..Written::acknowledged(version_from_etag(etag, version_id))
        })
    }

    /// Checks `mode` against the blob's current version with a `HEAD`.
    pub(super) async fn check_precondition(&self, key: &UfsKey, mode: &WriteMode) -> Result<()> {
        if *mode == WriteMode::Replace {
            return Ok(());
        }
        let found = self.head(key).await?.map(|entry| entry.version);
        mode.check(self.location(key), found.as_ref())
    }

    /// Deletes the object `key`, which for a directory marker includes its directory blob. Succeeds if
    /// it does not exist, or is a real directory that is not empty.
    pub(super) async fn delete(
        &self,
        key: &UfsKey,
        required: Option<&ObjectVersion>,
        deadline: Duration,
    ) -> Result<()> {
        let timer = DeadlineTimer::new(deadline);
        if self.is_real_directory(key) {
            return self.delete_directory(key, required, deadline).await;
        }
        self.delete_blob(key, required, deadline).await?;
        let Some(directory) = self.head_directory(key).await? else {
            return Ok(());
        };
        let name = UfsKey::new(key.as_str().trim_end_matches('/'));
        self.delete_blob(&name, Some(&directory.version), timer.remaining())
            .await
    }

    pub(super) async fn delete_blob(
        &self,
        key: &UfsKey,
        required: Option<&ObjectVersion>,
        deadline: Duration,
    ) -> Result<()> {
        let mut request = BlobRequest::new(Method::DELETE, key);
        if let Some(version) = required {
            request = request.header("if-match", quoted_etag(version));
        }
        match self.send(request, deadline).await {
            Ok(_) | Err(UfsError::NotFound { .. }) => Ok(()),
            // The precondition also fails if the blob does not exist.
            Err(UfsError::Conflict { .. }) if self.head_blob(key).await?.is_none() => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether the client must check a precondition, because the probe found that the store
/// ignores it.
pub(super) fn needs_check(support: Support, check: ConditionCheck) -> bool {
    support != Support::Atomic && check == ConditionCheck::WithFallback
}
