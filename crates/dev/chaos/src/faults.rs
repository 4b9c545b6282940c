//! Injects faults and heals them.
//!
//! A fault that has no effect is an error: a packet filter must match a packet, a full disk must reject
//! a write, a block node must detect the corruption of its files, and a key rotation must reach every
//! member.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use arustio_admin::{GroupChange, GroupRole};
use arustio_chaos::sandbox::{DISK_SIZE, mount_disk, run};
use arustio_testkit::cluster::{NodeRole, ProcessId};
use arustio_testkit::network;
use arustio_testkit::wait::retry_for;
use arustio_types::NodeId;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::mount::{MountFlags, mount_remount};
use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::agent::{Interface, call_library};
use crate::client::{Client, Host};
use crate::operation::{Operation, Reply};
use crate::schedule::{Fault, Round};
use crate::testbed::{DISK_ONLY_NODE, STATIC_FILES, Testbed, static_file};
use crate::wait::RECOVERY_LIMIT;

const DROP: &str = "counter drop";
const DROP_SOME: &str = "numgen random mod 100 < 10 counter drop";
const RESET_SOME: &str =
    "meta l4proto tcp numgen random mod 100 < 10 counter reject with tcp reset";
/// The name of the file that the disk-full fault writes to use up a disk's free space.
const BALLAST: &str = "ballast";

/// An active fault, and what is needed to heal it.
pub(crate) struct Injection<'a> {
    testbed: &'a mut Testbed,
    rng: SmallRng,
    /// The names of the affected hosts.
    targets: Vec<String>,
    filtered_hosts: Vec<Host>,
    full_disks: Vec<PathBuf>,
    paused_processes: Vec<ProcessId>,
    paused_clients: Vec<Arc<Client>>,
    killed_clients: Vec<Arc<Client>>,
    /// Servers that were killed, or that may exit because of the fault.
    servers_to_restart: Vec<String>,
}

impl<'a> Injection<'a> {
    /// Injects the fault of `round` into a healthy cluster.
    pub(crate) async fn start(testbed: &'a mut Testbed, round: &Round) -> Result<Self> {
        let mut injection = Self {
            testbed,
            rng: SmallRng::seed_from_u64(round.seed),
            targets: Vec::new(),
            filtered_hosts: Vec::new(),
            full_disks: Vec::new(),
            paused_processes: Vec::new(),
            paused_clients: Vec::new(),
            killed_clients: Vec::new(),
            servers_to_restart: Vec::new(),
        };
        if round.fault.affects_sts() {
            injection
                .inject_without_cached_credential(round.fault)
                .await?;
        } else {
            injection.inject(round.fault).await?;
        }
        Ok(injection)
    }

    /// Injects a fault of the store, and moves the leadership to a member that has just restarted. A
    /// server caches the writers' credential for minutes, so no other leader would call STS during
    /// the fault. Each new CLI process needs that credential.
    async fn inject_without_cached_credential(&mut self, fault: Fault) -> Result<()> {
        let leader = self.testbed.leader().await?;
        let mut followers = self.testbed.members.clone();
        followers.retain(|name| *name != leader);
        let name = self.choose(&followers)?;
        self.testbed.cluster.signal(&name, Signal::TERM).await?;
        self.testbed.cluster.start(&name).await?;
        retry_for(RECOVERY_LIMIT, || {
            self.testbed.cluster.check_health(&self.testbed.admin)
        })
        .await?;
        self.inject(fault).await?;
        let testbed = &*self.testbed;
        let id = testbed.cluster.plan().find(&name)?.member.map(NodeId::new);
        retry_for(RECOVERY_LIMIT, async || {
            if testbed.admin.group().await?.leader != id {
                testbed.admin.transfer(id).await?;
            }
            Ok(())
        })
        .await
    }

    pub(crate) fn targets(&self) -> String {
        self.targets.join(", ")
    }

    async fn inject(&mut self, fault: Fault) -> Result<()> {
        let leader = vec![self.testbed.leader().await?];
        let mut followers = self.testbed.members.clone();
        followers.retain(|name| *name != leader[0]);
        let block_node = vec![self.choose(&self.testbed.block_nodes())?];
        let clients = self.testbed.clients.clone();
        let client = self.choose(&clients)?;
        let client_hosts: Vec<_> = clients.iter().map(|client| client.host.clone()).collect();
        let (mounts, others): (Vec<_>, Vec<_>) = clients
            .into_iter()
            .filter(|client| client.config.may_write)
            .partition(|client| client.config.interface == Interface::Mount);
        let leader_host = self.testbed.hosts(&leader)?;
        let server_hosts = self.testbed.hosts(&self.testbed.servers())?;
        let store_host = [self.testbed.store.host.clone()];
        let all_hosts = [&server_hosts[..], &client_hosts, &store_host].concat();
        match fault {
            Fault::KillLeader => self.kill_servers(&leader).await,
            Fault::KillFollower => {
                let follower = self.choose(&followers)?;
                self.kill_servers(&[follower]).await?;
                // Truncate the log, so that the follower needs a snapshot to catch up.
                sleep(Duration::from_millis(500)).await;
                retry_for(RECOVERY_LIMIT, async || {
                    Ok(self.testbed.admin.snapshot().await.map(drop)?)
                })
                .await
            }
            Fault::KillBlockNode => self.kill_servers(&block_node).await,
            Fault::KillStore => {
                self.targets.push(store_host[0].name.clone());
                Ok(self.testbed.store.process.kill().await?)
            }
            Fault::KillAllServers => self.kill_servers(&self.testbed.servers()).await,
            Fault::KillClient => self.kill_client(&others).await,
            Fault::KillMount => self.kill_client(&mounts).await,
            Fault::PauseLeader => self.pause_server(&leader[0]),
            Fault::PauseBlockNode => self.pause_server(&block_node[0]),
            Fault::PauseStore => self.pause(&store_host[0].name, self.store_process()?),
            Fault::PauseClient => {
                self.targets.push(client.host.name.clone());
                self.paused_clients.push(Arc::clone(&client));
                client.signal(Signal::STOP)
            }
            Fault::PartitionLeader => {
                // If clients still reach the old leader, it must not serve them stale reads.
                let peers = self.testbed.hosts(&followers)?;
                let others = self.choose(&[peers, all_hosts])?;
                self.partition(&leader_host[0], &others).await
            }
            Fault::PartitionLeaderOneWay => {
                let peers = self.testbed.hosts(&followers)?;
                self.targets.extend(leader);
                if self.rng.random() {
                    self.filter(&peers, &leader_host, DROP).await
                } else {
                    self.filter(&leader_host, &peers, DROP).await
                }
            }
            Fault::PartitionClient => {
                let others = self.choose(&[server_hosts, all_hosts])?;
                self.partition(&client.host, &others).await
            }
            Fault::PartitionClientFromLeader => self.partition(&client.host, &leader_host).await,
            Fault::PartitionStoreOneWay => {
                self.targets.push(store_host[0].name.clone());
                self.filter(&store_host, &client_hosts, DROP).await
            }
            Fault::ResetStore => {
                self.targets.push(store_host[0].name.clone());
                // Dropped responses cause retransmissions, so some resets hit executed requests.
                self.filter(&store_host, &client_hosts, DROP_SOME).await?;
                self.filter(&all_hosts, &store_host, RESET_SOME).await
            }
            Fault::ResetServers => {
                self.targets.extend(self.testbed.servers());
                self.filter(&all_hosts, &server_hosts, RESET_SOME).await
            }
            Fault::FullMetadataDisk => {
                let names = self.choose(&[leader, self.testbed.members.clone()])?;
                // A metadata server exits if it cannot write its log.
                self.servers_to_restart.clone_from(&names);
                self.fill_server_disks(&names)
            }
            Fault::FullCacheDisk => self.fill_server_disks(&self.testbed.block_nodes()),
            Fault::FullStoreDisk => {
                self.fill_disk(&store_host[0].name, &self.testbed.store.disk.clone())
            }
            Fault::FullMountDisk => {
                let mount = self.choose(&mounts)?;
                self.fill_disk(&mount.host.name, &mount.config.home)
            }
            Fault::CorruptCache => self.corrupt_cache().await,
            Fault::ReplaceMember => self.replace_member().await,
            Fault::RotateKey => self.rotate_key().await,
        }
    }

    /// Confirms that a network fault is effective, by waiting until one of its packet filters has
    /// matched a packet. Fails on timeout. Does nothing for a fault without packet filters.
    pub(crate) async fn confirm(&self) -> Result<()> {
        if self.filtered_hosts.is_empty() {
            return Ok(());
        }
        retry_for(RECOVERY_LIMIT, async || {
            for host in &self.filtered_hosts {
                let rules = nft(host, "list table inet chaos").await?;
                let mut counters = rules.split("counter packets ").skip(1);
                if counters.any(|counter| !counter.starts_with("0 ")) {
                    return Ok(());
                }
            }
            bail!("the packet filter has matched no packet")
        })
        .await
    }

    /// Removes the fault and restarts what it has killed. Does not wait for the servers to recover.
    pub(crate) async fn heal(self) -> Result<()> {
        for host in &self.filtered_hosts {
            nft(host, "delete table inet chaos").await?;
        }
        for disk in &self.full_disks {
            mount_remount(disk, MountFlags::empty(), DISK_SIZE)?;
            fs::remove_file(disk.join(BALLAST))?;
        }
        for process in &self.paused_processes {
            ensure!(process.signal(Signal::CONT)?, "a paused process exited");
        }
        for client in &self.paused_clients {
            client.signal(Signal::CONT)?;
        }
        if self.testbed.store.process.id().is_none() {
            self.testbed.store.process = self.testbed.store.command.spawn()?;
        }
        for name in &self.servers_to_restart {
            // A server with a full disk may be just about to exit, so restart it in any case.
            let process = self.testbed.cluster.plan().find(name)?.process;
            if let Some(process) = process {
                process.signal(Signal::KILL)?;
                wait_for_exit(process).await?;
            }
            self.testbed.cluster.launch(name)?;
        }
        for client in &self.killed_clients {
            client.start().await?;
        }
        Ok(())
    }

    fn choose<T: Clone>(&mut self, options: &[T]) -> Result<T> {
        let choice = options.choose(&mut self.rng);
        choice.cloned().context("the fault has no target")
    }

    async fn kill_servers(&mut self, names: &[String]) -> Result<()> {
        for name in names {
            self.testbed.cluster.signal(name, Signal::KILL).await?;
        }
        self.targets.extend_from_slice(names);
        self.servers_to_restart.extend_from_slice(names);
        Ok(())
    }

    /// Kills a client while its upload to the object store is in flight. The store is paused until
    /// the client is dead, so the store executes the request after its sender has died.
    async fn kill_client(&mut self, candidates: &[Arc<Client>]) -> Result<()> {
        let client = self.choose(candidates)?;
        // The client rewrites a static file with the same content, so the file must stay readable. The
        // read refreshes its metadata, so that a mount's first request to the paused store is the upload.
        let token = self.rng.random_range(0..STATIC_FILES);
        let path = static_file(token);
        let read = Operation::Read { path: path.clone() };
        retry_for(RECOVERY_LIMIT, async || {
            Ok(call_library(&self.testbed.fs, &read).await?)
        })
        .await?;
        let store = self.store_process()?;
        store.signal(Signal::STOP)?;
        let write = client.call(Operation::Write {
            path,
            token,
            overwrite: true,
        });
        let _ = timeout(Duration::from_secs(1), write).await;
        client.kill().await?;
        store.signal(Signal::CONT)?;
        self.targets.push(client.host.name.clone());
        self.killed_clients.push(client);
        Ok(())
    }

    fn store_process(&self) -> Result<ProcessId> {
        ProcessId::of(self.testbed.store.process.id().context("MinIO exited")?)
    }

    fn pause_server(&mut self, name: &str) -> Result<()> {
        let process = self.testbed.cluster.plan().find(name)?.process;
        self.pause(name, process.context("the server was never started")?)
    }

    fn pause(&mut self, name: &str, process: ProcessId) -> Result<()> {
        ensure!(process.signal(Signal::STOP)?, "{name} is not running");
        self.targets.push(name.to_owned());
        self.paused_processes.push(process);
        Ok(())
    }

    /// Drops all packets between `host` and `others`, in both directions.
    async fn partition(&mut self, host: &Host, others: &[Host]) -> Result<()> {
        self.targets.push(host.name.clone());
        let host = std::slice::from_ref(host);
        self.filter(others, host, DROP).await?;
        self.filter(host, others, DROP).await
    }

    /// Applies an nftables `action` to packets from `senders` when they arrive at `receivers`.
    async fn filter(&mut self, senders: &[Host], receivers: &[Host], action: &str) -> Result<()> {
        let addresses: Vec<_> = senders.iter().map(|h| h.address.to_string()).collect();
        let table = format!(
            "table inet chaos {{ chain input {{ type filter hook input priority 0; \
             ip saddr {{ {} }} {action}; }}; }}",
            addresses.join(", ")
        );
        for host in receivers {
            nft(host, &table).await?;
            if !self.filtered_hosts.contains(host) {
                self.filtered_hosts.push(host.clone());
            }
        }
        Ok(())
    }

    fn fill_server_disks(&mut self, names: &[String]) -> Result<()> {
        for name in names {
            let disk = self.testbed.cluster.plan().find(name)?.data.clone();
            self.fill_disk(name, &disk)?;
        }
        Ok(())
    }

    /// Shrinks a disk to a little more than its contents, and fills the rest.
    fn fill_disk(&mut self, name: &str, disk: &Path) -> Result<()> {
        const HEADROOM_BYTES: u64 = 64 << 20;
        let mut ballast = File::create(disk.join(BALLAST))?;
        let usage = rustix::fs::statvfs(disk)?;
        let size = (usage.f_blocks - usage.f_bfree) * usage.f_frsize + HEADROOM_BYTES;
        mount_remount(disk, MountFlags::empty(), format!("size={size}"))?;
        self.targets.push(name.to_owned());
        self.full_disks.push(disk.to_owned());
        let zeros = vec![0; 1 << 20];
        loop {
            match ballast.write_all(&zeros) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
    }

    /// Corrupts the cache files of a running block node and reads the test files, repeating until
    /// the node detects the corruption. Fails if a read returns wrong data.
    async fn corrupt_cache(&mut self) -> Result<()> {
        self.targets.push(DISK_ONLY_NODE.to_owned());
        let node = self.testbed.cluster.plan().find(DISK_ONLY_NODE)?;
        let http = node.http.to_string();
        let before = detected_corruptions(&http).await?;
        let seed = self.rng.random();
        let wrong_read = retry_for(RECOVERY_LIMIT, async || {
            damage_blocks(&node.data, &mut SmallRng::seed_from_u64(seed))?;
            for token in 0..STATIC_FILES {
                let path = static_file(token);
                let reply = call_library(&self.testbed.fs, &Operation::Read { path }).await?;
                if reply != Reply::Content(token) {
                    return Ok(Some((token, reply)));
                }
            }
            let detected = detected_corruptions(&http).await? > before;
            ensure!(detected, "the block node has detected no corruption");
            Ok(None)
        });
        match wrong_read.await? {
            Some((token, reply)) => bail!("reading static file {token} returned {reply:?}"),
            None => Ok(()),
        }
    }

    /// Rotates the cluster key. The servers' key file and the join tokens in their settings are
    /// then outdated, which must not affect a later restart.
    async fn rotate_key(&mut self) -> Result<()> {
        self.targets.clone_from(&self.testbed.members);
        let rotated = retry_for(RECOVERY_LIMIT, async || {
            Ok(self.testbed.admin.rotate_key().await?)
        })
        .await?;
        ensure!(
            rotated.members == self.targets.len() as u64 && rotated.credentials == 1,
            "the rotation missed a member or the mount's credential: {rotated:?}"
        );
        Ok(())
    }

    /// Replaces the newest member of the metadata group with a new server, which joins with a
    /// token. The other two members are never replaced, so the server addresses in the clients'
    /// configuration stay valid.
    async fn replace_member(&mut self) -> Result<()> {
        let testbed = &mut *self.testbed;
        let old_name = testbed.members.pop().context("no members")?;
        let old = testbed.cluster.plan().find(&old_name)?.clone();
        let old_id = NodeId::new(old.member.context("not a member")?);
        let plan = testbed.cluster.plan();
        let servers = plan
            .nodes
            .iter()
            .filter(|node| node.role == NodeRole::Metadata);
        let name = format!("meta-{}", servers.count() + 1);
        mount_disk(&plan.dir.join(&name))?;
        let id = NodeId::new(
            testbed
                .cluster
                .join_with_token(&name, &testbed.admin)
                .await?,
        );
        self.targets.extend([old_name, name.clone()]);
        testbed.members.push(name);
        let admin = &testbed.admin;
        retry_for(RECOVERY_LIMIT, async || {
            let members = admin.group().await?.members;
            let role = |id| members.iter().find(|m| m.id == id).map(|m| m.role);
            let change = match (role(old_id), role(id)) {
                (None, _) => return Ok(()),
                (Some(GroupRole::Leader), _) => {
                    admin.transfer(None).await?;
                    bail!("the old member was still the leader")
                }
                (_, Some(GroupRole::Learner)) => GroupChange::Promote {
                    id,
                    replacing: Some(old_id),
                },
                _ => bail!("the old member is still in the group"),
            };
            admin.change(&change).await?;
            bail!("the membership change is incomplete")
        })
        .await?;
        wait_for_exit(old.process.context("the server was never started")?).await?;
        // Free the memory of its disk.
        Ok(rustix::mount::unmount(
            &old.data,
            rustix::mount::UnmountFlags::DETACH,
        )?)
    }
}

async fn wait_for_exit(process: ProcessId) -> Result<()> {
    retry_for(RECOVERY_LIMIT, async || {
        ensure!(!process.is_alive(), "the server has not exited");
        Ok(())
    })
    .await
}

async fn nft(host: &Host, script: &str) -> Result<String> {
    let command = network::command_in(Some(&host.namespace), Path::new("nft"));
    run(Command::from(command).arg(script)).await
}

async fn detected_corruptions(http: &str) -> Result<f64> {
    const METRIC: &str = "arustio_block_corruptions_total{tier=\"disk\"} ";
    let metrics = arustio_server::http_client::http_get(http, "/metrics")
        .await?
        .text;
    let value = metrics.lines().find_map(|line| line.strip_prefix(METRIC));
    Ok(value.context("the corruption metric is missing")?.parse()?)
}

/// Truncates each block file under `root`, or overwrites part of its header or body.
fn damage_blocks(root: &Path, rng: &mut SmallRng) -> Result<()> {
    let mut paths = vec![root.to_owned()];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(&path)?.flatten().map(|entry| entry.path()));
        } else if path.extension().is_some_and(|extension| extension == "blk")
            // The node may evict the block at any time.
            && let Ok(file) = File::options().write(true).open(&path)
        {
            let length = file.metadata()?.len();
            let garbage: [u8; 8] = rng.random();
            match rng.random_range(0..4) {
                0 => file.set_len(length / 2)?,
                1 => file.write_all_at(&garbage, 16)?,
                _ => file.write_all_at(&garbage, length.saturating_sub(8))?,
            }
        }
    }
    Ok(())
}
