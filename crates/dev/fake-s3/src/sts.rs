//! A minimal STS `AssumeRole`, for tests of how temporary credentials are renewed.
//!
//! It ignores the role and the policy, so a temporary key may do everything. The key is accepted
//! until a test expires it, whatever lifetime the response states. Its session token ends in the
//! name of the session.

use std::time::Duration;

use http::{Extensions, HeaderMap, Method, Uri};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::route::S3Route;
use s3s::{Body, S3Request, S3Response, S3Result, s3_error};

use super::access::{AcceptedKeys, AccessCheck, required_exchange};
use super::clock_and_ids::{new_id, now};
use super::faults::Faults;
use super::operation::S3Operation;

/// The prefix of the IDs of temporary access keys.
pub(crate) const TEMPORARY_KEY_PREFIX: &str = "ASIA";
/// The maximum size of a request. It is far above what STS allows for a policy.
const MAX_FORM_BYTES: usize = 64 << 10;

/// The handler for `POST /`.
#[derive(Debug)]
pub(crate) struct Sts {
    pub(crate) keys: AcceptedKeys,
    pub(crate) faults: Faults,
    /// The lifetime that responses state.
    pub(crate) lifetime: Duration,
}

#[async_trait::async_trait]
impl S3Route for Sts {
    fn is_match(&self, method: &Method, uri: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        method == Method::POST && uri.path() == "/"
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let exchange = required_exchange(&request.extensions)?;
        AccessCheck::apply(
            &self.faults,
            &exchange,
            S3Operation::AssumeRole,
            None,
            None,
            "",
        )
        .await?;
        let form = request.input.store_all_limited(MAX_FORM_BYTES).await;
        let form = form.map_err(|_| s3_error!(InvalidRequest, "the form cannot be read"))?;
        let form = String::from_utf8_lossy(&form);
        let session = form
            .split('&')
            .find_map(|it| it.strip_prefix("RoleSessionName="));
        let session = session.unwrap_or_default();
        // The pattern of `AssumeRoleRequest.Policy` in botocore.
        let decoded = percent_encoding::percent_decode_str(&form).decode_utf8_lossy();
        if decoded.chars().any(|c| c > '\u{ff}') {
            return Err(s3_error!(
                InvalidArgument,
                "the policy has a character above U+00FF"
            ));
        }
        let key_id = format!("{TEMPORARY_KEY_PREFIX}{}", new_id());
        let secret = new_id();
        self.keys.add(&key_id, &secret);
        let mut expiration = Vec::new();
        Timestamp::from(now() + self.lifetime)
            .format(TimestampFormat::DateTime, &mut expiration)
            .map_err(|_| s3_error!(InternalError, "the expiration time is out of range"))?;
        let expiration = String::from_utf8_lossy(&expiration);
        Ok(S3Response::new(Body::from(format!(
            "<AssumeRoleResponse><AssumeRoleResult><Credentials>\
             <AccessKeyId>{key_id}</AccessKeyId><SecretAccessKey>{secret}</SecretAccessKey>\
             <SessionToken>token-{session}</SessionToken><Expiration>{expiration}</Expiration>\
             </Credentials></AssumeRoleResult></AssumeRoleResponse>"
        ))))
    }
}
