//! The daemon: settings in, a metadata node and a block node behind gRPC and frames out.
//!
//! Several metadata servers are one Raft group: `founding` decides how it begins, `metadata_node`
//! acts on that and brings the member up, `raft_transport` and `services::raft` are the two ends of
//! what members say to one another. `block_node` is the other half, whose bytes go through `frames`.
//!
//! [`run`] is the program, `compose` the only place that picks implementations; start
//! there. A [`Server`] is a value: a test starts as many as it likes in one process, on
//! free ports, with [`ServerConfig::ephemeral`].
//!
//! Nothing here decides about names, blocks or objects. A service converts, calls what
//! it was given, and converts back; recovery is the client crate's work, which this
//! crate only schedules.
//!
//! Not here yet: TLS (the server stays on loopback unless told otherwise).
#![forbid(unsafe_code)]

pub mod ask;
mod block_node;
mod blocks;
mod compose;
pub mod config;
mod connection_limit;
pub mod data_dir;
mod engines;
pub mod error;
mod founding;
mod frames;
mod garbage;
mod health;
mod http;
mod introduction;
mod late;
mod listen;
mod liveness;
mod metadata_node;
pub mod metrics;
mod offline;
mod proof;
mod raft_transport;
mod random;
mod recovery;
mod registration;
pub mod run;
pub mod seal;
mod server;
mod services;
mod tasks;
pub mod telemetry;
mod token;

pub use config::{Args, CheckedServer, Role, ServerConfig};
pub use engines::Engine;
pub use error::ServerError;
pub use listen::Addresses;
pub use server::Server;
