//! HTTP endpoints for health, readiness, metrics and version.
//!
//! `/healthz` succeeds while the process is running, and `/readyz` while it accepts requests.
//! `/metrics` uses the OpenMetrics text format, and `/version` returns one JSON object.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_meta::store::MetadataStore as _;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::lifecycle::deferred::Deferred;
use crate::metadata::node::{MetadataNode, describe_missing_leader};
use crate::metrics::Metrics;
use crate::net::connection_limit::{ConnectionLimiter, LimitedListener};

const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Maximum number of open HTTP connections. This is more than monitoring systems need.
const MAX_CONNECTIONS: usize = 256;

/// The state that the HTTP handlers report on.
#[derive(Debug, Clone)]
pub(crate) struct HttpState {
    pub(crate) metrics: Metrics,
    pub(crate) readiness: Arc<Readiness>,
}

/// Tracks whether the server accepts requests and, if not, what it is waiting for.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    /// Set when startup has completed, and cleared when shutdown begins.
    pub(crate) serving: AtomicBool,
    /// The metadata node, or `None` on a block-only server.
    pub(crate) metadata: Option<Arc<Deferred<MetadataNode>>>,
}

impl Readiness {
    fn not_ready_reason(&self) -> Option<String> {
        if let Some(deferred) = &self.metadata {
            let Some(node) = deferred.get() else {
                return Some(deferred.waiting_for());
            };
            if node.store.status().leader.is_none() {
                return Some(describe_missing_leader(&node.store, &node.transport));
            }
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
        .with_state(state);
    let limited_listener = LimitedListener {
        listener,
        limiter: ConnectionLimiter::with_eviction("http", MAX_CONNECTIONS),
    };
    let served =
        axum::serve(limited_listener, routes).with_graceful_shutdown(stop.cancelled_owned());
    if let Err(error) = served.await {
        tracing::warn!("the HTTP server for health and metrics failed: {error}");
    }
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
