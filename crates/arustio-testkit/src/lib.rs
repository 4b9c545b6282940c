//! Test infrastructure for Arustio: code that the tests, the demo and the benchmarks need, and that
//! must not be part of a released binary.
//!
//! Each module is a separate tool. Only tests, benchmarks and development binaries depend on this
//! crate.

#![forbid(unsafe_code)]

pub mod cluster;
pub mod containers;
pub mod demo;
pub mod direct_s3;
pub mod e2e;
pub mod mount_suite;
pub mod processes;
pub mod s3;
pub mod scratch;
pub mod test_cluster;
