//! Test doubles, fault injection and conformance suites for this crate's tests and those of other
//! crates.
//!
//! - [`engine_conformance`] is the suite that every [`crate::engine::KvEngine`] must pass.
//! - [`faulty`] wraps an engine and makes a chosen write fail.
//! - [`register`] is a minimal state machine that exposes lost or duplicated commands.
//! - [`sim`] deterministically simulates a Raft group, its clients and an object store.
//! - [`history`] checks that the results seen by clients are linearizable.
//! - A [`Mutation`] injects a deliberate bug, to verify that these checks catch it.

pub use crate::mutation::Mutation;

pub mod engine_conformance;
pub mod faulty;
pub mod fuzz;
pub mod history;
pub mod register;
pub mod sim;

/// Returns `exhaustive` if `ARUSTIO_EXHAUSTIVE` is 1, and otherwise `quick`.
#[cfg(test)]
pub(crate) fn test_size<T>(quick: T, exhaustive: T) -> T {
    let is_exhaustive = std::env::var_os("ARUSTIO_EXHAUSTIVE").is_some_and(|value| value == "1");
    if is_exhaustive { exhaustive } else { quick }
}
