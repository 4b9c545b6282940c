//! A cluster with an emulator mounted at `/data`.

use std::sync::Arc;

use arustio_client::{
    Client, CreateOptions, FileSystem as _, FileWriter, MountControl as _, MountRequest,
};
use arustio_server::ServerConfig;
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, p};
use arustio_types::{UfsKey, WriteId};
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::{UfsReadOptions, UfsWriteOptions, UnderFileSystem, WriteMode};
use bytes::Bytes;

use crate::emulators::Emulator;

/// The functions that start each emulator.
pub(crate) const EMULATORS: [fn() -> Emulator; 3] =
    [Emulator::azurite, Emulator::data_lake, Emulator::fake_gcs];

/// A running server and a mounted store.
pub(crate) struct Fixture {
    pub(crate) cluster: TestCluster,
    /// An administrator's client.
    pub(crate) fs: Client,
    pub(crate) emulator: Emulator,
    /// The access that an external application has to the store.
    pub(crate) store: Arc<dyn UnderFileSystem>,
}

impl Fixture {
    pub(crate) async fn start(
        emulator: Emulator,
        configure: impl FnOnce(&mut ServerConfig),
    ) -> Self {
        let uri = emulator.uri();
        // A failing test shows this line.
        println!("testing {uri}");
        let cluster = TestCluster::start_with(Profile::Aws, configure).await;
        let fs = cluster.client().await;
        let request = mount_request(&emulator, "/data", &uri);
        let options = request.options.iter();
        let options = options.map(|(key, value)| (key.as_str(), value.as_str()));
        let open = OpenRequest::parse(&uri, options, Environment::default()).unwrap();
        let store = UfsRegistry::with_all(1).open(&open).unwrap().ufs;
        fs.mount(request).await.unwrap();
        Self {
            cluster,
            fs,
            emulator,
            store,
        }
    }

    /// Reads an object directly from the store.
    pub(crate) async fn object(&self, key: &str) -> Bytes {
        let key = UfsKey::new(key);
        let read = self.store.read_bytes(&key, UfsReadOptions::default());
        read.await.unwrap()
    }

    /// Writes an object directly to the store.
    pub(crate) async fn put(&self, key: &str, data: impl Into<Bytes>) {
        let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), HANG_TIMEOUT);
        let key = UfsKey::new(key);
        let data = data.into();
        self.store.write(&key, data.into(), options).await.unwrap();
    }
}

/// Returns a request that mounts `uri` of `emulator` at `path`.
pub(crate) fn mount_request(emulator: &Emulator, path: &str, uri: &str) -> MountRequest {
    let request = MountRequest::new(p(path), uri);
    let options = emulator.options().into_iter();
    options.fold(request, |request, (key, value)| request.option(key, value))
}

/// Returns the contents of a file of two upload parts. They differ for each `seed` and each part.
pub(crate) fn large_content(seed: u8) -> Bytes {
    let period: Vec<u8> = (0..251).map(|byte| byte ^ seed).collect();
    period.repeat((9 << 20) / period.len()).into()
}

/// Writes `data` to `path`, and returns the writer without committing it.
pub(crate) async fn start_writing(
    fs: &Client,
    path: &str,
    options: CreateOptions,
    data: Bytes,
) -> Box<dyn FileWriter> {
    let mut writer = fs.create_with(&p(path), options).await.unwrap();
    writer.write(data).await.unwrap();
    writer
}
