//! The limits that all multipart uploads to one store share (W5).

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::budget::Budget;
use super::transfer_limit::{TransferLimit, TransferPermit};
use crate::config::WriteConfig;

/// The number of concurrent parts before any has been timed. It fills 8 Gbit/s on Amazon S3.
const INITIAL_PARTS: usize = 12;
/// Parts in flight take at most this fraction of a cgroup's memory limit.
const CGROUP_DIVISOR: u64 = 4;

/// Limits the number and the total size of the parts in flight.
#[derive(Debug)]
pub struct UploadLimits {
    memory: Budget,
    requests: Arc<TransferLimit>,
}

/// The share of the limits that one part takes, until it is dropped.
#[derive(Debug)]
pub struct PartPermit {
    bytes: u64,
    request: TransferPermit,
    _memory: Option<OwnedSemaphorePermit>,
}

impl UploadLimits {
    /// Creates the limits of a process that may use `memory_limit` bytes.
    pub fn new(config: &WriteConfig, memory_limit: Option<u64>) -> Self {
        let configured = config.buffer.get();
        let bytes = configured.min(memory_limit.unwrap_or(u64::MAX) / CGROUP_DIVISOR);
        let max_parts = usize::try_from(bytes / config.part.get()).unwrap_or(usize::MAX);
        Self {
            memory: Budget::new(bytes),
            requests: TransferLimit::new(INITIAL_PARTS, max_parts),
        }
    }

    /// Waits until a part of `bytes` may be sent.
    pub async fn admit(&self, bytes: u64) -> PartPermit {
        let memory = self.memory.acquire(bytes).await;
        let _phase = crate::telemetry::timing::store();
        PartPermit {
            bytes,
            request: self.requests.acquire().await,
            _memory: memory,
        }
    }
}

impl PartPermit {
    /// Ends a part that the store has accepted.
    pub fn succeeded(self) {
        self.request.succeeded(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;
    use tokio::time::Instant;

    use super::*;
    use crate::runtime::simulated_link::SimulatedLink;

    /// Uploads 1 GiB in parts of the default size, and returns the rate in MB/s.
    async fn upload(limits: &UploadLimits, link: &Arc<SimulatedLink>) -> f64 {
        let part = WriteConfig::default().part.get();
        let started = Instant::now();
        let mut parts = JoinSet::new();
        for _ in 0..(1 << 30) / part {
            let permit = limits.admit(part).await;
            let link = Arc::clone(link);
            parts.spawn(async move {
                link.transfer(part).await;
                permit.succeeded();
            });
        }
        parts.join_all().await;
        f64::from(1 << 30) / 1e6 / started.elapsed().as_secs_f64()
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_over_slow_connections_grows_to_its_memory_budget() {
        for (memory_limit, parts, min_rate) in [(None, 32, 180.0), (Some(512 << 20), 16, 120.0)] {
            let limits = UploadLimits::new(&WriteConfig::default(), memory_limit);
            let link = SimulatedLink::new(10, 1000);
            let rate = upload(&limits, &link).await;
            assert!(rate > min_rate, "{rate}");
            assert_eq!(link.peak_connections(), parts);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_does_not_grow_until_its_link_has_spare_capacity() {
        let limits = UploadLimits::new(&WriteConfig::default(), None);
        let full = SimulatedLink::new(10, 100);
        assert!(upload(&limits, &full).await > 85.0);
        assert!(full.peak_connections() <= 24, "every trial fails");
        let idle = SimulatedLink::new(10, 1000);
        upload(&limits, &idle).await;
        assert!(upload(&limits, &idle).await > 220.0);
    }
}
