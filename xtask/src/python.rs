//! Builds and tests the Python package: `cargo xtask wheel` and `cargo xtask test python`.
//!
//! Its crate is not a workspace member, so that no other command needs Python or compiles PyO3. It
//! has its own lock file and its own subdirectory of the target and build directories.
//!
//! The tests with S3 clients, a browser, Prometheus and Kubernetes use the same kind of
//! environments.

mod console;
mod containers;
mod differential;
mod kubernetes;
mod monitoring;
mod s3_clients;
mod suite;
mod two_mounts;
mod wheel;

pub(crate) use self::console::TestConsole;
pub(crate) use self::containers::Containers;
pub(crate) use self::differential::TestDifferential;
pub(crate) use self::kubernetes::{Kube, TestChart, TestCsi};
pub(crate) use self::monitoring::TestMonitoring;
pub(crate) use self::s3_clients::{TestS3, bench_s3};
pub(crate) use self::suite::TestPython;
pub(crate) use self::two_mounts::TestTwoMounts;
pub(crate) use self::wheel::Wheel;
