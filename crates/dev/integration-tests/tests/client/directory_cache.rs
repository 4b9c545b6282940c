//! A client serves lookups and listings from cached directories, and still sees every change.
//!
//! The tests do not count lease renewals, whose number depends on the speed of the machine. A
//! change stops the leases of its mount for two seconds, so each scenario has its own mount.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::{
    AttributeChange, Builder, CacheControl as _, Client, ClientConfig, FileSystem as _, Freshness,
    ListOptions, LoadOptions, MountControl as _, StatOptions,
};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, without_probe};
use arustio_types::access::Access;
use arustio_types::meta::FileStatus;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use futures::TryStreamExt as _;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::client::clients::{FileSystemExt as _, client_counting_lookups};
use crate::client::freshness::allow_cached_metadata;

const HOUR: Duration = Duration::from_secs(3_600);
/// The size of a file that cannot be a symbolic link.
const FILE_BYTES: usize = 4_096;
/// The delay between the calls of a busy reader, which is much shorter than a lease.
const BUSY_DELAY: Duration = Duration::from_millis(5);

/// A client whose stats, watches and page requests are counted.
struct Reader {
    fs: Client,
    requests: Arc<AtomicU64>,
}

impl Reader {
    async fn connect(config: ClientConfig) -> Self {
        let (fs, requests) = client_counting_lookups(config).await;
        Self { fs, requests }
    }

    /// Returns the number of requests that `work` causes.
    async fn count<T>(&self, work: impl Future<Output = T>) -> u64 {
        let before = self.requests.load(Ordering::Relaxed);
        work.await;
        self.requests.load(Ordering::Relaxed) - before
    }

    /// Repeats `work` until it needs no request.
    async fn wait_until_cached<F: Future>(&self, work: impl Fn() -> F) {
        eventually(async || match self.count(work()).await {
            0 => Ok(()),
            requests => Err(format!("{requests} requests")),
        })
        .await;
    }

    /// Runs `change` while lookups of `path` keep this client's lease valid.
    async fn keep_busy_during<T>(&self, path: &str, change: impl Future<Output = T>) -> T {
        let busy = async {
            loop {
                let _may_fail = self.fs.metadata(path).await;
                sleep(BUSY_DELAY).await;
            }
        };
        tokio::select! {
            result = Box::pin(change) => result,
            () = Box::pin(busy) => unreachable!(),
        }
    }
}

/// Mounts the prefix `name` at `/name`, with the files `0..files` in `top/dir`. Returns the path of
/// that directory.
async fn mount_files(cluster: &TestCluster, fs: &Client, name: &str, files: u64) -> String {
    for number in 0..files {
        cluster.put(&format!("{name}/top/dir/{number}"), vec![0_u8; FILE_BYTES]);
    }
    let root = format!("/{name}");
    let uri = format!("s3://{BUCKET}/{name}");
    cluster.mount_unprobed(fs, &root, &uri).await;
    set_interval(fs, &root, HOUR).await;
    fs.sync_all(&root).await;
    format!("{root}/top/dir")
}

async fn set_interval(fs: &Client, path: &str, interval: Duration) {
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Every(interval)),
        ..PathConf::default()
    };
    fs.set_conf(&p(path), conf, Vec::new()).await.unwrap();
}

async fn size(fs: &Client, dir: &str, number: u64) -> u64 {
    fs.metadata(format!("{dir}/{number}")).await.unwrap().size
}

async fn exists(fs: &Client, dir: &str, name: &str) -> bool {
    fs.exists(format!("{dir}/{name}")).await.unwrap()
}

async fn entries(fs: &Client, dir: &str) -> arustio_client::Result<Vec<FileStatus>> {
    fs.list(&p(dir), ListOptions::default()).try_collect().await
}

/// Describes the results of an open, a stat, a lookup of a missing name and a listing in `dir`.
async fn observe(fs: &Client, dir: &str) -> String {
    let path = format!("{dir}/0");
    let length = fs.read(&path).await.map(|contents| contents.len());
    let mode = fs.metadata(&path).await.map(|status| status.mode);
    let added = fs.exists(format!("{dir}/added")).await;
    let listed = entries(fs, dir).await.map(|entries| {
        let summaries = entries.into_iter().map(|it| (it.path, it.size, it.mode));
        summaries.collect::<Vec<_>>()
    });
    let results = (
        length.map_err(|error| error.kind()),
        mode.map_err(|error| error.kind()),
        added.map_err(|error| error.kind()),
        listed.map_err(|error| error.kind()),
    );
    format!("{results:?}")
}

#[tokio::test]
async fn warm_opens_stats_missing_names_and_listings_need_no_request() {
    let cluster = TestCluster::start().await;
    let writer = cluster.client().await;
    let dir = mount_files(&cluster, &writer, "data", 3).await;
    let reader = Reader::connect(cluster.client_config()).await;
    let fs = &reader.fs;
    assert!(reader.count(observe(fs, &dir)).await > 0);
    reader.wait_until_cached(|| observe(fs, &dir)).await;
    assert_eq!(observe(fs, &dir).await, observe(&writer, &dir).await);

    // The reader also follows a log that grows in a sibling directory.
    let log = "/data/top/logs/log";
    eventually(async || {
        let mut requests = 0;
        for length in 1..=3 {
            writer.overwrite(log, &"x".repeat(length)).await.unwrap();
            assert_eq!(fs.metadata(log).await.unwrap().size, length as u64);
            requests += reader.count(observe(fs, &dir)).await;
        }
        (requests == 0).then_some(()).ok_or(requests)
    })
    .await;
}

#[tokio::test]
async fn the_first_pass_over_a_data_set_needs_no_request_per_file() {
    const FILES: u64 = 100;
    const MAX_REQUESTS: u64 = FILES / 5;
    let cluster = TestCluster::start().await;
    let writer = cluster.client().await;
    let dir = mount_files(&cluster, &writer, "data", FILES).await;
    let load = writer.load(vec![p(&dir)], LoadOptions::default());
    load.try_collect::<Vec<_>>().await.unwrap();

    // This job never lists, so its client has to fetch the page by itself.
    let job = Reader::connect(cluster.client_config()).await;
    job.wait_until_cached(|| size(&job.fs, &dir, 0)).await;
    let next_file = AtomicU64::new(1);
    job.wait_until_cached(|| size(&job.fs, &dir, next_file.fetch_add(1, Ordering::Relaxed)))
        .await;
    let stat_all = async {
        for number in 0..FILES {
            assert_eq!(size(&job.fs, &dir, number).await, FILE_BYTES as u64);
        }
    };
    let requests = job.count(stat_all).await;
    assert!(requests <= MAX_REQUESTS, "without a listing: {requests}");

    let job = Reader::connect(cluster.client_config()).await;
    let listed = entries(&job.fs, &dir).await.unwrap();
    let read_each = async {
        for entry in listed.iter().rev() {
            let contents = job.fs.read(entry.path.as_str()).await.unwrap();
            assert_eq!(contents.len(), FILE_BYTES);
        }
    };
    let requests = job.count(Box::pin(read_each)).await;
    assert!(requests <= MAX_REQUESTS, "by path: {requests}");

    let job = Reader::connect(cluster.client_config()).await;
    let read_batch = async {
        for contents in job.fs.read_many(listed.clone()).await {
            assert_eq!(contents.unwrap().len(), FILE_BYTES);
        }
    };
    let requests = job.count(Box::pin(read_batch)).await;
    assert!(requests <= MAX_REQUESTS, "by entry: {requests}");
}

/// Applies the change `name` to the mount of that name.
async fn apply_change(cluster: &TestCluster, fs: &Client, name: &str) {
    let dir = format!("/{name}/top/dir");
    let file = format!("{dir}/0");
    match name {
        "replace" => fs.write(&file, "new").await.unwrap(),
        "create" => fs.write(format!("{dir}/added"), "new").await.unwrap(),
        "delete" => fs.remove_file(&file).await.unwrap(),
        "rename" => fs.rename(&file, format!("{dir}/added")).await.unwrap(),
        "ancestor" => fs.rename("/ancestor/top", "/ancestor/moved").await.unwrap(),
        "chmod" => {
            let change = AttributeChange {
                mode: Some(0o400),
                ..AttributeChange::default()
            };
            fs.set_attributes(&p(&file), change).await.unwrap();
        }
        "sync" => {
            cluster.put("sync/top/dir/0", "new");
            fs.sync_all(&dir).await;
        }
        _ => panic!("unknown change {name}"),
    }
}

#[tokio::test]
async fn a_busy_reader_sees_every_change_that_has_returned() {
    let cluster = TestCluster::start().await;
    let builder = Builder::isolated().config(cluster.client_config());
    let writer = builder.without_directory_cache().connect().await.unwrap();
    let mut scenarios = Vec::new();
    for name in "replace create delete rename ancestor chmod sync".split(' ') {
        scenarios.push((name, mount_files(&cluster, &writer, name, 2).await));
    }
    let reader = Reader::connect(cluster.client_config()).await;
    for (name, dir) in scenarios {
        reader.wait_until_cached(|| observe(&reader.fs, &dir)).await;
        let before = observe(&reader.fs, &dir).await;
        let change = Box::pin(apply_change(&cluster, &writer, name));
        reader.keep_busy_during(&format!("{dir}/1"), change).await;
        let after = observe(&reader.fs, &dir).await;
        assert_ne!(after, before, "{name}");
        assert_eq!(after, observe(&writer, &dir).await, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_reader_sees_a_change_that_a_new_leader_has_applied() {
    let cluster = TestCluster::bootstrapped(3).await;
    let writer = cluster.client().await;
    let dir = mount_files(&cluster, &writer, "data", 2).await;
    let reader = Reader::connect(cluster.client_config()).await;
    reader.wait_until_cached(|| size(&reader.fs, &dir, 0)).await;
    let admin = cluster.admin();
    let change = async {
        eventually(|| admin.transfer(None)).await;
        writer.write(format!("{dir}/0"), "new").await.unwrap();
    };
    let busy_path = format!("{dir}/1");
    reader.keep_busy_during(&busy_path, Box::pin(change)).await;
    assert_eq!(size(&reader.fs, &dir, 0).await, 3);
}

#[tokio::test]
async fn a_revocation_ends_cached_lookups_and_listings_immediately() {
    let cluster = TestCluster::start().await;
    let dir = mount_files(&cluster, &cluster.client().await, "data", 2).await;
    let token = cluster.add_user("ann", false, &[]).await;
    cluster.grant("ann", "/data", Access::Read).await;
    let reader = Reader::connect(cluster.config_as(&token)).await;
    let fs = &reader.fs;
    let stat_and_list = async || (size(fs, &dir, 0).await, fs.names(&dir).await);
    reader.wait_until_cached(stat_and_list).await;
    let revoke = cluster.revoke("ann", "/data");
    reader.keep_busy_during(&format!("{dir}/1"), revoke).await;
    fs.metadata(format!("{dir}/0")).await.unwrap_err();
    entries(fs, &dir).await.unwrap_err();
}

#[tokio::test]
async fn a_marker_in_an_ancestor_expires_cached_listings_and_missing_names() {
    let cluster = TestCluster::start().await;
    let other = cluster.client().await;
    let mut scenarios = Vec::new();
    for name in ["listing", "missing"] {
        scenarios.push((name, mount_files(&cluster, &other, name, 2).await));
    }
    let reader = Reader::connect(cluster.client_config()).await;
    for (name, dir) in scenarios {
        let sees_last_part = async || match name {
            "listing" => reader.fs.names(&dir).await.len() == 3,
            _ => exists(&reader.fs, &dir, "2").await,
        };
        reader.wait_until_cached(&sees_last_part).await;
        cluster.put(&format!("{name}/top/dir/2"), "rows");
        cluster.put(&format!("{name}/top/_SUCCESS"), "");
        assert!(!sees_last_part().await, "{name}");
        let marker = p(&format!("/{name}/top/_SUCCESS"));
        let discover = other.stat(&marker, StatOptions::new().freshness(Freshness::Refresh));
        let busy_path = format!("{dir}/1");
        reader.keep_busy_during(&busy_path, discover).await.unwrap();
        assert!(sees_last_part().await, "{name}");
    }
}

#[tokio::test]
async fn an_external_change_appears_within_the_interval_during_cached_lookups() {
    let interval = Duration::from_secs(2);
    let cluster = TestCluster::start().await;
    let other = cluster.client().await;
    let dir = mount_files(&cluster, &other, "data", 2).await;
    set_interval(&other, "/data", interval).await;
    let reader = Reader::connect(cluster.client_config()).await;
    reader.wait_until_cached(|| size(&reader.fs, &dir, 0)).await;
    cluster.put("data/top/dir/0", "new");
    let deadline = Instant::now() + interval;
    loop {
        let started = Instant::now();
        if size(&reader.fs, &dir, 0).await == 3 {
            break;
        }
        assert!(started <= deadline, "{:?} too old", started - deadline);
        sleep(BUSY_DELAY).await;
    }
}

#[tokio::test]
async fn cached_opens_are_audited() {
    let mut cluster = TestCluster::start().await;
    let writer = cluster.client().await;
    let request = cluster.mount_request("/data", "s3://test-bucket");
    let request = without_probe(request.option("audit_opens", "true"));
    writer.mount(request).await.unwrap();
    allow_cached_metadata(&writer).await;
    writer.write("/data/file", "text").await.unwrap();
    let reader = Reader::connect(cluster.client_config()).await;
    let opens = AtomicU64::new(0);
    let open = async || {
        reader.fs.open("/data/file").await.unwrap();
        opens.fetch_add(1, Ordering::Relaxed);
    };
    for _ in 0..5 {
        reader.wait_until_cached(&open).await;
    }
    cluster.stop_all().await;

    let log = std::fs::read_to_string(cluster.servers[0].data_dir().join("audit.log")).unwrap();
    let records = log.lines().map(|line| line.parse::<Value>().unwrap());
    let audited = records.filter(|it| it["action"] == "open" && it["target"] == "/data/file");
    // A report that is retried after a timeout is recorded again.
    assert!(audited.count() as u64 >= opens.load(Ordering::Relaxed));
}
