//! The cache misses of users who may not fill the cache, which loaders fill for them.

use std::time::Duration;

use arustio_client::{
    CacheControl as _, Client, ClientConfig, ErrorKind, FileSystem as _, LoadEvent, LoadOptions,
    MountControl as _, StatOptions, SyncOptions,
};
use arustio_fake_s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_server::ServerConfig;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p};
use arustio_types::MountId;
use arustio_types::access::Access;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use futures::TryStreamExt as _;

use crate::security::readers::user;

/// Mounts the prefix `models` of the bucket at `path`.
pub(super) async fn mount_read_only(cluster: &TestCluster, path: &str) -> MountId {
    let request = cluster
        .mount_request(path, "s3://test-bucket/models")
        .readonly(true);
    cluster
        .client()
        .await
        .mount(request)
        .await
        .unwrap()
        .entry
        .id
}

async fn reader(cluster: &TestCluster) -> Client {
    let token = user(cluster, "reader", "/data", Access::Read).await;
    cluster.connect_as(&token).await
}

/// Returns the `GET` requests and their bytes since the last call.
pub(super) fn take_gets(cluster: &TestCluster) -> [u64; 2] {
    let stats = cluster.s3.stats().snapshot_and_reset();
    let gets = stats.of(S3Operation::GetObject);
    [gets.requests, gets.bytes_out]
}

/// Keeps a slow machine from fetching a range twice.
pub(super) fn use_long_fill_leases(config: &mut ServerConfig) {
    config.block.fill.lease = Duration::from_secs(60);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_miss_takes_one_get_from_the_loader_and_the_second_epoch_none() {
    let cluster = TestCluster::start_with(Profile::Aws, use_long_fill_leases).await;
    let contents = |size: u64| Vec::from_iter((0..size).map(|at| (at / 251) as u8));
    let sizes = Vec::from_iter((1..40).chain([256 << 10, 300_000, 5_000_000]));
    for size in &sizes {
        cluster.put(&format!("models/{size}"), contents(*size));
    }
    mount_read_only(&cluster, "/m").await;
    let token = user(&cluster, "reader", "/m", Access::Read).await;
    let paths = Vec::from_iter(sizes.iter().map(|size| format!("/m/{size}")));
    take_gets(&cluster);
    for expected in [[sizes.len() as u64, sizes.iter().sum()], [0, 0]] {
        // The store that the reader chooses has no effect on the cache.
        let redirect = |config: &mut ClientConfig| {
            *config = cluster.config_as(&token);
            config.ufs.endpoint_map =
                [(cluster.s3.endpoint(), "http://127.0.0.1:1".to_owned())].into();
        };
        let fs = cluster.client_with(redirect).await;
        for (data, size) in fs.read_many(&paths).await.into_iter().zip(&sizes) {
            assert!(data.unwrap() == contents(*size));
        }
        assert_eq!(take_gets(&cluster), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_readers_miss_or_load_no_client_needs_a_head() {
    let (cluster, admin) = TestCluster::mounted_with(Profile::Aws, use_long_fill_leases).await;
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Never),
        ..PathConf::default()
    };
    admin.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
    for (key, mode) in [("read", "33188"), ("loaded", "33188"), ("link", "41471")] {
        let metadata =
            [("mode", mode), ("key", key)].map(|(name, value)| (name.to_owned(), value.to_owned()));
        cluster
            .bucket()
            .put_with_metadata(BUCKET, key, "read", metadata.into());
    }
    admin
        .sync(&p("/data"), SyncOptions::default())
        .await
        .unwrap();
    let listed = admin.stat(&p("/data/read"), StatOptions::new()).await;
    assert!(listed.unwrap().maybe_link);
    let fs = reader(&cluster).await;
    fs.read("/data/link").await.unwrap();
    cluster.s3.stats().reset();
    fs.read("/data/read").await.unwrap();
    let events = fs.load(vec![p("/data/loaded")], LoadOptions::new());
    events.try_collect::<Vec<_>>().await.unwrap();
    fs.close().await.unwrap();

    let token = user(&cluster, "other", "/data", Access::Read).await;
    let other = cluster.connect_as(&token).await;
    for key in ["read", "loaded"] {
        let path = format!("/data/{key}");
        eventually(async || {
            let status = other.stat(&p(&path), StatOptions::new()).await.unwrap();
            (!status.maybe_link).then_some(()).ok_or("not recorded")
        })
        .await;
        let options = StatOptions::new().resolve_headers(true);
        let status = other.stat(&p(&path), options).await.unwrap();
        assert_eq!(status.headers.unwrap().metadata["key"], key);
    }
    assert_eq!(
        cluster
            .s3
            .stats()
            .snapshot()
            .requests(S3Operation::HeadObject),
        0
    );
    assert_eq!(take_gets(&cluster), [2, 8]);
    assert_eq!(other.read_link("/data/link").await.unwrap(), "read");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_read_is_widened_by_the_loader_and_keeps_its_version() {
    let (cluster, admin) = TestCluster::mounted_with(Profile::Aws, use_long_fill_leases).await;
    cluster.bucket().enable_versioning(BUCKET);
    cluster.put("f", vec![7; 3 << 20]);
    // A listing reports no version IDs.
    admin.free(&p("/data")).await.unwrap();
    let fs = reader(&cluster).await;
    let file = fs.open("/data/f").await.unwrap();
    take_gets(&cluster);
    assert_eq!(file.read_at(2_300_000, 2).await.unwrap(), vec![7; 2]);
    assert_eq!(file.read_at(2_100_000, 2).await.unwrap(), vec![7; 2]);
    assert_eq!(take_gets(&cluster), [1, 256 << 10]);
    cluster.put("f", "replaced");
    assert_eq!(file.read_at(500_000, 2).await.unwrap(), vec![7; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_reads_uncached_if_the_loader_fails_and_health_reports_it() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.put("f", "data");
    let fs = reader(&cluster).await;
    let file = [fs.metadata("/data/f").await.unwrap()];
    // Only the loader's request fails, because it is the first.
    cluster.fault(
        FaultRule::new(FaultAction::BadRequest)
            .on(S3Operation::GetObject)
            .times(1),
    );
    assert_eq!(fs.read("/data/f").await.unwrap(), b"data");
    assert_eq!(admin.cached_bytes(&file).await.unwrap(), [Some(0)]);
    eventually(async || {
        let reasons = cluster.admin().health().await.unwrap().reasons;
        let is_reported = reasons
            .iter()
            .any(|it| it.code == "loader_failing" && it.message.contains("/data"));
        is_reported.then_some(()).ok_or(format!("{reasons:?}"))
    })
    .await;
    eventually(async || {
        fs.read("/data/f").await.unwrap();
        let cached = admin.cached_bytes(&file).await.unwrap();
        (cached == [Some(4)])
            .then_some(())
            .ok_or("the reader does not use the loader again")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_file_affects_neither_a_readers_other_misses_nor_its_load() {
    let (cluster, _admin) = TestCluster::mounted().await;
    (0..60).for_each(|number| cluster.put(&number.to_string(), "data"));
    cluster.fault(
        FaultRule::new(FaultAction::Deny)
            .on(S3Operation::GetObject)
            .key_prefix("0"),
    );
    let fs = reader(&cluster).await;
    assert_eq!(
        fs.read("/data/0").await.unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    take_gets(&cluster);
    for _ in 0..2 {
        fs.read("/data/1").await.unwrap();
    }
    assert_eq!(take_gets(&cluster), [1, 4]);

    let events = fs.load(vec![p("/data")], LoadOptions::new());
    for event in events.try_collect::<Vec<_>>().await.unwrap() {
        if let LoadEvent::File(file) = event {
            assert_eq!(file.error.is_some(), file.path == p("/data/0"), "{file:?}");
        }
    }
    take_gets(&cluster);
    fs.read("/data/9").await.unwrap();
    assert_eq!(take_gets(&cluster), [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_supplies_no_metadata_or_settings_of_a_read_only_mount() {
    let cluster = TestCluster::start().await;
    cluster.put("models/f", "genuine");
    mount_read_only(&cluster, "/m").await;
    let token = user(&cluster, "writer", "/m", Access::Write).await;
    let redirect = |config: &mut ClientConfig| {
        *config = cluster.config_as(&token);
        config.ufs.endpoint_map = [(cluster.s3.endpoint(), "http://127.0.0.1:1".to_owned())].into();
    };
    let fs = cluster.client_with(redirect).await;
    assert_eq!(fs.read("/m/f").await.unwrap(), b"genuine");
    let conf = PathConf {
        sync_interval: Some(SyncInterval::Never),
        ..PathConf::default()
    };
    let denied = fs.set_conf(&p("/m"), conf, Vec::new()).await;
    assert_eq!(denied.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn a_reader_gets_the_time_of_a_directory() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.put("dir/f", "x");
    let fs = reader(&cluster).await;
    let mut entries = fs.list(&p("/data"), Default::default());
    let listed = entries.try_next().await.unwrap().unwrap();
    assert!(listed.time_unknown);
    let dir = fs.resolve_time(listed).await.unwrap();
    let file = admin.metadata("/data/dir/f").await.unwrap();
    // A `HEAD` has whole seconds.
    assert_eq!(dir.modified.millis() / 1000, file.modified.millis() / 1000);
    assert!(!dir.time_unknown);
}
