//! The `tracing` spans from which the slow log computes where an operation's time went.
//!
//! A *phase* lasts as long as its span exists, so a caller holds the span in a variable while it
//! waits, and does not enter it. The span counts for the operation in whose future it is created.
//! Work in a spawned task is therefore measured where the operation waits for that task.

use tracing::{Span, debug_span};

/// The target of all spans that measure operations and their phases.
pub const TARGET: &str = "arustio_timing";

/// Starts a wait for a store, including the backoff between retries, or for another task or client
/// that is waiting for the store.
pub fn store() -> Span {
    debug_span!(target: TARGET, "store")
}

/// Starts a wait for another client's change, or for a concurrency or memory limit.
pub fn waiting() -> Span {
    debug_span!(target: TARGET, "waiting")
}
