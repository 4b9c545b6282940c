//! Serves the metrics of a FUSE mount over HTTP.
//!
//! The port is not authenticated, so no metric contains a path or a user, and the connections are
//! bounded in number, memory and time.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{Client, FsError};
use arustio_client_core::telemetry::slow_log::{SlowLog, WAIT_CAUSES, WaitTotals};
use arustio_fuse::MountMonitor;
use arustio_types::ErrorKind;
use arustio_types::client_usage::{
    ClientUsage, StoreUsage, UFS_LATENCY_BOUNDS_MILLIS, UFS_OPERATIONS,
};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// The maximum number of open connections. It preserves the descriptors that the mount needs for
/// files. Another connection replaces the oldest, so that idle ones cannot block a scrape.
const MAX_CONNECTIONS: usize = 32;
/// The time that a connection has for its only request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a connection's read buffer, and so of a request's headers.
const MAX_BUFFER_BYTES: usize = 16 << 10;
/// The delay after `accept` has failed, usually for lack of descriptors.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The sources of a mount's metrics.
#[derive(Debug, Clone)]
pub(super) struct MountMetrics {
    pub(super) client: Client,
    pub(super) mount: MountMonitor,
    pub(super) slow_log: SlowLog,
}

/// Binds the metrics port. `address` is `HOST:PORT`.
pub(super) async fn listen(address: &str) -> Result<TcpListener, FsError> {
    TcpListener::bind(address).await.map_err(|error| {
        let message = format!(
            "{error}; pass a free port of this machine to --metrics-address, as in 127.0.0.1:7415"
        );
        let error = FsError::new(ErrorKind::InvalidArgument, message);
        error.at_text(address).during("serve metrics at")
    })
}

/// Serves `/metrics` on `listener`. Without one, waits until a replaced mount has released `address`.
pub(super) async fn serve_when_free(
    mut listener: Option<TcpListener>,
    address: String,
    metrics: MountMetrics,
) {
    loop {
        if let Some(listener) = listener {
            return serve(listener, metrics).await;
        }
        sleep(ACCEPT_BACKOFF).await;
        listener = TcpListener::bind(&address).await.ok();
    }
}

/// Serves `/metrics` until the future is dropped, which also closes all connections.
async fn serve(listener: TcpListener, metrics: MountMetrics) {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(metrics));
    let registry = Arc::new(registry);
    let mut connections = JoinSet::new();
    let mut oldest_first = VecDeque::<AbortHandle>::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                while connections.try_join_next().is_some() {}
                oldest_first.retain(|task| !task.is_finished());
                if oldest_first.len() >= MAX_CONNECTIONS
                    && let Some(oldest) = oldest_first.pop_front()
                {
                    oldest.abort();
                    connections.join_next().await;
                }
                let connection = serve_connection(stream, Arc::clone(&registry));
                oldest_first.push_back(connections.spawn(connection));
            }
            Err(error) => {
                tracing::debug!("cannot accept a connection for metrics: {error}");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn serve_connection(stream: TcpStream, registry: Arc<Registry>) {
    let service = service_fn(|request| {
        let response = respond(request.uri().path(), &registry);
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    if let Ok(Err(error)) = timeout(CONNECTION_TIMEOUT, connection).await {
        tracing::debug!("a connection for metrics failed: {error}");
    }
}

fn respond(path: &str, registry: &Registry) -> Response<String> {
    let mut response = Response::new(String::new());
    if path != "/metrics" {
        *response.status_mut() = StatusCode::NOT_FOUND;
    } else if encode(response.body_mut(), registry).is_ok() {
        let content_type = HeaderValue::from_static(METRICS_TYPE);
        response.headers_mut().insert(CONTENT_TYPE, content_type);
    } else {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    }
    response
}

impl Collector for MountMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let usage = self.client.traffic();
        let mount = self.mount.stats();
        encode_traffic(&mut encoder, &usage, &mount.calls)?;
        encode_waits(&mut encoder, &self.slow_log.waits())?;
        for (name, help, value) in [
            (
                "arustio_fuse_written_bytes",
                "Bytes that applications have written",
                mount.written_bytes,
            ),
            (
                "arustio_fuse_slow_operations",
                "Operations that reached the threshold of the slow log",
                self.slow_log.count(),
            ),
            (
                "arustio_fuse_metadata_retries",
                "Metadata requests that were retried",
                self.client.metadata_retries(),
            ),
        ] {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            metric.encode_counter::<NoLabelSet, _, u64>(&value, None)?;
        }
        for (name, help, value) in [
            (
                "arustio_fuse_open_files",
                "Open file handles",
                mount.open_files,
            ),
            (
                "arustio_fuse_written_files",
                "Files that are open for writing or have a staging file",
                mount.written_files,
            ),
            (
                "arustio_fuse_cache_used_bytes",
                "Space that the mount uses in its cache directory",
                mount.cache_used_bytes,
            ),
            (
                "arustio_fuse_cache_capacity_bytes",
                "Space that the mount may use in its cache directory",
                mount.cache_capacity_bytes,
            ),
        ] {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            metric.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX))?;
        }
        Ok(())
    }
}

/// Returns the number of bytes that were read from each source.
pub(super) fn read_bytes_by_source(usage: &ClientUsage) -> Vec<(&'static str, u64)> {
    vec![
        ("local", usage.local_bytes),
        ("nodes", usage.cache_bytes),
        ("store", usage.store_bytes),
    ]
}

fn encode_waits(encoder: &mut DescriptorEncoder<'_>, waits: &WaitTotals) -> fmt::Result {
    let name = "arustio_fuse_wait_seconds";
    let help = "Time that calls have waited, by cause";
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (cause, seconds) in WAIT_CAUSES.into_iter().zip(waits.seconds) {
        let labels = [("cause", cause)];
        let mut series = metric.encode_family(&labels)?;
        series.encode_counter::<NoLabelSet, _, u64>(&seconds, None)?;
    }
    let name = "arustio_fuse_idle_seconds";
    let help = "Time in which no call was waiting";
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    metric.encode_counter::<NoLabelSet, _, u64>(&waits.idle.as_secs_f64(), None)?;
    let name = "arustio_fuse_longest_call_seconds";
    let help = "Time that the oldest unfinished call has waited";
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    let longest = waits.longest_call.as_ref();
    metric.encode_gauge(&longest.map_or(0.0, |call| call.duration.as_secs_f64()))
}

fn encode_traffic(
    encoder: &mut DescriptorEncoder<'_>,
    usage: &ClientUsage,
    calls: &[(&'static str, u64)],
) -> fmt::Result {
    let by_operation = |value: fn(&StoreUsage) -> u64| {
        let operations = UFS_OPERATIONS.into_iter().zip(&usage.ufs);
        let values = operations.map(|(name, counters)| (name, value(counters)));
        ("operation", values.collect::<Vec<_>>())
    };
    for (name, help, (label, values)) in [
        (
            "arustio_fuse_calls",
            "Calls that the kernel has sent to the mount",
            ("operation", calls.to_vec()),
        ),
        (
            "arustio_fuse_read_bytes",
            "Bytes read, by source",
            ("source", read_bytes_by_source(usage)),
        ),
        (
            "arustio_fuse_ufs_requests",
            "Store requests, including retries",
            by_operation(|it| it.requests),
        ),
        (
            "arustio_fuse_ufs_errors",
            "Store requests that failed",
            by_operation(|it| it.errors),
        ),
        (
            "arustio_fuse_ufs_bytes",
            "Bytes sent to and received from stores",
            by_operation(|it| it.bytes_in.saturating_add(it.bytes_out)),
        ),
    ] {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (label_value, value) in values {
            let labels = [(label, label_value)];
            let mut series = metric.encode_family(&labels)?;
            series.encode_counter::<NoLabelSet, _, u64>(&value, None)?;
        }
    }
    let name = "arustio_fuse_ufs_request_seconds";
    let help = "Store request latency";
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    let bounds = UFS_LATENCY_BOUNDS_MILLIS.map(|millis| millis as f64 / 1e3);
    let bounds = bounds.into_iter().chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(usage.ufs_latency).collect();
    let sum = usage.ufs_latency_micros as f64 / 1e6;
    let count = usage.ufs_latency.iter().sum();
    metric.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}
