//! The S3 server's nondeterministic inputs: the wall clock and random upload and version IDs.
//!
//! A real store has its own clock and IDs, and clients must work with any values, so tests control
//! neither. Faults, which tests do control, use the seed of their rule instead.

use std::time::SystemTime;

/// Returns the current time on the store's clock.
#[expect(
    clippy::disallowed_methods,
    reason = "a store timestamps objects with its own clock"
)]
pub(crate) fn now() -> SystemTime {
    SystemTime::now()
}

/// Returns a new random upload or version ID.
#[expect(
    clippy::disallowed_methods,
    reason = "clients must not depend on the IDs that a store generates"
)]
pub(crate) fn new_id() -> String {
    hex::encode(rand::random::<[u8; 16]>())
}
