//! Tests of the server's services, and of their access control.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod console;
mod loopback;
mod metadata_group;
mod runbooks;
mod s3_endpoint;
mod security;
