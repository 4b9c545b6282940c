//! Named background tasks that their owner can stop and wait for, and a helper that keeps blocking
//! I/O off the runtime's worker threads.

use std::future::Future;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::error::ServerError;

/// A group of background tasks that are stopped together.
#[derive(Debug, Default, Clone)]
pub struct Tasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Tasks {
    /// Returns a token that is canceled when the tasks should stop.
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Spawns a task, which must finish soon after [`stop_token`](Self::stop_token) is canceled.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(async move {
            task.await;
            tracing::debug!(name, "task finished");
        });
    }

    /// Signals all tasks to stop and waits up to `grace` for them. Returns `false` if some are
    /// still running.
    pub async fn close(&self, grace: Duration) -> bool {
        self.stop.cancel();
        self.tracker.close();
        tokio::time::timeout(grace, self.tracker.wait())
            .await
            .is_ok()
    }
}

/// Runs `work` on the runtime's blocking thread pool and returns its result.
pub async fn blocking<T: Send + 'static, E: From<ServerError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(ServerError::start("run a blocking task"))?
}
