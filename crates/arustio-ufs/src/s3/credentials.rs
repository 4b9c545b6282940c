//! Resolves the current credentials for signing S3 requests: the mount's, which may be rotated
//! while the store is open, or else this process's own, if it may use them.

use std::sync::Arc;

use object_store::aws::AwsCredential;
use object_store::client::HttpClient;

use super::identity::AwsIdentity;
use super::settings::{StaticCredentials, has_mount_ca};
use crate::http::credential_cache::CredentialCache;
use crate::http::fault::Fault;
use crate::provider::OpenRequest;
use crate::secrets::Secrets;

/// Resolves the credentials for one bucket.
#[derive(Debug)]
pub(super) struct CredentialChain {
    secrets: Secrets,
    /// This process's own credentials, or `None` if it must not use them for this store.
    own: Option<CredentialCache<AwsCredential>>,
}

impl CredentialChain {
    /// Creates the chain for a store in `region`. `http` is the client for credential services.
    pub(super) fn new(request: &OpenRequest, http: HttpClient, region: &str) -> Self {
        let mount_credentials = || Secrets::fixed(request.options.secret.clone());
        let may_use_own = !request.mount_credentials_only && !has_mount_ca(request);
        Self {
            secrets: request.secrets.clone().unwrap_or_else(mount_credentials),
            own: may_use_own.then(|| AwsIdentity::cache(&request.environment, http, region)),
        }
    }

    /// Returns the current credentials. Fails if there are none or their source is unavailable.
    pub(super) async fn credentials(&self) -> Result<Arc<AwsCredential>, Fault> {
        let secrets = self.secrets.current().await;
        let secrets = secrets.map_err(|error| Fault::NotAuthorized(error.kind, error.message))?;
        let keys = StaticCredentials::from_mount(&secrets);
        let keys = keys.map_err(|error| Fault::NoCredentials(error.to_string()))?;
        match (keys, &self.own) {
            (Some(keys), _) => Ok(Arc::new(keys.into())),
            (None, Some(own)) => own.get().await,
            (None, None) => Err(Fault::NoCredentials(
                "the mount has no credentials, and this process may not use its own; set the mount \
                 options `access_key_id` and `secret_access_key`"
                    .to_owned(),
            )),
        }
    }

    /// Returns whether `fault` may be a rejection of the process's own credentials `used`, and
    /// their source has replaced them. The retry layer refreshes the credentials of a mount.
    pub(super) async fn renew_after(
        &self,
        fault: &Fault,
        used: &AwsCredential,
    ) -> Result<bool, Fault> {
        let (Some(own), Fault::Rejected(response)) = (&self.own, fault) else {
            return Ok(false);
        };
        // Amazon S3 rejects an expired token with 400, and the response to a `HEAD` has no code.
        match (response.status, response.code.as_str()) {
            (401 | 403, _)
            | (400, "" | "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired") => {
                own.replace(used).await
            }
            _ => Ok(false),
        }
    }
}
