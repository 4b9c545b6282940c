//! What the benchmarks do on a simulated host: reading files, and measuring its link and its server.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_server::http_client::http_get;
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use futures::future::try_join_all;
use tokio::process::Child;

use super::data::{self, DataFile};
use super::report::LinkBytes;
use crate::host::{SimulatedHost, number_after};

/// A running `arustio fs cat` or `curl`. It blocks while its output is not consumed.
pub(super) struct Reader {
    process: Child,
    host: String,
}

impl SimulatedHost {
    /// Returns the kernel's counters for the link, which include protocol headers.
    pub(super) fn link_bytes(&self) -> Result<LinkBytes> {
        let table = fs::read_to_string(format!("/proc/{}/net/dev", self.holder_id()?))?;
        Ok(LinkBytes {
            received: number_after(&table, "eth0:", 0)?,
            sent: number_after(&table, "eth0:", 8)?,
        })
    }

    /// Returns the server's resident memory.
    pub(super) fn server_memory_bytes(&self) -> Result<u64> {
        let id = self.server_id()?;
        let status = fs::read_to_string(format!("/proc/{id}/status"))?;
        Ok(number_after(&status, "VmRSS:", 0)? << 10)
    }

    /// Returns the number of TCP connections to the block node.
    pub(super) async fn block_connections(&self) -> Result<u64> {
        let metrics = http_get(&self.http_address(), "/metrics").await?.text;
        number_after(&metrics, r#"server_block_connections{wire="tcp"}"#, 0)
    }

    /// Starts a process that writes `files` to `output` in order.
    pub(super) fn start_reader(&self, files: &[DataFile], output: Stdio) -> Result<Reader> {
        let mut command = self.cli_command()?;
        command
            .args(["fs", "cat"])
            .args(files.iter().map(DataFile::path));
        Ok(Reader {
            process: command.stdout(output).spawn()?,
            host: self.name.clone(),
        })
    }

    /// Reads and verifies `files` in a new process.
    pub(super) async fn read(&self, files: &[DataFile]) -> Result<()> {
        let mut reader = self.start_reader(files, Stdio::piped())?;
        reader.consume(files).await?;
        reader.finish().await
    }

    /// Downloads `file` from its `url` in the store with one request, and verifies it.
    pub(super) async fn read_from_store(&self, url: &str, file: &DataFile) -> Result<()> {
        let mut command = self.enter()?;
        command.args(["curl", "--silent", "--show-error", "--fail", url]);
        command.args(["--aws-sigv4", "aws:amz:us-east-1:s3"]);
        command.args(["--user", &format!("{ACCESS_KEY}:{SECRET_KEY}")]);
        command.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        let mut reader = Reader {
            process: command.stdout(Stdio::piped()).spawn()?,
            host: self.name.clone(),
        };
        reader.consume(std::slice::from_ref(file)).await?;
        reader.finish().await
    }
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

/// Divides `files` among concurrent `processes`, which are spread over `hosts`, and reads them.
pub(super) async fn read_shards(
    hosts: &[SimulatedHost],
    processes: usize,
    files: &[DataFile],
) -> Result<()> {
    let shards = files.chunks(files.len().div_ceil(processes));
    let reads = shards
        .zip(hosts.iter().cycle())
        .map(|(shard, host)| host.read(shard));
    try_join_all(reads).await?;
    Ok(())
}
