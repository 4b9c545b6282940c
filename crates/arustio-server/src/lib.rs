//! The Arustio server: the settings and the wiring of a metadata service, a block node, an S3
//! endpoint and a web console.
//!
//! The services are in `arustio-meta-service`, `arustio-block-service`, `arustio-s3` and
//! `arustio-console`, and what they share is in `arustio-service`.
//!
//! | module | contents |
//! |---|---|
//! | `command` | The subcommands of the binary |
//! | `lifecycle` | Startup, joining a cluster, and shutdown |
//! | `net` | The HTTP port |
//! | `console` | The web console's certificate, login URLs and clients |
//! | `s3` | The S3 endpoint's listener, certificate, clients, audit records and metrics |
//! | [`config`] | The settings, and how they are loaded |
//!
//! Start reading at [`run`], the entry point of the binary, and at `lifecycle::compose`, the only
//! module that chooses implementations. A [`Server`] is an ordinary value: with
//! [`ServerConfig::ephemeral`], a test can start any number of servers on free ports in one process.
#![forbid(unsafe_code)]

mod addresses;
mod command;
pub mod config;
mod console;
mod lifecycle;
mod net;
mod s3;

pub use addresses::Addresses;
pub use arustio_meta_service::Engine;
pub use arustio_service::auth::keys::Keys;
pub use arustio_service::auth::tls::ServerTls;
pub use arustio_service::data_dir;
pub use arustio_service::error::ServerError;
pub use command::{run, telemetry};
pub use config::{Args, CheckedServer, Role, ServerConfig};
pub use lifecycle::server::Server;
pub use net::http_client;

/// Runs the examples of the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
