//! Fetches the public keys of an OpenID Connect issuer.
//!
//! The CA file and the token file are read for each fetch, so both can be replaced at any time.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::oidc::IssuerKeys;
use arustio_types::error::root_cause;
use arustio_types::redact::redact_url;
use arustio_types::user_file;
use axum::BoxError;
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt as _;
use serde::Deserialize;

use crate::config::{IssuerConfig, is_loopback_url, issuer_url};

/// Maximum size of a discovery document or a key set, in bytes.
const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// Timeout for each request to an issuer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The fields of a discovery document (OpenID Connect Discovery 1.0, section 3) that are used.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

/// Returns the issuer's keys, or a description of the failure.
pub(super) async fn fetch_keys(config: &IssuerConfig) -> Result<IssuerKeys, String> {
    let url = match &config.jwks_url {
        Some(url) => url.clone(),
        None => discover(config).await?,
    };
    let keys = IssuerKeys::parse(&get(config, &url).await?);
    keys.ok_or_else(|| format!("{} is not a JSON Web Key Set", redact_url(&url)))
}

/// Returns the URL of the issuer's keys.
async fn discover(config: &IssuerConfig) -> Result<String, String> {
    let base = config.issuer.trim_end_matches('/');
    let url = format!("{base}/.well-known/openid-configuration");
    let document: Discovery = serde_json::from_slice(&get(config, &url).await?)
        .map_err(|_| format!("{url} is not an OIDC discovery document"))?;
    if document.issuer != config.issuer {
        return Err(format!(
            "{url} describes the issuer {:.200}; the setting must match that exactly",
            document.issuer
        ));
    }
    Ok(document.jwks_uri)
}

async fn get(config: &IssuerConfig, url: &str) -> Result<Bytes, String> {
    let config = config.clone();
    let parsed = issuer_url(url)?;
    let response = async {
        let request = tokio::task::spawn_blocking(move || request(&config, parsed)).await??;
        let response = request.send().await?;
        if !response.status().is_success() {
            return Err(format!("HTTP status {}", response.status()).into());
        }
        let body = Body::from_stream(response.bytes_stream());
        Ok::<_, BoxError>(to_bytes(body, MAX_RESPONSE_BYTES).await?)
    };
    let failed = |error: BoxError| format!("{:.300}: {}", redact_url(url), root_cause(&*error));
    response.await.map_err(failed)
}

/// Builds a request. This reads files, so it blocks.
fn request(config: &IssuerConfig, url: reqwest::Url) -> Result<reqwest::RequestBuilder, BoxError> {
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let tls = match &config.ca_file {
        Some(path) => tls.with_root_certificates(read_roots(path)?),
        None if url.scheme() == "https" => tls.with_platform_verifier()?,
        None => tls.with_root_certificates(RootCertStore::empty()),
    };
    let mut client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls.with_no_client_auth())
        // A redirect could lead to a URL without TLS.
        .redirect(reqwest::redirect::Policy::none())
        .timeout(REQUEST_TIMEOUT);
    if is_loopback_url(&url) {
        client = client.no_proxy();
    }
    let request = client.build()?.get(url);
    let Some(path) = &config.token_file else {
        return Ok(request);
    };
    let token = user_file::read(path).map_err(|error| error.to_string())?;
    Ok(request.bearer_auth(token.trim()))
}

fn read_roots(path: &Path) -> Result<RootCertStore, String> {
    let pem = user_file::read(path).map_err(|error| error.to_string())?;
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.map_while(Result::ok));
    if roots.is_empty() {
        return Err(format!("{} contains no PEM certificate", path.display()));
    }
    Ok(roots)
}
