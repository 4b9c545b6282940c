//! What the reads of users make the cluster prefetch, and what they do not.
//!
//! To show that something is not loaded, a test reads another data set afterward and waits for that.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{
    CacheControl as _, Client, ClientKind, ErrorKind, FileSystem as _, ListOptions,
    MountControl as _,
};
use arustio_client_core::telemetry::miss_log::FileMiss;
use arustio_fake_s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_meta_client::{MetadataClient as _, UsageReport};
use arustio_testkit::test_cluster::{TestCluster, eventually, p};
use arustio_types::access::Access;
use arustio_types::client_usage::ClientUsage;
use arustio_types::meta::setting::PathConf;
use futures::TryStreamExt as _;
use tokio::time::Instant;

use crate::security::reader_fills::{mount_read_only, take_gets, use_long_fill_leases};
use crate::security::readers::{raw_client, user};

/// Too large for a symbolic link.
const FILE_BYTES: usize = 5_000;

struct Fixture {
    cluster: TestCluster,
    admin: Client,
}

/// Returns `pattern` with each of `numbers` in place of its `#`.
fn numbered(pattern: &str, numbers: Range<usize>) -> Vec<String> {
    numbers
        .map(|number| pattern.replace('#', &format!("{number:04}")))
        .collect()
}

/// Reads files whole, and closes `fs`, which reports its misses.
async fn read(fs: Client, pattern: &str, numbers: Range<usize>) {
    for data in fs.read_many(&numbered(pattern, numbers)).await {
        assert_eq!(data.unwrap().len(), FILE_BYTES);
    }
    fs.close().await.unwrap();
}

impl Fixture {
    /// Creates and lists the given number of files for each pattern.
    async fn start(files: &[(&str, usize)]) -> Self {
        let (cluster, admin) = TestCluster::mounted_with(Profile::Aws, use_long_fill_leases).await;
        for (pattern, count) in files.iter().chain(&[("control/#.ctl", 40)]) {
            for key in numbered(pattern, 0..*count) {
                cluster.put(&key, vec![7; FILE_BYTES]);
            }
        }
        let fixture = Self { cluster, admin };
        assert_eq!(fixture.cached_files("/data").await, 0);
        take_gets(&fixture.cluster);
        fixture
    }

    async fn read(&self, pattern: &str, numbers: Range<usize>) {
        read(self.cluster.client().await, pattern, numbers).await;
    }

    async fn set_prefetch(&self, dir: &str, value: &str) {
        let mut conf = PathConf::default();
        conf.set("cache.prefetch", value).unwrap();
        self.admin
            .set_conf(&p(dir), conf, Vec::new())
            .await
            .unwrap();
    }

    async fn cached_files(&self, dir: &str) -> usize {
        let entries = self.admin.list(&p(dir), ListOptions::new().recursive(true));
        let mut files: Vec<_> = entries.try_collect().await.unwrap();
        files.retain(|file| !file.is_dir());
        let counts = self.admin.cached_bytes(&files).await.unwrap();
        counts.into_iter().filter(|bytes| *bytes > Some(0)).count()
    }

    async fn wait_for_cached(&self, dir: &str, files: usize) {
        eventually(async || {
            let cached = self.cached_files(dir).await;
            (cached >= files).then_some(()).ok_or(cached)
        })
        .await;
    }

    /// Waits for a load that starts after all others, and returns the number of their `GET`s.
    async fn gets(&self) -> u64 {
        self.read("/data/control/#.ctl", 0..36).await;
        self.wait_for_cached("/data/control", 40).await;
        take_gets(&self.cluster)[0] - 40
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_misses_of_a_writer_and_a_reader_together_load_the_rest_with_one_get_per_file() {
    let fixture = Fixture::start(&[("set/#/a.jpg", 50), ("set/#/b.jpg", 50)]).await;
    let token = user(&fixture.cluster, "reader", "/data", Access::Read).await;
    fixture.read("/data/set/#/a.jpg", 0..20).await;
    let reader = fixture.cluster.connect_as(&token).await;
    read(reader, "/data/set/#/b.jpg", 10..30).await;
    fixture.wait_for_cached("/data/set", 100).await;
    assert_eq!(fixture.gets().await, 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_partitions_and_other_formats_are_not_loaded() {
    let files = [
        ("t/a/#.orc", 50),
        ("t/a/#.bin", 10),
        ("t/a/variant/#.orc", 10),
        ("t/b/#.orc", 10),
        ("t/#/0.orc", 10),
    ];
    let fixture = Fixture::start(&files).await;
    fixture.read("/data/t/a/#.bin", 0..1).await;
    fixture.read("/data/t/a/#.orc", 0..40).await;
    fixture.wait_for_cached("/data/t", 51).await;
    assert_eq!(fixture.gets().await, 51);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_on_the_second_key_is_loaded_without_the_others() {
    let files = ["t/#/de/#.orc", "t/#/us/#.orc"].map(|pattern| (pattern, 50));
    let fixture = Fixture::start(&files).await;
    fixture.read("/data/t/#/us/#.orc", 0..40).await;
    fixture.wait_for_cached("/data/t", 50).await;
    assert_eq!(fixture.gets().await, 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_two_percent_sample_and_reads_of_headers_load_nothing() {
    let fixture = Fixture::start(&[("sample/#", 1_800), ("headers/#", 50)]).await;
    fixture.read("/data/sample/#", 0..36).await;
    let fs = fixture.cluster.client().await;
    for path in numbered("/data/headers/#", 0..40) {
        fs.open(&path).await.unwrap().read_at(0, 100).await.unwrap();
    }
    fs.close().await.unwrap();
    assert_eq!(fixture.gets().await, 36 + 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_hits_start_no_load() {
    let fixture = Fixture::start(&[("set/#", 50)]).await;
    for _ in 0..3 {
        fixture.read("/data/set/#", 0..20).await;
        fixture.wait_for_cached("/data/set", 20).await;
    }
    assert_eq!(fixture.gets().await, 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_path_setting_excludes_a_data_set_or_a_part_of_one() {
    let fixture = Fixture::start(&[("off/#", 50), ("on/#/#", 50), ("on/part/#", 10)]).await;
    fixture.set_prefetch("/data/off", "false").await;
    fixture.set_prefetch("/data/on/part", "false").await;
    fixture.read("/data/off/#", 0..40).await;
    fixture.read("/data/on/#/#", 0..40).await;
    fixture.wait_for_cached("/data/on", 50).await;
    assert_eq!(fixture.gets().await, 40 + 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_throttling_store_stops_the_load() {
    let fixture = Fixture::start(&[("set/#/#", 32), ("set/rest/#", 400)]).await;
    let slow_down = FaultRule::new(FaultAction::SlowDown).on(S3Operation::GetObject);
    let rule = fixture
        .cluster
        .fault(slow_down.key_prefix("set/rest/").times(30));
    fixture.read("/data/set/#/#", 0..32).await;
    fixture.cluster.wait_for_fault(rule).await;
    fixture.wait_for_cached("/data/set/rest", 1).await;
    fixture.gets().await;
    assert!(fixture.cached_files("/data/set/rest").await < 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loader_fails_a_prefetch_that_met_many_store_errors_but_not_a_few() {
    let fixture = Fixture::start(&[("few/#", 20), ("many/#", 20)]).await;
    let metadata = raw_client(&fixture.cluster.client_config());
    let view = Arc::unwrap_or_clone(metadata.cluster_view().await.unwrap());
    let repair = fixture.admin.start_repair(view).await.unwrap();
    for (dir, errors, expected) in [
        ("few", 2, Ok(())),
        ("many", 20, Err(ErrorKind::Unavailable)),
    ] {
        let slow_down = FaultRule::new(FaultAction::SlowDown).on(S3Operation::GetObject);
        fixture.cluster.fault(slow_down.times(errors));
        let files = fixture
            .admin
            .list(&p(&format!("/data/{dir}")), ListOptions::new());
        let missing = repair.find_lost(files.try_collect().await.unwrap()).await;
        let result = repair.prefetch(missing).await;
        assert_eq!(result.map_err(|error| error.kind()), expected, "{dir}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_misses_load_only_a_granted_mount_and_only_15_times_their_bytes() {
    let fixture = Fixture::start(&[("secret/#", 40), ("models/#", 40)]).await;
    let granted = mount_read_only(&fixture.cluster, "/m").await;
    let other = fixture
        .admin
        .metadata("/data")
        .await
        .unwrap()
        .mount
        .unwrap();
    assert_eq!(fixture.cached_files("/m").await, 0);
    let token = user(&fixture.cluster, "reader", "/m", Access::Read).await;
    take_gets(&fixture.cluster);
    let mut misses = Vec::new();
    for (mount, pattern) in [
        (other, "/data/secret/#"),
        (granted, "/data/secret/#"),
        (granted, "/m/#"),
    ] {
        // These add up to two files.
        misses.extend(numbered(pattern, 0..40).iter().map(|path| FileMiss {
            mount,
            path: p(path),
            bytes: FILE_BYTES as u64 / 20,
            read_at: Instant::now(),
        }));
    }
    let usage = ClientUsage {
        store_bytes: 1,
        ..ClientUsage::default()
    };
    let report = UsageReport {
        sequence: 1,
        kind: ClientKind::Cli,
        mounts: vec![(other, usage.clone()), (granted, usage.clone())],
        misses,
        period: Duration::ZERO,
        total: usage,
        unreachable_nodes: Vec::new(),
        failed_publishes: None,
        serves_expired: false,
        is_final: false,
    };
    let forger = raw_client(&fixture.cluster.config_as(&token));
    for _ in 0..2 {
        forger.report_usage(&report).await.unwrap();
    }
    fixture.wait_for_cached("/m", 30).await;
    assert_eq!(fixture.gets().await, 30);
}
