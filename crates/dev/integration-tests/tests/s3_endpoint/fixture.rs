//! A server with the S3 role, whose root is a mount of the fake S3 store.
//!
//! The endpoint's bucket [`BUCKET`] exists and is empty. Its key `k` is the path `/bucket/k`, and
//! the object `bucket/k` in the store.

use std::net::SocketAddr;
use std::time::Duration;

use arustio_client::{
    Client, FileSystem as _, MkdirOptions, MountControl as _, S3KeyControl as _, S3KeyOptions,
};
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::{Profile, S3Server};
use arustio_testkit::test_cluster::{HANG_TIMEOUT, SECRET, TestCluster, TestServer, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use bytes::Bytes;

use crate::s3_endpoint::http::{Key, Request, Response};

/// The bucket that every fixture has.
pub(crate) const BUCKET: &str = "bucket";

/// A running server with all roles.
pub(crate) struct Fixture {
    pub(crate) cluster: TestCluster,
    /// A client with the server's local token.
    pub(crate) fs: Client,
    /// An S3 key of the system principal, which may do everything.
    pub(crate) key: Key,
}

impl Fixture {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| ()).await
    }

    pub(crate) async fn start_with(configure: impl FnOnce(&mut ServerConfig)) -> Self {
        Self::without_mounts(configure).await.mount_root().await
    }

    /// Mounts the store at the root, and creates [`BUCKET`].
    pub(crate) async fn mount_root(self) -> Self {
        let Self { cluster, fs, .. } = &self;
        cluster.mount_unprobed(fs, "/", "s3://test-bucket").await;
        let path = p(&format!("/{BUCKET}"));
        let created = fs.mkdir(&path, MkdirOptions::default());
        created.await.unwrap();
        self
    }

    /// Starts a server whose namespace is empty, and a store that lists `keys` keys in a page.
    pub(crate) async fn with_page_size(keys: usize) -> Self {
        let mut fixture = Self::without_mounts(|_| ()).await;
        let store = S3Server::builder().credentials("test", SECRET);
        let store = store.bucket("test-bucket").page_size(keys);
        fixture.cluster.s3 = store.start().await.unwrap();
        fixture
    }

    /// Starts a server whose namespace is empty.
    pub(crate) async fn without_mounts(configure: impl FnOnce(&mut ServerConfig)) -> Self {
        let cluster = TestCluster::start_with(Profile::Aws, |config| {
            use_long_timeouts(config);
            configure(config);
        });
        let cluster = cluster.await;
        let fs = cluster.client().await;
        let key = create_key(&fs).await;
        Self { cluster, fs, key }
    }

    /// Makes listings and lookups use the namespace without a check of the store.
    pub(crate) async fn allow_cached_metadata(&self) {
        let conf = PathConf {
            sync_interval: Some(SyncInterval::Every(Duration::from_secs(3_600))),
            ..PathConf::default()
        };
        self.fs.set_conf(&p("/"), conf, Vec::new()).await.unwrap();
    }

    /// Returns the address of the S3 endpoint.
    pub(crate) fn address(&self) -> SocketAddr {
        s3_address(&self.cluster.servers[0])
    }

    /// Creates a user with these grants, each on a mount point, and returns the user's S3 key.
    pub(crate) async fn user_key(&self, name: &str, grants: &[(&str, Access)]) -> Key {
        let token = self.cluster.add_user(name, false, &[]).await;
        for (path, access) in grants {
            self.cluster.grant(name, path, *access).await;
        }
        create_key(&self.cluster.connect_as(&token).await).await
    }

    /// Starts another server with only the S3 role. See [`s3_address`].
    pub(crate) async fn second_endpoint(&self) -> TestServer {
        let mut server = self.cluster.block_node(|config| {
            config.server.role = vec![Role::S3];
            use_long_timeouts(config);
        });
        server.start().await;
        server
    }

    /// Returns a request that is signed with the system principal's key. `path` is like
    /// `/bucket/key`, and is not percent-encoded.
    pub(crate) fn request(&self, method: &str, path: &str) -> Request {
        Request::new(self.address(), method, path).key(&self.key)
    }

    pub(crate) async fn get(&self, path: &str) -> Response {
        self.request("GET", path).send().await
    }

    pub(crate) async fn put(&self, path: &str, body: impl Into<Bytes>) -> Response {
        self.request("PUT", path).body(body).send().await
    }
}

/// Returns the address of a running server's S3 endpoint.
pub(crate) fn s3_address(server: &TestServer) -> SocketAddr {
    server.server().addresses().s3.unwrap()
}

/// Creates a new S3 key for the user of `fs`.
pub(crate) async fn create_key(fs: &Client) -> Key {
    let created = fs
        .create_s3_key(S3KeyOptions::new().always_new(true))
        .await
        .unwrap();
    Key {
        id: created.info.id,
        secret: created.secret.reveal().to_owned(),
    }
}

/// Keeps the results independent of the machine's speed.
fn use_long_timeouts(config: &mut ServerConfig) {
    config.s3.idle_timeout = 10 * HANG_TIMEOUT;
    config.s3.stall_timeout = 10 * HANG_TIMEOUT;
}
