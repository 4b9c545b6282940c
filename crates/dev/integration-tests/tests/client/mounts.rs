//! What unmounting invalidates and what it leaves untouched. Also tests nested and overlapping
//! mounts.

use std::time::Duration;

use arustio_client::FuseSupport as _;
use arustio_client::{
    CreateOptions, ErrorKind, FileSystem as _, MountControl as _, MountRequest, ObjectsMove,
    OpenOptions, RecoveryControl as _, RenameOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p};

use crate::client::clients::{FileSystemExt as _, KillableClient, assert_fails};

#[tokio::test]
async fn handles_that_are_open_become_stale() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("f", vec![7; 1 << 20]);
    let second = Duration::from_secs(1);
    let other = cluster
        .client_with(|config| config.session_ttl = second)
        .await;
    let own_reader = fs
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    let other_reader = other
        .open_with(&p("/data/f"), OpenOptions::default())
        .await
        .unwrap();
    assert_eq!(own_reader.read_at(0, 10).await.unwrap(), vec![7; 10]);
    assert_eq!(other_reader.read_at(0, 10).await.unwrap(), vec![7; 10]);
    fs.unmount(&p("/data"), false).await.unwrap();
    assert_fails(own_reader.read_at(1 << 19, 10).await, ErrorKind::Stale);
    assert_fails(own_reader.read_at(0, 10).await, ErrorKind::Stale);
    // Other clients revalidate the mount once per session TTL.
    eventually(async || match other_reader.read_at(0, 10).await {
        Ok(bytes) => Err(format!("{bytes:?}")),
        Err(error) if error.kind() == ErrorKind::Stale => Ok(()),
        Err(error) => panic!("{error}"),
    })
    .await;
    assert_eq!(cluster.keys(), ["f"]);
}

#[tokio::test]
async fn open_upload_blocks_unmount_unless_forced() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/old", "old").await.unwrap();
    let mut writer = fs
        .create_with(&p("/data/f"), CreateOptions::new().length(1 << 30))
        .await
        .unwrap();
    writer.write("half".into()).await.unwrap();
    let error = assert_fails(fs.unmount(&p("/data"), false).await, ErrorKind::Conflict);
    assert!(error.to_string().contains("/data"), "{error}");
    assert_eq!(fs.read_to_string("/data/old").await.unwrap(), "old");

    let unmounted = fs.unmount(&p("/data"), true).await.unwrap();
    assert_eq!(unmounted.abandoned, ["write of /data/f"]);
    assert!(
        writer.commit().await.is_err(),
        "the commit should fail after the unmount"
    );
    assert!(!fs.exists("/data/old").await.unwrap());
    assert_eq!(cluster.object("old").unwrap(), "old");
    assert_eq!(fs.pending_ops().await, []);
}

#[tokio::test]
async fn pending_operation_blocks_unmount_unless_forced() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "bytes").await.unwrap();
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObject);
    let rule = cluster.fault(hang.key_prefix("f"));
    let killable = KillableClient::connect(&cluster).await;
    let remover = killable.fs.clone();
    killable.start(async move { remover.rm("/data/f").await });
    cluster.wait_for_fault(rule).await;
    killable.kill().await;
    assert_fails(fs.unmount(&p("/data"), false).await, ErrorKind::Conflict);
    let unmounted = fs.unmount(&p("/data"), true).await.unwrap();
    assert_eq!(unmounted.abandoned.len(), 1, "{unmounted:?}");
    assert!(unmounted.abandoned[0].contains("/data/f"), "{unmounted:?}");
    assert_eq!(cluster.object("f").unwrap(), "bytes");
}

#[tokio::test]
async fn a_new_mount_trusts_nothing_that_was_cached_before() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("f", "first");
    let first = fs.mounts().await.unwrap()[0].id;
    let content = |status: arustio_types::meta::FileStatus| status.content_id().unwrap();
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "first");
    let before = content(fs.stat(&p("/data/f"), Default::default()).await.unwrap());
    fs.unmount(&p("/data"), false).await.unwrap();

    cluster
        .mount(&fs, "/data", "s3://test-bucket")
        .await
        .unwrap();
    assert_ne!(fs.mounts().await.unwrap()[0].id, first);
    cluster.s3.stats().reset();
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "first");
    let reads = cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::GetObject);
    assert_eq!(reads, 1, "the bytes should come from the store");
    let after = content(fs.stat(&p("/data/f"), Default::default()).await.unwrap());
    assert_ne!(after, before);
    assert!(cluster.bucket().delete(BUCKET, "f"));
}

#[tokio::test]
async fn mounts_nest_by_longest_prefix_and_cannot_be_crossed_or_covered() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    cluster
        .mount(&fs, "/", "s3://test-bucket/root")
        .await
        .unwrap();
    cluster
        .mount(&fs, "/a/inner", "s3://test-bucket/inner")
        .await
        .unwrap();
    fs.write_new("/a/f", "outer").await.unwrap();
    fs.write_new("/a/inner/f", "inner").await.unwrap();
    assert_eq!(cluster.object("root/a/f").unwrap(), "outer");
    assert_eq!(cluster.object("inner/f").unwrap(), "inner");
    // The inner mount hides the outer store's objects under its mount point.
    cluster.put("root/a/inner/hidden", "hidden");
    fs.sync_all("/").await;
    assert_eq!(fs.names("/a").await, ["f", "inner"]);
    assert_eq!(fs.names("/a/inner").await, ["f"]);
    let before = cluster.keys();
    for rejected in [
        fs.rm_r("/a").await.map(drop),
        fs.rm_r("/a/inner").await.map(drop),
        fs.mv("/a", "/b").await,
        fs.mv("/a/inner", "/b").await,
        fs.mv("/a/f", "/a/inner/g").await,
    ] {
        assert_fails(rejected, ErrorKind::Unsupported);
    }
    let over = cluster
        .mount(&fs, "/a/inner", "s3://test-bucket/other")
        .await;
    assert!(over.is_err(), "{over:?}");
    let outer = fs.unmount(&p("/"), false).await;
    assert_fails(outer, ErrorKind::Conflict);
    assert_eq!(cluster.keys(), before);
    assert_eq!(fs.read_to_string("/a/inner/f").await.unwrap(), "inner");
}

#[tokio::test]
async fn two_mounts_of_the_same_objects_may_not_both_be_writable() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/d/f", "bytes").await.unwrap();
    let second = cluster.mount(&fs, "/second", "s3://test-bucket/d").await;
    assert_fails(second, ErrorKind::Conflict);
    let mut request = cluster.mount_request("/second", "s3://test-bucket/d");
    request.readonly = true;
    fs.mount(request).await.unwrap();
    assert_eq!(fs.read_to_string("/second/f").await.unwrap(), "bytes");
    assert_fails(fs.rm("/second/f").await, ErrorKind::ReadOnly);
    // Outside mounts there are only directories.
    assert_fails(fs.write_new("/f", "bytes").await, ErrorKind::Unsupported);
    fs.create_dir_all("/plain/inside").await.unwrap();
    assert_eq!(fs.names("/").await, ["data", "plain", "second"]);
}

#[tokio::test]
async fn a_symbolic_link_does_not_hide_that_two_directories_overlap() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("real/inner")).unwrap();
    std::os::unix::fs::symlink("real", dir.path().join("link")).unwrap();
    let request = |path: &str, name: &str| {
        let uri = format!("file://{}", dir.path().join(name).display());
        MountRequest::new(p(path), uri)
    };
    fs.mount(request("/real", "real")).await.unwrap();
    for name in ["link", "link/inner"] {
        assert_fails(fs.mount(request("/alias", name)).await, ErrorKind::Conflict);
    }
    let read_only = request("/alias", "link").readonly(true);
    fs.mount(read_only).await.unwrap();
}

#[tokio::test]
async fn a_directory_that_a_link_in_the_store_obstructs_leaves_nothing_pending() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("real")).unwrap();
    for link in ["a", "b", "c"] {
        std::os::unix::fs::symlink("real", dir.path().join(link)).unwrap();
    }
    let uri = format!("file://{}", dir.path().display());
    fs.mount(MountRequest::new(p("/local"), uri)).await.unwrap();

    assert_fails(
        fs.create_dir_all("/local/a").await,
        ErrorKind::AlreadyExists,
    );
    assert_fails(
        fs.create_dir_all("/local/b/inner").await,
        ErrorKind::NotADirectory,
    );
    fs.create_dir_all("/local/empty").await.unwrap();
    fs.rename("/local/empty", "/local/c").await.unwrap_err();

    assert!(dir.path().join("empty").is_dir());
    let pending = fs.pending().await.unwrap();
    assert!(pending.is_empty(), "{pending:?}");
    fs.unmount(&p("/local"), false).await.unwrap();
}

#[tokio::test]
async fn a_rejected_operation_stays_pending_while_its_cause_or_outcome_is_unknown() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/source", "data").await.unwrap();
    let reject = || FaultRule::new(FaultAction::BadRequest);
    cluster.fault(
        reject()
            .on(S3Operation::PutObject)
            .on(S3Operation::CopyObject),
    );
    let reject_head = |key| reject().on(S3Operation::HeadObject).key_prefix(key);
    cluster.fault(reject_head("dir/"));
    // The first request is the lookup that precedes the command.
    cluster.fault(reject_head("target").skip(1));

    fs.create_dir_all("/data/dir").await.unwrap_err();
    assert!(fs.pending_ops().await.is_empty(), "only the key is invalid");
    cluster.fault(reject_head(".arustio-probe"));
    fs.create_dir_all("/data/other").await.unwrap_err();
    fs.mv("/data/source", "/data/target").await.unwrap_err();

    let pending = fs.pending_ops().await;
    assert_eq!(pending.len(), 2, "{pending:?}");
}

#[tokio::test]
async fn endpoint_map_redirects_a_mounts_endpoint_for_one_client() {
    let cluster = TestCluster::start().await;
    // This host name does not resolve here, like one from a container network.
    let internal_endpoint = "http://store.invalid:9000";
    let fs = cluster
        .client_with(|config| {
            let map = &mut config.ufs.endpoint_map;
            map.insert(
                internal_endpoint.to_owned(),
                cluster.s3.endpoint().to_owned(),
            );
        })
        .await;
    let request = cluster.mount_request("/data", "s3://test-bucket");
    let request = request.option("endpoint", internal_endpoint);
    fs.mount(request).await.unwrap();
    fs.write_new("/data/f", "bytes").await.unwrap();
    assert_eq!(cluster.object("f").unwrap(), "bytes");
    cluster.put("g", "outside");
    assert_eq!(fs.read_to_string("/data/g").await.unwrap(), "outside");
    let recorded = &fs.mounts().await.unwrap()[0].spec.options;
    assert_eq!(
        recorded["endpoint"], internal_endpoint,
        "the mount should keep its original endpoint for other clients"
    );
}

#[tokio::test]
async fn open_handles_survive_rotation_of_the_mounts_credentials() {
    const MIB: usize = 1 << 20;
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("f", vec![b'f'; 12 * MIB]);
    let path = p("/data/f");
    let reader = fs.open_with(&path, OpenOptions::default()).await.unwrap();
    assert_eq!(reader.read_at(0, 3).await.unwrap(), "fff");
    let path = p("/data/w");
    let mut writer = fs
        .create_with(&path, CreateOptions::default())
        .await
        .unwrap();
    // Write more than one part, so that a multipart upload is in progress.
    writer.write(vec![b'w'; 9 * MIB].into()).await.unwrap();

    cluster.s3.add_credentials("other", "a new secret");
    let other = cluster.client().await;
    let update = cluster
        .mount_request("/data", "s3://test-bucket")
        .option("access_key_id", "other")
        .option("secret_access_key", "a new secret");
    other.update_mount(update).await.unwrap();
    cluster.s3.rotate_credentials("other", "a new secret");

    assert_eq!(reader.read_at(11 * MIB as u64, 3).await.unwrap(), "fff");
    writer.write(vec![b'w'; 9 * MIB].into()).await.unwrap();
    let written = writer.commit().await.unwrap();
    assert_eq!(written.status.size, 18 * MIB as u64);
    fs.mv("/data/w", "/data/moved").await.unwrap();
}

#[tokio::test]
async fn a_shared_directory_is_not_bound_to_a_host() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let dir = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", dir.path().display());
    let request = MountRequest::new(p("/shared"), &uri).option("shared", "true");
    let error = fs.mount(request.clone()).await.unwrap_err();
    assert!(error.to_string().contains(".arustio-tmp/shared"), "{error}");

    std::fs::create_dir(dir.path().join(".arustio-tmp")).unwrap();
    std::fs::write(dir.path().join(".arustio-tmp/shared"), "").unwrap();
    let mounted = fs.mount(request).await.unwrap();
    assert_eq!(mounted.entry.spec.bound_to, None);
    let other = cluster.client().await;
    other.write_new("/shared/f", "x").await.unwrap();
    assert_eq!(std::fs::read(dir.path().join("f")).unwrap(), b"x");

    let bound = fs.mount(MountRequest::new(p("/bound"), uri)).await;
    let error = bound.unwrap_err();
    assert!(error.to_string().contains("overlaps"), "{error}");
}

#[tokio::test]
async fn a_move_that_a_forced_unmount_abandons_is_not_reported_as_finished() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/tmp", "weights").await.unwrap();
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::CopyObject));
    let options = RenameOptions::new().objects(ObjectsMove::ByClient);
    let from = p("/data/tmp");
    let to = p("/data/model");
    fs.rename_with(&from, &to, options).await.unwrap();
    let operator = cluster.client().await;
    operator.unmount(&p("/data"), true).await.unwrap();
    assert_fails(fs.wait_for_moves(&to).await, ErrorKind::Stale);
    fs.wait_for_moves(&to).await.unwrap();
    assert_eq!(cluster.keys(), ["tmp"]);
}

#[tokio::test]
async fn the_fixture_records_the_capabilities_that_a_probe_finds() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let assumed = cluster
        .mount_unprobed(&fs, "/a", "s3://test-bucket/a")
        .await;
    let probed = cluster
        .mount(&fs, "/b", "s3://test-bucket/b")
        .await
        .unwrap();
    assert_eq!(
        assumed.entry.spec.capabilities,
        probed.entry.spec.capabilities
    );
}
