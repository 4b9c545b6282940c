//! An in-memory S3 server for tests, with real HTTP on loopback, real signature checks, and fault
//! injection.
//!
//! Arustio's guarantees about stores can only be tested against a store that fails on demand: one
//! that returns 503, resets connections, executes a request and drops the response, or has its
//! objects overwritten by an external writer. The server also counts every request and byte, so
//! tests can assert properties such as "one request per range".
//!
//! The `s3s` crate implements the protocol (routing, XML, Signature Version 4). This crate
//! implements storage, preconditions, faults and counters. By default the server is as strict as
//! AWS S3. With [`Profile::Minio`] it is as lenient as MinIO: a `DELETE` ignores its precondition,
//! and a copy ignores the precondition on its destination. [`Profile`] lists the other stores that
//! it can emulate. It has none of MinIO's restrictions on keys: `a//b`, `../x`, a non-empty `dir/`,
//! and keys with line breaks are all valid.
//!
//! The server is not durable, has only basic versioning, and is not safe to expose to a network. It starts
//! with one key pair, which is allowed to do everything except what [`FaultAction::Deny`] rejects.
//!
//! Invariants:
//! - An object is immutable once it is visible, so a read returns the bytes of one version
//!   regardless of concurrent writes.
//! - A precondition is checked and its change is applied under the same lock.
//! - The server owns all its tasks, and they have finished when [`S3Server::stop`] returns.
#![forbid(unsafe_code)]

mod access;
mod backdoor;
mod behavior;
mod blob;
mod body;
mod clock_and_ids;
mod condition;
mod connection;
mod control;
mod copy_rate;
pub mod direct_s3;
mod exchange;
mod faults;
mod frontend;
mod listing;
mod object;
mod operation;
mod profile;
mod server;
mod service;
mod stats;
mod store;
mod sts;
mod throttle;
mod upload;

pub use self::backdoor::{Backdoor, ObjectInfo, UploadSummary};
pub use self::copy_rate::CopyRate;
pub use self::faults::{FaultAction, FaultRule, Faults, ListingDate, RuleId};
pub use self::object::ObjectAttributes;
pub use self::operation::S3Operation;
pub use self::profile::Profile;
pub use self::server::{S3Server, S3ServerBuilder, StartError};
pub use self::stats::{OperationStats, Stats, StatsSnapshot};
pub use self::store::{DataSetLayout, SyntheticDataSet};
