//! Derives limited access to a bucket from a mount's credentials or this process's identity:
//! presigned URLs for readers, and temporary credentials from STS for writers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::store_access::PresignedRead;
use arustio_types::{Classify as _, ErrorKind, Source, Timestamp, UfsKey};
use async_trait::async_trait;
use futures::StreamExt as _;
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpClient, HttpRequestBody};
use percent_encoding::utf8_percent_encode;
use ring::digest;

use super::client::Bucket;
use super::dialect::S3_DIALECT;
use super::identity::AwsIdentity;
use super::list;
use super::policy::{PolicyScope, escape, session_policy};
use super::presign::{PresignedObject, presigned_get};
use super::profile::Profile;
use super::settings::{S3Settings, aws_endpoint, client_setup};
use super::sts::{is_permanent, parse_credential, parse_sts_error};
use crate::config::endpoint::sts_endpoint;
use crate::error::{Result, UfsError};
use crate::http::client::{client, read_body};
use crate::http::fault::Fault;
use crate::http::messages::{QUERY_ENCODE_SET, response_time, with_timeout};
use crate::presign::{AccessIssuer, CREDENTIAL_LIFETIME, TemporaryCredential};
use crate::provider::OpenRequest;
use crate::ufs::UfsListOptions;

/// Timeout for one request to STS.
const STS_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum length of the name of a session.
const MAX_SESSION_NAME_BYTES: usize = 64;

/// Issues presigned URLs and temporary credentials for one mount.
#[derive(derive_more::Debug)]
#[debug("S3Issuer {{ uri: {:?}, .. }}", self.request.uri)]
pub struct S3Issuer {
    request: OpenRequest,
    settings: S3Settings,
    bucket: Bucket,
    /// The client for STS, which returns 4xx responses unchanged.
    http: HttpClient,
}

#[async_trait]
impl AccessIssuer for S3Issuer {
    async fn presign(
        &self,
        source: &Source,
        now: Timestamp,
        valid_for: Duration,
    ) -> Result<PresignedRead> {
        let bucket = &self.bucket;
        let key = UfsKey::new(&format!("{}{}", self.request.uri.key_prefix(), source.key));
        let to_error = |fault| {
            let context = bucket.route.read_context(&key);
            context.into_error(fault)
        };
        let credential = bucket.client.credentials().await.map_err(to_error)?;
        let url = bucket.client.url(Some(&key), &[]).map_err(to_error)?;
        let object = PresignedObject {
            url: &url,
            version: &source.version,
            with_checksum: bucket.capabilities().trailing_checksums,
        };
        let signed = presigned_get(&self.settings, &credential, object, now, valid_for);
        // A `GET` without a key would list the bucket.
        match signed.filter(|_| !source.key.as_str().is_empty()) {
            Some(url) => Ok(PresignedRead { url, valid_for }),
            None => Err(UfsError::InvalidArgument {
                at: bucket.location(&key),
                what: "its key or version cannot be used in a presigned URL".to_owned(),
            }),
        }
    }

    async fn issue_credential(
        &self,
        user: &str,
        readonly: bool,
        _now: Timestamp,
    ) -> Result<TemporaryCredential> {
        self.assume_role(user, readonly).await
    }
}

impl S3Issuer {
    /// Creates an issuer for the store in `request`, without sending any request.
    ///
    /// # Errors
    /// Fails if the options are invalid.
    pub fn open(request: &OpenRequest) -> Result<Self> {
        let setup = client_setup(request)?;
        let http = client("", Default::default(), S3_DIALECT, setup)?;
        Ok(Self {
            request: request.clone(),
            settings: S3Settings::new(request)?,
            bucket: Bucket::open(request)?,
            http,
        })
    }

    /// Implements [`AccessIssuer::issue_credential`].
    pub(crate) async fn assume_role(
        &self,
        user: &str,
        readonly: bool,
    ) -> Result<TemporaryCredential> {
        let request = &self.request;
        let session = session_name(user);
        let role = request.options.get("sts_role_arn");
        let identity = AwsIdentity::new(
            &request.environment,
            self.http.clone(),
            &self.settings.region,
        );
        let uses_own_role = role.is_none()
            && request.needs_process_credentials()
            && !request.mount_credentials_only;
        // MinIO does not let a session assume a role, and on AWS that needs another trust policy. So
        // a web identity's token is exchanged again for each writer.
        let web_identity = uses_own_role
            .then(|| identity.web_identity_source())
            .flatten();
        let credential = if let Some((role, file)) = web_identity {
            let policy = self.policy(Some(&role), readonly);
            let limited = identity.limited_session(&role, &file, session, policy);
            let limited = with_timeout(STS_TIMEOUT, limited).await;
            limited.map_err(|fault| self.sts_error("STS", &fault))?
        } else if self.lacks_role() {
            let what = format!(
                "Amazon S3 issues temporary credentials only for a role; set the mount option \
                 sts_role_arn, or {}",
                self.alternative()
            );
            return Err(self.error(ErrorKind::Unsupported, what));
        } else {
            let endpoint = sts_endpoint(&request.options)?;
            let endpoint = endpoint.unwrap_or_else(|| self.default_sts_endpoint());
            let sent = self.send_assume_role(&endpoint, &session, readonly);
            let sent = with_timeout(STS_TIMEOUT, sent).await;
            sent.map_err(|fault| self.sts_error(&format!("STS at {endpoint}"), &fault))?
        };
        self.check_escapes(&credential).await?;
        Ok(credential)
    }

    /// Returns whether `AssumeRole` needs a role that the mount does not name.
    pub(crate) fn lacks_role(&self) -> bool {
        !self.settings.is_third_party && self.request.options.get("sts_role_arn").is_none()
    }

    /// Returns the advice for a mount on which STS cannot be used.
    fn alternative(&self) -> &'static str {
        if self.request.options.secret.is_empty() {
            "set share_credentials=true to let writers use their own credentials"
        } else {
            "set share_credentials=true to give writers the mount's own credentials"
        }
    }

    fn default_sts_endpoint(&self) -> String {
        let settings = &self.settings;
        if settings.is_third_party {
            return settings.endpoint.clone();
        }
        // `settings` would not exist if the files of the profile were unusable.
        let environment = &self.request.environment;
        let profile = Profile::read(environment).unwrap_or_default();
        aws_endpoint("sts", &settings.region, environment, &profile)
    }

    fn policy(&self, role: Option<&str>, readonly: bool) -> String {
        let partition = role.and_then(|role| role.split(':').nth(1));
        session_policy(PolicyScope {
            partition: partition
                .filter(|name| name.starts_with("aws"))
                .unwrap_or("aws"),
            bucket: &self.settings.bucket,
            prefix: &self.request.uri.key_prefix(),
            readonly,
            is_amazon: !self.settings.is_third_party,
        })
    }

    async fn send_assume_role(
        &self,
        endpoint: &str,
        session: &str,
        readonly: bool,
    ) -> Result<TemporaryCredential, Fault> {
        let role = self.request.options.get("sts_role_arn");
        let policy = self.policy(role, readonly);
        let encode = |value| utf8_percent_encode(value, QUERY_ENCODE_SET);
        let mut body = format!(
            "Action=AssumeRole&Version=2011-06-15&RoleSessionName={}&DurationSeconds={}\
             &Policy={}",
            encode(session),
            CREDENTIAL_LIFETIME.as_secs(),
            encode(&policy)
        );
        body.extend(role.map(|role| format!("&RoleArn={}", encode(role))));
        let invalid = |error: &dyn fmt::Display| Fault::InvalidResponse(error.to_string());
        let mut request = http::Request::post(format!("{endpoint}/"))
            .header("content-type", "application/x-www-form-urlencoded")
            .header("content-length", body.len())
            .body(HttpRequestBody::from(body))
            .map_err(|error| invalid(&error))?;
        let credential = self.bucket.client.credentials().await?;
        AwsAuthorizer::new(&credential, "sts", &self.settings.region)
            .try_authorize(&mut request, None)
            .map_err(|error| invalid(&error))?;
        let response = self.http.execute(request).await;
        let (parts, body) = response
            .map_err(|error| Fault::from_error(&error))?
            .into_parts();
        let body = read_body(body).await?;
        if !parts.status.is_success() {
            return Err(parse_sts_error(parts.status.as_u16(), &body));
        }
        parse_credential(&body, response_time(&parts.headers))
    }

    /// Fails if the prefix needs escapes that the store does not understand. The credential would
    /// then cover other keys than the mount's.
    async fn check_escapes(&self, credential: &TemporaryCredential) -> Result<()> {
        let prefix = self.request.uri.key_prefix();
        if escape(&prefix) == prefix {
            return Ok(());
        }
        let mut request = self.request.clone();
        request.secrets = None;
        request.options.secret = credential.secrets.clone();
        let bucket = Arc::new(Bucket::open(&request)?);
        let mut pages = list::pages(
            bucket,
            UfsListOptions {
                limit: Some(1),
                ..UfsListOptions::all(&prefix)
            },
        );
        match pages.next().await.transpose() {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(self.error(
                ErrorKind::Unsupported,
                "the store cannot limit a credential to a prefix that contains *, ? or ${; \
                 mount another prefix"
                    .to_owned(),
            )),
            listed => listed.map(drop),
        }
    }

    fn sts_error(&self, service: &str, fault: &Fault) -> UfsError {
        let (kind, advice) = if matches!(fault, Fault::NoCredentials(_)) {
            let advice = "check the identity of the metadata servers";
            (ErrorKind::PermissionDenied, advice.to_owned())
        } else if fault.describe().contains("PackedPolicyTooLarge") {
            let advice = "with EKS Pod Identity, disable the session tags of the servers' \
                          association; otherwise mount a shorter prefix";
            (ErrorKind::PermissionDenied, advice.to_owned())
        } else if is_permanent(fault) {
            let advice = format!(
                "check the mount options sts_role_arn and sts_endpoint, or if the store has no \
                 STS, {}",
                self.alternative()
            );
            (ErrorKind::PermissionDenied, advice)
        } else {
            let advice = "check that the metadata servers can reach it, and try again";
            (ErrorKind::Unavailable, advice.to_owned())
        };
        let cause = fault.describe();
        let what = format!("{service} issued no temporary credential ({cause}); {advice}");
        self.error(kind, what)
    }

    fn error(&self, kind: ErrorKind, what: String) -> UfsError {
        let prefix = UfsKey::new(&self.request.uri.key_prefix());
        let at = self.bucket.location(&prefix);
        UfsError::NotAuthorized { at, kind, what }
    }
}

/// Returns the name under which the store logs the requests of `user`. If STS does not accept the
/// user's name, this is the end of that name followed by `=` and its hash.
fn session_name(user: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_+,.@-".contains(c);
    let name = user.replace(|c| !is_allowed(c), ".");
    if name == user && (2..=MAX_SESSION_NAME_BYTES).contains(&name.len()) {
        return name;
    }
    let hash = hex::encode(&digest::digest(&digest::SHA256, user.as_bytes()).as_ref()[..6]);
    let mut name = format!("{name}={hash}");
    name.split_off(name.len().saturating_sub(MAX_SESSION_NAME_BYTES))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::provider::Environment;

    #[test]
    fn session_names_are_valid_and_distinct() {
        assert_eq!(session_name("ann@example.com"), "ann@example.com");
        let account = session_name("oidc:system:serviceaccount:ml:trainer");
        assert!(account.starts_with("oidc.system.serviceaccount.ml.trainer="));
        let long = "é".repeat(200);
        let users = [
            "a",
            "a:b",
            "a.b",
            "a&b",
            &session_name("a:b"),
            &long,
            &long[2..],
        ]
        .map(session_name);
        for name in &users {
            assert!((2..=64).contains(&name.len()), "{name}");
            assert!(name.is_ascii() && !name.contains([':', '&']), "{name}");
        }
        assert_eq!(BTreeSet::from_iter(&users).len(), users.len());
    }

    #[tokio::test]
    async fn amazon_s3_issues_nothing_without_a_role() {
        let options = [("access_key_id", "id"), ("secret_access_key", "key")];
        let request = OpenRequest::parse("s3://bucket", options, Environment::default());
        let issuer = S3Issuer::open(&request.unwrap()).unwrap();
        let error = issuer.assume_role("ann", false).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains("sts_role_arn"), "{error}");
    }
}
