//! A single `arustio-server` process that belongs to its handle, for callers that choose its flags,
//! environment or resource limits.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use crate::processes::Process;

/// The start of the line that a server prints when it is ready. Its addresses follow.
pub(super) const READY_PREFIX: &str = "ready: ";

/// A server that is ready. It is killed when this value is dropped.
#[derive(Debug)]
pub struct ServerProcess {
    /// The handle with which to stop or kill the server.
    pub process: Process,
    /// The address of the gRPC listener.
    pub grpc: String,
    /// The address of the listener for block data.
    pub frames: String,
    /// The address of the HTTP listener.
    pub http: String,
}

impl ServerProcess {
    /// Starts the `arustio-server` in `bin_dir` with `settings` as environment variables.
    ///
    /// # Errors
    /// Fails in the same cases as [`spawn`](Self::spawn).
    pub async fn start(bin_dir: &Path, data: &Path, settings: &[(&str, &str)]) -> Result<Self> {
        let mut command = Command::new(bin_dir.join("arustio-server"));
        Self::configure(&mut command, data);
        Self::spawn(command.envs(settings.iter().copied())).await
    }

    /// Completes `command`, which runs a server binary, with free loopback ports and the data
    /// directory `data`.
    pub fn configure(command: &mut Command, data: &Path) {
        Self::configure_at(command, data, "127.0.0.1:0");
    }

    /// Like [`configure`](Self::configure), but the gRPC listener binds `address`.
    pub fn configure_at(command: &mut Command, data: &Path, address: &str) {
        command.args(["--listen", address, "--http-listen", "127.0.0.1:0"]);
        command.arg("--data-dir").arg(data);
        command.env("ARUSTIO_LOG", "warn");
        // Parsing a system's whole bundle would take longer than starting the server.
        command.env_remove("AWS_CA_BUNDLE");
        command.env_remove("ARUSTIO_CONFIG").kill_on_drop(true);
    }

    /// Spawns a server command, and waits until the server is ready.
    ///
    /// # Errors
    /// Fails if the server exits or times out before it is ready.
    pub async fn spawn(command: &mut Command) -> Result<Self> {
        let mut process = Process::spawn("arustio-server", command)?;
        let line = process.first_line().await?;
        ensure!(line.starts_with(READY_PREFIX), "the server printed: {line}");
        let address = |name| {
            let mut words = line.split_whitespace().skip_while(|word| *word != name);
            let address = words.nth(1).map(str::to_owned);
            address.with_context(|| format!("the server printed no {name} address: {line}"))
        };
        Ok(Self {
            grpc: address("grpc")?,
            frames: address("frames")?,
            http: address("http")?,
            process,
        })
    }
}
