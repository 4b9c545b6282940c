//! What this client did, told to the metadata service now and then.
//!
//! For people and metrics: a cluster says how many requests its stores got and how much its
//! cache spared them, although both go past the servers. Nobody waits for it, nothing is
//! repeated for its sake, and a client that dies leaves its last seconds untold.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_types::client_usage::ClientUsage;
use arustio_ufs::layer::{Operation, UfsMetrics};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::metadata::MetadataClient;

/// Time between words, and how long the last one may take when a client closes.
const EVERY: Duration = Duration::from_secs(10);
const LAST_WORD: Duration = Duration::from_secs(1);

/// Counters of everything that one client does.
#[derive(Debug, Default)]
pub(crate) struct UsageCounters {
    cache_bytes: AtomicU64,
    stores: Mutex<Stores>,
}

#[derive(Debug, Default)]
struct Stores {
    open: Vec<Arc<UfsMetrics>>,
    /// Of those that are closed.
    past: ClientUsage,
    /// All that was told.
    told: ClientUsage,
}

impl UsageCounters {
    /// Bytes came from a block node.
    pub(crate) fn cached(&self, bytes: u64) {
        self.cache_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts what is asked of a store, too.
    pub(crate) fn watch(&self, store: Arc<UfsMetrics>) {
        self.stores.lock().open.push(store);
    }

    /// Tells what is new. What does not arrive stays untold.
    async fn tell(&self, metadata: &dyn MetadataClient) {
        let news = self.take();
        if news.is_zero() {
            return;
        }
        if let Err(error) = metadata.tell_used(&news).await {
            tracing::debug!(%error, "what this client did is not told");
        }
    }

    /// The last word of a client that closes.
    pub(crate) async fn tell_last(&self, metadata: &dyn MetadataClient) {
        // Nobody is kept waiting for it.
        let _ = timeout(LAST_WORD, self.tell(metadata)).await;
    }

    /// What was not told yet; from then on it counts as told.
    fn take(&self) -> ClientUsage {
        let mut stores = self.stores.lock();
        // The store itself has the other one.
        let closed = stores
            .open
            .extract_if(.., |store| Arc::strong_count(store) == 1);
        let closed: Vec<_> = closed.collect();
        for store in closed {
            stores.past = stores.past.plus(&counts(&store));
        }
        let mut all = stores.past.clone();
        all.cache_bytes = self.cache_bytes.load(Ordering::Relaxed);
        for store in &stores.open {
            all = all.plus(&counts(store));
        }
        let news = all.since(&stores.told);
        stores.told = all;
        news
    }
}

fn counts(store: &UfsMetrics) -> ClientUsage {
    let mut used = ClientUsage::default();
    for operation in Operation::ALL {
        used.ufs[ClientUsage::operation_index(operation.name())] = store.usage(operation);
    }
    used
}

/// Tells as long as the client lives.
pub(crate) async fn report_usage(
    counters: Weak<UsageCounters>,
    metadata: Weak<dyn MetadataClient>,
) {
    loop {
        sleep(EVERY).await;
        let Some((counters, metadata)) = counters.upgrade().zip(metadata.upgrade()) else {
            return;
        };
        counters.tell(&*metadata).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operation_has_a_name_of_its_own_and_is_told_once() {
        let tally = UsageCounters::default();
        let places = Operation::ALL.map(|operation| ClientUsage::operation_index(operation.name()));
        let mut sorted = places.to_vec();
        sorted.sort_unstable();
        sorted.dedup();
        assert_eq!(sorted.len(), Operation::ALL.len());
        assert!(!places.contains(&ClientUsage::operation_index("other")));
        tally.cached(7);
        assert_eq!(tally.take().cache_bytes, 7);
        assert!(tally.take().is_zero());
        tally.cached(1);
        assert_eq!(tally.take().cache_bytes, 1);
    }

    #[test]
    fn stores_that_are_closed_count_on_and_are_let_go() {
        let tally = UsageCounters::default();
        tally.watch(Arc::default());
        assert!(tally.take().is_zero());
        assert!(tally.stores.lock().open.is_empty());
    }
}
