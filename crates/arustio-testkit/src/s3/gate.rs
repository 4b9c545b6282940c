//! Who may come in, and what happens to them: the credentials, what every
//! request has to say, and the place where faults strike.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::RwLock;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::path::S3Path;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::exchange::Exchange;
use super::faults::{FaultAction, Faults};
use super::operation::S3Operation;

/// The pairs of keys that are let in now; clones share them.
#[derive(Clone)]
pub(crate) struct LetIn(Arc<RwLock<BTreeMap<String, SecretKey>>>);

impl LetIn {
    pub(crate) fn new(access_key: &str, secret_key: &str) -> Self {
        let none = Self(Arc::default());
        none.add(access_key, secret_key);
        none
    }

    pub(crate) fn add(&self, access_key: &str, secret_key: &str) {
        let mut keys = self.0.write();
        keys.insert(access_key.to_owned(), SecretKey::from(secret_key));
    }

    pub(crate) fn change(&self, access_key: &str, secret_key: &str) {
        self.0.write().clear();
        self.add(access_key, secret_key);
    }
}

impl fmt::Debug for LetIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LetIn").finish_non_exhaustive()
    }
}

/// Knows those pairs and no other.
#[derive(Debug)]
pub(crate) struct KnownKeys(pub(crate) LetIn);

#[async_trait::async_trait]
impl S3Auth for KnownKeys {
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

/// What requests have to say, whatever they ask for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Demands {
    /// The region that they are signed for; any unless it is set.
    pub(crate) region: Option<String>,
    /// The digest of what they upload, as where objects are locked.
    pub(crate) digests: bool,
    /// A signature that covers the body.
    pub(crate) signed_bodies: bool,
}

impl Demands {
    fn check(&self, operation: S3Operation, headers: &HeaderMap) -> S3Result<()> {
        let signed = headers.get("authorization").map(HeaderValue::as_bytes);
        let signed = String::from_utf8_lossy(signed.unwrap_or_default());
        if let Some(region) = &self.region
            && !signed.contains(&format!("/{region}/s3/"))
        {
            return Err(elsewhere(region));
        }
        let body = headers.get("x-amz-content-sha256");
        if self.signed_bodies && body.is_some_and(|body| body == "UNSIGNED-PAYLOAD") {
            return Err(s3_error!(AccessDenied, "Access Denied"));
        }
        let uploads = matches!(
            operation,
            S3Operation::PutObject | S3Operation::UploadPart | S3Operation::DeleteObjects
        );
        if self.digests && uploads && !headers.contains_key("content-md5") {
            return Err(s3_error!(
                InvalidRequest,
                "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests \
                 with Object Lock parameters"
            ));
        }
        Ok(())
    }
}

fn elsewhere(region: &str) -> S3Error {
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

/// Refuses strangers, names the operation, lets faults strike.
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) faults: Faults,
    pub(crate) demands: Demands,
}

#[async_trait::async_trait]
impl S3Access for Gate {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        if context.credentials().is_none() {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        }
        let operation = S3Operation::from_name(context.s3_op().name());
        let (bucket, key) = match context.s3_path() {
            S3Path::Root => (None, None),
            S3Path::Bucket { bucket } => (Some(&**bucket), None),
            S3Path::Object { bucket, key } => (Some(&**bucket), Some(&**key)),
        };
        let demanded = self.demands.check(operation, context.headers());
        let verdict = self.faults.decide(operation, bucket, key);
        let Some(exchange) = exchange_of(context.extensions_mut()) else {
            return Err(s3_error!(InternalError, "the request came by another door"));
        };
        exchange.judge(operation, verdict);
        exchange.pause(verdict.delay).await?;
        strike(verdict.action, &exchange).await?;
        demanded
    }
}

/// The exchange that travels with a request.
pub(crate) fn exchange_of(extensions: &http::Extensions) -> Option<Arc<Exchange>> {
    extensions.get::<Arc<Exchange>>().map(Arc::clone)
}

/// Ends the request here if the action says that it is not carried out.
async fn strike(action: Option<FaultAction>, exchange: &Exchange) -> S3Result<()> {
    match action {
        Some(FaultAction::SlowDown) => Err(s3_error!(SlowDown, "reduce your request rate")),
        Some(FaultAction::InternalError) => Err(s3_error!(InternalError, "an injected fault")),
        Some(FaultAction::TooManyRequests) => Err(too_many_requests()),
        Some(FaultAction::Deny) => Err(s3_error!(AccessDenied, "Access Denied.")),
        Some(FaultAction::StorageFull) => {
            let mut error = S3Error::new(S3ErrorCode::Custom("XMinioStorageFull".into()));
            error.set_status_code(StatusCode::INSUFFICIENT_STORAGE);
            Err(error)
        }
        // The front door resets the connection whatever the answer is.
        Some(FaultAction::Reset) => Err(s3_error!(ServiceUnavailable)),
        Some(FaultAction::Hang) => {
            exchange.abandoned().await;
            Err(s3_error!(ServiceUnavailable))
        }
        Some(
            FaultAction::ApplyThenReset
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
