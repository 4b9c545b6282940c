//! Simulates a process that a test can kill.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, block_in_place, spawn_blocking};

/// A timeout that is longer than any task needs to stop during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// A separate Tokio runtime that simulates a process. Killing it drops its tasks and connections
/// without a graceful shutdown.
pub(crate) struct Process(Option<Runtime>);

impl Process {
    pub(crate) fn start() -> Self {
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build();
        Self(Some(runtime.unwrap()))
    }

    fn runtime(&self) -> &Runtime {
        self.0.as_ref().unwrap()
    }

    /// Spawns `work` on this process's runtime.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime().spawn(work)
    }

    /// Runs `work` to completion, so that the tasks that it spawns belong to this process. The
    /// calling test must use a multi-threaded runtime.
    pub(crate) fn run<T>(&self, work: impl Future<Output = T>) -> T {
        block_in_place(|| self.runtime().block_on(work))
    }

    /// Kills the process and waits until all its tasks have stopped.
    pub(crate) async fn kill(mut self) {
        let runtime = self.0.take().unwrap();
        let shutdown = spawn_blocking(move || runtime.shutdown_timeout(SHUTDOWN_TIMEOUT));
        shutdown.await.unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
