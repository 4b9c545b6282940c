//! The hooks that s3s calls before an operation: the lookup of a key's secret, and the check of a
//! request whose signature is valid.
//!
//! Grants are not checked here. The operation runs with the user's own client, so the cluster
//! enforces them.

use std::sync::Arc;

use arustio_client::{ErrorKind, FsError};
use async_trait::async_trait;
use bytes::Bytes;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::path::S3Path;
use s3s::{S3Error, S3Result, s3_error};

use crate::account::Accounts;
use crate::budget::{Budget, Reservation, classify};
use crate::context::{Exchange, UNRESERVED_BODY_BYTES, collect};
use crate::error::{ErrorSubject, prepare};
use crate::operation::Operation;
use crate::payload::Payload;
use crate::screen::{anonymous, header};

/// The largest XML body. A list of 10,000 parts with SHA-256 checksums has about 2 MiB.
const MAX_XML_BYTES: u64 = 4 << 20;
/// The maximum number of tags in an XML body, which is enough for 10,000 parts. An empty element
/// takes 25 times its size after parsing.
const MAX_XML_TAGS: usize = 100_000;

/// Implements both hooks.
pub(crate) struct Hooks(pub(crate) Arc<dyn Accounts>);

#[async_trait]
impl S3Auth for Hooks {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let secret = self.0.secret(access_key).await.map_err(cannot_check);
        secret
            .and_then(|secret| secret.ok_or_else(unknown_key))
            .map_err(prepare)
    }
}

#[async_trait]
impl S3Access for Hooks {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        self.admit(request).await.map_err(prepare)
    }
}

impl Hooks {
    /// Identifies the caller, applies their limits, and verifies the request's XML body.
    async fn admit(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let exchange = request.extensions_mut().get::<Arc<Exchange>>().cloned();
        let (exchange, credentials) = exchange.zip(request.credentials()).ok_or_else(anonymous)?;
        let operation = Operation::find(request.s3_op().name());
        if let Ok(operation) = operation {
            exchange.operation.get_or_init(|| operation);
        }
        exchange.target.get_or_init(|| target(request));
        let subject = || ErrorSubject::new(request.s3_path(), request.headers());
        exchange.error_subject.get_or_init(subject);

        let key_id = &credentials.access_key;
        let account = self.0.account(key_id).await;
        let account = account.map_err(|error| match error.kind() {
            ErrorKind::Unauthenticated => unknown_key(),
            _ => cannot_check(error),
        })?;
        let (user, class) = classify(&account.user);
        exchange.caller.get_or_init(|| (key_id.clone(), account));
        (exchange.peer.on_authenticated)(&user, class);
        let limits = &exchange.resources.limits;
        let admitted = limits.admit(&user, class, request.s3_op().name()).await?;
        let admitted = exchange.admitted.get_or_init(|| admitted);

        let operation = operation?;
        operation.check(&exchange.query, request.headers())?;
        if operation.has_xml_body() {
            let secret = credentials.secret_key.expose();
            let mut payload = Payload::new(exchange.body.clone(), request.headers(), secret)?;
            if operation.name == "CompleteMultipartUpload" {
                payload.skip_object_checksums();
            }
            let bucket = request.s3_path().get_bucket_name().unwrap_or_default();
            let xml = read_xml(&exchange, admitted.upload_budget(), bucket, payload).await?;
            *exchange.xml.lock() = Some(xml);
        }
        Ok(())
    }
}

fn target(request: &S3AccessContext<'_>) -> String {
    let path = match request.s3_path() {
        S3Path::Root => "/".to_owned(),
        S3Path::Bucket { bucket } => format!("/{bucket}"),
        S3Path::Object { bucket, key } => format!("/{bucket}/{key}"),
    };
    match header(request.headers(), "x-amz-copy-source") {
        Some(source) => format!("{path} from {source:.4096}"),
        None => path,
    }
}

/// Reads and verifies an XML body. s3s would ignore its checksums, and read it without a budget.
async fn read_xml(
    exchange: &Exchange,
    budget: Budget<'_>,
    bucket: &str,
    payload: Payload,
) -> S3Result<Bytes> {
    let length = payload.length().unwrap_or_default();
    if length > MAX_XML_BYTES {
        return Err(s3_error!(
            MaxMessageLengthExceeded,
            "the XML body is larger than {MAX_XML_BYTES} bytes"
        ));
    }
    let reservation = if length > UNRESERVED_BODY_BYTES {
        // Otherwise a revoked key, or a user without any grant, could hold the whole budget.
        let (_, account) = exchange.caller.get().ok_or_else(anonymous)?;
        crate::handlers::bucket::require(account, bucket).await?;
        let reservation = budget.try_reserve(length);
        reservation.ok_or_else(|| s3_error!(SlowDown, "the upload buffer is full; retry later"))?
    } else {
        Reservation::default()
    };
    let xml = collect(payload.into_stream(drop), length, reservation).await?;
    let xml = xml.ok_or_else(|| s3_error!(MissingContentLength, "send a Content-Length"))?;
    // s3s skips CDATA sections, and would then delete a different key.
    if xml.windows(3).any(|bytes| bytes == b"<![")
        || xml.iter().filter(|byte| **byte == b'<').count() > MAX_XML_TAGS
    {
        return Err(s3_error!(
            MalformedXML,
            "the XML body has a CDATA section or more than {MAX_XML_TAGS} tags"
        ));
    }
    Ok(xml)
}

/// Returns the error for a key that does not exist, has expired or was revoked.
pub(crate) fn unknown_key() -> S3Error {
    s3_error!(
        InvalidAccessKeyId,
        "the access key does not exist, has expired or was revoked; get one with `arustio s3 \
         credentials`"
    )
}

/// Logs why a key could not be checked. The caller may be anyone, so it does not get the details.
fn cannot_check(error: FsError) -> S3Error {
    tracing::debug!(%error, "cannot check an S3 key");
    s3_error!(
        ServiceUnavailable,
        "the endpoint cannot check the access key at the moment; retry later"
    )
}
