//! The Arustio server: a metadata node that serves gRPC and a block node that serves the frame
//! protocol.
//!
//! The metadata servers of a cluster form one Raft group. `bootstrap` decides whether a server
//! creates or joins a cluster, `metadata_node` acts on that decision and starts the member, and
//! `raft_transport` and `services::raft` send and receive Raft messages. `block_node` sets up the
//! block cache, whose data is served by `frames`.
//!
//! Start reading at [`run`], the entry point of the binary, and at `compose`, the only module that
//! chooses implementations. A [`Server`] is an ordinary value: with [`ServerConfig::ephemeral`], a
//! test can start any number of servers on free ports in one process.
//!
//! This crate contains no namespace, cache or store logic. A service converts a request, calls the
//! component behind it, and converts the response. Recovery is implemented in the client crate;
//! this crate only schedules it.
//!
//! TLS is not implemented yet, so the server listens on loopback only unless `--insecure` is given.
#![forbid(unsafe_code)]

mod block_node;
mod blocks;
mod bootstrap;
mod compose;
pub mod config;
mod connection_limit;
pub mod data_dir;
mod deferred;
mod engines;
pub mod error;
mod frames;
mod garbage_collection;
mod handshake;
mod health;
mod http;
pub mod http_client;
mod listen;
mod liveness;
mod member_auth;
mod metadata_node;
pub mod metrics;
mod offline;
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
