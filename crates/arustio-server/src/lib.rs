//! The Arustio server: a metadata node that serves gRPC, a block node that serves the frame
//! protocol, and an S3 endpoint.
//!
//! The modules are grouped by role:
//!
//! | module | contents |
//! |---|---|
//! | `command` | The subcommands of the binary |
//! | `lifecycle` | Startup, shutdown and background tasks |
//! | `metadata` | The Raft member: bootstrap, transport, storage engines and background jobs |
//! | `block` | The block cache, the frame endpoint and registration with the cluster |
//! | `s3` | The S3 endpoint: its listener, certificate, clients, audit records and metrics |
//! | `console` | The web console: its certificate, login URLs and clients |
//! | `net` | Listeners, and the gRPC and HTTP endpoints |
//! | `auth` | Access tokens, TLS certificates, and encryption of credentials |
//!
//! Start reading at [`run`], the entry point of the binary, and at `lifecycle::compose`, the only
//! module that chooses implementations. A [`Server`] is an ordinary value: with
//! [`ServerConfig::ephemeral`], a test can start any number of servers on free ports in one process.
//!
//! This crate contains no namespace, cache or store logic. A service converts a request, calls the
//! component behind it, and converts the response. Recovery is implemented in the client crate;
//! this crate only schedules it.
#![forbid(unsafe_code)]

mod auth;
mod block;
mod command;
pub mod config;
mod console;
pub mod data_dir;
pub mod error;
mod lifecycle;
mod metadata;
pub mod metrics;
mod net;
mod s3;
mod status;

pub use auth::keys::Keys;
pub use auth::seal;
pub use auth::tls::ServerTls;
pub use command::{run, telemetry};
pub use config::{Args, CheckedServer, Role, ServerConfig};
pub use error::ServerError;
pub use lifecycle::server::Server;
pub use metadata::engines::Engine;
pub use net::http_client;
pub use net::listen::Addresses;

/// Runs the examples of the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
