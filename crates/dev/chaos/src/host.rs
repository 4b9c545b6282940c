//! Simulated hosts: their namespaces, links and processes.
//!
//! Each host has its own boot ID, so a client treats a block node as local only if both run on the
//! same host. Dropping a host kills its server.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use anyhow::{Context as _, Result, ensure};
use arustio_server::http_client::http_get;
use arustio_testkit::network::{self, Network};
use arustio_testkit::processes::{Process, ProcessHost};
use arustio_testkit::wait::{HANG_TIMEOUT, retry_for};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::sandbox::{mount_disk, run};

/// The unit of link rates, in bytes.
pub const MB: u64 = 1_000_000;
/// The smallest burst of a limited link. It lets offloaded TCP segments pass without being split.
const MIN_BURST_BYTES: u64 = 256 << 10;

/// The network and the `tmpfs` that the hosts of one cluster share. Dropping it removes both.
#[derive(Debug)]
pub struct Site {
    /// The mount point of the `tmpfs`, which has a directory for each host.
    pub disk: PathBuf,
    /// The initial [`SimulatedHost::login`] of new hosts.
    pub login: Vec<(&'static str, String)>,
    network: Network,
    bin_dir: PathBuf,
    log_prefix: String,
}

/// A host that runs at most one server, and any number of other programs.
#[derive(Debug)]
pub struct SimulatedHost {
    /// The name of the host's directory and log.
    pub name: String,
    /// The host's address in the site's network.
    pub address: IpAddr,
    /// The environment variables with which the CLI finds the cluster and authenticates.
    pub login: Vec<(&'static str, String)>,
    namespace: String,
    bridge_port: String,
    bin_dir: PathBuf,
    home: PathBuf,
    log: File,
    /// An idle process that keeps the mount namespace alive.
    holder: Process,
    server: Option<Child>,
}

/// The byte counters of a host's link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkBytes {
    /// The bytes that the host has received.
    pub received: u64,
    /// The bytes that the host has sent.
    pub sent: u64,
}

impl Site {
    /// Creates a site whose hosts run the binaries in `bin_dir`, and log to `{log_prefix}{name}.log`.
    pub fn create(bin_dir: &Path, disk: PathBuf, log_prefix: String) -> Result<Self> {
        mount_disk(&disk)?;
        Ok(Self {
            disk,
            login: Vec::new(),
            network: Network::create()?,
            bin_dir: bin_dir.to_owned(),
            log_prefix,
        })
    }

    /// Creates a host with an unlimited link.
    pub async fn add_host(&mut self, name: &str) -> Result<SimulatedHost> {
        let log = File::create(format!("{}{name}.log", self.log_prefix))?;
        let home = self.disk.join(name);
        let (namespace, address) = self.network.member(name)?;
        rustix::fs::mkdir(&home, rustix::fs::Mode::RWXU)?;
        let boot_id = home.join("boot_id");
        fs::write(&boot_id, fs::read("/proc/sys/kernel/random/uuid")?)?;
        let script =
            r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && echo && exec sleep 1d"#;
        let mut command = Command::from(network::command_in(Some(&namespace), Path::new("sh")));
        let mut holder = Process::spawn("a host", command.args(["-c", script]).arg(boot_id))?;
        holder.first_line().await?;
        Ok(SimulatedHost {
            name: name.to_owned(),
            address,
            login: self.login.clone(),
            namespace,
            bridge_port: self.network.bridge_port(name).context("no bridge port")?,
            bin_dir: self.bin_dir.clone(),
            home,
            log,
            holder,
            server: None,
        })
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.network.remove();
        // If this fails, the memory is freed when the sandbox exits.
        let _ = unmount(&self.disk, UnmountFlags::DETACH);
    }
}

impl SimulatedHost {
    /// Returns the host's network location, for starting a store there.
    pub fn process_host(&self) -> ProcessHost {
        ProcessHost::namespace(self.namespace.clone(), self.address)
    }

    /// Limits the link in each direction.
    pub async fn limit_link(&self, bytes_per_second: u64) -> Result<()> {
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
    pub async fn disconnect(&self) -> Result<()> {
        run(Command::new("ip").args(["link", "set", &self.bridge_port, "nomaster"])).await?;
        Ok(())
    }

    /// Starts `arustio-server` with the TOML `settings`, and waits until it is ready.
    pub async fn start_server(&mut self, arguments: &str, settings: &str) -> Result<()> {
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

    /// Sends SIGKILL to the server, and waits for it to exit.
    pub async fn kill_server(&mut self) -> Result<()> {
        Ok(self.server.take().context("no server")?.kill().await?)
    }

    /// Sends `signal` to the server, and waits for it to exit.
    pub async fn signal_server(&mut self, signal: Signal) -> Result<ExitStatus> {
        let id = Pid::from_raw(self.server_id()?.cast_signed());
        let mut server = self.server.take().context("no server")?;
        kill_process(id.context("no server")?, signal)?;
        let exited = timeout(HANG_TIMEOUT, server.wait()).await;
        Ok(exited.with_context(|| format!("{} does not exit", self.name))??)
    }

    /// Returns the process ID of the server.
    pub fn server_id(&self) -> Result<u32> {
        let id = self.server.as_ref().and_then(Child::id);
        id.context("no server")
    }

    /// Runs the CLI with the space-separated `arguments`, and returns its JSON output.
    pub async fn cli(&self, arguments: &str) -> Result<Vec<Value>> {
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

    /// Returns a command that runs the CLI on this host. The caller adds the arguments.
    pub fn cli_command(&self) -> Result<Command> {
        let mut command = self.enter()?;
        command.arg(self.bin_dir.join("arustio"));
        command.envs(self.login.iter().cloned());
        Ok(command)
    }

    /// Returns a command that runs its arguments on this host.
    pub fn enter(&self) -> Result<Command> {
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

    /// Returns the kernel's counters for the link, which include protocol headers.
    pub fn link_bytes(&self) -> Result<LinkBytes> {
        let table = fs::read_to_string(format!("/proc/{}/net/dev", self.holder_id()?))?;
        Ok(LinkBytes {
            received: number_after(&table, "eth0:", 0)?,
            sent: number_after(&table, "eth0:", 8)?,
        })
    }

    /// Returns the server's resident memory.
    pub fn server_memory_bytes(&self) -> Result<u64> {
        let id = self.server_id()?;
        let status = fs::read_to_string(format!("/proc/{id}/status"))?;
        Ok(number_after(&status, "VmRSS:", 0)? << 10)
    }

    /// Returns the number of TCP connections to the block node.
    pub async fn block_connections(&self) -> Result<u64> {
        let metrics = http_get(&self.http_address(), "/metrics").await?.text;
        number_after(&metrics, r#"server_block_connections{wire="tcp"}"#, 0)
    }

    fn holder_id(&self) -> Result<u32> {
        self.holder.id().context("the host has stopped")
    }

    fn http_address(&self) -> String {
        format!("{}:7413", self.address)
    }
}

/// Returns the token in the JSON output of a CLI command that issues one.
pub fn token_in(rows: &[Value]) -> Result<String> {
    let token = rows.iter().find_map(|row| row["token"].as_str());
    Ok(token.context("no token was issued")?.to_owned())
}

/// Returns the number in the given column, counted from 0, after the first `label` in `text`.
pub fn number_after(text: &str, label: &str, column: usize) -> Result<u64> {
    let rest = text.split_once(label).map(|(_, rest)| rest);
    let number = rest.and_then(|rest| rest.split_whitespace().nth(column)?.parse().ok());
    number.with_context(|| format!("there is no number after `{label}`"))
}
