//! Waits for the futures of the async client, which need no runtime on the calling thread.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use arustio_client_core::error::{FsError, Result};
use arustio_types::ErrorKind;

/// Polls `future` on this thread until it completes. Unlike the `block_on` of an executor, this also
/// works on a thread that belongs to one.
pub(super) fn block_on<F: Future>(future: F) -> F::Output {
    // A tokio task that has used up its budget is not woken again until it returns to its runtime.
    let mut future = pin!(tokio::task::unconstrained(future));
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// A value of the async client that only the process that created it can use. A forked child has none
/// of the client's threads and shares its sockets with the parent, so it must neither use nor drop
/// the value.
#[derive(Debug)]
pub(super) struct ProcessBound<T> {
    /// `None` only after `finish` or `drop` has taken the value.
    value: Option<T>,
    process_id: u32,
}

const TAKEN: &str = "only methods that consume the wrapper take its value";

impl<T> ProcessBound<T> {
    pub(super) fn new(value: T) -> Self {
        Self {
            value: Some(value),
            process_id: std::process::id(),
        }
    }

    pub(super) fn get(&self) -> &T {
        self.value.as_ref().expect(TAKEN)
    }

    /// Runs an operation on the value, and waits for its output.
    pub(super) fn run<U>(&self, operation: impl AsyncFnOnce(&T) -> U) -> Result<U> {
        self.check_process()?;
        Ok(block_on(operation(self.get())))
    }

    /// Runs an operation that changes the value, and waits for its output.
    pub(super) fn run_mut<U>(&mut self, operation: impl AsyncFnOnce(&mut T) -> U) -> Result<U> {
        self.check_process()?;
        Ok(block_on(operation(self.value.as_mut().expect(TAKEN))))
    }

    /// Runs an operation that consumes the value, and waits for its output.
    pub(super) fn finish<U>(mut self, operation: impl AsyncFnOnce(T) -> U) -> Result<U> {
        self.check_process()?;
        Ok(block_on(operation(self.value.take().expect(TAKEN))))
    }

    fn check_process(&self) -> Result<()> {
        if self.process_id == std::process::id() {
            return Ok(());
        }
        let message = "this client was created before a fork and works only in the parent; connect \
                       again in the child";
        Err(FsError::new(ErrorKind::Unsupported, message))
    }
}

impl<T> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        if self.check_process().is_err() {
            std::mem::forget(self.value.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forked_child_gets_an_error_and_runs_no_destructor() {
        let value = Arc::new(());
        let mut inherited = ProcessBound::new(Arc::clone(&value));
        inherited.process_id += 1;
        let error = inherited.run(async |_| ()).unwrap_err();
        assert!(error.message().contains("fork"), "{error}");
        drop(inherited);
        assert_eq!(Arc::strong_count(&value), 2);
    }
}
