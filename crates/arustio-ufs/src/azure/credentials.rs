//! Resolves the credentials for Azure requests: the mount's, or else the client's own.
//!
//! The client's own credentials are only sent to its own Azure cloud, or to the endpoint in its
//! environment. The types of `object_store` print secrets in `Debug`, so they must not be logged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::TryFutureExt as _;
use http::{HeaderValue, Uri};
use object_store::azure::{
    AzureAccessKey, AzureConfigKey, AzureCredential, AzureCredentialProvider,
    MicrosoftAzureBuilder, split_sas,
};
use object_store::client::HttpClient;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::settings::AzureSettings;
use crate::http::client::Connector;
use crate::http::fault::Fault;
use crate::http::messages::{METADATA_SERVICE_TIMEOUT, READ_DEADLINE, no_retries, with_timeout};
use crate::provider::OpenRequest;
use crate::secrets::Secrets;

/// Maximum length of a SAS token. Encoding can triple it, and the signer panics on a long URL.
const MAX_SAS_TOKEN_BYTES: usize = 8 << 10;

/// The credential sources of one container.
pub(super) struct AzureCredentials {
    secrets: Secrets,
    /// The provider of the client's own credentials, or why they cannot be used.
    own: Result<AzureCredentialProvider, String>,
    /// The client's `AZURE_STORAGE_ACCOUNT_KEY`, which the provider does not reveal.
    own_key: Option<String>,
    /// Whether the environment selects a token service instead of the machine's metadata service.
    has_token_service: bool,
    /// Whether the provider has returned a credential, after which no response means an outage.
    has_responded: AtomicBool,
    /// When the provider last had no credential, and why. Each step of an operation would
    /// otherwise wait for a silent metadata service again.
    missing: Mutex<Option<(Instant, Fault)>>,
}

impl AzureCredentials {
    /// Creates the chain without sending a request.
    pub(super) fn new(request: &OpenRequest, settings: &AzureSettings, http: &HttpClient) -> Self {
        let fixed = || Secrets::fixed(request.options.secret.clone());
        let is_set = |name| request.environment.get(name).is_some();
        Self {
            has_token_service: is_set("AZURE_CLIENT_SECRET")
                || is_set("AZURE_FEDERATED_TOKEN_FILE")
                || is_set("AZURE_USE_AZURE_CLI"),
            has_responded: AtomicBool::new(false),
            missing: Mutex::default(),
            secrets: request.secrets.clone().unwrap_or_else(fixed),
            own: own_provider(request, settings, http),
            own_key: request
                .environment
                .get("AZURE_STORAGE_ACCOUNT_KEY")
                .map(str::to_owned),
        }
    }

    /// Returns the current value of the mount's secret option `key`.
    async fn secret(&self, key: &str) -> Result<Option<String>, Fault> {
        let secrets = self.secrets.current().await;
        let secrets = secrets.map_err(|error| Fault::NotAuthorized(error.kind, error.message))?;
        Ok(secrets
            .reveal()
            .get(key)
            .filter(|it| !it.is_empty())
            .cloned())
    }

    /// Returns the account key in Base64, or `None` if the credential is an Entra token. Fails if
    /// it is a SAS token, which cannot sign.
    pub(super) async fn signing_key(&self) -> Result<Option<String>, Fault> {
        match &*self.current().await? {
            AzureCredential::AccessKey(_) => {
                let key = self.secret("account_key").await?;
                Ok(key.or_else(|| self.own_key.clone()))
            }
            AzureCredential::BearerToken(_) => Ok(None),
            AzureCredential::SASToken(_) => Err(Fault::NoCredentials(
                "a SAS token cannot sign for users; give the mount an account_key, or mount it \
                 without credentials and add it to identity.allowed_stores (writers can also get \
                 the token itself, with share_credentials=true)"
                    .to_owned(),
            )),
        }
    }

    /// Returns the credential for the next request.
    pub(super) async fn current(&self) -> Result<Arc<AzureCredential>, Fault> {
        let malformed = |name: &str| Fault::NoCredentials(format!("the {name} is malformed"));
        if let Some(key) = self.secret("account_key").await? {
            let key = AzureAccessKey::try_new(&key).map_err(|_| malformed("account_key"))?;
            return Ok(Arc::new(AzureCredential::AccessKey(key)));
        }
        if let Some(token) = self.secret("sas_token").await? {
            if token.len() > MAX_SAS_TOKEN_BYTES || token.starts_with("http") {
                let what = "the sas_token must be only the query string of a SAS URL";
                return Err(Fault::NoCredentials(what.to_owned()));
            }
            let pairs = split_sas(&token).map_err(|_| malformed("sas_token"))?;
            return Ok(Arc::new(AzureCredential::SASToken(pairs)));
        }
        let provider = self.own.clone().map_err(Fault::NoCredentials)?;
        let credential = self.fetch(&provider).await?;
        match &*credential {
            // The signer panics if a token is not a valid header value.
            AzureCredential::BearerToken(token) if HeaderValue::from_str(token).is_err() => {
                Err(malformed("access token"))
            }
            _ => Ok(credential),
        }
    }

    /// Calls `provider`. An outage of the token service is a transient fault.
    async fn fetch(
        &self,
        provider: &AzureCredentialProvider,
    ) -> Result<Arc<AzureCredential>, Fault> {
        let missing = self.missing.lock().clone();
        if let Some((at, fault)) = missing
            && at.elapsed() < METADATA_SERVICE_TIMEOUT
        {
            return Err(fault);
        }
        let has_responded = self.has_responded.load(Ordering::Relaxed);
        let exists = self.has_token_service || has_responded;
        let timeout = if exists {
            READ_DEADLINE
        } else {
            METADATA_SERVICE_TIMEOUT
        };
        let fetched = provider
            .get_credential()
            .map_err(|error| Fault::from_error(&error));
        let fault = match with_timeout(timeout, fetched).await {
            Ok(credential) => {
                self.has_responded.store(true, Ordering::Relaxed);
                return Ok(credential);
            }
            Err(fault) => fault,
        };
        let cause = fault.describe();
        let fault = match fault {
            Fault::Rejected(_) => Fault::CredentialsUnavailable(cause),
            Fault::Interrupted(_) | Fault::TimedOut(_) if exists => {
                Fault::CredentialsUnavailable(cause)
            }
            Fault::Unreachable(_) if has_responded => Fault::CredentialsUnavailable(cause),
            _ => Fault::NoCredentials(format!(
                "no credentials: the mount has no account_key or sas_token, and the client got no \
                 Microsoft Entra token ({cause}); to use the account of `az login`, set \
                 AZURE_USE_AZURE_CLI=true"
            )),
        };
        if matches!(fault, Fault::NoCredentials(_)) {
            *self.missing.lock() = Some((Instant::now(), fault.clone()));
        }
        Err(fault)
    }
}

/// Builds the standard credential chain from the environment, never from the mount's options.
fn own_provider(
    request: &OpenRequest,
    settings: &AzureSettings,
    http: &HttpClient,
) -> Result<AzureCredentialProvider, String> {
    use AzureConfigKey as Key;
    let environment = &request.environment;
    if request.mount_credentials_only {
        return Err("the mount has no account_key or sas_token".to_owned());
    }
    if !settings.is_trusted {
        return Err(format!(
            "the mount has no account_key or sas_token, and the client sends its own credentials \
             to {} only if AZURE_STORAGE_ENDPOINT is set to it, or AZURE_AUTHORITY_HOST to its \
             cloud",
            settings.endpoint
        ));
    }
    let mut variables = vec![
        (Key::ClientId, "AZURE_CLIENT_ID"),
        (Key::ClientSecret, "AZURE_CLIENT_SECRET"),
        (Key::AuthorityId, "AZURE_TENANT_ID"),
        (Key::AuthorityHost, "AZURE_AUTHORITY_HOST"),
        (Key::FederatedTokenFile, "AZURE_FEDERATED_TOKEN_FILE"),
        (Key::MsiEndpoint, "IDENTITY_ENDPOINT"),
        (Key::UseAzureCli, "AZURE_USE_AZURE_CLI"),
    ];
    // A key or SAS token belongs to one account, and must not reach the logs of another.
    if environment.get("AZURE_STORAGE_ACCOUNT_NAME") == Some(&settings.account) {
        variables.push((Key::AccessKey, "AZURE_STORAGE_ACCOUNT_KEY"));
        variables.push((Key::SasKey, "AZURE_STORAGE_SAS_TOKEN"));
    }
    let mut builder = MicrosoftAzureBuilder::new()
        .with_account(&settings.account)
        .with_container_name(&settings.container)
        .with_retry(no_retries())
        .with_http_connector(Connector(http.clone()));
    for (key, variable) in variables {
        let Some(mut value) = environment.get(variable) else {
            continue;
        };
        if matches!(key, Key::AuthorityHost | Key::MsiEndpoint) {
            // Kubernetes sets the authority with a trailing slash, and the provider adds another.
            value = value.trim_end_matches('/');
            if !value.parse::<Uri>().is_ok_and(|url| url.scheme().is_some()) {
                return Err(format!("{variable} is not a valid URL"));
            }
        }
        builder = builder.with_config(key, value);
    }
    // The builder's error can quote a secret.
    let malformed = |_| "one of the client's AZURE_* variables is malformed".to_owned();
    Ok(Arc::clone(
        builder.build().map_err(malformed)?.credentials(),
    ))
}
