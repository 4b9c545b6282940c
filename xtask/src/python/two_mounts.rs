//! `cargo xtask test two-mounts`: runs Python libraries that share a directory through two FUSE
//! mounts.

use std::ffi::OsString;

use anyhow::Result;
use clap::Args;

use super::s3_clients::{path_option, python};
use crate::build::{Binaries, CLUSTER_PROGRAMS};
use crate::environment::{Dirs, Environment};

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/dev/integration-tests/two-mounts";

/// Test filelock, a Hugging Face cache, Delta Lake, Lance and Zarr from two FUSE mounts.
#[derive(Debug, Args)]
pub(crate) struct TestTwoMounts {
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- -k zarr`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl TestTwoMounts {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = Dirs::of(SUITE_DIR, "two-mounts")?;
        let libraries = Environment::with_requirements(&dirs, "test")?;
        libraries.lint(&dirs.package)?;
        let bin_dir = self.binaries.build(&CLUSTER_PROGRAMS)?;
        python(&dirs, &libraries)
            .words("-m pytest -p no:cacheprovider")
            .arg(path_option("--bin-dir", &bin_dir))
            .args(&self.pytest_args)
            .print_and_run()
    }
}
