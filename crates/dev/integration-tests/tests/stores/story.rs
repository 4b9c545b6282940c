//! A user's first day on a store: existing objects, the S3 endpoint, and then the CLI and FUSE in
//! `story.sh`.
//!
//! Every change is also made in the local directory `expected`. At the end, the store must have
//! exactly its files. All writes are under a new, random prefix.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{
    Builder, Client, MountControl as _, MountRequest, S3KeyControl as _, S3KeyOptions,
};
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, p};
use arustio_types::access::Access;
use arustio_types::{UfsKey, WriteId};
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::testing::conformance::{self, StoreUnderTest};
use arustio_ufs::{
    UfsDeleteOptions, UfsListOptions, UfsReadOptions, UfsWriteOptions, UnderFileSystem, WriteMode,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tempfile::TempDir;
use tokio::process::Command;

use crate::fixture::large_content;
use crate::http::{Key, Request};

/// The number of objects in a directory whose listing needs two pages.
const PAGED_OBJECTS: usize = 1_010;
/// How long direct requests are retried, because a cloud throttles repeated writes to one key.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster with a store mounted at `/data`.
pub(crate) struct MountedStore {
    /// Whether directory markers cannot be deleted. The story then moves and removes none.
    pub(crate) retains_markers: bool,
    cluster: TestCluster,
    fs: Client,
    /// The access that an external application has to the mount's prefix.
    store: Arc<dyn UnderFileSystem>,
    dir: TempDir,
}

impl MountedStore {
    /// Mounts a new prefix under `uri`. Each option is `key=value`.
    pub(crate) async fn new(uri: &str, options: &[String]) -> Self {
        let uri = format!(
            "{}/arustio-test-{:016x}",
            uri.trim_end_matches('/'),
            rand::random::<u64>()
        );
        // A failing test shows this line.
        println!("testing {uri}");
        let options = options
            .iter()
            .map(|option| option.split_once('=').expect("an option is key=value"));
        let environment = Environment::from_vars(std::env::vars());
        let mut open = OpenRequest::parse(&uri, options.clone(), environment).unwrap();
        let cluster = TestCluster::start_with(Profile::Aws, |config| {
            config.recovery.enabled = true;
            config.identity.allowed_stores = vec![open.uri.to_string()];
            config.s3.idle_timeout = 10 * HANG_TIMEOUT;
            config.s3.stall_timeout = 10 * HANG_TIMEOUT;
        })
        .await;
        let builder = Builder::isolated().config(cluster.client_config());
        let builder = builder.environment(open.environment.clone());
        let fs = builder.connect().await.unwrap();
        let request = MountRequest::new(p("/data"), &uri);
        let request = options.fold(request, |request, (key, value)| request.option(key, value));
        let spec = fs.mount(request).await.unwrap().entry.spec;
        println!("{:?}", spec.capabilities);
        let found = &spec.capabilities;
        let verifies_parts = found.md5_part_etags || found.trailing_checksums;
        // A bucket that retains every object is not probed, except with an upload that is aborted.
        let are_parts_tested = found.probed || found.warning.contains("retains every new object");
        assert_eq!(verifies_parts, are_parts_tested && uri.starts_with("s3"));
        for (key, value) in spec.options {
            open.pin_option(key, value);
        }
        open.retry.timeout = RETRY_TIMEOUT;
        open.measured = Some(spec.capabilities);
        Self {
            retains_markers: false,
            cluster,
            fs,
            store: UfsRegistry::with_all(1).open(&open).unwrap().ufs,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Runs the conformance suite, in which only `known_failures` may fail, and the story.
    pub(crate) async fn test(&self, known_failures: &[&str]) {
        let suite = StoreUnderTest::new(Arc::clone(&self.store), "conformance/");
        let mut failed = conformance::failed_checks(&suite).await;
        println!("failed conformance checks: {failed:?}");
        self.delete_all().await;

        self.put_existing_objects().await;
        self.use_the_s3_endpoint().await;
        self.run_script().await;
        self.compare_with_the_store().await;
        println!("the story passed");
        self.delete_all().await;
        failed.retain(|name| !known_failures.contains(name));
        assert!(failed.is_empty(), "unexpected failures: {failed:?}");
    }

    /// Writes objects directly. Their byte order differs from the order of a directory walk.
    async fn put_existing_objects(&self) {
        let put = async |key: String| {
            let data = Bytes::from(key.clone());
            write_file(&self.expected(&key), &data);
            let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), HANG_TIMEOUT);
            let key = UfsKey::new(&format!("story/{key}"));
            self.store.write(&key, data.into(), options).await.unwrap();
        };
        let keys = [
            "set/a/1",
            "set/a.b",
            "set/a-b/1",
            "set/100% ü+#?&=",
            "paged/train.csv",
            "paged/train-v2/1",
        ];
        let paged = (0..PAGED_OBJECTS).map(|number| format!("paged/train/{number}"));
        let keys = stream::iter(paged.chain(keys.map(str::to_owned)));
        keys.for_each_concurrent(16, put).await;
    }

    async fn use_the_s3_endpoint(&self) {
        let created = self.fs.create_s3_key(S3KeyOptions::new()).await.unwrap();
        let key = Key {
            id: created.info.id,
            secret: created.secret.reveal().to_owned(),
        };
        let address = self.cluster.servers[0].server().addresses().s3.unwrap();
        let request = |method: &str, name: &str| {
            Request::new(address, method, &format!("/data/story/s3/{name}")).key(&key)
        };
        let send = async |request: Request| request.send().await.success();

        send(request("PUT", "small").body("old")).await;
        send(request("PUT", "small").body("new")).await;
        let create = request("PUT", "small").header("if-none-match", "*");
        create.send().await.assert_error(412, "PreconditionFailed");
        send(request("PUT", "copy").header("x-amz-copy-source", "data/story/s3/small")).await;
        send(request("DELETE", "small")).await;
        write_file(&self.expected("s3/copy"), b"new");

        let data = large_content(1);
        let upload = send(request("POST", "large").query("uploads", "")).await;
        let id = upload.elements("UploadId").remove(0);
        // Returns the element that selects the part in a completion.
        let put_part = async |number: &str, data: Bytes| {
            let part = request("PUT", "large").query("uploadId", &id);
            let response = send(part.query("partNumber", number).body(data)).await;
            let etag = response.header("etag").unwrap();
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
        };
        put_part("2", "replaced".into()).await;
        let second = put_part("2", data.slice(5 << 20..)).await;
        let first = put_part("1", data.slice(..5 << 20)).await;
        let body = format!("<CompleteMultipartUpload>{first}{second}</CompleteMultipartUpload>");
        let completed = send(request("POST", "large").query("uploadId", &id).body(body)).await;
        let object = send(request("GET", "large")).await;
        assert_eq!(completed.elements("ETag"), [object.header("etag").unwrap()]);
        assert!(object.body == data);
        write_file(&self.expected("s3/large"), &data);

        let list = Request::new(address, "GET", "/data").key(&key);
        let keys = send(list.query("prefix", "story/set/a"))
            .await
            .elements("Key");
        assert_eq!(keys, ["story/set/a-b/1", "story/set/a.b", "story/set/a/1"]);
    }

    async fn run_script(&self) {
        let cluster = &self.cluster;
        let mut script = Command::new("timeout");
        script.args(["15m", "bash"]);
        script.arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/stores/story.sh"
        ));
        for (name, access) in [("reader", Access::Read), ("writer", Access::Write)] {
            let token = cluster.add_user(name, false, &[]).await;
            script.env(format!("{}_TOKEN", name.to_uppercase()), token);
            cluster.grant(name, "/data", access).await;
        }
        script.env("ARUSTIO_TOKEN", cluster.add_user("owner", true, &[]).await);
        script.env("ARUSTIO_SERVER", cluster.servers[0].address());
        script.env("CLI", env!("CARGO_BIN_EXE_arustio-under-test"));
        script.env("RETAINS_MARKERS", self.retains_markers.to_string());
        self.run(&mut script).await;
    }

    async fn compare_with_the_store(&self) {
        for key in self.keys("story/").await {
            let path = self.dir.path().join(key.as_str());
            if key.as_str().ends_with('/') {
                fs::create_dir_all(path).unwrap();
            } else {
                let read = self.store.read_bytes(&key, UfsReadOptions::default());
                write_file(&path, &read.await.unwrap());
            }
        }
        self.run(Command::new("diff").args(["-r", "expected", "story"]))
            .await;
    }

    async fn delete_all(&self) {
        // Some stores delete a directory only after its entries.
        for key in self.keys("").await.iter().rev() {
            if !key.as_str().ends_with('/') || !self.retains_markers {
                let options = UfsDeleteOptions::new(None, HANG_TIMEOUT);
                self.store.delete(key, options).await.unwrap();
            }
        }
    }

    /// Returns the keys that start with `prefix`, except for the marker of the mount's root.
    async fn keys(&self, prefix: &str) -> Vec<UfsKey> {
        let pages = self.store.list(UfsListOptions::all(prefix));
        let pages: Vec<_> = pages.try_collect().await.unwrap();
        let entries = pages.into_iter().flat_map(|page| page.entries);
        let keys = entries.map(|entry| entry.key);
        keys.filter(|key| !key.as_str().is_empty()).collect()
    }

    async fn run(&self, command: &mut Command) {
        command.current_dir(&self.dir).stdin(Stdio::null());
        let output = command.output().await.unwrap();
        let text = [output.stdout, output.stderr].concat();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&text)
        );
    }

    fn expected(&self, name: &str) -> PathBuf {
        self.dir.path().join("expected").join(name)
    }
}

fn write_file(path: &Path, data: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, data).unwrap();
}
