//! Recognizes the kernel's retry of an `open`.
//!
//! After `ESTALE`, the kernel looks up every component of the path again, and retries the system call
//! once. The mount uses that to correct a cached size, and to send a writer to its replacement.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::time::Instant;

use crate::errno::Result;
use crate::inode::Entry;

/// How long the kernel's retry is expected. It never arrives if one of its lookups fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a request is the first one of its system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Try {
    /// The kernel may have used cached entries, and retries the call after `ESTALE`.
    First,
    /// The kernel has just resolved the whole path, and returns `ESTALE` to the application.
    Second,
}

/// The system calls that the kernel is about to retry, by thread and file name. The name separates
/// the threads of other PID namespaces, which all have the ID 0.
#[derive(Debug, Default)]
pub(crate) struct KernelRetries(Mutex<HashMap<(u32, Arc<str>), Instant>>);

impl KernelRetries {
    /// Runs the `operation` that `thread` has requested on `entry`.
    pub(crate) async fn run<T, F>(
        &self,
        thread: u32,
        entry: &Entry,
        operation: impl FnOnce(Try) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let call = (thread, Arc::clone(&entry.name));
        let is_expected = |rejected_at: &Instant| rejected_at.elapsed() < RETRY_TIMEOUT;
        let rejected_at = self.0.lock().remove(&call);
        let this_try = rejected_at
            .filter(is_expected)
            .map_or(Try::First, |_| Try::Second);
        let result = operation(this_try).await;
        if this_try == Try::First && matches!(result, Err(Errno::STALE)) {
            let mut calls = self.0.lock();
            calls.retain(|_, rejected_at| is_expected(rejected_at));
            calls.insert(call, Instant::now());
        }
        result
    }
}
