//! The rules of the namespace, on an engine in memory: no clock, no disk, no other member.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "helpers of tests: what they cannot read is a mistake in a test"
)]

mod costs;
mod identity;
mod moves;
mod promises;
mod toll;
mod transcripts;
mod wire;
mod world;
