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
