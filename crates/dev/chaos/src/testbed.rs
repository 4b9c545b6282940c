//! The system under test: three metadata servers, two block nodes, MinIO and six clients.
//!
//! Every host has its own network namespace, and a `tmpfs` as its disk so that the disk can be filled.
//! All timeouts and leases have their default values. The controller is on the same bridge, and no
//! partition applies to it.
//!
//! The cluster is secured. Each client is a user with one grant, and so is the controller when it reads
//! and writes files. Only the actions of an operator use an administrator.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use arustio_admin::{Admin, NewUser};
use arustio_chaos::sandbox::mount_disk;
use arustio_client::{
    Builder, ClientConfig, FileSystem as _, FsPath, MkdirOptions, MountControl as _, MountRequest,
};
use arustio_testkit::cluster::{ClusterShape, LocalCluster, Node, NodeRole, add_user};
use arustio_testkit::processes::{self, ACCESS_KEY, ArustioCommand, ProcessHost, SECRET_KEY};
use arustio_testkit::wait::retry_for;
use arustio_types::access::Access;
use futures::future::try_join_all;
use tokio::process::{Child, Command};

use crate::agent::{AgentConfig, Interface, call_library, fs_path};
use crate::client::{Client, Host};
use crate::operation::{Operation, ROOT};
use crate::wait::RECOVERY_LIMIT;

pub(crate) const BUCKET: &str = "chaos";
/// The block node without a memory tier, which serves every read from its cache files.
pub(crate) const DISK_ONLY_NODE: &str = "block-1";
/// The number of files whose content never changes. Each file's content is generated from its
/// index.
pub(crate) const STATIC_FILES: u64 = 32;
/// The name of each client's host and user, its interface, and its grant.
const CLIENTS: [(&str, Interface, Access); 6] = [
    ("library-1", Interface::Library, Access::Write),
    ("library-2", Interface::Library, Access::Write),
    ("cli", Interface::Cli, Access::Write),
    ("mount-1", Interface::Mount, Access::Write),
    ("mount-2", Interface::Mount, Access::Write),
    ("reader", Interface::Library, Access::Read),
];

pub(crate) struct Testbed {
    pub(crate) cluster: LocalCluster,
    /// The node names of the current members of the metadata group.
    pub(crate) members: Vec<String>,
    pub(crate) store: Store,
    pub(crate) clients: Vec<Arc<Client>>,
    /// The test controller's own client of the cluster, which no injected partition affects.
    pub(crate) fs: arustio_client::Client,
    /// An administrator's client, which sees all pending operations.
    pub(crate) admin_fs: arustio_client::Client,
    pub(crate) admin: Admin,
    /// An administrator's CLI.
    pub(crate) cli: ArustioCommand,
}

/// The MinIO server that acts as the object store under test.
pub(crate) struct Store {
    pub(crate) host: Host,
    pub(crate) endpoint: String,
    pub(crate) disk: PathBuf,
    pub(crate) process: Child,
    pub(crate) command: Command,
}

impl Testbed {
    /// Starts all processes, mounts the bucket and writes the static files.
    pub(crate) async fn start(bin_dir: &Path, dir: &Path) -> Result<Self> {
        let shape = ClusterShape {
            metadata: 3,
            block: 2,
            namespaces: true,
        };
        let server = bin_dir.join("arustio-server");
        let mut cluster = LocalCluster::planned(&dir.join("cluster"), &server, shape)?;
        for node in &cluster.plan().nodes {
            mount_disk(&node.data)?;
        }
        disable_memory_tier(cluster.plan().find(DISK_ONLY_NODE)?)?;
        let store = Store::start(add_host(&mut cluster, "store")?, dir).await?;
        let mut cluster = cluster.start_planned().await?;
        let servers = cluster.plan().metadata();
        let config = ClientConfig::new().addresses(servers.clone());
        // Only the first user is created with a server's local token.
        let operator = NewUser::new("operator").admin(true);
        let admin_token = add_user(&Admin::new(&config)?, operator).await?;
        let admin = Admin::new(&config.clone().token(&*admin_token))?;
        let connect = |token: &str| {
            Builder::isolated()
                .config(config.clone().token(token))
                .connect()
        };
        let admin_fs = connect(&admin_token).await?;
        mount_bucket(&admin_fs, &store).await?;
        let mut clients = Vec::new();
        for (name, interface, access) in CLIENTS {
            let config = AgentConfig {
                interface,
                servers: servers.clone(),
                token: add_user_with_grant(&admin, name, access).await?,
                may_write: access == Access::Write,
                home: dir.join(name),
            };
            mount_disk(&config.home)?;
            let log = File::create(dir.join(format!("{name}.log")))?;
            let host = add_host(&mut cluster, name)?;
            clients.push(Arc::new(Client::new(host, config, bin_dir, log)));
        }
        let token = add_user_with_grant(&admin, "controller", Access::Write).await?;
        let members = cluster.plan().nodes.iter().filter(|n| n.member.is_some());
        let testbed = Self {
            members: members.map(|node| node.name.clone()).collect(),
            fs: connect(&token).await?,
            cli: ArustioCommand::new(bin_dir, &servers.join(","), dir).with_token(&admin_token),
            admin_fs,
            admin,
            cluster,
            store,
            clients,
        };
        testbed.populate().await?;
        try_join_all(testbed.clients.iter().map(|client| client.start())).await?;
        Ok(testbed)
    }

    async fn populate(&self) -> Result<()> {
        retry_for(RECOVERY_LIMIT, || self.cluster.check_health(&self.admin)).await?;
        for directory in ["static", "staging", "probes"] {
            create_directory(&self.fs, directory).await?;
        }
        for token in 0..STATIC_FILES {
            let write = Operation::Write {
                path: static_file(token),
                token,
                overwrite: true,
            };
            retry_for(RECOVERY_LIMIT, async || {
                Ok(call_library(&self.fs, &write).await?)
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the node name of the current leader.
    pub(crate) async fn leader(&self) -> Result<String> {
        let query = async || self.admin.group().await?.leader.context("no leader");
        let leader = retry_for(RECOVERY_LIMIT, query).await?.get();
        Ok(self.cluster.plan().find_member(leader)?.name.clone())
    }

    pub(crate) fn block_nodes(&self) -> Vec<String> {
        let nodes = self.cluster.plan().nodes.iter();
        let nodes = nodes.filter(|node| node.role == NodeRole::Block);
        nodes.map(|node| node.name.clone()).collect()
    }

    /// Returns the node names of all metadata servers and block nodes.
    pub(crate) fn servers(&self) -> Vec<String> {
        [self.members.clone(), self.block_nodes()].concat()
    }

    /// Returns the hosts of the named servers.
    pub(crate) fn hosts(&self, names: &[String]) -> Result<Vec<Host>> {
        let host = |name: &String| {
            let node = self.cluster.plan().find(name)?;
            Ok(Host {
                name: name.clone(),
                namespace: node.namespace.clone().context("no network namespace")?,
                address: node.grpc.ip(),
            })
        };
        names.iter().map(host).collect()
    }

    /// Fails if a process has exited although no fault is active.
    pub(crate) fn check_processes(&mut self) -> Result<()> {
        for name in self.servers() {
            let is_running = self.cluster.plan().find(&name)?.is_running();
            ensure!(is_running, "{name} exited:\n{}", self.cluster.log(&name)?);
        }
        for client in &self.clients {
            ensure!(client.is_running(), "{} exited", client.host.name);
        }
        ensure!(self.store.process.try_wait()?.is_none(), "MinIO exited");
        Ok(())
    }
}

impl Store {
    async fn start(host: Host, dir: &Path) -> Result<Self> {
        let disk = dir.join("store");
        mount_disk(&disk)?;
        let place = ProcessHost::namespace(host.namespace.clone(), host.address);
        let (mut command, endpoint) = processes::minio_command(&place, 9000, &disk, BUCKET).await?;
        let log = File::create(dir.join("store.log"))?;
        command.stdout(log.try_clone()?).stderr(log);
        command.stdin(std::process::Stdio::null());
        Ok(Self {
            process: command.spawn().context("cannot start MinIO")?,
            host,
            endpoint,
            disk,
            command,
        })
    }
}

async fn mount_bucket(fs: &arustio_client::Client, store: &Store) -> Result<()> {
    let request = MountRequest::new(FsPath::new(ROOT)?, format!("s3://{BUCKET}"))
        .option("endpoint", &store.endpoint)
        .option("access_key_id", ACCESS_KEY)
        .option("secret_access_key", SECRET_KEY);
    let mounted = retry_for(RECOVERY_LIMIT, async || {
        Ok(fs.mount(request.clone()).await?)
    })
    .await;
    mounted.map(drop).context("cannot mount the bucket")
}

/// Creates a user with `access` to the bucket's mount, and returns its token.
async fn add_user_with_grant(admin: &Admin, name: &str, access: Access) -> Result<String> {
    let token = add_user(admin, NewUser::new(name)).await?;
    admin
        .grant(&name.parse()?, &FsPath::new(ROOT)?, access)
        .await?;
    Ok(token)
}

pub(crate) fn static_file(token: u64) -> String {
    format!("static/{token}")
}

/// Creates a directory, and retries while the cluster is unavailable.
pub(crate) async fn create_directory(fs: &arustio_client::Client, path: &str) -> Result<()> {
    let options = MkdirOptions::new().exist_ok(true);
    retry_for(RECOVERY_LIMIT, async || {
        Ok(fs.mkdir(&fs_path(path)?, options.clone()).await?)
    })
    .await?;
    Ok(())
}

fn add_host(cluster: &mut LocalCluster, name: &str) -> Result<Host> {
    let (namespace, address) = cluster.add_host(name)?.context("no network namespace")?;
    Ok(Host {
        name: name.to_owned(),
        namespace,
        address,
    })
}

fn disable_memory_tier(node: &Node) -> Result<()> {
    let config = fs::read_to_string(&node.config)?;
    let (before, rest) = config
        .split_once("[block.memory]\n")
        .context("no memory tier is configured")?;
    let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
    let config = format!("{before}[block.memory]\ncapacity = \"0\"\n\n{after}");
    Ok(fs::write(&node.config, config)?)
}
