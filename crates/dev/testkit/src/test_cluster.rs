//! In-process clusters for tests: servers on free ports, an S3 server with fault injection, and
//! clients.
//!
//! Most tests need a single server with all roles ([`TestCluster::mounted`]). Others add block
//! nodes, bootstrap a group of metadata servers ([`TestCluster::group`]), or need no store and use
//! only a [`TestServer`]. For real processes, see [`cluster`](crate::cluster).
//!
//! These helpers panic on failure, which fails the test. They return a `Result` only where tests
//! need to inspect the error.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers panic on failure, like tests"
)]

mod group;
mod server;
mod users;

use std::pin::Pin;
use std::time::Duration;

use arustio_client::{
    Builder, Client, ClientConfig, FsPath, MountControl as _, MountOutcome, MountRequest, Result,
};
use arustio_server::{Role, ServerConfig};
use arustio_ufs::{Capabilities, IdentityKind};
use bytes::Bytes;
use tempfile::TempDir;
use tokio::time::timeout;

pub use self::group::free_address;
pub use self::server::{TestServer, metric};
use crate::processes::{ACCESS_KEY, SECRET_KEY};
use crate::s3::{Backdoor, FaultRule, Profile, RuleId, S3Server};
pub use crate::wait::{HANG_TIMEOUT, eventually};

/// The name of the bucket in every test cluster.
pub const BUCKET: &str = "test-bucket";
/// The secret access key of the test cluster's S3 server.
pub const SECRET: &str = "a-secret-that-must-not-leak";

/// In-process Arustio servers and an S3 server with one bucket.
#[derive(Debug)]
pub struct TestCluster {
    /// The S3 server.
    pub s3: S3Server,
    /// The Arustio servers. The first one is a metadata server.
    pub servers: Vec<TestServer>,
    /// The directory that holds the cluster key of a metadata group.
    _key_dir: Option<TempDir>,
}

impl TestCluster {
    /// Starts one server with all roles. Nothing is mounted, and recovery of
    /// abandoned client operations is disabled.
    pub async fn start() -> Self {
        Self::start_with(Profile::Aws, |_| ()).await
    }

    /// Starts one server like [`start`](Self::start), with the given S3 profile and server
    /// settings.
    pub async fn start_with(profile: Profile, configure: impl FnOnce(&mut ServerConfig)) -> Self {
        let mut server = TestServer::new(configure);
        server.start().await;
        Self::from_servers(profile, vec![server], None).await
    }

    /// Returns a cluster of the running `server` and a new S3 server with [`Profile::Aws`].
    pub async fn with_server(server: TestServer) -> Self {
        Self::from_servers(Profile::Aws, vec![server], None).await
    }

    async fn from_servers(
        profile: Profile,
        servers: Vec<TestServer>,
        key: Option<TempDir>,
    ) -> Self {
        let s3 = S3Server::builder()
            .profile(profile)
            .credentials("test", SECRET)
            .bucket(BUCKET);
        Self {
            s3: s3.start().await.unwrap(),
            servers,
            _key_dir: key,
        }
    }

    /// Starts one server, mounts the bucket at `/data`, and returns the cluster and a client.
    pub async fn mounted() -> (Self, Client) {
        Self::mounted_with(Profile::Aws, |_| ()).await
    }

    /// Starts a cluster like [`mounted`](Self::mounted), with the given S3 profile and server
    /// settings.
    pub async fn mounted_with(
        profile: Profile,
        configure: impl FnOnce(&mut ServerConfig),
    ) -> (Self, Client) {
        let cluster = Self::start_with(profile, configure).await;
        let fs = cluster.client().await;
        let mut request = cluster.mount_request("/data", "s3://test-bucket");
        if profile == Profile::Aws {
            request = without_probe(request);
        }
        fs.mount(request).await.unwrap();
        (cluster, fs)
    }

    /// Starts a separate server with an empty namespace, mounts the same bucket at `/data`, and
    /// returns the server and a client.
    pub async fn fresh_namespace(&self) -> (TestServer, Client) {
        let mut server = TestServer::new(|_| ());
        server.start().await;
        let fs = connect(client_config(vec![server.address()])).await;
        self.mount(&fs, "/data", "s3://test-bucket").await.unwrap();
        (server, fs)
    }

    /// Creates a block node for this cluster, without starting it.
    pub fn block_node(&self, configure: impl FnOnce(&mut ServerConfig)) -> TestServer {
        TestServer::new(|config| {
            config.server.role = vec![Role::Block];
            config.cluster.metadata = self.addresses();
            configure(config);
        })
    }

    fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(TestServer::address).collect()
    }

    /// Returns a request that mounts `uri` at `path`, with the S3 server's endpoint and
    /// credentials.
    pub fn mount_request(&self, path: &str, uri: &str) -> MountRequest {
        MountRequest::new(p(path), uri)
            .option("endpoint", self.s3.endpoint())
            .option("access_key_id", "test")
            .option("secret_access_key", SECRET)
    }

    /// Mounts `uri` at `path`, with the S3 server's endpoint and credentials.
    ///
    /// # Errors
    /// Returns the client's error if the mount fails.
    pub async fn mount(&self, fs: &Client, path: &str, uri: &str) -> Result<MountOutcome> {
        fs.mount(self.mount_request(path, uri)).await
    }

    /// Mounts like [`mount`](Self::mount), but [`without_probe`].
    pub async fn mount_unprobed(&self, fs: &Client, path: &str, uri: &str) -> MountOutcome {
        let request = without_probe(self.mount_request(path, uri));
        fs.mount(request).await.unwrap()
    }

    /// Returns the configuration for a client of this cluster.
    pub fn client_config(&self) -> ClientConfig {
        client_config(self.addresses())
    }

    /// Connects a new client to this cluster.
    pub async fn client(&self) -> Client {
        self.client_with(|_| ()).await
    }

    /// Connects a new client whose configuration is modified by `configure`.
    pub async fn client_with(&self, configure: impl FnOnce(&mut ClientConfig)) -> Client {
        let mut config = self.client_config();
        configure(&mut config);
        connect(config).await
    }

    /// Connects a new client that runs its tasks on the caller's runtime, instead of on its own
    /// threads. If that runtime has one thread, the tasks run only while the test awaits.
    pub async fn client_on_current_runtime(&self) -> Client {
        let builder = Builder::isolated().config(self.client_config());
        let builder = builder.runtime(tokio::runtime::Handle::current());
        builder.connect().await.unwrap()
    }

    /// Returns a handle for accessing the S3 server's objects directly, without HTTP.
    pub fn bucket(&self) -> Backdoor {
        self.s3.backdoor()
    }

    /// Returns all keys in the bucket, in byte order.
    pub fn keys(&self) -> Vec<String> {
        self.bucket().list(BUCKET, "")
    }

    /// Returns the contents of an object as UTF-8 text, or `None` if it does not exist.
    pub fn object(&self, key: &str) -> Option<String> {
        let bytes = self.bucket().get(BUCKET, key)?;
        Some(String::from_utf8(bytes.to_vec()).unwrap())
    }

    /// Writes an object directly to the bucket, as an external writer would.
    pub fn put(&self, key: &str, bytes: impl Into<Bytes>) {
        self.bucket().put(BUCKET, key, bytes);
    }

    /// Adds a fault injection rule to the S3 server and returns its ID.
    pub fn fault(&self, rule: FaultRule) -> RuleId {
        self.s3.faults().add(rule)
    }

    /// Waits until a fault injection rule has affected at least one request. The S3 server has
    /// already counted that request, so it is not counted after a later reset of the counters.
    pub async fn wait_for_fault(&self, rule: RuleId) {
        eventually(async || match self.s3.faults().hits(rule) {
            0 => Err("the fault rule has not affected any request"),
            _ => Ok(()),
        })
        .await;
    }
}

/// Gives `request` the capabilities that a probe finds in a plain bucket with [`Profile::Aws`]. The
/// probe's requests take longer than most tests.
pub fn without_probe(mut request: MountRequest) -> MountRequest {
    let capabilities = Capabilities {
        atomic_rename: false,
        identity: IdentityKind::Content,
        md5_part_etags: true,
        trailing_checksums: true,
        verifies_crc32c: true,
        measured: true,
        ..Capabilities::full()
    };
    request.known_capabilities = Some(capabilities.to_mount());
    request
}

/// Mounts `uri` at `/data` of the server process at `address`, [`without_probe`]. `s3` must accept
/// [`ACCESS_KEY`].
pub fn mount_data(
    address: &str,
    s3: &S3Server,
    uri: &str,
) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    let config = client_config(vec![address.to_owned()]);
    let request = MountRequest::new(p("/data"), uri)
        .option("endpoint", s3.endpoint())
        .option("access_key_id", ACCESS_KEY)
        .option("secret_access_key", SECRET_KEY);
    Box::pin(async {
        let fs = connect(config).await;
        fs.mount(without_probe(request)).await.unwrap();
        fs.close().await.unwrap();
    })
}

/// Returns a client configuration with long timeouts, so that the requests a
/// test causes do not depend on the machine's speed.
pub fn client_config(addresses: Vec<String>) -> ClientConfig {
    // Only tests that delay a request's execution on purpose need a margin for late requests.
    let mut config = ClientConfig::new()
        .addresses(addresses)
        .connect_timeout(HANG_TIMEOUT)
        .request_timeout(HANG_TIMEOUT)
        .late_request(Duration::ZERO);
    // A test with a failing store would otherwise wait for a minute.
    config.store_timeout = Duration::ZERO;
    config.read.node_timeout = HANG_TIMEOUT;
    config.read.fill_wait = HANG_TIMEOUT;
    config.high_latency = Duration::ZERO;
    config
}

async fn connect(config: ClientConfig) -> Client {
    Builder::isolated().config(config).connect().await.unwrap()
}

/// Parses `text` as an [`FsPath`], and panics if it is invalid.
pub fn p(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

/// Awaits `future`, and panics if it takes longer than [`HANG_TIMEOUT`].
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    let result = timeout(HANG_TIMEOUT, future).await;
    result.expect("the operation timed out")
}
