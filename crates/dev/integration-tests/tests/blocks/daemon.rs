//! Runs the server in a separate process, so that tests can inspect its descriptors, memory, CPU
//! time and log.

use std::fs::{self, File};
use std::time::Duration;

use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::test_cluster;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::Command;

use super::peer::Peer;

/// A server process that is killed when this value is dropped.
pub(crate) struct Daemon {
    server: ServerProcess,
    pub(crate) dir: TempDir,
}

impl Daemon {
    /// Starts a server with `settings` as environment variables.
    pub(crate) async fn start(settings: &[(&str, &str)]) -> Self {
        Self::run(
            Command::new(env!("CARGO_BIN_EXE_arustio-server-under-test")),
            settings,
        )
        .await
    }

    /// Starts a server that can have at most `max_descriptors` open descriptors.
    pub(crate) async fn with_descriptor_limit(
        max_descriptors: usize,
        settings: &[(&str, &str)],
    ) -> Self {
        let mut shell = Command::new("sh");
        let program = env!("CARGO_BIN_EXE_arustio-server-under-test");
        let limited = format!("ulimit -n {max_descriptors} && exec \"$0\" \"$@\"");
        shell.args(["-c", &limited, program]);
        Self::run(shell, settings).await
    }

    async fn run(mut command: Command, settings: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = File::create(dir.path().join("log")).unwrap();
        ServerProcess::configure(&mut command, &dir.path().join("data"));
        command
            // The peers in these tests send handcrafted bytes and present no token.
            .env("ARUSTIO_SERVER__INSECURE", "true")
            .env("ARUSTIO_BLOCK__DISK__CAPACITY", "64MiB")
            .env("ARUSTIO_BLOCK__MEMORY__CAPACITY", "8MiB")
            .envs(settings.iter().copied())
.stderr(log);
        let server = ServerProcess::spawn(&mut command).await.unwrap();
        Self { server, dir }
    }

    /// Returns the address of the listener `name`: `grpc`, `frames` or `http`.
    pub(crate) fn address(&self, name: &str) -> &str {
        match name {
            "grpc" => &self.server.grpc,
            "frames" => &self.server.frames,
            "http" => &self.server.http,
            _ => panic!("unknown listener {name}"),
        }
    }

    /// Connects to the server's port for block data and completes the handshake.
    pub(crate) async fn peer(&self) -> Peer<TcpStream> {
        let mut peer = Peer::new(self.connect("frames").await);
        peer.handshake().await;
        peer
    }

    pub(crate) async fn connect(&self, name: &str) -> TcpStream {
        TcpStream::connect(self.address(name)).await.unwrap()
    }

    fn proc_path(&self, file: &str) -> String {
        format!("/proc/{}/{file}", self.server.process.id().unwrap())
    }

    /// Returns the number of descriptors that the server has open.
    pub(crate) fn open_descriptors(&self) -> usize {
        fs::read_dir(self.proc_path("fd")).unwrap().count()
    }

    /// Returns the server's resident memory in bytes.
    pub(crate) fn resident_memory(&self) -> u64 {
        let status = fs::read_to_string(self.proc_path("status")).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS:"));
        let kib = line.unwrap().split_whitespace().nth(1).unwrap();
        kib.parse::<u64>().unwrap() << 10
    }

    /// Returns the CPU time that the server has used so far.
    pub(crate) fn cpu_time(&self) -> Duration {
        let stat = fs::read_to_string(self.proc_path("stat")).unwrap();
        let (_, fields) = stat.rsplit_once(") ").unwrap();
        let fields = fields.split(' ').skip(11).take(2);
        let ticks: u64 = fields.map(|field| field.parse::<u64>().unwrap()).sum();
        Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }

    /// Returns what the server has written to stderr.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Returns the current value of the server's metric `name`.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        test_cluster::metric(self.address("http"), name).await
    }

    /// Shuts the server down gracefully, and asserts that it never panicked or logged an error.
    pub(crate) async fn stop(self) {
        let stopped = self.server.process.stop().await;
        let log = fs::read_to_string(self.dir.path().join("log")).unwrap();
        assert!(stopped.is_ok(), "{stopped:?}: {log}");
        assert!(!log.contains("panicked") && !log.contains("ERROR"), "{log}");
    }
}
