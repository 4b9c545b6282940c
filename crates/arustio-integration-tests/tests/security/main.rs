//! Tests of authentication and access control. Each denial has a matching case that is allowed.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod access_changes;
mod audit;
mod blocks;
mod capture;
mod floods;
mod grants;
mod join;
mod machine;
mod oidc;
mod readers;
mod rotation;
mod rpcs;
mod s3_keys;
mod tls;
mod users;
mod writers;
