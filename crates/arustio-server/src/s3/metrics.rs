//! The metrics of the S3 endpoint.

use arustio_s3::RequestRecord;
use arustio_service::metrics::Labels;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

/// The counters of one S3 endpoint. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct S3Metrics {
    requests: Family<RequestLabels, Counter>,
    latency: Family<Labels<1>, Histogram>,
    received: Counter,
    sent: Counter,
    hits: Counter,
    misses: Counter,
    pub(crate) connections: Gauge,
    pub(crate) key_lookups: Counter,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    operation: &'static str,
    status: u16,
}

impl S3Metrics {
    /// Exports the metrics of an S3 endpoint, and returns them.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let [bytes, reads] = [(); 2].map(|()| Family::<Labels<1>, Counter>::default());
        let s3 = Self {
            requests: Family::default(),
            // The buckets range from 100 µs to 52 s.
            latency: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(1e-4, 2.0, 20))
            }),
            received: bytes.get_or_create_owned(&[("direction", "in")]),
            sent: bytes.get_or_create_owned(&[("direction", "out")]),
            hits: reads.get_or_create_owned(&[("cache", "hit")]),
            misses: reads.get_or_create_owned(&[("cache", "miss")]),
            connections: Gauge::default(),
            key_lookups: Counter::default(),
        };
        // A family without any series is not exported.
        let operation = "GetObject";
        let status = 200;
        drop(
            s3.requests
                .get_or_create(&RequestLabels { operation, status }),
        );
        drop(s3.latency.get_or_create(&[("operation", operation)]));
        registry.register(
            "arustio_s3_requests",
            "Requests to the S3 endpoint, by operation and HTTP status",
            s3.requests.clone(),
        );
        registry.register_with_unit(
            "arustio_s3_request",
            "Duration of S3 requests by operation, measured to the end of the response body",
            Unit::Seconds,
            s3.latency.clone(),
        );
        registry.register_with_unit(
            "arustio_s3_body",
            "Bytes of S3 request bodies (direction in) and response bodies (direction out)",
            Unit::Bytes,
            bytes,
        );
        registry.register(
            "arustio_s3_reads",
            "Object reads through the S3 endpoint, by whether they were a cache hit or a miss",
            reads,
        );
        registry.register(
            "arustio_s3_connections",
            "Open connections to the S3 endpoint",
            s3.connections.clone(),
        );
        registry.register(
            "arustio_s3_key_lookups",
            "Requests for S3 keys that the endpoint sent to the metadata service",
            s3.key_lookups.clone(),
        );
        s3
    }

    /// Counts a completed request.
    pub(crate) fn record(&self, record: &RequestRecord) {
        let operation = record.operation;
        let status = record.status;
        let labels = RequestLabels { operation, status };
        self.requests.get_or_create(&labels).inc();
        let latency = self.latency.get_or_create(&[("operation", operation)]);
        latency.observe(record.duration.as_secs_f64());
        self.received.inc_by(record.bytes_received);
        self.sent.inc_by(record.bytes_sent);
        if let Some(is_hit) = record.cache_hit {
            if is_hit { &self.hits } else { &self.misses }.inc();
        }
    }
}
