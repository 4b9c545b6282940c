//! The controller's handle to a client host: starts its agent, sends it operations and signals it.

use std::collections::HashMap;
use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use arustio_testkit::network;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::agent::AgentConfig;
use crate::operation::{Operation, Reply};
use crate::wait::RECOVERY_LIMIT;

/// Capacity of a client's request queue. It exceeds the number of requests that the workload has in
/// flight on one client.
const QUEUE_LENGTH: usize = 256;

/// A network namespace and its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) address: IpAddr,
}

pub(crate) struct Client {
    pub(crate) host: Host,
    pub(crate) config: AgentConfig,
    bin_dir: PathBuf,
    log: File,
    next_id: AtomicU64,
    /// The process that executes this client's operations; `None` while the client is killed.
    agent: Mutex<Option<Agent>>,
}

struct Agent {
    /// The agent process, which executes the client's operations. It leads a process group that
    /// includes the FUSE daemon and the CLI processes.
    process: Child,
    requests: mpsc::Sender<(u64, Operation, oneshot::Sender<Reply>)>,
}

impl Client {
    pub(crate) fn new(host: Host, config: AgentConfig, bin_dir: &Path, log: File) -> Self {
        Self {
            host,
            config,
            bin_dir: bin_dir.to_owned(),
            log,
            next_id: AtomicU64::new(0),
            agent: Mutex::new(None),
        }
    }

    /// Starts the agent (the process that executes this client's operations) and waits until it is
    /// ready.
    pub(crate) async fn start(&self) -> Result<()> {
        let program = std::env::current_exe()?;
        let mut command = Command::from(network::command_in(Some(&self.host.namespace), &program));
        command.arg("--bin-dir").arg(&self.bin_dir);
        command.args(["--agent", &serde_json::to_string(&self.config)?]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(self.log.try_clone()?).process_group(0);
        let mut process = command.spawn()?;
        let mut stdin = process.stdin.take().context("no stdin")?;
        let mut lines = BufReader::new(process.stdout.take().context("no stdout")?).lines();
        let ready = timeout(RECOVERY_LIMIT, lines.next_line()).await;
        let name = &self.host.name;
        ensure!(
            matches!(ready, Ok(Ok(Some(_)))),
            "{name} did not start; see {name}.log"
        );
        let (requests, mut queue) = mpsc::channel(QUEUE_LENGTH);
        *self.agent.lock() = Some(Agent { process, requests });
        let waiters = Arc::new(Mutex::new(HashMap::new()));
        let send = {
            let waiters = Arc::clone(&waiters);
            async move {
                while let Some((id, operation, waiter)) = queue.recv().await {
                    waiters.lock().insert(id, waiter);
                    let line = format!("{}\n", serde_json::json!([id, operation]));
                    stdin.write_all(line.as_bytes()).await?;
                }
                anyhow::Ok(())
            }
        };
        let receive = async move {
            while let Some(line) = lines.next_line().await? {
                let (id, reply): (u64, Reply) = serde_json::from_str(&line)?;
                let waiter = waiters.lock().remove(&id).context("unknown request")?;
                let _ = waiter.send(reply);
            }
            anyhow::Ok(())
        };
        // When either direction ends, the waiters are dropped and their outcomes become unknown.
        tokio::spawn(async move {
            tokio::select! {
                _ = send => {}
                _ = receive => {}
            }
        });
        Ok(())
    }

    /// Runs an operation on this client and returns its result.
    pub(crate) async fn call(&self, operation: Operation) -> Reply {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let requests = self.agent.lock().as_ref().map(|a| a.requests.clone());
        let (waiter, reply) = oneshot::channel();
        if requests.is_none_or(|requests| requests.try_send((id, operation, waiter)).is_err()) {
            return Reply::Failed("the client is not running".to_owned());
        }
        let killed = |_| Reply::Unknown("the client was killed".to_owned());
        reply.await.unwrap_or_else(killed)
    }

    /// Returns whether the agent (the process that executes this client's operations) was started
    /// and has neither been killed nor exited.
    pub(crate) fn is_running(&self) -> bool {
        let mut agent = self.agent.lock();
        let status = agent.as_mut().map(|agent| agent.process.try_wait());
        matches!(status, Some(Ok(None)))
    }

    /// Sends a signal to every process of the host.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let id = self.agent.lock().as_ref().and_then(|a| a.process.id());
        let group = id.and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let group = group.with_context(|| format!("{} is not running", self.host.name))?;
        Ok(kill_process_group(group, signal)?)
    }

    /// Kills every process of the host, as a power failure would.
    pub(crate) async fn kill(&self) -> Result<()> {
        // Stop all processes first. Otherwise the FUSE daemon could see the agent's files being
        // closed and publish them half written, or the agent could report the death of the daemon.
        self.signal(Signal::STOP)?;
        self.signal(Signal::KILL)?;
        let agent = self.agent.lock().take();
        let mut process = agent.context("the client is not running")?.process;
        timeout(RECOVERY_LIMIT, process.wait()).await??;
        Ok(())
    }
}
