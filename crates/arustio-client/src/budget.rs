//! Byte budgets for what is on its way.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Counts kibibytes. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    pub(crate) fn new(bytes: u64) -> Self {
        let kib = usize::try_from(bytes.div_ceil(1 << 10)).unwrap_or(usize::MAX);
        Self(Arc::new(Semaphore::new(kib.min(Semaphore::MAX_PERMITS))))
    }

    /// Takes a share until the permit is dropped.
    pub(crate) fn take(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_many_owned(kib(bytes)?).ok()
    }

    /// The same, as soon as there is room within `patience`. There is never any for more than
    /// the whole budget.
    pub(crate) async fn take_within(
        &self,
        bytes: u64,
        patience: Duration,
    ) -> Option<OwnedSemaphorePermit> {
        if let Some(share) = self.take(bytes) {
            return Some(share);
        }
        timeout(patience, self.wait_for(bytes)).await.ok()?
    }

    /// The same, however long it takes; first come, first served.
    pub(crate) async fn wait_for(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0)
            .acquire_many_owned(kib(bytes)?)
            .await
            .ok()
    }
}

fn kib(bytes: u64) -> Option<u32> {
    u32::try_from(bytes.div_ceil(1 << 10)).ok()
}
