//! Starts stores, the CLI and other child processes for the demo, tests and benchmarks. The module
//! [`cluster`](crate::cluster) starts `arustio-server`.
//!
//! Other processes on the machine are not affected: servers listen on free ports, are signaled by
//! PID and never by name, and are killed when their handle is dropped.

mod requests;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use object_store::aws::AmazonS3;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use self::requests::CounterSource;
pub use self::requests::{S3RequestCounts, stats};
use crate::direct_s3;
use crate::network;
use crate::wait::retry_for;

/// The access key ID of every S3 server that this module starts. It grants access to nothing else.
pub const ACCESS_KEY: &str = "minioadmin";
/// The secret access key that belongs to [`ACCESS_KEY`].
pub const SECRET_KEY: &str = "minioadmin";
/// The range from which loopback ports are chosen. It is below the kernel's ephemeral range, so an
/// outgoing connection cannot take a node's port while the node is down.
const LOOPBACK_PORT_RANGE: std::ops::Range<u16> = 20_000..32_000;
/// Maximum number of random ports to try when searching for a free one.
const MAX_PORT_ATTEMPTS: usize = 1000;

/// The S3 server implementation to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum S3Choice {
    /// The in-memory S3 server from this repository.
    #[value(alias = "testkit")]
    Builtin,
    /// MinIO, from the `PATH` or installed on first use.
    Minio,
}

/// Timeout for a server to start. Even on a busy machine, it is reached only if the server hangs.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// A child server process. It is killed if dropped without a call to [`stop`](Self::stop).
#[derive(Debug)]
pub struct Process {
    name: &'static str,
    child: Child,
}

impl Process {
    /// Spawns `command` with its stdout piped. `name` identifies the process in error messages.
    pub fn spawn(name: &'static str, command: &mut Command) -> Result<Self> {
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name, child })
    }

    /// Waits for the first line of the process's stdout and returns it. Can be called only once.
    pub async fn first_line(&mut self) -> Result<String> {
        let stdout = self
            .child
            .stdout
            .take()
            .context("stdout has already been read")?;
        let mut lines = BufReader::new(stdout).lines();
        let line = timeout(START_TIMEOUT, lines.next_line())
            .await
            .with_context(|| format!("{} printed nothing within {START_TIMEOUT:?}", self.name))??;
        // Drain the remaining output, so that the process never blocks on a full pipe.
        tokio::spawn(async move {
            let mut rest = lines.into_inner();
            let mut sink = Vec::new();
            while matches!(rest.read_buf(&mut sink).await, Ok(1..)) {
                sink.clear();
            }
        });
        line.with_context(|| format!("{} exited without printing anything", self.name))
    }

    /// Returns the process ID, or `None` if the process has been reaped.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(mut self) -> Result<()> {
        let killed = self.child.kill().await;
        killed.with_context(|| format!("cannot kill {}", self.name))
    }

    /// Sends SIGTERM and waits for the process to exit. Fails if it times out or exits with an
    /// error.
    pub async fn stop(mut self) -> Result<()> {
        let Some(id) = self.child.id() else {
            bail!("{} has already exited", self.name);
        };
        let id = i32::try_from(id).context("invalid process ID")?;
        let pid = rustix::process::Pid::from_raw(id).context("invalid process ID")?;
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let status = timeout(STOP_TIMEOUT, self.child.wait())
            .await
            .with_context(|| format!("{} ignored SIGTERM", self.name))??;
        ensure!(
            status.success() || self.name == "minio",
            "{} exited with {status}",
            self.name
        );
        Ok(())
    }

    /// Leaves the process running and returns its process ID.
    pub fn detach(self) -> u32 {
        let id = self.child.id().unwrap_or_default();
        std::mem::forget(self.child);
        id
    }
}

/// The network location of a process: loopback, or a network namespace with its own IP address.
#[derive(Debug, Clone)]
pub struct ProcessHost {
    namespace: Option<String>,
    address: IpAddr,
}

impl ProcessHost {
    /// Returns a host that runs processes on the loopback interface.
    pub fn loopback() -> Self {
        Self {
            namespace: None,
            address: Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// Returns a host that runs processes in the network namespace `name`, whose IP address is
    /// `address`.
    pub fn namespace(name: String, address: IpAddr) -> Self {
        Self {
            namespace: Some(name),
            address,
        }
    }

    fn command(&self, program: &Path) -> Command {
        network::command_in(self.namespace.as_deref(), program).into()
    }
}

/// Starts an S3 server on loopback with one bucket, and returns its process and endpoint URL.
pub async fn start_s3(
    choice: S3Choice,
    bin_dir: &Path,
    data: &Path,
    bucket: &str,
) -> Result<(Process, String)> {
    let (s3, store) = start_s3_in(&ProcessHost::loopback(), choice, bin_dir, data, bucket).await?;
    Ok((s3, store.endpoint))
}

/// The endpoint and request counters of a running S3 server.
#[derive(Debug, Clone)]
pub struct RunningS3 {
    /// The URL of the S3 API.
    pub endpoint: String,
    counter: CounterSource,
}

impl RunningS3 {
    /// Returns the number of requests that the server has received, by operation, or `None` if the
    /// server does not report them.
    pub async fn requests(&self) -> Result<Option<S3RequestCounts>> {
        self.counter.read().await
    }
}

/// Starts an S3 server on `host` with one bucket, and waits until it accepts connections.
pub async fn start_s3_in(
    host: &ProcessHost,
    choice: S3Choice,
    bin_dir: &Path,
    data: &Path,
    bucket: &str,
) -> Result<(Process, RunningS3)> {
    match choice {
        S3Choice::Builtin => {
            let (s3, endpoints) =
                start_builtin_s3_in(host, bin_dir, bucket, StoreLink::default()).await?;
            Ok((s3, endpoints.into()))
        }
        S3Choice::Minio => {
            let (s3, endpoint) = start_minio(host, data, bucket).await?;
            wait_for_http(&endpoint).await?;
            let store = RunningS3 {
                counter: CounterSource::Minio(endpoint.clone()),
                endpoint,
            };
            Ok((s3, store))
        }
    }
}

/// The URLs on which the built-in S3 server listens.
#[derive(Debug, Clone)]
pub struct BuiltinS3Endpoints {
    /// The URL of the S3 API.
    pub endpoint: String,
    /// The base URL of the statistics endpoint (`GET /stats`).
    pub stats: String,
}

impl From<BuiltinS3Endpoints> for RunningS3 {
    fn from(endpoints: BuiltinS3Endpoints) -> Self {
        Self {
            endpoint: endpoints.endpoint,
            counter: CounterSource::Builtin(endpoints.stats),
        }
    }
}

/// The simulated network between the built-in S3 server and its clients. The default has no added
/// latency and no bandwidth limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct StoreLink {
    /// The latency added to each response.
    pub delay: Duration,
    /// The bandwidth of each connection in each direction; `None` is unlimited.
    pub bytes_per_second: Option<NonZeroU64>,
}

/// Starts the built-in S3 server with the bucket, behind a simulated network.
pub async fn start_builtin_s3(
    bin_dir: &Path,
    bucket: &str,
    link: StoreLink,
) -> Result<(Process, BuiltinS3Endpoints)> {
    start_builtin_s3_in(&ProcessHost::loopback(), bin_dir, bucket, link).await
}

/// Starts the built-in S3 server on `host` with the bucket, behind a simulated network.
pub async fn start_builtin_s3_in(
    host: &ProcessHost,
    bin_dir: &Path,
    bucket: &str,
    link: StoreLink,
) -> Result<(Process, BuiltinS3Endpoints)> {
    let mut command = host.command(&bin_dir.join("fake-s3"));
    let any_port = SocketAddr::new(host.address, 0).to_string();
    command.args(["--listen", &any_port, "--bucket", bucket]);
    command.args(["--stats-listen", &any_port]);
    command.args(["--delay-ms", &link.delay.as_millis().to_string()]);
    if let Some(rate) = link.bytes_per_second {
        command.args(["--connection-bandwidth", &rate.to_string()]);
    }
    command.args(["--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY]);
    let mut process = Process::spawn("fake-s3", &mut command)?;
    let line = process.first_line().await?;
    let ready: Value =
        serde_json::from_str(&line).context("cannot parse the first line of fake-s3's output")?;
    let address = |name| ready[name].as_str().map(str::to_owned).context(name);
    let endpoints = BuiltinS3Endpoints {
        endpoint: address("endpoint")?,
        stats: address("stats")?,
    };
    Ok((process, endpoints))
}

async fn start_minio(host: &ProcessHost, data: &Path, bucket: &str) -> Result<(Process, String)> {
    // A port that is free on the host is also free in a new network namespace.
    let (mut command, endpoint) = minio_command(host, free_port()?, data, bucket).await?;
    let mut process = Process::spawn("minio", &mut command)?;
    process.child.stdout.take();
    Ok((process, endpoint))
}

/// Creates `bucket` under `data`, and returns the command that serves it with MinIO and its endpoint.
/// The command can be spawned again to restart the store.
///
/// # Errors
/// Fails if MinIO cannot be found or installed, or if `data` is not writable.
pub async fn minio_command(
    host: &ProcessHost,
    port: u16,
    data: &Path,
    bucket: &str,
) -> Result<(Command, String)> {
    let program = find_minio().await?;
    std::fs::create_dir_all(data.join(bucket))?;
    let address = SocketAddr::new(host.address, port).to_string();
    let mut command = host.command(&program);
    command.args(["server", "--quiet", "--address", &address]);
    command.args(["--console-address", "127.0.0.1:0"]).arg(data);
    command.env("MINIO_ROOT_USER", ACCESS_KEY);
    command.env("MINIO_ROOT_PASSWORD", SECRET_KEY);
    // Allow the metrics to be read without credentials.
    command.env("MINIO_PROMETHEUS_AUTH_TYPE", "public");
    Ok((command, format!("http://{address}")))
}

/// Returns an S3 client for a bucket on a server that this module started. The client bypasses
/// Arustio.
pub fn bucket(endpoint: &str, bucket: &str) -> Result<AmazonS3> {
    direct_s3::bucket(endpoint, bucket, ACCESS_KEY, SECRET_KEY)
}

/// Returns a loopback port that was free a moment ago, for programs that do not accept port 0.
pub fn free_port() -> Result<u16> {
    Ok(reserve_port()?.local_addr()?.port())
}

/// Returns a listener on a free loopback port, which holds that port until it is dropped.
pub(crate) fn reserve_port() -> Result<TcpListener> {
    let attempts = (0..MAX_PORT_ATTEMPTS).map(|_| rand::random_range(LOOPBACK_PORT_RANGE));
    let mut attempts =
        attempts.filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
    attempts.next().context("cannot find a free port")
}

/// Raises this process's soft limit on open files to its hard limit, as `arustio-server` does.
pub fn raise_open_file_limit() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("cannot raise the limit on open files")
}

/// Returns the path of the program `name` in `PATH`, if it is there.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|dir| dir.join(name));
    candidates.find(|candidate| candidate.is_file())
}

/// Returns the path of MinIO. If it is not on the `PATH`, installs it once into the user's cache
/// directory: from conda-forge if `micromamba` is available, and otherwise by building it with Go.
///
/// # Errors
/// Fails if MinIO is missing and cannot be installed.
pub async fn find_minio() -> Result<PathBuf> {
    if let Some(found) = installed_minio() {
        return Ok(found);
    }
    let cache = user_cache()?.join("arustio").join("bin");
    let prefix = cache.with_file_name("minio");
    if install_conda_package("minio-server", &prefix).await {
        return Ok(prefix.join("bin").join("minio"));
    }
    std::fs::create_dir_all(&cache)?;
    eprintln!("building MinIO with Go (first run only, about four minutes)");
    let status = Command::new("go")
        .args(["install", "github.com/minio/minio@latest"])
        .env("GOBIN", &cache)
        .status()
        .await
        .context("MinIO is missing; put `minio` on the PATH, or install micromamba or Go")?;
    ensure!(status.success(), "Go could not build MinIO");
    Ok(cache.join("minio"))
}

/// Returns the path of MinIO if it is on the `PATH`, or if [`find_minio`] has installed it.
fn installed_minio() -> Option<PathBuf> {
    find_program("minio").or_else(|| {
        let cache = user_cache().ok()?.join("arustio");
        let candidates = ["bin/minio", "minio/bin/minio"].map(|path| cache.join(path));
        candidates.into_iter().find(|path| path.is_file())
    })
}

/// Installs a conda-forge package into a new environment at `prefix`, and returns whether that worked.
async fn install_conda_package(package: &str, prefix: &Path) -> bool {
    let Some(micromamba) = find_program("micromamba") else {
        return false;
    };
    eprintln!("installing {package} into {}", prefix.display());
    let mut command = Command::new(micromamba);
    command.args(["create", "--yes", "--quiet", "--channel", "conda-forge"]);
    command.arg("--prefix").arg(prefix).arg(package);
    command.status().await.is_ok_and(|status| status.success())
}

/// Returns the current user's cache directory: `$XDG_CACHE_HOME`, or else `$HOME/.cache`.
pub fn user_cache() -> Result<PathBuf> {
    if let Some(dir) = std::env::var_os("XDG_CACHE_HOME") {
        return Ok(dir.into());
    }
    let home = std::env::var_os("HOME").context("neither XDG_CACHE_HOME nor HOME is set")?;
    Ok(PathBuf::from(home).join(".cache"))
}

/// Waits until `endpoint` accepts TCP connections.
pub async fn wait_for_http(endpoint: &str) -> Result<()> {
    let address = endpoint.trim_start_matches("http://");
    let connect = async || Ok(TcpStream::connect(address).await?);
    let connected = retry_for(START_TIMEOUT, connect).await;
    connected.with_context(|| format!("cannot connect to {endpoint}"))?;
    Ok(())
}

/// Runs the `arustio` CLI as a subprocess against a given server.
#[derive(Debug, Clone)]
pub struct ArustioCommand {
    program: PathBuf,
    server: String,
    home: PathBuf,
    token: Option<String>,
}

impl ArustioCommand {
    /// Creates a CLI runner that connects to `server` and uses a private configuration directory
    /// under `home`.
    pub fn new(bin_dir: &Path, server: &str, home: &Path) -> Self {
        Self {
            program: bin_dir.join("arustio"),
            server: server.to_owned(),
            home: home.join("config"),
            token: None,
        }
    }

    /// Authenticates with an access token instead of the server's local token.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        self.token = Some(token.to_owned());
        self
    }

    /// Returns the path of the `arustio` binary.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the server address that the CLI connects to.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// Returns an `arustio` command with its environment set. The caller adds the arguments.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env("ARUSTIO_SERVER", &self.server);
        command.env("XDG_CONFIG_HOME", &self.home);
        command.envs(self.token.iter().map(|token| ("ARUSTIO_TOKEN", token)));
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs the CLI and returns its stdout. If the CLI fails, the error contains its stderr.
    pub async fn output(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let output = self.command().args(arguments).output().await?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            bail!("arustio {}: {}", arguments.join(" "), stderr.trim());
        }
        Ok(output.stdout)
    }

    /// Runs the CLI with `--json`, and returns the summary on its last line of output, or `None` if
    /// that line is missing or not JSON.
    pub async fn run(&self, arguments: &[&str]) -> Result<Option<Value>> {
        let with_json: Vec<&str> = ["--json"].iter().chain(arguments).copied().collect();
        let output = self.output(&with_json).await?;
        let lines = output.split(|byte| *byte == b'\n');
        let last = lines.rev().find(|line| !line.is_empty());
        Ok(last.and_then(|line| serde_json::from_slice(line).ok()))
    }
}

/// Waits for a termination signal and then returns an error. Use it in `select!` with the main
/// future, so that a signal drops that future and kills the processes that it started.
///
/// # Errors
/// Always returns an error, which reports the interruption.
pub async fn fail_on_shutdown_signal() -> Result<()> {
    shutdown_signal().await?;
    bail!("interrupted; all child processes were stopped")
}

/// Waits for SIGINT, SIGTERM or SIGHUP. The handlers are installed on the first poll.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub async fn shutdown_signal() -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    Ok(())
}
