//! Runs the calls and the background tasks of a client on its runtime.
//!
//! A *call* is the work behind a public method. It runs in its own task, and the caller's future
//! only waits for the result. So a future that is not polled holds no lock or permit, and needs no
//! runtime. Code that runs in a call can use `tokio::spawn`, timers and sockets freely, but must
//! hold no lock or permit of the client while it waits for the application.
//!
//! The other tasks differ in what happens when the client closes. *Background* tasks (such as session
//! renewal) are canceled. *Lingering* tasks (cache fills) get a grace period. *Required* tasks (such
//! as aborting a dropped writer) are awaited, and so are the calls that change the namespace.
//!
//! Futures and results are boxed before they are spawned, because tokio's task code is compiled again
//! for each type.

use std::any::Any;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use arustio_types::{ErrorKind, FsPath};
use arustio_ufs::layer::share_retry_timeout;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::{TaskTrackerToken, TrackedFuture};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::Instrument as _;

use super::cancellation::{CanceledChanges, Change, Reach};
use super::panics::inherit_containment;
use super::threads::ClientRuntime;
use crate::error::{FsError, Result};

/// The number of `linger` periods that closing waits for the next transfer to end. On a full link,
/// one block takes several.
const MAX_TRANSFER_PERIODS: u32 = 12;

tokio::task_local! {
    /// Set while a future of [`inline_calls`] is polled.
    static CALLS_ARE_INLINE: ();
}

/// The result of a call, with its type erased.
type AnyValue = Box<dyn Any + Send>;

/// Spawns a client's tasks, and cancels or awaits them when the client closes. Dropping the last
/// clone cancels the background tasks.
#[derive(Clone, derive_more::Debug)]
#[debug("ClientTasks {{ .. }}")]
pub struct ClientTasks(Arc<TaskSets>);

struct TaskSets {
    handle: Handle,
    /// Keeps the runtime running. It is `None` once the client is closed.
    runtime: Mutex<Option<Arc<ClientRuntime>>>,
    canceled: CanceledChanges,
    /// Canceled when the client starts to close, or the process exits.
    closing: CancellationToken,
    stop: CancellationToken,
    background: TaskTracker,
    lingering: TaskTracker,
    transfers: TaskTracker,
    required: TaskTracker,
    /// An idle task that ends only when the client closes or a borrowed runtime shuts down.
    sentinel: JoinHandle<()>,
}

impl Drop for TaskSets {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl ClientTasks {
    /// Creates an empty set of tasks on `runtime`, whose calls wait for the changes in `canceled`.
    pub fn new(runtime: Arc<ClientRuntime>, canceled: CanceledChanges) -> Self {
        let handle = runtime.handle().clone();
        let stop = CancellationToken::new();
        Self(Arc::new(TaskSets {
            sentinel: handle.spawn(stop.clone().cancelled_owned()),
            handle,
            closing: runtime.exit_token(),
            runtime: Mutex::new(Some(runtime)),
            canceled,
            stop,
            background: TaskTracker::new(),
            lingering: TaskTracker::new(),
            transfers: TaskTracker::new(),
            required: TaskTracker::new(),
        }))
    }

    /// Creates the tasks of a client on the current runtime, whose clock a test can pause.
    #[cfg(any(test, feature = "testing"))]
    pub fn on_current_runtime() -> Self {
        let runtime = ClientRuntime::borrowed(Handle::current());
        Self::new(runtime, CanceledChanges::default())
    }

    /// Runs a call that can stop at any await point, and stops it if the future is dropped. Fails
    /// with `Closed` if the client is closed.
    pub async fn call<T: Send + 'static>(
        &self,
        mut work: BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        let runtime = self.runtime()?;
        if CALLS_ARE_INLINE.try_get().is_ok() {
            return work.await;
        }
        match poll_once(&runtime, &mut work) {
            Poll::Ready(result) => result,
            Poll::Pending => CallTask::spawn(runtime, work).await,
        }
    }

    /// Runs a call like [`call`](Self::call), after the canceled changes that overlap `paths`.
    pub async fn query<T: Send + 'static>(
        &self,
        paths: &[FsPath],
        work: BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        self.wait_for_canceled(paths, Reach::Entry).await;
        self.call(work).await
    }

    /// Runs a call that changes the namespace at `paths`, after the canceled changes that overlap
    /// them. If the future is dropped, the rule of [`cancellation`](super::cancellation) applies.
    pub async fn change<T: Send + 'static>(
        &self,
        paths: &[FsPath],
        work: BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        self.change_any(paths, erase(work)).await.map(downcast)
    }

    async fn change_any(
        &self,
        paths: &[FsPath],
        work: BoxFuture<'static, Result<AnyValue>>,
    ) -> Result<AnyValue> {
        self.wait_for_canceled(paths, Reach::Entry).await;
        let runtime = self.runtime()?;
        let change = Arc::new(Change::default());
        let (sender, receiver) = oneshot::channel();
        let work = inherit_containment(share_retry_timeout(work));
        // A result that no caller receives is dropped inside the change. If it is a writer, its
        // abort has thus started before later calls proceed, and before the client closes.
        let work = Arc::clone(&change).run(work.map(|result| drop(sender.send(result))));
        let work = self.0.required.track_future(work.in_current_span());
        let task = runtime.handle().spawn(work);
        let mut guard = CancelOnDrop {
            change: Some((change, task.abort_handle())),
            paths,
            canceled: &self.0.canceled,
            runtime: &runtime,
        };
        let result = receiver.await;
        guard.change = None;
        if let Ok(result) = result {
            return result;
        }
        task.await.unwrap_or_else(propagate_panic);
        let message = "the client's runtime shut down during the change, which may have been \
                       applied; check its result before retrying";
        Err(FsError::new(ErrorKind::Unknown, message))
    }

    /// Returns a future that waits for the changes that overlap `paths` and were canceled so far.
    pub fn wait_for_canceled(
        &self,
        paths: &[FsPath],
        reach: Reach,
    ) -> impl Future<Output = ()> + Send + use<> {
        self.0.canceled.wait_for(paths, reach)
    }

    /// Starts a call that runs ahead of its caller. Fails with `Closed` if the client is closed.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, Result<T>>,
    ) -> Result<CallTask<T>> {
        Ok(CallTask::spawn(self.runtime()?, work))
    }

    /// Starts a call that sends items, after the canceled changes that overlap `paths`. Returns a
    /// stream of the items, followed by the call's error if it fails. The call runs up to `capacity`
    /// items ahead, and stops when the stream is dropped.
    pub fn stream<T: Send + 'static>(
        &self,
        paths: &[FsPath],
        reach: Reach,
        capacity: usize,
        produce: impl FnOnce(mpsc::Sender<T>) -> BoxFuture<'static, Result<()>>,
    ) -> BoxStream<'static, Result<T>> {
        let (sender, mut items) = mpsc::channel(capacity);
        let work = produce(sender);
        let task = self.spawn(Box::pin(
            self.wait_for_canceled(paths, reach).then(|()| work),
        ));
        let error = async move { task?.await }.into_stream();
        let error = error.filter_map(|result| std::future::ready(result.err().map(Err)));
        let items = stream::poll_fn(move |context| items.poll_recv(context));
        items.map(Ok).chain(error).boxed()
    }

    /// Spawns a task that is canceled, at any await point, when the client closes.
    pub fn background(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_until_stopped(&self.0.background, work.boxed());
    }

    /// Spawns a task that gets a short grace period when the client closes, and is then canceled.
    pub fn lingering(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_until_stopped(&self.0.lingering, work.boxed());
    }

    /// Spawns a [lingering](Self::lingering) task, and calls `on_cancel` if it is canceled.
    pub fn lingering_or_else(
        &self,
        work: impl Future<Output = ()> + Send + 'static,
        on_cancel: impl FnOnce() + Send + 'static,
    ) {
        let work = self.0.stop.clone().run_until_cancelled_owned(work);
        let work = work.map(|finished| finished.unwrap_or_else(on_cancel));
        self.0.lingering.spawn_on(work.boxed(), &self.0.handle);
    }

    fn spawn_until_stopped(&self, tracker: &TaskTracker, work: BoxFuture<'static, ()>) {
        let work = self.0.stop.clone().run_until_cancelled_owned(work);
        tracker.spawn_on(work, &self.0.handle);
    }

    /// Marks a step of a lingering task that fails by itself if it makes no progress, so that
    /// closing waits longer for it.
    pub fn transfer<F: Future>(&self, work: F) -> TrackedFuture<F> {
        self.0.transfers.track_future(work)
    }

    /// Spawns a task that must finish before the client closes or the process exits.
    pub fn required(&self, work: impl Future<Output = ()> + Send + 'static) {
        let runtime = self.0.runtime.lock().clone();
        let delay_exit = runtime.as_ref().map(|runtime| runtime.delay_exit());
        let work = work.map(move |()| drop((delay_exit, runtime)));
        self.0.required.spawn_on(work.boxed(), &self.0.handle);
    }

    /// Returns a new token that is canceled when the client starts to close or the process exits. A
    /// required task that waits for the application must end then.
    pub fn closing_token(&self) -> CancellationToken {
        self.0.closing.child_token()
    }

    /// Wraps a step of a call so that it runs to completion even if the call stops. Closing the
    /// client and exiting the process wait for it.
    pub fn run_to_completion<F>(&self, work: F) -> RunToCompletion<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        RunToCompletion {
            work: Some(Box::pin(work)),
            tasks: self.clone(),
            _delay_close: self.0.required.token(),
            _delay_exit: self.0.runtime.lock().as_ref().map(|it| it.delay_exit()),
        }
    }

    /// Waits for the changes and the required tasks, and for the lingering ones while their number
    /// falls in each period of `linger`. Then cancels all other tasks, runs `last`, and releases the
    /// runtime. This continues if the future is dropped.
    pub async fn close(&self, linger: Duration, last: BoxFuture<'static, ()>) {
        let Some(runtime) = self.0.runtime.lock().clone() else {
            return;
        };
        let delay_exit = runtime.delay_exit();
        let tasks = Arc::clone(&self.0);
        let close = async move {
            tasks.closing.cancel();
            tasks.required.close();
            tasks.required.wait().await;
            tasks.lingering.close();
            let mut remaining = usize::MAX;
            while tasks.lingering.len() < remaining {
                remaining = tasks.lingering.len();
                for _ in 0..MAX_TRANSFER_PERIODS {
                    let _ = tokio::time::timeout(linger, tasks.lingering.wait()).await;
                    if tasks.transfers.is_empty() || tasks.lingering.len() < remaining {
                        break;
                    }
                }
            }
            tasks.stop.cancel();
            tasks.lingering.wait().await;
            tasks.background.close();
            tasks.background.wait().await;
            last.await;
            *tasks.runtime.lock() = None;
            drop((delay_exit, runtime));
        };
        // If a borrowed runtime has shut down, the session is left to expire.
        let closed = self.0.handle.spawn(close).await;
        closed.unwrap_or_else(propagate_panic);
    }

    /// Returns the client's runtime. Fails with `Closed` if the client has been closed or its runtime
    /// has shut down.
    fn runtime(&self) -> Result<Arc<ClientRuntime>> {
        let has_stopped = self.0.sentinel.is_finished();
        match self.0.runtime.lock().clone() {
            Some(runtime) if !has_stopped => Ok(runtime),
            Some(_) if !self.0.stop.is_cancelled() => Err(runtime_lost()),
            _ => {
                let message = "this client has been closed; connect a new one";
                Err(FsError::new(ErrorKind::Closed, message))
            }
        }
    }
}

/// Makes the calls that `work` awaits run in its own task instead of in new ones.
///
/// `work` must itself run as a call. It must keep polling each nested call until it drops it, so it
/// may not wait for the application or run the application's code.
pub fn inline_calls<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CALLS_ARE_INLINE.scope((), work)
}

/// Polls `work` on this thread, but with the timers and sockets of `runtime`. A call that does not
/// have to wait, such as a read of a local block, then costs no task and no switch of threads.
fn poll_once<T>(runtime: &ClientRuntime, work: &mut BoxFuture<'static, T>) -> Poll<T> {
    let _context = runtime.handle().enter();
    work.poll_unpin(&mut Context::from_waker(Waker::noop()))
}

/// Resumes the panic of a task in its caller. Returns if the task was canceled instead.
fn propagate_panic(error: JoinError) {
    if let Ok(panic) = error.try_into_panic() {
        std::panic::resume_unwind(panic);
    }
}

fn runtime_lost() -> FsError {
    let message = "the tokio runtime that this client was given has shut down; keep that runtime \
                   alive, or connect a new client";
    FsError::new(ErrorKind::Closed, message)
}

/// The result of a call that runs in its own task. Dropping it stops the call.
#[derive(Debug)]
pub struct CallTask<T> {
    task: AbortOnDropHandle<Result<AnyValue>>,
    output: PhantomData<fn() -> T>,
    _runtime: Arc<ClientRuntime>,
}

impl<T: Send + 'static> CallTask<T> {
    fn spawn(runtime: Arc<ClientRuntime>, work: BoxFuture<'static, Result<T>>) -> Self {
        let work = inherit_containment(share_retry_timeout(erase(work)));
        Self {
            output: PhantomData,
            task: AbortOnDropHandle::new(runtime.handle().spawn(work.in_current_span())),
            _runtime: runtime,
        }
    }
}

impl<T: 'static> Future for CallTask<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let result = ready!(self.task.poll_unpin(cx)).unwrap_or_else(|error| {
            propagate_panic(error);
            Err(runtime_lost())
        });
        Poll::Ready(result.map(downcast))
    }
}

fn erase<T: Send + 'static>(
    work: BoxFuture<'static, Result<T>>,
) -> BoxFuture<'static, Result<AnyValue>> {
    Box::pin(async move { Ok(Box::new(work.await?) as AnyValue) })
}

fn downcast<T: 'static>(value: AnyValue) -> T {
    *value.downcast().expect("a call returns its own type")
}

/// Cancels a change if its caller stops waiting.
struct CancelOnDrop<'a> {
    /// `None` once the caller has received the result.
    change: Option<(Arc<Change>, AbortHandle)>,
    paths: &'a [FsPath],
    canceled: &'a CanceledChanges,
    runtime: &'a ClientRuntime,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some((change, task)) = self.change.take()
            && change.cancel(self.paths, self.canceled, self.runtime.delay_exit())
        {
            task.abort();
        }
    }
}

/// A future that moves its unfinished work to a spawned task when it is dropped. Returned by
/// [`ClientTasks::run_to_completion`].
#[derive(Debug)]
pub struct RunToCompletion<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    /// The wrapped future, or `None` once it has completed or panicked.
    work: Option<Pin<Box<F>>>,
    tasks: ClientTasks,
    _delay_close: TaskTrackerToken,
    _delay_exit: Option<TaskTrackerToken>,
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
    use super::*;
    use crate::runtime::panics::{contain_panics, is_panic_contained};

    #[tokio::test]
    async fn calls_inherit_panic_containment_and_background_tasks_do_not() {
        let tasks = ClientTasks::on_current_runtime();
        let probe = || {
            let work = tokio::task::yield_now().map(|()| Ok(is_panic_contained()));
            work.boxed()
        };
        assert!(!tasks.call(probe()).await.unwrap());
        assert!(contain_panics(tasks.call(probe())).await.unwrap());
        assert!(contain_panics(tasks.change(&[], probe())).await.unwrap());
        let (work, result) = probe().remote_handle();
        contain_panics(async { tasks.background(work) }).await;
        assert!(!result.await.unwrap());
    }

    #[tokio::test]
    async fn an_inline_call_advances_without_its_caller_and_stops_with_it() {
        let tasks = ClientTasks::on_current_runtime();
        let (sender, mut steps) = mpsc::channel(1);
        let inner = async move {
            tokio::task::yield_now().await;
            sender.send(()).await.unwrap();
            std::future::pending::<Result<()>>().await
        };
        let nested = tasks.clone();
        let outer = inline_calls(async move { nested.call(inner.boxed()).await });
        let metrics = Handle::current().metrics();
        let idle_tasks = metrics.num_alive_tasks();
        let mut call = Box::pin(tasks.call(outer.boxed()));
        assert!(futures::poll!(&mut call).is_pending());
        assert_eq!(steps.recv().await, Some(()));
        assert_eq!(metrics.num_alive_tasks(), idle_tasks + 1);
        drop(call);
        assert_eq!(steps.recv().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn close_waits_longer_for_a_transfer_than_for_other_tasks() {
        for (is_transfer, seconds, expected) in [(false, 40, 5), (true, 40, 40), (true, 900, 60)] {
            let tasks = ClientTasks::on_current_runtime();
            let started = tokio::time::Instant::now();
            let work = tokio::time::sleep(Duration::from_secs(seconds));
            if is_transfer {
                tasks.lingering(tasks.transfer(work));
            } else {
                tasks.lingering(work);
            }
            tasks
                .close(Duration::from_secs(5), Box::pin(async {}))
                .await;
            assert_eq!(started.elapsed().as_secs(), expected);
        }
    }

    #[tokio::test]
    async fn dropped_future_runs_to_completion_and_close_waits_for_it() {
        let tasks = ClientTasks::on_current_runtime();
        let (resume, resumed) = oneshot::channel::<()>();
        let (done, finished) = oneshot::channel::<()>();
        let mut work = Box::pin(tasks.run_to_completion(async move {
            resumed.await.unwrap();
            done.send(()).unwrap();
        }));
        assert!(futures::poll!(&mut work).is_pending());
        drop(work);
        resume.send(()).unwrap();
        tasks.close(Duration::ZERO, Box::pin(async {})).await;
        finished.await.unwrap();
        // A caller that awaits the future receives its output.
        assert_eq!(tasks.run_to_completion(async { 7 }).await, 7);
    }
}
