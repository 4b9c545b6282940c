//! The S3 port: accepts connections, and serves HTTP/1.1 on each.
//!
//! A connection is anonymous until one of its requests has a valid signature, so peers without a key
//! displace only each other. Plaintext is served only to loopback. A panic ends at most its own
//! connection, which has one request at a time.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::runtime::panics::contain_panics;
use arustio_s3::{Endpoint, S3Peer};
use arustio_service::net::accept::{Accepted, accept};
use arustio_service::net::connection_limit::{ConnectionLimiter, ConnectionSlot};
use arustio_service::net::listen::canonical_peer;
use arustio_transport::net;
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::{copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::observer::RequestObserver;
use super::stall::StallLimit;
use crate::config::S3Config;

/// Maximum size of a connection's buffer in each direction, and so of a request's headers.
const MAX_BUFFER_BYTES: usize = 64 << 10;
/// How long the rest of a rejected request is discarded. Closing a socket with unread data resets
/// the connection, and a client that is still sending would never see the error response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

const PLAINTEXT_ERROR: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error>\
    <Code>AccessDenied</Code><Message>This endpoint requires TLS from other hosts. Use an https:// \
    URL, with the CA bundle from: arustio s3 credentials</Message></Error>";

/// What all connections of the port share.
pub(super) struct Listener {
    pub(super) endpoint: Endpoint,
    pub(super) observer: Arc<RequestObserver>,
    pub(super) tls: Option<Arc<rustls::ServerConfig>>,
    /// Whether other hosts may use plaintext, as with `--insecure`.
    pub(super) allows_plaintext: bool,
    pub(super) config: S3Config,
    pub(super) shutdown_grace: Duration,
}

/// Serves until `stop` is canceled. Requests in flight then get the grace period to finish.
pub(super) async fn serve(socket: TcpListener, listener: Listener, stop: CancellationToken) {
    let listener = Arc::new(listener);
    let mut limiter = ConnectionLimiter::new("s3", listener.config.connections);
    let mut connections = JoinSet::new();
    while let Some(accepted) = stop.run_until_cancelled(socket.accept()).await {
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, address)) => {
                let address = canonical_peer(address);
                if let Some(slot) = limiter.admit(Some(address.ip())).await {
                    limiter.limit_unsent_data(&stream);
                    let listener = Arc::clone(&listener);
                    let connection = listener.run(stream, address, slot, stop.child_token());
                    connections.spawn(contain_panics(connection));
                }
            }
            Err(error) => limiter.back_off(&error).await,
        }
    }
    drop(socket);
    limiter.anonymous.close_all();
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(listener.shutdown_grace, drained).await.is_err() {
        let count = connections.len();
        tracing::warn!("aborting {count} S3 requests that did not finish within the grace period");
    }
    connections.shutdown().await;
    let cleanup = listener.endpoint.close();
    if timeout(listener.shutdown_grace, cleanup).await.is_err() {
        tracing::warn!("the uploads of aborted S3 requests are left to expire");
    }
}

impl Listener {
    async fn run(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        slot: ConnectionSlot,
        stop: CancellationToken,
    ) {
        let _open = OpenConnection::new(&self.observer.metrics.connections);
        let authentication = Arc::clone(&slot.authentication);
        let peer = S3Peer {
            address,
            is_encrypted: false,
            on_authenticated: Arc::new(move |user, class| {
                authentication.complete_as(user, class);
            }),
        };
        let connection = self.serve_connection(stream, peer, stop);
        // Any host can cause this error, so a higher level would let it flood the log.
        if let Some(Err(error)) = slot.close.run_until_cancelled(connection).await {
            tracing::debug!(%address, "an S3 connection failed: {error}");
        }
    }

    async fn serve_connection(
        &self,
        stream: TcpStream,
        mut peer: S3Peer,
        stop: CancellationToken,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;
        net::use_cubic_on_loopback(&stream);
        let stream = accept(stream, self.tls.clone()).await?;
        peer.is_encrypted = matches!(stream, Accepted::Tls(_));
        let is_allowed = self.allows_plaintext
            || peer.is_encrypted
            || peer.address.ip().to_canonical().is_loopback();
        let mut stream = StallLimit::new(stream, self.config.stall_timeout);
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(self.config.idle_timeout)
            .max_buf_size(MAX_BUFFER_BYTES);
        let io = TokioIo::new(&mut stream);
        let served = if is_allowed {
            let service = service_fn(|request| {
                let endpoint = self.endpoint.clone();
                let peer = peer.clone();
                async move { Ok::<_, Infallible>(endpoint.handle(request, peer).await) }
            });
            let mut connection = pin!(http.serve_connection(io, service));
            match stop.run_until_cancelled(connection.as_mut()).await {
                Some(served) => served,
                None => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        } else {
            self.observer.record_plaintext(peer.address);
            let response = Response::builder()
                .status(StatusCode::FORBIDDEN)
                .header(CONTENT_TYPE, "application/xml");
            let response = response.body(PLAINTEXT_ERROR.to_owned());
            let response = response.map_err(io::Error::other)?;
            let service = service_fn(|_| std::future::ready(Ok::<_, Infallible>(response.clone())));
            http.keep_alive(false).serve_connection(io, service).await
        };
        served.map_err(io::Error::other)?;
        let mut discarded = sink();
        let linger = timeout(LINGER_TIMEOUT, copy(&mut stream, &mut discarded));
        stop.run_until_cancelled(linger).await;
        Ok(())
    }
}

/// Counts a connection in a gauge until it is dropped.
struct OpenConnection<'a>(&'a Gauge);

impl<'a> OpenConnection<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use arustio_client_core::runtime::panics::is_panic_contained;
    use arustio_s3::{AccountCache, Settings};
    use arustio_service::auth::audit::Audit;
    use arustio_service::metrics::Metrics;
    use arustio_types::{SystemClock, WallClock as _};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::s3::metrics::S3Metrics;

    static CONTAINED_PANICS: AtomicUsize = AtomicUsize::new(0);

    fn bug() -> ! {
        CONTAINED_PANICS.fetch_add(is_panic_contained().into(), Ordering::SeqCst);
        panic!("a bug");
    }

    #[tokio::test]
    async fn a_panic_fails_only_its_request() {
        let accounts = AccountCache::new(
            1,
            Box::new(|_| bug()),
            Box::new(|_, _| bug()),
            Box::new(|_| bug()),
        );
        let observer = Arc::new(RequestObserver {
            audit: Audit::default(),
            metrics: Metrics::new().register(S3Metrics::register),
        });
        let listener = Listener {
            endpoint: Endpoint::new(
                Arc::new(accounts),
                Arc::<RequestObserver>::clone(&observer),
                Settings::default(),
            ),
            observer,
            tls: None,
            allows_plaintext: true,
            config: S3Config::default(),
            shutdown_grace: Duration::ZERO,
        };
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(serve(socket, listener, CancellationToken::new()));
        let get = async |query: &str| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!("GET /?{query} HTTP/1.1\r\nhost: localhost\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
        };
        let now = chrono::DateTime::from_timestamp_millis(SystemClock.now().millis());
        let day = now.unwrap().format("%Y%m%d");
        let signed = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Date={day}T000000Z&X-Amz-Expires=604800&\
             X-Amz-Credential={0:020}/{day}/us-east-1/s3/aws4_request&X-Amz-SignedHeaders=host&\
             X-Amz-Signature={0:064}",
            0
        );
        let response = get(&signed).await;
        assert!(response.starts_with("HTTP/1.1 500"), "{response}");
        // A panic outside an S3 operation closes the connection.
        assert_eq!(
            get("Action=AssumeRoleWithWebIdentity&WebIdentityToken=a").await,
            ""
        );
        assert!(get("").await.starts_with("HTTP/1.1 403"));
        assert_eq!(CONTAINED_PANICS.load(Ordering::SeqCst), 2);
    }
}
