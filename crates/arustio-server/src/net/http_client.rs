//! Sends one `GET` request to a local or test server.
//!
//! It is used by `arustio-server health` and by tools that read server metrics. It ignores
//! redirects and proxy settings.

use std::io;
use std::sync::Arc;

use arustio_types::error::root_cause;
use axum::body::{Body, to_bytes};
use rustls::{ClientConfig, RootCertStore};

/// Maximum size of a response body, in bytes. This is larger than any response of the endpoints we
/// query; a longer body is an error.
const MAX_BODY_BYTES: usize = 1 << 20;

/// The status code and text body of an HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpTextResponse {
    /// The HTTP status code, such as 200.
    pub status: u16,
    /// The response body.
    pub text: String,
}

/// Sends `GET path` to `address` (such as `127.0.0.1:7413`) and returns the response.
///
/// There is no timeout. Dropping the future closes the connection.
///
/// # Errors
///
/// Fails if the connection cannot be established, the peer does not use HTTP, or the body is larger
/// than 1 MiB or not valid UTF-8.
pub async fn http_get(address: &str, path: &str) -> io::Result<HttpTextResponse> {
    let result = get(&format!("http://{address}{path}")).await;
    result.map_err(|error| io::Error::other(root_cause(&*error).to_string()))
}

async fn get(url: &str) -> Result<HttpTextResponse, axum::BoxError> {
    // reqwest needs a TLS configuration even for plain HTTP, and the process has no default one.
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
    )]
    let tls =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .build()?;
    let response = client.get(url).send().await?;
    let status = response.status().as_u16();
    let body = to_bytes(Body::from_stream(response.bytes_stream()), MAX_BODY_BYTES).await?;
    let text = String::from_utf8(body.into())?;
    Ok(HttpTextResponse { status, text })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the result of a `GET` request to a server that responds with exactly `bytes`.
    async fn get_with_raw_response(bytes: &str) -> io::Result<HttpTextResponse> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).await.unwrap();
            let request = String::from_utf8_lossy(&request[..length]).into_owned();
            assert!(request.starts_with("GET /readyz HTTP/1.1\r\n"), "{request}");
            // The client may disconnect before it has read everything.
            let _ = stream.write_all(bytes.as_bytes()).await;
        };
        let (result, ()) = futures::join!(http_get(&address, "/readyz"), server);
        result
    }

    fn response(status: u16, text: &str) -> HttpTextResponse {
        let text = text.to_owned();
        HttpTextResponse { status, text }
    }

    #[tokio::test]
    async fn get_returns_the_status_and_body() {
        let ready = "HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nready\n";
        assert_eq!(
            get_with_raw_response(ready).await.unwrap(),
            response(200, "ready\n")
        );
        let not_ready = "HTTP/1.1 503 Service Unavailable\r\nTransfer-Encoding: chunked\r\n\r\n\
                     9\r\nnot ready\r\n5\r\n: why\r\n0\r\n\r\n";
        assert_eq!(
            get_with_raw_response(not_ready).await.unwrap(),
            response(503, "not ready: why")
        );
    }

    #[tokio::test]
    async fn non_http_oversized_or_truncated_responses_are_errors() {
        assert!(get_with_raw_response("SSH-2.0-x\r\n").await.is_err());
        assert!(get_with_raw_response("").await.is_err());
        let truncated = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nready";
        assert!(get_with_raw_response(truncated).await.is_err());
        let oversized = format!("HTTP/1.0 200 OK\r\n\r\n{}", "x".repeat(MAX_BODY_BYTES + 1));
        assert!(get_with_raw_response(&oversized).await.is_err());
    }
}
