//! Real processes for demonstrations and benchmarks: started on free ports, ended by id.
//!
//! Whatever else runs on the machine is left alone: nothing is found by name, no port
//! is fixed, and what was started ends with its owner.

mod requests;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use object_store::aws::AmazonS3;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use self::requests::Counter;
pub use self::requests::{Requests, stats};
use crate::cluster::network;
use crate::stranger;

/// The access key of every S3 server that is started here; it opens nothing else.
pub const ACCESS_KEY: &str = "minioadmin";
/// Its secret half.
pub const SECRET_KEY: &str = "minioadmin";

/// Which S3 server is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum S3Choice {
    /// The one in this repository.
    #[value(alias = "testkit")]
    Builtin,
    /// MinIO, from the `PATH` or installed on first use.
    Minio,
}

/// Nothing here takes so long unless it never ends, on a machine that is busy with other things.
const START_LIMIT: Duration = Duration::from_secs(120);
const STOP_LIMIT: Duration = Duration::from_secs(60);

/// A server process; killed when dropped without [`stop`](Self::stop).
#[derive(Debug)]
pub struct Process {
    name: &'static str,
    child: Child,
}

impl Process {
    /// Starts a command; the name is for messages.
    pub fn spawn(name: &'static str, command: &mut Command) -> Result<Self> {
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name, child })
    }

    /// The first line of its output.
    pub async fn first_line(&mut self) -> Result<String> {
        let stdout = self.child.stdout.take().context("its output is taken")?;
        let mut lines = BufReader::new(stdout).lines();
        let line = timeout(START_LIMIT, lines.next_line())
            .await
            .with_context(|| format!("{} said nothing for {START_LIMIT:?}", self.name))??;
        // Whatever else it says is read away, so that it never blocks on a full pipe.
        tokio::spawn(async move {
            let mut rest = lines.into_inner();
            let mut sink = Vec::new();
            while matches!(rest.read_buf(&mut sink).await, Ok(1..)) {
                sink.clear();
            }
        });
        line.with_context(|| format!("{} ended without a word", self.name))
    }

    /// Its process id.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Ends it without asking, and waits until it is gone.
    pub async fn kill(mut self) -> Result<()> {
        let killed = self.child.kill().await;
        killed.with_context(|| format!("cannot end {}", self.name))
    }

    /// Asks it to end and waits.
    pub async fn stop(mut self) -> Result<()> {
        let Some(id) = self.child.id() else {
            bail!("{} had ended before", self.name);
        };
        let id = i32::try_from(id).context("a process id")?;
        let pid = rustix::process::Pid::from_raw(id).context("a process id")?;
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let status = timeout(STOP_LIMIT, self.child.wait())
            .await
            .with_context(|| format!("{} ignored SIGTERM", self.name))??;
        ensure!(
            status.success() || self.name == "minio",
            "{} ended with {status}",
            self.name
        );
        Ok(())
    }

    /// Lets it live on; returns its process id.
    pub fn detach(self) -> u32 {
        let id = self.child.id().unwrap_or_default();
        std::mem::forget(self.child);
        id
    }
}

/// Where a process runs: on loopback, or in a namespace with an address of its own.
#[derive(Debug, Clone)]
pub struct ProcessHost {
    namespace: Option<String>,
    address: IpAddr,
}

impl ProcessHost {
    /// On loopback.
    pub fn loopback() -> Self {
        Self {
            namespace: None,
            address: Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// In a namespace of the network that has this address.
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

/// Starts the S3 server with the bucket; returns its endpoint.
pub async fn start_s3(
    choice: S3Choice,
    bin_dir: &Path,
    data: &Path,
    bucket: &str,
) -> Result<(Process, String)> {
    let (s3, store) = start_s3_in(&ProcessHost::loopback(), choice, bin_dir, data, bucket).await?;
    Ok((s3, store.endpoint))
}

/// An S3 server that was started.
#[derive(Debug, Clone)]
pub struct Store {
    /// Requests of S3.
    pub endpoint: String,
    counter: Counter,
}

impl Store {
    /// How many requests of S3 it has got so far, by operation; `None` where it does not count.
    pub async fn requests(&self) -> Result<Option<Requests>> {
        self.counter.read().await
    }
}

/// The same somewhere else; returns when it answers.
pub async fn start_s3_in(
    place: &ProcessHost,
    choice: S3Choice,
    bin_dir: &Path,
    data: &Path,
    bucket: &str,
) -> Result<(Process, Store)> {
    match choice {
        S3Choice::Builtin => {
            let (s3, counted) = start_builtin(place, bin_dir, bucket, StoreLink::default()).await?;
            let store = Store {
                endpoint: counted.endpoint,
                counter: Counter::Builtin(counted.stats),
            };
            Ok((s3, store))
        }
        S3Choice::Minio => {
            let (s3, endpoint) = start_minio(place, data, bucket).await?;
            wait_for_http(&endpoint).await?;
            let store = Store {
                counter: Counter::Minio(endpoint.clone()),
                endpoint,
            };
            Ok((s3, store))
        }
    }
}

/// Where the built-in S3 server answers.
#[derive(Debug, Clone)]
pub struct Counted {
    /// Requests of S3.
    pub endpoint: String,
    /// What it has counted: `GET /stats`.
    pub stats: String,
}

/// The simulated network between the built-in S3 server and its clients. The default adds nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct StoreLink {
    /// The latency added to each response.
    pub delay: Duration,
    /// The bandwidth of each connection in each direction; `None` is unlimited.
    pub bytes_per_second: Option<NonZeroU64>,
}

/// Starts the built-in S3 server with the bucket, behind a simulated network.
pub async fn start_counted_s3(
    bin_dir: &Path,
    bucket: &str,
    link: StoreLink,
) -> Result<(Process, Counted)> {
    start_builtin(&ProcessHost::loopback(), bin_dir, bucket, link).await
}

async fn start_builtin(
    place: &ProcessHost,
    bin_dir: &Path,
    bucket: &str,
    link: StoreLink,
) -> Result<(Process, Counted)> {
    let mut command = place.command(&bin_dir.join("arustio-s3"));
    let any_port = SocketAddr::new(place.address, 0).to_string();
    command.args(["--listen", &any_port, "--bucket", bucket]);
    command.args(["--stats-listen", &any_port]);
    command.args(["--delay-ms", &link.delay.as_millis().to_string()]);
    if let Some(rate) = link.bytes_per_second {
        command.args(["--connection-bandwidth", &rate.to_string()]);
    }
    command.args(["--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY]);
    let mut process = Process::spawn("arustio-s3", &mut command)?;
    let line = process.first_line().await?;
    let ready: Value = serde_json::from_str(&line).context("its first line")?;
    let address = |name| ready[name].as_str().map(str::to_owned).context(name);
    let counted = Counted {
        endpoint: address("endpoint")?,
        stats: address("stats")?,
    };
    Ok((process, counted))
}

async fn start_minio(place: &ProcessHost, data: &Path, bucket: &str) -> Result<(Process, String)> {
    // In a namespace of its own every port is free.
    let (mut command, endpoint) = minio_command(place, free_port()?, data, bucket).await?;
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
    place: &ProcessHost,
    port: u16,
    data: &Path,
    bucket: &str,
) -> Result<(Command, String)> {
    let program = find_minio().await?;
    std::fs::create_dir_all(data.join(bucket))?;
    let address = SocketAddr::new(place.address, port).to_string();
    let mut command = place.command(&program);
    command.args(["server", "--quiet", "--address", &address]);
    command.args(["--console-address", "127.0.0.1:0"]).arg(data);
    command.env("MINIO_ROOT_USER", ACCESS_KEY);
    command.env("MINIO_ROOT_PASSWORD", SECRET_KEY);
    // What it has counted is read without credentials.
    command.env("MINIO_PROMETHEUS_AUTH_TYPE", "public");
    Ok((command, format!("http://{address}")))
}

/// A bucket of an S3 server that was started here, as somebody sees it who knows nothing of us.
pub fn bucket(endpoint: &str, bucket: &str) -> Result<AmazonS3> {
    stranger::bucket(endpoint, bucket, ACCESS_KEY, SECRET_KEY)
}

/// A port that was free a moment ago, for programs that cannot be told to take any.
pub fn free_port() -> Result<u16> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    Ok(listener.local_addr()?.port())
}

/// A program as the shell would find it.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|folder| folder.join(name));
    candidates.find(|candidate| candidate.is_file())
}

/// Returns the path of MinIO. If it is not on the `PATH`, installs it once into the user's cache
/// directory: from conda-forge if `micromamba` is available, and otherwise by building it with Go.
///
/// # Errors
/// Fails if MinIO is missing and cannot be installed.
pub async fn find_minio() -> Result<PathBuf> {
    if let Some(found) = find_program("minio") {
        return Ok(found);
    }
    let cache = user_cache()?.join("arustio").join("bin");
    let built = cache.join("minio");
    if built.is_file() {
        return Ok(built);
    }
    let prefix = cache.with_file_name("minio");
    let packaged = prefix.join("bin").join("minio");
    if packaged.is_file() || install_conda_package("minio-server", &prefix).await {
        return Ok(packaged);
    }
    std::fs::create_dir_all(&cache)?;
    eprintln!("building MinIO with Go, once; about four minutes");
    let status = Command::new("go")
        .args(["install", "github.com/minio/minio@latest"])
        .env("GOBIN", &cache)
        .status()
        .await
        .context("MinIO is missing; put `minio` on the PATH, or install micromamba or Go")?;
    ensure!(status.success(), "Go could not build MinIO");
    Ok(built)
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

pub(crate) fn user_cache() -> Result<PathBuf> {
    if let Some(folder) = std::env::var_os("XDG_CACHE_HOME") {
        return Ok(folder.into());
    }
    let home = std::env::var_os("HOME").context("neither XDG_CACHE_HOME nor HOME is set")?;
    Ok(PathBuf::from(home).join(".cache"))
}

/// Waits until something answers at an endpoint.
pub async fn wait_for_http(endpoint: &str) -> Result<()> {
    let address = endpoint.trim_start_matches("http://");
    let connected = async {
        while TcpStream::connect(address).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(START_LIMIT, connected)
        .await
        .with_context(|| format!("nothing answers at {endpoint}"))
}

/// Starts the daemon; returns its gRPC address.
pub async fn start_server(bin_dir: &Path, data: &Path) -> Result<(Process, String)> {
    start_server_with(bin_dir, data, &[]).await
}

/// The same with settings, as variables of the environment.
pub async fn start_server_with(
    bin_dir: &Path,
    data: &Path,
    settings: &[(&str, &str)],
) -> Result<(Process, String)> {
    let mut command = server_command(&bin_dir.join("arustio-server"), data);
    command.envs(settings.iter().copied());
    let (process, [grpc, _]) = start_daemon(&mut command).await?;
    Ok((process, grpc))
}

/// The program of the daemon, told to take any free ports.
pub fn server_command(program: &Path, data: &Path) -> Command {
    let mut command = Command::new(program);
    command.args(["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"]);
    command.arg("--data-dir").arg(data);
    command.env("ARUSTIO_LOG", "warn");
    command.env_remove("ARUSTIO_CONFIG");
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Starts a daemon; returns where it serves gRPC and HTTP.
pub async fn start_daemon(command: &mut Command) -> Result<(Process, [String; 2])> {
    let mut process = Process::spawn("arustio-server", command)?;
    let line = process.first_line().await?;
    let address = |name| {
        let mut words = line.split_whitespace().skip_while(|word| *word != name);
        let address = words.nth(1).map(str::to_owned);
        address.with_context(|| format!("cannot read its first line: {line}"))
    };
    let addresses = [address("grpc")?, address("http")?];
    Ok((process, addresses))
}

/// The command, as a person types it.
#[derive(Debug)]
pub struct ArustioCommand {
    program: PathBuf,
    server: String,
    home: PathBuf,
}

impl ArustioCommand {
    /// Talks to `server`, with a configuration folder of its own.
    pub fn new(bin_dir: &Path, server: &str, home: &Path) -> Self {
        Self {
            program: bin_dir.join("arustio"),
            server: server.to_owned(),
            home: home.join("config"),
        }
    }

    /// The program.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// The server it talks to.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// The command with its environment, ready for arguments.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env("ARUSTIO_SERVER", &self.server);
        command.env("XDG_CONFIG_HOME", &self.home);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// What a command writes to stdout; what it says on stderr is in the error.
    pub async fn output(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let done = self.command().args(arguments).output().await?;
        if !done.status.success() {
            let said = String::from_utf8_lossy(&done.stderr);
            bail!("arustio {}: {}", arguments.join(" "), said.trim());
        }
        Ok(done.stdout)
    }

    /// Runs a command with `--json`; its last line is its summary, where it has one.
    pub async fn run(&self, arguments: &[&str]) -> Result<Option<Value>> {
        let with_json: Vec<&str> = ["--json"].iter().chain(arguments).copied().collect();
        let output = self.output(&with_json).await?;
        let lines = output.split(|byte| *byte == b'\n');
        let last = lines.rev().find(|line| !line.is_empty());
        Ok(last.and_then(|line| serde_json::from_slice(line).ok()))
    }
}

/// Ends a program that is asked to end; what it has started goes with the future that it drops
/// then.
///
/// # Errors
/// Always: it was interrupted.
pub async fn told_to_end() -> Result<()> {
    signalled().await?;
    bail!("interrupted; what it had started was ended")
}

/// Returns at a signal that asks a program to end, from the first moment on.
///
/// # Errors
/// When signals cannot be listened to.
pub async fn signalled() -> Result<()> {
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
