//! The metadata store: a Raft-replicated namespace, independent of any transport.
//!
//! The crate has three layers, each behind an interface with a test double and a conformance suite.
//! The [`engine`] is an ordered, crash-safe key-value store with column families. A
//! [`state_machine`] deterministically turns committed log entries into engine write batches.
//! [`consensus`] orders the entries using raft-rs, and exposes the replicated state to the rest of
//! the process as a [`store`].
//!
//! This crate does not use gRPC, object stores, environment variables or configuration files; the
//! server wires those up. Raft library types appear only in `consensus`, and RocksDB only in
//! `engine/rocks.rs`.
#![forbid(unsafe_code)]

pub mod backup;
mod blocking;
pub mod config;
pub mod consensus;
pub mod engine;
pub mod error;
mod family;
pub mod inspect;
pub mod leader;
pub mod lease_table;
pub mod migration;
mod mutation;
pub mod namespace;
pub mod state_machine;
pub mod store;
pub mod sync_table;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use config::{CheckedMetaConfig, MetaConfig};
pub use consensus::{Consensus, ConsensusBuilder, MemberIdentity};
pub use error::{EngineError, FatalError, StateMachineError, StoreError};
pub use state_machine::StateMachine;
pub use store::{MetadataStore, Proposed, RaftRole, ReadOptions, StoreStatus};
