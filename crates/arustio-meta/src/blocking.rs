//! Keeps slow reads of the state from stalling the async runtime.
//!
//! Most queries take microseconds, which is less than a switch to another thread, so they run on
//! the task that received them. Only the steps that may wait, for the disk or for the state's lock,
//! go through [`run`].

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on this thread, after moving the thread's other tasks to another one. A runtime with
/// a single thread cannot do that, and waits.
///
/// # Panics
/// Panics inside a `LocalSet` on a multi-threaded runtime.
pub(crate) fn run<R>(work: impl FnOnce() -> R) -> R {
    if is_on_runtime() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Returns whether this thread belongs to a multi-threaded runtime.
pub(crate) fn is_on_runtime() -> bool {
    Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}
