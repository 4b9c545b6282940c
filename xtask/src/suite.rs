//! `cargo xtask test`: builds and runs the tests in phases. Also has `cargo xtask docs`.

use std::num::NonZero;
use std::thread;
use std::time::Instant;

use anyhow::Result;
use clap::Args;

use crate::crate_tests;
use crate::progress;
use crate::setup::{self, BuildEnv};
use crate::shell::{Cmd, human_time};

/// Build and run all tests, or those of one crate.
#[derive(Debug, Args)]
pub(crate) struct Test {
    /// Run only the tests whose name contains this string
    filter: Option<String>,
    /// Run only the tests of this crate, including the integration tests that cover it
    #[arg(short, long, value_name = "CRATE")]
    package: Option<String>,
}

impl Test {
    pub(crate) fn run(&self) -> Result<()> {
        let start = Instant::now();
        let filter = self.filter.as_deref();
        if let Some(package) = &self.package {
            crate_tests::run(package, filter)?;
        } else {
            let env = setup::ensure_build_tools()?;
            for phase in phases().into_iter().chain([doc_tests()]) {
                phase.run(filter, &env)?;
            }
        }
        println!("test: all tests passed in {}", human_time(start.elapsed()));
        Ok(())
    }
}

/// Runs the tests that compare `docs/reference` with the code, in the mode that rewrites the pages.
pub(crate) fn regenerate_reference() -> Result<()> {
    let env = setup::ensure_build_tools()?;
    let tests =
        Cmd::cargo("test --workspace --test programs reference::").env("ARUSTIO_UPDATE_DOCS", "1");
    eprintln!("$ {tests}");
    tests.quiet_env(&env).run()
}

/// One cargo command of the test run.
#[derive(Debug)]
pub(crate) struct Phase {
    cmd: Cmd,
    /// Whether the phase has a separate build step.
    builds: bool,
    runs_tests: bool,
}

impl Phase {
    pub(crate) fn run(&self, filter: Option<&str>, env: &BuildEnv) -> Result<()> {
        self.build(env)?;
        self.test(filter, env)
    }

    pub(crate) fn build(&self, env: &BuildEnv) -> Result<()> {
        if !self.builds {
            return Ok(());
        }
        let build = if self.runs_tests {
            self.cmd.clone().arg("--no-run")
        } else {
            self.cmd.clone()
        };
        eprintln!("$ {build}");
        progress::build(build, env)
    }

    pub(crate) fn test(&self, filter: Option<&str>, env: &BuildEnv) -> Result<()> {
        if !self.runs_tests {
            return Ok(());
        }
        let run = filter
            .into_iter()
            .fold(self.cmd.clone(), |run, filter| run.arg(filter));
        eprintln!("$ {run}");
        run.quiet_env(env).run()
    }
}

/// Returns all phases except the doc tests. The binaries are built first, because integration tests
/// start them.
pub(crate) fn phases() -> [Phase; 2] {
    [
        Phase {
            cmd: programs(),
            builds: true,
            runs_tests: false,
        },
        Phase {
            cmd: Cmd::cargo("test --workspace --tests").quiet_env(&threads()),
            builds: true,
            runs_tests: true,
        },
    ]
}

/// Returns the environment that raises the number of test threads, unless `RUST_TEST_THREADS` is
/// already set. Most tests wait for other threads and processes, so one thread per core leaves half
/// of the machine idle.
pub(crate) fn threads() -> BuildEnv {
    const PER_CORE: usize = 6;
    const VAR: &str = "RUST_TEST_THREADS";
    if std::env::var_os(VAR).is_some() {
        return BuildEnv::new();
    }
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = cores.saturating_mul(PER_CORE);
    vec![(VAR.to_owned(), threads.to_string().into())]
}

/// Returns the command that builds every binary with the features that the tests need. `--examples`
/// makes cargo include the development dependencies; without them, every crate would be compiled
/// twice.
pub(crate) fn programs() -> Cmd {
    Cmd::cargo("build --workspace --bins --examples --features arustio-examples/embedded-server")
}

pub(crate) fn doc_tests() -> Phase {
    Phase {
        cmd: Cmd::cargo("test --workspace --doc"),
        builds: false,
        runs_tests: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_built_before_the_tests_that_start_them() {
        let shown = phases().map(|phase| phase.cmd.to_string());
        assert_eq!(
            shown,
            [
                "cargo build --workspace --bins --examples --features arustio-examples/embedded-server",
                "cargo test --workspace --tests"
            ]
        );
    }
}
