//! The fixture for one CLI test: an S3 test server, a server process, and helpers to run the CLI.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;

use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::processes::{ACCESS_KEY, Process, SECRET_KEY};
use arustio_testkit::s3::{Profile, S3Server};
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, eventually, mount_data};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::shared_server::SharedServer;

/// Client settings with long timeouts, so that the requests a test sees do not
/// depend on the speed of the machine.
const CLIENT_CONFIG: &str = "late_request = \"0s\"\nconnect_timeout = \"60s\"\nrequest_timeout = \"60s\"\n\
    [read]\nnode_timeout = \"60s\"\nfill_wait = \"60s\"\n";

/// The exit code and output of a finished command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    pub(crate) fn from_output(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Asserts that the command succeeded, and returns its stdout.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.stdout
    }

    /// Asserts that the command exited with `code` and printed exactly one error line, which has
    /// the error kind `kind` and contains every string in `expected_text`. Also asserts that stderr
    /// contains no debug output and no secret key.
    #[track_caller]
    pub(crate) fn fails(self, kind: &str, code: i32, expected_text: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        let errors: Vec<&str> = self
            .stderr
            .lines()
            .filter(|l| l.starts_with("error["))
            .collect();
        assert_eq!(errors.len(), 1, "expected exactly one error line: {self:?}");
        assert!(
            errors[0].starts_with(&format!("error[{kind}]: ")),
            "{self:?}"
        );
        for text in expected_text {
            assert!(errors[0].contains(text), "{text:?} is missing: {self:?}");
        }
        for noise in [
            "transport error",
            "Status {",
            "Error {",
            "Some(",
            SECRET_KEY,
        ] {
            assert!(
                !self.stderr.contains(noise),
                "{noise:?} should not appear in an error message: {self:?}"
            );
        }
    }
}

pub(crate) struct TestEnv {
    pub(crate) s3: S3Server,
    pub(crate) temp_dir: tempfile::TempDir,
    server: Option<Process>,
    _shared: Option<Arc<SharedServer>>,
    pub(crate) address: String,
    /// The server's HTTP address.
    pub(crate) http: String,
    /// The server's settings, as environment variables.
    settings: &'static [(&'static str, &'static str)],
}

impl TestEnv {
    /// Starts the S3 server and the Arustio server, without mounting the bucket.
    pub(crate) async fn start() -> Self {
        Self::with_profile(Profile::Aws).await
    }

    /// Starts an S3 server, and uses an Arustio server that other tests share. The test must not change
    /// its cluster, so every mount must fail or have `--check`.
    pub(crate) async fn shared() -> Self {
        let server = SharedServer::get(server_command).await;
        let env = Self {
            s3: start_store(Profile::Aws).await,
            temp_dir: tempfile::tempdir().unwrap(),
            server: None,
            address: server.grpc.clone(),
            http: server.http.clone(),
            _shared: Some(server),
            settings: &[],
        };
        env.set_session_ttl("60s");
        env
    }

    pub(crate) async fn with_profile(profile: Profile) -> Self {
        Self::with_profile_and_settings(profile, &[]).await
    }

    /// Starts an environment with the given server settings and mounts the bucket at `/data`.
    pub(crate) async fn mounted_with(settings: &'static [(&'static str, &'static str)]) -> Self {
        let env = Self::with_settings(settings).await;
        mount_data(&env.address, &env.s3, "s3a://test-bucket").await;
        env
    }

    /// Starts an environment with the given server settings, without mounting the bucket.
    pub(crate) async fn with_settings(settings: &'static [(&'static str, &'static str)]) -> Self {
        Self::with_profile_and_settings(Profile::Aws, settings).await
    }

    async fn with_profile_and_settings(
        profile: Profile,
        settings: &'static [(&'static str, &'static str)],
    ) -> Self {
        let s3 = start_store(profile).await;
        let temp_dir = tempfile::tempdir().unwrap();
        let server = start_server(&temp_dir.path().join("data"), settings).await;
        let env = Self {
            s3,
            temp_dir,
            server: Some(server.process),
            _shared: None,
            address: server.grpc,
            http: server.http,
            settings,
        };
        env.set_session_ttl("60s");
        env
    }

    /// Sets the session TTL for all later CLI commands. If a command is killed, other clients wait
    /// this long before they take over its unfinished operations. Every request must finish within
    /// the TTL, so a command that uploads a lot of data needs more than the minimum TTL.
    pub(crate) fn set_session_ttl(&self, session_ttl: &str) {
        let config = self.temp_dir.path().join("config/arustio");
        std::fs::create_dir_all(&config).unwrap();
        let lines = format!("session_ttl = \"{session_ttl}\"\n{CLIENT_CONFIG}");
        std::fs::write(config.join("config.toml"), lines).unwrap();
    }

    /// Starts an environment and mounts the bucket at `/data`.
    pub(crate) async fn mounted() -> Self {
        Self::mounted_with(&[]).await
    }

    pub(crate) async fn mount(&self, path: &str, uri: &str) -> CommandOutput {
        let endpoint = format!("endpoint={}", self.s3.endpoint());
        self.run(&[
            "fs",
            "mount",
            "-o",
            "access_key_id=minioadmin",
            "-o",
            "secret_access_key=minioadmin",
            "-o",
            &endpoint,
            path,
            uri,
        ])
        .await
    }

    /// Waits until `admin report` succeeds. A new cluster is degraded if its block node sends a
    /// heartbeat before the startup scan of its disk has finished, and until the next heartbeat.
    pub(crate) async fn wait_until_healthy(&self) {
        eventually(async || {
            let nodes = self.run(&["--json", "admin", "node", "list"]).await.ok();
            if nodes.contains("\"capacity\":null") {
                return Err(nodes);
            }
            let report = self.run(&["admin", "report"]).await;
            (report.code == 0).then_some(()).ok_or(report.stdout)
        })
        .await;
    }

    /// Returns a `Command` that runs the CLI against this environment's server.
    pub(crate) fn command(&self) -> Command {
        let mut command = self.program(env!("CARGO_BIN_EXE_arustio-under-test"));
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns a `Command` for `program`, with the environment variables that point the CLI at this
    /// server and its client configuration.
    pub(crate) fn program(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("ARUSTIO_SERVER", &self.address);
        command.env("XDG_CONFIG_HOME", self.path("config"));
        // Parsing a system's whole bundle would take longer than most commands.
        command.env_remove("AWS_CA_BUNDLE");
        command
    }

    /// Runs the CLI with `arguments` and waits for it to exit.
    pub(crate) async fn run(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = self.command();
        command.args(arguments);
        self.finish(command).await
    }

    /// Runs a command that the caller has prepared, and waits for it to exit.
    pub(crate) async fn finish(&self, mut command: Command) -> CommandOutput {
        let run = timeout(HANG_TIMEOUT, command.output()).await;
        CommandOutput::from_output(run.expect("the command timed out").unwrap())
    }

    /// Starts the CLI in the background with piped output. The caller waits for it or kills it.
    pub(crate) fn spawn(&self, arguments: &[&str]) -> Child {
        let mut command = self.command();
        command.args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// Creates a local file with `content` in the test's temporary directory, and returns its path.
    pub(crate) fn file(&self, name: &str, content: &[u8]) -> String {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Writes `content` to `path` in the namespace with `fs copy-from-local`, replacing any
    /// existing file.
    pub(crate) async fn put(&self, path: &str, content: &[u8]) {
        let local = self.file("put", content);
        self.run(&["fs", "copy-from-local", "-f", &local, path])
            .await
            .ok();
    }

    /// Stops the server gracefully and restarts it on the same data directory.
    pub(crate) async fn restart(&mut self) {
        self.server.take().unwrap().stop().await.unwrap();
        self.start_again().await;
    }

    /// Kills the server and restarts it on the same data directory.
    pub(crate) async fn crash(&mut self) {
        self.kill().await;
        self.start_again().await;
    }

    /// Kills the server.
    pub(crate) async fn kill(&mut self) {
        self.server.take().unwrap().kill().await.unwrap();
    }

    /// Returns the ID of the server's process.
    pub(crate) fn server_pid(&self) -> rustix::process::Pid {
        let id = self.server.as_ref().unwrap().id().unwrap();
        rustix::process::Pid::from_raw(i32::try_from(id).unwrap()).unwrap()
    }

    /// Starts a server on the data directory, after [`kill`](Self::kill).
    pub(crate) async fn start_again(&mut self) {
        let server = start_server(&self.path("data"), self.settings).await;
        self.server = Some(server.process);
        self.address = server.grpc;
        self.http = server.http;
    }
}

/// Sends a signal to a child process of the test.
pub(crate) fn signal(child: &Child, signal: rustix::process::Signal) {
    let id = i32::try_from(child.id().unwrap()).unwrap();
    let pid = rustix::process::Pid::from_raw(id).unwrap();
    rustix::process::kill_process(pid, signal).unwrap();
}

pub(crate) fn server_command(data: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    ServerProcess::configure(&mut command, data);
    command
}

async fn start_store(profile: Profile) -> S3Server {
    let store = S3Server::builder().profile(profile);
    let store = store.credentials(ACCESS_KEY, SECRET_KEY).bucket(BUCKET);
    store.start().await.unwrap()
}

async fn start_server(data: &Path, settings: &[(&str, &str)]) -> ServerProcess {
    let mut command = server_command(data);
    command.envs(settings.iter().copied());
    ServerProcess::spawn(&mut command).await.unwrap()
}
