//! `cargo xtask test monitoring`: tests the files in `deploy/monitoring` with a real Prometheus.
//!
//! Prometheus comes from the `PATH`, or else from the distribution's packages. The conda-forge
//! package has no `promtool`.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use super::s3_clients::{path_option, suite_dirs};
use crate::build::{Binaries, CLUSTER_PROGRAMS};
use crate::environment::Environment;
use crate::shell::{Exit, find_program};
use crate::{apt, workspace};

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/dev/integration-tests/monitoring";
/// The programs that the suite runs. These are also the names of their packages, except that Debian
/// 12 has both in the first.
const PROMETHEUS_PROGRAMS: [&str; 2] = ["prometheus", "promtool"];
const PROMETHEUS_MISSING: &str =
    "Prometheus cannot be downloaded without apt-get; put `prometheus` and `promtool` on the PATH";

/// Test the Grafana dashboard and the alert rules with a real Prometheus.
#[derive(Debug, Args)]
pub(crate) struct TestMonitoring {
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- test_files.py`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl TestMonitoring {
    pub(crate) fn run(&self) -> Result<()> {
        let suite = workspace::root()?.join(SUITE_DIR);
        // The environment of the S3 client tests has everything that this suite needs.
        let libraries = Environment::with_requirements(&suite_dirs()?, "test")?;
        libraries.lint(&suite)?;

        let mut pytest = libraries.python().words("-m pytest -p no:cacheprovider");
        for name in PROMETHEUS_PROGRAMS {
            pytest = pytest.arg(path_option(&format!("--{name}"), &ensure_program(name)?));
        }
        let pytest = pytest.arg(path_option(
            "--bin-dir",
            &self.binaries.build(&CLUSTER_PROGRAMS)?,
        ));
        pytest
            .args(&self.pytest_args)
            .current_dir(&suite)
            .print_and_run()
    }
}

/// Returns the path of `name`, which is one of [`PROMETHEUS_PROGRAMS`]. If it is not on the `PATH`,
/// unpacks the packages into the build directory once.
fn ensure_program(name: &str) -> Result<PathBuf> {
    if let Some(path) = find_program(name) {
        return Ok(path);
    }
    if find_program("apt-get").is_none() {
        return Err(Exit::unsupported(PROMETHEUS_MISSING).into());
    }
    let dir = workspace::build_dir()?.join("prometheus");
    apt::unpack_packages_once(&PROMETHEUS_PROGRAMS, &dir)?;
    Ok(dir.join("usr/bin").join(name))
}
