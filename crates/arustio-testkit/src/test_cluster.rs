//! Clusters in this process, for tests: servers on free ports, an S3 server that can be told to
//! fail, and clients.
//!
//! Most tests need one server that does everything ([`TestCluster::mounted`]). Others add block
//! nodes, found a group of metadata servers ([`TestCluster::group`]), or need no store and take a
//! [`TestServer`] alone. Real processes are the business of [`cluster`](crate::cluster).
//!
//! Nothing here returns an error that a test does not ask for: what goes wrong fails the test.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "helpers of tests fail as tests do"
)]

mod group;
mod server;

use std::time::Duration;

use arustio_client::{
    ArustioFileSystem, Builder, ClientConfig, FileSystem as _, FsPath, MountOutcome, MountRequest,
    Result,
};
use arustio_server::{Role, ServerConfig};
use bytes::Bytes;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

pub use self::group::free_address;
pub use self::server::{TestServer, metric};
use crate::s3::{Backdoor, FaultRule, Profile, RuleId, S3Server};

/// The bucket of every cluster.
pub const BUCKET: &str = "test-bucket";
/// The secret key of the bucket.
pub const SECRET: &str = "a-secret-that-nobody-may-see";
/// Nothing that a test waits for takes so long unless it never ends.
pub const LIMIT: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Servers in this process, and an S3 server with one bucket.
#[derive(Debug)]
pub struct TestCluster {
    /// The S3 server.
    pub s3: S3Server,
    /// The first one holds metadata.
    pub servers: Vec<TestServer>,
    /// Where the servers of a group find their key.
    _key: Option<TempDir>,
}

impl TestCluster {
    /// One server with metadata and blocks; nothing is mounted, and the server does not finish what
    /// clients left.
    pub async fn start() -> Self {
        Self::start_with(Profile::Aws, |_| ()).await
    }

    /// The same with another kind of store, and other settings of the server.
    pub async fn start_with(profile: Profile, change: impl FnOnce(&mut ServerConfig)) -> Self {
        let mut server = TestServer::new(change);
        server.start().await;
        Self::of(profile, vec![server], None).await
    }

    async fn of(profile: Profile, servers: Vec<TestServer>, key: Option<TempDir>) -> Self {
        let s3 = S3Server::builder()
            .profile(profile)
            .credentials("test", SECRET)
            .bucket(BUCKET);
        Self {
            s3: s3.start().await.unwrap(),
            servers,
            _key: key,
        }
    }

    /// One server, a client, and the bucket mounted at `/data`.
    pub async fn mounted() -> (Self, ArustioFileSystem) {
        Self::mounted_with(Profile::Aws, |_| ()).await
    }

    /// The same with another kind of store, and other settings of the server.
    pub async fn mounted_with(
        profile: Profile,
        change: impl FnOnce(&mut ServerConfig),
    ) -> (Self, ArustioFileSystem) {
        let cluster = Self::start_with(profile, change).await;
        let fs = cluster.client().await;
        cluster
            .mount(&fs, "/data", "s3://test-bucket")
            .await
            .unwrap();
        (cluster, fs)
    }

    /// A server with a new, empty namespace that mounts the same bucket, and a client of it.
    pub async fn fresh_namespace(&self) -> (TestServer, ArustioFileSystem) {
        let mut server = TestServer::new(|_| ());
        server.start().await;
        let fs = connect(client_config(vec![server.address()])).await;
        self.mount(&fs, "/data", "s3://test-bucket").await.unwrap();
        (server, fs)
    }

    /// A block node of this cluster; it does not run yet.
    pub fn block_node(&self, change: impl FnOnce(&mut ServerConfig)) -> TestServer {
        TestServer::new(|config| {
            config.server.role = vec![Role::Block];
            config.cluster.metadata = self.addresses();
            change(config);
        })
    }

    fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(TestServer::address).collect()
    }

    /// What mounts a part of the bucket.
    pub fn mount_request(&self, path: &str, uri: &str) -> MountRequest {
        MountRequest::new(p(path), uri)
            .option("endpoint", self.s3.endpoint())
            .option("access_key_id", "test")
            .option("secret_access_key", SECRET)
    }

    /// Mounts a part of the bucket.
    ///
    /// # Errors
    /// As the client says.
    pub async fn mount(
        &self,
        fs: &ArustioFileSystem,
        path: &str,
        uri: &str,
    ) -> Result<MountOutcome> {
        fs.mount(self.mount_request(path, uri)).await
    }

    /// Settings of a client of this cluster.
    pub fn client_config(&self) -> ClientConfig {
        client_config(self.addresses())
    }

    /// Another client.
    pub async fn client(&self) -> ArustioFileSystem {
        self.client_with(|_| ()).await
    }

    /// Another client, with other settings.
    pub async fn client_with(&self, change: impl FnOnce(&mut ClientConfig)) -> ArustioFileSystem {
        let mut config = self.client_config();
        change(&mut config);
        connect(config).await
    }

    /// The objects, without HTTP.
    pub fn bucket(&self) -> Backdoor {
        self.s3.backdoor()
    }

    /// All keys of the bucket.
    pub fn keys(&self) -> Vec<String> {
        self.bucket().list(BUCKET, "")
    }

    /// The bytes of an object, as text.
    pub fn object(&self, key: &str) -> Option<String> {
        let bytes = self.bucket().get(BUCKET, key)?;
        Some(String::from_utf8(bytes.to_vec()).unwrap())
    }

    /// Puts an object into the bucket behind everybody's back.
    pub fn put(&self, key: &str, bytes: impl Into<Bytes>) {
        self.bucket().put(BUCKET, key, bytes);
    }

    /// Makes requests to the store fail.
    pub fn fault(&self, rule: FaultRule) -> RuleId {
        self.s3.faults().add(rule)
    }

    /// Waits until a rule has struck.
    pub async fn struck(&self, rule: RuleId) {
        eventually(async || match self.s3.faults().hits(rule) {
            0 => Err("no request was struck"),
            _ => Ok(()),
        })
        .await;
    }
}

/// Settings of a client that waits for whoever is only slow, so that what is asked of whom does not
/// depend on the machine.
pub fn client_config(addresses: Vec<String>) -> ClientConfig {
    let mut config = ClientConfig {
        addresses,
        connect_timeout: LIMIT,
        request_timeout: LIMIT,
        // Only where a request is carried out late on purpose.
        late_request: Duration::ZERO,
        ..ClientConfig::default()
    };
    config.read.node_timeout = LIMIT;
    config.read.fill_wait = LIMIT;
    config.read.hedge = false;
    config.sync.distant = Duration::ZERO;
    config
}

async fn connect(config: ClientConfig) -> ArustioFileSystem {
    Builder::new().config(config).connect().await.unwrap()
}

/// A path.
pub fn p(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

/// Nothing may take for ever.
pub async fn within<T>(work: impl Future<Output = T>) -> T {
    let done = timeout(LIMIT, work).await;
    done.expect("it never ended")
}

/// Looks again and again until something is there; says what was seen last when it never is.
pub async fn eventually<T, E, F>(look: impl Fn() -> F) -> T
where
    E: ToString,
    F: Future<Output = std::result::Result<T, E>>,
{
    let mut last = String::new();
    let watched = async {
        loop {
            match look().await {
                Ok(found) => return found,
                Err(seen) => last = seen.to_string(),
            }
            sleep(LOOK_EVERY).await;
        }
    };
    match timeout(LIMIT, watched).await {
        Ok(found) => found,
        Err(_) => panic!("never came true; last seen: {last}"),
    }
}
