//! The server's Prometheus metrics and their text encoding.
//!
//! Metric names follow `arustio_<crate>_<thing>_<unit>`. Labels have low cardinality (method, error
//! kind, tier, transport, state, mount ID) and never contain a path. `cargo xtask docs` generates
//! `docs/reference/metrics.md` from the names, labels and help texts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::ErrorKind;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::status::CertificateWatch;

/// The labels of a metric, as name and value pairs.
pub type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The metrics registry of one server. Clones share the same metrics.
#[derive(Clone, derive_more::Debug)]
#[debug("Metrics {{ .. }}")]
pub struct Metrics {
    registry: Arc<Mutex<Registry>>,
    requests: Family<Labels<2>, Counter>,
    latency: Family<Labels<1>, Histogram>,
    audit_dropped: Counter,
}

impl Metrics {
    /// Creates a registry with all counters at zero.
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let requests = Family::default();
        // Histogram buckets range from 50 µs to 26 s.
        let latency: Family<Labels<1>, _> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(5e-5, 2.0, 20)));
        registry.register(
            "arustio_server_requests",
            "Requests handled, by method and error kind (kind is ok for a successful request)",
            requests.clone(),
        );
        registry.register_with_unit(
            "arustio_server_request",
            "Request latency by method, measured to the response or to the start of a response \
             stream",
            Unit::Seconds,
            latency.clone(),
        );
        let audit_dropped = Counter::default();
        registry.register(
            "arustio_server_audit_dropped_records",
            "Audit records that were lost, because of a flood of denials or a slow or full disk",
            audit_dropped.clone(),
        );
        Self {
            registry: Arc::new(Mutex::new(registry)),
            audit_dropped,
            requests,
            latency,
        }
    }

    /// Counts a completed request and records its latency. `error_kind` is `None` on success.
    pub fn record_request(
        &self,
        method: &'static str,
        error_kind: Option<ErrorKind>,
        elapsed: Duration,
    ) {
        self.count_request(method, error_kind);
        let latency = self.latency.get_or_create(&[("method", method)]);
        latency.observe(elapsed.as_secs_f64());
    }

    /// Counts a completed request without recording its latency. Use this when the duration is not
    /// meaningful, as for a long-lived stream.
    pub fn count_request(&self, method: &'static str, error_kind: Option<ErrorKind>) {
        let kind = error_kind.map_or("ok", ErrorKind::name);
        let labels = [("method", method), ("kind", kind)];
        self.requests.get_or_create(&labels).inc();
    }

    /// Returns the counter of lost audit records.
    pub fn audit_dropped(&self) -> Counter {
        self.audit_dropped.clone()
    }

    /// Exports the samples that `read` returns, which is called on every scrape.
    pub fn register_collector(&self, read: impl Fn() -> Vec<MetricSample> + Send + Sync + 'static) {
        let collector = Box::new(CallbackCollector(Box::new(read)));
        self.registry.lock().register_collector(collector);
    }

    /// Exports when each certificate in `certificates` expires.
    pub fn watch_certificates(&self, certificates: CertificateWatch) {
        self.register_collector(move || {
            let expiries = certificates.expiry_seconds().into_iter();
            let values = expiries.map(|(role, seconds)| (Some([("role", role)]), seconds));
            vec![MetricSample {
                name: "arustio_server_certificate_expiry_timestamp_seconds",
                help: "Unix time at which the first certificate in a role's chain expires; those \
                       that the cluster issues last at least a day and are renewed hourly",
                kind: MetricType::Gauge,
                values: values.collect(),
            }]
        });
    }

    /// Calls `register` with the registry, to which a service adds its own metrics.
    pub fn register<T>(&self, register: impl FnOnce(&mut Registry) -> T) -> T {
        register(&mut self.registry.lock())
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub fn text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry.lock())?;
        Ok(text)
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

/// The current values of a metric that is maintained outside this registry.
#[derive(Debug)]
pub struct MetricSample {
    /// The metric's name. That of a counter has no `_total` suffix.
    pub name: &'static str,
    /// The help text, without a final period.
    pub help: &'static str,
    /// Whether the metric is a counter or a gauge.
    pub kind: MetricType,
    /// The current values.
    pub values: LabeledValues,
}

/// A metric's values: one per label value, or a single unlabeled one.
pub type LabeledValues = Vec<(Option<Labels<1>>, u64)>;

/// A collector that invokes a callback on every scrape.
#[derive(derive_more::Debug)]
#[debug("CallbackCollector")]
struct CallbackCollector(Box<dyn Fn() -> Vec<MetricSample> + Send + Sync>);

impl Collector for CallbackCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for MetricSample {
            name,
            help,
            kind,
            values,
        } in (self.0)()
        {
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in &values {
                match labels {
                    Some(labels) => encode_value(&mut metric.encode_family(labels)?, kind, *value)?,
                    None => encode_value(&mut metric, kind, *value)?,
                }
            }
        }
        Ok(())
    }
}

/// Encodes the `value` of a counter or a gauge.
pub fn encode_value(metric: &mut MetricEncoder<'_>, kind: MetricType, value: u64) -> fmt::Result {
    match kind {
        MetricType::Counter => metric.encode_counter::<NoLabelSet, _, u64>(&value, None),
        _ => metric.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX)),
    }
}
