//! The copy of a file, within a mount and between mounts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_client::{
    CacheControl as _, Client, CopyCallback, ErrorKind, FileCopyOptions, FileSystem as _,
    LoadOptions, MountControl as _, MountRequest, MultipartControl as _, Precondition,
    UploadOptions,
};
use arustio_testkit::processes::{self, ACCESS_KEY, S3Choice, SECRET_KEY};
use arustio_testkit::s3::{FaultAction, FaultRule, ObjectAttributes, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, TestCluster, eventually, p};
use arustio_types::access::Access;
use futures::StreamExt as _;

use crate::client::clients::{
    FileSystemExt as _, KillableClient, PROFILES, SHORT_SESSION_TTL, assert_fails,
    multipart_content,
};
use crate::client::headers::{attributes, stored};
use crate::client::large_moves::{PART_BYTES, assert_large, on_parts, put_large};
use crate::client::throttling::default_retry_client;

/// Mounts the prefixes `one` and `two` of the bucket at `/one` and `/two`.
async fn two_mounts(profile: Profile) -> (TestCluster, Client) {
    let cluster = TestCluster::start_with(profile, |_| ()).await;
    let fs = cluster.client().await;
    for name in ["one", "two"] {
        let uri = format!("s3://{BUCKET}/{name}");
        let path = format!("/{name}");
        if profile == Profile::Aws {
            cluster.mount_unprobed(&fs, &path, &uri).await;
        } else {
            cluster.mount(&fs, &path, &uri).await.unwrap();
        }
    }
    cluster.s3.stats().reset();
    (cluster, fs)
}

#[track_caller]
fn assert_no_data_was_transferred(cluster: &TestCluster) {
    let stats = cluster.s3.stats().snapshot();
    for operation in [
        S3Operation::GetObject,
        S3Operation::PutObject,
        S3Operation::UploadPart,
    ] {
        assert_eq!(stats.requests(operation), 0, "{operation:?}");
    }
}

async fn wait_for_parts(cluster: &TestCluster, count: usize) {
    eventually(async || match &cluster.bucket().uploads(BUCKET)[..] {
        [upload] if upload.parts.len() == count => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test]
async fn a_copy_within_a_bucket_moves_no_data_and_reports_its_progress() {
    for profile in PROFILES {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        for size in [1 << 20, test_size(3 * PART_BYTES + 1, 100_000_000_000)] {
            put_large(&cluster, "a", size);
            let total = Arc::new(AtomicU64::new(0));
            let counter = Arc::clone(&total);
            let add: CopyCallback = Arc::new(move |bytes| {
                counter.fetch_add(bytes, Ordering::Relaxed);
            });
            let options = FileCopyOptions::new().parents(true).progress(add);
            let key = format!("{size}/b");
            cluster.s3.stats().reset();
            let to = p(&format!("/data/{key}"));
            let copied = fs.copy_with(&p("/data/a"), &to, options).await.unwrap();
            assert_eq!(copied.status.size, size);
            assert_eq!(total.load(Ordering::Relaxed), size);
            assert_large(&cluster, &key, size);
            assert_no_data_was_transferred(&cluster);
            assert_eq!(fs.pending_ops().await, []);
        }
    }
}

#[tokio::test]
async fn a_small_copy_is_one_write_and_has_the_etag_of_its_source() {
    for (profile, expected) in [(Profile::Aws, [1, 0, 0, 0]), (Profile::Minio, [0, 1, 1, 0])] {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        cluster.put("a", "small");
        cluster.s3.stats().reset();
        fs.copy("/data/a", "/data/b").await.unwrap();
        let stats = cluster.s3.stats().snapshot();
        let operations = [
            S3Operation::CopyObject,
            S3Operation::GetObject,
            S3Operation::PutObject,
            S3Operation::CreateMultipartUpload,
        ];
        assert_eq!(operations.map(|it| stats.requests(it)), expected);
        let [a, b] = ["a", "b"].map(|key| cluster.bucket().stat(BUCKET, key).unwrap().etag);
        assert_eq!(a, b);
    }
}

#[tokio::test]
async fn a_copy_checks_its_source_without_a_listing() {
    let (cluster, fs) = two_mounts(Profile::Aws).await;
    for number in 0..20 {
        cluster.put(&format!("one/{number}"), "old");
    }
    fs.sync_all("/one").await;
    fs.sync_all("/two").await;
    cluster.put("one/7", "new");
    cluster.s3.stats().reset();
    for number in 0..20 {
        let [from, to] = ["one", "two"].map(|dir| p(&format!("/{dir}/{number}")));
        let options = FileCopyOptions::new().precondition(Precondition::Absent);
        fs.copy_with(&from, &to, options).await.unwrap();
    }
    let listings = cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::ListObjectsV2);
    assert!(listings < 20, "{listings}");
    assert_eq!(fs.read("/two/7").await.unwrap(), b"new");
}

#[tokio::test]
async fn a_copy_between_two_mounts_of_a_bucket_moves_no_data() {
    for profile in PROFILES {
        let (cluster, fs) = two_mounts(profile).await;
        for size in [1 << 20, 3 * PART_BYTES] {
            put_large(&cluster, "one/a", size);
            fs.copy("/one/a", "/two/b").await.unwrap();
            assert_large(&cluster, "two/b", size);
        }
        let source = fs.metadata("/one/a").await.unwrap();
        let path = p("/two/c");
        let upload = fs.create_upload(&path, UploadOptions::new()).await.unwrap();
        let part = fs
            .copy_part(&path, &upload.id, 1, &source, 0..PART_BYTES)
            .await;
        assert_eq!(part.unwrap().unwrap().size, PART_BYTES);
        assert_eq!(cluster.keys(), ["one/a", "two/b"]);
        assert_no_data_was_transferred(&cluster);
    }
}

#[tokio::test]
async fn a_bucket_with_the_same_name_at_another_endpoint_is_another_store() {
    let (cluster, fs) = two_mounts(Profile::Aws).await;
    let other = TestCluster::start().await;
    let uri = format!("s3://{BUCKET}/three");
    other.mount_unprobed(&fs, "/three", &uri).await;
    cluster
        .bucket()
        .put_with_attributes(BUCKET, "one/a", "bytes", attributes());
    other.put("one/a", "bytes");
    fs.copy("/one/a", "/three/b").await.unwrap();
    assert_eq!(stored(&other, "three/b"), attributes());
}

#[tokio::test]
async fn a_copy_between_mounts_needs_a_grant_on_its_source_and_reveals_no_tags() {
    for profile in PROFILES {
        let (cluster, admin) = two_mounts(profile).await;
        cluster
            .bucket()
            .put_with_attributes(BUCKET, "one/a", "secret", attributes());
        // The fake store ignores policies, so a writer's credential can read the whole bucket.
        let token = cluster.add_user("ann", false, &[]).await;
        cluster.grant("ann", "/two", Access::Write).await;
        let fs = cluster.connect_as(&token).await;
        assert_fails(fs.copy("/one/a", "/two/b").await, ErrorKind::NotFound);
        let version = Arc::new(admin.metadata("/one/a").await.unwrap());
        let options = FileCopyOptions::new().version(version);
        let copied = fs.copy_with(&p("/one/a"), &p("/two/b"), options).await;
        assert_fails(copied, ErrorKind::Stale);
        assert_eq!(cluster.keys(), ["one/a"]);

        cluster.grant("ann", "/one", Access::Read).await;
        let fs = cluster.connect_as(&token).await;
        fs.copy("/one/a", "/two/b").await.unwrap();
        assert_eq!(cluster.object("two/b").unwrap(), "secret");
        let mut untagged = attributes();
        untagged.tags.clear();
        assert_eq!(stored(&cluster, "two/b"), untagged);
        if profile == Profile::Aws {
            assert_no_data_was_transferred(&cluster);
        }
    }
}

#[tokio::test]
async fn a_small_copy_spares_an_object_that_appears_before_its_final_request() {
    let (cluster, _) = two_mounts(Profile::Minio).await;
    for (key, size, last) in [
        ("one/b", 1000, S3Operation::PutObject),
        ("two/b", 1000, S3Operation::PutObject),
        ("one/c", 1 << 20, S3Operation::CompleteMultipartUpload),
        ("two/c", 1 << 20, S3Operation::CompleteMultipartUpload),
    ] {
        let fs = default_retry_client(&cluster).await;
        put_large(&cluster, "one/a", size);
        let busy = cluster.fault(FaultRule::new(FaultAction::SlowDown).on(last));
        let write = async {
            cluster.wait_for_fault(busy).await;
            cluster.put(key, "external");
            cluster.s3.faults().clear();
        };
        let from = p("/one/a");
        let to = p(&format!("/{key}"));
        let options = FileCopyOptions::new().precondition(Precondition::Absent);
        let (copied, ()) = tokio::join!(fs.copy_with(&from, &to, options), write);
        assert_fails(copied, ErrorKind::AlreadyExists);
        assert_eq!(cluster.object(key).unwrap(), "external");
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
    }
}

#[tokio::test]
async fn an_archived_object_is_named_whichever_request_copies_it() {
    let (cluster, fs) = two_mounts(Profile::Aws).await;
    for size in [1000, 2 * PART_BYTES] {
        put_large(&cluster, "one/a", size);
        cluster.bucket().archive(BUCKET, "one/a");
        for result in [
            fs.copy("/one/a", "/one/b").await.map(drop),
            fs.copy("/one/a", "/two/b").await.map(drop),
            fs.mv("/one/a", "/one/b").await,
            fs.read("/one/a").await.map(drop),
        ] {
            let error = assert_fails(result, ErrorKind::PermissionDenied).to_string();
            assert!(
                error.contains("one/a") && error.contains("is archived"),
                "{error}"
            );
        }
        assert_eq!(cluster.keys(), ["one/a"]);
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
    }
}

#[tokio::test]
async fn a_copy_keeps_headers_metadata_and_tags_within_and_between_mounts() {
    for profile in [Profile::Aws, Profile::Minio, Profile::Gcs] {
        let (cluster, fs) = two_mounts(profile).await;
        for bytes in [String::new(), "x".to_owned(), multipart_content()] {
            let bucket = cluster.bucket();
            bucket.put_with_attributes(BUCKET, "one/a", bytes.clone(), attributes());
            for key in ["one/b", "two/b", "one/a"] {
                fs.copy("/one/a", format!("/{key}")).await.unwrap();
                assert!(cluster.object(key).unwrap() == bytes);
                assert_eq!(stored(&cluster, key), attributes(), "{profile:?} {key}");
            }
        }
    }
}

#[tokio::test]
async fn a_copy_revalidates_a_cached_source() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.mount(MountRequest::new(p("/other"), "mem://other"))
        .await
        .unwrap();
    for to in ["/data/b", "/other/b", "/data/a"] {
        fs.overwrite("/data/a", "first try").await.unwrap();
        fs.load(vec![p("/data/a")], LoadOptions::new())
            .count()
            .await;
        cluster.put("a", "corrected");
        fs.copy("/data/a", to).await.unwrap();
        assert_eq!(fs.read_to_string(to).await.unwrap(), "corrected");
    }
}

#[tokio::test]
async fn local_and_memory_stores_copy_files_of_several_parts() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let dir = tempfile::tempdir().unwrap();
    let local = format!("file://{}", dir.path().display());
    for (path, uri) in [("/local", local.as_str()), ("/memory", "mem://copies")] {
        fs.mount(MountRequest::new(p(path), uri)).await.unwrap();
        for bytes in ["small".to_owned(), multipart_content()] {
            fs.write(format!("{path}/a"), &bytes).await.unwrap();
            fs.copy(format!("{path}/a"), format!("{path}/b"))
                .await
                .unwrap();
            assert!(fs.read_to_string(format!("{path}/b")).await.unwrap() == bytes);
        }
    }
}

#[tokio::test]
async fn a_file_copy_that_misses_its_deadline_is_repeated_in_parts() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| {
            config.session_ttl = SHORT_SESSION_TTL;
            config.store_timeout = HANG_TIMEOUT;
        })
        .await;
    put_large(&cluster, "a", PART_BYTES);
    let hang = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::CopyObject));
    fs.copy("/data/a", "/data/b").await.unwrap();
    assert_large(&cluster, "b", PART_BYTES);
    assert_eq!(cluster.s3.faults().hits(hang), 1);
}

#[tokio::test]
async fn a_source_that_is_replaced_during_a_copy_is_copied_again() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = default_retry_client(&cluster).await;
    put_large(&cluster, "a", 3 * PART_BYTES);
    let busy = cluster.fault(on_parts(FaultAction::SlowDown).skip(1));
    let replace = async {
        cluster.wait_for_fault(busy).await;
        put_large(&cluster, "a", 4 * PART_BYTES);
        cluster.s3.faults().clear();
    };
    let (copied, ()) = tokio::join!(fs.copy("/data/a", "/data/b"), replace);
    assert_eq!(copied.unwrap(), 4 * PART_BYTES);
    assert_large(&cluster, "b", 4 * PART_BYTES);
}

#[tokio::test]
async fn a_killed_or_canceled_copy_leaves_no_upload() {
    for is_killed in [true, false] {
        let (cluster, fs) = TestCluster::mounted().await;
        put_large(&cluster, "a", 3 * PART_BYTES);
        cluster.fault(on_parts(FaultAction::Hang).skip(1));
        let victim = KillableClient::connect(&cluster).await;
        let copier = victim.fs.clone();
        let copy = victim.start(async move { copier.copy("/data/a", "/data/b").await });
        wait_for_parts(&cluster, 1).await;
        if is_killed {
            victim.kill().await;
            fs.take_over_all().await;
        } else {
            copy.abort();
            victim.fs.close().await.unwrap();
        }
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
        assert_eq!(cluster.keys(), ["a"]);
        assert_eq!(fs.pending_ops().await, []);
    }
}

#[tokio::test]
async fn a_copy_without_copy_permission_goes_through_the_client() {
    for profile in PROFILES {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        let bytes = multipart_content();
        cluster
            .bucket()
            .put_with_attributes(BUCKET, "a", bytes.clone(), attributes());
        cluster.fault(on_parts(FaultAction::Deny).on(S3Operation::CopyObject));
        fs.copy("/data/a", "/data/b").await.unwrap();
        assert!(cluster.object("b").unwrap() == bytes);
        assert_eq!(stored(&cluster, "b"), attributes());
        assert_eq!(cluster.bucket().uploads(BUCKET), []);
    }
}

#[tokio::test]
async fn a_copy_that_cannot_read_the_data_or_the_tags_names_the_cause() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Minio, |_| ()).await;
    let bucket = cluster.bucket();
    bucket.put_with_attributes(BUCKET, "tagged", vec![1; 1 << 20], attributes());
    bucket.put_with_attributes(
        BUCKET,
        "cold",
        vec![2; 1 << 20],
        ObjectAttributes::default(),
    );
    bucket.archive(BUCKET, "cold");
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::GetObjectTagging));
    for (from, cause) in [
        ("/data/cold", "is archived"),
        ("/data/tagged", "s3:GetObjectTagging"),
    ] {
        let error = assert_fails(fs.copy(from, "/data/b").await, ErrorKind::PermissionDenied);
        assert!(error.to_string().contains(cause), "{error}");
        assert_eq!(cluster.keys(), ["cold", "tagged"]);
        assert_eq!(bucket.uploads(BUCKET), []);
        assert_eq!(fs.pending_ops().await, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "minio", ignore = "needs MinIO")]
async fn minio_copies_between_mounts_unless_the_credential_is_limited_to_one() {
    let data = tempfile::tempdir().unwrap();
    let minio = processes::start_s3(S3Choice::Minio, data.path(), data.path(), BUCKET);
    let (_minio, endpoint) = minio.await.unwrap();
    let cluster = TestCluster::start().await;
    let admin = cluster.client().await;
    let token = cluster.add_user("ann", false, &[]).await;
    for path in ["/one", "/two"] {
        let request = MountRequest::new(p(path), format!("s3://{BUCKET}{path}"))
            .option("endpoint", endpoint.as_str())
            .option("access_key_id", ACCESS_KEY)
            .option("secret_access_key", SECRET_KEY);
        // MinIO accepts connections before it is ready.
        eventually(async || admin.mount(request.clone()).await).await;
        cluster.grant("ann", path, Access::Write).await;
    }
    admin.write("/one/a", "bytes").await.unwrap();
    let ann = cluster.connect_as(&token).await;
    for (fs, to, bytes_read) in [
        (&admin, "/two/b", 0),
        (&ann, "/two/c", 5),
        (&ann, "/two/d", 5),
        (&ann, "/one/e", 0),
    ] {
        let copied = fs
            .copy_with(&p("/one/a"), &p(to), FileCopyOptions::new())
            .await;
        let read = copied.unwrap().read;
        assert_eq!(read.ufs_bytes + read.cache_bytes, bytes_read, "{to}");
        assert_eq!(admin.read_to_string(to).await.unwrap(), "bytes");
    }
}
