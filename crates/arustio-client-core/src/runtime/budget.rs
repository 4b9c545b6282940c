//! Byte budgets that bound the amount of data in flight.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore that counts bytes, rounded up to KiB. Clones share the same budget.
#[derive(Debug, Clone)]
pub struct Budget {
    permits: Arc<Semaphore>,
    capacity: u64,
}

impl Budget {
    /// Creates a budget of `bytes` bytes.
    pub fn new(bytes: u64) -> Self {
        let kib = usize::try_from(bytes.div_ceil(1 << 10)).unwrap_or(usize::MAX);
        Self {
            permits: Arc::new(Semaphore::new(kib.min(Semaphore::MAX_PERMITS))),
            capacity: bytes,
        }
    }

    /// Reserves `bytes` until the permit is dropped. Returns `None` if they are not available now.
    pub fn try_acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits)
            .try_acquire_many_owned(kib(bytes)?)
            .ok()
    }

    /// Reserves `bytes` until the permit is dropped, waiting without a timeout. Waiters are served
    /// in FIFO order. A request for more than the budget takes all of it. Returns `None` if the
    /// budget is zero, or if `bytes` is too large for the semaphore to count.
    pub async fn acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        if self.capacity == 0 {
            return None;
        }
        let bytes = bytes.min(self.capacity);
        if let Some(permit) = self.try_acquire(bytes) {
            return Some(permit);
        }
        let _phase = crate::telemetry::timing::waiting();
        Arc::clone(&self.permits)
            .acquire_many_owned(kib(bytes)?)
            .await
            .ok()
    }
}

fn kib(bytes: u64) -> Option<u32> {
    u32::try_from(bytes.div_ceil(1 << 10)).ok()
}
