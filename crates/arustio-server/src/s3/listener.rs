//! The S3 port: accepts connections, and serves HTTP/1.1 on each.
//!
//! A connection is anonymous until one of its requests has a valid signature, so peers without a key
//! displace only each other. Plaintext is served only to loopback.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arustio_s3::{Endpoint, S3Peer};
use arustio_service::net::accept::{Accepted, accept};
use arustio_service::net::connection_limit::{ConnectionLimiter, ConnectionSlot};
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
                if let Some(slot) = limiter.admit(Some(address.ip())).await {
                    let listener = Arc::clone(&listener);
                    connections.spawn(listener.run(stream, address, slot, stop.child_token()));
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
            on_authenticated: Arc::new(move || authentication.complete()),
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
        peer: S3Peer,
        stop: CancellationToken,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;
        net::use_cubic_on_loopback(&stream);
        let stream = accept(stream, self.tls.clone()).await?;
        let is_allowed = self.allows_plaintext
            || matches!(stream, Accepted::Tls(_))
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
