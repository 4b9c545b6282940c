//! Fetches access tokens for application default credentials with `reqsign`, and downscopes them.
//!
//! A credentials file names URLs and local paths, so it must be this process's own, and never come
//! from a mount.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::gcp::{GcpCredential, GcpCredentialProvider};
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, GrantCredential as _, ProvideCredential};
use reqsign_google::{
    Credential, CredentialAccessBoundaryGrant, CredentialAccessBoundaryPermissions,
    ServerSideCredentialAccessBoundaryGranter, ServiceAccount,
    ServiceAccountImpersonationCredentialProvider, ServiceAccountImpersonationGrant,
    ServiceAccountTokenCredentialProvider, StaticCredentialProvider, Token,
    TokenCredentialProvider, VmMetadataCredentialProvider,
};
use serde_json::Value;

use crate::error::Result;
use crate::http::credential_cache::{CredentialCache, Fetched, MAX_LIFETIME};
use crate::http::credential_source::{SourceContext, failure_message, lifetime};
use crate::http::fault::Fault;

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const ADVICE: &str = "mount with service_account_key, set GOOGLE_APPLICATION_CREDENTIALS to valid \
                      credentials, or run: gcloud auth application-default login";
/// The assumed lifetime of a token that is used only to impersonate a service account.
const SOURCE_TOKEN_LIFETIME: Duration = Duration::from_secs(60);

/// A provider that caches an access token and renews it before it expires.
#[derive(Debug)]
pub(super) struct Tokens(pub(super) CredentialCache<GcpCredential>);

/// The identity that a process starts with.
#[derive(Clone)]
pub(super) enum TokenSource {
    /// The metadata server of Compute Engine or GKE.
    MetadataServer,
    /// A credentials file of the type `authorized_user` or `external_account`.
    File(Value),
    /// A service account key, which signs its own tokens.
    Key(GcpCredentialProvider),
    /// A service account key that is exchanged for a token, because a self-signed token cannot be
    /// downscoped.
    ExchangedKey(ServiceAccount),
}

/// Carries a [`Fault`] through the errors of `object_store`.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.describe())]
pub(super) struct TokenError(pub(super) Fault);

impl Tokens {
    /// Creates a provider for the credentials file `file`, whose first identity is `source`. Reads
    /// no file and sends no request.
    pub(super) fn new(context: SourceContext, source: TokenSource, file: Value) -> Self {
        Self(CredentialCache::new(move || {
            Box::pin(fetch(context.clone(), source.clone(), file.clone()))
        }))
    }
}

#[async_trait]
impl CredentialProvider for Tokens {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let token = self.0.get().await;
        token.map_err(|fault| object_store::Error::Generic {
            store: "GCS",
            source: Box::new(TokenError(fault)),
        })
    }
}

/// Returns the email address of the service account that a credentials file impersonates.
pub(super) fn impersonated_email(file: &Value) -> Option<&str> {
    let (_, last) = file["service_account_impersonation_url"]
        .as_str()?
        .rsplit_once('/')?;
    last.strip_suffix(":generateAccessToken")
}

/// Returns the fault for a permanent failure of `source`.
pub(super) fn failed(source: &str, cause: &str) -> Fault {
    Fault::NoCredentials(failure_message(source, cause, ADVICE))
}

/// Returns the Credential Access Boundary that allows only the objects under `prefix`.
pub(super) fn boundary(
    bucket: &str,
    prefix: &str,
    readonly: bool,
) -> CredentialAccessBoundaryGrant {
    let role = if readonly {
        CredentialAccessBoundaryPermissions::OBJECT_VIEWER
    } else {
        CredentialAccessBoundaryPermissions::OBJECT_USER
    };
    if prefix.is_empty() {
        CredentialAccessBoundaryGrant::for_bucket(bucket, role)
    } else {
        CredentialAccessBoundaryGrant::for_object_prefix(bucket, prefix, role)
    }
}

/// Returns a token of `source` and `file` that `boundary` limits. It expires with the token that it
/// is derived from, so that one is not taken from the cache.
pub(super) async fn downscope(
    context: SourceContext,
    source: TokenSource,
    file: Value,
    boundary: CredentialAccessBoundaryGrant,
) -> Fetched<String> {
    let (token, valid_for) = fetch(context.clone(), source, file).await?;
    let expires_at = Timestamp::now() + valid_for.min(MAX_LIFETIME);
    let provider = Downscoper {
        source: Credential::with_token(Token::new(token.bearer, Some(expires_at))),
        granter: ServerSideCredentialAccessBoundaryGranter::new(boundary),
    };
    let advice = "check that the identity is a service account with the scope cloud-platform";
    let token = token_of(context.fetch(&provider, "Google's STS", advice).await?)?;
    Ok((
        token.access_token().to_owned(),
        lifetime(token.expires_at()),
    ))
}

/// Presents the exchange of one token as a provider, which a [`SourceContext`] can run.
#[derive(derive_more::Debug)]
#[debug("Downscoper {{ .. }}")]
struct Downscoper {
    source: Credential,
    granter: ServerSideCredentialAccessBoundaryGranter,
}

impl ProvideCredential for Downscoper {
    type Credential = Credential;

    async fn provide_credential(
        &self,
        context: &Context,
    ) -> reqsign_core::Result<Option<Credential>> {
        let granted = self.granter.grant_credential(context, &self.source, None);
        granted.await.map(Some)
    }
}

async fn fetch(context: SourceContext, source: TokenSource, file: Value) -> Fetched<GcpCredential> {
    let mut token = source_token(context.clone(), source).await?;
    // The library reads such a file itself only if its source is a user.
    if file["type"] == "impersonated_service_account" {
        let delegates = file["delegates"].as_array().into_iter().flatten();
        let email = impersonated_email(&file).unwrap_or_default();
        let grant = ServiceAccountImpersonationGrant::new(email, [SCOPE])
            .with_delegates(delegates.filter_map(|name| name.as_str()?.rsplit('/').next()));
        let source = TokenCredentialProvider::new(token.access_token())
            .with_expires_at(Timestamp::now() + SOURCE_TOKEN_LIFETIME);
        let provider = ServiceAccountImpersonationCredentialProvider::new(source, grant);
        token = token_of(context.fetch(&provider, "impersonation", ADVICE).await?)?;
    }
    let bearer = token.access_token().to_owned();
    Ok((GcpCredential { bearer }, lifetime(token.expires_at())))
}

async fn source_token(context: SourceContext, source: TokenSource) -> Result<Token, Fault> {
    match source {
        TokenSource::MetadataServer => {
            let provider = VmMetadataCredentialProvider::new().with_scope(SCOPE);
            let name = "the metadata server";
            token_of(
                context
                    .fetch_from_metadata_service(&provider, name, ADVICE)
                    .await?,
            )
        }
        TokenSource::File(file) => {
            let provider = StaticCredentialProvider::new(file.to_string()).with_scope(SCOPE);
            token_of(
                context
                    .fetch(&provider, "the credentials file", ADVICE)
                    .await?,
            )
        }
        TokenSource::ExchangedKey(account) => {
            let provider = ServiceAccountTokenCredentialProvider::new(account).with_scope(SCOPE);
            token_of(
                context
                    .fetch(&provider, "the service account key", ADVICE)
                    .await?,
            )
        }
        TokenSource::Key(key) => {
            let token = key.get_credential().await;
            let token = token.map_err(|_| failed("the service account key", "it cannot sign"))?;
            Ok(Token::new(token.bearer.clone(), None))
        }
    }
}

fn token_of(credential: Credential) -> Result<Token, Fault> {
    let invalid = || failed("the credentials file", "its key is not valid");
    credential.token().cloned().ok_or_else(invalid)
}
