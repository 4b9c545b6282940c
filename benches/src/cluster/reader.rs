//! Reads files in processes on simulated hosts, and verifies their output.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_chaos::host::SimulatedHost;
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use futures::future::try_join_all;
use tokio::process::Child;

use super::data::{self, DataFile};

/// A running `arustio fs cat` or `curl`. It blocks while its output is not consumed.
pub(super) struct Reader {
    process: Child,
    host: String,
}

impl Reader {
    /// Verifies that `files` are next in the output, and returns the longest wait for data.
    pub(super) async fn consume(&mut self, files: &[DataFile]) -> Result<Duration> {
        let output = self.process.stdout.as_mut().context("no output")?;
        let verified = data::verify(output, files).await;
        verified.with_context(|| format!("a read on {} failed; see its log", self.host))
    }

    /// Waits for the process to exit. Fails if it reports an error or has more output.
    pub(super) async fn finish(self) -> Result<()> {
        let output = self.process.wait_with_output().await?;
        let host = self.host;
        ensure!(
            output.status.success(),
            "a read on {host} failed; see its log"
        );
        ensure!(
            output.stdout.is_empty(),
            "a read on {host} returned too much data"
        );
        Ok(())
    }
}

/// Starts a process that writes `files` to `output` in order.
pub(super) fn start_reader(
    host: &SimulatedHost,
    files: &[DataFile],
    output: Stdio,
) -> Result<Reader> {
    let mut command = host.cli_command()?;
    command
        .args(["fs", "cat"])
        .args(files.iter().map(DataFile::path));
    Ok(Reader {
        process: command.stdout(output).spawn()?,
        host: host.name.clone(),
    })
}

/// Reads and verifies `files` in a new process.
pub(super) async fn read_files(host: &SimulatedHost, files: &[DataFile]) -> Result<()> {
    let mut reader = start_reader(host, files, Stdio::piped())?;
    reader.consume(files).await?;
    reader.finish().await
}

/// Downloads `file` from its `url` in the store with one request, and verifies it.
pub(super) async fn read_from_store(
    host: &SimulatedHost,
    url: &str,
    file: &DataFile,
) -> Result<()> {
    let mut command = host.enter()?;
    command.args(["curl", "--silent", "--show-error", "--fail", url]);
    command.args(["--aws-sigv4", "aws:amz:us-east-1:s3"]);
    command.args(["--user", &format!("{ACCESS_KEY}:{SECRET_KEY}")]);
    command.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    let mut reader = Reader {
        process: command.stdout(Stdio::piped()).spawn()?,
        host: host.name.clone(),
    };
    reader.consume(std::slice::from_ref(file)).await?;
    reader.finish().await
}

/// Divides `files` among concurrent `processes`, which are spread over `hosts`, and reads them.
pub(super) async fn read_shards(
    hosts: &[SimulatedHost],
    processes: usize,
    files: &[DataFile],
) -> Result<()> {
    let shards = files.chunks(files.len().div_ceil(processes));
    let reads = shards
        .zip(hosts.iter().cycle())
        .map(|(shard, host)| read_files(host, shard));
    try_join_all(reads).await?;
    Ok(())
}
