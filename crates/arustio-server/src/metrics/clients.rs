//! Usage metrics reported by clients. Clients access stores and block nodes directly, so the
//! metadata server cannot measure that traffic itself.

use std::sync::Arc;

use arustio_types::client_usage::{ClientUsage, StoreUsage, UFS_OPERATIONS};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};
use tokio::time::Instant;

use super::Labels;

/// The totals of the usage reports that this server has received from clients. Clones share the
/// totals.
#[derive(Debug, Clone)]
pub(crate) struct ClientMetrics {
    since: Instant,
    total: Arc<Mutex<ClientUsage>>,
    requests: Family<Labels<1>, Counter>,
    errors: Family<Labels<1>, Counter>,
    bytes: Family<Labels<1>, Counter>,
    cache_bytes: Counter,
}

impl ClientMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let clients = Self {
            since: Instant::now(),
            total: Arc::default(),
            requests: Family::default(),
            errors: Family::default(),
            bytes: Family::default(),
            cache_bytes: Counter::default(),
        };
        registry.register(
            "arustio_clients_ufs_requests",
            "Requests that clients sent to stores, including retries, by operation; clients \
             report these to the leader",
            clients.requests.clone(),
        );
        registry.register(
            "arustio_clients_ufs_errors",
            "Client requests to stores that failed or were rejected, by operation; clients \
             report these to the leader",
            clients.errors.clone(),
        );
        registry.register_with_unit(
            "arustio_clients_ufs",
            "Bytes that clients received from stores (direction in) or sent to them (direction \
             out); clients report these to the leader",
            Unit::Bytes,
            clients.bytes.clone(),
        );
        registry.register_with_unit(
            "arustio_clients_cache",
            "Bytes that clients read from the block cache; clients report these to the leader",
            Unit::Bytes,
            clients.cache_bytes.clone(),
        );
        clients.record(&ClientUsage::default());
        clients
    }

    /// Adds a client's usage report to the totals.
    pub(crate) fn record(&self, delta: &ClientUsage) {
        for (operation, usage) in UFS_OPERATIONS.into_iter().zip(&delta.ufs) {
            let label = [("operation", operation)];
            self.requests.get_or_create(&label).inc_by(usage.requests);
            self.errors.get_or_create(&label).inc_by(usage.errors);
        }
        let StoreUsage {
            bytes_in,
            bytes_out,
            ..
        } = delta.ufs_total();
        for (direction, bytes) in [("in", bytes_in), ("out", bytes_out)] {
            let label = [("direction", direction)];
            self.bytes.get_or_create(&label).inc_by(bytes);
        }
        self.cache_bytes.inc_by(delta.cache_bytes);
        let mut total = self.total.lock();
        *total = total.plus(delta);
    }

    /// Returns the total reported usage and the time at which counting started.
    pub(crate) fn total(&self) -> (ClientUsage, Instant) {
        (self.total.lock().clone(), self.since)
    }
}
