//! Owns all background tasks of a client. No task is spawned outside this module.
//!
//! There are three kinds, which differ in what happens when the client closes. *Background* tasks
//! (such as session renewal) are canceled. *Lingering* tasks (cache fills) get a grace period.
//! *Required* tasks (such as aborting a dropped writer) are awaited.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arustio_types::ErrorKind;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::error::{FsError, Result};

/// Spawns a client's tasks, and cancels or awaits them when the client closes.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientTasks {
    stop: CancellationToken,
    background: TaskTracker,
    lingering: TaskTracker,
    required: TaskTracker,
    /// An idle task that ends only when the client closes or its runtime shuts down.
    sentinel: Option<Arc<AbortOnDropHandle<Option<()>>>>,
}

impl ClientTasks {
    /// Creates the tasks of a client that stops working when the current runtime shuts down.
    pub(crate) fn on_current_runtime() -> Self {
        let mut tasks = Self::default();
        let idle = tasks.until_stopped(std::future::pending());
        let sentinel = AbortOnDropHandle::new(tasks.background.spawn(idle));
        tasks.sentinel = Some(Arc::new(sentinel));
        tasks
    }

    /// Spawns a task that is canceled, at any await point, when the client closes.
    pub(crate) fn background(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.background.spawn(self.until_stopped(work));
    }

    /// Spawns a task that gets a short grace period when the client closes, and is then canceled.
    pub(crate) fn lingering(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.lingering.spawn(self.until_stopped(work));
    }

    fn until_stopped(
        &self,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> impl Future<Output = Option<()>> + Send + 'static {
        self.stop.clone().run_until_cancelled_owned(work)
    }

    /// Spawns a task that must finish before the client closes. Does nothing outside a tokio
    /// runtime.
    pub(crate) fn required(&self, work: impl Future<Output = ()> + Send + 'static) {
        // A writer may be dropped after the runtime has shut down. Recovery then cleans up after
        // it.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            self.required.spawn_on(work, &runtime);
        }
    }

    /// Wraps `work` so that it runs to completion even if the returned future is dropped. Closing
    /// the client waits for it.
    ///
    /// The work runs on the caller's task, and moves to a spawned task only if the future is
    /// dropped. Spawning a task for every command would cost 20% of the command throughput.
    pub(crate) fn run_to_completion<F>(&self, work: F) -> RunToCompletion<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        RunToCompletion {
            work: Some(Box::pin(work)),
            tasks: self.clone(),
            _unfinished: self.required.token(),
        }
    }

    /// Waits until all tasks that must finish before the client closes have finished.
    pub(crate) async fn wait_for_required(&self) {
        self.required.close();
        self.required.wait().await;
    }

    /// Waits up to `linger` for the tasks that get a grace period at close. Then cancels them and
    /// the background tasks, and waits for all of them to exit.
    pub(crate) async fn stop(&self, linger: Duration) {
        self.lingering.close();
        // Tasks that are still running after the timeout are canceled.
        let _ = tokio::time::timeout(linger, self.lingering.wait()).await;
        self.stop.cancel();
        self.lingering.wait().await;
        self.background.close();
        self.background.wait().await;
    }

    /// Returns whether the runtime that created the client shut down while the client was open.
    pub(crate) fn has_lost_runtime(&self) -> bool {
        let has_ended = self
            .sentinel
            .as_ref()
            .is_some_and(|task| task.is_finished());
        has_ended && !self.stop.is_cancelled()
    }

    /// Fails with `Closed` if the client has been closed or its runtime has shut down.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.stop.is_cancelled() {
            let message = "this client has been closed; connect a new one";
            return Err(FsError::new(ErrorKind::Closed, message));
        }
        if self.has_lost_runtime() {
            let message = "the tokio runtime that created this client has shut down; keep that \
                           runtime alive, or connect a new client on the current one";
            return Err(FsError::new(ErrorKind::Closed, message));
        }
        Ok(())
    }
}

/// A future that moves its unfinished work to a spawned task when it is dropped. Returned by
/// [`ClientTasks::run_to_completion`].
#[derive(Debug)]
pub(crate) struct RunToCompletion<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    /// The wrapped future, or `None` once it has completed or panicked.
    work: Option<Pin<Box<F>>>,
    tasks: ClientTasks,
    _unfinished: TaskTrackerToken,
}

impl<F> Future for RunToCompletion<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Some(mut work) = self.work.take() else {
            // Polled after completion, which violates the `Future` contract.
            return Poll::Pending;
        };
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() {
            self.work = Some(work);
        }
        polled
    }
}

impl<F> Drop for RunToCompletion<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.tasks.required(async move { drop(work.await) });
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn dropped_future_runs_to_completion_and_close_waits_for_it() {
        let tasks = ClientTasks::default();
        let (resume, resumed) = oneshot::channel::<()>();
        let (done, finished) = oneshot::channel::<()>();
        let mut work = Box::pin(tasks.run_to_completion(async move {
            resumed.await.unwrap();
            done.send(()).unwrap();
        }));
        assert!(futures::poll!(&mut work).is_pending());
        drop(work);
        resume.send(()).unwrap();
        tasks.wait_for_required().await;
        finished.await.unwrap();
        // A caller that awaits the future receives its output.
        assert_eq!(
            ClientTasks::default().run_to_completion(async { 7 }).await,
            7
        );
    }
}
