//! Periodically reports this client's store and cache usage to the metadata service.
//!
//! The reports feed status output and metrics. They let a cluster show how many requests its stores
//! received and how much the cache saved, although that traffic bypasses the metadata servers.
//! Reporting is best effort: no operation waits for it, a failed report is dropped, and the last
//! seconds of a client that crashes are lost.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_types::client_usage::ClientUsage;
use arustio_ufs::layer::{Operation, UfsMetrics};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::metadata::MetadataClient;

/// The interval between usage reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Counts one client's store requests and the bytes that it read from the cache.
#[derive(Debug, Default)]
pub(crate) struct UsageCounters {
    cache_bytes: AtomicU64,
    stores: Mutex<Stores>,
}

#[derive(Debug, Default)]
struct Stores {
    open: Vec<Arc<UfsMetrics>>,
    /// The accumulated usage of stores that have been closed.
    closed_total: ClientUsage,
    /// The totals as of the last report.
    reported: ClientUsage,
}

impl UsageCounters {
    /// Counts `bytes` that were read from a block node.
    pub(crate) fn record_cache_read(&self, bytes: u64) {
        self.cache_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Includes a store's request metrics in future reports.
    pub(crate) fn register_store(&self, store: Arc<UfsMetrics>) {
        self.stores.lock().open.push(store);
    }

    /// Reports the usage since the last report. If the request fails, that usage is lost.
    async fn report(&self, metadata: &dyn MetadataClient) {
        let delta = self.take_unreported();
        if delta.is_zero() {
            return;
        }
        if let Err(error) = metadata.report_usage(&delta).await {
            tracing::debug!(%error, "failed to report this client's usage");
        }
    }

    /// Sends the last report when the client closes, waiting at most [`FINAL_REPORT_TIMEOUT`].
    pub(crate) async fn report_final(&self, metadata: &dyn MetadataClient) {
        // Best effort: a timeout is not an error.
        let _ = timeout(FINAL_REPORT_TIMEOUT, self.report(metadata)).await;
    }

    /// Returns the usage since the client was created.
    pub(crate) fn total(&self) -> ClientUsage {
        self.sum(&mut self.stores.lock())
    }

    /// Returns the usage since the last call, and marks it as reported.
    fn take_unreported(&self) -> ClientUsage {
        let mut stores = self.stores.lock();
        let total = self.sum(&mut stores);
        let delta = total.since(&stores.reported);
        stores.reported = total;
        delta
    }

    fn sum(&self, stores: &mut Stores) -> ClientUsage {
        // An open store holds a second reference to its metrics.
        let closed = stores
            .open
            .extract_if(.., |store| Arc::strong_count(store) == 1);
        let closed: Vec<_> = closed.collect();
        for store in closed {
            stores.closed_total = stores.closed_total.plus(&store_usage(&store));
        }
        let mut total = stores.closed_total.clone();
        total.cache_bytes = self.cache_bytes.load(Ordering::Relaxed);
        for store in &stores.open {
            total = total.plus(&store_usage(store));
        }
        total
    }
}

fn store_usage(store: &UfsMetrics) -> ClientUsage {
    let mut usage = ClientUsage::default();
    for operation in Operation::ALL {
        usage.ufs[ClientUsage::operation_index(operation.name())] = store.usage(operation);
    }
    usage
}

/// Reports usage every [`REPORT_INTERVAL`] until the client is dropped.
pub(crate) async fn report_usage(
    counters: Weak<UsageCounters>,
    metadata: Weak<dyn MetadataClient>,
) {
    loop {
        sleep(REPORT_INTERVAL).await;
        let Some((counters, metadata)) = counters.upgrade().zip(metadata.upgrade()) else {
            return;
        };
        counters.report(&*metadata).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_have_distinct_counters_and_usage_is_reported_once() {
        let counters = UsageCounters::default();
        let indexes =
            Operation::ALL.map(|operation| ClientUsage::operation_index(operation.name()));
        let mut sorted = indexes.to_vec();
        sorted.sort_unstable();
        sorted.dedup();
        assert_eq!(sorted.len(), Operation::ALL.len());
        assert!(!indexes.contains(&ClientUsage::operation_index("other")));
        counters.record_cache_read(7);
        assert_eq!(counters.take_unreported().cache_bytes, 7);
        assert!(counters.take_unreported().is_zero());
        counters.record_cache_read(1);
        assert_eq!(counters.take_unreported().cache_bytes, 1);
    }

    #[test]
    fn closed_stores_are_unregistered() {
        let counters = UsageCounters::default();
        counters.register_store(Arc::default());
        assert!(counters.take_unreported().is_zero());
        assert!(counters.stores.lock().open.is_empty());
    }
}
