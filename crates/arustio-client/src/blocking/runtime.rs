//! The tokio runtime of a blocking client, which is shared with its readers and writers.

use std::num::NonZeroUsize;
use std::sync::Arc;

use arustio_types::ErrorKind;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::error::{FsError, Result};

/// The most worker threads of one client, so that a large host does not get one for every core.
const MAX_WORKER_THREADS: usize = 8;

/// A shared handle to a runtime, which stops when the last handle is dropped.
#[derive(Debug, Clone)]
pub(super) struct BlockingRuntime {
    handle: Handle,
    owner: Arc<RuntimeOwner>,
}

impl BlockingRuntime {
    pub(super) fn start() -> Result<Self> {
        check_not_in_runtime()?;
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let runtime = Builder::new_multi_thread()
            .worker_threads(cores.min(MAX_WORKER_THREADS))
            .thread_name("arustio-client")
            .enable_all()
            .build()
            .map_err(|error| {
                let message = format!(
                    "cannot start the client's runtime: {error}; check the limits on threads and \
                     open files"
                );
                FsError::new(ErrorKind::Unavailable, message)
            })?;
        Ok(Self {
            handle: runtime.handle().clone(),
            owner: Arc::new(RuntimeOwner {
                runtime: Some(runtime),
                process_id: std::process::id(),
            }),
        })
    }

    /// Runs `future` on this thread. Fails with `Unsupported`, without polling it, if the thread
    /// belongs to a runtime or the process was forked.
    pub(super) fn block_on<F: Future>(&self, future: F) -> Result<F::Output> {
        check_not_in_runtime()?;
        if self.owner.is_inherited() {
            let message = "this client was created before a fork and works only in the parent; \
                           connect again in the child";
            return Err(FsError::new(ErrorKind::Unsupported, message));
        }
        Ok(self.handle.block_on(future))
    }
}

fn check_not_in_runtime() -> Result<()> {
    if Handle::try_current().is_err() {
        return Ok(());
    }
    let message = "a blocking call is not allowed inside an async runtime; use the async \
                   `arustio_client::Client`, or make the call from a `std::thread`";
    Err(FsError::new(ErrorKind::Unsupported, message))
}

#[derive(Debug)]
struct RuntimeOwner {
    runtime: Option<Runtime>,
    process_id: u32,
}

impl RuntimeOwner {
    /// Returns whether this is a copy in a forked child. The child has none of the runtime's threads and
    /// shares its sockets with the parent, so it must neither use nor drop any of the client's state.
    fn is_inherited(&self) -> bool {
        self.process_id != std::process::id()
    }
}

impl Drop for RuntimeOwner {
    fn drop(&mut self) {
        if self.is_inherited() {
            std::mem::forget(self.runtime.take());
        }
        // Dropping a runtime waits for its threads, which panics inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A value that keeps its runtime running and is dropped in that runtime's context, because its
/// destructor may spawn a task.
#[derive(Debug)]
pub(super) struct InRuntime<T> {
    /// `None` only after `finish` or `drop` has taken the value.
    value: Option<T>,
    runtime: BlockingRuntime,
}

const TAKEN: &str = "only methods that consume the wrapper take its value";

impl<T> InRuntime<T> {
    pub(super) fn new(value: T, runtime: BlockingRuntime) -> Self {
        Self {
            value: Some(value),
            runtime,
        }
    }

    pub(super) fn runtime(&self) -> &BlockingRuntime {
        &self.runtime
    }

    pub(super) fn get(&self) -> &T {
        self.value.as_ref().expect(TAKEN)
    }

    /// Runs an operation on the value, and waits for its output.
    pub(super) fn run<U>(&mut self, operation: impl AsyncFnOnce(&mut T) -> U) -> Result<U> {
        let value = self.value.as_mut().expect(TAKEN);
        self.runtime.block_on(operation(value))
    }

    /// Runs an operation that consumes the value, and waits for its output.
    pub(super) fn finish<U>(mut self, operation: impl AsyncFnOnce(T) -> U) -> Result<U> {
        let value = &mut self.value;
        let operation = async { operation(value.take().expect(TAKEN)).await };
        self.runtime.block_on(operation)
    }
}

impl<T> Drop for InRuntime<T> {
    fn drop(&mut self) {
        if self.runtime.owner.is_inherited() {
            return std::mem::forget(self.value.take());
        }
        let _context = self.runtime.handle.enter();
        self.value = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forked_child_gets_an_error_and_runs_no_destructor() {
        let mut runtime = BlockingRuntime::start().unwrap();
        Arc::get_mut(&mut runtime.owner).unwrap().process_id += 1;
        let error = runtime.block_on(async {}).unwrap_err();
        assert!(error.message().contains("fork"), "{error}");
        let value = Arc::new(());
        drop(InRuntime::new(Arc::clone(&value), runtime));
        assert_eq!(Arc::strong_count(&value), 2);
    }
}
