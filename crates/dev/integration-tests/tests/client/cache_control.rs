//! Tests of pins and quotas on running block nodes.

use std::time::Duration;

use arustio_client::types::meta::setting::PathConf;
use arustio_client::{
    ByteSize, CacheControl as _, Client, ErrorKind, FileSystem as _, ListOptions, LoadEvent,
    LoadOptions, MountControl as _, PinOptions,
};
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::Profile;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, TestServer, eventually, p};
use futures::TryStreamExt as _;

use crate::client::nodes::{admin, wait_for_node_state};

const MIB: u64 = 1 << 20;
const FILE: u64 = MIB / 4;

/// Configures a node with 8 MiB of disk.
fn small_cache(config: &mut ServerConfig) {
    config.metadata.nodes.heartbeat = Duration::from_millis(200);
    config.metadata.nodes.expiry = Duration::from_secs(60);
    config.block.memory.capacity = Some(ByteSize::mib(2));
    config.block.disk.capacity = Some(ByteSize::mib(8));
}

fn memory_only(config: &mut ServerConfig) {
    small_cache(config);
    config.block.memory.capacity = Some(ByteSize::mib(8));
    config.block.disk.capacity = Some(ByteSize(0));
}

/// Starts a metadata server and `count` separate block nodes.
async fn with_nodes(
    count: usize,
    configure: fn(&mut ServerConfig),
) -> (TestCluster, Vec<TestServer>) {
    let (cluster, _) = TestCluster::mounted_with(Profile::Aws, |config| {
        configure(config);
        config.server.role = vec![Role::Metadata];
    })
    .await;
    let mut nodes = Vec::new();
    for _ in 0..count {
        let mut node = cluster.block_node(configure);
        node.start().await;
        wait_for_node_state(&admin(&cluster), &node.address(), "serves").await;
        nodes.push(node);
    }
    (cluster, nodes)
}

/// Puts `bytes` into the bucket, as files under `prefix`.
fn put_tree(cluster: &TestCluster, prefix: &str, bytes: u64) {
    for number in 0..bytes / FILE {
        let key = format!("{prefix}/{}/{number}", number % 2);
        cluster.put(&key, vec![number as u8; FILE as usize]);
    }
}

async fn load(fs: &Client, path: &str) {
    let mut events = fs.load(vec![p(path)], LoadOptions::new());
    while let Some(event) = events.try_next().await.unwrap() {
        if let LoadEvent::File(file) = event {
            assert!(file.error.is_none(), "{file:?}");
        }
    }
}

async fn pin(fs: &Client, path: &str) {
    assert!(fs.pin(&p(path), PinOptions::new()).await.unwrap().active);
    load(fs, path).await;
}

async fn cached(fs: &Client, path: &str) -> u64 {
    let entries = fs.list(&p(path), ListOptions::new().recursive(true));
    let mut files: Vec<_> = entries.try_collect().await.unwrap();
    files.retain(|file| !file.is_dir());
    let counts = fs.cached_bytes(&files).await.unwrap();
    counts.into_iter().map(Option::unwrap).sum()
}

async fn set_quota(fs: &Client, path: &str, bytes: u64) {
    let conf = PathConf {
        cache_quota: Some(ByteSize(bytes)),
        ..PathConf::default()
    };
    fs.set_conf(&p(path), conf, Vec::new()).await.unwrap();
}

/// Waits until a metric of `node` is `bytes`, plus at most an eighth of a file or 5% for overhead.
async fn wait_for_metric(node: &TestServer, name: &str, bytes: u64) {
    eventually(async || {
        let value = node.metric_or_zero(name).await as u64;
        let is_close = (bytes..=bytes + (bytes / 20).max(FILE / 8)).contains(&value);
        is_close
            .then_some(())
            .ok_or(format!("{name} is {value}, not {bytes}"))
    })
    .await;
}

const PROTECTED_MEMORY: &str = "arustio_block_protected_bytes{tier=\"memory\"}";
const PROTECTED_DISK: &str = "arustio_block_protected_bytes{tier=\"disk\"}";

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_tree_stays_cached_through_a_scan_and_a_restart() {
    let (mut cluster, mut nodes) = with_nodes(1, small_cache).await;
    put_tree(&cluster, "pinned", 4 * MIB);
    put_tree(&cluster, "loaded", 2 * MIB);
    put_tree(&cluster, "scan", test_size(12, 30) * MIB);
    let fs = cluster.client().await;
    load(&fs, "/data/loaded").await;
    pin(&fs, "/data/pinned").await;
    load(&fs, "/data/scan").await;
    assert_eq!(cached(&fs, "/data/pinned").await, 4 * MIB);
    assert!(cached(&fs, "/data/loaded").await < 2 * MIB);
    fs.close().await.unwrap();

    // Without a metadata server, the node can only have its pins from its data directory.
    nodes[0].stop().await;
    cluster.servers[0].stop().await;
    nodes[0].start().await;
    wait_for_metric(&nodes[0], PROTECTED_DISK, 4 * MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_keeps_pins_and_expires_them() {
    let mut cluster = TestCluster::group(3, |config| {
        memory_only(config);
        config.server.role = vec![Role::Metadata, Role::Block];
    })
    .await;
    cluster.start_all().await;
    for server in &cluster.servers {
        wait_for_node_state(&admin(&cluster), &server.address(), "serves").await;
    }
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    put_tree(&cluster, "pinned", MIB);
    pin(&fs, "/data/pinned").await;
    let leader = cluster.leader().await;
    let metadata = cluster.servers[leader].metadata();
    metadata
        .transfer_leadership(None, Duration::from_secs(60))
        .await
        .unwrap();
    let protected = async || {
        let mut sum = 0.0;
        for server in &cluster.servers {
            sum += server.metric(PROTECTED_MEMORY).await;
        }
        sum as u64
    };
    eventually(async || {
        let pins = fs.pins().await.unwrap();
        pins[0].active.then_some(()).ok_or(format!("{pins:?}"))
    })
    .await;
    assert!(protected().await >= MIB);

    // On a slow machine, the pin expires before the call has seen it take effect.
    let brief = PinOptions::new().ttl(Duration::from_millis(300));
    let renewed = fs.pin(&p("/data/pinned"), brief).await;
    assert!(
        renewed
            .err()
            .is_none_or(|error| error.kind() == ErrorKind::Conflict)
    );
    eventually(async || {
        (protected().await == 0)
            .then_some(())
            .ok_or("still protected")
    })
    .await;
    assert_eq!(fs.pins().await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_pins_gets_the_remaining_space() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, small_cache).await;
    put_tree(&cluster, "a", 4 * MIB);
    put_tree(&cluster, "b", 4 * MIB);
    let a = p("/data/a");
    let b = p("/data/b");
    let options = PinOptions::new();
    let (a, b) = tokio::join!(fs.pin(&a, options), fs.pin(&b, options));
    let errors = [a, b]
        .into_iter()
        .filter_map(|result| Some(result.err()?.kind()));
    assert_eq!(Vec::from_iter(errors), [ErrorKind::NoSpace]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_follows_replaced_and_deleted_files_within_its_reservation() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, memory_only).await;
    let node = &cluster.servers[0];
    put_tree(&cluster, "pinned", 4 * FILE);
    put_tree(&cluster, "scan", test_size(10, 24) * MIB);
    pin(&fs, "/data/pinned").await;
    wait_for_metric(node, PROTECTED_MEMORY, 4 * FILE).await;

    fs.write("/data/pinned/0/0", vec![9; FILE as usize / 2])
        .await
        .unwrap();
    fs.remove_file("/data/pinned/1/1").await.unwrap();
    fs.write("/data/pinned/-large", vec![9; 2 * FILE as usize])
        .await
        .unwrap();
    load(&fs, "/data/pinned").await;
    wait_for_metric(node, PROTECTED_MEMORY, 5 * FILE / 2).await;
    eventually(async || {
        let pins = fs.pins().await.unwrap();
        (pins[0].unprotected_bytes == 2 * FILE)
            .then_some(())
            .ok_or(format!("{pins:?}"))
    })
    .await;
    load(&fs, "/data/scan").await;
    assert_eq!(cached(&fs, "/data/pinned/0/0").await, FILE / 2);

    pin(&fs, "/data/pinned").await;
    wait_for_metric(node, PROTECTED_MEMORY, 9 * FILE / 2).await;
    fs.unpin(&p("/data/pinned")).await.unwrap();
    wait_for_metric(node, PROTECTED_MEMORY, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pinned_blocks_of_a_lost_node_are_protected_again_when_they_are_read() {
    let (cluster, mut nodes) = with_nodes(2, memory_only).await;
    put_tree(&cluster, "pinned", 6 * MIB);
    let fs = cluster.client().await;
    pin(&fs, "/data/pinned").await;
    let address = nodes[1].address();
    nodes[1].stop().await;
    wait_for_node_state(&admin(&cluster), &address, "down").await;

    let fs = cluster.client().await;
    assert!(cached(&fs, "/data/pinned").await < 6 * MIB);
    for number in 0..6 * MIB / FILE {
        let data = fs
            .read(format!("/data/pinned/{}/{number}", number % 2))
            .await;
        assert!(data.unwrap() == vec![number as u8; FILE as usize]);
    }
    wait_for_metric(&nodes[0], PROTECTED_MEMORY, 6 * MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_holds_across_nodes_spares_other_mounts_and_can_be_lowered() {
    const QUOTA: &str = "arustio_block_mount_quota_bytes{mount=\"2\"}";
    let (cluster, nodes) = with_nodes(2, small_cache).await;
    let fs = cluster.client().await;
    let team = cluster.mount_request("/team", "s3://test-bucket/team");
    fs.mount(team.readonly(true)).await.unwrap();
    put_tree(&cluster, "other", 2 * MIB);
    put_tree(&cluster, "team/pinned", FILE);
    put_tree(&cluster, "team/scan", 32 * MIB);
    load(&fs, "/data/other").await;
    set_quota(&fs, "/team", 8 * MIB).await;
    pin(&fs, "/team/pinned").await;
    for node in &nodes {
        wait_for_metric(node, QUOTA, 4 * MIB).await;
    }
    load(&fs, "/team/scan").await;

    for quota in [8 * MIB, 2 * MIB] {
        set_quota(&fs, "/team", quota).await;
        eventually(async || {
            let used = cached(&fs, "/team").await;
            (used.abs_diff(quota) <= quota / 20)
                .then_some(())
                .ok_or(format!("{used} bytes are cached with a quota of {quota}"))
        })
        .await;
        assert_eq!(cached(&fs, "/team/pinned").await, FILE);
        assert_eq!(cached(&fs, "/data/other").await, 2 * MIB);
    }
    wait_for_metric(
        &nodes[0],
        "arustio_block_mount_used_bytes{mount=\"2\"}",
        MIB,
    )
    .await;
}
