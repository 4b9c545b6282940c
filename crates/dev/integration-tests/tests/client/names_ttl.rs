//! A client caches the status of files under `names.ttl`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_admin::JoinRoles;
use arustio_client::{
    CacheControl as _, Client, CreateOptions, ErrorKind, FileSystem as _, Freshness, LoadOptions,
    MountControl as _, OpenOptions, Precondition, StatOptions,
};
use arustio_testkit::test_cluster::{TestCluster, eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::setting::PathConf;
use futures::TryStreamExt as _;

use crate::client::clients::{FileSystemExt as _, assert_fails, counted_client};

const HOUR: Duration = Duration::from_secs(3600);
const FILES: [&str; 3] = ["/data/set/a", "/data/set/b", "/data/set/c"];

/// Creates [`FILES`] with the contents `old`, caches them, and sets `names.ttl` on their directory.
async fn create_data_set(cluster: &TestCluster, fs: &Client, ttl: Duration) {
    for path in FILES {
        cluster.put(path.trim_start_matches("/data/"), "old");
    }
    let load = fs.load(vec![p("/data/set")], LoadOptions::default());
    load.try_collect::<Vec<_>>().await.unwrap();
    let conf = PathConf {
        names_ttl: Some(ttl),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data/set"), conf, Vec::new())
        .await
        .unwrap();
}

async fn read_in_every_way(fs: &Client) {
    for contents in fs.read_many(FILES).await {
        assert_eq!(contents.unwrap(), b"old");
    }
    for path in FILES {
        assert_eq!(size(fs, path).await, 3);
        assert_eq!(fs.read(path).await.unwrap(), b"old");
        let options = OpenOptions::new().revalidate(true);
        let reader = fs.open_with(&p(path), options).await.unwrap();
        assert_eq!(reader.read_at(0, 1).await.unwrap(), "o");
    }
}

async fn size(fs: &Client, path: &str) -> u64 {
    fs.metadata(path).await.unwrap().size
}

#[tokio::test]
async fn only_files_under_the_setting_are_looked_up_without_a_request() {
    let (cluster, other) = TestCluster::mounted().await;
    create_data_set(&cluster, &other, HOUR).await;
    other.write("/data/outside", "old").await.unwrap();
    let (fs, rpcs) = counted_client(&cluster).await;
    size(&fs, "/data/outside").await;
    fs.read_many(&FILES[..2]).await;
    fs.read(FILES[2]).await.unwrap();
    let before = rpcs.load(Ordering::Relaxed);
    for path in FILES {
        size(&fs, path).await;
        fs.open(path).await.unwrap();
    }
    assert_eq!(rpcs.load(Ordering::Relaxed), before);
    assert!(!fs.exists("/data/set/new").await.unwrap());
    for path in [FILES[0], FILES[1], "/data/outside", "/data/set/new"] {
        other.write(path, "newer").await.unwrap();
    }
    assert_eq!(size(&fs, "/data/outside").await, 5);
    assert_eq!(size(&fs, "/data/set/new").await, 5);
    assert_eq!(size(&fs, FILES[0]).await, 3);
    let current = StatOptions::new().freshness(Freshness::Strict);
    assert_eq!(fs.stat(&p(FILES[0]), current).await.unwrap().size, 5);
    assert_eq!(size(&fs, FILES[0]).await, 5);
    assert_eq!(size(&fs, FILES[1]).await, 3);
    fs.sync_all("/data").await;
    assert_eq!(size(&fs, FILES[1]).await, 5);
}

#[tokio::test]
async fn a_cached_status_expires() {
    let ttl = Duration::from_millis(200);
    let (cluster, fs) = TestCluster::mounted().await;
    create_data_set(&cluster, &fs, ttl).await;
    size(&fs, FILES[0]).await;
    cluster
        .client()
        .await
        .write(FILES[0], "newer")
        .await
        .unwrap();
    tokio::time::sleep(ttl).await;
    assert_eq!(size(&fs, FILES[0]).await, 5);
}

#[tokio::test]
async fn a_client_sees_its_own_changes_immediately() {
    let (cluster, fs) = TestCluster::mounted().await;
    create_data_set(&cluster, &fs, HOUR).await;
    let [a, b, c] = FILES;
    let mut writer = fs.create(a).await.unwrap();
    read_in_every_way(&fs).await;
    writer.write("newer".into()).await.unwrap();
    writer.commit().await.unwrap();
    assert_eq!(size(&fs, a).await, 5);
    fs.rename(a, b).await.unwrap();
    assert!(!fs.exists(a).await.unwrap());
    assert_eq!(size(&fs, b).await, 5);
    fs.rm(b).await.unwrap();
    assert!(!fs.exists(b).await.unwrap());
    fs.rename("/data/set", "/data/moved").await.unwrap();
    assert!(!fs.exists(c).await.unwrap());
}

#[tokio::test]
async fn a_delete_that_finds_no_file_drops_the_cached_status() {
    let (cluster, fs) = TestCluster::mounted().await;
    create_data_set(&cluster, &fs, HOUR).await;
    read_in_every_way(&fs).await;
    cluster.client().await.remove_file(FILES[0]).await.unwrap();
    assert!(fs.exists(FILES[0]).await.unwrap());
    assert_fails(fs.remove_file(FILES[0]).await, ErrorKind::NotFound);
    assert!(!fs.exists(FILES[0]).await.unwrap());
}

#[tokio::test]
async fn changes_use_the_current_version() {
    let (cluster, fs) = TestCluster::mounted().await;
    create_data_set(&cluster, &fs, HOUR).await;
    read_in_every_way(&fs).await;
    let other = cluster.client().await;
    for path in FILES {
        other.write(path, "newer").await.unwrap();
    }
    let [a, b, c] = FILES;
    assert_eq!(fs.copy(a, "/data/copy").await.unwrap(), 5);
    other.remove_file(b).await.unwrap();
    other.create_dir(b).await.unwrap();
    fs.remove_dir(b).await.unwrap();
    let old = fs.metadata(c).await.unwrap();
    let edit = CreateOptions::new().precondition(Precondition::version_of(&old));
    assert_fails(
        fs.create_with(&p(c), edit).await.map(drop),
        ErrorKind::Conflict,
    );
    assert_eq!(size(&fs, c).await, 5);
}

#[tokio::test]
async fn a_read_that_finds_its_version_missing_drops_the_cached_status() {
    let (cluster, fs) = TestCluster::mounted().await;
    create_data_set(&cluster, &fs, HOUR).await;
    // The stat of a smaller file would cache it.
    cluster.put("set/cold", vec![0; 5_000]);
    fs.sync_all("/data").await;
    assert_eq!(size(&fs, "/data/set/cold").await, 5_000);
    cluster.put("set/cold", "newer");
    assert_eq!(fs.read("/data/set/cold").await.unwrap(), b"newer");
    assert_eq!(size(&fs, "/data/set/cold").await, 5);
}

const SESSION_TTL: Duration = Duration::from_secs(1);

async fn reader(cluster: &TestCluster) -> Client {
    let token = cluster.add_user("reader", false, &[]).await;
    cluster.grant("reader", "/data", Access::Read).await;
    let config = cluster.config_as(&token).session_ttl(SESSION_TTL);
    cluster.client_with(|it| *it = config).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_grant_ends_the_use_of_cached_statuses() {
    let (cluster, admin) = TestCluster::mounted().await;
    create_data_set(&cluster, &admin, HOUR).await;
    let fs = reader(&cluster).await;
    read_in_every_way(&fs).await;
    cluster.revoke("reader", "/data").await;
    eventually(async || fs.metadata(FILES[0]).await.err().ok_or("still visible")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_files_stay_readable_without_a_quorum() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    // Users connect only to a node that has joined with a token, and so has a certificate.
    let operator = cluster.admin();
    let join = operator.create_join_token(JoinRoles::Block, HOUR).await;
    let token = join.unwrap().token;
    let mut node = cluster.block_node(|config| config.cluster.token = Some(token.into()));
    node.start().await;
    let admin = cluster.client().await;
    cluster
        .mount_unprobed(&admin, "/data", "s3://test-bucket")
        .await;
    create_data_set(&cluster, &admin, HOUR).await;
    admin.close().await.unwrap();
    let fs = reader(&cluster).await;
    // The node accepts block tokens only after its first heartbeat.
    eventually(async || {
        cluster.s3.stats().reset();
        read_in_every_way(&fs).await;
        let requests = cluster.s3.stats().snapshot().total().requests;
        (requests == 0).then_some(()).ok_or("not from the cache")
    })
    .await;
    for server in &mut cluster.servers[1..] {
        server.stop().await;
    }
    // The client's record of the mount expires too.
    tokio::time::sleep(SESSION_TTL).await;
    cluster.s3.stats().reset();
    read_in_every_way(&fs).await;
    assert_eq!(cluster.s3.stats().snapshot().total().requests, 0);
}
