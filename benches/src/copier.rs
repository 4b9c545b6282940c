//! Runs tools that copy and manage directory trees in a store: the Arustio CLI and s5cmd.
//!
//! Each tool is invoked as its manual recommends, with default settings and without the user's
//! configuration. Measured times include the tool's startup but not that of wrapper scripts.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{self, ACCESS_KEY, SECRET_KEY};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::fixture::{BUCKET, Fixture};

/// How long a wrapper script may take to start the real binary.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A tool that copies directory trees.
#[derive(Debug)]
pub(crate) enum Copier {
    /// The Arustio CLI, which uses the fixture's mount.
    Arustio,
    /// s5cmd, with the path of its binary.
    S5cmd(PathBuf),
}

/// An operation for a [`Copier`]. Each `key` is the prefix of a tree in the fixture's bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Job<'a> {
    /// Uploads the local directory `from` to `key`.
    Upload { from: &'a str, key: &'a str },
    /// Downloads `key` to the local directory `to`. Only the Arustio CLI receives `options`.
    Download {
        key: &'a str,
        to: &'a str,
        options: &'a [&'a str],
    },
    /// Moves the tree at `key` to `to`.
    Rename { key: &'a str, to: &'a str },
    /// Deletes everything under `key`.
    Remove { key: &'a str },
    /// Prints the number of files under `key`.
    Count { key: &'a str },
}

impl Copier {
    /// Returns s5cmd. Fails if it is not installed.
    pub(crate) async fn find_s5cmd() -> Result<Self> {
        let found = processes::find_program("s5cmd");
        let found = found.context("s5cmd is not installed; run `pip install s5cmd`")?;
        Ok(Self::S5cmd(resolve_wrapper(&found, "s5cmd").await?))
    }

    /// Returns the tool's name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Arustio => "arustio",
            Self::S5cmd(_) => "s5cmd",
        }
    }

    /// Runs `job` and returns the tool's standard output.
    pub(crate) async fn run(&self, fixture: &Fixture, job: Job<'_>) -> Result<Vec<u8>> {
        let mut command = match self {
            Self::Arustio => arustio(fixture, job),
            Self::S5cmd(program) => s5cmd(program, fixture, job),
        };
        let result = command.output().await?;
        let name = self.name();
        let stderr = String::from_utf8_lossy(&result.stderr);
        ensure!(
            result.status.success(),
            "{name}: {job:?}: {}",
            stderr.trim()
        );
        Ok(result.stdout)
    }

    /// Returns the number of files that the tool finds under `key`.
    pub(crate) async fn count(&self, fixture: &Fixture, key: &str) -> Result<u64> {
        let output: Value = serde_json::from_slice(&self.run(fixture, Job::Count { key }).await?)?;
        let files = output.get("files").or_else(|| output.get("count"));
        let files = files.and_then(Value::as_u64);
        files.with_context(|| format!("no file count in the output: {output}"))
    }
}

fn arustio(fixture: &Fixture, job: Job<'_>) -> Command {
    let location = |key| format!("/data/{key}");
    let mut command = fixture.cli().command();
    command.args(["--json", "fs"]);
    match job {
        Job::Upload { from, key } => command.args(["copy-from-local", "-r", from, &location(key)]),
        Job::Download { key, to, options } => command
            .args(["copy-to-local", "-r", &location(key), to])
            .args(options),
        Job::Rename { key, to } => command.args(["mv", &location(key), &location(to)]),
        Job::Remove { key } => command.args(["rm", "-r", &location(key)]),
        Job::Count { key } => command.args(["count", &location(key)]),
    };
    command
}

fn s5cmd(program: &Path, fixture: &Fixture, job: Job<'_>) -> Command {
    let location = |key| format!("s3://{BUCKET}/{key}/");
    let wildcard = |key| format!("s3://{BUCKET}/{key}/*");
    let mut command = isolated_command(program, fixture);
    command.env("S3_ENDPOINT_URL", fixture.endpoint());
    command.env("AWS_REGION", "us-east-1");
    command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY);
    command.env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    match job {
        Job::Upload { from, key } => command.args(["cp", &format!("{from}/"), &location(key)]),
        Job::Download { key, to, .. } => command.args(["cp", &wildcard(key), &format!("{to}/")]),
        Job::Rename { key, to } => command.args(["mv", &wildcard(key), &location(to)]),
        Job::Remove { key } => command.args(["rm", &wildcard(key)]),
        Job::Count { key } => command.args(["--json", "du", &wildcard(key)]),
    };
    command
}

/// Returns a command for `program` that inherits neither the user's configuration nor their
/// credentials.
pub(crate) fn isolated_command(program: &Path, fixture: &Fixture) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("HOME", fixture.path("home"));
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Returns the path of the real binary that the wrapper script `found` starts. If `found` is not a
/// script, returns the path of that program itself.
///
/// PyPI installs s5cmd with a wrapper script, and pyenv adds a second one. Together the wrappers
/// take longer than many of the measured commands. To find the binary, this starts `s5cmd run`,
/// which waits for input, and follows the chain of child processes.
async fn resolve_wrapper(found: &Path, name: &str) -> Result<PathBuf> {
    let mut command = Command::new(found);
    command.arg("run").stdin(Stdio::piped()).kill_on_drop(true);
    let wrapper = command.spawn()?;
    let first = wrapper.id().context("the program exited immediately")?;
    let probe = async {
        let mut id = first;
        loop {
            let program = std::fs::read_link(format!("/proc/{id}/exe")).unwrap_or_default();
            if program.file_name().is_some_and(|file| file == name) {
                return program;
            }
            let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
            let children = children.unwrap_or_default();
            let child = children.split(' ').next().and_then(|id| id.parse().ok());
            id = match child {
                Some(child) => child,
                None => {
                    sleep(POLL_INTERVAL).await;
                    first
                }
            };
        }
    };
    let program = timeout(START_TIMEOUT, probe).await;
    program.with_context(|| format!("timed out waiting for {} to start {name}", found.display()))
}
