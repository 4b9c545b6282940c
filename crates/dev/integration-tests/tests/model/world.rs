//! The system under test: an in-process server with tiny limits, stores of every kind, and clients
//! that differ in their cached metadata, their use of the block cache, and their environment.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{
    Builder, CacheControl as _, Client, CreateOptions, DeleteOptions, ErrorKind, FileSystem as _,
    FsError, ListOptions, LoadEvent, LoadOptions, MkdirOptions, MountControl as _, MountRequest,
    OpenOptions, Precondition, RecoveryControl as _, RenameOptions, SyncOptions, Usage,
    UsageOptions,
};
use arustio_meta::namespace::limits::Limits;
use arustio_server::{Engine, Role};
use arustio_testkit::emulators::Emulator;
use arustio_testkit::s3::{Profile, S3Server};
use arustio_testkit::test_cluster::{SECRET, TestServer, client_config, p};
use arustio_types::meta::FileStatus;
use arustio_types::{BlockSize, ByteSize, SystemClock};
use arustio_ufs::memory::MemoryProvider;
use arustio_ufs::memory::MemoryUfs;
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::uri::Scheme;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::model::step::{CLIENTS, ExternalChange, Step};
use crate::model::stores::{Objects, Store};
use crate::model::tree::{Content, MOUNTS, Tree};

const BUCKETS: [&str; 2] = ["first-bucket", "second-bucket"];
/// The number of entries per page of a store listing.
const PAGE_SIZE: usize = 4;
/// The number of consecutive reads in a step that reads part of a file.
pub(crate) const READS_PER_STEP: usize = 6;
/// The key of an object in the decoy S3 server, which is not mounted and which no client should
/// access.
const DECOY_KEY: &str = "a";

/// The output of a step, for comparison with the model.
#[derive(Debug)]
pub(crate) enum StepOutput {
    Nothing,
    /// Loading files into the cache failed because there is no block node, whether or not the path
    /// exists.
    NoNode,
    Bytes(Bytes),
    Entries(Vec<FileStatus>),
    Usage(Usage),
}

pub(crate) struct World {
    clients: Vec<Client>,
    registry: Arc<UfsRegistry>,
    /// The S3 server that is mounted, and a decoy server whose buckets have the same names and
    /// different contents.
    s3: [S3Server; 2],
    stores: Vec<Store>,
    server: TestServer,
    _dir: tempfile::TempDir,
    _emulator: Option<Emulator>,
}

impl World {
    /// Starts the server, stores and clients for seed `number`. The server has a block node only if
    /// `number` is even.
    pub(crate) async fn start(number: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let profile = match number % 4 {
            0 | 1 => Profile::Aws,
            _ => Profile::Minio,
        };
        let s3 = [start_s3(profile).await, start_s3(profile).await];
        for bucket in BUCKETS {
            s3[1].backdoor().put(bucket, DECOY_KEY, "external object");
        }
        let server = start_server(number.is_multiple_of(2)).await;
        let memory = Arc::new(MemoryProvider::new(number, Arc::new(SystemClock)));
        let registry = UfsRegistry::with_all(number).with(Scheme::Mem, Arc::clone(&memory) as _);
        let emulator = tokio::task::spawn_blocking(start_emulator).await.unwrap();
        let bucket = |name: &str| match &emulator {
            Some(emulator) => emulated_store(&registry, emulator, name),
            None => Store::S3 {
                objects: s3[0].backdoor(),
                bucket: name.to_owned(),
            },
        };
        let inner = MemoryUfs::new("inner", memory.store("inner"));
        let disk = |name: &str| {
            let path = dir.path().join(name);
            std::fs::create_dir(&path).unwrap();
            Store::Disk(path)
        };
        let stores = vec![
            bucket(BUCKETS[0]),
            Store::Backend {
                ufs: Arc::new(inner),
                uri: "mem://inner".to_owned(),
                options: Vec::new(),
            },
            bucket(BUCKETS[1]),
            disk("disk"),
            disk("disk-now"),
        ];
        let mut world = Self {
            clients: Vec::new(),
            registry: Arc::new(registry),
            s3,
            stores,
            server,
            _dir: dir,
            _emulator: emulator,
        };
        for client in 0..CLIENTS {
            let client = world.client(client).await;
            world.clients.push(client);
        }
        world.mount_all().await;
        world
    }

    /// Connects the client with index `number`. Each client has a different `AWS_ENDPOINT_URL`
    /// environment variable:
    ///
    /// - Client 0, which creates the mounts, has the URL of the mounted S3 server.
    /// - Client 1 has the URL of a decoy S3 server that must never be accessed.
    /// - Client 2 does not have the variable.
    async fn client(&self, number: usize) -> Client {
        let endpoint = |server: &S3Server| ("AWS_ENDPOINT_URL".to_owned(), server.endpoint());
        let environment = self.s3.get(number).map(endpoint);
        let mut config = client_config(vec![self.server.address()]);
        config.read.min_fetch = ByteSize::kib(4);
        config.read.part = ByteSize::kib(64);
        config.read.whole_object = ByteSize::kib(16);
        config.read.cache = number != 1;
        let builder = Builder::isolated()
            .config(config)
            .registry(Arc::clone(&self.registry))
            .environment(Environment::from_vars(environment));
        builder.connect().await.unwrap()
    }

    async fn mount_all(&self) {
        let fs = &self.clients[0];
        for (mount, store) in MOUNTS.iter().zip(&self.stores) {
            let path = p(mount.path);
            let request = match store {
                Store::S3 { bucket, .. } => {
                    MountRequest::new(path.clone(), format!("s3://{bucket}"))
                        .option("access_key_id", "test")
                        .option("secret_access_key", SECRET)
                }
                Store::Backend { uri, options, .. } => {
                    let request = MountRequest::new(path.clone(), uri);
                    options
                        .iter()
                        .fold(request, |request, (key, value)| request.option(*key, value))
                }
                Store::Disk(dir) => {
                    MountRequest::new(path.clone(), format!("file://{}", dir.display()))
                }
            };
            fs.mount(request).await.unwrap();
            let conf = PathConf {
                sync_interval: mount
                    .always_sync
                    .then_some(SyncInterval::Every(Duration::ZERO)),
                block_size: BlockSize::from_bytes(64 << 10),
                ..PathConf::default()
            };
            fs.set_conf(&path, conf, Vec::new()).await.unwrap();
        }
    }

    pub(crate) async fn shut_down(mut self) {
        for client in self.clients {
            client.close().await.unwrap();
        }
        self.server.stop().await;
        for server in self.s3 {
            server.stop().await;
        }
    }

    /// Executes `step` against the real system. `tree` is the model before the step.
    pub(crate) async fn execute(
        &mut self,
        step: &Step,
        tree: &Tree,
    ) -> Result<StepOutput, FsError> {
        match step {
            Step::External {
                client,
                mount_index,
                changes,
            } => {
                let mut tree = tree.clone();
                for change in changes {
                    self.apply_external_change(*mount_index, change, &tree)
                        .await;
                    let single_change = Step::External {
                        client: *client,
                        mount_index: *mount_index,
                        changes: vec![change.clone()],
                    };
                    // An external step is never rejected.
                    let _ = tree.apply(&single_change);
                }
                if step.is_followed_by_sync() {
                    self.sync(*client, MOUNTS[*mount_index].path).await?;
                }
                Ok(StepOutput::Nothing)
            }
            Step::RestartClient { client } => {
                let new = self.client(*client).await;
                let old = std::mem::replace(&mut self.clients[*client], new);
                old.close().await?;
                Ok(StepOutput::Nothing)
            }
            step => execute_on_client(&self.clients, step).await,
        }
    }

    /// Syncs everything under `path` using the given client.
    pub(crate) async fn sync(&self, client: usize, path: &str) -> Result<(), FsError> {
        let options = SyncOptions::new().recursive(true);
        self.clients[client].sync(&p(path), options).await?;
        Ok(())
    }

    async fn apply_external_change(
        &self,
        mount_index: usize,
        change: &ExternalChange,
        tree: &Tree,
    ) {
        if !tree.allows_change(change) {
            return;
        }
        let store = &self.stores[mount_index];
        let key_start = MOUNTS[mount_index].path.len() + 1;
        match change {
            ExternalChange::Put(path, content) => {
                store.put(&path[key_start..], content.bytes()).await
            }
            ExternalChange::Remove(path) => store.remove(&path[key_start..]).await,
            ExternalChange::RemoveAll(path) => store.remove_all(&path[key_start..]).await,
            ExternalChange::PutMarker(path) => {
                store
                    .put(&format!("{}/", &path[key_start..]), Vec::new())
                    .await
            }
        }
    }

    /// Returns the contents of each store, in the order of `MOUNTS`.
    pub(crate) async fn objects(&self) -> Vec<Objects> {
        let mut found = Vec::new();
        for store in &self.stores {
            found.push(store.objects().await);
        }
        found
    }

    /// Returns the keys that clients wrongly wrote to the decoy S3 server. No mount uses that
    /// server, but one client has its URL in an environment variable.
    pub(crate) fn misdirected_keys(&self) -> Vec<String> {
        let other = self.s3[1].backdoor();
        let keys = BUCKETS.iter().flat_map(|bucket| other.list(bucket, ""));
        keys.filter(|key| key != DECOY_KEY).collect()
    }

    pub(crate) async fn list_all(&self, client: usize) -> Result<Vec<FileStatus>, FsError> {
        list(&self.clients[client], "/", true).await
    }

    pub(crate) async fn read(&self, client: usize, path: &str) -> Result<Bytes, FsError> {
        read(&self.clients[client], path, None).await
    }

    pub(crate) async fn pending_ops(&self) -> Vec<String> {
        let items = self.clients[0].pending().await.unwrap();
        items.into_iter().map(|item| format!("{item:?}")).collect()
    }
}

/// Starts the emulator that `ARUSTIO_MODEL_STORE` selects, if it is set.
fn start_emulator() -> Option<Emulator> {
    let name = std::env::var("ARUSTIO_MODEL_STORE").ok()?;
    if name == "azure" {
        return Some(Emulator::azurite());
    }
    if name == "data-lake" {
        return Some(Emulator::data_lake());
    }
    assert_eq!(
        name, "gcs",
        "ARUSTIO_MODEL_STORE must be azure, data-lake or gcs"
    );
    Some(Emulator::fake_gcs())
}

/// Returns the store under `prefix` in the emulator's bucket.
fn emulated_store(registry: &UfsRegistry, emulator: &Emulator, prefix: &str) -> Store {
    let uri = format!("{}/{prefix}", emulator.uri());
    let options = emulator.options();
    let pairs = options.iter().map(|(key, value)| (*key, value.as_str()));
    let request = OpenRequest::parse(&uri, pairs, Environment::default()).unwrap();
    let ufs = registry.open(&request).unwrap().ufs;
    Store::Backend { ufs, uri, options }
}

async fn start_s3(profile: Profile) -> S3Server {
    let builder = S3Server::builder()
        .profile(profile)
        .credentials("test", SECRET)
        .page_size(PAGE_SIZE);
    let builder = BUCKETS.iter().fold(builder, |all, name| all.bucket(*name));
    builder.start().await.unwrap()
}

async fn start_server(blocks: bool) -> TestServer {
    let mut server = TestServer::new(|config| {
        config.block.memory.capacity = Some(ByteSize::mib(16));
        config.block.disk.capacity = Some(ByteSize::mib(16));
        if !blocks {
            config.server.role = vec![Role::Metadata];
        }
    });
    server.engine = Engine::Limited(Limits::TINY);
    server.start().await;
    server
}

async fn execute_on_client(clients: &[Client], step: &Step) -> Result<StepOutput, FsError> {
    match step {
        Step::Write {
            client,
            path,
            content,
            overwrite,
            parents,
        } => {
            let options = CreateOptions::new()
                .precondition(Precondition::overwrite_if(*overwrite))
                .parents(*parents);
            write(&clients[*client], path, *content, options).await?;
        }
        Step::Read { client, path, part } => {
            let bytes = read(&clients[*client], path, *part).await?;
            return Ok(StepOutput::Bytes(bytes));
        }
        Step::List {
            client,
            path,
            recursive,
        } => {
            let entries = list(&clients[*client], path, *recursive).await?;
            return Ok(StepOutput::Entries(entries));
        }
        Step::Count { client, path } => {
            let usage = clients[*client]
                .usage(&p(path), UsageOptions::default())
                .await?;
            return Ok(StepOutput::Usage(usage));
        }
        Step::Mkdir {
            client,
            path,
            parents,
            exist_ok,
        } => {
            let options = MkdirOptions::new().parents(*parents).exist_ok(*exist_ok);
            clients[*client].mkdir(&p(path), options).await?;
        }
        Step::Rename {
            client,
            from,
            to,
            replace,
            parents,
        } => {
            let options = RenameOptions::new().replace(*replace).parents(*parents);
            clients[*client]
                .rename_with(&p(from), &p(to), options)
                .await?;
        }
        Step::Delete {
            client,
            path,
            recursive,
        } => {
            let options = DeleteOptions::new().recursive(*recursive);
            clients[*client].delete(&p(path), options).await?;
        }
        Step::Sync {
            client,
            path,
            recursive,
        } => {
            let options = SyncOptions::new().recursive(*recursive);
            clients[*client].sync(&p(path), options).await?;
        }
        Step::Free { client, path } => {
            clients[*client].free(&p(path)).await?;
        }
        Step::Load { client, path } => return load(&clients[*client], path).await,
        Step::External { .. } | Step::RestartClient { .. } => {}
    }
    Ok(StepOutput::Nothing)
}

async fn write(
    fs: &Client,
    path: &str,
    content: Content,
    options: CreateOptions,
) -> Result<(), FsError> {
    if let Some(target) = content.target() {
        fs.symlink_with(&target, &p(path), options).await?;
        return Ok(());
    }
    let mut writer = fs.create_with(&p(path), options).await?;
    writer.write(Bytes::from(content.bytes())).await?;
    writer.commit().await?;
    Ok(())
}

async fn read(fs: &Client, path: &str, part: Option<(u64, usize)>) -> Result<Bytes, FsError> {
    let reader = fs.open_with(&p(path), OpenOptions::default()).await?;
    let mut chunks = Vec::new();
    match part {
        None => chunks = reader.stream(0..u64::MAX).try_collect().await?,
        Some((from, length)) => {
            for part in 0..READS_PER_STEP {
                let at = from + (part * length) as u64;
                chunks.push(reader.read_at(at, length).await?);
            }
        }
    }
    Ok(chunks.concat().into())
}

async fn list(fs: &Client, path: &str, recursive: bool) -> Result<Vec<FileStatus>, FsError> {
    let options = ListOptions::new().recursive(recursive);
    fs.list(&p(path), options).try_collect().await
}

/// Loads `path` into the cache. Returns [`StepOutput::NoNode`] if that fails because there is no
/// block node.
async fn load(fs: &Client, path: &str) -> Result<StepOutput, FsError> {
    let mut output = StepOutput::Nothing;
    let mut events = fs.load(vec![p(path)], LoadOptions::default());
    while let Some(event) = events.next().await {
        let failed = match event {
            Ok(LoadEvent::File(file)) => file.error,
            Ok(_) => None,
            Err(error) => Some(error),
        };
        match failed {
            Some(error) if error.kind() == ErrorKind::Unavailable => output = StepOutput::NoNode,
            Some(error) => return Err(error),
            None => {}
        }
    }
    Ok(output)
}
