//! Tests of the S3 endpoint, with signed HTTP requests against a server in this process.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod abuse;
mod buckets;
mod completion_retries;
mod conformance;
mod deletes;
mod fixture;
mod http;
mod listing;
mod objects;
mod role;
mod tls;
mod uploads;
