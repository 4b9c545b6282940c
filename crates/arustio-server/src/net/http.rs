//! HTTP endpoints for health, readiness, metrics and version, and the route to the web console.
//!
//! `/healthz` succeeds while the process is running, and `/readyz` while it accepts requests.
//! `/metrics` uses the OpenMetrics text format, and `/version` returns one JSON object.
//!
//! The port serves both plaintext and, if the server has a console, TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_console::Transport;
use arustio_meta_service::MetadataService;
use arustio_service::metrics::Metrics;
use arustio_service::net::accept::{Accepted, accept};
use arustio_service::net::connection_limit::{ConnectionLimiter, ConnectionSlot};
use arustio_service::net::listen::canonical_peer;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::Layer as _;

use crate::console::service::ConsoleService;

const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Maximum number of open HTTP connections. This is more than monitoring systems need.
const MAX_CONNECTIONS: usize = 256;
/// Time that a new or idle connection has to send the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a connection's read buffer, and so of a request's headers.
const MAX_BUFFER_BYTES: usize = 16 << 10;

/// The state that the HTTP handlers report on.
#[derive(Debug, Clone)]
pub(crate) struct HttpState {
    pub(crate) metrics: Metrics,
    pub(crate) readiness: Arc<Readiness>,
    /// The web console, which is unset during startup and on a server that has none.
    pub(crate) console: Arc<OnceLock<Arc<ConsoleService>>>,
}

/// Tracks whether the server accepts requests and, if not, what it is waiting for.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    /// Set when startup has completed, and cleared when shutdown begins.
    pub(crate) serving: AtomicBool,
    /// The metadata service, which is unset on a block-only server and until the server has joined.
    pub(crate) metadata: OnceLock<Arc<MetadataService>>,
}

impl Readiness {
    fn not_ready_reason(&self) -> Option<String> {
        if let Some(reason) = self
            .metadata
            .get()
            .and_then(|service| service.not_ready_reason())
        {
            return Some(reason);
        }
        let serving = self.serving.load(Ordering::Acquire);
        (!serving).then(|| "startup or shutdown to complete".to_owned())
    }
}

/// Serves the HTTP endpoints until `stop` is canceled.
pub(crate) async fn serve(listener: TcpListener, state: HttpState, stop: CancellationToken) {
    let routes = Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .route("/version", get(version))
        .route("/", any(console))
        .route("/console", any(console))
        .route("/console/", any(console))
        .route("/console/{*rest}", any(console))
        .with_state(state.clone());
    let mut limiter = ConnectionLimiter::new("http", MAX_CONNECTIONS);
    let mut connections = JoinSet::new();
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, peer)) => {
                let peer = canonical_peer(peer);
                if let Some(slot) = limiter.admit(Some(peer.ip())).await {
                    let tls = state.console.get().map(|console| console.tls_config());
                    let connection = serve_connection(stream, peer, tls, routes.clone());
                    connections.spawn(run_connection(slot, connection));
                }
            }
            Err(error) => limiter.back_off(&error).await,
        }
    }
    connections.shutdown().await;
}

/// Runs `connection` until it ends or loses its slot.
async fn run_connection(slot: ConnectionSlot, connection: impl Future<Output = io::Result<()>>) {
    if let Some(Err(error)) = slot.close.run_until_cancelled(connection).await {
        tracing::debug!("an HTTP connection failed: {error}");
    }
}

/// Serves HTTP/1 only. With HTTP/2, a peer could make the server buffer hundreds of responses on
/// each connection.
async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    tls: Option<Arc<rustls::ServerConfig>>,
    routes: Router,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let stream = accept(stream, tls).await?;
    let transport = match stream {
        Accepted::Tls(_) => Transport::Tls,
        Accepted::Plain(_) if peer.ip().to_canonical().is_loopback() => Transport::Loopback,
        Accepted::Plain(_) => Transport::Plaintext,
    };
    let service = TowerToHyperService::new(Extension(transport).layer(routes));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    connection.await.map_err(io::Error::other)
}

async fn console(
    State(state): State<HttpState>,
    Extension(transport): Extension<Transport>,
    request: Request,
) -> Response {
    let Some(service) = state.console.get() else {
        let text = "this server has no console: it is starting, has no metadata role, or has \
                    console.enabled turned off\n";
        return (StatusCode::NOT_FOUND, text).into_response();
    };
    let (head, _) = request.into_parts();
    service.handle(&head, transport).await.map(Body::from)
}

async fn ready(State(state): State<HttpState>) -> Response {
    let Some(reason) = state.readiness.not_ready_reason() else {
        return "ready\n".into_response();
    };
    let text = format!("not ready: waiting for {reason}\n");
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}

async fn metrics(State(state): State<HttpState>) -> Response {
    match state.metrics.text() {
        Ok(text) => ([(CONTENT_TYPE, METRICS_TYPE)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn version() -> Response {
    let text = format!(
        "{{\"name\":\"arustio-server\",\"version\":\"{}\"}}\n",
        env!("CARGO_PKG_VERSION")
    );
    ([(CONTENT_TYPE, "application/json")], text).into_response()
}
