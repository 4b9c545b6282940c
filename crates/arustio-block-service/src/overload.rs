//! Tracks whether the node is saturated or at its connection limit, for heartbeats and metrics.
//!
//! Data that waits for a full link is mostly in kernel buffers, where the node cannot measure its
//! delay. Clients therefore notify the node of each slow request.

use std::collections::VecDeque;
use std::time::Duration;

use arustio_service::metrics::MetricSample;
use parking_lot::Mutex;
use prometheus_client::metrics::MetricType;
use tokio::time::Instant;

/// How long an event counts. It spans several heartbeats and scrapes.
const EVENT_TTL: Duration = Duration::from_secs(30);
/// Events within this time count once, because one short stall delays many requests.
const BURST_LENGTH: Duration = Duration::from_secs(1);
/// The number of recent bursts of slow requests from which a node is saturated.
const SATURATION_BURSTS: usize = 3;

/// The overload events of one node.
#[derive(Debug, Default)]
pub(crate) struct Overload {
    pub(crate) slow_requests: Events,
    pub(crate) rejected_connections: Events,
}

/// Counts one kind of event.
#[derive(Debug, Default)]
pub(crate) struct Events(Mutex<EventLog>);

#[derive(Debug, Default)]
struct EventLog {
    total: u64,
    /// When the latest bursts started, newest first.
    bursts: VecDeque<Instant>,
}

impl Overload {
    /// Returns whether requests have repeatedly been slow.
    pub(crate) fn is_saturated(&self) -> bool {
        self.slow_requests.recent_bursts() >= SATURATION_BURSTS
    }

    /// Returns whether the node has recently rejected a client because of `frames.connections`.
    pub(crate) fn is_at_connection_limit(&self) -> bool {
        self.rejected_connections.recent_bursts() > 0
    }

    /// Returns the current values of the metrics.
    pub(crate) fn samples(&self) -> Vec<MetricSample> {
        vec![
            MetricSample {
                name: "arustio_server_block_saturated",
                help: "1 if clients have repeatedly waited for slow transfers from or to this \
                       block node in the last 30 seconds",
                kind: MetricType::Gauge,
                values: vec![(None, self.is_saturated().into())],
            },
            MetricSample {
                name: "arustio_server_block_slow_requests",
                help: "Transfers for which clients waited at least half of their read.node_timeout",
                kind: MetricType::Counter,
                values: vec![(None, self.slow_requests.total())],
            },
            MetricSample {
                name: "arustio_server_block_rejected_connections",
                help: "Client connections that were rejected because of frames.connections",
                kind: MetricType::Counter,
                values: vec![(None, self.rejected_connections.total())],
            },
        ]
    }
}

impl Events {
    /// Records that the event has just occurred.
    pub(crate) fn record(&self) {
        let mut log = self.0.lock();
        log.total += 1;
        if log
            .bursts
            .front()
            .is_none_or(|at| at.elapsed() >= BURST_LENGTH)
        {
            log.bursts.push_front(Instant::now());
            log.bursts.truncate(SATURATION_BURSTS);
        }
    }

    fn total(&self) -> u64 {
        self.0.lock().total
    }

    fn recent_bursts(&self) -> usize {
        let log = self.0.lock();
        log.bursts
            .iter()
            .filter(|at| at.elapsed() < EVENT_TTL)
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_is_saturated_only_while_requests_are_repeatedly_slow() {
        let overload = Overload::default();
        for _ in 0..SATURATION_BURSTS {
            assert!(!overload.is_saturated());
            (0..100).for_each(|_| overload.slow_requests.record());
            tokio::time::advance(BURST_LENGTH).await;
        }
        assert!(overload.is_saturated());
        tokio::time::advance(EVENT_TTL).await;
        assert!(!overload.is_saturated());
    }
}
