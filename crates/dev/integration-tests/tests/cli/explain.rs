//! Tests of `Client::explain` and `arustio fs explain`.

use arustio_client::{ByteSize, Client, ErrorKind, Explanation, MountControl as _};
use arustio_testkit::s3::S3Operation;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::PathConf;
use serde_json::{Value, json};

use super::env::TestEnv;

const BLOCK: u64 = 64 << 10;

async fn explain_when_cached(fs: &Client, cached_bytes: u64) -> Explanation {
    eventually(async || {
        let explanation = fs.explain(&p("/data/f")).await.unwrap();
        match explanation.cost.unwrap() {
            cost if cost.cache_bytes == cached_bytes => Ok(explanation),
            cost => Err(format!("{cost:?}")),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_changes_nothing_and_predicts_the_store_requests_of_a_read() {
    let (cluster, admin) = TestCluster::mounted().await;
    let mut conf = PathConf::default();
    conf.set("block.size", "64KiB").unwrap();
    conf.set("sync.interval", "0").unwrap();
    admin.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
    cluster.put("f", vec![7; 16 * BLOCK as usize]);
    let fs = cluster
        .client_with(|config| {
            config.read.min_fetch = ByteSize(BLOCK);
            config.read.part = ByteSize(4 * BLOCK);
            config.read.whole_object = ByteSize(4 * BLOCK);
        })
        .await;
    assert!(fs.explain(&p("/data/f")).await.unwrap().is_newly_loaded);
    let file = fs.open("/data/f").await.unwrap();
    file.read_at(BLOCK, 2 * BLOCK as usize).await.unwrap();

    explain_when_cached(&fs, 2 * BLOCK).await;
    cluster.s3.stats().reset();
    let explanation = fs.explain(&p("/data/f")).await.unwrap();
    assert_eq!(cluster.s3.stats().snapshot().total().requests, 0);
    assert!(explanation.is_metadata_expired && !explanation.is_newly_loaded);
    let ranges = explanation.ranges.iter();
    let ranges: Vec<_> = ranges
        .map(|it| (it.range.start / BLOCK, it.range.end / BLOCK, it.nodes.len()))
        .collect();
    assert_eq!(ranges, [(0, 1, 0), (1, 3, 1), (3, 16, 0)]);

    fs.read("/data/f").await.unwrap();
    let cost = explanation.cost.unwrap();
    let sent = cluster.s3.stats().snapshot();
    let actual = [S3Operation::HeadObject, S3Operation::GetObject].map(|it| sent.requests(it));
    assert_eq!([cost.store_checks, cost.store_reads], actual);
    assert_eq!((cost.store_reads, cost.store_bytes), (5, 14 * BLOCK));
    let cached = explain_when_cached(&fs, 16 * BLOCK).await;
    assert_eq!(
        (cached.ranges.len(), cached.cost.unwrap().store_reads),
        (1, 0)
    );

    // Blocks that now belong to a new node are still read from the old one.
    let mut node = cluster.block_node(|_| ());
    node.start().await;
    eventually(async || {
        let explanation = cluster.client().await.explain(&p("/data/f")).await.unwrap();
        let [old, _] = &explanation.nodes[..] else {
            return Err("the new node is not in the cluster view");
        };
        assert_eq!(old.cached_bytes, Some(16 * BLOCK));
        assert_eq!(explanation.cost.unwrap().cache_bytes, 16 * BLOCK);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_needs_a_grant() {
    let (cluster, admin) = TestCluster::mounted().await;
    admin.write("/data/f", "secret").await.unwrap();
    let token = cluster.add_user("ann", false, &[]).await;
    let denied = cluster
        .connect_as(&token)
        .await
        .explain(&p("/data/f"))
        .await;
    assert_eq!(denied.unwrap_err().kind(), ErrorKind::NotFound);
    cluster.grant("ann", "/data", Access::Read).await;
    let explanation = explain_when_cached(&cluster.connect_as(&token).await, 6).await;
    assert_eq!(explanation.pins, None);
    assert_eq!(explanation.mount.unwrap().spec.path, p("/data"));
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_prints_text_and_json_and_escapes_control_characters() {
    let env = TestEnv::mounted().await;
    let path = "/data/<b>\u{1b}[2J";
    env.s3.backdoor().put(BUCKET, &path[6..], vec![7; 1 << 20]);
    let set_conf = ["fs", "set-conf", "/data", "sync.interval=1h"];
    env.run(&set_conf).await.ok();
    let text = env.run(&["fs", "explain", path]).await.ok();
    for expected in [
        "path      /data/<b>\\u{1b}[2J (1 MiB, ",
        "mount     s3://test-bucket at /data",
        "sync.interval=1h (set on /data)",
        "pinned    no",
        "0 B to 1 MiB: not cached",
        "1 MiB from the store, with 1 store request (0 HEAD, 1 GET)",
    ] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
    assert!(!text.contains('\u{1b}'), "{text}");
    env.run(&["fs", "pin", "/data"]).await.ok();
    let object = env.run(&["--json", "fs", "explain", path]).await.ok();
    let object: Value = object.parse().unwrap();
    let range = json!({"offset": 0, "length": 1 << 20, "cached_bytes": 1 << 20, "nodes": [1]});
    assert_eq!(object["ranges"], json!([range]));
    assert_eq!(object["pins"][0]["path"], "/data");
    assert_eq!(object["read"]["store_reads"], 0);
    assert!(object["metadata_age_seconds"].is_f64(), "{object}");
    let root = env.run(&["fs", "explain", "/"]).await.ok();
    assert!(root.contains("mount     none"), "{root}");
    let missing = env.run(&["fs", "explain", "/data/missing"]).await;
    missing.fails("NotFound", 3, &["/data/missing"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_escapes_the_control_characters_in_a_path() {
    let env = TestEnv::mounted().await;
    let failed = env.run(&["fs", "explain", "/data/a\x1b[2J"]).await;
    assert!(failed.stderr.contains("/data/a\\u{1b}[2J"), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn load_du_and_explain_accept_a_path_in_a_fuse_mount() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "dir/file", "text");
    let mount = env.fuse_as(None, "mount", &[]).await;
    let in_dir = async |line: &str| {
        let mut command = env.program("sh");
        command.args(["-c", &format!("cd \"$1\"/dir && exec \"$0\" {line}")]);
        command.arg(env!("CARGO_BIN_EXE_arustio-under-test"));
        command.arg(&mount.dir);
        env.finish(command).await
    };
    let loaded = env.line("fs load --require-cached @/mount/dir").await.ok();
    assert!(loaded.starts_with("1 file, 4 B"), "{loaded}");
    assert_eq!(in_dir("fs du -s .").await.ok(), "4\t4 (100%)\t/data/dir\n");
    let text = in_dir("fs explain ../dir/file").await.ok();
    assert!(text.starts_with("path      /data/dir/file ("), "{text}");
    let missing = env.line("fs load @/mount/dir/missing").await;
    missing.fails("NotFound", 3, &["dir/missing"]);

    // A namespace path with the same spelling takes precedence, even before it has been loaded.
    env.file("other/dir/file", b"a longer text");
    env.line("fs mount @/mount file://@/other").await.ok();
    let usage = env.line("fs du -s --no-cached @/mount/dir").await.ok();
    assert_eq!(usage, format!("13\t{}/dir\n", mount.dir.display()));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn a_path_in_the_fuse_mount_of_another_cluster_is_rejected() {
    let env = TestEnv::mounted().await;
    let other = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "file", "text");
    other.s3.backdoor().put(BUCKET, "file", "text");
    let mount = other.fuse_as(None, "mount", &[]).await;
    let local = mount.dir.join("file");
    for verb in ["load", "du", "explain"] {
        let output = env.run(&["fs", verb, local.to_str().unwrap()]).await;
        output.fails("InvalidArgument", 2, &["another cluster", "/data/file"]);
    }
}
