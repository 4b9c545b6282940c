//! The `tracing` spans of operations, and of the phases in which they wait.
//!
//! An operation's future is instrumented with its span. See [`arustio_ufs::timing`] for phases.
//! Without a subscriber for these spans, each costs one atomic load.

use std::ops::Range;

use arustio_types::FsPath;
use arustio_ufs::timing::TARGET;
pub use arustio_ufs::timing::{store, waiting};
use tracing::{Span, debug_span};

tokio::task_local! {
    static IN_CALL: ();
}

/// Starts the wait of an application for the FUSE call `name`. Like a phase, it lasts as long as the
/// span exists.
pub fn call(name: &'static str) -> Span {
    debug_span!(target: TARGET, parent: None, "call", name)
}

/// Starts a wait like [`call`], for a file lock. No operation of this process is its cause.
pub fn lock_call(name: &'static str) -> Span {
    debug_span!(target: TARGET, parent: None, "lock_call", name)
}

/// Runs `work` as a part of a FUSE call, which waits for the operations that `work` starts.
pub fn in_call<T>(work: impl FnOnce() -> T) -> T {
    IN_CALL.sync_scope((), work)
}

/// Returns whether the caller runs within [`in_call`].
pub fn is_in_call() -> bool {
    IN_CALL.try_get().is_ok()
}

/// Returns the span of the operation `name` on `path`.
pub fn operation(name: &'static str, path: &FsPath) -> Span {
    debug_span!(target: TARGET, "operation", name, path = path.as_str())
}

/// Returns the span of a read of the byte range `range`.
pub fn read(path: &FsPath, range: Range<u64>) -> Span {
    debug_span!(
        target: TARGET,
        "operation",
        name = "read",
        path = path.as_str(),
        offset = range.start,
        length = range.end - range.start,
    )
}

/// Starts a wait for the metadata service, including leader discovery and retries.
pub fn metadata() -> Span {
    debug_span!(target: TARGET, "metadata")
}

/// Starts a wait for a block node.
pub fn nodes() -> Span {
    debug_span!(target: TARGET, "nodes")
}

/// Starts a wait for the application, which does not count toward the operation's duration.
pub fn application() -> Span {
    debug_span!(target: TARGET, "application")
}
