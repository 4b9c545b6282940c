//! `cargo xtask test`: runs the Rust tests, or a suite that needs other tools.

mod busy;
mod cleanup;
pub(crate) mod stores;
pub(crate) mod summary;
pub(crate) mod targets;

use std::io::{self, BufReader};
use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};

use self::cleanup::Cleanup;
use self::summary::Summary;
use self::targets::Part;
use crate::programs::{self, Forwarded};
use crate::rocksdb::RocksDb;
use crate::shell::{BuildEnv, Cmd, human_time, is_ci};
use crate::{python, setup};

/// The number of test binaries that run at a time. A single one leaves the machine idle while it
/// waits for its last tests.
const CONCURRENT_BINARIES: usize = 2;

/// Run the quick Rust tests, all of them, or another suite.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(subcommand_value_name = "SUITE", subcommand_help_heading = "Suites")]
pub(crate) struct Test {
    #[command(subcommand)]
    suite: Option<Suite>,
    /// Run all Rust tests, and not only the quick ones
    #[arg(long, conflicts_with = "args")]
    all: bool,
    /// Run only the Rust tests that the quick run omits
    #[arg(long, conflicts_with_all = ["all", "args"])]
    rest: bool,
    /// Arguments for `cargo test --workspace`, such as a part of a test's name
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum Suite {
    /// Lint the Python package, and test its wheel in a fresh virtual environment
    Python(python::TestPython),
    /// Test the S3 endpoint with boto3, the AWS CLI, pyarrow, Delta Lake and other clients
    S3(python::TestS3),
    /// Run the same programs on MinIO and through Arustio, and compare the two runs
    Differential(python::TestDifferential),
    /// Test against real S3 servers and emulators, or against the store in `ARUSTIO_TEST_STORE`
    Stores(stores::Stores),
    /// Test the web console in headless Chromium, and save screenshots
    Console(python::TestConsole),
    /// Test the Grafana dashboard and the alert rules with a real Prometheus
    Monitoring(python::TestMonitoring),
    /// Lint the Helm chart, and test its templates and its values schema
    Chart(python::TestChart),
    /// Run csi-sanity against the CSI driver, without a cluster (needs root)
    Csi(python::TestCsi),
    /// Run third-party programs on a FUSE mount: fsx, pjdfstest, fio, git, sqlite and more
    #[command(name = "mount-suite")]
    Mount(Forwarded),
    /// Test filelock, a Hugging Face cache, Delta Lake, Lance and Zarr from two FUSE mounts
    TwoMounts(python::TestTwoMounts),
    /// Run the integration tests under heavy CPU and disk load
    Busy,
}

impl Test {
    pub(crate) fn run(mut self) -> Result<()> {
        let start = Instant::now();
        // clap removes a leading separator, which cargo needs.
        if std::env::args_os().nth(2).is_some_and(|arg| arg == "--") {
            self.args.insert(0, "--".to_owned());
        }
        match self.suite {
            None if self.all => return run_part(Part::All, start),
            None if self.rest => return run_part(Part::Rest, start),
            None if self.args.is_empty() => return run_part(Part::Quick, start),
            None => return run_and_summarize(rust_tests(&self.args)?),
            Some(Suite::Python(suite)) => suite.run(),
            Some(Suite::S3(suite)) => suite.run(),
            Some(Suite::Differential(suite)) => suite.run(),
            Some(Suite::Stores(suite)) => suite.run(),
            Some(Suite::Console(suite)) => suite.run(),
            Some(Suite::Monitoring(suite)) => suite.run(),
            Some(Suite::Chart(suite)) => suite.run(),
            Some(Suite::Csi(suite)) => suite.run(),
            Some(Suite::Mount(args)) => programs::mount_suite(args),
            Some(Suite::TwoMounts(suite)) => suite.run(),
            Some(Suite::Busy) => busy::run(rust_tests(&[])?),
        }?;
        println!("test: passed in {}", human_time(start.elapsed()));
        Ok(())
    }
}

/// Runs `part` of the tests of `cargo test --workspace`, and ends with one line of totals.
fn run_part(part: Part, start: Instant) -> Result<()> {
    let commands = targets::build(rust_tests(&[])?, part)?;
    let summary = run_concurrently(&commands)?;
    if is_ci() || part != Part::Quick {
        print!("{}", summary.slowest());
    }
    summary.report(start.elapsed())
}

/// Runs the `cargo test` command `tests`, and ends with one line of totals.
pub(crate) fn run_and_summarize(tests: Cmd) -> Result<()> {
    let start = Instant::now();
    run_tests(&tests)?.report(start.elapsed())
}

/// Runs all named test `commands`, even if some fail, and adds up their results.
fn run_concurrently(commands: &[(String, Cmd)]) -> Result<Summary> {
    let next = AtomicUsize::new(0);
    let work = || -> Result<Summary> {
        let queue = std::iter::from_fn(|| commands.get(next.fetch_add(1, Ordering::Relaxed)));
        let run = |(name, command): &(String, Cmd)| Ok(run_tests(command)?.of_target(name));
        queue.map(run).sum()
    };
    thread::scope(|scope| {
        let workers = [work; CONCURRENT_BINARIES].map(|work| scope.spawn(work));
        let joined = workers.into_iter().map(|worker| worker.join());
        joined
            .map(|summary| summary.unwrap_or_else(|panic| resume_unwind(panic)))
            .sum()
    })
}

/// Runs `cargo test` or a test binary, and cleans up after it. The summary records a failure.
fn run_tests(command: &Cmd) -> Result<Summary> {
    let cleanup = Cleanup::start()?;
    // A server without keys would otherwise send a request to the instance metadata service.
    let hermetic = vec![("AWS_EC2_METADATA_DISABLED".to_owned(), "true".into())];
    let env = [cleanup.env(), threads(), hermetic].concat();
    let mut process = command.clone().quiet_env(&env).print_and_spawn()?;
    let output = BufReader::new(process.stdout.take().context("the tests have no output")?);
    let reader = thread::spawn(|| Summary::collect(output, io::stdout()));
    let status = process.wait().context("cannot wait for the tests")?;
    // A leftover process would keep the pipe open.
    drop(cleanup);
    let summary = reader.join().unwrap_or_else(|panic| resume_unwind(panic));
    let mut summary = summary.context("cannot print the output of the tests")?;
    if !status.success() {
        summary.add_failure(format!("`{command}` failed ({status})"));
    }
    Ok(summary)
}

/// Installs the missing build tools, and returns the `cargo test` command for `args`.
pub(crate) fn rust_tests(args: &[String]) -> Result<Cmd> {
    let env = setup::ensure_build_tools(RocksDb::Prebuilt)?;
    Ok(cargo_test(args).quiet_env(&env))
}

/// Returns the command that tests the whole workspace, unless `args` select packages. It continues
/// after a failure.
fn cargo_test(args: &[String]) -> Cmd {
    let selects_package = |arg: &String| arg.starts_with("-p") || arg.starts_with("--package");
    let workspace = (!args.iter().any(selects_package)).then_some("--workspace");
    let args = args.iter().filter(|arg| *arg != "--no-fail-fast");
    Cmd::cargo("test --no-fail-fast").args(workspace).args(args)
}

/// Runs the tests that compare `docs/reference` with the code, in the mode that rewrites the pages.
pub(crate) fn regenerate_reference() -> Result<()> {
    let tests = rust_tests(&[])?.words("--test programs reference::");
    tests.env("ARUSTIO_UPDATE_DOCS", "1").print_and_run()
}

/// Returns the environment that raises the number of test threads, unless `RUST_TEST_THREADS` is
/// already set. Many tests wait for other threads and processes, so one thread per core leaves the
/// machine partly idle.
fn threads() -> BuildEnv {
    const PER_CORE: usize = 3;
    const VAR: &str = "RUST_TEST_THREADS";
    if std::env::var_os(VAR).is_some() {
        return BuildEnv::new();
    }
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = cores.saturating_mul(PER_CORE);
    vec![(VAR.to_owned(), threads.to_string().into())]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_binary_that_crashes_fails_the_run_and_the_others_still_run() {
        let run = |scripts: [&str; 3]| {
            let commands =
                scripts.map(|script| (String::new(), Cmd::new("sh").args(["-c", script])));
            run_concurrently(&commands).unwrap().report(Duration::ZERO)
        };
        run(["true"; 3]).unwrap();
        let error = run(["kill -KILL $$", "exit 3", "exit 4"]).unwrap_err();
        for status in ["SIGKILL", "status: 3", "status: 4"] {
            assert!(error.to_string().contains(status), "{error}");
        }
    }

    #[test]
    fn the_whole_workspace_is_tested_unless_a_package_is_selected() {
        let shown = |args: [&str; 2]| cargo_test(&args.map(String::from)).to_string();
        assert_eq!(
            shown(["--lib", "a"]),
            "cargo test --no-fail-fast --workspace --lib a"
        );
        assert_eq!(shown(["-p", "a"]), "cargo test --no-fail-fast -p a");
    }
}
