//! Machines on which the documentation's commands run unchanged.
//!
//! Each machine has its own address, host name, `/etc`, `/run` and `/var/lib`, the user `arustio`,
//! and a stand-in for `systemctl`. The shell scripts in this directory set that up.

use std::process::Stdio;

use arustio_testkit::test_cluster::{eventually, with_timeout};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::security::machine::{CLI, SERVER, finish, is_in_namespaces};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/runbooks");
const NAMESPACES: [&str; 3] = ["--net", "--mount", "--uts"];
const PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const SERVER_LOG: &str = "/run/arustio-server.log";

/// Returns whether this process is in the private network 192.0.2.0/24, where it can create
/// machines. Otherwise runs the test `name` there and returns `false`.
pub(super) async fn is_in_private_network(name: &str) -> bool {
    let script = format!("{SCRIPTS}/network.sh");
    let arguments = [
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        script.as_str(),
    ];
    is_in_namespaces(&format!("runbooks::{name}"), &arguments).await
}

pub(super) struct Machine {
    /// The name or address at which the other machines reach this one.
    pub(super) host: String,
    /// The process that holds the machine's namespaces.
    holder: Child,
}

impl Machine {
    /// Creates the machine `node{number}`, whose address is `192.0.2.{number}`.
    pub(super) async fn new(number: u8) -> Self {
        let host = format!("node{number}");
        let mut command = Command::new("unshare");
        command.args(NAMESPACES).env("PATH", PATH);
        command.arg("sh").arg(format!("{SCRIPTS}/machine.sh"));
        command.arg(&host).arg(format!("192.0.2.{number}"));
        command.args([CLI, SERVER]).stdout(Stdio::piped());
        let mut holder = command.kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
        let line = with_timeout(lines.next_line()).await.unwrap();
        assert_eq!(line.as_deref(), Some("ready"), "cannot set up {host}");
        Self { host, holder }
    }

    /// Runs `script` as root until a command fails. Returns its stdout, or else its stderr.
    pub(super) async fn try_run(&self, script: &str) -> Result<String, String> {
        let holder = self.holder.id().unwrap().to_string();
        let mut command = Command::new("nsenter");
        command.arg("--target").arg(holder).args(NAMESPACES);
        command.args(["sh", "-e", "-c"]);
        command.arg(format!("cd /usr/share/doc/arustio\n{script}"));
        command.env_clear().env("PATH", PATH).env("HOME", "/tmp");
        finish(command.stdin(Stdio::null()).kill_on_drop(true)).await
    }

    pub(super) async fn run(&self, script: &str) -> String {
        let result = self.try_run(script).await;
        result.unwrap_or_else(|error| panic!("failed on {}:\n{script}\n{error}", self.host))
    }

    /// Returns the rows of `arustio admin SUBJECT list`.
    pub(super) async fn list(&self, subject: &str) -> Result<Vec<Value>, String> {
        let script = format!("arustio --json admin {subject} list");
        let listing = self.try_run(&script).await?;
        let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap();
        Ok(listing.lines().map(parse).collect())
    }

    pub(super) fn address(&self) -> String {
        format!("{}:7411", self.host)
    }

    pub(super) async fn kill_server(&self) {
        self.run("systemctl kill --signal=KILL arustio-server")
            .await;
    }

    /// Starts the server, and checks that it exits because it is no longer a member.
    pub(super) async fn assert_old_member_is_rejected(&self) {
        self.run("systemctl start arustio-server").await;
        eventually(|| self.try_run("! systemctl is-active arustio-server")).await;
        let log = self.run(&format!("cat {SERVER_LOG}")).await;
        assert!(log.contains("was removed from its"), "{log}");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(holder) = self.holder.id()
            && let Ok(log) = std::fs::read_to_string(format!("/proc/{holder}/root{SERVER_LOG}"))
        {
            eprintln!("--- the log of {}\n{log}", self.host);
        }
    }
}
