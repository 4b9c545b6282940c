//! Tests of the namespace state machine on the in-memory engine, without a real clock, a disk or
//! Raft.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "test helpers panic on malformed input, which is a bug in the test"
)]

mod access;
mod costs;
mod counting_engine;
mod guarantees;
mod identity;
mod join_tokens;
mod locks;
mod moves;
mod s3_keys;
mod transcripts;
mod wire;
mod work_limits;
mod world;

/// Returns `exhaustive` if `ARUSTIO_EXHAUSTIVE` is 1, and otherwise `quick`.
fn test_size<T>(quick: T, exhaustive: T) -> T {
    let is_exhaustive = std::env::var_os("ARUSTIO_EXHAUSTIVE").is_some_and(|value| value == "1");
    if is_exhaustive { exhaustive } else { quick }
}
