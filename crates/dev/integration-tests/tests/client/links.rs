//! A symbolic link is a small file that contains its target, and is marked as a link both in the
//! namespace and in its object.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arustio_client::{
    CacheControl as _, Client, CreateOptions, ErrorKind, FileCopyOptions, FileSystem as _,
    ListOptions, LoadOptions, MountControl as _, MountRequest, OpenOptions, Precondition, Result,
    StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::meta::{Command, FileStatus};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::client::clients::{FileSystemExt as _, assert_fails, client_with_hook};

async fn link(fs: &Client, target: &str, path: &str) -> Result<FileStatus> {
    fs.symlink_with(target, &p(path), CreateOptions::default())
        .await
}

/// Lists `/data` and returns each entry's path and link target.
async fn listed(fs: &Client) -> Vec<(String, Option<String>)> {
    let entries = fs.list(&p("/data"), ListOptions::default());
    let targets = entries.map_ok(|entry| (entry.path.as_str().to_owned(), entry.target));
    targets.try_collect().await.unwrap()
}

#[tokio::test]
async fn link_reports_its_target_and_its_object_is_marked_as_a_link() {
    let (cluster, fs) = TestCluster::mounted().await;
    let created = link(&fs, "../a/ü", "/data/l").await.unwrap();
    let found = fs.stat(&p("/data/l"), StatOptions::default()).await;
    assert_eq!(created.target.as_deref(), Some("../a/ü"));
    assert_eq!((created.size, created.mode), (7, 0o777));
    assert_eq!(found.unwrap().target, created.target);
    assert_eq!(
        fs.read_to_string("/data/l").await.unwrap(),
        "../a/ü",
        "reading a link should not follow it"
    );
    fs.mv("/data/l", "/data/m").await.unwrap();
    assert_eq!(fs.read_link(&p("/data/m")).await.unwrap(), "../a/ü");
    let expected = vec![("/data/m".to_owned(), created.target)];
    assert_eq!(listed(&fs).await, expected);
    assert_eq!(cluster.object("m").as_deref(), Some("../a/ü"));

    // s3fs writes links in this format, and also marks regular files with a mode.
    let bucket = cluster.bucket();
    for (key, mode) in [("of-s3fs", "41471"), ("file", "33188")] {
        let metadata = [("mode".to_owned(), mode.to_owned())].into();
        bucket.put_with_metadata(BUCKET, key, "b", metadata);
    }
    // A namespace that has only the bucket discovers a link when the path is checked individually
    // or read.
    let (_server, fresh) = cluster.fresh_namespace().await;
    assert!(
        listed(&fresh)
            .await
            .iter()
            .all(|(_, target)| target.is_none())
    );
    for key in ["m", "of-s3fs", "file"] {
        fresh.read_to_string(&format!("/data/{key}")).await.unwrap();
    }
    let target = |path: &str, target: Option<&str>| (path.to_owned(), target.map(str::to_owned));
    let all = [
        target("/data/file", None),
        target("/data/m", Some("../a/ü")),
        target("/data/of-s3fs", Some("b")),
    ];
    assert_eq!(listed(&fresh).await, all);
    let (_server, fresh) = cluster.fresh_namespace().await;
    assert_eq!(fresh.read_link(&p("/data/m")).await.unwrap(), "../a/ü");
}

#[tokio::test]
async fn invalid_link_operations_are_rejected() {
    let (_cluster, fs) = TestCluster::mounted().await;
    for target in ["", "a\0b", &"x".repeat(4096)] {
        assert_fails(link(&fs, target, "/data/l").await, ErrorKind::InvalidPath);
    }
    let max_target = "x".repeat(4095);
    link(&fs, &max_target, "/data/l").await.unwrap();
    assert_eq!(fs.read_link(&p("/data/l")).await.unwrap(), max_target);
    assert_fails(link(&fs, "b", "/data/l").await, ErrorKind::AlreadyExists);
    assert_fails(
        fs.write_new("/data/l/f", "x").await,
        ErrorKind::NotADirectory,
    );
    // A file can replace a link, and a link can replace a file.
    fs.overwrite("/data/l", "bytes").await.unwrap();
    assert_fails(
        fs.read_link(&p("/data/l")).await,
        ErrorKind::InvalidArgument,
    );
    let overwrite = CreateOptions::new().precondition(Precondition::Any);
    fs.symlink_with("b", &p("/data/l"), overwrite)
        .await
        .unwrap();
    assert_eq!(fs.read_link(&p("/data/l")).await.unwrap(), "b");
    assert_fails(fs.read_link(&p("/data")).await, ErrorKind::InvalidArgument);
}

/// Reads `path` through a handle that follows links.
async fn follow(fs: &Client, path: &str) -> Result<String> {
    let options = OpenOptions::new().follow_links(true);
    let file = fs.open_with(&p(path), options).await?;
    let chunks: Vec<_> = file.stream(0..u64::MAX).try_collect().await?;
    Ok(String::from_utf8(chunks.concat()).unwrap())
}

/// Reads `path` in a batch that follows links.
async fn follow_in_batch(fs: &Client, path: &str) -> Result<String> {
    let (_, bytes) = fs.read_unordered(vec![path.into()]).next().await.unwrap();
    Ok(String::from_utf8(bytes?.to_vec()).unwrap())
}

#[tokio::test]
async fn links_are_followed_in_every_component_whatever_the_namespace_knows() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/run/9/model", "weights").await.unwrap();
    for (target, path) in [
        ("9/", "/data/run/latest"),
        ("./run/latest/model", "/data/best"),
        ("/data/best", "/data/run/absolute"),
        // `..` is the parent of the link's target, not of the link.
        ("run/latest", "/data/deep"),
        ("deep/../9/model", "/data/up"),
    ] {
        link(&fs, target, path).await.unwrap();
    }
    for path in ["run/latest/model", "best", "run/absolute", "up"] {
        let path = &format!("/data/{path}");
        let status = fs
            .stat(&p(path), StatOptions::new().follow_links(true))
            .await;
        assert_eq!(status.unwrap().path, p("/data/run/9/model"));
        assert_eq!(follow(&fs, path).await.unwrap(), "weights");
        assert_eq!(follow_in_batch(&fs, path).await.unwrap(), "weights");
    }
    for path in ["/data/run/latest/model", "/data/up"] {
        let (_server, unlisted) = cluster.fresh_namespace().await;
        assert_eq!(follow(&unlisted, path).await.unwrap(), "weights");
        let (_server, listed) = cluster.fresh_namespace().await;
        listed.sync_all("/data").await;
        assert_eq!(follow(&listed, path).await.unwrap(), "weights");
        let (_server, listed) = cluster.fresh_namespace().await;
        listed.sync_all("/data").await;
        assert_eq!(follow_in_batch(&listed, path).await.unwrap(), "weights");
    }

    let options = FileCopyOptions::new().follow_links(true);
    let copy = p("/data/copy");
    fs.copy_with(&p("/data/up"), &copy, options).await.unwrap();
    assert_eq!(cluster.object("copy").as_deref(), Some("weights"));
}

#[tokio::test]
async fn a_link_never_leaves_its_mount_and_a_loop_ends() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let mut stores = Vec::new();
    for mount in ["/data/nested", "/data2"] {
        let store = tempfile::TempDir::new().unwrap();
        std::fs::write(store.path().join("f"), "secret").unwrap();
        let uri = format!("file://{}", store.path().display());
        fs.mount(MountRequest::new(p(mount), uri)).await.unwrap();
        stores.push(store);
    }
    fs.write_new("/data/f", "x").await.unwrap();
    for (target, kind) in [
        ("../data2/f", ErrorKind::PermissionDenied),
        ("../data2/missing", ErrorKind::PermissionDenied),
        ("/data2/f", ErrorKind::PermissionDenied),
        ("/data/../data2/f", ErrorKind::PermissionDenied),
        ("nested/f", ErrorKind::PermissionDenied),
        ("missing", ErrorKind::NotFound),
        ("f/below", ErrorKind::NotADirectory),
        (".", ErrorKind::IsADirectory),
        ("l", ErrorKind::InvalidPath),
        ("l/l", ErrorKind::InvalidPath),
    ] {
        link(&fs, target, "/data/l").await.unwrap();
        for result in [
            follow(&fs, "/data/l").await,
            follow_in_batch(&fs, "/data/l").await,
        ] {
            let error = assert_fails(result, kind);
            assert_eq!(error.is_link_loop(), kind == ErrorKind::InvalidPath);
        }
        fs.rm("/data/l").await.unwrap();
    }
}

#[tokio::test]
async fn following_links_costs_a_regular_file_no_request() {
    let cluster = listed_directory().await;
    let fs = cluster.client().await;
    for number in 1..10 {
        follow(&fs, &format!("/data/00{number}")).await.unwrap();
        let path = format!("/data/01{number}");
        follow_in_batch(&fs, &path).await.unwrap();
    }
    let requests = cluster.s3.stats().snapshot();
    assert_eq!(requests.requests(S3Operation::GetObject), 18);
    assert_eq!(requests.requests(S3Operation::HeadObject), 0);

    // A load can cache a link without the namespace learning that it is one.
    let load = fs.load(vec![p("/data/100"), p("/data/200")], LoadOptions::new());
    load.try_collect::<Vec<_>>().await.unwrap();
    assert_fails(follow(&fs, "/data/100").await, ErrorKind::NotFound);
    assert_fails(follow_in_batch(&fs, "/data/200").await, ErrorKind::NotFound);
}

const LISTED_FILES: usize = 600;

/// Returns a cluster with numbered files, starting at `/data/000`, of which every 100th is a
/// symbolic link. The files were discovered by listing the store, and not written through Arustio.
async fn listed_directory() -> TestCluster {
    listed_directory_of(LISTED_FILES).await
}

async fn listed_directory_of(files: usize) -> TestCluster {
    let (cluster, fs) = TestCluster::mounted().await;
    let never = PathConf {
        sync_interval: Some(SyncInterval::Never),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), never, Vec::new()).await.unwrap();
    for number in 0..files {
        let mode = if number % 100 == 0 { "41471" } else { "33188" };
        let metadata = [("mode".to_owned(), mode.to_owned())].into();
        let bucket = cluster.bucket();
        bucket.put_with_metadata(BUCKET, &format!("{number:03}"), "target", metadata);
    }
    assert_eq!(fs.names("/data").await.len(), files);
    cluster.s3.stats().reset();
    cluster
}

async fn resolved(fs: &Client, number: usize) -> Result<FileStatus> {
    let options = StatOptions::new().resolve_link(true);
    fs.stat(&p(&format!("/data/{number:03}")), options).await
}

async fn scan(fs: &Client, numbers: impl Iterator<Item = usize>) {
    for number in numbers {
        let status = resolved(fs, number).await.unwrap();
        assert!(!status.maybe_link, "{number}");
        assert_eq!(status.target.is_some(), number % 100 == 0, "{number}");
    }
}

#[tokio::test]
async fn resolving_a_directory_costs_one_get_per_file_and_few_merges() {
    // Each case has many times more files than it allows merges.
    for (callers, files) in [(1, test_size(120, LISTED_FILES)), (8, LISTED_FILES)] {
        let cluster = listed_directory_of(files).await;
        let merges = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&merges);
        let fs = client_with_hook(&cluster, move |command| {
            let is_merge = matches!(command, Command::Merge(_));
            counter.fetch_add(usize::from(is_merge), Ordering::Relaxed);
        })
        .await;
        let scans = (0..callers).map(|first| scan(&fs, (first..files).step_by(callers)));
        futures::future::join_all(scans).await;
        scan(&cluster.client().await, 0..files).await;
        let requests = cluster.s3.stats().snapshot();
        assert_eq!(requests.requests(S3Operation::GetObject), files as u64);
        assert_eq!(requests.requests(S3Operation::HeadObject), 0);
        assert_eq!(requests.requests(S3Operation::ListObjectsV2), 0);
        let merges = merges.load(Ordering::Relaxed);
        assert!(merges <= 10 * callers, "{merges} merges");
    }
}

#[tokio::test]
async fn scattered_lookups_resolve_few_other_files() {
    let cluster = listed_directory().await;
    let fs = cluster.client().await;
    let requests = || cluster.s3.stats().snapshot().total().requests;
    scan(&fs, [0, 1, 2].into_iter()).await;
    assert_eq!(requests(), 3);
    scan(&fs, [100, 200, 300, 400, 500].into_iter()).await;
    assert!(requests() <= 8 * 9, "{}", requests());
}

#[tokio::test]
async fn resolving_notices_an_object_that_changed_after_the_listing() {
    let cluster = listed_directory().await;
    let fs = cluster.client().await;
    cluster.put("000", "no longer a link");
    cluster.bucket().delete(BUCKET, "100");
    let replaced = resolved(&fs, 0).await.unwrap();
    assert_eq!((replaced.size, replaced.target), (16, None));
    assert_fails(resolved(&fs, 100).await, ErrorKind::NotFound);
}

#[tokio::test]
async fn a_link_check_that_can_wait_for_the_read_is_skipped_in_an_outage() {
    let cluster = listed_directory().await;
    let fs = cluster.client().await;
    cluster.fault(FaultRule::new(FaultAction::Hang));
    let options = StatOptions::new().resolve_link(true).defer_to_read(true);
    assert!(fs.stat(&p("/data/001"), options).await.unwrap().maybe_link);
}
