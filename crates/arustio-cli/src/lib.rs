//! The `arustio` CLI as a library: parses arguments, calls the client and prints the results.
//!
//! The binary only calls [`main`], so tests can run the same CLI in their own processes. This crate
//! contains no cluster logic: each subcommand is a function over the `FileSystem` trait of
//! `arustio-client`.
#![forbid(unsafe_code)]

pub mod args;
mod command;
mod compat;
mod config;
mod connect;
mod output;
mod path_args;
mod process;
mod progress;
mod run;
mod saved_login;

pub use command::admin::report::EXIT_DEGRADED;
pub use command::batch::EXIT_PARTIAL_FAILURE;
pub use run::{EXIT_INTERRUPTED, main};
