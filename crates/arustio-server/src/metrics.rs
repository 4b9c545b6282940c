//! What the daemon counts, and the text in which it is read.
//!
//! Names are `arustio_<crate>_<thing>_<unit>`; labels are bounded: methods, kinds of
//! failure, tiers, ways, states. Never a path. All of them stand in a table of
//! `docs/operations.md`, and a test compares the two.

mod clients;
mod traffic;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arustio_block::{BlockStore, FillCoordinator, Tier, TierMetrics, TierUsage};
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

use self::clients::Clients;
use self::traffic::BlockTraffic;
pub(crate) use self::traffic::{OpenConnection, Traffic, Way};
use crate::blocks::SharedBytes;
use crate::liveness::{Liveness, NodeStates};

/// The names and values of the labels of a metric.
type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The counters of one server.
#[derive(Clone)]
pub struct Metrics {
    registry: Arc<Mutex<Registry>>,
    requests: Family<Labels<2>, Counter>,
    seconds: Family<Labels<1>, Histogram>,
    traffic: BlockTraffic,
    clients: Clients,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Metrics {
    /// Counters at zero.
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let requests = Family::default();
        // From 50 µs to 26 s.
        let seconds: Family<Labels<1>, _> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(5e-5, 2.0, 20)));
        registry.register(
            "arustio_server_requests",
            "Requests by method and kind of failure; ok is none",
            requests.clone(),
        );
        registry.register_with_unit(
            "arustio_server_request",
            "Time to the answer, or to the first byte of a stream",
            Unit::Seconds,
            seconds.clone(),
        );
        let traffic = BlockTraffic::register(&mut registry);
        let clients = Clients::register(&mut registry);
        Self {
            registry: Arc::new(Mutex::new(registry)),
            traffic,
            clients,
            requests,
            seconds,
        }
    }

    /// Counts an answered request, and how long its answer took.
    pub(crate) fn request(&self, method: &'static str, failed: Option<ErrorKind>, took: Duration) {
        self.ended(method, failed);
        let seconds = self.seconds.get_or_create(&[("method", method)]);
        seconds.observe(took.as_secs_f64());
    }

    /// Counts a request that lasts as long as its sender likes: how long says nothing.
    pub(crate) fn ended(&self, method: &'static str, failed: Option<ErrorKind>) {
        let kind = failed.map_or("ok", ErrorKind::name);
        let labels = [("method", method), ("kind", kind)];
        self.requests.get_or_create(&labels).inc();
    }

    /// The counters of block bytes that go one way.
    pub(crate) fn traffic(&self, way: Way) -> Traffic {
        self.traffic.of(way)
    }

    /// What clients tell of themselves.
    pub(crate) fn clients(&self) -> &Clients {
        &self.clients
    }

    /// Shows what clients have descriptors of, too.
    pub(crate) fn watch_lending(&self, lending: SharedBytes) {
        self.watch(move || {
            vec![Reading {
                name: "arustio_server_block_lent_bytes",
                help: "Bytes of blocks whose descriptors clients have",
                kind: MetricType::Gauge,
                values: by_tier(lending.by_tier()),
            }]
        });
    }

    /// Shows which block nodes live, too, while this member leads.
    pub(crate) fn watch_nodes(
        &self,
        liveness: Arc<Liveness>,
        status: watch::Receiver<StoreStatus>,
    ) {
        self.watch(move || {
            let status = *status.borrow();
            let states = match status.role == RaftRole::Leader {
                true => liveness.states(status.term),
                false => NodeStates::default(),
            };
            let counts = [
                ("registered", states.registered),
                ("live", states.live),
                ("draining", states.draining),
            ];
            let value = |(state, count)| (Some([("state", state)]), count as u64);
            vec![Reading {
                name: "arustio_server_nodes",
                help: "Block nodes as the leader sees them; 0 on other members",
                kind: MetricType::Gauge,
                values: counts.map(value).into(),
            }]
        });
    }

    /// Shows the tiers of a block store, too.
    pub(crate) fn watch_blocks(&self, store: Arc<dyn BlockStore>) {
        self.watch(move || {
            let (counted, usage) = (store.metrics(), store.usage());
            let names = counted.first().into_iter().flat_map(|tier| tier.values());
            let counters = names.enumerate().map(|(at, (name, _))| {
                let value = |tier: &TierMetrics| Some((tier.tier, tier.values().nth(at)?.1));
                Reading {
                    name: name.trim_end_matches("_total"),
                    help: "Counted by the block cache",
                    kind: MetricType::Counter,
                    values: by_tier(counted.iter().filter_map(value)),
                }
            });
            let gauges = OF_A_TIER.iter().map(|(name, help, value)| Reading {
                name,
                help,
                kind: MetricType::Gauge,
                values: by_tier(usage.iter().map(|tier| (tier.tier, value(tier)))),
            });
            counters.chain(gauges).collect()
        });
    }

    /// Shows what became of leases, too.
    pub(crate) fn watch_fills(&self, fills: Arc<FillCoordinator>) {
        self.watch(move || {
            let counters = fills.metrics().values().map(|(name, value)| Reading {
                name: name.trim_end_matches("_total"),
                help: "Leases of clients that bring what is missing",
                kind: MetricType::Counter,
                values: vec![(None, value)],
            });
            counters.into()
        });
    }

    /// Shows the state of the metadata node, too.
    pub(crate) fn watch_metadata(&self, status: watch::Receiver<StoreStatus>) {
        self.watch(move || {
            let status = *status.borrow();
            let leads = u64::from(status.role == RaftRole::Leader);
            let gauge = |name, help, value| Reading {
                name,
                help,
                kind: MetricType::Gauge,
                values: vec![(None, value)],
            };
            vec![
                gauge("arustio_meta_leading", "1 while this member leads", leads),
                gauge("arustio_meta_term", "The current term", status.term),
            ]
        });
    }

    fn watch(&self, read: impl Fn() -> Vec<Reading> + Send + Sync + 'static) {
        let watched = Box::new(Watched(Box::new(read)));
        self.registry.lock().register_collector(watched);
    }

    /// Everything in the OpenMetrics text format.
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

/// What a gauge shows of a tier: its name, its help, its value.
type OfTier = (&'static str, &'static str, fn(&TierUsage) -> u64);

const OF_A_TIER: [OfTier; 5] = [
    (
        "arustio_block_capacity_bytes",
        "Bytes that a tier may use",
        |tier| tier.capacity,
    ),
    (
        "arustio_block_used_bytes",
        "Bytes that a tier uses",
        |tier| tier.used,
    ),
    ("arustio_block_blocks", "Blocks in a tier", |tier| {
        tier.blocks
    }),
    (
        "arustio_block_pinned_bytes",
        "Bytes that may not be evicted",
        |tier| tier.pinned,
    ),
    (
        "arustio_block_directories_off",
        "Directories that take no writes at the moment or are switched off",
        |tier| tier.off,
    ),
];

/// A metric that somebody else keeps, as it is now.
struct Reading {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    values: Values,
}

/// Each with its label, or one without.
type Values = Vec<(Option<Labels<1>>, u64)>;

fn by_tier(values: impl IntoIterator<Item = (Tier, u64)>) -> Values {
    let labelled = |(tier, value): (Tier, u64)| (Some([("tier", tier.name())]), value);
    values.into_iter().map(labelled).collect()
}

/// Reads metrics whenever somebody asks for them.
struct Watched(Box<dyn Fn() -> Vec<Reading> + Send + Sync>);

impl fmt::Debug for Watched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watched")
    }
}

impl Collector for Watched {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Reading {
            name,
            help,
            kind,
            values,
        } in (self.0)()
        {
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in &values {
                match labels {
                    Some(labels) => write(&mut metric.encode_family(labels)?, kind, *value)?,
                    None => write(&mut metric, kind, *value)?,
                }
            }
        }
        Ok(())
    }
}

fn write(metric: &mut MetricEncoder<'_>, kind: MetricType, value: u64) -> fmt::Result {
    match kind {
        MetricType::Counter => metric.encode_counter::<NoLabelSet, _, u64>(&value, None),
        _ => metric.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX)),
    }
}
