//! `read_many` batches its requests and keeps the guarantees of a single read.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::types::BlockSize;
use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{
    CacheControl as _, Client, ErrorKind, FileStatus, FileSystem as _, ListOptions, LoadOptions,
    MountControl as _, Principal, SyncOptions,
};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::{MetadataClient as _, RemoteMetadata};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, TestServer, p};
use futures::TryStreamExt as _;

use crate::client::clients::builder_with_view;
use crate::client::nodes::{admin, wait_for_node_state};

const FILE_BYTES: usize = 10 << 10;
const HOUR: Duration = Duration::from_secs(3600);

fn contents(number: usize) -> Vec<u8> {
    format!("{number:08}").repeat(FILE_BYTES / 8).into_bytes()
}

async fn set_sync_interval(fs: &Client, interval: Duration) {
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Every(interval)),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, vec![]).await.unwrap();
}

/// Creates `count` small files in three directories, loads them into the cache, and returns their
/// paths.
async fn cached_files(cluster: &TestCluster, fs: &Client, count: usize) -> Vec<String> {
    set_sync_interval(fs, HOUR).await;
    let mut paths = Vec::new();
    for number in 0..count {
        let key = format!("{}/{number}", number % 3);
        cluster.put(&key, contents(number));
        paths.push(format!("/data/{key}"));
    }
    let load = fs.load(vec![p("/data")], LoadOptions::new());
    load.try_collect::<Vec<_>>().await.unwrap();
    paths
}

async fn assert_reads_all(fs: &Client, paths: &[String]) {
    let results = fs.read_many(paths).await;
    assert_eq!(results.len(), paths.len());
    for (number, result) in results.into_iter().enumerate() {
        assert!(result.unwrap() == contents(number), "file {number} differs");
    }
}

/// Returns how many requests of `method` the server has served.
async fn requests(server: &TestServer, method: &str) -> u64 {
    let name = format!("arustio_server_requests_total{{method=\"{method}\",kind=\"ok\"}}");
    server.metric_or_zero(&name).await as u64
}

/// Returns the number of store requests since the last reset, and resets it.
fn take_store_requests(cluster: &TestCluster) -> u64 {
    let operations = cluster.s3.stats().snapshot_and_reset().operations;
    operations.values().map(|stats| stats.requests).sum()
}

/// Returns a client that never refreshes its cluster view, so it sends no queries for that and does
/// not notice that a node has left.
async fn client_with_fixed_view(cluster: &TestCluster) -> Client {
    let config = cluster.client_config();
    let entropy = Arc::new(Entropy::from_os());
    let metadata = RemoteMetadata::new(&config, Principal::default(), entropy).unwrap();
    let view = Arc::unwrap_or_clone(metadata.cluster_view().await.unwrap());
    builder_with_view(view, config).connect().await.unwrap()
}

/// Starts a cluster with two block nodes. The first one is also the metadata server.
async fn two_nodes() -> (TestCluster, TestServer) {
    let (cluster, _) = TestCluster::mounted().await;
    let mut node = cluster.block_node(|_| ());
    node.start().await;
    for address in [cluster.servers[0].address(), node.address()] {
        wait_for_node_state(&admin(&cluster), &address, "serves").await;
    }
    (cluster, node)
}

#[tokio::test]
async fn batch_takes_one_metadata_request_and_one_request_per_node() {
    let batches: u64 = test_size(2, 3);
    let (cluster, node) = two_nodes().await;
    let servers = [&cluster.servers[0], &node];
    let paths = cached_files(&cluster, &cluster.client().await, batches as usize * 64).await;
    let fs = client_with_fixed_view(&cluster).await;
    // The first read opens the mount.
    assert_reads_all(&fs, &paths[..1]).await;
    cluster.s3.stats().reset();
    let counts = async || {
        let mut counts = vec![requests(servers[0], "query").await];
        for method in ["frame_read_many", "frame_read", "frame_pass"] {
            for server in servers {
                counts.push(requests(server, method).await);
            }
        }
        counts
    };
    let before = counts().await;
    assert_reads_all(&fs, &paths).await;
    let sent: Vec<_> = counts()
        .await
        .into_iter()
        .zip(before)
        .map(|(now, before)| now - before)
        .collect();
    assert_eq!(sent, [batches, batches, batches, 0, 0, 0, 0]);
    assert_eq!(take_store_requests(&cluster), 0);
}

#[tokio::test]
async fn each_path_gets_the_result_of_a_single_read() {
    let (cluster, fs) = TestCluster::mounted().await;
    let conf = PathConf {
        block_size: Some(BlockSize::MIN),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, vec![]).await.unwrap();
    let two_blocks: Vec<u8> = (0..10).flat_map(contents).collect();
    let large: Vec<u8> = (0..1700).map(contents).collect::<Vec<_>>().concat();
    cluster.put("two-blocks", two_blocks.clone());
    cluster.put("empty", "");
    cached_files(&cluster, &fs, 2).await;
    cluster.put("new/uncached", "uncached");
    cluster.put("new/large", large.clone());
    fs.sync(&p("/data"), SyncOptions::new()).await.unwrap();
    let expected = [
        ("/data/missing", Err(ErrorKind::NotFound)),
        ("/data/1/1", Ok(contents(1))),
        ("relative", Err(ErrorKind::InvalidPath)),
        ("/data/new/large", Ok(large)),
        ("/data/0", Err(ErrorKind::IsADirectory)),
        ("/data/0/0/below", Err(ErrorKind::NotADirectory)),
        ("/data/empty", Ok(Vec::new())),
        ("/data/new/uncached", Ok(b"uncached".to_vec())),
        ("/data/two-blocks", Ok(two_blocks)),
        ("/data/0/missing", Err(ErrorKind::NotFound)),
        ("/data/1/1", Ok(contents(1))),
    ];
    let results = fs.read_many(expected.iter().map(|(path, _)| path)).await;
    assert_eq!(results.len(), expected.len());
    let missing = results[0].as_ref().unwrap_err().to_string();
    assert_eq!(
        missing,
        "cannot read /data/missing: no such file or directory"
    );
    for (result, (path, expected)) in results.into_iter().zip(expected) {
        assert!(result.map_err(|error| error.kind()) == expected, "{path}");
    }
    assert!(fs.read_many([""; 0]).await.is_empty());
    fs.close().await.unwrap();
    let closed = fs.read_many(["/data/1/1"]).await.remove(0);
    assert_eq!(closed.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn batch_sees_external_changes_after_the_sync_interval() {
    let (cluster, fs) = TestCluster::mounted().await;
    let paths = cached_files(&cluster, &fs, 3).await;
    cluster.put("1/1", "changed");
    assert_reads_all(&fs, &paths).await;
    set_sync_interval(&fs, Duration::ZERO).await;
    let results: Vec<_> = fs
        .read_many(&paths)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    assert!(results == [contents(0), b"changed".to_vec(), contents(2)]);
}

#[tokio::test]
async fn uncached_file_that_was_replaced_is_read_in_its_new_version() {
    let (cluster, fs) = TestCluster::mounted().await;
    let paths = cached_files(&cluster, &fs, 2).await;
    fs.free(&p(&paths[1])).await.unwrap();
    cluster.put("1/1", [contents(7), contents(8)].concat());
    let results: Vec<_> = fs
        .read_many(&paths)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    assert!(results == [contents(0), [contents(7), contents(8)].concat()]);
}

#[tokio::test]
async fn batch_falls_back_to_the_store_when_a_node_is_down() {
    let (cluster, mut node) = two_nodes().await;
    let paths = cached_files(&cluster, &cluster.client().await, 64).await;
    let fs = client_with_fixed_view(&cluster).await;
    node.stop().await;
    cluster.s3.stats().reset();
    assert_reads_all(&fs, &paths).await;
    let store_requests = take_store_requests(&cluster);
    assert!(
        (1..64).contains(&store_requests),
        "{store_requests} requests"
    );
}

/// Returns the entries of all files in `/data`, in the order of their names.
async fn listed_files(fs: &Client) -> Vec<FileStatus> {
    let entries = fs.list(&p("/data"), ListOptions::new().recursive(true));
    let mut entries: Vec<_> = entries.try_collect().await.unwrap();
    entries.retain(|entry| !entry.is_dir());
    entries.sort_by_key(|entry| entry.path.name().map(str::to_owned));
    entries
}

#[tokio::test]
async fn cached_entries_need_no_metadata_request() {
    let (cluster, admin) = TestCluster::mounted().await;
    cached_files(&cluster, &admin, 9).await;
    let entries = listed_files(&admin).await;
    let fs = client_with_fixed_view(&cluster).await;
    // The first read opens the mount.
    fs.read_many(&entries[..1]).await.remove(0).unwrap();
    admin.close().await.unwrap();
    let before = requests(&cluster.servers[0], "query").await;
    for (number, result) in fs.read_many(&entries).await.into_iter().enumerate() {
        assert!(result.unwrap() == contents(number), "file {number} differs");
    }
    assert_eq!(requests(&cluster.servers[0], "query").await, before);
}

#[tokio::test]
async fn an_entry_reads_its_listed_version_until_those_bytes_are_gone() {
    let (cluster, fs) = TestCluster::mounted().await;
    let paths = cached_files(&cluster, &fs, 5).await;
    let entries = listed_files(&fs).await;
    for path in &paths[2..] {
        fs.free(&p(path)).await.unwrap();
    }
    for number in [0, 2] {
        fs.write(&paths[number], "new").await.unwrap();
    }
    for number in [1, 3] {
        fs.remove_file(&paths[number]).await.unwrap();
    }
    fs.rename(&paths[4], "/data/moved").await.unwrap();
    let results = fs.read_many(entries).await.into_iter();
    let results: Vec<_> = results.map(|it| it.map_err(|error| error.kind())).collect();
    let expected = [
        Ok(contents(0)),
        Ok(contents(1)),
        Ok(b"new".to_vec()),
        Err(ErrorKind::NotFound),
        Ok(contents(4)),
    ];
    assert!(results == expected);
}

#[tokio::test]
async fn the_entries_of_a_rewritten_data_set_do_not_keep_costing_store_requests() {
    let (cluster, fs) = TestCluster::mounted().await;
    let paths = cached_files(&cluster, &fs, 3).await;
    let entries = listed_files(&fs).await;
    fs.free(&p("/data")).await.unwrap();
    for path in &paths {
        fs.write(path, "new").await.unwrap();
    }
    let load = fs.load(vec![p("/data")], LoadOptions::new());
    load.try_collect::<Vec<_>>().await.unwrap();
    for is_first_epoch in [true, false] {
        take_store_requests(&cluster);
        for result in fs.read_many(&entries).await {
            assert_eq!(result.unwrap(), b"new");
        }
        assert_eq!(take_store_requests(&cluster) > 0, is_first_epoch);
    }
}

#[tokio::test]
async fn a_partly_cached_entry_that_was_replaced_is_read_in_its_new_version() {
    let (cluster, fs) = TestCluster::mounted().await;
    // Above 16 MiB, a file is read as a stream, whose first bytes fix its version.
    cluster.put("large", vec![1; 17 << 20]);
    let entries = listed_files(&fs).await;
    let reader = cluster.client().await;
    let file = reader.open("/data/large").await.unwrap();
    file.read_at(0, 1 << 20).await.unwrap();
    drop(file);
    reader.close().await.unwrap();
    fs.write("/data/large", "new").await.unwrap();
    assert_eq!(fs.read_many(entries).await.remove(0).unwrap(), b"new");
}

#[tokio::test]
async fn an_entry_of_a_former_mount_is_looked_up() {
    let (cluster, admin) = TestCluster::mounted().await;
    cached_files(&cluster, &admin, 1).await;
    let entries = listed_files(&admin).await;
    admin.unmount(&p("/data"), false).await.unwrap();
    let result = cluster.client().await.read_many(entries).await.remove(0);
    assert_eq!(result.unwrap_err().kind(), ErrorKind::NotFound);
}
