//! Programs that run the real Arustio binaries: the demo, and the tests that take too long or need
//! too many tools for `cargo test`.
//!
//! Each module implements the `cargo xtask` subcommand of the same name. The fault injection test,
//! `cargo xtask chaos`, is in `arustio-chaos`.

#![forbid(unsafe_code)]

pub mod demo;
pub mod e2e;
pub mod mount_suite;
