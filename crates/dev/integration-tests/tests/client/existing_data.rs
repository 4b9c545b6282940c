//! Renames, deletes and edits of data that other programs have written.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;

use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, Freshness, ListOptions, MountControl as _,
    MountRequest, Precondition, StatOptions,
};
use arustio_testkit::s3::{Profile, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use arustio_types::ObjectHeaders;
use arustio_types::meta::Command;
use futures::TryStreamExt as _;
use parking_lot::Mutex;

use crate::client::clients::{
    FileSystemExt as _, assert_fails, builder_with_hook, multipart_content,
};

async fn mount_local(fs: &Client, store: &Path) {
    let uri = format!("file://{}", store.display());
    fs.mount(MountRequest::new(p("/local"), &uri))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_tree_with_hard_and_symbolic_links_is_moved_and_deleted_completely() {
    let store = tempfile::tempdir().unwrap();
    let path = |name: &str| store.path().join(name);
    for dir in ["old/monday", "old/tuesday", "outside/kept"] {
        std::fs::create_dir_all(path(dir)).unwrap();
    }
    for name in ["1", "2", "3"] {
        let file = path("old/monday").join(name);
        std::fs::write(&file, name).unwrap();
        std::fs::hard_link(&file, path("old/tuesday").join(name)).unwrap();
    }
    symlink("../outside", path("old/link")).unwrap();
    let (_cluster, fs) = TestCluster::mounted().await;
    mount_local(&fs, store.path()).await;
    let first = fs
        .list(&p("/local/old"), ListOptions::new())
        .try_next()
        .await;
    assert_eq!(
        first.unwrap().unwrap().target.as_deref(),
        Some("../outside")
    );

    fs.mv("/local/old", "/local/new").await.unwrap();
    assert!(!path("old").exists());
    assert!(path("new/link").is_symlink());
    for day in ["monday", "tuesday"] {
        let read = fs.read_to_string(format!("/local/new/{day}/2")).await;
        assert_eq!(read.unwrap(), "2");
    }
    // `rename(2)` does nothing if both names are links to one file.
    fs.rename("/local/new/monday/1", "/local/new/tuesday/1")
        .await
        .unwrap();
    assert!(!path("new/monday/1").exists() && path("new/tuesday/1").exists());
    fs.rm_r("/local/new").await.unwrap();
    assert!(!path("new").exists() && path("outside/kept").exists());
    assert_eq!(fs.pending_ops().await, []);
}

#[tokio::test]
async fn a_rename_or_delete_that_leaves_a_key_behind_fails() {
    for key in ["t/d//x", "t/d/", "t/d/.."] {
        let (cluster, fs) = TestCluster::mounted().await;
        cluster.put(key, "x");
        cluster.put("t/file", "x");
        let errors = [
            assert_fails(
                fs.mv("/data/t", "/data/u").await,
                ErrorKind::PermissionDenied,
            ),
            assert_fails(fs.remove_dir("/data/t/d").await, ErrorKind::NotEmpty),
        ];
        assert!(
            errors.iter().all(|it| it.message().contains(key)),
            "{errors:?}"
        );
        assert_eq!(cluster.keys(), [key, "t/file"]);
        assert_fails(fs.remove_dir_all("/data/t").await, ErrorKind::NotEmpty);
        assert_eq!(cluster.keys(), [key]);
    }
}

#[tokio::test]
async fn a_recursive_delete_reports_the_objects_that_it_spares() {
    let (cluster, _fs) = TestCluster::mounted().await;
    cluster.put("d/changed", "old");
    let bucket = cluster.bucket();
    let builder = builder_with_hook(cluster.client_config(), move |command| {
        if matches!(command, Command::Delete(_)) {
            bucket.put(BUCKET, "d/changed", "new");
        }
    });
    let notices = Arc::new(Mutex::new(String::new()));
    let text = Arc::clone(&notices);
    let builder = builder.notice(Arc::new(move |line: &str| text.lock().push_str(line)));
    builder
        .connect()
        .await
        .unwrap()
        .rm_r("/data/d")
        .await
        .unwrap();
    assert!(notices.lock().contains("d/changed"));
}

#[tokio::test]
async fn markers_move_and_are_deleted_without_a_copy_or_a_stable_etag() {
    for profile in [Profile::Aws, Profile::MinioKms, Profile::SeaweedFs] {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        for dir in ["old", "old/a", "old/b", "old/c"] {
            fs.create_dir(format!("/data/{dir}")).await.unwrap();
        }
        cluster.s3.stats().reset();
        fs.mv("/data/old", "/data/new").await.unwrap();
        assert_eq!(
            cluster.keys(),
            ["new/", "new/a/", "new/b/", "new/c/"],
            "{profile:?}"
        );
        let stats = cluster.s3.stats().snapshot();
        assert_eq!(stats.requests(S3Operation::CopyObject), 0, "{profile:?}");
        fs.remove_dir("/data/new/a").await.unwrap();
        fs.rm_r("/data/new").await.unwrap();
        assert_eq!(cluster.keys(), [""; 0], "{profile:?}");
    }
}

#[tokio::test]
async fn a_rewrite_keeps_the_content_encoding_only_if_both_versions_are_gzip() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    mount_local(&fs, store.path()).await;
    let gzip = *b"\x1f\x8b\x08";
    let cases = [
        ("gzip", gzip, true),
        ("gzip", *b"abc", false),
        ("br", gzip, false),
    ];
    for (path, rest) in [
        (p("/data/small"), String::new()),
        (p("/data/large"), multipart_content()),
        (p("/local/small"), String::new()),
    ] {
        for (encoding, start, is_kept) in cases {
            let mut headers = ObjectHeaders {
                content_type: Some("a/b".to_owned()),
                content_encoding: Some(encoding.to_owned()),
                ..ObjectHeaders::default()
            };
            let create = CreateOptions::new().precondition(Precondition::Any);
            let old = fs.create_with(&path, create.headers(headers.clone())).await;
            let old = old.unwrap().commit().await.unwrap();
            let edit = CreateOptions::new().precondition(Precondition::Version(old.content));
            let mut writer = fs.create_with(&path, edit.rewrite(true)).await.unwrap();
            for bytes in [&start[..1], &start[1..], rest.as_bytes()] {
                writer.write(bytes.to_vec().into()).await.unwrap();
            }
            writer.commit().await.unwrap();
            headers.content_encoding.take_if(|_| !is_kept);
            let stat = StatOptions::new()
                .freshness(Freshness::Refresh)
                .resolve_headers(true);
            let found = fs.stat(&path, stat).await.unwrap().headers;
            assert_eq!(found.as_deref(), Some(&headers), "{path}");
        }
    }
}
