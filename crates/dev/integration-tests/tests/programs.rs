//! Tests of the CLI and the server as programs: real processes, and their reference pages.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod cli;
mod cluster;
mod reference;
mod systemd;
