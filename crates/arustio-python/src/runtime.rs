//! The tokio runtime of this process, and the ways in which Python threads wait for it.
//!
//! A forked child has none of its parent's threads and shares its sockets. It therefore leaks
//! everything that it inherits, and starts its own runtime. The workers are paused during a fork,
//! so that the child inherits no process-wide lock (of parking_lot, tracing or a `LazyLock`) that
//! a worker holds.

use std::pin::pin;
use std::sync::{Arc, mpsc as sync_mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use arustio_client::FsError;
use futures::{Stream, StreamExt as _};
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::error::os_error;

/// The most worker threads, so that each process on a large host does not get one for every core.
const MAX_WORKER_THREADS: usize = 8;
/// How often a waiting thread takes the GIL to run signal handlers.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause for a fork. It is limited because other fork handlers might use a client.
const MAX_FORK_PAUSE: Duration = Duration::from_secs(2);

static RUNTIME: GilCell<Option<&'static Runtime>> = GilCell::new(None);

/// A value that is locked only while the GIL is held. `os.fork` holds the GIL, so a child never
/// inherits the lock from another thread.
#[expect(
    clippy::disallowed_types,
    reason = "parking_lot has process-wide state"
)]
pub(crate) struct GilCell<T>(std::sync::Mutex<T>);

impl<T> GilCell<T> {
    #[expect(
        clippy::disallowed_types,
        reason = "parking_lot has process-wide state"
    )]
    pub(crate) const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    /// Calls `access` with the value. It must not release the GIL or allocate Python objects.
    pub(crate) fn with<U>(&self, _: Python<'_>, access: impl FnOnce(&mut T) -> U) -> U {
        access(&mut self.0.lock().unwrap_or_else(|error| error.into_inner()))
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(|error| error.into_inner())
    }
}

/// The runtime of one process. It is never dropped.
pub(crate) struct Runtime {
    tokio: tokio::runtime::Runtime,
    process_id: u32,
    /// The tasks that close clients.
    cleanup: TaskTracker,
    /// One sender for each paused worker, which continues when its sender is dropped.
    paused: GilCell<Vec<sync_mpsc::Sender<()>>>,
}

impl Runtime {
    /// Returns the runtime of this process, and starts it if necessary.
    pub(crate) fn get(py: Python<'_>) -> PyResult<&'static Self> {
        if let Some(runtime) = Self::running(py) {
            return Ok(runtime);
        }
        log_to_stderr();
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let tokio = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(cores.min(MAX_WORKER_THREADS))
            .thread_name("arustio-client")
            .enable_all()
            .build()?;
        let runtime = Box::leak(Box::new(Self {
            tokio,
            process_id: std::process::id(),
            cleanup: TaskTracker::new(),
            paused: GilCell::new(Vec::new()),
        }));
        // `wait` completes only on a closed tracker, which still accepts tasks.
        runtime.cleanup.close();
        Ok(RUNTIME.with(py, |current| *current.insert(runtime)))
    }

    fn running(py: Python<'_>) -> Option<&'static Self> {
        RUNTIME.with(py, |current| {
            current.filter(|runtime| !runtime.is_inherited())
        })
    }

    /// Returns the number of worker threads, which is at most the number of cores.
    pub(crate) fn workers(&self) -> usize {
        self.tokio.metrics().num_workers()
    }

    /// Returns whether this runtime belongs to the parent of a forked process.
    pub(crate) fn is_inherited(&self) -> bool {
        self.process_id != std::process::id()
    }

    /// Fails if this runtime was inherited, because its tasks would never run.
    pub(crate) fn check_process(&self) -> PyResult<()> {
        if self.is_inherited() {
            let message = "this operation was started before a fork and continues only in the \
                           parent; start it again in the child";
            return Err(PyOSError::new_err((libc::EBADF, message)));
        }
        Ok(())
    }

    /// Runs `work` on a worker and waits for its result. An exception from a signal handler cancels
    /// it before this returns. `subject` is the `filename` of an error.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        py: Python<'_>,
        subject: Option<&str>,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
    ) -> PyResult<T> {
        self.check_process()?;
        let mut task = AbortOnDropHandle::new(self.tokio.spawn(Box::pin(work)));
        let result = match wait(py, &mut task) {
            Ok(result) => result.map_err(std::io::Error::from)?,
            Err(exception) if self.is_inherited() => {
                std::mem::forget(task);
                return Err(exception);
            }
            Err(exception) => {
                // The next call is ordered after this one only once a worker has dropped `work`.
                task.abort();
                py.detach(|| drop(futures::executor::block_on(task)));
                return Err(exception);
            }
        };
        result.map_err(|error| os_error(&error, subject))
    }

    /// Polls `stream` on a worker, up to `capacity` items ahead of the returned pipe's consumer.
    pub(crate) fn pipe<T: Send + 'static>(
        &self,
        capacity: usize,
        stream: impl Stream<Item = T> + Send + 'static,
    ) -> Pipe<T> {
        let (sender, items) = mpsc::channel(capacity);
        let task = self.tokio.spawn(async move {
            let mut stream = pin!(stream);
            while let Some(item) = stream.next().await {
                if sender.send(item).await.is_err() {
                    return;
                }
            }
        });
        let task = Some(AbortOnDropHandle::new(task));
        Pipe { items, task }
    }

    /// Starts `work`, which the exit handler waits for. A forked child leaks it and returns `None`.
    pub(crate) fn clean_up<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<JoinHandle<T>> {
        if self.is_inherited() {
            std::mem::forget(work);
            return None;
        }
        Some(self.cleanup.spawn_on(Box::pin(work), self.tokio.handle()))
    }

    /// Drops `value` on a worker, where its destructor can spawn tasks. A forked child leaks it.
    pub(crate) fn release<T: Send + 'static>(&self, value: T) {
        if self.is_inherited() {
            std::mem::forget(value);
        } else {
            drop(self.tokio.spawn(async move { drop(value) }));
        }
    }

    /// Like [`release`](Self::release), but drops `value` on this thread. For a cheap destructor,
    /// that is faster than waking a worker.
    pub(crate) fn release_here<T>(&self, value: T) {
        if self.is_inherited() {
            std::mem::forget(value);
        } else {
            let _context = self.tokio.enter();
            drop(value);
        }
    }
}

/// The items of a stream that runs on a worker. Dropping the pipe cancels the stream.
pub(crate) struct Pipe<T> {
    items: mpsc::Receiver<T>,
    task: Option<AbortOnDropHandle<()>>,
}

impl<T> Pipe<T> {
    /// Waits for items and returns up to `limit` of them, or none at the end of the stream. Fails if
    /// the stream panicked, so that its output is not mistaken for complete.
    pub(crate) async fn next(&mut self, limit: usize) -> std::io::Result<Vec<T>> {
        let mut items = Vec::new();
        if self.items.recv_many(&mut items, limit).await == 0
            && let Some(task) = self.task.take()
        {
            task.await?;
        }
        Ok(items)
    }
}

/// Polls `future` on this thread without the GIL, until it completes or a signal handler raises an
/// exception. The future must not need a runtime.
pub(crate) fn wait<T: Send>(py: Python<'_>, future: impl Future<Output = T> + Send) -> PyResult<T> {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        let deadline = Instant::now() + SIGNAL_CHECK_INTERVAL;
        let output = py.detach(|| {
            loop {
                if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker))
                {
                    return Some(output);
                }
                thread::park_timeout(deadline.checked_duration_since(Instant::now())?);
            }
        });
        match output {
            Some(output) => return Ok(output),
            None => check_signals(py)?,
        }
    }
}

/// Runs the pending signal handlers. If one of them forks, the child cannot continue to wait.
fn check_signals(py: Python<'_>) -> PyResult<()> {
    let runtime = Runtime::running(py);
    py.check_signals()?;
    runtime.map_or(Ok(()), Runtime::check_process)
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Waits up to `seconds` for the clients that are closing.
#[pyfunction]
pub(crate) fn wait_for_cleanup(py: Python<'_>, seconds: u64) -> PyResult<()> {
    let Some(runtime) = Runtime::running(py) else {
        return Ok(());
    };
    runtime.run(py, None, async move {
        // The server cleans up after a client that gives up.
        let _ = tokio::time::timeout(Duration::from_secs(seconds), runtime.cleanup.wait()).await;
        Ok(())
    })
}

/// Blocks every worker between two tasks, until [`resume_workers`] is called.
#[pyfunction]
pub(crate) fn pause_workers(py: Python<'_>) {
    let Some(runtime) = Runtime::running(py) else {
        return;
    };
    runtime.paused.with(py, |paused| {
        if !paused.is_empty() {
            return;
        }
        // Each task blocks its worker, so the next one has to run on another.
        for _ in 0..runtime.workers() {
            let (notify_started, started) = sync_mpsc::channel();
            let (resume, resumed) = sync_mpsc::channel();
            paused.push(resume);
            runtime.tokio.spawn(async move {
                let _ = notify_started.send(());
                let _ = resumed.recv_timeout(MAX_FORK_PAUSE);
            });
            if started.recv_timeout(MAX_FORK_PAUSE).is_err() {
                return;
            }
        }
    });
}

/// Lets the workers continue after a fork.
#[pyfunction]
pub(crate) fn resume_workers(py: Python<'_>) {
    if let Some(runtime) = Runtime::running(py) {
        runtime.paused.with(py, Vec::clear);
    }
}

/// Writes the client's log to stderr if `ARUSTIO_LOG` is set. Python's `logging` would make the
/// workers wait for the GIL.
fn log_to_stderr() {
    let filter = std::env::var("ARUSTIO_LOG")
        .ok()
        .filter(|text| !text.is_empty());
    if let Some(filter) = filter.and_then(|text| text.parse::<Targets>().ok()) {
        // reqsign logs the URLs of credential services, which can contain secrets.
        let filter = filter.with_target("reqsign", tracing_subscriber::filter::LevelFilter::OFF);
        let lines = tracing_subscriber::fmt::layer().with_ansi(false);
        let lines = lines.with_writer(arustio_client::types::text::LogLines::stderr);
        // A forked child already has its parent's subscriber.
        let _ = tracing_subscriber::registry()
            .with(lines.with_filter(filter))
            .try_init();
    }
}
