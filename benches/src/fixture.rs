//! The benchmark fixture: real server processes on free ports, which are stopped at the end.

pub(crate) mod synthetic;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_chaos::host::{number_after, token_in};
use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::processes::{
    self, ACCESS_KEY, ArustioCommand, BuiltinS3Endpoints, Process, S3Choice, SECRET_KEY, StoreLink,
};
use arustio_testkit::s3::S3Operation;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;

use crate::cpu::Role;
use crate::namespace_loader::NamespaceLoader;
use crate::report::{StoreTraffic, price};
use crate::service::Service;

/// The bucket that is mounted at `/data`.
pub(crate) const BUCKET: &str = "bench";

/// An S3 server and an Arustio server that has the bucket mounted at `/data`.
#[derive(Debug)]
pub(crate) struct Fixture {
    temp_dir: tempfile::TempDir,
    bin_dir: PathBuf,
    endpoint: String,
    /// The endpoint of the S3 server's request counters, or `None` if it has none.
    stats: Option<String>,
    cli: ArustioCommand,
    /// The S3 server, or `None` if it runs in this process.
    s3: Option<Process>,
    /// The Arustio server, or `None` while it is stopped so that its data can be inspected.
    server: Option<Process>,
    /// The address of the Arustio server's HTTP listener.
    http: String,
    /// The block node and S3 endpoint, if they do not run in `server`.
    node: Option<Process>,
}

/// The timing, output size and memory use of a CLI command.
#[derive(Debug)]
pub(crate) struct CommandStats {
    /// The time from the command's start to its first line of output.
    pub(crate) first_line: Duration,
    /// The time from the command's start to its exit.
    pub(crate) total: Duration,
    /// The number of lines of output.
    pub(crate) lines: u64,
    /// The peak resident set size, in bytes.
    pub(crate) peak_rss: u64,
}

fn create_temp_dir() -> std::io::Result<tempfile::TempDir> {
    tempfile::Builder::new().prefix("arustio-bench-").tempdir()
}

/// Returns the directory of this program, which also contains `fake-s3`.
///
/// The S3 server is not taken from `--bin-dir`, so that different builds of Arustio are measured
/// against the same store.
pub(crate) fn tools_dir() -> Result<PathBuf> {
    let mut path = std::env::current_exe()?;
    path.pop();
    Ok(path)
}

/// Returns the space-separated CLI arguments that mount the bucket of the store at `endpoint`.
pub(crate) fn mount_command(endpoint: &str) -> String {
    format!(
        "fs mount /data s3://{BUCKET} -o access_key_id={ACCESS_KEY} \
         -o secret_access_key={SECRET_KEY} -o endpoint={endpoint}"
    )
}

impl Fixture {
    /// Starts the servers, with a store that delays each response by `store_delay`, and mounts the
    /// bucket.
    pub(crate) async fn start(
        bin_dir: &Path,
        settings: &[(&str, &str)],
        store_delay: Duration,
    ) -> Result<Self> {
        let link = StoreLink {
            delay: store_delay,
            bytes_per_second: None,
        };
        Self::with_link(bin_dir, settings, link).await
    }

    /// Starts the servers, with the store behind a simulated network, and mounts the bucket.
    pub(crate) async fn with_link(
        bin_dir: &Path,
        settings: &[(&str, &str)],
        link: StoreLink,
    ) -> Result<Self> {
        let (s3, BuiltinS3Endpoints { endpoint, stats }) =
            processes::start_builtin_s3(&tools_dir()?, BUCKET, link).await?;
        Self::with_store(
            Some(s3),
            endpoint,
            Some(stats),
            create_temp_dir()?,
            bin_dir,
            settings,
        )
        .await
    }

    /// Starts a fixture for a comparison with third-party tools. Uses the S3 server `s3` unless
    /// `delay` is nonzero, because only the built-in server can simulate latency.
    pub(crate) async fn for_comparison(
        bin_dir: &Path,
        s3: S3Choice,
        delay: Duration,
    ) -> Result<Self> {
        if s3 == S3Choice::Builtin || !delay.is_zero() {
            return Self::start(bin_dir, &[], delay).await;
        }
        let temp_dir = create_temp_dir()?;
        let objects = temp_dir.path().join("store");
        let (s3, endpoint) = processes::start_s3(s3, &tools_dir()?, &objects, BUCKET).await?;
        Self::with_store(Some(s3), endpoint, None, temp_dir, bin_dir, &[]).await
    }

    async fn with_store(
        s3: Option<Process>,
        endpoint: String,
        stats: Option<String>,
        temp_dir: tempfile::TempDir,
        bin_dir: &Path,
        settings: &[(&str, &str)],
    ) -> Result<Self> {
        let data = temp_dir.path().join("server");
        let server = ServerProcess::start(bin_dir, &data, settings).await?;
        let fixture = Self {
            cli: ArustioCommand::new(bin_dir, &server.grpc, temp_dir.path()),
            temp_dir,
            bin_dir: bin_dir.to_owned(),
            endpoint,
            stats,
            s3,
            server: Some(server.process),
            http: server.http,
            node: None,
        };
        fixture.mount().await?;
        Ok(fixture)
    }

    /// Starts a block node and an S3 endpoint at `s3_address`, in a process that joins the server.
    async fn start_node(&mut self, s3_address: &str) -> Result<()> {
        let roles = "block,s3";
        let issued = self
            .measure(&["admin", "join-token", "--role", roles])
            .await?;
        let token = token_in(&[issued])?;
        let mut command = Command::new(self.bin_dir.join("arustio-server"));
        ServerProcess::configure(&mut command, &self.path("node"));
        command.args(["--role", roles, "--join", self.cli.server()]);
        command.args(["--s3-listen", s3_address]);
        command.env("ARUSTIO_JOIN_TOKEN", token);
        self.node = Some(ServerProcess::spawn(&mut command).await?.process);
        Ok(())
    }

    async fn mount(&self) -> Result<()> {
        let command = mount_command(&self.endpoint);
        self.cli
            .run(&Vec::from_iter(command.split(' ')))
            .await
            .map(drop)
    }

    /// Unmounts the bucket and mounts it again, which drops its cached metadata.
    pub(crate) async fn remount(&self) -> Result<()> {
        self.cli.run(&["fs", "unmount", "/data"]).await?;
        self.mount().await
    }

    /// Returns the URL of the S3 server.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns a CLI that is configured for this fixture's server.
    pub(crate) fn cli(&self) -> &ArustioCommand {
        &self.cli
    }

    /// Returns the directory that contains the Arustio binaries.
    pub(crate) fn bin_dir(&self) -> &Path {
        &self.bin_dir
    }

    /// Connects a client that adds generated entries to the namespace without creating objects in
    /// the store.
    pub(crate) async fn loader(&self) -> Result<NamespaceLoader> {
        NamespaceLoader::connect(self.cli.server()).await
    }

    /// Returns the directory of the key-value database that holds the server's metadata.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.path("server").join("meta").join("state")
    }

    /// Stops the Arustio server gracefully, so that its data can be inspected.
    pub(crate) async fn stop_server(&mut self) -> Result<()> {
        match self.server.take() {
            Some(server) => server.stop().await,
            None => Ok(()),
        }
    }

    /// Restarts the Arustio server with its existing data directory.
    pub(crate) async fn start_server(&mut self, settings: &[(&str, &str)]) -> Result<()> {
        let data = self.path("server");
        let server = ServerProcess::start(&self.bin_dir, &data, settings).await?;
        self.cli = ArustioCommand::new(&self.bin_dir, &server.grpc, self.temp_dir.path());
        self.server = Some(server.process);
        self.http = server.http;
        Ok(())
    }

    /// Returns the server's process ID.
    pub(crate) fn server_id(&self) -> Result<u32> {
        let id = self.server.as_ref().and_then(Process::id);
        id.context("the server is not running")
    }

    /// Returns the address of the metadata server's metrics, or `None` if its process also has
    /// other roles.
    pub(crate) fn separate_leader_http(&self) -> Option<&str> {
        self.node.is_some().then_some(self.http.as_str())
    }

    /// Returns the server's peak resident memory, in bytes.
    pub(crate) fn server_peak_memory(&self) -> Result<u64> {
        peak_memory_of(self.server_id()?)
    }

    /// Returns the path of `name` in the fixture's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// Runs one command with `--json` and returns its result.
    pub(crate) async fn measure(&self, arguments: &[&str]) -> Result<Value> {
        self.service().measure(arguments).await
    }

    /// Returns the CLI together with the processes whose CPU time is measured: the Arustio and S3
    /// servers.
    pub(crate) fn service(&self) -> Service<'_> {
        let store = self.s3.as_ref().and_then(Process::id);
        let mut processes = vec![(Role::Store, store.unwrap_or_else(std::process::id))];
        let servers = self.server.iter().chain(&self.node).filter_map(Process::id);
        processes.extend(servers.map(|id| (Role::Server, id)));
        Service {
            cli: &self.cli,
            processes,
            servers: 1,
        }
    }

    /// Runs an S3 operation in a child process directly against the store, bypassing Arustio, and
    /// returns its rate. The rate is in bytes per second, except for the `fill` operation, which
    /// creates many small objects and reports objects per second.
    pub(crate) async fn plain(&self, operation: &str, extra_args: &[&str]) -> Result<f64> {
        let program = std::env::current_exe()?;
        let output = Command::new(program)
            .args(["plain", operation, &self.endpoint, BUCKET])
            .args(extra_args)
            .kill_on_drop(true)
            .output()
            .await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "plain {operation} failed: {stderr}"
        );
        let value: Value = serde_json::from_slice(&output.stdout)?;
        let bytes = value["bytes"]
            .as_f64()
            .context("the helper's output has no `bytes`")?;
        Ok(bytes
            / value["seconds"]
                .as_f64()
                .context("the helper's output has no `seconds`")?)
    }

    /// Returns the number of object bytes that the S3 server has sent so far.
    pub(crate) async fn store_bytes(&self) -> Result<f64> {
        let stats = self.stats.as_ref().context("this store has no counters")?;
        bytes_sent(&processes::stats(stats).await?)
    }

    /// Returns the traffic of the S3 server since it started.
    pub(crate) async fn store_traffic(&self) -> Result<StoreTraffic> {
        let stats = self.stats.as_ref().context("this store has no counters")?;
        let stats = processes::stats(stats).await?;
        let operations = stats["operations"]
            .as_object()
            .context("the store's counters have no `operations`")?;
        let total = |counter: &str| {
            let counts = operations.values().filter_map(|one| one[counter].as_u64());
            counts.sum()
        };
        Ok(StoreTraffic {
            requests: total("requests"),
            bytes_read: bytes_sent(&stats)? as u64,
            bytes_written: total("bytes_in"),
        })
    }

    /// Returns the price of the S3 server's requests since it started, in GET requests.
    pub(crate) async fn store_price(&self) -> Result<f64> {
        let stats = self.stats.as_ref().context("this store has no counters")?;
        let stats = processes::stats(stats).await?;
        let prices = S3Operation::ALL.iter().filter_map(|operation| {
            let requests = stats["operations"][operation.name()]["requests"].as_f64()?;
            Some(requests * price(*operation))
        });
        Ok(prices.sum())
    }

    /// Returns the store's traffic since it started, or `None` if the store does not count it.
    pub(crate) async fn traffic_if_counted(&self) -> Result<Option<StoreTraffic>> {
        if self.stats.is_none() {
            return Ok(None);
        }
        self.store_traffic().await.map(Some)
    }

    /// Returns the store's traffic after `before`, a result of [`Self::traffic_if_counted`].
    pub(crate) async fn traffic_since(
        &self,
        before: Option<StoreTraffic>,
    ) -> Result<Option<StoreTraffic>> {
        let now = self.traffic_if_counted().await?;
        Ok(now.zip(before).map(|(now, before)| now.since(before)))
    }

    /// Runs a CLI command and measures its timing, output lines and peak memory.
    pub(crate) async fn watch(&self, arguments: &[&str]) -> Result<CommandStats> {
        let started = Instant::now();
        let mut child = self
            .cli
            .command()
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()?;
        let pid = child.id().context("the command exited immediately")?;
        let stdout = child
            .stdout
            .take()
            .context("cannot capture the command's output")?;
        let memory = tokio::spawn(peak_memory(pid));
        let mut reader = BufReader::with_capacity(1 << 16, stdout);
        let mut line = String::new();
        ensure!(
            reader.read_line(&mut line).await? > 0,
            "the command printed nothing"
        );
        let first_line = started.elapsed();
        let mut rest = Vec::new();
        let mut lines = 1;
        loop {
            rest.clear();
            if reader.read_buf(&mut rest).await? == 0 {
                break;
            }
            lines += rest.iter().filter(|byte| **byte == b'\n').count() as u64;
        }
        let status = child.wait().await?;
        ensure!(status.success(), "the command failed with {status}");
        Ok(CommandStats {
            first_line,
            total: started.elapsed(),
            lines,
            peak_rss: memory.await?,
        })
    }

    /// Stops the servers and deletes the temporary directory.
    pub(crate) async fn stop(self) -> Result<()> {
        if let Some(node) = self.node {
            node.stop().await?;
        }
        if let Some(server) = self.server {
            server.stop().await?;
        }
        if let Some(s3) = self.s3 {
            s3.stop().await?;
        }
        self.temp_dir
            .close()
            .context("cannot remove the temporary directory")
    }
}

/// Returns the total `GetObject` response bytes in the S3 server's counters.
fn bytes_sent(stats: &Value) -> Result<f64> {
    let operations = stats["operations"]
        .as_object()
        .context("the store's counters have no `operations`")?;
    let reads = operations
        .iter()
        .filter(|(name, _)| name.contains("GetObject"));
    Ok(reads.filter_map(|(_, one)| one["bytes_out"].as_f64()).sum())
}

/// Polls a process until it exits and returns its peak resident memory, in bytes.
async fn peak_memory(pid: u32) -> u64 {
    let mut peak = 0;
    // A zombie process reports no memory.
    while let Ok(bytes) = peak_memory_of(pid) {
        peak = peak.max(bytes);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    peak
}

/// Returns the peak resident memory of a running process, in bytes.
pub(crate) fn peak_memory_of(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(number_after(&status, "VmHWM:", 0)? << 10)
}
