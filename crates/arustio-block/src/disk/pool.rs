//! Limits the number of concurrent blocking calls.
//!
//! Calls run on Tokio's blocking threads, but under a separate limit, so that a slow disk cannot
//! exhaust a thread pool that other components need. A call that has started runs to completion
//! even if its future is dropped, which makes the tier's futures cancel safe.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

#[derive(Debug)]
pub(crate) struct BlockingPool {
    permits: Arc<Semaphore>,
    size: u32,
}

impl BlockingPool {
    pub(crate) fn new(size: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(size)),
            size: u32::try_from(size).expect("pool sizes are validated to be at most 1024"),
        }
    }

    /// Runs `call` on a blocking thread once a permit is available. Returns `None` if the pool is
    /// closed or the call panicked (a bug, which the panic hook has already reported).
    pub(crate) async fn run<T, F>(&self, call: F) -> Option<T>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        spawn_blocking(move || {
            let result = call();
            drop(permit);
            result
        })
        .await
        .ok()
    }

    /// Waits for all running calls to finish, and rejects further calls.
    pub(crate) async fn close(&self) {
        let all = self.permits.acquire_many(self.size).await;
        self.permits.close();
        drop(all);
    }
}
