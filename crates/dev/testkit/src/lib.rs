//! Fixtures for the tests, the demo and the benchmarks. No released binary depends on this crate.
//!
//! - [`test_cluster`] runs servers, clients and a store in the test's own process.
//! - [`cluster`] runs real `arustio-server` processes.
//! - [`processes`] starts the programs around them: stores and the CLI.
//! - [`network`] gives processes their own network namespaces.
//! - [`emulators`] starts the emulators of Azure Blob Storage and Google Cloud Storage.
//! - [`scratch`] creates temporary directories for long runs.
//! - [`size`] chooses between the quick and the exhaustive size of a test.
//! - [`wait`] polls a condition with a deadline.

#![forbid(unsafe_code)]

pub mod cluster;
mod data_lake;
pub mod emulators;
pub mod network;
pub mod processes;
pub mod scratch;
pub mod size;
pub mod test_cluster;
pub mod wait;

pub use arustio_fake_s3::{self as s3, direct_s3};
