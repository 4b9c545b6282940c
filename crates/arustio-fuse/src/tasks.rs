//! The background tasks of a mount.

use std::collections::BTreeSet;

use futures::FutureExt as _;
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

tokio::task_local! {
    static ABANDONED: ();
}

/// Runs the remaining work of a request whose caller has already received an error.
pub(crate) async fn run_abandoned<T>(work: impl Future<Output = T>) -> T {
    ABANDONED.scope((), work).await
}

/// Fails if the caller of the current request has already received an error. Call it just before a
/// change starts: the kernel no longer orders that change, so it could overwrite a later one.
pub(crate) fn check_not_abandoned() -> Result<(), Errno> {
    ABANDONED.try_with(|()| Err(Errno::INTR)).unwrap_or(Ok(()))
}

/// The start times and ids of the requests that are still running although their callers have
/// received an error. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub(crate) struct Abandoned(watch::Sender<BTreeSet<(Instant, u64)>>);

/// Removes a request from [`Abandoned`] when it is dropped.
#[derive(Debug)]
pub(crate) struct AbandonedGuard {
    requests: Abandoned,
    key: (Instant, u64),
}

impl Abandoned {
    pub(crate) fn add(&self, started: Instant, id: u64) -> AbandonedGuard {
        let key = (started, id);
        self.0.send_if_modified(|all| all.insert(key));
        AbandonedGuard {
            requests: self.clone(),
            key,
        }
    }

    /// Waits for the requests that have started at `since` or later.
    pub(crate) async fn wait_since(&self, since: Instant) {
        let mut requests = self.0.subscribe();
        let done = requests.wait_for(|all| all.last().is_none_or(|(started, _)| *started < since));
        let _never_closed = done.await;
    }
}

impl Drop for AbandonedGuard {
    fn drop(&mut self) {
        self.requests
            .0
            .send_if_modified(|all| all.remove(&self.key));
    }
}

/// Spawns tasks and waits for them at shutdown. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tasks {
    tracker: TaskTracker,
    pub(crate) abandoned: Abandoned,
    pub(crate) stopping: CancellationToken,
}

impl Tasks {
    /// Spawns a task that runs to completion.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Without the box, tokio's task code would be compiled again for each caller.
        self.tracker.spawn(task.boxed());
    }

    /// Runs `task` to completion even if the returned future is dropped. Returns `None` if it panics
    /// or the runtime stops.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        self.tracker.spawn(task).await.ok()
    }

    /// Spawns a task that is dropped at shutdown.
    pub(crate) fn spawn_cancellable(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stopping = self.stopping.clone();
        self.spawn(stopping.run_until_cancelled_owned(task).map(drop));
    }

    pub(crate) async fn shut_down(&self) {
        self.stopping.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
