//! Loading: what readers find afterwards, what it costs the store, and what it does when
//! something is in its way (R4 to R6).

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arustio_client::block::{
    BlockClient as _, BlockPart, BlockRead, BlockSelector, FramedBlocks, NodeError,
};
use arustio_client::metadata::ClusterIdentity;
use arustio_client::types::cluster::NodeInfo;
use arustio_client::{
    ArustioFileSystem, Builder, ByteSize, ErrorKind, FileSystem, LoadEvent, LoadOptions,
    LoadedFile, OpenOptions, RenameOptions, Result,
};
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::{FaultAction, FaultRule, OperationStats, Profile, S3Operation};
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, p, with_timeout};
use async_trait::async_trait;
use futures::TryStreamExt as _;
use futures::future::join_all;
use tokio::time::timeout;

use crate::blocks::{Answers, FakeBlocks};
use crate::clients::FileSystemExt as _;

const MIB: usize = 1 << 20;

/// What a load told.
#[derive(Debug, Default)]
struct Told {
    replicas: usize,
    bytes: u64,
    files: Vec<LoadedFile>,
}

impl Told {
    fn sum(&self, of: impl Fn(&LoadedFile) -> u64) -> u64 {
        self.files.iter().map(of).sum()
    }

    #[track_caller]
    fn all_well(&self) {
        let failed: Vec<_> = self.files.iter().filter_map(|f| f.error.as_ref()).collect();
        assert!(failed.is_empty(), "{failed:?}");
    }
}

async fn load(fs: &ArustioFileSystem, paths: &[&str], options: LoadOptions) -> Result<Told> {
    let paths = paths.iter().map(|path| p(path)).collect();
    let mut events = fs.load(paths, options);
    let mut told = Told::default();
    while let Some(event) = with_timeout(events.try_next()).await? {
        match event {
            LoadEvent::Started { replicas } => told.replicas = replicas,
            LoadEvent::Bytes(bytes) => told.bytes += bytes,
            LoadEvent::File(file) => told.files.push(file),
        }
    }
    Ok(told)
}

async fn load_all(fs: &ArustioFileSystem) -> Told {
    load(fs, &["/data"], LoadOptions::default()).await.unwrap()
}

fn gets(cluster: &TestCluster) -> OperationStats {
    let stats = cluster.s3.stats().snapshot_and_reset();
    stats.of(S3Operation::GetObject)
}

async fn cached(fs: &ArustioFileSystem, path: &str) -> u64 {
    let status = fs.stat(&p(path), Default::default()).await.unwrap();
    let cached = fs.cached_bytes(&[status]).await.unwrap();
    cached[0].unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r6_a_tree_is_loaded_once_and_read_from_the_nodes_afterwards() {
    let (cluster, fs) = TestCluster::mounted().await;
    let sizes = [0, 1, 40_000, MIB, 5 * MIB + 3, 20 * MIB];
    for (number, size) in sizes.iter().enumerate() {
        cluster.put(
            &format!("d{}/f{number}", number % 2),
            vec![number as u8; *size],
        );
    }
    fs.sync_all("/data").await;
    gets(&cluster);
    let told = load_all(&fs).await;
    told.all_well();
    let all: usize = sizes.iter().sum();
    assert_eq!((told.files.len(), told.bytes), (sizes.len(), all as u64));
    assert_eq!(told.sum(|file| file.ufs_bytes), all as u64);
    let cost = gets(&cluster);
    assert_eq!(cost.bytes_out, all as u64);
    // Small ones at once, the largest in parts of 8 MiB; nothing is asked of the empty one.
    assert_eq!(cost.requests, 4 + 3);

    let again = load_all(&fs).await;
    again.all_well();
    assert_eq!(again.bytes, all as u64);
    assert_eq!(again.sum(|file| file.cache_bytes), all as u64);
    let reader = fs.open(&p("/data/d1/f5"), OpenOptions::default()).await;
    let read: Vec<bytes::Bytes> = reader
        .unwrap()
        .stream(0..u64::MAX)
        .try_collect()
        .await
        .unwrap();
    assert!(read.concat() == vec![5; 20 * MIB]);
    assert_eq!(gets(&cluster).requests, 0, "everything was there");
}

/// How files end whose blocks a node has.
#[derive(Debug, Clone, Copy)]
enum End {
    Removed,
    RemovedWithTheirFolder,
    WrittenAnew,
    MovedOver,
    ReplacedByOthers,
}

impl End {
    const ALL: [Self; 5] = [
        Self::Removed,
        Self::RemovedWithTheirFolder,
        Self::WrittenAnew,
        Self::MovedOver,
        Self::ReplacedByOthers,
    ];

    /// Ends the files of `/data/old`; closing the client sees to what it tells nodes beside.
    async fn come(self, cluster: &TestCluster) {
        let fs = cluster.client().await;
        for file in OLD {
            let path = format!("/data/old/{file}");
            match self {
                Self::Removed => drop(fs.rm(&path).await.unwrap()),
                Self::RemovedWithTheirFolder => {}
                Self::WrittenAnew => drop(fs.overwrite(&path, "new").await.unwrap()),
                Self::MovedOver => {
                    let next = format!("/data/next-{file}");
                    fs.write(&next, "new").await.unwrap();
                    let replace = RenameOptions {
                        replace: true,
                        ..RenameOptions::default()
                    };
                    fs.rename(&p(&next), &p(&path), replace).await.unwrap();
                }
                Self::ReplacedByOthers => cluster.put(&format!("old/{file}"), "new"),
            }
        }
        match self {
            Self::RemovedWithTheirFolder => drop(fs.rm_r("/data/old").await.unwrap()),
            Self::ReplacedByOthers => fs.sync_all("/data").await,
            _ => {}
        }
        fs.close().await.unwrap();
    }
}

const OLD: std::ops::Range<usize> = 0..4;

/// Blocks in 32 MiB of memory, and nowhere else.
fn in_memory(config: &mut ServerConfig) {
    config.block.memory.capacity = Some(ByteSize::mib(32));
    config.block.disk.capacity = Some(ByteSize::mib(0));
}

/// What was read before them is the first that has to go otherwise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_of_files_that_are_gone_make_room_for_others() {
    for end in End::ALL {
        let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, in_memory).await;
        cluster.put("living", vec![1; 6 * MIB]);
        for file in OLD {
            cluster.put(&format!("old/{file}"), vec![2; 4 * MIB]);
        }
        fs.sync_all("/data").await;
        for path in ["/data/living", "/data/old"] {
            load(&fs, &[path], LoadOptions::default())
                .await
                .unwrap()
                .all_well();
        }
        assert_eq!(cached(&fs, "/data/living").await, 6 * MIB as u64);
        end.come(&cluster).await;
        cluster.put("new", vec![3; 16 * MIB]);
        fs.sync_all("/data").await;
        load(&fs, &["/data/new"], LoadOptions::default())
            .await
            .unwrap()
            .all_well();
        assert_eq!(cached(&fs, "/data/new").await, 16 * MIB as u64, "{end:?}");
        assert_eq!(cached(&fs, "/data/living").await, 6 * MIB as u64, "{end:?}");
    }
}

/// It was asked for, and the others were not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_loaded_stays_where_others_were_read_often() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, in_memory).await;
    cluster.put("often", vec![1; 28 * MIB]);
    cluster.put("new", vec![2; 16 * MIB]);
    fs.sync_all("/data").await;
    for _ in 0..4 {
        assert_eq!(fs.read("/data/often").await.unwrap().len(), 28 * MIB);
    }
    load(&fs, &["/data/new"], LoadOptions::default())
        .await
        .unwrap()
        .all_well();
    assert_eq!(cached(&fs, "/data/new").await, 16 * MIB as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r5_loads_and_readers_of_the_same_cold_file_are_one_request() {
    let (cluster, fs) = TestCluster::mounted().await;
    let content: Vec<u8> = (0..12 * MIB).map(|at| (at / 4096) as u8).collect();
    cluster.put("f", content.clone());
    fs.sync_all("/data").await;
    let later = FaultAction::Delay(Duration::from_millis(200));
    cluster.fault(FaultRule::new(later).on(S3Operation::GetObject));
    let (second, other) = (cluster.client().await, cluster.client().await);
    let reader = other.open(&p("/data/f"), OpenOptions::default()).await;
    let reader = reader.unwrap();
    gets(&cluster);
    let (one, two, read) = tokio::join!(
        load_all(&fs),
        load_all(&second),
        reader.stream(0..u64::MAX).try_collect::<Vec<_>>(),
    );
    one.all_well();
    two.all_well();
    assert!(read.unwrap().concat() == content);
    let cost = gets(&cluster);
    assert_eq!(cost.bytes_out, content.len() as u64, "no byte twice");
    assert_eq!(cached(&fs, "/data/f").await, content.len() as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_waits_for_room_where_a_reader_drops() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| config.read.fill_buffer = ByteSize::kib(64))
        .await;
    for number in 0..8 {
        cluster.put(&format!("f{number}"), vec![number; 3 * MIB]);
    }
    fs.sync_all("/data").await;
    load_all(&fs).await.all_well();
    for number in 0..8 {
        let there = cached(&fs, &format!("/data/f{number}")).await;
        assert_eq!(there, 3 * MIB as u64);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bandwidth_is_kept() {
    let (cluster, fs) = TestCluster::mounted().await;
    for number in 0..4 {
        cluster.put(&format!("f{number}"), vec![number; MIB]);
    }
    fs.sync_all("/data").await;
    let options = LoadOptions {
        bandwidth: NonZeroU64::new(2 * MIB as u64),
        ..LoadOptions::default()
    };
    let started = Instant::now();
    let told = load(&fs, &["/data"], options).await.unwrap();
    told.all_well();
    // The last piece is not waited for: it is at most as large as the store sends them.
    assert!(started.elapsed() > Duration::from_millis(900));
}

#[tokio::test]
async fn r1_a_file_that_was_replaced_is_told_and_the_others_are_loaded() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("a", vec![1; MIB]);
    cluster.put("b", vec![2; MIB]);
    fs.sync_all("/data").await;
    cluster.put("a", vec![3; MIB]);
    let told = load_all(&fs).await;
    assert_eq!(told.files.len(), 2);
    let failed: Vec<_> = told.files.iter().filter(|f| f.error.is_some()).collect();
    assert_eq!(failed.len(), 1);
    assert_eq!(failed[0].path, p("/data/a"));
    let error = failed[0].error.as_ref().unwrap();
    assert_eq!(error.kind(), ErrorKind::Stale);
    assert_eq!(told.bytes, MIB as u64, "only what is there is counted");
    assert_eq!(cached(&fs, "/data/b").await, MIB as u64);
}

#[tokio::test]
async fn without_block_nodes_there_is_nothing_to_load_to() {
    let metadata_only = |config: &mut ServerConfig| config.server.role = vec![Role::Metadata];
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, metadata_only).await;
    cluster.put("f", "x");
    let refused = load(&fs, &["/data"], LoadOptions::default()).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unavailable);
    assert!(
        refused.to_string().contains("nothing to load to"),
        "{refused}"
    );
}

#[tokio::test]
async fn what_does_not_exist_and_what_cannot_be_is_refused() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let missing = load(&fs, &["/data/none"], LoadOptions::default()).await;
    assert_eq!(missing.unwrap_err().kind(), ErrorKind::NotFound);
    let many = LoadOptions {
        replicas: Some(9),
        ..LoadOptions::default()
    };
    let refused = load(&fs, &["/data"], many).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::InvalidArgument);
    let some = LoadOptions {
        replicas: Some(3),
        ..LoadOptions::default()
    };
    assert_eq!(load(&fs, &["/data"], some).await.unwrap().replicas, 1);
}

fn framed() -> FramedBlocks {
    FramedBlocks::new(ClusterIdentity::default())
}

/// A node that loses, or damages, one block before it is read back.
#[derive(Debug)]
struct Unsound {
    /// Answers that are still to be wrong.
    wrong: AtomicU64,
    damaged: bool,
}

#[async_trait]
impl Answers for Unsound {
    async fn read(
        &self,
        node: &NodeInfo,
        request: &BlockRead,
    ) -> Option<Result<Vec<BlockPart>, NodeError>> {
        let key = request.key;
        let left = self.wrong.load(Ordering::Relaxed);
        self.wrong.store(left.checked_sub(1)?, Ordering::Relaxed);
        if self.damaged {
            let address = node.address.clone();
            return Some(Err(NodeError::Corrupt { address, key }));
        }
        let one = BlockSelector::Block(key);
        let removed = framed().remove(node, one, HANG_TIMEOUT).await;
        Some(removed.map(|_| Vec::new()))
    }
}

async fn verified(cluster: &TestCluster, wrong: u64, damaged: bool) -> Told {
    let blocks = Arc::new(FakeBlocks {
        answers: Unsound {
            wrong: AtomicU64::new(wrong),
            damaged,
        },
        nodes: framed(),
    });
    let builder = Builder::new()
        .config(cluster.client_config())
        .blocks(blocks);
    let fs = builder.connect().await.unwrap();
    let options = LoadOptions {
        verify: true,
        ..LoadOptions::default()
    };
    load(&fs, &["/data/f"], options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_missing_or_damaged_when_it_is_verified_is_loaded_once_more() {
    for damaged in [false, true] {
        let (cluster, fs) = TestCluster::mounted().await;
        cluster.put("f", vec![9; 9 * MIB]);
        fs.sync_all("/data").await;
        gets(&cluster);
        let sound = verified(&cluster, 0, damaged).await;
        sound.all_well();
        assert_eq!(gets(&cluster).bytes_out, 9 * MIB as u64);
        let mended = verified(&cluster, 1, damaged).await;
        mended.all_well();
        let cost = gets(&cluster);
        assert!(
            (MIB..=4 * MIB).contains(&(cost.bytes_out as usize)),
            "{cost:?}"
        );
        assert_eq!(cached(&fs, "/data/f").await, 9 * MIB as u64);
        let lost = verified(&cluster, 1000, damaged).await;
        let error = lost.files[0].error.as_ref().unwrap();
        assert_eq!(error.kind(), ErrorKind::NoSpace);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_that_is_dropped_leaves_nobody_waiting() {
    // The longest that there is: whoever waits for it to run out fails.
    let lease = Duration::from_secs(60);
    let lasting = |config: &mut ServerConfig| config.block.fill.lease = lease;
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, lasting).await;
    cluster.put("f", vec![1; 6 * MIB]);
    fs.sync_all("/data").await;
    let hangs = FaultRule::new(FaultAction::Hang).on(S3Operation::GetObject);
    let rule = cluster.fault(hangs.times(1));
    let mut events = fs.load(vec![p("/data/f")], LoadOptions::default());
    with_timeout(events.try_next()).await.unwrap();
    cluster.wait_for_fault(rule).await;
    drop(events);
    let others = join_all((0..2).map(|_| cluster.client())).await;
    let loaded = timeout(lease * 3 / 4, join_all(others.iter().map(load_all)));
    for told in loaded.await.expect("the lease was given up") {
        told.all_well();
    }
}
