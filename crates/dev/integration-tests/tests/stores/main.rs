//! Tests that need a real store, an emulator or the network. `cargo xtask test stores` runs them.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic like tests, but clippy exempts only the test functions"
)]

mod access;
mod azure;
#[path = "../client/clients.rs"]
#[expect(dead_code, reason = "the suite `client` uses the other helpers")]
mod clients;
mod compatibility;
mod data_lake;
mod fixture;
mod gcs;
#[path = "../s3_endpoint/http.rs"]
#[expect(dead_code, reason = "the suite `s3_endpoint` uses the other helpers")]
mod http;
mod hub;
#[path = "../client/process.rs"]
#[expect(dead_code, reason = "the suite `client` uses the other helpers")]
mod process;
mod recovery;
mod s3_servers;
mod story;
mod transfers;
mod writes;

use arustio_testkit::emulators;
