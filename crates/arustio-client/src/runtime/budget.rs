//! Byte budgets that bound the amount of data in flight.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// A semaphore that counts bytes, rounded up to KiB. Clones share the same budget.
#[derive(Debug, Clone)]
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    pub(crate) fn new(bytes: u64) -> Self {
        let kib = usize::try_from(bytes.div_ceil(1 << 10)).unwrap_or(usize::MAX);
        Self(Arc::new(Semaphore::new(kib.min(Semaphore::MAX_PERMITS))))
    }

    /// Reserves `bytes` until the permit is dropped. Returns `None` if they are not available now.
    pub(crate) fn try_acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_many_owned(kib(bytes)?).ok()
    }

    /// Reserves `bytes`, waiting up to `max_wait`. Returns `None` on timeout. A request for more
    /// than the whole budget never succeeds.
    pub(crate) async fn acquire_timeout(
        &self,
        bytes: u64,
        max_wait: Duration,
    ) -> Option<OwnedSemaphorePermit> {
        if let Some(permit) = self.try_acquire(bytes) {
            return Some(permit);
        }
        timeout(max_wait, self.acquire(bytes)).await.ok()?
    }

    /// Reserves `bytes` until the permit is dropped, waiting without a timeout. Waiters are served
    /// in FIFO order. Returns `None` if `bytes` is too large for the semaphore to count.
    pub(crate) async fn acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let _phase = crate::telemetry::timing::waiting();
        Arc::clone(&self.0)
            .acquire_many_owned(kib(bytes)?)
            .await
            .ok()
    }
}

fn kib(bytes: u64) -> Option<u32> {
    u32::try_from(bytes.div_ceil(1 << 10)).ok()
}
