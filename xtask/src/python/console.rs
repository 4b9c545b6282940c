//! `cargo xtask test console`: tests the web console of real servers in headless Chromium.

use std::ffi::OsString;

use anyhow::Result;
use clap::Args;

use super::s3_clients::{path_option, python};
use crate::build::{Binaries, CLUSTER_PROGRAMS};
use crate::environment::{Dirs, Environment};
use crate::setup;

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/dev/integration-tests/console-browser";

/// Test the web console in headless Chromium, and save screenshots.
#[derive(Debug, Args)]
pub(crate) struct TestConsole {
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- -k keyboard`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl TestConsole {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = Dirs::of(SUITE_DIR, "console")?;
        let chromium = setup::ensure_chromium()?;
        let libraries = Environment::with_requirements(&dirs, "test")?;
        let bin_dir = self.binaries.build(&CLUSTER_PROGRAMS)?;

        libraries.lint(&dirs.package)?;
        let screenshots = dirs.target.join("screenshots");
        let pytest = python(&dirs, &libraries)
            .words("-m pytest -p no:cacheprovider")
            .arg(path_option("--bin-dir", &bin_dir))
            .arg(path_option("--chromium", &chromium))
            .arg(path_option("--screenshots", &screenshots));
        pytest.args(&self.pytest_args).print_and_run()?;
        println!("the screenshots are in {}", screenshots.display());
        Ok(())
    }
}
