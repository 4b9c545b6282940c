//! A network link to a store, for tests on a paused clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

const LATENCY: Duration = Duration::from_millis(100);
const TICKS_PER_SECOND: u64 = 200;

/// A link with 100 ms of latency, whose connections share its bandwidth equally.
#[derive(Debug, Default)]
pub struct SimulatedLink {
    connection_bytes_per_second: u64,
    total_bytes_per_second: u64,
    connections: AtomicU64,
    peak_connections: AtomicU64,
}

impl SimulatedLink {
    /// Creates a link from the bandwidths of one connection and of all of them, in MB/s.
    pub fn new(connection_rate: u64, total_rate: u64) -> Arc<Self> {
        Arc::new(Self {
            connection_bytes_per_second: connection_rate * 1_000_000,
            total_bytes_per_second: total_rate * 1_000_000,
            ..Self::default()
        })
    }

    /// Waits for as long as a request for `bytes` takes.
    pub async fn transfer(&self, mut bytes: u64) {
        sleep(LATENCY).await;
        self.connections.fetch_add(1, Ordering::Relaxed);
        while bytes > 0 {
            sleep(Duration::from_millis(1000 / TICKS_PER_SECOND)).await;
            let connections = self.connections.load(Ordering::Relaxed);
            self.peak_connections
                .fetch_max(connections, Ordering::Relaxed);
            let share = self.total_bytes_per_second / connections;
            let rate = share.min(self.connection_bytes_per_second);
            bytes = bytes.saturating_sub(rate / TICKS_PER_SECOND);
        }
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the largest number of concurrent transfers so far.
    pub fn peak_connections(&self) -> u64 {
        self.peak_connections.load(Ordering::Relaxed)
    }
}
