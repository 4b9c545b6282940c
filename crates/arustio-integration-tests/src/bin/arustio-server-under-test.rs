//! The `arustio-server` binary, built under another name so that this crate's tests can locate it.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser as _;

fn main() -> ExitCode {
    arustio_server::run::main(&arustio_server::Args::parse())
}
