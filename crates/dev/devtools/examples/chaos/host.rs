//! A simulated host: its namespaces, its link and its processes.
//!
//! Each host has its own boot ID, so a client treats a block node as local only if both run on the
//! same host. Dropping a host kills its server.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use anyhow::{Context as _, Result, ensure};
use arustio_testkit::network::{self, Network};
use arustio_testkit::processes::{Process, ProcessHost};
use arustio_testkit::wait::{HANG_TIMEOUT, retry_for};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::testbed::run;

/// The unit of link rates, in bytes.
pub(crate) const MB: u64 = 1_000_000;
/// The smallest burst of a limited link. It lets offloaded TCP segments pass without being split.
const MIN_BURST_BYTES: u64 = 256 << 10;

pub(crate) struct SimulatedHost {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    /// The environment variables with which the CLI finds the cluster and authenticates.
    pub(crate) login: Vec<(&'static str, String)>,
    namespace: String,
    bridge_port: String,
    bin_dir: PathBuf,
    home: PathBuf,
    log: File,
    /// An idle process that keeps the mount namespace alive.
    holder: Process,
    server: Option<Child>,
}

impl SimulatedHost {
    /// Creates a host whose files are in the new directory `home`, and whose processes log to `log`.
    pub(crate) async fn create(
        network: &mut Network,
        name: &str,
        bin_dir: &Path,
        home: PathBuf,
        log: File,
    ) -> Result<Self> {
        let (namespace, address) = network.member(name)?;
        rustix::fs::mkdir(&home, rustix::fs::Mode::RWXU)?;
        let boot_id = home.join("boot_id");
        fs::write(&boot_id, fs::read("/proc/sys/kernel/random/uuid")?)?;
        let script =
            r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && echo && exec sleep 1d"#;
        let mut command = Command::from(network::command_in(Some(&namespace), Path::new("sh")));
        let mut holder = Process::spawn("a host", command.args(["-c", script]).arg(boot_id))?;
        holder.first_line().await?;
        Ok(Self {
            name: name.to_owned(),
            address,
            login: Vec::new(),
            namespace,
            bridge_port: network.bridge_port(name).context("no bridge port")?,
            bin_dir: bin_dir.to_owned(),
            home,
            log,
            holder,
            server: None,
        })
    }

    pub(crate) fn process_host(&self) -> ProcessHost {
        ProcessHost::namespace(self.namespace.clone(), self.address)
    }

    /// Limits the link in each direction.
    pub(crate) async fn limit_link(&self, bytes_per_second: u64) -> Result<()> {
        let burst = MIN_BURST_BYTES.max(bytes_per_second / 50);
        let queue = format!("root tbf rate {bytes_per_second}bps burst {burst} latency 100ms");
        // A queue delays only outgoing packets, so both ends of the link need one.
        for arguments in [
            format!("-n {} qdisc replace dev eth0 {queue}", self.namespace),
            format!("qdisc replace dev {} {queue}", self.bridge_port),
        ] {
            run(Command::new("tc").args(arguments.split(' '))).await?;
        }
        Ok(())
    }

    /// Drops all packets to and from the host, so that its peers get neither data nor an error.
    pub(crate) async fn disconnect(&self) -> Result<()> {
        run(Command::new("ip").args(["link", "set", &self.bridge_port, "nomaster"])).await?;
        Ok(())
    }

    /// Starts `arustio-server` with the TOML `settings`, and waits until it is ready.
    pub(crate) async fn start_server(&mut self, arguments: &str, settings: &str) -> Result<()> {
        let config = self.home.join("server.toml");
        fs::write(&config, settings)?;
        let stdout = self.home.join("server.out");
        let mut command = self.enter()?;
        // The scheduler divides CPU time among sessions, so the clients cannot starve this server.
        command
            .arg("setsid")
            .arg(self.bin_dir.join("arustio-server"));
        command
            .args(arguments.split(' '))
            .arg("--config")
            .arg(config);
        command.args(["--advertise", &self.address.to_string()]);
        command.args(["--http-listen", &self.http_address()]);
        let server = command.stdout(File::create(&stdout)?).spawn()?;
        let server = self.server.insert(server);
        let ready = retry_for(HANG_TIMEOUT, async || {
            let text = fs::read_to_string(&stdout)?;
            let is_ready = text.lines().any(|line| line.starts_with("ready"));
            is_ready.then_some(()).context("it is not ready")
        });
        let started = tokio::select! {
            ready = ready => ready,
            _ = server.wait() => Err(anyhow::anyhow!("it exited")),
        };
        started.with_context(|| format!("cannot start {}; see its log", self.name))
    }

    pub(crate) async fn kill_server(&mut self) -> Result<()> {
        Ok(self.server.take().context("no server")?.kill().await?)
    }

    /// Sends `signal` to the server, and waits for it to exit.
    pub(crate) async fn signal_server(&mut self, signal: Signal) -> Result<ExitStatus> {
        let id = Pid::from_raw(self.server_id()?.cast_signed());
        let mut server = self.server.take().context("no server")?;
        kill_process(id.context("no server")?, signal)?;
        let exited = timeout(HANG_TIMEOUT, server.wait()).await;
        Ok(exited.with_context(|| format!("{} does not exit", self.name))??)
    }

    pub(crate) fn server_id(&self) -> Result<u32> {
        let id = self.server.as_ref().and_then(Child::id);
        id.context("no server")
    }

    /// Runs the CLI with the space-separated `arguments`, and returns its JSON output.
    pub(crate) async fn cli(&self, arguments: &str) -> Result<Vec<Value>> {
        let mut command = self.cli_command()?;
        let output = command
            .arg("--json")
            .args(arguments.split(' '))
            .output()
            .await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "arustio {arguments}: {stderr}");
        let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        Ok(rows.collect::<Result<_, _>>()?)
    }

    pub(crate) fn cli_command(&self) -> Result<Command> {
        let mut command = self.enter()?;
        command.arg(self.bin_dir.join("arustio"));
        command.envs(self.login.iter().cloned());
        Ok(command)
    }

    /// Returns a command that runs its arguments on this host.
    pub(crate) fn enter(&self) -> Result<Command> {
        let mut command = Command::new("nsenter");
        command.args([
            "--net",
            "--mount",
            "--target",
            &self.holder_id()?.to_string(),
        ]);
        let inherited =
            std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "ARUSTIO_LOG");
        command.env_clear().envs(inherited);
        command
            .env("HOME", &self.home)
            .env("XDG_RUNTIME_DIR", &self.home);
        command.stdin(Stdio::null()).stderr(self.log.try_clone()?);
        command.kill_on_drop(true);
        Ok(command)
    }

    pub(crate) fn holder_id(&self) -> Result<u32> {
        self.holder.id().context("the host has stopped")
    }

    pub(crate) fn http_address(&self) -> String {
        format!("{}:7413", self.address)
    }
}

/// Returns the number in the given column, counted from 0, after the first `label` in `text`.
pub(crate) fn number_after(text: &str, label: &str, column: usize) -> Result<u64> {
    let rest = text.split_once(label).map(|(_, rest)| rest);
    let number = rest.and_then(|rest| rest.split_whitespace().nth(column)?.parse().ok());
    number.with_context(|| format!("there is no number after `{label}`"))
}
