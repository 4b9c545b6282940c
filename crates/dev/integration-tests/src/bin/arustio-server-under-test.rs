//! The `arustio-server` binary, built under another name so that this crate's tests can locate it.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    arustio_server::run::main(&arustio_server::Args::parse_or_exit())
}
