//! Builds and tests the Python package: `cargo xtask wheel` and `cargo xtask test python`.
//!
//! Its crate is not a workspace member, so that no other command needs Python or compiles PyO3. It
//! has its own lock file and its own subdirectory of the target and build directories.
//!
//! The tests with S3 clients, a browser, Prometheus and Kubernetes use the same kind of
//! environments.

mod console;
mod differential;
mod environment;
mod kubernetes;
mod monitoring;
mod s3_clients;
mod suite;
mod two_mounts;
mod wheel;

use std::path::PathBuf;

use anyhow::Result;

pub(crate) use self::console::TestConsole;
pub(crate) use self::differential::TestDifferential;
pub(crate) use self::kubernetes::{Kube, TestChart, TestCsi};
pub(crate) use self::monitoring::TestMonitoring;
pub(crate) use self::s3_clients::{TestS3, bench_s3};
pub(crate) use self::suite::TestPython;
pub(crate) use self::two_mounts::TestTwoMounts;
pub(crate) use self::wheel::Wheel;
use crate::shell::Cmd;
use crate::workspace::{self, PYTHON_DIR};

/// The directories in which the package is built.
struct Dirs {
    package: PathBuf,
    /// For the results of this checkout.
    target: PathBuf,
    /// For compiled dependencies and installed tools, which CI retains between clones.
    build: PathBuf,
}

impl Dirs {
    fn new() -> Result<Self> {
        Self::of(PYTHON_DIR, "python")
    }

    /// Returns the directories of the Python project in `package`, whose output goes into
    /// subdirectories called `name`.
    fn of(package: &str, name: &str) -> Result<Self> {
        Ok(Self {
            package: workspace::root()?.join(package),
            target: workspace::target_dir()?.join(name),
            build: workspace::build_dir()?.join(name),
        })
    }

    /// Makes `command`, which runs cargo on the crate, use these directories.
    fn apply(&self, command: Cmd) -> Cmd {
        command.quiet_env(&[
            ("CARGO_TARGET_DIR".into(), self.target.clone().into()),
            ("CARGO_BUILD_BUILD_DIR".into(), self.build.clone().into()),
        ])
    }
}
