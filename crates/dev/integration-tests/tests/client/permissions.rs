//! Probing a store with restricted credentials: whether mounting succeeds, and that it leaves
//! nothing behind in the bucket.

use arustio_client::{
    Client, ErrorKind, FileSystem as _, MountControl as _, ObjectsMove, RenameOptions, Result,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};

use crate::client::clients::{FileSystemExt as _, assert_fails};

const NO_KEYS: [&str; 0] = [];

/// IAM permission names, each with the S3 operations that it allows.
const PERMISSIONS: [(&str, &[S3Operation]); 6] = {
    use S3Operation::*;
    [
        ("s3:ListBucket", &[ListObjectsV2]),
        ("s3:GetObject", &[GetObject, HeadObject]),
        (
            "s3:PutObject",
            &[
                PutObject,
                CopyObject,
                CreateMultipartUpload,
                UploadPart,
                UploadPartCopy,
                CompleteMultipartUpload,
            ],
        ),
        ("s3:DeleteObject", &[DeleteObject, DeleteObjects]),
        ("s3:AbortMultipartUpload", &[AbortMultipartUpload]),
        ("s3:ListBucketMultipartUploads", &[ListMultipartUploads]),
    ]
};

/// Makes the store deny all operations that `permission` allows.
fn deny(cluster: &TestCluster, permission: &str) {
    let (_, allows) = PERMISSIONS
        .iter()
        .find(|(name, _)| *name == permission)
        .unwrap();
    let denied = allows
        .iter()
        .fold(FaultRule::new(FaultAction::Deny), |rule, operation| {
            rule.on(*operation)
        });
    cluster.fault(denied);
}

fn assert_bucket_is_empty(cluster: &TestCluster) {
    assert_eq!(cluster.keys(), NO_KEYS);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
}

/// Mounts the bucket and returns the capability summary that `arustio fs list -v` prints for it.
async fn mount(cluster: &TestCluster, fs: &Client, readonly: bool) -> Result<String> {
    let mut request = cluster.mount_request("/data", "s3://test-bucket");
    request.readonly = readonly;
    let mounted = fs.mount(request).await?;
    Ok(mounted.entry.spec.capabilities.line)
}

#[tokio::test]
async fn mount_names_the_missing_permission_and_leaves_nothing_behind() {
    let expect_error = Err::<&[&str], _>;
    let table = [
        (
            "s3:ListBucket",
            expect_error(["s3:ListBucket", "mount a prefix"]),
        ),
        (
            "s3:GetObject",
            expect_error(["s3:GetObject", "every read requires"]),
        ),
        (
            "s3:PutObject",
            expect_error(["s3:PutObject", "--read-only"]),
        ),
        (
            "s3:AbortMultipartUpload",
            expect_error(["s3:AbortMultipartUpload", "--read-only"]),
        ),
        (
            "s3:DeleteObject",
            Ok(&[
                "assumed, not measured; ",
                "checks conditions just before create",
                "lack s3:DeleteObject",
            ][..]),
        ),
        (
            "s3:ListBucketMultipartUploads",
            Ok(&["measured; the store enforces"][..]),
        ),
    ];
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    for (permission, expected) in table {
        deny(&cluster, permission);
        let result = mount(&cluster, &fs, false).await;
        let (message, fragments) = match expected {
            Ok(fragments) => (result.unwrap(), fragments.to_vec()),
            Err(fragments) => (
                assert_fails(result, ErrorKind::PermissionDenied).to_string(),
                fragments.to_vec(),
            ),
        };
        for fragment in fragments {
            assert!(
                message.contains(fragment),
                "{permission}, {fragment:?} is missing: {message}"
            );
        }
        assert_bucket_is_empty(&cluster);
        if expected.is_ok() {
            fs.unmount(&p("/data"), false).await.unwrap();
        }
        cluster.s3.faults().clear();
    }
    let message = mount(&cluster, &fs, false).await.unwrap();
    assert!(!message.contains("credentials"), "{message}");
}

#[tokio::test]
async fn read_only_credentials_require_and_suffice_for_a_read_only_mount() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    for permission in ["s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"] {
        deny(&cluster, permission);
    }
    let rejected = mount(&cluster, &fs, false).await;
    let message = assert_fails(rejected, ErrorKind::PermissionDenied).to_string();
    for fragment in ["s3:AbortMultipartUpload and s3:DeleteObject", "--read-only"] {
        assert!(message.contains(fragment), "{message}");
    }
    assert_bucket_is_empty(&cluster);
    mount(&cluster, &fs, true).await.unwrap();
    cluster.put("f", "bytes");
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "bytes");
}

#[tokio::test]
async fn files_can_be_written_without_delete_permission() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    deny(&cluster, "s3:DeleteObject");
    mount(&cluster, &fs, false).await.unwrap();
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(
        stats.requests(S3Operation::PutObject),
        0,
        "mounting should not write a probe object that it cannot delete"
    );
    fs.write_new("/data/f", "one").await.unwrap();
    fs.overwrite("/data/f", "two").await.unwrap();
    assert_eq!(cluster.object("f").unwrap(), "two");
    let taken = fs.write_new("/data/f", "three").await;
    assert_fails(taken, ErrorKind::AlreadyExists);
    let rejected = assert_fails(fs.rm("/data/f").await, ErrorKind::PermissionDenied);
    assert!(
        rejected.to_string().contains("s3:DeleteObject"),
        "{rejected}"
    );
    fs.sync_all("/data").await;
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "two");
    assert_eq!(
        (cluster.keys(), fs.pending_ops().await),
        (vec!["f".to_owned()], vec![])
    );
}

#[tokio::test]
async fn a_rename_without_delete_permission_fails_before_it_changes_anything() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    deny(&cluster, "s3:DeleteObject");
    mount(&cluster, &fs, false).await.unwrap();
    fs.write_new("/data/d/f", "bytes").await.unwrap();
    for objects in [
        ObjectsMove::BeforeReturn,
        ObjectsMove::ByClient,
        ObjectsMove::ByServer,
    ] {
        for from in ["/data/d/f", "/data/d"] {
            let options = RenameOptions::new().objects(objects);
            let renamed = fs.rename_with(&p(from), &p("/data/e"), options).await;
            let error = assert_fails(renamed, ErrorKind::PermissionDenied);
            assert!(error.message().contains("s3:DeleteObject"), "{error}");
        }
    }
    assert_eq!(fs.names("/data").await, ["d"]);
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(cluster.keys(), ["d/f"]);
    // The permission applies as soon as it is granted.
    cluster.s3.faults().clear();
    fs.mv("/data/d", "/data/e").await.unwrap();
    assert_eq!(cluster.keys(), ["e/f"]);
}

/// Checks that two endpoints are recognized as the same store even if no probe object can be
/// written. The two endpoints are different host names for the same server.
#[tokio::test]
async fn endpoint_alias_is_detected_by_listing_without_delete_permission() {
    for may_delete in [true, false] {
        let (cluster, fs) = TestCluster::mounted().await;
        if !may_delete {
            deny(&cluster, "s3:DeleteObject");
        }
        let second = async |uri: &str| {
            let endpoint = format!("http://localhost:{}", cluster.s3.address().port());
            let request = cluster.mount_request("/second", uri);
            let rejected = fs.mount(request.option("endpoint", endpoint)).await;
            assert_fails(rejected, ErrorKind::Conflict).to_string()
        };
        let message = second("s3://test-bucket/d").await;
        assert_eq!(message.contains("both are empty"), !may_delete, "{message}");
        cluster.put("d/f", "bytes");
        for uri in ["s3://test-bucket/d", "s3://test-bucket"] {
            let message = second(uri).await;
            assert!(message.contains("overlaps"), "{message}");
        }
        assert_eq!(cluster.keys(), ["d/f"]);
    }
}

#[tokio::test]
async fn distinct_stores_of_one_name_are_writable_without_delete_permission() {
    let (cluster, fs) = TestCluster::mounted().await;
    let (other, _) = TestCluster::mounted().await;
    deny(&other, "s3:DeleteObject");
    cluster.put("f", "bytes");
    other.put("f", "others");
    let request = other.mount_request("/second", "s3://test-bucket");
    fs.mount(request).await.unwrap();
    fs.write_new("/second/g", "bytes").await.unwrap();
    assert_eq!(
        (cluster.keys(), other.keys()),
        (vec!["f".to_owned()], vec!["f".to_owned(), "g".to_owned()])
    );
}
