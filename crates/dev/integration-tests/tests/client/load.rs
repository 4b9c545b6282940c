//! Tests of cache loading: what is cached afterward, what a load costs in store requests, and how
//! it handles failures.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arustio_block_client::{
    BlockClient as _, BlockPart, BlockRead, BlockSelector, FramedBlocks, NodeError,
};
use arustio_client::types::cluster::NodeInfo;
use arustio_client::{
    Builder, ByteSize, CacheControl as _, Client, ErrorKind, FileSystem as _, LoadEvent,
    LoadOptions, LoadedFile, OpenOptions, RenameOptions, Result,
};
use arustio_meta_client::ClusterIdentity;
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::{FaultAction, FaultRule, OperationStats, Profile, S3Operation};
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, eventually, p, with_timeout};
use arustio_ufs::layer::LimitConfig;
use async_trait::async_trait;
use futures::TryStreamExt as _;
use futures::future::join_all;
use tokio::time::timeout;

use crate::client::clients::FileSystemExt as _;
use crate::client::fake_blocks::{FakeBlocks, ResponseOverrides};
use crate::client::freshness::allow_cached_metadata;

const MIB: usize = 1 << 20;

/// The collected events of one load of files into the cache.
#[derive(Debug, Default)]
struct LoadReport {
    replicas: usize,
    bytes: u64,
    files: Vec<LoadedFile>,
}

impl LoadReport {
    fn sum(&self, field: impl Fn(&LoadedFile) -> u64) -> u64 {
        self.files.iter().map(field).sum()
    }

    #[track_caller]
    fn assert_no_failures(&self) {
        let failed: Vec<_> = self.files.iter().filter_map(|f| f.error.as_ref()).collect();
        assert!(failed.is_empty(), "{failed:?}");
    }
}

async fn load(fs: &Client, paths: &[&str], options: LoadOptions) -> Result<LoadReport> {
    let paths = paths.iter().map(|path| p(path)).collect();
    let mut events = fs.load(paths, options);
    let mut report = LoadReport::default();
    while let Some(event) = with_timeout(events.try_next()).await? {
        match event {
            LoadEvent::Started { replicas } => report.replicas = replicas,
            LoadEvent::Bytes(bytes) => report.bytes += bytes,
            LoadEvent::File(file) => report.files.push(file),
            other => panic!("unexpected event: {other:?}"),
        }
    }
    Ok(report)
}

async fn load_all(fs: &Client) -> LoadReport {
    load(fs, &["/data"], LoadOptions::default()).await.unwrap()
}

fn take_get_stats(cluster: &TestCluster) -> OperationStats {
    let stats = cluster.s3.stats().snapshot_and_reset();
    stats.of(S3Operation::GetObject)
}

async fn cached(fs: &Client, path: &str) -> u64 {
    let status = fs.stat(&p(path), Default::default()).await.unwrap();
    let cached = fs.cached_bytes(&[status]).await.unwrap();
    cached[0].unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tree_is_loaded_once_and_then_read_from_the_cache() {
    let (cluster, fs) = TestCluster::mounted().await;
    let sizes = [0, 1, 40_000, MIB, 5 * MIB + 3, 20 * MIB];
    for (number, size) in sizes.iter().enumerate() {
        cluster.put(
            &format!("d{}/f{number}", number % 2),
            vec![number as u8; *size],
        );
    }
    fs.sync_all("/data").await;
    take_get_stats(&cluster);
    let report = load_all(&fs).await;
    report.assert_no_failures();
    let all: usize = sizes.iter().sum();
    assert_eq!(
        (report.files.len(), report.bytes),
        (sizes.len(), all as u64)
    );
    assert_eq!(report.sum(|file| file.ufs_bytes), all as u64);
    let cost = take_get_stats(&cluster);
    assert_eq!(cost.bytes_out, all as u64);
    // Each small file takes one request, the largest is fetched in 8 MiB parts, and the empty one
    // takes none.
    assert_eq!(cost.requests, 4 + 3);

    let again = load_all(&fs).await;
    again.assert_no_failures();
    assert_eq!(again.bytes, all as u64);
    assert_eq!(again.sum(|file| file.cache_bytes), all as u64);
    let reader = fs
        .open_with(&p("/data/d1/f5"), OpenOptions::default())
        .await;
    let read: Vec<bytes::Bytes> = reader
        .unwrap()
        .stream(0..u64::MAX)
        .try_collect()
        .await
        .unwrap();
    assert!(read.concat() == vec![5; 20 * MIB]);
    assert_eq!(
        take_get_stats(&cluster).requests,
        0,
        "everything should have been cached"
    );
}

/// The ways in which a file's cached blocks can become obsolete.
#[derive(Debug, Clone, Copy)]
enum Obsoletion {
    Removed,
    RemovedWithDirectory,
    Overwritten,
    ReplacedByRename,
    ReplacedExternally,
}

impl Obsoletion {
    const ALL: [Self; 5] = [
        Self::Removed,
        Self::RemovedWithDirectory,
        Self::Overwritten,
        Self::ReplacedByRename,
        Self::ReplacedExternally,
    ];

    /// Deletes or replaces the files in `/data/old`, which makes their cached blocks obsolete. Then
    /// closes the client, to ensure that its eviction hints for those blocks have been sent to the
    /// block nodes.
    async fn apply(self, cluster: &TestCluster) {
        let fs = cluster.client().await;
        for file in OLD_FILES {
            let path = format!("/data/old/{file}");
            match self {
                Self::Removed => drop(fs.rm(&path).await.unwrap()),
                Self::RemovedWithDirectory => {}
                Self::Overwritten => drop(fs.overwrite(&path, "new").await.unwrap()),
                Self::ReplacedByRename => {
                    let next = format!("/data/next-{file}");
                    fs.write_new(&next, "new").await.unwrap();
                    let replace = RenameOptions::new().replace(true);
                    fs.rename_with(&p(&next), &p(&path), replace).await.unwrap();
                }
                Self::ReplacedExternally => cluster.put(&format!("old/{file}"), "new"),
            }
        }
        match self {
            Self::RemovedWithDirectory => drop(fs.rm_r("/data/old").await.unwrap()),
            Self::ReplacedExternally => fs.sync_all("/data").await,
            _ => {}
        }
        fs.close().await.unwrap();
    }
}

const OLD_FILES: std::ops::Range<usize> = 0..4;

/// Configures a node with 32 MiB of memory and no disk tier.
fn in_memory(config: &mut ServerConfig) {
    config.block.memory.capacity = Some(ByteSize::mib(32));
    config.block.disk.capacity = Some(ByteSize::mib(0));
}

/// Checks that the cached blocks of deleted or replaced files are evicted first. Without the
/// client's eviction hints, the cache would instead evict an older file that still exists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_of_deleted_or_replaced_files_are_evicted_first() {
    for obsoletion in Obsoletion::ALL {
        let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, in_memory).await;
        cluster.put("living", vec![1; 6 * MIB]);
        for file in OLD_FILES {
            cluster.put(&format!("old/{file}"), vec![2; 4 * MIB]);
        }
        fs.sync_all("/data").await;
        for path in ["/data/living", "/data/old"] {
            load(&fs, &[path], LoadOptions::default())
                .await
                .unwrap()
                .assert_no_failures();
        }
        assert_eq!(cached(&fs, "/data/living").await, 6 * MIB as u64);
        obsoletion.apply(&cluster).await;
        cluster.put("new", vec![3; 16 * MIB]);
        fs.sync_all("/data").await;
        load(&fs, &["/data/new"], LoadOptions::default())
            .await
            .unwrap()
            .assert_no_failures();
        assert_eq!(
            cached(&fs, "/data/new").await,
            16 * MIB as u64,
            "{obsoletion:?}"
        );
        assert_eq!(
            cached(&fs, "/data/living").await,
            6 * MIB as u64,
            "{obsoletion:?}"
        );
    }
}

/// Checks that blocks loaded into the cache in advance displace frequently read ones, because the
/// user requested them explicitly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loaded_blocks_displace_frequently_read_blocks() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, in_memory).await;
    cluster.put("often", vec![1; 28 * MIB]);
    cluster.put("new", vec![2; 16 * MIB]);
    fs.sync_all("/data").await;
    for _ in 0..4 {
        assert_eq!(
            fs.read_to_string("/data/often").await.unwrap().len(),
            28 * MIB
        );
    }
    load(&fs, &["/data/new"], LoadOptions::default())
        .await
        .unwrap()
        .assert_no_failures();
    assert_eq!(cached(&fs, "/data/new").await, 16 * MIB as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_loads_and_reads_fetch_a_cold_file_once() {
    let (cluster, fs) = TestCluster::mounted().await;
    let content: Vec<u8> =
        Vec::from_iter((0..12 * MIB / 4096).map(|page| vec![page as u8; 4096])).concat();
    cluster.put("f", content.clone());
    fs.sync_all("/data").await;
    let delay = FaultAction::Delay(Duration::from_millis(200));
    cluster.fault(FaultRule::new(delay).on(S3Operation::GetObject));
    let second = cluster.client().await;
    let other = cluster.client().await;
    let reader = other.open_with(&p("/data/f"), OpenOptions::default()).await;
    let reader = reader.unwrap();
    take_get_stats(&cluster);
    let (one, two, read) = tokio::join!(
        load_all(&fs),
        load_all(&second),
        reader.stream(0..u64::MAX).try_collect::<Vec<_>>(),
    );
    one.assert_no_failures();
    two.assert_no_failures();
    assert!(read.unwrap().concat() == content);
    let cost = take_get_stats(&cluster);
    assert_eq!(
        cost.bytes_out,
        content.len() as u64,
        "no byte should be fetched twice"
    );
    assert_eq!(cached(&fs, "/data/f").await, content.len() as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_waits_for_fill_buffer_space_instead_of_dropping_fills() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| config.buffer_memory = Some(ByteSize::mib(8)))
        .await;
    for number in 0..8 {
        cluster.put(&format!("f{number}"), vec![number; 3 * MIB]);
    }
    fs.sync_all("/data").await;
    load_all(&fs).await.assert_no_failures();
    for number in 0..8 {
        let cached_bytes = cached(&fs, &format!("/data/f{number}")).await;
        assert_eq!(cached_bytes, 3 * MIB as u64);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_requests_as_many_small_files_concurrently_as_the_store_limit_allows() {
    let limit = u64::from(LimitConfig::default().initial_concurrency);
    let (cluster, fs) = TestCluster::mounted().await;
    for number in 0..limit {
        cluster.put(&format!("f{number}"), vec![7; 100]);
    }
    fs.sync_all("/data").await;
    cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::GetObject));
    let mut events = fs.load(vec![p("/data")], LoadOptions::default());
    with_timeout(events.try_next()).await.unwrap();
    eventually(async || {
        let peak = cluster.s3.stats().snapshot().peak_in_flight;
        (peak >= limit).then_some(()).ok_or(peak)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_respects_its_bandwidth_limit() {
    let (cluster, fs) = TestCluster::mounted().await;
    for number in 0..4 {
        cluster.put(&format!("f{number}"), vec![number; MIB]);
    }
    fs.sync_all("/data").await;
    let options = LoadOptions::new().bandwidth(NonZeroU64::new(2 * MIB as u64));
    let started = Instant::now();
    let report = load(&fs, &["/data"], options).await.unwrap();
    report.assert_no_failures();
    assert!(started.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn replaced_file_is_reported_and_the_others_are_loaded() {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    cluster.put("a", vec![1; MIB]);
    cluster.put("b", vec![2; MIB]);
    fs.sync_all("/data").await;
    cluster.put("a", vec![3; MIB]);
    let report = load_all(&fs).await;
    assert_eq!(report.files.len(), 2);
    let failed: Vec<_> = report.files.iter().filter(|f| f.error.is_some()).collect();
    assert_eq!(failed.len(), 1);
    assert_eq!(failed[0].path, p("/data/a"));
    let error = failed[0].error.as_ref().unwrap();
    assert_eq!(error.kind(), ErrorKind::Stale);
    assert_eq!(
        report.bytes, MIB as u64,
        "only cached bytes should be counted"
    );
    assert_eq!(cached(&fs, "/data/b").await, MIB as u64);
}

#[tokio::test]
async fn load_fails_without_block_nodes() {
    let metadata_only = |config: &mut ServerConfig| config.server.role = vec![Role::Metadata];
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, metadata_only).await;
    cluster.put("f", "x");
    let rejected = load(&fs, &["/data"], LoadOptions::default()).await;
    let rejected = rejected.unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::Unavailable);
    assert!(
        rejected
            .to_string()
            .contains("no running block node accepts blocks"),
        "{rejected}"
    );
}

#[tokio::test]
async fn load_rejects_a_missing_path_and_too_many_replicas() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let missing = load(&fs, &["/data/none"], LoadOptions::default()).await;
    assert_eq!(missing.unwrap_err().kind(), ErrorKind::NotFound);
    let too_many_replicas = LoadOptions::new().replicas(9);
    let rejected = load(&fs, &["/data"], too_many_replicas).await.unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::InvalidArgument);
    let more_replicas_than_nodes = LoadOptions::new().replicas(3);
    assert_eq!(
        load(&fs, &["/data"], more_replicas_than_nodes)
            .await
            .unwrap()
            .replicas,
        1
    );
}

fn framed() -> FramedBlocks {
    FramedBlocks::new(ClusterIdentity::default())
}

/// A fake block node whose reads report a block as missing or, if `damaged` is `true`, as corrupt.
/// Used to test how loading files into the cache verifies the cached blocks.
#[derive(Debug)]
struct FaultyNode {
    /// The number of reads that will still fail.
    failures: AtomicU64,
    damaged: bool,
}

#[async_trait]
impl ResponseOverrides for FaultyNode {
    async fn read(
        &self,
        node: &NodeInfo,
        request: &BlockRead,
    ) -> Option<Result<Vec<BlockPart>, NodeError>> {
        let key = request.key;
        let left = self.failures.load(Ordering::Relaxed);
        self.failures.store(left.checked_sub(1)?, Ordering::Relaxed);
        if self.damaged {
            let address = node.address.clone();
            return Some(Err(NodeError::Corrupt { address, key }));
        }
        let one = BlockSelector::Block(key);
        let removed = framed().remove(node, one, HANG_TIMEOUT).await;
        Some(removed.map(|_| Vec::new()))
    }
}

async fn load_and_verify(cluster: &TestCluster, failures: u64, damaged: bool) -> LoadReport {
    let blocks = Arc::new(FakeBlocks {
        overrides: FaultyNode {
            failures: AtomicU64::new(failures),
            damaged,
        },
        nodes: framed(),
    });
    let builder = Builder::isolated()
        .config(cluster.client_config())
        .blocks(blocks);
    let fs = builder.connect().await.unwrap();
    let options = LoadOptions::new().verify(true);
    load(&fs, &["/data/f"], options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verification_reloads_a_missing_or_corrupt_block_once() {
    for damaged in [false, true] {
        let (cluster, fs) = TestCluster::mounted().await;
        cluster.put("f", vec![9; 9 * MIB]);
        fs.sync_all("/data").await;
        take_get_stats(&cluster);
        let healthy = load_and_verify(&cluster, 0, damaged).await;
        healthy.assert_no_failures();
        assert_eq!(take_get_stats(&cluster).bytes_out, 9 * MIB as u64);
        let repaired = load_and_verify(&cluster, 1, damaged).await;
        repaired.assert_no_failures();
        let cost = take_get_stats(&cluster);
        assert!(
            (MIB..=4 * MIB).contains(&(cost.bytes_out as usize)),
            "{cost:?}"
        );
        assert_eq!(cached(&fs, "/data/f").await, 9 * MIB as u64);
        let lost = load_and_verify(&cluster, 1000, damaged).await;
        let error = lost.files[0].error.as_ref().unwrap();
        assert_eq!(error.kind(), ErrorKind::NoSpace);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_load_releases_its_fill_leases() {
    // Use the maximum lease duration, so that a client that waits for it to expire fails the test.
    let lease = Duration::from_secs(60);
    let with_long_lease = |config: &mut ServerConfig| config.block.fill.lease = lease;
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, with_long_lease).await;
    cluster.put("f", vec![1; 6 * MIB]);
    fs.sync_all("/data").await;
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::GetObject);
    let rule = cluster.fault(hang.times(1));
    let mut events = fs.load(vec![p("/data/f")], LoadOptions::default());
    with_timeout(events.try_next()).await.unwrap();
    cluster.wait_for_fault(rule).await;
    drop(events);
    let others = join_all((0..2).map(|_| cluster.client())).await;
    let loaded = timeout(lease * 3 / 4, join_all(others.iter().map(load_all)));
    for report in loaded
        .await
        .expect("the canceled load should have released its lease")
    {
        report.assert_no_failures();
    }
}
