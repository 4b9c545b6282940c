//! One HTTP client for `object_store` and for our own requests.
//!
//! Every answer of the store that is no success becomes a typed [`Refusal`], before
//! `object_store` turns it into text. What it says is bounded before it is read.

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
use rustls::ClientConfig;

use super::fault::{Fault, Refusal, shorten};
use super::s3_answers::ErrorAnswer;
use super::s3_rights::right;
use super::transfer::{Answered, Patience, Sent, failed};
use super::trust::LazyVerifier;

/// Longest answer that is read as a whole.
const LONGEST_ANSWER: usize = 16 << 20;
/// Longest refusal that is read.
const LONGEST_REFUSAL: usize = 64 << 10;
/// For a connection to be made.
const CONNECT: Duration = Duration::from_secs(5);
/// For the next bytes to be taken or to come. How long a request may live is not said here:
/// on a slow line that is long.
const PATIENCE: Patience = Patience {
    silence: Duration::from_secs(30),
    answer: Duration::from_secs(60),
};
/// For the peer to acknowledge what was sent (P5).
const UNACKNOWLEDGED: Duration = Duration::from_secs(20);
/// Idle connections kept for each host: as many as requests are in flight at most.
const IDLE: usize = 256;

/// Why there is no client.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoClient {
    #[error("TLS cannot be set up: {0}")]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Http(#[from] reqwest::Error),
}

/// A client that turns what `authority` refuses into a [`Refusal`].
pub(super) fn client(authority: &str) -> Result<HttpClient, NoClient> {
    client_with(authority, PATIENCE)
}

fn client_with(authority: &str, patience: Patience) -> Result<HttpClient, NoClient> {
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls()?)
        .http1_only()
        .connect_timeout(CONNECT)
        .tcp_user_timeout(UNACKNOWLEDGED)
        .tcp_keepalive(Duration::from_secs(15))
        .pool_max_idle_per_host(IDLE)
        .pool_idle_timeout(Duration::from_secs(20))
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("arustio/", env!("CARGO_PKG_VERSION")))
        .build()?;
    Ok(HttpClient::new(Strict {
        inner: client,
        patience,
        authority: authority.to_owned(),
    }))
}

/// What `reqwest` sets up by itself, but with a library that compiles in seconds: certificates
/// are those that the machine trusts, or `SSL_CERT_FILE` where that is set. Nothing is installed
/// for the process, which may have a provider of its own.
fn tls() -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(LazyVerifier::new(provider)))
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tls)
}

/// Gives `object_store` our client instead of one of its own.
#[derive(Debug)]
pub(super) struct Connector(pub(super) HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

#[derive(Debug)]
struct Strict {
    inner: reqwest::Client,
    patience: Patience,
    authority: String,
}

impl Strict {
    /// Sends a request as long as its bytes are taken.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let url = parts.uri.to_string().parse();
        let url = url.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let mut request = reqwest::Request::new(parts.method, url);
        *request.headers_mut() = parts.headers;
        let answer = if body.content_length() == 0 {
            *request.body_mut() = Some(Bytes::new().into());
            self.inner.execute(request).await
        } else {
            let (body, taken) = Sent::new(body);
            *request.body_mut() = Some(reqwest::Body::wrap(body));
            tokio::select! {
                biased;
                answer = self.inner.execute(request) => answer,
                error = taken.stands_still(self.patience) => return Err(error),
            }
        };
        let answer: http::Response<reqwest::Body> = answer.map_err(failed)?.into();
        let silence = self.patience.silence;
        Ok(answer.map(|body| HttpResponseBody::new(Answered::new(body, silence))))
    }
}

#[async_trait]
impl HttpService for Strict {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let authority = request
            .uri()
            .authority()
            .map(|authority| authority.as_str());
        // Credential services are asked through the same client; their refusals are read as they
        // are, and only their failures are ours to tell apart.
        let ours = authority == Some(self.authority.as_str());
        let right = right(&request);
        let answer = self.send(request).await?;
        if answer.status().is_success() || !(ours || answer.status().is_server_error()) {
            return Ok(answer);
        }
        let (parts, body) = answer.into_parts();
        let text = collect(body, LONGEST_REFUSAL).await.unwrap_or_default();
        let refusal = Refusal {
            right,
            ..refusal(parts.status.as_u16(), &parts.headers, &text)
        };
        Err(HttpError::new(HttpErrorKind::Unknown, refusal))
    }
}

fn refusal(status: u16, headers: &HeaderMap, body: &[u8]) -> Refusal {
    let said = ErrorAnswer::parse(body).unwrap_or_default();
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let size = header("content-range").and_then(|range| range.rsplit('/').next()?.parse().ok());
    let region = header("x-amz-bucket-region").unwrap_or(&said.region);
    Refusal {
        status,
        code: shorten(&said.code),
        message: shorten(&said.message),
        size,
        region: Some(shorten(region)).filter(|region| !region.is_empty()),
        right: "",
    }
}

/// Reads an answer that has to be small.
pub(super) async fn answer(body: HttpResponseBody) -> Result<Vec<u8>, Fault> {
    collect(body, LONGEST_ANSWER).await
}

async fn collect(body: HttpResponseBody, at_most: usize) -> Result<Vec<u8>, Fault> {
    let mut bytes = Vec::new();
    let mut pieces = body.bytes_stream();
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| Fault::of(&error))?;
        if bytes.len() + piece.len() > at_most {
            return Err(Fault::BadAnswer(format!(
                "it is longer than {at_most} bytes"
            )));
        }
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use arustio_types::UfsKey;
    use rustls::ServerConfig;
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::object::S3Ufs;
    use crate::registry::{Environment, OpenRequest};
    use crate::ufs::UnderFileSystem as _;

    const STORE: &[u8] = include_bytes!("../../testdata/tls/localhost.pem");
    const AUTHORITY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/tls/authority.pem");

    /// A store behind TLS that has nothing; gives its endpoint.
    async fn empty_store() -> String {
        let certificate = CertificateDer::from_pem_slice(STORE).unwrap();
        let key = PrivateKeyDer::from_pem_slice(STORE).unwrap();
        let provider = rustls::crypto::ring::default_provider();
        let config = ServerConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("https://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // A client that does not trust us goes away in the middle.
                let Ok(mut stream) = acceptor.accept(stream).await else {
                    continue;
                };
                let _ = stream.read(&mut [0; 4096]).await;
                let answer = b"HTTP/1.1 404 Not Found\r\nconnection: close\r\n\r\n";
                let _ = stream.write_all(answer).await;
                let _ = stream.shutdown().await;
            }
        });
        endpoint
    }

    /// Runs itself a second time: whom we trust stands in the environment of the process.
    #[tokio::test]
    async fn a_store_behind_tls_needs_a_certificate_that_is_trusted() {
        let endpoint = empty_store().await;
        let options = [
            ("endpoint", endpoint.as_str()),
            ("access_key_id", "key"),
            ("secret_access_key", "secret"),
        ];
        let request = OpenRequest::parse("s3://bucket", options, Environment::default());
        let store = S3Ufs::open(&request.unwrap()).unwrap();
        let found = store.head(&UfsKey::new("a")).await;
        if std::env::var_os("SSL_CERT_FILE").is_some_and(|file| file == AUTHORITY) {
            assert_eq!(found.unwrap(), None);
            return;
        }
        let refusal = found.unwrap_err().to_string();
        assert!(refusal.contains("invalid peer certificate"), "{refusal}");
        let (_, module) = module_path!().split_once("::").unwrap();
        let name = format!("{module}::a_store_behind_tls_needs_a_certificate_that_is_trusted");
        let trusting = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", &name])
            .env("SSL_CERT_FILE", AUTHORITY)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&trusting.stdout);
        assert!(said.contains("1 passed"), "{said}");
    }

    /// Answers one request when it is told to, and says half of what it announced.
    async fn hesitant_store() -> (String, tokio::sync::oneshot::Sender<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (go_on, told) = tokio::sync::oneshot::channel::<()>();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            told.await.unwrap();
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\nhalf";
            stream.write_all(answer).await.unwrap();
            // Until the other side has had enough.
            let _ = stream.read(&mut [0; 1]).await;
        });
        (address, go_on)
    }

    #[tokio::test]
    async fn u6_an_answer_may_begin_late_and_must_not_stop() {
        let silence = Duration::from_millis(200);
        let patience = Patience {
            silence,
            answer: silence,
        };
        let (address, go_on) = hesitant_store().await;
        let client = client_with(&address, patience).unwrap();
        let request = http::Request::get(format!("http://{address}/"));
        let request = request.body(Bytes::new().into()).unwrap();
        let asked = tokio::spawn(async move { client.execute(request).await });
        tokio::time::sleep(3 * silence).await;
        go_on.send(()).unwrap();
        let body = asked.await.unwrap().unwrap().into_body();
        let fault = answer(body).await.unwrap_err();
        assert_eq!(fault, Fault::TimedOut(silence));
    }
}
