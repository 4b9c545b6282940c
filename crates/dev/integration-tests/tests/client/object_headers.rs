//! A file's HTTP headers and user metadata are stored, recorded and returned.

use std::sync::atomic::Ordering;

use arustio_client::types::meta::Command;
use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{
    Client, Committed, CreateOptions, ErrorKind, FileSystem as _, Freshness, ListOptions,
    MountControl as _, MountRequest, ObjectHeaders, OpenOptions, Precondition, Result, StatOptions,
};
use arustio_testkit::s3::{ObjectAttributes, Profile, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p};
use futures::TryStreamExt as _;

use crate::client::clients::{
    FileSystemExt as _, KillableClient, assert_fails, client_with_hook, counted_client,
    multipart_content,
};
use crate::client::quick_clusters::mounted_as;

fn metadata(pairs: &[(&str, &str)]) -> ObjectHeaders {
    let pairs = pairs.iter().map(|&(key, value)| (key.into(), value.into()));
    ObjectHeaders {
        metadata: pairs.collect(),
        ..of_type("application/x-custom")
    }
}

fn of_type(content_type: &str) -> ObjectHeaders {
    ObjectHeaders {
        content_type: Some(content_type.to_owned()),
        ..ObjectHeaders::default()
    }
}

fn all_headers() -> ObjectHeaders {
    ObjectHeaders {
        cache_control: Some("no-store".to_owned()),
        content_disposition: Some("inline; filename=\"a b\"".to_owned()),
        content_encoding: Some("gzip".to_owned()),
        content_language: Some("en".to_owned()),
        ..metadata(&[("city", "Köln 東京"), ("mode", "106755"), ("mtime", "1.5")])
    }
}

/// Writes an object directly to the store, with only a content type.
fn put(cluster: &TestCluster, key: &str, bytes: &str, content_type: &str) {
    let attributes = ObjectAttributes {
        content_type: Some(content_type.to_owned()),
        ..ObjectAttributes::default()
    };
    let bucket = cluster.bucket();
    bucket.put_with_attributes(BUCKET, key, bytes.to_owned(), attributes);
}

fn with(headers: ObjectHeaders) -> CreateOptions {
    CreateOptions::new()
        .precondition(Precondition::Any)
        .headers(headers)
}

async fn write(fs: &Client, path: &str, bytes: &str, options: CreateOptions) -> Result<Committed> {
    let mut writer = fs.create_with(&p(path), options).await?;
    writer.write(bytes.to_owned().into()).await?;
    writer.commit().await
}

async fn headers_of(fs: &Client, path: &str) -> ObjectHeaders {
    let options = OpenOptions::new().resolve_headers(true);
    let reader = fs.open_with(&p(path), options).await.unwrap();
    ObjectHeaders::clone(reader.status().headers.as_ref().unwrap())
}

async fn set_interval(fs: &Client, interval: SyncInterval) {
    let conf = PathConf {
        sync_interval: Some(interval),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
}

/// Returns the number of `HEAD` requests since the last call.
fn heads(cluster: &TestCluster) -> u64 {
    let stats = cluster.s3.stats().snapshot_and_reset();
    stats.requests(S3Operation::HeadObject)
}

#[tokio::test]
async fn headers_are_recorded_by_a_write_and_survive_a_rename_and_a_rebuild() {
    for profile in [Profile::Aws, Profile::Minio] {
        let (cluster, fs) = mounted_as(profile).await;
        set_interval(&fs, SyncInterval::Never).await;
        for (name, bytes) in [("small", "x".to_owned()), ("large", multipart_content())] {
            let path = format!("/data/{name}.html");
            let moved = format!("/data/{name}");
            write(&fs, &path, &bytes, with(all_headers()))
                .await
                .unwrap();
            fs.mv(&path, &moved).await.unwrap();
            fs.write_new(&path, &bytes).await.unwrap();
            heads(&cluster);
            assert_eq!(headers_of(&fs, &moved).await, all_headers());
            assert_eq!(headers_of(&fs, &path).await, of_type("text/html"));
            assert_eq!(heads(&cluster), 0);
        }
        let (_server, rebuilt) = cluster.fresh_namespace().await;
        for path in ["/data/small", "/data/large"] {
            assert_eq!(headers_of(&rebuilt, path).await, all_headers());
            assert!(!rebuilt.metadata(path).await.unwrap().is_link());
        }
    }
}

#[tokio::test]
async fn a_cold_open_costs_one_head_and_a_warm_one_costs_one_query() {
    let (cluster, fs) = TestCluster::mounted().await;
    set_interval(&fs, SyncInterval::Never).await;
    let (other, rpcs) = counted_client(&cluster).await;
    put(&cluster, "listed/small", "x", "a/b");
    put(&cluster, "listed/large", &"x".repeat(5000), "a/b");
    fs.sync_all("/data").await;
    put(&cluster, "unlisted", "x", "a/b");
    let refresh = StatOptions::new()
        .freshness(Freshness::Refresh)
        .resolve_headers(true);
    heads(&cluster);
    let status = fs.stat(&p("/data/unlisted"), refresh).await.unwrap();
    assert_eq!(*status.headers.unwrap(), of_type("a/b"));
    assert_eq!(heads(&cluster), 1);

    for path in ["/data/listed/small", "/data/listed/large"] {
        let opens = (0..8).map(|_| headers_of(&fs, path));
        let opened = futures::future::join_all(opens).await;
        assert_eq!(opened, vec![of_type("a/b"); 8]);
        assert_eq!(heads(&cluster), 1, "{path}");
        // The first open of a client also opens the mount.
        headers_of(&other, path).await;
        let before = rpcs.load(Ordering::Relaxed);
        assert_eq!(headers_of(&other, path).await, of_type("a/b"));
        assert_eq!(rpcs.load(Ordering::Relaxed) - before, 1);
        assert_eq!(heads(&cluster), 0);
        assert_eq!(fs.metadata(path).await.unwrap().headers, None);
    }
    let entries = fs.list(&p("/data/listed"), ListOptions::default());
    let entries: Vec<_> = entries.try_collect().await.unwrap();
    assert!(entries.iter().all(|entry| entry.headers.is_none()));
    let etag = cluster.bucket().stat(BUCKET, "listed/large").unwrap().etag;
    assert_eq!(entries[0].etag().unwrap(), etag.trim_matches('"'));
}

#[tokio::test]
async fn the_head_that_revalidates_a_listed_file_also_records_its_headers() {
    let (cluster, fs) = TestCluster::mounted().await;
    put(&cluster, "f", &"x".repeat(5000), "a/b");
    fs.sync_all("/data").await;
    set_interval(&fs, SyncInterval::Every(std::time::Duration::ZERO)).await;
    heads(&cluster);
    assert_eq!(headers_of(&fs, "/data/f").await, of_type("a/b"));
    assert_eq!(heads(&cluster), 1);
}

#[tokio::test]
async fn any_head_sync_detects_a_change_of_only_the_headers() {
    let (cluster, fs) = TestCluster::mounted().await;
    set_interval(&fs, SyncInterval::Never).await;
    let written = write(&fs, "/data/f", "same", with(all_headers())).await;
    let content = written.unwrap().content;
    put(&cluster, "f", "same", "a/b");
    assert_eq!(headers_of(&fs, "/data/f").await, all_headers());
    let refresh = StatOptions::new().freshness(Freshness::Refresh);
    let status = fs.stat(&p("/data/f"), refresh).await.unwrap();
    assert_eq!(status.content_id(), Some(content));
    assert_eq!(headers_of(&fs, "/data/f").await, of_type("a/b"));
}

#[tokio::test]
async fn a_sync_of_unchanged_headers_writes_no_metadata() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("listed", "x".repeat(5000));
    fs.sync_all("/data").await;
    fs.write_new("/data/untyped", "x").await.unwrap();
    let custom = write(&fs, "/data/custom", "x", with(all_headers())).await;
    custom.unwrap();
    let no_merge = |command: &Command| assert!(!matches!(command, Command::Merge(_)));
    let other = client_with_hook(&cluster, no_merge).await;
    for path in ["/data/listed", "/data/untyped", "/data/custom"] {
        let refresh = StatOptions::new().freshness(Freshness::Refresh);
        other.stat(&p(path), refresh).await.unwrap();
    }
}

#[tokio::test]
async fn a_reader_that_switches_to_a_new_version_reports_its_headers() {
    let (cluster, fs) = TestCluster::mounted().await;
    put(&cluster, "f", "old", "a/old");
    let options = OpenOptions::new().resolve_headers(true);
    let reader = fs.open_with(&p("/data/f"), options).await.unwrap();
    put(&cluster, "f", "new", "a/new");
    assert_eq!(reader.read_at(0, 3).await.unwrap(), "new");
    assert_eq!(reader.status().headers.as_deref(), Some(&of_type("a/new")));
}

#[tokio::test]
async fn reserved_and_invalid_metadata_cannot_be_written() {
    let (cluster, fs) = TestCluster::mounted().await;
    let reserved = metadata(&[("mode", "41471"), ("arustio-write-id", "1"), ("a", "b")]);
    let written = write(&fs, "/data/f", "target", with(reserved)).await;
    written.unwrap();
    let (_server, rebuilt) = cluster.fresh_namespace().await;
    fs.symlink("target", "/data/link").await.unwrap();
    for fs in [&fs, &rebuilt] {
        assert_eq!(headers_of(fs, "/data/f").await, metadata(&[("a", "b")]));
        assert!(!fs.metadata("/data/f").await.unwrap().is_link());
        let options = StatOptions::new().resolve_headers(true);
        let link = fs.stat(&p("/data/link"), options).await.unwrap();
        assert!(link.is_link() && link.headers.unwrap().metadata.is_empty());
    }
    for (key, value) in [("a", "\r\nb: c"), ("A", ""), ("a", &"x".repeat(9000))] {
        let written = write(&fs, "/data/g", "x", with(metadata(&[(key, value)]))).await;
        assert_fails(written.map(drop), ErrorKind::InvalidArgument);
    }
    assert_eq!(cluster.keys(), ["f", "link"]);
}

#[tokio::test]
async fn edits_keep_headers_and_other_writes_replace_them_in_every_store() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    std::fs::write(store.path().join("external"), "x").unwrap();
    let local = format!("file://{}", store.path().display());
    for (path, uri) in [("/local", &*local), ("/memory", "mem://headers")] {
        fs.mount(MountRequest::new(p(path), uri)).await.unwrap();
    }
    let none = ObjectHeaders::default();
    assert_eq!(headers_of(&fs, "/local/external").await, none);
    for root in ["/data", "/local", "/memory"] {
        let first = format!("{root}/first");
        let path = format!("{root}/f");
        write(&fs, &first, "1", with(all_headers())).await.unwrap();
        fs.mv(&first, &path).await.unwrap();
        let refresh = StatOptions::new().freshness(Freshness::Refresh);
        let status = fs.stat(&p(&path), refresh).await.unwrap();
        assert_eq!(headers_of(&fs, &path).await, all_headers(), "{root}");

        let edit = CreateOptions::new().precondition(Precondition::version_of(&status));
        let edited = write(&fs, &path, "12", edit).await;
        let mut kept = all_headers();
        kept.metadata.remove("mtime");
        assert_eq!(headers_of(&fs, &path).await, kept, "{root}");

        // The data is the same, so in S3 the ETag is too.
        let replace =
            with(of_type("a/b")).precondition(Precondition::Version(edited.unwrap().content));
        write(&fs, &path, "12", replace).await.unwrap();
        assert_eq!(headers_of(&fs, &path).await, of_type("a/b"), "{root}");
        fs.overwrite(&path, "3").await.unwrap();
        assert_eq!(headers_of(&fs, &path).await, none, "{root}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_publishes_a_file_with_its_headers() {
    let (cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    let mount = MountRequest::new(p("/local"), &uri);
    fs.mount(mount).await.unwrap();
    let killable = KillableClient::connect(&cluster).await;
    let mut writers = Vec::new();
    for path in ["/data/f", "/local/f"] {
        let client = killable.fs.clone();
        let create = async move {
            client
                .create_with(&p(path), with(all_headers()).keep_claim())
                .await
        };
        writers.push(killable.start(create).await.unwrap().unwrap());
    }
    // The stores receive the objects, but the commits never reach the metadata service.
    killable.disconnect();
    for mut writer in writers {
        killable.start(async move {
            writer.write("x".into()).await?;
            writer.commit().await
        });
    }
    eventually(async || cluster.object("f").ok_or("the object is missing")).await;
    eventually(async || std::fs::metadata(store.path().join("f"))).await;
    killable.kill().await;
    fs.take_over_all().await;
    for path in ["/data/f", "/local/f"] {
        assert_eq!(headers_of(&fs, path).await, all_headers(), "{path}");
    }
}
