//! Usage metrics reported by clients. Clients access stores and block nodes directly, so the
//! metadata server cannot measure that traffic itself.
//!
//! A server counts only the reports that it has received as the leader. A rate that is summed over
//! all servers is therefore correct across a change of leader.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use arustio_service::metrics::encode_value;
use arustio_types::MountId;
use arustio_types::client_usage::{
    BypassReason, ClientUsage, FillDropReason, UFS_LATENCY_BOUNDS_MILLIS, UFS_OPERATIONS,
};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// The maximum number of mounts with their own series. Each has about 50.
const MAX_LABELED_MOUNTS: usize = 100;

/// A counter by mount: its name, its help text, its second label if any, and a function that returns
/// its value for each value of that label.
type MountCounter = (
    &'static str,
    &'static str,
    Option<&'static str>,
    fn(&ClientUsage) -> Values,
);
type Values = Vec<(&'static str, u64)>;

const COUNTERS: [MountCounter; 7] = [
    (
        "arustio_clients_cache_bypasses",
        "Reads that went to the store without a fill lease, by mount ID and reason",
        Some("reason"),
        |usage| {
            BypassReason::LABELS
                .into_iter()
                .zip(usage.bypasses)
                .collect()
        },
    ),
    (
        "arustio_clients_dropped_fills",
        "Writes to the cache that were dropped, by mount ID and reason",
        Some("reason"),
        |usage| {
            FillDropReason::LABELS
                .into_iter()
                .zip(usage.dropped_fills)
                .collect()
        },
    ),
    (
        "arustio_clients_read_bytes",
        "Bytes that clients read, by mount ID and source: local (an estimate for the page cache \
         and file cache of FUSE mounts), nodes or store",
        Some("source"),
        |usage| {
            vec![
                ("local", usage.local_bytes),
                ("nodes", usage.cache_bytes),
                ("store", usage.store_bytes),
            ]
        },
    ),
    (
        "arustio_clients_ufs_requests",
        "Requests that clients sent to stores, including retries, by mount ID and operation",
        Some("operation"),
        |usage| {
            UFS_OPERATIONS
                .into_iter()
                .zip(usage.ufs.map(|one| one.requests))
                .collect()
        },
    ),
    (
        "arustio_clients_ufs_errors",
        "Client requests to stores that failed, by mount ID and operation; a missing object or a \
         failed precondition is not an error",
        Some("operation"),
        |usage| {
            UFS_OPERATIONS
                .into_iter()
                .zip(usage.ufs.map(|one| one.errors))
                .collect()
        },
    ),
    (
        "arustio_clients_ufs_bytes",
        "Bytes that clients received from stores (direction in) or sent to them (direction out), \
         by mount ID",
        Some("direction"),
        |usage| {
            vec![
                ("in", usage.ufs_total().bytes_in),
                ("out", usage.ufs_total().bytes_out),
            ]
        },
    ),
    (
        "arustio_clients_reads",
        "Estimated store requests that the reads of clients would take without a cache, by \
         mount ID",
        None,
        |usage| vec![("", usage.hit_requests.saturating_add(usage.miss_requests))],
    ),
];

/// The totals of the usage reports that this server has received from clients. Clones share the
/// totals.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientMetrics(Arc<Mutex<Totals>>);

#[derive(Debug, Clone, Default)]
struct Totals {
    mounts: BTreeMap<MountId, ClientUsage>,
    /// The usage with the label `mount="other"`: probes, and mounts beyond the limit.
    other: ClientUsage,
    /// The bytes from block nodes, including those of removed mounts.
    cache_bytes: u64,
}

impl ClientMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let clients = Self::default();
        registry.register_collector(Box::new(clients.clone()));
        clients
    }

    /// Adds the usage in a client's report to the totals.
    pub(crate) fn record(&self, mounts: &[(MountId, ClientUsage)]) {
        let mut totals = self.0.lock();
        for (mount, usage) in mounts {
            totals.cache_bytes = totals.cache_bytes.saturating_add(usage.cache_bytes);
            let total = totals.of(*mount);
            *total = total.plus(usage);
        }
    }

    /// Creates the series of the `current` mounts, because Prometheus misses the first increase of a
    /// series that does not start at 0. Removes the series of older mounts.
    pub(crate) fn set_mounts(&self, current: &BTreeSet<MountId>) {
        let mut totals = self.0.lock();
        // A mount with a higher ID may have been created since `current` was read.
        totals
            .mounts
            .retain(|id, _| current.contains(id) || Some(id) > current.last());
        for mount in current {
            totals.of(*mount);
        }
    }
}

impl Totals {
    fn of(&mut self, mount: MountId) -> &mut ClientUsage {
        let fits = self.mounts.len() < MAX_LABELED_MOUNTS || self.mounts.contains_key(&mount);
        if fits && mount.get() != 0 {
            self.mounts.entry(mount).or_default()
        } else {
            &mut self.other
        }
    }
}

impl Collector for ClientMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let totals = self.0.lock().clone();
        let mounts = totals
            .mounts
            .iter()
            .map(|(id, usage)| (id.to_string(), usage));
        let mounts: Vec<_> = mounts
            .chain([("other".to_owned(), &totals.other)])
            .collect();
        let counter = MetricType::Counter;
        for (name, help, label, values) in COUNTERS {
            let mut metric = encoder.encode_descriptor(name, help, None, counter)?;
            for (mount, usage) in &mounts {
                for (label_value, value) in values(usage) {
                    let mut labels = vec![("mount", mount.as_str())];
                    labels.extend(label.map(|label| (label, label_value)));
                    encode_value(&mut metric.encode_family(&labels)?, counter, value)?;
                }
            }
        }

        let name = "arustio_clients_cache_bytes";
        let help = "Bytes that clients read from block nodes, for all mounts";
        let mut metric = encoder.encode_descriptor(name, help, None, counter)?;
        encode_value(&mut metric, counter, totals.cache_bytes)?;

        let name = "arustio_clients_ufs_request_seconds";
        let help = "Latency of the clients' requests to stores, to the start of the response, by \
                    mount ID";
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (mount, usage) in &mounts {
            let bounds = UFS_LATENCY_BOUNDS_MILLIS.map(|millis| millis as f64 / 1e3);
            let bounds = bounds.into_iter().chain([f64::INFINITY]);
            let buckets: Vec<_> = bounds.zip(usage.ufs_latency).collect();
            let count = usage.ufs_latency.into_iter().fold(0, u64::saturating_add);
            let sum = usage.ufs_latency_micros as f64 / 1e6;
            let labels = [("mount", mount.as_str())];
            let mut series = metric.encode_family(&labels)?;
            series.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_service::metrics::Metrics;

    #[test]
    fn mount_labels_are_bounded() {
        let mut usage = ClientUsage {
            hit_requests: 1,
            ..ClientUsage::default()
        };
        usage.ufs_latency[1] = 2;
        let metrics = Metrics::new();
        let clients = metrics.register(ClientMetrics::register);
        let mounts: Vec<_> = (0..10_000)
            .map(|id| (MountId::new(id), usage.clone()))
            .collect();
        clients.record(&mounts);
        let text = metrics.text().unwrap();
        let name = "\narustio_clients_reads_total";
        assert_eq!(text.matches(name).count(), MAX_LABELED_MOUNTS + 1);
        assert!(text.contains(&format!("{name}{{mount=\"other\"}} 9900\n")));
        assert!(text.contains("_request_seconds_bucket{le=\"+Inf\",mount=\"1\"} 2\n"));

        clients.set_mounts(&[MountId::new(20_000)].into());
        let text = metrics.text().unwrap();
        assert_eq!(text.matches(name).count(), 2);
        assert!(text.contains(&format!("{name}{{mount=\"20000\"}} 0\n")));
    }
}
