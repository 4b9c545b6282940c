//! Runs commands in the directory of the Compose files, as a user would, and checks their output.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_testkit::direct_s3;
use object_store::aws::AmazonS3;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

/// The default timeout of a command. Builds use longer timeouts.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The bucket that both Compose files use.
pub(super) const BUCKET: &str = "arustio";

/// The script that mounts the bucket.
pub(super) const MOUNT_SCRIPT: &str = "./local/mount.sh";

/// The address at which both Compose files publish MinIO on the host.
pub(super) const STORE_ENDPOINT: &str = "http://127.0.0.1:9000";

/// The prefixes of all kinds of tokens.
pub(super) const TOKEN_PREFIXES: [&str; 3] = ["arustio_user_", "arustio_join_", "arustio_local_"];

/// A Compose project: a working directory and environment variables, including the project name.
#[derive(Debug, Clone)]
pub(super) struct Project {
    dir: PathBuf,
    env: Vec<(String, String)>,
}

/// The exit code and output of a finished command.
#[derive(Debug)]
pub(super) struct CommandOutput {
    pub(super) command_line: String,
    pub(super) code: i32,
    /// The command's stdout.
    pub(super) stdout: String,
    /// The command's stdout followed by its stderr.
    pub(super) combined: String,
}

impl Project {
    pub(super) fn new(dir: &Path, name: &str) -> Self {
        Self {
            dir: dir.to_owned(),
            env: Vec::new(),
        }
        .with("COMPOSE_PROJECT_NAME", name)
        .with("COMPOSE_NO_COLOR", "1")
    }

    /// Adds an environment variable to the project's commands.
    pub(super) fn with(mut self, name: &str, value: &str) -> Self {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Builds a command with the project's directory and environment. `args[0]` is the program.
    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(args[0]);
        command.args(&args[1..]);
        command.current_dir(&self.dir);
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        // Do not inherit these variables from the caller's shell.
        for name in [
            "MINIO_ROOT_USER",
            "MINIO_ROOT_PASSWORD",
            "ARUSTIO_SERVER",
            "ARUSTIO_TOKEN",
            "ARUSTIO_TOKEN_FILE",
            "ARUSTIO_CA",
        ] {
            if !self.env.iter().any(|(given, _)| given == name) {
                command.env_remove(name);
            }
        }
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a command to completion. A nonzero exit code is not an error.
    pub(super) async fn run(&self, args: &[&str]) -> Result<CommandOutput> {
        self.run_with_timeout(args, COMMAND_TIMEOUT).await
    }

    /// Runs a command to completion, with the timeout `limit` instead of the default.
    pub(super) async fn run_with_timeout(
        &self,
        args: &[&str],
        limit: Duration,
    ) -> Result<CommandOutput> {
        let command_line = args.join(" ");
        let output = timeout(limit, self.command(args).output()).await;
        let output =
            output.with_context(|| format!("`{command_line}` timed out after {limit:?}"))?;
        let output = output.with_context(|| format!("cannot start `{command_line}`"))?;
        Ok(CommandOutput::new(command_line, &output))
    }

    /// Runs a command to completion, and runs `action` as soon as the command's stderr contains
    /// `trigger`.
    pub(super) async fn run_with_trigger(
        &self,
        args: &[&str],
        trigger: &str,
        action: impl Future<Output = Result<()>>,
    ) -> Result<CommandOutput> {
        let command_line = args.join(" ");
        let run = async {
            let mut command = self.command(args);
            let child = command.stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut child = child.spawn()?;
            let stderr = child.stderr.take().context("stderr is not piped")?;
            let mut stderr = BufReader::new(stderr);
            let mut stderr_text = String::new();
            while !stderr_text.contains(trigger) {
                let read = stderr.read_line(&mut stderr_text).await?;
                ensure!(
                    read > 0,
                    "the command exited without printing {trigger:?}: {stderr_text}"
                );
            }
            action.await?;
            let rest = stderr.read_to_string(&mut stderr_text);
            let (rest, output) = tokio::join!(rest, child.wait_with_output());
            rest?;
            let mut output = output?;
            output.stderr = stderr_text.into_bytes();
            anyhow::Ok(CommandOutput::new(command_line.clone(), &output))
        };
        let output = timeout(COMMAND_TIMEOUT, run).await;
        let output = output
            .with_context(|| format!("`{command_line}` timed out after {COMMAND_TIMEOUT:?}"))?;
        output.with_context(|| format!("running `{command_line}`"))
    }

    /// Starts all services of the project.
    pub(super) async fn up(&self) -> Result<()> {
        self.run(&["docker-compose", "up", "-d"])
            .await?
            .expect_success()?;
        Ok(())
    }

    /// Removes the project's containers and keeps its volumes.
    pub(super) async fn down(&self) -> Result<()> {
        self.run(&["docker-compose", "down"])
            .await?
            .expect_success()?;
        Ok(())
    }

    /// Removes the project's containers and volumes.
    pub(super) async fn remove(&self) -> Result<()> {
        let args = ["docker-compose", "down", "--volumes", "--remove-orphans"];
        self.run(&args).await?.expect_success()?;
        Ok(())
    }

    /// Runs `mount.sh` and returns its output, whether or not it succeeded.
    pub(super) async fn mount(&self) -> Result<CommandOutput> {
        self.run(&[MOUNT_SCRIPT]).await
    }

    /// Runs `down` and `up`, and checks that the bucket is still mounted.
    pub(super) async fn down_and_up(&self) -> Result<()> {
        self.down().await?;
        self.up().await?;
        self.mount()
            .await?
            .expect_success()?
            .expect_text("is mounted")?;
        Ok(())
    }

    /// Returns `result`, with the container logs added as context if it is an error.
    pub(super) async fn attach_logs_on_error(&self, result: Result<()>) -> Result<()> {
        let Err(error) = result else {
            return Ok(());
        };
        let logs = self.logs().await.unwrap_or_default();
        Err(error.context(format!("container logs:\n{logs}")))
    }

    /// Runs a shell script that stops at the first failing command.
    pub(super) async fn shell(&self, script: &str) -> Result<CommandOutput> {
        self.run(&["sh", "-ec", script]).await
    }

    /// Returns the logs of all containers.
    pub(super) async fn logs(&self) -> Result<String> {
        let output = self.run(&["docker-compose", "logs", "--no-color"]).await?;
        Ok(output.expect_success()?.combined)
    }

    /// Returns the ID of the container that runs `service`.
    pub(super) async fn container(&self, service: &str) -> Result<String> {
        let output = self.run(&["docker-compose", "ps", "-q", service]).await?;
        let id = output.expect_success()?.stdout.trim().to_owned();
        ensure!(!id.is_empty(), "the service {service} has no container");
        Ok(id)
    }

    /// Fails if the logs contain a token, or a warning, error or panic that matches none of the
    /// `expected` substrings.
    pub(super) async fn check_logs_clean(&self, expected: &[&str]) -> Result<()> {
        let logs = self.logs().await?;
        ensure!(
            !TOKEN_PREFIXES.iter().any(|prefix| logs.contains(prefix)),
            "the logs contain a token"
        );
        let is_warning = |line: &&str| {
            ["WARN", "ERROR", "FATAL", "panicked", "error["]
                .iter()
                .any(|word| line.contains(word))
        };
        let unexpected = logs
            .lines()
            .filter(is_warning)
            // With `--profile dev`, the image links the distribution's RocksDB (ADR 0022).
            .filter(|line| !line.contains("links an outdated RocksDB"))
            .find(|line| !expected.iter().any(|known| line.contains(known)));
        match unexpected {
            Some(line) => bail!("unexpected warning or error in the logs: {line}"),
            None => Ok(()),
        }
    }
}

impl CommandOutput {
    fn new(command_line: String, output: &Output) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let stdout = text(&output.stdout);
        Self {
            command_line,
            code: output.status.code().unwrap_or(-1),
            combined: stdout.clone() + &text(&output.stderr),
            stdout,
        }
    }

    /// Fails unless the command exited with code 0.
    pub(super) fn expect_success(self) -> Result<Self> {
        match self.code {
            0 => Ok(self),
            code => bail!(
                "`{}` exited with code {code}: {}",
                self.command_line,
                self.combined.trim()
            ),
        }
    }

    /// Fails if the command exited with code 0.
    pub(super) fn expect_failure(self) -> Result<Self> {
        match self.code {
            0 => bail!(
                "`{}` succeeded but should have failed: {}",
                self.command_line,
                self.combined.trim()
            ),
            _ => Ok(self),
        }
    }

    /// Fails unless the command's stdout or stderr contains `expected`.
    pub(super) fn expect_text(self, expected: &str) -> Result<Self> {
        if self.combined.contains(expected) {
            Ok(self)
        } else {
            bail!(
                "`{}` did not print {expected:?}: {}",
                self.command_line,
                self.combined.trim()
            )
        }
    }

    /// Fails unless the server rejected the command because it had no valid token.
    pub(super) fn expect_unauthenticated(self) -> Result<Self> {
        self.expect_failure()?.expect_text("error[Unauthenticated]")
    }

    /// Fails unless the command printed exactly one line.
    pub(super) fn expect_one_line(self) -> Result<Self> {
        match self.combined.trim().lines().count() {
            1 => Ok(self),
            _ => bail!(
                "`{}` did not print exactly one line: {}",
                self.command_line,
                self.combined.trim()
            ),
        }
    }
}

/// Returns an S3 client that accesses the bucket from the host, bypassing Arustio.
pub(super) fn bucket(user: &str, password: &str) -> Result<AmazonS3> {
    direct_s3::bucket(STORE_ENDPOINT, BUCKET, user, password)
}
