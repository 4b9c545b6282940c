//! A Raft group of three metadata servers, for the benchmarks that need replication.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use arustio_admin::Admin;
use arustio_client::ClientConfig;
use arustio_testkit::cluster::{ClusterShape, LocalCluster};
use arustio_testkit::processes::ArustioCommand;
use tokio::time::{Instant, sleep};

use crate::cpu::Role;
use crate::service::Service;

/// The number of metadata servers in the group.
const SERVERS: usize = 3;
/// How long to wait for the group to have a leader before failing.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Three metadata servers, each in its own process. They are stopped on drop.
#[derive(Debug)]
pub(crate) struct MetadataGroup {
    pub(crate) cluster: LocalCluster,
    cli: ArustioCommand,
    /// The servers' temporary directory. It is declared last, so that it is deleted after the
    /// processes that write to it are dropped.
    _temp_dir: tempfile::TempDir,
}

impl MetadataGroup {
    /// Starts the servers on free ports and waits until all are ready.
    pub(crate) async fn start(bin_dir: &Path) -> Result<Self> {
        let temp_dir = tempfile::Builder::new()
            .prefix("arustio-bench-trio-")
            .tempdir()?;
        let program = bin_dir.join("arustio-server");
        let dir = temp_dir.path().join("cluster");
        let shape = ClusterShape {
            metadata: SERVERS,
            block: 0,
            namespaces: false,
        };
        let cluster = LocalCluster::up(&dir, &program, shape).await?;
        let servers = cluster.plan().metadata().join(",");
        Ok(Self {
            cluster: cluster.stop_on_drop(),
            cli: ArustioCommand::new(bin_dir, &servers, temp_dir.path()),
            _temp_dir: temp_dir,
        })
    }

    /// Returns the CLI together with the server processes whose CPU time is measured.
    pub(crate) fn service(&self) -> Service<'_> {
        let processes = self.cluster.plan().nodes.iter();
        let processes = processes.filter_map(|node| u32::try_from(node.process?.pid).ok());
        Service {
            cli: &self.cli,
            processes: processes.map(|id| (Role::Server, id)).collect(),
            servers: SERVERS,
        }
    }

    /// Returns a client configuration that lists all three servers.
    pub(crate) fn config(&self) -> ClientConfig {
        ClientConfig::new().addresses(self.cluster.plan().metadata())
    }

    /// Waits until the group has a leader and returns that node's name.
    pub(crate) async fn leader(&self) -> Result<String> {
        let admin = Admin::new(&self.config())?;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() < deadline {
            let leader = admin.group().await.ok().and_then(|group| group.leader);
            let node = leader.and_then(|leader| {
                let mut nodes = self.cluster.plan().nodes.iter();
                nodes.find(|node| node.member == Some(leader.get()))
            });
            if let Some(node) = node {
                return Ok(node.name.clone());
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("timed out waiting for a leader")
    }

    /// Stops all servers gracefully.
    pub(crate) async fn stop(mut self) -> Result<()> {
        self.cluster
            .down()
            .await
            .context("failed to stop the metadata servers")
    }
}
