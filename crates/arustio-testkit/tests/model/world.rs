//! The file system itself: a server in this process whose bounds are tiny, stores of every kind,
//! and clients that differ in what they know, what they cache and what their environment says.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{
    ArustioFileSystem, Builder, CreateOptions, DeleteOptions, ErrorKind, FileSystem, FsError,
    ListOptions, LoadEvent, LoadOptions, MkdirOptions, MountRequest, OpenOptions, RenameOptions,
    SyncOptions, Usage, UsageOptions,
};
use arustio_meta::namespace::limits::Limits;
use arustio_server::{Engine, Role};
use arustio_testkit::s3::{Profile, S3Server};
use arustio_testkit::test_cluster::{SECRET, TestServer, client_config, p};
use arustio_types::meta::FileStatus;
use arustio_types::{BlockSize, ByteSize, SystemClock};
use arustio_ufs::memory::MemoryUfs;
use arustio_ufs::registry::{Environment, MemoryProvider, UfsRegistry};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::step::{CLIENTS, Change, Step};
use crate::stores::{Objects, Store};
use crate::tree::{Content, PLACES, Tree};

const BUCKETS: [&str; 2] = ["first-bucket", "second-bucket"];
/// Names on one page of a listing of a store.
const PAGE: usize = 4;
/// Reads of a file that is read in parts, one behind the other.
pub(crate) const PARTS: usize = 6;
/// An object in the store that nobody mounted.
const DECOY: &str = "a";

/// What a step brought that can be compared.
#[derive(Debug)]
pub(crate) enum Brought {
    Nothing,
    /// There is no block node to do it, whatever stands there.
    NoNode,
    Bytes(Bytes),
    Entries(Vec<FileStatus>),
    Usage(Usage),
}

pub(crate) struct World {
    clients: Vec<ArustioFileSystem>,
    registry: Arc<UfsRegistry>,
    /// The store that is mounted, and one where the same bucket holds something else.
    s3: [S3Server; 2],
    stores: Vec<Store>,
    server: TestServer,
    _folder: tempfile::TempDir,
}

impl World {
    /// Worlds of even numbers have a block node, and the other ones none.
    pub(crate) async fn start(number: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let profile = match number % 4 {
            0 | 1 => Profile::Aws,
            _ => Profile::Minio,
        };
        let s3 = [start_s3(profile).await, start_s3(profile).await];
        for bucket in BUCKETS {
            s3[1].backdoor().put(bucket, DECOY, "of somebody else");
        }
        let server = start_server(number.is_multiple_of(2)).await;
        let memory = Arc::new(MemoryProvider::new(number, Arc::new(SystemClock)));
        let registry = UfsRegistry::with_all(number).with(Arc::clone(&memory) as _);
        let bucket = |name: &str| Store::S3 {
            objects: s3[0].backdoor(),
            bucket: name.to_owned(),
        };
        let inner = MemoryUfs::new("inner", memory.store("inner"));
        let disk = |name: &str| {
            let path = folder.path().join(name);
            std::fs::create_dir(&path).unwrap();
            Store::Disk(path)
        };
        let stores = vec![
            bucket(BUCKETS[0]),
            Store::Memory(Arc::new(inner)),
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
            _folder: folder,
        };
        for client in 0..CLIENTS {
            let client = world.client(client).await;
            world.clients.push(client);
        }
        world.mount_all().await;
        world
    }

    /// The first one mounts everything; the second one has an environment that names another
    /// store, the third one none at all.
    async fn client(&self, number: usize) -> ArustioFileSystem {
        let endpoint = |server: &S3Server| ("AWS_ENDPOINT_URL".to_owned(), server.endpoint());
        let environment = self.s3.get(number).map(endpoint);
        let mut config = client_config(vec![self.server.address()]);
        config.read.min_fetch = ByteSize::kib(4);
        config.read.part = ByteSize::kib(64);
        config.read.whole_object = ByteSize::kib(16);
        config.read.cache = number != 1;
        let builder = Builder::new()
            .config(config)
            .registry(Arc::clone(&self.registry))
            .environment(Environment::from_vars(environment));
        builder.connect().await.unwrap()
    }

    async fn mount_all(&self) {
        let fs = &self.clients[0];
        for (place, store) in PLACES.iter().zip(&self.stores) {
            let path = p(place.path);
            let request = match store {
                Store::S3 { bucket, .. } => {
                    MountRequest::new(path.clone(), format!("s3://{bucket}"))
                        .option("access_key_id", "test")
                        .option("secret_access_key", SECRET)
                }
                Store::Memory(_) => MountRequest::new(path.clone(), "mem://inner"),
                Store::Disk(folder) => {
                    MountRequest::new(path.clone(), format!("file://{}", folder.display()))
                }
            };
            fs.mount(request).await.unwrap();
            let conf = PathConf {
                sync_interval: place.now.then_some(SyncInterval::Every(Duration::ZERO)),
                block_size: BlockSize::from_bytes(64 << 10),
                ..PathConf::default()
            };
            fs.set_conf(&path, conf, Vec::new()).await.unwrap();
        }
    }

    pub(crate) async fn end(mut self) {
        for client in self.clients {
            client.close().await.unwrap();
        }
        self.server.stop().await;
        for server in self.s3 {
            server.stop().await;
        }
    }

    /// Does a step. `tree` is what was there before it.
    pub(crate) async fn play(&mut self, step: &Step, tree: &Tree) -> Result<Brought, FsError> {
        match step {
            Step::Outside {
                client,
                place,
                changes,
            } => {
                let mut tree = tree.clone();
                for change in changes {
                    self.meddle(*place, change, &tree).await;
                    let one = Step::Outside {
                        client: *client,
                        place: *place,
                        changes: vec![change.clone()],
                    };
                    // Is never refused.
                    let _ = tree.apply(&one);
                }
                if step.is_followed_by_a_look() {
                    self.sync(*client, PLACES[*place].path).await?;
                }
                Ok(Brought::Nothing)
            }
            Step::Renew { client } => {
                let new = self.client(*client).await;
                let old = std::mem::replace(&mut self.clients[*client], new);
                old.close().await?;
                Ok(Brought::Nothing)
            }
            step => play(&self.clients, step).await,
        }
    }

    /// Looks at everything below a path.
    pub(crate) async fn sync(&self, client: usize, path: &str) -> Result<(), FsError> {
        let options = SyncOptions { recursive: true };
        self.clients[client].sync(&p(path), options).await?;
        Ok(())
    }

    async fn meddle(&self, place: usize, change: &Change, tree: &Tree) {
        if !tree.admits(change) {
            return;
        }
        let (store, at) = (&self.stores[place], PLACES[place].path.len() + 1);
        match change {
            Change::Put(path, content) => store.put(&path[at..], content.bytes()).await,
            Change::Remove(path) => store.remove(&path[at..]).await,
            Change::RemoveAll(path) => store.remove_all(&path[at..]).await,
            Change::Mark(path) => store.put(&format!("{}/", &path[at..]), Vec::new()).await,
        }
    }

    /// What the stores hold, in the order of [`PLACES`].
    pub(crate) async fn objects(&self) -> Vec<Objects> {
        let mut found = Vec::new();
        for store in &self.stores {
            found.push(store.objects().await);
        }
        found
    }

    /// What is in the store that only an environment names.
    pub(crate) fn astray(&self) -> Vec<String> {
        let other = self.s3[1].backdoor();
        let keys = BUCKETS.iter().flat_map(|bucket| other.list(bucket, ""));
        keys.filter(|key| key != DECOY).collect()
    }

    pub(crate) async fn everything(&self, client: usize) -> Result<Vec<FileStatus>, FsError> {
        list(&self.clients[client], "/", true).await
    }

    pub(crate) async fn read(&self, client: usize, path: &str) -> Result<Bytes, FsError> {
        read(&self.clients[client], path, None).await
    }

    pub(crate) async fn owed(&self) -> Vec<String> {
        let items = self.clients[0].pending().await.unwrap();
        items.into_iter().map(|item| format!("{item:?}")).collect()
    }
}

async fn start_s3(profile: Profile) -> S3Server {
    let builder = S3Server::builder()
        .profile(profile)
        .credentials("test", SECRET)
        .page_size(PAGE);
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

async fn play(clients: &[ArustioFileSystem], step: &Step) -> Result<Brought, FsError> {
    match step {
        Step::Write {
            client,
            path,
            content,
            overwrite,
            parents,
        } => {
            let options = CreateOptions {
                overwrite: *overwrite,
                parents: *parents,
                ..CreateOptions::default()
            };
            write(&clients[*client], path, *content, options).await?;
        }
        Step::Read { client, path, part } => {
            let bytes = read(&clients[*client], path, *part).await?;
            return Ok(Brought::Bytes(bytes));
        }
        Step::List {
            client,
            path,
            recursive,
        } => {
            let entries = list(&clients[*client], path, *recursive).await?;
            return Ok(Brought::Entries(entries));
        }
        Step::Count { client, path } => {
            let usage = clients[*client]
                .usage(&p(path), UsageOptions::default())
                .await?;
            return Ok(Brought::Usage(usage));
        }
        Step::Mkdir {
            client,
            path,
            parents,
            exist_ok,
        } => {
            let options = MkdirOptions {
                parents: *parents,
                exist_ok: *exist_ok,
                ..MkdirOptions::default()
            };
            clients[*client].mkdir(&p(path), options).await?;
        }
        Step::Rename {
            client,
            from,
            to,
            replace,
            parents,
        } => {
            let options = RenameOptions {
                replace: *replace,
                parents: *parents,
                ..RenameOptions::default()
            };
            clients[*client].rename(&p(from), &p(to), options).await?;
        }
        Step::Delete {
            client,
            path,
            recursive,
        } => {
            let options = DeleteOptions {
                recursive: *recursive,
                ..DeleteOptions::default()
            };
            clients[*client].delete(&p(path), options).await?;
        }
        Step::Sync {
            client,
            path,
            recursive,
        } => {
            let options = SyncOptions {
                recursive: *recursive,
            };
            clients[*client].sync(&p(path), options).await?;
        }
        Step::Free { client, path } => {
            clients[*client].free(&p(path)).await?;
        }
        Step::Load { client, path } => return load(&clients[*client], path).await,
        Step::Outside { .. } | Step::Renew { .. } => {}
    }
    Ok(Brought::Nothing)
}

async fn write(
    fs: &ArustioFileSystem,
    path: &str,
    content: Content,
    options: CreateOptions,
) -> Result<(), FsError> {
    if let Some(target) = content.target() {
        fs.symlink(&target, &p(path), options).await?;
        return Ok(());
    }
    let mut writer = fs.create(&p(path), options).await?;
    writer.write(Bytes::from(content.bytes())).await?;
    writer.commit().await?;
    Ok(())
}

async fn read(
    fs: &ArustioFileSystem,
    path: &str,
    part: Option<(u64, usize)>,
) -> Result<Bytes, FsError> {
    let reader = fs.open(&p(path), OpenOptions::default()).await?;
    let mut pieces = Vec::new();
    match part {
        None => pieces = reader.stream(0..u64::MAX).try_collect().await?,
        Some((from, length)) => {
            for part in 0..PARTS {
                let at = from + (part * length) as u64;
                pieces.push(reader.read_at(at, length).await?);
            }
        }
    }
    Ok(pieces.concat().into())
}

async fn list(
    fs: &ArustioFileSystem,
    path: &str,
    recursive: bool,
) -> Result<Vec<FileStatus>, FsError> {
    let options = ListOptions {
        recursive,
        ..ListOptions::default()
    };
    fs.list(&p(path), options).try_collect().await
}

/// Where there is no block node nothing can be loaded, and that is said.
async fn load(fs: &ArustioFileSystem, path: &str) -> Result<Brought, FsError> {
    let mut brought = Brought::Nothing;
    let mut events = fs.load(vec![p(path)], LoadOptions::default());
    while let Some(event) = events.next().await {
        let failed = match event {
            Ok(LoadEvent::File(file)) => file.error,
            Ok(_) => None,
            Err(error) => Some(error),
        };
        match failed {
            Some(error) if error.kind() == ErrorKind::Unavailable => brought = Brought::NoNode,
            Some(error) => return Err(error),
            None => {}
        }
    }
    Ok(brought)
}
