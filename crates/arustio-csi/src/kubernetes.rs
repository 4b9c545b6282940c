//! A minimal client of the Kubernetes API, which authenticates as the pod's service account.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

const CA_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";
const TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest response is a list of a few pods or revisions, with about 10 KiB for each.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// A connection to the API server of the cluster that this pod runs in.
#[derive(Debug)]
pub(crate) struct Api {
    client: reqwest::Client,
    url: String,
}

/// A failed request to the API server.
#[derive(Debug, derive_more::Display)]
#[display("{message}")]
pub(crate) struct ApiError {
    /// The HTTP status, or `None` if there was no valid response.
    pub(crate) status: Option<u16>,
    pub(crate) message: String,
}

impl Api {
    /// Creates a client from the variables and files that kubelet gives a pod.
    pub(crate) fn in_cluster() -> anyhow::Result<Self> {
        let variable = |name| {
            std::env::var(name).with_context(|| format!("{name} is not set; run this in a pod"))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let url = if host.contains(':') {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        };
        let certificates = CertificateDer::pem_file_iter(CA_FILE)
            .with_context(|| format!("cannot read {CA_FILE}"))?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(certificates.map_while(Result::ok));
        #[allow(
            deprecated,
            reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .build()?;
        Ok(Self { client, url })
    }

    /// Sends one request and returns the response. The body of a `PATCH` is a JSON merge patch.
    pub(crate) async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let failed = |status, reason: String| ApiError {
            status,
            message: format!("{method} {path} failed: {reason}"),
        };
        let sent = self.send(method.clone(), path, body).await;
        let (status, response) = sent.map_err(|error| failed(None, format!("{error:#}")))?;
        if status.is_success() {
            return Ok(response);
        }
        let reason = response["message"].as_str().unwrap_or(status.as_str());
        Err(failed(Some(status.as_u16()), reason.to_owned()))
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<(reqwest::StatusCode, Value)> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        // Kubelet replaces the token before it expires.
        let token = std::fs::read_to_string(TOKEN_FILE).context(TOKEN_FILE)?;
        let request = self.client.request(method, format!("{}{path}", self.url));
        let mut request = request.bearer_auth(token.trim());
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, content_type);
            request = request.body(body.to_string());
        }
        let mut response = request.send().await?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            bytes.extend_from_slice(&chunk);
            anyhow::ensure!(bytes.len() <= MAX_RESPONSE_BYTES, "response too large");
        }
        let status = response.status();
        match serde_json::from_slice(&bytes) {
            Ok(value) => Ok((status, value)),
            Err(error) if status.is_success() => Err(error.into()),
            Err(_) => Ok((status, Value::Null)),
        }
    }
}

impl std::error::Error for ApiError {}
