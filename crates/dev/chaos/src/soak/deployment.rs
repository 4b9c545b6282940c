//! The system under test: four servers, three hosts with FUSE mounts, two teams and the store.
//!
//! Every host has a limited link and its own log. Only the cache sizes differ from the defaults.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use arustio_chaos::host::{MB, SimulatedHost, Site, token_in};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::RwLock;
use tokio::time::{sleep, timeout};

use super::schedule::SERVERS;
use super::store::Store;
use crate::wait::RECOVERY_LIMIT;

pub(super) const TRAINERS: Team = Team {
    user: "trainer",
    grants: &["/datasets read", "/runs write"],
    pinned: "/datasets/validation",
};
pub(super) const ANALYSTS: Team = Team {
    user: "analyst",
    grants: &["/lake write"],
    pinned: "/lake/dimension",
};
pub(super) const TEAMS: [Team; 2] = [TRAINERS, ANALYSTS];
/// The servers and FUSE mounts, by the names of their hosts. The mount of `rank-0` is replaced in
/// every cycle, so only that of `rank-1` can show a leak under training.
pub(super) const LONG_LIVED_PROCESSES: [&str; 6] = [
    SERVERS[0],
    SERVERS[1],
    SERVERS[2],
    SERVERS[3],
    "rank-1",
    "analytics",
];
const LINK_BYTES_PER_SECOND: u64 = 25 * MB;
const CACHE_SIZES: &str =
    "[block.memory]\ncapacity = \"32MiB\"\n[block.disk]\ncapacity = \"96MiB\"\n";
const MOUNT_CACHE_SIZE: &str = "cache_size=128MiB";
/// Exceeds the product's own timeouts, so that a failure has the product's error message.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy)]
pub(super) struct Team {
    pub(super) user: &'static str,
    grants: &'static [&'static str],
    /// The directory that must stay readable while the store is down.
    pub(super) pinned: &'static str,
}

/// A user's access token, and the S3 key that expires with it.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) token: String,
    pub(super) s3_key: Value,
    /// A time at which both have expired.
    pub(super) expiry: Instant,
}

/// What the workloads share.
pub(super) struct Deployment {
    pub(super) store: Store,
    pub(super) ranks: [Workstation; 2],
    pub(super) analytics: Workstation,
    /// The address of the S3 endpoint in use. Like a load balancer, a restart selects another
    /// endpoint and waits for the requests in flight.
    pub(super) s3_endpoint: RwLock<IpAddr>,
    /// The servers and mounts that should be running, by the names of their hosts.
    pub(super) process_ids: Mutex<BTreeMap<String, u32>>,
    pub(super) token_lifetime: Duration,
    pub(super) tools: PathBuf,
    /// A directory that all hosts can access.
    pub(super) disk: PathBuf,
    pub(super) out: PathBuf,
    operator: SimulatedHost,
    logins: Mutex<BTreeMap<&'static str, Login>>,
}

/// A host that mounts the namespace as one team.
pub(super) struct Workstation {
    pub(super) host: SimulatedHost,
    pub(super) mount_point: PathBuf,
    mount: Mutex<Option<Child>>,
}

/// The hosts of the servers, which only events change.
pub(super) struct Servers {
    hosts: BTreeMap<String, ServerHost>,
    site: Site,
}

struct ServerHost {
    host: SimulatedHost,
    arguments: String,
}

impl Deployment {
    /// Starts all processes, with their disks under `dir` and their logs in `out`.
    pub(super) async fn start(
        bin_dir: &Path,
        tools: &Path,
        dir: &Path,
        out: &Path,
        token_lifetime: Duration,
    ) -> Result<(Self, Servers)> {
        let disk = dir.join("disk");
        let mut servers = Servers {
            hosts: BTreeMap::new(),
            site: Site::create(bin_dir, disk.clone(), format!("{}/", out.display()))?,
        };
        let operator = servers.form_cluster().await?;
        let mut deployment = Self {
            store: Store::start(operator.address, LINK_BYTES_PER_SECOND).await?,
            ranks: [
                Workstation::create(&mut servers, "rank-0", TRAINERS).await?,
                Workstation::create(&mut servers, "rank-1", TRAINERS).await?,
            ],
            analytics: Workstation::create(&mut servers, "analytics", ANALYSTS).await?,
            s3_endpoint: RwLock::new(servers.address(SERVERS[0])),
            process_ids: Mutex::default(),
            token_lifetime,
            tools: tools.to_owned(),
            disk,
            out: out.to_owned(),
            operator,
            logins: Mutex::default(),
        };
        deployment.wait_for_servers().await?;
        for name in ["datasets", "runs", "lake"] {
            let mount = deployment.store.mount_command(name);
            deployment.admin(&mount).await?;
        }
        for team in TEAMS {
            deployment.add_team(team).await?;
        }
        let process_ids = deployment.process_ids.get_mut();
        for (name, server) in &servers.hosts {
            process_ids.insert(name.clone(), server.host.server_id()?);
        }
        for workstation in deployment.ranks.iter().chain([&deployment.analytics]) {
            process_ids.insert(workstation.host.name.clone(), workstation.mount().await?);
        }
        Ok((deployment, servers))
    }

    /// Runs the CLI as an administrator, and returns its JSON output.
    pub(super) async fn admin(&self, arguments: &str) -> Result<Vec<Value>> {
        let rows = timeout(COMMAND_TIMEOUT, self.operator.cli(arguments)).await;
        rows.with_context(|| format!("arustio {arguments} did not return"))?
    }

    /// Returns the output of `admin report`, whose exit code only reflects the cluster's health.
    pub(super) async fn report(&self) -> Result<Value> {
        let mut command = self.operator.cli_command()?;
        let output = command.args(["--json", "admin", "report"]).output().await?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Runs the CLI with the access token `token`, and returns its JSON output.
    pub(super) async fn cli_as(&self, token: &str, arguments: &str) -> Result<Vec<u8>> {
        let mut command = self.operator.cli_command()?;
        command.env("ARUSTIO_TOKEN", token).arg("--json");
        output(command.args(arguments.split(' '))).await
    }

    /// Returns the team's current credentials.
    pub(super) fn login(&self, team: Team) -> Login {
        self.logins.lock()[team.user].clone()
    }

    /// Issues a token and an S3 key as `docs/operations/security.md` describes, and replaces the
    /// team's token file. The previous token stays valid until it expires.
    pub(super) async fn renew(&self, team: Team) -> Result<()> {
        let seconds = self.token_lifetime.as_secs();
        let user = team.user;
        let rotate = format!("admin user rotate-token {user} --expires {seconds}s --keep-old 1h");
        let token = token_in(&self.admin(&rotate).await?)?;
        let expiry = Instant::now() + self.token_lifetime;
        let staging_file = self.disk.join(format!("{user}.new"));
        fs::write(&staging_file, &token)?;
        fs::rename(staging_file, token_file(&self.disk, team))?;
        let s3_key = serde_json::from_slice(&self.cli_as(&token, "s3 credentials --new").await?)?;
        let login = Login {
            token,
            s3_key,
            expiry,
        };
        self.logins.lock().insert(user, login);
        Ok(())
    }

    /// Waits until there are three voters, and all metadata servers and block nodes respond.
    pub(super) async fn wait_for_servers(&self) -> Result<()> {
        poll(async || {
            let members = self.admin("admin raft list").await?;
            let is_voting = |it: &&Value| it["role"] != "learner" && it["state"] == "answers";
            ensure!(members.iter().filter(is_voting).count() == 3, "{members:?}");
            let nodes = self.admin("admin node list").await?;
            let is_ready = |node: &Value| node["state"] == "serves" || node["state"] == "removed";
            ensure!(nodes.iter().all(is_ready), "{nodes:?}");
            Ok(())
        })
        .await
    }

    /// Mounts the first rank's directory again, and waits until the previous process has exited.
    pub(super) async fn replace_mount(&self) -> Result<()> {
        let workstation = &self.ranks[0];
        let name = &workstation.host.name;
        // The sampler must not report the exit of the previous process.
        self.process_ids.lock().remove(name);
        let new = workstation.start_mount().await?;
        let id = new.id().context("the new mount exited")?;
        self.process_ids.lock().insert(name.clone(), id);
        let old = workstation.mount.lock().replace(new);
        let mut old = old.context("there was no mount")?;
        let exited = timeout(RECOVERY_LIMIT, old.wait()).await;
        let status = exited.context("the replaced process does not exit")??;
        ensure!(
            status.success(),
            "the replaced process exited with {status}"
        );
        Ok(())
    }

    async fn add_team(&self, team: Team) -> Result<()> {
        self.admin(&format!("admin user add {}", team.user)).await?;
        for grant in team.grants {
            let grant = format!("admin grant {} {grant}", team.user);
            self.admin(&grant).await?;
        }
        self.renew(team).await
    }
}

impl Workstation {
    /// Reads the file with the namespace path `/key` through the mount, and drops it from the page
    /// cache.
    pub(super) async fn read(&self, key: &str) -> Result<Vec<u8>> {
        let mut command = self.host.enter()?;
        command.args(["dd", "bs=1M", "iflag=nocache", "status=none"]);
        output(command.arg(format!("if={}", self.mount_point.join(key).display()))).await
    }

    /// Lists the directory with the namespace path `/key` through the mount.
    pub(super) async fn list(&self, key: &str) -> Result<Vec<String>> {
        let names = output(self.host.enter()?.arg("ls").arg(self.mount_point.join(key))).await?;
        Ok(String::from_utf8(names)?.lines().map(Into::into).collect())
    }

    async fn create(servers: &mut Servers, name: &str, team: Team) -> Result<Self> {
        let mut host = servers.add_host(name).await?;
        let token_file = token_file(&servers.site.disk, team).display().to_string();
        host.login = vec![
            ("ARUSTIO_SERVER", servers.metadata_addresses()),
            ("ARUSTIO_TOKEN_FILE", token_file),
        ];
        Ok(Self {
            host,
            mount_point: servers.site.disk.join(name).join("mount"),
            mount: Mutex::default(),
        })
    }

    /// Mounts the namespace, and returns the ID of the mount's process.
    async fn mount(&self) -> Result<u32> {
        fs::create_dir(&self.mount_point)?;
        let mount = self.start_mount().await?;
        let id = mount.id().context("the mount exited")?;
        *self.mount.lock() = Some(mount);
        Ok(id)
    }

    /// Runs `arustio fuse mount`, and returns its process when it serves the mount point.
    async fn start_mount(&self) -> Result<Child> {
        let mut command = self.host.cli_command()?;
        command.args(["fuse", "mount", "--foreground", "-o", MOUNT_CACHE_SIZE]);
        command.arg(&self.mount_point).arg("/");
        let mut mount = command.stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(mount.stdout.as_mut().context("no output")?).lines();
        let banner = timeout(COMMAND_TIMEOUT, lines.next_line()).await;
        ensure!(
            matches!(banner, Ok(Ok(Some(_)))),
            "cannot mount on {}; see its log",
            self.host.name
        );
        Ok(mount)
    }
}

impl Servers {
    pub(super) fn address(&self, name: &str) -> IpAddr {
        self.hosts[name].host.address
    }

    /// Starts a block node on a new host.
    pub(super) async fn add_node(&mut self, deployment: &Deployment, name: &str) -> Result<()> {
        let id = self.join(&deployment.operator, name, "block").await?;
        deployment.process_ids.lock().insert(name.to_owned(), id);
        Ok(())
    }

    /// Starts a stopped server with its original arguments.
    pub(super) async fn start(&mut self, deployment: &Deployment, name: &str) -> Result<()> {
        let ServerHost { host, arguments } = self.hosts.get_mut(name).context("no such host")?;
        host.start_server(arguments, CACHE_SIZES).await?;
        let id = host.server_id()?;
        deployment.process_ids.lock().insert(name.to_owned(), id);
        Ok(())
    }

    pub(super) async fn stop(
        &mut self,
        deployment: &Deployment,
        name: &str,
        signal: Signal,
    ) -> Result<()> {
        deployment.process_ids.lock().remove(name);
        let server = self.hosts.get_mut(name).context("no such host")?;
        let status = server.host.signal_server(signal).await?;
        ensure!(
            status.success() || signal == Signal::KILL,
            "{name} exited with {status}"
        );
        Ok(())
    }

    /// Starts [`SERVERS`], and returns a host on which the CLI is an administrator.
    async fn form_cluster(&mut self) -> Result<SimulatedHost> {
        self.add_server(SERVERS[0], "--init".to_owned()).await?;
        let first = &self.hosts[SERVERS[0]].host;
        let token = token_in(&first.cli("admin user add operator --admin").await?)?;
        let mut operator = self.add_host("operator").await?;
        operator.login = vec![
            ("ARUSTIO_SERVER", self.metadata_addresses()),
            ("ARUSTIO_TOKEN", token),
        ];
        for (name, role) in SERVERS[1..].iter().zip(["metadata", "metadata", "block"]) {
            self.join(&operator, name, role).await?;
        }
        operator.login[0].1 = self.metadata_addresses();
        Ok(operator)
    }

    /// Starts a server with a new join token for `role`, and returns its process ID. A metadata
    /// server also gets the other default roles.
    async fn join(&mut self, operator: &SimulatedHost, name: &str, role: &str) -> Result<u32> {
        let issue = format!("admin join-token --role {role}");
        let token = token_in(&operator.cli(&issue).await?)?;
        let mut arguments = format!("--join {} --token {token}", self.metadata_addresses());
        if role != "metadata" {
            arguments = format!("{arguments} --role {role}");
        }
        self.add_server(name, arguments).await
    }

    async fn add_server(&mut self, name: &str, arguments: String) -> Result<u32> {
        let mut host = self.add_host(name).await?;
        host.start_server(&arguments, CACHE_SIZES).await?;
        let id = host.server_id()?;
        let server = ServerHost { host, arguments };
        self.hosts.insert(name.to_owned(), server);
        Ok(id)
    }

    async fn add_host(&mut self, name: &str) -> Result<SimulatedHost> {
        let host = self.site.add_host(name).await?;
        host.limit_link(LINK_BYTES_PER_SECOND).await?;
        Ok(host)
    }

    fn metadata_addresses(&self) -> String {
        let started = SERVERS[..3].iter().filter_map(|name| self.hosts.get(*name));
        let addresses = started.map(|server| format!("{}:7411", server.host.address));
        addresses.collect::<Vec<_>>().join(",")
    }
}

/// Runs a command and returns its stdout. If it fails, the error is its stderr.
pub(super) async fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = timeout(COMMAND_TIMEOUT, command.output()).await;
    let output = output.with_context(|| format!("no result within {COMMAND_TIMEOUT:?}"))??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", stderr.trim());
    Ok(output.stdout)
}

/// Calls `check` once a second until it succeeds, for up to [`RECOVERY_LIMIT`].
pub(super) async fn poll<T>(mut check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + RECOVERY_LIMIT;
    loop {
        match check().await {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_secs(1)).await,
            result => return result.context("timed out"),
        }
    }
}

fn token_file(disk: &Path, team: Team) -> PathBuf {
    disk.join(format!("{}.token", team.user))
}
