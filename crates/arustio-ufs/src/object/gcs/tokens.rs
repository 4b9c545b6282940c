//! Fetches access tokens from the metadata server, with workload identity federation (AIP-4117) and
//! by impersonating a service account.
//!
//! The files that this module interprets name URLs and local paths, so they must be this process's
//! own application default credentials, and never come from a mount.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::Request;
use http::request::Builder;
use object_store::CredentialProvider;
use object_store::client::HttpClient;
use object_store::gcp::{GcpCredential, GcpCredentialProvider};
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::object::fault::{Fault, sanitize_message};
use crate::object::http::read_body;
use crate::object::messages::{QUERY_ENCODE_SET, READ_DEADLINE, with_timeout};

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
/// The lifetime of an impersonated token, and the longest time for which any token is cached.
const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// How long before its expiry a token is renewed. The metadata server renews its own at 5 minutes.
const RENEWAL_MARGIN: Duration = Duration::from_secs(4 * 60);

/// A provider that caches an access token and renews it before it expires.
#[derive(derive_more::Debug)]
#[debug("Tokens {{ .. }}")]
pub(super) struct Tokens {
    http: HttpClient,
    source: TokenSource,
    impersonation: Option<Impersonation>,
    /// The token and the time to renew it. Concurrent requests wait for one renewal.
    cached: Mutex<Option<(Arc<GcpCredential>, Instant)>>,
}

/// The identity that a process starts with.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum TokenSource {
    AuthorizedUser {
        client_id: String,
        client_secret: String,
        refresh_token: String,
    },
    ExternalAccount(ExternalAccount),
    /// The metadata server at this host.
    #[serde(skip)]
    MetadataServer(String),
    /// A service account key, which signs its own tokens.
    #[serde(skip)]
    Key(GcpCredentialProvider),
}

/// An identity of another provider, whose *subject token* is exchanged for an access token.
#[derive(Deserialize)]
pub(super) struct ExternalAccount {
    audience: String,
    subject_token_type: String,
    token_url: String,
    credential_source: SubjectSource,
    workforce_pool_user_project: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SubjectSource {
    file: Option<String>,
    url: Option<String>,
    headers: BTreeMap<String, String>,
    format: BTreeMap<String, String>,
}

/// The service account whose token is requested with the token of a [`TokenSource`].
#[derive(Deserialize)]
pub(super) struct Impersonation {
    #[serde(rename = "service_account_impersonation_url")]
    url: String,
    delegates: Option<Vec<String>>,
}

/// Carries a [`Fault`] through the errors of `object_store`.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.describe())]
pub(super) struct TokenError(pub(super) Fault);

impl Impersonation {
    /// Returns the email address of the service account.
    pub(super) fn email(&self) -> Option<&str> {
        let (_, last) = self.url.rsplit_once('/')?;
        last.strip_suffix(":generateAccessToken")
    }
}

#[async_trait]
impl CredentialProvider for Tokens {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let mut cached = self.cached.lock().await;
        let started = Instant::now();
        if let Some((token, _)) = cached.as_ref().filter(|(_, renewal)| started < *renewal) {
            return Ok(Arc::clone(token));
        }
        let fetched = self.fetch().await;
        let (bearer, lifetime) = fetched.map_err(|fault| object_store::Error::Generic {
            store: "GCS",
            source: Box::new(TokenError(fault)),
        })?;
        let renewal = started + lifetime.saturating_sub(RENEWAL_MARGIN).max(lifetime / 2);
        let token = Arc::new(GcpCredential { bearer });
        *cached = Some((Arc::clone(&token), renewal));
        Ok(token)
    }
}

impl Tokens {
    /// Creates a provider without reading any file or sending any request.
    pub(super) fn new(
        http: HttpClient,
        source: TokenSource,
        impersonation: Option<Impersonation>,
    ) -> Self {
        Self {
            http,
            source,
            impersonation,
            cached: Mutex::default(),
        }
    }

    /// Returns a new access token and its lifetime.
    async fn fetch(&self) -> Result<(String, Duration), Fault> {
        let (token, lifetime) = self.source_token().await?;
        let Some(Impersonation { url, delegates }) = &self.impersonation else {
            return Ok((token, lifetime));
        };
        let service = "service account impersonation";
        let request = Request::post(url)
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json");
        let lifetime = format!("{}s", MAX_TOKEN_LIFETIME.as_secs());
        let delegates = delegates.as_deref().unwrap_or_default();
        let body = json!({ "scope": [SCOPE], "lifetime": lifetime, "delegates": delegates });
        let response = self.send(service, request, body.to_string()).await?;
        let token = json_field(service, &response, "accessToken")?;
        Ok((token, MAX_TOKEN_LIFETIME))
    }

    async fn source_token(&self) -> Result<(String, Duration), Fault> {
        let (service, (request, body)) = match &self.source {
            TokenSource::Key(key) => {
                let token = key.get_credential().await;
                let token = token.map_err(|_| failed("the service account key", "cannot sign"))?;
                return Ok((token.bearer.clone(), Duration::ZERO));
            }
            TokenSource::MetadataServer(host) => {
                let path = "computeMetadata/v1/instance/service-accounts/default/token";
                let request = Request::get(format!("http://{host}/{path}"));
                let request = request.header("metadata-flavor", "Google");
                ("the metadata server", (request, String::new()))
            }
            TokenSource::AuthorizedUser {
                client_id,
                client_secret,
                refresh_token,
            } => {
                let fields = [
                    ("grant_type", "refresh_token"),
                    ("client_id", client_id),
                    ("client_secret", client_secret),
                    ("refresh_token", refresh_token),
                ];
                let url = "https://oauth2.googleapis.com/token";
                ("Google's OAuth server", form(url, &fields))
            }
            TokenSource::ExternalAccount(account) => {
                let subject_token = self.subject_token(&account.credential_source).await?;
                let token_type = "urn:ietf:params:oauth:token-type:access_token";
                let grant_type = "urn:ietf:params:oauth:grant-type:token-exchange";
                let mut fields = vec![
                    ("grant_type", grant_type),
                    ("audience", &account.audience),
                    ("scope", SCOPE),
                    ("requested_token_type", token_type),
                    ("subject_token_type", &account.subject_token_type),
                    ("subject_token", subject_token.trim()),
                ];
                let project = account.workforce_pool_user_project.as_ref();
                let options = project.map(|project| json!({ "userProject": project }).to_string());
                fields.extend(options.as_deref().map(|options| ("options", options)));
                ("the token exchange", form(&account.token_url, &fields))
            }
        };
        let response = self.send(service, request, body).await?;
        let token = json_field(service, &response, "access_token")?;
        let response: Value = serde_json::from_str(&response).unwrap_or_default();
        let seconds = response["expires_in"].as_u64().unwrap_or_default();
        Ok((token, Duration::from_secs(seconds).min(MAX_TOKEN_LIFETIME)))
    }

    /// Reads the subject token, which its issuer rotates.
    async fn subject_token(&self, source: &SubjectSource) -> Result<String, Fault> {
        let service = "the credential_source";
        let text = match (&source.file, &source.url) {
            (Some(path), _) => tokio::fs::read_to_string(path)
                .await
                .map_err(|error| failed(service, &format!("{path}: {error}")))?,
            (None, Some(url)) => {
                let headers = source.headers.iter();
                let request = headers.fold(Request::get(url), |request, (name, value)| {
                    request.header(name, value)
                });
                self.send(service, request, String::new()).await?
            }
            (None, None) => return Err(failed(service, "it has neither a file nor a url")),
        };
        match source.format.get("subject_token_field_name") {
            Some(field) => json_field(service, &text, field),
            None => Ok(text),
        }
    }

    /// Returns the body of a successful response. Errors name `service`, because a URL can be secret.
    async fn send(&self, service: &str, request: Builder, body: String) -> Result<String, Fault> {
        let request = request.body(body.into());
        let request = request.map_err(|_| failed(service, "its URL or a header is invalid"))?;
        let exchange = async {
            let response = self.http.execute(request).await;
            let response = response.map_err(|error| Fault::from_error(&error))?;
            Ok((response.status(), read_body(response.into_body()).await?))
        };
        let unavailable = |cause| Fault::CredentialsUnavailable(format!("{service}: {cause}"));
        let (status, body) = match with_timeout(READ_DEADLINE, exchange).await {
            Ok(response) => response,
            // Outside Google Cloud, there is no metadata server.
            Err(Fault::Unreachable(what))
                if matches!(self.source, TokenSource::MetadataServer(_)) =>
            {
                return Err(failed(service, &what));
            }
            Err(fault) => return Err(unavailable(fault.describe())),
        };
        if status.is_success() {
            return Ok(String::from_utf8_lossy(&body).into_owned());
        }
        let error: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = error["error_description"].as_str();
        let message = message.or(error["error"]["message"].as_str());
        let cause = sanitize_message(&format!("{status} {}", message.unwrap_or_default()));
        Err(match status.as_u16() {
            408 | 429 | 500.. => unavailable(cause),
            _ => failed(service, &cause),
        })
    }
}

/// Returns the fault for a permanent failure of `service`.
pub(super) fn failed(service: &str, cause: &str) -> Fault {
    Fault::NoCredentials(format!(
        "{service} failed ({cause}); mount with service_account_key, set \
         GOOGLE_APPLICATION_CREDENTIALS to valid credentials, or run: gcloud auth \
         application-default login"
    ))
}

fn form(url: &str, fields: &[(&str, &str)]) -> (Builder, String) {
    let pair = |(name, value): &(&str, &str)| {
        format!("{name}={}", utf8_percent_encode(value, QUERY_ENCODE_SET))
    };
    let body = fields.iter().map(pair).collect::<Vec<_>>().join("&");
    let request = Request::post(url).header("content-type", "application/x-www-form-urlencoded");
    (request, body)
}

fn json_field(service: &str, text: &str, field: &str) -> Result<String, Fault> {
    let json: Value = serde_json::from_str(text).unwrap_or_default();
    let value = json[field].as_str().map(str::to_owned);
    value.ok_or_else(|| failed(service, &format!("it returned no {field}")))
}
