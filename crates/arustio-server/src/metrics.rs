//! The server's Prometheus metrics and their text encoding.
//!
//! Metric names follow `arustio_<crate>_<thing>_<unit>`. Labels have low cardinality (method, error
//! kind, tier, transport, state, mount ID) and never contain a path. `cargo xtask docs` generates
//! `docs/reference/metrics.md` from the names, labels and help texts.

mod certificates;
mod clients;
mod cluster;
mod quotas;
mod s3;
mod traffic;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_block::{BlockStore, FillCoordinator, QuotaStore, Tier, TierMetrics, TierUsage};
use arustio_meta::store::{RaftRole, StoreStatus};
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
use tokio::sync::watch;

use self::clients::ClientMetrics;
pub(crate) use self::cluster::ClusterGauges;
pub(crate) use self::s3::S3Metrics;
use self::traffic::BlockTraffic;
pub(crate) use self::traffic::{FrameTransport, OpenConnection, TrafficMetrics};
use crate::block::resources::SharedBytes;
use crate::metadata::liveness::{Liveness, NodeStates};

/// The labels of a metric, as name and value pairs.
type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The metrics registry of one server. Clones share the same metrics.
#[derive(Clone)]
pub struct Metrics {
    registry: Arc<Mutex<Registry>>,
    requests: Family<Labels<2>, Counter>,
    latency: Family<Labels<1>, Histogram>,
    audit_dropped: Counter,
    traffic: BlockTraffic,
    clients: ClientMetrics,
    cluster: Arc<Mutex<Option<ClusterGauges>>>,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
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
        let traffic = BlockTraffic::register(&mut registry);
        let clients = ClientMetrics::register(&mut registry);
        Self {
            registry: Arc::new(Mutex::new(registry)),
            audit_dropped,
            traffic,
            clients,
            cluster: Arc::default(),
            requests,
            latency,
        }
    }

    /// Counts a completed request and records its latency. `error_kind` is `None` on success.
    pub(crate) fn record_request(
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
    pub(crate) fn count_request(&self, method: &'static str, error_kind: Option<ErrorKind>) {
        let kind = error_kind.map_or("ok", ErrorKind::name);
        let labels = [("method", method), ("kind", kind)];
        self.requests.get_or_create(&labels).inc();
    }

    /// Returns the counter of lost audit records.
    pub(crate) fn audit_dropped(&self) -> Counter {
        self.audit_dropped.clone()
    }

    /// Returns the block traffic counters for one transport.
    pub(crate) fn traffic(&self, transport: FrameTransport) -> TrafficMetrics {
        self.traffic.for_transport(transport)
    }

    /// Returns the usage counters that clients report.
    pub(crate) fn clients(&self) -> &ClientMetrics {
        &self.clients
    }

    /// Stores the leader's latest observation of the cluster, or `None` if there is none.
    pub(crate) fn set_cluster(&self, gauges: Option<ClusterGauges>) {
        *self.cluster.lock() = gauges;
    }

    /// Exports the cluster's health and the other values of [`set_cluster`](Self::set_cluster).
    pub(crate) fn watch_cluster(&self, status: watch::Receiver<StoreStatus>) {
        let gauges = Arc::clone(&self.cluster);
        self.register_collector(move || cluster::samples(*gauges.lock(), *status.borrow()));
    }

    /// Exports a gauge with the total size of the cached blocks for which local clients hold file
    /// descriptors.
    pub(crate) fn watch_shared_blocks(&self, lending: SharedBytes) {
        self.register_collector(move || {
            vec![MetricSample {
                name: "arustio_server_block_lent_bytes",
                help: "Size of the blocks that local clients currently hold file descriptors \
                       for, by tier; these blocks cannot be evicted",
                kind: MetricType::Gauge,
                values: by_tier(lending.by_tier()),
            }]
        });
    }

    /// Exports the number of block nodes by state. The values are 0 unless this server is the
    /// leader.
    pub(crate) fn watch_nodes(
        &self,
        liveness: Arc<Liveness>,
        status: watch::Receiver<StoreStatus>,
    ) {
        self.register_collector(move || {
            let status = *status.borrow();
            let states = if status.role == RaftRole::Leader {
                liveness.states(status.term)
            } else {
                NodeStates::default()
            };
            let counts = [
                ("registered", states.registered),
                ("live", states.live),
                ("draining", states.draining),
            ];
            let value = |(state, count)| (Some([("state", state)]), count as u64);
            vec![MetricSample {
                name: "arustio_server_nodes",
                help: "Block nodes by state (registered, live or draining); reported by the \
                       leader, and 0 on other metadata servers",
                kind: MetricType::Gauge,
                values: counts.map(value).into(),
            }]
        });
    }

    /// Exports the counters and usage of each tier of a block store.
    pub(crate) fn watch_blocks(&self, store: Arc<dyn BlockStore>) {
        self.register_collector(move || {
            let (tier_metrics, usage) = (store.metrics(), store.usage());
            let names = tier_metrics
                .first()
                .into_iter()
                .flat_map(|tier| tier.values());
            let counters = names.enumerate().map(|(index, (name, help, _))| {
                let value = |tier: &TierMetrics| Some((tier.tier, tier.values().nth(index)?.2));
                MetricSample {
                    name: name.trim_end_matches("_total"),
                    help: help.trim().trim_end_matches('.'),
                    kind: MetricType::Counter,
                    values: by_tier(tier_metrics.iter().filter_map(value)),
                }
            });
            let gauges = TIER_GAUGES.iter().map(|(name, help, value)| MetricSample {
                name,
                help,
                kind: MetricType::Gauge,
                values: by_tier(usage.iter().map(|tier| (tier.tier, value(tier)))),
            });
            counters.chain(gauges).collect()
        });
    }

    /// Exports the quota and the cached bytes of each mount that has a quota.
    pub(crate) fn watch_quotas(&self, store: Arc<QuotaStore>) {
        let collector = Box::new(quotas::QuotaCollector(store));
        self.registry.lock().register_collector(collector);
    }

    /// Exports the counters for fill leases (rights to fetch a missing range from the store into
    /// the cache).
    pub(crate) fn watch_fills(&self, fills: Arc<FillCoordinator>) {
        self.register_collector(move || {
            let counters = fills
                .metrics()
                .values()
                .map(|(name, help, value)| MetricSample {
                    name: name.trim_end_matches("_total"),
                    help,
                    kind: MetricType::Counter,
                    values: vec![(None, value)],
                });
            counters.into()
        });
    }

    /// Exports this metadata server's Raft role and term.
    pub(crate) fn watch_metadata(&self, status: watch::Receiver<StoreStatus>) {
        self.register_collector(move || {
            let status = *status.borrow();
            let is_leader = u64::from(status.role == RaftRole::Leader);
            let gauge = |name, help, value| MetricSample {
                name,
                help,
                kind: MetricType::Gauge,
                values: vec![(None, value)],
            };
            vec![
                gauge(
                    "arustio_meta_leading",
                    "1 if this metadata server is the Raft leader, otherwise 0",
                    is_leader,
                ),
                gauge(
                    "arustio_meta_term",
                    "Current Raft term; increases with each election",
                    status.term,
                ),
            ]
        });
    }

    fn register_collector(&self, read: impl Fn() -> Vec<MetricSample> + Send + Sync + 'static) {
        let collector = Box::new(CallbackCollector(Box::new(read)));
        self.registry.lock().register_collector(collector);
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

/// A per-tier gauge: its name, its help text, and a function that extracts its value.
type TierGauge = (&'static str, &'static str, fn(&TierUsage) -> u64);

const TIER_GAUGES: [TierGauge; 6] = [
    (
        "arustio_block_capacity_bytes",
        "Capacity of the cache tier in bytes",
        |tier| tier.capacity,
    ),
    (
        "arustio_block_used_bytes",
        "Bytes currently used in the cache tier",
        |tier| tier.used,
    ),
    (
        "arustio_block_blocks",
        "Number of blocks in the cache tier",
        |tier| tier.blocks,
    ),
    (
        "arustio_block_pinned_bytes",
        "Bytes in the cache tier that readers or writers hold, and that cannot be evicted now",
        |tier| tier.pinned,
    ),
    (
        "arustio_block_protected_bytes",
        "Bytes in the cache tier that pins protect from eviction; on a node with a disk tier, only \
         that tier counts them",
        |tier| tier.protected,
    ),
    (
        "arustio_block_directories_off",
        "Cache directories that are disabled or temporarily not accepting writes",
        |tier| tier.off,
    ),
];

/// The current values of a metric that is maintained outside this registry.
struct MetricSample {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    values: LabeledValues,
}

/// A metric's values: one per label value, or a single unlabeled one.
type LabeledValues = Vec<(Option<Labels<1>>, u64)>;

fn by_tier(values: impl IntoIterator<Item = (Tier, u64)>) -> LabeledValues {
    let labeled = |(tier, value): (Tier, u64)| (Some([("tier", tier.name())]), value);
    values.into_iter().map(labeled).collect()
}

/// A collector that invokes a callback on every scrape.
struct CallbackCollector(Box<dyn Fn() -> Vec<MetricSample> + Send + Sync>);

impl fmt::Debug for CallbackCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallbackCollector")
    }
}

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

fn encode_value(metric: &mut MetricEncoder<'_>, kind: MetricType, value: u64) -> fmt::Result {
    match kind {
        MetricType::Counter => metric.encode_counter::<NoLabelSet, _, u64>(&value, None),
        _ => metric.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX)),
    }
}
