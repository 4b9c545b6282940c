//! Tests of the client library and its store backends, against servers and stores in this process.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod client;
mod model;
mod ufs_s3;
