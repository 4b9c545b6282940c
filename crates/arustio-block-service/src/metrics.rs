//! The metrics of a block node.

mod quotas;
mod traffic;

use std::sync::Arc;

use arustio_block::{BlockStore, FillCoordinator, QuotaStore, Tier, TierMetrics, TierUsage};
use arustio_service::metrics::{LabeledValues, MetricSample, Metrics};
use prometheus_client::metrics::MetricType;

pub(crate) use self::traffic::{BlockTraffic, FrameTransport, OpenConnection, TrafficMetrics};
use crate::resources::SharedBytes;

/// Exports a gauge with the total size of the cached blocks for which local clients hold file
/// descriptors.
pub(crate) fn watch_shared_blocks(metrics: &Metrics, lending: SharedBytes) {
    metrics.register_collector(move || {
        vec![MetricSample {
            name: "arustio_server_block_lent_bytes",
            help: "Size of the blocks that local clients currently hold file descriptors \
                       for, by tier; these blocks cannot be evicted",
            kind: MetricType::Gauge,
            values: by_tier(lending.by_tier()),
        }]
    });
}

/// Exports the counters and usage of each tier of a block store.
pub(crate) fn watch_blocks(metrics: &Metrics, store: Arc<dyn BlockStore>) {
    metrics.register_collector(move || {
        let tier_metrics = store.metrics();
        let usage = store.usage();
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
pub(crate) fn watch_quotas(metrics: &Metrics, store: Arc<QuotaStore>) {
    let collector = Box::new(quotas::QuotaCollector(store));
    metrics.register(|registry| registry.register_collector(collector));
}

/// Exports the counters for fill leases (rights to fetch a missing range from the store into
/// the cache).
pub(crate) fn watch_fills(metrics: &Metrics, fills: Arc<FillCoordinator>) {
    metrics.register_collector(move || {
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

fn by_tier(values: impl IntoIterator<Item = (Tier, u64)>) -> LabeledValues {
    let labeled = |(tier, value): (Tier, u64)| (Some([("tier", tier.name())]), value);
    values.into_iter().map(labeled).collect()
}
