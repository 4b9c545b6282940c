//! Open handles whose object is moved or replaced, and the revalidation of a version.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{
    ByteSize, CacheControl as _, Client, CreateOptions, ErrorKind, FileReader, FileSystem as _,
    ListOptions, MountControl as _, MountRequest, OpenOptions, Precondition,
};
use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p};
use bytes::Bytes;
use futures::TryStreamExt as _;

use crate::client::clients::{FileSystemExt as _, assert_fails, distant_client};
use crate::client::freshness::allow_cached_metadata;
use crate::client::quick_clusters::{batched_files, mounted_for_moves};

const MIB: usize = 1 << 20;
const SIZE: usize = 3 * MIB;

/// Returns `SIZE` bytes in which a misplaced range, or one with another `seed`, is noticed.
fn content(seed: u8) -> Bytes {
    let period: Vec<u8> = (0..251_u8).map(|byte| byte ^ seed).collect();
    Bytes::from(period.repeat(SIZE.div_ceil(251))).slice(..SIZE)
}

/// Connects a client that reads every byte from the store, one MiB at a time.
async fn uncached_client(cluster: &TestCluster) -> Client {
    let client = cluster.client_with(|config| {
        config.read.cache = false;
        config.read.whole_object = ByteSize::mib(1);
        config.read.part = ByteSize::mib(1);
        config.buffer_memory = Some(ByteSize::mib(8));
    });
    client.await
}

/// Opens `path` and fixes its version, without reading from the store.
async fn open_pinned(fs: &Client, path: &str) -> Box<dyn FileReader> {
    let reader = fs.open(path).await.unwrap();
    reader.status();
    reader
}

async fn read_all(reader: &dyn FileReader) -> arustio_client::Result<Bytes> {
    let pieces: Vec<Bytes> = reader.stream(0..u64::MAX).try_collect().await?;
    Ok(pieces.concat().into())
}

/// Reads the first `length` bytes of `/data/f`, and waits until they are cached.
async fn cache_start(fs: &Client, length: usize) {
    let reader = fs.open("/data/f").await.unwrap();
    let files = [(*reader.status()).clone()];
    eventually(async || {
        reader.read_at(0, length).await.unwrap();
        let cached = fs.cached_bytes(&files).await.unwrap()[0];
        (cached >= Some(length as u64))
            .then_some(())
            .ok_or("not cached yet")
    })
    .await;
}

#[tokio::test]
async fn a_handle_follows_renames_of_its_file_and_its_directories() {
    // The larger directory is moved in batches.
    for siblings in [0, batched_files()] {
        let (cluster, other) = mounted_for_moves().await;
        cluster.put("a/b/f", content(0));
        for number in 0..siblings {
            cluster.put(&format!("a/{number}"), "");
        }
        let fs = uncached_client(&cluster).await;
        // Unlike a lookup, a listing does not report the inode of the directory.
        let mut entries = fs.list(&p("/data/a/b"), ListOptions::new());
        let listed = Arc::new(entries.try_next().await.unwrap().unwrap());
        let options = OpenOptions::new().version(Arc::clone(&listed));
        let reader = fs.open_with(&listed.path, options).await.unwrap();
        let idle = open_pinned(&fs, "/data/a/b/f").await;
        for (from, to) in [("a", "c"), ("c/b/f", "c/b/g"), ("c/b", "d"), ("d/g", "h")] {
            let from = format!("/data/{from}");
            other.mv(&from, &format!("/data/{to}")).await.unwrap();
            other.wait_until_no_pending_ops().await;
            assert!(read_all(&*reader).await.unwrap() == content(0), "{from}");
        }
        other.create_dir_all("/data/a/b").await.unwrap();
        other.write("/data/a/b/f", content(1)).await.unwrap();
        assert!(read_all(&*idle).await.unwrap() == content(0));
        other.rm("/data/h").await.unwrap();
        assert_fails(read_all(&*idle).await, ErrorKind::Stale);
    }
}

#[tokio::test]
async fn a_handle_follows_a_rename_in_a_local_store() {
    let (cluster, other) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    let mounted = other.mount(MountRequest::new(p("/local"), uri));
    mounted.await.unwrap();
    other.create_dir_all("/local/a").await.unwrap();
    other.write("/local/a/f", content(0)).await.unwrap();
    let fs = uncached_client(&cluster).await;
    let reader = open_pinned(&fs, "/local/a/f").await;
    for (from, to) in [("/local/a", "/local/b"), ("/local/b/f", "/local/g")] {
        other.mv(from, to).await.unwrap();
        assert!(read_all(&*reader).await.unwrap() == content(0), "{from}");
    }
}

#[tokio::test]
async fn a_response_that_breaks_during_a_rename_continues_at_the_new_key() {
    let (cluster, other) = TestCluster::mounted().await;
    cluster.put("f", content(0));
    let fs = uncached_client(&cluster).await;
    let reader = open_pinned(&fs, "/data/f").await;
    other.mv("/data/f", "/data/g").await.unwrap();
    // The old object is restored, so that it can disappear at the right moment.
    cluster.put("f", content(0));
    let get = |action| {
        FaultRule::new(action)
            .on(S3Operation::GetObject)
            .key_glob("f")
    };
    cluster.fault(get(FaultAction::TruncateBody).times(1));
    let resumption = cluster.fault(get(FaultAction::Delay(Duration::from_secs(3))).times(1));
    let read = tokio::spawn(async move { reader.read_at(0, MIB).await });
    cluster.wait_for_fault(resumption).await;
    cluster.bucket().delete(BUCKET, "f");
    assert!(read.await.unwrap().unwrap() == content(0)[..MIB]);
}

#[tokio::test]
async fn a_handle_follows_an_append_after_a_rename() {
    let (cluster, other) = TestCluster::mounted().await;
    cluster.put("f", "first");
    let fs = uncached_client(&cluster).await;
    let reader = open_pinned(&fs, "/data/f").await;
    other.mv("/data/f", "/data/g").await.unwrap();
    let base = other.metadata("/data/g").await.unwrap();
    let options = CreateOptions::new().precondition(Precondition::version_of(&base));
    let writer = other.create_with(&base.path, options.id(base.id)).await;
    let mut writer = writer.unwrap();
    writer.write("first second".into()).await.unwrap();
    writer.commit().await.unwrap();
    assert_eq!(read_all(&*reader).await.unwrap(), "first");
}

#[tokio::test]
async fn a_handle_keeps_its_version_in_a_versioned_bucket() {
    let (cluster, other) = TestCluster::mounted().await;
    cluster.bucket().enable_versioning(BUCKET);
    let fs = uncached_client(&cluster).await;
    for change in ["put", "delete", "write", "rename"] {
        let path = format!("/data/{change}");
        cluster.put(change, content(0));
        cluster.put(&format!("{change}-sibling"), content(0));
        // The listing has no version IDs. Only a handle that has read from the store learns one.
        fs.sync_all("/data").await;
        let idle = open_pinned(&fs, &path).await;
        let unread = fs.open(&path).await.unwrap();
        let mut stream = fs.open(&path).await.unwrap().stream(0..u64::MAX);
        let first = stream.try_next().await.unwrap().unwrap();
        match change {
            "put" => cluster.put(change, content(1)),
            "delete" => assert!(cluster.bucket().delete(BUCKET, change)),
            "write" => other.write(&path, content(1)).await.unwrap(),
            _ => {
                other.write("/data/new", content(1)).await.unwrap();
                other.rename("/data/new", &path).await.unwrap();
            }
        }
        cluster.s3.stats().reset();
        let listings = || {
            let stats = cluster.s3.stats().snapshot();
            stats.requests(S3Operation::ListObjectVersions)
        };
        let rest: Vec<Bytes> = stream.try_collect().await.unwrap();
        assert!(
            [first.to_vec(), rest.concat()].concat() == content(0),
            "{change}"
        );
        assert_eq!(listings(), 0);
        assert!(read_all(&*idle).await.unwrap() == content(0), "{change}");
        assert_eq!(listings(), 1);
        // A handle that has revealed nothing never reads an earlier version.
        let current = read_all(&*unread).await.map_err(|error| error.kind());
        let expected = (change != "delete").then(|| content(1));
        assert!(current == expected.ok_or(ErrorKind::NotFound), "{change}");
    }
}

#[tokio::test]
async fn a_version_that_the_credentials_may_not_read_is_stale() {
    let (cluster, _admin) = TestCluster::mounted().await;
    cluster.bucket().enable_versioning(BUCKET);
    cluster.put("f", content(0));
    let fs = uncached_client(&cluster).await;
    fs.sync_all("/data").await;
    let without_id = open_pinned(&fs, "/data/f").await;
    let with_id = fs.open("/data/f").await.unwrap();
    with_id.read_at(0, 1).await.unwrap();
    cluster.put("f", content(1));
    let deny = |operation| FaultRule::new(FaultAction::Deny).on(operation);

    let listing = cluster.fault(deny(S3Operation::ListObjectVersions));
    for _ in 0..2 {
        assert_fails(without_id.read_at(MIB as u64, 1).await, ErrorKind::Stale);
    }
    assert_eq!(cluster.s3.faults().hits(listing), 1);
    // The second request is the one with the version ID.
    let read = cluster.fault(deny(S3Operation::GetObject).nth(2));
    assert_fails(with_id.read_at(MIB as u64, 1).await, ErrorKind::Stale);
    assert_eq!(cluster.s3.faults().hits(read), 1);
}

#[tokio::test]
async fn every_stale_read_refreshes_the_entry() {
    let (cluster, _admin) = TestCluster::mounted().await;
    cluster.put("f", "old");
    let fs = uncached_client(&cluster).await;
    let status = Arc::new(fs.metadata("/data/f").await.unwrap());
    let options = OpenOptions::new().version(Arc::clone(&status));
    let explicit = fs.open_with(&status.path, options).await.unwrap();
    cluster.put("f", "newer");
    assert_fails(explicit.read_at(0, 1).await, ErrorKind::Stale);
    assert_eq!(fs.metadata("/data/f").await.unwrap().size, 5);

    let renamed = open_pinned(&fs, "/data/f").await;
    fs.mv("/data/f", "/data/g").await.unwrap();
    assert_eq!(renamed.read_at(0, 1).await.unwrap(), "n");
    cluster.put("g", "newest");
    cluster.s3.stats().reset();
    assert_fails(renamed.read_at(3, 1).await, ErrorKind::Stale);
    assert_eq!(fs.metadata("/data/g").await.unwrap().size, 6);
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(stats.requests(S3Operation::ListObjectVersions), 0);
}

#[tokio::test]
async fn revalidation_costs_a_request_only_for_a_partly_cached_file() {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    cluster.put("f", content(0));
    let requests = async |length| {
        cluster.s3.stats().reset();
        let options = OpenOptions::new().revalidate(true);
        let reader = fs.open_with(&p("/data/f"), options).await.unwrap();
        reader.read_at(0, length).await.unwrap();
        reader.read_at(0, 0).await.unwrap();
        let stats = cluster.s3.stats().snapshot();
        [S3Operation::HeadObject, S3Operation::GetObject].map(|it| stats.requests(it))
    };
    assert_eq!(requests(0).await, [1, 0], "the lookup is a revalidation");
    assert_eq!(requests(0).await, [1, 0]);
    assert_eq!(requests(100).await, [0, 1], "a cold read is a revalidation");
    cache_start(&fs, 100).await;
    assert_eq!(requests(100).await, [1, 0]);
    cache_start(&fs, SIZE).await;
    assert_eq!(requests(100).await, [0, 0]);
}

#[tokio::test]
async fn a_slow_lookup_does_not_count_an_earlier_sync_as_its_revalidation() {
    let (cluster, other) = TestCluster::mounted().await;
    let fs = distant_client(&cluster, Duration::from_millis(300)).await;
    cluster.put("f", "old");
    other.metadata("/data/f").await.unwrap();
    cluster.put("f", "newer");
    let options = OpenOptions::new().revalidate(true);
    let reader = fs.open_with(&p("/data/f"), options).await.unwrap();
    reader.read_at(0, 0).await.unwrap();
    assert_eq!(reader.status().size, 5);
}

#[tokio::test]
async fn a_partly_cached_file_that_was_replaced_is_read_at_its_new_version() {
    for is_versioned in [false, true] {
        let (cluster, fs) = TestCluster::mounted().await;
        if is_versioned {
            cluster.bucket().enable_versioning(BUCKET);
        }
        cluster.put("f", content(0));
        cache_start(&fs, 100).await;
        cluster.put("f", content(1));
        let options = OpenOptions::new().revalidate(true);
        let reader = fs.open_with(&p("/data/f"), options).await.unwrap();
        assert!(read_all(&*reader).await.unwrap() == content(1));
    }
}
