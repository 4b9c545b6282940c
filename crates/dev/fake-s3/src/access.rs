//! Access control for the S3 server: credentials, required headers, and the point at which faults
//! are injected.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use parking_lot::{Mutex, RwLock};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::path::S3Path;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use tokio::time::Instant;

use super::exchange::Exchange;
use super::faults::{FaultAction, Faults};
use super::operation::S3Operation;
use super::profile::Profile;

/// The minimum time between two changes of a key, if the server limits them.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The secret keys that the server currently accepts, by access key ID. Clones share the keys.
#[derive(Clone)]
pub(crate) struct AcceptedKeys(Arc<RwLock<BTreeMap<String, SecretKey>>>);

impl AcceptedKeys {
    pub(crate) fn new(access_key: &str, secret_key: &str) -> Self {
        let keys = Self(Arc::default());
        keys.add(access_key, secret_key);
        keys
    }

    pub(crate) fn add(&self, access_key: &str, secret_key: &str) {
        let mut keys = self.0.write();
        keys.insert(access_key.to_owned(), SecretKey::from(secret_key));
    }

    pub(crate) fn remove_with_prefix(&self, prefix: &str) {
        self.0.write().retain(|id, _| !id.starts_with(prefix));
    }

    pub(crate) fn replace_all(&self, access_key: &str, secret_key: &str) {
        self.0.write().clear();
        self.add(access_key, secret_key);
    }
}

impl fmt::Debug for AcceptedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcceptedKeys").finish_non_exhaustive()
    }
}

/// Provides the accepted keys to `s3s` for signature verification.
#[derive(Debug)]
pub(crate) struct KeyLookup(pub(crate) AcceptedKeys);

#[async_trait::async_trait]
impl S3Auth for KeyLookup {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        if let Some(secret) = self.0.0.read().get(access_key) {
            return Ok(secret.clone());
        }
        Err(s3_error!(
            InvalidAccessKeyId,
            "the access key id does not exist in our records"
        ))
    }
}

/// Optional requirements that the server enforces on requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestRequirements {
    /// The region that requests must be signed for; `None` accepts any region.
    pub(crate) region: Option<String>,
    /// Whether uploads need a `Content-MD5` header, as in a bucket with Object Lock.
    pub(crate) content_md5: bool,
    /// Whether the signature must cover the body, which rejects `UNSIGNED-PAYLOAD`.
    pub(crate) signed_bodies: bool,
    /// Whether `GET` and `HEAD` requests are accepted without a signature.
    pub(crate) public_reads: bool,
    /// Whether a key can be changed only once per [`MIN_WRITE_INTERVAL`].
    pub(crate) limits_writes_per_key: bool,
}

impl RequestRequirements {
    fn check(&self, operation: S3Operation, uri: &Uri, headers: &HeaderMap) -> S3Result<()> {
        let authorization = headers.get("authorization").map(HeaderValue::as_bytes);
        let authorization = String::from_utf8_lossy(authorization.unwrap_or_default());
        if let Some(region) = &self.region
            && !authorization.contains(&format!("/{region}/s3/"))
            && !uri
                .query()
                .unwrap_or_default()
                .contains(&format!("%2F{region}%2Fs3%2F"))
        {
            return Err(wrong_region_error(region));
        }
        let body = headers.get("x-amz-content-sha256");
        if self.signed_bodies && body.is_some_and(|body| body == "UNSIGNED-PAYLOAD") {
            return Err(s3_error!(AccessDenied, "Access Denied"));
        }
        let needs_digest = matches!(
            operation,
            S3Operation::PutObject | S3Operation::UploadPart | S3Operation::DeleteObjects
        );
        if self.content_md5 && needs_digest && !headers.contains_key("content-md5") {
            return Err(s3_error!(
                InvalidRequest,
                "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests \
                 with Object Lock parameters"
            ));
        }
        Ok(())
    }
}

fn wrong_region_error(region: &str) -> S3Error {
    let mut error = s3_error!(
        AuthorizationHeaderMalformed,
        "the authorization header is malformed; the region is wrong"
    );
    let mut headers = HeaderMap::new();
    if let Ok(region) = HeaderValue::from_str(region) {
        headers.insert("x-amz-bucket-region", region);
    }
    error.set_headers(headers);
    error
}

/// The `s3s` access hook. It rejects unsigned requests, identifies the operation, injects faults
/// and enforces the request requirements.
#[derive(Debug)]
pub(crate) struct AccessCheck {
    pub(crate) faults: Faults,
    pub(crate) requirements: RequestRequirements,
    pub(crate) profile: Profile,
    /// When each URL path was last changed, within [`MIN_WRITE_INTERVAL`].
    pub(crate) recent_writes: Mutex<BTreeMap<String, Instant>>,
}

#[async_trait::async_trait]
impl S3Access for AccessCheck {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let is_public = self.requirements.public_reads && context.method().is_safe();
        if context.credentials().is_none() && !is_public {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        }
        let exchange = required_exchange(context.extensions_mut())?;
        let operation = S3Operation::from_name(context.s3_op().name());
        let (bucket, key) = match context.s3_path() {
            S3Path::Root => (None, None),
            S3Path::Bucket { bucket } => (Some(&**bucket), None),
            S3Path::Object { bucket, key } => (Some(&**bucket), Some(&**key)),
        };
        let requirements_met = self
            .requirements
            .check(operation, context.uri(), context.headers());
        let query = context.uri().query().unwrap_or_default();
        Self::apply(&self.faults, &exchange, operation, bucket, key, query).await?;
        requirements_met?;
        if self.profile.behavior().requires_content_length
            && matches!(*context.method(), Method::POST | Method::PUT)
            && !context.headers().contains_key("content-length")
        {
            return Err(s3_error!(MissingContentLength));
        }
        self.check_write_rate(operation, context.uri().path())
    }
}

impl AccessCheck {
    /// Rejects a request that changes the object at `path` too soon after the previous one.
    fn check_write_rate(&self, operation: S3Operation, path: &str) -> S3Result<()> {
        use S3Operation::{CompleteMultipartUpload, CopyObject, DeleteObject, PutObject};
        let is_write = matches!(
            operation,
            PutObject | CopyObject | CompleteMultipartUpload | DeleteObject
        );
        if !is_write || !self.requirements.limits_writes_per_key {
            return Ok(());
        }
        let mut recent = self.recent_writes.lock();
        recent.retain(|_, time| time.elapsed() < MIN_WRITE_INTERVAL);
        if recent.contains_key(path) {
            return Err(too_many_requests());
        }
        recent.insert(path.to_owned(), Instant::now());
        Ok(())
    }

    /// Counts a request as `operation`, and applies the delay and the fault that `faults` selects.
    pub(crate) async fn apply(
        faults: &Faults,
        exchange: &Exchange,
        operation: S3Operation,
        bucket: Option<&str>,
        key: Option<&str>,
        query: &str,
    ) -> S3Result<()> {
        let decision = faults.decide(operation, bucket, key, query, |decision| {
            exchange.classify(operation, decision);
        });
        exchange.delay(decision.delay).await?;
        inject_fault(decision.action, exchange).await
    }
}

/// Returns a request's state like [`exchange_of`], and fails if it has none.
pub(crate) fn required_exchange(extensions: &http::Extensions) -> S3Result<Arc<Exchange>> {
    exchange_of(extensions)
        .ok_or_else(|| s3_error!(InternalError, "the request bypassed the frontend"))
}

/// Returns the per-request state (`Exchange`) that the HTTP frontend attached to a request's
/// extensions.
pub(crate) fn exchange_of(extensions: &http::Extensions) -> Option<Arc<Exchange>> {
    extensions.get::<Arc<Exchange>>().map(Arc::clone)
}

/// Fails the request if `action` is a fault that prevents its execution.
async fn inject_fault(action: Option<FaultAction>, exchange: &Exchange) -> S3Result<()> {
    match action {
        Some(FaultAction::SlowDown) => Err(s3_error!(SlowDown, "reduce your request rate")),
        Some(FaultAction::InternalError) => Err(s3_error!(InternalError, "an injected fault")),
        Some(FaultAction::TooManyRequests) => Err(too_many_requests()),
        Some(FaultAction::Deny) => Err(s3_error!(AccessDenied, "Access Denied.")),
        Some(FaultAction::BadRequest) => Err(s3_error!(InvalidRequest, "Bad request.")),
        Some(FaultAction::StorageFull) => {
            let mut error = S3Error::new(S3ErrorCode::Custom("XMinioStorageFull".into()));
            error.set_status_code(StatusCode::INSUFFICIENT_STORAGE);
            Err(error)
        }
        // The frontend resets the connection, so this error is never sent.
        Some(FaultAction::Reset) => Err(s3_error!(ServiceUnavailable)),
        Some(FaultAction::Hang) => {
            exchange.abandoned().await;
            Err(s3_error!(ServiceUnavailable))
        }
        Some(
            FaultAction::ApplyThenReset
            | FaultAction::CorruptUpload
            | FaultAction::RejectIfMatch
            | FaultAction::ReverseListing
            | FaultAction::Delay(_)
            | FaultAction::DelayApply(_)
            | FaultAction::TruncateBody
            | FaultAction::WrongLength,
        )
        | None => Ok(()),
    }
}

fn too_many_requests() -> S3Error {
    let code = S3ErrorCode::Custom("TooManyRequests".into());
    let mut error = S3Error::with_message(code, "please reduce your request rate");
    error.set_status_code(StatusCode::TOO_MANY_REQUESTS);
    error
}
