//! Tests of the namespace state machine on the in-memory engine, without a real clock, a disk or
//! Raft.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "helpers of tests: what they cannot read is a mistake in a test"
)]

mod costs;
mod counting_engine;
mod guarantees;
mod identity;
mod moves;
mod transcripts;
mod wire;
mod world;
