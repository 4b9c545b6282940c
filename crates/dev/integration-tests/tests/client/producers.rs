//! Consumers of the files that another program is writing directly to the store.

use std::fs::{create_dir_all, write};
use std::ops::Range;
use std::time::{Duration, Instant};

use arustio_client::{
    Client, FileSystem as _, FirstRead, Freshness, ListOptions, MountControl as _, MountRequest,
    StatOptions, SyncOptions,
};
use arustio_meta::MetadataStore as _;
use arustio_testkit::s3::S3Server;
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, SECRET, TestCluster, eventually, p};
use arustio_tree::copy::CopyOptions;
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::pattern::expand;
use arustio_tree::place::TreePath;
use arustio_tree::plan::TreeTarget;
use arustio_tree::{TreeRunner, TreeSummary};
use arustio_types::NodeId;
use arustio_types::meta::Command;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use futures::StreamExt as _;

use crate::client::clients::{DelayingClient, FileSystemExt as _, client_with_hook};
use crate::client::freshness::{cluster_with, heads, reader, set_interval, take_lists};

const HOUR: Duration = Duration::from_secs(3_600);

fn put_parts(cluster: &TestCluster, dir: &str, parts: Range<usize>) {
    parts.for_each(|part| cluster.put(&format!("{dir}/part-{part}"), "rows"));
}

/// Writes four parts to `dir`, of which `fs` lists the first two.
async fn list_too_early(cluster: &TestCluster, fs: &Client, dir: &str) {
    put_parts(cluster, dir, 0..2);
    let path = format!("/data/{dir}");
    refresh(fs, &path).await;
    assert_eq!(fs.names(&path).await.len(), 2);
    put_parts(cluster, dir, 2..4);
}

async fn refresh(fs: &Client, path: &str) {
    fs.stat(&p(path), StatOptions::new().freshness(Freshness::Refresh))
        .await
        .unwrap();
}

#[tokio::test]
async fn every_way_of_finding_a_marker_reveals_the_parts_to_writers_and_readers() {
    let (cluster, writer) = cluster_with(&[]).await;
    for (user, fs) in [("writer", &writer), ("reader", &reader(&cluster).await)] {
        for way in ["stat", "head", "get", "list", "directory", "write"] {
            let dir = format!("{user}/{way}");
            list_too_early(&cluster, fs, &format!("{dir}/day=1")).await;
            let suffix = if way == "directory" { "/log" } else { "" };
            cluster.put(&format!("{dir}/_SUCCESS{suffix}"), "done");
            let marker = format!("/data/{dir}/_SUCCESS");
            let by_key = async |read| {
                let options = StatOptions::new().freshness(Freshness::Refresh);
                fs.find_file(&p(&marker), options, read).await.unwrap();
            };
            match way {
                "head" => by_key(FirstRead::Unknown).await,
                "get" => by_key(FirstRead::Range { start: 0, end: 4 }).await,
                "list" => {
                    fs.sync(&p(&format!("/data/{dir}")), SyncOptions::new())
                        .await
                        .unwrap();
                }
                "write" => assert!(writer.create_dir(&marker).await.is_err()),
                _ => refresh(fs, &marker).await,
            }
            let day = format!("/data/{dir}/day=1");
            take_lists(&cluster);
            assert!(fs.exists(format!("{day}/part-0")).await.unwrap());
            assert_eq!((heads(&cluster), take_lists(&cluster)), (0, 0), "{dir}");
            assert!(fs.exists(format!("{day}/part-3")).await.unwrap(), "{dir}");
            assert_eq!(fs.names(&day).await.len(), 4, "{dir}");
            take_lists(&cluster);
            fs.names(&day).await;
            assert_eq!(take_lists(&cluster), 0, "{dir}");
        }
    }
}

#[tokio::test]
async fn a_marker_on_a_later_page_expires_the_earlier_pages() {
    let mut cluster = TestCluster::start().await;
    let store = S3Server::builder()
        .credentials("test", SECRET)
        .bucket(BUCKET);
    cluster.s3 = store.page_size(1).start().await.unwrap();
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    set_interval(&fs, HOUR).await;
    // There are more pages than a listing prefetches.
    put_parts(&cluster, "out", 2..10);
    fs.names("/data/out").await;
    put_parts(&cluster, "out", 1..2);
    let bucket = cluster.bucket();
    let lister = client_with_hook(&cluster, move |command| {
        if matches!(command, Command::Merge(_)) {
            bucket.put(BUCKET, "out/part-0", "rows");
            bucket.put(BUCKET, "out/ready", "");
        }
    })
    .await;
    let synced = lister.sync(&p("/data/out"), SyncOptions::new()).await;
    assert_eq!(synced.unwrap().added, 2);
    assert_eq!(fs.names("/data/out").await.len(), 11);
}

#[tokio::test]
async fn a_returning_leader_does_not_serve_a_listing_from_before_the_marker() {
    let cluster = TestCluster::bootstrapped(3).await;
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    set_interval(&fs, HOUR).await;
    let elect = async |index: usize| {
        let member = NodeId::new(cluster.servers[index].member_id());
        eventually(async || {
            let store = cluster.servers[cluster.leader().await].metadata();
            if store.status().member == member {
                return Ok(());
            }
            let result = store.transfer_leadership(Some(member), HANG_TIMEOUT).await;
            Err(format!("{result:?}"))
        })
        .await;
    };
    let first = cluster.leader().await;
    list_too_early(&cluster, &fs, "out/day=1").await;
    cluster.put("out/_SUCCESS", "");
    elect((first + 1) % 3).await;
    assert!(fs.exists("/data/out/_SUCCESS").await.unwrap());
    elect(first).await;
    assert_eq!(fs.names("/data/out/day=1").await.len(), 4);
}

#[tokio::test]
async fn only_an_invalidation_expires_a_path_that_is_never_synced() {
    let (cluster, writer) = cluster_with(&[]).await;
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Never),
        ..PathConf::default()
    };
    writer.set_conf(&p("/data"), conf, vec![]).await.unwrap();
    for (user, fs) in [("writer", &writer), ("reader", &reader(&cluster).await)] {
        list_too_early(&cluster, fs, user).await;
        cluster.put(&format!("{user}/part-0"), "more rows");
        let dir = format!("/data/{user}");
        refresh(fs, &format!("{dir}/part-2")).await;
        assert_eq!(fs.names(&dir).await.len(), 3);
        assert!(!fs.exists(format!("{dir}/part-3")).await.unwrap());

        put_parts(&cluster, user, 4..5);
        fs.invalidate_metadata(&p(&dir));
        assert_eq!(fs.metadata(format!("{dir}/part-0")).await.unwrap().size, 9);
        assert!(fs.exists(format!("{dir}/part-3")).await.unwrap());
        assert_eq!(fs.names(&dir).await.len(), 5);
    }
}

#[tokio::test]
async fn a_slow_query_does_not_recheck_a_file_that_was_listed_after_an_invalidation() {
    let (cluster, _) = cluster_with(&[]).await;
    let client = DelayingClient::connect(&cluster).await;
    let fs = &client.fs;
    list_too_early(&cluster, fs, "out/nested").await;
    let started = Instant::now();
    fs.invalidate_metadata(&p("/data/out"));
    assert_eq!(fs.names("/data/out").await, ["nested"]);
    assert_eq!(fs.names("/data/out/nested").await.len(), 4);
    cluster.s3.stats().reset();

    client.delay_after(0);
    let delay = async {
        client.delayed().await;
        // The listing's age now exceeds the time from the invalidation to the query.
        tokio::time::sleep(started.elapsed()).await;
        client.deliver();
    };
    let (exists, ()) = tokio::join!(fs.exists("/data/out/nested/part-3"), delay);
    assert!(exists.unwrap());
    assert_eq!((heads(&cluster), take_lists(&cluster)), (0, 0));
}

#[tokio::test]
async fn the_listing_of_a_local_directory_expires_after_a_marker() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let root = tempfile::tempdir().unwrap();
    create_dir_all(root.path().join("out/day=1")).unwrap();
    let uri = format!("file://{}", root.path().display());
    fs.mount(MountRequest::new(p("/data"), uri)).await.unwrap();
    set_interval(&fs, HOUR).await;
    let put = |name| write(root.path().join(name), "rows").unwrap();
    assert!(fs.names("/data/out/day=1").await.is_empty());
    put("out/day=1/part-0");
    put("out/_SUCCESS");
    assert!(fs.exists("/data/out/_SUCCESS").await.unwrap());
    assert_eq!(fs.names("/data/out/day=1").await, ["part-0"]);
}

#[tokio::test]
async fn a_recursive_copy_includes_what_the_cached_listings_of_its_mounts_lack() {
    let (cluster, fs) = cluster_with(&[]).await;
    put_parts(&cluster, "other", 0..2);
    list_too_early(&cluster, &fs, "in/day=1").await;
    let mut nested = cluster.mount_request("/data/in/nested", "s3://test-bucket/other");
    nested.readonly = true;
    fs.mount(nested).await.unwrap();
    fs.tree("/data/in").await;
    put_parts(&cluster, "in/day=1", 4..5);
    put_parts(&cluster, "other", 2..3);

    let target = TreeTarget {
        place: TreePath::Namespace(p("/data/archive")),
        is_directory: false,
    };
    let sources = vec![TreePath::Namespace(p("/data/in"))];
    let options = CopyOptions::default().recursive(true);
    let mut summary = TreeSummary::default();
    let runner = TreeRunner::new(&fs, None, &|_| ());
    runner
        .copy(sources, &target, options, &mut summary)
        .await
        .unwrap();
    assert_eq!(fs.names("/data/archive/day=1").await.len(), 5);
    assert_eq!(fs.names("/data/archive/nested").await.len(), 3);

    put_parts(&cluster, "other", 3..4);
    let source = TreePath::Namespace(p("/data/in"));
    let options = MirrorOptions::default();
    runner
        .mirror(&source, &target.place, &options)
        .await
        .unwrap();
    assert_eq!(fs.names("/data/archive/nested").await.len(), 4);
}

#[tokio::test]
async fn patterns_and_current_listings_read_the_store() {
    let (cluster, writer) = cluster_with(&[]).await;
    for (user, fs) in [("writer", &writer), ("reader", &reader(&cluster).await)] {
        let dir = format!("{user}/day=1");
        list_too_early(&cluster, fs, &dir).await;
        assert_eq!(
            expand(fs, &format!("/data/{dir}/*")).await.unwrap().len(),
            4
        );
        put_parts(&cluster, &dir, 4..5);
        let options = ListOptions::new()
            .recursive(true)
            .freshness(Freshness::Strict);
        assert_eq!(
            fs.list(&p(&format!("/data/{user}")), options).count().await,
            6
        );
        put_parts(&cluster, &dir, 5..6);
        expand(fs, &format!("/data/{user}/*/part-5")).await.unwrap();
    }
}
