//! Programs that copy trees to and from a store and look after them there: our command, s5cmd
//! and rclone. Each is started as its manual says, with its defaults and no settings of whoever
//! measures. What a command costs to start is part of its time; what it costs to be found is not.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{self, ACCESS_KEY, SECRET_KEY};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::stage::{BUCKET, Stage};

/// How long a script may take to start its program.
const START_LIMIT: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Who copies.
#[derive(Debug)]
pub(crate) enum Copier {
    /// Through the mount of the stage
    Arustio,
    /// The program
    S5cmd(PathBuf),
    /// The program
    Rclone(PathBuf),
}

/// What is asked of it. A key names a tree in the bucket of the stage.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Job<'a> {
    /// Makes a key of a local folder.
    Up { from: &'a str, key: &'a str },
    /// Makes a local folder of a key; `options` are for our command.
    Down {
        key: &'a str,
        to: &'a str,
        options: &'a [&'a str],
    },
    /// Gives a key another name.
    Rename { key: &'a str, to: &'a str },
    /// Removes all that is below a key.
    Remove { key: &'a str },
    /// Prints how many files are below a key.
    Count { key: &'a str },
}

impl Copier {
    /// Those of others, without what is not installed, which is said in one line each.
    pub(crate) async fn others() -> Result<Vec<Self>> {
        let mut others = Vec::new();
        match processes::find_program("s5cmd") {
            Some(found) => others.push(Self::S5cmd(behind(&found, "s5cmd").await?)),
            None => eprintln!("s5cmd is not installed (PyPI: s5cmd), so it is left out"),
        }
        match processes::find_program("rclone") {
            Some(found) => others.push(Self::Rclone(found)),
            None => eprintln!("rclone is not installed (Debian: rclone), so it is left out"),
        }
        ensure!(
            !others.is_empty(),
            "nothing to compare with; install s5cmd or rclone"
        );
        Ok(others)
    }

    /// Its name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Arustio => "arustio",
            Self::S5cmd(_) => "s5cmd",
            Self::Rclone(_) => "rclone",
        }
    }

    /// Does a job; what it printed.
    pub(crate) async fn run(&self, stage: &Stage, job: Job<'_>) -> Result<Vec<u8>> {
        let mut command = match self {
            Self::Arustio => arustio(stage, job),
            Self::S5cmd(program) => s5cmd(program, stage, job),
            Self::Rclone(program) => rclone(program, stage, job),
        };
        let done = command.output().await?;
        let (name, said) = (self.name(), String::from_utf8_lossy(&done.stderr));
        ensure!(done.status.success(), "{name}: {job:?}: {}", said.trim());
        Ok(done.stdout)
    }

    /// How many files it finds below a key.
    pub(crate) async fn count(&self, stage: &Stage, key: &str) -> Result<u64> {
        let said: Value = serde_json::from_slice(&self.run(stage, Job::Count { key }).await?)?;
        let files = said.get("files").or_else(|| said.get("count"));
        let files = files.and_then(Value::as_u64);
        files.with_context(|| format!("no number of files in {said}"))
    }
}

fn arustio(stage: &Stage, job: Job<'_>) -> Command {
    let at = |key| format!("/data/{key}");
    let mut command = stage.cli().command();
    command.args(["--json", "fs"]);
    match job {
        Job::Up { from, key } => command.args(["copy-from-local", "-r", from, &at(key)]),
        Job::Down { key, to, options } => command
            .args(["copy-to-local", "-r", &at(key), to])
            .args(options),
        Job::Rename { key, to } => command.args(["mv", &at(key), &at(to)]),
        Job::Remove { key } => command.args(["rm", "-r", &at(key)]),
        Job::Count { key } => command.args(["count", &at(key)]),
    };
    command
}

fn s5cmd(program: &Path, stage: &Stage, job: Job<'_>) -> Command {
    let at = |key| format!("s3://{BUCKET}/{key}/");
    let below = |key| format!("s3://{BUCKET}/{key}/*");
    let mut command = bare(program, stage);
    command.env("S3_ENDPOINT_URL", stage.endpoint());
    command.env("AWS_REGION", "us-east-1");
    command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY);
    command.env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    match job {
        Job::Up { from, key } => command.args(["cp", &format!("{from}/"), &at(key)]),
        Job::Down { key, to, .. } => command.args(["cp", &below(key), &format!("{to}/")]),
        Job::Rename { key, to } => command.args(["mv", &below(key), &at(to)]),
        Job::Remove { key } => command.args(["rm", &below(key)]),
        Job::Count { key } => command.args(["--json", "du", &below(key)]),
    };
    command
}

fn rclone(program: &Path, stage: &Stage, job: Job<'_>) -> Command {
    let at = |key| format!("store:{BUCKET}/{key}");
    let mut command = rclone_at(program, stage);
    match job {
        Job::Up { from, key } => command.args(["copy", from, &at(key)]),
        Job::Down { key, to, .. } => command.args(["copy", &at(key), to]),
        Job::Rename { key, to } => command.args(["moveto", &at(key), &at(to)]),
        Job::Remove { key } => command.args(["purge", &at(key)]),
        Job::Count { key } => command.args(["size", "--json", &at(key)]),
    };
    command
}

/// rclone, which finds the store of the stage as `store`.
pub(crate) fn rclone_at(program: &Path, stage: &Stage) -> Command {
    let mut command = bare(program, stage);
    command.env("RCLONE_CONFIG_STORE_TYPE", "s3");
    command.env("RCLONE_CONFIG_STORE_PROVIDER", "Minio");
    command.env("RCLONE_CONFIG_STORE_ENDPOINT", stage.endpoint());
    command.env("RCLONE_CONFIG_STORE_ACCESS_KEY_ID", ACCESS_KEY);
    command.env("RCLONE_CONFIG_STORE_SECRET_ACCESS_KEY", SECRET_KEY);
    command
}

/// A program that finds neither settings nor keys of whoever measures.
pub(crate) fn bare(program: &Path, stage: &Stage) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("HOME", stage.path("home"));
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// The program that a script on the PATH starts, or what is there if it is no script. PyPI
/// installs s5cmd with such a script, and pyenv puts a second one before it; together they take
/// longer than many a command. Told to read its commands from a pipe that stays empty, the
/// program waits, and is the last of those that started one another.
async fn behind(found: &Path, name: &str) -> Result<PathBuf> {
    let mut command = Command::new(found);
    command.arg("run").stdin(Stdio::piped()).kill_on_drop(true);
    let waiting = command.spawn()?;
    let first = waiting.id().context("it ended at once")?;
    let look = async {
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
                    sleep(LOOK_EVERY).await;
                    first
                }
            };
        }
    };
    let program = timeout(START_LIMIT, look).await;
    program.with_context(|| format!("{} does not start {name}", found.display()))
}
