//! A secured cluster of simulated hosts: a store, a metadata server, block nodes and clients.
//!
//! The servers start with `--init` and `--join`. The CLI is an administrator on the metadata server's
//! host, and a user with a `read` grant on all others. The disks are one `tmpfs`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use arustio_chaos::host::{SimulatedHost, Site, token_in};
use arustio_testkit::processes::{self, BuiltinS3Endpoints, Process, StoreLink};
use arustio_testkit::wait::{HANG_TIMEOUT, retry_for};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStoreExt as _, PutPayload};

use super::data::{DataFile, MIB, MOUNT};
use super::report::Traffic;
use crate::fixture::{BUCKET, mount_command};

/// The binaries that a scenario measures, and the location of its files.
pub(super) struct Setup {
    bin_dir: PathBuf,
    /// The start of the paths of the scenario's logs and disks.
    prefix: PathBuf,
}

#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) nodes: usize,
    pub(super) clients: usize,
    pub(super) memory_mib: usize,
    pub(super) disk_mib: usize,
    pub(super) store_delay: Duration,
}

/// A running cluster. Dropping it removes its processes, network and disks.
pub(super) struct Fleet {
    pub(super) metadata: SimulatedHost,
    pub(super) nodes: Vec<SimulatedHost>,
    pub(super) clients: Vec<SimulatedHost>,
    pub(super) store_host: SimulatedHost,
    shape: Shape,
    store: BuiltinS3Endpoints,
    _store_process: Process,
    site: Site,
    start: Instant,
}

impl Setup {
    pub(super) fn new(bin_dir: &Path, prefix: &Path) -> Result<Self> {
        for name in ["arustio", "arustio-server", "fake-s3"] {
            let dir = bin_dir.display();
            ensure!(
                bin_dir.join(name).is_file(),
                "{dir} has no `{name}`; copy it there"
            );
        }
        Ok(Self {
            bin_dir: bin_dir.canonicalize()?,
            prefix: prefix.to_owned(),
        })
    }

    /// Creates a site whose disk and logs are numbered, because a scenario may start several clusters.
    fn create_site(&self) -> Result<Site> {
        static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(1);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let disk = self.prefix.with_extension(number.to_string());
        let log_prefix = format!("{}.", disk.display());
        Site::create(&self.bin_dir, disk, log_prefix)
    }
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            nodes: 1,
            clients: 1,
            memory_mib: 128,
            disk_mib: 1024,
            store_delay: Duration::from_millis(30),
        }
    }
}

impl Fleet {
    /// Starts a cluster with unlimited links, and mounts an empty bucket.
    pub(super) async fn start(setup: &Setup, shape: Shape) -> Result<Self> {
        let mut site = setup.create_site()?;
        let store_host = site.add_host("store").await?;
        let link = StoreLink {
            delay: shape.store_delay,
            ..StoreLink::default()
        };
        let (store_process, store) = processes::start_builtin_s3_in(
            &store_host.process_host(),
            &setup.bin_dir,
            BUCKET,
            link,
        )
        .await?;
        let mut metadata = site.add_host("metadata").await?;
        metadata.start_server("--role metadata --init", "").await?;
        metadata.cli(&mount_command(&store.endpoint)).await?;
        let token = token_in(&metadata.cli("admin user add trainer").await?)?;
        let grant = format!("admin grant trainer {MOUNT} read");
        metadata.cli(&grant).await?;
        site.login = vec![
            ("ARUSTIO_SERVER", format!("{}:7411", metadata.address)),
            ("ARUSTIO_TOKEN", token),
        ];
        let mut fleet = Self {
            metadata,
            nodes: Vec::new(),
            clients: Vec::new(),
            store_host,
            shape,
            store,
            _store_process: store_process,
            site,
            start: Instant::now(),
        };
        fleet.add_nodes(shape.nodes).await?;
        for number in 1..=shape.clients {
            let host = fleet.site.add_host(&format!("client-{number:02}")).await?;
            fleet.clients.push(host);
        }
        Ok(fleet)
    }

    /// Starts block nodes on new hosts, and waits until they have registered.
    pub(super) async fn add_nodes(&mut self, count: usize) -> Result<()> {
        let token = token_in(&self.metadata.cli("admin join-token --role block").await?)?;
        let server = self.metadata.address;
        let arguments = format!("--role block --join {server}:7411 --token {token}");
        let settings = format!(
            "[block.memory]\ncapacity = \"{}MiB\"\n[block.disk]\ncapacity = \"{}MiB\"\n",
            self.shape.memory_mib, self.shape.disk_mib
        );
        for _ in 0..count {
            let name = format!("node-{}", self.nodes.len() + 1);
            let mut host = self.site.add_host(&name).await?;
            host.start_server(&arguments, &settings).await?;
            retry_for(HANG_TIMEOUT, || self.node_id(&host)).await?;
            self.nodes.push(host);
        }
        Ok(())
    }

    /// Returns the ID under which the block node on `host` is registered.
    pub(super) async fn node_id(&self, host: &SimulatedHost) -> Result<String> {
        let prefix = format!("{}:", host.address);
        for row in self.metadata.cli("admin node list").await? {
            if row["address"]
                .as_str()
                .is_some_and(|it| it.starts_with(&prefix))
            {
                return Ok(row["id"].to_string().replace('"', ""));
            }
        }
        anyhow::bail!("{} is not registered", host.name)
    }

    pub(super) async fn limit_node_links(&self, bytes_per_second: u64) -> Result<()> {
        for node in &self.nodes {
            node.limit_link(bytes_per_second).await?;
        }
        Ok(())
    }

    /// Writes a directory of files directly to the store, and syncs their metadata.
    pub(super) async fn put(
        &self,
        dir: &str,
        count: usize,
        size_bytes: usize,
    ) -> Result<Vec<DataFile>> {
        let generate = |index| DataFile::generate(format!("{dir}/{index:05}"), size_bytes);
        let files = (0..count).map(generate).collect::<Result<Vec<_>>>()?;
        let bucket = &processes::bucket(&self.store.endpoint, BUCKET)?;
        // Small uploads overlap the store's delay. Concurrent large ones could time out.
        let concurrency = (64 * MIB / size_bytes).clamp(2, 64);
        stream::iter(&files)
            .map(anyhow::Ok)
            .try_for_each_concurrent(concurrency, |file| async move {
                let key = ObjectPath::from(file.key.as_str());
                bucket
                    .put(&key, PutPayload::from_static(file.content))
                    .await?;
                Ok(())
            })
            .await?;
        self.metadata.cli(&format!("fs sync -r {MOUNT}")).await?;
        Ok(files)
    }

    /// Returns the URL of `file` in the store.
    pub(super) fn store_url(&self, file: &DataFile) -> String {
        format!("{}/{BUCKET}/{}", self.store.endpoint, file.key)
    }

    /// Loads a directory into the cache, with the first client as the caller.
    pub(super) async fn load(&self, dir: &str) -> Result<()> {
        self.clients[0]
            .cli(&format!("fs load {MOUNT}/{dir}"))
            .await?;
        Ok(())
    }

    /// Returns the traffic since the cluster started.
    pub(super) async fn traffic(&self) -> Result<Traffic> {
        let stats = processes::stats(&self.store.stats).await?;
        // The store lists an operation only after its first request.
        let gets = stats["operations"]
            .as_object()
            .context("no store statistics")?
            .get("GetObject");
        let counter =
            |name: &'static str| gets.map_or(Some(0), |it| it[name].as_u64()).context(name);
        let mut links = BTreeMap::new();
        for host in self
            .nodes
            .iter()
            .chain(&self.clients)
            .chain([&self.metadata])
        {
            links.insert(host.name.clone(), host.link_bytes()?);
        }
        Ok(Traffic {
            time: self.start.elapsed(),
            store_bytes: counter("bytes_out")?,
            store_gets: counter("requests")?,
            links,
        })
    }

    /// Runs `work` and returns the traffic during it.
    pub(super) async fn measure<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Traffic> {
        let before = self.traffic().await?;
        work.await?;
        Ok(self.traffic().await?.since(&before))
    }
}
