//! Simulated machines that run the real server and CLI, and network namespaces for them.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicU8, Ordering};

use arustio_testkit::test_cluster::{eventually, with_timeout};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};

pub(crate) const SERVER: &str = env!("CARGO_BIN_EXE_arustio-server-under-test");
pub(crate) const CLI: &str = env!("CARGO_BIN_EXE_arustio-under-test");
/// The settings of a command that must succeed even if its server is slow to respond.
pub(crate) const CLIENT_CONFIG: &str = "slow-server.toml";

/// A simulated machine, with its own home directory and address.
pub(crate) struct Machine {
    pub(crate) server: Option<Child>,
    pub(crate) host: String,
    pub(crate) home: TempDir,
}

impl Machine {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Self::at(format!("127.{}.{low}.{number}", 192 + high % 60))
    }

    /// Creates a machine with the address `host`.
    pub(crate) fn at(host: String) -> Self {
        let home = tempfile::tempdir().unwrap();
        fs::set_permissions(home.path(), fs::Permissions::from_mode(0o700)).unwrap();
        fs::write(home.path().join(CLIENT_CONFIG), "connect_timeout = \"60s\"").unwrap();
        Self {
            server: None,
            host,
            home,
        }
    }

    /// Starts a machine with `--init`, and returns it with a join token.
    pub(crate) async fn init() -> (Self, String) {
        let mut machine = Self::new();
        machine
            .start(&format!("--init --advertise {}", machine.host))
            .await;
        let token = machine.first_join_token().await;
        (machine, token)
    }

    /// Creates a join token as the instructions of `--init` describe, which have only a placeholder.
    pub(crate) async fn first_join_token(&self) -> String {
        let printed = self.read("stdout");
        let address = self.address();
        let join = format!(" ARUSTIO_JOIN_TOKEN=TOKEN arustio-server --join {address} --advertise");
        assert!(printed.contains(&join), "{printed}");
        let command = printed.split('`').nth(1).unwrap().strip_prefix("arustio ");
        let mut command = self.command(
            CLI,
            &format!("--config {CLIENT_CONFIG} {}", command.unwrap()),
        );
        let output = finish(&mut command).await.unwrap();
        let mut words = output.split(|c: char| c.is_whitespace() || c == '=');
        words
            .find(|it| it.starts_with("arustio_join_"))
            .unwrap()
            .to_owned()
    }

    pub(crate) fn address(&self) -> String {
        format!("{}:7411", self.host)
    }

    pub(crate) fn data(&self, name: &str) -> PathBuf {
        self.home.path().join(".local/share/arustio").join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.home.path().join(name)).unwrap()
    }

    pub(crate) fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).env_clear();
        // `cargo xtask test` finds the servers of an interrupted run by this variable.
        command.envs(std::env::vars_os().filter(|(name, _)| name == "XTASK_RUN_DIR"));
        let home = self.home.path();
        command
            .current_dir(home)
            .env("HOME", home)
            .env("XDG_RUNTIME_DIR", home);
        command.env("ARUSTIO_SERVER", self.address());
        command.env("ARUSTIO_BLOCK__MEMORY__CAPACITY", "16MiB");
        command.env("ARUSTIO_BLOCK__DISK__CAPACITY", "0");
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    pub(crate) fn join_flags(&self, through: &Self, token: &str) -> String {
        let server = through.address();
        let host = &self.host;
        format!("--join {server} --token {token} --advertise {host}")
    }

    pub(crate) async fn start(&mut self, flags: &str) {
        self.spawn(self.command(SERVER, flags)).await;
    }

    /// Starts a server and waits for its `ready:` line.
    pub(crate) async fn spawn(&mut self, mut command: Command) {
        let file = |name| File::create(self.home.path().join(name)).unwrap();
        let mut server = command
            .stdout(file("stdout"))
            .stderr(file("stderr"))
            .spawn()
            .unwrap();
        let ready = eventually(async || {
            let is_ready = self.read("stdout").contains("ready: ");
            is_ready.then_some(()).ok_or_else(|| self.read("stderr"))
        });
        let has_exited = tokio::select! {
            () = ready => false,
            _ = server.wait() => true,
        };
        assert!(!has_exited, "{}", self.read("stderr"));
        self.server = Some(server);
    }

    pub(crate) async fn kill(&mut self) {
        self.server.take().unwrap().kill().await.unwrap();
    }

    /// Runs a server that must fail with an error that contains `expected`.
    pub(crate) async fn assert_rejected(&self, flags: &str, expected: &str) {
        let output = with_timeout(self.command(SERVER, flags).output())
            .await
            .unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && error.contains(expected),
            "{error}"
        );
        let mut tokens = flags.split(' ').filter(|word| word.starts_with("arustio_"));
        assert!(tokens.all(|token| !error.contains(token)), "{error}");
    }

    pub(crate) async fn run(&self, program: &str, arguments: &str) -> Result<String, String> {
        finish(&mut self.command(program, arguments)).await
    }

    /// Runs the CLI with an access token.
    pub(crate) async fn cli_as(&self, token: &str, arguments: &str) -> Result<String, String> {
        finish(self.command(CLI, arguments).env("ARUSTIO_TOKEN", token)).await
    }

    pub(crate) async fn cli(&self, arguments: &str) -> String {
        let mut command = self.command(CLI, arguments);
        command.env("ARUSTIO_CONFIG", CLIENT_CONFIG);
        finish(&mut command).await.unwrap()
    }

    /// Waits until the JSON listing of `command` has these rows of ID, machine and `field`. The
    /// leader counts as a voter.
    pub(crate) async fn wait_for_rows(
        &self,
        command: &str,
        field: &str,
        rows: &[(u64, &Self, &str)],
    ) {
        let row = |(id, machine, value): &(u64, &Self, &str)| {
            format!("{id} {} {value}", machine.address())
        };
        let expected: Vec<_> = rows.iter().map(row).collect();
        eventually(async || {
            let listing = self
                .run(CLI, &format!("--json admin {command} list"))
                .await?;
            let row = |line| {
                let row: Value = serde_json::from_str(line).unwrap();
                let text = format!("{} {} {}", row["id"], row["address"], row[field]);
                text.replace('"', "").replace("leader", "voter")
            };
            let found: Vec<_> = listing.lines().map(row).collect();
            (found == expected).then_some(()).ok_or(listing)
        })
        .await;
    }

    pub(crate) async fn wait_for_members(&self, rows: &[(u64, &Self, &str)]) {
        self.wait_for_rows("raft", "role", rows).await;
    }

    pub(crate) async fn wait_for_nodes(&self, rows: &[(u64, &Self, &str)]) {
        self.wait_for_rows("node", "state", rows).await;
    }
}

/// Runs `command`, and returns its stdout if it succeeds and otherwise its stderr.
pub(crate) async fn finish(command: &mut Command) -> Result<String, String> {
    let output = with_timeout(command.output()).await.unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap().trim().to_owned();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

/// Returns whether this process is the one in the network namespace, which has the addresses
/// 192.0.2.0/24. Otherwise runs the test `name` there and returns `false`.
pub(crate) async fn is_in_network_namespace(name: &str) -> bool {
    let script = "ip link set lo up && ip address add 192.0.2.0/24 dev lo && exec \"$@\"";
    is_in_namespaces(
        name,
        &["--map-root-user", "--net", "sh", "-c", script, "sh"],
    )
    .await
}

/// Returns whether this process is the one that `unshare` has started. Otherwise runs `unshare` with
/// `arguments` and the command line of the test `name`, and returns `false`.
pub(crate) async fn is_in_namespaces(name: &str, arguments: &[&str]) -> bool {
    const CHILD_VARIABLE: &str = "IN_NETWORK_NAMESPACE";
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return true;
    }
    let runtime_dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command.args(arguments);
    command
        .arg(std::env::current_exe().unwrap())
        .kill_on_drop(true);
    command.args(["--exact", name, "--include-ignored"]);
    command.env(CHILD_VARIABLE, "1");
    command.env("XDG_RUNTIME_DIR", runtime_dir.path());
    // Every wait in the child process has its own timeout.
    let output = command.output().await.unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|out| String::from_utf8_lossy(out));
    assert!(stdout.contains("ok. 1 passed"), "{stdout}{stderr}");
    false
}
