//! Clusters of `arustio-server` processes on this machine, for tests, benchmarks and manual use.
//!
//! A cluster keeps everything in one directory: configuration, the cluster key, data, logs, and a
//! record of its processes ([`plan`]). Any process with access to that directory can stop, kill and
//! start the nodes. A process is identified by its PID and start time ([`process`]), so unrelated
//! processes are never signaled.
//!
//! Every cluster is secured. The initial metadata servers share a key file, and block nodes get only
//! a join token. A client without an access token ([`add_user`]) uses the servers' local tokens, with
//! which it is an administrator and, on loopback, does not use TLS.
//!
//! The servers keep running after the process that started them exits, unless it stops them. Tests
//! should use [`LocalCluster::stop_on_drop`]. A test that needs only one server, with its default
//! settings or a command line of its own, uses a [`ServerProcess`].

pub mod plan;
pub mod process;
mod server;

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use arustio_admin::{Admin, JoinRoles, NewUser};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

pub use plan::{ClusterShape, Node, NodeRole, Plan};
pub use process::ProcessId;
pub use server::ServerProcess;

use crate::network;
use crate::wait::retry_for;

/// Timeout for a node to become ready. Allows for a first start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a server to shut down gracefully.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of attempts to start a new cluster. A port that was free can be taken before the
/// server binds it, in which case new ports are chosen.
const MAX_PORT_ATTEMPTS: usize = 3;
/// Number of log lines shown when a server fails.
const LOG_TAIL_LINES: usize = 20;
/// The file in its data directory that a block node writes when it has joined.
const BLOCK_CERTIFICATE_FILE: &str = "block-certificate.json";

/// A cluster of `arustio-server` processes on this machine.
#[derive(Debug)]
pub struct LocalCluster {
    plan: Plan,
    /// The servers that this process started and must reap.
    children: Vec<Child>,
    stop_on_drop: bool,
    /// The directory of a temporary cluster. It is deleted after the servers have exited.
    _temp_dir: Option<TempDir>,
}

impl LocalCluster {
    /// Starts a cluster on loopback in a temporary directory. Dropping it kills the servers and
    /// deletes the directory.
    ///
    /// # Errors
    /// Fails in the same cases as [`up`](Self::up).
    pub async fn temporary(program: &Path, metadata: usize, block: usize) -> Result<Self> {
        let temp_dir = tempfile::tempdir()?;
        let shape = ClusterShape {
            metadata,
            block,
            namespaces: false,
        };
        let mut cluster = Self::up(&temp_dir.path().join("cluster"), program, shape).await?;
        cluster.stop_on_drop = true;
        cluster._temp_dir = Some(temp_dir);
        Ok(cluster)
    }

    /// Starts a new cluster in `dir`, or restarts the one that `dir` already contains, and waits
    /// until all nodes are ready.
    ///
    /// # Errors
    /// Fails if the cluster is already running, or if a node does not become ready. In the second
    /// case all nodes are stopped, and the error includes the end of that node's log.
    pub async fn up(dir: &Path, program: &Path, shape: ClusterShape) -> Result<Self> {
        if let Some(plan) = Plan::read(dir)? {
            let running = plan.nodes.iter().find(|node| node.is_running());
            if let Some(node) = running {
                bail!(
                    "a cluster is already running in {} ({} has PID {}); stop it with: cargo \
                     xtask cluster down --dir {}",
                    dir.display(),
                    node.name,
                    node.process.map_or(0, |process| process.pid),
                    dir.display()
                );
            }
            let mut cluster = Self::from_plan(plan);
            cluster.plan.program = program.to_owned();
            cluster.plan.enter_network()?;
            cluster.start_all().await?;
            return Ok(cluster);
        }
        for attempt in 1.. {
            let mut cluster = Self::planned(dir, program, shape)?;
            match cluster.start_all().await {
                Ok(()) => return Ok(cluster),
                // The cluster has not been bootstrapped yet, so nothing depends on these ports.
                Err(error) if attempt < MAX_PORT_ATTEMPTS && is_port_conflict(&error) => {
                    cluster.plan.purge()?
                }
                Err(error) => return Err(error),
            }
        }
        bail!("cannot find free ports")
    }

    /// Creates a new cluster in `dir` without starting it, so that the caller can populate its data
    /// directories first. Start it with [`start_planned`](Self::start_planned).
    ///
    /// # Errors
    /// Fails if `dir` is not writable.
    pub fn planned(dir: &Path, program: &Path, shape: ClusterShape) -> Result<Self> {
        let plan = Plan::new(dir, program, shape)?;
        let cluster = Self::from_plan(plan);
        let written = cluster
            .plan
            .write_configs()
            .and_then(|()| cluster.plan.save());
        if written.is_err() {
            cluster.plan.leave_network();
        }
        written.map(|()| cluster)
    }

    /// Opens the existing cluster in `dir`, whether or not it is running.
    ///
    /// # Errors
    /// Fails if `dir` contains no cluster.
    pub fn open(dir: &Path) -> Result<Self> {
        Ok(Self::from_plan(Plan::read_existing(dir)?))
    }

    fn from_plan(plan: Plan) -> Self {
        Self {
            plan,
            children: Vec::new(),
            stop_on_drop: false,
            _temp_dir: None,
        }
    }

    /// Makes this value kill all running nodes when it is dropped.
    #[must_use]
    pub fn stop_on_drop(mut self) -> Self {
        self.stop_on_drop = true;
        self
    }

    /// Returns the cluster's nodes, addresses and files.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Starts all nodes of a cluster created by [`planned`](Self::planned) and waits until they are
    /// ready.
    ///
    /// # Errors
    /// Fails in the same cases as [`up`](Self::up).
    pub async fn start_planned(mut self) -> Result<Self> {
        self.start_all().await?;
        Ok(self)
    }

    async fn start_all(&mut self) -> Result<()> {
        // If this future is canceled, dropping the cluster must kill the nodes started so far.
        let stop_on_drop = std::mem::replace(&mut self.stop_on_drop, true);
        let started = self.start_each().await;
        self.stop_on_drop = stop_on_drop;
        if started.is_err() {
            // Report the startup error, not a failure of the cleanup.
            let _ = self.down().await;
        }
        started
    }

    async fn start_each(&mut self) -> Result<()> {
        let names: Vec<String> = self.plan.nodes.iter().map(|n| n.name.clone()).collect();
        for name in &names {
            self.launch(name)?;
        }
        for name in &names {
            self.ready(name).await?;
        }
        Ok(())
    }

    /// Starts a stopped node on its previous addresses and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the node is already running or does not become ready. In the second case the error
    /// includes the end of its log.
    pub async fn start(&mut self, name: &str) -> Result<()> {
        self.launch(name)?;
        self.ready(name).await
    }

    /// Starts a stopped node without waiting for it to become ready.
    ///
    /// # Errors
    /// Fails if the node is already running or cannot be spawned.
    pub fn launch(&mut self, name: &str) -> Result<()> {
        // Another process that starts a node concurrently would overwrite the record of this one.
        let lock = File::open(&self.plan.dir).context("cannot open the cluster's directory")?;
        lock.lock().context("cannot lock the cluster's directory")?;
        self.reload()?;
        let program = self.plan.program.clone();
        let namespace = self.plan.find(name)?.namespace.as_deref();
        if namespace.is_some_and(|namespace| !network::namespace_exists(namespace)) {
            self.plan.enter_network()?;
        }
        let node = self.plan.find(name)?;
        ensure!(!node.is_running(), "{name} is already running");
        if node.role == NodeRole::Block && !node.data.join(BLOCK_CERTIFICATE_FILE).exists() {
            node.write_join_token(&self.block_join_token()?)?;
        }
        let node = self.node_mut(name)?;
        let log = File::options().create(true).append(true).open(&node.log);
        let mut command = network::command_in(node.namespace.as_deref(), &program);
        command
            .arg("--config")
            .arg(&node.config)
            .env_remove("ARUSTIO_CONFIG")
            .stdin(Stdio::null())
            .stdout(File::create(&node.out).context("cannot create the stdout file")?)
            .stderr(log.context("cannot open the log file")?)
            // Use a separate process group, so that Ctrl-C reaches only the parent, which then
            // stops the node gracefully.
            .process_group(0);
        let child = command
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        node.process = Some(ProcessId::of(child.id())?);
        self.children.push(child);
        self.plan.save()
    }

    /// Returns a join token for block nodes. It is created from a member's current key, so the
    /// cluster does not have to be running.
    fn block_join_token(&self) -> Result<String> {
        let members = self.plan.nodes.iter().filter(|node| node.member.is_some());
        // A member that is down may have been removed before a key rotation.
        let member = members.min_by_key(|node| !node.is_running());
        let member = member.context("the cluster has no metadata server")?;
        let mut command = Command::new(&self.plan.program);
        command.args(["join-token", "--config"]).arg(&member.config);
        let output = command.output().context("cannot create a join token")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "cannot create a join token: {stderr}"
        );
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Waits until a node reports that it is ready.
    ///
    /// # Errors
    /// Fails if the node exits or times out. The error includes the end of its log.
    pub async fn ready(&mut self, name: &str) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let node = self.plan.find(name)?;
            let stdout = fs::read_to_string(&node.out).unwrap_or_default();
            let complete_lines = stdout.rsplit_once('\n').map_or("", |(lines, _)| lines);
            if complete_lines
                .lines()
                .any(|line| line.starts_with(server::READY_PREFIX))
            {
                return Ok(());
            }
            if !node.is_running() {
                bail!("{name} exited before becoming ready:\n{}", tail(&node.log));
            }
            // Bootstrap needs all members, so this node would wait for one that lost its port.
            for other in self.plan.nodes.iter().filter(|other| !other.is_running()) {
                let error = anyhow::anyhow!("another node exited:\n{}", tail(&other.log));
                if is_port_conflict(&error) {
                    return Err(error);
                }
            }
            if Instant::now() >= deadline {
                let timeout_secs = START_TIMEOUT.as_secs();
                bail!(
                    "{name} is not ready after {timeout_secs} s:\n{}",
                    tail(&node.log)
                );
            }
            self.reap();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a signal to a node. If the signal terminates the node, waits until it has exited.
    ///
    /// # Errors
    /// Fails if the node is not running, or does not exit in time.
    pub async fn signal(&mut self, name: &str, signal: Signal) -> Result<()> {
        self.reload()?;
        let process = self.plan.find(name)?.process;
        let process = process.with_context(|| format!("{name} was never started"))?;
        ensure!(process.signal(signal)?, "{name} is not running");
        if signal == Signal::KILL || signal == Signal::TERM && !process.is_stopped() {
            ensure!(self.wait_for_exit(process).await, "{name} did not exit");
        }
        Ok(())
    }

    /// Stops all running nodes gracefully and waits until they have exited. Their data is kept.
    ///
    /// # Errors
    /// Fails if a process can be neither stopped nor killed.
    pub async fn down(&mut self) -> Result<()> {
        self.reload()?;
        let nodes: Vec<Node> = self.plan.nodes.clone();
        for node in &nodes {
            if let Some(process) = node.process {
                process.signal(Signal::TERM)?;
                // A process paused by SIGSTOP handles SIGTERM only after SIGCONT.
                process.signal(Signal::CONT)?;
            }
        }
        for node in &nodes {
            let Some(process) = node.process else {
                continue;
            };
            if !self.wait_for_exit(process).await {
                eprintln!("{} did not stop in time; killing it", node.name);
                process.signal(Signal::KILL)?;
                ensure!(
                    self.wait_for_exit(process).await,
                    "cannot kill {}",
                    node.name
                );
            }
            self.node_mut(&node.name)?.process = None;
        }
        self.plan.leave_network();
        self.plan.save()
    }

    /// Stops all nodes and deletes the cluster's files.
    ///
    /// # Errors
    /// Fails in the same cases as [`down`](Self::down), or if a file cannot be deleted.
    pub async fn purge(mut self) -> Result<()> {
        self.down().await?;
        self.plan.purge()
    }

    /// Adds a metadata server with the new member ID `member`, starts it, and returns its name. The
    /// server becomes ready only after it has been added to the group.
    ///
    /// # Errors
    /// Fails if the server cannot be started.
    pub fn join(&mut self, member: u64) -> Result<String> {
        self.reload()?;
        let name = self.plan.join(member)?;
        self.plan.save()?;
        self.launch(&name)?;
        Ok(name)
    }

    /// Starts the new metadata server `name` with a join token from `admin`, waits until it is
    /// ready, and returns the member ID that the cluster has assigned.
    ///
    /// # Errors
    /// Fails if no token is issued, or if the server does not become ready.
    pub async fn join_with_token(&mut self, name: &str, admin: &Admin) -> Result<u64> {
        let issued = admin.create_join_token(JoinRoles::Metadata, START_TIMEOUT);
        let token = issued.await?.token;
        self.add_node(name, NodeRole::Metadata, &token).await?;
        let members = admin.group().await?.members;
        let node = self.node_mut(name)?;
        let address = node.grpc.to_string();
        let member = members.iter().find(|member| member.address == address);
        let id = member
            .with_context(|| format!("{name} is not a member"))?
            .id
            .get();
        node.member = Some(id);
        self.plan.save()?;
        Ok(id)
    }

    /// Starts the new node `name`, which joins with `token`, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the name is in use, or if the node does not become ready.
    pub async fn add_node(&mut self, name: &str, role: NodeRole, token: &str) -> Result<()> {
        self.reload()?;
        self.plan.join_with_token(name, role, token)?;
        self.plan.save()?;
        self.start(name).await
    }

    /// Adds a block node, starts it, and returns its name. The node registers itself.
    ///
    /// # Errors
    /// Fails if the node cannot be started or does not become ready.
    pub async fn add_block(&mut self) -> Result<String> {
        self.reload()?;
        let name = self.plan.add_block()?;
        self.plan.save()?;
        self.start(&name).await?;
        Ok(name)
    }

    /// Returns a network namespace and an IP address on the cluster's network for an additional
    /// process, such as an S3 server. Returns `None` if the cluster runs on loopback.
    ///
    /// # Errors
    /// Fails if the namespace cannot be created.
    pub fn add_host(&mut self, name: &str) -> Result<Option<(String, std::net::IpAddr)>> {
        let Some(network) = &mut self.plan.network else {
            return Ok(None);
        };
        let host = network.member(name)?;
        self.plan.save()?;
        Ok(Some(host))
    }

    /// Deletes the data directory of a stopped node.
    ///
    /// # Errors
    /// Fails if the node is running.
    pub fn wipe(&mut self, name: &str) -> Result<()> {
        let node = self.plan.find(name)?;
        ensure!(!node.is_running(), "{name} is still running; stop it first");
        fs::remove_dir_all(&node.data).with_context(|| node.data.display().to_string())
    }

    /// Checks that the metadata group has a leader, that every member has caught up with it, and that
    /// every running block node is registered.
    ///
    /// # Errors
    /// Names the first condition that does not hold.
    pub async fn check_health(&self, admin: &Admin) -> Result<()> {
        let group = admin.group().await?;
        ensure!(group.leader.is_some(), "there is no leader");
        for member in &group.members {
            let Some(progress) = member.progress else {
                continue;
            };
            let caught_up = progress.active && progress.matched >= group.commit;
            ensure!(caught_up, "member {} is behind: {progress:?}", member.id);
        }
        let nodes = admin.nodes().await?;
        let running = self.plan.nodes.iter();
        for node in running.filter(|node| node.role == NodeRole::Block && node.is_running()) {
            let address = node.grpc.to_string();
            let mut registered = nodes.nodes.iter();
            let registered = registered
                .find(|registered| registered.entry.node.address == address && registered.is_alive);
            ensure!(registered.is_some(), "{} is not registered", node.name);
        }
        Ok(())
    }

    /// Returns the last lines of a node's log.
    ///
    /// # Errors
    /// Fails if there is no node with that name.
    pub fn log(&self, name: &str) -> Result<String> {
        Ok(tail(&self.plan.find(name)?.log))
    }

    /// Waits for a process to exit. Returns `false` on timeout.
    async fn wait_for_exit(&mut self, process: ProcessId) -> bool {
        let check_exit = async || (!process.is_alive()).then_some(()).context("still running");
        let has_exited = retry_for(STOP_TIMEOUT, check_exit).await.is_ok();
        self.reap();
        has_exited
    }

    /// Reaps child processes that have exited, so that they do not remain as zombies.
    pub fn reap(&mut self) {
        self.children
            .retain_mut(|child| !matches!(child.try_wait(), Ok(Some(_)) | Err(_)));
    }

    /// Rereads the cluster's layout from `cluster.json`, because another process may have started
    /// or stopped nodes.
    fn reload(&mut self) -> Result<()> {
        if let Some(plan) = Plan::read(&self.plan.dir)? {
            self.plan = plan;
        }
        Ok(())
    }

    fn node_mut(&mut self, name: &str) -> Result<&mut Node> {
        self.plan.find(name)?;
        let mut nodes = self.plan.nodes.iter_mut();
        nodes.find(|node| node.name == name).context("unknown node")
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if !self.stop_on_drop {
            return;
        }
        // Errors are ignored, because a destructor cannot recover from them.
        let _ = self.reload();
        for node in &self.plan.nodes {
            let _ = node.process.map(|process| process.signal(Signal::KILL));
        }
        for child in &mut self.children {
            let _ = child.wait();
        }
        self.plan.leave_network();
    }
}

/// Creates `user` and returns its access token.
///
/// # Errors
/// Fails if the cluster rejects the user or is unavailable.
pub async fn add_user(admin: &Admin, user: NewUser) -> Result<String> {
    let token = admin.add_user(&user).await?;
    Ok(token.context("no token was issued")?.reveal().to_owned())
}

fn is_port_conflict(error: &anyhow::Error) -> bool {
    error.to_string().contains("cannot listen on")
}

fn tail(log: &PathBuf) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}
