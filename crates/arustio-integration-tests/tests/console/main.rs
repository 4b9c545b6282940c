//! Tests of the web console, with HTTP requests against servers in this process. The pages
//! themselves are tested by `cargo xtask test-console`.

#![forbid(unsafe_code)]
#![expect(
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod http;
mod login;
mod transport;
mod views;
