//! Builds and sends requests to one bucket, and classifies their failures.
//!
//! Methods take the `key` that errors are reported for, and separately the `name` of the object.
//! The two differ for the temporary objects of an upload.

use std::sync::Arc;

use arustio_types::headers::KeptEncoding;
use arustio_types::{ObjectHeaders, ObjectVersion, UfsKey};
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, Uri};
use object_store::PutPayload;
use object_store::client::{HttpClient, HttpRequestBody, HttpResponse};
use percent_encoding::utf8_percent_encode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::checksum::Crc32c;
use super::credentials::{Credentials, GOOGLE_ENDPOINT};
use super::dialect::GCS_DIALECT;
use super::metadata::{Attributes, Object};
use crate::capability::{Capabilities, Support};
use crate::config::endpoint::checked_endpoint;
use crate::deadline::DeadlineTimer;
use crate::error::{ConfigError, Result, UfsError};
use crate::http::client::{ClientSetup, client, read_body};
use crate::http::fault::{
    BucketRoute, Fault, PreconditionFailure, precondition_failure, sanitize_message,
};
use crate::http::messages::{
    QUERY_ENCODE_SET, READ_DEADLINE, invalid_key, random_id, with_timeout,
};
use crate::http::proxy::find_proxy;
use crate::http::transfer::StreamedBody;
use crate::presign::ReadSigner;
use crate::provider::OpenRequest;
use crate::ufs::{ConditionCheck, Payload, UfsDescription, WriteMode};
use crate::upload::UfsUploadOptions;

/// The directory, directly under a mount's prefix, that holds incomplete uploads.
pub(super) const STAGING_DIRECTORY: &str = ".arustio-uploads";
/// Maximum size of a single-request write or a part, in bytes. It equals the limit of S3.
const MAX_REQUEST_BYTES: u64 = 5 << 30;

/// The state shared by all requests to one bucket.
#[derive(Debug)]
pub(super) struct Bucket {
    http: HttpClient,
    anonymous: bool,
    /// The project that is billed for the requests to a Requester Pays bucket.
    pub(super) user_project: Option<String>,
    pub(super) credentials: Credentials,
    pub(super) read_signer: Option<ReadSigner>,
    pub(super) route: Arc<BucketRoute>,
    /// The mount's key prefix, which is empty or ends in `/`.
    pub(super) prefix: String,
    pub(super) capabilities: Capabilities,
    pub(super) description: UfsDescription,
}

/// A request before it is built and authorized.
#[derive(Default)]
pub(super) struct Call {
    pub(super) method: Method,
    /// The encoded path, which starts with `/`.
    pub(super) path: String,
    pub(super) query: Vec<(&'static str, String)>,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Vec<Bytes>,
    /// The body to send instead of `body`. The caller sets `Content-Length`.
    pub(super) streamed: Option<StreamedBody>,
    /// Whether `path` is that of a signed URL, including its query.
    pub(super) is_presigned: bool,
}

impl Call {
    /// Creates a request without a body.
    pub(super) fn new(method: Method, path: String) -> Self {
        Self {
            method,
            path,
            ..Self::default()
        }
    }

    /// Creates a request with a JSON body.
    pub(super) fn json(method: Method, path: String, body: &impl Serialize) -> Self {
        Self {
            headers: vec![("content-type", "application/json".to_owned())],
            body: vec![json!(body).to_string().into()],
            ..Self::new(method, path)
        }
    }
}

impl Bucket {
    /// Creates a client without sending any request. Fails if the options are invalid.
    pub(super) fn open(request: &OpenRequest) -> Result<Self> {
        let endpoint = endpoint(request)?;
        let authority = endpoint.split_once("://").map_or("", |(_, rest)| rest);
        let http = client(
            authority,
            Arc::clone(&request.metrics),
            GCS_DIALECT,
            ClientSetup::default(),
        )?;
        let is_google = endpoint == GOOGLE_ENDPOINT;
        let mut capabilities = assumed_capabilities(if is_google {
            Support::Atomic
        } else {
            Support::Checked
        });
        if let Some(measured) = &request.measured {
            capabilities = capabilities.with_mount(measured);
        }
        let anonymous = request.options.flag("anonymous")?.unwrap_or(false);
        let bucket = request.uri.authority().to_owned();
        let root = Arc::from(format!("gs://{bucket}"));
        Ok(Self {
            credentials: Credentials::new(request, &endpoint, http.clone()),
            http,
            anonymous,
            user_project: request.options.get("user_project").map(str::to_owned),
            read_signer: request.read_signer.clone().filter(|_| !anonymous),
            prefix: request.uri.key_prefix(),
            capabilities,
            description: UfsDescription {
                scheme: "gs",
                root: Arc::clone(&root),
                endpoint: (!is_google).then(|| endpoint.clone()),
            },
            route: Arc::new(BucketRoute {
                root,
                proxy: find_proxy(&endpoint, &request.environment),
                endpoint,
                bucket,
                region: String::new(),
            }),
        })
    }

    /// Converts the fault of a request that changes nothing.
    pub(super) fn read_error(&self, key: &UfsKey, fault: Fault) -> UfsError {
        self.route.read_context(key).into_error(fault)
    }

    /// Returns the error for a `key` that does not have the required version.
    pub(super) fn conflict(&self, key: &UfsKey) -> UfsError {
        let at = self.description.location(key);
        UfsError::Conflict { at }
    }

    /// Replaces `NotFound` from a request that addresses the bucket instead of an object.
    pub(super) fn map_missing_bucket(&self, error: UfsError) -> UfsError {
        match error {
            UfsError::NotFound { at } => UfsError::RootMissing {
                ufs: at.ufs,
                what: format!("the bucket {:?}", self.route.bucket),
            },
            other => other,
        }
    }

    /// Returns the path of the bucket's objects in the JSON API.
    pub(super) fn objects_path(&self) -> String {
        format!("/storage/v1/b/{}/o", encode(&self.route.bucket))
    }

    /// Returns the path of an object in the JSON API. Fails if a URL cannot address it.
    pub(super) fn object_path(&self, key: &UfsKey, name: &str) -> Result<String> {
        self.check_name(key, name)?;
        Ok(format!("{}/{}", self.objects_path(), encode(name)))
    }

    /// Rejects a name whose URL would be normalized to that of another object or of the bucket.
    pub(super) fn check_name(&self, key: &UfsKey, name: &str) -> Result<()> {
        if name.is_empty() || name.split('/').any(|part| matches!(part, "." | "..")) {
            let fault = invalid_key("it is empty or has a `.` or `..` component");
            return Err(self.read_error(key, fault));
        }
        Ok(())
    }

    /// Rejects a key whose object could not be read or would be hidden from listings.
    pub(super) fn check_writable(&self, key: &UfsKey) -> Result<()> {
        if is_staged(key.as_str()) {
            let reason = format!("the name {STAGING_DIRECTORY} is reserved for uploads");
            return Err(self.read_error(key, invalid_key(&reason)));
        }
        self.check_name(key, key.as_str())
    }

    /// Authorizes and sends a request. Returns as soon as the response headers have arrived.
    pub(super) async fn send(&self, mut call: Call) -> Result<HttpResponse, Fault> {
        // A signed URL and the URL of an upload session already have the project.
        let project = self
            .user_project
            .clone()
            .filter(|_| !call.path.contains('?'));
        call.query
            .extend(project.map(|project| ("userProject", project)));
        let mut url = format!("{}{}", self.route.endpoint, call.path);
        for (index, (name, value)) in call.query.iter().enumerate() {
            let separator = if index == 0 { "?" } else { "&" };
            url.extend([separator, name, "=", &encode(value)]);
        }
        let body: PutPayload = call.body.into_iter().collect();
        let has_length = call.method != Method::GET && call.streamed.is_none();
        let mut builder = http::Request::builder().method(call.method).uri(url);
        // The store requires a length on writes without a body too.
        if has_length {
            builder = builder.header("content-length", body.content_length());
        }
        for (name, value) in call.headers {
            builder = builder.header(name, value);
        }
        if !self.anonymous && !call.is_presigned {
            builder = builder.header(AUTHORIZATION, self.credentials.authorization().await?);
        }
        if let Some(streamed) = call.streamed {
            builder = builder.extension(streamed);
        }
        let request = builder.body(HttpRequestBody::from(body));
        let request = request.map_err(|_| invalid_key("it cannot be sent in a request"))?;
        let authorization = request.headers().get(AUTHORIZATION).cloned();
        let sent = self.http.execute(request).await;
        match (
            sent.map_err(|error| Fault::from_error(&error)),
            authorization,
        ) {
            (Err(fault), Some(used)) => Err(self.credentials.renew_after(fault, &used).await),
            (sent, _) => sent,
        }
    }

    /// Sends a request and returns its parsed response and the response headers.
    pub(super) async fn fetch<T: DeserializeOwned>(
        &self,
        call: Call,
    ) -> Result<(T, HeaderMap), Fault> {
        let (parts, body) = self.send(call).await?.into_parts();
        let parsed = serde_json::from_slice(&read_body(body).await?).map_err(|error| {
            Fault::InvalidResponse(sanitize_message(&format!("unexpected JSON: {error}")))
        })?;
        Ok((parsed, parts.headers))
    }

    /// Sends a request that changes the store, within the time that remains on `timer`.
    pub(super) async fn mutate<T: DeserializeOwned>(
        &self,
        key: &UfsKey,
        call: Call,
        on_failure: PreconditionFailure,
        timer: DeadlineTimer,
    ) -> Result<T> {
        let deadline = timer.check(self.description.location(key))?;
        match with_timeout(deadline, self.fetch(call)).await {
            Ok((parsed, _)) => Ok(parsed),
            Err(fault) => Err(self.route.context(key, true, on_failure).into_error(fault)),
        }
    }

    /// Returns whether the bucket has a retention policy, or puts a hold on every new object.
    pub(super) async fn has_retention_policy(&self) -> Result<bool> {
        let path = format!("/storage/v1/b/{}", encode(&self.route.bucket));
        let fetched = self.fetch::<Value>(Call::new(Method::GET, path));
        let fetched = with_timeout(READ_DEADLINE, fetched).await;
        let (bucket, _) = fetched.map_err(|fault| self.read_error(&UfsKey::new(""), fault))?;
        Ok(bucket["retentionPolicy"].is_object() || bucket["defaultEventBasedHold"] == true)
    }

    /// Returns the object `name`, or `None` if it does not exist.
    pub(super) async fn get(&self, key: &UfsKey, name: &str) -> Result<Option<Object>> {
        let call = Call::new(Method::GET, self.object_path(key, name)?);
        let found = with_timeout(READ_DEADLINE, self.fetch(call)).await;
        match found.map_err(|fault| self.read_error(key, fault)) {
            Ok((object, _)) => Ok(Some(object)),
            Err(UfsError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes the object `name` with its attributes in one request.
    pub(super) async fn insert(
        &self,
        key: &UfsKey,
        name: &str,
        attributes: &Attributes,
        payload: &Payload,
        mode: &WriteMode,
        timer: DeadlineTimer,
    ) -> Result<Object> {
        let mut resource = json!(attributes);
        resource["name"] = name.into();
        resource["crc32c"] = Crc32c::default().append(payload).encode().into();
        // The data must not contain the boundary, so its author must not be able to predict it.
        let boundary = self.random_id(key)?;
        let head = format!(
            "--{boundary}\r\nContent-Type: application/json; charset=UTF-8\r\n\r\n{resource}\r\n\
             --{boundary}\r\nContent-Type: {}\r\n\r\n",
            (resource["contentType"].as_str())
                .filter(|text| !text.contains(char::is_control))
                .unwrap_or("application/octet-stream")
        );
        let mut call = Call::new(Method::POST, format!("/upload{}", self.objects_path()));
        call.query = precondition(mode);
        call.query.push(("uploadType", "multipart".to_owned()));
        let content_type = format!("multipart/related; boundary={boundary}");
        call.headers.push(("content-type", content_type));
        call.body.push(head.into());
        call.body.extend_from_slice(payload.chunks());
        call.body.push(format!("\r\n--{boundary}--\r\n").into());
        let inserted = self
            .mutate(key, call, precondition_failure(mode), timer)
            .await;
        inserted.map_err(|error| self.map_missing_bucket(error))
    }

    /// Deletes the object `name` if it satisfies `mode`. Succeeds if it does not exist.
    pub(super) async fn remove(
        &self,
        key: &UfsKey,
        name: &str,
        mode: &WriteMode,
        timer: DeadlineTimer,
    ) -> Result<()> {
        let mut call = Call::new(Method::DELETE, self.object_path(key, name)?);
        call.query = precondition(mode);
        let deadline = timer.check(self.description.location(key))?;
        let sent = with_timeout(deadline, self.send(call)).await;
        match sent.map_err(|fault| self.route.write_error(key, fault)) {
            Ok(_) | Err(UfsError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Checks `mode` on the client side, unless the store enforces it or is being probed.
    pub(super) async fn check_precondition(
        &self,
        key: &UfsKey,
        mode: &WriteMode,
        support: Support,
        check: ConditionCheck,
    ) -> Result<()> {
        if support == Support::Atomic
            || check == ConditionCheck::StoreOnly
            || *mode == WriteMode::Replace
        {
            return Ok(());
        }
        let found = self.get(key, key.as_str()).await?;
        let at = self.description.location(key);
        mode.check(at, found.map(|object| object.version()).as_ref())
    }

    /// Returns the attributes of a new object: `explicit`, or those of the version `keep_from`, or
    /// a guessed content type. Fails with `Conflict` if `keep_from` is needed and does not exist.
    pub(super) async fn new_attributes(
        &self,
        key: &UfsKey,
        explicit: Option<&ObjectHeaders>,
        keep_from: Option<&ObjectVersion>,
        encoding: KeptEncoding,
    ) -> Result<Attributes> {
        match (explicit, keep_from) {
            (Some(headers), _) => Ok(Attributes::from_headers(headers)),
            (None, None) => Ok(Attributes::guessed(key)),
            (None, Some(version)) => match self.get(key, key.as_str()).await? {
                Some(found) if found.version() == *version => {
                    Ok(found.attributes.kept_by_edit(encoding))
                }
                _ => Err(self.conflict(key)),
            },
        }
    }

    /// Returns the attributes of the object that an upload creates. Fails if `key` is not writable.
    pub(super) async fn upload_attributes(
        &self,
        key: &UfsKey,
        options: &UfsUploadOptions,
    ) -> Result<Attributes> {
        self.check_writable(key)?;
        let explicit = options.headers.as_deref();
        let keep_from = options.keep_headers_of.as_ref();
        let attributes = self
            .new_attributes(key, explicit, keep_from, options.kept_encoding)
            .await?;
        Ok(attributes.with_write_id(options.write_id))
    }

    /// Returns 128 unpredictable bits in hexadecimal.
    pub(super) fn random_id(&self, key: &UfsKey) -> Result<String> {
        random_id(self.description.location(key)).map(hex::encode)
    }
}

/// Returns the validated endpoint of the store.
pub(super) fn endpoint(request: &OpenRequest) -> Result<String, ConfigError> {
    checked_endpoint(request.options.get("endpoint").unwrap_or(GOOGLE_ENDPOINT))
}

/// Percent-encodes one path segment or query value.
pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, QUERY_ENCODE_SET).to_string()
}

/// Returns the path and query of `url`. Requests go to the mount's endpoint, regardless of the host
/// in a signed URL or a response.
pub(super) fn path_of(url: &str) -> Option<String> {
    let path = url.parse::<Uri>().ok()?.path_and_query()?.to_string();
    path.starts_with('/').then_some(path)
}

/// Returns whether `name` is in the staging directory of any mount.
pub(super) fn is_staged(name: &str) -> bool {
    name.split('/').any(|part| part == STAGING_DIRECTORY)
}

/// Returns the generation that `version` represents. An identity that is not a generation becomes
/// 1, which no object has, because generations are timestamps in microseconds.
pub(super) fn generation(version: &ObjectVersion) -> String {
    let parsed = version.identity.as_str().parse::<i64>();
    parsed.unwrap_or(1).max(1).to_string()
}

/// Returns the query parameters that express `mode`.
pub(super) fn precondition(mode: &WriteMode) -> Vec<(&'static str, String)> {
    match mode {
        WriteMode::CreateOnly => vec![("ifGenerationMatch", "0".to_owned())],
        WriteMode::Replace => Vec::new(),
        WriteMode::ReplaceIf(version) => vec![("ifGenerationMatch", generation(version))],
    }
}

fn assumed_capabilities(support: Support) -> Capabilities {
    Capabilities {
        create_only: support,
        replace_if: support,
        complete_if: support,
        read_if: support,
        copy_source_if: support,
        copy_target_if: support,
        delete_if: support,
        atomic_rename: false,
        suffix_reads: true,
        lists_trees: true,
        max_write: MAX_REQUEST_BYTES,
        max_part: MAX_REQUEST_BYTES,
        max_parts: 10_000,
        ..Capabilities::full()
    }
}
