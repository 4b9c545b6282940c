//! `cargo xtask test-console`: tests the web console of real servers in headless Chromium.

use std::ffi::OsString;
use std::time::Instant;

use anyhow::Result;
use clap::Args;

use super::environment::Environment;
use super::s3_clients::{Binaries, path_option, python};
use super::{Dirs, print_and_run};
use crate::setup;
use crate::shell::{Cmd, human_time};

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/arustio-integration-tests/console-browser";

/// Test the web console in headless Chromium, and save screenshots.
#[derive(Debug, Args)]
pub(crate) struct TestConsole {
    /// Only compile and install what the tests need
    #[arg(long)]
    no_run: bool,
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- -k keyboard`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl TestConsole {
    pub(crate) fn run(&self) -> Result<()> {
        let start = Instant::now();
        let dirs = Dirs::of(SUITE_DIR, "console")?;
        let chromium = setup::ensure_chromium()?;
        let libraries = Environment::with_requirements(&dirs, "test")?;
        let bin_dir = self.binaries.build()?;
        if self.no_run {
            return Ok(());
        }

        for verb in ["format --check", "check"] {
            let ruff = Cmd::new(libraries.bin_dir().join("ruff")).words(verb);
            print_and_run(&ruff.arg("--no-cache").current_dir(&dirs.package))?;
        }
        let screenshots = dirs.target.join("screenshots");
        let pytest = python(&dirs, &libraries)
            .words("-m pytest -p no:cacheprovider")
            .arg(path_option("--bin-dir", &bin_dir))
            .arg(path_option("--chromium", &chromium))
            .arg(path_option("--screenshots", &screenshots));
        print_and_run(&pytest.args(&self.pytest_args))?;
        let (time, screenshots) = (human_time(start.elapsed()), screenshots.display());
        println!("test-console: all checks passed in {time}; screenshots are in {screenshots}");
        Ok(())
    }
}
