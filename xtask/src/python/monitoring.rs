//! `cargo xtask test-monitoring`: tests the files in `deploy/monitoring` with a real Prometheus.
//!
//! Prometheus comes from the `PATH`, or else from the distribution's packages. The conda-forge
//! package has no `promtool`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Result;
use clap::Args;

use super::environment::Environment;
use super::print_and_run;
use super::s3_clients::{Binaries, path_option, suite_dirs};
use crate::shell::{Cmd, Exit, find_program, human_time};
use crate::{setup, workspace};

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/arustio-integration-tests/monitoring";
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
        let start = Instant::now();
        let suite = workspace::root()?.join(SUITE_DIR);
        // The environment of the S3 client tests has everything that this suite needs.
        let libraries = Environment::with_requirements(&suite_dirs()?, "test")?;
        for verb in ["format --check", "check"] {
            let ruff = Cmd::new(libraries.bin_dir().join("ruff")).words(verb);
            print_and_run(&ruff.arg("--no-cache").current_dir(&suite))?;
        }

        let mut pytest = libraries.python().words("-m pytest -p no:cacheprovider");
        for name in PROMETHEUS_PROGRAMS {
            pytest = pytest.arg(path_option(&format!("--{name}"), &ensure_program(name)?));
        }
        let pytest = pytest.arg(path_option("--bin-dir", &self.binaries.build()?));
        print_and_run(&pytest.args(&self.pytest_args).current_dir(&suite))?;
        let time = human_time(start.elapsed());
        println!("test-monitoring: all checks passed in {time}");
        Ok(())
    }
}

/// Returns the reason why [`TestMonitoring`] cannot run on this machine, if there is one.
pub(crate) fn prometheus_unavailable() -> Option<&'static str> {
    let is_installed = |name| find_program(name).is_some();
    let available = PROMETHEUS_PROGRAMS.into_iter().all(is_installed) || is_installed("apt-get");
    (!available).then_some(PROMETHEUS_MISSING)
}

/// Returns the path of `name`, which is one of [`PROMETHEUS_PROGRAMS`]. If it is not on the `PATH`,
/// unpacks the packages into the build directory once.
fn ensure_program(name: &str) -> Result<PathBuf> {
    if let Some(path) = find_program(name) {
        return Ok(path);
    }
    if let Some(reason) = prometheus_unavailable() {
        return Err(Exit::needs_user(reason).into());
    }
    let dir = workspace::build_dir(&workspace::members()?).join("prometheus");
    setup::unpack_packages_once(&PROMETHEUS_PROGRAMS, &dir)?;
    Ok(dir.join("usr/bin").join(name))
}
