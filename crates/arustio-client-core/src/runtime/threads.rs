//! The tokio runtime on which clients do their work.
//!
//! A socket or a timer makes progress only while the runtime that created it does. Clients therefore
//! create none on their caller's runtime, which may be blocked, idle or short-lived. The clients of
//! a process share one runtime, which starts with the first and stops with the last.

use std::num::NonZeroUsize;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use arustio_types::ErrorKind;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::error::{FsError, Result};

/// The most worker threads, so that each process on a large host does not get one for every core.
const MAX_WORKER_THREADS: usize = 8;
/// How long an exiting process waits for its cleanup. An abort takes two round trips, so this limit
/// matters only in an outage, or for a large rename. Recovery finishes the rest.
const MAX_EXIT_WAIT: Duration = Duration::from_secs(5);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

static SHARED: Mutex<Weak<ClientRuntime>> = Mutex::new(Weak::new());

/// A runtime that runs for as long as this value exists, unless it is borrowed.
#[derive(Debug)]
pub struct ClientRuntime {
    handle: Handle,
    /// `None` if the application owns the runtime.
    owned: Option<Runtime>,
    process_id: u32,
    /// Counts the work that the process waits for when it exits.
    cleanup: TaskTracker,
    /// Canceled when the process exits.
    exiting: CancellationToken,
}

impl ClientRuntime {
    /// Returns the runtime of this process's clients, and starts it if necessary.
    pub fn shared() -> Result<Arc<Self>> {
        let mut shared = SHARED.lock();
        if let Some(running) = shared.upgrade().filter(|it| !it.is_inherited()) {
            return Ok(running);
        }
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let runtime = Builder::new_multi_thread()
            .worker_threads(cores.min(MAX_WORKER_THREADS))
            .thread_name("arustio-client")
            .enable_all()
            .build()
            .map_err(|error| {
                let message = format!(
                    "cannot start the client's threads: {error}; check the limits on threads and \
                     open files"
                );
                FsError::new(ErrorKind::Unavailable, message)
            })?;
        register_exit_handler();
        let started = Self::new(runtime.handle().clone(), Some(runtime));
        *shared = Arc::downgrade(&started);
        Ok(started)
    }

    /// Wraps a runtime that the application owns.
    pub fn borrowed(handle: Handle) -> Arc<Self> {
        Self::new(handle, None)
    }

    fn new(handle: Handle, owned: Option<Runtime>) -> Arc<Self> {
        Arc::new(Self {
            handle,
            owned,
            process_id: std::process::id(),
            cleanup: TaskTracker::new(),
            exiting: CancellationToken::new(),
        })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Makes an exit of the process wait, for up to [`MAX_EXIT_WAIT`], until the token is dropped.
    /// It has no effect on a borrowed runtime, whose owner closes its clients.
    pub(crate) fn delay_exit(&self) -> TaskTrackerToken {
        self.cleanup.token()
    }

    /// Returns a new token that is canceled when the process exits, unless the runtime is borrowed.
    pub(crate) fn exit_token(&self) -> CancellationToken {
        self.exiting.child_token()
    }

    /// Returns whether this is a copy in a forked child, which has none of the runtime's threads.
    fn is_inherited(&self) -> bool {
        self.process_id != std::process::id()
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        match self.owned.take() {
            runtime if self.is_inherited() => std::mem::forget(runtime),
            // Dropping a runtime waits for its threads, and this may be one of them.
            Some(runtime) => runtime.shutdown_background(),
            None => {}
        }
    }
}

/// Registers [`clean_up`]. The process would otherwise exit before its open writers are aborted, and
/// their paths would stay blocked until their lease expires.
#[expect(unsafe_code, reason = "the standard library has no exit handlers")]
fn register_exit_handler() {
    // SAFETY: This is the signature of `atexit` in ISO C, which accepts any such function.
    unsafe extern "C" {
        safe fn atexit(handler: extern "C" fn()) -> std::ffi::c_int;
    }
    static REGISTERED: Once = Once::new();
    // If the handler cannot be registered, an exit is like a crash.
    REGISTERED.call_once(|| _ = atexit(clean_up));
}

/// Aborts the open writers on the shared runtime, and waits for its cleanup. This must not depend on
/// thread-local state, which has already been destroyed.
#[expect(
    clippy::disallowed_methods,
    reason = "an exit handler has no runtime to wait on"
)]
extern "C" fn clean_up() {
    // A forked child may have inherited the lock from a thread that it does not have.
    let Some(shared) = SHARED.try_lock_for(MAX_EXIT_WAIT) else {
        return;
    };
    let Some(runtime) = shared.upgrade().filter(|it| !it.is_inherited()) else {
        return;
    };
    drop(shared);
    runtime.exiting.cancel();
    let deadline = std::time::Instant::now() + MAX_EXIT_WAIT;
    while !runtime.cleanup.is_empty() && std::time::Instant::now() < deadline {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    // The process is about to stop the threads anyway.
    std::mem::forget(runtime);
}
