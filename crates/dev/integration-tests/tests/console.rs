//! Tests of the web console, with HTTP requests against servers in this process. The pages
//! themselves are tested by `cargo xtask test console`.

mod http;
mod login;
mod transport;
mod views;
