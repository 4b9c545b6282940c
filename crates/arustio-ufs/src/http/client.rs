//! The HTTP client shared by `object_store` and this crate's own requests.
//!
//! Every unsuccessful response from the store is converted to a typed [`ErrorResponse`] before
//! `object_store` can reduce it to a string. Response bodies that are buffered have a size limit.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use http::HeaderMap;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use reqwest::dns::Resolve;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

use super::fault::{ErrorResponse, Fault, request_id};
use super::request_metrics::CountedRequest;
use super::resolver::RoundRobinResolver;
use super::retry_after::retry_after;
use super::tls_verifier::LazyVerifier;
use super::transfer::{
    IdleTimeoutBody, StreamedBody, TrackedRequestBody, TransferTimeouts, map_reqwest_error,
};
use crate::error::{ConfigError, Result};
use crate::layer::{Operation, UfsMetrics};

/// Maximum size of a response body that is buffered in memory, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Maximum size of an error response body that is read, in bytes.
const MAX_ERROR_RESPONSE_BYTES: usize = 64 << 10;
/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeouts for a transfer that makes no progress. They do not limit a request's total duration,
/// which can be long on a slow link.
const TRANSFER_TIMEOUTS: TransferTimeouts = TransferTimeouts {
    idle: Duration::from_secs(30),
    response: Duration::from_secs(60),
};
/// How long sent data may remain unacknowledged before TCP closes the connection. This limits how
/// late a request can still reach the store.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of idle connections pooled per host. It equals the maximum request concurrency.
const MAX_IDLE_CONNECTIONS_PER_HOST: usize = 256;

/// The functions that interpret the requests and error responses of one store API.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Dialect {
    /// Returns the operation that a request is counted as.
    pub(crate) operation: fn(&HttpRequest) -> Operation,
    /// Returns the name of the permission that a request requires, for error messages.
    pub(crate) permission: fn(&HttpRequest) -> &'static str,
    /// Parses the status, headers and body of an error response. The client sets `permission`.
    pub(crate) parse_error: fn(u16, &HeaderMap, &[u8]) -> ErrorResponse,
}

/// A request extension that adds `Accept-Encoding: gzip` after signing, because the front ends of
/// some stores rewrite that header.
#[cfg(feature = "s3")]
#[derive(Debug, Clone, Copy)]
pub(crate) struct AcceptGzip;

/// The optional settings of an HTTP client.
#[derive(Default)]
pub(crate) struct ClientSetup {
    /// The CAs to trust in addition to the system's.
    pub(crate) roots: Vec<CertificateDer<'static>>,
    /// Replaces the system's resolver for host names.
    pub(crate) resolver: Option<Arc<dyn Resolve>>,
}

/// An error from building the HTTP client.
#[derive(Debug, thiserror::Error)]
enum ClientBuildError {
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Http(#[from] reqwest::Error),
}

/// Builds an HTTP client that converts error responses from `authority`, the store's host and port,
/// to [`ErrorResponse`], and counts the requests to it in `metrics`.
pub(crate) fn client(
    authority: &str,
    metrics: Arc<UfsMetrics>,
    dialect: Dialect,
    setup: ClientSetup,
) -> Result<HttpClient, ConfigError> {
    let built = client_with_timeouts(authority, metrics, dialect, setup, TRANSFER_TIMEOUTS);
    built.map_err(|error| ConfigError::InvalidOption {
        key: "endpoint",
        reason: format!("failed to create the HTTP client: {error}"),
    })
}

fn client_with_timeouts(
    authority: &str,
    metrics: Arc<UfsMetrics>,
    dialect: Dialect,
    setup: ClientSetup,
    timeouts: TransferTimeouts,
) -> Result<HttpClient, ClientBuildError> {
    let resolver = setup
        .resolver
        .unwrap_or_else(|| Arc::new(RoundRobinResolver::new()));
    let builder = reqwest::Client::builder().dns_resolver(resolver);
    #[cfg(target_os = "linux")]
    let builder = builder.tcp_user_timeout(TCP_USER_TIMEOUT);
    let client = builder
        .tls_backend_preconfigured(tls_config(setup.roots)?)
        .http1_only()
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_keepalive(Duration::from_secs(15))
        .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS_PER_HOST)
        .pool_idle_timeout(Duration::from_secs(20))
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("arustio/", env!("CARGO_PKG_VERSION")))
        .build()?;
    Ok(HttpClient::new(StoreHttpService {
        inner: client,
        timeouts,
        authority: authority.to_owned(),
        metrics,
        dialect,
    }))
}

/// Builds a TLS configuration that matches the default of `reqwest`, but uses the `ring` crypto
/// library because it compiles in seconds. It trusts `extra_roots`, and the certificates in
/// `SSL_CERT_FILE` or else the system's root certificates. It installs no process-wide crypto
/// provider, because the application might have its own.
fn tls_config(extra_roots: Vec<CertificateDer<'static>>) -> Result<ClientConfig, rustls::Error> {
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(LazyVerifier::new(provider, extra_roots)))
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tls)
}

/// Makes `object_store` use the given HTTP client instead of creating its own.
#[derive(Debug)]
pub(crate) struct Connector(pub(crate) HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

#[derive(Debug)]
struct StoreHttpService {
    inner: reqwest::Client,
    timeouts: TransferTimeouts,
    authority: String,
    metrics: Arc<UfsMetrics>,
    dialect: Dialect,
}

impl StoreHttpService {
    /// Sends `request` and returns the response. Fails with a timeout if sending the request body
    /// stalls or no response follows it.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let url = parts.uri.to_string().parse();
        let url = url.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let mut request = reqwest::Request::new(parts.method, url);
        *request.headers_mut() = parts.headers;
        #[cfg(feature = "s3")]
        if parts.extensions.get::<AcceptGzip>().is_some() {
            let gzip = http::HeaderValue::from_static("gzip");
            request.headers_mut().insert("accept-encoding", gzip);
        }
        let tracked = match parts.extensions.get::<StreamedBody>() {
            Some(streamed) => Some(streamed.take()),
            None => (body.content_length() > 0).then(|| TrackedRequestBody::new(body)),
        };
        let response = if let Some((mut body, progress)) = tracked {
            body.metrics = Some(Arc::clone(&self.metrics));
            *request.body_mut() = Some(reqwest::Body::wrap(body));
            tokio::select! {
                biased;
                response = self.inner.execute(request) => response,
                error = progress.wait_for_stall(self.timeouts) => return Err(error),
            }
        } else {
            // hyper omits the length of an empty body, which some stores reject with 411.
            if matches!(request.method().as_str(), "POST" | "PUT") {
                request.headers_mut().insert("content-length", 0.into());
            }
            *request.body_mut() = Some(Bytes::new().into());
            self.inner.execute(request).await
        };
        let response: http::Response<reqwest::Body> = response.map_err(map_reqwest_error)?.into();
        let idle_timeout = self.timeouts.idle;
        Ok(response.map(|body| HttpResponseBody::new(IdleTimeoutBody::new(body, idle_timeout))))
    }
}

#[async_trait]
impl HttpService for StoreHttpService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let authority = request
            .uri()
            .authority()
            .map(|authority| authority.as_str());
        // Credential providers use this client too. Their error responses are passed through
        // unchanged, except for server errors, which this crate has to classify.
        let is_store_request = authority == Some(self.authority.as_str());
        // GCS identifies the requests of a resumable upload by its ID, which grants write access.
        let has_secret_id = request
            .uri()
            .query()
            .is_some_and(|query| query.contains("upload_id="));
        let permission = (self.dialect.permission)(&request);
        let counted = is_store_request
            .then(|| CountedRequest::start(&self.metrics, (self.dialect.operation)(&request)));
        let response = self.send(request).await;
        if let Some(counted) = counted {
            counted.finish(response.as_ref().ok().map(|response| response.status()));
        }
        let response = response?;
        if response.status().is_success()
            || !(is_store_request || response.status().is_server_error())
        {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        let text = collect(body, MAX_ERROR_RESPONSE_BYTES)
            .await
            .unwrap_or_default();
        let response_error = ErrorResponse {
            permission,
            request_id: request_id(&parts.headers).filter(|_| !has_secret_id),
            retry_after_seconds: retry_after(parts.status.as_u16(), &parts.headers),
            ..(self.dialect.parse_error)(parts.status.as_u16(), &parts.headers, &text)
        };
        Err(HttpError::new(HttpErrorKind::Unknown, response_error))
    }
}

/// Reads a whole response body into memory. Fails if it exceeds [`MAX_RESPONSE_BYTES`].
pub(crate) async fn read_body(body: HttpResponseBody) -> Result<Vec<u8>, Fault> {
    collect(body, MAX_RESPONSE_BYTES).await
}

async fn collect(body: HttpResponseBody, max_bytes: usize) -> Result<Vec<u8>, Fault> {
    let mut bytes = Vec::new();
    let mut chunks = body.bytes_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| Fault::from_error(&error))?;
        if bytes.len() + chunk.len() > max_bytes {
            return Err(Fault::InvalidResponse(format!(
                "the body exceeds {max_bytes} bytes"
            )));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that waits for a signal before responding to one request, and then sends
    /// only half of the body. Returns its address and the signal's sender.
    async fn stalling_store() -> (String, tokio::sync::oneshot::Sender<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (release_tx, release_rx) = tokio::sync::oneshot::channel::<()>();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            release_rx.await.unwrap();
            let response = b"HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\nhalf";
            stream.write_all(response).await.unwrap();
            // Keep the connection open until the client closes it.
            let _ = stream.read(&mut [0; 1]).await;
        });
        (address, release_tx)
    }

    #[tokio::test]
    async fn a_response_may_start_late_but_times_out_if_its_body_stalls() {
        let idle_timeout = Duration::from_millis(200);
        let timeouts = TransferTimeouts {
            idle: idle_timeout,
            response: idle_timeout,
        };
        let (address, release_tx) = stalling_store().await;
        let metrics = Arc::default();
        let setup = ClientSetup::default();
        let dialect = Dialect {
            operation: |_| Operation::Read,
            permission: |_| "",
            parse_error: |_, _, _| ErrorResponse::default(),
        };
        let client = client_with_timeouts(&address, metrics, dialect, setup, timeouts).unwrap();
        let request = http::Request::get(format!("http://{address}/"));
        let request = request.body(Bytes::new().into()).unwrap();
        let request_task = tokio::spawn(async move { client.execute(request).await });
        tokio::time::sleep(3 * idle_timeout).await;
        release_tx.send(()).unwrap();
        let body = request_task.await.unwrap().unwrap().into_body();
        let fault = read_body(body).await.unwrap_err();
        assert_eq!(fault, Fault::TimedOut(idle_timeout));
    }
}
