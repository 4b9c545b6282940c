//! The metrics of the mounts that have a cache quota. The `mount` label is the mount's ID.

use std::fmt;
use std::sync::Arc;

use arustio_block::{QuotaStore, QuotaUsage};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

/// A gauge's name, its help text, and a function that extracts its value.
type QuotaGauge = (&'static str, &'static str, fn(&QuotaUsage) -> u64);

const GAUGES: [QuotaGauge; 2] = [
    (
        "arustio_block_mount_quota_bytes",
        "This block node's share of a mount's cache quota",
        |usage| usage.quota,
    ),
    (
        "arustio_block_mount_used_bytes",
        "Bytes that this block node caches for a mount that has a cache quota",
        |usage| usage.used,
    ),
];

/// Exports the quotas of a block node. It exports nothing while there are none.
#[derive(Debug)]
pub(super) struct QuotaCollector(pub(super) Arc<QuotaStore>);

impl Collector for QuotaCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mounts = self.0.quota_usage();
        if mounts.is_empty() {
            return Ok(());
        }
        for (name, help, value) in GAUGES {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for usage in &mounts {
                let labels = [("mount", usage.mount.get())];
                let value = i64::try_from(value(usage)).unwrap_or(i64::MAX);
                metric.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }
        Ok(())
    }
}
