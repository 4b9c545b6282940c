//! The layout of a local cluster: its nodes, ports and files. The layout is saved in
//! `cluster.json`, which later commands read.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::process::ProcessId;
use crate::network::Network;

/// Format version of `cluster.json`.
const FORMAT_VERSION: u32 = 1;
const RECORD_FILE: &str = "cluster.json";
/// Length of a cluster key in bytes.
const KEY_BYTES: usize = 32;
/// Number of ports per node: gRPC, HTTP, the frame protocol and S3.
const PORTS_PER_NODE: usize = 4;
/// The gRPC, HTTP, frame and S3 ports of a node that runs in its own network namespace.
const NAMESPACE_PORTS: [u16; PORTS_PER_NODE] = [7411, 7413, 7412, 7414];
/// Maximum number of nodes in a local cluster.
const MAX_NODES: usize = 64;

/// The role of a node in a local cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum NodeRole {
    /// A metadata server, which stores the namespace.
    Metadata,
    /// A block node, which caches blocks.
    Block,
    /// An S3 endpoint.
    S3,
}

/// One `arustio-server` process of a local cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's name, such as `meta-1`.
    pub name: String,
    /// The role in the node's configuration file.
    pub role: NodeRole,
    /// The member ID of a metadata server; `None` for a block node, and for a metadata server that
    /// has not yet joined with its token.
    pub member: Option<u64>,
    /// The address of the gRPC listener.
    pub grpc: SocketAddr,
    /// The address of the listener for block data (the frame protocol), if there is one.
    #[serde(default)]
    pub frames: Option<SocketAddr>,
    /// The address of the S3 endpoint, which listens only if the node has that role.
    #[serde(default)]
    pub s3: Option<SocketAddr>,
    /// The address of the HTTP listener for health checks and metrics.
    pub http: SocketAddr,
    /// The node's data directory.
    pub data: PathBuf,
    /// The node's configuration file.
    pub config: PathBuf,
    /// The file that receives the node's stderr.
    pub log: PathBuf,
    /// The file that receives the node's stdout.
    pub out: PathBuf,
    /// The node's network namespace; `None` if it runs on loopback.
    #[serde(default)]
    pub namespace: Option<String>,
    /// The node's process; `None` if it has not been started or the cluster was stopped.
    pub process: Option<ProcessId>,
}

/// The number of nodes in a local cluster, and its network mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterShape {
    /// Number of metadata servers.
    pub metadata: usize,
    /// Number of block nodes.
    pub block: usize,
    /// Whether each node runs in its own network namespace with its own IP address, instead of on
    /// loopback.
    pub namespaces: bool,
}

/// The layout of a local cluster, as saved in `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    format: u32,
    /// The directory that contains all files of the cluster.
    pub dir: PathBuf,
    /// The path of the `arustio-server` binary.
    pub program: PathBuf,
    /// The metadata servers and block nodes.
    pub nodes: Vec<Node>,
    /// The bridge and network namespaces; `None` if the cluster runs on loopback.
    #[serde(default)]
    pub network: Option<Network>,
}

/// The addresses of one node. The ports stay bound until all nodes have theirs, so that no port is
/// chosen twice.
struct ReservedAddresses {
    addresses: [SocketAddr; PORTS_PER_NODE],
    namespace: Option<String>,
    _listeners: Vec<TcpListener>,
}

impl Plan {
    /// Plans a cluster of the given shape in `dir`. Chooses ports that are currently free, or
    /// creates network namespaces.
    ///
    /// # Errors
    /// Fails if `dir` is not writable, no port is free, or the namespaces cannot be created.
    pub fn new(dir: &Path, program: &Path, shape: ClusterShape) -> Result<Self> {
        let ClusterShape {
            metadata, block, ..
        } = shape;
        ensure!(metadata > 0, "a cluster needs at least one metadata server");
        ensure!(
            metadata + block <= MAX_NODES,
            "a local cluster can have at most {MAX_NODES} nodes"
        );
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir
            .canonicalize()
            .context("cannot resolve the cluster directory")?;
        let mut plan = Self {
            format: FORMAT_VERSION,
            program: program.to_owned(),
            nodes: Vec::new(),
            network: if shape.namespaces {
                Some(Network::create()?)
            } else {
                None
            },
            dir,
        };
        let added = plan.add_initial_nodes(metadata, block);
        if added.is_err() {
            plan.leave_network();
        }
        added.map(|()| plan)
    }

    fn add_initial_nodes(&mut self, metadata: usize, block: usize) -> Result<()> {
        let members = (1..)
            .take(metadata)
            .map(|member| (format!("meta-{member}"), NodeRole::Metadata, Some(member)));
        let blocks = (1..=block).map(|number| (format!("block-{number}"), NodeRole::Block, None));
        let mut reservations = Vec::new();
        for (name, role, member) in members.chain(blocks) {
            let reserved = self.reserve_addresses(&name)?;
            let node = self.node(name, role, member, &reserved);
            self.nodes.push(node);
            reservations.push(reserved);
        }
        Ok(())
    }

    /// Chooses and reserves the addresses for the node `name`.
    fn reserve_addresses(&mut self, name: &str) -> Result<ReservedAddresses> {
        if let Some(network) = &mut self.network {
            let (namespace, address) = network.member(name)?;
            return Ok(ReservedAddresses {
                addresses: NAMESPACE_PORTS.map(|port| SocketAddr::new(address, port)),
                namespace: Some(namespace),
                _listeners: Vec::new(),
            });
        }
        let listeners = free_ports(PORTS_PER_NODE)?;
        let mut addresses = [SocketAddr::from((Ipv4Addr::LOCALHOST, 0)); PORTS_PER_NODE];
        for (address, listener) in addresses.iter_mut().zip(&listeners) {
            *address = listener.local_addr()?;
        }
        Ok(ReservedAddresses {
            addresses,
            namespace: None,
            _listeners: listeners,
        })
    }

    fn node(
        &self,
        name: String,
        role: NodeRole,
        member: Option<u64>,
        reserved: &ReservedAddresses,
    ) -> Node {
        let [grpc, http, frames, s3] = reserved.addresses;
        let file = |suffix: &str| self.dir.join(format!("{name}.{suffix}"));
        Node {
            data: self.dir.join(&name),
            config: file("toml"),
            log: file("log"),
            out: file("out"),
            role,
            name,
            member,
            grpc,
            frames: Some(frames),
            s3: Some(s3),
            http,
            namespace: reserved.namespace.clone(),
            process: None,
        }
    }

    /// Recreates the network namespaces that [`leave_network`](Self::leave_network) removed.
    ///
    /// # Errors
    /// Fails if the namespaces cannot be created.
    pub fn enter_network(&self) -> Result<()> {
        self.network.as_ref().map_or(Ok(()), Network::restore)
    }

    /// Removes the cluster's network namespaces, if it has any.
    pub fn leave_network(&self) {
        if let Some(network) = &self.network {
            network.remove();
        }
    }

    /// Adds a metadata server to the plan and returns its name. `member` must be a member ID that
    /// has never been used.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn join(&mut self, member: u64) -> Result<String> {
        let name = format!("meta-{member}");
        self.add(name, NodeRole::Metadata, Some(member))
    }

    /// Adds the node `name` to the plan. It joins with `token`. The cluster assigns the member ID of
    /// a metadata server.
    ///
    /// # Errors
    /// Fails if the name is in use, or if no port is free.
    pub fn join_with_token(&mut self, name: &str, role: NodeRole, token: &str) -> Result<()> {
        self.add(name.to_owned(), role, None)?;
        self.find(name)?.write_join_token(token)
    }

    /// Adds a block node to the plan and returns its name.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn add_block(&mut self) -> Result<String> {
        let blocks = self
            .nodes
            .iter()
            .filter(|node| node.role == NodeRole::Block);
        let name = format!("block-{}", blocks.count() + 1);
        self.add(name, NodeRole::Block, None)
    }

    fn add(&mut self, name: String, role: NodeRole, member: Option<u64>) -> Result<String> {
        ensure!(self.find(&name).is_err(), "{name} already exists");
        let reserved = self.reserve_addresses(&name)?;
        let node = self.node(name.clone(), role, member, &reserved);
        self.write_config(&node)?;
        self.nodes.push(node);
        Ok(name)
    }

    /// Reads the plan from `cluster.json` in `dir`. Returns `None` if that file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn read(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(RECORD_FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        };
        let plan: Self = serde_json::from_str(&text)
            .with_context(|| format!("{} is not a valid cluster record", path.display()))?;
        ensure!(
            plan.format == FORMAT_VERSION,
            "{} was written by a different release",
            path.display()
        );
        Ok(Some(plan))
    }

    /// Reads the plan from `cluster.json` in `dir`, which must exist.
    ///
    /// # Errors
    /// Fails if the file is missing or invalid.
    pub fn read_existing(dir: &Path) -> Result<Self> {
        Self::read(dir)?.with_context(|| {
            format!(
                "no cluster was started in {}; start one with: cargo xtask cluster up --dir {}",
                dir.display(),
                dir.display()
            )
        })
    }

    /// Writes the plan to `cluster.json` atomically.
    ///
    /// # Errors
    /// Fails if the cluster directory is not writable.
    pub fn save(&self) -> Result<()> {
        let path = self.dir.join(RECORD_FILE);
        let temp_path = self
            .dir
            .join(format!("{RECORD_FILE}.{}", std::process::id()));
        let written = fs::write(&temp_path, serde_json::to_vec_pretty(self)?)
            .and_then(|()| fs::rename(&temp_path, &path));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Writes the configuration file of each node, and creates the shared cluster key if it is
    /// missing.
    ///
    /// # Errors
    /// Fails if the cluster directory is not writable.
    pub fn write_configs(&self) -> Result<()> {
        let key = self.key_path();
        if !key.exists() {
            let bytes: [u8; KEY_BYTES] = rand::random();
            write_secret(&key, &hex::encode(bytes))?;
        }
        self.nodes
            .iter()
            .try_for_each(|node| self.write_config(node))
    }

    fn write_config(&self, node: &Node) -> Result<()> {
        let text = self.config(node);
        fs::write(&node.config, text)
            .with_context(|| format!("cannot write {}", node.config.display()))
    }

    /// Returns the contents of a node's configuration file. Environment variables override these
    /// settings.
    fn config(&self, node: &Node) -> String {
        let role = match node.role {
            NodeRole::Metadata => "metadata",
            NodeRole::Block => "block",
            NodeRole::S3 => "s3",
        };
        let mut text = format!(
            "[server]\nrole = [{role:?}]\ndata_dir = {:?}\nlisten = \"{}\"\n\n[http]\nlisten = \
             \"{}\"\n\n[block.memory]\ncapacity = \"128MiB\"\n\n[block.disk]\ncapacity = \
             \"1GiB\"\nmin_free = \"64MiB\"\n\n",
            node.data, node.grpc, node.http
        );
        if let Some(frames) = node.frames {
            text.push_str(&format!("[frames]\nlisten = \"{frames}\"\n\n"));
        }
        if let Some(s3) = node.s3 {
            text.push_str(&format!("[s3]\nlisten = \"{s3}\"\n\n"));
        }
        text.push_str("[cluster]\n");
        let Some(member) = node.member else {
            let servers = self.metadata();
            let token = node.join_token_path();
            return text + &format!("join = {servers:?}\ntoken_file = {token:?}\n");
        };
        if self.members().count() > 1 || member > 1 {
            let members: Vec<String> = self
                .members()
                .map(|(member, address)| format!("{member}={address}"))
                .collect();
            text.push_str(&format!("member = {member}\nmembers = {members:?}\n"));
        }
        text + &format!("key_file = {:?}\n", self.key_path())
    }

    fn members(&self) -> impl Iterator<Item = (u64, SocketAddr)> + '_ {
        let metadata = self.nodes.iter();
        metadata.filter_map(|node| Some((node.member?, node.grpc)))
    }

    /// Returns the key file of the metadata servers that do not join with a token. It holds the
    /// cluster's first key, because a rotation writes to their data directories.
    pub fn key_path(&self) -> PathBuf {
        self.dir.join("cluster.key")
    }

    /// Returns the gRPC addresses of the metadata servers.
    pub fn metadata(&self) -> Vec<String> {
        self.members()
            .map(|(_, address)| address.to_string())
            .collect()
    }

    /// Returns the node with the given name.
    ///
    /// # Errors
    /// Fails if there is no such node. The error lists the valid names.
    pub fn find(&self, name: &str) -> Result<&Node> {
        let found = self.nodes.iter().find(|node| node.name == name);
        found.with_context(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            format!("unknown node {name}; the nodes are {}", names.join(", "))
        })
    }

    /// Returns the metadata server with the given member ID.
    ///
    /// # Errors
    /// Fails if there is no such server.
    pub fn find_member(&self, member: u64) -> Result<&Node> {
        let found = self.nodes.iter().find(|node| node.member == Some(member));
        found.with_context(|| format!("member {member} is not a node of this cluster"))
    }

    /// Returns a machine-readable description of the cluster and the status of its nodes.
    pub fn json(&self) -> Value {
        let nodes = self.nodes.iter().map(|node| {
            json!({
                "name": node.name,
                "role": node.role,
                "member": node.member,
                "grpc": node.grpc.to_string(),
                "frames": node.frames.map(|frames| frames.to_string()),
                "http": node.http.to_string(),
                "s3": node.s3.map(|s3| s3.to_string()),
                "config": node.config,
                "data": node.data,
                "log": node.log,
                "pid": node.process.map(|process| process.pid),
                "running": node.is_running(),
                "stopped": node.process.is_some_and(|process| process.is_stopped()),
            })
        });
        json!({
            "dir": self.dir,
            "server": self.metadata().join(","),
            "nodes": nodes.collect::<Vec<_>>(),
        })
    }

    /// Deletes the cluster's files, and its directory if that is then empty.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted.
    pub fn purge(&self) -> Result<()> {
        for node in &self.nodes {
            let ignore_not_found = |result: std::io::Result<()>| match result {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
            ignore_not_found(fs::remove_dir_all(&node.data))?;
            for file in [&node.config, &node.log, &node.out, &node.join_token_path()] {
                ignore_not_found(fs::remove_file(file))?;
            }
        }
        self.leave_network();
        for file in [self.key_path(), self.dir.join(RECORD_FILE)] {
            if file.exists() {
                fs::remove_file(file)?;
            }
        }
        // This fails if the directory contains unrelated files, which must be kept.
        let _ = fs::remove_dir(&self.dir);
        Ok(())
    }
}

impl Node {
    /// Returns whether the node's process is alive.
    pub fn is_running(&self) -> bool {
        self.process.is_some_and(|process| process.is_alive())
    }

    /// Writes the token with which the node joins the cluster.
    pub(super) fn write_join_token(&self, token: &str) -> Result<()> {
        write_secret(&self.join_token_path(), token)
    }

    fn join_token_path(&self) -> PathBuf {
        self.config.with_extension("token")
    }
}

/// Writes one line to a file that only its owner can read.
fn write_secret(path: &Path, line: &str) -> Result<()> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let written = options
        .open(path)
        .and_then(|mut file| writeln!(file, "{line}"));
    written.with_context(|| format!("cannot write {}", path.display()))
}

fn free_ports(count: usize) -> Result<Vec<TcpListener>> {
    (0..count)
        .map(|_| crate::processes::reserve_port())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(dir: &Path, metadata: usize, block: usize) -> Plan {
        let shape = ClusterShape {
            metadata,
            block,
            namespaces: false,
        };
        Plan::new(dir, Path::new("arustio-server"), shape).unwrap()
    }

    #[test]
    fn plan_round_trips_and_its_ports_are_distinct() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path(), 3, 2);
        plan.save().unwrap();
        assert_eq!(Plan::read(dir.path()).unwrap(), Some(plan.clone()));
        let ports = |n: &Node| [n.grpc, n.http, n.frames.unwrap(), n.s3.unwrap()];
        let mut ports: Vec<_> = plan.nodes.iter().flat_map(ports).collect();
        ports.sort();
        ports.dedup();
        assert_eq!(ports.len(), 20);
        let error = plan.find("meta-9").unwrap_err().to_string();
        assert!(error.contains("meta-1, meta-2, meta-3, block-1"), "{error}");
    }

    #[test]
    fn node_configs_list_the_metadata_servers() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path(), 3, 1);
        let member = plan.config(plan.find("meta-2").unwrap());
        assert!(member.contains("member = 2"), "{member}");
        for (number, address) in plan.members() {
            assert!(
                member.contains(&format!("\"{number}={address}\"")),
                "{member}"
            );
        }
        let block = plan.config(plan.find("block-1").unwrap());
        assert!(block.contains(&plan.metadata()[2]), "{block}");
        assert!(block.contains("token_file"), "{block}");
        assert!(!block.contains("key_file"), "{block}");
    }

    #[test]
    fn purge_keeps_unrelated_files() {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path(), 1, 1);
        plan.write_configs().unwrap();
        plan.save().unwrap();
        fs::create_dir_all(plan.nodes[0].data.join("log")).unwrap();
        fs::write(dir.path().join("notes"), "mine").unwrap();
        plan.purge().unwrap();
        let left = fs::read_dir(dir.path()).unwrap();
        let left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["notes"]);
    }
}
